"""The `syncpoint sagas` command group: inspect sagas and intervene in them.

An operator can, for example, resume a *parked* saga, which has stopped to wait for an intervention,
or cancel a saga before its *pivot*, the step after which nothing is compensated.

Only the log is opened, so databases and services may be down. The databases are asked for the rows
of their saga outboxes.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from msgspec.structs import replace

from syncpoint._console import (
    ExitCode,
    notify,
    print_json,
    print_line,
    progress_bar,
    stderr_console,
    stdout_console,
)
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, PayloadCodecError, TransactionError
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.saga.core import interventions
from syncpoint.saga.core.interventions import InterventionResult, RemainingChild
from syncpoint.saga.core.marks import describe_remaining_children, join_names
from syncpoint.saga.core.model import EventSent
from syncpoint.saga.journal import store
from syncpoint.saga.journal.export import read_log, write_export
from syncpoint.saga.journal.listing import SagaSelection, parse_cursor, parse_state, select_sagas
from syncpoint.saga.journal.schedules import NoSuchSchedule
from syncpoint.saga.replay_check import check_unfinished

from ..admin.bulk import (
    BulkAction,
    BulkResult,
    format_filter,
    iter_run_targets,
    iter_saga_targets,
    parse_version,
    reject_blank_filters,
)
from ..admin.codec_check import require_codec_to_append
from ..admin.interventions import Intervention, apply_intervention, list_consequences
from ..admin.resolve import parse_reason
from ..admin.roles import BULK_SAGA_RULES, SAGA_RULES
from ..admin.saga_labels import apply_labels, label_intervention
from ..admin.saga_outbox import Discard, reject_waiting
from ..admin.saga_values import parse_arguments, parse_step_result
from ..admin.sagas import SagaReader
from ..admin.starts import SagaIdTaken, Started, start_saga
from ..lra.journal import select_journal
from .auditing import audited, set_outcome
from .confirmation import confirm
from .identity import operator_name, terminal_principal
from .loader import open_journals
from .options import CommonOptions, Reason, command
from .saga_output import print_saga_list, report_not_found, show_saga

app = typer.Typer()


SagaArgument = Annotated[str, typer.Argument(metavar="ID", help="The saga's id.")]
OptionalStep = Annotated[
    str | None,
    typer.Argument(
        metavar="[STEP]",
        help="The step's id or name; by default the only one in progress or failing.",
        show_default=False,
    ),
]
DryRun = Annotated[bool, typer.Option("--dry-run", help="State the consequences; change nothing.")]


def _text_option(name: str, metavar: str, help: str) -> Any:
    return typer.Option(name, metavar=metavar, help=help)


_STATES = "running, compensating, parked, failing, completed, compensated or failed-to-compensate"
_TIME = "an age such as 2h or 7d, or a time in UTC such as 2026-03-01T14:30"


@command(app, "list")
def list_sagas(
    options: CommonOptions,
    everything: Annotated[
        bool, typer.Option("--all", help="Include finished sagas that are still recorded.")
    ] = False,
    state: Annotated[
        str | None, _text_option("--state", "STATE", f"Only this state: {_STATES}.")
    ] = None,
    activity: Annotated[
        str, _text_option("--activity", "KIND", "Only sagas that are queued, sleeping or running.")
    ] = "",
    function: Annotated[
        str, _text_option("--function", "NAME", "Only this function; LRA for long running actions.")
    ] = "",
    service: Annotated[str, _text_option("--service", "NAME", "Only this service's sagas.")] = "",
    prefix: Annotated[str, _text_option("--prefix", "TEXT", "Only ids that begin with this.")] = "",
    containing: Annotated[
        str, _text_option("--containing", "TEXT", "Only those with this in their id or arguments.")
    ] = "",
    step: Annotated[str, _text_option("--step", "NAME", "Only sagas failing in this step.")] = "",
    error: Annotated[str, _text_option("--error", "CLASS", "Only those with this error.")] = "",
    operation: Annotated[
        str, _text_option("--operation", "KIND", "Only those with a failing step or compensation.")
    ] = "",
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
) -> int:
    """List unfinished sagas and what they are doing, or those that match a filter.

    Changes nothing; safe to run while services are running.

    `--since` and `--until` also accept `yesterday`, and times with an offset. `--service` matches
    the module of the saga function if the service has no name. A saga with an unreadable journal
    counts as parked, but `--state parked` finds those only among the first 200 candidates; the
    dashboard shows all.

    `--containing` ignores case and accents, and does not search field names or masked values. The
    text must be part of one string or number, and has no wildcards. Dictionary keys, generated ids
    and step results are not searched. On encrypted sagas, this filter, `--step` and `--error` need
    the `payload_codec`.

    etcd, ZooKeeper and Consul cannot filter on the server, so narrow a slow search with `--since`.
    """
    selection = select_sagas(
        function=function, service=service, state=parse_state(state, "--state"), prefix=prefix,
        since=since, until=until, include_ended=everything, after=parse_cursor(after),
        step=step, error=error, operation=operation, activity=activity, containing=containing,
    )  # fmt: skip
    if newest_first is None:
        newest_first = selection.include_ended and not options.json
    selection = replace(selection, newest_first=newest_first)
    return print_saga_list(options.load_with_existing_log(), selection, limit, as_json=options.json)


@command(app)
def show(saga: SagaArgument, options: CommonOptions) -> int:
    """Show one saga: its steps with their times, attempts, results and exceptions, as a tree.

    Also lists its rows in the saga outbox, and the commands available for it. Changes nothing; safe
    to run at any time.

    Exits 0, or 5 when there is no such saga.
    """
    return show_saga(options.load_with_existing_log(), saga, as_json=options.json)


# Interventions, in one saga or in all that match a filter.

_FILTERS = (
    "state",
    "activity",
    "function",
    "service",
    "prefix",
    "step",
    "error",
    "operation",
    "since",
    "until",
)
_BULK_HELP = """

