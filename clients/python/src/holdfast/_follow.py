"""A view of a prefix that never shows half a transaction."""

from __future__ import annotations

import math
import threading

from . import _clock, _reads
from . import _limits as limits
from ._context import Context
from ._proto import kv_pb2 as kv
from ._types import Entry
from ._watch import Watch
from .errors import Closed, Compacted, Overloaded, Unavailable

_SCAN_INTERVAL_MIN = 0.1


class Follow:
    """An iterator over the states of a prefix, created by `Client.follow`.

    One thread reads it, and any thread may close it. After the first state, it reconnects for as
    long as it takes. It remains usable after an error.
    """

    def __init__(self, context: Context, prefix: bytes) -> None:
        self._context = context
        self._prefix = prefix
        self._closed = threading.Event()
        self._watch: Watch | None = None
        # The position of the last state, for as long as no later change is known.
        self._token = b""
        self._next_scan = -math.inf
        self._has_state = False

    def poll(self, timeout: float | None = None) -> list[Entry] | None:
        """Returns the next state, or None if there is no change within `timeout`.

        Each request may add the client's timeout. Raises `Closed` after `close`.
        """
        wait = math.inf if timeout is None else limits.seconds("timeout", timeout)
        deadline = _clock.now() + wait
        while True:
            try:
                return self._scan() if self._has_changed(deadline) else None
            except Compacted:
                pass
            except (Unavailable, Overloaded):
                if not self._has_state:
                    raise
            if _clock.now() >= deadline:
                return None

    def close(self) -> None:
        """Stops following. An iteration that is waiting in another thread finishes."""
        self._closed.set()
        self._stop_watch()

    def __iter__(self) -> Follow:
        return self

    def __next__(self) -> list[Entry]:
        try:
            while (state := self.poll()) is None:
                pass
        except Closed:
            if self._closed.is_set():
                raise StopIteration from None
            raise
        return state

    def __enter__(self) -> Follow:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _has_changed(self, deadline: float) -> bool:
        if not self._token:
            return True
        is_unchanged = False
        try:
            watch = self._watch = self._watch or self._start_watch()
            left = None if deadline == math.inf else max(deadline - _clock.now(), 0)
            is_unchanged = not self._closed.is_set() and watch.poll(left) is None
        finally:
            if not is_unchanged:
                self._stop_watch()
        return not is_unchanged

    def _start_watch(self) -> Watch:
        create = kv.WatchCreate(watch_id=1, keyspace=self._context.keyspace, parts=True)
        create.key, create.prefix, create.resume_token = self._prefix, True, self._token
        return Watch(self._context, create, None)

    def _stop_watch(self) -> None:
        self._token = b""
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()

    def _scan(self) -> list[Entry]:
        if self._closed.wait(max(self._next_scan - _clock.now(), 0)):
            raise Closed("the iterator is closed")
        self._next_scan = _clock.now() + _SCAN_INTERVAL_MIN
        entries, self._token = _reads.collect(self._context, self._prefix, None, snapshot=True)
        self._has_state = True
        return entries
