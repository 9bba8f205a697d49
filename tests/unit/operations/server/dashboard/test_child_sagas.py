"""An order's page, its row, the API and the commands explain it by its children and its events."""

from __future__ import annotations

import asyncio
import html
import re
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas
from syncpoint._operations.admin.saga_labels import apply_labels
from syncpoint._operations.admin.sagas import MAX_DESCENDANTS_PER_ROW, SagaReader
from syncpoint._operations.cli import sagas as commands
from syncpoint._operations.cli.saga_output import print_saga_list, show_saga
from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.monitor.services import ServiceSurvey
from syncpoint.saga.journal.listing import SagaSelection
from syncpoint.testing import FAST_SETTINGS
from tests.support.operations.server_app import ServerHarness
from tests.support.waiting import until

PASSWORD = "correct-horse-battery"
RAW_NAMES = re.compile("child:|/step|/compensation")
BOTH_FORMS = pytest.mark.parametrize("form", ["remote", "hand-written"])


class Shop(AsyncExitStack):
    """The services orders and stock, and a daemon that has only their log."""

    def __init__(self, directory):
        super().__init__()
        self.log = f"sqlite:///{directory}/log.db"
        self.directory = directory
        self.is_migrated = False

    async def __aenter__(self):
        await self._start_orders()
        daemon = await self.enter_async_context(self._create_coordinator())
        self.server = ServerHarness(self.directory, daemon, per_second=1e6)
        self.browser = await self.server.browser(Role.OPERATOR)
        self.client = self.server.client(self.server.token(Role.OPERATOR))
        return self

    def _create_coordinator(self):
        return Coordinator(self.log, cluster="shop", settings=FAST_SETTINGS)

    async def _start_orders(self):
        coordinator = self._create_coordinator()
        self.sagas = sagas = Sagas(coordinator, service="orders")

        @sagas.remote("stock")
        async def reserve(sku: str, note: str) -> None: ...

        @sagas.remote("billing")
        async def refund() -> None: ...

        @sagas.step(harmless=True, errors=(SagaCompensated,))
        async def ask_stock(sku: str, note: str) -> None:
            arguments = {"sku": sku, "note": note}
            key = sagas.idempotency_key()
            await (await sagas.enqueue("reserve", arguments, id=key, service="stock")).result()

        @sagas.step
        async def charge() -> None:
            pass

        @charge.compensation
        async def undo_charge(result: object) -> None:
            await refund()

        @sagas.saga
        async def order(form: str, skus: list[str], password: str) -> None:
            call = ask_stock if form == "hand-written" else reserve
            calls = (call(sku, password) for sku in skus)
            await asyncio.gather(*calls, return_exceptions=form == "tolerant")
            if not await sagas.event("paid"):
                await charge()
                raise TimeoutError

        self._order = order
        await self.enter_async_context(coordinator)

    async def start_stock(self, **options):
        coordinator = self._create_coordinator()
        sagas = Sagas(coordinator, service="stock")

        @sagas.step(harmless=True, **{"attempts": 1, **options})
        async def book(note: str) -> None:
            if not self.is_migrated:
                raise LookupError(f"no table <b>\nLINE 1: INSERT {note}")

        @sagas.saga
        async def pack(note: str) -> None:
            await book(note)

        @sagas.saga
        async def reserve(sku: str, note: str) -> None:
            if sku == "rare":
                await sagas.event("restocked")
            await (pack if sku == "boxed" else book)(note)

        await self.enter_async_context(coordinator)

    async def place(self, form, *skus, id="ORD-400"):
        await self._order.with_id(id).start(form, list(skus), PASSWORD)

    async def api(self, path="/ORD-400"):
        return (await self.client.get(f"/api/v1/sagas{path}")).json()

    async def until_status(self, phrase):
        async def find():
            saga = await self.api()
            return phrase in saga["explanation"]["status"] and saga

        return await until(find)

    async def page(self, path="/ORD-400"):
        response = await self.browser.get(f"/sagas{path}")
        assert response.status_code == 200
        return response.text

    async def run(self, capsys, command, *arguments):
        coordinator = self._create_coordinator()
        assert await asyncio.to_thread(command, coordinator, *arguments, as_json=False) == 0
        return capsys.readouterr().out

    async def show_everywhere(self, capsys):
        """Return the order's page, the list, and both commands' output without ids to copy."""
        shown = await self.run(capsys, show_saga, "ORD-400")
        table = await self.run(capsys, print_saga_list, SagaSelection(include_ended=True), None)
        lines = table.splitlines()
        column = lines[1].index("activity")
        unwrapped = " ".join(line[column:].strip() for line in lines)
        return [
            text(await self.page()),
            text(await self.page("?ended=true")),
            re.sub("syncpoint sagas .*", "", shown),
            re.sub(r"(?m)^ \S+/step\S*", "", table) + unwrapped,
        ]


