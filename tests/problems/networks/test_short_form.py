"""The arguments without `step` keep their meaning, and a note names every conversion that the user's code sees."""

from collections import namedtuple
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from problems.networks.test_steps import X, Y, assert_same, mlp, run, step, trained
from torch import nn
from torch.nn import functional as F

import fedsim


def problem_of(model, records, **options):
    return fedsim.Network(model, clients=[records], test=records, **options).problem(1, 0, Path())


def score(problem, name="test_loss"):
    return problem.metrics()[name](problem.initial[None])


def notes_on_step(problem):
    return " ".join(note for note in problem.notes if "use step" in note)


@pytest.mark.parametrize(
    ("loss", "is_squeezed"),
    [(lambda out, y: (out - y).square().mean(), False), (lambda out, y: (out[:, 0] - y).square().mean(), True)],
)
def test_a_column_of_labels_keeps_its_axis_unless_the_loss_would_broadcast(loss, is_squeezed):
    """Both losses are the mean squared error."""
    problem = problem_of(mlp(1), (X, X[:, :1]), loss=loss)
    assert score(problem) == pytest.approx(F.mse_loss(mlp(1)(X), X[:, :1]).item())
    assert ("gets labels [N]" in notes_on_step(problem)) == is_squeezed


@pytest.mark.parametrize(
    ("outputs", "loss", "labels", "seen"),
    [
        (1, nn.MSELoss(), 10 * Y + 10, 10 * Y + 10),
        (1, None, 10.0 * Y + 10, 10 * Y + 10),
        (5, None, 2 * Y, 2 * Y),
        (3, None, Y + 1, Y),
        (3, None, Y - 1, Y),
        (1, nn.BCEWithLogitsLoss(), 2 * (Y > 0) - 1, Y > 0),
    ],
)
def test_whole_labels_of_a_frame_are_renumbered_only_if_they_exceed_the_outputs(outputs, loss, labels, seen):
    """A note says so, and the names of the classes are the original numbers."""
    frame = pd.DataFrame(X.numpy(), columns=list("abcd")).assign(y=labels.numpy())
    problem, scores = problem_of(mlp(outputs), frame, label="y", loss=loss), mlp(outputs)(X)
    expected = F.cross_entropy(scores, seen) if outputs > 1 else (loss or F.mse_loss)(scores[:, 0], seen.double())
    assert score(problem) == pytest.approx(expected.item())
    is_renumbered = bool((labels != seen).any())
    assert ("count as classes" in notes_on_step(problem)) == is_renumbered
    assert problem.facts()["classes"] == [str(label) for label in labels.unique().tolist()] * is_renumbered


class Heads(nn.Module):
    """As GoogLeNet, it returns a second head in training."""

    Outputs = namedtuple("Outputs", "logits aux_logits")

    def __init__(self):
        super().__init__()
        self.main, self.second = mlp(), mlp()

    def forward(self, x):
        return self.Outputs(self.main(x), self.second(2 * x)) if self.training else self.main(x)


def test_a_custom_loss_gets_the_whole_result_if_it_can_use_it(tmp_path):
    """Otherwise it gets the logits, with a note."""
    both = lambda out, y: sum(F.cross_entropy(one, y) for one in (out if isinstance(out, tuple) else [out]))
    result = run(tmp_path, fedsim.Network(Heads(), clients=[(X, Y)] * 2, loss=both))
    assert_same(result.model(), trained(Heads(), lambda m: both(m(X), Y)))
    assert "only its logits" in notes_on_step(problem_of(Heads(), (X, Y), loss=lambda out, y: F.cross_entropy(out, y)))


def test_a_penalty_is_not_taken_for_the_loss():
    """A number that does not depend on the labels cannot be the model's own loss."""

    class Penalised(nn.Linear):
        def forward(self, x, y=None):
            return super().forward(x), self.weight.square().sum()

    with pytest.raises(fedsim.InputError, match="compute the loss in step"):
        problem_of(Penalised(4, 3).double(), (X, Y))


@pytest.mark.parametrize("record", [0, 9])
def test_all_records_decide_whether_labels_are_shifted(record):
    """One input that differs from its label does not replace the loss of a causal model."""

    class Causal(nn.Embedding):
        def forward(self, tokens, labels=None):
            logits = super().forward(tokens)
            loss = None if labels is None else F.cross_entropy(logits[:, :-1].transpose(1, 2), labels[:, 1:])
            return SimpleNamespace(logits=logits, loss=loss)

    model, labels = Causal(7, 7), torch.arange(60).reshape(12, 5) ** 2 % 7
    tokens = labels.clone()
    tokens[record, 2] = (tokens[record, 2] + 1) % 7
    assert score(problem_of(model, (tokens, labels))) == pytest.approx(model(tokens, labels).loss.item())
    shifted = problem_of(model, (labels[:, :-1], labels[:, 1:]))
    assert score(shifted) == pytest.approx(model(labels, labels).loss.item())
    assert "next tokens already" in notes_on_step(shifted)


