#!/usr/bin/env python3
"""An exhaustive model of a consistent cut beside writes, a transaction, an expiry and an election.

The search visits all interleavings breadth first. The protocol must hold, and each variant that
leaves out one rule must fail. A range is a linearizable log, so Raft itself is not modelled.
Liveness means that a settled state is reachable from every state without a further fault.

    cuts.py             checks the protocol, then every defect
    cuts.py DEFECT...   prints a shortest schedule that each defect breaks
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple, TypeVar

T = TypeVar("T")

STATES_MAX = 1_000_000
DEFECTS = (
    "OPENED_EARLY",
    "TIMEOUT_IGNORED",
    "MARK_NOT_FIRST",
    "NEW_LEADER_MARKS",
    "MARK_NOT_COMMITTED",
    "NO_DRAIN",
    "MARKS_NOT_COMPARED",
    "OVERDUE_PART_IGNORED",
)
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


class Step(NamedTuple):
    label: str
    state: Cluster
    is_fault: bool = False


class Result(NamedTuple):
    states: int
    violation: str
    schedule: list[str]


class Cut:
    """Write B begins once write A is acknowledged. A transaction runs beside them."""

    def __init__(self, defect: str, first: int) -> None:
        self.defect = defect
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


def explore(model: Cut) -> Result:
    """Visits every state; returns the first violation with a shortest schedule to it."""
    states = [model.start()]
    numbers = {states[0]: 0}
    origin: list[tuple[int, str]] = [(0, "")]
    before: list[list[int]] = [[]]

    def schedule(number: int) -> list[str]:
        labels: list[str] = []
        while number:
            number, label = origin[number]
            labels.append(label)
        return labels[::-1]

    for number, state in enumerate(states):
        if len(states) > STATES_MAX:
            raise RuntimeError("the scene has too many states")
        if broken := model.violation(state):
            return Result(len(states), broken, schedule(number))
        for step in model.steps(state):
            target = numbers.setdefault(step.state, len(states))
            if target == len(states):
                states.append(step.state)
                origin.append((number, step.label))
                before.append([])
            if not step.is_fault:
                before[target].append(number)
    live = {number for number, state in enumerate(states) if model.is_settled(state)}
    queue = deque(live)
    while queue:
        for earlier in before[queue.popleft()]:
            if earlier not in live:
                live.add(earlier)
                queue.append(earlier)
    for number in range(len(states)):
        if number not in live:
            return Result(len(states), "no settled state is reachable", schedule(number))
    return Result(len(states), "", [])


def put(items: tuple[T, ...], index: int, item: T) -> tuple[T, ...]:
    return (*items[:index], item, *items[index + 1 :])


def check(name: str, model: Cut, shows_schedule: bool) -> bool:
    """Runs one scene; returns whether the design holds, or the defect is caught."""
    result = explore(model)
    is_expected = bool(result.violation) == bool(model.defect)
    verdict = result.violation or ("NOT CAUGHT" if model.defect else "holds")
    print(f"{name:26}{result.states:8} states  {verdict}")
    if shows_schedule or not is_expected:
        for number, label in enumerate(result.schedule, 1):
            print(f"    {number:2} {label}")
    return is_expected


def main(named: list[str]) -> int:
    if unknown := set(named) - set(DEFECTS):
        print(f"unknown: {', '.join(sorted(unknown))}; the defects are {', '.join(DEFECTS)}")
        return 2
    results = [check(f"A in range {r}", Cut("", r), False) for r in RANGES if not named]
    results += [check(name, Cut(name, HOME), bool(named)) for name in named or DEFECTS]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
