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
_MAX_ACCOUNTANT_CALLS = 32  # for the epsilons of the single workers; the accountant is slow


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
    def release_kind(self) -> tuple[float, float, int | None]:
        """Values that determine the privacy cost."""
        return self.z, self.rate, self.worker


class Ledger:
    """The releases of a run, and their total privacy cost for each worker.

    An interrupted run resumes from its last checkpoint, and repeats the releases that it had made after it. While it
    is catching up, the ledger keeps two totals. `epsilon` covers all releases ever made. `epsilon_so_far` uses the
    "totals so far", which omit the releases that have yet to be repeated.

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
        """Start an empty record of releases, the noisy results that use up the privacy budget."""
        self.delta = delta
        self.relation = relation
        self.exposure = np.asarray(exposure, dtype=np.float64)
        self._exposure_squared = self.exposure**2
        self._has_fresh_noise = fresh

        # All releases, and their totals.
        self.entries: list[Entry] = []
        # A place is a position in the schedule: (round, name, step, worker). A resumed run may reach it a second time.
        self._latest_by_place: dict[_SchedulePlace, Entry] = {}
        self._counts_by_kind: Counter[_ReleaseKind] = Counter()  # number of releases of each kind
        # Without sampling, costs simply add up as mu^2, the squared parameter of Gaussian differential privacy.
        self._mu_squared_by_worker = np.zeros(len(self.exposure))
        self.sampled = False  # whether any release uses Poisson sampling

        # Releases that an interrupted process made after its last checkpoint. The resumed run has yet to repeat them.
        self._entries_to_repeat: dict[_SchedulePlace, Entry] = {}
        # The totals without these releases. `merge` computes them, and they are only used until the run has caught up.
        self._counts_so_far: Counter[_ReleaseKind] = Counter()
        self._mu_squared_so_far = np.zeros(len(self.exposure))

        # The file.
        self._hash_of_entries = hashlib.sha256()
        self._file: IO[bytes] | None = None
        self._lock: BaseFileLock | None = None

        # These save calls of the slow accountant when the budget is checked.
        self.promised: Events | None = None  # the planned releases, for which the noise was calibrated to the budget
        self._known_to_fit: list[Counter[_ReleaseKind]] = []  # counts of releases that the accountant has approved
        self._n_repetitions_to_test = 64  # how far the accountant looks ahead at first; halved as the budget runs out

    def planned(self, entries: Iterable[Entry]) -> list[Entry]:
        """Return those of the run's next releases that must be written to the ledger, and mark repetitions as done.

        A release is a repetition if the ledger already has one at the same `place` (round, name, step and worker). This
        happens in a resumed run. A repetition is only returned if it reveals more than the earlier release.
        """
        new = []
        for entry in entries:
            earlier = self._latest_by_place.get(entry.place)
            if earlier is None:
                new.append(entry)
                continue
            # The resumed run has caught up with the earlier release, so `epsilon_so_far` must now include it.
            self._count_waiting_release(entry.place)
            if self._reveals_more(entry, earlier):
                new.append(replace(entry, attempt=earlier.attempt + 1))
        return new

    def _reveals_more(self, repeated: Entry, earlier: Entry) -> bool:
        """Return whether a repeated release counts again, because it has fresh noise, another cost or another key."""
        return self._has_fresh_noise or (earlier.release_kind, earlier.key) != (repeated.release_kind, repeated.key)

    def _count_waiting_release(self, place: _SchedulePlace) -> None:
        """If a release at this place in the schedule is waiting to be repeated, move it into the totals so far."""
        if place in self._entries_to_repeat:
            self._add_to_totals_so_far(self._entries_to_repeat.pop(place))

    def write(self, entries: Iterable[Entry]) -> None:
        """Add releases: first to the file, if there is one, and then to the totals."""
        new = [(entry, _line(entry)) for entry in entries]
        if self._file is not None and new:
            # Fresh noise cannot be reproduced, so a lost line would hide a release. `durable` forces it onto the disk.
            self._append("".join(line for _, line in new), durable=self._has_fresh_noise)
        # While a resumed run is catching up, there are two totals, and a new release belongs to both.
        is_catching_up = bool(self._entries_to_repeat)
        for entry, line in new:
            self._add(entry, line)
            if is_catching_up:
                self._add_to_totals_so_far(entry)

    def _add(self, entry: Entry, line: str) -> None:
        """Add a release to the hash of all entries and to the totals in memory. `line` is its text in the file."""
        self._hash_of_entries.update(line.encode())
        self.entries.append(entry)
        self._latest_by_place[entry.place] = entry
        self._counts_by_kind[entry.release_kind] += 1
        self.sampled = self.sampled or entry.rate < 1
        if entry.rate == 1:
            self._mu_squared_by_worker = self._mu_squared_by_worker + self._mu_squared_increase(entry)

    def _add_to_totals_so_far(self, entry: Entry) -> None:
        """Add a release to the totals of those that the resumed run has reached so far."""
        self._counts_so_far[entry.release_kind] += 1
        if entry.rate == 1:
            self._mu_squared_so_far = self._mu_squared_so_far + self._mu_squared_increase(entry)

    def _mu_squared_increase(self, entry: Entry) -> NDArray[np.float64]:
        """Return the privacy cost of a release for each worker, `[n]`, as mu^2 of Gaussian differential privacy.

        The cost is `1 / z^2`, where the noise multiplier z is the noise divided by the sensitivity.
        """
        uses_all_workers = entry.worker is None
        if uses_all_workers:
            # `entry.z` is that of the most exposed worker. Each worker has the share `exposure` of that sensitivity.
            return self._exposure_squared / entry.z**2
        # The release uses the data of one worker, and `entry.z` already refers to this worker's sensitivity.
        is_affected = np.arange(len(self.exposure)) == entry.worker
        return np.where(is_affected, entry.z**-2, 0.0)

    def epsilon(self) -> float:
        """Return the epsilon of the most exposed worker."""
        return self._epsilon(self._counts_by_kind, self._mu_squared_by_worker)

    def epsilon_so_far(self) -> float:
        """Return the epsilon of the most exposed worker at this point of the run, as in an uninterrupted run.

        It is smaller than `epsilon` while a resumed run repeats rounds whose releases are already in the ledger.
        """
        if self._entries_to_repeat:
            return self._epsilon(self._counts_so_far, self._mu_squared_so_far)
        return self.epsilon()

    def rough_epsilon(self, growth: float = math.inf, so_far: bool = True) -> float:
        """Return an upper bound of epsilon that takes few calls of the accountant in a long run.

        The numbers of releases are rounded up by at most a tenth, so that many rounds share one cached result.

        Args:
            growth: the largest factor by which rounding may increase a number. For example, 1.02 allows 2% instead of
                a tenth. By default, only the limit of a tenth applies.
            so_far: whether to omit the releases that a resumed run has yet to repeat, as `epsilon_so_far` does.
        """
        if so_far and self._entries_to_repeat:
            counts, mu_squared = self._counts_so_far, self._mu_squared_so_far
        else:
            counts, mu_squared = self._counts_by_kind, self._mu_squared_by_worker
        if all(sampling_rate == 1 for _noise, sampling_rate, _worker in counts):
            # Without sampling, the exact value is cheap.
            return self._epsilon(counts, mu_squared)
        return self._largest_epsilon(_rounded_counts(counts, largest_factor=growth))

    def _epsilon(self, counts_by_kind: Counter[_ReleaseKind], mu_squared_by_worker: NDArray[np.float64]) -> float:
        """Return the largest epsilon of any worker. Without sampling, it follows from mu^2 and needs no accountant."""
        if _uses_sampling(counts_by_kind):
            return self._largest_epsilon(counts_by_kind)
        return epsilon_of(math.sqrt(float(mu_squared_by_worker.max())), self.delta)

    def by_worker(self) -> list[float]:
        """Return the epsilon of every worker, `[n]`.

        With sampling, each different set of releases needs a call of the slow accountant. If that would be too many
        calls, all workers get the largest epsilon.
        """
        if not self.sampled:
            return [epsilon_of(math.sqrt(float(mu_squared)), self.delta) for mu_squared in self._mu_squared_by_worker]
        n_workers = len(self.exposure)
        releases_by_worker = [self._events_of_worker(self._counts_by_kind, worker) for worker in range(n_workers)]
        if len(set(releases_by_worker)) > _MAX_ACCOUNTANT_CALLS:
            return [self.epsilon()] * n_workers
        return [total_epsilon(releases, self.delta, self.relation) for releases in releases_by_worker]

    def fits(self, entries: Sequence[Entry], budget: float) -> bool:
        """Return whether every worker's epsilon stays within `budget` after these further releases."""
        if self.sampled or any(entry.rate != 1 for entry in entries):
            new_counts = Counter(entry.release_kind for entry in entries)
            return self._fits_sampled(new_counts, budget)
        # Without sampling, costs simply add up as mu^2, the squared parameter of Gaussian differential privacy.
        mu_squared_by_worker = self._mu_squared_by_worker
        for entry in entries:
            mu_squared_by_worker = mu_squared_by_worker + self._mu_squared_increase(entry)
        allowed_mu = mu_of(budget * (1 + TOLERANCE), self.delta)
        return float(mu_squared_by_worker.max()) <= allowed_mu**2

    def _fits_sampled(self, new_counts: Counter[_ReleaseKind], budget: float) -> bool:
        """Return whether further releases fit into the budget, in a run that uses Poisson sampling.

        The accountant that computes epsilon is slow, so two cheap tests come first.
        """
        counts_after = self._counts_by_kind + new_counts
        # They fit if at least as many releases of every kind are known to fit.
        if any(counts_after <= fitting for fitting in self._known_to_fit):
            return True
        # They fit if every worker stays within the plan for which the noise was calibrated.
        if self.promised and _is_contained(_bound_for_any_worker(counts_after), self.promised):
            return True
        return self._fits_with_look_ahead(new_counts, budget)

    def _fits_with_look_ahead(self, new_counts: Counter[_ReleaseKind], budget: float) -> bool:
        """Ask the accountant whether the new releases fit into the budget.

        It tests many repetitions of them at once, and the counts that fit are remembered, so that the next rounds need
        no test.
        """
        # Halve the number of repetitions until they fit. The next call starts from there, as the budget only shrinks.
        while self._n_repetitions_to_test >= 1:
            repeated = Counter({kind: self._n_repetitions_to_test * count for kind, count in new_counts.items()})
            counts_ahead = self._counts_by_kind + repeated
            if self._largest_epsilon(counts_ahead) <= budget * (1 + TOLERANCE):
                self._remember_as_fitting(counts_ahead)
                return True
            self._n_repetitions_to_test //= 2
        self._n_repetitions_to_test = 1  # A later call may have cheaper releases, and must still test them once.
        return False

    def _remember_as_fitting(self, counts: Counter[_ReleaseKind]) -> None:
        """Record that these numbers of releases fit into the budget. Only the last eight records are kept."""
        self._known_to_fit = [*self._known_to_fit[-7:], counts]

    def _largest_epsilon(self, counts_by_kind: Counter[_ReleaseKind]) -> float:
        return max(
            total_epsilon(events, self.delta, self.relation) for events in self._candidate_events(counts_by_kind)
        )

    def _candidate_events(self, release_counts: Counter[_ReleaseKind]) -> set[Events]:
        """Return the releases of each worker that may have the largest epsilon, to save calls of the slow accountant.

        A worker is left out if it is dominated: another one reveals at least as much in every kind of release.
        """
        candidates = {
            self._events_of_worker(release_counts, worker) for worker in self._most_exposed_workers(release_counts)
        }

        def is_dominated(events: Events) -> bool:
            return any(events != other and _is_contained(events, other) for other in candidates)

        return {events for events in candidates if not is_dominated(events)}

    def _most_exposed_workers(self, counts_by_kind: Counter[_ReleaseKind]) -> list[int]:
        """Return the workers that may have the largest epsilon, given the number of releases of each kind.

        A release is either individual (it uses one worker's data) or joint (it uses the data of all). Workers with
        equal individual releases form a group. Within a group, only the joint releases make a difference, and they cost
        most for the worker with the largest `exposure`. So one worker of each group is returned.
        """
        individual_releases = _individual_releases_by_worker(counts_by_kind)
        most_exposed_by_group = {}
        for worker in np.argsort(self.exposure).tolist():  # more exposed workers come later, and replace the others
            group_key = tuple(sorted(individual_releases.get(worker, ())))
            most_exposed_by_group[group_key] = worker
        return list(most_exposed_by_group.values())

    def bound(self) -> list[tuple[float, float, int]]:
        """Return events (noise multiplier z, sampling rate, count) that reveal at least as much as those of any worker.

        Each kind of sampled release gets its largest count over all workers. The releases without sampling become one
        Gaussian release, with the largest `mu^2 = sum(count / z^2)` of any worker.
        """
        largest_mu_squared = 0.0
        largest_counts: dict[tuple[float, float], int] = {}
        for worker in range(len(self.exposure)):
            events = self._events_of_worker(self._counts_by_kind, worker)
            largest_mu_squared = max(largest_mu_squared, _mu_squared(events))
            for z, rate, count in events:
                if rate != 1:
                    largest_counts[z, rate] = max(count, largest_counts.get((z, rate), 0))
        sampled_events = [(z, rate, count) for (z, rate), count in largest_counts.items()]
        return _as_one_gaussian_event(largest_mu_squared) + sampled_events

    def _events_of_worker(self, counts_by_kind: Counter[_ReleaseKind], worker: int) -> Events:
        """Return the releases that use a worker's data as `Events`: triples (noise multiplier z, sampling rate, count).

        Releases without sampling become a single triple. Each has the privacy cost `mu^2 = 1 / z^2`, and these costs
        add up exactly. So together they equal one release with the noise multiplier `1 / sqrt(mu_squared)`.
        """
        mu_squared = 0.0
        sampled = Counter[tuple[float, float]]()
        for z, rate, count in self._releases_using_worker(counts_by_kind, worker):
            if rate == 1:
                mu_squared += count / z**2
            else:
                sampled[z, rate] += count
        sampled_events = [(z, rate, count) for (z, rate), count in sorted(sampled.items())]
        return (*_as_one_gaussian_event(mu_squared), *sampled_events)

    def _releases_using_worker(
        self, counts_by_kind: Counter[_ReleaseKind], worker: int
    ) -> Iterator[tuple[float, float, int]]:
        """Yield (z, sampling rate, count) for each kind of release that uses a worker's data.

        The noise multiplier z is the noise divided by this worker's sensitivity.
        """
        for (z, rate, owner), count in counts_by_kind.items():
            if owner is None:
                # The release uses the data of all workers, and its z is for the largest sensitivity. This worker has
                # only the share `exposure` of that, so the same noise hides it better.
                yield z / float(self.exposure[worker]), rate, count
            elif owner == worker:
                yield z, rate, count

    @property
    def reached(self) -> int:
        """Number of releases in the ledger, without those that a resumed run has yet to repeat."""
        return len(self.entries) - len(self._entries_to_repeat)

    @property
    def seal(self) -> bytes:
        """SHA-256 hash of all entries so far."""
        return self._hash_of_entries.digest()

    def open(self, folder: Path, again: bool) -> str:
        """Open and lock the ledger of a folder, and return its text. It is cleared unless the run is resumed (`again`).

        If the last line breaks off within its JSON, it is removed, because its noise was never used. If it only lacks
        the final newline, that is added.

        Raises:
            RunError: another process has locked the ledger.
        """
        file = folder / FILE
        with _reporting_write_errors():
            self._lock = _locked(file)
            # Without a buffer, a full disk is reported at the line that does not fit, and only once.
            sink = file.open("ab", buffering=0)
        self._file = sink
        if not again:
            sink.truncate(0)
        text = _remove_incomplete_line(file)
        # The next entry must start on a new line.
        if text and not text.endswith("\n"):
            self._append("\n", durable=False)
        return text

    def begin(self, header: Mapping[str, Any]) -> None:
        """Write the first line of a new ledger."""
        self._append(json.dumps(header) + "\n", durable=True)

    def _append(self, text: str, durable: bool) -> None:
        """Write lines to the file. With `durable`, force them onto the disk, so that they survive a power failure.

        Forcing can take milliseconds per round, and releases only need it if their noise cannot be reproduced. With
        reproducible noise, a repeated round makes the same release again, so a lost line hides nothing.

        Raises:
            RunError: writing fails, for example because the disk is full. The next start removes the incomplete line.
        """
        assert self._file is not None
        unwritten = memoryview(text.encode())
        with _reporting_write_errors():
            # An unbuffered write may take only a part of the bytes, and returns their number.
            while unwritten:
                unwritten = unwritten[self._file.write(unwritten) :]
            if durable:
                os.fsync(self._file.fileno())

    def merge(self, text: str, least: int = 0, seal: bytes = b"", reached: int | None = None) -> None:
        """Load the releases of a run before its interruption. All of them use the budget.

        `least` and `seal` detect a file that was changed. `reached` says where the run continues.

        Args:
            text: text of the ledger file.
            least: number of releases that the file had when the checkpoint was saved. It must still have these.
            seal: the SHA-256 of these `least` releases, as stored in the checkpoint.
            reached: number of releases that the run does not repeat, by default `least`. It is less than `least` if the
                checkpoint was saved while the run was still repeating releases after an earlier interruption.

        Raises:
            RunError: releases are missing or different, or a line is invalid.
        """
        entries = _entries_of(text, at_least=least)
        if self._has_fresh_noise:  # Such noise cannot be repeated, so all earlier releases count at once.
            n_reached = len(entries)
        elif reached is None:
            n_reached = least
        else:
            n_reached = reached
        self._restore_all(entries[:n_reached], entries[n_reached:], least, seal)

    def _restore_all(self, done: list[Entry], to_repeat: list[Entry], least: int, seal: bytes) -> None:
        """Add the entries of the file: first those that are `done`, then those that the resumed run will repeat.

        Unless `seal` is empty, it must be the hash of the first `least` entries. The ledger only has a running hash, so
        the check comes right after the last of them, which may be in either list.
        """
        for n_restored, entry in enumerate(done, start=1):
            self._restore(entry, is_yet_to_be_repeated=False)
            if seal and n_restored == least:
                self._check_seal(seal, least)

        # `epsilon_so_far` needs the totals of the `done` entries alone.
        self._snapshot_totals_so_far()

        for n_restored, entry in enumerate(to_repeat, start=len(done) + 1):
            self._restore(entry, is_yet_to_be_repeated=True)
            if seal and n_restored == least:
                self._check_seal(seal, least)

    def _restore(self, entry: Entry, is_yet_to_be_repeated: bool) -> None:
        """Add an entry from the file to the totals. If the resumed run has yet to repeat it, let it wait for that."""
        # The file can have several entries at one place (round, name, step and worker), but only the newest may wait.
        # So if an older one is waiting, count it in `epsilon_so_far` now.
        self._count_waiting_release(entry.place)
        self._add(entry, _line(entry))
        if is_yet_to_be_repeated:
            self._entries_to_repeat[entry.place] = entry

    def _snapshot_totals_so_far(self) -> None:
        """Take a snapshot of the totals for `epsilon_so_far`, before the releases to be repeated are added to them."""
        self._counts_so_far = self._counts_by_kind.copy()
        # The array needs no copy, because it is never changed in place.
        self._mu_squared_so_far = self._mu_squared_by_worker

    def _check_seal(self, checkpoint_hash: bytes, n_releases: int) -> None:
        """Raise an error unless the hash of the first `n_releases` entries, `self.seal`, equals the checkpoint's."""
        if self.seal != checkpoint_hash:
            raise RunError(
                f"{FILE}: the first {n_releases} releases are not those that the checkpoint has counted; the run cannot"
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


@contextmanager
def _reporting_write_errors() -> Iterator[None]:
    """Report an OSError as a RunError that names the ledger."""
    try:
        yield
    except OSError as error:
        raise RunError(f"{FILE}: cannot be written: {error.strerror or error}") from error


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


def _uses_sampling(kinds: Iterable[_ReleaseKind]) -> bool:
    """Return whether any of these kinds of release has a sampling rate below 1."""
    return any(rate < 1 for _z, rate, _worker in kinds)


def _individual_releases_by_worker(counts_by_kind: Counter[_ReleaseKind]) -> dict[int, list[tuple[float, float, int]]]:
    """Return the releases that use the data of only one worker, as (noise multiplier, sampling rate, count)."""
    releases_by_worker: dict[int, list[tuple[float, float, int]]] = {}
    for (z, rate, worker), count in counts_by_kind.items():
        if worker is not None:
            releases_by_worker.setdefault(worker, []).append((z, rate, count))
    return releases_by_worker


def _bound_for_any_worker(counts_by_kind: Mapping[_ReleaseKind, int]) -> Events:
    """Return a list of releases that reveals at least as much as those of any single worker. It is fast to compute.

    The list has triples (noise multiplier z, sampling rate, count). For each z and rate, the count is that of the
    releases common to all workers, plus the largest count of any single worker.

    The z of a common release was recorded for the most exposed worker, so it is valid for all workers as it is.
    """
    n_common = Counter[tuple[float, float]]()
    most_of_one_worker = dict[tuple[float, float], int]()
    for (z, rate, worker), count in counts_by_kind.items():
        if worker is None:  # all workers
            n_common[z, rate] += count
        else:
            most_of_one_worker[z, rate] = max(count, most_of_one_worker.get((z, rate), 0))
    all_kinds = dict.fromkeys([*n_common, *most_of_one_worker])  # without duplicates, in a fixed order
    return tuple((z, rate, n_common[z, rate] + most_of_one_worker.get((z, rate), 0)) for z, rate in all_kinds)


def _is_contained(a: Events, b: Events) -> bool:
    """Return whether the events a are contained in b, and so reveal at most as much.

    Sampled events are compared by their count for each z and rate. The others are compared by their total mu^2.
    """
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
    complete_text = without_incomplete_line(text)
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
    head, *lines = without_incomplete_line(text).split("\n")
    try:
        header = json.loads(head)
    except ValueError:
        raise RunError(f"{FILE}, line 1: {head[:80]!r} is no header") from None
    return header, [_parsed_entry(line, number) for number, line in enumerate(lines, start=2) if line]


def without_incomplete_line(text: str) -> str:
    """Return the text without its last line if that is incomplete, which means that it is not valid JSON."""
    complete_lines, newline, last_line = text.rpartition("\n")
    try:
        json.loads(last_line)
    except ValueError:
        return complete_lines + newline
    return text


def _parsed_entry(line: str, number: int) -> Entry:
    """Return the release in a line of the file. `number` is the number of this line, for the error message."""
    try:
        entry = Entry(**json.loads(line))
        if entry.round >= 0 and 0 < entry.z < math.inf and 0 < entry.rate <= 1:
            return entry
    except (ValueError, TypeError):
        pass
    raise RunError(f"{FILE}, line {number}: {line[:80]!r} is not a release. The file was damaged or edited")


def _rounded_counts(counts_by_kind: Counter[_ReleaseKind], largest_factor: float) -> Counter[_ReleaseKind]:
    """Return the positive counts, rounded up by `_rounded_up`, but to at most `largest_factor` times their value."""
    rounded = Counter()
    for kind, count in counts_by_kind.items():
        if count:
            largest_count = count * largest_factor + 1e-6  # The margin keeps `int` from losing one to a rounding error.
            rounded[kind] = int(min(_rounded_up(count), largest_count))
    return rounded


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
