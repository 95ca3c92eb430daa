"""Nodes with mailboxes on real clocks: no message is lost, mail is bounded, and a replay has the run's digest."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

import pytest
from support import mailbox_methods, node_cases
from support.launching import STARTED, cli, command, launch, needs_mpi, start
from support.mailbox_methods import Flood, NewestFlood, PushPull, Walk
from support.runs import interrupted_run, prepared_run
from support.threads import in_ranks

import fedsim
from fedsim.mail import calls, post
from fedsim.parallel.collectives import reduce_counts
from fedsim.parallel.local import LocalTransport
from fedsim.results.recorder import read_metrics
from fedsim.runtime import build
from fedsim.tools.replay import replay

pytestmark = pytest.mark.slow

RIDGE = {"kind": "ridge", "l2": 1.0, "data": {"kind": "synthetic_regression", "samples": 40, "dim": 10, "seed": 4}}
DIRECTED = {"kind": "exponential", "n": 7, "directed": True}
RING = {"kind": "ring", "n": 6, "order": "given"}
PAIR = {"kind": "path", "n": 2}
SONATA = {"kind": "asy_sonata", "eta": 0.02}
NORMED = """
from torch import nn

def network():
    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Dropout(0.1), nn.Linear(6, 3))
"""
CASES = {
    "asy_sonata": {"algorithm": SONATA, "topology": DIRECTED, "start": {"kind": "normal"}},
    "packets": {"algorithm": {"kind": "methods.py:PushPull", "eta": 0.02, "k": 3}},
    "batch norm": {
        "algorithm": {"kind": "swift", "eta": {"kind": "cosine", "from": 0.1}, "batch": {"size": 8}},
        "problem": {"kind": "module", "model": "normed.py:network", "data": {"kind": "iris", "normalise": "columns"}},
    },
}


def scenario(algorithm, horizon=40, unit=None, **sections):
    schedule = {"kind": "live", "horizon": horizon} | ({"unit": unit} if unit else {})
    usual = {"topology": RING, "problem": RIDGE, "schedule": schedule, "record": {"every": 10}}
    return usual | {"algorithm": algorithm, **sections}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(mailbox_methods.__file__, "methods.py")
    Path("normed.py").write_text(NORMED)
    yield tmp_path
    for job in STARTED:
        job.terminate()
        job.communicate()
    STARTED.clear()


@pytest.fixture
def on_ranks(monkeypatch):
    """Return a function that starts the runners of a scenario in threads, and calls `use(runner, layout)` in each."""
    local = threading.local()
    monkeypatch.setattr(build, "_transport", lambda _: getattr(local, "transport", LocalTransport()))
    monkeypatch.setattr(calls, "seeded", nullcontext)  # Threads share the global generators.

    def run(size, sections, use):
        def of_rank(transport):
            local.transport = transport
            prepared = prepared_run(sections)
            runner = prepared.runner()
            try:
                runner.start()
                result = use(runner, prepared.layout)
                transport.barrier()
                return result
            finally:
                runner.close()

        return in_ranks(size, of_rank)

    return run


@pytest.mark.parametrize("name", CASES)
def test_a_resumed_run_replays(name):
    """The replay has the digest, the counts and the last metrics of the run, which has made progress."""
    interrupted_run(scenario(**CASES[name], checkpoint={"every": 20}), folder="out", at=30)
    result = fedsim.resume("out")
    replayed = replay(result.folder)
    assert replayed["same"]
    assert replayed["last"] == result.summary()["last"]
    assert result.last("loss") < result.metrics["loss"].iloc[0]


@pytest.mark.long
@pytest.mark.parametrize("cluster", [None, {"compute": {"gradient_seconds": 1.0}, "links": {"upload": 1}}])
def test_simulated_nodes_keep_their_own_statistics(cluster):
    """They differ between the nodes, and survive a checkpoint, also in the middle of a call."""
    sections = scenario(**CASES["batch norm"], cluster=cluster, checkpoint={"every": 7.5}) | {
        "schedule": {"horizon": 20}
    }
    whole = fedsim.run(sections, folder="whole")
    interrupted_run(sections, folder="out", at=10)
    assert fedsim.resume("out").digest == whole.digest
    runner = prepared_run(sections).runner()
    runner.start()
    runner.advance(5)
    assert len({row.tobytes() for row in runner.final()["model buffers"]}) == 6


def test_a_walk_has_the_states_and_counts_of_its_simulation(on_ranks):
    """Values of every type arrive unchanged, waiting nodes do not wake, and the end of the walk is noticed."""

    def finish(runner, layout):
        runner.advance(1000)
        return runner.fields_by_node(), reduce_counts(runner.counts.as_dict(), layout), runner.notes()

    ((simulated, simulated_counts, _),) = on_ranks(1, scenario(Walk()) | {"schedule": {"horizon": 1000}}, finish)

    def finish_in_steps(runner, layout):
        while not runner.notes():
            runner.advance(runner.now + 1)
        return finish(runner, layout)

    live, counts, (note,) = on_ranks(3, scenario(Walk(), 1000, unit=0.05), finish_in_steps)[0]
    assert counts == simulated_counts
    assert live["visits"].tolist() == [7, 7, 7, 7, 6, 6]
    assert repr(live["luggage"]) == repr(simulated["luggage"])
    assert "all nodes wait" in note


def test_a_long_packet_is_short_on_the_wire(on_ranks):
    """Its dense form has 80,000 bytes."""
    problem = {"kind": "quadratic", "dim": 10_000, "shape": "diagonal"}

    def bytes_of_messages(runner, layout):
        before = layout.transport.bytes_sent
        runner.advance(20)
        return runner.counts.bytes / runner.counts.messages, layout.transport.bytes_sent - before, runner.counts.bytes

    sections = scenario(PushPull(eta=0.01, k=200), topology=PAIR, problem=problem)
    for of_message, on_wire, counted in on_ranks(2, sections, bytes_of_messages):
        assert of_message == 2 * 200 * (2 + 4)
        assert 0.5 * counted < on_wire < 2 * counted + 2000


def flooded(on_ranks, monkeypatch, sections):
    monkeypatch.setattr(post, "MOST_UNREAD_BYTES", 1 << 20)

    def states(runner, layout):
        runner.advance(1)
        return runner.fields_by_node()

    return on_ranks(2, sections | {"topology": PAIR}, states)[0]


@pytest.mark.long
@pytest.mark.parametrize(("algorithm", "most_letters"), [(Flood(), 20), (NewestFlood(), 1)])
def test_a_very_slow_receiver_has_bounded_mail(on_ranks, monkeypatch, algorithm, most_letters):
    """The sender could make 200 messages during one of its gradients."""
    engine = {"gradient_seconds": 0.002, "slow": {0: 200}}
    fields = flooded(on_ranks, monkeypatch, scenario(algorithm, 1, unit=2.0, engine=engine))
    assert 1 <= fields["fullest_inbox"].max() <= most_letters
    assert fields["n_sent"].max() > 2 * fields["n_sent"].min()


@pytest.mark.long
def test_two_full_ranks_do_not_deadlock(on_ranks, monkeypatch):
    """Both nodes send more at once than the other rank accepts, and still spend their budget before the time is up."""
    fields = flooded(on_ranks, monkeypatch, scenario(Flood(30), 1, unit=60.0, stop={"gradients": 16}))
    assert fields["n_sent"].sum() >= 16 * 30
    assert fields["fullest_inbox"].max() <= 3 * 30


@pytest.mark.parametrize("size", [1, 3])
def test_a_budget_is_exceeded_by_less_than_a_wake_of_each_rank(on_ranks, size):
    """The run ends long before its only observation."""

    def spend(runner, layout):
        runner.advance(100)
        return reduce_counts(runner.counts.as_dict(), layout)["gradients"], runner.reached_limit, runner.now

    ((gradients, limit, now),) = {*on_ranks(size, scenario(SONATA, 100, unit=1.0, stop={"gradients": 150}), spend)}
    assert 150 <= gradients < 150 + size
    assert limit == "gradients"
    assert 0 < now < 50


def test_a_run_that_a_budget_ends_replays():
    """Its last row is at the time of the end."""
    result = fedsim.run(scenario(SONATA, 1000, stop={"gradients": 150}), folder="out")
    assert result.last("gradients") == 150
    assert replay(result.folder)["last"] == result.summary()["last"]


@dataclass(frozen=True)
class Slowing(PushPull):
    def wake(self, s, node, f, rng):
        time.sleep(0.03 * (node.time > 1))
        return super().wake(s, node, f, rng)


@pytest.mark.parametrize("unit", [None, 0.01])
def test_the_unit_follows_the_speed_unless_it_is_given(unit):
    """The trial has seen far faster wakes than the run."""
    result = fedsim.run(scenario(Slowing(eta=0.01), 30, unit, topology=PAIR, record={"every": 1}), folder="out")
    seconds = result.facts["live"]["unit_seconds"]
    assert seconds == unit if unit else seconds > 0.02


@dataclass(frozen=True)
class Unstable(PushPull):
    """Node 0 falls silent, and node 1 overflows in its 60th wake after that."""

    def wake(self, s, node, f, rng):
        f.gradient(s.told)
        s.x = s.x + (node.number == 1) * (1 + s.x * 2.0 ** (1024 / 59.5))
        return s


def test_a_divergence_names_the_longest_delay():
    """The advice makes gradients longer."""
    with pytest.raises(fedsim.Diverged, match=r"woke 6\d times between two messages.*Set engine.gradient_seconds="):
        fedsim.run(scenario(Unstable(eta=0.01), 1000, topology=PAIR, record={"every": 1000}), folder="out")
    facts = fedsim.load("out").facts
    assert 60 <= facts["live"]["longest_delay"] <= 62
    assert facts["advice"]["engine.gradient_seconds"] > 10 * facts["live"]["gradient_seconds"]


def test_check_describes_wakes_and_messages(here):
    """Each third of a ring sends one message to each of the others."""
    Path("s.yaml").write_text(json.dumps(scenario(SONATA)))
    text = cli("check", "s.yaml", "--ranks", 3, cwd=here).stdout
    assert re.search(r"messages per wake of each node\n(.* 2 .* 2 +2\n){3}.*50 % of a process's messages", text)
    assert "per round" not in text


def wait_for_rows(job, n_rows):
    deadline = time.monotonic() + 120
    while not Path("out/metrics.arrows").exists() or len(read_metrics(Path("out"))) < n_rows:
        assert job.poll() is None, job.communicate()[1][-3000:]
        assert time.monotonic() < deadline
        time.sleep(0.02)


def processes_of_nodes():
    return [int(Path(f"node-{i}").read_text()) for i in range(7)]


@needs_mpi
def test_a_method_that_needs_every_message_survives_a_kill_and_a_signal(here, monkeypatch):
    """Three ranks of MPI begin, two of torchrun continue, and one replay covers all parts."""
    monkeypatch.setenv("LEAVES_PROCESS_NUMBER", "1")
    sections = scenario({"kind": "methods.py:PushPull", "eta": 0.02}, 3000, topology=DIRECTED, stop={"distance": 1e-14})
    sections |= {"checkpoint": {"every": 15}, "engine": {"gradient_seconds": 0.003}}
    Path("s.yaml").write_text(json.dumps(sections))
    job = start("mpi", 3, "run", "s.yaml", "--folder", "out", cwd=here)
    wait_for_rows(job, 4)
    processes = processes_of_nodes()
    assert sorted(map(processes.count, {*processes})) == [2, 2, 3]
    os.kill(processes[6], signal.SIGKILL)
    assert re.search(r"rank \d.* (exited|killed|cannot be reached)", job.communicate(timeout=60)[1])
    assert job.returncode

    job = start("mpi", 2, "resume", "out", cwd=here)
    wait_for_rows(job, len(fedsim.load("out").metrics) + 2)
    os.kill(processes_of_nodes()[0], signal.SIGTERM)
    assert "a checkpoint was saved" in job.communicate(timeout=60)[1]
    assert fedsim.load("out").last("distance") > 1e-10

    done = launch("torch", 2, "resume", "out", "--no-plot", cwd=here)
    assert done.returncode == 0, done.stderr[-3000:]
    result = fedsim.load("out")
    assert result.last("distance") <= 1e-14
    assert result.facts["live"]["ranks"] == 2
    assert result.facts["wire_bytes"] > 0
    assert result.last("bytes") == 2 * 10 * 8 * result.last("messages")
    assert replay(result.folder)["same"]


@pytest.mark.long
@needs_mpi
def test_a_stuck_rank_ends_the_job_by_name(here):
    """Its second thread still receives, which is no progress."""
    algorithm = {"kind": "methods.py:PushPull", "eta": 0.02, "hanging_node": 5}
    Path("s.yaml").write_text(json.dumps(scenario(algorithm, 60, unit=0.01, engine={"timeout": 5})))
    done = launch("mpi", 2, "run", "s.yaml", "--folder", "out", cwd=here)
    assert done.returncode
    assert re.search("rank 1 .*(stuck|no progress)", fedsim.load("out").facts["error"])


ON_OWN_DISK = """
import json, os
import fedsim

