"""The time to prepare the page of 1,000 runs, a step of its slider with 1,000 nodes, and the cost of frames.

`python -m benchmarks.page` needs Chromium. The runs of the large study are copies of ten real ones.
"""

import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import yaml
from playwright.sync_api import sync_playwright

import fedsim
from fedsim.report.page import write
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
    variants = {str(eta): {"algorithm.eta": eta} for eta in (0.001, 0.003, 0.01)}
    page = write(fedsim.run(LARGE, variants=variants, schedule={"horizon": 200}, folder=folder / "large"))
    with sync_playwright() as driver:
        quiet = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-gpu"]
        tab = driver.chromium.launch(executable_path=shutil.which("chromium"), args=quiet).new_page()
        tab.goto(page.resolve().as_uri())
        tab.wait_for_timeout(2000)
        print(f"step of the slider, three graphs of 1,000 nodes: {tab.evaluate(STEPS):.2f} s")


def frames(folder: Path) -> None:
    """Print the CPU seconds of the whole command `fedsim run` with and without frames."""
    (folder / "large.yaml").write_text(yaml.safe_dump(LARGE), encoding="utf-8")
    for name, scenario in (("quickstart", "quickstart"), ("1,000 nodes", folder / "large.yaml")):
        seconds: dict[str, list[float]] = {"true": [], "false": []}
        for k, wanted in enumerate(["true", "false", "false", "true"] * 3):
            run = "run", scenario, f"engine.frames={wanted}", "--folder", folder / f"{name}-{k}"
            seconds[wanted].append(command_seconds(*run))
        with_frames, without = map(statistics.median, seconds.values())
        print(f"frames, {name}: {with_frames:.2f} s against {without:.2f} s ({with_frames / without - 1:+.1%})")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        for measure in (many_runs, slider, frames):
            measure(Path(scratch))
