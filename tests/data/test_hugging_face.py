"""Data as people have them: objects and files of `datasets`, partitioners of `flwr-datasets`, and clients' own data."""

from pathlib import Path

import datasets
import numpy as np
import pandas as pd
import pytest
from PIL import Image
from torch import nn

import fedsim
from fedsim.components.factory import build
from fedsim.data.flower_partition import FlowerPartition
from fedsim.data.in_memory import as_data, as_records
from fedsim.data.source import LoadContext

datasets.disable_progress_bars()
PIXELS = np.random.default_rng(0).integers(256, size=(24, 3, 3), dtype=np.uint8)
LABELS, USERS = np.arange(24) % 2, np.array(["ann", "bob", "cem"])[np.arange(24) // 8]
BY_USER = {"kind": "column", "column": "user"}


def images():
    columns = {"image": [Image.fromarray(one) for one in PIXELS], "label": LABELS, "user": USERS}
    return datasets.Dataset.from_dict(columns).cast_column("image", datasets.Image())


def problem_of(*records, n=3, **options):
    return fedsim.Network(nn.Sequential(nn.Flatten(), nn.Linear(9, 2)), *records, **options).problem(n, 0, Path())


def pixels_of(problem):
    """Return the set of images of each node."""
    return [
        {(255 * one).round().astype(np.uint8).tobytes() for one in problem.data.features[part]}
        for part in problem.parts
    ]


@pytest.mark.slow
def test_all_forms_give_every_user_the_same_images():
    """This includes a shuffled Dataset, whose table in memory still has the old order."""
    expected, users = [{one.tobytes() for one in PIXELS[8 * k : 8 * k + 8]} for k in range(3)], range(0, 24, 8)
    forms = [
        problem_of(images().shuffle(seed=1), partition=BY_USER),
        problem_of(datasets.DatasetDict(train=images(), test=images()), partition=BY_USER),
        problem_of(clients=[images().select(range(k, k + 8)) for k in users]),
        problem_of(clients={USERS[k]: (PIXELS[k : k + 8], LABELS[k : k + 8]) for k in users}),
    ]
    assert [pixels_of(problem) for problem in forms] == [expected] * 4
    assert forms[0].data.node_names == forms[3].data.node_names == ("ann", "bob", "cem")


@pytest.mark.slow
def test_folders_and_parquet_files_are_read(tmp_path):
    """Splits become test and validation records, which are scaled like the training records."""
    splits = {"train": images(), "validation": images().select(range(5)), "test": images().select(range(7))}
    datasets.DatasetDict(splits).save_to_disk(str(tmp_path / "saved"))
    images().to_parquet(str(tmp_path / "images.parquet"))
    load = lambda file: build("data", {"kind": "huggingface", "file": file, "normalise": "channels"}).load(
        LoadContext(tmp_path)
    )
    folder, parquet = load("saved"), load("images.parquet")
    np.testing.assert_array_equal(folder.features, parquet.features)
    np.testing.assert_array_equal(folder.validation.features, folder.features[:5])
    assert (len(folder.held_out), parquet.columns["user"].tolist()) == (7, USERS.tolist())
    with pytest.raises(fedsim.InputError, match="Give a folder of save_to_disk"):
        load(".")


def test_the_contents_of_a_folder_belong_to_the_identity_of_a_run(tmp_path):
    """A sweep must not reuse the results of other data."""
    from fedsim.scenario.load import load_study

    problem = {"kind": "module", "data": {"kind": "huggingface", "file": str(tmp_path / "saved")}}
    algorithm = {"kind": "decentralized_sgd", "eta": 0.1}
    scenario = {
        "topology": {"kind": "ring", "n": 3},
        "problem": problem,
        "algorithm": algorithm,
        "schedule": {"horizon": 1},
    }
    keys = set()
    for count in (24, 23):
        images().select(range(count)).save_to_disk(str(tmp_path / "saved"))
        keys.add(load_study(scenario).runs[0].key())
    assert len(keys) == 2


def test_tables_have_validation_records_and_clients():
    """Columns of numbers are the features, as frames or as a Dataset."""
    frame = pd.DataFrame({"a": np.arange(24.0), "b": np.arange(24.0) ** 2, "label": LABELS, "user": USERS})
    table = datasets.Dataset.from_pandas(frame)
    splits = {"train": table, "test": table.select(range(3)), "validation": table.select(range(3, 8))}
    data = fedsim.Network(nn.Linear(2, 2), splits, partition=BY_USER).problem(3, 0, Path()).data
    assert (data.held_out.features[:, 0].tolist(), data.validation.features[:, 0].tolist()) == (
        [0, 1, 2],
        [3, 4, 5, 6, 7],
    )
    clients = {user: {"train": own[:6], "test": own[6:]} for user, own in frame.set_index("user").groupby(level=0)}
    problem = fedsim.Network(nn.Linear(2, 2), clients=clients, label="label").problem(3, 0, Path())
    assert problem.data.features[problem.data.own_tests[1], 0].tolist() == [14, 15]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"clients": [(PIXELS, LABELS)] * 2}, "got 2 clients for 3 nodes"),
        (
            {"clients": [(PIXELS, LABELS), (PIXELS, LABELS[:5]), (PIXELS, LABELS)]},
            "client 1 has 24 inputs and 5 labels",
        ),
        ({"clients": [(PIXELS, LABELS)] * 3, "partition": "iid"}, "the clients have their records"),
        ({"train": {"training": (PIXELS, LABELS)}}, "got the splits training"),
        ({}, "either train or clients"),
    ],
)
def test_clients_and_splits_that_do_not_fit_are_rejected(options, words):
    """The message says what to give instead."""
    with pytest.raises(fedsim.InputError, match=words):
        problem_of(**options)


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_partitioners_of_flower_give_their_own_partitions():
    """fedsim leaves the user's object without a data set, so that every run can use it."""
    flower = pytest.importorskip("flwr_datasets.partitioner", reason="it needs older packages; see .ci/older-libraries")
    for partitioner in (flower.NaturalIdPartitioner("user"), flower.ShardPartitioner(3, "label", 2, seed=1)):
        problem = problem_of(images(), partition={"kind": "flower", "partitioner": partitioner, "seed": 0})
        assert pixels_of(problem) == pixels_of(problem_of(images(), partition=partitioner))
        partitioner.dataset = images()
        expected = [{one["image"].tobytes() for one in partitioner.load_partition(node)} for node in range(3)]
        assert pixels_of(problem) == expected


