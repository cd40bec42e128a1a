"""Grants that a job of a `ThreadPoolExecutor` returns to a caller that no longer waits.

A thread cannot be canceled, so `asyncio.to_thread(db.lock, name)` acquires the lock even after its
caller has timed out. The job's future shows the difference from a caller that has received the lock
and keeps no reference: nobody has read its result.

This needs two private names of `concurrent.futures`. Should one disappear, the grant stays held,
which is the safe mistake.
"""

import sys
import weakref
from concurrent.futures import Future
from types import FrameType
from typing import Any

from ._held import Held

# `Future.result` ends with this method, even if it began to wait before the job asked for a grant.
_GET_RESULT = "_Future__get_result"
_get_result: Any = getattr(Future, _GET_RESULT, None)


def observe_current_job() -> None:
    """Lets a grant be released when it becomes unreachable as the unread result of this job."""
    future = _current_future()
    if future is None or _get_result is None or _GET_RESULT in vars(future):
        return
    # A cycle would keep the result reachable until the next garbage collection.
    reference = weakref.ref(future)

    def read() -> object:
        if isinstance(result := _get_result(reference()), Held):
            result._tenure.is_shared = True
        return result

    setattr(future, _GET_RESULT, read)
    future.add_done_callback(_finish)


def _finish(future: Future[object]) -> None:
    if future.exception() is None and isinstance(result := _get_result(future), Held):
        result._tenure.may_be_abandoned = True


def _current_future() -> Future[object] | None:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_globals.get("__name__") == "concurrent.futures.thread":
            future = getattr(frame.f_locals.get("self"), "future", None)
            if isinstance(future, Future):
                return future
        frame = frame.f_back
    return None
