"""Answers for random curves, against a reference that only reads the lists from which the folders were written."""

import json
import re
import shlex
from collections import Counter
from statistics import median
from typing import NamedTuple

import numpy as np
import pytest
from support.written_results import study

import fedsim
from fedsim.report.page import _headlines
from fedsim.results.comparison.tables import written


class Curve(NamedTuple):
    errors: list[float]
    bytes_each: int
    has_diverged: bool

    @property
    def total(self):
        return (len(self.errors) - 1) * self.bytes_each

    def arrival(self, level):
        return next((k * self.bytes_each for k, error in enumerate(self.errors) if error <= level), None)

    def settling(self, level):
        """Return the cost from which the curve stays at the level, or None."""
        rounds = (k for k in range(len(self.errors)) if max(self.errors[k:]) <= level)
        return None if self.has_diverged else next((k * self.bytes_each for k in rounds), None)


def random_curves(seed):
    """Return the curves of up to four variants, by name and seed. Common floors make their final values tie."""
    rng = np.random.default_rng(seed)
    n_seeds = rng.choice([1, 2, 4])
    common_floor = rng.choice([1e-31, 3e-7])
    curves = {}
    for name in ["ash", "elm", "fir", "oak"][: rng.integers(2, 5)]:
        bytes_each = int(rng.choice([1, 4, 10, 60]))
        rounds = np.arange(rng.choice([8, 40, 40, 40]))
        rate = rng.uniform(0.15, 1.6)
        floor = rng.choice([common_floor] * 3 + [2e-3])
        wave = rng.choice([0, 0, 2.5])
        chance_to_diverge = rng.choice([0, 0, 0, 0, 0, 0.5, 1])
        curves[name] = []
        for _ in range(n_seeds):
            trend = np.maximum(10.0 ** (-rate * rng.uniform(0.9, 1.1) * rounds), floor)
            errors = np.minimum(trend * 10.0 ** (wave * np.sin(rounds * rng.uniform(0.5, 1.5))), 1).tolist()
            has_diverged = bool(rng.random() < chance_to_diverge)
            curves[name].append(Curve([*errors[:6], 1e80] if has_diverged else errors, bytes_each, has_diverged))
    return curves


def write(folder, curves):
    runs = []
    for name, its_curves in curves.items():
        for seed, curve in enumerate(its_curves):
            ending = {"status": "failed", "diverged": True} if curve.has_diverged else {"stopped_by": "horizon"}
            runs.append((name, seed, curve.errors, {"metric": "distance", "bytes_each": curve.bytes_each, **ending}))
    study(folder, runs)
    for run in folder.glob("*/scenario.yaml"):
        run.write_text("stop: {bytes: 1.0e+9}\n")  # This makes bytes the default cost.


def asking(folder, level):
    """Return the answer of the same runs in a study that asks for the bytes to a level."""
    facts = json.loads((folder / "study.json").read_text())
    facts["question"] = {"metric": "distance", "best": "lowest", "to": f"distance={level}", "cost": "bytes"}
    facts["question"]["is_default"] = True
    (folder / "study.json").write_text(json.dumps(facts))
    return fedsim.answer(folder)


def column(answer, heading):
    headings, rows = answer.table(answer.views[0])
    return {name: getattr(cell := cells[headings.index(heading) - 1], "median", cell) for name, cells in rows}


def shown(number):
    return f"{number:,.0f}" if number >= 1000 or number == int(number) else f"{number:.3g}"


def clause_with(sentence, words):
    return " ".join(clause for clause in sentence.split(". ")[1:] if words in clause)


def check_final_values(curves, answer, seen):
    sentence = answer.sentences[0].partition(". To reach")[0]
    intact = {name: runs for name, runs in curves.items() if not any(curve.has_diverged for curve in runs)}
    finals = {name: median(curve.errors[-1] for curve in runs) for name, runs in intact.items()}
    table = column(answer, "final distance")
    assert {name: table[name] for name in finals} == pytest.approx(finals, rel=1e-12, abs=0)
    assert all(name in sentence for name in curves.keys() - finals.keys())
    if not finals:
        return
    # Errors below 5e-24 are rounding errors of a squared distance that starts at 1.
    best = next(iter(table))
    assert max(finals[best], 5e-24) == pytest.approx(max(min(finals.values()), 5e-24), rel=0.02, abs=0)
    if winner := answer.views[0].winner:
        assert f"{winner} is best" in sentence
        assert all(finals[winner] < value for name, value in finals.items() if name != winner)
    totals = {name: runs[0].total for name, runs in intact.items()}
    cheap = [name for name in table if name in totals and 3 * totals[name] <= totals[best]]
    if cheap:
        assert f"{best} used {shown(totals[best] / totals[cheap[0]])} times as many bytes as {cheap[0]}" in sentence
        seen["price"] += 1
    else:
        assert "times as many" not in sentence


