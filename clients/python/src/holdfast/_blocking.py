"""The runtime of the synchronous client: blocking calls, and threads for background work."""

import asyncio
import contextlib
import functools
import inspect
import math
import os
import queue
import sys
import threading
import warnings
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import TracebackType
from typing import Any, TypeVar, cast

import grpc

from . import _clock
from ._failure import Failure, is_interruption
from ._runtime import PARALLEL_MAX, Metadata, Options, Work, run
from .errors import Invalid

T = TypeVar("T")

_CLEAN_UP_WAIT = 1.0
# Enough for closing the sessions.
_SHUT_DOWN_WAIT = 1.25
_CANCEL_TIMEOUT = 1.0
_REENTRANT_LOCK = type(threading.RLock())
_STATES = {state.value[0]: state for state in grpc.ChannelConnectivity}

# If a request is in flight during a fork, gRPC can crash in the child. The application cannot know
# of these requests, so they are canceled first.
_in_background: dict[Any, threading.Event] = {}


class BlockingRuntime:
    """Implements `Runtime`. None of its coroutines suspends."""

    def __init__(self) -> None:
        self._cleaners: set[threading.Thread] = set()

    def signal(self) -> "_Signal":
        return _Signal()

    def mutex(self) -> "_Mutex":
        return _Mutex()

    def dial(
        self, target: str, credentials: grpc.ChannelCredentials | None, options: Options
    ) -> "_Channel":
        return _Channel(open_channel(target, credentials, options))

    def spawn(self, work: Work[None], name: str) -> None:
        _start(threading.Thread(target=run, args=(work,), name=name, daemon=True))

    async def gather(self, works: Sequence[Callable[[], Work[object]]]) -> None:
        started = []
        if len(works) > 1:
            # No thread starts while the interpreter exits.
            with contextlib.suppress(RuntimeError), ThreadPoolExecutor(PARALLEL_MAX) as pool:
                started += [pool.submit(lambda work: run(work()), work) for work in works]
        for future in started:
            future.result()
        for work in works[len(started) :]:
            await work()

    async def shield(
        self, work: Work[T], undo: Callable[[T | None], Work[None]] | None = None
    ) -> T:
        try:
            return await work
        except BaseException as error:
            if undo is not None and is_interruption(error):
                await self.clean_up(undo(None))
            raise

    async def clean_up(self, work: Work[None]) -> None:
        def clean() -> None:
            try:
                run(work)
            finally:
                self._cleaners.discard(thread)

        thread = threading.Thread(target=clean, name="holdfast-release", daemon=True)
        self._cleaners.add(thread)
        try:
            _start(thread)
        except RuntimeError:
            # No thread starts while the interpreter exits.
            clean()
        else:
            thread.join(_CLEAN_UP_WAIT)

    async def settle(self) -> None:
        deadline = _clock.now() + _CLEAN_UP_WAIT
        for thread in self._cleaners.copy():
            if thread.is_alive() and thread is not threading.current_thread():
                thread.join(max(deadline - _clock.now(), 0))

    async def shut_down(self, work: Work[None]) -> None:
        # A signal handler or a finalizer may have interrupted this thread while it holds a lock
        # that `work` needs. Then `work` finishes after this returns.
        thread = threading.Thread(target=run, args=(work,), name="holdfast-close", daemon=True)
        wait = _SHUT_DOWN_WAIT + (_CLEAN_UP_WAIT if self._cleaners else 0)
        try:
            _start(thread)
        except RuntimeError:
            if sys.is_finalizing():
                # gRPC would wait for threads that have been stopped.
                work.close()
            else:
                await work
        else:
            thread.join(wait)

    def check_caller(self) -> None:
        """Any thread may."""

    async def resolve(self, result: T | Awaitable[T]) -> T:
        if inspect.iscoroutine(result):
            result.close()
            raise Invalid("the function must not be async; use holdfast.aio. Nothing was written")
        return cast(T, result)

    def announce_wait(self, subject: str) -> None:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return
        text = (
            f"waiting for {subject} blocks the event loop of this thread, and deadlocks if one of "
            "its tasks is the holder; use holdfast.aio"
        )
        warnings.warn(text, RuntimeWarning, stacklevel=_level_of_caller())

    def is_finished(self) -> bool:
        return False

    def submit(self, function: Callable[[], None]) -> None:
        function()


def open_channel(
    target: str, credentials: grpc.ChannelCredentials | None, options: Options
) -> grpc.Channel:
    if _has_gevent():
        _adapt_to_gevent()
    if credentials is None:
        return grpc.insecure_channel(target, options)
    return grpc.secure_channel(target, credentials, options)


class _Signal:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, timeout: float) -> bool:
        return self._event.wait(timeout)


class _Mutex:
    def __init__(self) -> None:
        self._lock = threading.Lock()

    async def acquire(self, timeout: float) -> bool:
        return self._lock.acquire(timeout=-1 if math.isinf(timeout) else timeout)

    def release(self) -> None:
        self._lock.release()


