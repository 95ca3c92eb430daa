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
from fedsim.tools.audit.observer import CanaryRun, NoiseStatistics, Tally
from fedsim.tools.audit.record_influence import reach_of_own_records

if TYPE_CHECKING:
    from fedsim.api.privacy import Privacy
    from fedsim.runtime.prepared import Prepared

ERROR_PROBABILITY = 0.05  # that the certified lower bound of epsilon is wrong
LEAST_SLACK = 0.05  # share by which a measured mu or shift may always exceed the claimed one
# Tolerance for records of the run's data. Single precision sums up thousands of records before the audit takes the
# difference of one.
OWN_SLACK = 0.01
# Delta at which a simulation can check the accountant, and the largest number of random numbers for it.
TEST_DELTA, MAX_RANDOM_NUMBERS = 1e-3, 4e7
_MAX_LOSS_SAMPLES = 1e6  # largest number of samples of the privacy loss in that simulation
_ROUNDING_SLACK = 1e-6  # relative tolerance for rounding errors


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
        """Return the verdict as lines for a terminal.

        A canary is a planted record with the worst possible gradient. `mu` and `shift` say how far a canary moves the
        released values, in standard deviations of their noise: `mu` without sampling, and `shift` with it.
        """
        percent = 100 - 100 * ERROR_PROBABILITY
        lines = [
            f"claimed    epsilon <= {self.claimed:.6g} at delta = {self.delta:g}",
            f"certified  epsilon >= {self.certified:.6g} with {percent:g} % confidence, {self.trials} trials",
        ]
        has_unsampled_releases = math.isfinite(self.mu_measured)
        has_sampled_releases = math.isfinite(self.shift_measured)
        if has_unsampled_releases:
            lines.append(f"measured   mu = {self.mu_measured:.4g}, claimed {self.mu_claimed:.4g}")
        if has_sampled_releases:
            lines.append(f"sampled    shift = {self.shift_measured:.4g}, claimed {self.shift_claimed:.4g}")
        lines.append(
            f"reach      {_listed(self.reach)} (change by one canary / sensitivity that the noise covers; at most 1)"
        )
        if self.own_reach:
            lines.append(f"data       {_listed(self.own_reach)} (the same for records of the data)")
        lines += [
            f"noise      {_listed(self.noise)} (measured / claimed; should be 1)",
            f"correlated {_listed(self.correlation)} (correlation of the noise; should be 0)",
            f"BROKEN     {self.broken}" if self.broken else "nothing contradicts the claim",
        ]
        return "\n".join(lines)


def audit_run(folder: Path, trials: int = 10_000, seed: int = 0) -> Verdict:
    """Audit the run in `folder`, using its scenario and its ledger of noisy releases, and write `audit.json` there.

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
    prepared = prepare(saved_scenario(result))
    ledger, n_rounds = _read_ledger(folder / FILE)
    attack_verdict = audit(prepared, trials, seed, rounds=n_rounds)
    ledger_error = _ledger_error(prepared, ledger, result.facts["privacy"]["epsilon"])
    verdict = _with_saved_ledger(attack_verdict, ledger.epsilon(), ledger_error)
    write_whole(folder / "audit.json", to_json(asdict(verdict)) + "\n")
    return verdict


def _with_saved_ledger(verdict: Verdict, ledger_epsilon: float, ledger_error: str | None) -> Verdict:
    """Return an attack's verdict, judged against the epsilon that the real run has claimed in its saved ledger.

    So far, `verdict.claimed` is the epsilon of the audit's own simulation, and `ledger_epsilon` replaces it.
    `ledger_error` describes an inconsistency of the ledger, if there is one.
    """
    reason_from_attack = verdict.broken  # a text, or None if the attack has found nothing
    failure_reason = reason_from_attack or ledger_error
    proven_lower_bound = verdict.certified
    if proven_lower_bound > ledger_epsilon and not failure_reason:
        failure_reason = "certified epsilon above the ledger's"
    return replace(verdict, claimed=ledger_epsilon, broken=failure_reason)


def _read_ledger(file: Path) -> tuple[Ledger, int]:
    """Return the ledger of a run's noisy releases from its file, and the number of rounds that it covers."""
    header, entries = read(file.read_text(encoding="utf-8"))
    ledger = Ledger(header["delta"], header["relation"], header["exposure"])
    ledger.write(entries)
    last_round = max((entry.round for entry in entries), default=-1)
    return ledger, last_round + 1


