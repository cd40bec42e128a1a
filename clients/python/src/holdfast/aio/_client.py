"""The asyncio client: the entry point to all operations."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import closing
from typing import TypeVar, overload

import grpc

from .. import _api, _channel, _config, _lease, _lock, _reads, _transact
from .. import _decode as decode
from .. import _encode as encode
from .. import _limits as limits
from .._api import Requests
from .._config import File, Token
from .._context import Scope
from .._election import Queue
from .._follow import FollowFeed
from .._guard import Guard
from .._held import Fenced
from .._transact import Transaction
from .._transports import Transports
from .._types import Data, Entry, ReadLevel, ReadPoint
from ..v1 import kv_pb2 as kv
from ._handles import Election, Follow, Lease, Lock, Semaphore, Watch
from ._opening import Opening, OpeningFeed
from ._runtime import LoopRuntime, open_channel

T = TypeVar("T")


def connect(
    endpoints: str | Iterable[str],
    *,
    keyspace: str = "default",
    timeout: float = 10.0,
    tls: bool = False,
    ca: File | None = None,
    cert: File | None = None,
    key: File | None = None,
    server_name: str | None = None,
    token: Token | None = None,
    allow_token_without_tls: bool = False,
    endpoints_only: bool = False,
) -> Client:
    """Returns a client, with the arguments of `holdfast.connect`. A token function may be async.

    It needs no event loop and does no network I/O, so a module can call it when it is imported.
    """
    config = _config.parse(
        endpoints, tls, ca, cert, key, server_name, token, allow_token_without_tls, endpoints_only
    )
    transports = Transports(config, LoopRuntime, asyncio.get_running_loop)
    return Client(Scope(transports, _config.keyspace(keyspace), limits.timeout(timeout)))


class Client(Requests):
    """A client for one keyspace, created by `connect`. Its methods are those of `holdfast.Client`.

    Every wait can be canceled, which leaves no lock, lease or place in a queue behind. A canceled
    write has an unknown outcome. Each process and event loop gets its own connections.
    """

    def with_keyspace(self, keyspace: str) -> Client:
        """Returns a client for another keyspace. The two share connections, and close together."""
        return Client(dataclasses.replace(self._scope, keyspace=_config.keyspace(keyspace)))

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        snapshot: bool = False,
        level: ReadLevel = "linearizable",
        max_staleness: float | None = None,
        after: Iterable[ReadPoint] = (),
        timeout: float | None = None,
    ) -> AsyncGenerator[Entry, None]:
        """Yields keys in order to an `async for` statement; see `holdfast.Client.scan`."""
        read = encode.read_options(level, max_staleness, after)
        request = _api.scan_request(
            self.keyspace, prefix, start, end, limit, reverse, keys_only, snapshot, read
        )
        return _scan(self._scope, request, timeout)

    @overload
    async def transact(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        guard: Guard | Fenced | None = None,
        timeout: float | None = None,
    ) -> T: ...

    @overload
    async def transact(
        self,
        function: Callable[[Transaction], T],
        *,
        guard: Guard | Fenced | None = None,
        timeout: float | None = None,
    ) -> T: ...

    async def transact(
        self,
        function: Callable[[Transaction], T | Awaitable[T]],
        *,
        guard: Guard | Fenced | None = None,
        timeout: float | None = None,
    ) -> T:
        """Calls `function`, which may be async, and commits; see `holdfast.Client.transact`."""
        context = self._scope.context()
        return await _transact.transact(context, function, encode.guard_of(guard), timeout)

    async def update(
        self,
        key: Data,
        function: Callable[[bytes | None], Data | Awaitable[Data]],
        *,
        initial_ttl: float | None = None,
        guard: Guard | Fenced | None = None,
        timeout: float | None = None,
    ) -> bytes:
        """Applies `function`, which may be async, to a value; see `holdfast.Client.update`."""
        context, key = self._scope.context(), limits.key(key)
        options = initial_ttl, encode.guard_of(guard), timeout
        return await _transact.update(context, key, function, *options)

    def watch(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        from_revision: int | None = None,
        resume_token: bytes | None = None,
        previous: bool = False,
        timeout: float | None = None,
    ) -> OpeningFeed[Watch]:
        """Watches `key`, or all keys with `prefix`; see `holdfast.Client.watch`."""

        async def start() -> Watch:
            options = from_revision, resume_token, previous, timeout
            return Watch(await _api.watch(self._scope.context(), key, prefix, *options))

        return OpeningFeed(start())

    async def scan_and_watch(
        self,
        prefix: Data,
        *,
        snapshot: bool = False,
        previous: bool = False,
        timeout: float | None = None,
    ) -> tuple[list[Entry], Watch]:
        """Returns the keys with `prefix`, and a watch of exactly the later changes.

        The options are those of `scan` and `watch`.
        """
        context = self._scope.context()
        entries, feed = await _api.scan_and_watch(context, prefix, snapshot, previous, timeout)
        return entries, Watch(feed)

    def follow(self, prefix: Data) -> OpeningFeed[Follow]:
        """Yields the successive states of `prefix`; see `holdfast.Client.follow`."""

        async def start() -> Follow:
            return Follow(FollowFeed(self._scope.context(), limits.prefix(prefix)))

        return OpeningFeed(start())

    def lease(
        self, key: Data | None = None, *, ttl: float = 10.0, timeout: float | None = None
    ) -> Opening[Lease]:
        """Creates a lease, and renews it until it is revoked; see `holdfast.Client.lease`."""

        async def acquire() -> Lease:
            return Lease(*await _lease.acquire(self._scope.context(), key, ttl, timeout))

        return Opening(acquire())

    def lock(
        self, name: Data, *, ttl: float = 10.0, wait: float | None = None, value: Data = b""
    ) -> Opening[Lock]:
        """Acquires a lock, and renews it until it is released; see `holdfast.Client.lock`."""

        async def acquire() -> Lock:
            return Lock(*await _lock.acquire(self._scope.context(), name, ttl, wait, value))

        return Opening(acquire())

    def election(self, name: Data, *, ttl: float = 10.0) -> Election:
        """Returns the election `name`, whose leadership lasts for `ttl` after each renewal."""
        return Election(Queue(self._scope, "election", name, 1, ttl))

    def semaphore(self, name: Data, permits: int, *, ttl: float = 10.0) -> Semaphore:
        """Returns the semaphore `name`. All its clients must use the same 1 to 1,000 `permits`."""
        return Semaphore(Queue(self._scope, "semaphore", name, permits, ttl))

    def channel(self) -> Opening[grpc.aio.Channel]:
        """Opens a channel for the stubs in `holdfast.v1`; see `holdfast.Client.channel`."""

        async def dial() -> grpc.aio.Channel:
            context = self._scope.context()
            interceptors = _channel.async_credentials(context.transport)
            return open_channel(*await _channel.find_target(context), interceptors)

        return Opening(dial())

    async def close(self) -> None:
        """Closes the sessions and connections. Locks and leases are lost, and expire."""
        await self._scope.transports.close()

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


async def _scan(
    scope: Scope, request: kv.ScanRequest, timeout: float | None
) -> AsyncGenerator[Entry, None]:
    with closing(_reads.Pages(scope.context(), request, timeout)) as pages:
        while not pages.is_done:
            for message in (await pages.next()).entries:
                yield decode.entry(message)
