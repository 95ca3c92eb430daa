"""The JSON Schema of scenario files, generated from the registry and the type annotations of the components.

`python -m fedsim.scenario.schema` writes `fedsim/schema.json`; it is shipped so that `fedsim schema` imports nothing.
"""

from __future__ import annotations

import inspect
import json
from pathlib import Path
from typing import Any

from pydantic.json_schema import GenerateJsonSchema

from fedsim.columns import CONDITIONS
from fedsim.components import registry
from fedsim.components.factory import adapter, keys_of
from fedsim.problems.parameters import PERCEPTRONS
from fedsim.scenario import apps
from fedsim.scenario.baselines import COMMON_KEYS, known_baselines
from fedsim.scenario.grid import RANGES
from fedsim.scenario.overrides import STUDY_ONLY_KEYS, TOP_LEVEL_KEYS
from fedsim.scenario.sections import CLASS_BY_SECTION
from fedsim.scenario.selection import MOST_RUNS, Select
from fedsim.topology.sections import GraphFile, Mixing, Rates

FILE = Path(__file__).parents[1] / "schema.json"


def schema() -> dict[str, Any]:
    """Return the schema: every section, every registered kind with its keys."""
    definitions: dict[str, Any] = {}
    properties = {**_names_and_seeds(), "topology": _topology_schema(), "stop": _stop_schema(), **_keys_of_study()}
    properties |= _sections_of_components(definitions)
    assert set(properties) == set(TOP_LEVEL_KEYS), set(properties) ^ set(TOP_LEVEL_KEYS)
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "fedsim scenario",
        "type": "object",
        "properties": {name: properties[name] for name in TOP_LEVEL_KEYS},
        "required": ["topology", "problem"],
        # Unless the problem is a Flower app, which is also the algorithm, a schedule and a method are required.
        "if": {"properties": {"problem": {"properties": {"kind": {"const": apps.APP_KIND}}}}},
        "else": {"required": ["schedule"], "anyOf": [{"required": ["algorithm"]}, {"required": ["baselines"]}]},
        "additionalProperties": False,
        "$defs": definitions,
    }


def _names_and_seeds() -> dict[str, Any]:
    """Return the schemas of the keys that name a study and choose its seeds."""
    return {
        "name": {"type": "string", "description": "name of the study and of its folder"},
        "claim": {"type": "string", "description": "what the comparison shows"},
        "seed": {"type": "integer", "minimum": 0, "description": "seed of clocks, batches, start, noise"},
        "data_seed": {
            "anyOf": [{"type": "integer", "minimum": 0}, {"const": "each"}],
            "description": "seed of graph, data and partition (default: seed, for all runs; each: the run's seed)",
        },
        "seeds": {
            "anyOf": [
                {"type": "integer", "minimum": 1, "maximum": MOST_RUNS},
                {"type": "array", "items": {"type": "integer", "minimum": 0}, "minItems": 1, "uniqueItems": True},
            ],
            "description": "number of seeds from `seed` on, or a list of seeds",
        },
    }


def _stop_schema() -> dict[str, Any]:
    """Return the schema of the section `stop`, which has a positive bound for each condition."""
    return {
        "type": "object",
        "properties": {name: {"type": "number", "exclusiveMinimum": 0} for name in CONDITIONS},
        "additionalProperties": False,
    }


