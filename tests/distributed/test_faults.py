"""What becomes of a job when a rank fails: it ends in time, by name, with what was observed on disk, and resumes."""

import json
import os
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest
from support.launching import STARTED, command, launch, needs_mpi, start, with_horizon

import fedsim
from fedsim.results.recorder import read_metrics

OWN = """
import os
import time
from dataclasses import dataclass
from pathlib import Path

from fedsim import Mix, Rows, SyncAlgorithm


@dataclass
class State:
    x: Rows


@dataclass(frozen=True)
class Slow(SyncAlgorithm):
    nap: float = 0.01
    fails: int = -1
    hangs: int = -1

    async def start(self, x0, f, rng):
        rank = os.environ.get("OMPI_COMM_WORLD_RANK", os.environ.get("RANK", "0"))
        Path(f"rank-{rank}").write_text(str(os.getpid()))
        return State(x0)

    async def round(self, s, k, f, rng):
        # Trials before the run have more nodes. The faults belong to the run itself.
        if f.n == 3:
            time.sleep(self.nap)
            if k == self.fails and 2 in f.nodes:
                raise ValueError("boom")
            if k == self.hangs and 2 in f.nodes:
                time.sleep(100)
        return State(await Mix(s.x + 0.01 * rng.normal("noise", s.x.shape[1])))
"""
SLOW = {
    "name": "slow",
    "topology": {"kind": "ring", "n": 3, "order": "given"},
    "problem": {"kind": "quadratic", "dim": 4},
    "algorithm": {"kind": "own.py:Slow"},
    "schedule": {"horizon": 300},
    "record": {"every": 1, "metrics": ["consensus"]},
    "engine": {"timeout": 3, "block": 3},
}
HANGING = "algorithm.hangs=30", "schedule.horizon=40"


@pytest.fixture
def here(tmp_path, monkeypatch):
    """A folder with the scenario, in which jobs are started."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.py").write_text(OWN)
    (tmp_path / "s.yaml").write_text(json.dumps(SLOW))
    return tmp_path


def under_way(folder: Path, rank: int, rows: int = 5) -> int:
    """Wait until some rounds are recorded; return the process of a rank."""
    observed(folder, rows)
    return int((folder.parent / f"rank-{rank}").read_text())


def observed(folder: Path, rows: int) -> None:
    """Wait until so many rows are on disk."""
    for _ in range(1200):
        if (folder / "metrics.arrows").exists() and len(read_metrics(folder)) >= rows:
            return
        time.sleep(0.05)
    raise AssertionError("the job never started")


@pytest.fixture(autouse=True)
def nothing_left():
    """End what a failed test left running."""
    yield
    for process in STARTED:
        if process.poll() is None:
            process.kill()
        process.communicate()
    STARTED.clear()


def ended(process: subprocess.Popen, folder: Path, within: float) -> str:
    """Return what the job said; it must end in time, with an error code, and leave no process."""
    clock = time.monotonic()
    _, said = process.communicate(timeout=within + 20)
    assert time.monotonic() - clock < within
    assert process.returncode != 0
    for rank in range(3):
        pid = int((folder.parent / f"rank-{rank}").read_text())
        for _ in range(100):
            if not alive(pid):
                break
            time.sleep(0.1)
        assert not alive(pid)
    assert len(fedsim.load(folder).metrics) >= 5
    return said


def alive(pid: int) -> bool:
    """Whether a process runs (a zombie does not)."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


slow = pytest.mark.slow
with_torch = pytest.param("torch", marks=[slow, pytest.mark.long])
kinds = pytest.mark.parametrize("kind", [pytest.param("mpi", marks=needs_mpi), with_torch])


@pytest.mark.slow
@kinds
def test_a_rank_that_raises_ends_the_job_by_name(here, kind):
    """The message names rank, error and line, the result says failed and why, what was observed is on disk."""
    done = launch(kind, 3, "run", "s.yaml", "algorithm.fails=20", "--folder", "out", "--json", cwd=here)
    assert done.returncode not in (0, 2)
    assert re.search(r"rank 2 of 3: ValueError: boom \(.*\.py, line \d+\)", done.stderr)
    result = fedsim.load(here / "out")
    assert result.status == "failed"
    assert "boom" in result.facts["error"]
    assert len(result.metrics) >= 20


