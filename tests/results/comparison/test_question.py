"""One question gives the sentence, the table and the figure, and a winner needs evidence."""

import re

import numpy as np
import pytest
from scipy.stats import ttest_rel
from support.written_results import study

import fedsim
from fedsim.report.page import live_data
from fedsim.results.comparison.conclusion import question_notes
from fedsim.results.comparison.curves import band, rounding_level, variants
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.standings import judge
from fedsim.results.comparison.tables import latex

AT_20 = {"metric": "loss", "best": "lowest", "at": {"bytes": 20}}
TO_1 = {"metric": "loss", "best": "lowest", "at": "end", "to": "loss=1", "cost": "bytes"}
AT_END = {"metric": "loss", "best": "lowest", "at": "end"}


def ending(folder, question=AT_END, **values):
    """Return a study whose variants end at these losses, one for each seed."""
    runs = [(name, seed, [99, value]) for name, own in values.items() for seed, value in enumerate(own)]
    return study(folder, runs, question=question)


def needing(folder, **costs):
    """Return a study whose variants reach the loss 1 with these bytes, or never."""
    runs = [
        (name, seed, [9, 1 if cost else 2], {"bytes_each": cost or 500})
        for name, own in costs.items()
        for seed, cost in enumerate(own)
    ]
    return study(folder, runs, question=TO_1)


@pytest.mark.slow
def test_all_outputs_answer_at_the_budget(tmp_path):
    """The variant that is best at the budget wins in the sentence and the table, although the other one ends better."""
    runs = [(name, s, curve) for name, curve in (("late", [9, 8, 7, 1]), ("early", [9, 4, 3, 2])) for s in range(3)]
    result = study(tmp_path, runs, question=AT_20)
    answer = fedsim.answer(result)
    assert answer.sentences == ["By the loss after 20 bytes, early is best (3), followed by late (7)."]
    assert answer.views[0].winner == "early"
    assert fedsim.compare(result)["loss"].to_dict() == {"late": 7, "early": 3}
    assert re.findall(r"(\w+) & \$\\mathbf\{(\d+)", latex(fedsim.compare(result))) == [("early", "3")]
    (axis,) = fedsim.plot(result, out=tmp_path / "figure.png").figure.axes
    assert axis.get_xlabel() == "bytes sent"
    assert [20, 20] in [list(line.get_xdata()) for line in axis.lines]


@pytest.mark.slow
def test_the_winner_is_that_of_a_paired_t_test_on_logarithms(tmp_path):
    """SciPy's test decides the same for leads on both sides of the level of 5 %."""
    first = np.array([1.0, 3.0, 0.2, 8.0, 2.0])
    verdicts = []
    for lead in (0.1, 0.16, 0.18, 0.4):
        other = first * np.exp(lead + np.array([0.2, -0.15, 0.05, -0.1, 0.0]))
        verdicts.append(ttest_rel(np.log(other), np.log(first)).pvalue < 0.05)
        winner = fedsim.answer(ending(tmp_path / str(lead), A=first, B=other)).views[0].winner
        assert winner == ("A" if verdicts[-1] else None)
    assert verdicts == [False, False, True, True]


@pytest.mark.parametrize(
    ("costs", "winner", "words"),
    [
        ({"A": [100, 100], "B": [109, 109]}, None, "no clear difference between A (100) and B (109)"),
        ({"A": [100, 100], "B": [112, 112]}, "A", "A is best. It needs 100 bytes, 11 % fewer than B (112)."),
        ({"A": [100, 100], "B": [25_000, 25_000]}, "A", "and B needs 250 times as many (25,000)."),
        ({"A": [100], "B": [300]}, None, "A needs 100 bytes, 67 % fewer than B (300). This rests on one seed"),
        ({"A": [100, 100], "B": [0, 0]}, "A", "A is best. It needs 100 bytes. B did not reach the target"),
        ({"A": [100] * 3, "B": [50, 50, 0]}, None, "between A (100) and B (not reached on 1 of 3 seeds)"),
        ({"A": [100, 0], "B": [0, 0]}, None, "No variant reaches a loss of 1 on every seed"),
    ],
)
def test_a_winner_needs_a_margin_several_seeds_and_no_failure(tmp_path, costs, winner, words):
    """Small leads, single seeds and occasional failures name no winner."""
    answer = fedsim.answer(needing(tmp_path, **costs))
    assert answer.views[0].winner == winner
    assert words in answer.sentences[0]


