"""Speed on a CUDA device: `python -m benchmarks.gpu` prints two tables.

The first one compares mixing with a copy of the same rows. The second one compares rounds of D-PSGD in `fedsim.run`
with a script in plain torch on the same device, and with `fedsim.run` on one core. The script uses vmap for the
gradients, and multiplies the rows by a sparse matrix.
"""

from __future__ import annotations

import sys
import time
import warnings
from collections.abc import Callable

import numpy as np
import torch
from torch.func import functional_call, grad, vmap

from benchmarks.in_turn import fastest
from benchmarks.modules import problem_of
from fedsim.algorithms.sgd import DecentralizedSGD
from fedsim.api.algorithm import Sampling
from fedsim.api.requests import Mix
from fedsim.columns import Counts
from fedsim.engine.communication.accelerator import DeviceNetwork
from fedsim.parallel.layout import Layout
from fedsim.parallel.links import ThroughHost
from fedsim.parallel.local import LocalTransport
from fedsim.parallel.machine import prepare, usable
from fedsim.problems.models.lenet5 import LeNet5
from fedsim.problems.models.mlp import mlp
from fedsim.problems.models.transformer import Transformer
from fedsim.problems.networks.module import ModuleProblem
from fedsim.topology.build import build
from fedsim.topology.mixing import mixing_matrix
from fedsim.topology.topology import Topology

ETA = 1e-3
SHAPES = ((1000, 10_000), (2000, 1000), (10_000, 1000), (10_000, 100))
CASES: dict[str, tuple[int, int, int, Callable[[], torch.nn.Module]]] = {  # nodes, batch, features, model
    "mlp, n=100, batch 8": (100, 8, 64, lambda: mlp(64, 10, [100, 23], 0)),
    "mlp, n=2,500, batch 8": (2500, 8, 64, lambda: mlp(64, 10, [100, 23], 0)),
    "lenet5, n=100, batch 32": (100, 32, 784, lambda: LeNet5(784, 10)),
    "transformer, n=100, batch 8": (100, 8, 64, lambda: Transformer(64, 78)),
    "transformer, n=1,024, batch 8": (1024, 8, 64, lambda: Transformer(64, 78)),
}


def torus(n: int) -> Topology:
    """Return the torus that is nearest to a square."""
    a = max(a for a in range(3, int(n**0.5) + 1) if n % a == 0)
    return build(f"torus:{a},{n // a}")


GRAPHS: dict[str, Callable[[int], Topology]] = {
    "torus": torus,
    "random 8-regular": lambda n: build(f"random_regular:n={n},degree=8,seed=0"),
}


def median(call: Callable[[], object], seconds: float = 1.0) -> float:
    """Return seconds per call on the device; the calls before are not counted."""
    times: list[float] = []
    for _ in range(3):
        call()
    torch.cuda.synchronize()
    end = time.perf_counter() + seconds
    while len(times) < 5 or time.perf_counter() < end:
        begin = time.perf_counter()
        for _ in range(5):
            call()
        torch.cuda.synchronize()
        times.append((time.perf_counter() - begin) / 5)
    return float(np.median(times))


def mixings(device: str) -> None:
    """Print the table of mixings."""
    print("| mixing on the device | dtype | ms | a copy of the rows, ms | times a copy |\n|---|---|---|---|---|")
    for n, dim in SHAPES:
        for name, made in GRAPHS.items():
            topology = made(n)
            parts = Layout(topology), [slice(0, n)], {"W": mixing_matrix(topology)}, Counts()
            network = DeviceNetwork(*parts, torch.device(device), ThroughHost(LocalTransport()))
            for dtype in (torch.float32, torch.float64):
                x = torch.randn(n, dim, dtype=dtype, device=device)
                out = torch.empty_like(x)
                ours = median(lambda: network.answer([Mix(x)]), 0.2)  # noqa: B023
                copy = median(lambda: out.copy_(x), 0.2)  # noqa: B023
                line = f"| {name}, [{n:,}, {dim:,}] | {str(dtype)[6:]} | {1e3 * ours:.3f} | {1e3 * copy:.3f} |"
                print(line, f"{ours / copy:.2f} |", flush=True)


def script(problem: ModuleProblem, topology: Topology, x: torch.Tensor, size: int) -> Callable[[], None]:
    """Return one round of D-PSGD as one would write it for the device, by torch alone."""
    model, device = problem._model, x.device
    names = {name: p.shape for name, p in model.named_parameters()}
    sizes = [shape.numel() for shape in names.values()]
    a, b = problem._gradient_engine.feed(torch.arange(len(problem.data), device=x.device))
    own = torch.from_numpy(np.stack(problem.parts)).to(device)
    W = torch.from_numpy(mixing_matrix(topology).toarray()).to(device, x.dtype).to_sparse_csr()

    def loss(row: torch.Tensor, a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        parts = {n: p.view(s) for (n, s), p in zip(names.items(), row.split(sizes), strict=True)}
        output = functional_call(model, parts, (a,))
        if output.ndim == 3:
            output, b = output.flatten(0, 1), b.flatten()
        return torch.nn.functional.cross_entropy(output, b)

    gradients, state = vmap(grad(loss)), [x]

    def play() -> None:
        chosen = own.gather(1, torch.randint(0, own.shape[1], (len(own), size), device=device))
        state[0] = W @ (state[0] - ETA * gradients(state[0], a[chosen], b[chosen]))

    return play


def clock() -> float:
    """Return seconds, after the device has finished its work."""
    if torch.cuda.is_available():
        torch.cuda.synchronize()
    return time.perf_counter()


def rounds(device: str) -> None:
    """Print the table of rounds."""
    print("| a round of D-PSGD on a torus, float32 | device, ms | plain torch | ratio | one core, ms | ratio |")
    print("|---|---|---|---|---|---|")
    for name, (n, size, features, model) in CASES.items():
        topology, problem = torus(n), problem_of(model(), n, features)
        algorithm = DecentralizedSGD(eta=ETA, batch=Sampling(size))
        run = {"topology": topology, "algorithm": algorithm, "start": {"kind": "problem"}}
        core = fastest([], 1, clock, problem=problem, **run)[0]
        problem = problem_of(model(), n, features)
        problem.use(device)
        play = script(problem, topology, problem.start(np.arange(n)).to(device), size)
        ours, theirs = fastest([play], 20, clock, problem=problem, engine={"device": device.partition(":")[0]}, **run)
        line = f"| {name} | {ours:.2f} | {theirs:.2f} | {theirs / ours:.2f} | {core:.0f} |"
        print(line, f"{core / ours:.0f} |", flush=True)


def main() -> None:
    """Print the tables."""
    if not torch.cuda.is_available():
        sys.exit("no CUDA device here: nothing is measured")
    prepare()
    warnings.filterwarnings("ignore", "Sparse")  # torch's, about the state of its sparse matrices
    device = usable("cuda", LocalTransport()).name
    print(f"{torch.cuda.get_device_name(device)}, torch {torch.__version__}")
    mixings(device)
    rounds(device)


if __name__ == "__main__":
    main()
