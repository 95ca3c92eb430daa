"""On a table, a method's name, the guarantee and the ranges suffice, and the guarantee covers the standardisation."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from dp_accounting import GaussianDpEvent
from dp_accounting.pld import PLDAccountant
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import log_loss
from support.clinic import RANGES, patients, scenario
from support.runs import interrupted_run, prepared_run

import fedsim
from fedsim.engine.features.guard import Guard
from fedsim.privacy.standard_units import Units
from fedsim.privacy.statement import UNCOMPARED_RANKS, statement
from fedsim.results.folder import write_facts
from fedsim.tools.audit.audit import audit

SIMULATED = {"secure_noise": False}
ALMOST_EXACT = SIMULATED | {"epsilon": 1e4}
TRUSTS = [("diff2_gd", "central"), ("dp_sgd", "secagg"), ("dp_gd", "local"), ("diff2_gossip", "pairwise")]
TRUSTS += [("dp_gossip", "local")]


@pytest.fixture(autouse=True)
def in_folder_with_table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    patients().to_csv("t.csv", index=False)


def within_ranges(table):
    columns = [(2 * table[name] - sum(RANGES[name])) / np.ptp(RANGES[name]) for name in ("age", "dose")]
    return np.column_stack([*columns, *(table.ward == ward for ward in RANGES["ward"])]).astype(float)


def releases(result):
    return [json.loads(line) for line in (result.folder / "ledger.jsonl").read_text().splitlines()[1:]]


def spent(entries):
    accountant = PLDAccountant()
    accountant.compose(GaussianDpEvent(sum(entry["z"] ** -2 for entry in entries) ** -0.5))
    return accountant.get_epsilon(1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diff2_gd", "diff2_gossip", "dp_gd", "dp_sgd", "dp_gossip"])
def test_the_name_of_a_method_gives_most_of_the_gain_of_scikit_learn(method):
    """On a graph, each node adds the whole noise."""
    table = patients(5000)
    table.to_csv("t.csv", index=False)
    rows = within_ranges(table)
    best = log_loss(table.ill, LogisticRegression(alpha=1e-9, tol=1e-8).fit(rows, table.ill).predict_proba(rows))
    constant = log_loss(table.ill, np.full(len(table), table.ill.mean()))
    result = fedsim.run(scenario(method, privacy=SIMULATED))
    assert result.last("loss") - best < (0.25 if "gossip" in method else 0.1) * (constant - best)
    assert (result.last("round"), result.last("epsilon")) == (100, pytest.approx(1, rel=0.01))


@pytest.mark.slow
@pytest.mark.parametrize("start", [{"kind": "zeros"}, {"kind": "given", "value": [1, -1, 0.1, 0, 0, 0.3]}])
@pytest.mark.parametrize("method", ["dp_gd", "diff2_gd", "diff2_gossip"])
def test_a_large_epsilon_ends_at_the_fit_with_the_same_penalty(method, start):
    table = patients()
    ridge = scenario(method, "ridge", "days", privacy=ALMOST_EXACT, l2=1e-3)
    result = fedsim.run(ridge, start=start, schedule={"horizon": 300})
    optimum = prepared_run(ridge).problem
    penalty = float(optimum.regular_gradient(torch.ones(1, 6, dtype=torch.float64))[0, 0])
    fit = Ridge(alpha=len(table) * penalty / 2).fit(within_ranges(table), table.days / 500 - 1)
    # The penalty halves the effects. Only it tells the categories from the intercept, so the predictions count.
    assert np.asarray(result.predict(table)) == pytest.approx(500 * fit.predict(within_ranges(table)) + 500, abs=0.5)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "label"), [("multinomial", "stage"), ("module", "stage"), ("module", "days")])
def test_perceptrons_and_several_classes_beat_a_constant(kind, label):
    table = patients(5000)
    table.to_csv("t.csv", index=False)
    predicted = np.asarray(fedsim.run(scenario("diff2_gd", kind, label, privacy=SIMULATED)).predict(table))
    if label == "days":
        assert np.mean((predicted.ravel() - table.days) ** 2) < table.days.var() / 4
    else:
        assert np.mean(predicted == table.stage) > 0.6


@pytest.mark.parametrize(("kind", "label"), [("multinomial", "stage"), ("least_squares", "days"), ("module", "days")])
@pytest.mark.slow
def test_a_tiny_step_stays_at_the_start(kind, label):
    run = scenario("dp_gd", kind, label, privacy=SIMULATED) | {"schedule": {"horizon": 1}}
    start = np.random.default_rng(0).normal(size=prepared_run(run).problem.dim)
    algorithm = {"kind": "dp_gd", "eta": 1e-12, "standardise": "auto"}
    model = fedsim.run(run, algorithm=algorithm, start={"kind": "given", "value": start.tolist()}).model()
    if kind == "module":
        model = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    assert np.asarray(model).ravel() == pytest.approx(start, abs=1e-4)


def test_a_saved_scenario_repeats_its_run_and_never_rescales_a_given_start():
    result = fedsim.run(scenario(privacy=SIMULATED), schedule={"horizon": 3})
    assert fedsim.run(result.folder / "scenario.yaml").digest == result.digest
    with pytest.raises(fedsim.InputError, match=r"algorithm\.standard_start: a given start"):
        fedsim.run(result.folder / "scenario.yaml", start={"kind": "given", "value": [0] * 6})


def test_a_written_key_wins_and_a_written_step_keeps_the_plain_method():
    keys = {"kind": "diff2_gd", "clip_grad": 0.3, "restart_period": 7, "standardise": 0.1}
    p = prepared_run(scenario() | {"algorithm": keys, "schedule": {"horizon": 14}})
    method = p.algorithm
    assert (method.clip_grad, method.restart_period, method.standardise, p.setting.rounds) == (0.3, 7, 0.1, 14)
    plain = prepared_run(scenario() | {"algorithm": {"kind": "dp_gd", "eta": 0.5, "clip_grad": 1}})
    assert plain.scenario.algorithm == {"kind": "dp_gd", "eta": 0.5, "clip_grad": 1}
    assert [release.name for release in plain.algorithm.plan(plain.setting)] == ["refresh"]


@pytest.mark.parametrize("kind", ["logistic", "module"])
def test_the_keys_do_not_depend_on_the_records(kind):
    def keys():
        method = prepared_run(scenario("diff2_gd", kind)).algorithm
        return float(method.eta), method.clip_grad, method.clip_diff, method.standardise, method._units.given

    first = keys()
    patients().assign(age=390, dose=-5.0).to_csv("t.csv", index=False)
    assert keys() == first


@pytest.mark.parametrize("normalise", ["auto", "none"])
def test_only_a_simulation_takes_missing_ranges_from_the_records(normalise):
    data = {"ranges": {"ward": RANGES["ward"]}, "normalise": normalise}
    with pytest.raises(fedsim.InputError, match="secure_noise: false") as caught:
        fedsim.run(scenario(data=data))
    assert caught.value.advice == {"problem.data.ranges": {"ward": RANGES["ward"], "age": [], "dose": []}}
    result = fedsim.run(scenario(data=data, privacy=SIMULATED | {"epsilon": 10}), schedule={"horizon": 30})
    assert result.last("loss") < 0.45


def test_the_ledger_has_the_releases_of_the_scaling():
    entries = releases(fedsim.run(scenario(), schedule={"horizon": 5}))
    assert [entry["release"] for entry in entries] == ["scaling"] * 4 + ["refresh"] * 5
    assert spent(entries) == pytest.approx(1, abs=1e-3)


@pytest.mark.parametrize("every", [1, 100])
@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.slow
def test_a_resumed_run_stays_within_its_budget(is_secure, every):
    """Without a checkpoint, a protecting run measures its columns again, and pays for that."""

    def interrupt(_name, now, *_):
        if now == 3:
            raise InterruptedError

    run = scenario("diff2_gd", privacy={"secure_noise": is_secure, "epsilon": 5})
    run |= {"schedule": {"horizon": 20}, "record": {"every": 1}}
    with pytest.raises(InterruptedError):
        fedsim.run(run, checkpoint={"every": every}, folder="out", progress=interrupt)
    result = fedsim.resume("out")
    entries = releases(result)
    assert sum(entry["release"] == "scaling" for entry in entries) == (8 if is_secure and every > 1 else 4)
    assert spent(entries) == pytest.approx(result.facts["privacy"]["epsilon"], abs=2e-3)
    assert result.facts["privacy"]["epsilon"] <= 5 + 1e-9
    assert is_secure or result.digest == fedsim.run(run).digest


def killed_in_round(number, run, monkeypatch):
    """Return a resumed run that was ended at the worst moment: the round is paid for, and not done."""
    reserve = Guard._reserve_budget

    def reserve_and_fail(guard, request):
        reserve(guard, request)
        if request.round == number:
            raise InterruptedError

    with monkeypatch.context() as patch, pytest.raises(InterruptedError):  # noqa: PT012
        patch.setattr(Guard, "_reserve_budget", reserve_and_fail)
        fedsim.run(run, folder="out")
    return fedsim.resume("out")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "keys", "n_rounds"), [(1, {}, 39), (35, {}, 38), (34, {"checkpoint": {"minutes": 5}}, 39)]
)
def test_a_killed_protecting_run_loses_at_most_a_twentieth_of_its_rounds(number, keys, n_rounds, monkeypatch):
    result = killed_in_round(number, scenario() | {"schedule": {"horizon": 40}} | keys, monkeypatch)
    assert (result.status, result.last("round")) == ("finished", n_rounds)
    assert spent(releases(result)) == pytest.approx(result.facts["privacy"]["epsilon"], abs=2e-3)
    assert result.facts["privacy"]["epsilon"] == pytest.approx(1)


@pytest.mark.slow
def test_a_run_whose_remaining_budget_allows_no_round_fails(monkeypatch):
    run = scenario() | {"algorithm": {"kind": "dp_gd", "standardise": 0.5}}
    with pytest.raises(fedsim.RunError, match=r"remaining budget allows no round.*epsilon = 1 of 1"):
        killed_in_round(0, run, monkeypatch)
    assert fedsim.load("out").status == "failed"


@pytest.mark.slow
def test_one_process_keeps_the_assumption_on_the_ranks_of_the_job_that_it_resumes():
    interrupted_run(scenario() | {"schedule": {"horizon": 9}, "record": {"every": 1}}, at=3, folder="job")
    write_facts(Path("job/run.json"), fedsim.load("job").facts | {"uncompared_ranks": True})
    assert UNCOMPARED_RANKS in statement(fedsim.resume("job").facts)


@pytest.mark.slow
def test_a_folder_of_the_previous_format_keeps_the_size_of_its_model():
    run = scenario(data={"gap_features": False}) | {"schedule": {"horizon": 1}}
    facts = fedsim.run(run, folder="old").facts
    saved = Path("old/scenario.yaml")
    saved.write_text(saved.read_text().replace("    gap_features: false\n", ""))
    assert len(fedsim.run(saved).model()) == 8
    write_facts(Path("old/run.json"), facts | {"format": 2})
    assert len(fedsim.run(saved).model()) == 6


@pytest.mark.parametrize(("method", "trust"), TRUSTS)
def test_one_changed_record_moves_no_release_of_the_scaling_beyond_its_sensitivity(method, trust):
    """Both runs continue from the answers of the first, as an observer's view is composed."""
    answers, seen = [], []
    for side, cells in enumerate([(0, -1000, 0), (1e300, 3000, 1000)]):
        table = patients(60)
        table.loc[5, ["age", "dose", "days"]] = cells
        table.to_csv("t.csv", index=False)
        run = scenario(method, "least_squares", "days", privacy={"trust": trust}, n=4)
        runner = prepared_run(run).runner()
        guard = runner.feature("guard")
        guard.noise.common_normal = lambda purpose, step, count: np.zeros((1, count))
        guard.noise.normal = lambda purpose, step, count, nodes: np.zeros((len(nodes), count))
        guard.noise.rounded = lambda noisy, deviations: noisy
        guard._cancelling_noise = lambda request, deviations: torch.zeros_like(request.v)

        def listen(request, rows, guard=guard):
            if request.charge.name == "scaling":
                seen.append((rows.copy(), guard.deviations(request) / guard.multipliers["scaling"]))

        def replayed(units, *arguments, side=side, refined=Units.refined):
            if side == 0:
                answers.append(refined(units, *arguments))
            return answers[-1] if side == 0 else answers.pop(0)

        guard.audit_callbacks.append(listen)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Units, "refined", replayed)
            runner.start()
            runner.advance(1)
    assert len(seen) == 8
    for (first, sensitivity), (second, _) in zip(seen[:4], seen[4:], strict=True):
        assert 0.3 < (np.linalg.norm(first - second, axis=1) / sensitivity).sum() <= 1 + 1e-9


