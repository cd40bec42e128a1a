"""The Python SDK for Holdfast: keys, transactions, watches, leases and locks.

Start with `connect`. All times are in seconds. Keys and values are `bytes`; a `str` is accepted
wherever they are passed in, and is encoded as UTF-8.
"""

from ._client import Client, connect
from ._lease import Lease
from ._lock import Lock
from ._operations import Compare, Delete, Get, Increment, Put
from ._types import Entry, Event, ReadLevel, Result, TxnResult
from ._watch import Watch
from .errors import (
    AlreadyExists,
    Closed,
    Compacted,
    ConditionFailed,
    Deadline,
    DiskFull,
    Error,
    FailedPrecondition,
    FutureRevision,
    Internal,
    Invalid,
    LeaseLost,
    LeaseNotFound,
    LockHeld,
    LockLost,
    NotANumber,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    QuotaUsedUp,
    StreamLost,
    TooLarge,
    TooStale,
    Unauthenticated,
    Unavailable,
    Unimplemented,
    UnknownKeyspace,
)

__version__ = "0.3.0"

__all__ = [
    "AlreadyExists",
    "Client",
    "Closed",
    "Compacted",
    "Compare",
    "ConditionFailed",
    "Deadline",
    "Delete",
    "DiskFull",
    "Entry",
    "Error",
    "Event",
    "FailedPrecondition",
    "FutureRevision",
    "Get",
    "Increment",
    "Internal",
    "Invalid",
    "Lease",
    "LeaseLost",
    "LeaseNotFound",
    "Lock",
    "LockHeld",
    "LockLost",
    "NotANumber",
    "OutcomeUnknown",
    "Overloaded",
    "PermissionDenied",
    "Put",
    "QuotaUsedUp",
    "ReadLevel",
    "Result",
    "StreamLost",
    "TooLarge",
    "TooStale",
    "TxnResult",
    "Unauthenticated",
    "Unavailable",
    "Unimplemented",
    "UnknownKeyspace",
    "Watch",
    "connect",
]
