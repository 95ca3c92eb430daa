"""Launch scripts, as far as this machine can run them; two hosts by network namespaces; jobs that do not fit."""

import json
import os
import shutil
import signal
import subprocess
import time
import uuid
from contextlib import nullcontext
from pathlib import Path

import pytest
from support.forked import commands, interpreter
from support.launching import BIN, MPIRUN, STARTED, cli, command, needs_mpi, with_horizon

import fedsim
from fedsim.errors import RunError
from fedsim.scenario.load import load_study
from fedsim.study.rank_agreement import refuse_disagreement

LAUNCH = Path(__file__).parents[2] / "launch"
SCENARIO = {
    "name": "launched",
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "quadratic", "dim": 4},
    "algorithm": {"kind": "adom_plus"},
    "schedule": {"horizon": 10},
}
ENVIRONMENT = {
    **os.environ,
    "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "MPIRUN": str(MPIRUN),
    "MPIRUN_FLAGS": "--oversubscribe",
}
PORT = 20000 + os.getpid() % 20000
installed = pytest.mark.skipif(not (BIN / "fedsim").exists(), reason="the command fedsim is not installed here")


@pytest.fixture
def file(tmp_path):
    """A scenario's file, in the current folder of the jobs."""
    (tmp_path / "s.yaml").write_text(json.dumps(SCENARIO))
    return tmp_path / "s.yaml"


def script(name, *arguments, cwd, fresh=False):
    """Start a script of `launch/`. Its Python processes are forks, or new interpreters if `fresh`."""
    return started([str(LAUNCH / name), *map(str, arguments)], cwd, **({} if fresh else with_forks()))


def with_forks():
    return {"PATH": f"{commands()}{os.pathsep}{ENVIRONMENT['PATH']}"}


def started(line, cwd, **variables):
    """Start a command; what a failed test leaves of it is ended."""
    pipe = subprocess.PIPE
    STARTED.append(subprocess.Popen(line, cwd=cwd, env=ENVIRONMENT | variables, stdout=pipe, stderr=pipe, text=True))
    return STARTED[-1]


@pytest.fixture(autouse=True)
def nothing_left():
    """End what a failed test left running."""
    yield
    for process in STARTED:
        if process.poll() is None:
            process.terminate()
        process.communicate(timeout=60)
    STARTED.clear()


def finished(job):
    """Wait for a job and return what it said; it must have ended well."""
    out, said = job.communicate(timeout=150)
    assert job.returncode == 0, said[-3000:]
    return out + said


def test_scripts_parse():
    """Each shows the command that it runs, and bash finds nothing wrong in it."""
    scripts = sorted(LAUNCH.glob("*.sh"))
    assert len(scripts) == 8
    for path in scripts:
        text = path.read_text()
        assert "set -x" in text
        assert os.access(path, os.X_OK)
        subprocess.run(["bash", "-n", str(path)], check=True)


@pytest.mark.slow
@installed
@needs_mpi
@pytest.mark.long
def test_every_script_of_one_machine_gives_one_digest(file, tmp_path):
    """local, mpirun, torchrun, and torchrun's several machines played by two launchers that meet at a port."""
    jobs = [("local.sh",), ("mpirun.sh", 2), ("torchrun.sh", 2)]
    for number, (name, *size) in enumerate(jobs):
        said = finished(script(name, *size, file, "--folder", f"out{number}", "--no-plot", cwd=tmp_path, fresh=True))
        assert "+ exec" in said
    meeting = (2, f"localhost:{PORT}", 1, file, "--folder", "out3", "--no-plot")
    for job in [script("torchrun-hosts.sh", *meeting, cwd=tmp_path) for _ in range(2)]:
        finished(job)
    assert len({fedsim.load(tmp_path / f"out{number}").digest for number in range(4)}) == 1


@pytest.mark.slow
@installed
@needs_mpi
@pytest.mark.parametrize(("name", "size"), [("local.sh", ()), ("mpirun.sh", (2,)), ("torchrun.sh", (2,))])
def test_scripts_leave_time_for_a_checkpoint(file, tmp_path, name, size):
    """SIGTERM to the script's process ends the job after a checkpoint, and the run resumes to its digest."""
    changes = ("schedule.horizon=40000", "record.every=200", "checkpoint.every=20000")
    job = script(name, *size, file, *changes, "--folder", "out", "--no-plot", cwd=tmp_path)
    for _ in range(1200):
        stream = tmp_path / "out" / "metrics.arrows"
        if stream.exists() and stream.stat().st_size > 4000:
            break
        time.sleep(0.05)
    job.send_signal(signal.SIGTERM)
    job.communicate(timeout=60)
    assert job.returncode != 0
    assert fedsim.load(tmp_path / "out").status == "interrupted"
    assert any((tmp_path / "out" / "checkpoint").iterdir())


