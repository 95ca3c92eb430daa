"""The memory that checkpoints need on rank 0: `python -m benchmarks.checkpoint_memory`. This needs Linux and Open MPI.

Four ranks run DProxSGT on 48 nodes with a million parameters: without a checkpoint, with one, and from it. Each job has
new processes. The peaks are read before the final models are written, because these could hide the checkpoint.
"""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

MPIRUN = ["mpirun", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none", "-n", "4"]
DATA = {"kind": "synthetic_classification", "samples": 8}
SCENARIO = {
    "topology": {"kind": "ring", "n": 48},
    "problem": {"kind": "module", "hidden": [1000, 1000], "dtype": "float32", "shortcuts": False, "data": DATA},
    "algorithm": {"kind": "dproxsgt", "eta": 0.01},
    "schedule": {"horizon": 1},
    "record": {"metrics": ["consensus"]},
}


def run_as_rank(case: str, folder: Path) -> None:
    """Write the peak megabytes of each rank to a file, and interrupt the run."""
    import fedsim
    from fedsim.errors import Stopped
    from fedsim.parallel.collectives import connected
    from fedsim.runtime.play import Simulation

    def measure(*_: Any) -> None:
        own = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1.024e-3
        if peaks := connected().gather_on_root(own):
            (folder / "peaks.json").write_text(json.dumps(peaks))
        raise Stopped

    with mock.patch.object(Simulation, "finish", measure), suppress(Stopped):
        if case == "resume":
            fedsim.resume(folder / "checkpoint")
        else:
            fedsim.run(SCENARIO | ({"checkpoint": {"every": 1}} if case == "checkpoint" else {}), folder=folder / case)


def main() -> None:
    """Start the jobs, and print the table."""
    if sys.argv[1:]:
        run_as_rank(sys.argv[1], Path(sys.argv[2]))
        return
    print("| job | rank 0, MB | largest other rank, MB | added to the lead of rank 0, MB |\n|---|---|---|---|")
    leads = {}
    with tempfile.TemporaryDirectory() as folder:
        for case in "plain", "checkpoint", "resume":
            subprocess.run([*MPIRUN, sys.executable, "-m", "benchmarks.checkpoint_memory", case, folder], check=True)
            first, *others = json.loads(Path(folder, "peaks.json").read_text())
            leads[case] = first - max(others)
            print(f"| {case} | {first:.0f} | {max(others):.0f} | {leads[case] - leads['plain']:.0f} |", flush=True)
        n_bytes = max(file.stat().st_size for file in Path(folder).rglob("state-*.npz"))
    print(f"The checkpoint has {n_bytes / 1e6:.0f} MB.")


if __name__ == "__main__":
    main()
