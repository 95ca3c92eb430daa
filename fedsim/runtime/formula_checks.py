"""Keeps a run on the problem that a formula states: finds a cut gradient, and other values in tiles than alone."""

from __future__ import annotations

import copy
import re
import warnings
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from fedsim.api.problem import Minibatch, Nodes, Problem
from fedsim.errors import InputError
from fedsim.problems.formula import TILES_DIFFER, Formula, formulas_of
from fedsim.problems.trial_points import trial_points, trial_segments
from fedsim.system.debuggers import unseen
from fedsim.system.generators import seeded
from fedsim.system.moment import Moment
from fedsim.system.named_arguments import keywords

if TYPE_CHECKING:
    from fedsim.api.algorithm import Algorithm
    from fedsim.engine.row_blocks import Models
    from fedsim.parallel.layout import Layout

WATCHED_NODES = 7
COMPARED_NODES = 1024
TOLERANCE = 1e-5  # Arithmetic on the node may have the precision of float32.
_COARSE_STEP = 1e-3
_CONVERSIONS = {"__float__": "float() or math"}
_CONVERSIONS |= {name: f".{name}()" for name in ("item", "tolist", "new_tensor")}
_CONVERSIONS |= {name: f"torch.{name}([...])" for name in ("tensor", "as_tensor", "asarray")}
_IN_PLACE = re.compile(r".*[^_]_|__(setitem|i(?!n|ter)\w+)__")


def settle_tiles(problem: Problem, layout: Layout) -> None:
    """Let all ranks use plain calls of a vectorised formula, if one of them finds other values in its tiles."""
    for formula in formulas_of(problem):
        if not formula._is_vectorised:
            continue
        if formula not in TILES_DIFFER:
            TILES_DIFFER[formula] = False
            with unseen(), seeded(0), suppress(Exception):
                TILES_DIFFER[formula] = _tiles_differ(problem, formula, layout.nodes[layout.nodes < COMPARED_NODES])
        TILES_DIFFER[formula] = any(layout.transport.gather_objects(TILES_DIFFER[formula]))


def refuse_cut_gradient(problem: Problem, layout: Layout, models: Models | None = None) -> None:
    """Raise an InputError on all ranks if a formula's gradient lacks a term.

    It tests all nodes near their `models`, or without them some nodes at arbitrary points.
    """
    # `vmap` refuses all conversions itself, and a subclass may have its own gradient.
    formulas = [
        one for one in formulas_of(problem) if not one._is_vectorised and type(one).gradient is Formula.gradient
    ]
    if not formulas:
        return
    # These numbers suit logarithms and roots.
    offset, direction = torch.from_numpy(np.random.default_rng(0).uniform(0.1, 0.9, (2, 1, problem.dim)))
    if models is None:
        nodes = np.intersect1d(layout.nodes, np.linspace(0, problem.n - 1, WATCHED_NODES).astype(np.int64))
        points = ((node, sign * offset) for node in nodes for sign in (1, -1))
    else:  # A model may be exactly at a kink, where differences contradict every gradient.
        centres = (models[row][None, : problem.dim] for row in range(len(layout.nodes)))
        points = (
            (node, x + sign * offset / 50) for node, x in zip(layout.nodes, centres, strict=True) for sign in (1, -1)
        )
    with unseen(), seeded(0), warnings.catch_warnings(action="ignore"):
        cuts = (_cut_of(problem, formula, np.array([node]), x, direction) for node, x in points for formula in formulas)
        own_cut = next(filter(None, cuts), "")
    if cut := max(layout.transport.gather_objects(own_cut)):
        error = InputError(
            f"problem: {'' if models is None else 'near the final model, '}the formula's gradient lacks a term, because"
            f" {cut} turns a tensor that depends on x into plain numbers. Use torch's functions, and torch.stack to"
            " join numbers. If you mean a constant, call .detach() first"
        )
        error.on_all_ranks = True
        raise error


def refuse_network_without_gradient(problem: Problem, algorithm: Algorithm) -> None:
    """Raise an InputError if a method that takes a network's gradients would only get zeros."""
    from fedsim.algorithms.own_client import OwnClient
    from fedsim.problems.build import network_of

    # A custom client computes its own loss.
    has_other_source = isinstance(algorithm, OwnClient) or getattr(algorithm, "uses_values", False)
    if not has_other_source and (network := network_of(problem)):
        network.refuse_missing_gradient()


