"""Finish the work that `leave.py` left, and check every result."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from pathlib import Path

import hotel
from helpers import query, raises, syncpoint
from hotel import GUEST, PAYMENT, STAY, Member, assert_exact, coordinator, sagas

from syncpoint import IdempotencyKeyConflict, SagaCompensated, SagaTerminated

APP = ("--app", "hotel:coordinator")
TENANT = "private tenant"
VISITS = ("waiting", "ended", "held child", "held detached", "cancelled detached")
COMMITTED = ("finished", "decided", "only its marker tells")
ABORTED = ("declined", "undecided")


def check_audit_log() -> None:
    """Read it as another machine does, which has only the decision log."""
    config = Path("elsewhere.toml")
    config.write_text('cluster = "hotel"\nlog = "sqlite:///log.db"\n[serve]\nfolder = "other"\n')
    lines = syncpoint("audit", "list", "--config", str(config))
    assert {"the guest has left", "paid in cash"} <= {line["reason"] for line in lines}, lines
    syncpoint("audit", "verify", *APP)


def find_transactions() -> dict[str, str]:
    """Return the ids of the calls of `book`, by their label."""
    rows = syncpoint("list", "--all", *APP)["transactions"]
    ids = {}
    for row in rows:
        if (description := row["description"])["name"] == "book a room":
            assert description["service"] == "reception"
            label = description["labels"].get("guest", "private undecided")
            ids[label.removeprefix("private ")] = row["transaction"]
    assert ids.keys() == {*COMMITTED, *ABORTED}, rows
    assert "private reason" in str(syncpoint("show", ids["declined"], *APP))
    return ids


async def check_keys() -> None:
    without_email = Member(name=GUEST.name, pin=GUEST.pin, memberLevel=GUEST.level)
    for key in ("paid", "pay decided"):
        assert_exact(GUEST, await hotel.pay(key, GUEST, **PAYMENT))
        with raises(IdempotencyKeyConflict):
            await hotel.pay(key, without_email, **PAYMENT)
        for name in PAYMENT:
            with raises(IdempotencyKeyConflict):
                await hotel.pay(key, GUEST, **PAYMENT | {name: "another"})


async def finish_sagas() -> None:
    assert await sagas.handle("waiting").progress() == "private progress"
    await sagas.handle("cancelled").cancel("withdrawn")
    for name in ("cancelled", "cancelled child"):
        with raises(SagaCompensated):
            await sagas.handle(name).result()
    for name in VISITS:
        if name not in ("waiting", "ended"):
            await sagas.send(name, "registered", GUEST)
        if name != "ended":
            await sagas.send(name, "arrived", "private taxi")
        guest, stay, tenant = await sagas.handle(name).result()
        assert_exact(guest, stay)
        assert tenant == TENANT
    assert await sagas.handle("held").result() == TENANT
    hotel.tenant.set(TENANT)
    assert_exact(*(await hotel.visit.with_id("ended")("ended", GUEST, STAY))[:2])  # runs nothing

    with raises(SagaTerminated):
        await sagas.handle("terminated").result()
    await sagas.send("marked", "left", "by train")
    assert await sagas.handle("marked").result() == "cash, by train"

    assert await sagas.handle("due").result() == "awake"
    await sagas.handle("sleeping").cancel("no longer needed")
    with raises(SagaCompensated):
        await sagas.handle("sleeping").result()


async def finish(ids: dict[str, str]) -> None:
    async with coordinator:
        for name, transaction in ids.items():
            expected = "committed" if name in COMMITTED else "aborted"
            assert await coordinator.status(transaction) == expected, name
        await check_keys()
        await finish_sagas()


def check_writes() -> None:
    """Check that every committed write happened exactly once, and no other write happened."""
    undone = ("cancelled child", "sleeping")
    expected = Counter([*COMMITTED, "paid", "pay decided"])
    expected.update(f"reserve {name}" for name in (*VISITS, *undone, "terminated", "due"))
    expected.update(f"release {name} of {TENANT}" for name in undone)
    booked = Counter(name for (name,) in query(hotel.ROOMS_URL, "SELECT name FROM booking"))
    assert booked == expected, booked
    batches = asyncio.run(hotel.mail.query("SELECT messages FROM batch WHERE state = 'committed'"))
    assert Counter(name for batch in batches for name in json.loads(batch)) == expected


check_audit_log()
syncpoint("sagas", "replay", *APP)
syncpoint("recover", "--wait", "60", *APP)
asyncio.run(finish(find_transactions()))
syncpoint("recover", "--wait", "60", *APP)
check_writes()
print("done")
