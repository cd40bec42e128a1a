"""The time for which a lock or lease is certainly held, and its renewal in the background."""

import math
import threading
from collections.abc import Callable

from . import _clock
from ._attempts import Attempts
from ._context import Context
from ._failure import Failure
from ._routes import Place
from ._transport import Endpoint
from .errors import Closed

Renew = Callable[[Endpoint, float], float]
"""Sends one renewal with the given time limit, and returns the remaining TTL."""

RENEWALS_PER_TTL = 3
# Timers stop while the machine is suspended, so no wait is longer than this.
_CLOCK_CHECK_INTERVAL = 0.25


def renew_until(attempts: Attempts, renew: Renew) -> float:
    """Returns the new expiry time. The TTL may have restarted as soon as the request was sent."""

    def attempt(node: Endpoint) -> float:
        sent = _clock.now()
        return sent + renew(node, attempts.limit())

    return attempts.run(attempt)


class Tenure(threading.Event):
    """An event that is set once the tenure is over, and then stays set.

    Every query reads the clock. A process that resumes after a pause therefore sees the loss at
    once, whether or not the renewing thread has run yet.
    """

    def __init__(self, context: Context, place: Place, expires: float, renew: Renew) -> None:
        super().__init__()
        self.reason = "it was not renewed in time"
        self._context = context
        self._place = place
        self._transport = context.transport
        self._expires = expires
        self._renew = renew
        threading.Thread(target=self._keep, name="holdfast-renewal", daemon=True).start()

    def remaining(self) -> float:
        if self._transport.is_inherited or super().is_set():
            return 0.0
        if self._transport.closed.is_set():
            self.reason = "the client was closed"
        elif (left := self._expires - _clock.now()) > 0:
            return left
        self.set()
        return 0.0

    def is_set(self) -> bool:
        return self.remaining() == 0

    def wait(self, timeout: float | None = None) -> bool:
        deadline = math.inf if timeout is None else _clock.now() + timeout
        while remaining := self.remaining():
            if (left := deadline - _clock.now()) <= 0:
                return False
            super().wait(min(left, remaining, _CLOCK_CHECK_INTERVAL))
        return True

    def _keep(self) -> None:
        try:
            while not self.wait(self.remaining() / RENEWALS_PER_TTL):
                self._extend()
        except Closed:
            self.reason = "the client was closed"
        finally:
            self.set()

    def _extend(self) -> None:
        def renew(node: Endpoint, limit: float) -> float:
            return 0.0 if self.is_set() else self._renew(node, limit)

        leader = self._context.leader(self._place)
        try:
            expires = renew_until(Attempts(self._transport, self.remaining(), leader=leader), renew)
        except Failure as failure:
            self.reason = str(failure.error)
            if not failure.is_transient:
                self.set()
            self.wait(_CLOCK_CHECK_INTERVAL)
            return
        # A response that arrives too late does not undo the loss.
        if not self.is_set():
            self._expires = max(self._expires, expires)
            self.reason = "it was not renewed in time"
