"""A fair queue for a number of slots, which elections and semaphores share with all other SDKs.

    KIND/{NAME}/places/LEASE   the number of slots   one for each party
    KIND/{NAME}/slots/NUMBER   the party's value     one for each party that holds a slot

Both keys of a party are attached to its lease, so they disappear together. Parties arrive in the
order of their places' create revisions. One with fewer places before it than there are slots takes
a free slot in a transaction, whose revision is its fencing token.
"""

import contextlib
import random
import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from . import _clock, _lease, _reads, _watch, _writes
from . import _decode as decode
from . import _limits as limits
from ._connection import Connection
from ._context import Context
from ._failure import Failure
from ._guard import Guard
from ._lease import LeaseGrant
from ._operations import Compare, Put
from ._routes import tag
from ._tenure import Keeper, Tenure
from ._types import Data, Entry, Holder, SemaphoreState
from .errors import (
    Compacted,
    Deadline,
    Error,
    FailedPrecondition,
    FutureRevision,
    Invalid,
    LeaseLost,
    LeaseNotFound,
    LockHeld,
    LockLost,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    Unavailable,
    WrongCluster,
)
from .v1 import kv_pb2 as kv

SLOTS_MAX = 1000
TEMPORARY = (Unavailable, Overloaded, OutcomeUnknown, Compacted, FutureRevision)
"""The errors after which a queue is read again."""

_PARTIES_MAX = 2000
# Beyond the limit, parties have a place until they have seen that the queue is full.
_PLACES_READ_MAX = 2 * _PARTIES_MAX
_NAME_BYTES_MAX = 200
_FULL_RETRY_AFTER = 2.0
_PAUSE_MIN = 0.005
_PAUSE_MAX = 0.5
# The longest time without events before the queue is read again, unless the TTL is longer.
_QUIET_MAX = 600.0
_LEASE_CHECK_INTERVAL = 1.0
# The time for a request near the end of a wait.
_REQUEST_MIN = 0.5
_PLACE = re.compile(rb"places/([0-9a-fA-F]{1,16})")
_SLOT = re.compile(rb"slots/([0-9]{1,9})")
_COUNT = re.compile(rb"[0-9]{1,9}")


class Keys:
    """The keys of one queue."""

    def __init__(self, kind: str, name: Data) -> None:
        name = limits.data(f"{kind} name", name, _NAME_BYTES_MAX, may_be_empty=False)
        try:
            self.label = f"{kind} {name.decode()!r}"
        except UnicodeDecodeError:
            raise Invalid(f"{kind} name must be UTF-8, got {name!r}") from None
        self.base = b"%s/%s/" % (kind.encode(), name if tag(name) else b"{%s}" % name)
        if not tag(self.base):
            raise Invalid(f"{kind} name must not begin with }}, got {name!r}")

    def place(self, lease: int) -> bytes:
        return b"%splaces/%016x" % (self.base, lease)

    def slot(self, number: int) -> bytes:
        return b"%sslots/%d" % (self.base, number)

    def lease_of(self, key: bytes) -> int | None:
        parts = _PLACE.fullmatch(key, len(self.base))
        return int(parts[1], 16) if parts else None

    def number_of(self, key: bytes) -> int | None:
        parts = _SLOT.fullmatch(key, len(self.base))
        return int(parts[1]) if parts else None

    @contextlib.contextmanager
    def explaining(self) -> Iterator[None]:
        """Adds the keys to a denial of access, since the program does not know them."""
        try:
            yield
        except PermissionDenied as error:
            raise PermissionDenied(
                f"{error}: the keys below {self.base.decode()!r} require `all` on a prefix of the "
                "name, or `read,write,watch` on these keys"
            ) from None


