"""A coordinator closes, and releases its sockets, whatever its log or a participant does."""

from __future__ import annotations

import asyncio
import fcntl
import os
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from syncpoint import Coordinator, LogUnavailable
from syncpoint.coordinator.log.base import CompletionRecord, Proposal
from syncpoint.coordinator.log.kv import proposals
from syncpoint.coordinator.log.sqlite import writer
from syncpoint.coordinator.model import ABORT, BranchId
from syncpoint.coordinator.runtime import scheduling
from syncpoint.coordinator.stores import base
from syncpoint.testing import FAST_SETTINGS, Memory
from tests.integration.stores.logs import LOGS, new_log_url
from tests.support.servers.postgres import new_log
from tests.support.waiting import PATIENCE, until

FOREVER = 3600.0


def open_sockets() -> set[str]:
    targets = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.add(os.readlink(descriptor))
    return {target for target in targets if target.startswith("socket:")}


@pytest.mark.parametrize("kind", ["memory", *LOGS])
async def test_close_stops_tasks_whose_request_loses_the_cancellation(kind, request, monkeypatch):
    monkeypatch.setattr(scheduling, "RECANCEL_SECONDS", 0.05)
    url = "memory:" if kind == "memory" else new_log_url(kind, request)
    sockets, running = open_sockets(), asyncio.all_tasks()
    coordinator = Coordinator(url, cluster="shop", settings=FAST_SETTINGS)
    await coordinator.open()
    engine, waiting = coordinator._require_engine(), []

    async def lose_cancellation(*_, **__):
        if asyncio.current_task() not in waiting:
            waiting.append(asyncio.current_task())
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        raise LogUnavailable("no answer")

    monkeypatch.setattr(engine.members, "send_heartbeat", lose_cancellation)
    monkeypatch.setattr(coordinator._recovery, "sweep", lose_cancellation)
    await until(lambda: len(waiting) == 2)
    closing = asyncio.create_task(coordinator.close())
    try:
        await until(closing.done)
        await closing
        assert all(task.done() for task in waiting)
        await until(lambda: asyncio.all_tasks() <= running and open_sockets() <= sockets)
    finally:
        await scheduling.stop_tasks(waiting)  # after a failure they would keep the loop from ending


async def test_close_continues_after_participant_that_does_not_close(monkeypatch, caplog):
    monkeypatch.setattr("syncpoint.coordinator.engine.participants.CLOSE_SECONDS", 0.05)
    closing = []

    class Stuck(Memory):
        async def close(self):
            closing.append(self.name)
            await asyncio.Event().wait()

    coordinator = Coordinator("memory:", cluster="shop", participants=[Stuck("a"), Stuck("b")])
    await coordinator.open()
    await asyncio.wait_for(coordinator.close(), PATIENCE)
    assert sorted(closing) == ["a", "b"]
    assert {"closing a failed", "closing b failed"} <= set(caplog.messages)


@contextmanager
def frozen(kind, request):
    """Keep the log from responding. The PostgreSQL log is in the first server of `paxos`."""
    if kind == "sqlite":
        with (request.getfixturevalue("tmp_path") / "log.db.lock").open("a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield
        return
    servers = request.getfixturevalue("paxos" if kind == "postgresql" else kind)
    servers = getattr(servers, "each", servers)
    try:
        for server in servers:
            server.pause()
        yield
    finally:
        for server in servers:
            server.resume()


@pytest.mark.parametrize("kind", LOGS)
def test_blocking_close_abandons_requests_to_frozen_log(kind, request, monkeypatch):
    """The requests never time out here, so only the timeout of `close` can end it."""
    monkeypatch.setattr(base, "REQUEST_SECONDS", FOREVER)
    monkeypatch.setattr("syncpoint.coordinator.stores.etcd.client.REQUEST_SECONDS", FOREVER)
    monkeypatch.setattr(proposals, "REQUEST_SECONDS", FOREVER)
    monkeypatch.setattr(writer, "LOCK_TIMEOUT_SECONDS", FOREVER)
    for module in ("coordinator", "engine.engine"):
        monkeypatch.setattr(f"syncpoint.coordinator.{module}.CLOSE_SECONDS", 0.05)
    if kind == "postgresql":
        url = new_log(request.getfixturevalue("paxos")[0])
    else:
        url = new_log_url(kind, request)
    sockets = open_sockets()
    coordinator = Coordinator(url, cluster="shop")
    coordinator.blocking.open()

    async def start_requests():
        engine = coordinator._require_engine()
        engine.completions.record(CompletionRecord(engine.ids.generate(), BranchId("1" * 16)))
        requests = [engine.log.propose(Proposal(engine.ids.generate(), ABORT)) for _ in range(200)]
        requests.append(engine.log.set_metadata("name", "value"))
        return asyncio.gather(*requests, return_exceptions=True)

    with frozen(kind, request):
        outcomes = coordinator.blocking.run(start_requests())
        closing = threading.Thread(target=coordinator.blocking.close, daemon=True)
        closing.start()
        closing.join(PATIENCE)
        assert not closing.is_alive()
        assert open_sockets() <= sockets
    if kind != "sqlite":  # whose thread goes on in the background
        assert {type(outcome) for outcome in outcomes.result()} == {LogUnavailable}
