"""Saga steps after the backup run again once a log is restored, as the manual describes."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

from tests.faults.crash.saga_shop import EFFECTS, Shop, read_effects
from tests.support.servers.postgres import query

ROOT = Path(__file__).parents[3]
TIMEOUT = 100.0


class PausingShop(Shop):
    """A shop whose first step pauses after doing its work."""

    def __init__(self, log: str, urls: dict[str, str]) -> None:
        super().__init__(log, **urls)
        self.has_reserved, self.may_continue = asyncio.Event(), asyncio.Event()

    async def _plainly(self, saga: str, what: str) -> None:
        await super()._plainly(saga, what)
        if what == "reserve":
            self.has_reserved.set()
            await self.may_continue.wait()


async def test_restore_reruns_steps_except_those_with_barrier(
    database: str, second_database: str, tmp_path: Path
) -> None:
    urls, log = {"accounts": database, "ledger": second_database}, f"sqlite:///{tmp_path}/sagas.db"
    config, backup = tmp_path / "syncpoint.toml", str(tmp_path / "kept.db")
    config.write_text(f'cluster = "crash"\nlog = "{log}"\n')

    async def command(*arguments: str) -> None:
        program = [sys.executable, "-m", "syncpoint", "log", *arguments, "--config", str(config)]
        finished = await asyncio.to_thread(
            subprocess.run, program, capture_output=True, text=True, cwd=ROOT, check=False
        )
        assert finished.returncode == 0, finished.stderr

    for url in urls.values():
        query(url, EFFECTS)
    shop = PausingShop(log, urls)
    async with shop.coordinator, asyncio.timeout(TIMEOUT):
        await shop.accounts.barriers.create()
        handle = await shop.order.with_id("order-1").start("order-1", False)
        await shop.has_reserved.wait()
        await command("backup", backup)
        shop.may_continue.set()
        assert await handle.result() == "seat 7"
    await command("restore", backup, "--force")

    after = Shop(log, **urls)
    async with after.coordinator, asyncio.timeout(TIMEOUT):
        handle = await after.order.with_id("order-1").start("order-1", False)
        assert await handle.result() == "seat 7"
    effects = read_effects(urls)["order-1"]
    times = {what: count for (_, what), count in effects.times.items()}
    assert times == {"reserve": 2, "pack": 1, "invoice": 2, "pay": 2, "ship": 2}
    assert {what: len(keys) for what, keys in effects.keys.items()} == dict.fromkeys(times, 1)
