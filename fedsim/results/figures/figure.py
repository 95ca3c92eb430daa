"""The common style of all figures: colours, markers and fonts. Equal results give equal files."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from fedsim.errors import InputError
from fedsim.files import writing

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# The colours of Okabe and Ito, which colour-blind readers can distinguish. Wine replaces yellow, which prints badly.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000", "#882255")
# Neighbouring classes touch each other in stacked bars, so there are more colours for them.
CLASS_COLOURS = (*COLOURS, "#999999", "#DDCC77", "#332288", "#88CCAA")
STYLES = ("-", "--", "-.", ":")
MARKERS = ("o", "s", "^", "D", "v", "P", "<", "*")  # A cross would mean a diverged run.
OUTSTANDING_LINE = {
    "linewidth": 2.8,
    "marker": "*",
    "markersize": 10,
    "markeredgecolor": "black",
    "markeredgewidth": 0.6,
    "zorder": 3,
}
FORMATS = (".png", ".svg", ".pdf")
FONTS: Any = {"pdf.fonttype": 42, "ps.fonttype": 42, "svg.fonttype": "none"}  # Journals reject Type 3 fonts.
SCREEN_STYLE: Any = {
    "figure.dpi": 160,
    "font.size": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "lines.linewidth": 1.6,
    "lines.markersize": 4,
    "legend.handlelength": 2.2,
    "legend.handletextpad": 0.5,
    "legend.columnspacing": 1.3,
    "legend.labelspacing": 0.3,
    "legend.frameon": False,
    "svg.hashsalt": "fedsim",
    **FONTS,
}
PAPER_STYLE: Any = {
    "figure.dpi": 300,
    "font.size": 8,
    "axes.labelsize": 8,
    "axes.titlesize": 8,
    "axes.linewidth": 0.6,
    "xtick.labelsize": 7,
    "ytick.labelsize": 7,
    "legend.fontsize": 7,
    "lines.linewidth": 1.1,
    "lines.markersize": 3.2,
}

Width = Literal["column", "text"] | float
INCHES = {"column": 3.25, "text": 6.75}
POINTS_PER_INCH = 72
MIN_PANEL_INCHES = 1.35  # smallest width of a panel in inches; further panels go to the next row


def inches_of(command: str, width: Width | str) -> float:
    """Return a width in inches.

    Raises:
        InputError: it is neither a known one nor between 1 and 40.
    """
    if str(width) in INCHES:
        return INCHES[str(width)]
    with suppress(TypeError, ValueError):  # The width may not be a number.
        inches = float(width)
        if 1.0 <= inches <= 40.0:
            return inches
    raise InputError(f"{command}: got the width {width!r}. Use column, text, or a number of inches from 1 to 40")


@dataclass(frozen=True)
class Look:
    """The line style of a variant in all panels. The first 32 styles are different, also in black and white."""

    index: int
    stands_out: bool = False

    @property
    def colour(self) -> str:
        """The colour of the line and its band."""
        return COLOURS[self.index % len(COLOURS)]

    @property
    def line(self) -> dict[str, Any]:
        """Options for matplotlib's `plot`.

        Markers are filled in the first pass through the colours, and then alternate.
        """
        # Each pass through the colours shifts the markers, and has another line style.
        turn = self.index // len(COLOURS)
        marker_shift = 3  # It is coprime to the number of markers, so a colour gets another marker in each pass.
        return {
            "color": self.colour,
            "marker": MARKERS[(self.index + marker_shift * turn) % len(MARKERS)],
            "markerfacecolor": "white" if turn % 2 else self.colour,
            "linestyle": STYLES[turn % len(STYLES)],
            **(OUTSTANDING_LINE if self.stands_out else {}),
        }


@contextmanager
def panels(
    rows: int, columns: int, inches: tuple[float, float], paper: bool = False, **shared: Any
) -> Iterator[tuple[Any, Any]]:
    """Yield a figure and its axes `[rows, columns]`. It does not use pyplot, so the user's figures are not affected.

    Args:
        rows: number of rows of panels.
        columns: number of columns of panels.
        inches: width and height of the figure.
        paper: whether to use the font sizes of a paper.
        shared: the options `sharex` and `sharey` of matplotlib.
    """
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    class Embeddable(Figure):
        """A figure that embeds fonts as journals require, also if a script saves it again."""

        def savefig(self, fname: Any, **options: Any) -> None:
            with rc_context(rc=FONTS):
                super().savefig(fname, **options)

    with rc_context(rc=SCREEN_STYLE | (PAPER_STYLE if paper else {})):
        figure = Embeddable(figsize=inches, layout="constrained")
        yield figure, figure.subplots(rows, columns, squeeze=False, **shared)


def legend_shape(labels: Sequence[str], inches: float, paper: bool) -> tuple[int, float]:
    """Return the number of columns of a legend that fits the width of the figure, and its height in inches."""
    rc = _legend_style(paper)
    widths = _label_widths(labels, paper)
    fitting = [columns for columns in range(1, len(labels) + 1) if _legend_width(widths, columns, paper) <= inches]
    most_columns = max(fitting, default=1)
    rows = math.ceil(len(labels) / most_columns)
    # Use no more columns than these rows need: 6 labels in 2 rows get 3 columns, even if 5 would fit.
    fewest_columns = math.ceil(len(labels) / rows)
    height_in_lines = rows * (1 + rc["legend.labelspacing"]) + 1
    return fewest_columns, height_in_lines * rc["legend.fontsize"] / POINTS_PER_INCH


def legend_fits(labels: Sequence[str], inches: tuple[float, float], paper: bool) -> bool:
    """Return whether a legend with a single column fits into a panel of this width and height."""
    panel_width, panel_height = inches
    _, height = legend_shape(labels, inches=0.0, paper=paper)  # Without room, a legend has a single column.
    return height <= panel_height and _legend_width(_label_widths(labels, paper), 1, paper) <= panel_width


def _legend_style(paper: bool) -> dict[str, Any]:
    """Return the matplotlib settings for a paper or a screen. By default, a legend has the general font size."""
    rc = SCREEN_STYLE | (PAPER_STYLE if paper else {})
    return {"legend.fontsize": rc["font.size"], **rc}


def _label_widths(labels: Sequence[str], paper: bool) -> list[float]:
    """Return the width of each label in points."""
    from matplotlib.font_manager import FontProperties
    from matplotlib.textpath import text_to_path

    from fedsim.results.figures.fonts import families, without_glyph_warnings

    font = FontProperties(size=_legend_style(paper)["legend.fontsize"], family=families(labels))
    with without_glyph_warnings():
        return [text_to_path.get_text_width_height_descent(label, font, ismath=False)[0] for label in labels]


def _legend_width(widths: Sequence[float], columns: int, paper: bool) -> float:
    """Return the width of a legend in inches."""
    rc = _legend_style(paper)
    font_size = rc["legend.fontsize"]
    handle = (rc["legend.handlelength"] + rc["legend.handletextpad"]) * font_size
    gap = rc["legend.columnspacing"] * font_size
    parts = np.array_split(widths, columns)  # as matplotlib fills them
    column_widths = [handle + part.max(initial=0.0) for part in parts]
    margins = font_size
    return (sum(column_widths) + gap * (columns - 1) + margins) / POINTS_PER_INCH


class Drawing(list[Path]):
    """The files of a figure, as a list of paths. A notebook shows the figure itself.

    Attributes:
        figure: the matplotlib figure. You can change it, such as `figure.axes[0].set_title("Ring")`, and save it again.
        notes: sentences for the caption, which explain the lines, the bands, and peculiarities of variants.
    """

    def __init__(self, files: Iterable[Path], figure: Figure, notes: Sequence[str] = ()) -> None:
        super().__init__(files)
        self.figure = figure
        self.notes = list(notes)

    def _repr_png_(self) -> bytes:
        picture = BytesIO()
        self.figure.savefig(picture, format="png")
        return picture.getvalue()


def save(figure: Figure, out: Path, suffixes: Sequence[str] = (".png", ".svg"), notes: Sequence[str] = ()) -> Drawing:
    """Write the figure as one file if `out` has the suffix of a format, or else in all formats of `suffixes`."""
    from fedsim.results.figures.fonts import use_fonts
    from fedsim.results.figures.log_ticks import set_log_ticks

    with writing(out.parent):
        out.parent.mkdir(parents=True, exist_ok=True)
    if out.suffix in FORMATS:
        files = [out]
    else:
        files = [out.parent / (out.name + suffix) for suffix in suffixes]
    use_fonts(figure)
    set_log_ticks(figure)
    _write_with_one_layout(figure, files)
    return Drawing(files, figure, notes)


def _write_with_one_layout(figure: Figure, files: Sequence[Path]) -> None:
    """Write a figure to each file. Its layout is computed only once for all of them."""
    from matplotlib import rc_context
    from matplotlib.layout_engine import ConstrainedLayoutEngine

    from fedsim.results.figures.fonts import without_glyph_warnings

    undated = {".svg": {"Date": None}, ".pdf": {"CreationDate": None}}  # Without dates, equal results give equal files.
    # If a figure has a layout engine, such as the user's default, matplotlib draws it twice for each file.
    without_engine: Any = {"figure.autolayout": False, "figure.constrained_layout.use": False}
    with without_glyph_warnings(), rc_context(without_engine):
        ConstrainedLayoutEngine().execute(figure)
        figure.set_layout_engine(None)
        for file in files:
            with writing(file):
                figure.savefig(file, metadata=undated.get(file.suffix))
    figure.set_layout_engine("constrained")  # The layout adapts again, since a script may add to the figure.


def label_in_percent(axis: Any) -> None:
    """Label the shares on the vertical axis of a panel in percent."""
    from matplotlib.ticker import NullFormatter

    axis.yaxis.set_major_formatter(lambda share, _: f"{100 * share:.6g}")
    axis.yaxis.set_minor_formatter(NullFormatter())


def as_label(name: str) -> str:
    """Escape a name so that matplotlib shows it literally, on one line.

    Otherwise, a dollar would start a formula, and a leading underscore would hide the label.
    """
    prefix = "\N{HAIR SPACE}" if name.startswith("_") else ""
    one_line = " ".join(name.splitlines())
    return prefix + one_line.replace("$", r"\$")
