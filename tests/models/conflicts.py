#!/usr/bin/env -S python3 -B
"""An exhaustive model of the rule for conflicts: the oldest request goes first (wound-wait).

Each client repeats one request forever, and no request may deadlock or starve. Only the order of
the ranks is kept, so the graph is finite. Values are left out: transactions.py checks safety.

A claim is a letter, which names a key or a lease. It is exclusive in upper case, and shared in
lower case. A leader knows the *visible* claims of a request. Only apply finds the *hidden* ones: a
key with a TTL is claimed exclusively, and the lease of a key is claimed with it.

A new leader and a clock that is behind count as faults, so they happen only finitely often. The
sets of keys are finite too. An attempt begins once the parts of the previous one are gone.

A transaction that has lost on its compares has a head start, and may count as older than others.
A head start is bounded, so only finitely many requests can overtake another one in this way.

    conflicts.py             checks the rule, then every defect
    conflicts.py DEFECT...   prints a schedule in which each defect deadlocks or starves
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from search import Model, Step, main, put

LEASE = "l"
NO_PART = -1


class Client(NamedTuple):
    kind: str  # "transaction", "write" or "read"
    home: int  # for a plain request, its only range
    visible: tuple[str, ...]  # claims by range
    hidden: tuple[str, ...] = ("", "", "")


class Scene(NamedTuple):
    clients: tuple[Client, ...]
    has_faults: bool = False
    has_head_starts: bool = False
    lease_expires: bool = False
    splitting: tuple[int, ...] = ()  # the ranges that split once; their holds have no time limit


class Share(NamedTuple):
    """A request in one range. It has a queue entry while it is reserved, queued or proposed."""

    status: str = ""  # "sent" or "reserved"; then "queued", "proposed" and, for a part, "stored"
    inherited: str = ""  # the keys of the younger parts that have blocked it
    refused_by: int = NO_PART  # the stored part for which apply has refused it


class Request(NamedTuple):
    shares: tuple[Share, ...]  # by range
    phase: str = "idle"  # then "running"; for a transaction, then "aborting" or "decided"
    wound: str = ""  # "sent" to the home of this attempt; "ignored" only with a defect


class World(NamedTuple):
    requests: tuple[Request, ...]  # by client
    logs: tuple[tuple[int, ...], ...]  # by range: the clients whose commands are in flight
    ranks: tuple[int, ...] = ()  # the clients whose requests have an age, oldest first
    lease: str = "valid"  # then "overdue" and "removed"
    splits: tuple[str, ...] = ("", "", "")  # by range; then "waiting" and "done"


@cache
def conflict(claims: str, others: str) -> bool:
    return any(x.lower() == y.lower() and not (x + y).islower() for x in claims for y in others)


def with_request(s: World, c: int, request: Request) -> World:
    return World(put(s.requests, c, request), s.logs, s.ranks, s.lease, s.splits)


def with_share(s: World, c: int, r: int, share: Share) -> World:
    shares, phase, wound = s.requests[c]
    return with_request(s, c, Request(put(shares, r, share), phase, wound))


def with_phase(s: World, c: int, phase: str) -> World:
    return with_request(s, c, Request(s.requests[c].shares, phase))


def ranked(s: World, c: int) -> World:
    return s if c in s.ranks else s._replace(ranks=(*s.ranks, c))


def unranked(s: World, c: int) -> World:
    return s._replace(ranks=tuple(x for x in s.ranks if x != c))


def with_status(s: World, r: int, *statuses: str) -> list[int]:
    return [c for c, request in enumerate(s.requests) if request.shares[r].status in statuses]


class Conflicts(Model[World]):
    def __init__(self, defect: str, scene: Scene) -> None:
        super().__init__(defect)
        self.scene = scene
        self.clients = scene.clients
        self.ranges = range(len(scene.clients[0].visible))
        self.names = [f"{client.kind} {c}" for c, client in enumerate(scene.clients)]
        self.idle = Request((Share(),) * len(self.ranges))

    def start(self) -> World:
        return World((self.idle,) * len(self.clients), ((),) * len(self.ranges))

    def waiting(self, s: World) -> list[str]:
        names = [name for name, x in zip(self.names, s.requests, strict=True) if x.phase != "idle"]
        names += [f"the split of range {r}" for r in self.ranges if s.splits[r] == "waiting"]
        return [*names, "the expiry"] if s.lease == "overdue" else names

    def steps(self, s: World) -> Iterator[Step]:
        for c, request in enumerate(s.requests):
            if request.phase == "idle":
                yield from self.begin(s, c)
            elif request.phase == "running":
                yield from self.run(s, c)
            else:
                yield from self.finish(s, c)
        for r in self.ranges:
            if s.logs[r]:
                rest = s._replace(logs=put(s.logs, r, s.logs[r][1:]))
                label, after = self.apply(rest, r, s.logs[r][0])
                yield Step(label, after, actor=("log", r))
            elif self.scene.has_faults:
                yield Step(f"range {r} gets a new leader", self.lose_queue(s, r), True)
        if self.scene.lease_expires:
            yield from self.expire_lease(s)
        for r in self.scene.splitting:
            yield from self.split(s, r)

    def is_prepare(self, c: int, r: int) -> bool:
        return r != self.clients[c].home

    def claims(self, c: int, r: int) -> str:
        return self.clients[c].visible[r] + self.clients[c].hidden[r]

    def entry(self, s: World, c: int, r: int) -> str:
        return self.clients[c].visible[r] + s.requests[c].shares[r].inherited

    def holders(self, s: World, r: int, claims: str) -> list[int]:
        return [x for x in with_status(s, r, "stored") if conflict(claims, self.claims(x, r))]

    def begin(self, s: World, c: int) -> Iterator[Step]:
        label, client = f"{self.names[c]} begins", self.clients[c]
        if client.kind == "transaction":
            s = self.attempt(s, c)
            yield Step(label, ranked(s, c))
        else:
            s = with_share(with_phase(s, c, "running"), c, client.home, Share("sent"))
            yield Step(label, s)
        has_head_start = self.scene.has_head_starts and client.kind == "transaction"
        for at in range(len(s.ranks) if self.scene.has_faults or has_head_start else 0):
            after = s._replace(ranks=(*s.ranks[:at], c, *s.ranks[at:]))
            yield Step(f"{label}, and counts as older than {self.names[s.ranks[at]]}", after, True)

    def attempt(self, s: World, c: int) -> World:
        client = self.clients[c]
        shares = tuple(Share("sent" if claims else "") for claims in client.visible)
        return with_request(s, c, Request(put(shares, client.home, Share("reserved")), "running"))

    def run(self, s: World, c: int) -> Iterator[Step]:
        request, name = s.requests[c], self.names[c]
        statuses = [share.status for share in request.shares]
        has_votes = set(statuses) <= {"", "reserved", "stored"}
        for r, status in enumerate(statuses):
            if status in ("sent", "queued") or (status == "reserved" and has_votes):
                action, after = self.examine(s, c, r)
                if after != s:
                    yield Step(f"{name} {action} in range {r}", after, actor=(c, r))
        if request.wound != "sent":
            return
        if statuses[self.clients[c].home] == "proposed":
            # Apply may still refuse this Decide, so the wound has to be repeated.
            wound = "ignored" if self.defect == "WOUND_NOT_REPEATED" else ""
            after = with_request(s, c, request._replace(wound=wound))
            yield Step(f"{name} ignores a wound", after, actor=(c, "home"))
        else:
            yield Step(f"{name} is wounded and aborts", self.abort(s, c), actor=(c, "home"))

    def examine(self, s: World, c: int, r: int) -> tuple[str, World]:
        """The leader of a range proposes a request, serves it, or makes it wait."""
        share, entry = s.requests[c].shares[r], self.entry(s, c, r)
        if self.is_prepare(c, r) and self.defect == "PREPARE_GIVES_WAY":
            queued = [x for x in with_status(s, r, "queued") if x != c]
            if any(conflict(entry, self.entry(s, x, r)) for x in queued):
                return "gives way", self.abort(s, c)
        holders = self.holders(s, r, entry)
        if share.refused_by != NO_PART:
            holders.append(share.refused_by)
        awaits_split = self.is_prepare(c, r) and s.splits[r] == "waiting"
        if awaits_split and self.defect != "SPLIT_NO_WOUND":
            holders = with_status(s, r, "stored")
        if holders or awaits_split or self.is_behind(s, c, r):
            return "waits", self.wound(self.enqueue(s, c, r, holders), c, holders)
        if self.clients[c].kind == "read":
            return "is served", self.serve(s, c)
        inherited = "" if self.defect == "INHERITANCE_FORGOTTEN" else share.inherited
        s = with_share(s, c, r, Share("proposed", inherited))
        return "is proposed", s._replace(logs=put(s.logs, r, (*s.logs[r], c)))

    def is_behind(self, s: World, c: int, r: int) -> bool:
        """Whether a request waits for a part in flight or, as a Prepare, for an older entry."""
        entry = self.entry(s, c, r)
        in_flight = [x for x in s.logs[r] if self.is_prepare(x, r)]
        if any(conflict(entry, self.clients[x].visible[r]) for x in in_flight):
            return True
        if not self.is_prepare(c, r) or self.defect == "PREPARE_OVERTAKES":
            return False
        ahead = (
            s.ranks if self.defect == "PREPARE_WAITS_FOR_YOUNGER" else s.ranks[: s.ranks.index(c)]
        )
        entries = with_status(s, r, "reserved", "queued", "proposed")
        return any(x != c and x in ahead and conflict(entry, self.entry(s, x, r)) for x in entries)

    def enqueue(self, s: World, c: int, r: int, holders: list[int]) -> World:
        s = ranked(s, c)
        share = s.requests[c].shares[r]
        keys = set(share.inherited)
        for x in holders:
            if s.ranks.index(x) > s.ranks.index(c) and self.defect != "NO_INHERITANCE":
                keys |= set(self.clients[x].visible[r].upper()) - set(self.clients[c].visible[r])
        return with_share(s, c, r, Share("queued", "".join(sorted(keys)), share.refused_by))

    def wound(self, s: World, c: int, holders: list[int]) -> World:
        is_plain = self.clients[c].kind != "transaction"
        if self.defect == "NO_WOUND" or (is_plain and self.defect == "NO_WOUND_BY_PLAIN"):
            return s
        for x in holders:
            victim = s.requests[x]
            is_younger = s.ranks.index(x) > s.ranks.index(c) or self.defect == "OLDER_WOUNDED"
            if is_younger and victim.phase == "running" and not victim.wound:
                s = with_request(s, x, victim._replace(wound="sent"))
        return s

    def apply(self, s: World, r: int, c: int) -> tuple[str, World]:
        name, claims = self.names[c], self.claims(c, r)
        # No part may claim an overdue lease. The Prepare waits for the lease's removal, and thus
        # for every part that has claimed the lease, so it has to wound the younger ones.
        is_late = self.is_prepare(c, r) and s.lease == "overdue" and LEASE in claims.lower()
        is_late = is_late and self.defect != "OVERDUE_LEASE_CLAIMED"
        if is_late and self.defect == "OVERDUE_LEASE_ABORTS":
            s = self.enqueue(s, c, r, [])
            return f"{name} gives way to the lease in range {r}", self.abort(s, c)
        if is_late and self.defect != "OVERDUE_LEASE_NO_WOUND":
            claims += LEASE.upper()
        holders = self.holders(s, r, claims)[:1]
        if holders or is_late:
            share = s.requests[c].shares[r]._replace(refused_by=holders[0] if holders else NO_PART)
            s = with_share(s, c, r, share)
            # The part may be gone by the time that the leader examines the request again.
            inherits_from = [] if self.defect == "REFUSAL_NOT_INHERITED" else holders
            return f"{name} is refused in range {r}", self.enqueue(s, c, r, inherits_from)
        if self.is_prepare(c, r):
            return f"{name} stores a part in range {r}", with_share(s, c, r, Share("stored"))
        if self.clients[c].kind == "write":
            return f"{name} is applied", self.serve(s, c)
        return f"{name} is decided", with_phase(with_share(s, c, r, Share()), c, "decided")

    def abort(self, s: World, c: int) -> World:
        return with_phase(with_share(s, c, self.clients[c].home, Share()), c, "aborting")

    def serve(self, s: World, c: int) -> World:
        return unranked(with_request(s, c, self.idle), c)

    def finish(self, s: World, c: int) -> Iterator[Step]:
        request, name = s.requests[c], self.names[c]
        for r, share in enumerate(request.shares):
            if share.status not in ("", "proposed"):
                yield Step(f"{name} leaves range {r}", self.release(s, c, r), actor=(c, r))
        if request.shares != self.idle.shares:
            return
        if request.phase == "decided":
            yield Step(f"{name} responds", self.serve(s, c), actor=(c, "home"))
            return
        if self.defect == "RETRY_GETS_NEW_AGE":
            s = ranked(unranked(s, c), c)
        yield Step(f"{name} begins another attempt", self.attempt(s, c), actor=(c, "home"))

    def release(self, s: World, c: int, r: int) -> World:
        for x, request in enumerate(s.requests):
            if request.shares[r].refused_by == c:
                s = with_share(s, x, r, request.shares[r]._replace(refused_by=NO_PART))
        return with_share(s, c, r, Share())

    def lose_queue(self, s: World, r: int) -> World:
        for c in with_status(s, r, "reserved", "queued"):
            s = with_share(s, c, r, Share("sent"))
            if self.clients[c].kind != "transaction":
                s = unranked(s, c)
            elif not self.is_prepare(c, r):
                s = self.abort(s, c)
        return s

    def expire_lease(self, s: World) -> Iterator[Step]:
        if s.lease == "valid":
            yield Step("the lease is overdue", s._replace(lease="overdue"))
        elif s.lease == "overdue" and not any(
            self.holders(s, r, LEASE.upper()) for r in self.ranges
        ):
            yield Step("the lease is removed", s._replace(lease="removed"), actor="expiry")

    def split(self, s: World, r: int) -> Iterator[Step]:
        parts = [x for x in with_status(s, r, "proposed", "stored") if self.is_prepare(x, r)]
        if not s.splits[r]:
            yield Step(f"range {r} begins to split", s._replace(splits=put(s.splits, r, "waiting")))
        elif s.splits[r] == "waiting" and not parts:
            after = s._replace(splits=put(s.splits, r, "done"))
            yield Step(f"range {r} splits", after, actor=("split", r))


def txn(home: int, *visible: str, hidden: tuple[str, ...] = ("", "", "")) -> Client:
    return Client("transaction", home, visible, hidden)


def plain(kind: str, claims: str, hidden: str = "") -> Client:
    return Client(kind, 1, ("", claims, ""), ("", hidden, ""))


def leased(key: str, lease: str) -> Client:
    """Writes a key of range 1 that has the lease, and nothing that matters at its home."""
    return txn(0, "", key, "", hidden=("", lease, ""))


CROSSED = (txn(0, "A", "B", ""), txn(1, "A", "B", ""))
PARALLEL = txn(0, "", "B", "C")
READER = txn(0, "", "b", "")
TTL_READER = READER._replace(hidden=("", "B", ""))
TTL_CROSSED = (
    txn(0, "a", "b", "", hidden=("", "B", "")),
    txn(1, "a", "b", "", hidden=("A", "", "")),
)
RING = (txn(0, "A", "B", ""), txn(1, "", "B", "C"), txn(2, "A", "", "C"))
WRITE, READ = plain("write", "B"), plain("read", "b")
ON_LEASE = (txn(0, "A", "B", "", hidden=("", "l", "")), txn(2, "A", "C", "", hidden=("", "l", "")))
SCENES = {
    "crossed": Scene(CROSSED, has_faults=True),
    "parallel parts": Scene((PARALLEL, PARALLEL)),
    "three alike": Scene((PARALLEL,) * 3),
    "ring of three": Scene(RING, has_faults=True),
    "crossed, write and read": Scene((*CROSSED, WRITE, READ)),
    "head starts": Scene((PARALLEL, PARALLEL, READ), has_head_starts=True),
    "shared claims": Scene((READER, READER, WRITE)),
    "write between": Scene((txn(0, "A", "b", ""), txn(2, "A", "b", ""), WRITE), has_faults=True),
    "wide transaction": Scene((PARALLEL, WRITE, Client("write", 2, ("", "", "C")))),
    "TTL, read": Scene((TTL_READER, READ)),
    "TTL, crossed": Scene(TTL_CROSSED),
    "TTL, crossed, read": Scene((*TTL_CROSSED, READ), has_faults=True),
    "TTL, three": Scene((TTL_READER, TTL_READER, txn(1, "", "b", "c")), has_faults=True),
    "revoke": Scene((leased("A", "l"), leased("B", "l"), plain("write", "L")), has_faults=True),
    "hidden lease": Scene((leased("A", "L"), leased("B", "L"), plain("write", "C", "L"))),
    "overdue lease": Scene(ON_LEASE, lease_expires=True),
    "overdue lease, write": Scene((*ON_LEASE, WRITE), lease_expires=True),
    "splits": Scene((PARALLEL, txn(0, "", "D", "C")), has_faults=True, splitting=(1, 2)),
}

DEFECTS = {
    "NO_WOUND": "parallel parts",
    "NO_WOUND_BY_PLAIN": "write between",
    "OLDER_WOUNDED": "parallel parts",
    "WOUND_NOT_REPEATED": "TTL, crossed",
    "PREPARE_OVERTAKES": "shared claims",
    "PREPARE_GIVES_WAY": "wide transaction",
    "PREPARE_WAITS_FOR_YOUNGER": "crossed",
    "RETRY_GETS_NEW_AGE": "parallel parts",
    "NO_INHERITANCE": "TTL, read",
    "INHERITANCE_FORGOTTEN": "hidden lease",
    "REFUSAL_NOT_INHERITED": "hidden lease",
    "OVERDUE_LEASE_CLAIMED": "overdue lease",
    "OVERDUE_LEASE_ABORTS": "overdue lease",
    "OVERDUE_LEASE_NO_WOUND": "overdue lease",
    "SPLIT_NO_WOUND": "splits",
}


if __name__ == "__main__":
    sys.exit(main(list(SCENES), DEFECTS, lambda scene, defect: Conflicts(defect, SCENES[scene])))
