"""Run an incoming HTTP request in its caller's transaction, for the ASGI and WSGI middleware.

`CallHandler` verifies the request's transaction header, prepares the work after the endpoint has
run, and returns the votes for a response header. A later request, phase two, tells it to commit or
roll back the prepared branches.

Once its votes are sent, any process of the service can complete the branches; see also
`CalleeBranches`. The service generates new branch ids for every attempt. Its heartbeats list the
transaction until the caller's do, so that no sweep mistakes a new transaction for an abandoned one.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.description import CycleMember
from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import (
    ConfigurationError,
    LogUnavailable,
    TransactionAborted,
    one_line,
)
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    BranchOutcome,
    LogId,
    TransactionId,
    id_time_ms,
    parse_transaction_id,
)
from syncpoint.coordinator.participant import Participant
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.runtime.import_hook import get_imported
from syncpoint.coordinator.runtime.log_setup import emit, get_sqlstate, log_transaction
from syncpoint.coordinator.runtime.retry_after import build_retry_headers
from syncpoint.coordinator.runtime.scheduling import system_ms
from syncpoint.coordinator.runtime.temporary_errors import walk_causes
from syncpoint.coordinator.transaction import tasks
from syncpoint.coordinator.transaction.context import current
from syncpoint.coordinator.transaction.remote import CalleeTransaction, CalleeVotes

from .messages import (
    FENCE_HEADER,
    VOTES_HEADER,
    CallMessage,
    InvalidMessage,
    InvalidSignature,
    MessageSigner,
    SecondPhaseRequest,
    SecondPhaseResponse,
    VotesMessage,
    WireBranch,
    find_lost_lock,
    parse_fences,
)

Headers = list[tuple[str, str]]

logger = logging.getLogger("syncpoint.http")

MAX_REASON_LENGTH = 500
MAX_CYCLE_BYTES = 1500
"""With the reason and in base64, this fits the 4 KiB that nginx allows for response headers."""
MAX_UNCLAIMED_BRANCHES = 40
"""They come only with a cycle of one wait, which leaves room for them in the header."""
MAX_RESPONSE_BYTES = 4 * 1024 * 1024
"""The votes are sent in a response header, so the body is buffered until they are known."""

RESPONSE_TOO_LONG = (
    f"the response to a call within a transaction is longer than {MAX_RESPONSE_BYTES} bytes, and "
    "must be buffered until the votes are sent: make it shorter, or stream it outside the "
    "transaction"
)


SELF_DEADLOCK_HINT = (
    ". The transaction itself may hold that lock, in another call: calls do not see each other's "
    "work, so let one call do all the work on a row, also where the called service calls back"
)
FORWARDED_CALL = (
    "another service has forwarded the Syncpoint-Transaction header of its own request, so these "
    "writes roll back unless their votes reach its caller: in that service, list this one in "
    "Services and use its transport, or remove the header for independent work"
)
_LOCK_NOT_AVAILABLE = "55P03"  # SQLSTATE of a lock timeout


class CallHandler:
    """Logic shared by the ASGI and WSGI middleware. `secret` is the cluster's shared secret."""

    def __init__(self, coordinator: Coordinator, secret: str | Sequence[str]) -> None:
        if not isinstance(coordinator, Coordinator):
            raise ConfigurationError(
                f"coordinator is {coordinator!r}: give the Coordinator whose participants the "
                "service works with"
            )
        self.coordinator = coordinator
        self._signer = MessageSigner(secret)
        _subscribe_to_framework_errors()
        self._running: dict[str, tuple[TransactionId, CalleeTransaction]] = {}
        self._end_tasks: set[asyncio.Task[str]] = set()
        # Keyed by call or branch id, and local to this process. Work that another process of the
        # service cannot finish without these entries is left to the recovery sweep.
        seconds = 2 * coordinator.settings.max_timeout
        self._prepared: ExpiringMap[str, tuple[Branch, ...]] = ExpiringMap(seconds)
        self._abandoned: ExpiringMap[str, None] = ExpiringMap(seconds)
        self._downstream: ExpiringMap[BranchId, Participant] = ExpiringMap(seconds)
        """The downstream service that finishes each branch prepared by a nested call."""

    async def check_fences(self, header: str | None) -> None:
        """Raise `CallRejected` if the fencing header names a lock that the caller has lost."""
        if header is None:
            return
        try:
            fences = parse_fences(header)
        except ValueError as error:
            raise _reject(400, f"header {FENCE_HEADER} refused: {error}") from error
        engine = self.coordinator._require_engine()
        try:
            lost = await find_lost_lock(engine.log, engine.identity.id, fences)
        except LogUnavailable as error:
            raise reject_for_log_outage() from error
        if lost:
            raise _reject(409, f"lock {lost!r} has been released or has another holder")

    def begin(
        self, header: str, trace: str | None, *, blocking: bool | None = None
    ) -> tuple[CalleeTransaction, str]:
        """Join the transaction named in `header`. Must run on the coordinator's event loop.

        `trace` is the `traceparent` header. Returns the transaction and the call id to pass to
        `end`. Raises `CallRejected`.
        """
        engine = self.coordinator._require_engine()
        try:
            call = self._signer.verify(header, CallMessage)
            transaction_id = parse_transaction_id(call.transaction)
        except (InvalidMessage, ValueError) as error:
            status = 403 if isinstance(error, InvalidSignature) else 400
            raise _reject(status, f"header refused: {error}") from error
        _require_same_log(engine, call.log)
        age = (system_ms() - id_time_ms(transaction_id)) / 1000
        max_timeout = engine.settings.max_timeout
        if transaction_id < engine.ids.horizon or age > 2 * max_timeout:
            raise _reject(
                410,
                f"transaction {transaction_id} began {age:.0f} s ago, and none of this "
                "cluster lasts longer "
                f"than {max_timeout:g} s: it was decided long ago",
            )
        seconds = call.seconds - call.shortened_by
        if not 0 < seconds <= max_timeout:
            raise _reject(
                408,
                f"transaction {transaction_id} has {seconds:g} s left: its deadline has passed",
            )
        if call.call in self._abandoned:
            raise _reject(409, "the caller abandoned this call before it arrived")
        if call.call in self._running or call.call in self._prepared:
            raise _reject(503, "this call was already served: an intermediary has repeated it")
        headers = {"traceparent": trace} if trace else None
        transaction = CalleeTransaction(
            engine, transaction_id, seconds, blocking=blocking, headers=headers
        )
        transaction.bind_to_step(call.shortened_by)
        transaction.admission.leave_time(call.seconds_after)
        transaction.is_forwarded = call.forwarded
        transaction.tables.follows_call = call.follows_call
        self._running[call.call] = transaction_id, transaction
        return transaction, call.call

    def mark_forwarded(self, header: str) -> str:
        """Return the application's copy of an accepted header, which it may send on to others."""
        call = self._signer.verify(header, CallMessage)
        return self._signer.sign(msgspec.structs.replace(call, forwarded=True))

    def choose_status(
        self, transaction: CalleeTransaction, status: int, votes: str, relayed: Iterable[str]
    ) -> int:
        """Return the status to send. `relayed` has the votes headers of the endpoint's response.

        A forwarded call that has written responds with 500, because a plain client discards its
        votes. If the forwarding service does relay them, it restores the status. An overloaded
        service responds with 503 instead of a framework's 500.
        """
        if transaction.overload is not None and status == 500:
            return 503
        if transaction.is_forwarded:
            if self._signer.verify(votes, VotesMessage).status:
                return _reject(500, FORWARDED_CALL).status
        elif status == 500:
            own = self._signer.verify(votes, VotesMessage)
            for text in relayed:
                with suppress(InvalidMessage):
                    downstream = self._signer.verify(text, VotesMessage)
                    if downstream.call == own.call and not own.refusal:
                        return downstream.status or status
        return status

    async def end(self, call: str, status: int, error: BaseException | None) -> str:
        """Prepare or roll back the call's work, and return the value of the votes header.

        `status` is the handler's response status; an error status rolls back any work. The
        operation completes even if the caller is cancelled, and the votes are then discarded.
        """
        if error is None and status < 400:
            tasks.check_running_functions(self._running[call][1])
        task = asyncio.get_running_loop().create_task(self._end(call, status, error))
        self._end_tasks.add(task)
        task.add_done_callback(self._end_tasks.discard)
        return await asyncio.shield(task)

    async def _end(self, call: str, status: int, error: BaseException | None) -> str:
        transaction_id, transaction = self._running[call]
        unknown = await transaction.calls.check_outside_work()
        if unknown is None:
            await transaction.detect_overload(error, has_failed=status >= 400)
        # Also without branches, since only a refusal keeps the caller from retrying at once.
        overload = transaction.overload
        error = overload or error
        if error is None and status >= 400 and transaction.has_branches:
            error = TransactionAborted(f"the service answered {status} after it had begun to work")
        is_temporary = unknown is None and await _is_temporary_response(transaction, status)
        error = unknown or transaction.abort_cause or error
        if error is not None:
            hint = SELF_DEADLOCK_HINT if any(map(_is_lock_timeout, walk_causes(error))) else ""
            # A retry would repeat any work that has committed outside the transaction.
            retryable = unknown is None and (bool(hint) or await transaction.is_retryable(error))
            reason = str(error) or type(error).__name__
            error = TransactionAborted(reason + hint, retryable=retryable or is_temporary)
        has_failed = error is not None or status >= 400
        try:
            votes = await transaction.end_call(error, has_failed=has_failed)
        finally:
            del self._running[call]
        if is_temporary and not votes.refusal:
            votes = msgspec.structs.replace(votes, retryable=True)
        for branch, service in transaction.remote_branches.items():
            self._downstream.put(branch, service)
        self._prepared.put(call, votes.branches)
        # The caller gave up while the call ran, so no decision will name these branches.
        if call in self._abandoned:
            await self._finish_branches(self.coordinator._require_engine(), (), votes.branches)
        if votes.refusal:
            log_transaction(
                logger, logging.DEBUG, transaction_id, "voted-no", "a call ends without its work"
            )
        failpoint.reach("answer:before", transaction)
        cycle = transaction.deadlock_cycle if unknown is None else None
        unclaimed = await transaction.find_unclaimed_branches() if cycle else ()
        if unclaimed is None:  # the lock may have belonged to a lost call
            votes = msgspec.structs.replace(votes, retryable=True)
        message = _votes_message(call, votes, cycle, unclaimed or (), outside=unknown is not None)
        if cycle is None and unknown is None:  # those reasons take priority, and fill the header
            reads = transaction.tables.summarize_reads()
            writes = {} if votes.refusal else transaction.tables.writes.summarize()
            message = msgspec.structs.replace(message, reads=reads, writes=writes)
            if votes.refusal:
                hidden = transaction.tables.hidden_reads.summarize()
                message = msgspec.structs.replace(message, hidden_reads=hidden)
        unchanged = transaction.tables.unchanged_branches
        if votes.branches and all(branch.id in unchanged for branch in votes.branches):
            message = msgspec.structs.replace(message, unchanged=True)
        if overload is not None:
            message = msgspec.structs.replace(
                message, retry_after=overload.retry_after, timed_out=overload.timed_out
            )
        if transaction.is_forwarded and votes.branches:
            message = msgspec.structs.replace(message, status=status)
        return self._signer.sign(message)

    async def second_phase(self, body: bytes, *, has_call_header: bool) -> str:
        """Commit or roll back branches as the request in `body` says. Raises `CallRejected`.

        `has_call_header` is whether the request arrived with `CALL_HEADER`.
        """
        engine = self.coordinator._require_engine()
        try:
            request = self._signer.verify(body.decode("ascii", "replace"), SecondPhaseRequest)
            commit = [item.branch for item in request.commit]
            rollback = [item.branch for item in request.rollback]
        except InvalidMessage as error:
            raise _reject(403, f"second phase refused: {error}") from error
        _require_same_log(engine, request.log)
        failpoint.reach("second-phase:before", engine)
        known = tuple(
            call for call in request.given_up if call in self._running or call in self._prepared
        )
        for call in request.given_up:
            # Also for an unknown call, which may still be on its way here.
            self._abandoned.put(call, None)
            if call in self._running:
                self._running[call][1].abandon("its caller has abandoned this call")
            rollback += self._prepared.get(call) or ()
        endings, errors = await self._finish_branches(engine, commit, rollback)
        if commit:
            engine.reporter.untrack_remote(request.transaction)
        failpoint.reach("second-phase:after", engine)
        return self._signer.sign(
            SecondPhaseResponse(request.transaction, endings, errors, known, has_call_header)
        )

    async def _finish_branches(
        self, engine: TransactionEngine, commit: Iterable[Branch], rollback: Iterable[Branch]
    ) -> tuple[dict[BranchId, BranchOutcome], str]:
        """Return the outcome of each finished branch, and the errors of the others."""
        endings: dict[BranchId, BranchOutcome] = {}
        errors: list[str] = []

        async def end(branch: Branch, *, is_commit: bool) -> None:
            engine.callee_branches.forget(branch)
            local = engine.participants.get(branch.participant)
            participant = self._downstream.get(branch.id) or local
            if participant is None:
                errors.append(f"this service has no participant {branch.participant!r}")
                return
            try:
                if participant is local:  # it may be a branch of a service that this one called
                    await engine.locator.load([branch])
                    participant = engine.locator.guard(branch, local) or local
                call = participant.commit if is_commit else participant.rollback
                endings[branch.id] = await call(branch)
            except Exception as error:
                errors.append(f"{branch.participant}: {one_line(error)}")

        await asyncio.gather(
            *(end(item, is_commit=True) for item in commit),
            *(end(item, is_commit=False) for item in rollback),
        )
        return endings, "; ".join(errors)