def stopping(folder, rival_stop="loss <= 1", **facts):
    """Return a study in which A reaches the loss 1 with fewer bytes, and B with fewer gradients and a lower loss."""
    of_a = {"bytes_each": 10, "stopped_by": "loss <= 1"}
    of_b = {"bytes_each": 50, "stopped_by": rival_stop}
    runs = [one for s in range(3) for one in (("A", s, [9, 4, 2, 0.9], of_a), ("B", s, [9, 3, 0.5], of_b))]
    return study(folder, runs, **facts)


@pytest.mark.slow
@pytest.mark.parametrize("facts", [{}, {"question": AT_END}])
def test_runs_that_stop_at_a_target_are_compared_by_their_costs(tmp_path, facts):
    """No output compares the final values. The table adds the one cost that ranks the variants differently."""
    result = stopping(tmp_path, **facts)
    answer = fedsim.answer(result)
    assert answer.sentences == ["To reach a loss of 1, B is best. It needs 2 gradients, 33 % fewer than A (3)."]
    assert str(answer).startswith(answer.sentences[0])
    assert answer.table(answer.views[0]).headings == ["variant", "gradients to 1", "bytes to 1"]
    assert "<h1>To reach a loss of 1, B is best" in live_data(answer, "")["html"]["top"]
    assert fedsim.plot(result, against="bytes", out=tmp_path / "figure.svg").notes[0] == (
        "To reach a loss of 1, A is best. It needs 30 bytes, 70 % fewer than B (100)"
    )


def test_a_budget_or_different_targets_take_precedence_over_the_target_of_stop(tmp_path):
    """The user has then asked for something else."""
    assert fedsim.answer(stopping(tmp_path / "budget", question=AT_20)).question.budget == 20
    assert fedsim.answer(stopping(tmp_path / "targets", rival_stop="loss <= 0.6")).question.is_final


def test_the_final_value_is_shown_if_a_variant_misses_the_target(tmp_path):
    """It says how near this variant has come."""
    answer = fedsim.answer(needing(tmp_path, A=[100, 100], B=[0, 0]))
    assert answer.table(answer.views[0]).headings == ["variant", "bytes to 1", "final loss"]


def test_a_horizon_before_the_budget_is_noted_and_marked(tmp_path):
    """The answer and the table say which variant could not use its budget."""
    cheap = {"bytes_each": 1, "stopped_by": "horizon"}
    result = study(tmp_path, [("A", 0, [9, 4, 3]), ("B", 0, [9, 5, 4], cheap)], question=AT_20)
    assert any(note.startswith("The horizon ended runs of B before the budget") for note in fedsim.answer(result).notes)
    assert [row[0] for row in latex(fedsim.compare(result)).splitlines() if r"^{\ddag}" in row] == ["B"]


def test_a_column_of_the_table_has_equal_decimals_and_a_common_power(tmp_path):
    """Medians and quartiles of a column can be compared at a glance."""
    text = latex(fedsim.compare(ending(tmp_path / "values", A=[0.44] * 3, B=[0.0816, 0.07, 0.09])))
    assert re.findall(r"0\.\d+", text) == ["0.0816", "0.0758", "0.0858", "0.4400"]
    text = latex(fedsim.compare(needing(tmp_path / "costs", A=[1_306_910] * 2, B=[25_000_000] * 2)))
    assert re.findall(r"\d+\.\d+", text) == ["1.31", "25.00"]
    assert r"\times 10^{6}" in text


