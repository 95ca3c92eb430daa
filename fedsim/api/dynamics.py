"""Tables of coefficients, which define linear asynchronous algorithms."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedsim.api.frozen import field_values
from fedsim.errors import InputError

Vector = NDArray[np.float64]
Matrix = NDArray[np.float64]


@dataclass(frozen=True, eq=False)
class Dynamics:
    """Coefficients that define how the state `v [k, dim]` of a node changes between events and at events.

    Attributes:
        variables: names of the k variables.
        flow: change between events, `[k, k]`: `dv/dt = flow v`. The unit of time is one gradient per node.
        point: point of the gradient, `[k]`: the gradient is computed at `point . v`.
        residual: residual of a gradient event, `[k]`: `e = grad f_i(point . v) + residual . v`.
        gradient_jump: change at a gradient event, `[k]`: `v += gradient_jump (x) e`. With the shape `[counts, k]`, row
            c applies after c earlier gradients of the node, and the last row to all later gradients.
        message: message of a node, `[k]`: `m = message . v`. Nodes send nothing else.
        gossip_jump: change at a gossip event, `[k]`: `v_i += gossip_jump (x) (m_i - m_j)`, and the same for j with
            exchanged roles.
        start: initial state, `[k, 3]`: `v = start . (x0, grad f_i(x0), (1/n) sum_j grad f_j(x0))`.
        output: output model, `[k]`: `output . v`.
        gradient_map: map before the gradient jump, for example for momentum, `[k, k]` or None: `v <- gradient_map v`.
            If `gradient_jump` has one row per count, the shape is `[counts, k, k]`.
        dual: whether the algorithm uses the dual gradient, as Continuized does. Then `message` must be 0, the message
            is `m = grad f_i^*(point . v)`, and the output model is `grad f_i^*(output . v)`.
        edge_jump: additional change at a gossip event that depends on the edge, `[k]` or None:
            `edge_scale[e] * edge_jump (x) (m_i - m_j)`.
        edge_scale: factor of `edge_jump` for each edge, `[m]`, or None if `edge_jump` is None.
        node_clocks: whether nodes have separate clocks for gradient events. Continuized has none.

    Raises:
        InputError: an array has the wrong shape, or coefficients contradict each other.
    """

    variables: tuple[str, ...]
    flow: Matrix
    point: Vector
    residual: Vector
    gradient_jump: Vector
    message: Vector
    gossip_jump: Vector
    start: Matrix
    output: Vector
    gradient_map: Matrix | None = None
    dual: bool = False
    edge_jump: Vector | None = None
    edge_scale: Vector | None = None
    node_clocks: bool = True

    def __post_init__(self) -> None:
        """Convert the coefficients to contiguous float64 arrays. Raise an error for wrong shapes or values."""
        for name, shape in self._expected_shapes().items():
            value = field_values(self)[name]
            if value is not None:
                object.__setattr__(self, name, self._checked_array(name, value, shape))
        self._refuse_contradictions()

    def _expected_shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shape that each array of coefficients must have, by its name."""
        n_variables = self.k
        # This is `(counts,)` if a schedule gives each gradient of a node its own jump, and otherwise `()`.
        schedule_shape = np.shape(self.gradient_jump)[:-1]
        vector_names = ("point", "residual", "message", "gossip_jump", "output", "edge_jump")
        shapes = {
            "flow": (n_variables, n_variables),
            **dict.fromkeys(vector_names, (n_variables,)),
            "start": (n_variables, 3),  # the coefficients of x0, its gradient and the mean gradient
            "gradient_jump": (*schedule_shape, n_variables),
            "gradient_map": (*schedule_shape, n_variables, n_variables),
        }
        if self.edge_scale is not None:
            shapes["edge_scale"] = (np.size(self.edge_scale),)
        return shapes

    def _checked_array(self, name: str, value: Vector, shape: tuple[int, ...]) -> Vector:
        """Return coefficients as a contiguous float64 array. Raise an error unless it has this shape and is finite."""
        array = np.ascontiguousarray(value, dtype=np.float64)
        if array.shape != shape:
            raise InputError(f"Dynamics.{name}: got the shape {array.shape}. {self.k} variables need {shape}")
        if not np.isfinite(array).all():
            raise InputError(f"Dynamics.{name}: not finite: {array}")
        return array

    def _refuse_contradictions(self) -> None:
        if (self.edge_jump is None) != (self.edge_scale is None):
            raise InputError("Dynamics: edge_jump and edge_scale belong together. Set both, or neither")
        if self.dual and self.message.any():
            raise InputError("Dynamics.message: with dual, the message is the dual gradient. Set message to zeros")

    @property
    def k(self) -> int:
        """Number of variables per node."""
        return len(self.variables)
