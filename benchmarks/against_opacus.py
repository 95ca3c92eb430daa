"""Clipped gradients of networks, against Opacus: `python -m benchmarks.against_opacus [--memory] [MODEL ...]`.

It needs `pip install opacus`. A round of fedsim has two clients with 128 records each. Opacus takes a step on each of
these two batches, and its faster mode counts. With `--memory`, new processes measure by how much a round raises their
peak memory, also with 16 times the records. That needs Linux with glibc.
"""

import argparse
import copy
import ctypes
import math
import multiprocessing
import tempfile
import warnings
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import fedsim
from benchmarks.in_turn import fastest

RECORDS, ROUNDS = 256, 6
MODES = "hooks", "ghost"
DP_GD = {"kind": "dp_gd", "eta": 0.01, "clip_grad": 1}
# All rounds after the first one clip differences.
DIFF2 = {**DP_GD, "kind": "diff2_gd", "restart_period": 1000, "clip_diff": 3}


class Text(nn.Module):
    def __init__(self, words: int, width: int, body: nn.Module) -> None:
        super().__init__()
        self.embedding = nn.Embedding(words, width)
        self.body = body
        self.head = nn.Linear(width, 10)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.head(self.body(self.embedding(tokens)).mean(1))


class Lora(nn.Module):
    """A small BERT with adapters, which has no proof."""

    def __init__(self) -> None:
        super().__init__()
        transformers, peft = import_module("transformers"), import_module("peft")
        sizes = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4, "intermediate_size": 128}
        dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
        config = transformers.BertConfig(vocab_size=2000, num_labels=10, **sizes, **dropout)
        adapters = peft.LoraConfig(r=8, target_modules=["query", "value"])
        self.bert = peft.get_peft_model(transformers.BertForSequenceClassification(config), adapters)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.bert(input_ids=tokens).logits


def block(inputs: int, outputs: int, kernel: int = 3) -> list[nn.Module]:
    convolution = nn.Conv2d(inputs, outputs, kernel, padding=kernel // 2)
    return [convolution, nn.GroupNorm(4, outputs), nn.ReLU(), nn.AvgPool2d(2)]


def head(inputs: int, hidden: int, activation: nn.Module) -> list[nn.Module]:
    return [nn.Linear(inputs, hidden), activation, nn.Linear(hidden, 10)]


MODELS: dict[str, Callable[[int], tuple[nn.Module, torch.Tensor]]] = {
    "relu": lambda n: (nn.Sequential(*head(784, 128, nn.ReLU())), torch.randn(n, 784)),
    "layer-norm": lambda n: (
        nn.Sequential(nn.Linear(200, 256), nn.LayerNorm(256), nn.GELU(), *head(256, 256, nn.GELU())),
        torch.randn(n, 200),
    ),
    "group-norm": lambda n: (
        nn.Sequential(*block(3, 16), *block(16, 32), nn.Flatten(), *head(2048, 128, nn.ReLU())),
        torch.randn(n, 3, 32, 32),
    ),
    "large-cnn": lambda n: (
        nn.Sequential(*block(3, 16, 5), *block(16, 32, 5), *block(32, 32, 5), nn.Flatten(), nn.Linear(2048, 10)),
        torch.randn(n, 3, 64, 64),
    ),
    "embedding": lambda n: (Text(10_000, 32, nn.Identity()), torch.randint(10_000, (n, 64))),
    "transformer": lambda n: (
        Text(2000, 64, nn.TransformerEncoderLayer(64, 4, 128, dropout=0, batch_first=True)),
        torch.randint(2000, (n, 32)),
    ),
    "lora": lambda n: (Lora(), torch.randint(2000, (n, 32))),
}


def task(name: str, n_records: int) -> tuple[nn.Module, TensorDataset]:
    warnings.simplefilter("ignore")
    torch.manual_seed(0)
    model, inputs = MODELS[name](n_records)
    return model, TensorDataset(inputs, torch.randint(10, (n_records,)))


def sections(model: nn.Module, data: TensorDataset, algorithm: dict[str, Any]) -> dict[str, Any]:
    return {
        "topology": {"kind": "server", "n": 2},
        "problem": fedsim.Network(model, data),
        "algorithm": algorithm,
        "privacy": {"epsilon": 3, "delta": 1e-5},
    }


def opacus_round(model: nn.Module, data: TensorDataset, mode: str) -> Callable[[], None]:
    model = import_module("opacus.validators").ModuleValidator.fix(copy.deepcopy(model))
    engine = import_module("opacus").PrivacyEngine()
    model, optimiser, *rest = engine.make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), 0.01),
        criterion=nn.CrossEntropyLoss(),
        data_loader=DataLoader(data, len(data) // 2),
        noise_multiplier=1,
        max_grad_norm=1,
        poisson_sampling=False,
        grad_sample_mode=mode,
    )
    loss = rest[0] if mode == "ghost" else nn.CrossEntropyLoss()

    def steps() -> None:
        for inputs, labels in zip(*(tensor.split(len(data) // 2) for tensor in data.tensors), strict=True):
            optimiser.zero_grad()
            loss(model(inputs), labels).backward()
            optimiser.step()

    return steps


def times(name: str, n_records: int) -> str:
    model, data = task(name, n_records)
    scripts = [opacus_round(model, data, mode) for mode in MODES]
    rounds = 1 if name == "large-cnn" else ROUNDS  # One of its rounds takes a second.
    ours, *theirs = fastest(scripts, rounds, **sections(model, data, DP_GD))
    [differences] = fastest([], rounds, **sections(model, data, DIFF2))
    fedsim_us, hooks_us, ghost_us = (1e3 * milliseconds / n_records for milliseconds in (ours, *theirs))
    return (
        f"fedsim {fedsim_us:.0f}, hooks {hooks_us:.0f}, ghost {ghost_us:.0f} microseconds for each record;"
        f" ratio {ours / min(theirs):.2f}; DIFF2 / dp_gd {differences / ours:.2f}"
    )


def added_megabytes(name: str, n_records: int, method: str | dict[str, Any]) -> float:
    """Return the peak memory of a second round, minus the memory before it. `method` may be a mode of Opacus."""
    model, data = task(name, n_records)
    start = added = math.nan

    def peak() -> float:
        return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1e3

    def after_round(*_: object) -> None:
        nonlocal start, added
        added = peak() - start
        ctypes.CDLL(None).malloc_trim(0)
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        start = peak()

    if isinstance(method, str):
        steps = opacus_round(model, data, method)
        for _ in range(2):
            steps()
            after_round()
        return added
    with tempfile.TemporaryDirectory() as folder:
        run = {**sections(model, data, method), "schedule": {"horizon": 2}, "record": {"metrics": ["consensus"]}}
        fedsim.run(folder=f"{folder}/run", progress=after_round, **run)
    return added


def memory(name: str, n_records: int) -> str:
    cases = {
        "ghost": (n_records, "ghost"),
        "dp_gd": (n_records, DP_GD),
        "DIFF2": (n_records, DIFF2),
        "with 16 times the records": (16 * n_records, DIFF2),
    }
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:
        added = {label: pool.submit(added_megabytes, name, *case).result() for label, case in cases.items()}
    return ", ".join(f"{label} {megabytes:.0f} MB" for label, megabytes in added.items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*", default=list(MODELS), help=", ".join(MODELS))
    parser.add_argument("--memory", action="store_true")
    parser.add_argument("--records", type=int, default=RECORDS, help="of both clients together")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    measure = memory if arguments.memory else times
    for name in arguments.models:
        print(f"{name}: {measure(name, arguments.records)}", flush=True)


if __name__ == "__main__":
    main()
