"""Two services written for 0.6.0, with remote sagas, parked steps and priority.

They share the log LOG_URL. STOCK_URL is an optional PostgreSQL database, whose slow transactions
skip the prepare.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

from helpers import Declined

from syncpoint import Coordinator, Sagas, Settings, Unknown
from syncpoint.postgres import PostgreSQL

YEARS = 20 * 365 * 24 * 3600
RETENTION = dict.fromkeys(("key_retention", "saga_retention", "saga_id_retention"), YEARS)
STOCK_URL = os.getenv("STOCK_URL")


def create_coordinator(service: str, *participants: PostgreSQL, **settings: int) -> Coordinator:
    return Coordinator(
        os.environ["LOG_URL"],
        cluster="market",
        service=service,
        participants=participants,
        settings=Settings(sweep_interval=0.1, **RETENTION, **settings),
    )


databases = [PostgreSQL("stock", STOCK_URL, prepare_slow_transactions=False)] if STOCK_URL else []
coordinator = create_coordinator("orders", *databases)
stock_coordinator = create_coordinator("stock", saga_concurrency=1)
orders = Sagas(coordinator, service="orders", exhausted="park")
stock = Sagas(stock_coordinator, service="stock", exhausted="park")
calls: list[str] = []
"""The steps and compensations that this process has begun."""
broken: set[str] = set()
"""The calls that fail as if the code had a bug."""


class OutOfStock(Exception):
    """Nothing was reserved."""


async def command(*arguments: str) -> str:
    """Run an operator's command in another process, and return its output."""
    line = [sys.executable, "-S", "-m", "syncpoint", *arguments, "--app", "market:coordinator"]
    return await asyncio.to_thread(subprocess.check_output, line, text=True)


def record(call: str) -> None:
    calls.append(call)
    if call in broken:
        raise KeyError(call)


@stock.step(transactional=True, pivot=True, errors=(OutOfStock,))
async def take(name: str) -> str:
    record(f"take {name}")
    if name == "sold-out":
        raise OutOfStock(name)
    return f"shelf of {name}"


@stock.step(pivot=True)
async def put_back(shelf: str) -> None:
    record(f"put back on {shelf}")


@stock.saga(name="reserve")
async def serve_reserve(name: str) -> str:
    return await take(name)


@stock.saga(name="release")
async def serve_release(shelf: str) -> None:
    await put_back(shelf)


@orders.remote("stock", errors=(OutOfStock,))
async def reserve(name: str, note: str = "") -> str:
    """The called saga lacks the parameter `note`."""


@orders.remote("stock")
async def release(shelf: str) -> None: ...


@reserve.compensation
async def undo_reserve(result: str | Unknown, name: str, note: str = "") -> None:
    await release(result)


@orders.step(harmless=True)
async def verify(name: str) -> None:
    record(f"verify {name}")


@orders.step(transactional=True, pivot=True)
async def charge(name: str) -> None:
    record(f"charge {name}")


@orders.saga(errors=(Declined,))
async def checkout(name: str) -> str:
    shelf = await reserve(name, note="gift")
    if name == "declined" and not await orders.event("approval", bool):
        raise Declined
    await verify(name)
    await charge(name)
    return shelf