class _Channel:
    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel
        self._stub = functools.cache(channel.unary_unary)
        self._has_gevent = _has_gevent()

    def state(self) -> grpc.ChannelConnectivity | None:
        # The public way to ask costs a polling thread for each channel, and lags. Should this one
        # disappear, requests go to the endpoints, which is the safe mistake.
        try:
            with _Unlocking():
                return _STATES[self._channel._channel.check_connectivity_state(False)]  # type: ignore[attr-defined]
        except (AttributeError, ValueError):
            return None

    async def call(
        self, path: str, request: bytes, timeout: float | None, metadata: Metadata
    ) -> bytes:
        try:
            stub: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self._stub(path)
            if not self._has_gevent:
                with _Unlocking():
                    return stub(request, timeout=timeout, metadata=metadata)
            # A plain call occupies one of gevent's ten threads, so waiters would starve renewals.
            future = stub.future(request, timeout=timeout, metadata=metadata)
            try:
                return future.result()
            finally:
                future.cancel()
        except grpc.RpcError as error:
            raise _failure(error) from None
        except ValueError:
            # This is how gRPC refuses to start a request on a closed channel.
            raise Failure.transient("the connection was closed") from None

    def send(
        self,
        path: str,
        request: bytes,
        timeout: float,
        metadata: Metadata,
        conclude: Callable[[bytes | Failure], None],
    ) -> None:
        def finish(done: Any) -> None:
            if finished := _in_background.get(done):
                try:
                    conclude(done.result() if done.code() == grpc.StatusCode.OK else _failure(done))
                finally:
                    del _in_background[done]
                    finished.set()

        # gRPC awaits the response in a thread, and none starts while the interpreter exits.
        with contextlib.suppress(RuntimeError, ValueError), _Unlocking():
            future = self._stub(path).future(request, timeout=timeout, metadata=metadata)
            _in_background[future] = threading.Event()
            future.add_done_callback(finish)

    def stream(
        self, path: str, request: bytes, metadata: Metadata, on_end: Callable[[], None]
    ) -> "_Stream":
        try:
            stub: grpc.UnaryStreamMultiCallable[bytes, bytes] = self._channel.unary_stream(path)
            with _Unlocking():
                call = stub(request, metadata=metadata)
            return _Stream(call, on_end)
        except ValueError:
            raise Failure.transient("the connection was closed") from None

    def close(self) -> None:
        self._channel.close()


class _Stream:
    """gRPC's iterators block without a limit, so a thread reads one message ahead."""

    def __init__(self, call: Any, on_end: Callable[[], None]) -> None:
        self._pid = os.getpid()
        self._is_closed = False
        self._wanted: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._received: queue.SimpleQueue[bytes | Failure] = queue.SimpleQueue()
        self._call = call
        self._on_end = on_end
        try:
            _start(threading.Thread(target=self._read, name="holdfast-stream", daemon=True))
        except BaseException:
            self.close()
            raise

    async def poll(self, timeout: float) -> bytes | None:
        try:
            received = self._received.get(timeout=max(timeout, 0))
        except queue.Empty:
            return None
        self._wanted.put(None)
        if isinstance(received, Failure):
            raise received
        return received

    def close(self) -> None:
        if os.getpid() == self._pid and not self._is_closed:
            self._is_closed = True
            self._wanted.put(None)
            with _Unlocking():
                self._call.cancel()

    def _read(self) -> None:
        end = Failure.transient("the stream was closed")
        try:
            for message in self._call:
                self._received.put(message)
                self._wanted.get()
                if self._is_closed:
                    break
        except grpc.RpcError as error:
            end = _failure(error)
        finally:
            self._received.put(end)
            self.close()
            self._on_end()


class _Unlocking:
    """Releases a lock of gRPC that the exception of a signal handler has left locked.

    gRPC locks with conditions and generators, whose `__enter__` and `__exit__` are Python code. A
    signal that arrives during its native code is handled right there. This thread could continue,
    because the locks are reentrant, but every other one would wait forever, and so would renewals.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, _: object, __: object, traceback: TracebackType | None) -> None:
        while traceback is not None:
            frame, traceback = traceback.tb_frame, traceback.tb_next
            if frame.f_code.co_name in ("__enter__", "__exit__"):
                manager = frame.f_locals.get("self")
                if inspect.isgenerator(generator := getattr(manager, "gen", None)):
                    generator.close()
                # It refuses unless this thread is its owner.
                if isinstance(lock := getattr(manager, "_lock", None), _REENTRANT_LOCK):
                    with contextlib.suppress(RuntimeError):
                        lock.release()


def _start(thread: threading.Thread) -> None:
    """Raises `RuntimeError` if the interpreter exits, where Python before 3.12 would hang."""
    if sys.is_finalizing():
        raise RuntimeError("cannot start a thread while the interpreter exits")
    thread.start()


def _failure(rpc: Any) -> Failure:
    return Failure.from_status(rpc.code(), rpc.details(), rpc.trailing_metadata())


def _has_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


@functools.cache
def _adapt_to_gevent() -> None:
    """Without this, a request would block all greenlets, including those that renew locks."""
    from grpc.experimental import gevent  # type: ignore[import-untyped, unused-ignore]

    gevent.init_gevent()


def _level_of_caller() -> int:
    """Returns the `stacklevel` of the innermost frame outside the SDK."""
    level, frame = 1, sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__package__") == __package__:
        level, frame = level + 1, frame.f_back
    return level


def _cancel_background() -> None:
    for future, finished in _in_background.copy().items():
        future.cancel()
        finished.wait(_CANCEL_TIMEOUT)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_cancel_background, after_in_child=_in_background.clear)
