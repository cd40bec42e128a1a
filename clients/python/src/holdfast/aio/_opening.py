"""Results that can be awaited, or used directly in an `async with` statement."""

from collections.abc import AsyncIterator, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol, TypeVar

from .._runtime import Work

T = TypeVar("T", bound=AbstractAsyncContextManager[Any])
Item = TypeVar("Item", covariant=True)


class _Iterable(Protocol[Item]):
    async def __anext__(self) -> Item: ...

    async def __aenter__(self) -> Any: ...

    async def __aexit__(self, *_: Any) -> Any: ...


class Opening(Coroutine[Any, Any, T]):
    """A coroutine whose result is an async context manager. `asyncio.create_task` accepts it."""

    _opened: T

    def __init__(self, work: Work[T]) -> None:
        self._work = work

    def send(self, value: Any) -> Any:
        return self._work.send(value)

    def throw(self, *error: Any) -> Any:
        return self._work.throw(*error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Generator[Any, None, T]:
        return self._work.__await__()

    async def __aenter__(self) -> T:
        self._opened = await self._work
        await self._opened.__aenter__()
        return self._opened

    async def __aexit__(self, *exception: Any) -> None:
        await self._opened.__aexit__(*exception)


class OpeningFeed(Opening[T]):
    """An `Opening` that can also be used directly in an `async for` statement."""

    async def __aiter__(self: Work[_Iterable[Item]]) -> AsyncIterator[Item]:
        async with await self as items:
            async for item in items:
                yield item
