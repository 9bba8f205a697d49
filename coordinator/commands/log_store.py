"""`syncpoint log create`, `log copy` and `log restored`, for logs shared between machines."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Annotated

import typer

from syncpoint.coordinator.commands.options import Application, ConfigFile
from syncpoint.coordinator.errors import ConfigurationError

if TYPE_CHECKING:
    from syncpoint.coordinator.log.shared.copying import Progress
    from syncpoint.coordinator.log.shared.log import SharedLog
    from syncpoint.coordinator.log.sqlite import SQLiteLog
    from syncpoint.coordinator.postgresql.place import PostgreSQLPlace

_SECONDS = 10.0


def create(
    config: ConfigFile = None,
    application: Application = None,
    role: Annotated[
        str, typer.Option("--role", help="Grant this database role access to the log.")
    ] = "",
    sql: Annotated[
        bool, typer.Option("--sql", help="Print the script instead, for an administrator.")
    ] = False,
) -> int:
    """Create the tables of a decision log in PostgreSQL, unless they exist.

    A service creates them on its first start if its role may create a schema. Otherwise run this
    once as a role that may, and pass the service's role with --role. Other logs need no tables.

    For a log in several databases, this fixes the membership to the databases in its URL.
    """
    from syncpoint.coordinator.commands.output import results
    from syncpoint.coordinator.commands.target import load
    from syncpoint.coordinator.log import open_log
    from syncpoint.coordinator.log.paxos import PaxosLog
    from syncpoint.coordinator.log.postgresql import PostgreSQLLog
    from syncpoint.coordinator.paxos import statements as several
    from syncpoint.coordinator.postgresql.statements import creation

    log, _ = open_log(load(config, application).log_url)
    if isinstance(log, PaxosLog):
        if not sql:
            asyncio.run(log.create(role))
            results().print(
                f"The decision log {log.place} is set up in these databases.", soft_wrap=True
            )
            return 0
        script = several.creation(log.place.schema, role)
        print(script.rstrip())
        return 0
    if not isinstance(log, PostgreSQLLog):
        results().print("This log needs no tables: the first process that opens it creates it.")
        return 0
    script = creation(log.place.schema, role)
    if sql:
        print(script.rstrip())  # unformatted, for psql
        return 0
    asyncio.run(_create(log.place, script))
    results().print(f"The decision log {log.place} has its tables.", soft_wrap=True)
    return 0


async def _create(location: PostgreSQLPlace, script: str) -> None:
    from syncpoint.coordinator.postgresql.client import create, state_of
    from syncpoint.coordinator.postgresql.session import Session

    session = await Session.open(location, _SECONDS)
    try:
        await state_of(session, location, _SECONDS)
        await create(session, location, script, _SECONDS)
    finally:
        session.close()


def copy(
    source: Annotated[str, typer.Argument(metavar="FROM", help="The URL of the current log.")],
    target: Annotated[str, typer.Argument(metavar="TO", help="The URL of an empty destination.")],
) -> int:
    """Move a decision log, with its in-doubt transactions, to another store or a new file.

    Stop every process that uses the log, copy it, and restart them with the new URL. The log keeps
    its identity, so they finish the transactions that started earlier. The old log rejects all use
    afterwards. If a copy is interrupted, run the same command again.
    """
    from syncpoint.coordinator.commands.output import messages, progress_bar, results
    from syncpoint.coordinator.log import open_log
    from syncpoint.coordinator.log.shared.log import SharedLog
    from syncpoint.coordinator.log.sqlite import SQLiteLog
    from syncpoint.coordinator.log.sqlite.filling import check_free

    old, members = open_log(source)
    new, _ = open_log(target)
    if not isinstance(new, SQLiteLog | SharedLog):
        raise ConfigurationError(
            "TO is in the memory of a process, and would be lost when it exits"
        )
    if not isinstance(old, SQLiteLog | SharedLog):
        raise ConfigurationError("FROM is in the memory of a process: there is nothing to copy")
    if isinstance(new, SQLiteLog):
        check_free(new.path)
    live_members = asyncio.run(members.alive())
    if live_members:
        raise ConfigurationError(
            f"the log has live members ({', '.join(live_members)}): stop all processes "
            "that use it, and "
            "try again"
        )
    with progress_bar(messages()) as bar:
        task = bar.add_task("copying the log", total=None)
        count = asyncio.run(_copy(old, new, lambda done: bar.update(task, completed=done)))
    location = new.path if isinstance(new, SQLiteLog) else new.place
    results().print(
        f"The decision log is at {location} now, with {count} keys. Start the processes with that "
        "URL; the old one no longer works.",
        soft_wrap=True,
    )
    return 0


async def _copy(old: SQLiteLog | SharedLog, new: SQLiteLog | SharedLog, progress: Progress) -> int:
    from syncpoint.coordinator.log.shared.copying import fill
    from syncpoint.coordinator.log.shared.log import SharedLog
    from syncpoint.coordinator.log.sqlite.filling import LAYOUT, filling
    from syncpoint.coordinator.log.sqlite.moving import keys_of, moving, start_of

    layout = new.layout if isinstance(new, SharedLog) else LAYOUT
    async with AsyncExitStack() as stack:
        if isinstance(old, SharedLog):
            start, keys = await stack.enter_async_context(old.moving(layout))
        else:
            connection = stack.enter_context(moving(old.path))
            start = start_of(connection, old.path)
            keys = keys_of(connection, old.path, layout)
        if isinstance(new, SharedLog):
            return await new.fill(start, keys, progress)
        with filling(new.path) as file:
            return await fill(file, start, keys, progress)


def restored(
    config: ConfigFile = None,
    application: Application = None,
    clock_was_ahead: Annotated[
        bool,
        typer.Option(
            "--clock-was-ahead",
            help="This machine's clock is right: lower a horizon that lies in the future.",
        ),
    ] = False,
) -> int:
    """Mark a shared decision log as restored from a backup.

    Run this after restoring the database or cluster that holds the log, and before any service
    starts: not every restore can be detected automatically. The horizon is raised to the present,
    so that no later transaction is presumed aborted. Branches that are still prepared are
    quarantined for an operator.

    It also repairs a log whose horizon a wrong clock has moved into the future, if the log's
    servers confirm this machine's time or you give --clock-was-ahead, which works for a file too.
    """
    from syncpoint.coordinator.commands.output import results
    from syncpoint.coordinator.commands.target import load
    from syncpoint.coordinator.log import open_log
    from syncpoint.coordinator.log.shared.log import SharedLog
    from syncpoint.coordinator.log.sqlite import SQLiteLog
    from syncpoint.coordinator.log.sqlite.lowering import lower_horizon

    log, members = open_log(load(config, application).log_url)
    if clock_was_ahead and isinstance(log, SQLiteLog):
        return _report_lowering(log.path, lower_horizon(log.path))
    if not isinstance(log, SharedLog):
        raise ConfigurationError(
            "this is not a shared log: restore a file with `syncpoint log restore FILE`"
        )
    live_members = asyncio.run(members.alive())
    if live_members:
        raise ConfigurationError(
            f"the decision log {log.place} has live members ({', '.join(live_members)}): stop all "
            "processes that use it, and try again"
        )
    if clock_was_ahead:
        return _report_lowering(log.place, asyncio.run(log.lower_horizon()))
    if asyncio.run(_restore(log)):
        return _report_lowering(log.place, True)
    results().print(
        f"The decision log {log.place} is marked as restored. Branches of transactions after the "
        "backup that are still prepared are never presumed aborted: `syncpoint recover` "
        "quarantines them, and `syncpoint list` shows them.",
        soft_wrap=True,
    )
    return 0


async def _restore(log: SharedLog) -> bool:
    """Move the horizon to the present; return True if the log was ahead of a confirmed clock."""
    from syncpoint.coordinator.log.server_clocks import TOLERANCE_MS, read_server_clocks

    try:
        await log.restored()
    except ConfigurationError:
        readings, local_ms = await read_server_clocks(log.place), time.time() * 1000
        is_confirmed = readings and all(abs(ms - local_ms) <= TOLERANCE_MS for ms in readings)
        if is_confirmed and await log.lower_horizon():
            return True
        raise
    return False


def _report_lowering(location: object, was_ahead: bool) -> int:
    from syncpoint.coordinator.commands.output import results

    message = f"Nothing in the decision log {location} lies in the future: it was not changed."
    if was_ahead:
        message = (
            f"The decision log {location} was ahead of the clock, and its horizon is now "
            "the present. "
            "Earlier branches that are prepared without a decision are never presumed aborted: "
            "`syncpoint recover` quarantines them."
        )
    results().print(message, soft_wrap=True)
    return 0
