"""A hanging or unreachable participant does not delay recovery of unrelated branches."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

import pytest

from syncpoint import Coordinator, Settings
from syncpoint.coordinator.engine.recovery import sweeps
from syncpoint.coordinator.engine.recovery.sweeps import RecoveryLoop
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import Branch, Decision, Verdict
from syncpoint.coordinator.participant import ParticipantBinding
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.participants.memory import Memory
from tests.support.coordinator.log_records import CapturedRecords
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until
from tests.unit.coordinator.engine.prepared_branches import OTHER, leave_prepared, new_id, record
from tests.unit.scripted import ScriptedParticipant, open_engine

pytestmark = virtual_clock


async def test_hanging_participant_is_awaited_in_background(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sweeps, "RECOVERY_WAIT_SECONDS", 0.02)
    monkeypatch.setattr(sweeps, "MAX_CONCURRENT_RECOVERIES", 2)
    hangs, works = ScriptedParticipant("hangs"), ScriptedParticipant("works")
    release = hangs.hold("commit")
    async with open_engine(hangs, works) as bench:
        for number in range(6):
            transaction = new_id(-20 * (number + 1))
            await record(bench, transaction, leave_prepared(bench, hangs, transaction))
        leave_prepared(bench, works, new_id(-1000))
        sweep = asyncio.create_task(RecoveryLoop(bench.engine, {}).run())
        await until(lambda: not works.prepared)
        await until(lambda: hangs.calls.count("commit") == 6)
        assert len(hangs.prepared) == 6
        release.set()
        await until(lambda: not hangs.prepared)
        assert hangs.calls.count("commit") == 6, "a round asks again while it is asked"
        sweep.cancel()


async def test_listing_that_times_out_reports_its_timeout() -> None:
    hangs = ScriptedParticipant("hangs")
    async with open_engine(hangs) as bench:
        hangs.hold("recover")
        _, failures = await sweeps.scan_participants(bench.engine)
    assert failures == {"hangs": "no response within scan_timeout"}


async def test_unavailable_participant_commits_in_a_later_round() -> None:
    unreachable, works = ScriptedParticipant("away"), ScriptedParticipant("works")
    async with open_engine(unreachable, works) as bench:
        transaction = new_id()
        branches = [
            leave_prepared(bench, participant, transaction) for participant in (unreachable, works)
        ]
        await record(bench, transaction, *branches)
        unreachable.failures.update(recover=1, commit=1)
        sweep = RecoveryLoop(bench.engine, {})
        seen = await sweep.sweep()
        assert (unreachable.calls, works.calls) == (["recover", "commit"], ["recover", "commit"])
        assert seen.places == {"away": {transaction}, "works": {transaction}}
        assert (await sweep.sweep()).committed == 1
        assert not unreachable.prepared


async def test_member_joining_during_round_is_not_considered_dead() -> None:
    class Busy(ScriptedParticipant):
        async def recover(self) -> Collection[Branch]:
            bench.send_heartbeat_for(OTHER, Heartbeat(now_ms(), 1))
            leave_prepared(bench, self, new_id(), OTHER)
            return await super().recover()

    busy = Busy("busy")
    async with open_engine(busy) as bench:
        assert not (await RecoveryLoop(bench.engine, {}).sweep()).cases
        assert busy.prepared


class LastResourceParticipant(ScriptedParticipant):
    """Last resource: its own commit is the decision."""

    async def ask(self, branch: Branch, *, commit: bool) -> Verdict:
        await self._did("ask")
        self.prepared.clear()
        return Verdict.COMMIT


async def test_unreachable_last_resource_is_queried_when_it_returns() -> None:
    first, last = ScriptedParticipant("first"), LastResourceParticipant("last")
    async with open_engine(first, last) as bench:
        transaction = new_id()
        named, delegate = (
            leave_prepared(bench, participant, transaction) for participant in (first, last)
        )
        decision = Decision(Verdict.DELEGATED, (named,), delegate)
        await bench.log.propose(Proposal(transaction, decision))
        last.failures.update(recover=1, ask=1)
        sweep = RecoveryLoop(bench.engine, {})
        assert (await sweep.sweep()).in_doubt == {transaction}
        assert last.calls == ["recover", "ask"] and first.calls == ["recover"]
        assert (await sweep.sweep()).committed == 1
        assert last.calls == ["recover", "ask", "recover", "ask"]


async def test_close_waits_for_running_recovery() -> None:
    slow = ScriptedParticipant("slow")
    release = slow.hold("rollback")
    async with open_engine(slow) as bench:
        leave_prepared(bench, slow, new_id())
        sweep = asyncio.create_task(RecoveryLoop(bench.engine, {}).run())
        await until(lambda: "rollback" in slow.calls)
        sweep.cancel()
        await asyncio.wait({sweep})
        asyncio.get_running_loop().call_later(0.05, release.set)
    assert not slow.prepared and not bench.engine.drivers


class OpensLate(Memory):
    """Participant that fails to open a given number of times."""

    def __init__(self, name: str, refusals: int) -> None:
        super().__init__(name)
        self.refusals = refusals
        self.hangs = False

    async def open(self, binding: ParticipantBinding) -> str:
        if self.hangs:
            self.hangs = False
            await asyncio.Event().wait()
        if self.refusals:
            self.refusals -= 1
            raise ConfigurationError(f"{self.name} is away")
        return await super().open(binding)


async def test_participant_unreachable_at_start_joins_later(
    monkeypatch: pytest.MonkeyPatch, records: CapturedRecords
) -> None:
    monkeypatch.setattr("syncpoint.coordinator.engine.participants.REOPEN_INTERVAL_SECONDS", 0.02)
    there, late, slow = Memory("there"), OpensLate("late", 2), OpensLate("slow", 0)
    slow.hangs = True
    settings = Settings(scan_timeout=0.05, sweep_interval=0.01)
    coordinator = Coordinator(
        "memory:", cluster="shop", participants=[there, late, slow], settings=settings
    )
    await coordinator.open(tolerate_unreachable=True)
    try:
        assert coordinator.unreachable == {
            "late": "late is away",
            "slow": "slow did not answer in time: if its logins are slow, raise the setting "
            "scan_timeout",
        }
        async with asyncio.timeout(5), coordinator.transaction():
            await there.put("a", 1)
        await until(lambda: not coordinator.unreachable)
        async with asyncio.timeout(5), coordinator.transaction():
            await late.put("a", 1)
            await slow.put("a", 1)
        seen = await coordinator.recover()
        assert seen.clean
    finally:
        await coordinator.close()
    joined = [entry.participant for entry in records.all if entry.what == "joined"]
    assert sorted(joined) == ["late", "slow"]
    complaints = [entry.reason for entry in records.all if entry.what == "complaint"]
    assert "late is away" in complaints


async def test_duplicate_resource_is_rejected_even_when_opened_late(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("syncpoint.coordinator.engine.participants.REOPEN_INTERVAL_SECONDS", 0.01)

    class Same(OpensLate):
        async def open(self, binding: ParticipantBinding) -> str:
            await super().open(binding)
            return "the same"

    first, second = Same("first", 0), Same("second", 1)
    coordinator = Coordinator("memory:", cluster="shop", participants=[first, second])
    await coordinator.open(tolerate_unreachable=True)
    try:
        await until(lambda: "are one resource" in coordinator.unreachable["second"])
        assert set(coordinator._require_engine().participants) == {"first"}
    finally:
        await coordinator.close()
