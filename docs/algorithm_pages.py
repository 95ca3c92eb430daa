"""The generated pages about algorithms: one for each kind, a comparison of all, and the keys that many of them have."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import cache
from inspect import cleandoc
from pathlib import Path
from textwrap import dedent
from typing import Any

import yaml
from formulas import FORMULAS
from tables import (
    FOR_PRIVACY,
    groups,
    linked,
    remark_on_default,
    row,
    sections_in,
    summary,
    table,
    types_of,
    without_repetitions,
)

from fedsim.algorithms.on_tables import OnTables
from fedsim.algorithms.private import PrivateAlgorithm
from fedsim.cli.keys import Key, keys_of_section, text_of
from fedsim.components import registry
from fedsim.components.declared_keys import kinds_of
from fedsim.report.sources import MEANING as PROVENANCE

ROOT = Path(__file__).parent.parent
BLOCK = re.compile(r"(?:^    .*\n?)+", re.MULTILINE)
# A paragraph that only refers to the options of another method. The page lists these options itself.
AS_IN_OTHER = re.compile(
    r"^The (other )?options? (`\w+`,? |and )*(works? as in|are those of) `\w+`(, but `eta` is required)?\.(\n\n| )",
    re.M,
)
NETWORKS = """## Networks without a server

- **graph:** whether the method needs an undirected graph, or also supports directed graphs.
- **assumptions** on the functions of the nodes.
- **exact:** with a constant step size and gradients of all records, the method converges to the minimiser, even if the
  data are heterogeneous. Other methods converge to a neighbourhood of the minimiser, which shrinks with the step size.
- **sends:** how many numbers a node sends to each neighbour in a round. `dim` is the length of the model. Asynchronous
  methods have no rounds, so their numbers are per exchange, or per wake of a node.
- **time-varying:** whether the method supports a `mixing` that changes from round to round, or failures of nodes and
  links. Whatever this column says, asynchronous methods accept the failures of a `cluster`, but no changing
  `mixing`.

