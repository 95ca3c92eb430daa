"""The reported axis of a study: every variant for each value, and errors for keys that do not allow this."""

import networkx as nx
import pytest
import yaml

import fedsim
from fedsim.errors import InputError
from fedsim.scenario.load import load_study
from fedsim.study.sweep import numbered

SMALL = {
    "name": "small",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "extra"},
    "schedule": {"horizon": 5},
    "variants": {"EXTRA": {}, "NIDS": {"algorithm.kind": "nids"}},
}


def names(**changes):
    return [run.variant for run in load_study(SMALL | changes).runs]


def test_every_variant_runs_for_each_value():
    """Values are a list, a range, names with values, sections, or several keys; their names say what differs."""
    assert names(report={"topology.n": [4, 8]}) == ["EXTRA, n = 4", "EXTRA, n = 8", "NIDS, n = 4", "NIDS, n = 8"]
    assert names(report={"problem.mu": {"log": [0.01, 1, 3]}}, variants=None) == ["mu = 0.01", "mu = 0.1", "mu = 1"]
    graphs = {"a torus": {"kind": "torus", "rows": 3, "columns": 3}, "a ring": {"kind": "ring", "n": 9}}
    named = load_study(SMALL | {"variants": None, "report": {"topology": {"a ring": graphs["a ring"]}}})
    assert [run.reported_as for run in named.runs] == [{"method": "small", "value": "a ring"}]
    sections = [{"kind": "ring", "n": 6}, {"kind": "complete", "n": 6}]
    assert names(report={"topology": sections}, variants=None) == ["ring", "complete"]
    both = names(report={"topology.n": [4, 8], "problem.dim": [2, 3]}, variants=None)
    assert both == ["n = 4, dim = 2", "n = 4, dim = 3", "n = 8, dim = 2", "n = 8, dim = 3"]


def test_each_value_has_its_own_tuning_and_cells():
    """Every value has the whole grid and a selected cell. Without `select`, the cells of a sweep are methods."""
    swept = {"report": {"topology.n": [4, 8]}, "sweep": {"algorithm.eta": [0.1, 0.2]}}
    tuned = load_study(SMALL | swept | {"select": {"metric": "loss", "seeds": 1}})
    assert numbered(tuned) == {"tuning": (0, 7), "reporting": (8, 11)}
    assert [*tuned.axes] == ["EXTRA, n = 4", "EXTRA, n = 8", "NIDS, n = 4", "NIDS, n = 8"]
    methods = [run.reported_as["method"] for run in load_study(SMALL | swept).runs]
    assert methods == ["EXTRA, eta=0.1", "EXTRA, eta=0.2"] * 2 + ["NIDS, eta=0.1", "NIDS, eta=0.2"] * 2


@pytest.mark.parametrize(
    ("changes", "overrides", "message"),
    [
        ({"report": {"topology.n": 4}}, (), "report: topology.n: "),
        ({"report": {"topology.n": []}}, (), "report: topology.n: "),
        ({"report": [4]}, (), "report: got [4]. Give keys with lists"),
        ({"report": {"seeds": [1, 2]}}, (), "report.seeds: cannot be reported"),
        ({"report": {"topology.m": [1, 2]}}, (), "report.topology.m: unknown key"),
        (
            {"report": {"problem.mu": [1, 2]}, "sweep": {"problem.mu": [3]}},
            (),
            "report.problem.mu: is in sweep as well",
        ),
        (
            {"report": {"topology.n": [4]}, "variants": {"A": {"topology.n": 9}}},
            (),
            "variants.A.topology.n: topology.n",
        ),
        ({"report": {"algorithm.lr": [1]}, "sweep": {"algorithm.eta": [2]}}, (), "is in sweep as well"),
        ({"report": {"algorithm.lr": [1]}, "variants": {"A": {"algorithm.lr": 2}}}, (), "algorithm.lr is in report"),
        (
            {"report": {"algorithm.kind": ["dlm"]}, "baselines": ["nids"], "select": {"metric": "loss"}},
            (),
            "would replace the methods of the baselines",
        ),
        ({"report": {"topology.n": [4]}}, ("topology.n=9",), "Use report.topology.n="),
        ({"variants": {"A": {"report.topology.n": [4]}, "B": {}}}, (), "variants: report is for all variants"),
    ],
)
def test_what_cannot_be_reported_is_an_error(changes, overrides, message):
    """The message names the key, and says how to give the values."""
    with pytest.raises(InputError) as error:
        load_study(SMALL | changes, overrides=overrides)
    assert message in str(error.value)


