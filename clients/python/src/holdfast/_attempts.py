"""The retry loop: which endpoint to try next, for how long, and when to give up."""

import random
import re
from collections.abc import Awaitable, Callable
from typing import TypeVar

from . import _clock, _log
from ._connection import Connection, Endpoint
from ._failure import Failure, is_interruption
from ._transport import Transport
from .errors import Deadline, Overloaded, WrongCluster

T = TypeVar("T")

# A first attempt gets a third of the timeout and at most this, so that a paused node leaves time
# for the others. The time doubles whenever as many attempts timed out as there are endpoints.
_ATTEMPT_MAX = 2.0
# Renewals are cheap and must not be late, so they try this many nodes, even behind one address,
# before they allow more than this time.
_URGENT_NODES_MIN = 3
_URGENT_ATTEMPT_MAX = 1.0
# With less time than this, an attempt could hardly do more than turn into an unknown outcome.
_ATTEMPT_MIN = 0.02
# A large request gets extra time for its transfer at this rate.
_BYTES_PER_SECOND = 4 << 20
_PAUSE_MIN = 0.02
_PAUSE_MAX = 0.5
_CERTIFICATE_REJECTED = re.compile(
    r"CERTIFICATE_VERIFY_FAILED|not in peer cert|[Hh]ostname [Vv]erif"
)


class Attempts:
    """The attempts of one operation. They share a deadline, and belong to one caller."""

    def __init__(
        self,
        transport: Transport,
        timeout: float,
        request_bytes: int = 0,
        leader: Endpoint | None = None,
        *,
        is_urgent: bool = False,
        is_wait: bool = False,
    ) -> None:
        """`leader` gets the attempts until one fails, and the endpoints get the others.

        With `is_wait`, a healthy node may take any time to respond.
        """
        transport.check_usable()
        self.deadline = _clock.now() + timeout
        self.may_have_run = False
        """Whether a failed attempt may have had an effect."""
        self._transport = transport
        self._endpoint = transport.current
        self._leader = None if leader is self._endpoint else leader
        self._patience = min(timeout / 3, _URGENT_ATTEMPT_MAX if is_urgent else _ATTEMPT_MAX)
        self._patience += request_bytes / _BYTES_PER_SECOND
        self._round = max(len(transport.endpoints), _URGENT_NODES_MIN if is_urgent else 1)
        self._is_wait = is_wait
        self._pause = _PAUSE_MIN
        self._failed = 0
        self._timed_out = 0
        self._reasons: dict[str, Failure] = {}

    def left(self) -> float:
        return max(self.deadline - _clock.now(), 0)

    def limit(self) -> float:
        """Returns the time limit for a request that is sent now."""
        if (left := self.left()) <= 0:
            raise Failure(Deadline("the timeout has passed"), is_transient=True)
        return min(left, max(self._patience, _ATTEMPT_MIN))

    def start_at(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint

    async def run(self, attempt: Callable[[Connection], Awaitable[T]]) -> T:
        """Repeats `attempt` until it succeeds. Raises the `Failure` that ends the operation."""
        while True:
            endpoint = self._leader or self._endpoint
            try:
                return await self._try(endpoint, attempt)
            except Failure as failure:
                self.may_have_run |= failure.may_have_run
                if self._transport.closed.is_set():
                    raise Failure.closed() from None
                if not (failure.depends_on_route if self._leader else failure.is_transient):
                    raise
                _log.events.debug("an attempt at %s failed: %s", endpoint.address, failure.error)
                is_overloaded = isinstance(failure.error, Overloaded)
                if not is_overloaded:
                    self._transport.distrust(endpoint)
                if is_overloaded or not self._leader:
                    await self._recover(self._endpoint, failure)
                self._leader = None

    async def _try(self, endpoint: Endpoint, attempt: Callable[[Connection], Awaitable[T]]) -> T:
        begun = _clock.now()
        node = endpoint.acquire()
        try:
            if not self._leader and not node.is_responsive:
                await node.probe(min(self.limit(), endpoint.patience))
            result = await attempt(node)
            node.reset_silence()
            return result
        except Failure as failure:
            node.reset_silence()
            self._transport.blame(node, failure)
            raise
        except BaseException as error:
            if is_interruption(error) and not self._is_wait:
                self._note_interruption(node, begun)
            raise
        finally:
            node.release()

    def _note_interruption(self, node: Connection, begun: float) -> None:
        """Leaves a silent node even if the program's own timeouts end every attempt early."""
        if node.add_silence(begun) < self._patience:
            return
        _log.events.debug("attempts at %s were canceled without a response", node.endpoint.address)
        node.reset_silence()
        self._transport.distrust(node.endpoint)
        if not self._leader:
            node.is_stalled |= not node.is_responsive
            self._transport.avoid(node.endpoint)
        self._transport.blame(node, Failure(Deadline("no response in time"), is_transient=True))

    async def _recover(self, endpoint: Endpoint, failure: Failure) -> None:
        """Prepares the next attempt, or raises if there is none."""
        if failure.cluster and self._transport.is_displaced:
            raise Failure(WrongCluster(f"{endpoint.address}: {failure.error}"), failure.code)
        count = len(self._transport.endpoints)
        is_late = isinstance(failure.error, Deadline)
        # The traceback would keep the caller's variables alive, and with them its locks.
        failure.__traceback__ = failure.__context__ = None
        # The last attempt is often cut short, which says less than an earlier failure.
        if not is_late or endpoint.address not in self._reasons:
            self._reasons[endpoint.address] = failure
        self._endpoint = self._transport.avoid(endpoint)
        self._failed += 1
        self._timed_out += is_late
        if is_late and self._timed_out % self._round == 0:
            self._patience *= 2
        pause = 0.0
        if self._failed % count == 0:
            pause = self._pause * random.uniform(0.5, 1)
            self._pause = min(self._pause * 2, _PAUSE_MAX)
        if isinstance(failure.error, Overloaded):
            pause = max(pause, failure.error.retry_after)
            if pause + _ATTEMPT_MIN >= self.left():
                raise failure
        if pause + _ATTEMPT_MIN >= self.left() or self._trusts_no_endpoint():
            raise self._summary(self._reasons[endpoint.address])
        await self._transport.closed.wait(pause)

    def _trusts_no_endpoint(self) -> bool:
        rejected = [_CERTIFICATE_REJECTED.search(str(f.error)) for f in self._reasons.values()]
        return len(rejected) == len(self._transport.endpoints) and all(rejected)

    def _summary(self, last: Failure) -> Failure:
        reasons = "; ".join(f"{address}: {f.error}" for address, f in self._reasons.items())
        # What a node said is more specific than the failure to reach another one.
        cause = next((f for f in self._reasons.values() if f.code), last).error
        cause.args = (f"no endpoint served the request ({reasons})",)
        return Failure(cause, is_transient=True)
