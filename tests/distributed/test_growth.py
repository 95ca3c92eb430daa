"""What one rank sends in the phases of a run, in jobs of 4, 64 and 1,000 ranks."""

import json
from types import SimpleNamespace

import numpy as np
import pytest
from support.launching import run_helper
from support.node_cases import outcome
from support.runs import prepared_run
from support.threads import in_ranks

import fedsim
from fedsim.columns import Counts
from fedsim.engine import sums
from fedsim.engine.runner import Unchecked
from fedsim.errors import Diverged
from fedsim.parallel.layout import Layout
from fedsim.parallel.transport import COLLECTIVE, PLAIN, Transport
from fedsim.runtime import build
from fedsim.runtime.job_advancer import JobAdvancer
from fedsim.runtime.observing.framing import Framer
from fedsim.runtime.observing.gauge import Gauge, observer_of
from fedsim.runtime.previews.rank_costs import costs_by_rank, notes_on_waiting, rank_cost_lines
from fedsim.runtime.previews.state_memory import models_size
from fedsim.topology.topology import Topology

DIM = 10_000
MODEL_BYTES = 8 * DIM
SCENARIO = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3, "shape": "diagonal"},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.01},
    "schedule": {"horizon": 10},
}


class Counting(Transport):
    """Rank 1 of a job whose other ranks send the same bytes as this one."""

    kind = "mpi"

    def __init__(self, size):
        self.rank, self.size = 1, size
        self.n_collectives = self.bytes_received = 0
        self.peers = set()

    def start(self, sends, receives, channel=PLAIN):
        self.n_collectives += channel == COLLECTIVE
        self.bytes_sent += sum(message.nbytes for message in sends.values())
        self.bytes_received += sum(message.nbytes for message in receives.values())
        self.peers |= {*sends, *receives}
        by_length = {len(message): message for message in sends.values()}
        for message in receives.values():
            message[:] = by_length.get(len(message), 0)
        return lambda: None

    def start_any(self, sends, sources, channel=PLAIN):
        receives = {peer: np.empty_like(sends[peer]) for peer in sources}
        self.start(sends, receives, channel)
        return lambda: receives

    def broadcast(self, buffer):
        self.n_collectives += 1
        return buffer


def started(monkeypatch, size, **sections):
    transport = Counting(size)
    monkeypatch.setattr(build, "_transport", lambda scenario: transport)
    p = prepared_run(SCENARIO | sections)
    runner = p.runner()
    runner.start()
    return p, runner, transport


def observed(p, runner, transport, folder):
    """Return the bytes of a round, and the bytes and the collectives of an observation with its meeting and frame."""
    gauge = Gauge(p, runner, observer_of(p))
    framer = Framer(p, gauge.observer, runner, folder, 0, None)
    gauge.with_sums = framer.collecting
    advancer = JobAdvancer(p, runner, folder, 0.0, lambda: False)
    before = transport.bytes_sent
    runner.advance_unchecked(1)
    of_round = transport.bytes_sent - before

    before, transport.n_collectives = transport.bytes_sent + of_round, 0
    advancer.advance(2)
    observation = gauge.observe(2, advancer.seconds, totals=advancer.totals)
    if framer.is_active:
        framer.take(observation)
    return of_round, transport.bytes_sent - before, transport.n_collectives


@pytest.mark.slow
@pytest.mark.parametrize("size", [4, 64, 1000])
@pytest.mark.parametrize("kind", ["decentralized_sgd", "allreduce_sgd"])
def test_a_round_and_an_observation_send_two_models_each(monkeypatch, tmp_path, size, kind):
    """Only about 200 bytes for each other rank are added: those of counts, flags and scalar sums."""
    sections = {"topology": {"kind": "ring", "n": size}, "algorithm": {"kind": kind, "eta": 0.01}}
    sections["problem"] = SCENARIO["problem"] | {"dim": DIM}
    of_round, of_observation, _ = observed(*started(monkeypatch, size, **sections), tmp_path)
    assert 1.49 * MODEL_BYTES < of_round < 2.01 * MODEL_BYTES
    assert 0 < of_observation < 2 * MODEL_BYTES + 250 * size


