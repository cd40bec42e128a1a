"""The time for which a grant is certainly held, its renewal in the background, and its end."""

import math
import threading
import warnings
from typing import Protocol

from . import _clock, _log
from . import _limits as limits
from ._attempts import Attempts
from ._connection import Connection
from ._context import Context
from ._failure import Failure
from ._routes import Place
from .errors import Closed, Error

RENEWALS_PER_TTL = 3
ABANDON_TIMEOUT = 5.0
"""The time for giving up a grant that nobody waits for. After that, it expires by its TTL."""
# Timers stop while the machine is suspended, so no wait is longer than this.
_CLOCK_CHECK_INTERVAL = 0.25
_NOT_RENEWED = "it was not renewed in time"
_RELEASED = "it was released"


class Grant(Protocol):
    """A lock, a lease, a leadership or a permit in the cluster."""

    @property
    def place(self) -> Place: ...

    @property
    def label(self) -> str: ...

    @property
    def loss(self) -> type[Error]: ...

    async def renew(self, node: Connection, limit: float) -> float:
        """Sends one renewal with the given time limit, and returns the remaining TTL."""

    async def release(self, timeout: float | None) -> bool:
        """Returns False if the cluster no longer had the grant."""


async def renew(grant: Grant, attempts: Attempts) -> float:
    """Returns the new expiry time. The TTL may have restarted as soon as the request was sent."""

    async def attempt(node: Connection) -> float:
        sent = _clock.now()
        return sent + await grant.renew(node, attempts.limit())

    return await attempts.run(attempt)


async def abandon(grant: Grant) -> None:
    try:
        await grant.release(ABANDON_TIMEOUT)
    except Error as error:
        _log.events.info("%s is left to expire: %s", grant.label, error)


class Keeper:
    """Renews a grant until it is over, and then it stays over.

    Every query reads the clock. A process that resumes after a pause therefore sees the loss at
    once, whether or not the renewal has run yet.
    """

    def __init__(self, context: Context, grant: Grant, expires: float) -> None:
        self.grant = grant
        self.is_dropped = False
        """Whether the program can no longer reach the grant. A finalizer can safely do no more."""
        self._context = context
        self._transport = context.transport
        self._expires = expires
        self._reason = _NOT_RENEWED
        self._is_over = False
        self._stopped = context.runtime.signal()
        self._releasing = threading.Lock()
        try:
            context.runtime.spawn(self._keep(), "holdfast-renewal")
        except BaseException:
            # The thread may have started, and would renew the grant forever.
            self.stop(_RELEASED)
            raise

    def remaining(self) -> float:
        if self._is_over:
            return 0.0
        if self._transport.is_inherited:
            self._reason = "it belongs to the parent process"
        elif self._transport.closed.is_set():
            self._reason = "the client was closed"
        elif (left := self._expires - _clock.now()) > 0:
            return left
        self._is_over = True
        return 0.0

    def check(self) -> None:
        if not self.remaining():
            raise self._loss(self._reason)

    async def wait(self, timeout: float) -> bool:
        """Returns whether the grant is over, after at most `timeout`."""
        deadline = _clock.now() + timeout
        while remaining := self.remaining():
            self._context.runtime.check_caller()
            if (left := deadline - _clock.now()) <= 0:
                return False
            await self._stopped.wait(min(left, remaining, _CLOCK_CHECK_INTERVAL))
        return True

    def stop(self, reason: str) -> None:
        if self.remaining():
            self._reason, self._is_over = reason, True
        if not self._transport.is_inherited:
            self._context.runtime.submit(self._stopped.set)

    async def release(self, timeout: float | None) -> None:
        timeout = None if timeout is None else limits.timeout(timeout)
        self._transport.check_usable()
        if not self._releasing.acquire(blocking=False):
            return
        if not self.remaining():
            await self.give_up()
            raise self._loss(self._reason)
        self.stop(_RELEASED)
        if not await self._context.runtime.shield(self.grant.release(timeout), self._retry):
            raise self._loss("the cluster no longer had it")

    async def give_up(self) -> None:
        """Releases the grant without reporting the outcome."""
        self.stop(_RELEASED)
        await self._context.runtime.clean_up(abandon(self.grant))

    async def _retry(self, was_released: bool | None) -> None:
        if was_released is None:
            await abandon(self.grant)

    def _loss(self, reason: str) -> Error:
        return self.grant.loss(f"{self.grant.label} was lost: {reason}")

    async def _keep(self) -> None:
        try:
            while self.remaining():
                await self._rest(self.remaining() / RENEWALS_PER_TTL)
                if self.is_dropped:
                    _log.mistakes.warning("releasing %s, which is unreachable", self.grant.label)
                    await self.give_up()
                    return
                if self.remaining():
                    await self._extend()
        except Closed:
            pass
        finally:
            self.stop("its renewal was stopped")
        if not self._transport.closed.is_set() and self._reason != _RELEASED:
            _log.events.warning("%s", self._loss(self._reason))

    async def _rest(self, duration: float) -> None:
        deadline = _clock.now() + duration
        while not self.is_dropped and (left := deadline - _clock.now()) > 0:
            if await self.wait(min(left, _CLOCK_CHECK_INTERVAL)):
                return

    async def _extend(self) -> None:
        async def attempt(node: Connection) -> float:
            if not self.remaining():
                return -math.inf
            sent = _clock.now()
            return sent + await self.grant.renew(node, attempts.limit())

        leader = self._context.leader(self.grant.place)
        attempts = Attempts(self._transport, self.remaining(), leader=leader, is_urgent=True)
        try:
            expires = await attempts.run(attempt)
        except Failure as failure:
            if not failure.is_transient:
                self.stop(str(failure.error))
            elif self._reason == _NOT_RENEWED or self.remaining():
                self._reason = f"{_NOT_RENEWED}: {failure.error}"
            await self.wait(_CLOCK_CHECK_INTERVAL)
            return
        # A response that arrives too late does not undo the loss.
        if self.remaining():
            self._expires = max(self._expires, expires)
            self._reason = _NOT_RENEWED


class Tenure:
    """The program's reference to a grant. The keeper has none, so the last one can release it."""

    def __init__(self, keeper: Keeper) -> None:
        self.keeper = keeper
        self.is_shared = False
        """Whether the program can use the grant without this reference, by its ID or token."""
        self.may_be_abandoned = True
        """Whether it can become unreachable because its caller was canceled or gave up."""

    def __del__(self) -> None:
        if self.may_be_abandoned and not self.is_shared and self.keeper.remaining():
            self.keeper.is_dropped = True
            text = f"{self.keeper.grant.label} became unreachable while it was held"
            warnings.warn(text, ResourceWarning, stacklevel=2)