@pytest.mark.parametrize(("gpus", "processes"), [({}, "16"), ({"SLURM_GPUS_ON_NODE": "4"}, "4")])
def test_torchrun_under_slurm_starts_a_process_per_gpu_or_core(tmp_path, gpus, processes):
    """Slurm's own commands are played: what would be started is read from the line."""
    for name, body in (("scontrol", "echo first; echo second"), ("srun", 'echo "$SRUN_CPUS_PER_TASK cores: $@"')):
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    slurm = {"SLURM_JOB_NODELIST": "h[1-2]", "SLURM_JOB_NUM_NODES": "2", "SLURM_CPUS_PER_TASK": "16"}
    environment = {**os.environ, **slurm, **gpus, "SLURM_JOB_ID": "41", "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    line = [LAUNCH / "slurm-torchrun.sh", "s.yaml", "seed=3"]
    said = subprocess.run(line, env=environment, capture_output=True, text=True, check=True).stdout
    assert f"--nnodes 2 --nproc-per-node {processes} " in said
    assert "--rdzv-endpoint first:20041 -m fedsim -- run s.yaml seed=3" in said
    assert "16 cores: " in said


@pytest.mark.parametrize("script", ["slurm-srun.sh", "slurm-torchrun.sh"])
def test_a_requeued_job_continues_in_its_folder(tmp_path, script):
    """After a restart, the job resumes. It starts anew only if the first attempt has left nothing."""
    for name, body in (("scontrol", "echo first"), ("srun", 'echo "$@"')):
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    slurm = {"SLURM_JOB_NODELIST": "h", "SLURM_JOB_NUM_NODES": "1", "SLURM_CPUS_PER_TASK": "2", "SLURM_JOB_ID": "4"}
    environment = {**os.environ, **slurm, "SLURM_RESTART_COUNT": "1", "PATH": f"{tmp_path}:{os.environ['PATH']}"}

    def submit(*arguments):
        line = [LAUNCH / script, "s.yaml", *arguments]
        words = subprocess.run(line, env=environment, cwd=tmp_path, capture_output=True, text=True).stdout.split()
        return cli(*words[words.index("run") :], "--no-plot", cwd=tmp_path)

    (tmp_path / "s.yaml").write_text(
        "{topology: {kind: ring, n: 4}, problem: {kind: quadratic}, algorithm: {kind: extra, eta: 0.001},"
        " schedule: {horizon: 4}, checkpoint: {every: 2}}"
    )
    assert submit("--folder", "out").returncode == 0
    with_horizon(tmp_path / "out", 4, 6)
    assert "started with another scenario" in submit("--folder=out").stderr
    assert submit("schedule.horizon=6", "--folder=out").returncode == 0
    assert fedsim.load(tmp_path / "out").metrics["round"].tolist() == list(range(7))
    assert "requeued, but has no --folder" in submit().stderr


def test_torchrun_under_slurm_asks_for_cores_or_gpus(tmp_path):
    """Without either, the script says which option of sbatch is missing."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SLURM_")}
    line = [LAUNCH / "slurm-torchrun.sh", "s.yaml"]
    done = subprocess.run(line, env=environment, capture_output=True, text=True)
    assert done.returncode != 0
    assert "give sbatch --cpus-per-task or --gpus-per-node" in done.stderr


def test_scripts_have_no_option_that_older_versions_of_torch_lack():
    """torch 2.6 has no --shutdown-timeout: a variable says the same, and older versions ignore it."""
    for path in LAUNCH.glob("*torchrun*.sh"):
        text = path.read_text()
        assert "--shutdown-timeout" not in text
        assert "export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-60}" in text


@pytest.mark.parametrize("line", ["torchrun.sh 2", "torchrun-hosts.sh 2 h:1 2", "slurm-torchrun.sh"])
def test_torchrun_scripts_pass_on_options_and_the_time_for_a_checkpoint(tmp_path, line):
    """The user's options follow those of the script, so they take precedence."""
    bodies = {"scontrol": "echo h", "srun": 'shift; exec "$@"', "torchrun": 'echo "$TORCH_ELASTIC_SHUTDOWN_TIMEOUT $*"'}
    for name, body in bodies.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    slurm = {"SLURM_JOB_NODELIST": "h", "SLURM_JOB_NUM_NODES": "1", "SLURM_CPUS_PER_TASK": "2", "SLURM_JOB_ID": "4"}
    options = {"TORCHRUN_FLAGS": "--max-restarts 3", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "600"}
    environment = {**os.environ, **slurm, **options, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    name, *arguments = line.split()
    done = subprocess.run([LAUNCH / name, *arguments, "s.yaml"], env=environment, capture_output=True, text=True)
    assert done.stdout.startswith("600 ")
    assert done.stdout.endswith(" --max-restarts 3 -m fedsim -- run s.yaml\n")


def test_large_sweeps_are_submitted_in_pieces(tmp_path):
    """Slurm accepts 1,000 tasks per array. Every cell is submitted once, and each array waits for the one before."""
    bodies = {
        "fedsim": 'echo "tuning 0-2499"; echo "reporting 2500-2501"',
        "sbatch": "[ $1 = --test-only ] && exit; "
        f'echo "$*" >> {tmp_path}/log; echo $(($(wc -l < {tmp_path}/log) + 70))',
    }
    for name, body in bodies.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    line = [LAUNCH / "slurm-array.sh", "s.yaml"]
    said = subprocess.run(line, env=environment, capture_output=True, text=True, check=True).stdout.splitlines()
    pieces = [("tuning", 0, 999), ("tuning", 1000, 1999), ("tuning", 2000, 2499), ("reporting", 2500, 2501)]
    assert said[:4] == [f"{stage}: job {71 + k}, cells {a}-{b}" for k, (stage, a, b) in enumerate(pieces)]
    log = (tmp_path / "log").read_text().splitlines()
    for k, (_, first, last) in enumerate(pieces):
        assert f"--array=0-{last - first}%100 " in log[k]
        assert f"--task {first} s.yaml" in log[k]
        assert k == 0 or f"afterany:{70 + k} " in log[k]
    assert "afterany:74 " in log[4]


def with_imitated_slurm(folder, script, **bodies):
    """Run a script with commands that have these bodies. Return its process, and the calls of the commands."""
    for name, body in bodies.items():
        (folder / name).write_text(f'#!/bin/sh\necho "{name} $*" >> calls\n{body}\n')
        (folder / name).chmod(0o755)
    slurm = {"SLURM_JOB_NODELIST": "h", "SLURM_JOB_NUM_NODES": "1", "SLURM_CPUS_PER_TASK": "2", "SLURM_JOB_ID": "4"}
    environment = {**os.environ, **slurm, "PATH": f"{folder}:{os.environ['PATH']}"}
    done = subprocess.run([LAUNCH / script, "s.yaml"], env=environment, cwd=folder, capture_output=True, text=True)
    return done, (folder / "calls").read_text().splitlines()


@pytest.mark.parametrize("script", ["slurm-srun.sh", "slurm-torchrun.sh"])
@pytest.mark.parametrize(
    ("code", "job", "comes_back"),
    [
        (1, "RUNNING Requeue=1 PreemptTime=2026", True),
        (0, "RUNNING Requeue=1 PreemptTime=2026", False),
        (2, "RUNNING Requeue=1 PreemptTime=None", False),
        (1, "RUNNING Requeue=0 PreemptTime=2026", False),
        (1, "COMPLETING Requeue=1 PreemptTime=2026", False),
    ],
)
def test_only_a_preempted_job_requeues_itself(tmp_path, script, code, job, comes_back):
    """A finished, failed or cancelled job does not, nor does one with --no-requeue. The exit code is passed on."""
    done, calls = with_imitated_slurm(tmp_path, script, srun=f"exit {code}", scontrol=f"echo JobState={job}")
    assert (done.returncode, "scontrol requeue 4" in calls) == (code, comes_back)


@pytest.mark.parametrize(("rejected", "cancelled"), [("test-only", []), ("finish", ["scancel 4", "scancel 3"])])
def test_a_rejected_study_leaves_no_array_in_the_queue(tmp_path, rejected, cancelled):
    """The script tests the number of all its jobs first, and names the command that works under a limit."""
    sbatch = f"case $1 in *{rejected}) echo AssocMaxSubmitJobLimit >&2; exit 1;; esac; wc -l < calls"
    cells = "echo tuning 0-2; echo reporting 3-4"
    done, calls = with_imitated_slurm(tmp_path, "slurm-array.sh", fedsim=cells, sbatch=sbatch, scancel="")
    assert calls[1].startswith("sbatch --test-only --array=0-5 ")
    assert [call for call in calls if call.startswith("scancel")] == cancelled
    assert done.returncode == 1
    assert "fedsim sweep s.yaml --on slurm" in done.stderr


def test_a_study_is_queued_while_the_nodes_are_drained(tmp_path):
    """Only Slurm's test fails then."""
    sbatch = "case $1 in --test-only) echo Requested node configuration is not available >&2; exit 1;; esac; echo 7"
    done, _ = with_imitated_slurm(tmp_path, "slurm-array.sh", fedsim="echo runs 0-3", sbatch=sbatch)
    assert done.returncode == 0
    assert "runs: job 7" in done.stdout


@pytest.mark.slow
def test_run_on_slurm_names_the_right_command(file):
    """It computes nothing on the login node."""
    done = cli("run", "s.yaml", "--on", "slurm", "--slurm", "time=5", cwd=file.parent)
    assert done.returncode == 2
    assert "`fedsim sweep s.yaml --on slurm`" in done.stderr


def test_slurm_scripts_say_what_slurm_needs_to_know():
    """There is no Slurm here to run them: their windows for a checkpoint and their ends after a failure are read."""
    if shutil.which("srun"):  # pragma: no cover - on a cluster
        pytest.skip("there is a Slurm: submit them by hand, as their second lines say")
    for name in ("slurm-srun.sh", "slurm-torchrun.sh"):
        text = (LAUNCH / name).read_text()
        assert "#SBATCH --signal=TERM@120" in text
        assert "--kill-on-bad-exit=1" in text
    assert "--signal=B:TERM@120" in (LAUNCH / "slurm-array.sh").read_text()  # its tasks are batch processes, no steps


@pytest.mark.long
@needs_mpi
@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"schedule": {"horizon": 11}}, "schedule.horizon is 10.0 on rank 0 and 11.0 on rank 1"),
        ({"schedule": {"horzon": 11}}, "rank 1 of 2: InputError"),
    ],
)
def test_ranks_with_different_files_end_by_name(file, tmp_path, change, words):
    """Two scenario files in one job, or a mistake in one of them: a message that names rank and key, no hang."""
    (tmp_path / "other.yaml").write_text(json.dumps(SCENARIO | change))
    play = [interpreter(), "-m", "fedsim", "run"]
    line = [MPIRUN, "--oversubscribe", "-n", 1, *play, file, ":", "-n", 1, *play, tmp_path / "other.yaml"]
    done = subprocess.run(
        [str(part) for part in line], cwd=tmp_path, env=ENVIRONMENT, capture_output=True, text=True, timeout=100
    )
    assert done.returncode != 0
    assert words in done.stderr


