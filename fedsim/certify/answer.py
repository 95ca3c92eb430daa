"""Results of `fedsim certify`: a proved convergence rate, an instance on which the method diverges, or neither."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.api.algorithm import Guarantee
from fedsim.certify.case import Case, RoundCase, read
from fedsim.certify.certificate import DIGITS, SLOWEST, fastest
from fedsim.certify.scenarios import quadratics
from fedsim.certify.tuning import shortened
from fedsim.certify.worst import worst
from fedsim.errors import InputError
from fedsim.files import writing

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared

QUICK = 24  # number of states and inputs of a round up to which a certificate takes less than two seconds
ENOUGH = 20.0  # the instance runs until the distance has changed by the factor exp(20)


@dataclass(frozen=True)
class Answer:
    """The result for one method.

    Attributes:
        case: the method, with the problems and networks.
        speed: the proved speed (see `Case`), or None if there is no certificate.
        found: factor by which a round changes the distance to the fixed point on the slowest instance of the search. If
            it is above 1, the method diverges. None if there was no search.
        instance: this instance, as a scenario.
        advice: similar settings that have a certificate, if the method has none.
    """

    case: Case
    speed: float | None
    found: float | None = None
    instance: Mapping[str, Any] | None = None
    advice: tuple[str, ...] = ()

    def text(self, file: Path | None = None) -> str:
        """Return the result as text for the terminal. `file` is the file with the slowest instance.

        The text ends with the `advice`: similar settings that do have a certificate.
        """
        where = self._where(file)
        has_proof = self.speed is not None
        worst_growth = self.found  # factor by which a round changes the distance on the slowest instance
        if not has_proof and worst_growth is not None and worst_growth > 1:
            for_some_problem = self.about("some")
            lines = [f"Diverges {for_some_problem}: grows by {_short(worst_growth)} a round{where}"]
        else:
            lines = [self._verdict_on_proof()]
            if worst_growth is not None:
                lines.append(f"Worst case found: {_short(worst_growth)}{where}")
        lines += [f"Certified: {text}" for text in self.advice]
        return "\n".join(lines)

    def _where(self, file: Path | None) -> str:
        """Return the end of a sentence that names the size of the slowest instance and its file, if there are any."""
        if self.instance is None:
            return ""
        written = f", written to {file}" if file else ""
        return f" on {self.instance['topology']['n']} nodes{written}"

    def _verdict_on_proof(self) -> str:
        """Return a sentence that says how fast the method provably converges, or that there is no certificate.

        `speed` is None if no proof was found, even for `SLOWEST`, the smallest speed that the search tries.
        """
        for_every_problem = self.about("every")
        if self.speed is None:
            return (
                f"No certificate {for_every_problem}: no quadratic measure of the distance was found to shrink by"
                f" {float(SLOWEST):g}. The method may converge all the same"
            )
        speed_in_words = self.case.contraction(self.speed)
        return f"{speed_in_words[0].upper()}{speed_in_words[1:]}, {for_every_problem} (proved in exact arithmetic)"

    def about(self, which: str) -> str:
        """Return a description of the problems, networks and starting points: `for every ...` or `for some ...`."""
        if self.case.networks:
            networks = f" and {which} {self.case.networks}"
        else:
            networks = ""
        if self.case.prepared.setting.common_start:
            start = "a common start"
        else:
            start = "starts that differ between nodes"
        return f"for {which} {self.case.problems}{networks}, from {start}"

    def as_dict(self, file: Path | None = None) -> dict[str, Any]:
        """Return the result as plain data for programs.

        `proved` is the proved speed in words. `exact` says whether the minimiser is a fixed point of the method.
        `found` is the factor by which a round changes the distance on the slowest instance, and `nodes` is the size of
        that instance.
        """
        case = self.case
        return {
            "problems": case.problems,
            "networks": case.networks,
            "proved": None if self.speed is None else case.contraction(self.speed),
            "exact": case.rests,
            "speed": self.speed,
            "found": self.found,
            "advice": self.advice,
            "nodes": None if self.instance is None else self.instance["topology"]["n"],
            "file": file,
        }


def certify(case: Case) -> Answer:
    """Search for a proof of convergence, and for the problem and network on which the method is slowest.

    The second search needs a synchronous method without a Laplacian and a compressor (`case.free`). It takes the
    allowed problems and networks (`claim`), and the recursions of the nodes' mean and of their disagreement (`rest`).
    """
    proved_speed = case.speed()
    worst_growth = None  # factor by which a round changes the distance on the slowest instance
    worst_scenario = None
    if isinstance(case, RoundCase) and case.free:
        worst_growth, batch_of_one = worst(case.claim, case.mean, case.rest)
        worst_scenario = _scenario(case, worst_growth, batch_of_one.curvature[0], batch_of_one.mixing[0])
    if proved_speed is None:
        advice = tuple(_certified_instead(case))
        return Answer(case, speed=None, found=worst_growth, instance=worst_scenario, advice=advice)
    return Answer(case, speed=float(proved_speed), found=worst_growth, instance=worst_scenario)


def at_once(p: Prepared) -> Answer | None:
    """Try quickly to prove the convergence of a run's method, without a search for its slowest problem.

    Return None if the question stays open: certificates do not support the method, or the search would take more than
    two seconds. If a complete search finds no proof, return an answer whose `speed` is None.
    """
    try:
        case = read(p)
    except InputError:
        return None
    if isinstance(case, RoundCase):
        n_states_and_inputs = case.rest.next.shape[1]
        if n_states_and_inputs > QUICK:
            return None
    digits = DIGITS if isinstance(case, RoundCase) else 2  # proofs for asynchronous methods take ten times as long
    try:
        inequalities = case.needed()
        speed = fastest(inequalities, digits=digits)
    except OverflowError:  # for example, if L is 1e300
        return None
    # `memories` lists how many past rounds a proof may use. Only the first number was tried, so another may succeed.
    if speed is None and isinstance(case, RoundCase) and len(case.memories) > 1:
        return None
    return Answer(case, None if speed is None else float(speed))


def slope(p: Prepared) -> Guarantee | None:
    """Return the proved slope of a run's distance to the minimiser in a log plot, as a `Guarantee`.

    The prefactor is unknown. Return None if there is no quick proof, or if the minimiser is no fixed point of the
    method (`case.rests` is False). The squared distance decreases as `exp(-rate t)`.
    """
    answer = at_once(p)
    if answer is None or answer.speed is None or not answer.case.rests:
        return None
    if isinstance(answer.case, RoundCase):
        # A round multiplies the distance by 1 - speed. The factor 2 is for its square.
        rate = -2 * math.log(1 - answer.speed)
    else:
        rate = answer.speed
    return Guarantee("distance", rate, 1.0, "fedsim certify", ("its prefactor is not known",))


def write(answer: Answer, file: Path) -> Path | None:
    """Write the instance to a scenario file, if there is one.

    Raises:
        InputError: the file cannot be written.
    """
    import yaml

    if answer.instance is None:
        return None
    text = yaml.safe_dump(dict(answer.instance), sort_keys=False, default_flow_style=None, width=120)
    with writing(file):
        file.write_text(text, encoding="utf-8")
    return file


def _short(rate: float) -> str:
    """Return a rate as text, with four significant digits of its distance from 1."""
    digits = 3 - math.floor(math.log10(max(abs(1 - rate), 1e-9)))
    return f"{rate:.{max(digits, 3)}f}".rstrip("0").rstrip(".")


def _scenario(case: RoundCase, rate: float, curvatures: Any, mixing: Any) -> dict[str, Any]:
    """Return an instance as a scenario with enough rounds to show its rate."""
    sections = quadratics(case.method, curvatures, mixing if "W" in case.claim.spectrum else None)
    # The bounds keep the horizon finite for rates near 0 and near 1.
    change_per_round = max(abs(math.log(max(rate, 1e-9))), 1e-3)
    rounds = math.ceil(ENOUGH / change_per_round)
    verb = "grows" if rate > 1 else "contracts"
    claim = f"{case.name} {verb} by {_short(rate)} a round here"
    return {"name": "worst", "claim": claim, **sections, "schedule": {"horizon": rounds}}


def _certified_instead(case: Case) -> Iterator[str]:
    """Yield similar settings that have a certificate: the lazy mixing matrix, or a smaller step size."""
    lazy_speed = _speed_with_lazy_mixing(case) if isinstance(case, RoundCase) else None
    if lazy_speed is not None:
        yield f"{case.contraction(float(lazy_speed))} with mixing: {{lazy: true}}"
    for key in ("eta", "optimiser.step"):
        # Most methods have only one of these keys.
        with suppress(InputError):
            shorter, speed = shortened(case, key)
            if speed is not None:
                yield f"{case.contraction(float(speed))} with {key} = {shorter.value(key):.3g}"


def _speed_with_lazy_mixing(case: RoundCase) -> Fraction | None:
    """Return the proved speed with `(I + W) / 2`, or None if there is no proof or W has no negative eigenvalue."""
    low, high = case.claim.spectrum.get("W", (0, 0))
    if low >= 0:
        return None
    spectrum = {**case.claim.spectrum, "W": ((1 + low) / 2, (1 + high) / 2)}
    lazy_case = replace(case, claim=replace(case.claim, spectrum=spectrum))
    return lazy_case.speed()
