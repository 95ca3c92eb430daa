"""Asynchronous methods in a training loop: no step waits for another rank."""

import time
import warnings
from unittest import mock

import pytest
import torch
from training.jobs import returned
from training.loops import network, through_file

import fedsim
from fedsim.live.mesh import Mesh
from fedsim.training.gossip import GossipDriver

CURVATURES = torch.tensor([[1.0, 2.0], [3.0, 1.0], [2.0, 4.0]]).double()
CENTRES = torch.tensor([[1.0, -2.0], [4.0, 0.5], [-3.0, 1.0]]).double()
OPTIMUM = (CURVATURES * CENTRES).sum(0) / CURVATURES.sum(0)


def take_step(weight, optimizer, gradient, seconds):
    weight.grad = gradient
    time.sleep(seconds)
    optimizer.step()


def dadao(rank):
    weight = torch.nn.Parameter(torch.zeros(2).double())

    def create():
        return fedsim.Optimizer([weight], {"kind": "dadao"}, "path", L=4.0, mu=1.0)

    optimizer = create()
    distances = []
    for _ in range(2):
        for _ in optimizer.batches(range(250)):
            take_step(weight, optimizer, CURVATURES[rank] * (weight.detach() - CENTRES[rank]), 0.004)
        optimizer.eval(own=True)
        distances.append(float((weight.detach() - OPTIMUM).norm()))
        before = weight.detach().clone(), optimizer.counts, optimizer.round
        state = through_file(optimizer.state_dict())
        optimizer = create()
        optimizer.load_state_dict(state)
        optimizer.eval(own=True)
        torch.testing.assert_close((weight.detach(), optimizer.counts, optimizer.round), before, rtol=0, atol=0)
        optimizer.train()
    return distances


def constant_gradients(rank, kind):
    """Rank 0 is slow. Gossip keeps the mean, so the mean model has moved by the sum of all steps."""
    weight = torch.nn.Parameter(torch.zeros(2).double())
    optimizer = fedsim.Optimizer([weight], {"kind": kind, "lr": 0.1, "equalise_speeds": False}, "ring")
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    moved = 0.0
    for _ in optimizer.batches(range(30)):
        moved += scheduler.get_last_lr()[0]
        take_step(weight, optimizer, CENTRES[rank].clone(), 0.04 if rank == 0 else 0.005)
        scheduler.step()
    optimizer.eval(own=True)
    own = weight.detach().clone()
    optimizer.eval()
    return {"own": own, "mean": weight.detach(), "moved": moved * CENTRES[rank], "counts": optimizer.counts}


def steps_without_gossip(rank):
    """The gossip only starts when all steps are over."""
    weight = torch.nn.Parameter(torch.zeros(2).double())
    optimizer = fedsim.Optimizer([weight], {"kind": "gossip_sgd", "lr": 0.1}, "ring")
    with mock.patch.object(GossipDriver, "_ensure_gossip_runs"):
        for _ in range(100):
            take_step(weight, optimizer, CENTRES[rank].clone(), 0)
    with pytest.warns(UserWarning, match="have made 0 exchanges, but the rates plan"):
        optimizer.eval()


def unequal_loops(rank):
    """Rank 0 has a much longer loop than the others, which wait for it."""
    weight = torch.nn.Parameter(torch.zeros(2).double())
    optimizer = fedsim.Optimizer([weight], {"kind": "gossip_sgd", "lr": 0.1}, "ring")
    for _ in range(300 if rank == 0 else 2):
        take_step(weight, optimizer, CENTRES[rank].clone(), 0.01)
    with pytest.warns(UserWarning, match="steps after another rank had left its loop"):
        optimizer.eval()


def dadao_with_a_sleeping_rank(rank):
    """Rank 1 is ten times slower at first. After a checkpoint, it is as fast as the others."""
    weight = torch.nn.Parameter(torch.zeros(2).double())

    def train(n_batches, seconds):
        for _ in optimizer.batches(range(n_batches)):
            take_step(weight, optimizer, CURVATURES[rank] * (weight.detach() - CENTRES[rank]), seconds)
        optimizer.eval(own=True)
        return through_file(optimizer.state_dict())

    optimizer = fedsim.Optimizer([weight], {"kind": "dadao"}, "path", L=4.0, mu=1.0)
    first = train(50, 0.1 if rank == 1 else 0.01)
    distance = float((weight.detach() - OPTIMUM).norm())
    optimizer = fedsim.Optimizer([weight], {"kind": "dadao"}, "path", L=4.0, mu=1.0)
    optimizer.load_state_dict(first)
    optimizer.train()
    with pytest.warns(UserWarning, match="even with the weights that were measured at the start"):
        second = train(100, 0.01)
    return distance, *(state["fedsim"]["arrays"]["pacing"].tolist() for state in (first, second))


@pytest.mark.long
def test_a_sleeping_rank_gets_a_larger_weight(tmp_path):
    """The first steps give the weights, with which DADAO converges. A resumed loop keeps them, but warns."""
    distances, before, after = zip(*returned(dadao_with_a_sleeping_rank, 3, tmp_path), strict=True)
    assert max(distances) < 0.05 * OPTIMUM.norm()
    fast = pytest.approx(0.15, abs=0.07)
    assert [weight for weight, _, _ in before] == [fast, 1.0, fast]
    assert after == before


