"""Reads that take several requests: batches of keys, and scans."""

from contextlib import closing

from . import _decode as decode
from . import _limits as limits
from ._attempts import Attempts
from ._connection import Connection, Responses
from ._context import Context
from ._failure import Failure
from ._routes import place_of_read
from ._types import Entry
from .errors import TooLarge, Unimplemented
from .v1 import common_pb2 as common
from .v1 import kv_pb2 as kv


async def batch_get(
    context: Context, keys: list[bytes], read: common.ReadOptions, timeout: float | None
) -> list[Entry | None]:
    attempts = context.attempts(timeout, place=place_of_read(keys[0], read) if keys else None)
    found: dict[bytes, Entry | None] = {}
    missing = list(dict.fromkeys(keys))
    count = limits.BATCH_OPERATIONS_MAX

    async def attempt(node: Connection) -> None:
        nonlocal count
        asked = missing[:count]
        request = kv.BatchGetRequest(keyspace=context.keyspace, keys=asked, read=read)
        response = await node.call("Kv/BatchGet", request, kv.BatchGetResponse, attempts.limit())
        failures = []
        for key, item in zip(asked, response.items, strict=True):
            if item.status.grpc_code:
                failures.append(Failure.from_info(item.status.error))
            else:
                found[key] = decode.entry(item.entry) if item.found else None
        missing[:count] = [key for key in asked if key not in found]
        # Entries that did not fit into the response are requested again, fewer at a time.
        for failure in failures:
            if not isinstance(failure.error, TooLarge) or len(asked) == 1:
                raise failure
        if len(failures) == len(asked):
            count = len(asked) // 2

    try:
        while missing:
            await attempts.run(attempt)
    except Failure as failure:
        raise failure.error from None
    return [found[key] for key in keys]


async def collect(
    context: Context, prefix: bytes, timeout: float | None, *, snapshot: bool
) -> tuple[list[Entry], bytes]:
    """Returns the keys with `prefix`, and the token for a watch of their later changes."""
    request = kv.ScanRequest(keyspace=context.keyspace, prefix=prefix, snapshot=snapshot)
    with closing(Pages(context, request, timeout)) as pages:
        first = await pages.next()
        if not first.watch_token:
            raise Unimplemented("the server returned no watch token; upgrade it to 0.3.0 or later")
        entries = list(map(decode.entry, first.entries))
        while not pages.is_done:
            entries += map(decode.entry, (await pages.next()).entries)
    return entries, first.watch_token


class Pages:
    """The pages of a scan. After a failure, it continues at the same read points."""

    def __init__(self, context: Context, request: kv.ScanRequest, timeout: float | None) -> None:
        self.is_done = False
        self._context = context
        self._request = request
        self._timeout = timeout
        self._endpoint = context.transport.current
        self._stream: Responses[kv.ScanResponse] | None = None

    async def next(self, timeout: float | None = None) -> kv.ScanResponse:
        """Returns the next page. `timeout` replaces that of the scan for this page."""
        attempts = self._context.attempts(self._timeout if timeout is None else timeout)
        attempts.start_at(self._endpoint)
        try:
            page = await attempts.run(lambda node: self._receive(node, attempts))
        except Failure as failure:
            raise failure.error from None
        # Later pages are read at the points of the first one, by a server of any version.
        if self._request.snapshot and not self._request.resume_token and not page.snapshot:
            raise Unimplemented("the server has no snapshot scans; upgrade it to 0.3.0 or later")
        self._request.resume_token = page.resume_token
        self.is_done = not page.resume_token
        if self._request.limit:
            self._request.limit = max(self._request.limit - len(page.entries), 0)
            self.is_done |= self._request.limit == 0
        return page

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    async def _receive(self, node: Connection, attempts: Attempts) -> kv.ScanResponse:
        if self._stream is None:
            self._endpoint = node.endpoint
            limit = attempts.limit()
            self._stream = await node.stream("Kv/Scan", self._request, kv.ScanResponse, limit)
        try:
            return await self._stream.expect(attempts.limit())
        except Failure:
            self.close()
            raise
