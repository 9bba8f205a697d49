"""Validation, recording and formatting of operator decisions."""

from __future__ import annotations

from logging import WARNING, getLogger

from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.log.base import Log, Word
from syncpoint.coordinator.model import TransactionId, Verdict, Xid
from syncpoint.coordinator.operating.picture import shown_age
from syncpoint.coordinator.runtime.logs import log_transaction

logger = getLogger("syncpoint.commands")

REASON_MAX = 1_000
"""Reasons are stored indefinitely, and a drain order's reason is in every heartbeat."""


class NoReason(ConfigurationError):
    """An operator's reason is invalid. `problem` says why, and `fix` how to correct it."""

    def __init__(self, problem: str, fix: str) -> None:
        super().__init__(f"--reason {problem}: {fix}")
        self.is_wrong = problem
        self.fix = fix


def read_reason(text: str) -> str:
    """Normalize a reason to one line; raise `InvalidReason` if it is empty or too long."""
    reason = one_line(text)
    if not reason:
        raise NoReason("is empty", "say why: the reason is recorded")
    if len(reason) > REASON_MAX:
        raise NoReason(
            f"has {len(reason)} characters",
            f"use at most {REASON_MAX}, and link to the rest",
        )
    return reason


async def give_word(log: Log, subject: str, verdict: Verdict | None, reason: str, by: str) -> Word:
    """Record an operator's decision, and log it so that it appears next to its effects.

    Args:
        log: The decision log.
        subject: A transaction id or a branch gid.
        verdict: The outcome to apply, or None to acknowledge an incident.
        reason: The operator's reason.
        by: The operator's name.

    Returns:
        The stored decision, which is an earlier one if the subject already had one.
    """
    proposed = Word(subject, verdict, reason, by, now_ms())
    recorded = await log.give_word(proposed)
    if recorded == proposed:
        _say(proposed)
    return recorded


def _say(decision: Word) -> None:
    xid = Xid.parse(decision.subject)
    transaction = TransactionId(decision.subject) if xid is None else xid.transaction
    branch = None if xid is None else xid.branch
    fields = {
        "branch": branch,
        "verdict": decision.verdict,
        "by": decision.by,
        "reason": decision.reason,
    }
    arguments = (_asked(decision), decision.by, decision.reason)
    log_transaction(
        logger,
        WARNING,
        transaction,
        "word",
        "operator decision: %s, by %s: %s",
        *arguments,
        **fields,
    )


def shown_word(decision: Word) -> str:
    """Format an operator decision with its author, age and reason on one line."""
    ago = shown_age(max(now_ms() - decision.given_ms, 0) / 1000)
    return f"{_asked(decision)}, by {decision.by} {ago} ago: {one_line(decision.reason)}"


def _asked(decision: Word) -> str:
    xid = Xid.parse(decision.subject)
    about = "" if xid is None else f" branch {xid.branch}"
    verb = {None: "acknowledge", Verdict.COMMIT: "commit"}.get(decision.verdict, "roll back")
    return f"{verb}{about}"
