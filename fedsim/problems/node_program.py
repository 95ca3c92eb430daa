"""The convex program of one node: its checks, its local solves, and its values at a point.

cvxpy converts each program once. A solve only adds `q'w + w' diag(rho) w / 2` to these data. It has no warm start,
which would make its last digits depend on earlier solves.
"""

from __future__ import annotations

import copy
import hashlib
import math
from collections.abc import Callable, Sized
from contextlib import suppress
from numbers import Number
from types import SimpleNamespace
from typing import Any, cast

import cvxpy as cp
import numpy as np
import scipy.sparse as sp
from cvxpy.constraints.constraint import Constraint
from cvxpy.constraints.finite_set import FiniteSet
from cvxpy.constraints.nonpos import Inequality, NonNeg
from cvxpy.constraints.psd import PSD
from cvxpy.constraints.zero import Equality, Zero
from cvxpy.expressions.leaf import Leaf
from cvxpy.reductions.solvers.conic_solvers.clarabel_conif import dims_to_solver_cones
from numpy.typing import NDArray

from fedsim.errors import InputError, RunError
from fedsim.problems.conic import Conic, Scaled, Units

_COUPLED = Inequality, Zero, Equality
_ERROR_OF_SOLVER = 1e-8  # relative to the size of a variable
_DIVERGED = 1e6  # If a solve fails with q or rho at this multiple of the program's numbers, the method is to blame.


