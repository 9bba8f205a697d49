"""`syncpoint check --rollback-to`: its output, and the blockers other than a saga's records."""

from __future__ import annotations

import asyncio
import json
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from syncpoint import Coordinator, Sagas, __version__
from syncpoint._operations.admin.rollback import find_blockers
from syncpoint._operations.cli import main
from syncpoint.mysql import MySQL
from syncpoint.saga.journal.schedules import list_schedules, pause_schedule
from syncpoint.testing import crash_at
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.operations.lra.harness import lra_coordinator
from tests.support.participants.mysql.clients import DEBIT, execute
from tests.support.servers import mysql, postgres
from tests.support.waiting import until


@pytest.fixture
def log(tmp_path):
    return f"sqlite:///{tmp_path}/log.db"


async def count(coordinator, release):
    return {each.kind: each.count for each in await find_blockers(coordinator, release)}


async def enqueue_for_later(coordinator, *ids):
    sagas = Sagas(coordinator, run=False)

    @sagas.saga
    async def job() -> None: ...

    async with coordinator:
        for name in ids:
            await job.with_id(name).at(timedelta(days=1)).enqueue()


def test_command_prints_count_example_and_fix(log, tmp_path, capsys):
    config = tmp_path / "syncpoint.toml"
    config.write_text(f'cluster = "shop"\nlog = "{log}"\n')

    def check(*arguments):
        code = main(["check", "--config", str(config), "--rollback-to", *arguments])
        return code, " ".join("".join(capsys.readouterr()).split())

    code, output = check("0.3.0")
    assert code == 2 and "does not exist" in output and not (tmp_path / "log.db").exists()
    asyncio.run(enqueue_for_later(Coordinator(log, cluster="shop")))
    for text in ("v0.3", "0.3.0", " V0.3.0"):
        assert check(text) == (0, "Nothing in the log blocks a rollback to 0.3.0.")
    for text in ("", "0", "0.3.1", "0.10", __version__, "latest"):
        code, output = check(text)
        assert code == 2
        assert "give one of 0.9.0, 0.8.0, 0.7.0, 0.6.0, 0.5.0, 0.4.0, 0.3.0, 0.2.0, 0.1.0" in output
    asyncio.run(enqueue_for_later(Coordinator(log, cluster="shop"), "[a]", "b"))
    code, output = check("0.3")
    assert code == 3 and "later time: 2, such as [a] Fix: let them end" in output
    report = json.loads(check("0.2", "--json")[1])
    assert (report["release"], report["exit_code"]) == ("0.2.0", 3)
    assert [(each["kind"], each["count"]) for each in report["blockers"]] == [("enqueued", 2)]
    config.write_text(
        f'{config.read_text()}[serve.oidc]\nissuer = "https://id.example"\nclient_id = "id"\n'
        'redirect_url = "https://sync.example/login/oidc/callback"\nroles.reader = ["all"]\n'
    )
    assert "Fix: remove the table [serve.oidc]" in check("0.3")[1]
    assert check("0.4") == (0, "Nothing in the log blocks a rollback to 0.4.0.")
    assert check("0.5") == (0, "Nothing in the log blocks a rollback to 0.5.0.")
    assert check("0.6") == (0, "Nothing in the log blocks a rollback to 0.6.0.")
    assert check("0.7") == (0, "Nothing in the log blocks a rollback to 0.7.0.")
    assert check("0.8") == (0, "Nothing in the log blocks a rollback to 0.8.0.")
    assert check("0.9.0") == (0, "Nothing in the log blocks a rollback to 0.9.0.")


async def test_encoded_saga_is_inspected_with_its_key_and_listed_without(log):
    coordinator = Coordinator(log, cluster="shop", payload_codec=aes_codec(OLD_KEY))
    await enqueue_for_later(coordinator, "a")
    assert await count(coordinator, "0.3.0") == {"enqueued": 1}
    assert await count(coordinator, "0.2.0") == {"enqueued": 1, "encoded": 1}
    assert await count(Coordinator(log, cluster="shop"), "0.3.0") == {"unreadable": 1}


async def test_schedule_blocks_until_it_is_paused(log):
    coordinator = Coordinator(log, cluster="shop")

    @Sagas(coordinator).saga(cron="0 0 29 2 *")
    async def report() -> None: ...

    async with coordinator:
        await until(lambda: list_schedules(coordinator._require_engine().log))
        assert await count(coordinator, "0.3.0") == {"schedule": 1}
        await pause_schedule(coordinator._require_engine().log, "report")
        assert await count(coordinator, "0.3.0") == {}


async def test_undelivered_event_blocks(log):
    coordinator = Coordinator(log, cluster="shop")
    sagas = Sagas(coordinator)

    @sagas.saga
    async def publish() -> None:
        await sagas.event("go")

    async with coordinator:
        await publish.with_id("p").start()
        async with crash_at(coordinator, "decide:after"), coordinator.transaction():
            await sagas.send("p", "go")
    assert await count(coordinator, "0.3.0") == {"undelivered-events": 1}


async def test_exact_results_locks_and_log_kind_block_older_releases(postgres_server):
    coordinator = Coordinator(postgres.new_log(postgres_server), cluster="shop")

    @coordinator.transactional(idempotency_key=lambda zone: f"quote {zone}", record_result=True)
    async def quote(zone: str) -> datetime:
        return datetime(2027, 3, 18, tzinfo=ZoneInfo(zone) if zone else None)

    async with coordinator:
        for zone in ("", "Europe/Lisbon"):
            await quote(zone)
        async with coordinator.lock("stock"):
            assert await count(coordinator, "0.3.0") == {}
            assert await count(coordinator, "0.2.0") == {"recorded-result": 1}
            assert await count(coordinator, "0.1.0") == {"recorded-result": 1, "log": 1, "lock": 1}


async def test_lra_blocks_only_0_1_0(log, tmp_path):
    async with lra_coordinator(tmp_path, log) as lras:
        await lras.begin()
    assert await count(Coordinator(log, cluster="shop"), "0.2.0") == {}
    assert await count(Coordinator(log, cluster="shop"), "0.1.0") == {"lra": 1}


async def test_mysql_blocks_until_it_is_recovered_and_removed(log, mysql_server):
    databases = [MySQL(name, mysql.new_database(mysql_server).url) for name in "ab"]
    coordinator = Coordinator(log, cluster="shop", participants=databases)
    async with coordinator, crash_at(coordinator, "decide:after"), coordinator.transaction():
        for database in databases:
            await execute(await database.connection(), DEBIT)
    assert await count(coordinator, "0.3.0") == {}
    assert await count(coordinator, "0.2.0") == {"mysql": 2, "mysql-branch": 1}

    async def is_recovered():
        await coordinator.recover()
        return await count(Coordinator(log, cluster="shop"), "0.2.0") == {}

    async with coordinator:
        await until(is_recovered)
