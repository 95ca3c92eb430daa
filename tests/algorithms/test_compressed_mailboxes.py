"""The guide's example for SWIFT with compressed messages."""

import runpy
from pathlib import Path

import pytest

import fedsim
from fedsim.api.traits import Traits
from fedsim.compression import TopK

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "blocked_swift.py"
TASK = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "samples": 10, "dim": 20}},
    "start": {"kind": "normal"},
    "schedule": {"horizon": 600},
    "record": {"every": 600},
}


@pytest.fixture
def blocked_swift(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    return runpy.run_path(str(EXAMPLE))["BlockedSwift"]


@pytest.mark.long
def test_it_follows_swift_and_converges_with_a_fraction_of_the_bytes(blocked_swift):
    """The nodes start at different points. With all entries, only the first wakes differ from those of SWIFT."""
    methods = {"kind": "swift", "eta": 0.01}, blocked_swift(0.01, TopK(k=20)), blocked_swift(0.01, TopK(k=5))
    swift, whole, short = (fedsim.run(TASK, algorithm=method) for method in methods)
    assert whole.last("distance") == pytest.approx(swift.last("distance"), rel=0.05)
    assert short.last("distance") < 0.01 * short.column("distance")[0]
    assert short.last("bytes") < 0.35 * swift.last("bytes")


@pytest.mark.parametrize(
    ("members", "upload", "loss"),
    [({"newest_only": True}, 0.001, 0.0), ({"traits": Traits("dim", exact=False, changing=True)}, 100, 0.05)],
    ids=["replaced", "lost"],
)
def test_a_missing_message_is_an_error(blocked_swift, members, upload, loss):
    cluster = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": upload}, "loss": loss}
    with pytest.raises(fedsim.RunError, match=r"node \d lacks message \d+ of node \d"):
        fedsim.run(TASK, algorithm=type("Careless", (blocked_swift,), members)(0.01), cluster=cluster)
