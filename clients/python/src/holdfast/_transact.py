"""Optimistic transactions: a function that runs again if a key that it has read changes."""

import dataclasses
import inspect
import random
import re
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

from . import _clock, _writes
from . import _limits as limits
from ._context import Context
from ._lease import Lease
from ._operations import Compare, Delete, Get, Increment, Put, Step
from ._types import Data, Result
from .errors import Closed, Deadline, Invalid, NotANumber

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
    """The reads and writes of one run of the function of `Client.transact`, for one thread.

    All reads show the same moment, and the writes of this run. Writes are sent after it returns.
    """

    def __init__(self, context: Context, deadline: float) -> None:
        self._context = context
        self._deadline = deadline
        self._compares: list[Compare] = []
        self._values: dict[bytes, bytes | None] = {}
        self._writes: dict[bytes, Put | Delete | Increment] = {}
        self._has_conflict = False
        self._is_finished = False

    def get(self, key: Data) -> bytes | None:
        """Returns the value of `key`, or None if it does not exist."""
        return self.get_many([key])[0]

    def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Returns the values of `keys` in their order, with at most one request."""
        self._check_usable()
        wanted = limits.keys(keys)
        if missing := [key for key in dict.fromkeys(wanted) if key not in self._values]:
            results = self._send([Get(key) for key in missing])
            for key, entry in zip(missing, (result.entry for result in results), strict=True):
                self._values[key] = entry.value if entry else None
                self._compares.append(Compare(key, revision=entry.revision if entry else 0))
        return [self._values[key] for key in wanted]

    def put(
        self, key: Data, value: Data, *, ttl: float | None = None, lease: Lease | int | None = None
    ) -> None:
        """Sets `key`, which expires after `ttl` or with `lease` if one is given."""
        value = limits.value(value)
        self._write(Put(limits.key(key), value, ttl=ttl, lease=lease), value)

    def delete(self, key: Data) -> None:
        """Deletes `key` if it exists."""
        self._write(Delete(limits.key(key)), None)

    def increment(self, key: Data, delta: int = 1) -> int:
        """Reads the decimal number at `key`, or 0, adds `delta`, and returns the sum."""
        key = limits.key(key)
        total = limits.integer("delta", delta, _INT64[0], _INT64[-1]) + _number(self.get(key))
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

    def _commit(self) -> None:
        self._check_usable()
        # Without writes, the last read has already confirmed all others.
        if self._writes:
            self._send(list(self._writes.values()))

    def _send(self, steps: Sequence[Step]) -> tuple[Result, ...]:
        """Runs `steps` if no key that was read has changed."""
        left = min(self._deadline - _clock.now(), limits.TIMEOUT_MAX)
        if left < _REQUEST_MIN:
            raise Deadline("the timeout of the transaction has passed; nothing was written")
        response = _writes.txn(self._context, self._compares, steps, (), left)
        self._has_conflict = not response.succeeded
        self._check_usable()
        return response.results

    def _check_usable(self) -> None:
        if self._is_finished:
            raise Closed("the transaction was used after its function had returned")
        if self._has_conflict:
            raise _Conflict("a key has changed since it was read; the function will run again")


def run(context: Context, function: Callable[[Transaction], T], timeout: float | None) -> T:
    deadline = context.attempts(timeout).deadline
    pause = _PAUSE_MIN
    while True:
        transaction = Transaction(context, deadline)
        try:
            result = function(transaction)
            if inspect.iscoroutine(result):
                result.close()
                raise Invalid("the function must not be async; nothing was written")
            transaction._commit()
            return result
        except Exception:
            # The function may have turned the conflict into an error of its own.
            if not transaction._has_conflict:
                raise
        finally:
            transaction._is_finished = True
        wait = random.uniform(0, pause)
        if _clock.now() + wait + _REQUEST_MIN >= deadline:
            raise Deadline("other clients changed the keys until the timeout; nothing was written")
        context.transport.closed.wait(wait)
        pause = min(pause * 2, _PAUSE_MAX)


def _number(value: bytes | None) -> int:
    """Parses a value as the server does, which accepts less than `int`."""
    if value is None:
        return 0
    if (parts := _NUMBER.fullmatch(value)) and (number := int(parts[1] + parts[2])) in _INT64:
        return number
    raise NotANumber("the value is not a decimal number of 64 bits")
