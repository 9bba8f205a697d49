"""Run an endpoint for a request of the API or the dashboard.

Both use these functions, so that they validate, redact and audit in the same way.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line
from syncpoint.coordinator.runtime.commands import complete_commands
from syncpoint.coordinator.runtime.retry_after import build_retry_headers

from ...admin.bulk import (
    BulkAction,
    BulkResult,
    ProgressCallback,
    parse_version,
    reject_blank_filters,
)
from ..access.authorization import require_principal
from ..access.tokens import Principal, Role
from ..errors import HTTPProblem
from ..monitor.sources import SourceKind, find_cause, wait_unless_failed
from .endpoints import ActionEndpoint, APIContext, QueryEndpoint
from .schemas import ActionResult, redact
from .starts import StartSagaRequest
from .transactions import validate_reason

KEEPALIVE_SECONDS = 15.0
"""Interval between keep-alive comments on an idle event stream."""

UNBUFFERED = {"X-Accel-Buffering": "no"}  # for nginx


async def run_query(
    context: APIContext, query_endpoint: QueryEndpoint, request: Request, **defaults: str
) -> tuple[object, object]:
    """Run a query and return its result, redacted for the caller's role, and its parameters."""
    params = parse_request(defaults | get_query_params(request), query_endpoint.request_type)
    await context.poller.ensure_fresh()
    is_operator = require_principal(request).may(Role.OPERATOR)
    handler = query_endpoint.handler
    if not is_operator and query_endpoint.reader_handler:
        handler = query_endpoint.reader_handler
    pending = _await_or_503(context, handler(context, _target(request), params))
    result = await _await_unless_failed(context, pending, query_endpoint.waits_for)
    if not is_operator:
        result = redact(result)
    return result, params


async def run_action(
    context: APIContext,
    action: ActionEndpoint,
    request: Request,
    params: Any,
    progress: ProgressCallback = lambda *_: None,
) -> Any:
    """Audit an action and then run it. Dry runs change nothing and are not audited."""
    principal = require_principal(request)
    target = _target(request)
    await context.poller.ensure_fresh()

    async def act() -> Any:
        if isinstance(params, StartSagaRequest):
            with _as_problem(403):
                principal.check_may_start(params.function)
        return await _await_or_503(context, action.handler(context, target, params, principal.name))

    if action.response_type is BulkResult:
        pending = _run_bulk_action(context, action, principal, params, progress)
        return await _await_or_503(context, pending)
    if params.dry_run:
        return await act()
    audit_subject = " ".join(filter(None, (target, params.about)))
    async with context.audit.action(
        principal, action.name, audit_subject, params.reason
    ) as outcome:
        try:
            done: ActionResult = await act()
        except HTTPProblem as problem:
            outcome.text = f"refused: {problem.detail}"
            raise
        outcome.text = done.audit_text
        outcome.targets = done.audit_targets
        return done


async def _run_bulk_action(
    context: APIContext,
    action: ActionEndpoint,
    principal: Principal,
    params: Any,
    progress: ProgressCallback,
) -> BulkResult:
    """Like `run_action`, but for a bulk action; the audit entry lists every target."""
    # The dashboard asks for the reason only on the preview of a group.
    reason = validate_reason(params.reason or ("preview" if params.dry_run else ""))
    scope = f"{action.name} {params.about}"
    params = msgspec.structs.replace(params, reason=reason)
    previewed = None if params.dry_run else parse_version(params.version, scope)
    if previewed is None and not params.dry_run:
        detail = "the version is not from a dry run of this action with this filter"
        raise HTTPProblem(409, detail, "repeat the dry run, and send its version")
    bulk = BulkAction(scope, progress)
    ids = None if previewed is None else list(previewed)
    with _as_problem(409):
        await bulk.collect(action.handler(context, ids, params, principal.name))
    if params.dry_run:
        return await bulk.run()
    names = [target.name for target in bulk.targets]
    async with context.audit.action(principal, action.name, params.about, reason, names) as outcome:
        outcome.targets = bulk.affected
        done = await bulk.run(previewed)
        context.poller.wake()
        outcome.text = done.audit_text
        return done


def event_stream_handler(context: APIContext) -> Callable[[Request], Any]:
    """Return a handler that sends each change of the cluster as a server-sent event."""

    async def events() -> AsyncIterator[bytes]:
        async for poll in context.poller.subscribe(KEEPALIVE_SECONDS):
            yield b": still here\n\n" if poll is None else poll.event

    async def endpoint(request: Request) -> Response:
        return StreamingResponse(events(), media_type="text/event-stream", headers=UNBUFFERED)

    return endpoint


def parse_request(raw: object, kind: type[Any]) -> Any:
    """Convert raw input to a request struct; raise a `HTTPProblem` that names the invalid field."""
    try:
        return msgspec.convert(raw, kind, strict=False)
    except msgspec.ValidationError as error:
        raise HTTPProblem(400, one_line(error), "see /api/v1/openapi.json") from error


def check_filters(action: ActionEndpoint, raw: object) -> None:
    """Raise a 400 problem for an empty filter, which looks like an omitted one after parsing.

    Generated clients send null for an unused field, so null is empty only if no filter has a value.
    A confirmation is exempt, because it acts only on the targets of a dry run that was checked.
    """
    if not isinstance(raw, dict) or (raw.get("version") and raw.get("dry_run") is False):
        return
    filters = {name: raw[name] for name in sorted(action.filters) if name in raw}
    if all(value is None for value in filters.values()):
        filters = dict.fromkeys(filters, "")
    with _as_problem(400):
        reject_blank_filters(filters)


def drop_null_filters(action: ActionEndpoint, raw: object) -> object:
    """Return a request's body without the filters that are null."""
    if not isinstance(raw, dict):
        return raw
    unused = {name for name in action.filters if raw.get(name) is None}
    return {name: value for name, value in raw.items() if name not in unused}


def get_query_params(request: Request) -> dict[str, str]:
    """Return the query parameters, omitting empty ones."""
    return {name: value for name, value in request.query_params.items() if value != ""}


def _target(request: Request) -> str:
    return str(request.path_params.get("target", ""))


async def _await_unless_failed[T](
    context: APIContext, awaitable: Awaitable[T], kind: SourceKind | None
) -> T:
    """Await a query, but end it with HTTP 503 if it waits while a source of this kind fails."""
    if kind is None:
        return await awaitable
    task = asyncio.ensure_future(awaitable)
    try:
        if failed := await wait_unless_failed(
            task, lambda: find_cause(context.list_sources(), kind)
        ):
            detail = f"no current data from {failed.name}: {failed.problem}"
            raise HTTPProblem(503, detail, "try again once that is fixed")
        return task.result()
    finally:
        task.cancel()


async def _await_or_503[T](context: APIContext, awaitable: Awaitable[T]) -> T:
    """Await a handler, mapping an unavailable coordinator, log or participant to HTTP 503."""
    try:
        return await awaitable
    except TransactionError as error:
        reason = context.health.unready_reason or one_line(error)
        raise HTTPProblem(
            503,
            complete_commands(reason),
            "try again once that is fixed",
            headers=build_retry_headers(error),
        ) from error


@contextmanager
def _as_problem(status: int) -> Iterator[None]:
    """Turn a `ConfigurationError`, whose message ends with the fix, into an `HTTPProblem`."""
    try:
        yield
    except ConfigurationError as error:
        problem, _, fix = str(error).rpartition(": ")
        raise HTTPProblem(status, problem, fix) from error
