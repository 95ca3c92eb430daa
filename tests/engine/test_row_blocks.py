"""Large models stay in their blocks, which changes no number."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim.api.rows import repeated
from fedsim.engine import row_blocks
from fedsim.engine.client_rows import Store
from fedsim.engine.features import buffers
from fedsim.engine.features.buffers import ClientBuffers
from fedsim.engine.row_blocks import RowBlocks
from fedsim.engine.sums import tree_sum
from fedsim.testing.device_cases import network

DATA = {"kind": "synthetic_classification", "samples": 8, "dim": 4, "classes": 3}
NETWORK = {"kind": "module", "hidden": [3], "data": DATA, "partition": {"kind": "iid", "held_out": 0.3}}
LOCAL = {"participants": 3, "local_steps": 2, "lr": 0.1, "batch": {"size": 2}}
SERVER = {"topology": {"kind": "server", "n": 13}, "problem": NETWORK}
OWN_MODELS = {"metrics": ["consensus", "loss", "own_test_loss"]}
CASES = {
    "ditto": {
        **SERVER,
        "algorithm": {"kind": "ditto", "tune_steps": 2, **LOCAL},
        "adversary": {"nodes": [2, 9]},
        "record": {"metrics": ["consensus", "loss", "own_test_loss", "tuned.own_test_loss", "tuned.consensus"]},
    },
    "ifca": {**SERVER, "algorithm": {"kind": "ifca", "clusters": 3, **LOCAL}, "record": OWN_MODELS},
    "fedproto": {**SERVER, "algorithm": {"kind": "fedproto", "predict": "nearest", **LOCAL}, "record": OWN_MODELS},
    "scaffold": {**SERVER, "algorithm": {"kind": "scaffold", **LOCAL}},
    "fedrep": {**SERVER, "problem": {**NETWORK, "local": ["2"]}, "algorithm": {"kind": "fedrep", **LOCAL}},
    "fedper": {
        **SERVER,
        "problem": {**NETWORK, "local": ["2"]},
        "algorithm": {"kind": "fedper", **LOCAL},
        "adversary": {"nodes": [2, 9]},
    },
    # Of two layers with running statistics, the first one is personal.
    "statistics": {
        "topology": {"kind": "server", "n": 7},
        "problem": network(lambda: nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 3), nn.BatchNorm1d(3)), local=["0"])(),
        "algorithm": {"kind": "fedrep", "personal": 1, "tune_steps": 1, **LOCAL},
        "record": {"metrics": ["consensus", "test_loss", "node_test_loss", "tuned.node_test_loss"]},
    },
    "prototypes with statistics": {
        "topology": {"kind": "server", "n": 9},
        "problem": network(lambda: nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 3)))(),
        "algorithm": {"kind": "fedproto", "predict": "nearest", **LOCAL},
        "record": {"metrics": ["consensus", "loss", "node_test_loss"]},
    },
    "clusters with statistics": {
        "topology": {"kind": "server", "n": 7},
        "problem": network(lambda: nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3), nn.Dropout(0.3)))(),
        "algorithm": {"kind": "ifca", "clusters": 3, **LOCAL},
        "record": {"metrics": ["consensus", "loss", "node_test_loss"]},
    },
    "ring": {
        "topology": {"kind": "ring", "n": 11},
        "problem": NETWORK,
        "algorithm": {"kind": "gradient_tracking", "eta": 0.1},
        "engine": {"block": 3},
    },
}


@pytest.fixture
def in_blocks(monkeypatch):
    """Return a function that makes all models count as large."""

    def begin():
        monkeypatch.setattr(row_blocks, "LONG_ROW", 0)
        monkeypatch.setattr(row_blocks, "LARGE", 0)
        monkeypatch.setattr(row_blocks, "PIECE_BYTES", 1000)

    return begin


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_runs_in_blocks_equal_those_with_one_tensor(name, in_blocks, tmp_path):
    """Digest, metrics and saved models are identical bit for bit."""
    scenario = CASES[name] | {"schedule": {"horizon": 2}, "record": CASES[name].get("record", {}) | {"every": 2}}
    whole = fedsim.run(scenario, folder=tmp_path / "whole")
    in_blocks()
    apart = fedsim.run(scenario, folder=tmp_path / "apart")
    assert apart.digest == whole.digest
    assert apart.metrics.drop(columns="wall_seconds").equals(whole.metrics.drop(columns="wall_seconds"))
    for file in whole.folder.glob("*.npy"):
        assert (apart.folder / file.name).read_bytes() == file.read_bytes()


@pytest.mark.slow
def test_metrics_and_digest_copy_no_personal_models(in_blocks, monkeypatch, tmp_path):
    """No step of Ditto takes more rows from the store than a round has clients."""
    take = Store.take
    counts = []
    monkeypatch.setattr(Store, "take", lambda store, rows: counts.append(len(rows)) or take(store, rows))
    monkeypatch.delattr(Store, "as_saved")
    in_blocks()
    fedsim.run(CASES["ditto"], schedule={"horizon": 2}, folder=tmp_path / "run")
    assert max(counts) == 3


def test_models_with_personal_layers_are_computed_in_pieces(in_blocks, monkeypatch, tmp_path):
    """An observation of FedPer joins the common layers with those of at most one piece of clients."""
    with_own = ClientBuffers._with_personal_state
    counts = []
    monkeypatch.setattr(
        ClientBuffers, "_with_personal_state", lambda *given: counts.append(len(given[-1])) or with_own(*given)
    )
    monkeypatch.delattr(buffers, "zeros")
    in_blocks()
    algorithm = CASES["fedper"]["algorithm"] | {"participants": 13}
    fedsim.run(CASES["fedper"], algorithm=algorithm, schedule={"horizon": 1}, folder=tmp_path / "run")
    assert max(counts) == 1000 // (8 * 27)


def test_combined_rows_are_built_once_for_nodes_with_the_same_sources():
    """The sources have different borders. Rows 0, 1, 5 and 6 repeat the same rows in both, and share one model."""
    generator = torch.Generator().manual_seed(0)
    left, right, other = torch.rand(3, 1, 2, generator=generator)
    own = torch.rand(2, 2, generator=generator)
    lefts = [repeated(left, 3), own, repeated(left, 4)]
    rights = [repeated(right, 2), own + 1, repeated(right, 3), repeated(other, 2)]
    models = row_blocks.combined([row_blocks.RowBlocks(lefts), row_blocks.RowBlocks(rights)], torch.sub, 8)
    assert sorted(models.uses_of_shared_rows().values()) == [1, 2]
    assert models[0].data_ptr() == models[6].data_ptr()
    assert torch.equal(row_blocks.as_tensor(models), torch.cat(lefts) - torch.cat(rights))


def test_observations_of_fedproto_read_no_range_of_clients(in_blocks, monkeypatch, tmp_path):
    """Each range would be copied to the device, even if its clients have never taken part."""
    monkeypatch.delattr("fedsim.engine.rounds.outputs.pieces_of_clients")
    in_blocks()
    assert fedsim.run(CASES["fedproto"], schedule={"horizon": 1}, folder=tmp_path / "run").observations == 2


def test_sums_of_blocks_follow_the_tree():
    """This holds for any borders of the blocks, also with expanded rows."""
    generator = np.random.default_rng(0)
    shared = torch.from_numpy(generator.normal(size=(1, 5)))
    for _ in range(20):
        sizes = generator.integers(1, 12, 6).tolist()
        blocks = [repeated(shared, m) if m % 3 else torch.from_numpy(generator.normal(size=(m, 5))) for m in sizes]
        layout = SimpleNamespace(n=sum(sizes), lo=0, hi=sum(sizes), size=1)
        np.testing.assert_array_equal(RowBlocks(blocks).total(layout), tree_sum(torch.cat(blocks)))


def test_nodes_with_the_same_model_get_one_copy_on_a_device():
    """This also holds if other nodes are between them."""
    candidates = torch.arange(6.0).view(3, 2)
    choices = [2, 2, 0, 2, 1, 0]
    models = row_blocks.selected(candidates, choices)
    assert torch.equal(torch.stack(list(row_blocks.each_model(models, "cpu"))), candidates[choices])
    copies = list(row_blocks.each_model(models, "meta"))
    assert len(set(map(id, copies))) == 3
