"""The network of a simulated Flower app, as its ServerApp sees it."""

from __future__ import annotations

import hashlib
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from fedsim.flower import internals
from fedsim.flower.client_calls import FIRST_NODE_ID, Call, Reply

# An app that asks this often for its clients, with pauses and without sending a message, waits for more of them.
MAX_NODE_QUERIES = 3
PAUSE_SECONDS = 0.5  # seconds between two questions of an app that waits


class SimulatedGrid(internals.Grid):
    """Sends messages to simulated clients. Replies come at once, in the order of the messages.

    Args:
        clients: number of clients.
        answer: returns the replies to an exchange.
        results: the objects in which the app's strategies collect metrics, one for each start of a strategy.

    Attributes:
        result_hash: hash of all messages and replies, without the keys of secure aggregation.
        averages: the latest metrics of the clients, averaged, by column name.
        has_result_by_kind: for each type of message that was sent, whether any client has returned a result.
    """

    def __init__(self, clients: int, answer: Callable[[Exchange], Sequence[Reply]], results: Sequence[Any]) -> None:
        self._answer = answer
        self._strategy_results = results
        self._n_started_strategies = 0  # as counted when the app last sent a message

        # The clients.
        self._client_by_node_id = {FIRST_NODE_ID + client: client for client in range(clients)}
        self._states = [internals.packed(internals.RecordDict())] * clients
        self._n_received = [0] * clients
        # A new process must repeat a client's first call of each kind, in which the app may load data. That call's
        # position among the client's messages determines its seed, as in {"train": 0, "evaluate": 1}.
        self._first_position_by_kind: list[dict[str, int]] = [{} for _ in range(clients)]

        # The progress of the run.
        self._n_exchanges = 0
        self._round = 0
        self._app_round_label = ""  # the app's own number of the round, if it gives one
        self._replies: dict[str, Any] = {}  # those that the app has not pulled yet, by the id of the message

        # To detect an app that waits for more clients.
        self._server_thread = threading.current_thread()
        self._n_node_queries = 0
        self._last_query_time = 0.0

        # Messages of several threads that are sent as one exchange.
        self._batch_condition = threading.Condition()
        self.expect_batch(0)

        self._full_hash = hashlib.sha256()
        self.result_hash = hashlib.sha256()
        self.averages: dict[str, float] = {}
        self.has_result_by_kind: dict[str, bool] = {}

    # The interface of Flower

    def set_run(self, run: Any) -> None:
        """Do nothing; there is a single run."""

    @property
    def run(self) -> Any:
        return internals.run_facts()

    def create_message(
        self, content: Any, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Any:
        return internals.Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> list[int]:
        """Return the ids of all nodes.

        If the app asks again and again, with pauses and without sending a message, it is waiting for more clients.
        No more will come, so this raises an InputError.
        """
        now = time.monotonic()
        # Flower's older strategies also ask regularly from a background thread. Those queries do not count.
        is_server_thread = threading.current_thread() is self._server_thread
        if is_server_thread and now - self._last_query_time > PAUSE_SECONDS:
            self._n_node_queries += 1
            self._last_query_time = now
        if self._n_node_queries > MAX_NODE_QUERIES:
            # The app does not tell how many clients it needs.
            internals.refuse_too_few(needed=None, clients=len(self._client_by_node_id))
        return list(self._client_by_node_id)

    def push_messages(self, messages: Iterable[Any]) -> list[str]:
        """Send messages, and return their ids. The app polls for the replies later, with `pull_messages`."""
        sent = list(messages)
        replies = self._exchange([_Outgoing.of(message, None) for message in sent], is_polled=True)
        self._replies |= {reply.metadata.reply_to_message_id: reply for reply in replies}
        return [message.metadata.message_id for message in sent]

    def pull_messages(self, message_ids: Iterable[str]) -> list[Any]:
        return [self._replies.pop(name) for name in message_ids if name in self._replies]

    def send_and_receive(self, messages: Iterable[Any], *, timeout: float | None = None) -> list[Any]:
        """Send messages, and return the replies that come in time.

        A reply must come within `timeout`, and within the time to live (`ttl`) of its message. Both are in simulated
        seconds, so without a cluster no reply is late.

        The strategies of Flower's older API send each message from a separate thread. Such messages are collected
        into a batch.
        """
        sent = [_Outgoing.of(message, timeout) for message in messages]
        if not self._batch_size:
            return self._exchange(sent)

        # The thread that completes the batch sends it in the order of the nodes, and wakes the other threads.
        with self._batch_condition:
            self._batch += sent
            if len(self._batch) == self._batch_size:
                try:
                    batch = sorted(self._batch, key=lambda outgoing: outgoing.node)
                    self._batch_replies = {reply.metadata.src_node_id: reply for reply in self._exchange(batch)}
                finally:
                    self._batch_size = 0
                    self._batch_condition.notify_all()
            else:
                self._batch_condition.wait_for(lambda: self._batch_size == 0)
        return [self._batch_replies[outgoing.node] for outgoing in sent if outgoing.node in self._batch_replies]

    def expect_batch(self, count: int) -> None:
        """Treat the next `count` messages, each from a separate thread, as one exchange."""
        self._batch_size = count
        self._batch: list[_Outgoing] = []
        self._batch_replies: dict[int, Any] = {}

    # The way of a message

    def _exchange(self, sent: list[_Outgoing], is_polled: bool = False) -> list[Any]:
        """Send messages to clients, and return their replies in the same order, without those that come too late."""
        if not sent:
            return []
        self._n_node_queries = 0  # An app that sends messages is not waiting for more clients.
        self._start_round_if_new(sent[0].message)

        replies = {}
        for number, wave in enumerate(_waves(sent)):
            messages = [outgoing.message for outgoing in wave]
            calls, sizes = zip(*(self._call(message, place) for place, message in enumerate(messages)), strict=True)
            exchange = Exchange(
                round=self._round,
                app_round=int(self._app_round_label) if self._app_round_label.isdigit() else self._round,
                calls=calls,
                sizes=sizes,
                trains=any(call.kind.startswith("train") for call in calls),
                timeouts=[outgoing.timeout for outgoing in wave],
                request_hash=self._full_hash.hexdigest(),
                n_started_strategies=self._n_started_strategies,
                is_sent_with_previous=number > 0,
                is_polled=is_polled,
            )
            self._n_exchanges += 1
            replies |= self._accept_replies(messages, calls, self._answer(exchange))
        identifiers = [outgoing.message.metadata.message_id for outgoing in sent]
        return [replies[identifier] for identifier in identifiers if identifier in replies]

    def _start_round_if_new(self, message: Any) -> None:
        """Start a new round if the message is the first of one.

        Strategies label their messages with the number of the round, in the group id or else in the configuration. A
        new strategy counts from 1 again, so its first message starts a round even if the label is unchanged. Without a
        label, every training starts a round.
        """
        has_new_strategy = len(self._strategy_results) > self._n_started_strategies
        self._n_started_strategies = len(self._strategy_results)
        configs = message.content.config_records.values()
        configured_rounds = (config["server-round"] for config in configs if "server-round" in config)
        label = str(message.metadata.group_id or next(configured_rounds, ""))
        if label:
            starts_round = label != self._app_round_label or has_new_strategy
        else:
            starts_round = message.metadata.message_type.startswith("train")
        if starts_round:
            self._round += 1
            self._app_round_label = label

    def _call(self, message: Any, place: int) -> tuple[Call, int]:
        """Give a message its id, and hash it. Return the call that delivers it, and the bytes of its content."""
        internals.address(message, message_id=f"{self._n_exchanges}.{place}")
        node, kind = message.metadata.dst_node_id, message.metadata.message_type
        if node not in self._client_by_node_id:
            raise ValueError(f"there is no node {node}. grid.get_node_ids() returns the nodes")
        client = self._client_by_node_id[node]
        content = internals.packed(message.content)
        self._add_to_hashes(f"{client} {kind}", message, content)

        self._first_position_by_kind[client].setdefault(kind, self._n_received[client])
        call = Call(
            client=client,
            kind=kind,
            n_earlier_messages=self._n_received[client],
            first_position_by_kind=self._first_position_by_kind[client],
            message=internals.encoded(message),
            state=self._states[client],
        )
        self._n_received[client] += 1
        return call, len(content)

    def _accept_replies(self, messages: list[Any], calls: Sequence[Call], replies: Sequence[Reply]) -> dict[str, Any]:
        """Store the clients' new states, hash their replies, and average their metrics.

        Return the decoded replies that are not late, by the id of the message.
        """
        punctual = {}
        results_by_kind: dict[str, list[Any]] = {}
        for message, call, reply in zip(messages, calls, replies, strict=True):
            self._states[call.client] = reply.state
            decoded = internals.decoded(reply.message)
            has_result = decoded.has_content()
            kind = call.kind.partition(".")[0]  # "train.finetune" counts as "train".
            self.has_result_by_kind[kind] = self.has_result_by_kind.get(kind, False) or has_result
            if reply.late:
                self._add_to_hashes("late", message, b"")
                continue
            self._add_to_hashes(reply.error, message, internals.packed(decoded.content) if has_result else b"")
            punctual[message.metadata.message_id] = decoded
            if has_result and kind in ("train", "evaluate"):
                results_by_kind.setdefault(kind, []).append(decoded)
        for kind, results in results_by_kind.items():
            self.averages |= {f"{kind}.{name}": value for name, value in internals.averaged_metrics(results).items()}
        return punctual

    def _add_to_hashes(self, label: str, request: Any, content: bytes) -> None:
        """Add a label and the `content` of a request, or of its reply, to both hashes of the run.

        If the request belongs to secure aggregation, `result_hash` omits it: its keys differ between equal runs.
        """
        entry = f"{label} {len(content)} ".encode() + content
        self._full_hash.update(entry)
        if internals.SECURE_AGGREGATION_RECORD not in request.content.config_records:
            self.result_hash.update(entry)


@dataclass(frozen=True)
class Exchange:
    """Messages that the server sends at the same time, and whose replies it waits for.

    Attributes:
        round: number of the round, from 1. Before the first training, it is 0.
        app_round: the app's own number of this round, for its metrics.
        calls: the messages.
        sizes: length of each message's content in bytes.
        trains: whether any of the messages asks for training.
        timeouts: seconds that the app waits for each reply.
        request_hash: hash of these and all earlier messages.
        n_started_strategies: number of times that the app has started a strategy so far.
        is_sent_with_previous: whether the messages were sent together with those of the exchange before, to the same
            clients.
        is_polled: whether the app asks for the replies later, and could use each one as soon as it arrives.
    """

    round: int
    app_round: int
    calls: Sequence[Call]
    sizes: Sequence[int]
    trains: bool
    timeouts: Sequence[float]
    request_hash: str
    n_started_strategies: int = 0
    is_sent_with_previous: bool = False
    is_polled: bool = False


class Abandoned(BaseException):
    """The run has ended before the app. It is no `Exception`, so that strategies do not take it for a failed client."""


class _Outgoing(NamedTuple):
    """A message, and the seconds that the app waits for its reply."""

    message: Any
    timeout: float

    @classmethod
    def of(cls, message: Any, timeout: float | None) -> _Outgoing:
        ttl = message.metadata.ttl
        return cls(message, ttl if timeout is None else min(timeout, ttl))

    @property
    def node(self) -> int:
        return self.message.metadata.dst_node_id


def _waves(sent: Sequence[_Outgoing]) -> list[list[_Outgoing]]:
    """Return a list with the first message of each client, one with the second message of each, and so on.

    A client answers its messages one after another, since each may change its state. Different clients work at the
    same time.
    """
    waves: dict[int, list[_Outgoing]] = {}
    n_earlier: Counter[int] = Counter()
    for outgoing in sent:
        waves.setdefault(n_earlier[outgoing.node], []).append(outgoing)
        n_earlier[outgoing.node] += 1
    return list(waves.values())
