"""Notes on a schedule of step sizes that does not suit its run or its method."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import is_dataclass
from itertools import dropwhile, pairwise
from typing import TYPE_CHECKING, Any

from fedsim.api.frozen import field_values
from fedsim.api.step_sizes import STEEP_RISE, Schedule, Step, note_on_rise

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared

MEMORY = 10  # rounds for which the usual momentum remembers a difference


def notes_on_schedules(p: Prepared) -> Iterator[str]:
    """Yield notes on lengths that miss the run or may have the wrong unit, and on rises that the method magnifies."""
    if not p.algorithm._changing:
        return
    as_given = p.scenario.provided.algorithm or p.scenario.make_algorithm()
    for key, schedule in _schedules(as_given, "algorithm"):
        yield from _notes_on_lengths(key, schedule, p.algorithm._rounds_planned)
        yield from _notes_on_units(key, schedule, p)
    if p.algorithm._magnifies_rises and _rises_steeply(p):
        yield f"algorithm.lr: {note_on_rise(p.algorithm.called)}"


def _schedules(part: Any, key: str) -> Iterator[tuple[str, Schedule]]:
    """Yield the schedules in a method, each with its dotted key."""
    if isinstance(part, Schedule):
        yield key, part
    elif is_dataclass(part) and not isinstance(part, type):
        for name, value in field_values(part).items():
            yield from _schedules(value, f"{key}.{name}")


def _notes_on_lengths(key: str, schedule: Schedule, rounds: int) -> Iterator[str]:
    warm_up = schedule.warm_up_rounds(rounds)
    if warm_up > rounds:
        yield (
            f"{key}.warm_up: the warm-up takes {warm_up} rounds, but the run only {rounds}, so the step size never"
            " reaches its peak. Shorten the warm-up, or raise schedule.horizon"
        )
    milestones = schedule.milestones(rounds) if isinstance(schedule, Step) else []
    if late := [f"{milestone:g}" for milestone in milestones if milestone >= rounds]:
        yield f"{key}.at: a change at round {' or '.join(late)} has no effect, because the run ends after {rounds}"
    if early := [f"{milestone:g}" for milestone in milestones if milestone < warm_up]:
        yield f"{key}.at: a change at round {' or '.join(early)} only acts when the warm-up ends, at round {warm_up}"


def _notes_on_units(key: str, schedule: Schedule, p: Prepared) -> Iterator[str]:
    """Yield a note if some lengths of a schedule and its horizon are in epochs, and others are plain rounds."""
    lengths = {f"{key}.{name}": getattr(schedule, name, 0) for name in ("warm_up", "at", "offset")}
    lengths["schedule.horizon"] = p.scenario.horizon if "horizon" in p.scenario.schedule else 0
    texts = {".".join(keys): text for keys, text, _ in p.scenario.lengths}
    if not texts.keys() & lengths.keys():
        return
    # Numbers below 1 are shares of the run, and 1 is the default offset.
    for name, length in lengths.items():
        written = texts.get(name, length)
        values = written if isinstance(written, list) else [written]
        if plain := [f"{value:g}" for value in values if not isinstance(value, str) and value > 1]:
            yield f"{name}: {plain[0]} means rounds, but other lengths are epochs. For epochs, write {plain[0]} epochs"


def _rises_steeply(p: Prepared) -> bool:
    """Return whether the step size multiplies within a few rounds, while the nodes' models differ by more than it."""
    step = p.algorithm._changing.get("eta")
    pairs = pairwise(map(step, range(p.algorithm._rounds_planned)) if step else ())
    if p.setting.common_start:  # The models then only differ by multiples of the steps so far.
        pairs = dropwhile(lambda pair: pair[0] <= pair[1], pairs)
    steps = [earlier for earlier, _ in pairs]
    return any(steps[k] > STEEP_RISE * min(steps[max(k - MEMORY, 0) : k]) for k in range(1, len(steps)))
