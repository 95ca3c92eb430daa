"""The base of the private methods that need no step size and no radius on a table."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import torch

from fedsim.algorithms.private import PrivateAlgorithm, noise_weight
from fedsim.api.algorithm import Auto, Constant, Draws, Oracle, Setting
from fedsim.api.privacy import Charge, Clip, Planned, Release, Spend
from fedsim.api.ranges import Fraction
from fedsim.api.step_sizes import Polynomial
from fedsim.components.registry import comes_with_fedsim
from fedsim.errors import InputError
from fedsim.privacy.gaussian import mu_of
from fedsim.privacy.standard_units import Units
from fedsim.privacy.table_rule import SCALING_RELEASES, Rule

SCALING = "scaling"  # the name of the releases


@dataclass(frozen=True, kw_only=True)
class OnTables(PrivateAlgorithm):
    """A private method that can take its steps for standardised columns. Its state has a field `scaling`.

    Attributes:
        standardise: share of the privacy budget for noisy means and deviations of a table's columns. The step size and
            the radii then refer to the standardised columns, and `eta: auto` and missing radii follow from public
            numbers. The default is auto for a linear model or a perceptron on a table, unless you set a step size.
        standard_start: whether the initial weights are meant for the standardised columns, so that zeros predict the
            mean. This is the default together with `standardise`, unless the scenario has a section `start`.
    """

    _points: ClassVar[tuple[str, ...]] = ("x",)  # the fields of the state that are models

    standardise: Fraction | Auto | None = None
    standard_start: bool = False
    _units: Units | None = field(default=None, init=False, repr=False)

    @classmethod
    def _keys_on_tables(cls) -> dict[str, Any]:
        """Return the defaults for a table, if the user has given no step size."""
        return {"eta": "auto", "standardise": "auto"}

    @abstractmethod
    def _first_step(self, rule: Rule, rounds: int) -> float:
        """Return the start of `eta: auto` for standardised columns."""

    @abstractmethod
    async def _step(self, s: Any, k: int, f: Oracle, rng: Draws) -> Any:
        """Return the state after round k, in the coordinates of `s` and `f`."""

    def scheduled(self, rounds: int, setting: Setting) -> Any:
        """With `standardise`, compute its share, the radii and the step sizes."""
        if self.standardise is None:
            if self.standard_start:
                raise InputError("algorithm.standard_start: this needs standardise. Set that key, or remove this one")
            return super().scheduled(rounds, setting)
        if not (comes_with_fedsim(self) and self._keys_on_tables()):
            raise InputError(f"algorithm.standardise: {self.called} does not support this key. Remove it")
        privacy = setting.privacy
        if privacy is None:
            units = Units.of(setting.problem, noise=0.0, factor=1)
        elif privacy.epsilon is None or privacy.calibration == "paper":
            raise InputError("algorithm.standardise: this needs privacy.epsilon with the exact calibration. Set these")
        else:
            # An unsuitable trust needs its own error first.
            self.derived(eta=1.0, **dict.fromkeys(self.radii, 1.0)).resolve(setting)
            noise = noise_weight(setting) / mu_of(privacy.epsilon, privacy.delta)
            units = Units.of(setting.problem, noise, privacy.factor)

        share = units.rule.scaling_share(units.radius) if self.standardise == "auto" else self.standardise
        radii = {name: getattr(self, name) or units.rule.radii()[name] for name in self.radii} if privacy else {}
        completed: Any = self.derived(**radii, standardise=share if units.measured else 0.0, _units=units)
        if completed.eta == "auto":
            completed = completed.derived(eta=Polynomial(first=completed._first_step(units.rule, rounds)))
        return PrivateAlgorithm.scheduled(completed, rounds, setting)

    @property
    def _scaling_share(self) -> float:
        return self.standardise if isinstance(self.standardise, float) else 0.0

    def _with_scaling(self, *plan: Planned) -> tuple[Planned, ...]:
        """Return a plan with the releases of the standardisation."""
        if not (share := self._scaling_share):
            return plan
        of_others = sum(release.share for release in plan if release.count)
        return (*plan, Planned(SCALING, SCALING_RELEASES, share / (1 - share) * of_others))

    def _first_scaling(self) -> torch.Tensor | None:
        return self._units and self._units.first_scaling(is_measured=bool(self._scaling_share))

    async def round(self, s: Any, k: int, f: Any, rng: Draws) -> Any:
        """Take one step. With `standardise`, round 0 first measures the columns."""
        units = self._units
        if units is None:
            return await self._step(s, k, f, rng)
        scaling = await self._measured(units, s.scaling, f) if k == 0 and self._scaling_share else s.scaling
        # Between the rounds, the state has the problem's own coordinates, like the start and all results.
        names = () if k == 0 and self.standard_start else self._points
        s = replace(s, scaling=scaling, **{name: units.to_standard(getattr(s, name), scaling) for name in names})
        s = await self._step(s, k, f.in_units(units, scaling), rng)
        return replace(s, **{name: units.to_given(getattr(s, name), scaling) for name in self._points})

    async def _measured(self, units: Units, scaling: torch.Tensor, f: Any) -> torch.Tensor:
        """Return the scaling after all its releases."""
        charges = [Charge(SCALING, step) for step in range(SCALING_RELEASES)]
        deviation = units.rule.scaling_noise(units.radius, self._scaling_share)
        await Spend(0, tuple(charges))
        for charge in charges:
            means = f.mean_terms(units, scaling, Clip(units.radius))
            scaling = units.refined(scaling, await self._noisy_mean(means, charge, units.radius, f), deviation)
        return scaling

    async def _noisy_mean(self, rows: torch.Tensor, charge: Charge, radius: float, f: Oracle) -> torch.Tensor:
        """Return the weighted mean of the nodes' rows with noise, `[1, columns]`."""
        return await Release(0, rows, charge, radius)

    def constants(self, setting: Setting) -> tuple[Constant, ...]:
        if self._units is None:
            return super().constants(setting)
        radii = [
            Constant(name, value, "for standardised columns") for name in self.radii if (value := getattr(self, name))
        ]
        share = Constant("standardise", self._scaling_share, "share of the budget for means and deviations")
        return (*super().constants(setting), *radii, share)
