"""Runs a mechanism on canaries, and collects the information that all its releases reveal about them."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.frozen import field_values
from fedsim.api.privacy import Perturb, Release
from fedsim.engine.features.guard import Guard
from fedsim.engine.features.noise import Noise
from fedsim.tools.audit.canaries import Canaries

if TYPE_CHECKING:
    from fedsim.api.privacy import Privacy
    from fedsim.runtime.prepared import Prepared

PER_WORKER, UNUSED = 40, 40  # canaries among a worker's records; coordinates that no record changes
DIFFERENCES = ("difference", "local")  # releases of clipped differences of gradients


@dataclass
class Tally:
    """Sums over releases, per canary `[m]`: weight times the observed value in units of its noise, and weight squared.

    The weight is the change of a release by the canary, in the same units: the sampling rate divided by the multiplier.
    """

    sum: NDArray[np.float64]
    square: NDArray[np.float64]

    @classmethod
    def joined(cls, parts: Iterable[Tally]) -> Tally:
        """Combine the tallies of several runs."""
        every = list(parts)
        return cls(np.concatenate([p.sum for p in every]), np.concatenate([p.square for p in every]))

    def add(self, canaries: NDArray[np.bool_], weight: float, heard: NDArray[np.float64]) -> None:
        """Add one release that contains some of the canaries."""
        self.sum[canaries] += weight * heard[canaries]
        self.square[canaries] += weight**2


@dataclass
class Noises:
    """Statistics of the noise in coordinates that no record changes, in units of the claimed noise.

    Attributes:
        power: by kind of release, sum of squares and number of values.
        rounds: sum of squares of each coordinate's sum over all releases, and sum of squares of their numbers of terms.
        coordinates: the same for each release's sum over all coordinates.
        workers: sum of the products of two workers' noise in one release, and number of products.
    """

    power: dict[str, tuple[float, int]] = field(default_factory=dict)
    rounds: tuple[float, int] = (0.0, 0)
    coordinates: tuple[float, int] = (0.0, 0)
    workers: tuple[float, int] = (0.0, 0)

    def add(self, kind: str, heard: NDArray[np.float64]) -> None:
        """Add one release, `heard [rows, coordinates]`, with a single row or one for every worker."""
        self.power[kind] = _plus(self.power.get(kind, (0.0, 0)), (float(np.square(heard).sum()), heard.size))
        sums = heard.sum(axis=1)
        self.coordinates = _plus(self.coordinates, (float(sums @ sums), len(sums) * heard.shape[1] ** 2))
        if len(heard) > 1:
            products = heard[1:] * heard[:-1]
            self.workers = _plus(self.workers, (float(products.sum()), products.size))

    def __iadd__(self, other: Noises) -> Noises:
        for kind, power in other.power.items():
            self.power[kind] = _plus(self.power.get(kind, (0.0, 0)), power)
        for name in ("rounds", "coordinates", "workers"):
            setattr(self, name, _plus(field_values(self)[name], field_values(other)[name]))
        return self

    def deviations(self) -> dict[str, tuple[float, float]]:
        """Return the standard deviation by kind of release, which should be 1, with its standard error."""
        return {kind: (math.sqrt(square / n), 1 / math.sqrt(2 * n)) for kind, (square, n) in self.power.items()}

    def correlations(self) -> dict[str, tuple[float, float]]:
        """Return the correlations of the noise, which should be 0, with standard errors.

        For rounds and coordinates, this is the variance of a sum divided by the sum of the variances, minus 1. For
        workers, it is the correlation.
        """
        total_square = sum(square for square, _ in self.power.values())
        n_values = sum(count for _, count in self.power.values())
        if not total_square:
            return {}
        correlations = {}
        for name, (square, terms) in (("rounds", self.rounds), ("coordinates", self.coordinates)):
            correlations[name] = square / total_square - 1, math.sqrt(2 * terms) / n_values
        product, pairs = self.workers
        if pairs:
            correlations["workers"] = product / pairs / (total_square / n_values), pairs**-0.5
        return correlations


def _plus(one: tuple[float, int], other: tuple[float, int]) -> tuple[float, int]:
    return one[0] + other[0], one[1] + other[1]


class Silent(Noise):
    """No noise, but the random samples of a seed. The releases then show how far the canaries change them."""

    def common_normal(self, purpose: str, step: int, count: int) -> NDArray[np.float64]:
        return np.zeros((1, count))

    def normal(self, purpose: str, step: int, count: int, nodes: NDArray[np.int64]) -> NDArray[np.float64]:
        return np.zeros((len(nodes), count))


class Play:
    """One run of the mechanism, with canaries on random sides. An observer sees every release.

    Args:
        group: `first` or `last`: the canaries are the first or last records of their workers; `all`: they are whole
            workers.
        silent: whether no noise is added, and all canaries are in their first form.

    Attributes:
        upper: `[m]`, which canaries are in their first form.
        tallies: tallies of releases without sampling (`plain`), and with it (`sampled`).
        reach: by kind of release, the largest change by a canary, relative to the sensitivity for which the noise was
            computed.
        noises: noise in coordinates that no record changes.
        ledger: ledger of all releases.
    """

    def __init__(
        self, p: Prepared, z: dict[str, float], group: str, seed: int, rounds: int, silent: bool = False
    ) -> None:
        from fedsim.engine.rounds.run import Rounds
        from fedsim.parallel.layout import Layout

        privacy = p.setting.privacy
        assert privacy is not None
        self._owners = _owners(p, privacy)
        self._local = privacy.trust == "local"
        self._z = z
        self._m = len(self._owners)
        self._factor = privacy.factor
        # Each canary is on the upper side with probability 1/2. A run without noise measures all on the upper side.
        self.upper = np.random.default_rng(seed).random(self._m) < (1.0 if silent else 0.5)
        self._problem = self._canary_problem(p, privacy, group)
        layout = Layout(p.topology)
        self._guard = Guard(privacy, z, self._problem, layout, seed)
        if silent:
            self._guard.noise = Silent(layout, seed)
        self._guard.taps.append(self._listen)
        self._rows = p.topology.position[self._owners]
        self.tallies = {kind: Tally(np.zeros(self._m), np.zeros(self._m)) for kind in ("plain", "sampled")}
        self.reach: dict[str, float] = {}
        self.noises = Noises()
        # Sums of the noise over all releases, and their numbers of terms: in row 0 the server's, then each worker's.
        self._sums = np.zeros((1 + p.topology.n, UNUSED))
        self._terms = np.zeros(1 + p.topology.n, np.int64)
        x0 = torch.zeros(layout.rows, self._problem.dim, dtype=torch.float64)
        algorithm: Any = p.algorithm
        runner = Rounds(algorithm, self._problem, layout, {}, x0, seed, features=[self._guard])
        runner.start()
        runner.advance(rounds)
        assert self._guard.ledger is not None
        self.ledger = self._guard.ledger
        self.noises.rounds = float(np.square(self._sums).sum()), UNUSED * int(self._terms @ self._terms)

    def _canary_problem(self, p: Prepared, privacy: Privacy, group: str) -> Canaries:
        """Return a problem with one coordinate for each canary, and `UNUSED` further ones that only show the noise."""
        # The lower side is the opposite gradient if a record is replaced, and no gradient if it is left out.
        lower_side = -1.0 if privacy.relation == "replace_one" else 0.0
        sides = np.concatenate([np.where(self.upper, 1.0, lower_side), np.zeros(UNUSED)])
        owners = np.concatenate([self._owners, np.full(UNUSED, -1)])
        return Canaries(p.problem.records, p.problem.shares, sides, owners, at_end=group == "last")

    def _listen(self, request: Release | Perturb, seen: NDArray[np.float64]) -> None:
        """Add one release, `seen [rows, coordinates]`, to the statistics of the canaries and of the noise."""
        deviations = self._guard.deviations(request)
        units = np.where(deviations > 0, deviations, 1.0)
        in_noise_units = seen / units[:, None]
        self._tally_canaries(request, in_noise_units)
        if deviations.any():
            rows = np.flatnonzero(deviations) if _is_of_one_worker(request) else np.arange(len(seen))
            # The coordinates behind the canaries contain only noise.
            self._add_noise(request, rows, in_noise_units[rows, self._m :])

    def _tally_canaries(self, request: Release | Perturb, values: NDArray[np.float64]) -> None:
        """Add the value along each canary's sign, given a release `[rows, coordinates]` in units of its noise."""
        charge = request.charge
        if _is_of_one_worker(request):
            is_released = self._owners == charge.worker
            rows = self._rows
        else:
            is_released = np.ones(self._m, bool)
            # Without local trust, a common release has only row 0.
            rows = self._rows if self._local else np.zeros_like(self._rows)
        # Canary k is at coordinate k of row `rows[k]`.
        heard = self._canary_signs(charge.name) * values[rows, np.arange(self._m)]
        tally = self.tallies["sampled" if charge.rate < 1 else "plain"]
        tally.add(is_released, charge.rate / self._z[charge.name], heard)
        self._update_reach(charge.name, heard[is_released])

    def _canary_signs(self, kind: str) -> Any:
        """Return the direction in which canaries of the upper side move a kind of release: one for all, or `[m]`."""
        if kind in DIFFERENCES:
            return self._problem.sign.numpy()[: self._m]
        # Models change in the direction opposite to the gradient.
        return -1.0 if kind == "model" else 1.0

    def _update_reach(self, kind: str, heard: NDArray[np.float64]) -> None:
        """Keep the largest change of a kind of release, given the changes by canaries in units of the noise."""
        # The factors convert it to units of the most that one record may contribute.
        change = float(np.abs(heard).max(initial=0.0)) * self._factor * self._z[kind]
        if math.isnan(change):
            change = math.inf
        self.reach[kind] = max(self.reach.get(kind, 0.0), change)

    def _add_noise(self, request: Release | Perturb, rows: NDArray[np.int64], noise: NDArray[np.float64]) -> None:
        """Add the pure noise in some rows of a release to the statistics, and to the sums over all releases."""
        self.noises.add(request.charge.name, noise)
        # Row 0 of the sums belongs to the server, and the later ones to the workers.
        is_from_workers = isinstance(request, Perturb) or self._local
        sum_rows = 1 + rows if is_from_workers else rows
        self._sums[sum_rows] += noise
        self._terms[sum_rows] += 1


def _is_of_one_worker(request: Release | Perturb) -> bool:
    return isinstance(request, Perturb) and request.charge.worker is not None


def _owners(p: Prepared, privacy: Privacy) -> NDArray[np.int64]:
    """Return the worker of each canary. They are the workers (or workers of the records) with the largest weight."""
    problem = p.problem
    if privacy.unit == "user":
        return _heaviest(problem.shares)
    record_weights = np.ones(problem.n) if privacy.trust == "local" else problem.shares / problem.records
    workers = _heaviest(record_weights)
    canaries_each = np.clip(problem.records[workers] // 2, 1, PER_WORKER)
    return np.repeat(workers, canaries_each)


def _heaviest(weights: NDArray[np.float64]) -> NDArray[np.int64]:
    """Return the places of the largest weights, which may differ by rounding errors."""
    return np.flatnonzero(weights >= weights.max() * (1 - 1e-9))