HELD_OUT = {"kind": "logistic", "data": {"kind": "breast_cancer"}, "partition": {"kind": "iid", "held_out": 0.2}}


@pytest.mark.slow
@pytest.mark.parametrize(
    "sections",
    [
        {},
        {"problem": HELD_OUT},
        {"algorithm": {"kind": "choco_sgd", "eta": 0.01, "compress": {"kind": "top_k", "k": 1}}},
    ],
)
def test_an_observation_takes_three_collectives(monkeypatch, tmp_path, sections):
    """They carry the flags and counts, the mean model, and the sums and scores of the nodes."""
    assert observed(*started(monkeypatch, 4, **sections), tmp_path)[2] == 3


@pytest.mark.parametrize(("size", "steps", "most_peers"), [(16, 1, 15), (64, 2, 33), (1000, 3, 66)])
def test_a_gather_has_the_bytes_of_a_ring_in_few_steps(size, steps, most_peers):
    """Each step reaches 16 times as many ranks."""
    transport = Counting(size)
    transport.gather_alike(np.zeros(5))
    assert transport.bytes_sent == transport.bytes_received == 40 * (size - 1)
    assert transport.n_collectives == steps
    assert len(transport.peers) <= most_peers


def test_only_rank_0_receives_what_it_writes():
    assert in_ranks(3, lambda transport: transport.gather_on_root("x" * transport.rank)) == [
        ["", "x", "xx"],
        None,
        None,
    ]
    transport = Counting(64)
    transport.gather_on_root(np.zeros(1000))
    assert (transport.peers, transport.bytes_received) == ({0}, 0)


@pytest.mark.parametrize(("n", "size", "width"), [(7, 7, 3), (11, 4, 2), (11, 3, 50)])
@pytest.mark.parametrize("most_gathered", [0, 1 << 30])
def test_sums_have_the_bits_of_one_process_in_both_ways(monkeypatch, n, size, width, most_gathered):
    """This also holds if there are fewer columns than ranks."""
    monkeypatch.setattr(sums, "GATHERED", most_gathered)
    values = np.random.default_rng(0).normal(size=(n, width)).astype(np.float32)
    level = list(values)
    while len(level) > 1:
        level = [sum(level[k : k + 2]) for k in range(0, len(level), 2)]

    def of_rank(transport):
        layout = Layout(Topology.server(n), transport=transport)
        own = values[layout.lo : layout.hi]
        (first,), (column,) = sums.totals_and_columns([own[:, :1]], [own[:, 1:2].astype(float)], layout)
        return sums.total_of_array(own, layout).tolist(), first.tolist(), column[:, 0].tolist()

    assert in_ranks(size, of_rank) == [(level[0].tolist(), level[0][:1].tolist(), values[:, 1].tolist())] * size


RARE = {"record": {"every": 5}}
COMPUTE = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 100}}


@pytest.mark.parametrize(
    ("sections", "key"),
    [
        ({}, None),
        ({"stop": {"loss": 0.1}}, "record.every"),
        (RARE | {"checkpoint": {"every": 1}}, "checkpoint.every"),
        (RARE | {"stop": {"bytes": 1e6}}, "stop.bytes"),
        (RARE | {"cluster": COMPUTE, "stop": {"cluster_seconds": 5}}, "stop.cluster_seconds"),
        (RARE | {"cluster": COMPUTE | {"offline": 0.1}}, "cluster.offline"),
        (RARE | {"algorithm": {"kind": "dadao"}, "stop": {"gradients": 50}}, "stop.gradients"),
        (RARE | {"cluster": COMPUTE, "stop": {"seconds": 5, "loss": 0.1}}, None),
        ({"topology": {"kind": "server", "n": 4}, "algorithm": {"kind": "allreduce_sgd", "eta": 0.01}}, None),
    ],
)
def test_check_names_the_setting_for_which_all_ranks_wait(sections, key):
    p = prepared_run(SCENARIO | sections)
    assert [note.partition(":")[0] for note in notes_on_waiting(p)] == ([key] if key else [])
    assert ("wait for each other" in rank_cost_lines(costs_by_rank(p, 4, models_size(p)))[-1]) == bool(key)


