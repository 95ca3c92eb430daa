"""The generated pages of `docs/reference`: keys of scenarios, kinds of components, columns and commands."""

from __future__ import annotations

import ast
import re
from collections import Counter
from dataclasses import replace
from inspect import getdoc, getsource, signature
from itertools import pairwise
from pathlib import Path
from typing import Any

from tables import Group, groups, row, sections_in, summary, table, types_of, without_repetitions

from fedsim.cli.keys import Key, keys_of_section, text_of
from fedsim.columns import TABLE
from fedsim.components import registry
from fedsim.components.factory import keys_of
from fedsim.problems.parameters import PERCEPTRONS
from fedsim.results import facts
from fedsim.scenario.sections import CLASS_BY_SECTION
from fedsim.scenario.selection import DefaultQuestion, Select
from fedsim.topology.generators import BUILT_IN_GENERATORS, Beside, generator_of_kind, keys_of_kind
from fedsim.topology.sections import GraphFile, Mixing, Rates

ROOT = Path(__file__).parent.parent
KEYS = """This page describes the sections of a [scenario](scenarios.md) whose keys do not depend on a
`kind`. A default of "not set" means that you can omit the key.

Other pages describe the kinds of [algorithms](../algorithms/README.md), [problems](problem.md), [data](data.md),
[partitions](partition.md), [losses](loss.md), [models](model.md), [composite terms](composite.md),
[compressors](compressor.md), [robust means](robust.md) and [topologies](topology.md). `fedsim list SECTION KIND` prints
the same on the command line."""
FORMS = """Speeds and latencies can differ between the nodes. In addition to a number or a list with one number for each
node, the keys {keys} accept the following sections."""
COLUMNS = """fedsim records these columns. Counts are cumulative, and summed over all nodes. Every count is also
available per node, for example as `gradients_per_node`.

You can end a run when a column reaches a value, as in `stop: {{gradients: 1000}}`. There, {renamed}.
The columns {without_stop} cannot end a run.

The page on [scores](scores.md) defines further combinations of a model, held-out records and a
score, such as `own_test_f1`, and summaries over the nodes, such as `node_test_accuracy.worst`."""
COMPRESSORS = """Values of `algorithm.compress.kind`. The theory of a method depends on one of two constants of the
compressor Q. In the formulas, `d` is the number of compressed numbers:

- `delta`, if Q is contractive: `E ||v - Q(v)||^2 <= (1 - delta) ||v||^2`. Larger is better.
- `omega`, if Q is unbiased: `E Q(v) = v` and `E ||v - Q(v)||^2 <= omega ||v||^2`. Smaller is better."""
LOSSES = """Values of `problem.loss.kind`, for `problem.kind: linear`. z is the prediction `a'x` of a record,
and y its label. Two classes have the labels -1 and +1.
You can also [write a loss](../guide/custom-problems.md#a-loss).

Each loss has its own scale. To choose one, or a key such as `delta`, compare a score like `validation_mae`, and not
`loss`. No loss has dual gradients, and one with a kink has no Hessian products. Above 1,000 features, the optimum needs
`l2`. With a composite term, it needs L and a positive mu."""
TOPOLOGIES = """Values of `topology.kind`, with their keys. All kinds also have the optional keys `name`, `order` and
`spanning_tree`, which are [those of graph files](keys.md#topology-from-a-file).

You can also use every generator of [networkx](https://networkx.org/documentation/stable/reference/generators.html) by
its name, or read a [graph file](../guide/graphs.md)."""
SECTIONS = {
    "problem": ("Problems", "Values of `problem.kind`."),
    "data": ("Data", "Values of `problem.data.kind`. You can also [use your own table](../guide/own-data.md)."),
    "partition": (
        "Partitions",
        "Values of `problem.partition.kind`. The partition decides which node has which records.",
    ),
    "loss": ("Losses", LOSSES),
    "model": (
        "Models",
        "Values of `problem.model`, for `problem.kind: module`. Keys without a dot belong to `problem.arguments`.",
    ),
    "composite": ("Composite terms", "Values of `problem.composite.kind`."),
    "compressor": ("Compressors", COMPRESSORS),
    "robust": ("Robust means", "Values of `algorithm.robust.kind`."),
}
# Headings of keys that some kinds of a section have in common, by the first of these keys.
COMMON = {
    ("problem", "data"): "Problems with records",
    ("problem", "weights"): "Weights of nodes",
    ("problem", "dim"): "Custom functions and commands",
    ("data", "file"): "Data from files",
    ("data", "label"): "Tables",
    ("data", "samples"): "Synthetic data",
    ("robust", "bad"): "Byzantine clients",
}
LEAST = 6
# Number of kinds from which on a page begins with a table of all of them. A shorter page is its own overview.
MANY_KINDS = 15
# Number of commands from which on an option is described once, before all commands.
MANY_COMMANDS = 3
FACTS = """`result.facts` has the content of a run's `run.json`, or of a study's `study.json`. A key is absent if it does not
apply, or is not known yet. The files store numbers that are not finite as the texts `inf`, `-inf` and `nan`."""
TABLES_OF_FACTS = {
    "Both files": "_FileFacts",
    "`run.json`": "RunFacts",
    "The entry `problem`": "ProblemFacts",
    "The entry `privacy`": "PrivacyFacts",
    "`study.json`": "StudyFacts",
}


