"""Privacy ledger of a run, with one line per release. All values of epsilon are computed from it.

Every line is written to disk before the noise of the release is used. The line of an `Accuracy` is no part of the
budget, since its records never train.

Without sampling, a release with the noise multiplier z costs `mu^2 = 1 / z^2` in Gaussian differential privacy, and
these costs add up. With sampling, epsilon needs the slow accountant of `sampled.py`, which takes `Events`: triples
(z, sampling rate, count).
"""

from __future__ import annotations

import hashlib
import json
import math
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import asdict, dataclass, replace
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
SECURE_KEY = "system"  # the `Entry.key` of noise that has no seed
TOLERANCE = 1e-9  # allowed relative excess over the budget, for rounding
_MAX_ACCOUNTANT_CALLS = 32  # for the epsilons of the single workers

_Counts = Counter[tuple[float, float, int | None]]  # numbers of releases by `Entry.release_kind`
_Place = tuple[int, str, int, int | None]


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
    def place(self) -> _Place:
        """Position in the schedule."""
        return self.round, self.release, self.step, self.worker

    @property
    def release_kind(self) -> tuple[float, float, int | None]:
        """Values that determine the privacy cost."""
        return self.z, self.rate, self.worker


@dataclass(frozen=True)
class Accuracy:
    """The noisy accuracy of a run's final model on its held-out records.

    Attributes:
        z: noise multiplier of the number of right answers.
        model: hash of the model.
    """

    value: float
    deviation: float
    records: int
    z: float
    model: str


class _Totals:
    """The counts of some releases, and each worker's `mu^2` from those without sampling, `[n]`."""

    def __init__(self, exposure: NDArray[np.float64]) -> None:
        self.counts: _Counts = Counter()
        self.mu_squared = np.zeros(len(exposure))
        self.is_sampled = False
        self._exposure_squared = exposure**2

    def add(self, entry: Entry) -> None:
        self.counts[entry.release_kind] += 1
        self.is_sampled |= entry.rate < 1
        if entry.rate == 1:
            self.mu_squared = self.mu_squared + self.cost(entry)

    def cost(self, entry: Entry) -> NDArray[np.float64]:
        """Return the `mu^2` of a release without sampling for each worker, `[n]`."""
        if entry.worker is None:
            # `entry.z` is that of the most exposed worker. Each worker has the share `exposure` of that sensitivity.
            return self._exposure_squared / entry.z**2
        # `entry.z` already refers to the sensitivity of this worker.
        return np.where(np.arange(len(self.mu_squared)) == entry.worker, entry.z**-2, 0.0)


