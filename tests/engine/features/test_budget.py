"""Bounds on counts: never passed, reached to the last event or round, the same on every layout."""

import pytest
from support.cases import Tracking, without_trials
from support.runs import final_result

import fedsim
from fedsim.errors import InputError, Stopped

EVENTS = {
    "topology": {"kind": "ring", "n": 7},
    "problem": {"kind": "logistic", "data": {"kind": "breast_cancer"}, "l2": 0.1},
    "algorithm": {"kind": "dadao"},
    "schedule": {"horizon": 30},
    "record": {"every": 5},
}
ROUNDS = EVENTS | {"algorithm": {"kind": "gradient_tracking", "eta": 1e-6}}
FUNCTIONS = EVENTS | {"algorithm": {"kind": "a2cid2", "step": 0.01}}


def played(scenario, folder, **stop):
    result = final_result(fedsim.run, scenario | {"stop": stop} if stop else scenario, folder=folder)
    return result, result.metrics.iloc[-1]


BOUNDS = {"gradients": 101, "communications": 57, "messages": 115, "bytes": 9_999, "samples": 7_777}
QUICK = {"kernel": BOUNDS, "waves": ["communications", "samples"], "plain": ["gradients", "bytes"]}


@pytest.mark.parametrize(
    ("count", "bound", "player"),
    [
        pytest.param(count, bound, player, marks=[] if count in quick else pytest.mark.slow)
        for player, quick in QUICK.items()
        for count, bound in BOUNDS.items()
    ],
)
def test_events_end_at_the_last_one_that_a_bound_allows(tmp_path, count, bound, player):
    """The result is identical to a run up to the last allowed event, and one more event would exceed the bound."""
    scenario = EVENTS | {"engine": {"player": player}}
    result, last = played(scenario, tmp_path / "a", **{count: bound})
    whole, _ = played(scenario | {"schedule": {"horizon": last["time"]}}, tmp_path / "b")
    assert whole.digest == result.digest
    step = {"messages": 2, "bytes": 2 * 8 * 30, "samples": 569 // 7 + 1}.get(count, 1)
    assert bound - step < last[count] <= bound
    exact = f"{count} >= {bound:g}", f"{count}: the next step would exceed {bound:g}"
    assert result.facts["stopped_by"] == exact[int(last[count] < bound)]


@pytest.mark.parametrize("player", ["waves", "plain"])
def test_exchanges_of_dual_gradients_end_at_the_last_one_that_a_bound_allows(tmp_path, player):
    """An event of Continuized costs two dual gradients: a bound of 101 leaves 50 events."""
    scenario = {
        "topology": {"kind": "ring", "n": 6},
        "problem": {"kind": "quadratic", "dim": 3},
        "algorithm": {"kind": "continuized"},
        "schedule": {"horizon": 1000},
        "engine": {"player": player},
    }
    result, last = played(scenario, tmp_path, dual_gradients=101)
    assert (last["dual_gradients"], last["communications"]) == (100, 50)
    assert result.facts["stopped_by"] == "dual_gradients: the next step would exceed 101"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["with_replacement", "epoch", "poisson"])
@pytest.mark.parametrize("base", [EVENTS, FUNCTIONS])
def test_samples_are_counted_as_they_are_drawn(tmp_path, base, kind):
    """Also where every gradient uses another number of records, the bound is met as closely as gradients allow."""
    algorithm = base["algorithm"] | {"batch": {"size": 9, "kind": kind}}
    if base is EVENTS:
        algorithm = {"kind": "gossip_sgd", "step": 0.01, "batch": {"size": 9, "kind": kind}}
    scenario = base | {"algorithm": algorithm, "schedule": {"horizon": 14}, "record": {"every": 1}}
    free, _ = played(scenario, tmp_path / "free")
    result, last = played(scenario, tmp_path / "a", samples=500)
    assert last["samples"] <= 500
    assert last["samples"] > 500 - 40
    whole, _ = played(scenario | {"schedule": {"horizon": last["time"]}}, tmp_path / "b")
    assert whole.digest == result.digest
    later = free.metrics[free.metrics["time"] > last["time"] + 1]
    assert later["samples"].iloc[0] > last["samples"]