Without ID, this acts on all unfinished sagas that match the filters, and reports those that it
skips. It then exits 4 when any was rejected, and 5 when none matches. An empty filter value
exits 2. It shows the count and asks first, unless --yes is given. Declining exits 1, and without a
terminal it exits 2.
"""


def _add_filters(act: Callable[..., int]) -> Callable[..., int]:
    """Let a command for one saga act on many instead, selected by the filters of `list`."""
    verb = act.__name__

    @audited(*BULK_SAGA_RULES[verb], target=("about",))
    def run_many(
        about: str,
        selection: SagaSelection,
        reason: str,
        dry_run: bool,
        options: CommonOptions,
        yes: bool,
    ) -> int:
        request = Intervention(verb, operator_name(), parse_reason(reason))
        coordinator = options.load_with_existing_log()
        return _intervene_in_bulk(
            coordinator, request, selection, dry_run=dry_run, as_json=options.json, asks=not yes
        )

    @functools.wraps(act)
    def run(
        context: typer.Context, saga: str | None, everything: bool, yes: bool, **arguments: Any
    ) -> int:
        filters = {name: arguments.pop(name) for name in _FILTERS}
        for name, value in filters.items():
            source = context.get_parameter_source(name)
            if source is not None and source.name != "DEFAULT":
                reject_blank_filters({f"--{name.replace('_', '-')}": value})
        selection = select_sagas(**filters)
        if (saga is not None) + everything + (selection != SagaSelection()) != 1:
            raise ConfigurationError(
                f"choose the sagas to {verb} in one way: give an ID, filters such as --function "
                "and --error, or --all"
            )
        if saga is not None:
            return act(saga, **arguments)
        return run_many(format_filter(filters), selection, yes=yes, **arguments)

    listing = inspect.signature(list_sagas, eval_str=True).parameters
    single, *others = inspect.signature(act).parameters.values()
    optional = typer.Argument(metavar="[ID]", help="The saga's id.", show_default=False)
    everything = typer.Option("--all", help="Act on every unfinished saga.")
    yes = typer.Option("--yes", "-y", help="Act on several sagas without asking, as a script must.")
    parameters = [
        single.replace(name="context", annotation=typer.Context),
        single.replace(annotation=Annotated[str | None, optional], default=None),
        *others,
        *(listing[name] for name in _FILTERS),
        listing["everything"].replace(annotation=Annotated[bool, everything]),
        listing["everything"].replace(name="yes", annotation=Annotated[bool, yes]),
    ]
    keywords = [item.replace(kind=inspect.Parameter.KEYWORD_ONLY) for item in parameters]
    vars(run)["__signature__"] = inspect.Signature(keywords)
    run.__doc__ = inspect.cleandoc(act.__doc__ or "") + _BULK_HELP
    return run


@command(app)
@_add_filters
@audited(*SAGA_RULES["retry"], target=("saga",))
def retry(
    saga: SagaArgument, reason: Reason, dry_run: DryRun = False, *, options: CommonOptions
) -> int:
    """Start the next attempt of a failing step or compensation now, and resume what is parked.

    Use this after you have fixed the cause. A running attempt is not interrupted.

    Exits 0, or 5 when there is no such saga.
    """
    return _intervene("retry", saga, reason, dry_run, options)


@command(app)
@audited(*SAGA_RULES["succeed"], target=("saga", "step"))
def succeed(
    saga: SagaArgument,
    reason: Reason,
    step: OptionalStep = None,
    result: Annotated[
        str,
        typer.Option(
            "--result",
            metavar="JSON",
            help="What the step returns, in single quotes for the shell: `'\"ch_42\"'`.",
        ),
    ] = "null",
    dry_run: DryRun = False,
    *,
    options: CommonOptions,
) -> int:
    """Mark a step as succeeded, because it did take effect or you did its work manually.

    The saga continues with the result. If the step is being compensated, this marks the
    compensation.

    Exits 0, 2 when the result is not JSON, 4 when the step cannot be marked or returns another
    type, 5 when there is no such saga.
    """
    return _intervene("succeed", saga, reason, dry_run, options, step=step, result_json=result)


@command(app)
@audited(*SAGA_RULES["fail"], target=("saga", "step"))
def fail(
    saga: SagaArgument,
    reason: Reason,
    step: OptionalStep = None,
    dry_run: DryRun = False,
    *,
    options: CommonOptions,
) -> int:
    """Mark a step as failed, so that it is not tried again.

    The saga function gets `StepFailed`. For a pivot this asserts that it had no effect, so check
    that first. If the step is being compensated, this gives up the compensation.

    Exits 0, 4 when the step cannot be marked, 5 when there is no such saga.
    """
    return _intervene("fail", saga, reason, dry_run, options, step=step)


@command(app)
@audited(*SAGA_RULES["terminate"], target=("saga",))
def terminate(
    saga: SagaArgument, reason: Reason, dry_run: DryRun = False, *, options: CommonOptions
) -> int:
    """End a saga now and release its locks. Nothing more is run or compensated.

    This is the last resort, and needs no process of the saga's service. `--dry-run` lists the steps
    whose effects remain.

    Exits 0, or 5 when there is no such saga.
    """
    return _intervene("terminate", saga, reason, dry_run, options)


@command(app)
@_add_filters
@audited(*SAGA_RULES["cancel"], target=("saga",))
def cancel(
    saga: SagaArgument, reason: Reason, dry_run: DryRun = False, *, options: CommonOptions
) -> int:
    """Cancel a running saga: all its steps are compensated.

    The process that runs it is notified within seconds. The request takes effect if the pivot has
    not started by then.

    Exits 0, 4 when it can no longer be compensated, 5 when there is no such saga.
    """
    return _intervene("cancel", saga, reason, dry_run, options)


@command(app)
@_add_filters
@audited(*SAGA_RULES["compensate"], target=("saga",))
def compensate(
    saga: SagaArgument, reason: Reason, dry_run: DryRun = False, *, options: CommonOptions
) -> int:
    """Compensate a parked saga instead of resuming it.

    This also works when the function has changed and no longer matches the journal. For a running
    saga, use `cancel`.

    Exits 0, 4 when it can no longer be compensated or is not parked, 5 when there is no such saga.
    """
    return _intervene("compensate", saga, reason, dry_run, options)


@command(app)
@_add_filters
@audited(*SAGA_RULES["resume"], target=("saga",))
def resume(
    saga: SagaArgument, reason: Reason, dry_run: DryRun = False, *, options: CommonOptions
) -> int:
    """Resume a parked saga after you have fixed the cause.

    Exits 0, or 5 when there is no such saga.
    """
    return _intervene("resume", saga, reason, dry_run, options)


@command(app)
@audited(*SAGA_RULES["skip"], target=("saga", "step"))
def skip(
    saga: SagaArgument,
    step: Annotated[str, typer.Argument(metavar="STEP", help="The step's id, or its name.")],
    reason: Reason,
    dry_run: DryRun = False,
    *,
    options: CommonOptions,
) -> int:
    """Skip the compensation of STEP. You must undo the step manually.

    The saga compensates its other steps and ends as failed to compensate, recording your name and
    the reason. In a long running action, STEP is the number or URL of a participant that is gone.

    Exits 0, 4 when no such step is waiting to be compensated, 5 when there is no such saga.
    """
    return _intervene("skip", saga, reason, dry_run, options, step=step)


@command(app)
@audited(*SAGA_RULES["discard"], target=("saga",))
def discard(
    saga: SagaArgument, reason: Reason, dry_run: DryRun = False, *, options: CommonOptions
) -> int:
    """Delete a saga's rows from the saga outbox, so that its start or its events are lost.

    If some of its rows are held because workers cannot move them, only those are deleted. A saga
    that is in the log is not affected.

    Exits 0, or 5 when the saga has no rows.
    """
    parse_reason(reason)
    coordinator = options.load_with_existing_log()
    plan = asyncio.run(Discard.plan(coordinator, saga))
    code = ExitCode.OK if plan.rows else ExitCode.NOT_FOUND
    if code:
        message = f"saga {saga} has no rows in a saga outbox"
    else:
        message = plan.proposal if dry_run else asyncio.run(plan.run(coordinator))
    set_outcome(f"refused: {message}" if code else message)
    if options.json:
        fields = {"saga": saga, "told": message, "dry_run": dry_run}
        print_json({**fields, "consequences": plan.consequences, "exit_code": code})
    elif code:
        notify(message)
    else:
        text = f"dry run, nothing was changed: {message}" if dry_run else message
        print_line(f"{text[0].upper()}{text[1:]}.")
        for consequence in plan.consequences:
            print_line(f"- {consequence}")
    return code


def _intervene(
    verb: str,
    saga: str,
    reason: str,
    dry_run: bool,
    options: CommonOptions,
    *,
    step: str | None = None,
    result_json: str | None = None,
) -> int:
    """Record or preview an operator's action, print the result and return the exit code."""
    value = None if result_json is None else parse_step_result(result_json)
    request = Intervention(verb, operator_name(), parse_reason(reason), step or "", value)
    coordinator = options.load_with_existing_log()
    result, labels = asyncio.run(intervene(coordinator, saga, request, dry_run=dry_run))
    return _report_intervention(saga, result, labels, dry_run=dry_run, as_json=options.json)