def test_a_study_of_final_values_prints_them_first(tmp_path):
    """The frame keeps its costs, and its text begins with the answer to the question."""
    frame = fedsim.compare(ending(tmp_path, A=[2, 2], B=[1, 1]))
    assert str(frame).startswith("**final loss**\n\n| variant | loss |\n|---|---|\n| B | 1 |\n| A | 2 |")
    assert "bytes" in frame


def test_the_page_of_one_variant_answers_at_the_budget(tmp_path):
    """There is no sentence without a rival, but the headline is still about the question."""
    data = live_data(fedsim.answer(study(tmp_path, [("A", 0, [9, 4, 3, 1])], question=AT_20)), "")
    assert "<h1>loss at bytes = 20: 3.</h1>" in data["html"]["top"]
    assert data["views"][0]["variants"][0]["atBudget"]["loss"][0] == 3


def test_a_run_that_diverges_after_the_budget_keeps_its_value(tmp_path):
    """What happens beyond the budget is no part of the question."""
    (run,) = study(tmp_path, [("A", 0, [9, 4, 3, 1e200], {"status": "failed", "diverged": True})]).runs
    assert Question("loss", False, "bytes", budget=20).value(run) == 3
    assert np.isnan(Question("loss", False, "bytes", budget=30).value(run))


@pytest.mark.parametrize("question", [AT_20, TO_1])
def test_a_variant_that_the_horizon_ended_early_is_not_beaten(question, tmp_path):
    """It has spent a tenth of the other's bytes, so nobody knows where it would be with all of them."""
    cheap = {"bytes_each": 1, "stopped_by": "horizon"}
    runs = [one for s in range(3) for one in (("dense", s, [9, 4, 1]), ("cheap", s, [9, 5, 3], cheap))]
    result = study(tmp_path, runs, question=question)
    answer = fedsim.answer(result)
    assert answer.views[0].winner is None
    assert answer.sentences[0].endswith(". cheap ended too early, at the horizon.")
    assert "Increase schedule.horizon" in str(fedsim.compare(result).attrs["notes"])


@pytest.mark.parametrize(
    ("question", "bytes_each", "reason", "advice"),
    [
        (TO_1, 4, "bytes: the next step would exceed 9", "Increase stop.bytes"),
        (TO_1, 8, "bytes: the next step would exceed 21", "Increase stop.bytes"),
        (TO_1, 10.5, "horizon", "Increase schedule.horizon"),
        (TO_1, 11.5, "horizon", None),
        (TO_1, 4, "loss <= 3", "ended at an easier target"),
        (AT_20, 8, "bytes: the next step would exceed 23", None),
        (AT_20, 4, "distance <= 0.1", "stop.distance ended runs of b. Remove it"),
        (AT_20, 4, "loss <= 3", "stop.loss ended runs of b. Remove it"),
        (AT_END, 4, "loss <= 3", "stop.loss ended runs of b. Remove it"),
        (AT_END, 4, "distance <= 0.1", None),
    ],
)
def test_a_variant_is_only_beaten_if_its_limits_let_it_catch_up(tmp_path, question, bytes_each, reason, advice):
    """The first variant has the loss 1 after 20 bytes. A rival would tie with it until 22 bytes."""
    rival = {"bytes_each": bytes_each, "stopped_by": reason}
    runs = [one for s in range(3) for one in (("a", s, [9, 4, 1]), ("b", s, [9, 5, 3], rival))]
    result = study(tmp_path, runs, question=question)
    asked = Question.stored(question)
    assert judge(asked, variants(result)).winner == (None if advice else "a")
    assert [advice in note for note in question_notes(asked, [judge(asked, variants(result))])] == (
        [True] if advice else []
    )


def test_the_best_variant_wins_although_its_goal_has_ended_it(tmp_path):
    """No other variant has got as far, so the goal hides nothing."""
    at_goal = {"bytes_each": 4, "stopped_by": "loss <= 1"}
    runs = [one for s in range(3) for one in (("a", s, [9, 4, 1], at_goal), ("b", s, [9, 5, 3]))]
    answer = fedsim.answer(study(tmp_path, runs, question=AT_20))
    assert (answer.views[0].winner, answer.caveats) == ("a", [])


