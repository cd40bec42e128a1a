"""The Python SDK for Holdfast: keys, transactions, watches, leases and locks.

Start with `connect`. All times are in seconds. Keys and values are `bytes`; a `str` is accepted
wherever they are passed in, and is encoded as UTF-8.
"""

from ._client import Client, connect
from ._follow import Follow
from ._lease import Lease
from ._lock import Lock
from ._operations import (
    Compare,
    Delete,
    DeletePrefix,
    DeleteRange,
    Get,
    GetPrefix,
    GetRange,
    Increment,
    Put,
)
from ._transact import Transaction
from ._types import Entry, Event, ReadLevel, ReadPoint, Result, TxnResult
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
    "DeletePrefix",
    "DeleteRange",
    "DiskFull",
    "Entry",
    "Error",
    "Event",
    "FailedPrecondition",
    "Follow",
    "FutureRevision",
    "Get",
    "GetPrefix",
    "GetRange",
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
    "ReadPoint",
    "Result",
    "StreamLost",
    "TooLarge",
    "TooStale",
    "Transaction",
    "TxnResult",
    "Unauthenticated",
    "Unavailable",
    "Unimplemented",
    "UnknownKeyspace",
    "Watch",
    "connect",
]
