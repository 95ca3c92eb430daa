"""Training of a small language model over slow links, compared with an independent program in plain torch."""

from pathlib import Path

import pytest
import yaml

import fedsim

SCENARIO = Path(__file__).parents[2] / "scenarios" / "slow-links.yaml"
DATA = {"kind": f"{Path(__file__).with_name('help_texts.py')}:HelpTexts"}


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.long
def test_four_bits_and_overlap_cost_little_accuracy(tmp_path):
    """The loss is that of the other program (1.936 and 1.949 for two seeds), and the workers never wait at home."""
    scenario, name = yaml.safe_load(SCENARIO.read_text()), "DiLoCo with 4 bits and overlap"
    scenario |= {"variants": {name: scenario["variants"][name]}, "report": {"cluster.file": ["homes"]}}
    [run] = fedsim.run(scenario, overrides={"problem.data": DATA}, folder=tmp_path / "study").runs
    assert run.metrics.cluster_seconds.iloc[-1] == pytest.approx(502, rel=0.002)
    assert run.metrics.bytes_up.iloc[-1] / 4 == pytest.approx(2.16e6, rel=0.01)
    assert run.metrics.test_loss.iloc[-1] == pytest.approx(1.94, abs=0.05)
