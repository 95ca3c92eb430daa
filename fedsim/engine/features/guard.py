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
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.frozen import field_values
from fedsim.api.privacy import Charge, Perturb, PrivateRequest, Release, Spend, Subsample
from fedsim.api.requests import Request, Sum
from fedsim.components.registry import comes_with_fedsim
from fedsim.engine.bounds import Spent
from fedsim.engine.feature import Feature, PassOn, Run
from fedsim.engine.features.leaks import Leaks
from fedsim.engine.features.noise import Noise
from fedsim.errors import RunError
from fedsim.privacy.ledger import FILE, Entry, Ledger, read

if TYPE_CHECKING:
    from fedsim.api.privacy import Privacy
    from fedsim.api.problem import Problem
    from fedsim.engine.network.answers import LocalNetwork
    from fedsim.parallel.layout import Layout

Tap = Callable[[Release | Perturb, NDArray[np.float64]], None]

# The counter of a random stream has the round in its low bits, and the step of the release in the bits above.
_ROUND_BITS = 24
_STEP_BITS = 8
_EPSILON_TOLERANCE = 1e-9  # relative difference up to which two computed epsilons count as equal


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
        upper_bound_until: the horizon of a run whose columns only need an upper bound of epsilon, or None.
        audit_callbacks: functions that receive every release, and the values that an observer sees. Audits use them.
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
        self.multipliers = dict(multipliers)  # the noise's standard deviation divided by the sensitivity, by release
        self.budget = budget
        self._layout = layout
        self._worker_weights = problem.shares
        self._n_records_by_worker = problem.records
        self._most_records = int(problem.records.max())
        secure = privacy is not None and privacy.secure_noise
        self.noise = Noise(layout, None if secure else seed)
        self._noise_source_name = "system" if secure else f"{seed:016x}"  # for the entries of the ledger
        self.refusal: str | None = None  # describes the release that would have exceeded the budget
        self.audit_callbacks: list[Tap] = []
        self.ledger: Ledger | None = None
        self.seconds = 0.0  # time spent on accounting
        # By default, the metrics show the exact epsilon. If that is too slow, the caller sets this to the number of
        # rounds of the whole run. The metrics then show a fast upper bound of epsilon, which needs this number.
        self.upper_bound_until: float | None = None
        self._start_bookkeeping()
        if privacy is not None:
            self.ledger = self._new_ledger(privacy)

    def _start_bookkeeping(self) -> None:
        """Create the empty records for checking releases (noisy results that the algorithm publishes)."""
        self._leak_checker: Leaks | None = None  # only for custom algorithms
        self._is_inside_private_sum = False  # true while the guard sends its own `Sum`, which is no leak
        # The round and the description (charge) of each release whose budget is reserved, but not yet used.
        self._reserved_charges: set[tuple[int, Charge]] = set()
        # The round, name, step and worker of all releases of this process.
        self._released: set[tuple[int, str, int, int | None]] = set()
        self._sample_requests_of_round: list[Subsample] = []
        # This maps a random stream `(kind, name, counter)` to a label of its first user, such as "worker 3".
        self._first_owner_of_stream: dict[tuple[str, str, int], str] = {}

    def _new_ledger(self, privacy: Privacy) -> Ledger:
        """Return an empty ledger of the privacy costs, which knows each worker's exposure.

        The exposure says how strongly one protected unit (a record, or the whole worker) affects a release, relative to
        the most exposed worker.
        """
        if privacy.trust == "local":
            exposure = np.ones(self._layout.n)  # The server sees each message alone, so weights in a sum do not matter.
        else:
            exposure = self._unit_weights / self._unit_weights.max()
        # A resumed run may repeat rounds. With secure noise they get new noise, and so cost privacy a second time.
        return Ledger(privacy.delta, privacy.relation, exposure.tolist(), fresh=privacy.secure_noise)

    @property
    def _unit_weights(self) -> NDArray[np.float64]:
        """Weight of one unit (record, or worker) of each worker in a sum over workers, `[n]`."""
        if self.privacy is not None and self.privacy.unit == "user":
            return self._worker_weights
        return self._worker_weights / self._n_records_by_worker

    def join(self, run: Run) -> None:
        self._network: LocalNetwork = run.network
        if self.privacy is not None and not comes_with_fedsim(run.algorithm):
            self._leak_checker = Leaks(run)

    def answer(self, requests: list[Any], pass_on: PassOn) -> list[Any]:
        """Return each block's answer to its private request. Other requests are passed on."""
        first = requests[0]
        if not isinstance(first, PrivateRequest):
            if self._leak_checker and not self._is_inside_private_sum:
                self._leak_checker.see_plain_request(requests)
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

    def _reserve_budget(self, request: Spend) -> None:
        """Write the charges of a round to the ledger before anything is released, unless they exceed the budget."""
        if self.ledger is None:
            return
        started = time.perf_counter()
        # `planned` leaves out the entries that a resumed run repeats without revealing anything new.
        new_entries = self.ledger.planned(self._ledger_entry(request.round, charge) for charge in request.charges)
        if self.budget is not None and not self.ledger.fits(new_entries, self.budget):
            names = ", ".join(sorted({charge.name for charge in request.charges}))
            self.refusal = f"epsilon: round {request.round} ({names}) would exceed the budget of {self.budget:g}"
            raise PrivacyBudgetExceeded("epsilon", f"{self.budget:g}", self.refusal)
        self.ledger.write(new_entries)
        self._reserved_charges = {(request.round, charge) for charge in request.charges}
        self.seconds += time.perf_counter() - started

    def _ledger_entry(self, round_number: int, charge: Charge) -> Entry:
        """Return the ledger's entry for one noisy result (release), which `charge` describes."""
        if charge.name not in self.multipliers:
            raise RunError(f"Spend: the release {charge.name!r} is not planned. Add a Planned of this name to plan()")
        noise_multiplier = self.multipliers[charge.name]
        return Entry(
            round=round_number,
            release=charge.name,
            step=charge.step,
            z=noise_multiplier,
            rate=charge.rate,
            worker=charge.worker,
            key=self._noise_source_name,
        )

    def _use_reserved_charge(self, request: Release | Perturb) -> None:
        """Use up the privacy budget that was reserved for this release (noisy result), or raise RunError.

        Each reservation pays for exactly one release. A run without privacy needs no reservations.
        """
        reservation = request.round, request.charge
        # `self.ledger` and `self.privacy` are both None in a run without privacy.
        if self.ledger is not None and reservation not in self._reserved_charges:
            raise RunError(
                f"release {request.charge.name!r} of round {request.round} has no budget reserved. Await Spend"
                " first, with one charge (name, step, worker) for each release"
            )
        self._reserved_charges.discard(reservation)
        # A release that is repeated with a new reservation would get the same seeded noise. Subtracting the two results
        # would cancel the noise, so the call below raises RunError for a repeat.
        if self.privacy is not None and not self.privacy.secure_noise:
            self._register_unique_release(request.round, request.charge)

    def _register_unique_release(self, round_number: int, charge: Charge) -> None:
        """Record a release. Raise RunError if an earlier one had the same round, name, step and worker.

        A repeated release would get the same noise, and would not be counted.
        """
        release_id = round_number, charge.name, charge.step, charge.worker
        if release_id in self._released:
            raise RunError(
                f"release {charge.name!r} with round {round_number} and step {charge.step} is repeated, so it would get"
                " the same noise. Pass the current round, and number its releases, as in Charge(name, step=t)"
            )
        self._released.add(release_id)

    def _check_sampling(self, request: Release | Perturb) -> None:
        """Check the claim that a noisy result uses only a secret random sample of the workers or records.

        The claim is a sampling rate below 1 in `request.charge`, and it lowers the privacy cost. A sample that the
        server can see is an error.
        """
        charge = request.charge
        if self.privacy is None or charge.rate == 1:
            return
        samples = self._samples_drawn_for(request)
        if self._leak_checker and not samples:  # Only custom algorithms have a leak checker.
            self._leak_checker.see_missing_sample(charge)  # This adds a warning to the run's result.
        has_sampled_workers = any(sample.of == "workers" for sample in samples)
        server_sees_who_sends = self.privacy.trust == "local"
        if has_sampled_workers and server_sees_who_sends:
            self._refuse_visible_sample(request)

    def _samples_drawn_for(self, request: Release | Perturb) -> list[Subsample]:
        """Return the earlier requests for a random sample that have the same round and charge as this request."""
        return [
            sample
            for sample in self._sample_requests_of_round
            if (sample.round, sample.charge) == (request.round, request.charge)
        ]

    def _refuse_visible_sample(self, request: Release | Perturb) -> None:
        """Raise RunError if only some workers send. Call it if workers are sampled and the trust is "local".

        Sampling only lowers the privacy cost if it is secret, but with local trust the server sees who sends.
        """
        sender_mask = request.rows if isinstance(request, Release) else None  # None: all workers of this round
        n_senders = self._network.participants(sender_mask)
        if n_senders < self._layout.n:
            raise RunError(
                "privacy.trust: with local, the server sees which workers send, so their sample is not secret. Use"
                " trust: central, or a charge with the rate 1"
            )

    def deviation(self, charge: Charge, radius: float) -> float:
        """Return the standard deviation of the noise of a sum over workers: multiplier times sensitivity.

        The sum has a term for each protected unit (a record, or a whole worker), which is clipped to `radius`.
        """
        assert self.privacy is not None
        largest_change_of_term = self.privacy.factor * radius  # 2 radii if a unit is replaced, and otherwise 1
        largest_weight_of_term = float(self._unit_weights.max())
        # Sampled terms are divided by the sampling rate to keep the sum unbiased, and so are their changes.
        sensitivity = largest_change_of_term * largest_weight_of_term / charge.rate
        return self.multipliers[charge.name] * sensitivity

    def message_deviations(self, charge: Charge, radius: float) -> NDArray[np.float64]:
        """Return the standard deviation of the noise that each worker of this rank adds to its message, `[rows]`.

        The server sums the messages with the workers' weights. `radius` is the clipping radius, and `charge` has the
        name and the sampling rate of the sum.
        """
        assert self.privacy is not None
        if self.privacy.trust == "local":
            return self._deviations_with_local_trust(charge, radius, self.privacy)
        return self._deviations_in_secure_sum(charge, radius, self.privacy)

    def _deviations_with_local_trust(self, charge: Charge, radius: float, privacy: Privacy) -> NDArray[np.float64]:
        """Return the standard deviations with which each message is private by itself: multiplier times sensitivity.

        A message is a mean with a term for each protected unit (a record, or the whole worker), clipped to `radius`.
        """
        nodes = self._network.nodes  # the workers that run on this rank in this round
        n_radii = privacy.factor  # Changing a unit moves its term by at most 1 or 2 radii.
        # The weight of a term in the mean is 1 / (number of records), or 1 if the unit is the whole worker.
        weight_of_term = self._unit_weights[nodes] / self._worker_weights[nodes]
        # Sampled terms are divided by the sampling rate, which keeps the message unbiased.
        return self.multipliers[charge.name] * n_radii * radius * weight_of_term / charge.rate

    def _deviations_in_secure_sum(self, charge: Charge, radius: float, privacy: Privacy) -> NDArray[np.float64]:
        """Return the standard deviations with which the honest workers together add the noise of a trusted server.

        The sum needs the deviation s. Variances add up, so each of h honest workers contributes `s / sqrt(h)`. The sum
        multiplies a message by its worker's weight w, so the message itself needs `s / (w * sqrt(h))`.
        """
        nodes = self._network.nodes  # the workers that run on this rank in this round
        deviation_of_sum = self.deviation(charge, radius)
        n_honest = self._layout.n if privacy.honest is None else privacy.honest
        return deviation_of_sum / (self._worker_weights[nodes] * math.sqrt(n_honest))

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

    def _release(self, release: Release, requests: list[Any]) -> list[torch.Tensor]:
        """Return the weighted sum of the workers' messages, with noise for privacy, once for each block.

        `requests` has a request for each block of workers. They only differ in their messages `v`, so the first one,
        `release`, stands for all. With "central" trust, the server adds the noise. With "local" trust or with secure
        aggregation ("secagg"), each worker adds its own.
        """
        self._use_reserved_charge(release)
        self._check_sampling(release)
        if self._leak_checker:
            self._leak_checker.see_release(requests)
        messages = [request.v for request in requests]
        trust = None if self.privacy is None else self.privacy.trust
        workers_add_noise = trust in ("secagg", "local")
        if workers_add_noise:
            self._refuse_missing_workers(release)
            messages = self._with_worker_noise(release, messages)
        total = self._weighted_sum(messages, senders=release.rows)
        if trust == "central":
            total = self._with_server_noise(release, total)

        if trust == "local":  # An observer sees each message, and not only their sum.
            self._notify_audits(release, lambda: torch.cat(messages))
        else:
            self._notify_audits(release, lambda: total)
        return [total] * len(requests)

    def _notify_audits(self, request: Release | Perturb, observed: Callable[[], torch.Tensor]) -> None:
        """Call each audit's callback with the values that an observer sees. Without audits, these are not computed."""
        for callback in self.audit_callbacks:
            callback(request, observed().double().numpy())

    def _weighted_sum(self, values: list[torch.Tensor], senders: NDArray[np.bool_] | None) -> torch.Tensor:
        """Return the sum of the senders' rows (None: all rows), weighted by their shares of the objective."""
        network = self._network
        weights = [torch.from_numpy(self._worker_weights[network.nodes[rows]]) for rows in network.blocks]
        # The sum is a request like any other, so the features that follow see it, too.
        sums: list[Request] = [Sum(v, weight=w, rows=senders) for v, w in zip(values, weights, strict=True)]
        self._is_inside_private_sum = True  # Otherwise, the guard would report its own `Sum` as a leak without noise.
        total = network.answer(sums)[0]  # Every block receives the same total.
        self._is_inside_private_sum = False
        return total

    def _with_server_noise(self, request: Release, total: torch.Tensor) -> torch.Tensor:
        """Return a sum with the noise that a trusted server adds."""
        name = self._stream_name(request, "noise of the server")
        standard_normal = self.noise.common_normal(name, self._noise_counter(request), total.shape[1])
        deviation = self.deviation(request.charge, request.radius)
        return total + (deviation * torch.from_numpy(standard_normal)).to(total.dtype)

    def _with_worker_noise(self, request: Release, values: list[torch.Tensor]) -> list[torch.Tensor]:
        """Add Gaussian noise to each worker's message. `values` and the result have a tensor for each block."""
        dim = values[0].shape[1]
        name = self._stream_name(request, "noise of workers")
        standard_normal = self.noise.normal(name, self._noise_counter(request), dim, self._network.nodes)
        deviations = self.message_deviations(request.charge, request.radius)
        noise = torch.from_numpy(deviations[:, None] * standard_normal)
        noise_by_block = noise.to(values[0].dtype).split([len(v) for v in values])
        return [v + block_noise for v, block_noise in zip(values, noise_by_block, strict=True)]

    def _refuse_missing_workers(self, request: Release) -> None:
        """Raise RunError if too few workers add their share of the noise to a secure sum.

        With local trust, each message has enough noise by itself, so any number of workers may send.
        """
        assert self.privacy is not None
        if self.privacy.trust == "local":
            return
        # Workers with the weight 0 send nothing.
        has_weight = self._worker_weights > 0
        is_sender = has_weight if request.rows is None else has_weight & request.rows
        n_senders = self._network.participants(is_sender)
        n_required = self.privacy.honest or self._layout.n  # By default, the noise of all workers is needed.
        if n_senders < n_required:
            raise RunError(
                f"secure aggregation: only {n_senders} of {self._layout.n} workers take part in round {request.round},"
                " so the sum of their noise is too small. Set privacy.honest to the number that always participates"
            )

    def _perturb(self, first: Perturb, requests: list[Any]) -> list[torch.Tensor]:
        """Let workers add noise to their own rows, and return the rows of each block. Without privacy, none is added.

        `requests` has a request for each block. They only differ in rows `v` and radii, so `first` stands for all.
        """
        self._use_reserved_charge(first)
        self._check_sampling(first)
        values = [request.v for request in requests]
        if self.privacy is None:
            return values
        _require_local_trust(first.charge, self.privacy)
        if self._leak_checker:
            self._leak_checker.see_noise(first.charge)

        clipping_radii = torch.cat([request.radius for request in requests])
        joint_request = Perturb(first.round, torch.cat(values), first.charge, clipping_radii)
        noisy = self._noisy_rows(joint_request)
        self._notify_audits(joint_request, lambda: noisy)
        return list(noisy.split([len(v) for v in values]))

    def _noisy_rows(self, request: Perturb) -> torch.Tensor:
        """Return the values of a request that has all rows of this rank, with each worker's noise added."""
        name = self._stream_name(request, "noise of workers")
        standard_normal = self.noise.normal(name, self._noise_counter(request), request.v.shape[1], self._network.nodes)
        noise = self.row_deviations(request.charge, request.radius)[:, None] * standard_normal
        return request.v + torch.from_numpy(noise).to(request.v.dtype)

    def row_deviations(self, charge: Charge, radius: torch.Tensor) -> NDArray[np.float64]:
        """Return the standard deviation of the noise that each worker adds to its own row in a `Perturb`, `[rows]`.

        A row is a mean over sampled units (users or records), each clipped to `radius [rows, 1]`. So

            deviation = noise multiplier * privacy.factor * radius / expected number of sampled units.

        Changing one unit moves its term by at most `privacy.factor` radii: 1 or 2. If `charge` names a single worker,
        all others get the deviation 0.
        """
        assert self.privacy is not None
        nodes = self._network.nodes
        n_units = 1 if self.privacy.unit == "user" else self._n_records_by_worker[nodes]
        expected_sampled_units = charge.rate * n_units
        adds_noise = np.full(len(nodes), True) if charge.worker is None else nodes == charge.worker
        unit_weight_in_row = np.where(adds_noise, 1.0, 0.0) / expected_sampled_units
        radius_by_row = radius[:, 0].double().numpy()
        with np.errstate(invalid="ignore"):  # The radius of a run that diverges may be infinite.
            return self.multipliers[charge.name] * self.privacy.factor * unit_weight_in_row * radius_by_row

    def _subsample(self, request: Subsample) -> list[Any]:
        """Draw a secret random sample of workers or of records, and return it for each block of rows."""
        self._remember_sample_request(request)
        blocks = self._network.blocks
        if request.of == "workers":
            # Every block gets the same mask `[n]` of all workers.
            is_sampled = self._draws_of_workers(request) < request.charge.rate
            return [is_sampled] * len(blocks)
        # Each block gets the weights of its own workers' records.
        record_weights = self._sample_records(request)
        return [record_weights[rows] for rows in blocks]

    def _remember_sample_request(self, request: Subsample) -> None:
        """Record a request for a random sample, for later checks. Forget the requests of earlier rounds."""
        self._sample_requests_of_round = [
            earlier for earlier in self._sample_requests_of_round if earlier.round == request.round
        ]
        self._sample_requests_of_round.append(request)

    def _sample_records(self, request: Subsample) -> NDArray[np.float64]:
        """Sample each record independently, and return its weight in its worker's mean, or 0 if it is not sampled.

        The result has a row for each worker of this rank, padded with zeros to the largest number of records.
        """
        charge = request.charge
        probability = charge.rate
        nodes = self._network.nodes
        n_records = self._n_records_by_worker[nodes][:, None]
        name = self._stream_name(request, "sample of records")
        drawn = self.noise.uniform(f"batch {name}", self._noise_counter(request), self._most_records, nodes)
        is_record = np.arange(self._most_records) < n_records
        is_sampled = (drawn < probability) & is_record
        return is_sampled / (probability * n_records)

    def _draws_of_workers(self, request: Subsample) -> NDArray[np.float64]:
        """Return a uniform random number for each worker, `[n]`, which decides whether the worker is sampled.

        A round may sample workers for several noisy results (releases). The first sample depends only on the round.
        Further samples must be independent of it, so they also depend on the name and the step of their release.
        """
        first_request = next(sample for sample in self._sample_requests_of_round if sample.of == "workers")
        is_for_first_release = request.charge == first_request.charge
        if is_for_first_release:
            return self.noise.common_uniform("workers", request.round, self._layout.n)
        name = self._stream_name(request, "sample of workers")
        round_and_step = self._noise_counter(request)
        return self.noise.common_uniform(f"workers {name}", round_and_step, self._layout.n)

    def _stream_name(self, request: Release | Perturb | Subsample, kind: str) -> str:
        """Return the name of the random stream for a request, such that no two releases use the same random numbers.

        A stream is named after its release (noisy result), such as "gradient". If another owner has already taken it in
        this round and step, the name becomes "gradient for worker 3". `kind` is its purpose, as in "noise of workers".
        """
        name = request.charge.name
        owner = _stream_owner(request)
        stream = kind, name, self._noise_counter(request)
        if stream not in self._first_owner_of_stream:
            self._first_owner_of_stream[stream] = owner
        is_first_owner = owner == self._first_owner_of_stream[stream]
        return name if is_first_owner else f"{name} for {owner}"

    @staticmethod
    def _noise_counter(request: Release | Perturb | Subsample) -> int:
        """Return the counter of a request's random stream: a different number for each pair of round and step.

        Raises:
            RunError: the round or the step is too large for its bits.
        """
        if request.round >= 1 << _ROUND_BITS or request.charge.step >= 1 << _STEP_BITS:
            raise RunError(
                f"round {request.round}, step {request.charge.step}: at most 2^24 rounds of 2^8 steps have"
                " independent noise"
            )
        return request.round + (request.charge.step << _ROUND_BITS)

    @property
    def _n_rounds_reached(self) -> int:
        """The number of rounds up to and including that of the run's latest release, or 1 before any release."""
        assert self.ledger is not None
        n_releases = self.ledger.reached  # The ledger of a resumed run may have more entries, which it will repeat.
        if not n_releases:
            return 1
        latest_release = self.ledger.entries[n_releases - 1]
        return latest_release.round + 1  # Rounds are numbered from 0.

    def columns(self) -> dict[str, float]:
        """Return epsilon of the most exposed worker, against an observer of the broadcasts and against the server."""
        if self.ledger is None or self.privacy is None:
            return {}
        started = time.perf_counter()
        epsilon = self._epsilon_for_metrics(self.ledger)
        self.seconds += time.perf_counter() - started  # The privacy report shows the time spent on accounting.
        server_sees_raw_messages = self.privacy.trust == "central"  # Then there is no guarantee against it.
        return {"epsilon": epsilon, "epsilon_server": math.inf if server_sees_raw_messages else epsilon}

    def _epsilon_for_metrics(self, ledger: Ledger) -> float:
        """Return the exact epsilon so far, or a fast upper bound if the caller has set `upper_bound_until`."""
        if self.upper_bound_until is None:
            return ledger.epsilon_so_far()
        return self._fast_bound_of_epsilon(ledger, n_rounds_of_run=self.upper_bound_until)

    def _fast_bound_of_epsilon(self, ledger: Ledger, n_rounds_of_run: float) -> float:
        """Return a fast upper bound of the epsilon so far, in a run that will have `n_rounds_of_run` rounds in all.

        The bound is the epsilon of slightly more releases than have been made. The ledger rounds their number up, so
        that many rounds share one cached result.
        """
        # Assume that every round makes equally many releases. Their number will then still grow by this factor.
        growth_until_end = max(1.0, n_rounds_of_run / self._n_rounds_reached)
        # The ledger rounds up by at most `growth`, so it does not count more releases than the whole run will make.
        return ledger.rough_epsilon(growth=growth_until_end)

    def notes(self) -> Sequence[str]:
        """Warn of ways in which a custom algorithm may leak more than its epsilon says."""
        return self._leak_checker.notes() if self._leak_checker else ()

    def open(self, folder: Path, again: bool, saved: Mapping[str, NDArray], observed: Callable[[str], float]) -> None:
        """Open the ledger, the file that lists all noisy results (releases), in the run's folder.

        Args:
            folder: the run's folder.
            again: true if the run is resumed, and continues its ledger. A new run clears an existing ledger.
            saved: the arrays of the checkpoint.
            observed: `observed("epsilon")` is the largest epsilon in the metrics before the run was interrupted.

        Raises:
            RunError: the ledger belongs to another run, or has another privacy guarantee. Or it is incomplete: it has
                fewer releases than the checkpoint, or too few to explain the epsilon in the metrics.
        """
        if self.ledger is None or self.privacy is None:
            return
        header = _ledger_header(self.privacy, self.ledger)
        self._load_or_begin_ledger(self.ledger, header, folder, is_resumed=again, saved=saved)
        recorded_epsilon = observed("epsilon")
        self._refuse_missing_releases(recorded_epsilon, folder / FILE)

    def _load_or_begin_ledger(
        self, ledger: Ledger, header: dict[str, Any], folder: Path, is_resumed: bool, saved: Mapping[str, NDArray]
    ) -> None:
        """Open the ledger's file, and load its releases on all ranks. A new file gets the `header`.

        If the file does not match `header` or the checkpoint `saved`, close it and raise RunError.
        """
        # Only rank 0 reads and writes the file.
        is_writer = self._layout.rank == 0
        text_of_writer = ledger.open(folder, is_resumed) if is_writer else ""
        existing_text = self._layout.transport.broadcast_object(text_of_writer)  # It is empty for a new ledger.
        try:
            self._continue_ledger(existing_text, header, saved, folder / FILE)
        except RunError:
            self.close()
            raise
        if is_writer and not existing_text:
            ledger.begin(header)

    def _continue_ledger(self, text: str, header: dict[str, Any], saved: Mapping[str, NDArray], file: Path) -> None:
        """Load the releases from the `text` of the ledger's file, which is empty for a new run.

        Raises:
            RunError: the file's header differs from `header`, or releases from before the checkpoint `saved` are
                missing or changed.
        """
        assert self.ledger is not None
        if text:
            stored_header, _ = read(text)
            self._refuse_other_ledger(stored_header, header, file)
        checkpoint = _ledger_at_checkpoint(saved)
        self.ledger.merge(
            text,
            least=checkpoint.n_recorded,  # The file must have at least the releases that it had at the checkpoint.
            seal=checkpoint.digest,  # These releases must still have this hash.
            reached=checkpoint.n_executed,  # The run resumes after this number of releases, and repeats the later ones.
        )

    def _refuse_missing_releases(self, recorded_epsilon: float, file: Path) -> None:
        """Raise RunError if the ledger has lost releases, so that its epsilon is below the one in the run's metrics."""
        assert self.ledger is not None
        if self._total_epsilon_as_in_metrics(self.ledger) < recorded_epsilon * (1 - _EPSILON_TOLERANCE):
            # The test may have used an upper bound, but the message always gives the ledger's exact epsilon.
            raise RunError(
                f"{file}: the ledger contains epsilon = {self.ledger.epsilon():.6g}, but the run had used"
                f" {recorded_epsilon:.6g}, so some releases are missing. Restore the ledger, or start a new run and"
                " count both"
            )

    def _total_epsilon_as_in_metrics(self, ledger: Ledger) -> float:
        """Return the epsilon of all releases in the ledger, in the form that the metrics show: exact, or a bound.

        The metrics show a fast upper bound if the caller has requested it by setting `upper_bound_until`.
        """
        if self.upper_bound_until is None:
            return ledger.epsilon()
        # `so_far=False` also includes the releases that a resumed run has yet to repeat.
        return ledger.rough_epsilon(so_far=False)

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
        saved = {"ledger.entries": np.array(len(self.ledger.entries)), "ledger.reached": reached, "ledger.seal": seal}
        if self._leak_checker:
            saved |= self._leak_checker.save()
        return saved

    def load(self, saved: Mapping[str, NDArray]) -> None:
        """Restore the notes. The ledger continues in `open`."""
        if self._leak_checker:
            self._leak_checker.load(saved)

    def close(self) -> None:
        """Close the ledger."""
        if self.ledger is not None:
            self.ledger.close()

    def facts(self) -> dict[str, Any]:
        """Return the privacy guarantee, and what the run has used of its budget."""
        if self.ledger is None or self.privacy is None:
            return {}
        return {"privacy": self._privacy_report(self.ledger, self.privacy)}

    def _privacy_report(self, ledger: Ledger, privacy: Privacy) -> dict[str, Any]:
        """Return the privacy report. A trusted server sees messages without noise, so its epsilon is infinite."""
        epsilons = ledger.by_worker()
        if privacy.trust == "central":
            server_epsilons = [math.inf] * len(epsilons)
        else:
            server_epsilons = epsilons
        # A secure sum relies on the noise of the honest workers. By default, these are all workers.
        default_n_honest = len(epsilons) if privacy.trust == "secagg" else None
        return {
            "unit": privacy.unit,
            "relation": privacy.relation,
            "trust": privacy.trust,
            "honest": privacy.honest or default_n_honest,
            "delta": privacy.delta,
            "epsilon": max(epsilons),
            "epsilon_server": max(server_epsilons),
            "epsilon_by_worker": {"broadcasts": epsilons, "server": server_epsilons},
            "budget": self.budget,
            "multipliers": self.multipliers,
            "releases": len(ledger.entries),
            "accountant": "privacy loss distributions (dp-accounting)" if ledger.sampled else "exact Gaussian",
            "calibration": privacy.calibration if privacy.epsilon is not None else "multipliers given",
            "noise": SECURE_NOISE_TEXT if privacy.secure_noise else SEEDED_NOISE_TEXT,
            "refused": self.refusal,
            "accounting_seconds": self.seconds,
        }


