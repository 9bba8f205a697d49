"""Report a participant that is on a new timeline, and the commits that it has lost.

PostgreSQL starts a new timeline when a standby is promoted or a backup is restored to a point in
time.
"""

from __future__ import annotations

import logging

from ..errors import TransactionError
from ..log.base import Incident, UndecodableRecord, scan_all_records
from ..log.incidents import (
    advance_timeline,
    decode_timeline,
    format_time,
    promotion_incident,
    timeline_key,
)
from ..model import Branch, BranchOutcomeKind, Verdict, id_time_ms
from ..participant import Promotable
from ..runtime.log_setup import log_event
from .engine import TransactionEngine, now_ms

logger = logging.getLogger("syncpoint.recovery")

MAX_INCIDENTS = 1_000


async def check_timeline(
    engine: TransactionEngine, name: str, participant: Promotable, metadata: dict[str, str]
) -> None:
    """Record a new timeline of the participant in the log and in `metadata`.

    Raises:
        LogUnavailable: The log did not respond. The next call finds the timeline again.
    """
    key, timeline = timeline_key(name), participant.timeline()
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
        promotion = promotion_incident(name, f"{change}. {_describe_loss(list(lost))}", now_ms())
    updated = advance_timeline(stored, timeline, promotion)
    metadata[key] = await engine.log.exchange(key, updated, stored)
    if promotion is not None and metadata[key] == updated:
        log_event(
            logger,
            logging.WARNING,
            "promoted",
            "%s",
            promotion.evidence,
            participant=name,
            incident=promotion.gid,
        )


async def _committed_branches(engine: TransactionEngine, name: str) -> list[Branch]:
    """Return the participant's branches that the log records as committed and finished."""
    return [
        branch
        async for record in scan_all_records(engine.log, unfinished_only=False)
        if not isinstance(record, UndecodableRecord)
        and Verdict.COMMIT in (record.decision.verdict, record.answer)
        for branch in record.decision.branches
        if branch.participant == name and branch.id in record.ended
    ]


def _describe_loss(lost: list[Branch]) -> str:
    if not lost:
        return (
            f"Unless it was a synchronous standby, its last commits before {format_time(now_ms())} "
            "may be missing: compare the databases"
        )
    since = format_time(id_time_ms(min(branch.xid.transaction for branch in lost)))
    return (
        f"At least {len(lost)} transactions between {since} and {format_time(now_ms())} are "
        "missing there: compare the databases"
    )
