"""Runs an asynchronous method for a training loop, with the protocol of live runs.

The user's thread reads points and applies gradients. A second thread exchanges messages, in windows of a fraction of a
second. Between two windows, the threads of all ranks compare their progress. From it, they compute the unit of time,
which is the mean duration of a step, and learn whether all ranks want to meet. No step ever waits for another rank.
"""

from __future__ import annotations

import statistics
import threading
import time
import warnings
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import DynamicsAlgorithm
from fedsim.api.frozen import field_values
from fedsim.columns import Counts
from fedsim.engine.events import kernel
from fedsim.engine.features.pace import Pace
from fedsim.errors import Diverged, InputError, RunError
from fedsim.live.node_events import ACCEPT, OFFER
from fedsim.live.runner import LiveEvents
from fedsim.training.driver import count_arrays, own_counts, saved_counts
from fedsim.training.job import refuse_different_places
from fedsim.training.loaders import repeatedly
from fedsim.training.model import Gradient
from fedsim.training.objective import IDLE_NODES, GradientRequest, cannot_give

if TYPE_CHECKING:
    from fedsim.api.dynamics import Dynamics
    from fedsim.training.groups import Groups
    from fedsim.training.job import Job
    from fedsim.training.methods import Method
    from fedsim.training.model import LoopModel

WINDOW_SECONDS = 0.2
WINDOW_UNITS = 2.0  # A window has at least this length, so that exchanges of large models fit into it.
IDLE_SECONDS = 0.01  # between two comparisons while the clock stands still
TIMED_STEPS = 15  # number of last steps whose median is the duration of a rank's step
# With fewer planned exchanges, half of them may be missing by chance, so there is no warning.
FEWEST_PLANNED_EXCHANGES = 30
# After one rank has left its loop, the ranks may take this mean number of steps without a warning.
LATE_STEPS = 10


class _Progress(NamedTuple):
    """The report of a rank between two windows.

    Attributes:
        steps: its number of gradients.
        messages: its number of messages. An exchange has two.
        step_seconds: the duration of its steps, or None if it is not known yet, or if it computes no more.
        epochs: number of epochs in which it has finished its own loader.
        awaited_meeting: the meeting for which it waits, or None.
        is_finite: whether its state is finite.
    """

    steps: int
    messages: int
    step_seconds: float | None
    epochs: int
    awaited_meeting: str | None
    is_finite: bool


class _Window(NamedTuple):
    """A span of virtual time, and its relation to `time.perf_counter`."""

    begin: float
    end: float
    real_begin: float
    seconds_per_unit: float