@pytest.mark.slow
@pytest.mark.parametrize(("method", "trust"), TRUSTS)
def test_the_audit_attacks_the_scaling(method, trust):
    p = prepared_run(scenario(method, privacy={"trust": trust}, n=4) | {"schedule": {"horizon": 4}})
    verdict = audit(p, 1000)
    assert verdict.broken is None
    assert [verdict.reach["scaling"], verdict.own_reach["scaling"]] == pytest.approx([1, 1], abs=1e-3)
    assert verdict.noise["scaling"] >= 0.9


@pytest.mark.slow
def test_the_audit_finds_a_scaling_that_clips_too_little(monkeypatch):
    from fedsim.engine.oracle import BlockOracle

    mean_terms = BlockOracle.mean_terms
    monkeypatch.setattr(BlockOracle, "mean_terms", lambda *arguments: 2 * mean_terms(*arguments))
    p = prepared_run(scenario() | {"schedule": {"horizon": 4}})
    assert "changes a scaling by 2 times" in audit(p, 1000).broken


@pytest.mark.slow
@pytest.mark.parametrize("method", ["dp_sgd", "diff2_gd"])
def test_the_advice_for_an_own_network_is_one_run_that_learns(method):
    Path("own.py").write_text(
        "from torch import nn\n\n\ndef net():\n    return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 2))\n"
    )
    patients(5000).to_csv("t.csv", index=False)
    tight = {"ranges": RANGES | {"age": [20, 100], "dose": [100, 300]}}
    run = scenario(method, "module", data=tight, model="own.py:net")
    with pytest.raises(fedsim.InputError) as caught:
        fedsim.run(run)
    assert "baselines" not in str(caught.value)
    assert all(key.startswith("algorithm.") for key in caught.value.advice)
    assert fedsim.run(run, overrides=caught.value.advice, privacy=run["privacy"] | SIMULATED).last("loss") < 0.55


@pytest.mark.slow
def test_frames_and_built_in_tables_take_the_rule():
    table = patients()
    frame = {"kind": "logistic", "data": (table[[*RANGES]], table.ill, {"ranges": RANGES})}
    built_in = {"kind": "logistic", "data": {"kind": "breast_cancer", "bias": True}}
    for problem in (frame, built_in, {"kind": "module", "data": "breast_cancer"}):
        result = fedsim.run(scenario(privacy={"epsilon": 50}), problem=problem, schedule={"horizon": 20})
        assert result.last("loss") < 0.5
