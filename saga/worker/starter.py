"""Start sagas: in this process, through the queue, or with the commit of a transaction."""

from __future__ import annotations

from collections.abc import Coroutine, Mapping
from datetime import datetime, timedelta
from typing import Any

from msgspec.structs import replace

from syncpoint.coordinator import tracing
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.log.retention import SAGA_SETTINGS
from syncpoint.coordinator.model import Outcome, RunId, SagaStart
from syncpoint.coordinator.transaction.context import (
    active_transaction,
    ensure_no_running_loop,
    ensure_no_snapshot,
    note_write,
)
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ..core.model import REMOTE_ID_SEPARATOR, ChildLinked, ChildStart, OperationKind, ParentLink
from ..core.service import ServiceIdentity
from ..definition.remote import RemoteDefinition
from ..definition.saga import CallKey, SagaDefinition
from ..django_connections import ensure_outside_atomic
from ..handles import Handle
from ..journal import codec, envelopes, starts
from ..journal.retention import read_start_record
from ..journal.store import find_run
from ..replay.context_variables import as_optional
from ..serialization.values import InputArguments
from .child_sagas.children import choose_remote_id
from .driver import SagaDriver
from .extension import list_runtimes
from .handle import RemoteHandle, RunHandle
from .outbox_calls import OutboxCalls
from .runtime import SagaRuntime
from .steps import step_context
from .steps.step_context import StepContext, current_step


