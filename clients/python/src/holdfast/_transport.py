"""The connections to the nodes, and single attempts on them."""

from __future__ import annotations

import contextlib
import os
import random
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import grpc
from google.protobuf.message import Message

from . import _background, _clock, _config
from ._failure import Failure
from ._proto import cluster_pb2 as pb
from ._proto import common_pb2 as common
from ._router import Inquiry, Router
from ._routes import Place
from ._stream import Stream
from .errors import Closed, Deadline, Unavailable

T = TypeVar("T")
R = TypeVar("R", bound=Message)

_RESPONSE_BYTES_MAX = 128 << 20
_INQUIRY_TIMEOUT = 5.0
# A node of another cluster refuses a request with this metadata, and returns its own ID in it.
_CLUSTER_KEY = "holdfast-cluster-id"
_NO_CLUSTER = "0" * 32
_PING_INTERVAL_MS = 2000
_PING_TIMEOUT_MS = 4000
_OPTIONS: tuple[tuple[str, int | str], ...] = (
    ("grpc.max_receive_message_length", _RESPONSE_BYTES_MAX),
    # Only the SDK knows whether a request may be sent again.
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.keepalive_time_ms", _PING_INTERVAL_MS),
    ("grpc.keepalive_timeout_ms", _PING_TIMEOUT_MS),
    ("grpc.http2.ping_timeout_ms", _PING_TIMEOUT_MS),
    ("grpc.http2.max_pings_without_data", 0),
    # By default, gRPC would ignore a restarted node for up to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
    ("grpc.use_local_subchannel_pool", 1),
)


