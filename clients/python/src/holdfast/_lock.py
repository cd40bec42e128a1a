"""Locks with fencing tokens. The random owner of a claim makes its requests safe to repeat."""

from __future__ import annotations

import contextlib
import math
import os
import threading
from functools import partial

from . import _clock
from ._attempts import Attempts
from ._context import Context
from ._failure import Failure
from ._proto import session_pb2 as pb
from ._tenure import RENEWALS_PER_TTL, Tenure, renew_until
from ._transport import Endpoint
from .errors import Error, LockHeld, LockLost

# The time for giving up a claim that has failed. After that, its TTL ends it.
_ABANDON_TIMEOUT = 1.0
# A wait with less time than this would hardly reach the queue.
_WAIT_MIN = 0.1
# The server ends a wait at most this long before its deadline, to leave the queue.
_LEAVE_TIME = 0.25
# gRPC's deadlines overflow in the year 2262, so a longer wait takes several requests.
_WAIT_MAX = 1e9


class Lock:
    """A held lock that is renewed in the background, created by `Client.lock`."""

    def __init__(self, claim: Claim, token: int, expires: float) -> None:
        self._claim = claim
        self._token = token
        self._releasing = threading.Lock()
        self._tenure = Tenure(claim.context, claim.name, expires, partial(claim.renew, token))

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier grant of this lock."""
        return self._token

    @property
    def lost(self) -> threading.Event:
        """Set once another client may hold the lock, which includes after its release."""
        return self._tenure

    @property
    def remaining(self) -> float:
        """The time for which the lock is certainly held without another renewal."""
        return self._tenure.remaining()

    def check(self) -> None:
        """Raises `LockLost` unless the lock is certainly held."""
        if self._tenure.is_set():
            raise self._lost(self._tenure.reason)

    def release(self, *, timeout: float | None = None) -> None:
        """Releases the lock. Raises `LockLost` if it was lost before.

        The renewals stop even if this fails, so the lock then expires. Further calls do nothing.
        """
        attempts = self._claim.attempts(timeout)
        if not self._releasing.acquire(blocking=False):
            return
        was_lost, reason = self._tenure.is_set(), self._tenure.reason
        self._tenure.reason = "it was released"
        self._tenure.set()
        if was_lost:
            self._claim.abandon()
            raise self._lost(reason)
        try:
            released = self._claim.release(self._token, attempts)
        except Failure as failure:
            raise failure.report(in_doubt=attempts.may_have_run) from None
        # A retry finds the lock released if an earlier attempt ran.
        if not released and not attempts.may_have_run:
            raise self._lost("the cluster no longer had this grant")

    def __enter__(self) -> Lock:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # An exception from the block is more important than one from releasing.
        with contextlib.suppress(*([Error] if kind else [])):
            self.release()

    def _lost(self, reason: str) -> LockLost:
        return LockLost(f"lock {self._claim.label} with token {self._token} was lost: {reason}")


class Claim:
    """One caller's effort to hold a lock."""

    def __init__(self, context: Context, name: bytes, ttl_ms: int, value: bytes) -> None:
        self.context = context
        self.label = repr(name.decode(errors="backslashreplace"))
        self.name = name
        self._ttl_ms = ttl_ms
        self._value = value
        self._owner = os.urandom(16)
        self._may_hold = False

    def acquire(self, wait: float) -> Lock:
        """Waits for at most `wait` seconds, which may be infinite."""
        try:
            return self._acquire(_clock.now() + wait)
        except Failure as failure:
            if self._may_hold:
                self.abandon()
            raise failure.report(in_doubt=self._may_hold) from None
        except BaseException as error:
            if not isinstance(error, Error):
                self.abandon()
            raise

    def attempts(self, timeout: float | None) -> Attempts:
        return self.context.attempts(timeout, place=self.name)

    def renew(self, token: int, node: Endpoint, limit: float) -> float:
        request = pb.LockKeepAliveRequest(
            keyspace=self.context.keyspace, name=self.name, owner=self._owner, fencing_token=token
        )
        return node.call("Lock/KeepAlive", request, pb.LockKeepAliveResponse, limit).ttl_ms / 1000

    def release(self, token: int, attempts: Attempts) -> bool:
        request = pb.LockReleaseRequest(
            keyspace=self.context.keyspace, name=self.name, owner=self._owner, fencing_token=token
        )
        return attempts.run(
            lambda node: node.call(
                "Lock/Release", request, pb.LockReleaseResponse, attempts.limit()
            )
        ).released

    def abandon(self) -> None:
        """Tries to give up whichever grant or place in the queue the owner has."""
        with contextlib.suppress(Failure, Error):
            self.release(0, self.attempts(_ABANDON_TIMEOUT))

    def _acquire(self, deadline: float) -> Lock:
        # A grant may stem from any attempt, so its TTL is counted from before the first one.
        sent = _clock.now()
        # The first request does not wait, so that its attempts can be short.
        attempts = self.attempts(None)
        response = attempts.run(lambda node: self._ask(node, attempts.limit(), wait=False))
        while True:
            if response.acquired and (lock := self._confirm(response.fencing_token, sent)):
                return lock
            if (left := deadline - _clock.now()) < _WAIT_MIN:
                raise LockHeld(f"lock {self.label} is held by another client")
            response = self._wait(left)

    def _wait(self, left: float) -> pb.LockAcquireResponse:
        """Waits in the queue. Keep-alive pings detect a node that stops responding meanwhile."""
        leader = self.context.leader(self.name)
        attempts = Attempts(self.context.transport, left + _LEAVE_TIME, leader=leader)

        def attempt(node: Endpoint) -> pb.LockAcquireResponse:
            limit = None if math.isinf(left) else min(attempts.left(), _WAIT_MAX)
            return self._ask(node, limit, wait=True)

        return attempts.run(attempt)

    def _ask(self, node: Endpoint, limit: float | None, *, wait: bool) -> pb.LockAcquireResponse:
        request = pb.LockAcquireRequest(
            keyspace=self.context.keyspace,
            name=self.name,
            owner=self._owner,
            ttl_ms=self._ttl_ms,
            wait=wait,
            value=self._value,
        )
        try:
            response = node.call("Lock/Acquire", request, pb.LockAcquireResponse, limit)
        except Failure as failure:
            self._may_hold |= failure.may_have_run
            raise
        self._may_hold = response.acquired
        return response

    def _confirm(self, token: int, sent: float) -> Lock | None:
        """Renews a grant that may be old. Returns None if it has expired already."""
        ttl = self._ttl_ms / 1000
        if _clock.now() - sent < ttl / RENEWALS_PER_TTL:
            return Lock(self, token, sent + ttl)
        try:
            expires = renew_until(self.attempts(None), partial(self.renew, token))
        except Failure as failure:
            if not isinstance(failure.error, LockLost):
                raise
            self._may_hold = False
            return None
        return Lock(self, token, expires)
