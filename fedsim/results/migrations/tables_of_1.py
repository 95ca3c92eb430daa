"""The defaults of a table in version 0.15.0, which depended on all variants of its study."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fedsim.results.migrations.methods_of_1 import Method

Sections = Mapping[str, Any]
_LINEAR_MODELS = ("least_squares", "ridge", "logistic", "nonconvex_logistic", "multinomial", "linear")
_UNWEIGHTED_METHODS = ("median_sgd", "clipped_gossip", "fltrust", "sign_sgd", "fedzo_gossip", "fzoos_gossip")


def table_defaults(problem: Any, variants: Sequence[Sections], base: Path) -> dict[str, Any]:
    """Return the values of the dotted keys that a `problem` section leaves open."""
    data = _keys_of_table(problem)
    if data is None:
        return {}
    kind = problem.get("kind")
    is_linear = kind in _LINEAR_MODELS
    if not is_linear and (kind != "module" or problem.get("model", "mlp") not in ("mlp", "softmax")):
        return {}

    is_private = any(value is not None for one in variants for value in _values(one, "privacy"))
    has_start = any("given" in _values(one, "start.kind") for one in variants)
    has_constant = any(_value(one, key) is not None for one in variants for key in ("problem.L", "problem.mu"))
    keeps_columns = has_start or has_constant
    term = _value(problem, "composite.kind") or problem.get("composite") or "none"
    has_intercept = is_linear and data.get("bias", not keeps_columns)
    may_use_statistics = data.get("bias", True) and not (keeps_columns or is_private)
    is_scaled = may_use_statistics and term not in ("box", "ball")

    defaults: dict[str, Any] = {"data.normalise": "columns" if is_scaled else "none"}
    if is_scaled and "file" in data and data.get("normalise", "columns") == "columns":
        defaults["data.constant"] = "drop"
    if is_linear:
        pools_records = not (is_private or any(_keeps_its_weights(one, base) for one in variants))
        has_samples = pools_records or all(_weighs_samples(one, base) for one in variants)
        defaults |= {"data.bias": has_intercept, "weights": "samples" if has_samples else "uniform"}
    if has_intercept and kind != "least_squares":
        defaults["penalise_bias"] = False
    if kind in ("least_squares", "linear") and not problem.get("l2") and term == "none":
        defaults["data.drop_redundant"] = bool(may_use_statistics)
    written = {*problem, *(f"data.{key}" for key in data)}
    return {key: value for key, value in defaults.items() if key not in written}


def _keys_of_table(problem: Any) -> Sections | None:
    data = _value(problem, "data")
    if isinstance(data, Mapping):
        is_array = ".npy" in Path(str(data.get("file")).lower().strip("[]'")).suffixes
        return data if data.get("kind") in ("csv", "parquet") and not is_array else None
    if len(getattr(data, "value", ())) not in (2, 3):
        return None
    features, _, *keys = data.value
    is_frame = hasattr(features, "columns") and "Sparse" not in repr([*getattr(features, "dtypes", ())])
    return dict(*keys) if is_frame and all(isinstance(one, Mapping) for one in keys) else None


def _keeps_its_weights(sections: Sections, base: Path) -> bool:
    section = sections.get("algorithm")
    method = Method.of(section, base)
    rule = _value(section, "robust") or getattr(getattr(section, "value", None), "robust", None)
    return bool(rule) or method.kind in _UNWEIGHTED_METHODS or method.is_private


def _weighs_samples(sections: Sections, base: Path) -> bool:
    section = sections.get("algorithm")
    return not _value(section, "robust") and Method.of(section, base).weighs_samples


def _values(sections: Sections, key: str) -> Iterator[Any]:
    """Yield the values of a dotted key in all cells of a variant. An axis inside the key stands for one value."""
    axes = {str(name): axis for name, axis in (sections.get("sweep") or {}).items()}
    outer = next((name for name in axes if f"{key}.".startswith(f"{name}.")), None)
    if outer is None:
        yield next((axis for name, axis in axes.items() if name.startswith(f"{key}.")), _value(sections, key))
    else:
        yield from (_value({"axis": value}, f"axis{key.removeprefix(outer)}") for value in axes[outer])


def _value(sections: Any, key: str) -> Any:
    for name in key.split("."):
        sections = sections.get(name) if isinstance(sections, Mapping) else None
    return sections
