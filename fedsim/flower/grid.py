"""The network of a simulated Flower app, as its ServerApp sees it."""

from __future__ import annotations

import hashlib
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from fedsim.flower import internals
from fedsim.flower.client_calls import FIRST, Call, Reply

# An app that asks this often for its clients, with pauses and without sending a message, waits for more of them.
PATIENCE = 3
PAUSE = 0.5  # seconds between two questions of an app that waits


class Abandoned(BaseException):
    """The run has ended before the app. It is no `Exception`, so that strategies do not take it for a failed client."""


@dataclass(frozen=True)
class Exchange:
    """Messages that the server sends at the same time, and whose replies it waits for.

    Attributes:
        round: number of the round, from 1. Before the first training, it is 0.
        label: the app's own number of this round, for its metrics.
        calls: the messages.
        sizes: length of each message's content in bytes.
        trains: whether the messages ask for training.
        timeout: seconds that the app waits, or None.
        asked: hash of these and all earlier messages.
        strategies: number of times that the app has started a strategy so far.
        follows: whether the messages were sent together with those of the exchange before, to the same clients.
        is_polled: whether the app asks for the replies later, and could use each one as soon as it arrives.
    """

    round: int
    label: int
    calls: Sequence[Call]
    sizes: Sequence[int]
    trains: bool
    timeout: float | None
    asked: str
    strategies: int = 0
    follows: bool = False
    is_polled: bool = False


def _waves(messages: Sequence[Any]) -> list[list[Any]]:
    """Return a list with the first message of each client, one with the second message of each, and so on.

    A client answers its messages one after another, since each may change its state. Different clients work at the
    same time.
    """
    waves: dict[int, list[Any]] = {}
    n_earlier: Counter[int] = Counter()
    for message in messages:
        node = message.metadata.dst_node_id
        waves.setdefault(n_earlier[node], []).append(message)
        n_earlier[node] += 1
    return list(waves.values())


