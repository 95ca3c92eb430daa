"""LeNet5 on label-split MNIST leaves the plateau from a common start (needs `fedsim data get mnist`)."""

from pathlib import Path

import pytest
import torch
import yaml
from support.runs import prepared_run

import fedsim
from fedsim.data.catalogue import locate

SCENARIO = Path(__file__).parents[2] / "scenarios" / "dproxsgt-mnist.yaml"


@pytest.mark.slow
@pytest.mark.skipif(locate("mnist") is None, reason="MNIST is not here: fedsim data get mnist")
def test_lenet5_leaves_the_plateau_within_two_hundred_steps(tmp_path):
    """All nodes start from the same model, so that accuracy is well above 10 % after 200 steps at 0.05.

    From independent starts, as the published code has them, it is still at 10 % then (its own runs).
    """
    content = yaml.safe_load(SCENARIO.read_text())
    one = {k: v for k, v in content.items() if k not in ("variants", "seeds", "short")}
    one |= {"schedule": {"horizon": 200}, "record": {**content["record"], "every": 100}}
    prepared = prepared_run(one)
    player = prepared.runner()
    player.start()
    x = player.outputs()
    assert torch.equal(x, x[:1].expand(5, -1))
    result = fedsim.run(one, folder=tmp_path / "out")
    assert result.metrics["test_accuracy"].iloc[0] < 0.2
    assert result.metrics["test_accuracy"].iloc[-1] > 0.5
    assert result.metrics["node_test_accuracy"].iloc[-1] > 0.5