class Ledger:
    """The releases of a run, and their total privacy cost for each worker.

    An interrupted run resumes from its last checkpoint, and repeats the releases that it had made after it. While it
    is catching up, `epsilon` covers all releases ever made, and `epsilon_so_far` omits those yet to be repeated.

    Args:
        delta, relation: delta and neighbouring relation of the privacy guarantee.
        exposure: sensitivity of a unit of each worker, relative to the most exposed one, `[n]` in (0, 1].
        fresh: whether the noise is not reproducible. A repeated release then counts as another release.

    Attributes:
        entries: the releases, in order.
        accuracy: the released accuracy, or None.
        promised: events that are known to fit into the budget, from the calibrated schedule, or None.
        refines_grid: whether the accountant may refine its grid.
    """

    def __init__(self, delta: float, relation: str, exposure: Sequence[float], fresh: bool = False) -> None:
        self.delta = delta
        self.relation = relation
        self.exposure = np.asarray(exposure, dtype=np.float64)
        self._has_fresh_noise = fresh

        self.entries: list[Entry] = []
        self.accuracy: Accuracy | None = None
        self._latest_by_place: dict[_Place, Entry] = {}
        self._hash_of_entries = hashlib.sha256()
        self._totals = _Totals(self.exposure)

        # The releases that a resumed run has yet to repeat, and the totals without them, as long as there are any.
        self._waiting: dict[_Place, Entry] = {}
        self._totals_so_far = _Totals(self.exposure)

        self._file: IO[bytes] | None = None
        self._lock: BaseFileLock | None = None

        # These save calls of the accountant when the budget is checked.
        self.promised: Events | None = None
        self.refines_grid = True
        self._known_to_fit: list[_Counts] = []
        self._n_repetitions_to_test = 64

    @property
    def sampled(self) -> bool:
        """Whether any release uses Poisson sampling."""
        return self._totals.is_sampled

    @property
    def reached(self) -> int:
        """Number of releases in the ledger, without those that a resumed run has yet to repeat."""
        return len(self.entries) - len(self._waiting)

    @property
    def seal(self) -> bytes:
        """SHA-256 hash of all entries so far."""
        return self._hash_of_entries.digest()

    # New releases

    def planned(self, entries: Iterable[Entry]) -> list[Entry]:
        """Return those of the run's next releases that must be written to the ledger, and mark repetitions as done.

        A resumed run repeats releases at places that the ledger already has. These only count again if they have fresh
        noise, another cost or another key.
        """
        new = []
        for entry in entries:
            earlier = self._latest_by_place.get(entry.place)
            if earlier is None:
                new.append(entry)
                continue
            self._stop_waiting(entry.place)
            if self._has_fresh_noise or (earlier.release_kind, earlier.key) != (entry.release_kind, entry.key):
                new.append(replace(entry, attempt=earlier.attempt + 1))
        return new

    def fits(self, entries: Sequence[Entry], budget: float) -> bool:
        """Return whether every worker's epsilon stays within `budget` after these further releases."""
        limit = budget * (1 + TOLERANCE)
        if not self.sampled and all(entry.rate == 1 for entry in entries):
            mu_squared = sum(map(self._totals.cost, entries), start=self._totals.mu_squared)
            return float(mu_squared.max()) <= mu_of(limit, self.delta) ** 2

        # The releases fit if at least as many of every kind are known to fit, or if every worker stays within the plan
        # for which the noise was calibrated.
        new_counts = Counter(entry.release_kind for entry in entries)
        counts_after = self._totals.counts + new_counts
        if any(counts_after <= fitting for fitting in self._known_to_fit):
            return True
        if self.promised and _is_contained(_bound_for_any_worker(counts_after), self.promised):
            return True

        # The accountant tests many repetitions at once, so that the next rounds need no test. Their number is halved
        # until they fit. The next call starts from there, as the remaining budget only shrinks.
        while self._n_repetitions_to_test >= 1:
            repeated = Counter({kind: self._n_repetitions_to_test * count for kind, count in new_counts.items()})
            counts_ahead = self._totals.counts + repeated
            if self._largest_epsilon(counts_ahead) <= limit:
                self._known_to_fit = [*self._known_to_fit[-7:], counts_ahead]
                return True
            self._n_repetitions_to_test //= 2
        self._n_repetitions_to_test = 1  # A later call may have cheaper releases, and must still test them once.
        return False

    def write(self, entries: Iterable[Entry]) -> None:
        """Add releases: first to the file, if there is one, and then to the totals."""
        new = [(entry, _line(entry)) for entry in entries]
        if self._file is not None and new:
            # Forcing lines onto the disk can take milliseconds per round. Only fresh noise needs it: with reproducible
            # noise, a repeated round makes the same release again, so a lost line hides nothing.
            self._append("".join(line for _, line in new), durable=self._has_fresh_noise)
        for entry, line in new:
            self._add(entry, line)
            if self._waiting:
                self._totals_so_far.add(entry)

    def write_accuracy(self, accuracy: Accuracy) -> None:
        if self._file is not None:
            self._append(json.dumps({"accuracy": asdict(accuracy)}) + "\n", durable=True)
        self.accuracy = accuracy

    def _add(self, entry: Entry, line: str) -> None:
        self.entries.append(entry)
        self._latest_by_place[entry.place] = entry
        self._hash_of_entries.update(line.encode())
        self._totals.add(entry)

    def _stop_waiting(self, place: _Place) -> None:
        """If a release at this place is waiting to be repeated, move it into the totals so far."""
        if place in self._waiting:
            self._totals_so_far.add(self._waiting.pop(place))

    # Epsilon

    def epsilon(self) -> float:
        """Return the epsilon of the most exposed worker."""
        return self._epsilon(self._totals)

    def epsilon_so_far(self) -> float:
        """Return the epsilon of the most exposed worker at this point of the run, as in an uninterrupted run."""
        return self._epsilon(self._totals_so_far) if self._waiting else self.epsilon()

    def rough_epsilon(self, growth: float = math.inf, so_far: bool = True) -> float:
        """Return an upper bound of epsilon that takes few calls of the accountant in a long run.

        The numbers of releases are rounded up by at most a tenth, so that many rounds share one cached result.

        Args:
            growth: the largest factor by which rounding may increase a number, such as 1.02.
            so_far: whether to omit the releases that a resumed run has yet to repeat, as `epsilon_so_far` does.
        """
        totals = self._totals_so_far if so_far and self._waiting else self._totals
        if not totals.is_sampled:
            return self._epsilon(totals)
        # The margin keeps `int` from losing one release to a rounding error.
        rounded = {kind: int(min(_rounded_up(count), count * growth + 1e-6)) for kind, count in totals.counts.items()}
        return self._largest_epsilon(Counter(rounded))

    def by_worker(self) -> list[float]:
        """Return the epsilon of every worker, `[n]`, or the largest one for all if that saves many slow calls."""
        if not self.sampled:
            return [epsilon_of(math.sqrt(float(mu_squared)), self.delta) for mu_squared in self._totals.mu_squared]
        n_workers = len(self.exposure)
        events_by_worker = [self._events_of_worker(self._totals.counts, worker) for worker in range(n_workers)]
        if len(set(events_by_worker)) > _MAX_ACCOUNTANT_CALLS:
            return [self.epsilon()] * n_workers
        return [total_epsilon(events, self.delta, self.relation, self.refines_grid) for events in events_by_worker]

    def bound(self) -> list[tuple[float, float, int]]:
        """Return events that reveal at least as much as those of any worker.

        Each kind of sampled release gets its largest count over all workers. The releases without sampling become one
        Gaussian release, with the largest `mu^2` of any worker.
        """
        largest_mu_squared = 0.0
        largest_counts: dict[tuple[float, float], int] = {}
        for worker in range(len(self.exposure)):
            events = self._events_of_worker(self._totals.counts, worker)
            largest_mu_squared = max(largest_mu_squared, _mu_squared(events))
            for z, rate, count in events:
                if rate != 1:
                    largest_counts[z, rate] = max(count, largest_counts.get((z, rate), 0))
        return _as_events(largest_mu_squared, largest_counts.items())

    def _epsilon(self, totals: _Totals) -> float:
        if totals.is_sampled:
            return self._largest_epsilon(totals.counts)
        return epsilon_of(math.sqrt(float(totals.mu_squared.max())), self.delta)

    def _largest_epsilon(self, counts: _Counts) -> float:
        """Return the largest epsilon of any worker, with as few calls of the accountant as possible."""
        # Workers with equal individual releases only differ in the joint ones, which cost most for the most exposed.
        individual_releases: dict[int | None, list[tuple[float, float, int]]] = {}
        for (z, rate, worker), count in counts.items():
            individual_releases.setdefault(worker, []).append((z, rate, count))
        most_exposed_by_group = {}
        for worker in np.argsort(self.exposure).tolist():  # More exposed workers come later, and replace the others.
            most_exposed_by_group[tuple(sorted(individual_releases.get(worker, ())))] = worker

        # A worker is left out if another one reveals at least as much in every kind of release.
        candidates = {self._events_of_worker(counts, worker) for worker in most_exposed_by_group.values()}
        return max(
            total_epsilon(events, self.delta, self.relation, self.refines_grid)
            for events in candidates
            if not any(events != other and _is_contained(events, other) for other in candidates)
        )

    def _events_of_worker(self, counts: _Counts, worker: int) -> Events:
        """Return the releases that use a worker's data. Their z is the noise divided by this worker's sensitivity."""
        mu_squared = 0.0
        sampled = Counter[tuple[float, float]]()
        for (recorded_z, rate, owner), count in counts.items():
            if owner not in (None, worker):
                continue
            # A joint release records the z of the largest sensitivity. The same noise hides a smaller one better.
            z = recorded_z / float(self.exposure[worker]) if owner is None else recorded_z
            if rate == 1:
                mu_squared += count / z**2
            else:
                sampled[z, rate] += count
        return tuple(_as_events(mu_squared, sorted(sampled.items())))

    # The file

    def open(self, folder: Path, again: bool) -> str:
        """Open and lock the ledger of a folder, and return its text. It is cleared unless the run is resumed (`again`).

        Raises:
            RunError: another process has locked the ledger.
        """
        file = folder / FILE
        with _reporting_write_errors():
            self._lock = _locked(file)
            # Without a buffer, a full disk is reported at the line that does not fit, and only once.
            self._file = file.open("ab", buffering=0)
        if not again:
            self._file.truncate(0)

        # A last line that breaks off is removed, because its noise was never used. The next entry needs a new line.
        stored_text = file.read_text(encoding="utf-8", errors="replace")
        text = without_incomplete_line(stored_text)
        if text != stored_text:
            with file.open("r+b") as stream:
                stream.truncate(len(text.encode()))
        if text and not text.endswith("\n"):
            self._append("\n", durable=False)
        return text

    def begin(self, header: Mapping[str, Any]) -> None:
        """Write the first line of a new ledger."""
        self._append(json.dumps(header) + "\n", durable=True)

    def merge(self, text: str, least: int = 0, seal: bytes = b"", reached: int | None = None) -> None:
        """Load the releases of a run before its interruption. All of them use the budget.

        Args:
            text: text of the ledger file.
            least: number of releases that the file had when the checkpoint was saved. It must still have these.
            seal: the SHA-256 of these `least` releases, as stored in the checkpoint.
            reached: number of releases that the run does not repeat, by default `least`. It is less than `least` if the
                checkpoint was saved while the run was still repeating releases after an earlier interruption.

        Raises:
            RunError: releases are missing or different, or a line is invalid.
        """
        header, entries = read(text) if text else ({}, [])
        self.accuracy = header.get("accuracy")
        if len(entries) < least:
            raise RunError(
                f"{FILE}: contains {len(entries)} releases, but the checkpoint has counted {least}. The run can only be"
                " resumed with the complete file"
            )
        if self._has_fresh_noise:  # Such noise cannot be repeated, so all earlier releases count at once.
            reached = len(entries)
        elif reached is None:
            reached = least

        for index, entry in enumerate(entries):
            if index == reached:
                self._totals_so_far = deepcopy(self._totals)
            # The file can have several entries at one place, but only the newest may wait.
            self._stop_waiting(entry.place)
            self._add(entry, _line(entry))
            if index >= reached:
                self._waiting[entry.place] = entry
            # The ledger only has a running hash, so this is the moment to compare it.
            if seal and index + 1 == least and self.seal != seal:
                raise RunError(
                    f"{FILE}: the first {least} releases are not those that the checkpoint has counted; the run cannot"
                    " be resumed on a ledger that was changed"
                )

    def close(self) -> None:
        """Close the file.

        Raises:
            RunError: the last lines could not be written to disk.
        """
        sink = self._file
        self._file = None
        if self._lock is not None:
            self._lock.release()
        if sink is not None:
            with sink, _reporting_write_errors():
                os.fsync(sink.fileno())

    def _append(self, text: str, durable: bool) -> None:
        """Write lines to the file. With `durable`, force them onto the disk, so that they survive a power failure."""
        assert self._file is not None
        unwritten = memoryview(text.encode())
        with _reporting_write_errors():
            while unwritten:  # An unbuffered write may take only a part of the bytes.
                unwritten = unwritten[self._file.write(unwritten) :]
            if durable:
                os.fsync(self._file.fileno())


