"""The owner of a transaction whose last resource another process has resolved."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import LogUnavailable, OutcomeUnknown, TransactionAborted, TransactionError
from syncpoint.coordinator.model import Verdict, Vote, VoteKind, id_floor, id_time_ms
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until
from tests.unit.scripted import ScriptedParticipant, SlowLog, open_engine

pytestmark = virtual_clock


class ThirdPartyResource(ScriptedParticipant):
    verdict: Verdict | None = None

    async def ask(self, branch, *, commit):
        self.calls.append("ask")
        if self.verdict is None:
            raise TransactionError("no outcome")
        return self.verdict

    async def wait_for_retries(self):
        count = self.calls.count("ask")
        await until(lambda: self.calls.count("ask") > count + 2)


class ExpiringResource(ThirdPartyResource):
    def _release_resolved(self, branch):
        self.calls.append("release")


async def commit(bench, last, *others):
    async with bench.scope() as transaction:
        await transaction.enlist(last, last_resource=True)
        for other in others:
            await transaction.enlist(other)


async def start_commit(bench, last, *others):
    """Return the task and the id of a transaction that keeps asking its last resource."""
    task = asyncio.create_task(commit(bench, last, *others))
    await last.wait_for_retries()
    (transaction,) = bench.engine.drivers
    return task, transaction


@pytest.mark.parametrize("answer", [Verdict.COMMIT, Verdict.ABORT])
async def test_owner_follows_recorded_answer_after_log_outage(answer, monkeypatch):
    async def fail(transaction):
        raise LogUnavailable("down")

    last, database = ExpiringResource("events"), ScriptedParticipant("database")
    async with open_engine(last, database) as bench:
        task, transaction = await start_commit(bench, last, database)
        with monkeypatch.context() as patched:
            patched.setattr(bench.log, "read", fail)
            await bench.log.record_answer(transaction, answer)
            await last.wait_for_retries()
        assert "release" not in last.calls
        (error,) = await asyncio.gather(task, return_exceptions=True)
        assert not bench.engine.drivers
    assert last.calls[-1] == "release"
    if answer is Verdict.COMMIT:
        assert (error, database.calls) == (None, ["prepare", "commit"])
    else:
        assert (error.retryable, database.calls) == (True, ["prepare", "rollback"])


async def test_owner_stops_asking_once_the_answer_is_purged():
    last, database = ExpiringResource("events"), ScriptedParticipant("database")
    reader = ScriptedParticipant("reader", Vote(VoteKind.READ_ONLY))
    async with open_engine(last, database, reader) as bench:
        task, transaction = await start_commit(bench, last, database, reader)
        await bench.log.raise_horizon(id_floor(id_time_ms(transaction) + 1))
        await last.wait_for_retries()  # an unresolved record stays below the horizon
        await bench.log.record_answer(transaction, Verdict.ABORT)
        assert await bench.log.forget(10) == 1
        with pytest.raises(OutcomeUnknown, match="the log has purged it"):
            await task
        assert not bench.engine.drivers
    assert last.calls[-1] == "release"
    assert (database.calls, reader.calls) == (["prepare"], ["prepare", "rollback"])


@pytest.mark.parametrize("kind", [ExpiringResource, ThirdPartyResource])
async def test_abort_recorded_before_the_owner_learns_of_its_delegation(kind):
    last, log = kind("events"), SlowLog()
    log.responses_to_lose = 10**6
    async with open_engine(last, log=log) as bench:
        task = asyncio.create_task(commit(bench, last))
        await until(lambda: log.proposals)
        await log.record_answer(log.proposals[0].transaction, Verdict.ABORT)
        log.responses_to_lose = 0
        with pytest.raises(TransactionAborted) as raised:
            await task
    assert raised.value.retryable == ("release" in last.calls) == (kind is ExpiringResource)


async def test_third_party_resource_is_asked_until_it_answers_and_is_not_retried():
    last = ThirdPartyResource("events")
    async with open_engine(last) as bench:
        task, transaction = await start_commit(bench, last)
        await bench.log.record_answer(transaction, Verdict.ABORT)
        await last.wait_for_retries()
        last.verdict = Verdict.ABORT
        with pytest.raises(TransactionAborted) as raised:
            await task
    assert not raised.value.retryable
