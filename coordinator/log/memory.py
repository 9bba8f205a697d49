"""In-memory decision log, for tests and experiments.

Each call is one atomic step of a `LogState`. Nothing survives the process.

`log.base` and `log.journal` document the methods that this log implements.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager

from ..config import Settings
from ..errors import LogUnavailable
from ..model import Claim, LogId, RunId, SagaStart, TransactionId, Verdict
from ..participant import Finding, Level, LogCheck
from ..runtime.scheduling import system_ms
from . import base
from .base import (
    CompletionRecord,
    FrozenLog,
    Incident,
    KeyAttempt,
    KeyState,
    LatencyObserver,
    LogFreeze,
    LogIdentity,
    OperatorDecision,
    Proposal,
    ProposalResult,
    ReadResult,
    RecordPage,
    RegisteredResource,
    timed,
)
from .journal import RunSearch, SagaPage, SagaRun, ScannedStart, TombstoneFactory
from .state import LogState

_freezes: dict[LogState, Future[None]] = {}
"""The frozen states, each with a future for the end of its freeze. Any thread can wait for it."""


def new_log_state() -> LogState:
    """Return an empty log state with a new identity."""
    return LogState(LogIdentity(LogId(secrets.token_hex(8)), system_ms()))


@timed
class MemoryLog:
    """Implementation of `Log` over a `LogState`, which several logs may share."""

    watch: LatencyObserver | None = None
    location = None
    home = None
    full = ""
    restart_reason = ""

    def __init__(self, state: LogState | None = None) -> None:
        self.state = state if state is not None else new_log_state()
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

    @asynccontextmanager
    async def freeze(self) -> AsyncIterator[LogFreeze]:
        """Hold back decisions and the horizon. Other writes matter only to a backup."""
        state = self._require_open()
        ended = Future[None]()
        is_contended = _freezes.setdefault(state, ended) is not ended
        version = state.version()

        async def validate() -> bool:
            is_unchanged = state.version() == version
            if _freezes.get(state) is ended:
                _freezes.pop(state, None)
            if not ended.done():
                ended.set_result(None)
            return is_unchanged

        try:
            freeze = FrozenLog(self, validate)
            freeze.is_contended = is_contended
            yield freeze
        finally:
            if not ended.done():
                await validate()

    async def _wait_while_frozen(self) -> LogState:
        if (ended := _freezes.get(self.state)) is not None:
            await asyncio.wait([asyncio.wrap_future(ended)], timeout=base.MAX_FREEZE_SECONDS)
            if _freezes.get(self.state) is ended:
                _freezes.pop(self.state, None)
        return self._require_open()

    async def propose(self, proposal: Proposal) -> ProposalResult:
        return (await self._wait_while_frozen()).propose(proposal)

    async def record_answer(self, transaction: TransactionId, answer: Verdict) -> Verdict | None:
        return (await self._wait_while_frozen()).record_answer(transaction, answer)

    async def read(self, transaction: TransactionId) -> ReadResult:
        return self._require_open().read(transaction)

    async def read_key(self, claim: Claim) -> KeyState:
        return self._require_open().read_key(claim)

    async def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        return self._require_open().name_attempt(claim, attempt, expected)

    async def scan(
        self, after: TransactionId | None, limit: int, *, unfinished_only: bool = True
    ) -> RecordPage:
        return self._require_open().scan(after, limit, unfinished_only=unfinished_only)

    async def finish(self, completions: Sequence[CompletionRecord]) -> None:
        self._require_open().finish(completions)

    async def raise_horizon(self, to: TransactionId) -> TransactionId:
        return (await self._wait_while_frozen()).raise_horizon(to)

    async def forget(self, limit: int) -> int:
        return self._require_open().forget(limit)

    async def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        return self._require_open().forget_keys(limit, since_ms=since_ms, before_ms=before_ms)

    async def register(self, name: str, identity: str, now_ms: int) -> RegisteredResource:
        return self._require_open().register(name, identity, now_ms)

    async def swept(self, name: str, clear: TransactionId, swept_ms: int) -> None:
        self._require_open().swept(name, clear, swept_ms)

    async def resources(self) -> Sequence[RegisteredResource]:
        return self._require_open().resources()

    async def set_metadata(self, name: str, value: str) -> None:
        self._require_open().metadata[name] = value

    async def read_metadata(self) -> Mapping[str, str]:
        return dict(self._require_open().metadata)

    async def exchange(self, name: str, value: str, expected: str | None) -> str:
        return self._require_open().exchange(name, value, expected)

    async def report(self, incident: Incident) -> None:
        self._require_open().report(incident)

    async def attempts(self, space: str, after: str, limit: int) -> Mapping[str, KeyAttempt]:
        return self._require_open().attempts(space, after, limit)

    async def find_key(self, transaction: TransactionId) -> str:
        return self._require_open().find_key(transaction)

    async def incidents(self) -> Sequence[Incident]:
        return self._require_open().incidents()

    async def acknowledge(self, gid: str) -> bool:
        return self._require_open().acknowledge(gid)

    async def record_operator_decision(self, decision: OperatorDecision) -> OperatorDecision:
        return self._require_open().record_operator_decision(decision)

    async def operator_decisions(self) -> Sequence[OperatorDecision]:
        return self._require_open().operator_decisions()

    async def start_saga(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> SagaRun:
        return self._require_open().sagas.start(start, first, ended_ms=ended_ms)

    async def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        return self._require_open().sagas.append(run, number, entry, ended_ms=ended_ms)

    async def entries(self, run: RunId, first: int, limit: int) -> Sequence[bytes]:
        return self._require_open().sagas.entries(run, first, limit)

    async def runs_with_entry(self, runs: Mapping[RunId, int]) -> Sequence[RunId]:
        return self._require_open().sagas.runs_with_entry(runs)

    async def find_saga(self, saga: str) -> SagaRun | None:
        return self._require_open().sagas.find(saga)

    async def sagas(
        self, after: RunId | None, limit: int, *, unended_only: bool = True
    ) -> SagaPage:
        return self._require_open().sagas.page(after, limit, unended_only=unended_only)

    async def search_sagas(self, search: RunSearch, limit: int) -> Sequence[SagaRun]:
        return self._require_open().sagas.search(search, limit)

    async def scan_starts(self, search: RunSearch) -> AsyncGenerator[list[ScannedStart]]:
        yield self._require_open().sagas.list_starts(search)

    async def set_due_time(self, run: RunId, entries: int, due_ms: int) -> bool:
        return self._require_open().sagas.set_due_time(run, entries, due_ms)

    async def claim_runs(self, runs: Sequence[SagaRun]) -> Sequence[SagaRun]:
        return [*filter(self._require_open().sagas.claim, runs)]

    async def runnable_sagas(
        self,
        now_ms: int,
        after: SagaRun | None,
        limit: int,
        *,
        definitions: Collection[str] | None = None,
    ) -> Sequence[SagaRun]:
        return self._require_open().sagas.runnable(now_ms, after, limit, definitions)

    async def count_waiting(self, now_ms: int) -> int:
        return self._require_open().sagas.count_waiting(now_ms)

    async def reconcile_due_times(self, after: RunId | None, limit: int) -> RunId | None:
        self._require_open()
        return None

    async def oldest_run(self, after: RunId | None = None) -> RunId | None:
        return self._require_open().sagas.oldest(after)

    async def forget_sagas(
        self,
        limit: int,
        *,
        ended_before_ms: int,
        since_ms: int = 0,
        keep: TombstoneFactory | None = None,
    ) -> int:
        return self._require_open().forget_sagas(
            limit, ended_before_ms=ended_before_ms, since_ms=since_ms, keep=keep
        )

    async def forgotten_saga(self, saga: str) -> SagaRun | None:
        return self._require_open().sagas.find_forgotten(saga)

    async def forget_ids(self, limit: int, *, ended_before_ms: int, since_ms: int = 0) -> int:
        return self._require_open().sagas.forget_ids(
            limit, ended_before_ms=ended_before_ms, since_ms=since_ms
        )

    def _require_open(self) -> LogState:
        if not self._open:
            raise LogUnavailable("the decision log in memory is not open")
        return self.state
