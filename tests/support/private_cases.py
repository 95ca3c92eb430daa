"""Small private runs that several tests need."""

from pathlib import Path

import numpy as np
import torch

import fedsim
from fedsim.engine.features.guard import Guard
from fedsim.parallel.layout import Layout
from fedsim.privacy.noise_multipliers import multipliers
from fedsim.problems.analytic.shared_curvature import SharedCurvature
from fedsim.problems.build import build
from support.runs import prepared_run, started_runner

NETWORK = {
    "kind": "module", "hidden": [10], "activation": "softplus", "initial": "uniform",
    "data": {"kind": "breast_cancer", "normalise": "columns"}, "partition": {"kind": "round_robin"},
}  # fmt: skip
LOGISTIC = {"kind": "logistic", "l2": 0.01, "data": {"kind": "breast_cancer", "normalise": "both"}}
GD = {"kind": "diff2_gd", "eta": 0.25, "restart_period": 5}
CLIPPED = {**GD, "clip_grad": 0.5, "clip_diff": 0.3}
BVR = {**CLIPPED, "kind": "diff2_bvr_l_sgd", "clip_local": 0.3, "local_steps": 3, "batch_rate": 0.5}


def problem(section, n=5):
    return build(section, n, 0, Path())


def scenario(algorithm, section=None, privacy=None, n=5, rounds=12, **more):
    """Return a scenario on a server."""
    content = {
        "topology": {"kind": "server", "n": n},
        "problem": section or LOGISTIC,
        "algorithm": algorithm,
        "schedule": {"horizon": rounds},
        "record": {"every": rounds},
        **({"privacy": {"delta": 1e-5, **privacy}} if privacy else {}),
        **more,
    }
    return content


def prepared(*arguments, live=None, **options):
    """Return what `scenario` describes, prepared; `live` is a problem given as an object."""
    content = scenario(*arguments, **options)
    return prepared_run(content if live is None else {**content, "problem": live})


def played(p, rounds, block="auto", seed=0, taps=(), guard=None):
    """Return a player of a prepared run after some rounds; `taps` hear every release."""
    layout = Layout(p.topology)
    privacy = p.setting.privacy
    z = {} if privacy is None else multipliers(privacy, p.algorithm.plan(p.setting))
    guard = guard or Guard(privacy, z, p.problem, layout, seed)
    guard.audit_callbacks += taps
    own = p.problem.start(layout.nodes)
    x0 = torch.zeros(layout.rows, p.problem.dim, dtype=torch.float64) if own is None else own
    return started_runner(p.algorithm, p.problem, layout, {}, x0, seed, block, features=[guard], until=rounds)


def answer(player):
    """Return the server's point `[dim]`."""
    return player.outputs()[0]


def gd(p, rounds, eta, steps=1):
    """Return plain gradient descent on the whole objective, written out."""
    x = p.start(np.arange(1))[0] if p.start(np.arange(1)) is not None else torch.zeros(p.dim, dtype=torch.float64)
    nodes = np.arange(p.n)
    for _ in range(rounds * steps):
        g = p.gradient(x.expand(p.n, -1).contiguous(), nodes)
        x = x - eta * g.mean(dim=0)
    return x


class Silent(SharedCurvature):
    """Records without gradient data: `slope` is a constant drift, so that only noise and rho are seen."""

    def __init__(self, n, records, dim):
        super().__init__(n, records, dim, 0)
        for part in self.parts:
            part.zero_()
        self._means.zero_()

    def slope(self, w):
        return torch.zeros_like(w)


def run(tmp_path, name, algorithm=CLIPPED, privacy=None, **more):
    content = scenario(algorithm, privacy={"epsilon": 2.0, **(privacy or {})}, **more)
    return fedsim.run(content, folder=tmp_path / name)
