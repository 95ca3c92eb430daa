"""Keeps DistributedDataParallel from averaging the gradients of a model, which a method needs separately.

Trainers wrap a model before or after the optimiser is created, and an optimiser of parameters does not know the module.
So existing wrappers are looked up among all objects, and later ones are noticed when they take their module.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from fedsim.errors import InputError


class Wrappers:
    """Switches off the averaging in every DistributedDataParallel around some parameters, until `close` is called."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        """Find every DistributedDataParallel around these parameters, and stop it from averaging their gradients.

        A global hook of torch reports the wrappers that are created later.
        """
        self._parameter_ids = {id(parameter) for parameter in parameters}
        self._wrappers = weakref.WeakSet[DistributedDataParallel]()
        self._hooks = [torch.nn.modules.module.register_module_module_registration_hook(self._watch_if_wrapper)]
        for wrapper in _instances(DistributedDataParallel):
            self._watch_if_wrapper(wrapper, "module", wrapper._modules.get("module"))
        self.switch_off_averaging()

    def _watch_if_wrapper(self, wrapper: torch.nn.Module, _name: str, module: torch.nn.Module | None) -> None:
        """Watch a wrapper if its module has one of the parameters. torch calls this for every new submodule."""
        if not isinstance(wrapper, DistributedDataParallel) or module is None:
            return
        if not self._parameter_ids.isdisjoint(map(id, module.parameters())):
            self._wrappers.add(wrapper)
            # Trainers switch the averaging on again, for example after they have accumulated gradients.
            self._hooks.append(wrapper.register_forward_pre_hook(_switch_off_averaging))

    def switch_off_averaging(self) -> None:
        """Switch the averaging off now. The hooks do not run if a script calls `forward` directly.

        Raises:
            InputError: a wrapper averages in any case.
        """
        for wrapper in self._wrappers:
            _switch_off_averaging(wrapper)

    def close(self) -> None:
        """Remove all hooks, and let each DistributedDataParallel average the gradients of the ranks again."""
        for hook in self._hooks:
            hook.remove()
        for wrapper in self._wrappers:
            wrapper.require_backward_grad_sync = True


def _instances(cls: type) -> Iterator[Any]:
    """Yield the existing objects of a class and of its subclasses."""
    # Every object refers to its class, so the garbage collector can list them.
    yield from (instance for instance in gc.get_referrers(cls) if type(instance) is cls)
    for subclass in cls.__subclasses__():
        yield from _instances(subclass)


def _switch_off_averaging(wrapper: Any, _inputs: Any = None) -> None:
    """Stop a DistributedDataParallel from averaging gradients over the ranks, or raise an error if it always does.

    This also serves as a forward pre-hook, to which torch passes the `_inputs`.
    """
    if wrapper.static_graph or wrapper._delay_all_reduce_params or not hasattr(wrapper, "require_backward_grad_sync"):
        raise InputError(
            "model: this DistributedDataParallel always averages gradients, but the method needs those of each node."
            " Remove the wrapper, or its options static_graph and delay_all_reduce_named_params"
        )
    # These are the attributes that `no_sync` sets. The second one also stops the broadcast of running statistics.
    wrapper.require_backward_grad_sync = False
    wrapper.require_forward_param_sync = False
