"""A scenario keeps its digest in later versions, because the digest seeds the noise of private methods."""

import json
from pathlib import Path

import pytest

from fedsim.scenario.load import load_study


@pytest.mark.slow
def test_scenarios_of_a_release_keep_their_digests():
    """Random scenarios have the digests that 0.3.0 gave them. A new key must have the default None to keep them."""
    stored = map(json.loads, Path(__file__).with_name("digests_0.3.0.jsonl").read_text().splitlines())
    changed = [scenario for digest, scenario in stored if load_study(scenario).runs[0].digest() != digest]
    assert not changed
