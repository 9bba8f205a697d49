"""List the server sessions of running branches for heartbeats, without any I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cached_property

from ..model import Branch, BranchSession
from ..participant import LockWaitReporter, Participant, RunningBranchReporter

MAX_PUBLISHED_SESSIONS = 1000
"""Limits both lists of a heartbeat together. The oldest transactions are listed first."""


class BranchSessionLister:
    """Collects the sessions for one heartbeat."""

    def __init__(self, participants: Mapping[str, Participant]) -> None:
        self._participants = participants
        self._remaining = MAX_PUBLISHED_SESSIONS

    @cached_property  # checking a protocol is slow
    def _reporters(self) -> dict[str, RunningBranchReporter]:
        return {n: p for n, p in self._participants.items() if isinstance(p, RunningBranchReporter)}

    @cached_property
    def _wait_reporters(self) -> dict[str, LockWaitReporter]:
        return {n: p for n, p in self._participants.items() if isinstance(p, LockWaitReporter)}

    def list_sessions(self, branches: Iterable[Branch]) -> tuple[BranchSession, ...]:
        """Return the sessions of those branches that are still open, until the limit is reached."""
        if self._remaining <= 0:
            return ()
        sessions = tuple(
            session
            for branch in branches
            if (reporter := self._reporters.get(branch.participant))
            and (session := reporter.find_session(branch.xid))
        )
        self._remaining -= len(sessions)
        return sessions

    def list_activity(self, branches: Iterable[Branch]) -> list[tuple[str, str, bool]] | None:
        """Return `InFlightTransaction.activity`, which omits statements: they may quote data."""
        if self._remaining <= 0:
            return None
        activity = [
            (branch.participant, found.session, found.is_call)
            for branch in branches
            if (reporter := self._wait_reporters.get(branch.participant))
            and (found := reporter.describe_branch(branch.xid))
            and not (found.is_call and found.statement is None)
        ]
        self._remaining -= len(activity)
        return activity
