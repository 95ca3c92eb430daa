"""Federated black-box attack: find a small change of an image that misleads the classifiers of many clients."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch

from fedsim.api.ranges import Count, NonNegativeFloat, NonNegativeInt, Share
from fedsim.data.draws import generator
from fedsim.data.record_lists import Parts
from fedsim.data.table import Data
from fedsim.errors import InputError
from fedsim.problems.black_boxes import tanh_network
from fedsim.problems.black_boxes.base import BlackBox
from fedsim.problems.parameters import OnRecords

KEPT_BYTES = 1 << 28  # Beyond this size, a process forgets the classifiers that it has not used for the longest time.
# Attacks on other images need the same classifiers. The key is everything that the training depends on.
_classifiers: dict[tuple[Any, ...], torch.Tensor] = {}


@dataclass(frozen=True)
class AttackParameters(OnRecords):
    """Black-box attack on an image. `f_i` is the margin of client i's classifier, which is negative if it errs.

    fedsim trains the classifier of each client before the run, on the records that `partition` assigns to the client.

    Attributes:
        epsilon: largest change of a pixel, as a share of the range of pixel values.
        image: index of the attacked image, from 0, among the images that the mean of the classifiers classifies
            correctly. By default it depends on the data seed, so that `data_seed: each` attacks a different image with
            every seed.
        hidden: widths of the hidden tanh layers of the classifiers.
        seed: seed for training the classifiers.
        noise: standard deviation of the noise in every queried value.
    """

    epsilon: Share = 0.3
    image: NonNegativeInt | None = None
    hidden: list[Count] = field(default_factory=lambda: [32])
    noise: NonNegativeFloat = 0.0
    seed: int = 0

    def from_records(self, data: Data, parts: Parts, seed: int) -> Attack:
        """Return the problem for the clients' parts of the data. By default, the data seed selects the image."""
        return Attack(self, data, parts, image=seed if self.image is None else self.image)


class Attack(BlackBox):
    """`f_i(x) = z_true - max_{c != true} z_c` of client i's classifier at `clip(image + epsilon (2 x - 1))`.

    x = 0.5 is the unchanged image. The attack succeeds if the mean of the margins is below 0.

    Reference: arXiv 2308.04077, section 6.2. There are two differences to the paper. fedsim uses small networks and
    images from an installed package. It starts from the unchanged image, and the paper from the lower end of the box
    (its 0). Success is defined by the mean margin, as in the authors' code.
    """

    kind = "attack"

    def __init__(self, p: AttackParameters, data: Data, parts: Parts, image: int) -> None:
        """Train a classifier for each client, and choose the image to attack.

        `p` has the settings, and `parts` the record numbers of each client. `image` is an index among the images that
        the clients classify correctly on average.
        """
        super().__init__(len(parts), data.features.shape[1], p.noise)
        if data.task == "regression":
            raise InputError(f"problem attack: data {data.name!r} has numbers as labels. Use images with classes")
        self._p = p
        self._layer_widths = (self.dim, *p.hidden, len(data.classes))
        self._lowest_pixel = float(data.features.min())
        self._highest_pixel = float(data.features.max())
        # The images are `[records, pixels]`, scaled to [0, 1].
        images = (data.features - self._lowest_pixel) / (self._highest_pixel - self._lowest_pixel)
        labels = np.asarray(data.labels, dtype=np.int64)
        self._models = [self._classifier(node, images[part], labels[part]) for node, part in enumerate(parts)]
        kept_bytes = sum(model.nbytes for model in _classifiers.values())
        while kept_bytes > KEPT_BYTES and len(_classifiers) > len(parts):
            kept_bytes -= _classifiers.pop(next(iter(_classifiers))).nbytes
        self._classes_by_client = [sorted({data.classes[c] for c in labels[part]}) for part in parts]

        image_tensor = torch.from_numpy(np.ascontiguousarray(images))
        self._record = self._choose_record(image_tensor, torch.from_numpy(labels), position=image)
        self._image_pixels = image_tensor[self._record].clone()  # A view would keep all images in memory.
        self._true_label = int(labels[self._record])

    def _classifier(self, node: int, pixels: np.ndarray, labels: np.ndarray) -> torch.Tensor:
        """Return a client's weights, and train them unless this process has done so."""
        records = hashlib.sha256(np.ascontiguousarray(pixels).data)
        records.update(labels.tobytes())
        key = self._p.seed, node, self._layer_widths, records.digest(), torch.get_num_threads()
        weights = _classifiers.pop(key, None)
        if weights is None:
            rng = generator(self._p.seed, "classifier", node)
            weights = tanh_network.trained(self._layer_widths, pixels, labels, rng, l2=1e-4, iterations=60)
        _classifiers[key] = weights
        return weights

    def _choose_record(self, images: torch.Tensor, true_labels: torch.Tensor, position: int) -> int:
        """Return the number of the record to attack, among those that the clients classify correctly on average.

        `position` is an index into a fixed random order of these records, and wraps around.
        """
        margins_by_client = torch.stack(
            [_margins(tanh_network.logits(model, self._layer_widths, images), true_labels) for model in self._models]
        )
        correct_records = np.flatnonzero(margins_by_client.mean(dim=0).numpy() > 0)
        if not len(correct_records):
            raise InputError(
                "problem attack: the clients' mean classifies no image correctly. Give each client more classes"
            )
        shuffled = generator(0, "attacked images").permutation(correct_records)
        return int(shuffled[position % len(shuffled)])

    def evaluate(self, points: torch.Tensor, node: int) -> torch.Tensor:
        """Return the margins `[count]` of a client's classifier on the changed images. A negative margin is an error.

        A point is in the unit cube: 0.5 keeps a pixel, and 0 and 1 move it by `-epsilon` and `+epsilon`.
        """
        changed = (self._image_pixels + self._p.epsilon * (2.0 * points - 1.0)).clamp(0.0, 1.0)
        outputs = tanh_network.logits(self._models[node], self._layer_widths, changed)
        return _margins(outputs, torch.full((len(points),), self._true_label))

    def metrics(self) -> dict[str, Callable[[torch.Tensor], float]]:
        """Return `success`, which is 1 if the mean margin is below 0."""
        return {"success": self._success}

    def _success(self, x: torch.Tensor) -> float:
        """Return 1.0 if the clients' mean margin at x is negative, and otherwise 0.0."""
        mean_margin = float(self.loss(x, np.arange(self.n)).mean())
        return float(mean_margin < 0.0)

    def facts(self) -> dict[str, Any]:
        """Return the attacked image, and the classes in the records of each client."""
        return {"record": self._record, "true_class": self._true_label, "classes": self._classes_by_client}


def _margins(outputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    """Return each record's score of the true class minus its best other score."""
    true_scores = outputs.gather(1, labels[:, None])[:, 0]
    other_scores = outputs.scatter(1, labels[:, None], float("-inf"))
    return true_scores - other_scores.amax(dim=1)
