"""Transactions have names and labels, by which the command line finds them."""

from __future__ import annotations

import asyncio
from pathlib import Path

from helpers import Declined, raises, syncpoint
from spool import Spool

from syncpoint import ConfigurationError, Coordinator, Settings

mail = Spool("mail", "mail.db")
coordinator = Coordinator(
    "sqlite:///log.db",
    cluster="shop",
    service="billing",
    participants=[mail],
    settings=Settings(max_concurrency=5, heartbeat_interval=0.4, failure_detection_timeout=5),
)


@coordinator.transactional(
    name="send invoice", labels=lambda order: {"order": order}, idempotency_key=lambda order: order
)
async def invoice(order: str) -> None:
    coordinator.set_label("customer", "ada")
    with raises(ConfigurationError):
        coordinator.set_label("not a name", 1)
    await mail.send(order)


@coordinator.transactional
async def remind() -> None:
    await mail.send("reminder")
    raise Declined("no address")


async def main() -> None:
    async with coordinator:
        await invoice("order-17")
        with raises(Declined):
            await remind()
        async with coordinator.transaction(name="newsletter", labels={"issue": 3}, key="news"):
            await mail.send("news")


asyncio.run(main())
Path("syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
rows = {row["description"]["name"]: row for row in syncpoint("list", "--all")["transactions"]}
assert {name: row["description"]["labels"] for name, row in rows.items()} == {
    "send invoice": {"order": "order-17", "customer": "ada"},
    "remind": {},
    "newsletter": {"issue": "3"},
}, rows
assert {row["description"]["service"] for row in rows.values()} == {"billing"}
assert "no address" in str(syncpoint("show", rows["remind"]["transaction"]))
assert rows["send invoice"]["transaction"] in str(syncpoint("find", "order-17"))
print("done")
