"""`syncpoint log`: create, copy, back up and restore a whole decision log.

`create`, `copy` and `restored` are for logs shared between machines. `backup` and `restore` are for
SQLite logs, and give instructions for others. Participants are needed only with a manifest.

The modules of a store are imported where they are used, because they may need an extra.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from msgspec.structs import asdict, replace

from syncpoint._console import (
    ExitCode,
    print_json,
    print_line,
    progress_bar,
    stderr_console,
    stdout_console,
)
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.check import TOLERANCE_MS, read_server_clocks
from syncpoint.coordinator.log.kv.copy import KeyCopyProgress, import_log
from syncpoint.coordinator.log.kv.log import KeyValueLog
from syncpoint.coordinator.log.registers import open_existing_log
from syncpoint.coordinator.log.retention import RetentionRegistry
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.log.sqlite import backup as sqlite_backup
from syncpoint.coordinator.log.sqlite.backup import LogFileSummary, PageCopyProgress
from syncpoint.coordinator.log.sqlite.copy import (
    KEYSPACE,
    check_target,
    export_keys,
    lower_horizon,
    open_for_export,
    open_importer,
    read_identity_and_horizon,
)
from syncpoint.coordinator.members.base import Membership
from syncpoint.coordinator.runtime.commands import complete_commands
from syncpoint.coordinator.schema.selection import log_schemas
from syncpoint.coordinator.stores.etcd.messages import EtcdURL
from syncpoint.coordinator.stores.paxos.url import PaxosURL
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from syncpoint.coordinator.time_format import format_clock

from ..admin.roles import Role
from .auditing import AuditContext, Recording, audited
from .loader import (
    ConfigOptions,
    find_state_directory,
    load_default_serve_config,
    load_for_copy,
    moving_state_directory,
)
from .options import CommonOptions, command

if TYPE_CHECKING:
    from syncpoint.coordinator.log.postgresql.log import PostgreSQLLog

app = typer.Typer()

_TIMEOUT = 10.0
_INCIDENT = (
    "`syncpoint list` shows an incident with the period that may be missing: compare the "
    "databases, then acknowledge it with `syncpoint forget`."
)


@command(app)
def create(
    options: ConfigOptions,
    role: Annotated[
        str, typer.Option("--role", help="Grant this database role access to the log.")
    ] = "",
    sql: Annotated[
        bool, typer.Option("--sql", help="Print the script instead, for an administrator.")
    ] = False,
) -> int:
    """Create the tables of a decision log in PostgreSQL, unless they exist.

    A service creates them on its first start if its role may create a schema. Otherwise run this
    as a role that may, and pass the service's role with --role, or use `syncpoint schema`.
    Other logs need no tables.

    For a log in several databases, this fixes the membership to the databases in its URL.
    """
    log_url = options.load_coordinator().log_url
    log, _ = open_log(log_url)
    if not isinstance(log.location, PostgresURL | PaxosURL):
        stdout_console().print(
            "This log needs no tables: the first process that opens it creates it."
        )
        return ExitCode.OK

    from syncpoint.coordinator.log.paxos import PaxosLog
    from syncpoint.coordinator.stores.paxos import sql as paxos_sql
    from syncpoint.coordinator.stores.postgresql.client import LogCreationDenied
    from syncpoint.coordinator.stores.postgresql.sql import create_tables_sql

    if isinstance(log, PaxosLog):
        if not sql:
            try:
                asyncio.run(log.create(role))
            except LogCreationDenied:
                _install_tables(log_url, role)
                asyncio.run(log.create())
            _install_tables(log_url, role)
            print_line(f"The decision log {log.location} is set up in these databases.")
            return ExitCode.OK
        script = paxos_sql.create_tables_sql(log.location.schema, role)
        print(script.rstrip())
        return ExitCode.OK
    assert isinstance(log.location, PostgresURL)
    script = create_tables_sql(log.location.schema, role)
    if sql:
        print(script.rstrip())  # unformatted, for psql
        return ExitCode.OK
    with suppress(LogCreationDenied):  # the tables may exist; otherwise the next step names the fix
        asyncio.run(_create_tables(log.location, script))
    _install_tables(log_url, role)
    print_line(f"The decision log {log.location} has its tables.")
    return ExitCode.OK


def _install_tables(log_url: str, role: str) -> None:
    """Make sure that the log's tables exist and are usable, or raise an error with the fix."""
    for schema in log_schemas(log_url):
        asyncio.run(schema.apply([role] if role else []))


