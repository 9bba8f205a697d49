"""OpenTelemetry spans for transactions and sagas, enabled by `install`.

A transaction's span has a child for each branch and one for the decision. A branch's span has a
child for each request (`prepare`, `finish`). A called service's span is linked to the caller's by
the `traceparent` header (W3C Trace Context). Kafka records carry that header to the span of their
consumer. A saga's span has a child for each step. Sagas that call another service, and the sagas
that they call, store the header in their start record. Without `install`, OpenTelemetry is not
imported.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from .errors import ConfigurationError, install_command
from .events import (
    Action,
    AskLastResource,
    ClaimConflict,
    Commit,
    CommitOnePhase,
    CommitWithDecision,
    Decide,
    Decided,
    Enlisted,
    Event,
    Finished,
    NotRecorded,
    Prepare,
    ProposalRejected,
    ResourceDecided,
    Rollback,
    Voted,
)
from .model import BranchId, Phase
from .protocol import TransactionStateMachine
from .runtime.import_hook import get_imported

if TYPE_CHECKING:
    from .engine.driver import TransactionDriver

_api: Any = None
_tracer: Any = None
_NO_SPAN = nullcontext()

_DECISION = BranchId("")


def install(provider: Any = None) -> None:
    """Start creating spans.

    Args:
        provider: The tracer provider. Default: the global one.

    Raises:
        ConfigurationError: OpenTelemetry is not installed.
    """
    global _api, _tracer
    try:
        from opentelemetry import propagate, trace
    except ImportError as error:
        raise ConfigurationError(
            f"spans need OpenTelemetry: {install_command('otel')} ({error})"
        ) from error
    _api = trace, propagate
    _tracer = trace.get_tracer("syncpoint", tracer_provider=provider)


def uninstall() -> None:
    """Stop creating spans."""
    global _tracer
    _tracer = None


def trace_transaction(driver: TransactionDriver, headers: Mapping[str, str] | None = None) -> None:
    """Trace the driver's transaction, as a child of the trace in `headers` if given."""
    if _tracer is not None:
        driver.spans = TransactionSpans(driver.core, _api[1].extract(headers) if headers else None)


def get_trace_id(driver: TransactionDriver) -> str:
    """Return the id of the transaction's trace, or else of the current one, or an empty string."""
    trace = get_imported("opentelemetry.trace")
    if trace is None:
        return ""
    span = trace.get_current_span(None if driver.spans is None else driver.spans.context)
    trace_id = 0 if span is trace.INVALID_SPAN else span.get_span_context().trace_id
    return f"{trace_id:032x}" if trace_id else ""


def end_trace(driver: TransactionDriver) -> None:
    """End the spans of a transaction that this driver stops handling before it has finished."""
    if driver.spans is not None:
        driver.spans.close()


def get_trace_headers(driver: TransactionDriver) -> dict[str, str]:
    """Return the headers that make a called service's spans children of this transaction's."""
    headers: dict[str, str] = {}
    if driver.spans is not None:
        _api[1].inject(headers, context=driver.spans.outgoing_context)
    return headers


def get_current_headers() -> dict[str, str]:
    """Return the headers that continue the caller's own span, outside a global transaction."""
    headers: dict[str, str] = {}
    if _tracer is not None:
        _api[1].inject(headers)
    return headers


def trace_record(group: str, record: Any) -> AbstractContextManager[None]:
    """Return a context manager whose span continues the trace of a consumed Kafka record."""
    return _NO_SPAN if _tracer is None else _process_span(group, record)


def trace_batched_record(
    group: str, record: Any, driver: TransactionDriver
) -> AbstractContextManager[None]:
    """Like `trace_record`, for a record that shares the driver's transaction with others.

    A transaction can belong to only one trace, so the record's span links to it. Records and calls
    that are sent in the block continue the trace of the record.
    """
    spans = driver.spans
    return _NO_SPAN if _tracer is None or spans is None else _batched_span(group, record, spans)


@contextmanager
def _batched_span(group: str, record: Any, spans: TransactionSpans) -> Iterator[None]:
    from opentelemetry import context

    with _process_span(group, record, _api[0].get_current_span(spans.context)):
        spans.outgoing_context = context.get_current()
        try:
            yield
        finally:
            spans.outgoing_context = spans.context


