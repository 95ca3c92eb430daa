"""Decompression of files (gzip, bzip2, xz or zip). Archives of several files are rejected.

A small file can unpack to any size. fedsim therefore unpacks at most 1 GiB, or 200 times the size of the file if that
is more, through at most four layers of compression.
"""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path, PurePath
from typing import IO, Any, BinaryIO

from fedsim.errors import InputError, few

OPENER_BY_SIGNATURE: dict[bytes, Callable[[BinaryIO], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
}
"""The first bytes of compressed files, and the function that opens them."""

LARGEST = 1 << 30  # bytes to which any file may unpack
RATIO = 200  # A large file may unpack to this multiple of its size.
_USUAL_RATIO = 20  # A file that unpacks to at most this multiple of its size is read in one pass.
MAX_LAYERS = 4
PIECE = 1 << 24  # bytes that are unpacked at a time
DAMAGED = (OSError, EOFError, ValueError, lzma.LZMAError, zlib.error)

ZIP_SIGNATURES = (b"PK\x03\x04", b"PK\x05\x06")
SPREADSHEET_MEMBERS = {"[Content_Types].xml", "META-INF/manifest.xml"}
"""Parts of zip archives that are a single document, such as those of Excel and LibreOffice."""

COMPRESSION_SUFFIXES = (".gz", ".bz2", ".xz", ".zip")
UNSUPPORTED_BY_SIGNATURE = {
    b"(\xb5/\xfd": "zstd",
    b"7z\xbc\xaf\x27\x1c": "7-Zip",
    b"Rar!": "RAR",
    b"\x1f\x9d": "compress",
}


@contextmanager
def opened(source: Path | bytes, where: str) -> Iterator[BinaryIO]:
    """Open a file for reading, and decompress it if necessary. A plain file is not read into memory.

    Args:
        source: path of the file, or its content.
        where: what an error message begins with.
    """
    stream = io.BytesIO(source) if isinstance(source, bytes) else source.open("rb")
    with stream as file:
        # Each compression format begins with its own magic bytes, its signature.
        signatures = (*OPENER_BY_SIGNATURE, *ZIP_SIGNATURES, *UNSUPPORTED_BY_SIGNATURE)
        start = file.read(max(map(len, signatures)))
        file.seek(0)
        if start.startswith(signatures):
            _unused_name, content = decompressed(file="", data=file.read(), where=where)
            yield io.BytesIO(content)
        else:
            yield file


def decompressed(file: str, data: bytes, where: str) -> tuple[str, bytes]:
    """Return the name and the content of a file after decompression. The first bytes determine the format.

    Args:
        file: name of the file.
        data: its content.
        where: what an error message begins with.

    Raises:
        InputError: the file is an archive of several files, is damaged, has an unsupported compression format, or
            exceeds the limits.
    """
    packed_size = len(data)
    # After the last layer, one more pass is needed to find that the content is no longer compressed.
    for _ in range(MAX_LAYERS + 1):
        inner = _unpack_one_layer(file, data, packed_size, where)
        if inner is None:
            return file, data
        file, data = inner
    raise InputError(
        f"{where}: this file was compressed more than {MAX_LAYERS} times. Unpack it, and name the file inside"
    )


def refuse_large(unpacked: int, packed: int, where: str) -> None:
    """Raise an InputError if a file of `packed` bytes unpacks to more than the limit."""
    limit = max(LARGEST, RATIO * packed)
    if unpacked > limit:
        raise InputError(
            f"{where}: this file of {packed:,} bytes unpacks to more than {limit / 2**30:.3g} GiB. If you need it,"
            " unpack it yourself, or save it without compression"
        )


def _unpack_one_layer(file: str, data: bytes, packed_size: int, where: str) -> tuple[str, bytes] | None:
    """Undo one compression. Return the name and the content of the file inside, or None if there is nothing to undo.

    `packed_size` is that of the outermost file, and sets the limit for the unpacked size.
    """
    for signature, unpack in OPENER_BY_SIGNATURE.items():
        if data.startswith(signature):
            return _without_compression_suffix(file), _unpacked(unpack, data, packed_size, where)
    _refuse_unsupported_packers(data, where)
    return _only_file_of_zip(data, packed_size, where) if data.startswith(ZIP_SIGNATURES) else None


def _unpacked(unpack: Callable[[BinaryIO], Any], data: bytes, packed_size: int, where: str) -> bytes:
    """Return the content of compressed data, which `unpack` opens. Damaged data raise an InputError."""
    try:
        return _read_within_limit(lambda: unpack(io.BytesIO(data)), packed_size, where)
    except InputError:
        raise  # An InputError is a ValueError, which the next clause would report as a damaged file.
    except DAMAGED as error:
        raise InputError(f"{where}: the compressed file is damaged ({error}). Save it again") from None


def _refuse_unsupported_packers(data: bytes, where: str) -> None:
    """Raise an error if the data are a tar archive, or have a compression format that fedsim cannot unpack."""
    for signature, packer in UNSUPPORTED_BY_SIGNATURE.items():
        if data.startswith(signature):
            raise InputError(f"{where}: {packer} has compressed this file. Unpack it, and name the file inside")
    is_tar_archive = data[257:262] == b"ustar"
    if is_tar_archive:
        raise InputError(f"{where}: this is an archive. Unpack it, and name the file inside")


def _read_within_limit(open_file: Callable[[], IO[bytes]], packed_size: int, where: str) -> bytes:
    """Return the content of a compressed file, or raise an InputError if it unpacks to more than the limit.

    A file above the limit must not fill the memory. The first pass therefore keeps only a moderate number of bytes, and
    just counts the rest. A larger file that stays within the limit is read a second time.
    """
    content = io.BytesIO()
    unpacked_size = 0
    max_bytes_to_keep = max(4 * PIECE, _USUAL_RATIO * packed_size)
    with open_file() as file:
        while piece := file.read(PIECE):
            unpacked_size += len(piece)
            refuse_large(unpacked_size, packed_size, where)
            if unpacked_size <= max_bytes_to_keep:
                content.write(piece)
    if unpacked_size <= max_bytes_to_keep:
        return content.getvalue()
    with open_file() as file:
        return file.read()


def _without_compression_suffix(file: str) -> str:
    path = PurePath(file)
    return path.stem if path.suffix.lower() in COMPRESSION_SUFFIXES else file


def _only_file_of_zip(data: bytes, packed_size: int, where: str) -> tuple[str, bytes] | None:
    """Return the name and the content of the only file in a zip archive. Raise an InputError for several files.

    Return None for spreadsheets and NumPy archives, because their own readers unpack them.
    """
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            return _only_member(archive, packed_size, where)
    except InputError:
        raise  # An InputError is a ValueError, which the next clause would report as a damaged file.
    except (zipfile.BadZipFile, RuntimeError, NotImplementedError, *DAMAGED) as error:
        raise InputError(f"{where}: the zip file cannot be read ({error}). Unpack it") from None


def _only_member(archive: zipfile.ZipFile, packed_size: int, where: str) -> tuple[str, bytes] | None:
    """Return the name and the content of an open archive's only file, or None for spreadsheets and NumPy archives."""
    refuse_large(sum(member.file_size for member in archive.infolist()), packed_size, where)
    # Folders do not count, and neither do the metadata that macOS adds.
    names = [name for name in archive.namelist() if not name.endswith("/") and "__MACOSX" not in name]
    if not names:
        raise InputError(f"{where}: this archive contains no file. Pack the file again")
    is_spreadsheet = bool(SPREADSHEET_MEMBERS.intersection(names))
    is_numpy_archive = all(name.endswith(".npy") for name in names)
    if is_spreadsheet or is_numpy_archive:
        return None
    if len(names) != 1:
        raise InputError(
            f"{where}: this is an archive of {len(names)} files ({few(names, 4)}). Unpack it, and name one of them"
        )
    return PurePath(names[0]).name, _read_within_limit(lambda: archive.open(names[0]), packed_size, where)
