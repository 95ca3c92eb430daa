"""Tunes the tasks of `scenarios/suite` again: `python -m benchmarks.suite [TASK ...]`, or `make suite`.

A small task runs with `baselines: all`, and `random_cells.py` then challenges its leaders. Any other task tunes the
rivals that it names. Its scenario gets the selected values, `docs/suite` its numbers and its figure, and the pages are
written again. After an interruption, repeat the command: the runs in `runs/suite` are reused as long as the code of
fedsim is the same.
"""

import hashlib
import json
import math
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

import fedsim
from benchmarks.random_cells import challenge
from fedsim.algorithms.spaces import MAIN_METHODS
from fedsim.results.answer import WORK_COSTS, View, work_text
from fedsim.results.comparison.caveats import grid_edges_by_variant, without_edge_mark
from fedsim.results.comparison.curves import final_quartiles
from fedsim.results.comparison.tables import short, spread_text
from fedsim.results.plots import best_of
from fedsim.results.result import StudyResult
from fedsim.scenario.load import load_study
from fedsim.scenario.stored_baselines import stored_names

ROOT = Path(__file__).parents[1]
TASKS = ROOT / "scenarios" / "suite"
RESULTS = ROOT / "docs" / "suite"
N_LEADERS = 3
# The small tasks, with their numbers of random cells. The runs of the last three are expensive.
N_RANDOM_CELLS = {
    **dict.fromkeys(("quadratic", "logistic", "barbell", "barbell-sdp", "sparse", "federated"), 200),
    **{"black-box": 30, "private": 60, "network": 100},
}
TOLERATED_GAIN = 0.25
HEAD = """baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
"""


def rows_of(view: View, other_metrics: list[str]) -> dict[str, dict[str, Any]]:
    """Return the results of each method in a panel, the best first. `replay` is the answer of its first seed."""
    standings = view.standings.renamed(without_edge_mark)
    question = standings.question
    rows = {}
    for name in standings.ranking:
        standing = standings.variants[name]
        traffic = question.spent(standing.runs, ("communications", "bytes"))
        answer = standing.readings[0].value
        final = question.about_final_value().value(standing.runs[0])
        rows[name] = {
            "variant": standing.runs[0].variant,
            "answer": spread_text(standing.spread),
            "final": spread_text(question.about_final_value().spread(standing.runs)),
            **{metric: spread_text(final_quartiles(standing.runs, metric)) for metric in other_metrics},
            **{cost: short(amount) for cost, amount in traffic.items()},
            "local work": work_text(question.spent(standing.runs, WORK_COSTS)),
            "same_as": standing.same_as and without_edge_mark(standing.same_as),
            "replay": [float(f"{value:.6g}") if math.isfinite(value) else None for value in (answer, final)],
        }
    return rows


def gains_of_random_cells(study: StudyResult, n_cells: int) -> dict[str, float]:
    """Return the share by which random cells improve on the tuning, for the leaders and the main methods."""
    cells = {choice["variant"]: choice["cell"] for choice in study.facts["select"]["choices"]}
    (view,) = fedsim.answer(study).views
    rows = rows_of(view, [])
    leaders = [name for name, row in rows.items() if not row["same_as"]][:N_LEADERS]
    gains = {}
    for name in rows:
        if name in (*leaders, *MAIN_METHODS):
            saved = study.folder / f"random-{name}-{n_cells}-{study.digest}.json"
            if not saved.exists():
                gain = challenge(load_study(**study.facts["source"]), name, cells[name], n_cells)
                saved.write_text(json.dumps(gain))
            gains[name], cell = json.loads(saved.read_text())
            print(f"random cells improve {name} by {gains[name]:.0%}: {cell}", flush=True)
    return gains


def flow(value: Any) -> str:
    return yaml.safe_dump(value, default_flow_style=True, sort_keys=False, width=200).strip()


