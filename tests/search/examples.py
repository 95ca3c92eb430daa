"""The examples of the guide as scenarios. Each one must pass the checks, and give the same numbers in every mode."""

import contextlib
import random
import re
import sys
import tempfile
from pathlib import Path
from unittest import mock

import fedsim
import fedsim.testing

DOCS = Path(__file__).parents[2] / "docs"
FILES = sorted({*DOCS.glob("examples/*.py")} - {DOCS / "examples/leaf_and_images.py"})  # That one has no method.
PAGE = DOCS / "guide" / "asynchronous-methods.md"
ROUNDS = 4


def scenarios(folder):
    """Run the examples in a folder, and yield each scenario of `fedsim.run` while its files are importable."""
    calls = []
    run = fedsim.run

    def recorded(folder, **sections):
        calls.append(sections | {"schedule": {"horizon": ROUNDS}})
        return run(folder=tempfile.mkdtemp(dir="."), **sections)

    before = set(sys.modules)
    with contextlib.chdir(folder), mock.patch.object(sys, "path", [str(folder), *sys.path]):
        for file in FILES:
            Path(file.name).write_text(file.read_text())
        blocks = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(), re.M | re.S)
        for code in [*(file.read_text() for file in FILES), *blocks]:
            if name := re.match(r"# file: (\S+)\n", code):
                Path(name[1]).write_text(code)
            elif "fedsim.testing" not in code:
                with mock.patch.object(fedsim, "run", recorded):
                    exec(code, {"__name__": "__main__"})
        usual = {name: calls[0][name] for name in ("topology", "problem", "schedule")}
        plain = usual | {"topology": {"kind": "ring", "n": 6}}
        calls.append(plain | {"algorithm": {"kind": "sleepy.py:Sleepy", "eta": 0.05}})
        private = usual | {"privacy": {"epsilon": 2, "delta": 1e-5, "trust": "local"}}
        calls += [private | {"algorithm": {"kind": f"noisy.py:{name}"}} for name in ("Descent", "LocalMedian")]
        yield from calls
    for name in {file.stem for file in folder.glob("*.py")} - before:
        sys.modules.pop(name, None)


def compare(scenario, number, folder):
    """Assert that both checks accept an example, and that its steps equal its run. The number sets seed and blocks."""
    scenario = scenario | {"seed": number}
    fedsim.check(scenario)
    report = fedsim.testing.check(scenario)
    assert report.held
    assert not report.notes, report
    result = fedsim.run(scenario, folder=tempfile.mkdtemp(dir=folder))
    blocks = {"engine": {"block": random.Random(number).randint(1, 4)}}
    *_, last = fedsim.steps(scenario | blocks)
    for name, value in last.metrics.items():
        assert name == "wall_seconds" or value == result.last(name), (report.subject, name)
