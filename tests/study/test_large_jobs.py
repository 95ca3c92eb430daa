"""Too large a job is refused at once, with the key that causes it."""

import json
import sys
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from scipy import sparse
from support.launching import cli

import fedsim
from fedsim.system.memory import memory

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs a cap on memory")]
TRACKING = {
    "topology": {"kind": "ring", "n": 10},
    "problem": {"kind": "quadratic", "dim": 1000, "shape": "diagonal"},
    "algorithm": {"kind": "gradient_tracking", "eta": 0.1},
    "schedule": {"horizon": 2},
}
FZOOS = TRACKING | {
    "topology": {"kind": "ring", "n": 1000},
    "problem": {"kind": "synthetic_quadratic", "dim": 30},
    "algorithm": {"kind": "fzoos_gossip", "features": 10**7, "gossip": 1},
}


@contextmanager
def capped():
    """Allow this process one more GB of data."""
    import resource

    kilobytes = int(Path("/proc/self/status").read_text().partition("VmData:")[2].split()[0])
    before = resource.getrlimit(resource.RLIMIT_DATA)
    resource.setrlimit(resource.RLIMIT_DATA, (1024 * kilobytes + 10**9, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, before)


@pytest.fixture(autouse=True)
def without_certificates(monkeypatch):
    monkeypatch.setattr("fedsim.study.check.try_quick_proof", lambda prepared: None)


@dataclass
class Remembered:
    x: fedsim.Rows
    past: fedsim.Rows


@dataclass(frozen=True)
class Remembering(fedsim.SyncAlgorithm):
    depth: int = 3
    gathers: bool = False

    async def start(self, x0, f, rng):
        if self.gathers:
            await fedsim.Gather(x0)
        return Remembered(x0, torch.zeros(len(x0), self.depth, f.dim, dtype=x0.dtype))

    async def round(self, s, k, f, rng):
        return Remembered(await fedsim.Mix(s.x) - 0.1 * f.gradient(s.x), s.past)


def test_check_shows_the_memory_of_the_state_and_of_each_rank(tmp_path):
    """Tracking has four vectors on each node, and DADAO has six variables."""
    (tmp_path / "s.yaml").write_text(json.dumps(TRACKING))
    text = cli("check", "s.yaml", "--ranks", 2, cwd=tmp_path).stdout
    assert "state starts with 320 kB, 32 kB for each node" in text
    assert text.count("160 kB") == 2
    assert fedsim.check(TRACKING | {"algorithm": {"kind": "dadao"}})[0]["memory"]["bytes"] == 6 * 10 * 8000
    assert fedsim.check(TRACKING, algorithm=Remembering())[0]["memory"]["bytes"] == 4 * 10 * 8000


def test_check_says_if_it_cannot_estimate_the_state():
    """The size of a gathered message depends on the neighbours."""
    (facts,) = fedsim.check(TRACKING, algorithm=Remembering(gathers=True), ranks=2)
    assert facts["memory"] == {"bytes": 10 * 8000, "per_node": 8000, "is_known": False}
    assert facts["spread"]["memory"] == [None, None]


@pytest.mark.long
def test_a_state_beyond_the_memory_is_refused_with_its_key(tmp_path):
    """`check`, a run and a study refuse it. A job of many ranks only needs the memory for their nodes."""
    with capped():
        for call, changes in (
            (fedsim.check, {}),
            (fedsim.run, {"folder": tmp_path}),
            (fedsim.run, {"seeds": 2, "folder": tmp_path / "study"}),
        ):
            with pytest.raises(fedsim.InputError, match=r"algorithm\.features: the state of fzoos_gossip takes 80 GB"):
                call(FZOOS, **changes)
        assert any("takes 40 GB" in note for note in fedsim.check(FZOOS, ranks=2)[0]["warnings"])
        assert not any("memory" in note for note in fedsim.check(FZOOS, ranks=500)[0]["warnings"])
        with pytest.raises(fedsim.InputError, match=r"algorithm\.depth: .* too large even for one node"):
            fedsim.check(TRACKING, algorithm=Remembering(depth=10**9))
        with pytest.raises(fedsim.InputError, match="algorithm: too large for this machine"):
            fedsim.check(TRACKING, algorithm=Remembering(depth=10**9, gathers=True))


def test_too_wide_a_model_is_named():
    """No key of the method makes this state large."""
    wide = fedsim.Formula(lambda node, x: x @ x, 10_000, {"x": 10**6})
    with capped(), pytest.raises(fedsim.InputError, match=r"problem: the state of \w+ takes 320 GB"):
        fedsim.check(TRACKING | {"topology": {"kind": "ring", "n": 10_000}}, problem=wide)


@pytest.mark.long
def test_check_does_not_create_the_models_of_a_state_that_is_too_large():
    """The models alone would fit into the memory. `--ranks`, which the refusal advises, must work."""
    with capped():
        dim = int(0.49 * memory()) // 8000
        scenario = TRACKING | {"topology": {"kind": "ring", "n": 1000}}
        wide = fedsim.Formula(lambda node, x: x @ x, 1000, {"x": dim})
        with pytest.raises(fedsim.InputError, match="problem: the state of gradient_tracking takes"):
            fedsim.check(scenario, problem=wide)
        assert fedsim.check(scenario, problem=wide, ranks=100)[0]["spread"]["memory"][0] == 10 * 4 * 8 * dim


@pytest.mark.parametrize(
    ("index", "keys", "message"),
    [
        (2 * 10**9, {}, r"data\.file: .* has the index 2000000000"),
        (2**31, {}, r"data\.file: .* has an index of 2\^31 or more"),
        (5, {"dim": 10**9}, r"data\.dim: got 1000000000"),
        (None, {}, r"problem\.data: .* 1,000,000,000 features"),
    ],
)
def test_a_huge_feature_index_is_refused(index, keys, message, tmp_path):
    """This holds for files and for sparse matrices, before the features get their names."""
    (tmp_path / "t.svm").write_text("".join(f"{k % 2} 1:{k} {index}:1\n" for k in range(20)))
    data = {"kind": "libsvm", "file": str(tmp_path / "t.svm"), **keys}
    if index is None:
        data = sparse.csr_array(([1.0] * 20, (range(20), range(20))), shape=(20, 10**9)), [0, 1] * 10
    with capped(), pytest.raises(fedsim.InputError, match=message):
        fedsim.check(TRACKING | {"problem": {"kind": "logistic", "l2": 0.1, "data": data}})
