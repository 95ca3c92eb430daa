"""Calls the clients of a Flower app, one message at a time."""

from __future__ import annotations

import hashlib
import time
import traceback
from collections.abc import Container, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple, Protocol

from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from fedsim.flower import internals
from fedsim.flower.app_folder import AppFolder
from fedsim.flower.components import Component
from fedsim.flower.scratch_files import writing_to_copies
from fedsim.system.generators import seeded

FIRST = 1000  # number of the node that has partition 0


class Call(NamedTuple):
    """A message for a client.

    Attributes:
        client: number of the client, which is also that of its partition.
        kind: type of the message, such as `train` or `evaluate`.
        earlier: number of messages that this client has received before.
        firsts: for each kind of message that the client has received, the value of `earlier` at the first of them.
        message: the encoded message.
        state: the encoded records that the client keeps between its messages.
        repeated: whether the call only prepares a process; see `FirstCalls`.
        rehearsal: whether such a call ends at its first step of an optimiser.
    """

    client: int
    kind: str
    earlier: int
    firsts: Mapping[str, int]
    message: bytes
    state: bytes
    rehearsal: bool = False
    repeated: bool = False


class Reply(NamedTuple):
    """The reply of a client.

    Attributes:
        message: the encoded reply.
        state: the client's records after the call.
        size: length of the reply's content in bytes.
        steps: number of steps of torch optimisers.
        samples: number of examples that the client reports.
        error: the exception of a client that failed, or an empty text.
        silent: whether the client has failed without a reply: it took too long, or its process has ended.
        late: whether the reply came after the app's timeout. The app does not receive it then.
        seconds: real duration of the call, if it was made in this run.
    """

    message: bytes
    state: bytes
    size: int
    steps: int
    samples: int
    error: str
    silent: bool = False
    late: bool = False
    seconds: float = 0.0


class Caller(Protocol):
    """Calls the clients of an app."""

    def replies(self, calls: Sequence[Call], openers: Sequence[Call]) -> list[tuple[Reply, str]]:
        """Return the reply to each call, and the traceback of a client that has failed.

        Args:
            calls: messages of one kind for different clients.
            openers: the first call of each kind in the whole run. While it is unknown whether this client replies, the
                calls that may take its place follow.
        """
        ...

    def close(self) -> None:
        """Release all resources."""
        ...


class FirstCalls:
    """The first calls that a process has made, by client and kind.

    Many apps load their data in the first call, and keep them in global variables. If this samples numbers, such as the
    owner of each record, then the data depend on the call. Every process therefore repeats two calls before it makes
    others. The replies are not used, and neither are the files that these calls write.

    - The first call of the whole run creates what all clients share. A process that starts with another client would
      sample other numbers.
    - The first call of a client creates what only this client uses. A client always stays in its process, so this only
      matters for processes that replace others: in a resumed run, or after a timeout.

    There may be such a call for each kind of message.
    """

    def __init__(self) -> None:
        self._made: set[tuple[int, str]] = set()

    def missing(self, call: Call, openers: Sequence[Call], silent: Container[tuple[int, str]] = ()) -> list[Call]:
        """Return the past calls that this process must repeat before `call`, and record them as made.

        Repeating them lets the app load its data into global variables, in the same way in every process.

        Args:
            call: the next call.
            openers: the run's first call of each kind of message, followed by substitutes in case it gets no reply.
            silent: the pairs (client, kind) whose calls get no reply. They are not repeated.
        """
        answering = [opener for opener in openers if (opener.client, opener.kind) not in silent]
        # In reverse order, the earliest opener of a kind overwrites the later ones.
        opener_by_kind = {opener.kind: opener for opener in reversed(answering)}
        chosen_openers = list(reversed(opener_by_kind.values()))
        to_repeat = self._take_openers(chosen_openers, call)
        # A rehearsal repeats a first call of this client, but only up to the first step of an optimiser.
        to_repeat += self._take_rehearsals(call, opener_by_kind, silent)
        return [past_call._replace(repeated=True) for past_call in to_repeat]

    def _take_openers(self, openers: Sequence[Call], next_call: Call) -> list[Call]:
        """Return the openers that this process must still repeat, and record all openers as made.

        An opener is the run's first call with a kind of message. If `next_call` is an opener, it needs no repetition.
        """
        unmade = [opener for opener in openers if (opener.client, opener.kind) not in self._made]
        self._made |= {(opener.client, opener.kind) for opener in openers}
        # To identify one call, add `earlier`: the number of messages that its client has received before it.
        next_identity = (next_call.client, next_call.kind, next_call.earlier)
        return [opener for opener in unmade if (opener.client, opener.kind, opener.earlier) != next_identity]

    def _take_rehearsals(
        self, call: Call, opener_by_kind: Mapping[str, Call], silent: Container[tuple[int, str]]
    ) -> list[Call]:
        """Return a rehearsal for each first call of this client that the process has missed. Record all as made.

        A rehearsal repeats a call up to the first step of an optimiser, so that the client loads its data.

        Args:
            call: the next call of the client.
            opener_by_kind: the whole run's first call of each kind. Rehearsals reuse its message.
            silent: the pairs (client, kind) whose calls get no reply. They are not rehearsed.
        """
        rehearsals = []
        # A position counts the messages that this client had received before.
        current_position = call.earlier
        for kind, first_position in call.firsts.items():
            is_new = (call.client, kind) not in self._made and (call.client, kind) not in silent
            is_past = first_position < current_position
            if is_new and is_past and kind in opener_by_kind:
                rehearsals.append(_rehearsal(opener_by_kind[kind], call, first_position))
            self._made.add((call.client, kind))
        return rehearsals


