"""Networks on many small and unequal nodes."""

import tracemalloc

import numpy as np
import pytest
import torch
from torch import nn

from fedsim.data.record_lists import RecordLists
from fedsim.data.table import Data
from fedsim.problems.models.layers import Softplus
from fedsim.problems.networks import common_passes
from fedsim.problems.networks.module import ModuleProblem
from fedsim.problems.networks.row_gradients import RowGradients
from fedsim.problems.networks.rows_together import RowsTogether


def problem_of(sizes):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 3)).double()
    generator = np.random.default_rng(0)
    features = generator.normal(size=(sizes.sum(), 3))
    data = Data(features, features.argmax(1), {}, "many", "multiclass", ("a", "b", "c"), ())
    return model, ModuleProblem(model, data, RecordLists(generator.permutation(len(data)), sizes), "cross_entropy")


@pytest.mark.slow
def test_loss_and_accuracy_of_a_common_model_equal_those_of_torch(monkeypatch):
    """Both come from shared passes, in any order of the calls, and a new model gets new passes."""
    monkeypatch.setattr(common_passes, "MIN_RECORDS_PER_PASS", 64)
    monkeypatch.setattr(common_passes, "PASS_BYTES", 0)
    model, problem = problem_of(np.array([200, *range(1, 6)] * 20))
    inputs, labels = torch.from_numpy(problem.data.features), torch.from_numpy(problem.data.labels)
    for factor in (1, -2):
        x = factor * problem.initial[None]
        nn.utils.vector_to_parameters(x[0], model.parameters())
        outputs = model(inputs).detach()
        expected = [nn.functional.cross_entropy(outputs[part], labels[part]).item() for part in problem.parts]
        some = problem.loss(x, np.array([77, 6]))
        assert problem.metrics()["accuracy"](x) == (outputs.argmax(1) == labels).double().mean()
        losses = problem.loss(x, np.arange(problem.n))
        assert losses.tolist() == pytest.approx(expected, rel=1e-12)
        assert torch.equal(some, losses[[77, 6]])


def test_a_diverged_common_model_is_never_right():
    """The accuracy is 0 if the losses are nan, although `argmax` still predicts a class."""
    _, problem = problem_of(np.array([200, *range(1, 6)] * 20))
    assert problem.metrics()["accuracy"](torch.nan * problem.initial[None]) == 0


@pytest.mark.slow
def test_a_large_node_does_not_pad_all_others():
    """A table of 5,000 nodes with 5,000 places would take 200 MB."""
    problem_of(np.array([2, 2]))
    tracemalloc.start()
    problem_of(np.array([5000] + [1] * 5000))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 20e6


def test_lack_of_memory_is_no_failure_of_a_shortcut(monkeypatch):
    """If several rows do not fit, they are computed one by one. If a single one does not, the run reports this."""

    def exhausted(*_, **__):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(RowsTogether, "in_one_call", exhausted)
    assert "exceed the memory" in problem_of(np.array([4, 4]))[1].facts()["rows"]
    monkeypatch.setattr(RowGradients, "terms", exhausted)
    with pytest.raises(torch.OutOfMemoryError):
        problem_of(np.array([4, 4]))


@pytest.mark.slow
@pytest.mark.parametrize("largest", [256, 257, 1000])
def test_rows_of_similar_lengths_are_computed_together(largest):
    """Gradients and losses equal those of torch and of other blocks, and long padding is not computed."""
    torch.manual_seed(0)
    sizes = np.array([largest, 3, 32, 33, 125, 126, 250, 1, 64])
    model = nn.Sequential(nn.Linear(3, 4), Softplus(), nn.Linear(4, 3)).double()
    rng = np.random.default_rng(0)
    features = rng.normal(size=(sizes.sum(), 3))
    data = Data(features, features.argmax(1), {}, "unequal", "multiclass", ("a", "b", "c"), ())
    problem = ModuleProblem(model, data, RecordLists(rng.permutation(len(data)), sizes), "cross_entropy")
    x = problem.initial + torch.from_numpy(rng.normal(size=(len(sizes), problem.dim)))
    nodes = np.arange(len(sizes))

    engine, shapes = problem._gradient_engine._together, []
    vmapped = engine._vmapped_gradient
    engine._vmapped_gradient = lambda *arguments: shapes.append(arguments[-1].shape) or vmapped(*arguments)
    gradients, losses = problem.gradient(x, nodes), problem.loss(x, nodes)
    n_computed = sum(rows * width for rows, width in shapes)
    assert sizes.sum() <= n_computed <= (9 * 256 if largest == 256 else 2.5 * sizes.sum())

    for node, part in enumerate(problem.parts):
        nn.utils.vector_to_parameters(x[node], model.parameters())
        loss = nn.functional.cross_entropy(model(torch.from_numpy(features[part])), torch.from_numpy(data.labels[part]))
        expected = nn.utils.parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()]))
        torch.testing.assert_close(gradients[node], expected, rtol=1e-10, atol=1e-13)
        assert losses[node].item() == pytest.approx(loss.item(), rel=1e-12)
    for rows in ([1, 7], [0, 4], [5, 6, 8], [2, 3]):
        assert torch.equal(problem.gradient(x[rows], nodes[rows]), gradients[rows])
        assert torch.equal(problem.loss(x[rows], nodes[rows]), losses[rows])