@pytest.fixture(scope="module")
def unbounded(tmp_path_factory):
    """Runs of five and of four rounds without a bound."""
    folder = tmp_path_factory.mktemp("unbounded")
    scenario = ROUNDS | {"record": {"every": 1}}
    five, _ = played(scenario | {"schedule": {"horizon": 5}}, folder / "five")
    four, _ = played(ROUNDS | {"schedule": {"horizon": 4}}, folder / "four")
    return five, four


@pytest.mark.parametrize("count", ["gradients", "communications", "messages", "bytes", "samples"])
def test_rounds_end_before_the_one_that_would_pass(tmp_path, unbounded, count):
    """A bound between what rounds 4 and 5 cost gives the run of 4 rounds, to the bit; one that is met ends after it."""
    five, four = unbounded
    costs = five.metrics[count]
    for name, bound, reason in (
        ("between", int(costs[4] + costs[5]) // 2, "the next step would exceed"),
        ("met", int(costs[4]), ">="),
    ):
        result, last = played(ROUNDS, tmp_path / name, **{count: bound})
        assert result.digest == four.digest
        assert last["round"] == 4
        assert last[count] == costs[4] <= bound
        assert reason in result.facts["stopped_by"]


@pytest.mark.parametrize("cost", ["queries", "cluster_seconds"])
def test_no_round_begins_after_a_limit_is_used_up(tmp_path, cost):
    """Two rounds use up the limit. Costs of a third one would stay counted, although it does not complete."""
    algorithm = {"kind": "fedavg", "local_steps": 2, "optimiser": {"kind": "sgd", "step": 0.05}, "safeguard": True}
    cluster = {"compute": {"gradient_seconds": 0.125}, "links": {"upload": 1}}
    scenario = ROUNDS | {"algorithm": algorithm, "cluster": cluster}
    two, expected = played(scenario | {"schedule": {"horizon": 2}}, tmp_path / "two")
    result, last = played(scenario, tmp_path / "limited", **{cost: expected[cost].item()})
    assert last.drop("wall_seconds").to_dict() == expected.drop("wall_seconds").to_dict()
    assert result.digest == two.digest


def test_the_tightest_of_several_bounds_ends_the_run(tmp_path):
    """With several conditions the first that is met counts; the others are within their bounds."""
    result, last = played(EVENTS, tmp_path, gradients=10_000, communications=25, bytes=1e9)
    assert result.facts["stopped_by"] == "communications >= 25"
    assert last["communications"] == 25


@pytest.mark.slow
def test_a_metric_of_which_more_is_better_ends_a_run_from_below(tmp_path):
    """`stop: {test_accuracy: 0.9}` ends a run when the accuracy has risen to 0.9, not at its start."""
    scenario = ROUNDS | {
        "problem": {
            "kind": "module",
            "hidden": [8],
            "data": {"kind": "breast_cancer", "held_out": 0.2, "normalise": "columns"},
        },
        "start": {"kind": "problem"},
        "record": {"every": 1, "metrics": ["test_accuracy"]},
        "algorithm": {"kind": "gradient_tracking", "eta": 0.5},
        "schedule": {"horizon": 600},
    }
    result, last = played(scenario, tmp_path, test_accuracy=0.9)
    assert result.facts["stopped_by"] == "test_accuracy >= 0.9"
    assert last["test_accuracy"] >= 0.9
    assert (result.metrics["test_accuracy"][:-1] < 0.9).all()
    assert 0 < last["round"] < 600


@pytest.mark.slow
def test_seconds_end_a_run_between_observations(tmp_path):
    """A run that would last for hours, observed at its end alone, is over after the seconds that it was given."""
    long = ROUNDS | {"schedule": {"horizon": 10**9}, "record": {"every": 10**9}}
    result, last = played(long, tmp_path, seconds=0.5)
    assert last["wall_seconds"] >= 0.5
    assert 0 < last["round"] < 10**9
    assert result.facts["stopped_by"] == "seconds >= 0.5"


@without_trials
def test_a_bound_that_the_start_passes_is_refused(tmp_path):
    """What the algorithm's start costs (here a gradient of every node) must be affordable; else nothing is run."""
    sections = {name: ROUNDS[name] for name in ("topology", "problem", "schedule")}
    with pytest.raises(InputError, match=r"stop\.gradients: got 6, but the start of the algorithm needs more"):
        fedsim.run(**sections, algorithm=Tracking(), stop={"gradients": 6}, folder=tmp_path / "a")
    result = fedsim.run(**sections, algorithm=Tracking(), stop={"gradients": 7}, folder=tmp_path / "b")
    assert result.metrics["round"].tolist() == [0]
    assert result.facts["totals"]["gradients"] == 7


def on_a_cluster(kind, gradient_seconds):
    local = {"local_steps": 1, "optimiser": {"kind": "sgd", "step": 0.05}}
    options = {"a2cid2": {"step": 0.01}, "fedasync": local, "fedbuff": local | {"compress": {"kind": "top_k", "k": 1}}}
    cluster = {"compute": {"gradient_seconds": gradient_seconds}, "links": {"upload": 1e30}}
    return {
        "topology": {"kind": "ring" if kind == "a2cid2" else "server", "n": 4},
        "problem": {"kind": "quadratic", "dim": 3},
        "algorithm": {"kind": kind, **options[kind]},
        "cluster": cluster,
        "schedule": {"horizon": 12},
    }


@pytest.mark.parametrize(
    ("kind", "stop"),
    [("a2cid2", {"cluster_seconds": 0.07}), ("fedasync", {"cluster_seconds": 0.07}), ("fedasync", {"gradients": 28})],
)
def test_the_time_of_a_limit_does_not_depend_on_rounding(tmp_path, kind, stop):
    """0.07 / 0.01 is just above 7, but an observation at the time 7 already includes the moment 0.07 s."""
    scenario = on_a_cluster(kind, 0.01) | {"stop": stop}
    for every in (1, 5):
        result = fedsim.run(scenario | {"record": {"every": every}}, folder=tmp_path / str(every))
        assert (result.last("time"), result.last("cluster_seconds")) == (7.0, 0.07)


@pytest.mark.parametrize(
    ("kind", "gradient_seconds", "horizon", "stop"),
    [
        ("a2cid2", 0.125, 12, {"gradients": 16}),
        ("a2cid2", 0.3, 3, {"cluster_seconds": 0.9}),
        ("fedasync", 0.125, 4, {"bytes": 680}),
        ("fedbuff", 0.125, 12, {"bytes": 120}),
    ],
)
def test_a_run_that_is_interrupted_at_its_limit_ends_there_again(tmp_path, kind, gradient_seconds, horizon, stop):
    """The limit ends the run exactly at the time of a checkpoint."""
    times = {"schedule": {"horizon": horizon}, "record": {"every": horizon}, "checkpoint": {"every": 1}}
    scenario = on_a_cluster(kind, gradient_seconds) | times | {"stop": stop}

    def interrupt(name, now, horizon, row):
        if now > 0:
            raise KeyboardInterrupt

    whole = fedsim.run(scenario, folder=tmp_path / "whole")
    with pytest.raises((KeyboardInterrupt, Stopped)):
        fedsim.run(scenario, folder=tmp_path / "parts", progress=interrupt)
    resumed = fedsim.resume(tmp_path / "parts")
    assert (resumed.last("time"), resumed.digest) == (whole.last("time"), whole.digest)
    assert resumed.facts["stopped_by"] == whole.facts["stopped_by"] != "horizon"
