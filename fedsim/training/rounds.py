"""Runs a synchronous method for a training loop.

The engine of simulations runs on a second thread, which waits inside `Problem.gradient`. A coroutine cannot be saved,
so counts and checkpoints belong to the last complete round. After a checkpoint is loaded, the next round starts
again.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar, cast

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.algorithms.gradient_method import WithCorrection
from fedsim.algorithms.sgd import DecentralizedSGD
from fedsim.api.algorithm import SyncAlgorithm
from fedsim.engine.feature import Bound, Feature, Run
from fedsim.engine.features.real_job import RealJob
from fedsim.engine.rounds.run import Rounds
from fedsim.engine.runner import count_arrays, saved_counts
from fedsim.engine.states import saved_fields
from fedsim.errors import FedsimWarning, Unsupported
from fedsim.parallel.links import links_between
from fedsim.runtime.runners import matrices_of
from fedsim.training.driver import own_counts
from fedsim.training.groups import Scheduled
from fedsim.training.loaders import equally_many_batches, one_epoch
from fedsim.training.model import Gradient
from fedsim.training.objective import IDLE_NODES, GradientRequest, LoopOracle, cannot_give
from fedsim.training.suspension import Suspended

if TYPE_CHECKING:
    from fedsim.engine.cohort import Cohort
    from fedsim.engine.oracle import BlockOracle
    from fedsim.system.recycling import Recycler
    from fedsim.training.groups import Groups
    from fedsim.training.job import Job
    from fedsim.training.methods import Method

MOST_IDLE_ROUNDS = 10_000  # rounds in a row without a gradient, after which the method is assumed to need none


class RoundsDriver:
    """A `Driver` of a synchronous method. All ranks create it together.

    Args:
        x0: the initial model, `[dim]`, on the device of the method's state.
        recycler: the source of memory for the method's large rows.
    """

    request: GradientRequest

    def __init__(self, method: Method, groups: Groups, job: Job, x0: torch.Tensor, recycler: Recycler) -> None:
        self._method = method
        self._groups = groups
        self._job = job
        self._recycler = recycler
        algorithm = groups.following_algorithm()
        assert isinstance(algorithm, SyncAlgorithm)
        self._algorithm = algorithm
        # A round of this method ends in the step that gives its only gradient. The loop therefore never sees the old
        # state again, and the step can overwrite it.
        self._saves_memory = type(method.algorithm) is DecentralizedSGD
        if groups.update is not None:
            groups.update.overwrites = self._saves_memory
        self.use_device(x0.device)
        self._method_thread: Suspended | None = None
        self._answers_with_zeros = False
        self._shown_notes = set[str]()
        self.wire_bytes = 0
        method.problem.ask = self._wait_for_gradient
        self._launch(x0, saved=None)

    def use_device(self, device: torch.device) -> None:
        """Keep the state on the model's device from the next `load` on, if the method can. All ranks call this."""
        self._device = device if self._algorithm.on_device else torch.device("cpu")
        self._links = links_between(self._device, self._job.transport)
        problem = self._method.problem
        if problem.initial_buffers is not None:
            problem.initial_buffers = problem.initial_buffers.to(device)

    @property
    def round(self) -> int:
        return int(self._runner.now)

    @property
    def time(self) -> float:
        return self.round

    @property
    def counts(self) -> dict[str, int]:
        return self._round_start.counts

    @property
    def n_unsaved_gradients(self) -> int:
        return self._round_start.n_gradients

    def answer(self, gradient: list[Gradient]) -> None:
        """Run the method until it needs its next gradient, and show its new notes as warnings."""
        # Without this reference, the method can free the memory of the old point.
        self.request = self.request._replace(point=self.request.point.new_empty(0))
        self._resume(gradient)
        notes = {note: f"algorithm: {note}" for note in self._runner.player.notes()} | self._real_job.own_notes()
        for topic in notes.keys() - self._shown_notes:
            self._shown_notes.add(topic)
            warnings.warn(notes[topic], FedsimWarning, stacklevel=4)

    def batches(self, loader: Any) -> Iterator[Any]:
        if not getattr(self._algorithm, "epochs", None):
            return equally_many_batches(loader, self._job)
        sampling = self._algorithm.declared_batch
        records = self._method.problem.records
        # Without sampling, all records of a rank form one batch.
        lengths = np.ones_like(records) if sampling is None else sampling.passes(records)
        return one_epoch(loader, lengths.tolist(), self._job)

    def output(self) -> torch.Tensor:
        if self._x0_before_start is not None:
            statistics = self._method.problem.initial_buffers
            x0 = self._x0_before_start.cpu()
            return x0 if statistics is None else torch.cat([x0, statistics.cpu()])
        with self._round_start.statistics_restored():
            return self._runner.outputs()[0]

    def server(self) -> torch.Tensor | None:
        if self._x0_before_start is not None or "server" not in self._algorithm.models():
            return None
        with self._round_start.statistics_restored():
            return self._runner.named_outputs("server")[0]

    def save(self) -> dict[str, NDArray]:
        if self._x0_before_start is not None:
            return {"start": self.output().numpy()}
        saved = {"round": np.array([self.round, self._round_start.draws]), **count_arrays(self.counts)}
        if self._round_start.pinned_before_gradients is not None:
            saved["groups"] = np.array(self._round_start.pinned_before_gradients)
        if isinstance(self._algorithm, WithCorrection):
            saved["peak"] = np.array([self._groups.peak])
        with self._round_start.statistics_restored():
            fields = self._runner.fields()
        return saved | saved_fields(fields, self._runner.first_state, self._method.layout.lo)

    def load(self, saved: dict[str, NDArray]) -> None:
        self._groups.pinned = None
        self._groups.peak = saved.pop("peak", np.zeros(1)).item()
        problem = self._method.problem
        if "start" not in saved:
            # The saved state replaces the model, so any point of the right shape will do.
            self._launch(torch.zeros(problem.dim, dtype=problem.dtype), saved)
            return
        initial_model = torch.from_numpy(saved["start"])
        if problem.initial_buffers is not None:
            problem.initial_buffers = initial_model[problem.dim :].to(problem.initial_buffers)
        self._launch(initial_model[: problem.dim], saved=None)

    def close(self) -> None:
        if self._method_thread is not None:
            self._method_thread.cancel()

    def _launch(self, x0: torch.Tensor, saved: dict[str, NDArray] | None) -> None:
        """Start the method from x0, or from a checkpoint, and run it until it needs its first gradient."""
        self.close()
        method = self._method
        transport = self._job.transport
        # Evaluations and checkpoints use x0 as the model, until the method has built its state.
        self._x0_before_start: torch.Tensor | None = x0.to(self._device)
        self._round_start = _RoundStart(self._groups, self._after_round)
        self._real_job = RealJob(self._bytes_of_method)

        # `Rounds` resets the transport's count of requests, but the watch for stalled ranks needs one that increases.
        request = transport.request
        self._runner = Rounds(
            self._algorithm,
            method.problem,
            method.layout,
            matrices_of(method.setting),
            self._x0_before_start[None].clone(),
            method.seed,
            links=self._links,
            features=[self._round_start, self._real_job],
            oracle=LoopOracle,
        )
        transport.request = request
        # The global random generators belong to the user's script, so the engine must not seed them.
        generators = self._runner.feature("global_generators")
        if generators is not None:
            generators.is_active = False

        self._method_thread = Suspended(lambda: self._play(saved), self._device)
        self._resume([None])

    def _resume(self, answer: list[Any]) -> None:
        """Give the method its answer, take its next request, and count the bytes that it has sent meanwhile."""
        assert self._method_thread is not None
        self._bytes_of_script = self._job.transport.bytes_sent - self.wire_bytes
        self.request = self._method_thread.resume(answer)
        self.wire_bytes = self._bytes_of_method()

    def _bytes_of_method(self) -> int:
        """Return the current value of `wire_bytes` while the method runs."""
        return self._job.transport.bytes_sent - self._bytes_of_script

    def _play(self, saved: dict[str, NDArray] | None) -> None:
        """Run the method on the second thread, from its start or from a checkpoint. This never returns."""
        runner = self._runner
        with self._recycler.serving():
            # A checkpoint can only be loaded into an existing state, whose values then do not matter.
            self._answers_with_zeros = saved is not None
            runner.start()
            self._answers_with_zeros = False
            self._x0_before_start = None
            if saved is not None:
                self._restore(saved)

            idle_rounds = 0
            while idle_rounds < MOST_IDLE_ROUNDS:
                gradients_before = runner.counts.gradients
                runner.advance(runner.now + 1)
                if runner.counts.gradients == gradients_before:
                    idle_rounds += 1
                else:
                    idle_rounds = 0
                    self._groups.refuse_ignored_lr()
        raise cannot_give(IDLE_NODES)

    def _restore(self, saved: dict[str, NDArray]) -> None:
        """Give the engine the state and the counts of a checkpoint, and the values that its next round has read."""
        self._runner.load(saved)
        self._runner.counts.restore(saved_counts(saved))
        if "groups" in saved:
            self._round_start.resumed_values = [Scheduled(*values) for values in saved["groups"].tolist()]
        saved.clear()  # The thread would keep these arrays for ever.

    def _after_round(self) -> None:
        if self._saves_memory:
            # Only the metrics of a simulation read the model before mixing.
            state = self._runner.first_state
            state.half = state.x.new_empty(1, 0)

    def _wait_for_gradient(self, request: GradientRequest) -> Gradient:
        """Suspend the method until the user's loop has computed a gradient."""
        if self._answers_with_zeros:
            statistics = request.point[:0] if request.statistics is None else request.statistics
            return Gradient(torch.zeros_like(request.point), statistics, missing=[])
        assert self._method_thread is not None
        # A request from the user's own thread comes from `optimizer.eval()`, during which the loop cannot answer.
        if not self._method_thread.is_current_thread:
            raise Unsupported(
                "optimizer.eval: this model needs further training, such as fine-tuning. Call eval() for the common"
                " model, and train a copy of it"
            )
        if self._round_start.n_gradients == 0:
            self._round_start.pinned_before_gradients = self._groups.pinned
        gradient = self._method_thread.ask(request)
        self._round_start.n_gradients += 1
        return gradient._replace(values=gradient.values.to(self._device))


