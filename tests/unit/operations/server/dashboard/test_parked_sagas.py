"""The dashboard and the commands say where sagas are parked, why, and which action helps."""

from __future__ import annotations

import asyncio
import html
import re
from contextlib import AsyncExitStack, suppress

import pytest

from syncpoint import ConfigurationError, Coordinator, SagaCompensated, Sagas
from syncpoint._operations.admin import bulk
from syncpoint._operations.admin.interventions import Intervention
from syncpoint._operations.cli import sagas as commands
from syncpoint._operations.server.access.tokens import Role
from syncpoint.saga.journal.listing import SagaSelection
from tests.support.operations.server_app import ServerHarness
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

BOTH_FORMS = pytest.mark.parametrize("form", ["remote", "child"])


class Theatre(AsyncExitStack):
    """Services whose step `look` raises `error`, and a daemon that has only their log."""

    def __init__(self, directory, log):
        super().__init__()
        self.directory = directory
        self.log = log
        self.error = KeyError("row")
        self.calls = 0

    async def __aenter__(self):
        daemon = await self.enter_async_context(self.create_coordinator())
        self.server = ServerHarness(self.directory, daemon, per_second=1e6)
        self.client = self.server.client(self.server.token(Role.RESOLVER))
        return self

    def create_coordinator(self):
        return Coordinator(self.log, cluster="theatre")

    def define_hold(self, sagas):
        @sagas.step(harmless=True, attempts=1)
        async def look() -> None:
            self.calls += 1
            raise self.error

        @sagas.saga
        async def hold() -> None:
            await look()

        return hold

    async def start_seats(self, service="seats", **options):
        coordinator = self.create_coordinator()
        hold = self.define_hold(Sagas(coordinator, service=service, **options))
        await self.enter_async_context(coordinator)
        return hold

    async def start_bookings(self, form, catches=(), **options):
        self.bookings = self.create_coordinator()
        sagas = Sagas(self.bookings, service="bookings", **options)

        async def hold() -> None: ...

        call = sagas.remote("seats")(hold) if form == "remote" else self.define_hold(sagas)

        @sagas.step(pivot=True)
        async def charge() -> None:
            pass

        @sagas.saga
        async def book() -> None:
            await charge()
            with suppress(*catches):
                await call()

        await self.enter_async_context(self.bookings)
        return book

    async def book(self, form, **options):
        await self.start_seats(**options)
        book = await self.start_bookings(form, **options)
        await book.with_id("b1").start()

    async def until_status(self, saga, phrase):
        async def has_status():
            found = (await self.client.get(f"/api/v1/sagas/{saga}")).json()
            return phrase in found["explanation"]["status"]

        await until(has_status)

    async def act(self, saga, verb):
        path = f"/api/v1/sagas/{saga}/{verb}"
        preview = (await self.client.post(path, json={"reason": "x"})).json()
        request = {"reason": "x", "version": preview["version"], "dry_run": False}
        assert not (await self.client.post(path, json=request)).json()["needless"]

    async def page(self, path):
        await self.server.poll()
        return text(await self.client.get(path))


@pytest.fixture
async def theatre(tmp_path):
    async with Theatre(tmp_path, f"memory:{tmp_path.name}") as theatre:
        yield theatre


def text(response):
    assert response.status_code == 200
    return " ".join(html.unescape(re.sub("<[^>]+>", "", response.text)).split())


async def park_in_two_services(theatre):
    for service, ids in {"east": ["a", "b"], "west": ["c"]}.items():
        hold = await theatre.start_seats(service)
        for saga in ids:
            await hold.with_id(saga).start()
            await theatre.until_status(saga, "It stopped")


async def test_bulk_preview_counts_the_services_of_unlisted_sagas_too(theatre, monkeypatch):
    monkeypatch.setattr(bulk, "MAX_REPORTED_RESULTS", 1)
    await park_in_two_services(theatre)
    preview = await theatre.client.post("/sagas/resume", data={"error": "KeyError"})
    assert "By service: 2 in east, 1 in west." in text(preview)


