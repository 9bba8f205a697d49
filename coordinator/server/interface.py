"""Starlette routes for the HTTP API and the dashboard, built from the endpoint table."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, TypeVar
from urllib.parse import quote

import msgspec
from starlette.requests import Request
from starlette.responses import FileResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import BaseRoute

from syncpoint.coordinator.errors import TransactionError, one_line
from syncpoint.coordinator.server.access.forgery import form_of
from syncpoint.coordinator.server.access.pages import root_of
from syncpoint.coordinator.server.access.routes import principal_of, route
from syncpoint.coordinator.server.answers import Bulk, Done
from syncpoint.coordinator.server.bodies import read_json
from syncpoint.coordinator.server.desk import ACTS, READS, Act, Desk, Read
from syncpoint.coordinator.server.many import One, do_to_all, version_of
from syncpoint.coordinator.server.openapi import document
from syncpoint.coordinator.server.pages import STATIC, Pages
from syncpoint.coordinator.server.principal import Principal, Role
from syncpoint.coordinator.server.problems import Problem
from syncpoint.coordinator.server.redacting import redacted
from syncpoint.coordinator.texts import escaped

T = TypeVar("T")
API = "/api/v1"
PULSE_SECONDS = 15.0
"""Interval between keep-alive comments on an idle event stream."""


def interface_routes(context: Desk) -> list[BaseRoute]:
    """Return the routes for the API, its OpenAPI document, the event stream and the dashboard."""
    dashboard = Pages(context)
    query_routes = [
        route(f"{API}{endpoint.path}", _answer(context, endpoint), role=endpoint.role)
        for endpoint in READS
    ]
    action_routes = [
        route(f"{API}{endpoint.path}", _do(context, endpoint), role=endpoint.role, methods=["POST"])
        for endpoint in ACTS
    ]
    page_routes = [
        route(_page_of(endpoint), _show(context, dashboard, endpoint), role=endpoint.role)
        for endpoint in READS
    ]
    form_routes = [
        route(
            endpoint.path,
            _submit(context, dashboard, endpoint),
            role=endpoint.role,
            methods=["POST"],
        )
        for endpoint in ACTS
    ]
    return [
        route(f"{API}/openapi.json", _describe, role=Role.READER),
        route(f"{API}/events", _stream(context), role=Role.READER),
        route("/events", _stream(context), role=Role.READER),  # the API path ignores cookies
        *action_routes,
        *query_routes,
        route("/find", _find, role=Role.READER),
        route("/favicon.ico", _icon, role=None),
        dashboard.files(),
        *form_routes,
        *page_routes,
    ]


def _page_of(query_endpoint: Read) -> str:
    return "/" if query_endpoint.name == "overview" else query_endpoint.path


def _asked(raw: object, kind: type[Any]) -> Any:
    """Convert raw input to a request struct; raise a `Problem` that names the invalid field."""
    try:
        return msgspec.convert(raw, kind, strict=False)
    except msgspec.ValidationError as error:
        raise Problem(400, one_line(error), "see /api/v1/openapi.json") from error


def _query(request: Request) -> dict[str, str]:
    """Return the query parameters, omitting empty ones."""
    return {name: value for name, value in request.query_params.items() if value != ""}


def _target(request: Request) -> str:
    return str(request.path_params.get("target", ""))


def _json(value: object) -> Response:
    text = escaped(msgspec.json.encode(value).decode())  # the output may be printed on a terminal
    return Response(text, media_type="application/json")


async def _answered(context: Desk, awaitable: Awaitable[T]) -> T:
    """Await a handler, mapping an unavailable coordinator, log or participant to HTTP 503."""
    try:
        return await awaitable
    except TransactionError as error:
        reason = context.health.obstacle or one_line(error)
        raise Problem(503, reason, "try again once that is fixed") from error


async def _find_out(context: Desk, query_endpoint: Read, request: Request) -> tuple[object, object]:
    """Run a query and return its result, redacted for the caller's role, and its parameters."""
    params = _asked(_query(request), query_endpoint.asks)
    await context.watcher.watch()
    result = await _answered(context, query_endpoint.read(context, _target(request), params))
    return result if principal_of(request).may(Role.OPERATOR) else redacted(result), params


