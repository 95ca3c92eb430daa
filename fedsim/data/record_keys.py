"""Finds the inputs and the label of records that are dictionaries."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from numbers import Real
from typing import Any, NamedTuple

import numpy as np
import torch

from fedsim.data.batches import LABELS
from fedsim.errors import InputError

INPUTS = ("image", "img", "x", "input", "inputs", "input_ids", "pixel_values", "text")
TOKENIZER_EXTRA_KEYS = ("attention_mask", "token_type_ids")  # further outputs of a tokenizer, in addition to input_ids


class Accepted(NamedTuple):
    """The arguments of a network's `forward`: their names, and whether it takes any others (`**kwargs`)."""

    names: tuple[str, ...]
    has_kwargs_parameter: bool = False


class Keys:
    """The keys of the inputs and of the label. The first record decides for all.

    Args:
        label: the key of the label, or None for a usual one.
        accepted: the arguments of the network.
        drop: keys that are no inputs.
        columns_before_transform: the stored columns. A key that a transform adds to them has priority as the input.

    Attributes:
        left_out: the other keys.
    """

    def __init__(
        self,
        label: str | None,
        accepted: Accepted | None,
        drop: Collection[str],
        columns_before_transform: Collection[str] = (),
    ) -> None:
        """Store the hints for finding the inputs and the label in records that are dictionaries."""
        self.label = label
        self._accepted = accepted
        self._drop = drop
        self._columns_before_transform = columns_before_transform
        self.left_out: tuple[str, ...] = ()  # the keys that were neither dropped nor chosen
        self._label_key = ""
        self._argument_by_key: dict[str, str] = {}

    def pair(self, record: Mapping[str, Any], split_name: str) -> tuple[Any, Any]:
        """Return the input, or the inputs by name, and the label of a record. The first call chooses their keys."""
        if not self._argument_by_key:
            self._choose_keys(record, split_name)
        lacking = [key for key in (*self._argument_by_key, self._label_key) if key not in record]
        if lacking:
            raise InputError(f"{split_name}: a record has no key {lacking[0]!r}. Give all records the same keys")
        inputs = {argument: record[key] for key, argument in self._argument_by_key.items()}
        if len(inputs) > 1:
            return inputs, record[self._label_key]
        (only_input,) = inputs.values()
        return only_input, record[self._label_key]

    def _choose_keys(self, record: Mapping[str, Any], split_name: str) -> None:
        """Store the keys of a record's label and inputs, and the model's argument for each input."""
        label_key = self._find_label_key(record)
        usable_keys = [key for key in record if key != label_key and key not in self._drop]
        argument_names = self._accepted.names if self._accepted else ()
        input_candidates = self._main_input_candidates(record, usable_keys, argument_names)
        if label_key is None or not input_candidates:
            raise InputError(
                f"{split_name}: records with the keys {', '.join(map(str, record))}; an input (one of"
                f" {', '.join(INPUTS)}, or the only other one) and a label are needed: name it by label=, or use step"
            )
        input_key = input_candidates[0]
        further_inputs = self._further_inputs(record, usable_keys, input_key)
        main_argument = _argument_for(input_key, argument_names, taken=further_inputs)
        self._label_key = label_key
        self._argument_by_key = {input_key: main_argument, **{key: key for key in further_inputs}}
        self.left_out = tuple(key for key in usable_keys if key not in self._argument_by_key)

    def _find_label_key(self, record: Mapping[str, Any]) -> str | None:
        """Return the key of a record's label: the one that the user has named, or else a usual one. None: missing."""
        label_keys = LABELS if self.label is None else (self.label,)
        return next((key for key in label_keys if key in record), None)

    def _further_inputs(self, record: Mapping[str, Any], usable_keys: list[str], input_key: str) -> list[str]:
        """Return the usable keys that the network gets besides its main input, `input_key`. Tokenizer keys come first.

        The network gets:

        - the keys that its `forward` names as arguments;
        - a tokenizer's other outputs, if the input is `input_ids` and `forward` may take any name;
        - all arrays, if `forward` has `**kwargs`.
        """
        argument_names = self._accepted.names if self._accepted else ()
        has_kwargs = self._accepted is not None and self._accepted.has_kwargs_parameter
        may_take_any_name = has_kwargs or not argument_names

        wanted = set(argument_names)
        if input_key == "input_ids" and may_take_any_name:
            wanted.update(TOKENIZER_EXTRA_KEYS)
        if has_kwargs:
            wanted.update(key for key in usable_keys if _is_array(record[key]))

        chosen = [key for key in usable_keys if key in wanted and key != input_key]
        tokenizer_keys = [key for key in TOKENIZER_EXTRA_KEYS if key in chosen]
        return tokenizer_keys + [key for key in chosen if key not in TOKENIZER_EXTRA_KEYS]

    def _main_input_candidates(
        self, record: Mapping[str, Any], usable_keys: list[str], argument_names: tuple[str, ...]
    ) -> list[str]:
        """Return the keys that could be the main input, the most likely one first. A key may occur twice.

        A candidate is named like an argument of the model, or like one of the usual `INPUTS`. If no name fits but only
        one key is usable, that key is the candidate.
        """
        first_argument = argument_names[:1]  # a tuple, which is empty if the model names no arguments

        def drawbacks(key: str) -> tuple[bool, bool, bool]:
            """Return the signs that a key is not the model's main input, the gravest first, for sorting."""
            is_text = isinstance(record[key], str)  # A tokenized data set often still has its texts.
            is_not_first_argument = key not in first_argument
            # A key that the data set's transform has added is more likely the input than a stored column.
            predates_transform = key in self._columns_before_transform
            return is_text, is_not_first_argument, predates_transform

        candidates = [key for key in (*first_argument, *INPUTS, *argument_names) if key in usable_keys]
        candidates.sort(key=drawbacks)  # False sorts before True, and ties keep their order.
        if not candidates and len(usable_keys) == 1:
            candidates = usable_keys
        return candidates

    def notes(self) -> list[str]:
        """Return a note if the records have an unused field that looks like an input, such as `image`."""
        unused_inputs = [key for key in self.left_out if self._looks_like_input(key)]
        if not unused_inputs:
            return []
        used_inputs = ", ".join(self._argument_by_key)
        return [f"the model gets {used_inputs}, but not {', '.join(unused_inputs)}. To choose, use step"]

    def _looks_like_input(self, key: str) -> bool:
        """Return whether a key has a usual name of inputs, or was added by the data set's transform."""
        if key == "text":  # Tokenized data often still have their text.
            return False
        has_transform = bool(self._columns_before_transform)
        return key in INPUTS or (has_transform and key not in self._columns_before_transform)


def _argument_for(input_key: str, argument_names: tuple[str, ...], taken: Collection[str]) -> str:
    """Return the name under which the model gets its main input. `taken` has the names of its further inputs.

    This is the input's own key, unless the model has no argument of that name and its first argument is still free.
    """
    if not argument_names or input_key in argument_names:
        return input_key
    first_argument = argument_names[0]
    return input_key if first_argument in taken else first_argument


def _is_array(value: Any) -> bool:
    """Return whether a value is a tensor or array with at least one axis, or a list of numbers or of such arrays.

    Lists may be nested, and only their first element is inspected. An empty list is no array.
    """
    if isinstance(value, list | tuple) and len(value):
        first = value[0]
        return isinstance(first, Real) or _is_array(first)
    return isinstance(value, torch.Tensor | np.ndarray) and value.ndim > 0
