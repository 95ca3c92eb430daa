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
from fedsim.data.table import IGNORED, protects_intercept, select_records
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

    @property
    def scenario_key(self) -> str:
        """The key of the scenario that error messages name."""
        return "record.tests" if self.attack is None else "adversary.records"


# Custom problems load their records with their own code, which has no argument for the changes.
_CURRENT_CHANGES: ContextVar[Changes | None] = ContextVar("changes", default=None)


@contextmanager
def changing(changes: Changes | None) -> Iterator[None]:
    """Change the records of the problem that is built in this context.

    `changes` has an attack on training records (scenario key `adversary.records`), changed test sets (`record.tests`),
    or both. The code that loads the records finds them in a context variable.

    Raises:
        InputError: the problem has not distributed any records.
    """
    token = _CURRENT_CHANGES.set(changes)
    try:
        yield
    finally:
        _CURRENT_CHANGES.reset(token)
    if changes is not None and not changes.are_applied:
        raise InputError(
            f"{changes.scenario_key}: the problem does not get its records from fedsim. "
            "Use one with data, or remove this"
        )


def scenario_changes_records() -> bool:
    """Return whether `changing` asks for changes of the records."""
    return _CURRENT_CHANGES.get() is not None


def with_changes(data: Data, parts: Parts, seed: int) -> Data:
    """Return the data with the attack and the extra test sets that the enclosing `with changing(...)` asks for.

    `parts` are the training records of the nodes.
    """
    changes = _CURRENT_CHANGES.get()
    if changes is None:
        return data
    changes.are_applied = True  # The end of the `with` block checks that some problem has used the changes.
    if not isinstance(data.features, np.ndarray):
        raise InputError(
            f"{changes.scenario_key}: the inputs of {data.name!r} are no dense array in memory. Give them as one array"
        )

    # A backdoor attack adds a test set in which all records have the trigger.
    attack = changes.attack
    tests = dict(changes.tests)
    if attack is not None and attack.kind == "backdoor" and data.tests:
        tests.setdefault("backdoor", replace(attack, share=1.0))
    test_sets = {name: _changed_test_set(data, name, change, changes.base, seed) for name, change in tests.items()}
    if attack is None:
        return replace(data, further=test_sets)

    # The Byzantine nodes change their own records in a copy of the data.
    features = data.features.copy()
    labels = data.labels.copy()
    for node in changes.nodes:
        if data.holding and not data.holding.is_held[node]:
            continue
        indices = parts[node]
        rng = generator(seed, f"records of node {node}")
        node_data = select_records(data, indices)
        features[indices], labels[indices] = _change_random_share(
            data, node_data, attack, changes.base, rng, key="adversary.records", is_test_set=False
        )
    # `data.room` lists a buffer that contains the old features, which a problem may reuse. The new ones have none.
    return replace(data, features=features, labels=labels, room=[], further=test_sets)


def _changed_test_set(data: Data, name: str, change: RecordChange, base: Path, seed: int) -> Data:
    """Return a further test set, made by changing the test records of `data`. `name` is its name in the scenario."""
    key = f"record.tests.{name}"
    if not name.isalnum():
        raise InputError(f"{key}: use a name of letters and digits")
    if not data.tests:
        raise InputError(f"{key}: there are no test records to change. Set problem.data.held_out: 0.2")
    table, records = data.records_for("test", None)
    if not isinstance(table.features, np.ndarray):
        raise InputError(f"{key}: the test inputs are no dense array in memory. Give them as one array")

    if change.kind == "backdoor":
        if table.labels.ndim == 1:  # Records of the target class cannot show whether the trigger works.
            records = records[table.labels[records] != change.target]
        if not change.share:  # By default, every test record gets the trigger.
            change = replace(change, share=1.0)
    test_records = select_records(table, records)
    rng = generator(seed, f"test set {name}")
    features, labels = _change_random_share(data, test_records, change, base, rng, key=key, is_test_set=True)
    # The fields `columns`, `gaps` and `room` only fit the old records.
    return replace(test_records, features=features, labels=labels, columns={}, gaps=(), room=[])