@slow
@pytest.mark.parametrize(
    ("kind", "rank"),
    [pytest.param("mpi", 0, marks=needs_mpi), ("torch", 0), pytest.param("torch", 1, marks=pytest.mark.long)],
)
def test_a_killed_rank_ends_the_job(here, kind, rank):
    """SIGKILL: within seconds the whole job is gone, nothing is half-written, and the result names the rank."""
    process = start(kind, 3, "run", "s.yaml", "schedule.horizon=100000", "--folder", "out", "--json", cwd=here)
    os.kill(under_way(here / "out", rank), signal.SIGKILL)
    ended(process, here / "out", 15)
    if kind == "torch":  # mpirun gives the others a second to write it, which a busy machine may not keep
        assert f"rank {rank} has exited" in fedsim.load(here / "out").facts["error"]


@slow
@needs_mpi
def test_a_run_that_diverges_on_several_ranks_is_called_so(here):
    """All ranks find it and leave together: none is blamed, and the result says that it diverged."""
    changes = ("algorithm.kind=decentralized_sgd", "algorithm.eta=1000.0")
    done = launch("mpi", 3, "run", "s.yaml", *changes, "--folder", "out", "--json", cwd=here)
    assert done.returncode == 1
    assert "rank" not in fedsim.load(here / "out").facts["error"]
    assert fedsim.load(here / "out").runs[0].outcome == "diverged"


FRAGILE = """

@dataclass(frozen=True)
class Fragile(Slow):
    async def round(self, s, k, f, rng):
        if not s.x.isfinite().all():
            raise ValueError("not finite")
        x = await Mix(s.x)
        if k == 20 and f.n == 3 and 2 in f.nodes:
            time.sleep(self.nap)  # The other ranks start the next round.
            x = x + float("inf")
        return State(x)
"""


@slow
@needs_mpi
def test_a_rank_that_fails_on_its_diverged_values_does_not_start_the_next_run_alone(here):
    """The other ranks are still in the next round, and would wait for it until the timeout."""
    (here / "own.py").write_text(OWN + FRAGILE)
    study = {"algorithm": {"kind": "own.py:Fragile"}, "sweep": {"algorithm.nap": [0.5, 0.6]}}
    (here / "s.yaml").write_text(json.dumps(SLOW | study | {"record": {"every": 100}, "engine": {"timeout": 30}}))
    done = launch("mpi", 3, "run", "s.yaml", "--folder", "out", cwd=here)
    assert "x of node 2 is no longer finite after round 21" in done.stdout + done.stderr
    assert "wait for each other" not in done.stderr
    assert any(run.outcome == "diverged" for run in fedsim.load(here / "out").runs)


@slow
@pytest.mark.long
def test_a_script_whose_ranks_end_apart_is_no_failure(here):
    """Who has nothing left to do waits for rank 0, which may draw for long; who fails is named by its error."""
    lines = "import os, sys, time, fedsim; fedsim.run('s.yaml', overrides=['schedule.horizon=5'], folder=sys.argv[1])"
    end = "rank = int(os.environ['RANK']); 1 / (rank - int(sys.argv[2])); time.sleep(3 - 3 * rank); print('end', rank)"
    (here / "script.py").write_text(f"{lines}\n{end}\n")
    for wrong, words in ((9, "end 0"), (1, "rank 1 of 2: ZeroDivisionError")):
        line = command("torch", 2, "script.py", f"out{wrong}", wrong, fresh=True)
        done = subprocess.run(line, cwd=here, capture_output=True, text=True, timeout=200)
        assert words in done.stdout + done.stderr
        assert (done.returncode == 0) == (wrong == 9)


@slow
@kinds
def test_a_killed_launcher_leaves_no_rank_behind(here, kind):
    """SIGKILL of mpirun or torchrun itself: its ranks do not play on."""
    arguments = "run", "s.yaml", "schedule.horizon=100000", "--folder", "out", "--json"
    process = start(kind, 3, *arguments, cwd=here, fresh=kind == "torch")  # Ranks of torchrun watch their parent.
    under_way(here / "out", 1)
    process.kill()
    ended(process, here / "out", 20)