sections = json.loads(open("s.yaml").read())
os.chdir(f"host{os.environ['OMPI_COMM_WORLD_RANK']}")
fedsim.run(sections, folder="../out")
"""


@pytest.mark.long
@needs_mpi
def test_each_rank_only_needs_the_files_of_its_nodes(here):
    """The replay runs on the first host, after it has got the other files."""
    node_cases.write(here / "host0", range(3))
    node_cases.write(here / "host1", range(3, 5))
    problem = {"kind": "logistic", "l2": 0.1, "data": node_cases.TABLE}
    Path("s.yaml").write_text(json.dumps(scenario(SONATA, topology=node_cases.RING, problem=problem)))
    Path("job.py").write_text(ON_OWN_DISK)
    done = subprocess.run(command("mpi", 2, "job.py"), capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr[-3000:]
    node_cases.write(here / "host0", range(3, 5))
    assert replay(here / "out")["same"]


def can_create_hosts():
    has_tools = all(map(shutil.which, ("ip", "tc", "nsenter", "unshare"))) and os.access("/dev/net/tun", os.W_OK)
    return has_tools and not subprocess.run(["unshare", "--net", "--uts", "true"], capture_output=True).returncode


ON_HOSTS = """
from pathlib import Path
from benchmarks.distant_hosts import DistantHosts

