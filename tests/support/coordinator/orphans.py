"""Create the prepared branches and decisions that a dead coordinator would leave behind."""

from __future__ import annotations

import asyncio
from pathlib import Path

import psycopg
from psycopg import sql

from syncpoint._demo.apps.transfer import MOVE
from syncpoint._demo.environment import DemoDatabase
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.names import CatalogEntry, NameKind
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    Decision,
    MemberId,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)
from syncpoint.coordinator.runtime.scheduling import now_ms

DEAD = MemberId("d" * 16)
OLD_MS = 3_600_000


def leave_prepared(
    config: Path,
    *databases: DemoDatabase,
    account: int,
    amount: int = 1,
    commit: bool = False,
    forgotten: bool = False,
    name: tuple[str, str] | None = None,
) -> list[Xid]:
    """Prepare one transaction's branches in the databases, for the log of `config`.

    With `commit`, also record the decision. With `forgotten`, date the transaction before the log's
    horizon. `name` is the service and function to tag the branches with.
    """
    return asyncio.run(_leave_prepared(config, databases, account, amount, commit, forgotten, name))


async def _leave_prepared(
    config: Path,
    databases: tuple[DemoDatabase, ...],
    account: int,
    amount: int,
    commit: bool,
    forgotten: bool,
    name: tuple[str, str] | None,
) -> list[Xid]:
    coordinator = Coordinator.from_config(config)
    await coordinator.open(sweep=False, tolerate_unreachable=True)
    try:
        engine = coordinator._require_engine()
        fresh_id = engine.ids.generate()
        ago_ms = OLD_MS if forgotten else 0
        transaction = TransactionId(id_floor(now_ms() - ago_ms)[:13] + fresh_id[13:])
        ids = [f"{transaction[-12:]}{number:04x}" for number in range(len(databases))]
        if name is not None:
            entry = CatalogEntry(*name, NameKind.PLAIN.value)
            await engine.names._store(entry)
            ids = [f"{branch[8:]}{entry.tag ^ int(DEAD[:8], 16):08x}" for branch in ids]
        xids = [Xid(engine.identity.id, DEAD, transaction, BranchId(branch)) for branch in ids]
        for xid, database in zip(xids, databases, strict=True):
            prepare(database.url, xid, account, amount)
        if commit:
            named = zip(xids, databases, strict=True)
            branches = tuple(Branch(xid, database.name) for xid, database in named)
            await engine.log.propose(Proposal(transaction, Decision(Verdict.COMMIT, branches)))
        return xids
    finally:
        await coordinator.close()


def prepare(url: str, xid: Xid, account: int, amount: int) -> None:
    """Prepare a branch that changed one account inside a savepoint, as applications do."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("BEGIN")
        with connection.transaction():
            connection.execute(MOVE, (amount, account))
        connection.execute(sql.SQL("PREPARE TRANSACTION {}").format(str(xid)))


def resolve_manually(url: str, command: str, xid: Xid) -> None:
    """Run COMMIT PREPARED or ROLLBACK PREPARED, as an operator would in psql."""
    with psycopg.connect(url, autocommit=True) as connection:
        statement = sql.SQL(command + " PREPARED {}")  # type: ignore[arg-type]
        connection.execute(statement.format(str(xid)))
