"""The section `question`, and what `fedsim run` prints around an answer."""

import json
from unittest import mock

import pytest
from support.launching import cli
from support.written_results import study
from typer.testing import CliRunner

import fedsim
from fedsim.cli.main import app
from fedsim.errors import InputError
from fedsim.results.comparison.tables import written
from fedsim.scenario.load import load_study

STUDY = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic"},
    "algorithm": {"kind": "nids"},
    "schedule": {"horizon": 40},
    "variants": {"slow": {"algorithm.eta": 0.02}, "fast": {"algorithm.eta": 0.1}},
}
TO_LEVEL = {"to": "distance=0.01", "cost": "gradients"}
ASKS_FOR_BYTES = {"question": {"metric": "loss", "best": "lowest", "to": "loss=1", "cost": "bytes"}}


def run_command(tmp_path, scenario, *arguments):
    (tmp_path / "study.yaml").write_text(json.dumps(scenario))
    folder = tmp_path / f"run{len(list(tmp_path.iterdir()))}"
    command = ["run", str(tmp_path / "study.yaml"), "--folder", str(folder), "--no-plot", *arguments]
    return CliRunner().invoke(app, command)


def test_a_question_sets_the_answer_and_changes_no_run(tmp_path):
    """It gives the answer of the same `select`, and the digest of a study without either."""
    sections = {"plain": {}, "asked": {"question": TO_LEVEL}, "selected": {"select": TO_LEVEL}}
    plain, asked, selected = (fedsim.run(STUDY | more, folder=tmp_path / name) for name, more in sections.items())
    assert asked.digest == plain.digest
    assert fedsim.answer(asked).sentences[0].startswith("To reach a distance of 0.01, fast needs")
    assert fedsim.answer(asked).sentences == fedsim.answer(selected).sentences


def test_a_question_leaves_a_sweep_untuned_and_yields_to_select():
    """All cells are reported, in the folders that they have without the question."""
    sweep = STUDY | {"sweep": {"topology.n": [4, 5]}}
    asked = load_study(sweep | {"question": TO_LEVEL})
    assert not asked.tuning
    assert [run.folder for run in asked.runs] == [run.folder for run in load_study(sweep).runs]
    tuned = load_study(sweep | {"question": TO_LEVEL}, overrides=["select.metric=loss"])
    assert tuned.question == {"metric": "loss", "best": "lowest", "at": "end"}


@pytest.mark.parametrize(
    ("question", "column"),
    [({"metric": "test_accuracy"}, "test_accuracy"), (TO_LEVEL | {"cost": "cluster_seconds"}, "cluster_seconds")],
)
def test_a_question_about_an_unrecorded_column_is_dropped_with_a_note(tmp_path, question, column):
    """The answer and the table are then the default ones."""
    result = fedsim.run(STUDY | {"question": question}, folder=tmp_path)
    answer = fedsim.answer(result)
    assert answer.sentences[0].startswith("By the final distance, fast")
    assert f"question has no effect, because the runs of slow, fast do not record {column}." in answer.caveats[0]
    assert fedsim.compare(result).attrs["metric"] == "distance"


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"question": "loss"}, "question: got 'loss'. Give a section"),
        ({"question": {"to": "distance=1"}}, "question.cost: missing"),
        ({"question": {"metric": "loss", "seeds": 3}}, "question.seeds: unknown key"),
        ({"variants": {"a": {"question.metric": "loss"}, "b": {}}}, "question applies to all variants"),
        ({"sweep": {"question.metric": ["loss", "distance"]}}, "cannot be swept"),
    ],
)
def test_a_wrong_question_is_an_error(changes, message):
    """The error names the key of `question`, and not that of `select`."""
    with pytest.raises(InputError, match=message):
        load_study(STUDY | changes)


def test_the_question_of_a_single_run_gets_a_warning():
    """It would otherwise be ignored silently."""
    assert "question has no effect" in load_study(STUDY | {"variants": None, "question": TO_LEVEL}).warnings[0]


@pytest.mark.parametrize(
    ("arguments", "subject"),
    [([], "The scenario"), (["--short"], "The full, unchanged scenario"), (["seed=1"], "The full, unchanged scenario")],
)
def test_the_claim_is_printed_as_a_statement_of_the_scenario(tmp_path, arguments, subject):
    """A changed run need not show it."""
    scenario = STUDY | {"claim": "Longer steps\nare faster.", "short": {"schedule.horizon": 2}}
    output = run_command(tmp_path, scenario, *arguments).stdout
    assert f"claim    {subject} states: Longer steps are faster.\n\nBy the final distance" in output


