"""Collect a snapshot of the in-flight and in-doubt transactions.

Members report the transactions that they run, participants the branches that they hold, and the log
its unfinished records and incidents. Nothing is modified. The sources are read one after another,
so a transaction that finishes meanwhile may still appear.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter

from msgspec.structs import replace

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.description import TransactionDescription, decode_description
from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.engine.names import NameKind
from syncpoint.coordinator.engine.recovery.rules import (
    IN_DOUBT_AFTER_MS,
    find_completing,
    list_pending,
)
from syncpoint.coordinator.engine.recovery.sweeps import read_record, scan_participants
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log.base import Log, UndecodableRecord, scan_all_records
from syncpoint.coordinator.log.incidents import is_restore, pending_promotions
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import Branch, MemberId, TransactionId, Verdict, Xid, id_floor
from syncpoint.coordinator.participant import BranchStateReporter
from syncpoint.coordinator.runtime.commands import complete_commands
from syncpoint.coordinator.runtime.scheduling import system_ms
from syncpoint.saga.core.model import AttemptRetried, CompensationStarted, StepStarted
from syncpoint.saga.journal import store
from syncpoint.saga.journal.envelopes import with_payload_codec

from .lock_holders import find_holdings, list_open_work
from .transaction_views import ClusterSnapshot, TransactionViewState, build_view

BATCH_SIZE = 500
"""Number of transactions that are processed before other tasks may run."""
RECHECK_BATCH_SIZE = 200
"""Number of transactions whose missing log record is checked again per snapshot."""
MAX_SAGAS_SEARCHED = 500
"""The unfinished sagas whose journals are searched for a step's transaction, oldest first."""
CONFIRM_SECONDS = 1.0
"""How long a decided transaction must be seen unfinished. Completion records and heartbeats lag."""

_ATTEMPT_EVENTS = StepStarted, AttemptRetried, CompensationStarted

Descriptions = dict[TransactionId, TransactionDescription]


async def read_members(coordinator: Coordinator) -> Mapping[MemberId, Heartbeat]:
    """Read the live members of an open coordinator's cluster; raises `LogUnavailable`."""
    return await coordinator._require_engine().cluster.read_members()


