"""Actions name the children that they leave running, and advice leads a stopped order onward."""

from __future__ import annotations

import asyncio
import html
import json
import re
import shlex
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace
from urllib.parse import quote
from uuid import uuid4

import pytest

from syncpoint import Coordinator, Sagas
from syncpoint._operations.admin.interventions import Intervention
from syncpoint._operations.cli import sagas as commands
from syncpoint._operations.cli.saga_output import show_saga
from syncpoint._operations.server.access.tokens import Role
from syncpoint.saga.journal.listing import SagaSelection
from syncpoint.testing import FAST_SETTINGS
from tests.support.operations.server_app import ServerHarness
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

DECLARATION = '@sagas.remote("payments", name="charge")'


class Shop(AsyncExitStack):
    """The services orders and payments, and a daemon. `fault` says where a charge gets stuck."""

    def __init__(self, directory, log):
        super().__init__()
        self.directory = directory
        self.log = log
        self.fault = ""
        self.has_met_fault = False
        self.charges = 0
        self.repaired = asyncio.Event()

    async def __aenter__(self):
        daemon = await self.enter_async_context(self.create_coordinator())
        self.server = ServerHarness(self.directory, daemon, per_second=1e6)
        self.browser = await self.server.browser(Role.RESOLVER)
        self.client = self.server.client(self.server.token(Role.RESOLVER))
        return self

    def create_coordinator(self):
        return Coordinator(self.log, cluster="shop", settings=FAST_SETTINGS)

    @asynccontextmanager
    async def run_orders(self, *callees):
        coordinator = self.create_coordinator()
        self.sagas = sagas = Sagas(coordinator, service="orders")

        def declare(service):
            @sagas.remote(service, name="charge", idempotency_key=lambda: "key")
            async def charge() -> None: ...

            return charge

        calls = [declare(service) for service in callees or ["payments"]]

        @sagas.step
        async def hold() -> None:
            pass

        @hold.compensation
        async def undo_hold(result: object) -> None:
            await calls[0]()

        @sagas.step(pivot=True)
        async def commit() -> None:
            pass

        @sagas.step(retriable=True)
        async def request_charge() -> None:
            await calls[0]()

        @sagas.saga
        async def order(form: str) -> None:
            if form == "compensation":
                await hold()
                raise TimeoutError
            if form in ("after pivot", "retriable"):
                await commit()
            version = await sagas.version("rename") if len(calls) > 1 else 0
            await (request_charge if form == "retriable" else calls[version])()
            await sagas.event("approved")

        self.order = order
        async with coordinator:
            yield

    def _meet(self, fault):
        if self.fault == fault:
            self.has_met_fault = True
            raise KeyError(fault)

    @asynccontextmanager
    async def run_payments(self, service="payments", **options):
        coordinator = self.create_coordinator()
        sagas = Sagas(coordinator, service=service, **options)

        @sagas.step(harmless=True)
        async def check() -> None:
            self._meet("step")
            if self.fault == "running":
                self.has_met_fault = True
                await self.repaired.wait()

        @sagas.step(harmless=True, exhausted="compensate")
        async def validate() -> None:
            self._meet("compensated")

        @sagas.step(pivot=True, transactional=True)
        async def book() -> None:
            self._meet("pivot")
            self.charges += 1

        @sagas.step(pivot=True)
        async def call_bank() -> None:
            self._meet("plain pivot")
            self.charges += 1

        @sagas.saga
        async def verify() -> None:
            await check()

        @sagas.saga
        async def charge() -> None:
            await (verify if self.is_nested else check)()
            await validate()
            self._meet("function")
            await (call_bank if self.is_plain else book)()

        async with coordinator:
            yield

    async def place(self, fault, form="call", *, is_nested=False):
        """Start order o and, unless the fault is `queued`, payments. Return the stuck child."""
        self.fault = fault
        self.is_nested = is_nested
        self.is_plain = fault == "plain pivot"
        await self.order.with_id("o").start(form)
        if fault != "queued":
            await self.enter_async_context(self.run_payments())
        if fault not in ("", "queued"):
            await until(lambda: self.has_met_fault)
        child = (await self.until("o", lambda saga: saga["children"]))["children"][0]["saga"]
        if fault in ("step", "pivot", "function") and not is_nested:
            await self.until(child, lambda saga: saga["activity"] == "parked")
        return child

    async def until(self, saga, condition):
        async def find():
            found = (await self.client.get(f"/api/v1/sagas/{quote(saga, safe='')}")).json()
            return condition(found) and found

        return await until(find)

    async def until_ended(self, saga):
        return (await self.until(saga, lambda found: found["line"]["ended_ms"]))["line"]["state"]

    async def act(self, verb, saga="", **fields):
        """Return the API's preview and result of an action."""
        path = "/".join(filter(None, ("/api/v1/sagas", quote(saga, safe=""), verb)))
        body = {"reason": "manually", **fields}
        preview = (await self.client.post(path, json=body)).json()
        confirmed = body | {"dry_run": False, "version": preview["version"]}
        response = await self.client.post(path, json=confirmed)
        assert response.status_code == 200, response.text
        return preview, response.json()

    async def submit(self, path, **fields):
        """Return the dashboard's preview and result of an action."""
        csrf = re.search('"csrf" value="(.*?)"', (await self.browser.get("/sagas")).text)[1]
        form = {"csrf": csrf, "reason": "manually", **fields}
        preview = (await self.browser.post(path, data=form)).text
        form |= {"version": re.search('"version" value="(.*?)"', preview)[1], "dry_run": "false"}
        return preview, (await self.browser.post(path, data=form)).text

    async def repair(self):
        """Remove the fault and continue everything that is still unfinished."""
        if self.fault == "queued":
            await self.enter_async_context(self.run_payments())
        self.fault = ""
        self.repaired.set()
        await self.act("retry", service="payments")


