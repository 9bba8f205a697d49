"""List the server sessions of running branches for heartbeats, without any I/O.

`syncpoint show` and the dashboard use them to match a server's sessions to transactions.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ..model import Branch, BranchId, BranchSession
from ..participant import Participant, RunningBranchReporter, SessionControl

MAX_PUBLISHED_SESSIONS = 500
"""Keeps a heartbeat small. The oldest transactions are listed first."""


class BranchSessionLister:
    """Collects the sessions for one heartbeat, with the details in `identified`."""

    def __init__(
        self, participants: Mapping[str, Participant], identified: Mapping[BranchId, BranchSession]
    ) -> None:
        self._identified = identified
        self._participants = participants
        self._reporters: dict[str, RunningBranchReporter | SessionControl | None] = {}
        self._remaining = MAX_PUBLISHED_SESSIONS

    def list_sessions(self, branches: Iterable[Branch]) -> tuple[BranchSession, ...]:
        """Return the sessions of those branches that are still open, until the limit is reached."""
        if self._remaining <= 0:
            return ()
        sessions = tuple(
            self._identified.get(branch.id, session)
            for branch in branches
            if (reporter := self._get_reporter(branch.participant))
            and (session := reporter.find_session(branch.xid))
        )
        self._remaining -= len(sessions)
        return sessions

    def _get_reporter(self, name: str) -> RunningBranchReporter | SessionControl | None:
        if name not in self._reporters:  # checking a protocol is slow
            participant = self._participants.get(name)
            self._reporters[name] = (
                participant
                if isinstance(participant, RunningBranchReporter | SessionControl)
                else None
            )
        return self._reporters[name]
