"""The arguments of a custom model arrive in the types that it declares."""

from fedsim.problems.build import build

MODEL = """
import torch

def make(features, outputs, width: int, scale: float, shift=0.5, count=2):
    model = torch.nn.Linear(features, outputs)
    model.received = width, scale, shift, count
    return model
"""


def test_whole_numbers_become_floats_only_for_parameters_of_this_type(tmp_path):
    """A scenario does not distinguish 1.0 from 1, so the annotation or the default decides."""
    (tmp_path / "typed_model.py").write_text(MODEL)
    section = {
        "kind": "module",
        "model": "typed_model.py:make",
        "arguments": {"width": 1e3, "scale": 1.0, "shift": 2, "count": 3.0},
        "data": {"kind": "synthetic_classification", "samples": 4, "dim": 3},
    }
    received = build(section, 2, 0, tmp_path).module.received
    assert received == (1000, 1, 2, 3)
    assert list(map(type, received)) == [int, float, float, int]
