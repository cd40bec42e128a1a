"""Leases, whose keys exist for as long as this process renews them."""

from __future__ import annotations

import contextlib
import threading
from functools import partial

from . import _clock
from . import _limits as limits
from . import _once as once
from ._context import Context
from ._failure import Failure
from ._proto import session_pb2 as pb
from ._tenure import RENEWALS_PER_TTL, Tenure, renew_until
from ._transport import Endpoint
from .errors import Error, LeaseLost, LeaseNotFound, OutcomeUnknown

# In a keyspace with one range, a lease needs no key, and any key leads to its session.
_ANY_KEY = b"lease"


class Lease:
    """A lease that is renewed in the background, created by `Client.lease`."""

    def __init__(self, context: Context, lease_id: int, expires: float) -> None:
        self._context = context
        self._id = lease_id
        self._revoking = threading.Lock()
        self._tenure = Tenure(context, lease_id, expires, partial(_renew, context, lease_id))

    @property
    def id(self) -> int:
        return self._id

    @property
    def lost(self) -> threading.Event:
        """Set once the lease may have expired, or has been revoked."""
        return self._tenure

    @property
    def remaining(self) -> float:
        """The time for which the lease certainly lasts without another renewal."""
        return self._tenure.remaining()

    def check(self) -> None:
        """Raises `LeaseLost` unless the lease certainly exists."""
        if self._tenure.is_set():
            raise LeaseLost(f"lease {self._id} was lost: {self._tenure.reason}")

    def revoke(self, *, timeout: float | None = None) -> None:
        """Deletes the lease and its keys. Raises `LeaseLost` if it was lost before.

        The renewals stop even if this fails, so the lease then expires. Further calls do nothing.
        """
        timeout = None if timeout is None else limits.timeout(timeout)
        self._context.transport.check_usable()
        if not self._revoking.acquire(blocking=False):
            return
        was_lost, reason = self._tenure.is_set(), self._tenure.reason
        self._tenure.reason = "it was revoked"
        self._tenure.set()
        request = pb.LeaseRevokeRequest(keyspace=self._context.keyspace, lease_id=self._id)
        try:
            response = pb.LeaseRevokeResponse
            once.write(self._context, "Lease/Revoke", request, response, self._id, timeout)
        except Error as error:
            if not was_lost and not isinstance(error, LeaseNotFound):
                raise
            was_lost, reason = True, reason if was_lost else str(error)
        if was_lost:
            raise LeaseLost(f"lease {self._id} was lost: {reason}")

    def __enter__(self) -> Lease:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # An exception from the block is more important than one from revoking.
        with contextlib.suppress(*([Error] if kind else [])):
            self.revoke()


def grant(context: Context, key: bytes, ttl_ms: int, timeout: float | None) -> Lease:
    request = pb.LeaseGrantRequest(keyspace=context.keyspace, key=key, ttl_ms=ttl_ms)
    sent = _clock.now()
    place = key or _ANY_KEY
    response = once.write(context, "Lease/Grant", request, pb.LeaseGrantResponse, place, timeout)
    ttl = response.ttl_ms / 1000
    expires = sent + ttl
    if _clock.now() - sent > ttl / RENEWALS_PER_TTL:
        renew = partial(_renew, context, response.lease_id)
        try:
            expires = renew_until(context.attempts(timeout), renew)
        except Failure as failure:
            if isinstance(failure.error, LeaseNotFound):
                raise LeaseLost("the lease expired before its grant arrived") from None
            text = f"the lease was granted but not confirmed, and will expire: {failure.error}"
            raise OutcomeUnknown(text) from None
    return Lease(context, response.lease_id, expires)


def _renew(context: Context, lease_id: int, node: Endpoint, limit: float) -> float:
    request = pb.LeaseKeepAliveRequest(keyspace=context.keyspace, lease_id=lease_id)
    # On the wire, a stream of one request and one response is a unary request.
    response = node.call("Lease/KeepAlive", request, pb.LeaseKeepAliveResponse, limit)
    if response.HasField("error"):
        raise Failure.from_info(response.error)
    if not response.ttl_ms:
        raise Failure(LeaseNotFound("it has expired or was revoked"))
    return response.ttl_ms / 1000
