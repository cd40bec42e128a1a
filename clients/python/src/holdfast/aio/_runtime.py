"""The runtime of `holdfast.aio`: `grpc.aio`, and tasks for background work."""

import asyncio
import contextlib
import gc
import inspect
import math
import os
import weakref
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

import grpc

from .._failure import Failure
from .._runtime import PARALLEL_MAX, Metadata, Options, Work, run
from ..errors import Closed

T = TypeVar("T")

# A canceled caller waits this long for its lock or lease to be given up.
_CLEAN_UP_WAIT = 0.25
_SETTLE_WAIT = 1.0
# gRPC completes a canceled call a moment later, and logs an error if the loop is closed by then.
_DRAIN_WAIT = 0.01

_channels: "weakref.WeakSet[_Channel]" = weakref.WeakSet()


class LoopRuntime:
    """Implements `Runtime` for the event loop that is running when it is created."""

    is_unusable = False
    """Whether this process was forked while `grpc.aio` was in use. Its requests would hang."""

    def __init__(self) -> None:
        if self.is_unusable:
            raise Closed(
                "holdfast.aio cannot be used in a process that was forked while a running event "
                "loop had connections; close the client before the fork, or use the spawn method"
            )
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        # The loop itself refers to tasks only weakly.
        self._tasks: set[asyncio.Task[Any]] = set()
        self._finishing: set[asyncio.Task[Any]] = set()

    def signal(self) -> "_Signal":
        return _Signal()

    def mutex(self) -> "_Mutex":
        return _Mutex()

    def dial(
        self, target: str, credentials: grpc.ChannelCredentials | None, options: Options
    ) -> "_Channel":
        return _Channel(self, open_channel(target, credentials, options))

    def spawn(self, work: Work[None], name: str) -> None:
        self._start(work, name, self._tasks)

    async def gather(self, works: Sequence[Callable[[], Work[object]]]) -> None:
        remaining = iter(works)

        async def serve() -> None:
            for work in remaining:
                await work()

        count = min(len(works), PARALLEL_MAX)
        tasks = [self._start(serve(), "holdfast-request", self._tasks) for _ in range(count)]
        for outcome in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(outcome, asyncio.CancelledError):
                raise Failure.closed()
            if isinstance(outcome, BaseException):
                raise outcome

    async def shield(
        self, work: Work[T], undo: Callable[[T | None], Work[None]] | None = None
    ) -> T:
        task = self._start(work, "holdfast-request", self._finishing)

        async def finish() -> None:
            await asyncio.wait([task])
            has_failed = task.cancelled() or task.exception() is not None
            if undo is not None:
                await undo(None if has_failed else task.result())

        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            await self.clean_up(finish())
            raise
        return task.result()

    async def clean_up(self, work: Work[None]) -> None:
        task = self._start(work, "holdfast-release", self._finishing)
        await asyncio.wait([task], timeout=_CLEAN_UP_WAIT)

    async def settle(self) -> None:
        # A task that was canceled just now starts its cleanup at its next turn.
        await asyncio.sleep(0)
        if self._finishing:
            await asyncio.wait(self._finishing, timeout=_SETTLE_WAIT)

    async def shut_down(self, work: Work[None]) -> None:
        await work
        for task in self._tasks:
            task.cancel()
        # The others may have a caller, who gets `Closed` from them.
        if tasks := self._tasks | self._finishing:
            await asyncio.wait(tasks, timeout=_SETTLE_WAIT)
        await asyncio.sleep(_DRAIN_WAIT)

    def check_caller(self) -> None:
        if asyncio._get_running_loop() is not self._loop:
            raise Closed(
                "locks, leases, watches, scans and transactions stay with the event loop that "
                "created them; use them there, for example with asyncio.run_coroutine_threadsafe"
            )

    async def resolve(self, result: T | Awaitable[T]) -> T:
        return await result if inspect.isawaitable(result) else result

    def announce_wait(self, subject: str) -> None:
        """Other tasks continue meanwhile."""

    def is_finished(self) -> bool:
        return self._loop.is_closed()

    def submit(self, function: Callable[[], None]) -> None:
        if os.getpid() != self._pid:
            return
        # A closed loop refuses to schedule callbacks, but then nothing waits for them.
        with contextlib.suppress(RuntimeError):
            if self._loop.is_running() and asyncio._get_running_loop() is not self._loop:
                self._loop.call_soon_threadsafe(function)
            else:
                function()

    def _start(self, work: Work[T], name: str, group: set[asyncio.Task[Any]]) -> asyncio.Task[T]:
        task = self._loop.create_task(work, name=name)
        group.add(task)
        task.add_done_callback(group.discard)
        return task


def open_channel(
    target: str,
    credentials: grpc.ChannelCredentials | None,
    options: Options,
    interceptors: Sequence[Any] | None = None,
) -> grpc.aio.Channel:
    if credentials is None:
        return grpc.aio.insecure_channel(target, options, interceptors=interceptors)
    return grpc.aio.secure_channel(target, credentials, options, interceptors=interceptors)


