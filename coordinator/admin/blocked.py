"""Find the sessions that a transaction blocks, and those that it waits for.

A prepared branch is found at its resource. A running one is identified by the session that its
owner publishes in heartbeats. Every branch that cannot be checked is reported as unknown.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from ..description import decode_description, shorten_message
from ..engine.engine import TransactionEngine, now_ms
from ..errors import one_line
from ..members.base import Heartbeat, InFlightTransaction
from ..model import Branch, BranchSession, MemberId, Phase, TransactionId
from ..participant import (
    BlockedSession,
    BlockedSessionReporter,
    BranchStateReporter,
    LockWaitReporter,
    RunningBranchReporter,
)
from .snapshot import ClusterSnapshot, TransactionView, TransactionViewState

MAX_HEARTBEAT_WAIT_SECONDS = 2.0
HEARTBEAT_POLL_SECONDS = 0.1
MAX_QUERY_SECONDS = 5.0

_NOT_PUBLISHED = (
    "the transaction's owner has not published its session: the branch has just changed, or the "
    "owner runs an older release or has very many slow transactions"
)
_MAY_HAVE_ENLISTED = "the transaction's owner has not reported recently whether it has enlisted it"


class BlockedSessionDetail(BlockedSession, frozen=True, kw_only=True):
    """A database session that is blocked by one of a transaction's branches."""

    participant: str
    transaction: str = ""  # the session's own, if its id is public


class WaitDetail(msgspec.Struct, frozen=True):
    """A `statement` that waits at `participant`.

    `name` describes the blocker or, in a cycle, the waiter. `transaction` is its id, if public.
    """

    name: str
    participant: str
    statement: str = ""
    transaction: str = ""


class WaiterReport(msgspec.Struct):
    """The sessions blocked by a transaction, as reported by the `asked` participants.

    `unknown` maps participants that could not report, or not completely, to the reason.
    `blockers` and `blockers_unknown` are the same for the transaction's own waits.
    """

    asked: set[str] = msgspec.field(default_factory=set)
    waiters: list[BlockedSessionDetail] = msgspec.field(default_factory=list)
    unknown: dict[str, str] = msgspec.field(default_factory=dict)
    blockers: list[WaitDetail] = msgspec.field(default_factory=list)
    blockers_unknown: dict[str, str] = msgspec.field(default_factory=dict)


async def find_waiters(
    engine: TransactionEngine, view: TransactionView, snapshot: ClusterSnapshot
) -> WaiterReport:
    """Query every participant in which the transaction may hold locks."""
    members, is_current = await _read_heartbeats(engine, view.transaction, snapshot.members)
    flights = list(_list_flights(view.transaction, members).values())
    everyone = [flight for heartbeat in members.values() for flight in heartbeat.in_flight]
    owners = {(s.participant, s.session): f.transaction for f in everyone for s in f.sessions}
    held = snapshot.held.get(view.transaction, ())
    held_ids = {branch.id for branch in held}
    sessions = [s for flight in flights for s in flight.sessions if s.branch not in held_ids]
    located = [*(item.participant for item in held), *(item.participant for item in sessions)]
    report = WaiterReport()
    for name in sorted(set(located)):
        prepared = [branch for branch in held if branch.participant == name]
        running = [session for session in sessions if session.participant == name]
        await _query_participant(engine, name, prepared, running, owners, report)
    for name, reason in _list_unchecked(engine, view, snapshot, flights, located, is_current):
        report.unknown.setdefault(name, reason)
    for flight in flights:
        await _find_blockers(engine, flight, everyone, report)
    return report


async def _find_blockers(
    engine: TransactionEngine,
    flight: InFlightTransaction,
    everyone: Sequence[InFlightTransaction],
    report: WaiterReport,
) -> None:
    """Add the direct blockers of a transaction's open branches."""
    owners = {session: other for other in everyone for _, session, _ in other.activity or ()}
    if flight.activity is None and flight.phase == Phase.ACTIVE:
        reason = "its owner has deadlock detection off, or has not published its session"
        report.blockers_unknown |= dict.fromkeys(flight.branches, reason)
    for name, session, is_calling in flight.activity or ():
        participant: object = engine.participants.get(name)
        if is_calling:
            report.blockers.append(WaitDetail("a service call", name))
        elif not (session and isinstance(participant, LockWaitReporter)):
            report.blockers_unknown[name] = "its session is hidden, or it is not available here"
        else:
            try:
                async with asyncio.timeout(MAX_QUERY_SECONDS):
                    waits = await participant.read_lock_waits([session])
            except Exception as error:
                waits, report.blockers_unknown[name] = (), one_line(error) or type(error).__name__
            for wait in (wait for wait in waits if wait.session == session):
                holders = [_name_session(other, owners.get(other)) for other in wait.sessions]
                holders += [("a prepared branch", id) for id in wait.prepared]
                statement = shorten_message(wait.statement)
                report.blockers += [WaitDetail(text, name, statement, id) for text, id in holders]


