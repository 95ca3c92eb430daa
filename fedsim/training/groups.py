"""Lets a method follow the `lr` and the `weight_decay` of the parameter groups, which schedulers change.

A method is a frozen dataclass. Its copy here belongs to a subclass in which the step size is a property, so that the
method's code gets an ordinary number whenever it reads it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import torch

from fedsim.algorithms.on_gradients import WithEta
from fedsim.algorithms.optimisers import SGD, Adam, Muon, warmed_up
from fedsim.algorithms.spaces import step_key
from fedsim.api.algorithm import Algorithm
from fedsim.api.frozen import with_fields
from fedsim.errors import InputError

if TYPE_CHECKING:
    from fedsim.training.model import Gradient, LoopModel

T = TypeVar("T")
# Options of torch's optimisers, which a method only takes from its own section.
METHOD_ONLY_OPTIONS = ("momentum", "nesterov", "dampening", "betas", "eps", "amsgrad", "maximize")


class _Decay(NamedTuple):
    """The weight decay of one tensor, which has the range from `begin` to `end` in the flat parameter vector."""

    begin: int
    end: int
    factor: float


class Groups:
    """The settings of the parameter groups, as the method sees them.

    A round keeps the first step size that it reads, because methods may multiply and divide by it in different places.

    Attributes:
        defaults: the `lr` and the `weight_decay` of the method. `lr` is 1 if the method has no single step size.
        lr: the current step size of the groups.
        pinned_step_size: the step size that this round has read, or None.
        step_key: dotted key of the method's step size, or None if `lr` cannot change it.
    """

    def __init__(self, algorithm: Algorithm, model: LoopModel) -> None:
        """Find the method's step size (`lr` in torch) and weight decay, which become the `defaults` of the groups."""
        self._algorithm, candidate_key = _with_replaceable_step_size(algorithm)
        self._range_by_parameter_id = _ranges_by_parameter_id(model)
        optimiser = getattr(self._algorithm, "optimiser", None)
        self._optimiser = optimiser if isinstance(optimiser, SGD | Adam | Muon) else None
        self.step_key, self.lr = _step_key_and_initial_lr(self._algorithm, candidate_key)
        self.defaults = {"lr": self.lr, "weight_decay": self._optimiser.weight_decay if self._optimiser else 0.0}
        self.pinned_step_size: float | None = None
        # A method that never reads its step size would ignore a scheduler, which is reported as an error.
        self._was_step_size_read = False
        # Most methods keep one step size for a whole round. The others get the latest `lr` whenever they read it.
        self._step_may_vary_in_round = _lets_step_vary_in_round(self._algorithm)
        # This lists the tensors' weight decays. It is None while all groups have the method's own decay.
        self._decays: list[_Decay] | None = None

    def update_from(self, groups: Sequence[dict[str, Any]]) -> None:
        """Take the current values of the groups.

        Raises:
            InputError: the method cannot follow them.
        """
        for key in METHOD_ONLY_OPTIONS:
            if any(key in group for group in groups):
                raise InputError(f"model: a group of parameters sets {key}. Set this option in the algorithm instead")
        self.lr = self._common_lr(groups)
        self._decays = self._decays_of(groups)

    def _common_lr(self, groups: Sequence[dict[str, Any]]) -> float:
        """Return the `lr` of the groups. Raise an error if they differ, or if the method cannot use it."""
        method_name = self._algorithm.called
        lrs = sorted({float(group["lr"]) for group in groups})
        if len(lrs) > 1:
            raise InputError(f"lr: got {lrs}, but a method has one step size. Give all groups the same lr")
        lr = lrs[0]
        previous_lr = self.lr
        is_step_size_fixed = self.step_key is None  # The method has no parameter that `lr` could replace.
        if lr != previous_lr and is_step_size_fixed:
            raise InputError(
                f"lr: got {lr:g}, but {method_name} has its own schedule, or no single field of the type StepSize."
                " Remove the scheduler"
            )
        if lr == 0 and self._algorithm.divides_by_step:
            raise InputError(f"lr: got 0, but {method_name} divides by its step size. Start the warm-up above 0")
        return lr

    def _decays_of(self, groups: Sequence[dict[str, Any]]) -> list[_Decay] | None:
        """Return the range and the weight decay of each trained tensor whose group has a decay other than 0.

        Return None if all groups have the method's own weight decay, so that the method needs no change.
        """
        if all(group["weight_decay"] == self.defaults["weight_decay"] for group in groups):
            return None
        self._check_decay_may_differ_by_group()
        ranges = self._range_by_parameter_id
        decays = []
        for group in groups:
            if group["weight_decay"]:
                group_ranges = [ranges[id(parameter)] for parameter in group["params"] if id(parameter) in ranges]
                decays += [_Decay(begin, end, float(group["weight_decay"])) for begin, end in group_ranges]
        return decays

    def _check_decay_may_differ_by_group(self) -> None:
        """Raise an error if the method cannot use a separate weight decay for each parameter group."""
        if self._optimiser is None:
            return  # `add_decay` then adds each group's decay to the gradient, which always works.
        # The method's optimiser applies the groups' decays. Two settings are not supported together with that:
        # a schedule for a parameter of the method, and `decay_biases: false`.
        exempts_biases = not getattr(self._optimiser, "decay_biases", True)
        if _has_schedules(self._algorithm) or exempts_biases:
            raise InputError(
                "weight_decay: groups with their own value exclude decay_biases: false, and schedules in the algorithm."
                " Remove that key, or use a scheduler of torch"
            )

    def unpin_step_size(self) -> None:
        """Let the method read a new step size."""
        self.pinned_step_size = None

    def refuse_ignored_lr(self) -> None:
        """Raise an error if a scheduler has changed `lr`, but the algorithm never reads its step size in a round."""
        if self.lr != self.defaults["lr"] and not self._was_step_size_read:
            raise InputError(
                f"lr: {self._algorithm.called} does not read {self.step_key} during a round, so it cannot follow a"
                " scheduler. Read it in `round`, and not only in `resolve`"
            )

    def add_decay(self, gradient: Gradient, point: torch.Tensor) -> None:
        """Add the weight decay of the groups to a gradient, in place, as SGD does."""
        if self._optimiser is not None:
            return  # The method's own optimiser applies the decay.
        for begin, end, factor in self._decays or ():
            # As in torch, a tensor that has got no gradient does not decay.
            if (begin, end) not in gradient.missing:
                gradient.values[begin:end].add_(point[begin:end].to(gradient.values), alpha=factor)

    def with_live_lr(self) -> Algorithm:
        """Return a copy of the method that always uses the current `lr` and `weight_decay` of torch's groups.

        The method and its optimiser are immutable, so these values cannot be assigned. Instead, each copy gets a
        subclass whose properties and methods look the values up when they are needed.
        """
        algorithm = self._algorithm
        optimiser_overrides = self._optimiser_overrides()
        if optimiser_overrides:
            optimiser = _with_class_attributes(_value_at(algorithm, "optimiser"), optimiser_overrides)
            algorithm = algorithm.derived(optimiser=optimiser)
        return _with_class_attributes(algorithm, self._method_overrides())

    def _method_overrides(self) -> dict[str, Any]:
        """Return the attributes that are overridden in the method's class for a training loop, by name.

        They switch off load balancing, and make the step size follow torch's `lr`.
        """
        # The engine moves clients between ranks to even out the costs that `Algorithm.work` estimates. A loop's data
        # cannot move, so `work` returns None, which means "no estimate".
        overrides: dict[str, Any] = {"work": lambda _self, _records: None}
        # A step size inside the optimiser is left to `_optimiser_overrides`.
        if self.step_key and self.step_key != "optimiser.step":
            overrides[self.step_key] = self._step_property()
        return overrides

    def _optimiser_overrides(self) -> dict[str, Any]:
        """Return the attributes that are overridden in the class of the method's optimiser, by name.

        - `step`, the optimiser's step size, follows torch's `lr`.
        - `_step`, the optimiser's update rule, applies the `weight_decay` of each group.
        """
        overrides: dict[str, Any] = {}
        if self.step_key == "optimiser.step":
            overrides["step"] = self._step_property()
        # If the method has schedules, groups may not have their own weight decay. The original update rule then stays.
        if self._optimiser and not _has_schedules(self._algorithm):
            update_rule = type(self._optimiser)._step
            overrides["_step"] = self._decaying_step(update_rule)
        return overrides

    def _step_property(self) -> property:
        """Return a property for the step size of a method or optimiser. It gives torch's `lr` until it is assigned."""
        return property(fget=self._step_size_of, fset=_fix_step_size)

    def _step_size_of(self, component: Any) -> float:
        """Return torch's `lr`, unless `_fix_step_size` has given this method or optimiser a constant step size."""
        if "_fixed_step" in vars(component):
            return component._fixed_step
        return self._read_and_pin_lr()

    def _read_and_pin_lr(self) -> float:
        """Return `lr` for the method. A round keeps the first value that it reads, unless the method lets it vary."""
        self._was_step_size_read = True
        if self.pinned_step_size is None or self._step_may_vary_in_round:
            self.pinned_step_size = self.lr
        return self.pinned_step_size

    def _decaying_step(self, plain_update: Any) -> Any:
        """Wrap an optimiser's update rule `_step`, so that each parameter group has its own weight decay."""

        def step_with_decays(optimiser: Any, x: Any, g: Any, moments: Any, k: Any, step: Any, reuse: bool) -> Any:
            """Apply the weight decay of each group, and then the optimiser's own update without its decay.

            `x` and `g` are the models and gradients, `k` is the number of the update, and `step` is the step size
            (None: the optimiser's). With `reuse`, `x` may be changed in place.
            """
            if self._decays is None:
                return plain_update(optimiser, x, g, moments, k, step, reuse)
            step = optimiser.step if step is None else step
            # AdamW and Muon shrink the weights directly. The others add the decay to the gradient.
            if optimiser.kind in ("adamw", "muon"):
                x = x if reuse else x.clone()
                current_step_size = warmed_up(step, optimiser.warm_up_steps, k, like=x)
                for begin, end, factor in self._decays:
                    x[:, begin:end] -= current_step_size * factor * x[:, begin:end]
            else:
                g = g.clone()
                for begin, end, factor in self._decays:
                    g[:, begin:end] += factor * x[:, begin:end]
            return plain_update(with_fields(optimiser, weight_decay=0.0), x, g, moments, k, step, reuse)

        return step_with_decays