def _cut_of(problem: Problem, formula: Formula, node: Nodes, x: torch.Tensor, direction: torch.Tensor) -> str:
    """Return the conversions of a formula at x `[1, dim]`, if differences prove that they cut its gradient."""
    x, offset = trial_segments(problem, trial_points(problem, x, node), _COARSE_STEP * direction, node)
    direction = offset / _COARSE_STEP
    # Such a formula may have too many records for a gradient of all.
    batch = Minibatch(np.zeros((1, 1), np.int64), np.ones((1, 1))) if "batch" in formula._keywords else None

    def value(step: float, conversions: _Conversions) -> float:
        with Moment(round=1), torch.enable_grad(), conversions:  # All calls get the same draws.
            loss = formula.loss((x + step * direction).requires_grad_(), node, batch)
        return float(loss.detach())

    def slope(step: float, frozen: Sequence[Any] = ()) -> float:
        return (value(step, _Conversions(frozen)) - value(-step, _Conversions(frozen))) / (2 * step)

    at_x = _Conversions()
    with suppress(Exception):
        rounding = 1e-10 * abs(value(0.0, at_x))
        if not at_x.names:
            return ""
        coarse, fine = slope(_COARSE_STEP), slope(1e-4)
        # The two differences show their own error, also at a kink or in float32.
        tolerance = 10 * abs(fine - coarse) + TOLERANCE * abs(fine) + rounding
        with Moment(round=1):
            by_gradient = float((formula._descent_signs * formula.gradient(x, node, batch) * direction).sum())
        # If constant results of the conversions give the same slope, the user has cut the gradient on purpose.
        if abs(fine - by_gradient) > tolerance and abs(fine - slope(1e-4, at_x.results)) > tolerance:
            return " and ".join(at_x.names)
    return ""


class _Conversions(TorchFunctionMode):
    """Collects the calls that turn a tensor that needs a gradient into plain numbers. They return `frozen` results."""

    def __init__(self, frozen: Sequence[Any] = ()) -> None:
        self.names: dict[str, None] = {}
        self.results: list[Any] = []
        self._frozen = iter(frozen)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = getattr(func, "__name__", ""), kwargs or {}
        # Under `no_grad`, and so in an `autograd.Function`, the user wants no gradient.
        is_suspect = name in _CONVERSIONS and torch.is_grad_enabled()
        if not (is_suspect and _needs_gradient([*args[name == "new_tensor" :], *kwargs.values()])):
            return func(*args, **kwargs)
        result = func(*args, **kwargs)
        # `as_tensor` keeps the gradient of a tensor, but not of a list.
        if getattr(result, "grad_fn", None) is not None:
            return result
        self.names[_CONVERSIONS[name]] = None
        self.results.append(copy.deepcopy(result))
        return next(self._frozen, result)


def _needs_gradient(data: Any) -> bool:
    return any(map(_needs_gradient, data)) if isinstance(data, list | tuple) else getattr(data, "requires_grad", False)


def _tiles_differ(problem: Problem, formula: Formula, nodes: Nodes) -> bool:
    """Return whether the loss of one of these nodes in a tile differs from that of a plain call."""
    x = torch.from_numpy(np.random.default_rng(0).uniform(0.1, 0.9, formula.dim))  # This suits logarithms and roots.
    x = trial_points(problem, x[None], nodes[:1])[0]
    moment = Moment(round=1)  # All of its calls get the same draws.
    with moment:
        in_tiles = formula.loss(x[None], nodes).numpy()
    rounding = 1e-12 * np.abs(in_tiles[np.isfinite(in_tiles)]).max(initial=0)
    for node, in_tile in zip(nodes.tolist(), in_tiles, strict=True):
        facts = keywords(formula._keywords, moment.next_key(node, None), round=moment.round)
        with suppress(Exception), _ReadOnlyViews():
            losses = formula._value(node, *(part.clone() for part in x.split(formula.tensor_sizes)), **facts)
            alone = float(losses.reshape(-1)[: max(1, formula.records[node])].double().mean())
            if not np.isclose(in_tile, alone, rtol=TOLERANCE, atol=rounding, equal_nan=True):
                return True
    return False


class _ReadOnlyViews(TorchFunctionMode):
    """Refuses to write to an indexed tensor. In a tile, `data[node]` is a copy, but in a plain call, it is a view."""

    def __init__(self) -> None:
        self._indexed: dict[int, torch.Tensor] = {}  # by address, which no other tensor gets while they are kept

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        if name == "__getitem__":
            self._indexed[args[0].untyped_storage().data_ptr()] = args[0]
        is_in_place = _IN_PLACE.fullmatch(name) or kwargs.get("inplace")
        if is_in_place and args[0].untyped_storage().data_ptr() in self._indexed:
            raise RuntimeError("the formula writes to a view")
        return func(*args, **kwargs)