async def _create_tables(location: PostgresURL, script: str) -> None:
    from syncpoint.coordinator.stores.postgresql.client import query_server_state, run_create_script
    from syncpoint.coordinator.stores.postgresql.session import StoreSession

    session = await StoreSession.open(location, _TIMEOUT)
    try:
        await query_server_state(session, location, _TIMEOUT)
        await run_create_script(session, location, script, _TIMEOUT)
    finally:
        session.close()


def _load_copy_context(arguments: Mapping[str, Any]) -> AuditContext:
    """Take the tokens from the old log of `copy`, and audit the command in the new one."""
    source = arguments["source"]
    target = arguments["target"]
    serve, directory = load_for_copy(source, target)
    serve = replace(serve, folder=find_state_directory(source, serve, directory))
    return AuditContext(serve, source, target, load_default_serve_config().require_cli_token)


@command(app)
@audited("copy-log", Role.ADMIN, recording=Recording.AFTERWARDS, load_context=_load_copy_context)
def copy(
    source: Annotated[str, typer.Argument(metavar="FROM", help="The URL of the current log.")],
    target: Annotated[str, typer.Argument(metavar="TO", help="The URL of an empty destination.")],
) -> int:
    """Move a decision log, with its in-doubt transactions, to another store or a new file.

    Stop every process that uses the log, copy it, and restart them with the new URL. The log keeps
    its identity, so they finish the transactions that started earlier. The old log rejects all use
    afterwards. If a copy is interrupted, run the same command again.

    The daemon's tokens, sessions and audit file move to their default directory for the new log.
    Unless both logs are files, that needs `./syncpoint.toml` or `SYNCPOINT_CONFIG`.
    """
    old, members = open_log(source)
    new, _ = open_log(target)
    if not isinstance(new, SQLiteLog | KeyValueLog):
        raise ConfigurationError(
            "TO is in the memory of a process, and would be lost when it exits"
        )
    if not isinstance(old, SQLiteLog | KeyValueLog):
        raise ConfigurationError("FROM is in the memory of a process: there is nothing to copy")
    if isinstance(new, SQLiteLog):
        check_target(new.path)
    _require_no_members(members, "the log")
    with moving_state_directory(source, target), progress_bar(stderr_console()) as bar:
        task = bar.add_task("copying the log", total=None)
        count = asyncio.run(_copy_log(old, new, lambda done: bar.update(task, completed=done)))
    location = new.path if isinstance(new, SQLiteLog) else new.location
    print_line(
        f"The decision log is at {location} now, with {count} keys. Start the processes with that "
        "URL; the old one no longer works."
    )
    return ExitCode.OK


async def _copy_log(
    old: SQLiteLog | KeyValueLog, new: SQLiteLog | KeyValueLog, progress: KeyCopyProgress
) -> int:
    layout = new.layout if isinstance(new, KeyValueLog) else KEYSPACE
    async with AsyncExitStack() as stack:
        if isinstance(old, KeyValueLog):
            start, keys = await stack.enter_async_context(old.export_keys(layout))
        else:
            connection = stack.enter_context(open_for_export(old.path))
            start = read_identity_and_horizon(connection, old.path)
            keys = export_keys(connection, old.path, layout)
        if isinstance(new, KeyValueLog):
            return await new.import_keys(start, keys, progress)
        with open_importer(new.path) as file:
            return await import_log(file, start, keys, progress)


