"""Logging of opening, closing and background work."""

from __future__ import annotations

import asyncio
import logging

import msgspec
import pytest

from syncpoint import ConfigurationError, Coordinator, TransactionAborted
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.participant import ParticipantBinding
from syncpoint.participants.memory import Memory
from tests.support.coordinator.log_records import CapturedRecords
from tests.support.coordinator.recording_shop import RecordingShop
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until
from tests.unit.scripted import FAST_SETTINGS, ScriptedParticipant, open_engine

pytestmark = virtual_clock


async def test_open_and_close_are_logged(records: CapturedRecords) -> None:
    shop = RecordingShop()
    async with shop.coordinator:
        engine = shop.coordinator._require_engine()
        driver = engine.begin(5.0)
    opened, closed = records.one("opened"), records.one("closed")
    assert opened.member == closed.member == engine.member
    assert opened.cluster == closed.cluster == "testing"
    assert opened.log == engine.identity.id
    assert opened.levelno == closed.levelno == logging.INFO
    assert records.one("abort-requested").reason == "the coordinator is closing"
    assert records.summarize(driver.core.id).outcome == "aborted"


async def test_participant_open_and_close_failures_are_logged(records: CapturedRecords) -> None:
    class Stubborn(Memory):
        async def open(self, binding: ParticipantBinding) -> str:
            if self.name == "shut":
                raise ConfigurationError("it cannot be reached")
            return await super().open(binding)

        async def close(self) -> None:
            raise OSError("it cannot be closed")

    both = Stubborn("shut"), Stubborn("ajar")
    coordinator = Coordinator("memory:", cluster="shop", participants=both)
    await coordinator.open(sweep=False, tolerate_unreachable=True)
    await coordinator.close()
    left_out, failed = records.one("left-out"), records.one("closing-failed")
    assert (left_out.participant, left_out.levelno) == ("shut", logging.INFO)
    assert "it cannot be reached" in left_out.getMessage()
    assert (failed.participant, failed.levelno) == ("ajar", logging.ERROR)
    assert failed.exc_info is not None


def test_loop_ending_without_close_is_logged(records: CapturedRecords) -> None:
    coordinator = Coordinator("memory:", cluster="shop")
    asyncio.run(coordinator.open(sweep=False))

    async def again() -> None:
        async with coordinator:
            pass

    asyncio.run(again())
    ended = records.one("loop-ended")
    assert (ended.cluster, ended.levelno) == ("shop", logging.WARNING)


async def test_completion_and_heartbeat_write_failures_are_logged(records: CapturedRecords) -> None:
    class NoCompletions(MemoryLog):
        async def finish(self, marks: object) -> None:
            raise LogUnavailable("no marks now")

    async def beat(_: Heartbeat) -> None:
        raise LogUnavailable("no beat now")

    def levels(what: str) -> list[int]:
        return [each.levelno for each in records.all if vars(each)["what"] == what]

    a = ScriptedParticipant("a")
    async with open_engine(a, log=NoCompletions()) as bench:
        async with bench.scope() as transaction:
            assert transaction.id
            await transaction.enlist(a)
        bench.engine.members.send_heartbeat = beat  # type: ignore[method-assign]
        await until(lambda: len(levels("no-beat")) > 2 and levels("marks-late"))
        # An outage of hours must not fill the disk.
        assert levels("no-beat")[:3] == [logging.WARNING, logging.DEBUG, logging.DEBUG]
        assert levels("marks-late")[0] == logging.WARNING
        assert {vars(e).get("error") for e in records.all} >= {"no beat now", "no marks now"}
        records.all.clear()
    late = records.one("marks-late")
    assert "closing before" in late.getMessage() and late.error == "no marks now"
    assert late.levelno == logging.WARNING


async def test_close_with_unfinished_branch_is_logged(records: CapturedRecords) -> None:
    a = ScriptedParticipant("a")
    a.hold("commit")
    settings = msgspec.structs.replace(FAST_SETTINGS, drain_timeout=0.02)
    async with open_engine(a, settings=settings) as bench, bench.scope(0.02) as transaction:
        name = transaction.id
        await transaction.enlist(a)
    assert records.one("draining").count == 1
    left = records.one("left")
    assert (left.transaction, left.levelno) == (name, logging.WARNING)


async def test_limiter_timeout_is_logged(records: CapturedRecords) -> None:
    settings = msgspec.structs.replace(FAST_SETTINGS, max_concurrency=1)
    async with open_engine(ScriptedParticipant("a"), settings=settings) as bench:
        inside, over = asyncio.Event(), asyncio.Event()
        ids: list[str] = []

        async def hold() -> None:
            async with bench.scope() as transaction:
                await transaction.admit()
                assert transaction.admission.slot is not None
                transaction.admission.slot.busy()  # an idle holder's slot would be lent
                inside.set()
                await over.wait()
                transaction.admission.slot.idle()

        async def wait() -> None:
            await inside.wait()
            async with bench.scope() as transaction:
                ids.append(transaction.id)
                transaction.waits_end = transaction.loop.time()
                await transaction.admit()

        holder = asyncio.create_task(hold())
        with pytest.raises(TransactionAborted):
            await asyncio.create_task(wait())
        over.set()
        await holder
    refused = records.one("not-admitted")
    assert [refused.transaction] == ids
    assert (
        "waiting for a transaction slot" in refused.reason
        and refused.reason in refused.getMessage()
    )
