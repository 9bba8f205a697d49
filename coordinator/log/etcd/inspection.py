"""`syncpoint check` for a log in etcd: members, free space, durability and contents.

No key is written. Data that etcd's API does not provide, such as the number of fsyncs, is read from
each member's `/metrics` page if that is reachable.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterator, Mapping, Sequence

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable, one_line
from syncpoint.coordinator.etcd.client import Etcd
from syncpoint.coordinator.etcd.pages import Metrics, read_metrics
from syncpoint.coordinator.etcd.place import EtcdPlace
from syncpoint.coordinator.etcd.status import MemberStatus
from syncpoint.coordinator.log.etcd.compaction import AUTOMATIC, ONLY_ROOT
from syncpoint.coordinator.log.etcd.opening import SEEN_AGAIN, UNSEEN, cluster_of
from syncpoint.coordinator.log.etcd.versions import count_voters, known_flaws, versions_of
from syncpoint.coordinator.log.findings import must
from syncpoint.coordinator.log.shared.inspection import look_inside
from syncpoint.coordinator.log.shared.layout import Layout
from syncpoint.coordinator.participant import Finding, Level, LogCheck
from syncpoint.coordinator.stores.operations import (
    Compare,
    Conditional,
    Delete,
    Relation,
    Target,
)

MEGABYTE = 1024 * 1024
QUOTA_DEFAULT = 2 * 1024 * MEGABYTE
FULL_AT = 0.8
CLOCK_SECONDS_MOST = 5.0

_AHEAD = 1 << 62
"""A revision that is never reached."""
_AUTOMATIC_SECONDS = 2 * 3600.0
_NAMED_MOST = 10
_LOOKS_MOST = 3
_PAUSE_SECONDS = 0.2


async def inspect(location: EtcdPlace, layout: Layout, settings: Settings) -> LogCheck:
    """Check the log without opening or creating it."""
    etcd = Etcd(location)
    try:
        await etcd.open()
        members = await etcd.status()
        cluster = cluster_of(members, location)
        voters = await count_voters(etcd, members)
        metrics = await _pages(location, members)
        unsynced = await _lazy(etcd, location, layout, members, metrics)
        may_compact = await etcd.compact(_AHEAD)
        log, contents = await look_inside(etcd, location, layout, settings, cluster)
    except (ConfigurationError, LogUnavailable) as error:
        fix = "fix that, or use another location in the log's URL"
        return LogCheck(None, [must("place", f"{location} cannot be used: {one_line(error)}", fix)])
    finally:
        await etcd.close()
    return LogCheck(
        log,
        [
            _place(location, members),
            *_hidden(members),
            of_version(members, voters),
            _space(members, metrics),
            *([] if may_compact else [_former_values(metrics)]),
            _durability(members, metrics, unsynced),
            *_clocks(metrics),
            *contents,
        ],
    )


def _place(location: EtcdPlace, members: Sequence[MemberStatus]) -> Finding:
    unreachable = [f"{member.endpoint} ({member.failure})" for member in members if member.failure]
    if unreachable:
        fix = "start them again: if one more is lost, every commit may stop"
        return Finding(
            "place", Level.NOTE, f"{location}: no answer from {', '.join(unreachable)}", fix
        )
    if len(members) == 1:
        message = f"{location} is a single member: if it or its disk is lost, nothing can commit"
        fix = "run three on separate machines, and name them all in the log's URL"
        return Finding("place", Level.NOTE, message, fix)
    return Finding("place", Level.OK, f"{location}: all {len(members)} members answer")


def _hidden(members: Sequence[MemberStatus]) -> Iterator[Finding]:
    """Report members whose status is available only to root."""
    hidden = [member for member in members if member.only_root]
    unseen = [member.endpoint for member in hidden if member.surplus is None]
    if unseen:
        message = (
            f"{', '.join(unseen)} hides its version, its free space and whether it was restored "
            f"from a snapshot: {UNSEEN}"
        )
        yield Finding("status", Level.NOTE, message, SEEN_AGAIN)
    elif hidden:
        message = "etcd reports it only to root: its public HTTP pages were read instead"
        yield Finding("status", Level.OK, message)


def of_version(members: Sequence[MemberStatus], voters: int | None = None) -> Finding:
    """Report versions known to lose data. `voters` defaults to the number of `members`."""
    versions = versions_of(members)
    problem, fix = known_flaws(versions, voters or len(members))
    if problem:
        return must("version", f"etcd loses decisions: {problem}", fix)
    return Finding("version", Level.OK, f"etcd {', '.join(versions) or 'of an unknown version'}")


def _space(members: Sequence[MemberStatus], metrics: Mapping[str, Metrics]) -> Finding:
    alarms = [error for member in members for error in member.errors if "alarm:" in error]
    if alarms:
        return must(
            "space" if "NOSPACE" in alarms[0] else "alarm",
            f"etcd has raised an alarm, and rejects writes: {', '.join(sorted(set(alarms)))}",
            "for NOSPACE free up space: etcdctl defrag, raise --quota-backend-bytes if that is "
            "not enough, then etcdctl alarm disarm; for CORRUPT replace that member",
        )
    size = max(member.size for member in members)
    if not size:
        return Finding("space", Level.NOTE, "etcd's space usage is not available", SEEN_AGAIN)
    known = [member.quota for member in members if member.quota]
    known += [member.quota for member in metrics.values() if member.quota]
    quota = min(known, default=QUOTA_DEFAULT)
    usage = f"{size // MEGABYTE} MB of a quota of {quota // MEGABYTE} MB"
    if size > FULL_AT * quota:
        fix = "raise --quota-backend-bytes, or lower retention and key_retention; then defragment"
        return Finding("space", Level.NOTE, f"{usage}: when it is full nothing can begin", fix)
    return Finding("space", Level.OK, usage)


def _former_values(metrics: Mapping[str, Metrics]) -> Finding:
    """Check that etcd compacts automatically, for a user who may not compact."""
    now = time.time()
    if metrics and all(now - page.compacted < _AUTOMATIC_SECONDS for page in metrics.values()):
        return Finding("former values", Level.OK, "etcd compacts them automatically")
    message = (
        f"etcd keeps them until it is full, unless it compacts them automatically: {ONLY_ROOT}"
    )
    return Finding("former values", Level.NOTE, message, AUTOMATIC)


def _durability(
    members: Sequence[MemberStatus], metrics: Mapping[str, Metrics], unsynced: Collection[str]
) -> Finding:
    if unsynced:
        message = f"{', '.join(unsynced)} acknowledges a decision before it is on disk"
        return must("durability", message, "start every member without --unsafe-no-fsync")
    if len(metrics) < sum(not member.failure for member in members):
        return Finding(
            "durability",
            Level.NOTE,
            "the page /metrics of some member cannot be read, so nothing shows whether it "
            "syncs to disk",
            "make sure that no member is started with --unsafe-no-fsync",
        )
    return Finding("durability", Level.OK, "every member syncs to its disk before it answers")


def _clocks(metrics: Mapping[str, Metrics]) -> Iterator[Finding]:
    """Report clock skew. No decision depends on clocks, but new ids must not fall behind."""
    skew = max((page.ahead for page in metrics.values()), key=abs, default=0.0)
    if abs(skew) > CLOCK_SECONDS_MOST:
        message = f"this machine's clock and those of etcd are {abs(skew):.0f} s apart"
        fix = "synchronize the clocks of all machines with NTP"
        yield Finding("clocks", Level.NOTE, message, fix)


async def _lazy(
    etcd: Etcd,
    location: EtcdPlace,
    layout: Layout,
    members: Sequence[MemberStatus],
    before: Mapping[str, Metrics],
) -> list[str]:
    """Return the endpoints that apply a no-op write without syncing it to disk."""
    unused_key = f"{location.prefix}/quota".encode()
    impossible = Compare(unused_key, Target.CREATED, Relation.LESS, 0)
    step = Conditional((impossible,), (Delete(unused_key),))
    unsynced = list(before)
    for _ in range(_LOOKS_MOST):  # a follower applies the write slightly later
        await etcd.perform(step)
        after = await _pages(location, members)
        unsynced = [
            endpoint
            for endpoint in unsynced
            if endpoint in after and after[endpoint].synced == before[endpoint].synced
        ]
        if not unsynced:
            break
        await asyncio.sleep(_PAUSE_SECONDS)
    return unsynced


async def _pages(location: EtcdPlace, members: Sequence[MemberStatus]) -> dict[str, Metrics]:
    """Return the metrics of the reachable members, by endpoint."""
    endpoints = [member.endpoint for member in members if not member.failure]
    requests = (read_metrics(location, member) for member in endpoints)
    results = zip(endpoints, await asyncio.gather(*requests), strict=True)
    return {endpoint: page for endpoint, page in results if page is not None}
