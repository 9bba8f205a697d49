"""Log that a saga waits for an operator, with the root saga that it works for."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from contextvars import Context

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import SagaStart
from syncpoint.coordinator.runtime.commands import format_command

from ..core.command_limits import find_limit_fix
from ..core.model import ParentLink
from ..core.park_advice import STEP_FAILED_FIX, STEP_FIXES
from ..core.state import StepState
from ..journal.relatives import get_parent_link
from ..journal.store import find_run
from ..log_records import log_saga

MAX_ANCESTORS = 100
"""Bounds the reads for sagas that each start their successor."""
LOOKUP_TIMEOUT = 5.0


def log_parked(
    transactions: TransactionEngine,
    journal: Journal,
    start: SagaStart,
    step: StepState | None = None,
    reason: str = "",
) -> None:
    """Log that a saga or its `step` was parked. The reason is omitted: it may quote user data.

    A child's record follows once its root has been read. If that fails, it names the most distant
    ancestor that is known.
    """
    subject = "the saga"
    advice = find_limit_fix(reason) or "Fix the cause"
    command = format_command("sagas", "resume", start.saga, "--reason", "TEXT")
    if step is not None:
        kind = "the step" if step.compensation is None else "the compensation of"
        subject = f"{kind} {step.started.name}"
        if step.compensation is None and step.forward.mark_error:  # it needs another mark
            command = format_command("sagas", "show", start.saga)
        if step.awaits_resume:
            advice = f"{STEP_FIXES}. {STEP_FAILED_FIX}"

    def log_for(root: str) -> None:
        message = "{subject} is parked, for {root}. {advice}. Then run `{command}`"
        fields = {"subject": subject, "root": root, "advice": advice, "command": command}
        log_saga(logging.ERROR, "parked", start.saga, start.run, message, **fields)

    async def log_with_root(link: ParentLink) -> None:
        try:
            with suppress(TransactionError, TimeoutError):
                async with asyncio.timeout(LOOKUP_TIMEOUT):
                    for _ in range(MAX_ANCESTORS):
                        run = await find_run(journal, link.saga)
                        if not (run and run.start.run == link.run):  # purged, or its id reused
                            break
                        if (above := get_parent_link(run)) is None:
                            break
                        link = above
        finally:  # also if the coordinator closes
            log_for(link.saga)

    if (parent := get_parent_link(SagaRun(start))) is None:
        log_for(start.saga)
    else:  # not in a task of the driver, which stops when the whole saga is parked
        Context().run(transactions.run_until_closed, log_with_root(parent))
