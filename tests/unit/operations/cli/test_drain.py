"""`syncpoint drain` with a participant that lists its branches but never completes them."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import msgspec
import pytest

from syncpoint._console import ExitCode
from syncpoint._operations.cli.drain import run_drain
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.model import Branch, BranchId, MemberId, TransactionId, Xid, id_floor
from syncpoint.coordinator.participant import ParticipantBinding
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.support.virtual_time import VirtualClockLoop
from tests.unit.scripted import FAST_SETTINGS, ScriptedParticipant


class Hanging(ScriptedParticipant):
    """Holds a dead member's branch, whose rollback never returns."""

    async def open(self, binding: ParticipantBinding) -> str:
        transaction = TransactionId(id_floor(now_ms()))
        xid = Xid(binding.log, MemberId("d" * 16), transaction, BranchId("b" * 16))
        self.prepared = {str(xid): Branch(xid, self.name)}
        self.hold("rollback")
        return await super().open(binding)


def test_drain_timeout_also_bounds_recovery_round(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = msgspec.structs.replace(FAST_SETTINGS, scan_timeout=0.2, drain_timeout=0.01)
    stock = Hanging("stock")
    coordinator = Coordinator("memory:", cluster="shop", participants=[stock], settings=settings)
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        monkeypatch.setattr(asyncio, "run", runner.run)
        loop = runner.get_loop()
        began = loop.time()
        assert run_drain(coordinator, timeout=0, as_json=True) == ExitCode.PENDING
        assert loop.time() - began < settings.max_timeout / 2, "it was not waited for"
    report: dict[str, Any] = json.loads(capsys.readouterr().out)
    assert [entry["phase"] for entry in report["left"]] == ["rolling back"]
