"""Elections and semaphores: queues for one slot and for several."""

import math
import random

from . import _clock, _queue, _watch
from . import _limits as limits
from ._context import Context, Scope
from ._feed import Feed
from ._guard import Guard
from ._queue import Keys
from ._tenure import Tenure
from ._types import Data, Leader, SemaphoreState
from ._watch import WatchFeed
from .errors import Closed, WrongCluster
from .v1 import kv_pb2 as kv

_PAUSE_MIN = 0.005
_PAUSE_MAX = 0.5


class Queue:
    """The settings with which a client joins a queue. It holds nothing in the cluster."""

    def __init__(self, scope: Scope, kind: str, name: Data, slots: int, ttl: float) -> None:
        self._scope = scope
        self._keys = Keys(kind, name)
        self._slots = limits.integer("permits", slots, 1, _queue.SLOTS_MAX)
        self._ttl_ms = limits.ttl_ms(ttl)

    async def acquire(self, value: Data, wait: float | None) -> tuple[Tenure, Guard]:
        context = self._scope.context()
        return await _queue.acquire(context, self._keys, self._slots, self._ttl_ms, value, wait)

    async def inspect(self, timeout: float | None) -> SemaphoreState:
        with self._keys.explaining():
            return (await _queue.look(self._scope.context(), self._keys, timeout)).state()

    async def leader(self, timeout: float | None) -> Leader | None:
        with self._keys.explaining():
            return (await _look(self._scope.context(), self._keys, timeout))[0]

    def observe(self) -> "LeaderFeed":
        return LeaderFeed(self._scope.context(), self._keys)


class LeaderFeed(Feed):
    """The successive leaders of an election. If history is compacted, some are skipped."""

    def __init__(self, context: Context, keys: Keys) -> None:
        super().__init__(context)
        self._keys = keys
        self._watch: WatchFeed | None = None
        self._latest: Leader | None = None
        # The revision of `_latest` while a watch is yet to start after it.
        self._revision: int | None = None
        # The token of the last leader that was returned, or 0 for a vacancy.
        self._returned: int | None = None
        self._has_news = False
        self._pause = _PAUSE_MIN

    async def poll(self, timeout: float | None) -> bool | None:
        """Returns True once `take` has a change, or None after `timeout`."""
        deadline = _clock.now() + limits.wait("timeout", timeout)
        self._context.transport.check_usable()
        while not self._closed.is_set():
            if self._has_news:
                return True
            try:
                with self._keys.explaining():
                    has_progressed = await self._advance(deadline)
            except WrongCluster:
                raise
            except _queue.TEMPORARY:
                self._stop_watch()
                await self._closed.wait(random.uniform(0, self._pause))
                has_progressed, self._pause = False, min(self._pause * 2, _PAUSE_MAX)
            if not has_progressed and _clock.now() >= deadline:
                return None
        self._stop_watch()
        raise Closed("the observer is closed")

    def take(self) -> Leader | None:
        self._has_news = False
        self._returned = self._latest.token if self._latest else 0
        return self._latest

    def close(self) -> None:
        super().close()
        self._stop_watch()

    def disconnect(self) -> bool:
        return (watch := self._watch) is not None and watch.disconnect()

    async def _advance(self, deadline: float) -> bool:
        if (watch := self._watch) is not None:
            left = None if math.isinf(deadline) else max(deadline - _clock.now(), 0)
            if (event := await watch.poll(left)) is None:
                return False
            self._pause = _PAUSE_MIN
            entry = event.entry
            self._note(Leader(entry.value, entry.revision) if event.kind == "put" else None)
        elif self._revision is None:
            leader, self._revision = await _look(self._context, self._keys, None)
            self._note(leader)
        else:
            create = kv.WatchCreate(key=self._keys.slot(0), from_revision=self._revision + 1)
            self._watch = await _watch.start(self._context, create, None)
        return True

    def _note(self, leader: Leader | None) -> None:
        self._latest = leader
        self._has_news = (leader.token if leader else 0) != self._returned

    def _stop_watch(self) -> None:
        watch, self._watch, self._revision = self._watch, None, None
        if watch is not None:
            watch.close()


async def _look(context: Context, keys: Keys, timeout: float | None) -> tuple[Leader | None, int]:
    """Returns the leader, and the revision of this state."""
    request = kv.GetRequest(keyspace=context.keyspace, key=keys.slot(0))
    response = await context.read("Kv/Get", request, kv.GetResponse, request.key, timeout)
    leader = Leader(response.entry.value, response.entry.revision) if response.found else None
    return leader, response.header.revision
