"""A small model, the records of three nodes, and an ordinary training loop."""

import io

import torch
from torch import nn

import fedsim

_generator = torch.Generator().manual_seed(1)
RECORDS = [
    (torch.randn(count, 5, generator=_generator).double(), torch.randint(3, (count,), generator=_generator))
    for count in (10, 16, 40)
]
SGD = {"kind": "decentralized_sgd", "lr": 0.1}


def network(norm=False, seed=0):
    torch.manual_seed(seed)
    middle = [nn.BatchNorm1d(4)] if norm else []
    return nn.Sequential(nn.Linear(5, 4), *middle, nn.Tanh(), nn.Linear(4, 3)).double()


def flat(model):
    return torch.cat([value.detach().cpu().reshape(-1).double() for value in model.state_dict().values()])


def loss_of(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def step(model, optimizer, batch):
    def closure():
        optimizer.zero_grad()
        loss = loss_of(model, batch)
        loss.backward()
        return loss

    return optimizer.step(closure)


def through_file(state):
    """Return a state after `torch.save` and a load without pickled code."""
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


def simulated(model, algorithm, topology, rounds, folder, local=(), clients=RECORDS):
    return fedsim.run(
        topology={"kind": topology, "n": len(clients)},
        problem=fedsim.Network(model, clients=clients, local=local),
        algorithm=algorithm,
        schedule={"horizon": rounds},
        record={"metrics": ["consensus"]},
        folder=folder,
    )
