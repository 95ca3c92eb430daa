"""Data that come node by node: whose records a process has, and how the processes combine their summaries.

A process builds one ordinary problem for all n nodes, in which the nodes of other ranks have no records. Every common
fact is combined from one summary for each node, in the order of the nodes, so that it does not depend on the ranks.
"""

from __future__ import annotations

import hashlib
import platform
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from fedsim.api.problem import Nodes, Problem, smooth_part
from fedsim.data.notes import Note, of_worst_node
from fedsim.errors import InputError, RunError

T = TypeVar("T")

FEW_BYTES = 1 << 15  # Up to this size of all nodes' terms together, every rank gets them, which saves an exchange.


@dataclass(eq=False)
class Placement:
    """What a run tells the code that loads its data.

    Attributes:
        place: function of the clients' names, which may be none. It returns the name of each client's node, and the
            clients of this rank.
        gather_objects: that of the job's transport, or None in a single process.
        needs_all: a part of the run that needs the records of all nodes, if there is one.
        exchange_objects: that of the job's transport.
        total_in_order: that of `engine/sums.py`, for the job's transport.
        holding: the result of `hold`, once the data have asked for it.
    """

    place: Callable[[Sequence[str]], tuple[Sequence[str], Nodes]]
    gather_objects: Callable[[Any], list[Any]] | None = None
    needs_all: str = ""
    exchange_objects: Callable[[dict[int, Any], Collection[int]], list[Any]] | None = None
    total_in_order: Callable[..., NDArray[Any]] | None = None
    holding: Holding | None = None
    _is_meeting: bool = field(default=False, init=False)

    def hold(self, clients: Sequence[str] = (), needs_all: str = "") -> Holding:
        """Return the nodes whose records this process loads. `needs_all` is a further reason to load all."""
        names, nodes = self.place(clients)
        reason = (self.needs_all or needs_all) if len(nodes) < len(names) else ""
        hashes = self.holding.hashes if self.holding else {}  # A custom problem may load several sources.
        if not clients and list(names) != [*map(str, range(len(names)))]:
            clients = names
        held = np.arange(len(names)) if reason else np.sort(nodes)
        self.holding = Holding(tuple(names), tuple(clients), held, reason, hashes=hashes)
        if self.holding.is_partial:
            self.holding.gather = self.gather
            self.holding.job = self
        self._is_meeting = True
        return self.holding

    def gather(self, value: T) -> list[T]:
        """Return the values of all ranks, or raise the error that the first of them has sent instead."""
        values = self.gather_objects(value) if self.gather_objects else [value]
        for error in values:
            if isinstance(error, InputError):
                self._is_meeting = False
                raise error
        return values

    def raise_errors_of_others(self) -> None:
        """Call this before any other exchange than a gather, in which a rank that has failed to load would wait."""
        if self._is_meeting:
            self.gather(None)


# A `ProblemSpec` has no argument for the placement.
_CURRENT_PLACEMENT: ContextVar[Placement | None] = ContextVar("placement", default=None)


@contextmanager
def placing(placement: Placement) -> Iterator[None]:
    """Build a problem with this placement. If its data come node by node, an error of one rank is raised on all."""
    token = _CURRENT_PLACEMENT.set(placement)
    try:
        yield
    except InputError as error:
        # The other ranks get the error in their next gather, at the latest in the one below.
        if placement._is_meeting and placement.gather_objects:
            placement.gather(type(error)(str(error)))
        raise
    finally:
        _CURRENT_PLACEMENT.reset(token)
    # Each rank has the hashes of all nodes, so it only sends them if their common hash differs.
    if (holding := placement.holding) and len({*placement.gather(_hash_of(holding.hashes))}) > 1:
        for rank, hashes in enumerate(by_rank := placement.gather(holding.hashes)):
            if other := [name for name in hashes if hashes[name] != by_rank[0].get(name)]:
                raise InputError(f"data: {other[0]} has another content on rank {rank} than on rank 0. Copy it again")
    placement._is_meeting = False


def _hash_of(hashes: dict[str, str]) -> bytes:
    return hashlib.sha256(ascii(hashes).encode()).digest()


def placement_for(n: int) -> Placement:
    """Return the placement of the run that is being built. Outside of a run, one process has n numbered nodes."""
    return _CURRENT_PLACEMENT.get() or Placement(lambda _: ([*map(str, range(n))], np.arange(n)))


