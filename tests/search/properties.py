"""What holds for every scenario, without knowing its numbers. A violation raises an `AssertionError`."""

import contextlib
import copy
import json
import re
import tempfile
import warnings
from collections import Counter
from functools import cache
from pathlib import Path

import numpy as np
import yaml
from launching import cli
from search.scenarios import HORIZON, Draft, changed

import fedsim
from fedsim.columns import COUNTS
from fedsim.engine.rounds.stack import Siblings
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study
from fedsim.study.check import describe
from fedsim.study.single_run import run_one
from fedsim.study.variants import map_variants

SEEN = Counter()  # outcomes of all examples so far
_BUILT = {}  # graphs and problems of plain scenarios


class HalfWay(BaseException):
    """Interrupts a run from its progress function."""


def refusal(scenario):
    """Return the message with which `check` rejects a scenario, or None. Other errors are faults."""
    try:
        with named(scenario):
            fedsim.check(copy.deepcopy(scenario))
    except fedsim.FedsimError as error:
        return str(error)
    return None


def is_accepted(plain):
    """Return whether the parts of a plain scenario fit together. The draft that follows is checked in full."""
    return _is_accepted(json.dumps(plain))


@cache
def _is_accepted(text):
    # Most of the time of `check` goes into building the problem, and few different ones occur here.
    plain = json.loads(text)
    try:
        with named(plain):
            map_variants(load_study(plain), lambda prepared: describe(prepared, 1e-6), _BUILT)
    except fedsim.FedsimError:
        return False
    return True


@contextlib.contextmanager
def named(scenario):
    """Add the scenario to an error, as a file that repeats it."""
    try:
        yield
    except Exception as error:
        if not getattr(error, "__notes__", None):
            error.add_note(yaml.safe_dump(scenario, default_flow_style=None, sort_keys=False, width=200))
        raise


def run(scenario, folder, **options):
    return fedsim.run(copy.deepcopy(scenario), folder=Path(tempfile.mkdtemp(dir=folder)) / "run", **options)


def accepted(draft, folder):
    """Return the draft without the changes that fedsim rejects, or None. `run` must reject what `check` rejects."""
    changes = list(draft.changes)
    while message := refusal(scenario := Draft(draft.plain, changes).scenario()):
        with named(scenario), contextlib.suppress(fedsim.FedsimError):
            with contextlib.suppress(fedsim.Diverged):
                run(scenario, folder)
            raise AssertionError(f"run accepts what check rejects: {message}")
        if not changes:
            return None
        # Remove a change that the message names, by its key or else by its section.
        words = set(re.findall(r"\w+", message.partition(". ")[0]))
        changes.remove(max(reversed(changes), key=lambda c: [part in words for part in c[0].split(".")[1::-1]]))
    return scenario


def table(result):
    """Return the metrics of a run that do not depend on the machine."""
    metrics = result.metrics
    columns = dict(zip(metrics, metrics.to_numpy(float, na_value=np.nan).T.tolist(), strict=True))
    del columns["wall_seconds"]
    return columns


def assert_same(expected, result, what, rows=slice(None)):
    """Assert that a result has this digest and this table."""
    digest, columns = expected
    actual = table(result)
    assert actual.keys() == columns.keys(), f"{what}: other columns"
    for name, column in columns.items():
        assert np.array_equal(actual[name][rows], column[rows], equal_nan=True), (what, name, actual[name], column)
    assert result.digest == digest, f"{what}: another digest"


def ends_for_a_reason(scenario, result):
    """The run has reached its horizon or a condition of `stop`, its costs never fall, and budgets hold."""
    columns, reason = table(result), result.facts["stopped_by"]
    clock = columns.get("round") or columns["time"]
    assert result.status == "finished"
    # Function values and releases of a round that a budget has ended stay counted, in a further row. Rare metrics, too.
    missing = np.isnan([*columns.values()]).sum(axis=0)
    times = list(zip(clock, columns["queries"], columns.get("epsilon", clock), missing, strict=True))
    assert clock == sorted(clock)
    assert len(set(times)) == len(times), f"rows repeat: {clock}"
    assert clock[-1] == HORIZON if reason == "horizon" else scenario.get("stop") or "privacy" in scenario, reason
    for name in columns.keys() & {*COUNTS, "cluster_seconds", "epsilon"}:
        assert columns[name] == sorted(columns[name]), f"{name} falls: {columns[name]}"
        assert columns[name][-1] <= scenario.get("stop", {}).get(name, np.inf) * (1 + 1e-9), f"{name} exceeds its bound"