def _keys_of_study() -> dict[str, Any]:
    """Return the schemas of the keys that change the other sections, or turn one run into several."""
    return {
        "variants": {
            "type": "object",
            "description": "sets of dotted overrides, by name",
            "additionalProperties": {**_overrides_schema(), "type": ["object", "null"]},
        },
        "baselines": {
            "anyOf": [{"const": "all"}, {"type": "array", "items": {"enum": known_baselines()}}],
            "description": "methods that are tuned next to yours, with the same effort",
        },
        "sweep": {
            "type": "object",
            "description": "dotted keys and their values: every variant is run for every point of the grid",
            "additionalProperties": {
                "anyOf": [
                    {"type": "array", "minItems": 1},
                    _log_range_schema(),
                    _search_range_schema(),
                    _around_schema(),
                ]
            },
        },
        "report": {
            "type": "object",
            "description": "dotted keys and their values: every variant is run, tuned and shown for each of them",
            "additionalProperties": {
                "anyOf": [{"type": "array", "minItems": 1}, _log_range_schema(), _named_values_schema()]
            },
        },
        "short": {
            **_overrides_schema(),
            "description": "dotted overrides for the short version (`fedsim run --short`)",
        },
    }


def _sections_of_components(definitions: dict[str, Any]) -> dict[str, Any]:
    """Return the schemas of the top-level sections that classes describe, such as `schedule` and `algorithm`.

    The schemas of the parts inside these sections are added to `definitions`, and the sections refer to them.
    """
    class_by_section = {**CLASS_BY_SECTION, "rates": Rates, "mixing": Mixing, "select": Select}
    plain_sections = {name: _schema_of_class(cls, definitions) for name, cls in class_by_section.items()}
    inner_parts_with_kind = registry.MODULES.keys()  # such as "data", "partition" and "compressor"
    for part in inner_parts_with_kind:
        definitions[part] = _component_schema(part, definitions)
    return {**plain_sections, "problem": _problem_schema(definitions), "algorithm": _algorithm_schema(definitions)}


