"""Breadth-first search of all reachable states, with a check that each can still terminate.

The first state that breaks an invariant has the shortest trace. If none does, the graph is walked
backwards from the final states without faults. A state that is not reached that way can never
terminate (I6).
"""

from __future__ import annotations

import gc
from array import array
from collections.abc import Callable
from typing import Any, NamedTuple

from tests.models.exhaustive.state import State
from tests.models.exhaustive.transitions import SearchWorld
from tests.models.simulation.checkers import Violation


class SearchResult(NamedTuple):
    """Result of a search: the number of states explored, and of those still `waiting`.

    If none is waiting and there is no violation, no bad state exists.
    """

    states: int
    moves: int
    waiting: int
    violation: Violation | None
    trace: list[str]

    def format_trace(self) -> str:
        """The shortest path to the violation, followed by the violation."""
        return "\n".join([*self.trace, str(self.violation)])


PROGRESS_INTERVAL = 1_000
"""Number of states explored between two calls of `go_on`."""

ShouldContinue = Callable[[int, int], bool]


def search(world: SearchWorld, go_on: ShouldContinue | None = None) -> SearchResult:
    """Explore a world's states until all are explored or an invariant breaks.

    `go_on` is called periodically with the numbers of explored and waiting states. The search stops
    if it returns False.
    """
    collected = gc.isenabled()
    gc.disable()  # nothing here is garbage, and there are millions of it
    try:
        return _Search(world).run(go_on)
    finally:
        if collected:
            gc.enable()


def reached(world: SearchWorld) -> list[State]:
    """All states of a world that breaks no invariant."""
    states = _Search(world)
    states.run(None)
    return states.states


class _Search:
    def __init__(self, world: SearchWorld) -> None:
        self.world = world
        start = world.start()
        self.states = [start]
        self.numbers = {start: 0}
        self.parents = array("i", [-1])
        self.labels: list[Any] = [("begins",)]
        self.healing_from = array("i")
        self.healing_to = array("i")
        self.moves = 0

    def run(self, go_on: ShouldContinue | None) -> SearchResult:
        number = 0
        while number < len(self.states):
            violation = self._expand(number)
            if violation is not None:
                return self._found(violation, self._trace(number))
            number += 1
            if go_on is not None and number % PROGRESS_INTERVAL == 0:
                waiting = len(self.states) - number
                if waiting and not go_on(number, waiting):
                    return SearchResult(number, self.moves, waiting, None, [])
        stuck = self._first_without_end()
        if stuck is None:
            return SearchResult(len(self.states), self.moves, 0, None, [])
        violation = Violation("I6", "from here on nothing leads to an end")
        return self._found(violation, self._trace(stuck))

    def _expand(self, number: int) -> Violation | None:
        numbers, states = self.numbers, self.states
        try:
            for label, fault, following in self.world.moves(states[number]):
                self.moves += 1
                known = numbers.setdefault(following, len(states))
                if known == len(states):
                    states.append(following)
                    self.parents.append(number)
                    self.labels.append(label)
                if not fault and known != number:
                    self.healing_from.append(number)
                    self.healing_to.append(known)
        except Violation as violation:
            return violation
        return None

    def _first_without_end(self) -> int | None:
        # Each target's sources are stored in one flat array from `begins[target]`, to save memory.
        begins = array("i", bytes(4 * (len(self.states) + 1)))
        for target in self.healing_to:
            begins[target] += 1
        for number in range(len(self.states)):
            begins[number + 1] += begins[number]
        before = array("i", bytes(4 * len(self.healing_from)))
        for source, target in zip(self.healing_from, self.healing_to, strict=True):
            begins[target] -= 1
            before[begins[target]] = source
        ends = bytearray(len(self.states))
        waiting = [n for n, state in enumerate(self.states) if self.world.is_end(state)]
        for number in waiting:
            ends[number] = 1
        while waiting:
            target = waiting.pop()
            for source in before[begins[target] : begins[target + 1]]:
                if not ends[source]:
                    ends[source] = 1
                    waiting.append(source)
        stuck = ends.find(0)
        return None if stuck < 0 else stuck

    def _trace(self, number: int) -> list[str]:
        lines = []
        last = number
        while number >= 0:
            lines.append(self.world.format_label(self.labels[number]))
            number = self.parents[number]
        return [*reversed(lines), *self.world.describe(self.states[last])]

    def _found(self, violation: Violation, trace: list[str]) -> SearchResult:
        if violation.name != "I6":
            trace = [*trace, f"then: {self.world.format_label(self.world.last)}"]
        return SearchResult(len(self.states), self.moves, 0, violation, trace)
