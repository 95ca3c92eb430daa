"""Everything that fedsim uses of `flwr`, including what is not public. No other file imports it.

Names have moved between versions, so `_import_first` looks for them in all places. Checked with flwr 1.24 and 1.42.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import wraps
from importlib.metadata import PackageNotFoundError, version
from typing import Any
from unittest.mock import patch

from fedsim.errors import InputError, advice_to_install

# Some versions of flwr report every use to a server of its authors.
os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")

RUN = 1  # the number that messages give to the run
SERVER = 1  # the number of the server; those of clients start above it
METRIC_PREFIXES = "train", "evaluate", "server"  # prefixes of the columns of metrics
EXAMPLES = "num-examples", "num_examples"  # names of the number of examples in the metrics of a client
# Records of secure aggregation, whose keys come from the system's randomness and differ between equal runs.
SECURE_AGGREGATION_RECORD = "secaggplus_configs"


def _import_first(*places: str) -> Any:
    """Return the first of several `module:name` that the installed version has."""
    for place in places:
        module, _, name = place.partition(":")
        try:
            return getattr(importlib.import_module(module), name)
        except ImportError, AttributeError:
            continue
    raise InputError(f"problem.kind: flwr {VERSION} has none of {', '.join(places)}. Install another version")


try:
    VERSION = version("flwr")
except PackageNotFoundError as error:
    raise InputError(f"problem.kind: Flower apps need the package flwr. {advice_to_install('flower')}") from error

Message = _import_first("flwr.app:Message", "flwr.common:Message")
RecordDict = _import_first("flwr.app:RecordDict", "flwr.common:RecordDict")
Context = _import_first("flwr.app:Context", "flwr.common:Context")
Error = _import_first("flwr.app:Error", "flwr.common.message:Error")
Grid: Any = _import_first("flwr.serverapp:Grid", "flwr.server:Grid")
_Run = _import_first("flwr.supercore.run:Run", "flwr.common.typing:Run")
_to_proto, _from_proto = (_import_first(f"flwr.common.serde:message_{way}_proto") for way in ("to", "from"))
_records_to_proto, _records_from_proto = (
    _import_first(f"flwr.common.serde:recorddict_{way}_proto") for way in ("to", "from")
)
CLIENT_FAILED = _import_first("flwr.common.constant:ErrorCode").CLIENT_APP_RAISED_EXCEPTION
_MessageProto = _import_first("flwr.proto.message_pb2:Message")
_RecordsProto = _import_first("flwr.proto.recorddict_pb2:RecordDict")


def encoded(message: Any) -> bytes:
    """Return a message in the format in which Flower sends it."""
    return _to_proto(message).SerializeToString(deterministic=True)


def decoded(data: bytes) -> Any:
    """Return the message that `encoded` has written."""
    return _from_proto(_MessageProto.FromString(data))


def encoded_error_reply(message: Any, error: str) -> bytes:
    """Return the encoded reply of a client that has failed."""
    return encoded(Message(Error(CLIENT_FAILED, error), reply_to=message))


def packed(records: Any) -> bytes:
    """Return a `RecordDict` in the format in which Flower sends it. Its length is the cost of a message."""
    return _records_to_proto(records).SerializeToString(deterministic=True)


def unpacked(data: bytes) -> Any:
    """Return the `RecordDict` that `packed` has written."""
    return _records_from_proto(_RecordsProto.FromString(data))


def examples_in(records: Any, default: float = 0) -> float:
    """Return the number of examples that a client reports as the weight of its result. It may be a fraction."""
    for metrics in records.metric_records.values():
        for key in EXAMPLES:
            if key in metrics:
                return metrics[key]
    return default


def averaged_metrics(replies: Sequence[Any]) -> dict[str, float]:
    """Return the mean of each of the clients' metrics, weighted by their numbers of examples.

    A client that reports no number of examples has the weight 1. If all clients report 0, they have equal weights.
    """
    reported_weights = [examples_in(reply.content, default=1) for reply in replies]
    client_weights = reported_weights if any(reported_weights) else [1] * len(replies)
    weighted_sums: dict[str, float] = {}
    total_weights: dict[str, float] = {}
    for reply, weight in zip(replies, client_weights, strict=True):
        if weight == 0:  # The metrics of a client without examples may be nan.
            continue
        for name, value in _scalar_metrics(reply):
            weighted_sums[name] = weighted_sums.get(name, 0.0) + weight * value
            total_weights[name] = total_weights.get(name, 0.0) + weight
    return {name: total / total_weights[name] for name, total in weighted_sums.items()}


def _scalar_metrics(reply: Any) -> Iterator[tuple[str, float]]:
    """Yield the name and the value of each metric of a reply that is one number, except the number of examples."""
    for metrics in reply.content.metric_records.values():
        for name, value in metrics.items():
            if name not in EXAMPLES and isinstance(value, int | float):
                yield name, value


def act_as(node: int) -> None:
    """Set the node for which this process creates messages. Newer versions of flwr need it."""
    try:
        identity: Any = importlib.import_module("flwr.supercore.task_identity").TaskIdentity
    except ImportError:
        return
    identity.run_id = RUN
    identity.node_id = node
    identity.task_id = 1


def address(message: Any, message_id: str) -> None:
    """Complete the metadata of a message from the server, as Flower's network does."""
    metadata = message.metadata
    # These are private fields of Flower, so check that the installed version reads them.
    vars(metadata).update(_message_id=message_id, _run_id=RUN, _src_node_id=SERVER)
    if (metadata.message_id, metadata.run_id, metadata.src_node_id) != (message_id, RUN, SERVER):
        raise InputError(f"problem.kind: fedsim cannot address the messages of flwr {VERSION}. Install another version")


