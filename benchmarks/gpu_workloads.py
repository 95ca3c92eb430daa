"""The workloads of `benchmarks.gpu`: runs at the sizes of papers, in float32 and on generated records."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

import fedsim
from benchmarks import gpu_rivals
from fedsim.problems.models.lenet5 import LeNet5
from fedsim.problems.models.residual_cnn import ResidualCNN
from fedsim.problems.models.resnet import ResNet
from fedsim.problems.models.simple_cnn import SimpleCNN

COLOUR, GREY = (3, 32, 32), (1, 28, 28)


class Workload(NamedTuple):
    """A problem, its other sections, the rounds between two clocks, and rivals that return a function for a round."""

    problem: Callable[[], Any]
    sections: dict[str, Any]
    rounds: int
    rivals: dict[str, Callable[[], Callable[[], object]]] = {}  # noqa: RUF012
    metric: str = "consensus"


def images(count: int, shape: tuple[int, ...]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return noisy images around ten centres, and their labels."""
    torch.manual_seed(0)
    labels = torch.randint(10, (count,))
    return 0.3 * torch.randn(10, *shape)[labels] + torch.randn(count, *shape), labels


def built_in(model: str, count: int = 10_000, shape: tuple[int, ...] = COLOUR, **keys: Any) -> dict[str, Any]:
    """Return the section of a network that comes with fedsim."""
    data = tuple(part.numpy() for part in images(count, shape))
    return {"kind": "module", "model": model, "dtype": "float32", "data": data, **keys}


class Residual(nn.Module):
    """A basic block of ResNet-18."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        first = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()
        self.layers = nn.Sequential(*first, nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False), nn.BatchNorm2d(outputs))
        projection = nn.Conv2d(inputs, outputs, 1, stride, bias=False), nn.BatchNorm2d(outputs)
        self.shortcut = nn.Sequential(*projection) if stride > 1 else nn.Identity()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the block's outputs."""
        return (self.layers(x) + self.shortcut(x)).relu()


def resnet18() -> nn.Module:
    """Return ResNet-18 for images of 32 x 32 pixels."""
    widths = 64, 64, 64, 128, 128, 256, 256, 512, 512
    stem = nn.Conv2d(3, 64, 3, 1, 1, bias=False), nn.BatchNorm2d(64), nn.ReLU()
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10)
    return nn.Sequential(*stem, *map(Residual, widths, widths[1:]), *head)


