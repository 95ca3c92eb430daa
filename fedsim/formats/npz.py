"""Writes and reads NumPy's `.npz` files, whose large arrays need never be in memory as a whole."""

from __future__ import annotations

import math
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO, NamedTuple

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray

PIECE_BYTES = 1 << 24


class Pieces(NamedTuple):
    """An array whose bytes can be read once, in C order. Each piece but the last has `PIECE_BYTES`."""

    shape: tuple[int, ...]
    dtype: np.dtype
    content: Iterator[NDArray[np.uint8]]


def piece_ranges(n_bytes: int) -> list[tuple[int, int]]:
    """Return where the pieces of an array of this size begin and end."""
    return [(begin, min(begin + PIECE_BYTES, n_bytes)) for begin in range(0, n_bytes, PIECE_BYTES)]


def as_pieces(array: NDArray | Pieces) -> Pieces:
    if isinstance(array, Pieces):
        return array
    content = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
    return Pieces(array.shape, array.dtype, (content[begin:end] for begin, end in piece_ranges(len(content))))


def as_array(array: NDArray | Pieces) -> NDArray:
    if not isinstance(array, Pieces):
        return array
    whole = np.empty(array.shape, array.dtype)
    for target, piece in zip(as_pieces(whole).content, array.content, strict=True):
        target[:] = piece
    return whole


def write(file: IO[bytes], arrays: Mapping[str, NDArray | Pieces]) -> None:
    """Write the arrays in their order, as `numpy.savez` does."""
    with zipfile.ZipFile(file, "w") as archive:
        for name, array in arrays.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                if isinstance(array, Pieces):
                    header = {"descr": npy.dtype_to_descr(array.dtype), "fortran_order": False, "shape": array.shape}
                    npy.write_array_header_1_0(member, header)
                    member.writelines(piece.data for piece in array.content)
                else:
                    npy.write_array(member, np.asanyarray(array))


def read(path: Path) -> dict[str, NDArray | Pieces]:
    """Return the arrays of a file. Those that exceed one piece are only read when their pieces are requested.

    Raises:
        ValueError: an array is malformed, or needs pickle.
    """
    arrays: dict[str, NDArray | Pieces] = {}
    with zipfile.ZipFile(path) as archive:
        for entry in archive.infolist():
            name = entry.filename.removesuffix(".npy")
            with archive.open(entry) as member:
                if entry.file_size > PIECE_BYTES and npy.read_magic(member) == (1, 0):
                    shape, is_transposed, dtype = npy.read_array_header_1_0(member)
                    is_complete = entry.file_size == member.tell() + math.prod(shape) * dtype.itemsize
                    if is_complete and not (is_transposed or dtype.hasobject):
                        arrays[name] = Pieces(shape, dtype, _content(path, entry, member.tell()))
                        continue
                member.seek(0)
                arrays[name] = npy.read_array(member, allow_pickle=False)
    return arrays


def _content(path: Path, entry: zipfile.ZipInfo, header_bytes: int) -> Iterator[NDArray[np.uint8]]:
    with zipfile.ZipFile(path) as archive, archive.open(entry) as member:
        member.read(header_bytes)
        for begin, end in piece_ranges(entry.file_size - header_bytes):
            yield np.frombuffer(member.read(end - begin), np.uint8)
