"""The computations of a block's oracle, and their costs, compared with closed forms."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim.api.algorithm import Sampling
from fedsim.columns import Counts
from fedsim.engine.feature_calls import FeatureCalls
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.streams import Streams
from fedsim.errors import RunError, Unsupported
from fedsim.problems.analytic.quadratic import Quadratic

CURVATURES = np.array([[1.0, 2.0, 3.0], [4.0, 5.0, 6.0], [7.0, 8.0, 9.0]])
CENTRES = np.array([[1.0, -1.0, 2.0], [0.5, 3.0, -2.0], [-4.0, 1.5, 0.25]])
POINTS = np.array([[0.3, -0.7, 1.1], [2.0, 0.4, -0.6], [-1.5, 0.9, 0.2]])
SIZES = [4, 6, 8]
BLOCKS = pytest.mark.parametrize("nodes", [[2], [2, 0], [1, 2, 0]], ids=str)


def oracle(problem, nodes):
    f = BlockOracle(problem, np.array(nodes), Streams(3), Counts())
    f.hooks = FeatureCalls()
    if problem.buffers:
        f.buffers = problem.initial_buffers.expand(len(nodes), -1)
    return f


def network(*layers):
    """Return a problem with three clients of different sizes."""
    torch.manual_seed(0)
    clients = [(torch.randn(size, 3).double(), torch.arange(size) % 2) for size in SIZES]
    model = nn.Sequential(*layers, nn.Linear(3, 2)).double()
    return fedsim.Network(model, clients=clients, shortcuts=False).problem(3, 0, Path())


def start(problem, rows):
    return problem.initial.expand(rows, -1).contiguous()


@BLOCKS
def test_hessian_products_and_proximal_points_of_a_quadratic(nodes):
    """A single row gets the same as several, and every node pays once."""
    f = oracle(Quadratic(CURVATURES, CENTRES), nodes)
    h, c, v = CURVATURES[nodes], CENTRES[nodes], POINTS[nodes]
    points = torch.from_numpy(v)
    np.testing.assert_allclose(f.hessian_product(0 * points, points), h * v)
    np.testing.assert_allclose(f.local_prox(points, 0.3), (v + 0.3 * h * c) / (1 + 0.3 * h))
    np.testing.assert_allclose(f.dual_gradient(points), c + v / h)
    assert (f.counts.hessian_products, f.counts.dual_gradients) == (len(nodes), 2 * len(nodes))


class Aligned(Quadratic):
    """A problem whose rounding depends on whether a row comes alone, which the oracle must avoid."""

    rows_alone = False

    def hessian_product(self, x, v, nodes, batch=None):
        self.rows = len(x)
        return super().hessian_product(x, v, nodes, batch)

    def local_prox(self, v, step, nodes):
        self.rows = len(v)
        return super().local_prox(v, step, nodes)


@pytest.mark.parametrize(("nodes", "rows"), [([1], 2), ([0, 1, 2], 3)])
def test_only_a_single_row_is_computed_twice(nodes, rows):
    """Larger blocks are passed on as they are."""
    f = oracle(Aligned(CURVATURES, CENTRES), nodes)
    points = torch.from_numpy(POINTS[nodes])
    f.hessian_product(points, points)
    assert f.problem.rows == rows
    f.local_prox(points, 0.3)
    assert f.problem.rows == rows


def test_the_place_of_a_point_is_the_number_of_better_ones():
    """Ties share a place, failures come last, and `best` limits the places."""
    f = oracle(Quadratic(CURVATURES, CENTRES), [0])
    f.hooks.query = (lambda *_: torch.tensor([[5.0, 1.0, torch.nan, 1.0, 3.0]]),)
    points = torch.zeros(1, 5, 3)
    assert f.rank(points).tolist() == [[3, 0, 4, 0, 2]]
    assert f.rank(points, best=2).tolist() == [[2, 0, 2, 0, 2]]


def test_a_game_has_no_values_and_an_unknown_function_is_named():
    """Both errors say what is possible instead."""
    game = fedsim.Formula(lambda i, x, y: (x * y).sum(), 2, {"x": 1, "y": 1}, maximised=["y"])
    with pytest.raises(Unsupported, match="asks for an equilibrium"):
        oracle(game, [0, 1]).query(torch.zeros(2, 1, 2))
    with pytest.raises(Unsupported, match="Its functions are: none"):
        oracle(game, [0, 1]).of("inner")


def test_features_enclose_the_computation_of_a_gradient():
    """A feature that slows a rank down sees the number of rows."""
    f = oracle(Quadratic(CURVATURES, CENTRES), [0, 2])
    seen = []
    f.hooks.computing = (lambda rows: seen.append(rows) or torch.no_grad(),)
    np.testing.assert_allclose(f.gradient(torch.from_numpy(POINTS[:2])), CURVATURES[::2] * (POINTS[:2] - CENTRES[::2]))
    assert seen == [2]


def test_further_passes_of_a_custom_loss_are_counted_and_timed():
    """Two more passes with a gradient and three without one cost whole multiples of a node's records."""

    def loss(model, inputs, labels, other):
        frozen = sum(model(inputs, at=other).sum(dim=1) for _ in range(3))
        return model.loss(model(inputs) + model(inputs) + model(inputs), labels) + frozen

    problem = network()
    f = oracle(problem, [0, 2])
    timed = []
    f.hooks.computed = (lambda nodes, passes, records: timed.append((passes, records.tolist())),)
    f.gradient(start(problem, 2), loss=loss, given=(start(problem, 1),))
    assert (f.counts.gradients, f.counts.samples, f.counts.forwards) == (6, 3 * 12, 3 * 12)
    assert timed == [(1, [4, 8]), (2, [8, 16]), (3, [12, 24])]


