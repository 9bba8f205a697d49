"""In-memory decision log, for tests and experiments.

Each call is one atomic step of a `LogState`. Nothing survives the process.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping, Sequence

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.base import (
    Answer,
    Attempt,
    Incident,
    KeyState,
    LogIdentity,
    Mark,
    Page,
    Proposal,
    Reading,
    Resource,
    Word,
)
from syncpoint.coordinator.log.journal import Keep, SagaPage, SagaRun
from syncpoint.coordinator.log.register import Register
from syncpoint.coordinator.log.timing import Watch, timed
from syncpoint.coordinator.model import Claim, LogId, RunId, SagaStart, TransactionId, Verdict
from syncpoint.coordinator.participant import Finding, Level, LogCheck


def new_register() -> Register:
    """Return an empty log state with a new identity."""
    return Register(LogIdentity(LogId(secrets.token_hex(8)), time.time_ns() // 1_000_000))


class MemoryLog:
    """Implementation of `Log` and `Journal` over a `LogState`, which several logs may share."""

    watch: Watch | None = None
    full = ""

    def __init__(self, state: Register | None = None) -> None:
        self.state = state if state is not None else new_register()
        self._open = False

    def __repr__(self) -> str:
        return f"<MemoryLog {self.state.identity.id} {'open' if self._open else 'closed'}>"

    async def open(self) -> LogIdentity:
        self._open = True
        return self.state.identity

    async def close(self) -> None:
        self._open = False

    async def check(self, settings: Settings) -> LogCheck:
        """Report that the log is not durable."""
        message = (
            "it is in memory: nothing survives the process, and branches in doubt stay in doubt"
        )
        fix = "use a file, unless this is an experiment: sqlite:///syncpoint.db"
        return LogCheck(None, [Finding("place", Level.NOTE, message, fix)])

    @timed("decide")
    async def propose(self, proposal: Proposal) -> Answer:
        return self._ready().propose(proposal)

    @timed("decide")
    async def record_answer(self, transaction: TransactionId, answer: Verdict) -> Verdict | None:
        return self._ready().record_answer(transaction, answer)

    @timed("read")
    async def read(self, transaction: TransactionId) -> Reading:
        return self._ready().read(transaction)

    @timed("read")
    async def read_key(self, claim: Claim) -> KeyState:
        return self._ready().read_key(claim)

    @timed("decide")
    async def name_attempt(
        self, claim: Claim, attempt: Attempt, expected: TransactionId | None
    ) -> KeyState:
        return self._ready().name_attempt(claim, attempt, expected)

    @timed("read")
    async def scan(
        self, after: TransactionId | None, limit: int, *, unfinished_only: bool = True
    ) -> Page:
        return self._ready().scan(after, limit, unfinished_only=unfinished_only)

    @timed("keep")
    async def finish(self, marks: Sequence[Mark]) -> None:
        self._ready().finish(marks)

    @timed("keep")
    async def raise_horizon(self, to: TransactionId) -> TransactionId:
        return self._ready().raise_horizon(to)

    @timed("keep")
    async def forget(self, limit: int, *, claims_before_ms: int) -> int:
        return self._ready().forget(limit, claims_before_ms=claims_before_ms)

    @timed("keep")
    async def register(self, name: str, identity: str, now_ms: int) -> Resource:
        return self._ready().register(name, identity, now_ms)

    @timed("keep")
    async def swept(self, name: str, clear: TransactionId, swept_ms: int) -> None:
        self._ready().swept(name, clear, swept_ms)

    @timed("read")
    async def resources(self) -> Sequence[Resource]:
        return self._ready().resources()

    async def remember(self, name: str, past: str) -> None:
        self._ready().pasts[name] = past

    async def remembered(self) -> Mapping[str, str]:
        return dict(self._ready().pasts)

    @timed("decide")
    async def exchange(self, name: str, past: str, expected: str | None) -> str:
        return self._ready().exchange(name, past, expected)

    @timed("keep")
    async def report(self, incident: Incident) -> None:
        self._ready().report(incident)

    @timed("read")
    async def attempts(self, space: str, after: str, limit: int) -> Mapping[str, Attempt]:
        return self._ready().attempts(space, after, limit)

    @timed("read")
    async def incidents(self) -> Sequence[Incident]:
        return self._ready().incidents()

    async def acknowledge(self, gid: str) -> bool:
        return self._ready().acknowledge(gid)

    async def give_word(self, word: Word) -> Word:
        return self._ready().give_word(word)

    @timed("read")
    async def words(self) -> Sequence[Word]:
        return self._ready().words()

    async def start_saga(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> SagaRun:
        return self._ready().sagas.start(start, first, ended_ms=ended_ms)

    async def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        return self._ready().sagas.append(run, number, entry, ended_ms=ended_ms)

    async def entries(self, run: RunId, first: int, limit: int) -> Sequence[bytes]:
        return self._ready().sagas.entries(run, first, limit)

    async def grown(self, runs: Mapping[RunId, int]) -> Sequence[RunId]:
        return self._ready().sagas.grown(runs)

    async def find_saga(self, saga: str) -> SagaRun | None:
        return self._ready().sagas.find(saga)

    async def sagas(
        self, after: RunId | None, limit: int, *, unended_only: bool = True
    ) -> SagaPage:
        return self._ready().sagas.page(after, limit, unended_only=unended_only)

    async def oldest_run(self) -> RunId | None:
        return self._ready().sagas.oldest()

    async def forget_sagas(
        self, limit: int, *, ended_before_ms: int, keep: Keep | None = None
    ) -> int:
        return self._ready().forget_sagas(limit, ended_before_ms=ended_before_ms, keep=keep)

    async def forgotten_saga(self, saga: str) -> SagaRun | None:
        return self._ready().sagas.find_forgotten(saga)

    async def forget_ids(self, limit: int, *, ended_before_ms: int) -> int:
        return self._ready().sagas.forget_ids(limit, ended_before_ms=ended_before_ms)

    def _ready(self) -> Register:
        if not self._open:
            raise LogUnavailable("the decision log in memory is not open")
        return self.state
