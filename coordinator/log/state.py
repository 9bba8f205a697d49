"""Pure reference model of the decision log and its saga journals, which defines every operation.

`MemoryLog`, the simulator and the exhaustive search use it, and the conformance suite compares
every other implementation with it. Each method is one atomic step.

A commit stores its decision together with its *claims* (write-once names, such as idempotency keys)
and its *attachment* (a small value, such as a result). New decisions are rejected for ids below the
*horizon*, so that finished records there can be purged.

A record is *unresolved* while it awaits its last resource's verdict. It is *finished* if it is an
abort, or a commit whose branches all have their completion recorded.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

import msgspec

from ..errors import ConfigurationError, ProtocolError
from ..model import Claim, RunId, SagaStart, TransactionId, Verdict, Xid, id_floor
from .base import (
    KEY_SPACE,
    PERMANENT_TIMEOUT_MS,
    BelowHorizon,
    ClaimHeld,
    CompletionRecord,
    DecisionRecord,
    Incident,
    KeyAttempt,
    KeyState,
    LockNotHeld,
    LogIdentity,
    OperatorDecision,
    Proposal,
    ProposalResult,
    ProposalUnstorable,
    ReadResult,
    Recorded,
    RecordPage,
    RegisteredResource,
)
from .journal import (
    STEP_CLAIM_SPACE,
    RunSearch,
    SagaPage,
    SagaRun,
    SagaUndecided,
    ScannedStart,
    TombstoneFactory,
    check_entry,
    check_start,
    clamp_due,
    id_to_number,
)
from .rows import record_from_proposal


class LogState:
    """The state of a log: records, keys, the horizon, incidents and operator decisions."""

    def __init__(self, identity: LogIdentity) -> None:
        self.identity = identity
        self.horizon = id_floor(identity.created_ms)
        self._records: dict[TransactionId, DecisionRecord] = {}
        self._claims: dict[Claim, HeldClaim] = {}
        self._attempts: dict[Claim, KeyAttempt] = {}
        self._resources: dict[str, RegisteredResource] = {}
        self._incidents: dict[str, Incident] = {}
        self._operator_decisions: dict[str, OperatorDecision] = {}
        self.metadata: dict[str, str] = {}
        self.sagas = JournalState()

    def propose(self, proposal: Proposal) -> ProposalResult:
        """Record the first decision of a transaction. Later proposals get that record."""
        existing = self._records.get(proposal.transaction)
        if existing is not None:
            return Recorded(existing, created=False)
        if proposal.transaction < self.horizon:
            return BelowHorizon(self.horizon)
        commits = proposal.decision.verdict is not Verdict.ABORT
        claims = proposal.claims if commits else ()
        for claim in claims:
            held = self._claims.get(claim)
            if held is not None:
                return ClaimHeld(claim, held.holder)
        starts = proposal.sagas if commits else ()
        for start in starts:
            try:
                check_start(start)
            except ProtocolError as error:
                raise ProposalUnstorable(error) from error
            run = self.sagas.holder(start)
            if run is not None:
                return ClaimHeld(start.claim, TransactionId(run))
        for lock in proposal.locks if commits else ():
            current_attempt = self._attempts.get(lock.claim)
            if current_attempt is None or current_attempt.transaction != lock.ticket:
                return LockNotHeld(lock.claim)
        for claim in claims:
            self._claims[claim] = HeldClaim(proposal.transaction, proposal.attachment)
        delegated = proposal.decision.verdict is Verdict.DELEGATED
        self.sagas.begin(starts, awaits=proposal.transaction if delegated else None)
        record = record_from_proposal(proposal)
        self._records[proposal.transaction] = record
        return Recorded(record, created=True)

    def record_answer(self, transaction: TransactionId, answer: Verdict) -> Verdict | None:
        record = self._records.get(transaction)
        if record is None:
            return None
        if record.decision.verdict is not Verdict.DELEGATED or answer is Verdict.DELEGATED:
            raise ProtocolError(
                f"{answer} is not a valid outcome for the record of transaction {transaction}"
            )
        if record.answer is not None:
            return record.answer
        ended = record.ended if answer is Verdict.COMMIT else frozenset()
        self._records[transaction] = msgspec.structs.replace(record, answer=answer, ended=ended)
        self.sagas.resolve(transaction, commits=answer is Verdict.COMMIT)
        if answer is Verdict.ABORT:
            self._claims = {
                claim: held for claim, held in self._claims.items() if held.holder != transaction
            }
        return answer

    def read(self, transaction: TransactionId) -> ReadResult:
        return ReadResult(self._records.get(transaction), self.horizon)

    def version(self) -> tuple[TransactionId, int, int]:
        """Return a value that changes irreversibly with each new record, answer or horizon."""
        records = list(self._records.values())
        recent = sum(record.transaction >= self.horizon for record in records)
        return self.horizon, recent, sum(record.unresolved for record in records)

    def read_key(self, claim: Claim) -> KeyState:
        attempt = self._attempts.get(claim)
        held = self._claims.get(claim)
        if held is None:
            return KeyState(attempt=attempt)
        record = self._records.get(held.holder)  # an unresolved record is never purged
        if record is not None and record.unresolved:
            return KeyState(held.holder, attempt=attempt)
        return KeyState(held.holder, True, held.attachment, attempt)

    def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        current = self._attempts.get(claim)
        current_id = None if current is None else current.transaction
        if claim not in self._claims and current_id == expected:
            self._attempts[claim] = attempt
        return self.read_key(claim)

    def attempts(self, space: str, after: str, limit: int) -> dict[str, KeyAttempt]:
        keys = sorted(c.key for c in self._attempts if c.space == space and c.key > after)
        return {key: self._attempts[Claim(space, key)] for key in keys[:limit]}

    def find_key(self, transaction: TransactionId) -> str:
        claims = (c for c, attempt in self._attempts.items() if attempt.transaction == transaction)
        return min((claim.key for claim in claims if claim.space == KEY_SPACE), default="")

    def scan(
        self, after: TransactionId | None, limit: int, *, unfinished_only: bool = True
    ) -> RecordPage:
        ids = sorted(
            transaction
            for transaction, record in self._records.items()
            if (after is None or transaction > after) and not (unfinished_only and record.finished)
        )
        records = tuple(self._records[transaction] for transaction in ids[:limit])
        return RecordPage(records, ids[limit - 1] if len(ids) > limit else None)

    def finish(self, completions: Sequence[CompletionRecord]) -> None:
        for completion in completions:
            record = self._records.get(completion.transaction)
            if record is None or record.answer is Verdict.ABORT:
                continue
            listed = {branch.id for branch in record.decision.branches}
            if completion.branch in listed - record.ended:
                ended = record.ended | {completion.branch}
                self._records[completion.transaction] = msgspec.structs.replace(record, ended=ended)

    def raise_horizon(self, to: TransactionId) -> TransactionId:
        self.horizon = max(self.horizon, to)
        return self.horizon

    def forget(self, limit: int) -> int:
        purged = [t for t, record in self._records.items() if t < self.horizon and record.finished]
        purged = sorted(purged)[:limit]
        for transaction in purged:
            del self._records[transaction]
        return len(purged)

    def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        since = id_floor(since_ms)
        before = min(self.horizon, id_floor(before_ms))
        taken = {
            claim: held.holder
            for claim, held in self._claims.items()
            if held.holder not in self._records and claim.space != STEP_CLAIM_SPACE
        }
        old_claims = _oldest_claims(taken, since, before, limit)
        for claim in old_claims:
            del self._claims[claim]
        attempts = {
            claim: attempt.transaction
            for claim, attempt in self._attempts.items()
            if attempt.timeout_ms < PERMANENT_TIMEOUT_MS
        }
        old_attempts = _oldest_claims(attempts, since, before, limit)
        for claim in old_attempts:
            del self._attempts[claim]
        return max(len(old_claims), len(old_attempts))

    def forget_sagas(
        self,
        limit: int,
        *,
        ended_before_ms: int,
        since_ms: int = 0,
        keep: TombstoneFactory | None = None,
    ) -> int:
        purged = self.sagas.forget(
            limit, ended_before_ms=ended_before_ms, since_ms=since_ms, keep=keep
        )
        self._claims = {
            claim: held
            for claim, held in self._claims.items()
            if claim.space != STEP_CLAIM_SPACE or claim.key.partition("/")[0] not in purged
        }
        return len(purged)

    def register(self, name: str, identity: str, now_ms: int) -> RegisteredResource:
        known = self._resources.get(name)
        if known is not None and known.identity == identity:
            return known
        if known is not None and any(pins_identity(each, name) for each in self._records.values()):
            raise identity_conflict_error(name, known.identity, identity)
        created = RegisteredResource(name, identity, clear=self.horizon, swept_ms=now_ms)
        self._resources[name] = created
        return created

    def swept(self, name: str, clear: TransactionId, swept_ms: int) -> None:
        known = self._resources.get(name)
        if known is None:
            raise ProtocolError(f"participant {name!r} was swept before it was registered")
        if swept_ms >= known.swept_ms:
            self._resources[name] = msgspec.structs.replace(known, clear=clear, swept_ms=swept_ms)

    def resources(self) -> Sequence[RegisteredResource]:
        return tuple(self._resources.values())

    def exchange(self, name: str, past: str, expected: str | None) -> str:
        if self.metadata.get(name) == expected:
            self.metadata[name] = past
        return self.metadata.get(name, "")

    def report(self, incident: Incident) -> None:
        self._incidents.setdefault(incident.gid, incident)

    def incidents(self) -> Sequence[Incident]:
        return tuple(sorted(self._incidents.values(), key=lambda incident: incident.noticed_ms))

    def acknowledge(self, gid: str) -> bool:
        incident = self._incidents.pop(gid, None)
        if incident is None:
            return False
        xid = Xid.parse(gid)
        if xid is not None:
            self.finish([CompletionRecord(xid.transaction, xid.branch)])
        return True

    def record_operator_decision(self, decision: OperatorDecision) -> OperatorDecision:
        return self._operator_decisions.setdefault(decision.subject, decision)

    def operator_decisions(self) -> Sequence[OperatorDecision]:
        return tuple(
            sorted(self._operator_decisions.values(), key=lambda decision: decision.given_ms)
        )


class _StoredRun(msgspec.Struct):
    """A run and its journal. If `awaits` is set, it starts only if that transaction commits."""

    start: SagaStart
    awaits: TransactionId | None = None
    entries: list[bytes] = []
    ended_ms: int | None = None
    due_ms: int = 0

    @property
    def summary(self) -> SagaRun:
        return SagaRun(self.start, len(self.entries), self.ended_ms, self.due_ms)


class JournalState:
    """Start records by saga id, the journal of each run, and tombstones of purged runs.

    `LogState` holds one, and uses it to check which sagas a commit may start.
    """

    def __init__(self) -> None:
        self._runs: dict[RunId, _StoredRun] = {}
        self._ids: dict[str, RunId] = {}
        self._tombstones: dict[str, SagaRun] = {}

    def start(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> SagaRun:
        check_start(start, first)
        existing = self._get_by_saga_id(start.saga)
        if existing is None:
            if start.saga in self._tombstones:
                return self._tombstones[start.saga]
            if start.run in self._runs:
                raise run_conflict_error(start)
            existing = self._add(start)
            if first is not None:
                existing.entries.append(first)
                existing.ended_ms = ended_ms
                existing.due_ms = 0
        if existing.awaits is not None:
            raise undecided_start_error(start.saga, existing.awaits)
        return existing.summary

    def _get_by_saga_id(self, saga: str) -> _StoredRun | None:
        run = self._ids.get(saga)
        return None if run is None else self._runs[run]

    def _add(self, start: SagaStart, awaits: TransactionId | None = None) -> _StoredRun:
        new = SagaRun.from_start(start)
        added = _StoredRun(new.start, awaits, due_ms=0 if awaits else new.due_ms)
        self._runs[start.run] = added
        self._ids[start.saga] = start.run
        return added

    def _drop(self, run: RunId) -> None:
        del self._ids[self._runs.pop(run).start.saga]

    def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        check_entry(entry)
        stored = self._get_started(run)
        if stored is None:
            return None
        if number < len(stored.entries):
            return stored.entries[number]
        if number > len(stored.entries) or stored.ended_ms is not None:
            raise out_of_sequence_error(number, stored.summary)
        stored.entries.append(entry)
        stored.ended_ms = ended_ms
        stored.due_ms = 0
        return entry

    def _get_started(self, run: RunId) -> _StoredRun | None:
        stored = self._runs.get(run)
        return None if stored is None or stored.awaits is not None else stored

    def entries(self, run: RunId, first: int, limit: int) -> Sequence[bytes]:
        stored = self._get_started(run)
        return () if stored is None else tuple(stored.entries[first : first + limit])

    def runs_with_entry(self, runs: Mapping[RunId, int]) -> Sequence[RunId]:
        return tuple(run for run, number in runs.items() if self.entries(run, number, 1))

    def find(self, saga: str) -> SagaRun | None:
        stored = self._get_by_saga_id(saga)
        return None if stored is None or stored.awaits is not None else stored.summary

    def page(self, after: RunId | None, limit: int, *, unended_only: bool = True) -> SagaPage:
        run_ids = sorted(
            run
            for run, stored in self._runs.items()
            if (after is None or run > after)
            and stored.awaits is None
            and not (unended_only and stored.ended_ms is not None)
        )
        runs = tuple(self._runs[run].summary for run in run_ids[:limit])
        return SagaPage(runs, run_ids[limit - 1] if len(run_ids) > limit else None)

    def search(self, search: RunSearch, limit: int) -> Sequence[SagaRun]:
        matching = (
            stored.summary
            for stored in (
                self._runs[run] for run in sorted(self._runs, reverse=search.newest_first)
            )
            if stored.awaits is None
            and search.low <= id_to_number(stored.start.run) < search.high
            and (not search.runs or id_to_number(stored.start.run) in search.runs)
            and search.ended in (None, stored.ended_ms is not None)
            and search.matches_start(stored.start.saga, stored.start.definition, stored.start.body)
            and search.matches_entries(stored.entries)
        )
        return tuple(islice(matching, limit))

    def list_starts(self, search: RunSearch) -> list[ScannedStart]:
        starts = [
            ScannedStart(number, stored.start.saga, stored.start.definition, stored.start.body)
            for run, stored in self._runs.items()
            if search.low <= (number := id_to_number(run)) < search.high
            and (search.ended is not False or stored.ended_ms is None)
        ]
        return sorted(starts, key=lambda start: start.run, reverse=search.newest_first)

    def claim(self, run: SagaRun) -> bool:
        stored = self._runs.get(run.start.run)
        is_unchanged = stored is not None and stored.due_ms == run.due_ms > 0
        return is_unchanged and self.set_due_time(run.start.run, run.entries, 0)

    def set_due_time(self, run: RunId, entries: int, due_ms: int) -> bool:
        stored = self._get_started(run)
        if stored is None or stored.ended_ms is not None or len(stored.entries) != entries:
            return False
        stored.due_ms = clamp_due(due_ms)
        return True

    def runnable(
        self, now_ms: int, after: SagaRun | None, limit: int, definitions: Collection[str] | None
    ) -> Sequence[SagaRun]:
        runs = (
            stored.summary
            for run, stored in self._runs.items()
            if stored.due_ms <= now_ms
            and stored.awaits is None
            and stored.ended_ms is None
            and (definitions is None or stored.start.definition in definitions)
            and (after is None or (stored.due_ms, run) > after.position)
        )
        return tuple(sorted(runs, key=lambda run: run.position)[:limit])

    def count_waiting(self, now_ms: int) -> int:
        return sum(stored.due_ms > now_ms for stored in self._runs.values())

    def oldest(self, after: RunId | None) -> RunId | None:
        return min((run for run in self._runs if after is None or run > after), default=None)

    def forget(
        self,
        limit: int,
        *,
        ended_before_ms: int,
        since_ms: int = 0,
        keep: TombstoneFactory | None = None,
    ) -> list[RunId]:
        """Purge ended runs and return their ids. The caller must delete their step claims."""
        ended = sorted(
            (stored.ended_ms, run)
            for run, stored in self._runs.items()
            if stored.ended_ms is not None and since_ms <= stored.ended_ms < ended_before_ms
        )
        purged = [run for _, run in ended[:limit]]
        for run in purged:
            ended_run = self._runs[run]
            summary = ended_run.summary
            body = None if keep is None else keep(summary, ended_run.entries[-1])
            self._drop(run)
            if body is not None:
                self._tombstones[summary.start.saga] = make_tombstone(summary, body)
        return purged

    def find_forgotten(self, saga: str) -> SagaRun | None:
        return self._tombstones.get(saga)

    def forget_ids(self, limit: int, *, ended_before_ms: int, since_ms: int = 0) -> int:
        ended = sorted(
            (tombstone.ended_ms or 0, saga) for saga, tombstone in self._tombstones.items()
        )
        purged = [saga for ended_ms, saga in ended if since_ms <= ended_ms < ended_before_ms][
            :limit
        ]
        for saga in purged:
            del self._tombstones[saga]
        return len(purged)

    # Sagas that a transaction starts.

    def holder(self, start: SagaStart) -> RunId | None:
        """Return the run that conflicts with this start's saga id or run id, even if undecided."""
        existing = self._get_by_saga_id(start.saga) or self._tombstones.get(start.saga)
        existing = existing or self._runs.get(start.run)
        return None if existing is None else existing.start.run

    def begin(self, starts: Sequence[SagaStart], awaits: TransactionId | None) -> None:
        """Record the starts whose ids are free. Of two with the same id, the first wins."""
        for start in starts:
            if self.holder(start) is None:
                self._add(start, awaits)

    def resolve(self, transaction: TransactionId, *, commits: bool) -> None:
        """Start the runs that wait for `transaction` if it commits, or delete them."""
        for run, stored in list(self._runs.items()):
            if stored.awaits != transaction:
                continue
            if commits:
                stored.awaits = None
            else:
                self._drop(run)


