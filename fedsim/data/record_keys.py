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
TOKENS = ("attention_mask", "token_type_ids")  # further outputs of a tokenizer, in addition to input_ids


class Accepted(NamedTuple):
    """The arguments of a network's `forward`: their names, and whether it takes any others (`**kwargs`)."""

    names: tuple[str, ...]
    is_open: bool = False


class Keys:
    """The keys of the inputs and of the label. The first record decides for all.

    Args:
        label: the key of the label, or None for a usual one.
        accepted: the arguments of the network.
        drop: keys that are no inputs.
        stored: the columns of the data before its transform. A key that the transform adds has priority as the input.

    Attributes:
        left_out: the other keys.
    """

    def __init__(
        self, label: str | None, accepted: Accepted | None, drop: Collection[str], stored: Collection[str] = ()
    ) -> None:
        self.label = label
        self._accepted = accepted
        self._drop = drop
        self._stored = stored
        self.left_out: tuple[str, ...] = ()
        self._label_key = ""  # the key of the label
        self._arguments: dict[str, str] = {}  # for the key of each input, the argument of the model that gets it

    def pair(self, item: Mapping[str, Any], which: str) -> tuple[Any, Any]:
        """Return the input, or the inputs by name, and the label of a record."""
        if not self._arguments:
            self._choose(item, which)
        lacking = [key for key in (*self._arguments, self._label_key) if key not in item]
        if lacking:
            raise InputError(f"{which}: a record has no key {lacking[0]!r}. Give all records the same keys")
        inputs = {argument: item[key] for key, argument in self._arguments.items()}
        if len(inputs) > 1:
            return inputs, item[self._label_key]
        (only_input,) = inputs.values()
        return only_input, item[self._label_key]

    def _choose(self, item: Mapping[str, Any], which: str) -> None:
        """Find the keys of the label and of the inputs, and the arguments of the model that get them."""
        label_keys = LABELS if self.label is None else (self.label,)
        label_key = next((key for key in label_keys if key in item), None)
        others = [key for key in item if key != label_key and key not in self._drop]
        names = self._accepted.names if self._accepted else ()
        candidates = self._candidates(item, others, names)
        if label_key is None or not candidates:
            raise InputError(
                f"{which}: records with the keys {', '.join(map(str, item))}; an input (one of {', '.join(INPUTS)}, or"
                " the only other one) and a label are needed: name it by label=, or use step"
            )
        input_key = candidates[0]
        further = self._further_inputs(item, others, input_key)
        # The first argument gets the input, whatever its name is.
        if names and input_key not in names and names[0] not in further:
            first_argument = names[0]
        else:
            first_argument = input_key
        self._label_key = label_key
        self._arguments = {input_key: first_argument, **{key: key for key in further}}
        self.left_out = tuple(key for key in others if key not in self._arguments)

    def _further_inputs(self, item: Mapping[str, Any], others: list[str], input_key: str) -> list[str]:
        """Return the keys that the network gets in addition to its main input, `input_key`."""
        names, is_open = self._accepted or ((), False)
        takes_tokens = input_key == "input_ids" and (is_open or not names)
        wanted = {*names, *(TOKENS if takes_tokens else ())}
        if is_open:  # The model has `**kwargs`, and gets every array.
            wanted.update(key for key in others if _is_array(item[key]))
        in_order = dict.fromkeys((*TOKENS, *others))
        return [key for key in in_order if key in others and key != input_key and key in wanted]

    def _candidates(self, item: Mapping[str, Any], others: list[str], names: tuple[str, ...]) -> list[str]:
        """Return the keys that could be the main input, the most likely one first."""
        candidates = [key for key in (*names[:1], *INPUTS, *names) if key in others]
        # Texts come last, because a tokenized data set often still has them. Among the other keys, the model's first
        # argument comes first, and keys that a transform has added come before stored ones.
        candidates.sort(key=lambda key: (isinstance(item[key], str), key not in names[:1], key in self._stored))
        if not candidates and len(others) == 1:
            candidates = others
        return candidates

    def notes(self) -> list[str]:
        """Return a note if another key could have been the input."""
        # `_stored` has the columns before a transform, so other keys were added by it and are likely inputs.
        added = [key for key in self.left_out if self._stored and key not in self._stored]
        rivals = [key for key in self.left_out if key in (*INPUTS, *added) and key != "text"]
        if not rivals:
            return []
        return [f"the model gets {', '.join(self._arguments)}, but not {', '.join(rivals)}. To choose, use step"]


def _is_array(value: Any) -> bool:
    """Return whether a value is a tensor with at least one axis, or a list of numbers."""
    while isinstance(value, list | tuple) and len(value):
        value = value[0]
        if isinstance(value, Real):
            return True
    return isinstance(value, torch.Tensor | np.ndarray) and value.ndim > 0
