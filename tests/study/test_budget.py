"""`select.budget` lets every method spend the same cost, and spaces the observations by it."""

import numpy as np
import pytest
from support import written_results
from support.launching import launch, needs_mpi
from support.runs import interrupted_run

import fedsim
from fedsim.errors import InputError
from fedsim.results.comparison.endings import budget_of
from fedsim.scenario.load import load_study

TASK = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic", "dim": 2, "condition": 4}}
CLUSTER = {"compute": {"gradient_seconds": 0.1, "straggler": {"lognormal": 0.5}}, "links": {"upload": 100}}
METHODS = {"extra": {"kind": "extra", "eta": 0.01}, "dadao": {"kind": "dadao"}}


def study(budget, cost="communications", to="distance=1e-30", methods=METHODS, **more):
    variants = {name: {"algorithm": section} for name, section in methods.items()}
    return TASK | {"variants": variants, "select": {"to": to, "cost": cost, "budget": budget}} | more


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize(
    ("cost", "budget", "more"),
    [("communications", 2000, {}), ("gradients_per_node", 400, {}), ("cluster_seconds", 60, {"cluster": CLUSTER})],
)
def test_every_method_spends_the_budget(cost, budget, more):
    """Without a horizon, runs end at the budget. Their rows are those of a full record at each new power of 1.01."""
    for run in fedsim.run(study(budget, cost, **more)).runs:
        n_shares = 4 if cost.endswith("_per_node") else 1
        assert 0.99 * budget <= run.last(cost.removesuffix("_per_node")) / n_shares <= budget
        clock = "round" if run.has("round") else "time"
        sections = {"algorithm": METHODS[run.variant], "stop": run.settings["stop"], "schedule": {"horizon": 10**4}}
        full = fedsim.run(TASK | sections | more)
        total = full.column(cost.removesuffix("_per_node"))
        with np.errstate(divide="ignore"):
            level = np.floor(np.log(total) / np.log(1.01))
        kept = sorted({0, *(np.flatnonzero(level[1:] != level[:-1]) + 1), len(total) - 1})
        assert len(kept) < len(total) - 50
        for column in (clock, "distance"):
            assert run.column(column).tolist() == full.column(column)[kept].tolist()
        assert run.digest == full.digest


