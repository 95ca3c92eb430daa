"""Compares variants over seeds: the cost to reach a value of a metric, or the value at a given cost."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.columns import APP_PARTS, CLOCKS, COSTS, ENORMOUS, MAIN, column_of, score_in
from fedsim.errors import InputError, did_you_mean
from fedsim.results.comparison.choices import decisive_metric, default_costs, default_metric, overlap_notes, tuned_goal
from fedsim.results.comparison.curves import (
    EDGE,
    broke_off,
    default_goal,
    edge_notes,
    reached_at,
    refuse_missing,
    trained_by,
    variants,
)
from fedsim.results.comparison.grouping import grouped, reported_axis
from fedsim.results.corrections import notes_on_corrections
from fedsim.results.result import TUNING, Folder, Result, StudyResult, several

if TYPE_CHECKING:
    import pandas as pd
    from numpy.typing import NDArray

Level = str | tuple[str, float]
PREDICTED = "cluster_seconds", "wall_seconds"  # predicted time on the cluster, and measured time on this machine
TINY = 1e-300  # replaces a ratio of 0, whose logarithm does not exist
SAID = {"failed": "failed by an error", "killed": "were killed", "refused": "were refused"}


def compare(
    folders: Folder | Iterable[Folder],
    *,
    to: Level | None = None,
    at: Level | None = None,
    reference: str | None = None,
    columns: str | Sequence[str] | None = None,
    pivot: str | None = None,
) -> pd.DataFrame:
    """Compare runs and studies: one row per variant.

    Args:
        folders: one or several folders that `fedsim run` created, or their results.
        to: a metric and its value, as (metric, value) or "metric=value". The table then shows the costs from which the
            metric stays at or below this value (at or above it for accuracies and success rates).
        at: a cost and its amount, as (cost, amount) or "cost=amount". The table then shows the last metrics observed up
            to this cost. For runs with a cluster, it also shows the predicted and the measured seconds.
        reference: the variant that the others are compared with on equal seeds (default the first).
        columns: the costs to show, or with `at` the metrics, as a list or as "communications,gradients".
        pivot: show one column for each value of this key of the scenario (such as `topology.n`), or for each `folder`.
            The frame then has one row for each variant and value. By default, this is the axis that the study reports.
            With `""`, there is no pivot.
        Without `to` and `at`, `to` is the precision that the study was tuned for. If there is none, fedsim chooses a
        value that all finished and improving runs reach: a test accuracy in whole percent, or else the smallest power
        of ten of the first metric (or two digits, if a run starts below this power). If no run improves, or if loads of
        experts were recorded, `at` is the last common round.

    Returns:
        A data frame with one row per variant. It prints like `fedsim compare`, but has more columns:

        - `runs` is the number of runs. `waiting` of them have not started and are left out of the values. `diverged`
          and `failed` count unsuccessful runs.
        - With `to`, `reached` counts the runs that reached the value.
        - With `at`, `ended` counts the runs that ended before the amount; their last value is used. `unseen` counts the
          runs of which only the start was observed by then; they have no value.
        - For each cost or metric NAME, there are the median `NAME` and the quartiles `NAME_q1` and `NAME_q3`.
        - `NAME_vs` compares a variant with the reference on equal seeds: the median ratio of costs, or the median
          difference of metrics. `NAME_vs_q1` and `NAME_vs_q3` are its quartiles, and `pairs` is the number of seeds.
        - `NAME_vs_p` is the p-value of Wilcoxon's signed-rank test on these pairs (two-sided and exact; for ratios, on
          their logarithms). It is not corrected for the number of variants. Values below 0.05 need at least six pairs.

        If some runs of a variant did not reach the value, or diverged before the amount, its values are NaN.
        `attrs["notes"]` contains remarks that are necessary to interpret the table.

    Raises:
        InputError: a column was not recorded, both `to` and `at` are given, or there is no such reference.
    """
    import pandas as pd

    from fedsim.results.comparison.tables import SIGNIFICANT, Comparison

    if to and at:
        raise InputError(
            "compare: got both --to and --at. Use --to for the cost of a value, or --at for the value at a cost"
        )
    to, at = _level("to", to), _level("at", at)
    results = list({found.folder.resolve(): found for found in several(folders)}.values())
    pivot = reported_axis(results) if pivot is None else pivot or None
    groups, notes = grouped("compare", results, pivot), _notes(results)
    runs = [run for lines in groups.values() for own in lines.values() for run in own if not run.metrics.empty]
    tuned = tuned_goal(results)
    if not to and not at:
        to, at = (tuned[:2], None) if tuned else _default(runs)
        columns = columns or (tuned[2] if tuned and pivot else None)
    shown = _columns(columns, runs, to, at, pivot)
    first = _reference(reference, dict.fromkeys(name for lines in groups.values() for name in lines))
    table, values = [], {}
    for title, lines in groups.items():
        own = {name: _values([r for r in runs if not r.metrics.empty], to, at, shown) for name, runs in lines.items()}
        against = own.get(first, _Values([]))
        for name, its_runs in lines.items():
            values[f"{name}, {title}" if pivot else name] = own[name]
            row = _row(its_runs, own[name]) | _paired(own[name], against, bool(to), name == first)
            is_private = "epsilon" in own[name].columns or all(run.metrics.empty for run in its_runs)
            if any("epsilon" in given.columns for given in own.values()) and not is_private:
                # Without privacy, epsilon is infinite. It is unknown if nothing was observed yet.
                row |= dict.fromkeys(("epsilon", "epsilon_q1", "epsilon_q3"), np.inf)
            table.append({"variant": name, **({pivot: title} if pivot else {}), **row})
    frame = Comparison(pd.DataFrame(table))
    sign = ">=" if to and column_of(to[0]).higher_is_better else "<="
    question = f"cost to {to[0]} {sign} {to[1]:g}" if to else f"value at {at[0]} = {at[1]:g}"  # type: ignore[index]
    notes += _remarks(table, list(values), at, values)
    notes += notes_on_corrections(run for found in results for run in found.runs)
    if (frame.filter(regex="_vs_p$").to_numpy(float) < SIGNIFICANT).any():
        notes.append(f"a star: p < {SIGNIFICANT} by Wilcoxon's signed-rank test on common seeds")
    frame = Comparison(frame.set_index(["variant", pivot] if pivot else "variant"))
    frame.attrs = {"metric": to[0], "goal": to[1]} if to else {}
    frame.attrs |= {"question": question, "reference": first, "paired": "ratio" if to else "difference", "notes": notes}
    first_costs = [*([tuned[2]] if tuned else []), *default_costs(runs)] if to else []
    if not to and runs and (decisive := decisive_metric(runs)):
        first_costs = [decisive, f"{decisive}.worst"]
    frame.attrs |= {"chosen": shown, "first": first_costs, "ratios": reference is not None}
    return frame


def _columns(
    given: str | Sequence[str] | None,
    runs: Sequence[Result],
    to: tuple[str, float] | None,
    at: tuple[str, float] | None,
    pivot: str | None,
) -> list[str]:
    """Return the requested columns. By default, this is the first one for a pivot, and else an empty list for all."""
    names = [part.strip() for part in given.split(",")] if isinstance(given, str) else list(given or ())
    if pivot and not names:
        names = [default_costs(runs)[0] if to else default_metric(runs)]
    for name in names:
        refuse_missing("compare", runs, name)
    return list(dict.fromkeys(names))


@dataclass
class _Values:
    """The values of each seed: one number per column, or None if the run has no valid values.

    If a value was not observed at the requested cost, an earlier one replaces it. `older` contains the costs of these.
    """

    columns: list[str]
    by_run: list[tuple[int, dict[str, float] | None]] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    older: dict[str, list[float]] = field(default_factory=dict)


def _values(
    runs: list[Result], to: tuple[str, float] | None, at: tuple[str, float] | None, columns: Sequence[str]
) -> _Values:
    return _to(runs, *to, columns) if to else _at(runs, *at, columns)  # type: ignore[misc]


def _to(runs: list[Result], metric: str, goal: float, columns: Sequence[str]) -> _Values:
    refuse_missing("compare", runs, metric)
    frames = [run.metrics for run in runs]
    paid = [c for c in ("epsilon", *COSTS, *CLOCKS) if any(c in f and f[c].iloc[-1] > 0 for f in frames)]
    costs = list(columns) or paid
    found = _Values(costs, counts={"reached": 0})
    for run in runs:
        paid = {c: None if broke_off(run) else reached_at(run, c, metric, goal) for c in costs}
        reached = all(value is not None for value in paid.values()) and bool(paid)
        found.counts["reached"] += reached
        found.by_run.append((run.seed, {c: float(v) for c, v in paid.items() if v is not None} if reached else None))
    return found


def _at(runs: list[Result], cost: str, amount: float, columns: Sequence[str]) -> _Values:
    refuse_missing("compare", runs, cost)
    if not columns:
        recorded = runs[0].metrics.columns if runs else ()
        columns = [
            c
            for c in recorded
            if column_of(c).kind in ("metric", "budget")
            and ("." not in c or c.partition(".")[0] in APP_PARTS or _is_shown(c))
        ]
        # The runs of a Flower app may have no metrics. Then their costs are compared.
        columns = columns or [c for c in COSTS if any(c in run.metrics and run.metrics[c].any() for run in runs)]
        columns += [c for c in PREDICTED if PREDICTED[0] in recorded and c not in columns]
    found = _Values(list(columns), counts={"ended": 0, "unseen": 0})
    for run in runs:
        before, row = float(run.metrics[cost].iloc[-1]) < amount, trained_by(run.metrics, cost, amount)
        found.counts["ended"] += before and not broke_off(run)
        found.counts["unseen"] += row is None
        drifted = run.status == "finished" and broke_off(run)
        if row is None or drifted or (before and broke_off(run)) or _diverged_at(run, row):
            found.by_run.append((run.seed, None))
            continue
        # The metrics of a Flower app may differ between its runs.
        seen = run.metrics.iloc[: row + 1].reindex(columns=list(dict.fromkeys([cost, *columns])))
        for column in columns:
            last = seen[column].last_valid_index()
            if last not in (None, row):
                found.older.setdefault(column, []).append(float(seen[cost][last]))
        found.by_run.append((run.seed, {c: float(seen[c].ffill().iloc[-1]) for c in columns}))
    return found


def _is_shown(name: str) -> bool:
    """Return whether a score with a dot in its name belongs into a default table: not a spread or a single node."""
    score = score_in(name)
    return score is not None and score["over"] in (None, "worst", "unseen")


def _diverged_at(run: Result, row: int) -> bool:
    """Return whether this is the last observation of a diverged run, with a value that shows the divergence."""
    last = run.outcome == "diverged" and row == len(run.metrics) - 1
    values = run.metrics.iloc[row]
    return last and not all(abs(values[c]) < ENORMOUS for c in run.metrics if column_of(c).kind == "metric")


def _row(runs: list[Result], found: _Values) -> dict[str, Any]:
    outcomes = [run.outcome for run in runs]
    row: dict[str, Any] = {"runs": len(runs), **found.counts, "diverged": outcomes.count("diverged")}
    row["failed"] = sum(map(broke_off, runs)) - row["diverged"]
    row["waiting"] = sum(run.metrics.empty and not broke_off(run) for run in runs)
    whole = len(found.by_run) == len(runs) - row["waiting"] and all(values is not None for _, values in found.by_run)
    for column in found.columns:
        row |= _quartiles(column, [v[column] for _, v in found.by_run if v is not None] if whole else [])
    return row


def _paired(own: _Values, reference: _Values, ratio: bool, same: bool) -> dict[str, float]:
    """Return medians and quartiles of the comparison with the reference on common seeds."""
    there = {draw: values for draw, values in reference.by_run if values is not None}
    pairs = [(v, there[draw]) for draw, v in own.by_run if v is not None and draw in there and not same]
    row: dict[str, float] = {"pairs": len(pairs)}
    for column in own.columns:
        both = [(a[column], b[column]) for a, b in pairs if column in b]
        gone = any(b == 0 for _, b in both) and ratio
        against = [a / b if ratio else a - b for a, b in both] if not gone else []
        row |= _quartiles(f"{column}_vs", against)
        row[f"{column}_vs_p"] = signed_rank(np.log(np.maximum(against, TINY)) if ratio else against)
    return row


def signed_rank(differences: Sequence[float] | NDArray[np.float64]) -> float:
    """Return the exact two-sided p-value of Wilcoxon's signed-rank test. It is exact also with ties and zeros.

    Zeros are left out. The result is NaN if there are no differences, or if some are not finite.
    """
    given = np.asarray(differences, np.float64)
    if not len(given) or not np.isfinite(given).all():
        return float("nan")
    given = np.round(given / (np.abs(given).max() or 1), 12)  # Values that differ only by rounding errors are ties.
    given = given[given != 0]
    below, upto = ((np.abs(given)[:, None] > np.abs(given)).sum(1), (np.abs(given)[:, None] >= np.abs(given)).sum(1))
    ranks = below + upto + 1  # twice the mean rank of tied values, which is a whole number
    chances = np.ones(1)  # probability of each possible sum of the ranks of positive differences
    for rank in ranks:
        chances = (np.pad(chances, (0, rank)) + np.pad(chances, (rank, 0))) / 2
    there = int(ranks[given > 0].sum())
    return float(min(1.0, 2 * min(chances[: there + 1].sum(), chances[there:].sum())))


def _quartiles(name: str, values: list[float]) -> dict[str, float]:
    finite = np.isfinite(values).all()  # Infinite values cannot be interpolated.
    quartiles = (
        np.quantile(values, [0.25, 0.5, 0.75], method="linear" if finite else "nearest") if values else [np.nan] * 3
    )
    low, middle, high = quartiles
    return {name: float(middle), f"{name}_q1": float(low), f"{name}_q3": float(high)}


def _remarks(
    rows: Sequence[Mapping[str, Any]],
    names: Sequence[str],
    at: tuple[str, float] | None,
    values: Mapping[str, _Values],
) -> list[str]:
    """Return notes on rows that could be misunderstood."""
    if at is None:
        return []
    notes, where = [], f"{at[0]} = {at[1]:g}"
    for name, row in zip(names, rows, strict=True):
        if row["ended"]:
            count = f"{row['ended']} of {row['runs']} runs"
            notes.append(f"{name}: {count} ended before {where}; their last values are used")
        if row["unseen"]:
            notes.append(f"{name}: the first observation after the start is later than {where} (see record.every)")
        for column, costs in values[name].older.items():
            notes.append(
                f"{name}: {column} has no value at {where} in {len(costs)} of {row['runs']} runs; the last known one"
                f" is used, from {at[0]} = {min(costs):g}{' or later' if len(costs) > 1 else ''}"
            )
    return notes


def _level(option: str, given: Level | None) -> tuple[str, float] | None:
    """Return the name of a column and a value."""
    if given is None:
        return None
    try:
        name, value = given.split("=") if isinstance(given, str) else given
        return str(name), float(value)
    except (TypeError, ValueError):
        raise InputError(f"compare: {option}: got {given!r}. Use NAME=NUMBER, such as distance=1e-6") from None


def _notes(results: Sequence[Result | StudyResult]) -> list[str]:
    """Return notes on the runs that are relevant for every comparison.

    Raises:
        InputError: there are no runs.
    """
    notes: list[str] = []
    for found in results:
        for name, runs in variants(found).items():
            if len(runs) > 1 and len({run.digest or run.folder for run in runs}) == 1:
                notes.append(f"{name}: its {len(runs)} seeds gave identical runs, since nothing in them is random")
            apart = sum(run.status == "finished" and run.outcome == "diverged" for run in runs)
            if apart:
                notes.append(
                    f"{name}: the nodes' models drifted apart in {apart} of {len(runs)} runs, which count as diverged"
                )
        notes += [*edge_notes(found), *overlap_notes(found)]
        states = [run.status for run in found.runs]
        for state in ("running", "interrupted", "waiting"):
            if state in states:
                notes.append(f"{found.folder}: {states.count(state)} of {len(states)} runs are {state}")
        other = [run.outcome for run in found.runs if broke_off(run) and run.outcome != "diverged"]
        for outcome in dict.fromkeys(other):
            notes.append(f"{found.folder}: {other.count(outcome)} of {len(states)} runs {SAID[outcome]}")
    if results and not any(found.runs for found in results):
        folder = results[0].folder
        raise InputError(
            f"compare: {folder}: the tuning has not selected any cells yet. Its runs so far are the "
            f"study {folder / TUNING}"
        )
    if not results:
        raise InputError("compare: no folder is given. Name at least one run or study")
    return notes


def _reference(wanted: str | None, groups: Iterable[str]) -> str:
    names = {name.removesuffix(EDGE): name for name in groups}
    if wanted is None:
        return next(iter(groups))
    if wanted not in names:
        raise InputError(
            f"compare: there is no variant {wanted!r}{did_you_mean(str(wanted), names)}. Use one of {', '.join(names)}"
        )
    return names[wanted]


def _default(runs: Sequence[Result]) -> tuple[tuple[str, float] | None, tuple[str, float] | None]:
    """Return a goal for the first metric that has one, or else the last common round (or time)."""
    ended = [run for run in runs if not broke_off(run)]
    # Loads of experts oscillate and do not stay below a level.
    level = bool(ended) and not all("maxvio" in run.metrics for run in runs)
    decisive = decisive_metric(runs) if runs else None
    # Clients are compared by their final scores, which show the worst of them, too.
    level = level and not (decisive and (score := score_in(decisive)) and score["scope"])
    for metric in (*filter(None, [decisive]), *MAIN) if level else ():
        goal = default_goal(ended, metric) if all(metric in run.metrics for run in ended) else None
        if goal is not None:
            return (metric, goal), None
    clock = next((c for c in CLOCKS if runs and all(c in run.metrics for run in runs)), None)
    if clock is None:
        raise InputError("compare: the runs have no common metric. Give --to METRIC=VALUE or --at COST=AMOUNT")
    return None, (clock, min(float(run.metrics[clock].iloc[-1]) for run in ended or runs))
