"""Recovery leaves the commits of other services to them, and does not log each one."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.engine.recovery import sweeps
from syncpoint.coordinator.engine.recovery.sweeps import RecoveryLoop, SweepKind
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.unit.scripted import ScriptedParticipant, open_engine

from ..prepared_branches import OTHER, leave_prepared, new_id, record


async def leave_commits(bench, *participants):
    for number in range(5):
        transaction = new_id(-1000 * (number + 1))
        branches = [leave_prepared(bench, each, transaction, OTHER) for each in participants]
        await record(bench, transaction, *branches)


@pytest.mark.parametrize("has_part", [False, True])
@pytest.mark.parametrize(
    ("kind", "is_alive", "warnings"),
    [
        *((kind, True, 0) for kind in SweepKind),
        (SweepKind.ELECTED, False, 1),
        (SweepKind.TURN, False, 1),
        (SweepKind.REQUESTED, False, 5),
    ],
)
async def test_sweep_leaves_branches_of_another_service(
    kind, is_alive, warnings, has_part, caplog, monkeypatch
):
    monkeypatch.setattr(sweeps, "AWAITED_WARNING_SECONDS", 0)
    own = ScriptedParticipant("payments")
    async with open_engine(own) as bench:
        if is_alive:
            bench.send_heartbeat_for(OTHER, Heartbeat(now_ms(), 1))
        await leave_commits(bench, ScriptedParticipant("orders"), *([own] if has_part else []))
        recovery = RecoveryLoop(bench.engine, {})
        for _ in range(5):
            report = await recovery.sweep(kind=kind)
        assert len(report.in_doubt) == 5 and not own.prepared
        assert bool(report.cases) == (warnings == 5)
    assert sum(line.levelname == "WARNING" for line in caplog.records) == warnings
