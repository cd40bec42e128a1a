"""Channels for the program's own stubs, which get the client's token and the ID of its cluster."""

from typing import Any, NamedTuple

import grpc

from ._config import Target
from ._connection import Connection
from ._context import Context
from ._failure import Failure
from ._runtime import run
from ._transport import Transport


async def find_target(context: Context) -> Target:
    """Returns the arguments for a channel to an endpoint that responds."""
    attempts = context.attempts(None)

    async def attempt(node: Connection) -> Target:
        await node.probe(attempts.limit())
        return context.transport.config.target(node.endpoint.address, node.read_pems())

    try:
        return await attempts.run(attempt)
    except Failure as failure:
        raise failure.error from None


class _Details(NamedTuple):
    method: str
    timeout: float | None
    metadata: Any
    credentials: grpc.CallCredentials | None
    wait_for_ready: bool | None
    compression: grpc.Compression | None


class Credentials(
    grpc.UnaryUnaryClientInterceptor,
    grpc.UnaryStreamClientInterceptor,
    grpc.StreamUnaryClientInterceptor,
    grpc.StreamStreamClientInterceptor,
):
    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def _intercept(self, proceed: Any, details: Any, request: Any) -> Any:
        metadata = run(_merge(self._transport, details))
        kept = _Details(*(getattr(details, name, None) for name in _Details._fields))  # type: ignore[arg-type]
        return proceed(kept._replace(metadata=metadata), request)

    intercept_unary_unary = intercept_unary_stream = _intercept  # type: ignore[assignment]
    intercept_stream_unary = intercept_stream_stream = _intercept  # type: ignore[assignment]


def async_credentials(transport: Transport) -> list[Any]:
    """`grpc.aio` uses an interceptor for only one kind of method, so there are four."""

    async def intercept(_: object, proceed: Any, details: Any, request: Any) -> Any:
        metadata = grpc.aio.Metadata(*await _merge(transport, details))
        return await proceed(details._replace(metadata=metadata), request)

    kinds = {
        "intercept_unary_unary": grpc.aio.UnaryUnaryClientInterceptor,
        "intercept_unary_stream": grpc.aio.UnaryStreamClientInterceptor,
        "intercept_stream_unary": grpc.aio.StreamUnaryClientInterceptor,
        "intercept_stream_stream": grpc.aio.StreamStreamClientInterceptor,
    }
    return [type("Credentials", (kind,), {name: intercept})() for name, kind in kinds.items()]


async def _merge(transport: Transport, details: Any) -> list[tuple[str, Any]]:
    """The metadata of the call takes precedence."""
    try:
        own = await transport.tokens.get(details.timeout) + transport.pin
    except Failure as failure:
        raise failure.error from None
    merged = list(details.metadata or ())
    names = {name for name, _ in merged}
    return merged + [pair for pair in own if pair[0] not in names]
