"""When a call of `update` or `transact` runs, pauses and gives up. `_turns` defines the terms."""

import contextlib
import contextvars
import random
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import TypeVar

from . import _clock
from . import _limits as limits
from ._context import Context
from ._runtime import Signal
from ._turns import TurnQueue
from .errors import Contention, Deadline

T = TypeVar("T")

# With less time than this, a commit could hardly do more than turn into an unknown outcome.
_REQUEST_MIN = 0.02
# Under contention, a commit needs at least this time, and this multiple of the slowest request.
_RESERVE_MIN = 0.1
_RESERVE_REQUESTS = 4
# Each is capped at a share of the timeout. Otherwise a short timeout, or one request that spans a
# failover, would rule out every further run.
_RESERVE_MIN_SHARE = 0.25
_RESERVE_REQUESTS_SHARE = 0.5
_STALL_MAX = 1.0
# Pauses shrink until this share of the timeout has passed. They then last up to this many lost
# runs, within these shares of the window: old calls would overload a cluster with slow runs.
_AGING_SHARE = 0.6
_OLD_PAUSE_RUNS = 16
_OLD_SHARE_MIN = 0.05
_OLD_SHARE_MAX = 0.25

_enclosing: contextvars.ContextVar[tuple["Contender", ...]] = contextvars.ContextVar(
    "holdfast_enclosing_calls", default=()
)


