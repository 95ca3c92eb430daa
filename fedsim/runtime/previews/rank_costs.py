"""Predicts memory and traffic for a given number of processes: `fedsim check --ranks 4`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.parallel.layout import Layout

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared

# Thresholds for the share of rows (or events) that are sent to other processes. Below the first one, several processes
# are faster; above the second one, they are not. Measured with 2 processes on 2 cores, n = 2000 and dim = 1000
# (benchmarks/transport.py).
PAYS, MAY_PAY = 0.25, 1.0
MESSAGE = 20e-6  # minimum time in seconds of a message between two processes
MOVED = 5e9  # bytes of rows that one process can mix or update per second


def spread(p: Prepared, ranks: int) -> dict[str, Any]:
    """Return how the nodes and the traffic are split over `ranks` processes, and whether this is faster.

    A rank is a process, and `rows` is its number of nodes. `sent` is the number of models that it sends in every mixing
    step, or for asynchronous algorithms its exchanges with other ranks per unit of time. `share` is the largest ratio
    of `sent` to a rank's work: its nodes, or its events.

    Raises:
        InputError: there are more ranks than nodes.
    """
    layout = Layout(p.topology, 0, ranks)
    ends = p.topology.position[p.topology.edges]
    owner = layout.owner(ends)
    is_cut = owner[:, 0] != owner[:, 1]
    routes = _routes_between_ranks(ends[is_cut], owner[is_cut])
    neighbouring_ranks = np.unique(routes, axis=0)
    rows = np.diff(layout.ranges)

    in_rounds = p.rates is None  # Only asynchronous gossip has rates.
    if in_rounds:
        senders = routes[:, 0]
        sent = np.bincount(senders, minlength=ranks)
        work = rows
    else:
        sent, work = _exchanges(p, owner, is_cut, rows)
    share = float(np.max(sent / np.maximum(work, 1e-300)))
    float64_bytes = 8
    return {
        "ranks": ranks,
        "rows": rows.tolist(),
        "neighbours": np.bincount(neighbouring_ranks[:, 0], minlength=ranks).tolist(),
        "sent": sent.tolist(),
        "per": "mixing" if in_rounds else "unit of time",
        "share": share,
        "verdict": _verdict(share, int(rows.max()) * p.problem.dim * float64_bytes, in_rounds),
    }


def _routes_between_ranks(ends: np.ndarray, owners: np.ndarray) -> np.ndarray:
    """Return the sending and the receiving rank `[k, 2]` of each model that is sent in a mixing step.

    `ends [m, 2]` are the nodes of the edges between ranks, and `owners [m, 2]` their ranks.
    """
    if len(ends) == 0:
        return np.empty((0, 2), np.int64)
    # Each row has a node, its rank, and another rank that needs its model. The model travels there only once.
    from_first = np.c_[ends[:, 0], owners]
    from_second = np.c_[ends[:, 1], owners[:, ::-1]]
    distinct = np.unique(np.concatenate([from_first, from_second]), axis=0)
    return distinct[:, 1:]


def _exchanges(
    p: Prepared, owner: np.ndarray, is_cut: np.ndarray, nodes_per_rank: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Return each rank's exchanges with other ranks, and all its events, per unit of time.

    `owner [m, 2]` has the ranks of both ends of each edge, and `is_cut [m]` marks the edges on which they differ.
    """
    assert p.rates is not None
    edge_rates = p.rates.rates
    ranks = len(nodes_per_rank)
    at_first_end = np.bincount(owner[is_cut, 0], weights=edge_rates[is_cut], minlength=ranks)
    at_second_end = np.bincount(owner[is_cut, 1], weights=edge_rates[is_cut], minlength=ranks)
    with_other_ranks = at_first_end + at_second_end
    within_rank = np.bincount(owner[~is_cut, 0], weights=edge_rates[~is_cut], minlength=ranks)
    gradients = nodes_per_rank  # Each node counts as one gradient event per unit of time.
    return with_other_ranks, gradients + within_rank + with_other_ranks


def _verdict(share: float, model_bytes: int, in_rounds: bool) -> str:
    """Return a sentence on whether several processes are faster than one.

    `share` is the largest share of a rank's work that involves others, and `model_bytes` the size of a rank's models.
    In rounds, shares up to `PAYS` were measured to be faster, and those above `MAY_PAY` not. For asynchronous events,
    the first limit is halved, and up to four times that limit only pays for expensive events. `MOVED` is the bytes that
    a process mixes per second, and `MESSAGE` the seconds of a message.
    """
    what = "models" if in_rounds else "events"
    if in_rounds and model_bytes / MOVED < MESSAGE:
        return (
            f"not faster: a single process averages these models in {model_bytes / MOVED * 1e6:.2g} us, less than"
            " the time of a message"
        )
    faster_up_to = PAYS if in_rounds else PAYS / 2
    if share <= faster_up_to:
        return f"faster if cores are free: {100 * share:.2g} % of a process's {what} involve another process"
    if share <= MAY_PAY and in_rounds:
        return f"possibly slightly faster: a process sends up to {100 * share:.2g} % of its models to others"
    if share <= 4 * faster_up_to:
        return (
            f"faster only for large models or slow gradients: {100 * share:.2g} % of a process's events involve others"
        )
    return f"probably not faster: {100 * share:.3g} % of a process's {what} involve another process"


def as_lines(facts: dict[str, Any]) -> list[str]:
    """Return the result of `spread` as the lines of a table: the nodes, neighbours and traffic of each process.

    For more than 16 ranks, the table only has the minimum and the maximum of each column. `facts["rows"]` counts nodes.
    Synchronous methods count their traffic per "mixing", which the table calls a round.
    """
    columns = [facts["rows"], facts["neighbours"], facts["sent"]]
    names = [str(rank) for rank in range(facts["ranks"])]
    if facts["ranks"] > 16:
        columns = [[min(column), max(column)] for column in columns]
        names = ["least", "most"]
    is_mixing = facts["per"] == "mixing"
    what = "models sent" if is_mixing else "exchanges with others"
    per = "round" if is_mixing else facts["per"]
    head = f"  {'process':<8}{'nodes':>8}{'neighbours':>12}  {what} per {per}"
    table = []
    for name, nodes, neighbours, sent in zip(names, *columns, strict=True):
        table.append(f"  {name:<8}{nodes:>8}{neighbours:>12}  {sent:>{len(what)}.6g}")
    return [head, *table, f"  {facts['ranks']} processes: {facts['verdict']}"]
