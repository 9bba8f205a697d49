"""The fast path: requests that a participant sends without a task, and their driver's lifetime."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from syncpoint.coordinator.engine.recovery_rules import RecoveryCase
from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.coordinator.log.base import DecisionRecord
from syncpoint.coordinator.model import (
    FINISHED,
    Branch,
    BranchId,
    Decision,
    Verdict,
    Vote,
    VoteKind,
    Xid,
)
from syncpoint.coordinator.participant import SendRequest
from tests.support.told import Records
from tests.unit.scripted import PREPARED, QUICK, Bench, Scripted, SlowLog, engine_with, until

NO = Vote(VoteKind.ABORTED, reason="a says no")


class PromptScripted(Scripted):
    """Uses the fast path for the methods in `verbs`. The test responds through `answers`."""

    def __init__(self, name: str, *verbs: str) -> None:
        super().__init__(name)
        self.verbs = verbs
        self.answers: dict[str, Callable[[object], None]] = {}

    def _send(self, verb: str) -> SendRequest | None:
        if verb not in self.verbs:
            return None

        def send(answered: Callable[[object], None]) -> None:
            self.calls.append(f"{verb} at once")
            self.answers[verb] = answered

        return send

    def prepare_at_once(self, xid: Xid) -> SendRequest | None:
        return self._send("prepare")

    def commit_at_once(self, branch: Branch) -> SendRequest | None:
        return self._send("commit")


async def run(bench: Bench, *participants: Scripted) -> None:
    async with bench.scope() as transaction:
        for participant in participants:
            await transaction.enlist(participant)


async def test_votes_and_commits_without_a_task() -> None:
    a, b = PromptScripted("a", "prepare", "commit"), PromptScripted("b", "prepare", "commit")
    async with engine_with(a, b) as bench:
        running = asyncio.create_task(run(bench, a, b))
        for verb, answer in (("prepare", PREPARED), ("commit", FINISHED)):
            await until(lambda verb=verb: verb in a.answers and verb in b.answers)
            (driver,) = bench.engine.drivers.values()
            await until(lambda driver=driver: not driver._tasks)
            assert driver._fast_path_pending == 2
            for participant in (a, b):
                participant.answers[verb](answer)
        await running
        assert a.calls == b.calls == ["prepare at once", "commit at once"]
        assert not bench.engine.drivers


async def test_what_cannot_go_at_once_goes_as_ever() -> None:
    a, b = PromptScripted("a"), PromptScripted("b", "prepare")
    async with engine_with(a, b) as bench:
        running = asyncio.create_task(run(bench, a, b))
        await until(lambda: "prepare" in b.answers)
        b.answers["prepare"](PREPARED)
        await running
        assert a.calls == ["prepare", "commit"] and b.calls == ["prepare at once", "commit"]


async def test_a_commit_that_is_to_be_looked_into_is_sent_again() -> None:
    a, b = PromptScripted("a", "commit"), Scripted("b")
    async with engine_with(a, b) as bench:
        running = asyncio.create_task(run(bench, a, b))
        await until(lambda: "commit" in a.answers)
        a.answers["commit"](None)
        await running
        assert a.calls == ["prepare", "commit at once", "commit"]


@pytest.mark.parametrize("late", [PREPARED, NO, ConnectionError("no answer")])
async def test_an_answer_after_the_rollback(
    monkeypatch: pytest.MonkeyPatch, late: Vote | Exception
) -> None:
    """The rollback stops waiting for the vote, but the driver stays until it arrives."""
    monkeypatch.setattr("syncpoint.coordinator.engine.driver.PREPARE_GRACE_SECONDS", 0.01)
    a, b = Scripted("a", NO), PromptScripted("b", "prepare")
    async with engine_with(a, b) as bench:
        with pytest.raises(TransactionAborted, match="a says no"):
            await run(bench, a, b)
        assert b.calls == ["prepare at once", "rollback"]
        (driver,) = bench.engine.drivers.values()
        assert driver.is_done
        b.answers["prepare"](late)
        await until(lambda: not bench.engine.drivers)
        again = ["rollback"] if late is PREPARED else []  # the branch is now prepared on the server
        assert b.calls == ["prepare at once", "rollback", *again]


async def test_an_answer_while_the_rollback_waits_for_it() -> None:
    a, b = Scripted("a", NO), PromptScripted("b", "prepare")
    async with engine_with(a, b) as bench:
        running = asyncio.create_task(run(bench, a, b))
        await until(lambda: "prepare" in b.answers and "rollback" in a.calls)
        assert "rollback" not in b.calls
        b.answers["prepare"](PREPARED)
        with pytest.raises(TransactionAborted, match="a says no"):
            await running
        await until(lambda: not bench.engine.drivers)
        assert b.calls[:2] == ["prepare at once", "rollback"]


async def test_a_late_votes_rollback_is_not_cancelled_by_the_one_that_waits_for_its_prepare(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It may outlast the remaining time that the first rollback waits."""
    monkeypatch.setattr("syncpoint.coordinator.engine.driver.PREPARE_GRACE_SECONDS", 0.05)
    a, b = Scripted("a", NO), Scripted("b")
    prepare, rollback = b.hold("prepare"), b.hold("rollback")
    async with engine_with(a, b) as bench:
        running = asyncio.create_task(run(bench, a, b))
        await until(lambda: "rollback" in a.calls and "prepare" in b.calls)
        prepare.set()
        await until(lambda: "rollback" in b.calls)
        await asyncio.sleep(0.1)  # longer than the wait for the prepare
        rollback.set()
        async with asyncio.timeout(QUICK.timeout / 2):
            with pytest.raises(TransactionAborted, match="a says no"):
                await running
        await until(lambda: not bench.engine.drivers)
        assert not b.prepared


