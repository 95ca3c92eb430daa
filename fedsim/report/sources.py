"""Sources of the algorithms, their differences from the papers, their guarantees, and the privacy of the runs."""

from __future__ import annotations

import ast
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.columns import rounded_up, with_guarantee_kept
from fedsim.errors import few
from fedsim.privacy.statement import MEANING as RELATIONS
from fedsim.privacy.statement import SIMULATION, pairwise_protection, weakest_assumptions
from fedsim.report.parts import Table, setting_text, text_of
from fedsim.report.runs import first_run_by_variant
from fedsim.results.labels import published_name
from fedsim.results.result import guarantee_in

if TYPE_CHECKING:
    from fedsim.results.result import Result, StudyResult

# Docstrings of algorithms list the differences from the paper in a paragraph that starts like this.
DIFFERENCES = re.compile(r"\bDifferences( (from|to) [^:]+)?:.*")
MEANING = {
    "paper": "written from the paper",
    "authors' code": "follows the authors' code",
    "reconstruction": "written without access to the paper, and checked as its description says",
    "extension": "fedsim's own form of this method, which the paper does not describe",
}


@dataclass(frozen=True)
class Source:
    """One algorithm of a study.

    Attributes:
        variants: names of the variants that use it.
        differences: paragraphs of its documentation about differences from the paper or the authors' code.
        text: its whole documentation.
        notes: its notes on these runs.
        guarantees: the bound of each variant as text, with the violated assumptions.
    """

    name: str
    paper: str
    provenance: str
    variants: list[str]
    differences: list[str]
    text: str
    notes: list[str]
    guarantees: list[str]


def sources(result: Result | StudyResult) -> list[Source]:
    """Return the algorithms of the runs, in the order of the study."""
    groups: dict[str, dict[str, Result]] = {}
    for name, run in first_run_by_variant(result).items():
        if "algorithm" in run.facts:
            groups.setdefault(run.facts["algorithm"], {})[name] = run
    return [_source(kind, runs) for kind, runs in groups.items()]


def _source(kind: str, run_by_variant: dict[str, Result]) -> Source:
    """Describe an algorithm, given the first run of each variant that uses it."""
    facts = next(iter(run_by_variant.values())).facts
    text = _documentation(kind)
    paragraphs = [" ".join(paragraph.split()) for paragraph in text.split("\n\n")]
    return Source(
        name=published_name(kind),
        paper=facts["paper"],
        provenance=MEANING.get(facts["provenance"]) or str(facts["provenance"]),
        variants=list(run_by_variant),
        differences=[match[0] for paragraph in paragraphs if (match := DIFFERENCES.search(paragraph))],
        text=text,
        notes=_merged_lines({name: run.facts.get("notes", []) for name, run in run_by_variant.items()}),
        guarantees=_merged_lines(
            {name: _guarantee_lines(guarantee_in(run.facts)) for name, run in run_by_variant.items()}
        ),
    )


def _documentation(kind: str) -> str:
    """Return the docstring of a built-in algorithm. For a custom one it is empty, since a report runs no user code."""
    from fedsim.components import registry

    location = registry.KINDS["algorithm"].get(kind, "")  # of the form "package.module:Class"
    module, _, class_name = location.partition(":")
    if not module:
        return ""
    # The source is only read. Importing it would import torch, which takes longer than the rest of the page.
    folder_above_fedsim = Path(__file__).parents[2]
    file = folder_above_fedsim.joinpath(*module.split(".")).with_suffix(".py")
    for node in ast.parse(file.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.ClassDef) and node.name == class_name:
            return ast.get_docstring(node) or ""
    return ""


def _guarantee_lines(guarantee: dict[str, Any] | None) -> list[str]:
    """Return a line with the convergence bound that `run.json` records, or no line if the run has none.

    If a hypothesis of the theorem is broken, the formula is no bound. It then only indicates a slope on a log axis.
    """
    if not guarantee:
        return []
    metric = guarantee["metric"]
    right_side = f"{guarantee['prefactor']:.4g} · {metric}(0) · exp(-{guarantee['rate']:.6g} t)"
    formula = f"{metric}(t) ≤ {right_side}, {guarantee['source']}"
    broken_hypotheses = guarantee["broken"]
    if not broken_hypotheses:
        return [f"{formula}; all hypotheses hold"]
    return [f"{formula}; a slope only, since these hypotheses are broken: {'; '.join(broken_hypotheses)}"]


def _merged_lines(lines_by_variant: dict[str, list[str]]) -> list[str]:
    """Return each line once. If it does not concern all variants, it starts with the names of those concerned."""
    variants_by_line: dict[str, list[str]] = {}
    for name, lines in lines_by_variant.items():
        for line in lines:
            variants_by_line.setdefault(line, []).append(name)
    n_variants = len(lines_by_variant)
    return [line if len(names) == n_variants else f"{few(names)}: {line}" for line, names in variants_by_line.items()]


