"""Figures of a report. They are drawn in a temporary folder and embedded in the page."""

from __future__ import annotations

import base64
import re
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.columns import MAIN, TABLE, column_of
from fedsim.errors import FedsimError
from fedsim.report.parts import Picture, number
from fedsim.results.comparison.curves import variants
from fedsim.results.result import Result, StudyResult

if TYPE_CHECKING:
    from fedsim.topology.topology import Topology

NODES = 400  # largest graph that is drawn: in larger ones, nothing can be recognised
LINES = 6  # variants in a figure that readers can distinguish
PANELS = 6
# Metadata contain the date. Without them, equal results give equal pages.
METADATA = re.compile(r"<metadata>.*?</metadata>", re.S)


@dataclass(frozen=True)
class Drawn(StudyResult):
    """The runs in a figure, with the interface of the study that they belong to."""

    chosen: tuple[Result, ...] = ()
    whole: Result | StudyResult | None = None

    @property
    def facts(self) -> dict[str, Any]:  # type: ignore[override]
        """The facts of the whole study."""
        return {} if self.whole is None else self.whole.facts

    @property
    def runs(self) -> list[Result]:  # type: ignore[override]
        """The runs that the figure shows."""
        return list(self.chosen)


def embedded(draw: Callable[[Path], Sequence[Path]], alt: str, caption: str, wide: bool = False) -> Picture | None:
    """Call `draw(file)`, which returns the files that it has written, and return the SVG as an embedded figure."""
    with tempfile.TemporaryDirectory() as folder:
        files = draw(Path(folder) / "picture.svg")
        if not files:
            return None
        text = METADATA.sub("", files[0].read_text(encoding="utf-8"), count=1)
    return Picture(f"data:image/svg+xml;base64,{base64.b64encode(text.encode()).decode()}", alt, caption, wide)


def curves(result: Result | StudyResult) -> tuple[list[Picture], list[str]]:
    """Return plots of the main metric against every cost and of the other metrics against the first cost, and notes."""
    runs = [run for run in result.runs if len(run.metrics) > 1]
    gone = len(result.runs) - len(runs)
    notes = [f"Not drawn: {gone} of {len(result.runs)} runs, which have fewer than two observations."] if gone else []
    if not runs:
        return [], [*notes, "There is nothing to draw yet."]
    columns = [c for c in runs[0].metrics if all(c in run.metrics for run in runs)]
    metrics = [m for m in _metrics(columns) if any(run.metrics[m].nunique() > 1 for run in runs)]
    axes = (c.name for c in TABLE if c.kind in ("cost", "clock"))
    costs = [c for c in axes if c in columns and any(_moves(run, c) for run in runs)]
    if not metrics or not costs:
        return [], [*notes, "No metric or no cost is common to all runs, so nothing is drawn."]
    shown, more = _few(result, runs, metrics[0])
    pairs = [(metrics[0], c) for c in costs[:PANELS]] + [(m, costs[0]) for m in metrics[1:PANELS]]
    return [p for m, c in pairs if (p := _curve(shown, m, c))] + _families(shown), notes + more


def _metrics(columns: list[str]) -> list[str]:
    plain = [c for c in columns if column_of(c).kind == "metric" and "." not in c and not c.endswith("_floor")]
    return sorted(plain, key=lambda c: MAIN.index(c) if c in MAIN else len(MAIN))


def _moves(run: Result, cost: str) -> bool:
    return float(run.metrics[cost].iloc[-1]) > float(run.metrics[cost].iloc[0])


def _few(result: Result | StudyResult, runs: list[Result], metric: str) -> tuple[Drawn, list[str]]:
    """Return the runs to draw, and notes. Of more than `LINES` variants, only those with the best results are drawn."""
    everything = Drawn(result.folder, tuple(runs), result)
    groups = variants(everything)
    # If the study reports an axis, each of its values has a panel with a line for every method.
    methods = {run.facts.get("reported_as", {}).get("method", run.variant) for run in runs}
    if len(methods) <= LINES:
        return everything, []
    ends = {name: float(np.median([run.metrics[metric].iloc[-1] for run in own])) for name, own in groups.items()}
    sign, word = (-1.0, "highest") if column_of(metric).higher_is_better else (1.0, "lowest")
    best = sorted(ends, key=lambda name: (not np.isfinite(ends[name]), sign * ends[name]))[:LINES]
    note = (
        f"The figures show {LINES} of {len(groups)} variants: those with the {word} final {metric} in these runs."
        " This is not a selection on separate seeds."
    )
    return replace(everything, chosen=tuple(run for name in groups if name in best for run in groups[name])), [note]


def _curve(shown: Drawn, metric: str, cost: str) -> Picture | None:
    words = [f"{name} ends at {_end(own, metric)}" for name, own in variants(shown).items()]
    names = column_of(metric).label, column_of(cost).label
    alt = f"Line plot of {names[0]} against {names[1]}. {'; '.join(words)}."
    caption = f"{names[0]} against {names[1]}"
    return embedded(lambda file: shown.plot(metric=metric, against=cost, out=file), alt, caption)


def _end(runs: list[Result], metric: str) -> str:
    """Return the median of the runs' final values. It is huge or infinite if they diverged."""
    return number(float(np.median([float(run.metrics[metric].iloc[-1]) for run in runs])))


def _families(shown: Drawn) -> list[Picture]:
    """Return figures of the loads and biases of experts, if they were recorded."""
    from fedsim.results.figures import experts

    names = dict.fromkeys(c.partition(".")[0] for c in shown.runs[0].metrics.columns if "." in c)
    found = []
    for name in [name for name in names if experts.draws(shown, name)][:3]:
        alt = f"{name} of every expert over the rounds, one panel per variant."
        found.append(embedded(lambda file, n=name: shown.plot(metric=n, out=file), alt, f"{name} over rounds", True))
    return [picture for picture in found if picture]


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
    """Return a figure of each graph, with edge widths by gossip rate if there are any, and notes on missing figures."""
    found: list[Picture] = []
    notes: list[str] = []
    seen: set[str] = set()
    for name, scenario in scenarios.items():
        rates = scenario.get("rates") or ({"kind": "uniform"} if _asynchronous(runs[name]) else None)
        key = repr((scenario.get("topology"), rates))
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
