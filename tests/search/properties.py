"""What holds for every scenario, without knowing its numbers. A violation raises an `AssertionError`."""

import contextlib
import copy
import io
import json
import re
import tempfile
import warnings
from collections import Counter
from dataclasses import replace
from functools import cache
from pathlib import Path
from unittest import mock

import numpy as np
import pyarrow.parquet as pq
import yaml
from scipy.sparse import csr_array
from search.scenarios import HORIZON, Draft, changed
from support.cases import without_proofs
from support.launching import cli

import fedsim
from fedsim.columns import COUNTS, column_of, recorded_as
from fedsim.data.source import Source
from fedsim.engine.limits import BUDGET_NAMES
from fedsim.engine.rounds.stack import Siblings
from fedsim.problems.networks.proof import why_unproved
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study
from fedsim.study.check import describe
from fedsim.study.single_run import run_one
from fedsim.study.variants import map_variants

LINEAR = ("least_squares", "ridge", "logistic", "nonconvex_logistic", "linear", "multinomial")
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
        with named(plain), without_proofs():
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
    if columns.get("round", [1])[-1] == 0 and "would exceed" in reason:
        assert any("before its first round" in note for note in result.facts["notes"])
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


def saved(result):
    """Return the contents of the files with models, clients, queries and frames."""
    contents = {(file.name, ""): file.read_bytes() for file in result.folder.glob("*.npy")}
    for file in result.folder.glob("*.npz"):
        with np.load(file) as arrays:
            contents |= {(file.name, name): (array.shape, array.tobytes()) for name, array in arrays.items()}
    for file in result.folder.glob("*.parquet"):
        contents[file.name, ""] = repr(pq.read_table(file).to_pydict())
    # The first has real times, and the second is ordered by the times at which it was collected.
    return {key: content for key, content in contents.items() if key[0] not in ("metrics.parquet", "activity.npz")}


def assert_same_files(expected, result, what):
    """Assert that two results have saved the same models and tables."""
    one, other = saved(expected), saved(result)
    differences = sorted(key for key in one | other if one.get(key) != other.get(key))
    assert not differences, f"{what}: these differ: {differences}"


def does_not_depend_on_the_engine(scenario, result, folder):
    """Blocks, players, checkpoints, an interruption, a hook, other cells and `record.every` change no number."""
    expected, engine = (result.digest, table(result)), {"block": 1 if scenario["seed"] % 4 else 3}
    player = {"player": "waves" if scenario["seed"] % 3 else "plain"}
    if "time" in result.columns and not refusal(changed(scenario, {"engine": player})):
        engine |= player
    resumed = fedsim.resume(interrupted(changed(scenario, {"engine": engine}), folder))
    assert_same(expected, resumed, f"{engine}, interrupted and resumed")
    assert_same_files(result, resumed, f"{engine}, interrupted and resumed")
    assert resumed.facts["stopped_by"] == result.facts["stopped_by"]
    does_not_depend_on_observations(scenario, result, folder)


def does_not_depend_on_observations(scenario, result, folder):
    """Rare observations, in a sweep, give the same final state and the same last row."""
    # A condition on a metric is only checked in observations.
    if any(column_of(recorded_as(name)).kind == "metric" for name in scenario.get("stop", {})):
        return
    columns = table(result)
    rarely = changed(scenario, {"record.intervals": None, "record.every": 5, "engine.frames": False})
    try:
        cell = run_as_cell(rarely, folder)
    except fedsim.Diverged as error:
        # So is the limit of 1e100, which a metric may exceed at a time that the first run has not observed.
        enormous = re.match(r"\S+ is -?[\d.]+e\+\d{3} (after round|at time) (\S+) ", str(error))
        if not enormous or float(enormous[2]) in (columns.get("round") or columns["time"]):
            raise
    else:
        assert_same((result.digest, columns), cell, "record.every=5, in a sweep", slice(-1, None))


