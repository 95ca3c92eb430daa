"""The texts on one metric or cost of a run, with its units, and next to the score of a constant prediction."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import numpy as np

from fedsim.columns import column_of, score_in, with_guarantee_kept
from fedsim.results.ending import CONVERGENCE_ERROR, OUTCOMES
from fedsim.results.folder import PREPARATION
from fedsim.system.memory import in_units

TEXT_BY_COST = {
    "round": "{} rounds",
    "time": "{} units of simulated time",
    "cluster_seconds": "{} s on the simulated cluster",
    "wall_seconds": "{} s of real time",
    "epsilon": "epsilon {}",
}
STOPPED_EARLY = "stopped before convergence"


def course_of(run: Any, name: str) -> str:
    """Return a metric's first and last value as a sentence without its full stop."""
    fitted = None
    if (run.folder / PREPARATION).exists():
        from fedsim.results.preparation_file import read_fitted  # This imports torch.

        fitted = read_fitted(run.folder)
    factor, units = _units_of(name, fitted)
    values = run.column(name)[~np.isnan(run.column(name))]
    course = f"went from {as_text(name, factor * values[0])} to" if len(values) > 1 else "is"
    text = f"{name} {course} {as_text(name, factor * run.last(name))}{units}"
    if (constant := run.facts.get("constant", {}).get(name)) is not None:
        is_better = run.last(name) > constant if name == "test_accuracy" else run.last(name) < constant
        rival = "always predicting the same " + ("class" if name == "test_accuracy" else "value")
        if run.settings.get("privacy"):
            rival = "the best constant on the test records"
        score = as_text(name, factor * constant)
        text += f"; {rival} gives {score}" if is_better else f", which is no better than {rival} ({score})"
    return text


def state_of(run: Any) -> str:
    """Return the label of a run's outcome. For a finished run without a horizon, it says whether that has converged."""
    if run.outcome != "finished":
        return OUTCOMES[run.outcome].label
    if run.ending.cause == "converged":
        return "converged"
    # The first two conditions spare a large sweep the reading of its metrics.
    is_early = run.ending.cause != "horizon" and not run.facts.get("cell") and run.has(CONVERGENCE_ERROR)
    return STOPPED_EARLY if is_early else "finished"


def outcome_sentence(run: Any) -> str:
    """Return how a run has ended and why, without a full stop."""
    sentence = f"the run {OUTCOMES[run.outcome].of_one}"
    reason = run.facts.get("error") if run.outcome != "finished" else None
    return f"{sentence}: {reason.removesuffix('.')}" if reason else sentence


def verdicts_of(run: Any) -> list[str]:
    """Return whether a finished run without a horizon has converged, its best point, and its missed goals."""
    if run.outcome != "finished":
        return []
    cause, verdicts = run.ending.cause, []
    if cause == "converged":
        clock = "round" if run.has("round") else "time"
        verdicts.append(f"converged after {with_unit(clock, run.last(clock))}")
    elif state_of(run) == STOPPED_EARLY:
        verdicts.append(f"stopped at {run.ending}, before convergence")
    if run.facts.get("returns_best"):
        best, last = (as_text("loss", loss) for loss in (np.nanmin(run.column("loss")), run.column("loss")[-1]))
        if best != last:
            verdicts.append(f"the returned point is the best recorded one, with the loss {best}; the last has {last}")
    stop = run.settings.get("stop") or {}
    goals = [name for name in stop if run.has(name) and column_of(name).kind == "metric" and cause != "goal"]
    return verdicts + [f"missed the goal {stop[name]:g}: {name} is {as_text(name, run.last(name))}" for name in goals]


def whitening_text(sizes: Mapping[str, int]) -> str:
    """Return what the entry `whitened` of `run.json` says, without a full stop."""
    return (
        f"the method's steps and constants refer to {sizes['columns']:,} whitened columns. Apart from its costs, the"
        f" nodes sum a matrix of {sizes['numbers']:,} numbers once"
    )


def _units_of(metric: str, fitted: Any) -> tuple[float, str]:
    """Return the factor that converts an error on scaled targets to their raw units, and words that say so."""
    if fitted is None or fitted.preparation.target_scale == 1:
        return 1.0, ""
    scale, target = fitted.preparation.target_scale, fitted.preparation.label or "the target"
    score = parts["score"] if (parts := score_in(metric)) else metric
    power = {"loss": 2 if fitted.outputs.has_squared_loss else fitted.outputs.loss_power, "mae": 1}.get(score)
    if not power:
        return 1.0, "" if power is None else f" for {target} in units of {scale:.4g}"
    return scale**power, f" in {'squared ' if power == 2 else ''}units of {target}"


def with_unit(cost: str, amount: float) -> str:
    """Return a cost such as "1,200 gradients"."""
    if cost == "bytes":
        return f"{in_units(amount)} sent"
    text = TEXT_BY_COST.get(cost, "{} " + cost.replace("_", " ")).format(as_text(cost, amount))
    return re.sub(r"\Bs\b", "", text.replace("queries", "query")) if amount == 1 else text


def as_text(name: str, value: float) -> str:
    """Return a value of the column `name`: a count with all its digits, and any other with at least four."""
    is_count = column_of(name).kind != "metric" and float(value).is_integer()
    value = with_guarantee_kept(name, value, digits=4)  # This rounds a privacy loss up, and leaves other values.
    return f"{value:,.0f}" if is_count or 1000 <= abs(value) < 1e9 else f"{value:.4g}"
