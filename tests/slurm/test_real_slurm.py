"""The job scripts and `--on slurm` on a real Slurm, which `make test-slurm` starts."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import fedsim

pytestmark = [
    pytest.mark.skipif("FEDSIM_PRIVATE_SLURM" not in os.environ, reason="only make test-slurm has a private Slurm"),
    pytest.mark.timeout(1200),
]

LAUNCH = Path(__file__).parents[2] / "launch"
SCENARIO = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 5},
    "algorithm": {"kind": "gradient_tracking", "eta": 0.001},
    "schedule": {"horizon": 1000},
    "record": {"every": 2},
}
STUDY = SCENARIO | {
    "schedule": {"horizon": 10},
    "sweep": {"algorithm.eta": [0.001, 0.01, 0.03]},
    "select": {"metric": "distance", "seeds": [7]},
}
SLOW_STUDY = "study.yaml --folder out --hook hook.py:brake --no-plot"
PREEMPT = "srun --partition urgent --nodes 2 --exclusive true"
# A run is slow until its test lets it finish. This hook also shows that it has started.
HOOK = """
import pathlib, time

def brake(*_):
    pathlib.Path("running").touch()
    time.sleep(0 if pathlib.Path("finish").exists() else 0.5)
"""


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("run.yaml").write_text(json.dumps(SCENARIO))
    Path("study.yaml").write_text(json.dumps(STUDY))
    Path("hook.py").write_text(HOOK)
    yield
    print(*(log.read_text()[-2500:] for log in Path().glob("slurm-*.out")))
    shell("scancel --me")
    wait_for_empty_queue()


def shell(line, code=0):
    done = subprocess.run(line, shell=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == code, done.stdout
    return done.stdout.strip()


def wait_for_end_of(job):
    while job in shell("squeue --noheader --format %A").split():
        time.sleep(0.5)


def wait_for_empty_queue():
    while shell("squeue --noheader"):
        time.sleep(1)


def wait_for_observation():
    """Return the number of the running job, once it has made a further observation."""
    Path("running").unlink(missing_ok=True)
    deadline = time.monotonic() + 300
    while not Path("running").exists():
        assert time.monotonic() < deadline
        time.sleep(0.5)
    return shell("squeue --noheader --states running --partition usual --format %A")


def running_job(script, arguments):
    """Submit a job on both hosts, and return its number when it has made an observation."""
    options = "--parsable --nodes 2 --ntasks-per-node 1 --cpus-per-task 1 --time 30"
    shell(f"sbatch {options} {LAUNCH / script} {arguments} --hook hook.py:brake --no-plot")
    return wait_for_observation()


def rows_at_interruption():
    (result,) = fedsim.load("out").runs
    assert result.status == "interrupted"
    assert any(result.folder.glob("checkpoint/*.npz"))
    return len(result.metrics)


@pytest.mark.parametrize("script", ["slurm-srun.sh", "slurm-torchrun.sh"])
def test_a_run_survives_a_preemption_a_cancellation_and_a_time_limit(script):
    """Each leaves a checkpoint, and only the preempted job comes back. The digest is that of a plain run."""
    job = running_job(script, "run.yaml --folder out")
    shell(PREEMPT)
    preempted = rows_at_interruption()
    assert wait_for_observation() == job

    shell(f"scancel {job}")
    wait_for_empty_queue()
    assert "JobState=CANCELLED" in shell(f"scontrol show job {job}")
    cancelled = rows_at_interruption()

    job = running_job(script, "resume out")
    shell(f"scancel --batch --signal=TERM {job}")
    wait_for_empty_queue()
    signalled = rows_at_interruption()

    job = running_job(script, "resume out")
    shell(f"scontrol update job {job} TimeLimit=2")
    wait_for_empty_queue()
    assert preempted < cancelled < signalled < rows_at_interruption()
    assert "resume FOLDER" in Path(f"slurm-{job}.out").read_text().splitlines()[-1]

    Path("finish").touch()
    job = running_job(script, "resume out")
    wait_for_empty_queue()
    assert "JobState=COMPLETED" in shell(f"scontrol show job {job}")
    assert fedsim.load("out").digest == fedsim.run("run.yaml", folder="plain").digest


@pytest.mark.parametrize("script", ["slurm-srun.sh", "slurm-torchrun.sh"])
def test_a_requeued_job_needs_no_folder(script):
    """It continues its own one although its file was edited, and keeps its log. The digest is that of a plain run."""
    plain = fedsim.run("run.yaml", folder="plain")
    job = running_job(script, "run.yaml")
    shell(PREEMPT)
    assert fedsim.load("runs/run").status == "interrupted"
    Path("run.yaml").write_text(json.dumps(SCENARIO | {"seed": 5}))
    Path("finish").touch()
    wait_for_empty_queue()
    assert "JobState=COMPLETED" in shell(f"scontrol show job {job}")
    assert [fedsim.load(folder).digest for folder in Path("runs").iterdir()] == [plain.digest]
    log = " ".join(Path(f"slurm-{job}.out").read_text().split())
    assert log.count("+ srun") == 2
    assert log.count("continues runs/run from its last checkpoint") == 1


SCRIPT = """
import argparse, json, time
import fedsim, hook

