"""The section on sweeps: the grid, failed cells, the selected cells, and optima at the edge of the grid."""

from __future__ import annotations

from typing import Any

from fedsim.columns import column_of, recorded_as
from fedsim.report.parts import Table, text_of
from fedsim.results.comparison.curves import EDGE, edge_notes, outcomes, tie_note
from fedsim.results.result import StudyResult


def axes(study: StudyResult) -> Table | None:
    """Return a table of the swept values, the number of cells and the status of the runs, for each variant."""
    swept = study.facts.get("sweep", {}).get("axes", {})
    if not swept:
        return None
    keys = list(dict.fromkeys(key for own in swept.values() for key in own))
    rows = []
    for variant, own in swept.items():
        # Runs of a variant without axes have no entry `of`, and that of a study without variants is None.
        runs = [run for run in study.runs if run.facts.get("of", run.variant) in (variant, None)]
        cells = len({repr(run.facts.get("cell")) for run in runs})
        rows.append([variant, *(text_of(own.get(key)) for key in keys), str(cells), outcomes(runs) or "none"])
    return Table("The grid", ["variant", *keys, "cells", "runs"], rows)


def choices(study: StudyResult) -> tuple[Table | None, list[str]]:
    """Return a table of the cell selected for each variant, and lines about the criterion and its limits."""
    select = study.facts.get("select")
    if not select:
        return None, []
    picked = select.get("choices", [])
    seeds = ", ".join(map(str, select["seeds"]))
    way = f"the {select['best']} {select['metric']} {_when(select['at'])}"
    if select.get("to"):
        way = f"the fewest {select['cost']} to {select['to']}"
    lines = [
        f"For each variant, the cell with {way} (median over seeds) was selected. Only the tuning seeds {seeds} were"
        " used; the results above come from other seeds."
    ]
    counts = {choice["cells"] for choice in picked}
    if len(counts) > 1 or select.get("unequal"):
        lines.append(f"Variants had different numbers of cells. Reason: {select.get('unequal') or 'not given'}")
    lines += [*edge_notes(study), *(line for c in picked if (line := tie_note(c)))]
    if not picked:
        return None, [*lines, "No cell has been selected yet, because the tuning has not finished."]
    rows = [
        [
            c["variant"] + (EDGE if c["edges"] else ""),
            text_of(c["cell"]),
            f"{c.get('judged', select['metric'])}: {text_of(float(c['value']))}",
            str(c["cells"]),
            str(c["failed"]),
            "; ".join(c["edges"]) or "no",
        ]
        for c in picked
    ]
    columns = ["variant", "cell", "value on tuning seeds", "cells", "failed runs", "at the edge"]
    return Table("Selected cells", columns, rows), lines


def _when(at: Any) -> str:
    if at == "end":
        return "at the end"
    return " and ".join(f"at {text_of(amount)} {cost}" for cost, amount in at.items())


def label_of(select: dict[str, Any], metric: str) -> str:
    """Return the value by which cells are compared, in words."""
    if select.get("to"):
        return f"{column_of(recorded_as(select['cost'])).label} to {select['to'].replace('=', ' = ')}"
    return f"{column_of(select.get('metric', metric)).label} {_when(select.get('at', 'end'))}"
