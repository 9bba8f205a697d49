"""Everything needed to write a participant. See `docs/reference/writing-a-participant.md`.

An adapter implements `Participant`, and any of the optional protocols. The methods that it offers
to applications join the current transaction with `require_transaction`. An entry point in the group
`syncpoint.participants` makes it available in `syncpoint.toml`. Test it with
`syncpoint.testing.conformance`.

An adapter may also need these:

- Before it takes a pooled connection, it calls `await transaction.admit()`, and it waits no longer
  than `transaction.waits_end`.
- A synchronous method calls `require_transaction(method, blocking=True)`, and then
  `transaction.run(coroutine)`.
- `transaction.before_commit` and `transaction.after_end` register a flush or a cleanup.
- `transaction.doom` aborts although the application caught an error.
- `require_await` and `create_handle` detect a missing `await`.
- `read_url`, `mask_passwords` and `redacted_repr` accept a URL and hide its password.
"""

from __future__ import annotations

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.engine.participants import check_name, check_pool_size
from syncpoint.coordinator.errors import (
    ConfigurationError,
    ProtocolError,
    TransactionAborted,
    TransactionError,
    one_line,
    requires_extra,
)
from syncpoint.coordinator.model import (
    FINISHED,
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    BranchSession,
    LogId,
    MemberId,
    Outcome,
    TransactionId,
    Verdict,
    Vote,
    VoteKind,
    Xid,
)
from syncpoint.coordinator.participant import (
    BlockedSession,
    BlockedSessionReporter,
    BranchActivity,
    BranchStateReporter,
    Checkable,
    ClockSource,
    ConcurrencyBounded,
    Finding,
    InspectedSession,
    LastResource,
    Level,
    LockWait,
    LockWaitReporter,
    OnePhase,
    Participant,
    ParticipantBinding,
    ResourceBranchState,
    SharedMetadata,
    WaitReporter,
)
from syncpoint.coordinator.passwords import mask_passwords, redacted_repr
from syncpoint.coordinator.runtime.connecting import Connector
from syncpoint.coordinator.runtime.log_setup import log_event
from syncpoint.coordinator.runtime.loop_thread import run_in_thread
from syncpoint.coordinator.runtime.scheduling import run_background_job
from syncpoint.coordinator.schema.interface import DatabaseSchema, SchemaProvider, SchemaTarget
from syncpoint.coordinator.sql_masking import mask_literals
from syncpoint.coordinator.transaction.adapter_view import (
    Transaction,
    create_handle,
    lend_slot,
    require_await,
    require_transaction,
)
from syncpoint.coordinator.transaction.context import (
    current_reader,
    reject_left_out,
)
from syncpoint.coordinator.transaction.remote import get_call_tables
from syncpoint.coordinator.transaction.unawaited import EnlistmentHandle
from syncpoint.coordinator.urls.sources import URLSource, read_url

__all__ = [
    "FINISHED",
    "BlockedSession",
    "BlockedSessionReporter",
    "Branch",
    "BranchActivity",
    "BranchId",
    "BranchOutcome",
    "BranchOutcomeKind",
    "BranchStateReporter",
    "Checkable",
    "ClockSource",
    "ConcurrencyBounded",
    "ConfigurationError",
    "DatabaseSchema",
    "EnlistmentHandle",
    "Finding",
    "LastResource",
    "Level",
    "LockWait",
    "LockWaitReporter",
    "LogId",
    "MemberId",
    "OnePhase",
    "Outcome",
    "Participant",
    "ParticipantBinding",
    "ProtocolError",
    "ResourceBranchState",
    "SchemaProvider",
    "SchemaTarget",
    "Settings",
    "SharedMetadata",
    "Transaction",
    "TransactionAborted",
    "TransactionError",
    "TransactionId",
    "URLSource",
    "Verdict",
    "Vote",
    "VoteKind",
    "WaitReporter",
    "Xid",
    "check_name",
    "check_pool_size",
    "create_handle",
    "lend_slot",
    "log_event",
    "mask_passwords",
    "one_line",
    "read_url",
    "redacted_repr",
    "require_await",
    "require_transaction",
    "requires_extra",
    "run_in_thread",
]

# For the built-in adapters; these are not public.
_BranchSession = BranchSession
_Connector = Connector
_InspectedSession = InspectedSession
_current_reader = current_reader
_get_call_tables = get_call_tables
_mask_literals = mask_literals
_reject_left_out = reject_left_out
_run_background_job = run_background_job
