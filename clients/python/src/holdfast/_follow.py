"""A view of a prefix that never shows half a transaction.

Requests are made only on demand, so that a state is as recent as the poll that asked for it. They
run in the background, so that a poll can time out or be canceled and leave them to the next one.
"""

import time
from dataclasses import dataclass, field

from . import _clock
from . import _limits as limits
from ._context import Context
from ._feed import Feed
from ._mirror import Mirror
from ._runtime import Signal
from ._types import Entry, FollowStatus
from .errors import Closed, Compacted, Error, Overloaded, Unavailable, WrongCluster

# A poll with a shorter timeout waits this long for the requests that it starts, or `poll(0)` could
# never return a state at once.
_REFRESH_WAIT_MIN = 0.25
_CLOSED_CHECK_INTERVAL = 0.25
# The view is suspect if starting its watch, or confirming it while idle, takes longer than this.
_REFRESH_DURATION_MAX = 1.0
_CURRENT = FollowStatus(outdated=False, since=None, error=None)


@dataclass
class _Refresh:
    """One call of `Mirror.refresh` in the background."""

    finished: Signal
    started_at: float = field(default_factory=time.time)
    outcome: list[Entry] | Exception | None = None

    async def run(self, mirror: Mirror, *, is_outdated: bool) -> None:
        try:
            self.outcome = await mirror.refresh(is_outdated=is_outdated)
        except Exception as error:
            self.outcome = error
        except BaseException:
            self.outcome = Unavailable("the background task was canceled")
            raise
        finally:
            self.finished.set()


class FollowFeed(Feed):
    def __init__(self, context: Context, prefix: bytes) -> None:
        super().__init__(context)
        self._prefix = prefix
        self._mirror = Mirror(context, prefix)
        self._refresh: _Refresh | None = None
        self._status = FollowStatus(outdated=True, since=time.time(), error=None)
        self._has_state = False

    @property
    def status(self) -> FollowStatus:
        status, refresh = self._status, self._refresh
        if status.outdated or refresh is None:
            return status
        error = refresh.outcome if isinstance(refresh.outcome, Error) else None
        is_slow = time.time() - refresh.started_at > _REFRESH_DURATION_MAX
        has_changed = self._mirror.is_refuted or isinstance(refresh.outcome, list)
        if error or has_changed or (is_slow and not refresh.finished.is_set()):
            return FollowStatus(outdated=True, since=refresh.started_at, error=error)
        return status

    async def poll(self, timeout: float | None) -> list[Entry] | None:
        wait, started_at = limits.wait("timeout", timeout), _clock.now()
        deadline, extended = started_at + wait, started_at + max(wait, _REFRESH_WAIT_MIN)
        limit = deadline
        while True:
            self._check_open()
            try:
                if (refresh := self._refresh) is None:
                    if not await self._needs_refresh(deadline):
                        return None
                    refresh, limit = self._start_refresh(), extended
                if not await self._has_finished(refresh, limit):
                    return None
                if (state := self._conclude(refresh)) is not None:
                    return state
            except Error as error:
                self._mark_outdated(error)
                if not self._is_recoverable(error):
                    raise
                if _clock.now() >= deadline:
                    return None
            if _clock.now() >= extended:
                return None

    def close(self) -> None:
        if not self._context.transport.is_inherited:
            self._context.runtime.submit(self._closed.set)
            self._mirror.close()

    def disconnect(self) -> bool:
        return self._mirror.disconnect()

    async def _needs_refresh(self, deadline: float) -> bool:
        if self._mirror.is_watching and not self._status.outdated:
            confirm_at = self._mirror.confirm_at
            if await self._mirror.wait(max(min(deadline, confirm_at) - _clock.now(), 0)):
                self._mark_outdated(self._mirror.interruption)
            elif _clock.now() < confirm_at:
                return False
        self._check_open()
        return True

    def _start_refresh(self) -> _Refresh:
        refresh = _Refresh(self._context.runtime.signal())
        work = refresh.run(self._mirror, is_outdated=self._status.outdated)
        try:
            self._context.runtime.spawn(work, "holdfast-follow")
            self._refresh = refresh
        except BaseException:
            # After the exception of a signal handler, the work may or may not be running.
            self._mirror.close()
            self._mirror = Mirror(self._context, self._prefix)
            self._mark_outdated(None)
            raise
        return refresh

    async def _has_finished(self, refresh: _Refresh, deadline: float) -> bool:
        while True:
            left = max(deadline - _clock.now(), 0)
            has_finished = await refresh.finished.wait(min(left, _CLOSED_CHECK_INTERVAL))
            self._check_open()
            if has_finished or left <= _CLOSED_CHECK_INTERVAL:
                return has_finished

    def _conclude(self, refresh: _Refresh) -> list[Entry] | None:
        if isinstance(outcome := refresh.outcome, Exception):
            self._mark_outdated(outcome if isinstance(outcome, Error) else None)
            self._refresh = None
            raise outcome
        self._has_state |= outcome is not None
        self._status, self._refresh = _CURRENT, None
        return outcome

    def _mark_outdated(self, error: Error | None) -> None:
        known = self.status
        since = time.time() if known.since is None else known.since
        self._status = FollowStatus(outdated=True, since=since, error=error or known.error)

    def _is_recoverable(self, error: Error) -> bool:
        is_outage = isinstance(error, Unavailable | Overloaded)
        is_hidden = is_outage and self._has_state and not isinstance(error, WrongCluster)
        return is_hidden or isinstance(error, Compacted)

    def _check_open(self) -> None:
        self._context.transport.check_usable()
        if self._closed.is_set():
            raise Closed("the iterator is closed")
