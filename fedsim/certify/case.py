"""The method of a certificate, and the problems and networks for which it holds."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from fractions import Fraction
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from fedsim.api.algorithm import DynamicsAlgorithm, SyncAlgorithm
from fedsim.api.frozen import field_values
from fedsim.api.problem import gradient_noise_of
from fedsim.certify import events
from fedsim.certify.certificate import DIGITS, SLOWEST, Inequalities, fastest
from fedsim.certify.decomposition import ExactRecursion, Interval, rests_at_optimum, split
from fedsim.certify.exact import as_simple_fraction, intended_fraction
from fedsim.certify.recursion import Recursion, extract
from fedsim.certify.rounds import Assumptions, RoundInequalities
from fedsim.components.factory import build
from fedsim.errors import InputError, Unsupported
from fedsim.runtime.pacing import pacing_warnings, slowdown
from fedsim.runtime.prepared import Prepared
from fedsim.scenario.overrides import override
from fedsim.topology.spectral import laplacian

# The function `V` of a proof can include past rounds, but the inequalities grow with the square of the inputs.
MAX_INPUTS_CHEAP_PAST = 6  # inputs per round above which a proof without past rounds is tried first
MAX_INPUTS_WITH_PAST = 8  # inputs per round above which past rounds are left out, as a proof would take five seconds


@dataclass(frozen=True, eq=False)
class Case(ABC):
    """A prepared run for which a certificate can be searched.

    For synchronous methods, the speed is `1 - rate`, where `rate` is the factor by which a round reduces the distance
    to the fixed point. For asynchronous methods, the expected squared distance decreases as `exp(-speed t)`.
    """

    prepared: Prepared

    @abstractmethod
    def proof_inequalities(self) -> Inequalities:
        """Return the inequalities of a proof."""

    @property
    @abstractmethod
    def problems(self) -> str:
        """The problems for which the certificate holds, as text."""

    @property
    @abstractmethod
    def networks(self) -> str:
        """The networks for which the certificate holds, as text. Empty for a server."""

    @abstractmethod
    def contraction(self, speed: float) -> str:
        """Return the meaning of a speed, as text."""

    @property
    def minimiser_is_fixed_point(self) -> bool:
        """Whether the minimiser is a fixed point of the method."""
        return True

    @property
    def method(self) -> dict[str, Any]:
        """The `algorithm` section of the scenario, with the actual number for each `auto`."""
        as_written = self.prepared.scenario.make_algorithm()
        written_values = field_values(as_written)
        resolved_values = field_values(self.prepared.algorithm)
        keys = [field.name for field in fields(as_written) if field.init]  # type: ignore[arg-type]
        numbers_for_auto = {key: resolved_values[key] for key in keys if written_values[key] == "auto"}
        return {**self.prepared.scenario.algorithm, **numbers_for_auto}

    @property
    def name(self) -> str:
        """The name of the scenario's variant, or else of the method."""
        return self.prepared.scenario.variant or str(self.prepared.scenario.algorithm["kind"])

    def value(self, key: str) -> float:
        """Return a numeric parameter of the method, such as the step size.

        Raises:
            InputError: the parameter does not exist or is not a number.
        """
        value: Any = self.method
        for part in key.split("."):
            value = value.get(part) if isinstance(value, Mapping) else None
        if isinstance(value, bool) or not isinstance(value, float | int):
            raise InputError(
                f"certify: {self.name} has no numeric parameter {key!r}. Use one of {', '.join(self.method)}"
            )
        return float(value)

    def speed(self, above: Fraction = SLOWEST, digits: int = DIGITS) -> Fraction | None:
        """Return the largest proved speed, or None if no speed of at least `above` has a proof."""
        return fastest(self.proof_inequalities(), above, digits)

    def with_parameter(self, key: str, value: float) -> Self:
        """Return a copy of this case in which the method's parameter `key` has another value.

        The assumptions about the problems and the networks stay the same.

        Raises:
            InputError: the value is outside the range of the parameter.
        """
        p = self.prepared
        sections = dict(p.scenario.sections)
        override(sections, f"algorithm.{key}", value)
        try:
            components = {
                **p.scenario.components,
                "algorithm": build("algorithm", sections["algorithm"], p.scenario.base),
            }
            scenario = replace(p.scenario, sections=sections, components=components)
            # The run needs a copy with a number for each `auto`. Step sizes are constant, so one round is enough.
            n_rounds = 1
            algorithm = scenario.make_algorithm().scheduled(n_rounds, p.setting)
        except ValueError as error:
            raise InputError(f"certify: {key} = {value:g}: {error}") from None
        return self.with_run(replace(p, scenario=scenario, algorithm=algorithm))

    @abstractmethod
    def with_run(self, p: Prepared) -> Self:
        """Return the case for another run, with the same problems and networks."""