def run_facts() -> Any:
    """Return the description of the run that older strategies read."""
    return _Run.create_empty(RUN)


@contextmanager
def reproducible_legacy_server(expect_batch: Callable[[int], None], clients: int) -> Iterator[None]:
    """Patch Flower's older API, `flwr.server`, so that runs are reproducible and never wait for missing clients.

    Its server sends every message from a separate thread, and sorts the results by their addresses in memory. It also
    waits for a day if there are fewer clients than a strategy needs.

    Args:
        expect_batch: called with the number of messages that several threads are about to send.
        clients: number of clients.
    """
    with _ordering_results(expect_batch), _refusing_to_wait(clients):
        yield


def _ordering_results(expect_batch: Callable[[int], None]) -> AbstractContextManager[Any]:
    """Return a patch that gives the results of Flower's `fit_clients` and `evaluate_clients` a reproducible order."""
    originals = {name: _import_first(f"flwr.server.server:{name}") for name in ("fit_clients", "evaluate_clients")}
    replacements: dict[str, Any] = {name: _with_ordered_results(call, expect_batch) for name, call in originals.items()}
    return patch.multiple(importlib.import_module("flwr.server.server"), **replacements)


def _with_ordered_results(original: Callable[..., Any], expect_batch: Callable[[int], None]) -> Callable[..., Any]:
    """Wrap Flower's `fit_clients` or `evaluate_clients`. `expect_batch` is told how many messages each call sends."""

    @wraps(original)
    def call(client_instructions: Any, max_workers: Any = None, **options: Any) -> Any:
        """Call the clients. Return their (client, result) pairs and their failures, both in a reproducible order.

        The simulated network holds each message back until all have been sent. Every client therefore needs its own
        thread, and `max_workers` is ignored.
        """
        position_by_client_id = {id(client): position for position, (client, _) in enumerate(client_instructions)}
        n_messages = len(position_by_client_id)
        expect_batch(n_messages)
        pairs, failures = original(client_instructions, max_workers=max(1, n_messages), **options)
        pairs_in_order_of_instructions = sorted(pairs, key=lambda pair: position_by_client_id[id(pair[0])])
        return pairs_in_order_of_instructions, sorted(failures, key=str)

    return call


def _refusing_to_wait(n_clients: int) -> AbstractContextManager[Any]:
    """Return a patch that makes Flower's client manager raise an InputError instead of waiting for more clients."""
    manager = _import_first("flwr.server:SimpleClientManager")
    original_wait = manager.wait_for

    # This has the signature of Flower's method, which waits for a day by default.
    def wait(self: Any, num_clients: int, timeout: int = 86400) -> bool:
        refuse_too_few(needed=num_clients, clients=n_clients)
        return original_wait(self, num_clients, timeout)

    return patch.object(manager, "wait_for", wait)


def refuse_too_few(needed: int | None, clients: int) -> None:
    """Raise an InputError if the app waits for more clients than the run has.

    Args:
        needed: number of clients that the app waits for. None means that it is known to wait for more than it has,
            but not for how many, so the error is always raised.
        clients: number of clients of the run.
    """
    if needed is not None and needed <= clients:
        return
    awaited = "more clients" if needed is None else f"{needed} clients"
    raise InputError(f"topology.n: got {clients}, but the app waits for {awaited}. Use more clients (--clients)")


@contextmanager
def collected_results(results: list[Any]) -> Iterator[None]:
    """Append to `results` every `Result` or `History` of Flower that is created within the context.

    Strategies collect their metrics in these objects. The older API uses `History`.
    """
    history_class = _import_first("flwr.server.history:History", "flwr.server:History")
    with (
        _recording_instances(history_class, results),
        _recording_instances(_import_first("flwr.serverapp.strategy:Result"), results),
    ):
        yield


def _recording_instances(cls: Any, instances: list[Any]) -> AbstractContextManager[Any]:
    """Return a patch of a class's constructor, which appends every new instance to `instances`."""
    original = cls.__init__

    @wraps(original)
    def init(self: Any, *values: Any, **options: Any) -> None:
        original(self, *values, **options)
        instances.append(self)

    return patch.object(cls, "__init__", init)


def metrics_of(result: Any, k: int) -> dict[str, Any]:
    """Return the metrics of round k in a `Result` or a `History`, by column name."""
    if isinstance(result, _import_first("flwr.serverapp.strategy:Result")):
        return _metrics_in_result(result, k)
    return _metrics_in_history(result, k)


def _metrics_in_result(result: Any, k: int) -> dict[str, Any]:
    """Return the metrics of round k in Flower's `Result`, which has them by round and then by name."""
    parts = result.train_metrics_clientapp, result.evaluate_metrics_clientapp, result.evaluate_metrics_serverapp
    row = {}
    for prefix, by_round in zip(METRIC_PREFIXES, parts, strict=True):
        metrics = dict(by_round.get(k) or {})
        row |= {f"{prefix}.{name}": value for name, value in metrics.items()}
    return row


def _metrics_in_history(history: Any, k: int) -> dict[str, Any]:
    """Return the metrics of round k in Flower's `History`, which has lists of (round, value) by name."""
    curves = [("evaluate.loss", history.losses_distributed), ("server.loss", history.losses_centralized)]
    metrics_by_prefix = {
        "train": history.metrics_distributed_fit,
        "evaluate": history.metrics_distributed,
        "server": history.metrics_centralized,
    }
    for prefix, curve_by_name in metrics_by_prefix.items():
        curves += [(f"{prefix}.{name}", curve) for name, curve in curve_by_name.items()]

    metrics = {}
    for column, curve in curves:
        for round_number, value in curve:
            if round_number == k:
                metrics[column] = value
    return metrics
