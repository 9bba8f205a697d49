"""The services guide matches the shop example, and its clients work against a real service."""

from __future__ import annotations

import asyncio
import runpy
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import pytest

from syncpoint.participants.http.messages import MIN_SECRET_LENGTH
from tests.integration.howto import page
from tests.support.participants.http.services import Shop, open_shop

TEXT = page.guide("services")
EXAMPLE = page.DOCS.parent / "examples" / "shop"
[RETRY] = [block for block in page.blocks(TEXT, "python") if not block.startswith("#")]


@dataclass
class Order:
    price: int


@pytest.fixture
async def shop(tmp_path: Path, database: str, second_database: str) -> AsyncIterator[Shop]:
    async with open_shop(tmp_path, (database, second_database)) as opened:
        yield opened


def test_services_page_snippets_match_examples() -> None:
    page.assert_excerpts(TEXT.replace(f"```python\n{RETRY}```", ""), EXAMPLE)
    page.assert_excerpts(page.reference("services"), EXAMPLE)


async def test_retry_example_charges_once_after_lost_response(shop: Shop) -> None:
    @shop.payments.app.post("/payments")
    @shop.payments.coordinator.transactional(propagation="mandatory")
    async def pay(order: Order) -> None:
        await shop.payments.give(order.price)

    names: dict[str, Any] = {"coordinator": shop.coordinator, "http": shop.client}
    names.update(PAYMENTS=shop.url, Order=Order, asdict=asdict)
    exec(RETRY, names)
    shop.wire.lost = 1
    await names["charge"](Order(7))
    assert shop.payments.asked.count("/payments") >= 2
    assert await shop.settled() == (100, 107)


async def test_example_sessions_carry_the_transaction(shop: Shop) -> None:
    clients = runpy.run_path(str(EXAMPLE / "orders/clients.py"))
    mandatory = shop.payments.coordinator.transactional(propagation="mandatory")
    shop.payments.app.post("/joined")(mandatory(shop.payments.give))
    url = f"{shop.url}/joined?amount=1"

    @shop.coordinator.transactional
    def call_with_requests() -> None:
        with clients["create_requests_session"](shop.services) as session:
            session.post(url).raise_for_status()

    await asyncio.to_thread(call_with_requests)
    session = clients["create_aiohttp_session"](shop.services)
    async with session, shop.coordinator.transaction(), session.post(url) as response:
        response.raise_for_status()
    assert await shop.settled() == (100, 102)


def test_generated_secret_is_long_enough() -> None:
    [command] = [block for block in page.blocks(TEXT, "sh") if block.startswith("python")]
    secret = subprocess.check_output([sys.executable, *shlex.split(command)[1:]], text=True)
    assert len(secret.strip()) >= MIN_SECRET_LENGTH
