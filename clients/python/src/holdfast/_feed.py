"""What watches, followed prefixes and observed elections have in common."""

import warnings
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from ._context import Context
from .errors import Closed

T = TypeVar("T")


class Feed:
    """A source of items that holds a stream until it is closed."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._closed = context.runtime.signal()

    def close(self) -> None:
        if not self._context.transport.is_inherited:
            self._context.runtime.submit(self._closed.set)
            self.disconnect()

    def disconnect(self) -> bool:
        """Closes the stream, and returns whether there was one. A finalizer may call it."""
        raise NotImplementedError

    def drop(self) -> None:
        transport = self._context.transport
        if not transport.is_inherited and self.disconnect() and not transport.closed.is_set():
            text = "a watch became unreachable without being closed"
            warnings.warn(text, ResourceWarning, stacklevel=3)

    async def next(self, poll: Callable[[None], Awaitable[T | None]]) -> T | None:
        """Waits for an item of `poll`, or returns None once the feed is closed."""
        try:
            while (item := await poll(None)) is None:
                pass
        except Closed:
            if self._closed.is_set():
                return None
            raise
        return item


F = TypeVar("F", bound=Feed)


class Reader(Generic[F]):
    """The program's reference to a feed, in either client."""

    def __init__(self, feed: F) -> None:
        self._feed = feed

    def __del__(self) -> None:
        self._feed.drop()