class CallRejected(Exception):
    """A request was rejected before any work was done. `status` is the HTTP status code."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


class ExpiringMap[K, V]:
    """Keeps entries for at least `seconds`. Correctness must not depend on an expired entry."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._entries: dict[K, tuple[float, V]] = {}

    def put(self, key: K, value: V) -> None:
        now = time.monotonic()
        while self._entries:
            oldest = next(iter(self._entries))
            if self._entries[oldest][0] > now - self._seconds:
                break
            del self._entries[oldest]
        self._entries.pop(key, None)  # keep the dict ordered by insertion time
        self._entries[key] = now, value

    def get(self, key: K) -> V | None:
        entry = self._entries.get(key)
        return None if entry is None else entry[1]

    def __contains__(self, key: object) -> bool:
        return key in self._entries


def describe_failure(transaction: CalleeTransaction, votes: str) -> tuple[int, Headers, str]:
    """Return the status, headers and reason of the response to a call that has raised."""
    if transaction.overload is None:
        return 500, [(VOTES_HEADER, votes)], "internal error"
    return 503, list_added_headers(transaction, votes, ()), "the service is overloaded"


def list_added_headers(transaction: CalleeTransaction, votes: str, names: Iterable[str]) -> Headers:
    """Return the headers to add to the response of an endpoint, which has set those in `names`."""
    headers = [(VOTES_HEADER, votes)]
    if transaction.overload is not None and "retry-after" not in map(str.lower, names):
        headers += build_retry_headers(transaction.overload).items()
    return headers


