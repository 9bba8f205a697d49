"""Warn before a log fills a store that keeps everything in memory."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Protocol, runtime_checkable

from ..errors import ConfigurationError, LogUnavailable
from ..participant import Finding
from ..runtime.log_setup import emit
from .base import Log

logger = logging.getLogger("syncpoint.log")

CHECK_INTERVAL = 3600.0
SHORTEN_ID_RETENTION = "lower saga_id_retention and run `syncpoint log shorten-retention`"


@runtime_checkable
class SpaceLimitedLog(Protocol):
    """A log whose store has room for only a few gigabytes."""

    async def find_space_shortage(self) -> Finding | None:
        """Return a finding if the open log's store is nearly full. Raises `LogUnavailable`."""


class SpaceMonitor:
    """Checks a log's space about once an hour, since the number of saga ids has no limit."""

    def __init__(self) -> None:
        self._due = 0.0

    async def check_if_due(self, log: Log) -> None:
        """Log a warning if the store is nearly full."""
        now = asyncio.get_running_loop().time()
        if now < self._due or not isinstance(log, SpaceLimitedLog):
            return
        self._due = now + CHECK_INTERVAL
        with suppress(LogUnavailable, ConfigurationError):  # the log's other users report these
            if (finding := await log.find_space_shortage()) is not None:
                message = "the decision log is running out of space: {why}. Fix: {fix}"
                fields = {"why": finding.message, "fix": finding.fix}
                emit(logger, logging.WARNING, "low-space", message, **fields)
