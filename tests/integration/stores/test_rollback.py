"""A running process records that its log was restored, so that later processes respect it."""

from __future__ import annotations

import asyncio
import shutil
import urllib.request

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import BelowHorizon, Proposal
from syncpoint.coordinator.log.kv.guard import RollbackGuard
from syncpoint.coordinator.log.sqlite.backup import restore
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import ABORT
from syncpoint.coordinator.stores.base import StoreRolledBack
from tests.integration.conformance.log_suite import LogHarness
from tests.support.coordinator.optimistic_store import MemoryStoreState, OptimisticLog
from tests.support.coordinator.rollbacks import COMMIT, assert_fenced, decide
from tests.support.servers.etcd import new_prefix
from tests.support.servers.zookeeper import EmbeddedZooKeeper
from tests.support.waiting import PATIENCE, until


@pytest.fixture(autouse=True)
def wait_for_recording(monkeypatch):
    """Let a rejected request wait for the first attempt to record, however slow the server is."""
    monkeypatch.setattr("syncpoint.coordinator.log.kv.guard.WAIT_SECONDS", PATIENCE)


def consul_snapshot(consul, body=None):
    url = f"http://{consul[0].address}/v1/snapshot"
    request = urllib.request.Request(url, data=body, method="PUT" if body else "GET")
    with urllib.request.urlopen(request, timeout=20) as response:
        return response.read()


async def test_rollback_noticed_by_two_processes_is_one_incident():
    shelf = MemoryStoreState()
    harness = LogHarness(lambda: OptimisticLog(shelf))
    logs = await harness.open(), await harness.open()
    backup = dict(shelf.pairs)
    lost = [await decide(harness, log) for log in reversed(logs)]
    shelf.pairs = backup
    with pytest.raises(LogUnavailable, match="is recorded in the log: restart this process"):
        await logs[0].incidents()
    assert len(await logs[1].incidents()) == 1
    for log in logs:
        with pytest.raises(LogUnavailable, match="restart this process"):
            await log.propose(Proposal(harness.draw(), COMMIT))
    await assert_fenced(harness, lost[1])
    await harness.close()


async def test_rollback_is_recorded_once_the_store_answers_again(monkeypatch, caplog):
    shelf = MemoryStoreState()
    harness = LogHarness(lambda: OptimisticLog(shelf))
    log = await harness.open()
    backup = dict(shelf.pairs)
    lost = await decide(harness, log)
    shelf.pairs = backup

    async def unavailable(self, keys):
        raise LogUnavailable("connection refused")

    with monkeypatch.context() as patch:
        patch.setattr(OptimisticLog, "_read_origin", unavailable)
        with pytest.raises(LogUnavailable, match=r"not recorded.*syncpoint log restored"):
            await log.incidents()
    await until_logged(caplog)
    await assert_fenced(harness, lost)
    await harness.close()


async def until_logged(caplog):
    await until(lambda: "log-restored" in (getattr(each, "what", "") for each in caplog.records))


@pytest.mark.parametrize("iterations", range(4))
async def test_request_keeps_cancellation_that_coincides_with_recording(iterations):
    """The heartbeat task makes such requests, and `close` waits for it to end."""
    may_record = asyncio.Event()
    guard = RollbackGuard(lambda _: may_record.wait())
    await guard.start()
    guard.notice(StoreRolledBack("restored"))
    request = asyncio.create_task(guard.run(pytest.fail))
    await until(lambda: guard._attempted._waiters)
    may_record.set()
    for _ in range(iterations):
        await asyncio.sleep(0)
    is_cancelled = request.cancel()
    await asyncio.gather(request, return_exceptions=True)
    assert request.cancelled() == is_cancelled
    await guard.stop()


async def test_rollback_is_not_mistaken_for_an_expired_decision():
    shelf = MemoryStoreState()
    harness = LogHarness(lambda: OptimisticLog(shelf))
    log = await harness.open()
    await decide(harness, log)
    await log.raise_horizon(harness.draw())
    assert await log.forget(10) == 1
    assert await log.incidents() == []
    await harness.close()


async def test_consul_snapshot_is_recorded_though_the_horizon_never_rose(consul):
    url = consul.url(new_prefix())
    harness = LogHarness(lambda: open_log(url)[0])
    log = await harness.open()
    snapshot = await asyncio.to_thread(consul_snapshot, consul)
    lost = await decide(harness, log)
    await asyncio.to_thread(consul_snapshot, consul, snapshot)
    with pytest.raises(LogUnavailable, match="is recorded in the log"):
        await log.incidents()
    await assert_fenced(harness, lost)
    await harness.close()


