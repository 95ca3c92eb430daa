"""Objects and functions work in every section that accepts their kind."""

from dataclasses import dataclass

import numpy as np
import pytest

import fedsim
from fedsim.algorithms.nearest_neighbours import NearestNeighbours
from fedsim.algorithms.optimisers import SGD
from fedsim.algorithms.robust import Median
from fedsim.compression import Identity, TopK
from fedsim.data.partition import Iid

DATA = {"kind": "synthetic_regression", "samples": 8, "dim": 3}
RIDGE = {"kind": "ridge", "l2": 0.1, "data": DATA, "weights": "uniform"}
FEDAVG = {"kind": "fedavg", "epochs": 1, "optimiser": {"kind": "sgd", "step": 0.05}}
PLAIN = {"topology": {"kind": "complete", "n": 4}, "problem": RIDGE, "algorithm": FEDAVG, "schedule": {"horizon": 3}}
EF21 = {"kind": "ef21", "eta": 0.05}
DSGD = {"kind": "decentralized_sgd", "eta": 0.05}
MEDIAN = {"kind": "median"}


@dataclass(frozen=True)
class Whole(Identity):
    pass


@dataclass(frozen=True)
class Middle:
    def __call__(self, v, last):
        return v.quantile(0.5, dim=0)


def flip(honest, own, strength):
    return -own


CASES = {
    "compressor": ({"algorithm": EF21}, "algorithm.compress", TopK(ratio=0.5), {"kind": "top_k", "ratio": 0.5}),
    "custom compressor": ({"algorithm": EF21}, "algorithm.compress", Whole(), {"kind": "identity"}),
    "class": ({"algorithm": EF21}, "algorithm.compress", {"kind": Whole}, {"kind": "identity"}),
    "rule": ({}, "algorithm.robust", Median(), MEDIAN),
    "custom rule": ({}, "algorithm.robust", Middle(), MEDIAN),
    "function as a rule": ({}, "algorithm.robust", lambda v, last: v.quantile(0.5, dim=0), MEDIAN),
    "nested rule": (
        {},
        "algorithm.robust",
        NearestNeighbours(1, Middle()),
        {"kind": "nearest_neighbours", "bad": 1, "then": MEDIAN},
    ),
    "optimiser": ({}, "algorithm.server", SGD(step=0.5, momentum=0.9), {"kind": "sgd", "step": 0.5, "momentum": 0.9}),
    "batch": ({"algorithm": DSGD}, "algorithm.batch", fedsim.Sampling(2), {"size": 2}),
    "partition": ({}, "problem.partition", Iid(), {"kind": "iid"}),
    "attack": ({}, "adversary", {"nodes": [1], "kind": flip}, {"nodes": [1], "kind": "sign_flip"}),
    "mixing": ({"algorithm": DSGD}, "mixing.kind", lambda *_: np.full((4, 4), 0.25), "metropolis"),
}


@pytest.mark.parametrize("name", CASES)
def test_an_object_equals_its_section(name, tmp_path):
    """The run has the numbers of the same scenario as plain data."""
    sections, key, given, section = CASES[name]
    results = [
        fedsim.run(PLAIN | sections, overrides={key: value}, folder=tmp_path / str(place))
        for place, value in enumerate((given, section))
    ]
    np.testing.assert_allclose(*(result.metrics["loss"] for result in results), rtol=1e-12)


def test_another_process_explains_a_missing_object():
    """A folder has only the name of the object."""
    with pytest.raises(fedsim.InputError, match="was a Python object of a script"):
        fedsim.check(PLAIN, adversary={"nodes": [1], "kind": "script.object:flip_0123"})