@pytest.mark.parametrize("is_padded", [False, True])
def test_the_loss_of_other_outputs_of_a_causal_model_is_the_mean_over_next_tokens(is_padded):
    """Records of different lengths count by their labels, as in the model's own loss."""

    def next_token_loss(logits, labels):
        return nn.functional.cross_entropy(logits[:, :-1].transpose(1, 2), labels[:, 1:])

    class Causal(nn.Embedding):
        def forward(self, tokens, labels=None):
            logits = super().forward(tokens)
            return {"logits": logits, "loss": None if labels is None else next_token_loss(logits, labels)}

    torch.manual_seed(0)
    model = Causal(7, 7).double()
    tokens = torch.arange(20).reshape(4, 5) ** 2 % 7
    labels = tokens.clone()
    if is_padded:
        labels[0, 2:] = labels[1, 4:] = -100
    problem = fedsim.Network(model, clients=[(tokens, labels)]).problem(1, 0, Path())
    sharpened = lambda model, inputs, labels: model.loss(2 * model(inputs), labels)
    gradient = oracle(problem, [0]).gradient(start(problem, 1), loss=sharpened)
    (expected,) = torch.autograd.grad(next_token_loss(2 * model(tokens)["logits"], labels), model.weight)
    torch.testing.assert_close(gradient[0], expected.ravel())


def test_given_tensors_have_one_row_for_each_node_or_one_for_all():
    """A statistic gets the row of its node. Other forms are errors."""
    problem = network()
    f = oracle(problem, [0, 2])
    x = start(problem, 2)
    both = lambda model, inputs, labels, own, common: len(inputs) * own + common
    given = torch.tensor([[2.0], [3.0]]), torch.tensor([[0.5]])
    assert f.statistic(both, x, given).tolist() == [[4 * 2 + 0.5], [8 * 3 + 0.5]]
    assert f.first(1).statistic(both, x[:1], given).tolist() == [[4 * 2 + 0.5]]
    for wrong in (torch.ones(2, 2), (torch.tensor(1.0),), ([1.0, 2.0],)):
        with pytest.raises(RunError, match="pass a tuple of tensors"):
            f.statistic(both, x, wrong)


def test_a_statistic_uses_the_running_statistics_of_a_whole_model():
    """Without them, it uses those of the node."""
    problem = network(nn.BatchNorm1d(3))
    f = oracle(problem, [1])
    x = start(problem, 1)
    outputs = lambda model, inputs, labels: model(inputs).sum(dim=0)
    assert torch.equal(f.statistic(outputs, x), f.statistic(outputs, torch.cat([x, f.buffers], dim=1)))
    assert not torch.equal(f.statistic(outputs, x), f.statistic(outputs, torch.cat([x, f.buffers + 1], dim=1)))


