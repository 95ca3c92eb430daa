"""A custom method may import its types for the type checker alone, unless fedsim needs them."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import pytest

import fedsim

if TYPE_CHECKING:
    from collections.abc import Sequence

    import torch

    from fedsim import Rows


@dataclass
class State:
    x: Rows


@dataclass
class UnknownState:
    x: torch.Tensor


@dataclass(frozen=True)
class Descent(fedsim.SyncAlgorithm):
    state: ClassVar[Sequence[type]] = (State,)
    eta: float
    factors: Sequence[float] = ()
    shift: torch.Tensor | None = None

    async def start(self, x0, f, rng):
        return self.state[0](x0)

    async def round(self, s, k, f, rng):
        return type(s)(await fedsim.Mix(s.x - self.eta * f.gradient(s.x)))


class WithUnknownState(Descent):
    state = (UnknownState,)


def loss(algorithm, folder):
    sections = {"topology": {"kind": "complete", "n": 3}, "problem": {"kind": "quadratic", "dim": 2}}
    return fedsim.run(**sections, algorithm=algorithm, schedule={"horizon": 3}, folder=folder).last("loss")


@pytest.mark.parametrize("algorithm", [{"kind": Descent, "eta": 0.01}, Descent(0.01), Descent(0.01, (1.0,))])
def test_types_that_fedsim_does_not_need_may_be_undefined(algorithm, tmp_path):
    right = loss({"kind": "decentralized_sgd", "eta": 0.01}, tmp_path / "right")
    assert loss(algorithm, tmp_path / "custom") == pytest.approx(right)


@pytest.mark.parametrize(
    ("keys", "name"), [({"kind": Descent, "factors": [1]}, "Sequence"), ({"kind": WithUnknownState}, "torch.Tensor")]
)
def test_the_error_names_a_type_that_fedsim_needs(keys, name, tmp_path):
    with pytest.raises(fedsim.InputError, match=f"needs the type {name}, .* outside of `if TYPE_CHECKING`"):
        loss(keys | {"eta": 0.01}, tmp_path)
