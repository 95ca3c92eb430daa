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


def test_a_study_can_be_published_in_parts(tmp_path, papers):
    """A variant replaces its own curve, and keeps the others."""
    first, second = fedsim.run("paper/cdproxsgt-fashion", short=True, folder=tmp_path / "run").runs
    for run in (first, second, first):
        papers.publish("cdproxsgt-fashion", [run])
    stored = pd.read_csv(tmp_path / "cdproxsgt-fashion.csv")
    assert stored["variant"].value_counts().to_dict() == {"CDProxSGT": 3, "CHOCO-SGD": 3}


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