def _answer(context: Desk, query_endpoint: Read) -> Callable[[Request], Any]:
    async def endpoint(request: Request) -> Response:
        return _json((await _find_out(context, query_endpoint, request))[0])

    return endpoint


def _show(context: Desk, dashboard: Pages, query_endpoint: Read) -> Callable[[Request], Any]:
    async def endpoint(request: Request) -> Response:
        result, params = await _find_out(context, query_endpoint, request)
        return dashboard.show(request, query_endpoint.name, result, params)

    return endpoint


async def _perform(context: Desk, action: Act, request: Request, params: Any) -> Any:
    """Audit an action and then run it. Dry runs change nothing and are not audited."""
    principal, target = principal_of(request), _target(request)
    await context.watcher.watch()
    if action.answers is Bulk:
        items = await _answered(context, action.act(context, target, params, principal.name))
        return await _perform_on_all(context, action, principal, params, items)
    if params.dry_run:
        return await _answered(context, action.act(context, target, params, principal.name))
    audit_subject = " ".join(filter(None, (target, params.about)))
    async with context.audit.action(
        principal, action.name, audit_subject, params.reason
    ) as outcome:
        try:
            done: Done = await _answered(
                context, action.act(context, target, params, principal.name)
            )
        except Problem as problem:
            outcome.text = f"refused: {problem.detail}"
            raise
        outcome.text = done.told
        return done


async def _perform_on_all(
    context: Desk, action: Act, principal: Principal, params: Any, items: Sequence[One]
) -> Bulk:
    """Like `_run_action`, but for a bulk action; the audit entry lists every target."""
    version = version_of(items, version=params.version, dry_run=params.dry_run)
    if params.dry_run:
        return (await _answered(context, do_to_all(items, version=version, dry_run=True)))[0]
    targets = [item.target for item in items]
    audit_subject = principal, action.name, params.about, params.reason, targets
    async with context.audit.action(*audit_subject) as outcome:
        pending = do_to_all(items, version=version, dry_run=False)
        done, outcome.targets = await _answered(context, pending)
        outcome.text = done.told
        return done


def _do(context: Desk, action: Act) -> Callable[[Request], Any]:
    async def endpoint(request: Request) -> Response:
        params = _asked(read_json(await request.body()), action.asks)
        return _json(await _perform(context, action, request, params))

    return endpoint


def _submit(context: Desk, dashboard: Pages, action: Act) -> Callable[[Request], Any]:
    """Return a form handler: the first submission previews the action, the second runs it."""

    async def endpoint(request: Request) -> Response:
        filled = {name: value for name, value in (await form_of(request)).items() if value != ""}
        form = _query(request) | filled
        form.pop("csrf", None)
        params = _asked({"reason": "", "dry_run": "true", **form}, action.asks)
        done = await _perform(context, action, request, params)
        return dashboard.acted(request, action, done, form)

    return endpoint


async def _describe(request: Request) -> Response:
    servers = {"servers": [{"url": root}]} if (root := root_of(request)) else {}
    return _json({**document(API), **servers})


async def _icon(request: Request) -> Response:
    """Serve the icon at the path that browsers try when a page does not link one."""
    return FileResponse(STATIC / "icon.svg")


async def _find(request: Request) -> Response:
    """Redirect from the search box to the transaction's page."""
    transaction = request.query_params.get("id", "").strip()
    return RedirectResponse(f"{root_of(request)}/transactions/{quote(transaction, safe='')}", 303)


def _stream(context: Desk) -> Callable[[Request], Any]:
    async def events() -> AsyncIterator[bytes]:
        async for poll in context.watcher.news(PULSE_SECONDS):
            yield b": still here\n\n" if poll is None else poll.event

    async def endpoint(request: Request) -> Response:
        # Stop nginx from buffering events.
        headers = {"X-Accel-Buffering": "no"}
        return StreamingResponse(events(), media_type="text/event-stream", headers=headers)

    return endpoint