class _LoopEvents(LiveEvents):
    """The live runner of one node, whose gradients and unit of time come from outside."""

    def _choose_unit(self) -> None:
        """Skip the base class's measurement of the unit of time, and start with a stopped clock.

        The base class would time some gradients, but only the user's loop can compute them. Instead, each call of
        `gossip` says how many seconds a unit lasts.
        """
        self._stop_clock()

    def _stop_clock(self) -> None:
        """Let the virtual time stand still until the next call of `gossip`."""
        self._window = _Window(begin=self._now, end=self._now, real_begin=time.perf_counter(), seconds_per_unit=1.0)

    def _run_clock(self, until: float, seconds_per_unit: float) -> None:
        """Let the virtual time of `clock` advance at this pace, from now until it reaches `until`."""
        self._window = _Window(
            begin=self._now, end=until, real_begin=time.perf_counter(), seconds_per_unit=seconds_per_unit
        )

    def clock(self) -> float:
        """Return the current virtual time. It stands still between windows."""
        window = self._window
        elapsed_seconds = time.perf_counter() - window.real_begin
        return min(window.begin + elapsed_seconds / window.seconds_per_unit, window.end)

    def point(self) -> torch.Tensor:
        """Return the point of the next gradient, `[dim]`."""
        with self._lock:
            return torch.from_numpy(self.moves.read(0, self.clock()))

    def apply(self, gradient: torch.Tensor, table: kernel.Table) -> bool:
        """Update this node's state with a gradient, at the current virtual time. Return whether the state is finite.

        `table` has the coefficients of the update rule, which depend on the current step size.
        """
        with self._lock:
            self.counts.gradients += 1
            moves = replace(self.moves, table=table)
            return moves.apply(0, self.clock(), gradient.cpu().numpy())  # The only node of this process has row 0.

    def gossip(self, until: float, unit: float) -> None:
        """Exchange messages until the virtual time `until`, and then until no node waits for another one.

        One unit of virtual time lasts `unit` seconds.
        """
        planned_exchanges = self._clocks.until(until)  # their virtual times and their edges
        self._run_clock(until, seconds_per_unit=unit)
        # `serve` starts each planned exchange when `clock` reaches its time, and answers those of other nodes.
        self._gossip.serve(planned_exchanges, self.clock, until, unit)
        self._now = until
        self._count_sent_messages()

    def _count_sent_messages(self) -> None:
        """Empty the log of events, and add its messages, of one vector each, to the counts."""
        with self._lock:
            # An exchange consists of an offer and its acceptance. The log has those that this node has sent.
            is_message = np.isin(self._log.take().kind, (OFFER, ACCEPT))
            n_messages = int(is_message.sum())
            self.counts.messages += n_messages
            vector_bytes = self.state.v[0, 0].nbytes  # the first variable of the only node
            self.counts.bytes += n_messages * vector_bytes

    @property
    def is_finite(self) -> bool:
        """Whether all exchanges have given finite values."""
        return bool(self._gossip.is_finite)

    def model(self) -> torch.Tensor:
        """Return the output model of this node, `[dim]`."""
        return self._model_parameters()[0]

    def own_state(self) -> dict[str, NDArray]:
        """Return the variables and the clocks of this node."""
        return {**self.state._asdict(), **self._clocks.save(), "now": np.array(self._now)}

    def continue_from(self, saved: dict[str, NDArray]) -> None:
        """Restore this node's variables and clocks from the result of `own_state`."""
        for name, array in self.state._asdict().items():
            array[:] = saved[name]
        self._clocks.load(saved)
        self._now = float(saved["now"])
        self._stop_clock()

    def coefficients_for(self, algorithm: DynamicsAlgorithm, setting: Any) -> kernel.Table:
        """Return the kernel's coefficients for `algorithm`, a copy of the running method with another step size.

        Raises:
            InputError: the step size affects more than the change that a gradient makes.
        """
        running_rules = self._table
        assert running_rules is not None
        new_rules = algorithm.table(setting)
        _require_same_rules_except_gradient_step(algorithm, new_rules, running_rules)
        return kernel.table(new_rules, self._flow, self._n_sent_coordinates)  # converts the rules into coefficients


