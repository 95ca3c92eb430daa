"""Lists the kinds of each section of a scenario, and describes their keys: `fedsim list`, `fedsim list data csv`."""

from __future__ import annotations

import json
from pathlib import Path
from textwrap import fill
from typing import Any

from fedsim.components import registry
from fedsim.errors import InputError, did_you_mean

SCHEMA = Path(__file__).parents[1] / "schema.json"
WIDTH = 110
SHARED_CLASS_BY_SECTION = {  # sections whose kinds share one class
    "rates": "fedsim.topology.sections:Rates",
    "mixing": "fedsim.topology.sections:Mixing",
    "adversary": "fedsim.api.byzantine:Attack",
}
SUMMARIES = {
    "uniform": "the same rate for all edges (default)",
    "metropolis": "weights or rates 1/(1 + d), where d is the larger number of neighbours of the two nodes",
    "degree": "rates 1/d_i + 1/d_j, where d_i is the number of neighbours of node i",
    "sdp": "optimal rates, with a certificate",
    "max_degree": "the same weight 1/(1 + d) for all edges, where d is the largest number of neighbours",
    "fdla": "optimal weights for fast averaging, which may be negative",
    "fastest_mixing": "optimal weights for fast averaging, without negative ones",
    "one_peer": "in each round, a node receives from one neighbour, in turn",
    "matchings": "in each round, random pairs of neighbours average their models",
    "matcha": "random matchings with optimal probabilities",
    "file": "a matrix from the file that the key `file` names",
    "sign_flip": "sends the negative message, times `strength`",
    "alie": "sends the honest mean minus `strength` standard deviations",
    "ipm": "sends the negative mean of the honest messages, times `strength`",
    "none": "sends true messages, for attacks on `records`",
}
TRAITS = """To choose a method for a network without a server:

  graph         supported graphs
  assumptions   on the functions of the nodes
  exact         "yes" if a constant step size leads to the minimiser, even if the nodes' data differ. Other methods only
                reach a neighbourhood of the minimiser. Both statements are for gradients of all records.
  sends         numbers that a node sends to each neighbour in a round; dim is the length of the model
  time-varying  whether the graph may change during a run, for example because nodes fail
"""


def kinds_by_section() -> dict[str, dict[str, str]]:
    """Return the kinds of all sections of a scenario, as `{section: {kind: one line about it}}`.

    They are read from the JSON schema, so that no numerical code is imported.
    """
    schema = json.loads(SCHEMA.read_text(encoding="utf-8"))
    sections = schema["properties"]
    kinds = {name: _described_kinds(sections[name]) for name in ("algorithm", "problem")}
    for name in (*registry.MODULES, "model"):  # The schema has these sections among its definitions.
        kinds[name] = _described_kinds(schema["$defs"][name])
    kinds["topology"] = _described_kinds(sections["topology"])
    # A last line stands for the topologies that are not listed.
    kinds["topology"]["..."] = "any generator of networkx by its name, or `file: ...` instead of a kind"
    for name in SHARED_CLASS_BY_SECTION:
        kinds[name] = _enumerated_kinds(sections[name])
    return kinds


def _described_kinds(section_schema: dict[str, Any]) -> dict[str, str]:
    """Return `{kind: description}` for a section whose JSON schema has one alternative for each kind."""
    return {choice["title"]: choice["description"] for choice in section_schema["anyOf"] if "title" in choice}


def _enumerated_kinds(section_schema: dict[str, Any]) -> dict[str, str]:
    """Return `{kind: description}` for a section whose kinds share one class, so that its schema only names them."""
    kind = section_schema["properties"]["kind"]
    # If the key accepts other values, too, the names are its first alternative.
    choices = kind.get("enum") or kind["anyOf"][0]["enum"]
    return {choice: SUMMARIES[choice] for choice in choices}


def traits_by_algorithm() -> dict[str, dict[str, str]]:
    """Return the properties that help to choose an algorithm: the columns of a table, by kind of algorithm."""
    choices = json.loads(SCHEMA.read_text(encoding="utf-8"))["properties"]["algorithm"]["anyOf"]
    return {choice["title"]: choice["x-traits"] for choice in choices if "x-traits" in choice}


def as_columns(rows: dict[str, dict[str, str]]) -> str:
    """Format `{name of the row: {heading: text}}` as a table of aligned lines. All rows have the same headings."""
    first_row = next(iter(rows.values()))
    table = [["", *first_row]]
    table += [[name, *row.values()] for name, row in rows.items()]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in table]
    return "\n".join(lines)


def describe(section: str, kind: str) -> str:
    """Return the description of a kind and of its keys. For a cluster or a scenario, return its file.

    Raises:
        InputError: there is no such kind.
    """
    if section in ("cluster", "scenario"):
        return _shipped_file(section, kind)
    from fedsim.cli.keys import text_of

    if section == "topology":
        from fedsim.topology.generators import generator_of_kind, keys_of_kind

        # A function that generates the graph has the description, and a separate class has the keys.
        documented = generator_of_kind(kind)
        keys_class = keys_of_kind(kind)
    else:
        documented = keys_class = _class_of(section, kind)
    key_lines = _key_lines(keys_class)
    text = text_of(documented) or kind
    return "\n".join([text, "", "keys", *key_lines]) if key_lines else text


def _shipped_file(section: str, name: str) -> str:
    """Return the text of a shipped cluster or scenario, or raise an InputError if there is none of this name."""
    if section == "cluster":
        from fedsim.cluster.files import shipped
    else:
        from fedsim.scenario.shipped import shipped

    known = shipped()
    if name not in known:
        raise InputError(f"{section}: {name!r} is unknown{did_you_mean(name, known)}; known: {', '.join(known)}")
    return known[name].read_text(encoding="utf-8").rstrip()


def _class_of(section: str, kind: str) -> type:
    """Return the class that declares the keys of a kind, or raise an InputError if the section lacks this kind."""
    from fedsim.scenario import apps

    is_flower_app = (section, kind) == ("problem", apps.APP_KIND)  # Its keys have a class of their own.
    if is_flower_app:
        return registry.find(section, apps.KEYS_CLASS, Path.cwd())
    has_class_for_each_kind = section not in SHARED_CLASS_BY_SECTION
    if has_class_for_each_kind:
        return registry.find(section, kind, Path.cwd())
    # All kinds of this section share one class, so only the name of the kind is left to check.
    kinds = kinds_by_section()[section]
    if kind not in kinds:
        raise InputError(f"{section}.kind: {kind!r} is not known{did_you_mean(kind, kinds)}; known: {', '.join(kinds)}")
    return registry.find(section, SHARED_CLASS_BY_SECTION[section], Path.cwd())


def _key_lines(keys_class: type) -> list[str]:
    """Return a line with the values and the default of each key, followed by its indented meaning."""
    from fedsim.cli.keys import keys_of_section

    lines = []
    for key in keys_of_section(keys_class):
        if key.is_required:
            default = "required"
        elif key.default == "null":
            default = "optional"
        else:
            default = f"default {key.default}"
        lines.append(f"  {key.name}: {key.values}; {default}")
        if key.meaning:
            lines.append(fill(key.meaning, WIDTH, initial_indent=" " * 6, subsequent_indent=" " * 6))
    return lines
