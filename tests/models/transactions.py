#!/usr/bin/env -S python3 -B
"""An exhaustive model of transactions across ranges (docs/internals/transactions.md).

It has attempts, claims, decisions and their recovery, beside reads, writes, a TTL, a lease with a
lock, guards, and splits. A transaction runs as a whole on a reference store at its Decide. Each
response must match the reference at a moment of its request, which is strict serializability.

Safety must not depend on ranks, queues or hints. So requests pass each other in any order, and an
attempt can be wounded, or sent away by a hint, at any time before its Decide is proposed. Progress
is checked in conflicts.py, snapshots of busy keys in snapshots.py, and cuts in cuts.py.

A range is a linearizable log, so Raft itself is not modelled. Neither are intervals, steps of the
failure branch, Replay, renewals, forced recovery or timers.

    transactions.py             checks the protocol, then every defect
    transactions.py DEFECT...   prints a shortest schedule that each defect breaks
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

from search import Model, Step, main, put

MISSING = 0  # A key's value is a number; an increment creates the key.
TEXT = -1  # A value that cannot be incremented.
Store = tuple[int, ...]
Claims = frozenset[tuple[int, int]]  # key and attempt


class Txn(NamedTuple):
    """If all compares hold, increments keys. Key k is in range k."""

    home: int
    compares: tuple[tuple[int, int], ...]
    increments: tuple[int, ...]
    is_guarded: bool = False  # by the first grant of a lock in its home

    def parts(self) -> list[int]:
        return sorted(({key for key, _ in self.compares} | set(self.increments)) - {self.home})

    def fails(self, store: Store) -> bool:
        return any(store[key] != wanted for key, wanted in self.compares)

    def vote(self, key: int, value: int) -> str:
        if any(k == key and value != wanted for k, wanted in self.compares):
            return "else"
        return "refused" if key in self.increments and value == TEXT else "then"


def outcome_of(votes: list[str]) -> str:
    return "else" if "else" in votes else "refused" if "refused" in votes else "then"


class Scene(NamedTuple):
    store: Store
    txns: tuple[Txn, ...]
    attempts: int = 1  # of the first transaction, besides those that follow a wound or a hint
    can_fail: bool = False  # coordinators die or give up, and homes change their term
    writes: tuple[tuple[int, int], ...] = ()  # one client's puts and deletes, in order
    expiring: int = -1  # a key with a TTL
    has_atomic_read: bool = False  # of keys 0 and 1
    has_scan: bool = False  # of keys 1 and 2 at one point, as if they shared a range
    splits: bool = False
    moves_leader: bool = False  # the home of the first transaction changes its term
    has_hints: bool = False  # leaders send away attempts whose compares seem to fail
    has_wide_read: bool = False  # of key 1, as the share of a read of several ranges
    leased: int = -1  # a key whose lease also holds a lock


class Attempt(NamedTuple):
    txn: int
    votes: tuple[str, ...]  # by key: "" until the part is prepared
    # Then "decided" or "aborting", and "over". After a hint: "leaving", "reading" and "refuting".
    phase: str = "preparing"
    is_alive: bool = True  # its coordinator; without one, what it has sent may still arrive
    is_deposed: bool = False  # its home has committed an entry of a later term
    record: str = ""  # the decision record at its home
    finished: frozenset[int] = frozenset()  # parts that have confirmed their Finish
    told: frozenset[tuple[int, str]] = frozenset()  # responses to Resolve in flight
    was_resent: bool = False
    is_at_child: bool = False  # it began after its home had split
    ignores_hints: bool = False
    saw_lock: bool = False  # its guard held when a part was prepared


class Read(NamedTuple):
    first: tuple[tuple[int, int] | None, ...] = (None, None)  # value and revision
    asked: frozenset[int] = frozenset()  # keys that round 2 has reached
    awaited: Claims = frozenset()  # the claims that it found there
    checked: frozenset[int] = frozenset()
    moments: frozenset[Store] = frozenset()  # of the reference since the read began


class Scan(NamedTuple):
    awaited: Claims  # the claims that it found first
    moments: frozenset[Store]


class World(NamedTuple):
    store: Store
    revisions: Store
    reference: Store
    claims: Claims = frozenset()
    attempts: tuple[Attempt, ...] = ()
    session: tuple[str, ...] = ()  # by transaction: the result that its home remembers
    ran: tuple[str, ...] = ()  # by transaction: its outcome on the reference
    written: int = 0
    is_overdue: bool = False
    read: Read | None = Read()
    scan: Scan | None = None
    split_off: frozenset[int] = frozenset()  # keys that have gone to a child
    could_fail: frozenset[int] = frozenset()  # transactions whose compares failed since they began
    is_lease_deferred: bool = False  # it was claimed when it became overdue
    has_lock_passed: bool = False  # to the next holder


class Commit(Model[World]):
    def __init__(self, defect: str, scene: Scene) -> None:
        super().__init__(defect)
        self.scene = scene

    def start(self) -> World:
        store, blank = self.scene.store, ("",) * len(self.scene.txns)
        return World(store, (0,) * len(store), store, session=blank, ran=blank)

    def steps(self, s: World) -> Iterator[Step]:
        yield from self.begin(s)
        for a, attempt in enumerate(s.attempts):
            yield from self.coordinate(s, a, attempt)
            yield from self.fail(s, a, attempt)
            yield from self.recover(s, a, attempt)
        yield from self.single_keys(s)
        if self.scene.leased >= 0:
            yield from self.expire_lease(s, self.scene.leased)
        if any(txn.is_guarded for txn in self.scene.txns) and not s.has_lock_passed:
            # No claim delays this, so a lock never waits for a transaction.
            yield Step("the lock passes to the next holder", s._replace(has_lock_passed=True))
        if self.scene.has_wide_read:
            yield from self.read_share(s)
        if self.scene.has_atomic_read and s.read:
            yield from self.read_atomically(s, s.read)
        if self.scene.has_scan:
            yield from self.scan(s)

    def change(self, s: World, a: int, **fields: Any) -> World:
        return s._replace(attempts=put(s.attempts, a, s.attempts[a]._replace(**fields)))

    def write(self, s: World, key: int, value: int) -> World:
        revisions = put(s.revisions, key, s.revisions[key] + 1)
        return s._replace(store=put(s.store, key, value), revisions=revisions)

    def refer(self, s: World, reference: Store) -> World:
        read = s.read
        if read and read.moments:
            read = read._replace(moments=read.moments | {reference[:2]})
        scan = s.scan and s.scan._replace(moments=s.scan.moments | {reference[1:]})
        return self.note_failures(s._replace(reference=reference, read=read, scan=scan))

    def note_failures(self, s: World) -> World:
        if not self.scene.has_hints:
            return s
        failing = {x.txn for x in s.attempts if self.scene.txns[x.txn].fails(s.reference)}
        return s._replace(could_fail=s.could_fail | failing)

    def is_exclusive(self, txn: Txn, key: int) -> bool:
        expires = key == self.scene.expiring and self.defect != "TTL_CLAIM_SHARED"
        return key in txn.increments or expires

    def is_claimed(self, s: World, key: int, is_exclusive: bool) -> bool:
        """Whether a claim conflicts with an access to the key."""
        txns = [self.scene.txns[s.attempts[a].txn] for k, a in s.claims if k == key]
        if self.defect == "COMPARE_UNCLAIMED":
            txns = [txn for txn in txns if key in txn.increments]
        return any(is_exclusive or self.is_exclusive(txn, key) for txn in txns)

    def fresh(self, s: World, t: int) -> Attempt:
        return Attempt(t, ("",) * len(s.store), is_at_child=self.scene.txns[t].home in s.split_off)

    def begin(self, s: World) -> Iterator[Step]:
        for t in range(len(self.scene.txns)):
            earlier = sum(x.txn == t for x in s.attempts)
            if earlier >= (self.scene.attempts if t == 0 else 1):
                continue
            after = self.note_failures(s._replace(attempts=(*s.attempts, self.fresh(s, t))))
            yield Step(f"attempt {len(s.attempts)} of transaction {t} begins", after)
            if not earlier:
                return  # Another order would only renumber the attempts.

    def is_lease_overdue(self, s: World, key: int) -> bool:
        return key == self.scene.leased and s.is_overdue and s.store[key] != MISSING

    def is_hidden(self, s: World, key: int) -> bool:
        """Whether the key is stored past its TTL. A leased key is visible until it is removed."""
        return key == self.scene.expiring and s.is_overdue and s.store[key] != MISSING

    def propose(self, s: World, a: int, key: int) -> Iterator[Step]:
        """Applies a Prepare or Decide, unless it waits for a claim or for an expiry."""
        txn = self.scene.txns[s.attempts[a].txn]
        if self.is_claimed(s, key, self.is_exclusive(txn, key)) or self.is_hidden(s, key):
            return
        if key == txn.home:
            yield self.decide(s, a)
        elif not self.is_lease_overdue(s, key):
            yield self.prepare(s, a, key)

    def coordinate(self, s: World, a: int, attempt: Attempt) -> Iterator[Step]:
        txn = self.scene.txns[attempt.txn]
        if attempt.phase == "preparing":
            for key in [key for key in txn.parts() if not attempt.votes[key]] or [txn.home]:
                for step in self.propose(s, a, key):
                    yield step._replace(is_fault=not attempt.is_alive)
            if self.defect == "REFUSAL_NOT_DECIDED" and "refused" in attempt.votes:
                wrong = "" if s.ran[attempt.txn] in ("", "refused") else "a wrong response"
                yield Step(f"attempt {a} returns a part's refusal", s, False, wrong)
        if attempt.phase == "preparing" and attempt.is_alive:
            yield Step(f"attempt {a} is wounded", self.change(s, a, phase="aborting"))
            if self.scene.has_hints and txn.compares and not attempt.ignores_hints:
                yield Step(f"a hint sends attempt {a} away", self.change(s, a, phase="leaving"))
        if attempt.phase == "reading" and attempt.is_alive:
            yield from self.read_compares(s, a)
        if attempt.phase == "refuting":
            yield self.refute(s, a)._replace(is_fault=not attempt.is_alive)
        if attempt.phase in ("aborting", "leaving") and attempt.is_alive:
            # The next attempt begins once the claims of this one are gone.
            if own := sorted(claim for claim in s.claims if claim[1] == a):
                yield Step(
                    f"attempt {a} releases {own[0][0]}", self.finish(s, a, own[0][0], "abort")
                )
            elif attempt.phase == "leaving":
                yield Step(f"attempt {a} has no claims", self.change(s, a, phase="reading"))
            else:
                yield Step(f"attempt {a} is over", self.again(s, a))
        if attempt.phase == "decided" and attempt.is_alive:
            is_early = self.defect == "ANSWER_BEFORE_FINISH"
            if is_early or not any(x.record for x in s.attempts if x.txn == attempt.txn):
                yield self.respond(s, a)

    def fail(self, s: World, a: int, attempt: Attempt) -> Iterator[Step]:
        if not self.scene.can_fail:
            return
        txn = self.scene.txns[attempt.txn]
        missing = [key for key in txn.parts() if not attempt.votes[key]]
        if attempt.phase != "preparing":
            # A Prepare may arrive after its attempt was given up.
            for key in missing:
                yield from (step._replace(is_fault=True) for step in self.propose(s, a, key))
        elif attempt.is_alive and self.defect == "ABORT_AFTER_PROPOSAL" and not attempt.told:
            # Decide is proposed. Then a wound arrives, or the coordinator misses the outcome.
            told = frozenset((key, "abort") for key in txn.parts())
            yield Step(f"attempt {a} gives up", self.change(s, a, told=told), True)
        if self.defect == "PREPARE_RESENT" and not attempt.was_resent:
            for key in txn.parts():
                if attempt.votes[key] and not self.is_claimed(s, key, True):
                    after = self.change(s, a, was_resent=True)._replace(
                        claims=s.claims | {(key, a)}
                    )
                    yield Step(f"a second Prepare of attempt {a} arrives at {key}", after, True)
        if attempt.is_alive and attempt.phase != "over":
            yield Step(
                f"the coordinator of attempt {a} dies", self.change(s, a, is_alive=False), True
            )

    def again(self, s: World, a: int) -> World:
        attempt = s.attempts[a]
        if self.scene.can_fail or attempt.is_deposed or s.session[attempt.txn]:
            return self.change(s, a, phase="over")
        return self.restart(s, a, attempt.ignores_hints)

    def restart(self, s: World, a: int, ignores_hints: bool) -> World:
        """Reuses the number of an attempt that has left no trace."""
        attempt = s.attempts[a]
        if not attempt.is_alive or attempt.told or a in {holder for _, holder in s.claims}:
            return self.change(s, a, phase="over")
        fresh = self.fresh(s, attempt.txn)._replace(ignores_hints=ignores_hints)
        return s._replace(attempts=put(s.attempts, a, fresh))

    def read_compares(self, s: World, a: int) -> Iterator[Step]:
        """Reads the compared keys in one step. `read_atomically` shows that two rounds do so."""
        txn = self.scene.txns[s.attempts[a].txn]
        is_free = all(self.may_read(s, k) and not self.is_hidden(s, k) for k, _ in txn.compares)
        if (is_free and txn.fails(s.store)) or self.defect == "HINT_TRUSTED":
            yield Step(f"attempt {a} finds a failed compare", self.change(s, a, phase="refuting"))
        yield Step(f"attempt {a} cannot confirm the hint", self.restart(s, a, True))

    def refute(self, s: World, a: int) -> Step:
        """Applies a refuted Decide. It waits for no claim, and is safe in any term."""
        attempt = s.attempts[a]
        t, over = attempt.txn, self.change(s, a, phase="over")
        if self.has_left(s, attempt):
            return Step(f"the home of attempt {a} has split", self.restart(s, a, True))
        if s.session[t] and self.defect == "REFUTED_ANSWERS_DUPLICATE":
            return self.answer_duplicate(over, a)
        if s.session[t] and self.defect != "REFUTED_IGNORES_SESSION":
            # Only an ordinary attempt waits for the Finish of the attempt that has committed.
            return Step(f"the refutation of attempt {a} is a duplicate", self.restart(s, a, True))
        is_fenced = self.scene.txns[t].is_guarded and s.has_lock_passed
        outcome = "refused" if is_fenced and self.defect != "REFUTED_IGNORES_GUARD" else "else"
        label = f"attempt {a} is refuted: {outcome}"
        if s.ran[t] not in ("", outcome):
            return Step(label, s, False, "a wrong response")
        if is_fenced and outcome != "refused":
            return Step(label, s, False, "the previous holder of a lock ran a branch")
        if outcome == "else" and t not in s.could_fail:
            return Step(label, s, False, "a transaction saw a state that never existed")
        session = (
            s.session if self.defect == "REFUTED_NOT_REMEMBERED" else put(s.session, t, outcome)
        )
        return Step(label, over._replace(ran=put(s.ran, t, outcome), session=session))

    def answer_duplicate(self, s: World, a: int) -> Step:
        """The retry is answered at once, so the first attempt must have stored its writes."""
        t = s.attempts[a].txn
        first = [(k, s.attempts[x]) for k, x in s.claims if s.attempts[x].txn == t]
        is_behind = any(x.record == "then" and k in self.scene.txns[t].increments for k, x in first)
        wrong = "a retry is answered before Finish" if is_behind else ""
        return Step(f"attempt {a} is a duplicate", s, False, wrong)

    def prepare(self, s: World, a: int, key: int) -> Step:
        attempt = s.attempts[a]
        vote = self.scene.txns[attempt.txn].vote(key, s.store[key])
        saw_lock = self.defect == "GUARD_CHECKED_AT_PREPARE" and not s.has_lock_passed
        after = self.change(s, a, votes=put(attempt.votes, key, vote), saw_lock=saw_lock)
        after = after._replace(claims=s.claims | {(key, a)})
        return Step(f"attempt {a} prepares {key}: {vote}", after)

    def has_left(self, s: World, attempt: Attempt) -> bool:
        """Whether the home position has gone to a child, whose leader does not know the attempt."""
        return self.scene.txns[attempt.txn].home in s.split_off and not attempt.is_at_child

    def decide(self, s: World, a: int) -> Step:
        attempt = s.attempts[a]
        t, txn = attempt.txn, self.scene.txns[attempt.txn]
        aborting = self.change(s, a, phase="aborting")
        if attempt.is_deposed and self.defect != "DECIDE_IN_LATER_TERM":
            return Step(f"attempt {a} is too late", aborting)
        if self.has_left(s, attempt) and self.defect != "DECIDE_FORWARDED":
            return Step(f"the home of attempt {a} has split", aborting)
        is_fenced = txn.is_guarded and s.has_lock_passed
        if is_fenced and self.defect == "GUARD_BEFORE_SESSION" and s.ran[t] not in ("", "refused"):
            return Step(f"attempt {a} fails its guard", s, False, "a wrong response")
        if s.session[t] and self.defect != "DECIDE_IGNORES_SESSION":
            return self.answer_duplicate(aborting, a)
        outcome = outcome_of([*attempt.votes, txn.vote(txn.home, s.store[txn.home])])
        if is_fenced and not attempt.saw_lock:
            outcome = "else" if self.defect == "GUARD_SELECTS_BRANCH" else "refused"
        label = f"attempt {a} decides: {outcome}"
        if s.ran[t]:
            return Step(label, s, False, "a transaction ran twice")
        if is_fenced and outcome != "refused":
            return Step(label, s, False, "the previous holder of a lock ran a branch")
        votes = [txn.vote(key, value) for key, value in enumerate(s.reference)]
        if not is_fenced and outcome != outcome_of(votes):
            return Step(label, s, False, "a transaction saw a state that never existed")
        if outcome == "then" and s.has_lock_passed and self.scene.leased in dict(txn.compares):
            return Step(label, s, False, "the previous holder of a lock committed")
        s = s._replace(ran=put(s.ran, t, outcome))
        if outcome != "refused" or self.defect != "REFUSAL_NOT_REMEMBERED":
            s = s._replace(session=put(s.session, t, outcome))
        if outcome == "refused":
            # An abort stores no decision. Only the session has the refusal.
            return Step(label, self.change(s, a, phase="aborting"))
        s = self.change(s, a, phase="decided", record=outcome)
        if outcome == "then":
            if txn.home in txn.increments:
                s = self.write(s, txn.home, s.store[txn.home] + 1)
            s = self.refer(s, tuple(v + (k in txn.increments) for k, v in enumerate(s.reference)))
        return Step(label, s)

    def finish(self, s: World, a: int, key: int, outcome: str) -> World:
        if (key, a) not in s.claims:
            return s
        ended = {(key, a)}
        read = s.read and s.read._replace(awaited=s.read.awaited - ended)
        scan = s.scan and s.scan._replace(awaited=s.scan.awaited - ended)
        s = s._replace(claims=s.claims - ended, read=read, scan=scan)
        if outcome == "then" and key in self.scene.txns[s.attempts[a].txn].increments:
            s = self.write(s, key, s.store[key] + 1)
        return s

    def respond(self, s: World, a: int) -> Step:
        txn = self.scene.txns[s.attempts[a].txn]
        is_behind = s.attempts[a].record == "then" and any(
            (key, a) in s.claims for key in txn.increments
        )
        wrong = "a follower read would miss an acknowledged write" if is_behind else ""
        return Step(f"attempt {a} responds", self.change(s, a, phase="over"), False, wrong)

    def recover(self, s: World, a: int, attempt: Attempt) -> Iterator[Step]:
        """The steps that the current leaders of home and parts take."""
        txn = self.scene.txns[attempt.txn]
        if attempt.record:
            for key in sorted(set(txn.parts()) - attempt.finished):
                after = self.finish(s, a, key, attempt.record)
                after = self.change(after, a, finished=attempt.finished | {key})
                yield Step(f"the home finishes attempt {a} at {key}", after)
            if len(attempt.finished) == len(txn.parts()) or self.defect == "FORGOTTEN_EARLY":
                forgotten = self.change(s, a, record="", finished=frozenset())
                yield Step(f"the home forgets attempt {a}", forgotten)
        if not self.scene.can_fail and not (self.scene.moves_leader and a == 0):
            return
        is_running = attempt.phase == "preparing" and not attempt.is_deposed
        if is_running:
            deposed = self.change(s, a, is_deposed=True)
            yield Step(f"the home of attempt {a} begins a new term", deposed, attempt.is_alive)
        is_pending = is_running and not self.has_left(s, attempt)
        if self.defect == "ABORT_WHILE_RUNNING":
            is_pending = False
        verdict = attempt.record or ("" if is_pending else "abort")
        if verdict == "abort" and s.ran[attempt.txn] and self.defect == "MISSING_DECISION_COMMITS":
            verdict = "then"
        if attempt.is_at_child and self.defect == "RESOLVED_BY_PARENT":
            verdict = "abort"
        for key, holder in sorted(s.claims):
            if (
                holder == a
                and verdict
                and key not in dict(attempt.told)
                and self.defect != "NO_RESOLVER"
            ):
                asked = self.change(s, a, told=attempt.told | {(key, verdict)})
                yield Step(f"{key} asks the home about attempt {a}: {verdict}", asked)
        for key, outcome in sorted(attempt.told):
            after = self.change(
                self.finish(s, a, key, outcome), a, told=attempt.told - {(key, outcome)}
            )
            yield Step(f"{key} finishes attempt {a}: {outcome}", after)

    def single_keys(self, s: World) -> Iterator[Step]:
        if s.written < len(self.scene.writes):
            key, value = self.scene.writes[s.written]
            if not self.is_claimed(s, key, True) or self.defect == "WRITE_IGNORES_CLAIM":
                after = self.refer(self.write(s, key, value), put(s.reference, key, value))
                after = after._replace(written=s.written + 1)
                yield Step(f"key {key} becomes {value}", after)
        key = self.scene.expiring
        if key >= 0 and not s.is_overdue:
            yield Step(f"the time of key {key} is up", s._replace(is_overdue=True))
        elif key >= 0 and (
            not self.is_claimed(s, key, False) or self.defect == "CLAIMED_KEY_EXPIRES"
        ):
            yield Step(f"key {key} is seen to have expired", self.remove(s, key))
        if self.scene.splits:
            for key in sorted(set(range(len(s.store))) - s.split_off):
                left = frozenset(claim for claim in s.claims if claim[0] != key)
                if left == s.claims or self.defect == "SPLIT_WHILE_PREPARED":
                    after = s._replace(split_off=s.split_off | {key}, claims=left)
                    yield Step(f"key {key} goes to a child", after)

    def remove(self, s: World, key: int) -> World:
        return self.refer(
            s._replace(store=put(s.store, key, MISSING)), put(s.reference, key, MISSING)
        )

    def expire_lease(self, s: World, key: int) -> Iterator[Step]:
        """The lock passes when the lease is removed, which can be later than its last claim."""
        is_claimed = self.is_claimed(s, key, True)
        passed = s._replace(has_lock_passed=True)
        if not s.is_overdue:
            yield Step(
                "the lease is overdue", s._replace(is_overdue=True, is_lease_deferred=is_claimed)
            )
        elif self.is_lease_overdue(s, key):
            if not is_claimed or self.defect == "CLAIMED_LEASE_ENDS":
                yield Step("the lease is removed with its key and lock", self.remove(passed, key))
            early = "CLAIMED_LEASE_LOSES_LOCK" if is_claimed else "LOCK_PASSES_AFTER_CLAIM"
            if s.is_lease_deferred and self.defect == early:
                yield Step("another client acquires the lock", passed)

    def found_first(self, s: World, key: int) -> Claims:
        if self.may_read(s, key) or self.defect == "FIRST_CLAIM_IGNORED":
            return frozenset()
        return frozenset(claim for claim in s.claims if claim[0] == key)

    def may_read_share(self, s: World, key: int, awaited: Claims) -> bool:
        """A read of several ranges waits for later claims only if the key is overdue."""
        if key in dict(awaited):
            return False
        return (
            self.may_read(s, key)
            or not self.is_hidden(s, key)
            or self.defect == "OVERDUE_CLAIM_IGNORED"
        )

    def observe(self, s: World, key: int) -> World:
        """An expiry has happened once a client has seen it."""
        return self.remove(s, key) if self.is_hidden(s, key) else s

    def read_share(self, s: World) -> Iterator[Step]:
        if not s.scan:
            begun = Scan(self.found_first(s, 1), frozenset({s.reference[1:]}))
            yield Step("a read of several ranges reaches key 1", s._replace(scan=begun))
        elif self.may_read_share(s, 1, s.scan.awaited):
            is_current = self.is_hidden(s, 1) or s.store[1:] in s.scan.moments
            after = self.observe(s, 1)._replace(scan=None)
            wrong = "" if is_current else "a read returned an outdated value"
            yield Step(f"the read returns {after.store[1]}", after, False, wrong)

    def may_read(self, s: World, key: int) -> bool:
        return not self.is_claimed(s, key, False) or self.defect == "READ_IGNORES_CLAIM"

    def read_atomically(self, s: World, read: Read) -> Iterator[Step]:
        """The first round ignores claims; the second waits for them and compares revisions."""
        read = read._replace(moments=read.moments | {s.reference[:2]})
        for key, first in enumerate(read.first):
            now = (MISSING if self.is_hidden(s, key) else s.store[key], s.revisions[key])
            if first is None:
                after = read._replace(first=put(read.first, key, now))
                yield Step(f"round 1 reads {now[0]} at key {key}", s._replace(read=after))
            elif None in read.first or key in read.checked:
                continue
            elif key not in read.asked:
                awaited = read.awaited | self.found_first(s, key)
                after = read._replace(asked=read.asked | {key}, awaited=awaited)
                yield Step(f"round 2 reaches key {key}", s._replace(read=after))
            elif self.is_hidden(s, key) and self.may_read(s, key):
                continue  # It sees the key expire first.
            elif self.may_read_share(s, key, read.awaited):
                is_same = (
                    first[0] == now[0] if self.defect == "READ_COMPARES_VALUES" else first == now
                )
                if not is_same:
                    yield Step(f"round 2 finds key {key} changed", s._replace(read=Read()))
                elif not read.checked and self.defect != "READ_CHECKS_ONE_RANGE":
                    after = read._replace(checked=frozenset({key}))
                    yield Step(f"round 2 confirms key {key}", s._replace(read=after))
                else:
                    values = tuple(x[0] for x in read.first if x)
                    wrong = (
                        "" if values in read.moments else "a read saw a state that never existed"
                    )
                    yield Step(f"the read returns {values}", s._replace(read=None), False, wrong)

    def scan(self, s: World) -> Iterator[Step]:
        if not s.scan:
            begun = Scan(s.claims, frozenset({s.reference[1:]}))
            yield Step("a scan gets its read index", s._replace(scan=begun))
            return
        is_free = self.may_read(s, 1) and self.may_read(s, 2)
        if is_free or (self.defect == "LATER_CLAIM_IGNORED" and not s.scan.awaited):
            wrong = "" if s.store[1:] in s.scan.moments else "a scan saw a state that never existed"
            yield Step(f"the scan returns {s.store[1:]}", s._replace(scan=None), False, wrong)

    def violation(self, s: World) -> str:
        # A linearizable get may be served in any state in which no claim makes it wait.
        for key, value in enumerate(s.store):
            if value != s.reference[key] and self.may_read(s, key):
                return "a get differs from the reference"
        return ""

    def is_settled(self, s: World) -> bool:
        if s.claims or s.written < len(self.scene.writes) or any(x.record for x in s.attempts):
            return False
        if self.scene.has_atomic_read and s.read:
            return False
        return self.scene.can_fail or all(s.ran)


TRANSFER = Txn(home=0, compares=((1, 1),), increments=(0, 1))
GUARDED = Txn(home=0, compares=((1, 1),), increments=(0,))
SKEW = (GUARDED, Txn(home=1, compares=((0, 1),), increments=(1,)))
FENCED = Txn(home=0, compares=(), increments=(1,), is_guarded=True)
CHECKED = Txn(home=0, compares=((0, 1),), increments=(0, 1))
FLICKER = ((0, 1), (1, 2), (1, 1), (0, MISSING))
SCENES = {
    "retry": Scene((1, 1), (Txn(0, (), (0, 1)),), attempts=2, can_fail=True, writes=((1, TEXT),)),
    "three ranges": Scene(
        (1, 1, 1), (Txn(0, ((1, 1),), (0, 1, 2)),), can_fail=True, writes=((1, 5),)
    ),
    "late Prepare": Scene((1, 1, 1), (Txn(0, (), (1, 2)), Txn(2, (), (1,))), can_fail=True),
    "write skew": Scene((1, 1), SKEW),
    "write skew, faults": Scene((1, 1), SKEW, can_fail=True),
    "ring of three": Scene((1, 1, 1), tuple(Txn(k, (), (0, 1, 2)) for k in range(3))),
    "TTL": Scene((1, 1), (GUARDED,), can_fail=True, expiring=1),
    "atomic read": Scene((1, 1), (TRANSFER, Txn(1, (), (0, 1))), has_atomic_read=True),
    "atomic read, faults": Scene((1, 1), (TRANSFER,), can_fail=True, has_atomic_read=True),
    "read, missing key": Scene((MISSING, 1), (), writes=FLICKER, has_atomic_read=True),
    "scan": Scene((1, 1, 1), (TRANSFER,), can_fail=True, writes=((2, 5),), has_scan=True),
    "splits": Scene((1, 1), (TRANSFER,), attempts=2, can_fail=True, splits=True),
    "refusal": Scene((1, 1, TEXT), (Txn(0, (), (0, 1, 2)),), can_fail=True),
    "new term": Scene((1, 1), SKEW, attempts=2, moves_leader=True),
    "wide read, TTL": Scene((1, 1), (GUARDED, TRANSFER), expiring=1, has_wide_read=True),
    "atomic read, TTL": Scene((1, 1), (TRANSFER,), expiring=1, has_atomic_read=True),
    "lease": Scene((1, 1), (GUARDED, Txn(1, ((1, 1),), (0,))), leased=1),
    "lease, faults": Scene((1, 1), (TRANSFER,), can_fail=True, leased=1),
    "guard": Scene((1, 1), (FENCED,), attempts=2, can_fail=True, writes=((1, 5),)),
    "guard, splits": Scene((1, 1), (FENCED, TRANSFER), can_fail=True, splits=True),
    "hint, two copies": Scene((5, 1), (CHECKED,), attempts=2, writes=((0, 1),), has_hints=True),
    "hint, faults": Scene((1, 1), (TRANSFER,), attempts=2, can_fail=True, has_hints=True),
    "hint, write skew": Scene((1, 1), SKEW, has_hints=True, splits=True),
    "hint, TTL": Scene((1, 1), (GUARDED, TRANSFER), expiring=1, has_hints=True),
    "hint, guard": Scene(
        (1, 1), (TRANSFER._replace(is_guarded=True),), attempts=2, has_hints=True, writes=((1, 5),)
    ),
}

DEFECTS = {
    "DECIDE_IGNORES_SESSION": "retry",
    "REFUSAL_NOT_DECIDED": "retry",
    "DECIDE_IN_LATER_TERM": "three ranges",
    "ABORT_WHILE_RUNNING": "three ranges",
    "ABORT_AFTER_PROPOSAL": "three ranges",
    "FORGOTTEN_EARLY": "three ranges",
    "PREPARE_RESENT": "three ranges",
    "NO_RESOLVER": "three ranges",
    "ANSWER_BEFORE_FINISH": "three ranges",
    "WRITE_IGNORES_CLAIM": "three ranges",
    "READ_IGNORES_CLAIM": "three ranges",
    "COMPARE_UNCLAIMED": "write skew",
    "TTL_CLAIM_SHARED": "TTL",
    "CLAIMED_KEY_EXPIRES": "TTL",
    "READ_CHECKS_ONE_RANGE": "atomic read",
    "READ_COMPARES_VALUES": "read, missing key",
    "LATER_CLAIM_IGNORED": "scan",
    "DECIDE_FORWARDED": "splits",
    "SPLIT_WHILE_PREPARED": "splits",
    "RESOLVED_BY_PARENT": "splits",
    "REFUSAL_NOT_REMEMBERED": "retry",
    "MISSING_DECISION_COMMITS": "refusal",
    "FIRST_CLAIM_IGNORED": "atomic read",
    "OVERDUE_CLAIM_IGNORED": "wide read, TTL",
    "CLAIMED_LEASE_ENDS": "lease",
    "CLAIMED_LEASE_LOSES_LOCK": "lease",
    "LOCK_PASSES_AFTER_CLAIM": "lease",
    "GUARD_CHECKED_AT_PREPARE": "guard",
    "GUARD_BEFORE_SESSION": "guard",
    "GUARD_SELECTS_BRANCH": "guard",
    "HINT_TRUSTED": "hint, two copies",
    "REFUTED_IGNORES_SESSION": "hint, two copies",
    "REFUTED_NOT_REMEMBERED": "hint, two copies",
    "REFUTED_ANSWERS_DUPLICATE": "hint, two copies",
    "REFUTED_IGNORES_GUARD": "hint, guard",
}


if __name__ == "__main__":
    sys.exit(main(list(SCENES), DEFECTS, lambda scene, defect: Commit(defect, SCENES[scene])))