def _reject(status: int, reason: str) -> CallRejected:
    """Log a rejected call, which points to an untrusted caller or a misconfigured service."""
    emit(logger, logging.WARNING, "call-refused", "a call was refused: {reason}", reason=reason)
    return CallRejected(status, reason)


def reject_for_log_outage() -> CallRejected:
    """Return the rejection of a request that cannot start without the log. Callers retry it."""
    return _reject(503, "the service cannot reach the decision log")


def _subscribe_to_framework_errors() -> None:
    """Flask and Django turn exceptions into responses before the middleware sees them."""
    for name in ("flask", "django.core.signals"):
        if (module := get_imported(name)) is not None:
            module.got_request_exception.connect(_record_framework_error)


def _record_framework_error(sender: object, **_: object) -> None:
    if isinstance(transaction := current(), CalleeTransaction):
        transaction.handled_error = sys.exception()


async def _is_temporary_response(transaction: CalleeTransaction, status: int) -> bool:
    """Return whether the response is the framework's error page for a temporary error."""
    error = transaction.handled_error
    if error is None or status < 500 or transaction.abort_cause is not None:
        return False
    return await transaction.is_retryable(error)


def _is_lock_timeout(error: BaseException) -> bool:
    return get_sqlstate(error) == _LOCK_NOT_AVAILABLE