def shared_schedule(rank):
    """Rank 0 is slow. Rank i pushes coordinate i, after 10 of the slow steps and until the step vanishes after 30."""
    weight = torch.nn.Parameter(torch.zeros(2).double())
    step = {"kind": "step", "from": 1.0, "at": [30], "factor": 1e-9}
    optimizer = fedsim.Optimizer(
        [weight], {"kind": "gossip_sgd", "step": step, "equalise_speeds": True}, "path", rounds=40
    )
    for _ in optimizer.batches(range(40)):
        take_step(
            weight,
            optimizer,
            -torch.eye(2).double()[rank] * (optimizer.round >= (10, 45)[rank]),
            0.06 if rank == 0 else 0.01,
        )
    optimizer.eval()
    return 2 * weight.detach()


def own_schedulers(rank):
    """Each rank's scheduler counts its own steps."""
    weight = torch.nn.Parameter(torch.zeros(2).double())
    optimizer = fedsim.Optimizer([weight], {"kind": "gossip_sgd", "lr": 0.1, "equalise_speeds": True}, "path")
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    with warnings.catch_warnings(record=True, action="always") as caught:
        for _ in optimizer.batches(range(30)):
            take_step(weight, optimizer, CENTRES[rank].clone(), 0.06 if rank == 0 else 0.015)
            scheduler.step()
    optimizer.eval()
    assert any("call scheduler.step() once in each epoch" in str(warning.message) for warning in caught)


def distant_ranks(rank):
    """Return the unit of a loop whose only edge has the rate sqrt(1/2), and a round trip of 0.16 s."""
    weight = torch.nn.Parameter(torch.zeros(2).double())
    with mock.patch.object(Mesh, "time_exchanges", lambda _, peers: (dict.fromkeys(peers, 0.16), 0.0)):
        optimizer = fedsim.Optimizer([weight], {"kind": "dadao", "init": "local"}, "path", L=4.0, mu=1.0)
    for _ in optimizer.batches(range(50)):
        take_step(weight, optimizer, weight.detach() - CENTRES[rank], 0.005)
    optimizer.eval()
    return optimizer._driver._runner.seconds_per_unit


def schedules_and_links(rank):
    own_schedulers(rank)
    return shared_schedule(rank), distant_ranks(rank)


@pytest.mark.long
def test_a_loop_shares_its_schedule_and_stretches_its_unit(tmp_path):
    """A fast rank follows the schedule of the slow one, or gets a warning. The unit suits the measured links."""
    for (of_slow, of_fast), unit in returned(schedules_and_links, 2, tmp_path):
        assert of_slow == pytest.approx(20, abs=2)
        assert of_fast == pytest.approx(20, abs=12)  # By its own count, it would not move at all.
        assert unit == pytest.approx(2**-0.5 * 0.16 / 0.8)


@pytest.mark.parametrize(("round_trip", "seconds"), [(0.001, 0.2), (0.1, 1.2), (0.3, 1.5), (0.8, 2.4)])
def test_a_stretched_unit_does_not_delay_the_end_of_an_epoch(round_trip, seconds):
    """Ranks repeat their loaders until a window ends. It stays short, although a hub's unit has 24 round trips."""
    driver = GossipDriver.__new__(GossipDriver)
    vars(driver).update(_steps_per_unit=1.0, _cancelled_time=0.0, _unstretched_time=0.0)
    runner = mock.Mock(now=0.0, links=mock.Mock(round_trip=round_trip))
    driver._gossip_for_one_window(runner, [mock.Mock(steps=5, step_seconds=0.02)] * 20, 24 * round_trip)
    end, unit = runner.gossip.call_args.args
    assert (end * unit, unit) == pytest.approx((seconds, 24 * round_trip))


def all_methods(rank):
    steps_without_gossip(rank)
    unequal_loops(rank)
    return {"dadao": dadao(rank)} | {kind: constant_gradients(rank, kind) for kind in ("gossip_sgd", "a2cid2")}


@pytest.mark.long
def test_three_processes_gossip_while_they_compute(tmp_path):
    """DADAO finds the optimum through a checkpoint. In the others, fast ranks take more steps, and none is lost."""
    ranks = returned(all_methods, 3, tmp_path)
    for first, second in (rank["dadao"] for rank in ranks):
        assert second < min(1e-3, first)
    for kind in ("gossip_sgd", "a2cid2"):
        slow, *fast = results = [rank[kind] for rank in ranks]
        assert all(rank["counts"]["gradients"] > 1.5 * slow["counts"]["gradients"] for rank in fast)
        mean = -sum(rank["moved"] for rank in results) / 3
        for rank in results:
            torch.testing.assert_close(rank["mean"], mean, rtol=0, atol=1e-12)
            assert (rank["own"] - mean).norm() < 0.3 * (rank["moved"] + mean).norm()
            assert rank["counts"]["bytes"] == 16 * rank["counts"]["messages"] > 0


def test_gossip_needs_neighbours():
    """A single process is rejected."""
    with pytest.raises(fedsim.InputError, match="two or more processes"):
        fedsim.Optimizer(network(), {"kind": "gossip_sgd", "lr": 0.1})
