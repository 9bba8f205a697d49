"""Collect a snapshot of the in-flight and in-doubt transactions.

Members report the transactions that they run, participants the branches that they hold, and the log
its unfinished records and incidents. Nothing is modified. The sources are read one after another,
so a transaction that finishes meanwhile may still appear.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from operator import attrgetter

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import Engine
from syncpoint.coordinator.engine.recovery import read_one, scan_participants
from syncpoint.coordinator.log.base import Log, Unreadable, every_record
from syncpoint.coordinator.log.incidents import is_restore, pending_promotions
from syncpoint.coordinator.model import TransactionId, Xid
from syncpoint.coordinator.operating.picture import Picture, State, view_of
from syncpoint.coordinator.participant import ShowsHoldings

VIEWS_AT_ONCE = 500
ASKED_AGAIN = 200
"""Number of transactions whose missing log record is checked again per snapshot."""


async def look(
    coordinator: Coordinator,
    *,
    finished_too: bool = False,
    only: TransactionId | None = None,
    former: Picture | None = None,
) -> Picture:
    """Query the participants, the log and the members, and return transactions oldest first.

    Args:
        coordinator: An open coordinator, with or without a sweep.
        include_finished: Keep finished transactions that a source other than the log's records
            still reports.
        only: Restrict the snapshot to this transaction, whatever its state.
        previous: The previous snapshot, which makes the cost roughly proportional to what has
            changed. A recorded abort may then be noticed late; a commit never is.

    Raises:
        LogUnavailable: The log did not respond.
    """
    engine = coordinator.engine()
    former = former or Picture()
    snapshot = Picture(
        {item.name for item in coordinator.participants},
        coordinator.unreachable,
        {name for name, item in engine.participants.items() if isinstance(item, ShowsHoldings)},
        turn=former.turn + 1,
    )
    # The order matters: branches are evaluated against records read after them, and an owner that
    # is missing in the last step is dead rather than still starting.
    await _ask_participants(engine, snapshot, former, only)
    await _read_incidents(engine.log, snapshot)
    if only is None:
        await _scan_log(engine.log, snapshot)
    await _ask_members(engine, snapshot)
    if finished_too or only:
        await _read_words(engine.log, snapshot)
    _keep_what_is_final(snapshot, former)
    changed = _news(snapshot, former)
    if only is None:
        to_read = {item for item in changed | _in_turn(former) if _is_only_named(item, snapshot)}
        changed |= await _read(engine.log, snapshot, to_read)
    else:
        changed = {only}
        await _read(engine.log, snapshot, changed)
    snapshot.views = [item for item in former.views if item.transaction not in changed]
    for number, transaction in enumerate(filter(snapshot.knows, changed), 1):
        view = view_of(transaction, snapshot)
        if finished_too or view.state is not State.FINISHED or only is not None:
            snapshot.views.append(view)
        if number % VIEWS_AT_ONCE == 0:
            await asyncio.sleep(0)  # let the daemon serve other requests
    snapshot.views.sort(key=attrgetter("transaction"))
    snapshot.news = changed
    snapshot.services = len(snapshot.members.keys() - {engine.member}) + engine.sweeps
    return snapshot


async def _ask_participants(
    engine: Engine, snapshot: Picture, previous: Picture, only: TransactionId | None
) -> None:
    scans, failures = await scan_participants(engine)
    snapshot.unreachable = {
        name: reason.removeprefix(
            f"{name} cannot be reached: "
        )  # callers add this prefix themselves
        for name, reason in {**snapshot.unreachable, **failures}.items()
    }
    snapshot.scanned = {
        branch
        for branches in scans.values()
        for branch in branches
        if only is None or branch.xid.transaction == only
    }
    held = snapshot.held = dict(previous.held)
    for branch in previous.scanned - snapshot.scanned:
        remaining = tuple(other for other in held.pop(branch.xid.transaction) if other != branch)
        if remaining:
            held[branch.xid.transaction] = remaining
    for branch in snapshot.scanned - previous.scanned:
        combined = (*held.get(branch.xid.transaction, ()), branch)
        held[branch.xid.transaction] = tuple(sorted(combined, key=attrgetter("participant", "id")))


async def _read_incidents(log: Log, snapshot: Picture) -> None:
    for incident in await log.incidents():
        xid = Xid.parse(incident.gid)
        if xid is not None:
            snapshot.incidents.setdefault(xid.transaction, []).append(incident)
        elif is_restore(incident):
            snapshot.server_incidents.append(incident)
    snapshot.server_incidents += pending_promotions(await log.remembered())


async def _scan_log(log: Log, snapshot: Picture) -> None:
    async for record in every_record(log):
        if isinstance(record, Unreadable):
            snapshot.unreadable[record.transaction] = record.why
        else:
            snapshot.records[record.transaction] = record


async def _read_words(log: Log, snapshot: Picture) -> None:
    for decision in await log.words():
        xid = Xid.parse(decision.subject)
        transaction = TransactionId(decision.subject) if xid is None else xid.transaction
        snapshot.words.setdefault(transaction, []).append(decision)


async def _ask_members(engine: Engine, snapshot: Picture) -> None:
    snapshot.members = await engine.members.alive()
    for member, heartbeat in snapshot.members.items():
        snapshot.in_flight.update(
            {flight.transaction: (member, flight) for flight in heartbeat.in_flight}
        )


def _is_only_named(transaction: TransactionId, snapshot: Picture) -> bool:
    """Return whether some source reports the transaction but no log record was read for it."""
    return not (
        transaction in snapshot.records or transaction in snapshot.unreadable
    ) and snapshot.knows(transaction)


def _keep_what_is_final(snapshot: Picture, previous: Picture) -> None:
    """Reuse finished and unreadable records, which the log scan skips and which cannot change."""
    for transaction in previous.records.keys() - snapshot.records.keys():
        if previous.records[transaction].finished and _is_only_named(transaction, snapshot):
            snapshot.records[transaction] = previous.records[transaction]
    for transaction in previous.unreadable.keys() - snapshot.unreadable.keys():
        if _is_only_named(transaction, snapshot):
            snapshot.unreadable[transaction] = previous.unreadable[transaction]


def _news(snapshot: Picture, previous: Picture) -> set[TransactionId]:
    """Return the transactions for which any source has changed since the previous snapshot."""
    if any(
        set(getattr(previous, name)) != set(getattr(snapshot, name))
        for name in ("configured", "unreachable", "unclear")
    ):
        return {item.transaction for item in previous.views}.union(*snapshot.told)
    changed = {branch.xid.transaction for branch in snapshot.scanned ^ previous.scanned}
    for name in ("records", "unreadable", "incidents", "in_flight"):
        before, now = getattr(previous, name), getattr(snapshot, name)
        changed |= before.keys() - now.keys()
        changed.update(item for item, value in now.items() if before.get(item) != value)
    changed_members = previous.members.keys() ^ snapshot.members.keys()
    if changed_members:
        changed.update(item.transaction for item in previous.views if item.owner in changed_members)
    return changed


def _in_turn(previous: Picture) -> set[TransactionId]:
    """Return the next batch of transactions to check again, in round-robin order."""
    batch_count = -(-len(previous.views) // ASKED_AGAIN) or 1
    first = previous.turn % batch_count * ASKED_AGAIN
    return {view.transaction for view in previous.views[first : first + ASKED_AGAIN]}


async def _read(
    log: Log, snapshot: Picture, to_read: Iterable[TransactionId]
) -> set[TransactionId]:
    """Read records into the snapshot and return the ids for which one exists."""
    changed = set()
    for record in await asyncio.gather(*(read_one(log, transaction) for transaction in to_read)):
        if record is None:
            continue
        changed.add(record.transaction)
        if isinstance(record, Unreadable):
            snapshot.unreadable[record.transaction] = record.why
        else:
            snapshot.records[record.transaction] = record
    return changed
