"""Runs a synchronous method for a training loop.

The engine of simulations runs on a second thread, which waits inside `Problem.gradient`. A coroutine cannot be saved,
so models, counts and checkpoints belong to the last complete round. After a checkpoint is loaded, the next round starts
again.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import SyncAlgorithm
from fedsim.engine.client_rows import Kept
from fedsim.engine.feature import Bound, Feature, Run
from fedsim.engine.features.order import ALWAYS_SAVED
from fedsim.engine.rounds.run import Rounds
from fedsim.engine.states import saved_fields
from fedsim.errors import InputError, Unsupported
from fedsim.parallel.links import links_between
from fedsim.runtime.runners import matrices_of
from fedsim.training.driver import count_arrays, own_counts, repeatedly, saved_counts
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


class _RoundStart(Feature):
    """Remembers what the engine changes during a round, as it was at the round's start.

    Attributes:
        counts: the counts of this node.
        draws: the number of random draws of its oracle.
        statistics: its running statistics, unless the method has a server.
        n_gradients_in_round: the number of gradients that the method has received since.
        step_size_before_gradients: the step size that the method has read before the first of them, or None.
    """

    name: ClassVar[str] = "training_loop"

    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self.step_size_before_gradients: float | None = None
        # Loading a checkpoint puts its saved `step_size_before_gradients` here. The next round uses it instead of `lr`.
        self.resumed_step_size: float | None = None

    def join(self, run: Run) -> None:
        self._run = run
        self._remember_state()

    def _remember_state(self) -> None:
        """Note the current counts, the number of random draws, and the running statistics of the norm layers."""
        (self._oracle,) = self._run.oracles
        self.counts = own_counts(self._run.counts)
        self.draws = self._oracle.draws
        self.statistics = self._oracle.buffers
        self.n_gradients_in_round = 0

    def begin_round(self, k: int) -> None:
        """Remember the state, and let the new round read the user's step size anew.

        The first round after a resume instead gets the step size that it had read before the checkpoint.
        """
        self._remember_state()
        self._groups.pinned_step_size = self.resumed_step_size  # None lets the round read the step size itself.
        self.resumed_step_size = None

    def begin_blocks(self, oracles: Sequence[BlockOracle], cohort: Cohort) -> None:
        """Reject a federated round in which only some clients participate."""
        if len(cohort.members) < self._run.layout.n:
            raise cannot_give(IDLE_NODES)

    def check_bounds(self) -> Bound | None:
        """Return None. The mere existence of this hook makes the engine keep the old state until a round is complete.

        The engine does so to be able to undo the round. Here, evaluations and checkpoints need that state.
        """
        return None

    @contextmanager
    def statistics_restored(self) -> Iterator[None]:
        """Return a context in which the node has the running statistics of the round's start."""
        current = self._oracle.buffers
        self._oracle.buffers = self.statistics
        try:
            yield
        finally:
            self._oracle.buffers = current


def _zero_gradient(request: GradientRequest) -> Gradient:
    """Return an answer that changes neither the parameters nor the running statistics."""
    # A model without running statistics gets an empty tensor.
    statistics = request.point[:0] if request.statistics is None else request.statistics
    return Gradient(torch.zeros_like(request.point), statistics, missing=[])


