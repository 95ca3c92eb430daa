"""A single run: its digest, checkpoints, stops and metrics."""

import math
import re

import numpy as np
import pytest
import torch
from support.runs import final_result
from support.small_runs import BATCHES, EVENTS, ROUNDS

import fedsim
from fedsim.errors import Diverged, InputError


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [EVENTS, ROUNDS, BATCHES], ids=lambda s: s["name"])
def test_the_same_scenario_gives_the_same_digest_and_another_seed_another(tmp_path, scenario):
    """A run is a function of its scenario: equal digests for equal seeds, and only then."""
    one, two, three = (
        fedsim.run(scenario, folder=tmp_path / str(i), overrides=[f"seed={s}", "data_seed=0"])
        for i, s in enumerate((0, 0, 1))
    )
    assert one.digest == two.digest
    if scenario is not ROUNDS:  # which draws nothing: its seed has nothing to change
        assert one.digest != three.digest


def test_observing_and_saving_leave_the_bits_unchanged(tmp_path):
    """Recording ten times as often, with checkpoints, gives the digest of a run that never looked."""
    plain = {key: value for key, value in EVENTS.items() if key != "checkpoint"} | {"record": {"every": 12}}
    often = EVENTS | {"record": {"every": 0.3}}
    assert fedsim.run(plain, folder=tmp_path / "a").digest == fedsim.run(often, folder=tmp_path / "b").digest


def test_a_stop_condition_ends_the_run_and_is_named(tmp_path):
    """The run ends at the first observation at which the condition holds, and says which one."""
    result = fedsim.run(EVENTS | {"stop": {"gradients": 20}}, folder=tmp_path / "run")
    assert result.facts["stopped_by"] == "gradients >= 20"
    assert result.metrics["gradients"].iloc[-2] < 20 <= result.metrics["gradients"].iloc[-1]


def test_a_diverging_run_stops_with_its_cause_and_keeps_its_metrics(tmp_path):
    """A step far too large ends in `Diverged` with the likely cause; what was observed is readable."""
    wild = EVENTS | {"algorithm": {"kind": "gossip_sgd", "step": 1e6}, "schedule": {"horizon": 400}}
    with pytest.raises(Diverged, match="step"):
        fedsim.run(wild, folder=tmp_path / "run")
    result = fedsim.load(tmp_path / "run")
    assert result.status == "failed"
    assert "step" in result.facts["error"]
    assert len(result.metrics) > 1


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"algorithm": {"kind": "continuized"}, "problem": BATCHES["problem"] | {"kind": "module"}}, "dual gradi"),
        ({"problem": BATCHES["problem"] | {"l2": 0.0}, "algorithm": {"kind": "opapc"}}, "strong convexity"),
        ({"record": {"metrics": ["distanc"]}}, "'distanc' is unknown.*did you mean 'distance'"),
        ({"start": {"kind": "given", "value": [1.0]}}, r"got the shape \(1,\). Use \[3\]"),
        ({"start": {"kind": "normal"}, "algorithm": {"kind": "dadao", "init": "theorem4"}}, "needs a common start"),
        ({"topology": {"kind": "server", "n": 6}}, "rates"),
        ({"stop": {"stationarity": 1e-3}}, "stop.stationarity: this run does not record it"),
        ({"record": {"metrics": ["test_perplexity"]}}, "'test_perplexity' is unknown.*on held-out records"),
        ({"record": {"step": 0.1}}, "record.step: only the metric stationarity uses it"),
        (
            {"problem": {"kind": "consensus", "values": [[0.0]] * 6}, "record": {"metrics": ["relative_error"]}},
            r"'relative_error' is relative to \|\|x\*\|\|, which is 0 here",
        ),
        (
            {"topology": {"kind": "server", "n": 6}, "mixing": {}, "algorithm": {"kind": "proxskip", "eta": 0.1}},
            "mixing: nodes with a server have no neighbours",
        ),
        (
            {"mixing": {}, "algorithm": {"kind": "allreduce_sgd", "eta": 0.1}},
            "not with neighbours. Remove this section",
        ),
        ({"mixing": {}, "algorithm": {"kind": "admm", "penalty": 1.0}}, "the graph's Laplacian. Remove this section"),
        (
            {"algorithm": {"kind": "allreduce_sgd", "eta": 0.1}, "engine": {"slow": {1: 5}}},
            "engine.slow: there is no rank 1 in a job of 1",
        ),
    ],
)
def test_combinations_that_mean_nothing_are_refused_by_name(tmp_path, change, message):
    """Each refusal says what is missing for what."""
    with pytest.raises(InputError, match=message):
        fedsim.run(EVENTS | change, folder=tmp_path / "run")


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        ({"kind": "dadao", "init": "theorem4"}, "theorem4 needs a common start"),
        ({"kind": "cdproxsgt", "eta": 0.1, "copies": "x0"}, "copies: x0 needs a common start"),
    ],
)
def test_rows_that_start_apart_are_no_common_start(tmp_path, algorithm, message):
    """A given start with a row for every node is rejected if a common one is needed. Equal rows are a common start."""
    content = EVENTS | {"algorithm": algorithm, "start": {"kind": "given", "value": str(tmp_path / "x.npy")}}
    np.save(tmp_path / "x.npy", np.tile([1.0, 2.0, 3.0], (6, 1)))
    assert fedsim.run(content, folder=tmp_path / "together").status == "finished"
    np.save(tmp_path / "x.npy", np.arange(18.0).reshape(6, 3))
    with pytest.raises(InputError, match=message):
        fedsim.run(content, folder=tmp_path / "apart")


