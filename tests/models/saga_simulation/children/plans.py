"""Random programs for a tree of sagas."""

from __future__ import annotations

import itertools
from random import Random
from typing import Literal, NamedTuple

MAX_DEPTH = 2

Kind = Literal[
    "work", "lookup", "sleep", "decline", "pivot", "timeout", "gather",
    "await", "start", "detach", "commit",
]  # fmt: skip


class Action(NamedTuple):
    """One statement of a saga function.

    Attributes:
        name: Unique in its world. For `await`, `start` and `detach` it is the child's saga id,
            as for `commit`, whose child is the pivot.
        seconds: The duration of a step, a sleep or a timeout.
        body: The statements within a `timeout` or a `gather`.
        is_optional: The function continues if the awaited child does not complete.
    """

    kind: Kind
    name: str
    seconds: float = 0.0
    body: tuple[Action, ...] = ()
    is_optional: bool = False

    def __str__(self) -> str:
        body = f" [{', '.join(map(str, self.body))}]" if self.body else ""
        return f"{self.kind}{'?' * self.is_optional} {self.name} {self.seconds:g}s{body}"


class Plans:
    """The statements of each saga of a world, by saga id."""

    def __init__(self, draw: Random, *, has_remote_pivots: bool) -> None:
        self._has_remote_pivots = has_remote_pivots
        self._draw = draw
        self._numbers = itertools.count()
        self.by_saga: dict[str, tuple[Action, ...]] = {}
        self.detached: set[str] = set()
        self.roots = [self._add_saga(0) for _ in range(draw.randint(1, 2))]

    def _add_saga(self, depth: int) -> str:
        draw, saga = self._draw, f"{'child' if depth else 'order'}-{next(self._numbers)}"
        kinds: list[Kind] = ["work", "lookup", "sleep", "timeout", "timeout", "gather"]
        children: list[Kind] = ["await", "await", "start", "detach"]
        if depth == MAX_DEPTH or (depth and draw.random() < 0.6):
            children = []
        actions = [self._create("work", depth, [])]
        actions += self._choose(kinds + children * 2, depth, children)
        actions.append(self._create("sleep", depth, []))
        ending = draw.random()
        if ending < 0.25:
            actions.append(self._create("decline", depth, []))
        elif ending < 0.55:
            # Nothing is undone after the pivot, so only steps that cannot fail follow it.
            polls = self._choose(["lookup", "lookup", "sleep"], depth, [])
            timeout = self._create("sleep", depth, [])._replace(kind="timeout", body=polls)
            is_remote = self._has_remote_pivots and children and draw.random() < 0.7
            actions += [self._create("commit" if is_remote else "pivot", depth, []), timeout]
        self.by_saga[saga] = tuple(actions)
        return saga

    def _choose(self, kinds: list[Kind], depth: int, children: list[Kind]) -> tuple[Action, ...]:
        chosen = self._draw.choices(kinds, k=self._draw.randint(1, 3))
        return tuple(self._create(kind, depth, children) for kind in chosen)

    def _create(self, kind: Kind, depth: int, children: list[Kind]) -> Action:
        draw = self._draw
        if kind in ("await", "start", "detach", "commit"):
            is_optional = kind == "await" and draw.random() < 0.5
            child = self._add_saga(depth + 1)
            if kind == "detach":
                self.detached.add(child)
            return Action(kind, child, is_optional=is_optional)
        name, seconds = f"{kind}-{next(self._numbers)}", round(0.01 + 2 * draw.random() ** 2, 2)
        if kind in ("timeout", "gather"):
            body = self._choose(["work", "lookup", "lookup", "sleep", *children], depth, [])
            return Action(kind, name, seconds, body)
        return Action(kind, name, seconds * (3 if kind == "sleep" else 0.5))