@pytest.fixture
async def shop(tmp_path):
    async with Shop(tmp_path, f"memory:{uuid4()}") as shop:
        await shop.enter_async_context(shop.run_orders())
        yield shop


def list_actions(response):
    return [(child["saga"], child["action"]) for child in response["children"]]


@virtual_clock
@pytest.mark.parametrize(
    ("fault", "action"),
    [
        ("queued", "cancel"),
        ("running", "cancel"),
        ("step", "cancel"),
        ("pivot", "cancel"),
        ("function", "compensate"),
        ("plain pivot", "terminate"),
    ],
)
async def test_action_that_a_mark_names_stops_the_child(shop, fault, action):
    child = await shop.place(fault)
    for response in await shop.act("succeed", "o"):
        assert list_actions(response) == [(child, action)]
        assert child in response["consequences"][0] and action in response["consequences"][0]
    await shop.act(action, child)
    await shop.repair()
    await shop.until_ended(child)
    await shop.sagas.send("o", "approved")
    assert await shop.until_ended("o") == "COMPLETED"
    await asyncio.sleep(5)  # longer than the backoff of a pivot that has failed a few times
    assert shop.charges == 0


@virtual_clock
@pytest.mark.parametrize(
    ("form", "verb"),
    [("call", "terminate")]
    + [("compensation", verb) for verb in ("succeed", "fail", "skip", "terminate")],
)
async def test_child_that_an_action_leaves_is_named_and_counted(shop, form, verb):
    child = await shop.place("step", form)
    query = {"reason": "fixed", "error": "KeyError"}
    assert not (await shop.client.post("/api/v1/sagas/resume", json=query)).json()["unawaited"]
    for response in await shop.act(verb, "o", **({"step": "hold"} if verb == "skip" else {})):
        assert list_actions(response) == [(child, "cancel")]
    shop.fault = ""
    for response in await shop.act("resume", **query):
        assert response["unawaited"] == {child: "charge in payments, for o"}
    assert await shop.until_ended(child) == "COMPLETED"


@virtual_clock
@pytest.mark.parametrize("verb", ["fail", "cancel"])
@pytest.mark.parametrize("fault", ["step", "plain pivot"])
async def test_child_that_its_parent_cancels_is_named_only_after_its_pivot(shop, verb, fault):
    child = await shop.place(fault)
    for response in await shop.act(verb, "o"):
        assert list_actions(response) == ([] if fault == "step" else [(child, "terminate")])
    if fault == "step":
        assert await shop.until_ended(child) == "COMPENSATED"


@virtual_clock
async def test_bulk_cancel_names_the_children_that_it_cannot_stop(shop):
    child = await shop.place("plain pivot")
    for response in await shop.act("cancel", function="order"):
        assert list_actions(response) == [(child, "terminate")]


@virtual_clock
async def test_ended_child_is_not_named(shop):
    await shop.until_ended(await shop.place(""))
    # The preview becomes stale when the order records the end of its call.
    await shop.until("o", lambda saga: saga["line"]["awaits"])
    assert [response["children"] for response in await shop.act("terminate", "o")] == [[], []]