class Gathering:
    """A transport of two ranks that play one after the other: each sees what was said before it."""

    size = 2

    def __init__(self):
        self.said = []

    def all_gather(self, mine):
        self.said.append(mine)
        return self.said


def test_ranks_that_read_other_data_end_by_name(tmp_path):
    """Hosts without a common disk may hold another version of a file, or none: the run would be of neither."""
    content = {"problem": {"kind": "ridge", "l2": 1, "data": {"kind": "csv", "file": "lab.csv", "label": "y"}}}
    for host, text in (("a", "x,y\n1,2\n"), ("b", "x,y\n1,3\n"), ("c", None)):
        (tmp_path / host).mkdir()
        if text:
            (tmp_path / host / "lab.csv").write_text(text)
    runs = {host: load_study(SCENARIO | content, base=tmp_path / host).runs for host in "abc"}
    for other, words in (("a", None), ("b", "lab.csv has another content on rank 1"), ("c", "lab.csv is missing on")):
        transport = Gathering()
        refuse_disagreement(runs["a"], transport)
        with pytest.raises(RunError, match=words) if words else nullcontext():
            refuse_disagreement(runs[other], transport)


@pytest.mark.long
@needs_mpi
def test_a_run_goes_on_where_only_rank_0_has_its_folder(file, tmp_path):
    """Hosts share no disk: what the others need of the folder travels to them, and nothing is left on theirs."""
    changes = {"checkpoint": {"every": 5}, "keep": {"best": "loss"}}
    fedsim.run(SCENARIO | changes, folder=tmp_path / "out")
    with_horizon(tmp_path / "out", 10, 20)
    (tmp_path / "elsewhere").mkdir()
    play = [interpreter(), "-m", "fedsim", "resume", "out", "--no-progress"]
    line = [MPIRUN, "--oversubscribe", "-n", 1, *play, ":", "-n", 1, "-wdir", tmp_path / "elsewhere", *play]
    finished(started([str(part) for part in line], tmp_path))
    whole = fedsim.run(SCENARIO | changes, overrides=["schedule.horizon=20"], folder=tmp_path / "whole")
    assert fedsim.load(tmp_path / "out").digest == whole.digest
    assert not list((tmp_path / "elsewhere").iterdir())


