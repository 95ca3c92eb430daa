"""Predicted and measured seconds of gossip over unequal links: `python -m benchmarks.sites [FOLDER]`, as root.

Four virtual hosts (`launch/limited-hosts.sh`) have a separate link for each pair. The predictions only use the nominal
speeds of these links, without a calibration. The jobs take three minutes.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from itertools import combinations
from pathlib import Path
from typing import Any

import fedsim

SCRIPT = Path(__file__).parents[1] / "launch" / "limited-hosts.sh"
MBIT = (40, 10, 6, 8, 20, 40)  # of the pairs 0-1, 0-2, 0-3, 1-2, 1-3 and 2-3
DIM = 125_000  # A message has 1 MB.
ROUNDS = 15
GRADIENT_SECONDS = 0.2
DESIGN = {"network": "links.csv", "megabytes": 1}
GRAPHS = {
    "ring": {"kind": "ring", "n": 4},
    "fastest ring": {"kind": "fastest_ring", **DESIGN},
    "fastest tree": {"kind": "fastest_tree", **DESIGN},
}


def scenario(topology: dict[str, Any]) -> dict[str, Any]:
    """Return the scenario of a job, in which host i runs node i."""
    return {
        "topology": {**topology, "order": "given"},
        "problem": {"kind": "quadratic", "dim": DIM, "shape": "diagonal"},
        "algorithm": {"kind": "decentralized_sgd", "eta": 0.1},
        "schedule": {"horizon": ROUNDS},
        "record": {"every": ROUNDS, "metrics": ["consensus"]},
        "engine": {"gradient_seconds": GRADIENT_SECONDS},
        "cluster": {"compute": {"gradient_seconds": GRADIENT_SECONDS}, "network": {"file": "links.csv"}},
    }


def main() -> None:
    """Print the table."""
    folder = Path(sys.argv[1] if len(sys.argv) > 1 else "runs/sites").resolve()
    folder.mkdir(parents=True, exist_ok=True)
    links = [f"{u},{v},{mbit},0\n" for (u, v), mbit in zip(combinations(range(4), 2), MBIT, strict=True)]
    (folder / "links.csv").write_text("from,to,mbit,latency_ms\n" + "".join(links))
    print("| graph | predicted, s | measured, s | ratio |\n|---|---|---|---|", flush=True)
    for name, topology in GRAPHS.items():
        file = folder / f"{name.replace(' ', '-')}.yaml"
        file.write_text(json.dumps(scenario(topology)))
        predicted = fedsim.check(file)[0]["cluster"]["horizon_seconds"]
        out = file.with_suffix("")
        command = [SCRIPT, "4", ",".join(map(str, MBIT)), "run", file, "--folder", out, "--no-plot", "--no-progress"]
        job = subprocess.run(command, env={**os.environ, "PYTHON": sys.executable}, capture_output=True, text=True)
        if job.returncode:
            sys.exit(job.stderr[-3000:])
        measured = fedsim.load(out).metrics["wall_seconds"].iloc[-1]
        print(f"| {name} | {predicted:.1f} | {measured:.1f} | {measured / predicted:.2f} |", flush=True)


if __name__ == "__main__":
    main()
