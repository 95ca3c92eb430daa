"""The curves and figures of `docs/papers.md`: `python -m benchmarks.papers SCENARIO [FOLDER ...]`.

It stores the curves of the finished runs in these folders, and draws the figure. Stored curves of other variants stay,
so a long study can be published in parts. Without folders, it first runs `paper/SCENARIO`.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

import fedsim
from fedsim.results.figures.figure import COLOURS, MARKERS, STYLES, panels, save

RESULTS = Path(__file__).parents[1] / "docs" / "papers"
FASHION_RECORDS = 60_000


class Experiment(NamedTuple):
    """A figure, and the columns that it needs, either of all observations or of the last one of each run.

    `constants` computes further columns from the settings of a run.
    """

    draw: Callable[..., None]
    n_panels: int
    columns: list[str]
    only_last: bool = False
    constants: Callable[[Any], dict[str, Any]] = lambda _: {}


def conditioning(settings: Any) -> dict[str, Any]:
    curvatures = np.array(settings["problem"]["curvatures"])
    return {"method": settings["algorithm"]["kind"].upper(), "condition": curvatures.max() / curvatures.min()}


def batches(settings: Any) -> dict[str, Any]:
    # The column `samples` does not give the epochs, because DEEPSTORM evaluates each batch at two points.
    return {"records_per_round": settings["topology"]["n"] * settings["algorithm"]["batch"]["size"]}


def condition(curves: Any, axis: Any) -> None:
    medians = curves.groupby(["condition", "method"])["gradients"].median().unstack()
    for method, colour, marker in zip(medians, COLOURS, MARKERS, strict=False):
        slope, _ = np.polyfit(np.log(medians.index), np.log(medians[method]), 1)
        axis.loglog(medians[method], color=colour, marker=marker, label=f"{method}, slope {slope:.2f}")
    axis.set(xlabel="condition number L/mu", ylabel="gradients to the squared distance 1e-10")
    axis.legend()


def epochs(curve: Any) -> Any:
    return curve["round"] * curve["records_per_round"] / FASHION_RECORDS


def accuracy(curves: Any, of_nodes: Any, of_mean: Any) -> None:
    for (variant, curve), colour in zip(curves.groupby("variant", sort=False), COLOURS, strict=False):
        of_nodes.plot(epochs(curve), 100 * curve["node_test_accuracy"], color=colour, label=variant)
        of_mean.plot(epochs(curve), 100 * curve["test_accuracy"], color=colour)
    of_nodes.set(title="each node's own model", xlabel="epochs", ylabel="test accuracy, %", ylim=(0, 100))
    of_mean.set(title="mean of the models", xlabel="epochs", ylim=(0, 100))
    of_nodes.figure.legend(loc="outside upper center", ncols=3)


def close_accuracies(curves: Any, whole: Any, detail: Any) -> None:
    for (variant, curve), colour in zip(curves.groupby("variant", sort=False), COLOURS, strict=False):
        whole.plot(epochs(curve), 100 * curve["node_test_accuracy"], color=colour, linewidth=1.2, label=variant)
        detail.plot(epochs(curve), 100 * curve["node_test_accuracy"], color=colour, linewidth=1.2)
    whole.set(title="each node's own model", xlabel="epochs", ylabel="test accuracy, %", ylim=(0, 100))
    detail.set(title="the same, enlarged", xlabel="epochs", ylim=(84, 92))
    whole.figure.legend(loc="outside upper center", ncols=3)


def attack(curves: Any, axis: Any) -> None:
    end = 1.05 * curves["queries"].max()
    for place, (variant, runs) in enumerate(curves.groupby("variant", sort=False)):
        successes = np.sort(runs["queries"][runs["success"] == 1])
        # After the end of a failed attack, the rate is unknown.
        queries = np.r_[0, successes, min([end, *runs["queries"][runs["success"] == 0]])]
        rates = 100 * np.searchsorted(successes, queries, side="right") / len(runs)
        axis.step(queries, rates, STYLES[place % len(STYLES)], where="post", color=COLOURS[place], label=variant)
    axis.set(xlabel="queries of all clients", ylabel="successfully attacked images, %")
    axis.legend()


def privacy(curves: Any, *axes: Any) -> None:
    labels = {"loss": "training loss", "test_loss": "test loss", "stationarity": "squared norm of the gradient"}
    for axis, (metric, label) in zip(axes, labels.items(), strict=True):
        for (variant, runs), colour in zip(curves.groupby("variant", sort=False), COLOURS, strict=False):
            values = runs[runs["round"] > 0].groupby("round")[metric]
            medians = values.median()
            axis.semilogy(medians, color=colour, linewidth=1, label=variant)
            axis.fill_between(medians.index, values.quantile(0.25), values.quantile(0.75), fc=colour, alpha=0.15)
        axis.set(xlabel="round", title=label)
    axes[0].figure.legend(*axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=3)


def band(curves: Any, of_lagrangian: Any, of_loads: Any) -> None:
    steps = curves.set_index("round")
    loads = steps.filter(like="load.")
    target = loads.iloc[0].mean()
    radius = loads.shape[1] - 1
    of_lagrangian.plot(steps["gap"], color=COLOURS[0])
    of_lagrangian.set(xlabel="step", ylabel="Lagrangian minus its optimum")
    of_loads.axhspan(target - radius, target + radius, color="0.88", label="band around equal loads")
    for expert, colour in zip(loads, COLOURS, strict=False):
        of_loads.plot(loads[expert], color=colour, linewidth=1)
    of_loads.set(xlabel="step", ylabel="tokens of each expert")
    of_loads.legend()


ACCURACIES = ["round", "node_test_accuracy", "test_accuracy"]
EXPERIMENTS = {
    "dadao-condition": Experiment(condition, 1, ["gradients", "distance"], only_last=True, constants=conditioning),
    "cdproxsgt-fashion": Experiment(accuracy, 2, ACCURACIES, constants=batches),
    "dproxsgt-fashion": Experiment(close_accuracies, 2, ACCURACIES, constants=batches),
    "fzoos-fashion": Experiment(attack, 1, ["round", "queries", "bytes", "success"], only_last=True),
    "diff2-california": Experiment(privacy, 3, ["round", "loss", "test_loss", "stationarity"]),
    "router-band": Experiment(band, 2, ["round", "gap", *(f"load.0.{expert}" for expert in range(4))]),
}


def publish(name: str, runs: list[Any]) -> None:
    """Replace the stored curves of the runs' variants, and draw all curves."""
    experiment = EXPERIMENTS[name]
    tables = []
    for run in runs:
        rows = run.metrics.tail(1) if experiment.only_last else run.metrics
        constants = experiment.constants(run.settings)
        tables.append(rows[experiment.columns].assign(**constants, variant=run.variant or run.name, seed=run.seed))
    curves: Any = pd.concat(tables, ignore_index=True)
    file = RESULTS / f"{name}.csv"
    if file.exists():
        stored = pd.read_csv(file)
        curves = pd.concat([stored[~stored["variant"].isin(curves["variant"])], curves], ignore_index=True)
    curves.to_csv(file, index=False, float_format="%.5g")
    with panels(1, experiment.n_panels, (4.5 + 1.5 * experiment.n_panels, 3.6)) as (figure, axes):
        experiment.draw(curves, *axes.flat)
        print(*save(figure, file.with_suffix(".png")))


def main(name: str = "", *folders: str) -> None:
    if name not in EXPERIMENTS:
        sys.exit(f"Name one of these scenarios: {', '.join(EXPERIMENTS)}")
    results = [*map(fedsim.load, folders)] or [fedsim.run(f"paper/{name}")]
    runs = [run for result in results for run in result.runs if run.status == "finished"]
    if not runs:
        sys.exit("No run in these folders has finished")
    publish(name, runs)


if __name__ == "__main__":
    main(*sys.argv[1:])
