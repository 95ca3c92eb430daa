"""Compares small runs on a GPU with the same runs on the CPU, for `fedsim doctor --gpu`.

In one process, the run on the GPU is interrupted and resumed. In a job of several processes, each one uses its GPU, and
all of them need the same temporary folder, so they must run on one host.
"""

from __future__ import annotations

import io
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stderr, suppress
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.errors import InputError
from fedsim.parallel import machine
from fedsim.parallel.collectives import compute_on_root, connected
from fedsim.problems.networks.lanes import MOST_LANES
from fedsim.runtime.user_hooks import Progress
from fedsim.study.run import resume, run
from fedsim.testing.device_cases import CASES, NODES, WITH_DROPOUT, Case
from fedsim.testing.guard_cases import GUARD_CASES, GuardCase, guard_differences
from fedsim.testing.lane_cases import LANE_CASES, SETTINGS, LaneCase, change_settings

type AnyCase = Case | LaneCase | GuardCase

RELATIVE = 1e-7  # largest difference of a metric; all cases compute in float64
ABSOLUTE = 1e-20  # A consensus error of equal models consists of rounding errors.


def compare_devices(
    show: Callable[[str], None], cases: Mapping[str, AnyCase] = CASES | LANE_CASES | GUARD_CASES
) -> dict[str, Any]:
    """Run each case on the GPU and on the CPU, or with and without lanes, and return a report.

    Its `problems` describe those that fail or differ.

    Args:
        show: called with each line of the report as soon as it is known.

    Raises:
        InputError: there is no GPU, or the job has too many processes.
    """
    job = connected()
    if job.size > NODES:
        raise InputError(f"--gpu: got {job.size} processes, but the cases have {NODES} nodes. Use at most {NODES}")
    device = machine.usable("cuda", job).name
    show(f"comparing {len(cases)} small runs on {device} with the CPU, in {job.size} process(es)")
    # Rank 0 creates the folder, and sends its name to all ranks in a dictionary.
    created = compute_on_root(lambda: {"name": tempfile.mkdtemp(prefix="fedsim-gpu-")}, job)
    folder = Path(created["name"])
    failures = []
    try:
        for name, case in cases.items():
            failure = _failure_of_case(name, case, folder, device)
            show(f"  {name:<24} {failure or 'agrees'}")
            if failure:
                failures.append(f"{name}: {failure}")
        # Rank 0 waits here for the other ranks, which may still read their results, before it removes the folder.
        job.gather_objects(None)
    finally:
        if job.rank == 0:
            shutil.rmtree(folder, ignore_errors=True)
    show(f"{len(failures)} of {len(cases)} cases fail or differ" if failures else "no problems found")
    return {"device": device, "processes": job.size, "cases": list(cases), "problems": failures}


def _failure_of_case(name: str, case: AnyCase, root: Path, device: str) -> str:
    """Return how the runs of a case differ or fail, or an empty text if they agree."""
    try:
        with redirect_stderr(io.StringIO()):  # The notes of these runs do not concern the user.
            if isinstance(case, GuardCase):
                return guard_differences(case, device)
            if isinstance(case, LaneCase):
                return lane_differences(case, root / name)
            # A GPU has other random numbers for dropout, so only the counts of such cases can agree.
            return differences(case, root / name, only_counts=name in WITH_DROPOUT)
    # A report of all cases is worth more than the first traceback.
    except Exception as error:
        return f"{type(error).__name__}: {error}"


def differences(case: Case, folder: Path, only_counts: bool = False, relative: float = RELATIVE) -> str:
    """Run a case on the CPU and on the GPU, and describe the metrics that differ. An empty text means that all agree.

    `only_counts` restricts the comparison to integer columns. `relative` is the relative tolerance.
    """
    on_cpu = _result(case, "cpu", folder / "cpu")
    on_gpu = _result(case, "cuda", folder / "cuda")
    # In a job of several processes, only rank 0 gets the results and compares them.
    if on_cpu is None or on_gpu is None:
        return ""
    if on_gpu.facts["problem"]["device"] == "cpu":
        return "the problem has stayed on the CPU"
    expected = on_cpu.metrics.select_dtypes("integer" if only_counts else "number")
    lines = []
    for name, values in expected.items():
        if _depends_on_real_time(str(name), case):
            continue
        actual = on_gpu.metrics[name]
        if not np.allclose(actual, values, rtol=relative, atol=ABSOLUTE, equal_nan=True):
            lines.append(f"{name} is {actual.tolist()} instead of {values.tolist()}")
    return "; ".join(lines)


def lane_differences(case: LaneCase, folder: Path, lanes: Sequence[int] = (MOST_LANES,)) -> str:
    """Run a network on the GPU without lanes and with these numbers of them, and describe what is not as expected."""
    job = connected()
    sections = {
        "topology": {"kind": "ring", "n": max(3, job.size)},
        "problem": case.problem,
        "algorithm": {"kind": "dproxsgt", "eta": 0.05, "batch": {"size": 16, "kind": "epoch"}},
        "schedule": {"horizon": 8},
        "record": {"every": 1, "metrics": ["consensus"]},
    }
    hook = change_settings if job.size == 1 else None  # Only rank 0 would call it.
    results = []
    for most in (0, *lanes):
        SETTINGS["scale"] = 1.0
        results.append(_result(sections | {"engine": {"lanes": most}}, "cuda", folder / f"lanes {most}", hook))
    for result in results[1:]:
        way = result.facts["problem"]["rows"]
        if result.digest != results[0].digest:
            return f"its digest differs from that of the plain loop. Its nodes were computed {way}"
        if case.way not in way and (hook or "settings" not in case.way):
            return f"its nodes were computed {way}"
    return ""


def _depends_on_real_time(column: str, case: Case) -> bool:
    """Return whether a column of a case's metrics depends on real clocks, and therefore differs between runs."""
    has_measured_speeds = case.get("cluster", {}).get("compute", {}).get("gradient_seconds") == "measured"
    if has_measured_speeds:
        return "seconds" in column
    return "wall_seconds" in column


def _result(case: Case, device: str, folder: Path, progress: Progress | None = None) -> Any:
    """Run a case on a device, and return its result. In a job, only rank 0 gets it, and the others get None."""
    # A resumed run records its steps in its second round, and then replays them.
    defaults = {"schedule": {"horizon": 5}, "record": {"every": 1}, "checkpoint": {"every": 1}}
    engine = {**case.get("engine", {}), "device": device, "tf32": False}
    sections: Case = {**defaults, **case, "engine": engine}
    if device == "cpu" or connected().size > 1:
        return run(**(sections | _objects(case)), folder=folder)
    # In a single process, the run on the GPU is interrupted and resumed, which also tests its checkpoints.
    with suppress(InterruptedError):
        run(**(sections | _objects(case)), folder=folder, progress=_interrupt)
    return resume(folder, **_objects(case), progress=progress)


def _objects(case: Case) -> dict[str, Any]:
    """Return the sections of a case that are Python objects, which `resume` cannot read from the run's folder.

    A used problem cannot move to another device, so a case gives a function that creates a new one for every run. An
    algorithm's section counts as an object if it contains a function, such as a custom client.
    """
    objects = {"problem": case["problem"]()} if callable(case["problem"]) else {}
    if any(map(callable, case["algorithm"].values())):
        objects["algorithm"] = case["algorithm"]
    return objects


def _interrupt(_name: str, now: float, _horizon: float, _row: Mapping[str, Any]) -> None:
    """Interrupt a run once it reports a progress of 2, in rounds or in units of time."""
    if now >= 2:
        raise InterruptedError
