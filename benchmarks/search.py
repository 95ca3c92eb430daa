"""How many runs a search saves against a grid: `python -m benchmarks.search`.

It tunes FedAvgM of `scenarios/search-federated.yaml` over three parameters. Grids and searches have the same ranges,
and the same tuning seed. The cost is the number of simulated rounds, in units of whole runs.
"""

import tempfile
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import numpy as np
import yaml

import fedsim

SCENARIO = Path(__file__).parents[1] / "scenarios" / "search-federated.yaml"
SEARCH_SEEDS = range(5)


def main() -> None:
    scenario = yaml.safe_load(SCENARIO.read_text()) | {"seeds": 1}
    scenario["variants"] = {"FedAvgM": scenario["variants"]["FedAvgM"]}
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, get_context("spawn")) as pool:

        def tune(name: str, overrides: dict) -> tuple[float, float]:
            study = fedsim.sweep(scenario, overrides=overrides, folder=Path(folder, name), executor=pool, jobs=1)
            rounds = sum(run.summary()["last"]["round"] for run in study.tuning.runs)
            return rounds / scenario["schedule"]["horizon"], study.facts["select"]["choices"][0]["value"]

        for n in (3, 4, 5, 6):
            axes = {
                "sweep.algorithm.optimiser.step": {"log": [0.001, 10, n]},
                "sweep.algorithm.server.step": {"log": [0.1, 10, n]},
                "sweep.algorithm.server.momentum": np.linspace(0, 0.95, n),
            }
            print("grid: {:.0f} runs, loss {:.4f}".format(*tune("grid", axes | {"select.trials": None})), flush=True)
        for trials, halving in ((18, None), (36, None), (54, None), (54, {"round": [3, 9]})):
            select = {"select.trials": trials, "select.halving": halving}
            name = "halving" if halving else "search"
            costs, losses = np.array([tune(name, select | {"select.search_seed": seed}) for seed in SEARCH_SEEDS]).T
            spread = f"{np.median(losses):.4f} ({min(losses):.4f} to {max(losses):.4f})"
            print(f"{name}, {trials} trials: {np.median(costs):.0f} runs, loss {spread}", flush=True)


if __name__ == "__main__":
    main()
