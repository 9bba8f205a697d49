"""When a lock ends: silent, dead and departed holders, and unconfirmed releases."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import ExitStack, contextmanager

import pytest

from syncpoint import (
    ConfigurationError,
    Coordinator,
    LockLost,
    LockTimeout,
    LogUnavailable,
    Settings,
    TransactionAborted,
)
from syncpoint._operations.admin.locks import force_release, list_held_locks
from syncpoint.coordinator.engine.participants import LogBackedMetadata
from syncpoint.coordinator.locks import lock as lock_module
from syncpoint.coordinator.log.base import KeyAttempt
from syncpoint.coordinator.members import kv
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.members.files import FileMembership
from syncpoint.coordinator.members.kv import KVMembership
from syncpoint.coordinator.model import LOCKS, Claim, RunId, id_floor
from syncpoint.coordinator.transaction import idempotency
from syncpoint.saga.worker import locks as saga_locks
from tests.support.coordinator.lock_members import HOLDER, WATCHER, join
from tests.support.coordinator.optimistic_store import MemoryStore, MemoryStoreState
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


async def test_silent_holder_is_found_with_its_own_clock_until_it_leaves():
    shelf = MemoryStoreState()
    watcher = await join(shelf, WATCHER)
    holder = await join(shelf, HOLDER, Heartbeat(clock_ms=5000, count=1))
    await holder.register_holder(3600)
    holder._keepalive_task.cancel()
    await asyncio.sleep(60)
    assert HOLDER not in await watcher.alive()
    assert 64_000 < (await watcher.find_holder(HOLDER)).clock_ms <= 65_000
    latecomer = KVMembership("log", lambda: MemoryStore(shelf))
    assert (await latecomer.find_holder(HOLDER)).process == os.getpid()
    await holder.leave()
    assert await watcher.find_holder(HOLDER) is None
    await watcher.leave()


async def test_failure_detection_timeout_of_the_silent_member_applies():
    shelf = MemoryStoreState()
    watcher = await join(shelf, WATCHER)
    silent = await join(shelf, HOLDER, Heartbeat(1, 1, failure_detection_timeout=10.0))
    silent._keepalive_task.cancel()
    await asyncio.sleep(9)
    assert HOLDER in await watcher.alive()
    await asyncio.sleep(2)
    assert HOLDER not in await watcher.alive()
    await watcher.leave()


async def test_failure_detection_timeout_is_validated_and_published():
    with pytest.raises(ConfigurationError, match="at least 1"):
        Settings(failure_detection_timeout=0.5).validate()
    settings = Settings(failure_detection_timeout=7)
    async with Coordinator("memory:", cluster="a", settings=settings) as coordinator:
        (heartbeat,) = (await coordinator._require_engine().cluster.read_members()).values()
    assert heartbeat.failure_detection_timeout == 7


async def test_clock_of_stopped_file_member_advances(tmp_path):
    holder, watcher = FileMembership(tmp_path), FileMembership(tmp_path)
    await holder.join(HOLDER, Heartbeat(clock_ms=5000, count=1))
    await watcher.join(WATCHER, Heartbeat(clock_ms=1, count=1))
    written = (tmp_path / WATCHER).stat().st_mtime - 60
    os.utime(tmp_path / HOLDER, (written, written))
    assert (await watcher.find_holder(HOLDER)).clock_ms == pytest.approx(65_000, abs=2)
    await holder.leave()
    assert await watcher.find_holder(HOLDER) is None
    await watcher.leave()


@contextmanager
def failing_writes(coordinator, *, until=None, after=0):
    """Fail the coordinator's lock writes but the first `after`; yield the list of attempts."""
    log, attempts = coordinator._require_engine().log, []
    name_attempt = log.name_attempt

    async def fail(*arguments):
        attempts.append(arguments)
        if len(attempts) <= after:
            return await name_attempt(*arguments)
        if until is not None:
            await until.wait()
        raise LogUnavailable("the log is down")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(log, "name_attempt", fail)
        yield attempts


