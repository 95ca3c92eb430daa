"""Tunes the tasks of `scenarios/suite` again: `python -m benchmarks.suite [TASK ...]`, or `make suite`.

A small task runs with `baselines: all`, and `random_cells.py` then checks the tuning of its leaders. Any other task
tunes the rivals that it names, panel by panel. Its scenario gets the selected values, `docs/suite` its numbers and its
figure, and the pages are written again. After an interruption, repeat the command: the runs in `runs/suite` are reused
as long as the code of fedsim is the same.
"""

import hashlib
import json
import math
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import yaml
from matplotlib.figure import Figure

import fedsim
from benchmarks.random_cells import Cell, challenge
from fedsim.algorithms.spaces import MAIN_METHODS
from fedsim.results.answer import WORK_COSTS, View, work_text
from fedsim.results.comparison.caveats import grid_edges_by_variant, without_edge_mark
from fedsim.results.comparison.curves import final_quartiles
from fedsim.results.comparison.section import short
from fedsim.results.comparison.tables import spread_text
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
# On `barbell-sdp`, methods without gossip would only repeat their results of `barbell`.
WITH_ALL_BASELINES = N_RANDOM_CELLS.keys() - {"barbell-sdp"}
TRIALS = 64
# These panels get more than the default effort, with which one of their best two methods does not settle.
MORE_EFFORT = {
    ("density", 0.5): {"select.trials": 128},
    ("latency", 0.3): {"select.trials": 128},
    ("lost-messages", 0.1): {"select.trials": 128},
    ("stragglers", 0.5): {"select.trials": 128},
    ("experts", 16): {"select.seeds": [*range(100, 106)]},
}
PER_SEED = ("experts",)  # Their best two methods get a tuning for each seed.
HEAD = """baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
"""


class Panel(NamedTuple):
    """The tuning for one value of a task's varied key. `gains` are those of random cells."""

    report: dict[str, Any]
    cells: dict[str, list[Cell]]
    unsettled: list[str]
    gains: dict[str, float]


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
            "per_seed": standing.tuned.per_seed,
            "same_as": standing.same_as and without_edge_mark(standing.same_as),
            "replay": [float(f"{value:.6g}") if math.isfinite(value) else None for value in (answer, final)],
        }
    return rows


def ranking(study: StudyResult) -> list[str]:
    """Return the distinct methods of a study with one panel, the best first."""
    (view,) = fedsim.answer(study).views
    return [name for name, row in rows_of(view, []).items() if not row["same_as"]]


def gains_of_random_cells(study: StudyResult, n_cells: int) -> dict[str, float]:
    """Return the share by which random cells improve on the tuning, for the leaders and the main methods."""
    cells = {choice["variant"]: choice["cell"] for choice in study.facts["select"]["choices"]}
    gains = {}
    for name in dict.fromkeys([*ranking(study)[:N_LEADERS], *filter(cells.get, MAIN_METHODS)]):
        digest = hashlib.sha256(flow([study.facts["source"]["source"], cells[name]]).encode()).hexdigest()[:8]
        saved = study.folder / f"random-{name}-{n_cells}-{digest}.json"
        if not saved.exists():
            saved.write_text(json.dumps(challenge(load_study(**study.facts["source"]), name, cells[name], n_cells)))
        gains[name], cell = json.loads(saved.read_text())
        print(f"random cells improve {name} by {gains[name]:.0%}: {cell}", flush=True)
    return gains


def effort(task: str, scenario: dict[str, Any], report: dict[str, Any]) -> dict[str, Any]:
    """Return the overrides with a panel's trials and tuning seeds."""
    usual = {"select.trials": TRIALS, "select.seeds": scenario["select"]["seeds"]}
    return usual | MORE_EFFORT.get((task, *report.values()), {})


def alone(scenario: dict[str, Any], report: dict[str, Any]) -> dict[str, Any]:
    """Return a task with only this panel."""
    return scenario | {"report": {key: [value] for key, value in report.items()}} if report else scenario


def tune(task: str, scenario: dict[str, Any], report: dict[str, Any], folder: Path) -> Panel:
    """Tune one panel. Each further study reuses the runs of the earlier ones."""
    rivals = stored_names(scenario["baselines"]) or scenario["baselines"]
    rivals = [name for name in rivals if name not in scenario.get("variants", ())]
    untuned = alone(scenario, report) | {"baselines": "all" if task in WITH_ALL_BASELINES else rivals}
    sweep = partial(fedsim.sweep, untuned, folder=folder.joinpath(*map(str, report.values())))
    overrides = effort(task, scenario, report)
    study = sweep(overrides=overrides)
    if task in PER_SEED:
        study = sweep(overrides=overrides | {"select.per_seed": ranking(study)[:2]})
    methods = {run.variant: run.facts.get("reported_as", {}).get("method", run.variant) for run in study.runs}
    choices = {methods[choice["variant"]]: choice for choice in study.facts["select"]["choices"]}
    cells = {name: [each["cell"] for each in choice.get("per_seed", [choice])] for name, choice in choices.items()}
    gains = gains_of_random_cells(study, N_RANDOM_CELLS[task]) if task in N_RANDOM_CELLS else {}
    unsettled = [name for name, choice in choices.items() if choice["edges"]]
    print(f"{task} {report}, {overrides}: {fedsim.answer(study).views[0].verdict}. † {unsettled}", flush=True)
    return Panel(report, cells, unsettled, gains)


