"""Formulas whose gradient is cut, or whose tiles differ from plain calls."""

import math

import numpy as np
import pytest
import torch
from support.runs import prepared_run

import fedsim
from fedsim import Formula
from fedsim.invariants.formulas import IS_SLOWER, notes_on_formulas
from fedsim.runtime.formula_checks import COMPARED_NODES, refuse_cut_gradient

CENTRES = torch.arange(12.0, dtype=torch.float64).view(6, 2)
NIDS = {"kind": "nids", "eta": 0.05}


def scenario_of(value, n=6, algorithm=NIDS, **keys):
    sections = {"topology": {"kind": "ring", "n": n}, "algorithm": algorithm, "schedule": {"horizon": 200}}
    return sections | {"problem": Formula(value, n, {"x": 2}, **keys), "record": {"every": 100}}


def notes_on(value, n=6, **keys):
    return notes_on_formulas(prepared_run(scenario_of(value, n, **keys)).problem)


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
        (lambda x: 1e-3 * math.exp(x[0]) if x[0] > 0 else x[0], "float() or math"),
        (lambda x: torch.tensor([[x[0] + x[1], 1.0]]).sum(), "torch.tensor([...])"),
        (lambda x: torch.as_tensor(data=[x[0], x[1]]).sum(), "torch.as_tensor([...])"),
        (lambda x: x.new_tensor([x[0]]).sum(), ".new_tensor()"),
        (lambda x: math.exp(x[0].detach()), None),
        (lambda x: float(CENTRES[1, 0]) * x.new_tensor([2.0]).sum(), None),
        (lambda x: torch.as_tensor(x, dtype=torch.float32).sum() + torch.as_tensor(x).sum(), None),
        (lambda x: x[0] if x[1] > 0 else -x[0], None),
        (lambda x: Exponential.apply(x[0]), None),
        (lambda x: x[0] * math.copysign(1, x[0]) + (x[0] - math.floor(x[0])) ** 2, None),
        (lambda x: x[int(np.argmax(x.tolist()))], None),
        (lambda x: 1e9 + x.float().exp().sum() * (x[0].item() < 9), None),
        (lambda x: torch.sin(3000 * x[0]) * (x[0].item() < 9), None),
        (lambda x: torch.exp(x[0] - x.max().item()) * math.exp(x.max().item()), None),
        (lambda x: x[0] * x.detach().norm() * (x[0].item() < 9), None),
        (lambda x: math.exp(x[0]) * (1 + x[0] - x[0].detach()), None),
    ],
)
def test_an_error_names_the_conversion_that_cuts_a_gradient(term, name):
    """Constants, branches, intended cuts and an own backward pass get neither an error nor a note."""
    if name is None:
        assert not notes_on(lambda node, x: x @ x + term(x))
        return
    with pytest.raises(fedsim.InputError, match="gradient lacks a term") as caught:
        notes_on(lambda node, x: x @ x + term(x))
    assert name in str(caught.value)


def test_a_study_checks_the_start_of_its_formula_once(tmp_path, monkeypatch):
    checks = []
    monkeypatch.setattr("fedsim.runtime.build.refuse_cut_gradient", lambda *arguments: checks.append(arguments))
    fedsim.sweep(scenario_of(lambda node, x: x @ x), seeds=2, folder=tmp_path)
    assert len(checks) == 1


def test_an_inner_function_is_checked_too():
    """A bilevel problem differentiates both of its formulas."""
    inner = Formula(lambda node, x: x[0] * float(x[1]), 6, {"x": 2})
    bilevel = scenario_of(lambda node, x: x @ x, functions={"inner": inner})
    outer = prepared_run(scenario_of(lambda node, x: x @ x))
    with pytest.raises(fedsim.InputError, match="float"):
        refuse_cut_gradient(bilevel["problem"], outer.layout)


@pytest.mark.filterwarnings("ignore:Converting a tensor")
def test_the_final_models_are_checked_too(tmp_path):
    """One node has a cut far from the start. A kink at the final model is no cut, and values need no gradient."""

    def far(node, x):
        return (x - 3).square().sum() + (math.exp(x[0]) if node == 3 and x[0] > 2 else 0)

    with pytest.raises(fedsim.InputError, match="near the final model, the formula's gradient lacks a term"):
        fedsim.run(scenario_of(far, n=20), folder=tmp_path / "far")
    kink = scenario_of(lambda node, x: x @ x + (x[0] if x[0].item() > 0 else 0))
    assert fedsim.run(kink, folder=tmp_path / "kink").outcome == "finished"
    assert not notes_on(lambda node, x: x @ x + math.exp(x[0]), algorithm={"kind": "fedzo_gossip"})


@pytest.mark.parametrize(
    ("factor", "differs"),
    [
        (lambda node: 2**-node, True),
        (lambda node: {4: 3.0}.get(node, 1.0), True),
        (lambda node: (node + 1) / 3, False),
    ],
)
def test_a_vectorised_formula_has_the_minimiser_of_its_plain_calls(factor, differs, tmp_path):
    """A note says if the run needs these. The precision of float32 is no difference."""
    scenario = scenario_of(lambda node, x: factor(node) * (x - CENTRES[node]) ** 2, records=[1, 2] * 3, vectorised=True)
    result = fedsim.run(scenario | {"algorithm": NIDS | {"eta": 0.2}, "schedule": {"horizon": 400}}, folder=tmp_path)
    weights = np.array([[factor(node) / (1 + node % 2), factor(node) / 2 * (node % 2)] for node in range(6)])
    assert result.model() == pytest.approx((weights * CENTRES.numpy()).sum(0) / weights.sum(0), abs=0.01)
    assert (IS_SLOWER in result.facts["notes"]) == differs


def test_the_comparison_reaches_its_last_node():
    """Its point is not 0, at which this factor would vanish. A plain call that raises refutes nothing."""
    last = COMPARED_NODES - 1
    assert notes_on(lambda node, x: {last: 2}.get(node, 1) * x @ x, last + 9, vectorised=True) == [IS_SLOWER]
    assert not notes_on(lambda node, x: node.double() * x @ x, vectorised=True)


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
