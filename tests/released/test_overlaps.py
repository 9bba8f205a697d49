"""Writes of 0.9.0 overlap with those of the present code, on a PostgreSQL log."""

from __future__ import annotations

import asyncio
import re
from contextlib import asynccontextmanager
from functools import partial
from itertools import product

import pytest

from tests.integration.overlaps import client
from tests.integration.overlaps.checker import check_pairs
from tests.integration.overlaps.postgresql_log import (
    BEFORE_COMMIT,
    SCHEMA,
    client_urls,
    open_postgresql,
)
from tests.integration.overlaps.scenarios import SCENARIOS
from tests.released.versions import ROOT, command, environment
from tests.support.waiting import until

COMMITS = (
    "commit",
    "commit_key",
    "commit_step",
    "commit_saga",
    "commit_lock",
    "delegate_key",
    "colocated commit_key",
    "staged commit_lock",
)
PAIRS = [*product(["abort"], COMMITS), *product(COMMITS, ["abort"])]


class ClientProcess:
    def __init__(self, process):
        self._process = process

    async def read_line(self):
        line = await self._process.stdout.readline()
        assert line, "the client has exited"
        return line.decode().strip()

    async def run(self, operation):
        self._process.stdin.write(f"{operation}\n".encode())
        return await self.read_line()


@asynccontextmanager
async def open_process(version, database, name):
    pipe = asyncio.subprocess.PIPE
    arguments = command(client.__file__, *client_urls(database, name), name)
    process = await asyncio.create_subprocess_exec(
        *arguments, env=environment(version), stdin=pipe, stdout=pipe
    )
    try:
        remote = ClientProcess(process)
        assert await remote.read_line() == "open"
        yield remote
    finally:
        process.stdin.close()
        await process.wait()


def open_log(database, holder, contender):
    return open_postgresql(
        database, partial(open_process, holder), partial(open_process, contender)
    )


@pytest.mark.parametrize("is_release_held", [True, False])
async def test_decision_is_written_once_beside_a_release(
    v0_9_0, present, is_release_held, database
):
    versions = (v0_9_0, present) if is_release_held else (present, v0_9_0)
    async with open_log(database, *versions) as log:
        report = await check_pairs(log, ["lock"], PAIRS)
    assert report.violations == []
    assert report.overlaps == len(PAIRS) * len(log.hold_points)


@pytest.mark.parametrize("is_release_held", [True, False])
@pytest.mark.parametrize(
    ("scenario", "batch"), [("key", "attempt_in_batch"), ("retry", "next_attempt_in_batch")]
)
async def test_batched_attempt_equals_a_serial_order_beside_a_release(
    v0_9_0, present, is_release_held, scenario, batch, database
):
    setup, operations = SCENARIOS[scenario]
    singles = [name for name in operations if not name.endswith("_in_batch")]
    versions = (v0_9_0, present) if is_release_held else (present, v0_9_0)
    pairs = [(name, batch) if is_release_held else (batch, name) for name in singles]
    async with open_log(database, *versions) as log:
        report = await check_pairs(log, setup, pairs)
    assert report.violations == []
    assert report.overlaps == len(pairs) * len(log.hold_points)


@pytest.mark.long
async def test_troubleshooting_query_finds_abort_that_0_6_0_overwrote(v0_6_0, database):
    page = (ROOT / "docs/operations/troubleshooting.md").read_text()
    _, guide = page.split("### A commit overwrote an abort")
    query = re.search(r"```sql\n(.*?)```", guide, re.DOTALL)[1].replace("syncpoint.", f"{SCHEMA}.")

    async def find_damage():
        return await (await log.admin.execute(query)).fetchall()

    async with open_log(database, v0_6_0, v0_6_0) as log:
        empty = await log.read()
        for operations in (("commit_key", "finish"), ("delegate_key", "answer_commit"), ("abort",)):
            for operation in operations:
                await log.contender.run(operation)
            assert await find_damage() == []
            await log.restore(empty)

        async with asyncio.TaskGroup() as tasks, log.hold(BEFORE_COMMIT):
            tasks.create_task(log.holder.run("abort"))
            await until(log.is_held)
            tasks.create_task(log.contender.run("commit_key"))
            await until(log.is_blocked)
        assert await find_damage() == [(client.TXN,)]