TORN = """
from dataclasses import dataclass
from fedsim import Mix, Rows, Sum, SyncAlgorithm

@dataclass
class State:
    x: Rows

@dataclass(frozen=True)
class Torn(SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        if k == 5 and 0 in f.nodes:
            HERE
        return State(await Mix(s.x))
"""


@pytest.mark.long
@needs_mpi
@pytest.mark.parametrize(
    ("here", "words"),
    [
        ("await Sum(s.x)", "ranks disagree on the next request: rank 0 asks for"),
        pytest.param("return s", "wait for each other", marks=pytest.mark.slow),
    ],
)
def test_a_sum_against_a_mix_ends_by_name(tmp_path, here, words):
    """Requests that travel in different ways never meet; the watch compares what the ranks that wait ask for."""
    (tmp_path / "own.py").write_text(TORN.replace("HERE", here))
    torn = SCENARIO | {"algorithm": {"kind": "own.py:Torn"}, "engine": {"timeout": 4, "block": 6}}
    (tmp_path / "s.yaml").write_text(json.dumps(torn))
    line = [str(MPIRUN), "--oversubscribe", "-n", "2", interpreter(), "-m", "fedsim", "run", "s.yaml"]
    done = subprocess.run(line, cwd=tmp_path, env=ENVIRONMENT, capture_output=True, text=True, timeout=100)
    assert done.returncode != 0
    assert words in done.stderr


