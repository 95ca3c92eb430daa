"""The sequential one-way delays of rounds and observations under Gloo, and what `check` and a job say about them."""

import threading
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.imitated_gloo import over_gloo
from support.runs import prepared_run

from fedsim.engine.communication import halo
from fedsim.engine.communication.wire import Wire
from fedsim.parallel.local import LocalTransport
from fedsim.results.frames import read_frames
from fedsim.runtime import build, job_advancer, play
from fedsim.runtime.previews.observation_costs import observation_costs
from fedsim.study.check import as_text, describe

pytestmark = pytest.mark.slow

RING, SERVER, COMPLETE = ({"kind": kind, "n": 4} for kind in ("ring", "server", "complete"))
TOP_K = {"kind": "top_k", "ratio": 0.1}
CLUSTER = {"compute": {"gradient_seconds": 0.01}, "links": {"upload": 8, "latency": 0.05}}


def scenario(kind="decentralized_sgd", topology=RING, dim=30, **options):
    return {
        "topology": topology,
        "problem": {"kind": "quadratic", "dim": dim, "shape": "diagonal"},
        "algorithm": {"kind": kind, "eta": 0.01, **options},
        "schedule": {"horizon": 12},
    }


@pytest.fixture
def rank(monkeypatch):
    """Each thread has its own transport here."""
    local = threading.local()
    local.transport = LocalTransport()
    monkeypatch.setattr(build, "_transport", lambda scenario: local.transport)
    monkeypatch.setattr(job_advancer.JobAdvancer, "handling_signals", lambda self: nullcontext())
    return local


def delays_of_round(rank, sections):
    """Return the mean of ten rounds, after the peers have sent each other their first messages."""

    def of_rank(transport):
        rank.transport = transport
        runner = prepared_run(sections | {"schedule": {"horizon": 40}}).runner()
        runner.start()
        clocks = []
        for k in range(1, 41):
            runner.advance_unchecked(k)
            clocks.append(transport.group.clock)
        return clocks

    clocks = np.max(over_gloo(4, of_rank), axis=0)
    return (clocks[-1] - clocks[-11]) / 10


def job(rank, sections, folder):
    """Return the result of a job, and the clock of rank 0 after each observation."""
    clocks = []

    def of_rank(transport):
        rank.transport = transport
        return play.play(prepared_run(sections), folder, progress=lambda *_: clocks.append(transport.group.clock))

    return over_gloo(4, of_rank)[0], clocks


@pytest.mark.parametrize(
    ("sections", "delays"),
    [
        (scenario(), 1),
        (scenario(dim=20_000), 1),
        (scenario("dproxsgt"), 2),
        (scenario("choco_sgd", compress=TOP_K), 1),
        (scenario("cdproxsgt", compress=TOP_K), 2),
        (scenario("allreduce_sgd", SERVER), 1),
        (scenario("allreduce_sgd", SERVER, dim=20_000), 2),
        (scenario("ef21", SERVER, compress=TOP_K), 1),
        (scenario(topology=COMPLETE) | {"mixing": {"kind": "one_peer"}}, 1),
        (scenario(topology=COMPLETE) | {"mixing": {"kind": "matchings"}}, 1),
    ],
)
def test_an_exchange_takes_one_delay(rank, sections, delays):
    """This holds for dense and compressed messages, and for changing partners. A long sum takes two."""
    assert delays_of_round(rank, sections) == delays


@pytest.mark.long
def test_an_exchange_on_poisson_clocks_takes_one_delay(rank):
    """The exchanges of two nodes follow each other. Only the first one waits for a notice."""

    def of_rank(transport):
        rank.transport = transport
        runner = prepared_run(scenario(topology={"kind": "path", "n": 2}) | {"algorithm": {"kind": "dadao"}}).runner()
        runner.start()
        before = transport.group.clock
        of_start = runner.counts.communications
        runner.advance_unchecked(12)
        return transport.group.clock - before, runner.counts.communications - of_start

    delays, exchanges = zip(*over_gloo(2, of_rank), strict=True)
    assert max(delays) == sum(exchanges) + 1 > 4


