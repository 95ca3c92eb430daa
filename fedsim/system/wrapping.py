"""Breaks lines between words. A terminal would break them anywhere, and a pipe gets them whole."""

from __future__ import annotations

import re
import shutil
import textwrap
from typing import TextIO

LABEL = 9  # characters before the text of a labelled line
# A command stands in backticks, or ends a line that has at most a label before it.
COMMAND = re.compile(r"`fedsim [^`]*`|^(\w*  +)?fedsim (run|resume|sweep|compare|report|watch|data) .*")
_GLUE = "\0"  # stands for a space at which no line may break


def wrapped(text: str, stream: TextIO, indent: int | None = None) -> str:
    """Break the lines of a text to the width of the terminal. If `stream` is no terminal, return the text unchanged.

    Continuation lines are indented by `indent` spaces. By default, they align with the text after the first gap of two
    or more spaces, as in a table, or else with the start of the line's text. Commands are never broken.
    """
    if not stream.isatty():
        return text
    width = shutil.get_terminal_size().columns
    return "\n".join(_wrapped_line(line, width, indent) for line in text.split("\n"))


def _wrapped_line(line: str, width: int, indent: int | None) -> str:
    """Break one line at `width`, and indent its continuation lines by `indent`, but by at most `width // 3`.

    If `indent` is None, they align with the second column: in `"--seed  the seed"`, with `the`.
    """
    if indent is None:
        # The pattern matches up to the end of the first gap of two or more spaces, or else the line's indentation.
        prefix = re.match(r".*?\S  +|\s*", line)
        indent = prefix.end() if prefix else 0
    margin = " " * min(indent, width // 3)
    # Paths and options must stay whole, so that they can be copied.
    glued = COMMAND.sub(lambda command: command[0].replace(" ", _GLUE), line)
    filled = textwrap.fill(glued, width, subsequent_indent=margin, break_long_words=False, break_on_hyphens=False)
    return filled.replace(_GLUE, " ")


def labelled(label: str, text: str, stream: TextIO) -> str:
    """Return a text after a label such as `note`."""
    return wrapped(f"{label:<{LABEL - 1}} {text}", stream, LABEL)