def test_a_goal_does_not_limit_values_in_the_other_direction(tmp_path):
    """With a question for the highest loss, those above the goal of `stop` still differ."""
    at_limit = {"stopped_by": "bytes >= 10"}
    runs = [one for s in range(3) for one in (("a", s, [9, 4], at_limit), ("b", s, [9, 6], at_limit))]
    result = study(tmp_path, runs)
    for run in result.runs:
        (run.folder / "scenario.yaml").write_text("stop: {loss: 1, bytes: 10}")
    assert judge(Question("loss", highest=True), variants(result)).winner == "b"


@pytest.mark.parametrize(("losses", "winner"), [([9, 2, 1, 7], None), ([9, 6, 5, 7], "a"), ([9, 2, 1], "a")])
def test_a_drift_that_may_have_started_after_the_budget_does_not_decide(tmp_path, losses, winner):
    """The variant is beaten if it was behind at the budget anyway, or had drifted by then."""
    runs = [one for s in range(3) for one in (("a", s, [9, 4, 3]), ("b", s, losses, {"diverged": True}))]
    answer = fedsim.answer(study(tmp_path, runs, question=AT_20))
    assert answer.views[0].winner == winner
    assert ("perhaps only after the compared cost" in str(answer)) == (winner is None)
    assert (r"^{\S}" in latex(fedsim.compare(answer.result))) == (winner is None)


@pytest.mark.parametrize("rival", [(1.2, 6.1, 10.7), (1.01, 5.1, 18), (0.99, 15, 27, 6, 21, 9), (1.001, 5.005, 9.009)])
def test_a_drifted_variant_is_beaten_by_the_test_for_all_others(tmp_path, rival):
    """Being behind on every seed is neither enough nor needed. SciPy's test and the margin of 0.5 % decide."""
    first = (1, 5, 9, 2, 7, 3)[: len(rival)]
    runs = [("a", seed, [99, 50, loss]) for seed, loss in enumerate(first)]
    runs += [("b", seed, [99, 50, loss, 99], {"diverged": True}) for seed, loss in enumerate(rival)]
    is_beaten = ttest_rel(np.log(rival), np.log(first)).pvalue < 0.05 and np.median(rival) > 1.005 * np.median(first)
    assert fedsim.answer(study(tmp_path, runs, question=AT_20)).views[0].winner == ("a" if is_beaten else None)


@pytest.mark.parametrize(("loss", "has_note"), [(2, True), (4, False)])
def test_with_one_seed_a_late_drift_only_matters_for_a_variant_that_led(tmp_path, loss, has_note):
    """The other variant has the loss 3 at the budget."""
    runs = [("a", 0, [9, 5, 3]), ("b", 0, [9, 5, loss, 99], {"diverged": True})]
    assert ("perhaps only after" in str(fedsim.answer(study(tmp_path, runs, question=AT_20)))) == has_note


@pytest.mark.parametrize("question", [AT_20, TO_1])
def test_a_lead_that_rare_observations_explain_names_no_winner(question, tmp_path):
    """The second variant may have been ahead in the rounds between its observations, unless it has none."""
    for name, rival, winner in (("rare", [9, 5, np.nan, np.nan, np.nan, 1], None), ("all", [9, 5, 4, 3, 2, 1], "a")):
        runs = [one for s in range(3) for one in (("a", s, [9, 4, 1]), ("b", s, rival, {"bytes_each": 6}))]
        answer = fedsim.answer(study(tmp_path / name, runs, question=question))
        assert answer.views[0].winner == winner
        assert ("Lower record.every" in str(answer)) == (winner is None)
        assert ("no fair comparison of a" in str(answer)) == (winner is None)


