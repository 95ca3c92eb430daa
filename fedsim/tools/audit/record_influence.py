"""Measures how far one record of a run's data changes the releases, with the problem's own gradients and clipping.

Canaries replace the whole problem, so they do not test how a problem handles its own records. Here, the mechanism runs
on these records. The gradient of one record is made enormous, so that only clipping limits it. In a second run, it is
replaced by that of its neighbour: the opposite gradient, or none. The second run receives the releases of the first
one. Both then compute the same gradients, and their releases only differ by this record.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from copy import copy
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.per_record import Gradients, RecordGradients
from fedsim.api.privacy import Perturb, Release
from fedsim.engine.features.guard import Guard
from fedsim.tools.audit.observer import Silent

if TYPE_CHECKING:
    from fedsim.engine.feature import PassOn
    from fedsim.runtime.prepared import Prepared

ENORMOUS = 1e6  # factor of the record's gradient
# Number of rounds, enough for every kind of release. The audit takes as long as this number of rounds of the run.
ROUNDS = 5


class Magnified:
    """The gradients of a worker's records. That of one record is multiplied by a number."""

    def __init__(self, records: RecordGradients, worker: int, record: int, times: float) -> None:
        self.chunk = records.chunk
        self._source = records
        self._worker = worker
        self._magnified_record = record
        self._times = times

    def at(self, node: int, records: NDArray[np.int64], x: torch.Tensor) -> Gradients:
        """Return the gradients of these records of a node.

        That of the one magnified record is multiplied by its factor.
        """
        gradients = self._source.at(node, records, x)
        if node != self._worker or self._magnified_record not in records:
            return gradients
        factors = torch.ones_like(gradients.squared_norms(), dtype=torch.float64)
        factors[torch.from_numpy(records == self._magnified_record)] = self._times
        return gradients.scaled(factors)


class EverybodySilent(Silent):
    """No noise, and every sample contains all records."""

    def uniform(self, purpose: str, step: int, count: int, nodes: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return zeros `[nodes, count]`: below every rate of sampling."""
        return np.zeros((len(nodes), count))


class Repeating(Guard):
    """A guard that returns the answers of another one, if they are `given`. `answers` contains its own."""

    given: Sequence[list[Any]] = ()
    answers: list[list[Any]]

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Answer requests like a guard, and log the answers to releases in `self.answers`.

        If `self.given` has the log of an earlier run, the k-th release gets that run's k-th answer instead.
        """
        computed = super().answer(requests, pass_on)
        if not isinstance(requests[0], Release | Perturb):
            return computed
        release_number = len(self.answers)
        self.answers.append(computed)
        if not self.given:
            return computed
        return self.given[release_number]


Heard = list[tuple[Release | Perturb, NDArray[np.float64], NDArray[np.float64]]]


class _Magnification(NamedTuple):
    """A record of a worker, and the factor by which its gradient is multiplied."""

    worker: int
    record: int
    factor: float


def reach_of_own_records(p: Prepared, z: dict[str, float], rounds: int, seed: int) -> dict[str, float]:
    """Return by kind of release how far one real record of the prepared run `p` can change the release.

    The change is relative to the sensitivity that the noise covers, so it should be at most 1. `z` has the noise
    multiplier of each kind. The first and the last record of the worker whose records have the largest weight are
    tested. Kinds of releases that do not occur in the first rounds are left out.
    """
    privacy = p.setting.privacy
    assert privacy is not None
    if privacy.trust == "local":
        weights = np.ones(p.problem.n)
    else:
        weights = p.problem.shares
    worker = int(np.argmax(weights / p.problem.records))
    reach: dict[str, float] = {}
    for record in sorted({0, int(p.problem.records[worker]) - 1}):
        first, answers = _played(p, z, _Magnification(worker, record, factor=ENORMOUS), min(rounds, ROUNDS), seed)
        # In the neighbouring data set, the record has the opposite gradient, or none.
        neighbour = _Magnification(worker, record, factor=-ENORMOUS if privacy.relation == "replace_one" else 0.0)
        # The second run gets the answers of the first, so that only the record differs in each of its releases.
        second, _ = _played(p, z, neighbour, min(rounds, ROUNDS), seed, given=answers)
        for kind, change in _relative_changes(first, second, worker):
            reach[kind] = max(reach.get(kind, 0.0), change)
    return reach


def _relative_changes(first: Heard, second: Heard, worker: int) -> Iterator[tuple[str, float]]:
    """Yield the kind of each release that concerns a worker, and its change between two runs per sensitivity."""
    for (request, first_value, sensitivity), (_, second_value, _) in zip(first, second, strict=True):
        if request.charge.worker in (None, worker):
            is_covered = sensitivity > 0
            distances = np.linalg.norm(first_value - second_value, axis=1)
            changes = distances[is_covered] / sensitivity[is_covered]
            yield request.charge.name, float(changes.max(initial=0.0))


def _played(
    p: Prepared,
    z: dict[str, float],
    magnified: _Magnification,
    rounds: int,
    seed: int,
    given: Sequence[list[Any]] = (),
) -> tuple[Heard, list[list[Any]]]:
    """Run the algorithm of `p` without noise, with the gradient of one record magnified.

    `z` has the noise multiplier of each kind of release. If the answers of an earlier run are `given`, the algorithm
    receives them in place of its own.

    Returns:
        For each release, `(request, released values, sensitivity of each row)`; and the answers that this run computed.
    """
    from fedsim.engine.rounds.run import Rounds
    from fedsim.parallel.layout import Layout
    from fedsim.runtime.start import start_rows

    problem = copy(p.problem)
    layout = Layout(p.topology)
    heard = []
    records = p.problem.per_record()
    assert records is not None
    # Only this copy of the problem hands out the magnified gradients.
    problem.per_record = lambda: Magnified(records, *magnified)  # type: ignore[method-assign]
    guard = Repeating(p.setting.privacy, z, problem, layout, seed)
    guard.noise = EverybodySilent(layout, seed)
    guard.given = given
    guard.answers = []

    def listen(request: Release | Perturb, seen: NDArray[np.float64]) -> None:
        heard.append((request, seen, guard.deviations(request) / z[request.charge.name]))

    guard.taps.append(listen)
    algorithm: Any = p.algorithm
    runner = Rounds(algorithm, problem, layout, {}, start_rows(p.scenario, problem, layout), seed, features=[guard])
    runner.start()
    runner.advance(rounds)
    return heard, guard.answers