@slow
@kinds
def test_a_stopped_rank_ends_the_job_by_name(here, kind):
    """SIGSTOP: after engine.timeout the job ends with one line that names the rank."""
    process = start(kind, 3, "run", "s.yaml", "schedule.horizon=100000", "--folder", "out", "--json", cwd=here)
    os.kill(under_way(here / "out", 2), signal.SIGSTOP)
    said = ended(process, here / "out", 25)
    assert "rank 2 has not answered for 3 s" in said
    assert "rank 2" in fedsim.load(here / "out").facts["error"]


@slow
@pytest.mark.long
def test_a_job_that_was_suspended_goes_on_when_it_wakes(here):
    """If all ranks sleep for longer than engine.timeout, as on a closed laptop, none of them counts as lost."""
    process = start("torch", 3, "run", "s.yaml", "--folder", "out", "--json", cwd=here)
    ranks = [under_way(here / "out", rank) for rank in range(3)]
    for signal_, pause in ((signal.SIGSTOP, 5.0), (signal.SIGCONT, 0.0)):
        for rank in ranks:
            os.kill(rank, signal_)
        time.sleep(pause)
    process.wait(60)
    assert fedsim.load(here / "out").status == "finished"


@needs_mpi
@slow
def test_a_rank_that_is_stuck_in_its_own_code_ends_the_job_by_name(here):
    """A rank that neither moves nor waits for others while they wait for it is named."""
    process = start("mpi", 3, "run", "s.yaml", *HANGING, "--folder", "out", "--json", cwd=here)
    said = ended(process, here / "out", 40)
    assert "rank 2 made no progress for 3 s and is not blocked in communication" in said


STUCK = """

def spin(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass

@dataclass(frozen=True)
class Stuck(Slow):
    where: str = ""

    def notes(self, setting):
        if os.environ["RANK"] == "0" and self.where == "notes":
            spin(6)
            Path("computed").touch()
            time.sleep(100)
        return []

    async def round(self, s, k, f, rng):
        place = "run" if Path("out/run.json").exists() else "trial"
        if os.environ["RANK"] == "0" and k == 2 and place == self.where:
            spin(100)
        return State(await Mix(s.x))
"""


@slow
@pytest.mark.parametrize("where", ["run", "trial", pytest.param("notes", marks=pytest.mark.long)])
def test_a_stuck_first_rank_ends_the_job_by_name(here, where):
    """This holds in a round and in the trials before it. Other preparations may compute for long, but not block."""
    (here / "own.py").write_text(OWN + STUCK)
    changes = "algorithm.kind=own.py:Stuck", f"algorithm.where={where}"
    done = launch("torch", 2, "run", "s.yaml", *changes, "--folder", "out", cwd=here)
    assert "rank 0 made no progress for 3 s" in done.stderr
    assert (here / "computed").exists() == (where == "notes")
    if where == "run":
        assert fedsim.load(here / "out").status == "failed"


@slow
@pytest.mark.long
def test_a_rank_that_is_stuck_in_the_round_of_a_check_ends_the_job(here):
    """A script checks its scenario before it runs it."""
    (here / "own.py").write_text(OWN + STUCK.replace("k == 2", "f.n == 3"))
    (here / "s.yaml").write_text(json.dumps(SLOW | {"algorithm": {"kind": "own.py:Stuck", "where": "trial"}}))
    (here / "script.py").write_text("import fedsim; fedsim.check('s.yaml')")
    done = subprocess.run(command("torch", 2, "script.py"), capture_output=True, text=True, timeout=90)
    assert "rank 0 made no progress for 3 s" in done.stderr


BUILDING = """
import os, subprocess, sys, time, fedsim
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from fedsim.runtime import build

SPIN = "import time\\nend = time.monotonic() + 6\\nwhile time.monotonic() < end: pass"
usual = build._build_problem

def slow(*arguments):
    if os.environ["RANK"] == sys.argv[1]:
        time.sleep(100)
    if sys.argv[2] == "helpers":
        subprocess.run([sys.executable, "-c", SPIN])
        ThreadPoolExecutor().submit(exec, SPIN, {}).result()
    Path("built").touch()
    return usual(*arguments)

build._build_problem = slow
fedsim.run("s.yaml", folder="out")
"""