@command(app)
def backup(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The file to write.")],
    options: CommonOptions,
    force: Annotated[bool, typer.Option("--force", help="Replace FILE if it exists.")] = False,
) -> int:
    """Write a consistent snapshot of the decision log to FILE. Services may keep running.

    FILE is created atomically, synced to disk and readable only by its owner. Use this command
    for backups: a plain copy of its file misses decisions. A service that starts during the backup
    may have to retry.
    """
    path, _ = _locate_log_file(options)
    with _page_progress("copying the log") as progress:
        contents = sqlite_backup.back_up(path, file, force=force, progress=progress)
    if options.json:
        print_json({"file": str(file), **asdict(contents)})
        return ExitCode.OK
    print_line(f"Backed up {_describe_contents(contents)} to {file}.")
    print_line(
        "The backup lacks all later decisions. If you restore it, prepared branches of later "
        "transactions are quarantined for an operator, and idempotency keys used since then are "
        f"free again. {_describe_unfinished(contents)}"
    )
    return ExitCode.OK


@command(app)
@audited("restore-log", Role.ADMIN, target=("file",), recording=Recording.AFTERWARDS)
def restore(
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="A file that `log backup` has written.")
    ],
    options: CommonOptions,
    force: Annotated[
        bool,
        typer.Option("--force", help="Replace an existing log, keeping it under another name."),
    ] = False,
) -> int:
    """Restore the decision log from a backup. Use only if the log is lost or damaged.

    Stop every process that uses the log first. The backup is verified and its horizon is raised to
    the present: it lacks all later decisions, so no transaction from that period is presumed
    aborted. Branches that are still prepared are quarantined and shown by `syncpoint list`, for you
    to compare the databases and decide. Unfinished commits in the backup are completed again, which
    is safe. If the restore is interrupted, run it again.
    """
    path, members = _locate_log_file(options)
    _require_no_members(members, f"the decision log {path}")
    with _page_progress("checking the backup") as progress:
        done = sqlite_backup.restore(path, file, force=force, progress=progress)
    kept = None if done.replaced_path is None else str(done.replaced_path)
    if options.json:
        print_json({"file": str(path), "kept": kept, **asdict(done.summary)})
        return ExitCode.OK
    print_line(f"Restored {_describe_contents(done.summary)} to {path}.")
    if kept is not None:
        print_line(f"The previous log is kept as {kept}.")
    for line in (
        complete_commands(
            "Decisions made after the backup are lost. Branches of those transactions that are "
            "still prepared are never presumed aborted: `syncpoint recover` quarantines them, "
            "`syncpoint list` shows them, and `syncpoint resolve ID --branch B` resolves each one "
            "after you have compared the databases."
        ),
        _describe_unfinished(done.summary),
        "Idempotency keys used after the backup are free again: a repeated request runs once more.",
        complete_commands(_INCIDENT),
    ):
        print_line(line)
    return ExitCode.OK