async def test_two_rollbacks_of_a_branch_come_one_after_the_other() -> None:
    """If they ran concurrently, the second would find the branch busy."""
    a, b = Scripted("a", NO), Scripted("b")
    prepare, rollback = b.hold("prepare"), b.hold("rollback")
    async with engine_with(a, b) as bench:
        running = asyncio.create_task(run(bench, a, b))
        await until(lambda: "rollback" in a.calls and "prepare" in b.calls)
        prepare.set()
        await until(lambda: "rollback" in b.calls)
        for _ in range(20):
            await asyncio.sleep(0)
        assert b.calls == ["prepare", "rollback"]
        rollback.set()
        with pytest.raises(TransactionAborted, match="a says no"):
            await running
        await until(lambda: not bench.engine.drivers)
        assert b.calls == ["prepare", "rollback", "rollback"] and not b.prepared


class Raising(PromptScripted):
    """Raises for the methods in `verbs`, either when called or when the request is sent."""

    def __init__(self, name: str, *verbs: str, sends: bool) -> None:
        super().__init__(name, *verbs)
        self.sends = sends

    def _send(self, verb: str) -> SendRequest | None:
        if verb not in self.verbs:
            return None
        if not self.sends:
            raise RuntimeError(f"{self.name} has a bug")

        def send(answered: Callable[[object], None]) -> None:
            raise RuntimeError(f"{self.name} has a bug")

        return send


@pytest.mark.parametrize("sends", [False, True])
@pytest.mark.parametrize("verb", ["prepare", "commit"])
async def test_a_participant_that_raises_is_asked_in_the_ordinary_way(
    verb: str, sends: bool, records: Records
) -> None:
    a, b = Raising("a", verb, sends=sends), Scripted("b")
    async with engine_with(a, b) as bench:
        async with asyncio.timeout(QUICK.timeout / 2):
            if (verb, sends) == (
                "prepare",
                True,
            ):  # the request may have been sent, so it is not repeated
                with pytest.raises(TransactionAborted, match="a did not answer prepare") as no:
                    await run(bench, a, b)
                assert no.value.retryable and a.calls == ["rollback"]
            else:
                await run(bench, a, b)
                assert a.calls == ["prepare", "commit"]
        await until(lambda: not bench.engine.drivers)
        assert not b.prepared
    record = records.one("not-at-once")
    assert (record.levelno, record.participant) == (logging.WARNING, "a")
    assert record.error == "RuntimeError" and Path(__file__).name in record.place
    assert "has a bug" not in records.texts()


async def test_an_answer_after_the_engine_has_stopped_changes_nothing() -> None:
    """Other members may have completed its branches by then."""
    a, b, log = PromptScripted("a", "prepare"), Scripted("b"), SlowLog()
    async with engine_with(a, b, log=log, settings=replace(QUICK, drain_timeout=0.01)) as bench:
        running = asyncio.create_task(run(bench, a, b))
        await until(lambda: "prepare" in a.answers and b.prepared)
        await bench.engine.stop()
        a.answers["prepare"](PREPARED)
        await asyncio.sleep(0)
        assert log.proposals == [] and "commit" not in a.calls + b.calls
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running


async def test_recovery_ends_when_the_last_answer_comes_behind_what_was_given_up() -> None:
    a, b = PromptScripted("a", "commit"), Scripted("b")
    b.failures["commit"] = 1
    async with engine_with(a, b) as bench:
        engine, name = bench.engine, bench.engine.generate_id()
        branches = tuple(
            Branch(
                Xid(engine.identity.id, engine.member, name, BranchId(participant.name * 16)),
                participant.name,
            )
            for participant in (a, b)
        )
        record = DecisionRecord(name, Decision(Verdict.COMMIT, branches))
        recovery = asyncio.create_task(
            engine.recover(RecoveryCase(name, branches, record), seconds=60)
        )
        await until(lambda: "commit" in a.answers and not engine.drivers[name]._tasks)
        assert engine.drivers[name].abandoned_reasons
        a.answers["commit"](FINISHED)
        driver = await asyncio.wait_for(recovery, 5)
        assert driver.is_done and not engine.drivers