@dataclass(frozen=True, eq=False)
class RoundCase(Case):
    """The case of a synchronous method, split into the mean of the nodes and their disagreement."""

    assumptions: Assumptions
    mean: ExactRecursion
    disagreement: ExactRecursion

    @classmethod
    def of(cls, p: Prepared, changing: bool = False) -> RoundCase:
        """Return the case of a run. With `changing`, the mixing matrix may change in every round.

        Raises:
            Unsupported: the method has no certificate.
        """
        return cls._from_recursions(p, *_recursions_and_spectrum(p), changing=changing)

    @classmethod
    def _from_recursions(
        cls, p: Prepared, first_rounds: Recursion, later_round: Recursion, spectrum: dict[str, Interval], changing: bool
    ) -> RoundCase:
        """Return the case of the run p, for all networks whose eigenvalues lie within `spectrum`.

        Args:
            first_rounds: linear recursion that leads from x0 through the first rounds, which may differ from the rest.
            later_round: linear recursion of each round after them.
            changing: whether the mixing matrix W may change in every round.
        """
        # A proof treats the mean of the nodes and their deviations from it separately, each with its own recursion.
        mean, disagreement = split(first_rounds, later_round, spectrum)
        if changing:
            # `tied_pairs` lists states of which one is always W times the other. This only holds for a constant W.
            disagreement = replace(disagreement, tied_pairs=())
        minimiser_is_fixed_point = rests_at_optimum(mean, disagreement, spectrum, matrices_may_change=changing)

        if _has_compressor(later_round) and not minimiser_is_fixed_point:
            raise Unsupported(
                f"certify: {p.algorithm.called} does not converge to the minimiser, so the error of a "
                "compressor is unbounded. Use compress: identity"
            )
        L, mu = _exact_L_and_mu(p)
        assumptions = Assumptions(L, mu, spectrum, changing, minimiser_is_fixed_point)
        return cls(p, assumptions, mean, disagreement)

    def proof_inequalities(self) -> RoundInequalities:
        """Return the inequalities for the first of the `history_lengths`, which are the quickest to solve."""
        return self._inequalities_with_past(self.history_lengths[0])

    def _inequalities_with_past(self, rounds: int) -> RoundInequalities:
        return RoundInequalities.of(self.assumptions, self.mean, self.disagreement, rounds)

    @property
    def history_lengths(self) -> tuple[int, ...]:
        """The numbers of past rounds that a proof may use, in the order in which they are tried.

        Past rounds give stronger proofs, but take longer the more inputs (gradients, messages) a round has.
        """
        n_inputs = self.disagreement.n_inputs
        if n_inputs <= MAX_INPUTS_CHEAP_PAST:  # A past round is cheap.
            return (1,)
        if n_inputs <= MAX_INPUTS_WITH_PAST:  # A past round is slow, so it is the second attempt.
            return (0, 1)
        return (0,)

    def speed(self, above: Fraction = SLOWEST, digits: int = DIGITS) -> Fraction | None:
        """Return the largest proved speed, or None. A round multiplies the distance to the fixed point by `1 - speed`.

        The result comes from the first of the `history_lengths` that gives a proof.

        Args:
            above: smallest speed for which a proof is searched.
            digits: number of significant digits of the result.
        """
        for n_past_rounds in self.history_lengths:
            speed = fastest(self._inequalities_with_past(n_past_rounds), above, digits)
            if speed is not None:
                return speed
        return None

    def contraction(self, speed: float) -> str:
        """Return a speed in words. After k rounds, the distance to the fixed point is at most C (1 - speed)^k.

        The proof shrinks a quadratic measure in every round. The distance itself may grow in single rounds.
        """
        if self.minimiser_is_fixed_point:
            caveat = ""
        else:
            caveat = " to a neighbourhood of the minimiser (if the nodes have different data)"
        return f"contracts by {1 - speed:.10g} a round in the long run{caveat}"

    @property
    def minimiser_is_fixed_point(self) -> bool:
        return self.assumptions.minimiser_is_fixed_point

    @property
    def supports_worst_search(self) -> bool:
        """Whether the search for the slowest instance supports the method: it has no Laplacian and no compressor."""
        compresses = _has_compressor(self.disagreement)
        return "laplacian" not in self.assumptions.spectrum and not compresses

    @property
    def problems(self) -> str:
        """A description of the problems, and of the compressors, for which the certificate holds.

        A compressor "keeps delta" if its squared error is at most `1 - delta` times the squared message.
        """
        compression_errors = [operator for operator in self.mean.operators if operator.kind == "error"]
        problem = _describe_problem(self.assumptions.L, self.assumptions.mu)
        if not compression_errors:
            return problem
        worst_delta = min(error.delta for error in compression_errors)
        return f"{problem}, messages that keep delta = {float(worst_delta):.4g} in the mean square"

    @property
    def networks(self) -> str:
        """A description of the networks for which the certificate holds. Empty for a server.

        It gives the eigenvalues of the Laplacian if the run uses one, and otherwise those of the mixing matrix W.
        """
        spectrum = self.assumptions.spectrum
        if not spectrum:
            return ""
        changes = ", which may change every round" if self.assumptions.changing else ""
        if "laplacian" not in spectrum:
            return f"network with {_describe_eigenvalues(*spectrum['W'])}{changes}"
        span = _describe_eigenvalues(*spectrum["laplacian"])
        # In a regular graph, the step sizes may depend on the number of neighbours.
        degrees = set(_degrees(self.prepared).tolist())
        regularity = f" of a graph whose nodes have {degrees.pop()} neighbours" if len(degrees) == 1 else ""
        return f"Laplacian with {span}{regularity}{changes}"

    def with_run(self, p: Prepared) -> RoundCase:
        # Keep the eigenvalues of this case. They can differ from those of the run's graph, as after `with_gap`.
        return self._rebuilt(p, self.assumptions.spectrum)

    def with_eigenvalues(self, low: Fraction, high: Fraction) -> RoundCase:
        """Return the case for mixing matrices whose eigenvalues, apart from that of the mean, lie in `[low, high]`."""
        return self._rebuilt(self.prepared, {**self.assumptions.spectrum, "W": (low, high)})

    def _rebuilt(self, p: Prepared, spectrum: dict[str, Interval]) -> RoundCase:
        """Return a new case for the run p, with the eigenvalue intervals `spectrum` instead of those of its graph.

        Replacing the intervals in `assumptions` would not be enough, because `disagreement` can depend on them too. If
        an interval has `low == high`, `_from_recursions` replaces that matrix by this number.
        """
        first_rounds, later_round, _ = _recursions_and_spectrum(p)
        return self._from_recursions(p, first_rounds, later_round, spectrum, self.assumptions.changing)


