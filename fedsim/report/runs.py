"""Tables of runs: status, costs, constants, settings, versions and digests."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Any

from fedsim.columns import COUNTS
from fedsim.errors import few
from fedsim.report.parts import Table, capitalised, median_with_quartiles, setting_text, text_of
from fedsim.results.comparison.curves import outcome_summary, variants
from fedsim.results.comparison.grouping import dotted_items
from fedsim.results.ending import OUTCOMES
from fedsim.results.labels import published_name
from fedsim.results.result_line import state_of, whitening_text
from fedsim.results.written_lengths import as_written

if TYPE_CHECKING:
    from fedsim.results.facts import ProblemFacts
    from fedsim.results.result import Result, StudyResult

MAX_VALUE_COLUMNS = 6  # largest number of columns with values in a table of constants
HIDDEN_SECTIONS = ("name", "claim", "seed", "data_seed", "keep", "checkpoint", "engine")


def all_finished(runs: list[Result]) -> bool:
    """Return whether some runs have finished, and all others were pruned by a search."""
    return {run.outcome for run in runs} - {"pruned"} == {"finished"}


def status_sentence(runs: list[Result]) -> str:
    """Return a sentence about the status of the runs."""
    if not runs:
        return "No run has started yet."
    if not all_finished(runs):
        if len(runs) == 1:
            return f"The run {OUTCOMES[runs[0].outcome].of_one}. This page shows the observations that it has made."
        return f"The {len(runs)} runs: {outcome_summary(runs)}. This page shows the observations of all of them."
    if len(runs) == 1:
        return f"The run {state_of(runs[0])}."
    if any(state_of(run) != "finished" for run in runs):
        return f"All {len(runs)} runs have ended: {outcome_summary(runs)}."
    return f"{len(runs)} of {len(runs)} runs finished."


def subject(runs: list[Result]) -> str:
    """Return a line that names the methods, the problems and the graphs of the runs that have started."""
    facts_by_run = [run.facts for run in runs if {"algorithm", "problem", "topology"} <= run.facts.keys()]
    if not facts_by_run:
        return ""
    distinct_names_by_title = {
        "Method": dict.fromkeys(published_name(facts["algorithm"]) for facts in facts_by_run),
        "Problem": dict.fromkeys(_problem_name(facts["problem"]) for facts in facts_by_run),
        "Graph": dict.fromkeys(_graph_name(**facts["topology"]) for facts in facts_by_run),
    }
    sentences = []
    for title, names in distinct_names_by_title.items():
        plural = "s" if len(names) > 1 else ""
        sentences.append(f"{title}{plural}: {few(names)}.")
    return " ".join(sentences)


def _graph_name(name: str, n: int, **_: Any) -> str:
    if name in ("Graph", "DiGraph", "MultiGraph", "MultiDiGraph"):  # networkx's classes stand for a missing name.
        name = "custom"
    return name if f"n={n}" in name else f"{name} ({n} nodes)"


def _problem_name(problem: ProblemFacts) -> str:
    name = problem.get("model") or problem.get("kind", "custom")
    return f"{name} on {problem['data']}" if problem.get("data") else str(name)


def not_finished(runs: list[Result], caption: str = "Runs that did not finish") -> Table | None:
    """Return the runs that failed, diverged, were interrupted or have not started, with their error messages."""
    rows = []
    for run in runs:
        if run.status in ("finished", "pruned"):
            continue
        if error := run.facts.get("error"):
            message = error
        elif run.observations:
            message = f"{run.observations} observations so far"
        else:
            message = "no observations yet"
        rows.append([run.variant, text_of(run.facts.get("seed")), run.outcome, message])
    if not rows:
        return None
    return Table(caption, ["variant", "seed", "status", "message"], rows, prose=True)


def digest_table(runs: list[Result]) -> Table:
    """Return a table of all runs with their digests."""
    rows = [
        [
            run.variant,
            text_of(run.facts.get("seed")),
            state_of(run),
            run.facts.get("stopped_by", "–"),
            run.digest or "none: it did not finish",
            run.facts.get("scenario_digest", "–"),
        ]
        for run in runs
    ]
    # A digest may begin like a number.
    text_columns = ("ended by", "digest of the result", "digest of the scenario")
    return Table(
        "Runs and their digests", ["variant", "seed", "status", *text_columns], rows, text_columns=text_columns
    )


def costs(result: Result | StudyResult) -> Table | None:
    """Return the total costs of each variant: medians and quartiles over its runs."""
    # Each run has one dictionary from the name of a cost to its total. Runs without any total are left out.
    totals_by_variant = {}
    for variant, runs in variants(result).items():
        totals_by_variant[variant] = [totals for totals in map(_total_costs, runs) if totals]
    all_totals = chain.from_iterable(totals_by_variant.values())
    nonzero_costs = dict.fromkeys(cost for totals in all_totals for cost, amount in totals.items() if amount)
    if not nonzero_costs:
        return None

    rows = []
    for variant, totals_by_run in totals_by_variant.items():
        row = [variant, str(len(totals_by_run))]
        for cost in nonzero_costs:
            amounts = [totals.get(cost, 0.0) for totals in totals_by_run]
            row.append(median_with_quartiles(amounts) if amounts else "–")
        rows.append(row)

    notes = [
        "Totals over all nodes, median over runs [lower, upper quartile]. Bytes are the encoded messages between nodes;"
        " wire_bytes is the traffic between the processes of this job. Wall seconds were measured on this machine,"
        " without compilation and observation."
    ]
    if sizes := next((run.facts["whitened"] for run in result.runs if "whitened" in run.facts), None):
        notes.append(f"{capitalised(whitening_text(sizes))}.")
    if any(run.status != "finished" for run in result.runs):
        notes.append("For runs that did not finish, the table shows their costs so far.")
    return Table("Totals of each variant", ["variant", "runs", *nonzero_costs], rows, notes)


def _total_costs(run: Result) -> dict[str, float]:
    """Return the total costs of a run by name."""
    totals = {name: float(amount) for name, amount in run.facts.get("totals", {}).items()}
    # The last observation has the wall seconds. It also has the counts, which replace the missing totals of a run that
    # is active or was killed.
    observed_costs = ["wall_seconds"] if "totals" in run.facts else ["wall_seconds", *COUNTS]
    if run.observations:
        totals |= {name: run.last(name) for name in observed_costs if run.has(name)}
    if run.facts.get("wire_bytes"):
        totals["wire_bytes"] = float(run.facts["wire_bytes"])
    return totals


def first_run_by_variant(result: Result | StudyResult) -> dict[str, Result]:
    """Return one run per variant: the first one that has computed its constants, or else the first one."""
    return {
        name: next((run for run in runs if "constants" in run.facts), runs[0])
        for name, runs in variants(result).items()
    }


def constants(result: Result | StudyResult) -> list[Table]:
    """Return tables of the constants and their formulas, each with up to `MAX_VALUE_COLUMNS` columns of values."""
    columns = _columns_of_constants(first_run_by_variant(result))
    return [_constants_table(columns[k : k + MAX_VALUE_COLUMNS]) for k in range(0, len(columns), MAX_VALUE_COLUMNS)]


def _columns_of_constants(run_by_variant: dict[str, Result]) -> list[tuple[str, list[dict[str, Any]]]]:
    """Return a pair (title, constants) for each group of variants with equal constants."""
    variants_by_constants = dict[str, list[str]]()  # Lists cannot be hashed, so their texts serve as keys.
    for name, run in run_by_variant.items():
        if run.constants:
            variants_by_constants.setdefault(repr(run.constants), []).append(name)
    n_variants = len(run_by_variant)
    title_for_all = "value" if n_variants == 1 else "all variants"
    columns = []
    for names in variants_by_constants.values():
        title = title_for_all if len(names) == n_variants else few(names, most=4)
        common_constants = run_by_variant[names[0]].constants
        columns.append((title, common_constants))
    return columns


def _constants_table(columns: list[tuple[str, list[dict[str, Any]]]]) -> Table:
    """Return a table with a row for each constant, given the title and the constants of each column."""
    titles = [title for title, _ in columns]
    # A row belongs to a pair (name, formula), since variants may define the same name by different formulas.
    cells_by_column = [
        {(constant["name"], constant["formula"]): text_of(constant["value"]) for constant in column_constants}
        for _, column_constants in columns
    ]
    rows = []
    for name, formula in dict.fromkeys(chain.from_iterable(cells_by_column)):
        values = [cells.get((name, formula), "–") for cells in cells_by_column]
        rows.append([name, *values, formula])
    caption = "Constants of the problems and algorithms"
    return Table(caption, ["constant", *titles, "formula"], rows, text_columns=("formula",))


def written_settings(run: Result) -> dict[str, Any]:
    """Return a run's settings with its lengths in epochs, which its scenario stores as rounds."""
    sections = run.settings
    for length in run.facts.get("lengths", ()):
        sections = as_written(sections, *length)
    return sections


