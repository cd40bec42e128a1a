"""The building blocks of transactions and batches."""

from dataclasses import KW_ONLY, dataclass
from typing import Literal

from ._held import BaseLease
from ._types import Data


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