def _fix_step_size(component: Any, step_size: float) -> None:
    """Give a method or optimiser a constant step size, so that it no longer follows torch's `lr`.

    This runs for a copy such as `algorithm.derived(eta=0.1)`, which must keep the value that it was given.
    """
    vars(component)["_fixed_step"] = step_size  # An ordinary assignment would fail, because the class is frozen.


def _has_schedules(algorithm: Algorithm) -> bool:
    """Return whether a parameter of the method follows a schedule of fedsim, which is a function of the round."""
    return bool(algorithm._changing)


def _ranges_by_parameter_id(model: LoopModel) -> dict[int, tuple[int, int]]:
    """Return the range (begin, end) of each trained parameter in the flat parameter vector, by the parameter's `id`."""
    return dict(zip(map(id, model.layout.trained), model.parameter_ranges, strict=True))


def _lets_step_vary_in_round(algorithm: Algorithm) -> bool:
    """Return whether the method's class itself sets `step_may_vary_in_round`.

    The attribute is not inherited, since a subclass may use the step size differently.
    """
    return vars(type(algorithm)).get("step_may_vary_in_round", False)


def _with_replaceable_step_size(algorithm: Algorithm) -> tuple[Algorithm, str | None]:
    """Return the algorithm, and the dotted key of the step size that a scheduler's `lr` can replace.

    The key is None if the method has no main step size, or has schedules of its own.
    """
    if _has_schedules(algorithm):
        return algorithm, None
    key = step_key(type(algorithm))
    if isinstance(algorithm, WithEta) and key == "eta":
        # This method has its step size twice, as `eta` and as `optimiser.step`. Only the second can follow a scheduler,
        # because a round reads `eta` at its start, before the scheduler has set the next `lr`. So `eta` is removed.
        return algorithm.derived(eta=None), "optimiser.step"
    return algorithm, key


