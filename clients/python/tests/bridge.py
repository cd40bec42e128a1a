"""Gives `holdfast.aio` the interface of the synchronous client, so that one test serves both."""

import asyncio
import contextlib
import inspect
import threading

import holdfast.aio

FLAVORS = ["sync", "aio"]


class Proxy:
    """Calls the methods of an object on the thread of its event loop, and waits for them."""

    def __init__(self, target, loop):
        self._target, self._loop = target, loop

    def __getattr__(self, name):
        value = getattr(self._target, name)
        if not callable(value):
            return self._wrap(value)
        return lambda *args, **kwargs: self._call(value, *args, **kwargs)

    def __enter__(self):
        return self._call(self._target.__aenter__)

    def __exit__(self, *exception):
        return self._call(self._target.__aexit__, *exception)

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return self._call(self._target.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None

    def _call(self, method, *args, **kwargs):
        async def call():
            value = method(
                *map(self._unwrap, args), **{k: self._unwrap(v) for k, v in kwargs.items()}
            )
            return self._wrap(await value if inspect.isawaitable(value) else value)

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()

    def _wrap(self, value):
        if isinstance(value, tuple):
            return tuple(map(self._wrap, value))
        if isinstance(value, asyncio.Event):
            return Lost(value, self._loop)
        is_handle = type(value).__module__.startswith(("holdfast.aio", "holdfast._transact"))
        return Proxy(value, self._loop) if is_handle or inspect.isasyncgen(value) else value

    def _unwrap(self, value):
        if inspect.isfunction(value):
            return lambda argument: asyncio.to_thread(value, self._wrap(argument))
        return value._target if isinstance(value, Proxy) else value


class Lost(Proxy):
    def wait(self, timeout=None):
        async def wait():
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._target.wait(), timeout)

        asyncio.run_coroutine_threadsafe(wait(), self._loop).result()
        return self.is_set()


@contextlib.contextmanager
def connect(flavor, *args, **options):
    if flavor == "sync":
        with holdfast.connect(*args, **options) as db:
            yield db
        return
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        with Proxy(holdfast.aio.connect(*args, **options), loop) as db:
            yield db
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()