@pytest.mark.parametrize(("n", "gossip", "has_note"), [(25, "auto", False), (26, "auto", True), (26, 2, False)])
def test_fzoos_has_a_note_on_over_a_hundred_exchanges_in_a_round(n, gossip, has_note):
    """A round mixes twice, and the gap of a ring is `(2 - 2 cos(2 pi / n)) / 3`. That gives 96 and 104 exchanges."""
    sections = {"topology": {"kind": "ring", "n": n}, "problem": {"kind": "synthetic_quadratic", "dim": 2}}
    p = prepared_run(SCENARIO | sections | {"algorithm": {"kind": "fzoos_gossip", "gossip": gossip}})
    assert any("algorithm.gossip: auto is" in note for note in p.algorithm.notes(p.setting)) == has_note


def test_a_meeting_only_completes_the_rows_before_a_divergence(monkeypatch, tmp_path):
    """The ranks pass four observations, and then learn that the third round has diverged."""

    def refuse():
        raise Diverged("not finite")

    def advance_unchecked(end):
        runner.now = end
        runner.counts.gradients += 5
        return Unchecked(end >= 3, refuse)

    monkeypatch.setattr(build, "_transport", lambda scenario: Counting(2))
    p = prepared_run(SCENARIO)
    runner = SimpleNamespace(now=0, counts=Counts(), checksum=0, advance_unchecked=advance_unchecked, start_seconds=0)
    runner.seconds_per_unit = runner.reached_limit = runner.reason = None
    advancer = JobAdvancer(p, runner, tmp_path, 0.0, lambda: False)
    # No rank calls a meeting in time.
    run_piece = advancer._run_piece
    monkeypatch.setattr(advancer, "_run_piece", lambda end: run_piece(end) and False)
    for until in range(1, 5):
        advancer.advance(until, meets=False)
    with pytest.raises(Diverged):
        advancer.advance(5)
    assert [row["gradients"] for row in advancer.passed] == [10, 20]


FIVE_METHODS = ["dadao", "cdproxsgt", "fzoos", "diff2", "balancing"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("size", "cases"),
    [
        (8, [*FIVE_METHODS, "ridge"]),
        *(pytest.param(64, [case], marks=pytest.mark.long) for case in [*FIVE_METHODS, "logistic", "ridge"]),
    ],
)
def test_no_phase_of_a_run_grows_beyond_short_messages(tmp_path, size, cases):
    """The job has the results of one process. A further Hessian for each rank would have 80 kB."""
    few, many = json.loads(run_helper("local", 1, "imitated_job", tmp_path, f"4,{size}", *cases)).values()
    for case in cases:
        assert outcome(fedsim.load(tmp_path / f"{case}-{size}")) == outcome(fedsim.load(tmp_path / f"{case}-alone"))
        small, large = few[case], many[case]
        for direction in ("sent", "received"):
            assert large["start"][direction] < 1.5 * small["start"][direction] + 8000 * size, case
        if case != "dadao":  # Its rates depend on the graph.
            assert large["rounds"] == small["rounds"], case
        # Short rows go to every rank: the models of each group, and the extreme biases of each observation.
        n_gathers = 11 if case == "balancing" else 2
        assert large["observations"]["sent"] < n_gathers * sums.GATHERED + 2000 * size, case
        assert large["end"]["sent"] < small["end"]["sent"] + 4000 * size, case
        # Beyond 16 ranks, a gather of objects takes four steps.
        for phase in ("start", "observations", "end"):
            assert large[phase]["waits"] <= (4 if size > 16 else 1.2) * small[phase]["waits"], (case, phase)