def read(text: str) -> tuple[dict[str, Any], list[Entry]]:
    """Return the header and the entries of a ledger file, without an incomplete last line.

    If the run has released an `Accuracy`, the header has it under `accuracy`.

    Raises:
        RunError: another line is invalid.
    """
    head, *lines = without_incomplete_line(text).split("\n")
    try:
        header = json.loads(head)
    except ValueError:
        raise RunError(f"{FILE}, line 1: {head[:80]!r} is no header") from None
    parsed = [_parsed_line(line, number) for number, line in enumerate(lines, start=2) if line]
    if accuracy := next((entry for entry in parsed if isinstance(entry, Accuracy)), None):
        header["accuracy"] = accuracy
    return header, [entry for entry in parsed if isinstance(entry, Entry)]


def without_incomplete_line(text: str) -> str:
    """Return the text without its last line if that is incomplete, which means that it is not valid JSON."""
    complete_lines, newline, last_line = text.rpartition("\n")
    try:
        json.loads(last_line)
    except ValueError:
        return complete_lines + newline
    return text


def _parsed_line(line: str, line_number: int) -> Entry | Accuracy:
    try:
        fields = json.loads(line)
        if "accuracy" in fields:
            return Accuracy(**fields["accuracy"])
        entry = Entry(**fields)
        if entry.round >= 0 and 0 < entry.z < math.inf and 0 < entry.rate <= 1:
            return entry
    except ValueError, TypeError:
        pass
    raise RunError(f"{FILE}, line {line_number}: {line[:80]!r} is not a release. The file was damaged or edited")


