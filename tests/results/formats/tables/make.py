"""Write interrupted runs and studies on an awkward table: `python tests/results/formats/tables/make.py`.

Run it with a released version before the defaults of tables change. For each run without an interruption,
`expected.json` has the last loss, and the predictions for `new.csv`.
"""

import contextlib
import io
import json
import tarfile
import tempfile
import warnings
from pathlib import Path

import numpy as np
import pandas as pd

import fedsim

ROOT = "<root>"  # stands for the working directory in the archive
FILE = {"kind": "csv", "file": "table.csv", "label": "y", "missing": "mean", "drop": ["site"]}
BY_SITE = {"partition": {"kind": "column", "column": "site"}}
RIDGE = {"kind": "ridge", "l2": 0.1, "data": FILE, **BY_SITE}
TRACKING = {"kind": "gradient_tracking", "eta": 0.01}
ROBUST = {"algorithm": {"kind": "clipped_gossip", "eta": 0.01, "radius": 1}}
PRIVATE = {
    "algorithm": {"kind": "dp_gossip", "eta": 0.01, "clip_grad": 1},
    "privacy": {"epsilon": 8, "delta": 1e-5, "secure_noise": False},
}
COMMON = {
    "topology": {"kind": "ring", "n": 3},
    "algorithm": TRACKING,
    "schedule": {"horizon": 8},
    "record": {"every": 2, "metrics": ["loss"]},
    "checkpoint": {"every": 2},
    "engine": {"frames": False},
}
TWO_STEPS = {"sweep": {"algorithm.eta": [0.01, 0.02]}}
GIVEN = {"kind": "given", "value": [0.1] * 8}
SCENARIOS = {
    "ties and rounding": {"problem": RIDGE},
    "redundant columns": {"problem": {"kind": "least_squares", "data": FILE, **BY_SITE}},
    "huber": {"problem": {"kind": "linear", "loss": "huber", "data": FILE, **BY_SITE}},
    "network": {"problem": {"kind": "module", "hidden": [2], "data": FILE, **BY_SITE}},
    "constant": {"problem": RIDGE | {"L": 100}},
    "start": {"problem": RIDGE, "start": GIVEN},
    "private": {"problem": RIDGE, **PRIVATE},
    "median": {"problem": RIDGE, "topology": {"kind": "server", "n": 3}, "algorithm": {"kind": "sign_sgd", "eta": 0.1}},
    "study": {"problem": RIDGE, "variants": {"a": {}, "b": ROBUST, "c": {"problem.L": 100}}},
    "sweep with a robust variant": {"problem": RIDGE, "variants": {"a": {}, "b": ROBUST}, **TWO_STEPS},
    "sweep with a private variant": {"problem": RIDGE, "variants": {"a": {}, "b": PRIVATE}, "sweep": {}},
    "sweep of starts": {"problem": RIDGE, "sweep": {"start": [{"kind": "zeros"}, GIVEN]}},
    "sweep of L": {"problem": {"kind": "linear", "loss": "huber", "data": FILE}, "sweep": {"problem.L": [10, 20]}},
}
OF_FRAMES = {
    "numeric categories": {"kind": "ridge", "l2": 0.1},
    "category named Sparse": {"kind": "ridge", "l2": 0.1},
    "huber on a frame": {"kind": "linear", "loss": "huber"},
    "network on a frame": {"kind": "module", "hidden": [2], "partition": {"kind": "dirichlet_sizes", "alpha": 2}},
}


def write_tables():
    """The arms have a tie, the total only varies by rounding, one code is rare, and the sites are unequal."""
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"dose": rng.normal(1, 0.5, 42), "code": rng.choice([1, 2, 3], 42)})
    table["arm"] = ["low", "high"] * 20 + [None] * 2
    table["ward"] = ["zoo"] * 2 + ["east"] * 25 + ["west"] * 15
    table["total"] = 1 + rng.integers(2, size=42) * 2.0**-49
    table["site"] = np.repeat([*"abc"], [24, 12, 6])
    table["y"] = 5 * table["dose"] + 9 * (table["code"] == 2) + rng.normal(size=42)
    table.to_csv("table.csv", index=False)
    table[-4:].assign(ward=["zoo", "new", "east", "west"]).to_csv("new.csv", index=False)


def with_types(name, file):
    # The last digits of the numbers must not depend on the parser.
    table = pd.read_csv(file, converters=dict.fromkeys(("dose", "total", "y"), float)).astype({"code": "category"})
    if "Sparse" in name:
        table["ward"] = table["ward"].replace("east", "Sparse").astype("category")
    return table.drop(columns=["site", "y"]), table["y"]


def objects_of(name):
    """Return the sections that a script passes again to resume a run."""
    if name not in OF_FRAMES:
        return {}
    return {"problem": OF_FRAMES[name] | {"data": (*with_types(name, "table.csv"), {"missing": "mean"})}}


def numbers_of(name, results):
    rows = with_types(name, "new.csv")[0] if name in OF_FRAMES else "new.csv"
    with warnings.catch_warnings(action="ignore"):  # The new rows have gaps and an unknown category.
        return {str(run.variant): [run.last("loss"), *np.ravel(run.predict(rows)).tolist()] for run in results.runs}


def interrupt(run, now, horizon, row):
    if now == 4:
        raise KeyboardInterrupt


def main():
    write_tables()
    expected = {}
    for name in (*SCENARIOS, *OF_FRAMES):
        scenario = COMMON | SCENARIOS.get(name, {}) | objects_of(name)
        call = fedsim.sweep if "sweep" in scenario else fedsim.run
        with tempfile.TemporaryDirectory() as scratch:
            expected[name] = numbers_of(name, call(scenario, folder=Path(scratch, "whole")))
        with contextlib.suppress(KeyboardInterrupt):
            call(scenario, folder=name, progress=interrupt)
    Path("expected.json").write_text(json.dumps(expected))

    with tarfile.open(Path(__file__).with_name(f"{fedsim.__version__}.tar.xz"), "w:xz") as archive:
        for file in sorted(filter(Path.is_file, Path().rglob("*"))):
            content = file.read_bytes()
            if file.name in ("run.json", "study.json"):  # Their hash covers the working directory.
                facts = json.loads(content.replace(bytes(Path.cwd()), ROOT.encode()))
                content = json.dumps({name: facts[name] for name in facts if name != "sha256"}).encode()
            entry = tarfile.TarInfo(file.as_posix())
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root, contextlib.chdir(root):
        main()
