"""Tunes the tasks of `scenarios/suite` again: `python -m benchmarks.suite [TASK ...]`, or `make suite`.

Each task runs with `baselines: all`, and `random_cells.py` then challenges its leaders. Its scenario gets the selected
values, `docs/suite` its numbers and its figure, and the page is written again. After an interruption, repeat the
command: the runs in `runs/suite` are reused as long as the code of fedsim is the same.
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
from fedsim.results.answer import WORK_COSTS, work_text
from fedsim.results.comparison.caveats import without_edge_mark
from fedsim.results.comparison.tables import short, spread_text
from fedsim.results.plots import best_of
from fedsim.results.result import StudyResult
from fedsim.scenario.load import load_study

ROOT = Path(__file__).parents[1]
TASKS = ROOT / "scenarios" / "suite"
RESULTS = ROOT / "docs" / "suite"
N_LEADERS = 3
ALWAYS_CHALLENGED = ("dadao", "dproxsgt", "cdproxsgt", "diff2_gossip", "fzoos_gossip")
N_CELLS = 200
FEWER_CELLS = {"black-box": 30, "private": 60, "network": 100}  # Their runs are expensive.
TOLERATED_GAIN = 0.25
HEAD = """baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command.
  tuned:
"""


def rows_of(study: StudyResult) -> dict[str, dict[str, Any]]:
    """Return the results of each method, the best first. `replay` is the answer of its first seed."""
    standings = fedsim.answer(study).views[0].standings.renamed(without_edge_mark)
    question = standings.question
    rows = {}
    for name in standings.ranking:
        standing = standings.variants[name]
        traffic = question.spent(standing.runs, ("communications", "bytes"))
        answer = standing.readings[0].value
        final = question.about_final_value().value(standing.runs[0])
        rows[name] = {
            "answer": spread_text(standing.spread),
            "final": spread_text(question.about_final_value().spread(standing.runs)),
            **{cost: short(amount) for cost, amount in traffic.items()},
            "local work": work_text(question.spent(standing.runs, WORK_COSTS)),
            "same_as": standing.same_as and without_edge_mark(standing.same_as),
            "replay": [float(f"{value:.6g}") if math.isfinite(value) else None for value in (answer, final)],
        }
    return rows


def store(file: Path, cells: dict[str, Any], unsettled: list[str]) -> None:
    """Replace the last section of a task, `baselines`."""
    lines = [
        f"    {name}: {yaml.safe_dump(cell, default_flow_style=True, sort_keys=False, width=200)}"
        for name, cell in cells.items()
    ]
    task, _, _ = file.read_text().partition("\nbaselines:")
    file.write_text(f"{task}\n{HEAD}{''.join(lines)}  unsettled: [{', '.join(unsettled)}]\n")


def compute(task: str, folder: Path) -> None:
    file = TASKS / f"{task}.yaml"
    seconds_before = sum(os.times()[:4])
    study = fedsim.sweep(file, overrides={"baselines": "all"}, folder=folder)
    print(f"{task}: tuned in {sum(os.times()[:4]) - seconds_before:.0f} CPU seconds", flush=True)
    choices = {choice["variant"]: choice for choice in study.facts["select"]["choices"]}
    rows = rows_of(study)

    n_cells = FEWER_CELLS.get(task, N_CELLS)
    leaders = [name for name, row in rows.items() if not row["same_as"]][:N_LEADERS]
    for name in rows:
        if name in (*leaders, *ALWAYS_CHALLENGED):
            saved = folder / f"random-{name}-{n_cells}-{study.digest}.json"
            if not saved.exists():
                gain = challenge(load_study(**study.facts["source"]), name, choices[name]["cell"], n_cells)
                saved.write_text(json.dumps(gain))
            rows[name]["random_gain"], cell = json.loads(saved.read_text())
            print(f"{task}: random cells improve {name} by {rows[name]['random_gain']:.0%}: {cell}", flush=True)
    unsettled = [
        name for name in choices if choices[name]["edges"] or rows[name].get("random_gain", 0) > TOLERATED_GAIN
    ]

    answer = fedsim.answer(study)
    RESULTS.mkdir(exist_ok=True)
    fedsim.plot(best_of(study), out=RESULTS / f"{task}.png", theory=False)
    facts = {"question": str(answer.question), "answer": answer.sentences[0], "random_cells": n_cells, "rows": rows}
    (RESULTS / f"{task}.json").write_text(json.dumps(facts, indent=1) + "\n")
    store(file, {name: choice["cell"] for name, choice in choices.items()}, unsettled)
    subprocess.run([sys.executable, ROOT / "docs" / "suite_page.py"], check=True)


def main(tasks: list[str]) -> None:
    known = sorted(file.stem for file in TASKS.glob("*.yaml"))
    if unknown := set(tasks).difference(known):
        sys.exit(f"There is no task {', '.join(sorted(unknown))}. Choose from {', '.join(known)}")
    code = b"".join(file.read_bytes() for file in sorted(Path(fedsim.__file__).parent.rglob("*.py")))
    for task in tasks or known:
        compute(task, ROOT / "runs" / "suite" / hashlib.sha256(code).hexdigest()[:8] / task)


if __name__ == "__main__":
    main(sys.argv[1:])