def _change_random_share(
    data: Data, subset: Data, change: RecordChange, base: Path, rng: np.random.Generator, *, key: str, is_test_set: bool
) -> Records:
    """Return the features and labels of `subset`, after applying `change` to a random share of its records.

    Args:
        data: all data, which determine the classes and the default value of a backdoor's trigger.
        subset: the records of one node, or the test records.
        base: folder of the files of custom functions.
        key: the scenario key that error messages name.
        is_test_set: whether `subset` is a test set. A custom function that gets all of it may change its size.
    """
    default_share = 0.5 if change.kind == "backdoor" else 1.0
    share = change.share or default_share
    count = max(1, round(share * len(subset)))
    chosen = np.sort(rng.permutation(len(subset))[:count])
    inputs = np.s_[..., :-1] if protects_intercept(data) else np.s_[...]
    old_records = subset.features[chosen][inputs], subset.labels[chosen]

    if ":" in change.kind:  # a custom function, as in `file.py:function`
        function = registry.find(key, change.kind, base)
        is_whole_test_set = is_test_set and share == 1
        new_records = _apply_custom_change(data, old_records, function, rng, key, may_resize=is_whole_test_set)
        if is_whole_test_set:  # All records were replaced, so there are no unchanged ones to merge them with.
            changed, labels = new_records
            return (np.insert(changed, changed.shape[1], 1, axis=1) if protects_intercept(data) else changed), labels
    else:
        new_records = _apply_built_in_change(data, old_records, change, key)

    features = subset.features.copy()
    labels = subset.labels.copy()
    features[inputs][chosen], labels[chosen] = new_records
    return features, labels


def _apply_built_in_change(data: Data, records: Records, change: RecordChange, key: str) -> Records:
    """Return records with flipped labels, or with the trigger and the target class of a backdoor."""
    inputs, labels = records
    if data.task == "regression" or labels.ndim > 1:
        raise InputError(f"{key}: {change.kind} needs one class for each record. Use a function, as file.py:function")
    if change.kind == "flip_labels":
        return inputs, _flipped_labels(data, labels)

    last_class = len(data.classes) - 1
    if change.target > last_class:
        raise InputError(f"{key}.target: got {change.target}. Use a class from 0 to {last_class}")
    trigger_value = data.features.max() if change.value is None else change.value
    is_trigger = _trigger_mask(change, inputs.shape[1:], key)
    return np.where(is_trigger, trigger_value, inputs), np.full_like(labels, change.target)


def _flipped_labels(data: Data, labels: NDArray[Any]) -> NDArray[np.int64]:
    """Return the labels with the classes in reverse order: of C classes, c becomes C - 1 - c."""
    # The label that the loss ignores may have a class. It is not counted, and stays as it is.
    counted_classes = np.arange(len(data.classes))
    if data.label_values is not None:  # The data come from a frame, and class c stands for `label_values[c]`.
        counted_classes = counted_classes[data.label_values != IGNORED]
    elif data.has_ignored_class:  # It is the last class.
        counted_classes = counted_classes[:-1]
    new_class_by_old = np.arange(len(data.classes))
    new_class_by_old[counted_classes] = counted_classes[::-1]
    return new_class_by_old[labels]


def _trigger_mask(change: RecordChange, shape: tuple[int, ...], key: str) -> NDArray[np.bool_]:
    """Return which numbers of a record belong to the trigger."""
    mask = np.zeros(shape, bool)
    if change.features is None:
        # By default, the trigger is the lower right corner of an image, or the last features of a vector.
        n_corner_axes = min(2, len(shape))
        corner = [slice(-change.size, None)] * n_corner_axes
        mask[(..., *corner)] = True
        return mask
    if max(change.features) >= mask.size:
        raise InputError(f"{key}.features: got {max(change.features)}. Use numbers from 0 to {mask.size - 1}")
    mask.flat[change.features] = True
    return mask


def _apply_custom_change(
    data: Data, old: Records, function: Any, rng: np.random.Generator, key: str, may_resize: bool
) -> Records:
    """Call the user's `function(inputs, labels, rng)`, and return its inputs and labels in the old data types.

    They must have the old shapes, but with `may_resize`, the number of records may change. In a classification, each
    label must be a class of `data` or one of the old labels.
    """
    old_inputs, old_labels = old
    try:
        inputs, labels = map(np.asarray, function(old_inputs.copy(), old_labels.copy(), rng))
    except Exception as error:
        raise InputError(
            f"{key}: {type(error).__name__}: {error} ({own_line(error)}). The function gets inputs, labels and a "
            "random generator, and returns inputs and labels"
        ) from error

    count = len(np.atleast_1d(labels)) if may_resize else len(old_labels)
    expected_shapes = [(count, *array.shape[1:]) for array in old]
    if count == 0 or [inputs.shape, labels.shape] != expected_shapes:
        raise InputError(
            f"{key}: the function returns inputs {list(inputs.shape)} and labels {list(labels.shape)}. Return the "
            f"shapes that it gets, {list(old_inputs.shape)} and {list(old_labels.shape)}"
        )
    inputs = inputs.astype(old_inputs.dtype)
    labels = labels.astype(old_labels.dtype)

    known_classes = (*range(len(data.classes)), *np.unique(old_labels))
    if data.task != "regression" and not np.isin(labels, known_classes).all():
        raise InputError(f"{key}: the function returns unknown classes. Use 0 to {len(data.classes) - 1}")
    return inputs, labels