@dataclass(frozen=True, eq=False)
class EventCase(Case):
    """The case of an asynchronous method."""

    inequalities: events.EventInequalities

    def proof_inequalities(self) -> events.EventInequalities:
        return self.inequalities

    @classmethod
    def of(cls, p: Prepared) -> EventCase:
        """Return the case of an asynchronous run, with the inequalities that a proof of its convergence must satisfy.

        Raises:
            Unsupported: the method has no certificate.
        """
        assert isinstance(p.algorithm, DynamicsAlgorithm)
        where = f"certify: {p.algorithm.called}"
        if p.algorithm.declared_batch is not None:
            raise Unsupported(f"{where}: certificates need full gradients. Remove batch")
        L, mu = _exact_L_and_mu(p)
        try:
            coefficients = p.algorithm.dynamics(p.setting)
            coefficients = replace(coefficients, flow=coefficients.flow / slowdown(p))
            # A proof needs two tables of coefficients: for the mean of the nodes, and for their deviations from it.
            mean, disagreement = events.split(coefficients, p.setting.common_start)
            gradient_rate = _gradient_rate(p)
        except Unsupported as error:
            raise Unsupported(f"{where}: {error}") from None
        except OverflowError:
            raise Unsupported(f"{where}: its coefficients are too large to compute with") from None
        return cls(p, events.EventInequalities(_event_network(p, L, mu, gradient_rate), mean, disagreement))

    @property
    def problems(self) -> str:
        return _describe_problem(self.inequalities.network.L, self.inequalities.network.mu)

    @property
    def networks(self) -> str:
        """A description of the networks for which the certificate holds.

        chi1 is `1 / lambda_2` of the rates' Laplacian, and chi2 is half the largest effective resistance of an edge.
        """
        network = self.inequalities.network
        n_nodes = 1 / network.one_over_n  # an exact fraction, which prints as a whole number
        # A Laplacian's eigenvalues are at most twice the largest total rate of a node. `eigenvalue_bound` is that
        # limit, so half of it is the rate of the busiest node.
        busiest_rate = float(network.eigenvalue_bound) / 2
        clocks = ""
        if network.gradient_rate != 1 or self.prepared.scenario.schedule["kind"] != "poisson":
            clocks = f", on Poisson clocks with gradients at the rate {float(network.gradient_rate):.6g}"
        return (
            f"network of {n_nodes} nodes with chi1 <= {float(network.chi1):.6g}, chi2 <= {float(network.chi2):.6g}"
            f" and at most {busiest_rate:.6g} exchanges of a node per unit of time{clocks}"
        )

    def contraction(self, speed: float) -> str:
        return f"contracts as exp(-{speed:.6g} t) in the expected squared distance"

    def with_run(self, p: Prepared) -> EventCase:
        return EventCase.of(p)