args = argparse.Namespace(shift=1.5, started=time.ctime())

def value(node, x):
    return (x - node - vars(args)["shift"]).square().sum()

fedsim.run(json.load(open("run.yaml")), problem=fedsim.Formula(value, 4, {"x": 2}), progress=hook.brake)
"""


def test_a_requeued_script_with_a_time_stamp_in_its_arguments_continues():
    """It keeps its folder, and gets no note. The digest is that of a plain run."""
    Path("script.py").write_text(SCRIPT)
    batch_script = (LAUNCH / "slurm-srun.sh").read_text()
    Path("job.sh").write_text(batch_script.replace('fedsim "$@"', f"{sys.executable} script.py"))
    job = running_job(Path("job.sh").resolve(), "")
    shell(PREEMPT)
    assert fedsim.load("runs/run").status == "interrupted"
    Path("finish").touch()
    wait_for_empty_queue()
    assert "continues runs/run from its last checkpoint" in " ".join(Path(f"slurm-{job}.out").read_text().split())
    shell(f"{sys.executable} script.py")
    requeued, plain = map(fedsim.load, sorted(Path("runs").iterdir()))
    assert (requeued.digest, requeued.facts["notes"]) == (plain.digest, plain.facts["notes"])


def assert_plain_digests():
    plain = fedsim.sweep("study.yaml", folder="plain")
    assert [run.digest for run in fedsim.load("out").runs] == [run.digest for run in plain.runs] != []


def test_arrays_run_a_study():
    """Its jobs wait while the nodes are drained. Its digests are those of a plain sweep."""
    shell("scontrol update NodeName=a,b State=DRAIN Reason=maintenance")
    try:
        shell("sbatch --test-only --wrap true", code=1)
        shell(f"{LAUNCH}/slurm-array.sh study.yaml --folder out --no-plot")
        assert set(shell("squeue --noheader --format %T").split()) == {"PENDING"}
    finally:
        shell("scontrol update NodeName=a,b State=RESUME")
    wait_for_empty_queue()
    assert_plain_digests()


def test_an_array_survives_a_preemption_a_time_limit_and_a_cancellation():
    """The preempted task comes back, the last job takes over after the time limit, and a second call finishes."""
    Path("study.yaml").write_text(json.dumps(SCENARIO | {"sweep": {"algorithm.eta": [0.001]}}))
    shell(f"SBATCH_TIMELIMIT=30 {LAUNCH}/slurm-array.sh {SLOW_STUDY}")
    task = wait_for_observation()
    shell(PREEMPT)
    preempted = rows_at_interruption()
    assert wait_for_observation() == task

    shell(f"scontrol update job {task} TimeLimit=2")
    wait_for_end_of(task)
    assert wait_for_observation() != task
    shell("scancel --me")
    wait_for_empty_queue()
    assert preempted < rows_at_interruption()

    Path("finish").touch()
    shell(f"{LAUNCH}/slurm-array.sh {SLOW_STUDY}")
    wait_for_empty_queue()
    assert_plain_digests()


def test_a_sweep_on_slurm_survives_a_preemption_a_time_limit_and_a_cancellation():
    """It replaces its interrupted jobs. If the command is stopped, it cancels them, and a second call finishes."""
    Path("study.yaml").write_text(json.dumps(SCENARIO | {"sweep": {"algorithm.eta": [0.001]}}))
    line = f"fedsim sweep {SLOW_STUDY} --on slurm --slurm signal-delay-s=120"
    with subprocess.Popen(line.split()) as sweep:
        try:
            wait_for_observation()
            shell(PREEMPT)
            preempted = rows_at_interruption()
            job = wait_for_observation()
            shell(f"scontrol update job {job} TimeLimit=2")
            wait_for_end_of(job)
            assert wait_for_observation() != job
        finally:
            sweep.terminate()
    wait_for_empty_queue()
    assert preempted < rows_at_interruption()

    Path("finish").touch()
    shell(line)
    assert_plain_digests()


def test_an_open_search_survives_the_cancellation_of_its_job():
    """The search has two jobs and the reported run a third. Cells, selection and digests are those of one process."""
    search = {"sweep": {"algorithm.eta": {"around": 0.01}}, "select": STUDY["select"] | {"trials": 6}}
    Path("study.yaml").write_text(json.dumps(STUDY | search))
    with subprocess.Popen(f"fedsim sweep {SLOW_STUDY} --on slurm".split()) as sweep:
        try:
            job = wait_for_observation()
            while (first := fedsim.load("out").tuning.runs[0]).status != "finished":
                wait_for_observation()
            shell(f"scancel {job}")
            wait_for_end_of(job)
            assert wait_for_observation() != job
            Path("finish").touch()
            assert sweep.wait(600) == 0
        finally:
            sweep.terminate()
    study, plain = fedsim.load("out"), fedsim.sweep("study.yaml", folder="plain")
    assert study.tuning.runs[0].facts == first.facts
    assert len([*Path("out/slurm").glob("*_submitted.pkl")]) == 3
    results = [
        ([(run.facts["cell"], run.digest) for run in each.cells], each.facts["select"]["choices"], each.digest)
        for each in (study, plain)
    ]
    assert results[0] == results[1]


def test_a_study_finishes_under_a_limit_of_submitted_jobs():
    """The script for arrays submits nothing, and names the command that does the work in fewer jobs."""
    shell("sacctmgr --immediate modify user root set MaxSubmitJobs=2")
    try:
        while "MaxSubmitJobs=2" not in shell("scontrol show assoc_mgr"):
            time.sleep(0.5)
        refusal = shell(f"{LAUNCH}/slurm-array.sh study.yaml --folder out --no-plot", code=1)
        assert "tuning: job" not in refusal
        assert not shell("squeue --noheader")
        assert "the queue is full (AssocMaxSubmitJobLimit)" in shell(refusal.rpartition("use: ")[2])
    finally:
        shell("sacctmgr --immediate modify user root set MaxSubmitJobs=-1")
    assert_plain_digests()


def test_an_account_that_allows_no_job_is_an_error():
    """The error has Slurm's text."""
    shell("sacctmgr --immediate modify user root set MaxSubmitJobs=0")
    try:
        while "MaxSubmitJobs=0" not in shell("scontrol show assoc_mgr"):
            time.sleep(0.5)
        refusal = " ".join(shell("fedsim sweep study.yaml --folder out --on slurm", code=1).split())
    finally:
        shell("sacctmgr --immediate modify user root set MaxSubmitJobs=-1")
    assert "accepts no job" in refusal
    assert "violates accounting/QOS policy" in refusal
