"""Notes, errors and advice that depend on the loss of a linear model."""

import math
import sys
from types import ModuleType

import numpy as np
import pandas as pd
import pytest
import torch
from scipy.optimize import least_squares
from scipy.stats import median_abs_deviation
from sklearn.linear_model import PoissonRegressor
from support.runs import prepared_run

import fedsim
from fedsim.results.advice import overrides_of
from fedsim.results.comparison.choices import losses_differ
from fedsim.results.result_line import course_of
from fedsim.runtime.advice.advisor import findings_at_start
from fedsim.study.notes import notes_at_start

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::fedsim.FedsimWarning")]

RNG = np.random.default_rng(0)
X = RNG.normal(size=(2000, 2))
CLAIMS = RNG.poisson(np.exp(0.4 * X[:, 0] - 3))
WAGES = 300 + 40 * X[:, 0] + 20 * RNG.normal(size=2000) + 5000 * (RNG.random(2000) < 0.03)
RANGES = {"x0": [-4, 4], "x1": [-4, 4]}
PRIVATE = {
    "topology": {"kind": "server", "n": 4},
    "algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1},
    "privacy": {"epsilon": 3, "delta": 1e-5, "secure_noise": False},
}


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def scenario(loss, labels, data=(), features=X, **keys):
    pd.DataFrame(features).add_prefix("x").assign(y=labels).to_csv("table.csv", index=False)
    data = {"kind": "csv", "file": "table.csv", "label": "y", "normalise": "columns", "bias": True, **dict(data)}
    return {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "linear", "loss": loss, "data": data, **keys},
        "algorithm": {"kind": "dproxsgt", "eta": 0.1},
        "schedule": {"horizon": 5},
    }


def l1(weight):
    return {"composite": {"kind": "l1", "weight": weight}}


@pytest.mark.parametrize("penalty", [{"l2": 0.3}, {"l2": 0.01, **l1(0.02)}])
def test_no_penalty_shifts_the_rate_of_rare_counts(penalty):
    """With a free intercept, the mean prediction of a Poisson regression is the mean count."""
    result = fedsim.run(
        scenario("poisson", CLAIMS, **penalty), algorithm={"kind": "nids", "eta": 1}, schedule={"horizon": 400}
    )
    assert result.predict("table.csv").mean() == pytest.approx(CLAIMS.mean(), rel=1e-4)


def test_the_error_on_an_exposure_leads_to_the_fit_of_scikit_learn():
    """That fits the rates, with the exposures as weights."""
    years = RNG.uniform(0.2, 4, len(X))
    claims = RNG.poisson(years * np.exp(0.3 * X[:, 0] - 0.5))
    for wrong in {"data": {"exposure": "years"}}, {"offset": "years"}:
        with pytest.raises(fedsim.InputError, match="kind: by_column, low"):
            fedsim.run(scenario("poisson", claims, **wrong))
    fixed = {"kind": "by_column", "low": {"x2": 1}, "high": {"x2": 1}}
    sections = scenario("poisson", claims, features=np.c_[X, np.log(years)], composite=fixed)
    fitted = fedsim.run(sections | {"schedule": {"horizon": 400}}).coefficients()
    reference = PoissonRegressor(alpha=0, tol=1e-10).fit(X, claims / years, sample_weight=years)
    assert [*fitted] == pytest.approx([*reference.coef_, 1, reference.intercept_], abs=1e-6)


@pytest.mark.parametrize(
    ("delta", "data", "sections", "finding"),
    [
        (1, {}, {}, "1 is far below the spread"),
        (0.5, {}, {}, "0.5 is far below the spread"),
        (50, {}, {}, None),
        (50, {"target": "max"}, {}, "50 exceeds the span 0.9"),
        (0.01, {"target": "max"}, {}, None),
        (50, {"normalise": "none", "ranges": RANGES | {"y": [0, 6000]}}, PRIVATE, "divided by 3000"),
        (0.02, {"normalise": "none", "ranges": RANGES | {"y": [0, 6000]}}, PRIVATE, None),
        (2, {}, PRIVATE, None),
    ],
)
def test_a_note_relates_the_delta_of_huber_to_the_labels(delta, data, sections, finding):
    """A private run reads no label."""
    p = prepared_run(scenario({"kind": "huber", "delta": delta}, WAGES, data) | sections)
    notes = [note for note in notes_at_start(p) if note.startswith("problem.loss.delta")]
    assert [finding in note for note in notes] == ([True] if finding else [])


def delta_of(sections):
    return prepared_run(sections).problem.facts()["loss"]["delta"]


