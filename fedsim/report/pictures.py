"""Figures of a report. They are drawn in a temporary folder and embedded in the page."""

from __future__ import annotations

import base64
import re
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.errors import FedsimError
from fedsim.report.parts import Picture, number
from fedsim.results.comparison.curves import FAMILIES
from fedsim.results.folder import FRAMES
from fedsim.results.result import Result, StudyResult, Subset

if TYPE_CHECKING:
    from fedsim.topology.topology import Topology

NODES = 400  # largest graph that is drawn: in larger ones, nothing can be recognised
# Metadata contain the date. Without them, equal results give equal pages.
METADATA = re.compile(r"<metadata>.*?</metadata>", re.S)


def embedded(draw: Callable[[Path], Sequence[Path]], alt: str, caption: str, wide: bool = False) -> Picture | None:
    """Call `draw(file)`, which returns the files that it has written, and return the SVG as an embedded figure."""
    with tempfile.TemporaryDirectory() as folder:
        files = draw(Path(folder) / "picture.svg")
        if not files:
            return None
        text = METADATA.sub("", files[0].read_text(encoding="utf-8"), count=1)
    return Picture(f"data:image/svg+xml;base64,{base64.b64encode(text.encode()).decode()}", alt, caption, wide)


def families(result: Result | StudyResult, metric: str) -> list[Picture]:
    """Return figures of the loads and biases of experts, if they were recorded."""
    runs = [run for run in result.runs if len(run.metrics) > 1]
    names = [name for name in FAMILIES if runs and runs[0].has(f"{name}.0")]
    if not names:
        return []
    from fedsim.results.figures import experts
    from fedsim.results.plots import best_of

    shown, pictures = best_of(Subset(result.folder, tuple(runs), result), metric), []
    for name in [name for name in names if experts.draws(shown, name)]:
        alt = f"{name} of every expert over the rounds, one panel per variant."
        pictures.append(embedded(lambda file, n=name: shown.plot(metric=n, out=file), alt, f"{name} over rounds", True))
    return [picture for picture in pictures if picture]


def partitions(runs: dict[str, Result]) -> list[Picture]:
    """Return a figure of each different partition of the data, at most four."""
    tables: dict[str, dict[str, Any]] = {}
    for run in runs.values():
        facts = run.facts.get("problem", {}).get("partition")
        if facts:
            tables.setdefault(repr(facts), facts)
    return [picture for facts in list(tables.values())[:4] if (picture := _partition(facts))]


def _partition(facts: dict[str, Any]) -> Picture | None:
    from fedsim.results.figures.draw import draw_partition

    table, classes = np.array(facts["counts"], dtype=np.int64), facts["header"][2:]
    low, middle, high = (number(float(v)) for v in np.quantile(table[:, 1], [0, 0.5, 1]))
    words = (
        f"{len(table)} nodes hold {table[:, 1].sum():,} records: from {low} to {high} each, with a median of {middle}"
    )
    words += f"; {len(classes)} classes" if classes else ""
    alt = f"Stacked bars, one per node, by class. {words}."
    return embedded(lambda file: draw_partition(facts, file) or [], alt, words, wide=True)


def topologies(scenarios: dict[str, dict[str, Any]], runs: dict[str, Result]) -> tuple[list[Picture], list[str]]:
    """Return a figure of each graph, with edge widths by gossip rate if there are any, and notes on missing figures.

    Runs with frames need none, since the page draws their graph with its traffic.
    """
    found: list[Picture] = []
    notes: list[str] = []
    seen: set[str] = set()
    for name, scenario in scenarios.items():
        rates = scenario.get("rates") or ({"kind": "uniform"} if _asynchronous(runs[name]) else None)
        key = repr((scenario.get("topology"), rates))
        if (runs[name].folder / FRAMES).exists():
            facts = runs[name].facts["topology"]
            notes += {f"{facts['name']}: {facts['n']} nodes, {facts['edges']} edges."} - {*notes}
            continue
        if key in seen or len(found) >= 4:
            continue
        seen.add(key)
        try:
            picture, note = _topology(scenario, rates, runs[name])
        except (FedsimError, OSError, ValueError, KeyError) as error:
            picture, note = None, f"The graph of {name} is not drawn: {error}"
        found += [picture] if picture else []
        notes += [note] if note and note not in notes else []
    return found, notes


def _asynchronous(run: Result) -> bool:
    return "time" in run.metrics


def _topology(scenario: dict[str, Any], rates: dict[str, Any] | None, run: Result) -> tuple[Picture | None, str | None]:
    from fedsim.topology.build import build

    base = run.base
    topology = build(scenario["topology"], base, seed=scenario.get("data_seed", 0))
    if topology.is_server:
        return None, f"All {topology.n} nodes communicate only with a server, so there is no graph to draw."
    words = _words(topology)
    if topology.n > NODES:
        return None, f"{words}: too many nodes to draw."
    kind = (rates or {}).get("kind")
    shown = {topology.name: np.ones(topology.m)} if rates is None else {f"{kind} rates": _rates(rates, topology, base)}
    caption = words if rates is None else f"{words}; edge widths show the {kind} gossip rates"
    from fedsim.results.figures.draw import draw_rates

    return embedded(lambda file: draw_rates(topology, shown, file), f"Drawing of the graph. {caption}.", caption), None


def _rates(section: dict[str, Any], topology: Topology, base: Path) -> np.ndarray:
    from fedsim.topology.rates.build import build_rates

    return build_rates({k: v for k, v in section.items() if k != "scale"}, topology, base).rates


def _words(topology: Topology) -> str:
    degrees = np.bincount(topology.edges.ravel(), minlength=topology.n)
    low, high = degrees.min(), degrees.max()
    each = f"every node has {low} neighbours" if low == high else f"nodes have {low} to {high} neighbours"
    return f"{topology.name}: {topology.n} nodes, {topology.m} edges; {each}"
