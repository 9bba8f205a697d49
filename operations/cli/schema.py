"""`syncpoint schema` and `syncpoint barrier`: create the tables that a configuration needs.

`locks create` and `outbox create` share the functions for a single table.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Awaitable, Callable
from types import ModuleType
from typing import TYPE_CHECKING, Annotated, cast

import typer

from syncpoint._console import ExitCode, notify, print_line, stdout_console
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.participant import Participant
from syncpoint.coordinator.runtime.commands import complete_commands
from syncpoint.coordinator.schema import selection
from syncpoint.coordinator.schema.interface import DatabaseSchema
from syncpoint.coordinator.stores.postgresql.ddl import ADMIN_FIX, TableGroup

from .loader import ConfigOptions, run_with_coordinator
from .options import command

if TYPE_CHECKING:
    from syncpoint.participants.postgres import PostgreSQL


app = typer.Typer()
barrier_app = typer.Typer()


@command(app)
def schema(
    options: ConfigOptions,
    roles: Annotated[
        list[str] | None,
        typer.Option("--role", metavar="ROLE", help="Grant this role access. Repeatable."),
    ] = None,
    participants: Annotated[
        list[str] | None,
        typer.Option(
            "--participant", metavar="NAME", help="Select this participant's tables. Repeatable."
        ),
    ] = None,
    log: Annotated[bool, typer.Option("--log", help="Select the decision log's tables.")] = False,
    apply: Annotated[
        bool, typer.Option("--apply", help="Run the SQL instead of printing it.")
    ] = False,
    migration: Annotated[
        bool,
        typer.Option(
            "--migration",
            help="Print one database's SQL for Alembic or Django, without BEGIN and COMMIT.",
        ),
    ] = False,
    admin_urls: Annotated[
        list[str] | None,
        typer.Option(
            "--admin-url",
            metavar="URL",
            help="With --apply, log in with this URL; by default with SYNCPOINT_ADMIN_URL, or else "
            "as configured. Database names still come from the configuration. Give one for "
            "PostgreSQL and one for MySQL if you use both.",
        ),
    ] = None,
) -> int:
    """Print or apply the SQL for all tables and grants that Syncpoint needs.

    Covers the decision log and the tables of every participant, so that the application's role
    needs no CREATE privilege. Printing connects to nothing. The SQL is safe to run again, also
    while services are running. For MySQL, a role is an account: `app` or `app@host`.
    """
    if admin_urls and not apply:
        raise ConfigurationError("--admin-url has no effect on printing: add --apply")
    if migration and apply:
        raise ConfigurationError("--migration prints the SQL, and --apply runs it: give only one")
    role_names = selection.check_roles(roles or ())
    coordinator = options.load_coordinator()
    schemas = selection.select_schemas(coordinator, participants or (), log=log)
    if migration:
        print(selection.format_migration(schemas, role_names))
        return ExitCode.OK
    if not apply:
        print(selection.format_script(schemas, role_names))  # unformatted, for a client
        for tables in selection.list_foreign_schemas(schemas):
            command = selection.format_separate_command(tables, role_names)
            notify(f"this script does not cover {tables.target}: run `{command}`", logging.WARNING)
        return ExitCode.OK
    admin_urls = admin_urls or list(filter(None, [os.environ.get("SYNCPOINT_ADMIN_URL")]))
    logins = selection.assign_admin_urls(schemas, admin_urls)
    for tables in schemas:
        kind = tables.target.url_schemes
        servers = {other.target.server for other in schemas if other.target.url_schemes == kind}
        result, skipped = asyncio.run(
            _apply(tables, role_names, logins.get(kind), keep_server=len(servers) > 1)
        )
        owner = selection.describe_owner(tables)
        access = f", and granted access to {', '.join(role_names)}" if role_names else ""
        message = f"{result} of {owner} in {tables.target}{access}."
        print_line(message)
        if skipped:
            print_line(
                f"Skipped {' and '.join(skipped)}, which this role may not create. If you need "
                f"that, {complete_commands(ADMIN_FIX)}."
            )
    if not schemas:
        stdout_console().print("No tables are needed.")
    elif admin_urls and not role_names:
        notify("nothing was granted: name the application's role with --role", logging.WARNING)
    return ExitCode.OK


async def _apply(
    tables: DatabaseSchema, roles: list[str], admin_url: str | None, *, keep_server: bool
) -> tuple[str, tuple[str, ...]]:
    """Run the statements. Return the first words of the report, and the skipped optional tables."""
    skipped: tuple[str, ...] = ()
    module = sys.modules.get("syncpoint.coordinator.schema.postgresql")  # psycopg may be missing
    if module is not None and isinstance(tables, module.PostgresSchema):
        changes = await tables.install(roles, admin_url, keep_server=keep_server)
        skipped = changes.skipped
        if changes.added:
            return f"Added {' and '.join(changes.added)} to the tables", skipped
        was_missing = changes.was_missing
    else:
        was_missing = await tables.apply(roles, admin_url, keep_server=keep_server)
    return "Created the tables" if was_missing else "Found the tables", skipped


@command(barrier_app)
def create(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The participant's name.")],
    options: ConfigOptions,
    only_print: Annotated[
        bool,
        typer.Option("--print", help="Print the SQL instead, for an administrator to run."),
    ] = False,
) -> int:
    """Create the table `syncpoint_barrier` in the database NAME, unless it exists.

    One table serves every saga.
    """
    participant = get_postgres_participant(options.load_coordinator(), name, "has no barriers")
    from syncpoint.participants.postgres.sql import barrier_table

    async def run() -> bool:
        (schema,) = participant.schemas()
        return await schema.with_tables(name, barrier_table.DEFINITION).create()

    return create_table(participant, barrier_table, run, only_print=only_print)


def create_table(
    participant: PostgreSQL,
    table: ModuleType,
    operation: Callable[[], Awaitable[bool]],
    *,
    only_print: bool,
) -> int:
    """Create the table that the module `table` defines, or print its SQL; return the exit code."""
    if only_print:
        return print_table_sql(table.DEFINITION)
    # Only this participant is opened, so the log and the others may be down.
    alone = Coordinator("memory:", cluster="tables", participants=[participant])
    created = run_with_coordinator(alone, operation, tolerate_unreachable=False)
    result = "Created" if created else "Already exists:"
    print_line(f"{result} table {table.TABLE} in {participant.name}.")
    return ExitCode.OK


def print_table_sql(*tables: TableGroup) -> int:
    """Print the SQL for some tables, with a placeholder for the role; return the exit code."""
    for table in tables:
        print(f"{table.create_sql};")
        for grant in table.grants:
            print(f"{grant.prefix} the_role_of_your_services;")
    return ExitCode.OK


def get_participant(coordinator: Coordinator, name: str) -> Participant:
    """Return the named participant, or raise `ConfigurationError`."""
    participant = {candidate.name: candidate for candidate in coordinator.participants}.get(name)
    if participant is None:
        known_names = ", ".join(candidate.name for candidate in coordinator.participants) or "none"
        raise ConfigurationError(f"there is no participant {name!r}: there are {known_names}")
    return participant


def get_postgres_participant(coordinator: Coordinator, name: str, limitation: str) -> PostgreSQL:
    """Return the named PostgreSQL participant. `limitation` says why another kind will not do."""
    participant = get_participant(coordinator, name)
    module = sys.modules.get("syncpoint.participants.postgres")  # its extra may be missing
    if module is None or not isinstance(participant, module.PostgreSQL):
        raise ConfigurationError(
            f"participant {name!r} is a {type(participant).__name__}, which {limitation}: name a "
            "PostgreSQL participant"
        )
    return cast("PostgreSQL", participant)
