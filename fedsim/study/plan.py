"""The plan of a study: which baselines apply to its problem, and what it prints before its first run."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from fedsim.algorithms.private import PrivateAlgorithm
from fedsim.algorithms.spaces import PERSONALISED, ROBUST, WORK, step_key
from fedsim.api.search import Around, Scales
from fedsim.api.traits import Traits
from fedsim.columns import CLOCKS, count_of, recorded_as, score_in
from fedsim.errors import InputError, Unsupported, few, printable
from fedsim.parallel.collectives import connected
from fedsim.results.comparison.question import Question
from fedsim.runtime.build import prepare, prepare_problem
from fedsim.runtime.previews.rehearsal import rehearse
from fedsim.runtime.setting import RunSetting
from fedsim.scenario.baselines import as_facts, by_reason, refuse_left_out, without_place
from fedsim.scenario.combinations import needs_server
from fedsim.scenario.grid import Axis, Range, written
from fedsim.scenario.learning_rate import LR
from fedsim.scenario.load import Study, load_study
from fedsim.study.variants import refuse_unrecorded
from fedsim.study.worker_pool import KEPT
from fedsim.system.wrapping import labelled

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared
    from fedsim.scenario.scenario import Scenario

# The best step size is next to one that diverges. Other data may move this border, so they get a smaller step size.
SAFETY = 0.9
LOCAL_WORK = ("gradients", "samples", "dual_gradients", "hessian_products", "queries")
TRAFFIC = ("communications", "messages", "bytes", "bytes_up", "bytes_down", "exchanges")
LISTED = 40  # variants that the plan shows


def surveyed(study: Study) -> Study:
    """Return the study with search spaces that fit its problem, and without the baselines that do not apply.

    The study is loaded twice more: with the constants of its problems, to try the baselines, and then without those
    that failed. `study.baselines` has the user's request (`asked`), the variants that are baselines (`kinds`), and the
    reasons for those that are `left_out`.

    Raises:
        InputError: the problem cannot be built, no method applies, or a baseline that the user has named does not.
    """
    if not study.baselines or "survey" in study.source:
        return study
    shared: dict[str, Any] = {}
    scales = {variant: as_facts(_scales(run, shared)) for variant, run in _first_runs(study).items()}
    left_out = dict(study.baselines["left_out"])
    # Baselines can only be tried with their search spaces, so the study is loaded with these first.
    study = load_study(**study.source, survey={"scales": scales, "left_out": left_out})
    asked = study.baselines["asked"]
    for variant, run in _first_runs(study).items():
        if variant in study.baselines["kinds"] and (reason := _obstacle(study, run, shared)):
            left_out[variant] = reason
    refuse_left_out(asked, left_out, has_others=bool(study.axes.keys() - left_out.keys()))
    scales = {variant: variant_scales for variant, variant_scales in scales.items() if variant not in left_out}
    return load_study(**{**study.source, "survey": {"scales": scales, "left_out": left_out}})


def _first_runs(study: Study) -> dict[str | None, Scenario]:
    """Return the first run of each variant."""
    firsts: dict[str | None, Scenario] = {}
    for run in study.tuning or study.runs:
        firsts.setdefault(run.of, run)
    return firsts


def _scales(run: Scenario, shared: dict[str, Any]) -> Scales:
    """Return the constants of a run's problem and graph, around which the search spaces are placed.

    Unknown constants get the defaults of the class `Scales`. Without a positive mu, a condition number of 10,000 is
    assumed. The cache `shared` is cleared beyond `KEPT` entries, to limit its memory.
    """
    if len(shared) > KEPT:
        shared.clear()
    topology, _, problem = prepare_problem(run, shared)
    setting = RunSetting(problem, topology)
    L = setting.L or Scales.L
    laplacian = Scales.laplacian
    # Servers and directed graphs have no such eigenvalues.
    with suppress(InputError):
        laplacian = setting.laplacian_eigenvalues if topology.m else laplacian

    # With few digits, the values that a search tries do not depend on the rounding errors of a machine.
    def rounded(value: float) -> float:
        return float(f"{value:.6g}")

    mu = setting.mu or L / 10_000
    low, high = map(rounded, laplacian)
    return Scales(rounded(L), rounded(mu), (low, high) if low > 0 else Scales.laplacian)


def _obstacle(study: Study, run: Scenario, shared: dict[str, Any]) -> str:
    """Return the reason why the baseline of this run does not apply, or an empty text. `run.of` is its variant.

    The checks are, in order: the method fits the topology; it is meant for such scenarios; a trial of its start raises
    no error; and the compared cost, by the name of its total count, covers its work.
    """
    assert study.select
    question = Question.of(study.select)
    kind = study.baselines["kinds"][run.of]
    topology, _, problem = prepare_problem(run, shared)
    algorithm = run.provided.algorithm or run.make_algorithm()
    if reason := _topology_mismatch(algorithm, has_server=topology.is_server):
        return reason
    reason = _other_purpose(run, algorithm, kind, question, problem.has_gradient)
    # Only `baselines: all` leaves out methods for other purposes. A method that the user has listed is tried.
    if reason and study.baselines["asked"] == "all":
        return reason
    try:
        prepared = _rehearsed(study, run, shared)
    except (InputError, Unsupported) as error:
        # An error's text begins with its key. One about `select` is the scenario's fault, and not the method's.
        if str(error).startswith("select"):
            raise
        return without_place(str(error), run.origin.file)
    return _uncounted_cost(prepared, kind, count_of(question.cost) or recorded_as(question.cost))


def _topology_mismatch(algorithm: Any, has_server: bool) -> str:
    """Return a reason if a method needs a server but has a graph, or the reverse. Otherwise return an empty text."""
    if needs_server(type(algorithm)) and not has_server:
        return "it needs a server"
    # `traits.graph` says where a method works. Of its values, only "both ways or server" includes a server.
    if has_server and isinstance(algorithm.traits, Traits) and algorithm.traits.graph != "both ways or server":
        return "it needs a graph"
    return ""


def _rehearsed(study: Study, run: Scenario, shared: dict[str, Any]) -> Prepared:
    """Prepare a run and try its start, so that the errors with which it would fail are raised now."""
    prepared = prepare(run, shared)
    refuse_unrecorded(study, prepared)
    prepared.runner()
    rehearse(prepared)
    return prepared


def _other_purpose(run: Scenario, algorithm: Any, kind: str, question: Question, has_gradient: bool) -> str:
    """Return why `baselines: all` leaves out a method that is meant for other scenarios, or an empty text.

    `question` has the metric and the cost that the study compares. Scores of personal models have the prefix `own_` or
    `pooled_`. `WORK` says what a method computes, if that is not gradients.
    """
    score = score_in(question.metric)
    if isinstance(algorithm, PrivateAlgorithm) and run.privacy is None:
        return "it is for scenarios with privacy"
    if kind in ROBUST and run.adversary is None:
        return "it is for scenarios with an adversary"
    if kind in PERSONALISED and not (score and score["scope"] in ("own_", "pooled_")):
        return "it is for scores of personal models, such as own_validation_accuracy"
    if WORK.get(kind) == "queries" and has_gradient and question.cost != "queries":
        return "it is for problems without gradients"
    if WORK.get(kind) == "dual_gradients" and question.cost == "cluster_seconds":
        return "a cluster does not know the time of its exact local solutions"
    return ""


def _uncounted_cost(prepared: Prepared, method: str, cost: str) -> str:
    """Return a reason if a baseline would win only because `cost` ignores its effort, or else an empty text.

    `LOCAL_WORK` lists the counts of computation, and `WORK` names the one that a method spends instead of gradients.
    """
    work = WORK.get(method, "gradients")
    counted_work = "gradients" if cost == "samples" else cost  # Samples are the records that gradients read.
    if cost in LOCAL_WORK and counted_work != work:
        return f"{cost} do not count its work, which are {work}"
    if cost in TRAFFIC and not prepared.algorithm.communicates:
        return f"it spends no {cost}"
    if cost in CLOCKS and cost != prepared.kind.clock:
        return f"its clock is {prepared.kind.clock}, and not {cost}"
    return ""


def reduced_steps(study: Study) -> dict[str | None, str]:
    """Return, by variant, the key of the step size that the search must reduce after tuning it.

    The best step size is close to one that diverges. If a variant's runs (`run.of` names it) have different data, the
    caller therefore multiplies it by `SAFETY`. Only axes `{around: ...}` without a lower limit are reduced, so that the
    result stays valid.
    """
    keys = {}
    for variant, run in _first_runs(study).items():
        data_seeds = {other.data_seed for other in (*study.tuning, *study.runs) if other.of == variant}
        step = step_key(type(run.provided.algorithm or run.components["algorithm"]))
        if len(data_seeds) > 1:
            for key in (LR, f"algorithm.{step}"):
                axis = study.axes[variant].get(key)
                if isinstance(axis, Around) and not axis.low:
                    keys[variant] = key
    return keys


def study_notes(study: Study) -> list[str]:
    """Return the warnings of a study, and what else its results must say."""
    notes = list(study.warnings)
    if study.is_open and reduced_steps(study):
        notes.append(f"the data depend on the seed, so the reported runs have {SAFETY} times the tuned step sizes")
    return notes


def plan_lines(study: Study) -> Iterator[tuple[str, str]]:
    """Yield labels and lines that say what a study will run."""
    yield from _effort_lines(study)
    swept = [(variant or study.name, axes) for variant, axes in study.axes.items() if axes or study.select]
    for name, axes in swept[:LISTED]:
        keys = ", ".join(f"{key.removeprefix('algorithm.')} {_axis_as_text(axis)}" for key, axis in axes.items())
        yield "", f"{name}: {keys or 'nothing to tune'}"
    if len(swept) > LISTED:
        yield "", f"and {len(swept) - LISTED} more"
    for reason, names in by_reason(study.baselines.get("left_out", {})).items():
        yield "left out", f"{', '.join(names)}: {reason}"


def _effort_lines(study: Study) -> Iterator[tuple[str, str]]:
    """Yield labels and lines with the numbers of runs and seeds, and what a study that tunes compares.

    A cell is a combination of swept values. `study.axes` has the axes of each variant, and `cells_of` counts the cells
    that are tried on them.
    """
    n_seeds = len({run.seed for run in study.runs})
    select = study.select
    if select is None:
        yield "plan", f"{len(study.runs)} runs, with {n_seeds} {_seed_word(n_seeds)}"
        return
    n_cells = max(map(select.cells_of, study.axes.values()))
    n_tuning_seeds = len({run.seed for run in study.tuning})
    yield "question", str(Question.of(select))
    effort = f"at most {n_cells} cells each on {n_tuning_seeds} {_seed_word(n_tuning_seeds)}"
    yield "plan", f"tune {len(study.axes)} variants with {effort}, and report {n_seeds} other {_seed_word(n_seeds)}"


def _seed_word(count: int) -> str:
    return "seeds" if count > 1 else "seed"


def _axis_as_text(axis: Axis) -> str:
    if isinstance(axis, Around):
        return f"around {axis.start:.3g}"
    if isinstance(axis, Range):
        return f"from {written(axis.low)} to {written(axis.high)}"
    return f"in [{few(map(written, axis), 6)}]"


def announce(study: Study, has_plan: bool, notes: Sequence[str] = ()) -> None:
    """Print the warnings of a study before its first run, and if it `has_plan`, also the plan and the `notes`."""
    if has_plan:
        for label, line in plan_lines(study):
            say(label, line)
    warnings = study_notes(study)
    if has_plan:
        for note in dict.fromkeys(notes):
            if note not in warnings:
                say("note", note)
    for warning in warnings:
        say("warning", warning)


def say(label: str, line: str) -> None:
    """Print a line about the progress of a study. Only rank 0 of a job does this."""
    if connected().rank == 0:
        print(labelled(label, printable(line), sys.stderr), file=sys.stderr, flush=True)
