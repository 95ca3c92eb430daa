"""Requests that a network answers on the CPU and on a device, and one rank's answers."""

import numpy as np
import torch

from fedsim.api.requests import Gather, Mean, Mix, Route, Sum
from fedsim.columns import Counts
from fedsim.compression.compressors import TopK, compressed
from fedsim.engine.communication.accelerator import DeviceNetwork
from fedsim.engine.communication.answers import LocalNetwork
from fedsim.parallel.layout import Layout
from fedsim.topology.build import build
from fedsim.topology.mixing import mixing_matrix
from fedsim.topology.spectral import laplacian

MASK = np.arange(11) % 3 != 1


def weights(nodes):
    return torch.from_numpy(1.0 + nodes % 4)


def routed(nodes, x):
    """Every node sends item k to node `7 node + k`, some to itself."""
    to = np.concatenate([(7 * node + np.arange(node % 4)) % 11 for node in nodes]).astype(np.int64)
    source = np.repeat(np.arange(len(nodes)), nodes % 4)
    return Route(x[source] + torch.arange(len(to), device=x.device)[:, None], to, source)


REQUESTS = {
    "mix": lambda nodes, x: Mix(x),
    "laplacian": lambda nodes, x: Mix(x, "laplacian"),
    "packet": lambda nodes, x: Mix(compressed(TopK(k=2), x, None, "", [5])),
    "gather": lambda nodes, x: Gather(x),
    "sum": lambda nodes, x: Sum(x),
    "weighted": lambda nodes, x: Mean(x, weights(nodes).to(x.device)),
    "some": lambda nodes, x: Mean(x, weights(nodes).to(x.device), MASK),
    "whole numbers": lambda nodes, x: Sum((1000 * x).long()),
    "route": routed,
}


def answers(transport, make, links=None, device="cpu"):
    """Return a rank's answers to a request, as tensors, and its counts; with links those of the device network."""
    topology, counts = build("random_regular:n=11,degree=4,seed=0"), Counts()
    layout = Layout(topology, transport=transport)
    W, lap = mixing_matrix(topology), laplacian(topology)
    adjacency = (W - W.multiply(np.eye(11))).tocsr()
    parts = layout, [slice(0, layout.rows)], {"W": W, "laplacian": lap, "adjacency": adjacency}, counts
    x = torch.from_numpy(layout.nodes[:, None] + np.linspace(-9.1, 0.7, 5)).to(device)
    network = DeviceNetwork(*parts, x.device, links) if links else LocalNetwork(*parts)
    (answer,) = network.answer([make(layout.nodes, x)])
    found = [answer] if isinstance(answer, torch.Tensor) else [torch.as_tensor(v) for v in vars(answer).values()]
    return [value.cpu() for value in found], counts.as_dict()