@dataclass
class View:
    """The contents of a queue at one revision."""

    revision: int = 0
    places: list[tuple[int, int, int]] = field(default_factory=list)
    """In order of arrival: the create revision, the lease, and the declared number of slots."""
    slots: dict[int, Entry] = field(default_factory=dict)

    def add(self, keys: Keys, entry: Entry) -> None:
        if (lease := keys.lease_of(entry.key)) is not None:
            declared = int(entry.value) if _COUNT.fullmatch(entry.value) else 0
            self.places.append((entry.create_revision, lease, declared))
        elif (number := keys.number_of(entry.key)) is not None:
            self.slots[number] = entry

    def state(self) -> SemaphoreState:
        holding = {entry.lease_id for entry in self.slots.values()}
        return SemaphoreState(
            self.places[0][2] if self.places else 0,
            tuple(
                Holder(n, entry.revision, entry.value) for n, entry in sorted(self.slots.items())
            ),
            sum(lease not in holding for _, lease, _ in self.places),
        )

    def ahead_of(self, lease: int, slots: int) -> set[int] | None:
        """Returns the parties before the one with `lease`, or None if its place is gone."""
        leases = [other for _, other, _ in self.places]
        if lease not in leases:
            return None
        rank = leases.index(lease)
        for _, _, theirs in self.places[:rank]:
            if theirs != slots:
                text = f"other clients use {theirs} permits, but {slots} were requested"
                raise FailedPrecondition(text)
        if rank >= _PARTIES_MAX:
            text = f"the queue has reached its limit of {_PARTIES_MAX} clients"
            raise Overloaded(text, _FULL_RETRY_AFTER)
        return set(leases[:rank])

    def slot_for(self, ahead: set[int], slots: int) -> int | None:
        """Those whose turn it is take the free slots in order, so that they do not collide."""
        turn = len(ahead - {entry.lease_id for entry in self.slots.values()})
        free = [number for number in range(slots) if number not in self.slots]
        return free[turn] if len(ahead) < slots and turn < len(free) else None


async def look(context: Context, keys: Keys, timeout: float | None) -> View:
    view = View()
    request = kv.ScanRequest(keyspace=context.keyspace, prefix=keys.base)
    with contextlib.closing(_reads.Pages(context, request, timeout)) as pages:
        while not pages.is_done and len(view.places) <= _PLACES_READ_MAX:
            page = await pages.next()
            view.revision = page.points[0].revision if page.points else view.revision
            for message in page.entries:
                view.add(keys, decode.entry(message))
    view.places.sort()
    return view


async def acquire(
    context: Context, keys: Keys, slots: int, ttl_ms: int, value: Data, wait: float | None
) -> tuple[Tenure, Guard]:
    value = limits.data("value", value, limits.LOCK_VALUE_BYTES_MAX)
    waiting = _Wait(limits.wait("wait", wait), context.timeout)
    pause = _PAUSE_MIN
    with keys.explaining():
        while True:
            party = _Party(context, keys, slots, ttl_ms, value, waiting)
            try:
                if (held := await party.take_slot()) is not None:
                    return held
                error: Error = Deadline(f"the place in the queue of {keys.label} expired")
            except WrongCluster:
                raise
            except (Unavailable, OutcomeUnknown, LeaseLost) as failed:
                # A party that has been waiting outlasts an outage, as it does for a lock.
                if not waiting.has_begun and pause == _PAUSE_MIN:
                    raise
                error = failed
            if waiting.patience() <= 0:
                raise error
            await context.transport.closed.wait(random.uniform(0, pause))
            pause = min(pause * 2, _PAUSE_MAX)


class _Wait:
    """The time limit of a caller, for all its places and requests."""

    def __init__(self, wait: float, timeout: float) -> None:
        self.has_begun = False
        self.deadline = _clock.now() + wait
        # Like the first request for a lock, the first look at the queue is not part of the wait.
        self._first_deadline = _clock.now() + max(wait, timeout)
        self._timeout = timeout

    def is_over(self) -> bool:
        return _clock.now() >= self.deadline

    def patience(self) -> float:
        return (self.deadline if self.has_begun else self._first_deadline) - _clock.now()

    def timeout(self) -> float:
        """Returns the timeout of a request that starts now."""
        return min(max(self.patience(), _REQUEST_MIN), self._timeout)


class _Slot(LeaseGrant):
    """The `Grant` of a party, which is lost with its lease or with the key of its slot."""

    loss: type[Error] = LockLost

    def __init__(self, context: Context, keys: Keys, lease_id: int) -> None:
        super().__init__(context, lease_id)
        self.label = f"the place in {keys.label}"
        self.key = b""

    async def renew(self, node: Connection, limit: float) -> float:
        deadline = _clock.now() + limit
        ttl = await super().renew(node, limit)
        if self.key and (left := deadline - _clock.now()) > 0:
            request = kv.GetRequest(keyspace=self._context.keyspace, key=self.key)
            try:
                found = await node.call("Kv/Get", request, kv.GetResponse, left)
            except Failure:
                # A read that fails proves nothing.
                return ttl
            if found.entry.lease_id != self.place:
                raise Failure(LockLost("its key was deleted or replaced"))
        return ttl


