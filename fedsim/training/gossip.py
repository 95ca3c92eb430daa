"""Runs an asynchronous method for a training loop, with the protocol of live runs.

The user's thread reads points and applies gradients. A second thread exchanges messages, in windows of a fraction of a
second. Between two windows, the threads of all ranks compare their progress. From it, they compute the unit of time,
which is the mean duration of a step, and learn whether all ranks want to meet. No step ever waits for another rank.

A meeting is a call that all ranks make together, such as `optimizer.eval()`. The gossip continues until the last rank
has arrived, and starts again with the next step.

The first steps of all ranks also give the weights for unequal speeds (`api/speeds.py`), which then stay fixed.
Slow links stretch the unit of a method with a flow, as in live runs.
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
from fedsim.api.speeds import SpeedRule, Speeds
from fedsim.columns import Counts
from fedsim.engine.events import kernel
from fedsim.engine.features.throttle import Throttle
from fedsim.engine.runner import count_arrays, saved_counts
from fedsim.errors import Diverged, FedsimWarning, InputError, RunError
from fedsim.live.node_events import ACCEPT, OFFER
from fedsim.live.runner import LiveEvents, Shortfall
from fedsim.training.driver import own_counts
from fedsim.training.job import refuse_different_places
from fedsim.training.loaders import repeatedly
from fedsim.training.model import Gradient
from fedsim.training.objective import IDLE_NODES, GradientRequest, cannot_give

if TYPE_CHECKING:
    from fedsim.training.groups import Groups
    from fedsim.training.job import Job
    from fedsim.training.methods import Method
    from fedsim.training.model import LoopModel

WINDOW_SECONDS = 0.2
WINDOW_UNITS = 2.0  # A window has at least this many unstretched units, so that slow steps fit into it.
# It also lasts several round trips, because the pause after it takes about two. Epochs and meetings wait for its end,
# so it has fewer of them if it would be long.
FEWEST_ROUND_TRIPS, MOST_ROUND_TRIPS = 3, 12
LONG_WINDOW_SECONDS = 1.5
IDLE_SECONDS = 0.01  # between two comparisons while the clock stands still
TIMED_STEPS = 15  # number of last steps whose median is the duration of a rank's step
WEIGHED_STEPS = 5  # number of timed steps of every rank after which the weights stay fixed
# With fewer planned exchanges, half of them may be missing by chance, so there is no warning.
FEWEST_PLANNED_EXCHANGES = 30
# After one rank has left its loop, the ranks may take this mean number of steps without a warning.
LATE_STEPS = 10
# The mean learning rates of two ranks may have this ratio without a warning.
UNEQUAL_LR = 1.5


class GossipDriver:
    """A `Driver` of an asynchronous method. All ranks create it together. Its state is on the CPU.

    Running statistics stay with their node. A round is a gradient of this node.

    Raises:
        Unsupported: the method does not take ordinary gradient steps.
    """

    request: GradientRequest
    n_unsaved_gradients = 0

    def __init__(self, method: Method, groups: Groups, job: Job, model: LoopModel) -> None:
        algorithm = method.algorithm
        assert isinstance(algorithm, DynamicsAlgorithm)
        dynamics = algorithm.table(method.setting)
        if not dynamics.node_clocks:  # A node's clock triggers its gradient steps.
            raise cannot_give(IDLE_NODES, algorithm.called)
        if dynamics.dual:
            raise cannot_give("dual gradients", algorithm.called)
        self._algorithm = algorithm
        self._method = method
        self._groups = groups
        self._job = job
        self._model = model
        # In the initial state, column 0 weights x0, and the other columns weight gradients.
        self._starts_with_gradient = bool(dynamics.start[:, 1:].any())
        self._table_by_lr: dict[float, kernel.Table] = {}
        self._rule = algorithm._speed_rule
        self._shares_schedule = bool(self._rule and self._rule.is_on and algorithm.varying)
        self.wire_bytes = 0

        # The user's thread writes these, and the gossip thread reads them.
        self._step_durations = deque[float](maxlen=TIMED_STEPS)
        self._finished_epochs = 0
        self._lr_sum_and_steps = 0.0, 0
        self._awaited_meeting: str | None = None
        # The gossip thread writes these.
        self._epochs_finished_by_all = 0
        self._progress_at_meeting: list[_Progress] = []
        self._steps_at_first_arrival: int | None = None  # of all ranks, when the first one began to wait
        self._error: BaseException | None = None
        self._steps_per_unit = 1.0  # the mean steps of a rank in a unit of time, which a slow rank may increase
        self._is_measuring = bool(self._rule and self._rule.is_on)
        self._warning_on_speeds = ""

        self._thread: threading.Thread | None = None
        self._last_step_time: float | None = None
        self._has_warned_of_few_exchanges = False
        self._has_warned_of_late_steps = False
        self._has_warned_of_speeds = False
        self._begin_at(model.parameters().cpu())
        job.pause_gossip = self._gossip_until_all_arrive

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
        if self._job.pause_gossip != self._gossip_until_all_arrive:
            raise RunError("optimizer: a later asynchronous optimiser has replaced this one. Use one at a time")
        values, running_statistics, missing = gradient.pop()
        values = values.cpu()
        runner = self._runner
        if runner is None:
            self._job.meet("the first step")
            self._start(Gradient(values, running_statistics.cpu(), missing))
            return

        self._raise_error_of_gossip()
        self._ensure_gossip_runs()
        if self._warning_on_speeds and not self._has_warned_of_speeds:
            self._has_warned_of_speeds = True
            warnings.warn(self._warning_on_speeds, FedsimWarning, stacklevel=4)
        table = self._table_for_current_lr(runner)
        if self._shares_schedule:
            table = self._at_step_of_slowest_rank(table, runner.weight)
        if self._groups.step_key is not None:
            lr_sum, n_steps = self._lr_sum_and_steps
            self._lr_sum_and_steps = lr_sum + self._groups.current[0].step, n_steps + 1
        if not runner.apply(values, table):
            raise Diverged(f"a value is no longer finite after step {self.round}: the run diverges")
        now = time.perf_counter()
        if self._last_step_time is not None:
            self._step_durations.append(now - self._last_step_time)
        self._last_step_time = now
        self.request = GradientRequest(runner.point(), statistics=None, batch=None)

    def batches(self, loader: Any) -> Iterator[Any]:
        """Yield batches until every rank has finished its loader once. Fast ranks start theirs again."""
        steps_before = self.round
        yield from loader
        self._finished_epochs += 1
        # A pass without any step, such as an evaluation, does not wait for the other ranks.
        if self.round == steps_before:
            return
        for batch in repeatedly(loader):
            self._raise_error_of_gossip()
            if self._epochs_finished_by_all >= self._finished_epochs:
                return
            yield batch

    def output(self) -> torch.Tensor:
        x = self._x0 if self._runner is None else self._runner.model()
        return torch.cat([x, self._model.statistics().cpu()])

    def server(self) -> None:
        return None

    def save(self) -> dict[str, NDArray]:
        if self._thread is not None:
            raise InputError(
                f"optimizer.state_dict: the nodes of {self._algorithm.called} are exchanging messages. Call"
                " optimizer.eval() on all ranks first"
            )
        saved = {"statistics": self._model.statistics().cpu().numpy()}
        if self._runner is None:
            return saved | {"start": self._x0.numpy()}
        saved["pacing"] = np.array([self._runner.weight, self._steps_per_unit, self._is_measuring], np.float64)
        saved["stretch"] = np.array([self._unstretched_time, self._cancelled_time])
        saved["reported_steps"] = np.array(self._reported_steps)
        return saved | self._runner.own_state() | count_arrays(self.counts)

    def load(self, saved: dict[str, NDArray]) -> None:
        running_statistics = torch.from_numpy(saved["statistics"])
        if "start" in saved:
            self._begin_at(torch.from_numpy(saved["start"]))
            self.request = self.request._replace(statistics=running_statistics)
            return
        # The saved state replaces that of the start, so any gradient will do.
        runner = self._runner or self._start(Gradient(torch.zeros_like(self._x0), running_statistics, missing=[]))
        runner.continue_from(saved)
        runner.weight, self._steps_per_unit, is_measuring = saved["pacing"].tolist()
        self._is_measuring = bool(is_measuring)
        self._unstretched_time, self._cancelled_time = saved["stretch"].tolist()
        slowest_steps, own_steps = saved["reported_steps"].tolist()
        self._reported_steps = slowest_steps, own_steps
        runner.counts.restore(saved_counts(saved))
        self.request = GradientRequest(runner.point(), running_statistics, batch=None)

    def close(self) -> None:
        """Leave the gossip running, because other ranks may still need this node. The next meeting stops it."""

    def _begin_at(self, x0: torch.Tensor) -> None:
        """Start the method from x0. If its first state needs the gradient at x0, `answer` starts it."""
        self._x0 = x0
        self._reported_steps = 0, 0  # of the slowest rank and of this one, at the last comparison
        # The time that the steps would have taken without slow links, and the part of it that these have cancelled.
        self._unstretched_time = self._cancelled_time = 0.0
        self._runner: _LoopEvents | None = None
        self.request = GradientRequest(x0, statistics=None, batch=None)
        if not self._starts_with_gradient:
            self._start(gradient=None)

    def _start(self, gradient: Gradient | None) -> _LoopEvents:
        """Create the runner and its first state, and set the point of the next gradient."""
        method = self._method
        problem = method.problem
        problem.trains = False  # The running statistics stay in the user's model.
        problem.is_sampled = False  # The problem would reject a request that names no batch.
        # Later gradients go directly to `runner.apply`.
        problem.ask = lambda _: gradient  # pyright: ignore[reportAttributeAccessIssue]
        runner = _LoopEvents(
            self._algorithm,
            method.setting,
            problem,
            method.layout,
            method.setting.rates,
            self._x0[None],
            method.seed,
            unit=None,
            throttle=Throttle(),
            follows_links=bool(self._algorithm.dynamics(method.setting).flow.any()),
        )
        runner.start()
        del problem.ask
        self._runner = runner
        self.request = GradientRequest(runner.point(), statistics=None, batch=None)
        return runner

    def _table_for_current_lr(self, runner: _LoopEvents) -> kernel.Table:
        """Return the kernel's coefficients for the `lr` that a scheduler has set."""
        lr = self._groups.current[0].step
        step_key = self._groups.step_key
        if step_key is None or lr == self._groups.defaults["lr"]:
            return runner.moves.table
        if lr not in self._table_by_lr:
            # Only the latest table is kept, since a scheduler may set a new `lr` in every step.
            algorithm = self._algorithm.derived(**{step_key: lr})
            self._table_by_lr = {lr: runner.coefficients_for(algorithm, self._method.setting)}
        return self._table_by_lr[lr]

    def _at_step_of_slowest_rank(self, table: kernel.Table, weight: float) -> kernel.Table:
        """Return the coefficients at the place of the schedule that the slowest rank has reached by now."""
        slowest_steps, own_steps = self._reported_steps
        k = len(table.point)
        place = min(slowest_steps + int((self.round - own_steps) * weight), len(table.gradient_jump) // k - 1)
        return table._replace(
            gradient_jump=table.gradient_jump[place * k : (place + 1) * k],
            gradient_map=table.gradient_map[place * k * k : (place + 1) * k * k],
        )

    def _gossip_until_all_arrive(self, meeting: str) -> None:
        """Keep gossiping for the slower ranks until all have reached a meeting. Then report errors and warnings."""
        if self._runner is None:
            return
        self._awaited_meeting = meeting
        self._ensure_gossip_runs()
        assert self._thread is not None
        self._thread.join()
        self._thread = None
        self._awaited_meeting = None
        self._last_step_time = None  # The wait must not count as the duration of a step.
        self._raise_error_of_gossip()

        # Steps never wait for the gossip, so it can fall behind. Rates are in exchanges per step of a node.
        ranks = self._progress_at_meeting
        exchanges = sum(rank.messages for rank in ranks) // 2
        planned = self._method.setting.rates.sum() * self._time_of_steps(ranks)
        if planned >= FEWEST_PLANNED_EXCHANGES and exchanges < planned / 2 and not self._has_warned_of_few_exchanges:
            self._has_warned_of_few_exchanges = True
            warnings.warn(
                f"algorithm: the nodes of {self._algorithm.called} have made {exchanges} exchanges, but the rates plan"
                f" {planned:.0f} for their steps. So their models differ more than in a simulation. Use larger batches,"
                " or a synchronous method",
                FedsimWarning,
                stacklevel=4,
            )

        assert self._steps_at_first_arrival is not None
        late_steps = sum(rank.steps for rank in ranks) - self._steps_at_first_arrival
        if late_steps > LATE_STEPS * len(ranks) and not self._has_warned_of_late_steps:
            self._has_warned_of_late_steps = True
            warnings.warn(
                f"optimizer: slow ranks took {late_steps} steps after another rank had left its loop, so all models"
                " have moved towards their data. Loop over optimizer.batches(loader), which ends on all ranks together",
                FedsimWarning,
                stacklevel=4,
            )
        self._steps_at_first_arrival = None

    def _ensure_gossip_runs(self) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._gossip, name="fedsim gossip", daemon=True)
            self._thread.start()

    def _raise_error_of_gossip(self) -> None:
        if self._error is not None:
            raise self._error

    def _gossip(self) -> None:
        """Gossip on the second thread until all ranks wait at a meeting. An error is kept for the user's thread."""
        runner = self._runner
        assert runner is not None
        # A stall must not slow down the rest of a long training, so each meeting returns to the measured unit.
        least_unit = runner.links.unit
        shortfall = Shortfall()
        try:
            while True:
                ranks = self._compare_progress(runner)
                completed, planned = np.sum([rank.exchanges for rank in ranks], axis=0).tolist()
                if (factor := shortfall.stretch(completed, planned)) > 1:
                    least_unit = factor * runner.seconds_per_unit
                meetings = [rank.awaited_meeting for rank in ranks if rank.awaited_meeting is not None]
                if len(meetings) == len(ranks):
                    refuse_different_places(meetings)
                    self._progress_at_meeting = ranks
                    return
                if self._rule and not self._follow_speeds(self._rule, runner, ranks):
                    time.sleep(IDLE_SECONDS)
                    continue
                self._gossip_for_one_window(runner, ranks, least_unit)
        except BaseException as error:
            self._error = error

    def _compare_progress(self, runner: _LoopEvents) -> list[_Progress]:
        """Exchange the progress with all ranks, and note what the user's thread needs of it."""
        # Read these only once, because the user's thread may change them.
        durations = self._step_durations.copy()
        awaited_meeting = self._awaited_meeting
        lr_sum, n_steps = self._lr_sum_and_steps
        own = _Progress(
            steps=self.round,
            messages=runner.counts.messages,
            step_seconds=statistics.median(durations) if durations and awaited_meeting is None else None,
            timed_steps=len(durations),
            weight=runner.weight,
            mean_lr=lr_sum / max(n_steps, 1),
            exchanges=runner.take_exchanges_of_window(),
            epochs=self._finished_epochs,
            awaited_meeting=awaited_meeting,
            is_finite=runner.is_finite,
        )
        ranks: list[_Progress] = self._job.transport.gather_objects(own)
        if not all(rank.is_finite for rank in ranks):
            raise Diverged("a value is no longer finite after an exchange: the run diverges")

        self._reported_steps = min(rank.steps for rank in ranks), own.steps
        # A waiting rank finishes no more epochs. If it counted, the other ranks could never end their epoch.
        training_ranks = [rank for rank in ranks if rank.awaited_meeting is None]
        self._epochs_finished_by_all = min((rank.epochs for rank in training_ranks), default=self._finished_epochs)
        if len(training_ranks) < len(ranks) and self._steps_at_first_arrival is None:
            self._steps_at_first_arrival = sum(rank.steps for rank in ranks)
        return ranks

    def _follow_speeds(self, rule: SpeedRule, runner: _LoopEvents, ranks: list[_Progress]) -> bool:
        """Set the weights from the first steps, and later compare the speeds. Return whether time may pass."""
        seconds = [rank.step_seconds for rank in ranks if rank.step_seconds]
        if len(seconds) < len(ranks):
            # Without the speed of a rank that trains, the flow could outrun its gradients.
            is_unknown = any(rank.awaited_meeting is None and not rank.step_seconds for rank in ranks)
            return not (self._is_measuring and rule.has_flow and is_unknown)
        speeds = Speeds(np.array(seconds), is_measured=True)
        mean_step = statistics.harmonic_mean(seconds)
        timed_steps = min(rank.timed_steps for rank in ranks)
        if self._is_measuring:
            unit = rule.unit(speeds, usual=mean_step)
            weights = rule.weights(speeds, max(unit, runner.links.unit))
            runner.weight = 1.0 if weights is None else float(weights[self._job.transport.rank])
            self._steps_per_unit = unit / mean_step
            self._is_measuring = timed_steps < WEIGHED_STEPS
        elif timed_steps >= TIMED_STEPS and not self._warning_on_speeds:
            weights = np.array([rank.weight for rank in ranks])
            in_units = speeds.in_units(max(mean_step * self._steps_per_unit, runner.links.unit))
            self._warning_on_speeds = rule.warning_on_real_speeds(
                self._algorithm.called, in_units, None if (weights == 1).all() else weights
            ) or _warning_on_schedulers(ranks, self._groups.defaults["lr"])
        return True

    def _time_of_steps(self, ranks: list[_Progress]) -> float:
        """Return the virtual time that suits the steps of the ranks."""
        return statistics.mean(rank.steps for rank in ranks) / self._steps_per_unit

    def _gossip_for_one_window(self, runner: _LoopEvents, ranks: list[_Progress], least_unit: float) -> None:
        """Exchange messages for a span of virtual time, or sleep briefly if the ranks' loops make no progress.

        Virtual time is measured in steps: at the time 100, the ranks should have taken 100 steps on average, or
        more if a slow rank has lengthened the unit, or if the links need `least_unit` seconds for it.
        """
        steps_per_second = sum(1 / rank.step_seconds for rank in ranks if rank.step_seconds)
        if not steps_per_second:
            time.sleep(IDLE_SECONDS)
            return
        unit_of_steps = self._steps_per_unit * len(ranks) / steps_per_second
        seconds_per_unit = max(unit_of_steps, least_unit)
        time_of_steps = self._time_of_steps(ranks)
        self._cancelled_time += (time_of_steps - self._unstretched_time) * (1 - unit_of_steps / seconds_per_unit)
        self._unstretched_time = time_of_steps

        round_trip = runner.links.round_trip
        for_links = min(max(LONG_WINDOW_SECONDS, FEWEST_ROUND_TRIPS * round_trip), MOST_ROUND_TRIPS * round_trip)
        window_length = max(WINDOW_SECONDS, WINDOW_UNITS * unit_of_steps, for_links) / seconds_per_unit
        # The gossip may be at most one window ahead of the loops, so it pauses while scripts evaluate or load data.
        window_end = min(runner.now, time_of_steps - self._cancelled_time) + window_length
        if window_end > runner.now:
            runner.gossip(window_end, seconds_per_unit)
            self.wire_bytes = runner.counts.bytes
        else:
            time.sleep(IDLE_SECONDS)


