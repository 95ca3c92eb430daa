"""The weights of the clients of a custom problem in federated averaging."""

import numpy as np
import pytest
import torch

import fedsim

CENTRES = torch.tensor([[1.0], [5.0]], dtype=torch.float64)


class Distances(fedsim.Problem):
    """Half the squared distance to a centre. The second client has three times as many records as the first."""

    def __init__(self, is_weighted):
        self.n = 2
        self.dim = 1
        self.records = np.array([1, 3])
        self.scale = self.records / self.records.mean() if is_weighted else np.ones(2)

    def gradient(self, x, nodes, batch=None):
        return torch.from_numpy(self.scale[nodes])[:, None] * (x - CENTRES[nodes])

    def loss(self, x, nodes):
        return torch.from_numpy(self.scale[nodes]) * (x - CENTRES[nodes]).square().sum(dim=1) / 2


@pytest.mark.parametrize(("problem", "mean"), [(Distances(False), 3.0), (Distances(True), 4.0)])
def test_the_scale_weights_the_clients(tmp_path, problem, mean):
    """Two local steps of size 1/2 go three quarters of the way to each centre."""
    result = fedsim.run(
        topology={"kind": "server", "n": 2},
        problem=problem,
        algorithm={"kind": "fedavg", "epochs": 2, "batch": {"size": 3}, "optimiser": {"kind": "sgd", "step": 0.5}},
        schedule={"horizon": 1},
        folder=tmp_path / "run",
    )
    assert float(result.model()[0]) == pytest.approx(0.75 * mean)
