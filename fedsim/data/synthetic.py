"""Synthetic data. Each node samples its records from a separate random stream.

The column `node` contains the node of each record; the partition `{kind: node}` uses it. The records of a node depend
only on the seed and the node number, not on the number of nodes.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from annotated_types import Ge
from numpy.typing import NDArray

from fedsim.api.ranges import Count, Fraction, NonNegativeFloat, NonNegativeInt, Positive, Seed
from fedsim.data.draws import fill_with_normals, generator, generators
from fedsim.data.records import Task, features_with_room
from fedsim.data.source import LoadContext, Source
from fedsim.data.table import Data, checked
from fedsim.errors import InputError

Features = NDArray[np.float64]
Labels = NDArray[np.float64] | NDArray[np.int64]


@dataclass(frozen=True, kw_only=True)
class Synthetic(Source):
    """Base class of synthetic data with separate records for each node.

    Attributes:
        samples: number of records per node.
        dim: number of features per record.
        seed: random seed of the data (default: the seed of the scenario).
    """

    _is_public: ClassVar[bool] = True
    samples: Count = 100
    dim: Count = 10
    seed: Seed | None = None

    @abstractmethod
    def fill_features_and_draw_labels(self, a: Features, seed: int) -> Labels:
        """Sample the features `a [n, samples, dim]` in place, and return the labels `[n, samples]`.

        Each node uses its stream from `streams`.
        """

    def streams(self, n: int, seed: int) -> Iterator[tuple[int, np.random.Generator]]:
        """Yield each node and its random stream."""
        return enumerate(generators(seed, self.kind, range(n)))

    def shared(self, seed: int) -> np.random.Generator:
        """Return the random stream of the parameters that all nodes share."""
        return generator(seed, f"{self.kind} shared")

    @property
    def class_count(self) -> int:
        """Number of classes; 0 for regression."""
        return 0

    def read(self, around: LoadContext) -> Data:
        """Sample the records of all `around.n` nodes. A feature that happens to be constant is kept."""
        n = around.n
        if n is None:
            raise InputError(f"data.kind: {self.kind!r} creates records for every node. Give the number of nodes")
        seed = around.seed if self.seed is None else self.seed
        # A problem needs one flat array `[features | labels | a weight for each node | ...]`. `room` holds such an
        # array, and `features` is a view of its start, so that the problem need not copy the features.
        features, room = features_with_room(count=n * self.samples, dim=self.dim, n=n)
        labels = self.fill_features_and_draw_labels(features.reshape(n, self.samples, self.dim), seed)
        data = Data(
            features=features,
            labels=labels.ravel(),
            columns={"node": np.repeat(np.arange(n, dtype=np.int64), self.samples)},
            name=self.kind,
            task=_task_with(self.class_count),
            classes=tuple(map(str, range(self.class_count))),
            room=room,
            feature_names=tuple(f"a{j}" for j in range(self.dim)),
        )
        return checked(_as_array(data), constant="keep")


def _task_with(class_count: int) -> Task:
    """Return the task that has this number of classes."""
    if class_count < 2:
        return "regression"
    return "binary" if class_count == 2 else "multiclass"


def _products(a: NDArray[np.float64], w: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return `a_i w_i` of every node, for `a [n, samples, dim]` and `w [n, dim]`.

    The result is identical bit for bit to that of separate products.
    """
    return (a @ w[:, :, None])[:, :, 0]


@dataclass(frozen=True, kw_only=True)
class SyntheticRegression(Synthetic):
    """Linear regression with targets `c = <a, w + heterogeneity u_i> + noise e` and features `a ~ N(shift v_i, I)`.

    All nodes share `w`, and node i has its own `u_i` and `v_i`. All entries of `w, u_i, v_i, e` are standard normal.
    The two parameters `heterogeneity` and `shift` are a simple form of those of Synthetic(alpha, beta) in Li et al.
    2020 (FedProx), section 5.1.

    Attributes:
        noise: standard deviation of the noise in the targets.
        heterogeneity: difference between the local minimisers of the nodes (0: all nodes have the same linear model).
        shift: difference between the feature means of the nodes (0: all nodes have the same feature distribution).
    """

    kind: ClassVar[str] = "synthetic_regression"

    noise: NonNegativeFloat = 0.1
    heterogeneity: NonNegativeFloat = 0.0
    shift: NonNegativeFloat = 0.0

    def fill_features_and_draw_labels(self, a: Features, seed: int) -> Labels:
        """Fill the features `a [n, samples, dim]` in place, and return noisy linear targets `[n, samples]`."""
        node_vectors = np.empty((len(a), 2, self.dim))  # `u_i` and `v_i` of each node
        unit_noise = np.empty((len(a), self.samples))
        fill_with_normals(seed, self.kind, (node_vectors, a, unit_noise))
        weight_deviations = node_vectors[:, 0]
        feature_shifts = node_vectors[:, 1:]  # keeps an axis, which broadcasts over the samples
        common_weights = self.shared(seed).standard_normal(self.dim)
        node_weights = common_weights + self.heterogeneity * weight_deviations
        if self.shift:
            a += self.shift * feature_shifts
        return _products(a, node_weights) + self.noise * unit_noise


