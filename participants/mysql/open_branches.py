"""The branches of an open participant: one for each transaction that has used it."""

from __future__ import annotations

import asyncio
from typing import Any

from syncpoint.adapter import (
    FINISHED,
    Branch,
    BranchId,
    BranchOutcome,
    ConfigurationError,
    Participant,
    Transaction,
    TransactionError,
)

from ..orm import is_from_package
from .branch import READ_ONLY_TOKEN, MySQLBranch
from .connection import BlockingMySQLConnection, MySQLConnection
from .database import MySQLDatabase
from .recovery import BranchRecovery

_DRIVERS = {False: ("aiomysql", "asyncmy"), True: ("pymysql", "MySQLdb")}
_DRIVER_FIX = "call commit() or rollback() first, or enlist it before its first statement"


class OpenBranches:
    """Begins a transaction's branch on first use, and keeps it until it has finished."""

    def __init__(self, participant: Participant, database: MySQLDatabase) -> None:
        self.database, self.recovery = database, BranchRecovery(database)
        self.by_id: dict[BranchId, MySQLBranch] = {}
        self.by_transaction: dict[Transaction, MySQLBranch] = {}
        self.participant, self._joining = participant, asyncio.Lock()

    async def join(self, transaction: Transaction) -> MySQLBranch:
        """Return the transaction's branch. A new one has no session yet."""
        await transaction.admit()
        async with self._joining:
            if transaction not in self.by_transaction:
                # Only a rollback after a prepare can report a heuristic outcome.
                one_phase = not (
                    self.database.non_transactional_tables or self.database.loses_one_phase_commits
                )
                xid = await transaction.enlist(self.participant, one_phase=one_phase)
                branch = MySQLBranch(transaction, xid, self.database, self.recovery)
                self.by_transaction[transaction] = self.by_id[xid.branch] = branch
            return self.by_transaction[transaction]

    async def connect(self, transaction: Transaction, *, wraps_orm: bool = False) -> Any:
        """Return the transaction's connection, which is a pooled one unless it has another.

        With `wraps_orm`, an ORM's connection is returned in a proxy, as a pooled one is.
        """
        branch = await self._begin(transaction)
        return branch.proxy if wraps_orm and branch.is_in_orm else branch.connection

    async def enlist(
        self, transaction: Transaction, connection: Any, fix: str = _DRIVER_FIX
    ) -> MySQLBranch:
        """Begin the branch on a driver's connection. `fix` is for one that is in a transaction."""
        known, drivers = self.by_transaction.get(transaction), _DRIVERS[transaction.blocking]
        is_driver = hasattr(connection, "cursor") and is_from_package(connection, *drivers)
        if not is_driver and (known is None or known.connection is not connection):
            raise ConfigurationError(
                f"{self.database.name} cannot enlist a {type(connection).__module__}."
                f"{type(connection).__name__} here: give a connection of {' or '.join(drivers)}"
            )
        transaction.has_external_connection = True
        branch = await self._begin(transaction, connection, fix)
        if branch.connection is not connection:
            raise TransactionError(
                f"the transaction already has another connection to {branch.name}: call enlist() "
                "first, and for one connection only"
            )
        return branch

    async def _begin(self, transaction: Transaction, own: Any = None, fix: str = "") -> MySQLBranch:
        branch = await self.join(transaction)
        async with branch.lock:
            if branch.connection is None and not transaction.is_over:
                await branch.begin(own, fix)
                proxy = BlockingMySQLConnection if transaction.blocking else MySQLConnection
                branch.proxy = proxy(branch)
                branch.connection = branch.proxy if own is None else own
            branch.ensure_active()
        return branch

    async def finish(self, branch: Branch, *, commit: bool) -> BranchOutcome:
        """Commit or roll back a branch: on its own session if it began here, or by recovery."""
        if (own := self.by_id.get(branch.xid.branch)) is not None:
            async with own.lock:
                outcome = await (own.commit() if commit else own.roll_back())
            self.forget(own)
            return outcome
        if branch.token == READ_ONLY_TOKEN:
            return FINISHED
        return await (self.recovery.commit if commit else self.recovery.roll_back)(branch.xid)

    def forget(self, branch: MySQLBranch) -> None:
        """Remove a branch, and close its session if it still has one."""
        self.by_id.pop(branch.xid.branch, None)
        self.by_transaction.pop(branch.transaction, None)
        branch.release(close=True)
