"""Errors of fedsim: invalid input, or a failed run."""

from __future__ import annotations

import difflib
import re
import shlex
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from traceback import FrameSummary, extract_tb, format_exception_only, format_list
from typing import Any, Self

from fedsim.system.authors import is_user_file

Mistake = tuple[tuple[str, ...], str]  # path of a key, and description of the error


class FedsimError(Exception):
    """Base class of all errors that fedsim raises deliberately. The command line prints them without a traceback.

    Attributes:
        on_all_ranks: whether all processes of the job raise this error, so that they can end together.
        advice: the overrides that correct a refused or diverged run, by dotted key. It is empty if fedsim knows none.
    """

    exit_code = 1
    on_all_ranks = False
    advice: Mapping[str, Any] = {}

    def _render_traceback_(self) -> list[str]:
        """Show only the message and the lines of user code in IPython, without the internal traceback."""
        return [*format_list(_calls_in_user_code(self)), f"{type(self).__name__}: {self}"]


class InputError(FedsimError, ValueError):
    """The input is invalid (exit code 2). The message contains the place, the value, and a way to correct it.

    Attributes:
        placed: whether the message already contains file and line.
        path: the key that the message began with before it was placed.
        mistakes: errors in keys of a scenario, each with the path of the key and a description.
        remedy: overrides that get past this error. `study/refusals.py` completes them, and fits them to the problem.
    """

    exit_code = 2
    placed = False
    path: tuple[str, ...] = ()
    mistakes: Sequence[Mistake] = ()
    remedy: Mapping[str, Any] = {}

    def with_remedy(self, overrides: Mapping[str, Any]) -> Self:
        """Set `remedy`, and return the error."""
        self.remedy = overrides
        return self


class Unsupported(InputError):
    """The combination of options is not supported. The message names the part that does not support it."""


class NeedsNetwork(Unsupported):
    """The algorithm uses something that only neural networks have, such as layers or a custom loss."""


class Unavailable(InputError):
    """The scenario is valid, but this machine lacks something that it needs, such as a GPU or an unchanged file."""


class Unsound(InputError):
    """The result would be wrong, or would leak. Unlike other new errors, this one also stops a run that has started."""


class AmbiguousLabels(InputError):
    """The labels are a few whole numbers, which can be classes or amounts."""


class MissingModel(InputError):
    """The state of a custom algorithm does not define which of its fields is the model."""


class RunError(FedsimError):
    """The run has started and then failed (exit code 1).

    Attributes:
        result: if runs have diverged or given up, or the other runs of a study have ended, the observations so far, as
            `fedsim.load` returns them. They can be plotted.
    """

    result: Any = None


class BrokenRule(RunError):
    """A custom algorithm has broken a rule, so that its result would depend on the blocks or on the processes."""


class Unsuccessful(RunError):
    """The method fails on its problem. This is a result, which another attempt would repeat."""


class Diverged(Unsuccessful):
    """The run diverges: its state is not finite, or far worse than its start. The message says when that began.

    Attributes:
        facts: the totals and the other entries of `run.json` at the divergence, if the run has continued beyond it.
    """

    facts: dict[str, Any] | None = None


class DivergedAlone(Diverged):
    """The run diverges, and this rank cannot continue until the others learn of it. So the whole job must end."""


class FedsimWarning(UserWarning):
    """Class of all warnings of fedsim, by which `warnings.filterwarnings` can select them."""


class Coded(str):
    """A note or a mistake with a code. Logic reads the code, so that the words can change."""

    code: str

    def __new__(cls, text: str, code: str = "") -> Self:
        coded = super().__new__(cls, text)
        coded.code = code
        return coded


def code_of(text: str) -> str:
    """Return the code of a note or a mistake, or an empty text."""
    return text.code if isinstance(text, Coded) else ""


def folder_of(error: BaseException) -> Path | None:
    """Return the folder of the run that an error or an interruption has ended, if fedsim has noted it."""
    return vars(error).get("folder")


def refusal(mistakes: Sequence[Mistake]) -> InputError:
    """Return an error that lists all mistakes, one per line."""
    lines = []
    for path, text in mistakes:
        key = ".".join(path)
        lines.append(": ".join(part for part in (key, text) if part))
    error = InputError("\n".join(lines))
    error.mistakes = tuple(mistakes)
    return error