async def intervene(
    coordinator: Coordinator, saga: str, request: Intervention, *, dry_run: bool
) -> tuple[InterventionResult | None, dict[str, str]]:
    """Record or preview an action. Return its result, or None for no such saga, and its labels."""
    async with open_journals(coordinator) as sagas:
        try:
            if request.verb == "succeed":
                await require_codec_to_append(sagas, saga)
            result = await apply_intervention(sagas.journal, saga, request, dry_run=dry_run)
        except PayloadCodecError:
            raise
        except ValueError as error:
            raise TransactionError(
                f"the journal of saga {saga} cannot be read ({error}): use a version of syncpoint "
                "that can, or `syncpoint sagas terminate`"
            ) from error
        with suppress(TransactionError):  # a recorded action must be reported even without labels
            if result and (run := await sagas.journal.find_saga(saga)):
                return result, await label_intervention(sagas.journal, run, result)
        return result or await reject_waiting(coordinator, saga), {}


def _report_intervention(
    saga: str,
    result: InterventionResult | None,
    labels: Mapping[str, str],
    *,
    dry_run: bool = False,
    as_json: bool,
) -> int:
    """Print the result of an intervention or its dry run, and return the exit code."""
    if result is None:
        report_not_found(saga, as_json=as_json)
        return ExitCode.NOT_FOUND
    code = ExitCode.NEEDS_ATTENTION if result.is_rejected else ExitCode.OK
    has_effect = result.event is not None
    message = f"saga {saga} {result.proposal if dry_run and has_effect else result.message}"
    set_outcome(f"refused: saga {saga} {result.summary}" if result.is_rejected else message)
    if as_json:
        print_json(
            {
                "saga": saga,
                "recorded": has_effect and not dry_run,
                "told": message,
                "dry_run": dry_run,
                "consequences": list_consequences(result),
                "children": msgspec.to_builtins(result.children),
                "exit_code": code,
            }
        )
    elif result.is_rejected:
        notify(apply_labels(message, labels))
    else:
        message = apply_labels(message, labels)
        text = f"dry run, nothing was changed: {message}" if dry_run else message
        print_line(f"{text[0].upper()}{text[1:]}.")
        for line in _format_children(result.children):
            print_line(line)
        for consequence in result.consequences if dry_run else ():
            print_line(f"- {apply_labels(consequence, labels)}")
    return code


