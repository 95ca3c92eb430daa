"""CIFAR's folders, with small files in their original format."""

import os
import pickle
import struct

import numpy as np
import pytest
from support.runs import prepared_run

import fedsim

FILES = {
    "cifar10": ("cifar-10-batches-py", [f"data_batch_{k}" for k in range(1, 6)], "test_batch", "batches.meta", ""),
    "cifar100": ("cifar-100-python", ["train"], "test", "meta", "fine_"),
}


def of_python_2(value):
    """Return the opcodes with which Python 2 and NumPy 1 wrote a value. Their texts are strings of bytes."""
    if isinstance(value, dict):
        return b"}(" + b"".join(of_python_2(part) for item in value.items() for part in item) + b"u"
    if isinstance(value, list):
        return b"](" + b"".join(map(of_python_2, value)) + b"e"
    if isinstance(value, tuple):
        return b"(" + b"".join(map(of_python_2, value)) + b"t"
    if isinstance(value, int):
        return b"J" + struct.pack("<i", value)
    if isinstance(value, np.ndarray):
        empty = b"cnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\nK\x00\x85U\x01b\x87R"
        dtype = b"cnumpy\ndtype\nU\x02u1K\x00K\x01\x87R(K\x03U\x01|NNN" + 2 * of_python_2(-1) + b"K\x00tb"
        return empty + b"(K\x01" + of_python_2(value.shape) + dtype + b"\x89" + of_python_2(value.tobytes()) + b"tb"
    text = value.encode() if isinstance(value, str) else value
    return b"T" + struct.pack("<i", len(text)) + text


def written(root, kind, dump=lambda value: b"\x80\x02" + of_python_2(value) + b"."):
    """Write a data set, and return its pixels and labels. The last file is the test set."""
    folder, train, test, meta, prefix = FILES[kind]
    (root / folder).mkdir(parents=True)
    n_classes = int(kind.removeprefix("cifar"))
    size = n_classes // len(train) * 2
    pixels = np.random.default_rng(0).integers(256, size=(len(train) + 1, size, 3072), dtype=np.uint8)
    labels = np.arange(pixels.shape[0] * size).reshape(-1, size) % n_classes
    for file, images, classes in zip([*train, test], pixels, labels.tolist(), strict=True):
        content = {"data": images, "coarse_labels": [0] * size, f"{prefix}labels": classes, "batch_label": file}
        (root / folder / file).write_bytes(dump(content))
    (root / folder / meta).write_bytes(dump({f"{prefix}label_names": [f"thing {k}" for k in range(n_classes)]}))
    return pixels, labels


def scenario(data):
    return {
        "topology": {"kind": "server", "n": 2},
        "problem": {"kind": "module", "model": "lenet5", "dtype": "float32", "data": data},
        "algorithm": {"kind": "fedavg", "lr": 0.01, "local_steps": 1, "batch": {"size": 4}},
        "schedule": {"horizon": 1},
        "record": {"metrics": ["test_loss"]},
    }


@pytest.mark.slow
@pytest.mark.parametrize("kind", FILES)
@pytest.mark.parametrize("normalise", ["none", "channels"])
def test_the_original_files_train_like_their_arrays(tmp_path, kind, normalise):
    """The arrays have the order of channels, rows and columns that torchvision reads, and the official test set."""
    pixels, labels = written(tmp_path / "data", kind)
    images = pixels.reshape(*labels.shape, 3, 32, 32)
    np.savez(tmp_path / "all.npz", X=np.concatenate(images[:-1]), y=labels[:-1].ravel(), A=images[-1], b=labels[-1])
    sources = {"kind": kind, "folder": str(tmp_path / "data")}, {"file": str(tmp_path / "all.npz"), "test": ["A", "b"]}
    cifar, arrays = (fedsim.run(**scenario(source | {"normalise": normalise})) for source in sources)
    assert cifar.digest == arrays.digest
    assert cifar.last("test_loss") == arrays.last("test_loss")
    assert any(FILES[kind][2] in name for name in cifar.facts["inputs"])


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [2, 5])
def test_files_that_python_3_has_written_again_are_read(tmp_path, protocol):
    written(tmp_path, "cifar10", lambda value: pickle.dumps(value, protocol))
    data = {"kind": "cifar10", "folder": str(tmp_path), "keep_classes": ["thing 1", "thing 3"]}
    assert prepared_run(scenario(data)).problem.records.sum() == 4


def test_a_pickle_with_anything_but_arrays_runs_no_code(tmp_path):
    class Folder:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    written(tmp_path, "cifar10")
    (tmp_path / "cifar-10-batches-py" / "data_batch_2").write_bytes(pickle.dumps(Folder()))
    with pytest.raises(fedsim.InputError, match=r"data_batch_2 is no file of cifar10 .*mkdir, which is no array"):
        prepared_run(scenario({"kind": "cifar10", "folder": str(tmp_path)}))
    assert not (tmp_path / "made").exists()


def test_a_missing_or_damaged_download_says_how_to_get_it(tmp_path):
    data = {"kind": "cifar100", "folder": str(tmp_path)}
    with pytest.raises(fedsim.InputError, match=r"there is no file .* torchvision.datasets.CIFAR100\(.*download=True"):
        prepared_run(scenario(data))
    written(tmp_path, "cifar100")
    with pytest.raises(fedsim.InputError, match="Name the folder that contains cifar-100-python"):
        prepared_run(scenario(data | {"folder": str(tmp_path / "cifar-100-python")}))
    os.truncate(tmp_path / "cifar-100-python" / "train", 1000)
    with pytest.raises(fedsim.InputError, match=r"train is no file of cifar100 .* download=True"):
        prepared_run(scenario(data))
