"""Find what a running transaction still holds after its abort, and release it.

Its owner normally does that within two seconds. For one that is frozen, has vanished or runs
release 0.9.0, `free_locks` ends the sessions and frees the locks that its heartbeat has listed.
A heartbeat may be outdated, so each of them is first compared with its server or the log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.engine.driver import BEFORE_PROPOSAL
from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import TransactionError, one_line
from syncpoint.coordinator.locks.acquire import release_ticket
from syncpoint.coordinator.members.base import Heartbeat, InFlightTransaction
from syncpoint.coordinator.model import (
    LOCKS,
    BranchSession,
    Claim,
    HeldLock,
    MemberId,
    Phase,
    TransactionId,
    Xid,
)
from syncpoint.coordinator.participant import InspectedSession, SessionControl
from syncpoint.coordinator.runtime.commands import format_command

OWNER_GRACE_SECONDS = 2.0
"""The time in which a responsive owner rolls back, which gives its function a clearer error."""
WAIT_SECONDS = 4.5
POLL_SECONDS = 0.1
QUERY_TIMEOUT = 1.0
PROOF_HEARTBEATS = 3
"""Of this many heartbeats seen after a query, the last was built after it."""

_UNPROVEN = "its owner has not confirmed that the session still runs this transaction"

OpenWork = Sequence[tuple[MemberId, InFlightTransaction]]
"""Running transactions and calls, each with the member that runs it."""


class LockHolder(msgspec.Struct, frozen=True):
    """A branch in `participant`, or the `lock` of a function, that a transaction may still hold.

    `session` is the server's id of the branch's session, or 0 if it is unknown. `problem` says why
    this process cannot release it, and is empty if no reason is known. `is_confirmed` is False if
    neither its server nor the log has shown that it is still held.
    """

    participant: str = ""
    session: int = 0
    lock: str = ""
    problem: str = ""
    is_confirmed: bool = True

    def describe(self) -> str:
        """Return its name and problem, without a final period."""
        if self.lock:
            name = f"the lock {self.lock!r}"
        elif self.session:
            name = f"session {self.session} of {self.participant}"
        else:
            name = f"its branch in {self.participant}"
        return f"{name} ({self.problem})" if self.problem else name


class Holding(msgspec.Struct, frozen=True):
    """A holder, with the `session` or `ticket` by which it can be released, if there is one."""

    holder: LockHolder
    transaction: TransactionId
    xid: Xid | None = None
    session: BranchSession | None = None
    ticket: HeldLock | None = None
    is_proven: bool = True
    """False if `session` may describe a later transaction on the branch's connection."""


def list_open_work(members: Mapping[MemberId, Heartbeat]) -> OpenWork:
    """Return the work that may have open branches, also of members that are presumed dead."""
    flights = {
        member: silent
        for heartbeat in members.values()
        for member, silent in heartbeat.silent_work.items()
    }
    flights |= {member: (*each.in_flight, *each.calls) for member, each in members.items()}
    return [
        (member, flight)
        for member, listed in flights.items()
        for flight in listed
        if flight.phase in BEFORE_PROPOSAL and (flight.branches or flight.locks)
    ]


async def find_holdings(
    engine: TransactionEngine, work: OpenWork, unreachable: Collection[str] = ()
) -> list[Holding]:
    """Return what the work holds, or may hold. Raises `LogUnavailable`."""
    sessions: dict[str, dict[Xid, BranchSession]] = {}
    holdings = []
    exited = {member for member, flight in work if flight.has_exited}
    for member, flight in work:
        for session in flight.sessions:
            xid = Xid(engine.identity.id, member, flight.transaction, session.branch)
            if session.session or member not in exited:  # a hidden one cannot be checked
                sessions.setdefault(session.participant, {})[xid] = session
        if flight.phase == Phase.ACTIVE and member not in exited:
            known = {*flight.called, *(session.participant for session in flight.sessions)}
            for name in sorted(set(flight.branches) - known):
                holder = LockHolder(name, problem="only its owner can end it", is_confirmed=False)
                holdings.append(Holding(holder, flight.transaction))
        holdings += await _find_locks(engine, member, flight)
    await engine.locator.load_members(
        (name, xid.member)
        for name, listed in sessions.items()
        for xid in listed
        if name in engine.locator.identities
    )
    queries = (
        _find_sessions(engine, *each, unreachable, exited) for each in sorted(sessions.items())
    )
    return [each for found in await asyncio.gather(*queries) for each in found] + holdings


async def _find_locks(
    engine: TransactionEngine, member: MemberId, flight: InFlightTransaction
) -> list[Holding]:
    if flight.has_exited and flight.locks and await engine.members.find_holder(member) is None:
        return []  # the next holder does not wait for a process that has certainly ended
    holdings = []
    for name in flight.locks:
        held = (await engine.log.read_key(Claim(LOCKS, name))).attempt
        if held is None or not held.timeout_ms or held.member != member:
            continue
        ticket = HeldLock(name, held.transaction)
        if flight.own_locks is None:  # in 0.9.0, it may belong to a block around the function
            problem = f"free it with `{format_command('locks', 'free', name, '--reason', 'TEXT')}`"
            holdings.append(Holding(LockHolder(lock=name, problem=problem), flight.transaction))
        elif ticket in flight.own_locks:
            holdings.append(Holding(LockHolder(lock=name), flight.transaction, ticket=ticket))
    return holdings


