"""What a torture of sagas leaves, and what must be true of it: values in, values out."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from syncpoint.saga.core.model import JournalEntry, OwnerChanged, SagaFinished, SagaState
from tests.crash.saga_shop import ONCE, Effects


class Kill(msgspec.Struct, frozen=True):
    """A process that was killed: its place among the others, its name as a member, and when."""

    slot: int
    member: str
    at_ms: float


class Order(msgspec.Struct, frozen=True):
    """One saga at the end of a run.

    `states` are all that its callers were told; `state` is what stands, None for one that has not
    ended or is not there. `since_kill_ms` is the time from the last kill of a process that was at
    work on it to its end; None if it was never interrupted. `took_ms` is all of it.
    """

    name: str
    is_declined: bool
    states: tuple[SagaState, ...]
    state: SagaState | None
    effects: Effects
    since_kill_ms: float | None = None
    took_ms: float = 0.0


def check(orders: Iterable[Order]) -> list[str]:
    """All that is wrong, in words."""
    wrong = []
    for order in orders:
        wanted = SagaState.COMPENSATED if order.is_declined else SagaState.COMPLETED
        if order.state is not wanted:
            wrong.append(f"{order.name} has not ended as {wanted}: {order.state or 'it runs'}")
        if not order.states:
            wrong.append(f"{order.name}: no caller was told of its end")
        if set(order.states) - {order.state}:
            told = ", ".join(order.states)
            wrong.append(f"{order.name}: callers were told {told}, and {order.state} stands")
        found = order.effects.wrong(completed=not order.is_declined)
        wrong += [f"{order.name}: {each}" for each in found]
    return wrong


def doubled(orders: Iterable[Order]) -> int:
    """How many effects of plain steps and compensations happened once more than needed."""
    return sum(
        count - 1
        for order in orders
        for (_, what), count in order.effects.times.items()
        if what not in ONCE
    )


def end_of(entries: Iterable[JournalEntry]) -> tuple[SagaState, int] | None:
    """The last event of a journal, and when that was written."""
    for entry in entries:
        for event in entry.events:
            if isinstance(event, SagaFinished):
                return event.state, entry.clock_ms
    return None


def since_kill_ms(
    slot: int, began_ms: int, entries: Sequence[JournalEntry], kills: Sequence[Kill]
) -> float | None:
    """See `Order`, for a saga that was started from this slot.

    Who has started it is at work on it before the journal has an owner.
    """
    end = end_of(entries)
    if end is None:
        return None
    starter = next((k.member for k in kills if k.slot == slot and k.at_ms >= began_ms), "")
    owners = [(starter, began_ms)]
    owners += [
        (event.member, entry.clock_ms)
        for entry in entries
        for event in entry.events
        if isinstance(event, OwnerChanged)
    ]
    until = [began for _, began in owners[1:]] + [end[1]]
    interrupted = [
        kill.at_ms
        for (member, began), ended in zip(owners, until, strict=True)
        for kill in kills
        if kill.member == member and began <= kill.at_ms <= ended
    ]
    return end[1] - max(interrupted) if interrupted else None
