"""The connections to one address, and single attempts on them.

A connection that is replaced stays open until its last request and stream have finished.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, TypeVar

import grpc
from google.protobuf.message import DecodeError, Message

from . import _clock, _log
from ._config import Pems
from ._failure import Failure
from ._runtime import Metadata, Stream
from .errors import Deadline, Invalid, Unauthenticated, Unavailable

if TYPE_CHECKING:
    from ._transport import Transport

R = TypeVar("R", bound=Message)

# A connection is replaced only at this age. It doubles while replacements keep failing.
_AGE_MIN = 0.1
_AGE_MAX = 1.0
_CALM_AGE = 10.0
# The time for a probe. From the second connection in a row that needs more, it doubles.
_PATIENCE_MIN = 1.0
_PATIENCE_MAX = 16.0


class Endpoint:
    """An address, behind which each connection may find another node."""

    def __init__(self, transport: Transport, address: str, *, is_listed: bool) -> None:
        self.address = address
        self.is_listed = is_listed
        """Whether the address is from the user, and not from the map."""
        self.connection: Connection | None = None
        self._transport = transport
        # A replaced connection that still works, for as long as its successor has not connected.
        self._spare: Connection | None = None
        self._age_min = _AGE_MIN
        self._patience = _PATIENCE_MIN / 2

    @property
    def patience(self) -> float:
        return max(self._patience, _PATIENCE_MIN)

    @property
    def has_failed(self) -> bool:
        return (connection := self.connection) is not None and connection.has_failed

    def is_connected(self) -> bool:
        return (connection := self.connection) is not None and connection.is_ready()

    def uses(self, connection: Connection) -> bool:
        """Whether new requests can get `connection`."""
        return connection is self.connection or connection is self._stand_in()

    def acquire(self) -> Connection:
        """Returns the connection, which the caller must release."""
        # gRPC would reconnect by itself, but without a probe, and with the TLS files of the past.
        if (known := self.connection) is not None and known.is_outdated():
            if _clock.now() - known.dialed < self._age_min:
                raise Failure.transient("the connection was lost")
            self._replace(known, "the connection was lost")
        stand_in = self._stand_in()
        with self._transport.mutex:
            if self._transport.closed.is_set():
                raise Failure.closed()
            connection = self.connection = self.connection or self._dial()
            if stand_in is not None and stand_in is self._spare:
                connection = stand_in
            connection.users += 1
            return connection

    def redial(self, cause: Failure) -> None:
        """Makes the next request use a new connection, unless the present one is too young."""
        if (connection := self.connection) is None:
            return
        # A slow network needs several probes to connect, and must not start over for each.
        age_min = self.patience * 0.9 if connection.is_stalled else self._age_min
        if _clock.now() - connection.dialed >= age_min:
            self._replace(connection, f"all endpoints have failed: {cause.error}")

    def drop(self, connection: Connection | None) -> bool:
        """Stops using `connection` for new requests. Returns False if that has happened before."""
        with self._transport.mutex:
            if connection is None or connection is not self.connection:
                return False
            self.connection = None
            self._transport.distrust(self)
        connection.release()
        return True

    def drop_spare(self) -> None:
        with self._transport.mutex:
            spare, self._spare = self._spare, None
        if spare is not None:
            spare.release()

    def _stand_in(self) -> Connection | None:
        """Returns the spare if it works, while its successor is slow to connect."""
        spare, successor = self._spare, self.connection
        if spare is None or successor is None or not successor.is_stalled:
            return None
        return spare if spare.is_ready() and not successor.is_ready() else None

    def _dial(self) -> Connection:
        try:
            return Connection(self._transport, self)
        except Failure:
            spare, self._spare = self._spare, None
            if spare is None:
                raise
            spare.dialed = _clock.now()
            return spare

    def _replace(self, connection: Connection, reason: str) -> None:
        """Keeps a connection that works, and returns to it if the next one does not connect."""
        is_ready = connection.is_ready()
        with self._transport.mutex:
            if connection is not self.connection:
                return
            self._transport.distrust(self)
            if is_ready:
                self.connection, gone, self._spare = None, self._spare, connection
            else:
                self.connection, gone, self._spare = self._spare, connection, None
            if self.connection is not None:
                self.connection.dialed = _clock.now()
        if gone is not None:
            gone.release()
        _log.events.info("dialing %s again, because %s", self.address, reason)
        if _clock.now() - connection.dialed > _CALM_AGE and not connection.is_stalled:
            self._age_min, self._patience = _AGE_MIN, _PATIENCE_MIN / 2
            return
        self._age_min = min(self._age_min * 2, _AGE_MAX)
        if connection.is_stalled:
            self._patience = min(self._patience * 2, _PATIENCE_MAX)


class Connection:
    """A channel to one node. Its methods make one attempt, and raise `Failure`."""

    def __init__(self, transport: Transport, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.dialed = _clock.now()
        self.users = 1
        """The attempts and streams, and the endpoint until it drops the connection."""
        self.is_responsive = False
        self.is_stalled = False
        """Whether its last probe has timed out."""
        self.has_failed = False
        self._was_ready = False
        # The time that interrupted attempts have waited in vain, and the end of the last count.
        self._silence = 0.0
        self._counted = self.dialed
        self._transport = transport
        self._pems = self.read_pems()
        self.channel = transport.runtime.dial(
            *transport.config.target(endpoint.address, self._pems)
        )
        transport.connections.add(self)

    def state(self) -> grpc.ChannelConnectivity | None:
        state = self.channel.state()
        self._was_ready |= state == grpc.ChannelConnectivity.READY
        return state

    def is_ready(self) -> bool:
        return self.state() == grpc.ChannelConnectivity.READY

    def is_outdated(self) -> bool:
        """Whether it was lost, or cannot be established with TLS files that have changed since."""
        state = self.state()
        if state is None or state == grpc.ChannelConnectivity.READY:
            return False
        is_failing = state == grpc.ChannelConnectivity.TRANSIENT_FAILURE
        return self._was_ready or (is_failing and self._has_new_pems())

    def add_silence(self, since: float) -> float:
        """Counts a wait that was interrupted, and returns the total. Overlaps count once."""
        now = _clock.now()
        self._silence += max(now - max(since, self._counted), 0)
        self._counted = now
        return self._silence

    def reset_silence(self) -> None:
        self._silence, self._counted = 0.0, _clock.now()

    def release(self) -> None:
        with self._transport.mutex:
            self.users -= 1
            if self.users or self not in self._transport.connections:
                return
            self._transport.connections.remove(self)
        self.channel.close()

    async def probe(self, timeout: float) -> None:
        """Checks that the node responds.

        gRPC does not report whether a request that timed out was ever sent. Connecting with a
        harmless request keeps a failure to connect from becoming an unknown outcome.
        """
        try:
            await self.channel.call("/grpc.health.v1.Health/Check", b"", timeout, ())
        except Failure as failure:
            if failure.is_transient:
                self.is_stalled = isinstance(failure.error, Deadline)
                kind = Deadline if self.is_stalled else Unavailable
                raise Failure(kind(f"cannot connect: {failure.error}"), is_transient=True) from None
        self.is_responsive = self._was_ready = True
        self.is_stalled = False
        if self is self.endpoint.connection:
            self.endpoint.drop_spare()

    async def call(
        self, method: str, request: Message, response: type[R], timeout: float | None
    ) -> R:
        transport, endpoint = self._transport, self.endpoint
        deadline = None if timeout is None else _clock.now() + timeout
        metadata = await transport.metadata(timeout)
        # The token function may have blocked the event loop.
        if (timeout := _left(deadline)) == 0:
            raise Failure(Deadline("the timeout has passed"), is_transient=True)
        if not endpoint.is_listed and not (transport.trusts(endpoint) and self._was_ready):
            raise Failure.transient("the connection was lost")
        try:
            path, data = f"/holdfast.v1.{method}", request.SerializeToString()
            received = _parse(response, await self.channel.call(path, data, timeout, metadata))
        except Failure as failure:
            await self.review(failure, metadata, _left(deadline))
            raise
        transport.learn(request.keyspace, received.header, endpoint)  # type: ignore[attr-defined]
        return received

    async def stream(
        self, method: str, request: Message, response: type[R], limit: float
    ) -> Responses[R]:
        """Sends one request within `limit`. A watch continues although no more can follow."""
        metadata = await self._transport.metadata(limit)
        path, data = f"/holdfast.v1.{method}", request.SerializeToString()
        with self._transport.mutex:
            self.users += 1
        try:
            stream = self.channel.stream(path, data, metadata, self.release)
        except Failure:
            self.release()
            raise
        return Responses(self._transport, self, stream, response, metadata)

    async def review(self, failure: Failure, sent: Metadata, limit: float | None) -> None:
        """Makes a refusal of the credentials transient if they have been renewed since."""
        if not isinstance(failure.error, Unauthenticated):
            return
        if self._has_new_pems():
            self.endpoint.drop(self)
            failure.is_transient = True
        elif callable(self._transport.config.token) and not self._transport.closed.is_set():
            try:
                token = await self._transport.tokens.get(limit, accepts_last=False)
                failure.is_transient |= token[0] != sent[0]
            except Failure:
                failure.is_transient = True

    def read_pems(self) -> Pems:
        try:
            return tls.read() if (tls := self._transport.config.tls) else ()
        except Invalid as error:
            # The files are probably being replaced.
            raise Failure.transient(str(error)) from None

    def _has_new_pems(self) -> bool:
        try:
            return self.read_pems() != self._pems
        except Failure:
            return True


class Responses(Generic[R]):
    """The messages of a stream. Its end is a `Failure`."""

    def __init__(
        self, transport: Transport, node: Connection, stream: Stream, kind: type[R], sent: Metadata
    ) -> None:
        self.node = node
        self._transport = transport
        self._stream = stream
        self._kind = kind
        self._sent = sent

    async def poll(self, timeout: float) -> R | None:
        """Returns the next message, or None after `timeout`."""
        deadline = _clock.now() + timeout
        try:
            if (data := await self._stream.poll(timeout)) is None:
                return None
            message: Any = _parse(self._kind, data)
            if getattr(message, "canceled", False) and message.HasField("cancel_error"):
                raise Failure.from_info(message.cancel_error)
        except Failure as failure:
            await self.node.review(failure, self._sent, _left(deadline))
            raise
        if getattr(message, "canceled", False):
            raise Failure.transient("the node canceled the watch")
        self._transport.pin_cluster(message.header.cluster_id)
        return message  # type: ignore[no-any-return]

    async def expect(self, timeout: float) -> R:
        if (message := await self.poll(timeout)) is None:
            raise Failure(Deadline("no response in time"), is_transient=True)
        return message

    def close(self) -> None:
        self._stream.close()


def _left(deadline: float | None) -> float | None:
    return None if deadline is None else max(deadline - _clock.now(), 0)


def _parse(kind: type[R], data: bytes) -> R:
    try:
        return kind.FromString(data)
    except DecodeError:
        cause = Unavailable("the response is malformed")
        raise Failure(cause, may_have_run=True, is_transient=True) from None
