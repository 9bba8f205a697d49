"""Queries about cluster members."""

from __future__ import annotations

from itertools import islice

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.members.base import Beat
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.server.answers import Member, OneMember, Option, Work
from syncpoint.coordinator.server.problems import Problem
from syncpoint.coordinator.server.reading import listed
from syncpoint.coordinator.server.watcher import Sight

SHOWN_MOST = 20


def members(coordinator: Coordinator, poll: Sight) -> list[Member]:
    """Return all live members, this daemon first."""
    if poll.picture is None:
        return []
    own_id = "" if coordinator.is_closed else coordinator.engine().member
    summaries = [_shown(*item, own_id, poll) for item in poll.picture.members.items()]
    return sorted(
        summaries, key=lambda item: (not item.is_this, item.host, item.process, item.member)
    )


async def show_member(coordinator: Coordinator, poll: Sight, text: str) -> OneMember:
    """Return a member's current state, with its in-flight transactions from the latest poll."""
    engine = coordinator.engine()
    member = MemberId(text)
    heartbeat = (await engine.alive()).get(member)
    if heartbeat is None:
        next_step = (
            "check the list of members: a member that has exited is removed, and others recover "
            "its transactions"
        )
        raise Problem(404, f"member {member} is not alive", next_step)
    summary = _shown(member, heartbeat, engine.member, poll)
    owned = (view for view in poll.views if view.owner == member)
    return OneMember(
        **{name: getattr(summary, name) for name in Member.__struct_fields__},
        transactions=[listed(view) for view in islice(owned, SHOWN_MOST)],
        options=_options(summary),
    )


def _shown(member: MemberId, heartbeat: Beat, own_id: str, poll: Sight) -> Member:
    sagas = poll.sagas[member]
    return Member(
        member=member,
        version=str(heartbeat.obeys.number),
        host=heartbeat.host,
        process=heartbeat.process,
        work=_work(heartbeat, sagas),
        working=heartbeat.working,
        sagas=sagas,
        order=heartbeat.obeys if heartbeat.obeys.number else None,
        is_this=member == own_id,
        sweeps=heartbeat.sweeps,
        in_flight=len(heartbeat.in_flight),
        committed=heartbeat.tally.committed,
        aborted=heartbeat.tally.aborted,
        recovered=heartbeat.tally.recovered,
        clock_seconds=(heartbeat.clock_ms - now_ms()) / 1000,
    )


def _work(heartbeat: Beat, sagas: int) -> Work:
    if heartbeat.is_daemon:
        return Work.DAEMON
    if not heartbeat.obeys.drains:
        return Work.SERVING
    return Work.DRAINING if heartbeat.working or sagas else Work.DRAINED


def _options(member: Member) -> list[Option]:
    if member.work is Work.DAEMON:
        return []
    if member.work is Work.SERVING:
        explains = (
            "rejects new transactions and finishes running ones, so that you can stop its process"
        )
        return [Option("drain", "Drain", explains)]
    return [Option("resume", "Resume", "it begins transactions again")]
