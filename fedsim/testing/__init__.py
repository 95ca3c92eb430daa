"""Check a custom algorithm or problem: `fedsim.testing.check(MyAlgorithm(eta=0.1))`.

An algorithm gives the same numbers on every engine if it satisfies these invariants:

- A row reads other rows through requests only.
- The control flow depends only on the round and on shared values.
- Random numbers come from the streams that the engine passes to the algorithm.
- States and results of requests are read-only.

fedsim checks the invariants with several runs: in blocks of 1, 2, 3, 7 and all rows, with initial models that differ
strongly, with different states of the global random generators, and with and without an interruption. It cannot detect
a violation that does not change the numbers of these runs. For problems, it also checks that the gradient belongs to
the loss, that L and mu are valid bounds, and that the optimum is a minimiser.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping, Sequence
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any

from fedsim.api.algorithm import Algorithm, ServerAlgorithm, SyncAlgorithm
from fedsim.api.problem import Problem, ProblemSpec
from fedsim.components import factory, registry
from fedsim.errors import FedsimWarning, InputError, NeedsNetwork
from fedsim.invariants.algorithms import check_algorithm, default_topology
from fedsim.invariants.problems import DEFAULT_PROBLEM, NODES, check_problem, default_problem
from fedsim.invariants.report import Report
from fedsim.parallel.machine import prepare
from fedsim.runtime import build
from fedsim.scenario.overrides import parse_overrides
from fedsim.scenario.scenario import Scenario
from fedsim.study.loading import study_of
from fedsim.system.debuggers import unseen

__all__ = ["Report", "check", "default_problem"]

SHORT = 4  # length of the runs of built-in and asynchronous methods
LONG = 100  # rounds of a custom method, which may do something only in some of them
LONGEST = 1000  # of a scenario's own horizon
CLUSTER = {"compute": {"gradient_seconds": 0.1, "speed": {"lognormal": 0.5}}, "links": {"upload": 100}}
DEFAULT_NETWORK = {
    **DEFAULT_PROBLEM,
    "kind": "module",
    "model": "mlp",
    "hidden": [4],
    "data": {"kind": "synthetic_classification", "samples": 10, "dim": 7, "classes": 3, "heterogeneity": 1.0},
}
PROBLEM_BY_GOAL = {
    "minimum": DEFAULT_PROBLEM,
    "equilibrium": {"kind": "game"},
    "bilevel": DEFAULT_PROBLEM | {"kind": "ridge_tuning"},
}


def check(
    candidate: Any = None,
    problem: Any = None,
    topology: Any = None,
    *,
    length: int | None = None,
    seed: int | None = None,
    overrides: Sequence[str] | dict[str, Any] = (),
    short: bool = False,
    **sections: Any,
) -> Report:
    """Check a custom algorithm or problem, and return a report of the invariants that hold.

    Args:
        candidate: an algorithm or a problem: an object, a section, or a class that needs no arguments. It can also be
            a whole scenario, as a file or a dictionary. The algorithms of all its variants are then checked.
        problem: problem for checking an algorithm, as for `run`. The default is ridge regression with 5 to 15 records
            per node, and dimension 7. A method that needs a network gets an MLP with 7 inputs and 3 classes.
        topology: graph, as for `run`. The default is a wheel with the nodes of the problem, or else with 11 nodes.
        length: length of the runs, in rounds or in units of virtual time. The default is the horizon of a scenario, up
            to 1,000. Without one, it is 100 for custom synchronous methods, and 4 for others.
        seed: seed of all random numbers, by default 0.
        overrides: as for `run`.
        short: as for `run`.
        sections: further sections, as for `run`.

    Raises:
        AssertionError: an invariant is violated. The message names it, the place, and the size of the difference.
        InputError: the candidate is neither an algorithm nor a problem, or does not support this problem.
    """
    if length is not None and length < 0:
        raise InputError(f"testing.check: got the length {length}. Use a positive number")
    prepare()  # This sets up the process as for a run.
    arguments = {"problem": problem, "topology": topology, "seed": seed, **sections}
    given_sections = {name: value for name, value in arguments.items() if value is not None}
    if isinstance(candidate, type):
        candidate = candidate()

    # The candidate is one section, or a scenario as a dictionary or as a file.
    role = _role(candidate)
    file = None
    if role != "scenario":
        all_sections = {**given_sections, role: candidate}
    elif isinstance(candidate, Mapping | None):
        all_sections = {**(candidate or {}), **given_sections}
    else:
        file = candidate
        all_sections = given_sections
    if overrides and isinstance(candidate, Problem):
        warnings.warn(
            "testing.check: overrides have no effect on a problem that is already built. Give its section",
            FedsimWarning,
            stacklevel=2,
        )

    # The prints, logs and warnings of the trial runs are hidden.
    with unseen():
        if role == "problem":
            return check_problem(_problem(all_sections, overrides), seed or 0)
        # A scenario file or a section `start` determines the initial models. Otherwise, the check tries several kinds.
        has_start = file is not None or "start" in all_sections
        changes = parse_overrides(overrides)
        if file is not None:
            return _check_variants(file, all_sections, changes, short, length, has_start)
        completed = _with_default_sections(all_sections, length)
        try:
            return _check_variants(None, completed, changes, short, length, has_start)
        except NeedsNetwork:
            if "problem" in all_sections or any(key.partition(".")[0] == "problem" for key in changes):
                raise
        try:
            return _check_variants(None, completed | {"problem": DEFAULT_NETWORK}, changes, short, length, has_start)
        except Exception as error:
            error.add_note(
                "testing.check has used an MLP with 7 inputs and 3 classes. If the method needs another network, pass"
                " it, as in check(method, problem=fedsim.Network(model, clients=clients))"
            )
            raise


def _role(candidate: Any) -> str:
    """Return whether the candidate is an `algorithm`, a `problem` or a `scenario`."""
    if isinstance(candidate, Algorithm):
        return "algorithm"
    if isinstance(candidate, Problem | ProblemSpec):
        return "problem"
    if isinstance(candidate, Mapping) and "kind" in candidate:
        return "problem" if _is_kind_of_problem(candidate["kind"]) else "algorithm"
    if isinstance(candidate, Mapping | str | PathLike | None):
        return "scenario"
    raise InputError(
        f"testing.check: got {type(candidate).__name__}. Give a fedsim Algorithm or Problem, a section, or a scenario"
    )


def _is_kind_of_problem(kind: Any) -> bool:
    """Return whether the `kind` of a section describes a problem, and not an algorithm.

    It may be the name of a built-in kind, a custom class or function, or a reference to one such as `file.py:Name`.
    """
    is_custom = callable(kind) or ":" in str(kind)
    if not is_custom:
        return kind in registry.kinds("problem")
    # The registry loads a custom class under any section, and the class itself then shows what it is.
    cls = registry.find("algorithm", kind, Path.cwd())
    return issubclass(cls, Problem) if isinstance(cls, type) else callable(cls)


def _problem(sections: dict[str, Any], overrides: Sequence[str] | dict[str, Any]) -> Problem:
    """Return the problem to check, and build it first if `sections["problem"]` only describes it.

    A problem is built from a whole scenario. Any algorithm and one round complete that scenario, which is never run.
    """
    if isinstance(sections["problem"], Problem):
        return sections["problem"]
    sections = _with_default_sections({"algorithm": {"kind": "decentralized_sgd", "eta": 0.1}, **sections}, length=1)
    scenario = study_of(None, sections, overrides, short=False).runs[0]
    _topology, _device, problem = build.prepare_problem(scenario, shared={})
    return problem


def _with_default_sections(sections: dict[str, Any], length: int | None) -> dict[str, Any]:
    """Return the sections with defaults for those that are missing."""
    algorithm = sections.get("algorithm")
    if isinstance(algorithm, Mapping):
        algorithm = factory.build("algorithm", algorithm, Path.cwd())
    if not length:
        is_custom = isinstance(algorithm, SyncAlgorithm) and not registry.comes_with_fedsim(algorithm)
        length = LONG if is_custom else SHORT
    defaults: dict[str, Any] = {"schedule": {"horizon": length}}
    if "problem" not in sections:
        goals = getattr(algorithm, "goals", ())
        of_goals = (problem for goal, problem in PROBLEM_BY_GOAL.items() if goal in goals)
        defaults |= {"problem": next(of_goals, DEFAULT_PROBLEM), "data_seed": 1}
    if "topology" not in sections:
        # A problem that is already built has a fixed number of nodes.
        n_nodes = getattr(sections.get("problem"), "n", None) or NODES
        defaults["topology"] = default_topology(algorithm, n_nodes)
    if isinstance(algorithm, ServerAlgorithm):
        defaults["cluster"] = CLUSTER
    return defaults | sections


def _check_variants(
    file: Any,
    sections: dict[str, Any],
    overrides: dict[str, Any],
    short: bool,
    length: int | None,
    has_start: bool,
) -> Report:
    """Check the first run of every variant. Return the report of the first variant, with the rest in its `others`.

    `length` is the length of the runs, by default their horizon up to `LONGEST`. `has_start` says whether the user has
    chosen the initial models.
    """
    # Unless the user has chosen a start, random models come first: one for each node, and then a common one. None
    # stands for the initial models of the scenario.
    starts = (None,) if has_start else ("normal", "common_normal", None)

    runs = study_of(file, sections, overrides, short).runs
    first_index_by_variant = {}
    for index, run in enumerate(runs):
        # The runs of a sweep count as the variant from which they were derived.
        first_index_by_variant.setdefault(run.parent_variant or run.variant, index)

    def load_run(index: int, further_overrides: dict[str, Any]) -> Scenario:
        """Load a run again, so that `check_algorithm` can repeat it with other settings."""
        all_overrides = overrides | _overrides_for_repetition(runs[index]) | further_overrides
        return study_of(file, sections, all_overrides, short).runs[index]

    reports = []
    for index in first_index_by_variant.values():
        default_length = math.ceil(min(runs[index].horizon, LONGEST))
        reports.append(check_algorithm(partial(load_run, index), length or default_length, starts))
    first_report = reports[0]
    first_report.others = reports[1:]
    return first_report


def _overrides_for_repetition(run: Scenario) -> dict[str, Any]:
    """Return the overrides that replace real clocks and secure noise, because the checks compare repeated runs."""
    overrides: dict[str, Any] = {}
    if run.schedule.get("kind") == "live":
        # Without its `kind`, the schedule uses simulated time.
        overrides["schedule"] = {"horizon": run.schedule.get("horizon")}
    if run.privacy:
        overrides["privacy.secure_noise"] = False
    return overrides
