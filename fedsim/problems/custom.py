"""Problems whose `kind` names the user's code.

- A function gets `n`, `seed`, `base`, `data` and `parts` if it names them. Its other parameters are keys.
- A class with `from_records(data, parts, KEYS...)` gets the loaded data, and the record numbers of each node.
- A class with `from_scenario(parameters, n, seed, base)` gets the section without `kind`, and loads everything itself.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.api.frozen import field_values
from fedsim.api.problem import Problem, refuse_undeclared, smooth_part
from fedsim.components import factory
from fedsim.data.record_lists import Parts
from fedsim.data.table import Data
from fedsim.errors import InputError
from fedsim.problems.gradient_noise import noise_of_key
from fedsim.problems.held_out import NO_EVALUATION, evaluates_records, has_signed_classes
from fedsim.problems.parameters import Parameters, Records, assume_constants
from fedsim.problems.reserved import refuse_wrong_attributes
from fedsim.system.annotations import signature

OFFERED = frozenset({"n", "seed", "base", "data", "parts"})
NOISE = "gradient_noise"
_NOTES = "_notes_on_section"


def custom_options(spec: Mapping[str, Any], base: Path) -> Any:
    """Return the checked options of a section with a custom kind, without those for `**kwargs`."""
    maker, taken = _maker_of(spec, base)
    if taken is None:
        # The method checks the other keys itself.
        values = {key: value for key, value in spec.items() if key in ("composite", NOISE)}
        return factory.make(Parameters, values, base, at=("problem",))
    names = signature(maker).parameters
    if NOISE in names:
        raise InputError(f"problem.kind: {spec['kind']} has a parameter {NOISE}, which fedsim adds itself. Rename it")
    if taken:
        options_class = factory.keys_of(maker, taken, base=Records)
    else:
        on_records = "data" in names or "parts" in names
        options_class = factory.keys_of(maker, taken, base=Records if on_records else Parameters, hidden=OFFERED)
    left_out = ["kind", *_keys_for_kwargs(maker, taken, spec, options_class)]
    values = {key: value for key, value in spec.items() if key not in left_out}
    options = factory.make(options_class, values, base, at=("problem",))
    if not taken:  # The function may have its own parameters L and mu, which also apply to its result.
        factory.make(Parameters, {"L": options.L, "mu": options.mu}, base, at=("problem",))
    return options


def custom_problem(
    spec: Mapping[str, Any], options: Any, n: int, seed: int, base: Path, records: tuple[Data, Parts] | None
) -> Problem:
    """Call the user's code, and give its result the constants and the gradient noise of the section.

    `records` are the data and their partition, if the options are `Records`.
    """
    maker, taken = _maker_of(spec, base)
    if taken is None:
        # fedsim adds the composite term and the noise afterwards.
        keys = {key: value for key, value in spec.items() if key not in ("kind", "composite", NOISE)}
        problem = maker(keys, n, seed, base)
    else:
        # fedsim applies the standard options, such as `partition`, itself. The code only gets those that it names.
        values = {field.name: field_values(options)[field.name] for field in fields(options)}
        of_records = {"data": records[0], "parts": list(records[1])} if records else {}
        values |= {} if taken else {"n": n, "seed": seed, "base": base, **of_records}
        arguments = {name: values[name] for name in list(signature(maker).parameters)[taken:] if name in values}
        for key in _keys_for_kwargs(maker, taken, spec, type(options)):
            arguments[key] = factory.make(_AnyValue, {"value": spec[key]}, base).value
        problem = maker(*list(of_records.values())[:taken], **arguments)
    if not isinstance(problem, Problem):
        who = {None: "from_scenario", 2: "from_records", 0: "the function"}[taken]
        raise InputError(
            f"problem.kind: {spec['kind']}: {who} returned {type(problem).__name__}. Return a fedsim Problem"
        )

    if problem._is_program:  # The code may keep its Program.
        problem = problem._with_present_data()  # pyright: ignore[reportAttributeAccessIssue]
    notes = _notes_on_records(problem, records[0]) if records else []
    noise = noise_of_key(options.gradient_noise)
    if noise or (taken == 0 and (options.L, options.mu) != (None, None)):
        problem = copy.copy(problem)  # The code may return the same object for other keys.
        problem._gradient_noise = noise
    assume_constants(problem, options)
    if taken is None:
        notes += _fill_in_constants(problem, spec)
    vars(problem)[_NOTES] = notes
    return problem


def notes_on_section(problem: Problem) -> list[str]:
    """Return the notes on the keys and the records of a problem with a custom kind."""
    return vars(smooth_part(problem)).get(_NOTES, [])


def takes_any_keyword(function: Any) -> bool:
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in signature(function).parameters.values())


def _maker_of(spec: Mapping[str, Any], base: Path) -> tuple[Callable[..., Any], int | None]:
    """Return the code that creates the problem, and how many of its parameters precede the keys. None: it has none."""
    named = factory.class_of_kind("problem", spec["kind"], base)
    if not isinstance(named, type):
        return named, 0
    cls: Any = named
    if hasattr(cls, "from_records"):
        return cls.from_records, 2
    if hasattr(cls, "from_scenario"):
        return cls.from_scenario, None
    raise InputError(
        f"problem.kind: {spec['kind']}: the class needs a class method from_records(data, parts, ...) or"
        " from_scenario(parameters, n, seed, base). Or name a function that returns the problem"
    )


def _keys_for_kwargs(maker: Any, taken: int, spec: Mapping[str, Any], options_class: type) -> list[str]:
    """Return the keys of a section that the user's code can only receive in its `**kwargs`, if it has them."""
    if not takes_any_keyword(maker):
        return []
    parameters = signature(maker).parameters
    positional_names = [name for name, p in parameters.items() if p.kind is p.POSITIONAL_OR_KEYWORD]
    known_keys = {"kind", *positional_names, *(field.name for field in fields(options_class))}
    if not taken:
        known_keys |= OFFERED
    return [key for key in spec if isinstance(key, str) and key not in known_keys]


