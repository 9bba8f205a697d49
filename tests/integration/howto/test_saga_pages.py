"""The examples in the saga and LRA guides that need servers run and behave as described."""

from __future__ import annotations

import asyncio
import os
import runpy
import secrets
import subprocess
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import httpx
import psycopg
import pytest

from syncpoint import Coordinator, LockTimeout, SagaCompensated, Sagas, TransactionError, lra
from syncpoint._operations.lra.journal import extract_lra_id
from syncpoint.coordinator.config import load_serve
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.journal.retention import build_tombstone
from syncpoint.testing import assert_replays, mock_step
from tests.integration.howto.saga_examples import (
    export_new_log,
    read_example,
    run_command,
    run_example,
)
from tests.support.operations.lra.harness import MockParticipants, lra_coordinator
from tests.support.participants.http.services import serving
from tests.support.servers.postgres import query
from tests.support.waiting import until

SERVICE = """
import asyncio
from syncpoint import Coordinator, Sagas
coordinator = Coordinator({log!r}, cluster="shop")
sagas = Sagas(coordinator, service="orders")
"""
BEFORE_DEPLOY = """
@sagas.step(harmless=True)
async def fetch_price(sku: str) -> int:
    return 5

@sagas.saga
async def quote_later(sku: str) -> int:
    await asyncio.sleep(7 * 24 * 3600)
    return await fetch_price(sku)
"""
AWAITS_APPROVAL = """
@sagas.saga
async def approve(sku: str) -> None:
    await {step}(sku)
    await sagas.event("approved")
"""


