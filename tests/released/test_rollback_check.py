"""Every kind of saga is finished after an upgrade or a rollback; 0.9.0 reads our heartbeats."""

from __future__ import annotations

import json

import pytest

from syncpoint.coordinator.version import RELEASE
from tests.released.processes import Process
from tests.released.versions import run
from tests.support.waiting import until_blocking

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, contextvars, decimal, json, logging, os, sys
from datetime import datetime
from zoneinfo import ZoneInfo
from syncpoint import Coordinator, Sagas, Settings

action, *names = sys.argv[1:]
IS_NEW = action == "leave"
AT = datetime(2027, 3, 18, 9, tzinfo=ZoneInfo("Europe/Lisbon"))
settings = Settings(sweep_interval=0.05)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
sagas, with_tenant = Sagas(coordinator), Sagas(coordinator)
tenant, held, results = contextvars.ContextVar("tenant"), set(), set()
with_tenant.context_variable(tenant, str)
limit = {"limit": sagas.limit("calls", concurrency=1)} if IS_NEW else {}

async def wait(name: str) -> None:
    held.add(name)
    if IS_NEW:
        await asyncio.Event().wait()

async def wait_for_tenant(name: str) -> None:
    await wait(name)

async def wait_for_limit(name: str) -> None:
    await wait(name)

hold = sagas.step(pivot=True)(wait)
hold_for_tenant = with_tenant.step(pivot=True)(wait_for_tenant)
hold_limit = sagas.step(pivot=True, **limit)(wait_for_limit)

@sagas.step(harmless=True, retriable=True)
async def look_up() -> None: ...

@sagas.step(harmless=True)
async def read_time() -> datetime:
    return AT

@sagas.step(harmless=True, retriable=True)
async def fail() -> None:
    raise ConnectionError

@sagas.saga
async def child() -> None: ...

async def attempt():
    await look_up()
    await read_time()

@with_tenant.saga
async def tenant_job(name: str) -> str:
    await hold_for_tenant(name)
    return name

@sagas.saga
async def job(name: str) -> str:
    if name == "child-call":
        await child()
    elif name == "deferred-cancellation":
        task = asyncio.create_task(attempt())
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
    elif name == "journal-format":
        await read_time()
    elif name == "marked":
        await fail()
    elif name == "event":
        await sagas.event("go")
    elif name == "saga-lock":
        await sagas.lock("stock")
    await (hold_limit if name == "limit" else hold)(name)
    return name

def get_log():
    get_engine = getattr(coordinator, "_require_engine", None) or coordinator.engine  # 0.5.0
    return get_engine().log

async def until(condition):
    while not condition():
        await asyncio.sleep(0.02)

async def leave(name):
    call = (tenant_job if name == "context-variable" else job).with_id(name)
    if name == "enqueued":
        await sagas.enqueue("job", {"name": name}, id=name)
    elif name == "enqueued-for-now":
        await call.enqueue(name)
    else:
        with decimal.localcontext(prec=5 if name == "decimal-context" else 28):
            handle = await call.start(name)
    if name == "event":
        await sagas.send(name, "go")
    elif name == "marked":
        from syncpoint._operations.admin.interventions import Intervention, apply_intervention
        mark = Intervention("succeed", "ada", "done by hand")
        while not (await apply_intervention(get_log(), name, mark)).event:
            await asyncio.sleep(0.02)
    await until(lambda: name in held)

async def has_stopped(name):
    '''Return whether the release has finished a saga, or refused one that `action` lacks.'''
    run = await get_log().find_saga(name)
    if run.ended_ms:
        if name in held:  # it has run the last step
            results.add(name)
        return True
    marks = () if name in action.split() else (f"saga {name}", run.start.run)
    return any(mark in line for mark in marks for line in lines)

lines, handler = [], logging.Handler(logging.WARNING)
handler.emit = lambda record: lines.append(record.getMessage())
logging.getLogger().addHandler(handler)

async def main():
    async with coordinator:
        for name in names:
            if IS_NEW:
                await leave(name)
            while not IS_NEW and not await has_stopped(name):
                await asyncio.sleep(0.05)
        print(json.dumps(sorted(results)), flush=True)
        os._exit(0)

asyncio.run(main())
"""

SAGAS = [
    *("plain", "limit", "enqueued-for-now", "enqueued", "child-call", "decimal-context"),
    *("deferred-cancellation", "context-variable", "journal-format", "marked", "event"),
    "saga-lock",
]


def check(present, folder, number):
    arguments = "check", "--rollback-to", number, "--json"
    output = run(present, "-m", "syncpoint", *arguments, cwd=folder, codes=(0, 3))
    return {blocker["kind"]: blocker for blocker in json.loads(output)["blockers"]}


@pytest.fixture
def shop(tmp_path):
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    (tmp_path / "shop.py").write_text(PROGRAM)
    return lambda version, *arguments: run(version, "shop.py", *arguments, cwd=tmp_path)


def test_0_9_0_finishes_every_kind_of_saga(shop, v0_9_0, present, tmp_path):
    shop(present, "leave", *SAGAS)
    assert check(present, tmp_path, "0.9") == {}
    assert json.loads(shop(v0_9_0, " ".join(SAGAS), *SAGAS)) == sorted(SAGAS)


@pytest.mark.parametrize("release", ["0.5.0", "0.9.0"], indirect=True)
def test_every_kind_of_saga_of_release_is_finished(shop, release, present):
    shop(release, "leave", *SAGAS)
    assert json.loads(shop(present, " ".join(SAGAS), *SAGAS)) == sorted(SAGAS)


MEMBER = """
import asyncio, sys
from syncpoint import Coordinator

async def main():
    async with Coordinator(sys.argv[1], cluster="shop") as coordinator:
        while await asyncio.to_thread(sys.stdin.readline):
            alive = await coordinator._require_engine().members.alive()
            print('{"result": %d}' % sum(beat.clock_ms > 0 for beat in alive.values()), flush=True)

asyncio.run(main())
"""


@pytest.mark.parametrize("log_url", ["sqlite", "postgresql", "etcd"], indirect=True)
def test_members_of_two_releases_read_each_other(v0_9_0, present, log_url, tmp_path):
    (tmp_path / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{log_url}"\n')
    with Process(present, "-c", MEMBER, log_url, cwd=tmp_path, variables={}) as new:
        new.call("count")
        with Process(v0_9_0, "-c", MEMBER, log_url, cwd=tmp_path, variables={}) as old:
            until_blocking(lambda: old.call("count") == 2)
            for version in (v0_9_0, present):
                assert list_releases(version, tmp_path) == {"0.9.0", RELEASE}


def list_releases(version, folder):
    output = run(version, "-m", "syncpoint", "members", "--json", cwd=folder)
    return {member["release"] for member in json.loads(output)["members"]}