class _RoundStart(Feature):
    """Remembers what the engine changes during a round, as it was at the round's start.

    Attributes:
        counts: the counts of this node.
        draws: the number of random draws of its oracle.
        n_gradients: the number of gradients that the method has received since.
        pinned_before_gradients: the values of the groups that the round has read before its first gradient, or None.
            That part of a round runs before the scheduler sets the next values, so a checkpoint needs the old ones.
        resumed_values: these values from a checkpoint, for the next round.
    """

    name: ClassVar[str] = "training_loop"

    def __init__(self, groups: Groups, after_round: Callable[[], None]) -> None:
        self._groups = groups
        self._after_round = after_round
        self.pinned_before_gradients: list[Scheduled] | None = None
        self.resumed_values: list[Scheduled] | None = None

    def join(self, run: Run) -> None:
        self._run = run
        self._remember_state()

    def begin_round(self, k: int) -> None:
        self._remember_state()
        if self._groups.pinned:
            self._groups.peak = max(self._groups.peak, self._groups.pinned[0].step)
        self._groups.pinned = self.resumed_values
        self.resumed_values = None

    def _remember_state(self) -> None:
        (self._oracle,) = self._run.oracles
        self.counts = own_counts(self._run.counts)
        self.draws = self._oracle.draws
        self._statistics = self._oracle.buffers
        self.n_gradients = 0
        cast(LoopOracle, self._oracle).problem.common_row = None

    def begin_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort) -> None:
        """Reject a federated round in which only some clients participate."""
        if len(cohort.members) < self._run.layout.n:
            raise cannot_give(IDLE_NODES)

    def check_bounds(self) -> Bound | None:
        """Return None. The mere existence of this hook makes the engine keep the old state until a round is complete.

        The engine does so to be able to undo the round. Here, evaluations and checkpoints need that state.
        """
        return None

    def end_round(self) -> None:
        self._after_round()

    @contextmanager
    def statistics_restored(self) -> Iterator[None]:
        """Return a context in which the node has the running statistics of the round's start."""
        current = self._oracle.buffers
        self._oracle.buffers = self._statistics
        try:
            yield
        finally:
            self._oracle.buffers = current
