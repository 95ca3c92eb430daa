"""Random small scenarios, drawn from the schema. A new kind or key is part of them as soon as the schema has it.

A draft is a plain scenario and a list of changes, such as a compressor or a cluster that loses messages. Values follow
from the type and the range of a key. `VALUES` replaces them for keys whose values have a meaning that the schema does
not know, such as the name of a function, or that would take too long. A test checks that no key is forgotten.
"""

import copy
import json
from functools import cache
from itertools import product
from pathlib import Path
from typing import NamedTuple

from hypothesis import strategies as st

import fedsim

SCHEMA = json.loads((Path(fedsim.__file__).parent / "schema.json").read_text())
CUSTOM, DEVICES, TRACE = (Path(__file__).with_name(name) for name in ("custom.py", "devices.csv", "trace.csv"))
NETWORK = Path(__file__).with_name("network.csv")
PROGRAMS = Path(__file__).parents[1] / "support" / "programs.py"
TABLE, OTHER_TABLE = (str(Path(__file__).with_name(name)) for name in ("table.csv", "other-table.csv"))
HORIZON = 6


def by_kind(schema):
    """Return the alternatives of a section that are built-in kinds, by name."""
    return {part["title"]: part for part in schema["anyOf"] if "title" in part and "properties" in part}


ALGORITHMS, PROBLEMS = (by_kind(SCHEMA["properties"][section]) for section in ("algorithm", "problem"))

