"""Child sagas that a saga function calls directly, as in `await shipping(cart)`.

Such a call is a built-in plain step, which starts the child under its idempotency key and waits for
the end. Links, cancellation and replay are therefore those of any child of a step. A child in
another service differs only in that it is enqueued, and that its outcome is validated.

A parent that only waits for children is *unloaded*: it leaves the worker's memory, and is recorded
in the log as waiting, without an owner. A child must wake it, even if the child ends at that very
moment. Each side writes before it reads, so that one sees the other: the parent sets its due time
and then checks its children, and a child ends and then wakes the parent. The child also wakes the
parent before it ends, in case its process dies between the two writes. A due time covers the
remaining crashes. It is hours away while a remote child waits in the log: no process is then
between those two writes, and the backlog of a service that is down must not be loaded over and
over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import msgspec

from syncpoint.coordinator.errors import (
    CompensationFailed,
    ConfigurationError,
    LogUnavailable,
    SagaCompensated,
)
from syncpoint.coordinator.log.journal import INDEFINITELY, Journal, SagaRun
from syncpoint.coordinator.model import RunId, SagaStart, TransactionId, id_time_ms

from ...core.model import (
    CHILD_STEP_PREFIX,
    REMOTE_STEP_PREFIX,
    ChildLinked,
    OperationKind,
    SagaFinished,
    SagaState,
    StepId,
    StepPolicy,
    StepResult,
)
from ...definition.options import StepOptions
from ...definition.remote import RemoteDefinition
from ...definition.saga import SagaDefinition
from ...definition.step import CompensationFunction, StepDefinition
from ...journal.retention import get_purged_outcome
from ...journal.store import is_called_child, is_remote_child, read_entries, wake_parent
from ...serialization.exceptions import DeclaredErrorCodec
from ...serialization.values import ArgumentsCodec, RecordedValueCodec
from ..handle import RemoteHandle, RunHandle
from ..steps.step_context import NULL_RESULT, current_step, step_key
from .end_wakeups import EndWakeups
from .entry_polls import EntryPolls

if TYPE_CHECKING:
    from ..driver import SagaDriver
    from ..engine import SagaEngine
    from ..starter import SagaStarter

REREAD_INTERVAL = 60.0
"""Seconds after which a wait reads its child in any case, since a poll does not show a purge."""
MIN_RECHECK_SECONDS = 120.0
MAX_RECHECK_SECONDS = 6 * 3600.0


class ChildCall(StepDefinition):
    """The step that runs a saga function as a child, and undoes it if it has completed."""

    _handle_class = RunHandle

    def __init__(
        self, saga: SagaDefinition, function: Any, starter: SagaStarter, name: str = ""
    ) -> None:
        self._saga = saga
        self._starter = starter
        self._runtime = starter.runtime
        registry = starter.runtime.registry
        options = StepOptions().with_defaults(registry.step_defaults, {})
        name = name or CHILD_STEP_PREFIX + saga.name
        super().__init__(function, options, saga.instances, name, dict)
        self.is_async = True
        # Both errors are final for the child's id, so calling the step again would change nothing.
        errors = SagaCompensated, CompensationFailed
        self.error_codec = DeclaredErrorCodec(
            errors, self.name, registry.get_error_codecs, is_saga=True
        )
        limit = options.to_policy(compensatable=True).compensation_attempts
        self.policy = StepPolicy(compensatable=True, attempts=0, compensation_attempts=limit)

    def create_codecs(self, hints: Mapping[str, Any]) -> tuple[ArgumentsCodec, RecordedValueCodec]:
        """Return the codecs of the child's arguments and result."""
        return self._saga.create_codecs(hints)

    def add_compensation(self, function: Any) -> None:
        """Register the function that undoes a completed child; see `SagaFunction.compensation`."""
        if self.compensator is not None:
            raise ConfigurationError(
                f"{self._saga.display_name} has two compensations, "
                f"{self.compensator.display_name} and another: keep one"
            )
        self.compensator = CompensationFunction(function, self._saga, receives_unknown=False)

    def check_definition(self) -> None:
        """Raise `ConfigurationError` for an invalid annotation. The compensation is optional."""
        if self.compensator is not None:
            super().check_definition()

    def bind_arguments(self, arguments: bytes) -> Callable[[], Any]:
        """Return a function that runs the child with these recorded arguments."""
        return partial(self._run, arguments)

    def bind_compensation(self, result: bytes | None, arguments: bytes) -> Callable[[], Any]:
        """Return a function that calls the compensation if the child, now ended, has completed."""
        if self.compensator is None:
            return self._require_no_effect
        bind = super().bind_compensation
        if result is not None:
            return bind(result, arguments)

        async def undo() -> Any:
            found = await self._find_result(step_key())
            return None if found is None else await bind(found, arguments)()

        def undo_blocking() -> Any:
            found = self._starter.wait(self._find_result(step_key()))
            return None if found is None else bind(found, arguments)()

        return undo if self.compensator.is_async else undo_blocking

    async def _run(self, arguments: bytes) -> StepResult:
        engine = self._runtime.engine()
        step = current_step()
        child = step_key()
        assert step is not None
        parent = engine.drivers[step.run]
        link = parent.machine.journal_state.children.attached.get(step.step, {}).get(child)
        local = None
        if link is None or await self._is_unstarted(link):
            digest = step.step.rpartition(":")[0].rpartition(":")[2]
            handle = await self._starter.start(self._saga, child, arguments, digest)
            local = engine.describe_local_run(cast(RunHandle, handle)._run)
        run, done = await engine.child_waits.wait(parent, child, local)
        if done.state is not SagaState.COMPLETED:
            self._handle_class(self._runtime, self._saga, child, child, run)._return_or_raise(done)
        return StepResult(self._get_result(child, done))

    async def _is_unstarted(self, link: ChildLinked) -> bool:
        """Return whether a linked child has yet to start; raise `ConfigurationError` if unknown."""
        engine = self._runtime.engine()
        if await _find_run(engine.journal, link.saga) is not None:
            return False
        settings = engine.transactions.settings
        age_ms = engine.clock.now_ms() - id_time_ms(TransactionId(link.run))
        if age_ms > 1000 * max(settings.saga_retention, settings.saga_id_retention):
            raise ConfigurationError(
                f"child saga {link.saga} may have run, but is older than saga_id_retention: check "
                "its effects, and use `syncpoint sagas succeed` or `fail` on the parent"
            )
        return True

    async def _find_result(self, child: str) -> bytes | None:
        _, done = await _read_end(self._runtime.engine().journal, child)
        if done is None or done.state is not SagaState.COMPLETED:
            return None
        return self._get_result(child, done)

    def _get_result(self, child: str, done: SagaFinished) -> bytes:
        if done.result or self._saga.resolve_hints()["return"] in (None, type(None)):
            return done.result or NULL_RESULT
        raise ConfigurationError(
            f"child saga {child} has completed, but its result was purged before its parent read "
            "it: use `syncpoint sagas succeed` on the parent, and raise saga_retention"
        )

    async def _require_no_effect(self) -> None:
        """Park the compensation if the child, now ended, has left an effect."""
        step = current_step()
        assert step is not None
        state = self._runtime.engine().drivers[step.run].machine.journal_state
        if effect := state.children.effects.get(step.step):
            step.parking_error = ConfigurationError(
                f"{self._saga.display_name} has no compensation, but {effect}. Deploy a function "
                f"with @{self._saga.function.__name__}.compensation, which may be empty, and "
                "resume this saga"
            )
            raise step.parking_error


