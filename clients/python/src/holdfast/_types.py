"""The values that the SDK returns."""

from dataclasses import dataclass, field
from typing import Literal

from .errors import Error

Data = bytes | bytearray | memoryview | str
"""A key, value or name as an argument."""

ReadLevel = Literal["linearizable", "lease", "follower"]
"""The consistency guarantee of a read."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A key with its value and metadata."""

    key: bytes
    value: bytes
    revision: int
    """The revision at which the key was last modified."""
    create_revision: int
    version: int
    """The number of writes to the key since it was created."""
    lease_id: int | None
    expires_at: float | None
    """The range time at which the key expires, in seconds since the Unix epoch."""


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one operation, alone or in a batch or transaction."""

    revision: int = 0
    """The revision of the write."""
    value: int | None = None
    """For an increment, the new value."""
    deleted: bool = False
    """For a delete, whether the key existed."""
    entry: Entry | None = None
    """For a get in a transaction, the entry if the key exists."""
    previous: Entry | None = None
    """The entry before the write, if it was requested and has not been compacted."""
    error: Error | None = None
    """In a batch, the reason why this write failed."""
    entries: tuple[Entry, ...] = field(default=(), kw_only=True)
    """For `GetRange` and `GetPrefix`, the entries in order."""
    more: bool = field(default=False, kw_only=True)
    """For `GetRange` and `GetPrefix`, whether there are more keys than were returned."""
    count: int = field(default=0, kw_only=True)
    """For `DeleteRange` and `DeletePrefix`, the number of keys that were deleted."""


@dataclass(frozen=True, slots=True)
class ReadPoint:
    """A point in the history of one range."""

    range_id: int
    revision: int
    clock_ms: int


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction."""

    succeeded: bool
    """True if all compares held and `success` ran, false if `failure` ran."""
    revision: int
    """The revision of the changes, or 0 if nothing changed. If several ranges changed, it is the
    lowest of their revisions, so use `Result.revision` in a later condition."""
    results: tuple[Result, ...]
    """One result for each operation of the branch that ran."""
    points: tuple[ReadPoint, ...] = field(default=(), kw_only=True, compare=False)
    """A point for each range. A follower read with `after=points` sees the transaction."""


@dataclass(frozen=True, slots=True)
class Event:
    """A change to one key. The entry of a delete has only a key and a revision."""

    kind: Literal["put", "delete"]
    entry: Entry
    previous: Entry | None
    range_id: int
    """The range of the key. Revisions are ordered only within a range."""


@dataclass(frozen=True, slots=True)
class EventGroup:
    """The changes of one revision of one range: all that a transaction has changed there."""

    events: tuple[Event, ...]
    revision: int
    range_id: int
    resume_token: bytes
    """`Watch.resume_token` after this group. It may repeat groups, but never skips one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FollowStatus:
    """What a `Follow` knows about the last state that it has returned."""

    outdated: bool
    """Whether there is no state yet, a change was seen but not returned, or requests fail."""
    since: float | None
    """The time at which it became outdated, in seconds since the Unix epoch."""
    error: Error | None
    """The last error since then."""


@dataclass(frozen=True, slots=True)
class LockState:
    """The state of a lock. Unless it is held, the fields of its holder are empty."""

    held: bool
    token: int
    value: bytes
    remaining: float
    """The time until the lock expires without a renewal."""
    waiters: int


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader of an election."""

    value: bytes
    token: int


@dataclass(frozen=True, slots=True)
class Holder:
    """The holder of a permit."""

    slot: int
    token: int
    value: bytes


@dataclass(frozen=True, slots=True)
class SemaphoreState:
    """The state of a semaphore."""

    permits: int
    """The number that the first client in the queue has declared, or 0 if there is none."""
    holders: tuple[Holder, ...]
    """Sorted by slot."""
    waiters: int
