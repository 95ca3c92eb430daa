"""Figures for papers: their size, marks, bands, legends and notes; the same results give the same files."""

import itertools
import re
import xml.etree.ElementTree as ET

import numpy as np
import pytest
from matplotlib import rc_context
from matplotlib.ticker import EngFormatter
from support.written_results import study

import fedsim
from fedsim.errors import InputError
from fedsim.results.figures.figure import panels, save
from fedsim.results.figures.log_ticks import FewDecades
from fedsim.results.figures.panel import guarantee_line
from fedsim.results.plots import plot


def words(file):
    """Return the text of an SVG."""
    return [" ".join("".join(t.itertext()).split()) for t in ET.parse(file).iter("{http://www.w3.org/2000/svg}text")]


@pytest.fixture(scope="module")
def many(tmp_path_factory):
    """Ten variants with four runs each."""
    runs = [(f"V{v}", s, [9 / (1 + k * (1 + v + s / 4)) for k in range(12)]) for v in range(10) for s in range(4)]
    return study(tmp_path_factory.mktemp("many"), runs)


@pytest.mark.long
def test_a_figure_has_the_width_of_the_page_and_one_legend(many, tmp_path):
    """`column` is 3.25 in and `text` 6.75 in wide, in PDF and SVG, and the legend has each variant once."""
    both = ["bytes", "gradients"]
    for width, inches, costs in (("column", 3.25, both), ("text", 6.75, both), (5, 5.0, "bytes")):
        png, svg, pdf = many.plot(width=width, against=costs, out=tmp_path / str(width))
        assert png.exists()
        size = ET.parse(svg).getroot().get("width")
        assert float(size.removesuffix("pt")) == pytest.approx(72 * inches)
        box = re.search(rb"/MediaBox \[ *0 0 ([\d.]+)", pdf.read_bytes())
        assert float(box.group(1)) == pytest.approx(72 * inches)
        assert [word for word in words(svg) if word.startswith("V")] == [f"V{v}" for v in range(10)]


@pytest.mark.slow
def test_a_run_that_goes_from_zero_to_infinity_can_be_drawn(tmp_path):
    """The consensus error does this if a run diverges before its second observation."""
    result = study(tmp_path / "s", [("A", 0, [0, np.inf], {"metric": "consensus"})])
    (axis,) = result.plot(metric="consensus", against="bytes").figure.axes
    assert np.isfinite(axis.get_ylim()).all()


@pytest.mark.slow
def test_a_figure_is_fit_for_a_journal(tmp_path):
    """TrueType fonts, also if a script saves it again; axes in words, straight lines, no rounding errors, no text."""
    runs = [("A", s, [10.0 ** -min(k, 29) for k in range(40)], {"metric": "distance"}) for s in range(2)]
    drawn = study(tmp_path / "s", runs).plot(against="bytes", width="column", out=tmp_path / "a.pdf")
    drawn.figure.savefig(tmp_path / "again.pdf")
    for name in ("a.pdf", "again.pdf"):
        assert b"/Type3" not in (tmp_path / name).read_bytes()
        assert b"/FontFile2" in (tmp_path / name).read_bytes()
    (axis,) = drawn.figure.axes
    assert (axis.get_xlabel(), axis.get_ylabel()) == ("bytes sent", "squared distance to optimum")
    assert axis.get_ylim()[0] == pytest.approx(1e-23)
    assert {line.get_drawstyle() for line in axis.get_lines()} == {"default"}
    assert drawn.figure.get_supxlabel() == ""
    assert drawn.notes == ["lines: medians over runs; bands: both runs"]


@pytest.mark.slow
def test_characters_without_a_font_are_named_once(tmp_path, caplog):
    """If no installed font has the characters of a name, a message says which package to install, and nothing fails."""
    from fedsim.results.figures import fonts

    fonts._fallback_families.cache_clear()
    study(tmp_path, [("two\n\U00012000\U00012001", 0, [9, 1])]).plot(
        metric="loss", against="bytes", out=tmp_path / "f.png"
    )
    (record,) = caplog.records
    assert "Install fonts-noto-core" in record.getMessage()


