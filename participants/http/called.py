"""Framework-independent logic of a called service: validate calls, vote and run phase two."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import Engine, now_ms
from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    Ending,
    LogId,
    TransactionId,
    id_time_ms,
    parse_transaction_id,
)
from syncpoint.coordinator.participant import Participant
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.runtime.logs import log_event, log_transaction
from syncpoint.coordinator.transaction.called import CalledTransaction, Votes
from syncpoint.coordinator.transaction.decorator import another_attempt_may_help, causes
from syncpoint.participants.http.fencing import FENCE_HEADER, lost_lock, read_fences
from syncpoint.participants.http.lately import Lately
from syncpoint.participants.http.messages import (
    Answer,
    Call,
    Ended,
    Forged,
    MessageRefused,
    Prepared,
    Seal,
    SecondPhase,
)

logger = logging.getLogger("syncpoint.http")

REASON_LENGTH_MOST = 500
ANSWER_BYTES_MOST = 4 * 1024 * 1024
"""The votes are sent in a response header, so the body is buffered until they are known."""

TOO_LONG = (
    f"the response to a call within a transaction is longer than {ANSWER_BYTES_MOST} bytes, and "
    "must be buffered until the votes are sent: make it shorter, or stream it outside the "
    "transaction"
)


MAY_HOLD_IT_ITSELF = (
    ". The transaction itself may hold that lock, in another call: calls do not see each other's "
    "work, so let one call do all the work on a row, also where the called service calls back"
)
_LOCK_NOT_AVAILABLE = "55P03"  # SQLSTATE of a lock timeout


class CallRefused(Exception):
    """A request was rejected before any work was done. `status` is the HTTP status code."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


