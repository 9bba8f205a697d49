"""Helpers for planting bugs by replacing a part of a world."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from syncpoint.coordinator.protocol import RULES, Phase, TransactionStateMachine
from tests.models.simulation.world import Parts


class Bug(NamedTuple):
    """A planted bug: a description of the rule that it breaks, and the parts that have it."""

    name: str
    rule: str
    parts: Parts
    first_seed: int = 0
    """The first seed to try. For a bug that takes many seeds, one that is known to find it."""


def mutant(
    rules: dict[tuple[Phase, type], Callable[..., Any]] | None = None, **methods: Any
) -> type[TransactionStateMachine]:
    """Subclass the real state machine, replacing rules by method name or by table entry."""
    planted = type("Mutant", (TransactionStateMachine,), {"__slots__": (), **methods})
    table = {pair: methods.get(rule.__name__, rule) for pair, rule in RULES.items()}
    table.update(rules or {})

    def step(self: Any, event: Any) -> Any:
        rule = table.get((self.phase, type(event)))
        if rule is None:
            raise self._illegal_event(event)
        return rule(self, event)

    planted.step = step  # type: ignore[assignment]
    return planted


def without(*pairs: tuple[Phase, type]) -> type[TransactionStateMachine]:
    """Subclass the real state machine, removing entries from its transition table."""
    return mutant({pair: lambda transaction, event: _hole(transaction, event) for pair in pairs})


def _hole(transaction: Any, event: Any) -> Any:
    raise transaction._illegal_event(event)
