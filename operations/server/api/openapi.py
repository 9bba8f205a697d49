"""The OpenAPI document, generated from the endpoint table and its types."""

from __future__ import annotations

import re
from functools import cache
from typing import Any

import msgspec

from syncpoint.coordinator.version import RELEASE

from ..monitor.poller import ChangeEvent
from ..monitor.sources import Source
from .endpoints import (
    ACTION_ENDPOINTS,
    QUERY_ENDPOINTS,
    ActionEndpoint,
    QueryEndpoint,
)

REF_TEMPLATE = "#/components/schemas/{name}"
FAILED_SOURCES = "failed_sources"
"""The field that any answer to a query has while some source is not current."""


class ProblemDetails(msgspec.Struct, frozen=True):
    """RFC 9457: what went wrong, and in `next_step` what to do about it."""

    type: str
    title: str
    status: int
    detail: str = ""
    next_step: str = ""


@cache
def build_openapi_document(prefix: str) -> dict[str, Any]:
    """Return the OpenAPI document for the API under `prefix`."""
    schemas = _schemas()[1]
    paths: dict[str, dict[str, Any]] = {}
    for query_endpoint in QUERY_ENDPOINTS:
        paths.setdefault(_path(prefix, query_endpoint.path), {})["get"] = _query_operation(
            query_endpoint
        )
    for action in ACTION_ENDPOINTS:
        paths.setdefault(_path(prefix, action.path), {})["post"] = _action_operation(action)
    paths[f"{prefix}/events"] = {"get": _EVENTS}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Syncpoint",
            "version": RELEASE,
            "description": "Transactions, sagas and members, and the actions on them.",
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        "security": [{"token": []}],
    }


def _path(prefix: str, path: str) -> str:
    return prefix + path.replace(":path}", "}")


@cache
def _schemas() -> tuple[dict[type[Any], dict[str, Any]], dict[str, Any]]:
    """Return the reference to each type's schema, and the schemas by name."""
    endpoints: list[QueryEndpoint | ActionEndpoint] = [*QUERY_ENDPOINTS, *ACTION_ENDPOINTS]
    types: list[type[Any]] = [ProblemDetails, ChangeEvent, Source]
    types += [endpoint.response_type for endpoint in endpoints]
    types += [endpoint.request_type for endpoint in endpoints]
    references, schemas = msgspec.json.schema_components(types, ref_template=REF_TEMPLATE)
    failed = {"type": "array", "items": references[types.index(Source)]}
    with_sources: list[type[Any]] = [endpoint.response_type for endpoint in QUERY_ENDPOINTS]
    with_sources.append(ProblemDetails)
    for kind in with_sources:
        schemas[kind.__name__]["properties"][FAILED_SOURCES] = failed
    for action in ACTION_ENDPOINTS:
        for key in action.filters:
            fields = schemas[action.request_type.__name__]["properties"]
            fields[key] = _optional_schema(fields[key])
    return dict(zip(types, references, strict=True)), schemas


def _optional_schema(field: dict[str, Any]) -> dict[str, Any]:
    """Make null the default of a filter. Generated clients send defaults, and "" is rejected."""
    value = {key: each for key, each in _non_null_schema(field).items() if key != "default"}
    return {"anyOf": [value, {"type": "null"}], "default": None}


def _operation(endpoint: QueryEndpoint | ActionEndpoint) -> dict[str, Any]:
    parameters = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in re.findall(r"{(\w+)", endpoint.path)
    ]
    content = {"application/json": {"schema": _schemas()[0][endpoint.response_type]}}
    return {
        "operationId": endpoint.name,
        "summary": endpoint.summary,
        "description": f"Needs the role `{endpoint.role}`.",
        "parameters": parameters,
        "responses": {
            "200": {"description": endpoint.summary, "content": content},
            "default": _PROBLEM,
        },
    }


def _query_operation(query_endpoint: QueryEndpoint) -> dict[str, Any]:
    operation = _operation(query_endpoint)
    references, schemas = _schemas()
    request_schema = schemas[references[query_endpoint.request_type]["$ref"].rpartition("/")[2]]
    for name, field in request_schema.get("properties", {}).items():
        required = {"required": True} if name in request_schema.get("required", ()) else {}
        operation["parameters"].append(
            {"name": name, "in": "query", **required, "schema": _non_null_schema(field)}
        )
    return operation


def _non_null_schema(field: dict[str, Any]) -> dict[str, Any]:
    """Remove the null alternative from a query parameter's schema; a URL cannot express null."""
    choices: list[dict[str, Any]] = field.get("anyOf", [field])
    return next(choice for choice in choices if choice.get("type") != "null")


def _action_operation(action: ActionEndpoint) -> dict[str, Any]:
    body = {"application/json": {"schema": _schemas()[0][action.request_type]}}
    return {**_operation(action), "requestBody": {"required": True, "content": body}}


_PROBLEM = {
    "description": "The problem, and the next step",
    "content": {"application/problem+json": {"schema": _schemas()[0][ProblemDetails]}},
}
_EVENTS = {
    "operationId": "events",
    "summary": "Changes, as server-sent events named `changed`; their data is a `ChangeEvent`",
    "description": "Needs the role `reader`. The first event gives the present state.",
    "responses": {
        "200": {
            "description": "Open until disconnected",
            "content": {"text/event-stream": {}},
        },
        "default": _PROBLEM,
    },
}