@pytest.fixture
def hosts():
    """Two network namespaces on a bridge, as two hosts: names of both; skipped where they cannot be made."""
    tag = uuid.uuid4().hex[:4]
    bridge, names = f"fb{tag}", [f"fh{tag}{i}" for i in range(2)]
    made = [["ip", "link", "add", bridge, "type", "bridge"], ["ip", "link", "set", bridge, "up"]]
    for i, name in enumerate(names):
        inside = ["ip", "-n", name]
        made += [
            ["ip", "netns", "add", name],
            ["ip", "link", "add", f"{name}v", "type", "veth", "peer", "name", "eth0", "netns", name],
            ["ip", "link", "set", f"{name}v", "master", bridge, "up"],
            [*inside, "addr", "add", f"10.77.{int(tag[:2], 16)}.{i + 1}/24", "dev", "eth0"],
            [*inside, "link", "set", "eth0", "up"],
            [*inside, "link", "set", "lo", "up"],
        ]
    try:
        for line in made:
            done = subprocess.run(line, capture_output=True, text=True, check=False) if shutil.which("ip") else None
            if done is None or done.returncode:
                why = "no command ip" if done is None else done.stderr.strip()
                pytest.skip(f"network namespaces cannot be made here: {why}")
        yield [(name, f"10.77.{int(tag[:2], 16)}.{i + 1}") for i, name in enumerate(names)]
    finally:
        for line in [*(["ip", "netns", "delete", name] for name in names), ["ip", "link", "delete", bridge]]:
            if shutil.which("ip"):
                subprocess.run(line, capture_output=True, check=False)


