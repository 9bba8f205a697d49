"""Follow the branches that this process has prepared for callers, until they have finished.

The request with a caller's decision may go to another worker of the service. It may also wait for a
thread of a WSGI server, while all threads wait for the branch's rows. So if it does not come soon:

1. The participant is listed, which makes it release the branches that have finished elsewhere.
2. A branch that remains is finished here, once the log has its decision.

No decision is proposed here. The caller still sends its request, and records the completion. A
Kafka branch is only listed, because the caller must first commit the other branches.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING

import msgspec

from ..events import ReportHeuristic
from ..model import Branch, BranchId, BranchOutcomeKind, Verdict
from ..runtime.scheduling import bind_clock
from .driver import TransactionDriver
from .recovery.rules import get_branch_verdict

if TYPE_CHECKING:
    from .engine import TransactionEngine

FOLLOW_AFTER_SECONDS = 0.05
MIN_POLL_SECONDS = 0.025
MAX_POLL_SECONDS = 1.0
DELIVERY_GRACE_SECONDS = 0.02
"""How long a logged decision is left to the caller's request, which is normally on its way.

A request that finds its branch finished costs more queries, and PostgreSQL logs an error for it.
"""


class _FollowedBranch(msgspec.Struct):
    """A prepared branch, with the abandoned driver of its call. Times are those of the loop."""

    branch: Branch
    driver: TransactionDriver
    prepared_at: float
    poll_at: float
    verdict: Verdict | None = None


class CalleeBranches:
    """The branches that await a caller's decision. Each participant that has any gets a task."""

    def __init__(self, engine: TransactionEngine) -> None:
        self._engine = engine
        self._now = bind_clock(engine.loop)
        self._followed: dict[str, dict[BranchId, _FollowedBranch]] = {}

    def follow(self, branch: Branch, driver: TransactionDriver) -> None:
        """Follow a branch that `driver` has prepared in a participant of this process."""
        name = branch.participant
        if name not in self._followed:
            self._followed[name] = {}
            poll = self._poll_listing if driver.commits_last(branch) else self._poll
            # The task outlives the request, so it must not inherit its transaction.
            Context().run(self._engine.run_until_closed, poll(name))
        now = self._now()
        entry = _FollowedBranch(branch, driver, now, now + FOLLOW_AFTER_SECONDS)
        self._followed[name][branch.id] = entry

    def forget(self, branch: Branch) -> None:
        """Stop following a branch, if it is followed."""
        self._followed.get(branch.participant, {}).pop(branch.id, None)

    async def _poll(self, name: str) -> None:
        followed = self._followed[name]
        listing: asyncio.Task[None] | None = None
        async with asyncio.TaskGroup() as requests:
            while followed:
                await asyncio.sleep(MIN_POLL_SECONDS)
                now = self._now()
                due = [entry for entry in followed.values() if entry.poll_at <= now]
                if due and (listing is None or listing.done()):
                    listing = requests.create_task(self._forget_finished(name))
                    # On MariaDB, its connections may all be waiting for other workers' sessions.
                    await asyncio.wait({listing}, timeout=MIN_POLL_SECONDS)
                for entry in due:
                    if entry.branch.id in followed:
                        entry.poll_at = math.inf
                        requests.create_task(self._poll_branch(entry))
            del self._followed[name]

    async def _poll_listing(self, name: str) -> None:
        """List Kafka, which releases the id of a branch that two listings in a row have omitted."""
        earlier: set[Branch] = set()
        while self._followed[name]:
            await asyncio.sleep(MAX_POLL_SECONDS)
            finished = await self._list_finished(name)
            for branch in finished & earlier:
                self.forget(branch)
            earlier = finished
        del self._followed[name]

    async def _forget_finished(self, name: str) -> None:
        for branch in await self._list_finished(name):
            self.forget(branch)

    async def _list_finished(self, name: str) -> set[Branch]:
        # Chosen before the listing, which can miss a branch that prepares while it runs.
        branches = [entry.branch for entry in self._followed.get(name, {}).values()]
        if not branches:
            return set()
        try:
            async with asyncio.timeout(self._engine.settings.scan_timeout):
                prepared = {each.id for each in await self._engine.participants[name].recover()}
        except Exception:  # the next poll retries, and recovery reports the outage
            return set()
        return {branch for branch in branches if branch.id not in prepared}

    async def _poll_branch(self, entry: _FollowedBranch) -> None:
        with suppress(Exception):  # as for a listing
            if entry.verdict is None:
                reading = await self._engine.log.read(entry.branch.xid.transaction)
                entry.verdict = get_branch_verdict(reading.record, entry.branch)
                if entry.verdict is not None:
                    entry.poll_at = self._now() + DELIVERY_GRACE_SECONDS
                    return
            else:
                await self._finish(entry.branch, entry.driver, entry.verdict)
        now = self._now()
        entry.poll_at = now + min((now - entry.prepared_at) / 2, MAX_POLL_SECONDS)

    async def _finish(self, branch: Branch, driver: TransactionDriver, verdict: Verdict) -> None:
        if branch.id not in self._followed.get(branch.participant, ()):
            return
        participant = self._engine.participants[branch.participant]
        finish = participant.commit if verdict is Verdict.COMMIT else participant.rollback
        outcome = await finish(branch)
        self.forget(branch)
        # The caller's request finds a failed commit again, but not an incomplete rollback.
        if verdict is Verdict.ABORT and outcome.kind is not BranchOutcomeKind.FINISHED:
            await driver.report_heuristic(ReportHeuristic(branch, outcome))