@pytest.fixture
async def shop(tmp_path):
    async with Shop(tmp_path) as shop:
        yield shop


def text(page):
    """Return the text of a page, without the step ids that a collapsed row holds."""
    return html.unescape(re.sub("<dt>Step id.*?</dd>|<[^>]+>", "", page))


@BOTH_FORMS
async def test_waiting_order_names_the_child_that_has_no_worker(shop, capsys, form):
    await shop.place(form, "chair")
    await shop.until_status("has no worker")
    saga = await shop.api()  # the child may have started during the previous request
    outputs = await shop.show_everywhere(capsys)
    for output in outputs:
        assert "waits for reserve in stock, which has no worker" in output
        assert not RAW_NAMES.search(output)
    [child] = saga["children"]
    matches = (await shop.browser.get("/search?q=chair")).text
    for output in (outputs[1], outputs[3], matches, await shop.page(f"/{child['run']}")):
        assert "reserve in stock, for ORD-400" in output
    assert (saga["activity"], saga["summary"]["severity"]) == ("sleeping", "ok")
    assert child["saga"] in saga["summary"]["status"]
    assert saga["explanation"]["severity"] == "warning"


@BOTH_FORMS
@pytest.mark.parametrize(("sku", "function"), [("chair", "reserve"), ("boxed", "pack")])
async def test_undone_order_shows_its_descendants_error(shop, capsys, form, sku, function):
    await shop.start_stock(exhausted="compensate")
    await shop.place(form, sku)
    saga = await shop.until_status("was compensated")
    page, listed, shown, _ = outputs = await shop.show_everywhere(capsys)
    for output in (page, shown):
        assert f"step book of {function} in stock" in output and ", in book" in output
        assert re.search("no table <b>\n *LINE 1", output)
    assert "LookupError: no table <b>\\n" not in " ".join("".join(outputs).split())
    assert f"{function} in stock, for ORD-400" in listed
    assert not RAW_NAMES.search("".join(outputs))
    assert PASSWORD not in f"{saga}{page}{shown}{await shop.api('?ended=true&function=order')}"
    assert not saga["blocker_options"]
    reader = shop.server.client(shop.server.token(Role.READER))
    for path in ("/sagas/ORD-400", "/api/v1/sagas/ORD-400", "/api/v1/sagas?ended=true"):
        body = (await reader.get(path)).text
        assert "LookupError" in body and not re.search("no table|, in book", body)


@pytest.mark.parametrize(
    ("options", "condition", "verb"),
    [
        ({}, "is parked", "resume"),
        ({"attempts": 2, "backoff": 3600}, "is failing with LookupError", "retry"),
    ],
)
async def test_order_offers_the_action_on_its_grandchild(shop, capsys, options, condition, verb):
    await shop.start_stock(**options)
    await shop.place("remote", "rare", "boxed")
    await shop.until_status(f"pack in stock (called by reserve in stock), which {condition}")
    assert f"child command syncpoint sagas {verb} " in await shop.run(capsys, show_saga, "ORD-400")
    page = await shop.page()
    assert ", in book" in page
    action, csrf = re.search(r'(?s)action="([^"]+%2F[^"]+)".*?"csrf" value="(.*?)"', page).groups()
    reader = await shop.server.browser(Role.READER)
    assert action not in (await reader.get("/sagas/ORD-400")).text
    form = {"csrf": csrf, "reason": "migrated"}
    for path, filters in ((f"/sagas/{verb}", {"error": "LookupError"}), (action, {})):
        preview = (await shop.browser.post(path, data=form | filters)).text
        assert "pack in stock, for ORD-400" in text(preview)
        assert not RAW_NAMES.search(text(preview))
    shop.is_migrated = True
    form["version"] = re.search('"version" value="(.*?)"', preview)[1]
    await shop.browser.post(action, data=form | {"dry_run": "false"})
    await shop.until_status("reserve in stock, which waits for the event restocked")


