"""`baselines.tuned` with panels, with variants as rivals, and with the hash of its task."""

import pytest

import fedsim
from fedsim.results.compare import identical_seed_notes
from fedsim.results.plots import best_of
from fedsim.scenario.load import load_study
from fedsim.scenario.stored_baselines import ON_CHANGED_TASK, ON_STORED_VALUES
from fedsim.study.check import check, study_as_text

ON_TREE = "extra on a tree"
PANELS = [
    {"report": {"topology.n": 4}, "values": {"nids": {"algorithm.eta": 0.04}, ON_TREE: {"algorithm.eta": 0.03}}},
    {
        "report": {"topology.n": 5},
        "values": {"nids": {"algorithm.eta": 0.05}, ON_TREE: {"algorithm.eta": 0.02}},
        "unsettled": ["nids"],
    },
]
UNHASHED = {
    "topology": {"kind": "ring"},
    "problem": {"kind": "quadratic", "dim": 2, "condition": 10},
    "report": {"topology.n": [4, 5]},
    "variants": {ON_TREE: {"algorithm.kind": "extra", "topology.spanning_tree": True}},
    "select": {"metric": "distance", "trials": 2},
    "schedule": {"horizon": 6},
    "baselines": {"tuned": PANELS},
}
MINE = "algorithm.kind=dlm"


@pytest.fixture(scope="module")
def task():
    return UNHASHED | {"baselines": {"tuned": PANELS, "task": load_study(UNHASHED).baselines["task"]}}


@pytest.mark.long
def test_each_panel_has_its_values_and_only_the_users_method_is_tuned(task, tmp_path, capsys):
    """The output names no baseline, the user's line stands out in both figures, and a resumed study is the same."""
    study = fedsim.run(task, overrides=[MINE], folder=tmp_path)
    choices = {choice["variant"]: choice for choice in study.facts["select"]["choices"]}
    steps = {run.variant: run.settings["algorithm"]["eta"] for run in study.runs if "dlm" not in run.variant}
    assert steps == {f"{ON_TREE}, n = 4": 0.03, f"{ON_TREE}, n = 5": 0.02, "nids, n = 4": 0.04, "nids, n = 5": 0.05}
    assert [name for name in choices if choices[name]["cells"] > 1] == ["dlm, n = 4", "dlm, n = 5"]
    assert [name for name in steps if choices[name]["edges"]] == ["nids, n = 5"]
    printed = capsys.readouterr().err
    assert "tune 2 variants" in printed
    assert not any(word in printed for word in ("nids", ON_TREE, "warning"))
    for across in (None, "topology.n"):
        (legend,) = fedsim.plot(study, across=across).figure.legends
        markers = {
            text.get_text(): line.get_marker() for text, line in zip(legend.texts, legend.legend_handles, strict=True)
        }
        assert [name for name in markers if markers[name] == "*"] == ["dlm"]
    resumed = fedsim.resume(tmp_path)
    assert (resumed.digest, resumed.facts.get("notes")) == (study.digest, None)


def test_check_takes_stored_values_as_final(task):
    """Only the user's method has the note that its tuning may select other values."""
    noted = [facts["variant"] for facts in check(task, overrides=[MINE]) if "first trial" in str(facts["warnings"])]
    assert noted == ["dlm, n = 4", "dlm, n = 5"]


def test_a_value_without_a_panel_is_tuned(task):
    """The other value keeps its panel, and the rival that is a variant is still no method of the user."""
    study = load_study(task, overrides=["report.topology.n=5,6"])
    assert study.baselines["stored"] == [f"{ON_TREE}, n = 5", "nids, n = 5"]
    assert isinstance(study.axes["nids, n = 6"]["algorithm.eta"], fedsim.Around)
    assert not study.baselines["own"]


