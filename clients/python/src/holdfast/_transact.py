"""Optimistic writes: a function that runs again if a key that it has read changes."""

import dataclasses
import math
import random
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TypeVar

from . import _clock, _writes
from . import _encode as encode
from . import _limits as limits
from ._context import Context
from ._guard import Guard
from ._held import BaseLease
from ._operations import Compare, Delete, Get, Increment, Put, Step
from ._types import Data, TxnResult
from .errors import Closed, ConditionFailed, Deadline, FailedPrecondition, NotANumber
from .v1 import kv_pb2 as kv

T = TypeVar("T")

_PAUSE_MIN = 0.004
_PAUSE_MAX = 0.5
# With less time than this, a commit could hardly do more than turn into an unknown outcome.
_REQUEST_MIN = 0.02
_NUMBER = re.compile(rb"(-?)0*([0-9]{1,19})")
_INT64 = range(-(2**63), 2**63)


class _Conflict(Exception):
    """A key has changed since it was read."""


class Transaction:
    """The reads and writes of one run of the function of `Client.transact`.

    All reads show the same moment, and the writes of this run. Writes are sent after it returns,
    so `put` and `delete` are not awaited.
    """

    def __init__(self, context: Context, guard: Guard | None, deadline: float) -> None:
        self._context = context
        self._guard = guard
        self._deadline = deadline
        # Each read must confirm all earlier ones, so concurrent reads take turns.
        self._reading = context.runtime.mutex()
        self._compares: list[Compare] = []
        self._values: dict[bytes, bytes | None] = {}
        self._writes: dict[bytes, Put | Delete | Increment] = {}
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
        await self._reading.acquire(math.inf)
        try:
            self._check_usable()
            if missing := [key for key in dict.fromkeys(wanted) if key not in self._values]:
                read = await self._send([Get(key) for key in missing], None)
                self._has_conflict |= not read.succeeded
                self._check_usable()
                for key, entry in zip(missing, (one.entry for one in read.results), strict=True):
                    self._values.setdefault(key, entry.value if entry else None)
                    self._compares.append(Compare(key, revision=entry.revision if entry else 0))
        finally:
            self._reading.release()
        return [self._values[key] for key in wanted]

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        lease: BaseLease | int | None = None,
        keep_expiry: bool = False,
    ) -> None:
        """Sets `key`, with the options of `Client.put`.

        With `keep_expiry`, the commit raises `FailedPrecondition` if the key does not exist.
        """
        key, value = limits.key(key), limits.value(value)
        step = Put(key, value, ttl=ttl, lease=lease, keep_expiry=keep_expiry)
        # Only the last write of a key is sent, so it must account for the earlier one.
        if keep_expiry and (earlier := self._writes.get(key)) is not None:
            encode.put(step)
            if isinstance(earlier, Delete):
                raise FailedPrecondition(f"cannot keep the expiry of {key!r}, which was deleted")
            if isinstance(earlier, Put):
                step = dataclasses.replace(earlier, value=value)
            elif Compare(key, revision=0) in self._compares:
                step = Put(key, value)
        self._write(step, value)

    def delete(self, key: Data) -> None:
        """Deletes `key` if it exists."""
        self._write(Delete(limits.key(key)), None)

    async def increment(self, key: Data, delta: int = 1) -> int:
        """Reads the decimal number at `key`, or 0, adds `delta`, and returns the sum."""
        key = limits.key(key)
        total = limits.integer("delta", delta, _INT64[0], _INT64[-1])
        total += _number(await self.get(key))
        earlier = self._writes.get(key, Increment(key, 0))
        if isinstance(earlier, Increment):
            delta += earlier.delta
        if total not in _INT64 or delta not in _INT64:
            raise NotANumber(f"the increment of {key!r} would overflow 64 bits")
        value = b"%d" % total
        match earlier:
            case Increment():
                # Unlike a put, it keeps the key's TTL and lease.
                self._write(Increment(key, delta), value)
            case Put():
                self._write(dataclasses.replace(earlier, value=value), value)
            case Delete():
                self._write(Put(key, value), value)
        return total

    def _write(self, step: Put | Delete | Increment, value: bytes | None) -> None:
        self._check_usable()
        key = limits.key(step.key)
        count = len(self._compares) + len(self._writes) + (key not in self._writes)
        limits.at_most("number of reads and writes", count, limits.TXN_OPERATIONS_MAX)
        self._writes[key] = step
        self._values[key] = value

    async def _commit(self) -> bool:
        """Returns False after a conflict. A read that is still in flight has no say in that."""
        if self._has_conflict:
            return False
        steps = list(self._writes.values())
        # Without writes, the last read has already confirmed all others.
        return not (steps or self._guard) or (await self._send(steps, self._guard)).succeeded

    async def _send(self, steps: Sequence[Step], guard: Guard | None) -> TxnResult:
        """Runs `steps` if no key that was read has changed."""
        left = _time_left(self._deadline)
        return await _writes.txn(self._context, self._compares.copy(), steps, (), guard, left)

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
    deadline = context.attempts(timeout).deadline
    pause = _PAUSE_MIN
    while True:
        transaction = Transaction(context, guard, deadline)
        try:
            result = await context.runtime.resolve(function(transaction))
        except Exception:
            # The function may have turned the conflict into an error of its own.
            if not transaction._has_conflict:
                raise
        finally:
            transaction._is_finished = True
        if await transaction._commit():
            return result
        pause = await _back_off(context, pause, deadline)


async def update(
    context: Context,
    key: bytes,
    function: Callable[[bytes | None], Data | Awaitable[Data]],
    guard: Guard | None,
    timeout: float | None,
) -> bytes:
    deadline = context.attempts(timeout).deadline
    request = kv.GetRequest(keyspace=context.keyspace, key=key)
    pause = _PAUSE_MIN
    while True:
        read = await context.read("Kv/Get", request, kv.GetResponse, key, _time_left(deadline))
        old = read.entry
        result: Data = await context.runtime.resolve(function(old.value if read.found else None))
        value = limits.data("result of the function", result, limits.VALUE_BYTES_MAX)
        # Without the flag, keys that do not expire can be updated on older servers too.
        expires = bool(old.lease_id or old.expires_at_ms)
        revision = old.revision if read.found else None
        put = Put(key, value, keep_expiry=expires, if_absent=not read.found, if_revision=revision)
        try:
            await _writes.put(context, put, guard, _time_left(deadline))
        except ConditionFailed:
            pause = await _back_off(context, pause, deadline)
        else:
            return value


def _time_left(deadline: float) -> float:
    if (left := deadline - _clock.now()) < _REQUEST_MIN:
        raise Deadline("the timeout has passed; nothing was written")
    return min(left, limits.TIMEOUT_MAX)


async def _back_off(context: Context, pause: float, deadline: float) -> float:
    """Waits after a conflict, and returns the limit of the next pause."""
    wait = random.uniform(0, pause)
    if _clock.now() + wait + _REQUEST_MIN >= deadline:
        raise Deadline("other clients changed the keys until the timeout; nothing was written")
    await context.transport.closed.wait(wait)
    return min(pause * 2, _PAUSE_MAX)


def _number(value: bytes | None) -> int:
    """Parses a value as the server does, which accepts less than `int`."""
    if value is None:
        return 0
    if (parts := _NUMBER.fullmatch(value)) and (number := int(parts[1] + parts[2])) in _INT64:
        return number
    raise NotANumber("the value is not a decimal number of 64 bits")