def flow(value: Any) -> str:
    return yaml.safe_dump(value, default_flow_style=True, sort_keys=False, width=200).strip()


def store(file: Path, panels: list[Panel]) -> None:
    """Replace the last section of a task, `baselines`, by the selected values."""
    lines = ["  tuned:"]
    for panel in panels:
        values = []
        for method, cells in panel.cells.items():
            listed = [f"{method}:", *(f"  - {flow(cell)}" for cell in cells)]
            values += listed if len(cells) > 1 else [f"{method}: {flow(cells[0])}"]
        indent = " " * (6 if panel.report else 2)
        lines += [f"    - report: {flow(panel.report)}", "      values:"] if panel.report else []
        lines += [*(f"{indent}  {line}" for line in values), f"{indent}unsettled: {flow(panel.unsettled)}"]
    task, _, _ = file.read_text().partition("\nbaselines:")
    text = f"{task}\n{HEAD}" + "".join(f"{line}\n" for line in lines)
    file.write_text(text)
    file.write_text(f"{text}  task: {load_study(file).baselines['task']}\n")


def plot_trade_off(study: StudyResult, x: str, y: str, file: Path) -> None:
    """Draw medians and quartiles of two final metrics. Variants named `METHOD, VALUE` form a line for each method."""
    figure = Figure(figsize=(7, 4), layout="constrained")
    axes = figure.subplots(subplot_kw={"xlabel": x, "ylabel": y, "xscale": "log"})
    finals = study.metrics.groupby(["variant", "seed"], observed=True, sort=False)[[x, y]].last()
    low, middle, high = (finals.groupby("variant", observed=True, sort=False).quantile(q) for q in (0.25, 0.5, 0.75))
    for method, points in middle.groupby(lambda name: name.partition(", ")[0], sort=False):
        below, above = points - low.loc[points.index], high.loc[points.index] - points
        errors = {"xerr": (below[x], above[x]), "yerr": (below[y], above[y])}
        line, *_ = axes.errorbar(points[x], points[y], **errors, marker="o", elinewidth=0.4, label=method)
        for name, point in points.iterrows():
            axes.annotate(name.partition(", ")[2], tuple(point), (4, 4), textcoords="offset points", c=line.get_color())
    axes.legend()
    figure.savefig(file, dpi=130)


def publish(task: str, panels: list[Panel], folder: Path) -> None:
    """Run a task with its stored values, as its users do, and write its numbers, its figure and the pages."""
    file = TASKS / f"{task}.yaml"
    study = fedsim.sweep(file, folder=folder)
    answer = fedsim.answer(study)
    scenario = yaml.safe_load(file.read_text())
    other_metrics = [metric for metric in scenario.get("record", {}).get("metrics", ()) if metric != answer.metric]
    efforts = [effort(task, scenario, panel.report) for panel in panels]
    facts = {
        "version": fedsim.__version__,
        "question": str(answer.question),
        "other_metrics": other_metrics,
        "unsettled": sorted(grid_edges_by_variant(study)),
        "random_cells": N_RANDOM_CELLS.get(task, 0),
        "random_gains": panels[0].gains if panels else {},
        "trials": [each["select.trials"] for each in efforts],
        "tuning_seeds": [len(each["select.seeds"]) for each in efforts],
        "panels": [
            {"title": view.title, "answer": f"{view.verdict}.", "rows": rows_of(view, other_metrics)}
            for view in answer.views
        ],
    }
    (RESULTS / f"{task}.json").write_text(json.dumps(facts, indent=1) + "\n")
    if panels:
        across = next(iter(scenario.get("report", ())), None)
        fedsim.plot(best_of(study), out=RESULTS / f"{task}.png", theory=False, across=across)
    else:
        plot_trade_off(study, other_metrics[0], answer.metric, RESULTS / f"{task}.png")
    subprocess.run([sys.executable, ROOT / "docs" / "suite_page.py"], check=True)


def compute(task: str, folder: Path) -> None:
    file = TASKS / f"{task}.yaml"
    scenario = yaml.safe_load(file.read_text())
    panels = []
    if "baselines" in scenario:  # Otherwise, the task shows its whole grids.
        reports = [{key: value} for key, values in scenario.get("report", {}).items() for value in values]
        seconds_before = sum(os.times()[:4])
        panels = [tune(task, scenario, report, folder) for report in reports or [{}]]
        print(f"{task}: tuned in {sum(os.times()[:4]) - seconds_before:.0f} CPU seconds", flush=True)
        store(file, panels)
    publish(task, panels, folder.with_name(f"{task}-stored"))


def main(tasks: list[str]) -> None:
    known = sorted(file.stem for file in TASKS.glob("*.yaml"))
    if unknown := set(tasks).difference(known):
        sys.exit(f"There is no task {', '.join(sorted(unknown))}. Choose from {', '.join(known)}")
    code = b"".join(file.read_bytes() for file in sorted(Path(fedsim.__file__).parent.rglob("*.py")))
    for task in tasks or known:
        compute(task, ROOT / "runs" / "suite" / hashlib.sha256(code).hexdigest()[:8] / task)


if __name__ == "__main__":
    main(sys.argv[1:])