def _get_session_control(engine: TransactionEngine, name: str) -> SessionControl | None:
    if name not in engine.participants:
        return None
    participant = engine.participants[name]
    return participant if isinstance(participant, SessionControl) else None


async def _find_sessions(
    engine: TransactionEngine,
    name: str,
    sessions: Mapping[Xid, BranchSession],
    unreachable: Collection[str],
    exited: Collection[MemberId],
) -> list[Holding]:
    participant = _get_session_control(engine, name)
    states: dict[Xid, InspectedSession] = {}
    local = {x: s for x, s in sessions.items() if not engine.locator.means_another(name, x.member)}
    problems = dict.fromkeys(sessions.keys() - local.keys(), "that is another database here")
    if name in unreachable:
        problems |= dict.fromkeys(local, "the database cannot be reached")
    elif participant is None:
        problems |= dict.fromkeys(local, "the database is not available here")
    elif local:
        try:
            async with asyncio.timeout(QUERY_TIMEOUT):
                states.update(await participant._inspect_sessions(local))
        except Exception as error:
            problems |= dict.fromkeys(local, one_line(error) or "the database does not respond")
    for xid, problem in problems.items():
        if xid.member not in exited:  # such a session has usually ended with its process
            states[xid] = InspectedSession(sessions[xid], problem)
    holdings = []
    for xid, state in sorted(states.items(), key=lambda item: item[0].branch):
        is_proven = not sessions[xid].needs_transaction
        problem = state.problem or ("" if is_proven else _UNPROVEN)
        holder = LockHolder(name, state.session.session, problem=problem, is_confirmed=not problem)
        session = None if state.problem else state.session
        holdings.append(Holding(holder, xid.transaction, xid, session, is_proven=is_proven))
    return holdings


async def free_locks(engine: TransactionEngine, transaction: TransactionId) -> list[LockHolder]:
    """Release what a transaction holds, whose abort is recorded. Return what remains.

    Raises:
        LogUnavailable: The log did not respond.
    """
    started = engine.loop.time()
    sightings: dict[BranchSession, set[int]] = {}
    failures: dict[LockHolder, str] = {}
    while True:
        is_last = engine.loop.time() >= started + WAIT_SECONDS
        members = await engine.members.peek()
        work = [each for each in list_open_work(members) if each[1].transaction == transaction]
        holdings = await find_holdings(engine, work)
        if not holdings or is_last:
            holders = [each.holder for each in holdings]
            return [replace(each, problem=failures.get(each, each.problem)) for each in holders]
        # A lock follows the sessions, so that its next holder does not wait for their rows.
        for holding in holdings:
            is_proven = holding.is_proven or _confirm(holding, members, sightings)
            if is_proven and engine.loop.time() >= started + OWNER_GRACE_SECONDS:
                try:
                    await _release(engine, holding)
                except (TransactionError, TimeoutError) as error:
                    failures[holding.holder] = one_line(error) or "the database does not respond"
        await asyncio.sleep(POLL_SECONDS)


async def free_locks_later(engine: TransactionEngine, transaction: TransactionId) -> None:
    """Do what `free_locks` does, for a caller that does not wait. Snapshots show what remains."""
    with suppress(TransactionError):
        await free_locks(engine, transaction)


def _confirm(
    holding: Holding,
    members: Mapping[MemberId, Heartbeat],
    sightings: dict[BranchSession, set[int]],
) -> bool:
    """Return True once the owner has listed the session after its transaction was observed."""
    xid, session = holding.xid, holding.session
    if xid is None or session is None or session.needs_transaction or xid.member not in members:
        return False
    if session not in sightings:  # these heartbeats were read before the server
        sightings[session] = set()
    else:
        sightings[session].add(members[xid.member].count)
    return len(sightings[session]) >= PROOF_HEARTBEATS


async def _release(engine: TransactionEngine, holding: Holding) -> None:
    participant = _get_session_control(engine, holding.holder.participant)
    if holding.ticket is not None:
        await release_ticket(engine.log, holding.ticket)
    elif holding.xid and holding.session and participant is not None:
        async with asyncio.timeout(QUERY_TIMEOUT):
            await participant._end_session(holding.xid, holding.session)


def describe_holders(holders: Collection[LockHolder]) -> str:
    """Return a sentence that names the holders, without a final period."""
    verb = "are not" if any(holder.is_confirmed for holder in holders) else "may not be"
    return f"its locks {verb} free yet: {'; '.join(holder.describe() for holder in holders)}"
