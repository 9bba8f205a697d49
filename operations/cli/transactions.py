"""`syncpoint list`, `show` and `find`: inspect transactions, and whatever needs an operator."""

from __future__ import annotations

import asyncio
import textwrap
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from typing import Annotated

import msgspec
import typer
from rich import box
from rich.console import Console, Group
from rich.table import Table

from syncpoint._console import (
    MAX_ROWS,
    ExitCode,
    notify,
    print_json,
    print_json_list,
    print_table,
    stdout_console,
)
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.description import TransactionDescription
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.log.base import Incident
from syncpoint.coordinator.log.incidents import acknowledge_command, incident_kind
from syncpoint.coordinator.model import Status, TransactionId
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.sanitize import escape_text
from syncpoint.coordinator.time_format import format_age
from syncpoint.saga.core.failing import FailingOperation
from syncpoint.saga.journal.monitor import SagaMonitor

from ..admin.collect import take_snapshot
from ..admin.detail import (
    BranchDetail,
    TransactionDetail,
    describe_transaction,
    explain_missing,
    parse_id,
)
from ..admin.find import SearchMatch, SearchResult, describe_unreachable, find, parse_search
from ..admin.next_action import LOST, IncidentChoice
from ..admin.resolve import format_decision
from ..admin.saga_outbox import read_waiting
from ..admin.sagas import SagaGroup, classify_stuck, explain_stuck, list_locks_by_run, survey_sagas
from ..admin.transaction_views import (
    BranchViewState,
    ClusterSnapshot,
    StateFilter,
    TransactionView,
    TransactionViewState,
    format_owner,
    iter_all_views,
)
from ..lra.journal import extract_lra_id
from .loader import open_coordinator, run_with_coordinator
from .options import CommonOptions, command
from .saga_output import list_unfinished_lras, print_if_exists, print_sagas

app = typer.Typer()

TransactionArgument = Annotated[str, typer.Argument(metavar="ID", help="The transaction's id.")]


# `syncpoint list`

MAX_SCANNED = 20_000
"""Maximum number of transactions to read for one table when a filter matches few of them."""


@command(app, "list")
def list_transactions(
    options: CommonOptions,
    everything: Annotated[
        bool,
        typer.Option(
            "--all",
            help=(
                "Include transactions that have just started, and finished ones that are still "
                "recorded."
            ),
        ),
    ] = False,
    state: Annotated[
        str | None,
        typer.Option(
            "--state",
            metavar="STATE",
            help="Show only this state: in-flight, in-doubt, needs-person, committed or aborted.",
        ),
    ] = None,
) -> int:
    """List transactions that are in doubt or in flight for over a second, oldest first.

    Queries the live members, every participant and the log. Changes nothing; safe to run while
    services are running. Unreachable participants are reported and the rest is shown. Unfinished
    long running actions are listed at the end.

    A table has at most 50 rows; `--json` has all. `--state aborted` searches the newest 20,000
    transactions. `--state needs-person` also lists stuck sagas.
    """
    state_filter = parse_state(state)
    coordinator = options.load_with_existing_log()
    return print_transactions(
        coordinator, everything=everything, state=state_filter, as_json=options.json
    )


def parse_state(text: str | None) -> StateFilter | None:
    """Parse `--state`; raise `ConfigurationError` listing the valid states."""
    try:
        return None if text is None else StateFilter(text)
    except ValueError as error:
        raise ConfigurationError(f"--state {text}: use one of {', '.join(StateFilter)}") from error


def print_transactions(
    coordinator: Coordinator, *, everything: bool, state: StateFilter | None, as_json: bool
) -> int:
    """Print the transactions and return the exit code, which is always 0."""
    snapshot = asyncio.run(_print_transactions(coordinator, everything, state, as_json))
    report_unreachable(snapshot)
    return ExitCode.OK


