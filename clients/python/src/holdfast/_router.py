"""Finds the address of the leader that will serve a request. It does no I/O, and takes no locks.

Any node forwards requests, so routing only saves a hop, and no request waits for it. The router
emits inquiries, which its owner sends in the background. Until one has shown that an address leads
to the right cluster, no request is routed there.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from ._config import is_address
from ._routes import Place, Routes
from .v1 import cluster_pb2 as pb
from .v1 import common_pb2 as common

MISSES_MAX = 16
"""The number of responses that the map does not explain, after which it is fetched."""

# The rest between two fetches, or two probes of one address, doubles while they achieve nothing.
_REST_MIN = 2.0
_REST_MAX = 60.0


@dataclass(frozen=True)
class Inquiry:
    """A request for the map."""

    address: str
    is_probe: bool = False
    """Whether it is to show where the address leads."""
    advertiser: int = 0
    """The node that advertises a probed address. If there is one, the cluster's ID is enough."""


@dataclass
class _Pace:
    due: float = 0.0
    rest: float = 0.0

    def begin(self, now: float) -> bool:
        if now < self.due:
            return False
        # This only matters if an exception keeps the inquiry from being sent.
        self.due = now + _REST_MAX
        return True

    def finish(self, now: float, *, has_helped: bool) -> None:
        self.rest = _REST_MIN if has_helped else min(max(2 * self.rest, _REST_MIN), _REST_MAX)
        self.due = now + self.rest


@dataclass
class _Link:
    node: int = 0
    """The node that a probe has confirmed since the last failure."""
    probes: _Pace = field(default_factory=_Pace)


class Router:
    def __init__(self, endpoints: Iterable[str], *, endpoints_only: bool) -> None:
        self.cluster = ""
        """The ID of the client's cluster in hexadecimal, which the owner sets once."""
        self.inquiries: list[Inquiry] = []
        """The owner removes these, sends them, and calls `conclude` for each."""
        self.obsolete: list[str] = []
        """The owner removes these addresses, and closes their connections."""
        self._endpoints = set(endpoints)
        self._endpoints_only = endpoints_only
        self._routes = Routes(pb.MapResponse())
        self._misses = 0
        self._fetches = _Pace()
        self._links: dict[str, _Link] = {}
        # The endpoints that no node advertises, such as port forwards.
        self._aliases: set[str] = set()

    def route(self, keyspace: str, place: Place, now: float) -> str | None:
        if not (leader := self._routes.leader(keyspace, place)):
            return None
        address = self._routes.addresses.get(leader, "")
        if address in self._links and self._node_at(address, leader, now):
            return address
        return next((one for one in self._aliases if self._node_at(one, 0, now) == leader), None)

    def learn(self, keyspace: str, header: common.Header, sender: str, now: float) -> None:
        """Takes note of a response, and asks its sender for the map if that seems out of date."""
        self._misses += not self._routes.learn(keyspace, header)
        if self._misses >= MISSES_MAX and self._fetches.begin(now):
            self.inquiries.append(Inquiry(sender))

    def trusts(self, address: str) -> bool:
        link = self._links.get(address)
        return link is not None and link.node != 0

    def distrust(self, address: str, now: float) -> None:
        """Keeps requests away from an address that has failed, until it passes another probe."""
        if self.trusts(address):
            self._confirm(address, 0, now)

    def conclude(self, inquiry: Inquiry, cluster: str, found: pb.MapResponse, now: float) -> None:
        """Takes the outcome of an inquiry. What its response did not show is empty."""
        is_home = bool(cluster) and cluster == self.cluster
        if inquiry.is_probe:
            node = inquiry.advertiser or found.node_id
            self._confirm(inquiry.address, node if is_home else 0, now)
            if not is_home and inquiry.address not in self._endpoints:
                # Otherwise gRPC would keep dialing.
                self.obsolete.append(inquiry.address)
            return
        if is_newer := is_home and found.revision > self._routes.revision:
            self._install(Routes(found))
        self._misses = 0
        self._fetches.finish(now, has_helped=is_newer)

    def _node_at(self, address: str, advertiser: int, now: float) -> int:
        link = self._links[address]
        if not link.node and link.probes.begin(now):
            self.inquiries.append(Inquiry(address, is_probe=True, advertiser=advertiser))
        return link.node

    def _confirm(self, address: str, node: int, now: float) -> None:
        if link := self._links.get(address):
            link.node = node
            link.probes.finish(now, has_helped=node != 0)
        if not node:
            # The node may have another address by now.
            self._misses = MISSES_MAX

    def _install(self, routes: Routes) -> None:
        advertised = set(filter(is_address, routes.addresses.values()))
        wanted = self._endpoints if self._endpoints_only else self._endpoints | advertised
        self.obsolete += self._links.keys() - wanted
        self._links = {address: self._links.get(address) or _Link() for address in wanted}
        self._aliases = self._endpoints - advertised
        self._routes = routes
