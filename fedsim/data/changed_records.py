"""Changed records: those of Byzantine nodes, and further test sets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.api.byzantine import RecordChange
from fedsim.components import registry
from fedsim.data.draws import generator
from fedsim.data.record_lists import Parts
from fedsim.data.records import Data
from fedsim.data.table import IGNORED, part
from fedsim.errors import InputError, own_line

Records = tuple[NDArray[Any], NDArray[Any]]  # inputs and labels


@dataclass
class Changes:
    """The changes that a scenario asks for.

    Attributes:
        attack: change of the training records of `nodes`.
        tests: for the name of each further test set, the change that makes it from the test records.
        base: folder of the files of custom functions.
        are_applied: whether a problem has loaded its records with these changes.
    """

    attack: RecordChange | None
    nodes: tuple[int, ...]
    tests: Mapping[str, RecordChange]
    base: Path
    are_applied: bool = field(default=False, repr=False)


# Custom problems load their records with their own code, which has no argument for the changes.
_ASKED: ContextVar[Changes | None] = ContextVar("changes", default=None)


@contextmanager
def changing(changes: Changes | None) -> Iterator[None]:
    """Change the records of the problem that is built in this context.

    Raises:
        InputError: the problem has not distributed any records.
    """
    token = _ASKED.set(changes)
    try:
        yield
    finally:
        _ASKED.reset(token)
    if changes is not None and not changes.are_applied:
        key = "record.tests" if changes.attack is None else "adversary.records"
        raise InputError(f"{key}: the problem does not get its records from fedsim. Use one with data, or remove this")


def has_changes() -> bool:
    """Return whether `changing` asks for changes of the records."""
    return _ASKED.get() is not None


def with_changes(data: Data, parts: Parts, seed: int) -> Data:
    """Return the data with the changes that `changing` asks for. `parts` are the training records of the nodes."""
    changes = _ASKED.get()
    if changes is None:
        return data
    changes.are_applied = True
    if not isinstance(data.features, np.ndarray):
        key = "record.tests" if changes.attack is None else "adversary.records"
        raise InputError(f"{key}: the inputs of {data.name!r} are no dense array in memory. Give them as one array")
    tests = dict(changes.tests)
    if changes.attack is not None and changes.attack.kind == "backdoor" and data.tests:
        tests.setdefault("backdoor", replace(changes.attack, share=1.0))
    further = {name: _test_set(data, name, change, changes.base, seed) for name, change in tests.items()}
    if changes.attack is None:
        return replace(data, further=further)
    features = data.features.copy()
    labels = data.labels.copy()
    for node in changes.nodes:
        records = parts[node]
        rng = generator(seed, f"records of node {node}")
        node_data = part(data, records)
        features[records], labels[records] = _changed(data, node_data, changes.attack, changes.base, rng, test_key=None)
    return replace(data, features=features, labels=labels, room=[], further=further)


def _test_set(data: Data, name: str, change: RecordChange, base: Path, seed: int) -> Data:
    """Return the changed test records. A backdoor leaves out those that have its target already."""
    key = f"record.tests.{name}"
    if not name.isalnum():
        raise InputError(f"{key}: use a name of letters and digits")
    if not data.tests:
        raise InputError(f"{key}: there are no test records to change. Set problem.data.held_out: 0.2")
    table, places = data.records_for("test", None)
    if not isinstance(table.features, np.ndarray):
        raise InputError(f"{key}: the test inputs are no dense array in memory. Give them as one array")
    if change.kind == "backdoor":
        places = places[table.labels[places] != change.target] if table.labels.ndim == 1 else places
        change = change if change.share else replace(change, share=1.0)
    table = part(table, places)
    features, labels = _changed(data, table, change, base, generator(seed, f"test set {name}"), key)
    return replace(table, features=features, labels=labels, columns={}, gaps=(), room=[])


def _changed(
    data: Data, some: Data, change: RecordChange, base: Path, rng: np.random.Generator, test_key: str | None
) -> Records:
    """Return the features and labels of `some`, a part of `data`, after changing a random share of its records.

    `test_key` is the scenario key of a test set, or None for an attack. Only a test set can get another size.
    """
    key = test_key or "adversary.records"
    share = change.share or (0.5 if change.kind == "backdoor" else 1.0)
    count = max(1, round(share * len(some)))
    chosen = np.sort(rng.permutation(len(some))[:count])
    inputs = some.features[chosen]
    labels = some.labels[chosen]
    if ":" in change.kind:
        may_resize = test_key is not None and share == 1
        new_records = _by_function(registry.find(key, change.kind, base), (inputs, labels), rng, key, may_resize)
        known_classes = (*range(len(data.classes)), *np.unique(labels))
        if data.task != "regression" and not np.isin(new_records[1], known_classes).all():
            raise InputError(f"{key}: the function returns unknown classes. Use 0 to {len(data.classes) - 1}")
        if may_resize:
            return new_records
    elif data.task == "regression" or labels.ndim > 1:
        raise InputError(f"{key}: {change.kind} needs one class for each record. Use a function, as file.py:function")
    elif change.kind == "flip_labels":
        new_records = inputs, np.where(labels == IGNORED, labels, len(data.classes) - 1 - labels)
    elif change.target >= len(data.classes):
        raise InputError(f"{key}.target: got {change.target}. Use a class from 0 to {len(data.classes) - 1}")
    else:
        # The remaining kind is a backdoor: the records get the trigger and the target class.
        value = data.features.max() if change.value is None else change.value
        with_trigger = np.where(_trigger(change, inputs.shape[1:], key), value, inputs)
        new_records = with_trigger, np.full_like(labels, change.target)
    features = some.features.copy()
    labels = some.labels.copy()
    features[chosen], labels[chosen] = new_records
    return features, labels


def _trigger(change: RecordChange, shape: tuple[int, ...], key: str) -> NDArray[np.bool_]:
    """Return which numbers of a record belong to the trigger."""
    mask = np.zeros(shape, bool)
    if change.features is None:
        # By default, the trigger is the last `size` entries of the last two axes, which is a corner of an image.
        corner = [slice(-change.size, None)] * min(2, len(shape))
        mask[(..., *corner)] = True
    elif max(change.features) < mask.size:
        mask.flat[change.features] = True
    else:
        raise InputError(f"{key}.features: got {max(change.features)}. Use numbers from 0 to {mask.size - 1}")
    return mask


def _by_function(function: Any, old: Records, rng: np.random.Generator, key: str, may_resize: bool) -> Records:
    """Return the records that a custom function makes, with the types of the old ones."""
    try:
        inputs, labels = (np.asarray(v) for v in function(old[0].copy(), old[1].copy(), rng))
    except Exception as error:
        raise InputError(
            f"{key}: {type(error).__name__}: {error} ({own_line(error)}). The function gets inputs, labels and a "
            "random generator, and returns inputs and labels"
        ) from error
    count = len(np.atleast_1d(labels)) if may_resize else len(old[1])
    shapes = [(count, *v.shape[1:]) for v in old]
    if not count or [inputs.shape, labels.shape] != shapes:
        raise InputError(
            f"{key}: the function returns inputs {list(inputs.shape)} and labels {list(labels.shape)}. Return the "
            f"shapes that it gets, {list(old[0].shape)} and {list(old[1].shape)}"
        )
    return inputs.astype(old[0].dtype), labels.astype(old[1].dtype)