def test_a_repeated_study_keeps_the_caveat_on_its_claim(tmp_path):
    """Its folder contains the overrides."""
    fedsim.run(STUDY | {"claim": "It works."}, overrides=["seed=1"], folder=tmp_path / "first")
    output = cli("run", "first", "--folder", "again", "--no-plot", cwd=tmp_path).stdout
    assert "The full, unchanged scenario states: It works." in output


def test_a_study_with_a_diverging_variant_prints_its_answer(tmp_path):
    """The command succeeds. With `--json`, it prints one object, which has the answer."""
    scenario = STUDY | {"seeds": 2, "variants": {**STUDY["variants"], "wild": {"algorithm.eta": 1e6}}}
    done = run_command(tmp_path, scenario)
    assert done.exit_code == 0
    assert "fast is best" in done.stdout
    assert "2 diverged" in done.stdout
    (panel,) = json.loads(run_command(tmp_path, scenario, "--json").stdout)["answer"]["panels"]
    assert panel["sentence"].endswith(". wild diverged.")


def test_a_run_that_leaves_the_level_did_not_stay_there(tmp_path):
    """It still counts as not reached, and has no cost in the frame. A start at the level is no arrival."""
    runs = [("steady", 0, [9, 5, 3, 1, 1]), ("wavy", 0, [9, 0.5, 2, 0.5, 2]), ("rising", 0, [0, 3, 3, 3, 3])]
    result = study(tmp_path, runs, **ASKS_FOR_BYTES)
    assert (
        fedsim.answer(result)
        .sentences[0]
        .endswith(
            ". rising did not reach the target. wavy (first arrival at 10) did not stay at the target."
            " This rests on one seed."
        )
    )
    frame = fedsim.compare(result)
    assert frame[["reached", "left"]].to_numpy().tolist() == [[1, 0], [0, 1], [0, 0]]
    assert frame["bytes"].isna().tolist() == [False, True, True]
    assert "| wavy | 1 | did not stay (1 of 1) |" in written(frame)
    assert "wavy: it first reached the target at bytes = 10, but did not stay there" in frame.attrs["notes"]


def test_training_alone_wins_no_table_by_sending_nothing(tmp_path):
    """The sentence, the outcomes and LaTeX agree, and the sentence says why it is no rival."""
    alone = {"algorithm": "local_only", "bytes_each": 0}
    variants = {"alone": ([9, 1, 1, 1], alone), "quick": ([9, 1, 1, 1], {}), "late": ([9, 5, 5, 1], {})}
    runs = [(name, seed, *curve) for name, curve in variants.items() for seed in range(3)]
    result = study(tmp_path, runs, **ASKS_FOR_BYTES)
    answer = fedsim.answer(result)
    assert "quick is best. It needs 10 bytes, 67 % fewer than late (30). alone used no bytes" in answer.sentences[0]
    _, rows = answer.table(answer.views[0])
    assert [(name, cells[0]) for name, cells in rows] == [("quick", (10,) * 3), ("late", (30,) * 3), ("alone", "–")]
    frame = fedsim.compare(result)
    assert frame.attrs["outcomes"] == ["without cost", "winner", "beaten"]
    assert r"quick & $\mathbf{10}$" in written(frame, "latex")
    assert written(frame, "latex").count(r"\mathbf") == 1


def test_variants_are_ranked_by_the_medians_that_the_table_shows(tmp_path):
    """The geometric mean of 1 and 100 is below that of 20 and 30, but their median is not."""
    runs = [("wide", 0, [900, 1]), ("wide", 1, [900, 100]), ("narrow", 0, [900, 20]), ("narrow", 1, [900, 30])]
    assert list(fedsim.answer(study(tmp_path, runs)).views[0].lines) == ["narrow", "wide"]


