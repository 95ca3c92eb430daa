"""The exact sentence and notes of a comparison, for written results whose answer can be seen at a glance."""

import pytest
from support.written_results import study

from fedsim.results.comparison.conclusion import conclusion, judged_panels, question_notes, verdicts
from fedsim.results.comparison.curves import variants
from fedsim.results.comparison.endings import ends_before
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.standings import Doubt, judge

FINAL = Question("loss", False, "bytes")
TARGET = Question("loss", False, "bytes", target=1.0)
BUDGET = Question("loss", False, "bytes", budget=100.0)
DIVERGED = {"status": "failed", "diverged": True}
ASKS_FOR_FINAL = {"question": {"metric": "loss", "best": "lowest", "at": "end"}}


def seeds(variant, losses, count=3, **options):
    return [(variant, seed, losses, options) for seed in range(count)]


def notes(result, question):
    return list(question_notes(question, [judge(question, variants(result))]))


def verdicts_of(result, question):
    return verdicts(result, judged_panels(result, question))


def test_many_equal_variants_are_counted_and_the_own_one_gets_its_place(tmp_path):
    """Three names and a count stand for six ties. The user's variant is placed only if the sentence omits it."""
    runs = [run for place, name in enumerate("ABCDEF") for run in seeds(name, [9, 2 + place / 1e4], 2)]
    question = Question("loss", False, "round")
    text = conclusion(study(tmp_path, runs, baselines={"own": ["B", "D"]}), question)
    assert (
        text == "By the final loss, there is no clear difference between A (2), B (2), C (2) and 3 others."
        " D has 2, and is number 4 of 6"
    )


def test_one_seed_ranks_three_variants(tmp_path):
    """The ranking ends after the third variant, and does not place the user's variant a second time."""
    runs = [(name, 0, [9, end]) for end, name in enumerate("ABCDE", 1)]
    text = conclusion(study(tmp_path, runs, baselines={"own": ["C"]}), FINAL)
    assert text == "By the final loss, A has the lowest value (1), followed by B (2) and C (3). This rests on one seed"


def test_the_failure_of_the_own_variant_comes_first(tmp_path):
    """The order of the scenario would name the baseline first."""
    runs = [*seeds("A", [9, 1]), *seeds("B", [9, 5]), *seeds("own", [9, 50], **DIVERGED)]
    text = conclusion(study(tmp_path, runs, baselines={"own": ["own"]}), TARGET)
    assert text == "To reach a loss of 1, A is best. It needs 10 bytes. own diverged. B did not reach the target"


def test_if_all_miss_the_target_the_nearest_is_named_once(tmp_path):
    """The lower loss is nearer, and so is the higher accuracy."""
    result = study(tmp_path / "loss", [*seeds("far", [9, 5]), *seeds("near", [9, 3])])
    assert conclusion(result, TARGET) == "No variant reaches a loss of 1. near ends nearest (3)"
    runs = [*seeds("far", [0.1, 0.3], metric="test_accuracy"), *seeds("near", [0.1, 0.5], metric="test_accuracy")]
    question = Question("test_accuracy", True, "bytes", target=0.9)
    assert conclusion(study(tmp_path / "accuracy", runs), question).endswith("near ends nearest (0.5)")


def test_if_all_diverge_none_is_nearest(tmp_path):
    """A diverged run has no final value to show."""
    result = study(tmp_path, [*seeds("A", [9, 50], **DIVERGED), *seeds("B", [9, 60], **DIVERGED)])
    assert conclusion(result, TARGET) == "No variant reaches a loss of 1. A and B diverged"


def test_names_with_commas_are_quoted_in_lists_only(tmp_path):
    """`A, 1` next to `B` would read as three variants."""
    missing = [*seeds("best", [9, 1]), *seeds("A, 1", [9, 5])]
    assert conclusion(study(tmp_path / "one", missing), TARGET).endswith(". A, 1 did not reach the target")
    both = study(tmp_path / "two", [*missing, *seeds("B", [9, 5])])
    assert conclusion(both, TARGET).endswith(". 'A, 1' and B did not reach the target")


def test_one_exact_variant_is_the_winner(tmp_path):
    """Equality up to rounding errors needs two variants."""
    runs = [*seeds("exact", [1, 1e-31], metric="distance"), *seeds("rough", [1, 1e-3], metric="distance")]
    text = conclusion(study(tmp_path, runs), Question("distance", False, "bytes"))
    assert text == "By the final distance, exact is best (1e-31), followed by rough (0.001)"


