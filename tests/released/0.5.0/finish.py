"""Finish the work that `leave.py` left, and check every result. RETENTION must be short."""

from __future__ import annotations

import asyncio
import json
from subprocess import CalledProcessError

import billing
from billing import command, coordinator, sagas
from helpers import Declined, query, raises, wait_until

from syncpoint import SagaCompensated

STAGES = ("early", "late")
REMAINING = ["charge child", "charge pivot", "charge waiting", "hold waiting", "release declined"]


async def is_only_member() -> bool:
    listing = json.loads(await command("members", "--json"))
    return len(listing["members"]) == 1


async def purge_unprotected_keys() -> None:
    try:
        await command("recover")
    except CalledProcessError as error:
        # A log that is recorded without its databases keeps their last commit in doubt.
        if billing.URLS or "not configured here" not in " ".join(error.output.split()):
            raise


async def finish() -> None:
    await purge_unprotected_keys()
    async with coordinator:
        for stage in STAGES:
            assert await billing.pay(stage) == f"receipt for {stage}"
        assert not [call for call in billing.calls if call.startswith("pay")], "a key was purged"
        await sagas.send("waiting", "approval", "yes")
        for name in ("pivot", "child", "waiting", *STAGES):
            assert await sagas.handle(name).result() == f"billed {name}"
        with raises(Declined, SagaCompensated):
            await sagas.handle("declined").result()
        await wait_until(is_only_member)
    shortened = " ".join((await command("log", "shorten-retention")).split())
    for setting in billing.RETENTION_SETTINGS:
        assert f"{setting} of existing data from {billing.YEARS} " in shortened, shortened


asyncio.run(finish())
assert sorted(billing.calls) == REMAINING, billing.calls
for request, keys in billing.read_keys().items():
    assert len(keys) == 1, f"{request} has several keys: {keys}"
for url in billing.URLS.values():
    assert query(url, "SELECT name FROM booking ORDER BY name") == [(stage,) for stage in STAGES]
print("done")
