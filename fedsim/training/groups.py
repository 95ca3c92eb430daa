"""Lets a method follow the options of torch's parameter groups, which scripts and schedulers change.

A method is a frozen dataclass, which may read its step size anywhere in a round, and may copy itself. The copy that
runs here therefore belongs to a subclass in which these options are properties.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from fedsim.algorithms.diloco import DiLoCo
from fedsim.algorithms.gradient_method import WithCorrection, share_of_peak
from fedsim.algorithms.on_gradients import WithEta
from fedsim.algorithms.optimisers import SGD, Adam, Muon
from fedsim.algorithms.spaces import step_key
from fedsim.api.algorithm import Algorithm
from fedsim.api.frozen import field_values, with_fields
from fedsim.api.step_sizes import STEEP_RISE, note_on_rise
from fedsim.components.registry import comes_with_fedsim
from fedsim.errors import FedsimWarning, InputError
from fedsim.training.model import START_AGAIN, Gradient, LoopModel
from fedsim.training.updates import GroupedUpdate

# A group may only have these options of torch's optimisers if they are among its `defaults`.
OPTIONS_OF_TORCH = (
    "momentum",
    "nesterov",
    "dampening",
    "betas",
    "eps",
    "amsgrad",
    "maximize",
    "decoupled_weight_decay",
)


class Scheduled(NamedTuple):
    """The options of a group that schedulers change, under their names in fedsim's optimisers. Absent ones are 0."""

    step: float
    momentum: float
    beta1: float
    beta2: float


