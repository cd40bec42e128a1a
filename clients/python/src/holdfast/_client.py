"""The client: the entry point to all operations."""

from __future__ import annotations

import dataclasses
import functools
import logging
import math
import re
from collections.abc import Callable, Generator, Iterable
from typing import TypeVar

from . import _config, _lease, _reads, _transact, _writes
from . import _decode as decode
from . import _encode as encode
from . import _limits as limits
from . import _once as once
from ._config import File
from ._context import Context
from ._follow import Follow
from ._lease import Lease
from ._lock import Claim, Lock
from ._operations import Compare, Delete, DeletePrefix, Get, Increment, Put, Step
from ._proto import kv_pb2 as kv
from ._routes import place_of_read
from ._session import Sessions
from ._transact import Transaction
from ._transport import Transport
from ._types import Data, Entry, ReadLevel, ReadPoint, Result, TxnResult
from ._watch import Watch
from .errors import Invalid

T = TypeVar("T")

_TAGGED = re.compile(rb"[^{]*\{[^}]+\}")
_KEYSPACE = re.compile(r"[^\ud800-\udfff]+")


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
    token: str | None = None,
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
        cert: A PEM file with a client certificate.
        key: A PEM file with the private key of `cert`.
        server_name: The name to expect in the nodes' certificates, instead of the endpoint's host.
        token: An API key or token. Sending it requires TLS.
        allow_token_without_tls: Allows sending the token without TLS.
        endpoints_only: Never connects to other addresses, such as those that leaders advertise.
    """
    tls = tls or any(option is not None for option in (ca, cert, key, server_name))
    keyspace, timeout = _keyspace(keyspace), limits.timeout(timeout)
    transport = Transport(
        _config.addresses(endpoints),
        _config.credentials(ca, cert, key) if tls else None,
        server_name,
        _config.authorization(token, may_send=tls or allow_token_without_tls),
        endpoints_only=endpoints_only,
    )
    return Client(Context(transport, Sessions(), keyspace, timeout))


class Client:
    """A client for one keyspace, created by `connect`. Share it among the threads of a process.

    Operations are retried on other nodes until their `timeout`, and a write is applied at most
    once. Every error is a `holdfast.Error`; only after `OutcomeUnknown` may a write have happened.
    """

    def __init__(self, context: Context) -> None:
        self._context = context

    @property
    def keyspace(self) -> str:
        return self._context.keyspace

    def with_keyspace(self, keyspace: str) -> Client:
        """Returns a client for another keyspace. The two share connections, and close together."""
        return Client(dataclasses.replace(self._context, keyspace=_keyspace(keyspace)))

    def get(
        self,
        key: Data,
        *,
        level: ReadLevel = "linearizable",
        max_staleness: float | None = None,
        after: Iterable[ReadPoint] = (),
        revision: int | None = None,
        timeout: float | None = None,
    ) -> Entry | None:
        """Returns the entry of `key`, now or at `revision`, or None if the key does not exist."""
        request = kv.GetRequest(
            keyspace=self.keyspace,
            key=limits.key(key),
            read=encode.read_options(level, max_staleness, after),
            revision=0 if revision is None else limits.integer("revision", revision, 1),
        )
        place = place_of_read(request.key, request.read)
        response = self._context.read("Kv/Get", request, kv.GetResponse, place, timeout)
        return decode.entry(response.entry) if response.found else None

    def batch_get(
        self,
        keys: Iterable[Data],
        *,
        level: ReadLevel = "linearizable",
        max_staleness: float | None = None,
        after: Iterable[ReadPoint] = (),
        timeout: float | None = None,
    ) -> list[Entry | None]:
        """Returns the entries of `keys` in their order. They are not read at one point in time."""
        read = encode.read_options(level, max_staleness, after)
        return _reads.batch_get(self._context, limits.keys(keys), read, timeout)

    def get_together(
        self, keys: Iterable[Data], *, timeout: float | None = None
    ) -> list[Entry | None]:
        """Returns the entries of up to 128 `keys` in their order, as they were at one moment."""
        if not (gets := [Get(key) for key in limits.keys(keys)]):
            return []
        return [result.entry for result in self.txn(success=gets, timeout=timeout).results]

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
        request = kv.ScanRequest(
            keyspace=self.keyspace,
            prefix=limits.data("prefix", prefix, limits.KEY_BYTES_MAX),
            start=limits.data("start", start, limits.KEY_BYTES_MAX + 1),
            end=limits.data("end", end, limits.KEY_BYTES_MAX + 1),
            limit=0 if limit is None else limits.integer("limit", limit, 1),
            reverse=bool(reverse),
            keys_only=bool(keys_only),
            snapshot=bool(snapshot),
            read=encode.read_options(level, max_staleness, after),
        )
        if request.prefix and (request.start or request.end):
            raise Invalid("prefix cannot be combined with start or end")
        return _reads.scan(self._context, request, timeout)

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        lease: Lease | int | None = None,
        if_absent: bool = False,
        if_revision: int | None = None,
        if_value: Data | None = None,
        return_previous: bool = False,
        timeout: float | None = None,
    ) -> Result:
        """Sets `key`, which expires after `ttl` or with `lease` if one is given.

        Raises `ConditionFailed`, with the current entry, if the condition does not hold.
        """
        operation = Put(
            key,
            value,
            ttl=ttl,
            lease=lease,
            if_absent=if_absent,
            if_revision=if_revision,
            if_value=if_value,
        )
        put = encode.put(operation)
        request = kv.PutRequest(
            keyspace=self.keyspace,
            key=put.key,
            value=put.value,
            ttl_ms=put.ttl_ms or None,
            lease_id=put.lease_id,
            condition=encode.condition(operation),
            return_previous=bool(return_previous),
        )
        response = once.write(self._context, "Kv/Put", request, kv.PutResponse, put.key, timeout)
        if not response.applied:
            raise decode.condition_failed(response.current)
        return Result(response.revision, previous=decode.optional_entry(response.previous))

    def compare_and_swap(
        self, key: Data, expected: Data | None, new: Data, *, timeout: float | None = None
    ) -> Result:
        """Sets `key` if its value is `expected`, or if it is absent and `expected` is None.

        Raises `ConditionFailed` otherwise.
        """
        return self.put(key, new, if_absent=expected is None, if_value=expected, timeout=timeout)

    def delete(
        self,
        key: Data,
        *,
        if_revision: int | None = None,
        if_value: Data | None = None,
        return_previous: bool = False,
        timeout: float | None = None,
    ) -> Result:
        """Deletes `key` if it exists. Raises `ConditionFailed` if the condition does not hold."""
        request = kv.DeleteRequest(
            keyspace=self.keyspace,
            key=limits.key(key),
            condition=encode.condition(Delete(key, if_revision=if_revision, if_value=if_value)),
            return_previous=bool(return_previous),
        )
        place = request.key
        response = once.write(
            self._context, "Kv/Delete", request, kv.DeleteResponse, place, timeout
        )
        if not response.applied:
            raise decode.condition_failed(response.current)
        previous = decode.optional_entry(response.previous)
        return Result(response.header.revision, deleted=response.deleted > 0, previous=previous)

    def delete_prefix(
        self, prefix: Data, *, atomic: bool = False, timeout: float | None = None
    ) -> int:
        """Deletes all keys with `prefix`, which must not be empty, and returns their number.

        By default, this is not atomic, and is not retried once it may have run. After
        `OutcomeUnknown`, some of the keys may remain. With `atomic`, it is one transaction, which
        raises `Invalid` and deletes nothing if there are more than 100,000 keys.
        """
        if atomic:
            return self.txn(success=[DeletePrefix(prefix)], timeout=timeout).results[0].count
        return _writes.delete_prefix(self._context, limits.key(prefix, "prefix"), timeout)

    def increment(
        self, key: Data, delta: int = 1, *, ttl: float | None = None, timeout: float | None = None
    ) -> int:
        """Adds `delta` to the decimal number at `key`, or to 0, and returns the sum."""
        step = encode.increment(Increment(key, delta))
        request = kv.IncrementRequest(
            keyspace=self.keyspace,
            key=step.key,
            delta=step.delta,
            ttl_ms=None if ttl is None else limits.ttl_ms(ttl),
        )
        response = kv.IncrementResponse
        return once.write(self._context, "Kv/Increment", request, response, step.key, timeout).value

    def txn(
        self,
        compares: Iterable[Compare] = (),
        success: Iterable[Step] = (),
        failure: Iterable[Step] = (),
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """Atomically runs `success` if all `compares` hold, and `failure` otherwise.

        It takes any keys of the keyspace. With the same `{tag}`, it is faster and has one revision.
        """
        return _writes.txn(self._context, list(compares), list(success), list(failure), timeout)

    def transact(self, function: Callable[[Transaction], T], *, timeout: float | None = None) -> T:
        """Calls `function`, commits its writes atomically, and returns its result.

        If a key that it has read changes before that, it is called again after a random pause, so
        it should have no other effects. If it raises an exception, nothing is written. Reads and
        writes together are limited to 128. `timeout` covers all calls. After `OutcomeUnknown`, the
        writes were applied once or not at all, and it is not called again.
        """
        return _transact.run(self._context, function, timeout)

    def batch_write(
        self, operations: Iterable[Put | Delete | Increment], *, timeout: float | None = None
    ) -> list[Result]:
        """Applies up to 1,000 independent writes, each at most once. This is not atomic.

        Check the `error` of every result. An error is raised only if it applies to all writes.
        """
        return _writes.batch_write(self._context, list(operations), timeout)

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
        create = kv.WatchCreate(watch_id=1, keyspace=self.keyspace, previous=bool(previous))
        create.parts = True
        if key is not None and prefix is None:
            create.key = limits.key(key)
        elif prefix is not None and key is None:
            create.key, create.prefix = limits.data("prefix", prefix, limits.KEY_BYTES_MAX), True
        else:
            raise Invalid("a watch takes either a key or a prefix")
        if from_revision is not None:
            create.from_revision = limits.integer("from_revision", from_revision, 1)
            if create.prefix and not _TAGGED.match(create.key):
                _warn_of_bare_revision()
        if resume_token is not None:
            create.resume_token = limits.data(
                "resume token", resume_token, limits.VALUE_BYTES_MAX, may_be_empty=False
            )
        return Watch(self._context, create, timeout)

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
        prefix = limits.data("prefix", prefix, limits.KEY_BYTES_MAX)
        entries, token = _reads.collect(self._context, prefix, timeout, snapshot=bool(snapshot))
        watch = self.watch(prefix=prefix, resume_token=token, previous=previous, timeout=timeout)
        return entries, watch

    def follow(self, prefix: Data) -> Follow:
        """Yields all keys with `prefix` as a sorted list: now, and again after every change.

        Each state existed at one moment, and none is older than the one before. States in between
        may be skipped. The prefix is read again for each, at most every 100 ms.
        """
        return Follow(self._context, limits.data("prefix", prefix, limits.KEY_BYTES_MAX))

    def lease(
        self, key: Data | None = None, *, ttl: float = 10.0, timeout: float | None = None
    ) -> Lease:
        """Creates a lease, and renews it until it is revoked. Use it in a `with` statement.

        Keys with the `{tag}` of `key` can be attached. A keyspace with one range that never splits
        needs no `key`.
        """
        place = b"" if key is None else limits.key(key)
        return _lease.grant(self._context, place, limits.ttl_ms(ttl), timeout)

    def lock(
        self, name: Data, *, ttl: float = 10.0, wait: float | None = None, value: Data = b""
    ) -> Lock:
        """Acquires a lock, and renews it until it is released. Use it in a `with` statement.

        Raises `LockHeld` if another client still holds it after `wait` seconds. By default, the
        wait has no limit. Locks are not reentrant. `value` is shown to those who inspect the lock.
        """
        claim = Claim(
            self._context,
            limits.data("lock name", name, limits.LOCK_NAME_BYTES_MAX, may_be_empty=False),
            limits.ttl_ms(ttl),
            limits.data("lock value", value, limits.LOCK_VALUE_BYTES_MAX),
        )
        return claim.acquire(math.inf if wait is None else limits.seconds("wait", wait))

    def close(self) -> None:
        """Closes the connections. Locks and leases that are still held are lost, and expire."""
        self._context.transport.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@functools.cache
def _warn_of_bare_revision() -> None:
    """Logs once. A `DeprecationWarning` would break programs that turn warnings into errors."""
    logging.getLogger("holdfast").warning(
        "from_revision is deprecated for a prefix without a {tag}, because the watch can skip "
        "changes once the keyspace has several ranges; use scan_and_watch"
    )


def _keyspace(name: str) -> str:
    if not isinstance(name, str) or not _KEYSPACE.fullmatch(name):
        raise Invalid(f"keyspace must be a non-empty str, got {name!r}")
    return name
