"""`Route` with random compressors, and on clusters with failures."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from support.runs import prepared_run

import fedsim
from fedsim.api.traits import Traits
from fedsim.compression import QSGD, RandomK, compressed
from fedsim.engine.streams import RoundDraws, Streams

COMPRESSORS = [RandomK(k=3), QSGD(levels=2)]
SCENARIO = {
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "quadratic", "dim": 8},
    "schedule": {"horizon": 3},
}


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Items(fedsim.SyncAlgorithm):
    """Node i sends i % 3 compressed steps to its successor."""

    traits = Traits("dim", exact=False, changing=True)
    routes_anywhere = True
    compress: object = COMPRESSORS[0]

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        rows = np.repeat(np.arange(len(s.x)), f.nodes % 3)
        packet = compressed(self.compress, 0.02 * f.gradient(s.x)[rows], rng, source=rows)
        received = await fedsim.Route(packet, (f.nodes[rows] + 1) % f.n, rows)
        return State(s.x - torch.stack([items.sum(0) for items in received.by_row()]))


def compressed_items(compressor, nodes, source):
    v = torch.linspace(1, 2, 40, dtype=torch.float64).repeat(len(source), 1)
    return compressed(compressor, v, RoundDraws(Streams(1), np.array(nodes), 4), source=np.array(source)).dense


@pytest.mark.parametrize("compressor", COMPRESSORS, ids=["random_k", "qsgd"])
def test_every_item_has_its_own_numbers_from_its_sender(compressor):
    """Equal items are compressed differently, and as in a block of their sender alone."""
    source = np.array([2, 0, 2, 2])
    together = compressed_items(compressor, [7, 8, 9], source)
    assert len(together.unique(dim=0)) == 4
    assert torch.equal(together[[0, 2, 3]], compressed_items(compressor, [9], [0, 0, 0]))
    assert torch.equal(together[[1]], compressed_items(compressor, [7], [0]))
    with pytest.raises(fedsim.RunError, match="Pass source="):
        compressed(compressor, together, RoundDraws(Streams(1), np.arange(3), 4))


@pytest.mark.parametrize("compressor", COMPRESSORS, ids=["random_k", "qsgd"])
def test_a_run_with_compressed_items_does_not_depend_on_the_blocks(compressor):
    """Some blocks send no item, and others several."""
    models = []
    for block in (1, 4, 6):
        runner = prepared_run(SCENARIO | {"algorithm": Items(compressor), "engine": {"block": block}}).runner()
        runner.start()
        runner.advance(3)
        models.append(runner.outputs())
    assert models[0].any()
    assert torch.equal(models[0], models[1])
    assert torch.equal(models[0], models[2])


@pytest.mark.parametrize("failure", [{"loss": 0.9}, {"offline": 0.9}, {"churn": {"up": 1, "down": 1}}])
def test_routes_to_any_node_refuse_failures(failure):
    """Their messages would all arrive."""
    cluster = {"compute": {"gradient_seconds": 1}, "links": {"upload": 100}, **failure}
    with pytest.raises(fedsim.InputError, match=r"cluster: Items sets routes_anywhere.*MailboxAlgorithm"):
        prepared_run(SCENARIO | {"algorithm": Items(), "cluster": cluster})


def test_the_error_of_mix_only_advises_weights_that_exist():
    """The given matrix has rows that sum to 1, but no such columns."""

    @dataclass(frozen=True)
    class Push(Items):
        async def round(self, s, k, f, rng):
            return State(await fedsim.Mix(s.x, "column"))

    sections = {"topology": {"kind": "path", "n": 2}, "mixing": {"matrix": [[0.5, 0.5], [0.1, 0.9]]}}
    runner = prepared_run(SCENARIO | sections | {"algorithm": Push()}).runner()
    runner.start()
    with pytest.raises(fedsim.Unsupported, match=r"Remove the section mixing.* use matrix='row' to average [a-z ]+$"):
        runner.advance(1)
