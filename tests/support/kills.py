"""Runs that are killed, stopped or suspended at random moments must end as uninterrupted ones do.

`PYTHONPATH=tests python -m support.kills 40 7` starts 40 jobs under mpirun and torchrun, with random numbers from seed
7. It prints what was done to each job, how the job ended, and what was wrong: a job that did not end, an innocent rank
that was blamed, or other numbers than those of an uninterrupted run.

`PYTHONPATH=tests python -m support.kills 60 7 alone` kills single processes instead, in every mode, until there were 60
kills. They save more checkpoints than observations, and are forked from this process, which saves their imports.
"""

import itertools
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path

import fedsim
from fedsim.errors import FedsimError
from support.launching import start

SIZE, TIMEOUT = 3, 8
OWN = """
import os
import time
from dataclasses import dataclass
from pathlib import Path

from fedsim import Mix, Rows, SyncAlgorithm

rank = os.environ.get("OMPI_COMM_WORLD_RANK", os.environ.get("RANK", "0"))
Path(__file__).with_name(f"rank-{rank}").write_text(str(os.getpid()))


@dataclass
class State:
    x: Rows


@dataclass(frozen=True)
class Slow(SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        time.sleep(0.01)
        return State(await Mix(s.x + 0.01 * rng.normal("noise", s.x.shape[1])))
"""
SCENARIO = {
    "name": "slow",
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "quadratic", "dim": 4},
    "algorithm": {"kind": "own.py:Slow"},
    "schedule": {"horizon": 300},
    "record": {"every": 5, "metrics": ["consensus"]},
    "checkpoint": {"every": 20},
    "engine": {"timeout": TIMEOUT},
}
DEEDS = ("kill a rank", "kill a rank", "stop a rank", "suspend all", "suspend all", "kill the launcher", "end the job")


def send(pids, number):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def play(place, kind, deed, rank, delay):
    """Start a job, do the deed so many seconds after its first observation (before: after its start); return its words.

    None: it did not end.
    """
    job = start(kind, SIZE, "run", "s.yaml", "--folder", "out", "--json", cwd=place, fresh=True)
    files = [place / f"rank-{r}" for r in range(SIZE)]
    while not all(file.exists() and file.read_text() for file in files):
        time.sleep(0.05)
    pids = [int(file.read_text()) for file in files]
    while delay >= 0 and not (place / "out/metrics.arrows").exists():
        time.sleep(0.05)
    time.sleep(abs(delay))
    if deed == "suspend all":
        send(pids, signal.SIGSTOP)
        time.sleep(1.5 * TIMEOUT)
        send(pids, signal.SIGCONT)
    elif "rank" in deed:
        send([pids[rank]], signal.SIGKILL if deed == "kill a rank" else signal.SIGSTOP)
    else:
        send([job.pid], signal.SIGKILL if deed == "kill the launcher" else signal.SIGTERM)
    try:
        return job.communicate(timeout=120)[1]
    except subprocess.TimeoutExpired:
        send([*pids, job.pid], signal.SIGKILL)
        return None


def wrong(place, digest, deed, rank, said):
    """Return what is not as it should be, or an empty text."""
    if said is None:
        return "the job did not end"
    if not (place / "out/run.json").exists():
        return "" if deed != "suspend all" else "a suspended job left nothing"
    result = fedsim.load(place / "out")
    error = result.facts.get("error", "")
    blamed = {
        int(found) for found in re.findall(r"(?<!launcher of )rank (\d) (?:has exited|has not|made no|of)", error)
    }
    if deed == "suspend all" and result.status != "finished":
        return f"a suspended job ended as {result.status}: {error}"
    if blamed - ({rank} if "a rank" in deed else set()) or result.facts.get("diverged"):
        return f"blamed wrongly: {error}"
    if "a rank" in deed and result.status == "failed" and not blamed:
        return f"nobody is named: {error}"
    return "" if fedsim.resume(place / "out").digest == digest else "other numbers than an uninterrupted run"


QUIET = {"record": {"every": 200}, "checkpoint": {"every": 3}}
RING, SERVER = {"kind": "ring", "n": 6}, {"kind": "server", "n": 30}
DATA = {"kind": "synthetic_classification", "samples": 12, "dim": 5, "classes": 3}
NETWORK = {"kind": "module", "model": "mlp", "hidden": [8], "data": DATA}
LOGISTIC = {"kind": "logistic", "l2": 0.1, "data": {**DATA, "classes": 2}}
CLUSTER = {
    "compute": {"gradient_seconds": 0.1, "straggler": {"lognormal": 0.5}},
    "links": {"upload": 20, "latency": 0.01},
}
LOCAL = {"participants": 5, "optimiser": {"kind": "sgd", "step": 0.05}}
MODES = {
    "rounds": (RING, LOGISTIC, {"kind": "gradient_tracking", "eta": 0.05, "batch": {"size": 3}}, 90, {}),
    "events": (RING, {"kind": "quadratic", "dim": 3}, {"kind": "dadao"}, 90, {}),
    "clients": (SERVER, LOGISTIC, {"kind": "scaffold", **LOCAL}, 30, {}),
    "private": (
        SERVER,
        LOGISTIC,
        {"kind": "dp_gd", "eta": 0.5, "clip_grad": 1.0},
        45,
        {"privacy": {"epsilon": 2.0, "delta": 1e-4}},
    ),
    "cluster": (SERVER, LOGISTIC, {"kind": "fedavg", **LOCAL}, 30, {"cluster": CLUSTER}),
    "gossip on a cluster": (RING, {"kind": "quadratic", "dim": 3}, {"kind": "dadao"}, 45, {"cluster": CLUSTER}),
    "network": (
        RING,
        NETWORK,
        {"kind": "decentralized_sgd", "eta": 0.05, "batch": {"size": 4}},
        45,
        {"keep": {"best": "loss"}},
    ),
    "study": (
        RING,
        LOGISTIC,
        {"kind": "gradient_tracking", "eta": 0.05},
        24,
        {"seeds": 2, "variants": {"a": {}, "b": {"algorithm.eta": 0.02}}},
    ),
}


