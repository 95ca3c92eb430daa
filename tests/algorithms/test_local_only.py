"""Clients that train alone, and one model on the data of all."""

import numpy as np
import pytest
import torch
from support.cases import check_laws
from torch import nn

import fedsim
from fedsim.algorithms.baselines import Centralised, LocalOnly

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(60, 3)), RNG.integers(2, size=60)
PARTS = [list(range(0, 10)), list(range(10, 35)), list(range(35, 60))]
STEP = {"kind": "sgd", "step": 0.1, "momentum": 0.5}
SERVER, RING = {"kind": "server", "n": 3}, {"kind": "ring", "n": 3}
FREE = ("communications", "messages", "bytes", "exchanges")


def play(folder, kind, problem, topology=SERVER, stop_at=None, **keys):
    given = {"kind": kind, "optimiser": STEP, "epochs": 2, "batch": {"size": 4}, **keys.pop("algorithm", {})}
    given = {name: value for name, value in given.items() if value is not None}
    sections = {"name": kind, "topology": topology, "problem": problem, "algorithm": given, "schedule": {"horizon": 3}}
    return fedsim.run({**sections, **keys}, folder=folder, progress=stop_at)


def convex(parts=PARTS, **keys):
    return {"kind": "logistic", "l2": 0.1, "data": (X, Y), "partition": parts, **keys}


def network(parts=PARTS):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)).double()
    return fedsim.Network(model, (X, Y), partition=parts)


def vector(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy() if isinstance(model, nn.Module) else model


@pytest.mark.slow
@pytest.mark.parametrize("method", [LocalOnly, Centralised])
def test_both_keep_the_laws(method):
    """Blocks, processes and the order of nodes change no bit."""
    check_laws(method(optimiser=STEP, local_steps=2))


@pytest.mark.parametrize("topology", [SERVER, RING], ids=["server", "ring"])
def test_clients_that_train_alone_take_plain_steps(tmp_path, topology):
    """Each model equals that of a loop over the client's own records. Nothing is sent, and no note mentions drift."""
    exact = {"epochs": None, "batch": None, "local_steps": 5}
    run = play(tmp_path / "run", "local_only", convex(), topology, algorithm=exact)
    signs = np.where(Y.max() == Y, 1.0, -1.0)
    for node, part in enumerate(PARTS):
        a, b, x, v = X[part], signs[part], np.zeros(3), np.zeros(3)
        for _ in range(15):
            v = 0.5 * v - (a.T @ (b / (1 + np.exp(b * (a @ x))))) / len(b) + 0.1 * x
            x = x - 0.1 * v
        np.testing.assert_allclose(run.model(node), x, atol=1e-12)
    last = run.metrics.iloc[-1]
    assert last["gradients"] == 3 * 15
    assert last["samples"] == 60 * 15
    assert not last[list(FREE)].any()
    assert run.facts["notes"] == []


@pytest.mark.slow
@pytest.mark.parametrize("problem", [convex, network], ids=["convex", "network"])
def test_centralised_training_is_that_of_one_client_with_all_records(tmp_path, problem):
    """It gives the bits of a single client that holds the records in the same order, with statistics of batch norm."""
    many = play(tmp_path / "many", "centralised", problem(), RING)
    one = play(tmp_path / "one", "local_only", problem([list(range(60))]), {"kind": "server", "n": 1})
    np.testing.assert_allclose(vector(many.model()), vector(one.model()), atol=1e-13)
    np.testing.assert_array_equal(vector(many.model(2)), vector(many.model(0)))
    if isinstance(many.model(), nn.Module):
        torch.testing.assert_close(many.model()[1].running_mean, one.model()[1].running_mean)
    last = many.metrics.iloc[-1]
    assert last["gradients"] == 3 * 2 * 15
    assert last["samples"] == 3 * 2 * 60
    assert not last[list(FREE)].any()


@pytest.mark.slow
@pytest.mark.parametrize("weights", ["uniform", "samples"])
def test_centralised_training_reaches_the_common_optimum(tmp_path, weights):
    """Its objective is that of the federated methods, whatever the clients weigh."""
    exact = {"epochs": None, "batch": None, "local_steps": 60, "optimiser": {"kind": "sgd", "step": 1.0}}
    run = play(tmp_path / "run", "centralised", convex(weights=weights), algorithm=exact)
    assert run.metrics["distance"].iloc[-1] < 1e-20


@pytest.mark.slow
def test_statistics_of_batch_norm_stay_with_clients_that_train_alone(tmp_path):
    """Without a server, running means are neither averaged nor lost."""
    run = play(tmp_path / "run", "local_only", network(), algorithm={"batch": {"size": 5}})
    means = [run.model(node)[1].running_mean for node in range(3)]
    assert not torch.allclose(means[0], means[1])
    assert all(mean.any() for mean in means)


@pytest.mark.slow
def test_time_on_a_cluster_is_that_of_computing(tmp_path):
    """Alone, the slowest client counts; in one place, the fastest node has all the work."""
    cluster = {"compute": {"sample_seconds": 1.0, "speed": [1, 2, 4]}, "links": {"upload": 1, "download": 1}}
    alone = play(tmp_path / "alone", "local_only", convex(), cluster=cluster)
    assert alone.metrics["cluster_seconds"].iloc[-1] == pytest.approx(3 * 2 * 25 / 2)
    central = play(tmp_path / "central", "centralised", convex(), cluster=cluster)
    assert central.metrics["cluster_seconds"].iloc[-1] == pytest.approx(3 * 2 * 60 / 4)


def test_the_forecast_of_centralised_training_is_that_of_the_fastest_node():
    """`fedsim check` predicts its time on a cluster, and names the node that computes."""
    algorithm = {"kind": "centralised", "optimiser": STEP, "epochs": 2, "batch": {"size": 4}}
    cluster = {"compute": {"sample_seconds": 1.0, "speed": [1, 4, 2]}, "links": {"upload": 1}}
    sections = {"topology": SERVER, "problem": convex(), "algorithm": algorithm, "schedule": {"horizon": 3}}
    forecast = fedsim.check({**sections, "cluster": cluster})[0]["cluster"]
    assert forecast["round_seconds"] == pytest.approx(2 * 60 / 4)
    assert forecast["slowest"]["node"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["local_only", "centralised"])
def test_resumed_runs_end_in_the_same_bits(tmp_path, kind):
    """Models, memories of optimisers and running means of batch norm are all part of a checkpoint."""

    def stop(run, now, horizon, row):
        if now == 2:
            raise KeyboardInterrupt

    adam = {"optimiser": {"kind": "adam", "step": 0.05}, "batch": {"size": 5}}
    given = {"checkpoint": {"every": 1}, "algorithm": adam}
    whole = play(tmp_path / "whole", kind, network(), **given)
    with pytest.raises(KeyboardInterrupt):
        play(tmp_path / "part", kind, network(), **given, stop_at=stop)
    assert fedsim.resume(tmp_path / "part", problem=network()).digest == whole.digest


@pytest.mark.slow
def test_another_cluster_times_the_baselines_anew(tmp_path):
    """Variants that differ only in the cluster have the times of their clusters."""
    compute = {"compute": {"sample_seconds": 1.0}, "links": {"upload": 1, "download": 1}}
    slow = {"slow": {"cluster.compute.sample_seconds": 3.0}, "usual": {}}
    for kind in ("local_only", "centralised"):
        study = play(tmp_path / kind, kind, convex(), cluster=compute, variants=slow)
        times = {run.variant: run.metrics["cluster_seconds"].iloc[-1] for run in study.runs}
        assert times["slow"] == pytest.approx(3 * times["usual"])