def _stream_owner(request: Release | Perturb | Subsample) -> str:
    """Return a label for the user of a random stream. Requests with different labels must not share a stream."""
    worker = request.charge.worker
    if worker is None:  # The request concerns all workers.
        return "worker None"
    if isinstance(request, Release):
        # A sum takes the noise of the server or of all senders. Sums for two workers would take the same numbers.
        return f"worker {worker}"
    # These requests take only their own worker's numbers from the stream, so they do not overlap.
    return "single workers"


def _require_local_trust(charge: Charge, privacy: Privacy) -> None:
    """Raise RunError if a `Perturb` with this charge adds noise to the rows of all workers, without local trust."""
    if charge.worker is not None:
        return  # The ledger charges a single named worker in full, whatever the trust.
    # Each noisy row is visible by itself. Without local trust, the ledger would assume that only their sum is visible.
    if privacy.trust != "local":
        raise RunError("privacy.trust: every worker adds noise to its own row in this method. Set trust: local")


def _ledger_header(privacy: Privacy, ledger: Ledger) -> dict[str, Any]:
    """Return the header of a ledger: the guarantee, and how strongly each worker's data affects a release."""
    guarantee = {name: field_values(privacy)[name] for name in ("unit", "relation", "trust", "delta")}
    return {**guarantee, "exposure": ledger.exposure.tolist()}


class _LedgerSummary(NamedTuple):
    """The state of the ledger when a checkpoint was saved."""

    n_recorded: int  # releases in the ledger
    n_executed: int  # releases that the run had made; fewer while a resumed run repeats rounds
    digest: bytes  # hash of the entries


def _ledger_at_checkpoint(saved: Mapping[str, NDArray]) -> _LedgerSummary:
    """Read the ledger's state from a checkpoint. Missing keys stand for an empty ledger."""
    digest = saved["ledger.seal"].tobytes() if "ledger.seal" in saved else b""
    n_recorded = int(saved.get("ledger.entries", 0))
    n_executed = int(saved.get("ledger.reached", n_recorded))
    return _LedgerSummary(n_recorded, n_executed, digest)


SECURE_NOISE_TEXT = "from the operating system's entropy"
SEEDED_NOISE_TEXT = (
    "from the seed of the scenario, for research only. To protect real data, set privacy.secure_noise: true"
)
