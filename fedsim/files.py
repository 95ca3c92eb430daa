"""Atomic writing of files, their hashes, and the cache folder."""

from __future__ import annotations

import errno
import hashlib
import os
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import IO

from fedsim.errors import InputError, RunError

UNWRITABLE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EIO)
LONGEST_WINDOWS_FOLDER = 247  # characters in its path, by default; that of a file may have 259
TEMPORARY_SUFFIX = ".tmp"
UNNAMED = "run"  # the name of a scenario that has neither a file nor the key `name`
REPLIES = "replies.log"  # the file in the folder of a run that has the replies of an app's clients


def temporary(path: Path) -> Path:
    """Return the temporary name under which `whole` writes a file."""
    return path.with_name(path.name + TEMPORARY_SUFFIX)


def unique_path(folder: Path) -> Path:
    """Return a random name for a temporary file or folder in `folder`.

    Do not pass a folder to `tempfile` instead: on Windows, it tries two billion names if it may not write there.
    """
    return folder / f".{secrets.token_hex(8)}{TEMPORARY_SUFFIX}"


def unnamed_file(folder: Path) -> IO[bytes]:
    """Open a new file in `folder` for reading and writing. It disappears when its last descriptor is closed."""
    # On Linux, most file systems can create a file that never appears in the folder.
    if without_name := getattr(os, "O_TMPFILE", 0):
        with suppress(OSError):
            return os.fdopen(os.open(folder, os.O_RDWR | without_name, 0o600), "r+b")
    path = unique_path(folder)
    # Windows cannot remove an open file, but has a flag with which it removes the file later.
    removed_on_close = getattr(os, "O_TEMPORARY", 0)
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | removed_on_close
    file = os.fdopen(os.open(path, flags, 0o600), "r+b")
    if not removed_on_close:
        path.unlink()
    return file


@contextmanager
def whole(path: Path) -> Iterator[IO[bytes]]:
    """Open a file that replaces the one at `path` when it is complete, so that readers never see a partial file."""
    written = temporary(path)
    try:
        with written.open("wb") as file:
            yield file
        patiently(lambda: os.replace(written, path))
    except BaseException:
        written.unlink(missing_ok=True)
        raise


def patiently(change: Callable[[], object]) -> None:
    """Call `change`, which replaces or removes a file.

    On Windows, this fails while another process has the file open, so it is tried again for up to a second.
    """
    n_retries = 50 if sys.platform == "win32" else 0
    for _ in range(n_retries):
        try:
            change()
            return
        except PermissionError:
            time.sleep(0.02)
    change()  # An error of the last attempt reaches the caller.


SETTLED = 2.0  # seconds after which a further change of a file certainly changes its modification time
_hashes: dict[tuple[str, int, int, int], str] = {}


def is_unwritable(error: OSError) -> bool:
    """Return whether an error comes from a full or read-only disk, or from a path that is too long for Windows."""
    return error.errno in UNWRITABLE or _has_long_path(error)


def _has_long_path(error: OSError) -> bool:
    # Windows reports a path that is too long as a missing file.
    if sys.platform != "win32" or error.errno != errno.ENOENT:
        return False
    paths = filter(None, (error.filename, error.filename2))
    return any(len(os.path.abspath(path)) > LONGEST_WINDOWS_FOLDER for path in paths)


def unwritable(place: Path | str, error: OSError) -> RunError:
    """Return the error of a run whose results cannot be written."""
    # If NumPy can write only a part of the data, it raises an error without an error number.
    is_full = error.errno in (errno.ENOSPC, errno.EDQUOT, None)

    if is_full:
        remedy = "Free some space"
    elif error.errno == errno.EFBIG:
        remedy = "Raise the limit on the size of files (ulimit -f)"
    elif _has_long_path(error):
        remedy = "Choose a folder with a shorter path, or enable long paths in Windows"
    else:
        remedy = "Make it writable"
    return RunError(f"{place}: results cannot be written: {error.strerror or error}. {remedy}")


def sha256_of(place: Path) -> str:
    """Return the SHA-256 of a file.

    Hashes are cached, because all cells of a sweep use the same files. A file that has just changed is not cached: it
    could change again and keep its modification time.
    """
    status = place.stat()
    key = str(place), status.st_ino, status.st_size, status.st_mtime_ns
    if key in _hashes:
        return _hashes[key]
    with place.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    if time.time() - status.st_mtime > SETTLED:
        _hashes[key] = digest
    return digest


