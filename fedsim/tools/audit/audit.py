"""An attack on the mechanism of a private run, which tests its privacy guarantee.

The audit runs the algorithm with the multipliers, weights, clipping and noise of the run on canaries: records (or
workers) with the worst possible gradient. For each canary, an observer of all releases computes the log-likelihood
ratio of the two neighbouring data sets. The fraction of correct decisions gives a lower bound of epsilon, and the
distance between the two cases gives an estimate of mu.

Other tests are more sensitive. Without noise, the audit measures exactly how far a canary changes every kind of
release. This must not exceed the sensitivity for which the noise was computed. The same is tested for records of the
run's data, with the problem's own gradients and clipping. Coordinates that no record changes contain only noise. They
show its size by kind of release, and whether it is independent between rounds, coordinates and workers. Finally, the
accountant's epsilon is compared with simulated losses.
"""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.api.privacy import Planned
from fedsim.errors import InputError
from fedsim.privacy.bounds import certified_epsilon, separation, simulated_delta
from fedsim.privacy.ledger import FILE, Ledger, read
from fedsim.privacy.noise_multipliers import multipliers
from fedsim.tools.audit.observer import Noises, Play, Tally
from fedsim.tools.audit.record_influence import reach_of_own_records

if TYPE_CHECKING:
    from fedsim.api.privacy import Privacy
    from fedsim.runtime.prepared import Prepared

ERROR, LEAST_SLACK = 0.05, 0.05
# Tolerance for records of the run's data. Single precision sums up thousands of records before the audit takes the
# difference of one.
OWN_SLACK = 0.01
# Delta at which a simulation can check the accountant, and the largest number of random numbers for it.
DELTA, DRAWS = 1e-3, 4e7


@dataclass(frozen=True)
class Verdict:
    """Result of an audit.

    Attributes:
        claimed: epsilon of the releases, computed by the accountant.
        certified: lower bound of epsilon with 95 % confidence.
        mu_claimed, mu_measured: mu of the releases without sampling (nan if there are none).
        shift_claimed, shift_measured: mean change of the sampled releases by one record, in standard deviations of
            their noise, averaged over the sampling (nan if there are none).
        trials: number of canaries.
        delta: delta of both epsilons.
        broken: description of all errors, or None.
        reach: largest change by a canary, relative to the sensitivity for which the noise was computed, by kind of
            release. It should be at most 1.
        own_reach: the same for records of the run's data. It is empty if whole workers are protected.
        noise: measured standard deviation relative to the claimed one, by kind of release. It should be 1.
        correlation: correlation of the noise between rounds, coordinates and, if each worker adds noise, workers. It
            should be 0.
    """

    claimed: float
    certified: float
    mu_claimed: float
    mu_measured: float
    shift_claimed: float
    shift_measured: float
    trials: int
    delta: float
    broken: str | None
    reach: dict[str, float] = field(default_factory=dict)
    own_reach: dict[str, float] = field(default_factory=dict)
    noise: dict[str, float] = field(default_factory=dict)
    correlation: dict[str, float] = field(default_factory=dict)

    def text(self) -> str:
        """Return the verdict as lines for a terminal."""
        lines = [
            f"claimed    epsilon <= {self.claimed:.6g} at delta = {self.delta:g}",
            f"certified  epsilon >= {self.certified:.6g} with {100 - 100 * ERROR:g} % confidence, {self.trials} trials",
        ]
        if math.isfinite(self.mu_measured):
            lines.append(f"measured   mu = {self.mu_measured:.4g}, claimed {self.mu_claimed:.4g}")
        if math.isfinite(self.shift_measured):
            lines.append(f"sampled    shift = {self.shift_measured:.4g}, claimed {self.shift_claimed:.4g}")
        lines += [
            f"reach      {_listed(self.reach)} (change by one canary / sensitivity that the noise covers; at most 1)",
            *([f"data       {_listed(self.own_reach)} (the same for records of the data)"] if self.own_reach else []),
            f"noise      {_listed(self.noise)} (measured / claimed; should be 1)",
            f"correlated {_listed(self.correlation)} (correlation of the noise; should be 0)",
        ]
        return "\n".join([*lines, f"BROKEN     {self.broken}" if self.broken else "nothing contradicts the claim"])


