"""Write an archive with results for each kind of run: `python tests/results/formats/make.py`.

Run it with the code of a released version, and add the new `tests/results/formats/VERSION.tar.xz`. Later versions must
open, compare, plot and resume these folders. `expected.json` holds the last row of metrics of the same runs without an
interruption, and `predictions.json` the probabilities that the runs in `fitted` give to the rows of `data/3.csv`.
`coefficients.json` has those of the run `redundant`, and `guarantee.json` the covered facts of the run `protected`.
"""

import json
import os
import shutil
import signal
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import fedsim
from fedsim.errors import Stopped
from fedsim.results.folder import to_json, write_facts
from fedsim.results.protected import covered_facts

RIDGE = {"kind": "ridge", "l2": 0.5, "data": {"kind": "synthetic_regression", "samples": 12, "dim": 4}}
CLASSES = {"kind": "synthetic_classification", "samples": 12, "dim": 4, "classes": 3}
NETWORK = {"kind": "module", "model": "mlp", "hidden": [3], "data": {**CLASSES, "samples": 16}}
# One raw table for each node, with categories and missing cells.
SITES = {"kind": "csv", "file": "data/{node}.csv", "label": "y", "missing": "mean", "categorical": ["ward"]}
LOCAL_STEPS = {"local_steps": 2, "batch": {"size": 4}, "optimiser": {"kind": "sgd", "step": 0.05}}
# Messages are still on their way when the run is interrupted.
UNEQUAL = {"compute": {"gradient_seconds": 0.1, "speed": [1, 2, 0.5, 1, 1]}, "links": {"upload": 1, "latency": 0.2}}
RANGED = {"file": "data/{node}.csv", "label": "y", "ranges": {"x": [-5, 5], "ward": ["10", "20"], "y": ["no", "yes"]}}
GUARANTEE = {"epsilon": 8, "delta": 1e-5}
PRIVATE = {
    "topology": {"kind": "server", "n": 7},
    "problem": {"kind": "logistic", "data": {**RANGED, "held_out": 0.25}},
    "algorithm": {"kind": "diff2_gd"},
    "schedule": {"horizon": 12},
}
RUNS = {
    "rounds": {
        "topology": {"kind": "ring", "n": 5},
        "problem": RIDGE,
        "algorithm": {"kind": "gradient_tracking", "eta": 0.02, "batch": {"size": 3}},
        "schedule": {"horizon": 12},
    },
    "events": {
        "topology": {"kind": "ring", "n": 5},
        "problem": RIDGE,
        "algorithm": {"kind": "dadao"},
        "schedule": {"kind": "poisson", "horizon": 12},
    },
    "unequal": {
        "topology": {"kind": "ring", "n": 5},
        "problem": RIDGE,
        "algorithm": {"kind": "dadao"},
        "schedule": {"horizon": 12},
        "cluster": UNEQUAL,
    },
    "mailboxes": {
        "topology": {"kind": "ring", "n": 5},
        "problem": RIDGE,
        "algorithm": {"kind": "asy_sonata", "eta": 0.02},
        "schedule": {"horizon": 12},
        "cluster": {**UNEQUAL, "loss": 0.2},
    },
    "channel": {
        "topology": {"kind": "ring", "n": 5},
        "problem": RIDGE,
        "algorithm": {"kind": "choco_sgd", "eta": 0.02},
        "schedule": {"horizon": 12},
        "channel": {"noise": 0.01, "drop": {"p": 0.2, "r": 0.5}, "delay": {"max": 3}},
    },
    "clients": {
        "topology": {"kind": "server", "n": 8},
        "problem": RIDGE,
        "algorithm": {"kind": "scaffold", "participants": {"kind": "poisson", "rate": 0.4}, **LOCAL_STEPS},
        "schedule": {"horizon": 12},
        "cluster": {"compute": {"sample_seconds": 0.001}, "links": {"upload": 1, "latency": 0.01}},
    },
    "network": {
        "topology": {"kind": "ring", "n": 4},
        "problem": NETWORK,
        "algorithm": {"kind": "decentralized_sgd", "eta": 0.05, "batch": {"size": 4}},
        "schedule": {"horizon": 12},
    },
    "private": {
        "topology": {"kind": "server", "n": 12},
        "problem": NETWORK,
        "algorithm": {"kind": "dp_fedavg", "client_rate": 0.5, "clip_model": 0.5, "eta": 0.05, "local_steps": 2},
        "privacy": {"delta": 0.01, "relation": "add_remove", "unit": "user", "multipliers": {"model": 1.5}},
        "schedule": {"horizon": 12},
    },
    "personal": {
        "topology": {"kind": "server", "n": 6},
        "problem": {**NETWORK, "partition": {"kind": "node", "held_out": 0.25, "validation": 0.25}},
        "algorithm": {"kind": "ditto", "participants": 3, **LOCAL_STEPS},
        "schedule": {"horizon": 12},
    },
    "sites": {
        "topology": {"kind": "server", "n": 7},
        "problem": {"kind": "logistic", "l2": 0.1, "data": SITES},
        "algorithm": {"kind": "scaffold", "participants": 4, **LOCAL_STEPS},
        "schedule": {"horizon": 12},
    },
    # Its checkpoints have the tests of convergence.
    "converging": {"topology": {"kind": "ring", "n": 5}, "problem": RIDGE, "algorithm": {"kind": "dproxsgt"}},
    # Its state has the noisy means and deviations of the columns.
    "standardised": {**PRIVATE, "privacy": {**GUARANTEE, "secure_noise": False}},
    # Its state has the whitened coordinates.
    "whitened": {
        "topology": {"kind": "ring", "n": 5},
        "problem": {"kind": "least_squares", "data": {"kind": "diabetes", "normalise": "columns"}},
        "algorithm": {"kind": "dproxsgt"},
    },
    # Its checkpoints have the moments of exact diffusion, and the losses of the batches since the last row.
    "recipe": {
        "topology": {"kind": "ring", "n": 4},
        "problem": NETWORK,
        "algorithm": {
            "kind": "exact_diffusion",
            "eta": {"kind": "step", "from": 0.05, "warm_up": "1 epoch", "warm_up_from": 0.1, "at": [0.7]},
            "optimiser": {"kind": "sgd", "momentum": 0.9},
            "batch": {"size": 4, "kind": "epoch"},
        },
        "schedule": {"horizon": "3 epochs"},
        "record": {"every": 4, "metrics": ["train_loss", "loss"]},
    },
    # It is interrupted below its peak, to which its corrections refer.
    "below-peak": {
        "topology": {"kind": "ring", "n": 5},
        "problem": RIDGE,
        "algorithm": {"kind": "nids", "eta": {"kind": "exponential", "from": 0.05, "factor": 0.9}},
        "schedule": {"horizon": 12},
    },
    # Its models have weights for gaps, and it samples a share of the clients.
    "marked": {
        "topology": {"kind": "server", "n": 7},
        "problem": {"kind": "logistic", "l2": 0.1, "data": {**SITES, "missing": "mark", "missing_values": [-999]}},
        "algorithm": {"kind": "fedsam", "participants": 0.5, **LOCAL_STEPS},
        "schedule": {"horizon": 12},
    },
}
# These runs finish, so their folders have the categories and moments of the tables.
SCALED = {**SITES, "normalise": "columns"}
FITTED = {
    "linear": {"kind": "logistic", "l2": 0.1, "data": {**SCALED, "bias": True}},
    "network": {**NETWORK, "data": SCALED},
}
# Its preparation has the linear relation between the categories and the intercept.
REDUNDANT = {"kind": "least_squares", "data": {**SITES, "label": "x"}}
COMMON = {"record": {"every": 2}, "checkpoint": {"every": 5}}
STUDY = {
    **RUNS["rounds"],
    "name": "study",
    "seeds": 2,
    "variants": {"tracking": {}, "DGD": {"algorithm": {"kind": "dgd", "eta": 0.02}}},
    "record": {"every": 2},
}
SWEEP = {**STUDY, "name": "sweep", "seeds": 1, "sweep": {"algorithm.eta": [0.01, 0.02]}}
SEARCH = {
    **RUNS["rounds"],
    "name": "search",
    "record": {"every": 2},
    "sweep": {"algorithm.eta": {"log_uniform": [0.001, 0.05]}},
    "select": {"metric": "loss", "seeds": 1, "trials": 4, "halving": {"round": [4]}},
}
# Its tuning runs are rows of a table, and have no folders.
TUNED = {
    "name": "tuned",
    "topology": {"kind": "ring", "n": 5},
    "problem": RIDGE,
    "baselines": ["nids"],
    "select": {"to": "distance=1e-3", "cost": "communications", "budget": 200, "trials": 3},
}
# Its trials have no curves.
LEAN = {
    **RUNS["rounds"],
    "name": "lean",
    "baselines": ["decentralized_sgd"],
    "select": {"metric": "loss", "trials": 3},
}
PER_SEED = {**TUNED, "name": "per-seed", "seeds": 2, "select": {**TUNED["select"], "per_seed": ["nids"]}}


