"""Runs a mechanism on canaries, and collects the information that all its releases reveal about them."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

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
        """Add the observed noise of one release, `heard [rows, coordinates]`, with one row or one for every worker.

        Each statistic is a pair of a sum and a count, and `_plus` adds such pairs.
        """
        sum_of_squares = float(np.square(heard).sum())
        self.power[kind] = _plus(self.power.get(kind, (0.0, 0)), (sum_of_squares, heard.size))

        # Correlated coordinates change the variance of a row's sum. The standard error needs its squared length.
        n_rows, n_coordinates = heard.shape
        row_sums = heard.sum(axis=1)
        self.coordinates = _plus(self.coordinates, (float(row_sums @ row_sums), n_rows * n_coordinates**2))
        if n_rows > 1:
            neighbour_products = heard[1:] * heard[:-1]
            self.workers = _plus(self.workers, (float(neighbour_products.sum()), neighbour_products.size))

    def __iadd__(self, other: Noises) -> Noises:
        """Add the statistics of another run. Each is a pair of a sum and a count, which are added separately."""
        for kind, squares_and_count in other.power.items():
            self.power[kind] = _plus(self.power.get(kind, (0.0, 0)), squares_and_count)
        self.rounds = _plus(self.rounds, other.rounds)
        self.coordinates = _plus(self.coordinates, other.coordinates)
        self.workers = _plus(self.workers, other.workers)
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
        for name, (squared_sums, squared_lengths) in (("rounds", self.rounds), ("coordinates", self.coordinates)):
            # The square of a sum of k independent standard normal values has the variance 2 k^2.
            standard_error = math.sqrt(2 * squared_lengths) / n_values
            correlations[name] = squared_sums / total_square - 1, standard_error
        sum_of_products, n_products = self.workers
        if n_products:
            covariance = sum_of_products / n_products
            variance = total_square / n_values
            correlations["workers"] = covariance / variance, n_products**-0.5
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
        """Run the algorithm of the prepared run `p` on planted records (canaries), and observe all its releases.

        `z` has the noise multiplier of each kind of release. `group` makes the canaries the `first` or `last` records
        of their workers, or whole workers (`all`). A canary on the upper side is present, and any other is left out or
        replaced. The problem has `UNUSED` further coordinates, which only show the noise.
        """
        from fedsim.engine.rounds.run import Rounds
        from fedsim.parallel.layout import Layout

        privacy = p.setting.privacy
        assert privacy is not None
        self._owners = _owners(p, privacy)
        self._has_local_trust = privacy.trust == "local"
        self._noise_multipliers = z
        self._n_canaries = len(self._owners)
        self._sensitivity_factor = privacy.factor
        # Each canary is on the upper side with probability 1/2. A run without noise measures all on the upper side.
        self.upper = np.random.default_rng(seed).random(self._n_canaries) < (1.0 if silent else 0.5)
        self._problem = self._canary_problem(p, privacy, group)
        layout = Layout(p.topology)
        self._guard = Guard(privacy, z, self._problem, layout, seed)
        if silent:
            self._guard.noise = Silent(layout, seed)
        self._guard.taps.append(self._listen)
        self._owner_rows = p.topology.position[self._owners]
        self.tallies = {
            kind: Tally(np.zeros(self._n_canaries), np.zeros(self._n_canaries)) for kind in ("plain", "sampled")
        }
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
        # The correlation between rounds is estimated from the squared sums of the noise, and their squared lengths.
        squared_sums = float(np.square(self._sums).sum())
        squared_lengths = UNUSED * int(self._terms @ self._terms)
        self.noises.rounds = squared_sums, squared_lengths

    def _canary_problem(self, p: Prepared, privacy: Privacy, group: str) -> Canaries:
        """Return a problem with a coordinate for each planted record (canary), and `UNUSED` more for pure noise.

        A canary's side is the factor of its gradient, which is +1 for those in `self.upper`. The further coordinates
        belong to no worker (-1). In the group "last", the canaries are the last records of their workers.
        """
        # The lower side is the opposite gradient if a record is replaced, and no gradient if it is left out.
        lower_side = -1.0 if privacy.relation == "replace_one" else 0.0
        sides = np.concatenate([np.where(self.upper, 1.0, lower_side), np.zeros(UNUSED)])
        owners = np.concatenate([self._owners, np.full(UNUSED, -1)])
        return Canaries(p.problem.records, p.problem.shares, sides, owners, at_end=group == "last")

    def _listen(self, request: Release | Perturb, seen: NDArray[np.float64]) -> None:
        """Add one release, `seen [rows, coordinates]`, to the statistics of the canaries and of the noise."""
        deviations = self._guard.deviations(request)  # the standard deviation of the claimed noise in each row
        divisors = np.where(deviations > 0, deviations, 1.0)
        in_noise_units = seen / divisors[:, None]
        self._tally_canaries(request, in_noise_units)
        if deviations.any():
            # If only one worker releases, the rows of the others have no noise.
            rows = np.flatnonzero(deviations) if _is_of_one_worker(request) else np.arange(len(seen))
            # The coordinates behind the canaries contain only noise.
            self._tally_noise(request, rows, in_noise_units[rows, self._n_canaries :])

    def _tally_canaries(self, request: Release | Perturb, values: NDArray[np.float64]) -> None:
        """Add what one release reveals about each planted record (canary) to the tallies.

        `values [rows, coordinates]` is the release in units of its noise. Each canary's value is signed so that the
        canary's presence increases it.
        """
        charge = request.charge
        if _is_of_one_worker(request):
            is_released = self._owners == charge.worker
            rows = self._owner_rows
        else:
            is_released = np.ones(self._n_canaries, bool)
            # Without local trust, a common release has only row 0.
            rows = self._owner_rows if self._has_local_trust else np.zeros_like(self._owner_rows)
        # Canary k is at coordinate k of row `rows[k]`.
        signed_values = self._canary_signs(charge.name) * values[rows, np.arange(self._n_canaries)]
        tally = self.tallies["sampled" if charge.rate < 1 else "plain"]
        # On average over the sampling, a canary shifts its value by this many standard deviations.
        expected_shift = charge.rate / self._noise_multipliers[charge.name]
        tally.add(is_released, expected_shift, signed_values)
        self._update_reach(charge.name, signed_values[is_released])

    def _canary_signs(self, kind: str) -> Any:
        """Return the sign with which a planted record (canary) enters this kind of release, if the record is present.

        In a release of differences of gradients, each canary has its own sign, and the result is an array. Otherwise,
        it is one number for all.
        """
        if kind in DIFFERENCES:
            return self._problem.sign.numpy()[: self._n_canaries]
        # Models change in the direction opposite to the gradient.
        return -1.0 if kind == "model" else 1.0

    def _update_reach(self, kind: str, changes: NDArray[np.float64]) -> None:
        """Update `reach[kind]`: the largest change of a release by one record, as a multiple of its sensitivity.

        `changes` has the change by each planted record, in standard deviations of the noise.
        """
        largest = float(np.abs(changes).max(initial=0.0))
        # The two factors convert standard deviations into multiples of the most that one record may contribute.
        relative_change = largest * self._sensitivity_factor * self._noise_multipliers[kind]
        if math.isnan(relative_change):
            relative_change = math.inf
        self.reach[kind] = max(self.reach.get(kind, 0.0), relative_change)

    def _tally_noise(self, request: Release | Perturb, rows: NDArray[np.int64], noise: NDArray[np.float64]) -> None:
        """Add the noise of a release to the statistics, and to the sums over all releases.

        `noise` has the coordinates that no record changes, for the given `rows` of the release. These are the rows of
        workers if each adds its own noise, and otherwise the server's single row 0.
        """
        self.noises.add(request.charge.name, noise)
        # Row 0 of the sums belongs to the server, and the later ones to the workers.
        is_from_workers = isinstance(request, Perturb) or self._has_local_trust
        first_sum_row = 1 if is_from_workers else 0
        sum_rows = first_sum_row + rows
        self._sums[sum_rows] += noise
        self._terms[sum_rows] += 1


def _is_of_one_worker(request: Release | Perturb) -> bool:
    return isinstance(request, Perturb) and request.charge.worker is not None


def _owners(p: Prepared, privacy: Privacy) -> NDArray[np.int64]:
    """Return for each planted test record (canary) the worker that owns it.

    Canaries go where they have the most influence. If users are protected, each worker with the largest share is one
    canary. Otherwise, the workers whose records have the largest weight get several.
    """
    problem = p.problem
    if privacy.unit == "user":
        return _heaviest(problem.shares)
    # With local trust, each worker releases separately, so its weight in the mean does not matter.
    record_weights = np.ones(problem.n) if privacy.trust == "local" else problem.shares / problem.records
    workers = _heaviest(record_weights)
    # Canaries take the first or the last half of a worker's records, but at least one and at most `PER_WORKER`.
    canaries_each = np.clip(problem.records[workers] // 2, 1, PER_WORKER)
    return np.repeat(workers, canaries_each)


def _heaviest(weights: NDArray[np.float64]) -> NDArray[np.int64]:
    """Return the places of the largest weights, which may differ by rounding errors."""
    return np.flatnonzero(weights >= weights.max() * (1 - 1e-9))
