"""Runs writes exactly once, however often they are sent.

A write is *in doubt* after an attempt that may have run. From then on it keeps its client ID and
number, and if its session is gone, its outcome is unknown. Other writes move to a new session.

The SDK only guesses the range of a key, so it opens the session when a range reports that it is
not open. But a range of a re-created keyspace reports the same, and a write in doubt must not run
there again. Range IDs are never reused, so the two cases differ in whether the keyspace still has
the *anchor*, a range that it had before the first attempt.

When a range splits, both halves have its sessions, and one watermark holds for all ranges. But for
a while the new half reports a session that it lacks as `NOT_HERE`, and refuses to open one that it
has inherited. So a session counts as gone only if a write fails again after `Open` was refused.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Generic, TypeVar

from . import _limits as limits
from ._attempts import Attempts
from ._connection import Connection
from ._context import Context
from ._failure import Failure
from ._routes import Place
from ._session import Ticket
from .errors import Deadline, Error, Unavailable
from .v1 import common_pb2 as common
from .v1 import kv_pb2 as kv
from .v1 import session_pb2 as pb

T = TypeVar("T")
R = TypeVar(
    "R",
    kv.PutResponse,
    kv.DeleteResponse,
    kv.IncrementResponse,
    kv.TxnResponse,
    pb.LeaseGrantResponse,
    pb.LeaseRevokeResponse,
)
Request = (
    kv.PutRequest
    | kv.DeleteRequest
    | kv.IncrementRequest
    | kv.TxnRequest
    | pb.LeaseGrantRequest
    | pb.LeaseRevokeRequest
)
Send = Callable[[Connection, common.SessionTag, dict[int, int]], Awaitable[Sequence[T | Failure]]]
"""Sends the writes with the given indexes and numbers, and returns an outcome for each."""

_SESSIONS_MAX = 3
_OPENS_IN_TURN_MAX = 16
# If all of those were in different ranges, this many more follow before the next attempt.
_OPENS_IN_PARALLEL_MAX = 128
# The errors of a range that may not know the session.
_NO_SESSION = (common.ERROR_CODE_SESSION_EXPIRED, common.ERROR_CODE_NOT_HERE)
# A range stores these errors as the result of a write, so they hold for all of its attempts.
_STORED_ERRORS = (
    common.ERROR_CODE_NOT_A_NUMBER,
    common.ERROR_CODE_LEASE_NOT_FOUND,
    common.ERROR_CODE_DUPLICATE_KEY,
    common.ERROR_CODE_COMPACTED,
    common.ERROR_CODE_LOCK_NOT_HELD,
)


async def write(
    context: Context,
    method: str,
    request: Request,
    response: type[R],
    place: Place,
    timeout: float | None,
    *,
    is_guarded: bool = False,
) -> R:
    """Runs a request that is a single write. The `place` of a guarded one is that of its guard."""
    attempts = context.attempts(timeout, request.ByteSize() + limits.SESSION_TAG_BYTES, place)

    async def send(
        node: Connection, tag: common.SessionTag, _: dict[int, int]
    ) -> list[R | Failure]:
        request.session.CopyFrom(tag)
        return [await node.call(method, request, response, attempts.limit())]

    [outcome] = await write_all(context, attempts, [place], send)
    if isinstance(outcome, Error):
        raise outcome
    session = context.sessions.current(context.keyspace)
    if session.id == request.session.client_id and outcome.header.range_id and not is_guarded:
        # The session cannot be about to expire in a range that has just served it.
        session.note_open(outcome.header.range_id)
    return outcome


async def write_all(
    context: Context, attempts: Attempts, places: Sequence[Place], send: Send[T]
) -> list[T | Error]:
    """Returns an outcome for each write. Raises an error that the request got as a whole."""
    writes = [_Write[T](index, place) for index, place in enumerate(places)]
    try:
        for _ in range(_SESSIONS_MAX):
            if not (pending := [write for write in writes if write.outcome is None]):
                break
            await _Run(context, attempts, pending, send).run()
        failure = Failure(Unavailable(f"{_SESSIONS_MAX} sessions in a row have expired"))
    except Failure as final:
        failure = final
    if all(w.outcome is None and w.in_doubt == writes[0].in_doubt for w in writes):
        raise _report(failure, writes[0].in_doubt)
    return [_report(failure, w.in_doubt) if w.outcome is None else w.outcome for w in writes]


def _report(failure: Failure, in_doubt: bool) -> Error:
    return failure.report(in_doubt=in_doubt and failure.code not in _STORED_ERRORS)


@dataclass
class _Write(Generic[T]):
    index: int
    place: Place
    seq: int = 0
    in_doubt: bool = False
    needs_open: bool = False
    was_opened: bool = False
    was_refused: bool = False
    """Whether its range has refused `Open`, because the session has ended or is inherited."""
    last_code: int = common.ERROR_CODE_UNSPECIFIED
    outcome: T | Error | None = None


class _SessionGone(Error):
    """The session has expired, or its keyspace was dropped."""


class _Run(Generic[T]):
    """The attempts of some writes in one session."""

    def __init__(
        self, context: Context, attempts: Attempts, writes: list[_Write[T]], send: Send[T]
    ) -> None:
        self._context = context
        self._attempts = attempts
        self._pending = writes
        self._send = send
        self._session = context.sessions.current(context.keyspace)
        self._ticket = Ticket(len(writes), attempts.deadline)
        self._anchor = 0
        self._open_mark = 0

    async def run(self) -> None:
        """Gives each write an outcome, except those that must move to a new session."""
        try:
            if not await self._session.begin(self._ticket, self._context.runtime):
                raise Failure(Deadline("this client has too many writes in flight"))
            for offset, write in enumerate(self._pending):
                write.seq = self._ticket.first + offset
                write.was_opened = write.was_refused = False
                write.needs_open = offset == 0 and not self._session.anchor
            while self._pending:
                await self._attempts.run(self._attempt)
        except _SessionGone:
            self._context.sessions.retire(self._context.keyspace, self._session)
            gone = Failure(Unavailable("its session has expired, or the keyspace was dropped"))
            for write in self._pending:
                if write.in_doubt:
                    write.outcome = gone.report(in_doubt=True)
        finally:
            self._session.finish(self._ticket)

    async def _attempt(self, node: Connection) -> None:
        await self._open_ranges(node)
        if not self._ticket.in_doubt:
            self._open_mark = self._session.open_mark()
            self._anchor = self._session.anchor
        elif self._session.was_opened_since(self._open_mark):
            await self._check_anchor(node, self._anchor)
        numbers = {write.index: write.seq for write in self._pending}
        try:
            outcomes = await self._send(node, self._session.tag(self._ticket), numbers)
        except Failure as failure:
            if failure.code not in _NO_SESSION:
                for write in self._pending:
                    write.in_doubt |= failure.may_have_run
                self._ticket.in_doubt |= failure.may_have_run
                raise
            outcomes = [failure] * len(numbers)
        failures = [self._record(*pair) for pair in zip(self._pending, outcomes, strict=True)]
        self._pending = [write for write in self._pending if write.outcome is None]
        self._ticket.in_doubt = any(write.in_doubt for write in self._pending)
        codes = {write.last_code for write in self._pending if write.was_refused}
        if common.ERROR_CODE_SESSION_EXPIRED in codes:
            raise _SessionGone
        if common.ERROR_CODE_NOT_HERE in codes and not self._ticket.in_doubt:
            # It has probably ended, and a new session is faster than waiting to find out.
            raise _SessionGone
        if transient := next(filter(None, failures), None):
            raise transient

    def _record(self, write: _Write[T], outcome: T | Failure) -> Failure | None:
        """Returns a failure if the write should be retried on the next endpoint."""
        if not isinstance(outcome, Failure):
            write.outcome = outcome
            return None
        write.in_doubt |= outcome.may_have_run
        write.last_code = outcome.code
        write.needs_open = outcome.code in _NO_SESSION
        if outcome.code == common.ERROR_CODE_SESSION_EXPIRED:
            return Failure.transient(str(outcome.error)) if write.was_opened else None
        if outcome.is_transient:
            return outcome
        write.outcome = _report(outcome, write.in_doubt)
        return None

    async def _open_ranges(self, node: Connection) -> None:
        """Opens the session for some of the writes that need it. Most share their range."""
        waiting = [write for write in self._pending if write.needs_open]
        opened = set()
        for write in waiting[:_OPENS_IN_TURN_MAX]:
            range_id = await self._open(node, write)
            if range_id is None or range_id in opened:
                break
            opened.add(range_id)
        else:
            more = waiting[_OPENS_IN_TURN_MAX:][:_OPENS_IN_PARALLEL_MAX]
            await self._context.runtime.gather([partial(self._open, node, one) for one in more])
        for write in self._pending:
            write.needs_open = False

    async def _open(self, node: Connection, write: _Write[T]) -> int | None:
        """Opens the session for `write`. Returns its range, or `None` if that has refused."""
        request = pb.SessionOpenRequest(keyspace=self._context.keyspace, client_id=self._session.id)
        if isinstance(write.place, bytes):
            request.key = write.place
        else:
            request.lease_id = write.place
        any_in_doubt = self._session.begin_open()
        try:
            if any_in_doubt:
                # A retry may be on its way, and must not find its session in a new keyspace.
                await self._check_anchor(node, self._session.anchor)
            response = await node.call(
                "Session/Open", request, pb.SessionOpenResponse, self._attempts.limit()
            )
        except Failure as failure:
            if failure.code != common.ERROR_CODE_SESSION_EXPIRED:
                raise
            if not self._session.anchor:
                # No write is sent without an anchor, so none is in doubt.
                raise _SessionGone from None
            write.was_refused = True
            return None
        finally:
            self._session.finish_open()
        write.was_opened = True
        self._session.note_open(response.header.range_id)
        return response.header.range_id

    async def _check_anchor(self, node: Connection, anchor: int) -> None:
        request = pb.SessionKeepAliveRequest(
            keyspace=self._context.keyspace, range_id=anchor, client_id=self._session.id
        )
        try:
            limit = self._attempts.limit()
            await node.call("Session/KeepAlive", request, pb.SessionKeepAliveResponse, limit)
        except Failure as failure:
            gone = (common.ERROR_CODE_UNKNOWN_KEYSPACE, common.ERROR_CODE_SESSION_EXPIRED)
            if failure.code in gone:
                raise _SessionGone from None
            raise
