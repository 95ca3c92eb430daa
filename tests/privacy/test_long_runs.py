"""In a run with many observations, the accountant is called for few of them."""

import numpy as np
import pytest
from support.private_cases import scenario
from support.runs import interrupted_run

import fedsim
from fedsim.privacy.noise_multipliers import _calibrated
from fedsim.privacy.sampled import epsilon_of_events
from fedsim.results.folder import write_facts


@pytest.mark.slow
def test_rows_bound_epsilon_and_the_last_one_is_exact(tmp_path, monkeypatch):
    """The column never falls, and a resumed run has the same one."""
    algorithm = {"kind": "dp_sgd", "eta": 0.1, "clip_grad": 1.0, "batch_rate": 0.05}
    sections = scenario(algorithm, privacy={"epsilon": 1, "relation": "zero_out"}, rounds=60)
    sections |= {"record": {"every": 1}, "checkpoint": {"every": 10}}
    monkeypatch.setattr("fedsim.runtime.observing.gauge.MOST_EXACT_EPSILONS", 10)
    rough = fedsim.run(sections, folder=tmp_path / "rough").column("epsilon")
    interrupted_run(sections, folder=tmp_path / "resumed", at=45)
    np.testing.assert_array_equal(fedsim.resume(tmp_path / "resumed").column("epsilon"), rough)
    monkeypatch.undo()
    calls = epsilon_of_events.cache_info().misses
    exact = fedsim.run(sections, folder=tmp_path / "exact").column("epsilon")
    assert epsilon_of_events.cache_info().misses >= calls + 20
    assert rough[-1] == exact[-1]
    assert (np.diff(rough) >= 0).all()
    assert (exact <= rough).all()
    assert (rough <= 1.1 * exact).all()


@pytest.mark.slow
def test_a_run_of_an_earlier_version_keeps_its_coarse_grid(tmp_path, monkeypatch):
    """A resumed run keeps its noise and continues its epsilon, although a new run has a tighter bound."""
    sections = {
        "topology": {"kind": "server", "n": 2},
        "problem": {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "rows"}},
        "algorithm": {"kind": "dp_sgd", "eta": 0.01, "clip_grad": 1, "batch_rate": 0.01},
        "privacy": {"epsilon": 0.011, "delta": 1e-5, "relation": "zero_out", "trust": "central"},
        "schedule": {"horizon": 6},
        "checkpoint": {"every": 2},
    }

    def interrupt(name, now, horizon, row):
        if now >= 3:
            raise KeyboardInterrupt

    with monkeypatch.context() as earlier:
        earlier.setattr("fedsim.privacy.sampled.FINEST_GRID", 1.0)
        whole = fedsim.run(**sections, folder=tmp_path / "whole")
        with pytest.raises(KeyboardInterrupt):
            fedsim.run(**sections, folder=tmp_path / "cut", progress=interrupt)
    epsilon_of_events.cache_clear()
    _calibrated.cache_clear()
    facts = fedsim.load(tmp_path / "cut").facts
    flags = dict.fromkeys(("predates_0_8", "predates_0_10", "predates_0_13", "predates_0_14"), False)
    write_facts(tmp_path / "cut/run.json", facts | flags | {"format": 0, "started_with": "0.5.0"})

    resumed = fedsim.resume(tmp_path / "cut")
    assert resumed.digest == whole.digest != fedsim.run(**sections, folder=tmp_path / "new").digest
    assert resumed.metrics["epsilon"].equals(whole.metrics["epsilon"])


def test_a_second_run_does_not_call_the_accountant_again():
    """The cache holds the 1,001 exact observations of a run, also for several kinds of workers."""
    # With so little noise, the bound needs no distribution, and is fast.
    run = [((0.001 * worker, 0.5, count),) for count in range(1, 1002) for worker in (1, 2)]
    first = [epsilon_of_events(events, 1e-5, "zero_out") for events in run]
    calls = epsilon_of_events.cache_info().misses
    assert [epsilon_of_events(events, 1e-5, "zero_out") for events in run] == first
    assert epsilon_of_events.cache_info().misses == calls