def forked(task):
    """Do a task in a new process and return its number; its errors go to the terminal."""
    number = os.fork()
    if number:
        return number
    code = 1
    try:
        task()
        code = 0
    except FedsimError as error:
        print(f"    {type(error).__name__}: {error}", flush=True)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def ended(number):
    """Wait for a process and return its exit code."""
    return os.waitstatus_to_exitcode(os.waitpid(number, 0)[1])


def go_on(scenario, folder):
    """Run a scenario, or resume what a killed process has left of it."""
    if any((folder / name).exists() for name in ("run.json", "study.json")):
        fedsim.resume(folder)
    else:
        fedsim.run(scenario, folder=folder)


def rows_of(folder):
    return fedsim.load(folder).metrics.drop(columns="wall_seconds")


def alone(count, seed):
    """Kill single processes so many times, in each mode in turn, and return how many runs ended otherwise."""
    rng, failures, whole, total = random.Random(seed), 0, {}, 0
    with tempfile.TemporaryDirectory() as root:
        for number in itertools.count():
            if total >= count:
                break
            mode = list(MODES)[number % len(MODES)]
            topology, problem, algorithm, horizon, more = MODES[mode]
            parts = {"topology": topology, "problem": problem, "algorithm": algorithm, "schedule": {"horizon": horizon}}
            scenario = {"name": "killed", **parts, **QUIET, **more}
            if mode not in whole:
                folder = Path(root, f"whole-{mode}")
                # Here, and not in a fork, so that all forks have the modules and kernels that this mode needs.
                go_on(scenario, folder)
                begun = time.monotonic()
                assert ended(forked(partial(go_on, scenario, Path(root, f"again-{mode}")))) == 0, mode
                whole[mode] = folder, time.monotonic() - begun
            folder, (expected, seconds), kills = Path(root, str(number)), whole[mode], 0
            for _ in range(rng.randint(1, 3)):
                process = forked(partial(go_on, scenario, folder))
                time.sleep(rng.uniform(0.02, seconds))
                send([process], signal.SIGKILL)
                if ended(process) < 0:
                    kills += 1
                else:  # It had ended. The machine is faster than it was when the time was measured.
                    seconds *= 0.7
            whole[mode], total = (expected, seconds), total + kills
            code = ended(forked(partial(go_on, scenario, folder)))
            same = code == 0 and fedsim.load(folder).digest == fedsim.load(expected).digest
            is_fine = same and rows_of(folder).equals(rows_of(expected))
            failures += not is_fine
            print(
                f"{number}: {mode}, killed {kills} times in {seconds:.1f} s: {'fine' if is_fine else 'WRONG'}",
                flush=True,
            )
    return failures


def main(count, seed):
    rng, failures = random.Random(seed), 0
    with tempfile.TemporaryDirectory() as root:
        for number in range(-1, count):
            place = Path(root, str(number))
            place.mkdir()
            (place / "own.py").write_text(OWN)
            (place / "s.yaml").write_text(json.dumps(SCENARIO))
            if number < 0:
                digest = fedsim.run(place / "s.yaml", folder=place / "out").digest
                continue
            kind, deed = rng.choice(("mpi", "torch")), rng.choice(DEEDS)
            rank, delay = rng.randrange(SIZE), rng.uniform(-1.0, 3.0)
            said = play(place, kind, deed, rank, delay)
            file = place / "out/run.json"
            facts = json.loads(file.read_text()) if file.exists() else {}
            ended = f"{facts.get('status', 'before it wrote anything')}, {facts.get('error')}"
            try:
                found = wrong(place, digest, deed, rank, said)
            except FedsimError as error:
                found = f"{type(error).__name__}: {error}"
            failures += bool(found)
            print(f"{number}: {kind}, {deed} ({rank}) at {delay:.1f} s: {ended}: {found or 'fine'}", flush=True)
            if found:
                print(f"    {(said or '')[-1500:]}", flush=True)
    return failures


if __name__ == "__main__":
    play_all = alone if "alone" in sys.argv else main
    sys.exit(play_all(int(sys.argv[1]), int(sys.argv[2])) > 0)
