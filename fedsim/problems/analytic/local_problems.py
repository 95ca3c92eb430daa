"""Problems on records that solve the local problems of dual and proximal methods themselves."""

from __future__ import annotations

import math
from abc import abstractmethod
from functools import cache, cached_property
from itertools import pairwise

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.problem import Nodes
from fedsim.errors import Unsupported
from fedsim.problems.analytic.compiled import RecordsProblem
from fedsim.problems.analytic.newton import Vector

# Above this condition number of a local problem, Newton's method is faster than Nesterov's.
MIN_CONDITION_FOR_NEWTON = 100
RIDGE_SHARES = (1.0, 1e-2, 1e-5, 1e-14)  # The last one moves a minimiser by as little as rounding errors do.


class LocallySolved(RecordsProblem):
    """Has dual gradients and proximal points whose cost hardly depends on the condition number."""

    @abstractmethod
    def local_minimiser(self, records: slice, weight: float, ridge: Vector, linear: Vector) -> Vector:
        """Return the minimiser of `weight sum_j loss_j(x) + x' diag(ridge) x / 2 - linear'x` over some records."""

    def _has_cheap_minimiser(self, records: slice) -> bool:
        """Return whether `local_minimiser` is faster than Nesterov's method for any condition number."""
        return False

    def dual_gradient(self, s: torch.Tensor, nodes: Nodes) -> torch.Tensor:
        """Return the point at which the gradient of each `f_i` is `s_i`.

        Raises:
            Unsupported: the functions are not strongly convex.
        """
        # No node may have the weight (`scale`) 0.
        if not (self.l2 and self.scale.all() and (self._penalise_bias or self._intercept_radius)):
            raise Unsupported(f"problem {self.kind!r} only has dual gradients if it is strongly convex. Set l2")
        if not self._penalise_bias:
            pairs = zip(s.double().numpy(force=True), nodes, strict=True)
            return torch.from_numpy(np.stack([self._with_bounded_intercept(*pair) for pair in pairs])).to(s)
        # The point minimises `f_i(x) - s_i'x`, which has no further ridge term.
        return self._minimisers(linear=s, ridges=np.zeros(len(s)), nodes=nodes)

    def _prepare_dual_gradients(self) -> None:
        _ = self._penalise_bias or self._intercept_radius

    @cached_property
    def _intercept_radius(self) -> float:
        """A norm that the free intercepts of the minimiser stay well below, or 0 if there is no minimiser."""
        optimum = self.optimum()
        return 0.0 if optimum is None else 2 + 2 * float(np.linalg.norm(optimum.numpy() * (1 - self.penalties())))

    def _with_bounded_intercept(self, s: Vector, node: int) -> Vector:
        """Return the minimiser of `f_i(x) - s'x + (c/2) max(|b| - radius, 0)^2`, for the free intercepts b.

        The loss has a bounded slope in b, so most s have no dual gradient without the last term, which is 0 around the
        minimiser of the problem. Its gradient is that of a ridge on b, whose weight is the root of an equation.
        """
        from scipy.optimize import brentq

        records, is_free = self.of(node), 1 - self.penalties()
        weight, c = self.scale[node] / self.records[node], self.scale[node] * self._curvature_bound

        @cache
        def point(log_share: float) -> Vector:
            ridge = np.where(is_free, c * math.exp(log_share), self.scale[node] * self.l2)
            return self.local_minimiser(records, weight, ridge, s)

        def excess(log_share: float) -> float:
            norm = float(np.linalg.norm(point(log_share) * is_free))
            return norm * (1 - math.exp(log_share)) - self._intercept_radius

        if not np.isfinite(point(0.0)).all():  # The method has diverged, which its run reports.
            return point(0.0)
        # A small ridge is only tried if larger ones leave b inside, since b may otherwise be enormous.
        for high, low in pairwise(np.log(RIDGE_SHARES)):
            if excess(low) > 0:
                return point(brentq(excess, low, high, xtol=1e-6))  # pyright: ignore
        return point(math.log(RIDGE_SHARES[-1]))

    def local_prox(self, v: torch.Tensor, step: torch.Tensor, nodes: Nodes) -> torch.Tensor:
        """Return the minimiser of `f_i(x) + |x - v_i|^2 / (2 step_i)` for each row of v.

        Rows with a condition number above `MIN_CONDITION_FOR_NEWTON` use Newton's method, whose cost hardly depends
        on that number, and so do small problems. The other rows use the method of the base class.
        """
        step = step.expand(len(v), 1)
        ridges = 1 / step[:, 0].double().cpu().numpy()
        assert self.mu is not None
        # The condition number of a row's proximal problem is `(L + ridge) / (mu + ridge)`.
        uses_newton = self.L[nodes] + ridges > MIN_CONDITION_FOR_NEWTON * (self.mu[nodes] + ridges)
        uses_newton |= [self._has_cheap_minimiser(self.of(node)) for node in nodes]
        if not uses_newton.any():
            return super().local_prox(v, step, nodes)
        hard = np.flatnonzero(uses_newton).tolist()
        easy = np.flatnonzero(~uses_newton).tolist()
        x = torch.empty_like(v)
        # Up to a constant, `|x - v|^2 / (2 step)` is `ridge |x|^2 / 2 - linear'x`.
        x[hard] = self._minimisers(linear=v[hard] / step[hard], ridges=ridges[hard], nodes=nodes[hard])
        if easy:
            x[easy] = super().local_prox(v[easy], step[easy], nodes[easy])
        return x

    def _minimisers(self, linear: torch.Tensor, ridges: NDArray[np.float64], nodes: Nodes) -> torch.Tensor:
        """Return the minimisers `[rows, dim]` of `f_i(x) + ridge_i |x|^2 / 2 - linear_i'x`.

        Here, `f_i = scale_i * (mean loss + l2 penalty)`.
        """
        rows = []
        is_penalised = self.penalties()  # 1 or 0 for each coordinate
        for node, linear_term, ridge in zip(nodes, linear.double().cpu().numpy(), ridges, strict=True):
            records = self.of(node)  # the slice of the node's records
            l2_plus_ridge = self.scale[node] * self.l2 * is_penalised + ridge
            record_weight = float(self.scale[node]) / (records.stop - records.start)
            rows.append(self.local_minimiser(records, record_weight, l2_plus_ridge, linear_term))
        return torch.from_numpy(np.stack(rows)).to(linear)
