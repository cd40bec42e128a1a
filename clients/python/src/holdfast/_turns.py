"""The queues in which the optimistic writes of one client take turns for a contended key.

A caller has the *turn* from when the queue admits it until it returns. Turns only avoid conflicts,
and no guarantee depends on them. So a queue that has stalled admits its next caller although the
previous one has not returned. It admits only one, because all at once would conflict again.

Callers that only read the key do not conflict with each other. So if only such callers have the
turn, the queue *dissolves*: it admits all waiters, and later callers do not find it.

The *window* of a queue is the longest pause before a run. It grows with the conflicts that turns
cannot avoid, which are those with other clients.
"""

import threading
from collections import OrderedDict
from dataclasses import dataclass, field

from . import _clock
from ._runtime import Signal

Name = tuple[str, bytes]
"""A keyspace, and a key or prefix."""

_QUEUES_MAX = 1024
_WINDOW_MIN = 0.001
_WINDOW_MAX = 4.0
_IDLE_MAX = 2.0
_READ_ONLY_TURNS_MAX = 4


@dataclass(eq=False)
class TurnQueue:
    name: Name
    advanced_at: float
    """The last time at which a caller got the turn or returned it."""
    window: float = 0.0
    holder: Signal | None = None
    """The caller that was admitted last, until it returns."""
    waiters: OrderedDict[Signal, None] = field(default_factory=OrderedDict)
    has_writers: bool = False
    """Whether a run that has read and written the key has had a conflict."""
    read_only_turns: int = 0
    """The number of successes since the last one that wrote the key."""

    @property
    def is_dissolved(self) -> bool:
        return self.read_only_turns >= _READ_ONLY_TURNS_MAX

    @property
    def rank(self) -> tuple[bool, bytes]:
        """Callers prefer the lowest. Unrelated callers may share a key that they only read."""
        return not self.has_writers, self.name[1]

    def widen(self, run_duration: float) -> None:
        self.window = min(_WINDOW_MAX, max(2 * self.window, run_duration))

    def narrow(self) -> None:
        self.window /= 2

    def is_obsolete(self, now: float) -> bool:
        is_calm = self.window < _WINDOW_MIN or now - self.advanced_at >= _IDLE_MAX
        return self.holder is None and is_calm


class Turns:
    """The queues of one process and event loop. A caller is the signal that admits it."""

    def __init__(self) -> None:
        self._queues: dict[Name, TurnQueue] = {}
        # Threads share the queues, and a signal handler may reenter.
        self._mutex = threading.RLock()

    def find(self, name: Name) -> TurnQueue | None:
        queue = self._queues.get(name)
        return None if queue is None or queue.is_obsolete(_clock.now()) else queue

    def join(self, name: Name, caller: Signal, *, is_writer: bool) -> TurnQueue:
        """Adds `caller` to the queue of `name`. `leave` must follow."""
        with self._mutex:
            queue = self.find(name) or self._create(name)
            queue.has_writers |= is_writer
            queue.waiters[caller] = None
            if queue.holder is None:
                _advance(queue)
            return queue

    def advance_if_stalled(self, queue: TurnQueue, patience: float) -> None:
        with self._mutex:
            if queue.waiters and _clock.now() - queue.advanced_at >= patience:
                _advance(queue)

    def record_success(self, queue: TurnQueue, *, has_written: bool) -> None:
        """Counts a success of a caller with the turn, and dissolves the queue at the limit."""
        with self._mutex:
            if not queue.is_dissolved:
                queue.read_only_turns = 0 if has_written else queue.read_only_turns + 1
            if queue.is_dissolved:
                self._drop(queue)
                while queue.waiters:
                    _advance(queue)

    def leave(self, queue: TurnQueue, caller: Signal) -> None:
        with self._mutex:
            queue.waiters.pop(caller, None)
            if queue.holder is caller:
                _advance(queue)
            self._drop_if_obsolete(queue)

    def _create(self, name: Name) -> TurnQueue:
        queue = TurnQueue(name, _clock.now())
        for other in list(self._queues.values()):
            self._drop_if_obsolete(other)
        if len(self._queues) >= _QUEUES_MAX:
            # The callers of an evicted queue still take turns among themselves.
            oldest = min(self._queues.values(), key=lambda one: (bool(one.holder), one.advanced_at))
            del self._queues[oldest.name]
        self._queues[name] = queue
        return queue

    def _drop_if_obsolete(self, queue: TurnQueue) -> None:
        if queue.is_obsolete(_clock.now()):
            self._drop(queue)

    def _drop(self, queue: TurnQueue) -> None:
        if self._queues.get(queue.name) is queue:
            del self._queues[queue.name]


def _advance(queue: TurnQueue) -> None:
    queue.advanced_at = _clock.now()
    queue.holder = queue.waiters.popitem(last=False)[0] if queue.waiters else None
    if queue.holder is not None:
        queue.holder.set()
