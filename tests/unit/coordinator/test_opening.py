"""A failed open leaks no resources, even if it is the first in the process."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest

from syncpoint import ConfigurationError, Coordinator, TransactionError
from syncpoint.coordinator.participant import ParticipantBinding
from syncpoint.participants.memory import Memory
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


class TracksClose(Memory):
    """Participant that records whether it was closed."""

    is_closed = False

    async def close(self) -> None:
        self.is_closed = True
        await super().close()


class FailsToOpen(Memory):
    """Participant that cannot be opened."""

    async def open(self, binding: ParticipantBinding) -> str:
        raise ConfigurationError("its settings are wrong")


class OpensLate(TracksClose):
    """Participant that is unreachable at first, and takes some time to close."""

    is_reachable = False
    closing_seconds = 0.0

    async def open(self, binding: ParticipantBinding) -> str:
        if not self.is_reachable:
            raise ConfigurationError("connection refused")
        return await super().open(binding)

    async def close(self) -> None:
        await asyncio.sleep(self.closing_seconds)
        await super().close()


async def test_failed_open_closes_opened_participants(tmp_path: Path) -> None:
    stock = TracksClose("stock")
    log = f"sqlite:///{tmp_path}/unopened.db"  # other tests may have left threads of their logs
    coordinator = Coordinator(log, cluster="shop", participants=[stock, FailsToOpen("ledger")])
    with pytest.raises(ConfigurationError, match="its settings are wrong"):
        await coordinator.open()
    assert stock.is_closed
    assert [thread.name for thread in threading.enumerate() if "unopened.db" in thread.name] == []


async def test_concurrent_open_is_rejected_without_side_effects() -> None:
    stock = Memory("stock")
    coordinator = Coordinator("memory:", cluster="shop", participants=[stock])
    first, second = await asyncio.gather(
        coordinator.open(), coordinator.open(), return_exceptions=True
    )
    assert first is None and isinstance(second, TransactionError)
    async with coordinator.transaction():
        await stock.put("a", 1)
    await coordinator.close()
    assert coordinator.is_closed and stock.committed == {"a": 1}


async def test_close_waits_for_participants_that_were_being_registered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stock, ledger = OpensLate("stock"), OpensLate("ledger")
    coordinator = Coordinator("memory:", cluster="shop", participants=[stock, ledger])
    await coordinator.open(tolerate_unreachable=True)
    registering = []

    async def hang(name: str, *_: object) -> None:
        registering.append(name)
        await asyncio.Event().wait()

    monkeypatch.setattr(coordinator._require_engine().log, "register", hang)
    for participant, seconds in ((stock, 0.1), (ledger, 0.5)):
        participant.is_reachable, participant.is_closed = True, False
        participant.closing_seconds = seconds
    await until(lambda: len(registering) == 2)
    await coordinator.close()
    assert stock.is_closed and ledger.is_closed
