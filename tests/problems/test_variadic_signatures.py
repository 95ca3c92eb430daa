"""The parameters `*args` and `**kwargs` of custom code are no keys of a scenario."""

import pytest

from fedsim.errors import InputError
from fedsim.problems.build import build

CODE = """
import numpy as np
import torch
from fedsim.problems.analytic.quadratic import Consensus

class Open(Consensus):
    @classmethod
    def from_records(cls, data, parts, *args, scale=1, **options):
        problem = cls(np.ones((len(parts), 2)))
        problem.received = scale, options
        return problem

def model(features, outputs, *args, bias=True):
    return torch.nn.Linear(features, outputs, bias=bias)
"""
DATA = {"kind": "synthetic_classification", "samples": 4, "dim": 3}


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "variadic.py").write_text(CODE)
    return tmp_path


@pytest.mark.parametrize("keys", [{}, {"options": 3}, {"lambda": 0.5, "sizes": [1, 2]}])
def test_from_records_gets_further_keys_as_keywords(folder, keys):
    """`**options` receives the keys that no parameter names, apart from those that fedsim applies itself."""
    section = {"kind": "variadic.py:Open", "data": DATA, "partition": {"kind": "iid"}, "L": 5, "scale": 2}
    assert build(section | keys, 2, 0, folder).received == (2, keys)


def test_a_key_cannot_replace_the_parts(folder):
    """A key with the name of an argument that fedsim passes is unknown, even with `**options`."""
    with pytest.raises(InputError, match=r"problem\.parts: unknown key"):
        build({"kind": "variadic.py:Open", "data": DATA, "parts": 2}, 2, 0, folder)


def test_a_model_may_have_args(folder):
    """A model with `*args` needs no key `args`."""
    section = {"kind": "module", "model": "variadic.py:model", "arguments": {"bias": False}, "data": DATA}
    assert build(section, 2, 0, folder).module.bias is None
