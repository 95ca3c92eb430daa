"""Draws the topology with its gossip rates, and the partition of the data."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.results.figures.figure import (
    CLASS_COLOURS,
    COLOURS,
    FORMATS,
    Drawing,
    Width,
    as_label,
    inches_of,
    legend_shape,
    panels,
    save,
)
from fedsim.results.frames import layout_of

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from fedsim.results.result import Result, StudyResult
    from fedsim.topology.topology import Topology

MAX_NODES_WITH_BARS = 1000  # largest number of nodes with one bar each: thinner bars would not be visible
MAX_NAMED_NODES = 20  # largest number of nodes whose names fit below their bars
# The size of the figure of a partition, without its legend.
SCREEN_INCHES = 7.0  # default width
MAX_HEIGHT_INCHES = 2.6
HEIGHT_PER_WIDTH = 0.6


def draw_rates(topology: Topology, schemes: dict[str, NDArray[np.float64]], out: Path) -> list[Path]:
    """Draw the graph once per scheme, as PNG and SVG. Edge widths show the rates relative to the scheme's mean.

    Args:
        topology: the graph.
        schemes: maps names of schemes to rates `[m]` (float64), in the order of `topology.edges`.
        out: path of the figure without suffix.
    """
    if topology.layout is None:
        places = layout_of(topology.n, topology.edges)
    else:
        places = topology.layout
    with panels(1, len(schemes), (3.4 * len(schemes), 3.5)) as (figure, axes):
        for axis, (name, rates) in zip(axes[0], schemes.items(), strict=True):
            _draw_graph(axis, topology, places, rates)
            axis.set_title(as_label(name))
        return save(figure, out)


def draw_partition(result: Result | StudyResult, out: Path, width: Width | None = None) -> Drawing | None:
    """Draw the records per node of a first run, stacked by class. Return None if there are none, or too many nodes."""
    partition = result.runs[0].facts.get("problem", {}).get("partition")
    if not partition or len(partition["counts"]) > MAX_NODES_WITH_BARS:
        return None
    counts, labels = _counts_by_class(partition)
    for_paper = width is not None
    inches = SCREEN_INCHES if width is None else inches_of("plot", width)
    height = min(MAX_HEIGHT_INCHES, HEIGHT_PER_WIDTH * inches)
    legend_columns = 1
    # With more classes than colours, the colours repeat, and a legend would be ambiguous.
    has_legend = 1 < len(labels) <= len(CLASS_COLOURS)
    if has_legend:
        legend_columns, legend_height = legend_shape(labels, inches, for_paper)
        height += legend_height
    with panels(1, 1, (inches, height), for_paper) as (figure, axes):
        axis = axes[0, 0]
        _draw_stacked_bars(axis, counts, node_names=partition.get("names") or ())
        if has_legend:
            figure.legend(axis.collections, labels, loc="outside upper center", ncols=legend_columns, handlelength=1.0)
        return save(figure, out, FORMATS)


def _counts_by_class(partition: dict[str, Any]) -> tuple[NDArray[np.int64], list[str]]:
    """Return the records `[nodes, classes]` and the labels of the classes. Without classes, there is one column."""
    # The columns are the node, its number of records, and that of each class.
    table = np.array(partition["counts"], dtype=np.int64)
    classes = partition["header"][2:]
    if not classes:
        return table[:, 1:2], ["records"]
    return table[:, 2:], [as_label(str(name)) for name in classes]


def _draw_stacked_bars(axis: Axes, counts: NDArray[np.int64], node_names: Sequence[Any]) -> None:
    """Draw a bar for each row of `counts [nodes, classes]`, with the names of the nodes below if they fit."""
    from matplotlib.collections import PolyCollection
    from matplotlib.ticker import MaxNLocator

    n_nodes, n_classes = counts.shape
    tops = counts.cumsum(axis=1)
    bottoms = tops - counts
    # `axis.bar` would take a millisecond for each node and class.
    for class_index in range(n_classes):
        rectangles = _bar_corners(bottoms[:, class_index], tops[:, class_index])
        colour = CLASS_COLOURS[class_index % len(CLASS_COLOURS)]
        axis.add_collection(PolyCollection(list(rectangles), facecolors=colour, linewidths=0))
    axis.set(xlabel="node", ylabel="records", xlim=(-0.7, n_nodes - 0.3), ylim=(0, 1.05 * max(1, tops.max())))
    axis.xaxis.set_major_locator(MaxNLocator(integer=True))
    if len(node_names) == n_nodes and n_nodes <= MAX_NAMED_NODES:
        axis.set_xticks(range(n_nodes), [as_label(str(name)) for name in node_names], rotation=40, ha="right")


def _bar_corners(bottoms: NDArray[np.int64], tops: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return the corners `[nodes, 4, 2]` of one bar for each node. Bar i is centred at x = i."""
    half_width = 0.45
    centres = np.arange(len(bottoms))
    left, right = centres - half_width, centres + half_width
    corner_x = np.column_stack([left, right, right, left])
    corner_y = np.column_stack([bottoms, bottoms, tops, tops])
    return np.stack([corner_x, corner_y], axis=2).astype(np.float64)


def _draw_graph(axis: Axes, topology: Topology, places: NDArray[np.float64], rates: NDArray[np.float64]) -> None:
    """Draw the nodes at `places [n, 2]`, and the edges with widths in proportion to `rates [m]`."""
    from matplotlib.collections import LineCollection

    # The line widths are in points.
    width_at_mean_rate, min_width, max_width = 1.3, 0.08, 7.0
    relative_rates = rates / max(rates.mean(), np.finfo(float).tiny)
    widths = np.clip(width_at_mean_rate * relative_rates, min_width, max_width)
    lines = LineCollection(list(places[topology.edges]), linewidths=list(widths), colors=COLOURS[0], alpha=0.75)
    axis.add_collection(lines)
    node_area = max(6.0, 600 / topology.n)  # in square points; the more nodes, the smaller each one
    axis.scatter(*places.T, s=node_area, color=COLOURS[1], zorder=2)
    axis.set_aspect("equal")
    axis.axis("off")
