"""Signs that a custom private method reveals more than its epsilon says. They become notes of the result.

fedsim sees which workers send, but not how their values were computed. A run without a note is therefore no proof.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.privacy import Charge, MeanOfStarts, Release
from fedsim.api.requests import Attacked
from fedsim.engine.feature import Run
from fedsim.system.encoding import as_bytes, from_bytes

CHECKPOINT_KEY = "privacy.notes"


class Leaks:
    """Watches the requests of a private run. All ranks make the same calls, and get the same notes."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._notes = set[str]()
        self._round_of_noise: int | None = None  # the last round with a `Perturb`
        self._has_noise = np.zeros(run.layout.n, bool)  # the workers that got noise in that round

    def see_noise(self, charge: Charge) -> None:
        """Remember which workers have added noise to their own rows. They may send for the rest of the round."""
        if self._round_of_noise != self._run.round:
            self._round_of_noise = self._run.round
            self._has_noise[:] = False
        self._has_noise |= self._workers_of(charge)

    def see_plain_request(self, requests: Sequence[Any]) -> None:
        """Add a note if a request that adds no noise, such as `Mean`, may reveal a worker's records.

        The request is only safe if all its senders have added noise (`Perturb`) earlier in this round.
        """
        if isinstance(requests[0], Attacked | MeanOfStarts):  # Neither sends anything that depends on records.
            return
        has_noise_in_this_round = self._round_of_noise == self._run.round
        if has_noise_in_this_round and not self._has_sender_outside(self._has_noise, requests):
            return
        request = type(requests[0]).__name__
        if self._run.costs.is_observing:
            self._notes.add(
                f"the output models come from a {request} that only observes the state, and adds no noise. epsilon"
                " covers them if they only depend on results of Release and Perturb"
            )
        else:
            self._notes.add(
                f"epsilon only covers Release and Perturb, but the algorithm also sends {request} without noise. If"
                " these messages depend on records, the run is not differentially private"
            )

    def see_release(self, requests: Sequence[Release]) -> None:
        """Note a noisy sum, one request for each block, that is charged to one worker but contains others."""
        charge = requests[0].charge
        if self._has_sender_outside(self._workers_of(charge), requests):
            self._notes.add(
                f"the release {charge.name!r} is charged to a single worker, but also sums the rows of others. Their"
                " epsilon is too small. Remove worker from the charge, or select this worker with rows"
            )

    def see_missing_sample(self, charge: Charge) -> None:
        """Note a release that claims a sampling rate without a `Subsample`."""
        self._notes.add(
            f"the release {charge.name!r} has a rate below 1, but no Subsample with its charge. epsilon is too small"
            " unless each such release has its own secret Poisson sample"
        )

    def _workers_of(self, charge: Charge) -> NDArray[np.bool_]:
        """Return the mask `[n]` of the workers that pay a charge."""
        n = self._run.layout.n
        return np.ones(n, bool) if charge.worker is None else np.arange(n) == charge.worker

    def _has_sender_outside(self, is_covered: NDArray[np.bool_], requests: Sequence[Any]) -> bool:
        """Return whether a worker of any rank sends values, although it is not in the mask `is_covered [n]`."""
        if is_covered.all():
            return False
        network = self._run.network
        n_senders_here = 0
        for rows, request in zip(network.blocks, requests, strict=True):
            nodes = network.nodes[rows]
            n_senders_here += np.count_nonzero(_senders(request, nodes) & ~is_covered[nodes])
        return bool(self._run.total(np.array([n_senders_here]))[0])

    def notes(self) -> list[str]:
        return sorted(self._notes)

    def save(self) -> dict[str, NDArray]:
        """Return the notes for a checkpoint, because the rounds after a resume may not repeat their cause."""
        return {CHECKPOINT_KEY: as_bytes(self.notes())} if self._notes else {}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        if CHECKPOINT_KEY in saved:
            self._notes.update(from_bytes(saved[CHECKPOINT_KEY]))


def _senders(request: Any, nodes: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Return a mask of those `nodes` of a block that send values in its request.

    A node sends nothing if it is outside the request's mask `rows`, has the weight 0, or has a message of zeros. Not
    every kind of request has these fields.
    """
    sends = np.ones(len(nodes), bool)
    mask_of_all_nodes = getattr(request, "rows", None)
    if mask_of_all_nodes is not None:
        sends &= mask_of_all_nodes[nodes]
    for values in (getattr(request, "weight", None), getattr(request, "v", None)):
        # Only a non-empty tensor with a row for each node can show that a node sends zeros.
        if isinstance(values, torch.Tensor) and values.shape[:1] == nodes.shape and values.numel():
            has_nonzero_entry = values.reshape(len(nodes), -1).ne(0).any(dim=1)
            sends &= has_nonzero_entry.numpy(force=True)
    return sends
