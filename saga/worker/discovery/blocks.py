"""Remember and report the sagas that cannot continue in this process."""

from __future__ import annotations

import logging

from syncpoint.coordinator.members.jobs import RoundResult
from syncpoint.coordinator.model import RunId

from ...log_records import log_saga
from ..driver import PARKED_REASON
from ..election import WorkerElection
from .watch_list import Block, WatchList


class BlockedSagas:
    """The blocks in one engine's watch list."""

    def __init__(self, watched: WatchList, election: WorkerElection) -> None:
        self._watched = watched
        self._election = election

    def mark(
        self, saga: str, run: RunId, entries: int, reason: str, *, is_temporary: bool = False
    ) -> None:
        """Skip the saga in this process until its journal grows; see `Block`."""
        record = self._watched.watch(run)
        block = Block(entries, reason, is_temporary)
        if is_temporary and record.block == block:
            return  # every scan retries it, and one warning is enough
        record.block = block
        if reason != PARKED_REASON:
            self.ask_for_help()
        message = "it cannot continue in this process: {why}"
        log_saga(logging.WARNING, "left", saga, run, message, why=reason)

    def ask_for_help(self) -> None:
        """If elected, ask other processes to look for a saga whose key or code they may have."""
        if self._election.is_elected():
            self._election.scan_job.note(RoundResult.FAILED)

    def explain(self, run: RunId, entries: int) -> str:
        """Return why the saga cannot continue here at this journal length, or an empty string."""
        record = self._watched.get(run)
        if record is None or record.block is None or record.block.entries != entries:
            return ""
        return record.block.reason

    def list_rejected(self) -> list[RunId]:
        """Return the sagas that this process has reported as needing another one."""
        return [
            run
            for run, record in self._watched.items()
            if (record.block is not None and record.block.reason != PARKED_REASON)
            or (record.inactivity is not None and record.inactivity.has_warned)
        ]