@pytest.mark.slow
def test_a_name_with_a_format_is_one_file(many, tmp_path):
    """`out="figure.pdf"` writes that file and no other."""
    out = tmp_path / "figures" / "figure.pdf"
    assert many.plot(metric="loss", against="bytes", out=out) == [out]
    assert list(out.parent.iterdir()) == [out]


@pytest.mark.slow
def test_a_notebook_keeps_its_backend_and_gets_the_figure(tmp_path):
    """Drawing leaves pyplot's backend as it is; what comes back shows the figure as it is by then, title and all."""
    import matplotlib.pyplot as plt

    before = plt.get_backend()
    plt.switch_backend("svg")
    try:
        drawn = study(tmp_path, [("A", 0, [9, 5, 1])]).plot(metric="loss")
        assert plt.get_backend() == "svg"
    finally:
        plt.switch_backend(before)
    plain = drawn._repr_png_()
    assert plain == drawn[0].read_bytes()
    drawn.figure.axes[0].set_title("Ring")
    assert drawn._repr_png_() != plain


@pytest.mark.slow
def test_large_costs_do_not_run_into_each_other(tmp_path):
    """Millions of bytes under a panel of 2.2 in are written with M, and no two labels touch."""
    found = study(tmp_path, [("A", 0, [9, 5, 1])])
    for run in found.runs:
        run.metrics["bytes"] *= 1_234_567
    drawn = found.plot(metric="loss", against="bytes", width=2.2, out=tmp_path / "a.png")
    drawn.figure.draw_without_rendering()
    labels = [label for label in drawn.figure.axes[0].get_xticklabels() if label.get_text()]
    boxes = sorted(label.get_window_extent().extents.tolist() for label in labels)
    assert all(label.get_text()[-1] in "M0" for label in labels)
    assert all(left[2] < right[0] for left, right in itertools.pairwise(boxes))


@pytest.mark.slow
def test_lines_are_told_apart_by_more_than_colour(many, tmp_path):
    """Of ten variants no two share marker and dashes; fewer than nine never share a colour or a marker."""
    lines = many.plot(metric="loss", against="bytes", out=tmp_path / "a.svg").figure.axes[0].get_lines()
    looks = [(line.get_color(), line.get_marker(), line.get_linestyle()) for line in lines]
    assert len({look[1:] for look in looks}) == 10
    assert len({colour for colour, _, _ in looks[:8]}) == len({mark for _, mark, _ in looks[:8]}) == 8


@pytest.mark.slow
def test_equal_curves_have_their_markers_at_different_points(tmp_path):
    """Otherwise, the later one would hide the other completely. Here, every third point has a marker."""
    equal = study(tmp_path, [(name, 0, [9 / (1 + k) for k in range(26)]) for name in "ABC"])
    lines = equal.plot(metric="loss", against="bytes", out=tmp_path / "a.svg").figure.axes[0].get_lines()
    assert sorted(line.get_markevery() for line in lines) == [(0, 3), (1, 3), (2, 3)]


@pytest.mark.slow
def test_bands_are_what_the_caption_says(tmp_path):
    """Quartiles from three runs on, both runs of two, none of one."""
    for count, said in ((4, "bands: quartiles"), (2, "bands: both runs"), (1, None)):
        found = study(tmp_path / str(count), [("A", s, [9, 5 + s, 1 + s]) for s in range(count)])
        text = " ".join(words(found.plot(metric="loss", against="bytes", notes=True, out=tmp_path / "a.svg")[0]))
        assert (said in text) if said else ("bands" not in text)


@pytest.mark.slow
def test_several_studies_metrics_and_costs_stand_in_one_figure(tmp_path):
    """Two studies and two costs share one legend, each line with its study's name where a variant's occurs twice."""
    one = study(tmp_path / "one", [("A", 0, [9, 5, 1])])
    two = study(tmp_path / "two", [("A", 0, [9, 4, 1]), ("B", 0, [9, 4, 2])])
    (svg,) = plot([one, two], metric="loss", against=["bytes", "round"], out=tmp_path / "both.svg")
    shown = words(svg)
    assert [word for word in shown if ": " in word] == ["one: A", "two: A", "two: B"]
    other = study(tmp_path / "other", [("C", 0, [9, 4, 1])])
    assert {"A", "C"} <= set(words(plot([one, other], metric="loss", against="bytes", out=tmp_path / "apart.svg")[0]))
    assert {"bytes sent", "round"} <= set(shown)


