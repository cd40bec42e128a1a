"""The objects that the synchronous client returns. Each runs the coroutines of a shared core."""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import threading
from collections.abc import Callable, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar

from . import _executors, _transact
from ._election import LeaderFeed, Queue
from ._feed import Reader
from ._follow import FollowFeed
from ._guard import Guard
from ._held import BaseLease, BasePermit, Fenced, Held
from ._runtime import Work, run
from ._tenure import Tenure
from ._types import Data, Entry, Event, EventGroup, FollowStatus, Leader, SemaphoreState
from ._watch import WatchFeed
from .errors import Error, LockHeld

P = ParamSpec("P")
T = TypeVar("T")
H = TypeVar("H", bound="_Held")
F = TypeVar("F", WatchFeed, FollowFeed, LeaderFeed)
R = TypeVar("R", bound="_Reader[Any]")


def blocking(method: Callable[Concatenate[Any, P], Work[T]]) -> Callable[Concatenate[Any, P], T]:
    """Makes an async method of an object's `_core` a blocking method of the object."""

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self._core, *args, **kwargs))

    # `unittest.mock` follows `__wrapped__`, and would take the method for an async one.
    del call.__wrapped__
    vars(call)["__signature__"] = inspect.signature(method)
    return call


class Transaction:
    """The reads and writes of one run of the function of `Client.transact`, for one thread.

    All reads show the same moment, and the writes of this run. Writes are sent after it returns.
    """

    def __init__(self, core: _transact.Transaction) -> None:
        self._core = core

    get = blocking(_transact.Transaction.get)
    get_many = blocking(_transact.Transaction.get_many)
    scan = blocking(_transact.Transaction.scan)
    increment = blocking(_transact.Transaction.increment)

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        initial_ttl: float | None = None,
        lease: BaseLease | int | None = None,
        keep_expiry: bool = False,
    ) -> None:
        """Sets `key`, with the options of `Client.put`.

        With `keep_expiry`, the commit raises `FailedPrecondition` if the key does not exist.
        """
        self._core.put(
            key, value, ttl=ttl, initial_ttl=initial_ttl, lease=lease, keep_expiry=keep_expiry
        )

    def delete(self, key: Data) -> None:
        """Deletes `key` if it exists."""
        self._core.delete(key)

    def delete_prefix(self, prefix: Data) -> None:
        """Deletes the keys with `prefix`, which must not be empty. Later puts replace them.

        It counts as one write. With more than 100,000 keys, the commit raises `Invalid`.
        """
        self._core.delete_prefix(prefix)


class _Lost(threading.Event):
    def __init__(self, tenure: Tenure) -> None:
        super().__init__()
        self._tenure = tenure

    def is_set(self) -> bool:
        return not self._tenure.keeper.remaining()

    def set(self) -> None:
        self._tenure.keeper.stop("the program has set `lost`")

    def wait(self, timeout: float | None = None) -> bool:
        return run(self._tenure.keeper.wait(math.inf if timeout is None else timeout))


class _Held(Held):
    def __init__(self, tenure: Tenure) -> None:
        self._tenure = tenure
        self._lost = _Lost(tenure)

    @property
    def lost(self) -> threading.Event:
        """Set once it may have expired or passed to another client, and after its release."""
        return self._lost

    def release(self, *, timeout: float | None = None) -> None:
        """Gives it up. Raises the error of `check` if it was lost before.

        The renewals stop even if this fails, so it then expires. Further calls do nothing.
        """
        run(self._tenure.keeper.release(timeout))

    def __enter__(self: H) -> H:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # An exception from the block is more important than one from releasing.
        with contextlib.suppress(*([Error] if kind else [])):
            self.release()


class _Fenced(_Held, Fenced):
    def __init__(self, tenure: Tenure, guard: Guard) -> None:
        super().__init__(tenure)
        self._guard = guard
        # A program can rely on mutual exclusion without ever looking at the grant.
        tenure.may_be_abandoned = False
        _executors.observe_current_job()


class Lease(_Held, BaseLease):
    """A lease that is renewed in the background, created by `Client.lease`."""

    def __init__(self, tenure: Tenure, lease_id: int) -> None:
        super().__init__(tenure)
        self._id = lease_id

    def revoke(self, *, timeout: float | None = None) -> None:
        """Deletes the lease and its keys, as `release` does."""
        self.release(timeout=timeout)


class Lock(_Fenced):
    """A held lock that is renewed in the background, created by `Client.lock`."""


class Leadership(_Fenced):
    """The leadership of an election, created by `Election.campaign`. `release` resigns."""


