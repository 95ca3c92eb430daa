"""What fedsim asks of an algorithm is declared on its base class, so the names of custom parameters are free."""

from dataclasses import dataclass

import pytest

import fedsim
from fedsim import Mix, Rows, Sampling, SyncAlgorithm
from fedsim.api.traits import Traits


@dataclass
class Model:
    x: Rows


@dataclass(frozen=True)
class Named(SyncAlgorithm):
    traits = Traits("dim", exact=False, changing=True)

    batch: int | Sampling = 7
    robust: bool = True
    delay: int = 3
    compress_down: bool = True

    async def start(self, x0, f, rng):
        return Model(x0)

    async def round(self, s, k, f, rng):
        return Model(await Mix(s.x - 0.1 * f.gradient(s.x)))


@pytest.mark.slow
def test_custom_parameters_with_the_names_of_built_in_options_change_nothing(tmp_path):
    """Parameters called batch, robust, delay and compress_down have no meaning, except for a `Sampling` as batch."""
    cluster = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 1}, "offline": 0.2}
    scenario = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic", "dim": 2}, "cluster": cluster}
    result = fedsim.run(**scenario, algorithm=Named(), schedule={"horizon": 3}, folder=tmp_path)
    assert result.status == "finished"
    assert not Named().aggregates_robustly
    assert Named(batch=Sampling(2)).declared_batch == Sampling(2)