def store(file: Path, study: StudyResult, gains: dict[str, float]) -> None:
    """Replace the last section of a task, `baselines`, by the values that a study has selected."""
    choices = study.facts["select"]["choices"]
    cells = {choice["variant"]: choice["cell"] for choice in choices}
    unsettled = {each["variant"] for each in choices if each["edges"] or gains.get(each["variant"], 0) > TOLERATED_GAIN}
    panels: dict[str, dict[str, str]] = {}
    for variant, run in {run.variant: run for run in study.runs}.items():
        reported = run.facts.get("reported_as", {"method": variant, "numbers": {}})
        panels.setdefault(flow(reported["numbers"]), {})[reported["method"]] = variant

    lines = ["  tuned:"]
    for report, variants in panels.items():
        values = [f"{method}: {flow(cells[variant])}" for method, variant in variants.items()]
        doubts = f"unsettled: {flow([method for method, variant in variants.items() if variant in unsettled])}"
        if len(panels) == 1:
            lines += [*(f"    {line}" for line in values), f"  {doubts}"]
        else:
            lines += [
                f"    - report: {report}",
                "      values:",
                *(f"        {line}" for line in values),
                f"      {doubts}",
            ]
    task, _, _ = file.read_text().partition("\nbaselines:")
    text = f"{task}\n{HEAD}" + "".join(f"{line}\n" for line in lines)
    file.write_text(text)
    file.write_text(f"{text}  task: {load_study(file).baselines['task']}\n")


def publish(task: str, gains: dict[str, float], folder: Path) -> None:
    """Run a task with its stored values, as its users do, and write its numbers, its figure and the pages."""
    file = TASKS / f"{task}.yaml"
    study = fedsim.sweep(file, folder=folder)
    answer = fedsim.answer(study)
    scenario = yaml.safe_load(file.read_text())
    other_metrics = [metric for metric in scenario.get("record", {}).get("metrics", ()) if metric != answer.metric]
    facts = {
        "question": str(answer.question),
        "other_metrics": other_metrics,
        "unsettled": sorted(grid_edges_by_variant(study)),
        "random_cells": N_RANDOM_CELLS.get(task, 0),
        "random_gains": gains,
        "panels": [
            {"title": view.title, "answer": f"{view.verdict}.", "rows": rows_of(view, other_metrics)}
            for view in answer.views
        ],
    }
    (RESULTS / f"{task}.json").write_text(json.dumps(facts, indent=1) + "\n")
    across = next(iter(scenario.get("report", ())), None)
    fedsim.plot(best_of(study), out=RESULTS / f"{task}.png", theory=False, across=across)
    subprocess.run([sys.executable, ROOT / "docs" / "suite_page.py"], check=True)


def compute(task: str, folder: Path) -> None:
    file = TASKS / f"{task}.yaml"
    scenario = yaml.safe_load(file.read_text())
    rivals = stored_names(scenario["baselines"]) or scenario["baselines"]
    rivals = "all" if task in N_RANDOM_CELLS else [name for name in rivals if name not in scenario.get("variants", ())]
    seconds_before = sum(os.times()[:4])
    study = fedsim.sweep(file, overrides={"baselines": rivals}, folder=folder)
    print(f"{task}: tuned in {sum(os.times()[:4]) - seconds_before:.0f} CPU seconds", flush=True)
    gains = gains_of_random_cells(study, N_RANDOM_CELLS[task]) if task in N_RANDOM_CELLS else {}
    store(file, study, gains)
    publish(task, gains, folder.with_name(f"{task}-stored"))


def main(tasks: list[str]) -> None:
    known = sorted(file.stem for file in TASKS.glob("*.yaml"))
    if unknown := set(tasks).difference(known):
        sys.exit(f"There is no task {', '.join(sorted(unknown))}. Choose from {', '.join(known)}")
    code = b"".join(file.read_bytes() for file in sorted(Path(fedsim.__file__).parent.rglob("*.py")))
    for task in tasks or known:
        compute(task, ROOT / "runs" / "suite" / hashlib.sha256(code).hexdigest()[:8] / task)


if __name__ == "__main__":
    main(sys.argv[1:])
