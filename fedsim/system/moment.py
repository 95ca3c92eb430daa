"""The point of a run at which a problem computes. Formulas take their `rng` and `round` from it.

It belongs to the context and not to the problem, because the runs of a study share their problem, and other problems
may wrap it.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass

from fedsim.system.named_arguments import call_key


@dataclass
class Moment:
    """A context manager that makes a point of a run the current one.

    Attributes:
        seed: the seed of the run.
        round: the number of the round, or -1 for the start.
        n_calls: each node's calls so far in this round. Observations have None, so that all of their calls get the
            numbers of the round's first call.
        n_gradients: in an asynchronous run, the number of earlier gradients of each node that computes.
    """

    seed: int = 0
    round: int = 0
    n_calls: dict[int, int] | None = None
    n_gradients: Mapping[int, int] | None = None

    def __enter__(self) -> None:
        self._token = _CURRENT.set(self)

    def __exit__(self, *_: object) -> None:
        _CURRENT.reset(self._token)

    def next_key(self, node: int, minibatch: int | None) -> tuple[int, ...]:
        """Return the key of a node's next call. All calls on the minibatch of one number have the same key."""
        if minibatch is not None:
            return call_key(self.seed, "formula on a minibatch", node, minibatch)
        if self.n_gradients is not None:
            return call_key(self.seed, "formula of an event", node, self.n_gradients.get(node, 0))
        call = 0
        if self.n_calls is not None:
            call = self.n_calls.get(node, 0)
            self.n_calls[node] = call + 1
        return call_key(self.seed, "formula", node, self.round, call)


_CURRENT: ContextVar[Moment] = ContextVar("moment")


def current_moment() -> Moment:
    """Return the current point of the run. Outside of a run, it is round 0 with the seed 0."""
    return _CURRENT.get(None) or Moment()
