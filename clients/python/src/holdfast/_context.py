"""What every operation needs from its client."""

from dataclasses import dataclass
from typing import TypeVar

from google.protobuf.message import Message

from . import _limits as limits
from ._attempts import Attempts
from ._failure import Failure
from ._session import Sessions
from ._transport import Transport

R = TypeVar("R", bound=Message)


@dataclass(frozen=True)
class Context:
    transport: Transport
    sessions: Sessions
    keyspace: str
    timeout: float

    def attempts(self, timeout: float | None, request_bytes: int = 0) -> Attempts:
        limits.at_most("size of the request in bytes", request_bytes, limits.REQUEST_BYTES_MAX)
        timeout = self.timeout if timeout is None else limits.timeout(timeout)
        return Attempts(self.transport, timeout, request_bytes)

    def read(self, method: str, request: Message, response: type[R], timeout: float | None) -> R:
        """Sends a request that changes nothing."""
        attempts = self.attempts(timeout, request.ByteSize())
        try:
            return attempts.run(lambda node: node.call(method, request, response, attempts.limit()))
        except Failure as failure:
            raise failure.error from None
