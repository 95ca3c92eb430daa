"""The entries of `optimizer.state`, in which torch's optimisers have their moments.

A method keeps its moments itself. The entries only exist to notice a script that tries to read or reset them.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, MutableMapping, Sequence
from typing import Any

import torch

from fedsim.errors import FedsimWarning, InputError
from fedsim.training.model import START_AGAIN

KEYS_OF_TORCH = ("momentum_buffer", "exp_avg", "exp_avg_sq")
_MARK = "fedsim"


class _Entry(dict[str, Any]):
    """The entry of a parameter, which tells a script why it lacks the moments."""

    def __missing__(self, key: str) -> Any:
        raise KeyError(_lacks(key) if key in (*KEYS_OF_TORCH, "step") else key)

    def __contains__(self, key: object) -> bool:
        if key in KEYS_OF_TORCH:
            warnings.warn(_lacks(key), FedsimWarning, stacklevel=2)
        return super().__contains__(key)

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default


def _lacks(key: object) -> str:
    return f"optimizer.state: it has no {key}, since the method keeps its moments itself. To reset them: {START_AGAIN}"


def mark(state: MutableMapping[Any, Any], parameters: Sequence[torch.Tensor]) -> None:
    """Give each parameter an entry with a tensor, which a script that resets all moments removes or sets to 0."""
    one = torch.ones((), device="cpu")
    for parameter in parameters:
        state[parameter] = _Entry(state.get(parameter, ()), **{_MARK: one})


def with_plain_marks(saved: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return saved entries with truth values as marks. torch would convert a tensor to the model's type, and warn."""
    return {key: {**entry, _MARK: bool(entry[_MARK])} if _MARK in entry else entry for key, entry in saved.items()}


def renew_marks(state: MutableMapping[Any, Any]) -> None:
    """Mark a loaded state again, since torch has made plain dictionaries of its entries."""
    mark(state, [parameter for parameter, entry in state.items() if entry.get(_MARK)])


def refuse_edits(state: MutableMapping[Any, Any], parameters: Sequence[torch.Tensor], is_marked: bool) -> None:
    """Raise an InputError if the script has assigned moments, or has cleared the result of `mark`."""
    entries = [state.get(parameter, {}) for parameter in parameters]
    if any(key in KEYS_OF_TORCH for entry in entries for key in entry):
        raise InputError(f"optimizer.state: it was given moments, but the method keeps them itself. {START_AGAIN}")
    if is_marked and not all(entry.get(_MARK) for entry in entries):
        raise InputError(f"optimizer.state: it was cleared, but the method keeps its moments itself. {START_AGAIN}")
