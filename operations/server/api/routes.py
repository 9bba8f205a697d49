"""The JSON routes of the HTTP API, built from the endpoint table.

Request bodies are parsed strictly: input on which JSON parsers disagree is rejected.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from math import isfinite
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute

from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.sanitize import escape_json

from ..access.authorization import route
from ..access.paths import get_root_path
from ..access.tokens import Role
from ..errors import HTTPProblem
from .dispatch import (
    check_filters,
    drop_null_filters,
    event_stream_handler,
    parse_request,
    run_action,
    run_query,
)
from .endpoints import ACTION_ENDPOINTS, QUERY_ENDPOINTS, ActionEndpoint, APIContext, QueryEndpoint
from .openapi import FAILED_SOURCES, build_openapi_document

API_PREFIX = "/api/v1"


def build_api_routes(context: APIContext) -> list[BaseRoute]:
    """Return the routes for the API, its OpenAPI document and its event stream."""
    query_routes = [
        route(
            f"{API_PREFIX}{endpoint.path}",
            _json_query_handler(context, endpoint),
            role=endpoint.role,
        )
        for endpoint in QUERY_ENDPOINTS
    ]
    action_routes = [
        route(
            f"{API_PREFIX}{endpoint.path}",
            _json_action_handler(context, endpoint),
            role=endpoint.role,
            methods=["POST"],
        )
        for endpoint in ACTION_ENDPOINTS
    ]
    return [
        route(f"{API_PREFIX}/openapi.json", _serve_openapi, role=Role.READER),
        route(f"{API_PREFIX}/events", event_stream_handler(context), role=Role.READER),
        *action_routes,
        *query_routes,
    ]


def _json_response(value: object) -> Response:
    # Escaped, because the output may be printed on a terminal.
    text = escape_json(msgspec.json.encode(value).decode())
    return Response(text, media_type="application/json")


def _json_query_handler(
    context: APIContext, query_endpoint: QueryEndpoint
) -> Callable[[Request], Any]:
    async def endpoint(request: Request) -> Response:
        def report_failed() -> dict[str, object]:
            failed = [source for source in context.list_sources() if source.problem]
            return {FAILED_SOURCES: failed} if failed else {}

        try:
            result, _ = await run_query(context, query_endpoint, request)
        except HTTPProblem as problem:
            problem.extensions |= report_failed()
            raise
        failed = report_failed()
        return _json_response(msgspec.to_builtins(result) | failed if failed else result)

    return endpoint


def _json_action_handler(context: APIContext, action: ActionEndpoint) -> Callable[[Request], Any]:
    async def endpoint(request: Request) -> Response:
        body = parse_json_body(await request.body())
        check_filters(action, body)
        params = parse_request(drop_null_filters(action, body), action.request_type)
        return _json_response(await run_action(context, action, request, params))

    return endpoint


async def _serve_openapi(request: Request) -> Response:
    servers = {"servers": [{"url": root}]} if (root := get_root_path(request)) else {}
    return _json_response({**build_openapi_document(API_PREFIX), **servers})


def parse_json_body(body: bytes) -> object:
    """Parse a request body; an empty body yields an empty object.

    Raises:
        HTTPProblem: The body is invalid JSON or has duplicate keys, which parsers resolve
            differently.
    """
    try:
        text = body.decode("utf-8-sig")  # some editors write a byte order mark
        parsed: object = json.loads(text.strip() or "{}", **_HOOKS)
        json.dumps(parsed, ensure_ascii=False).encode()  # fails on lone surrogates
    except UnicodeError as error:
        raise _invalid_json("it is not UTF-8") from error
    except RecursionError as error:
        raise _invalid_json("it is nested too deeply") from error
    except ValueError as error:
        raise _invalid_json(one_line(error)) from error
    return parsed


def _parse_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    parsed: dict[str, Any] = {}
    for name, value in pairs:
        if name in parsed:
            raise ValueError(f"duplicate key {name[:100]!r}")
        parsed[name] = value
    return parsed


def _parse_float(text: str) -> float:
    parsed = float(text)
    if not isfinite(parsed):  # such as 1e999 and NaN
        raise ValueError(f"{text[:20]} is not a finite number")
    return parsed


def _parse_int(text: str) -> int:
    _parse_float(text)
    return int(text)


_HOOKS: dict[str, Any] = {
    "object_pairs_hook": _parse_object,
    "parse_int": _parse_int,
    "parse_float": _parse_float,
    "parse_constant": _parse_float,
}


def _invalid_json(reason: str) -> HTTPProblem:
    return HTTPProblem(400, f"the body is not valid JSON: {reason}", "send an object")
