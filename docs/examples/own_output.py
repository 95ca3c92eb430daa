"""I need my own output and metrics.

These methods of a `SyncAlgorithm` only observe the state, and cost nothing. Asynchronous classes
(docs/guide/asynchronous-methods.md) have some of them.

- `local_model(s, f)`: the models `[rows, dim]` that fedsim evaluates and saves, by default `s.x`.
- `async final_model(s, f)`: the same, if it needs a request, as for the model of a token.
- `state_metrics(s, f)`: quantities by name, `[rows]`, or `[1]` if they are shared. Their means over the nodes are
  metrics for `select`, `keep`, `stop` and figures. Declare a direction as `record.scores: {NAME: {best: highest}}`.
- `metrics(setting)`: functions of the mean model `[1, dim]` by name, which replace the metrics of the problem.

A custom problem can add metrics, too: `metrics()` returns functions of the mean model, and `own_metrics()` functions
`(x, nodes) -> [rows]` of each node's model. This method returns the average of its iterates.
"""

from dataclasses import dataclass

from fedsim import Mix, Rows, SyncAlgorithm
from fedsim.api.rows import squares
from trial import last_row


@dataclass
class State:
    x: Rows
    average: Rows


@dataclass(frozen=True)
class Averaged(SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0, x0)

    async def round(self, s, k, f, rng):
        x = await Mix(s.x - 0.1 * f.gradient(s.x))
        return State(x, s.average + (x - s.average) / (k + 1))

    def local_model(self, s, f):
        return s.average

    def state_metrics(self, s, f):
        return {"lag": squares(s.x - s.average)}


row = last_row(Averaged(), topology={"kind": "ring", "n": 6})
assert row.lag > 0
assert row.bytes == 20 * 6 * 2 * 32
