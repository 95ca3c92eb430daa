"""Outputs meet their own labels, and no setting of a network or of its data is ignored silently."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from problems.networks.test_steps import X, Y, mlp, run, step
from torch import nn
from torch.nn import functional as F

import fedsim
from fedsim.data.files import Npz
from fedsim.data.in_memory import as_data
from fedsim.data.source import LoadContext, Source
from fedsim.errors import InputError
from fedsim.problems.build import build

TARGET = X[:, 0] - 2 * X[:, 1]
FRAME = pd.DataFrame(X.numpy(), columns=list("abcd"))


@pytest.mark.filterwarnings("ignore:Using a target size")
def test_custom_scores_compare_each_output_with_its_label(tmp_path):
    """Every spelling gives the mean squared error, and pairs of records stay pairs."""
    squared_errors = {
        "plain": lambda out, y: (out - y.double()).square().mean(),
        "functional": lambda out, y: F.mse_loss(out, y),
        "flat": lambda out, y: (out[:, 0] - y).square().mean(),
        "column": lambda out, y: (out - y[:, None]).square().mean(),
        "array": lambda out, y: np.mean((out.numpy().ravel() - y.numpy()) ** 2),
        "broadcast": lambda out, y: np.mean((out.numpy() - y.numpy()) ** 2),
    }
    scores = squared_errors | {"pairs": lambda out, y: ((out - out.T) * (y[:, None] - y) > 0).double().mean()}
    problem = fedsim.Network(mlp(1), (X, TARGET[:, None]), test=(X, TARGET[:, None]), loss=nn.MSELoss())
    result = run(tmp_path, problem, rounds=1, record={"metrics": [f"test_{name}" for name in scores], "scores": scores})
    outputs = result.model()(X).detach()
    for name in squared_errors:
        assert result.last(f"test_{name}") == pytest.approx(F.mse_loss(outputs[:, 0], TARGET).item())
    assert result.last("test_pairs") == pytest.approx(scores["pairs"](outputs, TARGET).item())


def test_the_mean_absolute_error_leaves_out_ignored_labels(tmp_path):
    """It equals the L1 loss of the records with a label."""
    labels = (3 * TARGET).abs().long().masked_fill(Y == 0, -100)
    problem = fedsim.Network(mlp(1), (X, labels), test=(X, labels), loss=nn.L1Loss())
    result = run(tmp_path, problem, rounds=1, record={"metrics": ["test_mae"]})
    assert result.last("test_mae") == pytest.approx((result.model()(X)[:, 0] - labels)[Y != 0].abs().mean().item())


@pytest.mark.parametrize("task", ["numbers", None])
def test_the_last_batch_may_have_one_record_or_no_label(task):
    """A squeezed record reaches the scores, and a batch of missing labels is no divergence."""

    def masked(model, batch):
        outputs, labels = model(batch[0]).squeeze(), batch[1].squeeze()
        return {"loss": (outputs - labels).square().nanmean(), "outputs": outputs, "labels": labels}

    inputs = X.repeat(6, 1)[:257]
    labels = inputs[:, 0].clone()
    if task:
        labels[-1] = torch.nan
    problem = fedsim.Network(mlp(1), (X, TARGET), test=(inputs, labels), step=masked, task=task).problem(1, 0, Path())
    predictions = problem.predictions(problem.initial, "test", None)
    assert predictions.outputs.shape == predictions.labels.shape == (257,)
    assert predictions.losses[0].item() == pytest.approx(masked(mlp(1), (inputs, labels))["loss"].item())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"train": (FRAME, Y), "test": (FRAME[list("bacd")], Y)}, "'b' is column 1 of one split"),
        ({"clients": [(FRAME, Y), (FRAME[list("bacd")], Y)]}, "'b' is column 1 of one split"),
        ({"train": (X, Y), "step": step, "missing": "drop"}, "Network.missing"),
        ({"train": (torch.ones(48, 8, 8, 3), Y), "model": "resnet"}, "colours come last"),
        ({"train": (torch.ones(48, 4, 8, 8), Y), "model": "lenet5"}, "1 or 3 colours"),
        ({"train": (torch.ones(48, 4, 16), Y), "model": "residual_cnn"}, "square images"),
        ({"train": (X, Y > 0), "model": mlp(1), "loss": nn.BCEWithLogitsLoss(), "predict": torch.sigmoid}, "fractions"),
        ({"train": (X, torch.ones(48, 3, 2)), "model": nn.Sequential(mlp(6), nn.Unflatten(1, (2, 3)))}, "orders"),
        ({"train": (X, X[:, :3]), "partition": "sorted"}, "one label for each record"),
    ],
)
def test_arguments_that_would_be_misread_or_ignored_are_rejected(options, message):
    """The error names the mismatch."""
    with pytest.raises(InputError, match=message):
        fedsim.Network(**{"model": mlp(), **options}).problem(2, 0, Path())


def test_arguments_of_an_mlp_and_a_second_validation_split_are_reported():
    """Both inputs run, and the last validation split counts."""
    notes = fedsim.Network("mlp", (X, Y), arguments={"hidden": [7]}).problem(2, 0, Path()).notes
    assert any("mlp takes none" in note for note in notes)
    with pytest.warns(UserWarning, match="the split validation is used for validation, so dev has no effect"):
        network = fedsim.Network(mlp(), {"train": (X, Y), "dev": (X, Y), "validation": (X[:5], Y[:5])})
    problem = network.problem(2, 0, Path())
    assert len(problem.predictions(problem.initial, "validation", None).labels) == 5


@pytest.mark.parametrize(("shape", "count"), [((6, 6, 3), 2), ((3, 6, 6), 0)])
def test_images_with_their_colours_last_get_notes(tmp_path, shape, count):
    """Both the scaling by channel and the augmentation need the colours first."""
    np.savez(tmp_path / "a.npz", X=X.repeat(1, 27).reshape(48, *shape), y=Y)
    data = Npz(file="a.npz", normalise="channels").load(LoadContext(tmp_path))
    model = nn.Sequential(nn.Flatten(), nn.Linear(108, 3))
    problem = fedsim.Network(model, (data.features, Y), augment="crop_and_flip").problem(2, 0, Path())
    assert sum("as 6 channels" in note for note in (*data.notes, *problem.notes)) == count


@pytest.mark.parametrize(
    ("labels", "keys", "task", "note"),
    [
        ([0.0, 1.0, 2.0], {"task": "classification"}, "multiclass", ""),
        ([0.0, 1.0, 2.0], {}, "regression", ""),
        ([0, 1, 2], {}, "multiclass", ""),
        ([0.0, 1.0, 1.0], {}, "regression", "contains floats"),
        ([0.0, 1.0, 1.0], {"task": "classification"}, "regression", "contains floats"),
        ([10, 25, 99], {}, "multiclass", "100 classes, counted from 0, and 97 of them have no record"),
        ([0, 1, 2], {"constant": "drop"}, "multiclass", "data.constant has no effect"),
    ],
)
def test_an_archive_with_a_test_set_follows_its_keys_or_has_a_note(tmp_path, labels, keys, task, note):
    """The labels keep their values in both splits."""
    np.savez(tmp_path / "a.npz", X=X[:3], y=labels, other_X=X[3:6], other_y=labels[::-1])
    data = Npz(file="a.npz", test=["other_X", "other_y"], **keys).load(LoadContext(tmp_path))
    assert data.task == task
    assert data.labels.tolist() == data.held_out.labels.tolist()[::-1] == labels
    assert [note in one for one in data.notes] == [True] * bool(note)


@pytest.mark.parametrize("missing", ["drop", "mean"])
def test_an_archive_with_a_test_set_says_that_it_cannot_treat_missing_cells(tmp_path, missing):
    """The error names the key, also if only the test set has a missing cell."""
    np.savez(tmp_path / "a.npz", X=X[:3], y=[0, 1, 2], other_X=np.full_like(X[:1], np.nan), other_y=[0])
    with pytest.raises(InputError, match=f"data.missing: {missing} does not work with test"):
        Npz(file="a.npz", test=["other_X", "other_y"], missing=missing).load(LoadContext(tmp_path))


def test_linear_problems_reject_several_labels(tmp_path):
    """The error names the problem that supports them."""
    np.savez(tmp_path / "a.npz", X=X, y=X[:, :2])
    with pytest.raises(InputError, match="several labels for each record"):
        build({"kind": "least_squares", "data": {"kind": "npz", "file": "a.npz"}}, 2, 0, tmp_path)


@pytest.mark.slow
def test_a_seed_for_an_existing_module_gets_a_note():
    """A function that makes the module gets none."""
    for model, has_note in ((mlp(), True), (mlp, False)):
        notes = fedsim.Network(model, (X, Y), seed=1).problem(2, 0, Path()).notes
        assert any("seed does not change" in note for note in notes) == has_note


@dataclass(frozen=True, kw_only=True)
class Images(Source):
    def read(self, around):
        return as_data((X.reshape(48, 1, 2, 2), Y), test=(X[:5].reshape(5, 1, 2, 2), Y[:5]))


def test_rows_scales_whole_images_and_a_replaced_test_set_gets_a_note():
    """Each record has the norm 1, whatever its shape is."""
    data = Images(normalise="rows").load(LoadContext(Path()))
    np.testing.assert_allclose(data.features.reshape(48, 4), F.normalize(X))
    np.testing.assert_allclose(data.held_out.features.reshape(5, 4), F.normalize(X[:5]))
    assert not data.notes
    assert "replaces the test records" in Images(held_out=0.25).load(LoadContext(Path())).notes[0]
