"""The time to prepare the page of 1,000 runs, a step of its slider with 1,000 nodes, and the cost of frames.

`python -m benchmarks.page` needs Chromium. The runs of the large study are copies of ten real ones.
"""

import inspect
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

import fedsim
from fedsim.results.folder import write_facts

SMALL = {
    "topology": {"kind": "ring", "n": 10},
    "problem": {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "rows"}},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.5, "batch": {"size": 4}},
    "schedule": {"horizon": 100},
}
LARGE = {
    "topology": {"kind": "random_geometric", "n": 1000, "radius": 0.065, "seed": 1},
    "problem": {"kind": "quadratic", "dim": 30},
    "algorithm": {"kind": "extra"},
    "schedule": {"horizon": 300},
    "record": {"every": 5},
}
STEPS = """() => {
    const slider = document.getElementById("slider"), begun = performance.now();
    for (let k = 0; k < 10; k++) {
        slider.value = k;
        slider.oninput();
        // Reading a pixel waits until the canvas is painted.
        for (const one of document.querySelectorAll("#panels canvas")) one.getContext("2d").getImageData(0, 0, 1, 1);
    }
    return (performance.now() - begun) / 1e4;
}"""


def command_seconds(*arguments: object) -> float:
    """Return the CPU seconds of a command of fedsim, including its start."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, "-m", "fedsim", *map(str, arguments)], capture_output=True, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def many_runs(folder: Path) -> None:
    """Print the CPU seconds of the command `fedsim report` for 1,000 runs, including its start."""
    real = fedsim.run(SMALL, seeds=10, folder=folder / "real")
    for seeds in (5, 1):
        study = folder / f"seeds-{seeds}"
        for k in range(1000):
            run = real.runs[k % 10]
            shutil.copytree(run.folder, study / str(k))
            write_facts(
                study / str(k) / "run.json", run.facts | {"variant": f"variant {k // seeds}", "seed": k % seeds}
            )
        write_facts(study / "study.json", {"name": "many", "runs": [str(k) for k in range(1000)]})
        seconds = statistics.median(command_seconds("report", study) for _ in range(3))
        print(f"page of {1000 // seeds} variants with {seeds} seeds: {seconds:.1f} s")


def slider(folder: Path) -> None:
    """Print the seconds of a step with three panels."""
    from playwright.sync_api import sync_playwright

    from fedsim.report.page import write

    variants = {str(eta): {"algorithm.eta": eta} for eta in (0.001, 0.003, 0.01)}
    page = write(fedsim.run(LARGE, variants=variants, schedule={"horizon": 200}, folder=folder / "large"))
    with sync_playwright() as driver:
        quiet = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-gpu"]
        tab = driver.chromium.launch(executable_path=shutil.which("chromium"), args=quiet).new_page()
        tab.goto(page.resolve().as_uri())
        tab.wait_for_timeout(2000)
        print(f"step of the slider, three graphs of 1,000 nodes: {tab.evaluate(STEPS):.2f} s")


def frames(folder: Path) -> None:
    """Print the share of frames in `fedsim run`. A timer measures it, since pairs of commands differ more by chance."""
    (folder / "large.yaml").write_text(yaml.safe_dump(LARGE), encoding="utf-8")
    for scenario in ("quickstart", str(folder / "large.yaml")):
        for k in range(3):
            run = "run", scenario, "--folder", str(folder / f"{Path(scenario).stem}-{k}")
            # With one core, all runs stay in the process that has the timer.
            command = ["env", "FEDSIM_CORES=1", sys.executable, "-m", "benchmarks.page", *run]
            print(f"frames, {Path(scenario).stem}:", subprocess.check_output(command, text=True).splitlines()[-1])


def timed_command() -> None:
    """Run a command of fedsim, and print the CPU time in all methods that count traffic and take frames."""
    from fedsim.cli.main import main
    from fedsim.engine.features.traffic import Traffic
    from fedsim.runtime.observing.framing import Framer

    seconds = [0.0]

    def timed(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            # These methods call each other. The outer one replaces the time of the inner ones.
            before, begun = seconds[0], time.process_time()
            result = method(*arguments, **options)
            seconds[0] = before + time.process_time() - begun
            return result

        return call

    for cls in (Framer, Traffic):
        for name, method in inspect.getmembers(cls, inspect.isfunction):
            if name in vars(cls):
                setattr(cls, name, timed(method))
    with suppress(SystemExit):
        main()
    print(f"{seconds[0]:.3f} of {time.process_time():.1f} s ({seconds[0] / time.process_time():.1%})")


if __name__ == "__main__" and sys.argv[1:]:
    timed_command()
elif __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        for measure in (many_runs, slider, frames):
            measure(Path(scratch))
