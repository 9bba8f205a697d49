"""The `syncpoint consumers` command group: the lag and dead letters of groups in mode `outbox`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, cast

import msgspec
import typer

from syncpoint._console import (
    MAX_ROWS,
    ExitCode,
    notify,
    print_json,
    print_json_list,
    print_line,
    progress_bar,
    stderr_console,
)
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.statistics.consumers import DeadLetterSummary, GroupStatus
from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.coordinator.runtime.payloads import Payloads
from syncpoint.coordinator.runtime.temporary_errors import is_driver_error

from ..admin.roles import CONSUMER_RULES
from ..server.monitor.dead_letters import ErrorIndex
from . import consumer_output as output
from .auditing import audited, set_outcome
from .confirmation import confirm
from .loader import open_coordinator
from .options import CommonOptions, Reason, command
from .sagas import DryRun

if TYPE_CHECKING:
    from syncpoint.participants.kafka import Kafka

    from ..admin.consumer_actions import GroupAction, Verdict

MAX_ID = 2**63 - 1
JSON_PAGE_ROWS = 1000

_AUDIT_PREFIXES = {
    ExitCode.FAILED: "failed: ",
    ExitCode.PENDING: "incomplete: ",
    ExitCode.NEEDS_ATTENTION: "refused: ",
}


app = typer.Typer()

GroupArgument = Annotated[str, typer.Argument(metavar="GROUP", help="The consumer group.")]
IdsArgument = Annotated[
    list[int] | None,
    typer.Argument(metavar="[ID...]", min=1, max=MAX_ID, help="The ids of dead letters."),
]
ParticipantOption = Annotated[
    str | None,
    typer.Option("--participant", metavar="NAME", help="Needed if several outboxes have GROUP."),
]
AllOption = Annotated[bool, typer.Option("--all", help="Act on all of the group's dead letters.")]
ErrorOption = Annotated[
    str | None,
    typer.Option(
        "--error", metavar="ERROR", help="Act on those with this error, from `consumers errors`."
    ),
]
YesOption = Annotated[
    bool, typer.Option("--yes", "-y", help="Do not ask first. Needed without a terminal.")
]


@command(app, "list")
def list_groups(options: CommonOptions) -> int:
    """List the consumer groups of mode `outbox`, with their lag, failing records and dead letters.

    Changes nothing, and needs neither a running consumer nor the decision log.

    Exits 0, or 1 when a lag cannot be measured.
    """
    outboxes = _list_outboxes(options.load_coordinator())
    groups = [group for events in outboxes for group in _read_groups(events)]
    if options.json:
        print_json({"groups": [output.group_to_json(group) for group in groups]})
    else:
        output.print_groups(groups)
    return ExitCode.FAILED if any(group.problem for group in groups) else ExitCode.OK


@command(app)
def show(
    group: GroupArgument, options: CommonOptions, participant: ParticipantOption = None
) -> int:
    """Show the offset, the lag and any failing record in each partition of a group.

    A failing record has its error's message, with secrets masked.

    Changes nothing; safe to run at any time.

    Exits 0, 1 when a lag cannot be measured, 5 when there is no such group.
    """
    events = _find_outbox(options.load_coordinator(), group, participant)
    status = None if events is None else _read_group(events, group)
    if events is None or status is None:
        return _report_missing_group(group, options)
    from syncpoint.participants.kafka.consumer.status import add_failure_messages

    status = asyncio.run(add_failure_messages(events, status, _load_payloads(options)))
    if options.json:
        print_json(output.group_to_json(status))
    else:
        output.print_group(status)
    return ExitCode.FAILED if status.problem else ExitCode.OK


@command(app, "dead-letters")
def show_dead_letters(
    group: GroupArgument,
    letter_id: Annotated[
        int | None,
        typer.Argument(metavar="[ID]", min=1, max=MAX_ID, help="The id of a dead letter."),
    ] = None,
    *,
    options: CommonOptions,
    participant: ParticipantOption = None,
    limit: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="By default 50, or all with --json.")
    ] = None,
    after: Annotated[int, typer.Option(min=0, metavar="ID", help="Continue after this id.")] = 0,
) -> int:
    """List a group's dead letters, oldest first, or show the record and traceback of one.

    Secrets are masked, and bytes that are not UTF-8 are escaped. Changes nothing.

    Exits 0, or 5 when there is no such group or dead letter.
    """
    events = _find_outbox(options.load_coordinator(), group, participant)
    if events is None:
        return _report_missing_group(group, options)
    if letter_id is not None:
        return _show_dead_letter(events, group, letter_id, options)
    rows = 0 if options.json else min(limit or MAX_ROWS, MAX_ID - 1)
    stream = partial(_stream_dead_letters, events, group, _load_payloads(options), after)

    async def read_first() -> list[DeadLetterSummary]:
        return [each async for each in stream(rows + 1)]

    first = asyncio.run(read_first())
    if not first and _read_group(events, group) is None:
        return _report_missing_group(group, options)
    if options.json:
        letters = stream(limit or MAX_ID)
        asyncio.run(
            print_json_list("dead_letters", (msgspec.to_builtins(x) async for x in letters))
        )
    elif first:
        output.print_dead_letters(first[:rows], has_more=len(first) > rows)
    else:
        print_line(f"Group {group} has no {'later ' if after else ''}dead letters.")
    return ExitCode.OK


@command(app, "errors")
def list_errors(
    group: GroupArgument, options: CommonOptions, participant: ParticipantOption = None
) -> int:
    """Count a group's dead letters by the class of their error and its place in the code.

    Lists the 20 most frequent errors among the oldest 200,000 dead letters. Changes nothing.

    Exits 0, or 5 when there is no such group.
    """
    events = _find_outbox(options.load_coordinator(), group, participant)
    if events is None:
        return _report_missing_group(group, options)
    errors = asyncio.run(ErrorIndex(events, group, _load_payloads(options)).read_groups())
    if not errors.groups and _read_group(events, group) is None:
        return _report_missing_group(group, options)
    if options.json:
        print_json(msgspec.to_builtins(errors))
    elif errors.groups:
        output.print_errors(errors)
    else:
        print_line(f"Group {group} has no dead letters.")
    return ExitCode.OK


def _load_payloads(options: CommonOptions) -> Payloads:
    return options.load_coordinator()._payloads


async def _stream_dead_letters(
    events: Kafka, group: str, payloads: Payloads, after: int, limit: int
) -> AsyncIterator[DeadLetterSummary]:
    from syncpoint.participants.kafka.consumer.letter_reader import DeadLetterReader
    from syncpoint.participants.kafka.consumer.supersession import SupersessionSearch

    reader = DeadLetterReader(events, group, payloads)
    search = SupersessionSearch(events, group)
    while limit and (page := await reader.list_page(after, min(limit, JSON_PAGE_ROWS))):
        for letter in await search.annotate(page):
            yield letter
        after = page[-1].id
        limit -= len(page)


def _show_dead_letter(events: Kafka, group: str, letter_id: int, options: CommonOptions) -> int:
    from ..admin.consumer_actions import describe_missing_letters, open_dead_letters

    coordinator = options.load_with_existing_log()
    letters = open_dead_letters(coordinator, events, group)
    letter = asyncio.run(_run_open(coordinator, partial(letters.read, letter_id)))
    if letter is None:
        message = describe_missing_letters(group, [letter_id])
        return _report(group, ExitCode.NOT_FOUND, message, options)
    supersession = asyncio.run(letters.supersession.preview([letter_id]))[letter_id]
    output.print_dead_letter(letter_id, letter, supersession, as_json=options.json)
    return ExitCode.OK


# Changes.


@command(app)
@audited(*CONSUMER_RULES["retry"], target=("participant", "group"))
def retry(
    group: GroupArgument,
    ids: IdsArgument = None,
    *,
    reason: Reason,
    everything: AllOption = False,
    error: ErrorOption = None,
    dry_run: DryRun = False,
    yes: YesOption = False,
    options: CommonOptions,
    participant: ParticipantOption = None,
    include_superseded: Annotated[
        bool,
        typer.Option(
            "--include-superseded",
            help="Also retry those that could overwrite the work of a later record.",
        ),
    ] = False,
) -> int:
    """Run a group's handler on dead letters, oldest first, and delete those that succeed.

    Without --app, the group's running members do that. The command waits while they make progress,
    and its request outlasts it. With --app, the handler that the module declares runs in this
    process, and the sagas that it starts are enqueued for a worker. Safe to repeat, and to run
    while consumers are running.

    A dead letter is superseded if the group has handled a later record with its key. It is left
    out, and so is one for which Kafka can no longer tell.

    Exits 0, 1 when an outage stopped it or you declined, 3 when some failed again, are left out or
    are still waiting, 4 when all are left out or the table of requests is missing, 5 when there is
    no such dead letter.
    """
    _check_choice(ids, error, everything)
    coordinator = options.load_with_existing_log()
    if (events := _find_outbox(coordinator, group, participant)) is None:
        return _report_missing_group(group, options)
    from ..admin.consumer_actions import AwaitRequestedRetry, RetryDeadLetters

    selected = _select_ids(events, group, ids, error, options)
    create_action = AwaitRequestedRetry if options.application is None else RetryDeadLetters
    action = create_action(
        coordinator, events, group, selected, include_superseded=include_superseded
    )
    return _run_action(action, group, options, dry_run=dry_run, asks=not (ids or yes))


@command(app)
@audited(*CONSUMER_RULES["discard"], target=("participant", "group"))
def discard(
    group: GroupArgument,
    ids: IdsArgument = None,
    *,
    reason: Reason,
    everything: AllOption = False,
    error: ErrorOption = None,
    dry_run: DryRun = False,
    yes: YesOption = False,
    options: CommonOptions,
    participant: ParticipantOption = None,
) -> int:
    """Delete dead letters without handling them. This cannot be undone.

    Exits 0, 1 when an outage stopped it or you declined, 5 when there is no such dead letter.
    """
    _check_choice(ids, error, everything)
    coordinator = options.load_with_existing_log()
    if (events := _find_outbox(coordinator, group, participant)) is None:
        return _report_missing_group(group, options)
    from ..admin.consumer_actions import DiscardDeadLetters

    selected = _select_ids(events, group, ids, error, options)
    action = DiscardDeadLetters(coordinator, events, group, selected)
    return _run_action(action, group, options, dry_run=dry_run, asks=not (ids or yes))


@command(app)
@audited(*CONSUMER_RULES["remove"], target=("participant", "group"))
def remove(
    group: GroupArgument,
    reason: Reason,
    dry_run: DryRun = False,
    yes: YesOption = False,
    *,
    options: CommonOptions,
    participant: ParticipantOption = None,
    topic: Annotated[
        str | None,
        typer.Option("--topic", metavar="TOPIC", help="Remove only this topic from the group."),
    ] = None,
) -> int:
    """Delete the position rows of a retired group, so that its lag is no longer reported.

    Kafka gets the exact offsets, and keeps them for `offsets.retention.minutes`. A group that
    starts again continues there, or raises `PositionLost` if they have expired.

    With --topic, the group may keep running, but no member may subscribe to that topic. Its
    positions are hidden instead of deleted, and its dead letters stay.

    Exits 0, 4 when the group has members or dead letters, or the topic has subscribers, 5 when
    there is no such group or topic.
    """
    coordinator = options.load_with_existing_log()
    if (events := _find_outbox(coordinator, group, participant)) is None:
        return _report_missing_group(group, options)
    from ..admin.consumer_actions import RemoveGroup, RemoveTopic

    if topic is None:
        action = RemoveGroup(coordinator, events, group)
    else:
        action = RemoveTopic(coordinator, events, group, topic)
    return _run_action(action, group, options, dry_run=dry_run, asks=not yes)


def _check_choice(ids: Sequence[int] | None, error: str | None, everything: bool) -> None:
    if [bool(ids), bool(error), everything].count(True) != 1:
        raise ConfigurationError(
            "choose the dead letters in one way: give their ids, or --all, or --error"
        )


def _select_ids(
    events: Kafka, group: str, ids: Sequence[int] | None, error: str | None, options: CommonOptions
) -> Sequence[int] | None:
    """Return the chosen ids, or None for all."""
    if not error:
        return ids or None
    index = ErrorIndex(events, group, _load_payloads(options))
    asyncio.run(index.refresh())
    return index.list_members(error)


def _run_action(
    action: GroupAction, group: str, options: CommonOptions, *, dry_run: bool, asks: bool
) -> int:
    """Preview, confirm and apply an action, print its result, and return the exit code."""
    coordinator = options.load_coordinator()
    with asyncio.Runner() as runner:  # an application's connection pools are bound to one loop
        code, message = runner.run(_run_open(coordinator, action.preview))
        if code:
            set_outcome(f"refused: {message}")
        elif dry_run:
            message = f"dry run, nothing was changed: this would {message}"
        elif asks and not confirm(f"{_capitalize(message)}?"):
            set_outcome("refused: not confirmed")
            code = ExitCode.FAILED
            message = "not confirmed, so nothing was changed"
        else:
            code, message = runner.run(_run_open(coordinator, partial(_apply, action)))
    return _report(group, code, message, options, dry_run=dry_run, **action.to_json())


async def _apply(action: GroupAction) -> Verdict:
    """Apply an action with a progress bar, and set its outcome for the audit log."""
    outcome = "incomplete"
    try:
        with progress_bar(stderr_console()) as bar:
            task = bar.add_task("Applying", total=None)
            code, message = await action.apply(
                lambda done, total: bar.update(task, completed=done, total=total)
            )
        outcome = f"{_AUDIT_PREFIXES.get(code, '')}{message}"
        return code, message
    finally:
        set_outcome(outcome, action.list_affected())


async def _run_open[T](coordinator: Coordinator, operation: Callable[[], Awaitable[T]]) -> T:
    """Open the coordinator for an operation, and convert driver errors to a command's error."""
    async with open_coordinator(coordinator):
        try:
            return await operation()
        except Exception as error:
            if not is_driver_error(error):
                raise
            raise TransactionError(
                f"the outbox's database failed: {one_line(error)}; run the command again"
            ) from error


