"""Rounds of decentralized SGD on networks: `fedsim.run` and scripts that do the same, in turn.

`python -m benchmarks.modules [MODELS] [--nodes 16 64]` prints CPU milliseconds of a round on a ring: a
gradient step on batches of 32 records, and the mixing of parameters and running statistics. One script computes the
nodes one after another, each with a module whose parameters are views of one matrix. The other one computes all nodes
at once with `torch.func.vmap`.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import replace

import numpy as np
import torch
from torch import nn
from torch.func import functional_call, grad, vmap

from benchmarks.in_turn import fastest
from fedsim.algorithms.sgd import DecentralizedSGD
from fedsim.api.algorithm import Sampling
from fedsim.data.table import Data
from fedsim.parallel.machine import prepare
from fedsim.problems.models.lenet5 import LeNet5
from fedsim.problems.models.resnet import ResNet
from fedsim.problems.models.transformer import Transformer
from fedsim.problems.networks.losses import default
from fedsim.problems.networks.module import ModuleProblem
from fedsim.topology.build import build
from fedsim.topology.mixing import mixing_matrix
from fedsim.topology.topology import Topology

RECORDS, BATCH, STEP = 64, 32, 0.05
ROUNDS = 4  # in a turn
Round = Callable[[], object]
MODELS: dict[str, Callable[[], nn.Module]] = {
    "softmax": lambda: nn.Linear(784, 10),
    "mlp": lambda: nn.Sequential(nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 10)),
    "lenet5": lambda: LeNet5(784, 10),
    "resnet": lambda: ResNet(768, 10, depth=1, width=8),
    "transformer": lambda: Transformer(32, 78),
}
FEATURES = {"resnet": 768, "transformer": 32}  # of other models: 784


def problem_of(model: nn.Module, n: int, features: int = 784) -> ModuleProblem:
    """Return the objectives of n nodes with `RECORDS` random records each, in float32."""
    rng, count = np.random.default_rng(0), n * RECORDS
    if isinstance(model, Transformer):
        texts = rng.integers(0, 78, (count, features + 1)).astype(float)
        data = Data(texts, np.zeros(count, np.int64), {}, "random", "multiclass", ("one",))
        data = replace(data, vocabulary=tuple(map(chr, range(78))))
    else:
        images = rng.standard_normal((count, features))
        data = Data(images, rng.integers(0, 10, count), {}, "random", "multiclass", tuple("0123456789"))
    parts = list(np.arange(count).reshape(n, RECORDS))
    return ModuleProblem(model, data, parts, default(data), dtype="float32")


class ByHand:
    """What both scripts share: parameters `x [n, dim]`, running statistics `s [n, .]`, matrix, records."""

    def __init__(self, model: nn.Module, problem: ModuleProblem, ring: Topology) -> None:
        self.n = problem.n
        self.model = model
        self.a, self.b = problem._gradient_engine.feed(torch.arange(len(problem.data)))
        self.W = torch.from_numpy(mixing_matrix(ring).toarray()).float()
        self.x = torch.cat([p.detach().reshape(-1) for p in model.parameters()]).repeat(self.n, 1)
        statistics = [b.reshape(-1) for b in model.buffers() if b.is_floating_point()]
        self.s = torch.cat(statistics).repeat(self.n, 1) if statistics else torch.zeros(self.n, 0)

    def draw(self) -> torch.Tensor:
        """Return a batch of record numbers for each node."""
        return torch.randint(RECORDS, (self.n, BATCH)) + RECORDS * torch.arange(self.n)[:, None]

    def views(self, rows: torch.Tensor, like: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the tensors that rows `[..., dim]` hold, in their shapes."""
        parts = rows.split([one.numel() for one in like], dim=-1)
        return [part.view(*rows.shape[:-1], *one.shape) for part, one in zip(parts, like, strict=True)]

    def mix(self) -> None:
        """Average parameters and running statistics with those of the neighbours."""
        self.x.copy_(self.W @ self.x)
        if self.s.shape[1]:
            self.s.copy_(self.W @ self.s)


def loss_of(output: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    """Return the mean cross entropy of classes, or of characters."""
    return nn.functional.cross_entropy(output.flatten(0, -2), b.flatten())


def step(parameters: Sequence[torch.Tensor], slopes: Sequence[torch.Tensor]) -> None:
    """Move parameters in place, all in one call, as torch's optimisers do."""
    with torch.no_grad():
        torch._foreach_add_(list(parameters), list(slopes), alpha=-STEP)  # pyright: ignore[reportPrivateImportUsage]


def loop(model: nn.Module, problem: ModuleProblem, ring: Topology) -> Round:
    """Return a round of a script that plays one node after another."""
    own = ByHand(model, problem, ring)
    models = [deepcopy(model) for _ in range(own.n)]
    for node, each in enumerate(models):
        parameters, buffers = list(each.parameters()), [b for b in each.buffers() if b.is_floating_point()]
        for old, new in zip(
            parameters + buffers, own.views(own.x[node], parameters) + own.views(own.s[node], buffers), strict=True
        ):
            old.data = new

    def play() -> None:
        for each, places in zip(models, own.draw(), strict=True):
            parameters = list(each.parameters())
            slopes = torch.autograd.grad(loss_of(each(own.a[places]), own.b[places]), parameters)
            step(parameters, slopes)
        with torch.no_grad():
            own.mix()

    return play


def together(model: nn.Module, problem: ModuleProblem, ring: Topology) -> Round:
    """Return a round of a script that plays all nodes at once."""
    own, model = ByHand(model, problem, ring), deepcopy(model)
    names, like = zip(*model.named_parameters(), strict=True)
    kept = [(name, b) for name, b in model.named_buffers() if b.is_floating_point()]
    counted = {name: b for name, b in model.named_buffers() if not b.is_floating_point()}
    parameters = dict(zip(names, own.views(own.x, list(like)), strict=True))
    statistics = dict(zip([name for name, _ in kept], own.views(own.s, [b for _, b in kept]), strict=True))

    def loss(p: dict, s: dict, a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        return loss_of(functional_call(model, {**p, **s, **{k: v.clone() for k, v in counted.items()}}, (a,)), b)

    gradient = vmap(grad(loss))

    def play() -> None:
        places = own.draw()
        with torch.no_grad():
            slopes = gradient(parameters, statistics, own.a[places], own.b[places])
            step(list(parameters.values()), list(slopes.values()))
            own.mix()

    return play


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("models", nargs="*", default=list(MODELS))
    parser.add_argument("--nodes", nargs="*", type=int, default=[16, 64])
    arguments = parser.parse_args()
    prepare()
    print(f"{'model, nodes':<20}{'fedsim':>10}{'loop':>10}{'vmap':>10}   ms a round; fedsim over the best script")
    for name in arguments.models:
        for n in arguments.nodes:
            torch.manual_seed(0)
            model, ring = MODELS[name]().float(), build({"kind": "ring", "n": n})
            problem = problem_of(model, n, FEATURES.get(name, 784))
            scripts = [script(model, problem, ring) for script in (loop, together)]
            method = DecentralizedSGD(eta=STEP, batch=Sampling(BATCH))
            run = {"topology": ring, "problem": problem, "algorithm": method, "start": {"kind": "problem"}}
            milliseconds = fastest(scripts, ROUNDS, **run)
            cells = "".join(f"{ms:>10.2f}" for ms in milliseconds)
            how = "one by one" if problem.rows_alone else "together"
            ratio = milliseconds[0] / min(milliseconds[1:])
            print(f"{f'{name}, {n}':<20}{cells}   {ratio:.2f} ({how})", flush=True)


if __name__ == "__main__":
    main()