def settings(sections: dict[str, dict[str, Any]]) -> list[Table]:
    """Return a table of the settings that all variants share, and one of those in which they differ."""
    by_variant = {name: _shown_settings(of_variant) for name, of_variant in sections.items()}
    shared_rows = []
    differing_keys = []
    for key in dict.fromkeys(chain.from_iterable(by_variant.values())):
        values = [flat.get(key) for flat in by_variant.values()]  # A missing key counts as None.
        if len(set(map(repr, values))) > 1:
            differing_keys.append(key)
        elif values[0] is not None:
            shared_rows.append([key, setting_text(values[0])])

    caption = "Settings of all runs" if len(sections) > 1 else "Settings"
    tables = [Table(caption, ["key", "value"], shared_rows, prose=True)]
    if differing_keys:
        rows = [[name, *(setting_text(flat.get(key)) for key in differing_keys)] for name, flat in by_variant.items()]
        tables.append(Table("Differences between the variants", ["variant", *differing_keys], rows))
    return tables


def _shown_settings(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings that the page lists, as a flat dictionary such as `{"topology.kind": "ring"}`."""
    shown = {name: section for name, section in settings.items() if name not in HIDDEN_SECTIONS}
    # `dotted_items` yields each section as a whole, too. That would repeat its keys, so only empty sections are kept.
    return {key: value for key, value in dotted_items(shown) if not (isinstance(value, dict) and value)}


def machine(runs: list[Result]) -> Table | None:
    """Return the versions and the machine. If runs differ, all values are listed."""
    rows = []
    for section in ("versions", "machine"):
        facts_by_run = [run.facts[section] for run in runs if section in run.facts]
        distinct_keys = dict.fromkeys(chain.from_iterable(facts_by_run))
        for key in distinct_keys:
            distinct_values = dict.fromkeys(text_of(facts.get(key)) for facts in facts_by_run)
            rows.append([key, " / ".join(distinct_values)])
    if not rows:
        return None
    return Table("Versions and machine", ["what", "value"], rows, prose=True)
