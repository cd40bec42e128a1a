"""What every operation needs from its client."""

import dataclasses
from typing import TypeVar

from google.protobuf.message import Message

from . import _limits as limits
from ._attempts import Attempts
from ._connection import Endpoint
from ._failure import Failure
from ._routes import Place
from ._runtime import Runtime
from ._session import Sessions
from ._transport import Transport
from ._transports import Transports

R = TypeVar("R", bound=Message)


@dataclasses.dataclass(frozen=True)
class Scope:
    """The state of a client. Unlike a `Context`, it is valid in any process and event loop."""

    transports: Transports
    keyspace: str
    timeout: float

    def context(self) -> "Context":
        return Context(self.transports.current(), self.keyspace, self.timeout)


@dataclasses.dataclass(slots=True)
class Context:
    transport: Transport
    keyspace: str
    timeout: float

    @property
    def runtime(self) -> Runtime:
        return self.transport.runtime

    @property
    def sessions(self) -> Sessions:
        return self.transport.sessions

    def attempts(
        self, timeout: float | None, request_bytes: int = 0, place: Place | None = None
    ) -> Attempts:
        """With a `place`, the attempts begin at the leader of its range."""
        limits.at_most("size of the request in bytes", request_bytes, limits.REQUEST_BYTES_MAX)
        timeout = self.timeout if timeout is None else limits.timeout(timeout)
        return Attempts(self.transport, timeout, request_bytes, self.leader(place))

    def leader(self, place: Place | None) -> Endpoint | None:
        return None if place is None else self.transport.leader(self.keyspace, place)

    async def read(
        self,
        method: str,
        request: Message,
        response: type[R],
        place: Place | None,
        timeout: float | None,
    ) -> R:
        """Sends a request that changes nothing."""
        attempts = self.attempts(timeout, request.ByteSize(), place)
        try:
            return await attempts.run(
                lambda node: node.call(method, request, response, attempts.limit())
            )
        except Failure as failure:
            raise failure.error from None
