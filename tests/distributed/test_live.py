"""Real clocks: what runs live replays to the bit, keeps what the flow conserves, and resumes."""

import json
import socket
import threading
import time

import numpy as np
import pytest
from support.launching import cli, launch, needs_mpi
from support.runs import interrupted_run, prepared_run
from support.threads import in_ranks

import fedsim
from fedsim.errors import InputError, RunError
from fedsim.live import shared
from fedsim.live.mesh import FRAME, OFFER, Frame, Mesh
from fedsim.live.node_events import APPLY
from fedsim.live.shared import LINE, SHORT, share
from fedsim.live.trace import FOLDER
from fedsim.parallel import sockets
from fedsim.results.folder import write_facts
from fedsim.results.recorder import metrics_hash
from fedsim.tools.replay import replay

LIVE = {
    "name": "live",
    "topology": {"kind": "ring", "n": 7},
    "problem": {"kind": "ridge", "l2": 0.5, "data": {"kind": "diabetes", "normalise": "columns"}},
    "start": {"kind": "normal"},
    "algorithm": {"kind": "dadao"},
    "schedule": {"kind": "live", "horizon": 60},
    "record": {"every": 15},
    "checkpoint": {"every": 30},
    "engine": {"gradient_seconds": 0.002, "timeout": 60},
}


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "s.yaml").write_text(json.dumps(LIVE))
    return tmp_path / "s.yaml"


ALGORITHMS = {
    "dadao": [],
    "a2cid2": ["algorithm={kind: a2cid2, step: 0.02, momentum: 0.5, batch: {size: 4}}"],
    "gossip_sgd": ["algorithm={kind: gossip_sgd, step: 0.02, batch: {size: 3, kind: epoch}}"],
    "averaging": ["algorithm.kind=randomised_gossip", "problem={kind: consensus, dim: 4}", "schedule.unit=0.002"],
    "network": [
        "problem={kind: module, model: mlp, hidden: [5], data: {kind: iris, normalise: columns}}",
        "algorithm={kind: gossip_sgd, step: 0.02, batch: {size: 3}}",
        "start={kind: problem}",
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_one_process_replays_to_the_bit(file, name):
    """A live run of one process (its nodes still meet by offers) has the digest of its replay, costs included."""
    result = fedsim.run(file, overrides=ALGORITHMS[name], folder="out")
    found = replay(result.folder)
    assert found["same"]
    assert found["digest"] == result.digest
    assert found["totals"]["communications"] > 0


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "size"), [pytest.param("mpi", 2, marks=needs_mpi), ("torch", 3)])
def test_ranks_replay_to_the_bit(file, kind, size):
    """In real time, the merged trace gives the same state in one process, and the achieved rates are reported."""
    done = launch(kind, size, "run", file, "--json", "--folder", "out", cwd=file.parent)
    assert done.returncode == 0, done.stderr[-3000:]
    found = cli("replay", "out", "--json", cwd=file.parent)
    assert found.returncode == 0, found.stderr + found.stdout
    printed = json.loads(found.stdout)
    assert printed["digest"] == json.loads(done.stdout)["digest"]
    live = fedsim.load(file.parent / "out").facts["live"]
    assert live["ranks"] == size
    assert 0.5 < live["achieved"] < 1.5
    assert sum(edge[3] for edge in live["edges"]) == printed["totals"]["communications"]


@pytest.mark.slow
def test_a_replay_ends_where_the_run_did(file):
    """Of a run that `stop` ended before its horizon, a replay has the metrics that were recorded last."""
    result = fedsim.run(file, stop={"gradients": 1}, folder="out")
    assert result.facts["stopped_by"] == "gradients >= 1"
    assert replay(result.folder)["last"] == result.summary()["last"]


@pytest.mark.slow
def test_a_changed_trace_is_noticed(file):
    """A gradient applied a thousandth later: another state, exit code 1; one message misnamed: a torn trace."""
    result = fedsim.run(file, folder="out")
    place = sorted((result.folder / FOLDER).glob("*.npz"))[1]
    with np.load(place) as part:
        arrays = {name: part[name].copy() for name in part.files}
    arrays["time"][np.argmax(arrays["kind"] == APPLY)] += 1e-3
    np.savez(place, **arrays)
    assert not replay(result.folder)["same"]
    done = cli("replay", "out", cwd=file.parent)
    assert done.returncode == 1
    arrays["number"][arrays["kind"] == 2] += 1
    np.savez(place, **arrays)
    with pytest.raises(RunError, match="the trace is incomplete"):
        replay(result.folder)