class SimulatedGrid(internals.Grid):
    """Sends messages to simulated clients. Replies come at once, in the order of the messages.

    Args:
        clients: number of clients.
        answer: returns the replies to an exchange.
        results: the objects in which the app's strategies collect metrics, one for each start of a strategy.

    Attributes:
        public: hash of all messages and replies, without the keys of secure aggregation.
        averages: the latest metrics of the clients, averaged, by column name.
        answered: for each type of message that was sent, whether any client has returned a result.
    """

    def __init__(self, clients: int, answer: Callable[[Exchange], Sequence[Reply]], results: Sequence[Any]) -> None:
        self._results = results
        self._strategies = 0
        self._answer = answer
        self._nodes = {FIRST + client: client for client in range(clients)}
        self._states = [internals.packed(internals.RecordDict())] * clients
        self._n_received = [0] * clients
        self._firsts: list[dict[str, int]] = [{} for _ in range(clients)]
        self._hash = hashlib.sha256()
        self._n_exchanges = 0
        self._round = 0
        self._label = ""
        self._replies: dict[str, Any] = {}
        self._server = threading.current_thread()
        self._n_node_queries = 0
        self._last_query_time = 0.0
        self._batch_condition = threading.Condition()
        self._batch_size = 0
        self._batch = []
        self._batch_replies = {}
        self.public = hashlib.sha256()
        self.averages: dict[str, float] = {}
        self.answered: dict[str, bool] = {}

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
        """Return the nodes. An app that keeps asking without sending a message waits for more, which is an error."""
        now = time.monotonic()
        # The older strategies also ask regularly from a thread of their own.
        if threading.current_thread() is self._server and now - self._last_query_time > PAUSE:
            self._n_node_queries = self._n_node_queries + 1
            self._last_query_time = now
        if self._n_node_queries > PATIENCE:
            internals.refuse_too_few(None, len(self._nodes))
        return list(self._nodes)

    def push_messages(self, messages: Iterable[Any]) -> list[str]:
        sent = list(messages)
        replies = self._exchange(sent, sent[0].metadata.ttl if sent else None, is_polled=True)
        self._replies |= {reply.metadata.reply_to_message_id: reply for reply in replies}
        return [message.metadata.message_id for message in sent]

    def pull_messages(self, message_ids: Iterable[str]) -> list[Any]:
        return [self._replies.pop(name) for name in message_ids if name in self._replies]

    def send_and_receive(self, messages: Iterable[Any], *, timeout: float | None = None) -> list[Any]:
        sent = list(messages)
        # `gather` sets `_batch_size` if several threads of an older strategy each send one message.
        if self._batch_size:
            return self._send_in_batch(sent)
        return self._exchange(sent, timeout)

    def gather(self, count: int) -> None:
        """Treat the next `count` messages, each from a separate thread, as one exchange."""
        self._batch_size = count
        self._batch = []
        self._batch_replies = {}

    def _send_in_batch(self, messages: list[Any]) -> list[Any]:
        """Wait for the messages of all threads of the server, send them together, and return the replies to these."""
        with self._batch_condition:
            self._batch += messages
            is_last_thread = len(self._batch) == self._batch_size
            if is_last_thread:
                self._flush_batch()
            else:
                self._batch_condition.wait_for(lambda: not self._batch_size)
        nodes = [message.metadata.dst_node_id for message in messages]
        return [self._batch_replies[node] for node in nodes if node in self._batch_replies]

    def _flush_batch(self) -> None:
        """Send the gathered messages in the order of their nodes, and wake the threads that wait for the replies."""
        batch = sorted(self._batch, key=lambda message: message.metadata.dst_node_id)
        try:
            replies = self._exchange(batch, timeout=batch[0].metadata.ttl)
            self._batch_replies = {reply.metadata.src_node_id: reply for reply in replies}
        finally:
            self._batch_size = 0
            self._batch_condition.notify_all()

    def _exchange(self, messages: list[Any], timeout: float | None, is_polled: bool = False) -> list[Any]:
        """Send messages to clients, and return their replies in the same order."""
        if not messages:
            return []
        self._n_node_queries = 0
        self._count_round(messages[0])
        replies = {}
        for number, wave in enumerate(_waves(messages)):
            replies |= self._send_wave(wave, timeout, follows=number > 0, is_polled=is_polled)
        identifiers = [message.metadata.message_id for message in messages]
        return [replies[identifier] for identifier in identifiers if identifier in replies]

    def _send_wave(self, messages: list[Any], timeout: float | None, follows: bool, is_polled: bool) -> dict[str, Any]:
        """Send messages to different clients, and return the replies that come in time, by the id of the message."""
        calls, sizes = self._prepare_calls(messages)
        message_type = messages[0].metadata.message_type
        exchange = Exchange(
            round=self._round,
            label=int(self._label) if self._label.isdigit() else self._round,
            calls=calls,
            sizes=sizes,
            trains=message_type.startswith("train"),
            timeout=timeout,
            asked=self._hash.hexdigest(),
            strategies=self._strategies,
            follows=follows,
            is_polled=is_polled,
        )
        self._n_exchanges += 1
        replies = self._accept_replies(messages, calls, self._answer(exchange))
        self._update_averages(message_type, replies.values())
        return replies

    def _prepare_calls(self, messages: list[Any]) -> tuple[list[Call], list[int]]:
        """Address, hash and count the messages. Return their calls, and the bytes of their contents."""
        calls = []
        sizes = []
        for number, message in enumerate(messages):
            internals.address(message, f"{self._n_exchanges}.{number}")
            client = self._client(message)
            kind = message.metadata.message_type
            content = internals.packed(message.content)
            self._add_to_hashes(f"{client} {kind}", message, content)
            earlier = self._n_received[client]
            firsts = self._firsts[client]
            firsts.setdefault(kind, earlier)
            calls.append(Call(client, kind, earlier, firsts, internals.encoded(message), self._states[client]))
            sizes.append(len(content))
            self._n_received[client] += 1
        return calls, sizes

    def _accept_replies(self, messages: list[Any], calls: Sequence[Call], replies: Sequence[Reply]) -> dict[str, Any]:
        """Store each client's new state and hash its reply. Return the punctual replies by the id of their message."""
        punctual = {}
        for call, message, reply in zip(calls, messages, replies, strict=True):
            self._states[call.client] = reply.state
            decoded = internals.decoded(reply.message)
            kind = call.kind.partition(".")[0]
            self.answered[kind] = self.answered.get(kind, False) or decoded.has_content()
            if reply.late:
                self._add_to_hashes("late", message, b"")
                continue
            punctual[message.metadata.message_id] = decoded
            content = internals.packed(decoded.content) if decoded.has_content() else b""
            self._add_to_hashes(reply.error, message, content)
        return punctual

    def _update_averages(self, message_type: str, replies: Iterable[Any]) -> None:
        """Average the metrics in the replies to a training or an evaluation."""
        kind = message_type.partition(".")[0]
        if kind in ("train", "evaluate"):
            averages = internals.averaged_metrics([reply for reply in replies if reply.has_content()])
            self.averages |= {f"{kind}.{name}": value for name, value in averages.items()}

    def _client(self, message: Any) -> int:
        node = message.metadata.dst_node_id
        if node not in self._nodes:
            raise ValueError(f"there is no node {node}. grid.get_node_ids() returns the nodes")
        return self._nodes[node]

    def _add_to_hashes(self, facts: str, message: Any, content: bytes) -> None:
        """Add a message, or a reply to it, to the hashes."""
        self._hash.update(f"{facts} {len(content)} ".encode() + content)
        if internals.SECRET not in message.content.config_records:
            self.public.update(f"{facts} {len(content)} ".encode() + content)

    def _count_round(self, message: Any) -> None:
        """Start a new round if the message belongs to one.

        Strategies write the number of the round into their messages. Without it, every training starts a round. A
        strategy that is started again counts from 1 again.
        """
        configs = message.content.config_records.values()
        numbers = (config["server-round"] for config in configs if "server-round" in config)
        label = str(message.metadata.group_id or next(numbers, ""))
        # Every strategy creates one result, so an additional result means that a new strategy has started.
        is_new = label != self._label or self._strategies < len(self._results)
        self._strategies = len(self._results)
        starts_round = is_new if label else message.metadata.message_type.startswith("train")
        if starts_round:
            self._round = self._round + 1
            self._label = label