@pytest.mark.parametrize(
    ("changes", "warnings"),
    [
        ([MINE, "algorithm.penalty=2", "sweep.algorithm.eta=0.1,0.2", "seeds=2", "select.trials=9"], []),
        ([MINE, "sweep.algorithm.penalty=1,2", "record.every=2", f"baselines.except=[{ON_TREE}]"], []),
        (["problem.condition=20"], [ON_CHANGED_TASK]),
        ([MINE, "algorithm.batch.size=1", "problem={kind: least_squares, data: {kind: diabetes}}"], [ON_CHANGED_TASK]),
        (["select.metric=loss"], [ON_CHANGED_TASK]),
        (["report.problem.dim=3", "baselines.tuned={nids: {algorithm.eta: 0.1}}"], [ON_CHANGED_TASK]),
    ],
)
def test_only_a_changed_task_gets_a_warning(task, changes, warnings):
    """The user's method, the effort and the observations are no part of the task."""
    study = load_study(task, overrides=changes)
    assert [warning for warning in study.warnings if "baselines" in warning] == warnings


@pytest.mark.parametrize("changes", [[], ["baselines=[nids]"]])
def test_the_algorithm_of_a_copied_task_is_the_users_method(task, changes):
    """The variants of the file are only rivals, and get none of its keys."""
    study = load_study(task | {"algorithm": {"kind": "dlm", "penalty": 2}}, overrides=changes)
    assert study.baselines["own"][:2] == ["dlm, n = 4", "dlm, n = 5"]
    assert not [warning for warning in study.warnings if not warning.startswith("dlm:")]


def test_an_override_of_the_algorithm_leaves_the_rivals_alone(task):
    """It changes the user's variant, and a rival never runs another method under its name."""
    variants = {**task["variants"], "mine": {"algorithm.kind": "dlm"}}
    study = load_study(task | {"variants": variants}, overrides=["algorithm.kind=exact_diffusion"])
    kinds = {run.variant: run.sections["algorithm"]["kind"] for run in study.runs}
    assert (kinds["mine, n = 4"], kinds[f"{ON_TREE}, n = 4"]) == ("exact_diffusion", "extra")


def test_a_common_key_reaches_the_rivals_that_have_it(task):
    """If only the user's method has it, the task is unchanged."""
    changes = ["algorithm.kind=choco_sgd", "algorithm.compress={kind: top_k, ratio: 0.5}"]
    assert ON_CHANGED_TASK not in load_study(task, overrides=changes).warnings
    compressing = task | {
        "algorithm": {"compress": {"kind": "top_k", "ratio": 1.0}},
        "variants": {ON_TREE: {"algorithm.kind": "choco_sgd"}},
    }
    study = load_study(compressing, overrides=["algorithm.compress.ratio=0.5"])
    assert {run.sections["algorithm"]["compress"]["ratio"] for run in study.runs if ON_TREE in run.variant} == {0.5}


def test_another_cost_needs_another_budget(task):
    """A budget of communications would silently become one of bytes."""
    budgeted = task | {"select": {"to": "distance=1e-4", "cost": "communications", "budget": 500}}
    warning = "select.budget: 500 was meant for communications, and now limits bytes. Set select.budget, too"
    assert warning in load_study(budgeted, overrides=["select.cost=bytes"]).warnings
    assert warning not in load_study(budgeted, overrides=["select.cost=bytes", "select.budget=9000"]).warnings


@pytest.mark.slow
def test_the_check_only_describes_the_users_method(task):
    """A rival that is a variant is counted among the baselines."""
    text = study_as_text(check(task, overrides=[MINE, "report.topology.n=4"]))
    assert "variant dlm" in text
    assert f"variant {ON_TREE}" not in text
    assert "baselines: 2 more can run" in text


def test_a_changed_rival_and_a_missing_hash_get_a_warning(task):
    """Without the hash, fedsim cannot know the task of the values."""
    assert ON_CHANGED_TASK in load_study(task | {"variants": {ON_TREE: {"algorithm.kind": "extra"}}}).warnings
    assert ON_STORED_VALUES in load_study(UNHASHED).warnings


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ({"tuned": [{"values": {"nids": {"algorithm.eta": 0.1}}}]}, "Give methods with dotted keys"),
        ({"tuned": PANELS, "except": "nids"}, "baselines.except: got 'nids'. Use a list"),
        ({"tuned": PANELS, "unsettled": ["nids"]}, "Give methods with dotted keys"),
        ({"tuned": [PANELS[0] | {"values": {"extra on a ring": {}}}]}, "'extra on a ring' is not a method"),
    ],
)
def test_invalid_panels_are_refused(section, message):
    """A panel needs its reported values, has its own daggers, and names methods or variants."""
    with pytest.raises(fedsim.InputError, match=message):
        load_study(UNHASHED | {"baselines": section})


