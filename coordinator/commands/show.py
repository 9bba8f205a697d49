"""`syncpoint show ID`: a transaction's state, the sessions that it blocks, and its next step.

Each branch's recorded state is printed next to its actual state at the participant, followed by the
resource's own details. The id of a saga or a long running action is handled as by `syncpoint sagas
show`.
"""

from __future__ import annotations

import asyncio

import msgspec
from rich import box
from rich.console import Console, Group
from rich.table import Table

from syncpoint.coordinator.commands import saga_show
from syncpoint.coordinator.commands.list_transactions import tell_unreachable
from syncpoint.coordinator.commands.output import print_json, results
from syncpoint.coordinator.commands.telling import tell
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.lra.codec import named_in
from syncpoint.coordinator.model import Status, TransactionId
from syncpoint.coordinator.operating.examining import (
    Examined,
    Shown,
    ShownBranch,
    examine,
    parse_id,
    why_none,
)
from syncpoint.coordinator.operating.picture import Picture, shown_age, shown_owner
from syncpoint.coordinator.operating.words import shown_word

EXIT_SHOWN = 0
EXIT_NO_SUCH = 5


def run(coordinator: Coordinator, transaction: str, *, as_json: bool) -> int:
    """Print the transaction and return the exit code. Raise `ConfigurationError` for a bad id."""
    transaction_id = parse_id(named_in(transaction))
    lookup = asyncio.run(_look(coordinator, transaction_id))
    if lookup.shown is None:
        if saga_show.run_if_there(coordinator, transaction_id, as_json=as_json):
            return EXIT_SHOWN
        tell_none(transaction_id, lookup.status, as_json=as_json)
        tell_unreachable(lookup.picture)
        return EXIT_NO_SUCH
    if as_json:
        print_json(_as_plain(lookup.shown, lookup.picture))
    else:
        _show(lookup.shown, results())
    tell_unreachable(lookup.picture)
    return EXIT_SHOWN


def tell_none(transaction: TransactionId, status: Status | None, *, as_json: bool) -> None:
    """Report that the transaction does not exist, with the possible reasons."""
    reason = why_none(status)
    if as_json:
        print_json({"transaction": transaction, "why": reason, "exit_code": EXIT_NO_SUCH})
    tell(f"no transaction {transaction}: {reason}")


async def _look(coordinator: Coordinator, transaction: TransactionId) -> Examined:
    await coordinator.open(sweep=False, tolerate_unreachable=True)
    try:
        return await examine(coordinator, transaction)
    finally:
        await coordinator.close()


def _show(detail: Shown, console: Console) -> None:
    view = detail.view
    fields = {
        "transaction": view.transaction,
        "started": f"{shown_age(view.age_seconds)} ago",
        "state": f"{view.state}, {view.phase}",
        "owner": shown_owner(view).removeprefix("owner "),
        "decision": detail.decision,
        **({"under locks": ", ".join(view.locks)} if view.locks else {}),
        "attachment": f"{detail.attachment_bytes} bytes",
        "next": detail.next.text,
    }
    lines = [f"{name:13} {value}" for name, value in fields.items()]
    lines += [f"{'command':13} {command}" for command in detail.next.commands]
    lines += [f"{'operator':13} {shown_word(decision)}" for decision in detail.words]
    for line in lines:
        console.print(line, soft_wrap=True)
    _show_branches(detail.branches, console)
    _show_details(detail, console)
    _show_waiting(detail, console)


def _show_branches(branches: list[ShownBranch], console: Console) -> None:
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


def _show_details(detail: Shown, console: Console) -> None:
    for name, reason in detail.answers.told.unknown.items():
        console.print(f"{name} returned no details: {reason}", soft_wrap=True)
    for branch in detail.branches:
        if not branch.details:
            continue
        lines = [f"{branch.participant}, branch {branch.branch}:"]
        width = max(map(len, branch.details))
        lines += [f"  {heading:{width}}  {value}" for heading, value in branch.details.items()]
        console.print(Group(*lines), soft_wrap=True)


def _show_waiting(detail: Shown, console: Console) -> None:
    waiting = detail.answers.waiting
    for name, reason in waiting.unknown.items():
        console.print(f"{name} did not report its blocked sessions: {reason}", soft_wrap=True)
    if not waiting.waiters:
        if not waiting.unknown and waiting.asked:
            console.print("No session is blocked by this transaction.")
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
            "?" if waiter.seconds is None else shown_age(waiter.seconds),
            "the branch" if waiter.behind is None else str(waiter.behind),
            waiter.query or f"({waiter.note})",
        )
    console.print(table)


def _as_plain(detail: Shown, snapshot: Picture) -> dict[str, object]:
    """Return the fields of `list --json` plus the details. `next` is text; its parts follow it."""
    return detail.view.as_plain() | {
        "decision": detail.decision,
        "attachment_bytes": detail.attachment_bytes,
        "branches": msgspec.to_builtins(detail.branches),
        "waiters": msgspec.to_builtins(detail.answers.waiting.waiters),
        "waiters_unknown": detail.answers.waiting.unknown,
        "details_unknown": detail.answers.told.unknown,
        "words": msgspec.to_builtins(detail.words),
        "next": detail.next.text,
        "acts": detail.next.actor,
        "within_seconds": detail.next.within_seconds,
        "commands": list(detail.next.commands),
        "unreachable": snapshot.unreachable,
    }
