"""Watches, which resume on another node without a gap or a duplicate."""

import asyncio
from collections import deque

from . import _clock, _log
from . import _decode as decode
from . import _limits as limits
from ._attempts import Attempts
from ._connection import Connection, Responses
from ._context import Context
from ._failure import Failure
from ._feed import Feed
from ._types import Event, EventGroup
from .errors import Closed, Error, Internal, StreamLost, TooLarge, Unavailable
from .v1 import kv_pb2 as kv

_JOINED_BYTES_MAX = 1 << 30
_POLL_INTERVAL = 1.0
_RECONNECT_PAUSE = 0.05


async def start(context: Context, create: kv.WatchCreate, timeout: float | None) -> "WatchFeed":
    create.watch_id, create.keyspace, create.parts = 1, context.keyspace, True
    watch = WatchFeed(context, create)
    try:
        await watch.connect(context.attempts(timeout))
    except Failure as failure:
        raise failure.error from None
    except BaseException:
        watch.disconnect()
        raise
    return watch


class WatchFeed(Feed):
    """Reconnects for as long as it takes. An error, such as `Compacted`, stops it permanently."""

    def __init__(self, context: Context, create: kv.WatchCreate) -> None:
        super().__init__(context)
        self.token = create.resume_token
        """The position after the events that were returned, or an earlier one."""
        self.interruption: Error | None = None
        """The last failure of a stream from which the watch can resume."""
        self._stream: Responses[kv.WatchResponse] | None = None
        self._create = create
        self._reader = context.runtime.mutex()
        self._error: Error | None = None
        self._events: deque[Event] = deque()
        self._parts: list[kv.WatchEvent] = []
        self._parts_bytes = 0

    async def poll(self, timeout: float | None) -> Event | None:
        events = await self._take_events(timeout, is_grouped=False)
        return events[0] if events else None

    async def poll_group(self, timeout: float | None) -> EventGroup | None:
        if not (events := await self._take_events(timeout, is_grouped=True)):
            return None
        return EventGroup(tuple(events), events[0].entry.revision, events[0].range_id, self.token)

    async def wait_for_events(self, timeout: float) -> bool:
        """Returns whether `take_events` has any within `timeout`, for a single reader.

        Unlike `poll`, it does not reconnect, but sets `interruption` and returns False.
        """
        deadline = _clock.now() + timeout
        is_late = False
        while not self._events:
            self._context.transport.check_usable()
            if self._error is not None:
                raise self._error
            if self._stream is None:
                self.interruption = self.interruption or Unavailable("the stream was closed")
                return False
            if is_late:
                return False
            is_late = not await self._advance(deadline - _clock.now()) and _clock.now() >= deadline
        return True

    def take_events(self) -> deque[Event]:
        events, self._events, self.token = self._events, deque(), self._create.resume_token
        return events

    def disconnect(self) -> bool:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()
        return stream is not None

    async def connect(self, attempts: Attempts) -> None:
        async def attempt(node: Connection) -> kv.WatchResponse:
            if self._closed.is_set():
                raise Failure(Closed("the watch is closed"))
            request = kv.WatchRequest(create=self._create)
            limit = attempts.limit()
            self._stream = stream = await node.stream("Kv/Watch", request, kv.WatchResponse, limit)
            try:
                response = await stream.expect(attempts.limit())
                if not response.created:
                    raise Failure(Internal("the first response does not confirm the watch"))
                has_position = self._create.resume_token or self._create.from_revision
                if not has_position and not response.resume_token:
                    # A node that cannot start the watch confirms it, and cancels it at once.
                    await stream.expect(attempts.limit())
                    raise Failure(StreamLost("the watch has no position to resume from"))
            except BaseException:
                self.disconnect()
                raise
            return response

        created = await attempts.run(attempt)
        # The new stream repeats a revision whose parts were incomplete.
        self._parts, self._parts_bytes = [], 0
        if created.resume_token:
            self._create.resume_token = created.resume_token
            if not self._events:
                self.token = created.resume_token
        if self._closed.is_set():
            self.disconnect()

    async def _take_events(self, timeout: float | None, *, is_grouped: bool) -> list[Event]:
        wait = limits.wait("timeout", timeout)
        deadline = _clock.now() + wait
        self._context.transport.check_usable()
        if not await self._reader.acquire(wait):
            return []
        try:
            while not self._closed.is_set():
                self._context.transport.check_usable()
                if self._error is not None:
                    raise self._error
                if self._events:
                    return self._pop(is_grouped=is_grouped)
                if not await self._advance(deadline - _clock.now()) and _clock.now() >= deadline:
                    return []
            raise Closed("the watch is closed")
        finally:
            self._reader.release()

    def _pop(self, *, is_grouped: bool) -> list[Event]:
        """The waiting events are whole revisions of one range."""
        taken = [self._events.popleft()]
        revision = taken[0].entry.revision
        while is_grouped and self._events and self._events[0].entry.revision == revision:
            taken.append(self._events.popleft())
        if not self._events:
            self.token = self._create.resume_token
        return taken

    async def _advance(self, left: float) -> bool:
        """Reconnects, or waits for one response. Returns whether one arrived."""
        stream = self._stream
        try:
            if stream is None:
                timeout = min(max(left, _POLL_INTERVAL), self._context.timeout)
                await self.connect(self._context.attempts(timeout))
                _log.events.info("the watch of %r has resumed", self._create.key)
            elif (response := await stream.poll(min(left, _POLL_INTERVAL))) is not None:
                self._accept(response)
                return True
        except Failure as failure:
            await self._recover(failure, stream.node if stream else None)
        except asyncio.CancelledError:
            # It arrives only at a wait, so nothing was lost.
            raise
        except BaseException:
            # A signal handler may have dropped a response, which a new stream repeats.
            self.disconnect()
            raise
        return False

    async def _recover(self, failure: Failure, node: Connection | None) -> None:
        self.disconnect()
        if not failure.is_transient:
            self._error = failure.error
            return
        self.interruption = failure.error
        if node is not None and not self._closed.is_set():
            _log.events.debug("a watch at %s failed: %s", node.endpoint.address, failure.error)
            self._context.transport.blame(node, failure)
            self._context.transport.avoid(node.endpoint)
        await self._closed.wait(_RECONNECT_PAUSE)

    def _accept(self, response: kv.WatchResponse) -> None:
        self._parts.extend(response.events)
        if response.more:
            self._parts_bytes += response.ByteSize()
            if self._parts_bytes > _JOINED_BYTES_MAX:
                text = f"the events of one revision exceed the limit of {_JOINED_BYTES_MAX} bytes"
                raise Failure(TooLarge(text, _JOINED_BYTES_MAX))
            return
        events = deque(decode.event(event, response.header.range_id) for event in self._parts)
        token = response.resume_token or self._create.resume_token
        # No call lies between these assignments, so a signal handler cannot separate them.
        self._events, self._create.resume_token = events, token
        self._parts, self._parts_bytes = [], 0
        if not events:
            self.token = token
