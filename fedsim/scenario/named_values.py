"""The values of what a `file.py:name` names, and of the problem that such code returns, before any run uses them."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING, Any

from fedsim.components import registry, user_code
from fedsim.scenario.custom_code import CODE, code_in
from fedsim.scenario.fingerprint import Content, content
from fedsim.scenario.provided_objects import first_values, remember_change

if TYPE_CHECKING:
    from fedsim.api.problem import Problem
    from fedsim.scenario.scenario import Scenario

_read_by_command: dict[tuple[str, Path], Content] = {}


def named_code(sections: Any) -> dict[str, str]:
    """Return by dotted key the texts such as `file.py:name`. A text that merely looks like one names no module."""
    texts = {key: text for key, text in code_in(sections).items() if isinstance(text, str)}
    return {key: text for key, text in texts.items() if CODE.fullmatch(text) and not registry.names_object(text)}


def read_before_building(scenario: Scenario) -> None:
    """Let a command keep the values of the named code, which building a problem may change."""
    if user_code.is_pinning():
        values_of_named_code(scenario)


def values_of_named_code(scenario: Scenario, anew: bool = False) -> dict[str, str]:
    """Return the parts `built` of all sections that name code. Their files may be executed `anew`."""
    values = {}
    for key, text in named_code({**scenario.sections, **scenario.given}).items():
        module, _, name = text.rpartition(":")
        if module in scenario.named_files or user_code.files_of(module, scenario.base):
            values |= first_values(f"built {key}.{name}", _first_reading(scenario, key, text, anew))
    return values


def _first_reading(scenario: Scenario, key: str, text: str, anew: bool) -> Content:
    """Return the content of a named object, as the present command has first read it."""
    place = text, scenario.base
    if place in _read_by_command and not anew:
        return _read_by_command[place]
    read = partial(content, registry.find(key, *place, only_reads=not anew), folder=str(scenario.base.absolute()))
    first = read(names=True)
    if user_code.is_pinning() and not anew:
        _read_by_command[place] = first
        user_code.at_end_of_command.callback(_read_by_command.pop, place)
        if scenario.modules:  # An imported module keeps what runs have changed, such as a counter.
            user_code.at_end_of_command.callback(lambda: remember_change(first, read()))
    return first


def record_values_of_result(problem: Problem, section: Any, base: Path) -> None:
    """Give a new problem the parts `built` for the values that code has put into it while it was built.

    That code is named in the `section`, which may be an object, or it is a class or function that creates the model.
    """
    from fedsim.problems.build import network_of

    keys = {*named_code({"problem": section})}
    model = getattr(code_in({"problem": section}).get("problem.model"), "value", None)
    if isinstance(model, type | FunctionType | partial):
        keys.add("problem.model")
    if not keys:
        return
    folder, term = str(base.absolute()), vars(problem).get("term")
    whole: Any = problem if "problem" in keys else {"composite": term}
    frozen = set()
    if network := network_of(problem):  # Its records and its frozen weights have their own inputs.
        frozen = {id(weights) for weights in network.module.parameters() if not weights.requires_grad}
        whole = {"step": network._step_or_loss, "augment": network._augment, "composite": term}
        whole |= {"model": network.module} if keys & {"problem", "problem.model"} else {}
    read = content(whole, frozen, folder=folder, names=True)
    vars(problem)["_as_built"] = first_values("built problem", read)
    if "problem" in keys:  # Stored runs without names have this hash.
        if network:
            read = content((network._step_or_loss, network._augment, term), skims=True, folder=folder)
        vars(problem)["_as_returned"] = read.hash[:16]
