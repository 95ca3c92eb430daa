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
from fedsim.flower.client_calls import Call, Caller, ClientCalls, FirstCalls, Reply
from fedsim.flower.components import Component
from fedsim.flower.log import log_to
from fedsim.parallel.machine import prepare
from fedsim.system.processes import Child, pipes_to_parent, send

KILLED = -9  # exit code of a process that the system has killed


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

    def calls(self) -> ClientCalls:
        """Import the app, and return an object that calls its clients in this process."""
        client = Component(self.app, "clientapp", self.import_seed)
        return ClientCalls(client, self.clients, self.app, self.seed)


class Workers(Caller):
    """Processes that call clients. Which of them makes a call does not affect its result.

    A client always stays in the same process, since the app may keep data of this client in global variables.

    Args:
        setup: what the processes need to call clients.
        count: number of processes.
        timeout: seconds after which a client has failed. Its process is ended and replaced.
        share: this object only calls every `share`-th client.
    """

    def __init__(self, setup: Setup, count: int, timeout: float | None = None, share: int = 1) -> None:
        self._share = share
        self._timeout = timeout
        self._workers = [_Worker(setup) for _ in range(count)]
        self._threads = ThreadPoolExecutor(count)
        self._silent: set[tuple[int, str]] = set()  # clients and kinds of messages without a reply in time

    def replies(self, calls: Sequence[Call], openers: Sequence[Call]) -> list[tuple[Reply, str]]:
        count = len(self._workers)

        def of_worker(number: int) -> dict[int, tuple[Reply, str]]:
            """Return the replies of a worker's clients, by the place of their call."""
            # The clients of a rank are `_share` apart. They are dealt to its workers in turn.
            places = [k for k, call in enumerate(calls) if call.client // self._share % count == number]
            return {k: self._reply(self._workers[number], calls[k], openers) for k in places}

        replies = {}
        for of_one_worker in self._threads.map(of_worker, range(count)):
            replies |= of_one_worker
        return [replies[k] for k in range(len(calls))]

    def _reply(self, worker: _Worker, call: Call, openers: Sequence[Call]) -> tuple[Reply, str]:
        """Return the reply to a call, after the worker has repeated the earlier calls that prepare it."""
        while not self._try_to_prepare(worker, call, openers):
            pass  # The process has been replaced, and must prepare again.
        reply, trace = worker.reply(call, self._timeout)
        is_first_of_kind = call.firsts[call.kind] == call.earlier
        if reply.silent and is_first_of_kind:
            # No process may wait for this call again as a preparation.
            self._silent.add((call.client, call.kind))
        return reply, trace

    def _try_to_prepare(self, worker: _Worker, call: Call, openers: Sequence[Call]) -> bool:
        """Repeat the calls that prepare a worker for `call`. At one without a reply, note it and return False."""
        for past_call in worker.first.missing(call, openers, self._silent):
            reply, _ = worker.reply(past_call, self._timeout)
            if reply.silent:
                self._silent.add((past_call.client, past_call.kind))
                return False
        return True

    def close(self) -> None:
        """End all processes."""
        for worker in self._workers:
            worker.close()
        self._threads.shutdown()


@dataclass
class _Worker:
    """A process that calls clients. It is replaced if it has ended."""

    setup: Setup
    first: FirstCalls = field(default_factory=FirstCalls)

    def __post_init__(self) -> None:
        self._start()

    def _start(self) -> None:
        self._child = Child(f"from {__name__} import serve; serve()")
        self.first = FirstCalls()
        self._is_ready = False
        self._closed = False
        self._child.send(self.setup)

    def reply(self, call: Call, timeout: float | None) -> tuple[Reply, str]:
        """Return the reply to a call, and the traceback of a client that has failed."""
        if not self._is_ready:
            # Importing the app does not count as time of the client.
            self._receive_start()
        try:
            return self._child.ask(call, timeout)
        except (EOFError, TimeoutError) as failure:
            if self._closed:
                raise
            error = self._end_failed_process(failure, call.client, timeout)
            self._start()
        message = internals.failure(internals.decoded(call.message), error)
        return Reply(message, call.state, size=0, steps=0, samples=0, error=error, silent=True), ""

    def _end_failed_process(self, failure: Exception, client: int, timeout: float | None) -> str:
        """Clean up after a process that gave no reply, and return the reason. Raise a RunError if it was killed."""
        exit_code = self._child.process.wait()
        self._child.end()
        if isinstance(failure, TimeoutError):
            return f"no reply within {timeout:g} s"
        if exit_code == KILLED:
            raise RunError(
                f"problem.app: the process that called client {client} was killed, probably because the "
                "memory is full. Use fewer processes"
            ) from None
        return f"its process has ended with exit code {exit_code}"

    def _receive_start(self) -> None:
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
        except (EOFError, pickle.UnpicklingError):
            os._exit(0)


def serve() -> None:
    """Call clients until the parent process ends, or closes the connection."""
    source, answers = pipes_to_parent()
    questions = SimpleQueue[Any]()
    threading.Thread(target=_read_questions, args=(source, questions), daemon=True).start()
    prepare()
    setup: Setup = questions.get()
    log_to(setup.log)
    try:
        calls = setup.calls()
    except InputError as error:
        send(answers, error)
        return
    send(answers, None)
    while True:
        send(answers, calls.reply(questions.get()))