class GossipDriver:
    """A `Driver` of an asynchronous method. All ranks create it together. Its state is on the CPU.

    Running statistics stay with their node. A round is a gradient of this node.
    """

    request: GradientRequest
    n_unsaved_gradients = 0

    def __init__(self, method: Method, groups: Groups, job: Job, model: LoopModel) -> None:
        """Prepare an asynchronous method, and set `request`, which tells the user's loop where to compute a gradient.

        Raises:
            Unsupported: the method does not take ordinary gradient steps.
        """
        algorithm = method.algorithm
        assert isinstance(algorithm, DynamicsAlgorithm)
        dynamics = algorithm.table(method.setting)
        _require_ordinary_gradient_steps(dynamics, algorithm.called)
        self._algorithm = algorithm
        self._method = method
        self._groups = groups
        self._job = job
        self._model = model
        self._x0 = model.parameters().cpu()
        self._runner: _LoopEvents | None = None  # None until the method has started
        self._latest_table_by_lr: dict[float, kernel.Table] = {}  # a cache with at most one entry
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None
        self.wire_bytes = 0
        self._init_progress()
        self._starts_with_gradient = _start_needs_gradient(dynamics)
        if self._starts_with_gradient:
            # The method starts later, when `answer` gets the gradient at x0.
            self.request = GradientRequest(self._x0, statistics=None, batch=None)
        else:
            self._start(gradient=None)  # This also sets `request`.
        job.pause_gossip = self._gossip_until_all_arrive  # The job calls this before all ranks act together.

    def _init_progress(self) -> None:
        """Create the records of the ranks' progress, from which the pace of the gossip and the warnings follow."""
        self._step_durations = deque[float](maxlen=TIMED_STEPS)
        self._last_step_time: float | None = None
        self._own_finished_epochs = 0
        self._epochs_finished_by_all = 0
        self._progress_by_rank: list[_Progress] = []
        # A meeting is a call that all ranks make together, such as "optimizer.eval()".
        self._awaited_meeting: str | None = None
        # When the first rank arrives at a meeting, this gets the sum of the step counts of all ranks.
        self._total_steps_at_first_arrival: int | None = None
        self._has_warned_of_few_exchanges = False
        self._has_warned_of_late_steps = False

    def _start(self, gradient: Gradient | None) -> _LoopEvents:
        """Create the runner, start the method from x0, and set the point of the next gradient. Return the runner.

        `gradient` is the user's gradient at x0, if the start of the method needs one.
        """
        problem = self._method.problem
        # With `trains`, the engine would manage the norm layers' running statistics. They stay in the user's model.
        problem.trains = False
        # With `is_sampled`, the problem would reject a request for a gradient that names no batch.
        problem.is_sampled = False
        # `ask` is the callback from which the problem gets gradients. It is only set for the start of the method,
        # because later gradients go directly to `runner.apply`.
        problem.ask = lambda _: gradient  # pyright: ignore[reportAttributeAccessIssue]
        runner = self._new_runner()
        runner.start()
        del problem.ask
        self._runner = runner
        self.request = GradientRequest(runner.point(), statistics=None, batch=None)
        return runner

    def _new_runner(self) -> _LoopEvents:
        """Return the engine that runs the method on this node. It has not started yet."""
        method = self._method
        initial_models = self._x0[None]  # one row, for the only node of this process
        return _LoopEvents(
            self._algorithm,
            method.setting,
            method.problem,
            method.layout,
            method.setting.rates,
            initial_models,
            method.seed,
            unit=None,  # Each call of `gossip` gives the seconds of a unit of virtual time.
            pace=Pace(),
        )

    @property
    def round(self) -> int:
        return 0 if self._runner is None else int(self._runner.state.gradients[0])

    @property
    def time(self) -> float:
        return 0.0 if self._runner is None else self._runner.now

    @property
    def counts(self) -> dict[str, int]:
        return own_counts(Counts() if self._runner is None else self._runner.counts)

    def answer(self, gradient: list[Gradient]) -> None:
        """Apply the user's gradient, and set the point of the next one.

        The gradient comes in a list of one item, which is emptied, so that the caller does not keep its memory.
        """
        self._refuse_if_replaced()
        on_host = _on_host(gradient.pop())
        if self._runner is None:  # The method has waited for this first gradient to start.
            self._job.meet("the first step")
            self._start(on_host)
            return
        self._raise_error_of_gossip()
        self._ensure_gossip_runs()
        is_finite = self._runner.apply(on_host.values, self._current_coefficients(self._runner))
        if not is_finite:
            raise Diverged(f"a value is no longer finite after step {self.round}: the run diverges")
        self._record_step_duration()
        self.request = GradientRequest(self._runner.point(), statistics=None, batch=None)

    def _refuse_if_replaced(self) -> None:
        """Raise an error if the script has created another asynchronous optimiser since this one."""
        # Each new driver overwrites `job.pause_gossip` with its own method, so that of the latest one is stored there.
        is_latest_driver = self._job.pause_gossip == self._gossip_until_all_arrive
        if not is_latest_driver:
            raise RunError("optimizer: a later asynchronous optimiser has replaced this one. Use one at a time")

    def _record_step_duration(self) -> None:
        """Note the time since the last step, unless this is the first one after the start or a meeting."""
        now = time.perf_counter()
        if self._last_step_time is not None:
            self._step_durations.append(now - self._last_step_time)
        self._last_step_time = now

    def _current_coefficients(self, runner: _LoopEvents) -> kernel.Table:
        """Return the kernel's coefficients for the current `lr`, which a scheduler may have changed."""
        lr = self._groups.current[0].step
        step_size_field = self._groups.step_key  # the method's parameter that `lr` replaces, if it has one
        initial_lr = self._groups.defaults["lr"]
        if step_size_field is None or lr == initial_lr:
            return runner.moves.table  # the coefficients with which the method has started
        if lr not in self._latest_table_by_lr:
            algorithm = self._algorithm.derived(**{step_size_field: lr})
            # Only the latest table is cached, since a scheduler may set a new `lr` in every step.
            self._latest_table_by_lr = {lr: runner.coefficients_for(algorithm, self._method.setting)}
        return self._latest_table_by_lr[lr]

    def batches(self, loader: Any) -> Iterator[Any]:
        """Yield batches until every rank has finished its loader once. Fast ranks start theirs again."""
        steps_before = self.round
        yield from loader
        self._own_finished_epochs += 1
        # A pass without any step, such as an evaluation, does not wait for the other ranks.
        if self.round == steps_before:
            return
        for batch in repeatedly(loader):
            self._raise_error_of_gossip()
            # The gossip thread updates `_epochs_finished_by_all`.
            if self._epochs_finished_by_all >= self._own_finished_epochs:
                return
            yield batch

    def _ensure_gossip_runs(self) -> None:
        """Start the thread that exchanges messages, unless it is running."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._gossip, name="fedsim gossip", daemon=True)
            self._thread.start()

    def _gossip_until_all_arrive(self, call_name: str) -> None:
        """Keep gossiping until all ranks have reached a common call (a meeting), such as "optimizer.eval()".

        Slower ranks may still need this node. Afterwards, report errors and warnings about the gossip.
        """
        has_started = self._runner is not None
        if not has_started:
            return
        self._wait_for_end_of_gossip(call_name)
        self._raise_error_of_gossip()
        self._warn_of_few_exchanges()
        self._warn_of_late_steps()
        self._total_steps_at_first_arrival = None  # The warning about late steps counts anew for the next meeting.

    def _wait_for_end_of_gossip(self, call_name: str) -> None:
        """Announce that this rank waits at the call `call_name`, and wait until the gossip thread has ended.

        The thread passes the announcement to the other ranks. It ends once all ranks wait, or after an error.
        """
        self._awaited_meeting = call_name
        self._ensure_gossip_runs()
        assert self._thread is not None
        self._thread.join()
        self._thread = None
        self._awaited_meeting = None
        self._last_step_time = None  # The wait must not count as the duration of a step.

    def _warn_of_few_exchanges(self) -> None:
        """Warn once if the gossip is far behind the steps, which never wait for it."""
        n_messages = sum(rank.messages for rank in self._progress_by_rank)
        exchanges = n_messages // 2  # An exchange has one message in each direction.
        # The rates are in exchanges per unit of virtual time, and a node takes one step per unit.
        mean_steps = statistics.mean(rank.steps for rank in self._progress_by_rank)
        planned = self._method.setting.rates.sum() * mean_steps
        is_too_early_to_tell = planned < FEWEST_PLANNED_EXCHANGES
        has_made_half_of_plan = exchanges >= planned / 2
        if self._has_warned_of_few_exchanges or is_too_early_to_tell or has_made_half_of_plan:
            return
        self._has_warned_of_few_exchanges = True
        warnings.warn(
            f"algorithm: the nodes of {self._algorithm.called} have made {exchanges} exchanges, but the rates plan"
            f" {planned:.0f} for their steps. So their models differ more than in a simulation. Use larger batches, or"
            " a synchronous method",
            stacklevel=5,
        )

    def _warn_of_late_steps(self) -> None:
        """Warn once if slow ranks took many steps while another rank already waited at a call like `optimizer.eval`."""
        assert self._total_steps_at_first_arrival is not None
        total_steps = sum(rank.steps for rank in self._progress_by_rank)
        late_steps = total_steps - self._total_steps_at_first_arrival  # taken since the first rank began to wait
        n_ranks = len(self._progress_by_rank)
        if self._has_warned_of_late_steps or late_steps <= LATE_STEPS * n_ranks:
            return
        self._has_warned_of_late_steps = True
        warnings.warn(
            f"optimizer: slow ranks took {late_steps} steps after another rank had left its loop, so all models have"
            " moved towards their data. Loop over optimizer.batches(loader), which ends on all ranks together",
            stacklevel=5,
        )

    def _raise_error_of_gossip(self) -> None:
        if self._error is not None:
            raise self._error

    def _gossip(self) -> None:
        """Gossip on the second thread until all ranks want to meet. An error is kept for the user's thread."""
        try:
            while self._gossip_for_one_window():
                pass
        except BaseException as error:
            self._error = error

    def _gossip_for_one_window(self) -> bool:
        """Compare the progress of all ranks, and gossip for a fraction of a second. Return whether to continue.

        The gossip ends when all ranks wait at a meeting: a call that they make together, such as "optimizer.eval()".
        """
        runner = self._runner
        assert runner is not None
        ranks: list[_Progress] = self._job.transport.gather_objects(self._own_progress(runner))
        if not all(rank.is_finite for rank in ranks):
            raise Diverged("a value is no longer finite after an exchange: the run diverges")
        self._note_progress(ranks)
        awaited_meetings = [rank.awaited_meeting for rank in ranks if rank.awaited_meeting is not None]
        all_ranks_wait = len(awaited_meetings) == len(ranks)
        if all_ranks_wait:
            refuse_different_places(awaited_meetings)
            self._progress_by_rank = ranks  # The user's thread reads this for its warnings.
            return False
        self._gossip_or_idle(runner, ranks)
        return True

    def _note_progress(self, ranks: list[_Progress]) -> None:
        """Update the number of epochs that all ranks have finished.

        When a rank first waits for the others at a common call (a meeting), also store the total steps of all ranks.
        """
        # A waiting rank finishes no more epochs. If it counted, the other ranks could never end their epoch.
        training_ranks = [rank for rank in ranks if rank.awaited_meeting is None]
        self._epochs_finished_by_all = min((rank.epochs for rank in training_ranks), default=self._own_finished_epochs)
        some_rank_waits = len(training_ranks) < len(ranks)
        if some_rank_waits and self._total_steps_at_first_arrival is None:
            self._total_steps_at_first_arrival = sum(rank.steps for rank in ranks)

    def _own_progress(self, runner: _LoopEvents) -> _Progress:
        """Return this rank's report to the others. While it waits for them, it reports no duration of steps."""
        # Read these only once, because the user's thread may change them.
        durations = self._step_durations.copy()
        awaited_meeting = self._awaited_meeting
        is_computing = len(durations) > 0 and awaited_meeting is None
        return _Progress(
            steps=self.round,
            messages=runner.counts.messages,
            step_seconds=statistics.median(durations) if is_computing else None,
            epochs=self._own_finished_epochs,
            awaited_meeting=awaited_meeting,
            is_finite=runner.is_finite,
        )

    def _gossip_or_idle(self, runner: _LoopEvents, ranks: list[_Progress]) -> None:
        """Exchange messages for one window of virtual time, or sleep briefly if the ranks' loops make no progress.

        Virtual time is measured in steps: at the time 100, the ranks should have taken 100 steps on average.
        """
        total_steps_per_second = sum(1 / rank.step_seconds for rank in ranks if rank.step_seconds)
        if not total_steps_per_second:
            time.sleep(IDLE_SECONDS)
            return
        seconds_per_unit = len(ranks) / total_steps_per_second  # one step at the mean speed of the ranks
        window_length = max(WINDOW_SECONDS / seconds_per_unit, WINDOW_UNITS)
        # The gossip may be at most one window ahead of the loops, so it pauses while scripts evaluate or load data.
        time_of_loops = statistics.mean(rank.steps for rank in ranks)
        latest_allowed_time = time_of_loops + window_length
        window_end = min(runner.now + window_length, latest_allowed_time)
        if window_end > runner.now:
            runner.gossip(window_end, seconds_per_unit)
            self.wire_bytes = runner.counts.bytes
        else:
            time.sleep(IDLE_SECONDS)

    def output(self) -> torch.Tensor:
        x = self._x0 if self._runner is None else self._runner.model()
        return torch.cat([x, self._model.statistics().cpu()])

    def server(self) -> None:
        return None

    def save(self) -> dict[str, NDArray]:
        """Return the running statistics of the norm layers, and the method's state or else its initial model."""
        is_gossiping = self._thread is not None
        if is_gossiping:
            raise InputError(
                f"optimizer.state_dict: the nodes of {self._algorithm.called} are exchanging messages. Call"
                " optimizer.eval() on all ranks first"
            )
        saved = {"statistics": self._model.statistics().cpu().numpy()}
        if self._runner is None:  # The method has not started yet.
            return saved | {"start": self._x0.numpy()}
        return saved | self._runner.own_state() | count_arrays(self.counts)

    def load(self, saved: dict[str, NDArray]) -> None:
        """Continue from the result of `save`, and set the point and the running statistics of the next gradient."""
        running_statistics = torch.from_numpy(saved["statistics"])
        initial_model = saved.get("start")  # only in a checkpoint from before the method's start
        if initial_model is not None:
            point = self._restart_from(torch.from_numpy(initial_model))
        else:
            point = self._restore_runner(saved, running_statistics)
        self.request = GradientRequest(point, running_statistics, batch=None)

    def _restart_from(self, x0: torch.Tensor) -> torch.Tensor:
        """Discard the method's state, and make `x0` its initial model. Return the point of its first gradient."""
        self._x0 = x0
        self._runner = None
        if self._starts_with_gradient:
            return x0  # The method starts when the gradient at this point arrives.
        return self._start(gradient=None).point()

    def _restore_runner(self, saved: dict[str, NDArray], running_statistics: torch.Tensor) -> torch.Tensor:
        """Restore the variables, clocks and counts of a started method. Return the point of its next gradient."""
        runner = self._runner
        if runner is None:
            # Starting the method creates the engine. Its state is overwritten below, so any gradient will do.
            placeholder = Gradient(torch.zeros_like(self._x0), running_statistics, missing=[])
            runner = self._start(placeholder)
            del placeholder
        runner.continue_from(saved)
        runner.counts.restore(saved_counts(saved))
        return runner.point()

    def close(self) -> None:
        """Leave the gossip running, because other ranks may still need this node. The next meeting stops it."""


