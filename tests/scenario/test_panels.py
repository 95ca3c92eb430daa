"""All panels of a study get the same settings, and keep their names."""

import math

import networkx as nx
import pytest

import fedsim
from fedsim.results.folder import read_facts, write_facts
from fedsim.results.migrations import FORMAT
from fedsim.scenario.load import load_study

SMALL = {
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "nids"},
    "schedule": {"horizon": 4},
}
TREES = {"all": {}, "tree": {"topology.spanning_tree": True}}


@pytest.mark.parametrize(
    ("key", "values", "kept"),
    [
        ("topology.file", ["a.txt", "b.txt"], {"directed": True, "costs": "none"}),
        ("mixing.kind", ["metropolis", "max_degree"], {"lazy": True}),
        ("rates.kind", ["uniform", "degree"], {"scale": "none", "set": "node_rate", "caps": 3}),
    ],
)
def test_general_keys_hold_in_every_panel(key, values, kept):
    """They may stand in the section or in a variant."""
    section, name = key.split(".")
    scenario = SMALL | {"report": {key: values}, "algorithm": {"kind": "dadao" if section == "rates" else "nids"}}
    variants = {"mine": {f"{section}.{inner}": value for inner, value in kept.items()}}
    first = {name: values[0]}
    for given in {section: first | kept}, {section: kept}, {section: first, "variants": variants}:
        study = load_study(scenario | given)
        assert [run.sections[section] for run in study.runs] == [{name: value, **kept} for value in values]
        assert all(" keeps " in note for note in study.warnings)
        assert all(f"{section}.{inner}" in study.warnings[-1] for inner in kept)


def test_an_inherited_attack_gets_a_note():
    """A key that the override repeats, or that every attack needs, gets none."""
    records = {"kind": "flip_labels"}
    scenario = SMALL | {"adversary": {"nodes": 2, "records": records}}
    (note,) = load_study(scenario, overrides={"adversary.kind": "sign_flip"}).warnings
    assert "keeps adversary.records. To remove" in note
    assert not load_study(scenario, overrides={"adversary.kind": "sign_flip", "adversary.records": records}).warnings


@pytest.mark.parametrize(
    ("keys", "name", "stay"),
    [
        ({"header": True}, "plain.csv", False),
        ({"header": True}, "titled.csv", True),
        ({"header": True}, "unusual.csv", True),
        ({"header": False}, "titled.csv", False),
        ({"header": False}, "plain.csv", True),
        ({"matrix": True}, "plain.csv", False),
        ({"matrix": True}, "matrix.csv", True),
        ({"header": True}, "weighted.graphml", False),
        ({"matrix": True}, "plain.txt", False),
        ({"costs": "weight"}, "weighted.graphml", True),
        ({"costs": "weight"}, "plain.csv", False),
    ],
)
def test_a_new_file_only_keeps_the_keys_that_apply_to_it(keys, name, stay, tmp_path):
    """A warning names the others."""
    nx.write_graphml(nx.Graph([(0, 1, {"weight": 2.0})]), tmp_path / "weighted.graphml")
    for plain in "plain.csv", "plain.txt":
        (tmp_path / plain).write_text("0,1\n1,2\n2,3\n")
    (tmp_path / "titled.csv").write_text("from,to\na,b\nb,c\n")
    (tmp_path / "unusual.csv").write_text("here,there\na,b\nb,c\n")
    (tmp_path / "matrix.csv").write_text("0,1,1\n1,0,1\n1,1,0\n")
    file = str(tmp_path / name)
    study = load_study(SMALL | {"topology": {"file": "old.csv", **keys}}, overrides={"topology.file": file})
    assert study.runs[0].topology == {"file": file, **(keys if stay else {})}
    (note,) = study.warnings
    assert (" keeps " if stay else " removes ") in note


@pytest.mark.parametrize(
    ("kind", "kept"), [("bike", {"bias", "target"}), ("iris", {"bias"}), ("adult", {"bias"}), ("python_docs", set())]
)
def test_new_data_lose_the_options_that_they_would_refuse(kind, kept):
    """Classes and characters cannot be scaled."""
    problem = {"kind": "module", "model": "mlp", "data": {"kind": "diabetes", "bias": True, "target": "max"}}
    study = load_study(SMALL | {"problem": problem}, overrides={"problem.data.kind": kind})
    assert study.runs[0].problem["data"].keys() == {"kind", *kept}


def test_schedules_and_servers_keep_their_steps_in_every_panel():
    """All their kinds have these keys."""
    step = {"kind": "cosine", "from": 0.3, "warm_up": 2}
    optimisers = {"optimiser": {"kind": "sgd", "step": step}, "server": {"kind": "adam", "step": 0.2}}
    sections = {"topology": {"kind": "server", "n": 4}, "algorithm": {"kind": "fedavg", "local_steps": 1, **optimisers}}
    report = {"algorithm.lr.kind": ["cosine", "constant"], "algorithm.server.kind": ["adam", "yogi"]}
    last = load_study(SMALL | sections | {"report": report}).runs[-1].algorithm
    assert last["optimiser"]["step"] == step | {"kind": "constant"}
    assert last["server"] == {"kind": "yogi", "step": 0.2}


