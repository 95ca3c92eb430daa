"""Time and memory at the sizes of papers: `python -m benchmarks.paper_sizes [PATTERN ...]`. This needs Linux.

Each case is a whole command with default settings, at a tenth of its size and at the full size. Its baseline is
`plain_linear.py` or `plain_networks.py`, with the same metrics. Memory is the peak beyond that of the imported modules.
The data and the profiles (see `probe.py`) stay in runs/paper-sizes.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from benchmarks.paper_data import CLIENTS, TABLES

HERE = Path(__file__).parent
FOLDER = Path("runs/paper-sizes").resolve()
Scenario = dict[str, Any]

# With these numbers of rounds, the baselines take at least ten seconds.
ROUNDS = {"rcv1": 550, "real-sim": 400, "news20": 10, "covtype": 180, "gisette": 300}
TOP = {"kind": "top_k", "ratio": 0.01}
METHODS = {
    "gradient_tracking": {"eta": 0.3},
    "choco_sgd": {"eta": 0.3, "gamma": 0.1, "compress": TOP},
    "ef21": {"eta": 0.3, "compress": TOP},
    "nids": {"eta": 0.3},
    "dp_sgd": {"eta": 0.1, "clip_grad": 1.0, "batch_rate": 0.05},
}
LOCAL = {"participants": 50, "local_steps": 2, "batch": {"size": 10}, "lr": 0.05}
ACCOUNTING = "privacy/ledger.py", "privacy/noise_multipliers.py"  # files through which all accounting passes
COMPILING = "numba/core/compiler.py:compile_extra"


class Costs(NamedTuple):
    """The CPU seconds of a process, its peak megabytes beyond its imports, and its profile."""

    seconds: float
    megabytes: float
    profile: dict[str, Any]


Pair = tuple[Costs, Costs | None]  # those of fedsim, and those of the script if there is one


def usage_of(*arguments: str | Path) -> tuple[float, float]:
    """Return the CPU seconds and the peak megabytes of a Python program.

    A process inherits the peak of its parent, so this one must stay small.
    """
    environment = os.environ | {"OMP_NUM_THREADS": "1", "FEDSIM_CORES": "1"}
    process = subprocess.Popen([sys.executable, *arguments], env=environment, stdout=subprocess.DEVNULL)
    _, process.returncode, usage = os.wait4(process.pid, 0)
    if process.returncode:
        sys.exit(f"{arguments}: failed")
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6


_imports: dict[frozenset[str], float] = {}


def costs_of(file: Path, *command: str | Path) -> Costs:
    """Return the costs of a program, and keep its profile in a file."""
    seconds, peak = usage_of(HERE / "probe.py", file, *command)
    profile = json.loads(file.read_text())
    modules = frozenset(profile["modules"])
    if modules not in _imports:
        _imports[modules] = usage_of(HERE / "probe.py", file)[1]
    return Costs(seconds, peak - _imports[modules], profile)


def data_of(shape: str, scale: float) -> dict[str, Any]:
    """Return the section of a data file, which is generated once."""
    is_sparse = shape in TABLES and TABLES[shape][2] > 0
    file = FOLDER / f"{shape}-{scale:g}.{'svm' if is_sparse else 'npz'}"
    if not file.exists():
        usage_of(HERE / "paper_data.py", file, shape, str(scale))
    return {"kind": "libsvm" if is_sparse else "npz", "file": str(file), "task": "classification"}


def convex(shape: str, loss: str, method: str, rounds: int, scale: float, **keys: Any) -> Scenario:
    """Return the scenario of a linear model on 16 nodes, with further keys of the problem."""
    data = data_of(shape, scale) | ({"task": "regression"} if loss == "ridge" else {})
    return {
        "topology": {"kind": "server" if method in ("ef21", "dp_sgd") else "ring", "n": 16},
        "problem": {"kind": loss, "l2": 1e-4, "data": data, **keys},
        "algorithm": {"kind": method, **METHODS.get(method, {})},
        "schedule": {"horizon": rounds},
    }


def private(scale: float) -> Scenario:
    """Return the scenario of DP-SGD on a small problem, which records each of 10,000 rounds."""
    privacy = {"epsilon": 3, "delta": 1e-5, "unit": "record", "relation": "zero_out"}
    return convex("private", "logistic", "dp_sgd", round(10_000 * scale), 1.0) | {"privacy": privacy}


def network(
    shape: str, hidden: int, algorithm: dict[str, Any], rounds: int, scale: float, *, every: int = 1
) -> Scenario:
    """Return the scenario of a network with 111 parameters for each hidden unit.

    It has metrics after `every` rounds. The default is that of fedsim, and the script reads it from the scenario.
    """
    problem = {"kind": "module", "hidden": [hidden], "dtype": "float32", "data": data_of(shape, scale)}
    return {
        "topology": {"kind": "ring" if shape == "nodes" else "server", "n": round(CLIENTS[shape] * scale)},
        "problem": {**problem, "partition": {"kind": "column", "column": "client"}},
        "algorithm": algorithm,
        "schedule": {"horizon": rounds},
        "record": {"every": every},
    }


def cases() -> dict[str, Callable[[float], Scenario]]:
    """Return the function from the scale to the scenario of each case."""
    scenarios: dict[str, Callable[[float], Scenario]] = {}
    for shape, rounds in ROUNDS.items():
        methods = ["gradient_tracking", "choco_sgd", "ef21"] if TABLES[shape][2] else ["gradient_tracking"]
        for loss in ("logistic", "ridge"):
            for method in methods:
                scenarios[f"{shape}/{loss}/{method}"] = partial(convex, shape, loss, method, rounds)
    scenarios["rcv1/logistic/dadao"] = partial(convex, "rcv1", "logistic", "dadao", 200)
    scenarios["rcv1/l1/nids"] = partial(
        convex, "rcv1", "logistic", "nids", 400, composite={"kind": "l1", "weight": 1e-5}
    )
    for method in ("fedavg", "scaffold", "ditto"):
        scenarios[f"clients/{method}"] = partial(network, "clients", 9000, {"kind": method, **LOCAL}, 10)
    many_clients = partial(network, "many-clients", 90, {"kind": "fedavg", **LOCAL})
    scenarios["many-clients/fedavg"] = partial(many_clients, 10)
    scenarios["many-clients/fedavg-two-rows"] = partial(many_clients, 100, every=100)
    for method in ("decentralized_sgd", "gradient_tracking", "choco_sgd"):
        algorithm = {"kind": method, **METHODS.get(method, {}), "eta": 0.05, "batch": {"size": 10}}
        scenarios[f"nodes/{method}"] = partial(network, "nodes", 9000, algorithm, 7)
    scenarios["private/dp_sgd"] = private
    return scenarios


def measure(name: str, scenario: Scenario) -> Pair:
    """Return the costs of fedsim, and those of the script if there is one."""
    profile = FOLDER / f"{name.replace('/', '-')}.json"
    with TemporaryDirectory(dir=FOLDER) as folder:
        file = Path(folder, "case.yaml")
        file.write_text(json.dumps(scenario))
        own = costs_of(profile, "-m", "fedsim", "run", file, "--folder", Path(folder, "run"))
        # Only the first run on a machine compiles.
        if COMPILING in own.profile["seconds"]:
            own = costs_of(profile, "-m", "fedsim", "run", file, "--folder", Path(folder, "again"))
        if "privacy" in scenario:
            return own, None
        script = "plain_networks.py" if scenario["problem"]["kind"] == "module" else "plain_linear.py"
        return own, costs_of(Path(folder, "script.json"), HERE / script, file)


def cells(own: Costs, plain: Costs | None) -> list[str]:
    """Return the figures of the full size for the table."""
    first = f"{own.profile['observations'][0]:.1f}"
    if plain is None:
        accounting = sum(own.profile["seconds"].get(file, 0) for file in ACCOUNTING)
        return [f"{own.seconds:.1f}", f"accounting {accounting / own.seconds:.0%}", first, f"{own.megabytes:.0f}"]
    return [
        f"{own.seconds:.1f} / {plain.seconds:.1f}",
        f"{own.seconds / plain.seconds:.2f}",
        first,
        f"{own.megabytes:.0f} / {plain.megabytes:.0f}",
    ]


def growth_cells(tenth: Pair, full: Pair) -> list[str]:
    """Return the factors by which time and memory grow, each for fedsim and then for the script, if there is one."""
    sizes = [(small, large) for small, large in zip(tenth, full, strict=True) if small and large]
    of_time = " / ".join(f"{large.seconds / small.seconds:.1f}" for small, large in sizes)
    of_memory = " / ".join(f"{large.megabytes / small.megabytes:.1f}" for small, large in sizes)
    return [of_time, of_memory]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patterns", nargs="*", default=["*"], help="names of cases, such as 'rcv1/*'")
    options = parser.parse_args()
    FOLDER.mkdir(parents=True, exist_ok=True)
    print("| case | CPU s | ratio | first row, s | MB | growth of time | growth of memory |")
    print("|---|---|---|---|---|---|---|")
    for name, scenario_at in cases().items():
        if any(fnmatch(name, pattern) for pattern in options.patterns):
            tenth = measure(f"{name}-0.1", scenario_at(0.1))
            full = measure(f"{name}-1", scenario_at(1.0))
            print("|", " | ".join([name, *cells(*full), *growth_cells(tenth, full)]), "|", flush=True)


if __name__ == "__main__":
    main()