@command(app)
@audited("mark-log-restored", Role.ADMIN, target=("seal",), recording=Recording.AFTERWARDS)
def restored(
    options: ConfigOptions,
    clock_was_ahead: Annotated[
        bool,
        typer.Option(
            "--clock-was-ahead",
            help="This machine's clock is right: lower a horizon that lies in the future.",
        ),
    ] = False,
    manifest: Annotated[
        Path | None,
        typer.Option(
            "--manifest", metavar="FILE", help="The manifest that `syncpoint backup` has written."
        ),
    ] = None,
    abort_original: Annotated[
        bool,
        typer.Option(
            "--abort-original",
            help="The backup's original has stopped for good: abort its open Kafka transactions.",
        ),
    ] = False,
    seal: Annotated[
        str | None,
        typer.Option(
            "--seal", metavar="ID", help="After pg_upgrade: the id that `drain --seal-log` printed."
        ),
    ] = None,
) -> int:
    """Mark a decision log as restored from a backup.

    Run this after restoring the database or cluster that holds the log, and before any service
    starts: not every restore can be detected automatically. The horizon is raised to the present,
    so that no later transaction is presumed aborted. Branches that are still prepared are
    quarantined for an operator, and an incident names the period that may be missing.

    With --manifest, it verifies that every database is from that backup, restores an SQLite log
    from the copy next to the manifest, and rolls back the transactions that were undecided. The log
    gets a new id, so that it leaves the transactions of its original alone. An incident is recorded
    only for what the original has left outside the backup. The command can be repeated.

    With --seal, it verifies that the log is the one that `drain --seal-log` has sealed, and puts it
    back into service without an incident.

    It also repairs a log whose horizon a wrong clock has moved into the future, if the log's
    servers confirm this machine's time or you give --clock-was-ahead, which works for a file too.
    """
    coordinator = options.load_coordinator()
    if seal is not None:
        if manifest is not None or clock_was_ahead or abort_original:
            raise ConfigurationError(
                "--seal excludes --manifest, --abort-original and --clock-was-ahead: give it alone"
            )
        sealed = require_sealable_log(coordinator.log_url)
        asyncio.run(sealed._unseal(seal.strip().lower()))
        print_line(f"The decision log {sealed.location} is unsealed. Start the services.")
        return ExitCode.OK
    if manifest is not None:
        if clock_was_ahead:
            raise ConfigurationError("both --manifest and --clock-was-ahead are given: give one")
        return _complete_restore(coordinator, manifest, abort_original)
    if abort_original:
        raise ConfigurationError("--abort-original needs --manifest, which names the original")
    log, members = open_log(coordinator.log_url)
    if clock_was_ahead and isinstance(log, SQLiteLog):
        return _report_lowering(log.path, lower_horizon(log.path))
    if not isinstance(log, KeyValueLog):
        raise ConfigurationError(
            "this is not a shared log: restore a file with `syncpoint log restore FILE`"
        )
    _require_no_members(members, f"the decision log {log.location}")
    if clock_was_ahead:
        return _report_lowering(log.location, asyncio.run(log.lower_horizon()))
    if asyncio.run(_mark_restored(log)):
        _report_lowering(log.location, True)
    print_line(
        complete_commands(
            f"The decision log {log.location} is marked as restored. Branches of transactions "
            "after the backup that are still prepared are never presumed aborted: `syncpoint "
            f"recover` quarantines them. {_INCIDENT}"
        )
    )
    return ExitCode.OK


def require_sealable_log(url: str) -> PostgreSQLLog:
    """Return the unopened log; raise `ConfigurationError` if it is not on one PostgreSQL server."""
    log, _ = open_log(url)
    if not isinstance(log.location, PostgresURL):
        raise ConfigurationError(
            "only a postgresql:// decision log is sealed for an upgrade: for this one, "
            "`syncpoint drain --keep-log` is enough; docs/operations/moving.md has the steps"
        )

    from syncpoint.coordinator.log.postgresql.log import PostgreSQLLog

    assert isinstance(log, PostgreSQLLog)
    return log


def _complete_restore(coordinator: Coordinator, path: Path, abort_original: bool) -> int:
    from ..admin.backup import MANIFEST_NAME, read_manifest
    from ..admin.restore import complete_restore

    path = path / MANIFEST_NAME if path.is_dir() else path
    manifest = read_manifest(path)
    restoring = complete_restore(
        coordinator, manifest, path.parent, print_line, abort_original=abort_original
    )
    if asyncio.run(restoring):
        taken = format_clock(manifest.created_ms)
        print_line(f"The databases and the log are restored to {taken}. Start the services.")
    else:
        print_line(
            f"Backup {manifest.id} was already restored here: nothing was changed in its data."
        )
    return ExitCode.OK


async def _mark_restored(log: KeyValueLog) -> bool:
    """Move the horizon to the present; return True if the log was ahead of a confirmed clock."""
    try:
        await log.mark_restored()
    except ConfigurationError:
        readings = await read_server_clocks(log.location)
        local_ms = time.time() * 1000
        is_confirmed = readings and all(abs(ms - local_ms) <= TOLERANCE_MS for ms in readings)
        if is_confirmed and await log.lower_horizon():
            return True
        raise
    return False