@slow
@pytest.mark.parametrize(("rank", "work"), [("0", "none"), pytest.param("1", "helpers", marks=pytest.mark.long)])
def test_a_rank_that_blocks_while_it_builds_its_data_ends_the_job(here, rank, work):
    """But not while another rank still prepares data, even in a child process or a thread."""
    (here / "script.py").write_text(BUILDING)
    done = subprocess.run(command("torch", 2, "script.py", rank, work), capture_output=True, text=True, timeout=90)
    assert f"rank {rank} made no progress for 3 s" in done.stderr
    assert (here / "built").exists()


LONG_WORK = """
import sys, time, fedsim, numpy as np, torch

pending = {sys.argv[1]}

def work(place, pause=0.01):
    end = time.monotonic() + 6 * (place in pending)
    pending.discard(place)
    while time.monotonic() < end:
        time.sleep(pause)

class Large(fedsim.Problem):
    n, dim, dtype, records = 3, 2, torch.float64, np.full(3, 50)

    def loss(self, x, nodes, batch=None):
        return x.square().sum(1).expand(len(nodes))

    def gradient(self, x, nodes, batch=None):
        work("minibatch" if batch else "all records")
        return 2 * x.expand(len(nodes), -1)

class Hook:
    def __call__(self, *_):
        work("hook")
        work("blocked hook", pause=60)

    def end(self, *_):
        work("upload", pause=6)

method = {"kind": "decentralized_sgd", "eta": 0.1, "batch": {"size": 2}}
fedsim.run("s.yaml", problem=Large(), algorithm=method, schedule={"horizon": 2}, folder="out", progress=Hook())
"""


@slow
@pytest.mark.long
@pytest.mark.parametrize("place", ["all records", "hook", "upload", "blocked hook"])
def test_work_outside_the_rounds_may_exceed_the_timeout(here, place):
    """Of the gradient in a trial, a busy hook, an upload after the run and a blocked hook, only the last ends a job."""
    (here / "script.py").write_text(LONG_WORK)
    done = subprocess.run(command("torch", 2, "script.py", place), capture_output=True, text=True, timeout=200)
    if place == "blocked hook":
        assert "rank 0 made no progress for 3 s" in done.stderr
    else:
        assert done.returncode == 0, done.stderr[-3000:]


@needs_mpi
@slow
@pytest.mark.long
def test_a_rank_that_is_stopped_while_it_works_is_not_called_stuck(here):
    """Silence is called silence, also of a rank that last showed no progress: its code is not to blame."""
    process = start("mpi", 3, "run", "s.yaml", *HANGING, "--folder", "out", "--json", cwd=here)
    stopped = under_way(here / "out", 2, rows=30)
    time.sleep(1.5)  # some signs show no progress, too few to be given up for it
    os.kill(stopped, signal.SIGSTOP)
    said = ended(process, here / "out", 25)
    assert "rank 2 has not answered for 3 s" in said


@pytest.mark.slow
def test_sigterm_checkpoints_and_the_run_goes_on_elsewhere_to_the_same_bits(here):
    """Preempted under torchrun (3 ranks), resumed in one process: the digest of an uninterrupted run."""
    whole = fedsim.run("s.yaml", overrides=["algorithm.nap=0"], folder="whole")
    process = start("torch", 3, "run", "s.yaml", "--folder", "out", "--json", cwd=here)
    under_way(here / "out", 0)
    process.send_signal(signal.SIGTERM)
    said = ended(process, here / "out", 25)
    assert "a checkpoint was saved" in said
    result = fedsim.load(here / "out")
    assert result.status == "interrupted"
    assert len(result.metrics) < 301
    again = fedsim.resume(here / "out")
    assert again.status == "finished"
    columns = [c for c in whole.metrics if c != "wall_seconds"]
    assert again.metrics[columns].equals(whole.metrics[columns])


@slow
@pytest.mark.long
def test_the_last_lines_of_torchrun_say_how_to_resume(here):
    """Its report on the failed processes follows their output."""
    process = start("torch", 2, "run", "s.yaml", "schedule.horizon=100000", "--folder", "out", cwd=here, fresh=True)
    os.kill(under_way(here / "out", 1), signal.SIGTERM)
    _, said = process.communicate(timeout=90)
    assert "fedsim resume out" in "".join(said.partition("Root Cause")[2].splitlines()[-4:]), said[-2000:]


