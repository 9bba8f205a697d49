"""Recovery of recorded branches in participants that cannot list their prepared branches."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from syncpoint.coordinator.engine.recovery.sweeps import MAX_CONCURRENT_RECOVERIES, RecoveryLoop
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import Decision, Verdict
from tests.support.virtual_time import virtual_clock
from tests.unit.coordinator.engine.prepared_branches import leave_prepared, new_id, record
from tests.unit.scripted import FAST_SETTINGS, ScriptedParticipant, open_engine

pytestmark = virtual_clock

SETTINGS = msgspec.structs.replace(FAST_SETTINGS, scan_timeout=0.3)


class LastResource(ScriptedParticipant):
    async def ask(self, branch, *, commit):
        await self._did("ask")
        return Verdict.COMMIT


def break_listing(participant, how):
    if how == "hangs":
        participant.hold("recover")
    else:
        participant.failures["recover"] = 1000


@pytest.mark.parametrize("how", ["fails", "hangs"])
async def test_recorded_branch_commits_without_listing(how):
    database = ScriptedParticipant("database")
    async with open_engine(database, settings=SETTINGS) as bench:
        transaction = new_id()
        await record(bench, transaction, leave_prepared(bench, database, transaction))
        break_listing(database, how)
        report = await RecoveryLoop(bench.engine, {}).sweep()
        assert (report.committed, database.prepared) == (1, {})
        assert list(report.unreachable) == ["database"]


@pytest.mark.parametrize("how", ["fails", "hangs"])
async def test_last_resource_is_asked_without_listing(how):
    database, events = ScriptedParticipant("database"), LastResource("events")
    async with open_engine(database, events, settings=SETTINGS) as bench:
        transaction = new_id()
        branch, last = (leave_prepared(bench, p, transaction) for p in (database, events))
        await bench.log.propose(Proposal(transaction, Decision(Verdict.DELEGATED, (branch,), last)))
        break_listing(events, how)
        report = await RecoveryLoop(bench.engine, {}).sweep()
        assert (report.committed, database.prepared) == (1, {})


async def test_process_without_the_last_resource_only_warns(caplog):
    database = ScriptedParticipant("database")
    events = LastResource("events")
    async with open_engine(database, settings=SETTINGS) as bench:
        transaction = new_id()
        branch, last = (leave_prepared(bench, p, transaction) for p in (database, events))
        await bench.log.propose(Proposal(transaction, Decision(Verdict.DELEGATED, (branch,), last)))
        report = await RecoveryLoop(bench.engine, {}).sweep()
        assert report.in_doubt == {transaction}
        assert database.prepared
    assert "no participant 'events' here" in caplog.text
    assert "CRITICAL" not in caplog.text


async def test_hanging_participant_gets_one_batch_of_requests_in_a_round():
    healthy, hanging = ScriptedParticipant("healthy"), ScriptedParticipant("hanging")
    async with open_engine(healthy, hanging, settings=SETTINGS) as bench:
        for number in range(3 * MAX_CONCURRENT_RECOVERIES):
            transaction = new_id(-10 - 1000 * number)
            branches = [leave_prepared(bench, p, transaction) for p in (healthy, hanging)]
            await record(bench, transaction, *branches)
        hanging.hold("recover")
        hanging.hold("commit")
        await asyncio.wait_for(RecoveryLoop(bench.engine, {}).sweep(), 15)
        assert not healthy.prepared and not bench.engine.drivers
        assert 0 < hanging.calls.count("commit") <= MAX_CONCURRENT_RECOVERIES
