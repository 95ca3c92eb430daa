"""A custom black box gets the preset for few calls under a budget, and returns its best recorded point."""

import json
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from support.launching import cli
from support.runs import interrupted_run, prepared_run

import fedsim
from fedsim.algorithms.fedzo import FedZO
from fedsim.algorithms.fzoos import FZooS
from fedsim.problems.black_boxes.base import BlackBox
from fedsim.results.migrations import with_defaults_of
from fedsim.results.saved_scenarios import load_again
from fedsim.runtime.best_point import returns_best_point
from fedsim.scenario.load import load_study
from fedsim.scenario.runs import KeptDefaults

CALLS = []
START = [0.4, 0.4]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def bowl(x, node):
    CALLS.append(node)
    return float(((x - 0.4 - 0.1 * (-1) ** node) ** 2).sum())


def moving_bowl(x, node, round):
    return bowl(x, node)


def loss_at(x):
    return (bowl(x, 0) + bowl(x, 1)) / 2


class Box(BlackBox):
    def __init__(self, n=4):
        super().__init__(n, 2, 0.0)

    @classmethod
    def from_scenario(cls, parameters, n, seed, base):
        return cls(n)

    def evaluate(self, points, node):
        return (points**2).sum(-1)


BOWL = {"kind": "function", "function": f"{__file__}:bowl", "dim": 2, "start": START}
BUDGET = {
    "topology": {"kind": "server", "n": 4},
    "problem": BOWL,
    "algorithm": {"kind": "fzoos"},
    "stop": {"queries": 140},
}
RING = {"topology": {"kind": "ring", "n": 4}, "algorithm": {"kind": "fzoos_gossip"}}
SELECT = {"to": "loss=1e-9", "cost": "queries", "budget": 140}
# The start is the minimiser, and the clients' unequal steps leave it.
RESTLESS = {"algorithm": {"kind": "fedzo", "lr": 0.3, "local_steps": 2}, "stop": None, "schedule": {"horizon": 3}}


# The preset


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sections", "n_steps"),
    [
        ({}, 3),
        (RING, 3),
        ({"algorithm": FZooS()}, 3),
        ({"problem": BOWL | {"function": bowl}}, 3),
        ({"problem": {"kind": "command", "command": "echo 1", "dim": 2}}, 3),
        ({"problem": Box()}, 3),
        ({"problem": {"kind": f"{__file__}:Box"}}, 3),
        ({"schedule": {"horizon": 5}}, 10),
        ({"stop": {"bytes": 1e6}}, 10),
        ({"algorithm": {"kind": "fzoos", "preset": "default"}}, 10),
        ({"algorithm": FZooS(preset="default")}, 10),
        ({"problem": {"kind": "synthetic_quadratic", "dim": 2}}, 10),
    ],
)
def test_only_a_custom_black_box_with_a_mere_budget_of_calls_gets_few_queries(sections, n_steps):
    assert prepared_run(BUDGET | sections).algorithm.local_steps == n_steps


@pytest.mark.slow
def test_a_budget_gives_the_run_of_the_preset_with_any_horizon():
    """Its steps decrease although the run plans no number of rounds."""
    run = fedsim.run(BUDGET, record={"every": 1})
    planned = fedsim.run(BUDGET, algorithm={"kind": "fzoos", "preset": "few_queries"}, schedule={"horizon": 50})
    assert run.last("round") == 4
    assert run.digest == planned.digest
    assert run.settings["algorithm"]["preset"] == "few_queries"


class Thorough(FZooS):
    active: int = 5


@pytest.mark.slow
@pytest.mark.parametrize(
    "sections",
    [
        {"algorithm": {"kind": "fzoos", "active": 5}},
        {"algorithm": FZooS(active=5)},
        {"algorithm": FZooS(preset="few_queries", active=5), "schedule": {"horizon": 2}},
        {"algorithm": FZooS(), "sweep": {"algorithm.active": [5]}},
        {"algorithm": FZooS(active=5), "sweep": {"algorithm.kernel": ["matern52"]}},
        {"algorithm": Thorough()},
    ],
)
def test_a_written_option_wins_over_the_preset_even_with_the_value_of_the_paper(sections):
    algorithm = prepared_run(BUDGET | sections).algorithm
    assert (algorithm.active, algorithm.local_steps) == (5, 3)


def test_an_object_also_keeps_its_options_under_the_preset_of_the_authors_code():
    algorithm = prepared_run(BUDGET | {"algorithm": FedZO(preset="reference_code", clip=True)}).algorithm
    assert (algorithm.clip, algorithm.safeguard) == (True, True)