class RemoteCall(ChildCall):
    """The step that enqueues another service's saga as a child. It can be its parent's pivot."""

    _handle_class = RemoteHandle

    def __init__(
        self, saga: RemoteDefinition, function: Any, starter: SagaStarter, *, pivot: bool
    ) -> None:
        StepOptions(pivot=pivot).validate(saga.display_name)
        super().__init__(saga, function, starter, REMOTE_STEP_PREFIX + saga.full_name)
        self.error_codec.classes += saga.error_codec.classes
        if pivot:
            self.policy = StepPolicy(pivot=True, attempts=0)

    def add_compensation(self, function: Any) -> None:
        """Register the function that undoes a completed child, unless the call is the pivot."""
        if self.policy.pivot:
            raise ConfigurationError(
                f"{self._saga.display_name} is the pivot, after which nothing is undone: it has "
                "no compensation"
            )
        super().add_compensation(function)

    def check_definition(self) -> None:
        """Raise `ConfigurationError` for an invalid annotation."""
        self._saga.resolve_hints()
        super().check_definition()

    def _get_result(self, child: str, done: SagaFinished) -> bytes:
        assert isinstance(self._saga, RemoteDefinition)
        return self._saga.import_result(child, super()._get_result(child, done))


async def _find_run(journal: Journal, saga: str) -> SagaRun | None:
    """Look up the journal before the purged ids, so that a concurrent purge cannot hide a saga."""
    return await journal.find_saga(saga) or await journal.forgotten_saga(saga)


async def _read_end(journal: Journal, saga: str) -> tuple[SagaRun | None, SagaFinished | None]:
    """Return a saga's run, and its final event if it has ended."""
    while (run := await _find_run(journal, saga)) is not None:
        if run.is_forgotten:
            return run, get_purged_outcome(run)
        if run.ended_ms is None:
            break
        if entries := await read_entries(journal, run.start.run, run.entries - 1):
            done = entries[-1].events[-1]
            assert isinstance(done, SagaFinished)
            return run, done
    return run, None


class _Wait(msgspec.Struct):
    """A call's wait for its child. `run` is the child as last read, and None while it is read."""

    changed: asyncio.Event
    run: SagaRun | None = None
    end: tuple[RunId, SagaFinished] | None = None
    """The child's run and final event, once that is durable, if the child ended in this process."""


