"""Places the nodes of a topology at the sites of a physical network."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedsim.cluster.sections import Cluster, Links, SiteNetwork
from fedsim.errors import Coded, InputError, code_of, few
from fedsim.topology.physical_network import MOST_SITES, Network
from fedsim.topology.topology import Topology, unmatched_names

Reals = NDArray[np.float64]
Ints = NDArray[np.int64]
MEGABIT = 1e6 / 8  # bytes


@dataclass(frozen=True, eq=False)
class Sites:
    """A network, and the places of the nodes in it.

    Attributes:
        network: sites and links.
        of_nodes: int64 `[n]`, the site of each node.
        model_bytes: size of a model, for which the server is placed and an all-reduce is planned.
        sum: how nodes compute a sum: server, ring or tree.
        server: site of the server, or None for the best one.
        routes_sums: whether sums are routed over the links. Otherwise, the server is one slowest link away from every
            node.
    """

    network: Network
    of_nodes: Ints
    model_bytes: int
    sum: str = "server"
    server: int | None = None
    routes_sums: bool = True


def sites_of(
    cluster: Cluster, topology: Topology, base: Path, model_bytes: int, pairs_by_name: bool = True
) -> Sites | None:
    """Return the physical network of a cluster with the site of each node, or None if it has no network.

    Without the section `cluster.network`, speeds in `links.edges` make the topology itself the network.

    Raises:
        InputError: the network cannot be read, or does not fit the topology or other keys.
    """
    links = cluster.links or Links()
    section = cluster.network
    if section is None:
        return _sites_from_edges(links, topology, model_bytes)
    from fedsim.topology.readers.networks import read

    _refuse_other_keys(cluster, section, links)
    network = read(section, base, "cluster.network")
    site_of_node, notes = _sites_of_nodes(section, network, topology, pairs_by_name)
    has_unlimited_uploads = links.upload is None and cluster.devices is None
    if has_unlimited_uploads and len(np.unique(site_of_node)) < topology.n:
        note = "cluster.network: messages between nodes at one site take no time. Limit them with cluster.links.upload"
        notes.append(note)
    network = replace(network, notes=(*network.notes, *notes))
    server = None
    if section.server is not None:
        server = int(network.numbers([section.server], "cluster.network.server")[0])
    # `sum` says how sums are computed: by a server, on a ring or on a tree.
    return Sites(network, site_of_node, model_bytes, sum=section.sum, server=server)


def _refuse_other_keys(cluster: Cluster, section: SiteNetwork, links: Links) -> None:
    """Raise an error if other keys of the cluster contradict its network, or the all-reduce on it."""
    if links.edges is not None:
        raise InputError("cluster.network: cluster.links.edges also describes the links. Remove one of them")
    if section.sum == "server":
        return
    of_server = {"network.server": section.server, "links.server": links.server, "deadline": cluster.deadline}
    for key, value in of_server.items():
        if value is not None:
            raise InputError(
                f"cluster.{key}: an all-reduce on a {section.sum} has no server. Remove it, or use sum: server"
            )
    if cluster.offline or cluster.churn:
        raise InputError(
            f"cluster.network.sum: an all-reduce on a {section.sum} needs all nodes in every round. Use sum: server, or"
            " remove offline and churn"
        )


def _sites_of_nodes(
    section: SiteNetwork, network: Network, topology: Topology, pairs_by_name: bool
) -> tuple[Ints, list[str]]:
    """Return the number of each node's site, and a note if named clients are placed by position.

    The first of these rules that applies decides:

    1. The scenario or the topology lists the site of each node. If both do, they must agree.
    2. If the nodes or their clients have names of sites, each one is at the site of its name.
    3. Node i is at site i.
    """
    key = "cluster.network.sites"
    listed = tuple(str(site) for site in section.sites or ())
    if topology.original is not None and listed == (topology.original.sites or tuple(topology.original.names)):
        listed = ()  # This list only repeats what the graph says, in the order that it had before it was renumbered.
    if listed and topology.sites and listed != topology.sites:
        raise InputError(f"{key}: the topology was designed for other sites. Give topology.network the same sites")
    site_names = listed or topology.sites
    if site_names:
        if len(site_names) != topology.n:
            raise InputError(f"{key}: got {len(site_names)} sites for {topology.n} nodes. List the site of each node")
        return network.numbers(site_names, key), []

    sites = set(network.names)
    has_named_nodes = topology.labels is not None
    if has_named_nodes and sites.issuperset(topology.names):
        return network.numbers(topology.names, key), []
    if topology.clients and sites.issuperset(topology.clients):
        return network.numbers(topology.clients, key), []
    # Mere numbers of nodes only count as names if they leave no site out.
    if pairs_by_name and sites == set(topology.names):
        return network.numbers(topology.names, key), []
    if (topology.original or topology).labels is not None and not topology.is_server:
        unplaced = next(name for name in topology.names if name not in sites)
        raise InputError(f"{key}: missing, and no site has the name of node {unplaced!r}. List the site of each node")

    if len(sites) != topology.n:
        raise InputError(
            f"{key}: missing, but the network has {len(sites)} sites for {topology.n} nodes. List the site of each node"
        )
    if not topology.clients:
        return np.arange(topology.n), []
    examples = few((f"{client} is at {site}" for client, site in zip(topology.clients, network.names, strict=True)), 5)
    unmatched = unmatched_names(topology.clients, network.names, "sites")
    note = f"cluster.network: clients and sites have different names, so they are paired by position: {examples}"
    return np.arange(topology.n), [Coded(f"{note}{unmatched}, or set {key}", code_of(unmatched))]


def _sites_from_edges(links: Links, topology: Topology, model_bytes: int) -> Sites | None:
    """Return the network whose links are the edges of the topology, or None if `links.edges` gives no such links.

    `links.edges` is None, one speed in Mbit/s for all edges, or "graph" for the speeds in the topology's file.
    """
    if links.edges is None:
        return None
    site_of_node = np.arange(topology.n)
    if links.edges == "graph":
        network = Network.of_edges(topology, _speeds_of_edges(topology), _latencies(topology))
        # Sums over all nodes are routed over the edges, unless the graph has too many routes to compute.
        is_small = topology.n <= MOST_SITES
        return Sites(network, site_of_node, model_bytes, routes_sums=is_small)

    # From here on, all edges have the same speed.
    if topology.is_server:
        # Each edge is one client's own connection. `platform_of` limits its speed, which needs no network.
        return None
    speed = np.full(topology.m, float(links.edges)) * MEGABIT
    latency = np.zeros(topology.m)
    network = Network.of_edges(topology, speed, latency)
    # Sums over all nodes are not routed: each node reaches a server directly, at most at the speed of an edge.
    return Sites(network, site_of_node, model_bytes, routes_sums=False)


def _speeds_of_edges(topology: Topology) -> Reals:
    """Return the speed of each edge in the topology's file, in bytes/s. Edges without one get the median."""
    bits_per_second = _with_median_in_gaps(topology.link_speeds)
    if bits_per_second is None:
        raise InputError(
            f"cluster.links.edges: topology {topology.name!r} does not contain the speed of its edges. Add an "
            "edge attribute mbit (Mbit/s) or LinkSpeedRaw (bit/s) to the graph file, or give one number for all "
            "edges"
        )
    return bits_per_second / 8


def _latencies(topology: Topology) -> Reals:
    """Return the latency of each edge in the topology's file, or zeros if it has none."""
    if topology.link_latencies is None:
        return np.zeros(topology.m)
    latency = _with_median_in_gaps(topology.link_latencies)
    if latency is None or not (np.isfinite(latency) & (latency >= 0)).all():
        raise InputError(
            f"cluster.links.edges: topology {topology.name!r} has latencies that are no positive numbers. Write"
            " milliseconds without a unit"
        )
    return latency


def _with_median_in_gaps(values: Reals | None) -> Reals | None:
    """Return the values of the edges with their median in the gaps, or None if no edge has one."""
    if values is None or np.isnan(values).all():
        return None
    return np.where(np.isnan(values), np.nanmedian(values), values)
