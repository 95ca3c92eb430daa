"""Networks for `fedsim doctor --gpu` whose runs must have one digest with and without lanes.

Some of them do what a CUDA graph would not repeat, so fedsim must leave them in the plain loop.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from fedsim.problems.network import Network
from fedsim.testing.device_cases import UNEQUAL, with_unused

SETTINGS = {"scale": 1.0}
_teachers: list[nn.Module] = []  # that of the latest problem
N_RECORDS = 80


class LaneCase(NamedTuple):
    """A function that creates the problem, and a part of the text in `run.json` on how its nodes were computed."""

    problem: Callable[[], Network]
    way: str = "side by side"


def change_settings(_name: str, now: float, *_: Any) -> None:
    """Be the hook of all cases, which changes a setting and replaces the weights of a teacher."""
    SETTINGS["scale"] = 1.0 if now < 6 else 0.5
    for weights in _teachers[0].parameters() if _teachers and now == 5 else ():
        weights.data = -weights.data


class Normed(nn.Module):
    """A convolution with batch norm and dropout. `change` gets the network and its hidden values."""

    def __init__(self, change: Callable[[Any, torch.Tensor], torch.Tensor] = lambda _, h: h) -> None:
        super().__init__()
        self.first = nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.ReLU())
        self.last = nn.Sequential(nn.Dropout(0.2), nn.Linear(8, 4))
        self.change = change
        self.calls = 0

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        """Return the scores of four classes."""
        hidden = self.first(images)
        return self.last((self.change(self, hidden) if self.training else hidden).mean((2, 3)))


class Recurrent(nn.Module):
    """Two layers of an LSTM, which read an image as a sequence."""

    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.layers = nn.LSTM(24, 8, 2, batch_first=True, dropout=dropout)
        self.last = nn.Sequential(nn.Dropout(0.2), nn.Linear(8, 4))

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        """Return the scores of four classes."""
        return self.last(self.layers(images.reshape(len(images), 8, 24))[0][:, -1])


class Flipped(torch.utils.data.TensorDataset):
    """Images that are mirrored at random when they are read."""

    def __getitem__(self, index: Any) -> tuple[torch.Tensor, ...]:
        image, label = super().__getitem__(index)
        return (image.flip(2) if torch.rand(()) < 0.5 else image), label


def of_images(make: Callable[[], nn.Module] = Normed, records: Any = None, **more: Any) -> Callable[[], Network]:
    """Return a factory of problems on random images. `records` is a class of Datasets, or None for tensors."""

    def problem() -> Network:
        torch.manual_seed(0)
        tensors = torch.randn(N_RECORDS, 3, 8, 8), torch.randint(4, (N_RECORDS,))
        return Network(make(), records(*tensors) if records else tensors, **more)

    return problem


def changed_by(change: Callable[[Any, torch.Tensor], torch.Tensor]) -> Callable[[], Network]:
    """Return a factory of problems whose network changes its hidden values in training."""
    return of_images(lambda: Normed(change))


def counting(network: Normed, hidden: torch.Tensor) -> torch.Tensor:
    """Divide by the number of the node's steps."""
    network.calls += 1
    return hidden / network.calls


def smoothed(model: nn.Module, batch: Any, settings: dict[str, float] | None = None) -> torch.Tensor:
    """Return the loss of a custom step."""
    scale = settings["scale"] if settings else 1.0
    return scale * nn.functional.cross_entropy(model(batch[0]), batch[1], label_smoothing=0.1)


def distillation() -> Network:
    """Return a problem whose step reads a frozen teacher."""
    torch.manual_seed(1)
    _teachers[:] = [teacher := nn.Linear(192, 4).requires_grad_(False)]

    def step(model: nn.Module, batch: Any) -> torch.Tensor:
        return nn.functional.mse_loss(model(batch[0]), teacher.to(batch[0].device)(batch[0].flatten(1)))

    return of_images(step=step)()