@pytest.mark.parametrize("dry_run", [True, False])
def test_bulk_command_names_services_before_it_acts(tmp_path, capsys, monkeypatch, dry_run):
    theatre = Theatre(tmp_path, f"sqlite:///{tmp_path}/log.db")

    async def park():
        async with theatre:
            await park_in_two_services(theatre)

    asyncio.run(park())
    monkeypatch.setattr(commands, "confirm", lambda question: False)
    commands._intervene_in_bulk(
        theatre.create_coordinator(),
        Intervention("resume", "ann", "fixed"),
        SagaSelection(function="hold"),
        dry_run=dry_run,
        as_json=False,
        asks=True,
    )
    output = capsys.readouterr()
    assert "By service: 2 in east, 1 in west." in (output.out if dry_run else output.err)


@BOTH_FORMS
async def test_timeline_shows_that_a_child_is_parked(theatre, form):
    await theatre.book(form)
    await theatre.until_status("b1", "which is parked")
    timeline = (await theatre.page("/sagas/b1")).partition("Timeline")[2]
    assert re.search("charge pivot succeeded .* hold( in seats)? child parked", timeline)
    assert "running" not in timeline


async def test_failure_count_names_its_error_as_the_last(theatre):
    hold = await theatre.start_seats()
    theatre.error = ConfigurationError("no database")
    await hold.with_id("a").start()
    await theatre.until_status("a", "It stopped")
    theatre.error = TypeError("no row")
    await asyncio.sleep(theatre.server.coordinator.settings.failing_after)
    await theatre.act("a", "resume")
    await theatre.until_status("a", "ran out of attempts")
    assert "failed 2 times (last error: TypeError: no row)" in await theatre.page("/needs")


@BOTH_FORMS
async def test_pages_say_what_helps_a_saga_parked_after_its_pivot(theatre, form):
    await theatre.book(form, exhausted="compensate")
    await theatre.until_status("b1", "It stopped")
    for path in ("/sagas/b1", "/needs"):
        page = await theatre.page(path)
        assert "catches or avoids the exception, or terminate the saga" in page
        assert "Fix the cause and resume" not in page
    assert 'id="recommended"' not in (await theatre.client.get("/sagas/b1")).text
    saga = (await theatre.client.get("/api/v1/sagas/b1")).json()
    assert "catches or avoids the exception" in saga["explanation"]["next"]


@BOTH_FORMS
async def test_parent_of_compensated_child_parks_again_until_terminated(theatre, form):
    await theatre.book(form, exhausted="compensate")
    await theatre.until_status("b1", "It stopped")
    await theatre.act("b1", "resume")
    await theatre.until_status("b1", "It stopped")
    await theatre.act("b1", "terminate")
    await theatre.until_status("b1", "terminated")
    assert theatre.calls == 1


@BOTH_FORMS
async def test_parent_of_compensated_child_completes_with_code_that_catches(theatre, form):
    await theatre.book(form, exhausted="compensate")
    await theatre.until_status("b1", "It stopped")
    await theatre.bookings.close()
    await theatre.start_bookings(form, catches=[SagaCompensated])
    await theatre.until_status("b1", "It completed")
    assert theatre.calls == 1


@pytest.mark.parametrize("responses", [["park"], ["compensate"], ["park", "compensate"]])
async def test_overview_reports_a_bug_separately_only_if_it_undid_sagas(theatre, responses):
    theatre.server.context.health.unready_reason = ""
    poller = theatre.server.context.poller
    await theatre.page("/")
    await poller._sample_counters()
    for response in responses:
        coordinator = theatre.create_coordinator()

        @Sagas(coordinator, service=response, undeclared_errors=response).saga(name="order")
        async def order() -> None:
            raise TypeError

        await theatre.enter_async_context(coordinator)
        await order.with_id(response).start()

    async def has_alert():
        await poller._sample_counters()
        await theatre.page("/")
        return (
            f"exception in {len(responses)} saga"
            in (await theatre.client.get("/api/v1/overview")).text
        )

    await until(has_alert)
    page = await theatre.page("/")
    assert f"Overview {len(responses)} problem" in page
    assert ("1 saga is parked" in page) == ("park" in responses)
    assert ("undeclared exception" in page) == ("compensate" in responses)
    assert ("and 1 more" in await theatre.page("/locks")) == (len(responses) == 2)