def ends_at_a_limit_that_it_reaches(scenario, result, folder):
    """If a limit equals a cost that a run has had, the run ends with this cost, however rarely it is observed."""
    row = result.metrics.iloc[min(2, result.observations - 1)]
    spent = [name for name in (*BUDGET_NAMES, "cluster_seconds") if row.get(name, 0) > 0]
    # The noise and the secret samples of a private method depend on all settings of its run.
    if not spent or scenario.keys() & {"stop", "privacy"} or result.facts.get("has_secret_samples"):
        return
    name = spent[scenario["seed"] // 2 % len(spent)]
    limited = changed(scenario, {f"stop.{name}": int(row[name]) if name in COUNTS else float(row[name])})
    with named(limited):
        try:
            ended = run(limited, folder)
        except fedsim.Diverged:  # It may end at a peak, from which the longer run has recovered.
            return
        SEEN["at a limit"] += 1
        assert ended.last(name) == row[name], f"the run ends with {name} = {ended.last(name)}"
        does_not_depend_on_observations(limited, ended, folder)


def can_be_extended(scenario, result, folder):
    """A shorter run that is extended to the horizon equals the result, unless fedsim says why it cannot."""
    shorter = changed(scenario, {"schedule.horizon": HORIZON // 2 + scenario["seed"] % 4 // 2, "checkpoint": {}})
    try:
        with contextlib.redirect_stderr(io.StringIO()):
            extended = fedsim.resume(run(shorter, folder).folder, overrides={"schedule.horizon": HORIZON})
    except fedsim.InputError, fedsim.Diverged:
        return
    SEEN["extended"] += 1
    assert_same((result.digest, table(result)), extended, "extended")
    assert_same_files(result, extended, "extended")


def can_be_timed_again(scenario, result, folder):
    """The times that follow from the result for another cluster are those of a new run on it."""
    other = {"cluster.links.upload": 0.03, "cluster.compute.speed": {"lognormal": 0.4}}
    other = {"cluster.links.server": {"upload": 0.03, "download": 1}} if "devices" in scenario["cluster"] else other
    retimed = run(result.folder, folder, overrides=other)
    SEEN["timed again"] += "retimed_from" in retimed.facts
    anew = run(changed(scenario, other), folder)
    assert_same((anew.digest, table(anew)), retimed, "times on another cluster")


def can_be_tuned(scenario, folder):
    """With `baselines`, the reported run equals a single run with the selected values, unless fedsim says why not."""
    question = {"metric": "loss", "trials": 2}
    try:
        with contextlib.redirect_stderr(io.StringIO()):
            study = run({**scenario, "baselines": [], "select": question}, folder)
    except fedsim.InputError:
        return
    SEEN["tuned"] += 1
    (choice,), (reported,) = study.facts["select"]["choices"], study.runs
    assert str(fedsim.answer(study))
    if reported.status == "finished":
        # A tuned key may belong to a section that the scenario leaves to its default.
        sections = {key.split(".")[1] for key in choice["cell"] if key.count(".") > 1}
        kinds = {f"algorithm.{name}": reported.settings["algorithm"][name] for name in sections}
        single = run(scenario, folder, overrides=kinds | choice["cell"])
        assert single.digest == reported.digest, "baselines: another digest"


def does_not_depend_on_the_storage(scenario, result, folder):
    """Sparse features give the table of the same dense ones, up to the rounding of the constants and the optimum."""
    load = Source.load

    def as_sparse(data):
        return data and replace(data, features=csr_array(data.features), held_out=as_sparse(data.held_out), room=[])

    with mock.patch.object(Source, "load", lambda source, around: as_sparse(load(source, around))):
        actual = table(run(scenario, folder))
    SEEN["sparse"] += 1
    expected = table(result)
    assert actual.keys() == expected.keys(), "sparse features: other columns"
    for name, column in expected.items():
        np.testing.assert_allclose(actual[name], column, rtol=1e-6, atol=1e-12, err_msg=f"sparse features: {name}")


def command(*words, cwd):
    done = cli(*words, cwd=cwd)
    assert done.returncode == 0, f"fedsim {words[0]}: {done.stderr}"


def can_be_used(scenario, result, folder, with_figures):
    """The commands that read a result work on it."""
    result.model()
    command("export", result.folder, "model.pt", *["--best"] if "keep" in scenario else ["--node", "mean"], cwd=folder)
    command("compare", result.folder, cwd=folder)
    if with_figures:
        command("plot", result.folder, "--out", "figure.svg", cwd=folder)
        command("report", result.folder, cwd=folder)
    if with_figures and "cluster" in scenario and result.metrics["cluster_seconds"].iloc[-1] > 0:
        command("timeline", result.folder, "--out", "timeline.svg", cwd=folder)


@contextlib.contextmanager
def without_expected_warnings():
    """Hide the warnings that tiny models get, and that torch gives for rare losses. All others are errors."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "some compressed messages are longer")
        warnings.filterwarnings("ignore", "There is a performance drop")
        yield


def with_each_trace_once():
    """Return a context in which the runs of one scenario trace their network only once, which is slow."""
    reasons = {}

    def remembered(model, inputs):
        key = repr(model), getattr(model, "steps", None), inputs.shape, inputs.dtype
        if key not in reasons:
            reasons[key] = why_unproved(model, inputs)
        return reasons[key]

    return mock.patch("fedsim.problems.networks.forms.why_unproved", remembered)


def check_all(draft, figures_every=20):
    """Check all properties of one process. Return the scenario, its digest and its table if it has finished."""
    with tempfile.TemporaryDirectory() as folder, without_expected_warnings(), with_each_trace_once():
        scenario = accepted(draft, folder)
        if scenario is None:
            SEEN["rejected"] += 1
            return None
        with named(scenario):
            try:
                result = run(scenario, folder)
            except fedsim.Diverged as error:
                SEEN["diverged"] += 1
                command("report", error.folder, cwd=folder)
                return None
            except fedsim.InputError as error:
                # `check` cannot learn the quantities of a method that starts with queries. It must have said so.
                warned = [line for facts in fedsim.check(copy.deepcopy(scenario)) for line in facts["warnings"]]
                if not any(reason in str(error) for line in warned for reason in line.split("fails with: ")[1:]):
                    raise
                SEEN["rejected"] += 1
                return None
            SEEN["finished"] += 1
            ends_for_a_reason(scenario, result)
            does_not_depend_on_the_engine(scenario, result, folder)
            if scenario["problem"]["kind"] in LINEAR:
                does_not_depend_on_the_storage(scenario, result, folder)
            if scenario["seed"] % 2:
                can_be_extended(scenario, result, folder)
            else:
                ends_at_a_limit_that_it_reaches(scenario, result, folder)
            if (result.folder / "activity.npz").exists() and not load_study(scenario).runs[0].depends_on_cluster:
                can_be_timed_again(scenario, result, folder)
            if scenario["seed"] % figures_every == 2:
                can_be_tuned(scenario, folder)
            # Figures take longer than everything else. The seed decides, so that a failure can be repeated.
            can_be_used(scenario, result, folder, scenario["seed"] % figures_every == figures_every - 1)
            return scenario, result.digest, table(result)