def packed() -> Network:
    """Return a problem whose batches keep the lengths of their sequences on the CPU."""

    def collate(records: list[Any]) -> Any:
        sequences, labels = zip(*sorted(records, key=lambda record: -len(record[0])), strict=True)
        return nn.utils.rnn.pack_sequence([*sequences]), torch.stack(labels)

    def step(model: nn.Module, batch: Any) -> torch.Tensor:
        return nn.functional.mse_loss(model(nn.utils.rnn.pad_packed_sequence(batch[0])[0].sum(0)), batch[1])

    torch.manual_seed(0)
    records = [(torch.randn({0: 1, 1: 3}.get(k % 10, 2), 3), torch.randn(1)) for k in range(N_RECORDS)]
    return Network(nn.Linear(3, 1), records, step=step, collate=collate)


def classifier() -> Network:
    """Return a problem with an attention mask, in a mapping of transformers. The first step changes the config."""
    from transformers import BatchEncoding, DistilBertConfig, DistilBertForSequenceClassification

    torch.manual_seed(0)
    sizes: dict[str, Any] = {"vocab_size": 64, "dim": 16, "hidden_dim": 16, "n_layers": 1, "n_heads": 2}
    texts = [
        {"input_ids": tokens, "attention_mask": (torch.arange(8) < 4 + tokens[1] % 4).long(), "labels": tokens[0] % 2}
        for tokens in torch.randint(64, (N_RECORDS, 8))
    ]
    return Network(
        DistilBertForSequenceClassification(DistilBertConfig(**sizes)),
        texts,
        step=lambda model, batch: model(**batch).loss,
        collate=lambda records: BatchEncoding(torch.utils.data.default_collate(records)),
    )


def language() -> Network:
    """Return a problem with a model of transformers, which reads a value from the GPU unless it is being recorded."""
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    sizes: dict[str, Any] = {"vocab_size": 64, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, use_cache=False, bos_token_id=0, eos_token_id=0))
    texts = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(64, (N_RECORDS, 8))]
    return Network(model, texts, step=lambda model, batch: model(**batch).loss)


ON_CPU = "random numbers of the CPU"
WAITS = "cannot be recorded"
LANE_CASES = {
    "lanes": LaneCase(of_images()),
    "lanes-unequal": LaneCase(of_images(augment="crop_and_flip", partition=UNEQUAL)),
    "lanes-unused": LaneCase(of_images(lambda: with_unused(Normed()))),
    "lanes-bfloat16": LaneCase(of_images(mixed_precision="bfloat16")),
    "lanes-dataset": LaneCase(of_images(records=Flipped)),
    "lanes-step": LaneCase(of_images(step=smoothed)),
    "lanes-lstm": LaneCase(of_images(lambda: Recurrent(0.0))),
    "lanes-teacher": LaneCase(distillation),
    "lanes-packed": LaneCase(packed),
    **(
        {"lanes-transformers": LaneCase(language), "lanes-mask": LaneCase(classifier)}
        if find_spec("transformers")
        else {}
    ),
    "loop-lstm-dropout": LaneCase(of_images(lambda: Recurrent(0.2)), "a recurrent layer has dropout"),
    "loop-counter": LaneCase(changed_by(counting), "changes model.calls"),
    "loop-setting": LaneCase(of_images(step=partial(smoothed, settings=SETTINGS)), "settings, which has changed"),
    "loop-python-draw": LaneCase(changed_by(lambda _, h: h * random.random()), ON_CPU),
    "loop-numpy-draw": LaneCase(changed_by(lambda _, h: h * float(np.random.beta(1, 1))), ON_CPU),  # noqa: NPY002
    "loop-torch-draw": LaneCase(changed_by(lambda _, h: 2 * h if torch.rand(()) < 0.5 else h), ON_CPU),
    "loop-branch": LaneCase(changed_by(lambda _, h: 2 * h if h.mean() > 0.4 else h), WAITS),
    "loop-mask": LaneCase(changed_by(lambda _, h: h + h[h > 1].mean()), WAITS),
    "loop-upload": LaneCase(changed_by(lambda _, h: h * torch.arange(6.0).to(h.device)), WAITS),
    "loop-copy": LaneCase(changed_by(lambda _, h: h * torch.arange(6.0).to(h.device, non_blocking=True)), WAITS),
}
