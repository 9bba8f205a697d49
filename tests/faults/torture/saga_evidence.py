"""The evidence of a saga torture run, and pure checks of it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from syncpoint.saga.core.model import JournalEntry, OwnerChanged, SagaFinished, SagaState
from tests.faults.crash.matrix import PARTICIPANTS
from tests.faults.crash.saga_shop import ONCE, Effects
from tests.faults.torture.takeover import percentile

MAX_TAKEOVER_SECONDS = 3.0


class Kill(msgspec.Struct, frozen=True):
    """A killed process: its slot, its member id, and the time of the kill."""

    slot: int
    member: str
    at_ms: float


class Read(msgspec.Struct, frozen=True):
    """The databases in which one execution of a step saw the rows of the commit before it."""

    step: str
    predecessor: str
    databases: tuple[str, ...]


class Order(msgspec.Struct, frozen=True):
    """One saga at the end of a run.

    `states` are the outcomes that its callers saw. `state` is the recorded one, or None if the saga
    is unfinished or missing. `takeovers_ms` has the time from each kill of its owner until another
    process owned it. `took_ms` is its total duration.
    """

    name: str
    is_declined: bool
    states: tuple[SagaState, ...]
    state: SagaState | None
    effects: Effects
    takeovers_ms: tuple[float, ...] = ()
    took_ms: float = 0.0
    reads: tuple[Read, ...] = ()


class AimedAbort(msgspec.Struct, frozen=True):
    """The status that `abort()` returned for a transaction, and the databases with its rows."""

    transaction: str
    status: str
    databases: tuple[str, ...]


def check_aborts(aborts: Iterable[AimedAbort]) -> list[str]:
    """Return a violation for each returned status that the data contradicts."""
    expected = {"aborted": (), "committed": PARTICIPANTS}
    return [
        f"abort() returned {abort.status} for {abort.transaction}, whose rows are in "
        f"{' and '.join(abort.databases) or 'no database'}"
        for abort in aborts
        if abort.databases != expected.get(abort.status)
    ]


def check(orders: Iterable[Order]) -> list[str]:
    """Return all violations."""
    violations = []
    for order in orders:
        expected = SagaState.COMPENSATED if order.is_declined else SagaState.COMPLETED
        if order.state is not expected:
            violations.append(
                f"{order.name} has not ended as {expected}: {order.state or 'it runs'}"
            )
        if not order.states:
            violations.append(f"{order.name}: no caller was told of its end")
        if set(order.states) - {order.state}:
            reported = ", ".join(order.states)
            violations.append(
                f"{order.name}: callers were told {reported}, and {order.state} stands"
            )
        errors = order.effects.wrong(completed=not order.is_declined)
        violations += [f"{order.name}: {error}" for error in errors]
        violations += [
            f"I13: {order.name}: {read.step} missed the row of {read.predecessor} in {database}"
            for read in order.reads
            for database in PARTICIPANTS
            if database not in read.databases
        ]
    return violations


def list_takeover_seconds(orders: Iterable[Order]) -> list[float]:
    """Return the time from the kill to the takeover, for each interruption of a saga."""
    return [delay_ms / 1000 for order in orders for delay_ms in order.takeovers_ms]


def check_takeovers(orders: Iterable[Order]) -> list[str]:
    """Return a violation if the 99th percentile of the takeovers misses its target."""
    seconds = list_takeover_seconds(orders)
    if not seconds or (p99 := percentile(seconds, 99)) <= MAX_TAKEOVER_SECONDS:
        return []
    return [f"the p99 from a kill to the takeover is {p99:.2f} s, over {MAX_TAKEOVER_SECONDS:g} s"]


def doubled(orders: Iterable[Order]) -> int:
    """Count the redundant executions of plain steps and compensations."""
    return sum(
        count - 1
        for order in orders
        for (_, step), count in order.effects.times.items()
        if step not in ONCE
    )


def final_state(entries: Iterable[JournalEntry]) -> tuple[SagaState, int] | None:
    """Return a journal's final state and the time at which it was written, if any."""
    for entry in entries:
        for event in entry.events:
            if isinstance(event, SagaFinished):
                return event.state, entry.clock_ms
    return None


def measure_takeovers(
    slot: int, began_ms: int, entries: Sequence[JournalEntry], kills: Sequence[Kill]
) -> tuple[float, ...]:
    """Compute `Order.takeovers_ms` for a saga that was started from this slot.

    The starting process counts as its owner until the journal names one.
    """
    end = final_state(entries)
    if end is None:
        return ()
    starter = next((k.member for k in kills if k.slot == slot and k.at_ms >= began_ms), "")
    owners = [(starter, began_ms)]
    for entry in entries:
        for event in entry.events:
            if isinstance(event, OwnerChanged) and event.member != owners[-1][0]:
                owners.append((event.member, entry.clock_ms))
    takeovers = []
    for index, (member, began) in enumerate(owners):
        later = owners[index + 1 :]
        owned_until = later[0][1] if later else end[1]
        taken_at = next((at for successor, at in later if successor), end[1])
        takeovers += [
            taken_at - kill.at_ms
            for kill in kills
            if kill.member == member and began <= kill.at_ms <= owned_until
        ]
    return tuple(takeovers)
