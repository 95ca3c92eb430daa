"""The plan of a study: which baselines apply to its problem, and what it prints before its first run."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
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
from fedsim.scenario.baselines import by_reason, reason_without_location, refuse_left_out, scales_as_facts
from fedsim.scenario.combinations import needs_server
from fedsim.scenario.grid import Axis, Range, value_as_text
from fedsim.scenario.learning_rate import LR
from fedsim.scenario.load import Study, load_study
from fedsim.study.variants import check_question_is_recorded
from fedsim.study.worker_pool import MOST_CACHED_OBJECTS
from fedsim.system.wrapping import labelled

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared
    from fedsim.scenario.scenario import Scenario

# The best step size is next to one that diverges. Other data may move this border, so they get a smaller step size.
STEP_SAFETY_FACTOR = 0.9
COMPUTATION_COSTS = ("gradients", "samples", "dual_gradients", "hessian_products", "queries")
TRAFFIC = ("communications", "messages", "bytes", "bytes_up", "bytes_down", "exchanges")
MOST_LISTED_VARIANTS = 40  # variants that the plan shows
_MOST_LISTED_VALUES = 6  # values of an axis that the plan shows
_ASSUMED_CONDITION_NUMBER = 10_000  # L / mu for the search spaces of a problem without a positive mu


def fitted_to_problem(study: Study) -> Study:
    """Return the study with search spaces that fit its problem, and without the baselines that do not apply.

    A baseline is a variant that fedsim adds for comparison.

    Raises:
        InputError: the problem cannot be built, no variant remains, or a baseline named by the user does not apply.
    """
    if not study.baselines or _is_fitted_to_problem(study):
        return study
    object_cache: dict[str, Any] = {}
    constants = _constants_by_variant(study, object_cache)
    already_left_out = dict(study.baselines["left_out"])  # the reason for each baseline that does not apply
    # Baselines can only be tried with their search spaces, which depend on the constants of the problems.
    study_with_spaces = _reloaded(study, constants, already_left_out)
    newly_left_out = _unsuitable_baselines(study_with_spaces, object_cache)
    return _without_baselines(study_with_spaces, constants, left_out={**already_left_out, **newly_left_out})


def _without_baselines(study: Study, constants: dict[str | None, Any], left_out: dict[Any, str]) -> Study:
    """Return the study without the baselines in `left_out`. `constants` has those of each variant's problem.

    Raises:
        InputError: the user has named one of these baselines, or no variant remains.
    """
    variants = study.axes.keys()
    has_remaining_variants = any(variant not in left_out for variant in variants)
    refuse_left_out(study.baselines["asked"], left_out, has_remaining_variants)
    remaining_constants = {variant: values for variant, values in constants.items() if variant not in left_out}
    return _reloaded(study, remaining_constants, left_out)


def _is_fitted_to_problem(study: Study) -> bool:
    """Return whether `fitted_to_problem` has already adapted this study's baselines to its problem.

    That function loads the study again, and passes its findings to `load_study` in the argument `survey`.
    """
    arguments_of_load_study = study.source  # A study keeps them, so that it can be loaded again.
    return "survey" in arguments_of_load_study


def _constants_by_variant(study: Study, object_cache: dict[str, Any]) -> dict[str | None, Any]:
    """Return L, mu and the Laplacian's eigenvalues for each variant, as plain data."""
    return {variant: scales_as_facts(_problem_scales(run, object_cache)) for variant, run in _first_runs(study).items()}


def _reloaded(study: Study, constants: dict[str | None, Any], left_out: dict[Any, str]) -> Study:
    """Load a study again, with the constants of each variant's problem, and without the baselines in `left_out`."""
    survey = {"scales": constants, "left_out": left_out}
    arguments = {**study.source, "survey": survey}
    return load_study(**arguments)