@pytest.mark.parametrize("loss", ["huber", {"kind": "huber"}])
def test_the_default_delta_follows_the_labels_of_a_table_but_not_of_arrays(loss):
    """Arrays keep the formula as written, unless they ask for auto."""
    spread = pytest.approx(median_abs_deviation(WAGES), rel=0.01)
    sections = scenario(loss, WAGES)
    problem = {"kind": "linear", "loss": loss, "data": (X, WAGES)}
    assert delta_of(sections) == spread
    assert delta_of(sections | {"problem": problem | {"data": (pd.DataFrame(X), WAGES)}}) == spread
    assert delta_of(sections | {"problem": problem}) == 1
    assert delta_of(sections | {"problem": problem | {"loss": {"kind": "huber", "delta": "auto"}}}) == spread


def test_the_default_on_raw_wages_with_typing_errors_gives_a_robust_fit():
    """Outliers do not raise delta, and it gets no note."""
    rng = np.random.default_rng(1)
    features = np.c_[rng.integers(8, 20, 1200), rng.uniform(0, 40, 1200)]
    wages = 12000 + features @ [2500, 600] + 6000 * rng.standard_t(1.8, 1200)
    wages[::50] *= 100
    sections = scenario("huber", wages, features=features) | {"algorithm": {"kind": "nids"}}
    del sections["problem"]["data"]["bias"], sections["problem"]["data"]["normalise"]
    delta = delta_of(sections)
    assert delta == pytest.approx(median_abs_deviation(wages), rel=0.05)
    assert not overrides_of(findings_at_start(prepared_run(sections)))

    result = fedsim.run(sections | {"schedule": {"horizon": 200}})
    reference = least_squares(
        lambda b: features @ b[:2] + b[2] - wages, [2500, 600, 12000], loss="huber", f_scale=delta
    )
    assert [*result.coefficients()] == pytest.approx(reference.x, rel=1e-3)
    assert not result.facts["notes"]


@pytest.mark.parametrize("usual", [0, 7000.1])
def test_labels_that_are_mostly_equal_have_a_spread(usual):
    """Their median deviation is 0, which is no delta."""
    labels = usual + 40 * WAGES * (X[:, 1] > 0.5)
    assert delta_of(scenario("huber", labels)) == pytest.approx(np.abs(labels - usual).mean(), rel=0.05)


def test_without_L_the_private_advice_explains_the_radius_and_gives_none():
    """Two columns and the intercept give rows of a norm up to the root of 3."""
    sections = scenario("poisson", CLAIMS, {"normalise": "none", "ranges": RANGES}) | PRIVATE
    with pytest.raises(fedsim.InputError, match=r"typical error of a prediction\) times 1\.73") as caught:
        fedsim.run(sections | {"algorithm": {"kind": "diff2_gd", "eta": 0.1}})
    assert caught.value.advice["algorithm.clip_grad"] == caught.value.advice["algorithm.clip_diff"] == []


@pytest.mark.parametrize("kind", ["huber", "quantile"])
def test_the_result_line_has_the_units_of_the_target(kind):
    """The first value equals that of a run on the raw labels."""
    lines = []
    for target, scale in ("given", 1), ("max", WAGES.max()):
        loss = {"kind": kind} | ({"delta": 50 / float(scale)} if kind == "huber" else {})
        lines.append(course_of(fedsim.run(scenario(loss, WAGES, {"target": target})), "loss"))
    assert lines[0].split(" to ")[0] == lines[1].split(" to ")[0]
    assert lines[1].endswith("in squared units of y" if kind == "huber" else " in units of y")


@fedsim.linear_loss(curvature=(0, math.inf), labels="counts", inverse_link="exp")
def deviance(z, y):
    return y * (math.log(y) - z) - y + math.exp(z), math.exp(z) - y, math.exp(z)


@pytest.mark.long
@pytest.mark.parametrize("is_private", [False, True])
def test_a_loss_that_is_nan_at_the_start_is_blamed_and_no_step(is_private):
    """`check` warns of it, a private run shows no label, and a run that records no loss still finishes."""
    sections = scenario(f"{__file__}:deviance", CLAIMS) | (PRIVATE if is_private else {})
    finding = "deviance is not finite for some label" if is_private else "deviance is nan for the label y = 0"
    assert sum(finding in warning for warning in fedsim.check(sections)[0]["warnings"]) == 1
    with pytest.raises(fedsim.Diverged, match=f"before any step.*{finding}") as caught:
        fedsim.run(sections | {"record": {"metrics": ["loss"]}})
    assert not caught.value.advice
    assert fedsim.run(sections | {"record": {"metrics": ["consensus"]}}).facts["status"] == "finished"


