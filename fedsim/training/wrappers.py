"""Keeps DistributedDataParallel from averaging the gradients of a model, which a method needs separately.

Trainers wrap a model before or after the optimiser is created, and an optimiser of parameters does not know the module.
So existing wrappers are looked up among all objects, and later ones are noticed when they take their module.

A wrapper averages all of its gradients or none. Its other parameters would silently differ between the ranks if
anything but another `fedsim.Optimizer` trained them, so that is an error.
"""

from __future__ import annotations

import gc
import warnings
import weakref
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_pre_hook

from fedsim.errors import FedsimWarning, InputError

_open = weakref.WeakSet["Wrappers"]()


class Wrappers:
    """Switches off the averaging in every DistributedDataParallel around an optimiser's parameters, until `close`."""

    def __init__(self, optimizer: torch.optim.Optimizer, parameters: Sequence[torch.Tensor]) -> None:
        self._optimizer = weakref.ref(optimizer)
        self._parameter_ids = {id(parameter) for parameter in parameters}
        # Each wrapper has its other parameters by name, and `_sums` has their checksums in the first step.
        self._wrappers = weakref.WeakKeyDictionary[DistributedDataParallel, dict[str, torch.Tensor]]()
        self._sums: dict[int, int] = {}
        self._has_warned_of_subgroup = False
        existing = [
            w for w in _instances(DistributedDataParallel) if self._wraps_parameters(w, w._modules.get("module"))
        ]
        for wrapper in existing:
            _switch_off_averaging(wrapper)  # This may raise an error, which must leave no hook behind.
            self._warn_of_subgroup(wrapper)
        self._hooks = [
            torch.nn.modules.module.register_module_module_registration_hook(self._watch_if_wrapper),
            register_optimizer_step_pre_hook(self._refuse_optimiser_of_torch),
        ]
        for wrapper in existing:
            self._watch_if_wrapper(wrapper, "module", wrapper.module)
        _open.add(self)

    def _wraps_parameters(self, wrapper: torch.nn.Module, module: torch.nn.Module | None) -> bool:
        if not isinstance(wrapper, DistributedDataParallel) or module is None:
            return False
        return not self._parameter_ids.isdisjoint(map(id, module.parameters()))

    def _watch_if_wrapper(self, wrapper: Any, _name: str, module: Any) -> None:
        """Watch a wrapper if its module has one of the parameters. torch calls this for every new submodule."""
        if self._wraps_parameters(wrapper, module):
            others = {name: p for name, p in module.named_parameters() if id(p) not in self._parameter_ids}
            self._wrappers[wrapper] = others
            # Trainers switch the averaging on again, for example after they have accumulated gradients.
            self._hooks.append(wrapper.register_forward_pre_hook(_before_forward))
            # No hook runs if a script calls `forward` directly, but `forward` starts with this method. A hook on the
            # inner module would stay in the copies that a script makes of its model.
            wrapper._pre_forward = partial(_before_direct_forward, wrapper)

    def before_step(self) -> None:
        """Switch the averaging off, and check that no other parameter depends on it.

        Raises:
            InputError: a wrapper averages in any case, or the script trains other parameters in it.
        """
        for wrapper, others in self._wrappers.items():
            _switch_off_averaging(wrapper)
            self._warn_of_subgroup(wrapper)
            if torch.distributed.get_world_size() == 1:
                continue
            for name, parameter in others.items():
                if parameter.requires_grad and not any(id(parameter) in other._parameter_ids for other in _open):
                    current_sum = checksum(parameter)
                    if self._sums.setdefault(id(parameter), current_sum) != current_sum:
                        raise _not_averaged(name)

    def _warn_of_subgroup(self, wrapper: Any) -> None:
        n_in_group = wrapper.process_group.size()
        n_processes = torch.distributed.get_world_size()
        if 1 < n_in_group < n_processes and not self._has_warned_of_subgroup:
            self._has_warned_of_subgroup = True
            warnings.warn(
                f"model: DistributedDataParallel has a subgroup of {n_in_group} processes, but averages nothing there."
                f" A node is one process, so the method has {n_processes} nodes. To average within groups more often"
                " than between them, use hierarchical_fedavg",
                FedsimWarning,
                stacklevel=2,
            )

    def _refuse_optimiser_of_torch(self, optimizer: torch.optim.Optimizer, _args: Any, _kwargs: Any) -> None:
        """Raise an error if another optimiser uses a gradient that is not averaged. torch calls this in every step."""
        # An optimiser that wraps one of fedsim, such as SAM, shares its groups.
        if any(optimizer.param_groups is getattr(other._optimizer(), "param_groups", None) for other in _open):
            return
        for wrapper in self._wrappers:
            ids = {id(p) for group in optimizer.param_groups for p in group["params"] if p.grad is not None}
            for name, parameter in wrapper.module.named_parameters():
                if id(parameter) in ids and torch.distributed.get_world_size() > 1:
                    raise _not_averaged(name, is_own=id(parameter) in self._parameter_ids)

    def close(self) -> None:
        """Remove all hooks, and let each DistributedDataParallel average the gradients of the ranks again."""
        _open.discard(self)
        for hook in self._hooks:
            hook.remove()
        for wrapper in self._wrappers:
            wrapper.require_backward_grad_sync = not _is_watched(wrapper)
            if not _is_watched(wrapper):
                vars(wrapper).pop("_pre_forward", None)


