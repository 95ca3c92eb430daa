"""Scripts on several processes: loaders, wrappers, process groups, and ranks that fail or leave."""

import os
import sys
import time

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from training.jobs import ended, free_port, returned
from training.loops import RECORDS, SGD, flat, loss_of, network, simulated, step

import fedsim

pytestmark = pytest.mark.slow


def batches_of(rank, size):
    x, y = RECORDS[rank]
    return list(zip(x.split(size), y.split(size), strict=True))


def own_model(rank, wrap=lambda model: model, wraps_first=False):
    """Return the model of a node after three steps of gradient tracking, in which the nodes differ."""
    model = network(norm=True, seed=rank)
    wrapped = wrap(model) if wraps_first else None
    optimizer = fedsim.Optimizer(wrapped or model, {"kind": "gradient_tracking", "lr": 0.1}, "path")
    wrapped = wrapped or wrap(model)
    for _ in range(3):
        step(wrapped, optimizer, RECORDS[rank])
    optimizer.eval(own=True)
    return flat(model)


def unequal_loaders(rank):
    model = network()
    optimizer = fedsim.Optimizer(model, SGD)
    sizes = []
    for batch in optimizer.batches(batches_of(rank, 8)):
        step(model, optimizer, batch)
        sizes.append(len(batch[0]))
    return sizes


def epochs(rank):
    model = network()
    algorithm = {"kind": "fedavg", "lr": 0.1, "epochs": 1, "batch": {"size": 8}}
    optimizer = fedsim.Optimizer(model, algorithm, "server", records=len(RECORDS[rank][0]))
    for _ in range(2):
        for batch in optimizer.batches(batches_of(rank, 8)):
            step(model, optimizer, batch)
    optimizer.eval()
    return flat(model), optimizer.round


def overflow(rank):
    model = network().float()
    optimizer = fedsim.Optimizer(model, SGD)
    scaler = torch.amp.GradScaler("cpu")
    x, y = RECORDS[rank]
    scaler.scale(loss_of(model, (x.float(), y)) * (torch.inf if rank == 1 else 1)).backward()
    scaler.step(optimizer)
    optimizer.eval()
    return flat(model), optimizer.counts["skipped"]


def bytes_of_a_sum(rank):
    model = torch.nn.Linear(300, 100)
    model.bias.requires_grad_(False)
    optimizer = fedsim.Optimizer(model, {"kind": "allreduce_sgd", "lr": 0.1})
    at_start = optimizer.counts["wire_bytes"]
    model(torch.ones(300)).sum().backward()
    optimizer.step()
    return optimizer.counts["wire_bytes"] - at_start


def state_of_first_rank(rank):
    optimizer = fedsim.Optimizer(network(), SGD)
    states = [optimizer.state_dict()]
    dist.broadcast_object_list(states)
    with pytest.raises(fedsim.InputError) as error:
        optimizer.load_state_dict(states[0])
    return str(error.value)


def script_with_group(rank, port):
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=3)
    results = {function.__name__: function(rank) for function in PARTS}
    results["wrapped first"] = own_model(rank, DistributedDataParallel, wraps_first=True)
    results["wrapped later"] = own_model(rank, DistributedDataParallel)
    dist.destroy_process_group()
    return results


PARTS = (own_model, unequal_loaders, epochs, overflow, bytes_of_a_sum, state_of_first_rank)


def fedavg_by_hand():
    model = network()
    for _ in range(2):
        mean = 0
        for rank in range(3):
            client = network()
            client.load_state_dict(model.state_dict())
            optimizer = torch.optim.SGD(client.parameters(), lr=0.1)
            for batch in batches_of(rank, 8):
                step(client, optimizer, batch)
            mean += flat(client) * len(RECORDS[rank][0]) / 66
        torch.nn.utils.vector_to_parameters(mean, model.parameters())
    return flat(model)


