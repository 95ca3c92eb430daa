"""The curves, figures and tables of `docs/papers.md`: `python -m benchmarks.papers SCENARIO [FOLDER ...]`.

It stores the curves of the finished runs in these folders, draws the figure, and prints the tables. Stored curves of
other variants stay, so a long study can be published in parts. Without folders, it first runs `paper/SCENARIO`.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from scipy.stats import ttest_rel

import fedsim
from fedsim.results.figures.figure import COLOURS, MARKERS, STYLES, panels, save

RESULTS = Path(__file__).parents[1] / "docs" / "papers"
FASHION_RECORDS = 60_000
PRIVATE_METRICS = {"loss": "training loss", "test_loss": "test loss", "stationarity": "squared norm of the gradient"}
# At epsilon 5, the loss and the gradient select the same cell of DIFF2-GD.
PRIVATE_PAIRS = (
    ("DIFF2-GD, epsilon 3", "DP-GD, epsilon 3"),
    ("DIFF2-GD, epsilon 5", "DP-GD, epsilon 5"),
    ("DIFF2-GD, epsilon 3, by the gradient", "DP-GD, epsilon 3, by the gradient"),
    ("DIFF2-GD, epsilon 5", "DP-GD, epsilon 5, by the gradient"),
)


class Experiment(NamedTuple):
    """A figure, and the columns that it needs.

    `rows` computes the stored rows from a run's observations, and `constants` further columns from its settings.
    `tables` computes tables from all stored rows, and returns them by their titles. `controls` are further
    scenarios whose runs belong into the figure.
    """

    draw: Callable[..., None] | None
    n_panels: int
    columns: list[str]
    rows: Callable[[Any], Any] = lambda observations: observations
    constants: Callable[[Any], dict[str, Any]] = lambda _: {}
    tables: Callable[[Any], dict[str, Any]] = lambda _: {}
    controls: tuple[str, ...] = ()


def last_row(observations: Any) -> Any:
    return observations.tail(1)


def mean_row(observations: Any) -> Any:
    return observations.mean().to_frame().T


def slope(values: Any) -> float:
    """Return the slope of a series against its index, on logarithmic axes."""
    return np.polyfit(np.log(values.index), np.log(values), 1)[0]


def conditioning(settings: Any) -> dict[str, Any]:
    curvatures = np.array(settings["problem"]["curvatures"])
    return {"method": settings["algorithm"]["kind"].upper(), "condition": curvatures.max() / curvatures.min()}


def batches(settings: Any) -> dict[str, Any]:
    # The column `samples` does not give the epochs, because DEEPSTORM evaluates each batch at two points.
    return {"records_per_round": settings["topology"]["n"] * settings["algorithm"]["batch"]["size"]}


def private_cell(settings: Any) -> dict[str, Any]:
    algorithm = settings["algorithm"]
    return {"step": algorithm["eta"], "radius": algorithm.get("clip_grad")}


def size(settings: Any) -> dict[str, Any]:
    records = settings["problem"]["records"]
    return {
        "method": settings["algorithm"]["kind"].upper().replace("_", "-"),
        "records": records,
        "step": settings["algorithm"]["eta"],
        "rounds_per_record": settings["schedule"]["horizon"] / records,
    }


def condition(curves: Any, axis: Any) -> None:
    medians = curves.groupby(["condition", "method"])["gradients"].median().unstack()
    for method, colour, marker in zip(medians, COLOURS, MARKERS, strict=False):
        axis.loglog(medians[method], color=colour, marker=marker, label=f"{method}, slope {slope(medians[method]):.2f}")
    axis.set(xlabel="condition number L/mu", ylabel="gradients to the squared distance 1e-10")
    axis.legend()


def epochs(curve: Any) -> Any:
    return curve["round"] * curve["records_per_round"] / FASHION_RECORDS


def accuracy(curves: Any, of_nodes: Any, of_mean: Any) -> None:
    for (variant, curve), colour in zip(curves.groupby("variant", sort=False), COLOURS, strict=False):
        # The scenario's own variants have the paper's step. The stored curves of the others name theirs.
        label = variant if "step" in variant else f"{variant}, step 0.01"
        of_nodes.plot(epochs(curve), 100 * curve["node_test_accuracy"], color=colour, label=label)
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


def precision(curves: Any, by_queries: Any, by_rounds: Any) -> None:
    for place, (variant, runs) in enumerate(curves.groupby("variant", sort=False)):
        medians = runs.groupby("queries")[["round", "loss"]].median()
        precisions = 100 * (1 - medians["loss"])
        style = {"color": COLOURS[place], "linestyle": STYLES[place % len(STYLES)]}
        by_queries.plot(precisions, label=variant, **style)
        by_rounds.plot(medians["round"], precisions, **style)
    by_queries.set(xlabel="queries of all clients", ylabel="mean precision of the clients, %")
    by_rounds.set(xlabel="round")
    by_rounds.locator_params(axis="x", integer=True)
    by_queries.figure.legend(loc="outside upper center", ncols=5)


def precision_tables(curves: Any) -> dict[str, Any]:
    losses = {}
    for budget in (7_350, 14_700):
        if curves["queries"].max() >= budget:
            last = curves[curves["queries"] <= budget].groupby(["variant", "seed"], sort=False)["loss"].last()
            losses[budget] = last.groupby("variant", sort=False).median()
    return {"mean precision of the clients in %, within these queries": 100 * (1 - pd.DataFrame(losses).T)}


def rate(curves: Any, axis: Any) -> None:
    for (method, runs), colour, marker in zip(curves.groupby("method"), COLOURS, MARKERS, strict=False):
        medians = runs.groupby("records")["stationarity"].median()
        axis.loglog(medians, color=colour, marker=marker, label=f"{method}, slope {slope(medians):.2f}")
        axis.plot(runs["records"], runs["stationarity"], "_", color=colour, markersize=8, alpha=0.6)
    records = curves["records"].unique()
    axis.set_xticks(records, [f"{count:,}" for count in records])
    axis.set_xticks([], minor=True)
    axis.set(xlabel="records", ylabel="squared gradient, mean over the rounds")
    axis.legend()


def rate_tables(curves: Any) -> dict[str, Any]:
    errors = curves.pivot(index=["method", "seed"], columns="records", values="stationarity")
    medians = errors.groupby("method").median()
    return {
        "median errors": medians.assign(slope=medians.apply(slope, axis=1)),
        "slopes of single seeds": errors.apply(slope, axis=1).unstack(),
    }


def grid_tables(curves: Any) -> dict[str, Any]:
    medians = curves.groupby(["step", "rounds_per_record", "records"])["stationarity"].median().unstack()
    best = medians.min().to_frame("best").T
    return {
        "median errors": medians.assign(slope=medians.apply(slope, axis=1)),
        "the best cell of each size": best.assign(slope=best.apply(slope, axis=1)),
    }


def privacy(curves: Any, *axes: Any) -> None:
    # The tables also have epsilon 5 and the other controls, whose curves would hide these.
    curves = curves[~curves["variant"].str.contains("epsilon 5|by the gradient|step 1/16")]
    for axis, (metric, label) in zip(axes, PRIVATE_METRICS.items(), strict=True):
        for (variant, runs), colour in zip(curves.groupby("variant", sort=False), COLOURS, strict=False):
            values = runs[runs["round"] > 0].groupby("round")[metric]
            medians = values.median()
            axis.semilogy(medians, color=colour, linewidth=1, label=variant)
            axis.fill_between(medians.index, values.quantile(0.25), values.quantile(0.75), fc=colour, alpha=0.15)
        axis.set(xlabel="round", title=label)
    axes[0].figure.legend(*axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=3)


def privacy_tables(curves: Any) -> dict[str, Any]:
    metrics = [*PRIVATE_METRICS]
    second_half = curves[curves["round"] > curves["round"].max() / 2]
    statistics = {
        "mean of the second half": second_half.groupby(["variant", "seed"], sort=False)[metrics].mean(),
        "minimum over the rounds": curves.groupby(["variant", "seed"], sort=False)[metrics].min(),
    }
    tables = {"cells": curves.groupby("variant", sort=False)[["step", "radius"]].first()}
    for title, values in statistics.items():
        tables[f"{title}, median of the seeds"] = values.groupby("variant", sort=False).median()
        p_values = {}
        logarithms = np.log(values).sort_index()
        for pair in PRIVATE_PAIRS:
            if {*pair} <= {*curves["variant"]}:
                p_values[" against ".join(pair)] = ttest_rel(*(logarithms.loc[variant] for variant in pair)).pvalue
        tables[f"{title}, p of a paired t-test on the logarithms"] = pd.DataFrame(p_values, index=metrics).T
    return tables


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
ADULT = Experiment(precision, 2, ["round", "queries", "loss"], tables=precision_tables)
EXPERIMENTS = {
    "dadao-condition": Experiment(condition, 1, ["gradients", "distance"], last_row, conditioning),
    "cdproxsgt-fashion": Experiment(accuracy, 2, ACCURACIES, constants=batches),
    "dproxsgt-fashion": Experiment(close_accuracies, 2, ACCURACIES, constants=batches),
    "fzoos-fashion": Experiment(attack, 1, ["round", "queries", "bytes", "success"], last_row),
    "fzoos-adult": ADULT,
    "fzoos-adult-tuned": ADULT,
    "diff2-rate": Experiment(rate, 1, ["stationarity"], mean_row, size, rate_tables),
    "diff2-rate-grid": Experiment(None, 0, ["stationarity"], mean_row, size, grid_tables),
    "diff2-california": Experiment(
        privacy,
        3,
        ["round", *PRIVATE_METRICS],
        constants=private_cell,
        tables=privacy_tables,
        controls=("diff2-california-control",),
    ),
    "router-band": Experiment(band, 2, ["round", "gap", *(f"load.0.{expert}" for expert in range(4))]),
}


def publish(name: str, runs: list[Any]) -> None:
    """Replace the stored curves of the runs' variants, draw all curves, and print their tables."""
    experiment = EXPERIMENTS[name]
    tables = []
    for run in runs:
        rows = experiment.rows(run.metrics[experiment.columns])
        constants = experiment.constants(run.settings)
        tables.append(rows.assign(**constants, variant=run.variant or run.name, seed=run.seed))
    curves: Any = pd.concat(tables, ignore_index=True)
    file = RESULTS / f"{name}.csv"
    if file.exists():
        stored = pd.read_csv(file)
        curves = pd.concat([stored[~stored["variant"].isin(curves["variant"])], curves], ignore_index=True)
    curves.to_csv(file, index=False, float_format="%.5g")
    if experiment.draw:
        with panels(1, experiment.n_panels, (4.5 + 1.5 * experiment.n_panels, 3.6)) as (figure, axes):
            experiment.draw(curves, *axes.flat)
            print(*save(figure, file.with_suffix(".png")))
    for title, table in experiment.tables(curves).items():
        print(f"\n{title}\n{table.to_string(float_format='{:.4g}'.format, na_rep='')}")


def main(name: str = "", *folders: str) -> None:
    if name not in EXPERIMENTS:
        sys.exit(f"Name one of these scenarios: {', '.join(EXPERIMENTS)}")
    scenarios = (name, *EXPERIMENTS[name].controls)
    results = [*map(fedsim.load, folders)] or [fedsim.run(f"paper/{scenario}") for scenario in scenarios]
    runs = [run for result in results for run in result.runs if run.status == "finished"]
    if not runs:
        sys.exit("No run in these folders has finished")
    publish(name, runs)


if __name__ == "__main__":
    main(*sys.argv[1:])
