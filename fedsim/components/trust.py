"""Keeps the code that a copied result folder names from running, at the places where code is imported or started.

While fedsim works on such a folder, `refuse_code` rejects everything but the code that the user has named. The state is
an environment variable, so that threads and the processes of a sweep have it, too. `results/ownership.py` decides which
folders are trusted.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from fedsim.errors import InputError, shell_word

RESTRICTIONS_VARIABLE = "FEDSIM_UNTRUSTED"
Code = tuple[str, Path]  # a name such as `file.py:Class`, a command or an app, and the folder in which it is looked up


@contextmanager
def distrusting(folder: str | Path, allowed: Iterable[Code] = ()) -> Iterator[None]:
    """Reject all code except for the `allowed` one in this context, because it may come from this folder."""
    restrictions = {"folder": str(folder), "allowed": [[name, str(base.resolve())] for name, base in allowed]}
    with _restrictions_in_environment(json.dumps(restrictions)):
        yield


@contextmanager
def trusting() -> Iterator[None]:
    """Allow all code in this context, whose names come from the user."""
    with _restrictions_in_environment(""):
        yield


@contextmanager
def _restrictions_in_environment(restrictions: str) -> Iterator[None]:
    """Set the environment variable that restricts which code may run, for a while. Child processes inherit it.

    `restrictions` is JSON with the folder that is not trusted and the code that is allowed. An empty text allows all.
    """
    before = os.environ.get(RESTRICTIONS_VARIABLE, "")
    os.environ[RESTRICTIONS_VARIABLE] = restrictions
    try:
        yield
    finally:
        os.environ[RESTRICTIONS_VARIABLE] = before


def is_distrusting() -> bool:
    """Return whether fedsim works on a folder that is not trusted."""
    return bool(os.environ.get(RESTRICTIONS_VARIABLE))


def refuse_code(name: str, base: Path) -> None:
    """Inside a `distrusting` context, raise an InputError unless the code `name` is on its list of allowed code.

    Call this before the code runs. `base` is the directory in which `name` is looked up.
    """
    if not is_distrusting():
        return
    restrictions = json.loads(os.environ[RESTRICTIONS_VARIABLE])
    # `distrusting` stores each allowed piece of code as `[name, base]`.
    if [name, str(base.resolve())] in restrictions["allowed"]:
        return
    untrusted_folder = restrictions["folder"]
    raise distrust_error(
        untrusted_folder, distrust_message(untrusted_folder, f"its scenario would run this code: {name}")
    )


def distrust_message(folder: str | Path, danger: str) -> str:
    """Return the sentence that says why a folder is not safe to use."""
    return f"{folder}: this folder was copied or belongs to another user, and {danger}"


def distrust_error(folder: str | Path, why: str) -> InputError:
    """Return the error for a folder that is not safe to use, with the command to trust it."""
    return InputError(f"{why}. If you trust it, `fedsim resume --trust {shell_word(folder)}` makes the folder yours")