`dgd`, `atc` and `diging` are other names of `decentralized_sgd` and `gradient_tracking`, with a fixed value of
`order`."""
GROUPS = {
    "Federated learning": "The clients communicate only with a server. [Federated learning](../guide/federated.md) "
    "compares the most important methods.",
    "Without gradients": "These methods only need function values. See [black boxes](../guide/black-boxes.md).",
    "Differential privacy": "These methods add noise, so that the result reveals little about single records or "
    "clients. See [privacy](../guide/privacy.md).",
    "Mixtures of experts": "See [mixtures of experts](../guide/experts.md).",
    "Averages, and a baseline": "Gossip computes the average of the starting points. All-reduce SGD is a baseline in "
    "which all nodes know the mean gradient.",
}
COMMON = """Many [algorithms](../algorithms/README.md) have the keys on this page. The page of each algorithm
describes its other keys."""
ON_TABLES = """On a table, a linear model or a perceptron needs none of the required keys. fedsim
[derives them](../reference/privacy.md#keys-from-public-numbers), unless you set a step size."""
# Number of algorithms from which on a key is described on the page of common keys.
MANY = 4


def page(kind: str) -> str:
    """Return the page of one algorithm."""
    cls = registry.find("algorithm", kind, ROOT)
    start, _, rest = text_with_formulas(kind, cls).partition("\n\n")
    # Baselines have a description instead of a paper, which starts with a small letter. The docstring cites a paper.
    source = cls.paper if cls.paper[0].islower() else PROVENANCE[cls.provenance]
    lines = [f"# {kind}", "", start, "", f"`algorithm: {{kind: {kind}}}` · {source}", ""]
    lines += [AS_IN_OTHER.sub("", rest), ""]
    if example := cleandoc(cls.__doc__ or "").partition("\nExample:\n")[2]:
        lines += ["## Example", "", "```pycon", dedent(example), "```", ""]
    lines += ["## Parameters", ""]
    lines += [ON_TABLES, ""] if issubclass(cls, OnTables) and cls._keys_on_tables() else []
    common = [key for key in _keys(kind) if key in common_keys()]
    own, as_in_other = _own_keys()[kind]
    with_sections = {key.name for key in own if _accepts_same_sections(cls, key.name)}
    if own or not (common or as_in_other):
        lines += table(own, lambda key: _linked(key.name) if key.name in with_sections else f"`{key.name}`")
    lines += as_in_other
    if common:
        lines += [f"Common keys: {', '.join(map(_with_default, common))}.", ""]
    return "\n".join([*lines, *scenarios(kind)])


def _keys(kind: str) -> list[Key]:
    cls = registry.find("algorithm", kind, ROOT)
    # Other methods have a key `clip_grad` with another meaning, so a link to the common keys would mislead.
    radii = cls.radii if issubclass(cls, PrivateAlgorithm) else ()
    return [
        replace(key, meaning=f"{key.meaning}. {FOR_PRIVACY}") if key.name in radii else key
        for key in keys_of_section(cls)
    ]


@cache
def _own_keys() -> dict[str, tuple[list[Key], list[str]]]:
    """Return the keys that the page of each algorithm describes, and its reference to the page of a related one."""
    special = {kind: [key for key in _keys(kind) if key not in common_keys()] for kind in registry.kinds("algorithm")}
    return without_repetitions(special, "{}.md#parameters")


def _linked(name: str) -> str:
    return f"[`{name}`](../reference/algorithm-keys.md#{name})"


def _with_default(key: Key) -> str:
    """Return a link to a common key, with its default if it has one."""
    return _linked(key.name) + remark_on_default(key)


def _accepts_same_sections(cls: type, name: str) -> bool:
    """Return whether a key accepts only sections that the page of common keys describes under this name."""
    sections = sections_in(types_of(cls)[name])
    return bool(sections) and {*sections} <= {*common_sections().get(name, ())}


def text_with_formulas(kind: str, cls: type) -> str:
    """Return a docstring as Markdown. Formulas in LaTeX replace its indented blocks.

    Raises:
        ValueError: `docs/formulas.py` has another number of formulas than the docstring.
    """
    text, formulas = text_of(cls), FORMULAS.get(kind, [])
    blocks = len(BLOCK.findall(text))
    if blocks != len(formulas):
        raise ValueError(f"{cls.__name__} has {blocks} blocks of formulas, and docs/formulas.py has {len(formulas)}")
    remaining = iter(formulas)
    return BLOCK.sub(lambda _block: f"$$\n{next(remaining)}\n$$\n", text)


def index() -> str:
    """Return the page that compares all algorithms."""
    classes = {kind: registry.find("algorithm", kind, ROOT) for kind in registry.kinds("algorithm")}
    traits = {kind: cls.traits.columns() for kind, cls in classes.items() if cls.traits}
    heads = next(iter(traits.values()))
    start = (
        f"fedsim contains {len(classes)} methods. Each one has a page with its formulas, its parameters, its paper "
        "and the differences from it. [The suite](../suite/README.md) compares tuned methods."
    )
    lines = ["# Algorithms", "", start, "", NETWORKS, "", row("kind", *heads), "|---" * (len(heads) + 1) + "|"]
    lines += [row(f"[{kind}]({kind}.md)", *cells.values()) for kind, cells in traits.items()]
    for title, text in GROUPS.items():
        lines += ["", f"## {title}", "", text, "", row("kind", "description"), "|---|---|"]
        for kind, cls in classes.items():
            if kind not in traits and _group_of(kind, cls) == title:
                lines.append(row(f"[{kind}]({kind}.md)", summary(cls)))
    return "\n".join([*lines, ""])


def _group_of(kind: str, cls: type) -> str:
    """Return the heading under which the page with all algorithms lists a method."""
    if issubclass(cls, PrivateAlgorithm):
        return "Differential privacy"
    if cls.__module__.startswith("fedsim.moe"):
        return "Mixtures of experts"
    if kind.endswith("_gossip") or kind == "allreduce_sgd":
        return "Averages, and a baseline"
    on_values = cls.__module__.rpartition(".")[2] in ("fzoos", "fedzo", "cbo", "zo_rank_sgd", "decomfl")
    return "Without gradients" if on_values else "Federated learning"


def scenarios(kind: str) -> list[str]:
    """Return the section with links to the shipped scenarios that run this algorithm, if any."""
    links = []
    for file, content in _shipped().items():
        changes = (v or {} for v in (content.get("variants") or {}).values())
        kinds = {content.get("algorithm", {}).get("kind")} | {
            v.get("algorithm.kind") or (v.get("algorithm") or {}).get("kind") for v in changes
        }
        if kind in kinds:
            links.append(f"[{file.stem}](../../{file.relative_to(ROOT)})")
    if not links:
        return []
    return ["## Scenarios", "", f"{', '.join(links)}.", ""]


@cache
def _shipped() -> dict[Path, dict[str, Any]]:
    """Return the content of every shipped scenario by its file."""
    return {file: yaml.safe_load(file.read_text()) for file in sorted((ROOT / "scenarios").rglob("*.yaml"))}


@cache
def common_keys() -> dict[Key, tuple[str, ...]]:
    """Return the keys that many algorithms have in common, with the kinds of these algorithms."""
    classes = {kind: registry.find("algorithm", kind, ROOT) for kind in registry.kinds("algorithm")}
    return {key: group.kinds for group in groups(classes, 1) if len(group.kinds) >= MANY for key in group.keys}


@cache
def common_sections() -> dict[str, list[type]]:
    """Return the sections that common keys accept, by the name of the key."""
    found: dict[str, list[type]] = {}
    for key, kinds in common_keys().items():
        for section in sections_in(types_of(registry.find("algorithm", kinds[0], ROOT))[key.name]):
            if section not in found.setdefault(key.name, []):
                found[key.name].append(section)
    return {name: sections for name, sections in found.items() if sections}


def common_page() -> str:
    """Return the page about keys that many algorithms have in common."""
    lines = ["# Common keys of algorithms", "", COMMON, ""]
    described: dict[type, str] = {}
    for name in sorted({key.name for key in common_keys()}):
        lines += [f"## {name}", ""]
        for key, kinds in common_keys().items():
            if key.name == name:
                links = ", ".join(f"[{kind}](../algorithms/{kind}.md)" for kind in kinds)
                lines += [f"{key.meaning[:1].upper()}{key.meaning[1:]}.", ""]
                lines += [f"Values: {linked(key.values)}. Methods: {links}.", ""]
        sections = common_sections().get(name, [])
        # All schedules of a step size have some keys in common.
        common = [] if len(sections) < 2 else [key for key in keys_of_section(sections[0]) if _in_all(key, sections)]
        lines += ["All kinds of this section have these keys:", "", *table(common)] if common else []
        for section in sections:
            if section in described:
                place = described[section]
                lines += [f"`{' | '.join(kinds_of(section))}`: see [{place}](#{place}).", ""]
                continue
            described[section] = name
            own = [key for key in keys_of_section(section) if key not in common]
            lines += [f"### {name}: {', '.join(kinds_of(section))}", "", text_of(section), ""]
            lines += table(own) if own else []
    return "\n".join(lines)


def _in_all(key: Key, sections: list[type]) -> bool:
    return all(key in keys_of_section(section) for section in sections)
