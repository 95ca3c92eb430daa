"""Runs a mechanism on canaries, and collects the information that all its releases reveal about them."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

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

MAX_CANARIES_PER_WORKER = 40
N_NOISE_COORDINATES = 40  # coordinates that no record changes
DIFFERENCES = ("difference", "local")  # releases of clipped differences of gradients


@dataclass
class Tally:
    """Sums over releases, per canary `[m]`: weight times the observed value in units of its noise, and weight squared.

    The weight is the change of a release by the canary, in the same units: the sampling rate divided by the multiplier.
    """

    weighted_sum: NDArray[np.float64]
    squared_weights: NDArray[np.float64]

    @classmethod
    def joined(cls, parts: Iterable[Tally]) -> Tally:
        """Combine the tallies of several runs."""
        tallies = list(parts)
        return cls(
            np.concatenate([tally.weighted_sum for tally in tallies]),
            np.concatenate([tally.squared_weights for tally in tallies]),
        )

    def add(self, is_released: NDArray[np.bool_], weight: float, values: NDArray[np.float64]) -> None:
        """Add one release that contains some of the canaries."""
        self.weighted_sum[is_released] += weight * values[is_released]
        self.squared_weights[is_released] += weight**2


def _empty_tally(n_canaries: int) -> Tally:
    """Return a tally to which no release has been added."""
    return Tally(weighted_sum=np.zeros(n_canaries), squared_weights=np.zeros(n_canaries))


class Estimate(NamedTuple):
    """A measured value with its standard error."""

    value: float
    standard_error: float


@dataclass
class NoiseStatistics:
    """Statistics of the noise in coordinates that no record changes, in units of the claimed noise.

    Attributes:
        squares_by_kind: by kind of release, sum of squares and number of values.
        round_totals: sum of squares of each coordinate's sum over all releases, and sum of squares of their numbers of
            terms.
        coordinate_totals: the same for each release's sum over all coordinates.
        worker_totals: sum of the products of two workers' noise in one release, and number of products.
    """

    squares_by_kind: dict[str, tuple[float, int]] = field(default_factory=dict)
    round_totals: tuple[float, int] = (0.0, 0)
    coordinate_totals: tuple[float, int] = (0.0, 0)
    worker_totals: tuple[float, int] = (0.0, 0)

    def add(self, kind: str, noise: NDArray[np.float64]) -> None:
        """Add the observed noise of one release, `noise [rows, coordinates]`, with one row or one for every worker."""
        self._add_to_variance(kind, sum_of_squares=float(np.square(noise).sum()), n_values=noise.size)
        self._add_to_coordinate_correlation(noise)
        if len(noise) > 1:
            self._add_to_worker_correlation(noise)

    def _add_to_variance(self, kind: str, sum_of_squares: float, n_values: int) -> None:
        """Add noise values to the sum of squares and the number of values of their kind of release."""
        self.squares_by_kind[kind] = _plus(self.squares_by_kind.get(kind, (0.0, 0)), (sum_of_squares, n_values))

    def _add_to_coordinate_correlation(self, noise: NDArray[np.float64]) -> None:
        """Add `noise [rows, coordinates]` to `coordinate_totals`, which measure the correlation of coordinates.

        They are two totals over all rows: of `(sum of the row)^2`, and of `(length of the row)^2`. `_excess_variance`
        computes its estimate from the first one, and the standard error from the second one.
        """
        n_rows, row_length = noise.shape
        row_sums = noise.sum(axis=1)
        total_of_squared_sums = float(row_sums @ row_sums)
        total_of_squared_lengths = n_rows * row_length**2
        self.coordinate_totals = _plus(self.coordinate_totals, (total_of_squared_sums, total_of_squared_lengths))

    def _add_to_worker_correlation(self, noise: NDArray[np.float64]) -> None:
        """Accumulate the products of the noise of consecutive workers (rows), and the number of these products."""
        products = noise[1:] * noise[:-1]
        self.worker_totals = _plus(self.worker_totals, (float(products.sum()), products.size))

    def __iadd__(self, other: NoiseStatistics) -> NoiseStatistics:
        """Pool the noise statistics of another run with these."""
        for kind, (sum_of_squares, n_values) in other.squares_by_kind.items():
            self._add_to_variance(kind, sum_of_squares, n_values)
        # Each correlation is estimated from a pair of sums over all releases, so the pairs of two runs add up.
        self.round_totals = _plus(self.round_totals, other.round_totals)
        self.coordinate_totals = _plus(self.coordinate_totals, other.coordinate_totals)
        self.worker_totals = _plus(self.worker_totals, other.worker_totals)
        return self

    def deviations(self) -> dict[str, Estimate]:
        """Return the standard deviation by kind of release, which should be 1, with its standard error."""
        return {
            kind: Estimate(math.sqrt(square / n), standard_error=1 / math.sqrt(2 * n))
            for kind, (square, n) in self.squares_by_kind.items()
        }

    def correlations(self) -> dict[str, Estimate]:
        """Return measures of the noise's correlation between rounds, coordinates and workers, with standard errors.

        Each is near 0 for independent noise. For rounds and coordinates, it says by which fraction the variance of a
        sum over all rounds, or over all coordinates, exceeds that of independent noise.
        """
        squares_and_counts = self.squares_by_kind.values()  # of the noise values in each kind of release
        total_square = sum(square for square, _ in squares_and_counts)
        n_values = sum(count for _, count in squares_and_counts)
        if not total_square:
            return {}
        correlations = {
            "rounds": _excess_variance(self.round_totals, total_square, n_values),
            "coordinates": _excess_variance(self.coordinate_totals, total_square, n_values),
        }
        sum_of_products, n_products = self.worker_totals  # products of the noise of two workers in the same release
        if n_products:
            covariance = sum_of_products / n_products
            variance = total_square / n_values
            correlations["workers"] = Estimate(covariance / variance, standard_error=n_products**-0.5)
        return correlations


def _excess_variance(group_totals: tuple[float, int], total_square: float, n_values: int) -> Estimate:
    """Measure how much noise values are correlated within groups. The result is near 0 for independent noise.

    If the values are independent, the square of a group's sum equals the sum of its squares on average. The result is
    the ratio of the two, minus 1.

    Args:
        group_totals: two totals over all groups: of `(sum of the group's values)^2`, and of `(size of the group)^2`.
        total_square: the sum of the squares of all values.
        n_values: the number of all values.
    """
    total_of_squared_sums, total_of_squared_sizes = group_totals
    ratio = total_of_squared_sums / total_square
    # The standard error is that for correct noise, whose values are independent and standard normal. The squared sum
    # of a group of k values then has the variance 2 k^2, and the denominator `total_square` is about `n_values`.
    variance_of_numerator = 2 * total_of_squared_sizes
    return Estimate(ratio - 1, standard_error=math.sqrt(variance_of_numerator) / n_values)


def _plus(one: tuple[float, int], other: tuple[float, int]) -> tuple[float, int]:
    return one[0] + other[0], one[1] + other[1]


class ZeroNoise(Noise):
    """No noise, but the random samples of a seed. The releases then show how far the canaries change them."""

    def common_normal(self, purpose: str, step: int, count: int) -> NDArray[np.float64]:
        return np.zeros((1, count))

    def normal(self, purpose: str, step: int, count: int, nodes: NDArray[np.int64]) -> NDArray[np.float64]:
        return np.zeros((len(nodes), count))


class CanaryRun:
    """One run of the mechanism, in which each canary is present or absent at random. An observer sees every release.

    Args:
        group: `first` or `last`: the canaries are the first or last records of their workers; `all`: they are whole
            workers.
        silent: whether no noise is added, and all canaries are present.

    Attributes:
        is_present: `[m]`, which canaries are present.
        tallies: tallies of releases without sampling (`plain`), and with it (`sampled`).
        reach: by kind of release, the largest change by a canary, relative to the sensitivity for which the noise was
            computed.
        noises: noise in coordinates that no record changes.
        ledger: ledger of all releases.
    """

    def __init__(
        self,
        prepared: Prepared,
        noise_multipliers: dict[str, float],
        group: str,
        seed: int,
        rounds: int,
        silent: bool = False,
    ) -> None:
        """Run the algorithm on planted records (canaries), and observe all its noisy releases.

        `group` makes the canaries the `first` or `last` records of their workers, or whole workers (`all`). Each canary
        is present with probability 1/2. With `silent`, all are present and no noise is added.
        """
        from fedsim.parallel.layout import Layout

        privacy = prepared.setting.privacy
        assert privacy is not None
        self._has_local_trust = privacy.trust == "local"
        self._noise_multipliers = noise_multipliers  # by kind of release, the noise's deviation over the sensitivity
        self._neighbour_factor = privacy.factor  # 2 if a neighbouring data set replaces a record, 1 if it omits it
        self._plant_canaries(prepared, privacy, group, seed, probability_of_presence=1.0 if silent else 0.5)
        layout = Layout(prepared.topology)
        self._guard = self._observed_guard(privacy, layout, seed, silent)
        self._start_statistics(n_workers=prepared.topology.n)

        self._run_rounds(prepared.algorithm, layout, seed, rounds)  # Each release is added to the statistics.

        assert self._guard.ledger is not None
        self.ledger = self._guard.ledger
        self._store_round_totals()

    def _plant_canaries(
        self, prepared: Prepared, privacy: Privacy, group: str, seed: int, probability_of_presence: float
    ) -> None:
        """Assign the test records (canaries) to workers, draw which are present, and build the problem with them."""
        self._owners = _owners(prepared, privacy)  # the worker that holds each canary
        self._owner_rows = prepared.topology.position[self._owners]  # the row of each canary's worker
        self._n_canaries = len(self._owners)
        self.is_present = np.random.default_rng(seed).random(self._n_canaries) < probability_of_presence
        self._problem = self._canary_problem(prepared, privacy, group)

    def _observed_guard(self, privacy: Privacy, layout: Any, seed: int, silent: bool) -> Guard:
        """Return the guard, which adds the noise to each release, and then passes the release to `_record_release`.

        With `silent`, its noise is 0.
        """
        guard = Guard(privacy, self._noise_multipliers, self._problem, layout, seed)
        if silent:
            guard.noise = ZeroNoise(layout, seed)
        guard.audit_callbacks.append(self._record_release)
        return guard

    def _start_statistics(self, n_workers: int) -> None:
        """Create the empty statistics to which `_record_release` adds each release."""
        # A tally sums the evidence on the canaries. Releases without sampling ("plain") are tallied separately.
        self.tallies = {kind: _empty_tally(self._n_canaries) for kind in ("plain", "sampled")}
        # By kind of release, this is the largest change by one canary, divided by the sensitivity.
        self.reach: dict[str, float] = {}
        # The noise is measured in `N_NOISE_COORDINATES` extra coordinates, which have no canary.
        self.noises = NoiseStatistics()
        # Running sums of that noise over all releases show whether it is correlated between rounds. Row 0 is for the
        # server's noise, and the other rows are for the workers' noise.
        self._noise_sums = np.zeros((1 + n_workers, N_NOISE_COORDINATES))
        self._n_summed_releases = np.zeros(1 + n_workers, np.int64)

    def _run_rounds(self, algorithm: Any, layout: Any, seed: int, rounds: int) -> None:
        """Run the algorithm on the problem with the planted records, starting at 0."""
        from fedsim.engine.rounds.run import Rounds

        x0 = torch.zeros(layout.rows, self._problem.dim, dtype=torch.float64)
        runner = Rounds(algorithm, self._problem, layout, matrices={}, x0=x0, seed=seed, features=[self._guard])
        runner.start()
        runner.advance(rounds)

    def _store_round_totals(self) -> None:
        """Store `noises.round_totals`, which measure the correlation of the noise between rounds.

        Each entry of `_noise_sums [sources, coordinates]` sums the noise of the server or a worker over its releases.
        The two totals run over all these entries: one of `(the sum)^2`, and one of `(its number of terms)^2`.
        """
        total_of_squared_sums = float(np.square(self._noise_sums).sum())
        n_terms = np.broadcast_to(self._n_summed_releases[:, None], self._noise_sums.shape)  # for each entry
        total_of_squared_n_terms = int(np.square(n_terms).sum())
        self.noises.round_totals = total_of_squared_sums, total_of_squared_n_terms

    def _canary_problem(self, prepared: Prepared, privacy: Privacy, group: str) -> Canaries:
        """Return a problem with a coordinate for each planted record (canary), and further ones for pure noise.

        Privacy compares two neighbouring data sets: one has the canary, and the other leaves it out or replaces it by a
        record with the opposite gradient. With `group="last"`, the canaries are the last records of their workers.
        """
        factor_if_absent = -1.0 if privacy.relation == "replace_one" else 0.0
        canary_factors = np.where(self.is_present, 1.0, factor_if_absent)
        # The coordinates for pure noise have no gradient and no owner.
        gradient_factors = np.concatenate([canary_factors, np.zeros(N_NOISE_COORDINATES)])
        owners = np.concatenate([self._owners, np.full(N_NOISE_COORDINATES, -1)])
        return Canaries(
            prepared.problem.records, prepared.problem.shares, gradient_factors, owners, at_end=group == "last"
        )

    def _record_release(self, request: Release | Perturb, released: NDArray[np.float64]) -> None:
        """Add one noisy release, `released [rows, coordinates]`, to the statistics.

        The first `_n_canaries` columns each belong to one planted record (canary). The remaining columns hold only
        noise.
        """
        deviations = self._guard.deviations(request)  # the standard deviation of the claimed noise in each row
        # Express each row in standard deviations of its noise. A row without noise has no such unit, and is kept.
        divisors = np.where(deviations > 0, deviations, 1.0)
        scaled = released / divisors[:, None]
        # Every release can reveal the canaries, but only one with noise can enter the statistics of the noise.
        self._tally_canaries(request, scaled)
        if not deviations.any():
            return
        if _is_of_one_worker(request):
            noisy_rows = np.flatnonzero(deviations)  # Only this worker's row has noise.
        else:
            noisy_rows = np.arange(len(released))
        pure_noise = scaled[noisy_rows, self._n_canaries :]
        self._tally_noise(request, noisy_rows, pure_noise)

    def _tally_canaries(self, request: Release | Perturb, values: NDArray[np.float64]) -> None:
        """Record what one release, a noisy output of the algorithm, reveals about each planted record (canary).

        `values [rows, coordinates]` is the release in standard deviations of its noise. The evidence is summed
        separately for releases with and without sampling. The largest influence of a canary is updated, too.
        """
        kind = request.charge.name
        sampling_rate = request.charge.rate
        is_in_release, row_of_canary = self._locate_canaries(request)  # one entry for each canary
        column_of_canary = np.arange(self._n_canaries)
        # With these signs, a canary's presence increases its value.
        signed_values = self._canary_signs(kind) * values[row_of_canary, column_of_canary]
        # A canary's presence shifts its value by the sensitivity, which is `1 / noise multiplier` standard deviations.
        # This only happens if the canary is in the sample, which has the probability `sampling_rate`.
        expected_shift = sampling_rate / self._noise_multipliers[kind]
        tally = self.tallies["sampled" if sampling_rate < 1 else "plain"]
        tally.add(is_in_release, expected_shift, signed_values)
        self._update_largest_influence(kind, signed_values[is_in_release])

    def _locate_canaries(self, request: Release | Perturb) -> tuple[NDArray[np.bool_], NDArray[np.int64]]:
        """Return for each planted record whether a release contains it, and the row of the release in which to look."""
        if _is_of_one_worker(request):
            return self._owners == request.charge.worker, self._owner_rows
        all_are_released = np.ones(self._n_canaries, bool)
        if self._has_local_trust:
            return all_are_released, self._owner_rows  # Each worker adds its own noise, and releases its own row.
        return all_are_released, np.zeros_like(self._owner_rows)  # Only the sum is released, as row 0.

    def _canary_signs(self, kind: str) -> Any:
        """Return the sign with which a planted record (canary) enters this kind of release, if the record is present.

        In a release of differences of gradients, each canary has its own sign, and the result is an array. Otherwise,
        it is one number for all.
        """
        if kind in DIFFERENCES:
            return self._problem.sign.numpy()[: self._n_canaries]
        # Models change in the direction opposite to the gradient.
        return -1.0 if kind == "model" else 1.0

    def _update_largest_influence(self, kind: str, changes: NDArray[np.float64]) -> None:
        """Update `reach[kind]`: the largest change of a release by one record, as a multiple of its sensitivity.

        `changes` has the change by each planted record, in standard deviations of the noise.
        """
        largest = float(np.abs(changes).max(initial=0.0))
        # Replacing a record by its opposite changes the release twice as much as leaving it out. The factor is 2 or 1.
        change_in_deviations = largest * self._neighbour_factor
        sensitivities_per_deviation = self._noise_multipliers[kind]  # This is the definition of the noise multiplier.
        change_in_sensitivities = change_in_deviations * sensitivities_per_deviation
        if math.isnan(change_in_sensitivities):
            change_in_sensitivities = math.inf  # `max` could drop a NaN, but the audit must fail.
        self.reach[kind] = max(self.reach.get(kind, 0.0), change_in_sensitivities)

    def _tally_noise(self, request: Release | Perturb, rows: NDArray[np.int64], noise: NDArray[np.float64]) -> None:
        """Add the noise of one release to the statistics `noises`, and to the running sums `_noise_sums`.

        Args:
            request: the request for the release.
            rows: the rows of the workers that have added noise, or `[0]` if the server has added it.
            noise: `[rows, coordinates]`, the release in the coordinates without a canary, where it is pure noise.
        """
        self.noises.add(request.charge.name, noise)
        # The running sums have one row for each source of noise: 0 for the server, and 1 + r for the worker in row r.
        is_from_workers = isinstance(request, Perturb) or self._has_local_trust
        sources = 1 + rows if is_from_workers else rows
        self._noise_sums[sources] += noise
        self._n_summed_releases[sources] += 1


def _is_of_one_worker(request: Release | Perturb) -> bool:
    return isinstance(request, Perturb) and request.charge.worker is not None


def _owners(prepared: Prepared, privacy: Privacy) -> NDArray[np.int64]:
    """Return for each planted record (canary) the worker that owns it. Canaries go where they have most influence."""
    problem = prepared.problem
    if privacy.unit == "user":
        # A canary is a whole worker, whose influence is its share: its weight in the mean of all workers.
        return _heaviest(problem.shares)
    # With local trust, each worker releases separately, so its weight in the mean does not matter.
    record_weights = np.ones(problem.n) if privacy.trust == "local" else problem.shares / problem.records
    workers = _heaviest(record_weights)
    # A worker gets half as many canaries as it has records, but at least one and at most `MAX_CANARIES_PER_WORKER`.
    canaries_each = np.clip(problem.records[workers] // 2, 1, MAX_CANARIES_PER_WORKER)
    return np.repeat(workers, canaries_each)


def _heaviest(weights: NDArray[np.float64]) -> NDArray[np.int64]:
    """Return the places of the largest weights, which may differ by rounding errors."""
    return np.flatnonzero(weights >= weights.max() * (1 - 1e-9))
