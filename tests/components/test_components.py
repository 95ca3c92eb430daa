"""No setting is ignored: whatever a component does not know is rejected, and the error names it, at every depth."""

import json
from dataclasses import fields, make_dataclass
from functools import cache
from pathlib import Path
from typing import get_args, get_type_hints

import pytest

from fedsim.api.step_sizes import Cosine, StepSize
from fedsim.components import registry
from fedsim.components.declared_keys import dataclasses_in, kinds_of
from fedsim.components.factory import Registered, build, make
from fedsim.errors import InputError
from fedsim.problems.build import checked
from fedsim.problems.parameters import PERCEPTRONS
from fedsim.scenario.load import load_study
from fedsim.scenario.schema import FILE

KINDS = [(section, kind) for section in registry.SECTIONS if section != "model" for kind in registry.kinds(section)]


def markers(hint):
    """Return the sections whose registered components an annotation takes."""
    found = [hint.section] if isinstance(hint, Registered) else []
    return found + [
        section for part in (*get_args(hint), *getattr(hint, "__metadata__", ())) for section in markers(part)
    ]


@cache
def parts(cls):
    """Return (key, kind, class) for every component that a key of this class takes."""
    hints, nested = get_type_hints(cls, include_extras=True), []
    for key in (f.name for f in fields(cls) if f.init):
        sections = markers(hints[key])
        inside = [(kind, registry.find(s, kind, Path())) for s in sections for kind in registry.kinds(s)]
        inside = inside or [(kind, c) for c in dataclasses_in(hints[key]) for kind in kinds_of(c) or (None,)]
        nested += [(key, kind, part) for kind, part in inside]
    return nested


def levels(cls, outer=()):
    """Yield (path, section) for every place inside a component that takes keys; each section has one unknown key."""
    yield ("wrong",), {"wrong": 1}
    # A robust rule may contain one of its own class.
    for key, kind, part in () if cls in outer else parts(cls):
        for path, section in levels(part, (*outer, cls)):
            yield (key, *path), {key: section if kind is None else {"kind": kind, **section}}


@cache
def places():
    """Return the levels of each component in two groups.

    The group "distinct" has every path of every component, and every nested section in at least one component.
    """
    groups, seen = {}, set()
    for section, kind in KINDS:
        groups[section, kind], paths = {"distinct": [], "repeated": []}, set()
        for path, keys in levels(registry.find(section, kind, Path())):
            is_repeated = path in paths and (section, repr(keys)) in seen
            groups[section, kind]["repeated" if is_repeated else "distinct"].append((path, keys))
            paths.add(path)
            seen.add((section, repr(keys)))
    return groups


@pytest.mark.parametrize(
    ("section", "group"),
    [
        *((section, "distinct") for section in dict(KINDS)),
        *(pytest.param(section, "repeated", marks=pytest.mark.long) for section in ("algorithm", "problem", "robust")),
    ],
)
def test_an_unknown_key_is_refused_at_every_level_of_every_component(section, group):
    """Each place that takes keys names the one it does not know, and lists those that it does."""
    cases = [(kind, *place) for kind in registry.kinds(section) for place in places()[section, kind][group]]
    assert cases
    for kind, path, keys in cases:
        with pytest.raises(InputError) as refused:
            build(section, {"kind": kind, **keys})
        texts = [text for at, text in refused.value.mistakes if at == (section, *path)]
        assert any(text.startswith("unknown key") and "; known: " in text for text in texts), (kind, path)


@pytest.mark.parametrize("model", registry.kinds("model"))
def test_an_unknown_argument_of_a_model_is_refused(model):
    """`arguments` that a model would not use are rejected before any data are read."""
    section = {"kind": "module", "data": {"kind": "iris"}, "model": model, "arguments": {"wrong": 1}}
    with pytest.raises(
        InputError, match="has none. Use hidden" if model in PERCEPTRONS else r"problem\.arguments\.wrong: unknown"
    ):
        checked(section, Path())


def test_the_schema_forbids_unknown_keys_wherever_it_names_some():
    """An editor marks misspelt keys at any depth. Only custom classes may have unknown keys."""
    open_ones = []

    def walk(schema, path):
        if isinstance(schema, dict):
            if schema.get("properties") and "additionalProperties" not in schema:
                open_ones.append((path, schema["properties"]))
            for key, value in schema.items():
                walk(value, (*path, key))
        elif isinstance(schema, list):
            for value in schema:
                walk(value, path)

    walk(json.loads(FILE.read_text()), ())
    for path, properties in open_ones:
        own = properties.get("kind", {}).get("pattern") == ":" or "not" in properties.get("kind", {})
        assert own or "if" in path or path[-1] == "then", path


def test_every_mistake_of_every_section_comes_in_one_report():
    """Nested options, data and wrong types are in the same report as everything else, with what was probably meant."""
    optimiser = {"kind": "sgd", "stp": 0.1, "momentum": 0.9}
    scenario = {
        "topology": {"kind": "server", "n": 6},
        "problem": {
            "kind": "multinomial",
            "data": {"kind": "digits", "normalize": "rows"},
            "partition": {"kind": "iidd"},
        },
        "algorithm": {"kind": "fedavg", "local_steps": "3", "optimiser": optimiser, "batch": {"size": True}},
        "schedule": {"horizn": 5},
    }
    with pytest.raises(InputError) as refused:
        load_study(scenario)
    for part in (
        "6 errors",
        "problem.data.normalize: unknown key (did you mean 'normalise'?); known: ",
        "problem.partition.kind: 'iidd' is not known (did you mean 'iid'?)",
        "algorithm.local_steps: input should be a valid integer ('3' given); write it without quotes",
        "algorithm.optimiser.stp: unknown key (did you mean 'step'?); known: kind, step, momentum",
        "algorithm.batch.size: input should be a valid integer (true given)",
        "schedule.horizn: unknown key (did you mean 'horizon'?)",
    ):
        assert part in str(refused.value)


def test_classes_that_share_the_schema_of_schedules_stay_strict():
    """Every class with a step size accepts valid schedules and rejects wrong keys, also if it has a `Cosine` field."""
    cosine = {"kind": "cosine", "from": 0.5}
    for keys in (["eta"], ["eta", "gamma"]):
        cls = make_dataclass("Own", [*((key, StepSize) for key in keys), ("decay", Cosine)], frozen=True)
        values = dict.fromkeys([*keys, "decay"], cosine)
        assert set(vars(make(cls, values)).values()) == {Cosine(first=0.5)}
        with pytest.raises(InputError, match=r"(?s)eta\.from: .* without quotes.*eta\.until: unknown key"):
            make(cls, values | {"eta": cosine | {"from": "1", "until": 3}})
