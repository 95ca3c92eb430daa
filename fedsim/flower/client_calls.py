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

FIRST_NODE_ID = 1000  # number of the node that has partition 0


class Call(NamedTuple):
    """A message for a client.

    Attributes:
        client: number of the client, which is also that of its partition.
        kind: type of the message, such as `train` or `evaluate`.
        n_earlier_messages: number of messages that this client has received before.
        first_position_by_kind: `n_earlier_messages` at the client's first message of each kind that it has received.
        message: the encoded message.
        state: the encoded records that the client keeps between its messages.
        is_warm_up: whether the call only prepares a process; see `FirstCalls`.
        rehearsal: whether such a call ends at its first step of an optimiser.
    """

    client: int
    kind: str
    n_earlier_messages: int
    first_position_by_kind: Mapping[str, int]
    message: bytes
    state: bytes
    rehearsal: bool = False
    is_warm_up: bool = False

    @property
    def identity(self) -> tuple[int, str, int]:
        """The client, the kind and the position among the client's messages, which identify a call within a run."""
        return self.client, self.kind, self.n_earlier_messages


class Reply(NamedTuple):
    """The reply of a client.

    Attributes:
        message: the encoded reply.
        state: the client's records after the call.
        size: length of the reply's content in bytes.
        steps: number of steps of torch optimisers.
        samples: number of examples that the client reports.
        error: the exception of a client that failed, or an empty text.
        is_unanswered: whether the client has failed without a reply: it took too long, or its process has ended.
        late: whether the reply came after the app's timeout. The app does not receive it then.
        seconds: real duration of the call, if it was made in this run.
    """

    message: bytes
    state: bytes
    size: int
    steps: int
    samples: int
    error: str
    is_unanswered: bool = False
    late: bool = False
    seconds: float = 0.0


class TracedReply(NamedTuple):
    """A reply with the traceback of the client's exception, which is empty if it has raised none."""

    reply: Reply
    traceback: str = ""


class Caller(Protocol):
    """Calls the clients of an app."""

    def replies(self, calls: Sequence[Call], first_calls_of_run: Sequence[Call]) -> list[TracedReply]:
        """Return the reply to each call, and the traceback of a client that has failed.

        Args:
            calls: messages of one kind for different clients.
            first_calls_of_run: candidates for the warm-up, in which a new process lets the app load its data. Of each
                kind of message, the process makes the earliest of these calls that gets a reply (see `FirstCalls`).
        """
        ...

    def close(self) -> None:
        """Release all resources."""
        ...


