"""Time and memory at the sizes of papers: `python -m benchmarks.paper_sizes [PATTERN ...]`. This needs Linux.

Each case is a whole command with default settings. Its baseline is a script of `plain_scripts.py` with the same
metrics. The data are generated once, in runs/paper-sizes. Memory is the peak beyond that of the imports.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from fnmatch import fnmatch
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
from scipy import sparse
from sklearn.datasets import dump_svmlight_file

FOLDER = Path("runs/paper-sizes").resolve()
# Records, features, and non-zero features of a record (0: dense).
SHAPES = {
    "rcv1": (20_242, 47_236, 74),
    "real-sim": (72_309, 20_958, 51),
    "news20": (19_996, 1_355_191, 455),
    "covtype": (581_012, 54, 0),
    "gisette": (6_000, 5_000, 0),
}
ROUNDS = {"rcv1": 500, "real-sim": 500, "news20": 15, "covtype": 100, "gisette": 200}
TOP = {"kind": "top_k", "ratio": 0.01}
METHODS = {
    "gradient_tracking": {"eta": 0.3},
    "choco_sgd": {"eta": 0.3, "gamma": 0.1, "compress": TOP},
    "ef21": {"eta": 0.3, "compress": TOP},
}
LOCAL = {"participants": 50, "local_steps": 2, "batch": {"size": 10}, "lr": 0.05}


class Costs(NamedTuple):
    """CPU seconds and peak megabytes of a process."""

    seconds: float
    megabytes: float


def costs(*arguments: str | Path) -> Costs:
    """Return the costs of a Python program."""
    environment = os.environ | {"OMP_NUM_THREADS": "1", "FEDSIM_CORES": "1"}
    process = subprocess.Popen([sys.executable, *arguments], env=environment, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = status
    if status:
        sys.exit(f"{arguments}: failed")
    return Costs(usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024)


def table(name: str) -> Path:
    """Return a file with records of norm 1 in a shape of `SHAPES`, and labels -1 and 1."""
    records, width, entries = SHAPES[name]
    file = FOLDER / f"{name}.{'svm' if entries else 'npz'}"
    if file.exists():
        return file
    generator = np.random.default_rng(0)
    decay = 1 / np.arange(1, width + 1) ** 0.8
    features: Any
    if entries:
        places = np.arange(records).repeat(entries), generator.choice(width, records * entries, p=decay / decay.sum())
        features = sparse.csr_matrix((generator.random(records * entries), places), (records, width))
        features = sparse.diags(1 / np.sqrt(features.multiply(features).sum(1).A1)) @ features
        features.data = features.data.round(6)
    else:
        features = generator.normal(size=(records, width)) * decay**0.5
        features /= np.linalg.norm(features, axis=1, keepdims=True)
    labels = np.sign(features @ generator.normal(size=width) + 0.1 * generator.normal(size=records))
    if entries:
        dump_svmlight_file(features, labels, str(file), zero_based=False)
    else:
        np.savez(file, X=features, y=labels)
    return file


def convex(name: str, loss: str, method: str) -> dict[str, Any]:
    """Return the scenario of a linear model on 16 nodes."""
    data = {"kind": "libsvm" if SHAPES[name][2] else "npz", "file": str(table(name))}
    data["task"] = "regression" if loss == "ridge" else "classification"
    return {
        "topology": {"kind": "server" if method == "ef21" else "ring", "n": 16},
        "problem": {"kind": loss, "l2": 1e-4, "data": data},
        "algorithm": {"kind": method, **METHODS[method]},
        "schedule": {"horizon": ROUNDS[name]},
    }


def networks(clients: int, topology: str, algorithm: dict[str, Any], rounds: int) -> dict[str, Any]:
    """Return the scenario of a network with a million parameters, on clients with log-normal numbers of records."""
    file = FOLDER / f"clients-{clients}.npz"
    if not file.exists():
        generator = np.random.default_rng(0)
        sizes = np.maximum(2, generator.lognormal(1.8, 1, clients)).astype(int)
        features = generator.standard_normal((sizes.sum(), 100), dtype=np.float32)
        np.savez(file, X=features, y=features[:, :10].argmax(1), client=np.arange(clients).repeat(sizes))
    data = {"kind": "npz", "file": str(file), "task": "classification"}
    partition = {"kind": "column", "column": "client"}
    return {
        "topology": {"kind": topology, "n": clients},
        "problem": {"kind": "module", "hidden": [9000], "dtype": "float32", "data": data, "partition": partition},
        "algorithm": algorithm,
        "schedule": {"horizon": rounds},
        "record": {"every": rounds},
    }


def cases() -> dict[str, tuple[Any, ...]]:
    """Return the function and the arguments of each case's scenario."""
    found: dict[str, tuple[Any, ...]] = {}
    for name, (_, _, entries) in SHAPES.items():
        for loss in ("logistic", "ridge"):
            for method in METHODS if entries else ["gradient_tracking"]:
                found[f"{name}/{loss}/{method}"] = convex, name, loss, method
    for method in ("fedavg", "scaffold", "ditto"):
        found[f"clients/{method}"] = networks, 3400, "server", {"kind": method, **LOCAL}, 10
    for method in ("decentralized_sgd", "gradient_tracking", "choco_sgd"):
        algorithm = {"kind": method, **METHODS.get(method, {}), "eta": 0.05, "batch": {"size": 10}}
        found[f"nodes/{method}"] = networks, 100, "ring", algorithm, 8
    return found


def main() -> None:
    """Print the table."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    imports = costs("-c", "import torch, numba, pandas, pyarrow, sklearn.datasets, matplotlib.figure").megabytes
    script = Path(__file__).with_name("plain_scripts.py")
    imports_of_script = costs(script).megabytes
    print("| case | CPU s | of the script | ratio | MB | of the script |\n|---|---|---|---|---|---|", flush=True)
    for name, (scenario, *arguments) in cases().items():
        if not any(fnmatch(name, pattern) for pattern in sys.argv[1:] or ["*"]):
            continue
        with TemporaryDirectory(dir=FOLDER) as folder:
            file = Path(folder, "case.yaml")
            file.write_text(json.dumps(scenario(*arguments)))
            own = costs("-m", "fedsim", "run", file, "--folder", Path(folder, "run"))
            plain = costs(script, file)
        times = f"{own.seconds:.1f} | {plain.seconds:.1f} | {own.seconds / plain.seconds:.2f}"
        print(
            f"| {name} | {times} | {own.megabytes - imports:.0f} | {plain.megabytes - imports_of_script:.0f} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
