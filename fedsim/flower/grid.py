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


class Abandoned(BaseException):
    """The run has ended before the app. It is no `Exception`, so that strategies do not take it for a failed client."""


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


class _Outgoing(NamedTuple):
    """A message, and the seconds that the app waits for its reply."""

    message: Any
    timeout: float

    @classmethod
    def of(cls, message: Any, timeout: float | None) -> _Outgoing:
        ttl = message.metadata.ttl
        return cls(message, ttl if timeout is None else min(timeout, ttl))


def _round_label(message: Any) -> str:
    """Return the app's own number of a message's round as a text, or an empty text if the message has none.

    Apps put this number into the message's group id, or else into its configuration as `server-round`.
    """
    configs = message.content.config_records.values()
    configured_rounds = (config["server-round"] for config in configs if "server-round" in config)
    return str(message.metadata.group_id or next(configured_rounds, ""))


def _waves(messages: Sequence[Any]) -> list[list[Any]]:
    """Return a list with the first message of each client, one with the second message of each, and so on.

    A client answers its messages one after another, since each may change its state. Different clients work at the
    same time.
    """
    waves: dict[int, list[Any]] = {}
    n_earlier: Counter[int] = Counter()
    for message in messages:
        node = message.message.metadata.dst_node_id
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
        result_hash: hash of all messages and replies, without the keys of secure aggregation.
        averages: the latest metrics of the clients, averaged, by column name.
        has_result_by_kind: for each type of message that was sent, whether any client has returned a result.
    """

    def __init__(self, clients: int, answer: Callable[[Exchange], Sequence[Reply]], results: Sequence[Any]) -> None:
        """Set up the grid before the app's first message. The class docstring describes the arguments."""
        self._answer = answer

        # The app's strategies. Whenever one starts, the object that collects its metrics is appended to this list.
        self._strategy_results = results
        self._n_started_strategies = 0  # as counted when the app last sent a message

        # The clients. Flower's node ids start at `FIRST_NODE_ID`.
        self._client_by_node_id = {FIRST_NODE_ID + client: client for client in range(clients)}
        self._states = [internals.packed(internals.RecordDict())] * clients
        self._n_received = [0] * clients
        # For each client, such as {"train": 0, "evaluate": 1}: the index of its first message of each kind.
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
        self._batch_size = 0
        self._batch = []
        self._batch_replies = {}

        # Two hashes of the messages and replies.
        self._full_hash = hashlib.sha256()  # covers all of them
        self.result_hash = hashlib.sha256()  # for the run's digest; omits secure aggregation, whose keys are random

        # Summaries of the clients' replies.
        self.averages: dict[str, float] = {}  # the latest metrics of the clients, by column name
        self.has_result_by_kind: dict[str, bool] = {}  # by type of message: whether any client has succeeded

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
        is_collecting_batch = bool(self._batch_size)
        if is_collecting_batch:
            return self._send_in_batch(sent)
        return self._exchange(sent)

    def expect_batch(self, count: int) -> None:
        """Treat the next `count` messages, each from a separate thread, as one exchange."""
        self._batch_size = count
        self._batch = []
        self._batch_replies = {}

    def _send_in_batch(self, messages: list[Any]) -> list[Any]:
        """Add one thread's messages to the batch, wait until the batch has been sent, and return this thread's replies.

        `expect_batch` has set the number of messages that complete the batch.
        """
        with self._batch_condition:
            self._batch += messages
            is_batch_complete = len(self._batch) == self._batch_size
            if is_batch_complete:
                self._flush_batch()
            else:
                # The thread that completes the batch sends it, and then resets the size to 0.
                self._batch_condition.wait_for(lambda: self._batch_size == 0)
        nodes = [message.metadata.dst_node_id for message, _ in messages]
        return [self._batch_replies[node] for node in nodes if node in self._batch_replies]

    def _flush_batch(self) -> None:
        """Send the gathered messages in the order of their nodes, and wake the threads that wait for the replies."""
        batch = sorted(self._batch, key=lambda outgoing: outgoing.message.metadata.dst_node_id)
        try:
            replies = self._exchange(batch)
            self._batch_replies = {reply.metadata.src_node_id: reply for reply in replies}
        finally:
            self._batch_size = 0
            self._batch_condition.notify_all()

    def _exchange(self, outgoing: list[_Outgoing], is_polled: bool = False) -> list[Any]:
        """Send messages to clients, and return their replies in the same order, without those that come too late.

        The messages go out in waves, each with at most one message for each client. `is_polled` says that the app
        fetches the replies later instead of waiting for them.
        """
        if not outgoing:
            return []
        messages = [message for message, _ in outgoing]
        self._n_node_queries = 0  # An app that sends messages is not waiting for more clients.
        has_new_strategy = self._update_strategy_count()
        self._start_round_if_new(messages[0], has_new_strategy)
        replies = {}
        for number, wave in enumerate(_waves(outgoing)):
            replies |= self._send_wave(wave, is_sent_with_previous=number > 0, is_polled=is_polled)
        identifiers = [message.metadata.message_id for message in messages]
        return [replies[identifier] for identifier in identifiers if identifier in replies]

    def _send_wave(self, outgoing: list[_Outgoing], is_sent_with_previous: bool, is_polled: bool) -> dict[str, Any]:
        """Send at most one message to each client, and return the replies that come in time, by the id of the message.

        Args:
            is_sent_with_previous: whether these messages are a later part of one list that the app has sent. Such a
                list is split if it has several messages for one client.
            is_polled: whether the app fetches the replies later instead of waiting for them.
        """
        messages = [message for message, _ in outgoing]
        calls, sizes = self._address_and_hash(messages)
        exchange = Exchange(
            round=self._round,
            app_round=self._round_as_the_app_counts(),
            calls=calls,
            sizes=sizes,
            trains=any(call.kind.startswith("train") for call in calls),
            timeouts=[timeout for _, timeout in outgoing],
            request_hash=self._full_hash.hexdigest(),
            n_started_strategies=self._n_started_strategies,
            is_sent_with_previous=is_sent_with_previous,
            is_polled=is_polled,
        )
        self._n_exchanges += 1
        replies = self._accept_replies(messages, calls, self._answer(exchange))
        self._update_averages(messages, replies)
        return replies

    def _round_as_the_app_counts(self) -> int:
        """Return the number under which the app files this round's metrics, or fedsim's if it gives none."""
        return int(self._app_round_label) if self._app_round_label.isdigit() else self._round

    def _address_and_hash(self, messages: list[Any]) -> tuple[list[Call], list[int]]:
        """Give each message an id, and add it to the run's hashes.

        Return the calls that deliver the messages, and the sizes of their contents in bytes.
        """
        calls = []
        sizes = []
        for number, message in enumerate(messages):
            internals.address(message, message_id=f"{self._n_exchanges}.{number}")
            client = self._recipient_of(message)
            kind = message.metadata.message_type
            content_bytes = internals.packed(message.content)
            self._add_to_hashes(f"{client} {kind}", message, content_bytes)
            calls.append(self._next_call_of(client, kind, message))
            sizes.append(len(content_bytes))
        return calls, sizes

    def _next_call_of(self, client: int, kind: str, message: Any) -> Call:
        """Return the call that delivers a message to a client, and count the message as received."""
        n_earlier_messages = self._n_received[client]
        # A new process must repeat the client's first call of each kind, in which the app may load data. It needs that
        # call's position among the client's messages (0, 1, 2, ...), because the position determines the seed.
        if kind not in self._first_position_by_kind[client]:
            self._first_position_by_kind[client][kind] = n_earlier_messages
        call = Call(
            client=client,
            kind=kind,
            n_earlier_messages=n_earlier_messages,
            first_position_by_kind=self._first_position_by_kind[client],
            message=internals.encoded(message),  # the content with its metadata
            state=self._states[client],
        )
        self._n_received[client] += 1
        return call

    def _accept_replies(self, requests: list[Any], calls: Sequence[Call], replies: Sequence[Reply]) -> dict[str, Any]:
        """Store the clients' new states, and hash their replies. Return the replies that are not late, by request id.

        The three lists have one entry for each client: Flower's message, the call that delivered it, and the encoded
        reply. The returned replies are decoded, as the app expects them.
        """
        punctual = {}
        for call, request, reply in zip(calls, requests, replies, strict=True):
            self._states[call.client] = reply.state
            decoded_reply = internals.decoded(reply.message)
            self._note_success(call.kind, has_result=decoded_reply.has_content())
            self._hash_reply(request, reply, decoded_reply)
            if not reply.late:
                punctual[request.metadata.message_id] = decoded_reply
        return punctual

    def _note_success(self, message_type: str, has_result: bool) -> None:
        """Record in `has_result_by_kind` whether any client has returned a result for this kind of message."""
        kind = message_type.partition(".")[0]  # "train.finetune" counts as "train"
        self.has_result_by_kind[kind] = self.has_result_by_kind.get(kind, False) or has_result

    def _hash_reply(self, request: Any, reply: Reply, decoded_reply: Any) -> None:
        """Add a reply's error text and content to the run's hashes. A late reply only adds the word "late"."""
        if reply.late:
            self._add_to_hashes("late", request, b"")
            return
        content = internals.packed(decoded_reply.content) if decoded_reply.has_content() else b""
        self._add_to_hashes(reply.error, request, content)

    def _update_averages(self, requests: list[Any], reply_by_request_id: dict[str, Any]) -> None:
        """Average the metrics in the replies to trainings, and separately those in the replies to evaluations."""
        replies_by_kind: dict[str, list[Any]] = {}
        for request in requests:
            kind = request.metadata.message_type.partition(".")[0]  # "train.finetune" counts as "train"
            reply = reply_by_request_id.get(request.metadata.message_id)
            if kind in ("train", "evaluate") and reply is not None and reply.has_content():
                replies_by_kind.setdefault(kind, []).append(reply)
        for kind, replies in replies_by_kind.items():
            averages = internals.averaged_metrics(replies)
            self.averages |= {f"{kind}.{name}": value for name, value in averages.items()}

    def _recipient_of(self, message: Any) -> int:
        node = message.metadata.dst_node_id
        if node not in self._client_by_node_id:
            raise ValueError(f"there is no node {node}. grid.get_node_ids() returns the nodes")
        return self._client_by_node_id[node]

    def _add_to_hashes(self, label: str, request: Any, content: bytes) -> None:
        """Add a label and the `content` of a request, or of its reply, to both hashes of the run.

        If the request belongs to secure aggregation, `result_hash` omits it: its keys differ between equal runs.
        """
        entry = f"{label} {len(content)} ".encode() + content
        self._full_hash.update(entry)
        if internals.SECURE_AGGREGATION_RECORD not in request.content.config_records:
            self.result_hash.update(entry)

    def _update_strategy_count(self) -> bool:
        """Store how many strategies the app has started. Return whether it has started one since its last message."""
        n_strategies_at_last_message = self._n_started_strategies
        self._n_started_strategies = len(self._strategy_results)  # Every start of a strategy creates one result.
        return self._n_started_strategies > n_strategies_at_last_message

    def _start_round_if_new(self, message: Any, has_new_strategy: bool) -> None:
        """Start a new round if the message is the first of one.

        Strategies label their messages with the number of the round. A new strategy counts from 1 again, so its first
        message starts a round even if the label is unchanged. Without a label, every training starts a round.
        """
        label = _round_label(message)
        if label:
            starts_round = label != self._app_round_label or has_new_strategy
        else:
            starts_round = message.metadata.message_type.startswith("train")
        if starts_round:
            self._round = self._round + 1
            self._app_round_label = label
