"""`syncpoint recover`, `resolve` and `forget`: recovery, automatic or by an operator's decision."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Annotated

import msgspec
import typer
from rich import box
from rich.console import Console
from rich.table import Table

from syncpoint._console import (
    MAX_ROWS,
    ExitCode,
    deduplicate_warnings,
    notify,
    print_json,
    print_line,
    print_table,
    progress_bar,
    stderr_console,
    stdout_console,
)
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.recovery import SweepResult
from syncpoint.coordinator.engine.recovery.rules import RecoveryCase
from syncpoint.coordinator.errors import LogUnavailable, one_line
from syncpoint.coordinator.log.base import Incident
from syncpoint.coordinator.log.incidents import (
    is_repaired,
    is_restore,
    is_server_incident,
    pending_promotions,
)
from syncpoint.coordinator.model import Status, TransactionId, Xid
from syncpoint.coordinator.runtime.commands import complete_commands, format_command

from ..admin.acknowledge import (
    AcknowledgeResult,
    acknowledge,
    acknowledge_server_incident,
    format_incident,
)
from ..admin.collect import strip_unreachable_prefix
from ..admin.detail import parse_id
from ..admin.next_action import incident_commands
from ..admin.resolve import (
    Resolution,
    ResolveOrder,
    ResolveRejected,
    parse_order,
    parse_reason,
    resolve,
)
from ..admin.roles import Role
from .auditing import Recording, audited, set_outcome
from .identity import operator_name
from .loader import open_coordinator, run_with_coordinator
from .options import CommonOptions, Reason, command
from .transactions import (
    TransactionArgument,
    print_server_incident,
    report_not_found,
    server_incident_json,
)

app = typer.Typer()

DryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="Show what would be done; change nothing.")
]


ROUND_INTERVAL = 0.2
RETRY_INTERVAL = 1.0

ProgressCallback = Callable[[int, int], None]


@command(app)
@audited("recover", Role.OPERATOR, recording=Recording.BEST_EFFORT)
def recover(
    options: CommonOptions,
    dry_run: DryRunOption = False,
    wait: Annotated[
        float,
        typer.Option(
            min=0,
            metavar="SECONDS",
            help="Keep trying until nothing is in doubt, for at most this long.",
        ),
    ] = 0,
) -> int:
    """Recover in-doubt transactions now, then exit.

    Commits transactions that the log records as committed, rolls back those without a decision, and
    skips those that a live process is still running. Safe to run at any time, even concurrently. An
    unreachable participant does not stop the recovery of the others.

    Exits 0 when nothing remains, 3 when something is still in doubt, 4 when something needs
    attention.
    """
    coordinator = options.load_with_existing_log()
    bar = progress_bar(stderr_console())
    with bar:
        task = bar.add_task("recovering", total=None)

        def progress(done: int, total: int) -> None:
            bar.update(task, completed=done, total=total)

        with deduplicate_warnings():
            report = asyncio.run(_recover(coordinator, dry_run, wait, progress))
    if options.json:
        print_json(_to_json(report))
    else:
        _print_report(report, stdout_console())
    for line in _describe_remaining(report):
        notify(line)
    return report.exit_code


class UnfinishedTransaction(msgspec.Struct):
    """An unfinished transaction and the result of its recovery. The fields appear in `--json`."""

    transaction: TransactionId
    prepared_in: list[str]
    recorded: str
    """The decision in the log when it was found: commit, abort, delegated, or nothing."""
    result: str
    missing: list[str] = msgspec.field(default_factory=list)
    """Participants of unfinished branches that are missing from this configuration."""


class RecoveryReport(msgspec.Struct):
    """Combined result of all recovery rounds; `last` is the most recent round.

    `in_doubt` holds only transactions seen in two consecutive rounds. That excludes those that a
    busy service has just prepared and is about to finish.
    """

    last: SweepResult = msgspec.field(default_factory=SweepResult)
    in_doubt: set[TransactionId] = msgspec.field(default_factory=set)
    committed: int = 0
    aborted: int = 0
    quarantined: int = 0
    forgotten: set[TransactionId] = msgspec.field(default_factory=set)
    """Transactions that a dry run found and a real run would quarantine."""
    rounds: int = 0
    dry_run: bool = False
    log_error: str = ""
    promotions: list[Incident] = msgspec.field(default_factory=list)
    findings: dict[TransactionId, UnfinishedTransaction] = msgspec.field(default_factory=dict)

    @property
    def settled(self) -> bool:
        """True if waiting cannot help: anything that remains needs an operator."""
        in_doubt = self.in_doubt - self.last.unreadable.keys()
        return self.rounds > 0 and not (in_doubt or self.last.unreachable or self.log_error)

    @property
    def parked(self) -> set[TransactionId]:
        """Transactions that only a process with all of their participants can resolve."""
        return {
            finding.transaction for finding in self.findings.values() if finding.missing
        } & self.in_doubt

    @property
    def needs_attention(self) -> bool:
        return bool(self.last.incidents or self.last.unreadable or self.forgotten)

    @property
    def clean(self) -> bool:
        return self.settled and not self.last.unreadable

    @property
    def exit_code(self) -> int:
        if self.needs_attention:
            return ExitCode.NEEDS_ATTENTION
        return ExitCode.OK if self.clean else ExitCode.PENDING


async def _recover(
    coordinator: Coordinator, dry_run: bool, wait: float, progress: ProgressCallback
) -> RecoveryReport:
    """Run recovery rounds until nothing more can be resolved.

    A live member's branch is resolved only after two rounds have seen it, so at least two rounds
    run unless the first finds nothing. Rounds continue while they make progress, or for up to
    `wait` seconds while something is in doubt.
    """
    report = RecoveryReport(dry_run=dry_run)
    deadline = time.monotonic() + wait
    while True:
        try:
            report.log_error = ""
            await _run_rounds(coordinator, report, deadline, progress)
        except LogUnavailable as error:
            report.log_error = complete_commands(str(error))
        if report.settled or dry_run or time.monotonic() >= deadline:
            return report
        # Each attempt reopens the coordinator, to reconnect to participants that were down.
        await asyncio.sleep(min(RETRY_INTERVAL, max(deadline - time.monotonic(), 0)))


async def _run_rounds(
    coordinator: Coordinator, report: RecoveryReport, deadline: float, progress: ProgressCallback
) -> None:
    """Open the coordinator and run rounds while they make progress, or until `deadline`.

    The coordinator stays open between rounds, because a sweeper resolves a live member's branch
    only if it has seen that branch before. If a participant is unreachable, the caller must reopen
    it.
    """
    async with open_coordinator(coordinator):
        rounds = 0
        while True:
            latest = await coordinator.recover(progress, dry_run=report.dry_run)
            rounds += 1
            await _add_round(coordinator, report, latest)
            made_progress = latest.committed or latest.aborted or latest.quarantined
            quiet = rounds >= 2 and not made_progress
            remaining = deadline - time.monotonic()
            waits = remaining > 0 and not (report.dry_run or report.settled or latest.unreachable)
            if latest.clean or (quiet and not waits):
                _add_skipped(report)
                report.promotions = pending_promotions(
                    await coordinator._require_engine().log.read_metadata()
                )
                return
            await asyncio.sleep(min(RETRY_INTERVAL, remaining) if quiet else ROUND_INTERVAL)


async def _add_round(coordinator: Coordinator, report: RecoveryReport, latest: SweepResult) -> None:
    report.in_doubt = latest.in_doubt & report.last.in_doubt
    report.last = latest
    report.rounds += 1
    report.committed += latest.committed
    report.aborted += latest.aborted
    report.quarantined += latest.quarantined
    for case in latest.cases:
        report.findings[case.transaction] = await _describe_case(coordinator, report, case)
    for transaction, reason in latest.unreadable.items():
        parked = f"parked: its record cannot be read: {one_line(reason)}"
        report.findings[transaction] = UnfinishedTransaction(transaction, [], "unreadable", parked)


def _add_skipped(report: RecoveryReport) -> None:
    for transaction in report.in_doubt - report.findings.keys():
        reason = "skipped: a live process may still be running it"
        report.findings[transaction] = UnfinishedTransaction(transaction, [], "", reason)


async def _describe_case(
    coordinator: Coordinator, report: RecoveryReport, case: RecoveryCase
) -> UnfinishedTransaction:
    record = case.record
    named = record.decision.named if record else case.branches
    ended = record.ended if record else frozenset()
    waits_for = {branch.participant for branch in named if branch.id not in ended}
    is_foreign = coordinator._require_engine().locator.is_foreign
    foreign = {b.participant for b in named if b.id not in ended and is_foreign(b)}
    configured = {participant.name for participant in coordinator.participants}
    missing = sorted((waits_for - configured) | foreign)
    in_doubt = case.transaction in report.last.in_doubt
    if report.dry_run:
        result = _DRY_RUN_RESULTS[await coordinator.status(case.transaction)]
        if result == _DRY_RUN_RESULTS[Status.FORGOTTEN]:
            report.forgotten.add(case.transaction)
    elif in_doubt:
        result = _explain_in_doubt(missing, sorted(waits_for & report.last.unreachable.keys()))
    else:
        result = _RESULTS[await coordinator.status(case.transaction)]
    return UnfinishedTransaction(
        case.transaction,
        sorted(branch.participant for branch in case.branches),
        str(record.decision.verdict) if record else "nothing",
        result,
        missing if in_doubt else [],
    )


def _explain_in_doubt(missing: list[str], unreachable: list[str]) -> str:
    if missing:
        return f"parked: not configured here: {', '.join(missing)}"
    return (
        f"in doubt: waiting for {', '.join(unreachable)}"
        if unreachable
        else "in doubt: will be retried"
    )


_DRY_RUN_RESULTS = {
    Status.COMMITTED: "would commit",
    Status.ABORTED: "would roll back",
    Status.FORGOTTEN: "would be quarantined: older than the log's horizon",
    Status.UNDECIDED: "would roll back, unless a commit is recorded first",
}

_RESULTS = {
    Status.COMMITTED: "committed",
    Status.ABORTED: "rolled back",
    Status.FORGOTTEN: "older than the log's horizon: needs attention if still prepared",
    Status.UNDECIDED: "resolved by another process",
}


def _describe_remaining(report: RecoveryReport) -> list[str]:
    """Return one line, with its fix, for each reason why the exit code is not 0."""
    lines = [
        complete_commands(
            f"participant {name} cannot be reached: {strip_unreachable_prefix(name, reason)}; "
            "bring it back, then run `syncpoint recover` again (or wait for it with --wait 60)"
        )
        for name, reason in sorted(report.last.unreachable.items())
    ]
    if report.log_error:
        lines.append(
            complete_commands(
                f"{report.log_error}; once the log responds, run `syncpoint recover` again"
            )
        )
    lines += [
        f"the record of transaction {transaction} cannot be read: {reason}; run a version of "
        "syncpoint that can, or restore the log from its backup"
        for transaction, reason in sorted(report.last.unreadable.items())
    ]
    lines += [
        f"transaction {parked_id} is parked: "
        f"{', '.join(report.findings[parked_id].missing)} is not "
        "configured here; recover where it is, or put it back into the configuration"
        for parked_id in sorted(report.parked)[:MAX_ROWS]
    ]
    restores = sum(map(is_restore, report.last.incidents))
    if restores:
        lines.append(
            "the decision log was restored and may lack decisions: compare the databases for the "
            "time shown above, then acknowledge the incident"
        )
    repaired = sum(map(is_repaired, report.last.incidents))
    if repaired:
        lines.append(
            "recovery wrote end markers that Kafka had lost, and their data needs no repair: "
            "acknowledge each with the command shown above"
        )
    if branches := len(report.last.incidents) - restores - repaired:
        lines.append(
            f"{_format_branch_count(branches)} attention: compare the databases, repair "
            "them manually, and "
            "run the command shown above for each"
        )
    if report.forgotten:
        lines.append(
            complete_commands(
                f"{_format_transaction_count(len(report.forgotten))} older than the log's "
                "horizon: `syncpoint "
                "recover` leaves the branches prepared and quarantines them"
            )
        )
    waiting = report.in_doubt - report.parked - report.last.unreadable.keys() - report.forgotten
    if waiting and not report.last.unreachable:
        lines.append(
            complete_commands(
                f"{_format_transaction_count(len(waiting))} still in doubt; run `syncpoint recover "
                "--wait 60` to wait until nothing is"
            )
        )
    return lines


def _print_report(report: RecoveryReport, console: Console) -> None:
    if report.findings:
        table = Table(
            "transaction",
            "prepared in",
            "logged decision",
            "result",
            box=box.SIMPLE,
            pad_edge=False,
        )
        for _, finding in sorted(report.findings.items())[:MAX_ROWS]:
            cells = (", ".join(finding.prepared_in), finding.recorded, finding.result)
            table.add_row(finding.transaction, *cells)
        print_table(console, table)
        if len(report.findings) > MAX_ROWS:
            console.print(f"... and {len(report.findings) - MAX_ROWS} more; --json shows them all")
    for incident in report.last.incidents[:MAX_ROWS]:
        if is_restore(incident):
            print_server_incident(incident, console)
        else:
            _print_incident(incident, console)
    for promotion in report.promotions:
        print_server_incident(promotion, console)
    console.print(_format_summary(report), soft_wrap=True)


def _print_incident(incident: Incident, console: Console) -> None:
    xid = Xid.parse(incident.gid)
    branch = incident.gid if xid is None else f"{xid.branch} of transaction {xid.transaction}"
    lines = [
        f"{incident.participant}: {incident.kind or 'quarantined'}, branch {branch}",
        f"  {one_line(incident.evidence)}",
    ]
    show_command = [] if xid is None else [format_command("show", xid.transaction)]
    lines += [f"  run: {command}" for command in [*show_command, *incident_commands(incident)]]
    for line in lines:
        console.print(line, soft_wrap=True)


def _format_summary(report: RecoveryReport) -> str:
    if report.dry_run:
        return (
            f"{_format_transaction_count(len(report.findings))} in doubt; nothing was changed "
            "(--dry-run)."
        )
    if report.log_error and not report.in_doubt:
        return "The log did not respond, so it is not known what is in doubt."
    if report.clean and not report.findings and not report.needs_attention:
        return "Nothing is in doubt."
    return (
        f"{report.committed} committed, {report.aborted} rolled back, {len(report.in_doubt)} "
        f"still in doubt, {len(report.last.incidents)} needing attention."
    )


def _incident_to_json(incident: Incident) -> dict[str, object]:
    """Return the incident for `--json`, with the alternative commands that resolve it."""
    if is_restore(incident):
        return server_incident_json(incident)
    xid = Xid.parse(incident.gid)
    names = {} if xid is None else {"transaction": xid.transaction, "branch": xid.branch}
    kind = "quarantined" if incident.kind is None else str(incident.kind)
    document: dict[str, object] = msgspec.to_builtins(incident)
    return document | names | {"kind": kind, "commands": incident_commands(incident)}


def _format_transaction_count(count: int) -> str:
    return f"{count} transaction{'' if count == 1 else 's'}"


def _format_branch_count(count: int) -> str:
    return "1 branch needs" if count == 1 else f"{count} branches need"


def _to_json(report: RecoveryReport) -> dict[str, object]:
    promotions = [server_incident_json(promotion) for promotion in report.promotions]
    return {
        **({"promotions": promotions} if promotions else {}),
        "committed": report.committed,
        "rolled_back": report.aborted,
        # None means unknown.
        "in_doubt": sorted(report.in_doubt) or (None if report.log_error else []),
        "quarantined": report.quarantined,
        "incidents": [_incident_to_json(incident) for incident in report.last.incidents],
        "unreachable": report.last.unreachable,
        "unreadable": report.last.unreadable,
        "log_error": report.log_error,
        "dry_run": report.dry_run,
        "exit_code": report.exit_code,
        "transactions": [
            msgspec.to_builtins(finding) for _, finding in sorted(report.findings.items())
        ],
    }


# `syncpoint forget`: acknowledge incidents that an operator has dealt with.


@command(app)
@audited("forget", Role.RESOLVER, target=("transaction",))
def forget(transaction: TransactionArgument, reason: Reason, options: CommonOptions) -> int:
    """Acknowledge branches with a heuristic outcome, after you have repaired the databases.

    They are no longer shown as needing attention. Your name, the time and the reason are recorded.
    For a quarantined branch that is still prepared, use `resolve` instead. ID may also be the id of
    a restore or a promotion, as shown by `list`.

    Exits 0, 4 when part of the transaction still needs attention, 5 when there is no such
    transaction.
    """
    return run_forget(options.load_with_existing_log(), transaction, reason, as_json=options.json)


def run_forget(coordinator: Coordinator, transaction: str, reason: str, *, as_json: bool) -> int:
    """Acknowledge incidents and return the exit code. Raise `ConfigurationError` for a bad id."""
    if is_server_incident(transaction.strip()):
        return _forget_server_incident(
            coordinator, transaction.strip(), parse_reason(reason), as_json
        )
    transaction_id = parse_id(transaction)
    reason = parse_reason(reason)
    result = run_with_coordinator(
        coordinator, lambda: acknowledge(coordinator, transaction_id, reason, operator_name())
    )
    if not result.known:
        report_not_found(transaction_id, result.status, as_json=as_json)
        return ExitCode.NOT_FOUND
    code = ExitCode.NEEDS_ATTENTION if result.left else ExitCode.OK
    if as_json:
        print_json(_acknowledgement_to_json(transaction_id, result, code))
    elif result.forgotten:
        for incident in result.forgotten:
            print_line(f"acknowledged: {format_incident(incident)}")
    elif not result.left:
        message = f"transaction {transaction_id}: there is nothing to acknowledge"
        print_line(message)
    for line in result.left.values():
        notify(line)
    return code


def _forget_server_incident(coordinator: Coordinator, gid: str, reason: str, as_json: bool) -> int:
    incident = run_with_coordinator(
        coordinator,
        lambda: acknowledge_server_incident(
            coordinator._require_engine().log, gid, reason, operator_name()
        ),
    )
    code = ExitCode.NOT_FOUND if incident is None else ExitCode.OK
    if as_json:
        forgotten = [msgspec.to_builtins(incident)] if incident else []
        print_json({"incident": gid, "forgotten": forgotten, "exit_code": code})
    elif incident is not None:
        print_line(f"acknowledged: {format_incident(incident)}")
    if incident is None:
        listing = format_command("list")
        notify(f"there is no incident {gid}: `{listing}` shows the unacknowledged ones")
    return code


def _acknowledgement_to_json(
    transaction: TransactionId, result: AcknowledgeResult, code: int
) -> dict[str, object]:
    return {
        "transaction": transaction,
        "forgotten": [msgspec.to_builtins(incident) for incident in result.forgotten],
        "left": result.left,
        "exit_code": code,
    }


# `syncpoint resolve`: apply an operator's decision to a transaction or a branch.


@command(app, "resolve")
@audited("resolve", Role.RESOLVER, target=("transaction", "verdict", "branch"))
def resolve_transaction(
    transaction: TransactionArgument,
    verdict: Annotated[
        str, typer.Argument(metavar="abort|commit|rollback|lost", help="The outcome to record.")
    ],
    reason: Reason,
    branch: Annotated[
        str | None,
        typer.Option("--branch", metavar="B", help="The id of the branch to resolve."),
    ] = None,
    dry_run: DryRunOption = False,
    *,
    options: CommonOptions,
) -> int:
    """Abort an undecided transaction, or resolve one quarantined or lost branch.

    `resolve ID abort` proposes an abort; if the log records it, the branches are rolled back now.
    `resolve ID --branch B commit` (or `rollback`) records your decision and resolves the branch.
    The decision is final, so compare the databases first. A decision in the log cannot be
    overridden.

    `resolve ID --branch B lost` is for a commit whose database will not return. It reports the
    branch as a heuristic hazard, and the work that follows the commit runs without its rows.

    There is no `resolve ID commit`, because only the owner had the votes of all branches. An abort
    is rejected while a last resource has yet to respond, and if the log has purged transactions of
    that age. If a branch could not be reached, run the same command again. Operator decisions are
    kept indefinitely, and `show ID` prints them.

    A one-phase commit leaves no record, so an abort is accepted for it but undoes nothing. If an
    `OutcomeUnknown` says to look into the database, check the data instead.

    Exits 0, 3 when the abort is recorded but a branch could not be rolled back yet, 4 when the
    request contradicts a recorded decision.
    """
    order = parse_order(transaction, verdict, branch, reason, by=operator_name(), dry_run=dry_run)
    return run_resolve(options.load_with_existing_log(), order, as_json=options.json)


def run_resolve(coordinator: Coordinator, request: ResolveOrder, *, as_json: bool) -> int:
    """Apply the decision, print the result and return the exit code."""
    rejection = ""
    resolution = Resolution("")
    try:
        resolution = run_with_coordinator(coordinator, lambda: resolve(coordinator, request))
    except ResolveRejected as error:
        rejection = one_line(error)
    code = ExitCode.PENDING if resolution.left else ExitCode.OK
    if rejection:
        code = ExitCode.NEEDS_ATTENTION
    set_outcome(f"refused: {rejection}" if rejection else resolution.left or resolution.summary)
    if as_json:
        print_json(_resolution_to_json(request, resolution, rejection, code))
    elif resolution.summary:
        prefix = "dry run, nothing was changed: " if request.dry_run else ""
        print_line(prefix + resolution.summary)
    for line in filter(None, (rejection, resolution.left)):
        notify(line)
    return code


def _resolution_to_json(
    request: ResolveOrder, resolution: Resolution, rejection: str, code: int
) -> dict[str, object]:
    return {
        "transaction": request.transaction,
        "branch": request.branch,
        "asked": request.verb,
        "dry_run": request.dry_run,
        "refused": rejection,
        "said": resolution.summary,
        "holders": msgspec.to_builtins(resolution.holders),
        "branches": [
            {"participant": branch.participant, "branch": branch.id}
            for branch in resolution.branches
        ],
        "left": resolution.left,
        "ending": msgspec.to_builtins(resolution.outcome),
        "word": msgspec.to_builtins(resolution.decision),
        "exit_code": code,
    }
