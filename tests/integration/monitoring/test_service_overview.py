"""A daemon that has only the log names the service at fault, and the orders that wait for it."""

from __future__ import annotations

import asyncio
from html import escape
from urllib.parse import quote

import pytest

from syncpoint import Coordinator, Sagas, Settings
from syncpoint._operations.server.access.tokens import Role
from tests.faults.torture.soak.model import VersionedCodec
from tests.support.operations.monitored_service import MonitoredService
from tests.support.waiting import until

SETTINGS = Settings(
    sweep_interval=0.02, heartbeat_interval=0.02, failing_attempts=3, overdue_after=0.2
)
STOCK = "stock <b>/eu?"
PAGE = f"/services/{quote(STOCK, safe='')}"
MESSAGE = "no row for card 4242"


class Shop(MonitoredService):
    """An order calls a child saga for each of two items, and each child calls the stock service."""

    def __init__(self, directory, codec):
        super().__init__(directory, SETTINGS, codec=codec)

        @self.sagas.remote(STOCK)
        async def reserve() -> None: ...

        @self.sagas.saga
        async def pack() -> None:
            await reserve()

        @self.sagas.saga
        async def order(items: int) -> None:
            await asyncio.gather(*(pack() for _ in range(items)))

        self.order = order

    def create_stock(self, function="reserve", attempts=1, **options):
        """Return the coordinator of a stock service whose step fails."""
        coordinator = Coordinator(self.coordinator.log_url, cluster="shop", settings=SETTINGS)
        sagas = Sagas(coordinator, **{"service": STOCK, **options})

        @sagas.step(harmless=True, attempts=attempts, backoff=0.01)
        async def take() -> None:
            raise LookupError(MESSAGE)

        @sagas.saga(name=function)
        async def reserve() -> None:
            await take()

        return coordinator

    async def place_orders(self, count, items=2):
        for number in range(count):
            await self.order.with_id(f"order/{number}").start(items)

    async def read(self, path):
        return (await self.get(f"/api/v1{path}", Role.READER)).raise_for_status().json()

    async def read_row(self, service=STOCK):
        await self.refresh_daemon()
        rows = (await self.read("/overview"))["services"]
        return next((row for row in rows if row["service"] == service), {"problems": []})

    async def wait_for_problem(self, text, service=STOCK):
        """Return the link of a problem, once the service's row and the overview's page have it."""

        async def find():
            problems = (await self.read_row(service))["problems"]
            return next((each for each in problems if text in each["text"]), None)

        problem = await until(find)
        html = (await self.get("/", Role.READER)).text
        assert f'<a href="{escape(problem["page"])}">{escape(problem["text"])}</a>' in html
        for page in html, (await self.get(problem["page"], Role.READER)).raise_for_status().text:
            assert STOCK not in page and MESSAGE not in page
        return problem["page"]


@pytest.fixture
async def shop(request, tmp_path):
    shop = Shop(tmp_path, getattr(request, "param", None))
    async with shop.daemon.coordinator, shop.coordinator:
        shop.daemon.coordinator._require_engine().reporter.is_daemon = True
        yield shop


@pytest.mark.parametrize("shop", [None, VersionedCodec(1)], indirect=True)
async def test_alert_for_absent_service_links_to_each_waiting_order_once(shop):
    await shop.place_orders(3)

    async def are_all_due():
        return (await shop.read_row()).get("due") == 6

    await until(are_all_due)
    page = await shop.wait_for_problem(f"{STOCK} has no worker; 3 sagas wait")
    first = await shop.read(f"{page}&limit=2")
    last = await shop.read(f"{page}&after={first['after']}")
    assert (first["processes"], first["matching"], last["after"]) == (0, 3, None)
    assert [
        (each["saga"], each["service"], each["blocked_function"])
        for each in first["sagas"] + last["sagas"]
    ] == [(f"order/{number}", "shop", "reserve") for number in range(3)]
    assert (await shop.read(f"{PAGE}?reason=parked"))["sagas"] == []
    overview = await shop.read("/overview")
    alert = overview["alerts"][0]
    assert alert["text"].endswith("work due and no live process") and alert["page"] == "/needs"
    example = overview["groups"][0]["example"]
    assert example["root"].startswith("order/")
    label = shop.daemon.context.poller.latest.services.label_saga(example["subject"])
    assert label == f"reserve in {STOCK}, for {example['root']}"


async def test_alert_names_function_that_live_workers_lack(shop):
    async with shop.create_stock("reserv"):
        await shop.place_orders(1)
        await shop.wait_for_problem(f"{STOCK} has no worker for reserve; 1 saga waits")


@pytest.mark.parametrize(
    ("options", "orders", "text", "page"),
    [
        ({}, 2, "oldest: LookupError in take", f"{PAGE}?reason=parked"),
        ({"attempts": 999}, 2, f"{STOCK}: 2 sagas keep failing", f"{PAGE}?reason=failing"),
        ({"attempts": 999}, 1, "reserve for order/0 keeps failing", "/sagas/order%2F0"),
        (
            {"exhausted": "compensate"},
            1,
            f"{STOCK}: step take of reserve raised LookupError",
            "/sagas?function=reserve",
        ),
    ],
)
async def test_alert_for_failing_step_names_its_service(shop, options, orders, text, page):
    await shop.refresh_daemon()
    async with shop.create_stock(**options):
        await shop.place_orders(orders, items=1)
        assert (await shop.wait_for_problem(text)).startswith(page)


async def test_renamed_service_has_the_sagas_of_its_former_name(shop):
    async with shop.create_stock(service="depot", formerly=[STOCK]):
        await shop.place_orders(1)
        await shop.wait_for_problem("depot: 2 sagas are parked", "depot")
        assert (await shop.get(PAGE)).status_code == 404


async def test_stopped_service_without_work_keeps_its_row_and_raises_no_alert(shop):
    async def has_processes(count):
        row = await shop.read_row()
        return row.get("seen_ms") and row["processes"] == count == sum(row["releases"].values())

    async with shop.create_stock(), shop.create_stock():
        await until(lambda: has_processes(2))
    await until(lambda: has_processes(0))
    assert (await shop.read("/overview"))["healthy"]
    assert "The last was seen" in (await shop.get(PAGE)).text