class NodeProgram:
    """The program of one node. Its coupled constraints are `g <= 0`, or `g == 0` where `is_equation`.

    It can solve and measure after `convert` and `adopt`. With an `unset` parameter, it only knows its sizes.
    """

    def __init__(self, local: Callable[..., Any], node: int, shape: tuple[int, ...]) -> None:
        self.node = node
        self.x: Any = cp.Variable(math.prod(shape))
        match local(node, self.x if len(shape) == 1 else cp.reshape(self.x, shape, order="C")):
            case (cost, [*own]):
                coupled = []
            case (cost, [*own], [*coupled]):
                pass
            case _:
                raise self.mistake("must return a cost, a list of constraints, and optionally a list of coupled ones")
        cost = cp.Constant(cost) if isinstance(cost, int | float | np.number | np.ndarray) else cost
        if not isinstance(cost, cp.Expression) or cost.size != 1:
            raise self.mistake("needs a single expression as its cost. Use cp.sum for a vector, and no cp.Minimize")
        if not all(isinstance(each, Constraint) for each in own):
            raise self.mistake("has an entry that is no constraint of cvxpy. Give a flat list of conditions on x")
        if not all(isinstance(each, _COUPLED) and isinstance(each.expr, cp.Expression) for each in coupled):
            raise self.mistake("has a coupled constraint without x, or without <=, >= or cp.Zero. Add 0 * x to a side")
        if any(each.expr.is_complex() for each in coupled):
            raise self.mistake("has a complex coupled constraint. Couple its cp.real and its cp.imag")

        self.coupled = coupled
        self.is_equation = [not isinstance(each, Inequality) for each in coupled for _ in range(each.size)]
        parameters = [each for part in (cost, *own, *coupled) for each in part.parameters()]
        self.unset = next((each.name() for each in parameters if each.value is None), None)
        if self.unset:
            return
        if parameters:
            cost = _with_values(cost)
            own, coupled = ([*map(_with_values, parts)] for parts in (own, coupled))

        whole = cp.Problem(cp.Minimize(cost), own + coupled)
        if whole.is_mixed_integer() or any(isinstance(each, FiniteSet) for each in own):
            raise self.mistake("has an integer variable, so it is not convex. Relax it to an interval")
        if any(variable is not self.x for variable in whole.variables()):
            raise self.mistake("has a further Variable. Make it a part of x")
        if not whole.is_dcp():
            part = next((each for each in own + coupled if not each.is_dcp()), cost)
            raise self.mistake(f"is not convex by cvxpy's rules (DCP). Rewrite {str(part)[:200]}")
        values: list[Any] = [constant.value for constant in whole.constants()]
        if any(np.isnan(value.data if sp.issparse(value) else value).any() for value in values):
            raise self.mistake("contains nan. Correct its data")
        self.digest = _digest_of([cost, own, coupled], {})

        self.cost: Any = cp.sum(cost)
        try:
            self._domain = self.cost.domain
        except TypeError:  # The domain of an indicator is no list.
            raise self.mistake("has an indicator in its cost. Return its constraints instead") from None
        self._own, self.coupled = own, coupled
        self.has_swappable_sides = any(isinstance(each, Equality) for each in coupled)
        self._last_measured = b"", np.empty(0)

    def mistake(self, text: str) -> InputError:
        return InputError(f"problem: the program of node {self.node} {text}")

    def convert(self) -> Conic:
        """Return the program with a variable w, and `g <= w` or `g == w`. Without coupling, w is x.

        This sets the columns `of_w` and `of_x`, and whether the node `holds` each price.
        """
        w = cp.Variable(len(self.is_equation)) if self.coupled else self.x
        constraints, begin = [*self._own], 0
        for each in self.coupled:
            g, share = each.expr.flatten(order="C"), w[begin : begin + each.size]
            constraints.append(g == share if self.is_equation[begin] else g <= share)
            begin += each.size
        # The last term keeps x in a program that does not mention it.
        problem: Any = cp.Problem(cp.Minimize(self.cost + 0 * cp.sum(self.x)), constraints)
        data, chain, inverse = problem.get_problem_data(cp.CLARABEL, solver_opts={})
        self._invert = lambda answer: chain.invert(answer, inverse)
        self.of_w, self.of_x = (data["param_prob"].var_id_to_col[v.id] + np.arange(v.size) for v in (w, self.x))
        # The row of a price that the node does not need has nothing but its entry of w.
        A = data["A"] != 0
        self.holds = A[:, self.of_w].T @ (A @ np.ones(A.shape[1]) + (data["b"] != 0)) > 1
        self._conic = conic = Conic.of(data, dims_to_solver_cones(data["dims"]))
        if not all(np.isfinite(part).all() for part in (conic.P.data, conic.A.data, conic.b, conic.c)):
            raise self.mistake("has an infinite number that is no loose limit. Correct its data")
        return conic

    def adopt(self, units: list[Units], x: NDArray, weights: NDArray) -> float:
        """Solve in the first of these units that works, and value the violation of each row by its weight.

        Return the cost at the point x of the converted program.
        """
        self._units, self._scaled = units, [Scaled(self._conic, units[0])]
        self._errors = _ERROR_OF_SOLVER * units[0].columns[self.of_x]
        # The condition of a domain may be violated by as much as an error of the solver changes it.
        at_zero, at_error = (self._of_domain(point) for point in (0 * self._errors, self._errors))
        self._slacks = [np.nan_to_num(abs(a - b), posinf=0).max() for a, b in zip(at_zero, at_error, strict=True)]

        cost = x @ (self._conic.P @ x / 2 + self._conic.c)
        answer = SimpleNamespace(x=x, z=weights, obj_val=cost, status="Solved", solve_time=0, iterations=0)
        solution = self._invert(answer)
        del self._invert  # It keeps much memory.
        self._weights = [solution.dual_vars.get(each.id, 0.0) for each in self._own]
        return solution.opt_val

    def _of_domain(self, x: NDArray) -> list[Any]:
        self.x.save_value(x * (1 + np.cos(np.arange(len(x)) ** 2) / 2))  # Equal entries could cancel.
        return [each.expr.value for each in self._domain]

    def argmin(self, q: NDArray, rho: Any) -> NDArray:
        """Return w, followed by x if there is coupling, at the minimum of `cost + q'w + w' diag(rho) w / 2`.

        For a method that has diverged, the result is nan, which the run reports.
        """
        columns = np.concatenate([self.of_w, self.of_x]) if self.coupled else self.of_w
        terms = np.zeros((2, len(self._conic.c)))
        terms[0, self.of_w], terms[1, self.of_w] = q, rho
        sizes, _, cost = self._units[0]
        size = cost * (sizes * (np.abs(terms[0]) + sizes * terms[1])).max()
        status = ""
        for index, units in enumerate(self._units if size < 1e40 else ()):
            if index == len(self._scaled):
                self._scaled.append(Scaled(self._conic, units))
            for is_precise in True, False:
                answer = self._scaled[index].solve(*terms, is_precise=is_precise)
                if (status := str(answer.status)).endswith("Solved"):
                    return (units.columns * answer.x)[columns]
        if not size < _DIVERGED * (1 + np.abs(self._scaled[0].c).max()):
            return np.full(len(columns), np.nan)
        if not np.any(rho) and "DualInfeasible" in status:
            raise RunError(
                f"f.dual_gradient: the program of node {self.node} is unbounded here. Bound x, or use f.prox"
            )
        raise RunError(
            f"problem: the local solve of node {self.node} has ended with {status}. Use another step size or penalty"
        )

    def measured(self, x: NDArray) -> NDArray:
        """Return the cost at x, the value of all violations of own constraints, the largest of these, and g.

        Several metrics need these, so the last result is kept. Outside of its domain, an expression is infinite.
        """
        if x.tobytes() == self._last_measured[0]:
            return self._last_measured[1]
        if not np.abs(x).max() < 1e100:  # The run has diverged.
            return np.full(3 + len(self.is_equation), np.nan)
        values = self._values_at(x)
        # The solver may end just beyond the edge of a domain, as with -1e-13 for the 0 at which a square root ends.
        for factor in 1, 1 - _ERROR_OF_SOLVER / 10, 1 + _ERROR_OF_SOLVER / 10:
            if (values < np.inf).all():
                break
            nearby = self._values_at(np.where(np.abs(x) < self._errors, 0.0, factor * x))
            values = np.where(values < np.inf, values, nearby)
        self._last_measured = x.tobytes(), np.where(np.isnan(values), np.inf, values)
        return self._last_measured[1]

    def _values_at(self, x: NDArray) -> NDArray:
        self.x.save_value(x)  # The setter would check attributes that x does not have.
        outside = [_violation(each).max() for each in self._domain]
        cost = np.inf
        if all(excess <= slack for excess, slack in zip(outside, self._slacks, strict=True)):
            with suppress(np.linalg.LinAlgError):  # A singular matrix is outside of the domain.
                cost = self.cost.value
        own = [_violation(each) for each in self._own]
        value = sum(_valued(excess, weight) for excess, weight in zip(own, self._weights, strict=True))
        largest = np.max([0.0, *outside, *(excess.max() for excess in own)])
        return np.concatenate([[cost, value, largest], *(np.ravel(each.expr.value) for each in self.coupled)])


