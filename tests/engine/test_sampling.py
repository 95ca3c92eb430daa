"""Minibatches: what is drawn, with which weights, and the same from either side."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from fedsim.api.algorithm import Sampling
from fedsim.engine.sampling import KINDS, check, draw, draw_batch, draw_in_run, shuffle_memory, width
from fedsim.engine.streams import Streams
from fedsim.errors import InputError

SEED = np.uint64(11)
RECORDS = np.array([7, 12, 5, 30, 9], dtype=np.int64)
NODES = np.array([3, 0, 4, 1], dtype=np.int64)
ALL = [Sampling(4), Sampling(4, "epoch"), Sampling(4, "poisson")]


def owned(**changes) -> Any:
    """Return as much of a problem as batches are checked against."""
    return SimpleNamespace(**{"kind": "quadratic", "records": RECORDS, "trains_on_one": True, **changes})


@pytest.mark.parametrize("sampling", ALL, ids=lambda s: s.kind)
def test_a_node_draws_alone_what_it_draws_among_others(sampling):
    """A node's batch is the same in any block, and in the compiled form for one node."""
    together = draw(sampling, SEED, NODES, 6, RECORDS)
    for row, node in enumerate(NODES):
        alone = draw(sampling, SEED, NODES[row : row + 1], 6, RECORDS)
        indices, weights = np.zeros(width(sampling, RECORDS), np.int64), np.zeros(width(sampling, RECORDS))
        kind, shuffles = KINDS[sampling.kind], shuffle_memory(sampling, RECORDS)
        used = draw_batch(SEED, node, 6, RECORDS[node], kind, sampling.size, shuffles, indices, weights)
        assert np.array_equal(alone.indices[0], together.indices[row])
        assert np.array_equal(alone.weights[0], together.weights[row])
        assert np.array_equal(indices, together.indices[row])
        assert np.array_equal(weights, together.weights[row])
        assert used == np.count_nonzero(weights)