def checksum(tensor: torch.Tensor) -> int:
    """Return a number that shows changes of a tensor, without keeping a copy of it.

    It adds up the bit patterns, because the gradients of a softmax leave the sum of the values unchanged.
    """
    tensor = tensor.detach()
    if tensor.is_meta or type(tensor) is not torch.Tensor:  # Offloaded and quantised tensors have no plain memory.
        return 0
    integers = {1: torch.int8, 2: torch.int16}.get(tensor.element_size(), torch.int32)
    return int(tensor.to_dense().contiguous().view(-1).view(integers).sum())


def _not_averaged(name: str, is_own: bool = False) -> InputError:
    advice = (
        "Delete the fedsim.Optimizer and its scheduler first, and call gc.collect()"
        if is_own
        else "Train it with a second fedsim.Optimizer and allreduce_sgd, or give its layer a separate wrapper"
    )
    return InputError(
        f"model: {name} is trained outside of fedsim.Optimizer, which keeps DistributedDataParallel from averaging its"
        f" gradient. {advice}"
    )


def _instances(cls: type) -> Iterator[Any]:
    """Yield the existing objects of a class and of its subclasses."""
    # Every object refers to its class, so the garbage collector can list them.
    yield from (instance for instance in gc.get_referrers(cls) if type(instance) is cls)
    for subclass in cls.__subclasses__():
        yield from _instances(subclass)


class _Off:
    """A value that is false, but whose copies are True. So the copy of a wrapper averages its own gradients."""

    def __bool__(self) -> bool:
        return False

    def __reduce__(self) -> tuple[Any, ...]:
        return bool, (True,)


def _is_watched(wrapper: Any) -> bool:
    """Return whether an open optimiser needs a wrapper's gradients. None needs those of a copy, which has the hooks."""
    return any(wrapper in other._wrappers for other in _open)


def _before_forward(wrapper: Any, _inputs: Any) -> None:
    """Switch the averaging off. This script runs the hooks, so the wrapper gets its own `_pre_forward` back."""
    vars(wrapper).pop("_pre_forward", None)
    if _is_watched(wrapper):
        _switch_off_averaging(wrapper)


def _before_direct_forward(wrapper: Any, /, *inputs: Any, **kwargs: Any) -> Any:
    """Switch the averaging off, and continue with the wrapper's own `_pre_forward`."""
    if _is_watched(wrapper):
        _switch_off_averaging(wrapper)
    return type(wrapper)._pre_forward(wrapper, *inputs, **kwargs)


def _switch_off_averaging(wrapper: Any) -> None:
    """Stop a wrapper from averaging gradients, or raise an error if one of its options forbids that."""
    if wrapper.static_graph or wrapper._delay_all_reduce_params or not hasattr(wrapper, "require_backward_grad_sync"):
        raise InputError(
            "model: this DistributedDataParallel always averages gradients, but the method needs those of each node."
            " Remove the wrapper, or its options static_graph and delay_all_reduce_named_params"
        )
    if getattr(wrapper, "_comm_hooks", None):
        raise InputError(
            "model: this DistributedDataParallel has a communication hook, but the method sends all messages. Remove"
            " the hook, and choose a method with the option compress"
        )
    # These are the attributes that `no_sync` sets. The second one also stops the broadcast of buffers.
    wrapper.require_backward_grad_sync = _Off()
    wrapper.require_forward_param_sync = False