@pytest.mark.long
@pytest.mark.parametrize("method", [{"kind": "fzoos"}, FZooS()], ids=["section", "object"])
def test_a_search_starts_from_the_preset(method):
    select = SELECT | {"trials": 2, "seeds": [1]}
    far = {"problem": BOWL | {"function": bowl, "start": [0.9, 0.9]}, "record": {"every": 1}}
    study = fedsim.sweep(
        BUDGET | far | {"algorithm": method, "stop": None, "select": select, "baselines": [], "variants": {"a": {}}}
    )
    first = study.tuning.runs[0]
    assert first.facts["cell"]["algorithm.optimiser.step.from"] == 0.1
    assert first.digest == fedsim.run(BUDGET | far, seed=1, data_seed=0).digest


def test_a_stored_study_keeps_the_values_of_the_paper_and_its_search():
    source = load_study(BUDGET | {"stop": None, "select": SELECT, "baselines": ["fzoos"]}).source
    source |= {"survey": {"scales": {}}}
    new, old = load_again(source), load_again(source | {"scenario_format": 1})
    assert "algorithm.optimiser.step.from" in new.axes["fzoos"]
    assert old.axes["fzoos"]["algorithm.optimiser.step"].start == 0.01
    assert {run.algorithm["preset"] for run in old.runs} == {"default"}


def test_a_stored_run_keeps_the_options_of_its_object_and_its_last_point():
    """Its preset has replaced an argument that had the value of the paper."""
    kept = KeptDefaults(1, partial(with_defaults_of, 1))
    for method, options in (FZooS(), (10, 5)), (FZooS(preset="few_queries", active=5), (3, 0)):
        p = prepared_run(BUDGET | {"algorithm": method}, kept=kept)
        assert (p.algorithm.local_steps, p.algorithm.active) == options
        assert not returns_best_point(p, ["loss"])


# The best point


@pytest.mark.slow
@pytest.mark.parametrize(
    "sections", [{"algorithm": {"kind": "fzoos", "participants": 2}}, RING, RESTLESS], ids=["sampled", "ring", "fedzo"]
)
def test_a_run_returns_its_best_recorded_point_without_a_further_call(sections):
    """The metrics and the nodes' models are those of a run that returns its last point."""
    runs, n_calls = [], []
    for keep in None, {"best": "none"}:
        CALLS.clear()
        runs.append(fedsim.run(BUDGET | sections | {"problem": BOWL | {"function": bowl}, "keep": keep}))
        n_calls.append(len(CALLS))
    run, last = runs
    losses = run.column("loss")
    assert n_calls[0] == n_calls[1] > 0
    assert loss_at(run.model()) == pytest.approx(losses.min()) == pytest.approx(loss_at(np.array(START)))
    assert loss_at(last.model()) == pytest.approx(losses[-1])
    assert losses[-1] > (1 + 1e-5) * losses[0]
    np.testing.assert_array_equal([run.model("mean"), run.model(1)], [last.model(), last.model(1)])
    np.testing.assert_array_equal(losses, last.column("loss"))


@pytest.mark.slow
def test_the_printed_and_the_exported_point_are_the_best_one(tmp_path):
    Path("s.yaml").write_text(json.dumps(BUDGET | RESTLESS))
    printed = " ".join(cli("run", "s.yaml", "--folder", "run", "--no-plot", cwd=tmp_path).stdout.split())
    cli("export", "run", "point.pt", cwd=tmp_path)
    assert f"with the loss 0.02; the last has {fedsim.load('run').last('loss'):.4g}" in printed
    assert "point [0.4, 0.4]" in printed
    assert torch.load("point.pt")["x"].tolist() == pytest.approx(START)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sections",
    [
        {"problem": BOWL | {"function": f"{__file__}:moving_bowl"}},
        {"record": {"metrics": []}},
        {"problem": {"kind": "synthetic_quadratic", "dim": 2}},
    ],
)
def test_other_runs_return_their_last_point(sections):
    run = fedsim.run(BUDGET | RESTLESS | sections)
    np.testing.assert_array_equal(run.model(), run.model("mean"))
    assert not (run.folder / "best.npy").exists()


@pytest.mark.slow
def test_the_same_key_makes_the_preset_return_its_last_point():
    assert prepared_run(BUDGET).algorithm.returned == "best"
    for method in {"kind": "fzoos"}, FZooS(preset="few_queries"):
        assert prepared_run(BUDGET | {"algorithm": method, "keep": {"best": "none"}}).algorithm.returned == "last"


@pytest.mark.slow
def test_a_resumed_or_extended_run_still_has_its_start():
    Path("s.yaml").write_text(json.dumps(BUDGET | RESTLESS | {"checkpoint": {"every": 1}}))
    interrupted_run("s.yaml", at=2, folder="run")
    assert fedsim.resume("run").model() == pytest.approx(START)
    assert fedsim.resume("run", overrides={"schedule.horizon": 4}).model() == pytest.approx(START)