class Attention(nn.Module):
    """A block of a language model as users write it, for which fedsim has no shortcuts."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.out = nn.Linear(width, width)
        hidden = nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        self.dense = nn.Sequential(nn.LayerNorm(width), *hidden, nn.Dropout(0.1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the block's outputs for `x [sequences, length, width]`."""
        b, t, d = x.shape
        q, k, v = self.qkv(x).view(b, t, 3, 4, d // 4).permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(b, t, d))
        return x + self.dense(x)


def own_gpt() -> fedsim.Network:
    """Return the problem of a small language model with dropout."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(65, 128), *(Attention(128) for _ in range(4)), nn.Linear(128, 65))
    tokens = torch.randint(65, (4000, 129))
    return fedsim.Network(model, (tokens[:, :-1], tokens[:, 1:]))


def private_cnn() -> nn.Module:
    """Return the usual small network of private training on MNIST."""
    first = nn.Conv2d(1, 16, 8, 2, 2), nn.Tanh(), nn.MaxPool2d(2, 1)
    second = nn.Conv2d(16, 32, 4, 2), nn.Tanh(), nn.MaxPool2d(2, 1)
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(512, 32), nn.Tanh(), nn.Linear(32, 10))


def on_ring(n: int, kind: str, batch: int, **keys: Any) -> dict[str, Any]:
    """Return the sections of a method on a ring."""
    algorithm = {"kind": kind, "batch": {"size": batch, "kind": "epoch"}, **keys}
    return {"topology": {"kind": "ring", "n": n}, "algorithm": algorithm}


def with_server(n: int, kind: str, **keys: Any) -> dict[str, Any]:
    """Return the sections of a method with a server."""
    return {"topology": {"kind": "server", "n": n}, "algorithm": {"kind": kind, **keys}}


def loop(model: Callable[[], nn.Module], steps: int, batch: int, shape: tuple[int, ...] = COLOUR) -> dict[str, Any]:
    """Return the rival that only computes the gradients of a round."""
    return {"torch loop": lambda: gpu_rivals.torch_loop(model(), steps, images(batch, shape))}


SGD = {"eta": 0.05, "optimiser": {"kind": "sgd", "momentum": 0.9, "nesterov": True, "weight_decay": 1e-4}}
PRIVACY = {"privacy": {"epsilon": 3.0, "delta": 1e-5, "secure_noise": False}}
L1 = {"kind": "l1", "weight": 5e-5}
resnet20 = partial(built_in, "resnet", augment="crop_and_flip")
fixup = partial(built_in, "residual_cnn", arguments={"widths": [16, 32, 64], "depth": 3}, augment="crop_and_flip")
lenet = partial(built_in, "lenet5", shape=GREY)
FIXUP_LOOP = loop(lambda: ResidualCNN(3072, 10, (16, 32, 64), 3), 5, 64)
LENET_LOOP = loop(lambda: LeNet5(784, 10), 5, 8, GREY)


def compressed(ratio: float, gamma: float) -> dict[str, Any]:
    """Return the keys of CDProxSGT with top-k for each tensor."""
    return {"gamma_x": gamma, "gamma_y": gamma, "compress": {"kind": "top_k", "ratio": ratio, "scope": "tensor"}}


def private() -> fedsim.Network:
    """Return the problem of the private workloads."""
    records = images(20_000, GREY)
    return fedsim.Network(private_cnn(), records)


EXPERTS = {"moe_num_experts": 64, "moe_top_k": 6, "moe_layers": 4, "d_model": 256, "d_dense": 512, "d_expert": 128}
MOE = Workload(
    lambda: {"kind": "byte_language", "sequence": 256, **EXPERTS},
    with_server(8, "moe_training", sequences=16),
    rounds=10,
    metric="train_loss",
)
WORKLOADS = {
    "resnet20-16": Workload(
        resnet20,
        on_ring(16, "decentralized_sgd", 32, **SGD),
        20,
        loop(lambda: ResNet(3072, 10), 16, 32) | {"JAX": gpu_rivals.resnet20_in_jax},
    ),
    "dproxsgt-cifar": Workload(
        partial(fixup, composite=L1), on_ring(5, "dproxsgt", 64, eta=0.02, clip=10), 20, FIXUP_LOOP
    ),
    "cdproxsgt-cifar": Workload(
        fixup, on_ring(5, "cdproxsgt", 64, eta=0.02, clip=10, **compressed(0.4, 0.8)), 20, FIXUP_LOOP
    ),
    "pfl-cifar": Workload(
        partial(built_in, "simple_cnn", 20_000, weights="uniform"),
        with_server(
            400, "fedavg", epochs=1, batch={"size": 10}, optimiser={"kind": "sgd", "step": 0.1}, participants=50
        ),
        5,
        loop(lambda: SimpleCNN(3072, 10), 250, 10),
    ),
    "own-gpt-16": Workload(own_gpt, on_ring(16, "decentralized_sgd", 12, eta=1e-3, optimiser={"kind": "adamw"}), 10),
    "dproxsgt-lenet": Workload(
        partial(lenet, composite=L1), on_ring(5, "dproxsgt", 8, eta=0.01, clip=10), 100, LENET_LOOP
    ),
    "cdproxsgt-lenet": Workload(
        lenet, on_ring(5, "cdproxsgt", 8, eta=0.01, clip=10, **compressed(0.3, 0.5)), 50, LENET_LOOP
    ),
    "lenet-100": Workload(
        lenet, on_ring(100, "decentralized_sgd", 32, **SGD), 30, loop(lambda: LeNet5(784, 10), 100, 32, GREY)
    ),
    "resnet18-16": Workload(
        lambda: fedsim.Network(resnet18(), images(10_000, COLOUR), augment="crop_and_flip"),
        on_ring(16, "decentralized_sgd", 128, **SGD),
        5,
        loop(resnet18, 16, 128),
    ),
    "a2cid2-resnet20": Workload(partial(resnet20, local=["BatchNorm2d"]), on_ring(16, "a2cid2", 32, step=0.05), 10),
    "dp_gd-cnn": Workload(
        private,
        with_server(10, "dp_gd", eta=0.5, clip_grad=1.0) | PRIVACY,
        8,
        {"Opacus": lambda: gpu_rivals.in_opacus(private_cnn(), images(20_000, GREY))},
    ),
    "diff2-cnn": Workload(
        private, with_server(10, "diff2_gd", eta=0.5, restart_period=4, clip_grad=1.0, clip_diff=0.3) | PRIVACY, 8
    ),
    "moe-64": MOE,
    "moe-64-observed": MOE._replace(rounds=1, metric="val_loss"),
}