async def _print_transactions(
    coordinator: Coordinator, everything: bool, state: StateFilter | None, as_json: bool
) -> ClusterSnapshot:
    # A user who filters for finished transactions is usually looking for a recent one.
    newest_first = state is not None and state.selects_finished
    finished_too = newest_first or (everything and state is None)

    def matches(view: TransactionView) -> bool:
        return (state is None or state.matches(view)) and (everything or not view.is_transient)

    async with open_coordinator(coordinator):
        snapshot = await take_snapshot(coordinator, include_finished=finished_too)
        limit = None if as_json else MAX_ROWS + 1
        actions = [] if state else await list_unfinished_lras(coordinator, limit)
        has_sagas = state in (None, StateFilter.NEEDS_PERSON)
        stuck, groups = await list_stuck_sagas(coordinator, snapshot) if has_sagas else ({}, [])
        views = _iterate_async(snapshot.views)
        if finished_too:
            log = coordinator._require_engine().log
            views = iter_all_views(
                log, snapshot, backwards=newest_first, payloads=coordinator._payloads
            )
        if as_json:
            rows = (entry.as_plain() async for entry in views if matches(entry))
            rest = {"lras": msgspec.to_builtins(actions), "unreachable": snapshot.unreachable}
            if snapshot.server_incidents:
                rest["incidents"] = list(map(server_incident_json, snapshot.server_incidents))
            if stuck:
                rest["stuck_sagas"] = msgspec.to_builtins(list(stuck.values()))
                rest["stuck_groups"] = list(map(_group_json, groups))
            await print_json_list("transactions", rows, **rest)
        else:
            others = "older" if newest_first else "younger"
            await _print_first_page(views, matches, others, is_long=finished_too)
            if state in (None, StateFilter.IN_DOUBT):
                _print_awaited_services(snapshot, stdout_console())
            if snapshot.unreachable:
                stdout_console().print("This covers only the log and the reachable participants.")
            for incident in snapshot.server_incidents:
                print_server_incident(incident, stdout_console())
            if has_sagas:
                _print_incident_counts(snapshot, stdout_console())
            for group in groups:
                _print_stuck_group(group, stuck[group.sagas[0].status.run], stdout_console())
    if actions and not as_json:
        print_sagas(actions, stdout_console())
    return snapshot


async def _iterate_async(views: list[TransactionView]) -> AsyncIterator[TransactionView]:
    for view in views:
        yield view


async def _print_first_page(
    views: AsyncIterator[TransactionView],
    matches: Callable[[TransactionView], bool],
    others: str,
    *,
    is_long: bool,
) -> None:
    """Print one table of matching views. If `is_long`, stop at a full table or `MAX_SCANNED`."""
    page: list[TransactionView] = []
    read = matching = 0
    async for view in views:
        read += 1
        if matches(view):
            if len(page) < MAX_ROWS:
                page.append(view)
            matching += 1
        if is_long and (matching > MAX_ROWS or read == MAX_SCANNED):
            break
    omitted = matching - len(page)
    rest = f"{others} ones" if is_long else f"{omitted} {others}"
    _print_table(page, rest if omitted else "")
    if is_long and read == MAX_SCANNED:
        stdout_console().print(f"Only the newest {MAX_SCANNED} were searched; --json searches all.")


def report_unreachable(snapshot: ClusterSnapshot) -> None:
    """Print a line on stderr for each participant whose branches could not be read."""
    for name, reason in sorted(snapshot.unreachable.items()):
        notify(f"participant {name} cannot be reached, so its branches are not shown: {reason}")


def _print_table(views: list[TransactionView], others: str) -> None:
    console = stdout_console()
    if not views:
        console.print("There is no transaction to show.")
        return
    table = Table(
        "transaction, owner",
        "age",
        "state, phase",
        "branches",
        box=box.SIMPLE,
        pad_edge=False,
        collapse_padding=True,
    )
    for view in views:
        table.add_row(
            Group(
                view.transaction, format_owner(view), *_format_description_cells(view.description)
            ),
            format_age(view.age_seconds),
            Group(view.state, view.phase),
            Group(*_format_branches(view)),
            end_section=True,
        )
    print_table(console, table)
    if others:
        console.print(f"... and {others}; --json shows them all")
    if any(view.state is TransactionViewState.NEEDS_PERSON for view in views):
        show = format_command("show", "ID")
        console.print(
            f"Needs attention: `{show}` shows the reason and the command to run.", soft_wrap=True
        )