@pytest.mark.slow
def test_a_diverged_run_ends_in_a_cross_and_hides_no_other(tmp_path):
    """A run that grows to 1e300 leaves the others in view, and a variant that only diverged says so."""
    broken = {"status": "failed", "diverged": True}
    runs = [
        ("A", 0, [9, 5, 1, 0.5]),
        ("A", 1, [9, 90, 1e300], broken),
        ("B", 0, [9, 1e200], broken),
        ("C", 0, [], broken),
    ]
    (svg,) = study(tmp_path, runs).plot(metric="loss", against="bytes", out=tmp_path / "a.svg")
    assert "B (diverged)" in words(svg)
    assert "C (diverged)" in words(svg)
    assert not any("200" in word or "300" in word for word in words(svg))


@pytest.mark.slow
def test_the_edge_of_a_grid_is_flagged_in_the_figure(tmp_path):
    """The variant's label has a dagger, explained under the figure."""
    choice = {"variant": "A", "cell": {"a.eta": 1}, "edges": ["a.eta at its upper end 1"]}
    found = study(tmp_path, [("A", 0, [9, 1])], select={"choices": [choice]})
    shown = " ".join(words(found.plot(metric="loss", against="bytes", notes=True, out=tmp_path / "a.svg")[0]))
    assert "A\N{DAGGER}" in shown
    assert "\N{DAGGER} A: a.eta at its upper end 1 of its grid; the best may lie beyond" in shown


@pytest.mark.slow
def test_the_caption_names_who_needs_less(tmp_path):
    """If the final values are equal, the variant with the lower cost comes first."""
    found = study(tmp_path, [("A", 0, [9, 1, 1]), ("B", 0, [9, 9, 1])])
    shown = " ".join(words(found.plot(metric="loss", against="bytes", notes=True, out=tmp_path / "a.svg")[0]))
    assert "To reach a loss of 1, A needs 10 bytes" in shown


@pytest.mark.long
def test_the_same_results_give_the_same_files(many, tmp_path):
    """SVG and PDF are equal byte for byte when drawn again: no dates, no random names."""
    first = many.plot(out=tmp_path / "a", metric="loss", against="bytes")
    second = many.plot(out=tmp_path / "b", metric="loss", against="bytes")
    for one, two in zip(first[1:], second[1:], strict=True):
        assert one.read_bytes() == two.read_bytes()


def test_a_default_layout_of_the_user_does_not_change_a_figure(tmp_path):
    """A figure has the same bytes with and without the setting `figure.autolayout`."""
    found = study(tmp_path, [("A", 0, [9, 1]), ("B", 0, [9, 2])])
    (usual,) = found.plot(metric="loss", against="bytes", out=tmp_path / "usual.svg")
    with rc_context({"figure.autolayout": True}):
        files = found.plot(metric="loss", against="bytes", out=tmp_path / "tight")
    assert files[1].read_bytes() == usual.read_bytes()


def test_what_cannot_be_drawn_is_refused(tmp_path):
    """A column that was not recorded, a width that is none, and a study without observations are named."""
    found = study(tmp_path / "a", [("A", 0, [9, 1])])
    for options, message in (
        ({"metric": "los"}, "did not record 'los' (did you mean 'loss'?)"),
        ({"width": "page"}, "got the width 'page'. Use column, text, or a number of inches"),
        ({"width": 99}, "got the width 99"),
        ({"ylim": "1,0.1"}, "ylim: got '1,0.1'. Give the lower and the upper limit, such as 1e-12,1"),
        ({"ylim": ["1,2", "3,4"]}, "ylim: got 2 ranges for 1 metrics"),
        ({"panels": "topology.n"}, "no run has the key 'topology.n'"),
    ):
        with pytest.raises(InputError) as error:
            found.plot(against="bytes", **({"metric": "loss"} | options))
        assert message in str(error.value)
    empty = study(tmp_path / "b", [("A", 0, [], {"status": "waiting"})])
    with pytest.raises(InputError, match="have no observations yet"):
        fedsim.load(empty.folder).plot()