def _ledger_error(prepared: Prepared, ledger: Ledger, reported_epsilon: float) -> str | None:
    """Compare a run's recorded list of noisy releases with a newly built mechanism. Return the first error or None."""
    from fedsim.runtime.run_features import privacy_guard_of

    mechanism = privacy_guard_of(prepared)
    plan = {kind.name: kind for kind in _plan(prepared)}
    assert mechanism is not None
    assert mechanism.ledger is not None
    for entry in ledger.entries:
        if entry.release not in plan:
            return f"round {entry.round}: the ledger has a release {entry.release!r}, which the mechanism does not make"
        noise_multiplier = mechanism.multipliers[entry.release]
        rate = plan[entry.release].rate  # the sampling rate
        has_other_multiplier = abs(entry.z / noise_multiplier - 1) > 1e-9  # beyond rounding errors
        if has_other_multiplier or entry.rate != rate:
            return (
                f"round {entry.round}: the ledger contains noise {entry.z:g} at rate {entry.rate:g}, but the mechanism"
                f" uses {noise_multiplier:g} at {rate:g}"
            )
    if not np.array_equal(ledger.exposure, mechanism.ledger.exposure):
        return "the weights of records in the ledger differ from those of the mechanism"
    if not math.isclose(reported_epsilon, ledger.epsilon(), rel_tol=_ROUNDING_SLACK):
        return f"the run reports epsilon {reported_epsilon:g}, but its ledger adds up to {ledger.epsilon():g}"
    return None


def _plan(p: Prepared) -> tuple[Planned, ...]:
    """Return the kinds of noisy releases that the algorithm plans to make."""
    return p.algorithm.plan(p.setting)  # type: ignore[attr-defined] - prepare refuses others under a privacy section


def audit(prepared: Prepared, trials: int = 10_000, seed: int = 0, rounds: int | None = None) -> Verdict:
    """Test the privacy guarantee of a prepared run on `trials` planted records with the worst possible gradient.

    The test depends on what the guarantee protects:

    - Single records: the audit plants records, and also measures how far real records change the releases.
    - Users, each of which is one worker: the audit plants whole workers.

    The verdict has the worst result of all attacks. `rounds` defaults to the run's schedule.
    """
    privacy = prepared.setting.privacy
    rounds = prepared.setting.rounds if rounds is None else rounds
    if privacy is None or not rounds:
        raise InputError("audit: the run released nothing under a privacy section, so there is no guarantee to test")
    noise_multipliers = multipliers(privacy, _plan(prepared))
    protects_workers = privacy.unit == "user"
    # The first and the last records of a worker are attacked separately, as code in chunks may treat them differently.
    planted_positions = ("all",) if protects_workers else ("first", "last")
    trials_per_attack = trials // len(planted_positions)
    attacks = [
        _attack(prepared, noise_multipliers, position, trials_per_attack, seed, rounds)
        for position in planted_positions
    ]
    change_by_real_records = {} if protects_workers else reach_of_own_records(prepared, noise_multipliers, rounds, seed)
    return _verdict(attacks, change_by_real_records, privacy, seed)


def _verdict(attacks: list[_Attack], real_reach: dict[str, float], privacy: Privacy, seed: int) -> Verdict:
    """Combine the attacks into a verdict: their worst measurements, and all that contradicts the guarantee.

    A "reach" is the largest change of a release by one record, divided by the sensitivity that the noise covers. It
    must not exceed 1. The attacks measure it for planted records (canaries), and `real_reach` has it for real ones.
    """
    ledger = attacks[0].ledger
    claimed_epsilon = ledger.epsilon()
    certified = _lower_bound_of_epsilon(attacks, privacy.delta)
    # How far does a planted record move the releases? Each result has a claimed and a measured distance.
    without_sampling = _largest_distance(attacks, kind="plain")
    with_sampling = _largest_distance(attacks, kind="sampled")
    planted_reach = {kind: max(attack.reach[kind] for attack in attacks) for kind in attacks[0].reach}
    noises = NoiseStatistics()
    for attack in attacks:
        noises += attack.noises
    findings = [
        *_sensitivity_findings(planted_reach, "record", _ROUNDING_SLACK),
        *_sensitivity_findings(real_reach, "record of the data", OWN_SLACK),
        *_noise_size_findings(noises),
        *_correlation_findings(noises),
        *_accounting_findings(ledger, privacy, seed),
        *_epsilon_findings(certified, claimed_epsilon),
        *_distance_findings("mu", without_sampling),
        *_distance_findings("the shift of sampled releases", with_sampling),
    ]
    description_of_errors = "; ".join(findings) or None
    return Verdict(
        claimed=claimed_epsilon,
        certified=certified,
        mu_claimed=without_sampling.claimed,
        mu_measured=without_sampling.measured,
        shift_claimed=with_sampling.claimed,
        shift_measured=with_sampling.measured,
        trials=sum(len(attack.is_present) for attack in attacks),
        delta=privacy.delta,
        broken=description_of_errors,
        reach=planted_reach,
        own_reach=real_reach,
        noise={kind: estimate.value for kind, estimate in noises.deviations().items()},
        correlation={sources: estimate.value for sources, estimate in noises.correlations().items()},
    )