@pytest.fixture
async def pair():
    url = f"memory:liveness{time.monotonic_ns()}"
    async with Coordinator(url, cluster="a") as one, Coordinator(url, cluster="a") as other:
        yield one, other


async def test_release_is_retried_without_blocking_the_caller(pair, monkeypatch):
    monkeypatch.setattr(lock_module, "RELEASE_WAIT_SECONDS", 0.01)
    (one, other), times_out = pair, asyncio.Event()
    with ExitStack() as outage:
        async with asyncio.timeout(10), one.lock("a", "b", ttl=3600):
            attempts = outage.enter_context(failing_writes(one, until=times_out))
        times_out.set()
        async with asyncio.timeout(10):
            await until(lambda: len(attempts) >= 6)
    async with other.lock("a", "b", wait=10):
        pass


async def test_waiter_outlasts_the_last_failed_heartbeat_of_an_outage(pair):
    one, _ = pair
    one._require_engine().cluster.heartbeat_error = LogUnavailable("the log was down")
    async with one.lock("a", wait=10) as lock:
        assert lock.token


async def test_release_retries_end_with_the_ttl(pair):
    one, _ = pair
    with ExitStack() as outage:
        async with one.lock("a", ttl=0.1):
            outage.enter_context(failing_writes(one))
        async with asyncio.timeout(10):
            await until(lambda: not one._require_engine().releasing)


async def test_saga_does_not_reuse_a_lock_that_it_is_releasing(pair):
    one, other = pair
    engine, run = one._require_engine(), RunId(one._require_engine().ids.generate())
    async with other.lock("b"):
        with failing_writes(one, after=1) as attempts:
            with pytest.raises(LockTimeout):
                await saga_locks.acquire_locks(engine, run, ["a", "b"], 0)
            await until(lambda: len(attempts) >= 2)
    lock = await saga_locks.acquire_locks(engine, run, ["a"], 0)
    await until(lambda: not engine.releasing)
    stored = (await engine.log.read_key(lock._held_locks[0].claim)).attempt
    assert stored.transaction == lock._held_locks[0].ticket and stored.timeout_ms


async def test_operator_is_told_when_freeing_fails(pair):
    one, other = pair
    engine = other._require_engine()
    async with one.lock("a"):
        (view,) = await list_held_locks(engine.log, engine.members)
        with failing_writes(other), pytest.raises(LogUnavailable):
            await force_release(engine.log, view)


async def test_lock_with_a_ticket_in_the_future_expires_for_callers_that_do_not_wait(pair):
    """A process whose clock was ahead has used the name, and later tickets must be greater."""
    one, other = pair
    tomorrow = id_floor(int(time.time() * 1000) + 86_400_000)
    await one._require_engine().log.name_attempt(
        Claim(LOCKS, "a"), KeyAttempt(tomorrow, 0, HOLDER), None
    )
    with pytest.raises(LockLost):
        async with one.lock("a", ttl=0.2), asyncio.timeout(5):
            while not await try_lock(other, "a"):
                await asyncio.sleep(0.02)


async def test_renewal_restarts_the_ttl_that_an_earlier_caller_observed(pair):
    one, other = pair
    tomorrow = id_floor(int(time.time() * 1000) + 86_400_000)
    await one._require_engine().log.name_attempt(
        Claim(LOCKS, "a"), KeyAttempt(tomorrow, 0, HOLDER), None
    )
    async with one.lock("a", ttl=0.05) as lock:
        assert not await try_lock(other, "a")
        await asyncio.sleep(0.1)
        await lock.renew()
        assert not await try_lock(other, "a")


async def try_lock(coordinator, name):
    try:
        async with coordinator.lock(name):
            return True
    except LockTimeout:
        return False


