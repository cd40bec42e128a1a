#!/usr/bin/env -S python3 -B
"""Exhaustive models of consistent cuts.

`Cut` runs beside writes, a transaction, an expiry and an election. `ScanCut` has the further rules
for snapshot scans. A range is a linearizable log, so Raft itself is not modelled.

    cuts.py             checks the protocol, then every defect
    cuts.py DEFECT...   prints a shortest schedule that each defect breaks
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import NamedTuple

from search import Model, Step, main, put

RANGES = NODES = (0, 1)
HOME, PART = 0, 1


class Node(NamedTuple):
    gate: str = "before"  # then "closed" and "open"; or "timed out", which lets entries pass too
    holds: bool = False  # Decides


class Cluster(NamedTuple):
    nodes: tuple[Node, ...] = (Node(), Node())
    # A, B: writes; P, D, F, G: Prepare, Decide, Finish, Forget; E: a key that P has read expires
    logs: tuple[str, ...] = ("", "")
    leaders: tuple[int, ...] = (0, 1)
    is_steady: tuple[bool, ...] = (True, True)  # its leader was elected before that gate closed
    marks: tuple[int, ...] = (-1, -1)  # length of the log at the Mark
    deposed: tuple[int, int, int] | None = None  # range, node, and the length of the log it knows
    drained: frozenset[int] = frozenset()
    had_fault: bool = False


class Cut(Model[Cluster]):
    """Write B begins once write A is acknowledged. A transaction runs beside them."""

    def __init__(self, defect: str, first: int) -> None:
        super().__init__(defect)
        writes = [(first, "A"), (1 - first, "B")]
        self.chains = [writes, [(PART, "P"), (HOME, "D"), (PART, "F"), (HOME, "G")]]

    def start(self) -> Cluster:
        return Cluster()

    def owes_mark(self, s: Cluster, r: int) -> bool:
        gate = s.nodes[s.leaders[r]].gate
        is_valid = gate == "open" or (gate == "timed out" and self.defect == "TIMEOUT_IGNORED")
        is_steady = s.is_steady[r] or self.defect == "NEW_LEADER_MARKS"
        return is_valid and is_steady and s.marks[r] < 0

    def steps(self, s: Cluster) -> Iterator[Step]:
        for chain in self.chains:
            r, entry = next(((r, e) for r, e in chain if e not in s.logs[r]), (0, ""))
            node = s.nodes[s.leaders[r]]
            waits = node.gate == "closed" or (entry == "D" and node.holds)
            if (
                entry
                and not waits
                and not (self.owes_mark(s, r) and self.defect != "MARK_NOT_FIRST")
            ):
                yield Step(
                    f"range {r} appends {entry}", s._replace(logs=put(s.logs, r, s.logs[r] + entry))
                )
        for r in RANGES:
            if self.owes_mark(s, r):
                yield Step(
                    f"range {r} commits its Mark", s._replace(marks=put(s.marks, r, len(s.logs[r])))
                )
            if not s.deposed:
                n = 1 - s.leaders[r]
                after = s._replace(
                    leaders=put(s.leaders, r, n),
                    is_steady=put(s.is_steady, r, s.nodes[n].gate == "before"),
                    deposed=(r, s.leaders[r], len(s.logs[r])),
                    had_fault=True,
                )
                yield Step(f"node {n} is elected in range {r}", after, True)
        # No gate holds back time: the Mark itself advances the clock of its range.
        if "P" in s.logs[PART] and "E" not in s.logs[PART]:
            expired = s._replace(logs=put(s.logs, PART, s.logs[PART] + "E"), had_fault=True)
            yield Step("a key that the transaction requires expires", expired, True)
        if s.deposed and self.defect == "MARK_NOT_COMMITTED":
            r, n, length = s.deposed
            if s.nodes[n].gate == "open" and s.marks[r] < 0:
                yield Step(
                    f"the deposed leader marks range {r}", s._replace(marks=put(s.marks, r, length))
                )
        for n in NODES:
            yield from self.node_steps(s, n)

    def node_steps(self, s: Cluster, n: int) -> Iterator[Step]:
        node = s.nodes[n]

        def become(new: Node) -> Cluster:
            return s._replace(nodes=put(s.nodes, n, new))

        if node.gate == "before" and n not in s.drained:
            if not node.holds:
                yield Step(f"node {n} holds Decides", become(node._replace(holds=True)))
            is_busy = s.leaders[HOME] == n and "D" in s.logs[HOME] and "F" not in s.logs[PART]
            if node.holds and (not is_busy or self.defect == "NO_DRAIN"):
                yield Step(f"node {n} has drained", s._replace(drained=s.drained | {n}))
        if node.gate == "before" and n in s.drained and node.holds:
            late = become(Node())._replace(had_fault=True)
            yield Step(f"node {n} stops holding Decides: its time is up", late, True)
        if node.gate == "before" and len(s.drained) == len(NODES):
            yield Step(f"node {n} closes its gate", become(node._replace(gate="closed")))
        if node.gate == "closed":
            if all(x.gate != "before" for x in s.nodes) or self.defect == "OPENED_EARLY":
                yield Step(f"node {n} opens its gate", become(Node("open")))
            late = become(Node("timed out"))._replace(had_fault=True)
            yield Step(f"the gate of node {n} times out", late, True)

    def violation(self, s: Cluster) -> str:
        if min(s.marks) < 0:
            return ""
        cut = "".join(log[:mark] for log, mark in zip(s.logs, s.marks, strict=True))
        # Each Mark lists the prepared parts and the decision records of its range.
        is_prepared, is_recorded = "P" in cut and "F" not in cut, "D" in cut and "G" not in cut
        if is_prepared and is_recorded and self.defect != "MARKS_NOT_COMPARED":
            return "" if s.had_fault else "a cut failed without a fault"
        # It also reports an overdue part, which makes the cut invalid.
        if is_prepared and "E" in cut and self.defect != "OVERDUE_PART_IGNORED":
            return ""
        if "E" in cut and "D" not in cut and "D" in s.logs[HOME]:
            return "the cut lacks a key, and also the transaction that required it"
        if "B" in cut and "A" not in cut:
            return "the cut has B without A"
        return "the cut has half a transaction" if ("D" in cut) != ("F" in cut) else ""

    def is_settled(self, s: Cluster) -> bool:
        is_written = all(e in s.logs[r] for chain in self.chains for r, e in chain)
        return is_written and (s.had_fault or min(s.marks) >= 0)


class Range(NamedTuple):
    gate: str = "before"  # then "closed", "settled" and "open"
    # W: a write; T: a command that only advances range time; M: the Mark. An entry is in lower case
    # if its time is past the TTL of a key.
    log: str = ""
    applied: int = 0
    is_late: bool = False  # the leader's clock is past that TTL
    had_expired: bool = False  # when the range settled

    def view(self) -> tuple[bool, bool]:
        """Returns whether a reader sees the write, and whether it sees the expiry."""
        entries = self.log[: self.applied]
        return "W" in entries.upper(), entries != entries.upper()


class Keyspace(NamedTuple):
    ranges: tuple[Range, ...] = (Range(), Range())
    moments: frozenset[tuple[tuple[bool, bool], ...]] = frozenset()  # since the first gate closed


class ScanCut(Model[Keyspace]):
    """Entries are applied some time after they pass the gate. The cut must show one moment."""

    def start(self) -> Keyspace:
        return Keyspace()

    def steps(self, s: Keyspace) -> Iterator[Step]:
        for r in RANGES:
            for label, after in self.range_steps(s, r):
                ranges, moments = put(s.ranges, r, after), s.moments
                if any(x.gate != "before" for x in ranges):
                    moments |= {tuple(x.view() for x in ranges)}
                yield Step(f"range {r} {label}", Keyspace(ranges, moments))

    def range_steps(self, s: Keyspace, r: int) -> Iterator[tuple[str, Range]]:
        own = s.ranges[r]

        def append(entry: str) -> Range:
            return own._replace(log=own.log + (entry.lower() if own.is_late else entry))

        if r == PART and not own.is_late:
            yield "passes the TTL of its key", own._replace(is_late=True)
        for entry in "WT" if own.is_late else "W":
            if own.gate in ("before", "open") and entry not in own.log.upper():
                yield f"appends {entry}", append(entry)
        is_behind = own.applied < len(own.log)
        if is_behind:
            yield f"applies {own.log[own.applied]}", own._replace(applied=own.applied + 1)
        if own.gate == "before":
            yield "closes its gate", own._replace(gate="closed")
        if own.gate == "closed" and (not is_behind or self.defect == "NOT_SETTLED"):
            yield "settles", own._replace(gate="settled", had_expired=own.view()[1])
        if own.gate == "settled" and all(x.gate in ("settled", "open") for x in s.ranges):
            yield "opens its gate and appends M", append("M")._replace(gate="open")

    def violation(self, s: Keyspace) -> str:
        if not self.is_settled(s):
            return ""
        cut = []
        for own in s.ranges:
            has_write, has_expired = own._replace(applied=own.log.upper().index("M") + 1).view()
            cut.append(
                (has_write, has_expired if self.defect == "TTL_JUDGED_AT_MARK" else own.had_expired)
            )
        return "" if tuple(cut) in s.moments else "the cut shows a state that never existed"

    def is_settled(self, s: Keyspace) -> bool:
        return all("M" in x.log[: x.applied].upper() for x in s.ranges)


FIRST_WRITES = {"A at the home": HOME, "A at the part": PART}
DEFECTS = {
    "OPENED_EARLY": "A at the home",
    "TIMEOUT_IGNORED": "A at the home",
    "MARK_NOT_FIRST": "A at the home",
    "NEW_LEADER_MARKS": "A at the home",
    "MARK_NOT_COMMITTED": "A at the home",
    "NO_DRAIN": "A at the home",
    "MARKS_NOT_COMPARED": "A at the home",
    "OVERDUE_PART_IGNORED": "A at the home",
    "NOT_SETTLED": "scan",
    "TTL_JUDGED_AT_MARK": "scan",
}


def model_of(scene: str, defect: str) -> Cut | ScanCut:
    return ScanCut(defect) if scene == "scan" else Cut(defect, FIRST_WRITES[scene])


if __name__ == "__main__":
    sys.exit(main([*FIRST_WRITES, "scan"], DEFECTS, model_of))