# The values of a key, by its name or by the dotted name of its section and itself.
VALUES = {
    "client": [f"{CUSTOM}:train"],
    "participants": [3, 1, {"kind": "poisson", "rate": 0.6}, {"kind": "poisson", "rate": 0.15}, f"{CUSTOM}:choose"],
    "augment": [f"{CUSTOM}:jitter"],
    "arguments": [{"norm": True}, {"dropout": 0.3}, {"frozen": True}, {"norm": True, "dropout": 0.3}, {"counts": True}],
    "local": [["head"], ["norm"], ["norm", "head"]],
    "keep_classes": [[0, 1], [2, 0]],
    "ranges": [{"*": [-2, 3]}],
    "factors": [{"*": 0.5}],
    "composite.low": [{"*": 0}],
    "composite.high": [{"*": 0.5}],
    "attempts": [1, 20],
    "warm_up": [0.0, 2.5, "1 epoch"],
    "offset": [0.5, 1.5],
    "hidden": [[3], [3, 3]],
    "size": [4, 2, 5, 1],
    "min_size": [4],
    "held_out": [0.25],
    "nodes": [[1], [0, 2]],
    "intervals": [{"loss": 4}, {"consensus": 3}, {"accuracy": 5, "loss": 3}],
    "best": ["loss", "consensus", "accuracy"],
    "every": [1, 3, 4, 0.7],
    "gradient_seconds": [0.1, 0.7, 0.03],
    "upload": [10, 0.1, {"choice": [0.02, 1]}],
    "speed": [{"lognormal": 0.7}, {"nodes": {1: 0.2}}],
    "churn": [{"up": 1.0, "down": 0.2}, {"up": 0.3, "down": 1.0}, {"trace": str(TRACE)}],
    "deadline": [0.3, 0.15, 0.6],
    "offline": [0.3, 0.7, {"p": 0.3, "r": 0.4}],
    "at": [[0.4], [2]],
    "metrics": [["loss", "stationarity"], ["suboptimality", "relative_error", "consensus"], ["consensus"]],
    "loss": [f"{CUSTOM}:loss_of_records", f"{CUSTOM}:loss_of_batch", "cross_entropy", "multi_margin_loss"],
    "problem.step": [f"{CUSTOM}:step"],
    "predict": [f"{CUSTOM}:largest"],
    "parameters": [["head.*"]],
    "tune_layers": [["head"]],
    "head": ["middle"],
    "report": [["train_loss"]],
    "constraints": [
        {"kind": "linear", "matrix": [[1, 1, 1]], "upper": [1.2]},
        {"kind": "projection", "function": f"{CUSTOM}:capped"},
    ],
    "failures": [{"retries": 1, "penalty": 3.0}],
    "problem.names": [["a", "b", "c"]],
    "problem.integer": [[0], [1, 2]],
    "problem.log": [[1]],
    "start": [[0.1, 0.2, 0.3]],
    "algorithm.weights": [[1, 2, 0, 3]],
    "records": [{"kind": "flip_labels"}, {"kind": "backdoor", "size": 1}],
    "record.tests": [{"flipped": {"kind": "flip_labels", "share": 0.5}}],
    "cluster.loss": [0.05, 0.5, {"p": 0.3, "r": 0.4}],
    "channel.noise": [0.01, 0.1],
    "channel.drop": [0.1, 0.5, {"p": 0.3, "r": 0.4}],
    "channel.delay": [1, {"max": 2}, {"min": 1, "max": 3}],
    "cluster.file": ["phones", "homes", "sites"],
    "cluster.devices": [str(DEVICES)],
    "cluster.network": [
        {"file": str(NETWORK), "sites": list("abcdaebc"[:n]), **keys}
        for keys in ({}, {"server": "e"}, {"sum": "ring"}, {"sum": "tree"})
        for n in (4, 6, 5, 7)
    ],
}
NOT_DRAWN = {
    *("L", "chi1", "chi2", "multipliers"),  # promises of the user
    "secure_noise",  # It cannot be repeated.
    "record.spacing",  # It moves the observations, which the properties compare.
    *("workers", "command", "app", "config", "node_config"),  # They start processes, or need Flower.
    *("file", "corpus", "column", "partition.records", "matrix"),  # They only say how the input is given.
    *(
        "curvatures",
        "centres",
        "values",
        "starts",
        "comparator",
        "rates.edges",
    ),  # arrays whose shape depends on other keys
    *("data", "function", "value", "scores", "collate"),  # `DATA`, `FUNCTIONS` and `TOGETHER` have their values.
}
FUNCTIONS = {"function": f"{CUSTOM}:bowl", "ranking": f"{CUSTOM}:rank"}
SET_ASIDE = {"problem.partition.held_out": 0.25, "problem.partition.validation": 0.25}
SCORES = [
    ["own_test_accuracy.worst", "pooled_test_f1", "validation_auc"],
    ["server.own_test_loss", "node_test_accuracy", "own_validation_balanced_accuracy.spread"],
    ["tuned.own_test_accuracy", "own_test_loss.1"],
    ["own_test_r2", "test_mae", "pooled_validation_loss"],
]
FILE = {"kind": "csv", "file": TABLE, "label": "y", "missing": "mean", "categorical": ["ward"]}
SITES = FILE | {"file": str(Path(__file__).with_name("sites") / "{node}.csv")}
# Changes that are rarely drawn together by chance, but only work or matter together.
TOGETHER = [
    {"start.kind": "given", "start.value": [0.1, -0.2, 0.3]},
    {"problem.data.held_out": 0.2, "stop.test_loss": 0.9, "keep.best": "test_loss"},
    SET_ASIDE | {"stop.own_test_accuracy": 0.7, "keep.best": "own_validation_accuracy"},
    {"problem.data.validation": 0.2, "keep.best": "validation_loss"},
    {"problem.data": FILE | {"test_file": OTHER_TABLE, "normalise": "columns"}, "problem.partition.unseen": 1},
    SET_ASIDE | {"problem.data": FILE | {"validation_file": OTHER_TABLE}, "keep.best": "validation_accuracy"},
    {"problem.data": SITES | {"test_file": OTHER_TABLE, "normalise": "columns"}, "problem.partition": {"kind": "node"}},
    {"problem.data": SITES | {"held_out": 0.2}, "problem.partition": {"kind": "node", "validation": 0.2}},
    {"algorithm.eta": 1e30, "algorithm.step": 1e30, "algorithm.optimiser.step": 1e30},  # These runs diverge.
    SET_ASIDE | {"problem.partition.unseen": 1},
    SET_ASIDE | {"record.scores": {"cost": f"{CUSTOM}:cost"}},
    SET_ASIDE
    | {"record.scores": {"cost": {"function": f"{CUSTOM}:cost", "best": "highest"}}, "keep.best": "test_cost"},
    SET_ASIDE | {"problem.step": f"{CUSTOM}:step", "problem.collate": f"{CUSTOM}:collate", "problem.task": "classes"},
    *(SET_ASIDE | {"record.metrics": ["loss", *names]} for names in SCORES),
]
# Values without which a plain scenario would diverge or take long. They are used if its kind has the key.
SMALL = {
    "algorithm": {"eta": 0.03, "step": 0.03, "local_steps": 2, "buffer": 2, "restart_period": 3, "initial": 3}
    | {"m": 4, "k": 2}
    | {"features": 20, "candidates": 5, "server_candidates": 5, "server_active": 2, "active": 1, "length_scale": 0.5},
    "problem": {"dim": 3, "condition": 3, "l2": 0.1, "records": 40, "hidden": [3], "iterations": 5, "tokens": 48}
    | {"sequence": 4, "validation": 2, "d_model": 4, "heads": 1, "d_dense": 4, "d_expert": 2, "moe_layers": 1}
    | {"moe_num_experts": 12},
}
DATA = [
    {"kind": "synthetic_classification", "dim": 3, "samples": 12, "heterogeneity": 0.5},
    {"kind": "iris", "normalise": "columns"},
    {"kind": "synthetic_regression", "dim": 3, "samples": 12, "heterogeneity": 0.5},
]
GRAPHS = [
    {"kind": "ring", "n": 6},
    {"kind": "server", "n": 4},
    {"kind": "star", "n": 5},
    {"kind": "server", "n": 7},
    {"kind": "grid", "rows": 2, "columns": 3},
    {"kind": "exponential", "n": 6, "directed": True},
    {"kind": "complete", "n": 6},
    {"kind": "fastest_tree", "network": {"file": str(NETWORK), "sites": list("abcdae")}, "megabytes": 0.001},
    {"kind": "fastest_ring", "network": {"file": str(NETWORK), "sites": list("abcdae")}, "megabytes": 0.001},
]
LAYERS = {"kind": "module", "model": f"{CUSTOM}:Layers"}
WITH_NODE_TERMS = [
    {"kind": f"{PROGRAMS}:dispatch"},
    {"kind": f"{PROGRAMS}:polytopes"},
    {"kind": "ridge", "l2": 0.1, "composite": {"kind": f"{PROGRAMS}:Balls"}},
]
CLUSTER = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 1}}
NEW_SECTIONS = {"cluster": CLUSTER, "partition": {"kind": "iid"}}  # what a change of one key starts from
PRIVACY = {"epsilon": 8, "delta": 1e-5}
BUDGETS = {"gradients": 17, "communications": 33, "bytes": 1500, "messages": 57, "samples": 200, "queries": 90}
BUDGETS |= {"cluster_seconds": 0.5, "epsilon": 2.5, "loss": 0.6, "consensus": 1e-3, "round": 5, "time": 4.5}
BUDGETS |= {"dual_gradients": 17, "hessian_products": 40, "distance": 0.5, "accuracy": 0.6}


