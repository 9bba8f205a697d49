"""The dashboard's routes: a page for each query endpoint, and a form handler for each action."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any
from urllib.parse import quote, urlencode

from starlette.requests import Request
from starlette.responses import FileResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import BaseRoute

from ...admin.bulk import ProgressCallback
from ...admin.find import SearchResult
from ..access.authorization import route
from ..access.csrf import read_form
from ..access.paths import get_raw_path, get_root_path, safe_local_path
from ..access.tokens import Role
from ..api.dispatch import (
    UNBUFFERED,
    check_filters,
    event_stream_handler,
    get_query_params,
    parse_request,
    run_action,
    run_query,
)
from ..api.endpoints import (
    ACTION_ENDPOINTS,
    QUERY_ENDPOINTS,
    ActionEndpoint,
    APIContext,
    QueryEndpoint,
)
from ..errors import HTTPProblem
from .renderer import BACK, CONTENT_DELIMITER, STATIC_DIR, Dashboard
from .submissions import CONFIRMATION_FIELD, Submissions

PROGRESS_SECONDS = 0.5
"""Interval between progress reports to a browser. A faster action shows none."""
SELECTED = "run."
"""The prefix of the form fields that select sagas. Alone, it marks even an empty selection."""


def build_dashboard_routes(context: APIContext) -> list[BaseRoute]:
    """Return the routes for the dashboard's pages, forms, event stream and static files."""
    dashboard = Dashboard(context)
    submissions = Submissions()
    page_routes = [
        route(_page_path(endpoint), _page_handler(context, dashboard, endpoint), role=endpoint.role)
        for endpoint in QUERY_ENDPOINTS
    ]
    form_routes = [
        route(
            endpoint.path,
            _form_handler(context, dashboard, submissions, endpoint),
            role=endpoint.role,
            methods=["POST"],
        )
        for endpoint in ACTION_ENDPOINTS
    ]
    return [
        # The API's event stream ignores cookies, so browsers need their own.
        route("/events", event_stream_handler(context), role=Role.READER),
        route("/find", _redirect_to_transaction, role=Role.READER),
        route("/favicon.ico", _serve_icon, role=None),
        dashboard.static_route(),
        *form_routes,
        *page_routes,
    ]


def _page_path(query_endpoint: QueryEndpoint) -> str:
    return "/" if query_endpoint.name == "overview" else query_endpoint.path


def _page_handler(
    context: APIContext, dashboard: Dashboard, query_endpoint: QueryEndpoint
) -> Callable[[Request], Any]:
    async def endpoint(request: Request) -> Response:
        if BACK in request.query_params:
            return await _lead_back(context, query_endpoint, request)
        defaults = query_endpoint.page_defaults
        try:
            result, params = await run_query(context, query_endpoint, request, **defaults)
        except HTTPProblem as problem:
            if problem.status != 503:
                raise
            return dashboard.render_unavailable(request, query_endpoint.summary, problem)
        if isinstance(result, SearchResult) and result.only_page:
            return RedirectResponse(f"{get_root_path(request)}{result.only_page}", 303)
        return dashboard.render_query(request, query_endpoint.name, result, params)

    return endpoint


async def _lead_back(
    context: APIContext, query_endpoint: QueryEndpoint, request: Request
) -> Response:
    """Redirect to the page from which an action began, or to its list if the target is gone."""
    query = urlencode([pair for pair in request.query_params.multi_items() if pair[0] != BACK])
    page = get_raw_path(request) + (f"?{query}" if query else "")
    plain = Request({**request.scope, "query_string": query.encode()})
    try:
        await run_query(context, query_endpoint, plain, **query_endpoint.page_defaults)
    except HTTPProblem as problem:
        if problem.status == 404:
            page = f"/{query_endpoint.path.split('/')[1]}"
    return RedirectResponse(f"{get_root_path(request)}{safe_local_path(page)}", 303)


def _form_handler(
    context: APIContext, dashboard: Dashboard, submissions: Submissions, action: ActionEndpoint
) -> Callable[[Request], Any]:
    """Return a form handler: the first submission previews the action, the second runs it.

    A long bulk action sends its page in parts, which show progress without scripts.
    """

    async def run(request: Request, form: dict[str, str], progress: ProgressCallback) -> Any:
        defaults = {"reason": "", "dry_run": "true"}
        values: dict[str, object] = {x: form[x] for x in form if not x.startswith(SELECTED)}
        if SELECTED in form:
            runs = (name.removeprefix(SELECTED) for name in form if name.startswith(SELECTED))
            values["runs"] = list(filter(None, runs))
        params = parse_request(defaults | values, action.request_type)
        return await run_action(context, action, request, params, progress)

    def respond(request: Request, done: Any, fields: dict[str, str]) -> Response:
        if isinstance(done, HTTPProblem):
            return dashboard.render_rejection(request, action, done, fields)
        if action.path == "/consumers/retry" and not (done.dry_run or done.left or done.skipped):
            # The retry has only been requested, and that page shows its outcome.
            return RedirectResponse(f"{get_root_path(request)}{done.page}", 303)
        return dashboard.render_action(request, action, done, fields)

    async def endpoint(request: Request) -> Response:
        typed = await read_form(request)
        check_filters(action, {**request.query_params, **typed})
        form = get_query_params(request) | {
            name: text for name, text in typed.items() if text != ""
        }
        form.pop("csrf", None)
        form.pop(CONFIRMATION_FIELD, None)
        fields = {"result_json": "", **form} if "result_json" in typed else form
        submission = submissions.submit(request, typed, partial(run, request, form))
        task = submission.task

        async def is_running() -> bool:
            return bool((await asyncio.wait([task], timeout=PROGRESS_SECONDS))[1])

        async def stream() -> AsyncIterator[bytes]:
            yield dashboard.render_opening(request, action)
            while not task.done():
                yield dashboard.render_progress(**submission.progress)
                await is_running()
            page = respond(request, task.result(), fields)
            yield bytes(page.body).partition(CONTENT_DELIMITER)[2]

        while await is_running():
            if submission.progress:
                return StreamingResponse(stream(), media_type="text/html", headers=UNBUFFERED)
        return respond(request, task.result(), fields)

    return endpoint


async def _serve_icon(request: Request) -> Response:
    """Serve the icon at the path that browsers try when a page does not link one."""
    return FileResponse(STATIC_DIR / "icon.svg")


async def _redirect_to_transaction(request: Request) -> Response:
    """Redirect `/find?id=ID` to the transaction's page."""
    transaction = request.query_params.get("id", "").strip()
    return RedirectResponse(
        f"{get_root_path(request)}/transactions/{quote(transaction, safe='')}", 303
    )
