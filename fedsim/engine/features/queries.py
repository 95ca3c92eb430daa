"""Function values: the number of queries of each node, the received values, and an exact budget.

Methods for black boxes request function values instead of gradients. Values may be expensive, so every one of them is
counted and logged, and the run ends exactly at its budget. Values stay counted even if the round that requested them is
undone.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from itertools import pairwise
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.engine.bounds import Spent
from fedsim.engine.feature import Feature, Run

if TYPE_CHECKING:
    from fedsim.api.problem import Minibatch
    from fedsim.engine.oracle import BlockOracle

# The log contains the points in addition to the values up to this dimension.
MAX_LOGGED_DIM = 100
LOG_COLUMNS = ("round", "value", "x")

Ints = NDArray[np.int64]


class LoggedCall(NamedTuple):
    """The function values that one node has received together, and their points if these are short enough to keep."""

    round: int
    values: NDArray[np.float64]
    points: NDArray[np.float64] | None


class Queries:
    """The queries of all nodes so far, from the view of one block of rows.

    Which nodes make queries, and for how many points, follows from shared values only. So every block knows the queries
    of all n nodes, and all blocks stop at the same value. Blocks run one after the other between two requests, so each
    has a separate count.

    Attributes:
        asked: int64 `[n]`, number of values that every node has requested.
        log: the answers that nodes of this rank have received, by node number.
    """

    def __init__(self, n: int, limit: int | None = None) -> None:
        self.asked: Ints = np.zeros(n, dtype=np.int64)
        self.log: dict[int, list[LoggedCall]] = {}
        self._limit = limit

    def copy(self) -> Queries:
        """Return a copy for a block of clients. It has a separate count, and writes to the same log."""
        twin = copy(self)
        twin.asked = self.asked.copy()
        return twin

    def allowed(self, mask: NDArray[np.bool_] | None, count: int) -> Ints:
        """Return how many of `count` points each node may still query, `[n]`. Nodes outside the mask get 0.

        A mask of None has all nodes. If the remaining budget is too small for all points, the nodes share it evenly.
        """
        takes_part = np.ones(len(self.asked), dtype=bool) if mask is None else mask
        wanted = np.where(takes_part, count, 0)
        if self._limit is None:
            return wanted
        remaining = self._limit - int(self.asked.sum())
        return wanted if wanted.sum() <= remaining else _dealt_out(remaining, takes_part)

    def forget(self, counts: Ints, nodes: Ints) -> None:
        """Take back the last `counts[node]` queries of every node, for `counts [n]`.

        The totals `asked` shrink for all n nodes. Logs are only shortened for `nodes`, which must be on this rank.
        """
        if counts.any():
            self.asked -= counts
        nodes_with_queries = nodes[counts[nodes] > 0]
        for node in nodes_with_queries.tolist():
            _drop_last_values(self.log[node], int(counts[node]))

    def columns(self, nodes: Ints, dim: int) -> dict[str, NDArray]:
        """Return the log of these nodes as a table with a row for each function value.

        Its columns are `node`, `number` (the value's index at its node), `round` and `value`. Up to `MAX_LOGGED_DIM`
        dimensions, it also has the points `x [queries, dim]`.
        """
        return _stacked_tables([self._columns_of(node, dim) for node in nodes.tolist()])

    def _columns_of(self, node: int, dim: int) -> dict[str, NDArray]:
        """Return the log of one node as a table with a row for each value. `number` is the value's index."""
        calls = self.log.get(node, [])
        values = np.concatenate([call.values for call in calls]) if calls else np.empty(0)
        n_values_by_call = [len(call.values) for call in calls]
        rounds = np.repeat([call.round for call in calls], n_values_by_call).astype(np.int64)
        table = {"node": np.full(len(values), node), "number": np.arange(len(values)), "round": rounds, "value": values}
        if dim <= MAX_LOGGED_DIM:
            points_by_call = [call.points for call in calls if call.points is not None]
            table["x"] = np.concatenate(points_by_call) if points_by_call else np.empty((0, dim))
        return table


class FunctionValues(Feature):
    """Answers queries of algorithms. It joins a run at the first query.

    Args:
        limit: number of values that all nodes together may request, or None. A run's `stop.queries` overrules it.
    """

    name: ClassVar[str] = "function_values"
    row_names: ClassVar[frozenset[str]] = frozenset(f"query.{name}" for name in LOG_COLUMNS)
    saved_as: ClassVar[str] = "query."

    def __init__(self, limit: int | None = None) -> None:
        self._limit = limit
        self._run: Run | None = None

    def join(self, run: Run) -> None:
        """Attach this feature to a run, and give each of the run's oracles empty counts and a log of queries."""
        self._run = run
        if "queries" in run.stop:
            self._limit = int(run.stop["queries"])
        for oracle in run.oracles:
            oracle.memory[self.name] = Queries(oracle.n, self._limit)

    def of(self, oracle: BlockOracle) -> Queries:
        """Return the counts and the log of queries that belong to an oracle, and create them if it has none."""
        if oracle.memory.get(self.name) is None:
            oracle.memory[self.name] = self._new_queries(oracle.n)
        return oracle.memory[self.name]

    def _new_queries(self, n: int) -> Queries:
        """Return counts and a log of queries for an oracle that has none yet, in a problem with n nodes.

        In a run, this only concerns the clients of the round with the first query. Their oracles were copied from
        `run.oracles` before that query made this feature join, and `join` only gives counts to `run.oracles`.
        """
        if self._run is None:  # The oracle is used outside any run, so there are no earlier queries.
            return Queries(n, self._limit)
        queries_of_run = self._run.oracles[0].memory[self.name]
        return queries_of_run.copy()

    def query(
        self, oracle: BlockOracle, points: torch.Tensor, rows: NDArray[np.bool_] | None, batch: Minibatch | None
    ) -> torch.Tensor:
        """Return the function values `[block rows, count]` at `points [block rows, count, dim]`.

        Args:
            rows: a mask `[n]` of the nodes that query, among all nodes of the run (None: all). The others get zeros.
            batch: the records on which the function is evaluated, or None for the whole function.

        Raises:
            Spent: the budget ended within this call. The values that it allowed are counted and logged.
        """
        queries = self.of(oracle)  # the counts and the log of earlier queries
        count = points.shape[1]
        is_asking = _participating(rows, oracle)
        allowed_by_node = queries.allowed(is_asking, count)  # [n]
        allowed_by_row = allowed_by_node[oracle.nodes]  # [block rows]
        # Values and their log are on the CPU.
        values = self._values_within_budget(oracle, queries, points.cpu(), allowed_by_row, batch)
        queries.asked += allowed_by_node

        n_asking = oracle.n if is_asking is None else int(np.count_nonzero(is_asking))
        is_cut_short = int(allowed_by_node.sum()) < count * n_asking
        if is_cut_short:
            raise Spent("queries", str(self._limit))
        return values.to(points.device)

    def _values_within_budget(
        self, oracle: BlockOracle, queries: Queries, points: torch.Tensor, allowed_by_row: Ints, batch: Minibatch | None
    ) -> torch.Tensor:
        """Evaluate the first `allowed_by_row[i]` of the `points [rows, count, dim]` of each row i. The rest get 0."""
        values = torch.zeros(points.shape[:2], dtype=torch.float64)
        # At the end of the budget, some rows get fewer values. Those with equal numbers are evaluated together.
        for n_allowed in np.unique(allowed_by_row):
            if n_allowed == 0:
                continue
            rows = np.flatnonzero(allowed_by_row == n_allowed)
            values[rows, :n_allowed] = self._evaluate_and_record(oracle, queries, points[rows, :n_allowed], rows, batch)
        return values

    def _evaluate_and_record(
        self, oracle: BlockOracle, queries: Queries, points: torch.Tensor, block_rows: Ints, batch: Minibatch | None
    ) -> torch.Tensor:
        """Evaluate `points [len(block_rows), count, dim]` with the problem's noise. Log and count the values.

        A node's random draws depend on its number of earlier queries, which is `queries.asked[node]`.
        """
        nodes = oracle.nodes[block_rows]
        count = points.shape[1]
        if batch is None:
            _seed_user_functions(oracle, nodes, queries.asked[nodes], count)
            values, n_failures = oracle.problem.answers(points, nodes)
        else:
            values = oracle.problem.sampled_values(points, nodes, batch.of(block_rows))
            n_failures = 0
        values = values.double()
        if oracle.problem.noise:
            _add_query_noise(values, oracle, nodes, queries.asked[nodes])
        self._log_values(queries, nodes, points, values)
        # Each row is charged `count` evaluations, and the records that these have read.
        records_read = count * oracle.records_in(batch)[block_rows]
        oracle.spend(block_rows, passes=count, records=records_read, queries=count)
        oracle.counts.charge(failures=n_failures)
        return values

    def _log_values(self, queries: Queries, nodes: Ints, points: torch.Tensor, values: torch.Tensor) -> None:
        """Add an entry to the log of each node: the round, its values, and its points if their dimension is low."""
        round_number = -1 if self._run is None else self._run.round  # Outside a run, there are no rounds.
        are_points_logged = points.shape[2] <= MAX_LOGGED_DIM
        for index, node in enumerate(nodes.tolist()):
            logged_points = points[index].numpy().astype(np.float64) if are_points_logged else None
            logged_values = values[index].numpy().copy()
            queries.log.setdefault(node, []).append(LoggedCall(round_number, logged_values, logged_points))

    @property
    def asked(self) -> Ints:
        """Number of values that every node has requested, int64 `[n]` by node number."""
        assert self._run is not None
        # Every oracle counts the queries of all n nodes, and not only of its own rows. So any of them will do.
        any_oracle = self._run.oracles[0]
        return self.of(any_oracle).asked

    def log(self) -> dict[str, NDArray]:
        """Return the log of this rank's nodes; see `Queries.columns`."""
        assert self._run is not None
        dim = self._run.problem.dim
        return _stacked_tables([self.of(oracle).columns(oracle.nodes, dim) for oracle in self._run.oracles])

    def logs(self, finished: bool) -> Mapping[str, Mapping[str, NDArray]]:
        """Return the table of all queries under the name "queries", or nothing if there were none.

        `finished` is ignored: a run that failed gets the table too, since its values may have been expensive. The
        points `x` are in the user's units, and not in those of the unit cube that algorithms use.
        """
        if not self.asked.any():
            return {}
        assert self._run is not None
        table = self.log()
        if "x" in table:
            points = self._run.problem.in_user_units(torch.from_numpy(table["x"]))
            if points is not None:
                table["x"] = points.numpy()
        return {"queries": table}

    def facts(self) -> Mapping[str, Any]:
        if not self.asked.any():
            return {}
        return {"queries_per_client": self.asked.tolist()}

    def notes(self) -> Sequence[str]:
        """Return a note if no client's value has changed until the end of the first round. All ranks call this."""
        if not self.asked.any():
            return ()
        assert self._run is not None
        n_flat = n_changing = 0
        for oracle in self._run.oracles:
            log = self.of(oracle).log
            for node in oracle.nodes.tolist():
                values = np.concatenate([[], *(call.values for call in log.get(node, ()) if call.round <= 0)])
                values = values[np.isfinite(values)]
                if len(values) > 1:
                    is_flat = values.min() == values.max()
                    n_flat += is_flat
                    n_changing += not is_flat
        n_flat, n_changing = self._run.total(np.array([n_flat, n_changing], np.int64))
        if n_changing or not n_flat:
            return ()
        return (
            "no client's value changed in the first round, so the method saw no slope. If your function rounds"
            " coordinates, list them in problem.integer. Otherwise, use another start or wider probes"
            " (algorithm.radius, estimator.smoothing or mu)",
        )

    def save(self) -> Mapping[str, NDArray]:
        """Return each node's number of queries (`asked`) and the log, for a checkpoint.

        Each column of the log is saved as an array with a row per node, padded to the largest number of queries.
        `asked` is the same on all ranks, and is saved as a single row `[1, n]`.
        """
        if not self.asked.any():
            return {}
        assert self._run is not None
        log_table = self.log()
        longest = int(self.asked.max())
        nodes = np.concatenate([oracle.nodes for oracle in self._run.oracles])
        saved: dict[str, NDArray] = {"query.asked": self.asked[None]}
        for name in LOG_COLUMNS:
            if name in log_table:
                saved[f"query.{name}"] = _padded_by_node(log_table[name], log_table["node"], nodes, longest)
        return saved

    def load(self, saved: Mapping[str, NDArray]) -> None:
        """Restore the counts and the log of queries in every oracle from a checkpoint, if it has any.

        The counts are saved as a single row `[1, n]`, by node number. The saved log has one row for each node of this
        rank, in the order of the oracles.
        """
        if "query.asked" not in saved:
            return
        assert self._run is not None
        count_by_node = saved["query.asked"][0]
        saved_row = 0
        for oracle in self._run.oracles:
            queries = self.of(oracle)
            queries.asked = count_by_node.copy()
            for node in oracle.nodes.tolist():
                queries.log[node] = _restored_log(saved, saved_row, int(count_by_node[node]))
                saved_row += 1


def _participating(mask: NDArray[np.bool_] | None, oracle: BlockOracle) -> NDArray[np.bool_] | None:
    """Restrict a mask of all nodes to the clients of this round (`oracle.cohort`), if any. None stands for all."""
    if oracle.cohort is None:
        return mask
    is_member = np.isin(np.arange(oracle.n), oracle.cohort)
    return is_member if mask is None else mask & is_member


def _dealt_out(n_points: int, takes_part: NDArray[np.bool_]) -> Ints:
    """Share `n_points` evenly among the nodes in a mask, and return each node's share. The first ones get the rest.

    For example, 5 points and the mask `[True, False, True]` give `[3, 0, 2]`.
    """
    points_per_node, n_extra = divmod(int(n_points), int(takes_part.sum()))
    shares = np.where(takes_part, points_per_node, 0)
    shares[np.flatnonzero(takes_part)[:n_extra]] += 1
    return shares


def _drop_last_values(log: list[LoggedCall], count: int) -> None:
    """Remove the last `count` values from a node's log. An entry holds those of one call, and may remain in part."""
    n_to_drop = count
    while n_to_drop:
        call = log.pop()
        n_dropped = min(n_to_drop, len(call.values))
        n_to_drop -= n_dropped
        n_kept = len(call.values) - n_dropped
        if n_kept:
            kept_points = None if call.points is None else call.points[:n_kept]
            log.append(LoggedCall(call.round, call.values[:n_kept], kept_points))


def _seed_user_functions(oracle: BlockOracle, nodes: Ints, asked_before: Ints, count: int) -> None:
    """Pass the problem a seed for each of the next `count` function values of these nodes.

    They seed the global generators while a user's function runs. Each depends on the node and on the value's index,
    which starts at the node's entry of `asked_before`.
    """
    value_numbers = asked_before[:, None] + np.arange(count)  # [nodes, count]
    seeds = oracle.streams.seeds("user function", np.repeat(nodes, count), value_numbers.reshape(-1))
    oracle.problem.follow(seeds.reshape(value_numbers.shape))


def _add_query_noise(values: torch.Tensor, oracle: BlockOracle, nodes: Ints, asked_before: Ints) -> None:
    """Add the problem's noise to `values [nodes, count]`. A node's noise depends on its number of earlier values."""
    count = values.shape[1]
    for row, n_earlier in enumerate(asked_before.tolist()):
        single_node = nodes[row : row + 1]
        noise = oracle.streams.normal("query noise", single_node, n_earlier, count)[0]
        values[row] += oracle.problem.noise * torch.from_numpy(noise)


def _stacked_tables(tables: list[dict[str, NDArray]]) -> dict[str, NDArray]:
    return {name: np.concatenate([table[name] for table in tables]) for name in tables[0]}


def _padded_by_node(column: NDArray, node_of_entry: Ints, nodes: Ints, length: int) -> NDArray:
    """Return a column of the log as `[nodes, length, ...]`: the entries of each node, followed by zeros."""
    padded = np.zeros((len(nodes), length, *column.shape[1:]), column.dtype)
    # After sorting, the entries of each node form one range, from its start to its stop.
    order = np.argsort(node_of_entry, kind="stable")
    sorted_nodes = node_of_entry[order]
    starts = sorted_nodes.searchsorted(nodes)
    stops = sorted_nodes.searchsorted(nodes, side="right")
    for row, (start, stop) in enumerate(zip(starts, stops, strict=True)):
        padded[row, : stop - start] = column[order[start:stop]]
    return padded


def _restored_log(saved: Mapping[str, NDArray], row: int, count: int) -> list[LoggedCall]:
    """Rebuild one node's log from a checkpoint, with one entry for each round.

    The node's `count` queries are at the start of its `row` in the saved arrays. The rest of the row is padding.
    """
    rounds = saved["query.round"][row, :count]
    if not len(rounds):
        return []
    values = saved["query.value"][row, :count]
    points = saved["query.x"][row, :count] if "query.x" in saved else None

    later_round_starts = np.flatnonzero(np.diff(rounds)) + 1
    log: list[LoggedCall] = []
    for start, stop in pairwise([0, *later_round_starts, len(rounds)]):
        points_of_round = None if points is None else points[start:stop]
        log.append(LoggedCall(int(rounds[start]), values[start:stop], points_of_round))
    return log