class _EndOfRehearsal(BaseException):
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
        self._n_clients = clients
        self._app = app
        self._seed = seed
        self._steps = 0
        self._stops_at_first_step = False
        self._step_depth = 0  # above 1 while the step of one optimiser calls that of another
        self._hooks = (
            register_optimizer_step_pre_hook(self._begin_step),
            register_optimizer_step_post_hook(self._count_step),
        )
        self._first_calls = FirstCalls()

    def replies(self, calls: Sequence[Call], first_calls_of_run: Sequence[Call]) -> list[TracedReply]:
        """Return the reply to each call. Before each one, repeat the past calls that `FirstCalls` asks for."""
        replies = []
        for call in calls:
            warm_up_calls = self._first_calls.take_warm_up_calls(call, first_calls_of_run)
            for warm_up_call in warm_up_calls:
                self.reply(warm_up_call)  # Only its effect on the app's global variables matters.
            replies.append(self.reply(call))
        return replies

    def reply(self, call: Call) -> TracedReply:
        """Return the reply to a call, and the traceback of a client that has failed."""
        # A warm-up repeats a past call, so it must not change the client's files a second time.
        file_protection = writing_to_copies() if call.is_warm_up else nullcontext()
        with self._component.active(), file_protection:
            start_time = time.perf_counter()
            reply, failure_traceback = self._reply(call)
            timed_reply = reply._replace(seconds=time.perf_counter() - start_time)
            return TracedReply(timed_reply, failure_traceback)

    def _reply(self, call: Call) -> TracedReply:
        """Run the ClientApp on one message, with a separate seed. If the app fails, the reply contains the error.

        A rehearsal (`call.rehearsal`) only lets the client load its data. At its first step of an optimiser, a torch
        hook raises `_EndOfRehearsal` from inside the app. The reply is then empty, and is not used.
        """
        message = internals.decoded(call.message)
        context = self._context_of(call)
        self._steps = self._step_depth = 0
        self._stops_at_first_step = call.rehearsal

        state = call.state  # A client that fails keeps this state.
        error = failure_traceback = ""
        # Flower must know which node creates the reply.
        internals.act_as(FIRST_NODE_ID + call.client)
        try:
            with seeded(seed_of(self._seed, "client", call.client, call.n_earlier_messages)):
                reply_message = self._component.app(message, context)
                state = internals.packed(context.state)
        except _EndOfRehearsal:
            return TracedReply(Reply(message=b"", state=b"", size=0, steps=0, samples=0, error=""))
        except (Exception, SystemExit) as failure:
            # The error becomes the reply. Flower passes it to the strategy, which continues without this client.
            error = f"{type(failure).__name__}: {failure}"
            failure_traceback = traceback.format_exc()
            reply_message = internals.decoded(internals.encoded_error_reply(message, error))
        finally:
            internals.act_as(internals.SERVER)

        size = samples = 0
        if reply_message.has_content():
            size = len(internals.packed(reply_message.content))
            samples = int(internals.examples_in(reply_message.content))
        encoded = internals.encoded(reply_message)
        reply = Reply(message=encoded, state=state, size=size, steps=self._steps, samples=samples, error=error)
        return TracedReply(reply, failure_traceback)

    def _context_of(self, call: Call) -> Any:
        """Return Flower's context for a call, with the client's state and the configuration of the node and the run."""
        node_config: dict[str, Any] = {"partition-id": call.client, "num-partitions": self._n_clients}
        for key, value in self._app.node_config.items():
            node_config[key] = value.replace("{node}", str(call.client)) if isinstance(value, str) else value
        state = internals.unpacked(call.state)
        return internals.Context(internals.RUN, FIRST_NODE_ID + call.client, node_config, state, dict(self._app.config))

    def close(self) -> None:
        """Stop counting steps of optimisers."""
        for hook in self._hooks:
            hook.remove()

    def _begin_step(self, *_: Any) -> None:
        self._step_depth += 1

    def _count_step(self, *_: Any) -> None:
        """Count a step of an optimiser. torch calls this hook after every step.

        Raises:
            _EndOfRehearsal: the current call was only meant to load the client's data, and ends here.
        """
        # An optimiser may call the step of its base class, or of another optimiser. Only the outermost step counts.
        self._step_depth -= 1  # `_begin_step` has increased it
        if self._step_depth == 0:
            self._steps += 1
        if self._stops_at_first_step:
            raise _EndOfRehearsal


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
        self._warmed_up: set[tuple[int, str]] = set()  # the pairs (client, kind) that need no further warm-up

    def take_warm_up_calls(
        self, call: Call, first_calls_of_run: Sequence[Call], unanswered: Container[tuple[int, str]] = ()
    ) -> list[Call]:
        """Return the past calls that this process must repeat before `call`. Each one is only returned once.

        Args:
            call: the next call.
            first_calls_of_run: the run's first calls of each kind, in order. The first one that gets a reply is used.
            unanswered: the pairs (client, kind) whose calls get no reply. They are not repeated.
        """
        warm_up_calls = []

        # The first calls of the whole run load the data that all clients share.
        first_of_run_by_kind = _first_answered_by_kind(first_calls_of_run, unanswered)
        for first in first_of_run_by_kind.values():
            is_about_to_be_made = first.identity == call.identity
            if (first.client, first.kind) not in self._warmed_up and not is_about_to_be_made:
                warm_up_calls.append(first)
            self._warmed_up.add((first.client, first.kind))

        # The first calls of this client load the data that only it uses. Those of another process are rehearsed.
        for kind, position in call.first_position_by_kind.items():
            client_and_kind = call.client, kind
            needs_rehearsal = position < call.n_earlier_messages and client_and_kind not in self._warmed_up
            can_be_rehearsed = client_and_kind not in unanswered and kind in first_of_run_by_kind
            if needs_rehearsal and can_be_rehearsed:
                warm_up_calls.append(_rehearsal(first_of_run_by_kind[kind], call, position))
            # This kind is settled: its call is made by now, is about to be made, or cannot be repeated.
            self._warmed_up.add(client_and_kind)

        return [past_call._replace(is_warm_up=True) for past_call in warm_up_calls]


def _first_answered_by_kind(calls: Sequence[Call], unanswered: Container[tuple[int, str]]) -> dict[str, Call]:
    """Return the earliest answered call of each kind. `unanswered` has the pairs (client, kind) that get no reply.

    The kinds are ordered by their last answered call. For example, the calls A (train), B (evaluate) and C (train) give
    `{"evaluate": B, "train": A}`. A process warms up in this order, so the order can affect the data that an app loads.
    """
    earliest: dict[str, Call] = {}
    for call in calls:
        if (call.client, call.kind) in unanswered:
            continue
        if call.kind in earliest:
            earliest[call.kind] = earliest.pop(call.kind)  # This only moves the entry to the end.
        else:
            earliest[call.kind] = call
    return earliest


def _rehearsal(template: Call, next_call: Call, past_position: int) -> Call:
    """Return an imitation of a client's past call, which lets the client load its data in this process.

    The past call was not saved, so it is rebuilt from two others. As a rehearsal, the result only runs up to the first
    step of an optimiser.

    Args:
        template: a call of the same kind to any client. It provides the message.
        next_call: the client's next call. It provides the client's number and state.
        past_position: the index of the past call among the client's calls. It determines the seed.
    """
    # At the client's very first call, its state was empty. For any later call, the current state stands in.
    state = internals.packed(internals.RecordDict()) if past_position == 0 else next_call.state
    return template._replace(client=next_call.client, n_earlier_messages=past_position, state=state, rehearsal=True)


def seed_of(*parts: str | int) -> int:
    """Return a seed of 63 bits that depends on all parts."""
    digest = hashlib.sha256(repr(parts).encode()).digest()
    return int.from_bytes(digest[:8], "little") >> 1
