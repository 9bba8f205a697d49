"""What every log promises of the journals of sagas, as checks like those of `log_suite`.

`JOURNAL_CHECKS` maps a name to an async function of a `Place`.
"""

from __future__ import annotations

import asyncio
from typing import Protocol, cast

import pytest

from syncpoint.coordinator.errors import LogUnavailable, ProtocolError
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.log.journal import MAX_ENTRY_BYTES, Journal, SagaRun
from syncpoint.coordinator.model import RunId, SagaStart
from tests.conformance.log_suite import Check, Place

JOURNAL_CHECKS: dict[str, Check] = {}


class WholeLog(Log, Journal, Protocol):
    """A decision log that keeps journals."""


def journal_check(function: Check) -> Check:
    JOURNAL_CHECKS[function.__name__] = function
    return function


async def opened(place: Place) -> WholeLog:
    return cast(WholeLog, await place.open())


def start_of(place: Place, saga: str, definition: str = "place_order") -> SagaStart:
    """A start of its own, as each caller draws it."""
    run = RunId(place.draw())
    return SagaStart(saga, run, definition, b"arguments of " + run.encode())


async def started(place: Place, log: WholeLog, saga: str, *entries: bytes) -> RunId:
    """A saga that goes on, with these entries in its journal."""
    start = start_of(place, saga)
    assert await log.start_saga(start) == SagaRun(start)
    for number, entry in enumerate(entries):
        assert await log.append(start.run, number, entry) == entry
    return start.run


async def ended(place: Place, log: WholeLog, saga: str, ended_ms: int) -> RunId:
    run = await started(place, log, saga, b"first")
    assert await log.append(run, 1, b"done", ended_ms=ended_ms) == b"done"
    return run


async def shown(log: WholeLog, limit: int, *, unended_only: bool = True) -> list[RunId]:
    """The runs of a whole scan, by pages of `limit`."""
    found: list[RunId] = []
    after: RunId | None = None
    while True:
        page = await log.sagas(after, limit, unended_only=unended_only)
        assert len(page.runs) <= limit
        found += [each.start.run for each in page.runs]
        after = page.after
        if after is None:
            return found
        assert page.runs[-1].start.run == after, "the next page goes on where this one ended"


@journal_check
async def a_saga_starts_once_under_its_id(place: Place) -> None:
    one, other = await opened(place), await opened(place)
    first, second, another = (start_of(place, saga) for saga in ("17", "17", "18"))
    assert await one.find_saga("17") is None
    assert await one.start_saga(first) == SagaRun(first)
    assert await one.start_saga(first) == SagaRun(first), "asked again"
    assert await other.start_saga(second) == SagaRun(first)
    assert await other.start_saga(another) == SagaRun(another)
    assert await other.find_saga("17") == await one.find_saga("17") == SagaRun(first)
    assert await one.append(second.run, 0, b"mine") is None, "that run was never recorded"


@journal_check
async def a_first_entry_stands_with_its_start_or_not_at_all(place: Place) -> None:
    one, other = await opened(place), await opened(place)
    first, second, short = (start_of(place, saga) for saga in ("17", "17", "18"))
    assert await one.start_saga(first, b"first") == SagaRun(first, 1)
    assert await other.start_saga(second, b"second") == SagaRun(first, 1)
    assert await one.start_saga(first, b"first") == SagaRun(first, 1), "asked again"
    assert await other.entries(first.run, 0, 10) == (b"first",)
    assert await one.entries(second.run, 0, 10) == ()
    assert await other.append(first.run, 0, b"late") == b"first"
    assert await other.append(first.run, 1, b"next") == b"next"
    assert await one.start_saga(short, b"done", ended_ms=17) == SagaRun(short, 1, 17)
    with pytest.raises(ProtocolError, match="out of turn"):
        await other.append(short.run, 1, b"after the end")
    assert await shown(one, 10) == [first.run]
    assert await one.forget_sagas(10, ended_before_ms=18) == 1
    assert await other.find_saga("18") is None


@journal_check
async def racing_starts_agree(place: Place) -> None:
    logs = [await opened(place) for _ in range(3)]
    for number in range(20):
        starts = [start_of(place, f"order {number}") for _ in range(6)]
        found = await asyncio.gather(
            *(logs[n % 3].start_saga(start) for n, start in enumerate(starts))
        )
        assert len(set(found)) == 1
        assert found[0].start in starts
        assert await logs[0].find_saga(f"order {number}") == found[0]


