"""The `syncpoint sagas` command group: inspect sagas and intervene in them.

Only the log is opened, so databases and services may be down.

A saga is *parked* if it has stopped and waits for an operator. Its *pivot* is the step after which
nothing is compensated.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated, Any

import typer

from ..errors import ConfigurationError
from ..server.access.principal import Role
from .auditing import audited
from .options import Application, ConfigFile, Json
from .saga_actions import ACTION_COMMANDS, SagaArgument, report_intervention

sagas_app = typer.Typer(
    name="sagas",
    help="Inspect sagas, send them events, retry, cancel or terminate them, or check a deploy.",
    rich_markup_mode="markdown",
)


def _text_option(name: str, metavar: str, help: str) -> Any:
    return typer.Option(name, metavar=metavar, help=help)


_STATES = "running, compensating, parked, failing, completed, compensated or failed-to-compensate"
_TIME = "an age such as 2h or 7d, or a time in UTC such as 2026-03-01T14:30"


@sagas_app.command("list")
def list_sagas(
    config: ConfigFile = None,
    application: Application = None,
    everything: Annotated[
        bool, typer.Option("--all", help="Include finished sagas that are still recorded.")
    ] = False,
    state: Annotated[
        str | None, _text_option("--state", "STATE", f"Show only this state: {_STATES}.")
    ] = None,
    function: Annotated[
        str, _text_option("--function", "NAME", "Only this function; LRA for long running actions.")
    ] = "",
    service: Annotated[str, _text_option("--service", "NAME", "Only this service's sagas.")] = "",
    prefix: Annotated[str, _text_option("--prefix", "TEXT", "Only ids that begin with this.")] = "",
    since: Annotated[str, _text_option("--since", "TIME", f"Started since: {_TIME}.")] = "",
    until: Annotated[str, _text_option("--until", "TIME", "Started before this time.")] = "",
    newest_first: Annotated[
        bool | None,
        typer.Option(
            "--newest-first/--oldest-first",
            help="By default a table with finished sagas is newest first, all else oldest first.",
        ),
    ] = None,
    limit: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="By default 50, or all with --json.")
    ] = None,
    after: Annotated[str, _text_option("--after", "RUN", "Continue after this run id.")] = "",
    json: Json = False,
) -> int:
    """List unfinished sagas and what they are doing, or those that match a filter.

    Changes nothing; safe to run while services are running.

    `--since` and `--until` also accept `yesterday`, and times with an offset. `--service` matches
    the module of the saga function if the service has no name. A saga with an unreadable journal
    counts as parked, but `--state parked` finds those only among the first 200 candidates; the
    dashboard shows all.
    """
    from msgspec.structs import replace

    from syncpoint.saga.listing.selection import parse_cursor, parse_state, select_sagas

    from .commands.saga_list import run
    from .loader import load_with_existing_log

    selection = select_sagas(
        function=function, service=service, state=parse_state(state, "--state"), prefix=prefix,
        since=since, until=until, include_ended=everything, after=parse_cursor(after),
    )  # fmt: skip
    if newest_first is None:
        newest_first = selection.include_ended and not json
    selection = replace(selection, newest_first=newest_first)
    return run(load_with_existing_log(config, application), selection, limit, as_json=json)


@sagas_app.command()
def show(
    saga: SagaArgument,
    config: ConfigFile = None,
    application: Application = None,
    json: Json = False,
) -> int:
    """Show one saga: its steps with their times, attempts, results and exceptions, as a tree.

    Also lists the commands available for it. Changes nothing; safe to run at any time.

    Exits 0, or 5 when there is no such saga.
    """
    from .commands.saga_show import run
    from .loader import load_with_existing_log

    return run(load_with_existing_log(config, application), saga, as_json=json)


for _command in ACTION_COMMANDS:
    sagas_app.command()(_command)


@sagas_app.command()
@audited("send-event", Role.APP, target=("saga", "event"))
def send(
    saga: SagaArgument,
    event: Annotated[str, typer.Argument(metavar="EVENT", help="The event's name.")],
    value: Annotated[
        str | None,
        typer.Argument(metavar="[VALUE]", help="The payload: JSON, or plain text."),
    ] = None,
    key: Annotated[
        str | None,
        typer.Option("--key", metavar="KEY", help="Only the first event with this key counts."),
    ] = None,
    config: ConfigFile = None,
    application: Application = None,
    json: Json = False,
) -> int:
    """Send a saga an event that it awaits now or later, such as an approval or a payment.

    Exits 0, 4 when the saga no longer accepts events or expects another type of value, 5 when there
    is no such saga.
    """
    from syncpoint.saga.journal import external_events

    from .commands import saga_journals
    from .identity import operator_name
    from .loader import load_with_existing_log

    payload = None if value is None else external_events.parse_event_value(value)
    sent = external_events.create_event(event, payload, key, operator_name())
    result = asyncio.run(
        saga_journals.send(load_with_existing_log(config, application), saga, sent)
    )
    return report_intervention(saga, result, as_json=json)


@sagas_app.command()
def export(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The file to write.")],
    config: ConfigFile = None,
    application: Application = None,
    json: Json = False,
) -> int:
    """Write the journals of all unfinished sagas to FILE, for `syncpoint sagas replay`.

    The file holds their arguments, results and events as stored; only its owner can read it.
    Changes nothing in the log.
    """
    from .commands import saga_replay
    from .loader import load_with_existing_log

    return saga_replay.export(load_with_existing_log(config, application), file, as_json=json)


@sagas_app.command()
def replay(
    journals: Annotated[
        Path | None,
        typer.Option(
            "--journals", metavar="FILE", help="Read this export instead of the service's log."
        ),
    ] = None,
    config: ConfigFile = None,
    application: Application = None,
    json: Json = False,
    allow_moved: Annotated[
        bool, typer.Option("--allow-moved", help="List moved due times, but do not fail on them.")
    ] = False,
) -> int:
    """Check before a deploy that the code of --app can continue all unfinished sagas.

    Lists the sagas that would be parked, would fail, that no function would take, or that get a
    moved due time or an expired timeout. No step runs, nothing is written, and no participant is
    contacted.

    Exits 0, or 4 when it lists a saga.
    """
    from .commands import saga_replay
    from .loader import load_coordinator

    if application is None:
        raise ConfigurationError(
            "the replay check needs the saga functions: name their coordinator, for example with "
            "--app shop.orders:coordinator"
        )
    coordinator = load_coordinator(config, application)
    return saga_replay.replay(coordinator, journals, as_json=json, allow_moved=allow_moved)
