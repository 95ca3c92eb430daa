"""Refuses JSON whose depth would exhaust the stack of its parser."""

from __future__ import annotations

import json
import re
from typing import Any

from fedsim.errors import InputError

MOST_LEVELS = 500
_STRING_OR_BRACKET = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"|(?P<opening>[\[{])|(?P<closing>[\]}])')


def refuse_deep_json(text: bytes, name: str, first_line: int = 1) -> None:
    """Raise an error that names the place at which a text has more than `MOST_LEVELS` open brackets."""
    if text.count(b"[") + text.count(b"{") <= MOST_LEVELS:
        return
    depth = 0
    for token in _STRING_OR_BRACKET.finditer(text):
        depth += (token.lastgroup == "opening") - (token.lastgroup == "closing")
        if depth > MOST_LEVELS:
            line = first_line + text.count(b"\n", 0, token.start())
            column = token.start() - text.rfind(b"\n", 0, token.start())
            raise InputError(
                f"{name}, line {line}, column {column}: the JSON is nested more than {MOST_LEVELS} levels deep. Close"
                " its brackets, or save it in a flat form"
            )


def parsed_json(text: bytes, name: str) -> Any:
    """Return the content of a JSON text. `name` is that of its file."""
    try:
        return json.loads(text)
    except RecursionError:
        refuse_deep_json(text, name)
        raise