@pytest.mark.slow
@needs_mpi
def test_long_messages_lie_in_memory_that_ranks_share_and_replay_to_the_bit(file):
    """Messages of 40 kB between three ranks of a host go through shared memory, no file of which is left; same bits.

    A2CiD2 without gradients conserves the sum over nodes of x + x~, to rounding: consensus is reached at the mean.
    """
    start = ["algorithm.kind=accelerated_gossip", "problem={kind: consensus, dim: 5000}", "start={kind: problem}"]
    before = set(shared.FOLDER.glob("fedsim-*"))
    start += ["schedule.unit=0.01", "--json", "--folder", "out"]
    done = launch("mpi", 3, "run", file, *start, cwd=file.parent)
    assert done.returncode == 0, done.stderr[-3000:]
    result = fedsim.load(file.parent / "out")
    assert result.facts["live"]["shared_edges"] == 4  # nodes lie in an order of small bandwidth: two cross each border
    first, last = (result.metrics.iloc[k] for k in (0, -1))
    assert last["consensus"] < 1e-3 * first["consensus"]
    assert last["loss"] <= first["loss"] + 1e-9
    assert set(shared.FOLDER.glob("fedsim-*")) <= before
    found = replay(file.parent / "out")
    assert found["same"]
    assert found["digest"] == json.loads(done.stdout)["digest"]


def shared_by_two(dim):
    """Return what two ranks share for edges 4 and 9, by rank."""
    return dict(enumerate(in_ranks(2, lambda job: share(job, {1 - job.rank: [4, 9]}, dim, np.dtype("f8")))))


def test_each_end_of_an_edge_reads_what_the_other_writes():
    """Every edge has a place for either direction; none overlaps another."""
    found = shared_by_two(3001)
    for rank, slots in found.items():
        for edge, (mine, _) in slots.items():
            mine[:] = 10 * edge + rank
    assert set(found[0]) == set(found[1]) == {4, 9}
    for rank, slots in found.items():
        for edge, (mine, theirs) in slots.items():
            assert mine.shape == theirs.shape == (3001,)
            assert mine.ctypes.data % LINE == theirs.ctypes.data % LINE == 0
            assert (mine == 10 * edge + rank).all()
            assert (theirs == 10 * edge + 1 - rank).all()