class Groups:
    """The options of the parameter groups, as the method sees them.

    A round keeps the first values that it reads, because methods may multiply and divide by the step size in different
    places. Methods with `step_may_vary_in_round` get the latest ones.

    Attributes:
        defaults: the options of the method, under torch's names. `lr` is 1 if the method has no single step size.
        step_key: dotted key of the method's step size, or None if `lr` cannot change it.
        current: the values of each group in the latest step.
        pinned: the values that this round has read, or None.
        peak: the largest step size that an earlier round has read, or 0.
        update: applies the method's optimiser to each group, or None if it has none or has schedules of its own.
    """

    def __init__(self, algorithm: Algorithm, model: LoopModel) -> None:
        has_schedules = bool(algorithm._changing)
        key = None if has_schedules else step_key(type(algorithm))
        if isinstance(algorithm, WithEta) and key == "eta":
            # This method has its step size twice. Only `optimiser.step` can follow a scheduler, because a round reads
            # `eta` at its start, before the scheduler has set the next `lr`.
            algorithm = algorithm.derived(eta=None)
            key = "optimiser.step"
        step = None if key is None else attrgetter(key)(algorithm)
        self.step_key = key if isinstance(step, int | float) else None
        self._algorithm = algorithm
        self._model = model
        # A subclass may use the step size differently, so it does not inherit this.
        self._may_vary_in_round = vars(type(algorithm)).get("step_may_vary_in_round", False)

        optimiser = getattr(algorithm, "optimiser", None)
        self._optimiser = optimiser if isinstance(optimiser, SGD | Adam | Muon) else None
        self.defaults: dict[str, Any] = {
            "lr": float(step) if isinstance(step, int | float) else 1.0,
            "weight_decay": self._optimiser.weight_decay if self._optimiser else 0.0,
        }
        self.update: GroupedUpdate | None = None
        if self._optimiser and not has_schedules:
            self.update = GroupedUpdate(self._optimiser, model.parameter_ranges, comes_with_fedsim(algorithm))
            # On a graph, plain steps are part of the method's formula, so a momentum must come from its section.
            if isinstance(optimiser, SGD | Muon) and (optimiser.momentum or self.step_key == "optimiser.step"):
                self.defaults["momentum"] = optimiser.momentum
            if isinstance(optimiser, Adam | Muon):
                self.defaults["betas"] = (optimiser.beta1, optimiser.beta2)

        self.current: list[Scheduled] = []
        self.pinned: list[Scheduled] | None = None
        self.peak = 0.0
        self._decays: list[float] = []
        self._group_of_tensor: list[int] = []
        self._parameter_ids: set[int] | None = None
        self._was_step_size_read = False

    @property
    def has_moments(self) -> bool:
        """Whether the method's optimiser remembers earlier gradients."""
        return isinstance(self._optimiser, Adam | Muon) or any(values.momentum for values in self.current)

    def read(self, groups: Sequence[dict[str, Any]]) -> None:
        """Give torch's groups the `defaults` that they lack, and take their current values.

        Raises:
            InputError: the method cannot follow them.
        """
        for group in groups:
            for key, default in self.defaults.items():
                group.setdefault(key, default)
            for key in OPTIONS_OF_TORCH:
                if key in group and key not in self.defaults:
                    raise InputError(
                        f"model: a group of parameters sets {key}. Set this option in the algorithm instead"
                    )

        group_by_id = {id(parameter): number for number, group in enumerate(groups) for parameter in group["params"]}
        self._parameter_ids = self._parameter_ids or set(group_by_id)
        if group_by_id.keys() != self._parameter_ids:
            raise InputError(f"model: param_groups has gained or lost parameters. {START_AGAIN}")

        self._warn_of_rise(float(groups[0]["lr"]))
        self._check_lrs(sorted({float(group["lr"]) for group in groups}))
        decays = [float(group["weight_decay"]) for group in groups]
        if self._optimiser and not self.update and set(decays) != {self.defaults["weight_decay"]}:
            raise InputError(
                "weight_decay: groups with their own value exclude schedules in the algorithm. Use a scheduler of torch"
            )
        self._decays = decays
        self._group_of_tensor = [group_by_id[id(parameter)] for parameter in self._model.layout.trained]
        self.current = [
            Scheduled(float(group["lr"]), float(group.get("momentum", 0)), *map(float, group.get("betas", (0, 0))))
            for group in groups
        ]

    def _warn_of_rise(self, lr: float) -> None:
        """Warn if a scheduler restarts the step size of a method whose formula magnifies this."""
        last = self.current[0].step if self.current else self.peak
        if self._algorithm._magnifies_rises and last < self.peak and lr > STEEP_RISE * last:
            warnings.warn(f"lr: {note_on_rise(self._algorithm.called)}", FedsimWarning, stacklevel=5)

    def _check_lrs(self, lrs: list[float]) -> None:
        """Raise an error if the method cannot use these different values of `lr`."""
        name = self._algorithm.called
        if len(lrs) > 1 and not (self.update and self.step_key == "optimiser.step"):
            raise InputError(f"lr: got {lrs}, but a method has one step size. Give all groups the same lr")
        if self.step_key is None and lrs[0] != self.defaults["lr"]:
            raise InputError(
                f"lr: got {lrs[0]:g}, but {name} has its own schedule, or no single field of the type StepSize."
                " Remove the scheduler"
            )
        if 0 in lrs and self._algorithm.divides_by_step:
            raise InputError(f"lr: got 0, but {name} divides by its step size. Start the warm-up above 0")

    def refuse_ignored_lr(self) -> None:
        """Raise an error if a scheduler has changed `lr`, but the method has never read its step size in a round."""
        if not self._was_step_size_read and any(values.step != self.defaults["lr"] for values in self.current):
            raise InputError(
                f"lr: {self._algorithm.called} does not read {self.step_key} during a round, so it cannot follow a"
                " scheduler. Read it in `round`, and not only in `resolve`"
            )

    def add_decay(self, gradient: Gradient, point: torch.Tensor) -> None:
        """Add the weight decay to a gradient in place, as SGD does, unless the method has an optimiser for that."""
        if self._optimiser or not any(self._decays):
            return
        for (begin, end), group in zip(self._model.parameter_ranges, self._group_of_tensor, strict=True):
            # As in torch, a tensor that has got no gradient does not decay.
            if self._decays[group] and (begin, end) not in gradient.missing:
                gradient.values[begin:end].add_(point[begin:end].to(gradient.values), alpha=self._decays[group])

    def following_algorithm(self) -> Algorithm:
        """Return a copy of the method that uses the values of the groups."""
        algorithm = self._algorithm
        # Nothing in DiLoCo reads the workers' mean after the server's step.
        members: dict[str, Any] = {"_overwrites_mean": True} if type(algorithm) is DiLoCo else {}
        optimiser_members: dict[str, Any] = {}
        if self.step_key == "optimiser.step":
            optimiser_members["step"] = self._property("step")
        elif self.step_key:
            members[self.step_key] = self._property("step", self.step_key)
            if isinstance(algorithm, WithCorrection):
                members["_share_of_peak"] = property(lambda method: share_of_peak(method.step, self.peak))

        if self.update:
            names = ("momentum",) * ("momentum" in self.defaults) + ("beta1", "beta2") * ("betas" in self.defaults)
            optimiser_members |= {name: self._property(name) for name in names}
            optimiser_members |= self.update.members(partial(self._fields_by_tensor, names))
        if optimiser_members:
            algorithm = algorithm.derived(
                optimiser=_with_members(attrgetter("optimiser")(algorithm), optimiser_members)
            )
        return _with_members(algorithm, members)

    def _values_of_round(self, reads_step_size: bool) -> list[Scheduled]:
        """Return the values of each group for the method. Reading the step size pins them for the round."""
        if reads_step_size:
            self._was_step_size_read = True
            self.pinned = self.pinned or self.current
        return self.current if self._may_vary_in_round else self.pinned or self.current

    def _property(self, option: str, field: str | None = None) -> property:
        """Return a property with the common value of all groups. A copy that was given its own value keeps it."""
        field = field or option

        def get(component: Any) -> float:
            if field in vars(component):
                return vars(component)[field]
            values = sorted({getattr(group, option) for group in self._values_of_round(option == "step")})
            if len(values) > 1:
                key = {"step": "lr", "momentum": "momentum"}.get(option, "betas")
                raise InputError(
                    f"{key}: got {values}, but {self._algorithm.called} needs one value. Give all groups the same {key}"
                )
            return values[0]

        return property(get, lambda component, value: vars(component).update({field: value}))

    def _fields_by_tensor(self, names: Sequence[str], optimiser: Any, step: Any) -> list[dict[str, Any]]:
        """Return the fields of the optimiser for each trained tensor. `step` is None, or a step size for all."""
        takes_lr = step is None and "step" not in vars(optimiser)
        fields_by_group = []
        for values, decay in zip(self._values_of_round(takes_lr), self._decays, strict=True):
            fields = {name: getattr(values, name) for name in names if name not in vars(optimiser)}
            if takes_lr:
                fields["step"] = values.step
            else:
                fields["step"] = optimiser.step if step is None else step
            fields["weight_decay"] = optimiser.weight_decay if decay == self.defaults["weight_decay"] else decay
            fields_by_group.append(fields)
        return [fields_by_group[group] for group in self._group_of_tensor]


def _with_members[T](component: T, members: dict[str, Callable[..., Any] | property]) -> T:
    """Return a copy of a frozen dataclass, in a subclass that has further methods and properties."""
    cls: Any = type(component)
    # The subclass keeps the names of its class, so that messages stay the same.
    names = {name: value for name, value in vars(cls).items() if name in ("kind", "__module__", "__qualname__")}
    subclass = type(cls)(cls.__name__, (cls,), names | members)
    # Fields may be stored outside `__dict__`, which in turn may have attributes that are no fields.
    attributes = getattr(component, "__dict__", {}) | field_values(component)
    return with_fields(
        object.__new__(subclass), **{name: attributes[name] for name in attributes if name not in members}
    )
