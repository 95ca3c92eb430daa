"""The privacy guard of a run: every release gets its noise, and an entry in the ledger.

Private algorithms request releases instead of sums (`fedsim/api/privacy.py`). The guard answers these requests: it
reserves the privacy budget in the ledger, adds the noise, and has the network compute the sum. The ledger is written
before a release is made, so that a run that is killed has never released more than its ledger says.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.frozen import field_values
from fedsim.api.privacy import Charge, Perturb, PrivateRequest, Release, Spend, Subsample
from fedsim.api.requests import Attacked, Request, Sum
from fedsim.components.registry import comes_with_fedsim
from fedsim.engine.bounds import Spent
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.features.noise import Noise
from fedsim.errors import RunError
from fedsim.privacy.ledger import FILE, Entry, Ledger, read

if TYPE_CHECKING:
    from fedsim.api.privacy import Privacy
    from fedsim.api.problem import Problem
    from fedsim.engine.network.answers import LocalNetwork
    from fedsim.parallel.layout import Layout

Tap = Callable[[Release | Perturb, NDArray[np.float64]], None]


class PrivacyBudgetExceeded(Spent):
    """A release would exceed the budget. Nothing of its round is computed."""


class Guard(Feature):
    """Answers private requests.

    Args:
        privacy: the privacy guarantee; None: no guarantee, so that releases are plain sums.
        multipliers: standard deviation divided by sensitivity, by kind of release.
        seed: seed of all secret random numbers, if they are reproducible.
        budget: upper bound of epsilon; None: epsilon is only counted.

    Attributes:
        ledger: record of all releases; None without privacy.
        refusal: description of the release that exceeded the budget, or None.
        noise: source of all secret random numbers.
        rough_until: the horizon of a run whose columns only need an upper bound of epsilon, or None.
        taps: functions that receive every release, and the values that an observer sees. Audits use them.
    """

    name: ClassVar[str] = "guard"

    def __init__(
        self,
        privacy: Privacy | None,
        multipliers: Mapping[str, float],
        problem: Problem,
        layout: Layout,
        seed: int,
        budget: float | None = None,
    ) -> None:
        self.privacy = privacy
        self.multipliers = dict(multipliers)
        self.budget = budget
        self._layout = layout
        self._shares = problem.shares
        self._records = problem.records  # the number of records of each worker
        self._most_records = int(problem.records.max())
        secure = privacy is not None and privacy.secure_noise
        self.noise = Noise(layout, None if secure else seed)
        self._noise_key = "system" if secure else f"{seed:016x}"
        self.refusal: str | None = None  # describes the release that would have exceeded the budget
        self.taps: list[Tap] = []  # callbacks of audits, which see every release
        self.ledger: Ledger | None = None
        self.seconds = 0.0  # time spent on accounting
        # The horizon of the run, if a fast upper bound of epsilon is enough for the metrics.
        self.rough_until: float | None = None
        self._last_perturbed_round = -1  # the last round in which workers added noise to their own rows
        self._is_releasing = False
        self._unprotected = set[str]()  # the kinds of requests that have sent data without any noise
        self._reserved_charges: set[tuple[int, Charge]] = set()
        # The round, name, step and worker of all releases of this process.
        self._released: set[tuple[int, str, int, int | None]] = set()
        # The latest round's requests for samples, in order, and the releases that had a rate but no sample.
        self._sample_requests: list[Subsample] = []
        self._unsampled = set[str]()
        if privacy is not None:
            self.ledger = self._new_ledger(privacy)

    def _new_ledger(self, privacy: Privacy) -> Ledger:
        """Return an empty ledger, which knows how strongly each worker's data affects a release.

        A unit is what privacy protects: a record or a whole worker. A worker's exposure is the weight of one of its
        units in a sum, relative to the largest such weight. With local trust, each message is seen alone, so every
        exposure is 1.
        """
        if privacy.trust == "local":
            exposure = np.ones(self._layout.n)
        else:
            exposure = self._unit_weights / self._unit_weights.max()
        # Secure noise is fresh in every attempt, so a release that a resumed run repeats counts again.
        return Ledger(privacy.delta, privacy.relation, exposure.tolist(), fresh=privacy.secure_noise)

    @property
    def _unit_weights(self) -> NDArray[np.float64]:
        """Weight of one unit (record, or worker) of each worker in a sum over workers, `[n]`."""
        if self.privacy is not None and self.privacy.unit == "user":
            return self._shares
        return self._shares / self._records

    def join(self, run: Run) -> None:
        self._network: LocalNetwork = run.network
        self._run = run

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Return each block's answer to its private request. Other requests are passed on."""
        first = requests[0]
        if not isinstance(first, PrivateRequest):
            self._note_if_unprotected(first)
            return pass_on(requests)
        if isinstance(first, Spend):
            self._reserve_budget(first)
            return [None] * len(requests)
        if isinstance(first, Subsample):
            return self._subsample(first)
        if isinstance(first, Perturb):
            return self._perturb(first, requests)
        assert isinstance(first, Release)
        return self._release(first, requests)

    def _note_if_unprotected(self, request: Any) -> None:
        """Remember the type of a non-private request, such as `Mix`, if it may send data without any noise."""
        sends_nothing = isinstance(request, Attacked)
        rows_got_noise_this_round = self._last_perturbed_round >= self._run.round
        if not (self._is_releasing or sends_nothing or rows_got_noise_this_round):
            self._unprotected.add(type(request).__name__)

    def _reserve_budget(self, request: Spend) -> None:
        """Write the charges of a round to the ledger before anything is released, unless they exceed the budget."""
        if self.ledger is None:
            return
        started = time.perf_counter()
        entries = self.ledger.planned(self._entry(request.round, charge) for charge in request.charges)
        if self.budget is not None and not self.ledger.fits(entries, self.budget):
            names = ", ".join(sorted({charge.name for charge in request.charges}))
            self.refusal = f"epsilon: round {request.round} ({names}) would exceed the budget of {self.budget:g}"
            raise PrivacyBudgetExceeded("epsilon", f"{self.budget:g}", self.refusal)
        self.ledger.write(entries)
        self._reserved_charges = {(request.round, charge) for charge in request.charges}
        self.seconds += time.perf_counter() - started

    def _entry(self, number: int, charge: Charge) -> Entry:
        if charge.name not in self.multipliers:
            raise RunError(f"Spend: the release {charge.name!r} is not planned. Add a Planned of this name to plan()")
        z = self.multipliers[charge.name]
        return Entry(number, charge.name, charge.step, z, charge.rate, charge.worker, self._noise_key)

    def _use_reserved_charge(self, request: Release | Perturb) -> None:
        """Reject a release without reserved budget. Each charge allows one release: two would reveal the noise."""
        place = request.round, request.charge
        if self.ledger is not None and place not in self._reserved_charges:
            raise RunError(
                f"release {request.charge.name!r} of round {request.round} has no budget reserved. Await Spend"
                " first, with one charge (name, step, worker) for each release"
            )
        self._reserved_charges.discard(place)
        if self.privacy is not None and not self.privacy.secure_noise:
            self._refuse_repetition(request.round, request.charge)

    def _refuse_repetition(self, round_number: int, charge: Charge) -> None:
        """Raise RunError if an earlier release had the same round, name, step and worker.

        `charge` describes the release. A repeated release would get the same noise, and would not be counted.
        """
        release_id = round_number, charge.name, charge.step, charge.worker
        if release_id in self._released:
            raise RunError(
                f"release {charge.name!r} with round {round_number} and step {charge.step} is repeated, so it would get"
                " the same noise. Pass the current round, and number its releases, as in Charge(name, step=t)"
            )
        self._released.add(release_id)

    def _check_sampling(self, request: Release | Perturb) -> None:
        """Note a release whose random sample is missing, and reject one whose sample the server can see.

        The charge is the declared privacy cost of the release. A rate below 1 lowers this cost, but only with a secret
        sample. A missing sample raises no error: `notes` warns of it later.
        """
        charge = request.charge
        if self.privacy is None or charge.rate == 1:
            return
        samples = [
            sample for sample in self._sample_requests if (sample.round, sample.charge) == (request.round, charge)
        ]
        if not samples:
            self._unsampled.add(charge.name)
        has_sampled_workers = any(sample.of == "workers" for sample in samples)
        if has_sampled_workers and self.privacy.trust == "local":
            self._refuse_visible_sample(request)

    def _refuse_visible_sample(self, request: Release | Perturb) -> None:
        """Raise RunError if only some workers send, because a server that is not trusted then sees their sample."""
        n_senders = self._network.participants(request.rows if isinstance(request, Release) else None)
        if n_senders < self._layout.n:
            raise RunError(
                "privacy.trust: with local, the server sees which workers send, so their sample is not secret. Use"
                " trust: central, or a charge with the rate 1"
            )

    def deviation(self, charge: Charge, radius: float) -> float:
        """Return the standard deviation of the noise of a sum over workers: multiplier times sensitivity."""
        assert self.privacy is not None
        sensitivity = self.privacy.factor * radius * float(self._unit_weights.max()) / charge.rate
        return self.multipliers[charge.name] * sensitivity

    def message_deviations(self, charge: Charge, radius: float) -> NDArray[np.float64]:
        """Return the standard deviation of the noise that each worker of this rank adds to its message, `[rows]`.

        The deviation is the multiplier of the release `charge`, times the sensitivity. One protected unit (a record or
        a worker) changes a message by at most `privacy.factor` clipping radii, times its weight in the message, divided
        by the sampling rate. `shares` are the weights of the messages in their sum.
        """
        assert self.privacy is not None
        privacy = self.privacy
        # In a round of some clients, the network has other nodes than the layout.
        nodes = self._network.nodes
        shares = self._shares[nodes]
        if privacy.trust == "local":
            weight_in_message = self._unit_weights[nodes] / shares
            return self.multipliers[charge.name] * privacy.factor * radius * weight_in_message / charge.rate
        # With a secure sum, the noise of the honest workers adds up to that of a central release.
        n_honest = self._layout.n if privacy.honest is None else privacy.honest
        return self.deviation(charge, radius) / (shares * math.sqrt(n_honest))

    def deviations(self, request: Release | Perturb) -> NDArray[np.float64]:
        """Return the standard deviations of the noise that an observer of a release sees.

        For `Perturb`, the observer sees each worker's noisy row. For a sum with local trust, the observer sees each
        worker's noisy message. Otherwise only the sum is visible, so there is a single deviation.
        """
        if isinstance(request, Perturb):
            return self.row_deviations(request.charge, request.radius)
        if self.privacy is not None and self.privacy.trust == "local":
            return self.message_deviations(request.charge, request.radius)
        return np.array([self.deviation(request.charge, request.radius)])

    def _release(self, first: Release, requests: list[Any]) -> list[torch.Tensor]:
        """Return the noisy weighted sum for each block. The workers or the server add the noise, as `trust` says.

        `requests` has one `Release` for each block of rows. They differ only in their values, so `first` stands for
        all. The release uses up privacy budget that an earlier `Spend` has reserved.
        """
        self._use_reserved_charge(first)
        self._check_sampling(first)
        values = [request.v for request in requests]
        trust = None if self.privacy is None else self.privacy.trust
        if trust in ("secagg", "local"):
            self._refuse_missing_workers(first)
            values = self._with_own_noise(first, values)
        total = self._weighted_sum(values, first.rows)
        if trust == "central":
            total = self._with_server_noise(first, total)
        # Audits listen through `taps`, and get what an observer would see.
        for tap in self.taps:
            observed = torch.cat(values) if trust == "local" else total
            tap(first, observed.double().numpy())
        return [total] * len(requests)

    def _weighted_sum(self, values: list[torch.Tensor], senders: NDArray[np.bool_] | None) -> torch.Tensor:
        """Return the sum of the senders' rows (None: all rows), weighted by their shares of the objective."""
        network = self._network
        weights = [torch.from_numpy(self._shares[network.nodes[rows]]) for rows in network.blocks]
        # The sum is a request like any other, so the features that follow see it, too.
        sums: list[Request] = [Sum(v, weight=w, rows=senders) for v, w in zip(values, weights, strict=True)]
        self._is_releasing = True
        total = network.answer(sums)[0]
        self._is_releasing = False
        return total

    def _with_server_noise(self, request: Release, total: torch.Tensor) -> torch.Tensor:
        """Return a sum with the noise that a trusted server adds."""
        drawn = self.noise.common_normal(request.charge.name, self._noise_counter(request), total.shape[1])
        deviation = self.deviation(request.charge, request.radius)
        return total + (deviation * torch.from_numpy(drawn)).to(total.dtype)

    def _with_own_noise(self, request: Release, values: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return the messages of each block with the noise that every worker adds itself."""
        drawn = self.noise.normal(
            request.charge.name, self._noise_counter(request), values[0].shape[1], self._network.nodes
        )
        noise = torch.from_numpy(self.message_deviations(request.charge, request.radius)[:, None] * drawn)
        parts = noise.to(values[0].dtype).split([len(v) for v in values])
        return [v + part for v, part in zip(values, parts, strict=True)]

    def _refuse_missing_workers(self, request: Release) -> None:
        """Raise an error if too few workers add their share of the noise to a secure sum."""
        assert self.privacy is not None
        if self.privacy.trust == "local":
            return
        # Workers with the weight 0 send nothing.
        has_weight = self._shares > 0
        present = self._network.participants(has_weight if request.rows is None else has_weight & request.rows)
        if present < (self.privacy.honest or self._layout.n):
            raise RunError(
                f"secure aggregation: only {present} of {self._layout.n} workers take part in round {request.round}, so"
                " the sum of their noise is too small. Set privacy.honest to the number that always participates"
            )

    def _perturb(self, first: Perturb, requests: list[Any]) -> list[torch.Tensor]:
        """Return each block's rows with noise that every worker adds to its own.

        `requests` has one `Perturb` for each block of rows. They differ only in values and radii, so `first` stands for
        all.
        """
        self._use_reserved_charge(first)
        self._check_sampling(first)
        values = [request.v for request in requests]
        if self.privacy is None:
            return values
        all_workers_release = first.charge.worker is None
        if all_workers_release and self.privacy.trust != "local":
            raise RunError("privacy.trust: every worker adds noise to its own row in this method. Set trust: local")
        self._last_perturbed_round = self._run.round
        radii = torch.cat([request.radius for request in requests])
        of_all_blocks = Perturb(first.round, torch.cat(values), first.charge, radii)
        noisy = self._noisy_rows(of_all_blocks)
        # Audits listen through `taps`, and get what an observer would see.
        for tap in self.taps:
            tap(of_all_blocks, noisy.double().numpy())
        return list(noisy.split([len(v) for v in values]))

    def _noisy_rows(self, request: Perturb) -> torch.Tensor:
        """Return the values of a request that has all rows of this rank, with each worker's noise added."""
        drawn = self.noise.normal(
            request.charge.name, self._noise_counter(request), request.v.shape[1], self._network.nodes
        )
        noise = self.row_deviations(request.charge, request.radius)[:, None] * drawn
        return request.v + torch.from_numpy(noise).to(request.v.dtype)

    def row_deviations(self, charge: Charge, radius: torch.Tensor) -> NDArray[np.float64]:
        """Return the standard deviation of the noise in each row of a `Perturb`, `[rows]`.

        If the charge names one worker, the other rows get 0. Privacy protects one unit: a user, or one of its records.
        A unit changes a row by at most `privacy.factor` (1 or 2) clipping radii, times its weight in the row.
        """
        assert self.privacy is not None
        nodes = self._network.nodes
        if charge.worker is None:
            adds_noise = np.full(len(nodes), True)
        else:
            adds_noise = nodes == charge.worker
        units_per_row = 1 if self.privacy.unit == "user" else self._records[nodes]
        weight = adds_noise / (charge.rate * units_per_row)
        with np.errstate(invalid="ignore"):  # The radius of a run that diverges may be infinite.
            return self.multipliers[charge.name] * self.privacy.factor * weight * radius[:, 0].double().numpy()

    def _subsample(self, request: Subsample) -> list[Any]:
        """Return a Poisson sample for each block: a mask of workers `[n]`, or weights `[rows, most records]`."""
        charge = request.charge
        blocks = self._network.blocks
        # The requests of earlier rounds are no longer needed.
        self._sample_requests = [earlier for earlier in self._sample_requests if earlier.round == request.round]
        self._sample_requests.append(request)
        if request.of == "workers":
            return [self._draws_of_workers(request) < charge.rate] * len(blocks)
        n_records = self._records[self._network.nodes][:, None]
        drawn = self.noise.uniform(
            f"batch {charge.name}", self._noise_counter(request), self._most_records, self._network.nodes
        )
        is_sampled = (drawn < charge.rate) & (np.arange(self._most_records) < n_records)
        weights = is_sampled / (charge.rate * n_records)
        return [weights[rows] for rows in blocks]

    def _draws_of_workers(self, request: Subsample) -> NDArray[np.float64]:
        """Return a uniform number for each worker, which decides whether the worker is sampled.

        The accounting needs independent numbers for each release, which `request.charge` identifies. The first release
        of a round that samples workers uses the plain stream "workers". Further ones get streams of their own.
        """
        first_of_round = next(sample for sample in self._sample_requests if sample.of == "workers")
        if request.charge == first_of_round.charge:
            return self.noise.common_uniform("workers", request.round, self._layout.n)
        return self.noise.common_uniform(f"workers {request.charge.name}", self._noise_counter(request), self._layout.n)

    @staticmethod
    def _noise_counter(request: Release | Perturb | Subsample) -> int:
        """Return a unique number for the round and the step of a release.

        Raises:
            RunError: all numbers are used.
        """
        if request.round >= 1 << 24 or request.charge.step >= 1 << 8:
            raise RunError(
                f"round {request.round}, step {request.charge.step}: at most 2^24 rounds of 2^8 steps have"
                " independent noise"
            )
        return request.round + (request.charge.step << 24)

    @property
    def _rounds(self) -> int:
        """The number of rounds up to the last release that the run has reached, and at least 1."""
        assert self.ledger is not None
        reached = self.ledger.reached
        return self.ledger.entries[reached - 1].round + 1 if reached else 1

    def columns(self) -> dict[str, float]:
        """Return epsilon of the most exposed worker, against an observer of the broadcasts and against the server."""
        if self.ledger is None or self.privacy is None:
            return {}
        started = time.perf_counter()
        if self.rough_until is None:
            spent = self.ledger.epsilon_so_far()
        else:
            # A fast upper bound is enough. It rounds the numbers of releases up, but not beyond those that the run
            # will have at its horizon, the round `rough_until`.
            growth_until_horizon = max(1.0, self.rough_until / self._rounds)
            spent = self.ledger.rough_epsilon(growth_until_horizon)
        self.seconds += time.perf_counter() - started
        return {"epsilon": spent, "epsilon_server": math.inf if self.privacy.trust == "central" else spent}

    def notes(self) -> Sequence[str]:
        if self.privacy is None or comes_with_fedsim(self._run.algorithm):
            return ()
        notes = []
        if self._unprotected:
            names = ", ".join(sorted(self._unprotected))
            notes.append(
                f"epsilon only covers Release and Perturb, but the algorithm also sends {names} without noise. If these"
                " messages depend on records, the run is not differentially private"
            )
        notes += [
            f"the release {name!r} has a rate below 1, but no Subsample with its charge. epsilon is too small unless"
            " each such release has its own secret Poisson sample"
            for name in sorted(self._unsampled)
        ]
        return notes

    def open(self, folder: Path, again: bool, saved: Mapping[str, NDArray], observed: Callable[[str], float]) -> None:
        """Store the ledger in the run's folder. A resumed run continues the existing ledger.

        Args:
            folder: the run's folder.
            again: whether the run is resumed. Otherwise, an existing ledger is cleared.
            saved: the arrays of the checkpoint.
            observed: returns the value that the metrics have already recorded in a column.

        Raises:
            RunError: the ledger belongs to another run, has another privacy guarantee, or lacks releases of the
                checkpoint or of the recorded epsilon.
        """
        if self.ledger is None or self.privacy is None:
            return
        guarantee = {name: field_values(self.privacy)[name] for name in ("unit", "relation", "trust", "delta")}
        # The exposure says how strongly each worker's data affects a release.
        header = {**guarantee, "exposure": self.ledger.exposure.tolist()}
        is_writer = self._layout.rank == 0
        text_in_file = self.ledger.open(folder, again) if is_writer else ""
        existing_text = self._layout.transport.broadcast_object(text_in_file)
        try:
            if existing_text:
                stored_header, _ = read(existing_text)
                self._refuse_other_ledger(stored_header, header, folder / FILE)
            self.ledger.merge(existing_text, **_ledger_at_checkpoint(saved))
        except RunError:
            # A rejected ledger must not stay open.
            self.close()
            raise
        if is_writer and not existing_text:
            self.ledger.begin(header)
        self._refuse_missing_releases(observed("epsilon"), folder / FILE)

    def _refuse_missing_releases(self, recorded_epsilon: float, file: Path) -> None:
        """Raise RunError unless the ledger explains at least the epsilon that the metrics already show."""
        assert self.ledger is not None
        # If the metrics show a rough upper bound of epsilon, compare them with the same bound for the whole ledger.
        # The message names the ledger's exact epsilon in both cases.
        metrics_are_exact = self.rough_until is None
        comparable_epsilon = self.ledger.epsilon() if metrics_are_exact else self.ledger.rough_epsilon(so_far=False)
        if comparable_epsilon < recorded_epsilon * (1 - 1e-9):
            raise RunError(
                f"{file}: the ledger contains epsilon = {self.ledger.epsilon():.6g}, but the run had used"
                f" {recorded_epsilon:.6g}, so some releases are missing. Restore the ledger, or start a new run and"
                " count both"
            )

    @staticmethod
    def _refuse_other_ledger(stored_header: dict[str, Any], header: dict[str, Any], file: Path) -> None:
        """Reject a ledger with another privacy guarantee or other weights, since the costs depend on both."""
        old_guarantee, new_guarantee = dict(stored_header), dict(header)
        old_exposure = np.asarray(old_guarantee.pop("exposure", ()))
        new_exposure = np.asarray(new_guarantee.pop("exposure"))
        if old_guarantee != new_guarantee:
            raise RunError(
                f"{file}: started under {old_guarantee}, but the scenario now says {new_guarantee}. Start a new run"
            )
        if old_exposure.shape != new_exposure.shape or not np.allclose(old_exposure, new_exposure, rtol=1e-12, atol=0):
            raise RunError(f"{file}: numbers or weights of records have changed since the start. Start a new run")

    def save(self) -> dict[str, NDArray]:
        """Return the ledger's state for a checkpoint: its number of releases, their hash (`seal`), and `reached`.

        `reached` is the number of releases that the run has arrived at. It is smaller than the number of entries while
        a resumed run repeats rounds that are already in the ledger.
        """
        if self.ledger is None:
            return {}
        seal = np.frombuffer(self.ledger.seal, np.uint8)
        reached = np.array(self.ledger.reached)
        return {"ledger.entries": np.array(len(self.ledger.entries)), "ledger.reached": reached, "ledger.seal": seal}

    def close(self) -> None:
        """Close the ledger."""
        if self.ledger is not None:
            self.ledger.close()

    def facts(self) -> dict[str, Any]:
        """Return the privacy guarantee, and what the run has used of its budget."""
        if self.ledger is None or self.privacy is None:
            return {}
        return {"privacy": self._facts(self.ledger, self.privacy)}

    def _facts(self, ledger: Ledger, p: Privacy) -> dict[str, Any]:
        """Return the privacy report. A trusted server sees messages without noise, so its epsilon is infinite."""
        spent = ledger.by_worker()
        if p.trust == "central":
            server = [math.inf] * len(spent)
        else:
            server = spent
        return {
            "unit": p.unit,
            "relation": p.relation,
            "trust": p.trust,
            "honest": p.honest or (len(spent) if p.trust == "secagg" else None),
            "delta": p.delta,
            "epsilon": max(spent),
            "epsilon_server": max(server),
            "epsilon_by_worker": {"broadcasts": spent, "server": server},
            "budget": self.budget,
            "multipliers": self.multipliers,
            "releases": len(ledger.entries),
            "accountant": "privacy loss distributions (dp-accounting)" if ledger.sampled else "exact Gaussian",
            "calibration": p.calibration if p.epsilon is not None else "multipliers given",
            "noise": SECURE if p.secure_noise else REPRODUCIBLE,
            "refused": self.refusal,
            "accounting_seconds": self.seconds,
        }


def _ledger_at_checkpoint(saved: Mapping[str, NDArray]) -> dict[str, Any]:
    """Return what a checkpoint knows about the ledger, as keyword arguments of `Ledger.merge`.

    `least` is the number of releases at the checkpoint, so the ledger must have at least as many. `seal` is their hash.
    `reached` says how many of them the run had arrived at: fewer, if it was repeating rounds after an interruption.
    """
    if "ledger.seal" in saved:
        seal = saved["ledger.seal"].tobytes()
    else:
        seal = b""
    least = int(saved.get("ledger.entries", 0))
    return {"least": least, "seal": seal, "reached": int(saved.get("ledger.reached", least))}


SECURE = "from the operating system's entropy"
REPRODUCIBLE = "from the seed of the scenario, for research only. To protect real data, set privacy.secure_noise: true"
