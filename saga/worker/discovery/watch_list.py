"""A worker's in-memory records about the sagas that it may take over, or cannot continue.

Between its periodic scans of the log (see `scanner`), a worker must remember facts that the log
lacks, such as how long it has seen a journal unchanged, or why it could not run a saga.

A record is kept while scans list its saga. They omit ended sagas, those that were unloaded from
memory to wait in the log, and most of the queue, so the number of records does not grow with a
backlog.
"""

from __future__ import annotations

from collections.abc import Container, ItemsView

import msgspec

from syncpoint.coordinator.model import MemberId, RunId


class WatchList:
    """One `WatchedSaga` per run. A saga that starts here and ends normally needs none."""

    def __init__(self) -> None:
        self._records: dict[RunId, WatchedSaga] = {}
        self._scans = 0
        self.get = self._records.get
        self.changing_owner = 0
        """The number of records with `is_changing_owner`, which every takeover reads."""
        self.alive: set[MemberId] = set()
        """The members that were live in the last scan, or have joined since."""

    def items(self) -> ItemsView[RunId, WatchedSaga]:
        """Return all runs with their records."""
        return self._records.items()

    def watch(self, run: RunId) -> WatchedSaga:
        """Return a saga's record for an update, creating it if necessary."""
        record = self._records.get(run)
        if record is None:
            record = self._records[run] = WatchedSaga()
        record.updated_in_scan = self._scans
        return record

    def get_block(self, run: RunId) -> Block | None:
        """Return the last reason for which the saga could not continue here, if any."""
        record = self._records.get(run)
        return None if record is None else record.block

    def is_changing_owner(self, run: RunId) -> bool:
        """Return whether this process is writing an entry that takes or unloads the saga."""
        record = self._records.get(run)
        return record is not None and record.is_changing_owner

    def begin_owner_change(self, run: RunId) -> None:
        """Keep scans and the queue from taking the saga until `end_owner_change`. Idempotent."""
        if not self.is_changing_owner(run):
            self.watch(run).is_changing_owner = True
            self.changing_owner += 1

    def end_owner_change(self, run: RunId) -> None:
        """Undo `begin_owner_change`, if it was called."""
        if self.is_changing_owner(run):
            self.watch(run).is_changing_owner = False
            self.changing_owner -= 1

    def hand_over(self, run: RunId, reason: str) -> None:
        """Release the saga at the next scan, because it needs newer code."""
        self.watch(run).handover = Handover(reason)

    def schedule_retake(self, run: RunId) -> None:
        """Let the next scan take the saga over again, unless another live member owns it."""
        self.watch(run).should_retake = True

    def needs_scan(self, driven: Container[RunId]) -> bool:
        """Return whether a saga of this process waits for a scan, to be retaken or released."""
        return any(
            (record.should_retake and run not in driven)
            or (record.handover is not None and record.handover.checked_entries is None)
            for run, record in self._records.items()
        )

    def begin_scan(self) -> None:
        """Note that a scan is about to read its first page."""
        self._scans += 1

    def end_scan(
        self, listed: Container[RunId], driven: Container[RunId], awaited: Container[RunId]
    ) -> None:
        """Forget the sagas that a complete scan has not listed, unless it may have missed them."""
        for run in [run for run in self._records if run not in listed]:
            record = self._records[run]
            if run in driven or record.is_changing_owner or record.updated_in_scan == self._scans:
                continue  # it may have been started or claimed after its page was read
            self.forget(run)
            if run in awaited and record.block is not None:
                self.watch(run).block = record.block  # its caller has yet to read the reason

    def forget(self, run: RunId) -> None:
        """Delete the record of a saga that scans no longer list."""
        self.end_owner_change(run)
        self._records.pop(run, None)


class WatchedSaga(msgspec.Struct, gc=False):
    """The facts about one run that only this process knows.

    Attributes:
        inactivity: Set while scans list the saga and it has no driver here.
        block: Set if the saga could not continue here.
        handover: Set if the saga needs newer code.
        should_retake: It lost its driver here, and the journal may still name this process.
        may_have_note: This process may have noted a takeover, which a clean shutdown must close.
        is_changing_owner: This process is writing a takeover note, or is unloading the saga.
        updated_in_scan: The number of scans that had begun at the last update.
    """

    inactivity: JournalInactivity | None = None
    block: Block | None = None
    handover: Handover | None = None
    should_retake: bool = False
    may_have_note: bool = False
    is_changing_owner: bool = False
    updated_in_scan: int = 0


class JournalInactivity(msgspec.Struct, gc=False):
    """A period in which a saga's journal has not grown.

    Once the saga has been found without a live owner, events and cancellations do not end it.

    Attributes:
        entries: The journal's length.
        since: The event loop time at which the period was first observed.
        owner: The saga's owner, once it has been read. Empty if it has none.
        takeover_timeout: Seconds of inactivity after which the saga is taken from a live owner.
        has_warned: This process has reported that the saga waits for another service.
        has_reported_grace: It has reported that a silent owner keeps the saga.
        has_tried_takeover: It has found the saga abandoned, and has begun to take it over.
        was_takeover_interrupted: An event or a cancellation has arrived since then.
        growths: The number of consecutive earlier periods in which the owner was not read.
    """

    entries: int
    since: float
    owner: MemberId | None = None
    takeover_timeout: float = 0.0
    has_warned: bool = False
    has_reported_grace: bool = False
    has_tried_takeover: bool = False
    was_takeover_interrupted: bool = False
    growths: int = 0


class Block(msgspec.Struct, frozen=True, gc=False):
    """The reason for which a saga cannot continue here while its journal has `entries` entries.

    Scans still retry a saga whose block `is_temporary`, because the payload codec may recover.
    """

    entries: int
    reason: str
    is_temporary: bool = False


class Handover(msgspec.Struct, frozen=True, gc=False):
    """A request to release a saga to a process with newer code.

    `checked_entries` is the journal's length when this process last saw that it is not the owner.
    """

    reason: str
    checked_entries: int | None = None