async def test_late_release_does_not_mark_the_next_block_as_lost(pair, monkeypatch):
    monkeypatch.setattr(lock_module, "RELEASE_WAIT_SECONDS", 0.01)
    engine, responds = pair[0]._require_engine(), asyncio.Event()
    lock, name_attempt = pair[0].lock("a"), engine.log.name_attempt

    async def delay_once(*arguments):
        monkeypatch.setattr(engine.log, "name_attempt", name_attempt)
        await responds.wait()
        return await name_attempt(*arguments)

    async with lock:
        monkeypatch.setattr(engine.log, "name_attempt", delay_once)
    async with lock, asyncio.timeout(10):
        responds.set()
        await until(lambda: not engine.releasing)
        assert lock.token


async def test_local_waiter_that_overtakes_a_release_causes_no_lock_lost(pair, monkeypatch):
    log = pair[0]._require_engine().log
    name_attempt = log.name_attempt

    async def let_waiter_overtake(*arguments):
        monkeypatch.setattr(log, "name_attempt", name_attempt)
        async with pair[0].lock("a"):
            return await name_attempt(*arguments)

    async with pair[0].lock("a"):
        monkeypatch.setattr(log, "name_attempt", let_waiter_overtake)


async def test_long_failure_detection_timeout_does_not_stall_a_restarted_process():
    shelf, clock = MemoryStoreState(), asyncio.get_running_loop().time
    crashed = await join(
        shelf, HOLDER, Heartbeat(1, 1, reads_metadata=True, failure_detection_timeout=60)
    )
    crashed._keepalive_task.cancel()
    restarted = await join(shelf, WATCHER, Heartbeat(1, 1, reads_metadata=True))
    started = clock()
    for _ in range(3):
        assert HOLDER in await LogBackedMetadata(None, restarted).living()
        assert await restarted.find_holder(HOLDER) is not None
    assert clock() - started < 3
    assert HOLDER not in await restarted.alive()  # a single recovery round must still wait
    await restarted.leave()


async def test_key_held_by_an_unconfirmed_member_is_reported_as_in_use(monkeypatch):
    """The wait for that member's long failure-detection timeout is no outage of the log."""
    monkeypatch.setattr(kv, "MIN_FAILURE_TIMEOUT", 0.05)
    shelf = MemoryStoreState()
    crashed = await join(shelf, HOLDER, Heartbeat(1, 1, failure_detection_timeout=60))
    crashed._keepalive_task.cancel()
    restarted = await join(shelf, WATCHER)
    async with Coordinator("memory:", cluster="a") as coordinator:
        engine = coordinator._require_engine()
        attempt = KeyAttempt(engine.ids.generate(), 60_000, HOLDER)
        await engine.log.name_attempt(Claim(idempotency.KEY_SPACE, "order"), attempt, None)
        with pytest.MonkeyPatch.context() as patch, pytest.raises(TransactionAborted):
            patch.setattr(engine.members, "alive", restarted.alive)
            async with asyncio.timeout(10), coordinator.transaction(key="order", timeout=0.2):
                pass
    await restarted.leave()


async def test_waiter_whose_clock_is_ahead_honours_the_ttl_of_a_holder_it_never_heard(
    pair, monkeypatch
):
    """The members see a clock that is a day ahead, and the engine has the corrected time."""
    one, other = pair
    shelf, tomorrow = MemoryStoreState(), time.time() + 86_400
    silent = await join(shelf, one._require_engine().member)
    await silent.register_holder(86_400)
    silent._keepalive_task.cancel()
    monkeypatch.setattr(kv, "MIN_FAILURE_TIMEOUT", 0.05)
    monkeypatch.setattr(kv, "system_ms", lambda: int(tomorrow * 1000))
    latecomer = await join(shelf, WATCHER, Heartbeat(int(tomorrow * 1000), 1))
    monkeypatch.setattr(other._require_engine().members, "find_holder", latecomer.find_holder)
    async with one.lock("a", ttl=60):
        assert not await try_lock(other, "a")
    await latecomer.leave()