def numbers(schema):
    """Return some moderate values in the range of a number."""
    default = schema.get("default")
    if schema["type"] == "integer":
        candidates = [2, 1, 3]
    elif isinstance(default, float) and default:
        candidates = [default / 2, default * 1.5, default]
    else:
        candidates = [0.05, 0.5, 0.01, 1.0, 2.5]
    low, high = schema.get("minimum", -1e9), schema.get("maximum", 1e9)
    above, below = schema.get("exclusiveMinimum", -1e9), schema.get("exclusiveMaximum", 1e9)
    return [value for value in candidates if low <= value <= high and above < value < below]


def values(schema, name=""):
    """Return a strategy for the values of a key. It is empty if the schema does not say what they are."""
    last = name.rpartition(".")[2]
    if schema.get("$ref") == "#/$defs/loss":  # The entry in `VALUES` is the loss of a network.
        return _defined("loss") | st.just({"kind": f"{CUSTOM}:cauchy", "c": 0.7})
    if name not in VALUES and last in NOT_DRAWN and "enum" not in schema:
        return st.nothing()
    if name in VALUES or (last in VALUES and (last != "size" or "minimum" not in schema)):
        return st.sampled_from(VALUES.get(name) or VALUES[last])
    if "$ref" in schema:
        return _defined(schema["$ref"].rpartition("/")[2])
    if "const" in schema or "enum" in schema:
        return st.sampled_from(schema.get("enum") or [schema["const"]])
    if "anyOf" in schema or "oneOf" in schema:
        parts = schema.get("anyOf") or schema["oneOf"]
        return st.one_of([values({"default": schema.get("default"), **part}) for part in parts])
    if "properties" in schema:
        keys = {key: values(part, key) for key, part in schema["properties"].items()}
        needed = {key: keys[key] for key in keys if key in schema.get("required", ()) or key == "kind"}
        optional = {key: part for key, part in keys.items() if key not in needed and not part.is_empty}
        return st.fixed_dictionaries(needed, optional=optional)
    if schema.get("type") == "array" and schema.get("minItems") == 1:
        return st.lists(values(schema["items"]), min_size=1, max_size=2)
    if schema.get("type") == "boolean":
        return st.booleans()
    if schema.get("type") in ("integer", "number") and numbers(schema):
        return st.sampled_from(numbers(schema))
    return st.nothing()