def _warning_on_schedulers(ranks: list[_Progress], given_lr: float) -> str:
    """Return a warning if the ranks' schedulers have given them clearly different learning rates, or else ""."""
    lowest, *_, highest = sorted(rank.mean_lr for rank in ranks)
    # At the start of a warm-up, a few steps give any ratio.
    if highest <= UNEQUAL_LR * lowest or highest < given_lr / 10:
        return ""
    return (
        f"lr: its mean is {lowest:.2g} on one rank and {highest:.2g} on another, so their data count unequally, even"
        " with equalise_speeds. Fast ranks take more steps, so call scheduler.step() once in each epoch"
    )


class _Progress(NamedTuple):
    """The report of a rank between two windows.

    Attributes:
        steps: its number of gradients.
        messages: its number of messages. An exchange has two.
        step_seconds: the duration of its steps, or None if it is not known yet, or if it computes no more.
        timed_steps: the number of steps from which this duration comes.
        weight: the factor of its gradients.
        mean_lr: the mean learning rate of its steps.
        exchanges: the completed and the planned exchanges that it has counted since its last report.
        epochs: number of epochs in which it has finished its own loader.
        awaited_meeting: the meeting for which it waits, or None.
        is_finite: whether its state is finite.
    """

    steps: int
    messages: int
    step_seconds: float | None
    timed_steps: int
    weight: float
    mean_lr: float
    exchanges: tuple[int, int]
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
    """The live runner of one node, in row 0, whose gradients and unit of time come from outside."""

    def _choose_unit(self) -> None:
        """Start with a stopped clock. The base class would time gradients, which only the user's loop can compute."""
        self._run_clock(self._now)

    def _run_clock(self, until: float, seconds_per_unit: float = 1.0) -> None:
        self._window = _Window(self._now, until, time.perf_counter(), seconds_per_unit)

    @property
    def weight(self) -> float:
        """The factor of this node's gradients."""
        return float(self._row_weights[0])

    @weight.setter
    def weight(self, value: float) -> None:
        with self._lock:
            self._row_weights[0] = value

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
        """Apply a gradient now, with the coefficients in `table`. Return whether the state is finite."""
        with self._lock:
            self.counts.gradients += 1
            return replace(self.moves, table=table).apply(0, self.clock(), gradient.cpu().numpy())

    def gossip(self, until: float, seconds_per_unit: float) -> None:
        """Exchange messages until the virtual time `until`, and then until no node waits for another one."""
        planned_exchanges = self._clocks.until(until)
        self._unit = seconds_per_unit
        self._run_clock(until, seconds_per_unit)
        self._gossip.serve(planned_exchanges, self.clock, until, seconds_per_unit)
        self._now = until
        with self._lock:
            # The log has the offers and acceptances that this node has sent, with one vector each.
            n_messages = int(np.isin(self._log.take().kind, (OFFER, ACCEPT)).sum())
            self.counts.messages += n_messages
            self.counts.bytes += n_messages * self.state.v[0, 0].nbytes

    def take_exchanges_of_window(self) -> tuple[int, int]:
        """Return the completed and the planned exchanges of the last window, once. Only one rank counts each."""
        n_planned, self._gossip.n_planned = self._gossip.n_planned, 0
        return int(self._take_exchanges().sum()), n_planned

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
        """Restore the result of `own_state`."""
        for name, array in self.state._asdict().items():
            array[:] = saved[name]
        self._clocks.load(saved)
        self._now = float(saved["now"])
        self._run_clock(self._now)

    def coefficients_for(self, algorithm: DynamicsAlgorithm, setting: Any) -> kernel.Table:
        """Return the kernel's coefficients for a copy of the running method with another step size.

        Raises:
            InputError: the step size affects more than the change that a gradient makes.
        """
        running_values = field_values(self._table)
        dynamics = algorithm.table(setting)
        for name, value in field_values(dynamics).items():
            if name not in ("gradient_jump", "gradient_map") and not np.array_equal(value, running_values[name]):
                raise InputError(f"lr: Dynamics.{name} of {algorithm.called} depends on it. Remove the scheduler")
        return kernel.table(dynamics, self._flow, self._n_sent_coordinates, self._row_weights)