@pytest.mark.parametrize("batch", [None, Sampling(2)], ids=["all records", "minibatch"])
@pytest.mark.parametrize("has_dropout", [False, True])
def test_all_blocks_count_the_same_draws(has_dropout, batch):
    """A gradient takes one draw if it needs random numbers, whether or not a row of the block computes it."""
    problem = network(nn.Dropout(0.5)) if has_dropout else network()
    only_first = np.array([True, False, False])
    plain_loss = lambda model, inputs, labels: model.loss(model(inputs), labels)
    for nodes in ([0], [1]):
        f = oracle(problem, nodes)
        f.gradient(start(problem, 1), batch, rows=only_first)
        assert f.draws == (has_dropout or batch is not None)
        f.draws = 0
        f.gradient(start(problem, 1), batch, rows=only_first, loss=plain_loss)
        assert f.draws == 1


@pytest.mark.parametrize("loss", [None, lambda model, inputs, labels: model.loss(model(inputs), labels)])
@pytest.mark.parametrize(("mask", "n_computing"), [(None, 3), (np.array([True, False, True]), 2)])
def test_features_see_every_gradient_being_computed(loss, mask, n_computing):
    """`engine.slow` relies on this, also with a custom loss and with absent nodes."""
    problem = network()
    f = oracle(problem, [0, 1, 2])
    counts = []
    f.hooks.computing = (lambda count: nullcontext(counts.append(count)),)
    f.gradient(start(problem, 3), rows=mask, loss=loss)
    assert counts == [n_computing]


def test_offline_nodes_pay_for_no_local_problem():
    """Two of three nodes are available, and each solves two problems."""
    f = oracle(Quadratic(CURVATURES, CENTRES), [1, 2, 0])
    f.here = np.array([True, False, True])
    f.dual_gradient(torch.from_numpy(POINTS))
    f.local_prox(torch.from_numpy(POINTS), 0.3)
    assert f.counts.dual_gradients == 2 * 2


@pytest.mark.parametrize(("rows_alone", "n_computed"), [(False, 2), (True, 1)])
def test_a_single_row_is_doubled_unless_rows_are_computed_alone(rows_alone, n_computed, monkeypatch):
    """torch may round one row differently from several. A problem that takes one row at a time needs no second one."""
    problem = Quadratic(CURVATURES, CENTRES)
    problem.is_compiled = False
    problem.rows_alone = rows_alone
    gradient = Mock(wraps=problem.gradient)
    monkeypatch.setattr(problem, "gradient", gradient)
    f = oracle(problem, [2])
    np.testing.assert_allclose(f.gradient(torch.from_numpy(POINTS[2:])), CURVATURES[2:] * (POINTS[2:] - CENTRES[2:]))
    assert len(gradient.call_args.args[0]) == n_computed


def test_a_partial_pass_is_counted_exactly_and_timed_as_a_whole_one(monkeypatch):
    """The nodes have 4, 6 and 8 records. So 9 used records take 3 passes, 6 take one, and 0 take none."""
    problem = network()
    monkeypatch.setattr(problem, "statistic", lambda *_: (torch.zeros(3, 1), [9, 6, 0]))
    f = oracle(problem, [0, 1, 2])
    timed = []
    f.hooks.computed = (lambda nodes, passes, records: timed.append((nodes.tolist(), passes, records.tolist())),)
    f.statistic(None, start(problem, 3))
    assert f.counts == Counts(forwards=15)
    assert timed == [([1], 1, [6]), ([0], 3, [12])]


def test_only_available_nodes_in_the_mask_compute_and_pay():
    """Node 1 is unavailable, and node 0 is outside the mask of the gradient. Their rows are zero."""
    f = oracle(Quadratic(CURVATURES, CENTRES), [0, 1, 2])
    f.here = np.array([True, False, True])
    points = torch.from_numpy(POINTS)
    gradient = f.gradient(points, rows=np.array([False, True, True]))
    np.testing.assert_allclose(gradient, CURVATURES * (POINTS - CENTRES) * [[0], [0], [1]])
    np.testing.assert_allclose(f.hessian_product(points, points), CURVATURES * POINTS * [[1], [0], [1]])
    assert (f.counts.gradients, f.counts.hessian_products) == (1, 2)