@cache
def _defined(name):
    # A definition may refer to itself, as a robust rule that is followed by another one.
    return st.deferred(lambda: values(SCHEMA["$defs"][name]))


@cache
def keys_of(section, kind=None):
    """Return strategies for the keys of a section, by their dotted names."""
    schema = {"algorithm": ALGORITHMS, "problem": PROBLEMS}[section][kind] if kind else SCHEMA["properties"][section]
    keys = {f"{section}.{key}": values(part, f"{section}.{key}") for key, part in schema["properties"].items()}
    others = "problem.mu", "problem.kind", "algorithm.kind"
    return {key: part for key, part in keys.items() if not part.is_empty and key not in others}


@st.composite
def sections(draw, section, kind):
    """Draw a section of a kind with only the keys that it needs, or None if these include code or files."""
    schema = {"algorithm": ALGORITHMS, "problem": PROBLEMS}[section][kind]
    keys, needed = schema["properties"], set(schema.get("required", ())) - {"kind", "data"}
    plain = {key: value for key, value in SMALL[section].items() if key in keys}
    if kind in FUNCTIONS:
        plain["function"] = FUNCTIONS[kind]
    if "optimiser" in needed:
        plain["optimiser"] = {"kind": "sgd", "step": 0.05}
    for key in sorted(needed - plain.keys()):
        if values(keys[key], key).is_empty:
            return None
        plain[key] = draw(values(keys[key], key))
    return {"kind": kind, **plain}


class Draft(NamedTuple):
    """A scenario before fedsim has been asked which of its parts fit together."""

    plain: dict
    changes: list

    def scenario(self):
        """Return the plain scenario with all changes."""
        return changed(self.plain, dict(self.changes))


def changed(scenario, changes):
    """Return a copy of a scenario with other values for some dotted keys."""
    scenario = copy.deepcopy(scenario)
    for key, value in changes.items():
        *path, last = key.split(".")
        section = scenario
        for name in path:
            section = section.setdefault(name, copy.deepcopy(NEW_SECTIONS.get(name, {})))
        section[last] = copy.deepcopy(value)
    return scenario


def plain_scenarios(algorithm, problem, data, topology):
    """Yield scenarios of these parts, with the sections that private methods and asynchronous servers need."""
    if problem["kind"] in PROBLEMS and "data" in PROBLEMS[problem["kind"]]["properties"]:
        problem = {**problem, "data": data}
    plain = {"name": "s", "topology": topology, "problem": problem, "algorithm": algorithm}
    plain |= {"schedule": {"horizon": HORIZON}, "record": {"every": 2}}
    keys = ALGORITHMS[algorithm["kind"]]["properties"]
    limits = {key: 0.2 for key in keys if key.startswith("clip_")}
    private = {**plain, "algorithm": {**algorithm, **limits}}
    if limits:
        yield from ({**private, "privacy": PRIVACY | more} for more in ({}, {"relation": "zero_out"}, {"unit": "user"}))
    yield {**plain, "cluster": CLUSTER} if "concurrency" in keys else plain


