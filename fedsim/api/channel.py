"""The section `channel` of a scenario: noise, losses and delays of the messages between neighbours."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import Field

from fedsim.api.ranges import NonNegativeFloat, Probability, Share
from fedsim.errors import InputError

WholeRounds = Annotated[int, Field(ge=0, le=10**9)]
# A part of a run's note, by which comparisons recognise it.


@dataclass(frozen=True)
class Bursts:
    """Failures in bursts, by the two-state Markov chain of Gilbert and Elliott.

    The chain makes one step per round, or, in asynchronous runs, one step per planned exchange of an edge.

    Attributes:
        p: probability of a change from the good to the bad state.
        r: probability of a change from the bad to the good state.
        bad: fraction that fails in the bad state.
        good: fraction that fails in the good state.
    """

    p: Share
    r: Share
    bad: Probability = 1.0
    good: Probability = 0.0


@dataclass(frozen=True)
class Delay:
    """A delay that is sampled uniformly for each message.

    Attributes:
        max: the longest delay, in whole rounds.
        min: the shortest one.
    """

    max: WholeRounds
    min: WholeRounds = 0

    def __post_init__(self) -> None:
        if self.min > self.max:
            raise InputError(f"got min: {self.min} and max: {self.max}. Use a min that is at most max")


@dataclass(frozen=True)
class Channel:
    """An imperfect channel, which acts on each message between neighbours, in each direction on its own.

    Attributes:
        noise: standard deviation of independent Gaussian noise on every floating-point entry after decoding, also on
            those that a compressor has left out.
        drop: probability that a message is lost, or `{p: ..., r: ...}` for losses in bursts. The sender does not know
            of a loss, and its bytes count.
        delay: whole rounds that a message takes: a number, or `{min: 0, max: 3}` for a uniform one.
        missing: what a receiver uses if nothing newer has arrived since this exchange last ran: the newest message that
            it has (`last`), its `own` value, or `zero`. Until a first message arrives, `last` means `own`, but
            `zero` for trackers.
    """

    noise: NonNegativeFloat = 0.0
    drop: Probability | Bursts = 0.0
    delay: WholeRounds | Delay = 0
    missing: Literal["last", "own", "zero"] = "last"

    @property
    def delays(self) -> Delay:
        """The range of the delays."""
        return self.delay if isinstance(self.delay, Delay) else Delay(self.delay, self.delay)

    @property
    def withholds(self) -> bool:
        """Whether a message may be lost or late."""
        drops = self.drop.bad or self.drop.good if isinstance(self.drop, Bursts) else self.drop
        return bool(drops or self.delays.max)

    @property
    def is_perfect(self) -> bool:
        """Whether every message arrives at once, and unchanged."""
        return not (self.noise or self.withholds)