def write_config(directory: Path, tables: str = "") -> str:
    """Write `syncpoint.toml`, and return the URL of its log."""
    log = f"sqlite:///{directory}/syncpoint.db"
    (directory / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{log}"\n{tables}')
    return log


@pytest.fixture
def shop_example(postgres_server, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The names of the guide's first example, on which later ones build."""
    export_new_log(postgres_server, monkeypatch)
    names: dict[str, Any] = {}
    run_example("guides/sagas.md", "def place_order", names)
    return names


async def test_retriable_example_outlasts_mail_outage(shop_example) -> None:
    mailer = AsyncMock()
    mailer.send.side_effect = [RuntimeError("outage"), None]
    shop_example["mailer"] = mailer
    run_example("guides/sagas.md", "retriable=True", shop_example)
    async with shop_example["coordinator"]:
        await shop_example["order_with_receipt"]("chair", "valid", "ada")
    assert mailer.send.await_count == 2
    mailer.send.assert_awaited_with("ada", "You paid 4200 cents")


async def test_apology_example_follows_the_other_compensations(shop_example, capsys) -> None:
    shop_example["mailer"] = AsyncMock(**{"send.side_effect": print})
    run_example("guides/sagas.md", "def order_with_apology", shop_example)
    async with shop_example["coordinator"]:
        await shop_example["order_with_apology"]("chair", "valid", "ada")
        order = await shop_example["order_with_apology"].enqueue("table", "expired", "bob")
        with pytest.raises(SagaCompensated):
            await order.result()
    assert capsys.readouterr().out.splitlines() == [
        "reserve chair",
        "reserve table",
        "release reservation of table",
        "bob Your order was cancelled",
    ]


async def test_methods_example_runs_on_the_registered_object(shop_example) -> None:
    mailer = shop_example["mailer"] = AsyncMock()
    run_example("guides/sagas.md", "sagas.register(", shop_example)
    async with shop_example["coordinator"]:
        await (await shop_example["notifications"].sign_up.enqueue("ada")).result()
    mailer.send.assert_awaited_once_with("ada", "Welcome")


async def test_states_example_describes_outcomes(shop_example) -> None:
    run_example("guides/sagas.md", "def describe_order", shop_example)
    async with shop_example["coordinator"]:
        for card, expected in (("valid", "paid 4200"), ("expired", "cancelled: expired")):
            await shop_example["place_order"].with_id(card).start("chair", card)
            assert await shop_example["describe_order"](card) == expected
        journal = shop_example["sagas"]._runtime.engine().journal
        await journal.forget_sagas(10, ended_before_ms=2**47, keep=build_tombstone)
        assert await shop_example["describe_order"]("valid") == "archived: COMPLETED"


async def test_states_example_describes_parked_order(shop_example) -> None:
    run_example("guides/sagas.md", "def describe_order", shop_example)
    async with shop_example["coordinator"]:
        with mock_step(shop_example["reserve"], side_effect=KeyError):
            await shop_example["place_order"].with_id("parked").start("chair", "valid")
            assert await shop_example["describe_order"]("parked") == "delayed: RUNNING"


async def test_deploy_examples_pass_replay_check(tmp_path: Path) -> None:
    read_guide = partial(read_example, "guides/saga-deploys.md")
    read_reference = partial(read_example, "reference/replay.md")
    log = write_config(tmp_path)
    module = tmp_path / "shop/orders.py"
    module.parent.mkdir()

    def deploy(code: str) -> dict[str, Any]:
        module.write_text(SERVICE.format(log=log) + code)
        return runpy.run_path(str(module))

    old = deploy(BEFORE_DEPLOY + AWAITS_APPROVAL.format(step="fetch_price"))
    async with old["coordinator"]:
        sleeping = await old["quote_later"].start("chair")
        waiting = await old["approve"].start("chair")

        async def are_both_waiting() -> bool:
            is_sleeping = "until" in str(await sleeping.doing())
            return is_sleeping and "waits for event" in str(await waiting.doing())

        await until(are_both_waiting)

    code = read_guide("python", "def look_up_price") + read_reference("python", "def quote_later")
    code += AWAITS_APPROVAL.format(step="look_up_price")
    for precaution, mistake in (('name="fetch_price", ', ""), ("else 7", "else 3")):
        with pytest.raises(AssertionError, match="cannot continue"):
            await assert_replays(deploy(code.replace(precaution, mistake))["coordinator"])
    assert (await assert_replays(deploy(code)["coordinator"])).checked == 2
    for command in (read_guide("sh", "replay") + read_reference("sh", "export")).splitlines():
        run_command(tmp_path, command)


async def test_errors_example_compensates_rule_and_parks_bug(shop_example, capsys) -> None:
    shop_example["PRICES"] = {"piano": 500_000}
    run_example("guides/sagas.md", "def checked_order", shop_example)
    async with shop_example["coordinator"]:
        with pytest.raises(SagaCompensated, match="OverLimit"):
            await shop_example["checked_order"]("piano", "valid")
        with pytest.raises(TransactionError, match=r"parked.*KeyError"):
            await shop_example["checked_order"]("lamp", "valid")
    assert capsys.readouterr().out == "reserve piano\nrelease reservation of piano\nreserve lamp\n"


async def test_lock_example_holds_lock_until_saga_ends(shop_example) -> None:
    run_example("guides/sagas.md", "sagas.lock(", shop_example)
    charging = asyncio.Event()
    proceed = asyncio.Event()

    async def charge(card: str, cents: int) -> int:
        charging.set()
        await proceed.wait()
        return cents

    with mock_step(shop_example["charge"], side_effect=charge):
        async with shop_example["coordinator"] as coordinator:
            order = await shop_example["exclusive_order"].start("chair", "valid")
            await until(charging.is_set)
            with pytest.raises(LockTimeout):
                async with coordinator.lock("sku/chair"):
                    pass
            proceed.set()
            assert await order.result() == 4200
            assert await shop_example["exclusive_order"]("chair", "valid") == 4200


async def test_transactional_example_changes_both_databases(postgres_servers) -> None:
    stock_url, ledger_url = (
        server.start().create_database(f"page{secrets.token_hex(6)}") for server in postgres_servers
    )
    query(stock_url, "CREATE TABLE stock AS SELECT 'chair' AS sku, 10 AS pieces")
    query(ledger_url, "CREATE TABLE movement (sku text, change int)")
    stock = PostgreSQL("stock", stock_url)
    ledger = PostgreSQL("ledger", ledger_url)
    coordinator = Coordinator("memory:", cluster="page", participants=[stock, ledger])
    sagas = Sagas(coordinator)
    names: dict[str, Any] = {"sagas": sagas, "stock": stock, "ledger": ledger}
    run_example("guides/sagas.md", "transactional=True", names)

    @sagas.saga(errors=(ValueError,))
    async def order(is_declined: bool) -> None:
        await names["withdraw"]("chair")
        if is_declined:
            raise ValueError("declined")

    async with coordinator:
        await order(False)
        with pytest.raises(SagaCompensated, match="declined"):
            await order(True)
    assert query(stock_url, "SELECT pieces FROM stock") == [(9,)]
    assert query(ledger_url, "SELECT change FROM movement ORDER BY 1") == [(-1,), (-1,), (1,)]


async def test_barrier_example_takes_stock_and_puts_it_back(database: str) -> None:
    query(database, "DROP TABLE IF EXISTS stock")
    query(database, "CREATE TABLE stock AS SELECT 'chair' AS sku, 10 AS pieces")
    stock = PostgreSQL("stock", database)
    coordinator = Coordinator("memory:", cluster="page", participants=[stock])
    sagas = Sagas(coordinator)
    names = {"sagas": sagas, "stock": stock, "psycopg": psycopg, "STOCK_URL": database}
    run_example("reference/sagas.md", "barrier=", names)
    take: Any = names["take"]

    @sagas.saga(errors=(ValueError,))
    async def order(is_declined: bool) -> int:
        remaining = await take("chair")
        if is_declined:
            raise ValueError("declined")
        return remaining

    async with coordinator:
        await stock.barriers.create()
        assert await order(False) == 9
        with pytest.raises(SagaCompensated, match="ValueError: declined"):
            await order(True)
    assert query(database, "SELECT pieces FROM stock") == [(9,)]


async def test_child_example_ships_each_item() -> None:
    coordinator = Coordinator("memory:", cluster="page")
    names: dict[str, Any] = {"sagas": Sagas(coordinator), "asyncio": asyncio}
    run_example("guides/sagas.md", "@shipping.compensation", names)
    async with coordinator:
        assert await names["ship_all"](["cup", "pot"]) == ["parcel with cup", "parcel with pot"]


async def test_lra_example_keeps_only_the_order_in_stock(database: str, tmp_path: Path) -> None:
    query(database, "DROP TABLE IF EXISTS orders, invoices, syncpoint_lra")
    query(database, "CREATE TABLE invoices (action text)")
    query(database, "CREATE TABLE orders (action text, sku text)")
    for statement in lra.TABLE.split(";"):
        query(database, statement)
    names: dict[str, Any] = {"connect": partial(psycopg.AsyncConnection.connect, database)}
    stock = MockParticipants()
    stock.answers["stock take"] = [(200, ""), (409, "")]

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await names["app"](scope, receive, send)

    async with AsyncExitStack() as stack:
        daemon = await stack.enter_async_context(lra_coordinator(tmp_path))
        url = await stack.enter_async_context(serving(daemon.app))
        names["COORDINATOR_URL"] = f"{url}/lra-coordinator"
        names["STOCK_URL"] = await stack.enter_async_context(serving(stock)) + "/stock"
        names["ORDERS_URL"] = await stack.enter_async_context(serving(app))
        run_example("reference/lra.md", "lra.Participant", names)
        run_example("reference/lra.md", "@orders.complete", names)
        async with names["http"], httpx.AsyncClient(timeout=60) as client:
            for sku, status in (("chair", 200), ("table", 500)):
                response = await client.post(f"{names['ORDERS_URL']}/orders", params={"sku": sku})
                assert response.status_code == status
        await until(lambda: query(database, "SELECT sku FROM orders") == [("chair",)])
        await until(lambda: query(database, "SELECT count(*) FROM invoices") == [(1,)])
    assert len({call.headers["long-running-action"] for call in stock.calls}) == 2


async def test_lra_configuration_allows_only_listed_callbacks(tmp_path: Path) -> None:
    write_config(tmp_path, read_example("reference/lra.md", "toml", "open_lra"))
    serve = load_serve(tmp_path / "syncpoint.toml")
    async with lra_coordinator(
        tmp_path, is_open=serve.open_lra, callbacks=serve.lra_callbacks
    ) as daemon:
        assert await daemon.status(await daemon.begin()) == "Active"
        assert not daemon.interface.allowlist.rejection_reason("http://stock:8080/cancel")
        assert daemon.interface.allowlist.rejection_reason("http://127.0.0.1:8080/cancel")


@pytest.mark.long  # cancelling may wait eight seconds for the participant
async def test_skip_example_ends_action_without_second_participant(tmp_path: Path) -> None:
    shop = MockParticipants()
    shop.answers["gone compensate"] = [(503, "")]
    async with (
        serving(shop) as shop.url,
        lra_coordinator(tmp_path, write_config(tmp_path)) as daemon,
    ):
        action = await daemon.begin()
        for name in ("stock", "gone"):
            await daemon.join(action, shop.link(name, "compensate"))
        assert await daemon.cancel(action) == "Cancelling"
        example = read_example("reference/lra.md", "sh", "skip")
        command = example.replace("ID", extract_lra_id(action))
        await asyncio.to_thread(run_command, tmp_path, command)
        assert await daemon.cancel(action) == "FailedToCancel"
        assert (await daemon.put(f"{action}/close")).status_code == 404


@pytest.mark.long  # `make test-all` does not require curl
async def test_curl_example_tries_and_confirms(tmp_path: Path) -> None:
    stock = MockParticipants()
    async with (
        lra_coordinator(tmp_path) as daemon,
        serving(daemon.app) as url,
        serving(stock) as stock_url,
    ):
        variables = {"COORDINATOR": f"{url}/lra-coordinator", "STOCK": f"{stock_url}/stock"}
        await asyncio.to_thread(
            subprocess.run,
            ["sh", "-ec", read_example("reference/lra.md", "sh", "curl")],
            env=os.environ | variables | {"no_proxy": "127.0.0.1"},
            capture_output=True,
            check=True,
            timeout=60,
        )
        await until(lambda: len(stock.calls) == 2)
    assert stock.call_names == ["stock try", "stock confirm"]
