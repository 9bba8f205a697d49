"""The caller's state for one service in one transaction: its calls, votes and phase two."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from functools import partial

import httpx

from syncpoint.coordinator.errors import OutcomeUnknown, TransactionAborted, TransactionError
from syncpoint.coordinator.model import FINISHED, Branch, Ending, EndingKind
from syncpoint.coordinator.transaction.called import enlist_votes, log_of
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.participants.http.messages import (
    CALL_HEADER,
    PROBE,
    REFUSED_HEADER,
    SECOND_PHASE_PATH,
    VOTES_HEADER,
    Answer,
    Call,
    Ended,
    MessageRefused,
    Prepared,
    Seal,
    SecondPhase,
)

SECOND_PHASE_SECONDS_MOST = 10.0
ASKING_SECONDS_MOST = 2.0
_CHANGE_NOTHING = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})
_NOT_SENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)
_IN_TIME = {"timeout": httpx.Timeout(SECOND_PHASE_SECONDS_MOST).as_dict()}


def address_of(base: httpx.URL) -> httpx.URL:
    """Return the URL at which a service accepts second-phase requests."""
    return base.copy_with(path=base.path.rstrip("/") + SECOND_PHASE_PATH)


class Service:
    """A called service, as seen by one transaction. Used on the transaction's event loop.

    In phase two it acts as a proxy for the service's participants. Branches that finish at the same
    time share one request.
    """

    def __init__(
        self,
        base: httpx.URL,
        transaction: GlobalTransaction,
        signer: Seal,
        sender: httpx.AsyncBaseTransport,
        urls_that_voted: set[str],
    ) -> None:
        """`urls_that_voted` is the shared set of services that have voted in any transaction."""
        self.name = str(base)
        self._address = address_of(base)
        # Keep no reference to the transaction, which is the weak key for this object.
        self._decisions = log_of(transaction)
        self._log = transaction.log_id
        self._id = transaction.id  # reading the id forces the commit to be logged
        self._seal = signer
        self._sender = sender
        self._has_voted = urls_that_voted
        self._calls: dict[str, str] = {}
        """The URL of each unanswered call, by call id."""
        self._lost: set[str] = set()
        self._commit: list[Branch] = []
        self._rollback: list[Branch] = []
        self._sending: asyncio.Task[Ended] | None = None
        self._is_carried = False
        """True once `CALL_HEADER` is known to have reached the service in this transaction."""

    # Calls.

    @property
    def waits(self) -> Sequence[str]:
        """A description of each unanswered call, for timeout messages."""
        return [f"{address} had not answered" for address in self._calls.values()]

    async def begin(self, transaction: GlobalTransaction, url: httpx.URL) -> Call:
        """Register a new call and return the message for its header.

        If an earlier response was lost, first have the service roll back that call, which may hold
        row locks that this one needs.
        """
        if self._lost:
            abandoned, self._lost = tuple(self._lost), set()
            try:
                await self._tell(SecondPhase(self._log, self._id, given_up=abandoned))
            except (httpx.HTTPError, TransactionError):
                self._lost |= {*abandoned}  # the call itself will show if the service is up
        seconds = transaction.deadline - asyncio.get_running_loop().time()
        call = secrets.token_hex(8)
        self._calls[call] = f"{url.scheme}://{url.netloc.decode()}{url.path}"
        return Call(self._log, self._id, call, max(seconds, 0.0))

    def lose(
        self, transaction: GlobalTransaction, call: Call, method: str, error: BaseException
    ) -> None:
        """Record that a call got no response. The decision will not include its branches."""
        self._calls.pop(call.call, None)
        self._lost.add(call.call)
        if method not in _CHANGE_NOTHING:
            was_sent = not isinstance(error, _NOT_SENT)
            transaction.hooks.doubts.append(partial(self._doubt, transaction, call, was_sent))

    async def _doubt(self, transaction: GlobalTransaction, call: Call, was_sent: bool) -> None:
        """Doom the transaction if a lost call may have been served outside it.

        If the service cannot be queried, the call counts as inside if the service has ever voted.
        """
        if self._is_carried:
            return
        remaining = transaction.deadline - asyncio.get_running_loop().time()
        result = await self._ask(call, remaining / 4 if remaining > 0 else ASKING_SECONDS_MOST)
        if result is None:
            may_be_outside = was_sent and self.name not in self._has_voted
        else:
            may_be_outside = result.carried is False and call.call not in result.known
        if may_be_outside:
            unknown = self._note_outside(transaction, call, "has not answered")
            transaction.doom(TransactionAborted(str(unknown), transaction_id=self._id))

    async def take(
        self,
        transaction: GlobalTransaction,
        call: Call,
        method: str,
        status: int,
        headers: httpx.Headers,
    ) -> None:
        """Add a response's votes to the transaction, or doom the transaction with the reason.

        Raises `TransactionError` if the commit or rollback started before the response arrived, and
        `OutcomeUnknown` if the service may have worked outside the transaction.
        """
        self._calls.pop(call.call, None)
        may_be_outside = (
            method not in _CHANGE_NOTHING
            and VOTES_HEADER not in headers
            and REFUSED_HEADER not in headers
        )
        if may_be_outside:  # until the service confirms otherwise
            self._note_outside(transaction, call, f"answered {status} without votes")
        try:
            votes = self._read(call, status, headers)
        except MessageRefused as error:
            self._lost.add(call.call)
            reason = f"{self.name} answered {status}, but {error}"
            transaction.doom(
                TransactionAborted(reason, transaction_id=self._id, retryable=status == 503)
            )
            if may_be_outside and not await self._was_inside(call, status):
                raise transaction.hooks.unknown[call.call] from None
            transaction.hooks.unknown.pop(call.call, None)
            return
        self._is_carried = True
        self._has_voted.add(self.name)
        if votes.refusal:
            reason = f"{self.name} cannot commit: {votes.refusal}"
            cause = TransactionAborted(reason, transaction_id=self._id, retryable=votes.retryable)
            transaction.doom(cause)
            if votes.outside:
                unknown = self._unknown(reason)
                transaction.hooks.unknown[call.call] = unknown
                raise unknown
            return
        branches = [wire_branch.branch for wire_branch in votes.branches]
        if branches:
            enlist_votes(transaction, branches, self)

    def _note_outside(
        self, transaction: GlobalTransaction, call: Call, problem: str
    ) -> OutcomeUnknown:
        """Record, and return as an error, that the service may have committed on its own."""
        unknown = self._unknown(
            f"{self.name} {problem}. If it has no TransactionMiddleware, or a proxy on the "
            "way drops "
            f"the header {CALL_HEADER}, it has committed its work outside the transaction; "
            "everything else is rolled back (`syncpoint check` detects this)"
        )
        transaction.hooks.unknown[call.call] = unknown
        return unknown

    def _unknown(self, reason: str) -> OutcomeUnknown:
        where = "at what that service did"
        return OutcomeUnknown(reason, transaction_id=self._id, recorded=False, where=where)

    async def _was_inside(self, call: Call, status: int) -> bool:
        """Return whether a call that was answered without votes left no durable change.

        The process that served the call knows. For an error or a redirect, any process of the
        service can tell: if `CALL_HEADER` gets through, the service would have sent votes, so an
        intermediary responded. If the service cannot tell, whether it has voted before decides.
        """
        result = await self._ask(call)
        is_error = status >= 300
        if result is None:
            return status >= 500 and self.name in self._has_voted
        header_arrives = self.name in self._has_voted if result.carried is None else result.carried
        return call.call in result.known or (is_error and header_arrives)

    async def _ask(self, call: Call, seconds: float = ASKING_SECONDS_MOST) -> Ended | None:
        """Abandon a call and return what the service knows of it, or None if the query fails."""
        try:
            async with asyncio.timeout(min(seconds, ASKING_SECONDS_MOST)):
                result = await self._tell(SecondPhase(self._log, self._id, given_up=(call.call,)))
        except (httpx.HTTPError, TransactionError, TimeoutError):
            return None
        self._is_carried = self._is_carried or bool(result.carried)
        return result

    def _read(self, call: Call, status: int, headers: httpx.Headers) -> Answer:
        text = headers.get(VOTES_HEADER)
        if text is None:
            rejection = headers.get(REFUSED_HEADER)
            raise MessageRefused(
                f"it refused the transaction: {rejection}"
                if rejection
                else f"without its votes (the header {VOTES_HEADER}), so it is not known whether "
                "it has worked: either it has no TransactionMiddleware, or a proxy on the "
                "way drops the header"
            )
        votes = self._seal.read(text, Answer)
        if votes.call != call.call:
            raise MessageRefused("with the votes of another call: is there a cache on the way?")
        return votes

    # Phase two, as a proxy for the service's participants.

    async def commit(self, branch: Branch) -> Ending:
        """Commit a branch. Raises if the request fails, unless the service's sweep resolved it."""
        try:
            return await self._end(self._commit, branch)
        except (httpx.HTTPError, TransactionError):
            record = (await self._decisions.read(self._id)).record
            if record is None or branch.id in record.ended:
                return FINISHED
            for incident in await self._decisions.incidents():
                if incident.gid == str(branch.xid):  # its sweep opened an incident
                    return Ending(incident.kind or EndingKind.HEURISTIC_HAZARD, incident.evidence)
            raise

    async def rollback(self, branch: Branch) -> Ending:
        """Try once to roll back a branch. On failure the service's own sweep rolls it back."""
        try:
            return await self._end(self._rollback, branch)
        except (httpx.HTTPError, TransactionError) as error:
            return Ending(EndingKind.FINISHED, f"left to the sweep of {self.name}: {error}")

    async def _end(self, branches: list[Branch], branch: Branch) -> Ending:
        branches.append(branch)
        if self._sending is None:
            # The task starts after the other ready tasks have added their branches.
            self._sending = asyncio.get_running_loop().create_task(self._send())
        result = await asyncio.shield(self._sending)
        if branch.id not in result.endings:
            raise TransactionError(f"{self.name} has not ended branch {branch.xid}: {result.left}")
        return result.endings[branch.id]

    async def _send(self) -> Ended:
        commit, self._commit = tuple(map(Prepared.of, self._commit)), []
        rollback, self._rollback = tuple(map(Prepared.of, self._rollback)), []
        self._sending = None
        abandoned = tuple(self._lost | self._calls.keys())  # late responses no longer count
        return await self._tell(SecondPhase(self._log, self._id, commit, rollback, abandoned))

    async def _tell(self, message: SecondPhase) -> Ended:
        request = httpx.Request(
            "POST",
            self._address,
            content=self._seal.sign(message),
            headers={CALL_HEADER: PROBE},
            extensions=_IN_TIME,
        )
        response = await self._sender.handle_async_request(request)
        await response.aread()
        if response.status_code != 200:
            reason = (
                response.headers.get(REFUSED_HEADER) or "is its TransactionMiddleware installed?"
            )
            raise TransactionError(f"{self._address} answered {response.status_code}: {reason}")
        try:
            return self._seal.read(response.text, Ended)
        except MessageRefused as error:
            raise TransactionError(f"{self._address} answered, but {error}") from error