@pytest.mark.slow
def test_the_note_on_identical_seeds_names_no_stored_baseline(task, tmp_path):
    """Only the user's method is news."""
    study = fedsim.run(task, overrides=[MINE, "seeds=2", "report.topology.n=4", "select.trials=1"], folder=tmp_path)
    assert fedsim.answer(study).seed_notes[0].endswith("They gave identical runs for dlm, n = 4.")
    assert identical_seed_notes(study) == [
        "dlm, n = 4: its 2 seeds gave identical runs, since nothing in them is random"
    ]


@pytest.mark.slow
def test_a_main_method_is_never_a_copy(tmp_path):
    """Without a composite term, DProxSGT is gradient tracking, which comes first here."""
    cell = {"algorithm.eta": 0.03, "algorithm.order": "atc"}
    changes = {"report": None, "variants": None, "topology": {"kind": "ring", "n": 4}}
    scenario = UNHASHED | changes | {"baselines": {"tuned": {"gradient_tracking": cell, "dproxsgt": cell}}}
    (view,) = fedsim.answer(fedsim.run(scenario, folder=tmp_path)).views
    copies = {name: standing.same_as for name, standing in view.standings.variants.items()}
    assert copies == {"dproxsgt": None, "gradient_tracking": "dproxsgt"}


@pytest.mark.slow
def test_a_copy_in_one_panel_keeps_its_whole_line(tmp_path):
    """The figure across a key would otherwise have a gap."""
    cells = [{"algorithm.eta": eta, "algorithm.order": "atc"} for eta in (0.03, 0.01)]
    panels = [
        {"report": {"topology.n": n}, "values": {"gradient_tracking": cell, "dproxsgt": cells[0]}}
        for n, cell in zip((4, 5), cells, strict=True)
    ]
    study = fedsim.run(UNHASHED | {"variants": None, "baselines": {"tuned": panels}}, folder=tmp_path)
    assert fedsim.answer(study).views[0].standings.variants["gradient_tracking"].same_as == "dproxsgt"
    assert len(best_of(study).runs) == 4


def with_cells(**steps):
    tuned = {name: [{"algorithm.eta": eta} for eta in etas] for name, etas in steps.items()}
    sections = {key: UNHASHED[key] for key in ("problem", "select", "schedule")}
    return sections | {"topology": {"kind": "ring", "n": 4}, "baselines": {"tuned": tuned}}


@pytest.mark.parametrize(("seeds", "steps", "winner"), [(3, [0.1, 0.11, 0.1], "nids"), (4, [0.1] * 4, None)])
def test_a_list_of_cells_counts_as_a_tuning_for_each_seed(seeds, steps, winner, tmp_path):
    """If the list is too short, all seeds get its first cell with a warning, and the leader is only ahead."""
    scenario = with_cells(nids=[0.1, 0.11, 0.1], extra=[0.001, 0.002, 0.003])
    study = fedsim.run(scenario | {"seeds": seeds}, folder=tmp_path)
    assert [run.settings["algorithm"]["eta"] for run in study.runs if run.variant == "nids"] == steps
    (view,) = fedsim.answer(study).views
    assert (view.winner, view.winner or view.ahead) == (winner, "nids")
    assert ("nids has stored values for 3 seeds" in str(study.facts["notes"])) == (winner is None)


def test_every_cell_of_a_list_is_checked():
    """Wrong values and different keys are errors before the first run."""
    scenario = with_cells(nids=[0.1, -1])
    with pytest.raises(fedsim.InputError, match="eta"):
        load_study(scenario)
    scenario["baselines"]["tuned"]["nids"][1] = {"algorithm.lazy": True}
    with pytest.raises(fedsim.InputError, match="the same keys"):
        load_study(scenario)