def test_a_later_graph_can_switch_off_the_tree_of_a_variant():
    """The command line has the last word."""
    graph = {"kind": "ring", "n": 5, "spanning_tree": False}
    assert load_study(SMALL | {"variants": TREES}, overrides={"topology": graph}).runs[1].topology == graph


def test_a_new_partition_keeps_the_held_out_share_and_loses_its_own_keys():
    """The warning names only the latter."""
    partition = {"kind": "shards", "shards": 3, "held_out": 0.2}
    problem = {"kind": "logistic", "data": {"kind": "breast_cancer"}, "partition": partition}
    study = load_study(SMALL | {"problem": problem}, overrides=["problem.partition.kind=iid"])
    assert study.runs[0].problem["partition"] == {"kind": "iid", "held_out": 0.2}
    assert "other keys: shards." in study.warnings[0]


@pytest.mark.slow
@pytest.mark.parametrize("common", [SMALL["topology"], nx.path_graph(3)])
def test_a_variant_has_a_tree_on_every_form_of_graph(common, tmp_path):
    """A tree of 6 nodes has 5 edges."""
    nx.write_edgelist(nx.complete_graph(6), tmp_path / "graph.txt", data=False)
    graphs = {"kind": SMALL["topology"], "file": {"file": str(tmp_path / "graph.txt")}, "log": nx.wheel_graph(6)}
    study = fedsim.run(SMALL, topology=common, report={"topology": graphs}, variants=TREES, folder=tmp_path / "study")
    assert [run.facts["topology"]["edges"] for run in study.runs] == [6, 15, 10, 5, 5, 5]


@pytest.mark.slow
def test_a_run_on_the_tree_of_an_object_continues_on_that_tree(tmp_path):
    """The script passes the whole graph again."""
    graph = nx.wheel_graph(6)
    scenario = SMALL | {"topology": graph, "checkpoint": {"every": 2}}
    short = fedsim.run(scenario, overrides=TREES["tree"], folder=tmp_path / "short")
    longer = fedsim.resume(short.folder, topology=graph, overrides=["schedule.horizon=8"])
    star = fedsim.run(scenario, topology=nx.star_graph(5), schedule={"horizon": 8}, folder=tmp_path / "star")
    assert longer.last("distance") == pytest.approx(star.last("distance"))


def test_facts_tell_the_text_inf_from_the_number(tmp_path):
    """The key does not matter."""
    facts = {"any": ["inf", math.inf, {"value": "nan", "low": -math.inf}], "of": "-inf"}
    write_facts(tmp_path / "run.json", facts)
    assert read_facts(tmp_path / "run.json", ()) == facts | {"format": FORMAT, "inode": tmp_path.stat().st_ino}


@pytest.mark.slow
def test_any_text_names_a_panel_or_a_tuned_variant(tmp_path):
    """Neither a number nor a key of scenarios gets another meaning there."""
    study = fedsim.run(
        SMALL,
        report={"topology.n": {"inf": 4, "log": 6}},
        variants={"nan": {}, "sweep": {"algorithm": {"kind": "extra"}}},
        sweep={"algorithm.eta": [0.01, 0.02]},
        select={"metric": "distance"},
        folder=tmp_path,
    )
    views = {view.title: {name.strip(" †") for name in view.lines} for view in fedsim.answer(study).views}
    assert views == {"inf": {"nan", "sweep"}, "log": {"nan", "sweep"}}
    assert fedsim.resume(tmp_path).digest == study.digest


@pytest.mark.slow
def test_the_figure_across_a_key_has_the_names_of_graphs_and_readable_ticks(tmp_path):
    """Both graphs have 6 nodes and 5 edges, and the two smallest steps are too close for two labels."""
    graphs = {"chain": nx.path_graph(6), "hub": nx.star_graph(5)}
    study = fedsim.run(SMALL, report={"topology": graphs, "algorithm.lr": [0.01, 0.0101, 0.1 / 3]}, folder=tmp_path)
    axes = fedsim.plot(study, across="algorithm.lr").figure.axes
    assert [axis.get_title() for axis in axes] == list(graphs)
    assert [label.get_text() for label in axes[1].get_xticklabels()] == ["0.01", "0.0333"]


def test_long_values_get_numbered_titles():
    """A title does not list the rates of all edges."""
    graph = nx.lollipop_graph(5, 3)
    rates = [fedsim.gossip_rates(graph, kind=kind) for kind in ("uniform", "degree")]
    study = load_study(SMALL | {"topology": graph, "algorithm": {"kind": "dadao"}, "report": {"rates": rates}})
    assert [run.variant for run in study.runs] == ["rates 1", "rates 2"]


@pytest.mark.slow
def test_only_the_baselines_that_gossip_get_the_rates(tmp_path):
    """The others run without them."""
    scenario = {key: value for key, value in SMALL.items() if key != "algorithm"}
    select = {"to": "distance=0.1", "cost": "communications", "trials": 1}
    study = fedsim.run(scenario, baselines=["dadao", "nids"], rates={"kind": "degree"}, select=select, folder=tmp_path)
    assert {run.variant: run.settings.get("rates") for run in study.runs} == {"dadao": {"kind": "degree"}, "nids": None}