def audit_run(folder: Path, trials: int = 10_000, seed: int = 0) -> Verdict:
    """Audit the run in `folder`, using its scenario and its ledger, and write `audit.json` there.

    Raises:
        InputError: the folder does not contain a private run.
    """
    from fedsim.parallel.machine import prepare as prepare_machine
    from fedsim.results.folder import to_json, write_whole
    from fedsim.results.ownership import saved_scenario
    from fedsim.results.result import Result
    from fedsim.runtime.build import prepare

    result = Result(folder)
    if not (folder / FILE).is_file() or "privacy" not in result.facts:
        raise InputError(f"{folder}: this run has no privacy guarantee. Give the folder of a single run with a ledger")
    prepare_machine()
    p = prepare(saved_scenario(result))
    header, entries = read((folder / FILE).read_text(encoding="utf-8"))
    ledger = Ledger(header["delta"], header["relation"], header["exposure"])
    ledger.write(entries)
    verdict = audit(p, trials, seed, rounds=1 + max((entry.round for entry in entries), default=-1))
    ledger_error = _ledger_error(p, ledger, result.facts["privacy"]["epsilon"])
    verdict = replace(verdict, claimed=ledger.epsilon(), broken=verdict.broken or ledger_error)
    if verdict.certified > verdict.claimed and not verdict.broken:
        verdict = replace(verdict, broken="certified epsilon above the ledger's")
    write_whole(folder / "audit.json", to_json(asdict(verdict)) + "\n")
    return verdict


def _ledger_error(p: Prepared, ledger: Ledger, reported: float) -> str | None:
    """Return the first error in the ledger, or None."""
    from fedsim.runtime.run_features import guard_of

    guard = guard_of(p)
    plan = {kind.name: kind for kind in _plan(p)}
    assert guard is not None
    assert guard.ledger is not None
    for entry in ledger.entries:
        if entry.release not in plan:
            return f"round {entry.round}: the ledger has a release {entry.release!r}, which the mechanism does not make"
        z = guard.multipliers[entry.release]
        rate = plan[entry.release].rate
        if abs(entry.z / z - 1) > 1e-9 or entry.rate != rate:
            return (
                f"round {entry.round}: the ledger contains noise {entry.z:g} at rate {entry.rate:g}, but the mechanism"
                f" uses {z:g} at {rate:g}"
            )
    if not np.array_equal(ledger.exposure, guard.ledger.exposure):
        return "the weights of records in the ledger differ from those of the mechanism"
    if not math.isclose(reported, ledger.epsilon(), rel_tol=1e-6):
        return f"the run reports epsilon {reported:g}, but its ledger adds up to {ledger.epsilon():g}"
    return None


def _plan(p: Prepared) -> tuple[Planned, ...]:
    return p.algorithm.plan(p.setting)  # type: ignore[attr-defined] - prepare refuses others under a privacy section


