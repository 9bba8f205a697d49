"""Keep services off a log whose servers are known to lose acknowledged decisions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol, runtime_checkable

from ..errors import ConfigurationError
from ..participant import Finding
from .base import Log

_is_tolerated: ContextVar[bool] = ContextVar("syncpoint_tolerates_unsafe_servers", default=False)


@runtime_checkable
class VersionedLog(Protocol):
    """A log in a store of which some versions lose writes."""

    async def find_unsafe_version(self) -> Finding | None:
        """Return a finding if a reachable server of the open log runs such a version."""


async def reject_unsafe_servers(log: Log) -> None:
    """Raise `ConfigurationError` if the open log's servers can lose decisions."""
    if _is_tolerated.get() or not isinstance(log, VersionedLog):
        return
    if finding := await log.find_unsafe_version():
        raise ConfigurationError(
            f"the decision log {log.location} is unsafe: {finding.message}. Fix: {finding.fix}, or "
            "move the log with `syncpoint log copy`"
        )


@contextmanager
def tolerate_unsafe_servers() -> Iterator[None]:
    """Let a command open such a log, so that an operator can finish its transactions."""
    token = _is_tolerated.set(True)
    try:
        yield
    finally:
        _is_tolerated.reset(token)
