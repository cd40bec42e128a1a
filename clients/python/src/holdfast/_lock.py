"""Locks with fencing tokens. The random owner of a claim makes its requests safe to repeat."""

import math
import os

import xxhash

from . import _clock, _tenure
from . import _limits as limits
from ._attempts import Attempts
from ._connection import Connection
from ._context import Context
from ._failure import Failure, is_interruption
from ._guard import Guard
from ._tenure import RENEWALS_PER_TTL, Keeper, Tenure
from ._types import Data
from .errors import Error, LockHeld, LockLost, OutcomeUnknown
from .v1 import session_pb2 as pb

# A wait with less time than this would hardly reach the queue.
_WAIT_MIN = 0.1
# The server ends a wait at most this long before its deadline, to leave the queue.
_LEAVE_TIME = 0.25
# gRPC's deadlines overflow in the year 2262, so a longer wait takes several requests.
_WAIT_MAX = 1e9
# A release may overtake a request that was sent less than this before, and is then repeated.
_ARRIVAL_MAX = 1.0
_REPEAT_PAUSE = 0.25


async def acquire(
    context: Context, name: Data, ttl: float, wait: float | None, value: Data
) -> tuple[Tenure, Guard]:
    value = limits.data("lock value", value, limits.LOCK_VALUE_BYTES_MAX)
    claim = _Claim(context, limits.lock_name(name), limits.ttl_ms(ttl), value)
    return await claim.acquire(_clock.now() + limits.wait("wait", wait)), claim.guard()


class _Claim:
    """One caller's effort to hold a lock, and then its `Grant`."""

    loss: type[Error] = LockLost

    def __init__(self, context: Context, name: bytes, ttl_ms: int, value: bytes) -> None:
        self.place = name
        self._context = context
        self._ttl_ms = ttl_ms
        self._value = value
        self._owner = os.urandom(16)
        # Until a grant is confirmed, 0 stands for whichever grant or place the owner has.
        self._token = 0
        self._may_hold = False
        # The time at which a request without a response was sent.
        self._asked = -math.inf

    @property
    def label(self) -> str:
        name = f"lock {self.place.decode(errors='backslashreplace')!r}"
        return f"{name} with token {self._token}" if self._token else name

    def guard(self) -> Guard:
        return Guard("lock", self._token, xxhash.xxh3_64_intdigest(self._owner), self.place)

    async def acquire(self, deadline: float) -> Tenure:
        try:
            return await self._acquire(deadline)
        except Failure as failure:
            if not self._may_hold:
                raise failure.error from None
            await self._context.runtime.clean_up(self._abandon())
            text = f"{self.label} may have been granted, and is not renewed: {failure.error}"
            raise OutcomeUnknown(text) from None

    async def renew(self, node: Connection, limit: float) -> float:
        request = pb.LockKeepAliveRequest(
            keyspace=self._context.keyspace,
            name=self.place,
            owner=self._owner,
            fencing_token=self._token,
        )
        response = await node.call("Lock/KeepAlive", request, pb.LockKeepAliveResponse, limit)
        return response.ttl_ms / 1000

    async def release(self, timeout: float | None) -> bool:
        request = pb.LockReleaseRequest(
            keyspace=self._context.keyspace,
            name=self.place,
            owner=self._owner,
            fencing_token=self._token,
        )
        attempts = self._attempts(timeout)
        try:
            response = await attempts.run(
                lambda node: node.call(
                    "Lock/Release", request, pb.LockReleaseResponse, attempts.limit()
                )
            )
        except Failure as failure:
            raise failure.report(in_doubt=attempts.may_have_run) from None
        # A retry finds the lock released if an earlier attempt ran.
        return response.released or attempts.may_have_run

    def _attempts(self, timeout: float | None) -> Attempts:
        return self._context.attempts(timeout, place=self.place)

    async def _abandon(self, _: object = None) -> None:
        async def repeat() -> None:
            if not await self._context.transport.closed.wait(_REPEAT_PAUSE):
                await _tenure.abandon(self)

        self._token = 0
        may_overtake = _clock.now() - self._asked < _ARRIVAL_MAX
        await _tenure.abandon(self)
        if may_overtake:
            self._context.runtime.spawn(repeat(), "holdfast-release")

    async def _acquire(self, deadline: float) -> Tenure:
        runtime = self._context.runtime
        # A grant may stem from any attempt, so its TTL is counted from before the first one.
        sent = _clock.now()
        # The first request does not wait, so that its attempts can be short. It is not canceled
        # either, because the release could overtake it.
        attempts = self._attempts(None)
        asking = attempts.run(lambda node: self._ask(node, attempts.limit(), wait=False))
        response = await runtime.shield(asking, self._abandon)
        try:
            while True:
                if response.acquired and (expires := await self._confirm(response, sent)):
                    return Tenure(Keeper(self._context, self, expires))
                if (left := deadline - _clock.now()) < _WAIT_MIN:
                    raise LockHeld(f"{self.label} is held by another client")
                runtime.announce_wait(self.label)
                response = await self._wait(left)
        except BaseException as error:
            if is_interruption(error):
                await runtime.clean_up(self._abandon())
            raise

    async def _wait(self, left: float) -> pb.LockAcquireResponse:
        """Waits in the queue. Keep-alive pings detect a node that stops responding meanwhile."""
        leader = self._context.leader(self.place)
        attempts = Attempts(
            self._context.transport, left + _LEAVE_TIME, leader=leader, is_wait=True
        )

        async def attempt(node: Connection) -> pb.LockAcquireResponse:
            limit = None if math.isinf(left) else min(attempts.left(), _WAIT_MAX)
            return await self._ask(node, limit, wait=True)

        return await attempts.run(attempt)

    async def _ask(
        self, node: Connection, limit: float | None, *, wait: bool
    ) -> pb.LockAcquireResponse:
        request = pb.LockAcquireRequest(
            keyspace=self._context.keyspace,
            name=self.place,
            owner=self._owner,
            ttl_ms=self._ttl_ms,
            wait=wait,
            value=self._value,
        )
        self._asked = _clock.now()
        try:
            response = await node.call("Lock/Acquire", request, pb.LockAcquireResponse, limit)
        except Failure as failure:
            self._may_hold |= failure.may_have_run
            raise
        self._may_hold, self._asked = response.acquired, -math.inf
        return response

    async def _confirm(self, granted: pb.LockAcquireResponse, sent: float) -> float | None:
        """Renews a grant that may be old. Returns its expiry time, or None if that has passed."""
        self._token = granted.fencing_token
        ttl = self._ttl_ms / 1000
        if _clock.now() - sent < ttl / RENEWALS_PER_TTL:
            return sent + ttl
        try:
            return await _tenure.renew(self, self._attempts(None))
        except Failure as failure:
            if not isinstance(failure.error, LockLost):
                raise
            self._token, self._may_hold = 0, False
            return None
