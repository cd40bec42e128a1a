"""Requests that the application does not wait for, and cannot know of when it forks.

If a request is in flight during a fork, gRPC crashes in the child, even with a new client. So these
requests are canceled first.
"""

import os
import threading
from collections.abc import Callable
from typing import Any

_CANCEL_TIMEOUT = 1.0

_in_flight: dict[Any, threading.Event] = {}


def when_done(future: Any, conclude: Callable[[Any], None]) -> None:
    """Passes a future of gRPC to `conclude` once it has succeeded, failed or been canceled."""
    _in_flight[future] = threading.Event()

    def finish(done: Any) -> None:
        if finished := _in_flight.get(done):
            try:
                conclude(done)
            finally:
                del _in_flight[done]
                finished.set()

    future.add_done_callback(finish)


def _cancel_all() -> None:
    for future, finished in _in_flight.copy().items():
        future.cancel()
        finished.wait(_CANCEL_TIMEOUT)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_cancel_all, after_in_child=_in_flight.clear)