@contextmanager
def _process_span(group: str, record: Any, *linked_spans: Any) -> Iterator[None]:
    """Run the block in a "process" span, as OpenTelemetry's messaging conventions define it."""
    from opentelemetry import context

    trace, propagate = _api
    headers = {key: value.decode(errors="replace") for key, value in record.headers if value}
    parent = propagate.extract(headers, context.get_current())
    related = [trace.get_current_span(parent), trace.get_current_span(), *linked_spans]
    contexts = [span.get_span_context() for span in dict.fromkeys(related)]
    token = context.attach(parent)  # gives the handler the record's baggage too
    try:
        with _tracer.start_as_current_span(
            f"process {record.topic}",
            kind=trace.SpanKind.CONSUMER,
            links=[trace.Link(linked) for linked in contexts if linked.is_valid],
            attributes={
                "messaging.system": "kafka",
                "messaging.operation.name": "process",
                "messaging.operation.type": "process",
                "messaging.consumer.group.name": group,
                "messaging.destination.name": record.topic,
                "messaging.destination.partition.id": str(record.partition),
                "messaging.kafka.offset": record.offset,
            },
            # The messages of exceptions may contain secrets.
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield
            except Exception as error:
                span.set_attribute("error.type", type(error).__qualname__)
                span.set_status(trace.StatusCode.ERROR)
                raise
    finally:
        context.detach(token)


def get_saga_headers(saga: str) -> dict[str, str]:
    """Return the headers with which any process continues the current trace in a new saga."""
    headers: dict[str, str] = {}
    if _tracer is not None:
        from opentelemetry.context import Context

        trace, propagate = _api
        span = trace.get_current_span()
        if not span.get_span_context().is_valid:  # the saga's spans need a common parent
            span = _start_span("start", None, {"saga": saga})
            span.end()
        # An empty context keeps the request's baggage, which is user data, out of the log.
        propagate.inject(headers, context=trace.set_span_in_context(span, Context()))
    return headers


class SagaSpan:
    """The span of a saga in one process. It lasts until `end` and is the parent of step spans."""

    def __init__(
        self, name: str, headers: Mapping[str, str] | None = None, **attributes: str
    ) -> None:
        self._span = None
        if _tracer is not None:
            parent = _api[1].extract(headers) if headers else None
            self._span = _start_span(name, parent, attributes)

    def child(self, name: str, **attributes: str) -> AbstractContextManager[None]:
        """Return a context manager for a child span, which is the current span inside the block."""
        return _NO_SPAN if self._span is None else self._child(name, attributes)

    @contextmanager
    def _child(self, name: str, attributes: dict[str, str]) -> Iterator[None]:
        trace = _api[0]
        span = _start_span(name, trace.set_span_in_context(self._span), attributes)
        # A recorded exception would include the unmasked messages of its causes.
        with trace.use_span(span, end_on_exit=True, record_exception=False):
            yield

    def end(self) -> None:
        if self._span is not None:
            self._span.end()


class TransactionSpans:
    """The spans of one transaction, updated by its driver at each state machine step."""

    def __init__(self, core: TransactionStateMachine, parent: Any) -> None:
        self._core = core
        self._root = _start_span("transaction", parent, {"transaction": core.id})
        self.context = _api[0].set_span_in_context(self._root)
        self.outgoing_context = self.context
        """The trace context for called services and Kafka records."""
        self._branches: dict[BranchId, Any] = {}
        self._requests: dict[BranchId, Any] = {}

    def record_step(self, event: Event, actions: Iterable[Action]) -> None:
        """End the spans that `event` completes, and start spans for the resulting `actions`."""
        match event:
            case Enlisted(branch):
                self._branches[branch.id] = self._start("branch", participant=branch.participant)
            case Voted(branch_id, vote):
                self._end_request(branch_id, vote=vote.kind)
            case Finished(branch_id, ending):
                self._end_request(branch_id, ending=ending.kind)
                self._end(self._branches.pop(branch_id, None))
            case Decided(decision):
                self._end_request(_DECISION, verdict=decision.verdict)
            case ProposalRejected() | ClaimConflict() | NotRecorded():
                self._end_request(_DECISION, verdict="refused")
            case ResourceDecided(verdict):
                for branch_id in list(self._requests):
                    self._end_request(branch_id, verdict=verdict)
        for action in actions:
            match action:
                case Decide() | CommitWithDecision():
                    self._requests[_DECISION] = self._start("decision")
                case Prepare(branch):
                    parent = self._branches.get(branch.id)
                    self._requests[branch.id] = self._start("prepare", parent)
                case (
                    Commit(branch)
                    | Rollback(branch)
                    | CommitOnePhase(branch)
                    | AskLastResource(branch)
                ):
                    parent = self._branches.get(branch.id)
                    self._requests[branch.id] = self._start("finish", parent)
        if self._core.phase in (Phase.ENDED, Phase.UNKNOWN):
            self.close()

    def close(self) -> None:
        """End all open spans."""
        for branch_id in list(self._requests):
            self._end_request(branch_id)
        while self._branches:
            self._end(self._branches.popitem()[1])
        if self._root.is_recording():
            outcome = self._core.outcome
            self._end(self._root, outcome="" if outcome is None else outcome)

    def _start(self, name: str, parent: Any = None, **attributes: str) -> Any:
        context = self.context if parent is None else _api[0].set_span_in_context(parent)
        return _start_span(name, context, attributes)

    def _end_request(self, branch_id: BranchId, **attributes: str) -> None:
        self._end(self._requests.pop(branch_id, None), **attributes)

    def _end(self, span: Any, **attributes: str) -> None:
        if span is not None:
            for key, value in attributes.items():
                span.set_attribute(f"syncpoint.{key}", str(value))
            span.end()


def _start_span(name: str, context: Any, attributes: Mapping[str, str]) -> Any:
    tracer = _tracer or _api[0].get_tracer("syncpoint")  # open traces continue after `uninstall`
    prefixed = {f"syncpoint.{key}": value for key, value in attributes.items()}
    return tracer.start_span(f"syncpoint.{name}", context=context, attributes=prefixed)
