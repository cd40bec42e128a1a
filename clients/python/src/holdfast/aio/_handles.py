"""The objects that the asyncio client returns. Each awaits the coroutines of a shared core."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator
from typing import Any, Literal, TypeVar

from .._election import LeaderFeed, Queue
from .._feed import Reader
from .._follow import FollowFeed
from .._guard import Guard
from .._held import BaseLease, BasePermit, Fenced, Held
from .._tenure import Tenure
from .._types import Data, Entry, Event, EventGroup, FollowStatus, Leader, SemaphoreState
from .._watch import WatchFeed
from ..errors import Error, LockHeld
from ._opening import Opening, OpeningFeed

H = TypeVar("H", bound="_Held")
F = TypeVar("F", WatchFeed, FollowFeed, LeaderFeed)
R = TypeVar("R", bound="_Reader[Any]")


class _Lost(asyncio.Event):
    def __init__(self, tenure: Tenure) -> None:
        super().__init__()
        self._tenure = tenure

    def is_set(self) -> bool:
        return not self._tenure.keeper.remaining()

    def set(self) -> None:
        self._tenure.keeper.stop("the program has set `lost`")

    async def wait(self) -> Literal[True]:
        await self._tenure.keeper.wait(math.inf)
        return True


class _Held(Held):
    def __init__(self, tenure: Tenure) -> None:
        self._tenure = tenure
        self._lost = _Lost(tenure)

    @property
    def lost(self) -> asyncio.Event:
        """Set once it may have expired or passed to another client, and after its release."""
        return self._lost

    async def release(self, *, timeout: float | None = None) -> None:
        """Gives it up, even if canceled. Raises the error of `check` if it was lost before.

        The renewals stop even if this fails, so it then expires. Further calls do nothing.
        """
        await self._tenure.keeper.release(timeout)

    async def __aenter__(self: H) -> H:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # An exception from the block is more important than one from releasing.
        with contextlib.suppress(*([Error] if kind else [])):
            await self.release()


class _Fenced(_Held, Fenced):
    def __init__(self, tenure: Tenure, guard: Guard) -> None:
        super().__init__(tenure)
        self._guard = guard


class Lease(_Held, BaseLease):
    """A lease that a task renews, created by `Client.lease`."""

    def __init__(self, tenure: Tenure, lease_id: int) -> None:
        super().__init__(tenure)
        self._id = lease_id

    async def revoke(self, *, timeout: float | None = None) -> None:
        """Deletes the lease and its keys, as `release` does."""
        await self.release(timeout=timeout)


class Lock(_Fenced):
    """A held lock that a task renews, created by `Client.lock`."""


class Leadership(_Fenced):
    """The leadership of an election, created by `Election.campaign`. `release` resigns."""


class Permit(_Fenced, BasePermit):
    """A held permit that a task renews, created by `Semaphore.acquire`."""


class Election:
    """An election, created by `Client.election`. Candidates lead in the order of their arrival."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue

    def campaign(self, value: Data, *, wait: float | None = None) -> Opening[Leadership]:
        """Waits to become the leader; see `holdfast.Election.campaign`."""

        async def acquire() -> Leadership:
            return Leadership(*await self._queue.acquire(value, wait))

        return Opening(acquire())

    async def leader(self, *, timeout: float | None = None) -> Leader | None:
        """Returns the current leader, or None if there is none."""
        return await self._queue.leader(timeout)

    def observe(self) -> OpeningFeed[Observer]:
        """Yields the current leader and then each change, with None for a vacancy."""

        async def start() -> Observer:
            return Observer(self._queue.observe())

        return OpeningFeed(start())


class Semaphore:
    """A semaphore, created by `Client.semaphore`. It grants permits in the order of arrival."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue

    def acquire(self, *, wait: float | None = None, value: Data = b"") -> Opening[Permit]:
        """Waits for a permit; see `holdfast.Semaphore.acquire`."""

        async def acquire() -> Permit:
            return Permit(*await self._queue.acquire(value, wait))

        return Opening(acquire())

    async def try_acquire(self, *, value: Data = b"") -> Permit | None:
        """Returns a permit if one is free and no other client waits for it."""
        with contextlib.suppress(LockHeld):
            return await self.acquire(wait=0, value=value)
        return None

    async def inspect(self, *, timeout: float | None = None) -> SemaphoreState:
        """Returns the holders and the number of waiters."""
        return await self._queue.inspect(timeout)


class _Reader(Reader[F]):
    async def close(self) -> None:
        """Stops it. An iteration that is waiting in another task finishes."""
        self._feed.close()

    def __aiter__(self: R) -> R:
        return self

    async def __aenter__(self: R) -> R:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Watch(_Reader[WatchFeed]):
    """The async form of `holdfast.Watch`. Canceling a wait for an event loses none."""

    @property
    def resume_token(self) -> bytes:
        """A token that continues this watch; see `holdfast.Watch.resume_token`."""
        return self._feed.token

    async def poll(self, timeout: float | None = None) -> Event | None:
        """Returns the next event, or None after `timeout`. Raises `Closed` after `close`."""
        return await self._feed.poll(timeout)

    async def poll_group(self, timeout: float | None = None) -> EventGroup | None:
        """Like `poll`, but returns all remaining events of the next revision."""
        return await self._feed.poll_group(timeout)

    def groups(self) -> AsyncIterator[EventGroup]:
        """Yields the events of one revision of one range at a time."""
        return _Groups(self)

    async def __anext__(self) -> Event:
        if (event := await self._feed.next(self._feed.poll)) is None:
            raise StopAsyncIteration
        return event


class _Groups(AsyncIterator[EventGroup]):
    """Unlike an async generator, it survives the cancellation of a wait."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch

    async def __anext__(self) -> EventGroup:
        feed = self._watch._feed
        if (group := await feed.next(feed.poll_group)) is None:
            raise StopAsyncIteration
        return group


class Follow(_Reader[FollowFeed]):
    """The async form of `holdfast.Follow`, for one task. Canceling a wait loses no change."""

    @property
    def status(self) -> FollowStatus:
        """Whether the last state is outdated, as far as reading has shown. Any task may ask."""
        return self._feed.status

    async def poll(self, timeout: float | None = None) -> list[Entry] | None:
        """Returns the next state, or None after `timeout`; see `holdfast.Follow.poll`."""
        return await self._feed.poll(timeout)

    async def __anext__(self) -> list[Entry]:
        if (state := await self._feed.next(self._feed.poll)) is None:
            raise StopAsyncIteration
        return state


class Observer(_Reader[LeaderFeed]):
    """The async form of `holdfast.Observer`, for one task. Canceling a wait loses no change."""

    async def wait(self, timeout: float | None = None) -> bool:
        """Returns True once `anext` would not wait, or False after `timeout`."""
        return bool(await self._feed.poll(timeout))

    async def __anext__(self) -> Leader | None:
        if await self._feed.next(self._feed.poll) is None:
            raise StopAsyncIteration
        return self._feed.take()
