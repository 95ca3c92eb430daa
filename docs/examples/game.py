"""My problem is a game.

For the `maximised` parts of a `Formula` (docs/reference/custom-problems.md), `f.gradient` has the opposite sign. It
is then the operator of the game, so descent becomes descent-ascent, and methods such as `fedavg` and
`gradient_tracking` apply.

- Coupled constraints. To minimise `sum_i c_i(x_i)` subject to `sum_i h_i(x_i) = 0`, use the Lagrangian `c_i(x_i) +
  y'h_i(x_i)` with a maximised y and a private x, as `allocation` does. `result.model()` then returns y, and
  `result.model(i)` both parts of node i.
- Streams and online costs. `value` can name `rng` and `round` (docs/guide/custom-problems.md).
- Networks. Make their parameters one part, and call `torch.func.functional_call` in `value`.
- Other operators, as in games of many players: subclass `Problem` (docs/guide/custom-problems.md), return the
  operator from `gradient`, and set `goal = "equilibrium"`. `problem.composite` gives one feasible set for all nodes,
  if the method has a prox.

For an equilibrium, `stationarity` is the squared natural residual, and there are no function values, automatic step
sizes or certificates. The built-in problems `game` and `allocation` have known solutions.
"""

from dataclasses import dataclass

import torch

from fedsim import Formula, Mean, Shared, SyncAlgorithm
from trial import last_row


def value(node, x, y):
    return (x - node) @ (x - node) / 2 + x @ y - y @ y / 2


@dataclass
class State:
    x: Shared


@dataclass(frozen=True)
class TwoSteps(SyncAlgorithm):
    goals = ("equilibrium",)
    needs = ("common start",)

    async def start(self, x0, f, rng):
        return State(x0[:1])

    async def round(self, s, k, f, rng):
        step = 0.2 * await Mean(f.gradient(s.x))
        step[:, f.part("y")] *= 2
        return State(s.x - step)


game = Formula(value, 6, {"x": 2, "y": 2}, maximised=["y"], solution=torch.full((4,), 1.25))
row = last_row(TwoSteps(), rounds=60, problem=game)
assert row.distance < 1e-12
assert row.bytes == 60 * 6 * 2 * 32