def privacy(result: Result | StudyResult) -> tuple[list[str], list[Table]]:
    """Return lines and tables about privacy. They are empty if no run is private."""
    private_runs = {name: run for name, run in first_run_by_variant(result).items() if run.facts.get("privacy")}
    if not private_runs:
        return [], []
    lines = _total_privacy_lines(result.facts.get("privacy") or {})
    if simulated := [name for name, run in private_runs.items() if not run.facts.get("protects")]:
        lines.append(f"{few(simulated)}: {SIMULATION}.")
    sizes_of_coalitions = {
        run.facts["privacy"]["colluding"] for run in private_runs.values() if "colluding" in run.facts["privacy"]
    }
    for colluding in sorted(sizes_of_coalitions):
        lines.append(f"With colluding: {colluding}, pairwise noise {pairwise_protection(colluding)}.")
    unprotected = [name for name in first_run_by_variant(result) if name not in private_runs]
    if unprotected:
        lines.append(f"These variants are not private: {few(unprotected)}.")
    lines += _lines_on_values_without_noise(private_runs)
    return lines, [_privacy_table(private_runs)]


def _lines_on_values_without_noise(run_by_variant: dict[str, Result]) -> list[str]:
    """Return a line that names the columns outside the privacy guarantee of these runs, or no line if there is none."""
    columns = []
    for run in run_by_variant.values():
        columns += run.facts.get("non_private", {}).get("columns", [])
    if not columns:
        return []
    return [
        "The guarantee does not cover the following values, which were computed from the data without noise:"
        f" {', '.join(dict.fromkeys(columns))}, and the table of the partition. It does not cover the choice of"
        " hyper-parameters either."
    ]


def _total_privacy_lines(total: Mapping[str, Any]) -> list[str]:
    """Return a line on the total privacy loss of a study, whose runs use the same data.

    `total` is the entry "privacy" in the facts of the result.
    """
    is_total_of_study = "runs" in total  # The entry of a single run lacks this key.
    if not is_total_of_study:
        return []
    pair = f"({rounded_up(total['epsilon_of_private_runs']):g}, {total['delta']:g})-DP"
    runs = "1 private run is" if total["runs"] == 1 else f"{total['runs']} private runs on the same data are together"
    spent = f"{runs} {pair}"
    neighbour_clause = f"when one {total['unit']} {RELATIONS[total['relation']]}"
    text = f"{spent}, {neighbour_clause}."
    if "colluding" in total:
        text += f" Among them, {weakest_assumptions(total)}."
    else:
        text += f" Their weakest trust is {total['trust']}."
    n_unprotected = total["unprotected_runs"]
    if n_unprotected:
        text += f" Runs without privacy: {n_unprotected}. The study as a whole therefore has no guarantee."
    return [text]


def _privacy_text(key: str, value: Any) -> str:
    """Return the text of a cell in the table of guarantees. `key` names its row, such as "epsilon" or "delta"."""
    if key == "caveats":
        return ". ".join(value or ()) or text_of(None)
    is_set_by_user = key in ("delta", "budget")
    if is_set_by_user:
        return setting_text(value)  # without rounding
    if isinstance(value, float):
        # This rounds an epsilon up, so that the table never claims too much privacy. Other numbers pass unchanged.
        return text_of(with_guarantee_kept(key, value))
    return text_of(value)


def _privacy_table(run_by_variant: dict[str, Result]) -> Table:
    """Return a table of the privacy guarantees, with a column for each variant. Rows without values are left out."""
    title_by_key = {
        "epsilon": "ε against an observer of the broadcasts",
        "epsilon_server": "ε against the server",
        "delta": "δ",
        "unit": "unit",
        "relation": "relation",
        "trust": "trust model",
        "colluding": "colluding nodes",
        "budget": "budget",
        "releases": "releases",
        "multipliers": "noise multipliers",
        "accountant": "accountant",
        "calibration": "calibration",
        "secure_noise": "secure noise",
        "caveats": "caveats",
        "refused": "refused",
    }
    facts_by_variant = {name: run.facts["privacy"] for name, run in run_by_variant.items()}
    if all(facts.get("trust") in ("local", "pairwise") for facts in facts_by_variant.values()):
        del title_by_key["epsilon_server"]  # There may be no server, and one would be an observer like any other.
    rows = []
    for key, title in title_by_key.items():
        cells = [_privacy_text(key, privacy_facts.get(key)) for privacy_facts in facts_by_variant.values()]
        has_no_values = set(cells) == {"–"}
        if not has_no_values:
            rows.append([title, *cells])
    notes = [
        "The table shows the first run of each variant; a single value in a row holds for all variants.",
        "∞: there is no protection from this observer, who is trusted.",
    ]
    return Table("Privacy guarantees", ["", *facts_by_variant], rows, notes, prose=True, merges=True)
