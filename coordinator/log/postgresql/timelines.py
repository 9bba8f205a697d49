"""Distinguish restores from promotions, for a log whose URL sets `failover`.

Both start a new PostgreSQL timeline. `lossless` declares that a promoted standby has every
acknowledged decision, and `follow` that it can lack one only together with its work; see
`single_database`. A restored server is accepted with neither.
"""

from __future__ import annotations

import logging
from contextlib import closing, suppress

from ...errors import LogFull
from ...runtime.log_setup import emit
from ...runtime.scheduling import now_ms
from ...stores.base import REQUEST_SECONDS, StoreRolledBack
from ...stores.evaluation import collect_access_set
from ...stores.operations import Get, GetResult, KVTransaction
from ...stores.postgresql.client import PostgresStore, build_snapshot
from ...stores.postgresql.continuity import ServerState
from ...stores.postgresql.session import StoreSession
from ...stores.postgresql.sql import select_keys
from ...stores.postgresql.url import PostgresURL
from ..base import RegisteredResource
from ..incidents import (
    DECISION_LOG,
    advance_timeline,
    decode_timeline,
    promotion_incident,
    timeline_key,
)
from ..kv import metadata
from ..kv.bootstrap import read_label
from ..kv.store import Keyspace, LogStore
from ..single_database import describe_outside, list_outside

logger = logging.getLogger("syncpoint.log")


_PROMOTION_REASON = "no recovery target specified"
# Not pg_settings, which hardened servers revoke.
_RECOVERY = """
SELECT (SELECT min(name || ' = ' || current_setting(name))
        FROM unnest('{recovery_target, recovery_target_lsn, recovery_target_name,
                      recovery_target_time, recovery_target_xid}'::text[]) AS name
        WHERE current_setting(name, true) <> ''),
       current_setting('restore_command', true) <> '',
       has_function_privilege('pg_last_wal_receive_lsn()', 'EXECUTE'),
       has_function_privilege('pg_read_file(text, bigint, bigint, boolean)', 'EXECUTE')
"""
_HAS_STREAMED = "SELECT pg_last_wal_receive_lsn() IS NOT NULL"
_HISTORY = "SELECT pg_read_file('pg_wal/{:08X}.history', 0, 1000000, true)"
_LOSSLESS_ADVICE = (
    "With failover=lossless no decision is taken as lost. If it was not a synchronous standby, end "
    "all processes and run `syncpoint log restored`"
)
_FOLLOW_ADVICE = (
    "With failover=follow, processes continue. Unless it was a planned switchover or a synchronous "
    "standby, its last commits may be missing. Their requests, records, saga steps and fencing "
    'tokens may repeat: see "What can repeat" in docs/operations/failover.md'
)


async def accept_timeline(store: LogStore, location: PostgresURL, client: PostgresStore) -> int:
    """Store and return the server's timeline, with a promotion incident if it is new.

    Raises:
        StoreRolledBack: A restore started the timeline.
        LogUnavailable: The server did not respond.
    """
    key = timeline_key(DECISION_LOG)
    stored = (await metadata.read_metadata(store)).get(key)
    server = client.state  # after the read, which may have reached a newer server
    timeline = server.timeline
    known = decode_timeline(stored).number
    (label,) = await store.read_keys(store.layout.identity)
    if known == timeline or label is None:
        return timeline
    previous = max(known, read_label(label, location).restore_counter)
    promotion = None
    if previous < timeline:
        change = f"from timeline {previous} to {timeline}"
        with closing(await StoreSession.open(location, REQUEST_SECONDS)) as session:
            evidence = await find_restore(session, location, store.layout, server, REQUEST_SECONDS)
        if evidence:
            event = "promoted or restored" if location.follows else "restored from a backup"
            raise StoreRolledBack(f"{location} was {event}, {change} ({evidence})")
        advice = _FOLLOW_ADVICE if location.follows else _LOSSLESS_ADVICE
        evidence = f"{location} was promoted {change}. {advice}"
        promotion = promotion_incident(DECISION_LOG, evidence, now_ms())
    updated = advance_timeline(stored, timeline, promotion)
    with suppress(LogFull):  # a full log must still open
        current = await metadata.exchange(store, key, updated, stored)
        if current not in (updated, stored):  # the other write may have kept the old timeline
            return await accept_timeline(store, location, client)
        if current == updated and promotion:
            emit(
                logger,
                logging.WARNING,
                "log-promoted",
                "{evidence}",
                incident=promotion.gid,
                evidence=promotion.evidence,
            )
    return timeline