def keys_page() -> str:
    """Return the reference of all sections whose keys do not depend on a registered kind."""
    sections = {
        **CLASS_BY_SECTION,
        "rates": Rates,
        "mixing": Mixing,
        "select": Select,
        "question": DefaultQuestion,
        "topology from a file": GraphFile,
    }
    lines = ["# Scenario keys", "", KEYS, ""]
    places: dict[type, list[str]] = {}
    for name, cls in sections.items():
        for path, inner in _inner_sections(name, cls):
            places.setdefault(inner, []).append(path)
    forms = [cls for cls, paths in places.items() if "schedule.node_rates" in paths]
    for name, cls in sections.items():
        lines += [f"## {name}", "", summary(cls), "", *table(keys_of_section(cls))]
        headings = set()
        for inner, paths in places.items():
            if inner in forms or not paths[0].startswith(f"{name}."):
                continue
            heading = _listed(paths) if len(paths) > 1 else f"`{paths[0]}`"
            lines += [] if heading in headings else [f"### {heading}", ""]
            headings.add(heading)
            lines += [summary(inner), "", *table(keys_of_section(inner))]
    lines += ["## Values for each node", "", FORMS.format(keys=_listed(places[forms[0]])), ""]
    for cls in forms:
        lines += [summary(cls), "", *table(keys_of_section(cls))]
    return "\n".join(lines)


def _inner_sections(name: str, cls: type) -> list[tuple[str, type]]:
    """Return the sections that the keys of a section accept, at any depth, with their dotted names."""
    found = []
    for key, hint in types_of(cls).items():
        for inner in sections_in(hint):
            found += [(f"{name}.{key}", inner), *_inner_sections(f"{name}.{key}", inner)]
    return found


def _listed(names: list[str]) -> str:
    quoted = [f"`{name}`" for name in names]
    return f"{', '.join(quoted[:-1])} and {quoted[-1]}"


def kinds_page(section: str) -> str:
    """Return the reference of all kinds of a section. Keys that many kinds have in common are described once."""
    title, introduction = SECTIONS[section]
    documented = {kind: registry.find(section, kind, ROOT) for kind in registry.kinds(section)}
    classes = {kind: _arguments(kind, cls) if section == "model" else cls for kind, cls in documented.items()}
    common = groups(classes, LEAST)
    special = {
        kind: [key for key in keys_of_section(cls) if not _is_common(key, common)] for kind, cls in classes.items()
    }
    if section == "model":
        special |= {kind: _layer_keys(kind) for kind in ("softmax", "mlp")}
    lines = [f"# {title}", "", introduction, ""]
    described = list(documented)
    if len(documented) >= MANY_KINDS:
        described = [kind for kind, cls in documented.items() if special[kind] or text_of(cls).count("\n\n")]
        lines += [row("kind", "description"), "|---|---|"]
        for kind, cls in documented.items():
            lines.append(row(f"[`{kind}`](#{slug(kind)})" if kind in described else f"`{kind}`", summary(cls)))
        lines.append("")
    kinds_by_heading = {}
    for group in common:
        everywhere = len(group.kinds) == len(classes)
        heading = "Common keys" if everywhere else COMMON[section, group.keys[0].name]
        kinds_by_heading[heading] = () if everywhere else group.kinds
        lines += [f"## {heading}", ""]
        lines += ["All kinds have these keys." if everywhere else f"{_listed(list(group.kinds))} have these keys.", ""]
        lines += table(group.keys)
    for kind, (own, as_in_other) in without_repetitions({kind: special[kind] for kind in described}, "#{}").items():
        lines += [f"## {kind}", "", text_of(documented[kind]), ""]
        links = [f"[{h}](#{slug(h)})" for h, kinds in kinds_by_heading.items() if kind in kinds]
        lines += table(own) if own else []
        lines += as_in_other
        lines += [f"{'More keys' if special[kind] else 'Keys'}: {' and '.join(links)}.", ""] if links else []
    return "\n".join(lines)


def _layer_keys(kind: str) -> list[Key]:
    """Return the keys of the problem that describe the layers of `softmax` or `mlp`."""
    names = ("hidden", "activation", "initial") if kind == "mlp" else ("initial",)
    keys = keys_of_section(registry.find("problem", "module", ROOT))
    return [replace(key, name=f"problem.{key.name}") for key in keys if key.name in names]


def _is_common(key: Key, common: list[Group]) -> bool:
    return any(key in group.keys for group in common)