def _format_children(children: Sequence[RemainingChild]) -> Iterator[str]:
    """Yield the warnings about children that keep running, and the commands that stop them."""
    labels = {child.saga: child.label for child in children if child.label}
    for sentence in describe_remaining_children(children):
        yield f"- {apply_labels(sentence, labels)}"
    for child in children:
        yield f"    {child.command}"


def _format_bulk_warnings(result: BulkResult) -> Iterator[str]:
    if result.unawaited:
        yield result.describe_unawaited()
    for saga, label in result.unawaited.items():
        yield f"    {label}: {saga}" if label else f"    {saga}"
    yield from _format_children(result.children)


def _intervene_in_bulk(
    coordinator: Coordinator,
    request: Intervention,
    selection: SagaSelection,
    *,
    dry_run: bool,
    as_json: bool,
    asks: bool,
) -> int:
    """Preview or record an action for all selected sagas, print it, and return the exit code."""
    bulk, result = asyncio.run(_run_bulk_action(coordinator, request, selection))
    gaps = result.incomplete
    for gap in gaps:
        notify(gap)
    if not dry_run:
        count = f"{result.done:,} of {result.matching:,} matching sagas"
        if asks and result.services:
            notify(result.describe_services())
        for line in _format_bulk_warnings(result) if asks else ():
            notify(line)
        if asks and result.done and not confirm(f"{request.verb.capitalize()} {count}?"):
            set_outcome("refused: not confirmed")
            notify("not confirmed, so nothing was changed")
            return ExitCode.FAILED
        previewed = parse_version(result.version, "")
        bulk, result = asyncio.run(_run_bulk_action(coordinator, request, selection, previewed))
    set_outcome(result.audit_text, bulk.affected)
    code = ExitCode.NEEDS_ATTENTION if result.refused else ExitCode.OK
    code = code if result.matching else ExitCode.NOT_FOUND
    skipped = {saga for sagas in result.skipped.values() for saga in sagas}
    done = [target.name for target in bulk.targets if target.name not in skipped]
    if as_json:
        fields = msgspec.to_builtins(result)
        del fields["version"], fields["planned"]
        print_json({**fields, "sagas": done, "incomplete": gaps, "exit_code": code})
    elif gaps and not result.matching:
        notify("nothing was done")
    elif not result.matching:
        kind = "failing or parked" if request.verb == "retry" else "unfinished"
        listing = format_command("sagas", "list")
        notify(f"no {kind} saga matches, so nothing was done: `{listing}` shows them")
    else:
        count = f"{result.done:,} of {result.matching:,} sagas"
        text = f"Dry run, nothing was changed: {count} would be" if dry_run else f"{count} were"
        labels = {item.target: f'"{item.label}"' for item in result.planned if item.label}
        processed = join_names([labels.get(saga, saga) for saga in done])
        print_line(f"{text} processed{': ' if done else ''}{processed}.")
        if dry_run and result.services:
            print_line(result.describe_services())
        for line in _format_bulk_warnings(result):
            print_line(line)
        for reason, names in result.skipped.items():
            print_line(f"Skipped {len(names):,} ({reason}): {join_names(names)}.")
    return code


