"""Leases, whose keys exist for as long as this process renews them."""

from . import _clock, _tenure
from . import _limits as limits
from . import _once as once
from ._connection import Connection
from ._context import Context
from ._failure import Failure
from ._tenure import RENEWALS_PER_TTL, Keeper, Tenure
from ._types import Data
from .errors import Error, LeaseLost, LeaseNotFound, OutcomeUnknown
from .v1 import session_pb2 as pb

# In a keyspace with one range, a lease needs no key, and any key leads to its session.
_ANY_KEY = b"lease"


class LeaseGrant:
    """Implements `Grant`."""

    loss: type[Error] = LeaseLost

    def __init__(self, context: Context, lease_id: int) -> None:
        self.place = lease_id
        self.label = f"lease {lease_id}"
        self._context = context

    async def renew(self, node: Connection, limit: float) -> float:
        request = pb.LeaseKeepAliveRequest(keyspace=self._context.keyspace, lease_id=self.place)
        # On the wire, a stream of one request and one response is a unary request.
        response = await node.call("Lease/KeepAlive", request, pb.LeaseKeepAliveResponse, limit)
        if response.HasField("error"):
            raise Failure.from_info(response.error)
        if not response.ttl_ms:
            raise Failure(LeaseNotFound("it has expired or was revoked"))
        return response.ttl_ms / 1000

    async def release(self, timeout: float | None) -> bool:
        request = pb.LeaseRevokeRequest(keyspace=self._context.keyspace, lease_id=self.place)
        try:
            response = pb.LeaseRevokeResponse
            await once.write(self._context, "Lease/Revoke", request, response, self.place, timeout)
        except LeaseNotFound:
            return False
        return True


async def acquire(
    context: Context, key: Data | None, ttl: float, timeout: float | None
) -> tuple[Tenure, int]:
    place = b"" if key is None else limits.key(key)
    lease, expires = await grant(context, place, limits.ttl_ms(ttl), timeout)
    return Tenure(await keep(context, lease, expires)), lease.place


async def keep(context: Context, lease: LeaseGrant, expires: float) -> Keeper:
    """Starts the renewals, or revokes the lease if that is interrupted."""
    try:
        return Keeper(context, lease, expires)
    except BaseException:
        await context.runtime.clean_up(_tenure.abandon(lease))
        raise


async def grant(
    context: Context, key: bytes, ttl_ms: int, timeout: float | None
) -> tuple[LeaseGrant, float]:
    """Returns a lease and the time until which it certainly exists."""

    async def undo(granted: tuple[LeaseGrant, float] | None) -> None:
        if granted is not None:
            await _tenure.abandon(granted[0])

    # Only the response has the ID that is needed to revoke the lease.
    return await context.runtime.shield(_grant(context, key, ttl_ms, timeout), undo)


async def _grant(
    context: Context, key: bytes, ttl_ms: int, timeout: float | None
) -> tuple[LeaseGrant, float]:
    request = pb.LeaseGrantRequest(keyspace=context.keyspace, key=key, ttl_ms=ttl_ms)
    sent = _clock.now()
    place, kind = key or _ANY_KEY, pb.LeaseGrantResponse
    response = await once.write(context, "Lease/Grant", request, kind, place, timeout)
    lease, ttl = LeaseGrant(context, response.lease_id), response.ttl_ms / 1000
    if _clock.now() - sent <= ttl / RENEWALS_PER_TTL:
        return lease, sent + ttl
    try:
        return lease, await _tenure.renew(lease, context.attempts(timeout))
    except Failure as failure:
        if isinstance(failure.error, LeaseNotFound):
            raise LeaseLost("the lease expired before its grant arrived") from None
        text = f"the lease was granted but not confirmed, and will expire: {failure.error}"
        raise OutcomeUnknown(text) from None