@pytest.mark.slow
def test_a_cheap_method_with_many_rounds_reaches_the_target():
    """A horizon cuts a method short that the budget lets finish. A given horizon still does, and says so."""
    task = study(10**5, to="distance=1e-6", stop={"distance": 1e-6})
    assert fedsim.compare(fedsim.run(task))["communications"].notna().all()
    answer = str(fedsim.answer(fedsim.run(task, schedule={"horizon": 200})))
    assert "extra reached the horizon before the budget" in answer
    assert "schedule.horizon has ended extra before its budget of 100000 communications" in answer
    assert "not reached" not in answer


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_a_resumed_run_has_the_same_rows(method):
    """A checkpoint between two observations, and the intervals of metrics, do not change the table."""
    record = {"spacing": {"communications": 1.5}, "intervals": {"loss": 20}}
    task = TASK | {"algorithm": METHODS[method], "stop": {"communications": 900}, "schedule": {}, "record": record}
    whole = fedsim.run(task)
    clock = whole.column("time" if method == "dadao" else "round")
    has_loss = ~np.isnan(whole.column("loss"))
    assert has_loss[1:-1].tolist() == (np.diff(clock // 20) > 0)[:-1].tolist()
    interrupted_run(task, at=clock[-3], checkpoint={"every": 7}, folder="out")
    assert fedsim.resume("out").metrics.drop(columns="wall_seconds").equals(whole.metrics.drop(columns="wall_seconds"))


@pytest.mark.long
@needs_mpi
def test_ranks_have_the_same_rows(tmp_path):
    """Two processes observe a run with a budget at the same rounds and times as one."""
    task = study(700, record={"spacing": {"communications": 1.2}})
    (tmp_path / "s.yaml").write_text(repr(task).replace("'", '"'))
    done = launch("mpi", 2, "run", "s.yaml", "--folder", "job", "--no-plot", cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    for alone, in_job in zip(fedsim.run(task).runs, fedsim.load("job").runs, strict=True):
        assert (in_job.digest, in_job.column("distance").tolist()) == (alone.digest, alone.column("distance").tolist())


@pytest.mark.long
def test_tuning_and_check_need_no_horizon():
    """The search ends its trials at the budget, and the reported runs at the target."""
    task = TASK | {"baselines": ["nids", "dadao", "swift"], "cluster": CLUSTER}
    task["select"] = {"to": "distance=1e-4", "cost": "cluster_seconds", "budget": 30, "trials": 3}
    assert all(facts["cluster"]["horizon_seconds"] > 0 for facts in fedsim.check(task))
    result = fedsim.run(task)
    assert max(run.last("cluster_seconds") for run in result.tuning.runs) == pytest.approx(30)
    assert [run.ending.key for run in result.runs] == ["distance", "distance", "cluster_seconds"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "cost", "more", "reason"),
    [
        ({"kind": "extra", "eta": {"kind": "cosine", "from": 0.1}}, "bytes", {}, "algorithm.eta follows a schedule"),
        ({"kind": "local_only", "lr": 0.1}, "bytes", {}, "local_only spends no bytes"),
        ({"kind": "admm"}, "gradients", {}, "admm has spent no gradients from round 0 to 1000"),
        (
            {"kind": "dp_gd", "lr": 0.1, "clip_grad": 1.0},
            "gradients",
            {
                "problem": {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer"}},
                "privacy": {"epsilon": 1, "delta": 1e-5},
            },
            "the method plans for a number of rounds",
        ),
    ],
)
def test_some_methods_need_a_horizon(method, cost, more, reason):
    """A run whose parameters depend on its length, or that its budget would never end, asks for the horizon."""
    with pytest.raises(InputError, match=f"schedule.horizon: missing, but {reason}"):
        fedsim.run(study(100, cost, methods={"first": method, "second": method}, **more))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"select": {"metric": "loss", "budget": 5}}, "select.budget: is for a target"),
        ({"select": {"to": "loss=1", "cost": "seconds", "budget": 5}}, "select.budget: seconds cannot have one"),
        ({"select": {"to": "loss=1", "cost": "round", "budget": 5.5}}, "select.budget: got 5.5"),
        ({"record": {"spacing": {"loss": 2}}}, "record.spacing: got"),
    ],
)
def test_invalid_budgets(changes, message):
    """A budget needs a target, and a cost that `stop` limits exactly."""
    with pytest.raises(InputError, match=message):
        load_study(study(100) | changes)


@pytest.mark.slow
def test_a_tuning_needs_a_budget_or_a_horizon():
    with pytest.raises(InputError, match=r"schedule\.horizon: missing, but a sweep or a tuning"):
        fedsim.check(TASK, algorithm=METHODS["extra"], sweep={"algorithm.eta": [0.01, 0.1]}, select={"metric": "loss"})


@pytest.mark.slow
def test_only_the_recorded_budget_is_blamed():
    """A lower `stop` stays, and is named. A spacing by another cost is valid, also in the saved scenario."""
    methods = {"extra": {"kind": "extra"}, "nids": {"kind": "nids"}}
    task = study(400, to="distance=1e-4", methods=methods, record={"spacing": {"round": 1.01}})
    task["variants"]["nids"]["stop"] = {"communications": 12}
    result = fedsim.run(task)
    assert [run.last("communications") for run in result.runs] == [400, 12]
    assert [run.facts["budget"] for run in result.runs] == [{"communications": 400}] * 2
    assert "Increase stop.communications" in str(fedsim.answer(result))
    assert fedsim.run(result.runs[0].folder / "scenario.yaml").digest == result.runs[0].digest

    spaced = {
        "record": {"spacing": {"communications": 1.1}},
        "stop": {"communications": 900},
        "schedule": {"horizon": 5},
    }
    answer = str(fedsim.answer(fedsim.run(study(None, methods=methods, **spaced))))
    assert "not reached" in answer
    assert "budget" not in answer


def test_the_budget_of_version_0_7_comes_from_its_study(tmp_path):
    """Its runs did not record it."""
    runs = [("a", 0, [9, 8], {"started_with": "0.7.0", "topology": {"n": 4}})]
    (run,) = written_results.study(tmp_path, runs, question={"cost": "bytes_per_node", "budget": 50}).runs
    assert budget_of(run) == {"bytes": 200}