async def test_consul_snapshot_restore_is_detected(consul):
    """The snapshot is restored into the running server, which gives no other sign of it."""
    url = consul.url(new_prefix())
    harness = LogHarness(lambda: open_log(url)[0])
    log = await harness.open()
    snapshot = await asyncio.to_thread(consul_snapshot, consul)
    await log.raise_horizon(harness.draw())
    await asyncio.to_thread(consul_snapshot, consul, snapshot)
    with pytest.raises(LogUnavailable, match="restored from a backup"):
        await log.read(harness.draw())
    with pytest.raises(LogUnavailable):
        await log.propose(Proposal(harness.draw(), ABORT))
    await harness.close()


async def test_consul_snapshot_is_recorded_by_an_idle_process(consul, caplog):
    url = consul.url(new_prefix())
    harness = LogHarness(lambda: open_log(url)[0])
    coordinator = Coordinator(url, cluster="shop", participants=[])
    await coordinator.open(sweep=False)
    snapshot = await asyncio.to_thread(consul_snapshot, consul)
    lost = await decide(harness, await harness.open())
    await harness.close()
    for _ in range(2):  # the second heartbeat reads the revision of the first
        await coordinator._require_engine().members.send_heartbeat(Heartbeat(clock_ms=0, count=0))
    await asyncio.to_thread(consul_snapshot, consul, snapshot)
    await until_logged(caplog)
    await coordinator.close()
    await assert_fenced(harness, lost)
    await harness.close()


@pytest.mark.long
async def test_zookeeper_backup_is_recorded_through_a_new_session(tmp_path):
    with EmbeddedZooKeeper() as zookeeper:
        server, url = zookeeper[0], zookeeper.url()
        data = server._directory / "data"
        harness = LogHarness(lambda: open_log(url)[0])
        log = await harness.open()
        shutil.copytree(data, tmp_path / "backup")
        lost = [await decide(harness, log) for _ in range(20)][-1]
        await asyncio.to_thread(server.kill)
        shutil.rmtree(data)
        shutil.copytree(tmp_path / "backup", data)
        await asyncio.to_thread(server.start)
        with pytest.raises(LogUnavailable, match=r"zxid fell.*is recorded in the log"):
            await log.read(lost)
        await assert_fenced(harness, lost)
        await harness.close()


async def test_sqlite_copy_in_place_of_an_open_log_stays_refused(tmp_path):
    path, copy, original = (tmp_path / name for name in ("log.db", "copy.db", "original.db"))
    harness = LogHarness(lambda: open_log(f"sqlite:///{path}")[0])
    await harness.open()
    await harness.close()
    shutil.copy(path, copy)
    log = await harness.open()
    lost = await decide(harness, log)
    path.rename(original)
    shutil.copy(copy, path)
    with pytest.raises(LogUnavailable, match="replaced"):
        await log.read(lost)
    await harness.close()
    for suffix in ("-wal", "-shm"):
        path.with_name(path.name + suffix).unlink(missing_ok=True)
    with pytest.raises(ConfigurationError, match=r"older copy.*syncpoint log restore"):
        await harness.open()
    restore(path, copy, force=True, progress=lambda *_: None)
    restored = await harness.open()
    assert isinstance(await restored.propose(Proposal(lost, ABORT)), BelowHorizon)
    await harness.close()


async def test_sqlite_log_that_is_put_back_opens_again(tmp_path):
    path, aside = tmp_path / "log.db", tmp_path / "aside.db"
    harness = LogHarness(lambda: open_log(f"sqlite:///{path}")[0])
    log = await harness.open()
    decided = await decide(harness, log)
    path.rename(aside)
    with pytest.raises(LogUnavailable, match="put it back"):
        await log.read(decided)
    await harness.close()
    aside.rename(path)
    assert (await (await harness.open()).read(decided)).record is not None
    await harness.close()


@pytest.mark.parametrize("backend", ["consul", "zookeeper"])
async def test_declared_restore_raises_the_horizon(backend, request):
    url = request.getfixturevalue(backend).url(new_prefix())
    harness = LogHarness(lambda: open_log(url)[0])
    await harness.open()
    undecided = harness.draw()
    await harness.close()
    await open_log(url)[0].mark_restored()
    restored = await harness.open()
    assert isinstance(await restored.propose(Proposal(undecided, ABORT)), BelowHorizon)
    await harness.close()
