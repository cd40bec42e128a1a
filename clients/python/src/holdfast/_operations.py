"""The building blocks of transactions and batches."""

from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from typing import Literal

from . import _limits as limits
from ._digest import Digest
from ._held import BaseLease
from ._types import Data, Entry
from .errors import Invalid


@dataclass(frozen=True, slots=True)
class Get:
    """Reads a key in a transaction."""

    key: Data


@dataclass(frozen=True, slots=True)
class Put:
    """Sets a key, as `Client.put` does. A transaction has compares instead of conditions."""

    key: Data
    value: Data
    _: KW_ONLY
    ttl: float | None = None
    initial_ttl: float | None = None
    lease: BaseLease | int | None = None
    keep_expiry: bool = False
    if_absent: bool = False
    if_revision: int | None = None
    if_value: Data | None = None
    return_previous: bool = False


@dataclass(frozen=True, slots=True)
class Delete:
    """Deletes a key, as `Client.delete` does. A transaction has compares instead of conditions."""

    key: Data
    _: KW_ONLY
    if_revision: int | None = None
    if_value: Data | None = None
    return_previous: bool = False


@dataclass(frozen=True, slots=True)
class Increment:
    """Adds to a number, as `Client.increment` does."""

    key: Data
    delta: int = 1
    _: KW_ONLY
    ttl: float | None = None
    initial_ttl: float | None = None


@dataclass(frozen=True, slots=True)
class GetRange:
    """Reads up to `limit` keys from `start` up to but excluding `end`, in a transaction.

    An empty `end` means no upper bound.
    """

    start: Data
    end: Data
    limit: int = 1000


@dataclass(frozen=True, slots=True)
class GetPrefix:
    """Reads up to `limit` keys with `prefix`, as `GetRange` does."""

    prefix: Data
    limit: int = 1000


@dataclass(frozen=True, slots=True)
class DeleteRange:
    """Deletes the keys from `start` up to but excluding `end`, in a transaction.

    An empty `end` means no upper bound. With more than 100,000 keys, it raises `Invalid`.
    It skips the keys that later operations put, so a transaction can replace an interval.
    """

    start: Data
    end: Data


@dataclass(frozen=True, slots=True)
class DeletePrefix:
    """Deletes the keys with `prefix`, which must not be empty, as `DeleteRange` does."""

    prefix: Data


Step = Get | Put | Delete | Increment | GetRange | GetPrefix | DeleteRange | DeletePrefix
"""An operation of a transaction."""


@dataclass(frozen=True, slots=True)
class Compare:
    """Compares exactly one attribute of a key, as in `Compare("a", ">", version=2)`."""

    key: Data
    operator: Literal["==", "!=", "<", ">"] = "=="
    _: KW_ONLY
    value: Data | None = None
    revision: int | None = None
    create_revision: int | None = None
    version: int | None = None
    lease_id: int | None = None
    exists: bool | None = None


@dataclass(frozen=True, slots=True, init=False)
class ComparePrefix:
    """Holds if the keys with `prefix` are exactly `entries`, at the same revisions.

    Without `entries`, it holds if the prefix is empty. The compares of one transaction can have
    100,000 entries in total, of which only a digest is sent.
    """

    prefix: bytes
    _digest: Digest

    def __init__(self, prefix: Data, entries: Iterable[Entry] = ()) -> None:
        prefix, entries = limits.prefix(prefix), list(entries)
        for entry in entries:
            if not isinstance(entry, Entry):
                raise Invalid(f"entries must be of type Entry, got {type(entry).__name__}")
            if not entry.key.startswith(prefix):
                raise Invalid(f"the key {entry.key!r} does not have the prefix {prefix!r}")
        object.__setattr__(self, "prefix", prefix)
        object.__setattr__(self, "_digest", Digest.of(entries))