def check_costs(curves, answer, level, seen):
    (sentence,) = answer.sentences
    costs = {name: [curve.settling(level) for curve in runs] for name, runs in curves.items()}
    medians = {name: median(values) for name, values in costs.items() if None not in values}
    table = column(answer, f"bytes to {level:g}")
    assert {name: cell for name, cell in table.items() if not isinstance(cell, str)} == medians
    assert table.keys() == curves.keys()

    least = min(medians.values(), default=0)
    if medians:
        first_named = min(curves, key=lambda name: (sentence + name).index(name))
        assert medians[first_named] == least
    too_early = set()
    for name, runs in curves.items():
        short = [curve for curve in runs if not curve.has_diverged and curve.settling(level) is None]
        arrivals = [cost for curve in runs if not curve.has_diverged and (cost := curve.arrival(level)) is not None]
        has_left = any(curve.arrival(level) is not None for curve in short)
        if has_left or (name in medians and 1.1 * median(arrivals) < medians[name]):
            label = f"{name} (first arrival at {shown(median(arrivals))})"
            assert label in clause_with(sentence, "did not stay at the target")
            seen["left"] += 1
        else:
            assert f"{name} (first arrival" not in sentence
        if all(curve.arrival(level) is not None for curve in short):
            assert name not in clause_with(sentence, "did not reach the target")
        if name not in medians:
            assert name in sentence or "No variant" in sentence
        if any(curve.total < 1.1 * least for curve in short):
            too_early.add(name)
    assert {name for name in curves if name in clause_with(sentence, "ended too early")} == too_early

    winner = answer.views[0].winner
    assert bool(winner) == (" is best." in sentence)
    if winner:
        assert not too_early - {winner}
        assert all(1.1 * medians[winner] < cost for name, cost in medians.items() if name != winner)
        seen["winner"] += 1
    # A variant that has made progress gets a second chance at another level.
    commands = [note.partition("\n")[2] for note in answer.caveats if "\nfedsim compare" in note]
    hopeful = [name for name in too_early if all(c.errors[-1] < 1 and not c.has_diverged for c in curves[name])]
    if hopeful:
        (command,) = commands
        _, _, folder, _, to, _, cost = shlex.split(command)
        assert fedsim.compare(folder, to=to, columns=cost).loc[hopeful, cost].notna().all()
        seen["command"] += 1
    elif winner:
        assert not commands


def check_other_outputs(answer):
    view = answer.views[0]
    (headline,) = _headlines(answer, has_ended=True, status_sentence="")
    assert headline.sentence.removesuffix(".") in answer.sentences[0]
    assert answer.summary()["panels"][0]["sentence"] == answer.plain_lines()[0] == answer.sentences[0]
    frame = fedsim.compare(answer.result)
    outcomes = dict(zip(frame.index, frame.attrs["outcomes"], strict=True))
    assert [name for name, outcome in outcomes.items() if outcome == "winner"] == [*filter(None, [view.winner])]
    if view.winner and answer.question.compares_costs:
        assert re.findall(r"(\w+) & [^&]*\\mathbf", written(frame, "latex")) == [view.winner]


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 150), marks=pytest.mark.long)], ids=str)
def test_every_verdict_agrees_with_its_curves(tmp_path, seeds):
    """A sentence on costs is that of a study which asks for them. It judges all variants, as all outputs do."""
    seen = Counter()
    for seed in seeds:
        folder = tmp_path / str(seed)
        curves = random_curves(seed)
        write(folder, curves)
        default = fedsim.answer(folder)
        check_final_values(curves, default, seen)
        check_other_outputs(default)
        if level := default.views[0].level:
            asked = asking(folder, level)
            assert "target" not in default.sentences[0]
            as_level = asked.sentences[0].replace("target", "level")
            assert {*as_level[:-1].split(". ")} <= {*default.sentences[0][:-1].split(". ")}
            assert column(default, f"bytes to {level:g}") == column(asked, f"bytes to {level:g}")
            assert {note.replace("target", "level") for note in asked.caveats} <= set(default.caveats)
            check_costs(curves, asked, level, seen)
            seen["default level"] += 1
        asked = asking(folder, 1e-5)
        check_costs(curves, asked, 1e-5, seen)
        check_other_outputs(asked)
    assert seen.keys() == {"price", "left", "winner", "command", "default level"}
