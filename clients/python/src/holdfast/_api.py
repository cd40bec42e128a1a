"""The operations of a client. `holdfast.aio` awaits them, and the synchronous client runs them."""

import functools
from collections.abc import Iterable

from . import _decode as decode
from . import _encode as encode
from . import _limits as limits
from . import _log, _reads, _watch, _writes
from ._context import Context, Scope
from ._guard import Guard
from ._held import BaseLease, Fenced
from ._operations import Compare, ComparePrefix, Delete, DeletePrefix, Get, Increment, Put, Step
from ._routes import place_of_read, tag
from ._types import Data, Entry, LockState, ReadLevel, ReadPoint, Result, TxnResult
from ._watch import WatchFeed
from .errors import Invalid
from .v1 import common_pb2 as common
from .v1 import kv_pb2 as kv
from .v1 import session_pb2 as pb


class Requests:
    """The methods that take and return plain values."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    @property
    def keyspace(self) -> str:
        return self._scope.keyspace

    async def get(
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
        response = await self._scope.context().read(
            "Kv/Get", request, kv.GetResponse, place, timeout
        )
        return decode.entry(response.entry) if response.found else None

    async def batch_get(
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
        return await _reads.batch_get(self._scope.context(), limits.keys(keys), read, timeout)

    async def get_together(
        self, keys: Iterable[Data], *, timeout: float | None = None
    ) -> list[Entry | None]:
        """Returns the entries of up to 128 `keys` in their order, as they were at one moment."""
        if not (gets := [Get(key) for key in limits.keys(keys)]):
            return []
        return [result.entry for result in (await self.txn(success=gets, timeout=timeout)).results]

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        initial_ttl: float | None = None,
        lease: BaseLease | int | None = None,
        keep_expiry: bool = False,
        if_absent: bool = False,
        if_revision: int | None = None,
        if_value: Data | None = None,
        guard: Guard | Fenced | None = None,
        return_previous: bool = False,
        timeout: float | None = None,
    ) -> Result:
        """Sets `key`, which expires after `ttl` or with `lease` if one is given.

        With `keep_expiry`, the key keeps its TTL or lease, and it is a condition that it exists.
        With `initial_ttl`, a key that exists keeps them too, and one that is created gets this TTL.
        Raises `ConditionFailed`, with the current entry, if a condition does not hold, and
        `LockLost` if the grant of `guard` is over.
        """
        operation = Put(
            key,
            value,
            ttl=ttl,
            initial_ttl=initial_ttl,
            lease=lease,
            keep_expiry=keep_expiry,
            if_absent=if_absent,
            if_revision=if_revision,
            if_value=if_value,
            return_previous=return_previous,
        )
        return await _writes.put(self._scope.context(), operation, encode.guard_of(guard), timeout)

    async def compare_and_swap(
        self,
        key: Data,
        expected: Data | None,
        new: Data,
        *,
        keep_expiry: bool = False,
        guard: Guard | Fenced | None = None,
        timeout: float | None = None,
    ) -> Result:
        """Sets `key` if its value is `expected`, or if it is absent and `expected` is None.

        Raises `ConditionFailed` otherwise. Without `keep_expiry`, the key loses its TTL or lease.
        """
        is_new = expected is None
        operation = Put(key, new, keep_expiry=keep_expiry, if_absent=is_new, if_value=expected)
        return await _writes.put(self._scope.context(), operation, encode.guard_of(guard), timeout)

    async def delete(
        self,
        key: Data,
        *,
        if_revision: int | None = None,
        if_value: Data | None = None,
        guard: Guard | Fenced | None = None,
        return_previous: bool = False,
        timeout: float | None = None,
    ) -> Result:
        """Deletes `key` if it exists. Raises `ConditionFailed` if the condition does not hold."""
        operation = Delete(
            key, if_revision=if_revision, if_value=if_value, return_previous=return_previous
        )
        context = self._scope.context()
        return await _writes.delete(context, operation, encode.guard_of(guard), timeout)

    async def delete_prefix(
        self,
        prefix: Data,
        *,
        atomic: bool = False,
        guard: Guard | Fenced | None = None,
        timeout: float | None = None,
    ) -> int:
        """Deletes all keys with `prefix`, which must not be empty, and returns their number.

        By default, this is not atomic, and is not retried once it may have run. After
        `OutcomeUnknown`, some of the keys may remain. With `atomic`, it is one transaction, which
        raises `Invalid` and deletes nothing if there are more than 100,000 keys.
        """
        if atomic:
            done = await self.txn(success=[DeletePrefix(prefix)], guard=guard, timeout=timeout)
            return done.results[0].count
        if guard is not None:
            raise Invalid("a guarded prefix deletion requires atomic=True")
        context = self._scope.context()
        return await _writes.delete_prefix(context, limits.key(prefix, "prefix"), timeout)

    async def increment(
        self,
        key: Data,
        delta: int = 1,
        *,
        ttl: float | None = None,
        initial_ttl: float | None = None,
        guard: Guard | Fenced | None = None,
        timeout: float | None = None,
    ) -> int:
        """Adds `delta` to the decimal number at `key`, or to 0, and returns the sum.

        The key keeps its TTL or lease, unless `ttl` replaces it. `initial_ttl` applies only if this
        creates the key, so later increments do not postpone the expiry.
        """
        step = Increment(key, delta, ttl=ttl, initial_ttl=initial_ttl)
        return await _writes.increment(self._scope.context(), step, encode.guard_of(guard), timeout)

    async def txn(
        self,
        compares: Iterable[Compare | ComparePrefix] = (),
        success: Iterable[Step] = (),
        failure: Iterable[Step] = (),
        *,
        guard: Guard | Fenced | None = None,
        timeout: float | None = None,
    ) -> TxnResult:
        """Atomically runs `success` if all `compares` hold, and `failure` otherwise.

        It takes any keys of the keyspace. With the same `{tag}`, it is faster and has one revision.
        If the grant of `guard` is over, it raises `LockLost`, and neither branch runs.
        """
        parts = list(compares), list(success), list(failure)
        return await _writes.txn(self._scope.context(), *parts, encode.guard_of(guard), timeout)

    async def batch_write(
        self, operations: Iterable[Put | Delete | Increment], *, timeout: float | None = None
    ) -> list[Result]:
        """Applies up to 1,000 independent writes, each at most once. This is not atomic.

        Check the `error` of every result. An error is raised only if it applies to all writes.
        """
        return await _writes.batch_write(self._scope.context(), list(operations), timeout)

    async def inspect_lock(self, name: Data, *, timeout: float | None = None) -> LockState:
        """Returns the holder of a lock, and the number of its waiters."""
        request = pb.LockInspectRequest(keyspace=self.keyspace, name=limits.lock_name(name))
        context, kind = self._scope.context(), pb.LockInspectResponse
        response = await context.read("Lock/Inspect", request, kind, request.name, timeout)
        return decode.lock_state(response.state)


def scan_request(
    keyspace: str,
    prefix: Data,
    start: Data,
    end: Data,
    limit: int | None,
    reverse: bool,
    keys_only: bool,
    snapshot: bool,
    read: common.ReadOptions,
) -> kv.ScanRequest:
    request = kv.ScanRequest(
        keyspace=keyspace,
        prefix=limits.prefix(prefix),
        start=limits.data("start", start, limits.KEY_BYTES_MAX + 1),
        end=limits.data("end", end, limits.KEY_BYTES_MAX + 1),
        limit=0 if limit is None else limits.integer("limit", limit, 1),
        reverse=bool(reverse),
        keys_only=bool(keys_only),
        snapshot=bool(snapshot),
        read=read,
    )
    if request.prefix and (request.start or request.end):
        raise Invalid("prefix cannot be combined with start or end")
    return request


async def watch(
    context: Context,
    key: Data | None,
    prefix: Data | None,
    from_revision: int | None,
    resume_token: bytes | None,
    previous: bool,
    timeout: float | None,
) -> WatchFeed:
    create = kv.WatchCreate(previous=bool(previous))
    if key is not None and prefix is None:
        create.key = limits.key(key)
    elif prefix is not None and key is None:
        create.key, create.prefix = limits.prefix(prefix), True
    else:
        raise Invalid("a watch takes either a key or a prefix")
    if from_revision is not None:
        create.from_revision = limits.integer("from_revision", from_revision, 1)
        if create.prefix and not tag(create.key):
            _warn_of_bare_revision()
    if resume_token is not None:
        create.resume_token = limits.data(
            "resume token", resume_token, limits.VALUE_BYTES_MAX, may_be_empty=False
        )
    return await _watch.start(context, create, timeout)


async def scan_and_watch(
    context: Context, prefix: Data, snapshot: bool, previous: bool, timeout: float | None
) -> tuple[list[Entry], WatchFeed]:
    prefix = limits.prefix(prefix)
    entries, token = await _reads.collect(context, prefix, timeout, snapshot=bool(snapshot))
    return entries, await watch(context, None, prefix, None, token, previous, timeout)


@functools.cache
def _warn_of_bare_revision() -> None:
    """Logs once. A `DeprecationWarning` would break programs that turn warnings into errors."""
    _log.mistakes.warning(
        "from_revision is deprecated for a prefix without a {tag}, because the watch can skip "
        "changes once the keyspace has several ranges; use scan_and_watch"
    )