def _alone[T](value: T) -> list[T]:
    return [value]


@dataclass(eq=False)
class Holding:
    """The nodes whose records this process has. All ranks must call the methods that combine values together.

    Attributes:
        names: the names of all nodes.
        clients: the names of their clients, unless these only have numbers.
        nodes: the numbers of the held nodes, ascending.
        why_all: the part of the run for which a rank of a job holds all nodes, if there is one.
        gather: returns a value of every process that has a part of the records.
        files: for each key of the scenario that names a file for each node, these files.
        hashes: the SHA-256 of each of these files.
        keys_paired_by_position: the keys whose files follow the nodes' names, although the training files are listed.
        built_for: the facts of a run on which all this depends. Runs with equal ones can share their problem.
        job: the connections to the ranks that hold the other nodes, if there are such ranks.
    """

    names: tuple[str, ...]
    clients: tuple[str, ...]
    nodes: Nodes
    why_all: str = ""
    gather: Callable[[Any], list[Any]] = _alone
    files: dict[str, Sequence[str]] = field(default_factory=dict)
    hashes: dict[str, str] = field(default_factory=dict)
    keys_paired_by_position: list[str] = field(default_factory=list)
    built_for: Any = None
    job: Placement | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        self.n = len(self.names)
        self.is_held = np.isin(np.arange(self.n), self.nodes)
        self.is_partial = len(self.nodes) < self.n
        self._rank_of_node: NDArray[np.int64] | None = None

    def of_all(self, values: Iterable[T]) -> list[T]:
        """Return a value for every node, given one for each held node."""
        return self._in_order(dict(zip(self.nodes.tolist(), values, strict=True)))

    def of_node_0(self, value: T) -> T:
        """Return the value of the process that holds node 0."""
        return self._in_order({0: value} if self.is_held[0] else {})[0]

    def total(self, start: NDArray[Any], term: Callable[[int], Any]) -> NDArray[Any]:
        """Return `start + term(0) + term(1) + ...` over all nodes. Each process only computes its own terms."""
        if self.job and self.job.total_in_order and self.n * start.nbytes > FEW_BYTES:
            self.job.raise_errors_of_others()
            return self.job.total_in_order(start, term, self._owners())
        total = start.copy()
        terms = map(term, self.nodes.tolist())
        for value in self.of_all(terms) if self.is_partial else terms:
            total += value
        return total

    def extremes(self, low: NDArray[Any], high: NDArray[Any]) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Return the smallest and the largest values of all processes, given those of this one."""
        own = np.array([low, high], np.float64)
        own[1] *= -1
        if self.job and self.job.total_in_order and self.n * own.nbytes > FEW_BYTES:
            self.job.raise_errors_of_others()
            least = self.job.total_in_order(own, lambda _: own, np.unique(self._owners()), combine=np.minimum)
        else:
            least = np.min(self.gather(own), axis=0)
        return least[0], -least[1]

    def merged(self, values: Iterable[T], merge: Callable[[T, T], T]) -> dict[int, T]:
        """Merge the values of all nodes in pairs, along a fixed binary tree, given one for each held node.

        The first node of a subtree's right half merges it, so no node does this twice, or gets more than two values.

        Returns:
            `{node: result}` on the process that holds the node of the last merge, and an empty dictionary on others.
        """
        own = dict(zip(self.nodes.tolist(), values, strict=True))
        keepers = list(range(self.n))  # the node that has the value of each subtree
        half = 1
        while len(keepers) > 1:
            pairs = {(k + 1) * half: keepers[k : k + 2] for k in range(0, len(keepers) - 1, 2)}
            self._move(own, {keeper: merger for merger, pair in pairs.items() for keeper in pair})
            for merger, (left, right) in pairs.items():
                if self.is_held[merger]:
                    own[merger] = merge(own.pop(left), own.pop(right))
            keepers = [*pairs, *keepers[2 * len(pairs) :]]
            half *= 2
        return own

    def _move(self, by_node: dict[int, Any], targets: dict[int, int]) -> None:
        """Move the entry of each node in `targets` to the dictionary of the rank that holds its target."""
        if not (self.job and self.job.exchange_objects):
            return
        self.job.raise_errors_of_others()
        owners = self._owners().tolist()
        sends: dict[int, dict[int, Any]] = defaultdict(dict)
        sources = set()
        for node, target in targets.items():
            if self.is_held[node] and not self.is_held[target]:
                sends[owners[target]][node] = by_node.pop(node)
            elif self.is_held[target] and not self.is_held[node]:
                sources.add(owners[node])
        for arrived in self.job.exchange_objects(sends, sorted(sources)):
            by_node.update(arrived)

    def _owners(self) -> NDArray[np.int64]:
        """Return the rank of each node. Only the first call asks the other ranks."""
        if self._rank_of_node is None:
            self._rank_of_node = np.empty(self.n, np.int64)
            for rank, nodes in enumerate(self.gather(self.nodes.tolist())):
                self._rank_of_node[nodes] = rank
        return self._rank_of_node

    def _in_order(self, by_node: dict[int, T]) -> list[T]:
        merged = {node: value for of_rank in self.gather(by_node) for node, value in of_rank.items()}
        return [merged[node] for node in sorted(merged)]

    def require(self, nodes: Any) -> None:
        """Raise an error if another rank has the records of one of these nodes."""
        if self.is_partial and not self.is_held[nodes].all():
            node = np.setdiff1d(nodes, self.nodes)[0]
            raise RunError(
                f"problem: the records of node {self.names[node]} are on another rank. Only evaluate the nodes of a"
                " rank's own rows, or use one process"
            )

    def title(self, node: int, key: str | None = None) -> str:
        """Return a node with its file for this key, or for the first key, as messages name it."""
        files = self.files.get(key or next(iter(self.files), ""))
        return f"node {self.names[node]} ({files[node]})" if files else f"node {self.names[node]}"

    def each(self, function: Callable[[Any], T], values: Iterable[Any], key: str | None = None) -> Iterator[T]:
        """Yield the function's result for the value of each held node. Its errors then name node, file and host."""
        key = key or next(iter(self.files), "Network.clients")
        remaining = iter(values)
        for node in self.nodes.tolist():
            try:
                yield function(next(remaining))
            except InputError as error:
                subject, _, rest = str(error).partition(": ")
                reason = rest if rest and subject.startswith(("data '", "data.file", key)) else error
                if self.why_all:
                    reason = f"{reason} ({self.why_all} needs the records of all nodes on every rank)"
                text = f"{key}: {self.title(node, key)} on host {platform.node()}: {reason}"
                raise type(error)(text).with_remedy(error.remedy) from error.__cause__

    def refuse_differences(self, descriptions: Sequence[str]) -> None:
        """Raise an error for the first node whose description, such as "3 features", is not that of most nodes."""
        of_all = self.of_all(descriptions)
        [(usual, _)] = Counter(of_all).most_common(1)

        def check(description: str) -> None:
            if description != usual:
                other = self.title(of_all.index(usual))
                raise InputError(f"it has {description}, but {other} has {usual}. Give all nodes the same form")

        list(self.each(check, descriptions))

    def notes(self, of_held: Iterable[Sequence[str]], key: str | None = None) -> list[str]:
        """Return one note of each kind, with the total and the worst node, given the notes of each held node."""
        by_kind: dict[str, dict[str, Note]] = defaultdict(dict)
        for node, of_node in enumerate(self.of_all(of_held)):
            for note in map(Note.of, of_node):
                by_kind[note.kind][self.title(node, key)] = note
        return [*map(of_worst_node, by_kind.values())]


def of_ranks[T](holding: Holding | None, value: T) -> list[T]:
    """Return a value of every process that has a part of the records. Whole data have no holding, and one such part."""
    return holding.gather(value) if holding else [value]


def holding_of(problem: Problem) -> Holding | None:
    """Return the holding of a problem whose data come node by node, or else None."""
    return smooth_part(problem)._holding


def first_held_node(problem: Problem) -> Nodes:
    """Return a node `[1]` on whose records this process can try something."""
    holding = holding_of(problem)
    return holding.nodes[:1] if holding else np.zeros(1, np.int64)


def has_all_records(problem: Problem) -> bool:
    """Return whether this process can evaluate every node of a problem."""
    holding = holding_of(problem)
    return holding is None or not holding.is_partial
