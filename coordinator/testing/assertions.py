"""`assert_atomic`: check that every transaction completed atomically and left nothing behind."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from ..coordinator import Coordinator
from ..engine.engine import TransactionEngine
from ..engine.recovery import SweepResult
from ..errors import ConfigurationError, LogUnavailable, TransactionError
from ..log.base import CompletionRecord, DecisionRecord, Log, UndecodableRecord, scan_all_records
from ..model import BranchOutcomeKind, TransactionId, Verdict
from ..participant import LastResource, OptionalLastResource, ask_last_resource
from ..sanitize import escape_text
from ..transaction.context import active_transaction
from .enqueued import describe_held_rows
from .services import STAND_IN_PARTICIPANT

POLL_SECONDS = 0.02


async def assert_atomic(coordinator: Coordinator, *, within: float = 10.0) -> None:
    """Run recovery until nothing is in doubt, then check the participants against the log.

    A closed coordinator is opened for the check, as a restart after a crash would do. Only your own
    queries can verify that the data is right, or that a faulty participant wrote nothing elsewhere.
    If services use one participant name for different resources, check each one's coordinator.

    Only the participants of this coordinator are checked. For a transaction across services, pass
    a coordinator that has the databases of all of them.

    Args:
        coordinator: The coordinator to check.
        within: Maximum number of seconds to wait for recovery.

    Raises:
        AssertionError: A transaction is in doubt or still running, a branch ended against the
            decision, or a participant does not confirm its branch of a recorded commit. Or a row
            of the saga outbox is held, because no worker can move it.
        TransactionError: The call was made inside a transaction.
        ConfigurationError: The coordinator is closed and used the unnamed log `memory:`.
    """
    if active_transaction() is not None:
        raise TransactionError("assert_atomic() was called inside a transaction: leave it first")
    if coordinator.loop is not None:
        await _check(coordinator, within)
        return
    if coordinator.log_url == "memory:":
        raise ConfigurationError(
            "the log memory: is forgotten when its coordinator closes, so nothing can be compared "
            "any more: name it (memory:NAME), or use coordinator.testing.coordinator()"
        )
    await coordinator.open(sweep=False)
    try:
        await _check(coordinator, within)
    finally:
        await coordinator.close()


def assert_atomic_blocking(coordinator: Coordinator, *, within: float = 10.0) -> None:
    """Run `assert_atomic` from synchronous code. A closed coordinator is closed again afterwards.

    Args:
        coordinator: The coordinator to check.
        within: Maximum number of seconds to wait for recovery.

    Raises:
        AssertionError: Some transaction did not complete atomically.
    """
    if coordinator.loop is not None:
        coordinator.blocking.run(assert_atomic(coordinator, within=within))
        return
    with coordinator.blocking:
        coordinator.blocking.run(assert_atomic(coordinator, within=within))


async def _check(coordinator: Coordinator, within: float) -> None:
    problems = await settle(coordinator, within)
    if not problems:
        problems = [*await _describe_incidents(coordinator), *await _verify_commits(coordinator)]
    problems = problems or await describe_held_rows(coordinator)
    problems = problems or await describe_held_rows(coordinator)
    if problems:
        lines = "\n- ".join(map(escape_text, problems))
        raise AssertionError(f"not all transactions completed atomically:\n- {lines}")


async def settle(coordinator: Coordinator, within: float) -> list[str]:
    """Run recovery for up to `within` seconds, and describe the work that is still unfinished."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + within
    while True:
        try:
            sweep = await coordinator.recover()
            engine = coordinator._require_engine()
            await _complete_stand_in_branches(engine.log, sweep.in_doubt)
            problems = await _describe_unfinished(engine, sweep)
        except LogUnavailable as error:
            problems = [f"the log does not answer: {error}"]
        if not problems or loop.time() >= deadline:
            return problems
        await asyncio.sleep(POLL_SECONDS)


async def _complete_stand_in_branches(log: Log, transactions: Iterable[TransactionId]) -> None:
    """Record the completions that a real service's recovery would, after its caller's crash."""
    for transaction in transactions:
        record = (await log.read(transaction)).record
        if record is not None and _is_commit(record):
            for branch in record.decision.named:
                if branch.participant == STAND_IN_PARTICIPANT:
                    await log.finish([CompletionRecord(transaction, branch.id)])


async def _describe_unfinished(engine: TransactionEngine, sweep: SweepResult) -> list[str]:
    prepared: dict[TransactionId, list[str]] = {}
    if sweep.in_doubt:
        for name, participant in engine.participants.items():
            if name not in sweep.unreachable:
                for branch in await participant.recover():
                    prepared.setdefault(branch.xid.transaction, []).append(name)
    return [
        *(
            f"transaction {transaction} is in doubt; prepared in: "
            f"{_format_names(prepared.get(transaction, ()))}"
            for transaction in sorted(sweep.in_doubt)
        ),
        *(f"{driver.core!r} still runs" for driver in engine.drivers.values()),
        *(f"{name} cannot be asked: {reason}" for name, reason in sweep.unreachable.items()),
        *(
            f"the record of {transaction} cannot be read: {reason}"
            for transaction, reason in sweep.unreadable.items()
        ),
    ]


async def _describe_incidents(coordinator: Coordinator) -> list[str]:
    return [
        f"branch {incident.gid} of {incident.participant}: "
        f"{incident.kind or 'quarantined'} ({incident.evidence})"
        for incident in await coordinator._require_engine().log.incidents()
    ]


async def _verify_commits(coordinator: Coordinator) -> list[str]:
    """Describe the branches of recorded commits that their participants do not confirm."""
    problems: list[str] = []
    async for record in scan_all_records(coordinator._require_engine().log, unfinished_only=False):
        if not isinstance(record, UndecodableRecord) and _is_commit(record):
            problems += await _verify_commit(coordinator, record)
    return problems


def _is_commit(record: DecisionRecord) -> bool:
    return (record.answer or record.decision.verdict) is Verdict.COMMIT


async def _verify_commit(coordinator: Coordinator, record: DecisionRecord) -> list[str]:
    engine = coordinator._require_engine()
    problems: list[str] = []
    for branch in await engine.locator.drop_foreign(record.decision.named):
        if branch.participant == STAND_IN_PARTICIPANT:
            continue  # it has no data
        problem = ""
        participant = engine.participants.get(branch.participant)
        if participant is None:
            problem = "there is no such participant here to be asked"
        elif branch == record.decision.last_resource:
            if isinstance(participant, LastResource | OptionalLastResource):
                verdict = await ask_last_resource(participant, branch, commit=True)
                problem = "" if verdict is Verdict.COMMIT else f"it answers {verdict}"
        else:
            outcome = await participant.commit(branch)
            if outcome.kind is not BranchOutcomeKind.FINISHED:
                problem = f"{outcome.kind} ({outcome.evidence})"
        if problem:
            problems.append(
                f"transaction {record.transaction} is committed, but {branch.participant}: "
                f"{problem}"
            )
    return problems


def _format_names(names: Iterable[str]) -> str:
    return ", ".join(names) or "nothing"
