"""Child sagas that a saga function calls directly, as in `await shipping(cart)`.

Such a call is a built-in plain step, which starts the child under its idempotency key and waits for
the end. Links, cancellation and replay are therefore those of any child of a step. A child in
another service differs only in that it is enqueued, and that its outcome is validated.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from syncpoint.coordinator.errors import CompensationFailed, ConfigurationError, SagaCompensated
from syncpoint.coordinator.model import TransactionId, id_time_ms

from ...core.model import (
    CHILD_STEP_PREFIX,
    REMOTE_STEP_PREFIX,
    ChildLinked,
    SagaFinished,
    SagaState,
    StepPolicy,
    StepResult,
)
from ...definition.options import StepOptions
from ...definition.remote import RemoteDefinition
from ...definition.saga import SagaDefinition
from ...definition.step import CompensationFunction, StepDefinition
from ...serialization.exceptions import DeclaredErrorCodec
from ...serialization.values import ArgumentsCodec, RecordedValueCodec
from ..handle import RemoteHandle, RunHandle
from ..steps.step_context import NULL_RESULT, current_step, step_key
from .child_waits import find_child_run, read_end

if TYPE_CHECKING:
    from ..starter import SagaStarter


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
        run, done = await engine.child_waits.wait(child, parent.update_idle, local)
        if done.state is not SagaState.COMPLETED:
            self._handle_class(self._runtime, self._saga, child, child, run)._return_or_raise(done)
        return StepResult(self._get_result(child, done))

    async def _is_unstarted(self, link: ChildLinked) -> bool:
        """Return whether a linked child has yet to start; raise `ConfigurationError` if unknown."""
        engine = self._runtime.engine()
        if await find_child_run(engine.journal, link.saga) is not None:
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
        _, done = await read_end(self._runtime.engine().journal, child)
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
            error = ConfigurationError(
                f"{self._saga.display_name} has no compensation, but {effect}. Deploy a function "
                f"with @{self._saga.function.__name__}.compensation, which may be empty, and "
                "resume this saga"
            )
            step.park(error)
            raise error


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