class SagaStarter:
    """Writes the start records of one service's sagas, and returns their handles."""

    def __init__(self, runtime: SagaRuntime) -> None:
        self.runtime = runtime
        self._coordinator = runtime.coordinator
        self._registry = runtime.registry
        self._services = runtime.registry.services
        self.outbox = OutboxCalls(runtime, self.wait)

    async def start(
        self,
        saga: SagaDefinition,
        saga_id: str | None,
        arguments: bytes,
        digest: str,
        *,
        detached: bool = False,
        at: datetime | timedelta | None = None,
        ahead: timedelta | None = None,
        key: CallKey | None = None,
    ) -> Handle[Any]:
        """Start a saga, or find the existing one with this id. Called by saga functions' wrappers.

        Args:
            saga: The saga function.
            saga_id: The saga's id, or None to generate one.
            arguments: The encoded arguments.
            digest: The digest of the arguments.
            detached: If called in a step, start a child that its parent never cancels or waits for.
            at: Enqueue the saga for this time, instead of running it here.
            ahead: The head start. Default: that of the saga whose step starts this one.
            key: The idempotency key of a remote call, if it declares one.

        Returns:
            The saga's handle.

        Raises:
            TransactionError: A saga with this id has different arguments or belongs to another
                service.
            LogUnavailable: The saga may have started. Start it again with the same id.
        """
        await ensure_outside_atomic(f"saga {saga.name}")
        at_ms = starts.to_start_ms(at, self.runtime.engine().clock.now_ms())
        body = self._build_record(saga, arguments, digest, ahead)
        if isinstance(saga, RemoteDefinition):
            return await self._start_remote(saga, saga_id, body, at_ms, key, detached=detached)
        enqueued = (
            codec.Enqueued(at_ms) if at is not None or not self._registry.runs_sagas else None
        )
        body = replace(body, service=self._services.identity_for(saga), enqueued=enqueued)
        return await self._submit(saga.name, saga, saga_id, body, detached=detached)

    def start_on_connection(
        self,
        connection: object,
        saga: SagaDefinition,
        saga_id: str | None,
        arguments: bytes,
        digest: str,
        *,
        at: datetime | timedelta | None,
        ahead: timedelta | None,
    ) -> Any:
        """Enqueue a saga in the connection's transaction; see `SagaFunction.using`."""
        caller = self.outbox.adapt_either(connection, saga.name)
        at_ms = starts.to_start_ms(at, self.runtime.clock.now_ms())
        body = self._build_record(saga, arguments, digest, ahead)
        local = saga.substitute if isinstance(saga, RemoteDefinition) else saga
        if local is not None:
            service = self._services.identity_for(local)
            body = replace(body, service=service, enqueued=codec.Enqueued(at_ms))
        elif isinstance(saga, RemoteDefinition):
            body = _export_record(saga, body, at_ms)
        return self.outbox.enqueue(caller, (local or saga).name, saga, saga_id, body)

    def _build_record(
        self, saga: SagaDefinition, arguments: bytes, digest: str, ahead: timedelta | None
    ) -> codec.SagaStartRecord:
        variables = self._registry.context_variables.record(saga.name)
        ahead_ms = _choose_ahead_ms(self._coordinator, ahead)
        return codec.SagaStartRecord(arguments, digest, context=variables, ahead_ms=ahead_ms)

    async def enqueue(
        self,
        name: str,
        arguments: Mapping[str, object] | None,
        *,
        saga_id: str | None,
        service: str | None,
        at: datetime | timedelta | None,
        ahead: timedelta | None,
    ) -> Handle[Any]:
        """Enqueue a saga by name; see `Sagas.enqueue`."""
        await ensure_outside_atomic(f"saga {name}")
        at_ms = starts.to_start_ms(at, self.runtime.engine().clock.now_ms())
        saga, body = self._build_input_record(name, arguments, service, at_ms, ahead)
        return await self._submit(name, saga, saga_id, body)

    def enqueue_on_connection(
        self,
        caller: Any,
        name: str,
        arguments: Mapping[str, object] | None,
        *,
        saga_id: str | None,
        service: str | None,
        at: datetime | timedelta | None,
        ahead: timedelta | None,
    ) -> Any:
        """Enqueue a saga by name, on a result of `OutboxCalls.adapt`."""
        at_ms = starts.to_start_ms(at, self.runtime.clock.now_ms())
        saga, body = self._build_input_record(name, arguments, service, at_ms, ahead)
        if saga is not None:  # so that the caller's transaction fails, instead of the saga
            saga.arguments_codec.encode_input(InputArguments(body.arguments))
        return self.outbox.enqueue(caller, name, saga, saga_id, body)

    def _build_input_record(
        self,
        name: str,
        arguments: Mapping[str, object] | None,
        service: str | None,
        at_ms: int,
        ahead: timedelta | None,
    ) -> tuple[SagaDefinition | None, codec.SagaStartRecord]:
        """Return the function of that name, if this process has it, and the start record."""
        is_own = service is None or self._services.has_name(service)
        service = self._services.name if service is None else service
        ahead_ms = _choose_ahead_ms(self._coordinator, ahead)
        body = starts.build_input_record(name, arguments, service, at_ms, ahead_ms)
        saga = self._registry.find_saga(name) if is_own else None
        variables = self._registry.context_variables.record(name)
        if saga is None and not (is_own and service):
            variables = as_optional(variables)
        return saga, replace(body, context=variables)

    async def _start_remote(
        self,
        remote: RemoteDefinition,
        saga_id: str | None,
        body: codec.SagaStartRecord,
        at_ms: int,
        key: CallKey | None,
        *,
        detached: bool,
    ) -> Handle[Any]:
        """Enqueue another service's saga, or start the substitute that a test has given it."""
        step = current_step()
        key_digest = ""
        if saga_id is None and step is not None and active_transaction() is None:
            saga_id = await self._choose_remote_id(step, remote, body.digest, key)
            key_digest = key.digest if key else ""
        if (saga := remote.substitute) is not None:
            enqueued = codec.Enqueued(at_ms) if at_ms else None
            body = replace(body, service=self._services.identity_for(saga), enqueued=enqueued)
        else:
            body = _export_record(remote, body, at_ms)
        name = (saga or remote).name
        handle = await self._submit(
            name, saga, saga_id, body, detached=detached, remote=remote, key=key_digest
        )
        # A client does not poll the queue.
        if saga is not None and at_ms and not self._registry.runs_sagas:
            engine = self.runtime.engine()
            engine.clock.call_at(at_ms, lambda: engine.drive_when_started(handle.id))
        return handle

    async def _choose_remote_id(
        self, step: StepContext, remote: RemoteDefinition, digest: str, key: CallKey | None
    ) -> str:
        """Return the id under which every attempt of the step finds this call's saga."""
        journal = self.runtime.engine().journal
        base = f"{step.key(step.operation)}{REMOTE_ID_SEPARATOR}{remote.full_name}:"
        used = step.remote_calls.setdefault(remote.full_name, set())
        driver = _find_driver(self._coordinator, step.run)
        history = None if driver is None else driver.children.get_remote_calls(remote, base)
        if key is not None and history is not None:
            prefix = await history.choose_prefix(key, digest, used)
        else:
            number = step.number_child(f"{remote.full_name}:{digest}")
            prefix = f"{base}{digest}:{number}"
            if history is not None:
                history.note_if_repeated(prefix, used)
        saga_id = await choose_remote_id(journal, remote, prefix)
        if history is None:
            return saga_id
        try:
            if key is None:
                await history.add_call_without_key(saga_id, used, step.timeout.seconds)
            else:
                await history.add_call_with_key(key, saga_id)
        except ConfigurationError as error:
            step.park(error)
            raise
        return saga_id

    async def _submit(
        self,
        name: str,
        saga: SagaDefinition | None,
        saga_id: str | None,
        body: codec.SagaStartRecord,
        *,
        detached: bool = False,
        remote: RemoteDefinition | None = None,
        key: str = "",
    ) -> Handle[Any]:
        ensure_no_snapshot(f"saga {name} was started")
        note_write()
        transaction = active_transaction()
        if saga_id is None and transaction is None:
            step_context.reject_unnamed_saga_in_step(name)
        engine = self.runtime.engine()
        service = body.service.name if body.service else ""
        if transaction is None and body.enqueued is None:
            engine.transactions.cluster.drain_state.ensure_not_drained(f"saga {name}")
        requested_id = None if saga_id is None else starts.validate_saga_id(saga_id)
        key_base = _derive_key_base(self._coordinator, name, service, requested_id, body.digest)
        # A parent that waits for another service is unloaded, and its trace must outlast that.
        trace = tracing.get_saga_headers(name) if self._registry.has_remote_sagas else {}
        # Ids are scoped by service. The plain id is tried first, because other processes of the
        # service may have no name yet.
        for candidate in (requested_id, f"{requested_id}@{service}"):
            run = engine.clock.dated(RunId(engine.transactions.ids.generate()))
            await engine.transactions.retention.record(*SAGA_SETTINGS)
            # The link comes first, so that no child can exist that its parent's journal omits.
            parent = await link_to_parent(
                self._coordinator, candidate or run, run, name, detached=detached, key=key
            )
            linked = replace(body, parent=parent, key_base=key_base, trace=trace)
            start = starts.build_start(name, candidate, run, linked)
            if transaction is not None:
                existing = None if candidate is None else await find_run(engine.journal, start.saga)
                recorded = existing.start if existing else self._begin_on_commit(transaction, start)
            elif saga is not None and body.enqueued is None:
                recorded = await engine.begin(saga, start, linked)
            else:
                recorded = await engine.enqueue(start)
            if recorded.run == run:
                break
            if saga is None:
                foreign = starts.explain_other_service(recorded, service)
            else:
                foreign = self._services.explain_foreign(read_start_record(recorded).service, saga)
            if not (foreign and service and candidate == requested_id):
                if foreign or not key:
                    starts.check_same_saga(recorded, start, foreign)
                break
        if remote is not None:
            return RemoteHandle(
                self.runtime, remote, requested_id, start.saga, recorded.run, transaction
            )
        return RunHandle(self.runtime, saga, requested_id, start.saga, recorded.run, transaction)

    def _begin_on_commit(self, transaction: RunningTransaction, start: SagaStart) -> SagaStart:
        """Attach the start to a transaction: the saga starts if and only if that commits."""
        if not transaction.belongs_to(self._coordinator._require_engine()):
            raise ConfigurationError(
                "a saga was started inside a transaction of another coordinator, which could not "
                "begin it with its commit: start it outside"
            )
        loop = transaction.loop

        def begin(outcome: Outcome) -> None:
            engine = self.runtime.current_engine
            if outcome is not Outcome.COMMITTED or engine is None:
                return
            if start.due_ms:
                loop.call_soon_threadsafe(engine.queue.on_committed, start)
            else:
                loop.call_soon_threadsafe(engine.drive_when_started, start.saga)

        transaction.after_end(begin)
        payloads = self._coordinator._payloads
        if start.saga not in transaction.contents.sagas:
            transaction.savepoints.note_work("the start of a saga")
        encoded = transaction.contents.start_saga(envelopes.encode_start(payloads, start))
        transaction.contents.name_in_starts(envelopes.name_commit)
        return envelopes.decode_start(payloads, encoded)

    def wait[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the coordinator's event loop, and return its result.

        Raises:
            ConfigurationError: The calling thread has a running event loop.
        """
        try:
            ensure_no_running_loop("a synchronous saga function")
        except ConfigurationError:
            coroutine.close()
            raise
        return self._coordinator.blocking.run(coroutine)


async def link_to_parent(
    coordinator: Coordinator,
    saga_id: str,
    run: RunId,
    function: str,
    *,
    detached: bool,
    key: str = "",
) -> ParentLink | None:
    """Record a saga as a child of the running step, before the saga starts.

    The link is written to the parent's journal first, so any process that takes over the parent
    knows the child. If the parent is undone between the link and the start, the child is recorded
    as `COMPENSATED` and does not run.

    Returns:
        The parent to name in the child's start record, or None if the saga is not a child.

    Raises:
        TransactionError: The step is being undone, or this process no longer runs its saga.
        LogUnavailable: The link may or may not be recorded. The child must not start.
    """
    step = current_step()
    if step is None or step.coordinator is not coordinator:
        return None
    # Nothing undoes a compensation, so nothing cancels the sagas that it starts.
    detached = detached or step.operation is OperationKind.COMPENSATION
    link = ChildLinked(step.step, saga_id, run, function, _get_start_mode(step), detached, key)
    driver = _find_driver(coordinator, step.run)
    if driver is not None and await driver.children.link(link):
        return ParentLink(driver.children.parent.saga, step.run, step.step, detached)
    # A background task can inherit the context of a step and outlive the whole saga.
    if step.has_returned and (driver is None or driver.is_stopped):
        return None
    if key:  # without the link, the next attempt would not find the saga
        raise TransactionError(
            f"remote saga {function} was not called: {step.name} is being undone, or this process "
            "no longer runs its saga"
        )
    if detached:
        return None
    raise TransactionError(
        f"child saga {saga_id} was not started: {step.name} is being undone, or this process no "
        f"longer runs its saga. Use {function}.detached() for a saga that must start regardless"
    )


def _export_record(
    remote: RemoteDefinition, body: codec.SagaStartRecord, at_ms: int
) -> codec.SagaStartRecord:
    """Convert a start record to the input of another service."""
    return replace(
        body,
        arguments=remote.export_arguments(body.arguments),
        service=ServiceIdentity(remote.service),
        context=as_optional(body.context),
        enqueued=codec.Enqueued(at_ms, is_input=True),
        optional_arguments=remote.optional_parameters,
    )


def _choose_ahead_ms(coordinator: Coordinator, ahead: timedelta | None) -> int:
    """Return the head start of a new saga: the given one, or else its parent's."""
    if ahead is not None:
        return starts.to_ahead_ms(ahead)
    step = current_step()
    driver = None if step is None else _find_driver(coordinator, step.run)
    return 0 if driver is None else driver.ahead_ms


def _derive_key_base(
    coordinator: Coordinator, function: str, service: str, saga_id: str | None, digest: str
) -> str:
    """Return the `key_base` of a new saga. It is empty unless a step would start the saga again."""
    step = current_step()
    driver = None if step is None else _find_driver(coordinator, step.run)
    if step is None or driver is None:
        return ""
    if saga_id is not None:
        return driver.keys.derive_child_base(step, service, function, saga_id)
    if _get_start_mode(step) is not ChildStart.WITH_STEP:
        return ""  # each attempt of the step can start another saga
    number = step.number_child(f"{function}:{digest}")
    return driver.keys.derive_child_base(step, service, function, digest, str(number))


def _get_start_mode(step: StepContext) -> ChildStart:
    transaction = active_transaction()
    if transaction is None:
        return ChildStart.DIRECT
    is_own = transaction is step.timeout.transaction
    return ChildStart.WITH_STEP if is_own else ChildStart.WITH_TRANSACTION


def _find_driver(coordinator: Coordinator, run: RunId) -> SagaDriver | None:
    """Search every `Sagas` of the coordinator, since parent and child may belong to two."""
    for runtime in list_runtimes(coordinator):
        engine = runtime.current_engine
        if engine is not None and run in engine.drivers:
            return engine.drivers[run]
    return None
