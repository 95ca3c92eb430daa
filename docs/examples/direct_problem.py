"""The oracle cannot compute what I need.

`setting.problem` is the problem itself, and its methods are not counted. If you call them, report the work with
`f.charge(gradients, samples)`, for all rows of the block together. Otherwise, the result has a note that its costs
are too small. fedsim cannot detect computations on data that you have copied from the problem.
"""

from dataclasses import dataclass, field

from fedsim import Mix, Rows, SyncAlgorithm
from trial import last_row


@dataclass
class State:
    x: Rows


@dataclass(frozen=True)
class Direct(SyncAlgorithm):
    problem: object = field(default=None, init=False)

    def resolve(self, setting):
        return super().resolve(setting).derived(problem=setting.problem)

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        g = self.problem.gradient(s.x, f.nodes)
        f.charge(gradients=len(f.nodes), samples=int(f.records.sum()))
        return State(await Mix(s.x - 0.1 * g))


row = last_row(Direct(), topology={"kind": "ring", "n": 6})
assert (row.gradients, row.samples) == (20 * 6, 20 * 6 * 10)
