"""Calls the clients of a Flower app in several processes of this machine."""

from __future__ import annotations

import os
import pickle
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from queue import SimpleQueue
from typing import IO, Any

from fedsim.errors import InputError, RunError
from fedsim.flower import internals
from fedsim.flower.app_folder import AppFolder
from fedsim.flower.client_calls import Call, Caller, ClientCalls, FirstCalls, Reply, TracedReply
from fedsim.flower.components import Component
from fedsim.flower.log import log_to
from fedsim.parallel.machine import prepare
from fedsim.system.processes import Child, pipes_to_parent, send

KILLED_EXIT_CODE = -9  # exit code of a process that the system has killed


@dataclass(frozen=True)
class Setup:
    """Everything that a process needs to call clients.

    Attributes:
        app: the app.
        import_seed: seed for the import of the app.
        seed: seed of the run.
        clients: number of clients.
        log: file for the messages of Flower.
    """

    app: AppFolder
    import_seed: int
    seed: int
    clients: int
    log: Path

    def load_client_app(self) -> ClientCalls:
        """Import the app, and return an object that calls its clients in this process."""
        client = Component(self.app, "clientapp", self.import_seed)
        return ClientCalls(client, self.clients, self.app, self.seed)


def _is_first_of_its_kind(call: Call) -> bool:
    """Return whether the client has never received a message of this kind before."""
    # Both numbers are positions among the messages to this client.
    return call.first_position_by_kind[call.kind] == call.n_earlier_messages


class Workers(Caller):
    """Processes that call clients. Which of them makes a call does not affect its result.

    A client always stays in the same process, since the app may keep data of this client in global variables.

    Args:
        setup: what the processes need to call clients.
        count: number of processes.
        timeout: seconds after which a client has failed. Its process is ended and replaced.
        n_ranks: number of ranks of the job. This object only calls every `n_ranks`-th client.
    """

    def __init__(self, setup: Setup, count: int, timeout: float | None = None, n_ranks: int = 1) -> None:
        self._n_ranks = n_ranks
        self._timeout = timeout
        self._workers = [_Worker(setup) for _ in range(count)]
        self._threads = ThreadPoolExecutor(count)
        self._unanswered: set[tuple[int, str]] = set()  # clients and kinds of messages without a reply in time

    def replies(self, calls: Sequence[Call], first_calls_of_run: Sequence[Call]) -> list[TracedReply]:
        """Return the reply to each call. The workers run in parallel."""
        n_workers = len(self._workers)

        def worker_number(call: Call) -> int:
            """Return which worker makes a call. The clients are dealt in turn to the ranks, then to their workers."""
            number_within_rank = call.client // self._n_ranks
            return number_within_rank % n_workers

        def replies_of_worker(number: int) -> dict[int, TracedReply]:
            """Make the calls of one worker, and return their replies by their index in `calls`."""
            worker = self._workers[number]
            indices = [index for index, call in enumerate(calls) if worker_number(call) == number]
            return {index: self._reply(worker, calls[index], first_calls_of_run) for index in indices}

        reply_by_index = {}
        for worker_replies in self._threads.map(replies_of_worker, range(n_workers)):
            reply_by_index |= worker_replies
        return [reply_by_index[index] for index in range(len(calls))]

    def _reply(self, worker: _Worker, call: Call, first_calls_of_run: Sequence[Call]) -> TracedReply:
        """Warm a worker up, and return its reply to a call, with the traceback if the client has failed."""
        self._warm_up(worker, call, first_calls_of_run)
        outcome = worker.reply(call, self._timeout)
        # Later warm-ups repeat a client's first call of each kind. They must not wait for one that gets no answer.
        if outcome.reply.is_unanswered and _is_first_of_its_kind(call):
            self._exclude_from_warm_ups(call)
        return outcome

    def _warm_up(self, worker: _Worker, call: Call, first_calls_of_run: Sequence[Call]) -> None:
        """Let a worker's process repeat the past calls that it still lacks before `call`. Their replies are not used.

        Many apps load their data into global variables in their first call, so each process must make such calls.
        """
        pending = worker.first_calls.take_warm_up_calls(call, first_calls_of_run, self._unanswered)
        while pending:
            past_call = pending.pop(0)
            reply, _ = worker.reply(past_call, self._timeout)
            if reply.is_unanswered:
                # The process has timed out or crashed, and was replaced. The new one starts over, without this call.
                self._exclude_from_warm_ups(past_call)
                pending = worker.first_calls.take_warm_up_calls(call, first_calls_of_run, self._unanswered)

    def _exclude_from_warm_ups(self, call: Call) -> None:
        """Record that a call got no answer, so that warm-ups no longer send this kind of message to this client."""
        self._unanswered.add((call.client, call.kind))

    def close(self) -> None:
        """End all processes."""
        for worker in self._workers:
            worker.close()
        self._threads.shutdown()