def accepted_plain(is_accepted, algorithm, problem, data, graph):
    """Return a plain scenario of these parts that `is_accepted`, or None."""
    # Most parts do not fit together. The first graph of a class shows this, and `is_accepted` remembers its answer.
    classes = "server", "directed", "complete"
    typical = next(g for g in GRAPHS if all((name in str(g)) == (name in str(graph)) for name in classes))
    for topology in (typical, graph):
        plain = next(filter(is_accepted, plain_scenarios(algorithm, problem, data, topology)), None)
        if plain is None:
            break
    return plain


@st.composite
def drafts(draw, kind, is_accepted):
    """Draw a problem and a graph that `is_accepted` with an algorithm, and changes of their keys.

    Hypothesis always starts with the simplest example. That is None here, so that it costs no time.
    """
    seed = draw(st.integers(0, 99))
    if not seed:
        return None
    algorithm = draw(sections("algorithm", kind))
    assert algorithm, f"VALUES needs an entry for a key that {kind} requires"
    if seed % 4 == 0:  # Few methods accept these problems.
        problem, graph = WITH_NODE_TERMS[seed % 3], GRAPHS[2 * (seed % 16 // 4)]
        if plain := accepted_plain(is_accepted, algorithm, problem, DATA[2], graph):
            return Draft({**plain, "seed": seed}, draw(changes_of(plain)))
    # Networks have most features, so they are drawn more often.
    for name in draw(st.permutations([*sorted(PROBLEMS), *["module"] * 3, *["layers"] * 6])):
        problem = LAYERS if name == "layers" else draw(sections("problem", name))
        tables, graphs = draw(st.permutations(DATA)), draw(st.permutations(GRAPHS))
        for data, graph in product(tables, graphs) if problem else ():
            if plain := accepted_plain(is_accepted, algorithm, problem, data, graph):
                return Draft({**plain, "seed": seed}, draw(changes_of(plain)))
    # Some methods need personal layers, which are otherwise only a change.
    personal = LAYERS | {"arguments": {"norm": True}, "local": ["norm"]}
    if plain := accepted_plain(is_accepted, algorithm, personal, DATA[0], GRAPHS[1]):
        return Draft({**plain, "seed": seed}, draw(changes_of(plain)))
    raise AssertionError(f"{kind} accepts none of the problems. Add to SMALL what it needs")


@st.composite
def changes_of(draw, plain):
    """Draw some keys of the algorithm, of the problem, and of the other sections, with their values."""
    others = {"adversary": values(SCHEMA["properties"]["adversary"]), "problem.data.held_out": st.just(0.2)}
    for section in ("mixing", "rates", "start", "keep", "record", *plain.keys() & {"privacy"}):
        others |= keys_of(section)
    others |= {"schedule.node_rates": st.just({"lognormal": 0.5}), "schedule.unit": st.just(0.25)}
    budgets = {f"stop.{name}": st.just(bound) for name, bound in BUDGETS.items()}
    groups = (
        (keys_of("algorithm", plain["algorithm"]["kind"]), 5),
        (keys_of("problem", kind) if (kind := plain["problem"]["kind"]) in PROBLEMS else {}, 4),
        (others, 3),
        (keys_of("cluster"), 2),
        (budgets, 1),
    )
    changes = []
    # On a graph, nodes that add their own noise take another path, which a single key among many would rarely reach.
    if "privacy" in plain and plain["topology"]["kind"] != "server" and draw(st.booleans()):
        changes.append(("privacy.trust", "local"))
    for keys, most in groups:
        names = draw(st.permutations(sorted(keys)))[: draw(st.integers(0, most))]
        changes += [(name, draw(keys[name])) for name in names]
    together = draw(st.sampled_from([*[{}] * len(TOGETHER), *TOGETHER]))
    if plain["topology"]["kind"] != "server" and draw(st.booleans()):
        keys = keys_of("channel")
        changes += [(name, draw(keys[name])) for name in draw(st.permutations(sorted(keys)))[: draw(st.integers(1, 4))]]
    return [*changes, *together.items()]