@pytest.mark.slow
@installed
def test_torchrun_over_two_hosts_gives_the_digest_of_one_process(hosts, file, tmp_path):
    """Two network namespaces with their own host names and addresses meet by rendezvous; TCP carries the rows."""
    meet = f"{hosts[0][1]}:{PORT + 1}"
    names = tmp_path / "hosts"
    names.write_text("127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, address in hosts))
    play = f"{LAUNCH / 'torchrun-hosts.sh'} 2 {meet} 2 {file} --folder out --no-plot"
    jobs = []
    for name, _ in hosts:
        inside = f"mount --bind {names} /etc/hosts && hostname {name} && exec {play}"
        line = ["ip", "netns", "exec", name, "unshare", "--uts", "--mount", "bash", "-c", inside]
        jobs.append(started(line, tmp_path, **with_forks()))
    said = [finished(job) for job in jobs]
    assert "cannot watch" not in "".join(said)
    assert fedsim.load(tmp_path / "out").facts["machine"]["host"] in dict(hosts)
    assert fedsim.load(tmp_path / "out").digest == fedsim.run(file, folder=tmp_path / "alone").digest


@pytest.mark.long
@needs_mpi
def test_what_solvers_compute_travels_from_rank_0(tmp_path):
    """SDP rates and the fastest mixing matrix are solved once, and a refusal of rank 0's is everybody's."""
    rates = SCENARIO | {"algorithm": {"kind": "dadao"}, "rates": {"kind": "sdp"}}
    mixing = SCENARIO | {"algorithm": {"kind": "extra"}, "mixing": {"kind": "fastest_mixing"}}
    wrong = rates | {"rates": {"kind": "sdp", "set": "node_rate", "caps": -1.0}}
    digests = []
    for number, content in enumerate((rates, mixing, wrong)):
        (tmp_path / "s.yaml").write_text(json.dumps(content))
        line = [MPIRUN, "--oversubscribe", "-n", 2, interpreter(), "-m", "fedsim", "run", "s.yaml"]
        done = subprocess.run(
            [str(part) for part in (*line, "--folder", tmp_path / f"out{number}", "--no-plot")],
            cwd=tmp_path,
            env=ENVIRONMENT | {"FEDSIM_CACHE": str(tmp_path / f"cache{number}")},
            capture_output=True,
            text=True,
            timeout=100,
        )
        if content is wrong:
            assert done.returncode == 2
            assert done.stderr.count("fedsim: ") == 1
            assert "caps" in done.stderr
        else:
            assert done.returncode == 0, done.stderr[-3000:]
            digests.append(fedsim.load(tmp_path / f"out{number}").digest)
            assert digests[-1] == fedsim.run(content, folder=tmp_path / f"alone{number}").digest


SCRIPT = """
import os, sys
import networkx as nx, torch
import fedsim

torch.manual_seed(0)
from torch import nn

class Net(nn.Sequential):
    pass

model = Net(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.1), nn.Linear(8, 2))
split = {"kind": "dirichlet", "alpha": 1, "min_size": 4, "held_out": 0.2}
problem = fedsim.Network(model, (torch.randn(60, 4), torch.arange(60) % 2), partition=split)
method = {"kind": "decentralized_sgd", "eta": 0.1, "batch": {"size": 4}}
run = fedsim.run(topology=nx.cycle_graph(5), problem=problem, algorithm=method, schedule={"horizon": 3}, folder="out")
assert type(run.model()) is Net and run.model()(torch.randn(3, 4)).shape == (3, 2)
with open(f"rank{os.environ.get('RANK', '')}", "w") as file:
    print(run.digest, run.model().state_dict()["3.bias"], run.metrics["own_test_accuracy.worst"].tolist(), file=file)
"""


@pytest.mark.long
def test_a_script_reads_its_results_on_every_rank(tmp_path):
    """Objects of a script work under torchrun, to the digest, model and metrics of one process."""
    for folder, kind, size in (("one", "local", 1), ("two", "torch", 2)):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "script.py").write_text(SCRIPT)
        line = command(kind, size, "script.py")
        done = subprocess.run(line, cwd=tmp_path / folder, env=ENVIRONMENT, capture_output=True, text=True, timeout=100)
        assert done.returncode == 0, done.stderr[-3000:]
    said = {name: (tmp_path / name).read_text() for name in ("one/rank", "two/rank0", "two/rank1")}
    assert len(set(said.values())) == 1, said
