"""Draws the graph of a run with the error of each node and the traffic of each edge, for some rounds or as a film."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedsim.errors import InputError, did_you_mean
from fedsim.files import writing
from fedsim.results.comparison.caveats import without_edge_mark
from fedsim.results.comparison.grouping import ungrouped
from fedsim.results.figures.figure import FORMATS, Drawing, Width, as_label, inches_of, panels, save
from fedsim.results.frames import Frames, read_frames
from fedsim.results.labels import Labels, labelled, unlabelled
from fedsim.results.ownership import refuse_unsafe_folder
from fedsim.results.result import Folder, several

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MAX_DEFAULT_VARIANTS = 4  # variants in a figure by default
COLOUR_MAP = "RdYlBu_r"
FRAMES_PER_SECOND = 8
_END_OF_RUN = np.inf  # as a round or time, it selects the last frame of every run


class _Recording(NamedTuple):
    """The frames of a run, and the unit of their clock: "round" or "time"."""

    frames: Frames
    unit: str


def plot_graph(
    result: Folder | Sequence[Folder],
    *,
    at: Sequence[float] | None = None,
    variants: Sequence[str] | None = None,
    out: str | Path | None = None,
    width: Width | None = None,
    labels: Labels | None = None,
) -> Drawing:
    """Draw the graph for the first run of each variant. Colours show the errors of nodes, and widths the bytes so far.

    All panels share the colour scale, and the panels of one round share the scale of the widths. A cross marks a
    Byzantine node.

    Args:
        result: one or several results, or their folders.
        at: rounds or times. Each has a column of panels, which shows the last frame up to it. By default, there is one
            row of panels, with the end of each run.
        variants: names of the variants to draw (default: the first four).
        out: a `.png`, `.svg` or `.pdf` file, or a `.gif` file for an animation of all frames. A name without suffix
            gives each of these formats. The default is `plots/graph` in the folder of the first result.
        width: width for a paper, as in `plot`.
        labels: other names for variants, as in `plot`.

    Raises:
        InputError: no run has frames, or there is no such variant.
    """
    results = labelled(several(result), labels)
    if out is None:
        # The folder may come from someone else, so check that it is safe to write into.
        refuse_unsafe_folder(results[0].folder)
    file = Path(out) if out else results[0].folder / "plots" / "graph"
    graphs = _recordings(results, variants)
    if at and not all(0 <= clock < np.inf for clock in at):
        raise InputError(f"plot: at: got {list(at)}. Give rounds or times of at least 0")
    if file.suffix == ".gif":
        drawings = [_write_film(graphs, width, file)]
    elif file.suffix in FORMATS:
        drawings = [_write_picture(graphs, at, width, file)]
    else:
        film = file.with_name(f"{file.name}.gif")
        drawings = [_write_picture(graphs, at, width, file), _write_film(graphs, width, film)]
    return Drawing([path for drawing in drawings for path in drawing], drawings[0].figure)


def _recordings(results: Sequence[Any], variants: Sequence[str] | None) -> dict[str, _Recording]:
    """Return the recordings of the requested variants, or by default of the first few variants that have one.

    A recording is the sequence of a run's frames. A frame is a snapshot of the nodes' errors and the edges' traffic.
    """
    first_runs = {without_edge_mark(name): runs[0] for name, runs in ungrouped("plot", results).items()}
    shown_names = {unlabelled(name, run): name for name, run in first_runs.items()}
    requested = [name if name in first_runs else shown_names.get(name, name) for name in variants or ()]
    for name in requested:
        if name not in first_runs:
            hint = did_you_mean(name, first_runs)
            raise InputError(f"plot: there is no variant {name!r}{hint}. Use one of {', '.join(first_runs)}")

    recordings = {}
    for name in requested or first_runs:
        run = first_runs[name]
        if frames := read_frames(run.folder):
            recordings[name] = _Recording(frames, "round" if run.has("round") else "time")
        if not requested and len(recordings) == MAX_DEFAULT_VARIANTS:
            break
    if not recordings or any(name not in recordings for name in requested):
        raise InputError(
            f"plot: {results[0].folder} has no frames of nodes and edges. Runs record them unless they"
            " have a server, a privacy guarantee, engine.frames: false, or over 80,000 nodes and edges"
        )
    return recordings


def _write_picture(
    graphs: dict[str, _Recording], at: Sequence[float] | None, width: Width | None, file: Path
) -> Drawing:
    """Write a still picture of the graphs at these rounds or times, by default at the end of the runs."""
    with _figure_of_graphs(graphs, at or [_END_OF_RUN], width) as (figure, _show):
        return save(figure, file, FORMATS)


def _write_film(graphs: dict[str, _Recording], width: Width | None, file: Path) -> Drawing:
    """Write a GIF with all frames of the run that ends last. It pauses at its end."""
    from matplotlib.animation import PillowWriter

    from fedsim.results.figures.fonts import use_fonts, without_glyph_warnings

    frame_times = max((graph.frames.clock for graph in graphs.values()), key=lambda times: times[-1])
    pause_of_one_second = [frame_times[-1]] * FRAMES_PER_SECOND

    # The figure is laid out for the end of the runs, and redrawn for each frame.
    with _figure_of_graphs(graphs, [_END_OF_RUN], width) as (figure, show):
        writer = PillowWriter(fps=FRAMES_PER_SECOND)
        use_fonts(figure)
        with writing(file), without_glyph_warnings():
            file.parent.mkdir(parents=True, exist_ok=True)
            figure.draw_without_rendering()
            figure.set_layout_engine("none")  # The panels must not move between frames.
            with writer.saving(figure, file, dpi=110):
                for frame_time in [*frame_times, *pause_of_one_second]:
                    show([frame_time])
                    writer.grab_frame()
    return Drawing([file], figure)


@contextmanager
def _figure_of_graphs(
    graphs: dict[str, _Recording], times: Sequence[float], width: Width | None
) -> Iterator[tuple[Any, Callable[..., None]]]:
    """Draw a panel for each variant and time. Yield the figure, and a function `show` that redraws it at other times.

    Args:
        graphs: the frames of each variant, and its unit of time, "round" or "time".
        times: the times to show, in this unit, or `_END_OF_RUN`.
        width: the width for a paper, or None for the screen.
    """
    from matplotlib.cm import ScalarMappable

    # Each variant has a row of panels. For a single time, the variants are side by side instead.
    is_one_row = len(times) == 1
    rows, columns = (1, len(graphs)) if is_one_row else (len(graphs), len(times))
    figure_size, panel_inches = _sizes(rows, columns, width)
    all_frames = [graph.frames for graph in graphs.values()]
    scale = _colour_scale(all_frames)
    with panels(rows, columns, figure_size, paper=width is not None) as (figure, axes):
        axes_by_variant = axes.T if is_one_row else axes
        # Each variant has a list of functions, one for each of the `times`. Each function redraws one panel.
        redraws_by_variant = [
            [_draw_updatable_panel(axis, name, frames, unit, scale, panel_inches) for axis in variant_axes]
            for (name, (frames, unit)), variant_axes in zip(graphs.items(), axes_by_variant, strict=True)
        ]

        def show(shown_times: Sequence[float]) -> None:
            """Draw the graphs at these times, with a common scale for the edges at each time."""
            for time_index, shown_time in enumerate(shown_times):
                widest_bytes = _bytes_of_widest_edge(all_frames, shown_time)
                for redraws in redraws_by_variant:
                    redraws[time_index](shown_time, widest_bytes)

        show(times)
        label = " or ".join(dict.fromkeys(frames.label for frames in all_frames))
        bar = figure.colorbar(ScalarMappable(scale, COLOUR_MAP), ax=axes, shrink=0.8, aspect=25 * rows, label=label)
        bar.outline.set_visible(False)
        yield figure, show


def _draw_updatable_panel(
    axis: Axes, name: str, frames: Frames, unit: str, scale: Any, inches: float
) -> Callable[[float, float], None]:
    """Draw a graph, and return a function `show(clock, widest_bytes)` that updates it to a round or time.

    `unit` is "round" or "time", for the title. `scale` maps errors to colours. `inches` is the width of the panel.
    """
    from matplotlib.collections import LineCollection
    from matplotlib.ticker import EngFormatter

    positions = frames.layout()  # `[n, 2]`
    node_diameter = _node_diameter(len(positions), inches)

    # The edges get their widths in `show`, and the nodes their colours.
    edge_lines = LineCollection(list(positions[frames.edges]), colors="#566274", alpha=0.6, capstyle="round")
    axis.add_collection(edge_lines)
    outline: dict[str, Any] = {"edgecolors": "#2b3440", "linewidths": node_diameter / 20, "zorder": 2}
    placeholder_errors = np.ones(len(positions))
    dots = axis.scatter(*positions.T, s=node_diameter**2, c=placeholder_errors, cmap=COLOUR_MAP, norm=scale, **outline)

    # Crosses cover the Byzantine nodes.
    byzantine = positions[frames.byzantine]
    axis.scatter(*byzantine.T, s=(1.5 * node_diameter) ** 2, marker="X", c="black", edgecolors="white", zorder=3)
    axis.set_aspect("equal", adjustable="datalim")
    axis.axis("off")

    def show(clock: float, widest_bytes: float) -> None:
        """Show the frame at a round or time. An edge that has carried `widest_bytes` gets the largest width."""
        frame = frames.at(clock)
        dots.set_array(_errors_within(scale, frames.log_error[frame]))
        bytes_by_edge = frames.bytes[frame]
        idle_width = 0.08  # points, for an edge without traffic
        largest_extra_width = 0.45 * node_diameter  # points
        edge_lines.set_linewidth(list(idle_width + largest_extra_width * bytes_by_edge / max(widest_bytes, 1)))
        total_bytes_text = EngFormatter("B", places=1)(float(bytes_by_edge.sum(dtype=float)))
        axis.set_title(f"{as_label(name)}\n{unit} {frames.clock[frame]:g}, {total_bytes_text} on edges")

    return show


def _sizes(rows: int, columns: int, width: Width | None) -> tuple[tuple[float, float], float]:
    """Return `(width, height)` of a figure of square panels, and the side of a panel, in inches."""
    usual_panel_inches = 3.2
    colour_bar_inches = 0.9
    title_inches = 0.4
    max_screen_inches = 11.0
    screen_inches = min(usual_panel_inches * columns + colour_bar_inches, max_screen_inches)
    figure_width = screen_inches if width is None else inches_of("plot", width)
    panel_inches = (figure_width - colour_bar_inches) / columns
    figure_height = rows * (panel_inches + title_inches)
    return (figure_width, figure_height), panel_inches


def _colour_scale(all_frames: Sequence[Frames]) -> Any:
    """Return a logarithmic scale that covers the errors of all variants."""
    from matplotlib.colors import LogNorm

    exponents = np.array([*filter(None, (frames.span() for frames in all_frames))] or [(0.0, 1.0)])  # `[variants, 2]`
    min_decades = 0.1  # The scale needs two different ends, even if all errors are equal.
    lowest = exponents.min()
    highest = max(exponents.max(), lowest + min_decades)
    return LogNorm(10**lowest, 10**highest)


def _bytes_of_widest_edge(all_frames: Sequence[Frames], clock: float) -> float:
    """Return the traffic that is drawn with the largest width at this round or time.

    This is the traffic of the busiest edge of any variant, but at least a multiple of each variant's mean. Edges that
    all carry about the same therefore get a medium width.
    """
    min_multiple_of_mean = 2.2
    traffic_by_variant = [frames.bytes[frames.at(clock)] for frames in all_frames]  # `[edges]` each
    return max(
        max(float(traffic.max()), min_multiple_of_mean * float(traffic.mean())) for traffic in traffic_by_variant
    )


def _node_diameter(n_nodes: int, panel_inches: float) -> float:
    """Return the diameter of a node in points. It falls as 1 / sqrt(n), like the distance of evenly spread nodes."""
    diameter_of_single_node = panel_inches * 19  # This is about a quarter of the panel, since an inch has 72 points.
    diameter = diameter_of_single_node / np.sqrt(n_nodes)
    smallest, largest = 1.5, 11
    return float(np.clip(diameter, smallest, largest))


def _errors_within(colour_scale: Any, log_errors: np.ndarray) -> np.ndarray:
    """Return the errors with these decimal logarithms, clipped to a colour scale. NaN counts as the largest error."""
    without_nan = np.nan_to_num(log_errors.astype(float), nan=np.inf)
    return 10 ** np.clip(without_nan, np.log10(colour_scale.vmin), np.log10(colour_scale.vmax))
