#!/usr/bin/env -S python3 -B
"""An exhaustive model of a snapshot of busy keys, which is a transaction that only reads.

It claims its interval in every part. If a key there has a TTL, the claim is exclusive, and keeps
the key from expiring. Its points are the votes, and the state of the home at Decide. Each range has
a key that is written once, and may have one that expires. A claim delays the end of a lease like a
write, so that is left out.

An expiry has no response, so it may take effect at any moment from the end of its TTL until a
client has seen it. The snapshot may take effect at any moment of its request. The model keeps all
orders that explain what the clients have seen. The history is strictly serializable as long as one
remains.

    snapshots.py             checks the protocol, then every defect
    snapshots.py DEFECT...   prints a shortest schedule that each defect breaks
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import NamedTuple

from search import Model, Step, main, put

HOME, PARTS, RANGES = 0, (1, 2), (0, 1, 2)
Ranges = frozenset[int]
View = tuple[bool, bool]  # of a range: whether it has the write, and the expiry


class Scene(NamedTuple):
    expiring: tuple[int, ...]  # the ranges that have a key with a TTL


class Order(NamedTuple):
    expired: Ranges = frozenset()
    snapshot: tuple[View, ...] = ()  # empty until it has taken effect


class World(NamedTuple):
    orders: frozenset[Order] = frozenset({Order()})
    written: Ranges = frozenset()
    expired: Ranges = frozenset()
    phase: str = "idle"  # then "preparing", "decided" and "over"
    claimed: Ranges = frozenset()
    exclusive: Ranges = frozenset()
    points: tuple[View | None, ...] = (None, None, None)
    confirmed: Ranges = frozenset()  # the parts that have responded to Finish


def with_point(s: World, r: int) -> World:
    return s._replace(points=put(s.points, r, (r in s.written, r in s.expired)))


def may_return(s: World, snapshot: tuple[View, ...]) -> bool:
    """Whether the points can still turn out so. Dropping other orders keeps the search small."""
    for r, (is_written, is_expired) in enumerate(snapshot):
        if s.points[r] is None:
            if (r in s.written and not is_written) or (r in s.expired and not is_expired):
                return False
        elif s.points[r] != (is_written, is_expired):
            return False
    return True


def released(s: World, r: int) -> World:
    return s._replace(claimed=s.claimed - {r}, exclusive=s.exclusive - {r})


class Snapshot(Model[World]):
    def __init__(self, defect: str, scene: Scene) -> None:
        super().__init__(defect)
        self.scene = scene

    def start(self) -> World:
        return self.with_all_orders(World())

    def steps(self, s: World) -> Iterator[Step]:
        if s.phase != "over":
            for label, after in (*self.clients(s), *self.coordinate(s)):
                yield Step(label, self.with_all_orders(after))

    def with_all_orders(self, s: World) -> World:
        """Adds the orders in which expiries or the snapshot take effect now."""
        orders, pending = set(s.orders), list(s.orders)
        while pending:
            order = pending.pop()
            later = {order._replace(expired=order.expired | {r}) for r in s.expired}
            if s.phase in ("preparing", "decided") and not order.snapshot:
                views = tuple((r in s.written, r in order.expired) for r in RANGES)
                later.add(order._replace(snapshot=views))
            pending += later - orders
            orders |= later
        return s._replace(orders=frozenset(x for x in orders if may_return(s, x.snapshot)))

    def clients(self, s: World) -> Iterator[tuple[str, World]]:
        for r in RANGES:
            if r not in s.written and (r not in s.claimed or self.defect == "INTERVAL_UNCLAIMED"):
                yield f"a write in range {r} is acknowledged", s._replace(written=s.written | {r})
        for r in self.scene.expiring:
            is_expired = r in s.expired
            seen = s._replace(
                orders=frozenset(x for x in s.orders if (r in x.expired) == is_expired)
            )
            if is_expired:
                # A watch waits for no claim.
                yield f"a watch reports the expiry in range {r}", seen
                continue
            if r not in s.exclusive:
                yield f"a read finds the key with the TTL in range {r}", seen
            if r not in s.claimed or self.defect == "TTL_NOT_PRESERVED":
                yield f"the TTL in range {r} passes", s._replace(expired=s.expired | {r})

    def coordinate(self, s: World) -> Iterator[tuple[str, World]]:
        if s.phase == "idle":
            yield "the snapshot begins", s._replace(phase="preparing")
        elif s.phase == "preparing":
            for r in (r for r in PARTS if not s.points[r]):
                yield f"range {r} applies Prepare", self.prepare(s, r)
            for r in sorted(s.claimed):
                yield f"range {r} cannot reach the home, and aborts", released(s, r)
            if all(s.points[r] for r in PARTS):
                yield "the home applies Decide", with_point(s, HOME)._replace(phase="decided")
        elif s.confirmed == set(PARTS):
            orders = frozenset(x for x in s.orders if x.snapshot == s.points)
            yield (
                f"the snapshot returns (written, expired) = {s.points}",
                World(orders, phase="over"),
            )
        else:
            for r in sorted(set(PARTS) - s.confirmed):
                yield from self.finish(s, r)

    def prepare(self, s: World, r: int) -> World:
        if r in self.scene.expiring and r not in s.expired:
            s = s._replace(exclusive=s.exclusive | {r})
        return with_point(s._replace(claimed=s.claimed | {r}), r)

    def finish(self, s: World, r: int) -> Iterator[tuple[str, World]]:
        if r in s.claimed:
            yield f"range {r} asks the home, and finishes by itself", released(s, r)
        if r in s.claimed or self.defect == "EARLY_END_IGNORED":
            yield f"range {r} applies Finish", released(s, r)._replace(confirmed=s.confirmed | {r})
        else:
            yield f"Finish finds no part in range {r}, so the attempt fails", World(phase="over")

    def violation(self, s: World) -> str:
        return "" if s.orders else "the snapshot shows a state that never existed"

    def is_settled(self, s: World) -> bool:
        return s.phase == "over"


SCENES = {
    "no TTL": Scene(()),
    "TTL in a part": Scene((1,)),
    "TTL in both parts": Scene(PARTS),
    "TTL in home and part": Scene((HOME, 1)),
}

DEFECTS = {
    "INTERVAL_UNCLAIMED": "no TTL",
    "EARLY_END_IGNORED": "no TTL",
    "TTL_NOT_PRESERVED": "TTL in a part",
}


if __name__ == "__main__":
    sys.exit(main(list(SCENES), DEFECTS, lambda scene, defect: Snapshot(defect, SCENES[scene])))
