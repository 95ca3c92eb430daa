"""When a lead is confirmed, what the answer says otherwise, and the notes on ranked runs."""

import math

import pytest
from scipy.stats import ttest_1samp
from support.written_results import study

import fedsim
from fedsim.results.comparison.notes import notes_of

VALUE = {"metric": "loss", "best": "lowest", "at": "end"}
FAILED = math.nan
EXPLODING = [3.0, 1e12, 3.1, 3.2, 3.3, 3.4, 3.5]


def answer_to(folder, tuned=None, **values):
    runs = [
        (name, seed, [99], {"status": "failed", "diverged": True}) if math.isnan(value) else (name, seed, [99, value])
        for name, own in values.items()
        for seed, value in enumerate(own)
    ]
    facts = {"tuned": dict.fromkeys(values, tuned)} if tuned else {}
    answer = fedsim.answer(study(folder, runs, question=VALUE, **facts))
    return answer.views[0].standings, answer.sentences[0]


@pytest.mark.parametrize("n_seeds", [3, 6, 7])
def test_a_lead_on_each_of_seven_seeds_is_confirmed(tmp_path, n_seeds):
    """One seed of the rival defeats the t-test. With fewer seeds, the answer says what is missing."""
    standings, sentence = answer_to(tmp_path, A=[1.0] * n_seeds, B=EXPLODING[:n_seeds])
    assert standings.variants["B"].p_value > 0.05
    assert standings.leaders == (["A"] if n_seeds == 7 else ["A", "B"])
    assert (f"on all {n_seeds} seeds. This lead is not confirmed, so add seeds" in sentence) == (n_seeds < 7)
    assert "no clear difference" not in sentence


@pytest.mark.parametrize("rival", [[1.001] * 6 + [1e12], [0.9, *EXPLODING[1:]]])
def test_seven_seeds_need_the_margin_and_a_lead_on_each(tmp_path, rival):
    """Otherwise, there is no clear difference."""
    standings, sentence = answer_to(tmp_path, A=[1.0] * 7, B=rival)
    assert standings.winner is None
    assert "no clear difference" in sentence


@pytest.mark.parametrize(("tuned", "state"), [(None, "beaten"), ({"by_search": True}, "behind")])
def test_a_rival_that_trails_a_beaten_variant_is_no_leader(tmp_path, tuned, state):
    """D is better than B on one seed, and E is better than A on one, so both stay."""
    values = {"A": [1.0] * 3, "B": [2.0, 2.1, 2.2], "C": EXPLODING[:3], "D": [1.5, 1e12, 3.0], "E": [0.5, 4.0, 1.5]}
    standings, sentence = answer_to(tmp_path, tuned, **values)
    assert [standings.variants[name].state for name in "BC"] == [state, state]
    assert standings.leaders == ["A", "E", "D"]
    assert "no clear difference between A (1) and E (1.5). A (1) did better than D (3) on all 3 seeds" in sentence


def test_a_rival_with_a_doubt_is_not_beaten_through_another(tmp_path):
    """Its runs have ended before the compared budget."""
    runs = [(name, seed, [99, 9, value + seed / 100]) for name, value in (("A", 1), ("B", 2)) for seed in range(3)]
    runs += [("C", seed, [99, EXPLODING[seed]], {"stopped_by": "horizon"}) for seed in range(3)]
    (view,) = fedsim.answer(study(tmp_path, runs, question=VALUE | {"at": {"bytes": 20}})).views
    assert view.standings.variants["B"].state == "beaten"
    assert view.standings.leaders == ["A", "C"]


@pytest.mark.parametrize("n_seeds", [3, 4, 5, 7])
def test_failed_seeds_give_no_p_value_of_zero(tmp_path, n_seeds):
    """The rival's only value counts as a tie, so it takes five seeds to beat it."""
    standings, _ = answer_to(tmp_path, A=[1.0] * n_seeds, B=[1.1] + [FAILED] * (n_seeds - 1))
    assert standings.variants["B"].p_value == pytest.approx(ttest_1samp([0] + [1] * (n_seeds - 1), 0).pvalue)
    assert standings.winner == ("A" if n_seeds >= 5 else None)


def test_one_lucky_seed_does_not_save_a_rival_that_fails_on_nine(tmp_path):
    """The lead does not hold on every seed, so only the t-test can confirm it."""
    standings, _ = answer_to(tmp_path, A=[1.0] * 10, B=[0.9] + [FAILED] * 9)
    assert standings.variants["B"].p_value == pytest.approx(ttest_1samp([-1] + [1] * 9, 0).pvalue)
    assert standings.winner == "A"


def test_a_variant_has_one_note_on_divergence(tmp_path):
    """It names the variant and counts its seeds. Growth alone is not called divergence."""
    drift = "the nodes' models have drifted apart: by 5"
    runs = [("careful", seed, [9, 1], {"notes": ["another note"]}) for seed in range(3)]
    runs += [("bold", seed, [9, 99], {"notes": [f"loss grew from 9 to 9{seed}: the run diverges"]}) for seed in (0, 1)]
    runs += [("bold", 2, [9, 1]), ("wild", 0, [9, 1]), ("wild", 1, [9, 1], {"notes": [drift], "diverged": True})]
    assert notes_of(study(tmp_path, runs)) == [
        "another note",
        "bold got worse on 2 of 3 seeds. On seed 0, loss grew from 9 to 90",
        f"wild got worse on 1 of 2 seeds (1 counted as diverged). On seed 1, {drift}",
    ]


@pytest.mark.parametrize(("sizes", "n_records", "warns"), [((256, 56), 224, True), ((256, 56), 56, False)])
def test_the_answer_warns_of_different_batches_of_metrics(tmp_path, sizes, n_records, warns):
    """Batches that hold all records are equal."""
    runs = [(str(size), 0, [9, 1], {"metric_batch": {"size": size, "records": n_records}}) for size in sizes]
    result = study(tmp_path, runs)
    assert ("Set record.batch=56" in str(fedsim.answer(result).caveats)) == warns
    assert ("Set record.batch=56" in str(fedsim.compare(result).attrs["notes"])) == warns


def test_a_caveat_directly_follows_its_lead(tmp_path):
    """Sentences on other variants come after it."""
    _, sentence = answer_to(tmp_path, mine=[1.0, 1.1, 1.2], rival=EXPLODING[:3], broken=[FAILED] * 3)
    assert "on all 3 seeds. This lead is not confirmed, so add seeds. broken diverged" in sentence