RANKS = ("RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK")  # environment variables in which launchers store the rank


@contextmanager
def writing(file: Path) -> Iterator[None]:
    """Report an output file that cannot be written (no permission, full disk) as an error in the input.

    Raises:
        InputError: writing has failed. The message names the file.
    """
    try:
        yield
    except OSError as error:
        raise InputError(f"{file}: cannot be written: {error.strerror}; give another place (--out)") from error


def shipped_folders(what: str) -> list[Path]:
    """Return the folders of built-in `topologies` or `clusters`, in the package or next to it in a checkout."""
    package = Path(__file__).resolve().parent
    return [place for place in (package / f"_{what}", package.parent / what) if place.is_dir()]


def cache_folder() -> Path:
    """Return the cache folder: `$FEDSIM_CACHE`, `$XDG_CACHE_HOME/fedsim` or `~/.cache/fedsim`.

    If there is no writable home folder, as in some containers, it is a temporary folder to which only this user can
    write.
    """
    if os.environ.get("FEDSIM_CACHE"):
        return Path(os.environ["FEDSIM_CACHE"]).expanduser()
    cache_home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    # `expanduser` leaves the tilde if there is no home folder.
    if not cache_home.startswith("~") and usable(Path(cache_home) / "fedsim"):
        return Path(cache_home) / "fedsim"
    return _temporary()


@cache
def _temporary() -> Path:
    """Return a temporary cache folder that belongs to this user.

    fedsim loads compiled code from the cache. A folder that another user has created could contain harmful code.
    """
    place = Path(tempfile.gettempdir()) / f"fedsim-{user()}"
    if usable(place) and place.stat().st_uid == user():
        return place
    return Path(tempfile.mkdtemp(prefix="fedsim-"))


def user() -> int:
    """Return the user id. It is 0 on Windows, where every user has a separate temporary folder."""
    return 0 if sys.platform == "win32" else os.geteuid()


def usable(place: Path) -> bool:
    """Return whether a folder is writable. Create it if it does not exist."""
    try:
        place.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError:
        return False
    return is_writable(place)


def is_writable(folder: Path) -> bool:
    """Return whether this process may add to an existing folder."""
    if sys.platform != "win32":
        return os.access(folder, os.W_OK | os.X_OK)
    # On Windows, `os.access` ignores the permissions. The trial is a folder, because `C:\` allows these, but no files.
    trial = unique_path(folder)
    try:
        trial.mkdir()
    except OSError as error:
        return not isinstance(error, PermissionError)  # Any other error gets its own message later.
    with suppress(OSError):
        trial.rmdir()
    return True


def keep_kernels() -> None:
    """Make sure that libraries find a home folder, and a writable folder in which to keep compiled kernels."""
    _ensure_home()
    _ensure_writable_caches()


def _ensure_home() -> None:
    """Set `HOME` to the cache folder if there is no home folder, because Open MPI does not start without one."""
    # `expanduser` leaves the tilde if there is no home folder.
    lacks_home = os.path.expanduser("~").startswith("~")
    if lacks_home:
        os.environ["HOME"] = str(cache_folder())


def _ensure_writable_caches() -> None:
    """Move the caches of numba and matplotlib to a temporary folder if necessary, and then print a note.

    numba needs a writable folder for its compiled kernels, and only looks in the package and in the home folder.
    """
    if "NUMBA_CACHE_DIR" in os.environ or is_writable(Path(__file__).parent):
        return
    cache = cache_folder()
    if sys.platform == "win32":  # There, numba would try the package's folder for ever.
        os.environ["NUMBA_CACHE_DIR"] = str(cache / "kernels")
    # `cache_folder` falls back to a temporary folder if the home folder is not writable.
    if cache.is_relative_to(tempfile.gettempdir()):
        os.environ["NUMBA_CACHE_DIR"] = str(cache / "kernels")
        os.environ.setdefault("MPLCONFIGDIR", str(cache / "matplotlib"))
        is_rank_zero = all(os.environ.get(rank_variable, "0") == "0" for rank_variable in RANKS)
        if is_rank_zero:
            print(f"fedsim: neither its folder nor a home can be written to; caches are in {cache}", file=sys.stderr)
