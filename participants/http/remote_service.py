"""Track a transaction's calls to one HTTP service, and commit or roll back the work done there.

The service prepares its branches before it responds, and returns their votes in a header, which
must carry the id of the call. Each vote is enlisted under the branch's own participant, so that the
service's recovery sweep can finish the branch from the decision record alone.

A service that votes no has rolled back the call, and returns no branches. So after a declared
refusal the transaction can commit without another request.

After the decision, one request completes all of the service's branches. A commit is repeated until
the log has their completion records. A rollback is sent once and then left to the sweep.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import ssl
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from ipaddress import IPv6Address
from typing import NamedTuple
from urllib.parse import quote, unquote, urlsplit

import certifi
import httpcore

from syncpoint.coordinator.engine.later_work import Stage
from syncpoint.coordinator.engine.limiter import ConcurrencySlot
from syncpoint.coordinator.errors import (
    OutcomeUnknown,
    Overloaded,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.model import FINISHED, Branch, BranchOutcome, BranchOutcomeKind
from syncpoint.coordinator.participant import BranchActivity
from syncpoint.coordinator.runtime.temporary_errors import FaultKind, record_fault
from syncpoint.coordinator.transaction.remote import (
    adopt_deadlock,
    enlist_votes,
    get_call_tables,
    register_call,
    reject_stale_read,
)
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from .call_queue import CallQueues, ClientPool
from .connection_pool import HTTPConnectionPool
from .messages import (
    CALL_HEADER,
    PROBE,
    REFUSED_HEADER,
    SECOND_PHASE_PATH,
    VOTES_HEADER,
    CallMessage,
    InvalidMessage,
    MessageSigner,
    SecondPhaseRequest,
    SecondPhaseResponse,
    VotesMessage,
    WireBranch,
)
from .redirects import SAFE_METHODS

SECOND_PHASE_TIMEOUT = 10.0
CALL_QUERY_TIMEOUT = 2.0
REFUSAL_STATUSES = frozenset(range(400, 500)) - {408}
"""The statuses that can be declared as refusals. After 408, the endpoint may still be running."""
_DEFAULT_PORTS = {"http": 80, "https": 443}
_TIMEOUTS = dict.fromkeys(("connect", "read", "write"), SECOND_PHASE_TIMEOUT)
_NO_RESPONSE = (httpcore.NetworkError, httpcore.ProtocolError, httpcore.TimeoutException, OSError)
_UNAVAILABLE_STATUSES = (502, 503, 504)
STAND_IN_HINT = "In a test, replace the service with syncpoint.testing.stand_in(), not with a mock"


class RemoteService:
    """A called service, as seen by one transaction. Used on the transaction's event loop.

    In phase two it acts as a proxy for the service's participants. Branches that finish at the same
    time share one request.
    """

    def __init__(
        self,
        base: Address,
        transaction: RunningTransaction,
        signer: MessageSigner,
        sender: DecisionSender,
        listed_urls: Sequence[Address],
        urls_that_voted: set[str],
        queues: CallQueues,
        refusals: Collection[int],
    ) -> None:
        """`urls_that_voted` is the shared set of services that have voted in any transaction."""
        self.name = str(base)
        self._address = base
        # Keep no reference to the transaction, which is the weak key for this object.
        self._decisions = transaction.engine.log
        self._log = transaction.log_id
        self._id = transaction.id  # reading the id forces the commit to be logged
        self._signer = signer
        self._sender = sender
        self._listed_urls = listed_urls
        self._urls_that_voted = urls_that_voted
        self._queues = queues
        self._refusals = refusals
        self._slots: dict[str, ConcurrencySlot] = {}
        """The slot of each call that uses a connection of the client's pool, by call id."""
        self._stages: dict[str, Stage] = {}
        self._pending_calls: dict[str, str] = {}
        """The URL of each unanswered call, by call id."""
        self._lost_calls: set[str] = set()
        self._has_lost_response = False
        self._commit: list[Branch] = []
        self._rollback: list[Branch] = []
        self._sending: asyncio.Task[SecondPhaseResponse] | None = None
        self._header_arrives = False
        """True once `CALL_HEADER` is known to have reached the service in this transaction."""

    # Calls.

    @property
    def waits(self) -> Sequence[str]:
        """A description of each unanswered call, for timeout messages."""
        return [f"{address} had not answered" for address in self._pending_calls.values()]

    @property
    def calls(self) -> Sequence[BranchActivity]:
        """The unanswered calls, for deadlock detection."""
        pending = self._pending_calls.items()
        return [BranchActivity("", url, int(call, 16), is_call=True) for call, url in pending]

    def is_listed(self, url: str) -> bool:
        """Return True if a request to `url` joins the transaction, at this or another service."""
        address = Address.parse(url)
        return any(base.contains(address) for base in self._listed_urls)

    async def begin(
        self, transaction: RunningTransaction, url: Address, pool: ClientPool | None
    ) -> CallMessage:
        """Register a new call, wait for its connection, and return the message for its header.

        If an earlier response was lost, first have the service roll back that call, which may hold
        row locks that this one needs. The caller must pass the message to `release_connection`.
        """
        transaction.calls.has_called = True
        call = secrets.token_hex(8)
        follows_call = register_call(transaction, call, str(url))  # before a wait reorders calls
        if self._lost_calls:
            abandoned = tuple(self._lost_calls)
            with suppress(TransactionError):  # the call itself will show if the service is up
                await self._post(SecondPhaseRequest(self._log, self._id, given_up=abandoned))
                self._lost_calls.difference_update(abandoned)
        stage = transaction.driver.begin_stage(self.name)
        seconds_after = transaction.engine.later_work.get_seconds(stage)
        seconds_after += transaction.admission.seconds_after
        if pool is not None:
            self._slots[call] = await self._queues.acquire(
                transaction, pool, self.name, seconds_after
            )
        self._stages[call] = stage
        seconds = transaction.deadline - asyncio.get_running_loop().time()
        self._pending_calls[call] = str(url)
        shortened_by = transaction.shortened_by
        return CallMessage(
            self._log,
            self._id,
            call,
            max(seconds, 0.0) + shortened_by,
            shortened_by,
            follows_call=follows_call,
            seconds_after=seconds_after,
        )

    def release_connection(self, call: CallMessage) -> None:
        """Let the next queued call begin, after this one has been answered or has failed."""
        if (stage := self._stages.pop(call.call, None)) is not None:
            stage.ended = asyncio.get_running_loop().time()
        if (slot := self._slots.pop(call.call, None)) is not None:
            slot.release()

    def record_lost_call(
        self, transaction: RunningTransaction, call: CallMessage, method: str, was_sent: bool
    ) -> None:
        """Record that a call got no response. The decision will not include its branches."""
        self._pending_calls.pop(call.call, None)
        self._lost_calls.add(call.call)
        self._has_lost_response = True
        if method not in SAFE_METHODS:
            transaction.calls.outside_work_checks.append(
                partial(self._check_lost_call, transaction, call, was_sent)
            )

    async def _check_lost_call(
        self, transaction: RunningTransaction, call: CallMessage, was_sent: bool
    ) -> None:
        """Doom the transaction if a lost call may have been served outside it.

        If the service cannot be queried, the call counts as inside if the service has ever voted.
        """
        if self._header_arrives:
            return
        remaining = transaction.deadline - asyncio.get_running_loop().time()
        result = await self._abandon_and_query(
            call, remaining / 4 if remaining > 0 else CALL_QUERY_TIMEOUT
        )
        if result is None:
            may_be_outside = was_sent and self.name not in self._urls_that_voted
        else:
            may_be_outside = not result.carried and call.call not in result.known
        if may_be_outside:
            unknown = self._record_unknown_outcome(transaction, call, "has not answered")
            transaction.doom(TransactionAborted(str(unknown), transaction_id=self._id))

    async def process_response(
        self,
        transaction: RunningTransaction,
        call: CallMessage,
        method: str,
        status: int,
        headers: Mapping[str, str],
    ) -> None:
        """Add a response's votes to the transaction, or doom the transaction with the reason.

        A declared refusal does neither.

        Raises `TransactionError` if the commit or rollback started before the response arrived,
        `OutcomeUnknown` if the service may have worked outside the transaction, `Overloaded` if it
        has rejected the call, and `TransactionAborted` if the service aborted it to end a deadlock,
        or a call has read a table that an earlier one wrote.
        """
        self._pending_calls.pop(call.call, None)
        may_be_outside = (
            method not in SAFE_METHODS
            and VOTES_HEADER not in headers
            and REFUSED_HEADER not in headers
        )
        if may_be_outside:  # until the service confirms otherwise
            self._record_unknown_outcome(transaction, call, f"answered {status} without votes")
        try:
            votes = self._read_votes(call, headers)
        except InvalidMessage as error:
            self._lost_calls.add(call.call)
            reason = f"{self.name} answered {status}, but {error}"
            retryable = status in _UNAVAILABLE_STATUSES
            cause = TransactionAborted(reason, transaction_id=self._id, retryable=retryable)
            if retryable:
                record_fault(cause, FaultKind.NO_RESPONSE)
            transaction.doom(cause)
            if may_be_outside and not await self._had_no_outside_effect(call, status):
                raise transaction.calls.unknown_outcomes[call.call] from None
            transaction.calls.unknown_outcomes.pop(call.call, None)
            return
        self._header_arrives = True
        self._urls_that_voted.add(self.name)
        if votes.refusal:
            may_continue = status in REFUSAL_STATUSES and _is_plain_refusal(votes)
            if may_continue and status in self._refusals:
                transaction.calls.outage_status = None
                # A refusal that may be due to a missed write is not the service's true answer.
                for reads in (votes.reads, votes.hidden_reads):
                    reject_stale_read(transaction, call.call, reads, {})
                return
            if (tables := get_call_tables(transaction)) is not None:
                tables.hidden_reads.update(votes.hidden_reads)  # this service may refuse in turn
            reason = f"{self.name} cannot commit: {votes.refusal}"
            if may_continue:
                reason += (
                    f". To roll back only a call with status {status}, declare it with "
                    f"Services(..., refusals=[{status}])"
                )
            if votes.cycle is not None and not (transaction.is_doomed or transaction.is_over):
                # Another worker may still hold a lost call's locks, which a new attempt is free of.
                retryable = votes.retryable or self._has_lost_response
                raise adopt_deadlock(
                    transaction, votes.cycle, reason, votes.unclaimed, retryable=retryable
                )
            # First, because the missed write may have caused the refusal.
            reject_stale_read(transaction, call.call, votes.reads, votes.writes)
            if votes.retry_after is not None:
                # Raised here, since the client's error for status 503 would be retried at once.
                overload = Overloaded(
                    reason,
                    transaction_id=self._id,
                    retry_after=votes.retry_after,
                    timed_out=votes.timed_out,
                )
                transaction.doom(overload)
                raise transaction.abort_cause or overload
            cause = TransactionAborted(reason, transaction_id=self._id, retryable=votes.retryable)
            transaction.doom(cause)
            if votes.outside:
                unknown = self._unknown_outcome(reason)
                transaction.calls.unknown_outcomes[call.call] = unknown
                raise unknown
            return
        transaction.calls.outage_status = status if votes.retryable else None
        branches = [wire_branch.branch for wire_branch in votes.branches]
        if branches:
            enlist_votes(transaction, branches, self, votes.last)
            if status in self._refusals:
                reason = (
                    f"{self.name} answered {status}, a declared refusal, but has prepared the "
                    "call's work: set that status inside its TransactionMiddleware, not in a proxy "
                    "or an outer middleware"
                )
                transaction.doom(TransactionAborted(reason, transaction_id=self._id))
            if not votes.unchanged:
                transaction.savepoints.note_work(f"the writes of the service {self.name}")
            elif (tables := get_call_tables(transaction)) is not None:
                tables.unchanged_branches.update(branch.id for branch in branches)
        reject_stale_read(transaction, call.call, votes.reads, votes.writes)

    def _record_unknown_outcome(
        self, transaction: RunningTransaction, call: CallMessage, problem: str
    ) -> OutcomeUnknown:
        """Record, and return as an error, that the service may have committed on its own."""
        unknown = self._unknown_outcome(
            f"{self.name} {problem}. If it has no TransactionMiddleware, or a proxy on the "
            "way drops "
            f"the header {CALL_HEADER}, it has committed its work outside the transaction; "
            "everything else is rolled back (`syncpoint check` detects this). " + STAND_IN_HINT
        )
        transaction.calls.unknown_outcomes[call.call] = unknown
        return unknown

    def _unknown_outcome(self, reason: str) -> OutcomeUnknown:
        where = "at what that service did"
        return OutcomeUnknown(reason, transaction_id=self._id, recorded=False, where=where)

    async def _had_no_outside_effect(self, call: CallMessage, status: int) -> bool:
        """Return whether a call whose response had no votes left no durable change.

        The process that served the call knows. For an error or a redirect, any process of the
        service can tell: if `CALL_HEADER` gets through, the service would have sent votes, so an
        intermediary responded. If the service cannot tell, whether it has voted before decides.
        """
        result = await self._abandon_and_query(call)
        is_error = status >= 300
        if result is None:
            return status >= 500 and self.name in self._urls_that_voted
        return call.call in result.known or (is_error and result.carried)

    async def _abandon_and_query(
        self, call: CallMessage, seconds: float = CALL_QUERY_TIMEOUT
    ) -> SecondPhaseResponse | None:
        """Abandon a call and return what the service knows of it, or None if the query fails."""
        try:
            async with asyncio.timeout(min(seconds, CALL_QUERY_TIMEOUT)):
                result = await self._post(
                    SecondPhaseRequest(self._log, self._id, given_up=(call.call,))
                )
        except TransactionError, TimeoutError:
            return None
        self._header_arrives = self._header_arrives or result.carried
        return result

    def _read_votes(self, call: CallMessage, headers: Mapping[str, str]) -> VotesMessage:
        text = headers.get(VOTES_HEADER)
        if text is None:
            rejection = headers.get(REFUSED_HEADER)
            raise InvalidMessage(
                f"it refused the transaction: {rejection}"
                if rejection
                else f"without its votes (the header {VOTES_HEADER}), so it is not known whether "
                "it has worked: either it has no TransactionMiddleware, or a proxy on the "
                f"way drops the header. {STAND_IN_HINT}"
            )
        votes = self._signer.verify(text, VotesMessage)
        if votes.call != call.call:
            raise InvalidMessage("with the votes of another call: is there a cache on the way?")
        return votes

    # Phase two, as a proxy for the service's participants.

    async def commit(self, branch: Branch) -> BranchOutcome:
        """Commit a branch. Raises if the request fails, unless the service's sweep resolved it."""
        try:
            return await self._finish(self._commit, branch)
        except TransactionError:
            record = (await self._decisions.read(self._id)).record
            # A commit record is purged only after all of its branches have finished.
            if record is None or branch.id in record.ended:
                return FINISHED
            for incident in await self._decisions.incidents():
                if incident.gid == str(branch.xid):  # its sweep opened an incident
                    return BranchOutcome(
                        incident.kind or BranchOutcomeKind.HEURISTIC_HAZARD, incident.evidence
                    )
            raise

    async def rollback(self, branch: Branch) -> BranchOutcome:
        """Try once to roll back a branch. On failure the service's own sweep rolls it back."""
        try:
            return await self._finish(self._rollback, branch)
        except TransactionError as error:
            return BranchOutcome(
                BranchOutcomeKind.FINISHED, f"left to the sweep of {self.name}: {error}"
            )

    async def _finish(self, branches: list[Branch], branch: Branch) -> BranchOutcome:
        branches.append(branch)
        if self._sending is None:
            # The task starts after the other ready tasks have added their branches.
            self._sending = asyncio.get_running_loop().create_task(self._send_batch())
        # Other branches wait for the same request, so a cancellation must not stop it.
        result = await asyncio.shield(self._sending)
        if branch.id not in result.endings:
            raise TransactionError(f"{self.name} has not ended branch {branch.xid}: {result.left}")
        return result.endings[branch.id]

    async def _send_batch(self) -> SecondPhaseResponse:
        commit = tuple(map(WireBranch.from_branch, self._commit))
        rollback = tuple(map(WireBranch.from_branch, self._rollback))
        # Reset before the request, so that a branch that is added meanwhile starts another.
        self._commit = []
        self._rollback = []
        self._sending = None
        # The transaction is decided, so the votes of a late response no longer count.
        abandoned = tuple(self._lost_calls | self._pending_calls.keys())
        return await self._post(
            SecondPhaseRequest(self._log, self._id, commit, rollback, abandoned)
        )

    async def _post(self, message: SecondPhaseRequest) -> SecondPhaseResponse:
        status, headers, text = await self._sender.post(self._address, self._signer.sign(message))
        if status != 200:
            reason = headers.get(REFUSED_HEADER) or "is its TransactionMiddleware installed?"
            raise TransactionError(f"{self._address} answered {status}: {reason}")
        try:
            return self._signer.verify(text, SecondPhaseResponse)
        except InvalidMessage as error:
            raise TransactionError(f"{self._address} answered, but {error}") from error


