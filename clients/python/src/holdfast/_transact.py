"""Optimistic writes: a function that runs again if a key that it has read changes."""

import math
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import closing
from functools import partial
from typing import TypeVar

from . import _decode as decode
from . import _encode as encode
from . import _limits as limits
from . import _reads, _writes
from ._contender import Contender
from ._context import Context
from ._guard import Guard
from ._held import BaseLease
from ._operations import Get, GetPrefix, Increment, Put, Step
from ._read_set import ReadSet
from ._types import Data, Entry, Result, TxnResult
from ._write_set import INT64, WriteSet
from .errors import Closed, Compacted, ConditionFailed, Invalid, NotANumber, TooLarge
from .v1 import kv_pb2 as kv

T = TypeVar("T")

_NUMBER = re.compile(rb"(-?)0*([0-9]{1,19})")


class _Conflict(Exception):
    """A key has changed since it was read."""


class Transaction:
    """The reads and writes of one run of the function of `Client.transact`.

    All reads show the same moment, and the writes of this run. Writes are sent after it returns,
    so `put`, `delete` and `delete_prefix` are not awaited.
    """

    def __init__(self, context: Context, guard: Guard | None, contender: Contender) -> None:
        self._context = context
        self._guard = guard
        self._contender = contender
        # Each read must confirm all earlier ones, so concurrent reads take turns.
        self._reading = context.runtime.mutex()
        self._reads = ReadSet()
        self._writes = WriteSet()
        # The smallest key or prefix of each read, including one that has met a conflict.
        self._requested: list[bytes] = []
        self._has_conflict = False
        self._is_finished = False

    async def get(self, key: Data) -> bytes | None:
        """Returns the value of `key`, or None if it does not exist."""
        return (await self.get_many([key]))[0]

    async def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Returns the values of `keys` in their order, with at most one request."""
        self._context.runtime.check_caller()
        self._check_usable()
        wanted = limits.keys(keys)
        await self._load(wanted, self._knows)
        return [(self._writes if self._writes.has_key(k) else self._reads).value(k) for k in wanted]

    async def scan(self, prefix: Data) -> dict[bytes, bytes]:
        """Returns the keys with `prefix` and their values, in the order of the keys.

        The function runs again if a key with `prefix` is created, changed or deleted meanwhile.
        A scan counts as one read. It raises `TooLarge` if the scans of a run exceed 100,000 keys.
        """
        self._context.runtime.check_caller()
        self._check_usable()
        prefix = limits.prefix(prefix)
        await self._reading.acquire(math.inf)
        try:
            self._check_usable()
            if not (self._reads.has_prefix(prefix) or self._writes.has_prefix(prefix)):
                await self._before_read([prefix])
                self._reads = await self._scan(prefix)
        finally:
            self._reading.release()
        return self._writes.apply(prefix, self._reads.values(prefix))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        initial_ttl: float | None = None,
        lease: BaseLease | int | None = None,
        keep_expiry: bool = False,
    ) -> None:
        """Sets `key`, with the options of `Client.put`.

        With `keep_expiry`, the commit raises `FailedPrecondition` if the key does not exist.
        """
        key, value = limits.key(key), limits.value(value)
        step = Put(
            key, value, ttl=ttl, initial_ttl=initial_ttl, lease=lease, keep_expiry=keep_expiry
        )
        self._check_usable()
        if keep_expiry or initial_ttl is not None:
            # Merging with an earlier write would hide invalid options from the commit.
            encode.put(step)
        self._writes.put(key, value, step, self._reads)

    def delete(self, key: Data) -> None:
        """Deletes `key` if it exists."""
        key = limits.key(key)
        self._check_usable()
        self._writes.delete(key, self._reads)

    def delete_prefix(self, prefix: Data) -> None:
        """Deletes the keys with `prefix`, which must not be empty. Later puts replace them.

        It counts as one write. With more than 100,000 keys, the commit raises `Invalid`.
        """
        prefix = limits.key(prefix, "prefix")
        self._check_usable()
        self._writes.delete_prefix(prefix, self._reads)

    async def increment(
        self,
        key: Data,
        delta: int = 1,
        *,
        ttl: float | None = None,
        initial_ttl: float | None = None,
    ) -> int:
        """Reads the decimal number at `key`, or 0, adds `delta`, and returns the sum.

        The TTLs are those of `Client.increment`, and the key keeps its lease. A run cannot both put
        a key that has a lease and increment it with `ttl`; that raises `Invalid`.
        """
        key = limits.key(key)
        step = Increment(key, delta, ttl=ttl, initial_ttl=initial_ttl)
        encode.increment(step)
        old = await self.get(key)
        if ttl is not None and self._writes.keeps_expiry(key):
            await self._load([key], lambda key: self._reads.has_key(key))
            old = await self.get(key)
        total = _number(old) + delta
        self._writes.increment(key, total, step, old is not None, self._reads)
        return total

    def _knows(self, key: bytes) -> bool:
        return self._writes.has_key(key) or self._reads.has_key(key)

    def _rewritten(self) -> list[bytes]:
        """Returns the keys and scanned prefixes that this run has both read and written."""
        keys = filter(self._writes.has_key, self._reads.single_keys())
        return [*keys, *filter(self._writes.touches, self._reads.prefixes())]

    async def _load(self, keys: list[bytes], is_known: Callable[[bytes], bool]) -> None:
        await self._reading.acquire(math.inf)
        try:
            self._check_usable()
            if missing := [key for key in dict.fromkeys(keys) if not is_known(key)]:
                await self._before_read(missing)
                results = await self._read(self._reads, [Get(key) for key in missing])
                for key, result in zip(missing, results, strict=True):
                    self._reads.add_key(key, result.entry)
        finally:
            self._reading.release()

    async def _before_read(self, keys: list[bytes]) -> None:
        self._requested.append(min(keys))
        await self._contender.before_read(keys, is_first=not self._reads)
        self._check_usable()

    async def _scan(self, prefix: bytes) -> ReadSet:
        """Returns the reads with the keys of `prefix`, once all are known to show one moment."""
        try:
            [page] = await self._read(self._reads, [GetPrefix(prefix)])
            entries, has_more = list(page.entries), page.more
        except (Invalid, TooLarge) as error:
            # Large values can exceed the limit of a transaction's results, which a scan lacks.
            if isinstance(error, Invalid) and error._reason != "RESULT_TOO_LARGE":
                raise
            entries, has_more = [], True
        keys_max = limits.DIGEST_KEYS_MAX - self._reads.count_outside(prefix)
        if has_more:
            await self._scan_rest(prefix, entries, keys_max)
        if len(entries) > keys_max:
            raise TooLarge(
                f"with the prefix {prefix!r}, the scans of the transaction exceed the limit of "
                f"{limits.DIGEST_KEYS_MAX} keys; use a longer prefix",
                limits.DIGEST_KEYS_MAX,
            )
        self._require(self._reads.agrees_with(prefix, entries))
        reads = self._reads.with_prefix(prefix, entries)
        if has_more:
            await self._read(reads, [])
        return reads

    async def _scan_rest(self, prefix: bytes, entries: list[Entry], keys_max: int) -> None:
        """Extends `entries`, to at most one key beyond `keys_max`."""
        if len(entries) > keys_max:
            return
        request = kv.ScanRequest(
            keyspace=self._context.keyspace,
            start=entries[-1].key + b"\x00" if entries else prefix,
            end=encode.prefix_end(prefix),
            limit=keys_max + 1 - len(entries),
        )
        with closing(_reads.Pages(self._context, request, None)) as pages:
            while not pages.is_done:
                try:
                    page = await self._contender.read(pages.next)
                except Compacted:
                    self._has_conflict = True
                self._check_usable()
                entries += map(decode.entry, page.entries)

    async def _read(self, reads: ReadSet, steps: Sequence[Step]) -> tuple[Result, ...]:
        done = await self._contender.read(partial(self._send, reads, steps, None))
        self._require(done.succeeded)
        return done.results

    async def _commit(self) -> bool:
        """Returns False after a conflict. A read that is still in flight has no say in that."""
        if self._has_conflict:
            return False
        if not (steps := self._writes.steps()) and not self._guard:
            # The last read has already confirmed all others.
            return True
        send = partial(self._send, self._reads, steps, self._guard)
        return (await self._contender.commit(send)).succeeded

    async def _send(
        self, reads: ReadSet, steps: Sequence[Step], guard: Guard | None, timeout: float
    ) -> TxnResult:
        """Runs `steps` if nothing in `reads` has changed."""
        return await _writes.txn(self._context, reads.compares(), steps, (), guard, timeout)

    def _require(self, is_unchanged: bool) -> None:
        self._has_conflict |= not is_unchanged
        self._check_usable()

    def _check_usable(self) -> None:
        if self._is_finished:
            raise Closed("the transaction was used after its function had returned")
        if self._has_conflict:
            raise _Conflict("a key has changed since it was read; the function will run again")


async def transact(
    context: Context,
    function: Callable[[Transaction], T | Awaitable[T]],
    guard: Guard | None,
    timeout: float | None,
) -> T:
    with Contender(context, timeout) as contender:
        while True:
            transaction = Transaction(context, guard, contender)
            try:
                result = await context.runtime.resolve(function(transaction))
            except Exception:
                # The function may have turned the conflict into an error of its own.
                if not transaction._has_conflict:
                    raise
            finally:
                transaction._is_finished = True
            if await transaction._commit():
                contender.after_success(transaction._rewritten())
                return result
            await contender.after_conflict(transaction._requested, transaction._rewritten())


async def update(
    context: Context,
    key: bytes,
    function: Callable[[bytes | None], Data | Awaitable[Data]],
    initial_ttl: float | None,
    guard: Guard | None,
    timeout: float | None,
) -> bytes:
    if initial_ttl is not None:
        limits.ttl_ms(initial_ttl, "initial_ttl")
    request = kv.GetRequest(keyspace=context.keyspace, key=key)
    with Contender(context, timeout) as contender:
        await contender.before_read([key], is_first=True)
        while True:
            read = await contender.read(
                lambda left: context.read("Kv/Get", request, kv.GetResponse, key, left)
            )
            old = read.entry.value if read.found else None
            result: Data = await context.runtime.resolve(function(old))
            value = limits.data("result of the function", result, limits.VALUE_BYTES_MAX)
            put = _replacement(key, value, read, initial_ttl)
            try:
                await contender.commit(partial(_writes.put, context, put, guard))
            except ConditionFailed:
                pass
            else:
                contender.after_success([key])
                return value
            await contender.after_conflict([key], [key])


def _replacement(key: bytes, value: bytes, read: kv.GetResponse, initial_ttl: float | None) -> Put:
    if not read.found:
        return Put(key, value, ttl=initial_ttl, if_absent=True)
    # Without the flag, keys that do not expire can be updated on older servers too.
    expires = bool(read.entry.lease_id or read.entry.expires_at_ms)
    return Put(key, value, keep_expiry=expires, if_revision=read.entry.revision)


def _number(value: bytes | None) -> int:
    """Parses a value as the server does, which accepts less than `int`."""
    if value is None:
        return 0
    if (parts := _NUMBER.fullmatch(value)) and (number := int(parts[1] + parts[2])) in INT64:
        return number
    raise NotANumber("the value is not a decimal number of 64 bits")
