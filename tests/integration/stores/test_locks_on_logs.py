"""Locks on every log, while their holders are stopped in the middle of their work, and killed."""

from __future__ import annotations

import asyncio
import fcntl
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from syncpoint import Coordinator, LockLost, LockTimeout, Sagas
from syncpoint._operations.admin.locks import list_held_locks
from syncpoint.coordinator.log.base import KeyState
from syncpoint.coordinator.model import LOCKS, Claim
from syncpoint.coordinator.stores.postgresql.client import PostgresStore
from tests.integration.stores.logs import LOGS, new_log_url
from tests.support.coordinator.lock_holder import NAME, FencedCounter
from tests.support.coordinator.stalled_memory import StalledMemory
from tests.support.marks import long_except
from tests.support.round_trips import count_calls
from tests.support.servers.clusters import STORES
from tests.support.servers.signals import suspend_process
from tests.support.waiting import PATIENCE, until


class Holder:
    """The other process; see `tests.support.coordinator.lock_holder`."""

    def __init__(self, process: asyncio.subprocess.Process, directory: Path) -> None:
        self._sqlite_lock = directory / "log.db.lock"
        self._process = process
        self.pid = process.pid

    async def read_line(self) -> str:
        assert self._process.stdout is not None
        return (await self._process.stdout.readline()).decode().strip()

    def proceed(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(b"\n")

    async def stop(self) -> None:
        """Stop it outside a request to a SQLite log, where it would block the other process."""
        with self._sqlite_lock.open("a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            suspend_process(self._process.pid)

    def wake(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    async def kill(self) -> None:
        self._process.kill()
        await self._process.wait()


@pytest.mark.parametrize("kind", long_except(LOGS, "sqlite", "postgresql", "etcd"))
async def test_fencing_token_prevents_lost_update(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    url, number = new_log_url(kind, request), tmp_path / "number"
    number.write_text("[0, 0]")
    resource = FencedCounter(number)
    async with Coordinator(url, cluster="trial") as coordinator:
        program = (sys.executable, "-m", "tests.support.coordinator.lock_holder", url, str(number))
        pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
        holder = Holder(await asyncio.create_subprocess_exec(*program, **pipes), tmp_path)
        assert await holder.read_line() == "read"
        await holder.stop()
        async with coordinator.lock(NAME, wait=PATIENCE) as lock:
            token, value = lock.token, resource.arrive(lock.token)
            assert value == 0
            assert resource.add_one(lock, value)
        holder.wake()
        holder.proceed()
        assert await holder.read_line() == "refused"
        assert resource.arrive(token) == 1
        holder.proceed()
        assert await holder.read_line() == "aborted", "the decision compares it too"
        async with coordinator.lock(NAME, wait=PATIENCE) as lock:
            latest = lock.token
            resource.add_one(lock, 1)
        holder.proceed()
        assert await holder.read_line() == "lost"
        assert resource.arrive(latest) == 1, "without the comparison an update is lost"
        holder.proceed()
        assert await holder.read_line() == "held"
        await holder.stop()
        engine = coordinator._require_engine()

        async def is_alone() -> bool:
            return len(await engine.cluster.read_members()) <= 1

        if kind != "sqlite":
            await until(is_alone)
        with pytest.raises(LockTimeout, match=f"process {holder.pid} "):
            async with coordinator.lock(NAME):
                pytest.fail("silence has ended a lock before its ttl")
        assert [view.name for view in await list_held_locks(engine.log, engine.members)] == [NAME]
        await holder.kill()
        async with coordinator.lock(NAME, wait=PATIENCE) as lock:
            assert lock.token > token


@pytest.mark.parametrize("kind", long_except(LOGS, "sqlite", "postgresql", "etcd"))
async def test_next_holder_waits_for_commit_decided_just_before_takeover(
    kind: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = new_log_url(kind, request)
    accounts = StalledMemory("accounts")
    has_written, is_taken_over = asyncio.Event(), asyncio.Event()

    async def withdraw() -> None:
        with pytest.raises(LockLost):
            async with paused.lock(NAME, ttl=0.001), paused.transaction(timeout=PATIENCE):
                await accounts.put("balance", 70)
                has_written.set()
                await is_taken_over.wait()

    async def write_after_decision(claim: Claim, *arguments: Any) -> KeyState:
        if claim == Claim(LOCKS, NAME):
            is_taken_over.set()
            await until(lambda: accounts.is_committing)
        return await name_attempt(claim, *arguments)

    async with (
        Coordinator(url, cluster="trial", participants=[accounts]) as paused,
        Coordinator(url, cluster="trial") as coordinator,
    ):
        withdrawal = asyncio.create_task(withdraw())
        await has_written.wait()
        log = coordinator._require_engine().log
        name_attempt = log.name_attempt
        monkeypatch.setattr(log, "name_attempt", write_after_decision)

        async def is_refused_for_commit() -> bool:
            with pytest.raises(LockTimeout) as refused:
                async with coordinator.lock(NAME):
                    pass
            return "waits for transaction" in str(refused.value)

        try:
            await until(is_refused_for_commit)
        finally:
            is_taken_over.set()
            accounts.may_commit.set()
        async with coordinator.lock(NAME, wait=PATIENCE):
            assert accounts.committed == {"balance": 70}
        await withdrawal


@pytest.mark.parametrize("kind", long_except(STORES, "postgresql", "etcd"))
async def test_releases_of_several_names_share_requests(kind, request):
    names = "abcdefgh"
    coordinator = Coordinator(new_log_url(kind, request), cluster="shop")
    await coordinator.open(sweep=False)
    try:
        engine = coordinator._require_engine()
        async with coordinator.lock(*names):
            requests = count_calls(engine.log._store, "write", "write_once")
        await until(lambda: not engine.releasing)
        assert 0 < requests.total() < len(names)
        assert await list_held_locks(engine.log, engine.members) == []
    finally:
        await coordinator.close()


async def test_postgresql_log_passes_a_lock_on_in_single_messages(request, monkeypatch):
    """Between the two messages of another write, a frozen client would keep its keys locked."""
    written = []
    write = PostgresStore._write

    def record(store, session, txn, access, seconds):
        written.extend(key for key in access.keys if NAME.encode() in key)
        return write(store, session, txn, access, seconds)

    monkeypatch.setattr(PostgresStore, "_write", record)
    async with Coordinator(new_log_url("postgresql", request), cluster="shop") as coordinator:
        for _ in range(2):
            async with coordinator.lock(NAME):
                pass
            await until(lambda: not coordinator._require_engine().releasing)
    assert written == []


async def test_release_does_not_wait_for_the_writes_of_sagas(request, monkeypatch):
    coordinator = Coordinator(new_log_url("postgresql", request), cluster="shop")
    sagas = Sagas(coordinator, run=False)
    async with coordinator:
        engine = coordinator._require_engine()
        writes = engine.log._journal_writes
        write = writes._write
        is_writing = asyncio.Event()
        may_write = asyncio.Event()

        async def hold(jobs):
            is_writing.set()
            await may_write.wait()
            return await write(jobs)

        monkeypatch.setattr(writes, "_write", hold)
        enqueuing = asyncio.create_task(sagas.enqueue("ship", {}, service="shipping"))
        try:
            async with coordinator.lock(NAME):
                await is_writing.wait()
            await until(lambda: not engine.releasing)
        finally:
            may_write.set()
            await asyncio.wait([enqueuing])
        assert await list_held_locks(engine.log, engine.members) == []
