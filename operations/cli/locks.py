"""The `syncpoint locks` command group: list and free locks, and create the fencing table."""

from __future__ import annotations

import asyncio
from typing import Annotated

import msgspec
import typer
from rich import box
from rich.table import Table

from syncpoint._console import ExitCode, notify, print_json, print_line, print_table, stdout_console
from syncpoint.coordinator.locks.acquire import check_name
from syncpoint.coordinator.log import open_only_log
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.time_format import format_age

from ..admin.locks import LockView, force_release, list_held_locks
from ..admin.roles import Role
from .auditing import audited, set_outcome
from .loader import ConfigOptions
from .options import CommonOptions, Reason, command
from .schema import create_table, get_postgres_participant

app = typer.Typer()


@command(app, "list")
def list_locks(options: CommonOptions) -> int:
    """List held locks with their holders, ages and waiters.

    Changes nothing; safe to run while services are running.
    """
    coordinator = options.load_with_existing_log()

    async def read() -> list[LockView]:
        async with open_only_log(coordinator.log_url) as (log, members):
            return await list_held_locks(log, members)

    locks = asyncio.run(read())
    if options.json:
        print_json([msgspec.to_builtins(lock) for lock in locks])
        return ExitCode.OK
    if not locks:
        stdout_console().print("No lock is held.")
        return ExitCode.OK
    table = Table("lock", "held by", "for", "token", "waiting", box=box.SIMPLE_HEAD, pad_edge=False)
    for lock in locks:
        held = format_age(max(now_ms() - lock.since_ms, 0) / 1000)
        waiting = ", ".join(
            f"{waiter.process} for {format_age(waiter.seconds)}" for waiter in lock.waiting
        )
        table.add_row(lock.name, lock.holder, held, str(lock.token), waiting or "none")
    print_table(stdout_console(), table, wrap_last=True)
    return ExitCode.OK


@command(app)
@audited("free-lock", Role.RESOLVER, target=("name",))
def free(
    name: Annotated[str, typer.Argument(metavar="LOCK", help="The lock's name.")],
    reason: Reason,
    options: CommonOptions,
) -> int:
    """Force the release of a lock, so that the next waiter acquires it.

    The holder finds out when it next uses the lock, and its transactions under the lock abort. The
    audit log records your name and the reason.

    Exits 0, 4 when the lock has just changed hands, 5 when it is not held.
    """
    name = check_name(name)
    coordinator = options.load_with_existing_log()

    async def act() -> tuple[int, str]:
        async with open_only_log(coordinator.log_url) as (log, members):
            locks = await list_held_locks(log, members)
            view = next((lock for lock in locks if lock.name == name), None)
            if view is None:
                listing = format_command("locks", "list")
                return (
                    ExitCode.NOT_FOUND,
                    f"lock {name} is not held: `{listing}` shows the held locks",
                )
            if not await force_release(log, view):
                set_outcome("it has changed hands")
                return (
                    ExitCode.NEEDS_ATTENTION,
                    f"lock {name} has just changed hands: check its new holder",
                )
            return (
                ExitCode.OK,
                f"Lock {name} is free. {view.holder} cannot commit under it any more.",
            )

    code, message = asyncio.run(act())
    if options.json:
        print_json({"lock": name, "told": message, "exit_code": code})
    elif code:
        notify(message)
    else:
        print_line(message)
    return code


@command(app)
def create(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The participant's name.")],
    options: ConfigOptions,
    only_print: Annotated[
        bool,
        typer.Option("--print", help="Print the SQL instead, for an administrator to run."),
    ] = False,
) -> int:
    """Create the table `syncpoint_fence` in the database NAME, unless it exists.

    The participant's `connection(lock=lock)` checks fencing tokens in it. One table serves every
    lock.
    """
    participant = get_postgres_participant(
        options.load_coordinator(), name, "does not check fencing tokens"
    )
    from syncpoint.participants.postgres.sql import fence_table

    async def run() -> bool:
        return await participant._fences.create()

    return create_table(participant, fence_table, run, only_print=only_print)
