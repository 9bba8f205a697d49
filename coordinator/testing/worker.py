"""`run_sagas`: let a test's process do a worker's job until no saga can continue."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from syncpoint.saga.core.timeline import read_timeline
from syncpoint.saga.journal.monitor import iter_unfinished
from syncpoint.saga.journal.retention import read_start_record
from syncpoint.saga.journal.store import read_entries
from syncpoint.saga.worker.engine import SagaEngine
from syncpoint.saga.worker.outbox_mover import list_outboxes
from syncpoint.saga.worker.runtime import SagaRuntime

from ..coordinator import Coordinator
from ..errors import TransactionError
from ..log.journal import SagaRun
from ..sanitize import escape_text
from ..transaction.context import active_transaction
from .assertions import POLL_SECONDS
from .automatic import list_aliases
from .clock import is_busy
from .enqueued import count_stored_rows, describe_held_rows, require_runtimes
from .retries import default_retry_limit


async def run_sagas(coordinator: Coordinator, *, within: float = 30.0) -> None:
    """Run the committed sagas and deliver their events, until each has ended or waits.

    This includes the saga outbox, and works with `Sagas(run=False)`, which runs nothing afterwards.
    A saga that waits for an event, a timer or its start time stays unfinished, and continues in a
    later call. A compensated saga is no error: check its effects, or the result of its handle.
    `retry_limit` applies.

    Args:
        coordinator: The application's coordinator. It must be open.
        within: Maximum number of seconds to wait.

    Raises:
        AssertionError: A saga needs an operator, a row cannot be moved, or the time has run out.
        TransactionError: The call was made in a transaction or a Django `TestCase`.
        ConfigurationError: The coordinator has no `Sagas`.
    """
    runtimes = require_runtimes(coordinator, "run_sagas")
    if list_aliases(coordinator):
        from asgiref.sync import sync_to_async  # runs in the thread of the test's connection

        await sync_to_async(_ensure_not_in_test_case)(coordinator)
    _ensure_no_transaction()
    with default_retry_limit(coordinator):
        await _run(coordinator, runtimes, within)


def run_sagas_blocking(coordinator: Coordinator, *, within: float = 30.0) -> None:
    """Run the committed sagas from a synchronous test; see `run_sagas`.

    Args:
        coordinator: The application's coordinator.
        within: Maximum number of seconds to wait.

    Raises:
        AssertionError: A saga needs an operator, a row cannot be moved, or the time has run out.
        TransactionError: The call was made in a transaction or a Django `TestCase`.
        ConfigurationError: The coordinator has no `Sagas`.
    """
    runtimes = require_runtimes(coordinator, "run_sagas")
    _ensure_not_in_test_case(coordinator)
    _ensure_no_transaction()
    with default_retry_limit(coordinator):
        coordinator.blocking.run(_run(coordinator, runtimes, within))


def _ensure_not_in_test_case(coordinator: Coordinator) -> None:
    if any(alias.is_in_test_case() for alias in list_aliases(coordinator)):
        raise TransactionError(
            "run_sagas() was called in a TestCase, whose rows no step can see: use a "
            "TransactionTestCase, or django_db(transaction=True) with pytest-django"
        )


def _ensure_no_transaction() -> None:
    if active_transaction() is not None:
        raise TransactionError(
            "run_sagas() was called inside a transaction, such as that of rolled_back(): sagas "
            "start only after a real commit. To see what was enqueued, call enqueued_sagas()"
        )


async def _run(coordinator: Coordinator, runtimes: list[SagaRuntime], within: float) -> None:
    async with _as_workers(runtimes) as engines:
        try:
            async with asyncio.timeout(within):
                await _wait_until_idle(engines)
        except TimeoutError:
            problems = [f"they still run after {within:g} seconds", *await _describe(engines[0])]
        else:
            problems = await _describe(engines[0], only_parked=True)
    problems += await describe_held_rows(coordinator)
    if count_stored_rows(coordinator) and not list_outboxes(coordinator):
        problems.append("the runner has created no test database: to use yours, add clean_log()")
    if problems:
        lines = "\n- ".join(map(escape_text, problems))
        raise AssertionError(f"not all sagas could run:\n- {lines}")


@asynccontextmanager
async def _as_workers(runtimes: list[SagaRuntime]) -> AsyncIterator[list[SagaEngine]]:
    """Make clients run their sagas in the block, and give up the unfinished ones afterwards."""
    for runtime in runtimes:
        runtime.engine()  # rejects a closed coordinator
    clients = [runtime for runtime in runtimes if not runtime.registry.runs_sagas]
    for runtime in clients:
        runtime.registry.runs_sagas = True
    try:
        yield [runtime.engine() for runtime in runtimes]
    finally:
        for runtime in clients:
            runtime.registry.runs_sagas = False
        await asyncio.gather(*map(_stop_worker, clients))


async def _stop_worker(runtime: SagaRuntime) -> None:
    engine = runtime.engine()
    await engine.tasks.close()
    await engine.mover.tasks.close()
    # The process stays a member, so its next engine would take no saga that it still owns.
    idle = [driver for driver in engine.drivers.values() if not driver.is_busy(())]
    await asyncio.gather(*(driver.drain() for driver in idle))
    await asyncio.gather(*(driver.release() for driver in idle))
    runtime.abort(TransactionError("run_sagas() has returned, and this process runs no sagas"))
    runtime.current_engine = None


async def _wait_until_idle(engines: list[SagaEngine]) -> None:
    """Return after two rounds in which nothing ran and no journal grew."""
    previous = None
    while True:
        for engine in engines:
            engine.tasks.raise_if_stopped()  # with `RetryLimitExceeded`, for example
            await engine.mover.move_all()
        runs = await _list_unfinished(engines[0])
        for engine in engines:
            for run in runs:
                await _continue(engine, run)
        lengths = None if any(map(is_busy, engines)) else {r.start.run: r.entries for r in runs}
        if lengths is not None and lengths == previous:
            return
        previous = lengths
        await asyncio.sleep(POLL_SECONDS)


async def _continue(engine: SagaEngine, run: SagaRun) -> None:
    """Do now what the engine's polls and scans would do later."""
    if (driver := engine.drivers.get(run.start.run)) is not None:
        await driver.poll_journal()
    elif run.entries or read_start_record(run.start).at_ms <= engine.clock.now_ms():
        await engine.takeovers.load(run.start.saga)


async def _list_unfinished(engine: SagaEngine) -> list[SagaRun]:
    return [run async for page in iter_unfinished(engine.journal) for run in page]


async def _describe(engine: SagaEngine, *, only_parked: bool = False) -> list[str]:
    problems = []
    for run in await _list_unfinished(engine):
        timeline = read_timeline(await read_entries(engine.journal, run.start.run))
        if timeline.parked:
            problems.append(f"saga {run.start.saga} needs an operator: {timeline.parked}")
        elif not only_parked:
            problems.append(f"saga {run.start.saga}: {'; '.join(timeline.doing())}")
    return problems
