"""A key that also accepts custom code explains a wrong value in words."""

import json
import re
from pathlib import Path

import pytest

import fedsim
from fedsim.components.mistakes import _PATTERNS_OF_CUSTOM_CODE
from fedsim.scenario.load import load_study
from fedsim.scenario.schema import CUSTOM_CODE

SERVER = {"topology": {"kind": "server", "n": 4}, "problem": {"kind": "quadratic"}, "schedule": {"horizon": 1}}
RING = SERVER | {"topology": {"kind": "ring", "n": 4}, "algorithm": {"kind": "dgd", "eta": 0.1}}


@pytest.mark.parametrize(
    ("scenario", "words"),
    [
        (RING | {"mixing": {"kind": "SDP"}}, "'metropolis', 'max_degree', 'sdp'"),
        (SERVER | {"algorithm": {"kind": "fedavg", "participants": "half"}}, "integer"),
        (SERVER | {"algorithm": {"kind": "own_client", "client": "train"}}, "'train' given"),
    ],
)
def test_a_wrong_text_gets_the_other_choices_and_no_regular_expression(scenario, words):
    """The message also shows the form of custom code."""
    with pytest.raises(fedsim.InputError, match=rf"{words}.*file\.py:function|file\.py:function.*{words}") as caught:
        load_study(scenario)
    assert "pattern" not in str(caught.value)


def test_every_pattern_of_the_schema_has_a_message():
    """Patterns that start with ^ are for the names of keys, and pydantic checks neither these nor custom kinds."""
    text = Path(fedsim.__file__).with_name("schema.json").read_text()
    patterns = {json.loads(pattern) for pattern in re.findall(r'"pattern": ?("[^^][^"]*")', text)}
    assert patterns - {CUSTOM_CODE["pattern"]} == set(_PATTERNS_OF_CUSTOM_CODE)
