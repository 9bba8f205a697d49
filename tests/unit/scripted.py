"""Test doubles: a scripted participant, and a log whose responses can be delayed or lost."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from typing import Any

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.engine.engine import TransactionEngine, generate_member_id
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.base import Log, Proposal, ProposalResult
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.members.memory import MemoryMembership
from syncpoint.coordinator.model import (
    FINISHED,
    Branch,
    BranchOutcome,
    MemberId,
    Verdict,
    Vote,
    VoteKind,
    Xid,
)
from syncpoint.coordinator.participant import ParticipantBinding
from syncpoint.coordinator.transaction.decorator import TransactionalOptions, decorate
from syncpoint.coordinator.transaction.scope import TransactionOptions, TransactionScope

PREPARED = Vote(VoteKind.PREPARED)
FAST_SETTINGS = Settings(
    timeout=5,
    max_timeout=20,
    retention=60,
    sweep_interval=0.01,
    heartbeat_interval=0.02,
    initial_backoff=0.001,
    max_backoff=0.01,
    drain_timeout=2,
)


class ScriptedParticipant:
    """Participant with scripted votes and outcomes. `calls` lists its requests in order."""

    def __init__(self, name: str, vote: Vote = PREPARED) -> None:
        self.name = name
        self.vote = vote
        self.calls: list[str] = []
        self.prepared: dict[str, Branch] = {}
        self.failures: dict[str, int] = {}
        self.endings: dict[str, BranchOutcome] = {}
        self._holds: dict[str, asyncio.Event] = {}
        self.opened = False

    def hold(self, method: str) -> asyncio.Event:
        """Block the given method until the returned event is set."""
        self._holds[method] = asyncio.Event()
        return self._holds[method]

    async def open(self, binding: ParticipantBinding) -> str:
        self.opened = True
        return f"scripted:{self.name}"

    async def close(self) -> None:
        self.opened = False

    async def _did(self, method: str) -> None:
        """Record the call, wait while the method is held, and raise if a failure is scripted."""
        self.calls.append(method)
        if method in self._holds:
            await self._holds[method].wait()
        if self.failures.get(method, 0) > 0:
            self.failures[method] -= 1
            raise ConnectionError(f"{self.name} does not answer {method}")

    async def prepare(self, xid: Xid) -> Vote:
        await self._did("prepare")
        if self.vote.kind is VoteKind.PREPARED:
            self.prepared[str(xid)] = Branch(xid, self.name, self.vote.token)
        return self.vote

    async def commit(self, branch: Branch) -> BranchOutcome:
        await self._did("commit")
        self.prepared.pop(str(branch.xid), None)
        return self.endings.get("commit", FINISHED)

    async def rollback(self, branch: Branch) -> BranchOutcome:
        await self._did("rollback")
        self.prepared.pop(str(branch.xid), None)
        return self.endings.get("rollback", FINISHED)

    async def recover(self) -> Collection[Branch]:
        await self._did("recover")
        return list(self.prepared.values())


class OnePhaseParticipant(ScriptedParticipant):
    async def commit_one_phase(self, branch: Branch) -> tuple[Verdict, str, bool]:
        await self._did("commit_one_phase")
        return Verdict.COMMIT, "", False


class SlowLog(MemoryLog):
    """In-memory log that can lose responses, delay them or stop responding."""

    def __init__(self) -> None:
        super().__init__()
        self.responses_to_lose = 0
        self.unblocked: asyncio.Event | None = None
        self.proposals: list[Proposal] = []

    async def propose(self, proposal: Proposal) -> ProposalResult:
        self.proposals.append(proposal)
        if self.unblocked is not None:
            await self.unblocked.wait()
        result = await super().propose(proposal)
        if self.responses_to_lose > 0:
            self.responses_to_lose -= 1
            raise LogUnavailable("the answer was lost")
        return result


class EngineHarness:
    """A bare engine without a `Coordinator`, with helpers that create transaction scopes."""

    def __init__(
        self, engine: TransactionEngine, log: Log, table: dict[MemberId, Heartbeat]
    ) -> None:
        self.engine = engine
        self.log = log
        self._table = table

    def send_heartbeat_for(self, member: MemberId, heartbeat: Heartbeat) -> None:
        """Send a heartbeat for another member of the cluster."""
        self._table[member] = heartbeat

    def other_member_dies(self, member: MemberId) -> None:
        del self._table[member]

    def scope(self, timeout: float = 5.0) -> TransactionScope:
        return TransactionScope(lambda: self.engine, TransactionOptions(timeout=timeout))

    def transactional[F: Callable[..., Any]](self, function: F, **how: Any) -> F:
        """Decorate a function to run in a transaction of this engine."""
        runner: Any = self  # a coroutine function needs no runner
        return decorate(
            function, TransactionalOptions(timeout=5.0, **how), lambda: self.engine, runner
        )


@asynccontextmanager
async def open_engine(
    *participants: ScriptedParticipant,
    log: MemoryLog | None = None,
    settings: Settings = FAST_SETTINGS,
) -> AsyncIterator[EngineHarness]:
    log = log or MemoryLog()
    identity = await log.open()
    named = {participant.name: participant for participant in participants}
    table: dict[MemberId, Heartbeat] = {}
    engine = TransactionEngine(
        log, identity, MemoryMembership(table), generate_member_id(), named, settings
    )
    for name in named:
        await log.register(name, f"scripted:{name}", 0)
    await engine.start()
    try:
        yield EngineHarness(engine, log, table)
    finally:
        await engine.stop()
        await log.close()
