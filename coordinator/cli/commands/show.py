"""`syncpoint show ID`: a transaction's state, its lock waits in both directions, and its next step.

Each branch's recorded state is printed next to its actual state at the participant, followed by the
resource's own details. The id of a saga or a long running action is handled as by `syncpoint sagas
show`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

import msgspec
from rich import box
from rich.console import Console, Group
from rich.table import Table

from ...admin.decisions import format_decision
from ...admin.detail import (
    BranchDetail,
    TransactionDetail,
    TransactionLookup,
    describe_transaction,
    explain_missing,
    parse_id,
)
from ...admin.snapshot import ClusterSnapshot, format_age, format_owner
from ...coordinator import Coordinator
from ...description import TransactionDescription
from ...lra.journal import extract_lra_id
from ...model import Status, TransactionId
from ..messages import notify
from ..output import print_json, stdout_console
from . import saga_show
from .list_transactions import report_unreachable

EXIT_FOUND = 0
EXIT_NOT_FOUND = 5


def run(coordinator: Coordinator, transaction: str, *, as_json: bool) -> int:
    """Print the transaction and return the exit code. Raise `ConfigurationError` for a bad id."""
    transaction_id = parse_id(extract_lra_id(transaction))
    lookup = asyncio.run(_load_transaction(coordinator, transaction_id))
    if lookup.detail is None:
        if saga_show.print_if_exists(coordinator, transaction_id, as_json=as_json):
            return EXIT_FOUND
        unreachable = lookup.snapshot.unreachable
        report_not_found(transaction_id, lookup.status, as_json=as_json, unreachable=unreachable)
        report_unreachable(lookup.snapshot)
        return EXIT_NOT_FOUND
    if as_json:
        print_json(_to_json(lookup.detail, lookup.snapshot))
    else:
        _print_transaction(lookup.detail, stdout_console())
    report_unreachable(lookup.snapshot)
    return EXIT_FOUND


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
        print_json({"transaction": transaction, "why": reason, "exit_code": EXIT_NOT_FOUND})
    notify(f"no transaction {transaction}: {reason}")


async def _load_transaction(
    coordinator: Coordinator, transaction: TransactionId
) -> TransactionLookup:
    await coordinator.open(sweep=False, tolerate_unreachable=True)
    try:
        return await describe_transaction(coordinator, transaction)
    finally:
        await coordinator.close()


def _print_transaction(detail: TransactionDetail, console: Console) -> None:
    view = detail.view
    fields = {
        "transaction": view.transaction,
        **_format_description(view.description),
        "started": f"{format_age(view.age_seconds)} ago",
        "state": f"{view.state}, {view.phase}",
        "owner": format_owner(view).removeprefix("owner "),
        "decision": detail.decision,
        **({"under locks": ", ".join(view.locks)} if view.locks else {}),
        "attachment": f"{detail.attachment_bytes} bytes",
        "next": detail.next.text,
    }
    if detail.words and view.description.abort and view.description.abort.cause == "operator":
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
    lines += [f"{'operator':13} {format_decision(decision)}" for decision in detail.words]
    for line in lines:
        console.print(line, soft_wrap=True)
    _print_branches(detail.branches, console)
    _print_details(detail, console)
    _print_blocked_sessions(detail, console)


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


def _print_branches(branches: list[BranchDetail], console: Console) -> None:
    if not branches:
        return
    table = Table(box=box.SIMPLE, pad_edge=False)
    for heading in ("participant", "branch", "recorded state", "actual state"):
        table.add_column(heading, overflow="fold")
    for branch in branches:
        table.add_row(branch.participant, branch.branch, branch.recorded, branch.holds)
    console.print(table)
    for branch in branches:
        if branch.evidence:
            console.print(f"{branch.participant}: {branch.evidence}", soft_wrap=True)


def _print_details(detail: TransactionDetail, console: Console) -> None:
    for name, reason in detail.answers.told.unknown.items():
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
    table = Table(box=box.SIMPLE, pad_edge=False, title="Blocked sessions", title_justify="left")
    table.add_column("participant", overflow="fold")
    for heading in ("pid", "waiting", "blocked by"):
        table.add_column(heading, no_wrap=True)
    table.add_column("query", overflow="fold")
    for waiter in waiting.waiters:
        table.add_row(
            waiter.participant,
            str(waiter.session),
            "?" if waiter.seconds is None else format_age(waiter.seconds),
            "the branch" if waiter.behind is None else str(waiter.behind),
            waiter.query or f"({waiter.note})",
        )
    console.print(table)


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
        "details_unknown": detail.answers.told.unknown,
        "words": msgspec.to_builtins(detail.words),
        "next": detail.next.text,
        "acts": detail.next.actor,
        "within_seconds": detail.next.within_seconds,
        "commands": list(detail.next.commands),
        "unreachable": snapshot.unreachable,
    }