@journal_check
async def a_run_belongs_to_one_saga(place: Place) -> None:
    log = await opened(place)
    start = start_of(place, "17")
    await log.start_saga(start)
    with pytest.raises(ProtocolError, match="another saga"):
        await log.start_saga(SagaStart("18", start.run, "place_order"))
    assert await log.find_saga("18") is None


@journal_check
async def an_entry_is_written_once(place: Place) -> None:
    one, other = await opened(place), await opened(place)
    run, stranger = await started(place, one, "17"), await started(place, one, "18", b"its own")
    assert await one.append(run, 0, b"first") == b"first"
    assert await other.append(run, 0, b"late") == b"first"
    assert await other.append(run, 1, b"") == b""
    assert await one.append(run, 1, b"late") == b""
    assert await one.append(run, 1, b"late", ended_ms=1) == b""
    assert await one.append(run, 0, b"first") == b"first", "asked again"
    assert await one.entries(run, 0, 10) == (b"first", b"")
    assert await one.entries(stranger, 0, 10) == (b"its own",)
    found = await other.find_saga("17")
    assert found is not None and (found.entries, found.ended_ms) == (2, None)


@journal_check
async def racing_appends_agree(place: Place) -> None:
    logs = [await opened(place) for _ in range(2)]
    run = await started(place, logs[0], "17")
    stands = []
    for number in range(20):
        entries = [f"{number} by {writer}".encode() for writer in range(4)]
        found = await asyncio.gather(
            *(logs[n % 2].append(run, number, entry) for n, entry in enumerate(entries))
        )
        assert len(set(found)) == 1
        assert found[0] in entries
        stands.append(found[0])
    assert await logs[1].entries(run, 0, 100) == tuple(stands)


@journal_check
async def appends_of_many_sagas_leave_each_other_alone(place: Place) -> None:
    log = await opened(place)
    runs = [await started(place, log, f"{number}") for number in range(8)]
    for number in range(3):
        calls = [log.append(run, number, f"{run} {number}".encode()) for run in runs]
        unknown = log.append(RunId(place.draw()), number, b"nobody's")
        gap = log.append(runs[0], 7, b"too early")
        *found, nothing, refused = await asyncio.gather(
            *calls, unknown, gap, return_exceptions=True
        )
        assert found == [f"{run} {number}".encode() for run in runs]
        assert nothing is None and isinstance(refused, ProtocolError)
    for run in runs:
        assert await log.entries(run, 0, 10) == tuple(f"{run} {n}".encode() for n in range(3))


@journal_check
async def a_journal_has_no_gaps_and_ends_once(place: Place) -> None:
    log = await opened(place)
    run = await started(place, log, "17", b"first")
    with pytest.raises(ProtocolError, match="out of turn"):
        await log.append(run, 2, b"third")
    assert await log.append(run, 1, b"done", ended_ms=17) == b"done"
    with pytest.raises(ProtocolError, match="out of turn"):
        await log.append(run, 2, b"after the end")
    assert await log.append(run, 1, b"done again", ended_ms=18) == b"done"
    assert await log.entries(run, 0, 10) == (b"first", b"done")
    found = await log.find_saga("17")
    assert found is not None and (found.entries, found.ended_ms) == (2, 17)
    again = await log.start_saga(start_of(place, "17"))
    assert again == found, "an ended saga answers who starts it again"


@journal_check
async def entries_come_by_number(place: Place) -> None:
    log = await opened(place)
    entries = tuple(f"{number}".encode() for number in range(12))
    run = await started(place, log, "17", *entries)
    for first, limit in ((0, 100), (0, 5), (5, 5), (10, 5), (11, 1), (12, 5), (40, 5)):
        assert await log.entries(run, first, limit) == entries[first : first + limit]
    assert await log.entries(RunId(place.draw()), 0, 10) == ()


