"""Stand-ins for tensors, which write their arithmetic on a tape instead of computing it.

A stand-in has no values. Whatever needs them, or is not one IEEE operation for each number, raises `NeedsValues`. Only
built-in methods get stand-ins, since a user's code might ask for their type, or have side effects.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.engine.rounds.interpreter import ADD, COPY, DIVIDE, MULTIPLY, REPEAT, SUBTRACT, WITH_NUMBER

_NUMBERS = frozenset([float, int, np.float64])


class NeedsValues(BaseException):
    """A round cannot be recorded. No `except Exception` takes this for an error, and continues in another way."""


class Tape:
    """The operations of some rounds of n nodes; see `interpreter.py`. Every result gets a new place in the memory.

    Attributes:
        size: the numbers of all places so far.
        given: arrays that are put at their places before the first operation.
    """

    def __init__(self, n: int) -> None:
        self.n = n
        self.size = 0
        self.operations: list[int] = []
        self.numbers: list[float] = []
        self.given: list[tuple[int, NDArray]] = []

    def rows_of(self, value: Any) -> StandIn:
        """Return the stand-in of a value that has one row for each node, or one for all, such as random numbers."""
        if type(value) is StandIn:
            return value
        if not isinstance(value, torch.Tensor) or value.dtype is not torch.float64 or value.ndim > 2:
            raise NeedsValues
        array = value.numpy()
        return self.stored(array if array.ndim == 2 else array.reshape(1, -1))

    def stored(self, array: NDArray) -> StandIn:
        """Return the stand-in of a copy of an array with 1 or n rows."""
        rows = StandIn(self, array.shape[1])
        if len(array) != self.n:
            array = np.broadcast_to(array, rows.shape)
        self.given.append((rows.place, array.flatten()))
        return rows

    def joined(self, parts: Sequence[Any]) -> StandIn:
        """Return `torch.cat(parts, dim=1)`."""
        parts = [self.rows_of(part) for part in parts]
        whole = StandIn(self, sum(part.width for part in parts))
        column = 0
        for part in parts:
            self.operations += COPY, whole.place + column, part.place, whole.width, part.width, part.width
            column += part.width
        return whole


def _operator(code: int, is_reflected: bool = False) -> Callable[[StandIn, Any], StandIn]:
    """Return the method of a binary operator. If it `is_reflected`, the stand-in is the second operand."""

    def operator(self: StandIn, other: Any) -> StandIn:
        tape = self.tape
        if type(other) in _NUMBERS:
            if is_reflected:  # torch computes `number / tensor` in two steps.
                raise NeedsValues
            result = StandIn(tape, self.width)
            tape.operations += code + WITH_NUMBER, result.place, self.place, len(tape.numbers), 0, self.width
            tape.numbers.append(other)
            return result
        if type(other) is not StandIn:
            other = tape.rows_of(other)
        if other.width != self.width:
            self, other = self.widened(other.width), other.widened(self.width)
        result = StandIn(tape, self.width)
        first, second = (other, self) if is_reflected else (self, other)
        tape.operations += code, result.place, first.place, second.place, 0, self.width
        return result

    return operator


def _refuse(*_: Any) -> NoReturn:
    raise NeedsValues


class StandIn:
    """Stands for a float64 tensor `[n, width]` on the CPU.

    Attributes:
        place: where its numbers will be in the memory of the tape.
        has_view: whether the tensor would share its memory with another one.
    """

    __slots__ = ("has_view", "place", "tape", "width")
    __array_ufunc__ = None  # A NumPy number then leaves its operators to this class.
    dtype = torch.float64
    device = torch.device("cpu")
    ndim = 2
    requires_grad = False

    def __init__(self, tape: Tape, width: int) -> None:
        self.tape = tape
        self.width = width
        self.has_view = False
        self.place = tape.size
        tape.size += tape.n * width

    __add__ = __radd__ = _operator(ADD)
    __mul__ = __rmul__ = _operator(MULTIPLY)
    __sub__ = _operator(SUBTRACT)
    __rsub__ = _operator(SUBTRACT, is_reflected=True)
    __truediv__ = _operator(DIVIDE)
    __rtruediv__ = _operator(DIVIDE, is_reflected=True)
    # Python would silently replace `a += b` by `a = a + b`, and `==` by `is`. It would take every stand-in for true.
    __iadd__ = __isub__ = __imul__ = __itruediv__ = __eq__ = __ne__ = __bool__ = __array__ = _refuse

    def __neg__(self) -> StandIn:
        return self * -1.0

    def __len__(self) -> int:
        return self.tape.n

    @property
    def shape(self) -> tuple[int, int]:
        return self.tape.n, self.width

    def numel(self) -> int:
        return self.tape.n * self.width

    def contiguous(self) -> StandIn:
        return self

    def clone(self) -> StandIn:
        return self.tape.joined([self])

    def widened(self, width: int) -> StandIn:
        """Return the stand-in after broadcasting with one of this width."""
        if width in (1, self.width):
            return self
        if self.width != 1:
            raise NeedsValues
        wide = StandIn(self.tape, width)
        self.tape.operations += REPEAT, wide.place, self.place, width, 1, width
        return wide

    def split(self, width: Any, dim: int = 0) -> tuple[StandIn, ...]:
        if dim != 1 or type(width) is not int or self.width % width:
            raise NeedsValues
        parts = tuple(StandIn(self.tape, width) for _ in range(self.width // width))
        for number, part in enumerate(parts):
            self.tape.operations += COPY, part.place, self.place + number * width, width, self.width, width
            self.has_view = part.has_view = True
        return parts

    def tensor_split(self, count: Any, dim: int = 0) -> tuple[StandIn, ...]:
        if type(count) is not int or self.width % count:
            raise NeedsValues
        return self.split(self.width // count, dim)

    @classmethod
    def __torch_function__(
        cls, function: Any, _types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Record a function of torch, or a method of a real tensor, that has a stand-in among its arguments."""
        options = kwargs or {}
        if function in _OPERATORS and len(args) == 2 and options.keys() <= {"out"}:
            first, second = args
            result = _OPERATORS[function](first if type(first) is cls else second.tape.rows_of(first), second)
            if not options:
                return result
            out = options["out"]
            if type(out) is cls and out.width == result.width and not out.has_view:
                out.place = result.place  # All names of this tensor now have the new values.
                return out
        elif function is torch.cat and options == {"dim": 1}:
            tape = next(part.tape for part in args[0] if type(part) is cls)
            if all(part.shape[:-1] == (tape.n,) for part in args[0]):
                return tape.joined(args[0])
        elif function is torch.zeros_like and not options:
            return args[0].tape.stored(np.zeros(args[0].shape))
        elif function is torch.Tensor.to and len(args) == 2 and type(args[0]) is not cls and not options:
            return args[0].double()
        raise NeedsValues


# All other attributes of a tensor are refused. A `__getattr__` would slow down every access to those above.
for _name in dir(torch.Tensor):
    if not (_name.startswith("__") or hasattr(StandIn, _name)):
        setattr(StandIn, _name, property(_refuse))

_OPERATORS: dict[Any, Callable[[StandIn, Any], StandIn]] = {
    function: getattr(StandIn, f"__{special}__")
    for name, special in [("add", "add"), ("sub", "sub"), ("mul", "mul"), ("div", "truediv")]
    for function in (getattr(torch, name), getattr(torch.Tensor, name), getattr(torch.Tensor, f"__{special}__"))
}