def test_a_formula_that_is_nan_at_the_start_is_blamed_too():
    """The message names its node."""
    formula = fedsim.Formula(lambda node, x: x.sum() * (x + abs(node - 2)).log().sum(), 4, {"x": 2})
    sections = scenario("huber", WAGES) | {"problem": formula}
    assert any("formula of node 2 is not finite" in warning for warning in fedsim.check(**sections)[0]["warnings"])
    with pytest.raises(fedsim.Diverged, match="formula of node 2 is not finite"):
        fedsim.run(**sections)


def test_the_error_on_classes_names_the_labels_of_signs():
    """A loss for 0 and 1 would silently fit another model."""
    with pytest.raises(fedsim.InputError, match=r"write the loss for y = -1 and \+1"):
        fedsim.run(scenario(f"{__file__}:deviance", np.where(CLAIMS, "yes", "no")))


def test_losses_of_one_name_differ_even_if_only_far_from_zero():
    """Two closures with the same values are the same loss."""

    def capped(cap):
        def loss(z, y):
            r = max(-cap, min(z - y, cap))
            return r * (z - y - r / 2), r, 1.0 if abs(r) < cap else 0.0

        return loss

    first, same, other = (fedsim.run(**scenario(capped(cap), WAGES)) for cap in (1000.0, 1000.0, 2000.0))
    assert not losses_differ([first, same])
    assert losses_differ([first, other])


COUNTING_LOSSES = """
calls, history = 0, []


def scaled(scale):
    def loss(output, y):
        global calls
        calls += 1
        history.append(output.detach().sum())
        return scale * (output.flatten() - y.flatten()).square().mean()

    return loss


def as_step(loss):
    return lambda model, batch: loss(model(batch[0]), batch[1])


loss, other_loss = scaled(1.0), scaled(0.01)
step, other_step = as_step(loss), as_step(other_loss)
"""


@pytest.mark.long
@pytest.mark.parametrize("key", ["loss", "step"])
@pytest.mark.parametrize("form", ["file", "object"])
def test_networks_are_only_ranked_by_the_same_loss(key, form, tmp_path):
    """Methods, models and seeds may differ, and the loss may count and log its calls."""
    file = tmp_path / "losses.py"
    file.write_text(COUNTING_LOSSES)
    script = {"__name__": "__main__"}
    exec(COUNTING_LOSSES, script)

    def network(name, *hidden):
        model = torch.nn.Sequential(torch.nn.Linear(2, 1), *hidden)
        records = torch.tensor(X[:40]).float(), torch.tensor(X[:40, :1]).float()
        return fedsim.Network(model, records, **{key: f"{file}:{name}" if form == "file" else script[name]})

    def conclusion(rival):
        study = fedsim.run(
            topology={"kind": "ring", "n": 4},
            problem=network(key),
            algorithm={"kind": "gradient_tracking", "eta": 0.05},
            schedule={"horizon": 3},
            seeds=2,
            variants={"own": {}, "rival": {"problem": rival, "algorithm": {"kind": "decentralized_sgd", "eta": 0.01}}},
        )
        return str(study)

    assert "different losses" not in conclusion(network(key, torch.nn.Linear(1, 1)))
    assert "no winner, because the variants have different losses" in conclusion(network(f"other_{key}"))


def test_the_options_of_a_loss_of_torch_make_it_another_loss():
    """Two objects with the same options are the same loss."""

    def run(delta):
        records = torch.tensor(X[:40]).float(), torch.tensor(X[:40, :1]).float()
        problem = fedsim.Network(torch.nn.Linear(2, 1), records, loss=torch.nn.HuberLoss(delta=delta))
        algorithm = {"kind": "decentralized_sgd", "eta": 0.01}
        return fedsim.run(
            topology={"kind": "ring", "n": 4}, problem=problem, algorithm=algorithm, schedule={"horizon": 1}
        )

    first, same, other = map(run, (0.5, 0.5, 0.1))
    assert not losses_differ([first, same])
    assert losses_differ([first, other])


@pytest.mark.parametrize("decorator", ["", "@numba.njit\n"])
def test_a_loss_calls_a_function_of_a_module_with_its_current_globals(decorator, monkeypatch):
    """The module may be part of a package, and may refer back to it."""
    package, helpers = ModuleType("mine"), ModuleType("mine.helpers")
    for module in package, helpers:
        monkeypatch.setitem(sys.modules, module.__name__, module)
    package.helpers, helpers.package = helpers, package
    exec(f"import numba\n{decorator}def residual(z, y):\n    return z - y - SHIFT", vars(helpers))

    def loss(z, y):
        r = package.helpers.residual(z, y)
        return r * r / 2, r, 1.0

    for helpers.SHIFT in 0.0, 70.0:
        result = fedsim.run(**scenario(loss, WAGES))
        assert result.column("loss")[0] == pytest.approx(np.mean((WAGES + helpers.SHIFT) ** 2) / 2)
