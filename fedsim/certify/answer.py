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
        """Return the result as text for the terminal. `file` is the file with the instance."""
        where = self._where(file)
        if self.speed is None and self.found is not None and self.found > 1:
            lines = [f"Diverges {self.about('some')}: grows by {_short(self.found)} a round{where}"]
        else:
            lines = [self._verdict_on_proof()]
            if self.found is not None:
                lines.append(f"Worst case found: {_short(self.found)}{where}")
        lines += [f"Certified: {text}" for text in self.advice]
        return "\n".join(lines)

    def _where(self, file: Path | None) -> str:
        """Return the end of a sentence that names the size of the slowest instance and its file, if there are any."""
        if self.instance is None:
            return ""
        written = f", written to {file}" if file else ""
        return f" on {self.instance['topology']['n']} nodes{written}"

    def _verdict_on_proof(self) -> str:
        """Return a sentence with the proved rate, or one that says that there is no certificate."""
        if self.speed is None:
            return (
                f"No certificate {self.about('every')}: no quadratic measure of the distance was found to shrink by"
                f" {float(SLOWEST):g}. The method may converge all the same"
            )
        proved = self.case.contraction(self.speed)
        return f"{proved[0].upper()}{proved[1:]}, {self.about('every')} (proved in exact arithmetic)"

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
        """Return the result as plain data for programs."""
        case = self.case
        return {
            "problems": case.problems,
            "networks": case.networks,
            "proved": None if self.speed is None else case.contraction(self.speed),
            "exact": case.rests,
            "speed": self.speed,
            "found": self.found,
            "advice": self.advice,
            "nodes": self.instance and self.instance["topology"]["n"],
            "file": file,
        }


def certify(case: Case) -> Answer:
    """Search for a proof and for the slowest instance."""
    speed = case.speed()
    slowest_rate = None
    instance = None
    if isinstance(case, RoundCase) and case.free:
        slowest_rate, instances = worst(case.claim, case.mean, case.rest)
        instance = _scenario(case, slowest_rate, instances.curvature[0], instances.mixing[0])
    if speed is None:
        return Answer(case, None, slowest_rate, instance, tuple(_certified_instead(case)))
    return Answer(case, float(speed), slowest_rate, instance, ())


def at_once(p: Prepared) -> Answer | None:
    """Return the certificate of a run's method, without a search for instances.

    The result is None if the method has no certificate, or if the search would take more than two seconds.
    """
    try:
        case = read(p)
    except InputError:
        return None
    if isinstance(case, RoundCase) and case.rest.next.shape[1] > QUICK:
        return None
    digits = DIGITS if isinstance(case, RoundCase) else 2  # proofs for asynchronous methods take ten times as long
    try:
        speed = fastest(case.needed(), digits=digits)
    except OverflowError:  # for example, if L is 1e300
        return None
    # Only the first memory was tried, so a failure does not show that there is no certificate.
    if speed is None and isinstance(case, RoundCase) and len(case.memories) > 1:
        return None
    return Answer(case, None if speed is None else float(speed))


def slope(p: Prepared) -> Guarantee | None:
    """Return the proved rate of a run's distance to the minimiser, for its figure. The prefactor is unknown."""
    answer = at_once(p)
    if answer is None or answer.speed is None or not answer.case.rests:
        return None
    if isinstance(answer.case, RoundCase):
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
