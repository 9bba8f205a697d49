"""The implementations of `Handle`, which turn a saga's outcome into a result or an exception."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from syncpoint.coordinator.errors import (
    CompensationFailed,
    ConfigurationError,
    SagaCompensated,
    StepFailed,
    TransactionError,
)
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.transaction.context import running
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.coordinator.values.stored import to_plain
from syncpoint.saga import intervening
from syncpoint.saga.course import Course
from syncpoint.saga.definition import Definitions
from syncpoint.saga.engine import SagaEngine
from syncpoint.saga.forgetting import end_of
from syncpoint.saga.function import SagaFunction
from syncpoint.saga.handles import Handle
from syncpoint.saga.intervening import Judgement
from syncpoint.saga.journals import intervene, read_entries
from syncpoint.saga.model import Cause, Done, State
from syncpoint.saga.raised import read_declared
from syncpoint.saga.timeline import Timeline, read_timeline
from syncpoint.saga.working import NOTHING, current_step

POLL_SECONDS_FIRST = 0.05
POLL_SECONDS_MOST = 1.0
POLL_SECONDS_HERE = 0.5
"""For a locally driven saga, whose end is reported directly; the poll only detects parking."""

_T = TypeVar("_T")


class Started:
    """A `Handle` for one known run of a saga.

    Args:
        saga: The saga function, if this process defines it. Otherwise results are plain data.
        caller_id: The id that the caller specified, if any.
        saga_id: The id in the log.
        transaction: The transaction whose commit starts the saga, if any.
    """

    def __init__(
        self,
        engine: Callable[[], SagaEngine],
        definitions: Definitions,
        saga: SagaFunction[..., Any, Any] | None,
        caller_id: str | None,
        saga_id: str,
        run: RunId,
        transaction: GlobalTransaction | None = None,
    ) -> None:
        self._engine = engine
        self._definitions = definitions
        self._saga = saga
        self._given = caller_id or saga_id
        self._id = saga_id
        self._run = run
        self._transaction = transaction

    def __repr__(self) -> str:
        return f"<saga {self._id}>"

    @property
    def id(self) -> str:
        return self._given

    async def result(self) -> Any:
        self._refuse_before_its_commit()
        step = current_step()
        if step is None or step.worker is None:
            return await self._wait_for_result()
        async with step.worker.without_slot():
            return await self._wait_for_result()

    async def _wait_for_result(self) -> Any:
        interval, polled = POLL_SECONDS_FIRST, Course()
        while True:
            engine = self._engine()
            is_local = self._run in engine.drivers
            done = await engine.until_told(self._run, POLL_SECONDS_HERE if is_local else interval)
            if done is not None:
                return self._outcome(done)
            driver = engine.drivers.get(self._run)
            if driver is None:
                polled = await self._read(polled)
            state = polled if driver is None else driver.core.course
            if state.done is not None:
                return self._outcome(state.done)
            is_durable = driver is None or driver.core.is_written
            if is_durable and state.state is State.FAILED_TO_COMPENSATE:
                remaining = [
                    f"{step.started.name} is parked" for step in state.left() if step.is_parked
                ]
                raise self._failed(state.cause, (*remaining, *state.children.blocked.values()))
            reason = engine.why_left(self._run, polled.entries) if driver is None else ""
            if reason or (driver is None and self._saga is None and polled.parked):
                raise self._stuck(f"it is parked, {polled.parked}" if polled.parked else reason)
            interval = min(interval * 2, POLL_SECONDS_MOST)

    async def status(self) -> State:
        self._refuse_before_its_commit()
        return (await self._read()).state

    async def doing(self) -> list[str]:
        timeline = await self._timeline()
        return [f"needs an operator: {timeline.parked}"] if timeline.parked else timeline.doing()

    async def progress(self) -> Any:
        return (await self._timeline()).progress

    async def _timeline(self) -> Timeline:
        self._refuse_before_its_commit()
        return read_timeline(await read_entries(self._engine().journal, self._run))

    async def cancel(self, reason: str) -> None:
        if not isinstance(reason, str) or not reason.strip():
            raise ConfigurationError(f"cancel({reason!r:.80}): say why: the reason is recorded")
        self._refuse_before_its_commit()

        def judge(state: Course) -> Judgement:
            action = intervening.compensate if state.parked else intervening.cancel
            return action(state, "its caller", reason)

        engine = self._engine()
        result = await intervene(engine.journal, self._id, judge, engine.clock.now_ms)
        if result is None:
            raise self._forgotten()
        if result.contradicts:
            raise TransactionError(f"saga {self._id} {result.told}")
        driver = engine.drivers.get(self._run)
        if driver is not None:
            await driver.look()

    def _refuse_before_its_commit(self) -> None:
        if self._transaction is not None and running() is self._transaction:
            raise TransactionError(
                f"saga {self._id} begins when this transaction has committed: ask for its result "
                "and its status outside"
            )

    async def _read(self, known: Course | None = None) -> Course:
        """Read the saga's state, continuing from `known` if given."""
        journal = self._engine().journal
        run: SagaRun | None = await journal.find_saga(self._id)
        if run is None or run.start.run != self._run:
            return await self._read_end(journal)
        state = known or Course()
        if run.entries > state.entries:
            state.take(await read_entries(journal, self._run, state.entries))
        return state

    async def _read_end(self, journal: Journal) -> Course:
        """Return the final state of a saga whose journal has been purged."""
        run = await journal.forgotten_saga(self._id)
        if run is None or run.start.run != self._run:
            raise self._forgotten()
        state = Course()
        state.done = end_of(run)
        return state

    def _refuse_without_result(self) -> None:
        """Raise `TransactionError` for a purged result, unless the function returns None anyway."""
        if self._saga is None or self._saga.hints_now()["return"] not in (None, type(None)):
            raise TransactionError(
                f"saga {self._id} has ended, COMPLETED, and does not run again under this id; its "
                "result was kept for saga_retention: keep it yourself, or raise that setting"
            )

    def _stuck(self, reason: str) -> TransactionError:
        return TransactionError(
            f"saga {self._id} cannot continue in this process: {reason}. `syncpoint sagas show "
            f"{self._id}` lists the options; then ask for its result again"
        )

    def _forgotten(self) -> TransactionError:
        return TransactionError(
            f"the log has no saga {self._id} of this call any more: it ended longer ago than "
            "saga_retention, or the transaction that was to start it aborted"
        )

    # Converting the outcome.

    def _outcome(self, done: Done) -> Any:
        if done.state is State.COMPLETED:
            if not done.result:
                self._refuse_without_result()
            if self._saga is None:
                return to_plain(done.result)
            return self._saga.result.decode(done.result or NOTHING, ignore_unknown=True)
        if done.state is State.COMPENSATED:
            cause = self._raised(done.cause)
            raise SagaCompensated(self._id, _told(done.cause)) from cause
        remaining = [
            f"{skipped.step} was skipped by {skipped.by}: {skipped.reason}"
            for skipped in done.skipped
        ]
        raise self._failed(done.cause, tuple(remaining))

    def _failed(self, cause: Cause | None, remaining: tuple[str, ...]) -> CompensationFailed:
        error = CompensationFailed(self._id, _told(cause), remaining)
        error.__cause__ = self._raised(cause)
        return error

    def _raised(self, cause: Cause | None) -> Exception | None:
        """Return the exception that caused compensation, as its own class if a step declares it."""
        if cause is None:
            return None
        step = self._definitions.steps.get(cause.step)
        if step is not None:
            return step.errors.decode(cause.value)
        if not cause.error:  # a declared error, of a step that this process does not have
            name, _, text = read_declared(cause.value).partition(": ")
            return StepFailed(name, text)
        return StepFailed(cause.error, cause.message)


def _told(cause: Cause | None) -> str:
    if cause is None:
        return "its reason is not known"
    if not cause.error:
        return read_declared(cause.value)
    return f"{cause.error}: {cause.message}" if cause.message else cause.error


class StartedBlocking:
    """A `BlockingHandle` that runs a handle's methods on the coordinator's loop through `wait`."""

    def __init__(
        self, handle: Handle[Any], wait: Callable[[Coroutine[Any, Any, Any]], Any]
    ) -> None:
        self._handle = handle
        self._wait = wait

    def __repr__(self) -> str:
        return repr(self._handle)

    @property
    def id(self) -> str:
        return self._handle.id

    def result(self) -> Any:
        return self._wait(self._handle.result())

    def status(self) -> State:
        status: State = self._wait(self._handle.status())
        return status

    def doing(self) -> list[str]:
        return self._wait(self._handle.doing())  # type: ignore[no-any-return]

    def progress(self) -> Any:
        return self._wait(self._handle.progress())

    def cancel(self, reason: str) -> None:
        self._wait(self._handle.cancel(reason))
