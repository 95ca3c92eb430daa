"""What the methods of version 0.15.0 declared. Today's classes may have other defaults, so they are not asked."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.system.authors import is_of_fedsim

# The capitalised names are base classes of custom methods.
_WEIGHING_SAMPLES = {
    *("centralised", "diloco", "ditto", "fedavg", "fedavg_ft", "fedbn", "feddyn", "fednova", "fedper", "fedproto"),
    *("fedprox", "fedrep", "ifca", "local_only", "moon", "own_client", "pfedme", "scaffold", "OnGradients"),
}
_PRIVATE = {
    *("diff2_bvr_l_sgd", "diff2_gd", "diff2_gossip", "dp_fedavg", "dp_gd", "dp_gossip", "dp_sgd", "dp_srm"),
    "PrivateAlgorithm",
}


class Method(NamedTuple):
    """The method of a stored scenario.

    Attributes:
        names: its kind, or the kinds and the names of the built-in classes that it inherits from, the nearest first.
        own: the attributes that the user's classes define.
    """

    names: tuple[str, ...]
    own: Mapping[str, Any]

    @classmethod
    def of(cls, section: Any, base: Path) -> Method:
        kind = section.get("kind") if isinstance(section, Mapping) else section
        if isinstance(kind, str) and ":" not in kind:
            return cls((kind,), {})
        # Only the user's code knows its base classes. This loads torch, which reading results does not need.
        from fedsim.scenario.learning_rate import algorithm_class

        classes = (algorithm_class(section, base) or object).__mro__
        built_in = [each for each in classes if is_of_fedsim(each)]
        kinds = [vars(each)["kind"] for each in built_in if "kind" in vars(each)]
        own = {name: value for each in classes[::-1] if each not in built_in for name, value in vars(each).items()}
        return cls((*kinds, *(each.__name__ for each in built_in)), own)

    @property
    def kind(self) -> str:
        return self.own.get("kind", self.names[0] if self.names else "")

    @property
    def weighs_samples(self) -> bool:
        is_inherited = "WithEta" not in self.names and not _WEIGHING_SAMPLES.isdisjoint(self.names)
        return self.own.get("weighs_samples", is_inherited)

    @property
    def is_private(self) -> bool:
        return not _PRIVATE.isdisjoint(self.names)