class Transport:
    """All connections of a client. Requests go to a leader, or to one endpoint until it fails."""

    def __init__(
        self,
        addresses: list[str],
        credentials: grpc.ChannelCredentials | None,
        server_name: str | None,
        metadata: tuple[tuple[str, str], ...],
        *,
        endpoints_only: bool,
    ) -> None:
        self.closed = threading.Event()
        self.metadata = metadata
        self._pid = os.getpid()
        self._authorization = metadata
        self._dial = partial(_channel, credentials=credentials, server_name=server_name)
        self.endpoints = [Endpoint(self, one, self._dial(one), is_listed=True) for one in addresses]
        # Guards the router and the nodes. It is reentrant, because a signal handler may close.
        self._mutex = threading.RLock()
        self._router = Router(addresses, endpoints_only=endpoints_only)
        self._nodes = {endpoint.address: endpoint for endpoint in self.endpoints}
        # A random start spreads many clients over the nodes.
        self.current = random.SystemRandom().choice(self.endpoints)

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the one that connected."""
        return os.getpid() != self._pid

    def check_usable(self) -> None:
        # A child that used its parent's session would get the results of the parent's writes.
        if self.is_inherited:
            raise Closed("a client cannot be used after fork; connect in the child process")
        if self.closed.is_set():
            raise Closed("the client is closed")

    def avoid(self, endpoint: Endpoint) -> Endpoint:
        """Returns the endpoint after one that failed, and moves new requests there too."""
        following = self.endpoints[(self.endpoints.index(endpoint) + 1) % len(self.endpoints)]
        if self.current is endpoint:
            self.current = following
        return following

    def pin_cluster(self, cluster_id: bytes) -> None:
        """Makes the nodes of other clusters reject all further requests."""
        if not self._router.cluster and any(cluster_id):
            with self._mutex:
                self._router.cluster = self._router.cluster or cluster_id.hex()
                self.metadata = (*self._authorization, (_CLUSTER_KEY, self._router.cluster))

    def leader(self, keyspace: str, place: Place) -> Endpoint | None:
        """Returns the node that probably leads the range of `place`, if it is connected."""
        self.check_usable()
        with self._mutex:
            leader = self._nodes.get(self._router.route(keyspace, place, _clock.now()) or "")
        self._serve_router()
        return leader if leader and self.trusts(leader) else None

    def learn(self, keyspace: str, header: common.Header, sender: Endpoint) -> None:
        self.pin_cluster(header.cluster_id)
        with self._mutex:
            self._router.learn(keyspace, header, sender.address, _clock.now())
        self._serve_router()

    def trusts(self, node: Endpoint) -> bool:
        """Whether `node` still has the connection that was probed.

        A request would make gRPC reconnect, and the address may belong to another cluster by now.
        """
        if not node.is_connected():
            self.distrust(node)
        return self._router.trusts(node.address)

    def distrust(self, node: Endpoint) -> None:
        with self._mutex:
            self._router.distrust(node.address, _clock.now())

    def close(self) -> None:
        if not self.is_inherited:
            with self._mutex:
                self.closed.set()
                nodes = list(self._nodes.values())
            for node in nodes:
                node.channel.close()

    def _serve_router(self) -> None:
        """Does the I/O that the router wants, without waiting for a response."""
        router = self._router
        if not router.inquiries and not router.obsolete:
            return
        with self._mutex:
            gone = [self._nodes.pop(one) for one in router.obsolete if one in self._nodes]
            router.obsolete.clear()
            while router.inquiries and not self.closed.is_set():
                # gRPC awaits the response in a thread, and none starts while the interpreter exits.
                with contextlib.suppress(RuntimeError):
                    self._inquire(router.inquiries.pop())
        for node in gone:
            node.channel.close()

    def _inquire(self, inquiry: Inquiry) -> None:
        address = inquiry.address
        if address not in self._nodes:
            self._nodes[address] = Endpoint(self, address, self._dial(address), is_listed=False)
        node = self._nodes[address]
        metadata = self._authorization if node.is_listed or self.trusts(node) else ()
        if inquiry.advertiser:
            # The refusal is cheaper than a map, and needs no token.
            metadata = (*metadata, (_CLUSTER_KEY, _NO_CLUSTER))
        path = "/holdfast.v1.Cluster/Map"
        stub = node.channel.unary_unary(path, _encode, pb.MapResponse.FromString)
        sent = stub.future(pb.MapRequest(), timeout=_INQUIRY_TIMEOUT, metadata=metadata)
        _background.when_done(sent, partial(self._conclude, inquiry))

    def _conclude(self, inquiry: Inquiry, sent: Any) -> None:
        found = sent.result() if sent.code() == grpc.StatusCode.OK else pb.MapResponse()
        refuser = dict(sent.trailing_metadata() or ()).get(_CLUSTER_KEY, "")
        with self._mutex:
            self._router.conclude(inquiry, found.cluster_id.hex() or refuser, found, _clock.now())


class Endpoint:
    """One node. Its methods make one attempt, and raise `Failure`."""

    def __init__(
        self, transport: Transport, address: str, channel: grpc.Channel, *, is_listed: bool
    ) -> None:
        self.address = address
        self.channel = channel
        self.is_listed = is_listed
        """Whether the address is from the user, and not from the map."""
        self.is_responsive = False
        self._transport = transport

    def is_connected(self) -> bool:
        # The public way to ask costs a polling thread for each channel, and lags. Should this one
        # disappear, requests go to the endpoints, which is the safe mistake.
        try:
            state = self.channel._channel.check_connectivity_state(False)  # type: ignore[attr-defined]
        except (AttributeError, ValueError):
            return False
        return bool(state == grpc.ChannelConnectivity.READY.value[0])

    def probe(self, timeout: float) -> None:
        """Checks that the node responds.

        gRPC does not report whether a request that timed out was ever sent. Connecting with a
        harmless request keeps a failure to connect from becoming an unknown outcome.
        """
        try:
            check: grpc.UnaryUnaryMultiCallable[bytes, bytes]
            check = self._guarded(lambda: self.channel.unary_unary("/grpc.health.v1.Health/Check"))
            self._guarded(lambda: check(b"", timeout=timeout))
        except Failure as failure:
            if failure.is_transient:
                kind = Deadline if isinstance(failure.error, Deadline) else Unavailable
                raise Failure(kind(f"cannot connect: {failure.error}"), is_transient=True) from None
        self.is_responsive = True

    def call(self, method: str, request: Message, response: type[R], timeout: float | None) -> R:
        def send() -> R:
            stub = self.channel.unary_unary(f"/holdfast.v1.{method}", _encode, response.FromString)
            return stub(request, timeout=timeout, metadata=self._transport.metadata)

        if not self.is_listed and not self._transport.trusts(self):
            raise Failure.transient("the connection was lost")
        received = self._guarded(send)
        self._transport.learn(request.keyspace, received.header, self)  # type: ignore[attr-defined]
        return received

    def stream(self, method: str, request: Message, response: type[R], *, hold: bool) -> Stream[R]:
        def start() -> Stream[R]:
            path, metadata = f"/holdfast.v1.{method}", self._transport.metadata
            stub = self.channel.stream_stream(path, _encode, response.FromString)
            return Stream(lambda requests: stub(requests, metadata=metadata), request, hold=hold)

        return self._guarded(start)

    def _guarded(self, send: Callable[[], T]) -> T:
        try:
            return send()
        except grpc.RpcError as error:
            raise Failure.from_rpc(error) from None
        except ValueError:
            # This is how gRPC refuses to start a request on a closed channel.
            if self._transport.closed.is_set():
                raise Failure(Closed("the client is closed")) from None
            if not self.is_listed:
                raise Failure.transient("the connection was closed") from None
            raise


def _encode(message: Message) -> bytes:
    return message.SerializeToString()


def _channel(
    address: str, credentials: grpc.ChannelCredentials | None, server_name: str | None
) -> grpc.Channel:
    options = list(_OPTIONS)
    if _config.is_loopback(address):
        options.append(("grpc.enable_http_proxy", 0))
    # Without the scheme, gRPC would take a host called `unix` for one.
    target = f"dns:///{address}"
    if credentials is None:
        return grpc.insecure_channel(target, options)
    if server_name is not None:
        options.append(("grpc.ssl_target_name_override", server_name))
    return grpc.secure_channel(target, credentials, options)
