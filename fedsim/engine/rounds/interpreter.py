"""Executes the operations of a tape. Each is one IEEE operation for every number, a gradient, or a mixing.

An operation has six integers: its code, the places `out` and `a` in the memory, two further arguments `b` and `c`, and
a width. The rows of all n nodes lie one after another at their place.
"""

from __future__ import annotations

import numpy as np

from fedsim.api.pointers import GRADIENT, doubles_at, function_at
from fedsim.engine.network.mixing import mix_rows
from fedsim.system.kernels import njit

ADD, SUBTRACT, MULTIPLY, DIVIDE = range(4)  # `b` is the place of the second operand.
WITH_NUMBER = 4  # is added to these codes if the second operand is `numbers[b]`
COPY = 8  # from rows of the length `c` to rows of the length `b`
REPEAT = 9  # the single column of `a`
GRADIENTS = 10  # A minibatch has `width` records, from `indices[b]` on, with weights at the place `c`.
MIX = 11  # The matrix begins at `offsets[b]`.
N_INTEGERS = 6

_gradient_at = function_at(GRADIENT)


@njit(cache=True, error_model="numpy")
def interpret(operations, numbers, indices, memory, n, dim, objective, matrices):  # pragma: no cover
    """Execute `operations [count, 6]` in their order.

    Args:
        objective: the address of a compiled gradient, its `reals` and `ints`, and its scratch memory.
        matrices: all mixing matrices in CSR form, one after another.
    """
    address, reals, ints, scratch = objective
    gradient = _gradient_at(address)
    offsets, columns, weights = matrices
    row_offsets = np.empty(n, np.int64)
    base = np.int64(memory.ctypes.data)
    for place in range(len(operations)):
        code, out, a = operations[place, 0], operations[place, 1], operations[place, 2]
        b, c, width = operations[place, 3], operations[place, 4], operations[place, 5]
        result = doubles_at(base + 8 * out)
        x = doubles_at(base + 8 * a)
        if code < COPY:
            has_number = code >= WITH_NUMBER
            y = doubles_at(np.int64(numbers.ctypes.data) + 8 * b if has_number else base + 8 * b)
            _calculate(code % WITH_NUMBER, x, y, has_number, n * width, result)
        elif code in (COPY, REPEAT):
            for row in range(n):
                for k in range(width):
                    result[row * b + k] = x[row * c + (k if code == COPY else 0)]
        elif code == GRADIENTS:
            for row in range(n):
                batch = indices[b + row * width : b + (row + 1) * width]
                shares = memory[c + row * width : c + (row + 1) * width]
                point = memory[a + row * dim : a + (row + 1) * dim]
                slope = memory[out + row * dim : out + (row + 1) * dim]
                gradient(row, point, batch, shares, reals, ints, scratch, slope)
        else:
            for row in range(n):
                row_offsets[row] = 8 * row * width
            mixed = memory[out : out + n * width].reshape(n, width)
            mix_rows(b, offsets, columns, weights, base + 8 * a, row_offsets, mixed)


@njit(inline="always")
def _calculate(code, x, y, has_number, size, result):  # pragma: no cover - compiled
    """Write `x[k] + y[k]`, or the result of another operator, for all k. With `has_number`, the operand is `y[0]`."""
    number = y[0]
    for k in range(size):  # The compiler makes one loop with vector instructions for each case.
        other = number if has_number else y[k]
        if code == ADD:
            result[k] = x[k] + other
        elif code == SUBTRACT:
            result[k] = x[k] - other
        elif code == MULTIPLY:
            result[k] = x[k] * other
        else:
            result[k] = x[k] / other