def _algorithm_schema(definitions: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of the section `algorithm`, and add the schemas that it refers to to `definitions`."""
    specific_methods = _component_schema("algorithm", definitions)["anyOf"]
    return {"anyOf": [*specific_methods, *_generic_algorithm_schemas()]}


def _problem_schema(definitions: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of the section `problem`, and add the schemas that it refers to to `definitions`."""
    model_name_schema, argument_schemas = _model_schemas()
    definitions["model"] = model_name_schema
    problem = _component_schema("problem", definitions)
    alternatives = problem["anyOf"]  # one for each kind of problem
    (module_alternative,) = (choice for choice in alternatives if choice.get("title") == "module")
    module_alternative["allOf"] = argument_schemas  # With `kind: module`, the valid `arguments` depend on the model.
    alternatives.append(_flower_app_schema(definitions))
    return problem


def _flower_app_schema(definitions: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of a section `problem` that names a Flower app."""
    class_with_keys = registry.find("problem", apps.KEYS_CLASS, Path())
    return _kind_schema(apps.APP_KIND, class_with_keys, _docstring_summary(class_with_keys), definitions)


def _generic_algorithm_schemas() -> list[dict[str, Any]]:
    """Return two JSON schemas that the section `algorithm` may match instead of the schema of a specific method."""
    step = {"type": ["number", "array", "object"], "description": "step size, under whichever name the method has it"}
    # Any method (`kind`) may give its step size as `lr`. The pattern matches exactly this key.
    any_method_with_lr = {"type": "object", "patternProperties": {"^lr$": step}, "required": ["kind", "lr"]}
    # In a study with baselines, the section may name no method, and only have keys that all share, such as `batch`.
    only_shared_keys = {
        "type": "object",
        "description": "keys for all baselines",
        "propertyNames": {"enum": list(COMMON_KEYS)},
    }
    return [any_method_with_lr, only_shared_keys]


def _log_range_schema() -> dict[str, Any]:
    numbers = {"type": "array", "items": {"type": "number", "exclusiveMinimum": 0}, "minItems": 3, "maxItems": 3}
    return {
        "type": "object",
        "description": "first value, last value and number of values, with equal ratios",
        "properties": {"log": numbers},
        "required": ["log"],
        "additionalProperties": False,
    }


def _search_range_schema() -> dict[str, Any]:
    ends = {"type": "array", "items": {"type": "number"}, "minItems": 2, "maxItems": 2}
    return {
        "type": "object",
        "description": "lowest and highest value of a search (see select.trials)",
        "properties": dict.fromkeys(RANGES, ends),
        "minProperties": 1,
        "maxProperties": 1,
        "additionalProperties": False,
    }


def _around_schema() -> dict[str, Any]:
    """Return the schema of a swept key such as `{around: 0.1}`, whose value a search scales up and down.

    `around` is the first value. `low` and `high` are optional limits. `neutral` is the value that is used while the
    search still tunes the step size. With `momentum: true`, the search scales `1 - value`, as from 0.9 to 0.99.
    """
    numbers = {name: {"type": "number"} for name in ("around", "low", "high", "neutral")}
    return {
        "type": "object",
        "description": "first value of an open search, and the limits of valid values",
        "properties": {**numbers, "momentum": {"type": "boolean"}},
        "required": ["around"],
        "additionalProperties": False,
    }


def _named_values_schema() -> dict[str, Any]:
    return {"type": "object", "description": "values by their names", "not": {"required": ["log"]}, "minProperties": 1}


def _overrides_schema() -> dict[str, Any]:
    any_section = "|".join(key for key in TOP_LEVEL_KEYS if key not in STUDY_ONLY_KEYS)
    return {"type": "object", "propertyNames": {"pattern": rf"^({any_section})(\..+)?$"}}


def _topology_schema() -> dict[str, Any]:
    """Return the schema of a topology: a kind with its parameters, a file, or a generator of networkx.

    The description of each built-in kind is the first line of its generator's docstring.
    """
    from fedsim.topology.generators import BUILT_IN_GENERATORS, generator_of_kind, keys_of_kind

    names = [*BUILT_IN_GENERATORS, "server"]
    # Passing `definitions={}` discards the schemas of nested classes.
    choices = [
        _kind_schema(kind, keys_of_kind(kind), _docstring_summary(generator_of_kind(kind)), definitions={})
        for kind in names
    ]
    any_other_name = {"type": "string", "not": {"enum": names}}
    networkx_generator = {"properties": {"kind": any_other_name}, "required": ["kind"]}
    graph_file = _schema_of_class(GraphFile, definitions={})
    return {"type": "object", "anyOf": [*choices, graph_file, networkx_generator]}


def _docstring_summary(documented: Any) -> str:
    return str(inspect.getdoc(documented)).partition("\n")[0].rstrip(".")


def _kind_schema(kind: str, cls: type, summary: str, definitions: dict[str, Any], **extra: Any) -> dict[str, Any]:
    """Return the schema of a section that has this `kind`, and whose other keys are the fields of `cls`.

    The schemas of nested classes are added to `definitions`. `extra` has further entries of the result.
    """
    class_schema = _schema_of_class(cls, definitions)
    with_key_kind = {
        "properties": {"kind": {"const": kind}, **class_schema["properties"]},
        "required": ["kind", *class_schema.get("required", [])],
    }
    return {"title": kind, "description": summary, **extra, **class_schema, **with_key_kind}


def _component_schema(section: str, definitions: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of a section with a `kind`: a registered one, an alias, or custom code (`module:name`).

    The sections in `registry.LISTS` may instead be written as a list of lists.
    """
    choices = [_registered_choice(section, kind, definitions) for kind in registry.kinds(section)]
    for name in registry.ALIASES.get(section, {}):
        choices.append(_alias_choice(section, name, choices))
    kind_with_colon = {"type": "string", "pattern": ":"}  # custom code
    choices.append({"type": "object", "properties": {"kind": kind_with_colon}, "required": ["kind"]})
    if section in registry.LISTS:
        choices.append({"type": "array", "items": {"type": "array"}})
    return {"anyOf": choices}


def _registered_choice(section: str, kind: str, definitions: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON schema of a section with this registered `kind`, as one alternative of an `anyOf`.

    If the class declares `traits`, a summary of its properties, they are listed under the extra key "x-traits".
    """
    cls = registry.find(section, kind, Path())
    traits = getattr(cls, "traits", None)
    trait_keys = {"x-traits": traits.columns()} if traits else {}
    return _kind_schema(kind, cls, _docstring_summary(cls), definitions, **trait_keys)


def _alias_choice(section: str, name: str, choices: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the schema of an alias: that of its kind among the `choices`, without the keys that the alias fixes."""
    alias = registry.ALIASES[section][name]
    original = next(choice for choice in choices if choice["title"] == alias.kind)
    properties = {key: value for key, value in original["properties"].items() if key not in alias.keys}
    return {
        **original,
        "title": name,
        "description": registry.describe_alias(section, name),
        "required": [key for key in original["required"] if key not in alias.keys],
        "properties": {**properties, "kind": {"const": name}},
    }


def _model_schemas() -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return the schema of `problem.model`, and for each model a rule that says which `problem.arguments` it takes."""
    name_schemas, argument_rules = [], []
    for kind in registry.kinds("model"):
        model = registry.find("model", kind, Path())
        name_schemas.append({"const": kind, "title": kind, "description": _docstring_summary(model)})
        is_this_model = {"properties": {"model": {"const": kind}}, "required": ["model"]}
        has_valid_arguments = {"properties": {"arguments": _arguments_schema(kind, model)}}
        argument_rules.append({"if": is_this_model, "then": has_valid_arguments})
    custom_model = {"type": "string", "pattern": ":"}  # such as `file.py:Class`
    return {"anyOf": [*name_schemas, custom_model]}, argument_rules


def _arguments_schema(kind: str, model: Any) -> dict[str, Any]:
    """Return the schema of `problem.arguments` for a registered model."""
    if kind in PERCEPTRONS:  # These take keys such as `hidden` instead of arguments.
        return {"maxProperties": 0}
    # The first two parameters of a model come from the data, and not from the scenario.
    class_of_arguments = keys_of(model, taken=2, typed=True)
    return _schema_of_class(class_of_arguments, definitions={})


class _KeysOnly(GenerateJsonSchema):
    """Leaves out fields that a component computes itself, because scenarios cannot set them."""

    def field_is_present(self, field: Any) -> bool:
        return field.get("init") is not False and super().field_is_present(field)


def _schema_of_class(cls: type, definitions: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of a dataclass. Schemas of nested dataclasses are added to the definitions."""
    # The adapter validates `tuple[cls]`. In its schema, the tuple's only item refers to the class's entry in "$defs".
    generated = adapter(cls).json_schema(ref_template="#/$defs/{model}", schema_generator=_KeysOnly)
    tuple_schema = _with_references(generated)
    schema_by_class = tuple_schema["$defs"]
    reference = tuple_schema["prefixItems"][0]["$ref"]  # such as "#/$defs/Select"
    class_schema = schema_by_class.pop(reference.rpartition("/")[2])
    definitions.update(schema_by_class)  # Only the nested classes remain.
    kept_keys = ("type", "properties", "required", "additionalProperties")
    return {key: class_schema[key] for key in kept_keys if key in class_schema}


def _with_references(schema: Any) -> Any:
    """Return a schema in which each placeholder `{"registered": SECTION}` refers to that section's definition.

    The factory of components writes such a placeholder for a field that holds a component of a registered kind.
    """
    if isinstance(schema, list):
        return [_with_references(value) for value in schema]
    if not isinstance(schema, dict):
        return schema
    if "registered" in schema:
        return {"$ref": f"#/$defs/{schema['registered']}"}
    return {key: _with_references(value) for key, value in schema.items()}


def text() -> str:
    """Return the schema as text."""
    return json.dumps(schema(), indent=1, sort_keys=False) + "\n"


if __name__ == "__main__":
    FILE.write_text(text(), encoding="utf-8")
