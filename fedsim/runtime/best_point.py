"""Decides whether the result of a run is its best recorded point, and not its last one."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from fedsim.algorithms.federated_options import Federated
from fedsim.api.problem import smooth_part
from fedsim.components.registry import comes_with_fedsim
from fedsim.problems.black_boxes.base import BlackBox
from fedsim.problems.black_boxes.user_functions import OwnBlackBox

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared


def returns_best_point(p: Prepared, metrics: Collection[str]) -> bool:
    """Return whether a run of a custom black box records `loss` among its `metrics`, and may select a point by it."""
    box, scenario = smooth_part(p.problem), p.scenario
    is_custom = isinstance(box, OwnBlackBox) or (isinstance(box, BlackBox) and not comes_with_fedsim(box))
    # The values of a function that names `round` are not comparable between rounds.
    is_comparable = "loss" in metrics and "round" not in getattr(box, "_keywords", ())
    # With separate weights at the server, the method minimises another function than `loss`.
    is_objective = not (isinstance(p.algorithm, Federated) and len({*(p.algorithm.weights or ())}) > 1)
    is_wanted = (scenario.keep or {}).get("best", "loss") == "loss" and not scenario.is_tuning
    # A privacy guarantee would not cover the selection.
    is_allowed = scenario.privacy is None and not scenario.rules.returns_last_point
    return is_custom and is_comparable and is_objective and is_wanted and is_allowed
