"""Queries about cluster members."""

from __future__ import annotations

from itertools import islice

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.server.answers import (
    AvailableAction,
    MemberResponse,
    MemberSummary,
    MemberWorkState,
)
from syncpoint.coordinator.server.problems import HTTPProblem
from syncpoint.coordinator.server.reading import summarize_transaction
from syncpoint.coordinator.server.watcher import PollResult

MAX_LISTED_TRANSACTIONS = 20


def list_members(coordinator: Coordinator, poll: PollResult) -> list[MemberSummary]:
    """Return all live members, this daemon first."""
    if poll.snapshot is None:
        return []
    own_id = "" if coordinator.is_closed else coordinator.engine().member
    summaries = [_summarize_member(*item, own_id, poll) for item in poll.snapshot.members.items()]
    return sorted(
        summaries, key=lambda item: (not item.is_this, item.host, item.process, item.member)
    )


async def show_member(coordinator: Coordinator, poll: PollResult, text: str) -> MemberResponse:
    """Return a member's current state, with its in-flight transactions from the latest poll."""
    engine = coordinator.engine()
    member = MemberId(text)
    heartbeat = (await engine.read_members()).get(member)
    if heartbeat is None:
        next_step = (
            "check the list of members: a member that has exited is removed, and others recover "
            "its transactions"
        )
        raise HTTPProblem(404, f"member {member} is not alive", next_step)
    summary = _summarize_member(member, heartbeat, engine.member, poll)
    owned = (view for view in poll.views if view.owner == member)
    return MemberResponse(
        **{name: getattr(summary, name) for name in MemberSummary.__struct_fields__},
        transactions=[
            summarize_transaction(view) for view in islice(owned, MAX_LISTED_TRANSACTIONS)
        ],
        options=_available_actions(summary),
    )


def _summarize_member(
    member: MemberId, heartbeat: Heartbeat, own_id: str, poll: PollResult
) -> MemberSummary:
    sagas = poll.sagas[member]
    return MemberSummary(
        member=member,
        version=str(heartbeat.obeys.number),
        host=heartbeat.host,
        process=heartbeat.process,
        work=_work_state(heartbeat, sagas),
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


def _work_state(heartbeat: Heartbeat, sagas: int) -> MemberWorkState:
    if heartbeat.is_daemon:
        return MemberWorkState.DAEMON
    if not heartbeat.obeys.drains:
        return MemberWorkState.SERVING
    return MemberWorkState.DRAINING if heartbeat.working or sagas else MemberWorkState.DRAINED


def _available_actions(member: MemberSummary) -> list[AvailableAction]:
    if member.work is MemberWorkState.DAEMON:
        return []
    if member.work is MemberWorkState.SERVING:
        explains = (
            "rejects new transactions and finishes running ones, so that you can stop its process"
        )
        return [AvailableAction("drain", "Drain", explains)]
    return [AvailableAction("resume", "Resume", "it begins transactions again")]
