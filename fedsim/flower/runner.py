"""Runs a Flower app as a run of fedsim.

The server part of the app runs in a thread. The main thread calls the clients, and ends a round when the app sends the
first message of the next one, or returns.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import numpy as np
import torch

from fedsim.columns import Counts
from fedsim.engine.limits import Limits
from fedsim.engine.runner import Runner
from fedsim.errors import FedsimError, RunError, own_line
from fedsim.flower import internals
from fedsim.flower.app_folder import AppFolder
from fedsim.flower.client_calls import Call, Reply, seed_of
from fedsim.flower.clock import AppClock
from fedsim.flower.components import Component
from fedsim.flower.grid import Abandoned, Exchange, SimulatedGrid
from fedsim.flower.log import LOG, last_error, log_to
from fedsim.flower.ranks import Ranks
from fedsim.flower.reply_log import ReplyLog
from fedsim.flower.workers import Setup, Workers
from fedsim.parallel.collectives import compute_on_root
from fedsim.parallel.layout import Layout
from fedsim.parallel.signals import interruptible
from fedsim.system.generators import seeded

APP_ENDED_REASON = "the app has ended"
SERVER_EXIT_SECONDS = 10.0  # to wait for the end of a server whose run has ended
_MAX_FAILURE_NOTES = 3  # The notes of a run only list the most frequent failures of clients.


class AppRunner(Runner):
    """Runs the rounds of an app.

    Args:
        app: the app.
        layout: the clients, and the processes of the job.
        seed: seed of the run.
        data_seed: seed for numbers that the app's modules sample when they are imported.
        processes: number of processes that call clients, for each process of the job.
        client_timeout: seconds after which a client without a reply has failed, or None.
        clock: computes the time on a cluster, if the scenario describes one.
        stop: limits of the costs.
    """

    ends_alone = True

    def __init__(
        self,
        app: AppFolder,
        layout: Layout,
        seed: int,
        data_seed: int,
        processes: int = 1,
        client_timeout: float | None = None,
        clock: AppClock | None = None,
        stop: Mapping[str, float] | None = None,
    ) -> None:
        self._app = app
        self._layout = layout
        self._seed = seed
        self._data_seed = data_seed
        self._processes = processes
        self._client_timeout = client_timeout
        self._clock = clock
        self.limits = Limits(stop or {}, layout)
        # The server's next messages, its error, or None when the app has returned.
        self._from_server: SimpleQueue[Exchange | BaseException | None] = SimpleQueue()
        # The replies, or None to make the server stop.
        self._to_server: SimpleQueue[Sequence[Reply] | None] = SimpleQueue()
        self._postponed_exchange: Exchange | None = None  # messages that were received early, for a later round

        # The progress of the run.
        self._round = 0  # as fedsim counts
        self._resumed_round = 0  # the round of the checkpoint, up to which a resumed run replays the app
        self._app_round = 0  # the app's own number of the round, under which it files its metrics
        self._n_strategies_at_last_exchange = 0

        # What the result reports.
        self._no_result_reason = ""  # why the run has achieved nothing so far, if this is so
        self._overdue_note = ""  # note on a client that took longer than the app's timeout
        self._strategy_results: list[Any] = []  # the metrics of each strategy that the app has started
        self._metric_names: dict[str, None] = {}  # an ordered set of all columns so far
        self._metrics: dict[str, float | None] = {}  # of the latest round
        self._failures: Counter[tuple[int, str]] = Counter()  # by client and text of the error
        self._non_finite_metric_names: set[str] = set()

        # The server's thread, the clients and the files.
        self._first_call_by_kind: dict[str, Call] = {}  # the first answered call of the run for each kind of message
        self._server_thread: threading.Thread | None = None
        self._reply_log: ReplyLog | None = None  # only on rank 0
        self._resources = ExitStack()
        self._finished = False  # whether the run is complete, so that the log of replies can be removed
        self._abandoned = False  # whether the server's thread must stop, because the run was closed

    def open(
        self, folder: Path, again: bool, saved: Mapping[str, np.ndarray], observed: Callable[[str], float]
    ) -> None:
        """Start the app, and run it up to its first round, or to the round in which it was interrupted.

        `again` says that the run is resumed. It then continues from the replies that are logged in `folder`, so it
        needs neither the checkpoint `saved` nor the `observed` metrics, which other runners use.
        """
        import_seed = seed_of(self._data_seed, "import")
        setup = Setup(self._app, import_seed=import_seed, seed=self._seed, clients=self._layout.n, log=folder / LOG)
        self._app_log = setup.log
        self._app_log_size_at_start = setup.log.stat().st_size if setup.log.exists() else 0
        # All ranks learn of an error on rank 0. Otherwise, they would wait for a server that could not start.
        compute_on_root(lambda: self._prepare_server(setup, folder, again), self._layout.transport)
        if self._layout.rank > 0:
            self._resources.callback(log_to(setup.log))

        # Outside the call of a client, Flower must take this process for the server.
        internals.act_as(internals.SERVER)
        if self._processes > 1 or self._client_timeout is not None:
            local_caller = Workers(setup, self._processes, self._client_timeout, n_ranks=self._layout.size)
        else:
            local_caller = setup.load_client_app()
        self._ranks = Ranks(self._layout.transport, local_caller)
        self._resources.callback(self._ranks.close)

        if self._server_thread is not None:
            self._server_thread.start()
        start_time = time.perf_counter()
        self._run_round()  # Round 0 is everything that the app does before its first round.
        self.start_seconds = time.perf_counter() - start_time
        self.advance(self._resumed_round)

    def advance(self, until: float) -> None:
        """Run rounds up to number `until`, or until the app has ended or a limit is used up."""
        while self._round < until and not self.reason and not self.reached_limit:
            self._round += 1
            with interruptible():
                self._run_round()

    def close(self) -> None:
        """Stop the ServerApp's thread if it still runs, and release all resources.

        From now on, the thread raises `Abandoned` when it sends messages. If it is waiting for replies, None wakes it
        with the same effect.
        """
        self._abandoned = True
        if self._server_thread is not None and self._server_thread.is_alive():
            self._to_server.put(None)
            self._server_thread.join(SERVER_EXIT_SECONDS)
        self._resources.close()

    def start(self) -> None:
        self.counts = Counts()

    def save(self) -> dict[str, np.ndarray]:
        """Return the number of the round. Everything else follows from the replies in the run's folder."""
        return {"round": np.array(self._round)}

    def load(self, saved: dict[str, np.ndarray]) -> None:
        self._resumed_round = int(saved["round"])

    @property
    def now(self) -> float:
        return self._round

    @property
    def row_names(self) -> frozenset[str]:
        return frozenset()

    def outputs(self) -> torch.Tensor:
        """Return empty models, since only the app knows its model."""
        return torch.zeros((self._layout.rows, 0), dtype=torch.float64)

    def state_metrics(self) -> dict[str, float | None]:
        return self._metrics

    def facts(self) -> dict[str, Any]:
        return {"player": "flower", "flwr": internals.VERSION, "app": self._app.name, "config": dict(self._app.config)}

    def final(self) -> dict[str, np.ndarray]:
        """Return the hash of the run's messages and metrics, which stands in for a final state. Only rank 0 has it."""
        if self._layout.rank > 0:
            return {}
        return {"messages": np.frombuffer(self._grid.result_hash.digest(), np.uint8)}

    def logs(self, finished: bool) -> Mapping[str, Mapping[str, np.ndarray]]:
        """Record whether the run has `finished`, and return no tables, since an app has none.

        Raises:
            RunError: the run has finished without any result of a client. Every rank knows this.
        """
        if finished and self._no_result_reason:
            error = RunError(f"problem.app: {self._no_result_reason}")
            error.on_all_ranks = True
            raise error
        self._finished = finished
        return {}

    def notes(self) -> list[str]:
        """Return notes on failed clients, on metrics that were not finite, and on the simulated and the real time."""
        notes = []
        for (client, error), count in self._failures.most_common(_MAX_FAILURE_NOTES):
            times = "times" if count > 1 else "time"
            notes.append(f"client {client} failed {count} {times}: {error} (see {LOG})")
        for name in sorted(self._non_finite_metric_names):
            notes.append(f"{name} was not finite in some rounds, which have no value")
        if self._clock is not None and self._clock.has_trained_in_no_time:
            notes.append(
                "the clients took no step of a torch optimiser, so their training takes no simulated time. To count "
                "the examples that they report, set cluster.compute.sample_seconds instead of gradient_seconds"
            )
        if self._clock is not None and self._clock.has_held_back_replies:
            notes.append(
                "the app polls for replies with pull_messages, but fedsim delivers those of one push_messages together,"
                " when the last one has arrived. An asynchronous server therefore runs synchronously"
            )
        if self._overdue_note:
            notes.append(self._overdue_note)
        return notes

    # The thread of the ServerApp, on rank 0

    def _prepare_server(self, setup: Setup, folder: Path, is_resumed: bool) -> dict[str, Any]:
        """Open the logs, import the ServerApp and create its thread. `compute_on_root` needs a dictionary back."""
        self._reply_log = reply_log = ReplyLog(folder, self._app.fingerprint(), is_resumed)
        self._resources.callback(lambda: reply_log.close(self._finished))
        self._resources.callback(log_to(setup.log))
        server = Component(self._app, "serverapp", setup.import_seed)
        self._resources.enter_context(server.active())
        self._server_thread = threading.Thread(
            target=self._run_server_app, args=(server.app,), name="ServerApp", daemon=True
        )
        return {}

    def _run_server_app(self, server: Any) -> None:
        """Run the ServerApp in its thread. At the end, pass None to the main thread, or the app's error."""
        try:
            self._grid = SimulatedGrid(self._layout.n, self._ask_main_thread, self._strategy_results)
            context = internals.Context(
                run_id=internals.RUN,
                node_id=0,
                node_config={},
                state=internals.RecordDict(),
                run_config=dict(self._app.config),
            )
            with (
                # Flower's older strategies send from many threads, in an order that is not reproducible.
                internals.reproducible_legacy_server(self._grid.expect_batch, self._layout.n),
                internals.collected_results(self._strategy_results),
                seeded(seed_of(self._seed, "server")),
            ):
                server(self._grid, context)
            self._from_server.put(None)
        except BaseException as error:
            self._from_server.put(error)

    def _ask_main_thread(self, exchange: Exchange) -> Sequence[Reply]:
        """Pass an exchange from the ServerApp's thread to the main thread, and return its replies.

        Raises:
            Abandoned: the run has been closed, before the call or while it waited.
        """
        if self._abandoned:
            raise Abandoned
        self._from_server.put(exchange)
        replies = self._to_server.get()
        if replies is None:  # `close` sends None to wake this thread.
            raise Abandoned
        return replies

    # A round in the main thread

    def _run_round(self) -> None:
        """Run the current round, and store its outcome on every rank.

        Rank 0 answers the server's messages, and the other ranks call their clients for it. Rank 0 then broadcasts
        the outcome, or its error, which all ranks raise.
        """
        if self._layout.rank > 0:
            outcome = self._ranks.serve_until_broadcast()
            if isinstance(outcome, FedsimError):
                raise outcome
        else:
            try:
                self._answer_messages()
                outcome = self.reason, self._used_up_limit(), self._record_metrics(), self._why_no_result()
            except FedsimError as error:
                error.on_all_ranks = True
                self._ranks.broadcast(error)
                raise
            self._ranks.broadcast(outcome)
        self.reason, self.limits.reached, self._metrics, self._no_result_reason = outcome

    def _used_up_limit(self) -> str | None:
        """Return the cost that has reached its limit. It may have exceeded it, since an app cannot undo a round."""
        seconds = {"cluster_seconds": self._clock.seconds} if self._clock else {}
        self.limits.end_if_used_up(self.counts.as_dict() | seconds)
        return self.limits.reached

    def _answer_messages(self) -> None:
        """Answer the server's messages of the current round.

        The round ends with the first exchange of a later round, which is postponed. If the app returns instead,
        `self.reason` is set, which stops the run.
        """
        while True:
            received = self._postponed_exchange or self._from_server.get()
            self._postponed_exchange = None
            if received is None:
                self.reason = APP_ENDED_REASON
                return
            if isinstance(received, BaseException):
                raise self._server_error(received) from received
            if received.round > self._round:
                self._postponed_exchange = received
                return
            self._app_round = received.app_round
            self._n_strategies_at_last_exchange = received.n_started_strategies
            self._to_server.put(self._replies_to(received))

    def _replies_to(self, exchange: Exchange) -> list[Reply]:
        """Return the clients' replies to an exchange, count their costs, and mark those that come too late.

        A resumed run takes the replies from the log, where the hash of the server's messages identifies them.
        Otherwise, the clients are called.
        """
        assert self._reply_log is not None
        replies = self._reply_log.replay_next(exchange.request_hash)
        if replies is None:
            replies = self._call_clients(exchange.calls)
            self._reply_log.append(exchange.request_hash, replies)

        # New and logged replies count alike, so that a resumed run has the same notes and totals.
        for call, reply, timeout in zip(exchange.calls, replies, exchange.timeouts, strict=True):
            if not reply.is_unanswered:
                self._first_call_by_kind.setdefault(call.kind, call)
            if reply.error:
                self._failures[call.client, reply.error] += 1
            if reply.seconds > timeout:
                self._overdue_note = (
                    f"client {call.client} took longer than the app's timeout of {timeout:g} s, which refers"
                    " to simulated time, so fedsim has waited for it. To limit the real time, use --client-timeout"
                )
        upload_bytes = sum(reply.size for reply in replies)
        self.counts.charge_sum(len(replies), len(replies), upload_bytes, sum(exchange.sizes))
        self.counts.exchanges += 2  # one in each direction
        self.counts.gradients += sum(reply.steps for reply in replies)
        self.counts.failures += sum(bool(reply.error) for reply in replies)

        if self._clock is None:
            return replies
        is_late = self._clock.advance_and_find_late(exchange, replies)
        return [reply._replace(late=bool(late)) for reply, late in zip(replies, is_late, strict=True)]

    def _call_clients(self, calls: Sequence[Call]) -> list[Reply]:
        """Return new replies of the clients, and write the tracebacks of those that fail to the app's log."""
        answers = self._ranks.replies(calls, self._warm_up_candidates(calls))
        replies = []
        for call, (reply, trace) in zip(calls, answers, strict=True):
            replies.append(reply)
            if trace:
                logging.getLogger("flwr").error("Client %d failed:\n%s", call.client, trace)

        # If a package, a file or a data set is missing, Flower itself would continue without any working client.
        first_error = replies[0].error
        advice = self._app.advice(first_error)
        if advice and not self._first_call_by_kind and all(reply.error for reply in replies):
            raise RunError(f"problem.app: all clients failed (see {LOG}). {first_error}{advice}")
        return replies

    def _warm_up_candidates(self, calls: Sequence[Call]) -> list[Call]:
        """Return every call that is, or may become, the run's first answered call of its kind.

        Each process repeats that call as a warm-up, so that the app loads the same data everywhere. `calls` are about
        to be made. If their kind is new, any of them may become the first answered one, since those before it may time
        out or crash.
        """
        candidates = list(self._first_call_by_kind.values())
        # The reply to a warm-up is not used, so one message for each kind is enough. It is then sent only once.
        message_by_kind: dict[str, bytes] = {}
        for call in calls:
            if call.kind not in self._first_call_by_kind:
                candidates.append(call._replace(message=message_by_kind.setdefault(call.kind, call.message)))
        return candidates

    def _record_metrics(self) -> dict[str, float | None]:
        """Record the app's metrics of the current round, and return a value for every column that has existed so far.

        Missing and non-finite values are None. On a simulated cluster, the column `late` counts the replies that have
        missed the app's timeout.
        """
        if self._strategy_results:
            row = self._metrics_of_strategy()
        else:
            row, self._grid.averages = self._grid.averages, {}
        numbers = {name: float(value) for name, value in row.items() if isinstance(value, int | float | np.number)}
        # The server may evaluate without sending a message, so the metrics are part of the run's hash.
        self._grid.result_hash.update(repr(sorted(numbers.items())).encode())

        finite = {name: value for name, value in numbers.items() if math.isfinite(value)}
        self._non_finite_metric_names |= numbers.keys() - finite.keys()
        self._metric_names |= dict.fromkeys(numbers)
        metrics = {name: finite.get(name) for name in self._metric_names}
        if self._clock is None:
            return metrics
        return {**metrics, "cluster_seconds": self._clock.seconds, "late": self._clock.n_late_replies}

    def _metrics_of_strategy(self) -> dict[str, Any]:
        """Return the metrics of this round from the newest strategy that has some."""
        # A round only ends when the app sends the messages of the next one. By then, the app may have started another
        # strategy, which must not count yet. But before any has trained, one may have evaluated its initial model.
        results = self._strategy_results
        if not self.reason and self._round > 0 and self._n_strategies_at_last_exchange > 0:
            results = results[: self._n_strategies_at_last_exchange]
        for result in reversed(results):
            if row := internals.metrics_of(result, self._app_round):
                return row
        return {}

    # Explanations of failures

    def _server_error(self, error: BaseException) -> FedsimError:
        """Return the error of a ServerApp with the line at which it failed."""
        if isinstance(error, FedsimError):
            return error
        text = f"{type(error).__name__}: {error}"
        advice = self._app.advice(text) + self._commonest_failure()
        return RunError(f"problem.app: the ServerApp failed in {own_line(error)}: {text}{advice}")

    def _why_no_result(self) -> str:
        """Return why the run has no result if it ends now, or an empty text if it has one.

        Flower itself raises no error, even if every client fails.
        """
        succeeded = self._grid.has_result_by_kind
        all_have_failed = bool(succeeded) and not any(succeeded.values())
        if all_have_failed or not succeeded.get("train", True):
            details = self._commonest_failure() or f" (see {LOG})"
            return f"every {'call' if all_have_failed else 'training'} of a client has failed{details}"
        if self.reason == APP_ENDED_REASON and self._round == 0:
            if error := last_error(self._app_log, start=self._app_log_size_at_start):
                return f"the app has ended without a round. Flower reports: {error} (see {LOG})"
            if not succeeded:
                return f"the app has ended without a round. It has sent no message to a client (see {LOG})"
        return ""

    def _commonest_failure(self) -> str:
        """Return ". Client ... failed with ..." for the most frequent error, or an empty text if none has failed."""
        if not self._failures:
            return ""
        (client, error), _ = self._failures.most_common(1)[0]
        advice = self._app.advice(error)
        if not advice and error.startswith("KeyError") and b"node_config[" in self._app_log.read_bytes():
            advice = ". If this is a key of context.node_config, set problem.node_config"
        return f". Client {client} failed with {error} (see {LOG}){advice}"