def _require_ordinary_gradient_steps(dynamics: Dynamics, method_name: str) -> None:
    """Raise an error unless the method's nodes take ordinary gradient steps, which is all that a training loop does."""
    if not dynamics.node_clocks:  # A node's clock triggers its gradient steps.
        raise cannot_give(needs=IDLE_NODES, method=method_name)
    if dynamics.dual:
        raise cannot_give(needs="dual gradients", method=method_name)


def _require_same_rules_except_gradient_step(
    algorithm: DynamicsAlgorithm, new_rules: Dynamics, running_rules: Dynamics
) -> None:
    """Raise an error if a method's update rules for a new `lr` differ in more than the effect of a gradient."""
    fields_of_gradient_step = ("gradient_jump", "gradient_map")
    running_values = field_values(running_rules)
    for name, new_value in field_values(new_rules).items():
        depends_on_lr = not np.array_equal(new_value, running_values[name])
        if depends_on_lr and name not in fields_of_gradient_step:
            raise InputError(f"lr: Dynamics.{name} of {algorithm.called} depends on it. Remove the scheduler")


def _start_needs_gradient(dynamics: Dynamics) -> bool:
    """Return whether the initial state of a method depends on a gradient."""
    # The initial state is a linear combination. Column 0 weights x0, and the other columns weight gradients.
    gradient_coefficients = dynamics.start[:, 1:]
    return bool(gradient_coefficients.any())


def _on_host(gradient: Gradient) -> Gradient:
    return Gradient(gradient.values.cpu(), gradient.statistics.cpu(), gradient.missing)