def _require_same_log(engine: TransactionEngine, log: LogId) -> None:
    if log != engine.identity.id:
        raise _reject(
            409,
            f"the caller's transactions are decided in log {log}, and this service uses log "
            f"{engine.identity.id}: give both the same log, since no other could decide for both",
        )


def _votes_message(
    call: str,
    votes: CalleeVotes,
    cycle: tuple[CycleMember, ...] | None,
    unclaimed: tuple[BranchId, ...] = (),
    *,
    outside: bool,
) -> VotesMessage:
    branches = tuple(WireBranch.from_branch(branch) for branch in votes.branches)
    if cycle and len(msgspec.json.encode(cycle)) > MAX_CYCLE_BYTES:
        cycle = tuple(msgspec.structs.replace(member, statement="") for member in cycle)
        cycle = cycle if len(msgspec.json.encode(cycle)) <= MAX_CYCLE_BYTES else ()
    refusal = votes.refusal[:MAX_REASON_LENGTH]
    return VotesMessage(
        call,
        branches,
        refusal,
        votes.retryable,
        outside,
        cycle,
        unclaimed[:MAX_UNCLAIMED_BRANCHES],
        votes.committing_last,
    )


def declare_calls_independent() -> None:
    """Declare that the running endpoint need not see the writes of its transaction's earlier calls.

    Each call has its own database transaction. By default, the caller's transaction aborts if a
    call reads a table that an earlier call has written. Call this function in an endpoint whose
    reads do not depend on those writes, for example because each call reads only its own row.

    The declaration covers the current request, but not the services that it calls in turn. It has
    no effect in a request that has not joined a caller's transaction.
    """
    if isinstance(transaction := current(), CalleeTransaction):
        transaction.tables.is_independent = True
