"""Logs whose journals have one mistake each, which the suite has to find.

Each is a `JournalState`, a whole `LogState` or a `MemoryLog`, with the check that has to find it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import msgspec

from syncpoint.coordinator.log.base import Proposal, ProposalResult
from syncpoint.coordinator.log.journal import STEP_CLAIM_SPACE, SagaPage, SagaRun, TombstoneFactory
from syncpoint.coordinator.log.journal_state import JournalState
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.model import RunId, SagaStart, TransactionId, Verdict


class LastStartWins(JournalState):
    def start(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> SagaRun:
        if start.saga in self._ids:
            self._drop(self._ids[start.saga])
        return super().start(start, first, ended_ms=ended_ms)


class TellsItsOwnStart(JournalState):
    def start(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> SagaRun:
        found = super().start(start, first, ended_ms=ended_ms)
        return msgspec.structs.replace(found, start=start)


class WritesFirstEntriesAlways(JournalState):
    """Also that of a start which found another one."""

    def start(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> SagaRun:
        found = super().start(start, ended_ms=ended_ms)
        if first is not None:
            self._runs[found.start.run].entries.append(first)
        return msgspec.structs.replace(found, entries=1)


class LastEntryWins(JournalState):
    def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        found = self._runs.get(run)
        if found is not None and number < len(found.entries):
            found.entries[number] = entry
        return super().append(run, number, entry, ended_ms=ended_ms)


class TellsItsOwnEntry(JournalState):
    def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        stands = super().append(run, number, entry, ended_ms=ended_ms)
        return None if stands is None else entry


class ALateEndCounts(JournalState):
    def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        stands = super().append(run, number, entry, ended_ms=ended_ms)
        found = self._runs.get(run)
        if found is not None and ended_ms is not None:
            found.ended_ms = ended_ms
        return stands


class AppendsWhereverItIsTold(JournalState):
    def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        found = self._runs.get(run)
        number = number if found is None else min(number, len(found.entries))
        return super().append(run, number, entry, ended_ms=ended_ms)


class GoesOnAfterTheEnd(JournalState):
    def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        found = self._runs.get(run)
        if found is not None and number == len(found.entries):
            found.ended_ms = None
        return super().append(run, number, entry, ended_ms=ended_ms)


class JournalsOfIds(JournalState):
    """A journal belongs to its saga's id, so that a sleeper writes into the next run's."""

    _known: dict[RunId, str] | None = None

    def start(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> SagaRun:
        self._known = (self._known or {}) | {start.run: start.saga}
        return super().start(start, first, ended_ms=ended_ms)

    def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        current = self._ids.get((self._known or {}).get(run, ""), run)
        return super().append(current, number, entry, ended_ms=ended_ms)


class ForgetsTheStartOnly(JournalState):
    """What stands in a journal can still be read when its run is gone."""

    _left: dict[RunId, list[bytes]] | None = None

    def forget(
        self, limit: int, *, ended_before_ms: int, keep: TombstoneFactory | None = None
    ) -> list[RunId]:
        self._left = {run: each.entries for run, each in self._runs.items()}
        return super().forget(limit, ended_before_ms=ended_before_ms, keep=keep)

    def entries(self, run: RunId, first: int, limit: int) -> Sequence[bytes]:
        left = () if self._left is None or run in self._runs else self._left.get(run, ())
        return tuple(left[first : first + limit]) or super().entries(run, first, limit)


class ForgetsWhatGoesOn(JournalState):
    def forget(
        self, limit: int, *, ended_before_ms: int, keep: TombstoneFactory | None = None
    ) -> list[RunId]:
        gone = sorted(self._runs)[:limit]
        for run in gone:
            self._drop(run)
        return gone


class ForgetsTheFirstStarted(JournalState):
    def forget(
        self, limit: int, *, ended_before_ms: int, keep: TombstoneFactory | None = None
    ) -> list[RunId]:
        gone = [
            run
            for run, each in sorted(self._runs.items())
            if each.ended_ms is not None and each.ended_ms < ended_before_ms
        ][:limit]
        for run in gone:
            self._drop(run)
        return gone


class CommitsTakeKeptIds(JournalState):
    def holder(self, start: SagaStart) -> RunId | None:
        standing = self._get_by_saga_id(start.saga) or self._runs.get(start.run)
        return None if standing is None else standing.start.run


class ShowsTheEnded(JournalState):
    def page(self, after: RunId | None, limit: int, *, unended_only: bool = True) -> SagaPage:
        return super().page(after, limit, unended_only=False)


class OverlooksWhatAwaits(JournalState):
    def oldest(self) -> RunId | None:
        return min((run for run, each in self._runs.items() if each.awaits is None), default=None)


class BeginsBeforeTheAnswer(JournalState):
    def begin(self, starts: Sequence[SagaStart], awaits: TransactionId | None) -> None:
        super().begin(starts, None)


class NeverBegins(JournalState):
    def resolve(self, transaction: TransactionId, *, commits: bool) -> None:
        super().resolve(transaction, commits=False)


class KeepsTheIdsOfAborts(JournalState):
    def resolve(self, transaction: TransactionId, *, commits: bool) -> None:
        if commits:
            super().resolve(transaction, commits=commits)


class TakesNoNoticeOfIds(JournalState):
    def holder(self, start: SagaStart) -> RunId | None:
        return None


class TakesNoNoticeOfRuns(JournalState):
    def holder(self, start: SagaStart) -> RunId | None:
        return self._ids.get(start.saga)


class StartsWithAborts(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        if proposal.decision.verdict is Verdict.ABORT:
            self.sagas.begin(proposal.sagas, None)
        return super().propose(proposal)


class StartsWhatIsRefused(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        answer = super().propose(proposal)
        if proposal.decision.verdict is Verdict.COMMIT:
            self.sagas.begin(proposal.sagas, None)
        return answer


class OwnSagasRefuseIt(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        standing = self._records.pop(proposal.transaction, None)
        answer = super().propose(proposal)
        if standing is not None:
            self._records[proposal.transaction] = standing
        return answer


class ClaimsOfStepsGoWithKeys(LogState):
    def forget(self, limit: int, *, claims_before_ms: int) -> int:
        gone = super().forget(limit, claims_before_ms=claims_before_ms)
        kept = {
            claim: held for claim, held in self._claims.items() if claim.space != STEP_CLAIM_SPACE
        }
        self._claims = kept
        return gone


class ClaimsOfStepsStay(LogState):
    def forget_sagas(
        self, limit: int, *, ended_before_ms: int, keep: TombstoneFactory | None = None
    ) -> int:
        return len(self.sagas.forget(limit, ended_before_ms=ended_before_ms, keep=keep))


class ClaimsOfAllStepsGo(LogState):
    def forget_sagas(
        self, limit: int, *, ended_before_ms: int, keep: TombstoneFactory | None = None
    ) -> int:
        kept = {
            claim: held for claim, held in self._claims.items() if claim.space != STEP_CLAIM_SPACE
        }
        self._claims = kept
        return super().forget_sagas(limit, ended_before_ms=ended_before_ms, keep=keep)


class EntryComparedOutsideTheWrite(MemoryLog):
    """It looks what stands, lets others run, and writes."""

    async def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        stands = self.state.sagas.entries(run, number, 1)
        await asyncio.sleep(0)
        if stands or run not in self.state.sagas._runs:
            return stands[0] if stands else None
        self.state.sagas._runs[run].entries[number:] = [entry]
        return entry


class RunComparedOutsideTheWrite(MemoryLog):
    """It looks for the run, lets others run, and writes all the same."""

    async def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        found = self.state.sagas._runs.get(run)
        await asyncio.sleep(0)
        if found is not None:
            self.state.sagas._runs.setdefault(run, found)
        return self.state.sagas.append(run, number, entry, ended_ms=ended_ms)


class StartComparedOutsideTheWrite(MemoryLog):
    async def start_saga(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> SagaRun:
        stands = self.state.sagas.find(start.saga)
        await asyncio.sleep(0)
        if stands is None:
            self.state.sagas._add(start)
        return stands or SagaRun(start)


class HorizonForJournals(MemoryLog):
    async def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        if run < self.state.horizon:
            return None
        return await super().append(run, number, entry, ended_ms=ended_ms)


SAGA_REGISTERS: dict[type[JournalState], str] = {
    LastStartWins: "a_saga_starts_once_under_its_id",
    TellsItsOwnStart: "racing_starts_agree",
    WritesFirstEntriesAlways: "a_first_entry_stands_with_its_start_or_not_at_all",
    LastEntryWins: "an_entry_is_written_once",
    TellsItsOwnEntry: "racing_appends_agree",
    ALateEndCounts: "an_entry_is_written_once",
    AppendsWhereverItIsTold: "a_journal_has_no_gaps_and_ends_once",
    GoesOnAfterTheEnd: "a_journal_has_no_gaps_and_ends_once",
    JournalsOfIds: "a_forgotten_run_takes_no_entry",
    ForgetsTheStartOnly: "a_forgotten_run_takes_no_entry",
    ForgetsWhatGoesOn: "sagas_are_forgotten_whole_and_alone",
    ForgetsTheFirstStarted: "sagas_are_forgotten_whole_and_alone",
    CommitsTakeKeptIds: "a_kept_id_starts_nothing",
    ShowsTheEnded: "a_scan_of_sagas_goes_by_pages",
    OverlooksWhatAwaits: "the_oldest_run_counts_until_it_is_forgotten",
    BeginsBeforeTheAnswer: "a_delegated_commit_starts_sagas_once_it_is_answered",
    NeverBegins: "a_delegated_commit_starts_sagas_once_it_is_answered",
    KeepsTheIdsOfAborts: "a_delegated_commit_starts_sagas_once_it_is_answered",
    TakesNoNoticeOfIds: "one_of_the_commits_racing_for_a_saga_id_wins",
    TakesNoNoticeOfRuns: "a_taken_saga_id_refuses_a_commit",
}
REGISTERS: dict[type[LogState], str] = {
    StartsWithAborts: "what_does_not_commit_starts_nothing",
    StartsWhatIsRefused: "a_taken_saga_id_refuses_a_commit",
    OwnSagasRefuseIt: "a_commit_starts_its_sagas",
    ClaimsOfStepsGoWithKeys: "claims_of_steps_outlive_those_of_keys",
    ClaimsOfStepsStay: "sagas_are_forgotten_whole_and_alone",
    ClaimsOfAllStepsGo: "sagas_are_forgotten_whole_and_alone",
}
LOGS: dict[type[MemoryLog], str] = {
    EntryComparedOutsideTheWrite: "racing_appends_agree",
    RunComparedOutsideTheWrite: "the_run_is_compared_in_the_write",
    StartComparedOutsideTheWrite: "racing_starts_agree",
    HorizonForJournals: "appends_are_not_subject_to_the_horizon",
}
