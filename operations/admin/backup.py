"""Consistent backups of all databases and the decision log, and their manifest.

Databases that are backed up separately could each hold a different part of a global transaction.
`syncpoint backup` uses this module to capture all of them at one consistent point.

A backup is a snapshot (see `coordinator.snapshot`) that outlives its process. While the log is
frozen, it commits a *sentinel* in every database, exports a snapshot or creates a restore point,
and deletes the sentinel. So only a database that was restored to a moment of that freeze has the
sentinel, whatever its server and name. See `backup_sentinels`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import re
import secrets
import shutil
import subprocess
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal
from urllib.parse import quote

import msgspec
from psycopg.conninfo import conninfo_to_dict
from rich.progress import Progress

from syncpoint._console import notify
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.recovery.rules import get_sole_last_resource
from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import LogFreeze, RegisteredResource
from syncpoint.coordinator.log.directory import find_shared_names, get_participant_name
from syncpoint.coordinator.log.postgresql import PostgreSQLLog
from syncpoint.coordinator.log.registers import open_existing_log
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.log.sqlite.backup import write_copy
from syncpoint.coordinator.log.sqlite.file import close_without_checkpoint
from syncpoint.coordinator.log.sqlite.log import SQLiteFreeze
from syncpoint.coordinator.model import Branch, LogId, Xid
from syncpoint.coordinator.passwords import SECRET_OPTIONS
from syncpoint.coordinator.runtime.posix import fsync_path
from syncpoint.coordinator.runtime.scheduling import now_ms, run_concurrently
from syncpoint.coordinator.snapshot import gather_all
from syncpoint.coordinator.stores.postgresql import backup_sentinels
from syncpoint.coordinator.stores.postgresql.client import table_exists
from syncpoint.coordinator.stores.postgresql.session import StoreSession
from syncpoint.coordinator.urls.postgresql import format_conninfo
from syncpoint.coordinator.urls.sources import mark_expanded
from syncpoint.participants.postgres import DatabaseUnavailable, PostgreSQL
from syncpoint.participants.postgres.connection.factory import (
    ConnectionFactory,
    UrlConnectionFactory,
    connect_checked,
)
from syncpoint.participants.postgres.connection.server_connection import ServerConnection

from .backup_members import collect_confirmations, followed_throughout

if TYPE_CHECKING:
    import apsw

MANIFEST_VERSION = 1
MANIFEST_NAME = "manifest.json"
LOG_PART = "decision-log"
POLL_SECONDS = 0.2
MAX_CAPTURES = 3


class BackupPart(msgspec.Struct, frozen=True, omit_defaults=True):
    """One database of a backup, or the file of an SQLite log. The field names must not change.

    Attributes:
        name: The name of its first participant, or `decision-log` if it holds only the log.
        participants: The names under which the log knows the database.
        identity: `postgresql:SYSTEM_IDENTIFIER:DATABASE` at the source, or `sqlite`.
        file: The dump or the SQLite copy, relative to the manifest.
        sha256: The digest of that file.
        lsn: The position of the restore point on the database's server.
    """

    name: str
    participants: tuple[str, ...]
    holds_log: bool
    identity: str
    file: str = ""
    sha256: str = ""
    lsn: str = ""


class BackupManifest(msgspec.Struct, frozen=True):
    """The description of a complete backup, stored as JSON. The field names must not change.

    Attributes:
        id: Unique to the backup, and the name of its restore points.
        log: The id of the decision log.
    """

    version: int
    kind: Literal["dump", "restore-point"]
    id: str
    created_ms: int
    log: str
    parts: tuple[BackupPart, ...]


def read_manifest(path: Path) -> BackupManifest:
    """Read a manifest, or the one in a directory. Raises `ConfigurationError` if it is unusable."""
    file = path / MANIFEST_NAME if path.is_dir() else path
    try:
        document = msgspec.json.decode(file.read_bytes(), type=dict[str, Any])
        if (version := document.get("version", MANIFEST_VERSION)) != MANIFEST_VERSION:
            raise ConfigurationError(
                f"the manifest {file} has version {version!r}, and this release reads version "
                f"{MANIFEST_VERSION}: use the release that took the backup"
            )
        return msgspec.convert(document, BackupManifest)
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        raise ConfigurationError(
            f"{file} is not a manifest ({one_line(error)}): name the one that `syncpoint backup` "
            "wrote; a backup without one is incomplete"
        ) from error


_EXPORT = """
BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY;
SET LOCAL idle_in_transaction_session_timeout = 0;
SELECT pg_export_snapshot()
"""
_RESTORE_POINT_NEEDS = """
SELECT current_setting('wal_level'), current_setting('archive_mode'), quote_ident(current_user),
       has_function_privilege('pg_create_restore_point(text)', 'EXECUTE')
       AND has_function_privilege('pg_switch_wal()', 'EXECUTE')