class Contender:
    """One call with all its runs. It has at most one turn, which it returns in `__exit__`."""

    def __init__(self, context: Context, timeout: float | None) -> None:
        self._context = context
        self._turns = context.transport.turns
        self._timeout = context.timeout if timeout is None else limits.timeout(timeout)
        self._deadline = context.attempts(timeout).deadline
        self._outer = _enclosing.get()
        self._queue: TurnQueue | None = None
        self._ticket: Signal | None = None
        # The start of this run, if the call has had its turn since before the run's first read.
        self._run_started_at: float | None = None
        self._slowest_request = 0.0
        self._has_contended = False

    def __enter__(self) -> "Contender":
        self._token = _enclosing.set((*self._outer, self))
        return self

    def __exit__(self, *_: object) -> None:
        self._leave()
        # The garbage collector closes an abandoned coroutine in another context.
        with contextlib.suppress(ValueError):
            _enclosing.reset(self._token)

    async def before_read(self, keys: Iterable[bytes], *, is_first: bool) -> None:
        """Waits for a turn if one of `keys` is contended.

        A queue of a lower rank replaces the present one, so that calls meet in one queue even if
        they read in different orders.
        """
        keyspace = self._context.keyspace
        queues = (self._turns.find((keyspace, key)) for key in keys)
        rank = min((queue.rank for queue in queues if queue), default=None)
        if rank is not None and self._prefers(rank):
            await self._take_turn(rank[1], is_writer=False)
            if is_first:
                await self._pause()

    async def after_conflict(self, read: Collection[bytes], rewritten: Collection[bytes]) -> None:
        """Waits until the next run may start.

        `read` has the keys and prefixes that this run has read, and `rewritten` those of them that
        it has also written.
        """
        self._has_contended = True
        lost_run = 0.0
        if self._queue is not None and self._run_started_at is not None:
            lost_run = _clock.now() - self._run_started_at
            self._queue.widen(lost_run)
        self._check_reserve()
        if self._queue is not None and self._queue.name[1] in rewritten:
            self._queue.has_writers = True
        key = min(rewritten or read, default=b"")
        if self._prefers((not rewritten, key)):
            await self._take_turn(key, is_writer=bool(rewritten))
        await self._pause(lost_run)

    def after_success(self, rewritten: Collection[bytes]) -> None:
        if (queue := self._queue) is None or self._context.transport.is_inherited:
            return
        queue.narrow()
        has_written = queue.name[1] in rewritten
        # A nested read says nothing about its caller, which may still write the key.
        if has_written or self._ticket is not None:
            self._turns.record_success(queue, has_written=has_written)

    async def read(self, send: Callable[[float], Awaitable[T]]) -> T:
        """Calls `send` with the time that is left."""
        try:
            return await self._measure(send)
        except Deadline as error:
            if self._has_contended:
                raise _contention() from error
            raise

    async def commit(self, send: Callable[[float], Awaitable[T]]) -> T:
        """Calls `send` with the time that is left, unless that is too little to finish."""
        if self._has_contended:
            self._check_reserve()
        return await self._measure(send)

    async def _measure(self, send: Callable[[float], Awaitable[T]]) -> T:
        started_at = _clock.now()
        if (left := self._deadline - started_at) < _REQUEST_MIN:
            raise Deadline("the timeout has passed; nothing was written")
        try:
            return await send(min(left, limits.TIMEOUT_MAX))
        finally:
            self._slowest_request = max(self._slowest_request, _clock.now() - started_at)

    def _prefers(self, rank: tuple[bool, bytes]) -> bool:
        return self._queue is None or self._queue.is_dissolved or rank < self._queue.rank

    async def _take_turn(self, key: bytes, *, is_writer: bool) -> None:
        self._context.transport.check_usable()
        self._leave()
        name = (self._context.keyspace, key)
        for outer in self._outer:
            shared = outer._queue if outer._turns is self._turns else None
            if shared and shared.name == name and not shared.is_dissolved:
                # The function that has made this call cannot return its turn before this returns.
                self._queue = shared
                return
        ticket = self._ticket = self._context.runtime.signal()
        queue = self._queue = self._turns.join(name, ticket, is_writer=is_writer)
        try:
            await self._wait(queue, ticket)
        except BaseException:
            self._leave()
            raise

    async def _wait(self, queue: TurnQueue, ticket: Signal) -> None:
        patience = min(_STALL_MAX, self._timeout / 2)
        self._turns.advance_if_stalled(queue, patience)
        while not ticket.is_set():
            self._has_contended = True
            self._check_reserve()
            until_stalled = queue.advanced_at + patience - _clock.now()
            await ticket.wait(max(min(until_stalled, self._spare_time()), 0))
            self._context.transport.check_usable()
            self._turns.advance_if_stalled(queue, patience)

    async def _pause(self, lost_run: float = 0.0) -> None:
        """Starts a run. An old call pauses less than a young one, so it tries more often."""
        if self._queue is None or self._queue.is_dissolved:
            return
        age = self._timeout - (self._deadline - _clock.now())
        window = self._queue.window
        old = min(max(_OLD_PAUSE_RUNS * lost_run, window * _OLD_SHARE_MIN), window * _OLD_SHARE_MAX)
        longest = max(old, window * (1 - age / (_AGING_SHARE * self._timeout)))
        pause = min(random.uniform(0, longest), self._spare_time() / 2)
        if pause > 0:
            await self._context.transport.closed.wait(pause)
        self._run_started_at = _clock.now()

    def _leave(self) -> None:
        queue, ticket = self._queue, self._ticket
        self._queue = self._ticket = self._run_started_at = None
        # In a forked child, the mutex may belong to a thread that does not exist.
        if queue is not None and ticket is not None and not self._context.transport.is_inherited:
            self._turns.leave(queue, ticket)
            # A read that the function has left behind may still wait.
            ticket.set()

    def _spare_time(self) -> float:
        reserve = max(
            _REQUEST_MIN,
            min(_RESERVE_MIN, _RESERVE_MIN_SHARE * self._timeout),
            min(_RESERVE_REQUESTS * self._slowest_request, _RESERVE_REQUESTS_SHARE * self._timeout),
        )
        return self._deadline - _clock.now() - reserve

    def _check_reserve(self) -> None:
        if self._spare_time() <= 0:
            raise _contention()


def _contention() -> Contention:
    return Contention("other callers contended for the keys until the timeout; nothing was written")