def _step_key_and_initial_lr(algorithm: Algorithm, key: str | None) -> tuple[str | None, float]:
    """Return `key` and the method's step size under this dotted key, such as `("optimiser.step", 0.1)`.

    If there is no key, or its value is no number, return None and the placeholder 1.0, since torch needs some `lr`.
    """
    step_size = None if key is None else _value_at(algorithm, key)
    if isinstance(step_size, int | float):
        return key, float(step_size)
    return None, 1.0


def _value_at(component: Any, key: str) -> Any:
    """Return the attribute with a dotted name such as `optimiser.step`."""
    for name in key.split("."):
        component = getattr(component, name)
    return component


def _with_class_attributes(component: T, members: dict[str, Any]) -> T:
    """Return a copy of a frozen component, in a new subclass that has `members` as class attributes.

    Methods and properties only work on a class, and the original class must not change.
    """
    cls: Any = type(component)
    twin: Any = object.__new__(_subclass_of_same_name(cls, members))  # an instance without any attributes yet
    for name, value in _instance_attributes(component).items():
        if name not in members:
            object.__setattr__(twin, name, value)  # An ordinary assignment would fail, because the class is frozen.
    return twin


def _instance_attributes(component: Any) -> dict[str, Any]:
    """Return the fields that a dataclass object has, and its other attributes, by name."""
    names = [field.name for field in fields(component)]
    field_values = {name: getattr(component, name) for name in names if hasattr(component, name)}
    # Fields may be stored outside `__dict__`, which in turn may have attributes that are no fields.
    return getattr(component, "__dict__", {}) | field_values


def _subclass_of_same_name(cls: Any, members: dict[str, Any]) -> Any:
    """Return a subclass with these class attributes. It keeps the names of `cls`, so that messages stay the same."""
    names_of_class = {
        name: value for name, value in vars(cls).items() if name in ("kind", "__module__", "__qualname__")
    }
    metaclass = type(cls)
    return metaclass(cls.__name__, (cls,), names_of_class | members)
