"""The values that the SDK returns."""

from dataclasses import dataclass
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


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction."""

    succeeded: bool
    """True if all compares held and `success` ran, false if `failure` ran."""
    revision: int
    """The revision of the changes, or 0 if nothing changed."""
    results: tuple[Result, ...]
    """One result for each operation of the branch that ran."""


@dataclass(frozen=True, slots=True)
class Event:
    """A change to one key. The entry of a delete has only a key and a revision."""

    kind: Literal["put", "delete"]
    entry: Entry
    previous: Entry | None
    range_id: int
    """The range of the key. Revisions are ordered only within a range."""
