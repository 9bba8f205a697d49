"""Snapshots for `syncpoint list` and the dashboard, taken once or incrementally."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from pathlib import Path

import pytest

from syncpoint._operations.admin.collect import take_snapshot
from syncpoint._operations.admin.detail import describe_transaction
from syncpoint._operations.admin.next_action import NextActor
from syncpoint._operations.admin.resolve import parse_order, resolve
from syncpoint._operations.admin.transaction_views import (
    BranchView,
    BranchViewState,
    ClusterSnapshot,
    ObservedPhase,
    TransactionView,
    TransactionViewState,
)
from syncpoint._operations.server.monitor import poller
from syncpoint._operations.server.monitor.poller import PollResult
from syncpoint.coordinator import testing
from syncpoint.coordinator.engine import slow_transactions
from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.coordinator.log.base import CompletionRecord, Incident, Proposal
from syncpoint.coordinator.model import ABORT, Decision, TransactionId, Verdict
from syncpoint.testing import Memory
from tests.support.marks import long_except
from tests.support.operations.dashboard import DEAD, DashboardHarness
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


async def test_version_is_the_same_for_enums_and_strings() -> None:
    """A daemon of an older release computes it from strings."""

    def compute_version(phase: str, state: str) -> str:
        branches = (BranchView("stock", state),)
        in_doubt = TransactionViewState.IN_DOUBT
        return TransactionView(TransactionId("1"), in_doubt, phase, branches, "", False).version

    expected = compute_version("committing", "prepared")
    assert compute_version(ObservedPhase.COMMITTING, BranchViewState.PREPARED) == expected


async def test_participant_that_cannot_list_branches_is_reported() -> None:
    stock, bins = Memory("stock"), Memory("bins")
    async with testing.coordinator(stock, bins) as coordinator:
        assert (await take_snapshot(coordinator)).unreachable == {}
        with testing.unreachable(stock):
            assert list((await take_snapshot(coordinator)).unreachable) == ["stock"]


async def test_aborted_transaction_still_running_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The branch still holds its locks, so it must not be displayed as finished."""
    monkeypatch.setattr(slow_transactions, "SLOW_SECONDS", 100.0)  # as an owner on 0.9.0
    stock = Memory("stock")
    async with testing.coordinator(stock) as coordinator:
        with pytest.raises(TransactionAborted):
            async with coordinator.transaction(timeout=30) as transaction:
                await stock.put("apples", 1)
                async with asyncio.timeout(20):
                    while not (await take_snapshot(coordinator)).views:
                        await asyncio.sleep(0.01)
                order = parse_order(transaction.id, "abort", None, "it blocks others", by="ann")
                message = (await resolve(coordinator, order)).left
                assert "its locks may not be free yet: its branch in stock" in message
                (view,) = (await take_snapshot(coordinator)).views
                assert (view.state, view.phase) == (TransactionViewState.IN_FLIGHT, "aborted")
                assert [(each.participant, each.state) for each in view.branches] == [
                    ("stock", "working")
                ]
                detail = (await describe_transaction(coordinator, transaction.id)).detail
                assert detail is not None and message in detail.next.text
                assert (detail.next.actor, detail.decision) == (NextActor.PERSON, "abort")
        async with asyncio.timeout(20):
            while (await take_snapshot(coordinator)).views:  # until its owner has reported that
                await asyncio.sleep(0.01)


class RandomIncidents:
    """Seeded generator of every situation that a snapshot can detect."""

    def __init__(self, dashboard: DashboardHarness, seed: int) -> None:
        self.dashboard, self.random = dashboard, random.Random(seed)
        self.members = dashboard.coordinator._require_engine().member, DEAD

    async def change(self) -> None:
        """Cause one random event."""
        stock, bins = self.dashboard.stock, self.dashboard.bins
        held = [*stock.prepared.values(), *bins.prepared.values()]
        log, what = self.dashboard.coordinator._require_engine().log, self.random.randrange(8)
        if what < 3 or not held:
            where = self.random.choice(([stock], [bins], [stock, bins]))
            ago_ms = self.random.choice((0, 60_000))
            self.dashboard.leave(*where, ago_ms=ago_ms, member=self.random.choice(self.members))
            return
        branch = self.random.choice(held)
        transaction = branch.xid.transaction
        if what == 3:
            await log.propose(Proposal(transaction, ABORT))
        elif what == 4:
            named = tuple(item for item in held if item.xid.transaction == transaction)
            await log.propose(Proposal(transaction, Decision(Verdict.COMMIT, named)))
        elif what == 5:
            await log.report(Incident(str(branch.xid), branch.participant, None, "old", 0))
        elif what == 6:
            stock.failures["recover"] = (
                2  # for the incremental snapshot and the full one that it is compared with
            )
        else:
            for item in (stock, bins):
                item.prepared.pop(str(branch.xid), None)
            await log.finish([CompletionRecord(transaction, branch.id)])