def _lower_bound_of_epsilon(attacks: list[_Attack], delta: float) -> float:
    """Return the largest epsilon that an attack proves, by how well it guesses which planted records are present."""
    # The attacks share the probability that the bound is wrong.
    error = ERROR_PROBABILITY / len(attacks)
    return max(certified_epsilon(attack.statistic, attack.is_present, delta, error) for attack in attacks)


def _epsilon_findings(lower_bound: float, claimed: float) -> list[str]:
    """Return a finding if the measured lower bound of epsilon exceeds the claimed epsilon."""
    if lower_bound > claimed:
        return [f"epsilon is at least {lower_bound:.4g}, more than the claimed {claimed:.4g}"]
    return []


def _largest_distance(attacks: list[_Attack], kind: str) -> _Distance:
    return max((_distance(attack, kind) for attack in attacks), key=lambda distance: distance.measured)


def _sensitivity_findings(ratio_by_kind: dict[str, float], record_name: str, slack: float) -> list[str]:
    """Return a finding for each kind of noisy output that one record changes by more than the noise covers.

    `ratio_by_kind` has the largest change, divided by the sensitivity. It may exceed 1 by `slack`.
    """
    # With `not`, NaN is a finding, too.
    return [
        f"one {record_name} changes a {kind} by {ratio:.4g} times the sensitivity that its noise covers"
        for kind, ratio in ratio_by_kind.items()
        if not ratio <= 1 + slack
    ]


def _accounting_findings(ledger: Ledger, privacy: Privacy, seed: int) -> list[str]:
    """Return a finding if the ledger's epsilon exceeds the privacy budget, or else if it is computed wrongly."""
    if privacy.epsilon is not None and ledger.epsilon() > privacy.epsilon * (1 + _ROUNDING_SLACK):
        return [f"the schedule uses epsilon {ledger.epsilon():.4g}, but privacy.epsilon is {privacy.epsilon:g}"]
    return _findings_of_simulation(ledger, seed)


def _findings_of_simulation(ledger: Ledger, seed: int) -> list[str]:
    """Return a finding if random samples of the privacy loss contradict the accountant's (epsilon, delta).

    The run's own delta is too small to be estimated by sampling. So the same releases are accounted at a larger delta.
    """
    releases = _releases_of_most_exposed(ledger)
    epsilon = _epsilon_at(TEST_DELTA, ledger)
    n_samples = int(min(_MAX_LOSS_SAMPLES, MAX_RANDOM_NUMBERS / max(1, len(releases))))
    replaces_record = ledger.relation == "replace_one"
    simulated, error = simulated_delta(releases, epsilon, n_samples, np.random.default_rng(seed), replaces_record)
    # The simulated delta may exceed the claimed one by five standard errors and 2 %.
    if simulated - 5 * error <= 1.02 * TEST_DELTA:
        return []
    claim = f"for epsilon {epsilon:.4g} it claims delta {TEST_DELTA:g}"
    return [f"the accountant is wrong: {claim}, but delta is {simulated:.3g}"]


def _epsilon_at(delta: float, ledger: Ledger) -> float:
    """Return the accountant's epsilon for a ledger's releases at another delta."""
    other_ledger = Ledger(delta, ledger.relation, ledger.exposure.tolist())
    other_ledger.write(ledger.entries)
    return other_ledger.epsilon()


def _releases_of_most_exposed(ledger: Ledger) -> list[tuple[float, float]]:
    """Return the noisy releases that concern the most exposed worker, as pairs `(noise multiplier z, sampling rate)`.

    Each release that samples the records has its own pair. All releases without sampling, whose rate is 1, are merged
    into one last pair.
    """
    most_exposed = int(np.argmax(ledger.exposure))
    # An entry without a worker concerns all workers.
    entries = [entry for entry in ledger.entries if entry.worker in (None, most_exposed)]
    sampled = [(entry.z, entry.rate) for entry in entries if entry.rate < 1]
    # Gaussian releases without sampling are equivalent to a single one, whose precision 1 / z^2 is the sum of theirs.
    # For example, four releases with z = 2 reveal as much as one with z = 1.
    merged_precision = sum(entry.z**-2 for entry in entries if entry.rate == 1)
    if not merged_precision:
        return sampled
    merged_z = merged_precision**-0.5
    return [*sampled, (merged_z, 1.0)]