def read(p: Prepared, changing: bool = False) -> Case:
    """Return the case of a prepared run.

    Args:
        p: the run.
        changing: whether the mixing matrix may change in every round, within the same range of eigenvalues.

    Raises:
        InputError: the method has no certificate, or the constants L and mu of the problem are unknown.
    """
    if p.problem._has_node_terms:
        raise Unsupported(
            "certify: certificates assume one common term, but each node has its own. Use another problem"
        )
    p.setting.require("certify", "L", "mu")
    if p.setting.is_mu_estimated:
        raise Unsupported(
            "certify: mu is only an estimate, because the penalty leaves out the intercept. Use an l2 term with"
            " problem.penalise_bias: true"
        )
    if getattr(p.algorithm, "_has_nu_of_mean", False):
        raise Unsupported("certify: nu follows from the mean objective, which has no proof. Set algorithm.nu: theorem4")
    if p.algorithm.varying:
        steps = ", ".join(p.algorithm.varying)
        raise Unsupported(f"certify: algorithm.{steps} changes during the run. Give one number")
    if p.setting.adversary is not None:
        raise Unsupported("certify: Byzantine nodes do not follow the method. Remove adversary")
    if p.scenario.imperfect_channel:
        raise Unsupported("certify: certificates assume that all messages arrive unchanged. Remove channel")
    if gradient_noise_of(p.problem):
        raise Unsupported("certify: certificates need exact gradients. Remove problem.gradient_noise")
    if p.problem.weak_convexity:
        raise Unsupported("certify: problem.composite is not convex. Certificates need a convex term")
    if changing and p.setting.mixing is None:
        raise InputError("certify: this method has no mixing matrix. Remove --changing")
    if isinstance(p.algorithm, SyncAlgorithm):
        return RoundCase.of(p, changing)
    if isinstance(p.algorithm, DynamicsAlgorithm):
        return EventCase.of(p)
    raise Unsupported(
        f"certify: {p.algorithm.called}: only asynchronous methods with a table of coefficients "
        "(DynamicsAlgorithm) can be certified"
    )


def _recursions_and_spectrum(p: Prepared) -> tuple[Recursion, Recursion, dict[str, tuple[Fraction, Fraction]]]:
    """Return the recursions of a run's first and later rounds, and the eigenvalue interval of each of its matrices."""
    float_intervals = {}
    if p.setting.mixing is not None:
        p.setting.require("certify", "symmetric mixing")
        float_intervals["W"] = p.setting.mixing_eigenvalues
    # Only the recursion shows whether the method uses the Laplacian.
    first_rounds, later_round = _recursions(p)
    if any(operator.kind == "laplacian" for operator in later_round.operators):
        float_intervals["laplacian"] = p.setting.laplacian_eigenvalues
    spectrum = {name: (_rounded_down(low), _rounded_up(high)) for name, (low, high) in float_intervals.items()}
    return first_rounds, later_round, spectrum


