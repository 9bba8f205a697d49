"""Run relays and services in forked processes, and kill them at a failpoint.

The fork server has imported everything but has no threads, event loop or connections, so each fork
behaves like a fresh process.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import traceback
from contextlib import suppress
from itertools import count
from pathlib import Path
from types import TracebackType
from unittest.mock import patch

import msgspec

from syncpoint.coordinator.runtime import failpoint
from syncpoint.kafka import Relay
from syncpoint.participants.kafka.outbox import outbox
from syncpoint.participants.kafka.outbox.outbox import OutboxRow
from syncpoint.participants.kafka.relay.waits import TopicWaits
from tests.support.participants.kafka.direct import insert_rows, running_direct_relay
from tests.support.participants.kafka.direct_timing import without_time_limits
from tests.support.participants.kafka.outbox import Shop
from tests.support.waiting import PATIENCE

ROOT = Path(__file__).parents[4]
ROWS_MAX = 4
TAKE = "UPDATE account SET balance = balance - 1 WHERE id = 'alice'"


class RelayCrashPlan(msgspec.Struct, frozen=True, kw_only=True):
    """A relay's configuration, and the failpoint at whose `occurrence` it is killed.

    If `other` is set, the process instead sends `value` to `topic` in a transaction with that
    database. The kind "direct" inserts the values from 1 on, two for each of its direct rounds.
    """

    database: str
    servers: str
    log: str
    point: str
    occurrence: int = 1
    kind: str = "relay"
    other: str = ""
    topic: str = ""
    value: int = 0
    has_real_timeout: bool = False
    """Whether the Kafka transactions of direct rounds keep their short timeout."""


class RelayForkServer:
    """Starts relays that are to be killed."""

    def __enter__(self) -> RelayForkServer:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.support.participants.kafka.relay_process"],
            cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._process.communicate()

    def kill(self, plan: RelayCrashPlan) -> None:
        """Run a relay until it is killed, and fail if it never reaches the failpoint."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(msgspec.json.encode(plan).decode() + "\n")
        self._process.stdin.flush()
        code = int(self._process.stdout.readline())
        assert code == -signal.SIGKILL, f"it ended with {code} and never was at {plan.point}"


class WatchedRelay(Relay):
    """A relay with a failpoint after each record is sent."""

    async def _send(self, row: OutboxRow) -> None:
        await super()._send(row)
        failpoint.reach("sent", self)

    async def _take_rows(self, rows_max: int) -> list[OutboxRow]:
        connection = await self._outbox.database.connection()
        rows = await self._fetch_first(connection, rows_max)
        await self._run_by_id(connection, outbox.DELETE_BY_ID, [row.id for row in rows])
        return rows


class DeletesFirst(WatchedRelay):
    """A planted bug: rows are deleted before their records are committed."""

    async def _publish_batch(self, rows_max: int) -> list[OutboxRow]:
        async with self._coordinator.transaction():
            rows = await self._take_rows(rows_max)
        async with self._coordinator.transaction():
            for row in rows:
                await self._send(row)
        return rows


class DeletesAfter(WatchedRelay):
    """A planted bug: records are committed before their rows are deleted."""

    async def _publish_batch(self, rows_max: int) -> list[OutboxRow]:
        with suppress(ZeroDivisionError):
            async with self._coordinator.transaction():
                rows = await self._take_rows(rows_max)
                _ = 1 // 0  # roll back: only read the rows
        async with self._coordinator.transaction():
            for row in rows:
                await self._send(row)
        async with self._coordinator.transaction():
            await self._take_rows(len(rows))
        return rows


KINDS = {"relay": WatchedRelay, "deletes first": DeletesFirst, "deletes after": DeletesAfter}


async def _run_direct_rounds(plan: RelayCrashPlan) -> None:
    shop = Shop(plan.database, plan.servers, log=plan.log, direct_rounds=True)
    values = count(1)

    def insert_next(_: int = 0) -> None:
        insert_rows(plan.database, plan.topic, [next(values), next(values)])

    if plan.point.startswith("skip_epoch"):
        patch.object(TopicWaits, "are_visible", return_value=False).start()
    with without_time_limits(has_real_timeout=plan.has_real_timeout):
        async with shop.coordinator, running_direct_relay(shop, progress=insert_next):
            insert_next()
            await asyncio.sleep(PATIENCE)  # timing: the failpoint ends it


async def _work(plan: RelayCrashPlan) -> None:
    if plan.kind == "direct":
        await _run_direct_rounds(plan)
        return
    shop = Shop(plan.database, plan.servers, log=plan.log, other=plan.other)
    async with shop.coordinator:
        if shop.accounts is not None:
            async with shop.coordinator.transaction():
                connection = await shop.accounts.connection()
                await connection.execute(TAKE)
                await shop.events.send(plan.topic, b"%d" % plan.value, key=b"key")
            return
        await KINDS[plan.kind](shop.coordinator, shop.events, rows_max=ROWS_MAX).once()


def _run_child(plan: RelayCrashPlan) -> None:
    """Run the plan in the child, and exit without the parent's cleanup."""
    remaining = plan.occurrence

    def reached(point: str) -> None:
        nonlocal remaining
        remaining -= point == plan.point
        if not remaining:
            os.kill(os.getpid(), signal.SIGKILL)

    code = 70
    try:
        failpoint.install(reached)
        asyncio.run(_work(plan))
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(code)


def _serve() -> None:
    for line in sys.stdin:
        process_id = os.fork()
        if process_id == 0:
            _run_child(msgspec.json.decode(line, type=RelayCrashPlan))
        _, status = os.waitpid(process_id, 0)
        print(os.waitstatus_to_exitcode(status), flush=True)


if __name__ == "__main__":
    _serve()