def _format_description_cells(description: TransactionDescription) -> list[str]:
    """Return the names and the abort reason in lines that fit below the id."""
    abort = description.abort
    paragraphs = (
        description.summary(),
        description.trace_id and f"trace {description.trace_id}",
        f"reason: {abort.summary}" if abort else "",
    )
    lines = []
    for text in paragraphs:
        lines += textwrap.wrap(escape_text(text), 38, max_lines=6, break_on_hyphens=False)
    return lines


def _format_branches(view: TransactionView) -> list[str]:
    lines = []
    for branch in view.branches:
        lines.append(f"{branch.participant} {branch.state}")
        if branch.service not in ("", view.began_by):
            lines.append(f"  in {branch.service}")
    return [*lines, f"{view.ended} of {len(view.branches)} ended"] if lines else ["none known"]


def _print_awaited_services(snapshot: ClusterSnapshot, console: Console) -> None:
    for each in snapshot.awaited_services:
        line = f"{len(each.transactions):,} in doubt in {each.participant}: {each.advice}."
        console.print(line, soft_wrap=True)


def print_server_incident(incident: Incident, console: Console) -> None:
    """Print a restore or a promotion with the command that acknowledges it."""
    for line in (
        f"{incident.participant}: {incident_kind(incident)}",
        f"  {one_line(incident.evidence)}",
        f"  run: {acknowledge_command(incident)}",
    ):
        console.print(line, soft_wrap=True)


def server_incident_json(incident: Incident) -> dict[str, object]:
    """Return the incident as `--json` prints it."""
    document: dict[str, object] = msgspec.to_builtins(incident)
    return document | {"kind": incident_kind(incident), "commands": [acknowledge_command(incident)]}


class StuckSagaRow(msgspec.Struct, frozen=True):
    """A saga that needs an operator, as `--json` prints it."""

    saga: str
    function: str
    kind: str
    evidence: str
    failing: Sequence[FailingOperation]
    locks: Sequence[str]


async def list_stuck_sagas(
    coordinator: Coordinator, snapshot: ClusterSnapshot
) -> tuple[dict[str, StuckSagaRow], list[SagaGroup]]:
    """Return the stuck sagas in an open coordinator's log by run, and their groups."""
    outbox = await read_waiting(coordinator)
    for gap in outbox.describe_gaps(snapshot.unreachable):
        notify(gap)
    survey = await survey_sagas(coordinator, SagaMonitor(), snapshot.members, outbox)
    locks = await list_locks_by_run(coordinator) if survey.stuck else {}
    rows = {}
    for saga in survey.stuck:
        status = saga.status
        why = (classify_stuck(saga), explain_stuck(saga), saga.failing)
        held = locks.get(status.run, ())
        rows[status.run] = StuckSagaRow(status.saga, status.function, *why, held)
    return rows, survey.groups


def _group_json(group: SagaGroup) -> object:
    fields = msgspec.structs.asdict(group) | {"sagas": [saga.status.saga for saga in group.sagas]}
    return msgspec.to_builtins(fields | {"count": len(group.sagas), "filter": group.filter})


def _print_stuck_group(group: SagaGroup, row: StuckSagaRow, console: Console) -> None:
    """Print a group with its example, and the commands that lead to the available actions."""
    count = len(group.sagas)
    times = (group.first_ms, group.last_ms)
    first, last = (format_age(max(now_ms() - at_ms, 0) / 1000) for at_ms in times)
    subject = f"{count:,} sagas, such as" if count > 1 else "saga"
    lines = [f"{subject} {row.saga} ({row.function}): {group.kind}", f"  {one_line(row.evidence)}"]
    lines.append(f"  first: {first} ago, last: {last} ago")
    if row.locks:
        lines.append(f"  holds locks: {', '.join(row.locks)}")
    lines.append(f"  run: {format_command('sagas', 'show', row.saga)}")
    if count > 1:
        fields = group.filter or {"function": group.function}
        options = [word for name, value in fields.items() for word in (f"--{name}", value)]
        lines.append(f"  list: {format_command('sagas', 'list', *options)}")
    for line in lines:
        console.print(escape_text(line), soft_wrap=True, markup=False)


