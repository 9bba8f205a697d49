"""Describe a participant's open branches: their waits and the connections that they hold."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence

from syncpoint.coordinator.model import TransactionId

from .connection import capacity
from .connection.pool import PostgresPool
from .diagnostics.lock_waits import describe_wait
from .twophase.branch import PostgresBranch
from .twophase.completion import BranchCompleter


async def describe_waits(
    name: str,
    branches: Collection[PostgresBranch],
    transaction: TransactionId,
    completer: BranchCompleter,
    seconds: float,
) -> Sequence[str]:
    """Describe the wait of each statement that the transaction is running in participant `name`."""
    transactions_by_pid = {str(branch.process_id): branch.xid.transaction for branch in branches}
    waits = [
        describe_wait(
            name, text, branch.process_id or None, completer.execute, seconds, transactions_by_pid
        )
        for branch in branches
        if branch.xid.transaction == transaction and (text := branch.running_statement)
    ]
    return await asyncio.gather(*waits)


def count_connected(branches: Collection[PostgresBranch], pool: PostgresPool) -> int:
    """Count the branches that hold a connection of `pool` or of another driver."""
    return sum(
        branch.is_on_driver or (branch.owner is pool and branch.managed is not None)
        for branch in branches
    )


def explain_no_connection(
    name: str, branches: Collection[PostgresBranch], pool: PostgresPool, in_use: int
) -> str:
    """Explain why no connection became free; `in_use` counts those that occupy a pooler."""
    holders = _list_holders(branches)
    if pool.is_behind_pooler:
        return capacity.no_connection_message(name, in_use, holders)
    return (
        f"no connection to {name} came free before the deadline; all {pool.size} are held by "
        f"{holders}: make those transactions shorter, or raise pool_size"
    )


def _list_holders(branches: Collection[PostgresBranch]) -> str:
    ids = [branch.xid.transaction for branch in branches if branch.managed is not None]
    listed = ", ".join(ids[:3])
    return f"{listed} and {len(ids) - 3} more" if len(ids) > 3 else listed or "others"