async def take_snapshot(
    coordinator: Coordinator,
    *,
    include_finished: bool = False,
    only: TransactionId | None = None,
    previous: ClusterSnapshot | None = None,
) -> ClusterSnapshot:
    """Query the participants, the log and the members, and return transactions oldest first.

    A decision has no timestamp, so one reading cannot tell a stuck transaction from a long one that
    is just ending. In that case, this waits up to `CONFIRM_SECONDS` and reads again.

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
    first = await _collect(coordinator, include_finished, only, previous or ClusterSnapshot())
    youngest = id_floor(system_ms() - IN_DOUBT_AFTER_MS)
    unconfirmed = [
        first.completing[transaction]
        for transaction in first.completing.keys() - first.overdue
        if transaction < youngest and not _is_reported(transaction, first)
    ]
    if not unconfirmed:
        return first
    confirm_at = max(unconfirmed) + CONFIRM_SECONDS
    await asyncio.sleep(confirm_at - asyncio.get_running_loop().time())
    second = await _collect(coordinator, include_finished, only, first, confirm_at)
    second.changed |= first.changed
    return second


def _is_reported(transaction: TransactionId, snapshot: ClusterSnapshot) -> bool:
    view = snapshot.view(transaction)
    problems = TransactionViewState.IN_DOUBT, TransactionViewState.NEEDS_PERSON
    return view is not None and view.state in problems


async def _collect(
    coordinator: Coordinator,
    include_finished: bool,
    only: TransactionId | None,
    previous: ClusterSnapshot,
    started_at: float | None = None,
) -> ClusterSnapshot:
    engine = coordinator._require_engine()
    started_at = started_at or engine.loop.time()
    snapshot = ClusterSnapshot(
        {item.name for item in coordinator.participants},
        coordinator.unreachable,
        {
            name
            for name, item in engine.participants.items()
            if isinstance(item, BranchStateReporter)
        },
        generation=previous.generation + 1,
        names=engine.names,
    )
    # The order matters: branches are evaluated against records read after them, and an owner that
    # is missing in the last step is dead rather than still starting.
    await _scan_branches(engine, snapshot, previous, only)
    await _read_incidents(engine, snapshot)
    if only is None:
        await _scan_log(engine.log, snapshot)
    await _read_members(engine, snapshot)
    if include_finished or only:
        await _read_decisions(engine.log, snapshot)
    _reuse_final_records(snapshot, previous)
    changed = _changed_transactions(snapshot, previous)
    if only is None:
        to_read = {
            item for item in changed | _recheck_batch(previous) if _lacks_record(item, snapshot)
        }
        changed |= await _read_records(engine.log, snapshot, to_read)
    else:
        changed = {only}
        await _read_records(engine.log, snapshot, changed)
    await _find_lock_holders(engine, snapshot, only)
    changed |= snapshot.holders.keys() | previous.holders.keys()
    _track_completing(snapshot, previous, only, started_at, engine.loop.time())
    changed |= snapshot.overdue ^ previous.overdue
    snapshot.foreign = await _find_foreign(engine, snapshot)
    snapshot.views = [item for item in previous.views if item.transaction not in changed]
    known = list(filter(snapshot.knows, changed))
    descriptions = await describe_transactions(coordinator, snapshot, previous, known)
    for number, transaction in enumerate(known, 1):
        view = build_view(transaction, snapshot, descriptions[transaction])
        if include_finished or view.state is not TransactionViewState.FINISHED or only is not None:
            snapshot.views.append(view)
        if number % BATCH_SIZE == 0:
            await asyncio.sleep(0)  # let the daemon serve other requests
    snapshot.views.sort(key=attrgetter("transaction"))
    snapshot.changed = changed
    snapshot.services = (
        len(snapshot.members.keys() - {engine.member}) + engine.cluster.runs_recovery
    )
    return snapshot


async def _find_lock_holders(
    engine: TransactionEngine, snapshot: ClusterSnapshot, only: TransactionId | None
) -> None:
    """Add what aborted transactions still hold, and the transactions of silent members."""
    work = [
        each for each in list_open_work(snapshot.members) if only in (None, each[1].transaction)
    ]
    unlisted = {flight.transaction for _, flight in work} - snapshot.in_flight.keys()
    await _read_records(engine.log, snapshot, unlisted - snapshot.records.keys())

    def is_checked(member: MemberId, transaction: TransactionId) -> bool:
        if (record := snapshot.records.get(transaction)) is None:
            return member not in snapshot.members
        return record.decision.verdict is Verdict.ABORT

    work = [(member, flight) for member, flight in work if is_checked(member, flight.transaction)]
    for holding in await find_holdings(engine, work, snapshot.unreachable):
        known = snapshot.holders.get(holding.transaction, ())
        snapshot.holders[holding.transaction] = (*known, holding.holder)
    for member, flight in work:
        if flight.transaction in snapshot.holders:
            snapshot.in_flight.setdefault(flight.transaction, (member, flight))


def _track_completing(
    snapshot: ClusterSnapshot,
    previous: ClusterSnapshot,
    only: TransactionId | None,
    started_at: float,
    now: float,
) -> None:
    completing = find_completing(snapshot.held, snapshot.records, snapshot.members)
    if only is not None:
        completing &= {only}
    snapshot.completing = {each: previous.completing.get(each, now) for each in completing}
    youngest = id_floor(system_ms() - IN_DOUBT_AFTER_MS)
    snapshot.overdue = {
        transaction
        for transaction, since in snapshot.completing.items()
        if transaction < youngest and since + CONFIRM_SECONDS <= started_at
    }


def strip_unreachable_prefix(name: str, reason: str) -> str:
    """Return a participant's error without "NAME cannot be reached", which the caller says."""
    prefix = rf"^(participant )?'?{re.escape(name)}'? cannot be reached(:| at) "
    return re.sub(prefix, "", reason)


