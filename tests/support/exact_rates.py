"""Small settings for asynchronous methods, and their exact mean-square rates.

For scalar quadratics `f_i(x) = a_i x^2 / 2` the second moment of all variables obeys a linear equation,
whose spectral abscissa is computed here from the table of coefficients alone; no engine takes part.
"""

import math

import networkx as nx
import numpy as np

from fedsim.data.table import Data
from fedsim.problems.analytic.least_squares import LeastSquares
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.runtime.setting import RunSetting
from fedsim.topology.mixing import mixing_matrix
from fedsim.topology.rates.build import rates_of_kind
from fedsim.topology.topology import Topology

GRAPHS = {
    "path2": nx.path_graph(2), "path3": nx.path_graph(3), "complete3": nx.complete_graph(3),
    "star4": nx.star_graph(3), "cycle4": nx.cycle_graph(4), "complete4": nx.complete_graph(4),
}  # fmt: skip


def setting(graph, curvatures=None, scale=1.0, problem=None, common=True):
    """Return a setting with uniform rates of `scale` times what the theory asks for."""
    topology = Topology.from_networkx(graph, "test")
    a = np.linspace(1, 4, topology.n) if curvatures is None else np.asarray(curvatures, float)
    rates = rates_of_kind(topology, "uniform").theory().scaled(scale)
    problem = problem or Quadratic(a[:, None], np.zeros((topology.n, 1)))
    return RunSetting(problem, topology, rates.rates, rates.chi, mixing_matrix(topology), common)


def events_of(table, where, curvatures):
    """Return (rate, J) of every event on the stacked variables `[n k]`: after it they are `(I + J) v`."""
    n, k = where.n, table.k
    found = []
    if table.node_clocks:
        for i, a in enumerate(curvatures):
            jump = np.zeros((n * k, n * k))
            own = slice(i * k, (i + 1) * k)
            jump[own, own] = np.outer(table.gradient_jump, a * table.point + table.residual)
            found.append((1.0, jump))
    for (i, j), rate in zip(where.edges, where.rates, strict=True):
        jump, inner = np.zeros((n * k, n * k)), np.outer(table.gossip_jump, table.message)
        for row, column, sign in ((i, i, 1), (i, j, -1), (j, j, 1), (j, i, -1)):
            jump[row * k : (row + 1) * k, column * k : (column + 1) * k] = sign * inner
        found.append((rate, jump))
    return found


def abscissa(table, where, curvatures, conserved):
    """Return the growth rate of the second moment on the subspace where the sums of `conserved` vanish."""
    n, k = where.n, table.k
    constraints = np.zeros((len(conserved), n * k))
    for row, weights in enumerate(conserved):
        constraints[row] = np.tile(weights, n)
    basis = np.linalg.svd(constraints)[2][len(conserved) :].T if len(conserved) else np.eye(n * k)
    drift = basis.T @ np.kron(np.eye(n), table.flow) @ basis
    one = np.eye(len(drift))
    generator = np.kron(drift, one) + np.kron(one, drift)
    for rate, jump in events_of(table, where, curvatures):
        inner = basis.T @ jump @ basis
        generator += rate * (np.kron(inner, one) + np.kron(one, inner) + np.kron(inner, inner))
    return float(np.linalg.eigvals(generator).real.max())


def golden_setting():
    """Return the four nodes, three records each, of the published deterministic trace, on a path."""
    a = np.array([[[math.cos(1 + i + 2 * j + 3 * c) + (j == c) for c in range(2)] for j in range(3)] for i in range(4)])
    b = np.array([[math.sin(1 + i * j) + 0.5 * i for j in range(3)] for i in range(4)])
    data = Data(a.reshape(12, 2), b.ravel(), {}, "golden", "regression", (), ("a", "b"))
    problem = LeastSquares(data, [np.arange(3 * i, 3 * i + 3) for i in range(4)])
    return setting(nx.path_graph(4), problem=problem)
