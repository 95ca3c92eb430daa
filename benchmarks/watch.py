"""The time that lanes take in each round to watch all that a step reaches: `python -m benchmarks.watch`.

This is work of Python, so it needs no GPU. The aim is 0.2 ms.
"""

from __future__ import annotations

import timeit
from argparse import Namespace
from pathlib import Path
from typing import Any

import torch
from torch import nn

import fedsim
from benchmarks.gpu_workloads import COLOUR, Residual, images
from fedsim.problems.models.resnet import ResNet
from fedsim.problems.networks.lanes import Watch

args = Namespace(smoothing=0.1)


def smoothed(model: nn.Module, batch: Any) -> torch.Tensor:
    """Return a loss that reads a setting."""
    return nn.functional.cross_entropy(model(batch[0]), batch[1], label_smoothing=args.smoothing)


def own_resnet() -> fedsim.Network:
    """Return ResNet-20 as a user writes it, so that its classes and their variables are watched, too."""
    widths = 16, 16, 16, 16, 32, 32, 32, 64, 64, 64
    stem = nn.Conv2d(3, 16, 3, 1, 1, bias=False), nn.BatchNorm2d(16), nn.ReLU()
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)
    model = nn.Sequential(*stem, *map(Residual, widths, widths[1:]), *head)
    return fedsim.Network(model, images(8, COLOUR), step=smoothed)


def bert() -> fedsim.Network:
    """Return a classifier of transformers with four layers."""
    from transformers import BertConfig, BertForSequenceClassification

    sizes: dict[str, Any] = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 4, "vocab_size": 64}
    model = BertForSequenceClassification(BertConfig(num_hidden_layers=4, **sizes))
    texts = [{"input_ids": tokens, "labels": tokens[0] % 2} for tokens in torch.randint(64, (8, 8))]
    return fedsim.Network(model, texts, step=lambda model, batch: model(**batch).loss)


def main() -> None:
    """Print the table."""
    networks = {
        "built-in ResNet-20": fedsim.Network(ResNet(3072, 10), images(8, COLOUR)),
        "a user's ResNet-20 and step": own_resnet(),
        "BERT with 4 layers": bert(),
    }
    print("| network | ms in a round |\n|---|--:|")
    for name, network in networks.items():
        problem: Any = network.problem(2, 0, Path())
        watch = Watch(problem._gradient_engine)
        assert watch.obstacle() is None
        seconds = min(timeit.repeat(lambda watch=watch: watch.obstacle() or watch.take_moved(), number=10, repeat=100))
        print(f"| {name} | {100 * seconds:.3f} |")


if __name__ == "__main__":
    main()