async def test_previews_name_the_called_function(shop):
    await shop.place("remote", "chair")
    await shop.until_status("has no worker")
    client = shop.server.client(shop.server.token(Role.RESOLVER))
    for verb in ("succeed", "fail", "terminate"):
        preview = text((await client.post(f"/sagas/ORD-400/{verb}", data={"reason": "x"})).text)
        assert "reserve in stock" in preview and not RAW_NAMES.search(preview)


async def test_commands_take_the_listed_id_and_answer_with_labels(shop, capsys):
    await shop.place("remote", "chair")
    await shop.until_status("has no worker")
    table = await shop.run(capsys, print_saga_list, SagaSelection(function="reserve"), None)
    child = table.splitlines()[3].split()[0]
    assert (await shop.run(capsys, show_saga, child)).split()[:2] == ["saga", child]
    options = SimpleNamespace(load_with_existing_log=shop._create_coordinator, json=False)
    for verb, saga in (("cancel", child), ("terminate", "ORD-400"), ("fail", "ORD-400")):
        assert await asyncio.to_thread(commands._intervene, verb, saga, "x", True, options) == 0
        output = re.sub("syncpoint sagas .*", "", capsys.readouterr().out)
        assert "reserve in stock" in output and not RAW_NAMES.search(output)


async def test_handled_failure_is_not_blamed_and_a_compensations_child_is(shop):
    await shop.start_stock(exhausted="compensate")
    await shop.place("tolerant", "chair")
    assert (await shop.until_status("the event paid"))["blocker"] is None
    await shop.sagas.send("ORD-400", "paid", False)
    saga = await shop.until_status("It waits for refund in billing, which has no worker")
    assert ServiceSurvey().label_saga(saga["blocker"]["saga"]) == "refund in billing"


async def test_held_event_with_another_name_is_pointed_out(shop, capsys):
    await shop.place("remote")
    assert not (await shop.until_status("the event paid"))["held_events"]
    await shop.sagas.send("ORD-400", "payed", True)

    async def is_listed():
        return (await shop.api(""))["sagas"][0]["held_events"] == ["payed"]

    await until(is_listed)
    for output in await shop.show_everywhere(capsys):
        assert "event paid" in output and 'holds the event "payed"' in output
    await shop.sagas.send("ORD-400", "paid", True)
    assert not (await shop.until_status("It completed"))["held_events"]


async def test_list_reads_few_children_and_only_for_its_rows(shop, monkeypatch):
    for order in ("ORD-400", "ORD-401"):
        await shop.place("remote", *"abcdefgh", id=order)

    async def has_all_children():
        return len((await shop.api("?function=reserve"))["sagas"]) == 16

    await until(has_all_children)
    runs = []
    read = SagaReader.read_detailed
    monkeypatch.setattr(
        SagaReader, "read_detailed", lambda self, run: runs.append(run) or read(self, run)
    )
    [row] = (await shop.api("?function=order&limit=1"))["sagas"]
    assert row["blocked_by"] and len(runs) == MAX_DESCENDANTS_PER_ROW


async def test_child_that_the_poller_lacks_is_labelled_by_its_call(shop):
    await shop.place("remote", "a")

    async def list_children():
        return (await shop.api("?function=reserve"))["sagas"]

    await until(list_children)
    [child] = await list_children()
    assert ServiceSurvey().label_saga(child["saga"]) == "reserve in stock"
    for other in ("ORD-400", f"{child['saga']}/ask_packing:1f:0/step"):
        assert ServiceSurvey().label_saga(other) == other


def test_labels_leave_longer_ids_whole():
    message = "child:pack: see child:packet, child:pack:1f:0 and 01/child:pack"
    assert apply_labels(message, {"child:pack": "pack"}) == message.removeprefix("child:")
