"""Says why a run has ended, and whether it got as far as a budget, or as the runs that were extended."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from copy import copy

from fedsim.columns import CONDITIONS, ENORMOUS, column_of
from fedsim.results.comparison.curves import broke_off, has_drifted, last_trained_row, reached_condition
from fedsim.results.result import Result, horizon_of, unfinished_extension

HORIZON_KEY = "schedule.horizon"


def usable_row_at(run: Result, cost: str, budget: float) -> int | None:
    """Return the index of a run's last observation within a budget.

    The result is None if only the start was observed by then, or if the run had already diverged, failed or been
    killed. A run that a budget of real time has stopped is judged by its final observation, which comes slightly later.
    """
    row = last_trained_row(run, cost, budget)
    # Real time is only checked now and then, so such a run ends soon after its budget.
    if cost == "wall_seconds" and run.facts.get("stopped_by") == f"seconds >= {budget:g}":
        row = run.observations - 1
    if row is None or (broke_off(run) and not was_sound_at(run, row, cost, budget)):
        return None
    return row


def ends_before(run: Result, cost: str, budget: float) -> bool:
    """Return whether a run ended normally before it had spent the whole budget of a cost.

    A run that stopped because its next step would exceed this budget, or a higher one, counts as having spent it.
    """
    if broke_off(run) or not run.observations or not run.has(cost) or run.last(cost) >= budget:
        return False
    # The recorded reason names the limit for all nodes together, with six digits.
    total_cost = cost.removesuffix("_per_node")
    total_budget = budget if total_cost == cost else budget * run.facts["topology"]["n"]
    reason = str(run.facts.get("stopped_by"))
    limit = re.fullmatch(rf"{re.escape(total_cost)}: the next step would exceed (\d\S*)", reason)
    return limit is None or float(limit[1]) < float(f"{total_budget:g}")


def has_diverged_extension(run: Result) -> bool:
    """Return whether an attempt to extend a run has diverged, so that the run has kept its horizon."""
    longer = unfinished_extension(run.folder)
    return longer is not None and longer.outcome == "diverged"


def was_sound_at(run: Result, row: int, cost: str, budget: float) -> bool:
    """Return whether a run that diverged, failed or was killed outlasted the budget, and was still valid in `row`."""
    if run.last(cost) < budget:
        return False
    # A run can reach its end, and only then be found to have diverged, as when its models have drifted apart. Nothing
    # says when this began, so no observation is known to be valid.
    if has_drifted(run):
        return False
    if run.outcome != "diverged" or row != run.observations - 1:
        return True
    last_metrics = (run.last(name) for name in run.columns if column_of(name).kind == "metric")
    return not any(math.isnan(value) or abs(value) >= ENORMOUS for value in last_metrics)


def may_have_drifted_late(run: Result, cost: str, budget: float) -> bool:
    """Return whether a run's models have drifted apart, and it has continued beyond the budget."""
    return has_drifted(run) and run.has(cost) and run.last(cost) > budget


def without_late_drift(
    runs_by_variant: Mapping[str, Sequence[Result]], cost: str, budget: float
) -> dict[str, list[Result]]:
    """Replace each run that `may_have_drifted_late` by a copy that does not count as diverged."""

    def as_sound(run: Result) -> Result:
        if not may_have_drifted_late(run, cost, budget):
            return run
        sound_run = copy(run)
        vars(sound_run)["facts"] = run.facts | {"diverged": False}  # This replaces the cached property.
        return sound_run

    return {name: [*map(as_sound, runs)] for name, runs in runs_by_variant.items()}


def runs_short_of_extension(runs: Sequence[Result]) -> set[Result]:
    """Return the runs that a limit has ended before the horizon to which others were extended.

    A limit in `stop` does not count if the extended runs have it, too.
    """
    extended = [run for run in runs if "extended_from" in run.facts and run.settings]
    if not extended:  # This avoids the slow `run.settings`.
        return set()
    longest = max(map(horizon_of, extended))

    def is_early(run: Result) -> bool:
        if not run.settings or horizon_of(run) >= longest or reached_condition(run) or _stays_diverged(run, longest):
            return False
        key = key_of_ending_limit(run)
        if key == HORIZON_KEY:
            return True
        limits = {(other.settings.get("stop") or {}).get(key.removeprefix("stop.")) for other in (run, *extended)}
        return len(limits) > 1

    return set(filter(is_early, runs))


def _stays_diverged(run: Result, horizon: float) -> bool:
    """Return whether a run has diverged, and its extension proves that it cannot reach this horizon.

    The outcome alone proves nothing. Models that have drifted apart may recover, for example if the step size decays.
    """
    longer = unfinished_extension(run.folder) if broke_off(run) else None
    if longer is None:
        return False
    was_stopped = longer.status == "failed" and longer.outcome == "diverged"
    return was_stopped and horizon_of(longer) <= horizon


def key_of_ending_limit(run: Result) -> str:
    """Return the scenario key that ended a run, such as `schedule.horizon`, `stop.bytes` or the goal `stop.loss`.

    The result is empty if the run has used its privacy budget, since it cannot continue.
    """
    # The reason begins with the name of the condition: "horizon", "seconds >= 60" or "bytes: the next step ...".
    reason = str(run.facts.get("stopped_by"))
    name = reason.partition(" ")[0].removesuffix(":")
    if name == "horizon":
        return HORIZON_KEY
    is_limit = name in CONDITIONS and CONDITIONS[name].kind in ("clock", "cost")
    return f"stop.{name}" if is_limit or reached_condition(run) else ""
