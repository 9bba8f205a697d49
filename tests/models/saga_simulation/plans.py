"""Random saga functions: graphs of steps of all kinds.

A plan is generated once from its seed; `main` is the coroutine function that follows it,
identically at every replay. The behaviour of each attempt is generated in advance too, so that two
worlds with the same seed differ only in their faults.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from random import Random
from typing import Any, NamedTuple

from msgspec.structs import replace

from syncpoint.saga.core.model import StepId, StepMode, StepPolicy
from tests.models.saga_simulation.function import Failure, FunctionBug, SimulatedFunction

SUCCEEDS, DECLARES, DECLARES_LATE, FAILS, FAILS_LATE = range(5)
"""The behaviour of one attempt; `LATE` means after it has taken effect."""


class Behaviour(NamedTuple):
    """The behaviour of a step's successive attempts; the last one repeats indefinitely.

    A service that forgets keys repeats the work of a plain step, or rejects the second call.
    """

    attempts: tuple[int, ...]
    compensation: tuple[int, ...]
    forgets_keys: bool


class StepSpec(NamedTuple):
    name: str
    kind: StepPolicy
    behaviour: Behaviour


class Node(NamedTuple):
    """A part of a plan: a shape, its parts, and a number that some shapes need."""

    shape: str
    parts: tuple[Any, ...] = ()
    number: float = 0.0


class Plan:
    """One saga function with all of its steps."""

    def __init__(self, draw: Random, size: int, *, parks: bool) -> None:
        self.parks = parks
        self.steps: dict[StepId, StepSpec] = {}
        self._draw = draw
        self._has_pivot = draw.random() < 0.55
        before = [self._node(2, past=False) for _ in range(1 + int(draw.random() * size))]
        parts = list(before)
        if draw.random() < 0.2:
            parts.append(Node("raise", ("before",)))
        if self._has_pivot:
            parts.append(self._pivot())
            after = [self._node(1, past=True) for _ in range(int(draw.random() * (size + 1)))]
            parts += after
            if draw.random() < 0.06:
                parts.append(Node("raise", ("after",)))
        self.events = 0
        """The number of events that the function waits for."""
        self.root = Node("sequence", tuple(self._with_events(parts, draw.random())))

    def insert_bug(self, draw: Random, is_repaired: Callable[[], bool]) -> None:
        """Make the function raise an undeclared exception at some point, until it is repaired."""
        parts = list(self.root.parts)
        parts.insert(draw.randint(0, len(parts)), Node("bug", (is_repaired,)))
        self.root = Node("sequence", tuple(parts))

    def _with_events(self, parts: list[Node], seed: float) -> Iterator[Node]:
        """Insert event waits between the parts of some plans, a few with a timeout."""
        draw = Random(f"events {seed}")
        is_waiting = draw.random() < 0.4
        for part in parts:
            if is_waiting and draw.random() < 0.5:
                self.events += 1
                event = Node("event", (draw.choice("ab"),))
                if draw.random() < 0.4:
                    limited = Node("timeout", (event,), 3.0 * draw.random())
                    event = Node("catch", (limited, Node("sequence")))
                yield event
            yield part

    def _pivot(self) -> Node:
        """Generate the pivot: usually alone, else concurrent (rejected) or under a timeout."""
        pivot = Node("step", (self._spec(pivot=True, past=False),))
        roll = self._draw.random()
        if roll < 0.15:
            concurrent = self._node(0, past=False)
            if roll < 0.05:  # the other step is requested while the pivot runs
                concurrent = Node("sequence", (Node("sleep", (), 0.1 * roll), concurrent))
            return Node("gather", (pivot, concurrent) if roll < 0.1 else (concurrent, pivot))
        return Node("timeout", (pivot,), 0.2 * self._draw.random()) if roll < 0.3 else pivot

    def _node(self, depth: int, *, past: bool) -> Node:
        draw = self._draw.random
        if depth == 0 or draw() < 0.45:
            return Node("step", (self._spec(pivot=False, past=past),))
        shape = self._draw.choice(
            (
                "sequence",
                "gather",
                "group",
                "group",
                "catch",
                "timeout",
                "race",
                "sleep",
                "version",
                "version",
            )
        )
        if shape == "sleep":
            return Node("sleep", (), draw())
        count = {"timeout": 1, "catch": 2, "race": 3, "version": 2}.get(shape, 2 + int(2 * draw()))
        parts = tuple(self._node(depth - 1, past=past) for _ in range(count))
        return Node(shape, parts, draw())

    def _spec(self, *, pivot: bool, past: bool) -> StepSpec:
        draw = self._draw
        mode = draw.choice(tuple(StepMode))
        retriable = not pivot and draw.random() < (0.6 if past else 0.15)
        harmless = not pivot and not retriable and draw.random() < 0.1
        # A step without a compensation is rejected before the pivot; most have none after it.
        lacks_one = draw.random() < (0.9 if past else 0.03)
        compensatable = not (pivot or harmless or lacks_one)
        kind = StepPolicy(
            mode,
            compensatable=compensatable,
            pivot=pivot,
            retriable=retriable,
            harmless=harmless,
            attempts=0 if retriable else draw.choice((1, 1, 2, 3)),
            compensation_attempts=draw.choice((0, 0, 0, 2)),
        )
        if self.parks and not (pivot and mode is StepMode.PLAIN):
            kind = replace(kind, attempts=0, parks_after=kind.attempts)
        name = f"{'p' if pivot else 's'}{len(self.steps)}{mode[0]}"
        behaviours = [FAILS, FAILS_LATE]
        if not retriable:  # retriable steps declare no errors
            behaviours += [DECLARES, DECLARES_LATE] if mode is StepMode.BARRIER else [DECLARES]
        attempts = [draw.choice(behaviours) if draw.random() < 0.25 else SUCCEEDS for _ in range(3)]
        if attempts[-1] in (FAILS, FAILS_LATE) and (past or retriable or pivot):
            attempts.append(SUCCEEDS)  # it may be repeated until it succeeds
        if kind.parks_after and (pivot or draw.random() < 0.25):
            attempts[:0] = draw.choices((FAILS, FAILS, FAILS_LATE), k=kind.parks_after)
        undoing = [draw.choice((FAILS, FAILS_LATE)) for _ in range(draw.choice((0, 0, 0, 1, 2, 3)))]
        forgets = mode is StepMode.PLAIN and not pivot and not past and draw.random() < 0.3
        behaviour = Behaviour(tuple(attempts), (*undoing, SUCCEEDS), forgets)
        spec = self.steps[StepId(name)] = StepSpec(name, kind, behaviour)
        return spec

    def main(self, function: SimulatedFunction, code: int) -> Coroutine[Any, Any, bytes]:
        """The saga function; `code` is the version of the program that runs it."""
        return _main(function, self.root, code)


async def _main(function: SimulatedFunction, root: Node, code: int) -> bytes:
    await _follow(function, root, code)
    return " ".join(function.succeeded).encode()


async def _follow(function: SimulatedFunction, node: Node, code: int) -> None:
    parts = node.parts
    match node.shape:
        case "step":
            await function.step(parts[0].name, parts[0].kind)
        case "sequence":
            for part in parts:
                await _follow(function, part, code)
        case "gather" | "group":
            together = function.gather if node.shape == "gather" else function.group
            await together(*(_follow(function, part, code) for part in parts))
        case "catch":
            try:
                await _follow(function, parts[0], code)
            except Failure:
                await _follow(function, parts[1], code)
        case "timeout":
            await function.timeout(node.number, _follow(function, parts[0], code))
        case "race":
            racers = [function.spawn(_follow(function, part, code)) for part in parts[:2]]
            if await function.first(racers) is racers[0]:
                await _follow(function, parts[2], code)
            if node.number < 0.5:
                await racers[0]
                await racers[1]
        case "sleep":
            await function.sleep(node.number)
        case "event":
            await function.event(parts[0])
        case "version":
            # Version 1 of the code does not call `version()`.
            number = await function.version(str(node.number), code) if code > 1 else 0
            await _follow(function, parts[0 if number < 2 else 1], code)
        case "bug" if not parts[0]():
            raise FunctionBug("a typo")
        case "raise":
            raise Failure(f"the function itself, {parts[0]}")