@dataclass(frozen=True, kw_only=True)
class SyntheticClassification(Synthetic):
    """Classification with labels from a softmax model, `P(label = c | a) ~ exp(<a, W_c + heterogeneity U_ic>)`.

    The features are `a ~ N(shift v_i, I)`. All nodes share `W`, and node i has its own `U_i` and `v_i`. All their
    entries are standard normal.

    Attributes:
        classes: number of classes.
        heterogeneity: difference between the label models of the nodes (0: all nodes have the same model).
        shift: difference between the feature means of the nodes (0: all nodes have the same feature distribution).
    """

    kind: ClassVar[str] = "synthetic_classification"

    classes: Annotated[int, Ge(2)] = 2
    heterogeneity: NonNegativeFloat = 0.0
    shift: NonNegativeFloat = 0.0

    @property
    def class_count(self) -> int:
        return self.classes

    def fill_features_and_draw_labels(self, a: Features, seed: int) -> Labels:
        """Fill `a [n, samples, dim]` with the sampled features, and return the labels `[n, samples]`."""
        n = len(a)
        # Each node has the deviation of its weights for every class, and then the shift of its features.
        node_vectors = np.empty((n, self.classes + 1, self.dim))
        noise = np.empty((n, self.samples, self.classes))
        for node, rng in self.streams(n, seed):
            rng.standard_normal(out=node_vectors[node])
            rng.standard_normal(out=a[node])
            noise[node] = rng.gumbel(size=noise.shape[1:])
        weight_deviations = node_vectors[:, :-1]  # `[n, classes, dim]`
        feature_shifts = node_vectors[:, -1:]  # `[n, 1, dim]`
        common_weights = self.shared(seed).standard_normal((self.classes, self.dim))
        node_weights = common_weights + self.heterogeneity * weight_deviations
        a += self.shift * feature_shifts
        # The class with the largest sum of its logit and Gumbel noise is a sample from the softmax.
        noisy_logits = a @ node_weights.transpose(0, 2, 1) + noise  # `[n, samples, classes]`
        return np.argmax(noisy_logits, axis=2)


@dataclass(frozen=True, kw_only=True)
class TeacherNetwork(Source):
    """Regression targets from a random neural network: `y = tanh(X W') a + 0.1 noise`, scaled to [0, 1].

    X, a and the noise are standard normal, and `W ~ N(0, 1/dim)` has the shape `[10, dim]`. The records form one table,
    which you can use with any partition.

    Attributes:
        records: total number of records.
        dim: number of features per record.
        seed: random seed of the data. It does not depend on the seed of the scenario.
    """

    _is_public: ClassVar[bool] = True
    kind: ClassVar[str] = "teacher_network"

    records: Annotated[int, Ge(2)] = 25_000
    dim: Count = 8
    seed: NonNegativeInt = 12345

    def read(self, around: LoadContext) -> Data:
        """Return normal inputs, with the noisy outputs of a random network as targets, scaled to [0, 1]."""
        n_hidden = 10
        noise_level = 0.1
        rng = np.random.default_rng(self.seed)
        x = rng.normal(size=(self.records, self.dim))
        hidden_weights = rng.normal(size=(n_hidden, self.dim)) / np.sqrt(self.dim)
        output_weights = rng.normal(size=n_hidden)
        y = np.tanh(x @ hidden_weights.T) @ output_weights + noise_level * rng.normal(size=self.records)
        y = (y - y.min()) / (y.max() - y.min())
        names = tuple(f"x{j}" for j in range(self.dim))
        data = Data(
            features=x, labels=y, columns={}, name=self.kind, task="regression", classes=(), feature_names=names
        )
        return checked(_as_array(data))


@dataclass(frozen=True, kw_only=True)
class DadaoRegression(Synthetic):
    """Linear regression as in the DADAO figures (Nabli & Oyallon, JMLR 26(207), 2025, section 5 and reference code).

    Every node has an independent linear model. The features are `N(0, 1)` and all informative, the coefficients are
    `Uniform(0, 100)`, and the targets have noise `N(0, noise^2)`. Then all targets of a node are multiplied by one
    factor `Uniform(0.01, 5)`. The distributions equal those of the authors, who use scikit-learn, but the sampled
    numbers differ.

    Attributes:
        noise: standard deviation of the noise in the targets.
    """

    kind: ClassVar[str] = "dadao_regression"

    noise: NonNegativeFloat = 10.0

    def fill_features_and_draw_labels(self, a: Features, seed: int) -> Labels:
        """Fill `a [n, samples, dim]` with the sampled features, and return the targets `[n, samples]`.

        Each node has its own linear model, and one random factor that scales all its targets. The ranges of both are
        those of the DADAO reference code.
        """
        n = len(a)
        noise = np.empty((n, self.samples))
        coefficients = np.empty((n, self.dim))
        factor = np.empty((n, 1))
        for node, rng in self.streams(n, seed):
            rng.standard_normal(out=a[node])
            coefficients[node] = rng.uniform(0.0, 100.0, self.dim)
            rng.standard_normal(out=noise[node])
            factor[node] = rng.uniform(0.01, 5.0)
        return (_products(a, coefficients) + self.noise * noise) * factor