async def _run_bulk_action(
    coordinator: Coordinator,
    request: Intervention,
    selection: SagaSelection,
    previewed: dict[str, bytes] | None = None,
) -> tuple[BulkAction, BulkResult]:
    """Preview an action on the selected sagas, or record it for the `previewed` ones."""
    bar = progress_bar(stderr_console())
    task = bar.add_task("Finding", total=None)
    bulk = BulkAction(
        "",
        lambda phase, done, total: bar.update(task, description=phase, completed=done, total=total),
    )
    set_outcome("incomplete", bulk.affected)
    with bar:
        async with open_journals(coordinator) as sagas:
            if previewed is None:
                await bulk.collect(iter_saga_targets(sagas, request, selection))
            else:
                await bulk.collect(iter_run_targets(sagas, request, list(previewed)))
            return bulk, await bulk.run(previewed)


# Starting sagas and sending events.


@command(app)
@audited(*SAGA_RULES["start"], target=("function", "saga"))
def start(
    function: Annotated[str, typer.Argument(metavar="FUNCTION", help="The saga function's name.")],
    arguments: Annotated[
        str, typer.Argument(metavar="[ARGUMENTS]", help="A JSON object, by parameter name.")
    ] = "{}",
    saga: Annotated[
        str | None, _text_option("--id", "ID", "The saga's id, which makes repeating this safe.")
    ] = None,
    service: Annotated[str, _text_option("--service", "NAME", "Only this service runs it.")] = "",
    at: Annotated[
        str, _text_option("--at", "TIME", "A delay such as 2h, or a UTC time: 2027-03-01T14:30.")
    ] = "",
    ahead: Annotated[
        str, _text_option("--ahead", "DURATION", "Priority, as a head start in the queue: 1h.")
    ] = "",
    dry_run: DryRun = False,
    *,
    options: CommonOptions,
) -> int:
    """Enqueue a saga for a worker, without needing its code or waiting for its result.

    The worker validates the arguments, and parks the saga if they are invalid.

    Exits 0, 2 when the arguments are not a JSON object, 4 when the id belongs to a different saga.
    """
    terminal_principal().check_may_start(function)
    values = parse_arguments(arguments)
    return run_start(
        options.load_with_existing_log(),
        lambda reader: start_saga(
            reader,
            function,
            values,
            saga=saga,
            service=service,
            at=at,
            ahead=ahead,
            dry_run=dry_run,
        ),
        dry_run=dry_run,
        as_json=options.json,
    )


