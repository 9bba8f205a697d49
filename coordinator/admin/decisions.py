"""Validation, recording and formatting of operator decisions."""

from __future__ import annotations

import logging
from logging import WARNING

from ..engine.engine import now_ms
from ..errors import ConfigurationError, one_line
from ..log.base import Log, Word
from ..model import TransactionId, Verdict, Xid
from ..passwords import mask_passwords
from ..runtime.log_setup import log_transaction
from .snapshot import format_age

logger = logging.getLogger("syncpoint.commands")

MAX_REASON_LENGTH = 1_000
"""Reasons are stored indefinitely, and a drain order's reason is in every heartbeat."""


class InvalidReason(ConfigurationError):
    """An operator's reason is invalid. `problem` says why, and `fix` how to correct it."""

    def __init__(self, problem: str, fix: str) -> None:
        super().__init__(f"--reason {problem}: {fix}")
        self.problem = problem
        self.fix = fix


def parse_reason(text: str) -> str:
    """Return a reason as one masked line; raise `InvalidReason` if it is empty or too long."""
    reason = one_line(text)
    if not reason:
        raise InvalidReason("is empty", "say why: the reason is recorded")
    if len(reason) > MAX_REASON_LENGTH:
        raise InvalidReason(
            f"has {len(reason)} characters",
            f"use at most {MAX_REASON_LENGTH}, and link to the rest",
        )
    return mask_passwords(reason)


async def record_decision(
    log: Log, subject: str, verdict: Verdict | None, reason: str, by: str
) -> Word:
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
        _log_decision(proposed)
    return recorded


def _log_decision(decision: Word) -> None:
    xid = Xid.parse(decision.subject)
    transaction = TransactionId(decision.subject) if xid is None else xid.transaction
    branch = None if xid is None else xid.branch
    fields = {
        "branch": branch,
        "verdict": decision.verdict,
        "by": decision.by,
        "reason": decision.reason,
    }
    arguments = (_describe_action(decision), decision.by, decision.reason)
    log_transaction(
        logger,
        WARNING,
        transaction,
        "word",
        "operator decision: %s, by %s: %s",
        *arguments,
        **fields,
    )


def format_decision(decision: Word) -> str:
    """Format an operator decision with its author, age and reason on one line."""
    ago = format_age(max(now_ms() - decision.given_ms, 0) / 1000)
    return f"{_describe_action(decision)}, by {decision.by} {ago} ago: {one_line(decision.reason)}"


def _describe_action(decision: Word) -> str:
    """Describe a decision in a few words, such as "roll back branch 7f3a"."""
    xid = Xid.parse(decision.subject)
    about = "" if xid is None else f" branch {xid.branch}"
    verb = {None: "acknowledge", Verdict.COMMIT: "commit"}.get(decision.verdict, "roll back")
    return f"{verb}{about}"
