"""Runs a mechanism on canaries, and collects the information that all its releases reveal about them.

A canary is a planted record or worker with the worst possible gradient. Each one has its own coordinate of the model.
Further coordinates have no canary, and so show the pure noise.
"""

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
from fedsim.tools.audit.canaries import Canaries, CanaryUnits

if TYPE_CHECKING:
    from fedsim.api.privacy import Privacy
    from fedsim.api.problem import Problem
    from fedsim.runtime.prepared import Prepared
    from fedsim.tools.audit.coalitions import Coalitions

MAX_CANARIES_PER_WORKER = 40
N_NOISE_COORDINATES = 40
DIFFERENCES = ("difference", "local")  # releases of clipped differences of gradients


class CanaryRun:
    """One run of the mechanism, in which each canary is present with probability 1/2. An observer sees every release.

    Args:
        noise_multipliers: by kind of release, the standard deviation of the noise divided by the sensitivity.
        group: `first` or `last`: the canaries are the first or last records of their workers; `all`: they are whole
            workers.
        coalitions: the observers of pairwise noise, or None for another trust.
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
        coalitions: Coalitions | None = None,
        silent: bool = False,
    ) -> None:
        from fedsim.engine.rounds.run import Rounds
        from fedsim.parallel.layout import Layout
        from fedsim.runtime.runners import matrices_of

        privacy = prepared.setting.privacy
        assert privacy is not None
        self._privacy = privacy

        # The neighbouring data set leaves an absent canary out, or replaces it by a record with the opposite gradient.
        self._coalitions = coalitions
        self._row_of_node = prepared.topology.position
        self._owners = _owners(prepared.problem, privacy, coalitions)
        self._owner_rows = prepared.topology.position[self._owners]
        n_canaries = len(self._owners)
        self.is_present = np.random.default_rng(seed).random(n_canaries) < (1.0 if silent else 0.5)
        factors = np.where(self.is_present, 1.0, -1.0 if privacy.relation == "replace_one" else 0.0)
        # The coordinates for pure noise have no gradient and no owner.
        self._problem = Canaries(
            prepared.problem.records,
            prepared.problem.shares,
            np.concatenate([factors, np.zeros(N_NOISE_COORDINATES)]),
            np.concatenate([self._owners, np.full(N_NOISE_COORDINATES, -1)]),
            at_end=group == "last",
        )

        self.tallies = {kind: Tally(np.zeros(n_canaries), np.zeros(n_canaries)) for kind in ("plain", "sampled")}
        self.reach: dict[str, float] = {}
        self.noises = NoiseStatistics()
        # Sums of the noise over all releases show whether it is correlated between rounds. Row 0 is for the server's
        # noise, and row 1 + r for that of the worker in row r.
        self._noise_sums = np.zeros((1 + prepared.topology.n, N_NOISE_COORDINATES))
        self._n_summed_releases = np.zeros(1 + prepared.topology.n, np.int64)

        layout = Layout(prepared.topology)
        self._guard = Guard(
            privacy, noise_multipliers, self._problem, layout, seed, secrets=coalitions and coalitions.secrets
        )
        if silent:
            self._guard.noise = ZeroNoise(layout, seed)
        self._guard.audit_callbacks.append(self._observe)
        algorithm: Any = prepared.algorithm
        if units := getattr(algorithm, "_units", None):
            algorithm = algorithm.derived(_units=CanaryUnits(units, self._problem.dim))
        x0 = torch.zeros(layout.rows, self._problem.dim, dtype=torch.float64)
        matrices = matrices_of(prepared.setting)
        runner = Rounds(algorithm, self._problem, layout, matrices, x0=x0, seed=seed, features=[self._guard])
        runner.start()
        runner.advance(rounds)

        assert self._guard.ledger is not None
        self.ledger = self._guard.ledger
        squared_sizes = N_NOISE_COORDINATES * np.square(self._n_summed_releases).sum()
        self.noises.round_totals += np.square(self._noise_sums).sum(), squared_sizes

    def _observe(self, request: Release | Perturb, released: NDArray[np.float64]) -> None:
        """Add one release, `released [rows, coordinates]`, to the statistics."""
        kind, rate, worker = request.charge.name, request.charge.rate, request.charge.worker
        multiplier = self._guard.multipliers[kind]
        n_canaries = len(self._owners)
        # Express each row in standard deviations of its claimed noise. A row without noise has no such unit.
        deviations = self._guard.deviations(request)
        values = released / np.where(deviations > 0, deviations, 1.0)[:, None]

        # A canary is in its owner's row if workers release their own rows, and otherwise in the sum, which is row 0.
        is_of_one_worker = isinstance(request, Perturb) and worker is not None
        has_local_trust = self._privacy.trust == "local"
        rows = self._owner_rows if is_of_one_worker or has_local_trust else 0
        is_released = self._owners == worker if is_of_one_worker else np.ones(n_canaries, bool)
        # With these signs, a canary's presence increases its value. Models change against the gradient.
        if kind in DIFFERENCES:
            signs = self._problem.sign.numpy()[:n_canaries]
        else:
            signs = -1.0 if kind == "model" else 1.0
        of_canaries = values[rows, np.arange(n_canaries)]
        pure_noise = values[:, n_canaries:]
        if self._coalitions:
            assert isinstance(request, Perturb)
            by_node = values[self._row_of_node]
            of_edges = self._guard.edge_normals(request, np.arange(len(self._coalitions.secrets.edges)))
            of_canaries = self._coalitions.evidence(by_node, of_edges, self._owners)
            pure_noise = self._coalitions.whitened(by_node[:, n_canaries:], of_edges[:, n_canaries:])
        evidence = (signs * of_canaries)[is_released]

        # A present canary shifts its value by the sensitivity, or `1 / multiplier` deviations, if it is in the sample.
        expected_shift = rate / multiplier
        tally = self.tallies["sampled" if rate < 1 else "plain"]
        tally.weighted_sum[is_released] += expected_shift * evidence
        tally.squared_weights[is_released] += expected_shift**2

        # Replacing a record by its opposite changes the release twice as much as leaving it out (`factor`).
        reach = float(np.abs(evidence).max(initial=0.0)) * self._privacy.factor * multiplier
        if math.isnan(reach):
            reach = math.inf  # `max` could drop a NaN, but the audit must fail.
        self.reach[kind] = max(self.reach.get(kind, 0.0), reach)

        # Every release can reveal the canaries, but only rows with noise enter the statistics of the noise.
        if not deviations.any():
            return
        noisy_rows = np.flatnonzero(deviations) if is_of_one_worker else np.arange(len(pure_noise))
        noise = pure_noise[noisy_rows]
        self.noises.add(kind, noise)
        sources = 1 + noisy_rows if isinstance(request, Perturb) or has_local_trust else noisy_rows
        self._noise_sums[sources] += noise
        self._n_summed_releases[sources] += 1


def _owners(problem: Problem, privacy: Privacy, coalitions: Coalitions | None) -> NDArray[np.int64]:
    """Return the worker that owns each canary. Canaries go where they have most influence."""
    if privacy.unit == "user":
        return _heaviest(problem.shares)
    # With local trust, each worker releases separately, so its weight in the mean does not matter.
    workers = _heaviest(np.ones(problem.n) if privacy.trust == "local" else problem.shares / problem.records)
    if coalitions:
        workers = coalitions.victims
    canaries_each = np.clip(problem.records[workers] // 2, 1, MAX_CANARIES_PER_WORKER)
    return np.repeat(workers, canaries_each)


def _heaviest(weights: NDArray[np.float64]) -> NDArray[np.int64]:
    """Return the places of the largest weights, which may differ by rounding errors."""
    return np.flatnonzero(weights >= weights.max() * (1 - 1e-9))


class ZeroNoise(Noise):
    """No noise, but the random samples of a seed. The releases then show how far the canaries change them."""

    def common_normal(self, purpose: str, step: int, count: int) -> NDArray[np.float64]:
        return np.zeros((1, count))

    def normal(self, purpose: str, step: int, count: int, nodes: NDArray[np.int64]) -> NDArray[np.float64]:
        return np.zeros((len(nodes), count))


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


class Estimate(NamedTuple):
    """A measured value with its standard error."""

    value: float
    standard_error: float


@dataclass
class NoiseStatistics:
    """Statistics of the pure noise, in units of the claimed noise. Each is a pair of totals, so that runs add up.

    Attributes:
        squares_by_kind: by kind of release, the sum of squares and the number of values.
        round_totals: totals of `(sum of a group)^2` and of `(size of a group)^2`, where a group has one coordinate of
            one source's noise in all releases.
        coordinate_totals: the same, where a group has all coordinates of one row of a release.
        worker_totals: sum of the products of consecutive workers' noise in one release, and number of products.
    """

    squares_by_kind: dict[str, NDArray[np.float64]] = field(default_factory=dict)
    round_totals: NDArray[np.float64] = field(default_factory=lambda: np.zeros(2))
    coordinate_totals: NDArray[np.float64] = field(default_factory=lambda: np.zeros(2))
    worker_totals: NDArray[np.float64] = field(default_factory=lambda: np.zeros(2))

    def add(self, kind: str, noise: NDArray[np.float64]) -> None:
        """Add the observed noise of one release, `noise [rows, coordinates]`, with one row or one for every worker."""
        squares = self.squares_by_kind.setdefault(kind, np.zeros(2))
        squares += np.square(noise).sum(), noise.size
        n_rows, row_length = noise.shape
        row_sums = noise.sum(axis=1)
        self.coordinate_totals += row_sums @ row_sums, n_rows * row_length**2
        products = noise[1:] * noise[:-1]
        self.worker_totals += products.sum(), products.size

    def __iadd__(self, other: NoiseStatistics) -> NoiseStatistics:
        for kind, squares in other.squares_by_kind.items():
            self.squares_by_kind[kind] = self.squares_by_kind.get(kind, 0.0) + squares
        self.round_totals += other.round_totals
        self.coordinate_totals += other.coordinate_totals
        self.worker_totals += other.worker_totals
        return self

    def deviations(self) -> dict[str, Estimate]:
        """Return the standard deviation by kind of release, which should be 1."""
        return {
            kind: Estimate(math.sqrt(square / n), standard_error=1 / math.sqrt(2 * n))
            for kind, (square, n) in self.squares_by_kind.items()
        }

    def correlations(self) -> dict[str, Estimate]:
        """Return measures of the noise's correlation between rounds, coordinates and workers, which should be 0."""
        total_square, n_values = sum(self.squares_by_kind.values(), np.zeros(2)).tolist()
        if not total_square:
            return {}

        # For independent noise, the square of a group's sum equals the sum of its squares on average, so the measure is
        # their ratio minus 1. The squared sum of k standard normal values has the variance 2 k^2, and `total_square` is
        # about `n_values`.
        correlations = {}
        for sources, totals in (("rounds", self.round_totals), ("coordinates", self.coordinate_totals)):
            squared_sums, squared_sizes = totals.tolist()
            correlations[sources] = Estimate(squared_sums / total_square - 1, math.sqrt(2 * squared_sizes) / n_values)

        sum_of_products, n_products = self.worker_totals.tolist()
        if n_products:
            covariance = sum_of_products / n_products
            variance = total_square / n_values
            correlations["workers"] = Estimate(covariance / variance, standard_error=n_products**-0.5)
        return correlations