@pytest.mark.parametrize("seed", long_except(range(12), 0, 1, 2, 3))
async def test_incremental_snapshot_equals_full_snapshot(tmp_path: Path, seed: int) -> None:
    dashboard = DashboardHarness(tmp_path)
    await dashboard.coordinator.open(sweep=False)
    troubled, previous, seen = (
        RandomIncidents(dashboard, seed),
        ClusterSnapshot(),
        set[TransactionViewState](),
    )
    for _ in range(60):
        await troubled.change()
        snapshot = await take_snapshot(dashboard.coordinator, previous=previous)
        assert snapshot.views == (await take_snapshot(dashboard.coordinator)).views
        previous = snapshot
        seen |= {view.state for view in snapshot.views}
    assert seen == {*TransactionViewState} - {TransactionViewState.FINISHED}
    await dashboard.coordinator.close()


async def test_incremental_counts_match_snapshot(tmp_path: Path) -> None:
    dashboard = DashboardHarness(tmp_path)
    await dashboard.coordinator.open(sweep=False)
    troubled = RandomIncidents(dashboard, 1)
    for _ in range(100):
        await troubled.change()
        await dashboard.look()
        poll_result = dashboard.server.context.poller.latest
        counts = Counter(view.state for view in poll_result.views)
        assert poll_result.counts == {state: counts[state] for state in TransactionViewState}
        assert poll_result.in_doubt_counts == Counter(
            name for view in poll_result.views for name in view.unresolved_participants
        )
    await dashboard.coordinator.close()


async def test_idle_sample_counts_only_transactions_without_a_live_owner(tmp_path, monkeypatch):
    dashboard = DashboardHarness(tmp_path)
    coordinator, ours, samples = dashboard.coordinator, dashboard.server.context.poller, []
    await coordinator.open(sweep=False)
    monkeypatch.setattr(ours.history, "add", lambda _, in_doubt, *rest: samples.append(in_doubt))
    dashboard.leave(dashboard.stock, member=coordinator._require_engine().member)
    dashboard.leave(dashboard.stock)
    assert len((await coordinator.recover(dry_run=True)).in_doubt) == 2
    await ours._sample_counters()
    await ours._poll()
    assert samples == [1, 1]
    await coordinator.close()


async def test_daemon_polls_only_while_clients_watch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(poller, "MIN_POLL_INTERVAL", 0.001)
    monkeypatch.setattr(poller, "IDLE_POLL_INTERVAL", 0.001)
    dashboard = DashboardHarness(tmp_path)
    await dashboard.coordinator.open(sweep=False)
    ours = dashboard.server.context.poller
    looks, notes, look_around, note = 0, 0, ours._poll, ours._sample_counters

    async def count_look() -> PollResult:
        nonlocal looks
        looks += 1
        return await look_around()

    async def count_note() -> None:
        nonlocal notes
        notes += 1
        await note()

    monkeypatch.setattr(ours, "_poll", count_look)
    monkeypatch.setattr(ours, "_sample_counters", count_note)
    watching = asyncio.create_task(ours.run())
    await until(lambda: notes > 5)
    assert looks == 1 and ours.history.spans
    left = dashboard.leave(dashboard.stock, ago_ms=60_000)
    assert left in (await dashboard.get("/transactions")).text, "who asks gets a sight of now"
    await until(lambda: looks > 5)  # in case there are further requests
    monkeypatch.setattr(poller, "ACTIVE_SECONDS", 0.0)
    await until(lambda: ours._is_idle)
    stream = ours.subscribe(1.0)
    assert (await anext(stream)) is not None and not ours._is_idle
    before = looks
    await until(lambda: looks > before + 5)
    await stream.aclose()
    await until(lambda: ours._is_idle)
    watching.cancel()
    await asyncio.gather(watching, return_exceptions=True)
    await dashboard.coordinator.close()
