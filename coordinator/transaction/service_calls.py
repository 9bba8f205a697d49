"""`ServiceCalls`: what a transaction knows about its calls of other services."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import cached_property

from ..errors import OutcomeUnknown
from .stale_reads import CallHistory


class ServiceCalls:
    """The calls of one transaction, and the work that they may have done outside it."""

    has_called = False
    """True once the transaction has called a service."""
    outage_status: int | None = None
    """The status of the latest call, if it failed for a temporary reason before any work."""

    def __init__(self) -> None:
        self.outside_work_checks: list[Callable[[], Awaitable[None]]] = []
        """Run after the body, to find out whether a service has worked outside the transaction."""
        self.unknown_outcomes: dict[str, OutcomeUnknown] = {}
        """An error for each call for which that could not be ruled out."""

    @cached_property
    def history(self) -> CallHistory:
        """The tables that the calls have used."""
        return CallHistory()

    async def check_outside_work(self) -> OutcomeUnknown | None:
        """Return the error to raise if some work may persist regardless of the decision."""
        checks, self.outside_work_checks = self.outside_work_checks, []
        await asyncio.gather(*(check() for check in checks))
        return next(iter(self.unknown_outcomes.values()), None)
