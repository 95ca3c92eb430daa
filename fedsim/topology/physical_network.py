"""A physical network: sites, links with speeds and latencies, and the routes between the sites."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError, did_you_mean, few

if TYPE_CHECKING:
    from fedsim.topology.topology import Topology

Reals = NDArray[np.float64]
Ints = NDArray[np.int64]
NO_LINK = -1
MOST_SITES = 500  # up to which fedsim computes routes
HOP_SECONDS = 1e-9  # makes a route with fewer links win a tie


@dataclass(frozen=True, eq=False)
class Network:
    """Sites and directed links.

    A pair of sites with a link always uses it, because measured latencies often violate the triangle inequality. Other
    pairs use the route with the lowest latency.

    Attributes:
        names: names of the sites.
        links: int64 `[l, 2]`, sender and receiver, sorted by row. Every link has one in the opposite direction.
        speed: float64 `[l]` bytes/s.
        latency: float64 `[l]` s, one way.
        notes: remarks on how the network was read, for the user.
    """

    names: tuple[str, ...]
    links: Ints
    speed: Reals
    latency: Reals
    notes: tuple[str, ...] = ()

    @classmethod
    def of_edges(cls, topology: Topology, speed: Reals, latency: Reals) -> Network:
        """Return the network with a link in each direction of every edge. `speed` and `latency` are given per edge."""
        links = np.concatenate([topology.edges, topology.edges[:, ::-1]])
        order = np.argsort(links @ [topology.n, 1])  # by `sender * n + receiver`
        return cls(tuple(topology.names), links[order], np.tile(speed, 2)[order], np.tile(latency, 2)[order])

    def numbers(self, names: Iterable[str | int], key: str) -> Ints:
        """Return the numbers of some sites.

        Raises:
            InputError: a site does not exist. The message names `key`.
        """
        number_of = {name: number for number, name in enumerate(self.names)}
        wanted = [str(name) for name in names]
        for name in wanted:
            if name not in number_of:
                hint = did_you_mean(name, self.names)
                raise InputError(f"{key}: the network has no site {name!r}{hint}. Use one of {few(self.names)}")
        return np.array([number_of[name] for name in wanted], np.int64)

    def routes(self, source: Ints, target: Ints) -> tuple[Ints, Reals]:
        """Return the route of each message, given the sites `source [messages]` and `target [messages]`.

        The result has the indices of the links on each route, `[messages, hops]`, and the total latencies `[messages]`.
        Shorter routes are padded with `NO_LINK`.
        """
        lacks_direct_link = self._direct_links(source, target) == NO_LINK
        # All messages advance together, by one hop in each pass.
        hops = []
        here = source
        while (is_under_way := here != target).any():
            next_sites = self._sites_after_one_hop(here, target, is_routed=lacks_direct_link & is_under_way)
            # A message that has arrived gets `NO_LINK`, because no link leads from a site to itself.
            hops.append(self._direct_links(here, next_sites))
            here = next_sites
        # Without `reshape`, an empty list of hops would not have the shape `[hops, messages]`.
        links_by_hop = np.array(hops, np.int64).reshape(len(hops), len(source))
        links_by_message = links_by_hop.T
        return links_by_message, _sum_along_routes(links_by_message, self.latency)

    def _sites_after_one_hop(self, here: Ints, target: Ints, is_routed: NDArray[np.bool_]) -> Ints:
        """Return the next site of each message on its way from `here` to `target`. All arrays are `[messages]`.

        Messages with `is_routed` follow the routing table. The others go straight to their target, or stay there.
        """
        next_sites = target.copy()
        # The table `_next_site [target, current site]` is expensive, and is only computed on its first use.
        if is_routed.any():
            next_sites[is_routed] = self._next_site[target[is_routed], here[is_routed]]
        return next_sites

    def edge_seconds(self, sites: Ints, size: float) -> Reals:
        """Return the seconds `[sites, sites]` for a message of `size` bytes, in the slower direction of each pair.

        The time is the route's latency plus `size / speed` for every link on the route. With this sum, a graph that is
        built from the fastest edges avoids long routes, which would share links.
        """
        distinct, site_index = np.unique(sites, return_inverse=True)
        count = len(distinct)
        # One message is routed for each ordered pair of distinct sites.
        path, latency = self.routes(source=np.repeat(distinct, count), target=np.tile(distinct, count))
        seconds = (latency + _sum_along_routes(path, size / self.speed)).reshape(count, count)
        slower_direction = np.maximum(seconds, seconds.T)
        return slower_direction[np.ix_(site_index, site_index)]  # one row and column for each entry of `sites`

    def _direct_links(self, source: Ints, target: Ints) -> Ints:
        """Return the index of the link from each source to its target, or `NO_LINK`."""
        wanted_codes = source * len(self.names) + target
        # The binary search also gives a place for a code that does not exist, possibly after the last link.
        last_link = len(self._link_codes) - 1
        place = np.minimum(np.searchsorted(self._link_codes, wanted_codes), last_link)
        return np.where(self._link_codes[place] == wanted_codes, place, NO_LINK)

    @cached_property
    def _link_codes(self) -> Ints:
        """Each link as one number, `sender * n + receiver`, in ascending order."""
        return self.links @ [len(self.names), 1]

    @cached_property
    def _next_site(self) -> Ints:
        """int64 `[target, site]`, the next site on the route to a target."""
        from scipy.sparse import csr_array
        from scipy.sparse.csgraph import dijkstra

        n = len(self.names)
        if n > MOST_SITES:
            raise InputError(
                f"cluster: the network has {n} sites, but fedsim computes routes for at most {MOST_SITES}. List a link"
                " for every pair that communicates, or merge nearby sites"
            )
        # In the reversed graph, the predecessor on a route from the target is the next site towards it.
        backwards = csr_array((self.latency + HOP_SECONDS, (self.links[:, 1], self.links[:, 0])), shape=(n, n))
        _, predecessors = dijkstra(backwards, return_predecessors=True)
        return predecessors.astype(np.int64)


def _sum_along_routes(path: Ints, value_by_link: Reals) -> Reals:
    """Return the sum of a value of the links along each route."""
    return np.where(path == NO_LINK, 0.0, value_by_link[path]).sum(axis=1)