def _name_session(session: str, owner: InFlightTransaction | None) -> tuple[str, str]:
    function = owner and decode_description(owner.description).name
    return function or f"session {session}", owner.transaction if owner else ""


def _list_flights(
    transaction: TransactionId, members: Mapping[MemberId, Heartbeat]
) -> dict[MemberId, InFlightTransaction]:
    """Return the transaction as listed by its owner and by the services that it has called."""
    return {
        member: flight
        for member, heartbeat in members.items()
        for flight in heartbeat.in_flight
        if flight.transaction == transaction
    }


async def _read_heartbeats(
    engine: TransactionEngine, transaction: TransactionId, members: Mapping[MemberId, Heartbeat]
) -> tuple[Mapping[MemberId, Heartbeat], bool]:
    """Return the heartbeats, and whether they include every branch enlisted so far.

    An active transaction may have enlisted a database since the last heartbeat, so this waits for
    the next one.
    """
    flights = _list_flights(transaction, members)
    active = {name: members[name] for name, item in flights.items() if item.phase == Phase.ACTIVE}
    seconds = min(3 * engine.settings.heartbeat_interval, MAX_HEARTBEAT_WAIT_SECONDS)
    is_silent = any(now_ms() - old.clock_ms > 2000 * seconds for old in active.values())
    deadline = engine.loop.time() + (0 if is_silent else seconds)
    is_current = not active
    while not is_current and engine.loop.time() < deadline:
        await asyncio.sleep(HEARTBEAT_POLL_SECONDS)
        latest = await engine.members.alive()
        if not active.keys() <= latest.keys():
            break
        members = latest
        is_current = all(latest[name].count > old.count for name, old in active.items())
    return members, is_current


async def _query_participant(
    engine: TransactionEngine,
    name: str,
    prepared: Sequence[Branch],
    running: Sequence[BranchSession],
    owners: Mapping[tuple[str, int], str],
    report: WaiterReport,
) -> None:
    if name not in engine.participants:
        return  # reported as unreachable or not configured
    participant = engine.participants[name]
    if not isinstance(participant, BlockedSessionReporter):
        report.unknown[name] = _explain_unsupported(participant, is_held=bool(prepared))
        return
    waiters: list[BlockedSession] = []
    try:
        if prepared:
            waiters += await participant.waiting(prepared)
        if running and isinstance(participant, RunningBranchReporter):
            blocked, limitation = await participant.waiting_for_running(running)
            waiters += blocked
            if limitation:
                report.unknown[name] = limitation
        elif running:
            report.unknown[name] = _explain_unsupported(participant, is_held=False)
    except Exception as error:
        report.unknown[name] = one_line(error) or type(error).__name__
    report.asked.add(name)
    for item in waiters:
        fields, owner = msgspec.structs.asdict(item), owners.get((name, item.session), "")
        report.waiters.append(BlockedSessionDetail(**fields, participant=name, transaction=owner))


def _explain_unsupported(participant: object, *, is_held: bool) -> str:
    if is_held and isinstance(participant, BranchStateReporter):
        return "it does not list waiting clients; the branch's details show the affected readers"
    return "this kind of participant does not list waiting clients"


def _list_unchecked(
    engine: TransactionEngine,
    view: TransactionView,
    snapshot: ClusterSnapshot,
    flights: Sequence[InFlightTransaction],
    located: Sequence[str],
    is_current: bool,
) -> Iterator[tuple[str, str]]:
    """Yield the participants that may have a branch which was not checked, with the reason."""
    record = snapshot.records.get(view.transaction)
    # Only a commit record names all branches.
    is_complete = record is not None and bool(record.decision.named)
    unfinished = {b.participant for b in view.branches if b.state not in ("ended", "gone")}
    enlisted = [name for flight in flights for name in flight.branches]
    is_running = not is_complete and view.state is TransactionViewState.IN_FLIGHT
    names = unfinished | {*located} | (set() if is_complete else {*enlisted, *snapshot.configured})
    for name in sorted(names):
        participant = engine.participants.get(name)
        is_undecided = any(b.participant == name and b.state == "undecided" for b in view.branches)
        if name in snapshot.unreachable:
            yield name, f"it cannot be reached: {snapshot.unreachable[name]}"
        elif participant is None:
            yield name, "it is not configured here"
        elif (is_running and enlisted.count(name) > located.count(name)) or (
            is_undecided and name not in located
        ):
            if isinstance(participant, RunningBranchReporter):
                yield name, _NOT_PUBLISHED
            else:
                yield name, _explain_unsupported(participant, is_held=False)
        elif is_running and name not in located and not (flights and is_current):
            yield name, _MAY_HAVE_ENLISTED