def _with_values(part: Any) -> Any:
    """Return an expression or a constraint with a constant in place of each parameter."""
    if isinstance(part, cp.Parameter):
        return cp.Constant(copy.copy(part.value))
    return part.copy([*map(_with_values, part.args)]) if part.parameters() else part


def _digest_of(part: Any, known: dict[int, bytes]) -> bytes:
    """Hash the numbers and the form of expressions, since data may also decide an index or an exponent.

    `known` has the digests of the expressions so far by their ids, because one may occur many times.
    """
    if isinstance(part, np.ndarray):
        return hashlib.sha256(repr(part.shape).encode() + part.tobytes()).digest()
    if isinstance(part, list | tuple):
        return hashlib.sha256(b",".join([_digest_of(each, known) for each in part])).digest()
    if sp.issparse(part):
        return _digest_of([part.shape, *sp.find(part)], known)
    if not isinstance(part, cp.Expression | Constraint):
        if isinstance(part, Sized) and not isinstance(part, str):  # an index, such as a range or a mask of pandas
            return _digest_of(np.ravel(cast(Any, part)).tolist(), known)
        return (repr(part) if isinstance(part, Number | str | slice) else type(part).__name__).encode()
    if id(part) not in known:
        data = [part.value] if isinstance(part, Leaf) else part.get_data() or []
        data = data[:-1] if isinstance(part, Constraint) else data  # The last entry is its running number.
        known[id(part)] = _digest_of([type(part).__name__, data, part.args], known)  # pyright: ignore
    return known[id(part)]


def _violation(constraint: Any) -> NDArray:
    """Return the violation of each entry. For a cone, this is one number."""
    if isinstance(constraint, Inequality):
        return np.maximum(constraint.expr.value, 0)
    if isinstance(constraint, Equality | Zero):
        return np.abs(constraint.expr.value)
    if isinstance(constraint, NonNeg):
        return np.maximum(-constraint.expr.value, 0)
    if isinstance(constraint, PSD):  # cvxpy would build new expressions each time.
        matrix = constraint.expr.value
        return np.maximum(-np.linalg.eigvalsh((matrix + np.swapaxes(matrix, -1, -2).conj()) / 2).min(), 0)
    return np.max(constraint.violation())


def _valued(excess: NDArray, weight: Any) -> float:
    """Return the violation times its weight. The one number of a cone counts with the weights of all its rows."""
    if isinstance(weight, list):
        return sum(_valued(excess, part) for part in weight)
    return (np.abs(weight) * excess).sum()
