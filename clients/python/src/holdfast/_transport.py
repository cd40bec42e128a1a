"""The connections to the nodes, and single attempts on them."""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Callable
from typing import TypeVar

import grpc
from google.protobuf.message import Message

from . import _config
from ._failure import Failure
from ._stream import Stream
from .errors import Closed, Deadline, Unavailable

T = TypeVar("T")
R = TypeVar("R", bound=Message)

_RESPONSE_BYTES_MAX = 128 << 20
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
    """All endpoints of a client. Requests stay with one endpoint until it fails."""

    def __init__(
        self,
        addresses: list[str],
        credentials: grpc.ChannelCredentials | None,
        server_name: str | None,
        metadata: tuple[tuple[str, str], ...],
    ) -> None:
        self.closed = threading.Event()
        self.metadata = metadata
        self._pid = os.getpid()
        self._authorization = metadata
        self._knows_cluster = False
        self.endpoints = [
            Endpoint(self, address, _channel(address, credentials, server_name))
            for address in addresses
        ]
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
        if not self._knows_cluster and any(cluster_id):
            self._knows_cluster = True
            self.metadata = (*self._authorization, ("holdfast-cluster-id", cluster_id.hex()))

    def close(self) -> None:
        if not self.is_inherited:
            self.closed.set()
            for endpoint in self.endpoints:
                endpoint.channel.close()


class Endpoint:
    """One node. Its methods make one attempt, and raise `Failure`."""

    def __init__(self, transport: Transport, address: str, channel: grpc.Channel) -> None:
        self.address = address
        self.channel = channel
        self.is_responsive = False
        self._transport = transport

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

        received = self._guarded(send)
        self._transport.pin_cluster(received.header.cluster_id)  # type: ignore[attr-defined]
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
