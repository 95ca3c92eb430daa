"""Privacy ledger of a run, with one line per release. All values of epsilon are computed from it.

Every line is written to disk before the noise of the release is used.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import IO, Any

import numpy as np
from filelock import BaseFileLock, FileLock, Timeout
from numpy.typing import NDArray

from fedsim.errors import RunError
from fedsim.privacy.gaussian import epsilon_of, mu_of
from fedsim.privacy.sampled import Events, total_epsilon
from fedsim.system.locks import can_lock

FILE = "ledger.jsonl"
TOLERANCE = 1e-9  # allowed relative excess over the budget, for rounding


# A kind of release: noise multiplier z, sampling rate, and the worker whose data it uses (None for all workers).
_ReleaseKind = tuple[float, float, int | None]
# A position in the schedule: round, name of the release, step, and worker.
_SchedulePlace = tuple[int, str, int, int | None]


@dataclass(frozen=True)
class Entry:
    """One release, with its position in the schedule, its noise multiplier, and the affected workers.

    Attributes:
        z: noise multiplier, the standard deviation divided by the sensitivity of the most exposed unit.
        rate: rate of Poisson sampling, or 1 without sampling.
        worker: the worker whose data the release uses, or None if it uses the data of all workers.
        key: identifier of the secret random numbers that the noise uses.
        attempt: 0, or the number of earlier releases at the same position with different noise.
    """

    round: int
    release: str
    step: int
    z: float
    rate: float = 1.0
    worker: int | None = None
    key: str = ""
    attempt: int = 0

    @property
    def place(self) -> tuple[int, str, int, int | None]:
        """Position in the schedule."""
        return self.round, self.release, self.step, self.worker

    @property
    def cost(self) -> tuple[float, float, int | None]:
        """Values that determine the privacy cost."""
        return self.z, self.rate, self.worker


class Ledger:
    """The releases of a run, and their total privacy cost for each worker.

    Args:
        delta, relation: delta and neighbouring relation of the privacy guarantee.
        exposure: sensitivity of a unit of each worker, relative to the most exposed one, `[n]` in (0, 1].
        fresh: whether the noise is not reproducible. A repeated release then counts as another release.

    Attributes:
        entries: the releases, in order.
        sampled: whether any release uses Poisson sampling.
        promised: events that are known to fit into the budget, from the calibrated schedule, or None.
    """

    def __init__(self, delta: float, relation: str, exposure: Sequence[float], fresh: bool = False) -> None:
        self.delta = delta
        self.relation = relation
        self.exposure = np.asarray(exposure, dtype=np.float64)
        self._exposure_squared = self.exposure**2
        self._has_fresh_noise = fresh  # whether a repeated release has other noise, and counts again

        # All releases, and their totals.
        self.entries: list[Entry] = []
        self._latest_by_place: dict[_SchedulePlace, Entry] = {}
        self._costs: Counter[_ReleaseKind] = Counter()  # number of releases of each kind
        self._mu_squared_by_worker = np.zeros(len(self.exposure))  # of the releases without sampling
        self.sampled = False

        # Releases after the last checkpoint of an interrupted process, by position. Their budget is used, but the
        # resumed run has not reached them yet. Meanwhile, the two sums below only include the releases it has reached.
        # They start as aliases of the totals, and `merge` separates them when it finds such releases.
        self._ahead: dict[_SchedulePlace, Entry] = {}
        self._costs_so_far = self._costs
        self._mu_squared_so_far = self._mu_squared_by_worker

        # The file.
        self._hash_of_entries = hashlib.sha256()
        self._sink: IO[bytes] | None = None
        self._lock: BaseFileLock | None = None

        # These save calls of the slow accountant when the budget is checked.
        self.promised: Events | None = None  # the releases of the calibrated schedule, which fit into the budget
        self._known_to_fit: list[Counter[_ReleaseKind]] = []
        self._n_repetitions_to_test = 64

    def planned(self, entries: Iterable[Entry]) -> list[Entry]:
        """Return the entries that these releases add to the ledger, and mark their places in the schedule as reached.

        A resumed run repeats releases that are already in the ledger. An exact repetition adds nothing. If its noise is
        fresh or has another secret `key`, or if its cost differs, it counts as a further attempt.
        """
        new = []
        for entry in entries:
            self._catch_up_with(entry)
            earlier = self._latest_by_place.get(entry.place)
            if earlier is None:
                new.append(entry)
            elif self._has_fresh_noise or (earlier.cost, earlier.key) != (entry.cost, entry.key):
                # With fresh noise, or with another cost or key, a repeated release reveals more. It counts again.
                new.append(replace(entry, attempt=earlier.attempt + 1))
        return new

    def _catch_up_with(self, entry: Entry) -> None:
        """If an interrupted process has made a release at the same position, count that one as reached."""
        if entry.place in self._ahead:
            self._count_as_reached(self._ahead.pop(entry.place))

    def write(self, entries: Iterable[Entry]) -> None:
        """Add releases. They are written to disk first.

        If the noise cannot be reproduced, a lost line would hide a release, so the lines must survive a power failure.
        """
        new = [(entry, _line(entry)) for entry in entries]
        if self._sink is not None and new:
            self._append("".join(line for _, line in new), durable=self._has_fresh_noise)
        for entry, line in new:
            self._add(entry, line)
            # A resumed run may not yet have reached all releases of the interrupted process (`_ahead`). Until it has,
            # it keeps second totals of only the reached releases, which need the new entry, too.
            if self._ahead:
                self._count_as_reached(entry)

    def _add(self, entry: Entry, line: str) -> None:
        """Add a release to the hash of all entries and to the totals in memory. `line` is its text in the file.

        `entry.place` is its position in the schedule, and `entry.cost` is (noise multiplier, sampling rate, worker).
        """
        self._hash_of_entries.update(line.encode())
        self.entries.append(entry)
        self._latest_by_place[entry.place] = entry
        self._costs[entry.cost] += 1
        self.sampled = self.sampled or entry.rate < 1
        if entry.rate == 1:
            self._mu_squared_by_worker = self._mu_squared_by_worker + self._mu_squared_increase(entry)

    def _count_as_reached(self, entry: Entry) -> None:
        """Add a release to the totals of those that the resumed run has reached so far."""
        self._costs_so_far[entry.cost] += 1
        if entry.rate == 1:
            self._mu_squared_so_far = self._mu_squared_so_far + self._mu_squared_increase(entry)

    def _mu_squared_increase(self, entry: Entry) -> NDArray[np.float64]:
        """Return the increase of mu^2 that a release causes for each worker, `[n]`."""
        if entry.worker is None:
            return self._exposure_squared / entry.z**2
        return np.where(np.arange(len(self.exposure)) == entry.worker, entry.z**-2, 0.0)

    def epsilon(self) -> float:
        """Return the epsilon of the most exposed worker."""
        return self._epsilon(self._costs, self._mu_squared_by_worker)

    def epsilon_so_far(self) -> float:
        """Return the epsilon of the most exposed worker at this point of the run, as in an uninterrupted run.

        It is smaller than `epsilon` while a resumed run repeats rounds whose releases are already in the ledger.
        """
        if self._ahead:
            return self._epsilon(self._costs_so_far, self._mu_squared_so_far)
        return self.epsilon()

    def rough_epsilon(self, growth: float = math.inf, so_far: bool = True) -> float:
        """Return an upper bound of epsilon that takes few calls of the accountant in a long run.

        The numbers of releases are rounded up by at most a tenth, so that many rounds share one cached result.

        Args:
            growth: no count is rounded up to more than `growth` times itself, such as its value at the end of the run.
            so_far: whether to bound `epsilon_so_far`, instead of `epsilon`.
        """
        # A resumed run has releases ahead of it if the interrupted process made some after its last checkpoint.
        counts = self._costs_so_far if so_far and self._ahead else self._costs
        if all(rate == 1 for _, rate, _ in counts):
            # Without sampling, the exact value is cheap.
            return self.epsilon_so_far() if so_far else self.epsilon()
        rounded_counts = Counter()
        for kind, count in counts.items():
            if count:
                largest_count = count * growth + 1e-6  # The margin keeps `int` from losing one to a rounding error.
                rounded_counts[kind] = int(min(_rounded_up(count), largest_count))
        return self._largest_epsilon(rounded_counts)

    def _epsilon(self, costs: Counter[_ReleaseKind], square: NDArray[np.float64]) -> float:
        if any(rate < 1 for _, rate, _ in costs):
            return self._largest_epsilon(costs)
        return epsilon_of(math.sqrt(float(square.max())), self.delta)

    def by_worker(self) -> list[float]:
        """Return the epsilon of every worker, `[n]`.

        With sampling, each different set of releases needs a call of the slow accountant. If the workers have more
        than 32 different sets, all of them get the largest epsilon.
        """
        if not self.sampled:
            return [epsilon_of(math.sqrt(float(mu_squared)), self.delta) for mu_squared in self._mu_squared_by_worker]
        n_workers = len(self.exposure)
        releases_by_worker = [self._events(self._costs, worker) for worker in range(n_workers)]
        if len(set(releases_by_worker)) > 32:
            return [self.epsilon()] * n_workers
        return [total_epsilon(releases, self.delta, self.relation) for releases in releases_by_worker]

    def fits(self, entries: Sequence[Entry], budget: float) -> bool:
        """Return whether these releases fit into the budget."""
        if not self.sampled and all(entry.rate == 1 for entry in entries):
            squares_after = sum((self._mu_squared_increase(entry) for entry in entries), self._mu_squared_by_worker)
            return float(squares_after.max()) <= mu_of(budget * (1 + TOLERANCE), self.delta) ** 2
        return self._fits_sampled(Counter(entry.cost for entry in entries), budget)

    def _fits_sampled(self, new_counts: Counter[_ReleaseKind], budget: float) -> bool:
        """Return whether further releases fit into the budget, given their number for each kind. Some use sampling.

        The accountant is slow. This method therefore tests many repetitions of the new releases at once, and
        remembers the counts that fit, so that the next rounds need no test.
        """
        counts_after = self._costs + new_counts
        if any(counts_after <= fitting for fitting in self._known_to_fit):
            return True
        # The noise was calibrated such that the `promised` releases fit.
        if self.promised and _is_contained(_at_most(counts_after), self.promised):
            return True

        # Halve the number of repetitions until they fit. The next call starts from there, as the budget only shrinks.
        while self._n_repetitions_to_test >= 1:
            repeated = Counter({kind: self._n_repetitions_to_test * count for kind, count in new_counts.items()})
            counts_ahead = self._costs + repeated
            if self._largest_epsilon(counts_ahead) <= budget * (1 + TOLERANCE):
                # Only the last eight results are remembered.
                self._known_to_fit = [*self._known_to_fit[-7:], counts_ahead]
                return True
            self._n_repetitions_to_test //= 2
        self._n_repetitions_to_test = 1
        return False

    def _largest_epsilon(self, costs: Counter[_ReleaseKind]) -> float:
        return max(total_epsilon(events, self.delta, self.relation) for events in self._candidate_events(costs))

    def _candidate_events(self, costs: Counter[_ReleaseKind]) -> set[Events]:
        """Return the events of only those workers that may have the largest epsilon. The accountant is slow.

        `costs` counts the releases of each kind. A worker's events are its releases, as (noise multiplier, sampling
        rate, count). They are dropped if those of another worker contain them, that is, reveal at least as much of
        every kind.
        """
        candidates = {self._events(costs, worker) for worker in self._most_exposed_workers(costs)}

        def is_contained_in_another(events: Events) -> bool:
            return any(events != other and _is_contained(events, other) for other in candidates)

        return {events for events in candidates if not is_contained_in_another(events)}

    def _most_exposed_workers(self, costs: Counter[_ReleaseKind]) -> list[int]:
        """Return the most exposed worker of each group of workers with the same individual releases."""
        individual: dict[int, list[tuple[float, float, int]]] = {}
        for (z, rate, worker), count in costs.items():
            if worker is not None:
                individual.setdefault(worker, []).append((z, rate, count))
        most_exposed = {}
        for worker in np.argsort(self.exposure).tolist():  # more exposed workers come later, and replace the others
            releases = tuple(sorted(individual.get(worker, ())))
            most_exposed[releases] = worker
        return list(most_exposed.values())

    def bound(self) -> list[tuple[float, float, int]]:
        """Return events (noise multiplier z, sampling rate, count) that reveal at least as much as those of any worker.

        Each kind of sampled release gets its largest count over all workers. The releases without sampling become one
        Gaussian release, with the largest `mu^2 = sum(count / z^2)` of any worker.
        """
        largest_mu_squared = 0.0
        largest_counts: dict[tuple[float, float], int] = {}
        for worker in range(len(self.exposure)):
            mu_squared = 0.0
            for z, rate, count in self._events(self._costs, worker):
                if rate == 1:
                    mu_squared += count / z**2
                else:
                    largest_counts[z, rate] = max(count, largest_counts.get((z, rate), 0))
            largest_mu_squared = max(largest_mu_squared, mu_squared)
        # Releases without sampling compose to a single Gaussian release.
        sampled_events = [(z, rate, count) for (z, rate), count in largest_counts.items()]
        return _as_one_gaussian_event(largest_mu_squared) + sampled_events

    def _events(self, costs: Counter[_ReleaseKind], worker: int) -> Events:
        """Return the releases that use a worker's data, as (noise multiplier, sampling rate, count).

        `costs` counts all releases by kind. Those without sampling are combined into one Gaussian release.
        """
        mu_squared = 0.0
        sampled = Counter[tuple[float, float]]()
        for (z, rate, owner), count in costs.items():
            uses_all_workers = owner is None
            if not uses_all_workers and owner != worker:
                continue
            # For a release of all workers, z refers to the most exposed one. If this worker's sensitivity is only the
            # share `exposure` of that, the same noise hides it better. Its own releases already have its z.
            z_of_worker = z / float(self.exposure[worker]) if uses_all_workers else z
            if rate == 1:
                mu_squared += count / z_of_worker**2
            else:
                sampled[z_of_worker, rate] += count
        sampled_events = [(z, rate, count) for (z, rate), count in sorted(sampled.items())]
        return (*_as_one_gaussian_event(mu_squared), *sampled_events)

    @property
    def reached(self) -> int:
        """Number of releases that the run has reached."""
        return len(self.entries) - len(self._ahead)

    @property
    def seal(self) -> bytes:
        """SHA-256 hash of all entries so far."""
        return self._hash_of_entries.digest()

    def open(self, folder: Path, again: bool) -> str:
        """Open and lock the ledger of a folder. Return its text if `again`, otherwise clear it.

        An incomplete last line is removed, because its noise was never used.

        Raises:
            RunError: another process has locked the ledger.
        """
        file = folder / FILE
        with _reporting():
            self._lock = _locked(file)
            # Without a buffer, a full disk is reported at the line that does not fit, and only once.
            sink = file.open("ab", buffering=0)
        self._sink = sink
        if not again:
            sink.truncate(0)
        text = _remove_incomplete_line(file)
        if text and not text.endswith("\n"):
            self._append("\n", durable=False)
        return text

    def begin(self, header: Mapping[str, Any]) -> None:
        """Write the first line of a new ledger."""
        self._append(json.dumps(header) + "\n", durable=True)

    def _append(self, text: str, durable: bool) -> None:
        """Write lines to the file. With `durable`, they also survive a power failure.

        This can take milliseconds per round. It is necessary if the noise is not reproducible. Otherwise a repeated
        round makes the same release again, and nothing is lost.

        Raises:
            RunError: writing fails, for example because the disk is full. The next start removes the incomplete line.
        """
        assert self._sink is not None
        unwritten = memoryview(text.encode())
        with _reporting():
            # An unbuffered write may take only a part of the bytes, and returns their number.
            while unwritten:
                unwritten = unwritten[self._sink.write(unwritten) :]
            if durable:
                os.fsync(self._sink.fileno())

    def merge(self, text: str, least: int = 0, seal: bytes = b"", reached: int | None = None) -> None:
        """Add the releases of an earlier part of this run.

        All of them use the budget. Those that the resumed run has yet to repeat are also noted as lying ahead.

        Args:
            text: text of the ledger file.
            least: number of releases in the file at the last checkpoint. It must still have at least as many.
            seal: the SHA-256 of these `least` releases, as stored in the checkpoint.
            reached: number of these releases that the run had reached at the checkpoint, by default all.

        Raises:
            RunError: releases are missing or different, or a line is invalid.
        """
        entries = _entries_of(text, at_least=least)
        if self._has_fresh_noise:  # fresh noise cannot be repeated, so all earlier releases count at once
            reached = len(entries)
        elif reached is None:
            reached = least

        for count, entry in enumerate(entries, start=1):
            is_ahead = count > reached
            is_first_ahead = count == reached + 1
            is_last_sealed = count == least
            if is_first_ahead:
                self._separate_totals_so_far()
            self._catch_up_with(entry)  # if the same release exists with different noise, both count
            self._add(entry, _line(entry))
            if is_ahead:
                self._ahead[entry.place] = entry
            if is_last_sealed and seal:
                self._check_seal(seal, least)

    def _separate_totals_so_far(self) -> None:
        """Keep the totals so far apart from now on: later releases have used the budget, but are not yet reached."""
        self._costs_so_far = self._costs.copy()
        self._mu_squared_so_far = self._mu_squared_by_worker

    def _check_seal(self, checkpoint_seal: bytes, n_releases: int) -> None:
        """Raise an error unless the releases so far are those that the checkpoint has sealed."""
        if self.seal != checkpoint_seal:
            raise RunError(
                f"{FILE}: the first {n_releases} releases are not those that the checkpoint has counted; the run cannot"
                " be resumed on a ledger that was changed"
            )

    def close(self) -> None:
        """Close the file.

        Raises:
            RunError: the last lines could not be written to disk.
        """
        sink = self._sink
        self._sink = None
        if self._lock is not None:
            self._lock.release()
        if sink is not None:
            with sink, _reporting():
                os.fsync(sink.fileno())


@contextmanager
def _reporting() -> Iterator[None]:
    """Report an OSError as a RunError that names the ledger."""
    try:
        yield
    except OSError as error:
        raise RunError(f"{FILE}: cannot be written: {error.strerror or error}") from error


def _line(entry: Entry) -> str:
    """Return a release as a line of JSON. It caches the part that is the same for thousands of releases."""
    worker = "null" if entry.worker is None else entry.worker
    place = f'"round": {entry.round}, "step": {entry.step}, "worker": {worker}, "attempt": {entry.attempt}'
    return f"{{{place}, {_shared_json_fields(entry.release, entry.z, entry.rate, entry.key)}}}\n"


@lru_cache(maxsize=256)
def _shared_json_fields(release: str, z: float, rate: float, key: str) -> str:
    return json.dumps({"release": release, "z": z, "rate": rate, "key": key})[1:-1]


def _at_most(costs: Mapping[_ReleaseKind, int]) -> Events:
    """Return a fast upper bound for the releases of any worker, as (noise multiplier z, sampling rate, count).

    `costs` counts the releases by (z, rate, worker), where the worker None means all. The bound adds the largest count
    of a single worker to the count of the common releases. It uses their z unchanged, which is that of the worker with
    the highest sensitivity.
    """
    common = Counter[tuple[float, float]]()
    individual = dict[tuple[float, float], int]()
    for (z, rate, worker), count in costs.items():
        if worker is None:
            common[z, rate] += count
        else:
            individual[z, rate] = max(count, individual.get((z, rate), 0))
    kinds = {**common, **individual}
    return tuple((z, rate, common[z, rate] + individual.get((z, rate), 0)) for z, rate in kinds)


def _is_contained(a: Events, b: Events) -> bool:
    """Return whether b contains a: a has no more sampled events of any kind, and at least as much Gaussian noise."""
    sampled_counts_of_b = {(z, rate): count for z, rate, count in b if rate < 1}
    has_no_more_sampled = all(count <= sampled_counts_of_b.get((z, rate), 0) for z, rate, count in a if rate < 1)
    return _mu_squared(a) <= _mu_squared(b) and has_no_more_sampled


def _mu_squared(events: Events) -> float:
    """Return mu^2 of the events without sampling, in Gaussian differential privacy."""
    return sum(count / z**2 for z, rate, count in events if rate == 1)


def _as_one_gaussian_event(mu_squared: float) -> list[tuple[float, float, int]]:
    """Return the single event `(z, rate, count)` without sampling that has this mu^2, or none if it is 0."""
    return [(mu_squared**-0.5, 1.0, 1)] if mu_squared else []


def _remove_incomplete_line(file: Path) -> str:
    """Cut off the last line of a ledger file if it is incomplete, and return the remaining text."""
    text = file.read_text(encoding="utf-8", errors="replace")
    complete_text = whole(text)
    if complete_text != text:
        with file.open("r+b") as stream:
            stream.truncate(len(complete_text.encode()))
    return complete_text


def _entries_of(text: str, at_least: int) -> list[Entry]:
    """Return the releases in the text of a ledger. Raise an error if the checkpoint has counted more."""
    _, entries = read(text) if text else ({}, [])
    if len(entries) < at_least:
        raise RunError(
            f"{FILE}: contains {len(entries)} releases, but the checkpoint has counted {at_least}. The run can only be"
            " resumed with the complete file"
        )
    return entries


def read(text: str) -> tuple[dict[str, Any], list[Entry]]:
    """Return the header and the entries of a ledger file, without an incomplete last line.

    Raises:
        RunError: another line is invalid.
    """
    head, *lines = whole(text).split("\n")
    try:
        header = json.loads(head)
    except ValueError:
        raise RunError(f"{FILE}, line 1: {head[:80]!r} is no header") from None
    return header, [_entry(line, number) for number, line in enumerate(lines, start=2) if line]


def whole(text: str) -> str:
    """Return the text without an incomplete last line."""
    complete_lines, newline, last_line = text.rpartition("\n")
    try:
        json.loads(last_line)
    except ValueError:
        return complete_lines + newline
    return text


def _entry(line: str, number: int) -> Entry:
    """Return the release in a line of the file. `number` is the number of this line, for the error message."""
    try:
        entry = Entry(**json.loads(line))
        if entry.round >= 0 and 0 < entry.z < math.inf and 0 < entry.rate <= 1:
            return entry
    except (ValueError, TypeError):
        pass
    raise RunError(f"{FILE}, line {number}: {line[:80]!r} is not a release. The file was damaged or edited")


@lru_cache(maxsize=64)
def _rounded_up(count: int) -> int:
    """Round a count up to the next number of a fixed sequence, in which each number is about a tenth above the last.

    Many counts then share one value, so the accountant's cached result can be reused.
    """
    bound = 1
    while bound < count:
        bound += max(1, bound // 10)
    return bound


def _locked(file: Path) -> BaseFileLock | None:
    """Lock a ledger, because two processes with the same run would use its budget twice."""
    if not can_lock(file.parent):  # The marker of the run's folder then keeps others out.
        return None
    lock = FileLock(file.with_name(f".{file.name}.lock"), thread_local=False)
    try:
        lock.acquire(blocking=False)
    except Timeout:
        raise RunError(f"{file}: another process simulates this run. Wait until it ends") from None
    return lock
