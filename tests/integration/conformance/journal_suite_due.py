"""Conformance checks for the marks of waiting runs. Importing this module adds them."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from msgspec.structs import replace

from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.log.journal import INDEFINITELY, Journal, SagaRun
from syncpoint.coordinator.model import RunId, Verdict
from tests.integration.conformance.journal_suite import (
    create_finished_saga,
    create_running_saga,
    journal_check,
    new_start,
    scan_runs,
)
from tests.integration.conformance.log_suite import LogHarness, assert_recorded

NOW, DAY = 1_800_000_000_000, 86_400_000


async def list_runnable(
    log: Journal, now_ms: int = NOW, limit: int = 2, definitions: Collection[str] | None = None
) -> list[str]:
    """Return the saga ids of all runnable runs, read in pages of `limit`."""
    runs: list[SagaRun] = []
    while True:
        after = runs[-1] if runs else None
        page = await log.runnable_sagas(now_ms, after, limit, definitions=definitions)
        assert len(page) <= limit
        runs += page
        if len(page) < limit:
            return [run.start.saga for run in runs]


async def reconcile(log: Journal, limit: int = 2) -> None:
    """Run one complete pass of `reconcile_due_times`."""
    after = await log.reconcile_due_times(None, limit)
    while after is not None:
        after = await log.reconcile_due_times(after, limit)


@journal_check
async def waiting_run_is_runnable_when_due(harness: LogHarness) -> None:
    one, other = await harness.open(), await harness.open()
    assert (await list_runnable(one), await one.count_waiting(NOW)) == ([], 0)
    times = {"never": INDEFINITELY, "later": NOW + 1, "now": NOW, "past": NOW - DAY, "plain": 0}
    runs = {saga: await create_running_saga(harness, one, saga, b"first") for saga in times}
    assert await list_runnable(other) == [*times]
    for saga, due_ms in times.items():
        assert await one.set_due_time(runs[saga], 1, due_ms)
        assert await one.set_due_time(runs[saga], 1, due_ms), "asked again"
    await reconcile(other)
    assert await list_runnable(other) == ["plain", "past", "now"]
    assert await list_runnable(other, NOW + DAY) == ["plain", "past", "now", "later"]
    assert await list_runnable(other, INDEFINITELY) == [*reversed(times)]
    assert [await other.count_waiting(now) for now in (0, NOW, NOW + 1)] == [4, 2, 1]
    page = await other.sagas(None, 10)
    assert {run.start.saga: run.due_ms for run in page.runs} == times
    assert await one.set_due_time(runs["never"], 1, 0)
    assert await one.set_due_time(runs["past"], 1, 10**30)
    assert await list_runnable(other) == ["never", "plain", "now"]


@journal_check
async def due_time_needs_the_length_of_a_journal_in_progress(harness: LogHarness) -> None:
    log = await harness.open()
    run = await create_running_saga(harness, log, "17", b"first")
    ended = await create_finished_saga(harness, log, "18", 10)
    for target, entries in ((run, 0), (run, 2), (ended, 2), (RunId(harness.draw()), 0)):
        assert not await log.set_due_time(target, entries, INDEFINITELY)
    assert (await list_runnable(log), await log.count_waiting(NOW)) == (["17"], 0)


@journal_check
async def new_entry_removes_the_due_time(harness: LogHarness) -> None:
    one, other = await harness.open(), await harness.open()
    run = await create_running_saga(harness, one, "17", b"first")
    assert await one.set_due_time(run, 1, INDEFINITELY)
    assert await other.append(run, 0, b"late") == b"first"
    assert await list_runnable(one) == []
    assert await other.append(run, 1, b"event") == b"event"
    assert (await list_runnable(one), await one.count_waiting(NOW)) == (["17"], 0)
    for number in range(2, 8):
        calls = one.set_due_time(run, number, NOW + DAY), other.append(run, number, b"event")
        await asyncio.gather(*(calls if number % 2 else reversed(calls)))
        assert await list_runnable(one) == ["17"], "whichever came first"
    assert await one.set_due_time(run, 8, NOW + DAY)
    assert await other.append(run, 8, b"done", ended_ms=10) == b"done"
    assert (await one.count_waiting(0), await list_runnable(one, INDEFINITELY)) == (0, [])


@journal_check
async def runnable_runs_are_selected_by_function(harness: LogHarness) -> None:
    log = await harness.open()
    for number, definition in enumerate("aaabacb"):
        await log.start_saga(new_start(harness, str(number), definition))
    assert await list_runnable(log, definitions={"b", "c"}) == ["3", "5", "6"]
    assert await list_runnable(log, definitions=()) == []


@journal_check
async def start_can_carry_a_due_time(harness: LogHarness) -> None:
    log = await harness.open()
    queued, begun, short = (new_start(harness, saga) for saga in ("17", "18", "19"))
    expected = SagaRun(queued, due_ms=NOW + 1)
    assert await log.start_saga(replace(queued, due_ms=NOW + 1)) == expected
    assert await log.start_saga(queued) == await log.find_saga("17") == expected
    assert await log.start_saga(replace(begun, due_ms=NOW + 1), b"first") == SagaRun(begun, 1)
    await log.start_saga(replace(short, due_ms=NOW + 1), b"done", ended_ms=10)
    assert (await log.count_waiting(NOW), await list_runnable(log)) == (1, ["18"])
    assert await list_runnable(log, NOW + 1) == ["18", "17"]
    assert await scan_runs(log, 10) == [queued.run, begun.run]


@journal_check
async def commit_starts_runs_with_due_times(harness: LogHarness) -> None:
    log, transaction = await harness.open(), harness.draw()
    # Ten is the most that a release before 0.4.0 could start on every log.
    starts = tuple(replace(new_start(harness, str(n)), due_ms=NOW + n) for n in range(10))
    decision = harness.commit(transaction, "orders")
    assert_recorded(await log.propose(Proposal(transaction, decision, sagas=starts)))
    assert (await list_runnable(log, NOW + 1), await log.count_waiting(NOW)) == (["0", "1"], 9)


@journal_check
async def undecided_run_is_not_runnable(harness: LogHarness) -> None:
    log = await harness.open()
    for answer, expected in ((Verdict.ABORT, []), (Verdict.COMMIT, ["17"])):
        transaction, start = harness.draw(), replace(new_start(harness, "17"), due_ms=NOW + 1)
        await log.propose(Proposal(transaction, harness.delegated(transaction), sagas=(start,)))
        assert not await log.set_due_time(start.run, 0, NOW + 1)
        await reconcile(log)
        assert (await list_runnable(log), await log.count_waiting(NOW)) == ([], 0)
        await log.record_answer(transaction, answer)
        assert await list_runnable(log) == expected
