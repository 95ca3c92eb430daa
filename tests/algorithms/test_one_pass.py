"""The compiled elementwise formulas, against their plain forms in torch."""

import math

import pytest
import torch
from torch.autograd import forward_ad

from fedsim.algorithms.steps import clipped
from fedsim.api.one_pass import descended, gossip_step, soft, tracked

SPECIAL = [0.0, -0.0, 0.3, -0.3, 1 / 3, 1e-42, -5e-324, 3e38, 1.7e308, math.inf, -math.inf, math.nan]
FORMULAS = {
    "descended": (lambda a, b, c: descended(a, b, 0.3), lambda a, b, c: a - 0.3 * b),
    "tracked": (tracked, lambda a, b, c: a + b - c),
    "gossip_step": (lambda a, b, c: gossip_step(a, 0.3, b, c), lambda a, b, c: a + 0.3 * (b - c)),
    "soft": (
        lambda a, b, c: soft(a, 0.3),
        lambda a, b, c: torch.where(a.abs() <= 0.3, 0.0, a - 0.3 * a.sign()),
    ),
}
VIEWS = {
    "contiguous": lambda v: v,
    "transposed": lambda v: v.T,
    "every other column": lambda v: v[:, ::2],
    "one row for all": lambda v: v[-1:].expand(5, -1),
    "later rows": lambda v: v[3:],
    "no rows": lambda v: v[:0],
}
each_formula = pytest.mark.parametrize(("fused", "plain"), FORMULAS.values(), ids=FORMULAS)


def random_operands(dtype=torch.float64):
    return torch.randn(3, 40, 12, dtype=dtype, generator=torch.Generator().manual_seed(0))


def same_bits(a, b):
    """Return whether two tensors are equal in type, shape and bits. All kinds of nan count as one."""
    first, second = (v.masked_fill(v.isnan(), math.nan).numpy().tobytes() for v in (a, b))
    return (a.dtype, a.shape, first) == (b.dtype, b.shape, second)


@each_formula
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32])
def test_a_formula_has_the_bits_of_torch(fused, plain, dtype):
    """This holds for all combinations of special values and for any view, and the operands do not change."""
    special = torch.tensor(SPECIAL, dtype=torch.float64).to(dtype)
    combinations = torch.cartesian_prod(special, special, special).T.reshape(3, -1, 12)
    operands = torch.cat([combinations, random_operands(dtype)], dim=1)
    before = operands.clone()
    for name, view in VIEWS.items():
        assert same_bits(fused(*map(view, operands)), plain(*map(view, operands))), name
    assert same_bits(operands, before)


@pytest.mark.slow
@each_formula
def test_derivatives_pass_through_a_formula(fused, plain):
    """A kernel would drop the graph or the tangent, so torch computes under autograd."""
    operands = random_operands().requires_grad_()
    (gradient,), (expected,) = (torch.autograd.grad(f(*operands).square().sum(), operands) for f in (fused, plain))
    assert torch.equal(gradient, expected)
    of_transform = torch.func.grad(lambda v: fused(*v).square().sum())(operands.detach())
    assert torch.equal(of_transform, expected)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_a_threshold_keeps_tangents_and_batches():
    """A custom term may call it in forward mode, or under vmap."""
    v = random_operands()[0]
    with forward_ad.dual_level():
        tangent = forward_ad.unpack_dual(soft(forward_ad.make_dual(v, torch.ones_like(v)), 0.3)).tangent
    assert torch.equal(tangent, (v.abs() > 0.3).double())
    assert torch.equal(torch.vmap(lambda row: soft(row, 0.3))(v), soft(v, 0.3))


def test_unlike_operands_follow_the_rules_of_torch():
    """Shapes are broadcast, types are promoted, and a step may be a tensor."""
    a, b, c = random_operands()
    assert same_bits(tracked(a, b[:1], c), a + b[:1] - c)
    assert same_bits(tracked(a.float(), b, c), a.float() + b - c)
    assert same_bits(descended(a, b, c[:, :1]), a - c[:, :1] * b)


def test_clipping_scales_a_long_row_beside_nan():
    """The quick test for short rows overlooks none, wherever a row with nan is."""
    rows = torch.tensor([[math.nan, 0.0], [3.0, 4.0], [0.3, 0.4]], dtype=torch.float64)
    expected = torch.tensor([[math.nan, 0.0], [1.5, 2.0], [0.3, 0.4]], dtype=torch.float64)
    for order in ([0, 1, 2], [2, 0, 1], [1, 2, 0]):
        assert same_bits(clipped(rows[order], 2.5), expected[order])
    assert clipped(rows, 5.0) is rows