class Permit(_Fenced, BasePermit):
    """A held permit that is renewed in the background, created by `Semaphore.acquire`."""


class Election:
    """An election, created by `Client.election`. Candidates lead in the order of their arrival."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue

    def campaign(self, value: Data, *, wait: float | None = None) -> Leadership:
        """Waits to become the leader, whose `value` others can read. Use it in a `with` statement.

        Raises `LockHeld` if another candidate still leads after `wait` seconds. By default, the
        wait has no limit.
        """
        return Leadership(*run(self._queue.acquire(value, wait)))

    def leader(self, *, timeout: float | None = None) -> Leader | None:
        """Returns the current leader, or None if there is none."""
        return run(self._queue.leader(timeout))

    def observe(self) -> Observer:
        """Yields the current leader and then each change, with None for a vacancy."""
        return Observer(self._queue.observe())


class Semaphore:
    """A semaphore, created by `Client.semaphore`. It grants permits in the order of arrival."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue

    def acquire(self, *, wait: float | None = None, value: Data = b"") -> Permit:
        """Waits for a permit, as `Client.lock` does for a lock. Use it in a `with` statement.

        Raises `FailedPrecondition` if other clients use another number of permits.
        """
        return Permit(*run(self._queue.acquire(value, wait)))

    def try_acquire(self, *, value: Data = b"") -> Permit | None:
        """Returns a permit if one is free and no other client waits for it."""
        with contextlib.suppress(LockHeld):
            return self.acquire(wait=0, value=value)
        return None

    def inspect(self, *, timeout: float | None = None) -> SemaphoreState:
        """Returns the holders and the number of waiters."""
        return run(self._queue.inspect(timeout))


class _Reader(Reader[F]):
    def close(self) -> None:
        """Stops it. An iteration that is waiting in another thread finishes."""
        self._feed.close()

    def __iter__(self: R) -> R:
        return self

    def __enter__(self: R) -> R:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Watch(_Reader[WatchFeed]):
    """An iterator over changes, created by `Client.watch`. Any thread may close it.

    It reconnects for as long as it takes. An error, such as `Compacted`, stops it permanently.
    """

    @property
    def resume_token(self) -> bytes:
        """A token for `Client.watch` that continues this watch, even in another process.

        It never skips an event that has not been returned yet. Events that arrived together share
        a token, so those that were returned before the last of them would be repeated.
        """
        return self._feed.token

    def poll(self, timeout: float | None = None) -> Event | None:
        """Returns the next event, or None after `timeout`. Raises `Closed` after `close`."""
        return run(self._feed.poll(timeout))

    def poll_group(self, timeout: float | None = None) -> EventGroup | None:
        """Like `poll`, but returns all remaining events of the next revision."""
        return run(self._feed.poll_group(timeout))

    def groups(self) -> Iterator[EventGroup]:
        """Yields the events of one revision of one range at a time."""
        while (group := run(self._feed.next(self._feed.poll_group))) is not None:
            yield group

    def __next__(self) -> Event:
        if (event := run(self._feed.next(self._feed.poll))) is None:
            raise StopIteration
        return event


class Follow(_Reader[FollowFeed]):
    """An iterator over the states of a prefix, created by `Client.follow`.

    One thread reads it, and any thread may close it. After the first state, it reconnects for as
    long as it takes. It remains usable after an error.
    """

    @property
    def status(self) -> FollowStatus:
        """Whether the last state is outdated, as far as reading has shown. Any thread may ask."""
        return self._feed.status

    def poll(self, timeout: float | None = None) -> list[Entry] | None:
        """Returns the next state, or None if there is none within `timeout`; see `status` for why.

        A timeout below 0.25 s is extended to that for requests that this call starts. Those that
        take longer continue for the next call. Raises `Closed` after `close`.
        """
        return run(self._feed.poll(timeout))

    def __next__(self) -> list[Entry]:
        if (state := run(self._feed.next(self._feed.poll))) is None:
            raise StopIteration
        return state


class Observer(_Reader[LeaderFeed]):
    """An iterator over the leaders of an election, created by `Election.observe`.

    One thread reads it, and any thread may close it. It reconnects for as long as it takes.
    """

    def wait(self, timeout: float | None = None) -> bool:
        """Returns True once `next` would not block, or False after `timeout`."""
        return bool(run(self._feed.poll(timeout)))

    def __next__(self) -> Leader | None:
        if run(self._feed.next(self._feed.poll)) is None:
            raise StopIteration
        return self._feed.take()