def _is_plain_refusal(votes: VotesMessage) -> bool:
    """Return whether a no vote has left no work behind, and would be the same in a new attempt."""
    is_temporary = votes.retryable or votes.retry_after is not None
    return not (is_temporary or votes.outside) and votes.cycle is None


class Address(NamedTuple):
    """A URL without credentials and query, in a form that is the same for all HTTP clients."""

    origin: str
    path: str

    @classmethod
    def parse(cls, url: object) -> Address:
        parts = urlsplit(str(url))
        host = parts.hostname or ""
        host = f"[{IPv6Address(host)}]" if ":" in host else host  # aiohttp shortens it
        port = "" if parts.port in (None, _DEFAULT_PORTS.get(parts.scheme)) else f":{parts.port}"
        return cls(f"{parts.scheme}://{host}{port}", unquote(parts.path) or "/")

    def contains(self, other: Address) -> bool:
        prefix = self.path.rstrip("/") + "/"
        return self.origin == other.origin and f"{other.path}/".startswith(prefix)

    def __str__(self) -> str:
        return self.origin + quote(self.path, safe="/:@!$&'()*+,;=")


class DecisionSender:
    """Connections for second-phase requests, independent of the application's HTTP client."""

    def __init__(self, verify: ssl.SSLContext | bool | str, keepalive: float) -> None:
        if isinstance(verify, ssl.SSLContext):
            tls = verify
        elif verify:
            path = certifi.where() if verify is True else verify
            file, directory = (None, path) if os.path.isdir(path) else (path, None)
            tls = ssl.create_default_context(cafile=file, capath=directory)
        else:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            tls.check_hostname = False
            tls.verify_mode = ssl.CERT_NONE
        create = partial(httpcore.AsyncConnectionPool, tls, keepalive_expiry=keepalive)
        self.pools: dict[Address, HTTPConnectionPool[httpcore.AsyncConnectionPool]] = defaultdict(
            lambda: HTTPConnectionPool(create, keepalive)
        )
        """A pool for each service, so that a stalled one does not delay the others' decisions."""

    async def aclose(self) -> None:
        async with AsyncExitStack() as stack:
            for pool in self.pools.values():
                stack.push_async_callback(pool.aclose)

    async def post(self, base: Address, body: str) -> tuple[int, Mapping[str, str], str]:
        """Return a response's status, title-case headers and text, or raise `TransactionError`."""
        try:
            response = await self._send(base, body)
        except _NO_RESPONSE as error:
            raise TransactionError(
                f"{base} does not answer: {str(error) or type(error).__name__}"
            ) from error
        headers = {k.decode().title(): v.decode(errors="replace") for k, v in response.headers}
        return response.status, headers, response.content.decode(errors="replace")

    async def _send(self, base: Address, body: str) -> httpcore.Response:
        pool = self.pools[base]
        connection = await pool.acquire(base.origin, SECOND_PHASE_TIMEOUT)
        try:
            response = await connection.request(
                "POST",
                str(base).rstrip("/") + SECOND_PHASE_PATH,
                headers={"Host": base.origin.partition("//")[2], CALL_HEADER: PROBE},
                content=body.encode(),
                extensions={"timeout": _TIMEOUTS},
            )
        except BaseException:
            await pool.discard(connection)
            raise
        await pool.release(connection)
        return response