def _print_incident_counts(snapshot: ClusterSnapshot, console: Console) -> None:
    """Count the incidents of each kind, with an example, if the table may have omitted some."""
    if len(snapshot.views) <= MAX_ROWS:
        return
    groups: dict[str, list[str]] = {}
    for transaction, incidents in snapshot.incidents.items():
        for incident in incidents:
            kind = f"{incident.kind or 'quarantined'} in {incident.participant}"
            groups.setdefault(kind, []).append(transaction)
    for kind, ids in groups.items():
        console.print(f"{len(ids):,} {kind}, such as {min(ids)}", soft_wrap=True)


# `syncpoint show`


@command(app)
def show(transaction: TransactionArgument, options: CommonOptions) -> int:
    """Show one transaction: its decision, its branches, what they block, and the next step.

    For each branch, shows its state in the log, its actual state at the participant, and the
    sessions that it blocks or waits for. Shows a deadlock victim's cycle, the next step, when it is
    due, and the commands that you can run. Also accepts the id of a saga or a long running action.
    Changes nothing; safe to run while services are running.

    PostgreSQL shows the queries of other roles only to `pg_read_all_stats` and superusers. On
    PostgreSQL 13, a session's waiting time is the age of its statement.

    With `--json`, `acts` names the next actor (`owner`, `sweep`, `person` or `nobody`),
    `within_seconds` its deadline, `commands` your options, and `waiters_unknown` the participants
    whose sessions could not be checked.

    Exits 0, or 5 when the id is not found.
    """
    return show_transaction(options.load_with_existing_log(), transaction, as_json=options.json)


def show_transaction(coordinator: Coordinator, transaction: str, *, as_json: bool) -> int:
    """Print the transaction and return the exit code. Raise `ConfigurationError` for a bad id.

    The id of a saga or a long running action is handled as by `syncpoint sagas show`.
    """
    transaction_id = parse_id(extract_lra_id(transaction))
    lookup = run_with_coordinator(
        coordinator, lambda: describe_transaction(coordinator, transaction_id)
    )
    if lookup.detail is None:
        if print_if_exists(coordinator, transaction_id, as_json=as_json):
            return ExitCode.OK
        unreachable = lookup.snapshot.unreachable
        report_not_found(transaction_id, lookup.status, as_json=as_json, unreachable=unreachable)
        report_unreachable(lookup.snapshot)
        return ExitCode.NOT_FOUND
    if as_json:
        print_json(_to_json(lookup.detail, lookup.snapshot))
    else:
        _print_transaction(lookup.detail, stdout_console())
    report_unreachable(lookup.snapshot)
    return ExitCode.OK


def report_not_found(
    transaction: TransactionId,
    status: Status | None,
    *,
    as_json: bool,
    unreachable: Collection[str] = (),
) -> None:
    """Report that the transaction does not exist, with the possible reasons."""
    reason = explain_missing(status, unreachable)
    if as_json:
        print_json({"transaction": transaction, "why": reason, "exit_code": ExitCode.NOT_FOUND})
    notify(f"no transaction {transaction}: {reason}")


def _print_transaction(detail: TransactionDetail, console: Console) -> None:
    view = detail.view
    spans_services = any(branch.service not in ("", view.began_by) for branch in view.branches)
    fields = {
        "transaction": view.transaction,
        **_format_description(view.description),
        **({"begun by": view.began_by or "an unknown service"} if spans_services else {}),
        "started": f"{format_age(view.age_seconds)} ago",
        "state": f"{view.state}, {view.phase}",
        "owner": format_owner(view).removeprefix("owner "),
        "decision": detail.decision,
        **({"under locks": ", ".join(view.locks)} if view.locks else {}),
        "attachment": f"{detail.attachment_bytes} bytes",
        "next": detail.next.text,
    }
    decisions = detail.operator_decisions
    if decisions and view.description.abort and view.description.abort.cause == "operator":
        fields["abort reason"] = "an operator's decision"  # printed below
    lines = [f"{name:13} {value}" for name, value in fields.items()]
    waiting = detail.answers.waiting
    for heading, waits in (("cycle", detail.answers.cycle), ("waits for", waiting.blockers)):
        for wait in waits:
            parts = wait.name, wait.transaction, f"in {wait.participant}", wait.statement
            lines.append(f"{heading:13} {', '.join(filter(None, parts))}")
    lines += [f"{'waits for':13} unknown in {n}: {x}" for n, x in waiting.blockers_unknown.items()]
    lines += [f"{'blocks':13} {item.transaction}" for item in waiting.waiters if item.transaction]
    lines += [f"{'command':13} {command}" for command in detail.next.commands]
    lines += _describe_successors(detail)
    lines += [f"{'operator':13} {format_decision(decision)}" for decision in decisions]
    for line in lines:
        console.print(line, soft_wrap=True)
    _print_branches(detail.branches, console, with_services=spans_services)
    _print_details(detail, console)
    _print_blocked_sessions(detail, console)