def _unsuitable_baselines(study: Study, object_cache: dict[str, Any]) -> dict[str | None, str]:
    """Try the first run of each baseline, and return the reason for each one that does not apply."""
    reasons = {}
    for variant, run in _first_runs(study).items():
        is_baseline = variant in study.baselines["kinds"]
        if is_baseline and (reason := _reason_not_applicable(study, run, object_cache)):
            reasons[variant] = reason
    return reasons


def _first_runs(study: Study) -> dict[str | None, Scenario]:
    """Return the first tuning run of each variant. In a study without tuning, return its first ordinary run."""
    firsts: dict[str | None, Scenario] = {}
    for run in study.tuning or study.runs:
        firsts.setdefault(run.parent_variant, run)
    return firsts


def _problem_scales(run: Scenario, object_cache: dict[str, Any]) -> Scales:
    """Return the constants of a run's problem and graph, around which the search spaces are placed."""
    if len(object_cache) > MOST_CACHED_OBJECTS:  # This limits its memory.
        object_cache.clear()
    topology, _, problem = prepare_problem(run, object_cache)
    setting = RunSetting(problem, topology)
    default_L = Scales.L
    L = setting.L or default_L
    eigenvalue_range = _laplacian_range(setting)
    mu = setting.mu or L / _ASSUMED_CONDITION_NUMBER
    return Scales(_rounded(L), _rounded(mu), eigenvalue_range)


def _laplacian_range(setting: RunSetting) -> tuple[float, float]:
    """Return the smallest positive and the largest eigenvalue of the graph's Laplacian, or defaults if it has none."""
    default_range = Scales.laplacian
    if setting.topology.m == 0:
        return default_range
    try:
        low, high = map(_rounded, setting.laplacian_eigenvalues)
    except InputError:  # Servers and directed graphs have no such eigenvalues.
        return default_range
    return (low, high) if low > 0 else default_range


def _rounded(value: float) -> float:
    """Round to six digits, so that the values that a search tries do not depend on a machine's rounding errors."""
    return float(f"{value:.6g}")


def _reason_not_applicable(study: Study, run: Scenario, object_cache: dict[str, Any]) -> str:
    """Return the reason why the baseline of this run does not apply, or an empty text.

    A baseline must fit the topology, be meant for such scenarios, and start without an error. The cost by which the
    study compares methods must also count its work.
    """
    assert study.select
    question = Question.of(study.select)
    kind = study.baselines["kinds"][run.parent_variant]
    topology, _, problem = prepare_problem(run, object_cache)
    algorithm = run.provided.algorithm or run.make_algorithm()
    if reason := _topology_mismatch(algorithm, has_server=topology.is_server):
        return reason
    other_purpose = _reason_meant_for_other_scenarios(run, algorithm, kind, question, problem.has_gradient)
    # Only `baselines: all` leaves out methods for other purposes. A method that the user has listed is tried.
    if other_purpose and study.baselines["asked"] == "all":
        return other_purpose
    return _reason_found_by_trying(study, run, kind, question, object_cache)


def _reason_found_by_trying(
    study: Study, run: Scenario, kind: str, question: Question, object_cache: dict[str, Any]
) -> str:
    """Try to start a run of the baseline `kind`. Return the reason why it does not apply, or an empty text.

    It does not apply if the start fails, or if the comparison would be unfair. For example, a method that only queries
    function values would win every comparison by the number of gradients.
    """
    try:
        prepared = _prepare_and_try_start(study, run, object_cache)
    except (InputError, Unsupported) as error:
        # An error's text starts with its key. An error in the section `select` is not the fault of the baseline.
        if str(error).startswith("select"):
            raise
        return reason_without_location(str(error), run.origin.file)
    return _reason_cost_ignores_work(prepared, kind, _column_of_cost(question))


def _column_of_cost(question: Question) -> str:
    """Return the recorded column behind the cost that a study compares, such as `gradients` for a count per node."""
    return count_of(question.cost) or recorded_as(question.cost)