def _noise_size_findings(noises: NoiseStatistics) -> list[str]:
    """Return a finding for each kind of release whose noise is too small by over 1 % and five standard errors."""
    findings = []
    for kind, (measured_over_claimed, standard_error) in noises.deviations().items():
        tolerance = max(0.01, 5 * standard_error)
        is_large_enough = measured_over_claimed >= 1 - tolerance  # false for NaN
        if not is_large_enough:
            findings.append(f"the noise of a {kind} is {measured_over_claimed:.3g} times what is claimed")
    return findings


def _correlation_findings(noises: NoiseStatistics) -> list[str]:
    """Return a finding for each correlation of noises that exceeds 0.05 and six standard errors."""
    findings = []
    # `sources` is "rounds", "coordinates" or "workers".
    for sources, (correlation, standard_error) in noises.correlations().items():
        is_negligible = abs(correlation) <= max(0.05, 6 * standard_error)  # false for NaN
        if not is_negligible:
            findings.append(f"the noises of different {sources} are correlated ({correlation:.3g} instead of 0)")
    return findings


def _listed(values: dict[str, float]) -> str:
    return ", ".join(f"{name} {value:.4g}" for name, value in values.items())


@dataclass(frozen=True)
class _Distance:
    """Distance between the two cases in standard deviations: claimed, measured, and the error of the measurement."""

    claimed: float
    measured: float
    error: float


def _distance(attack: _Attack, kind: str) -> _Distance:
    """Measure how far a planted record shifts what an observer sees, in standard deviations of the noise.

    `kind` selects the releases without sampling (`plain`) or with it (`sampled`).
    """
    # The claim is that a present record shifts the value of release k by w_k. The observer combines all releases into
    # the statistic `sum(w_k value_k) / ||w||`, whose noise has variance 1, and whose claimed shift is `||w||`.
    tally = attack.tallies[kind]
    weighted_sums = tally.weighted_sum  # `sum(w_k value_k)` of each planted record
    squared_norms = tally.squared_weights  # `||w||^2` of each planted record
    occurs_in_a_release = squared_norms > 0
    if not occurs_in_a_release.any():
        return _Distance(claimed=math.nan, measured=math.nan, error=math.nan)
    claimed_shifts = np.sqrt(squared_norms[occurs_in_a_release])
    statistic = weighted_sums[occurs_in_a_release] / claimed_shifts
    is_present = attack.is_present[occurs_in_a_release]
    if kind == "plain":
        return _plain_distance(statistic, claimed_shifts, is_present)
    return _sampled_distance(statistic, claimed_shifts, is_present)


def _plain_distance(
    statistic: NDArray[np.float64], claimed_shifts: NDArray[np.float64], is_present: NDArray[np.bool_]
) -> _Distance:
    """Return the claimed and the measured distance between present and absent records, in unsampled releases.

    Each array has one entry per planted record. `statistic` is the observer's evidence that the record is present, and
    `claimed_shifts` is how far its presence should move that evidence, in standard deviations.
    """
    # About half of the n records are present. Each statistic has variance 1, so the difference between the means of
    # the present and the absent ones has the variance 2/n + 2/n.
    standard_error = 2 / math.sqrt(len(is_present))
    return _Distance(
        claimed=float(claimed_shifts.mean()), measured=separation(statistic, is_present), error=standard_error
    )


def _sampled_distance(
    statistic: NDArray[np.float64], claimed_shifts: NDArray[np.float64], is_present: NDArray[np.bool_]
) -> _Distance:
    """Return the distance between present and absent records, in releases that use a random sample of the records.

    Each array has one entry per test record, which is either present in the data or absent. `statistic` is the
    observer's evidence that it is present, and `claimed_shifts` is how far its presence should move that evidence.
    """
    is_absent = ~is_present
    # The evidence for an absent record shows the noise. Before any rescaling, it has the same size for all records.
    noise_std = float(statistic[is_absent].std(ddof=1))

    # The claimed shift differs between records. Rescale the evidence as if they all had the mean one: a record whose
    # claimed shift is twice the mean has its evidence halved.
    mean_claimed_shift = claimed_shifts.mean()
    rescaled = statistic / claimed_shifts * mean_claimed_shift
    present = rescaled[is_present]
    absent = rescaled[is_absent]

    shift = (present.mean() - absent.mean()) / noise_std
    error = _standard_error_of_shift(shift, present, absent, noise_std)
    return _Distance(claimed=float(mean_claimed_shift), measured=float(shift), error=error)


