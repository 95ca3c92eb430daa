"""The links that each message of a cluster uses: the sender's upload, a route in the network, and a download."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.cluster.transfers import ACCESS, exchange, users_of
from fedsim.topology.physical_network import NO_LINK

if TYPE_CHECKING:
    from fedsim.cluster.platform import Platform

Reals = NDArray[np.float64]
Ints = NDArray[np.int64]
CACHED = 8  # number of patterns of messages whose routes are kept


class Routes(NamedTuple):
    """The routes of some messages that are sent in one step. Node n is the server.

    Attributes:
        source, target: int64 `[messages]`, nodes.
        sender_latency, further_latency: float64 `[messages]` s, the two parts of the latency.
        path: int64 `[messages, hops]`, indices in `Wiring.speeds`, padded with `NO_LINK`. The first `ACCESS` columns
            are the upload and the download.
        messages_by_link, link_offsets: the messages of link i lie between its offset and the next one.
    """

    source: Ints
    target: Ints
    sender_latency: Reals
    further_latency: Reals
    path: Ints
    messages_by_link: Ints
    link_offsets: Ints

    @property
    def site_links(self) -> Ints:
        """int64 `[messages, hops]`, the links of the network that each message uses, padded with `NO_LINK`."""
        return self.path[:, ACCESS:]


class Wiring:
    """All links of a cluster. Only its cache of routes changes, so copies of clocks can share it.

    Attributes:
        platform: the cluster.
        speeds: float64 bytes/s of the network's links, followed by the uploads and the downloads of the nodes and the
            server.
        n_site_links: number of the network's links.
    """

    def __init__(self, platform: Platform) -> None:
        """Number all links: those between sites (`n_site_links` of them), then all uploads, then all downloads.

        The server counts as one more node, after the others.
        """
        self.platform = platform
        site_link_speeds = np.zeros(0) if platform.sites is None else platform.sites.network.speed
        self.n_site_links = len(site_link_speeds)
        self.speeds = np.concatenate(
            [site_link_speeds, platform.upload, [platform.server_upload], platform.download, [platform.server_download]]
        )
        self._cache = deque[Routes](maxlen=CACHED)

    def initial_free_times(self) -> Reals:
        """Return the times at which the links of the network are free, at the start of a run."""
        return np.zeros(self.n_site_links)

    def between(self, source: Ints, target: Ints) -> Routes:
        """Return the routes of messages from `source[i]` to `target[i]`. The last few results are cached."""
        for routes in self._cache:
            if routes.source.tobytes() == source.tobytes() and routes.target.tobytes() == target.tobytes():
                return routes
        sites = self.platform.sites
        site_of = None if sites is None else sites.of_nodes
        # Each end of a message contributes to its latency. `_routes` adds the latency between their sites.
        sender_latency = self.platform.latency[source]
        receiver_latency = self.platform.latency[target]
        routes = self._routes(source, target, sender_latency, receiver_latency, site_of)
        self._cache.appendleft(routes)
        return routes

    def with_server(self, clients: Ints, site: int | None, is_up: bool) -> Routes:
        """Return the routes of the clients' messages to the server (`is_up`), or from it.

        `site` is the server's site. With None, the messages use no links between sites.
        """
        n = len(self.platform.upload)
        server = np.full(len(clients), n)  # The server counts as node n.
        source, target = (clients, server) if is_up else (server, clients)
        sites = self.platform.sites
        site_of = None if sites is None or site is None else np.append(sites.of_nodes, site)
        # For these routes, `sender_latency` covers both ends, client and server. So `further_latency` starts at 0, and
        # only gets the latency between their sites, which `_routes` adds.
        sender_latency = self.platform.to_server(clients)
        further_latency = np.zeros(len(clients))
        return self._routes(source, target, sender_latency, further_latency, site_of)

    def _routes(
        self, source: Ints, target: Ints, sender_latency: Reals, further_latency: Reals, site_of: Ints | None
    ) -> Routes:
        """Return the routes over the sender's upload, the receiver's download, and the links between their sites.

        `site_of` has the site of each node. The latency between the sites is added to `further_latency`.
        """
        # The links between sites are numbered first, then the uploads, then the downloads.
        n_site_links = self.n_site_links
        n_uploads = len(self.platform.upload) + 1  # one extra for the server
        first_download = n_site_links + n_uploads
        upload_links = n_site_links + source
        download_links = first_download + target
        path = np.column_stack([upload_links, download_links])
        sites = self.platform.sites
        if sites is not None and site_of is not None:
            site_links, site_latency = sites.network.routes(site_of[source], site_of[target])
            path = np.column_stack([path, site_links])
            further_latency = further_latency + site_latency
        path = np.ascontiguousarray(path)
        messages_by_link, link_offsets = users_of(path, len(self.speeds))
        return Routes(
            source=source.astype(np.int64),
            target=target.astype(np.int64),
            sender_latency=sender_latency,
            further_latency=further_latency,
            path=path,
            messages_by_link=messages_by_link,
            link_offsets=link_offsets,
        )

    def send(
        self, routes: Routes, sizes: Ints | Reals, node_ready_at: Reals, link_free_at: Reals, is_buffered: bool = False
    ) -> Reals:
        """Send the messages of one step, and return the time at which each has arrived.

        Args:
            sizes: bytes of each message.
            node_ready_at: when each node is ready. This call advances these times in place.
            link_free_at: when each link between sites is free. This call advances these times in place too.
            is_buffered: whether a sender neither waits until its receiver is ready, nor until its message arrives.
        """
        return exchange(*routes, sizes.astype(np.float64), self.speeds, node_ready_at, link_free_at, is_buffered)

    def load(self, routes: Routes, sizes: Ints | Reals) -> Reals:
        """Return the total bytes that messages of `sizes` bytes put on each link, in the order of `speeds`."""
        # `path` is `[messages, hops]`, with padding. A message puts its whole size on each of its links.
        is_link = routes.path != NO_LINK
        bytes_of_hops = np.broadcast_to(np.asarray(sizes, np.float64)[:, None], is_link.shape)
        totals = np.bincount(routes.path[is_link], weights=bytes_of_hops[is_link], minlength=len(self.speeds))
        return totals.astype(np.float64)
