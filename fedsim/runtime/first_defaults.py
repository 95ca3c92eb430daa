"""The defaults of version 0.1.0 that have changed. Its runs did not record their parameters, but continue with them."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

Sections = Mapping[str, Any]


def first_defaults(scenario: Sections, facts: Sections) -> dict[str, Any]:
    """Return the algorithm's defaults in version 0.1.0, the first release, where today's defaults differ.

    A run of that version needs them to resume. `scenario` and `facts` are the content of its `scenario.yaml` and
    `run.json`.
    """
    with suppress(KeyError, TypeError):  # The scenario lacks a key, or an object stood in for its section.
        if _is_lead_with_changed_defaults(scenario, facts):
            return {"gamma": 1.0, "alpha": 0.5, "compress": {"levels": 8, "block": None}}
        if _is_gossip_method_with_coarse_compressor(scenario, facts):
            return {"gamma": 0.5, "gamma_x": 0.5, "gamma_y": 0.5}  # for CHOCO-SGD, BEER and CDProxSGT
    return {}


def _is_lead_with_changed_defaults(scenario: Sections, facts: Sections) -> bool:
    """Return whether this is a run of LEAD that relies on a default which may have changed since version 0.1.0."""
    algorithm = scenario["algorithm"]
    keys_left_to_default = {"gamma", "alpha", "compress"} - algorithm.keys()
    if algorithm["kind"] != "lead" or not keys_left_to_default:
        return False
    # Today's defaults of gamma and alpha depend on the compressor, so they may have changed for the user's compressor.
    if "compress" in algorithm:
        return True
    # For the default compressor, gamma and alpha are as before. But it now works in blocks, which only makes a
    # difference if the model is larger than one block.
    default_block_size = 64
    return facts["problem"]["dim"] > default_block_size


def _is_gossip_method_with_coarse_compressor(scenario: Sections, facts: Sections) -> bool:
    """Return whether a run of CHOCO-SGD, BEER or CDProxSGT uses a compressor with a high variance (a coarse one).

    These methods now scale such a compressor down, which version 0.1.0 did not do. The run's constants named "omega..."
    give the relative variance. The threshold is lower for `random_k`.
    """
    algorithm = scenario["algorithm"]
    if algorithm["kind"] not in ("choco_sgd", "beer", "cdproxsgt"):
        return False
    relative_variances = [constant["value"] for constant in facts["constants"] if constant["name"].startswith("omega")]
    max_unscaled_variance = 0.65 if algorithm["compress"]["kind"] == "random_k" else 1.6
    return max(relative_variances, default=0.0) > max_unscaled_variance
