"""Start-up: `python -m benchmarks.startup` compares tiny runs with `import torch`, in CPU seconds of new processes."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

TURNS = 3
ROUNDS = """
topology: {kind: ring, n: 8}
problem: {kind: least_squares, data: {kind: synthetic_regression}}
algorithm: {kind: extra}
schedule: {horizon: 100}
"""
EVENTS = ROUNDS.replace("extra", "dadao").replace("100", "20")


def spent(*words: str, environment: dict[str, str] | None = None) -> float:
    """Return the CPU seconds of a Python process."""
    before = os.times()
    subprocess.run([sys.executable, *words], check=True, capture_output=True, env=environment)
    after = os.times()
    return after.children_user + after.children_system - before.children_user - before.children_system


def main() -> None:
    """Print the ratios. The fastest of several turns counts."""
    with tempfile.TemporaryDirectory() as folder:
        rounds, events, results = Path(folder) / "rounds.yaml", Path(folder) / "events.yaml", f"{folder}/results"
        rounds.write_text(ROUNDS)
        events.write_text(EVENTS)
        commands = {
            "import torch": ("-c", "import torch"),
            "rounds": ("-m", "fedsim", "run", str(rounds), "--no-plot", "--folder", results),
            "events": ("-m", "fedsim", "run", str(events), "--no-plot", "--folder", results),
            "rounds with figures": ("-m", "fedsim", "run", str(rounds), "--folder", results),
        }
        empty_cache = {**os.environ, "NUMBA_CACHE_DIR": f"{folder}/cache"}
        first_runs = []
        for _ in range(3):
            first_runs.append(spent(*commands["events"], environment=empty_cache))
            shutil.rmtree(results)
        first, second, third = first_runs
        print(f"After an installation, events take {first / third:.2f} and {second / third:.2f} times the third run")

        times: dict[str, list[float]] = {name: [] for name in commands}
        # The first turn compiles kernels.
        for _ in range(TURNS + 1):
            for name, words in commands.items():
                times[name].append(spent(*words))
                shutil.rmtree(results, ignore_errors=True)
    fastest = {name: min(seconds[1:]) for name, seconds in times.items()}
    for name, seconds in fastest.items():
        print(f"{name:<20}{seconds:6.2f} s{seconds / fastest['import torch']:8.2f} times as long as import torch")


if __name__ == "__main__":
    main()
