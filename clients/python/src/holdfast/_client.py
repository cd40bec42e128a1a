"""The synchronous client: the entry point to all operations."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Generator, Iterable
from contextlib import closing
from typing import TypeVar

import grpc

from . import _api, _channel, _config, _lease, _lock, _reads, _transact
from . import _decode as decode
from . import _encode as encode
from . import _limits as limits
from ._api import Requests
from ._blocking import BlockingRuntime, open_channel
from ._config import File
from ._context import Scope
from ._election import Queue
from ._follow import FollowFeed
from ._guard import Guard
from ._handles import Election, Follow, Lease, Lock, Semaphore, Transaction, Watch, blocking
from ._held import Fenced
from ._runtime import run
from ._transports import Transports
from ._types import Data, Entry, ReadLevel, ReadPoint
from .v1 import kv_pb2 as kv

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
    token: str | Callable[[], str] | None = None,
    allow_token_without_tls: bool = False,
    endpoints_only: bool = False,
) -> Client:
    """Returns a client. It connects to a node when it is first used.

    Args:
        endpoints: The `HOST:PORT` addresses of the nodes, as a list or separated by commas.
        keyspace: The keyspace of all operations.
        timeout: The default time limit of an operation with all its retries, at most 60 s.
        tls: Connects with TLS. `ca`, `cert` and `server_name` imply it.
        ca: A PEM file with the CAs that the nodes are verified against, instead of public CAs.
        cert: A PEM file with a client certificate. All files are read for each new connection.
        key: A PEM file with the private key of `cert`.
        server_name: The name to expect in the nodes' certificates, instead of the endpoint's host.
        token: An API key or token, or a function that returns the current one, which is called
            in the background for each request. While it is slow, requests use its last result.
            Sending a token requires TLS.
        allow_token_without_tls: Allows sending the token without TLS.
        endpoints_only: Never connects to other addresses, such as those that leaders advertise.
    """
    config = _config.parse(
        endpoints, tls, ca, cert, key, server_name, token, allow_token_without_tls, endpoints_only
    )
    transports = Transports(config, BlockingRuntime, lambda: None)
    return Client(Scope(transports, _config.keyspace(keyspace), limits.timeout(timeout)))


class Client:
    """A client for one keyspace, created by `connect`. Threads and forks can share it.

    Operations are retried on other nodes until their `timeout`, and a write is applied at most
    once. Every error is a `holdfast.Error`; only after `OutcomeUnknown` may a write have happened.
    """

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._core = Requests(scope)

    get = blocking(Requests.get)
    batch_get = blocking(Requests.batch_get)
    get_together = blocking(Requests.get_together)
    put = blocking(Requests.put)
    compare_and_swap = blocking(Requests.compare_and_swap)
    delete = blocking(Requests.delete)
    delete_prefix = blocking(Requests.delete_prefix)
    increment = blocking(Requests.increment)
    txn = blocking(Requests.txn)
    batch_write = blocking(Requests.batch_write)
    inspect_lock = blocking(Requests.inspect_lock)

    @property
    def keyspace(self) -> str:
        return self._scope.keyspace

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
    ) -> Generator[Entry, None, None]:
        """Yields the keys with `prefix`, or from `start` up to but excluding `end`, in order.

        Each range is read at one revision, even if the scan has to resume on another node. If that
        revision is compacted meanwhile, the scan raises `Compacted`. `timeout` is for each page.

        With `snapshot`, all ranges show the same moment, so no transaction appears in part.
        """
        read = encode.read_options(level, max_staleness, after)
        request = _api.scan_request(
            self.keyspace, prefix, start, end, limit, reverse, keys_only, snapshot, read
        )
        return _scan(self._scope, request, timeout)

    def transact(
        self,
        function: Callable[[Transaction], T],
        *,
        guard: Guard | Fenced | None = None,
        timeout: float | None = None,
    ) -> T:
        """Calls `function`, commits its writes atomically, and returns its result.

        If a key that it has read changes before that, it is called again, so it should have no
        other effects. If it raises an exception, nothing is written. Reads and writes together are
        limited to 128. After `OutcomeUnknown`, the writes were applied once or not at all, and it
        is not called again. The commit checks `guard`.

        Callers of one client take turns for a contended key. `timeout` covers that wait and all
        calls. If they leave too little time for a commit, this raises `Contention`.
        """

        def call(transaction: _transact.Transaction) -> T:
            return function(Transaction(transaction))

        return run(_transact.transact(self._scope.context(), call, encode.guard_of(guard), timeout))

    def update(
        self,
        key: Data,
        function: Callable[[bytes | None], Data],
        *,
        initial_ttl: float | None = None,
        guard: Guard | Fenced | None = None,
        timeout: float | None = None,
    ) -> bytes:
        """Replaces the value of `key` by the result of `function`, and returns the new value.

        The function gets None if the key does not exist. As with `transact`, it is called again if
        the key changes meanwhile. The key keeps its TTL or lease. If this creates the key, it
        expires after `initial_ttl`.
        """
        context, key = self._scope.context(), limits.key(key)
        options = initial_ttl, encode.guard_of(guard), timeout
        return run(_transact.update(context, key, function, *options))

    def watch(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        from_revision: int | None = None,
        resume_token: bytes | None = None,
        previous: bool = False,
        timeout: float | None = None,
    ) -> Watch:
        """Watches `key`, or all keys with `prefix`. The watch sees every change after this returns.

        To start earlier, pass the `resume_token` of a watch of the same keys, or `from_revision`.
        `previous` adds the replaced entries. `timeout` is for the start.

        `from_revision` is deprecated for a prefix without a `{tag}`: each range has its own
        revisions, so the watch can skip changes or raise `FutureRevision`. Use `scan_and_watch`.
        """
        options = from_revision, resume_token, previous, timeout
        return Watch(run(_api.watch(self._scope.context(), key, prefix, *options)))

    def scan_and_watch(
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
        entries, feed = run(_api.scan_and_watch(context, prefix, snapshot, previous, timeout))
        return entries, Watch(feed)

    def follow(self, prefix: Data) -> Follow:
        """Yields all keys with `prefix` as a sorted list: now, and again after every change.

        Each state existed at one moment, and none is older than the one before. States in between
        may be skipped, and there is at most one every 100 ms. `Follow.status` reports whether the
        last one is outdated.
        """
        return Follow(FollowFeed(self._scope.context(), limits.prefix(prefix)))

    def lease(
        self, key: Data | None = None, *, ttl: float = 10.0, timeout: float | None = None
    ) -> Lease:
        """Creates a lease, and renews it until it is revoked. Use it in a `with` statement.

        Any key can be attached. `key` selects the range of the lease, and keys with its `{tag}` are
        the fastest. A keyspace with one range that never splits needs no `key`.
        """
        return Lease(*run(_lease.acquire(self._scope.context(), key, ttl, timeout)))

    def lock(
        self, name: Data, *, ttl: float = 10.0, wait: float | None = None, value: Data = b""
    ) -> Lock:
        """Acquires a lock, and renews it until it is released. Use it in a `with` statement.

        Raises `LockHeld` if another client still holds it after `wait` seconds. By default, the
        wait has no limit. Locks are not reentrant. `value` is shown to those who inspect the lock.
        """
        return Lock(*run(_lock.acquire(self._scope.context(), name, ttl, wait, value)))

    def election(self, name: Data, *, ttl: float = 10.0) -> Election:
        """Returns the election `name`, whose leadership lasts for `ttl` after each renewal."""
        return Election(Queue(self._scope, "election", name, 1, ttl))

    def semaphore(self, name: Data, permits: int, *, ttl: float = 10.0) -> Semaphore:
        """Returns the semaphore `name`. All its clients must use the same 1 to 1,000 `permits`."""
        return Semaphore(Queue(self._scope, "semaphore", name, permits, ttl))

    def channel(self) -> grpc.Channel:
        """Returns a new channel with this client's credentials, for the stubs in `holdfast.v1`.

        It leads to one endpoint that has just responded, and does not retry. The caller closes it.
        """
        context = self._scope.context()
        channel = open_channel(*run(_channel.find_target(context)))
        return grpc.intercept_channel(channel, _channel.Credentials(context.transport))

    def close(self) -> None:
        """Closes the sessions and connections. Locks and leases are lost, and expire."""
        run(self._scope.transports.close())

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _scan(
    scope: Scope, request: kv.ScanRequest, timeout: float | None
) -> Generator[Entry, None, None]:
    with closing(_reads.Pages(scope.context(), request, timeout)) as pages:
        while not pages.is_done:
            yield from map(decode.entry, run(pages.next()).entries)