def test_a_study_of_final_values_compares_costs_only_between_exact_variants(tmp_path):
    """Equal losses may still change with a longer horizon. Rounding errors cannot."""
    runs = [*seeds("A", [90, 5, 2]), *seeds("B", [90, 50, 2])]
    (asked,) = verdicts_of(study(tmp_path / "asked", runs, **ASKS_FOR_FINAL), FINAL).values()
    assert (asked.costs, asked.is_tie) == ("", False)
    (unasked,) = verdicts_of(study(tmp_path / "open", runs), FINAL).values()
    assert unasked.costs == "To reach a loss of 10, A is best. It needs 10 bytes, 50 % fewer than B (20)"
    assert unasked.is_tie
    runs = [*seeds("A", [1, 1e-31, 1e-31], metric="distance"), *seeds("B", [1, 0.1, 1e-31], metric="distance")]
    question = {"metric": "distance", "best": "lowest", "at": "end"}
    (exact,) = verdicts_of(
        study(tmp_path / "exact", runs, question=question), Question("distance", False, "bytes")
    ).values()
    assert exact.costs.endswith("A is best. It needs 10 bytes, 50 % fewer than B (20)")
    assert not exact.is_tie


def test_a_cost_that_nobody_spends_is_not_compared(tmp_path):
    """All variants would tie at 0 bytes."""
    runs = [*seeds("A", [90, 5, 2], bytes_each=0), *seeds("B", [90, 50, 2], bytes_each=0)]
    (verdict,) = verdicts_of(study(tmp_path, runs), FINAL).values()
    assert verdict.costs == ""


@pytest.mark.parametrize(("start", "count"), [(0.5, 1), (9, 0)])
def test_a_target_that_the_start_meets_gets_a_note(tmp_path, start, count):
    """Without a target, or if it takes a round to reach it, there is no note."""
    result = study(tmp_path, [("A", 0, [start, 0.4]), ("B", 0, [start, 0.3])])
    assert sum("from their start" in note for note in notes(result, TARGET)) == count
    assert notes(result, FINAL) == []


@pytest.mark.parametrize(("stopped_by", "count"), [("loss <= 3", 1), ("bytes >= 10", 0), ("loss is flat", 0)])
def test_only_the_level_of_a_metric_is_an_easier_target(tmp_path, stopped_by, count):
    """A limit on a cost is no target."""
    result = study(tmp_path, [("A", 0, [9, 3], {"stopped_by": stopped_by})])
    assert sum("an easier target" in note for note in notes(result, TARGET)) == count


def test_the_reason_for_a_missing_answer_counts_the_seeds(tmp_path):
    """One run has an outcome, several have counts, and a missed target differs from a missing value."""
    runs = [("one", 0, [9, 50], DIVERGED), *seeds("two", [9, 50], 2, **DIVERGED), *seeds("missed", [9, 5])]
    lines = variants(study(tmp_path, [*runs, *seeds("empty", [float("nan")] * 2)]))
    assert [TARGET.spread(lines[name]) for name in ("one", "two", "missed")] == [
        "diverged",
        "2 diverged",
        "not reached",
    ]
    assert FINAL.spread(lines["empty"]) == "–"
    assert Question("loss", False, "time", target=1.0).spread(lines["missed"]) == "–"


def test_the_share_of_failed_seeds_ranks_variants(tmp_path):
    """One success of one seed beats two of three, whatever their values."""
    runs = [*seeds("often", [9, 1], 2), ("often", 2, [9, 50], DIVERGED), ("always", 0, [9, 5])]
    assert judge(FINAL, variants(study(tmp_path, runs))).ranking == ["always", "often"]


def test_a_failed_seed_counts_as_the_largest_lead(tmp_path):
    """Five leads of 0.1 % and a failure are alike in the t-test, but within the margin. Leads of 1 % win."""
    for name, lead, leaders in [("small", 1.001, ["A", "B"]), ("large", 1.01, ["A"])]:
        runs = [*seeds("A", [9, 2], 6), *seeds("B", [9, 2 * lead], 5), ("B", 5, [9, 50], DIVERGED)]
        assert judge(FINAL, variants(study(tmp_path / name, runs))).leaders == leaders


def test_variants_are_equal_within_the_margin_or_within_the_noise(tmp_path):
    """B is always 0.1 % behind. C is 10 % behind in the median, but ahead on one seed."""
    runs = [*seeds("A", [9, 2]), *seeds("B", [9, 2.002]), *seeds("C", [9, 2.2], 2), ("C", 2, [9, 1.8])]
    assert judge(FINAL, variants(study(tmp_path, runs))).tied == ["A", "B", "C"]


def test_errors_are_compared_by_ratios_and_scores_by_differences(tmp_path):
    """A factor of two on every seed is clear for a loss, although the differences vary by a factor of 100."""
    ends = [0.004, 0.04, 0.4]
    for metric, highest, leaders in [("loss", False, ["low"]), ("test_accuracy", True, ["high", "low"])]:
        runs = [("low", seed, [0.9, end], {"metric": metric}) for seed, end in enumerate(ends)]
        runs += [("high", seed, [0.9, 2 * end], {"metric": metric}) for seed, end in enumerate(ends)]
        assert judge(Question(metric, highest), variants(study(tmp_path / metric, runs))).leaders == leaders
    runs = [*seeds("zero", [9, 0]), *seeds("one", [9, 1])]
    assert judge(FINAL, variants(study(tmp_path / "zero", runs))).winner == "zero"


