"""I have a robust rule or an attack.

A rule is a frozen dataclass with `__call__(v, last)`. It returns the robust mean `[dim]` of `v [clients, dim]`, and
`last` is its result of the round before. In federated methods, rules and attacks get changes, not models. An attack
is a function `(honest, own, strength)`. It gets the rows of the honest and of the Byzantine nodes, and returns the
rows that the latter send, or one row for all of them.

An attack may have further parameters with these names:

- `round`: the number of the round, from 0.
- `nodes`: the numbers of the honest nodes that send. If there are none, `honest` has the last honest messages.
- `rng`: a NumPy generator, if the parameter has no default.
- `last`: the honest messages of the last round that had any, or None.
- `receiver`: the node that gets the message, or None for a server. On a graph, the attack is called for each
  neighbour.

A rule may have an attribute `needed`, the smallest number of clients, which `needed_clients(rule)` from the same
module as `Robust` returns. It gets the round's random numbers if it has a parameter `rng`. In your own algorithm,
call a rule by `await Collect(v, lambda rows: applied(rule, rows, None, rng))` with `applied` from that module, or
inside `Serve`.

Attacks replace the uploads of every request. A forged packet keeps its length, but may have any values, so let the
server check them. To attack a change before you encode it, write `change = await Attacked(change)`, with `Attacked`
from `fedsim.api.requests`. The next request is then not attacked again.
"""

from dataclasses import dataclass

from fedsim.algorithms.robust import Robust


@dataclass(frozen=True)
class Buckets:
    """Average pairs of clients, then apply another rule."""

    then: Robust

    def __call__(self, v, last):
        return self.then(v[: len(v) // 2 * 2].view(-1, 2, v.shape[1]).mean(dim=1), last)


def mimic(honest, own, strength):
    return strength * honest[0]


if __name__ == "__main__":
    from trial import RIDGE, last_row

    rule = {"kind": "defence.py:Buckets", "then": {"kind": "median"}}
    fedavg = {"kind": "fedavg", "local_steps": 1, "optimiser": {"kind": "sgd", "step": 0.1}, "robust": rule}
    attack = {"nodes": [5], "kind": "defence.py:mimic", "strength": -100}
    row = last_row(fedavg, adversary=attack, problem={**RIDGE, "weights": "uniform"})
    assert row.distance < 1
