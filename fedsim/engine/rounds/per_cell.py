"""One algorithm that represents several cells of a sweep, whose parameters differ only in some numbers.

Such a parameter is no tensor, because torch rounds `3 / eta` or `eta ** 2` differently from Python. It only supports
the operations that give every cell exactly its own result. All others raise a TypeError.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from dataclasses import is_dataclass
from functools import cached_property, partialmethod
from typing import Any

import torch

from fedsim.api.frozen import field_values, with_fields
from fedsim.components.registry import comes_with_fedsim


class PerCell:
    """A number with a separate value for each cell. In a tensor, each of `n` nodes has one row for every cell."""

    def __init__(self, values: Sequence[float], n: int) -> None:
        self.values = values
        self._n_nodes = n

    @cached_property
    def _column(self) -> torch.Tensor:
        """The value for each row, `[nodes * cells, 1]`. For two cells with the values a and b, it is a, b, a, b, ..."""
        return torch.tensor(self.values, dtype=torch.float64).repeat(self._n_nodes)[:, None]

    def _combined(self, operation: Callable[[Any, Any], Any], is_self_left: bool, other: Any) -> Any:
        """Apply a binary operator to each cell's value and `other`. A cell is one run of a sweep.

        Numbers are combined in Python, exactly as in a single run. Unsupported operands give `NotImplemented`.
        """
        if isinstance(other, torch.Tensor):
            return self._combined_with_tensor(operation, is_self_left, other)
        if not isinstance(other, PerCell | int | float):
            return NotImplemented
        others = other.values if isinstance(other, PerCell) else [other] * len(self.values)
        left, right = (self.values, others) if is_self_left else (others, self.values)
        return PerCell(list(map(operation, left, right)), self._n_nodes)

    def _combined_with_tensor(
        self, operation: Callable[[Any, Any], Any], is_self_left: bool, rows: torch.Tensor
    ) -> Any:
        """Apply a binary operator to each row of a tensor and the value for that row's cell (one run of a sweep).

        Each run must get the same bits as with a plain Python number. Where torch would round a tensor operand
        differently, the result is `NotImplemented`.
        """
        # torch computes `number / tensor` as `number * (1 / tensor)`, and has shortcuts for powers with a number.
        divides_by_tensor = operation is operator.truediv and is_self_left
        if divides_by_tensor or operation is operator.pow:
            return NotImplemented
        # `_column [nodes * runs, 1]` has the number for each row, so the tensor must be `[nodes * runs, dim]`.
        has_matching_rows = rows.ndim == 2 and len(rows) == len(self._column)
        # `_column` is float64. It would widen a tensor of another type, which a plain number does not do.
        if rows.dtype is not torch.float64 or not has_matching_rows:
            return NotImplemented
        return operation(self._column, rows) if is_self_left else operation(rows, self._column)

    __add__ = partialmethod(_combined, operator.add, True)
    __radd__ = partialmethod(_combined, operator.add, False)
    __sub__ = partialmethod(_combined, operator.sub, True)
    __rsub__ = partialmethod(_combined, operator.sub, False)
    __mul__ = partialmethod(_combined, operator.mul, True)
    __rmul__ = partialmethod(_combined, operator.mul, False)
    __truediv__ = partialmethod(_combined, operator.truediv, True)
    __rtruediv__ = partialmethod(_combined, operator.truediv, False)
    __pow__ = partialmethod(_combined, operator.pow, True)

    def __neg__(self) -> PerCell:
        return PerCell([-value for value in self.values], self._n_nodes)

    def __bool__(self) -> bool:
        """Return the truth value that all cells have. Raise TypeError if they disagree."""
        if any(self.values) != all(self.values):
            raise TypeError("the cells would take different branches")
        return all(self.values)

    def __eq__(self, other: object) -> Any:
        """Return whether the cells' values equal a constant. Raise TypeError if only some of them do.

        Python's default would compare identities, and silently return False.
        """
        if not isinstance(other, int | float | str):
            raise TypeError("the cells can only be compared with a constant")
        return bool(PerCell([value == other for value in self.values], self._n_nodes))

    __hash__ = None  # pyright: ignore[reportAssignmentType]


def is_built_in(value: Any) -> bool:
    """Return whether an algorithm and its parameters have no code of a user, which must never get a `PerCell`."""
    if is_dataclass(value):
        return comes_with_fedsim(value) and all(map(is_built_in, field_values(value).values()))
    return not callable(value)


def merged(values: Sequence[Any], n: int) -> Any:
    """Merge the algorithms of several runs of a sweep (cells), with `n` nodes each, into one algorithm.

    `values` has one object for each run: at first its algorithm, and in recursive calls one field of a dataclass.
    Floats that differ become a `PerCell`. All other values, including integers, must be equal.

    Raises:
        TypeError: the values differ in more than floats, or contain an object that a run could change.
    """
    first = values[0]
    if len(set(map(type, values))) > 1:
        raise TypeError("the cells have parameters of different types")
    if is_dataclass(first) and not isinstance(first, type):
        return _merged_dataclass(values, n)
    # For a mutable object, such as a list, `set` raises a TypeError. This is intended, since runs must not share one.
    are_different = len(set(values)) > 1
    if not are_different:
        return first
    if not isinstance(first, float):
        raise TypeError("the cells differ in more than numbers")
    return PerCell(values, n)


def _merged_dataclass(object_by_run: Sequence[Any], n_nodes: int) -> Any:
    """Merge one dataclass object of each run into a single object, field by field.

    A float that differs between the runs becomes a `PerCell`, which repeats its values for each of the `n_nodes` nodes.
    """
    first = object_by_run[0]
    # An algorithm keeps its schedules (functions of the round) in `_changing`. They need no merging, because their
    # values for the current round are already in ordinary fields, such as the step size.
    names = vars(first).keys() - {"_changing"}
    merged_fields = {}
    for name in names:
        value_by_run = [vars(object_of_run)[name] for object_of_run in object_by_run]
        merged_fields[name] = merged(value_by_run, n_nodes)
    return with_fields(first, **merged_fields)
