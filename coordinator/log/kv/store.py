"""The keys of a log in a key-value store, and snapshot reads and conditional writes on them.

`record/ID` holds a decision, whose bytes never change. The *pending key* `left/ID` exists while the
record is unfinished and lists its incomplete branches, eight bytes each, so a completion record
changes or deletes only this small key. ID is the packed 16-byte transaction id, so keys sort in id
order. The key `horizon` holds the transaction id below which the log rejects new decisions.

The first byte of a record is the outcome of its last resource. While that is unresolved, the
pending value starts with the same byte, so it never equals the pending value of a resolved record.

The keys below the prefix:

    log, horizon            the log's id, format and start time; the horizon
    record/, left/          decisions and their incomplete branches
    claim/, attempt/        idempotency keys with their results, and their attempts
    claimed/, attempted/    the same, indexed by age
    saga/, run/, entry/, going/, ended/, ending/, awaiting/, due/    sagas; see `journals`
    forgotten/, gone/       ids of purged sagas; see `tombstones`
    id-count                see `id_count`
    resource/, past/, incident/, word/    JSON, with the content of SQLite's tables of these names
    member/, holder/        live processes, and those that took a lock; see `coordinator.members`
    wait/                   the lock waits of each process that has any, for deadlock detection
    silent                  the work of processes that were presumed dead; see `silent_work`
    compaction              the time of etcd's last compaction

A log is created only where the prefix has no other keys, and one with a later format is rejected
and left untouched. An unknown key, or an unreadable `incident/`, `resource/` or `word/`, is
skipped, logged once and reported by `syncpoint check`. A process does not start if the `resource/`
of one of its own participants is unreadable.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple, cast

from ...errors import ConfigurationError, LogUnavailable
from ...model import Claim, LogId, TransactionId, Verdict
from ...runtime.log_setup import emit
from ...stores.base import KeyValueStore
from ...stores.operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    Get,
    GetResult,
    KeyValue,
    KVOperation,
    KVTransaction,
    KVTransactionResult,
)
from .. import rows
from ..base import DecisionRecord, LogIdentity, RecordUnreadable
from ..codec import BRANCH_BYTES, TRANSACTION_BYTES, split_branch_ids, unpack_transaction
from ..rows import AWAITED, RecordRow

if TYPE_CHECKING:
    from .gaps import IndexGaps

_STATE_BY_ANSWER = {
    None: b"=",
    AWAITED: b"?",
    Verdict.COMMIT.value: b"c",
    Verdict.ABORT.value: b"a",
}
_ANSWER_BY_STATE = {state: answer for answer, state in _STATE_BY_ANSWER.items()}
UNRESOLVED = _STATE_BY_ANSWER[AWAITED]


class KeyRange(NamedTuple):
    """All keys with the prefix `start`. `end` is the exclusive upper bound."""

    start: bytes
    end: bytes

    def key(self, name: bytes) -> bytes:
        return self.start + name

    def name(self, key: bytes) -> bytes:
        return key[len(self.start) :]


def prefix_range(start: bytes) -> KeyRange:
    """Return the range of a prefix that ends with "/", whose successor byte is "0"."""
    return KeyRange(start, start[:-1] + b"0")


class Keyspace:
    """The keys and key ranges of the log under one prefix."""

    def __init__(self, name: str) -> None:
        prefix = name.encode()
        self.everything = prefix_range(prefix + b"/")
        self.identity = prefix + b"/log"
        self.horizon = prefix + b"/horizon"
        self.id_count = prefix + b"/id-count"
        self.records = prefix_range(prefix + b"/record/")
        self.pending = prefix_range(prefix + b"/left/")
        self.claims = prefix_range(prefix + b"/claim/")
        self.claims_by_age = prefix_range(prefix + b"/claimed/")
        self.attempts = prefix_range(prefix + b"/attempt/")
        self.attempts_by_age = prefix_range(prefix + b"/attempted/")
        self.sagas = prefix_range(prefix + b"/saga/")
        self.runs = prefix_range(prefix + b"/run/")
        self.entries = prefix_range(prefix + b"/entry/")
        self.active_runs = prefix_range(prefix + b"/going/")
        self.ended = prefix_range(prefix + b"/ended/")
        self.runs_by_end_time = prefix_range(prefix + b"/ending/")
        self.awaiting = prefix_range(prefix + b"/awaiting/")
        self.due = prefix_range(prefix + b"/due/")
        self.tombstones = prefix_range(prefix + b"/forgotten/")
        self.tombstones_by_age = prefix_range(prefix + b"/gone/")
        self.resources = prefix_range(prefix + b"/resource/")
        self.metadata = prefix_range(prefix + b"/past/")
        self.incidents = prefix_range(prefix + b"/incident/")
        self.operator_decisions = prefix_range(prefix + b"/word/")
        self.copied_ranges = (
            self.records, self.pending, self.claims, self.claims_by_age, self.attempts,
            self.attempts_by_age, self.sagas, self.runs, self.entries, self.active_runs, self.ended,
            self.runs_by_end_time, self.awaiting, self.tombstones, self.tombstones_by_age,
            self.resources, self.metadata, self.incidents, self.operator_decisions, self.due,
        )  # fmt: skip
        """The ranges that `syncpoint log copy` copies."""


def is_id(name: bytes) -> bool:
    """Return whether `name` is a packed UUIDv7. Otherwise another program wrote the key."""
    return len(name) == TRANSACTION_BYTES and name[6] >> 4 == 7 and name[8] >> 6 == 2


def foreign_key_message(key: bytes) -> str:
    """Return the message for a key that should contain an id but does not."""
    return (
        f"the key {key.decode(errors='replace')} does not belong to the log: delete it, and let no "
        "other program write there"
    )


def claim_name(claim: Claim) -> bytes:
    """Return the order-preserving key suffix of a claim.

    Raises `ValueError` if the claim cannot be stored.
    """
    if "\0" in claim.space:
        raise ValueError("the key space contains a zero byte")
    return f"{claim.space}\0{claim.key}".encode()


def is_absent(key: bytes, end: bytes = b"") -> Compare:
    """Build the condition that the key does not exist, or with `end` that no key up to it does."""
    return Compare(key, CompareTarget.CREATED, CompareOperator.EQUAL, 0, end)


def has_value(key: bytes, value: bytes) -> Compare:
    """Build the condition that the key exists and has this value."""
    return Compare(key, CompareTarget.VALUE, CompareOperator.EQUAL, value)


def is_present(key: bytes) -> Compare:
    """Build the condition that the key exists."""
    return Compare(key, CompareTarget.CREATED, CompareOperator.GREATER, 0)


def is_unchanged(key: bytes, pair: KeyValue | None) -> Compare:
    """Build the condition that the key is unchanged since it was read as `pair` (None: absent)."""
    return Compare(
        key, CompareTarget.MODIFIED, CompareOperator.EQUAL, 0 if pair is None else pair.modified
    )


def is_at_most(key: bytes, value: bytes) -> Compare:
    """Build the condition that the key's value is at most `value`, in byte order."""
    return Compare(key, CompareTarget.VALUE, CompareOperator.LESS, value + b"\0")