async def _scan_branches(
    engine: TransactionEngine,
    snapshot: ClusterSnapshot,
    previous: ClusterSnapshot,
    only: TransactionId | None,
) -> None:
    scans, failures = await scan_participants(engine)
    snapshot.unreachable = {
        name: complete_commands(strip_unreachable_prefix(name, reason))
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


async def _find_foreign(engine: TransactionEngine, snapshot: ClusterSnapshot) -> set[str]:
    locator = engine.locator
    recorded = [branch for record in snapshot.records.values() for branch in record.decision.named]
    reported = [
        Branch(xid, incident.participant)
        for incidents in snapshot.incidents.values()
        for incident in incidents
        if (xid := Xid.parse(incident.gid))
    ]
    running = [
        Branch(Xid(engine.identity.id, member, flight.transaction, each.branch), each.participant)
        for member, heartbeat in snapshot.members.items()
        for flight in heartbeat.in_flight
        for each in flight.sessions
    ]
    await locator.load([*recorded, *reported, *running])
    # No service has a replaced resource any more, so its successor answers for its incidents.
    reported = [b for b in reported if (resource := locator.find_resource(b)) and resource.key]
    foreign: set[str] = {b.id for b in (*recorded, *reported, *running) if locator.is_foreign(b)}
    # A missing branch whose member the directory lacks may be in another resource of that name.
    for transaction in snapshot.records.keys() - snapshot.incidents.keys():
        pending = list_pending(snapshot.records[transaction])
        foreign.update(branch.id for branch in pending if locator.is_uncertain(branch))
    return foreign and foreign - {branch.id for branch in snapshot.scanned}


async def _read_incidents(engine: TransactionEngine, snapshot: ClusterSnapshot) -> None:
    for incident in await engine.log.incidents():
        xid = Xid.parse(incident.gid)
        if xid is not None:
            snapshot.incidents.setdefault(xid.transaction, []).append(incident)
        elif is_restore(incident):
            snapshot.server_incidents.append(incident)
    metadata = await engine.log.read_metadata()
    engine.names.update_catalog(metadata)
    snapshot.server_incidents += pending_promotions(metadata)


async def _scan_log(log: Log, snapshot: ClusterSnapshot) -> None:
    async for record in scan_all_records(log):
        if isinstance(record, UndecodableRecord):
            snapshot.unreadable[record.transaction] = record.reason
        else:
            snapshot.records[record.transaction] = record


async def _read_decisions(log: Log, snapshot: ClusterSnapshot) -> None:
    for decision in await log.operator_decisions():
        xid = Xid.parse(decision.subject)
        transaction = TransactionId(decision.subject) if xid is None else xid.transaction
        snapshot.decisions.setdefault(transaction, []).append(decision)


async def _read_members(engine: TransactionEngine, snapshot: ClusterSnapshot) -> None:
    snapshot.members = await engine.members.alive()
    engine.names.observe(snapshot.members)
    for member, heartbeat in snapshot.members.items():
        for flight in heartbeat.in_flight:
            # A called service also lists the transaction, but without its branches or phase.
            if flight.branches or flight.transaction not in snapshot.in_flight:
                snapshot.in_flight[flight.transaction] = member, flight


def _lacks_record(transaction: TransactionId, snapshot: ClusterSnapshot) -> bool:
    """Return whether some source reports the transaction but no log record was read for it."""
    return not (
        transaction in snapshot.records or transaction in snapshot.unreadable
    ) and snapshot.knows(transaction)


def _reuse_final_records(snapshot: ClusterSnapshot, previous: ClusterSnapshot) -> None:
    """Reuse finished and unreadable records, which the log scan skips and which cannot change."""
    for transaction in previous.records.keys() - snapshot.records.keys():
        if previous.records[transaction].finished and _lacks_record(transaction, snapshot):
            snapshot.records[transaction] = previous.records[transaction]
    for transaction in previous.unreadable.keys() - snapshot.unreadable.keys():
        if _lacks_record(transaction, snapshot):
            snapshot.unreadable[transaction] = previous.unreadable[transaction]


def _changed_keys(
    before: Mapping[TransactionId, object], now: Mapping[TransactionId, object]
) -> set[TransactionId]:
    removed = before.keys() - now.keys()
    return removed.union(key for key, value in now.items() if before.get(key) != value)


def _changed_transactions(
    snapshot: ClusterSnapshot, previous: ClusterSnapshot
) -> set[TransactionId]:
    """Return the transactions for which any source has changed since the previous snapshot."""
    if (
        set(previous.configured) != set(snapshot.configured)
        or set(previous.unreachable) != set(snapshot.unreachable)
        or set(previous.unclear) != set(snapshot.unclear)
    ):
        return {item.transaction for item in previous.views}.union(*snapshot.sources)
    changed = {branch.xid.transaction for branch in snapshot.scanned ^ previous.scanned}
    changed |= _changed_keys(previous.records, snapshot.records)
    changed |= _changed_keys(previous.unreadable, snapshot.unreadable)
    changed |= _changed_keys(previous.incidents, snapshot.incidents)
    changed |= _changed_keys(previous.in_flight, snapshot.in_flight)
    changed_members = previous.members.keys() ^ snapshot.members.keys()
    if changed_members:
        changed.update(item.transaction for item in previous.views if item.owner in changed_members)
    return changed


def _recheck_batch(previous: ClusterSnapshot) -> set[TransactionId]:
    """Return the next batch of transactions to check again, in round-robin order."""
    batch_count = -(-len(previous.views) // RECHECK_BATCH_SIZE) or 1
    first = previous.generation % batch_count * RECHECK_BATCH_SIZE
    return {view.transaction for view in previous.views[first : first + RECHECK_BATCH_SIZE]}


async def _read_records(
    log: Log, snapshot: ClusterSnapshot, to_read: Iterable[TransactionId]
) -> set[TransactionId]:
    """Read records into the snapshot and return the ids for which one exists."""
    changed = set()
    for record in await asyncio.gather(*(read_record(log, transaction) for transaction in to_read)):
        if record is None:
            continue
        changed.add(record.transaction)
        if isinstance(record, UndecodableRecord):
            snapshot.unreadable[record.transaction] = record.reason
        else:
            snapshot.records[record.transaction] = record
    return changed


async def describe_transactions(
    coordinator: Coordinator,
    snapshot: ClusterSnapshot,
    previous: ClusterSnapshot,
    transactions: Sequence[TransactionId],
) -> Descriptions:
    """Describe each transaction from its record, its heartbeat, or the tags of its branches."""
    engine = coordinator._require_engine()
    descriptions = Descriptions()
    by_kind: dict[str, list[TransactionId]] = {NameKind.KEYED: [], NameKind.STEP: []}
    for number, transaction in enumerate(transactions, 1):
        if number % BATCH_SIZE == 0:
            await asyncio.sleep(0)
        record = snapshot.records.get(transaction)
        xids = _collect_xids(transaction, snapshot)
        description = engine.names.recall(transaction, xids, record)
        if not description.name and (listed := snapshot.in_flight.get(transaction)):
            published = decode_description(listed[1].description, engine.payloads.decode)
            description = replace(published, abort=description.abort)
        if description.missing and not (description.key or description.saga):
            entry = engine.names.find_entry(xids)
            earlier = previous.view(transaction)
            if earlier is not None and (earlier.description.key or earlier.description.saga):
                description = replace(earlier.description, abort=description.abort)
            elif entry and entry.kind in by_kind and not _is_running(transaction, xids, snapshot):
                by_kind[entry.kind].append(transaction)
        descriptions[transaction] = description
    keyed = by_kind[NameKind.KEYED]
    keys = await asyncio.gather(*map(engine.log.find_key, keyed))
    for transaction, key in zip(keyed, keys, strict=True):
        descriptions[transaction] = replace(descriptions[transaction], key=key)
    if steps := set(by_kind[NameKind.STEP]):
        await _add_sagas(with_payload_codec(engine.log, engine.payloads), steps, descriptions)
    return descriptions


def _collect_xids(transaction: TransactionId, snapshot: ClusterSnapshot) -> list[Xid]:
    gids = [incident.gid for incident in snapshot.incidents.get(transaction, ())]
    gids += [decision.subject for decision in snapshot.decisions.get(transaction, ())]
    held = [branch.xid for branch in snapshot.held.get(transaction, ())]
    return held + [xid for xid in map(Xid.parse, gids) if xid is not None]


def _is_running(transaction: TransactionId, xids: list[Xid], snapshot: ClusterSnapshot) -> bool:
    """Return whether its owner is alive, and so will finish it or publish its description."""
    is_alive = all(xid.member in snapshot.members for xid in xids)
    return is_alive and transaction not in snapshot.incidents


async def _add_sagas(
    journal: Journal, steps: set[TransactionId], descriptions: Descriptions
) -> None:
    """Add the saga and step to the descriptions of `steps`, whose ids the journals contain."""

    async def search(run: SagaRun) -> None:
        with suppress(ValueError, TransactionError):  # an LRA, or an encoded or damaged journal
            for entry in await store.read_entries(journal, run.start.run):
                for event in entry.events:
                    if (
                        isinstance(event, _ATTEMPT_EVENTS)
                        and event.attempt
                        and event.attempt in steps
                    ):
                        known = descriptions[event.attempt]
                        descriptions[event.attempt] = replace(
                            known, saga=run.start.saga, step=event.step
                        )

    await asyncio.gather(*map(search, (await journal.sagas(None, MAX_SAGAS_SEARCHED)).runs))
