"""Announce a backup to the running processes. See `coordinator.members.backups`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.members.backups import SINCE_JOINING
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.members.releases import describe_release, is_older
from syncpoint.coordinator.model import MemberId

POLL_SECONDS = 0.05
FIRST_BARRIER_RELEASE = "0.10.0"

Confirmations = Mapping[MemberId, int]


async def collect_confirmations(engine: TransactionEngine, timeout: float) -> Confirmations:
    """Wait until every other process follows this backup, and return since when each has.

    Raises:
        ConfigurationError: A process runs a release that cannot.
        TransactionError: A process did not respond.
    """
    cluster = engine.cluster
    started = engine.loop.time()
    awaited: dict[MemberId, Heartbeat] = {}
    cluster.takes_backup = True
    while True:
        others = await _read_others(engine)
        waited = engine.loop.time() - started
        for member, heartbeat in awaited.items():
            if member not in others and _was_presumed_dead(heartbeat, waited):
                raise _silence_error(member, heartbeat, waited)
        awaited = {
            member: heartbeat
            for member, heartbeat in others.items()
            if engine.member not in heartbeat.followed_backups
        }
        if awaited.keys() != set(cluster.called_members):
            cluster.called_members = tuple(awaited)
            await cluster.send_heartbeat()
        if not awaited:
            return {member: each.followed_backups[engine.member] for member, each in others.items()}
        if waited >= timeout:
            raise _silence_error(*next(iter(awaited.items())), waited)
        await asyncio.sleep(POLL_SECONDS)


def followed_throughout(before: Confirmations, after: Confirmations) -> bool:
    """Return whether every process has followed the backup between two collections."""
    return all(since in (SINCE_JOINING, before.get(member)) for member, since in after.items())


async def _read_others(engine: TransactionEngine) -> dict[MemberId, Heartbeat]:
    alive = await engine.cluster.read_members(promptly=True)
    if any(map(_ignores_backups, alive.values())):
        alive = await engine.cluster.read_members()  # that process may have ended
    for member, heartbeat in alive.items():
        if _ignores_backups(heartbeat):
            raise ConfigurationError(
                f"{_describe(member, heartbeat)} runs release {describe_release(heartbeat)}, whose "
                "single-database commits a backup cannot order: upgrade or stop it first"
            )
    return {member: heartbeat for member, heartbeat in alive.items() if member != engine.member}


def _ignores_backups(heartbeat: Heartbeat) -> bool:
    return not heartbeat.release or is_older(heartbeat.release, FIRST_BARRIER_RELEASE)


def _was_presumed_dead(heartbeat: Heartbeat, waited: float) -> bool:
    """Tell a silent process, which may resume, from one that has closed or lost its connections."""
    return not heartbeat.is_disconnected and waited >= heartbeat.failure_detection_timeout / 2


def _silence_error(member: MemberId, heartbeat: Heartbeat, waited: float) -> TransactionError:
    return TransactionError(
        f"{_describe(member, heartbeat)} has not responded to the backup for {waited:.0f} s, and "
        "its commits could make it inconsistent: resume or stop it, and run the backup again"
    )


def _describe(member: MemberId, heartbeat: Heartbeat) -> str:
    return f"process {heartbeat.process} on {heartbeat.host} (member {member})"