def _reply_in_place_of_client(call: Call, error: str) -> Reply:
    """Return the error reply to a call that its process has not answered. The client keeps its state."""
    request = internals.decoded(call.message)
    error_message = internals.encoded_error_reply(request, error)
    return Reply(error_message, call.state, size=0, steps=0, samples=0, error=error, is_unanswered=True)


@dataclass
class _Worker:
    """A process that calls clients. It is replaced if it has ended."""

    setup: Setup
    first_calls: FirstCalls = field(default_factory=FirstCalls)

    def __post_init__(self) -> None:
        self._start()

    def _start(self) -> None:
        """Start a new child process and send it the setup. It has made no first calls yet, so their record is reset."""
        self._child = Child(f"from {__name__} import serve; serve()")
        self.first_calls = FirstCalls()
        self._is_ready = False
        self._closed = False
        self._child.send(self.setup)

    def reply(self, call: Call, timeout: float | None) -> TracedReply:
        """Return the reply to a call, and the traceback if the client has raised an exception.

        If the process times out or crashes, it is replaced. The result is then an error reply that is marked as
        unanswered, with an empty traceback.
        """
        if not self._is_ready:
            # Importing the app does not count as time of the client.
            self._wait_for_import()
        try:
            return self._child.ask(call, timeout)
        except (EOFError, TimeoutError) as failure:
            if self._closed:  # `close` has ended the process, so it must not be replaced.
                raise
            error = self._end_failed_process(failure, call.client, timeout)
            self._start()

        return TracedReply(_reply_in_place_of_client(call, error))

    def _end_failed_process(self, failure: Exception, client: int, timeout: float | None) -> str:
        """Clean up after a process that has ended without a reply, and return the reason as a text.

        Either fedsim has ended the process at its timeout, or the process has crashed.

        Raises:
            RunError: the operating system has killed the process, probably for lack of memory.
        """
        exit_code = self._child.process.wait()
        self._child.end()
        if isinstance(failure, TimeoutError):
            return f"no reply within {timeout:g} s"
        if exit_code == KILLED_EXIT_CODE:
            raise RunError(
                f"problem.app: the process that called client {client} was killed, probably because the "
                "memory is full. Use fewer processes"
            ) from None
        return f"its process has ended with exit code {exit_code}"

    def _wait_for_import(self) -> None:
        """Wait until the process has imported the app."""
        try:
            error = self._child.receive()
        except EOFError:
            raise RunError(
                "problem.app: a process has ended while it imported the app. Its messages are above"
            ) from None
        if error is not None:
            raise error
        self._is_ready = True

    def close(self) -> None:
        """End the process."""
        self._closed = True
        self._child.end()


def _read_questions(source: IO[bytes], questions: SimpleQueue[Any]) -> None:
    """Read what the parent process sends. End this process, even in the middle of a call, if the parent has ended."""
    while True:
        try:
            questions.put(pickle.load(source))
        except EOFError, pickle.UnpicklingError:
            os._exit(0)


def serve() -> None:
    """Run a worker process, until the parent process ends or closes the connection.

    The parent first sends the `Setup`. The worker imports the app, and answers with None or with the error of the
    import. After that, the parent sends calls, and the worker answers each with its reply.
    """
    source, answers = pipes_to_parent()
    questions = SimpleQueue[Any]()
    threading.Thread(target=_read_questions, args=(source, questions), daemon=True).start()
    prepare()
    setup: Setup = questions.get()
    log_to(setup.log)
    try:
        client_caller = setup.load_client_app()
    except InputError as error:
        send(answers, error)
        return
    send(answers, None)
    # The thread of `_read_questions` ends this process when the connection closes.
    while True:
        send(answers, client_caller.reply(questions.get()))