def _report_lowering(location: object, was_ahead: bool) -> int:
    message = f"Nothing in the decision log {location} lies in the future: it was not changed."
    if was_ahead:
        message = complete_commands(
            f"The decision log {location} was ahead of the clock, and its horizon is now "
            "the present. "
            "Earlier branches that are prepared without a decision are never presumed aborted: "
            "`syncpoint recover` quarantines them."
        )
    print_line(message)
    return ExitCode.OK


@command(app)
@audited("shorten-retention", Role.ADMIN, recording=Recording.AFTERWARDS)
def shorten_retention(options: ConfigOptions) -> int:
    """Apply this configuration's retention settings to the existing data of all services.

    Lowering a setting affects only new data. To free space sooner, deploy the lower settings to
    every process and then run this command. The processes then purge the older data, so its
    idempotency keys and saga ids can run again.

    Without this command, even new sagas keep the higher setting for at least `retention`, and until
    the sagas that started under it have ended.
    """
    asyncio.run(_shorten_retention(options.load_coordinator()))
    return ExitCode.OK


async def _shorten_retention(coordinator: Coordinator) -> None:
    async with open_existing_log(coordinator.log_url) as log:
        if log is None:
            raise ConfigurationError("the decision log does not exist: check its URL")
        shortened = await RetentionRegistry(log, coordinator.settings).shorten()
    for period in shortened:
        old = period.retention_ms / 1000
        new = getattr(coordinator.settings, period.setting)
        print_line(f"Shortened {period.setting} of existing data from {old:.10g} to {new:.10g} s.")
    if not shortened:
        print_line("No data has a longer retention than these settings: nothing was shortened.")


def _require_no_members(members: Membership, log: str) -> None:
    if alive := asyncio.run(members.alive()):
        raise ConfigurationError(
            f"{log} has live members ({', '.join(alive)}): stop all processes that use it, and "
            "try again"
        )


def _locate_log_file(options: ConfigOptions) -> tuple[Path, Membership]:
    """Return the log's path and membership; raise `ConfigurationError` if it is not a file."""
    url = options.load_coordinator().log_url
    log, members = open_log(url)
    if isinstance(log, SQLiteLog):
        return log.path, members
    if isinstance(log.location, PostgresURL):
        raise ConfigurationError(
            f"the log {log.location} is copied and restored with its database: use `syncpoint "
            "backup`, or a base backup and after restoring it `syncpoint log restored`; "
            "docs/operations/backup-and-restore.md has the steps"
        )
    if isinstance(log.location, EtcdURL):
        raise ConfigurationError(
            f"the log {log.location} is copied and restored with all of etcd: `etcdctl --endpoints "
            f"{log.location.endpoints[0]} snapshot save FILE`, and to restore it, while no service "
            "runs, `etcdutl snapshot restore FILE` for each member; "
            "docs/operations/backup-and-restore.md has the steps"
        )
    if isinstance(log, KeyValueLog):
        raise ConfigurationError(
            f"the log {log.location} is copied and restored with all of its store; after restoring "
            "that, run `syncpoint log restored`; docs/operations/backup-and-restore.md has the "
            "steps"
        )
    raise ConfigurationError(
        f"the log {url} exists only in the memory of each process: there is nothing to back up or "
        "restore; outside of tests, configure a file: sqlite:///syncpoint.db"
    )


@contextmanager
def _page_progress(what: str) -> Iterator[PageCopyProgress]:
    bar = progress_bar(stderr_console())
    with bar:
        task = bar.add_task(what, total=None)
        yield lambda done, of: bar.update(task, completed=done, total=of)


def _describe_contents(contents: LogFileSummary) -> str:
    newest = format_clock(contents.newest_ms)
    return f"the decision log {contents.log} with {contents.records} records, up to {newest},"


def _describe_unfinished(contents: LogFileSummary) -> str:
    if not contents.unfinished:
        return "No commit in it is unfinished."
    return complete_commands(
        f"Of its commits {contents.unfinished} are unfinished: `syncpoint recover`, or any "
        "service, "
        "completes them again, which is safe even if they had already completed."
    )
