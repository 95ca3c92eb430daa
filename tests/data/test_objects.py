"""Records that a script holds become the same data, whatever holds them."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import torch

from fedsim.api.byzantine import RecordChange
from fedsim.data import reading
from fedsim.data.batches import Batches
from fedsim.data.changed_records import Changes, changing, with_changes
from fedsim.data.in_memory import as_data
from fedsim.errors import InputError

RNG = np.random.default_rng(0)
PIXELS, LABELS = RNG.integers(0, 256, (12, 1, 4, 4), dtype=np.uint8), np.arange(12) % 3


class Records(list):
    """A Dataset: anything with records by number."""


def keyed(*names):
    return Records(dict(zip(names, pair, strict=True)) for pair in zip(PIXELS, LABELS.tolist(), strict=True))


@pytest.mark.parametrize(
    ("given", "label"),
    [
        (Records(zip(torch.from_numpy(PIXELS), LABELS, strict=True)), None),
        (torch.utils.data.TensorDataset(torch.from_numpy(PIXELS), torch.from_numpy(LABELS)), None),
        (keyed("img", "label"), None),
        (keyed("scan", "diagnosis"), "diagnosis"),
    ],
    ids=["pairs", "tensors", "dictionaries", "label by name"],
)
@pytest.mark.parametrize("share", [0.25, 0.0], ids=["in memory", "as needed"])
def test_a_dataset_is_its_arrays(given, label, share, monkeypatch):
    """Inputs become numbers from 0 to 1, whether they are read once or, being too many, whenever they are needed."""
    arrays = as_data((PIXELS, LABELS))
    monkeypatch.setattr(reading, "SHARE", share)
    data = as_data(given, label=label)
    features = torch.as_tensor(data.features) if share else data.features.fetch(np.arange(12))[0]
    assert torch.equal(features, torch.as_tensor(arrays.features))
    assert float(features.max()) <= 1
    np.testing.assert_array_equal(data.labels, LABELS)
    assert data.classes == ("0", "1", "2")


IDS = RNG.integers(1, 9, (12, 5))
TEXT = {"input_ids": IDS, "attention_mask": (IDS > 3).astype(np.int64), "size": RNG.random((12, 1, 2))}
TOKENS = {name: TEXT[name] for name in ("input_ids", "attention_mask")}


def records(inputs):
    """Return the inputs of one record after another."""
    return [{name: values[place] for name, values in inputs.items()} for place in range(12)]


@pytest.mark.parametrize(
    ("given", "inputs"),
    [
        ((TEXT, LABELS), TEXT),
        (Records(zip(records(TEXT), LABELS, strict=True)), TEXT),
        (
            Records({**one, "idx": 7, "labels": label} for one, label in zip(records(TOKENS), LABELS, strict=True)),
            TOKENS,
        ),
    ],
    ids=["arrays", "pairs", "as tokenizers have them"],
)
@pytest.mark.parametrize("share", [0.25, 0.0], ids=["in memory", "as needed"])
def test_several_inputs_keep_names_shapes_and_types(given, inputs, share, monkeypatch):
    """A network gets them as they were given: a mask is not lost."""
    monkeypatch.setattr(reading, "SHARE", share)
    data = as_data(given, test=(inputs, LABELS))
    found = data.features.fetch(np.arange(12))[0]
    assert list(found) == list(inputs)
    for name, values in found.items():
        np.testing.assert_array_equal(values, inputs[name])
        assert values.is_floating_point() == (name == "size")


def test_classes_may_have_names_as_labels():
    """Text is numbered in sorted order, by what train and test hold together."""
    data = as_data((PIXELS[:2], np.array(["dog", "cat"])), test=(PIXELS[:1], np.array(["ant"], object)))
    assert (data.classes, data.labels.tolist()) == (("ant", "cat", "dog"), [2, 1])
    assert data.held_out is not None
    assert data.held_out.labels.tolist() == [0]


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"train": PIXELS, "test": PIXELS}, "it contains 'train', 'test'. Pass one of them as train"),
        (torch.utils.data.DataLoader(keyed("x", "y")), r"a loader has one as its \.dataset"),
        (Records([("a b", 0), ("c", 1)]), "Convert texts to tokens first"),
        (keyed("scan", "diagnosis"), "name it by label="),
        ((PIXELS, LABELS[:5]), "12 inputs and 5 labels"),
        ((PIXELS, LABELS - 1), "Number the classes from 0"),
        ((np.full((3, 2), np.nan), np.arange(3)), "6 missing or infinite values"),
        (pd.DataFrame({"a": [1.0, 2.0]}), "needs label, the name of the column"),
        ((PIXELS, ["a", "b", None] * 4), "labels contain str and NoneType"),
        (Records([((np.zeros(2), np.zeros(3)), 0)] * 2), "different shapes. Join them"),
        ((PIXELS, np.full(12, np.nan)), "12 labels are missing"),
        (
            Records([(np.zeros((2, 2)), 0), (np.zeros((2, 3)), 1)]),
            r"record 1 has the shape \[2, 3\], but that of record 0 the shape \[2, 2\]",
        ),
        (
            Records([({"a": IDS[0]}, 0), ({"a": IDS[0, :3]}, 1)]),
            r"'a' of record 1 has the shape \[3\], but that of record 0 the shape \[5\].* use step and collate",
        ),
        (({"a": IDS, "b": IDS[:7]}, LABELS), "12 of a, 7 of b. Give the same number"),
        (Records, r"got the class Records. Give an object: Records\(...\)"),
    ],
)
def test_what_is_no_data_is_refused_with_a_way_out(given, words):
    """The message says what to give instead."""
    with pytest.raises(InputError, match=words):
        as_data(given)


def test_labels_of_train_and_test_have_one_shape():
    """A column of labels is a row of them; numbers of other shapes are rejected."""
    data = as_data((PIXELS, LABELS[:, None]), test=(PIXELS, LABELS))
    assert data.labels.shape == LABELS.shape
    assert data.classes == ("0", "1", "2")
    with pytest.raises(InputError, match=r"its labels have the shape \[\], but those of train \[2\]"):
        as_data((PIXELS, np.zeros((12, 2))), test=(PIXELS, np.zeros(12)))


def test_an_array_in_a_file_is_read_as_needed(tmp_path, monkeypatch):
    """Where memory cannot hold it as numbers, a mapped file stays one: records come as from the array itself."""
    np.save(tmp_path / "x.npy", PIXELS)
    monkeypatch.setattr(reading, "memory", lambda: 1000)
    features = as_data((np.load(tmp_path / "x.npy", mmap_mode="r"), LABELS)).features
    assert isinstance(features, Batches)
    assert torch.equal(features.fetch(np.arange(12))[0], torch.from_numpy(PIXELS) / 255)


def test_a_scripts_arrays_are_the_data_of_any_problem(tmp_path):
    """Features and labels in a section give the run of the same arrays in a file; a column of ones is kept."""
    import fedsim

    X, y = RNG.normal(size=(12, 2)), RNG.integers(0, 3, 12)
    np.savez(tmp_path / "own.npz", X=X, y=y)
    scenario = {"topology": {"kind": "ring", "n": 4}, "algorithm": {"kind": "extra"}, "schedule": {"horizon": 3}}
    both = (X, y), {"kind": "npz", "file": str(tmp_path / "own.npz"), "task": "regression"}
    parts = np.arange(12).reshape(4, 3)
    held, read = (
        fedsim.run(
            scenario, problem={"kind": "ridge", "l2": 0.1, "data": data, "partition": parts}, folder=tmp_path / n
        )
        for n, data in zip("ab", both, strict=True)
    )
    other = {"kind": "ridge", "l2": 0.1, "data": (X, 2 * y), "partition": parts}
    changed = fedsim.run(scenario, problem=other, overrides={"problem.data": (X, y)}, folder=tmp_path / "changed")
    assert held.digest == read.digest == changed.digest
    ones = np.column_stack([X, np.ones(12)])
    logistic = {"kind": "logistic", "l2": 0.1, "data": (ones, np.sign(y - 0.5))}
    assert len(fedsim.run(scenario, problem=logistic, folder=tmp_path / "c").model()) == 3
    with pytest.raises(InputError, match=r"features \[12, 2\] and labels \[5\]. Use the shapes \[N, d\]"):
        fedsim.run(scenario, problem={"kind": "ridge", "l2": 0.1, "data": (X, y[:5])}, folder=tmp_path / "d")


def test_a_frame_of_text_and_numbers_is_read_as_its_csv_file_is(tmp_path):
    """Text columns become one-hot, truth values 0 and 1; whole numbers are classes where the problem has classes."""
    import fedsim

    frame = pd.DataFrame({"a": RNG.normal(size=12), "b": ["x", "y", "z"] * 4, "c": [True, False] * 6})
    y = np.arange(12) % 4
    frame.assign(y=y).to_csv(tmp_path / "own.csv", index=False)
    scenario = {"topology": {"kind": "ring", "n": 4}, "algorithm": {"kind": "extra"}, "schedule": {"horizon": 3}}
    file = {"kind": "csv", "file": str(tmp_path / "own.csv"), "label": "y", "task": "classification"}
    held, read = (
        fedsim.run(scenario, problem={"kind": "multinomial", "l2": 0.1, "data": data}, folder=tmp_path / n)
        for n, data in zip("ab", ((frame, y), file), strict=True)
    )
    assert held.digest == read.digest
    frame.loc[3, "a"] = np.nan
    with pytest.raises(InputError, match=r"column 'a' has 1 missing or infinite value\(s\), the first in record 3"):
        fedsim.run(scenario, problem={"kind": "multinomial", "data": (frame, y)}, folder=tmp_path / "c")


@pytest.mark.slow
def test_a_notebook_shows_the_numbers_and_what_is_wrong_with_them(tmp_path):
    """The result of a cell is a table: of a run its last values and notes, of a study its comparison."""
    import fedsim

    scenario = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic"}, "schedule": {"horizon": 3}}
    idle = fedsim.run(scenario, algorithm={"kind": "accelerated_gossip"}, folder=tmp_path / "idle")
    shown = idle._repr_mimebundle_()["text/markdown"]
    assert "| variant | final distance |" in shown
    assert "- accelerated_gossip takes no gradients: it averages the nodes' starts, and does not minimise" in shown
    assert "- all nodes start from one point" in shown
    algorithm = {"kind": "extra", "eta": 0.01}
    two = {"a": {}, "b": {"algorithm.eta": 0.02}}
    study = fedsim.run(scenario, algorithm=algorithm, variants=two, folder=tmp_path / "study")
    shown = study._repr_mimebundle_()
    assert sorted(line[:2] for line in shown["text/plain"].splitlines()[4:6]) == ["a ", "b "]
    assert "<strong>By the final distance" in shown["text/html"]
    assert 'src="data:image/png;base64,' in shown["text/html"]


def test_a_notebook_shows_a_refusal_without_the_calls_inside_fedsim():
    """A notebook shows the line of the cell and the message, and no lines of fedsim."""
    import fedsim

    with pytest.raises(InputError) as refused:
        fedsim.run(topology={"kind": "rng"})
    called, message = refused.value._render_traceback_()
    assert __file__ in called
    assert message.startswith("InputError: ")
    assert "did you mean 'ring'?" in message


@pytest.mark.parametrize(("ignored", "is_frame"), [(-100, False), (-1, False), (-100, True)])
def test_flipped_labels_leave_the_ignored_label_out(ignored, is_frame, tmp_path):
    """Of three classes, the first and the last swap. Records whose label the loss ignores stay ignored."""
    inputs, labels = np.arange(4.0), np.array([0, 1, 2, ignored])
    if is_frame:
        data = as_data(pd.DataFrame({"x": inputs, "y": labels}), label="y")
    else:
        data = as_data((inputs[:, None], labels), ignored=ignored)
    with changing(Changes(RecordChange(kind="flip_labels"), (0,), {}, tmp_path)):
        flipped = with_changes(data, [np.arange(4)], seed=0)
    assert [int(data.classes[label]) for label in flipped.labels] == [2, 1, 0, ignored]


def test_a_class_with_a_negative_name_is_flipped_like_any_other(tmp_path):
    """Only the declaration of the data makes a class the ignored one."""
    data = replace(as_data((np.arange(3.0)[:, None], np.arange(3))), classes=("+1", "0", "-1"))
    with changing(Changes(RecordChange(kind="flip_labels"), (0,), {}, tmp_path)):
        flipped = with_changes(data, [np.arange(3)], seed=0)
    assert flipped.labels.tolist() == [2, 1, 0]