def make_tombstone(run: SagaRun, body: bytes) -> SagaRun:
    """Return the tombstone that keeps a purged run's saga id."""
    return SagaRun(msgspec.structs.replace(run.start, body=body), 0, run.ended_ms)


def run_conflict_error(start: SagaStart) -> ProtocolError:
    """Build the error for a run id that is recorded under another saga id."""
    return ProtocolError(f"run {start.run} belongs to another saga than {start.saga!r}")


def undecided_start_error(saga: str, awaits: TransactionId) -> SagaUndecided:
    """Build the error for a saga id that is taken by a transaction with an unknown outcome."""
    return SagaUndecided(
        f"transaction {awaits} starts saga {saga!r} if it commits, and its last resource has not "
        "answered yet: try again"
    )


def out_of_sequence_error(number: int, run: SagaRun) -> ProtocolError:
    """Build the error for an append that skips a number or follows the last entry."""
    state = "has ended" if run.ended_ms is not None else "is in progress"
    return ProtocolError(
        f"entry {number} of run {run.start.run} is out of sequence: the run has {run.entries} "
        f"entries and {state}"
    )


class HeldClaim(NamedTuple):
    """The holder of a claim and the attachment of its commit."""

    holder: TransactionId
    attachment: bytes


def _oldest_claims(
    taken: dict[Claim, TransactionId], since: TransactionId, before: TransactionId, limit: int
) -> list[Claim]:
    """Return up to `limit` keys taken by transactions in a range of ids, oldest first."""
    old = sorted(
        (transaction, claim)
        for claim, transaction in taken.items()
        if since <= transaction < before
    )
    return [claim for _, claim in old[:limit]]


def pins_identity(record: DecisionRecord, participant: str) -> bool:
    """Return whether finishing the record still needs the resource that has this name."""
    if record.finished:
        return False
    branches = record.decision.named if record.unresolved else record.decision.branches
    return any(each.participant == participant and each.id not in record.ended for each in branches)


def identity_conflict_error(name: str, known: str, actual: str) -> ConfigurationError:
    """Build the error for a participant name that unfinished commits use for another resource."""
    return ConfigurationError(
        f"participant {name!r} is {actual} here, but unfinished commits in this log name it as "
        f"{known}: point it at that resource until `syncpoint recover` has finished them, or give "
        "the new one another name. If it belongs to another service, give each coordinator its own "
        "`service`. If this log is a copy from a backup, run `syncpoint log restored --manifest "
        "FILE` instead. If that resource is lost, use a configuration without this participant to "
        "run `syncpoint list`, then `resolve ID --branch B lost` and `forget ID` for each commit"
    )