@journal_check
async def runs_that_have_grown_are_told_from_those_that_have_not(place: Place) -> None:
    one, other = await opened(place), await opened(place)
    starts = [start_of(place, f"{number}") for number in range(150)]
    await asyncio.gather(*(one.start_saga(start, b"first") for start in starts))
    runs = [start.run for start in starts]
    stranger = RunId(place.draw())
    assert await other.grown({}) == ()
    assert await other.grown({**dict.fromkeys(runs, 1), stranger: 0}) == ()
    for run in runs[::70]:
        await one.append(run, 1, b"second")
    assert sorted(await other.grown(dict.fromkeys(runs, 1))) == runs[::70]
    assert sorted(await other.grown(dict.fromkeys(runs[:2], 0))) == runs[:2]


@journal_check
async def appends_are_not_subject_to_the_horizon(place: Place) -> None:
    log = await opened(place)
    run, unstarted = await started(place, log, "17"), start_of(place, "18")
    await log.raise_horizon(place.draw())
    assert await log.append(run, 0, b"first") == b"first"
    assert await log.start_saga(unstarted) == SagaRun(unstarted)
    await log.forget(100, claims_before_ms=1 << 47)
    assert await shown(log, 10) == [run, unstarted.run]


@journal_check
async def what_no_log_can_keep_is_refused(place: Place) -> None:
    log = await opened(place)
    longest = b"x" * MAX_ENTRY_BYTES
    run = await started(place, log, "17", longest)
    for call in (
        log.append(run, 1, longest + b"x"),
        log.start_saga(SagaStart("18", RunId(place.draw()), "place_order", longest + b"x")),
        log.start_saga(SagaStart("18", RunId(place.draw()), "place_order", b"x"), longest),
        log.start_saga(SagaStart("\ud800", RunId(place.draw()), "place_order")),
        log.start_saga(SagaStart("18", RunId(place.draw().upper() + " "), "place_order")),
    ):
        with pytest.raises(ProtocolError):
            await call
    assert await log.entries(run, 0, 10) == (longest,)
    assert await shown(log, 10, unended_only=False) == [run]


@journal_check
async def a_scan_of_sagas_goes_by_pages(place: Place) -> None:
    log = await opened(place)
    assert await shown(log, 10) == []
    starts = [start_of(place, f"{number}", f"definition {number % 2}") for number in range(9)]
    for number, start in enumerate(reversed(starts)):
        await log.start_saga(start)
        for entry in range(number):
            last = entry == number - 1 and number % 3 == 0
            await log.append(start.run, entry, b"entry", ended_ms=number if last else None)
    runs = [start.run for start in starts]
    unended = [run for number, run in enumerate(reversed(runs)) if number % 3 or not number][::-1]
    for limit in (1, 4, len(unended), 9, 100):
        assert await shown(log, limit) == unended
        assert await shown(log, limit, unended_only=False) == runs
    page = await log.sagas(runs[1], 2, unended_only=False)
    assert page.runs == (SagaRun(starts[2], 6, 6), SagaRun(starts[3], 5))
    assert (await log.sagas(runs[-1], 5, unended_only=False)).runs == ()


@journal_check
async def reads_of_journals_see_every_answer_given_before(place: Place) -> None:
    one, other = await opened(place), await opened(place)
    for number in range(20):
        start = start_of(place, f"{number}")
        assert await other.find_saga(start.saga) is None
        await one.start_saga(start)
        found, _ = await asyncio.gather(other.find_saga(start.saga), one.find_saga("nobody's"))
        assert found == SagaRun(start)
        await one.append(start.run, 0, b"first")
        assert await other.entries(start.run, 0, 10) == (b"first",)


@journal_check
async def journals_outlive_their_processes(place: Place) -> None:
    run = await started(place, await opened(place), "17", b"first", b"second")
    await place.close()
    log = await opened(place)
    assert await log.entries(run, 0, 10) == (b"first", b"second")
    assert await log.append(run, 2, b"third") == b"third"


@journal_check
async def a_closed_log_keeps_no_journals(place: Place) -> None:
    log = await opened(place)
    run = await started(place, log, "17")
    await log.close()
    for call in (
        log.start_saga(start_of(place, "18")),
        log.append(run, 0, b"first"),
        log.entries(run, 0, 1),
        log.find_saga("17"),
        log.sagas(None, 1),
        log.forget_sagas(1, ended_before_ms=1),
    ):
        with pytest.raises(LogUnavailable):
            await call