@pytest.mark.parametrize(("n_seeds", "n_hidden"), [(3, 3), (3, 1), (1, 1)])
def test_a_budget_before_the_first_observation_names_no_winner(tmp_path, n_seeds, n_hidden):
    """The note names `record.every`, and does not blame the tuning. One such seed is enough."""
    rare = {"bytes_each": 50, "rounds_each": 10}
    runs = [("a", seed, [9, 4, 3]) for seed in range(n_seeds)]
    runs += [("b", seed, [9, 4, 3], rare if seed < n_hidden else {}) for seed in range(n_seeds)]
    choices = [{"variant": name, "cell": {}, "value": 3.0, "edges": []} for name in "ab"]
    answer = fedsim.answer(study(tmp_path, runs, select=AT_20 | {"choices": choices}))
    assert answer.views[0].winner is None
    assert answer.sentences == [
        "By the loss after 20 bytes, there is no winner, because b had no observation within the budget."
    ]
    assert answer.caveats == [
        "The observations of b are too rare near the budget. Lower record.every for a fair comparison."
    ]


@pytest.mark.parametrize("rival", [{"bytes_each": 50}, {"bytes_each": 50, "rounds_each": 10, "status": "failed"}])
def test_more_observations_would_not_help_a_variant_whose_first_round_is_too_costly_or_diverges(tmp_path, rival):
    """Only the diverged one is beaten, and neither gets advice on `record.every`."""
    losses, facts = ([9, np.inf], {"diverged": True}) if "status" in rival else ([9, 1], {})
    runs = [one for s in range(3) for one in (("a", s, [9, 4, 3]), ("b", s, losses, rival | facts))]
    answer = fedsim.answer(study(tmp_path, runs, question=AT_20))
    assert answer.views[0].winner == ("a" if "status" in rival else None)
    assert "record.every" not in str(answer)


def test_a_harder_target_than_that_of_the_study_gets_a_note(tmp_path):
    """The runs have stopped, so "not reached" says nothing about the methods."""
    result = study(tmp_path, [(name, 0, [9, 1], {"stopped_by": "loss <= 1"}) for name in "ab"], question=TO_1)
    assert "ended at an easier target" in str(fedsim.compare(result, to="loss=0.1").attrs["notes"])
    assert "easier" not in str(fedsim.compare(result).attrs["notes"])


def test_a_tuning_that_does_not_carry_over_gets_a_note(tmp_path):
    """The first variant was the best one on the tuning seed, and is five times worse on the others."""
    choices = [{"variant": name, "value": value, "edges": []} for name, value in (("a", 1.0), ("b", 2.0))]
    runs = [(name, seed, [9, value]) for name, value in (("a", 5), ("b", 4.5)) for seed in range(3)]
    result = study(tmp_path, runs, select=AT_END | {"choices": choices})
    assert "The tuned values of a do much worse" in str(fedsim.answer(result))


@pytest.mark.parametrize(("loss", "is_noted"), [(2, False), (7, True)])
def test_a_tuning_is_judged_at_the_budget_and_not_by_a_later_drift(tmp_path, loss, is_noted):
    """The drifted variant had the loss 2 in the tuning. It is beaten in both cases."""
    choices = [{"variant": name, "value": value, "edges": []} for name, value in (("a", 1.0), ("b", 2.0), ("c", 3.0))]
    curves = (("a", [9, 5, 1], {}), ("b", [9, 8, loss, 99], {"diverged": True}), ("c", [9, 5, 3], {}))
    runs = [(name, seed, *curve) for name, *curve in curves for seed in range(3)]
    result = study(tmp_path, runs, select=AT_20 | {"choices": choices})
    assert ("do much worse" in str(fedsim.answer(result))) == is_noted


@pytest.mark.parametrize(
    ("select", "reason", "is_noted"), [(TO_1, "loss <= 1", True), (AT_END, "loss <= 1", True), (TO_1, "horizon", False)]
)
def test_a_tuned_curve_that_may_only_dip_below_the_target_gets_a_note(tmp_path, select, reason, is_noted):
    """A setback at the start does not count, and a run that has continued shows itself whether it stays."""
    curves = {"swinging": [9, 5, 3, 2, 4, 1], "steady": [9, 12, 5, 3, 2, 1]}
    runs = [(name, 0, curve, {"stopped_by": reason}) for name, curve in curves.items()]
    if select is TO_1:
        runs.append(("beyond", 0, [9, 1, 0.5, 0.3, 0.4, 0.1], {"stopped_by": "loss <= 0.1"}))
    result = study(tmp_path, runs, select=select | {"choices": []})
    for notes in (fedsim.answer(result).caveats, fedsim.compare(result).attrs["notes"]):
        assert sum(note.startswith("The curves of swinging are unsteady") for note in notes) == is_noted