def _report(group: str, code: int, message: str, options: CommonOptions, **fields: Any) -> int:
    if options.json:
        print_json({"group": group, **fields, "told": message, "exit_code": code})
    elif code:
        notify(message)
    else:
        print_line(f"{_capitalize(message)}.")
    return code


def _capitalize(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}"


# Finding a group.


def _list_outboxes(coordinator: Coordinator) -> list[Kafka]:
    """Return the Kafka participants in mode `outbox`, without importing aiokafka."""
    participants = coordinator.participants
    return [cast("Kafka", each) for each in participants if getattr(each, "_outbox", None)]


def _find_outbox(coordinator: Coordinator, group: str, name: str | None) -> Kafka | None:
    """Return the only participant that can have this group, if there is one."""
    outboxes = [each for each in _list_outboxes(coordinator) if name in (None, each.name)]
    if name is not None and not outboxes:
        raise ConfigurationError(f"--participant {name}: name a Kafka participant in mode outbox")
    if len(outboxes) > 1:
        outboxes = [each for each in outboxes if _read_group(each, group)]
    if len(outboxes) > 1:
        names = " and ".join(each.name for each in outboxes)
        raise ConfigurationError(f"{names} have a group {group}: choose one with --participant")
    return outboxes[0] if outboxes else None


def _read_groups(events: Kafka) -> list[GroupStatus]:
    from syncpoint.participants.kafka.consumer.status import read_groups

    return asyncio.run(read_groups(events))


def _read_group(events: Kafka, group: str) -> GroupStatus | None:
    return next((each for each in _read_groups(events) if each.group == group), None)


def _report_missing_group(group: str, options: CommonOptions) -> int:
    listing = format_command("consumers", "list")
    message = f"group {group} has no position in an outbox: see `{listing}`"
    return _report(group, ExitCode.NOT_FOUND, message, options)