@pytest.mark.slow
def test_a_format_that_is_not_written_is_refused(many, tmp_path):
    """For `--out figure.jpg`, the error lists the supported formats, and no `figure.jpg.png` is written."""
    with pytest.raises(InputError, match=r"figure\.jpg: this format is not supported\. Use \.png, \.svg, \.pdf"):
        many.plot(out=tmp_path / "figure.jpg")
    study(tmp_path / "s", [("A", 0, [9, 1])]).plot(against="bytes", out=tmp_path / "figure.v2")
    assert sorted(f.suffix for f in tmp_path.glob("figure*")) == [".pdf", ".png", ".svg"]


@pytest.mark.slow
def test_a_study_that_is_not_over_is_drawn_and_claims_nothing(tmp_path):
    """Runs that wait have no line and no say; no caption says who needs less before all have ended."""
    runs = [("A", 0, [9, 5, 1]), ("B", 0, [9, 1]), ("C", 0, [], {"status": "waiting"})]
    (tmp_path / "s").mkdir()
    found = study(tmp_path / "s", runs)
    drawing = found.plot(against="bytes", out=tmp_path / "a.svg")
    assert {"A", "B"} <= set(words(drawing[0]))
    assert not any("Final" in note for note in drawing.notes)


@pytest.mark.slow
def test_studies_of_one_name_are_told_apart(tmp_path):
    """Two folders called `out` are two lines."""
    found = [study(tmp_path / name / "out", [("A", 0, [9, 5, 1])]) for name in ("one", "two")]
    (svg,) = plot(found, against="bytes", out=tmp_path / "both.svg")
    assert {"one/out: A", "two/out: A"} <= set(words(svg))


def test_the_bound_of_a_line_holds_for_all_its_runs(tmp_path):
    """Runs with different data have different bounds. The dashed line is the largest; it is dotted if one is broken."""
    bound = {"metric": "loss", "source": "", "broken": []}
    bounds = [bound | {"rate": 0.3, "prefactor": 2.0}, bound | {"rate": 0.2, "prefactor": 3.0}]
    for broken, style in (([], "--"), (["start"], ":")):
        given = [("A", s, [9 - s, 5, 1], {"guarantee": b | {"broken": broken}}) for s, b in enumerate(bounds)]
        found = study(tmp_path / style.replace(":", "dotted"), given)
        line = guarantee_line(found.runs, "loss", "round", "black")
        assert line.style == style
        for run, own in zip(found.runs, bounds, strict=True):
            first, rounds = run.metrics["loss"].iloc[0], run.metrics["round"].to_numpy()
            if not broken:
                assert (line.values >= own["prefactor"] * first * np.exp(-own["rate"] * rounds) * (1 - 1e-12)).all()


@pytest.mark.slow
def test_counts_can_be_per_node(tmp_path):
    """Gradients per node are available as an axis and as a budget without being recorded."""
    node = {"topology": {"n": 4}}
    found = study(tmp_path, [("A", 0, [9, 5, 1], node), ("B", 0, [9, 7, 6], node)])
    (svg,) = found.plot(against="gradients_per_node", out=tmp_path / "a.svg")
    assert "gradients per node" in words(svg)
    assert found.runs[0].column("gradients_per_node").tolist() == [0, 0.25, 0.5]
    assert found.compare(at=("gradients_per_node", 0.25))["loss"].tolist() == [5, 7]
    with pytest.raises(InputError, match="steps_per_node"):
        found.plot(against="steps_per_node")


@pytest.mark.slow
def test_powers_of_ten_are_text(tmp_path):
    """Logarithmic axes say `10⁻²` and `4×10⁻⁵` in letters, which can be searched; labels such as `10k` stay."""
    with panels(1, 2, (4, 2)) as (figure, axes):
        for axis, values in zip(axes[0], ([1e-4, 1], [3e-5, 9e-5]), strict=True):
            axis.plot([0, 1], values)
            axis.set_yscale("log")
        axes[0, 0].plot([1, 1e5], [1, 1])
        axes[0, 0].set_xscale("log")
        axes[0, 0].xaxis.set_major_formatter(EngFormatter(sep=""))
        (file,) = save(figure, tmp_path / "axes.svg")
    assert {"10⁻²", "4×10⁻⁵", "10k"} <= set(words(file))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([1.6, 4.6], ["2", "3", "4"]),
        ([0.03, 0.4], ["0.05", "0.1", "0.2"]),
        ([2500, 40], ["100", "300", "1000", "3000"]),
        ([2e-5, 3e-4], ["2×10⁻⁵", "5×10⁻⁵", "10⁻⁴", "2×10⁻⁴"]),
        ([1, 1e-7], ["10⁻⁶", "10⁻⁴", "10⁻²", "10⁰"]),
    ],
    ids=str,
)
def test_logarithmic_axes_have_enough_labels(tmp_path, values, expected):
    """Also if the values differ by less than a factor of ten, as test losses do."""
    drawn = study(tmp_path, [("A", 0, values)]).plot(metric="loss", against="bytes", out=tmp_path / "a.svg")
    axis = drawn.figure.axes[0]
    drawn.figure.draw_without_rendering()
    low, high = axis.get_ylim()
    assert [t.get_text() for t in axis.get_yticklabels() if low <= t.get_position()[1] <= high] == expected


