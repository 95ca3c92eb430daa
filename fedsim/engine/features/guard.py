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
        self._records = problem.records
        self._longest = int(problem.records.max())
        secure = privacy is not None and privacy.secure_noise
        self.noise = Noise(layout, None if secure else seed)
        self._key = "system" if secure else f"{seed:016x}"
        self.refusal: str | None = None
        self.taps: list[Tap] = []
        self.ledger: Ledger | None = None
        self.seconds = 0.0
        self.rough_until: float | None = None
        # The last round in which noise was added to rows, and the requests that have sent data without any noise.
        self._perturbed = -1
        self._is_releasing = False
        self._unprotected = set[str]()
        self._spent: set[tuple[int, Charge]] = set()
        # The round, name, step and worker of all releases of this process.
        self._released: set[tuple[int, str, int, int | None]] = set()
        # The samples of the latest round, in their order, and the releases that had a rate but no sample.
        self._samples: list[Subsample] = []
        self._unsampled = set[str]()
        if privacy is not None:
            if privacy.trust == "local":
                exposure = np.ones(layout.n)
            else:
                exposure = self._unit_weights / self._unit_weights.max()
            self.ledger = Ledger(privacy.delta, privacy.relation, exposure.tolist(), fresh=privacy.secure_noise)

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
        """Return each block's answer to its private request."""
        first = requests[0]
        if not isinstance(first, PrivateRequest):
            # A request needs no noise of its own if it is the sum inside a release, only marks values for an attack,
            # or follows a `Perturb` of this round.
            is_covered = self._is_releasing or isinstance(first, Attacked) or self._run.round <= self._perturbed
            if not is_covered:
                self._unprotected.add(type(first).__name__)
            return pass_on(requests)
        if isinstance(first, Spend):
            self._spend(first)
            return [None] * len(requests)
        if isinstance(first, Subsample):
            return self._subsample(first)
        if isinstance(first, Perturb):
            return self._perturb(first, requests)
        assert isinstance(first, Release)
        return self._release(first, requests)

    def _spend(self, request: Spend) -> None:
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
        self._spent = {(request.round, charge) for charge in request.charges}
        self.seconds += time.perf_counter() - started

    def _entry(self, number: int, charge: Charge) -> Entry:
        if charge.name not in self.multipliers:
            raise RunError(f"Spend: the release {charge.name!r} is not planned. Add a Planned of this name to plan()")
        z = self.multipliers[charge.name]
        return Entry(number, charge.name, charge.step, z, charge.rate, charge.worker, self._key)

    def _paid(self, request: Release | Perturb) -> None:
        """Reject a release without reserved budget. Each charge allows one release: two would reveal the noise."""
        place = request.round, request.charge
        if self.ledger is not None and place not in self._spent:
            raise RunError(
                f"release {request.charge.name!r} of round {request.round} has no budget reserved. Await Spend"
                " first, with one charge (name, step, worker) for each release"
            )
        self._spent.discard(place)
        if self.privacy is not None and not self.privacy.secure_noise:
            self._refuse_repetition(request.round, request.charge)

    def _refuse_repetition(self, number: int, charge: Charge) -> None:
        """Reject a release at the place of an earlier one. It would get the same noise, and not be counted."""
        place = number, charge.name, charge.step, charge.worker
        if place in self._released:
            raise RunError(
                f"release {charge.name!r} with round {number} and step {charge.step} is repeated, so it would get the"
                " same noise. Pass the current round, and number its releases, as in Charge(name, step=t)"
            )
        self._released.add(place)

    def _check_sampling(self, request: Release | Perturb) -> None:
        """Check that a release has the secret sample on which the accounting of its rate relies."""
        charge = request.charge
        if self.privacy is None or charge.rate == 1:
            return
        sampled = {sample.of for sample in self._samples if (sample.round, sample.charge) == (request.round, charge)}
        # `sampled` holds the kinds of samples that were drawn for this charge. A release without any is noted.
        if not sampled:
            self._unsampled.add(charge.name)
        if "workers" not in sampled or self.privacy.trust != "local":
            return
        senders = self._network.participants(request.rows if isinstance(request, Release) else None)
        if senders < self._layout.n:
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
        """Return the standard deviation of the noise that each of this rank's messages gets, `[rows]`."""
        assert self.privacy is not None
        # In a round of some clients, these are not the nodes of the layout.
        privacy = self.privacy
        nodes = self._network.nodes
        shares = self._shares[nodes]
        if privacy.trust == "local":
            sensitivity = self._unit_weights[nodes] / shares
            return self.multipliers[charge.name] * privacy.factor * radius * sensitivity / charge.rate
        # With a secure sum, the noise of the honest workers adds up to that of a central release.
        honest = self._layout.n if privacy.honest is None else privacy.honest
        return self.deviation(charge, radius) / (shares * math.sqrt(honest))

    def deviations(self, request: Release | Perturb) -> NDArray[np.float64]:
        """Return the standard deviation of the noise in each row that an observer sees of a release."""
        if isinstance(request, Perturb):
            return self.row_deviations(request.charge, request.radius)
        if self.privacy is not None and self.privacy.trust == "local":
            return self.message_deviations(request.charge, request.radius)
        return np.array([self.deviation(request.charge, request.radius)])

    def _release(self, first: Release, requests: list[Any]) -> list[torch.Tensor]:
        """Return the noisy weighted sum for each block. The workers or the server add the noise, as `trust` says."""
        self._paid(first)
        self._check_sampling(first)
        network = self._network
        values = [r.v for r in requests]
        trust = None if self.privacy is None else self.privacy.trust
        if trust in ("secagg", "local"):
            self._refuse_missing_workers(first)
            values = self._with_own_noise(first, values)
        weights = [torch.from_numpy(self._shares[network.nodes[rows]]) for rows in network.blocks]
        # The sum is a request like any other, so the features that follow see it, too.
        sums: list[Request] = [Sum(v, weight=w, rows=first.rows) for v, w in zip(values, weights, strict=True)]
        self._is_releasing = True
        total = network.answer(sums)[0]
        self._is_releasing = False
        if trust == "central":
            drawn = self.noise.common_normal(first.charge.name, self._step(first), total.shape[1])
            total = total + (self.deviation(first.charge, first.radius) * torch.from_numpy(drawn)).to(total.dtype)
        for tap in self.taps:
            tap(first, (torch.cat(values) if trust == "local" else total).double().numpy())
        return [total] * len(requests)

    def _with_own_noise(self, request: Release, values: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return the messages of each block with the noise that every worker adds itself."""
        drawn = self.noise.normal(request.charge.name, self._step(request), values[0].shape[1], self._network.nodes)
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
        """Return each block's rows with noise that every worker adds to its own."""
        self._paid(first)
        self._check_sampling(first)
        if self.privacy is None:
            return [r.v for r in requests]
        if first.charge.worker is None and self.privacy.trust != "local":
            raise RunError("privacy.trust: every worker adds noise to its own row in this method. Set trust: local")
        self._perturbed = self._run.round
        v = torch.cat([r.v for r in requests])
        radius = torch.cat([r.radius for r in requests])
        whole = Perturb(first.round, v, first.charge, radius)
        drawn = self.noise.normal(first.charge.name, self._step(first), first.v.shape[1], self._network.nodes)
        noise = torch.from_numpy(self.row_deviations(first.charge, whole.radius)[:, None] * drawn)
        noisy = whole.v + noise.to(first.v.dtype)
        for tap in self.taps:
            tap(whole, noisy.double().numpy())
        return list(noisy.split([len(r.v) for r in requests]))

    def row_deviations(self, charge: Charge, radius: torch.Tensor) -> NDArray[np.float64]:
        """Return the standard deviation of the noise in each row of a `Perturb`, `[rows]`; 0 for other workers."""
        assert self.privacy is not None
        nodes = self._network.nodes
        if charge.worker is None:
            adds_noise = np.full(len(nodes), True)
        else:
            adds_noise = nodes == charge.worker
        # This is the weight of one unit of privacy in a row: a user, or one of its records.
        unit = adds_noise / (charge.rate * (1 if self.privacy.unit == "user" else self._records[nodes]))
        with np.errstate(invalid="ignore"):  # The radius of a run that diverges may be infinite.
            return self.multipliers[charge.name] * self.privacy.factor * unit * radius[:, 0].double().numpy()

    def _subsample(self, first: Subsample) -> list[Any]:
        """Return a Poisson sample for each block: a mask of workers `[n]`, or weights of records `[rows, longest]`."""
        charge = first.charge
        blocks = self._network.blocks
        # The samples of earlier rounds are no longer needed.
        self._samples = [sample for sample in self._samples if sample.round == first.round]
        self._samples.append(first)
        if first.of == "workers":
            return [self._draws_of_workers(first) < charge.rate] * len(blocks)
        records = self._records[self._network.nodes][:, None]
        drawn = self.noise.uniform(f"batch {charge.name}", self._step(first), self._longest, self._network.nodes)
        is_sampled = (drawn < charge.rate) & (np.arange(self._longest) < records)
        weights = is_sampled / (charge.rate * records)
        return [weights[rows] for rows in blocks]

    def _draws_of_workers(self, request: Subsample) -> NDArray[np.float64]:
        """Return a uniform number for each worker. The accounting needs independent ones for each release."""
        first_of_round = next(sample for sample in self._samples if sample.of == "workers")
        if request.charge == first_of_round.charge:
            return self.noise.common_uniform("workers", request.round, self._layout.n)
        return self.noise.common_uniform(f"workers {request.charge.name}", self._step(request), self._layout.n)

    @staticmethod
    def _step(request: Release | Perturb | Subsample) -> int:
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
            spent = self.ledger.rough_epsilon(max(1.0, self.rough_until / self._rounds))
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

        Raises:
            RunError: the ledger belongs to another run, has another privacy guarantee, or lacks releases of the
                checkpoint or of the recorded epsilon.
        """
        if self.ledger is None or self.privacy is None:
            return
        guarantee = {name: field_values(self.privacy)[name] for name in ("unit", "relation", "trust", "delta")}
        header = {**guarantee, "exposure": self.ledger.exposure.tolist()}
        if self._layout.rank == 0:
            text = self.ledger.open(folder, again)
        else:
            text = ""
        text = self._layout.transport.broadcast_object(text)
        try:
            if text:
                self._refuse_another(read(text)[0], header, folder / FILE)
            self.ledger.merge(text, **_counted(saved))
        except RunError:
            # A rejected ledger must not stay open.
            self.close()
            raise
        if not text and self._layout.rank == 0:
            self.ledger.begin(header)
        # The ledger must explain at least the epsilon that the metrics already show.
        recorded = observed("epsilon")
        of_ledger = self.ledger.epsilon() if self.rough_until is None else self.ledger.rough_epsilon(so_far=False)
        if of_ledger < recorded * (1 - 1e-9):
            raise RunError(
                f"{folder / FILE}: the ledger contains epsilon = {self.ledger.epsilon():.6g}, but the run had used"
                f" {recorded:.6g}, so some releases are missing. Restore the ledger, or start a new run and count both"
            )

    @staticmethod
    def _refuse_another(begun: dict[str, Any], header: dict[str, Any], file: Path) -> None:
        """Reject a ledger with another privacy guarantee or other weights, since the costs depend on both."""
        exposures = np.asarray(begun.pop("exposure", ())), np.asarray(header["exposure"])
        now = {name: value for name, value in header.items() if name != "exposure"}
        if begun != now:
            raise RunError(f"{file}: started under {begun}, but the scenario now says {now}. Start a new run")
        if exposures[0].shape != exposures[1].shape or not np.allclose(*exposures, rtol=1e-12, atol=0):
            raise RunError(f"{file}: numbers or weights of records have changed since the start. Start a new run")

    def save(self) -> dict[str, NDArray]:
        """Return the number of releases in the ledger and their hash, for a checkpoint."""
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


def _counted(saved: Mapping[str, NDArray]) -> dict[str, Any]:
    """Return the counts in a checkpoint in the form that `Ledger.merge` needs."""
    if "ledger.seal" in saved:
        seal = saved["ledger.seal"].tobytes()
    else:
        seal = b""
    least = int(saved.get("ledger.entries", 0))
    return {"least": least, "seal": seal, "reached": int(saved.get("ledger.reached", least))}


SECURE = "from the operating system's entropy"
REPRODUCIBLE = "from the seed of the scenario, for research only. To protect real data, set privacy.secure_noise: true"