@pytest.mark.long
def test_a_script_with_its_own_process_group(tmp_path):
    """Without a launcher, the ranks still train together. Wrappers, loaders and an overflow have the stated effects."""
    ranks = returned(script_with_group, 3, tmp_path, free_port(), launcher=False)
    result = simulated(network(norm=True), {"kind": "gradient_tracking", "lr": 0.1}, "path", 3, tmp_path / "run")
    gradients = []
    for rank in (0, 2):
        model = network()
        loss_of(model, RECORDS[rank]).backward()
        gradients.append(torch.cat([p.grad.reshape(-1) for p in model.parameters()]))
    for rank, own in enumerate(ranks):
        assert torch.equal(own["wrapped first"], own["own_model"])
        assert torch.equal(own["wrapped later"], own["own_model"])
        assert not torch.allclose(own["own_model"], ranks[rank - 1]["own_model"])
        torch.testing.assert_close(own["epochs"], (fedavg_by_hand(), 2), rtol=0, atol=1e-14)
        without_second_rank = flat(network()) - 0.1 * sum(gradients) / 3
        torch.testing.assert_close(own["overflow"], (without_second_rank, int(rank == 1)), rtol=0, atol=1e-6)
        assert own["bytes_of_a_sum"] <= 2 * (3 - 1) / 3 * 30_000 * 4 + 64
        assert "rank 0 instead of 1" in own["state_of_first_rank"]
    mean = sum(own["own_model"] for own in ranks) / 3
    torch.testing.assert_close(mean, flat(result.model()), rtol=0, atol=1e-14)
    assert [own["unequal_loaders"] for own in ranks] == [[8, 2, 8, 2, 8], [8] * 5, [8] * 5]


def troubled(rank, trouble, algorithm):
    model = network()
    optimizer = fedsim.Optimizer(model, algorithm, timeout=4)
    for number in range(5 if algorithm == SGD else 2000):
        if rank == 1 and number == 3:
            if trouble == "raises":
                raise ValueError("a broken batch")
            if trouble == "is killed":
                os.kill(os.getpid(), 9)
            if trouble == "exits":
                sys.exit(0)
            break
        step(model, optimizer, RECORDS[rank])
        time.sleep(0.001)
    optimizer.eval()


GOSSIP = {"kind": "gossip_sgd", "lr": 0.1}


@pytest.mark.long
@pytest.mark.parametrize(
    ("trouble", "algorithm", "message"),
    [
        ("raises", SGD, "a broken batch"),
        ("is killed", SGD, "rank 1"),
        ("exits", SGD, "the end of the script"),
        ("has a short loader", SGD, "optimizer.batches(loader)"),
        ("is killed", GOSSIP, "rank 1"),
        ("exits", GOSSIP, "the end of the script"),
    ],
)
def test_a_rank_that_fails_or_leaves_ends_the_job(trouble, algorithm, message, tmp_path):
    """The other rank does not wait for it, and the output has the cause."""
    first, second = ended(troubled, 2, tmp_path, trouble, algorithm)
    assert first.code != 0
    assert message in first.output + second.output


def accelerated(rank):
    model = network()
    optimizer = fedsim.Optimizer(model, {"kind": "gradient_tracking", "lr": 0.1}, "path", mixing={"chebyshev": 3})
    for _ in range(3):
        step(model, optimizer, RECORDS[rank])
    optimizer.eval(own=True)
    return flat(model)


@pytest.mark.long
def test_accelerated_mixing_gives_the_model_of_a_simulation(tmp_path):
    """Plain mixing gives another one."""
    models = torch.stack(returned(accelerated, 3, tmp_path))
    for mixing, is_equal in ({"chebyshev": 3}, True), ({}, False):
        run = fedsim.run(
            topology={"kind": "path", "n": 3},
            mixing=mixing,
            problem=fedsim.Network(network(), clients=RECORDS),
            algorithm={"kind": "gradient_tracking", "lr": 0.1},
            schedule={"horizon": 3},
        )
        assert torch.allclose(models.mean(dim=0), flat(run.model()), atol=1e-12, rtol=0) == is_equal


def open_round(rank):
    model = network()
    optimizer = fedsim.Optimizer(model, {"kind": "diloco", "lr": 0.1}, "server", records=10 + 20 * rank)
    for _ in range(2):
        step(model, optimizer, RECORDS[rank])
    local = flat(model)
    optimizer.eval()
    shown = flat(model)
    optimizer.train()
    return local, shown, flat(model)


def test_an_evaluation_within_a_round_has_the_weighted_mean_of_the_local_models(tmp_path):
    (first, shown, resumed), (second, also_shown, _) = returned(open_round, 2, tmp_path)
    torch.testing.assert_close(shown, first / 4 + 3 * second / 4)
    assert torch.equal(shown, also_shown)
    assert torch.equal(resumed, first)


def open_robust_round(rank):
    model = network()
    optimizer = fedsim.Optimizer(model, {"kind": "fedavg", "lr": 0.1, "local_steps": 5, "robust": "median"}, "server")
    step(model, optimizer, RECORDS[rank])
    local = flat(model)
    optimizer.eval()
    return torch.stack([local, flat(model)])


@pytest.mark.long
def test_an_evaluation_within_a_robust_round_has_the_median_of_the_local_models(tmp_path):
    local, shown = torch.stack(returned(open_robust_round, 3, tmp_path)).unbind(dim=1)
    torch.testing.assert_close(shown, local.median(dim=0).values.expand(3, -1))