def test_an_axis_that_ends_at_a_power_of_ten_is_labelled_there():
    """Users often choose such limits."""
    assert 10.0 in FewDecades().tick_values(1.0, 10.0)
    assert min(FewDecades().tick_values(0.001, 0.004)) > 0


@pytest.mark.slow
def test_costs_of_different_size_have_a_logarithmic_axis(tmp_path):
    """Methods can be compared if their costs differ by a factor of ten. Lines begin after cost 0."""
    runs = [(name, 0, [1 / (1 + k) for k in range(count)]) for name, count in (("A", 5), ("B", 61))]
    drawn = study(tmp_path / "s", runs).plot(against="bytes", out=tmp_path / "a.png")
    (axis,) = drawn.figure.axes
    assert axis.get_xscale() == "log"
    assert not np.isfinite(axis.transScale.transform((0.0, 1.0))[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lowest", "ylim", "is_shared"), [(1e-20, None, False), (1e-20, (1e-5, 9), True), (1e-8, None, True)]
)
def test_panels_with_very_different_ranges_have_separate_axes(tmp_path, lowest, ylim, is_shared):
    """Otherwise, the curves of the second panel would merge. The user's limits hold for all panels."""
    runs = [
        (title, 0, [1, 0.1, last], {"metric": "distance", "reported_as": {"method": "A", "value": title}})
        for title, last in (("perfect", lowest), ("noisy", 1e-3))
    ]
    drawn = study(tmp_path / "s", runs, reported="channel").plot(against="bytes", ylim=ylim, out=tmp_path / "a.png")
    first, second = drawn.figure.axes
    assert (first.get_ylim() == second.get_ylim()) == is_shared


@pytest.mark.slow
def test_only_a_diverged_line_has_a_cross_and_the_target_has_its_label(tmp_path):
    """Neither a healthy variant nor one that raised an exception has a cross. No other line has the target's style."""
    runs = [(f"V{v}", 0, [9, 5, v + 1]) for v in range(9)]
    runs += [("wild", 0, [9, 20], {"status": "failed", "diverged": True}), ("buggy", 0, [9, 7], {"status": "failed"})]
    result = study(tmp_path, runs, question={"metric": "loss", "best": "lowest", "to": "loss=4", "cost": "bytes"})
    figure = plot(result).figure
    lines = figure.axes[0].lines
    assert [list(line.get_ydata()) for line in lines if line.get_marker() in ("x", "X")] == [[20]]
    (target,) = (line for line in lines if line.get_label() == "target")
    assert list(target.get_ydata()) == [4, 4]
    assert [line for line in lines if line._unscaled_dash_pattern == target._unscaled_dash_pattern] == [target]
    assert "target" in words(tmp_path / "plots" / "loss.svg")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("linear", "scales"), [(None, "log log"), ("x", "linear log"), ("y", "log linear"), ("both", "linear linear")]
)
def test_each_axis_can_stay_linear(tmp_path, linear, scales):
    """By default, unlike costs and a positive error both get logarithmic axes."""
    found = study(tmp_path, [("A", 0, [9, 1]), ("B", 0, [9 / k for k in range(1, 200)])])
    (axis,) = found.plot(metric="loss", against="bytes", out=tmp_path / "a.svg", linear=linear).figure.axes
    assert f"{axis.get_xscale()} {axis.get_yscale()}" == scales
