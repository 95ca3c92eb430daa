"""The mean of the clients' metrics. These tests do not need flwr."""

import runpy
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

import fedsim


@pytest.mark.parametrize(
    ("examples", "mean"), [((0, 3), 6.0), ((0.25, 0.75), 5.0), ((1.5, 2.5), 4.5), ((None, 3), 5.0), ((0, 0), 4.0)]
)
def test_metrics_have_the_weights_that_clients_report(examples, mean):
    """Weights may be 0 or fractions. A missing one is 1, and if all are 0, the clients count equally."""
    with patch("importlib.metadata.version"), patch.dict("os.environ"), patch("importlib.import_module"):
        internals = runpy.run_path(str(Path(fedsim.__file__).parent / "flower" / "internals.py"))
    replies = []
    for loss, count in zip((2.0, 6.0), examples, strict=True):
        metrics = {"loss": loss} if count is None else {"loss": loss, "num-examples": count}
        replies.append(SimpleNamespace(content=SimpleNamespace(metric_records={"metrics": metrics})))
    assert internals["averaged_metrics"](replies) == {"loss": mean}