def _topology_mismatch(algorithm: Any, has_server: bool) -> str:
    """Return a reason if a method needs a server but has a graph, or the reverse. Otherwise return an empty text."""
    if needs_server(type(algorithm)) and not has_server:
        return "it needs a server"
    # `traits.graph` says where a method works. Of its values, only "both ways or server" includes a server.
    if has_server and isinstance(algorithm.traits, Traits) and algorithm.traits.graph != "both ways or server":
        return "it needs a graph"
    return ""


def _prepare_and_try_start(study: Study, run: Scenario, object_cache: dict[str, Any]) -> Prepared:
    """Prepare a run, and raise the errors that it would raise in its setup or its first steps."""
    prepared = prepare(run, object_cache)
    check_question_is_recorded(study, prepared)
    prepared.runner()  # The runner is not needed, but building it checks the starting point and the algorithm.
    rehearse(prepared)  # This simulates the first steps without saving anything, unless the run is large.
    return prepared


def _reason_meant_for_other_scenarios(
    run: Scenario, algorithm: Any, kind: str, question: Question, has_gradient: bool
) -> str:
    """Return why `baselines: all` leaves out a method that is meant for other scenarios, or an empty text.

    `question` has the metric and the cost that the study compares.
    """
    score = score_in(question.metric)
    if isinstance(algorithm, PrivateAlgorithm) and run.privacy is None:
        return "it is for scenarios with privacy"
    if kind in ROBUST and run.adversary is None:
        return "it is for scenarios with an adversary"
    compares_personal_models = score is not None and score["scope"] in ("own_", "pooled_")
    if kind in PERSONALISED and not compares_personal_models:
        return "it is for scores of personal models, such as own_validation_accuracy"
    only_queries_values = WORK.get(kind) == "queries"
    if only_queries_values and has_gradient and question.cost != "queries":
        return "it is for problems without gradients"
    solves_local_problems = WORK.get(kind) == "dual_gradients"  # A dual gradient is the solution of such a problem.
    if solves_local_problems and question.cost == "cluster_seconds":
        return "a cluster does not know the time of its exact local solutions"
    return ""


def _reason_cost_ignores_work(prepared: Prepared, method: str, cost: str) -> str:
    """Return a reason if a baseline would win only because `cost` ignores its effort, or else an empty text.

    For example, a method that only queries function values would need 0 gradients.
    """
    unit_of_method = WORK.get(method, "gradients")  # the unit in which this method computes, such as "queries"
    unit_of_cost = "gradients" if cost == "samples" else cost  # Samples are the records that gradients read.
    if cost in COMPUTATION_COSTS and unit_of_cost != unit_of_method:
        return f"{cost} do not count its work, which are {unit_of_method}"
    if cost in TRAFFIC and not prepared.algorithm.communicates:
        return f"it spends no {cost}"
    if cost in CLOCKS and cost != prepared.kind.time_column:
        return f"its clock is {prepared.kind.time_column}, and not {cost}"
    return ""


def step_keys_to_reduce(study: Study) -> dict[str | None, str]:
    """Return the variants whose tuned step size is reduced for safety, each with its key, such as `algorithm.lr`.

    The best step size is close to one that diverges, and may diverge on other data. It is reduced on two conditions:

    - The variant's runs have different data.
    - The step size is searched with `{around: ...}`, without a lower limit that a smaller step could violate.
    """
    keys = {}
    for variant, run in _first_runs(study).items():
        if not _has_varying_data(study, variant):
            continue
        for key in _step_size_keys(run):
            axis = study.axes[variant].get(key)
            is_searched_without_lower_limit = isinstance(axis, Around) and not axis.low
            if is_searched_without_lower_limit:
                keys[variant] = key
    return keys


def _step_size_keys(run: Scenario) -> tuple[str, str]:
    """Return the two keys that can set a run's step size: `algorithm.lr`, and the method's name for it."""
    algorithm = run.provided.algorithm or run.components["algorithm"]  # a script's object, or one from a section
    return LR, f"algorithm.{step_key(type(algorithm))}"


