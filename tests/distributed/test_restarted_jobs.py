"""Real launchers restart jobs whose ranks were killed."""

import json
import os
import random
import subprocess
import sys
from pathlib import Path

import networkx as nx
import pytest
from support.launching import command, needs_mpi

import fedsim

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="the ranks are forks")]

PLAIN = {
    "name": "s",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic"},
    "algorithm": {"kind": "nids", "eta": 0.01},
    "schedule": {"horizon": 30},
    "record": {"every": 1},
    "checkpoint": {"every": 4},
}
PRIVATE = PLAIN | {
    "topology": {"kind": "server", "n": 4},
    "problem": {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "rows"}},
    "algorithm": {"kind": "dp_gd", "eta": 0.5, "clip_grad": 1.0},
    "privacy": {"epsilon": 1.0, "delta": 1e-5, "secure_noise": True},
}
LIVE = PLAIN | {"algorithm": {"kind": "dadao"}, "schedule": {"kind": "live", "horizon": 12}}
# Each start has a rank that is killed in its n-th round, or in its n-th checkpoint. Rank 0 then has written the state,
# but not the manifest. The other rank has not yet sent its rows.
KILLER = """
import json, os, pathlib
from fedsim.engine.rounds.run import Rounds
from fedsim.results.folder import RunFolder

def arm(number, rank):
    plan = json.loads(pathlib.Path("plan.json").read_text())
    if number >= len(plan) or plan[number][0] != rank:
        return
    _, moment, n_left = plan[number]
    in_checkpoint = (Rounds, "save") if rank else (RunFolder, "write_manifest")
    owner, name = (Rounds, "_play_round") if moment == "round" else in_checkpoint
    original = getattr(owner, name)

    def deadly(*arguments, **options):
        nonlocal n_left
        n_left -= 1
        if not n_left:
            pathlib.Path(f"killed-{number}").touch()
            os.kill(os.getpid(), 9)
        return original(*arguments, **options)

    setattr(owner, name, deadly)
"""
ARMED = """
import os, killer
killer.arm(int(os.environ["TORCHELASTIC_RESTART_COUNT"]), int(os.environ["RANK"]))
"""
COMMAND = "from fedsim.cli.main import main\nmain()"
SCRIPT = """
import fedsim, networkx
for graph in (networkx.cycle_graph(4), networkx.path_graph(4)):
    fedsim.run("s.yaml", topology=graph)
"""


