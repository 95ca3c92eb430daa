"""Connects the load balancers in a model to the ranks of its optimiser. Under torchrun, they find these themselves."""

from __future__ import annotations

import gc
from functools import cache

import torch

from fedsim.parallel.mpi import MpiTransport
from fedsim.parallel.transport import Transport

# While a second thread gossips, the loads need a connection of their own.
_second_transport = cache(MpiTransport)


def connect_balancers(module: torch.nn.Module, transport: Transport, is_asynchronous: bool) -> None:
    """Let the balancers in a module add up their loads over the ranks of an MPI job."""
    if transport.kind != "mpi" or transport.size == 1:
        return
    from fedsim.moe.balancer import TRANSPORT_OF, LoadBalancer

    models = [module]
    # An optimiser that only got parameters holds them in a bare module, so their model must be looked up.
    if type(module) is torch.nn.Module:
        ids = set(map(id, module.parameters()))
        modules = [m for m in gc.get_objects() if issubclass(type(m), torch.nn.Module) and "_modules" in vars(m)]
        models += [m for m in modules if not ids.isdisjoint(map(id, m.parameters()))]
    for model in models:
        for layer in model.modules():
            if isinstance(layer, LoadBalancer):
                TRANSPORT_OF[layer] = _second_transport if is_asynchronous else lambda: transport
