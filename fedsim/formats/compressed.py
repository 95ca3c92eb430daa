"""Opens compressed files by their ending: `.gz`, `.bz2`, `.xz`, or `.zip` with one file.

A small file can unpack to any size. fedsim therefore unpacks at most 1 GiB, or 200 times the size of the file if that
is more.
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

OPENERS: dict[str, Callable[[BinaryIO], Any]] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
COMPRESSION_SUFFIXES = (*OPENERS, ".zip")
ZIPPED_FORMATS = (".npz", ".xlsx", ".xlsm", ".xlsb", ".ods")  # Their own readers unpack them.

LARGEST = 1 << 30  # bytes to which any file may unpack
RATIO = 200  # A large file may unpack to this multiple of its size.
PIECE = 1 << 24  # bytes that are unpacked at a time
DAMAGED = (OSError, EOFError, ValueError, lzma.LZMAError, zlib.error)

# The first bytes of a file only serve to explain why it cannot be read.
_ENDING_BY_SIGNATURE = {b"\x1f\x8b": ".gz", b"BZh": ".bz2", b"\xfd7zXZ\x00": ".xz", b"PK\x03\x04": ".zip"}
_OTHER_PACKERS = {b"(\xb5/\xfd": "zstd", b"7z\xbc\xaf\x27\x1c": "7-Zip", b"Rar!": "RAR", b"\x1f\x9d": "compress"}


@contextmanager
def opened(source: Path | bytes, where: str) -> Iterator[BinaryIO]:
    """Open a file for reading, and decompress it if necessary. A plain file is not read into memory.

    Args:
        source: path of the file, or its plain content.
        where: what an error message begins with.
    """
    if isinstance(source, bytes):
        yield io.BytesIO(source)
    elif source.suffix.lower() in (*COMPRESSION_SUFFIXES, *ZIPPED_FORMATS):
        _, content = decompressed(source.name, source.read_bytes(), where)
        yield io.BytesIO(content)
    else:
        with source.open("rb") as file:
            _refuse_packed(file.peek(), where)
            yield file


def decompressed(file: str, data: bytes, where: str) -> tuple[str, bytes]:
    """Return the name and the content of a file after decompression.

    Args:
        file: name of the file.
        data: its content.
        where: what an error message begins with.

    Raises:
        InputError: the file has a wrong ending, is an archive of several files, is damaged, or exceeds the limit.
    """
    path = PurePath(file)
    ending = path.suffix.lower()
    packed_size = len(data)
    try:
        if ending in OPENERS:
            file, data = path.stem, _read_within_limit(OPENERS[ending](io.BytesIO(data)), packed_size, where)
        elif ending == ".zip":
            file, data = _only_member(zipfile.ZipFile(io.BytesIO(data)), packed_size, where)
        if PurePath(file).suffix.lower() in ZIPPED_FORMATS and zipfile.is_zipfile(io.BytesIO(data)):
            members = zipfile.ZipFile(io.BytesIO(data)).infolist()
            refuse_large(sum(member.file_size for member in members), packed_size, where)
            return file, data
    except InputError:
        raise  # An InputError is a ValueError, which the next clause would report as a damaged file.
    except (zipfile.BadZipFile, RuntimeError, *DAMAGED) as error:
        raise InputError(
            f"{where}: this file is damaged, or is no {ending} file ({error}). Save it again, or correct its ending"
        ) from None
    _refuse_packed(data, where, is_unpacked=ending in COMPRESSION_SUFFIXES)
    return file, data


def refuse_large(unpacked: int, packed: int, where: str) -> None:
    """Raise an InputError if a file of `packed` bytes unpacks to more than the limit."""
    limit = max(LARGEST, RATIO * packed)
    if unpacked > limit:
        raise InputError(
            f"{where}: this file of {packed:,} bytes unpacks to more than {limit / 2**30:.3g} GiB. If you need it,"
            " unpack it yourself, or save it without compression"
        )


def _read_within_limit(file: IO[bytes], packed_size: int, where: str) -> bytes:
    # A single `read` would reserve memory for the whole limit, which may exceed that of the machine.
    content = io.BytesIO()
    with file:
        while piece := file.read(PIECE):
            refuse_large(content.tell() + len(piece), packed_size, where)
            content.write(piece)
    return content.getvalue()


def _only_member(archive: zipfile.ZipFile, packed_size: int, where: str) -> tuple[str, bytes]:
    """Return the name and the content of an archive's only file."""
    # Folders do not count, and neither do the metadata that macOS adds.
    names = [name for name in archive.namelist() if not name.endswith("/") and "__MACOSX" not in name]
    if not names:
        raise InputError(f"{where}: this archive contains no file. Pack the file again")
    if len(names) > 1:
        raise InputError(
            f"{where}: this is an archive of {len(names)} files ({few(names, 4)}). Unpack it, and name one of them"
        )
    return PurePath(names[0]).name, _read_within_limit(archive.open(names[0]), packed_size, where)


def _refuse_packed(start: bytes, where: str, is_unpacked: bool = False) -> None:
    """Raise an error if the content that a reader would get is still compressed, or is an archive."""
    unpack = "Unpack it, and name the file inside"
    for signature, ending in _ENDING_BY_SIGNATURE.items():
        if start.startswith(signature) and is_unpacked:
            raise InputError(f"{where}: this file was compressed twice. {unpack}")
        if start.startswith(signature):
            other_formats = ", or give a spreadsheet or NumPy archive its own ending" if ending == ".zip" else ""
            raise InputError(f"{where}: this file is compressed. Add {ending} to its name{other_formats}")
    for signature, packer in _OTHER_PACKERS.items():
        if start.startswith(signature):
            raise InputError(f"{where}: {packer} has compressed this file. {unpack}")
    if start[257:262] == b"ustar":
        raise InputError(f"{where}: this is an archive. {unpack}")