def torchrun(n_restarts, *arguments):
    line = command("torch", 2, "--local-addr", "127.0.0.1", "--max-restarts", n_restarts, "--monitor-interval", 0.05)
    done = subprocess.run([*line, *arguments], capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr[-4000:]
    return done.stderr


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("killer.py").write_text(KILLER)


def killed_job(scenario, program, seed, n_kills):
    """Run a program under torchrun, with kills that include each rank in a round and in a checkpoint."""
    chance = random.Random(seed + int(os.environ.get("FEDSIM_KILL_SEED", 0)))
    kinds = [(rank, moment) for rank in (0, 1) for moment in ("round", "checkpoint")]
    chance.shuffle(kinds)
    plan = [(rank, moment, chance.randint(1, 7 if moment == "round" else 2)) for rank, moment in kinds[:n_kills]]
    if program == SCRIPT:  # This kill comes after the first call has finished.
        plan.insert(1, (chance.randint(0, 1), "round", 31))
    Path("plan.json").write_text(json.dumps(plan))
    Path("s.yaml").write_text(json.dumps(scenario))
    Path("job.py").write_text(ARMED + program)
    torchrun(len(plan), "job.py", "run", "s.yaml", "--no-plot")
    assert len(list(Path().glob("killed-*"))) == len(plan)
    return [fedsim.load(folder) for folder in sorted(Path("runs").iterdir())]


def test_a_plain_run_survives_random_kills():
    """It has one folder, and the digest of an uninterrupted run in one process."""
    (result,) = killed_job(PLAIN, COMMAND, seed=1, n_kills=4)
    assert result.digest == fedsim.run(PLAIN, folder="plain").digest


def test_a_private_run_survives_random_kills_on_one_budget():
    """Its ledger has the 30 releases of the budget, and a note names the lost rounds."""
    (result,) = killed_job(PRIVATE, COMMAND, seed=2, n_kills=3)
    assert result.status == "finished"
    assert len((result.folder / "ledger.jsonl").read_text().splitlines()) == 1 + 30
    assert result.facts["privacy"]["epsilon"] == pytest.approx(1.0, rel=1e-3)
    assert any("lost the rounds" in note for note in result.facts["notes"])


def test_a_script_with_two_calls_survives_random_kills():
    """Each call has one folder, with the digest of an uninterrupted run."""
    results = killed_job(PLAIN, SCRIPT, seed=3, n_kills=2)
    graphs = [nx.cycle_graph(4), nx.path_graph(4)]
    plain = [fedsim.run(PLAIN, topology=graph, folder=f"plain-{k}") for k, graph in enumerate(graphs)]
    assert [result.digest for result in results] == [result.digest for result in plain]


CONNECTING = """
import os, pathlib, time, torch
from fedsim.parallel.torchrun import TorchTransport

number, rank = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), int(os.environ["RANK"])
time.sleep(0.2 * (rank == number % 2))
transport = TorchTransport(60.0)
# Gloo stands in for NCCL, which finds its peers through the same store.
new_group = transport._dist.new_group
transport._dist.new_group = lambda backend, timeout: new_group(backend="gloo", timeout=timeout)
torch.Tensor.to = lambda tensor, device: tensor
assert transport.links("cuda", alone=True).all_reduce(torch.ones(1)).item() == 2
pathlib.Path(f"connected-{number}-{rank}").touch()
transport.barrier()
os._exit(int(number < int(os.environ["TORCHELASTIC_MAX_RESTARTS"])))
"""


@pytest.mark.parametrize("n_restarts", [2, pytest.param(20, marks=pytest.mark.long)])
def test_restarted_ranks_connect(n_restarts):
    """So does the group for GPUs, whichever rank comes late."""
    Path("job.py").write_text(CONNECTING)
    torchrun(n_restarts, "job.py")
    assert len(list(Path().glob("connected-*"))) == 2 * (n_restarts + 1)


def test_a_group_that_does_not_connect_ends_the_job():
    """One rank never joins it, and its own timeout is a year."""
    Path("job.py").write_text(
        "import os, time\n"
        "from fedsim.parallel import torchrun\n"
        "transport = torchrun.TorchTransport(60.0)\n"
        "torchrun.LONG_CONNECTION_SECONDS = 0.5\n"
        "new_group = transport._dist.new_group\n"
        "def stalling(backend, timeout):\n"
        "    time.sleep(1000 * transport.rank)\n"
        "    return new_group(backend='gloo', timeout=timeout)\n"
        "transport._dist.new_group = stalling\n"
        "transport.links('cuda', alone=True)\n"
    )
    done = subprocess.run(command("torch", 2, "job.py"), capture_output=True, text=True, timeout=200)
    assert done.returncode
    assert "have not connected by NCCL within 0.5 s" in done.stderr


@needs_mpi
def test_a_named_job_continues_with_another_number_of_ranks():
    """A study is killed under mpirun, and ends in one process."""
    study = PLAIN | {"seeds": 2}
    Path("s.yaml").write_text(json.dumps(study))
    Path("plan.json").write_text(json.dumps([(1, "round", 40)]))
    Path("job.py").write_text(
        f"import os, killer\nkiller.arm(0, int(os.environ.get('OMPI_COMM_WORLD_RANK', 0)))\n{COMMAND}"
    )
    for kind, size, fails in [("mpi", 2, True), ("local", 1, False)]:
        line = command(kind, size, "job.py", "run", "s.yaml", "--no-plot")
        done = subprocess.run(line, env=os.environ | {"FEDSIM_JOB": "a"}, capture_output=True, text=True, timeout=200)
        assert bool(done.returncode) == fails, done.stderr
    assert [path.name for path in Path("runs").iterdir()] == ["s"]
    assert fedsim.load("runs/s").digest == fedsim.run(study, folder="plain").digest


@pytest.mark.long
def test_a_live_run_says_that_it_is_not_resumed_exactly():
    """It continues from its checkpoint, in its folder."""
    Path("s.yaml").write_text(json.dumps(LIVE))
    Path("job.py").write_text(
        "import fedsim, os\n"
        "def kill(run, now, *_):\n"
        "    if now >= 6 and os.environ['TORCHELASTIC_RESTART_COUNT'] == '0':\n"
        "        os.kill(os.getpid(), 9)\n"
        "fedsim.run('s.yaml', progress=kill)\n"
    )
    assert "A live run cannot be resumed exactly" in torchrun(1, "job.py")
    assert [fedsim.load(path).status for path in Path("runs").iterdir()] == ["finished"]


OWN_RECORDS = """
import sys, torch, fedsim
from mpi4py import MPI

rank, change = MPI.COMM_WORLD.rank, sys.argv[1]
torch.manual_seed(0)
own = torch.randn(20, 4, generator=torch.Generator().manual_seed(rank))
own[0] += change == "record" and rank == 1
weight = 1.0 + (change == "loss" and rank == 1)

def clients(node):
    return own, torch.arange(20) % 2

def loss(outputs, labels):
    return weight * torch.nn.functional.cross_entropy(outputs, labels, reduction="none")

def kill(run, now, horizon, row):
    if change == "none" and now == 6:
        import os
        os.kill(os.getpid(), 9)

fedsim.run(
    topology={"kind": "server", "n": 2}, problem=fedsim.Network(torch.nn.Linear(4, 2), clients=clients, loss=loss),
    algorithm={"kind": "dp_gd", "eta": 0.1, "clip_grad": 1.0}, privacy={"epsilon": 3, "delta": 1e-5, "trust": "local"},
    schedule={"horizon": 30}, record={"every": 1}, checkpoint={"every": 4}, folder="out", progress=kill,
    requeued=sys.argv[2] == "requeued",
)
"""


@needs_mpi
@pytest.mark.parametrize("job", ["named", "requeued"])
def test_the_records_and_objects_of_every_rank_count(tmp_path, job):
    """Another record or loss on rank 1 is an error. The unchanged job continues, and the lost rounds count."""
    (tmp_path / "job.py").write_text(OWN_RECORDS)
    environment = os.environ | ({"FEDSIM_JOB": "pod"} if job == "named" else {})
    _, record, loss, same = (
        subprocess.run(
            command("mpi", 2, "job.py", change, job), cwd=tmp_path, env=environment, capture_output=True, text=True
        )
        for change in ("none", "record", "loss", "same")
    )
    assert "differs in the records" in record.stderr
    assert "the losses or gradients" in loss.stderr
    assert same.returncode == 0, same.stderr
    facts = fedsim.load(tmp_path / "out").facts
    assert (facts["privacy"]["releases"], fedsim.load(tmp_path / "out").last("round")) == (30, 28)
