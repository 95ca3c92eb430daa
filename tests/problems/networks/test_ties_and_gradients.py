"""Parameters that share memory train as in torch, and a network without a gradient is an error."""

from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from torch import nn

import fedsim
from fedsim.system.kept_rules import Rules, under_rules

X = torch.randn(40, 4, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
DESCENT = {"kind": "fedavg", "local_steps": 1, "lr": 0.5}  # On equal shares, this is gradient descent.


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def autoencoder(views):
    memory = torch.randn(4, 8, generator=torch.Generator().manual_seed(0), dtype=torch.float64) / 2
    model = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Tanh(), nn.Linear(4, 4, bias=False))
    model[0].weight, model[2].weight = map(nn.Parameter, views(memory))
    return model


def trained(model, algorithm=DESCENT):
    problem = fedsim.Network(model, (X, X), loss=nn.MSELoss())
    return fedsim.run(
        topology={"kind": "server", "n": 2}, problem=problem, algorithm=algorithm, schedule={"horizon": 5}
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "views",
    [lambda w: (w[:, :4], w[:, :4]), lambda w: (w[:, :4], w[:, 4:]), lambda w: w.view(2, 4, 4)],
    ids=["same", "alternating", "consecutive"],
)
def test_equal_and_disjoint_views_of_one_memory_train_as_in_torch(views):
    right = autoencoder(views)
    optimiser = torch.optim.SGD(right.parameters(), 0.5)
    for _ in range(5):
        optimiser.zero_grad()
        nn.functional.mse_loss(right(X), X).backward()
        optimiser.step()
    result = trained(autoencoder(views))
    torch.testing.assert_close(result.model().state_dict(), right.state_dict())
    torch.testing.assert_close(torch.tensor(result.predict(X, module=autoencoder(views))), right(X).detach())


@pytest.mark.parametrize("views", [lambda w: (w[:, :4], w[:, :4].t()), lambda w: (w[:, :4], w[:, 3:7])])
def test_any_other_overlap_is_an_error_that_names_both_parameters(views):
    with pytest.raises(fedsim.InputError, match=r"0\.weight and 2\.weight share memory"):
        trained(autoencoder(views))


@pytest.mark.slow
def test_a_run_that_has_started_with_separate_parameters_keeps_them():
    """Its checkpoint has a value for each of them."""
    problem = fedsim.Network(autoencoder(lambda w: (w[:, :4], w[:, :4])), (X, X), loss=nn.MSELoss())
    assert problem.problem(2, 0, Path(), "uniform").dim == 16
    with under_rules(Rules(unties_parameters=True)):
        assert problem.problem(2, 0, Path(), "uniform").dim == 32


class Detached(nn.Linear):
    def forward(self, x):
        return super().forward(x).detach()


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Descent(fedsim.SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(s.x - 0.1 * f.gradient(s.x))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_training", "algorithm", "cause"),
    [(True, DESCENT, "detach"), (False, DESCENT, "evaluation"), (True, Descent(), "")],
)
def test_a_network_without_a_gradient_is_an_error_with_its_likely_cause(is_training, algorithm, cause):
    with pytest.raises(fedsim.InputError, match=f"no trained parameter gets a gradient.*{cause}"):
        trained(Detached(4, 4).double().train(is_training), algorithm)


@pytest.mark.long
def test_a_method_on_values_needs_no_gradient():
    losses = trained(Detached(4, 4).double(), {"kind": "fedzo"}).metrics.loss
    assert losses.iloc[-1] < losses.iloc[0]