@pytest.mark.parametrize("trouble", ["no folder", "full", "another folder", "short"])
def test_messages_go_over_connections_where_memory_cannot_be_shared(tmp_path, monkeypatch, trouble):
    """No folder for it, no room in it, another one in the other's container, or short messages: nothing is shared."""
    monkeypatch.setattr(shared, "FOLDER", tmp_path / "none" if trouble == "no folder" else tmp_path)
    if trouble == "full":
        monkeypatch.setattr(shared.os, "posix_fallocate", lambda *_: (_ for _ in ()).throw(OSError("no space left")))
    if trouble == "another folder":
        take = shared._open_file
        monkeypatch.setattr(shared, "_open_file", lambda file, mark, size: take(file, bytes(32), size))
    assert shared_by_two(SHORT // 8 if trouble == "short" else 3001) == {0: {}, 1: {}}
    assert not list(tmp_path.iterdir())


@needs_mpi
@pytest.mark.slow
def test_a_live_run_resumes_and_still_replays(file):
    """After a kill, the trace continues on another number of ranks, and `replay` has the same digest."""
    interrupted_run(file, folder="out", at=45)
    done = launch("mpi", 3, "resume", "out", "--json", cwd=file.parent)
    assert done.returncode == 0, done.stderr[-3000:]
    result = fedsim.load(file.parent / "out")
    assert list(result.metrics["time"]) == [0, 15, 30, 45, 60]
    assert replay(result.folder)["same"]


@pytest.mark.parametrize(
    ("kind", "algorithm"),
    [pytest.param("mpi", "dadao", marks=needs_mpi), ("torch", "randomised_gossip")],
)
@pytest.mark.slow
@pytest.mark.long
def test_an_observation_may_be_further_than_the_timeout(file, kind, algorithm):
    """Ranks that take gradients, or meet when their clocks say so, for longer than engine.timeout are not given up."""
    overrides = ["schedule={kind: live, horizon: 10, unit: 0.8}", "record.every=10", "engine.timeout=3"]
    gossip = [] if algorithm == "dadao" else ["problem={kind: consensus, dim: 4}"]
    overrides += [f"algorithm.kind={algorithm}", *gossip]
    done = launch(kind, 2, "run", file, *overrides, "--json", "--folder", "out", cwd=file.parent)
    assert done.returncode == 0, done.stderr[-3000:]
    assert json.loads(done.stdout)["last"]["wall_seconds"] > 8


class Bad(fedsim.Problem):
    """Its gradient raises after a few."""

    n, dim, records, left = 3, 2, np.zeros(3, np.int64), 20

    def gradient(self, x, nodes, batch=None):
        self.left -= 1
        if self.left < 0:
            raise ZeroDivisionError("of the user's own")
        return x

    def loss(self, x, nodes):
        return (x.expand(len(nodes), -1) ** 2).sum(1) / 2


def test_a_failing_gradient_ends_a_live_run_at_once(file):
    """What a gradient raises is not kept until the next observation, a minute later: gossip stops with it."""
    clock = time.monotonic()
    with pytest.raises(ZeroDivisionError, match="own"):
        fedsim.run(
            topology={"kind": "ring", "n": 3},
            problem=Bad(),
            algorithm={"kind": "gossip_sgd", "step": 0.1},
            schedule={"kind": "live", "horizon": 60, "unit": 1},
            record={"every": 60},
            engine={"gradient_seconds": 0.01},
        )
    assert time.monotonic() - clock < 30


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["algorithm={kind: msda}"], "is synchronous"),
        (["algorithm={kind: continuized}"], "primal gradients"),
        (["schedule={kind: poisson, horizon: 5, unit: 0.1}"], "only the kinds live and cluster have a unit"),
    ],
)
def test_what_cannot_live_is_refused(file, overrides, message):
    """Rounds, dual gradients, a unit of virtual time: rejected, and the error names it."""
    with pytest.raises(InputError, match=message):
        fedsim.run(file, overrides=overrides, folder="out")


@pytest.mark.slow
def test_a_replay_prints_its_own_last_observation(file):
    """The last row is observed on the replayed state: where the recorded one was changed, the two differ."""
    result = fedsim.run(file, overrides=["schedule.horizon=15"], folder="out")
    last = result.summary()["last"]
    table = result.metrics
    table.loc[table.index[-1], ["distance", "gradients"]] = [0.125, 1]
    table.to_parquet(result.folder / "metrics.parquet")
    write_facts(result.folder / "run.json", {**result.facts, **metrics_hash(result.folder)})
    assert replay(result.folder)["last"] == last


def test_a_run_without_a_trace_is_not_replayed(file):
    """Virtual time has no trace, and says so."""
    fedsim.run(file, overrides=["schedule={kind: poisson, horizon: 5}", "engine={}"], folder="out")
    with pytest.raises(InputError, match="not a finished run in real time"):
        replay(file.parent / "out")


@pytest.mark.slow
def test_messages_larger_than_any_buffer_cross_without_waiting_for_each_other():
    """Two ranks that send 32 MB at the same moment, twice, both get all of it, in order."""
    dim = 4_000_000

    def play(job):
        mesh, got = Mesh(job, [1 - job.rank], dim, np.dtype("f8")), []
        for number in (0, 1):
            mesh.send(1 - job.rank, Frame(OFFER, 7, number, job.rank, np.full(dim, 10.0 * number + job.rank)))
        while len(got) < 2:
            got += [frame for _, frame in mesh.arrived(1.0)]
        job.barrier()
        mesh.close()
        return got

    got = in_ranks(2, play)
    for rank in (0, 1):
        assert [(f.kind, f.edge, f.number, f.depth) for f in got[rank]] == [(OFFER, 7, k, 1 - rank) for k in (0, 1)]
        assert all((f.m == 10.0 * f.number + 1 - rank).all() for f in got[rank])


