"""Private runs on several ranks: noise of the system's entropy is equal on all of them."""

import json

import numpy as np
import pytest
from support.launching import launch, needs_mpi
from support.private_cases import LOGISTIC, scenario
from support.studies import CLIPPED
from support.system_noise import noise_of_test  # noqa: F401 - it seeds the audit

import fedsim
from fedsim.privacy.ledger import FILE
from fedsim.tools.audit.audit import audit_run


@needs_mpi
@pytest.mark.slow
def test_secrets_of_the_system_are_the_same_on_all_ranks(tmp_path):
    """With secure noise on 2 ranks rank 0 draws: the run ends with one shared state and a whole ledger."""
    local = {**CLIPPED, "kind": "diff2_bvr_l_sgd", "clip_local": 0.3, "local_steps": 2, "batch_rate": 0.5}
    content = scenario(local, LOGISTIC, {"epsilon": 2.0, "relation": "zero_out", "secure_noise": True}, rounds=4)
    (tmp_path / "s.yaml").write_text(json.dumps(content))
    launched = launch("mpi", 2, "run", tmp_path / "s.yaml", "--folder", tmp_path / "out", "--no-plot", cwd=tmp_path)
    assert launched.returncode == 0, launched.stderr
    result = fedsim.load(tmp_path / "out")
    assert result.status == "finished"
    assert result.metrics["consensus"].iloc[-1] < 1e-25
    assert len((result.folder / FILE).read_text().splitlines()) == 1 + 4 + 4


@needs_mpi
@pytest.mark.slow
def test_secure_pairwise_noise_cancels_across_ranks_and_passes_the_audit(tmp_path):
    """With negligible gradients and almost no excess, the mean has the noise of a trusted server.

    The ranks' noise has no seed, so the bound on its size is seven deviations.
    """
    rng = np.random.default_rng(0)
    np.savez(tmp_path / "t.npz", X=rng.normal(size=(80, 3000)), y=np.arange(80) % 2)
    content = {
        "topology": {"kind": "complete", "n": 4},
        "problem": {"kind": "logistic", "data": {"kind": "npz", "file": "t.npz"}},
        "algorithm": {"kind": "dp_gossip", "eta": 1.0, "clip_grad": 1.0},
        "privacy": {
            "multipliers": {"gradient": 5.0},
            "delta": 1e-5,
            "trust": "pairwise",
            "colluding": 0,
            "excess": 0.01,
        },
        "schedule": {"horizon": 1},
        "record": {"metrics": ["loss"]},
    }
    (tmp_path / "s.yaml").write_text(json.dumps(content))
    launched = launch("mpi", 2, "run", tmp_path / "s.yaml", "--folder", tmp_path / "out", "--no-plot", cwd=tmp_path)
    assert launched.returncode == 0, launched.stderr
    result = fedsim.load(tmp_path / "out")
    assert result.facts["privacy"]["secure_noise"]
    assert result.model().std() == pytest.approx(5.0 * 2 / 80, rel=0.1)
    assert audit_run(result.folder, trials=2000).broken is None
