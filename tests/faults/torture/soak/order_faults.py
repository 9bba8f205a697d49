"""The faults of both layouts that hold up accepted orders, and must cancel none."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.faults.torture.soak.checker import Resumption
from tests.faults.torture.soak.environment import SoakEnvironment
from tests.faults.torture.soak.model import MIGRATION
from tests.faults.torture.soak.operator_commands import run_command
from tests.faults.torture.soak.overview import Expectation
from tests.support.waiting import until

HELD_ORDERS = 5
PARKED_ORDERS = Expectation(["needs a person: .*parked"], lingering=["frequent aborts"])


@asynccontextmanager
async def read_only(database: str, stage: SoakEnvironment) -> AsyncIterator[None]:
    """Make a server read-only, as a provider does when its disk is nearly full."""
    await _set_read_only(stage, database, "on")
    yield
    await _record_held_effects(stage)
    await _set_read_only(stage, database, "off")


@asynccontextmanager
async def missing_migration(database: str, stage: SoakEnvironment) -> AsyncIterator[None]:
    """Leave a database without a table. Then migrate it, and resume the sagas with one command."""
    async with missing_table(database, stage):
        yield
    stage.round.resumption = await asyncio.to_thread(_resume_sagas, stage, "UndefinedTable")


@asynccontextmanager
async def missing_table(database: str, stage: SoakEnvironment) -> AsyncIterator[None]:
    await stage.query("DROP TABLE receipt", database)
    yield
    await _record_held_effects(stage)
    await stage.query(MIGRATION, database)


async def _set_read_only(stage: SoakEnvironment, database: str, value: str) -> None:
    async def is_applied() -> bool:
        return await stage.query("SHOW default_transaction_read_only", database) == [(value,)]

    await stage.query(f"ALTER SYSTEM SET default_transaction_read_only = {value}", database)
    await stage.query("SELECT pg_reload_conf()", database)
    await until(is_applied)


async def _record_held_effects(stage: SoakEnvironment) -> None:
    stage.round.held_effects = await stage.query_all("SELECT work, name FROM effect")


def _resume_sagas(stage: SoakEnvironment, error: str) -> Resumption:
    options = ["--error", error, "--reason", "migrated", "--yes"]
    result = run_command(stage, "sagas", "resume", *options)
    if result.returncode:
        output = " ".join((result.stdout + result.stderr).split())
        return Resumption(error=f"exit code {result.returncode}: {output}")
    return Resumption(json.loads(result.stdout)["sagas"])
