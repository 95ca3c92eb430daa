"""CIFAR-10 and CIFAR-100, from the folders that torchvision downloads."""

from __future__ import annotations

import pickle
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from fedsim.data.in_memory import as_data
from fedsim.data.source import LoadContext, Source
from fedsim.data.table import Data
from fedsim.errors import InputError

IMAGE_SHAPE = (3, 32, 32)


class _ArrayUnpickler(pickle.Unpickler):
    """Reads plain values and NumPy's arrays. Any other class or function could run code from the file."""

    _ALLOWED = frozenset(
        {
            ("numpy", "ndarray"),
            ("numpy", "dtype"),
            ("numpy._core.multiarray", "_reconstruct"),
            ("numpy._core.numeric", "_frombuffer"),
            ("_codecs", "encode"),  # Python 3 writes an array's bytes with it, under the protocols of Python 2.
        }
    )

    def find_class(self, module: str, name: str) -> Any:
        module = module.replace("numpy.core.", "numpy._core.")
        if (module, name) not in self._ALLOWED:
            raise pickle.UnpicklingError(f"it contains {module}.{name}, which is no array")
        return super().find_class(module, name)


@dataclass(frozen=True, kw_only=True)
class Cifar10(Source):
    """CIFAR-10: 50,000 colour images of 32 x 32 pixels in 10 classes, and the official test set of 10,000 images.

    Pixels are scaled to the range from 0 to 1. `normalise: channels` also standardises them.

    Attributes:
        folder: the `root` of torchvision's data set, which contains `cifar-10-batches-py` or `cifar-100-python`.
    """

    kind: ClassVar[str] = "cifar10"
    subfolder: ClassVar[str] = "cifar-10-batches-py"
    _train_files: ClassVar[tuple[str, ...]] = tuple(f"data_batch_{number}" for number in range(1, 6))
    _test_file: ClassVar[str] = "test_batch"
    _names_file: ClassVar[str] = "batches.meta"
    _prefix: ClassVar[str] = ""  # of the entries with the labels and their names

    folder: str

    def read(self, around: LoadContext) -> Data:
        """Return the training images, with the official test images as the common test set."""
        root = around.base / Path(self.folder).expanduser()
        (names,) = self._entries(root, self._names_file, f"{self._prefix}label_names")
        batches = [self._images_and_labels(root, file, len(names)) for file in self._train_files]
        train = [np.concatenate(parts) for parts in zip(*batches, strict=True)]
        data = as_data(train, self._images_and_labels(root, self._test_file, len(names)), name=self.kind)
        classes = tuple(map(str, names))
        assert data.held_out is not None
        return replace(data, classes=classes, held_out=replace(data.held_out, classes=classes))

    def _images_and_labels(self, root: Path, file: str, n_classes: int) -> list[NDArray[Any]]:
        pixels, labels = map(np.asarray, self._entries(root, file, "data", f"{self._prefix}labels"))
        has_images = pixels.dtype == np.uint8 and pixels.shape == (*labels.shape, np.prod(IMAGE_SHAPE))
        if not (has_images and labels.ndim == 1 and np.isin(labels, range(n_classes)).all()):
            raise self._error(root, f"{root / self.subfolder / file} does not have an image and a class in each row")
        return [pixels.reshape(-1, *IMAGE_SHAPE), labels.astype(np.int64)]

    def _entries(self, root: Path, file: str, *keys: str) -> list[Any]:
        """Return entries of the dictionary in one of the data set's files."""
        path = root / self.subfolder / file
        if root.name == self.subfolder and not path.exists():
            raise InputError(f"data.folder: got {self.folder}. Name the folder that contains {self.subfolder}")
        if not path.is_file():
            raise self._error(root, f"there is no file {path}")
        with path.open("rb") as stream:
            try:
                # The original files come from Python 2, whose texts also hold the bytes of arrays.
                content = _ArrayUnpickler(stream, encoding="latin1").load()
                return [content[key] for key in keys]
            except Exception as error:  # A damaged pickle can raise almost anything.
                raise self._error(root, f"{path} is no file of {self.kind} ({error!r})") from None

    def _error(self, root: Path, finding: str) -> InputError:
        download = f"torchvision.datasets.{self.kind.upper()}({str(root)!r}, download=True)"
        archive = f"https://www.cs.toronto.edu/~kriz/cifar-{self.kind.removeprefix('cifar')}-python.tar.gz"
        return InputError(f"data.folder: {finding}. Run {download} in Python, or unpack {archive} in {root}")


@dataclass(frozen=True, kw_only=True)
class Cifar100(Cifar10):
    """CIFAR-100: as `cifar10`, with 100 classes."""

    kind: ClassVar[str] = "cifar100"
    subfolder: ClassVar[str] = "cifar-100-python"
    _train_files: ClassVar[tuple[str, ...]] = ("train",)
    _test_file: ClassVar[str] = "test"
    _names_file: ClassVar[str] = "meta"
    _prefix: ClassVar[str] = "fine_"