"""
_ARCHIVED = """
SELECT last_archived_wal ~ '^[0-9A-F]{{24}}'
       AND last_archived_wal COLLATE "C" >= pg_walfile_name('{lsn}'),
       pg_walfile_name('{lsn}'), CASE WHEN last_archived_time > last_failed_time THEN NULL
                                      ELSE last_failed_wal END
FROM pg_stat_archiver
"""


@dataclass(eq=False)
class _Database:
    """A database in a backup, and its `SnapshotReader`. The backup starts its snapshot."""

    name: str
    factory: ConnectionFactory
    log: LogId
    run: str
    """The start of the id of every attempt of this backup."""
    participants: set[str] = field(default_factory=set)
    log_schema: str = ""
    position: str = ""
    """The exported snapshot, or the LSN of the restore point."""
    has_sentinel: bool = False
    needs_commits: bool = False
    sessions: list[ServerConnection] = field(default_factory=list)
    """The first runs statements, and the second holds the exported snapshot."""

    async def open(self) -> _Database:
        while len(self.sessions) < 2:
            self.sessions.append(await connect_checked(self.name, self.factory))
        self.info = self.sessions[0].server_info
        self.server = self.info.system_identifier, self.info.incarnation or self.factory.dsn.address
        await self.delete_sentinel()
        return self

    async def query(self, sql: str, session: int = 0) -> list[tuple[str, ...]]:
        connection = self.sessions[session]
        reply = await connection.execute(sql.encode(connection.raw.info.encoding))
        if not reply.succeeded:
            kind = DatabaseUnavailable if reply.is_transient else ConfigurationError
            raise kind(f"{self.name} cannot be backed up: {reply}")
        return [tuple(value or "" for value in row) for row in reply.rows]

    async def list_prepared(self) -> Collection[Xid]:
        sql = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"
        xids = [Xid.parse(gid) for (gid,) in await self.query(sql)]
        return [xid for xid in xids if xid is not None and xid.log == self.log]

    async def start(self, commits: Sequence[Branch]) -> Collection[Branch]:
        return ()

    async def restart(self) -> None:
        await self.query("ROLLBACK", session=1)

    async def close(self) -> None:
        while self.sessions:
            self.sessions.pop().close()

    async def create_sentinel(self, backup: str, then: str = "") -> None:
        """Commit the sentinel. The query `then` shares its round trip, and selects `position`."""
        self.has_sentinel = True
        sql = f"{backup_sentinels.create_sql(backup, self.name)}; {then}"
        if rows := await self.query(sql, session=1):
            ((self.position,),) = rows

    async def delete_sentinel(self) -> None:
        if self.has_sentinel:
            await self.query(backup_sentinels.delete_sql(self.run))
            self.has_sentinel = False

    async def release(self) -> None:
        """Disconnect, and try to delete the sentinel of an interrupted attempt."""
        await self.close()
        if self.has_sentinel:
            with suppress(TransactionError, TimeoutError):
                await asyncio.wait_for(self.open(), 5)
            await self.close()


@dataclass
class Backup:
    """One run of a backup command.

    Attributes:
        directory: Receives the files and the manifest. Restore points need it only for SQLite.
        retired: Registered participants to leave out.
        timeout: Seconds for finding a consistent moment.
        archive_timeout: Seconds for archiving the restore points, or 0 not to check the archive.
    """

    coordinator: Coordinator
    kind: Literal["dump", "restore-point"]
    directory: Path | None
    retired: Collection[str]
    timeout: float
    bar: Progress
    archive_timeout: float = 0

    def __post_init__(self) -> None:
        self._run = f"syncpoint_{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}_"
        self._run += secrets.token_hex(6)
        self._attempts = 0
        self._databases: list[_Database] = []
        self._files: list[Path] = []
        self._pinned: apsw.Connection | None = None
        self._log = open_log(self.coordinator.log_url)[0]

    def run(self) -> BackupManifest:
        """Take the backup. After any error, none of its files remains.

        Raises:
            ConfigurationError: A setting, a grant, `pg_dump` or the directory is unsuitable.
            TransactionError: A server failed, or a timeout passed.
        """
        self._check_configuration()
        with self._claim_directory():
            manifest = asyncio.run(self._take())
            if self.directory is not None:
                partial = self._create_file(f"{MANIFEST_NAME}.part")
                partial.write_bytes(format_manifest(manifest).encode())
                for path in (partial, self.directory):
                    fsync_path(path)
                self._files.append(self.directory / MANIFEST_NAME)
                partial.rename(self._files[-1])
                fsync_path(self.directory)
        return manifest

    def _check_configuration(self) -> None:
        if not isinstance(self._log, PostgreSQLLog | SQLiteLog):
            raise ConfigurationError(
                f"the decision log is a {type(self._log).__name__}, whose writes cannot be held "
                "back for a backup: move it to PostgreSQL or SQLite with `syncpoint log copy`, or "
                "stop the services and use the tools of each database"
            )
        for participant in self.coordinator.participants:
            if any(".participants.mysql." in base.__module__ for base in type(participant).__mro__):
                raise _mysql_error(participant.name)
        if isinstance(self._log, SQLiteLog) and self.directory is None:
            raise ConfigurationError(
                "the decision log is an SQLite file, which no WAL archive contains: name a "
                "directory for its copy, as in `syncpoint backup restore-point DIR`"
            )

    @contextmanager
    def _claim_directory(self) -> Iterator[None]:
        directory = self.directory
        is_new = False
        if directory is not None:
            if not directory.parent.is_dir():
                raise ConfigurationError(f"there is no directory {directory.parent}: create it")
            if is_new := not directory.exists():
                directory.mkdir(mode=0o700)
            elif not directory.is_dir() or any(directory.iterdir()):
                raise ConfigurationError(
                    f"{directory} is not an empty directory: name one, or a new one"
                )
        try:
            yield
        except BaseException:
            with suppress(OSError):
                for file in reversed(self._files):
                    file.unlink(missing_ok=True)
                if directory is not None and is_new:
                    directory.rmdir()
            raise

    def _create_file(self, name: str) -> Path:
        assert self.directory is not None
        (self.directory / name).touch(0o600, exist_ok=False)
        self._files.append(self.directory / name)
        return self._files[-1]

    async def _take(self) -> BackupManifest:
        coordinator = self.coordinator
        missing = ConfigurationError(
            "the decision log does not exist: correct its URL, or start a service first"
        )
        if isinstance(self._log, PostgreSQLLog):  # its client would create the tables
            with closing(await StoreSession.open(self._log.location, self.timeout)) as session:
                if not await table_exists(session, self._log.location, self.timeout):
                    raise missing
        async with open_existing_log(coordinator.log_url) as log:
            if log is None:
                raise missing
            log_id = (await log.open()).id
            resources = await log.resources()
        async with AsyncExitStack() as stack:
            stack.callback(self._unpin)
            await self._connect(stack, log_id)
            # Before the coordinator opens, since that registers the configured databases.
            for note in self._match(resources):
                notify(note, logging.INFO)
            is_dump = self.kind == "dump"
            for database in self._databases if is_dump else self._servers():
                await (_check_dump(database) if is_dump else self._check_server(database))
            await coordinator.open(sweep=False, tolerate_unreachable=True)
            try:
                if isinstance(log := coordinator._require_engine().log, PostgreSQLLog):
                    await log._store_origin(self._run)
                await self._capture_in_order()
            finally:
                await coordinator.close()
            created_ms = now_ms()
            parts = self._copy_log()
            dumps = (self._dump(database) for database in self._databases)
            await run_concurrently(*(dumps if is_dump else map(self._archive, self._servers())))
        for each in self._databases:
            file, lsn = (_dump_name(each), "") if is_dump else ("", each.position)
            names = tuple(sorted(each.participants))
            holds_log = bool(each.log_schema)
            parts.append(BackupPart(each.name, names, holds_log, each.info.identity, file, lsn=lsn))
        return BackupManifest(MANIFEST_VERSION, self.kind, self._id, created_ms, log_id, (*parts,))

    async def _capture_in_order(self) -> None:
        """Capture the databases while every process orders its one-phase commits by the log."""
        engine = self.coordinator._require_engine()
        snapshotter = self.coordinator._snapshotter
        assert snapshotter is not None
        openers = {database.name: database.open for database in self._databases}
        if sum(bool(database.participants) for database in self._databases) < 2:
            await snapshotter.take(openers, self.timeout, self._capture)
            return
        confirmed = await collect_confirmations(engine, self.timeout)
        for _ in range(MAX_CAPTURES):
            await snapshotter.take(openers, self.timeout, self._capture)
            before, confirmed = confirmed, await collect_confirmations(engine, self.timeout)
            if followed_throughout(before, confirmed):
                return
            await gather_all(database.restart() for database in self._databases)
        raise TransactionError(
            f"in each of {MAX_CAPTURES} attempts a process lost contact with the backup: look for "
            "stalled processes with `syncpoint status`, and run the backup again"
        )

    @property
    def _id(self) -> str:
        return f"{self._run}_{self._attempts}"

    async def _connect(self, stack: AsyncExitStack, log: LogId) -> None:
        """Connect to the database of each participant, and of the log unless it is one of them."""
        databases = [
            _Database(each.name, each._factory, log, self._run, {each.name})
            for each in self.coordinator.participants
            if isinstance(each, PostgreSQL) and each.name not in self.retired
        ]
        if isinstance(self._log, PostgreSQLLog):
            url = self._log.location
            name = f"{LOG_PART}-2" if any(each.name == LOG_PART for each in databases) else LOG_PART
            factory = UrlConnectionFactory(name, mark_expanded(url.conninfo), None)
            databases.append(_Database(name, factory, log, self._run, log_schema=url.schema))
        distinct: dict[object, _Database] = {}
        for database in databases:
            stack.push_async_callback(database.release)
            await database.open()
            first = distinct.setdefault((database.server, database.info.identity), database)
            first.participants |= database.participants
            first.log_schema = database.log_schema
        self._databases = list(distinct.values())

    def _servers(self) -> list[_Database]:
        """Return the first database of each server."""
        return list({each.server: each for each in reversed(self._databases)}.values())

    def _match(self, resources: Sequence[RegisteredResource]) -> list[str]:
        """Assign each registered database to a part, or raise. Returns notes for the operator."""
        notes = []
        included = {each.info.identity for each in self._databases}
        covered = {get_participant_name(r.name) for r in resources if r.identity in included}
        shared = find_shared_names(resources) & covered.union(self.retired)
        for resource in resources:
            name = resource.name
            identity = resource.identity
            if get_participant_name(name) in shared:  # a restore finds these by their identities
                if identity not in included:
                    notes.append(
                        f"{identity}, which is also named {get_participant_name(name)}, is not in "
                        "this backup: if a service uses it, configure it under any other name"
                    )
                continue
            if name in self.retired or not identity.startswith(("postgresql:", "mysql:")):
                notes.append(f"{name} is not in this backup, and a restore does not rewind it")
                continue
            if identity.startswith("mysql:"):
                raise _mysql_error(name)
            named = [each for each in self._databases if name in each.participants]
            found = [each for each in named or self._databases if each.info.identity == identity]
            if len(found) != 1:
                raise ConfigurationError(
                    f"the log knows the participant {name!r} as {identity}, and the configuration "
                    f"lacks that database: add it or correct its url, or pass --retired {name} if "
                    "no service uses it any more"
                )
            found[0].participants.add(name)
            if not named:
                notes.append(f"{name} is backed up with {found[0].name}: both are {identity}")
        return notes

    async def _check_server(self, database: _Database) -> None:
        ((level, archive_mode, role, is_allowed),) = await database.query(_RESTORE_POINT_NEEDS)
        if is_allowed != "t":
            raise ConfigurationError(
                f"the role of {database.name} may not create a restore point: in that database, "
                f"run GRANT EXECUTE ON FUNCTION pg_create_restore_point, pg_switch_wal TO {role}"
            )
        if level == "minimal" or (archive_mode == "off" and self.archive_timeout):
            raise ConfigurationError(
                f"the server of {database.name} archives no WAL (wal_level = {level}, archive_mode "
                f"= {archive_mode}): set up an archive, or pass --archive-timeout 0 if a program "
                "such as pg_receivewal streams it"
            )

    async def _capture(self, freeze: LogFreeze, readers: object) -> None:
        """Fix the moment of the backup in every part, while the log is frozen."""
        self._attempts += 1
        if isinstance(freeze, SQLiteFreeze):
            self._unpin()
            self._pinned = freeze.pin()

        resources: list[RegisteredResource] = []

        async def read_resources() -> None:
            resources.extend(await freeze.resources())

        if self.kind == "dump":
            captures = [database.create_sentinel(self._id, _EXPORT) for database in self._databases]
        else:
            captures = [self._create_restore_point(first) for first in self._servers()]
        # A cancelled statement could commit its sentinel after the cleanup has looked for it.
        await gather_all([read_resources(), *captures])
        deletions = [database.delete_sentinel() for database in self._databases]
        await gather_all([self._check_no_delegation(freeze), *deletions])
        self._match(resources)  # a service may have registered another database

    async def _check_no_delegation(self, freeze: LogFreeze) -> None:
        """Fail this attempt if a restore could not tell whether a database has a commit."""
        names = {name for database in self._databases for name in database.participants}
        for record in await freeze.unfinished():
            last = get_sole_last_resource(record)
            if last is not None and last.participant in names:
                raise TransactionError(
                    f"transaction {record.transaction} is still committing in {last.participant}; "
                    "if its process has ended, run `syncpoint recover`"
                )

    async def _create_restore_point(self, first: _Database) -> None:
        """Create a sentinel in all databases on the server of `first`, then its restore point."""
        others = [each for each in self._databases if each.server == first.server and each != first]
        await gather_all(database.create_sentinel(self._id) for database in others)
        await first.create_sentinel(self._id, f"SELECT pg_create_restore_point('{self._id}')")
        for database in others:
            database.position = first.position

    def _unpin(self) -> None:
        if self._pinned is not None:
            close_without_checkpoint(self._pinned)
            self._pinned = None

    def _copy_log(self) -> list[BackupPart]:
        """Copy an SQLite log as it was frozen, and return its part."""
        if self._pinned is None or not isinstance(self._log, SQLiteLog):
            return []
        file = self._create_file(f"{LOG_PART}.db")
        task = self.bar.add_task("copying the log")

        def report(done: int, total: int) -> None:
            self.bar.update(task, completed=done, total=total)

        write_copy(self._pinned, self._log.path, file, report)
        self._unpin()
        self.bar.remove_task(task)
        notify(f"copied the decision log to {file}", logging.INFO)
        with file.open("rb") as stream:
            digest = hashlib.file_digest(stream, "sha256").hexdigest()
        return [BackupPart(LOG_PART, (), True, "sqlite", file.name, digest)]

    async def _dump(self, database: _Database) -> None:
        name = database.name
        dsn = database.factory.dsn
        file = self._create_file(_dump_name(database))
        parameters = conninfo_to_dict(dsn.conninfo)
        password = parameters.pop("password", None)  # other users can read a command line
        only_log = () if database.participants else (f"--schema={database.log_schema}", "--blobs")
        notify(f"dumping {name} from {dsn}", logging.INFO)
        task = self.bar.add_task(f"{name}, megabytes", total=None)
        process = await asyncio.create_subprocess_exec(
            *("pg_dump", "--format=custom", "--no-password", f"--file={file.absolute()}"),
            *(f"--snapshot={database.position}", f"--dbname={format_conninfo(parameters)}"),
            *only_log,
            env=os.environ | ({"PGPASSWORD": str(password)} if password else {}),
            stderr=subprocess.PIPE,
        )
        output = asyncio.create_task(process.communicate())
        try:
            while not (await asyncio.wait([output], timeout=POLL_SECONDS))[0]:
                self.bar.update(task, completed=file.stat().st_size >> 20)
        finally:
            with suppress(ProcessLookupError):
                process.terminate()
            await process.wait()
        message = dsn.redact(output.result()[1].decode(errors="replace"))
        if process.returncode:
            fix = "let its role read everything, as by GRANT pg_read_all_data TO ROLE"
            raise TransactionError(
                f"pg_dump failed for {name} with status {process.returncode}: {message}; "
                f"{fix if 'permission denied' in message else 'fix that, and run the backup again'}"
            )
        await database.close()
        self.bar.remove_task(task)
        notify(f"dumped {name} to {file} ({file.stat().st_size:,} bytes)", logging.INFO)
        if message:
            notify(message, logging.WARNING)

    async def _archive(self, database: _Database) -> None:
        await database.query("SELECT pg_switch_wal()")
        if not self.archive_timeout:
            return
        notify(f"waiting for the WAL archive of {database.name}", logging.INFO)
        deadline = time.monotonic() + self.archive_timeout
        sql = _ARCHIVED.format(lsn=database.position)
        while True:
            ((done, segment, failed),) = await database.query(sql)
            if done == "t":
                return
            if time.monotonic() > deadline:
                cause = f"archiving {failed} fails" if failed else "the archiver is slow or idle"
                raise TransactionError(
                    f"the server of {database.name} has not archived {segment} within "
                    f"{self.archive_timeout:g} s, so the restore point is unusable; {cause}: check "
                    "archive_command and the server's log, or raise --archive-timeout"
                )
            await asyncio.sleep(POLL_SECONDS)


def format_manifest(manifest: BackupManifest) -> str:
    """Return the manifest as indented JSON, with a final newline."""
    return msgspec.json.format(msgspec.json.encode(manifest)).decode() + "\n"


def _dump_name(database: _Database) -> str:
    return f"{quote(database.name, safe='')}.dump"


def _mysql_error(name: str) -> ConfigurationError:
    return ConfigurationError(
        f"participant {name!r} is MySQL or MariaDB, which can neither export a snapshot nor name a "
        "restore point: stop the services, run `syncpoint drain`, and use each database's tools"
    )


async def _check_dump(database: _Database) -> None:
    """Raise `ConfigurationError` unless the `pg_dump` on the PATH can dump the database."""
    name = database.name
    needed = database.sessions[0].pgconn.server_version // 10000
    program = shutil.which("pg_dump")
    found = "there is none on the PATH"
    match = None
    if program is not None:
        run = await asyncio.to_thread(subprocess.run, [program, "--version"], capture_output=True)
        match = re.search(r"\(PostgreSQL\) (\d+)", run.stdout.decode(errors="replace"))
        found = f"{program} " + (f"is version {match[1]}" if match else "reports no version")
    if match is None or int(match[1]) < needed:
        raise ConfigurationError(
            f"{name} needs pg_dump {needed} or newer, and {found}: install PostgreSQL's client "
            "programs, and put them first on the PATH"
        )
    if database.sessions[0].is_pooled:
        raise ConfigurationError(
            f"{name} is behind a pooler, where the settings of pg_dump would reach other clients: "
            "use a configuration with the server's own address"
        )
    given = conninfo_to_dict(database.factory.dsn.conninfo).keys()
    if exposed := sorted(given & SECRET_OPTIONS - {"password"}):
        raise ConfigurationError(
            f"the url of {name} has {exposed[0]}, which the command line of pg_dump would reveal: "
            "move it to libpq's service file, and write service=NAME instead"
        )
