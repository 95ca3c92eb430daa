"""The limits that end a run or a round early. Features raise these exceptions on all ranks at the same point."""

from __future__ import annotations

from fedsim.columns import CONDITIONS
from fedsim.errors import InputError


class Spent(Exception):
    """A budget does not allow the algorithm's next request.

    The current round is cancelled, and the run ends with the previous round.

    Args:
        bound: the key of `stop` that is used up, or the name of a feature with a separate limit.
        limit: value of the bound, as text.
        reason: why the run ends, if that is more than the name of the bound.
    """

    def __init__(self, bound: str, limit: str, reason: str | None = None) -> None:
        """Record the name of the budget (`bound`, such as a key of `stop`) and its size as text (`limit`)."""
        super().__init__(reason or f"{bound}: the budget of {limit} is used up")
        self.bound = bound
        self.limit = limit
        self.reason = reason


class TooFewClients(Exception):
    """Fewer clients participate than the algorithm needs. The round is cancelled, and the run continues."""


def time_at(seconds: float, unit: float, setup_seconds: float = 0.0) -> float:
    """Return the time at which `setup_seconds + time * unit` reaches `seconds`.

    The quotient may be rounded up, so that an earlier observation would already include this moment. With a unit of
    0.01 s, 0.07 s are 7.000000000000001 units. A bisection therefore finds the first such time.
    """
    early, late = 0.0, (seconds - setup_seconds) / unit
    while early < (middle := (early + late) / 2) < late:
        if setup_seconds + middle * unit < seconds:
            early = middle
        else:
            late = middle
    return late


def exceeded_at_start(bound: str, limit: str | float | None) -> InputError:
    """Return the error for an algorithm whose initialisation already uses up a budget, before round 0.

    Args:
        bound: name of the budget: a key of `stop`, or a feature with a separate limit.
        limit: size of the budget. If it is None, the message quotes no number.
    """
    is_key_of_stop = bound in CONDITIONS
    key = f"stop.{bound}" if is_key_of_stop else bound
    if limit is None:
        return InputError(f"{key}: the start of the algorithm exceeds this limit. Choose a higher one")
    text = limit if isinstance(limit, str) else f"{limit:g}"
    return InputError(f"{key}: got {text}, but the start of the algorithm needs more. Choose a higher limit")
