"""The search and the command line that the models share.

The search visits all interleavings breadth first. The protocol must hold, and each seeded defect,
which leaves out one rule, must fail. There are two checks of liveness, and both assume that faults
stop eventually:

* A settled state is reachable from every state. That excludes deadlock, but not starvation.
* No request waits forever in a weakly fair run: one in which each actor that can always take a step
  eventually takes one. This check applies to models that report their waiting requests.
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
    actor: Hashable = None  # who owes this step; without one, the step may never happen


class Edge(NamedTuple):
    target: int
    actor: Hashable
    label: str


Graph = dict[int, list[Edge]]  # by state number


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
        return True

    def waiting(self, s: S) -> list[str]:
        """Names the unserved requests. A name must be absent in between two of its requests."""
        return []


def explore(model: Model[Any]) -> Result:
    """Visits every state; returns the first violation with a shortest schedule to it."""
    states = [model.start()]
    numbers = {states[0]: 0}
    origin: list[tuple[int, str]] = [(0, "")]
    before: list[list[int]] = [[]]
    waits: dict[str, Graph] = {}  # by request: the states in which it waits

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
        edges: list[Edge] = []
        waiting = model.waiting(state)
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
                if waiting:
                    edges.append(Edge(target, step.actor, step.label))
        if waiting and not actors(edges):
            return Result(len(states), f"deadlock of {', '.join(waiting)}", schedule(number))
        for request in waiting:
            waits.setdefault(request, {})[number] = edges
    for request, graph in waits.items():
        if fair := [found for found in components(graph) if is_fair(graph, found)]:
            component = min(fair, key=min)
            labels = [*schedule(min(component)), "and then forever:", *cycle(graph, component)]
            return Result(len(states), f"{request} starves", labels)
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


def actors(edges: list[Edge]) -> set[Hashable]:
    return {edge.actor for edge in edges} - {None}


def components(graph: Graph) -> Iterator[set[int]]:
    """Yields the strongly connected components (Tarjan), and ignores edges that leave the graph."""
    low: dict[int, int] = {}  # the lowest reachable position in `stack`; `done` once yielded
    done = len(graph)
    for root in graph:
        if root in low:
            continue
        low[root] = 0
        stack, path = [root], [(root, 0, iter(graph[root]))]
        while path:
            number, position, edges = path[-1]
            for target, _, _ in edges:
                if target in low:
                    low[number] = min(low[number], low[target])
                elif target in graph:
                    low[target] = len(stack)
                    path.append((target, len(stack), iter(graph[target])))
                    stack.append(target)
                    break
            else:
                path.pop()
                if low[number] == position:
                    yield set(stack[position:])
                    low.update(dict.fromkeys(stack[position:], done))
                    del stack[position:]
                else:
                    parent = path[-1][0]
                    low[parent] = min(low[parent], low[number])


def is_fair(graph: Graph, component: set[int]) -> bool:
    """Whether a weakly fair run can stay in the component forever."""
    owing = actors(graph[min(component)])
    for number in component:
        owing &= actors(graph[number])
        owing -= actors([edge for edge in graph[number] if edge.target in component])
    return not owing


def cycle(graph: Graph, component: set[int]) -> list[str]:
    """Returns a weakly fair cycle through the first state of a component that has one."""
    first = min(component)
    owing = actors(graph[first])
    walk = [Edge(first, None, "")]
    while owing or walk[-1].target != first:
        queue, seen = deque([walk]), {walk[-1].target}
        while queue:
            path = queue.popleft()
            for edge in (x for x in graph[path[-1].target] if x.target in component):
                still = (owing - {edge.actor}) & actors(graph[edge.target])
                if still != owing or (not owing and edge.target == first):
                    walk, owing = [*path, edge], still
                    queue.clear()
                    break
                if edge.target not in seen:
                    seen.add(edge.target)
                    queue.append([*path, edge])
    return [edge.label for edge in walk[1:]]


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