def _line(entry: Entry) -> str:
    """Return a release as a line of JSON. The fields that thousands of releases share come from a cache, for speed."""
    worker = "null" if entry.worker is None else entry.worker
    varying_fields = f'"round": {entry.round}, "step": {entry.step}, "worker": {worker}, "attempt": {entry.attempt}'
    shared_fields = _shared_json_fields(entry.release, entry.z, entry.rate, entry.key)
    return f"{{{varying_fields}, {shared_fields}}}\n"


@lru_cache(maxsize=256)
def _shared_json_fields(release: str, z: float, rate: float, key: str) -> str:
    """Return these fields as the members of a JSON object, without its braces."""
    return json.dumps({"release": release, "z": z, "rate": rate, "key": key})[1:-1]


def _locked(file: Path) -> BaseFileLock | None:
    """Lock a ledger, because two processes with the same run would use its budget twice.

    Return None if the file system has no locks. A marker file in the run's folder then keeps other processes out.
    """
    if not can_lock(file.parent):
        return None
    lock = FileLock(file.with_name(f".{file.name}.lock"), thread_local=False)
    try:
        lock.acquire(blocking=False)
    except Timeout:
        raise RunError(f"{file}: another process simulates this run. Wait until it ends") from None
    return lock


@contextmanager
def _reporting_write_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise RunError(f"{FILE}: cannot be written: {error.strerror or error}") from error


