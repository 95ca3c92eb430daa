"""Figures of experts: families of columns, the terms of the Lagrangian, and the regret with its prediction."""

from unittest.mock import Mock

import numpy as np
import pytest
from support import written_results

import fedsim
from fedsim.report.page import write
from fedsim.results.figures.experts import _draw_regret, predicted_regret_curve


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    """A small study with loads and biases of every expert, and the regret."""
    return fedsim.run(
        {
            "name": "pictures",
            "topology": {"kind": "server", "n": 2},
            "problem": {"kind": "router_scores", "tokens": 64, "layers": 2, "moe_num_experts": 4, "fresh": True},
            "algorithm": {"kind": "router_replay", "regret": True, "comparator": [[0.3, 0.1, -0.1, -0.3]] * 2},
            "schedule": {"horizon": 20},
            "record": {"every": 1, "metrics": ["maxvio", "maxvio_floor", "regret", "load.*", "bias.*"]},
            "variants": {"sign": {}, "prop": {"algorithm.bias_rule": "prop", "algorithm.bias_update_rate": 0.05}},
        },
        folder=tmp_path_factory.mktemp("pictures") / "out",
    )


@pytest.mark.slow
@pytest.mark.parametrize("metric", ["load", "bias", "regret", "maxvio"])
def test_every_picture_is_drawn(study, metric, tmp_path):
    """The SVG names every variant."""
    svg = tmp_path / "figure.svg"
    study.plot(metric=metric, out=svg)
    assert "sign" in svg.read_text()
    assert "prop" in svg.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("metric", ["regret", "load", "bias", "maxvio"])
def test_every_picture_is_drawn_as_png(study, metric, tmp_path):
    """The file is too large to be blank."""
    png = tmp_path / "figure.png"
    study.plot(metric=metric, out=png)
    assert png.stat().st_size > 5000


@pytest.mark.slow
def test_the_page_shows_the_recorded_loads_and_biases(study):
    """Their columns name a layer and an expert."""
    page = write(study.folder).read_text()
    assert "load of every expert" in page
    assert "bias of every expert" in page


@pytest.mark.slow
def test_the_terms_of_the_lagrangian_are_drawn(tmp_path):
    """One batch again and again has switching benefits; a run of fresh ones has none to draw."""
    result = fedsim.run(
        {
            "name": "terms",
            "topology": {"kind": "server", "n": 2},
            "problem": {"kind": "router_scores", "tokens": 64},
            "algorithm": {"kind": "router_replay"},
            "schedule": {"horizon": 20},
        },
        folder=tmp_path / "out",
    )
    svg = tmp_path / "terms.svg"
    result.plot(metric="lagrangian", out=svg)
    assert "switching benefits" in svg.read_text()


def test_families_stay_out_of_tables_and_defaults(study, tmp_path):
    """Comparisons list no column per expert; they are recorded only where asked for."""
    from fedsim.results.compare import compare

    frame = compare([study.folder])
    assert "maxvio" in frame
    assert not any("." in column for column in frame)


def test_predicted_growth_has_its_shape():
    """ln N, sqrt N, N and powers, from a given start."""
    steps = np.array([10.0, 100.0, 1000.0])
    law = lambda shape, value: {"formula": f"predicted growth per {shape}", "value": value}
    assert predicted_regret_curve(law("ln N", 2.0), steps, 1.0) == pytest.approx(1 + 2 * np.log(steps / 10))
    assert predicted_regret_curve(law("sqrt N", 2.0), steps, 1.0)[2] == pytest.approx(1 + 2 * (1000**0.5 - 10**0.5))
    assert predicted_regret_curve(law("N", 2.0), steps, 1.0)[1] == pytest.approx(181)
    assert predicted_regret_curve(law("N^power", 0.5), steps, 1.0)[1] == pytest.approx(10**0.5)


@pytest.mark.parametrize(
    "options",
    [{"metric": ["load", "maxvio"]}, {"against": "bytes"}, {"ylim": "0,1"}, {"goal": 1}, {"panels": "folder"}],
)
def test_a_figure_of_experts_ignores_no_option_silently(tmp_path, options):
    """A warning names the option, before anything is drawn."""
    result = written_results.study(tmp_path, [("A", 0, [1, 2], {"metric": "load.0.0"})])
    with pytest.raises(UserWarning, match=f"plot: {next(iter(options))}: "):  # Warnings are errors in tests.
        result.plot(**{"metric": "load"} | options)


def test_the_regret_is_drawn_for_the_rounds_that_all_seeds_have(tmp_path):
    """Seeds may end at different rounds."""
    runs = [("A", seed, values, {"metric": "regret"}) for seed, values in enumerate([[1, 2, 3, 4], [3, 6, 9]])]
    axis = Mock()
    _draw_regret(axis, list(written_results.study(tmp_path, runs).runs))
    steps, median = axis.plot.call_args.args
    assert (steps.tolist(), median.tolist()) == ([1, 2, 3], [2, 4, 6])