class CalledService:
    """Logic shared by the ASGI and WSGI middleware. `secret` is the cluster's shared secret."""

    def __init__(self, coordinator: Coordinator, secret: str) -> None:
        if not isinstance(coordinator, Coordinator):
            raise ConfigurationError(
                f"coordinator is {coordinator!r}: give the Coordinator whose participants the "
                "service works with"
            )
        self.coordinator = coordinator
        self._seal = Seal(secret)
        self._running: dict[str, tuple[TransactionId, CalledTransaction]] = {}
        self._ending: set[asyncio.Task[str]] = set()
        # Keyed by call or branch id, and local to this process. Work that another process of the
        # service cannot finish without these entries is left to the recovery sweep.
        seconds = 2 * coordinator.settings.timeout_max
        self._prepared: Lately[str, tuple[Branch, ...]] = Lately(seconds)
        self._given_up: Lately[str, None] = Lately(seconds)
        self._beyond: Lately[BranchId, Participant] = Lately(seconds)
        """The downstream service that finishes each branch prepared by a nested call."""

    async def refuse_former_holder(self, header: str | None) -> None:
        """Raise `CallRejected` if the fencing header names a lock that the caller has lost."""
        if header is None:
            return
        with _telling():
            try:
                fences = read_fences(header)
            except ValueError as error:
                raise CallRefused(400, f"header {FENCE_HEADER} refused: {error}") from error
            engine = self.coordinator.engine()
            if lost := await lost_lock(engine.log, engine.identity.id, fences):
                raise CallRefused(409, f"lock {lost!r} has been released or has another holder")

    def begin(
        self, header: str, trace: str | None, *, blocking: bool | None = None
    ) -> tuple[CalledTransaction, str]:
        """Join the transaction named in `header`. Must run on the coordinator's event loop.

        `trace` is the `traceparent` header. Returns the transaction and the call id to pass to
        `end`. Raises `CallRejected`.
        """
        with _telling():
            return self._begin(header, trace, blocking)

    def _begin(
        self, header: str, trace: str | None, blocking: bool | None
    ) -> tuple[CalledTransaction, str]:
        engine = self.coordinator.engine()
        try:
            call = self._seal.read(header, Call)
            transaction_id = parse_transaction_id(call.transaction)
        except (MessageRefused, ValueError) as error:
            status = 403 if isinstance(error, Forged) else 400
            raise CallRefused(status, f"header refused: {error}") from error
        _refuse_other_log(engine, call.log)
        age = (now_ms() - id_time_ms(transaction_id)) / 1000
        max_timeout = engine.settings.timeout_max
        if transaction_id < engine.horizon or age > 2 * max_timeout:
            raise CallRefused(
                410,
                f"transaction {transaction_id} began {age:.0f} s ago, and none of this "
                "cluster lasts longer "
                f"than {max_timeout:g} s: it was decided long ago",
            )
        if not 0 < call.seconds <= max_timeout:
            raise CallRefused(
                408,
                f"transaction {transaction_id} has {call.seconds:g} s left: its deadline "
                "has passed",
            )
        if call.call in self._given_up:
            raise CallRefused(409, "the caller abandoned this call before it arrived")
        if call.call in self._running or call.call in self._prepared:
            raise CallRefused(503, "this call was already served: an intermediary has repeated it")
        headers = {"traceparent": trace} if trace else None
        transaction = CalledTransaction(
            engine, transaction_id, call.seconds, blocking=blocking, headers=headers
        )
        self._running[call.call] = transaction_id, transaction
        return transaction, call.call

    async def end(self, call: str, status: int, error: BaseException | None) -> str:
        """Prepare or roll back the call's work, and return the value of the votes header.

        `status` is the handler's response status; an error status rolls back any work. The
        operation completes even if the caller is cancelled, and the votes are then discarded.
        """
        task = asyncio.get_running_loop().create_task(self._end(call, status, error))
        self._ending.add(task)
        task.add_done_callback(self._ending.discard)
        return await asyncio.shield(task)

    async def _end(self, call: str, status: int, error: BaseException | None) -> str:
        transaction_id, transaction = self._running[call]
        if error is None and status >= 400 and transaction.has_worked:
            error = TransactionAborted(f"the service answered {status} after it had begun to work")
        unknown = await transaction.hooks.outside()
        error = unknown or transaction.doomed_by or error
        if error is not None:
            hint = MAY_HOLD_IT_ITSELF if any(map(_is_lock_timeout, causes(error))) else ""
            retryable = unknown is None and (bool(hint) or another_attempt_may_help(error))
            reason = str(error) or type(error).__name__
            error = TransactionAborted(reason + hint, retryable=retryable)
        try:
            votes = await transaction.answer(error)
        finally:
            del self._running[call]
        for branch, service in transaction.elsewhere.items():
            self._beyond.put(branch, service)
        self._prepared.put(call, votes.branches)
        if call in self._given_up:
            await self._end_all(self.coordinator.engine(), (), votes.branches)
        if votes.refusal:
            log_transaction(
                logger, logging.DEBUG, transaction_id, "voted-no", "a call ends without its work"
            )
        failpoint.reach("answer:before", transaction)
        return self._seal.sign(_answer(call, votes, outside=unknown is not None))

    async def second_phase(self, body: bytes, *, carried: bool) -> str:
        """Commit or roll back branches as the request in `body` says. Raises `CallRejected`.

        `has_call_header` is whether the request arrived with `CALL_HEADER`.
        """
        with _telling():
            return await self._second_phase(body, carried)

    async def _second_phase(self, body: bytes, has_call_header: bool) -> str:
        engine = self.coordinator.engine()
        try:
            request = self._seal.read(body.decode("ascii", "replace"), SecondPhase)
            commit = [item.branch for item in request.commit]
            rollback = [item.branch for item in request.rollback]
        except MessageRefused as error:
            raise CallRefused(403, f"second phase refused: {error}") from error
        _refuse_other_log(engine, request.log)
        failpoint.reach("second-phase:before", engine)
        known = tuple(
            call for call in request.given_up if call in self._running or call in self._prepared
        )
        for call in request.given_up:
            self._given_up.put(call, None)
            if call in self._running:
                self._running[call][1].give_up("its caller has abandoned this call")
            rollback += self._prepared.get(call) or ()
        endings, errors = await self._end_all(engine, commit, rollback)
        if commit:
            engine.told(request.transaction)
        failpoint.reach("second-phase:after", engine)
        return self._seal.sign(Ended(request.transaction, endings, errors, known, has_call_header))

    async def _end_all(
        self, engine: Engine, commit: Iterable[Branch], rollback: Iterable[Branch]
    ) -> tuple[dict[BranchId, Ending], str]:
        """Return the outcome of each finished branch, and the errors of the others."""
        endings: dict[BranchId, Ending] = {}
        errors: list[str] = []

        async def end(branch: Branch, *, is_commit: bool) -> None:
            local = engine.participants.get(branch.participant)
            participant = self._beyond.get(branch.id) or local
            if participant is None:
                errors.append(f"this service has no participant {branch.participant!r}")
                return
            try:
                call = participant.commit if is_commit else participant.rollback
                endings[branch.id] = await call(branch)
            except Exception as error:
                errors.append(f"{branch.participant}: {error}")

        await asyncio.gather(
            *(end(item, is_commit=True) for item in commit),
            *(end(item, is_commit=False) for item in rollback),
        )
        return endings, "; ".join(errors)


@contextmanager
def _telling() -> Iterator[None]:
    """Log rejected calls, which point to untrusted callers or misconfigured services."""
    try:
        yield
    except CallRefused as rejected:
        reason = str(rejected)
        message = "a call was refused: %s"
        log_event(logger, logging.WARNING, "call-refused", message, reason, reason=reason)
        raise


def _is_lock_timeout(error: BaseException) -> bool:
    return getattr(error, "sqlstate", None) == _LOCK_NOT_AVAILABLE


def _refuse_other_log(engine: Engine, log: LogId) -> None:
    if log != engine.identity.id:
        raise CallRefused(
            409,
            f"the caller's transactions are decided in log {log}, and this service uses log "
            f"{engine.identity.id}: give both the same log, since no other could decide for both",
        )


def _answer(call: str, votes: Votes, *, outside: bool) -> Answer:
    branches = tuple(Prepared.of(branch) for branch in votes.branches)
    return Answer(call, branches, votes.refusal[:REASON_LENGTH_MOST], votes.retryable, outside)
