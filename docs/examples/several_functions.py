"""My problem has several functions.

`functions` adds further functions of the same parts, and `f.of(name)` returns their oracle. It has its own records,
and adds to the same counts. Here, the server steps along the gradient of a constraint whenever it is violated.

A function called `inner` makes the problem **bilevel**, like the built-in `ridge_tuning`. Its methods declare `goals
= ("bilevel",)`. For mixed derivatives, pass a v that is 0 outside the part y to `f.of("inner").hessian_product`, and
read the part x of the result.
"""

from dataclasses import dataclass

from fedsim import Formula, Mean, Shared, SyncAlgorithm
from trial import last_row


@dataclass
class State:
    x: Shared


@dataclass(frozen=True)
class Switching(SyncAlgorithm):
    needs = ("common start",)

    async def start(self, x0, f, rng):
        return State(x0[:1])

    async def round(self, s, k, f, rng):
        constraint = f.of("constraint")
        violation = await Mean(constraint.query(s.x.expand(len(f.nodes), -1)[:, None]))
        chosen = constraint if violation > 0 else f
        return State(s.x - 0.01 * await Mean(chosen.gradient(s.x)))


ball = Formula(lambda node, x: x @ x - 1, 6, {"x": 4})
problem = Formula(
    lambda node, x: (x - node) @ (x - node),
    6,
    {"x": 4},
    functions={"constraint": ball},
    metrics={"norm": lambda x: x.norm()},
)
row = last_row(Switching(), rounds=100, problem=problem)
assert abs(row.norm - 1) < 0.1
assert (row.queries, row.gradients, row.bytes) == (100 * 6, 100 * 6, 100 * 6 * 2 * (8 + 32))