def interrupted(scenario, folder):
    """Return the folder of a run with checkpoints that was interrupted half way, unless it ended before."""

    def progress(name, now, horizon, row):
        if now > HORIZON / 2:
            raise HalfWay

    place = Path(tempfile.mkdtemp(dir=folder)) / "run"
    with contextlib.suppress(HalfWay):
        fedsim.run(changed(scenario, {"checkpoint.every": 3}), folder=place, progress=progress)
    return place


def run_as_cell(scenario, folder):
    """Run a scenario as the second cell of a sweep over its step size. Small cells compute their rounds together."""
    (loaded,), shared = load_study(copy.deepcopy(scenario)).runs, {}
    algorithm = prepare(loaded, shared).algorithm
    steps = {name: 0.7 * v for name, v in vars(algorithm).items() if name in ("eta", "step") and isinstance(v, float)}
    siblings = Siblings(lambda: [algorithm.derived(**steps), algorithm])
    siblings.cell = 1
    result = run_one(loaded, Path(tempfile.mkdtemp(dir=folder)) / "run", shared, siblings=siblings)
    if siblings.stack:
        siblings.stack.close()
    SEEN["stacked"] += "stacked_cells" in result.facts
    return result


def does_not_depend_on_the_engine(scenario, result, folder):
    """Blocks, checkpoints, an interruption, a hook, other cells and the times of observations change no number."""
    expected, block = (result.digest, table(result)), 1 if scenario["seed"] % 4 else 3
    resumed = fedsim.resume(interrupted(changed(scenario, {"engine.block": block}), folder))
    assert_same(expected, resumed, f"engine.block={block}, interrupted and resumed")
    assert resumed.facts["stopped_by"] == result.facts["stopped_by"]
    # A condition on a metric is only checked in observations.
    if not {"loss", "consensus"} & scenario.get("stop", {}).keys():
        rarely = changed(scenario, {"record.intervals": None, "record.every": 5})
        assert_same(expected, run_as_cell(rarely, folder), "record.every=5, in a sweep", slice(-1, None))


def command(*words, cwd):
    done = cli(*words, cwd=cwd)
    assert done.returncode == 0, f"fedsim {words[0]}: {done.stderr}"


def can_be_used(scenario, result, folder, with_figures):
    """The commands that read a result work on it."""
    result.model()
    command("export", result.folder, "model.pt", *["--best"] * ("keep" in scenario), cwd=folder)
    command("compare", result.folder, cwd=folder)
    if with_figures:
        command("plot", result.folder, "--out", "figure.svg", cwd=folder)
        command("report", result.folder, cwd=folder)
    # Centralised training has a single node, and no timeline.
    has_timeline = "cluster" in scenario and scenario["algorithm"]["kind"] != "centralised"
    if with_figures and has_timeline and result.metrics["cluster_seconds"].iloc[-1] > 0:
        command("timeline", result.folder, "--out", "timeline.svg", cwd=folder)


def check_all(draft, figures_every=20):
    """Check all properties of one process. Return the scenario, its digest and its table if it has finished."""
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "some compressed messages are longer")  # It is right for tiny models.
        scenario = accepted(draft, folder)
        if scenario is None:
            SEEN["rejected"] += 1
            return None
        with named(scenario):
            try:
                result = run(scenario, folder)
            except fedsim.Diverged:
                SEEN["diverged"] += 1
                return None
            SEEN["finished"] += 1
            ends_for_a_reason(scenario, result)
            does_not_depend_on_the_engine(scenario, result, folder)
            # Figures take longer than everything else. The seed decides, so that a failure can be repeated.
            can_be_used(scenario, result, folder, scenario["seed"] % figures_every == figures_every - 1)
            return scenario, result.digest, table(result)
