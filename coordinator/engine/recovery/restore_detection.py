"""Detect a resource that was restored or promoted, and report the commits that it lost.

The log stores each resource's history, and recovery's housekeeping compares it with the resource.
Commits made after the backup are missing there but present in the other participants. Each one that
the log still has a record of becomes an incident for the operator.

PostgreSQL starts a new timeline when a standby is promoted or a backup is restored to a point in
time, so the log also stores the timeline of each participant.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from ...errors import TransactionError
from ...log.base import ColocatedLog, Incident, UndecodableRecord, scan_all_records
from ...log.incidents import (
    advance_timeline,
    decode_timeline,
    pending_promotions,
    promotion_incident,
    timeline_key,
)
from ...model import Branch, BranchOutcomeKind, Verdict, id_time_ms
from ...participant import Promotable, RestoreDetector
from ...runtime.log_setup import emit
from ...runtime.scheduling import now_ms
from ...time_format import format_clock
from ..engine import TransactionEngine

logger = logging.getLogger("syncpoint.recovery")

MAX_INCIDENTS = 1_000
EVIDENCE = (
    "it was committed here, and is missing: the server was replaced by an older copy of itself, "
    "such as a backup or a snapshot of its disk"
)


async def check_timeline(
    engine: TransactionEngine, name: str, participant: Promotable, metadata: dict[str, str]
) -> None:
    """Record a new timeline of the participant in the log and in `metadata`.

    Raises:
        LogUnavailable: The log did not respond. The next call finds the timeline again.
    """
    server = engine.locator.get_key(name)
    key = timeline_key(server)
    timeline = participant.timeline()
    stored = metadata.get(key)
    previous = decode_timeline(stored).number
    # A lower timeline means that another process has seen a newer one, or that the server is stale.
    if timeline <= previous:
        return
    promotion = None
    if previous:
        committed = await _committed_branches(engine, name)
        try:
            lost = await participant.find_lost(committed)
        except TransactionError:
            return  # the sweep reports an unreachable participant, and tries again
        change = f"{name} was promoted from timeline {previous} to {timeline}, or restored"
        evidence = f"it was committed here, and is missing: {change}"
        for branch in lost[:MAX_INCIDENTS]:
            kind = BranchOutcomeKind.HEURISTIC_HAZARD
            await engine.log.report(Incident(str(branch.xid), name, kind, evidence, now_ms()))
        promotion = promotion_incident(server, f"{change}. {_describe_loss(list(lost))}", now_ms())
    # Stored after the incidents, so that a crash in between repeats them instead of losing them.
    updated = advance_timeline(stored, timeline, promotion)
    metadata[key] = await engine.log.exchange(key, updated, stored)
    if promotion is not None and metadata[key] == updated:
        emit(
            logger,
            logging.WARNING,
            "promoted",
            "{evidence}",
            participant=name,
            incident=promotion.gid,
            evidence=promotion.evidence,
        )


async def _committed_branches(engine: TransactionEngine, name: str) -> list[Branch]:
    """Return the participant's branches that the log records as committed and finished."""
    await engine.completions.flush_all()  # or no process would check the latest ones
    branches = [
        branch
        async for record in scan_all_records(engine.log, unfinished_only=False)
        if not isinstance(record, UndecodableRecord)
        and Verdict.COMMIT in (record.decision.verdict, record.answer)
        for branch in record.decision.branches
        if branch.participant == name and branch.id in record.ended
    ]
    return await engine.locator.drop_foreign(branches)


def _describe_loss(lost: list[Branch]) -> str:
    if not lost:
        return (
            "Unless it was a synchronous standby, its last commits before "
            f"{format_clock(now_ms())} may be missing: compare the databases"
        )
    since = format_clock(id_time_ms(min(branch.xid.transaction for branch in lost)))
    return (
        f"At least {len(lost)} transactions between {since} and {format_clock(now_ms())} are "
        "missing there: compare the databases"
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
    metadata = dict(await engine.log.read_metadata())
    for name, detector in detectors.items():
        key = engine.locator.get_key(name)
        history, is_behind = detector.recall(metadata.get(key, ""))
        # Report first: the stored history is the only evidence of the restore.
        if is_behind:
            await _report_lost_commits(engine, name, detector)
        if history != metadata.get(key, ""):
            await engine.log.set_metadata(key, history)
        if isinstance(detector, Promotable):
            await check_timeline(engine, name, detector, metadata)
    return pending_promotions(metadata)


async def _report_lost_commits(
    engine: TransactionEngine, name: str, participant: RestoreDetector
) -> None:
    await engine.completions.flush_all()  # or no process would check the latest branches
    count = 0
    async for record in scan_all_records(engine.log, unfinished_only=False):
        if isinstance(record, UndecodableRecord):
            continue
        # An unfinished branch is checked by the process that finishes it.
        for branch in record.decision.branches:
            if branch.id not in record.ended or branch.participant != name:
                continue
            if await engine.locator.drop_foreign([branch]) and participant.has_lost(branch):
                count += 1
                if count <= MAX_INCIDENTS:
                    await engine.log.report(_lost_branch_incident(branch))
    message = (
        "{participant} was replaced by an older copy of itself: the commits made there since that "
        "copy are missing. {count:d} such transactions are known, and `syncpoint list` shows "
        "{shown:d} of them: compare the databases"
    )
    shown = min(count, MAX_INCIDENTS)
    emit(logger, logging.ERROR, "older-copy", message, participant=name, count=count, shown=shown)


def _lost_branch_incident(branch: Branch) -> Incident:
    gid = str(branch.xid)
    kind = BranchOutcomeKind.HEURISTIC_HAZARD
    return Incident(gid, branch.participant, kind, EVIDENCE, now_ms())