def begins_with(key: bytes, transaction: bytes) -> tuple[Compare, Compare]:
    """Build the conditions that the key's value starts with this id and is longer than it."""
    return (
        Compare(key, CompareTarget.VALUE, CompareOperator.GREATER, transaction),
        Compare(key, CompareTarget.VALUE, CompareOperator.LESS, successor(transaction)),
    )


def successor(transaction: bytes) -> bytes:
    """Return the next packed id. A UUIDv7 is never the largest value, so this cannot overflow."""
    return (int.from_bytes(transaction, "big") + 1).to_bytes(TRANSACTION_BYTES, "big")


def record_value(answer: str | None, decision: bytes) -> bytes:
    """Encode the value of a record key."""
    return _STATE_BY_ANSWER[answer] + decision


def parse_answer(record: bytes) -> str | None:
    """Return the last resource's outcome from a record's value, or None if not delegated."""
    return _ANSWER_BY_STATE[record[:1]]


def pending_value(answer: str | None, branches: bytes) -> bytes:
    """Encode the value of a pending key. Branches are sorted so that the value is predictable."""
    ordered = (
        b"".join(sorted(split_branch_ids(branches))) if len(branches) > BRANCH_BYTES else branches
    )
    return UNRESOLVED + ordered if answer == AWAITED else ordered