def test_training_alone_does_not_set_the_level_on_a_cluster(tmp_path):
    """It stalls near the start, where the other order holds. The sentence says that it misses the level."""
    curves = {"alone": [9, 8, 8, 8, 8], "steady": [9, 8.5, 0.1, 0.1, 0.1], "hasty": [9, 5, 5, 0.05, 0.05]}
    options = {name: {"seconds_each": 1, "algorithm": "local_only" if name == "alone" else "dgd"} for name in curves}
    result = study(tmp_path, [(name, seed, curves[name], options[name]) for name in curves for seed in range(3)])
    (sentence,) = fedsim.answer(result).sentences
    assert "To reach a loss of 0.1, steady is best. It needs 2 simulated seconds, 33 % fewer than hasty (3)" in sentence
    assert "alone did not reach the level" in sentence


def test_the_command_asks_at_the_easier_target_that_has_ended_the_runs(tmp_path):
    """A variant that has stalled far from it does not make the level trivial."""
    variants = {**STUDY["variants"], "stalled": {"algorithm.eta": 1e-3}}
    scenario = STUDY | {"variants": variants, "question": TO_LEVEL | {"to": "distance=1e-9"}}
    result = fedsim.run(scenario, overrides=["stop.distance=0.02"], folder=tmp_path)
    assert fedsim.answer(result).caveats[-1].endswith(" --to distance=0.02 --columns gradients")


@pytest.mark.slow
def test_the_latex_table_has_the_final_values_that_the_answer_compares(tmp_path):
    """The study states no question, so `fedsim compare` would show costs."""
    (tmp_path / "study.yaml").write_text(json.dumps(STUDY))
    printed = CliRunner().invoke(app, ["run", str(tmp_path / "study.yaml"), "--folder", str(tmp_path / "run")]).stdout
    table = (tmp_path / "run" / "plots" / "costs.tex").read_text()
    assert "followed by slow (0.0596)" in printed
    assert table.index("fast &") < table.index(r"slow & $6.0{\cdot}10^{-2}$")


def test_a_higher_score_ratio_is_better():
    """A router should lose as little of its scores as possible."""
    assert (
        load_study("paper/router-granite", overrides={"question": {"metric": "score_ratio"}}).question["best"]
        == "highest"
    )


@pytest.mark.parametrize("section", ["question", "select"])
def test_a_target_can_be_written_as_it_is_printed(section):
    """The sign must be that of the metric's direction."""

    def question(target):
        return load_study(STUDY | {section: {"to": target, "cost": "bytes"}}).question

    assert question("loss <= 0.3") == question("loss ≤ 0.3") == question("loss=0.3")
    assert question("test_accuracy>=0.9") == question("test_accuracy=0.9")
    with pytest.raises(fedsim.InputError, match=rf"{section}.to: .*lower values of loss are better. Write loss <= 0.3"):
        question("loss >= 0.3")


def test_compare_reads_a_target_as_it_is_printed(tmp_path):
    """The opposite sign is an error."""
    result = study(tmp_path, [("A", 0, [9, 2, 1]), ("B", 0, [9, 1, 1])])
    assert fedsim.compare(result, to="loss <= 1").equals(fedsim.compare(result, to="loss=1"))
    with pytest.raises(fedsim.InputError, match="Write loss <= 1"):
        fedsim.compare(result, to="loss >= 1")


@pytest.mark.parametrize(("metric", "is_wrong"), [("Loss", True), ("test_accuracy", True), ("loss", False)])
def test_an_unrecorded_metric_of_a_question_is_reported_before_the_first_run(tmp_path, capsys, metric, is_wrong):
    """A check reports it, too."""
    scenario = STUDY | {"question": {"metric": metric}}
    with (
        mock.patch("fedsim.study.execution.driver.simulate", side_effect=ZeroDivisionError),
        pytest.raises(ZeroDivisionError),
    ):
        fedsim.run(scenario, folder=tmp_path)
    note = f"question: {metric} is not among the recorded metrics"
    assert (note in " ".join(capsys.readouterr().err.split())) == is_wrong
    (tmp_path / "study.yaml").write_text(json.dumps(scenario))
    checked = CliRunner().invoke(app, ["check", str(tmp_path / "study.yaml")])
    assert (note in " ".join(checked.output.split())) == is_wrong


def test_an_unrecorded_metric_has_one_note_for_all_variants(tmp_path, capsys):
    """Only one of these methods records quantities of its own."""
    variants = {kind: {"algorithm": {"kind": kind, "eta": 0.02}} for kind in ("gradient_tracking", "nids")}
    fedsim.run(STUDY | {"variants": variants, "question": {"metric": "distnce"}}, folder=tmp_path)
    assert capsys.readouterr().err.count("question: distnce") == 1
