"""Valid and invalid requests cause no 5xx, and responses match the OpenAPI document."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import httpx
import pytest
import schemathesis
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from schemathesis import GenerationMode
from schemathesis.checks import not_a_server_error
from schemathesis.core.failures import FailureGroup
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_headers_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.api.openapi import build_openapi_document
from tests.support.marks import long
from tests.support.operations.dashboard import API, DashboardHarness

REFERENCE = re.compile(r'"\$ref":"#/components/schemas/([^"]+)"')
PATHS = build_openapi_document(API)["paths"]
SCHEMA = schemathesis.openapi.from_dict(build_openapi_document(API))
OPERATIONS = [
    (path, method)
    for path, operations in PATHS.items()
    for method in operations
    if path != f"{API}/events"  # which never ends
]
CHECKS = [
    not_a_server_error,
    status_code_conformance,
    content_type_conformance,
    response_headers_conformance,
    response_schema_conformance,
]


class ApiHarness:
    """A daemon with sample transactions, on its own event loop."""

    def __init__(self, directory: Any) -> None:
        self.runner = asyncio.Runner()
        self.runner.run(self._begin(directory))

    async def _begin(self, directory: Any) -> None:
        self.dashboard = DashboardHarness(directory)
        await self.dashboard.coordinator.open(sweep=False)
        self.dashboard.server.context.health.unready_reason = ""
        self.targets = [self.dashboard.leave(self.dashboard.stock) for _ in range(3)]
        await self.dashboard.look()

    def request(self, method: str, path: str, **what: Any) -> httpx.Response:
        client = self.dashboard.clients[Role.ADMIN]
        return self.runner.run(client.request(method, path, **what))

    def close(self) -> None:
        self.runner.run(self.dashboard.coordinator.close())
        self.runner.close()


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiHarness]:
    harness = ApiHarness(tmp_path_factory.mktemp("openapi"))
    yield harness
    harness.close()


@pytest.mark.parametrize("examples", [4, long(15)])
@pytest.mark.parametrize("mode", GenerationMode, ids=lambda mode: mode.name.lower())
@pytest.mark.parametrize(("path", "method"), OPERATIONS)
def test_responses_match_openapi_schema(
    api: ApiHarness, path: str, method: str, mode: GenerationMode, examples: int
) -> None:
    @settings(
        max_examples=examples,
        suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
    )
    @given(data=st.data())
    def check(data: st.DataObject) -> None:
        check_generated_request(api, path, method, mode, data)

    check()


def check_generated_request(
    api: ApiHarness, path: str, method: str, mode: GenerationMode, data: st.DataObject
) -> None:
    case = data.draw(SCHEMA[path][method].as_strategy(generation_mode=mode))
    if "{target}" in path and data.draw(st.booleans()):
        case.path_parameters["target"] = data.draw(st.sampled_from(api.targets))
    sent = case.as_transport_kwargs(base_url="http://127.0.0.1:7979")
    body = {"json": sent["json"]} if "json" in sent else {"content": sent.get("data")}
    response = api.request(method, sent["url"], params=sent["params"], **body)
    case.validate_response(response, checks=CHECKS)


def test_schema_check_detects_nonconforming_response() -> None:
    case = SCHEMA[f"{API}/overview"]["GET"].Case()
    request = httpx.Request("GET", "http://x")
    for response in (
        httpx.Response(200, json={"cluster": "shop"}, request=request),
        httpx.Response(500, request=request),
    ):
        response.elapsed = timedelta()
        with pytest.raises(FailureGroup):
            case.validate_response(response, checks=CHECKS)


def test_openapi_document_is_complete(api: ApiHarness) -> None:
    response = api.request("GET", f"{API}/openapi.json")
    names = set(REFERENCE.findall(response.text))
    assert names and names <= response.json()["components"]["schemas"].keys()
    routes = {
        route.path.replace(":path}", "}")
        for route in api.dashboard.server.app.routes
        if getattr(route, "path", "").startswith(API)
    }
    assert routes == {*response.json()["paths"], f"{API}/openapi.json"}


def test_schemas_are_named_after_their_classes() -> None:
    """If two classes share a name, msgspec adds their modules, which clients should not see."""
    schemas = build_openapi_document(API)["components"]["schemas"]
    assert [name for name, schema in schemas.items() if name != schema["title"]] == []
    assert "ChangeEvent" in schemas  # only the summary of the event stream names it
