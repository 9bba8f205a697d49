"""Operators enqueue sagas and control schedules: on the command line, in the API and a browser."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect

from syncpoint._operations.admin.starts import parse_start_time
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import RunId, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.core.service import ServiceIdentity
from syncpoint.saga.journal import starts
from syncpoint.saga.journal.schedules import Schedule, ScheduleRecord, write_record
from tests.integration.commands.running import run_in_thread
from tests.support.browser import browser, log_in, open_page, switch_user
from tests.support.operations.server_app import ServerHarness
from tests.support.saga.journals import JournalFile
from tests.support.servers.daemon import daemon

__all__ = ["browser"]

HOUR_MS = 3_600_000
ORDER = {"function": "place_order", "arguments": {"card": "4242-private"}, "id": "order-1"}
WORKER = """
from datetime import datetime
from syncpoint import Coordinator, Sagas

coordinator = Coordinator.from_config("syncpoint.toml")
sagas = Sagas(coordinator, service="shop")

@sagas.saga(cron="0 3 29 2 *", timezone="Europe/Berlin")
async def close_books(due: datetime) -> None:
    pass

@sagas.saga
async def double(number: int) -> int:
    return 2 * number
"""


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[ServerHarness]:
    coordinator = Coordinator.from_config(JournalFile(tmp_path).config)
    await coordinator.open(sweep=False)
    yield ServerHarness(tmp_path, coordinator, per_second=1e6)
    await coordinator.close()


@pytest.fixture
def run(server: ServerHarness, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Any:
    async def run(*arguments: str, code: int = 0) -> str:
        command = [*arguments, "--config", str(tmp_path / "syncpoint.toml")]
        assert await run_in_thread(*command) == code
        return "".join(capsys.readouterr())

    return run


async def declare(server: ServerHarness, name: str, since_ms: int) -> None:
    record = ScheduleRecord(name, ServiceIdentity("shop"), Schedule("0 * * * *"), "", 0, since_ms)
    assert await write_record(server.coordinator._require_engine().log, name, record, None)


def test_start_time_is_a_delay_or_a_date() -> None:
    times = {"": 0, "now": 0, "2h": 5 + 2 * HOUR_MS, "in 1h 1s": 1005 + HOUR_MS}
    times |= {"1970-01-01T03:00": 3 * HOUR_MS, "1970-01-01T03:00+02:00": HOUR_MS}
    assert {text: parse_start_time(text, 5) for text in times} == times
    invalid = "2h ago", "1000s ago", "-2h", "yesterday", "soon", "2027-13-01", "2027-01-01+02"
    for text in (*invalid, "1801011231200", "9" * 400 + "d"):
        with pytest.raises(ConfigurationError, match="give a delay"):
            parse_start_time(text, 5)


async def test_api_enqueues_once_and_reveals_no_arguments(server: ServerHarness) -> None:
    app, reader = (server.client(server.token(role, role)) for role in (Role.APP, Role.READER))

    async def start(**changes: object) -> Any:
        return await app.post("/api/v1/sagas", json=ORDER | changes)

    assert (await start(dry_run=True)).json()["dry_run"]
    for invalid in ({"at": "soon"}, {"id": ""}, {"function": ""}, {"arguments": [1]}):
        problem = (await start(**invalid)).json()
        assert problem["status"] == 400 and problem["detail"], invalid
    assert (await start(function="syncpoint:send")).status_code == 400
    assert " ago)" in (await start(at="2001-01-01T10:00", dry_run=True)).json()["said"]
    assert (await reader.get("/api/v1/sagas")).json()["sagas"] == []

    first, second = (await start()).json(), (await start()).json()
    assert (first["saga"], first["needless"], second["needless"]) == ("order-1", False, True)
    conflict = await start(arguments={"card": "other"})
    audit = await reader.get("/api/v1/audit")
    assert conflict.status_code == 409 and "place_order order-1" in audit.text
    assert "4242-private" not in conflict.text + audit.text


async def test_api_and_command_give_a_head_start(server: ServerHarness, run: Any) -> None:
    app = server.client(server.token("app", Role.APP))
    for invalid in ("high", "5", "-1h", "400d"):
        response = await app.post("/api/v1/sagas", json=ORDER | {"ahead": invalid})
        assert response.status_code == 400 and "such as 30m" in response.text
    await run("sagas", "start", "ship", "--id", "ordinary")
    await run("sagas", "start", "ship", "--id", "command", "--ahead", " 1H 30m")
    await app.post("/api/v1/sagas", json=ORDER | {"id": "api", "ahead": "2 hours"})
    queue = await server.coordinator._require_engine().log.runnable_sagas(now_ms(), None, 3)
    assert [queued.start.saga for queued in queue] == ["api", "command", "ordinary"]


async def test_enqueued_sagas_wait_and_are_not_stuck(server: ServerHarness, run: Any) -> None:
    await run("sagas", "start", "ship", '{"n": 1}', "--id", "now", "--service", "shop")
    await run("sagas", "start", "ship", "--id", "later", "--at", "2999-01-01T10:00")
    assert "new id" in await run("sagas", "start", "pack", "--id", "now", code=4)
    for invalid in ("[1]", "{n: 1}"):
        assert "not a JSON object" in await run("sagas", "start", "ship", invalid, code=2)

    for _ in range(2):
        listed = json.loads(await run("sagas", "list", "--json"))["sagas"]
        assert {saga["saga"]: (saga["doing"], saga["waits_for"]) for saga in listed} == {
            "now": (["waits for a worker"], ""),
            "later": (["waits for its start time until 2999-01-01 10:00:00 UTC"], ""),
        }
        await run("sagas", "send", "later", "paid")  # an entry does not start it
    assert "A worker starts it at 2999-01-01" in await run("sagas", "show", "later")
    reader = server.client(server.token(Role.READER))
    await server.poll()
    assert (await reader.get("/api/v1/needs")).json()["needs"] == []
    assert "waiting for a worker since" in (await reader.get("/sagas/now")).text


async def test_saga_that_no_worker_picks_up_is_diagnosed(server: ServerHarness) -> None:
    body = starts.build_input_record("plaec_order", {}, "shop", 0)
    start = starts.build_start("plaec_order", "typo", RunId(id_floor(now_ms() - HOUR_MS)), body)
    await server.coordinator._require_engine().log.start_saga(start)
    reader = server.client(server.token(Role.READER))
    await server.poll()
    (need,) = (await reader.get("/api/v1/needs")).json()["needs"]
    assert need["kind"] == "not picked up"
    assert "no worker of service shop takes function plaec_order" in need["evidence"]
    assert "check both names" in (await reader.get("/sagas/typo")).text


async def test_schedule_commands(server: ServerHarness, run: Any) -> None:
    async def states() -> dict[str, str]:
        listed = json.loads(await run("schedules", "list", "--json"))["schedules"]
        return {each["name"]: each["state"] for each in listed}

    async def act(verb: str, name: str, *more: str, code: int = 0) -> Any:
        command = "schedules", verb, name, "--reason", "why", "--json", *more
        return json.loads(await run(*command, code=code))

    await declare(server, "hourly", now_ms() + HOUR_MS)
    await declare(server, "retired", now_ms() - 2 * HOUR_MS)
    assert not (await act("pause", "hourly", "--dry-run"))["recorded"]
    assert await states() == {"hourly": "active", "retired": "overdue"}
    assert "No worker runs an overdue schedule" in await run("schedules", "list")
    assert [(await act("pause", "hourly"))["recorded"] for _ in range(2)] == [True, False]
    await act("remove", "retired")
    await act("trigger", "retired", code=5)
    assert await states() == {"hourly": "paused"}
    saga = (await act("trigger", "hourly"))["saga"]
    assert "waiting for a worker" in await run("sagas", "show", saga)
    await act("resume", "hourly")
    assert await states() == {"hourly": "active"}


async def test_schedule_actions_need_a_reason_and_a_csrf_token(server: ServerHarness) -> None:
    await declare(server, "hourly", now_ms() + HOUR_MS)
    api, session = server.client(server.token(Role.OPERATOR)), await server.browser(Role.OPERATOR)
    request, path = {"reason": "why", "dry_run": False}, "/schedules/hourly/pause"
    assert (await session.post(path, data=request)).status_code == 403
    assert (await api.post(f"/api/v1{path}", json=request | {"reason": " "})).status_code == 400
    assert (await api.post("/api/v1/schedules/daily/pause", json=request)).status_code == 404
    assert (await api.post(f"/api/v1{path}", json={"reason": "why"})).json()["dry_run"]
    assert (await api.get("/api/v1/schedules/hourly")).json()["schedule"]["state"] == "active"


async def test_trigger_that_is_confirmed_twice_starts_one_saga(server: ServerHarness) -> None:
    await declare(server, "eu/hourly", now_ms() + HOUR_MS)
    api, path = server.client(server.token(Role.OPERATOR)), "/api/v1/schedules/eu%2Fhourly/trigger"
    for count in (1, 2):
        version = (await api.post(path, json={"reason": "why"})).json()["version"]
        request = {"reason": "why", "dry_run": False, "version": version}
        assert [(await api.post(path, json=request)).status_code for _ in range(2)] == [200, 409]
        assert len((await api.get("/api/v1/sagas")).json()["sagas"]) == count


def confirm(page: Page, verb: str) -> None:
    page.get_by_label("Reason").fill("the ledger is being moved")
    page.get_by_role("button", name=verb).click()
    expect(page.locator(".lead")).to_contain_text("Preview")
    page.get_by_role("button", name=f"{verb} schedule close_books").click()
    expect(page.locator(".lead")).to_contain_text("Done")


@pytest.mark.long
@pytest.mark.timeout(400)  # browsers are slow on a busy machine
def test_operator_controls_a_workers_schedule(browser: Browser, tmp_path: Path) -> None:
    config = JournalFile(tmp_path).config
    (tmp_path / "books.py").write_text(WORKER)
    command = [sys.executable, "-m", "syncpoint", "worker", "--app", "books:coordinator"]
    with daemon(tmp_path) as running, open_page(browser, running.url) as page:
        running.wait_until_ready()
        start = ["sagas", "start", "double", '{"number": 21}', "--id", "sum", "--config", config]
        subprocess.run([*command[:3], *start], check=True)
        with subprocess.Popen(command, cwd=tmp_path) as worker:
            try:
                running.wait_for(
                    lambda: running.get("/api/v1/schedules", running.reader).json()["schedules"]
                )
                log_in(page, running.token("ann", Role.OPERATOR))
                page.get_by_role("link", name="Schedules").click()
                page.get_by_role("link", name="close_books").click()
                confirm(page, "Pause")
                page.get_by_role("link", name="Back").click()
                expect(page.locator(".lead")).to_contain_text("paused")
                confirm(page, "Trigger")
                page.get_by_role("link", name="Show the saga").click()
                expect(page.locator("#summary")).to_contain_text("It completed")
                page.goto("/schedules/close_books")
                confirm(page, "Resume")
                page.goto("/sagas/sum")
                expect(page.locator("#summary")).to_contain_text("It completed")
            finally:
                worker.kill()
        page.goto("/audit")
        expect(page.locator("table")).to_contain_text("trigger-schedule close_books")
        switch_user(page, running.reader)
        page.goto("/schedules/close_books")
        expect(page.locator("main")).to_contain_text("Pause needs the role operator")


async def test_limited_token_starts_only_its_sagas(
    server: ServerHarness, run: Any, tmp_path: Path
) -> None:
    with (tmp_path / "syncpoint.toml").open("a") as config:
        config.write('\n[serve]\nfolder = "access"\n')
    page = (Path(__file__).parents[3] / "docs/operations/security.md").read_text("utf-8")
    commands = [line.split()[1:] for line in page.splitlines() if "--role app --" in line]
    for command, allowed in zip(commands, (["place_order", "refund"], []), strict=True):
        created = json.loads(await run(*command, "--json"))
        assert created["may_start"] == allowed
        token = created["token"]
        session = server.client()
        await session.post("/login", data={"token": token})
        csrf = server.authenticator.sessions.read(
            session.cookies[server.authenticator.cookie_name]
        ).csrf
        for function in ("refund", "pay_out"):
            request = {"function": function}
            api = await server.client(token).post("/api/v1/sagas", json=request)
            form = await session.post("/sagas", data=request | {"csrf": csrf, "dry_run": "false"})
            assert api.status_code == form.status_code == (200 if function in allowed else 403)
            await run("sagas", "start", function, "--token", token, code=0 if api.is_success else 2)
    sagas = json.loads(await run("sagas", "list", "--json"))["sagas"]
    assert [saga["function"] for saga in sagas] == ["refund"] * 3
    assert "refused: the token webhook may start no saga" in await run("audit", "list")
