"""Studies of several runs, and Python objects in place of sections."""

import json

import networkx as nx
import numpy as np
import pytest
import torch
from support.cases import Tracking, quadratic
from support.runs import interrupted_run
from support.small_runs import EVENTS, ROUNDS
from support.written_results import conclusion

import fedsim
from fedsim.errors import Diverged, InputError
from fedsim.scenario.load import load_study
from fedsim.study.execution.pending import read_pending_run, write_pending_run


def test_a_study_with_data_seeds_of_its_runs_draws_a_graph_for_each(tmp_path):
    """With `data_seed: each`, every run samples a new random graph, as if it were the only run."""
    study = EVENTS | {
        "topology": {"kind": "random_geometric", "n": 12, "radius": 0.6},
        "data_seed": "each",
        "seeds": [0, 1],
        "schedule": {"horizon": 2},
    }
    together = fedsim.run(study, folder=tmp_path / "study")
    alone = fedsim.run(study, folder=tmp_path / "alone", overrides={"seeds": [1]})
    assert [run.facts["topology"]["edges"] for run in together.runs] == [50, 37]
    assert together.runs[1].digest == alone.runs[0].digest


@pytest.mark.slow
def test_a_study_is_one_folder_per_run_and_one_digest(tmp_path):
    """Variants and seeds have separate folders. The study's frame has all runs, and its digest covers all of them."""
    study = EVENTS | {"seeds": 2, "variants": {"a": {}, "b": {"algorithm.gamma": 0.01}}}
    result = fedsim.run(study, folder=tmp_path / "s")
    assert result.status == "finished"
    assert [r.folder.name for r in result.runs] == ["a-seed0", "a-seed1", "b-seed0", "b-seed1"]
    assert result.digest == fedsim.run(study, folder=tmp_path / "t").digest
    assert len(result.metrics) == 4 * 13
    assert list(result.metrics.columns[:2]) == ["variant", "seed"]
    single = fedsim.run(EVENTS, folder=tmp_path / "one")
    assert single.digest == result.runs[0].digest


def test_two_algorithms_of_a_study_see_the_same_clocks(tmp_path):
    """Variants share events: the same seed gives the same gradients and, at equal rates, communications."""
    study = EVENTS | {"variants": {"a": {}, "b": {"algorithm": {"kind": "gossip_sgd", "step": 0.01}}}}
    a, b = fedsim.run(study, folder=tmp_path / "s").runs
    assert a.metrics["gradients"].diff()[1:].equals(b.metrics["gradients"].diff()[1:])


@pytest.mark.slow
def test_live_objects_run_without_a_file(tmp_path):
    """A networkx graph, a problem object and an algorithm object are a scenario, too."""
    graph = nx.grid_2d_graph(3, 4)
    result = fedsim.run(
        topology=graph, problem=quadratic(12, 5), algorithm=Tracking(0.1), schedule={"horizon": 300},
        record={"every": 50}, folder=tmp_path / "live",
    )  # fmt: skip
    assert result.metrics["distance"].iloc[-1] < 1e-12
    assert result.metrics["round"].tolist() == [0, 50, 100, 150, 200, 250, 300]


@pytest.mark.slow
@pytest.mark.long
def test_a_long_study_runs_side_by_side_to_the_same_digest(tmp_path, monkeypatch):
    """Runs in separate processes have the same digests as runs one after another. A failed run is named."""
    import fedsim.study.execution.worker_pool

    study = EVENTS | {"seeds": 3}
    alone = fedsim.run(study, folder=tmp_path / "alone")
    monkeypatch.setattr(fedsim.study.execution.worker_pool, "LONG_WAIT_SECONDS", 0.0)
    monkeypatch.setenv("FEDSIM_CORES", "2")
    together = fedsim.run(study, folder=tmp_path / "together")
    assert (together.status, together.digest) == ("finished", alone.digest)
    wild = EVENTS | {"schedule": {"horizon": 400}, "variants": {
        "fine": {}, "wild": {"algorithm": {"kind": "gossip_sgd", "step": 1e6}}, "also fine": {}}}  # fmt: skip
    assert "step" in fedsim.run(wild, folder=tmp_path / "wild").runs[1].facts["error"]
    assert [r.status for r in fedsim.load(tmp_path / "wild").runs] == ["finished", "failed", "finished"]


def test_variants_that_cost_the_same_are_not_called_cheaper(tmp_path):
    """Where all variants paid the same, no line claims a saving."""
    given = {
        "name": "tie",
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic"},
        "algorithm": {"kind": "dadao"},
        "schedule": {"horizon": 1},
        "variants": {"one": {}, "two": {"engine.player": "waves"}},
    }
    text = conclusion(fedsim.run(given, folder=tmp_path / "tie"), "distance", "communications")
    assert "no clear difference between one" in text
    assert "no fair comparison of one (11) and two (11)" in text  # A single observation cannot show a tie in cost.
    assert "saving" not in text


def test_every_run_that_diverged_is_named(tmp_path):
    """A study in one process reports all of them with variant and seed, as one in several processes does."""
    wild = {"algorithm": {"kind": "gossip_sgd", "step": 1e6}, "schedule.horizon": 400}
    with pytest.raises(Diverged, match=r"a-seed0: .*; b-seed0: .*all runs are in"):
        fedsim.run({**EVENTS, "variants": {"a": wild, "b": wild}}, folder=tmp_path / "out")


