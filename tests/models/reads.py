#!/usr/bin/env -S python3 -B
"""An exhaustive model of the confirmation of linearizable reads from published votes.

Replica A leads term 1, and appends the entries of the scene. B may win term 2 at any time. There
are no clocks and no leases, so that also stands for a transfer of leadership. One replica has a
read. Its view of the term and of the voters is arbitrary, because openraft's metrics may be late.

The read index must cover all that any replica had applied when the read began. A client may have
seen that state. And if the entry is a split, the new range may already have accepted writes.

    reads.py             checks the protocol, then every defect
    reads.py DEFECT...   prints a schedule in which each defect returns a stale read
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from search import Model, Step, main, put

NAMES = "ABCDE"
A, B = 0, 1
LEADERS = {1: A, 2: B}
NOT_BEGUN = -1

Voters = tuple[str, ...]  # one set of names, or two during a change of membership


class Scene(NamedTuple):
    replicas: int
    log: tuple[Voters, ...]  # the voters at each index; index 0 is committed at the start
    reader: int
    restarts: int = 0


class Request(NamedTuple):
    term: int
    voters: Voters
    confirmed: str = ""  # the replicas that have confirmed it
    read_index: int = 0


class World(NamedTuple):
    votes: tuple[int, ...]  # by replica: the durable term
    published: tuple[int, ...]
    ends: tuple[int, ...]  # by replica: its last entry of term 1
    restarts: int
    a_leads: bool = True
    a_voters: int = 0  # the index whose voters A has published
    a_decided: int = 0  # the commit index in openraft's core
    a_commit: int = 0  # the published one
    b_phase: str = ""  # then "elected", and "committed" with its first entry
    applied: int = 0  # the highest index that any replica has applied
    needed: int = NOT_BEGUN  # that index when the read began
    request: Request | None = None


def is_quorum(voters: Voters, names: Iterable[str]) -> bool:
    agreeing = set(names)
    return all(2 * len(agreeing & set(part)) > len(part) for part in voters)


class Reads(Model[World]):
    def __init__(self, defect: str, scene: Scene) -> None:
        super().__init__(defect)
        self.scene = scene
        self.replicas = range(scene.replicas)

    def start(self) -> World:
        count = self.scene.replicas
        return World((1,) * count, (1,) * count, (0,) * count, self.scene.restarts)

    def steps(self, s: World) -> Iterator[Step]:
        yield from self.lead(s)
        yield from self.elect(s)
        yield from self.restart(s)
        yield from self.read(s)

    def lead(self, s: World) -> Iterator[Step]:
        """The steps of A in term 1."""
        if not s.a_leads or s.votes[A] != 1:
            return
        log, end = self.scene.log, s.ends[A]
        is_changing = log[end] != log[s.a_decided]
        if end + 1 < len(log) and not is_changing:
            voters = s.a_voters if self.defect == "VOTERS_PUBLISHED_LATE" else end + 1
            yield Step("A appends", s._replace(ends=put(s.ends, A, end + 1), a_voters=voters))
        if s.a_voters < end:
            yield Step("A publishes its voters", s._replace(a_voters=end))
        for r in self.replicas:
            if s.votes[r] == 1 and s.ends[r] < end:
                yield Step(f"{NAMES[r]} appends", s._replace(ends=put(s.ends, r, s.ends[r] + 1)))
        if is_quorum(log[end], (NAMES[r] for r in self.replicas if s.ends[r] > s.a_decided)):
            yield Step("A commits", s._replace(a_decided=s.a_decided + 1))
        if s.a_decided > s.a_commit:
            applied = s._replace(applied=max(s.applied, s.a_decided))
            yield Step("A saves and applies the commit", applied._replace(a_commit=s.a_decided))
            commit = s.a_commit if self.defect == "COMMIT_PUBLISHED_LATE" else s.a_decided
            yield Step("A sends the commit, which is applied", applied._replace(a_commit=commit))

    def elect(self, s: World) -> Iterator[Step]:
        """The steps of term 2."""
        for r in self.replicas:
            name = NAMES[r]
            may_vote = r == B or (s.votes[B] == 2 and s.ends[B] >= s.ends[r])
            if may_vote and s.published[r] == 1:
                yield Step(f"{name} publishes 2", s._replace(published=put(s.published, r, 2)))
            is_published = s.published[r] == 2 or self.defect == "VOTE_PUBLISHED_LATE"
            if may_vote and s.votes[r] == 1 and is_published:
                yield Step(f"{name} votes for B", s._replace(votes=put(s.votes, r, 2)))
        if not s.b_phase and s.votes[B] == 2:
            supporters = (NAMES[r] for r in self.replicas if s.votes[r] == 2)
            if is_quorum(self.scene.log[s.ends[B]], supporters):
                yield Step("B wins", s._replace(b_phase="elected"))
        if s.b_phase == "elected":
            yield Step("B commits", s._replace(b_phase="committed", applied=s.ends[B] + 1))

    def restart(self, s: World) -> Iterator[Step]:
        for r in self.replicas if s.restarts else ():
            vote = 1 if self.defect == "VOTE_NOT_RESTORED" else s.votes[r]
            after = s._replace(restarts=s.restarts - 1, published=put(s.published, r, vote))
            if r == A:
                # The commit index is not durable.
                leads = s.a_leads and self.defect == "LEADER_RESUMES"
                after = after._replace(a_leads=leads, a_decided=0, a_commit=0)
            if r == self.scene.reader:
                after = after._replace(needed=NOT_BEGUN, request=None)
            yield Step(f"{NAMES[r]} restarts", after, is_fault=True)

    def read(self, s: World) -> Iterator[Step]:
        may_join = s.request is None or self.defect == "RESPONSE_SERVES_LATER_READ"
        if s.needed == NOT_BEGUN and may_join:
            yield Step("the read begins", s._replace(needed=s.applied))
        if s.request is None:
            if s.needed != NOT_BEGUN or self.defect == "RESPONSE_SERVES_LATER_READ":
                for request in self.views():
                    label = f"the reader asks about term {request.term} of {request.voters[0]}"
                    yield Step(label, s._replace(request=request))
            return
        for r in self.replicas:
            if NAMES[r] not in s.request.confirmed and (after := self.confirm(s, s.request, r)):
                yield Step(f"{NAMES[r]} confirms", s._replace(request=after))

    def views(self) -> Iterator[Request]:
        for voters in dict.fromkeys(self.scene.log):
            if len(voters) == 1:
                yield from (Request(term, voters) for term in LEADERS)

    def confirm(self, s: World, request: Request, r: int) -> Request | None:
        """Returns the request with the confirmation of `r`, unless that refuses."""
        if s.published[r] != request.term:
            return None
        confirmed = request._replace(confirmed="".join(sorted(request.confirmed + NAMES[r])))
        if r != LEADERS[request.term]:
            return confirmed
        if r == A:
            is_ready, index, voters = s.a_leads, s.a_commit, self.scene.log[s.a_voters]
        elif s.b_phase == "committed":
            is_ready, index, voters = True, s.ends[B] + 1, self.scene.log[s.ends[B]]
        else:
            is_ready = s.b_phase == "elected" and self.defect == "NEW_LEADER_REPORTS"
            index, voters = 0, self.scene.log[s.ends[B]]
        is_current = voters == request.voters or self.defect == "VOTERS_NOT_COMPARED"
        return confirmed._replace(read_index=index) if is_ready and is_current else None

    def violation(self, s: World) -> str:
        request = s.request
        if request is None or NAMES[LEADERS[request.term]] not in request.confirmed:
            return ""
        if self.defect == "LEARNER_COUNTED":
            is_confirmed = 2 * len(request.confirmed) > len(request.voters[0])
        else:
            is_confirmed = is_quorum(request.voters, request.confirmed)
        return "stale read" if is_confirmed and request.read_index < s.needed else ""


def steady(voters: str) -> tuple[Voters, ...]:
    """Returns a log with one write or split."""
    return ((voters,),) * 2


def change(old: str, new: str) -> tuple[Voters, ...]:
    return ((old,), (old, new), (new,))


SCENES = {
    "read at the leader": Scene(3, steady("ABC"), reader=0, restarts=2),
    "read at a follower": Scene(3, steady("ABC"), reader=2, restarts=2),
    "read at a learner": Scene(4, steady("ABC"), reader=3, restarts=1),
    "five voters": Scene(5, steady("ABCDE"), reader=4),
    "one voter becomes three": Scene(3, change("A", "ABC"), reader=0, restarts=1),
    "three voters become one": Scene(3, change("ABC", "B"), reader=2, restarts=1),
    "a follower is replaced": Scene(4, change("ABC", "ABD"), reader=2),
    "the leader is replaced": Scene(4, change("ABC", "BCD"), reader=3),
}

DEFECTS = {
    "VOTE_PUBLISHED_LATE": "read at a follower",
    "VOTE_NOT_RESTORED": "read at the leader",
    "RESPONSE_SERVES_LATER_READ": "read at the leader",
    "LEARNER_COUNTED": "read at a learner",
    "COMMIT_PUBLISHED_LATE": "read at the leader",
    "NEW_LEADER_REPORTS": "read at a follower",
    "LEADER_RESUMES": "read at a follower",
    "VOTERS_PUBLISHED_LATE": "the leader is replaced",
    "VOTERS_NOT_COMPARED": "one voter becomes three",
}


if __name__ == "__main__":
    sys.exit(main(list(SCENES), DEFECTS, lambda scene, defect: Reads(defect, SCENES[scene])))