def _describe_successors(detail: TransactionDetail) -> list[str]:
    if not detail.awaited:
        return []
    databases = ", ".join(detail.successors_wait_for)
    lines = [f"{'delays':13} any work that follows this commit waits for {databases}"]
    for branch in detail.awaited:
        if branch.state in (BranchViewState.UNREACHABLE, BranchViewState.NOT_CONFIGURED):
            declare = IncidentChoice(LOST, branch.branch).command(detail.view.transaction)
            lines.append(f"{'':13} only if {branch.participant} will not return: {declare}")
    return lines


def _format_description(description: TransactionDescription) -> dict[str, str]:
    fields = {
        "function": description.name,
        "service": description.service,
        "saga": description.saga,
        "step": description.step,
        "key": description.key,
        "labels": ", ".join(f"{name}={value}" for name, value in description.labels.items()),
        "trace id": description.trace_id,
        "abort reason": description.abort.summary if description.abort else "",
        "note": description.missing,
    }
    return {name: value for name, value in fields.items() if value}


def _print_branches(branches: list[BranchDetail], console: Console, *, with_services: bool) -> None:
    if not branches:
        return
    table = Table(
        "participant", "branch", "recorded state", "actual state", box=box.SIMPLE, pad_edge=False
    )
    for branch in branches:
        service = [f"  in {branch.service}"] if with_services and branch.service else []
        name = Group(branch.participant, *service)
        table.add_row(name, branch.branch, branch.recorded, branch.holds)
    print_table(console, table)
    for branch in branches:
        if branch.evidence:
            console.print(f"{branch.participant}: {branch.evidence}", soft_wrap=True)


def _print_details(detail: TransactionDetail, console: Console) -> None:
    for name, reason in detail.answers.branch_states.unknown.items():
        console.print(f"{name} returned no details: {reason}", soft_wrap=True)
    for branch in detail.branches:
        if not branch.details:
            continue
        lines = [f"{branch.participant}, branch {branch.branch}:"]
        width = max(map(len, branch.details))
        lines += [f"  {heading:{width}}  {value}" for heading, value in branch.details.items()]
        console.print(Group(*lines), soft_wrap=True)


def _print_blocked_sessions(detail: TransactionDetail, console: Console) -> None:
    waiting = detail.answers.waiting
    for name, reason in waiting.unknown.items():
        console.print(
            f"Unknown: {name} did not report its blocked sessions: {reason}", soft_wrap=True
        )
    if not waiting.waiters:
        if not waiting.unknown and waiting.asked:
            names = ", ".join(sorted(waiting.asked))
            console.print(
                f"No session is blocked by this transaction. Checked: {names}.", soft_wrap=True
            )
        return
    table = Table(
        "participant",
        "pid",
        "waiting",
        "blocked by",
        "query",
        box=box.SIMPLE,
        pad_edge=False,
        title="Blocked sessions",
        title_justify="left",
    )
    for waiter in waiting.waiters:
        table.add_row(
            waiter.participant,
            str(waiter.session),
            "?" if waiter.seconds is None else format_age(waiter.seconds),
            "the branch" if waiter.behind is None else str(waiter.behind),
            waiter.query or f"({waiter.note})",
        )
    print_table(console, table, wrap_last=True)


