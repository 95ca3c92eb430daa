"""One file for each node: `python -m benchmarks.node_data [NAME ...]`, with names of the functions in `ALL`.

The large data have 512 MB on 16 nodes. Memory is the peak of the largest rank, above that of a tiny run. It needs Linux
and `mpirun`.
"""

from __future__ import annotations

import json
import os
import re
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

import fedsim

N, DIM, RECORDS = 16, 100, 40_000
MEGABYTES = N * DIM * RECORDS * 8 / 1e6
MPIRUN = "mpirun", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none"


def table(node: int, records: int, dim: int = DIM) -> pd.DataFrame:
    """Return random records with the label y."""
    rng = np.random.default_rng(node)
    frame = pd.DataFrame(rng.random((records, dim)) - 0.5).add_prefix("x")
    return frame.assign(y=(frame.x0 > rng.normal(size=records)).astype(int))


def write(folder: Path, kind: str, records: int = RECORDS, n: int = N) -> None:
    """Write n files for the measured run, and n for the tiny one."""
    for name, size in (("large", records), ("tiny", 200)):
        for node in range(n):
            frame, file = table(node, size), folder / f"{name}{node}.{kind}"
            if kind == "npz":
                np.savez(file, X=np.ascontiguousarray(frame.drop(columns="y")), y=frame.y)
            else:
                frame.to_parquet(file, use_dictionary=False)


def run(folder: Path, data: dict[str, Any], n: int = N, rounds: int = 2, **problem: Any) -> Any:
    """Run DProxSGT with the default metrics, which need the optimum."""
    return fedsim.run(
        topology={"kind": "ring", "n": n},
        problem={"kind": "logistic", "l2": 0.1, "data": {"label": "y", **data}, **problem},
        algorithm={"kind": "dproxsgt", "eta": 0.1, "batch": {"size": 10}},
        schedule={"horizon": rounds},
        record={"every": min(rounds, 10)},
        folder=tempfile.mkdtemp(dir=folder),
    )


def of_rank(folder: Path, data: dict[str, Any], limit: int) -> None:
    """Print the megabytes that the large run adds to the peak of this process, which may be limited."""

    def peak() -> float:
        return int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) * 1024 / 1e6

    if limit:
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    peaks = []
    for name in ("tiny", "large"):
        run(folder, data | {"file": str(folder / f"{name}{data['file']}.{data['kind']}")})
        peaks.append(peak())
    print(f"added {peaks[1] - peaks[0]:.0f} MB", flush=True)


def added_megabytes(folder: Path, ranks: int, limit: int = 0, **data: Any) -> int:
    """Return the result of `of_rank` for the largest rank of a job."""
    arguments = json.dumps([{"file": "{node}", **data}, limit])
    line = [*MPIRUN, "-n", str(ranks), sys.executable, "-m", "benchmarks.node_data", "rank", folder, arguments]
    # Arrow's default allocator reserves 1 GiB of addresses. It hardly uses them, but they count for the limit.
    environment = os.environ | ({"ARROW_DEFAULT_MEMORY_POOL": "system"} if limit else {})
    done = subprocess.run(line, env=environment, capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr[-3000:])
    return max(map(int, re.findall(r"added (\d+) MB", done.stdout)))


def memory(folder: Path) -> None:
    """The memory of a rank, against its share of the data."""
    for kind in ("npz", "parquet"):
        write(folder, kind)
        for ranks, options in ((2, {}), (4, {}), (8, {}), (4, {"normalise": "columns", "bias": True})):
            ratio = added_megabytes(folder, ranks, kind=kind, **options) * ranks / MEGABYTES
            print(f"{kind}, {ranks} ranks {options or ''}: {ratio:.2f} x its share", flush=True)


def one_file(folder: Path) -> None:
    """The memory of one process with one Parquet file, against the data."""
    write(folder, "parquet", N * RECORDS, n=1)
    print(f"one Parquet file: {added_megabytes(folder, 1, kind='parquet', file='0') / MEGABYTES:.2f} x the data")


def limited(folder: Path) -> None:
    """Four ranks whose data exceed the memory that each one may allocate, including its libraries."""
    write(folder, "npz", 4 * RECORDS)
    added_megabytes(folder, 4, limit=1700 * 10**6, kind="npz")
    print(f"four ranks with a limit of 1700 MB each have finished on {4 * MEGABYTES:.0f} MB of data")


def small_nodes(folder: Path) -> None:
    """The CPU time of 200 nodes with 50 records, against one joined file."""
    frames = [table(node, 50, dim=10).assign(node=node) for node in range(200)]
    for name, frame in (*enumerate(frames), ("all", pd.concat(frames))):
        frame.to_csv(folder / f"{name}.csv", index=False)

    def seconds(name: str, rounds: int) -> float:
        start = time.process_time()
        run(folder, {"kind": "csv", "file": f"{folder}/{name}.csv", "drop": ["node"]}, 200, rounds, partition="node")
        return time.process_time() - start

    trials = [[[seconds(name, rounds) for name in ("{node}", "all")] for rounds in (1, 5001)] for _ in range(4)]
    start, whole = np.min(trials, axis=0)
    separate, joined = whole - start
    print(f"200 small nodes: rounds {separate / joined:.2f} x; start {start[0]:.2f} s instead of {start[1]:.2f} s")


ALL = memory, one_file, limited, small_nodes

if __name__ == "__main__":
    if sys.argv[1:2] == ["rank"]:
        of_rank(Path(sys.argv[2]), *json.loads(sys.argv[3]))
    for measure in ALL:
        if measure.__name__ in (sys.argv[1:] or [measure.__name__]):
            with tempfile.TemporaryDirectory() as scratch:
                measure(Path(scratch))
