"""Results of `fedsim certify`: a proved convergence rate, an instance on which the method diverges, or neither."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.api.algorithm import Guarantee
from fedsim.certify.case import Case, RoundCase, read
from fedsim.certify.certificate import DIGITS, SLOWEST, fastest
from fedsim.certify.scenarios import quadratics
from fedsim.certify.tuning import halved_until_proved
from fedsim.certify.worst import worst
from fedsim.errors import InputError, Unsupported
from fedsim.files import writing

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared

MAX_QUICK_SIZE = 24  # number of states and inputs of a round up to which a certificate takes less than two seconds
TARGET_LOG_CHANGE = 20.0  # the instance runs until the distance has changed by the factor exp(20)


@dataclass(frozen=True)
class Answer:
    """The result for one method.

    Attributes:
        case: the method, with the problems and networks.
        speed: the proved speed (see `Case`), or None if there is no certificate.
        worst_growth: factor by which a round changes the distance to the fixed point on the slowest instance of the
            search. If it is above 1, the method diverges. None if there was no search.
        worst_scenario: this instance, as a scenario.
        advice: similar settings that have a certificate, if the method has none.
    """

    case: Case
    speed: float | None
    worst_growth: float | None = None
    worst_scenario: Mapping[str, Any] | None = None
    advice: tuple[str, ...] = ()

    def text(self, file: Path | None = None) -> str:
        """Return the verdict as text for the terminal, followed by any similar settings that do have a certificate.

        `file` is the file with the problem and the network on which the method is slowest.
        """
        where = ""
        if self.worst_scenario is not None:
            written = f", written to {file}" if file else ""
            where = f" on {self.worst_scenario['topology']['n']} nodes{written}"

        growth = self.worst_growth
        if growth is None:
            lines = [self._verdict_on_proof()]
        elif self.speed is None and growth > 1:
            lines = [f"Diverges {self.scope_text('some')}: grows by {_format_factor(growth)} a round{where}"]
        else:
            lines = [self._verdict_on_proof(), f"Worst case found: {_format_factor(growth)}{where}"]
        lines += [f"Certified: {alternative}" for alternative in self.advice]
        return "\n".join(lines)

    def _verdict_on_proof(self) -> str:
        """Return a sentence that says how fast the method provably converges, or that there is no certificate.

        A proof shows that a measure of the distance to the fixed point shrinks. The speed is the relative decrease per
        round, or per unit of time.
        """
        for_every_problem = self.scope_text("every")
        if self.speed is None:
            return (
                "No certificate of convergence was found. This is no error, and the method may still converge. fedsim"
                f" has looked for a quadratic measure that shrinks by {float(SLOWEST):g}, {for_every_problem}"
            )
        phrase = self.case.contraction(self.speed)  # such as "contracts by 0.99 a round"
        return f"{phrase[0].upper()}{phrase[1:]}, {for_every_problem} (proved in exact arithmetic)"

    def scope_text(self, which: str) -> str:
        """Return the problems, networks and starting points that the verdict is about, as a phrase.

        `which` is "every" or "some", and the phrase is "for WHICH problem and WHICH network, from ...".
        """
        networks = f" and {which} {self.case.networks}" if self.case.networks else ""
        start = "a common start" if self.case.prepared.setting.common_start else "starts that differ between nodes"
        return f"for {which} {self.case.problems}{networks}, from {start}"

    def as_dict(self, file: Path | None = None) -> dict[str, Any]:
        """Return the result as plain data for programs.

        The proved `speed` is 1 minus the contraction factor of a round, or the decay rate of an asynchronous method.
        """
        case = self.case
        proof_in_words = None if self.speed is None else case.contraction(self.speed)
        n_nodes_of_slowest_problem = None if self.worst_scenario is None else self.worst_scenario["topology"]["n"]
        return {
            "problems": case.problems,
            "networks": case.networks,
            "proved": proof_in_words,
            "exact": case.minimiser_is_fixed_point,
            "speed": self.speed,
            "found": self.worst_growth,
            "advice": self.advice,
            "nodes": n_nodes_of_slowest_problem,
            "file": file,
        }


def certify(case: Case) -> Answer:
    """Search for a proof of convergence, and for the problem and network on which the method is slowest.

    If there is no proof, the answer also suggests similar settings that have one.
    """
    speed = case.speed()  # searches for the proof

    # The search does not support methods that are asynchronous, use a Laplacian or compress messages.
    growth = scenario = None
    if isinstance(case, RoundCase) and case.supports_worst_search:
        growth, slowest = worst(case.assumptions, case.mean, case.disagreement)
        # `slowest` is a batch with one instance.
        scenario = _scenario_of_instance(case, growth, slowest.curvature[0], slowest.mixing[0])

    if speed is None:
        advice = tuple(_certified_instead(case))
        return Answer(case, speed=None, worst_growth=growth, worst_scenario=scenario, advice=advice)
    return Answer(case, speed=float(speed), worst_growth=growth, worst_scenario=scenario)


def try_quick_proof(p: Prepared) -> Answer | None:
    """Try quickly to prove the convergence of a run's method, without a search for its slowest problem.

    Returns:
        - An answer with a `speed`, if there is a proof.
        - An answer with `speed=None`, if there is none, and a full search has no other kind of proof to try.
        - None if the question stays open: the method is not supported, or the search would take too long.
    """
    if p.scenario.schedule["kind"] == "live":  # The rates of real clocks are unknown before the run.
        return None
    try:
        case = read(p)
    except InputError:  # certificates do not support this method or problem
        return None
    # The transition matrix of the nodes' disagreement has a column for each state and each input of a round.
    if isinstance(case, RoundCase) and case.disagreement.transition.shape[1] > MAX_QUICK_SIZE:
        return None

    # The speed of an asynchronous method gets fewer digits, because its proofs take ten times as long.
    digits = DIGITS if isinstance(case, RoundCase) else 2
    try:
        speed = fastest(case.proof_inequalities(), digits=digits)
    except OverflowError:  # for example, if L is 1e300
        return None
    if speed is not None:
        return Answer(case, speed=float(speed))

    # Only the first of `history_lengths` was tried. A full search may still find a proof that uses more past rounds.
    if isinstance(case, RoundCase) and len(case.history_lengths) > 1:
        return None
    return Answer(case, speed=None)


def slope(p: Prepared) -> Guarantee | None:
    """Return the proved rate at which a run's squared distance to the minimiser decreases, as a `Guarantee`.

    The distance is at most `C exp(-rate t)` for an unknown C, so only the slope in a log plot is known. The result is
    None if there is no quick proof, or if the minimiser is no fixed point of the method.
    """
    quick_proof = try_quick_proof(p)
    if quick_proof is None or quick_proof.speed is None:
        return None
    if not quick_proof.case.minimiser_is_fixed_point:
        return None
    if isinstance(quick_proof.case, RoundCase):
        contraction_per_round = 1 - quick_proof.speed
        rate = -2 * math.log(contraction_per_round)  # the factor 2 is for the square of the distance
    else:  # the speed of an asynchronous method is already this rate
        rate = quick_proof.speed
    # The prefactor 1 is a placeholder for C. An entry in `broken` marks the result as a slope, and not as a bound.
    return Guarantee("distance", rate, prefactor=1.0, source="fedsim certify", broken=("its prefactor is not known",))


def write(answer: Answer, file: Path) -> Path | None:
    """Write the problem and network on which the method is slowest to `file`, as a scenario, and return `file`.

    If the answer has no such instance, nothing is written, and the result is None.

    Raises:
        InputError: the file cannot be written.
    """
    import yaml

    if answer.worst_scenario is None:
        return None
    text = yaml.safe_dump(dict(answer.worst_scenario), sort_keys=False, default_flow_style=None, width=120)
    with writing(file):
        file.write_text(text, encoding="utf-8")
    return file


def _format_factor(factor: float) -> str:
    """Return a factor near 1 as text, with four significant digits of its distance from 1.

    For example, 0.99912347 gives "0.9991235", and 1.5 gives "1.5".
    """
    distance_from_one = max(abs(1 - factor), 1e-9)  # the logarithm needs a positive number
    place_of_first_digit = -math.floor(math.log10(distance_from_one))  # 4 for the distance 0.00087653
    n_decimals = max(place_of_first_digit, 0) + 3  # three more digits follow the first
    return f"{factor:.{n_decimals}f}".rstrip("0").rstrip(".")


def _scenario_of_instance(case: RoundCase, growth: float, curvatures: Any, mixing: Any) -> dict[str, Any]:
    """Return a scenario with this quadratic problem and mixing matrix, and enough rounds to show `growth`.

    `growth` is the factor by which a round changes the distance to the minimiser.
    """
    uses_mixing = "W" in case.assumptions.spectrum
    sections = quadratics(case.method, curvatures, mixing if uses_mixing else None)

    log_growth = math.log(max(growth, 1e-9))  # the growth may be 0
    log_change_per_round = max(abs(log_growth), 1e-3)  # limits the number of rounds for a growth near 1
    rounds = math.ceil(TARGET_LOG_CHANGE / log_change_per_round)

    verb = "grows" if growth > 1 else "contracts"
    claim = f"{case.name} {verb} by {_format_factor(growth)} a round here"
    return {"name": "worst", "claim": claim, **sections, "schedule": {"horizon": rounds}}


def _certified_instead(case: Case) -> Iterator[str]:
    """Yield similar settings that have a certificate: the lazy mixing matrix, or a smaller step size."""
    lazy_case = _with_lazy_mixing(case) if isinstance(case, RoundCase) else None
    if lazy_case is not None and (lazy_speed := lazy_case.speed()) is not None:
        yield f"{lazy_case.contraction(float(lazy_speed))} with mixing: {{lazy: true}}"
    for key in ("eta", "optimiser.step"):
        # A key that the method lacks raises an InputError. Most methods have only one of the two.
        with suppress(InputError):
            with_smaller_step, speed = halved_until_proved(case, key)
            if speed is not None:
                yield f"{with_smaller_step.contraction(float(speed))} with {key} = {with_smaller_step.value(key):.3g}"


def _with_lazy_mixing(case: RoundCase) -> RoundCase | None:
    """Return the case with `(I + W) / 2`, or None if it is not supported or W has no negative eigenvalue."""
    low, high = case.assumptions.spectrum.get("W", (0, 0))  # bounds of W's eigenvalues; a method may not use W
    if low >= 0:
        return None
    try:
        return case.with_eigenvalues((1 + low) / 2, (1 + high) / 2)
    except Unsupported:  # A compressed method may reach the minimiser only with the original eigenvalues.
        return None