class ChildWaits:
    """The calls of one engine that wait for a child. They keep neither saga in memory."""

    def __init__(self, engine: SagaEngine) -> None:
        self._engine = engine
        self._waits: dict[str, _Wait] = {}
        self._polls = EntryPolls(engine)
        self._ends = EndWakeups(engine.transactions.wakeups, self._on_remote_end)

    async def wait(
        self, parent: SagaDriver, child: str, local: SagaRun | None = None
    ) -> tuple[RunId, SagaFinished]:
        """Return the run and the final event of a child that has started, once it has ended.

        `local` is the child's run, if this process drives it now. Its end then needs no read.
        """
        wait = self._waits[child] = _Wait(asyncio.Event())
        try:
            if local is not None:
                wait.run = local
                parent.update_idle()
                await self.wait_for_entry(local.start.run, local.entries, wait.changed)
            while wait.end is None:
                wait.run = None
                wait.changed.clear()  # before the read, so that an end during it is not missed
                try:
                    run, done = await _read_end(self._engine.journal, child)
                except LogUnavailable:  # scans report an outage
                    await asyncio.sleep(self._engine.transactions.settings.sweep_interval)
                    continue
                if run is not None and done is not None:
                    return run.start.run, done
                if run is None:
                    await asyncio.sleep(REREAD_INTERVAL)
                elif not wait.changed.is_set():
                    wait.run = run
                    if is_remote_child(child):
                        self._ends.listen(run.start.definition)
                    parent.update_idle()
                    await self.wait_for_entry(run.start.run, run.entries, wait.changed)
            return wait.end
        finally:
            if self._waits.get(child) is wait:
                del self._waits[child]

    async def wait_for_entry(
        self, run: RunId, number: int, changed: asyncio.Event | None = None
    ) -> None:
        """Return when a run may have entry `number`, or `changed` is set. Waits share one poll."""
        await self._polls.wait(run, number, changed or asyncio.Event(), REREAD_INTERVAL)

    def get_awaited(self, parent: RunId, step: StepId) -> SagaRun | None:
        """Return the child for which a step does nothing but wait, if any."""
        wait = self._waits.get(f"{parent}/{step}/{OperationKind.STEP}") if self._waits else None
        return None if wait is None or wait.changed.is_set() else wait.run

    def has_absent_parent(self, saga: str) -> bool:
        """Return whether a saga is a called child, for which no call in this process waits."""
        return is_called_child(saga) and saga not in self._waits

    def on_ended(self, start: SagaStart, done: SagaFinished) -> None:
        """Continue the saga that called a saga which has ended in this process, if there is one."""
        if (wait := self._waits.get(start.saga)) is not None:
            wait.end = start.run, done
            wait.changed.set()
        elif is_called_child(start.saga):
            if is_remote_child(start.saga):
                self._ends.announce(start)
            self._engine.tasks.spawn(self._load_parent(start))

    def _on_remote_end(self, child: str) -> None:
        if (wait := self._waits.get(child)) is not None:
            wait.changed.set()

    async def _load_parent(self, child: SagaStart) -> None:
        with suppress(LogUnavailable):  # it was also woken before the child ended
            if parent := await wake_parent(self._engine.journal, child, self._engine.clock.now_ms):
                await self._engine.takeovers.load(parent)

    async def set_parent_due_time(
        self, parent: RunId, entries: int, due_ms: int, children: Sequence[SagaRun]
    ) -> None:
        """Store the due time of an unloaded saga, unless one of its `children` has ended."""
        journal = self._engine.journal
        due_ms = min(due_ms, await self._choose_recheck_ms(children))
        await journal.set_due_time(parent, entries, due_ms)
        # Checked after every write, which may have overwritten the wake-up by a child.
        while (earlier_ms := await self._choose_recheck_ms(children)) < due_ms:
            due_ms = earlier_ms
            await journal.set_due_time(parent, entries, due_ms)

    async def _choose_recheck_ms(self, children: Sequence[SagaRun]) -> int:
        """Return when to load a parent that no child wakes. If one has ended, that is now."""
        engine = self._engine
        seconds = min(engine.transactions.settings.saga_retention / 4, MAX_RECHECK_SECONDS)
        for child in children:
            run = await engine.journal.find_saga(child.start.saga)
            if run is None or run.ended_ms is not None:
                # As in `wake_parent`, the queue is used for the parent of a remote child.
                return engine.clock.now_ms() if is_remote_child(child.start.saga) else 0
            if not (run.due_ms and is_remote_child(run.start.saga)):
                # Each check adds entries to the journal, so the interval grows with the wait.
                age_ms = engine.clock.now_ms() - id_time_ms(TransactionId(run.start.run))
                seconds = min(seconds, age_ms / 1000)
        delay_ms = int(1000 * max(seconds, MIN_RECHECK_SECONDS))
        return engine.clock.now_ms() + delay_ms if children else INDEFINITELY
