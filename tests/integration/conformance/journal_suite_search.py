"""Conformance checks for `Journal.search_sagas` and `Journal.scan_starts`."""

from __future__ import annotations

import random

from syncpoint.coordinator.log.journal import RunSearch, SagaRun, ScannedStart, id_to_number
from syncpoint.coordinator.model import SagaStart
from tests.integration.conformance.journal_suite import journal_check
from tests.integration.conformance.log_suite import LogHarness

IDS = ("order-", "Order_", "ö%'\\", "o" * 40, "o" * 300)
JOURNALS = ((), (b"a\0b",), (b"a\0b", b"\xffc"), (b"\xffc", b"x", b"a"))
CONDITIONS = {
    "ended": (None, True, False),
    "prefix": ("", "", "o", "order-1", "Order_", "ö%'\\", "o" * 41, "_"),
    "definition": ("", "", "place", "place_order"),
    "in_body": ((), (), (b"even",), (b"place", b"\0odd")),
    "in_any_entry": ((), (), (b"\0b",), (b"none", b"\xffc")),
    "in_last_entry": ((), (), (b"\xffc",), (b"a", b"none")),
    "newest_first": (False, True),
}


def _holds(search: RunSearch, run: SagaRun, entries: tuple[bytes, ...]) -> bool:
    def has(values, patterns) -> bool:
        return not patterns or any(pattern in value for pattern in patterns for value in values)

    return (
        search.low <= id_to_number(run.start.run) < search.high
        and (not search.runs or id_to_number(run.start.run) in search.runs)
        and search.ended in (None, run.ended_ms is not None)
        and run.start.saga.startswith(search.prefix)
        and search.definition in ("", run.start.definition)
        and has([run.start.body], search.in_body)
        and has(entries, search.in_any_entry)
        and has(entries[-1:], search.in_last_entry)
    )


async def _check_scan(log, search: RunSearch, runs: list[SagaRun]) -> None:
    expected = [
        ScannedStart(number, run.start.saga, run.start.definition, run.start.body)
        for run in (runs[::-1] if search.newest_first else runs)
        if search.low <= (number := id_to_number(run.start.run)) < search.high
        and not (search.ended is False and run.ended_ms)
    ]
    assert [start async for batch in log.scan_starts(search) for start in batch] == expected, search


@journal_check
async def saga_search_filters_orders_and_pages(harness: LogHarness) -> None:
    log, choice = await harness.open(), random.Random(41)
    assert not await log.search_sagas(RunSearch(newest_first=True), 5)
    stored = []
    for number in range(24):
        saga, body = f"{IDS[number % 5]}{number}", (b"even", b"\0odd")[number % 2]
        start = SagaStart(saga, harness.draw(), ("place", "place_order")[number % 3 > 0], body)
        entries = choice.choice(JOURNALS)
        ended_ms = 17 if entries and choice.random() < 0.5 else None
        await log.start_saga(start)
        for index, entry in enumerate(entries):
            is_last = index == len(entries) - 1
            await log.append(start.run, index, entry, ended_ms=ended_ms if is_last else None)
        stored.append((SagaRun(start, len(entries), ended_ms), entries))
    stored.sort(key=lambda item: item[0].start.run)
    numbers = [id_to_number(run.start.run) for run, _ in stored]
    for _ in range(40):
        names = choice.sample(sorted(CONDITIONS), 3)
        bounds = choice.choice(({}, {}, {"low": numbers[5]}, {"high": numbers[18]}))
        search = RunSearch(**{name: choice.choice(CONDITIONS[name]) for name in names}, **bounds)
        await _check_scan(log, search, [run for run, _ in stored])
        if choice.random() < 0.3:
            search = search.among(choice.sample(numbers, 12))
        expected = [run for run, entries in stored if _holds(search, run, entries)]
        expected = expected[::-1] if search.newest_first else expected
        page = list(await log.search_sagas(search, 7))
        assert page == expected[:7], search
        if page:
            rest = search.after(id_to_number(page[-1].start.run))
            assert list(await log.search_sagas(rest, 100)) == expected[7:], rest
    assert not await log.search_sagas(RunSearch(low=numbers[9], high=numbers[3]), 5)