def _rehearsal(opener: Call, call: Call, earlier: int) -> Call:
    """Return the message of `opener` as a rehearsal for the client of `call`, after `earlier` other messages."""
    # Before a client's very first message, its state is empty. Otherwise the current state stands in, because earlier
    # ones are not saved.
    state = call.state if earlier else internals.packed(internals.RecordDict())
    return opener._replace(client=call.client, earlier=earlier, state=state, rehearsal=True)


class _Rehearsed(BaseException):
    """A rehearsal has loaded its data. It is no `Exception`, so that apps do not handle it."""


class ClientCalls(Caller):
    """Calls a ClientApp in this process.

    A call depends only on the seed, the client, the number of its earlier messages, the message and the client's state.
    It therefore does not matter which process makes it, or in which order.

    Args:
        component: the ClientApp.
        clients: number of clients.
        app: the app, with the configuration of the run and of its nodes.
        seed: seed of the run.
    """

    def __init__(self, component: Component, clients: int, app: AppFolder, seed: int) -> None:
        self._component = component
        self._clients = clients
        self._app = app
        self._seed = seed
        self._steps = 0
        self._stops_at_first_step = False
        self._n_open_steps = 0  # above 1 while the step of one optimiser calls that of another
        self._hooks = (
            register_optimizer_step_pre_hook(self._begin_step),
            register_optimizer_step_post_hook(self._count_step),
        )
        self._failure_traceback = ""
        self._first_calls = FirstCalls()

    def replies(self, calls: Sequence[Call], openers: Sequence[Call]) -> list[tuple[Reply, str]]:
        """Return for each call its reply, and the traceback if the client has failed.

        `openers` are the run's first calls of each kind. The process repeats the first calls that it has missed, only
        so that the app loads its data as in every other process. Their replies are not needed.
        """
        replies = []
        for call in calls:
            for missed_call in self._first_calls.missing(call, openers):
                self.reply(missed_call)
            replies.append(self.reply(call))
        return replies

    def reply(self, call: Call) -> tuple[Reply, str]:
        """Return the reply to a call, and the traceback of a client that has failed."""
        file_protection = writing_to_copies() if call.repeated else nullcontext()
        with self._component.active(), file_protection:
            start_time = time.perf_counter()
            reply = self._reply(call)
            return reply._replace(seconds=time.perf_counter() - start_time), self._failure_traceback

    def _reply(self, call: Call) -> Reply:
        """Run the ClientApp on one message. If it fails, the reply contains the error.

        The random numbers depend on the client and on `call.earlier`, the number of messages that it has received
        before. A rehearsal is a call that only lets the client load its data.
        """
        message = internals.decoded(call.message)
        node = FIRST + call.client  # Flower's node ids start at `FIRST`.
        context = self._context_of(call)
        self._steps = 0
        self._failure_traceback = ""
        state = call.state
        error = ""
        self._stops_at_first_step = call.rehearsal
        self._n_open_steps = 0
        # Flower must know which node creates the reply.
        internals.act_as(node)
        try:
            with seeded(seed_of(self._seed, "client", call.client, call.earlier)):
                reply = self._component.app(message, context)
                state = internals.packed(context.state)
        except _Rehearsed:
            # `_count_step` ends a rehearsal at the first step of an optimiser. Its reply is not used.
            return Reply(message=b"", state=b"", size=0, steps=0, samples=0, error="")
        # Flower reports it to the strategy, which continues without this client.
        except (Exception, SystemExit) as failure:
            error = f"{type(failure).__name__}: {failure}"
            self._failure_traceback = traceback.format_exc()
            reply = internals.decoded(internals.failure(message, error))
        finally:
            internals.act_as(internals.SERVER)
        size = samples = 0
        if reply.has_content():
            size = len(internals.packed(reply.content))
            samples = internals.examples_in(reply.content)
        return Reply(internals.encoded(reply), state, size, self._steps, samples, error)

    def _context_of(self, call: Call) -> Any:
        """Return Flower's context for a call, with the client's state and the configuration of the node and the run."""
        node_config: dict[str, Any] = {"partition-id": call.client, "num-partitions": self._clients}
        for key, value in self._app.node_config.items():
            node_config[key] = value.replace("{node}", str(call.client)) if isinstance(value, str) else value
        state = internals.unpacked(call.state)
        return internals.Context(internals.RUN, FIRST + call.client, node_config, state, dict(self._app.config))

    def close(self) -> None:
        """Stop counting steps of optimisers."""
        for hook in self._hooks:
            hook.remove()

    def _begin_step(self, *_: Any) -> None:
        self._n_open_steps += 1

    def _count_step(self, *_: Any) -> None:
        # An optimiser may call the step of its base class, or of another optimiser. That is one step.
        self._n_open_steps -= 1
        if self._n_open_steps == 0:
            self._steps += 1
        if self._stops_at_first_step:
            raise _Rehearsed


def seed_of(*parts: str | int) -> int:
    """Return a seed that depends on all parts."""
    return int.from_bytes(hashlib.sha256(repr(parts).encode()).digest()[:8], "little") >> 1