hosts = DistantHosts(3, latency=0.03, sysctls=[])
hosts.limit_uploads(8)
hosts.run("-m fedsim run s.yaml --folder out --no-plot --no-progress".split(), "gloo", Path())
"""


@pytest.mark.long
def test_distant_hosts_take_at_most_twice_the_predicted_time(here):
    """The links limit the speed: a node sends twice as many messages as they can carry."""
    if not can_create_hosts():
        pytest.skip("virtual hosts need Linux, root and iproute2")
    common = {
        "topology": {"kind": "ring", "n": 3},
        "problem": {"kind": "quadratic", "dim": 10_000, "shape": "diagonal", "mu": 0.5, "L": 1.0},
        "algorithm": {"kind": "asy_sonata", "eta": 0.4},
    }
    target = 40.0  # a hundredth of the start
    cluster = {"compute": {"gradient_seconds": 0.16}, "links": {"upload": 8, "latency": 0.03}}
    predicted = fedsim.run(
        **common, cluster=cluster, schedule={"horizon": 200}, stop={"distance": target}, folder="sim"
    )
    assert predicted.last("distance") <= target
    horizon = 1.6 * predicted.last("time")
    live = {
        "schedule": {"kind": "live", "horizon": horizon, "unit": 0.16},
        "record": {"every": horizon, "metrics": ["distance"]},
        "engine": {"frames": False, "gradient_seconds": 0.16},
    }
    Path("s.yaml").write_text(json.dumps(common | live))
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    done = subprocess.run(
        [sys.executable, "-c", ON_HOSTS], env=environment, capture_output=True, text=True, timeout=280
    )
    assert done.returncode == 0, done.stderr[-3000:]
    result = fedsim.load("out")
    assert result.last("distance") <= target
    assert result.last("wall_seconds") <= 2 * predicted.last("cluster_seconds")
    assert result.last("messages") < 1.5 * result.last("gradients")
    assert replay(result.folder)["same"]
