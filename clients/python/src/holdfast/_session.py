"""The numbering of writes, by which a range recognizes a retry.

Invariants:
* A number is used for one write only.
* The watermark is the lowest number that may still be sent. It passes a write that was abandoned,
  so that a range which has seen a later write rejects a delayed copy of it.
* A number is sent only while it exceeds the watermark by less than `WINDOW`.
"""

import os
import threading
from collections import OrderedDict
from dataclasses import dataclass

from . import _clock
from ._runtime import Runtime, Signal
from .v1 import common_pb2 as common
from .v1 import session_pb2 as pb

WINDOW = 1024
"""The number of results that a range stores for a session."""

_RECHECK_INTERVAL = 0.25


@dataclass(eq=False)
class Ticket:
    """Consecutive numbers, which are not sent after `deadline`."""

    count: int
    deadline: float
    first: int = 0
    in_doubt: bool = False
    """Whether one of the writes may have run, and is being retried."""


class Session:
    """One client ID in one keyspace, with one counter and one watermark for all ranges."""

    def __init__(self) -> None:
        self.id = os.urandom(16)
        self.anchor = 0
        """A range in which the session was open recently, or 0 before it is first opened."""
        self.ranges: set[int] = set()
        """The ranges in which it is known to have been open."""
        self._open_changes = 0
        self._opening = 0
        self._next = 1
        # Both are in the order of their numbers.
        self._tickets: OrderedDict[Ticket, None] = OrderedDict()
        self._waiting: OrderedDict[Ticket, Signal] = OrderedDict()
        self._mutex = threading.Lock()

    async def begin(self, ticket: Ticket, runtime: Runtime) -> bool:
        """Numbers `ticket`, and waits until it is in the window. False means that time is up.

        `finish` must follow, however this ends.
        """
        with self._mutex:
            # Numbering comes before waiting, so that single writes cannot starve a batch.
            ticket.first = self._next
            self._next += ticket.count
            self._tickets[ticket] = None
            if self._fits(ticket):
                return True
            admitted = self._waiting[ticket] = runtime.signal()
        while (left := ticket.deadline - _clock.now()) > 0:
            if await admitted.wait(min(left, _RECHECK_INTERVAL)):
                return True
            with self._mutex:
                self._admit()
        return False

    def finish(self, ticket: Ticket) -> None:
        with self._mutex:
            self._tickets.pop(ticket, None)
            self._waiting.pop(ticket, None)
            self._admit()

    def note_open(self, range_id: int) -> None:
        self.anchor = range_id
        self.ranges.add(range_id)

    def tag(self, ticket: Ticket) -> common.SessionTag:
        with self._mutex:
            watermark = min(self._watermark(), ticket.first)
        return common.SessionTag(client_id=self.id, seq=ticket.first, watermark=watermark)

    def begin_open(self) -> bool:
        """Records that an `Open` is about to be sent. Returns whether any write is in doubt."""
        with self._mutex:
            self._opening += 1
            return any(ticket.in_doubt for ticket in self._tickets)

    def finish_open(self) -> None:
        with self._mutex:
            self._opening -= 1
            self._open_changes += 1

    def open_mark(self) -> int:
        return self._open_changes

    def was_opened_since(self, mark: int) -> bool:
        with self._mutex:
            return self._opening > 0 or self._open_changes != mark

    def _fits(self, ticket: Ticket) -> bool:
        return ticket.first + ticket.count - self._watermark() <= WINDOW

    def _admit(self) -> None:
        while self._waiting and self._fits(next(iter(self._waiting))):
            self._waiting.popitem(last=False)[1].set()

    def _watermark(self) -> int:
        # The deadline also frees a ticket whose `finish` was cut off by a KeyboardInterrupt.
        now = _clock.now()
        while self._tickets:
            if (oldest := next(iter(self._tickets))).deadline >= now:
                return oldest.first
            del self._tickets[oldest]
        return self._next


class Sessions:
    """The session that new writes use in each keyspace."""

    def __init__(self) -> None:
        self._current: dict[str, Session] = {}
        self._mutex = threading.Lock()

    def current(self, keyspace: str) -> Session:
        with self._mutex:
            if keyspace not in self._current:
                self._current[keyspace] = Session()
            return self._current[keyspace]

    def retire(self, keyspace: str, session: Session) -> None:
        with self._mutex:
            if self._current.get(keyspace) is session:
                del self._current[keyspace]

    def close_requests(self) -> list[pb.SessionCloseRequest]:
        """Takes no lock, because a signal handler may close the client."""
        return [
            pb.SessionCloseRequest(keyspace=keyspace, range_id=range_id, client_id=session.id)
            for keyspace, session in self._current.copy().items()
            for range_id in session.ranges.copy()
        ]