STOPPED_SCRIPT = """
import signal, time, fedsim
from fedsim.parallel.collectives import connected
from fedsim.runtime import play

def save_slowly(*arguments, save=play.save_state):
    save(*arguments)
    time.sleep(connected().rank == 0)

play.save_state = save_slowly
fedsim.run("s.yaml", algorithm={"kind": "extra"}, folder="out", progress=lambda *_: signal.raise_signal(signal.SIGTERM))
"""


@slow
def test_a_script_that_does_not_catch_its_stop_keeps_the_checkpoint(here):
    """The other rank waits while rank 0 writes, and does not report the stop as its failure."""
    (here / "script.py").write_text(STOPPED_SCRIPT)
    done = subprocess.run(command("torch", 2, "script.py", fresh=True), capture_output=True, text=True, timeout=200)
    assert "rank 1 of 2" not in done.stderr
    assert fedsim.load(here / "out").status == "interrupted", done.stderr[-2000:]


@pytest.mark.slow
def test_ctrl_c_checkpoints_in_one_process(here):
    """The first Ctrl-C ends the run after a checkpoint between two observations; resume gives the same bits."""
    events = {**SLOW, "algorithm": {"kind": "dadao"}, "schedule": {"horizon": 400000}, "record": {"every": 100}}
    (here / "s.yaml").write_text(json.dumps(events))
    process = start("local", 1, "run", "s.yaml", "--folder", "out", "--json", cwd=here)
    observed(here / "out", 2)
    process.send_signal(signal.SIGINT)
    _, said = process.communicate(timeout=60)
    assert process.returncode == 1
    assert "a checkpoint was saved" in said
    rows = len(fedsim.load(here / "out").metrics)
    end = 100 * (rows + 2)
    with_horizon(here / "out", 400000, end)  # not to wait for the whole of it
    again = fedsim.resume(here / "out")
    (here / "s.yaml").write_text(json.dumps({**events, "schedule": {"horizon": end}}))
    whole = fedsim.run("s.yaml", folder="whole")
    assert again.digest == whole.digest


@slow
def test_sigterm_ends_a_live_run_long_before_its_next_observation(here):
    """The job ends within the 30 seconds that schedulers allow, after a checkpoint from which it can continue."""
    live = {"kind": "live", "horizon": 2000, "unit": 0.1}
    (here / "s.yaml").write_text(json.dumps({**SLOW, "algorithm": {"kind": "dadao"}, "schedule": live}))
    process = start("local", 1, "run", "s.yaml", "record.every=1000", "--folder", "out", "--json", cwd=here)
    observed(here / "out", 1)
    clock = time.monotonic()
    process.send_signal(signal.SIGTERM)
    _, said = process.communicate(timeout=90)
    assert time.monotonic() - clock < 25
    assert "a checkpoint was saved" in said
    assert fedsim.load(here / "out").status == "interrupted"
    assert (here / "out" / "trace" / "000000.npz").exists()


PATIENT = """
import subprocess, sys, time, fedsim
from fedsim.parallel.heartbeat import Watch

# The scenario sets no timeout, so this shortens the default.
Watch.set_timeout = lambda watch, _, usual=Watch.set_timeout: usual(watch, 3)

def upload(run, now, horizon, row):
    if now == 1:
        subprocess.run([sys.executable, "-c", "import time\\nend = time.time() + 5\\nwhile time.time() < end: pass"])
    if now == 2:
        time.sleep(7)

fedsim.run("s.yaml", engine={}, overrides=["algorithm.hangs=5"], folder="out", progress=upload)
"""


@slow
def test_by_default_only_a_stuck_round_ends_the_job(here):
    """A blocked hook gets one warning with its line, and a hook with a busy child process gets none."""
    (here / "script.py").write_text(PATIENT)
    done = subprocess.run(command("torch", 2, "script.py"), capture_output=True, text=True, timeout=200)
    assert done.stderr.count(" in upload") == done.stderr.count("line 12 in upload") == 1, done.stderr
    assert "rank 0 seems stuck for 3 s" in done.stderr
    assert "rank 1 made no progress for 3 s" in done.stderr
