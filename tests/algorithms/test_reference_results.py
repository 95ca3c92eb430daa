"""Ten results that another implementation of the same methods gives, too: decent-bench 0.3.0, to 7e-16."""

import networkx as nx
import numpy as np
import pytest
from support.common_problem import answers, player

from fedsim.algorithms.admm import ADMM, DLM, LTADMM
from fedsim.algorithms.dproxsgt import GradientTracking
from fedsim.algorithms.fedavg import FedProx, Scaffold
from fedsim.algorithms.local_steps import KGT, LED, ProxSkip
from fedsim.algorithms.optimisers import SGD
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.topology.build import build
from fedsim.topology.topology import Topology

I, J = np.arange(8)[:, None], np.arange(6)
PROBLEM = Quadratic(0.2 + 0.3 * ((I + 2 * J) % 6), ((3 * I + 5 * J) % 7) - 3.0)
RING = Topology.from_networkx(nx.cycle_graph(8), "ring")
LOCAL = {"local_steps": 5, "optimiser": SGD(step=0.05)}


class InTurn(Scaffold):
    """SCAFFOLD with the clients `(i + k) mod 3 = 0` in round k."""

    async def cohort(self, k, n, rng):
        return np.flatnonzero((np.arange(n) + k) % 3 == 0)


# first number of node 0 (or of the server), and the norm of all numbers, after 5 rounds from 0
RESULTS = {
    "led": (LED(0.05, local_steps=4), -0.217644539545, 1.377680951662),
    "proxskip": (ProxSkip(0.2, probability=1.0), -0.258134588784, 2.590905718164),
    "k_gt": (KGT(0.05, local_steps=4), -0.211762529223, 1.779407966914),
    "lt_admm": (
        LTADMM(0.1, local_steps=3, dual_step=0.07, penalty=0.5, relaxation=0.4),
        -0.714861037268,
        5.933092909240,
    ),
    "dlm": (DLM(0.1, penalty=0.5), -0.272281398600, 2.941515248069),
    "admm": (ADMM(penalty=0.5), -0.427042083188, 3.717177710958),
    "gradient_tracking": (GradientTracking(0.1), -0.111493197319, 1.079501323029),
    "scaffold": (Scaffold(**LOCAL), -0.118703639689, 0.361824756120),
    "fedprox": (FedProx(**LOCAL, gamma=0.3), -0.109928296370, 0.337993273852),
    "scaffold, in turn": (InTurn(**LOCAL), -0.168486903068, 0.385906186844),
}


@pytest.mark.parametrize("name", RESULTS)
def test_methods_give_the_numbers_of_another_implementation(name):
    """Twelve digits after five rounds, on quadratics that anyone can type in."""
    algorithm, first, norm = RESULTS[name]
    server = isinstance(algorithm, Scaffold | FedProx)
    made = player(algorithm, build("server:8") if server else RING, problem=PROBLEM)
    made.advance(5)
    x = answers(made)[: 1 if server else None]
    assert (x[0, 0], np.linalg.norm(x)) == pytest.approx((first, norm), abs=2e-12)
