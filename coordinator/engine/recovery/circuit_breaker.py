"""Limit the time that recovery spends on participants that could not list their branches."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from ...model import (
    Branch,
    BranchOutcome,
    Verdict,
)
from ...participant import (
    Participant,
    ask_last_resource,
)
from ..driver import DriverContext


class UnlistedParticipant:
    """A circuit breaker around a participant whose listing failed, for one recovery round.

    Listing can need more privileges or more servers than completing one branch, so requests are
    still sent. Each has a timeout. Once none has succeeded for that long, the remaining ones fail
    immediately, so a participant that hangs costs a round one timeout, not one per transaction.

    Args:
        participant: The participant, or None if it could not be opened.
        reason: The error of the listing, repeated by requests that are not sent.
        timeout: In seconds.
    """

    def __init__(self, participant: Participant | None, reason: str, timeout: float) -> None:
        self._participant = participant
        self._reason = reason
        self._timeout = timeout
        self._deadline: float | None = None

    async def commit(self, branch: Branch) -> BranchOutcome:
        return await self._request(lambda participant: participant.commit(branch))

    async def rollback(self, branch: Branch) -> BranchOutcome:
        return await self._request(lambda participant: participant.rollback(branch))

    async def ask(self, branch: Branch, *, commit: bool) -> Verdict:
        return await self._request(lambda target: ask_last_resource(target, branch, commit=commit))

    async def _request[T](self, send: Callable[[Participant], Awaitable[T]]) -> T:
        clock = asyncio.get_running_loop().time
        if self._deadline is None:
            self._deadline = clock() + self._timeout
        if self._participant is None or clock() >= self._deadline:
            raise ConnectionError(self._reason)
        try:
            async with asyncio.timeout(self._timeout):
                response = await send(self._participant)
        except TimeoutError as error:
            raise ConnectionError(self._reason) from error
        self._deadline = clock() + self._timeout
        return response


class CircuitBreakerContext:
    """A `DriverContext` in which some participants are replaced by circuit breakers."""

    def __init__(self, context: DriverContext, unlisted: Mapping[str, UnlistedParticipant]) -> None:
        self.participants = context.participants.with_substitutes(unlisted)
        self.log = context.log
        self.cluster = context.cluster
        self.stats = context.stats
        self.settings = context.settings
        self.completions = context.completions
        self.on_driver_done = context.on_driver_done
