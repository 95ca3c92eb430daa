"""Advice on a run: its causes with their overrides, and the command that applies them."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from fedsim.errors import shell_word


class Finding(NamedTuple):
    """A fact of a run, and the overrides that follow from it, by dotted key."""

    cause: str
    overrides: Mapping[str, Any]

    def __str__(self) -> str:
        return f"{self.cause}. Set {' '.join(as_words(self.overrides))}" if self.overrides else self.cause


def overrides_of(findings: Iterable[Finding]) -> dict[str, Any]:
    return {key: value for finding in findings for key, value in finding.overrides.items()}


def common_advice(runs: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the advice in the facts of some runs, if it is the same for all. An override would change each of them."""
    of_runs = [facts.get("advice", {}) for facts in runs]
    return of_runs[0] if of_runs and all(advice == of_runs[0] for advice in of_runs) else {}


def as_sentences(findings: Iterable[Finding]) -> str:
    return ". ".join(text[:1].upper() + text[1:] if text.split()[0].isalpha() else text for text in map(str, findings))


def rounded(value: float) -> float:
    """Round to two digits, so that a suggestion is short, and does not depend on rounding errors."""
    return float(f"{value:.2g}")


def as_words(overrides: Mapping[str, Any]) -> list[str]:
    """Return overrides as quoted arguments of the command line."""
    return [
        shell_word(f"{key}={value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}")
        for key, value in overrides.items()
    ]


def command(arguments: Sequence[str], advice: Mapping[str, Any]) -> str:
    """Return `fedsim run` with these arguments and the advice, which replaces earlier overrides of its keys."""
    kept = [word for word in arguments if word.partition("=")[0] not in advice]
    return " ".join(["fedsim run", *map(shell_word, kept), *as_words(advice)])
