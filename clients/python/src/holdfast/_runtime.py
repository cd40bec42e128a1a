"""The I/O that the protocol logic needs.

That logic is written once, as coroutines that wait only through a `Runtime`. With the runtime of
`holdfast.aio`, they suspend like any other. The runtime of the synchronous client blocks instead,
so they never suspend, and `run` executes them on the caller's thread without an event loop.

A cancellation can arrive at every `await`, and so can any exception from a signal handler. Local
state is therefore restored without waiting, and state in the cluster through `Runtime.shield` and
`Runtime.clean_up`.
"""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol, TypeVar

import grpc

from ._failure import Failure

T = TypeVar("T")

Work = Coroutine[Any, Any, T]
Metadata = tuple[tuple[str, str], ...]
Options = Sequence[tuple[str, int | str]]

PARALLEL_MAX = 16
"""The number of coroutines that `Runtime.gather` runs at once."""


def run(work: Work[T]) -> T:
    """Runs a coroutine that never suspends."""
    try:
        work.send(None)
    except StopIteration as finished:
        return finished.value  # type: ignore[no-any-return]
    work.close()
    raise AssertionError("a coroutine of the synchronous client was suspended")


class Signal(Protocol):
    """A flag that stays set."""

    def set(self) -> None: ...

    def is_set(self) -> bool: ...

    async def wait(self, timeout: float) -> bool:
        """Returns whether the flag is set, after at most `timeout`."""


class Mutex(Protocol):
    async def acquire(self, timeout: float) -> bool:
        """Returns False after `timeout`, which may be infinite."""

    def release(self) -> None: ...


class Stream(Protocol):
    """The responses to one request."""

    async def poll(self, timeout: float) -> bytes | None:
        """Returns the next message, or None after `timeout`. The stream's end is a `Failure`."""

    def close(self) -> None:
        """Cancels the request. Any thread and any finalizer may call it."""


class Channel(Protocol):
    """A gRPC channel. Its requests raise `Failure`."""

    def state(self) -> grpc.ChannelConnectivity | None: ...

    async def call(
        self, path: str, request: bytes, timeout: float | None, metadata: Metadata
    ) -> bytes: ...

    def send(
        self,
        path: str,
        request: bytes,
        timeout: float,
        metadata: Metadata,
        conclude: Callable[[bytes | Failure], None],
    ) -> None:
        """Makes a request in the background, and passes its outcome to `conclude`."""

    def stream(
        self, path: str, request: bytes, metadata: Metadata, on_end: Callable[[], None]
    ) -> Stream: ...

    def close(self) -> None:
        """Fails all requests in flight."""


class Runtime(Protocol):
    def signal(self) -> Signal: ...

    def mutex(self) -> Mutex: ...

    def dial(
        self, target: str, credentials: grpc.ChannelCredentials | None, options: Options
    ) -> Channel: ...

    def spawn(self, work: Work[None], name: str) -> None:
        """Runs `work` in the background. It must finish soon after the client is closed."""

    async def gather(self, works: Sequence[Callable[[], Work[object]]]) -> None:
        """Runs `works` concurrently, and raises the first error."""

    async def shield(
        self, work: Work[T], undo: Callable[[T | None], Work[None]] | None = None
    ) -> T:
        """Runs `work`, which continues in the background if the caller is canceled.

        `undo` then gets its result, or None if it has failed. The exception of a signal handler
        cannot be deferred, so it stops `work`, and `undo` gets None.
        """

    async def clean_up(self, work: Work[None]) -> None:
        """Runs `work` in the background, and waits for it briefly."""

    async def settle(self) -> None:
        """Waits briefly for what `shield` and `clean_up` have left in the background."""

    async def shut_down(self, work: Work[None]) -> None:
        """Runs `work`, which closes the channels, and stops what is left in the background."""

    def check_caller(self) -> None:
        """Raises `Closed` unless the caller may wait through this runtime."""

    async def resolve(self, result: T | Awaitable[T]) -> T:
        """Returns the result of one of the program's functions, which may have been async."""

    def announce_wait(self, subject: str) -> None:
        """Precedes a wait for another holder, which may be in this very process."""

    def is_finished(self) -> bool:
        """Whether it can never run anything again."""

    def submit(self, function: Callable[[], None]) -> None:
        """Calls `function` on a thread that may use this runtime."""