@pytest.mark.slow
def test_a_study_with_a_reported_axis_is_run_shown_and_resumed(tmp_path):
    """Figures have a panel and tables a column for each value; a key that another one depends on is named before."""
    file = tmp_path / "s.yaml"
    file.write_text(yaml.safe_dump(SMALL))
    found = fedsim.run(file, overrides=["report.topology.n=4,8"], folder=tmp_path / "a")
    table = found.compare(at="round=5")
    assert [*table.index] == [("EXTRA", "n = 4"), ("NIDS", "n = 4"), ("EXTRA", "n = 8"), ("NIDS", "n = 8")]
    assert fedsim.resume(found.folder).digest == found.digest
    per_node = {"kind": "quadratic", "dim": 2, "curvatures": [1, 2, 3, 4], "centres": [[0, 1]] * 4}
    with pytest.raises(InputError, match=r"1 error.*(?s:.*)\(for n = 8, see report\)"):
        fedsim.run(SMALL | {"problem": per_node, "report": {"topology.n": [4, 8]}}, folder=tmp_path / "b")


def test_objects_can_be_reported(tmp_path):
    """Each value may be an object from Python, in a list or under a name."""
    graphs = {"ring": nx.cycle_graph(5), "complete": nx.complete_graph(5)}
    found = fedsim.run(SMALL | {"report": {"topology": graphs}}, folder=tmp_path)
    assert {run.facts["reported_as"]["value"]: run.facts["topology"]["edges"] for run in found.runs} == {
        "ring": 5,
        "complete": 10,
    }


def test_a_swept_kind_keeps_the_reported_value():
    """A new kind removes the other keys of its section: both columns would show the default number of local steps."""
    server = {"topology": {"kind": "server", "n": 4}, "algorithm": {"kind": "fedavg"}, "variants": None}
    axes = {"algorithm.kind": ["fedavg", "scaffold"], "algorithm.optimiser": [{"kind": "sgd", "step": 0.1}]}
    runs = load_study(SMALL | server | {"report": {"algorithm.local_steps": [3, 5]}, "sweep": axes}).runs
    assert [run.algorithm["local_steps"] for run in runs] == [3, 3, 5, 5]


def test_titles_leave_out_the_keys_that_a_sweep_replaces():
    """No title shows a step size that its runs do not have, under any name of the key."""
    methods = [{"kind": "extra", "eta": 0.1}, {"kind": "nids", "lr": 0.2}]
    for key in ("algorithm.lr", "algorithm.eta"):
        runs = load_study(SMALL | {"variants": None, "report": {"algorithm": methods}, "sweep": {key: [0.03]}}).runs
        assert [(run.reported_as["value"], run.algorithm["eta"]) for run in runs] == [("extra", 0.03), ("nids", 0.03)]


@pytest.mark.parametrize("sweep", [{"topology.n": [4, 5]}, {"topology.kind": ["path"], "topology.n": [4]}])
def test_a_sweep_must_not_make_reported_values_equal(sweep):
    """Panels with different titles would show the same runs, whether the values have names or not."""
    rings = {"small": {"kind": "ring", "n": 6}, "large": {"kind": "ring", "n": 8}}
    for values in (rings, [*rings.values()]):
        with pytest.raises(InputError, match="only differ in keys that sweep replaces"):
            names(report={"topology": values}, sweep=sweep)