def named(names, labels, **columns):
    """Return records whose inputs are their numbers, with classes that have names."""
    data = datasets.Dataset.from_dict(columns or {"x": [[float(k)] for k in range(len(labels))]})
    return data.add_column("label", labels, feature=datasets.ClassLabel(names=names))


@pytest.mark.parametrize("columns", [{}, {"a": [0.0, 1.0, 2.0], "b": [1.0, 0.0, 2.0]}], ids=["records", "table"])
def test_classes_are_matched_by_name_and_minus_one_is_no_label(columns):
    """The test split numbers its classes differently. A split without labels is left out, with a note."""
    train, test = named(["cat", "dog", "fox"], [2, 0, 1], **columns), named(["fox", "dog"], [0, -1, 1], **columns)
    data = as_data(train, test.with_format("numpy"), validation=named(["cat"], [-1] * 3, **columns))
    assert [data.classes[label] for label in data.held_out.labels] == ["fox", "dog"]
    assert (data.held_out.features[:, 0].tolist(), data.validation) == ([0, 2], None)
    assert "no record of the split validation has a label" in data.notes[1]
    assert [record["label"] for record in as_records(train, test).held_out.features.fetch(np.arange(3))] == [2, -1, 1]


def test_clients_with_other_numberings_keep_their_transform():
    """The input is the key that the transform adds, and not the stored one."""
    double = lambda batch: {**batch, "pixel_values": 2 * np.array(batch["x"])}
    clients = [named(names, [0, 1]).with_transform(double) for names in (["a", "b"], ["b", "a"])]
    problem = fedsim.Network(nn.Sequential(nn.Linear(1, 2)), clients=clients).problem(2, 0, Path())
    assert (problem.data.features[:, 0].tolist(), problem.data.labels.tolist()) == ([0, 2, 0, 2], [0, 1, 1, 0])
    assert problem.facts()["classes"] == ["a", "b"]


def test_formats_and_types_keep_their_meaning():
    """A format hides columns, arrays of bytes are images, and a stream is rejected."""
    table = named(["a", "b"], [0, 1], u=[1.0, 2.0], v=[3.0, 4.0], secret=[0.0, 1.0])
    assert as_data(table.with_format("torch", columns=["u", "v", "label"])).features.tolist() == [[1, 3], [2, 4]]
    features = datasets.Features({"image": datasets.Array2D((3, 3), "uint8"), "label": datasets.Value("int64")})
    arrays = datasets.Dataset.from_dict({"image": PIXELS, "label": LABELS}, features)
    np.testing.assert_allclose(as_data(arrays).features, PIXELS / 255, rtol=1e-6)
    with pytest.raises(fedsim.InputError, match="a Dataset with a length"):
        as_data(arrays.to_iterable_dataset())


def test_a_partitioner_that_cuts_sorted_records_gets_a_note():
    """Flower shuffles the records before it calls `IidPartitioner`."""
    partition, parts = FlowerPartition(), np.split(np.arange(24), 3)
    assert "Shuffle them first" in partition.described(as_data((PIXELS / 255, np.sort(LABELS))), parts).notes[0]
    assert not partition.described(as_data((PIXELS / 255, LABELS)), parts).notes


def test_categories_are_matched_in_inputs_and_in_the_common_test_records():
    """Every client and the test split have encoded their columns separately."""

    def encoded(cities):
        table = datasets.Dataset.from_dict({"city": list(cities), "label": list(cities.upper())})
        return table.class_encode_column("city").class_encode_column("label")

    network = fedsim.Network(
        nn.Embedding(3, 3),
        clients=[encoded("ab"), encoded("bc")],
        test=encoded("ac"),
        step=lambda model, batch: nn.functional.cross_entropy(model(batch["city"]), batch["label"]),
    )
    data = network.problem(2, 0, Path()).data
    assert data.class_names == ("A", "B", "C")
    assert data.features.fetch(np.arange(4)) == [{"city": k, "label": k} for k in (0, 1, 1, 2)]
    assert data.held_out.features.fetch(np.arange(2)) == [{"city": k, "label": k} for k in (0, 2)]