def _standard_error_of_shift(
    shift: float, present: NDArray[np.float64], absent: NDArray[np.float64], noise_std: float
) -> float:
    """Return the standard error of `shift = (mean(present) - mean(absent)) / noise_std`.

    Both the means and `noise_std` are estimates. The latter comes from the absent records.
    """
    variance_of_difference = present.var() / len(present) + absent.var() / len(absent)
    error_of_means = math.sqrt(variance_of_difference) / noise_std
    # A standard deviation from n samples has the relative error 1 / sqrt(2 n).
    error_of_noise = shift / math.sqrt(2 * len(absent))
    return error_of_means + error_of_noise


def _distance_findings(name: str, distance: _Distance) -> list[str]:
    """Return a finding if a measured distance exceeds the claimed one by over `LEAST_SLACK` and 4 standard errors."""
    slack = max(LEAST_SLACK * distance.claimed, 4 * distance.error)
    is_too_large = distance.measured > distance.claimed + slack  # false for NaN, which means that nothing was measured
    if not is_too_large:
        return []
    times = distance.measured / distance.claimed
    return [f"{name} is {times:.3g} times the claimed value: the noise is too small, or a record's weight too large"]


@dataclass(frozen=True)
class _Attack:
    """What an observer has learnt about a group of canaries.

    Attributes:
        statistic: for each canary, the evidence that it is present, scaled to a variance of 1.
        is_present: for each canary, whether it really is.
        reach: by kind of release, the largest change by a canary, relative to the sensitivity.
    """

    statistic: NDArray[np.float64]
    tallies: dict[str, Tally]
    is_present: NDArray[np.bool_]
    ledger: Ledger
    reach: dict[str, float]
    noises: NoiseStatistics


def _attack(
    prepared: Prepared, noise_multipliers: dict[str, float], group: str, trials: int, seed: int, rounds: int
) -> _Attack:
    """Run the mechanism on about `trials` planted records, and collect what an observer learns about them.

    `group` says what is planted: the `first` or the `last` records of the workers, or whole workers (`all`).
    """
    runs = _enough_canary_runs(prepared, noise_multipliers, group, trials, seed, rounds)
    noises = NoiseStatistics()
    for run in runs:
        noises += run.noises
    # A tally sums up what the observer has seen of each record. Releases with and without sampling have one each.
    tallies = {kind: Tally.joined(run.tallies[kind] for run in runs) for kind in runs[0].tallies}
    statistic = _standardised_statistic(tallies)  # the evidence that each record is present, with variance 1
    is_present = np.concatenate([run.is_present for run in runs])  # the truth that the observer tries to guess
    # A `silent` run adds no noise, so it shows exactly how far one record changes each kind of release: its "reach".
    noiseless_run = CanaryRun(prepared, noise_multipliers, group, seed, rounds, silent=True)
    return _Attack(statistic, tallies, is_present, ledger=runs[0].ledger, reach=noiseless_run.reach, noises=noises)


def _enough_canary_runs(
    prepared: Prepared, noise_multipliers: dict[str, float], group: str, trials: int, seed: int, rounds: int
) -> list[CanaryRun]:
    """Run the mechanism with new seeds until the runs have `trials` planted records in total, and at least once.

    `group` says what is planted: the `first` or the `last` records of the workers, or whole workers (`all`).
    """
    # An audit attacks both "first" and "last". One uses even offsets and the other odd ones, so they share no seed.
    seed_offset = 1 if group == "last" else 0
    runs: list[CanaryRun] = []
    n_planted = 0
    while not runs or n_planted < trials:
        run = CanaryRun(prepared, noise_multipliers, group, seed + seed_offset, rounds)
        runs.append(run)
        n_planted += len(run.is_present)  # This array has one entry per planted record, present or not.
        seed_offset += 1000
    return runs


def _standardised_statistic(tallies: dict[str, Tally]) -> NDArray[np.float64]:
    """Return for each planted record the weighted sum of its values in all releases, scaled to a variance of 1."""
    variance = sum((tally.squared_weights for tally in tallies.values()), np.zeros(1))
    weighted_sum = sum((tally.weighted_sum for tally in tallies.values()), np.zeros(1))
    # A record that occurs in no release has the variance 0, and keeps the sum 0.
    return weighted_sum / np.sqrt(np.where(variance > 0, variance, 1.0))
