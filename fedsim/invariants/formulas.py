"""Short check of formulas before a run: a global generator, a cut gradient, and other values in tiles than alone."""

from __future__ import annotations

import re
from contextlib import nullcontext, suppress
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from fedsim.api.problem import Minibatch, Problem
from fedsim.invariants.report import no_global_generators
from fedsim.problems.formula import Formula, formulas_of
from fedsim.system.debuggers import unseen
from fedsim.system.generators import seeded
from fedsim.system.moment import Moment
from fedsim.system.named_arguments import keywords

WATCHED_NODES = 7
COMPARED_NODES = 1024
TOLERANCE = 1e-5  # Arithmetic on the node may have the precision of float32.
DRAWS_GLOBALLY = (
    "the formula draws from a global generator, so the result may depend on engine.block and on the number of"
    " processes. Give it a parameter rng, and draw from that NumPy generator"
)
_CONVERSIONS = {"__float__": "float() or math", "__array__": "NumPy"}
_CONVERSIONS |= {name: f".{name}()" for name in ("item", "tolist", "numpy", "new_tensor")}
_CONVERSIONS |= {name: f"torch.{name}([...])" for name in ("tensor", "as_tensor", "asarray")}
_IN_PLACE = re.compile(r".*[^_]_|__(setitem|i(?!n|ter)\w+)__")


def notes_on_formulas(problem: Problem, is_private: bool) -> list[str]:
    """Return the notes on a problem's formulas. An error at one of the arbitrary points is no finding."""
    notes = []
    for formula in formulas_of(problem):
        rows = min(WATCHED_NODES, formula.n)
        first_record = Minibatch(np.zeros((rows, 1), np.int64), np.ones((rows, 1)))
        # `vmap` refuses all conversions itself, and a subclass may have its own gradient.
        is_watched = not formula._is_vectorised and type(formula).gradient is Formula.gradient
        x = torch.zeros(1, formula.dim, dtype=formula.dtype, requires_grad=is_watched)
        conversions = _Conversions()
        watching = conversions if is_watched else nullcontext()
        try:
            with unseen(), no_global_generators(seed=0), suppress(Exception), torch.enable_grad(), watching:
                formula.loss(x, np.arange(rows), first_record)
        except AssertionError:
            notes.append(DRAWS_GLOBALLY)
        if conversions.names:
            notes.append(
                f"the formula's gradient may lack a term, because {' and '.join(conversions.names)} turns a tensor that"
                " depends on x into plain numbers. Use torch's functions, and torch.stack to join numbers. If you mean"
                " a constant, call .detach() first"
            )
        if DRAWS_GLOBALLY in notes:
            break
        if formula._is_vectorised:
            with unseen(), seeded(0), suppress(Exception):
                notes += _notes_on_tiles(formula, is_private)
    return list(dict.fromkeys(notes))


class _Conversions(TorchFunctionMode):
    """Collects the names of the calls that turn a tensor that needs a gradient into plain numbers."""

    def __init__(self) -> None:
        self.names: dict[str, None] = {}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = getattr(func, "__name__", ""), kwargs or {}
        # Under `no_grad`, and so in an `autograd.Function`, the user wants no gradient.
        is_suspect = name in _CONVERSIONS and torch.is_grad_enabled()
        if not (is_suspect and _needs_gradient([*args[name == "new_tensor" :], *kwargs.values()])):
            return func(*args, **kwargs)
        if name in ("numpy", "__array__"):  # They would raise, and a gradient-free run may use them.
            args = args[0].detach(), *args[1:]
        result = func(*args, **kwargs)
        if getattr(result, "grad_fn", None) is None:  # `as_tensor` keeps the gradient of a tensor, but not of a list.
            self.names[_CONVERSIONS[name]] = None
        return result


def _needs_gradient(data: Any) -> bool:
    return any(map(_needs_gradient, data)) if isinstance(data, list | tuple) else getattr(data, "requires_grad", False)


def _notes_on_tiles(formula: Formula, is_private: bool) -> list[str]:
    """Return a note on the first node whose loss in a tile differs from that of a plain call."""
    x = torch.from_numpy(np.random.default_rng(0).uniform(0.1, 0.9, formula.dim))  # This suits logarithms and roots.
    moment = Moment(round=1)  # All of its calls get the same draws.
    with moment:
        in_tiles = formula.loss(x[None], np.arange(min(COMPARED_NODES, formula.n))).numpy()
    rounding = 1e-12 * np.abs(in_tiles[np.isfinite(in_tiles)]).max(initial=0)
    for node, in_tile in enumerate(in_tiles):
        facts = keywords(formula._keywords, moment.next_key(node, None), round=moment.round)
        with suppress(Exception), _ReadOnlyViews():
            losses = formula._value(node, *(part.clone() for part in x.split(formula.tensor_sizes)), **facts)
            alone = float(losses.reshape(-1)[: max(1, formula.records[node])].double().mean())
            if not np.isclose(in_tile, alone, rtol=TOLERANCE, atol=rounding, equal_nan=True):
                values = "another loss than" if is_private else f"the loss {in_tile:.7g}, but {alone:.7g}"
                return [
                    f"at a test point, node {node} of the vectorised formula has {values} in a plain call. In the run,"
                    " the node is a tensor of integers, for which 2 ** -node is 0, and no set or dictionary finds it."
                    " Use it only to index tensors, or remove vectorised=True"
                ]
    return []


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