def audit(p: Prepared, trials: int = 10_000, seed: int = 0, rounds: int | None = None) -> Verdict:
    """Attack the mechanism of a prepared run with about `trials` canaries, over `rounds` (default: its schedule).

    A canary is a planted record with the worst possible gradient, or a whole worker if the guarantee protects users.
    The first and the last records of every worker are attacked separately, because code that works in chunks may treat
    them differently. The worse result counts. If records are protected, the influence of real records is measured, too.
    """
    privacy = p.setting.privacy
    rounds = p.setting.rounds if rounds is None else rounds
    if privacy is None or not rounds:
        raise InputError("audit: the run released nothing under a privacy section, so there is no guarantee to test")
    noise_multipliers = multipliers(privacy, _plan(p))
    protects_workers = privacy.unit == "user"
    groups = ("all",) if protects_workers else ("first", "last")
    attacks = [_attack(p, noise_multipliers, group, trials // len(groups), seed, rounds) for group in groups]
    influence_of_real_records = {} if protects_workers else reach_of_own_records(p, noise_multipliers, rounds, seed)
    return _verdict(attacks, influence_of_real_records, privacy, seed)


def _verdict(attacks: list[_Attack], own_reach: dict[str, float], privacy: Privacy, seed: int) -> Verdict:
    """Return the worst measurements of the attacks, with everything in them that contradicts the claim.

    A reach is the largest change of a release by one record, relative to the sensitivity that the noise covers. `reach`
    is that of the planted records (canaries), and `own_reach` that of real records of the data. `mu` and `shift` are
    the distances between the two neighbouring cases, in releases without sampling ("plain") and with it.
    """
    claimed = attacks[0].ledger.epsilon()
    # The attacks share the probability `ERROR` that the certified bound is wrong.
    error = ERROR / len(attacks)
    # An attack's statistic guesses which case each canary is in, and `upper` has the truth.
    certified = max(certified_epsilon(attack.statistic, attack.upper, privacy.delta, error) for attack in attacks)
    mu = _largest_distance(attacks, "plain")
    shift = _largest_distance(attacks, "sampled")
    reach = {kind: max(attack.reach[kind] for attack in attacks) for kind in attacks[0].reach}
    noises = Noises()
    for attack in attacks:
        noises += attack.noises

    findings = [
        *_sensitivity_findings(reach, "record", slack=1e-6),
        *_sensitivity_findings(own_reach, "record of the data", OWN_SLACK),
        *_noise_size_findings(noises),
        *_correlation_findings(noises),
        *_accounting_findings(attacks[0].ledger, privacy, seed),
    ]
    if certified > claimed:
        findings.append(f"epsilon is at least {certified:.4g}, more than the claimed {claimed:.4g}")
    findings += [*_distance_findings("mu", mu), *_distance_findings("the shift of sampled releases", shift)]
    return Verdict(
        claimed=claimed,
        certified=certified,
        mu_claimed=mu.claimed,
        mu_measured=mu.measured,
        shift_claimed=shift.claimed,
        shift_measured=shift.measured,
        trials=sum(len(attack.upper) for attack in attacks),
        delta=privacy.delta,
        broken="; ".join(findings) or None,
        reach=reach,
        own_reach=own_reach,
        noise={kind: size for kind, (size, _) in noises.deviations().items()},
        correlation={of: value for of, (value, _) in noises.correlations().items()},
    )


def _largest_distance(attacks: list[_Attack], kind: str) -> _Distance:
    return max((_distance(attack, kind) for attack in attacks), key=lambda distance: distance.measured)


def _sensitivity_findings(reach: dict[str, float], what: str, slack: float) -> list[str]:
    """Return a finding for each kind of release that one record changes by more than its sensitivity."""
    # With `not`, NaN is a finding, too.
    return [
        f"one {what} changes a {kind} by {most:.4g} times the sensitivity that its noise covers"
        for kind, most in reach.items()
        if not most <= 1 + slack
    ]


def _accounting_findings(ledger: Ledger, privacy: Privacy, seed: int) -> list[str]:
    """Compare the accountant's epsilon with simulated losses, and with the privacy guarantee."""
    if privacy.epsilon is not None and ledger.epsilon() > privacy.epsilon * (1 + 1e-6):
        return [f"the schedule uses epsilon {ledger.epsilon():.4g}, but privacy.epsilon is {privacy.epsilon:g}"]
    releases = _releases_of_most_exposed(ledger)
    # The run's own delta is too small to be estimated by sampling. So the same releases are accounted at the larger
    # `DELTA`, and a simulation checks the resulting epsilon.
    at_large_delta = Ledger(DELTA, ledger.relation, ledger.exposure.tolist())
    at_large_delta.write(ledger.entries)
    epsilon = at_large_delta.epsilon()
    draws = int(min(1e6, DRAWS / max(1, len(releases))))
    replaced = ledger.relation == "replace_one"
    simulated, error = simulated_delta(releases, epsilon, draws, np.random.default_rng(seed), replaced)
    # The simulated delta may exceed `DELTA` by five standard errors and 2 %.
    if simulated - 5 * error <= 1.02 * DELTA:
        return []
    return [
        f"the accountant is wrong: for epsilon {epsilon:.4g} it claims delta {DELTA:g}, but delta is {simulated:.3g}"
    ]


def _releases_of_most_exposed(ledger: Ledger) -> list[tuple[float, float]]:
    """Return the noise multiplier and the sampling rate of the releases that concern the most exposed worker."""
    most_exposed = int(np.argmax(ledger.exposure))
    entries = [entry for entry in ledger.entries if entry.worker in (None, most_exposed)]
    releases = [(entry.z, entry.rate) for entry in entries if entry.rate < 1]
    # Without sampling, several independent Gaussian releases are equivalent to a single one.
    precision = sum(entry.z**-2 for entry in entries if entry.rate == 1)
    if precision:
        releases.append((precision**-0.5, 1.0))
    return releases


def _noise_size_findings(noises: Noises) -> list[str]:
    """Return a finding for each kind of release whose noise is too small by over 1 % and five standard errors."""
    return [
        f"the noise of a {kind} is {size:.3g} times what is claimed"
        for kind, (size, error) in noises.deviations().items()
        if not size >= 1 - max(0.01, 5 * error)
    ]


def _correlation_findings(noises: Noises) -> list[str]:
    """Return a finding for each correlation of noises that exceeds 0.05 and six standard errors."""
    return [
        f"the noises of different {of} are correlated ({value:.3g} instead of 0)"
        for of, (value, error) in noises.correlations().items()
        if not abs(value) <= max(0.05, 6 * error)
    ]


def _listed(values: dict[str, float]) -> str:
    return ", ".join(f"{name} {value:.4g}" for name, value in values.items())


@dataclass(frozen=True)
class _Distance:
    """Distance between the two cases in standard deviations: claimed, measured, and the error of the measurement."""

    claimed: float
    measured: float
    error: float


def _distance(attack: _Attack, kind: str) -> _Distance:
    """Measure how well an observer can tell the two neighbouring cases apart, in standard deviations of the noise.

    Each planted record (canary) is either present (`upper`), or else left out or replaced. `kind` selects the releases
    without sampling (`plain`) or with it (`sampled`).
    """
    tally = attack.tallies[kind]
    # For each canary, `tally.sum` is a weighted sum of the observed values, and `tally.square` has the squared weights.
    is_released = tally.square > 0
    if not is_released.any():
        return _Distance(claimed=math.nan, measured=math.nan, error=math.nan)
    statistic = tally.sum[is_released] / np.sqrt(tally.square[is_released])
    mu = np.sqrt(tally.square[is_released])
    upper = attack.upper[is_released]
    if kind == "plain":
        # This is the standard error of the difference between the means of two halves, each with variance 1.
        standard_error = 2 / math.sqrt(len(upper))
        return _Distance(claimed=float(mu.mean()), measured=separation(statistic, upper), error=standard_error)
    return _sampled_distance(statistic, mu, upper)


def _sampled_distance(statistic: NDArray[np.float64], mu: NDArray[np.float64], upper: NDArray[np.bool_]) -> _Distance:
    """Return how far a planted record (canary) shifts the sampled releases, in standard deviations of their noise.

    Each array has one entry per canary: its observed statistic, the shift `mu` that the accountant claims, and whether
    the canary is present (`upper`) rather than left out or replaced.
    """
    # Canaries occur in different numbers of releases, so their statistics are scaled to the mean claimed shift.
    scaled = statistic / mu * mu.mean()
    # The canaries that are not present show the size of the noise. It is the same for all before the scaling.
    noise = float(statistic[~upper].std(ddof=1))
    shift = (scaled[upper].mean() - scaled[~upper].mean()) / noise
    error_of_means = math.sqrt(scaled[upper].var() / upper.sum() + scaled[~upper].var() / (~upper).sum()) / noise
    # A standard deviation from n samples has the relative error 1 / sqrt(2 n).
    error_of_noise = shift / math.sqrt(2 * (~upper).sum())
    return _Distance(claimed=float(mu.mean()), measured=float(shift), error=error_of_means + error_of_noise)


def _distance_findings(name: str, distance: _Distance) -> list[str]:
    """Return a finding if a measured distance exceeds the claimed one by more than its slack."""
    slack = max(LEAST_SLACK * distance.claimed, 4 * distance.error)
    if not distance.measured > distance.claimed + slack:
        return []
    times = distance.measured / distance.claimed
    return [f"{name} is {times:.3g} times the claimed value: the noise is too small, or a record's weight too large"]


@dataclass(frozen=True)
class _Attack:
    """Observations of a group of canaries: log-likelihood ratios in standard deviations, tallies, and sides."""

    statistic: NDArray[np.float64]
    tallies: dict[str, Tally]
    upper: NDArray[np.bool_]
    ledger: Ledger
    reach: dict[str, float]
    noises: Noises


def _attack(p: Prepared, z: dict[str, float], group: str, trials: int, seed: int, rounds: int) -> _Attack:
    """Run the mechanism on about `trials` planted records (canaries), and collect what an observer learns about them.

    `z` has the noise multiplier of each kind of release. `group` makes the canaries the `first` or `last` records of
    their workers, or whole workers (`all`). A play is one run, and its `upper` says for each canary which of the two
    neighbouring cases holds.
    """
    plays: list[Play] = []
    noises = Noises()
    while sum(len(play.upper) for play in plays) < trials or not plays:
        # Every play of every group has another seed.
        offset = 1000 * len(plays) + (1 if group == "last" else 0)
        plays.append(Play(p, z, group, seed + offset, rounds))
        noises += plays[-1].noises
    tallies = {kind: Tally.joined(play.tallies[kind] for play in plays) for kind in plays[0].tallies}
    # Each canary's statistic is the weighted sum of its releases, scaled to a variance of 1. `square` is the variance.
    square = sum((tally.square for tally in tallies.values()), np.zeros(1))
    weighted = sum((tally.sum for tally in tallies.values()), np.zeros(1))
    total = weighted / np.sqrt(np.where(square > 0, square, 1.0))
    upper = np.concatenate([play.upper for play in plays])
    # A run without noise shows exactly how far one canary changes each kind of release.
    reach = Play(p, z, group, seed, rounds, silent=True).reach
    return _Attack(statistic=total, tallies=tallies, upper=upper, ledger=plays[0].ledger, reach=reach, noises=noises)
