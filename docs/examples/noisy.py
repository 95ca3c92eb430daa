"""My method is private.

Subclass `PrivateAlgorithm`. `plan` lists the releases, from which fedsim computes the noise for the scenario's
`privacy` (docs/guide/privacy.md) section. In a round, `Spend` reserves the budget, and `Release` returns the noisy
mean of the clients' rows. Its last argument bounds the norm of one record's term. This is `dp_gd`:

- sampled records: `Planned(..., rate=q)`, `Charge(..., rate=q)` and `f.clipped(..., weights=await Subsample(k,
  charge))`.
- protection of whole clients: `unit = "user"` in the class. Clip the row of each client yourself, and call the
  release `model` if it is a change of the model.
- several releases in a round: one `Planned` for each name, with its `share` of the budget, and `Charge(name, step)`
  for repeated ones.

fedsim trusts your radius, and `fedsim audit` tests it. The noise is always Gaussian. If a worker sends rows without
`Release` or `Perturb`, the result has a note. After a `Perturb`, fedsim trusts you to send only the noisy rows.
"""

from dataclasses import dataclass

from fedsim import PrivateAlgorithm, Serve, Shared
from fedsim.api.privacy import Charge, Clip, Perturb, Planned, Release, Spend


@dataclass
class State:
    x: Shared


@dataclass(frozen=True)
class Descent(PrivateAlgorithm):
    eta: float = 0.1
    radius: float = 1.0

    def plan(self, setting):
        return (Planned("gradient", setting.rounds),)

    async def start(self, x0, f, rng):
        return State(await self.begin(x0))

    async def round(self, s, k, f, rng):
        charge = Charge("gradient")
        await Spend(k, (charge,))
        g = await Release(k, f.clipped(s.x, Clip(self.radius)), charge, self.radius)
        return State(s.x - self.eta * (g + f.regular_gradient(s.x)))


@dataclass(frozen=True)
class LocalMedian(Descent):
    """Every client adds noise, and the server may then do anything with the rows."""

    async def round(self, s, k, f, rng):
        def server(uploads, nodes):
            x = s.x - self.eta * (uploads.median(dim=0).values + f.regular_gradient(s.x))
            return x, x

        charge, g = Charge("gradient"), f.clipped(s.x, Clip(self.radius))
        await Spend(k, (charge,))
        noisy = await Perturb(k, g, charge, g.new_full((len(g), 1), self.radius))
        return State((await Serve(noisy, server))[1])
