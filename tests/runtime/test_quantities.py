"""The quantities of a method's `state_metrics` are metrics like any other."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from support.runs import interrupted_run

import fedsim
from fedsim.errors import InputError


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Walk(fedsim.SyncAlgorithm):
    """Walks from 0 in steps of `eta`. Its `height` is highest, at 0, where x is 3."""

    eta: float = 1.0

    async def start(self, x0, f, rng):
        return State(torch.zeros_like(x0))

    async def round(self, s, k, f, rng):
        return State(await fedsim.Mix(s.x + self.eta))

    def state_metrics(self, s, f):
        return {"height": -((s.x[:, 0] - 3) ** 2), "position": s.x[:, 0], "bytes": s.x[:, 0]}


SCENARIO = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 1},
    "algorithm": Walk(),
    "schedule": {"horizon": 5},
}
HIGHEST = {"scores": {"height": {"best": "highest"}}}


def test_a_quantity_can_be_listed_among_the_metrics(tmp_path):
    """One that is named like one of fedsim's columns is listed under the name of its column."""
    result = fedsim.run(**SCENARIO, record={"metrics": ["height", "loss", "reported_bytes"]}, folder=tmp_path)
    np.testing.assert_allclose(result.column("height"), [-9, -4, -1, 0, -1, -4], atol=1e-12)
    np.testing.assert_allclose(result.column("reported_bytes"), range(6))
    assert not result.has("distance")


@pytest.mark.parametrize(("record", "best"), [(HIGHEST, 3), ({}, 0)])
def test_the_best_model_follows_the_declared_direction(tmp_path, record, best):
    """Without a declaration, the lowest value is best, and a note says so."""
    result = fedsim.run(**SCENARIO, record=record, keep={"best": "height"}, folder=tmp_path)
    np.testing.assert_allclose(result.model("best"), [best])
    has_note = any("the lowest value of height counts as best" in note for note in result.facts.get("notes", ()))
    assert has_note == (not record)


@pytest.mark.parametrize(("record", "bound", "last_round"), [(HIGHEST, -2, 2), (HIGHEST, 0, 3), ({}, -8, 0)])
def test_a_run_stops_when_a_quantity_reaches_its_target(tmp_path, record, bound, last_round):
    """The target may have any sign. Without a declaration, the run waits for a lower value, and a note says so."""
    result = fedsim.run(**SCENARIO, record=record, stop={"height": bound}, folder=tmp_path)
    assert result.last("round") == last_round
    assert any("lowest value of height" in note for note in result.facts.get("notes", ())) == (not record)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"stop": {"hight": 1}}, "stop.hight: this run does not record it.*The method records height"),
        ({"record": {"metrics": ["hight"]}}, "record.metrics: 'hight' is unknown.*The method records height"),
        ({"keep": {"best": "hight"}}, "keep.best: 'hight' is not recorded.*The method records height"),
        ({"record": {"scores": {"hight": {"best": "highest"}}}}, "record.scores.hight: no recorded metric"),
        ({"record": HIGHEST, "algorithm": {"kind": "extra"}}, "record.scores.height: no recorded metric"),
    ],
)
def test_a_name_that_the_method_does_not_record_is_an_error_that_leaves_no_run(tmp_path, sections, message):
    """The corrected scenario can then use the same folder."""
    with pytest.raises(InputError, match=message):
        fedsim.run(**{**SCENARIO, **sections}, folder=tmp_path / "run")
    assert fedsim.run(**SCENARIO, folder=tmp_path / "run").status == "finished"


@pytest.mark.slow
def test_a_ranking_follows_the_declared_direction(tmp_path):
    """After five rounds, the step 0.5 is nearer to the top than the step 1."""
    variants = {"long": {"algorithm": Walk(1.0)}, "short": {"algorithm": Walk(0.5)}}
    study = fedsim.run(**SCENARIO, record={"metrics": ["height"], **HIGHEST}, variants=variants, folder=tmp_path)
    assert (
        fedsim.answer(study.folder)
        .sentences[0]
        .startswith("By the final height, short has the highest value (-0.25), followed by long (-4)")
    )


@pytest.mark.slow
def test_a_study_tunes_and_draws_a_quantity(tmp_path):
    """The step 0.6 reaches the top in five rounds."""
    study = fedsim.sweep(
        **SCENARIO,
        record={"metrics": ["height"], **HIGHEST},
        sweep={"algorithm.eta": [0.2, 0.6, 1.0]},
        select={"metric": "height"},
        folder=tmp_path / "study",
    )
    assert study.facts["select"]["choices"][0]["cell"] == {"algorithm.eta": 0.6}
    (figure,) = study.plot("height", out=tmp_path / "height.svg")
    assert figure.stat().st_size > 0


@dataclass(frozen=True)
class Sampled(Walk):
    def state_metrics(self, s, f):
        return {"batch": torch.from_numpy(f.next_draws())}


@pytest.mark.slow
def test_a_quantity_takes_the_next_minibatch_at_each_observation(tmp_path):
    """Neither the check of its name nor a resume changes this sequence."""
    interrupted_run(**SCENARIO | {"algorithm": Sampled()}, checkpoint={"every": 2}, folder=tmp_path, at=3)
    assert fedsim.resume(tmp_path, algorithm=Sampled()).column("batch").tolist() == [0, 1, 2, 3, 4, 5]


@dataclass(frozen=True)
class Late(Walk):
    """Node 0 has no value before it has reached 2."""

    def state_metrics(self, s, f):
        return {"position": None if 0 in f.nodes and s.x[0, 0] < 1.5 else s.x[:, 0]}


@pytest.mark.parametrize("block", [1, 3, "auto"])
def test_a_quantity_has_no_mean_while_a_node_has_no_value(tmp_path, block):
    """This holds however the nodes are divided."""
    result = fedsim.run(**SCENARIO | {"algorithm": Late()}, engine={"block": block}, folder=tmp_path)
    np.testing.assert_allclose(result.column("position"), [np.nan, np.nan, 2, 3, 4, 5])


@pytest.mark.slow
def test_check_names_the_metrics_that_it_could_not_confirm():
    """A run with thousands of nodes is too large for a trial, so `check` cannot learn the names of its quantities."""
    large = SCENARIO | {"topology": {"kind": "ring", "n": 2001}}
    (facts,) = fedsim.check(**large, record={"metrics": ["loss", "hight"]})
    assert "the method records hight. If it does not, the run fails with: record.metrics" in str(facts["warnings"])
    for scenario, name in (large, "loss"), (SCENARIO, "height"):
        assert "only the run" not in str(fedsim.check(**scenario, record={"metrics": [name]})[0]["warnings"])