@virtual_clock
async def test_bulk_preview_counts_the_grandchild_of_a_marked_call(shop):
    await shop.place("step", is_nested=True)
    await shop.until("o", lambda saga: "which is parked" in saga["explanation"]["status"])
    await shop.act("succeed", "o")
    for page in await shop.submit("/sagas/resume", error="KeyError"):
        assert "no longer wait for them: 1." in page
        assert "verify in payments, for o" in page.partition("unawaited-children")[2]


@virtual_clock
async def test_dashboard_offers_to_stop_the_child_after_the_mark(shop):
    child = await shop.place("step")
    preview, result = await shop.submit("/sagas/o/succeed")
    assert "does not stop the child saga charge in payments" in preview
    for page in (preview, result):
        assert "charge in payments</span></a>: <b>Cancel</b> stops it" in page
    assert '/cancel"' not in preview
    await shop.submit(re.search('action="([^"]+/cancel)"', result)[1])
    assert await shop.until_ended(child) == "COMPENSATED"


async def test_commands_print_the_command_that_stops_the_child(tmp_path, capsys):
    async def run(command, *arguments, **keywords):
        assert await asyncio.to_thread(command, *arguments, **keywords) == 0
        return capsys.readouterr().out

    async with Shop(tmp_path, f"sqlite:///{tmp_path}/log.db") as shop, shop.run_orders():
        child = await shop.place("step")
        options = SimpleNamespace(load_with_existing_log=shop.create_coordinator, json=True)
        printed = await run(commands._intervene, "succeed", "o", "x", True, options)
        assert list_actions(json.loads(printed)) == [(child, "cancel")]
        options.json = False
        for dry_run in (True, False):
            printed = await run(commands._intervene, "succeed", "o", "x", dry_run, options)
            assert "does not stop the child saga charge in payments" in printed
            verb, saga = shlex.split(re.search("syncpoint sagas (.*) --reason TEXT", printed)[1])
            assert (verb, saga) == ("cancel", child)
        bulk = shop.create_coordinator(), Intervention("resume", "ada", "x"), SagaSelection()
        printed = await run(
            commands._intervene_in_bulk, *bulk, dry_run=True, as_json=False, asks=False
        )
        assert "no longer wait for them: 1." in printed and f"for o: {child}" in printed
        await run(commands._intervene, verb, saga, "x", False, options)
        assert await shop.until_ended(child) == "COMPENSATED"


async def test_renamed_declaration_is_named_and_a_version_follows_it(tmp_path, capsys, caplog):
    async with Shop(tmp_path, f"sqlite:///{tmp_path}/log.db") as shop:
        await shop.enter_async_context(shop.run_payments("billing", formerly=["payments"]))
        async with shop.run_orders("payments"):
            await shop.place("queued")
            await shop.until("o", lambda saga: saga["line"]["awaits"])
        async with shop.run_orders("billing"):
            await shop.sagas.send("o", "approved")
            saga = await shop.until("o", lambda saga: saga["missing_steps"])
            await asyncio.to_thread(show_saga, shop.create_coordinator(), "o", as_json=False)
            page = html.unescape((await shop.browser.get("/sagas/o")).text)
            for output in (capsys.readouterr().out, page, saga["explanation"]["next"]):
                assert f"lacks the declaration {DECLARATION}" in output
                assert "start one" not in output
            assert DECLARATION in caplog.text
        async with shop.run_orders("payments", "billing"):
            assert await shop.until_ended("o") == "COMPLETED"
            await shop.order.with_id("new").start("call")
            saga = await shop.until("new", lambda saga: saga["line"]["awaits"])
            assert saga["children"][0]["service"] == "billing"
        assert shop.charges == 2


@virtual_clock
async def test_resume_after_the_pivot_says_that_it_does_not_repeat_the_call(shop):
    await shop.place("compensated", "after pivot")
    saga = await shop.until("o", lambda saga: saga["activity"] == "parked")
    assert "retriable=True" in saga["explanation"]["next"]
    preview, _ = await shop.act("resume", "o")
    assert saga["explanation"]["next"] in preview["consequences"]


@virtual_clock
async def test_retriable_step_repeats_a_compensated_call_after_the_pivot(shop):
    assert await shop.until_ended(await shop.place("compensated", "retriable")) == "COMPENSATED"
    shop.fault = ""
    await shop.sagas.send("o", "approved")
    assert await shop.until_ended("o") == "COMPLETED"
    assert shop.charges == 1