def _recursions(p: Prepared) -> tuple[Recursion, Recursion]:
    """Return the linear recursions of a synchronous run: of its first rounds together, and of each later round."""
    assert isinstance(p.algorithm, SyncAlgorithm)
    # All nodes must follow the same recursion. Checking one node for each number of neighbours is enough.
    _, one_node_per_degree = np.unique(_degrees(p), return_index=True)
    return extract(
        p.algorithm, p.problem, other_nodes=one_node_per_degree.tolist(), common_start=p.setting.common_start
    )


def _has_compressor(recursion: Recursion | ExactRecursion) -> bool:
    """Return whether a recursion contains the error of a compressor."""
    return any(operator.kind == "error" for operator in recursion.operators)


def _gradient_rate(p: Prepared) -> Fraction:
    """Return the gradients of a node per unit of time for which a proof covers the run; see `api/speeds.py`.

    Raises:
        Unsupported: the nodes have no common rate, even with their weights.
    """
    if p.pacing is None:  # The clocks are real, so the proof states its assumption.
        return Fraction(1)
    if p.pacing.common_rate is None:
        raise Unsupported("its nodes have unequal speeds, which certificates only cover with equalise_speeds")
    if p.platform and p.platform.churn:
        raise Unsupported("absent nodes have no constant rates, which certificates need. Remove cluster.churn")
    if p.platform and (warnings := pacing_warnings(p)):
        raise Unsupported(warnings[0])
    return intended_fraction(p.pacing.common_rate / slowdown(p))


def _event_network(p: Prepared, L: Fraction, mu: Fraction, gradient_rate: Fraction) -> events.Network:
    """Return the constants of an asynchronous run as fractions, with those of the rates rounded up."""
    slower = slowdown(p)
    # Twice the largest exchange rate of a node bounds the eigenvalues of the rates' Laplacian.
    largest_eigenvalue_bound = 2 * float(laplacian(p.topology, p.setting.rates).diagonal().max()) / slower
    share_of_one_node = Fraction(1, p.topology.n)
    return events.Network(
        L=L,
        # The inequalities divide by L - mu. With a smaller mu, they also hold for the original functions.
        mu=min(mu, L * Fraction(999, 1000)),
        one_over_n=share_of_one_node,
        chi1=_rounded_up(p.setting.chi1 * slower),  # 1 over the Laplacian's smallest positive eigenvalue
        chi2=_rounded_up(p.setting.chi2 * slower),  # half the largest effective resistance of an edge
        eigenvalue_bound=_rounded_up(largest_eigenvalue_bound),
        gradient_rate=gradient_rate,
    )


def _rounded_down(value: float) -> Fraction:
    """Return a lower bound of a computed value, as a fraction."""
    return _rounded_outwards(value, side=-1)


def _rounded_up(value: float) -> Fraction:
    """Return an upper bound of a computed value, as a fraction."""
    return _rounded_outwards(value, side=1)


def _degrees(p: Prepared) -> NDArray[np.int64]:
    """Return the number of neighbours of each node."""
    return np.bincount(p.setting.edges.ravel(), minlength=p.setting.n)


def _exact_L_and_mu(p: Prepared) -> tuple[Fraction, Fraction]:
    """Return L and mu of a run as fractions."""
    assert p.setting.L is not None
    assert p.setting.mu is not None
    return intended_fraction(p.setting.L), intended_fraction(p.setting.mu)


def _describe_problem(L: Fraction, mu: Fraction) -> str:
    return f"problem with L = {float(L):.6g} and mu = {float(mu):.6g}"


def _describe_eigenvalues(low: Fraction, high: Fraction) -> str:
    if low == -high:
        return f"|eigenvalues| <= {float(high):.6g}"
    return f"eigenvalues in [{float(low):.6g}, {float(high):.6g}]"


def _rounded_outwards(eigenvalue: float, side: int) -> Fraction:
    """Return a lower (`side=-1`) or an upper (`side=1`) bound of an eigenvalue, as a fraction.

    Simple fractions such as 1/3 are exact. Other values are moved outwards by 1e-9, to include rounding errors.
    """
    simple_fraction = as_simple_fraction(eigenvalue)
    if simple_fraction is not None:
        return simple_fraction
    return Fraction(round(eigenvalue * 10**9) + side, 10**9)
