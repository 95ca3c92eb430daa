"""One table says what a recorded column is; a new count or metric costs no older result anything."""

import numpy as np
from support.runs import prepared_run

import fedsim
from fedsim.columns import CONDITIONS, TABLE, column_of

SCENARIO = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "dadao"},
    "schedule": {"horizon": 3},
}


def test_every_recorded_column_is_known_for_what_it_is(tmp_path):
    """What a run spends is never taken for something that it achieved, in tables, figures and conditions."""
    frame = fedsim.run(SCENARIO, folder=tmp_path / "out").metrics
    assert [c for c in frame if column_of(c).kind == "metric"] == ["distance", "consensus", "loss"]
    assert column_of("my_own_metric").kind == "metric"
    assert column_of("epsilon_server").kind == "budget"
    assert len({c.name for c in TABLE}) == len(TABLE)
    assert CONDITIONS["seconds"].name == "wall_seconds"


def test_a_checkpoint_with_fewer_counts_is_loaded():
    """A run continues from a checkpoint of an older version that had fewer counts. New counts start at 0."""
    player = prepared_run(SCENARIO).runner()
    player.start()
    player.advance(2.0)
    saved, before = player.save(), player.counts.as_dict()
    player.load({name: array for name, array in saved.items() if name != "count.queries"})
    assert player.counts.as_dict() == before | {"queries": 0}
    assert np.array_equal(player.save()["v"], saved["v"])


def test_an_error_of_an_app_is_minimised_although_it_names_a_score():
    """The words that turn a score into an error are the same as for other metrics."""
    assert column_of("train.dice").higher_is_better
    assert not column_of("train.dice_loss").higher_is_better