@dataclass(frozen=True, kw_only=True)
class DadaoClassification(Synthetic):
    """Classification as in the DADAO reference code: each node has an independent mixture of Gaussians in two classes.

    Two features are informative. They have four clusters at the corners of a square with side `2 separation`, two
    clusters for each class, and each cluster has its own random linear map. The other features are `N(0, 1)`, and the
    order of the features is random. The method is that of `make_classification` in scikit-learn (Guyon 2003) with two
    classes and no redundant features, but the sampled numbers differ.

    Attributes:
        separation: half the distance between neighbouring cluster centres.
        flip: share of the labels that are replaced by random ones.
    """

    kind: ClassVar[str] = "dadao_classification"

    dim: Annotated[int, Ge(2)] = 10
    separation: Positive = 1.0
    flip: Fraction = 0.01

    @property
    def class_count(self) -> int:
        return 2

    def fill_features_and_draw_labels(self, a: Features, seed: int) -> Labels:
        """Fill `a [n, samples, dim]` with the sampled features, and return the labels `[n, samples]`."""
        labels = np.empty((len(a), self.samples), dtype=np.int64)
        for node, rng in self.streams(len(a), seed):
            a[node], labels[node] = self._draw_node_records(rng)
        return labels

    def _draw_node_records(self, rng: np.random.Generator) -> tuple[Features, NDArray[np.int64]]:
        """Return one node's features `[samples, dim]` and labels `[samples]`."""
        # Each of the four clusters has a centre at a corner of a square, and a random linear map of the plane.
        n_clusters = 4
        centres = self.separation * rng.permutation([[-1.0, -1.0], [-1.0, 1.0], [1.0, -1.0], [1.0, 1.0]])
        linear_maps = rng.uniform(-1.0, 1.0, (n_clusters, 2, 2))
        cluster_of_record = rng.permutation(np.arange(self.samples) % n_clusters)

        # The first two features of a record are mapped and shifted into its cluster. The others stay noise.
        a = rng.standard_normal((self.samples, self.dim))
        a[:, :2] = np.einsum("ni,nij->nj", a[:, :2], linear_maps[cluster_of_record]) + centres[cluster_of_record]

        # Clusters 0 and 2 form class 0, and clusters 1 and 3 form class 1.
        gets_random_label = rng.random(self.samples) < self.flip
        labels = np.where(gets_random_label, rng.integers(0, 2, self.samples), cluster_of_record % 2)
        feature_order = rng.permutation(self.dim)
        return a[:, feature_order], labels


@dataclass(frozen=True, kw_only=True)
class SyntheticLasso(Source):
    """Regression data without random numbers, to compare the results of different implementations digit by digit.

    Node i has eight records with six features, `a_r[c] = sin(1 + 7 i + 3 r + 2 c (r + 1)) / sqrt(2)`. The targets are
    `<a_r, t_i> + 0.1 cos(r + i) / sqrt(2)`. The sparse model `t_i` differs between nodes: it is 1.5 at c = 0 and 3,
    `0.5 i` at c = 1, and 0 elsewhere. With the factor `1/sqrt(2)`, the least-squares loss is `||A_i x - b_i||^2 / 16`.
    """

    _is_public: ClassVar[bool] = True
    kind: ClassVar[str] = "synthetic_lasso"

    def read(self, around: LoadContext) -> Data:
        """Return fixed regression records for `around.n` nodes.

        Sines and cosines replace random numbers, so that other implementations can compute the same data.
        """
        if around.n is None:
            raise InputError("data.kind: 'synthetic_lasso' makes records for every node and needs the number of nodes")
        records_per_node = 8
        dim = 6
        node, record, feature = np.ogrid[: around.n, :records_per_node, :dim]  # They broadcast to `[n, records, dim]`.
        a = np.sin(1.0 + 7 * node + 3 * record + 2 * feature * (record + 1))
        # Only the coefficient of feature 1 differs between nodes.
        common = np.where(feature % 3 == 0, 1.5, 0.0)
        coefficients = np.where(feature == 1, 0.5 * node, common)
        noise = 0.1 * np.cos(record + node).squeeze(axis=2)  # `[n, records]`
        b = (a * coefficients).sum(axis=2) + noise
        # Dividing by sqrt(2) turns the mean squared error of a node's 8 records into `||A x - b||^2 / 16`.
        data = Data(
            features=a.reshape(-1, dim) / np.sqrt(2.0),
            labels=b.ravel() / np.sqrt(2.0),
            columns={"node": np.repeat(np.arange(around.n, dtype=np.int64), records_per_node)},
            name=self.kind,
            task="regression",
            feature_names=tuple(f"a{j}" for j in range(dim)),
        )
        return checked(_as_array(data), constant="keep")


def _as_array(data: Data) -> Data:
    """Record that new rows are an array of the generated features."""
    return data.with_fitted(columns=dict.fromkeys(data.feature_names), array_shape=data.features.shape[1:])