@pytest.mark.parametrize("is_one_host", [True, False])
def test_ranks_on_one_host_listen_on_the_loopback_address(is_one_host, monkeypatch):
    """Only ranks on several hosts ask for all addresses. The test itself always listens on the loopback address."""
    asked, create = [], socket.create_server
    monkeypatch.setattr(socket, "create_server", lambda at, **_: asked.append(at[0]) or create(("127.0.0.1", 0)))
    monkeypatch.setattr(sockets, "_addresses", lambda host: [])
    if not is_one_host:
        monkeypatch.setattr(sockets, "_network", lambda host: str(threading.get_ident()).encode())
    in_ranks(2, lambda transport: sockets.meet(transport, []))
    assert asked == ["127.0.0.1" if is_one_host else ""] * 2


def test_strangers_and_nonsense_are_refused(monkeypatch):
    """A connection without the token is closed; bytes that are no frame end the run."""
    call, strangers = sockets._call, []

    def after_a_stranger(hello, host, port, addresses):
        strangers.append(socket.create_connection(("127.0.0.1", port)))
        strangers[0].sendall(b"x" * len(hello))
        return call(hello, host, port, addresses)

    monkeypatch.setattr(sockets, "_call", after_a_stranger)
    meshes = in_ranks(2, lambda job: Mesh(job, [1 - job.rank], 3, np.dtype("f8")))
    with strangers[0] as stranger:
        assert stranger.recv(1) == b""
    meshes[1]._connections[0].sendall(FRAME.pack(b"?", 0, 0, 0))
    with pytest.raises(RunError, match="not a message of a live run"):
        list(meshes[0].arrived(2.0))
    meshes[1].close()
    with pytest.raises(RunError, match="exited during a run"):
        list(meshes[0].arrived(2.0))
    meshes[0].close()


def test_a_checkpoint_keeps_the_exchanges_and_the_stretch_of_the_unit(file):
    """A resumed run reports the gossip rates of the whole run."""
    prepared = prepared_run(file)
    first, resumed = prepared.runner(), prepared.runner()
    for runner in (first, resumed):
        runner._measure_seconds_per_unit = lambda: (np.array([0.01]), np.array([0.0]))
        runner.start()
    first._now = 2.0
    first._charge(np.arange(7))
    first._stretch_unit_if_behind(n_exchanges=1000, n_planned=3000)
    saved = first.save()
    resumed.load(saved)
    assert resumed.facts() == first.facts()
    assert resumed.facts()["live"]["unit_seconds"] == pytest.approx(0.03)


@pytest.mark.slow
def test_the_trial_stretches_a_unit_that_was_timed_too_short(file):
    """If only a third of its exchanges is completed, the run starts with three times the unit."""
    runner = prepared_run(LIVE | {"algorithm": {"kind": "dadao", "equalise_speeds": True}}).runner()
    runner._measure_seconds_per_unit = lambda: (np.array([1.0]), np.array([0.0]))
    factors = iter([3.0])
    runner._shortfall.stretch = lambda *_: next(factors, 1.0)
    runner.start()
    assert (runner.now, runner.seconds_per_unit) == (0, 3)


@pytest.mark.slow
@needs_mpi
def test_a_sleeping_rank_gets_weights_for_replay_and_resume(file):
    """A rank that is 20 times slower gets the weight 1. The run converges, and keeps its weights in one process."""
    done = launch("mpi", 2, "run", file, "engine.slow={1: 20}", "topology.n=4", "--folder", "out", cwd=file.parent)
    assert done.returncode == 0, done.stderr[-3000:]
    result = fedsim.load("out")
    weights = result.facts["gradient_weights"]
    assert sorted(weights) == [pytest.approx(0.15, abs=0.14)] * 2 + [1.0] * 2
    assert result.facts["live"]["unit_seconds"] >= 2 * 20 * 0.002 / 4
    assert result.last("distance") < 0.1 * result.column("distance")[0]
    assert replay(result.folder)["same"]

    write_facts(result.folder / "run.json", result.facts | {"status": "interrupted"})
    resumed = fedsim.resume("out")
    assert resumed.facts["gradient_weights"] == weights
    assert replay(resumed.folder)["same"]


@pytest.mark.slow
def test_a_live_run_warns_if_its_weights_no_longer_suit(file):
    """If the gradients of some nodes count far more than those of others, the result has a note."""
    runner = prepared_run(file).runner()
    runner.start()
    runner.advance(15)
    runner.advance(40)
    assert not runner.notes()
    runner.set_weights(np.array([1.0, 0.1, 1.0, 1.0, 1.0, 1.0, 1.0]))
    runner.advance(130)
    assert "10 times the progress of others, even with the weights" in runner.notes()[0]
