"""Saves the models of a run: the mean model, the best mean model, and the models of all nodes."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from contextlib import nullcontext
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.problem import private_dim, smooth_part
from fedsim.api.rows import alike
from fedsim.data.record_lists import RecordLists
from fedsim.engine.row_blocks import Models, RowBlocks, as_tensor, in_blocks, rows_of_piece
from fedsim.files import whole
from fedsim.parallel.collectives import broadcast_scalar, gather_rows
from fedsim.parallel.transport import as_bytes
from fedsim.problems.held_out import records_of
from fedsim.results.client_metrics import write_clients
from fedsim.results.folder import PREPARATION
from fedsim.results.models import BEST_FILE, NODES_FILE, cache_module, write_mean, write_points, write_rows
from fedsim.results.preparation_file import fitted_of
from fedsim.results.recorder import read_metrics
from fedsim.results.unlisted_state import UnlistedState
from fedsim.runtime.best_point import returns_best_point
from fedsim.runtime.observing.padded_models import padded_mean, padded_width, write_padded_rows
from fedsim.scenario.own_data import is_verifying

if TYPE_CHECKING:
    from fedsim.engine.runner import Runner
    from fedsim.runtime.observing.metrics import Observer
    from fedsim.runtime.observing.observation import Observation
    from fedsim.runtime.prepared import Prepared

MOST_NODE_MODEL_BYTES = 1 << 30  # The models of all nodes are left out above this, unless they are the run's result.
MOST_GATHERED_BYTES = 1 << 22  # Larger models arrive in pieces, for which rank 0 waits for one rank after another.


class ModelSaver:
    """Writes models into the folder of a run. All ranks call it, and rank 0 writes.

    Args:
        prepared: the objects of the run.
        observer: computes the metrics and the mean model.
        folder: the folder of the run.
        n_observed: for a resumed run, the number of earlier observations.
    """

    def __init__(self, prepared: Prepared, observer: Observer, folder: Path, n_observed: int) -> None:
        self._prepared = prepared
        self._observer = observer
        self._folder = folder
        self._slot: int = getattr(prepared.algorithm, "_stored_slot", 0)  # See `padded_models.py`.
        self._is_best_wanted = returns_best_point(prepared, observer.names)
        self._metric = "loss" if self._is_best_wanted else prepared.scenario.kept_metric
        # Values are multiplied by this sign, so that higher is better. Without a metric, it is never used.
        self._sign = 1.0 if prepared.scenario.higher_is_better(str(self._metric)) else -1.0
        # Only rank 0 reads the recorded values. But all ranks must agree when a model is better, since they then
        # compute its mean together.
        self._best_score = broadcast_scalar(self._best_recorded(n_observed), prepared.layout)

    def _best_recorded(self, n_observed: int) -> float:
        """Return on rank 0 the highest `_sign * value` of the metric before the run was resumed, and otherwise NaN.

        NaN stands for "no model so far", and `save_if_best` then saves any model. Minus infinity cannot stand for this,
        because it is a possible score: a model that violates a constraint has an infinite loss.
        """
        is_resumed = n_observed > 0
        if not self._metric or not is_resumed or self._prepared.layout.rank != 0:
            return math.nan
        values = read_metrics(self._folder)[self._metric].to_pylist()[:n_observed]
        return max((self._sign * value for value in values if value is not None), default=math.nan)

    @property
    def keeps_best(self) -> bool:
        """Whether the scenario asks for the best model."""
        return self._metric is not None and not is_verifying()

    @property
    def returns_best(self) -> bool:
        """Whether the result of the run is its best recorded point. There is none if every loss has failed."""
        return self._is_best_wanted and not math.isnan(self._best_score)

    def save_if_best(self, observation: Observation) -> None:
        """Save the mean of the observed models if they are the best so far."""
        value = observation.row.get(str(self._metric))
        if value is None:
            return
        score = self._sign * value
        has_earlier_model = not math.isnan(self._best_score)
        if has_earlier_model and score <= self._best_score:
            return
        self._best_score = score
        mean = self._observer.server_or_mean_model(observation.models)[0].numpy()
        if (stored := self._as_stored(mean, observation.models)) is not None:
            write_rows(self._folder / BEST_FILE, stored)

    def save_final(self, runner: Runner, facts: Mapping[str, Any]) -> None:
        """Write the final models and the clients' metrics, unless the user's code holds the models, as in Flower.

        A problem with a box may work in scaled coordinates, so its points are also written in the user's units.
        """
        p = self._prepared
        if not p.kind.has_models or is_verifying():
            return
        self._write_final_models(runner.models(), facts)
        self._write_client_scores(runner)
        is_reported = p.layout.rank == 0 and not p.scenario.is_tuning
        units = getattr(p.algorithm, "_units", None)
        centres = units.gap_centres(runner.hashed_fields()["scaling"]) if units and units.marks else None
        if is_reported and (fitted := fitted_of(p.problem, is_private=p.scenario.has_secret_records)):
            fitted = fitted.with_gap_means(centres) if centres else fitted
            fitted.write(self._folder / PREPARATION)
        if p.layout.rank == 0 and p.problem.box is not None:
            write_points(self._folder, p.problem.in_user_units)

    def _write_final_models(self, models: Models, facts: Mapping[str, Any]) -> None:
        """Write the common model, which is the server's or else the mean, and the nodes' models if they differ."""
        p = self._prepared
        common = self._observer.server_or_mean_model(models)[0].numpy()
        are_equal = self._all_equal_server_model(models)
        tensor_layout, shared_tensors = p.problem.tensors()
        # Every rank caches the module: under a launcher, each runs the user's script, which may use it at its end.
        if p.problem.module is not None:
            shared = common[: len(common) - private_dim(p.problem)]
            # No noise covers the attributes that the nodes have changed, such as the value of `get_extra_state`.
            states = None if p.scenario.protects else p.problem.node_states
            cache_module(self._folder, p.problem.module, states, facts, shared)
        if (parameters := self._as_stored(common, models)) is not None:
            n_nodes_using_common = p.layout.n if are_equal else 0
            write_mean(self._folder, parameters, tensor_layout, shared_tensors, n_nodes_using_common, self._unlisted())
        del shared_tensors  # They may be large, and so may the gathered rows.

        # Holes count, because some file systems and most copies fill them.
        width = padded_width(len(common), self._slot, p.layout.n)
        are_too_large = p.layout.n * width * common.itemsize > MOST_NODE_MODEL_BYTES
        are_result = p.has_personal_models and not (p.scenario.is_tuning or self._slot)
        if not self._wants_node_models() or are_equal or (are_too_large and not are_result):
            return
        if not self._slot and p.layout.n * common.nbytes > MOST_GATHERED_BYTES:
            self._write_node_models(in_blocks(models), common)
            return
        rows = gather_rows(as_tensor(models).numpy(), p.layout)
        if rows is None:  # Only rank 0 gets them.
            return
        if self._slot:
            write_padded_rows(self._folder / NODES_FILE, rows, p.topology.position, self._slot)
        else:
            write_rows(self._folder / NODES_FILE, rows[p.topology.position])

    def _write_node_models(self, models: RowBlocks, common: NDArray[Any]) -> None:
        """Write the rows `[n, width]` as a NumPy file. No rank holds more than one piece of them in addition."""
        layout = self._prepared.layout
        size = rows_of_piece(common.nbytes)
        with whole(self._folder / NODES_FILE) if layout.rank == 0 else nullcontext() as file:
            if file:
                header = {"descr": common.dtype.str, "fortran_order": False, "shape": (layout.n, len(common))}
                np.lib.format.write_array_header_1_0(file, header)
            start = file.tell() if file else 0
            for rank, (lo, hi) in enumerate(pairwise(layout.ranges)):
                for begin in range(lo, hi, size) if layout.rank in (0, rank) else ():
                    end = min(begin + size, hi)
                    if rank == layout.rank:
                        rows = np.ascontiguousarray(
                            models.between(begin - lo, end - lo).numpy(force=True), common.dtype
                        )
                    else:
                        rows = np.empty((end - begin, len(common)), common.dtype)
                        layout.transport.exchange({}, {rank: as_bytes(rows)})
                    if not file:
                        layout.transport.exchange({0: as_bytes(rows)}, {})
                        continue
                    for node, row in zip(layout.topology.order[begin:end].tolist(), rows, strict=True):
                        file.seek(start + node * common.nbytes)
                        file.write(row.data)

    def _unlisted(self) -> UnlistedState | None:
        problem: Any = smooth_part(self._prepared.problem)
        if not hasattr(problem, "unlisted_buffers"):
            return None
        changed = problem.node_states.changed_in_model() if problem.node_states else []
        return UnlistedState.of(problem.module, problem.unlisted_buffers(), changed)

    def _wants_node_models(self) -> bool:
        """Return whether the model of each node is worth saving.

        A single run always wants them. A sweep has many runs, which would fill the disk, so it only wants personal
        models, and none during tuning.
        """
        p = self._prepared
        # Nodes of a graph usually approach one model. With a server, models that differ are the clients' own ones.
        are_personal = p.topology.is_server or p.has_personal_models
        is_single_run = not p.scenario.cell  # Only the runs of a sweep have a cell of its grid.
        return is_single_run or (are_personal and not p.scenario.is_tuning)

    def _all_equal_server_model(self, models: Models) -> bool:
        """Return whether the clients of all ranks have exactly the server's model, so that one copy suffices.

        If the algorithm has no model named "server", they are compared with the first client. Nodes of a graph, and
        nodes with private variables, count as different without a comparison.
        """
        p = self._prepared
        model_by_name = self._observer.model_by_name
        if not p.topology.is_server or private_dim(p.problem):
            return False
        if model_by_name is None or "server" not in p.algorithm.models():
            reference = models[0].cpu()
        else:
            reference = model_by_name("server")[0].cpu()
        is_equal = all(_all_rows_equal(block, reference) for block in in_blocks(models).blocks)

        # The ranks compare hashes of their references, which are much shorter than the models.
        if is_equal:
            digest = hashlib.sha256(reference.contiguous().numpy().data).digest()
        else:
            digest = b"-"  # equals no hash, so the other ranks answer no as well
        digests = p.layout.transport.all_gather(np.frombuffer(digest, np.uint8).copy())
        return is_equal and all(other.tobytes() == digest for other in digests)

    def _write_client_scores(self, runner: Runner) -> None:
        """Write each client's numbers of records, and the final metrics of its model on its own held-out records."""
        p = self._prepared
        # A privacy guarantee does not cover such scores, so a private run only saves them if it already records one.
        records_client_scores = any(name.startswith("own_test") for name in self._observer.names)
        if p.setting.privacy is not None and not records_client_scores:
            return
        # Without metrics on own test records, there may still be some such as `own_validation_loss`.
        if not self._observer.client_metrics and not p.problem.has_records("validation", own=True):
            return
        values = self._observer.of_clients(runner.models())
        if not values:
            return

        columns = np.stack([column.double().numpy() for column in values.values()], axis=1)
        rows = gather_rows(columns, p.layout)
        if rows is None:  # Only rank 0 gets them.
            return
        by_node_number = rows[p.topology.position]  # `[n, metrics]`
        scores = dict(zip(values, by_node_number.T, strict=True))

        records = records_of(p.problem)
        data = records.data if records else None
        own_tests = () if data is None else data.own_tests
        n_tests = RecordLists.of(own_tests).all_sizes if own_tests else np.zeros(p.layout.n, dtype=int)
        write_clients(self._folder, {"records": p.problem.records, "tests": n_tests, **scores}, data)

    def _as_stored(self, mean: NDArray[Any], models: Models) -> NDArray[Any] | None:
        """Return on rank 0 the mean of the models for a file. It lacks private variables, whose mean has no meaning."""
        p = self._prepared
        if self._slot:
            return padded_mean(mean, self._observer.terms_of_mean(models), self._slot, p.layout)
        return mean[: len(mean) - private_dim(p.problem)] if p.layout.rank == 0 else None


def _all_rows_equal(block: torch.Tensor, reference: torch.Tensor) -> bool:
    """Return whether every row of a block of models equals the model `reference` exactly."""
    # If all rows are views of one stored row (`alike`), only that one is compared.
    rows = block[:1] if alike(block) else block
    return torch.equal(rows, reference.to(rows.device).expand_as(rows))
