"""Runs over an imperfect channel have one digest alone, under both launchers, and after a kill."""

import json

import pytest
from support.launching import launch, needs_mpi, with_horizon

import fedsim

pytestmark = [needs_mpi, pytest.mark.slow]
RIDGE = {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "samples": 9, "dim": 5}}
FIVE_METHODS = {
    "dadao": {"problem": RIDGE, "algorithm": {"kind": "dadao"}},
    "dproxsgt": {"problem": RIDGE, "algorithm": {"kind": "dproxsgt", "eta": 0.02}},
    "fzoos": {
        "problem": {"kind": "synthetic_quadratic", "dim": 3},
        "algorithm": {"kind": "fzoos_gossip", "features": 20, "local_steps": 2, "gossip": 2},
    },
    "diff2": {
        "problem": {"kind": "shared_curvature", "records": 500, "dim": 3},
        "algorithm": {"kind": "diff2_gossip", "eta": 0.5, "restart_period": 2, "clip_grad": 1.5, "clip_diff": 1.0},
        "privacy": {"epsilon": 3, "delta": 1e-5, "trust": "local"},
    },
    "diff2, pairwise": {
        "problem": {"kind": "shared_curvature", "records": 500, "dim": 3},
        "algorithm": {"kind": "diff2_gossip", "eta": 0.5, "restart_period": 3, "clip_grad": 1.5, "clip_diff": 1.0},
        "privacy": {"epsilon": 3, "delta": 1e-5, "trust": "pairwise"},
    },
    "balancing": {
        "problem": {"kind": "router_scores", "tokens": 64, "moe_num_experts": 8},
        "algorithm": {"kind": "router_replay", "oracle": "none", "bias_sync": "gossip"},
    },
}


def test_the_five_methods_have_one_digest_with_noise(tmp_path):
    """The noise changes each of them."""
    scenario = {"topology": {"kind": "ring", "n": 5}, "schedule": {"horizon": 3}, "variants": FIVE_METHODS}
    (tmp_path / "s.yaml").write_text(json.dumps(scenario | {"channel": {"noise": 0.01}}))
    perfect = fedsim.run(tmp_path / "s.yaml", overrides=["channel.noise=0"], folder=tmp_path / "perfect")
    digests = [run.digest for run in fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "alone").runs]
    assert len({*digests, *(run.digest for run in perfect.runs)}) == 2 * len(FIVE_METHODS)
    for kind, size in ("mpi", 3), ("torch", 2):
        done = launch(kind, size, "run", "s.yaml", "--folder", kind, "--no-plot", cwd=tmp_path)
        assert done.returncode == 0, done.stderr[-3000:]
        assert [run.digest for run in fedsim.load(tmp_path / kind).runs] == digests


@pytest.mark.long
def test_messages_on_their_way_survive_a_change_of_the_launcher(tmp_path):
    """CDProxSGT with all three faults begins on three ranks, and ends on two."""
    scenario = {
        "topology": {"kind": "barbell", "clique": 3, "bridge": 1},
        "problem": RIDGE,
        "algorithm": {"kind": "cdproxsgt", "eta": 0.02},
        "channel": {"noise": 0.01, "drop": {"p": 0.2, "r": 0.4}, "delay": {"max": 3}},
        "schedule": {"horizon": 12},
        "record": {"every": 3},
        "checkpoint": {"every": 6},
    }
    (tmp_path / "s.yaml").write_text(json.dumps(scenario))
    alone = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "alone")
    folder = tmp_path / "job"
    done = launch("mpi", 3, "run", "s.yaml", "schedule.horizon=9", "--folder", folder, "--no-plot", cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    with_horizon(folder, 9, 12)  # as if killed after its last checkpoint
    done = launch("torch", 2, "resume", folder, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    job = fedsim.load(folder)
    assert job.digest == alone.digest
    assert job.facts["notes"] == alone.facts["notes"]
