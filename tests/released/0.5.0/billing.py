"""A service written for 0.5.0 that stores step keys, retention periods and heartbeats.

It runs in its data directory, on the log LOG_URL, and keeps data for RETENTION seconds. STOCK_URL
and LEDGER_URL are optional PostgreSQL databases. `provider.json` stands for a payment provider,
which a restore does not rewind.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import subprocess
import sys
from pathlib import Path

from helpers import Declined

from syncpoint import Coordinator, Sagas, Settings, Unknown
from syncpoint.postgres import PostgreSQL

YEARS = 20 * 365 * 24 * 3600
RETENTION = float(os.getenv("RETENTION", YEARS))
RETENTION_SETTINGS = ("key_retention", "saga_retention", "saga_id_retention")
PROVIDER = Path("provider.json")
URLS = {name: url for name in ("stock", "ledger") if (url := os.getenv(f"{name.upper()}_URL"))}

databases = [PostgreSQL(name, url) for name, url in URLS.items()]
coordinator = Coordinator(
    os.environ["LOG_URL"],
    cluster="billing",
    service="billing",
    participants=databases,
    settings=Settings(sweep_interval=0.1, **dict.fromkeys(RETENTION_SETTINGS, RETENTION)),
)
sagas = Sagas(coordinator, service="billing")
calls: list[str] = []
"""The transactions and the requests that this process has begun."""
unanswered: set[str] = set()
"""The requests to which the provider does not respond."""


async def command(*arguments: str) -> str:
    """Run an operator's command in another process, and return its output."""
    line = [sys.executable, "-S", "-m", "syncpoint", *arguments, "--app", "billing:coordinator"]
    return await asyncio.to_thread(subprocess.check_output, line, text=True)


def read_keys() -> dict[str, list[str]]:
    """Return the distinct idempotency keys with which the provider has received each request."""
    return json.loads(PROVIDER.read_text()) if PROVIDER.exists() else {}


def record_key(request: str, key: str) -> None:
    keys = read_keys()
    keys[request] = sorted({key, *keys.get(request, ())})
    PROVIDER.write_text(json.dumps(keys, indent=1))


async def call_provider(request: str) -> None:
    record_key(request, sagas.idempotency_key())
    calls.append(request)
    if request in unanswered:
        await asyncio.Event().wait()


@coordinator.transactional(idempotency_key=lambda name: name, record_result=True)
async def pay(name: str) -> str:
    calls.append(f"pay {name}")
    for database in databases:
        connection = await database.connection()
        await connection.execute("INSERT INTO booking (name) VALUES (%s)", (name,))
    return f"receipt for {name}"


@sagas.step
async def hold(name: str) -> str:
    """Return an invoice number, which differs when a restore repeats the step."""
    await call_provider(f"hold {name}")
    return secrets.token_hex(4)


@hold.compensation
async def release(result: str | Unknown, name: str) -> None:
    record_key(f"hold {name}", sagas.step_key())
    await call_provider(f"release {name}")


@sagas.step(pivot=True)
async def charge(name: str, invoice: str) -> None:
    await call_provider(f"charge {name}")


@sagas.saga
async def bill(name: str) -> str:
    invoice = await hold(name)
    if name == "declined":
        raise Declined
    await charge(name, invoice)
    return f"billed {name}"


@sagas.saga
async def renew(name: str) -> str:
    await sagas.event("approval", str)
    return await bill(name)
