"""A copy of a prefix, which a watch keeps current.

The events of different ranges arrive in any order, so the copy may show half a transaction. It
counts as a state only after the cluster has confirmed its digest, or after a snapshot scan.
"""

import math

from . import _clock, _reads, _watch
from . import _encode as encode
from . import _limits as limits
from ._context import Context
from ._digest import Digest
from ._types import Entry, Event
from ._watch import WatchFeed
from .errors import (
    Closed,
    Error,
    FailedPrecondition,
    Invalid,
    Overloaded,
    TooLarge,
    Unavailable,
    Unimplemented,
)
from .v1 import kv_pb2 as kv

_STATE_INTERVAL_MIN = 0.1
_CONFIRMATIONS_MAX = 3
# A watch can stay open while one of its ranges no longer delivers, so idle copies are confirmed.
_IDLE_CONFIRMATION_INTERVAL = 10.0
# The time for which events are awaited after a failed confirmation, and collected before one.
_EVENT_WAIT = 0.05
# A stream reads only one response ahead, so even one that has arrived takes a moment.
_NEXT_RESPONSE_WAIT = 0.002


class Mirror:
    """One caller at a time uses `wait` and `refresh`. Any thread may close it."""

    def __init__(self, context: Context, prefix: bytes) -> None:
        self._context = context
        self._prefix = prefix
        self._entries: dict[bytes, Entry] = {}
        self._digest = Digest()
        self._watch: WatchFeed | None = None
        # The position for the next watch. Without one, the copy needs a scan.
        self._token = b""
        self._next_state_at = -math.inf
        self._has_changed = True
        self._can_confirm = True
        self._is_closed = False
        self.confirm_at = math.inf
        """The time from which `refresh` confirms the copy even without an event."""
        self.is_refuted = False
        """Whether the copy has failed a confirmation, and has not become a state since."""
        self.interruption: Error | None = None
        """The reason why the watch has broken, until the copy is confirmed again."""

    @property
    def is_watching(self) -> bool:
        return self._watch is not None

    async def wait(self, timeout: float) -> bool:
        """Returns True once there are events or the watch has broken, or False after `timeout`."""
        try:
            return await self._has_events(timeout) or not self.is_watching
        except Error as error:
            self._reset(error)
            raise

    async def refresh(self, *, is_outdated: bool) -> list[Entry] | None:
        """Starts the watch if necessary, and returns the state unless it is the same.

        It looks for a state only if `is_outdated`, or from `confirm_at` on. After an error, the
        next call scans.
        """
        try:
            if self._token and not self.is_watching:
                create = kv.WatchCreate(key=self._prefix, prefix=True, resume_token=self._token)
                self._watch = await _watch.start(self._context, create, None)
            is_due = is_outdated or _clock.now() >= self.confirm_at
            return await self._next_state() if is_due else None
        except Error as error:
            self._reset(error)
            raise
        finally:
            if self._is_closed:
                self._stop_watch()

    def close(self) -> None:
        self._is_closed = True
        self._stop_watch()

    def disconnect(self) -> bool:
        """Like `close`, but a finalizer may call it. Returns whether there was a stream."""
        self._is_closed = True
        return (watch := self._watch) is not None and watch.disconnect()

    async def _next_state(self) -> list[Entry] | None:
        if (pause := self._next_state_at - _clock.now()) > 0:
            await self._context.transport.closed.wait(pause)
        if not await self._catch_up():
            await self._scan()
        self.interruption, self.is_refuted = None, False
        self._next_state_at = _clock.now() + _STATE_INTERVAL_MIN
        can_confirm = self._can_confirm and self._digest.keys <= limits.DIGEST_KEYS_MAX
        self.confirm_at = _clock.now() + _IDLE_CONFIRMATION_INTERVAL if can_confirm else math.inf
        if not self._has_changed:
            return None
        self._has_changed = False
        return [self._entries[key] for key in sorted(self._entries)]

    async def _catch_up(self) -> bool:
        """Applies events until the cluster confirms the copy. Returns False if it does not."""
        await self._apply_events(0)
        for attempt in range(_CONFIRMATIONS_MAX):
            if not (self._token and self._can_confirm):
                break
            if attempt and not await self._apply_events(_EVENT_WAIT):
                break
            if await self._confirm():
                return True
        return False

    async def _apply_events(self, timeout: float) -> bool:
        """Applies the events that have arrived, and returns whether any did within `timeout`."""
        if not await self._has_events(timeout):
            return False
        deadline = _clock.now() + _EVENT_WAIT
        while (watch := self._watch) is not None:
            for event in watch.take_events():
                self._apply(event)
            if _clock.now() >= deadline or not await self._has_events(_NEXT_RESPONSE_WAIT):
                break
        return True

    async def _has_events(self, timeout: float) -> bool:
        if (watch := self._watch) is None:
            return False
        if await watch.wait_for_events(timeout):
            return True
        if watch.interruption is not None:
            self.interruption, self._token = watch.interruption, watch.token
            self._stop_watch()
        return False

    def _apply(self, event: Event) -> None:
        self._has_changed = True
        if (replaced := self._entries.pop(event.entry.key, None)) is not None:
            self._digest = self._digest.minus(replaced)
        if event.kind == "put":
            self._entries[event.entry.key] = event.entry
            self._digest = self._digest.plus(event.entry)

    async def _confirm(self) -> bool:
        if self._digest.keys > limits.DIGEST_KEYS_MAX:
            return False
        # A node shares one read among identical requests that have only this compare.
        compare = encode.interval_compare(
            self._prefix, encode.prefix_end(self._prefix), self._digest
        )
        request = kv.TxnRequest(keyspace=self._context.keyspace, compares=[compare])
        try:
            response = await self._context.read("Kv/Txn", request, kv.TxnResponse, None, None)
        except (Invalid, FailedPrecondition, TooLarge, Unimplemented):
            self._can_confirm = False
            return False
        self.is_refuted = not response.succeeded
        return response.succeeded

    async def _scan(self) -> None:
        self._stop_watch()
        self._token = b""
        if self._is_closed:
            raise Closed("the iterator is closed")
        entries, token = await _reads.collect(self._context, self._prefix, None, snapshot=True)
        digest = Digest.of(entries)
        self._has_changed |= digest != self._digest
        self._entries = {entry.key: entry for entry in entries}
        self._digest, self._token = digest, token

    def _reset(self, error: Error) -> None:
        self._stop_watch()
        self._token = b""
        self._next_state_at = _clock.now() + _STATE_INTERVAL_MIN
        # An outage alone is no reason to repeat a state.
        self._has_changed |= not isinstance(error, Unavailable | Overloaded)

    def _stop_watch(self) -> None:
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()
