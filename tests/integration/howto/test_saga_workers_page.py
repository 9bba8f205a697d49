"""The examples in the guide to workers, limits and schedules run and behave as described."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from psycopg import AsyncConnection
from psycopg.errors import UniqueViolation

from syncpoint import Coordinator, NoSuchSaga, Sagas
from syncpoint.participants.postgres.sql import saga_outbox_table
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.journal.schedules import Schedule
from syncpoint.testing import saga_clock
from tests.integration.howto.page import guide, reference
from tests.integration.howto.saga_examples import export_new_log, read_example, run_example
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until_blocking

PAGE = "guides/saga-workers.md"
REFERENCE = "reference/workers.md"
SEND_INVOICES = """
from datetime import date

@sagas.step(pivot=True)
async def send_invoices(day: date) -> None:
    open("invoices", "w").close()
"""


@pytest.fixture(autouse=True)
def empty_project(tmp_path: Path, postgres_server, monkeypatch: pytest.MonkeyPatch) -> None:
    export_new_log(postgres_server, monkeypatch)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)


def run_shell(script: str) -> str:
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.long
def test_worker_runs_sagas_of_client_command_and_schedule() -> None:
    orders = read_example(PAGE, "python", "# orders.py")
    Path("orders.py").write_text(orders + SEND_INVOICES + read_example(PAGE, "python", "cron="))
    Path("client.py").write_text(read_example(PAGE, "python", "run=False"))
    list_schedules = "syncpoint schedules list --app orders:coordinator"
    actions = [
        f"syncpoint schedules {action} nightly --reason test --app orders:coordinator"
        for action in ("pause", "resume", "trigger")
    ]
    list_completed = "syncpoint sagas list --state completed --json --app orders:coordinator"
    with subprocess.Popen(shlex.split(read_example(PAGE, "sh", "syncpoint worker"))) as worker:
        try:
            assert run_shell("python client.py") == "shipped chair\n"
            run_shell(read_example(REFERENCE, "sh", "sagas start"))
            until_blocking(lambda: "nightly" in run_shell(list_schedules))
            for action in actions:
                run_shell(action)
            until_blocking(Path("invoices").exists)
            until_blocking(lambda: "order-2" in run_shell(list_completed))
            worker.terminate()
            assert worker.wait(PATIENCE) == 0
        finally:
            worker.kill()


async def test_client_example_gets_result_from_worker(capsys) -> None:
    worker: dict[str, Any] = {}
    client: dict[str, Any] = {}
    run_example(PAGE, "# orders.py", worker)
    run_example(PAGE, "run=False", client)
    async with worker["coordinator"]:
        await client["main"]()
    assert capsys.readouterr().out == "shipped chair\n"


async def test_delay_example_starts_next_day() -> None:
    names: dict[str, Any] = {"timedelta": timedelta}
    run_example(PAGE, "# orders.py", names)
    run_example(PAGE, "def order_tomorrow", names)
    with saga_clock(names["coordinator"]) as clock:
        async with names["coordinator"]:
            started_ms = clock.now_ms()
            await names["order_tomorrow"]("order-1", "desk")
            assert await names["sagas"].handle("order-1").result() == "shipped desk"
            assert timedelta(milliseconds=clock.now_ms() - started_ms) >= timedelta(days=1)


async def test_priority_example_is_first_in_the_queue() -> None:
    names: dict[str, Any] = {"timedelta": timedelta}
    run_example(PAGE, "run=False", names)

    @names["sagas"].saga
    async def place_order(sku: str) -> None:
        pass

    names["place_order"] = place_order
    run_example(REFERENCE, "def order_express", names)
    async with names["coordinator"]:
        await place_order.with_id("ordinary").enqueue("lamp")
        await names["order_express"]("express", "desk")
        queue = await names["coordinator"]._require_engine().log.runnable_sagas(2**60, None, 2)
    assert [run.start.saga for run in queue] == ["express", "ordinary"]


async def test_transaction_example_starts_saga_only_with_its_row(database: str) -> None:
    query(database, "DROP TABLE IF EXISTS orders")
    # The deferred constraint fails the commit, after the saga was enqueued.
    query(database, "CREATE TABLE orders (id text, sku text UNIQUE INITIALLY DEFERRED)")
    shop = PostgreSQL("shop", database)
    coordinator = Coordinator("memory:", cluster="page", participants=[shop])
    sagas = Sagas(coordinator)

    @sagas.saga
    async def place_order(sku: str) -> str:
        return f"shipped {sku}"

    names: dict[str, Any] = {"AsyncConnection": AsyncConnection, "place_order": place_order}
    run_example(PAGE, "def accept_order", names)
    query(database, saga_outbox_table.CREATE)
    async with await AsyncConnection.connect(database) as connection:
        await names["accept_order"](connection, "order-1", "desk")
        with pytest.raises(UniqueViolation):
            await names["accept_order"](connection, "order-2", "desk")
    async with coordinator:
        assert await sagas.handle("order-1").result() == "shipped desk"
        with pytest.raises(NoSuchSaga):
            await sagas.handle("order-2").status()
        assert [saga.id for saga in await sagas.list()] == ["order-1"]
    assert query(database, "SELECT id FROM orders") == [("order-1",)]


def test_capacity_example_sets_concurrency() -> None:
    names: dict[str, Any] = {"os": os}
    run_example(REFERENCE, "saga_concurrency=", names)
    assert names["coordinator"].settings.saga_concurrency == 50


def test_daylight_saving_table_matches_schedule() -> None:
    [(cron, zone)] = re.findall(r'cron="(.*?)", timezone="(.*?)"', guide("saga-workers"))
    schedule = Schedule(cron, zone)
    rows = re.findall(r"^\| ([\d-]{10}) \|.*\| (.*) \|$", reference("workers"), re.MULTILINE)
    assert len(rows) == 3
    for night, start in rows:
        midnight = datetime.fromisoformat(night).replace(tzinfo=schedule.zone)
        occurrences = schedule.iter_occurrences(int(midnight.timestamp()) * 1000)
        times = (datetime.fromtimestamp(ms / 1000, schedule.zone) for ms in occurrences)
        assert f"{next(times):%F %H:%M %Z}" == f"{night} {start}"
        assert next(times).date() > midnight.date()
