"""Verify the restored parts of a consistent backup, and make its decision log usable.

`syncpoint log restored` runs this after the operator has restored the databases. A *part* is one
database or log file of the backup, and its *sentinel* shows that it was restored to the moment of
the backup; see `backup`.

To ordinary recovery, the restored copy looks damaged: completion records lag, and its servers have
other identities and timelines. But while the backup was taken, no commit had a prepared database
branch, and no decision could be recorded. So once every part has proved its origin by its sentinel,
the database branches of all commits are finished, and all other prepared branches can be rolled
back.

The log's first change is a new id, which separates it from its original; see `original`. The
participants are opened with the original's id, to end the branches that were copied with them.

The log stores how far the procedure has come. Its sentinels are removed last, so that a database
which has one again was restored again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import generate_member_id
from syncpoint.coordinator.engine.participants import LogBackedMetadata
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import CompletionRecord, Log
from syncpoint.coordinator.log.directory import read_directory
from syncpoint.coordinator.log.incidents import ServerTimeline, decode_timeline, timeline_key
from syncpoint.coordinator.log.postgresql import PostgreSQLLog
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.log.sqlite import backup as sqlite_backup
from syncpoint.coordinator.model import Branch, LogId, Verdict, Xid, id_time_ms
from syncpoint.coordinator.participant import Participant, ParticipantBinding, SnapshotSource
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.stores.postgresql import backup_sentinels
from syncpoint.coordinator.stores.postgresql.client import query_server_state, table_exists
from syncpoint.coordinator.stores.postgresql.session import StoreSession
from syncpoint.participants.memory import Memory
from syncpoint.participants.postgres import PostgreSQL
from syncpoint.participants.postgres.sql.responses import DatabaseUnavailable

from .backup import BackupManifest, BackupPart
from .check import format_prepare_warning
from .original import (
    OriginalBranches,
    adopt_outbox_batches,
    read_copied_records,
)

_TIMEOUT = 30.0
_STAGE = "\trestored backup"
"""The log's metadata entry with the backup's id and the last stage that was reached."""
_INSTALLED = "installed"
_USABLE = "usable"
_DONE = "done"

_Rows = Sequence[Sequence[object]]


class _RestoredDatabase(msgspec.Struct, frozen=True):
    """A database that the configuration names in the place of a part of the backup."""

    label: str
    part: BackupPart
    execute: Callable[[str], Awaitable[_Rows]]

    async def find_sentinels(self, backup: str) -> list[object]:
        query = backup_sentinels.find_sql(backup, self.part.name)
        return [oid for (oid,) in await self.execute(query)]


async def complete_restore(
    coordinator: Coordinator,
    manifest: BackupManifest,
    directory: Path,
    report: Callable[[str], None],
    *,
    abort_original: bool = False,
) -> bool:
    """Make a restored backup usable. Return False if that had been done before.

    Args:
        coordinator: The unopened coordinator of the restored databases.
        manifest: The backup's manifest.
        directory: The directory of the manifest, which has the copy of an SQLite log.
        report: Receives a sentence after each step.
        abort_original: Abort the original's open branches in the resources outside the backup.

    Raises:
        ConfigurationError: A part is missing or not from this backup, or the log is in use.
    """
    log, members = open_log(coordinator.log_url)
    log_part = next(part for part in manifest.parts if part.holds_log)
    is_file = log_part.identity == "sqlite"
    if not isinstance(log, SQLiteLog | PostgreSQLLog) or isinstance(log, SQLiteLog) != is_file:
        raise ConfigurationError(
            f"the backup has a decision log in {'SQLite' if is_file else 'PostgreSQL'}, and the "
            "configuration names another kind: correct `log`"
        )
    parts = _match_parts(coordinator.participants, manifest)
    binding = ParticipantBinding(LogId(manifest.log), generate_member_id(), coordinator.cluster)
    others = [each for each in coordinator.participants if each not in parts]
    notes = LogBackedMetadata(log, members)
    original = OriginalBranches(log, others, msgspec.structs.replace(binding, notes=notes), report)
    async with AsyncExitStack() as stack:
        databases = []
        for participant, part in parts.items():
            await participant.open(binding)
            stack.push_async_callback(participant.close)
            label = f"the database of {participant.name!r}"
            databases.append(_RestoredDatabase(label, part, partial(_execute, participant)))
        if isinstance(log, PostgreSQLLog):
            databases.append(await _connect_to_log(stack, log, log_part))
        backup, _, stage = (await _read_stage(log)).rpartition(" ")
        stage = stage if backup == manifest.id else ""
        without_sentinel = [
            each.label for each in databases if not await each.find_sentinels(manifest.id)
        ]
        stack.push_async_callback(log.close)
        if stage == _DONE and len(without_sentinel) == len(databases):
            if abort_original or await original.are_reported():
                await original.settle(abort=abort_original)
            return False
        if stage != _USABLE:
            if without_sentinel:
                raise _missing_sentinel_error(manifest.id, without_sentinel)
            if alive := await members.alive():
                raise ConfigurationError(
                    f"the decision log has live members ({', '.join(alive)}): stop all processes "
                    "that use it, and try again"
                )
            report(f"All databases are from backup {manifest.id}.")
            if isinstance(log, PostgreSQLLog):
                await log._separate_from(manifest.log)
            elif stage != _INSTALLED:  # services may have used the installed log since
                report(_install_file(log.path, directory / log_part.file, log_part, manifest))
            identity = await log.open()
            for participant in parts:
                await adopt_outbox_batches(partial(_execute, participant), binding.log, identity.id)
            report(await _finish_transactions(log, parts))
            await _reset_servers(log, parts, manifest.created_ms)
            await log.set_metadata(_STAGE, f"{manifest.id} {_USABLE}")
            report("The log now refers to the restored databases.")
        await original.settle(abort=abort_original)
        for database in databases:
            for oid in await database.find_sentinels(manifest.id):
                await database.execute(backup_sentinels.cancel_sql(oid))
                report(f"Removed the backup's sentinel from {database.label}.")
        await log.set_metadata(_STAGE, f"{manifest.id} {_DONE}")
        for participant, part in parts.items():
            if not (participant.can_prepare or part.holds_log):  # a dump has no server settings
                report(format_prepare_warning(participant.name))
    return True


def _missing_sentinel_error(backup: str, databases: Sequence[str]) -> ConfigurationError:
    return ConfigurationError(
        f"not restored from backup {backup}: {', '.join(databases)}. Restore every part of this "
        "backup, as the configured role or exactly to its restore point, and name the restored "
        "databases in the configuration. A dump of release 0.4.0 also needs its comments. Nothing "
        "was changed"
    )


def _match_parts(
    participants: Sequence[Participant], manifest: BackupManifest
) -> dict[PostgreSQL, BackupPart]:
    """Return the part of each configured database. Raises unless both sides are complete."""
    by_name = {name: part for part in manifest.parts for name in part.participants}
    parts = {}
    for participant in participants:
        if isinstance(participant, PostgreSQL) and participant.name in by_name:
            parts[participant] = by_name[participant.name]
        elif isinstance(participant, SnapshotSource) and not isinstance(participant, Memory):
            raise ConfigurationError(
                f"backup {manifest.id} does not contain the database {participant.name!r}: use "
                "another backup, or leave that participant out of the configuration"
            )
    for name, part in by_name.items():
        if part not in parts.values():
            raise ConfigurationError(
                f"backup {manifest.id} contains the database {name!r}, which the configuration "
                "lacks: restore it, and add it as a PostgreSQL participant with that name"
            )
    return parts


async def _execute(participant: PostgreSQL, statement: str) -> _Rows:
    reply = await participant._require_open().completer.execute(statement.encode())
    if not reply.succeeded:
        raise DatabaseUnavailable(f"{participant.name}: {reply}; run the command again")
    return reply.rows


async def _connect_to_log(
    stack: AsyncExitStack, log: PostgreSQLLog, part: BackupPart
) -> _RestoredDatabase:
    session = await StoreSession.open(log.location, _TIMEOUT)
    stack.callback(session.close)
    await query_server_state(session, log.location, _TIMEOUT)  # rejects a paused recovery
    if not await table_exists(session, log.location, _TIMEOUT) or not await log.exists():
        raise ConfigurationError(
            f"there is no decision log in {log.location}: restore the part {part.name!r} there, or "
            "correct the log's URL"
        )

    async def execute(statement: str) -> _Rows:
        return [row for rows in await session.query(statement, _TIMEOUT) for row in rows]

    return _RestoredDatabase(f"the decision log {log.location}", part, execute)


async def _read_stage(log: SQLiteLog | PostgreSQLLog) -> str:
    if isinstance(log, PostgreSQLLog):
        return await log._peek_metadata(_STAGE)
    if log.path.exists():
        with suppress(ConfigurationError):  # a damaged or stale file is replaced
            await log.open()
            try:
                return (await log.read_metadata()).get(_STAGE, "")
            finally:
                await log.close()
    return ""


def _install_file(path: Path, copy: Path, part: BackupPart, manifest: BackupManifest) -> str:
    digest = ""
    with suppress(FileNotFoundError), copy.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    if digest != part.sha256:
        raise ConfigurationError(
            f"{copy} is {'changed, or not from' if digest else 'missing from'} backup "
            f"{manifest.id}: put that backup's copy of the log there. Nothing was changed"
        )
    stage = {_STAGE: f"{manifest.id} {_INSTALLED}"}
    done = sqlite_backup.restore(path, copy, force=True, progress=lambda *_: None, verified=stage)
    kept = f" The previous log is kept as {done.replaced_path}." if done.replaced_path else ""
    return f"Restored the decision log to {path}.{kept}"


async def _finish_transactions(log: Log, parts: Mapping[PostgreSQL, BackupPart]) -> str:
    """End the prepared branches in the databases, and mark the branches of commits finished."""
    unfinished: list[Branch] = []
    async for record in read_copied_records(log):
        if record.unresolved:  # Kafka is not rewound, so its answer would not be of that time
            await log.record_answer(record.transaction, Verdict.ABORT)
        else:
            unfinished += [b for b in record.decision.branches if b.id not in record.ended]
    rolled_back = 0
    for database in parts:
        for branch in await database.recover():
            decided = (await log.read(branch.xid.transaction)).record
            if (  # only if services were started too early
                decided is not None
                and Verdict.COMMIT in (decided.decision.verdict, decided.answer)
                and branch.id in {listed.id for listed in decided.decision.branches}
            ):
                await database.commit(branch)
            else:
                await database.rollback(branch)
                await log.acknowledge(str(branch.xid))
                rolled_back += 1
    settled = {name for part in parts.values() for name in part.participants}
    identities = {part.identity for part in parts.values()}
    directory = await read_directory(log)

    def is_restored(branch: Branch) -> bool:
        entry = directory.get(branch.participant)
        if entry is None or not entry.is_shared:
            return branch.participant in settled
        resource = entry.find(branch.xid.member)
        return all(
            each.identity in identities for each in ([resource] if resource else entry.current)
        )

    finished = filter(is_restored, unfinished)
    completions = [CompletionRecord(branch.xid.transaction, branch.id) for branch in finished]
    await log.finish(completions)
    count = len(completions)
    return f"Marked {count} committed branches finished, and rolled back {rolled_back} others."


async def _reset_servers(log: Log, parts: Mapping[PostgreSQL, BackupPart], backup_ms: int) -> None:
    """Store the new identities and histories, and drop the incidents that the copy has caused."""
    metadata = await log.read_metadata()
    registered = {resource.name for resource in await log.resources()}
    directory = await read_directory(log)
    shared = {name for name, entry in directory.items() if entry.is_shared}
    for database, part in parts.items():
        keys = set(part.participants) - shared
        for name in (keys & directory.keys()) | shared:
            entry = directory[name]
            entry.change_identity(part.identity, database.identity)
            keys.update(each.key for each in entry.current if each.identity == database.identity)
        for name in registered & keys:
            try:
                await log.register(name, database.identity, now_ms())
            except ConfigurationError:
                if name not in shared:  # or else the unfinished commits are another resource's
                    raise
            await log.set_metadata(name, database.recall("")[0])
            promotions = decode_timeline(metadata.get(timeline_key(name))).promotions
            earlier = tuple(each for each in promotions if each.noticed_ms <= backup_ms)
            timeline = msgspec.json.encode(ServerTimeline(database.timeline(), earlier))
            await log.set_metadata(timeline_key(name), timeline.decode())
    for entry in directory.values():
        if not await entry.store(log):
            raise ConfigurationError(
                "a process has opened the decision log: stop it, and try again"
            )
    for incident in await log.incidents():  # any command that opens the copy may have stored one
        xid = Xid.parse(incident.gid)
        began_ms = 0 if xid is None else id_time_ms(xid.transaction)
        if began_ms <= backup_ms < incident.noticed_ms:
            await log.acknowledge(incident.gid)
