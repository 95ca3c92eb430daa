"""Values on minibatches, and the parts of a problem with and without a composite term."""

from pathlib import Path

import numpy as np
import pytest
import torch
from scipy.special import logsumexp

import fedsim
from fedsim.problems.build import OnArrays, client_names
from fedsim.problems.held_out import records_of

A = np.random.default_rng(0).normal(size=(20, 3))
B = np.arange(20) % 2
PARTS = [list(range(19, 7, -1)), list(range(8))]
L1 = {"composite": {"kind": "l1", "weight": 0.01}}
LOSSES = {
    "ridge": lambda x: (A @ x - B) ** 2 + 0.15 * x @ x,
    "logistic": lambda x: np.log1p(np.exp((1 - 2 * B) * (A @ x))) + 0.15 * x @ x,
    "nonconvex_logistic": lambda x: np.log1p(np.exp((1 - 2 * B) * (A @ x))) + 0.3 * (x**2 / (1 + x**2)).sum(),
    "multinomial": lambda x: logsumexp(A @ x.reshape(2, 3).T, 1) - (A * x.reshape(2, 3)[B]).sum(1) + 0.15 * x @ x,
}


def built(kind, **keys):
    penalty = {"penalty" if kind == "nonconvex_logistic" else "l2": 0.3}
    return OnArrays({"kind": kind, "data": (A, B), **penalty, **keys}).problem(2, 0, Path(), "samples")


@pytest.mark.parametrize("kind", LOSSES)
def test_linear_models_have_values_on_minibatches(kind):
    """A value is the weighted loss of the sampled records with the penalty, times the weight of the node."""
    problem = built(kind, partition=PARTS)
    points = np.random.default_rng(1).normal(size=(1, 2, problem.dim))
    batch = fedsim.Minibatch(np.array([[2, 5, 0]]), np.array([[0.25, 0.75, 0]]))
    expected = [1.2 * LOSSES[kind](x)[problem.parts[0][[2, 5]]] @ [0.25, 0.75] for x in points[0]]
    assert problem.sampled_values(torch.tensor(points), np.arange(1), batch)[0].tolist() == pytest.approx(expected)


@pytest.mark.parametrize("kind", [*LOSSES, pytest.param("module", marks=pytest.mark.slow)])
def test_a_term_changes_neither_notes_nor_records(kind):
    """Notes, clients and held-out records are the same with and without a composite term."""
    keys = {"partition": {"kind": "iid", "held_out": 0.2}} | ({"model": "softmax"} if kind == "module" else {})
    plain, with_term = (
        (problem.notes, client_names(problem), [list(own) for own in records_of(problem).data.own_tests])
        for problem in (built(kind, **keys), built(kind, **keys, **L1))
    )
    assert plain == with_term


class Averaging(fedsim.Problem):
    n, dim, records = 4, 2, np.zeros(4, np.int64)

    @classmethod
    def from_records(cls, data, parts):
        return cls()

    def loss(self, x, nodes):
        return x.square().sum(1).expand(len(nodes))

    def gradient(self, x, nodes, batch=None):
        return 2 * x / len(x)

    def prox(self, v, step):
        return v.clamp(min=0)


@pytest.mark.slow
def test_a_term_hides_nothing_of_a_custom_problem(tmp_path):
    """It must not replace the problem's own prox."""
    problem = {"kind": Averaging, "data": {"kind": "diabetes"}}
    sections = {"topology": {"kind": "ring", "n": 4}, "algorithm": {"kind": "dproxsgt", "eta": 0.1}}
    with pytest.raises(fedsim.InputError, match="would replace the methods prox and composite of Averaging"):
        fedsim.check(sections, problem=problem | L1, schedule={"horizon": 1})
    result = fedsim.run(sections, problem=problem, schedule={"horizon": 1}, folder=tmp_path)
    assert "engine.block" in " ".join(result.facts["notes"])


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [np.array, torch.tensor])
def test_a_black_box_may_return_an_array_of_one_number(wrap, tmp_path):
    """An array with one number counts as this number."""
    problem = {"kind": "function", "function": lambda x, node: wrap([[2.5]]), "dim": 2}
    sections = {"topology": {"kind": "server", "n": 2}, "schedule": {"horizon": 1}}
    assert fedsim.run(**sections, problem=problem, algorithm={"kind": "fedzo"}, folder=tmp_path).last("loss") == 2.5
