"""The endpoints of a client in one process and event loop, and the choice among them."""

import contextlib
import os
import random
import threading
from functools import partial

from google.protobuf.message import DecodeError

from . import _clock, _log
from ._config import Config
from ._connection import Connection, Endpoint
from ._failure import CLUSTER_KEY, Failure
from ._router import Inquiry, Router
from ._routes import Place
from ._runtime import Metadata, Runtime
from ._session import Sessions
from ._tokens import Tokens
from ._turns import Turns
from .errors import Closed, Overloaded, Unauthenticated
from .v1 import cluster_pb2 as pb
from .v1 import common_pb2 as common
from .v1 import session_pb2

_INQUIRY_TIMEOUT = 5.0
# The time for closing all sessions. Those that remain expire.
_FAREWELL_TIMEOUT = 1.0
_NO_CLUSTER = "0" * 32
_STRANGERS_MIN = 3


class Transport:
    """Requests go to a leader, or to one endpoint until it fails."""

    def __init__(self, config: Config, runtime: Runtime) -> None:
        self.config = config
        self.runtime = runtime
        self.sessions = Sessions()
        self.turns = Turns()
        self.tokens = Tokens(config.token, runtime)
        self.pin: Metadata = ()
        """The ID of the cluster, once it is known."""
        self.closed = runtime.signal()
        self.mutex = threading.RLock()
        """Guards the router and the connections. A signal handler may reenter it."""
        self.connections: set[Connection] = set()
        """All that are open, including replaced ones that still have requests."""
        self.endpoints = [Endpoint(self, one, is_listed=True) for one in config.addresses]
        # A random start spreads many clients over the nodes.
        self.current = random.SystemRandom().choice(self.endpoints)
        self._pid = os.getpid()
        # The connections in a row that have led to another cluster.
        self._strangers = 0
        self._router = Router(config.addresses, endpoints_only=config.endpoints_only)
        self._nodes = {endpoint.address: endpoint for endpoint in self.endpoints}

    @property
    def cluster(self) -> str:
        return self._router.cluster

    @property
    def is_displaced(self) -> bool:
        """Whether another cluster has taken over the endpoints, and not only one of the nodes."""
        return self._strangers >= max(len(self.endpoints), _STRANGERS_MIN)

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the one that connected."""
        return os.getpid() != self._pid

    def check_usable(self) -> None:
        if self.is_inherited:
            raise Closed("locks, leases, watches and scans stay with the parent after a fork")
        self.runtime.check_caller()
        if self.closed.is_set():
            raise Closed("the client is closed")

    async def metadata(self, limit: float | None) -> Metadata:
        """Returns the token and the ID of the cluster, for one request with a time limit."""
        token = self.tokens.last if self.closed.is_set() else await self.tokens.get(limit)
        return token + self.pin

    def avoid(self, endpoint: Endpoint) -> Endpoint:
        """Returns the endpoint after one that failed, and moves new requests there too."""
        following = self.endpoints[(self.endpoints.index(endpoint) + 1) % len(self.endpoints)]
        if self.current is endpoint:
            self.current = following
        return following

    def blame(self, node: Connection, failure: Failure) -> None:
        """Dials again once all endpoints have failed, so that a balancer picks other nodes."""
        if not failure.is_transient or isinstance(failure.error, Overloaded | Unauthenticated):
            return
        if failure.cluster:
            self._strangers += not node.has_failed
        elif failure.code:
            self._strangers = 0
        node.has_failed = True
        node.is_responsive &= bool(failure.code)
        if node.endpoint.uses(node) and all(one.has_failed for one in self.endpoints):
            for endpoint in self.endpoints:
                endpoint.redial(failure)

    def pin_cluster(self, cluster_id: bytes) -> None:
        """Takes the ID in a response. Nodes of other clusters reject all further requests."""
        self._strangers = 0
        if not self._router.cluster and any(cluster_id):
            with self.mutex:
                self._router.cluster = self._router.cluster or cluster_id.hex()
                self.pin = ((CLUSTER_KEY, self._router.cluster),)

    def leader(self, keyspace: str, place: Place) -> Endpoint | None:
        """Returns the node that probably leads the range of `place`, if it is connected."""
        self.check_usable()
        with self.mutex:
            leader = self._nodes.get(self._router.route(keyspace, place, _clock.now()) or "")
        self._serve_router()
        return leader if leader and self.trusts(leader) else None

    def learn(self, keyspace: str, header: common.Header, sender: Endpoint) -> None:
        self.pin_cluster(header.cluster_id)
        with self.mutex:
            self._router.learn(keyspace, header, sender.address, _clock.now())
        self._serve_router()

    def trusts(self, endpoint: Endpoint) -> bool:
        """Whether `endpoint` still has the connection that was probed.

        A request would make gRPC reconnect, and the address may belong to another cluster by now.
        """
        if not endpoint.is_connected():
            self.distrust(endpoint)
        return self._router.trusts(endpoint.address)

    def distrust(self, endpoint: Endpoint) -> None:
        with self.mutex:
            self._router.distrust(endpoint.address, _clock.now())

    async def close(self) -> None:
        if not self.closed.is_set():
            await self.runtime.shut_down(self._close())

    def abort(self) -> None:
        """Closes the connections without a request."""
        with self.mutex:
            connections, self.connections = self.connections, set()
            self.closed.set()
        for connection in connections:
            connection.channel.close()

    async def _close(self) -> None:
        try:
            await self.runtime.settle()
            # No write starts from here on, so none can find its session closed and open another.
            self.closed.set()
            await self._close_sessions()
        finally:
            self.abort()

    async def _close_sessions(self) -> None:
        async def close(node: Connection, request: session_pb2.SessionCloseRequest) -> None:
            if (left := deadline - _clock.now()) > 0:
                with contextlib.suppress(Failure):
                    await node.call(
                        "Session/Close", request, session_pb2.SessionCloseResponse, left
                    )

        deadline = _clock.now() + _FAREWELL_TIMEOUT
        for endpoint in (self.current, *self._nodes.values()):
            if (node := endpoint.connection) and endpoint.is_connected():
                requests = self.sessions.close_requests()
                await self.runtime.gather([partial(close, node, one) for one in requests])
                return

    def _serve_router(self) -> None:
        """Does the I/O that the router wants, without waiting for a response."""
        router = self._router
        if not router.inquiries and not router.obsolete:
            return
        with self.mutex:
            gone = [self._nodes.pop(one) for one in router.obsolete if one in self._nodes]
            router.obsolete.clear()
            inquiries, router.inquiries = router.inquiries, []
        for endpoint in gone:
            endpoint.drop(endpoint.connection)
            endpoint.drop_spare()
        for inquiry in inquiries:
            try:
                self._inquire(inquiry)
            except Failure as failure:
                self._conclude(inquiry, failure)

    def _inquire(self, inquiry: Inquiry) -> None:
        address = inquiry.address
        with self.mutex:
            endpoint = self._nodes.setdefault(address, Endpoint(self, address, is_listed=False))
        node = endpoint.acquire()
        try:
            metadata = self.tokens.last if endpoint.is_listed or self.trusts(endpoint) else ()
            if inquiry.advertiser:
                # The refusal is cheaper than a map, and needs no token.
                metadata = (*metadata, (CLUSTER_KEY, _NO_CLUSTER))
            conclude = partial(self._conclude, inquiry)
            node.channel.send("/holdfast.v1.Cluster/Map", b"", _INQUIRY_TIMEOUT, metadata, conclude)
        finally:
            node.release()

    def _conclude(self, inquiry: Inquiry, outcome: bytes | Failure) -> None:
        found = pb.MapResponse()
        if isinstance(outcome, bytes):
            with contextlib.suppress(DecodeError):
                found = pb.MapResponse.FromString(outcome)
        cluster = outcome.cluster if isinstance(outcome, Failure) else found.cluster_id.hex()
        if cluster not in ("", self.cluster):
            _log.events.warning("%s belongs to another cluster, %s", inquiry.address, cluster)
        with self.mutex:
            self._router.conclude(inquiry, cluster, found, _clock.now())
