"""What every operation needs from its client."""

from dataclasses import dataclass
from typing import TypeVar

from google.protobuf.message import Message

from . import _limits as limits
from ._attempts import Attempts
from ._failure import Failure
from ._routes import Place
from ._session import Sessions
from ._transport import Endpoint, Transport

R = TypeVar("R", bound=Message)


@dataclass(frozen=True)
class Context:
    transport: Transport
    sessions: Sessions
    keyspace: str
    timeout: float

    def attempts(
        self, timeout: float | None, request_bytes: int = 0, place: Place | None = None
    ) -> Attempts:
        """With a `place`, the attempts begin at the leader of its range."""
        limits.at_most("size of the request in bytes", request_bytes, limits.REQUEST_BYTES_MAX)
        timeout = self.timeout if timeout is None else limits.timeout(timeout)
        return Attempts(self.transport, timeout, request_bytes, self.leader(place))

    def leader(self, place: Place | None) -> Endpoint | None:
        return None if place is None else self.transport.leader(self.keyspace, place)

    def read(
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
            return attempts.run(lambda node: node.call(method, request, response, attempts.limit()))
        except Failure as failure:
            raise failure.error from None