def _has_varying_data(study: Study, variant: str | None) -> bool:
    """Return whether the runs of a variant, including its tuning runs, differ in the seed of their data."""
    runs_of_variant = [run for run in (*study.tuning, *study.runs) if run.parent_variant == variant]
    return len({run.data_seed for run in runs_of_variant}) > 1


def study_notes(study: Study) -> list[str]:
    """Return the warnings of a study, and a note if its tuned step sizes are reduced for seed-dependent data."""
    notes = list(study.warnings)
    if study.uses_builtin_search and step_keys_to_reduce(study):
        notes.append(
            f"the data depend on the seed, so the reported runs have {STEP_SAFETY_FACTOR} times the tuned step sizes"
        )
    return notes


def plan_lines(study: Study) -> Iterator[tuple[str, str]]:
    """Yield pairs (label, line) that say what a study will run. An empty label continues the previous one."""
    yield from _effort_lines(study)
    # Each variant gets a line with its swept keys. One without such keys is only listed if the study tunes.
    swept = [(variant or study.name, axes) for variant, axes in study.axes.items() if axes or study.select]
    for name, axes in swept[:MOST_LISTED_VARIANTS]:
        keys = ", ".join(f"{key.removeprefix('algorithm.')} {_axis_as_text(axis)}" for key, axis in axes.items())
        yield "", f"{name}: {keys or 'nothing to tune'}"
    if len(swept) > MOST_LISTED_VARIANTS:
        yield "", f"and {len(swept) - MOST_LISTED_VARIANTS} more"
    for reason, names in by_reason(study.baselines.get("left_out", {})).items():
        yield "left out", f"{', '.join(names)}: {reason}"


def _effort_lines(study: Study) -> Iterator[tuple[str, str]]:
    """Yield labels and lines with the numbers of runs and seeds, and with the question of a study that tunes."""
    n_seeds = len({run.seed for run in study.runs})
    select = study.select
    if select is None:
        yield "plan", f"{len(study.runs)} runs, with {n_seeds} {_seed_word(n_seeds)}"
        return
    n_cells = max(map(select.n_cells_tried, study.axes.values()))
    n_tuning_seeds = len({run.seed for run in study.tuning})
    yield "question", str(Question.of(select))
    effort = f"at most {n_cells} cells each on {n_tuning_seeds} {_seed_word(n_tuning_seeds)}"
    yield "plan", f"tune {len(study.axes)} variants with {effort}, and report {n_seeds} other {_seed_word(n_seeds)}"


def _seed_word(count: int) -> str:
    return "seeds" if count > 1 else "seed"


def _axis_as_text(axis: Axis) -> str:
    """Return the values of a swept key in words, such as "around 0.1", "from 1 to 8" or "in [1, 2, 4]"."""
    if isinstance(axis, Around):
        # The search rounds its values to three digits, but keeps those of a momentum such as 0.9999.
        start = value_as_text(axis.start) if axis.momentum and axis.start > 0.999 else f"{axis.start:.3g}"
        return f"around {start}"
    if isinstance(axis, Range):
        return f"from {value_as_text(axis.low)} to {value_as_text(axis.high)}"
    return f"in [{few(map(value_as_text, axis), _MOST_LISTED_VALUES)}]"


def announce(study: Study, prints_plan: bool, notes: Sequence[str] = ()) -> None:
    """Print the warnings of a study before its first run. With `prints_plan`, also print the plan and the `notes`."""
    if prints_plan:
        for label, line in plan_lines(study):
            say(label, line)
    warnings = study_notes(study)
    if prints_plan:
        for note in dict.fromkeys(notes):
            if note not in warnings:
                say("note", note)
    for warning in warnings:
        say("warning", warning)


def say(label: str, line: str) -> None:
    """Print a line about the progress of a study. Only rank 0 of a job does this."""
    if connected().rank == 0:
        print(labelled(label, printable(line), sys.stderr), file=sys.stderr, flush=True)
