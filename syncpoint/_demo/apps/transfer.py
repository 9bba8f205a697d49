"""The demo's transfer service, written with Syncpoint.

As a child process, it reads `syncpoint.toml`, starts one transfer and stops at the given failpoint:
between the commits, or before the decision. Commits are normally sent in parallel, so for a crash
between them all but the first are held back, as a slow network would do.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

from syncpoint._demo.environment import TOPIC_NAME
from syncpoint._demo.kill import wait_to_be_killed
from syncpoint.coordinator import Coordinator, config
from syncpoint.coordinator.model import Branch, BranchOutcome
from syncpoint.coordinator.runtime import failpoint
from syncpoint.participants.kafka import Kafka
from syncpoint.participants.postgres import PostgreSQL

BETWEEN_COMMITS = "commit:after"
BEFORE_DECISION = "decide:before"
LOCK_TIMEOUT_SECONDS = 5.0

MOVE = "UPDATE account SET balance = balance + %s WHERE id = %s"

Transfer = Callable[[int, int, int], Awaitable[None]]


class SlowPostgreSQL(PostgreSQL):
    """PostgreSQL participant that never sends COMMIT PREPARED."""

    async def commit(self, branch: Branch) -> BranchOutcome:
        await asyncio.Event().wait()
        return await super().commit(branch)

    def commit_at_once(self, branch: Branch) -> None:
        """Disable the fast path, so that `commit` is always used."""


class SlowKafka(Kafka):
    """Kafka participant that never sends its commit."""

    async def commit(self, branch: Branch) -> BranchOutcome:
        await asyncio.Event().wait()
        return await super().commit(branch)

    def commit_at_once(self, branch: Branch) -> None:
        """Disable the fast path, so that `commit` is always used."""


def define_transfer(
    coordinator: Coordinator, accounts: PostgreSQL, ledger: PostgreSQL, events: Kafka | None
) -> Transfer:
    """Define the transfer as a service author would."""

    @coordinator.transactional(timeout=30)
    async def transfer(source: int, target: int, amount: int) -> None:
        connection = await accounts.connection()
        await connection.execute(MOVE, (-amount, source))
        connection = await ledger.connection()
        await connection.execute(MOVE, (amount, target))
        if events is not None:
            await events.send(TOPIC_NAME, f"{source} {target} {amount}".encode())

    return transfer


def build_service(path: Path, *, slow: bool = False) -> tuple[Coordinator, Transfer]:
    """Build the service from the configuration file that `syncpoint recover` reads too.

    `slow` blocks every commit indefinitely, except that of accounts.
    """
    parsed = config.load(path)
    options = {participant.name: participant.options for participant in parsed.participants}
    ledger_class, kafka_class = (SlowPostgreSQL, SlowKafka) if slow else (PostgreSQL, Kafka)
    accounts = PostgreSQL("accounts", lock_timeout=LOCK_TIMEOUT_SECONDS, **options["accounts"])
    ledger = ledger_class("ledger", lock_timeout=LOCK_TIMEOUT_SECONDS, **options["ledger"])
    events = kafka_class("events", **options["events"]) if "events" in options else None
    participants = [
        participant for participant in (accounts, ledger, events) if participant is not None
    ]
    coordinator = Coordinator(
        parsed.log,
        cluster=parsed.cluster,
        participants=participants,
        service=parsed.service or None,
    )
    return coordinator, define_transfer(coordinator, accounts, ledger, events)


async def _transfer_and_stop(path: Path, point: str, account: int, amount: int) -> None:
    def stop(reached: str) -> None:
        if reached == point:
            wait_to_be_killed()

    coordinator, transfer = build_service(path, slow=point == BETWEEN_COMMITS)
    async with coordinator:
        failpoint.install(stop)
        await transfer(account, account, amount)


if __name__ == "__main__":
    asyncio.run(
        _transfer_and_stop(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
    )