def interrupt(run, now, horizon, row):
    """End the run as a scheduler does, between two checkpoints."""
    if now >= 6:
        os.kill(os.getpid(), signal.SIGTERM)


def _kill_in_the_middle(folder: Path) -> None:
    """Leave what a process leaves that the system ends at once: an open stream of metrics, and no last word."""

    def kill(run, now, horizon, row):
        if now >= 8:
            os.kill(os.getpid(), signal.SIGKILL)

    child = os.fork()
    if not child:
        fedsim.run({"name": "rounds", **RUNS["rounds"], **COMMON}, folder=folder, progress=kill)
    os.waitpid(child, 0)


@contextmanager
def _beside(data: Path, folder: Path) -> Iterator[None]:
    """Work next to a temporary copy of `data`, and remove this place from the run that is written to `folder`."""
    with tempfile.TemporaryDirectory() as scratch:
        shutil.copytree(data, Path(scratch, "data"))
        os.chdir(scratch)
        yield
        os.chdir("/")
    # Results name their working directory, which is gone. They then find their data in a folder above their own.
    write_facts(folder / "run.json", {**fedsim.load(folder).facts, "base": "/"})


def main(root: Path) -> None:
    """Write all folders."""
    data = shutil.copytree(Path(__file__).parents[2] / "search" / "sites", root / "data")
    expected = {}
    for name, sections in RUNS.items():
        scenario = {"name": name, **COMMON, **sections}
        folder = root / "interrupted" / name
        with _beside(data, folder):
            last = fedsim.run(scenario, folder=name).metrics.iloc[-1].to_dict()
            with suppress(Stopped):
                fedsim.run(scenario, folder=folder, progress=interrupt)
        del last["wall_seconds"]
        expected[name] = {key: value for key, value in last.items() if isinstance(value, int | float)}
        assert fedsim.load(folder).status == "interrupted"
    predictions = {}
    for name, problem in FITTED.items():
        folder = root / "fitted" / name
        with _beside(data, folder):
            result = fedsim.run({"name": name, **RUNS["sites"], "problem": problem}, folder=folder)
            predictions[name] = result.predict_proba("data/3.csv").to_dict("list")
    with _beside(data, root / "redundant"):
        result = fedsim.run({"name": "redundant", **RUNS["sites"], "problem": REDUNDANT}, folder=root / "redundant")
        (root / "coefficients.json").write_text(result.coefficients().to_json(double_precision=15))
    with _beside(data, root / "protected"):
        result = fedsim.run({"name": "protected", **PRIVATE, "privacy": GUARANTEE}, folder=root / "protected")
        (root / "guarantee.json").write_text(to_json(covered_facts(result)))
    _kill_in_the_middle(root / "killed")
    fedsim.run(STUDY, folder=root / "study")
    fedsim.sweep(SWEEP, folder=root / "sweep")
    fedsim.sweep(SEARCH, folder=root / "search")
    fedsim.sweep(TUNED, folder=root / "tuned")
    fedsim.sweep(LEAN, folder=root / "lean")
    fedsim.sweep(PER_SEED, folder=root / "per-seed")
    (root / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")
    (root / "predictions.json").write_text(json.dumps(predictions, indent=1) + "\n")


def pack(root: Path) -> Path:
    """Write the files of a version's folder into its archive, without their owners and dates."""
    target = Path(__file__).with_name(f"{root.name}.tar.xz")
    with tarfile.open(target, "x:xz") as archive:
        for file in sorted(filter(Path.is_file, root.rglob("*"))):
            entry = tarfile.TarInfo(file.relative_to(root.parent).as_posix())
            entry.size = file.stat().st_size
            with file.open("rb") as content:
                archive.addfile(entry, content)
    return target


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        main(Path(scratch, fedsim.__version__))
        print(pack(Path(scratch, fedsim.__version__)))