@pytest.mark.slow
def test_rounding_errors_of_a_large_objective_name_no_winner(tmp_path):
    """With a large l2, the first suboptimality is far below the objective, and so is no measure of its rounding."""
    problem = {"kind": "logistic", "l2": 1e5, "data": {"kind": "breast_cancer", "normalise": "columns"}}
    variants = {str(step): {"algorithm.eta": step} for step in (3e-6, 5e-6, 9e-6)}
    sections = {"topology": {"kind": "ring", "n": 4}, "algorithm": {"kind": "nids"}, "schedule": {"horizon": 60}}
    sections |= {"select": {"metric": "suboptimality"}, "record": {"metrics": ["suboptimality"]}}
    result = fedsim.run(problem=problem, variants=variants, seeds=2, folder=tmp_path, **sections)
    assert min(rounding_level(run, "suboptimality") for run in result.runs) > np.spacing(np.log(2))
    assert "equal up to rounding errors" in fedsim.answer(result).sentences[0]


def test_the_overview_has_a_column_for_each_panel(tmp_path):
    """The page names methods, problem and graph at its top, and shows the notes of its runs."""
    facts = {"algorithm": "nids", "problem": {"kind": "ridge", "data": "t.csv"}, "topology": {"name": "ring", "n": 4}}
    facts["notes"] = ["a note of a run"]
    values = {("a", "small"): 1, ("b", "small"): 2, ("a", "large"): 4, ("b", "large"): 3}
    runs = [
        (f"{name}, {panel}", 0, [9, value], facts | {"reported_as": {"method": name, "value": panel}})
        for (name, panel), value in values.items()
    ]
    answer = fedsim.answer(study(tmp_path, runs, question=AT_END, reported="problem"))
    assert answer.overview() == (
        ["variant", "small", "large"],
        [("a", [(1,) * 3, (4,) * 3]), ("b", [(2,) * 3, (3,) * 3])],
    )
    parts = live_data(answer, "")["html"]
    assert all(sentence in parts["overview"] for sentence in answer.sentences)
    assert "Method: NIDS. Problem: ridge on t.csv. Graph: ring (4 nodes)." in parts["top"]
    assert "a note of a run" in parts["notes"]


@pytest.mark.parametrize("question", [AT_20, TO_1])
@pytest.mark.parametrize(
    ("reason", "key"),
    [("gradients >= 2", "stop.gradients"), ("round: the next step would exceed 2", "stop.round"), ("epsilon: no", "")],
)
def test_a_variant_that_another_limit_ended_early_is_not_beaten(question, reason, key, tmp_path):
    """A limit on another cost hides the answer like the horizon, but a privacy budget is a condition of the study."""
    cheap = {"bytes_each": 1, "stopped_by": reason}
    runs = [one for s in range(3) for one in (("dense", s, [9, 4, 1]), ("cheap", s, [9, 5, 3], cheap))]
    answer = fedsim.answer(study(tmp_path, runs, question=question))
    assert answer.views[0].winner == (None if key else "dense")
    assert (f"Increase {key}" in str(answer.notes)) == bool(key)


def test_a_variant_that_misses_the_target_within_the_common_limit_is_beaten(tmp_path):
    """Its next round would cost over 10 % more than the winner has needed."""
    late = {"bytes_each": 9, "stopped_by": "bytes: the next step would exceed 23"}
    runs = [one for s in range(3) for one in (("A", s, [9, 4, 1]), ("B", s, [9, 5, 3], late))]
    assert fedsim.answer(study(tmp_path, runs, question=TO_1)).views[0].winner == "A"