class _Party:
    """One place in a queue, from joining until it holds a slot or has left."""

    keeper: Keeper

    def __init__(
        self, context: Context, keys: Keys, slots: int, ttl_ms: int, value: bytes, wait: _Wait
    ) -> None:
        self._context = context
        self._keys = keys
        self._slots = slots
        self._ttl_ms = ttl_ms
        self._value = value
        self._wait = wait
        self._lease = 0
        # Whether it has waited, and knows of no departure that makes it its turn.
        self._is_behind = False

    async def take_slot(self) -> tuple[Tenure, Guard] | None:
        """Returns None if the place has expired. Without a slot, it leaves the queue."""
        context, keys = self._context, self._keys
        lease, expires = await _lease.grant(context, keys.base, self._ttl_ms, self._wait.timeout())
        self._lease = lease.place
        slot = _Slot(context, keys, self._lease)
        self.keeper = await _lease.keep(context, slot, expires)
        try:
            place = Put(keys.place(self._lease), str(self._slots), lease=self._lease)
            with contextlib.suppress(LeaseNotFound):
                await _writes.put(context, place, None, self._wait.timeout())
                if (guard := await self._await_turn()) is not None and self.keeper.remaining():
                    slot.key, slot.label = guard.name, f"{keys.label} with token {guard.token}"
                    return Tenure(self.keeper), guard
        except GeneratorExit:
            self.keeper.is_dropped = True
            raise
        except BaseException:
            await self.keeper.give_up()
            raise
        await self.keeper.give_up()
        return None

    async def _await_turn(self) -> Guard | None:
        pause = _PAUSE_MIN
        # The lease bounds this loop: without responses, it is lost after its TTL.
        while self.keeper.remaining():
            view = None
            with self._tolerating():
                view = await look(self._context, self._keys, self._wait.timeout())
            if view is not None:
                if (ahead := view.ahead_of(self._lease, self._slots)) is None:
                    break
                with self._tolerating():
                    if (guard := await self._step(view, ahead)) is not None:
                        return guard
                    pause = _PAUSE_MIN
                    continue
            await self._context.transport.closed.wait(random.uniform(0, pause))
            pause = min(pause * 2, _PAUSE_MAX)
        self._context.transport.check_usable()
        return None

    @contextlib.contextmanager
    def _tolerating(self) -> Iterator[None]:
        try:
            yield
        except TEMPORARY as error:
            if self._wait.is_over() and self._is_behind and isinstance(error, Deadline):
                # The end of the wait has cut the request short.
                raise self._held() from None
            if self._wait.is_over() or isinstance(error, WrongCluster):
                raise

    def _held(self) -> LockHeld:
        return LockHeld(f"{self._keys.label} is held by other clients")

    async def _step(self, view: View, ahead: set[int]) -> Guard | None:
        """Takes a slot, or waits until the queue is worth reading again."""
        for number, entry in view.slots.items():
            # An attempt with an unknown outcome has succeeded.
            if entry.lease_id == self._lease:
                return Guard("slot", entry.revision, self._lease, self._keys.slot(number))
        if (free := view.slot_for(ahead, self._slots)) is not None:
            self._is_behind = False
            return await self._seize(self._keys.slot(free))
        if self._wait.is_over():
            raise self._held()
        self._context.runtime.announce_wait(self._keys.label)
        self._wait.has_begun = self._is_behind = True
        await self._await_departures(ahead, view.revision)
        return None

    async def _seize(self, key: bytes) -> Guard | None:
        compares = [Compare(self._keys.place(self._lease), exists=True), Compare(key, exists=False)]
        put = Put(key, self._value, lease=self._lease)
        done = await _writes.txn(self._context, compares, [put], (), None, self._wait.timeout())
        return Guard("slot", done.revision, self._lease, key) if done.succeeded else None

    async def _await_departures(self, ahead: set[int], seen: int) -> None:
        # The node that serves the watch may have fallen behind, so a long silence also ends the
        # wait: one TTL for each party that must leave first, and one more.
        ttl = self._ttl_ms / 1000
        quiet = min(ttl * (max(len(ahead) - self._slots, 0) + 2), max(_QUIET_MAX, ttl))
        quiet *= random.uniform(0.75, 1)
        create = kv.WatchCreate(key=self._keys.base, prefix=True, no_puts=True)
        create.from_revision = seen + 1
        watch = await _watch.start(self._context, create, self._wait.timeout())
        with contextlib.closing(watch):
            heard = _clock.now()
            while self.keeper.remaining():
                if self._wait.is_over():
                    raise self._held()
                if (left := min(heard + quiet, self._wait.deadline) - _clock.now()) <= 0:
                    return
                if (group := await watch.poll_group(min(left, _LEASE_CHECK_INTERVAL))) is not None:
                    heard = _clock.now()
                    gone = {self._keys.lease_of(event.entry.key) for event in group.events}
                    ahead = ahead - gone
                    if self._lease in gone or len(ahead) < self._slots:
                        self._is_behind = False
                        return
