"""What clients keep: rows of those that took part, memory for no others."""

import numpy as np
import torch

from fedsim.engine import client_rows
from fedsim.engine.client_rows import ClientRows


def test_rows_are_kept_and_a_round_can_be_taken_back():
    """A round's rows are read back, the others hold the start; a state that was not read yet can be dropped."""
    start = ClientRows.of([torch.full((1, 2), 7.0).expand(5, -1)])
    first = start.with_rows(np.array([3, 1]), [torch.ones(1, 2), torch.zeros(1, 2)])
    assert first.as_saved().whole(5).tolist() == [[7, 7], [0, 0], [7, 7], [1, 1], [7, 7]]
    dropped = first.with_rows(np.array([0]), [torch.ones(1, 2)])
    assert dropped.latest[0].tolist() == [[1, 1]]
    assert first.take(np.array([0, 3])).tolist() == [[7, 7], [1, 1]]
    assert first.with_rows(np.array([4]), [torch.ones(1, 2)]).take(np.array([0, 4])).tolist() == [[7, 7], [1, 1]]


def test_the_row_of_a_rank_with_one_client_is_always_saved():
    """A checkpoint has the value of rows that were never written from rank 0 alone."""
    kept = ClientRows.of([torch.full((1, 2), 7.0)]).as_saved()
    assert (kept.at.tolist(), kept.rows.tolist()) == ([0], [[7.0, 7.0]])


def test_rows_may_grow():
    """Longer rows (a client's queries so far) leave the others filled up with zeros."""
    kept = ClientRows.of([torch.ones(3, 2, 1)]).with_rows(np.array([2]), [torch.full((1, 3, 1), 2.0)])
    assert kept.as_saved().whole(3)[..., 0].tolist() == [[1, 1, 0], [1, 1, 0], [2, 2, 2]]


def test_more_than_memory_holds_lies_on_disk_and_only_what_is_written(monkeypatch, tmp_path):
    """Rows of 10,000 clients of 100,000 numbers (4 GB) take the space of the few that took part."""
    monkeypatch.setattr(client_rows, "memory", lambda: 1 << 30)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    made = []
    monkeypatch.setattr(client_rows.mmap, "mmap", lambda *a, of=client_rows.mmap.mmap: made.append(a) or of(*a))
    kept = ClientRows.of([torch.zeros(1, 100_000).expand(10_000, -1)])
    kept = kept.with_rows(np.array([9_999]), [torch.ones(1, 100_000)])
    assert kept.take(np.array([9_999, 5])).sum(dim=1).tolist() == [100_000, 0]
    assert made[0][0] > 0  # a file's number, not -1
    assert made[0][1] == 4_000_000_000
    assert [len(part) for part in kept.as_saved()] == [1, 1, 1]  # and so do a checkpoint and a digest


def test_long_integers_do_not_truncate_the_stored_floats():
    """A more precise type only replaces the stored one if it can hold the other rows."""
    kept = ClientRows.of([torch.full((3, 1), 0.5)]).with_rows(np.array([2]), [torch.tensor([[4]])])
    assert kept.as_saved().whole(3).tolist() == [[0.5], [0.5], [4.0]]