def is_unresolved(pending: bytes) -> bool:
    """Return whether a pending value shows that the last resource's outcome is not recorded."""
    return len(pending) % BRANCH_BYTES == 1


def decode_record(
    transaction: bytes, record: KeyValue, pending: KeyValue | None, log: LogId
) -> DecisionRecord:
    """Decode a record from its two keys, which must come from one snapshot.

    Raises `ValueError` if they are unreadable or inconsistent.
    """
    state = record.value[:1]
    decision = record.value[1:]
    pending_bytes = b"" if pending is None else pending.value
    if state not in _ANSWER_BY_STATE or (state == UNRESOLVED) is not is_unresolved(pending_bytes):
        raise ValueError(f"the record of {unpack_transaction(transaction)} contradicts itself")
    branches = (
        pending_bytes.removeprefix(UNRESOLVED) if is_unresolved(pending_bytes) else pending_bytes
    )
    return rows.decode_row(RecordRow(transaction, decision, branches, _ANSWER_BY_STATE[state]), log)


def require_record(
    transaction: bytes, record: KeyValue, pending: KeyValue | None, log: LogId
) -> DecisionRecord:
    """Like `decode_record`, but raise `RecordUnreadable`: a damaged record is not an absent one."""
    try:
        return decode_record(transaction, record, pending, log)
    except ValueError as error:
        raise RecordUnreadable(f"a record of the decision log cannot be read: {error}") from error


def parse_horizon(pair: KeyValue | None) -> TransactionId:
    """Decode the horizon. Raises `LogUnavailable` if it is missing or invalid."""
    try:
        return unpack_transaction(b"" if pair is None else pair.value)
    except ValueError as error:
        raise LogUnavailable(
            f"the decision log's horizon cannot be read ({error}): another program has written or "
            "deleted its keys; restore a backup of them"
        ) from error


def parse_claim_holder(claim: KeyValue) -> TransactionId:
    """Return the transaction that holds a claim."""
    return unpack_transaction(claim.value[1 : 1 + TRANSACTION_BYTES])


logger = logging.getLogger("syncpoint.log")


async def read_snapshot(client: KeyValueStore, *gets: Get) -> tuple[GetResult, ...]:
    """Perform several reads on one snapshot, without an open log."""
    outcome = await client.perform(KVTransaction(then=gets))
    return tuple(result for result in outcome.results if isinstance(result, GetResult))


class HorizonPassed(Exception):
    """The horizon is above a transaction id that was to be written."""


