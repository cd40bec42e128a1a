"""The search and the command line that the models share.

The search visits all interleavings breadth first. The protocol must hold, and each seeded defect,
which leaves out one rule, must fail. Liveness means that a settled state is reachable from every
state without a further fault. That excludes deadlock, but not starvation.
"""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Generic, NamedTuple, TypeVar

S = TypeVar("S", bound=Hashable)
T = TypeVar("T")

STATES_MAX = 1_000_000  # per scene; a search that reaches it fails


class Step(NamedTuple):
    label: str
    state: Any
    is_fault: bool = False
    violation: str = ""


class Result(NamedTuple):
    states: int
    violation: str
    schedule: list[str]


class Model(Generic[S]):
    """A transition system. `defect` names the rule that is left out, if any."""

    def __init__(self, defect: str) -> None:
        self.defect = defect

    def start(self) -> S:
        raise NotImplementedError

    def steps(self, s: S) -> Iterator[Step]:
        raise NotImplementedError

    def violation(self, s: S) -> str:
        return ""

    def is_settled(self, s: S) -> bool:
        raise NotImplementedError


def explore(model: Model[Any]) -> Result:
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
            if step.violation:
                return Result(len(states), step.violation, [*schedule(number), step.label])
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


def check(name: str, model: Model[Any], shows_schedule: bool) -> bool:
    """Runs one scene; returns whether the design holds, or the defect is caught."""
    began = time.process_time()
    result = explore(model)
    is_expected = bool(result.violation) == bool(model.defect)
    verdict = result.violation or ("NOT CAUGHT" if model.defect else "holds")
    seconds = time.process_time() - began
    print(f"{name:26}{result.states:8} states {seconds:5.1f} s  {verdict}")
    if shows_schedule or not is_expected:
        for number, label in enumerate(result.schedule, 1):
            print(f"    {number:2} {label}")
    return is_expected


def main(
    scenes: list[str], defects: dict[str, str], build: Callable[[str, str], Model[Any]]
) -> int:
    """Checks the defects on the command line, or everything. Each defect maps to its scene."""
    named = sys.argv[1:]
    if unknown := set(named) - set(defects):
        print(f"unknown: {', '.join(sorted(unknown))}; the defects are {', '.join(defects)}")
        return 2
    results = [] if named else [check(scene, build(scene, ""), False) for scene in scenes]
    results += [check(name, build(defects[name], name), bool(named)) for name in named or defects]
    return 0 if all(results) else 1