async def find_restore(
    session: StoreSession,
    location: PostgresURL,
    layout: Keyspace,
    server: ServerState,
    seconds: float,
) -> str:
    """Return evidence of a restore since the timeline stored in the log, or an empty string.

    A promotion also starts a new timeline, but only a restore has a recovery target or runs without
    streaming. A promotion that `failover=follow` does not cover counts as a restore.

    If the recovery settings were removed before any process connected, the target is found only in
    the timeline history, for which the role needs EXECUTE on `pg_read_file(text, bigint, bigint,
    boolean)`. A process that has reached the promoted standby rejects the previous primary.
    """
    key = layout.metadata.key(timeline_key(DECISION_LOG).encode())
    keys = collect_access_set(KVTransaction(then=(Get(key), Get(layout.identity))))
    (rows,) = await session.query(select_keys(f"{location.schema}.log", keys), seconds)
    pairs = build_snapshot(keys, rows).pairs
    stored = pairs.get(key)
    label = pairs.get(layout.identity)
    known = decode_timeline(stored.value.decode(errors="replace") if stored else None).number
    if label is None:
        return ""
    previous = max(known, read_label(label, location).restore_counter)
    if previous >= server.timeline:
        return ""
    if location.follows and (
        names := await find_outside(session, location, layout, server, seconds)
    ):
        return describe_outside(names)
    ((row,),) = await session.query(_RECOVERY, seconds)
    target, has_restore_command, may_check_streaming, may_read_history = row
    if target:
        return str(target)
    if may_read_history:
        (((history,),),) = await session.query(_HISTORY.format(server.timeline), seconds)
        if reason := find_recovery_target(history or "", previous):
            return f"recovery stopped: {reason}"
    # A restart erases the sign of streaming. If no timeline is stored, the promotion may be many
    # restarts ago.
    if not has_restore_command or not known:
        return ""
    if not may_check_streaming:
        return "it has a restore_command, and this role may not call pg_last_wal_receive_lsn()"
    (((has_streamed,),),) = await session.query(_HAS_STREAMED, seconds)
    return "" if has_streamed else "it has a restore_command and has not streamed from a primary"


async def find_outside(
    session: StoreSession,
    location: PostgresURL,
    layout: Keyspace,
    server: ServerState,
    seconds: float,
) -> list[str]:
    """Return the participants of all services that are outside the log's database, or may be."""
    read = KVTransaction(then=(Get(*layout.resources),))
    keys = collect_access_set(read)
    (rows,) = await session.query(select_keys(f"{location.schema}.log", keys), seconds)
    (page,) = build_snapshot(keys, rows).perform(read, 0).results
    assert isinstance(page, GetResult)
    resources = []
    unreadable = []
    for pair in page.pairs:
        if metadata.is_readable(pair, RegisteredResource):
            resources.append(metadata.decode_json(pair, RegisteredResource))
        else:
            unreadable.append(layout.resources.name(pair.key).decode(errors="replace"))
    return list_outside(resources, server.home, now_ms()) + unreadable


def find_recovery_target(history: str, since: int) -> str:
    """Return the first recovery target at which a timeline history left `since` or a later one."""
    for line in history.splitlines():
        parent, _, rest = line.strip().partition("\t")
        reason = rest.partition("\t")[2]
        if parent.isdigit() and int(parent) >= since and reason not in ("", _PROMOTION_REASON):
            return reason
    return ""
