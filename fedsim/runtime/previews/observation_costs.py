"""Estimates the time that observations add to a real job on a cluster. The simulated time leaves them out."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.engine.sums import bytes_of_sum, is_gathered
from fedsim.scenario.combinations import needs_server
from fedsim.topology.physical_network import NO_LINK

if TYPE_CHECKING:
    from fedsim.cluster.platform import Platform
    from fedsim.cluster.sites import Sites
    from fedsim.runtime.prepared import Prepared

# The routes between all pairs of more sites take too much memory. The estimate then only covers neighbours.
MOST_ROUTED_SITES = 200


def observation_costs(p: Prepared) -> dict[str, Any] | None:
    """Return the one-way `delays` and the `seconds` of the messages of an observation, and its interval `every`.

    They are lower bounds for the default metrics, with a process for each node. The result is None if the processes of
    a job only share the work of a simulation.
    """
    platform = p.platform
    n = p.topology.n
    if platform is None or n == 1 or p.algorithm.pools_records or not (p.kind.in_rounds or p.kind.gossips):
        return None
    # The ranks gather their counts first, and the terms of the metrics last.
    delays = 2
    bytes_to_peer = 0.0
    has_server = p.topology.is_server or (p.kind.in_rounds and needs_server(type(p.algorithm), vars(p.algorithm)))
    # In between, they compute the mean model, unless a server has it already.
    if not has_server:
        model_bytes = p.problem.dim * p.problem.dtype.itemsize
        delays += 1 if is_gathered(model_bytes, n) else 2
        bytes_to_peer = bytes_of_sum(model_bytes, [1] * n) / n

    latency = np.sort(platform.latency)[-2:].sum()
    seconds_per_byte = (n - 1) / min(platform.upload.min(), platform.download.min())
    if platform.sites is not None:
        between_sites = _slowest_between_sites(platform, platform.sites)
        latency, seconds_per_byte = np.maximum([latency, seconds_per_byte], between_sites)
    seconds = float(delays * latency + bytes_to_peer * seconds_per_byte)
    return {"delays": delays, "seconds": seconds, "every": p.scenario.record.get("every", 1)}


def observation_lines(costs: dict[str, Any], forecast: dict[str, Any]) -> list[str]:
    """Return the line that compares `observation_costs` with the forecast on the cluster."""
    interval_seconds = costs["every"] * forecast.get("round_seconds", forecast.get("unit_seconds", 0.0))
    if not interval_seconds:
        return []
    return [
        f"  real job   an observation for which all processes meet adds at least {costs['seconds']:.3g} s,"
        f" or {100 * costs['seconds'] / interval_seconds:,.0f} % with record.every: {costs['every']:g}"
    ]


def _slowest_between_sites(platform: Platform, sites: Sites) -> tuple[float, float]:
    """Return the longest latency, and the seconds of the busiest link, if each node sends a byte to each other one."""
    network = sites.network
    n_nodes = np.bincount(sites.of_nodes, minlength=len(network.names))
    access_latency = np.zeros(len(n_nodes))
    np.maximum.at(access_latency, sites.of_nodes, platform.latency)
    pairs = np.argwhere(~np.eye(len(n_nodes), dtype=bool)) if len(n_nodes) <= MOST_ROUTED_SITES else network.links
    pairs = pairs[n_nodes[pairs].all(axis=1)]
    path, latency = network.routes(pairs[:, 0], pairs[:, 1])
    pair_of_hop, _ = np.nonzero(path != NO_LINK)
    load = np.bincount(path[path != NO_LINK], n_nodes[pairs].prod(axis=1)[pair_of_hop], len(network.speed))
    return (latency + access_latency[pairs].sum(axis=1)).max(initial=0.0), (load / network.speed).max(initial=0.0)