def _to_json(detail: TransactionDetail, snapshot: ClusterSnapshot) -> dict[str, object]:
    """Return the fields of `list --json` plus the details. `next` is text; its parts follow it."""
    return detail.view.as_plain() | {
        "decision": detail.decision,
        "attachment_bytes": detail.attachment_bytes,
        "branches": msgspec.to_builtins(detail.branches),
        "waiters": msgspec.to_builtins(detail.answers.waiting.waiters),
        "waiters_unknown": detail.answers.waiting.unknown,
        "waits_for": msgspec.to_builtins(detail.answers.waiting.blockers),
        "waits_for_unknown": detail.answers.waiting.blockers_unknown,
        "cycle": msgspec.to_builtins(detail.answers.cycle),
        "successors_wait_for": detail.successors_wait_for,
        "details_unknown": detail.answers.branch_states.unknown,
        "words": msgspec.to_builtins(detail.operator_decisions),
        "next": detail.next.text,
        "acts": detail.next.actor,
        "within_seconds": detail.next.within_seconds,
        "commands": list(detail.next.commands),
        "unreachable": snapshot.unreachable,
    }


# `syncpoint find`

_COMMANDS = {"transaction": "show", "saga": "sagas show", "action": "sagas show"}


@command(app, "find")
def find_text(
    text: Annotated[str, typer.Argument(metavar="TEXT", help="An id, a key, a label or a name.")],
    options: CommonOptions,
) -> int:
    """Find a transaction, saga, long running action, lock, member or record by any id or key.

    Accepts a transaction id, branch id, gid, idempotency key, trace id or label; a saga id, its
    beginning or a run id; an action's id or URL; a lock name; a member id; the whole key of a
    dead letter or of a waiting outbox row; or a dead letter's error class, its consumer group or
    text in its value. Other text is searched in the ids and arguments of sagas. Changes nothing.

    Exits 0, or 5 when nothing is found.
    """
    coordinator = options.load_with_existing_log()
    if not parse_search(text).text:
        raise ConfigurationError("the search is empty: give an id, a key, a label or a name")
    result = asyncio.run(_search(coordinator, text))
    if options.json:
        print_json(msgspec.to_builtins(result))
    else:
        _print_matches(result)
    for gap in result.incomplete:
        notify(gap)
    if not result.matches:
        notify(f"nothing found for {result.query}; searched {'; '.join(result.searched)}")
    return ExitCode.OK if result.matches else ExitCode.NOT_FOUND


async def _search(coordinator: Coordinator, text: str) -> SearchResult:
    async with open_coordinator(coordinator):
        snapshot = await take_snapshot(coordinator)
        gaps = describe_unreachable(snapshot.unreachable)
        return await find(coordinator, text, snapshot.views, gaps)


def _print_matches(result: SearchResult) -> None:
    console = stdout_console()
    for match in result.matches:
        line = f"{match.kind} {match.id}: {match.describe()} (matched by {match.matched})"
        console.print(line, soft_wrap=True)
        if command := _format_command(match):
            console.print(f"  {command}", soft_wrap=True)
    if result.more_sagas_page:
        command = format_command("sagas", "list", "--all", "--containing", result.query)
        console.print(f"For all sagas that contain this: {command}", soft_wrap=True)
    elif result.more:
        command = format_command("sagas", "list", "--prefix", "TEXT")
        console.print(f"... and more: give more of the id, or use `{command}`", soft_wrap=True)


def _format_command(match: SearchMatch) -> str:
    if match.kind in ("function", "step", "error"):
        everything = ["--all"] if match.kind == "function" else []
        return format_command("sagas", "list", *everything, f"--{match.kind}", match.id)
    participant, _, rest = match.id.partition("/")
    if match.kind == "outbox row":
        return format_command("outbox", "status", participant)
    if match.kind == "dead letter":
        group, _, id = rest.rpartition("/")
        words = ["--", group, id] if group.startswith("-") else [group, id]
        return format_command("consumers", "dead-letters", f"--participant={participant}", *words)
    if match.kind not in _COMMANDS or not match.page:
        return ""
    return format_command(*_COMMANDS[match.kind].split(), match.id)