def did_you_mean(given: str, allowed: Iterable[str]) -> str:
    """Return `" (did you mean 'x'?)"` for the closest allowed name, or an empty string."""
    names = list(allowed)
    first_name_by_lower_case: dict[str, str] = {}
    for name in names:
        first_name_by_lower_case.setdefault(name.lower(), name)
    matches = difflib.get_close_matches(given, names, n=1, cutoff=0.6)
    if not matches:  # Try again, and ignore the case.
        matches = difflib.get_close_matches(given.lower(), first_name_by_lower_case, n=1, cutoff=0.6)
    if not matches:
        return ""
    closest = matches[0]
    if closest in first_name_by_lower_case:  # A match in lower case gets back the spelling of the allowed name.
        closest = first_name_by_lower_case[closest]
    return f" (did you mean {closest!r}?)"


def few(names: Iterable[str], most: int = 10) -> str:
    """Return the names, separated by commas, in at most `most` entries. With `most=3`, a to e give "a, b, 3 more"."""
    all_names = list(names)
    if len(all_names) <= most:
        shown = all_names
    else:
        shown = [*all_names[: most - 1], f"{len(all_names) - most + 1} more"]
    return ", ".join(shown)


def counted(count: int, noun: str) -> str:
    """Return a number with its noun, such as "1 run" or "2 runs"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def quoted(value: object, most: int = 100) -> str:
    """Return the Python representation of a value for an error message. Long values are shortened."""
    text = repr(value)
    return text if len(text) <= most else f"{text[:most]}..."


def shell_word(value: object) -> str:
    """Return a path or a text as one word of a command that the user can paste into the shell of this system."""
    text = str(value)
    if sys.platform != "win32":
        return shlex.quote(text)
    if re.fullmatch(r"[\w.:/\\=+-]+", text):
        return text
    # Between double quotes, cmd leaves & | < > ^ alone. A quote is doubled, since \" would end this protection.
    # Backslashes only need an escape before a quote, which includes the closing one.
    escaped = re.sub(r'(\\+)(?="|\Z)', r"\1\1", text).replace('"', '""')
    return f'"{escaped}"'


def printable(text: str) -> str:
    """Return text that is safe for a terminal, with control characters replaced by escape sequences."""
    return "".join(c if c.isprintable() or c in "\n\t" else ascii(c)[1:-1] for c in text)


def own_line(error: BaseException) -> str:
    """Return "FILE, line N" for the innermost call in user code, or in a library if no user code was involved."""
    calls = _calls_in_user_code(error) or extract_tb(error.__traceback__)
    innermost = calls[-1]
    return f"{innermost.filename}, line {innermost.lineno}"


@contextmanager
def with_user_traceback() -> Iterator[None]:
    """Let IPython show only the user's own lines of an error that has passed through code of the user."""
    try:
        yield
    except Exception as error:
        user_calls = _calls_in_user_code(error)
        if user_calls and not isinstance(error, FedsimError):
            lines = [*format_list(user_calls), *format_exception_only(error)]
            # IPython shows the lines that `error._render_traceback_()` returns.
            # `partial(list, lines)` acts like `lambda: list(lines)`, but it can be pickled with the error.
            vars(error)["_render_traceback_"] = partial(list, lines)
        raise


def _calls_in_user_code(error: BaseException) -> list[FrameSummary]:
    """Return the calls in a traceback that are outside of all libraries, with the innermost one last."""
    # Cython modules name their source files without a folder.
    return [
        call
        for call in extract_tb(error.__traceback__)
        if is_user_file(call.filename) and not call.filename.endswith((".pyx", ".pxd", ".pxi"))
    ]


class Stopped(BaseException):
    """All processes have stopped after a checkpoint, because one of them has received a signal (SIGTERM, Ctrl-C).

    Like `KeyboardInterrupt`, it is not an `Exception`. Scripts that catch the errors of failed runs still stop.
    """

    exit_code = 1

    def _render_traceback_(self) -> list[str]:
        """Show in IPython how to resume the run, because the cell has no result."""
        return [f"Stopped: {self} (folder = {str(folder_of(self) or '')!r}; continue with fedsim.resume)"]


def advice_to_install(extra: str = "") -> str:
    """Return the sentence on a missing package. Its bare name could give a version that breaks the other packages."""
    target = f'".[{extra}]"' if extra else "."
    return f"Run `pip install {target}` in the folder of fedsim's source"