@pytest.mark.slow
def test_global_randomness_is_neither_used_nor_moved(tmp_path):
    """The global generators of NumPy and torch are unchanged after a run, and their seeds do not matter."""
    np.random.seed(1)  # noqa: NPY002 - the very thing that must not matter
    torch.manual_seed(1)
    before = np.random.get_state()[1].copy(), torch.random.get_rng_state()  # noqa: NPY002
    first = fedsim.run(BATCHES, folder=tmp_path / "a").digest
    after = np.random.get_state()[1], torch.random.get_rng_state()  # noqa: NPY002
    assert np.array_equal(before[0], after[0])
    assert torch.equal(before[1], after[1])
    np.random.seed(2)  # noqa: NPY002
    assert fedsim.run(BATCHES, folder=tmp_path / "b").digest == first


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [EVENTS, ROUNDS], ids=lambda s: s["name"])
def test_checkpoints_come_as_often_as_they_are_asked_for(tmp_path, monkeypatch, scenario):
    """A run that is killed between two observations continues with the same digest and metrics."""
    from fedsim.results.journal import Journal

    given = scenario | {"record": {"every": 6}, "checkpoint": {"every": 2}}
    whole, save, times = fedsim.run(given, folder=tmp_path / "whole"), Journal.checkpoint, []

    def checkpoint(self, arrays, *others):
        save(self, arrays, *others)
        times.append(float(arrays["now"] if "now" in arrays else arrays["round"][0]))
        if times[-1] == 10:
            raise KeyboardInterrupt

    monkeypatch.setattr(Journal, "checkpoint", checkpoint)
    with pytest.raises(KeyboardInterrupt):
        fedsim.run(given, folder=tmp_path / "run")
    assert times == [2, 4, 6, 8, 10]
    monkeypatch.setattr(Journal, "checkpoint", save)
    resumed = fedsim.resume(tmp_path / "run")
    assert resumed.digest == whole.digest
    assert resumed.metrics.drop(columns="wall_seconds").equals(whole.metrics.drop(columns="wall_seconds"))


@pytest.mark.parametrize("every", [0.7, 0.35, 1.9])
def test_checkpoints_go_on_where_a_multiple_is_rounded(tmp_path, monkeypatch, every):
    """3 times 0.7 divided by 0.7 is less than 3: the checkpoint after it is the fourth, not the same one for ever."""
    from fedsim.results.journal import Journal

    save, times = Journal.checkpoint, []

    def checkpoint(self, arrays, *others):
        save(self, arrays, *others)
        times.append(float(arrays["now"]))
        assert len(times) < 100

    monkeypatch.setattr(Journal, "checkpoint", checkpoint)
    fedsim.run(EVENTS | {"record": {"every": 12}, "checkpoint": {"every": every}}, folder=tmp_path / "run")
    assert times == [*(k * every for k in range(1, math.ceil(12 / every))), 12]


def test_a_run_that_ends_far_away_says_why(tmp_path):
    """A step that is too long for so few rounds leaves finite numbers; the result's notes tell a reader."""
    given = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "dim": 3},
        "schedule": {"horizon": 12},
    }
    notes = []
    for eta in (0.1, 10.0):
        scenario = {**given, "algorithm": {"kind": "decentralized_sgd", "eta": eta, "batch": None}}
        notes.append(final_result(fedsim.run, scenario, folder=tmp_path / str(eta)).facts["notes"])
    assert notes[0] == []
    assert re.fullmatch(r"loss grew from \S+ to \S+: the run diverges", notes[1][-1])
    assert "Set algorithm.eta=" in notes[1][0]


def test_perplexity_is_the_exponential_of_the_test_loss(tmp_path):
    """It is recorded on request, and has the loss of the same model."""
    result = fedsim.run(
        topology={"kind": "server", "n": 3},
        problem={
            "kind": "multinomial",
            "l2": 0.1,
            "data": {"kind": "synthetic_classification", "samples": 40, "dim": 3, "classes": 4, "held_out": 0.2},
        },
        algorithm={"kind": "fedavg", "local_steps": 1, "optimiser": {"kind": "sgd", "step": 0.1}},
        schedule={"horizon": 2},
        record={"metrics": ["test_loss", "test_perplexity"]},
        folder=tmp_path / "run",
    )
    assert np.allclose(result.metrics.test_perplexity, np.exp(result.metrics.test_loss), rtol=1e-12)


@pytest.mark.slow
def test_tokens_are_the_positions_of_all_processed_sequences(tmp_path):
    """Tables and figures compute them on request."""
    (tmp_path / "t.txt").write_text("ababba" * 10)
    result = fedsim.run(
        topology={"kind": "server", "n": 2},
        problem={
            "kind": "module",
            "model": "transformer",
            "arguments": {"width": 4, "heads": 1, "layers": 1},
            "data": {"kind": "text", "file": str(tmp_path / "t.txt"), "sequence": 5},
        },
        algorithm={"kind": "fedavg", "local_steps": 1, "batch": {"size": 2}, "optimiser": {"kind": "sgd", "step": 0.1}},
        schedule={"horizon": 3},
        folder=tmp_path / "run",
    )
    assert result.has("tokens")
    assert result.column("tokens").tolist() == [5 * 2 * 2 * k for k in range(4)]