def run_start(
    coordinator: Coordinator,
    action: Callable[[SagaReader], Awaitable[Started]],
    *,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Start a saga or act on a schedule, print the result, and return the exit code."""

    async def run() -> Started:
        async with open_journals(coordinator) as sagas:
            return await action(sagas)

    try:
        done = asyncio.run(run())
        code = ExitCode.OK
    except (NoSuchSchedule, SagaIdTaken) as error:
        code = ExitCode.NEEDS_ATTENTION if isinstance(error, SagaIdTaken) else ExitCode.NOT_FOUND
        done = Started(str(error), is_needless=True)
    set_outcome(f"refused: {done.message}" if code else done.message)
    if as_json:
        fields = {"saga": done.saga, "recorded": not (dry_run or done.is_needless)}
        print_json({**fields, "told": done.message, "dry_run": dry_run, "exit_code": code})
    elif code:
        notify(done.message)
    else:
        text = f"dry run, nothing was changed: {done.message}" if dry_run else done.message
        print_line(f"{text[0].upper()}{text[1:]}.")
    return code


@command(app)
@audited(*SAGA_RULES["send"], target=("saga", "event"))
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
    *,
    options: CommonOptions,
) -> int:
    """Send a saga an event that it awaits now or later, such as an approval or a payment.

    Exits 0, 4 when the saga no longer accepts events or expects another type of value, 5 when there
    is no such saga.
    """
    payload = None if value is None else store.parse_event_value(value)
    sent = store.create_event(event, payload, key, operator_name())
    result = asyncio.run(_send_event(options.load_with_existing_log(), saga, sent))
    return _report_intervention(saga, result, {}, as_json=options.json)


async def _send_event(
    coordinator: Coordinator, saga: str, sent: EventSent
) -> InterventionResult | None:
    """Send an event to a saga; return None if there is no such saga."""
    async with open_journals(coordinator) as sagas:
        await require_codec_to_append(sagas, saga)
        journal = await select_journal(sagas.journal, saga)
        result = await store.intervene(journal, saga, lambda state: interventions.send(state, sent))
        return result or await reject_waiting(coordinator, saga)


# The check before a deploy. Both commands only read the log.


@command(app)
def export(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The file to write.")],
    options: CommonOptions,
) -> int:
    """Write the journals of all unfinished sagas to FILE, for `syncpoint sagas replay`.

    The file holds their arguments, results and events as stored; only its owner can read it.
    Changes nothing in the log.
    """
    coordinator = options.load_with_existing_log()
    count = asyncio.run(_export(coordinator, file))
    if options.json:
        print_json({"file": str(file), "sagas": count})
    else:
        print_line(f"Unfinished sagas exported to {file}: {count}.")
    return ExitCode.OK


async def _export(coordinator: Coordinator, path: Path) -> int:
    async with aclosing(read_log(coordinator.log_url)) as journals:
        return await write_export(journals, path)


@command(app)
def replay(
    journals: Annotated[
        Path | None,
        typer.Option(
            "--journals", metavar="FILE", help="Read this export instead of the service's log."
        ),
    ] = None,
    *,
    options: CommonOptions,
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
    if options.application is None:
        raise ConfigurationError(
            "the replay check needs the saga functions: name their coordinator, for example with "
            "--app shop.orders:coordinator"
        )
    coordinator = options.load_coordinator()
    report = asyncio.run(check_unfinished(coordinator, journals))
    is_accepted = all(allow_moved and problem.kind == "moved" for problem in report.problems)
    code = ExitCode.OK if is_accepted else ExitCode.NEEDS_ATTENTION
    if options.json:
        print_json({**msgspec.to_builtins(report), "exit_code": code})
        return code
    console = stdout_console()
    for problem in report.problems:
        console.print(str(problem), soft_wrap=True)
    for service, count in report.skipped.items():
        console.print(f"Sagas of service {service}, not checked: {count}.", soft_wrap=True)
    console.print(f"Sagas checked: {report.checked}. Problems: {len(report.problems)}.")
    return code
