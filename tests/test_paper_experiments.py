"""The experiments of `docs/papers.md`, and the script that stores their curves."""

from itertools import combinations
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml

import fedsim
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study

ROOT = Path(__file__).parents[1]
pytestmark = pytest.mark.slow


@pytest.fixture
def papers(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    from benchmarks import papers

    monkeypatch.setattr(papers, "RESULTS", tmp_path)
    return papers


@pytest.mark.long
def test_the_loads_enter_their_band_and_stay_in_it(tmp_path, papers):
    """The scenario's rate is as small as the bound demands, and its curves are the stored ones."""
    result = fedsim.run("paper/router-band", folder=tmp_path / "run")
    (scores,) = prepare(load_study("paper/router-band").runs[0]).problem.batch(0, np.random.default_rng(0)).scores
    smallest_gap = min(np.diff(np.sort(a - b)).min() for a, b in combinations(scores.T, 2))
    assert 2 * result.settings["algorithm"]["bias_update_rate"] < smallest_gap

    is_in_band = (result.metrics.filter(like="load.") - 12).abs() <= 3
    assert not is_in_band.iloc[0].any()
    assert is_in_band.equals(is_in_band.cummax())
    assert result.last("maxvio") == 0
    papers.publish("router-band", [result])
    new, stored = (pd.read_csv(folder / "router-band.csv") for folder in (tmp_path, ROOT / "docs" / "papers"))
    pd.testing.assert_frame_equal(new, stored, atol=1e-3)


@pytest.mark.long
def test_a_study_can_be_published_in_parts(tmp_path, papers):
    """A variant replaces its own curve, and keeps the others."""
    first, second = fedsim.run("paper/cdproxsgt-fashion", short=True, folder=tmp_path / "run").runs
    for run in (first, second, first):
        papers.publish("cdproxsgt-fashion", [run])
    stored = pd.read_csv(tmp_path / "cdproxsgt-fashion.csv")
    assert stored["variant"].value_counts().to_dict() == {"CDProxSGT": 3, "CHOCO-SGD": 3}


@pytest.mark.long
def test_epochs_count_each_batch_once(tmp_path, papers):
    """Five nodes read four records in each of two rounds, even if DEEPSTORM evaluates them at two points."""
    papers.publish("dproxsgt-fashion", fedsim.run("paper/dproxsgt-fashion", short=True, folder=tmp_path / "run").runs)
    last = pd.read_csv(tmp_path / "dproxsgt-fashion.csv").groupby("variant").last()
    assert papers.epochs(last)[["DProxSGT", "DEEPSTORM"]].tolist() == [40 / 60_000] * 2


def test_the_condition_numbers_come_from_the_problems(papers):
    """They are the four that the stored curves have."""
    stored = pd.read_csv(ROOT / "docs" / "papers" / "dadao-condition.csv")
    problems = yaml.safe_load((ROOT / "scenarios" / "paper" / "dadao-condition.yaml").read_text())["report"]
    settings = [
        {"algorithm": {"kind": "nids"}, "problem": {"curvatures": 3 * np.array(curvatures)}}
        for curvatures in problems["problem.curvatures"].values()
    ]
    conditions = [papers.conditioning(each)["condition"] for each in settings]
    assert conditions == pytest.approx(sorted(stored["condition"].unique()))


def test_the_stored_errors_of_the_rate_are_means_over_all_rounds(tmp_path, papers):
    """A new run with 500 records repeats the stored value of each method."""
    scenario = yaml.safe_load((ROOT / "scenarios" / "paper" / "diff2-rate.yaml").read_text())
    variants = {name: changes for name, changes in scenario["variants"].items() if changes["problem.records"] == 500}
    runs = fedsim.run({**scenario, "variants": variants, "seeds": 1}, folder=tmp_path / "run").runs
    stored = pd.read_csv(ROOT / "docs" / "papers" / "diff2-rate.csv").set_index(["variant", "seed"])["stationarity"]
    assert len(runs) == 2
    for run in runs:
        errors = run.metrics["stationarity"]
        assert len(errors) == run.settings["schedule"]["horizon"] + 1
        assert errors.mean() == pytest.approx(stored[run.variant, run.seed], rel=1e-3)


def test_the_slope_of_a_grid_takes_the_best_cell_of_each_size(papers):
    """One step is best for 10 records and the other for 1,000, so the slope is that of neither."""
    curves = pd.DataFrame({"step": [1, 1, 2, 2], "records": [10, 1000] * 2, "stationarity": [1, 0.1, 10, 0.001]})
    by_cell, best = papers.grid_tables(curves.assign(rounds_per_record=0.4)).values()
    assert by_cell["slope"].tolist() == pytest.approx([-0.5, -2])
    assert best["slope"].item() == pytest.approx(-1.5)


def test_the_private_tables_average_the_second_half_of_each_run(papers):
    """The first half only counts for the minimum, and a method's seeds are paired with those of its rival."""
    rows = [
        {"variant": f"{method}, epsilon 3", "seed": seed, "round": k, "step": 0.1, "radius": 10}
        | dict.fromkeys(papers.PRIVATE_METRICS, k * factor)
        for method, factors in (("DIFF2-GD", {1: 1, 2: 3}), ("DP-GD", {2: 3 * np.e**3, 1: np.e}))
        for seed, factor in factors.items()
        for k in (1, 2, 3, 4)
    ]
    _, means, p_values, minima, _ = papers.privacy_tables(pd.DataFrame(rows)).values()
    assert (means["loss"].iloc[0], minima["loss"].iloc[0]) == (7, 2)
    # The logarithms differ by 1 and 3, so t is 2. With one degree of freedom, it has Cauchy's distribution.
    assert p_values["loss"].item() == pytest.approx(1 - 2 * np.arctan(2) / np.pi)