@pytest.mark.parametrize("sampling", ALL, ids=lambda s: s.kind)
def test_indices_are_records_of_the_node(sampling):
    """No batch names a record that its node does not have, padding included."""
    for step in range(200):
        batch = draw(sampling, SEED, NODES, step, RECORDS)
        assert (batch.indices >= 0).all()
        assert (batch.indices < RECORDS[NODES][:, None]).all()


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_an_epoch_sees_every_record_once(size):
    """The batches of an epoch are a permutation of the node's records; the next epoch has another."""
    sampling, per_epoch = Sampling(size, "epoch"), [-(-int(r) // size) for r in RECORDS]
    for node in range(len(RECORDS)):
        epochs = []
        for epoch in range(2):
            seen = []
            for part in range(per_epoch[node]):
                batch = draw(sampling, SEED, np.array([node]), epoch * per_epoch[node] + part, RECORDS)
                kept = batch.weights[0] > 0
                assert batch.weights[0][kept].sum() == pytest.approx(1.0, abs=1e-15)
                seen += batch.indices[0][kept].tolist()
            assert sorted(seen) == list(range(RECORDS[node]))
            epochs.append(seen)
        assert epochs[0] != epochs[1]


@pytest.mark.parametrize("sampling", [Sampling(4), Sampling(4, "poisson")], ids=lambda s: s.kind)
def test_estimates_are_unbiased(sampling):
    """Over many steps every record gets the weight 1/records on average."""
    steps, total = 6000, np.zeros(RECORDS[1])
    for step in range(steps):
        batch = draw(sampling, SEED, np.array([1]), step, RECORDS)
        np.add.at(total, batch.indices[0], batch.weights[0])
    spread = 5 * np.sqrt(1 / (4 * RECORDS[1] * steps))
    assert np.abs(total / steps - 1 / RECORDS[1]).max() < spread


def test_poisson_sizes_have_the_binomial_variance():
    """Poisson sampling takes each record independently: the batch size varies as a binomial's."""
    sizes = np.array([draw(Sampling(4, "poisson"), SEED, np.array([1]), k, RECORDS).records for k in range(4000)])
    assert abs(sizes.mean() - 4) < 5 * np.sqrt(4 * (1 - 4 / 12) / 4000)
    assert sizes.var() == pytest.approx(4 * (1 - 4 / 12), rel=0.1)


def test_samples_are_the_records_with_weight():
    """A batch costs as many per-record gradients as it has records in use."""
    assert draw(Sampling(3), SEED, NODES, 0, RECORDS).records == 3 * len(NODES)
    last = draw(Sampling(4, "epoch"), SEED, np.array([2]), 1, RECORDS)  # 5 records: 4 and then 1
    assert last.records == 1


def test_a_pass_in_batches_larger_than_a_node_is_all_it_has():
    """Batches of an epoch are of min(B, n_i) records."""
    few = draw(Sampling(6, "epoch"), SEED, np.array([2]), 3, RECORDS)
    assert sorted(few.indices[0][few.weights[0] > 0]) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    ("sampling", "problem", "words"),
    [
        (Sampling(4), {"records": np.array([3, 0])}, ["problem 'quadratic' has no records"]),
        (Sampling(0), {}, ["algorithm.batch.size: got 0"]),
        (Sampling(6, "poisson"), {}, ["got 6, but node 2 has only 5 records", "with_replacement"]),
        (Sampling(4, "epoch"), {"trains_on_one": False}, ["node 2 (5 records)", "single record", "full_batches"]),
        (Sampling(1), {"trains_on_one": False}, ["node 0 (7 records)", "single record", "2 or more"]),
    ],
)
def test_impossible_batches_are_refused(sampling, problem, words):
    """A batch that a node cannot give, or its model not take, is rejected by node, number and remedy."""
    with pytest.raises(InputError) as error:
        check(sampling, owned(**problem))
    assert all(word in str(error.value) for word in words)


def test_possible_batches_pass():
    """Exact gradients need no records; drawing with replacement may ask for more than a node has."""
    check(None, owned(records=np.zeros(3, np.int64)))
    check(Sampling(100), owned())
    check(Sampling(4, "full_batches"), owned(trains_on_one=False))


@pytest.mark.parametrize("kind", ["epoch", "full_batches"])
def test_kept_permutations_give_the_batches_of_a_new_shuffle(kind):
    """In any order of steps, nodes and sizes, a run's batches equal those without memory, as after a checkpoint."""
    streams, rng = Streams(int(SEED)), np.random.default_rng(0)
    records = np.array([23, 1, 40, 9])
    for _ in range(200):
        sampling = Sampling(int(rng.choice([3, 3, 3, 10])), kind)
        nodes, steps = rng.integers(4, size=3), rng.integers(20, size=3)
        kept = draw_in_run(sampling, streams, nodes, steps, records)
        new = [draw(sampling, SEED, nodes[[row]], steps[[row]], records) for row in range(3)]
        assert np.array_equal(kept.indices, np.concatenate([batch.indices for batch in new]))
        assert np.array_equal(kept.weights, np.concatenate([batch.weights for batch in new]))


def test_a_batch_continues_the_shuffle_of_its_epoch():
    """The next batch changes at most two entries for each of its records, and the count of the final ones."""
    streams, sampling = Streams(int(SEED)), Sampling(4, "epoch")
    nodes, records = np.array([0]), np.array([1000])
    draw_in_run(sampling, streams, nodes, np.array([100]), records)
    streams.shuffles[-1000:] += 1000  # A new shuffle would remove this mark.
    before = streams.shuffles.copy()
    assert (draw_in_run(sampling, streams, nodes, np.array([101]), records).indices >= 1000).all()
    assert np.count_nonzero(streams.shuffles != before) <= 2 * 4 + 1


def test_kept_permutations_follow_a_changed_number_of_records():
    """A problem whose nodes gain or lose records gets the batches of a new shuffle."""
    streams, sampling = Streams(int(SEED)), Sampling(4, "epoch")
    nodes, records = np.arange(3), np.array([20, 30, 40])
    for step, change in enumerate([0, -9, 50]):
        records += change
        kept = draw_in_run(sampling, streams, nodes, np.full(3, step), records)
        assert np.array_equal(kept.indices, draw(sampling, SEED, nodes, step, records).indices)