def test_a_question_that_the_runs_cannot_answer_is_noted(tmp_path):
    """A missing metric is not silently replaced, and a missing cost does not mean that the target was missed."""
    result = ending(tmp_path / "metric", AT_END | {"metric": "test_loss"}, A=[1, 1], B=[2, 2])
    for notes in (fedsim.answer(result).notes, fedsim.compare(result).attrs["notes"]):
        assert "the runs of A, B do not record test_loss" in str(notes)
    answer = fedsim.answer(ending(tmp_path / "cost", TO_1 | {"cost": "time"}, A=[1, 1], B=[2, 2]))
    assert not answer.sentences
    assert "The runs of A, B do not record time" in str(answer.notes)


def test_the_median_line_ends_where_the_median_run_reaches_the_target(tmp_path):
    """The luckiest seed does not end the line far above the target."""
    curves = [8, 1], [8, 4, 2, 1], [8, 6, 5, 4, 2, 1]
    runs = [("A", seed, curve, {"stopped_by": "loss <= 1"}) for seed, curve in enumerate(curves)]
    costs, _, middle, _ = band(study(tmp_path, runs).runs, "loss", "bytes", logarithmic=False)
    assert (costs.tolist(), middle.tolist()) == ([0, 10, 20, 30], [8, 4, 2, 1])


def test_whole_medians_do_not_round_away_their_quartiles(tmp_path):
    """A score of 1 on most seeds still shows the seeds with less."""
    assert "[0.70, 1.00]" in latex(fedsim.compare(ending(tmp_path, A=[1, 1, 1, 0.7, 0.6])))


def test_a_pivot_tells_equally_named_keys_apart_and_compares_with_the_reference(tmp_path):
    """Two keys `kind` give separate columns, each with the ratio to the named variant."""
    runs = []
    for graph, cost in (("ring", 30), ("star", 50)):
        facts = {"topology": {"kind": graph}, "problem": {"kind": "logistic"}}
        lines = [("A", 0, [9, 1], facts), ("B", 0, [9, 1], facts | {"bytes_each": cost})]
        runs.append(study(tmp_path / graph, lines))
    frame = fedsim.compare(runs, to="loss=1", columns="bytes", pivot="topology.kind,problem.kind", reference="A")
    assert "*ratio to A on common seeds*\n\n| variant | bytes, ring | bytes, star |" in str(frame)
    assert "| B | 3 | 5 |" in str(frame)
    assert "B & 3 & 5" in latex(frame)


def test_losses_are_compared_by_ratio_only_on_a_logarithmic_axis(tmp_path):
    """With equal medians, the mean ranks: A has the lower geometric mean, and B the lower arithmetic one."""
    finals = {"A": [0.01, 2, 9], "B": [1, 2, 3]}
    for first_loss, expected in ((99, ["A", "B"]), (-1, ["B", "A"])):
        runs = [(name, seed, [first_loss, value]) for name in finals for seed, value in enumerate(finals[name])]
        result = study(tmp_path / str(first_loss), runs, question=AT_END)
        assert judge(Question.stored(AT_END), variants(result)).ranking == expected


def test_an_answer_is_about_one_folder(tmp_path):
    """The error names the function for several."""
    studies = [study(tmp_path / name, [("A", 0, [2, 1])]) for name in "ab"]
    with pytest.raises(fedsim.InputError, match=r"got 2 folders.*fedsim\.compare"):
        fedsim.answer(studies)


def test_compare_shows_the_p_value_that_decides_the_winner(tmp_path):
    """Five seeds suffice for the t-test, although Wilcoxon's p-value cannot fall below 0.0625."""
    from scipy.stats import ttest_rel

    first, other = [1.0, 1.3, 0.9, 1.2, 1.1], [1.4, 1.5, 1.3, 1.3, 1.6]
    frame = fedsim.compare(ending(tmp_path, B=other, A=first))
    expected = ttest_rel(np.log(other), np.log(first)).pvalue
    assert frame.loc["B", "p_best"] == pytest.approx(expected)
    assert f"against A, which decide the winner: B p = {expected:.2g}" in repr(frame)