class LogStore:
    """Access to the keys of one open log. Every request can raise `LogUnavailable`.

    Every write also compares the key that holds the log's identity. That key changes when the log
    is recreated or restored from a backup, which fences every process that had it open.
    """

    def __init__(
        self,
        client: KeyValueStore,
        layout: Keyspace,
        identity: LogIdentity,
        identity_pair: KeyValue,
    ) -> None:
        self.layout = layout
        self.identity = identity
        self.limits = client.limits
        self._client = client
        self._identity_pair = identity_pair
        self.same_log = is_unchanged(layout.identity, identity_pair)
        """The condition that the log was not replaced or restored since it was opened."""
        self.gaps: IndexGaps | None = None
        """Set if deleted keys can slow the store's reads."""
        self.restart_reason = ""
        """Set once a write has found that the log was replaced or restored."""
        self._skipped_keys: set[bytes] = set()

    def with_client(self, client: KeyValueStore) -> LogStore:
        """Return access to the same log through another client."""
        return LogStore(client, self.layout, self.identity, self._identity_pair)

    async def read(self, *gets: Get) -> tuple[GetResult, ...]:
        """Perform several reads on one snapshot."""
        return await raise_as_unavailable(read_snapshot(self._client, *gets))

    async def read_range(self, get: Get) -> GetResult:
        """Perform one read, which may share a request. Only it makes use of `Get.containing`."""
        return await raise_as_unavailable(self._client.get(get))

    async def read_indexes(self, *gets: Get) -> Sequence[GetResult]:
        """Read ranges on one snapshot. In a poll, skip their gaps; see `gaps`."""
        if self.gaps is not None and (gaps := await self.gaps.find_gaps(gets)):
            return await self.gaps.read(gets, gaps)
        return [await self.read_range(*gets)] if len(gets) == 1 else await self.read(*gets)

    async def read_keys(self, *keys: bytes) -> list[KeyValue | None]:
        """Read single keys on one snapshot. The result has None for each missing key."""
        return [result.first for result in await self.read(*map(Get, keys))]

    async def write(
        self, *steps: KVTransaction, adds: bool = True
    ) -> tuple[KVTransactionResult, ...]:
        """Perform several independent conditional writes in one request.

        Pass `adds=False` if they only delete. A request is repeated after a lost response, so each
        write must be idempotent.
        """
        return await raise_as_unavailable(self._write(self._client.perform, steps, adds=adds))

    async def write_all(
        self, steps: Sequence[KVTransaction], *, adds: bool = True
    ) -> list[KVTransactionResult]:
        """Perform any number of conditional writes, in batches that fit the server's limits."""
        outcomes: list[KVTransactionResult] = []
        for batch in self.limits.split_batches(steps):
            outcomes += await self.write(*batch, adds=adds)
        return outcomes

    async def write_once(
        self, steps: Sequence[KVOperation], *, oldest: bytes | None = None
    ) -> tuple[KVTransactionResult, ...]:
        """Like `write`, but without retries.

        Raises:
            HorizonPassed: The horizon is above the id `oldest`, so nothing was written.
            ConfigurationError: The log was replaced, or has another problem that needs an operator.
        """
        return await self._write(self._client.perform_once, steps, oldest=oldest)

    def record_guards(self, oldest: bytes) -> tuple[Compare, ...]:
        """Return the conditions for new records: same log, and `oldest` not below the horizon."""
        return self.same_log, is_at_most(self.layout.horizon, oldest)

    async def _write(
        self,
        perform: Callable[..., Awaitable[KVTransactionResult]],
        steps: Sequence[KVOperation],
        *,
        adds: bool = True,
        oldest: bytes | None = None,
    ) -> tuple[KVTransactionResult, ...]:
        conditions = (self.same_log,) if oldest is None else self.record_guards(oldest)
        guarded = KVTransaction(conditions, tuple(steps), (Get(self.layout.identity),))
        outcome = await perform(guarded, adds=adds)
        if outcome.succeeded:
            return cast("tuple[KVTransactionResult, ...]", outcome.results)  # one for each step
        (identity,) = (result for result in outcome.results if isinstance(result, GetResult))
        if identity.pairs and identity.pairs[0].modified == self._identity_pair.modified:
            raise HorizonPassed
        self.restart_reason = (
            f"the decision log {self.identity.id} was replaced or restored while it was open: "
            "restart this process"
        )
        raise ConfigurationError(self.restart_reason)

    def report_skipped(self, key: bytes, reason: str) -> None:
        """Log, once per key, that an invalid key is ignored."""
        if key not in self._skipped_keys:
            self._skipped_keys.add(key)
            name = key.decode(errors="replace")
            message = "skipped: {reason}"
            emit(logger, logging.WARNING, "passed-over", message, key=name, reason=reason)


async def raise_as_unavailable[Result](request: Awaitable[Result]) -> Result:
    """Await a request, converting `ConfigurationError` to `LogUnavailable`.

    Users of an open log treat all failures alike.
    """
    try:
        return await request
    except ConfigurationError as error:
        raise LogUnavailable(str(error)) from error