@dataclass(frozen=True)
class _AnyValue:
    """Lets `factory.make` convert a single value like those of all other keys. For example, 1e3 becomes 1000."""

    value: Any


def _fill_in_constants(problem: Problem, spec: Mapping[str, Any]) -> list[str]:
    """Give the result of `from_scenario` the section's L and mu if it has none. Return notes on those that it ignores.

    The class may use these keys for something else, so no value is an error.
    """
    notes = []
    for name in "L", "mu":
        given: Any = spec.get(name)
        if given is None:
            continue
        own = getattr(problem, name)
        if not (isinstance(given, int | float) and 0 <= given < math.inf and (given or name == "mu")):
            reason = "it is no valid constant" if own is None else ""
        elif own is not None:
            reason = "" if np.allclose(own, given, rtol=1e-12, atol=0) else f"the problem has its own {name}"
        elif name == "mu" and problem.L is not None and given > np.min(problem.L):
            reason = "it is larger than L"
        else:
            setattr(problem, name, np.full(problem.n, float(given)))
            problem.assumed += (name,)
            reason = ""
        if reason:
            notes.append(f"problem.{name}: from_scenario receives it, but fedsim does not use it, because {reason}")
    return notes


def _notes_on_records(problem: Problem, data: Data) -> list[str]:
    notes = []
    if has_signed_classes(data):
        notes.append(
            "problem.data: the labels -1 and +1 count as classes, so data.labels has 0 and 1 in their place. A margin"
            " loss needs data.signs, or set data.task: regression to keep the labels"
        )
    if (data.tests or data.validation_records) and not evaluates_records(problem):
        refuse_undeclared(problem)
        refuse_wrong_attributes(problem)
        if not (problem.metrics() or problem.local_metrics() or problem.own_metrics()):  # These may read the records.
            notes.append(f"problem: some records are held out, but {NO_EVALUATION}")
    return notes
