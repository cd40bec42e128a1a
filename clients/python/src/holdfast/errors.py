"""The errors of the SDK. After any error but `OutcomeUnknown`, a write was not applied."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from ._types import Entry


class Error(Exception):
    """The base class of all errors."""

    outcome_unknown: ClassVar[bool] = False
    """Whether the write may have been applied, or may still be applied."""


class OutcomeUnknown(Error):
    """The write was applied once or not at all. Read the keys before you repeat it."""

    outcome_unknown = True


class ConditionFailed(Error):
    """The condition of a write did not hold. `current` is None if the key does not exist."""

    def __init__(self, message: str, current: Entry | None = None) -> None:
        super().__init__(message)
        self.current = current


class Invalid(Error):
    """An argument is missing or invalid."""

    # The server's identifier of the error, if it has one.
    _reason = ""


class TooLarge(Error):
    """A size or count exceeds `limit`."""

    def __init__(self, message: str, limit: int = 0) -> None:
        super().__init__(message)
        self.limit = limit


class Compacted(Error):
    """The revision is no longer stored. `oldest` is the oldest readable revision."""

    def __init__(self, message: str, oldest: int = 0) -> None:
        super().__init__(message)
        self.oldest = oldest


class FutureRevision(Error):
    """The revision does not exist yet."""


class NotANumber(Error):
    """An increment found no decimal number, or would overflow 64 bits."""


class UnknownKeyspace(Error):
    """The keyspace does not exist."""


class FailedPrecondition(Error):
    """The current state of the keyspace or cluster does not allow the operation."""


class AlreadyExists(Error):
    """The object to create already exists."""


class Unauthenticated(Error):
    """The cluster requires a valid client certificate, API key or token."""


class PermissionDenied(Error):
    """The user lacks a permission."""


class Unimplemented(Error):
    """The server does not support the operation."""


class LeaseNotFound(Error):
    """The lease has expired, was revoked, or never existed."""


class LeaseLost(Error):
    """A lease was not renewed in time, so its keys may have been deleted."""


class LockHeld(Error):
    """Others held the lock, the leadership or all permits for as long as the caller waited."""


class LockLost(Error):
    """A lock, leadership or permit may have passed to another client, or a guard did not hold."""


class Unavailable(Error):
    """No node could serve the request. The message gives the reason for each endpoint."""


class Deadline(Unavailable):
    """The timeout passed before a node served the request."""


class Contention(Deadline):
    """`update` or `transact` lost to other callers until its timeout. Nothing was written."""


class TooStale(Unavailable):
    """No replica is fresh enough for a follower read."""


class WrongCluster(Unavailable):
    """The endpoints now lead to another cluster. Only a new client can use that one."""


class Overloaded(Error):
    """A rate limit or resource limit was reached. Wait for `retry_after` seconds."""

    def __init__(self, message: str, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class DiskFull(Error):
    """A disk of the cluster is almost full. Deletes still work."""


class QuotaUsedUp(Error):
    """The keyspace has reached its quota. Deletes still work."""


class StreamLost(Error):
    """A watch cannot be resumed without a gap. Start again with `Client.scan_and_watch`."""


class Internal(Error):
    """The server hit a bug or found corrupt data, or its response makes no sense."""


class Closed(Error):
    """The client or watch was closed, or the object belongs to another process or event loop."""
