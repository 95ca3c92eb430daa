"""The notes on formulas whose gradient is cut, or whose tiles differ from plain calls."""

import math

import numpy as np
import pytest
import torch

from fedsim import Formula
from fedsim.invariants.formulas import COMPARED_NODES, notes_on_formulas

CENTRES = torch.arange(12.0, dtype=torch.float64).view(6, 2)


def notes_on(value, n=6, is_private=False, **keys):
    return notes_on_formulas(Formula(value, n, {"x": 2}, **keys), is_private)


class Exponential(torch.autograd.Function):
    @staticmethod
    def forward(ctx, z):
        ctx.result = math.exp(z)
        return z.new_tensor(ctx.result)

    @staticmethod
    def backward(ctx, slope):
        return slope * ctx.result


@pytest.mark.parametrize(
    ("term", "name"),
    [
        (lambda x: math.exp(x[0]), "float() or math"),
        (lambda x: x.norm().item(), ".item()"),
        (lambda x: sum(x.tolist()), ".tolist()"),
        (lambda x: np.asarray(x).sum(), "NumPy"),
        (lambda x: torch.tensor([[x[0] + x[1], 1.0]]).sum(), "torch.tensor([...])"),
        (lambda x: torch.as_tensor(data=[x[0], x[1]]).sum(), "torch.as_tensor([...])"),
        (lambda x: x.new_tensor([x[0]]).sum(), ".new_tensor()"),
        (lambda x: math.exp(x[0].detach()), None),
        (lambda x: float(CENTRES[1, 0]) * x.new_tensor([2.0]).sum(), None),
        (lambda x: torch.as_tensor(x, dtype=torch.float32).sum() + torch.as_tensor(x).sum(), None),
        (lambda x: x[0] if x[1] > 0 else -x[0], None),
        (lambda x: Exponential.apply(x[0]), None),
    ],
)
def test_a_note_names_the_conversion_that_cuts_a_gradient(term, name):
    """Constants, branches and an own backward pass get none. Each node is called once, as without the check."""
    called = []

    def value(node, x):
        result = x @ x + term(x)
        called.append(node)
        return result

    notes = notes_on(value)
    assert [name in note for note in notes] == ([True] if name else [])
    assert called == [*range(6)]


def test_an_inner_function_is_checked_too():
    """A bilevel problem differentiates both of its formulas."""
    inner = Formula(lambda node, x: x[0] * float(x[1]), 6, {"x": 2})
    assert "float()" in notes_on(lambda node, x: x @ x, functions={"inner": inner})[0]


@pytest.mark.parametrize(
    ("factor", "finding"),
    [
        (lambda node: 2**-node, "node 1 of the vectorised formula has the loss 0, but 0.5 in a plain call"),
        (lambda node: {4: 3.0}.get(node, 1.0), "node 4 of the vectorised formula has the loss 1, but 3 in"),
        (lambda node: ~(node == 0), "node 0 of the vectorised formula has the loss 0, but -2 in"),
        (lambda node: (node + 1) / 3, None),
        (lambda node: node.double(), None),
    ],
)
def test_a_note_has_the_first_node_whose_tile_differs_from_its_plain_call(factor, finding):
    """The precision of float32, and a plain call that raises, refute nothing."""
    notes = notes_on(lambda node, x: factor(node) * (x[0] / x[0]), vectorised=True)
    assert [finding in note for note in notes] == ([True] if finding else [])


def test_the_comparison_reaches_its_last_node_and_hides_private_values():
    """Its point is not 0, at which this factor would vanish."""
    last = COMPARED_NODES - 1
    (note,) = notes_on(lambda node, x: {last: 2}.get(node, 1) * x @ x, last + 9, is_private=True, vectorised=True)
    assert f"node {last} of the vectorised formula has another loss than in a plain call" in note


def test_the_comparison_ignores_padding_and_leaves_the_data_alone():
    """In a tile, `centres[node]` is a copy, to which a formula may write."""
    centres = CENTRES.clone()

    def value(node, x):
        residual = centres[node]
        residual -= x
        return residual**2

    assert not notes_on(value, records=2, vectorised=True)
    assert torch.equal(centres, CENTRES)
    assert not notes_on(lambda node, x: centres[0].expand(6, 2)[node].view(2).sub_(x).sum(), vectorised=True)
    assert torch.equal(centres, CENTRES)
    assert notes_on(lambda node, x: (x - centres[node]).mul_(2**-node).sum(), vectorised=True)
    assert not notes_on(lambda node, x: (CENTRES[node] - x) ** 2, records=[1, 2] * 3, vectorised=True)
