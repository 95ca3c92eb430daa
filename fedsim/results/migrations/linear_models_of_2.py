"""The linear problems of version 0.16.0, which dropped more columns, and weighted the sites of LIBSVM files equally."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

_RULE = "drops_close_columns"


def run(facts: dict[str, Any]) -> dict[str, Any]:
    return _with_rule(facts) if facts.get("problem", {}).get("data") else facts


def with_defaults(sections: dict[str, Any]) -> dict[str, Any]:
    problem = sections.get("problem")
    data = problem.get("data") if isinstance(problem, Mapping) else None
    if isinstance(data, Mapping):
        files = data["file"] if isinstance(data.get("file"), list) else [data.get("file")]
        endings = {ending for file in files for ending in Path(str(file).lower()).suffixes[-2:]}
        if data.get("kind") == "libsvm" or (data.get("kind") is None and endings & {".libsvm", ".svm"}):
            sections = {"problem_defaults": {}} | sections
    return sections if data is None else _with_rule(sections)


def _with_rule(entries: dict[str, Any]) -> dict[str, Any]:
    return entries | {"kept_rules": [*entries.get("kept_rules", ()), _RULE]}
