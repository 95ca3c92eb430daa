"""Folders of results with one file damaged: a bit, a cut, a file that is empty or gone.

`PYTHONPATH=tests python -m support.damage 500 7` plays so many from a seed, and prints those that end in neither the
numbers of an unbroken run nor an error that names the file.
"""

import random
import shutil
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import fedsim
from fedsim.errors import FedsimError
from fedsim.report.page import write

RUN = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "gradient_tracking", "eta": 0.05},
    "schedule": {"horizon": 12},
    "checkpoint": {"every": 2},
}
DATA = {"kind": "synthetic_classification", "samples": 12, "dim": 3, "classes": 2}
PRIVATE = {
    **RUN,
    "topology": {"kind": "server", "n": 4},
    "problem": {"kind": "logistic", "l2": 0.1, "data": DATA, "partition": {"kind": "iid"}},
    "algorithm": {"kind": "dp_gd", "eta": 0.05, "clip_grad": 1.0},
    "privacy": {"epsilon": 5.0, "delta": 1e-5},
}
STUDY = {**RUN, "variants": {"slow": {"algorithm.eta": 0.01}, "fast": {"algorithm.eta": 0.1}}}


def damaged(data, rng):
    """Return a file's bytes with something wrong, or None for a file that is gone."""
    how, place = rng.choice(("bit", "bit", "cut", "empty", "gone", "zeros")), rng.randrange(max(1, len(data)))
    if how == "bit" and data:
        return data[:place] + bytes([data[place] ^ 1 << rng.randrange(8)]) + data[place + 1 :]
    cut = {"cut": data[:place], "zeros": data[:place] + bytes(len(data) - place), "gone": None}
    return cut.get(how, b"")


def interrupted(name, now, horizon, row):
    if now == 9:
        raise KeyboardInterrupt


def numbers(result):
    """Return what must come out again. What was spent is spent, also where its rounds are played once more."""
    spent = [name for name in result.metrics if name.startswith("epsilon")]
    return result.digest, result.metrics.drop(columns=["wall_seconds", *spent]).to_csv()


def made(root):
    """Yield (a folder, what it comes to): runs and a study that were interrupted, a run that has finished."""
    for name, scenario in {"run": RUN, "private": PRIVATE, "study": STUDY}.items():
        whole = numbers(fedsim.run(scenario, folder=root / f"{name}-whole"))
        with suppress(KeyboardInterrupt):
            fedsim.run(scenario, folder=root / name, progress=interrupted)
        yield root / name, whole
    yield root / "run-whole", numbers(fedsim.load(root / "run-whole"))


def play(count, seed):
    """Return what went wrong with `count` damaged folders: (file, what)."""
    rng, found = random.Random(seed), []
    with tempfile.TemporaryDirectory() as place:
        folders = list(made(Path(place)))
        for number in range(count):
            folder, whole = rng.choice(folders)
            copy = Path(place, str(number))
            shutil.copytree(folder, copy)
            file = rng.choice(sorted(path for path in copy.rglob("*") if path.is_file()))
            data = damaged(file.read_bytes(), rng)
            file.unlink() if data is None else file.write_bytes(data)
            name = f"{folder.name}: {file.relative_to(copy)}"
            try:
                fedsim.load(copy).summary()
                if number % 10 == 0:
                    write(copy)
                if numbers(fedsim.resume(copy)) != whole:
                    found.append((name, "other numbers"))
            except FedsimError as error:
                if file.name not in str(error) and str(file.parent) not in str(error):
                    found.append((name, f"not named: {error}"))
            except Exception as error:
                found.append((name, f"{type(error).__name__}: {error}"))
            shutil.rmtree(copy)
    return found


if __name__ == "__main__":
    for name, wrong in play(int(sys.argv[1]), int(sys.argv[2])):
        print(f"{name}: {wrong[:300]}")
