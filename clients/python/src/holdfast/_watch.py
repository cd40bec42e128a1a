"""Watches, which resume on another node without a gap or a duplicate."""

from __future__ import annotations

import math
import threading
from collections import deque

from . import _clock
from . import _decode as decode
from . import _limits as limits
from ._attempts import Attempts
from ._context import Context
from ._failure import Failure
from ._proto import kv_pb2 as kv
from ._stream import Stream
from ._transport import Endpoint
from ._types import Event
from .errors import Closed, Error, Internal, StreamLost, TooLarge

_JOINED_BYTES_MAX = 1 << 30
_POLL_INTERVAL = 1.0
_RECONNECT_PAUSE = 0.05


class Watch:
    """An iterator over changes, created by `Client.watch`. Any thread may close it.

    It reconnects for as long as it takes. An error, such as `Compacted`, stops it permanently.
    """

    def __init__(self, context: Context, create: kv.WatchCreate, timeout: float | None) -> None:
        self._stream: Stream[kv.WatchResponse] | None = None
        self._context = context
        self._create = create
        self._token = create.resume_token
        self._node = context.transport.current
        self._closed = threading.Event()
        self._reader = threading.Lock()
        self._error: Error | None = None
        self._events: deque[Event] = deque()
        self._parts: list[kv.WatchEvent] = []
        self._parts_bytes = 0
        try:
            self._connect(context.attempts(timeout))
        except Failure as failure:
            raise failure.error from None

    @property
    def resume_token(self) -> bytes:
        """A token for `Client.watch` that continues this watch, even in another process.

        It never skips an event that has not been returned yet. Events that arrived together share
        a token, so those that were returned before the last of them would be repeated.
        """
        return self._token

    def poll(self, timeout: float | None = None) -> Event | None:
        """Returns the next event, or None after `timeout`. Raises `Closed` after `close`."""
        wait = math.inf if timeout is None else limits.seconds("timeout", timeout)
        deadline = _clock.now() + wait
        self._context.transport.check_usable()
        if not self._reader.acquire(timeout=-1 if timeout is None else wait):
            return None
        try:
            while not self._closed.is_set():
                if self._error is not None:
                    raise self._error
                if self._events:
                    event = self._events.popleft()
                    if not self._events:
                        self._token = self._create.resume_token
                    return event
                if not self._advance(deadline - _clock.now()) and _clock.now() >= deadline:
                    return None
            raise Closed("the watch is closed")
        finally:
            self._reader.release()

    def close(self) -> None:
        """Stops the watch. An iteration that is waiting in another thread finishes."""
        if not self._context.transport.is_inherited:
            self._closed.set()
            self._disconnect()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Event:
        try:
            while (event := self.poll()) is None:
                pass
        except Closed:
            if self._closed.is_set():
                raise StopIteration from None
            raise
        return event

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        self._disconnect()

    def _advance(self, left: float) -> bool:
        """Reconnects, or waits for one response. Returns whether one arrived."""
        try:
            if (stream := self._stream) is None:
                timeout = min(max(left, _POLL_INTERVAL), self._context.timeout)
                self._connect(self._context.attempts(timeout))
            elif (response := stream.poll(min(left, _POLL_INTERVAL))) is not None:
                self._take(response)
                return True
        except Failure as failure:
            self._recover(failure)
        except BaseException:
            # A KeyboardInterrupt may have dropped a response, which a new stream repeats.
            self._disconnect()
            raise
        return False

    def _recover(self, failure: Failure) -> None:
        self._disconnect()
        if not failure.is_transient:
            self._error = failure.error
        elif not self._closed.wait(_RECONNECT_PAUSE):
            self._context.transport.avoid(self._node)

    def _connect(self, attempts: Attempts) -> None:
        def attempt(node: Endpoint) -> kv.WatchResponse:
            if self._closed.is_set():
                raise Failure(Closed("the watch is closed"))
            request = kv.WatchRequest(create=self._create)
            self._node = node
            self._stream = stream = node.stream("Kv/Watch", request, kv.WatchResponse, hold=True)
            try:
                response = stream.expect(attempts.limit())
                _check_not_canceled(response)
                if not response.created:
                    raise Failure(Internal("the first response does not confirm the watch"))
                has_position = self._create.resume_token or self._create.from_revision
                if not has_position and not response.resume_token:
                    # A node that cannot start the watch confirms it, and cancels it at once.
                    _check_not_canceled(stream.expect(attempts.limit()))
                    raise Failure(StreamLost("the watch has no position to resume from"))
            except BaseException:
                self._disconnect()
                raise
            return response

        created = attempts.run(attempt)
        self._context.transport.pin_cluster(created.header.cluster_id)
        # The new stream repeats a revision whose parts were incomplete.
        self._parts, self._parts_bytes = [], 0
        if created.resume_token:
            self._create.resume_token = created.resume_token
            if not self._events:
                self._token = created.resume_token
        if self._closed.is_set():
            self._disconnect()

    def _take(self, response: kv.WatchResponse) -> None:
        _check_not_canceled(response)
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
            self._token = token

    def _disconnect(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()


def _check_not_canceled(response: kv.WatchResponse) -> None:
    if response.HasField("cancel_error"):
        raise Failure.from_info(response.cancel_error)
    if response.canceled:
        raise Failure.transient("the node canceled the watch")