def _as_events(mu_squared: float, sampled: Iterable[tuple[tuple[float, float], int]]) -> list[tuple[float, float, int]]:
    """Return one release without sampling that costs `mu_squared`, if that is not 0, and then the sampled ones."""
    gaussian = [(mu_squared**-0.5, 1.0, 1)] if mu_squared else []
    return gaussian + [(z, rate, count) for (z, rate), count in sampled]


def _bound_for_any_worker(counts: _Counts) -> Events:
    """Return events that reveal at least as much as those of any single worker, without a loop over the workers.

    For each z and rate, the count is that of the joint releases, plus the largest count of any single worker. The z of
    a joint release was recorded for the most exposed worker, so it is valid for all workers as it is.
    """
    n_joint = Counter[tuple[float, float]]()
    most_of_one_worker = Counter[tuple[float, float]]()
    for (z, rate, worker), count in counts.items():
        if worker is None:
            n_joint[z, rate] += count
        else:
            most_of_one_worker[z, rate] = max(count, most_of_one_worker[z, rate])
    return tuple((z, rate, count) for (z, rate), count in (n_joint + most_of_one_worker).items())


def _is_contained(a: Events, b: Events) -> bool:
    """Return whether the events a are contained in b, and so reveal at most as much.

    Sampled events are compared by their count for each z and rate. The others are compared by their total mu^2.
    """
    sampled_counts_of_b = {(z, rate): count for z, rate, count in b if rate < 1}
    has_no_more_sampled = all(count <= sampled_counts_of_b.get((z, rate), 0) for z, rate, count in a if rate < 1)
    return _mu_squared(a) <= _mu_squared(b) and has_no_more_sampled


def _mu_squared(events: Events) -> float:
    return sum(count / z**2 for z, rate, count in events if rate == 1)


@lru_cache(maxsize=64)
def _rounded_up(count: int) -> int:
    """Round a count up to the next number of a fixed sequence, in which each number is about a tenth above the last."""
    bound = 1
    while bound < count:
        bound += max(1, bound // 10)
    return bound