class RoundsDriver:
    """A `Driver` of a synchronous method. All ranks create it together.

    Args:
        x0: the initial model, `[dim]`, on the device of the method's state.
        recycler: the source of memory for the method's large rows.
    """

    request: GradientRequest

    def __init__(self, method: Method, groups: Groups, job: Job, x0: torch.Tensor, recycler: Recycler) -> None:
        """Launch a synchronous method at the model `x0`, and run it until it needs its first gradient."""
        self._recycler = recycler
        self._method = method
        self._groups = groups
        self._job = job
        # This copy of the algorithm reads its step size from the user's `param_groups`.
        algorithm = groups.with_live_lr()
        assert isinstance(algorithm, SyncAlgorithm)
        self._algorithm = algorithm
        self._device = x0.device if algorithm.on_device else torch.device("cpu")
        self._links = links_between(self._device, job.transport)
        self._method_thread: Suspended | None = None
        self._answers_with_zeros = False
        self.wire_bytes = 0
        self._shown_notes = set[str]()
        # The problem computes no gradients itself, but asks the user's loop for them.
        method.problem.ask = self._wait_for_gradient
        self._launch(x0, saved=None)

    def _launch(self, x0: torch.Tensor, saved: dict[str, NDArray] | None) -> None:
        """Start the method from x0, or from a checkpoint, and run it until it needs its first gradient."""
        self.close()
        # Evaluations and checkpoints use x0 as the model, until `_begin` has built the method's state and clears this.
        self._x0_before_start: torch.Tensor | None = x0.to(self._device)
        self._round_start = _RoundStart(self._groups)
        self._runner = self._new_runner(self._x0_before_start)
        # The new thread waits until it is resumed for the first time.
        self._method_thread = Suspended(lambda: self._play(saved), self._device)
        # `_resume` always takes a list with one item, normally a gradient. The first call ignores the item.
        start_signal = [None]
        self._resume(start_signal)

    def _new_runner(self, x0: torch.Tensor) -> Rounds:
        """Return the engine that runs the rounds of the method on this node."""
        method = self._method
        transport = self._job.transport
        # The transport counts its communications in `request`. As a side effect, `Rounds(...)` resets this count to 0.
        # It is restored below, because the watch for stalled ranks needs a count that only increases.
        request_before_reset = transport.request
        runner = Rounds(
            self._algorithm,
            method.problem,
            method.layout,
            matrices_of(method.setting),
            x0[None].clone(),
            method.seed,
            links=self._links,
            features=[self._round_start],
            oracle=LoopOracle,
        )
        transport.request = request_before_reset
        # The global random generators belong to the user's script, so the engine must not seed them.
        generators = runner.feature("global_generators")
        if generators is not None:
            generators.is_active = False
        return runner

    def _resume(self, answer: list[Any]) -> None:
        """Give the method its answer, take its next request, and count the bytes that it has sent meanwhile."""
        assert self._method_thread is not None
        bytes_before = self._job.transport.bytes_sent
        self.request = self._method_thread.resume(answer)
        self.wire_bytes += self._job.transport.bytes_sent - bytes_before

    def _play(self, saved: dict[str, NDArray] | None) -> None:
        """Run the method on the second thread, from its start or from a checkpoint. This never returns."""
        with self._recycler.serving():
            self._begin(saved)
            self._play_rounds()

    def _begin(self, saved: dict[str, NDArray] | None) -> None:
        """Build the method's first state, and then overwrite it with the checkpoint `saved`, if there is one."""
        # A checkpoint can only be loaded into an existing state, whose values then do not matter.
        self._start_method(with_zero_gradients=saved is not None)
        self._x0_before_start = None  # Evaluations and checkpoints now take the model from the state, instead of x0.
        if saved is not None:
            self._restore(saved)

    def _start_method(self, with_zero_gradients: bool) -> None:
        """Build the method's first state. If it needs gradients, they come from the user's loop or are all zero."""
        # During `start`, the method calls `_wait_for_gradient`, which returns zeros while this flag is set.
        self._answers_with_zeros = with_zero_gradients
        self._runner.start()
        self._answers_with_zeros = False

    def _restore(self, saved: dict[str, NDArray]) -> None:
        """Give the engine the state, the counts and the step size of a checkpoint."""
        # The engine expects statistics of compressed messages in every checkpoint. A training loop does not save them.
        empty_compression_statistics = {name: np.array(0) for name in ALWAYS_SAVED}
        self._runner.load(saved | empty_compression_statistics)
        self._runner.counts.restore(saved_counts(saved))
        self._round_start.resumed_step_size = float(saved["step"]) if "step" in saved else None

    def _play_rounds(self) -> None:
        """Run one round after another. Raise an error if too many rounds in a row ask for no gradient."""
        runner = self._runner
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

    def _wait_for_gradient(self, request: GradientRequest) -> Gradient:
        """Suspend the method until the user's loop has computed the gradient that `request` describes.

        For checkpoints, this also notes the round's step size and counts its gradients.
        """
        if self._answers_with_zeros:
            return _zero_gradient(request)  # A checkpoint is being loaded, which will overwrite the result.
        assert self._method_thread is not None
        # A request from the user's own thread comes from `optimizer.eval()`, during which the loop cannot answer.
        if not self._method_thread.is_current_thread:
            raise Unsupported(
                "optimizer.eval: this model needs further training, such as fine-tuning. Call eval() for the common"
                " model, and train a copy of it"
            )
        # A round runs up to its first gradient before the scheduler sets the next `lr`. If it has read a step size in
        # that part, checkpoints need this older value to repeat the round. It is None if the round has read none.
        is_first_gradient = self._round_start.n_gradients_in_round == 0
        if is_first_gradient:
            self._round_start.step_size_before_gradients = self._groups.pinned_step_size
        gradient = self._method_thread.ask(request)
        self._round_start.n_gradients_in_round += 1
        return gradient._replace(values=gradient.values.to(self._device))

    @property
    def round(self) -> int:
        return int(self._runner.now)

    @property
    def time(self) -> float:
        return self.round

    @property
    def counts(self) -> dict[str, int]:
        return self._round_start.counts

    def answer(self, gradient: list[Gradient]) -> None:
        """Give the algorithm its gradient, run it until it needs the next one, and show its new notes as warnings.

        `gradient` is a list with one item. The algorithm removes the item, so that the caller's reference to the list
        does not keep the gradient in memory.
        """
        self._release_requested_point()
        self._resume(gradient)
        for note in set(self._runner.player.notes()) - self._shown_notes:
            self._shown_notes.add(note)
            warnings.warn(f"algorithm: {note}", stacklevel=4)

    def _release_requested_point(self) -> None:
        """Drop this driver's reference to the parameters of the answered request, so that their memory can be freed."""
        empty_tensor = self.request.point.new_empty(0)
        self.request = self.request._replace(point=empty_tensor)

    def batches(self, loader: Any) -> Iterator[Any]:
        """Return the batches of one epoch. All ranks call this, and compare the lengths of their loaders.

        Short loaders start again, so that all ranks take equally many steps. A method that counts its local work in
        epochs needs no equal numbers, and gets each loader as it is.
        """
        lengths = self._job.meet("optimizer.batches()", len(loader))
        if not min(lengths):
            raise InputError(f"loader: the ranks have {lengths} batches. Give every rank at least one")
        counts_work_in_epochs = bool(getattr(self._algorithm, "epochs", None))
        if not counts_work_in_epochs:
            return islice(repeatedly(loader), max(lengths))
        self._check_loaders_are_epochs(lengths)
        return iter(loader)

    def _check_loaders_are_epochs(self, lengths: list[int]) -> None:
        """Raise an error unless each rank's loader has as many batches as an epoch of the method."""
        sampling = self._algorithm.declared_batch
        n_records_by_rank = self._method.problem.records
        if sampling is None:
            expected = np.ones_like(n_records_by_rank)  # Without sampling, all records of a rank form one batch.
        else:
            expected = sampling.passes(n_records_by_rank)  # the number of batches in one pass through the records
        if lengths != expected.tolist():
            raise InputError(
                f"loader: the ranks have {lengths} batches, but an epoch of the method has {expected.tolist()}. Set"
                " algorithm.batch.size to the loader's batch size, and algorithm.batch.kind: full_batches for drop_last"
            )

    def output(self) -> torch.Tensor:
        """Return this node's model after the last complete round, followed by its running statistics."""
        if self._x0_before_start is not None:
            return self._with_initial_statistics(self._x0_before_start)
        # The current round may have changed the running statistics already.
        with self._round_start.statistics_restored():
            return self._runner.outputs()[0]

    def server(self) -> torch.Tensor | None:
        """Return the server's model after the last complete round, or None if the method has none so far.

        The running statistics of its norm layers are those from the start of the current round.
        """
        has_started = self._x0_before_start is None
        if not has_started or "server" not in self._algorithm.models():
            return None
        # The current round may have changed the running statistics already.
        with self._round_start.statistics_restored():
            return self._runner.named_outputs("server")[0]

    def _with_initial_statistics(self, x0: torch.Tensor) -> torch.Tensor:
        statistics = self._method.problem.initial_buffers
        return x0.cpu() if statistics is None else torch.cat([x0.cpu(), statistics.cpu()])

    def save(self) -> dict[str, NDArray]:
        """Return the state after the last complete round. Before the method has started, this is the initial model."""
        unsaved_gradients = self._round_start.n_gradients_in_round
        if unsaved_gradients > 0:
            warnings.warn(
                f"optimizer.state_dict: the state is that after round {self.round}, without the {unsaved_gradients}"
                " gradients since then. Save it when optimizer.round has just increased",
                stacklevel=3,
            )
        if self._x0_before_start is not None:  # The method has not started yet.
            # The saved model includes the initial running statistics of its norm layers.
            return {"start": self._with_initial_statistics(self._x0_before_start).numpy()}
        return self._saved_progress() | self._saved_state()

    def _saved_progress(self) -> dict[str, NDArray]:
        """Return the number of rounds and of random draws, the counts, and the step size if this round has read it."""
        round_and_draws = np.array([self.round, self._round_start.draws])
        saved = {"round": round_and_draws, **count_arrays(self.counts)}
        step_size = self._round_start.step_size_before_gradients
        if step_size is not None:
            saved["step"] = np.array(step_size)
        return saved

    def _saved_state(self) -> dict[str, NDArray]:
        """Return the fields of the method's state after the last complete round, as the arrays of a checkpoint."""
        # The fields include the norm layers' running statistics. The unfinished round may have changed them, so their
        # values from its start are put back for a moment.
        with self._round_start.statistics_restored():
            fields = self._runner.fields()
        # `saved_fields` takes the Python types of the values from the state object. For a field that each client keeps
        # between rounds, it calls `saved_clients` to get the data.
        return saved_fields(fields, state=self._runner.first_state, saved_clients=self._clients_to_save)

    def _clients_to_save(self, field: Kept) -> tuple[NDArray, NDArray]:
        """Return the positions among all nodes, and the values, of this rank's clients that have stored a value.

        `field` is a variable that clients keep between rounds. `field.at` lists those that have stored it, counted
        within this rank, and `field.rows` has their values. A rank has one client, so there is at most one.
        """
        first_position_of_rank = self._method.layout.lo
        positions = field.at + first_position_of_rank
        return positions, field.rows

    def load(self, saved: dict[str, NDArray]) -> None:
        """Continue from the result of `save`."""
        self._groups.unpin_step_size()
        initial_model = saved.get("start")  # only saved if the method had not built a state yet
        if initial_model is not None:
            self._restart_from(torch.from_numpy(initial_model))
        else:
            # The saved state replaces the model, so any point of the right shape will do.
            placeholder_model = self.request.point
            self._launch(placeholder_model, saved)

    def _restart_from(self, initial_model: torch.Tensor) -> None:
        """Start the method again from a model `[dim + buffers]`: its parameters, and then its running statistics."""
        problem = self._method.problem
        if problem.initial_buffers is not None:
            problem.initial_buffers = initial_model[problem.dim :].to(problem.initial_buffers)
        self._launch(initial_model[: problem.dim], saved=None)

    def close(self) -> None:
        if self._method_thread is not None:
            self._method_thread.cancel()
