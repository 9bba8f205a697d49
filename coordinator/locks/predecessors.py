"""Find the commits that were made under a lock, and whose rows may still be invisible.

A decision's description names its locks, so only their own commits delay them. A transaction in a
saga's step lists the run in place of the locks that it holds. The commits of 0.9.0 list nothing,
and are recognized by their process or their saga's id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from ..description import checksum_lock, decode_description, decode_locks
from ..engine.engine import TransactionEngine
from ..engine.names import NameKind
from ..engine.visibility import LAST_ID_MS, POLL_SECONDS, RECENT_POLL_SECONDS, scan_unfinished
from ..log.base import DecisionRecord
from ..log.journal import get_run
from ..model import HeldLock, MemberId, RunId, TransactionId, id_time_ms
from ..runtime.retry import Backoff


@runtime_checkable
class FencingResource(Protocol):
    """A participant that checks tokens, so that its commits under a lock may have no record."""

    async def _end_former_holders(self, freed: HeldLock, deadline: float) -> bool:
        """End the transactions whose token is at most that of `freed`.

        Returns False if one still runs at `deadline`, a time on the event loop's clock.
        """


async def end_unrecorded(engine: TransactionEngine, freed: HeldLock, deadline: float) -> str | None:
    """End the one-phase commits under a lock. Return a participant where one outlasts the wait."""
    for name, participant in engine.participants.items():
        if not isinstance(participant, FencingResource):
            continue
        if not await participant._end_former_holders(freed, deadline):
            return name
    return None


async def list_process_commits(
    engine: TransactionEngine, name: str, member: MemberId
) -> list[DecisionRecord]:
    """Return the unfinished commits under lock `name`, whose last holder was a process."""
    commits = []
    for record in await scan_unfinished(engine.log, 0, LAST_ID_MS):
        locks = decode_locks(record.description)
        if locks is None:
            if await _may_be_begun_by(engine, record, member):
                commits.append(record)
        elif checksum_lock(name) in locks:
            commits.append(record)
    return commits


async def _may_be_begun_by(
    engine: TransactionEngine, record: DecisionRecord, member: MemberId
) -> bool:
    """Return False if a branch shows that another member began the transaction."""
    xids = [branch.xid for branch in record.decision.named]
    if any(xid.member == member for xid in xids):
        return True
    await engine.names.load(xids)
    entry = engine.names.find_entry(xids)
    return entry is None or entry.kind == NameKind.CALLED


async def list_saga_commits(
    engine: TransactionEngine, name: str, run: RunId
) -> list[DecisionRecord]:
    """Return the unfinished commits under lock `name`, whose last holder was a saga run."""
    # The margin is for the clocks of the saga's workers.
    first_ms = id_time_ms(TransactionId(run)) - int(engine.settings.max_timeout * 1000)
    checksums = {checksum_lock(name), checksum_lock(run)}
    commits = []
    steps: dict[str, list[DecisionRecord]] = {}
    for record in await scan_unfinished(engine.log, first_ms, LAST_ID_MS):
        locks = decode_locks(record.description)
        if locks is None:
            if saga := decode_description(record.description).saga:
                steps.setdefault(saga, []).append(record)
        elif checksums.intersection(locks):
            commits.append(record)
    if steps and (holder := await get_run(engine.log, run)) is not None:
        commits += steps.get(holder.start.saga, [])
    return commits


async def find_invisible(
    engine: TransactionEngine, commits: Sequence[DecisionRecord], deadline: float
) -> TransactionId | None:
    """Wait for the rows of commits. Return one whose rows may still be invisible at `deadline`."""
    clock = engine.loop.time
    for commit in commits:
        # A last resource may itself be a database, and `visibility` waits only for prepared ones.
        record: DecisionRecord | None = commit
        backoff = Backoff(RECENT_POLL_SECONDS, POLL_SECONDS)
        while record is not None and record.unresolved:
            if clock() >= deadline:
                return commit.transaction
            await asyncio.sleep(min(backoff.advance(), deadline - clock()))
            record = (await engine.log.read(commit.transaction)).record
    records = {commit.transaction: commit for commit in commits}
    invisible = await engine.visibility.wait(records, deadline - clock(), records=records)
    return min(invisible, default=None)
