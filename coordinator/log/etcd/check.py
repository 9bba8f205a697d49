"""`syncpoint check` for a log in etcd: members, free space, durability and contents."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterator, Mapping, Sequence

from ...config import Settings
from ...errors import ConfigurationError, LogUnavailable, one_line
from ...participant import Finding, Level, LogCheck
from ...stores.etcd.client import EtcdStore
from ...stores.etcd.endpoint import EtcdMetrics, read_metrics
from ...stores.etcd.messages import EtcdMemberStatus, EtcdURL
from ...stores.operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    Delete,
    KVTransaction,
)
from ..check import must_change
from ..kv.check import check_contents
from ..kv.store import Keyspace
from .cluster import (
    STATUS_HIDDEN,
    STATUS_HIDDEN_HINT,
    count_voters,
    describe_known_bugs,
    distinct_versions,
    first_reachable_member,
)
from .compaction import AUTO_COMPACTION_HINT, ROOT_REQUIRED

MEGABYTE = 1024 * 1024
DEFAULT_QUOTA = 2 * 1024 * MEGABYTE
QUOTA_WARNING_RATIO = 0.8
MAX_CLOCK_SKEW = 5.0

_FUTURE_REVISION = 1 << 62
"""A revision that is never reached."""
_MAX_COMPACTION_AGE = 2 * 3600.0
_MAX_POLLS = 3
_POLL_INTERVAL = 0.2


async def check_log(location: EtcdURL, layout: Keyspace, settings: Settings) -> LogCheck:
    """Check the log without opening or creating it.

    No key is written. Data that etcd's API does not provide, such as the number of fsyncs, is read
    from each member's `/metrics` page if that is reachable.
    """
    etcd = EtcdStore(location)
    try:
        await etcd.open()
        members = await etcd.status()
        cluster = first_reachable_member(members, location)
        voters = await count_voters(etcd, members)
        metrics = await _read_all_metrics(location, members)
        unsynced = await _find_unsynced_members(etcd, location, members, metrics)
        # This only tests the permission: etcd compacts nothing for a future revision.
        may_compact = await etcd.compact(_FUTURE_REVISION)
        log, contents = await check_contents(etcd, location, layout, settings, cluster)
    except (ConfigurationError, LogUnavailable) as error:
        fix = "fix that, or use another location in the log's URL"
        return LogCheck(
            None, [must_change("place", f"{location} cannot be used: {one_line(error)}", fix)]
        )
    finally:
        await etcd.close()
    return LogCheck(
        log,
        [
            _check_reachability(location, members),
            *_check_status_access(members),
            check_version(members, voters),
            _check_space(members, metrics),
            *([] if may_compact else [_check_auto_compaction(metrics)]),
            _check_durability(members, metrics, unsynced),
            *_check_clocks(metrics),
            *contents,
        ],
    )


async def find_space_shortage(etcd: EtcdStore, location: EtcdURL) -> Finding | None:
    """Return the finding about a quota that is nearly or fully used, if there is one."""
    members = await etcd.status()
    if not any(member.size for member in members):
        return None
    finding = _check_space(members, await _read_all_metrics(location, members))
    return finding if finding.subject == "space" and finding.level is not Level.OK else None


def _check_reachability(location: EtcdURL, members: Sequence[EtcdMemberStatus]) -> Finding:
    unreachable = [f"{member.endpoint} ({member.failure})" for member in members if member.failure]
    if unreachable:
        fix = (
            "restart the unreachable members: if another fails, etcd may lose its quorum and "
            "commits will stop"
        )
        return Finding(
            "place", Level.NOTE, f"{location}: no answer from {', '.join(unreachable)}", fix
        )
    if len(members) == 1:
        message = f"{location} is a single member: if it or its disk is lost, nothing can commit"
        fix = "run three members on separate machines, and list them all in the log's URL"
        return Finding("place", Level.NOTE, message, fix)
    return Finding("place", Level.OK, f"{location}: all {len(members)} members answer")


def _check_status_access(members: Sequence[EtcdMemberStatus]) -> Iterator[Finding]:
    """Report members whose status is available only to root."""
    hidden = [member for member in members if member.only_root]
    unseen = [member.endpoint for member in hidden if member.restore_counter is None]
    if unseen:
        message = (
            f"{', '.join(unseen)} hides its version, its free space and whether it was restored "
            f"from a snapshot: {STATUS_HIDDEN}"
        )
        yield Finding("status", Level.NOTE, message, STATUS_HIDDEN_HINT)
    elif hidden:
        message = (
            "etcd reports member status only to root, so its public HTTP pages were read instead"
        )
        yield Finding("status", Level.OK, message)


def check_version(members: Sequence[EtcdMemberStatus], voters: int | None = None) -> Finding:
    """Report versions known to lose data. `voters` defaults to the number of `members`."""
    versions = distinct_versions(members)
    problem, fix = describe_known_bugs(versions, voters or len(members))
    if problem:
        return must_change("version", f"etcd loses decisions: {problem}", fix)
    return Finding("version", Level.OK, f"etcd {', '.join(versions) or 'of an unknown version'}")


def _check_space(
    members: Sequence[EtcdMemberStatus], metrics: Mapping[str, EtcdMetrics]
) -> Finding:
    alarms = [error for member in members for error in member.errors if "alarm:" in error]
    if alarms:
        return must_change(
            "space" if "NOSPACE" in alarms[0] else "alarm",
            f"etcd has raised an alarm, and rejects writes: {', '.join(sorted(set(alarms)))}",
            "for NOSPACE free up space: etcdctl compact, then etcdctl defrag, raise "
            "--quota-backend-bytes if that is not enough, then etcdctl alarm disarm; for CORRUPT "
            "replace that member",
        )
    size = max(member.size for member in members)
    if not size:
        return Finding(
            "space", Level.NOTE, "etcd's space usage is not available", STATUS_HIDDEN_HINT
        )
    known = [member.quota for member in members if member.quota]
    known += [member.quota for member in metrics.values() if member.quota]
    quota = min(known, default=DEFAULT_QUOTA)
    usage = f"{size // MEGABYTE} MB of a quota of {quota // MEGABYTE} MB"
    if size > QUOTA_WARNING_RATIO * quota:
        fix = (
            "raise --quota-backend-bytes, or lower retention, key_retention and "
            "saga_id_retention and run `syncpoint log shorten-retention`; then defragment"
        )
        return Finding(
            "space", Level.NOTE, f"{usage}: no transaction can begin once the quota is reached", fix
        )
    return Finding("space", Level.OK, usage)


def _check_auto_compaction(metrics: Mapping[str, EtcdMetrics]) -> Finding:
    """Check that etcd compacts automatically, for a user who may not compact."""
    now = time.time()
    if metrics and all(now - page.compacted < _MAX_COMPACTION_AGE for page in metrics.values()):
        return Finding("former values", Level.OK, "etcd compacts old revisions automatically")
    message = f"old revisions will fill etcd unless auto-compaction is enabled: {ROOT_REQUIRED}"
    return Finding("former values", Level.NOTE, message, AUTO_COMPACTION_HINT)


def _check_durability(
    members: Sequence[EtcdMemberStatus],
    metrics: Mapping[str, EtcdMetrics],
    unsynced: Collection[str],
) -> Finding:
    if unsynced:
        message = f"{', '.join(unsynced)} acknowledges a decision before it is on disk"
        return must_change("durability", message, "start every member without --unsafe-no-fsync")
    if len(metrics) < sum(not member.failure for member in members):
        return Finding(
            "durability",
            Level.NOTE,
            "/metrics cannot be read on at least one member, so its use of fsync was not verified",
            "make sure that no member is started with --unsafe-no-fsync",
        )
    return Finding("durability", Level.OK, "every member syncs to its disk before it answers")


def _check_clocks(metrics: Mapping[str, EtcdMetrics]) -> Iterator[Finding]:
    """Report clock skew. No decision depends on clocks, but new ids must not fall behind."""
    skew = max((page.clock_offset for page in metrics.values()), key=abs, default=0.0)
    if abs(skew) > MAX_CLOCK_SKEW:
        message = f"this machine's clock and those of etcd are {abs(skew):.0f} s apart"
        fix = "synchronize the clocks of all machines with NTP"
        yield Finding("clocks", Level.NOTE, message, fix)


async def _find_unsynced_members(
    etcd: EtcdStore,
    location: EtcdURL,
    members: Sequence[EtcdMemberStatus],
    before: Mapping[str, EtcdMetrics],
) -> list[str]:
    """Return the endpoints that apply a no-op write without syncing it to disk."""
    unused_key = f"{location.prefix}/quota".encode()
    impossible = Compare(unused_key, CompareTarget.CREATED, CompareOperator.LESS, 0)
    step = KVTransaction((impossible,), (Delete(unused_key),))
    unsynced = list(before)
    for _ in range(_MAX_POLLS):  # a follower applies the write slightly later
        await etcd.perform(step)
        after = await _read_all_metrics(location, members)
        unsynced = [
            endpoint
            for endpoint in unsynced
            if endpoint in after and after[endpoint].synced == before[endpoint].synced
        ]
        if not unsynced:
            break
        await asyncio.sleep(_POLL_INTERVAL)
    return unsynced


async def _read_all_metrics(
    location: EtcdURL, members: Sequence[EtcdMemberStatus]
) -> dict[str, EtcdMetrics]:
    """Return the metrics of the reachable members, by endpoint."""
    endpoints = [member.endpoint for member in members if not member.failure]
    requests = (read_metrics(location, member) for member in endpoints)
    results = zip(endpoints, await asyncio.gather(*requests), strict=True)
    return {endpoint: page for endpoint, page in results if page is not None}
