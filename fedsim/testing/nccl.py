"""Checks NCCL between two processes on this machine, for `fedsim doctor --nccl`. One GPU is enough.

NCCL refuses two ranks on one GPU, unless they claim different hosts. It then sends through sockets on the loopback
address. The check starts this module three times under torchrun: to compare runs, to lose a rank, and to resume.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from subprocess import PIPE, Popen, TimeoutExpired
from typing import Any

CASE_NAMES = ("dsgd-norm", "fedavg", "top-k", "choco-qsgd", "diloco-top-k", "moe_training", "lanes")
ON_LOOPBACK = {"NCCL_SOCKET_IFNAME": "lo", "GLOO_SOCKET_IFNAME": "lo", "NCCL_NET": "Socket", "NCCL_IB_DISABLE": "1"}
WITHOUT_NVLINK = {"NCCL_MNNVL_ENABLE": "0", "NCCL_NVLS_ENABLE": "0"}
MOST_SECONDS = 900  # of a job, which may have to compile kernels


def check_nccl(show: Callable[[str], None]) -> dict[str, Any]:
    """Run the three jobs, and return a report whose `problems` describe what has failed.

    Raises:
        InputError: there is no GPU.
    """
    from fedsim.parallel.machine import refuse_missing_gpu

    refuse_missing_gpu()
    with tempfile.TemporaryDirectory(prefix="fedsim-nccl-") as name:
        problems = _problems_of_jobs(Path(name), show)
    show("\n".join(problems) or "no problems found")
    return {"processes": 2, "cases": [*CASE_NAMES, "killed-rank"], "problems": problems}


def _problems_of_jobs(folder: Path, show: Callable[[str], None]) -> list[str]:
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    environment = os.environ | ON_LOOPBACK | WITHOUT_NVLINK
    for part in ("compare", "kill", "resume"):
        command = [*launcher, "--nproc-per-node", "2", "-m", __name__, part, str(folder)]
        with Popen(command, env=environment, encoding="utf-8", errors="replace", stdout=PIPE, stderr=PIPE) as job:
            try:
                output, errors = job.communicate(timeout=MOST_SECONDS)
            except TimeoutExpired:
                job.terminate()  # torchrun then ends its processes.
                return [f"the job '{part}' has not ended within {MOST_SECONDS} s"]
        for line in output.splitlines():
            if line.startswith("  "):  # the verdict of a case
                show(line)
        report = folder / f"{part}.json"
        if not report.is_file() or bool(job.returncode) != (part == "kill"):
            return [f"the job '{part}' has ended with the code {job.returncode}: {errors[-3000:]}"]
        if problems := json.loads(report.read_text(encoding="utf-8")):
            return problems
    show(f"  {'killed-rank':<24} the job ends, and resumes to the same digest")
    return []


def _work_of_rank(part: str, folder: Path) -> None:
    os.environ["NCCL_HOSTID"] = f"fedsim-{os.environ['RANK']}"
    import torch

    import fedsim
    from fedsim.parallel.collectives import connected
    from fedsim.parallel.links import ThroughHost, links_between
    from fedsim.parallel.machine import usable
    from fedsim.testing import device_cases, devices, lane_cases

    job = connected()
    process_ids = job.gather_objects(os.getpid())

    def report(problems: list[str]) -> None:
        if job.rank == 0:
            (folder / f"{part}.json").write_text(json.dumps(problems), encoding="utf-8")

    def kill_other_rank(_name: str, now: float, *_: Any) -> None:
        if now == 10:
            report([])
            os.kill(process_ids[1], signal.SIGKILL)

    def show(line: str) -> None:
        if job.rank == 0:
            print(line, flush=True)

    sections = device_cases.case(device_cases.DSGD, device_cases.RING, engine={"device": "cuda"})
    sections |= {"schedule": {"horizon": 40}, "record": {"every": 1}, "checkpoint": {"every": 4}}
    if part == "kill":
        fedsim.run(sections, folder=folder / "killed", progress=kill_other_rank)
    elif part == "resume":
        results: list[Any] = [fedsim.resume(folder / "killed"), fedsim.run(sections, folder=folder / "whole")]
        report([] if results[0].digest == results[1].digest else ["the resumed run differs from an uninterrupted one"])
    elif isinstance(links_between(torch.device(usable("cuda", job).name), job), ThroughHost):
        report(["the processes send through the memory of the host, and not by NCCL"])
    else:
        cases = device_cases.CASES | lane_cases.LANE_CASES
        report(devices.compare_devices(show, {name: cases[name] for name in CASE_NAMES})["problems"])


if __name__ == "__main__":
    _work_of_rank(sys.argv[1], Path(sys.argv[2]))