def test_named_inputs_keep_their_types():
    """Large numbers stay exact next to float16, and bytes get a note."""

    class Items(nn.Module):
        def __init__(self):
            super().__init__()
            self.items = nn.Embedding(6000, 3)

        def forward(self, size, item, flags):
            return self.items(item) * size[:, :1].float()

    model, inputs = Items(), {"size": X.half(), "item": 4100 + 3 * torch.arange(48), "flags": Y.byte()}
    problem = problem_of(model, (inputs, Y))
    assert score(problem) == pytest.approx(F.cross_entropy(model(**inputs), Y).item())
    assert "divided by 255" in notes_on_step(problem)


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), F.cross_entropy, lambda out, y: F.cross_entropy(out, y)])
def test_one_hot_labels_are_classes(loss, tmp_path):
    """The accuracy takes the largest output, and no threshold."""
    records = X, F.one_hot(Y).double()
    result = run(
        tmp_path, fedsim.Network(mlp(), records, test=records, loss=loss), record={"metrics": ["test_accuracy"]}
    )
    assert result.last("test_accuracy") == (result.model()(X).argmax(1) == Y).double().mean()


def test_a_sparse_buffer_and_unused_outputs_are_no_obstacle(tmp_path):
    """A graph network with ten outputs trains on three classes."""

    class Graph(nn.Linear):
        def forward(self, nodes):
            return (self.adjacency @ super().forward(X))[nodes]

    model, nodes = Graph(4, 10).double(), torch.arange(48)
    model.register_buffer("adjacency", (torch.eye(48) + torch.eye(48).roll(1, 0)).double().to_sparse())
    result = run(tmp_path, fedsim.Network(model, clients=[(nodes, Y)] * 2))
    torch.testing.assert_close(result.model().weight, trained(model, lambda m: F.cross_entropy(m(nodes), Y)).weight)


def test_a_loss_that_reaches_the_original_model_is_rejected():
    """Its gradient would go to the user's module, and not to the copy of a node."""

    class Global(nn.Linear):
        def forward(self, x):
            return super().forward(x) + Global.instance.bias

    model = Global.instance = Global(4, 3).double()
    with pytest.raises(fedsim.InputError, match="depends on your original module"):
        problem_of(model, (X, Y))
    assert model.bias.grad is None


def test_a_dataset_with_its_own_generator_is_read_in_every_step():
    """A note says that the seed cannot repeat such a run."""

    class Noisy(torch.utils.data.Dataset):
        def __init__(self):
            self.rng = np.random.default_rng(0)

        def __len__(self):
            return 48

        def __getitem__(self, i):
            return X[i] + (self.rng.random() if i == 40 else 0), Y[i]

    problem = problem_of(mlp(), Noisy())
    assert "its Dataset uses random numbers" in problem.facts()["rows"]
    assert "the seed does not repeat this run" in str(problem.notes)


@pytest.mark.parametrize("options", [{"dtype": "float64"}, {"step": step, "task": "classes"}])
def test_complex_parameters_and_buffers_train_as_in_plain_torch(options, tmp_path):
    """Their real and imaginary parts are two numbers of a row, at any position."""

    class Spectral(nn.Module):
        def __init__(self):
            super().__init__()
            self.bias = nn.Parameter(torch.zeros(3).double())
            self.filter = nn.Parameter(torch.randn(3, dtype=torch.complex128))
            self.register_buffer("turn", torch.tensor(0.6 + 0.8j, dtype=torch.complex128))

        def forward(self, x):
            return torch.fft.irfft(torch.fft.rfft(x) * self.filter.conj() * self.turn, 4)[:, :3] + self.bias

    model = Spectral()
    result = run(tmp_path, fedsim.Network(model, clients=[(X, Y)] * 2, **options))
    assert_same(result.model(), trained(model, lambda m: F.cross_entropy(m(X), Y)))


def test_scaled_bytes_get_a_note():
    """A model that divides them itself, or a table of counts, would otherwise be scaled without a word."""
    assert "divided by 255" in notes_on_step(problem_of(mlp(), ((X > 0).to(torch.uint8), Y)))
