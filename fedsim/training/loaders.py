"""Loaders for synchronous methods, whose ranks must agree on their numbers of steps. All ranks call these functions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any

from torch.utils.data import IterableDataset

from fedsim.errors import InputError

if TYPE_CHECKING:
    from fedsim.training.job import Job

_END = object()


def equally_many_batches(loader: Iterable[Any], job: Job) -> Iterator[Any]:
    """Yield the batches of a loader, and start it again until the longest loader of all ranks has ended."""
    lengths = _lengths(loader, job)
    repetitions = repeatedly(loader)
    if lengths is not None:
        # The loader runs to its end, at which some loaders count their epochs.
        yield from loader
        yield from islice(repetitions, max(lengths) - lengths[job.transport.rank])
        return

    # The length of a stream is only known at its end, so the ranks compare notes before every batch.
    batches = iter(loader)
    is_first = True
    while True:
        batch = next(batches, _END)
        have_batches = job.meet("the next batch of optimizer.batches()", batch is not _END)
        if is_first and not all(have_batches):
            raise InputError(f"loader: that of rank {have_batches.index(False)} is empty. Give every rank a batch")
        if not any(have_batches):
            return
        is_first = False
        if batch is _END:
            batches = iter(())  # Some iterators start again when they are asked after their end.
            batch = next(repetitions)
        yield batch


def one_epoch(loader: Iterable[Any], expected_lengths: list[int], job: Job) -> Iterator[Any]:
    """Yield the batches of a loader, which must be as many as the method takes on this rank in an epoch."""
    advice = "Set algorithm.batch.size to the loader's batch size, and algorithm.batch.kind: full_batches for drop_last"
    lengths = _lengths(loader, job)
    if lengths not in (None, expected_lengths):
        raise InputError(
            f"loader: the ranks have {lengths} batches, but an epoch of the method has {expected_lengths}. {advice}"
        )
    expected = expected_lengths[job.transport.rank]
    count = 0
    for batch in loader:
        count += 1
        if count > expected:
            break
        yield batch
    if count != expected:
        amount = "more" if count > expected else "fewer"
        raise InputError(f"loader: it has {amount} than the {expected} batches of an epoch of the method. {advice}")


def repeatedly(loader: Iterable[Any]) -> Iterator[Any]:
    """Yield the batches of a loader again and again.

    Raises:
        InputError: a pass has no batch.
    """
    while True:
        is_empty = True
        for batch in loader:
            is_empty = False
            yield batch
        if is_empty:
            raise InputError("loader: a pass through it has no batch. Give a DataLoader or a list, not an iterator")


def _lengths(loader: Any, job: Job) -> list[int] | None:
    """Return the number of batches of every rank, or None if one has a stream."""
    try:
        # The length of an IterableDataset is an estimate, which ignores how workers and ranks divide it.
        length = None if isinstance(getattr(loader, "dataset", loader), IterableDataset) else len(loader)
    except TypeError:
        length = None
    lengths = job.meet("optimizer.batches()", length)
    if 0 in lengths:
        raise InputError(f"loader: the ranks have {lengths} batches. Give every rank at least one")
    return None if None in lengths else lengths