def topology_page() -> str:
    """Return the reference of the graphs that fedsim generates. Their keys are explained by the description."""
    lines = ["# Topologies", "", TOPOLOGIES, "", row("kind", "keys", "description"), "|---|---|---|"]
    for kind in (*BUILT_IN_GENERATORS, "server"):
        keys = [key for key in keys_of_section(keys_of_kind(kind)) if key.name not in vars(Beside())]
        texts = [f"`{key.name}: {key.default}`" if key.default else f"`{key.name}`" for key in keys]
        lines.append(row(f"`{kind}`", ", ".join(texts), summary(generator_of_kind(kind))))
    return "\n".join([*lines, ""])


def slug(heading: str) -> str:
    """Return the address of a heading within its page."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def _arguments(kind: str, model: Any) -> type:
    """Return a class with the arguments of a model that scenarios can set. The first two depend on the data."""
    cls = keys_of(model, len(signature(model).parameters) if kind in PERCEPTRONS else 2, typed=True)
    cls.__doc__ = (getdoc(model) or "").replace("Args:\n", "Attributes:\n")
    return cls


def columns_page() -> str:
    """Return the reference of all recorded columns."""
    renamed = [f"`{column.name}` is called `{column.stop}`" for column in TABLE if column.stop not in ("", column.name)]
    without_stop = [column.name for column in TABLE if not column.stop]
    introduction = COLUMNS.format(renamed=", and ".join(renamed), without_stop=_listed(without_stop))
    lines = ["# Columns and metrics", "", introduction, "", row("column", "meaning"), "|---|---|"]
    lines += [row(f"`{column.name}`", column.meaning or column.label) for column in TABLE]
    return "\n".join([*lines, ""])


def command_line_page() -> str:
    """Return the reference of the command line, as typer writes it, with a list of links to the commands."""
    import typer
    from typer.cli import get_docs_for_click

    from fedsim.cli.main import app

    command = typer.main.get_command(app)
    with typer.Context(command, info_name="fedsim") as context:
        text = get_docs_for_click(obj=command, ctx=context, name="fedsim")
    # Each command's section describes it, so the list at the top only has the groups of `--help`.
    groups: dict[str, list[str]] = {}
    for name, subcommand in command.commands.items():
        groups.setdefault(subcommand.rich_help_panel, []).append(f"[`{name}`](#fedsim-{name})")
    overview = "".join(f"* {title}: {', '.join(links)}.\n" for title, links in groups.items())
    text = re.sub(r"(?<=\*\*Commands\*\*:\n\n)(\* .*\n)+", overview, text, count=1)
    text = re.sub(r"\*\*Commands\*\*:\n\n\* `get`.*\n\n", "", text)
    # Every command has `--help`, so only the first list names it.
    first, option, rest = text.partition("* `--help`: Show this message and exit.\n")
    text = first + option + rest.replace(option, "").replace("**Options**:\n\n\n", "")
    text = re.sub(r"\*\*Usage\*\*:\n\n```console\n\$ (.*)\n```", r"`\1`", text)
    return f"# Command line\n\n{_with_common_options(text).partition(chr(10))[2].strip()}\n"


def _with_common_options(text: str) -> str:
    """Return typer's page, in which options that many commands have are described once, and only named afterwards."""
    counts = Counter(re.findall(r"^\* `.*\n", text, re.MULTILINE))
    common = {line: line.split("`")[1].split()[0] for line, count in counts.items() if count >= MANY_COMMANDS}
    start, *sections = re.split(r"^(?=## )", text, flags=re.MULTILINE)
    pieces = [start, "## Common options\n\n", *common, "\n"]
    for section in sections:
        lines = section.splitlines(keepends=True)
        names = ", ".join(f"`{common[line]}`" for line in lines if line in common)
        own = "".join(line for line in lines if line not in common)
        pieces.append(re.sub(r"\*\*(Options|Arguments)\*\*:\n\n\n", "", own))
        pieces.append(f"[Common options](#common-options): {names}.\n\n" if names else "")
    return "".join(pieces)


def facts_page() -> str:
    """Return the reference of `run.json` and `study.json`, from the text below each key in `results/facts.py`."""
    classes = {node.name: node for node in ast.parse(getsource(facts)).body if isinstance(node, ast.ClassDef)}
    lines = ["# Facts of runs and studies", "", FACTS, ""]
    for title, name in TABLES_OF_FACTS.items():
        keys = [pair for pair in pairwise(classes[name].body) if isinstance(pair[0], ast.AnnAssign)]
        lines += [f"## {title}", "", "| key | meaning |", "|---|---|"]
        lines += [f"| `{key.target.id}` | {text.value.value} |" for key, text in keys] + [""]
    return "\n".join(lines)


def references() -> dict[str, str]:
    """Return the generated pages of `docs/reference` by name."""
    pages = {"keys": keys_page(), "columns": columns_page(), "command-line": command_line_page()}
    pages |= {"topology": topology_page(), "facts": facts_page()}
    return pages | {section: kinds_page(section) for section in SECTIONS}
