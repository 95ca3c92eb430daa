"""A run has diverged if it ends far worse than both its start and the model 0, whatever it records."""

import numpy as np
import pytest
import torch
from support.runs import final_result

import fedsim

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
X = RNG.normal(size=(160, 3))
Y = X @ [2.0, -1.0, 0.5] + RNG.normal(size=160)
B = torch.tensor(RNG.normal(size=(4, 3)))
REGRESSION = {"kind": "least_squares", "data": (X, Y)}
CLASSES = {"kind": "logistic", "l2": 0.01, "data": (X, Y > 0)}
SERVER = {"topology": {"kind": "server", "n": 4}}
PRIVACY = {"epsilon": 0.05, "delta": 1e-5}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def outcome(problem, algorithm, horizon, **sections):
    sections = {"topology": {"kind": "ring", "n": 4}, "schedule": {"horizon": horizon}} | sections
    return final_result(fedsim.run, problem=problem, algorithm=algorithm, **sections).outcome


def sgd(eta, **keys):
    return {"kind": "decentralized_sgd", "eta": eta, **keys}


@pytest.mark.parametrize("metric", ["loss", "suboptimality", "relative_error", "consensus"])
def test_the_verdict_does_not_depend_on_the_metrics(metric):
    for lr, expected in (1.2, "diverged"), (0.2, "finished"):
        method = {"kind": "fedavg", "lr": lr, "local_steps": 1}
        assert outcome(REGRESSION, method, 30, **SERVER, record={"metrics": [metric]}) == expected


@pytest.mark.parametrize("constant", [0.0, 1e12])
def test_an_objective_needs_no_scale(constant):
    formula = fedsim.Formula(lambda node, x: x @ x - B[node] @ x + constant, 4, {"x": 3})
    assert outcome(formula, {"kind": "gradient_tracking", "eta": 1.2}, 35) == "diverged"
    assert outcome(formula, {"kind": "gradient_tracking", "eta": 0.1}, 35) == "finished"


@pytest.mark.long
def test_a_loss_that_has_levelled_off_and_a_spiralling_game_have_diverged():
    assert outcome(CLASSES, sgd(150), 200) == "diverged"
    game = {"kind": "game", "l2": 0}
    assert outcome(game, {"kind": "gradient_tracking", "eta": 0.1}, 700) == "diverged"
    assert outcome(game, {"kind": "extragradient", "eta": 0.1}, 200) == "finished"


def test_leaving_the_minimiser_for_a_noise_floor_is_no_divergence():
    exact = {"kind": "least_squares", "data": (X, X @ [2.0, -1.0, 0.5] + 1e-4 * Y**2)}
    assert outcome(exact, sgd(0.05), 50, start=[2.0, -1.0, 0.5], channel={"noise": 0.05}) == "finished"


def test_a_problem_need_not_be_defined_at_zero():
    def loss(node, x):
        return (x - torch.log(x)).sum() + 0.3 * B[node] @ x

    assert outcome(fedsim.Formula(loss, 4, {"x": 3}), sgd(0.2), 40, start=[1.0] * 3) == "finished"


@pytest.mark.parametrize("is_secret", [False, True])
def test_a_private_run_can_diverge(is_secret):
    """The radius of DIFF2's differences follows the last step, so their noise feeds on itself."""
    method = {"kind": "diff2_gd", "eta": 5, "restart_period": 5, "clip_grad": 1.5, "clip_diff": 1}
    privacy = PRIVACY | {"secure_noise": is_secret}
    assert outcome(CLASSES, method, 30, **SERVER, privacy=privacy) == "diverged"
    assert outcome(CLASSES, method | {"eta": 2, "restart_period": 1}, 30, **SERVER, privacy=privacy) == "finished"


@pytest.mark.parametrize("form", ["variants", "sweep"])
def test_a_study_only_fails_if_no_run_finishes(form):
    def study(*steps):
        variants = {f"step {step}": {"algorithm.eta": step} for step in steps}
        section = variants if form == "variants" else {"algorithm.eta": list(steps)}
        scenario = {"topology": {"kind": "ring", "n": 4}, "schedule": {"horizon": 20}, form: section}
        return fedsim.run(scenario, problem={"kind": "quadratic"}, algorithm=sgd(0.01))

    assert sorted(run.outcome for run in study(0.01, 5).runs) == ["diverged", "finished"]
    with pytest.raises(fedsim.Diverged) as caught:
        study(4, 5)
    assert len(caught.value.result.runs) == 2
