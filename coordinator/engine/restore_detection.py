"""Detect a resource that was restored from a backup, and report the commits that it lost.

The log stores each resource's history, and recovery's housekeeping compares it with the resource.
Commits made after the backup are missing there but present in the other participants. Each one that
the log still has a record of becomes an incident for the operator.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from ..log.base import ColocatedLog, Incident, UndecodableRecord, scan_all_records
from ..log.incidents import pending_promotions
from ..model import Branch, BranchOutcomeKind
from ..participant import Promotable, RestoreDetector
from ..runtime.log_setup import log_event
from .engine import TransactionEngine, now_ms
from .promotions import check_timeline

logger = logging.getLogger("syncpoint.recovery")

MAX_INCIDENTS = 1_000
EVIDENCE = (
    "it was committed here, and is missing: the server was replaced by an older copy of itself, "
    "such as a backup or a snapshot of its disk"
)


async def detect_restores(engine: TransactionEngine, names: Iterable[str]) -> list[Incident]:
    """Compare the named participants with their stored history.

    Returns:
        The unacknowledged promotions.

    Raises:
        LogUnavailable: The log did not respond. The next call detects the same restores again.
    """
    detectors: dict[str, RestoreDetector] = {}
    for name in names:
        participant: object = engine.participants.get(name)
        if isinstance(participant, RestoreDetector):
            detectors[name] = participant
    # Only a log in PostgreSQL has promotions of its own.
    if not detectors and not isinstance(engine.log, ColocatedLog):
        return []
    metadata = dict(await engine.log.remembered())
    for name, detector in detectors.items():
        history, is_behind = detector.recall(metadata.get(name, ""))
        if is_behind:
            await _report_lost_commits(engine, name, detector)
        if history != metadata.get(name, ""):
            await engine.log.remember(name, history)
        if isinstance(detector, Promotable):
            await check_timeline(engine, name, detector, metadata)
    return pending_promotions(metadata)


async def _report_lost_commits(
    engine: TransactionEngine, name: str, participant: RestoreDetector
) -> None:
    count = 0
    async for record in scan_all_records(engine.log, unfinished_only=False):
        if isinstance(record, UndecodableRecord):
            continue
        # An unfinished branch is checked by the process that finishes it.
        for branch in record.decision.branches:
            if branch.id not in record.ended or branch.participant != name:
                continue
            if participant.has_lost(branch):
                count += 1
                if count <= MAX_INCIDENTS:
                    await engine.log.report(_lost_branch_incident(branch))
    message = (
        "%s was replaced by an older copy of itself: the commits made there since that copy are "
        "missing. %d such transactions are known, and `syncpoint list` shows %d of them: compare "
        "the databases"
    )
    fields = {"participant": name, "count": count, "shown": min(count, MAX_INCIDENTS)}
    log_event(logger, logging.ERROR, "older-copy", message, *fields.values(), **fields)


def _lost_branch_incident(branch: Branch) -> Incident:
    gid, kind = str(branch.xid), BranchOutcomeKind.HEURISTIC_HAZARD
    return Incident(gid, branch.participant, kind, EVIDENCE, now_ms())