@pytest.mark.parametrize(("stop", "leaders"), [(0.25, ["A", "B"]), (0.001, ["A"])])
def test_passing_the_level_of_stop_is_no_lead(tmp_path, stop, leaders):
    """Both variants end at their first observation below 0.25. With a goal of 0.001, they end at their horizon."""
    reason = "loss <= 0.25" if stop == 0.25 else "horizon"
    runs = [*seeds("A", [9, 0.1], stopped_by=reason), *seeds("B", [9, 0.2], stopped_by=reason)]
    result = study(tmp_path, runs)
    for run in result.runs:
        (run.folder / "scenario.yaml").write_text(f"stop: {{loss: {stop}}}\n")
    assert judge(FINAL, variants(result)).leaders == leaders


@pytest.mark.parametrize(
    ("question", "losses", "bytes_each", "is_rare"),
    [
        (TARGET, [9, 5, 5, 5, None, None, None, 1], 10, True),  # Round 4 was not observed, at the best one's cost.
        (TARGET, [9, 5, 5, 5, None, None, None, 1], 10.5, True),  # It costs 5 % more, which is a tie.
        (TARGET, [9, 5, 5, 5, None, None, None, 1], 12, False),  # It costs 20 % more.
        (TARGET, [9, 5, 5, 5, 5, None, None, 1], 10, False),
        (BUDGET, [9, 5, 5, 5, 5, *[None] * 7, 4], 10, True),
        (BUDGET, [9, *[5] * 10, None, 4], 9.5, False),  # 95 of 100 bytes are near enough.
        (BUDGET, [9, *[5] * 19, None, None, 4], 5, False),
        (BUDGET, [9, 5, 4], 60, False),  # No round lies between 60 and 100 bytes.
        (BUDGET, [9, 5, 5], 10, False),  # The run has ended, which another note says.
    ],
)
def test_observations_are_too_rare_if_a_round_without_one_could_change_the_answer(
    tmp_path, question, losses, bytes_each, is_rare
):
    """The best variant reaches the target at 40 bytes, and is observed in every round."""
    curve = [float("nan") if loss is None else loss for loss in losses]
    result = study(tmp_path, [("best", 0, [9, 5, 5, 5, *[1] * 9]), ("other", 0, curve, {"bytes_each": bytes_each})])
    assert judge(question, variants(result)).having(Doubt.RARELY_OBSERVED) == ["other"] * is_rare


def test_only_a_budget_in_real_time_may_be_passed(tmp_path):
    """A run that `stop.seconds` has ended counts with its last observation, and others with that within the budget."""
    runs = [("timed", 0, [9, 5, 3, 2], {"stopped_by": "seconds >= 1.2"}), ("full", 0, [9, 5, 3, 2])]
    timed, full = study(tmp_path, runs).runs
    assert Question("loss", False, "wall_seconds", 1.2).answering_row(timed) == 3
    assert Question("loss", False, "wall_seconds", 1.2).answering_row(full) == 2
    assert Question("loss", False, "round", 1.2).answering_row(timed) == 1


def test_a_budget_per_node_is_used_if_its_total_stopped_the_run(tmp_path):
    """Four nodes with 1.5 gradients each have a total of 6."""
    facts = {"topology": {"n": 4}, "stopped_by": "gradients: the next step would exceed 6"}
    (run,) = study(tmp_path, [("A", 0, [9, 5, 3, 2], facts)]).runs
    assert not ends_before(run, "gradients_per_node", 1.5)
    assert ends_before(run, "gradients_per_node", 2)


def test_the_last_row_answers_for_the_final_value(tmp_path):
    """Rows are numbered from 0."""
    (run,) = study(tmp_path, [("A", 0, [9, 5, 3])]).runs
    assert FINAL.answering_row(run) == 2


def test_a_diverged_run_answers_only_for_a_budget_that_it_passed_while_sound(tmp_path):
    """Both runs end at 30 bytes. The finished one has diverged at an unknown time, so it has no answer at all."""
    runs = [("failed", 0, [9, 5, 3, 70], DIVERGED), ("finished", 0, [9, 5, 3, 2], {"diverged": True})]
    failed, finished = study(tmp_path, runs).runs
    assert [Question("loss", False, "bytes", budget).answering_row(failed) for budget in (25, 35)] == [2, None]
    assert Question("loss", False, "bytes", 25).answering_row(finished) is None


def test_a_run_ends_early_only_below_the_budget_of_a_recorded_cost(tmp_path):
    """The run ends at 20 bytes, and has no simulated time."""
    (run,) = study(tmp_path, [("A", 0, [9, 5, 3])]).runs
    assert [ends_before(run, "bytes", budget) for budget in (15, 20, 25)] == [False, False, True]
    assert not ends_before(run, "cluster_seconds", 25)
