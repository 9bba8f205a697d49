"""The saga torture's checker accepts correct evidence and detects every planted violation."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from syncpoint.coordinator.model import MemberId
from syncpoint.saga.core.model import (
    UNLOADED,
    JournalEntry,
    JournalEvent,
    OwnerChanged,
    SagaFinished,
    SagaState,
    WriterToken,
)
from tests.faults.crash.bookings import Script
from tests.faults.crash.saga_shop import COMPENSATED, COMPLETED, Effects
from tests.faults.torture.booking_evidence import EXPECTED, Booking, Row, check_bookings
from tests.faults.torture.saga_evidence import (
    AimedAbort,
    Kill,
    Order,
    Read,
    check,
    check_aborts,
    check_takeovers,
    doubled,
    measure_takeovers,
)

TRANSACTIONAL = {"invoice", "credit", "pay"}


def order(*, is_declined: bool = False) -> Order:
    """Return a correct order."""
    steps = COMPENSATED if is_declined else COMPLETED
    databases = {
        step: ("accounts", "ledger") if step in TRANSACTIONAL else ("ledger",) for step in steps
    }
    effects = Effects(
        Counter((database, step) for step in steps for database in databases[step]),
        {step: {f"key of {step}"} for step in steps},
    )
    state = SagaState.COMPENSATED if is_declined else SagaState.COMPLETED
    reads = (Read("pay", "invoice", ("accounts", "ledger")),)
    return Order("order-0-1", is_declined, (state,), state, effects, reads=reads)


def effects(change: Callable[[Effects], object]) -> Callable[[Order], Order]:
    def damage(whole: Order) -> Order:
        change(whole.effects)
        return whole

    return damage


DAMAGE: dict[str, Callable[[Order], Order]] = {
    "it runs still": lambda o: replace(o, state=None),
    "it has ended in another way": lambda o: replace(o, state=SagaState.FAILED_TO_COMPENSATE),
    "nobody was told": lambda o: replace(o, states=()),
    "somebody was told something else": lambda o: replace(o, states=(*o.states, SagaState.RUNNING)),
    "a plain step is missing": effects(lambda e: e.times.pop(("ledger", "reserve"))),
    "a plain step had two keys": effects(lambda e: e.keys["reserve"].add("another")),
    "a barrier step happened twice": effects(lambda e: e.times.update([("ledger", "pack")])),
    "a transaction happened twice": effects(lambda e: e.times.update([("ledger", "invoice")])),
    "half a transaction is there": effects(lambda e: e.times.pop(("accounts", "invoice"))),
    "a step ran that was not to": effects(lambda e: e.times.update([("ledger", "bribe")])),
}


@pytest.mark.parametrize("is_declined", [False, True])
def test_saga_checker_accepts_correct_order(is_declined: bool) -> None:
    whole = order(is_declined=is_declined)
    assert check([whole]) == []
    whole.effects.times["ledger", "reserve"] += 2
    assert check([whole]) == [], "a plain step may happen more than once"
    assert doubled([whole]) == 2


@pytest.mark.parametrize("is_declined", [False, True])
@pytest.mark.parametrize("name", DAMAGE)
def test_saga_checker_detects_damage(name: str, is_declined: bool) -> None:
    assert check([DAMAGE[name](order(is_declined=is_declined))])


def test_saga_checker_detects_missed_row_although_retry_saw_it() -> None:
    reads = (Read("pay", "invoice", ("accounts",)), *order().reads)
    assert check([replace(order(), reads=reads)]) == [
        "I13: order-0-1: pay missed the row of invoice in ledger"
    ]


def test_abort_checker_accepts_statuses_that_match_data() -> None:
    aborts = [AimedAbort("1", "aborted", ()), AimedAbort("2", "committed", ("accounts", "ledger"))]
    assert check_aborts(aborts) == []


@pytest.mark.parametrize(
    ("status", "databases"),
    [
        ("aborted", ("accounts", "ledger")),
        ("aborted", ("ledger",)),
        ("committed", ("accounts",)),
        ("committed", ()),
        ("undecided", ()),
    ],
)
def test_abort_checker_detects_wrong_status(status: str, databases: tuple[str, ...]) -> None:
    assert check_aborts([AimedAbort("1", status, databases)])


@pytest.mark.parametrize(
    ("rows", "violated"),
    [
        ("start:1 book:1 unbook:1", []),
        ("start:1 unbook:2", []),  # the first process was killed
        ("start:1 unbook:2 book:1", []),  # a process cannot wait for another's thread
        ("start:1 book:1", ["effect"]),
        ("start:1 unbook:1 book:1", ["effect", "thread"]),
        ("start:1 start:1 book:1 book:1 unbook:1", ["thread"]),
    ],
)
def test_booking_checker_judges_order_of_effects(rows: str, violated: list[str]) -> None:
    script = Script.CANCELLED_SLOW_THREAD
    parsed = tuple(Row(row[:-2], int(row[-1])) for row in rows.split())
    booking = Booking(f"booking-0-{list(Script).index(script)}", EXPECTED[script], parsed)
    assert [found.partition(":")[0] for found in check_bookings([booking])] == violated


def journal(*events: tuple[int, JournalEvent]) -> list[JournalEntry]:
    return [JournalEntry(WriterToken("a" * 16), clock_ms, (event,)) for clock_ms, event in events]


FIRST = OwnerChanged(MemberId("first"))
SECOND = OwnerChanged(MemberId("second"))
FINISHED = SagaFinished(SagaState.COMPLETED)


def test_takeover_is_measured_from_each_kill_of_the_owner() -> None:
    whole = journal((11, FIRST), (50, SECOND), (75, OwnerChanged(MemberId("last"))), (90, FINISHED))
    kills = [Kill(0, "first", 30), Kill(1, "another", 40), Kill(0, "third", 60)]
    assert measure_takeovers(0, 10, whole, kills) == (20,)
    assert measure_takeovers(0, 10, whole, [*kills, Kill(1, "second", 70)]) == (20, 5)
    assert measure_takeovers(0, 10, whole, [Kill(0, "first", 55)]) == (), "it had another owner"
    assert measure_takeovers(0, 10, whole, [Kill(1, "last", 95)]) == (), "it had ended by then"
    assert measure_takeovers(0, 10, whole[:2], kills) == (), "it has not ended"
    assert measure_takeovers(0, 10, whole[1:], kills[:1]) == (20,), "killed before it was the owner"


@pytest.mark.parametrize("event", [replace(FIRST, is_renewal=True), UNLOADED])
def test_takeover_needs_a_new_owner(event: OwnerChanged) -> None:
    whole = journal((11, FIRST), (31, event), (50, SECOND), (90, FINISHED))
    assert measure_takeovers(0, 10, whole, [Kill(0, "first", 30)]) == (20,)


@pytest.mark.parametrize(("taken_at_ms", "is_late"), [(4_000, False), (4_100, True)])
def test_takeover_checker_detects_late_takeover_and_ignores_late_end(
    taken_at_ms: int, is_late: bool
) -> None:
    whole = journal((11, FIRST), (taken_at_ms, SECOND), (60_000, FINISHED))
    takeovers = measure_takeovers(0, 10, whole, [Kill(0, "first", 1_000)])
    interrupted = replace(order(), takeovers_ms=takeovers, took_ms=60_000)
    assert bool(check_takeovers([interrupted, *[order()] * 200])) is is_late