class _Signal:
    def __init__(self) -> None:
        self._is_set = False
        self._waiters: set[asyncio.Future[None]] = set()

    def set(self) -> None:
        self._is_set = True
        for waiter in list(self._waiters):
            _wake(waiter)

    def clear(self) -> None:
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    async def wait(self, timeout: float) -> bool:
        # Before Python 3.12, `asyncio.wait_for` costs a task, and can swallow a cancellation.
        if self._is_set:
            return True
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        timer = None if math.isinf(timeout) else loop.call_later(timeout, _wake, waiter)
        self._waiters.add(waiter)
        try:
            await waiter
        finally:
            self._waiters.discard(waiter)
            if timer is not None:
                timer.cancel()
        return self._is_set


class _Mutex:
    def __init__(self) -> None:
        self._free = _Signal()
        self._free.set()

    async def acquire(self, timeout: float) -> bool:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while not self._free.is_set():
            if (left := deadline - loop.time()) <= 0:
                return False
            await self._free.wait(left)
        self._free.clear()
        return True

    def release(self) -> None:
        self._free.set()


class _Channel:
    def __init__(self, runtime: LoopRuntime, channel: grpc.aio.Channel) -> None:
        self._runtime = runtime
        self._channel: grpc.aio.Channel | None = channel
        self._calls: set[Any] = set()
        _channels.add(self)

    def state(self) -> grpc.ChannelConnectivity | None:
        return None if self._channel is None else self._channel.get_state()

    async def call(
        self, path: str, request: bytes, timeout: float | None, metadata: Metadata
    ) -> bytes:
        call = self._open().unary_unary(path)(request, timeout=timeout, metadata=metadata)
        # Awaiting the call itself would cancel the caller if the channel is closed.
        finished = asyncio.get_running_loop().create_future()
        call.add_done_callback(lambda _: _wake(finished))
        self._calls.add(call)
        try:
            await finished
        finally:
            self._calls.discard(call)
            call.cancel()
        if await call.code() != grpc.StatusCode.OK:
            raise await _failure(call)
        return await call  # type: ignore[no-any-return]

    def send(
        self,
        path: str,
        request: bytes,
        timeout: float,
        metadata: Metadata,
        conclude: Callable[[bytes | Failure], None],
    ) -> None:
        async def inquire() -> None:
            try:
                conclude(await self.call(path, request, timeout, metadata))
            except Failure as failure:
                conclude(failure)

        self._runtime.spawn(inquire(), "holdfast-map")

    def stream(
        self, path: str, request: bytes, metadata: Metadata, on_end: Callable[[], None]
    ) -> "_Stream":
        def end(call: Any) -> None:
            self._calls.discard(call)
            # gRPC is not done with the call yet, so the channel must not be closed here.
            with contextlib.suppress(RuntimeError):
                loop.call_soon(on_end)

        loop = asyncio.get_running_loop()
        call = self._open().unary_stream(path)(request, metadata=metadata)
        self._calls.add(call)
        call.add_done_callback(end)
        return _Stream(self._runtime, call)

    def close(self) -> None:
        channel, self._channel = self._channel, None
        # A loop that is closed refuses the callbacks of canceled calls.
        for call in list(self._calls):
            with contextlib.suppress(RuntimeError):
                call.cancel()
        # Without a grace period, this coroutine does not suspend.
        if channel is not None:
            with contextlib.suppress(RuntimeError):
                run(channel.close(None))

    def is_open(self) -> bool:
        return self._channel is not None

    def prepare_fork(self) -> None:
        if self._runtime.is_finished():
            self.close()

    def _open(self) -> Any:
        if self._channel is None:
            raise Failure.transient("the connection was closed")
        return self._channel


class _Stream:
    """Canceling a read would cancel the stream, so each read is a task that outlives its waiter."""

    def __init__(self, runtime: LoopRuntime, call: Any) -> None:
        self._runtime = runtime
        self._call = call
        self._received: bytes | Failure | None = None
        self._arrival: _Signal | None = None

    async def poll(self, timeout: float) -> bytes | None:
        if self._arrival is None:
            self._arrival = _Signal()
            self._runtime.spawn(self._read(self._arrival), "holdfast-stream")
        if not await self._arrival.wait(max(timeout, 0)):
            return None
        received, self._received, self._arrival = self._received, None, None
        if isinstance(received, Failure):
            raise received
        return received

    def close(self) -> None:
        self._runtime.submit(self._call.cancel)

    async def _read(self, arrival: _Signal) -> None:
        self._received = Failure.transient("the stream was closed")
        try:
            if isinstance(message := await self._call.read(), bytes):
                self._received = message
        except grpc.RpcError:
            self._received = await _failure(self._call)
        finally:
            arrival.set()


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


async def _failure(call: Any) -> Failure:
    """The call has finished, so this does not suspend."""
    status, text = await call.code(), await call.details()
    return Failure.from_status(status, text, await call.trailing_metadata())


def _prepare_fork() -> None:
    """`grpc.aio` has one thread while any of its objects exists, and a child would lack it."""
    if channels := list(_channels):
        for channel in channels:
            channel.prepare_fork()
        gc.collect()


def _enter_child() -> None:
    LoopRuntime.is_unusable |= any(channel.is_open() for channel in _channels)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_prepare_fork, after_in_child=_enter_child)
