"""The writes of one run of a transaction, which are sent after its function has returned.

A transaction may write a key only once. So each write is merged with the earlier one of its key
into one step, which leaves the value and the expiry that both would have left.
"""

import dataclasses

from . import _limits as limits
from ._operations import Delete, DeletePrefix, Increment, Put, Step
from ._read_set import ReadSet
from ._types import Entry
from .errors import FailedPrecondition, Invalid, NotANumber

INT64 = range(-(2**63), 2**63)

_Write = Put | Delete | Increment


class WriteSet:
    """A buffered `Increment` has no initial TTL, and its key was read and exists."""

    def __init__(self) -> None:
        self._steps: dict[bytes, _Write] = {}
        self._values: dict[bytes, bytes | None] = {}
        self._deleted_prefixes: tuple[bytes, ...] = ()

    def steps(self) -> list[Step]:
        """Returns the steps of the commit. A prefix deletion skips the keys that are put later."""
        return [*map(DeletePrefix, self._deleted_prefixes), *self._steps.values()]

    def has_key(self, key: bytes) -> bool:
        return key in self._steps or self.has_prefix(key)

    def has_prefix(self, prefix: bytes) -> bool:
        return prefix.startswith(self._deleted_prefixes)

    def touches(self, prefix: bytes) -> bool:
        """Returns whether any key with `prefix` is written or deleted."""
        written = (*self._steps, *self._deleted_prefixes)
        return self.has_prefix(prefix) or any(key.startswith(prefix) for key in written)

    def keeps_expiry(self, key: bytes) -> bool:
        """Returns whether `key` is put with the TTL or lease that the cluster has for it."""
        step = self._steps.get(key)
        return isinstance(step, Put) and (step.keep_expiry or step.initial_ttl is not None)

    def value(self, key: bytes) -> bytes | None:
        return self._values.get(key)

    def apply(self, prefix: bytes, stored: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Returns the keys with `prefix` after these writes, in order."""
        kept = {key: value for key, value in stored.items() if not self.has_key(key)}
        written = {k: v for k, v in self._values.items() if v is not None and k.startswith(prefix)}
        return dict(sorted((kept | written).items()))

    def put(self, key: bytes, value: bytes, step: Put, reads: ReadSet) -> None:
        """Adds a write. The compares of `reads` count toward the same limit."""
        if step.keep_expiry or step.initial_ttl is not None:
            match self._earlier(key):
                case Delete() if step.keep_expiry:
                    text = f"cannot keep the expiry of {key!r}, which was deleted"
                    raise FailedPrecondition(text)
                case Delete():
                    step = Put(key, value, ttl=step.initial_ttl)
                case Put() as earlier:
                    step = dataclasses.replace(earlier, value=value)
                case Increment(ttl=ttl) if ttl is not None:
                    step = _expiring_put(key, value, ttl, has_lease=_has_lease(reads.entry(key)))
                case Increment():
                    step = Put(key, value, keep_expiry=True)
        self._set(key, step, value, reads)

    def increment(
        self, key: bytes, total: int, step: Increment, exists: bool, reads: ReadSet
    ) -> None:
        """Adds an increment whose result the run has computed from a value that it will compare.

        With a TTL after a write that `keeps_expiry`, `reads` must have the key.
        """
        value, earlier = b"%d" % total, self._earlier(key)
        delta = step.delta + (earlier.delta if isinstance(earlier, Increment) else 0)
        if total not in INT64 or delta not in INT64:
            raise NotANumber(f"the increment of {key!r} would overflow 64 bits")
        merged: _Write
        if not exists:
            merged = Put(key, value, ttl=step.ttl or step.initial_ttl)
        elif not isinstance(earlier, Put):
            # Unlike a put, it keeps the key's lease, and its TTL unless it has one.
            earlier_ttl = earlier.ttl if isinstance(earlier, Increment) else None
            merged = Increment(key, delta, ttl=step.ttl or earlier_ttl)
        elif step.ttl is None:
            merged = dataclasses.replace(earlier, value=value)
        elif not self.keeps_expiry(key):
            merged = _expiring_put(key, value, step.ttl, has_lease=earlier.lease is not None)
        elif earlier.keep_expiry and reads.entry(key) is None:
            raise FailedPrecondition(f"cannot keep the expiry of {key!r}, which does not exist")
        else:
            merged = _expiring_put(key, value, step.ttl, has_lease=_has_lease(reads.entry(key)))
        self._set(key, merged, value, reads)

    def delete(self, key: bytes, reads: ReadSet) -> None:
        if self.has_prefix(key):
            self._steps.pop(key, None)
            self._values.pop(key, None)
        else:
            self._set(key, Delete(key), None, reads)

    def delete_prefix(self, prefix: bytes, reads: ReadSet) -> None:
        steps = {key: step for key, step in self._steps.items() if not key.startswith(prefix)}
        prefixes = self._deleted_prefixes
        if not self.has_prefix(prefix):
            prefixes = (*(other for other in prefixes if not other.startswith(prefix)), prefix)
        _check_count(len(reads) + len(steps) + len(prefixes))
        self._steps, self._deleted_prefixes = steps, prefixes
        self._values = {key: self._values[key] for key in steps}

    def _earlier(self, key: bytes) -> _Write | None:
        return self._steps.get(key) or (Delete(key) if self.has_prefix(key) else None)

    def _set(self, key: bytes, step: _Write, value: bytes | None, reads: ReadSet) -> None:
        count = len(self._steps) + len(self._deleted_prefixes) + (key not in self._steps)
        _check_count(len(reads) + count)
        self._steps[key] = step
        self._values[key] = value


def _expiring_put(key: bytes, value: bytes, ttl: float, *, has_lease: bool) -> Put:
    """Merges a put and an increment with a TTL. The increment would keep a lease; a put cannot."""
    if has_lease:
        raise Invalid(
            f"cannot both put {key!r} and increment it with a ttl, because it has a lease; "
            "omit the ttl, or use two transactions"
        )
    return Put(key, value, ttl=ttl)


def _has_lease(entry: Entry | None) -> bool:
    return entry is not None and bool(entry.lease_id)


def _check_count(count: int) -> None:
    limits.at_most("number of reads and writes", count, limits.TXN_OPERATIONS_MAX)