@pytest.mark.slow
def test_an_error_in_one_variant_leaves_the_others_to_be_played(tmp_path):
    """The study ends with the error itself; the table says that this was no divergence."""

    def trouble(name, now, horizon, row):
        if name.startswith("b-") and now == 3:
            raise ValueError("trouble of one's own")

    given = {**EVENTS, "variants": {"a": {}, "b": {}, "c": {}}}
    with pytest.raises(ValueError, match="trouble of one's own") as failure:
        fedsim.run(given, folder=tmp_path / "out", progress=trouble)
    assert failure.value.folder == tmp_path / "out"  # type: ignore[attr-defined]
    found = fedsim.load(tmp_path / "out")
    assert [run.status for run in found.runs] == ["finished", "failed", "finished"]
    assert any("1 of 3 runs failed by an error" in note for note in found.compare().attrs["notes"])
    assert fedsim.resume(tmp_path / "out").status == "finished"


def test_settings_that_a_variant_lost_with_the_kind_are_named(tmp_path):
    """If a variant drops keys that both methods have, a note says so, also for a run from its folder."""
    local = {"server": {"kind": "sgd", "step": 0.5}, "optimiser": {"kind": "sgd", "step": 0.05}}
    given = {
        "topology": {"kind": "server", "n": 6},
        "problem": {"kind": "logistic", "data": {"kind": "breast_cancer"}, "l2": 0.1},
        "algorithm": {"kind": "fedavg", "batch": {"size": 10}, **local},
        "schedule": {"horizon": 1},
        "variants": {"one": {}, "two": {"algorithm.kind": "scaffold", "algorithm.optimiser": local["optimiser"]}},
    }
    note = "scaffold: a new algorithm.kind removes the other keys: server. Repeat them in the variant"
    one, two = fedsim.check(given)
    assert note not in one["warnings"]
    assert note in two["warnings"]
    scenario = load_study(given).runs[1]
    write_pending_run(scenario, tmp_path)
    assert read_pending_run(tmp_path).warnings == scenario.warnings


@pytest.mark.long
def test_variants_may_be_objects(tmp_path):
    """Each is played as if it were given alone; resume takes them back by variant, to the same digest."""
    graphs = {"ring": nx.cycle_graph(9), "torus": nx.grid_2d_graph(3, 3, periodic=True)}
    own = {**{name: {"topology": graph} for name, graph in graphs.items()}, "mine": {"algorithm": Tracking(0.05)}}
    study = ROUNDS | {"topology": {"kind": "path", "n": 9}, "algorithm": {"kind": "gradient_tracking", "eta": 0.1}}
    whole = fedsim.run(study, variants=own, folder=tmp_path / "whole")
    alone = [fedsim.run({**study, **sections}, folder=tmp_path / name) for name, sections in own.items()]
    assert [run.digest for run in whole.runs] == [run.digest for run in alone]
    assert [run.facts["objects"] for run in whole.runs] == [["topology"], ["topology"], ["algorithm"]]
    assert len({run.facts["scenario_digest"] for run in whole.runs}) == 3
    interrupted_run(study | {"variants": own}, folder=tmp_path / "part", at=7)
    with pytest.raises(InputError, match=r"variants=\{'ring': \{'topology': ...\}, 'torus': .*, 'mine': \{'algorithm"):
        fedsim.resume(tmp_path / "part", variants={"ring": own["ring"]})
    assert fedsim.resume(tmp_path / "part", variants=own).digest == whole.digest


def test_sections_beside_a_file_override_its_own(tmp_path):
    """In `fedsim.run("s.yaml", schedule=..., topology=...)`, the arguments replace the sections of the file."""
    (tmp_path / "s.yaml").write_text(json.dumps(EVENTS))
    result = fedsim.run(
        tmp_path / "s.yaml", schedule={"horizon": 4}, topology={"kind": "path", "n": 5}, folder=tmp_path / "run"
    )
    assert result.metrics["time"].iloc[-1] == 4
    assert result.facts["topology"]["n"] == 5
    with pytest.raises(InputError, match=r"override: schedul: unknown|no section 'schedul'"):
        fedsim.run(tmp_path / "s.yaml", schedul={"horizon": 4}, folder=tmp_path / "no")


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"algorithm": Tracking}, r"algorithm: got the class Tracking. Give a section .* or an Algorithm object"),
        ({"algorithm": "dadao"}, r"got 'dadao'. .* such as algorithm: {kind: dadao}"),
        ({"problem": len}, "problem: got builtin_function_or_method"),
        ({"problem": torch.nn.Linear(2, 2)}, r"For a module, use fedsim.Network\(module, train\)"),
        ({"topology": np.ones((3, 3))}, "topology: got ndarray. Give a networkx graph"),
    ],
)
def test_what_is_no_object_of_the_kind_is_refused(tmp_path, given, message):
    """For a class, a name, a function or an array instead of an object, the error explains what is needed."""
    with pytest.raises(InputError, match=message):
        fedsim.run(**(EVENTS | given), folder=tmp_path / "run")
