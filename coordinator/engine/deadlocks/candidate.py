"""A transaction's place in the wait-for graph, and its abort as the victim of a deadlock."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from logging import INFO
from typing import Protocol

import msgspec

from ...description import AbortCause, CycleMember, label_transaction
from ...errors import TransactionAborted
from ...events import AbortRequested
from ...model import TransactionId
from ..driver import BEFORE_PROPOSAL, TransactionDriver
from .wait_graph import Waiter

VICTIM_GRACE_SECONDS = 0.25
"""How long the cancelled body of a deadlock's victim may keep its locks."""


class DeadlockCandidate(msgspec.Struct, eq=False):
    """The deadlock detector's record of one transaction.

    Attributes:
        transaction: None after its end, so that both are freed without the garbage collector.
        outer: The record of the transaction that this one has suspended, if any.
        started: The start of the first attempt. The youngest transaction of a cycle is aborted.
        runner: Identifies the task or thread of the body.
        cancel_body: Set while the body runs in a task.
        error: The caller's error, if the transaction is a victim.
    """

    transaction: AbortableTransaction | None
    driver: TransactionDriver
    outer: DeadlockCandidate | None
    started: float
    is_callee: bool = False
    runner: int = 0
    cancel_body: Callable[[], None] | None = None
    error: TransactionAborted | None = None

    @property
    def awaiting_outer(self) -> DeadlockCandidate | None:
        """The outer transaction, if it certainly waits for this one. Another task need not."""
        outer = self.outer
        if outer is None or outer.transaction is None or outer.transaction.is_left:
            return None
        return outer if outer.runner == self.runner else None

    @property
    def has_one_session(self) -> bool:
        """True if, while the transaction waits in a session, it keeps no locks in another."""
        has_one_branch = len(self.driver.core.branches) == 1
        return has_one_branch and self.awaiting_outer is None and not self.is_callee

    def build_waiter(self, sessions: Sequence[str], outers: Sequence[TransactionId]) -> Waiter:
        """Describe the transaction for the wait-for graph. It has suspended `outers`."""
        return Waiter(
            label_transaction(self.driver.core.id),
            self.driver.description.name or "a transaction",
            self.started,
            tuple(sessions),
            tuple(map(label_transaction, outers)),
            self.driver.core.phase in BEFORE_PROPOSAL or self.error is not None,
            self.is_callee,
        )

    def mark_as_victim(
        self, error: TransactionAborted, reason: str, cycle: tuple[CycleMember, ...]
    ) -> None:
        """Make the transaction rollback-only, with `error` for its caller."""
        self.error = error
        if self.transaction is not None:
            self.transaction.doom(error)
        self.driver.note_abort(AbortCause.DEADLOCK, reason, cycle=cycle)

    def abort(self, cycle: tuple[CycleMember, ...], *, is_self_blocking: bool) -> None:
        """End a deadlock as the deadline would: cancel the body, or roll back beneath it."""
        driver = self.driver
        if self.error is not None or driver.core.phase not in BEFORE_PROPOSAL:
            return
        error = TransactionAborted(
            explain_cycle(cycle, is_self_blocking=is_self_blocking),
            transaction_id=driver.core.id,
            retryable=not is_self_blocking,
        )
        reason = "it blocked itself" if is_self_blocking else "it was aborted to end a cycle"
        self.mark_as_victim(error, reason, cycle)
        driver.context.stats.deadlocks += 1
        waits = [
            f"{member.function or 'another session'} in {member.participant or 'requires_new'}"
            for member in cycle
        ]
        message = "deadlock of {waits}"
        driver.event_logger.log(INFO, "deadlock", message, cycle=waits, waits=", ".join(waits))

        def roll_back() -> None:
            if driver.core.phase in BEFORE_PROPOSAL:
                driver.post(AbortRequested(reason, not is_self_blocking))

        if self.cancel_body is None:
            roll_back()
        else:  # a cancelled statement keeps its connection, but the body may ignore that
            self.cancel_body()
            driver.loop.call_later(VICTIM_GRACE_SECONDS, roll_back)


class AbortableTransaction(Protocol):
    """The public members of `GlobalTransaction`, in the layer above, that the detector uses."""

    is_left: bool

    def doom(self, cause: TransactionAborted) -> None: ...


def explain_cycle(cycle: Sequence[CycleMember], *, is_self_blocking: bool) -> str:
    """Return the message for the caller of a victim."""
    waits = "; ".join(
        f"{member.function or 'a session outside Syncpoint'} waits "
        + (f"in {member.participant}" if member.participant else "for its requires_new call")
        + (member.statement and f" at `{member.statement}`")
        for member in cycle
    )
    if is_self_blocking:
        return (
            f"the transaction blocks itself: {waits}. The lock belongs to the transaction that "
            "requires_new has suspended, or to another call or connection of the same transaction, "
            "so a retry cannot succeed. Change these rows through one connection or one call"
        )
    if len(cycle) == 1:
        return (
            f"deadlock detected, and this transaction was aborted to end it: {waits}. The lock may "
            "belong to a call whose response was lost, and which the client or a proxy has "
            "repeated. Retry with `attempts`"
        )
    return (
        f"deadlock detected, and this transaction was aborted to end it: {waits}. Each waits for "
        "the next, and the last for the first. Retry with `attempts`, or lock rows in one order"
    )