@pytest.mark.parametrize(
    ("lengths", "delays", "arrive"), [((9, 20, 30), 1, True), ((9, 150, 30), 2, True), ((9, 150, 150), 1, False)]
)
def test_only_uploads_beyond_their_share_take_a_second_delay(lengths, delays, arrive):
    """Each of three ranks has a share of 100 bytes. If all uploads together exceed 300, none is used."""

    def of_rank(transport):
        length = lengths[transport.rank]
        packet = SimpleNamespace(dense=torch.tensor([[length]]), lengths=lambda: np.array([length]))
        packet.encode, packet.decode = lambda row: bytes(length), lambda body: np.array([len(body)])
        for _ in range(2):
            transport.barrier()
            before = transport.group.clock
            uploads = Wire([packet], transport, True).uploads(np.array([transport.rank]), np.ones(1, bool), 300)
        return transport.group.clock - before, uploads and {upload.node: int(upload.row()) for upload in uploads}

    taken, received = zip(*over_gloo(3, of_rank), strict=True)
    assert max(taken) == delays
    assert received == (dict(enumerate(lengths)) if arrive else None,) * 3


def test_a_long_row_does_not_wait_for_its_header(rank, monkeypatch):
    """It only waits for the notice of its receive."""
    monkeypatch.setattr(halo, "LONG_ROW_BYTES", 100)
    monkeypatch.setattr("fedsim.parallel.gloo.MOST_BETWEEN_HOSTS", 100)
    assert delays_of_round(rank, scenario()) == 2


@pytest.mark.parametrize(
    ("sections", "of_round", "of_observation"),
    [
        (scenario(), 1, 3),
        (scenario(dim=20_000), 1, 4),
        (scenario(topology=SERVER) | {"algorithm": {"kind": "fedavg", "lr": 0.01}}, 1, 2),
    ],
)
def test_an_observation_takes_the_delays_that_check_expects(rank, tmp_path, sections, of_round, of_observation):
    """A frame adds none. The digest and the frames are those of one process."""
    result, clocks = job(rank, sections, tmp_path / "job")
    assert set(np.diff(clocks[3:-1])) == {of_round + of_observation}
    assert observation_costs(prepared_run(sections | {"cluster": CLUSTER}))["delays"] == of_observation
    assert result.digest == play.play(prepared_run(sections), tmp_path / "alone").digest
    if sections["topology"] == RING:
        ours, alone = (read_frames(tmp_path / name) for name in ("job", "alone"))
        assert (ours.log_error.tolist(), ours.bytes.tolist()) == (alone.log_error.tolist(), alone.bytes.tolist())


@pytest.mark.parametrize(("every", "has_note"), [(1, True), (20, False)])
def test_a_job_reports_the_share_of_its_observations(rank, monkeypatch, tmp_path, every, has_note):
    """If a delay is a second, a round takes one and an observation three. Above a half, a note names `record.every`."""
    monkeypatch.setattr(job_advancer, "perf_counter", lambda: float(rank.transport.group.clock))
    monkeypatch.setattr(job_advancer, "COMPILATION", SimpleNamespace(seconds=0.0))
    monkeypatch.setattr("fedsim.runtime.shutdown.PIECE_SECONDS", 100)
    result, _ = job(rank, scenario() | {"schedule": {"horizon": 40}, "record": {"every": every}}, tmp_path)
    seconds, share = (result.facts["job"][key] for key in ("seconds", "observation_share"))
    # The first observation needs no meeting, but its counts. First messages and the last checkpoint add a few delays.
    observing = 3 * (40 // every + 1)
    assert observing <= round(share * seconds) <= observing + 2
    assert 40 + observing <= seconds <= 40 + observing + 10
    assert any(note.startswith("record.every") for note in result.facts["notes"]) == has_note


def test_check_adds_the_latency_and_the_bytes_of_an_observation():
    """It takes three delays of 50 ms, and a model of 8 kB for three peers at 1 MB/s."""
    p = prepared_run(scenario(dim=1000) | {"cluster": CLUSTER, "record": {"every": 5}})
    # A round takes 10 ms for its gradient, one delay, and 16 ms for two models.
    assert "adds at least 0.174 s, or 46 % with record.every: 5" in as_text(describe(p, 1e-3, is_baseline=True))


def test_an_observation_waits_for_the_farthest_sites(tmp_path):
    """On a line of three sites, the ends are 70 ms apart, and the link with 0.5 MB/s carries two models of 8 kB."""
    (tmp_path / "links.csv").write_text("from,to,mbit,rtt_ms\nA,B,80,40\nB,C,4,100\n")
    cluster = {"compute": CLUSTER["compute"], "network": {"file": str(tmp_path / "links.csv")}}
    p = prepared_run(scenario(topology={"kind": "path", "n": 3}, dim=1000) | {"cluster": cluster})
    assert observation_costs(p)["seconds"] == pytest.approx(3 * 0.07 + 0.032)
