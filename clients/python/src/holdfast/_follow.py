"""A view of a prefix that never shows half a transaction."""

import math

from . import _clock, _reads, _watch
from . import _limits as limits
from ._context import Context
from ._feed import Feed
from ._types import Entry
from ._watch import WatchFeed
from .errors import Closed, Compacted, Overloaded, Unavailable, WrongCluster
from .v1 import kv_pb2 as kv

_SCAN_INTERVAL_MIN = 0.1


class FollowFeed(Feed):
    def __init__(self, context: Context, prefix: bytes) -> None:
        super().__init__(context)
        self._prefix = prefix
        self._watch: WatchFeed | None = None
        # The position of the last state, for as long as no later change is known.
        self._token = b""
        self._next_scan = -math.inf
        self._has_state = False

    async def poll(self, timeout: float | None) -> list[Entry] | None:
        deadline = _clock.now() + limits.wait("timeout", timeout)
        self._context.transport.check_usable()
        while True:
            try:
                return await self._scan() if await self._has_changed(deadline) else None
            except Compacted:
                pass
            except (Unavailable, Overloaded) as error:
                if not self._has_state or isinstance(error, WrongCluster):
                    raise
            if _clock.now() >= deadline:
                return None

    def close(self) -> None:
        super().close()
        self._stop_watch()

    def disconnect(self) -> bool:
        return (watch := self._watch) is not None and watch.disconnect()

    async def _has_changed(self, deadline: float) -> bool:
        if not self._token:
            return True
        try:
            create = kv.WatchCreate(key=self._prefix, prefix=True, resume_token=self._token)
            watch = self._watch = self._watch or await _watch.start(self._context, create, None)
            left = None if deadline == math.inf else max(deadline - _clock.now(), 0)
            if not self._closed.is_set() and await watch.poll(left) is None:
                return False
        except Exception:
            self._stop_watch()
            raise
        self._stop_watch()
        return True

    def _stop_watch(self) -> None:
        self._token = b""
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()

    async def _scan(self) -> list[Entry]:
        if await self._closed.wait(max(self._next_scan - _clock.now(), 0)):
            raise Closed("the iterator is closed")
        self._next_scan = _clock.now() + _SCAN_INTERVAL_MIN
        context = self._context
        entries, self._token = await _reads.collect(context, self._prefix, None, snapshot=True)
        self._has_state = True
        return entries
