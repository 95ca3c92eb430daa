"""Check a custom algorithm or problem: `fedsim.testing.check(MyAlgorithm(eta=0.1))`.

An algorithm gives the same numbers on every engine if it satisfies these invariants:

- A row reads other rows through requests only.
- The control flow depends only on the round and on shared values.
- Random numbers come from the streams that the engine passes to the algorithm.
- Results of requests are read-only.

fedsim checks the invariants with short runs: in blocks of 1, 2, 3, 7 and all rows, with initial models that differ
strongly, with different states of the global random generators, and with and without an interruption. It cannot detect
a violation that does not change the numbers of these runs. For problems, it also checks that the gradient belongs to
the loss, that L and mu are valid bounds, and that the optimum is a minimiser.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedsim.api.algorithm import Algorithm, DynamicsAlgorithm, EventAlgorithm, ServerAlgorithm, SyncAlgorithm
from fedsim.api.problem import Problem
from fedsim.errors import InputError
from fedsim.invariants.algorithms import check_algorithm
from fedsim.invariants.problems import check_problem, default_problem
from fedsim.invariants.report import Report
from fedsim.parallel.machine import prepare

if TYPE_CHECKING:
    from fedsim.topology.topology import Topology

__all__ = ["Report", "check", "default_problem"]


def check(
    candidate: Algorithm | Problem | type[Algorithm] | type[Problem],
    problem: Problem | None = None,
    topology: Topology | None = None,
    *,
    length: int = 4,
    seed: int = 0,
) -> Report:
    """Check a custom algorithm or problem, and return a report of the invariants that hold.

    Args:
        candidate: an algorithm or a problem, or its class if the class needs no arguments.
        problem: problem for checking an algorithm. The default is ridge regression with 11 nodes, 5 to 15 records per
            node, and dimension 7.
        topology: graph for checking an algorithm. The default is a wheel with one node for each node of the problem.
        length: length of the runs, in rounds or in units of virtual time.
        seed: seed of all random numbers.

    Raises:
        AssertionError: an invariant is violated. The message names it, the place, and the size of the difference.
        InputError: the candidate is neither an algorithm nor a problem, or does not support this problem.
    """
    prepare()
    if isinstance(candidate, type):
        made = candidate()
    else:
        made = candidate
    if isinstance(made, Problem):
        return check_problem(made, seed)
    if not isinstance(made, SyncAlgorithm | DynamicsAlgorithm | EventAlgorithm | ServerAlgorithm):
        raise InputError(f"testing.check: got {type(made).__name__}. Give a fedsim Algorithm or Problem")
    return check_algorithm(made, problem or default_problem(), topology, length, seed)
