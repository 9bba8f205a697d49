"""The xids of a PostgreSQL server, which reuses those that had not reached the disk at a crash."""

from __future__ import annotations

from typing import TYPE_CHECKING

from syncpoint.participants.postgres.sql.statements import PostgresServerInfo

if TYPE_CHECKING:
    from tests.models.simulation.resources import Slot


class Xids:
    """Assigns xids. `owners[xid]` is a branch, or None for another application's commit."""

    def __init__(self) -> None:
        self.owners: list[Slot | None] = []
        self.flushed = 0
        self.crashes = 0

    def assign(self, slot: Slot) -> None:
        slot.xid8, slot.crashes = len(self.owners), self.crashes
        self.owners.append(slot)

    def flush(self) -> None:
        """A commit or PREPARE flushes the WAL, which has every xid assigned so far."""
        self.flushed = len(self.owners)

    def crash(self, later_commits: int) -> None:
        """Recover, then let other applications commit the given number of transactions."""
        self.crashes += 1
        self.owners[self.flushed :] = [None] * later_commits
        self.flush()


def greeting(crashes: int) -> PostgresServerInfo:
    """Identify the server after some backend crashes, which leave its postmaster running."""
    return PostgresServerInfo(
        False, 1, 1, "on", 100, "simulated", 1, 1, incarnation=1, stats_reset_us=1 + crashes
    )
