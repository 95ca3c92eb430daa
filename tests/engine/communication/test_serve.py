"""Servers with separate replies, custom encodings and routes: their answers, their costs and their errors."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from support.runs import final_result

import fedsim
from fedsim import Collect, Mean, Route, Rows, RunError, Serve, Shared, SyncAlgorithm
from fedsim.compression import Bits, Packed, RandomK, compressed, compressed_by_server

SERVER = {"kind": "server", "n": 4}
# A gradient takes 1 s, a link carries 1 byte in a second, and a message is 0.5 s on its way.
CLUSTER = {"compute": {"gradient_seconds": 1}, "links": {"upload": 8e-6, "download": 8e-6, "latency": 0.5}}


@dataclass
class Model:
    x: Rows


@dataclass(frozen=True)
class Stepping(SyncAlgorithm):
    step: Callable

    async def start(self, x0, f, rng):
        return Model(x0)

    async def round(self, s, k, f, rng):
        return Model(await self.step(s.x, f, rng))


def run(step, folder, rounds=1, **sections):
    usual = {"topology": SERVER, "problem": {"kind": "quadratic", "dim": 3}, "schedule": {"horizon": rounds}}
    return final_result(fedsim.run, algorithm=Stepping(step), **usual | sections, folder=folder)


def first_numbers(v, counts):
    return Packed(lambda kept: kept, (v, torch.arange(3) < torch.as_tensor(counts)[:, None]))


def test_every_message_counts_at_its_own_length(tmp_path):
    """Client i sends i numbers and receives 3 - i. The longest upload precedes the longest download."""

    async def step(x, f, rng):
        sent = first_numbers(f.gradient(x), f.nodes)
        return (await Serve(sent, lambda rows, nodes: (first_numbers(rows, 3 - nodes), None)))[0]

    last = run(step, tmp_path, cluster=CLUSTER).metrics.iloc[-1]
    assert (last.bytes_up, last.bytes_down, last.messages, last.exchanges) == (48, 48, 6, 2)
    assert last.cluster_seconds == pytest.approx(1 + (0.5 + 24) + (0.5 + 24))


def test_the_node_of_the_server_computes_but_sends_nothing(tmp_path):
    """The server waits for the gradient of its own slow node, without any latency."""

    async def step(x, f, rng):
        return (await Serve(f.gradient(x), lambda rows, _: (rows[:1], None), at=0))[0]

    slow = {**CLUSTER, "compute": {"gradient_seconds": 1, "speed": [0.01, 1, 1, 1]}}
    last = run(step, tmp_path, rounds=2, cluster=slow).metrics.iloc[-1]
    assert (last.gradients, last.bytes) == (2 * 4, 2 * 3 * 48)
    assert last.cluster_seconds == pytest.approx(100 + 100 + 0.5 + 24)


@pytest.mark.slow
def test_compressed_uploads_and_replies_do_not_depend_on_the_blocks(tmp_path):
    """`Collect` accepts packets, and the server compresses a separate reply for each client."""
    third = RandomK(ratio=0.34)

    async def step(x, f, rng):
        mean = await Collect(compressed(third, f.gradient(x), rng, "g"), lambda rows: rows.mean(dim=0))
        pull, _ = await Serve(x, lambda rows, _: (compressed_by_server(third, rows - rows.mean(0), rng, "pull"), None))
        return x - 0.01 * (mean + pull)

    runs = [run(step, tmp_path / str(b), 3, engine={"block": b}, start={"kind": "normal"}) for b in (1, 4)]
    assert runs[0].digest == runs[1].digest


def test_parts_of_a_packet_cost_their_bits():
    """Each part is rounded up to bytes, and values outside a mask neither count nor arrive."""
    v = torch.arange(20.0, dtype=torch.float64).view(2, 10)
    mask = v % 7 == 0
    parts = v > 0, (v.float(), mask), Bits(v.long(), 5), v[:, 0].half()
    packet = Packed(lambda signs, kept, levels, scale: kept.double(), *parts)
    assert packet.lengths().tolist() == [2 + 8 + 7 + 2, 2 + 4 + 7 + 2]
    assert torch.equal(packet.dense, v * mask)
    assert np.array_equal(packet.decode(packet.encode(1)), packet.dense[1])
    with pytest.raises(RunError, match="not integers from 0 to 15"):
        Packed(lambda levels: levels, Bits(v.long(), 4))


@pytest.mark.parametrize(
    ("request_of", "message"),
    [
        (lambda x, f: Serve(x, lambda rows, _: rows), r"Return a pair \(replies, memory\)"),
        (lambda x, f: Serve(x, lambda rows, _: (rows[:2], None)), r"got replies of shape \(2, 3\)"),
        (lambda x, f: Serve(x, lambda rows, _: (rows, None), at=7), "at=7, but this node does not participate"),
        (lambda x, f: Route(x, (f.nodes + 2) % 4, np.arange(len(x))), r"no edge from node \d to node \d"),
    ],
)
def test_wrong_requests_are_explained(request_of, message, tmp_path):
    """The error says what was wrong. A message of `Route` needs an edge."""

    async def step(x, f, rng):
        await request_of(x, f)

    with pytest.raises(RunError, match=message):
        run(step, tmp_path, topology={"kind": "ring", "n": 4})


@dataclass
class ServerModel:
    x: Shared


@dataclass(frozen=True)
class Descent(SyncAlgorithm):
    async def start(self, x0, f, rng):
        return ServerModel(await Mean(x0))

    async def round(self, s, k, f, rng):
        return ServerModel(s.x - 0.05 * await Mean(f.gradient(s.x)))

    def state_metrics(self, s, f):
        return {"first": s.x[:, 0]}


def test_a_shared_model_is_the_result(tmp_path):
    """Its metrics and the saved model are those of `allreduce_sgd`, and a shared metric is not divided by n."""
    sections = {"topology": SERVER, "problem": {"kind": "quadratic", "dim": 3}, "schedule": {"horizon": 5}}
    shared = fedsim.run(algorithm=Descent(), **sections, folder=tmp_path / "shared")
    rows = fedsim.run(algorithm={"kind": "allreduce_sgd", "eta": 0.05}, **sections, folder=tmp_path / "rows")
    np.testing.assert_allclose(shared.model(), rows.model(), rtol=1e-13)
    np.testing.assert_allclose(shared.metrics["loss"], rows.metrics["loss"], rtol=1e-13)
    assert shared.metrics["first"].iloc[-1] == pytest.approx(shared.model()[0])
    assert not shared.facts["notes"]


@pytest.mark.slow
@pytest.mark.parametrize(("local", "numbers"), [([], 31 + 6), (["BatchNorm1d"], 25)])
def test_running_statistics_and_local_layers_are_treated_as_in_a_mean(local, numbers, tmp_path):
    """Statistics are averaged and counted, and local layers are neither sent nor changed by the server."""

    async def by_mean(x, f, rng):
        return (await Mean(x - 0.1 * f.gradient(x))).expand_as(x)

    async def by_server(x, f, rng):
        return (await Serve(x - 0.1 * f.gradient(x), lambda rows, _: (rows.mean(0, keepdim=True), None)))[0]

    def last(step):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(4, 3, bias=False), torch.nn.BatchNorm1d(3, momentum=0.5))
        model.append(torch.nn.Linear(3, 3)).append(torch.nn.PReLU()).double()
        a = torch.randn(40, 4, dtype=torch.float64)
        problem = fedsim.Network(model, (a, a[:, :3].argmax(1)), local=local)
        return run(step, tmp_path / step.__name__, 3, problem=problem, cluster=CLUSTER).metrics.iloc[-1]

    mean, served = last(by_mean), last(by_server)
    assert served.loss == pytest.approx(mean.loss, rel=1e-12)
    assert served.bytes == mean.bytes >= 3 * 4 * 2 * 8 * numbers


@dataclass(frozen=True)
class SteppingWithThree(Stepping):
    async def cohort(self, k, n, rng):
        return np.arange(3)


def test_a_sampled_client_that_a_mean_leaves_out_is_not_charged(tmp_path):
    """Of three sampled clients, the two in `rows` each send and receive three numbers."""

    async def step(x, f, rng):
        return x + await Mean(x, rows=np.array([True, False, True, False]))

    problem = {"kind": "quadratic", "dim": 3}
    algorithm = SteppingWithThree(step)
    result = fedsim.run(algorithm=algorithm, topology=SERVER, problem=problem, schedule={"horizon": 1}, folder=tmp_path)
    assert result.metrics["bytes"].iloc[-1] == (2 + 2) * 3 * 8


@pytest.mark.slow
def test_running_statistics_of_a_late_client_do_not_reach_the_others(tmp_path):
    """Whatever its records are, the other clients continue with the same statistics after the server's reply."""

    @dataclass(frozen=True)
    class TwoSteps(Stepping):
        async def cohort(self, k, n, rng):
            return np.arange(n)

    def statistics_after_reply(late_scale):
        seen = {}

        async def step(x, f, rng):
            x, _ = await Serve(x - 0.1 * f.gradient(x), lambda rows, _: (rows.mean(0, keepdim=True), None))
            seen.update(zip(f.nodes.tolist(), f.buffers.tolist(), strict=True))
            return (await Mean(x - 0.1 * f.gradient(x))).expand_as(x)

        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 2)).double()
        clients = [(scale * torch.randn(6, 2).double(), torch.arange(6) % 2) for scale in (1, 1, 1, late_scale)]
        cluster = {"compute": {"gradient_seconds": 1, "speed": {"nodes": {3: 0.01}}}, "deadline": 10}
        cluster["links"] = {"upload": 100}
        sections = {"topology": SERVER, "cluster": cluster, "schedule": {"horizon": 1}}
        problem = fedsim.Network(model, clients=clients)
        result = fedsim.run(algorithm=TwoSteps(step), problem=problem, **sections, folder=tmp_path / str(late_scale))
        assert result.metrics["late"].iloc[-1] >= 1
        return seen[0]

    assert statistics_after_reply(late_scale=1) == statistics_after_reply(late_scale=50)
