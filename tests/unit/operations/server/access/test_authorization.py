"""Authorization of every route for every role."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

import pytest
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from syncpoint._operations.server.access import limits
from syncpoint._operations.server.access.authorization import GuardedMount, GuardedRoute, route
from syncpoint._operations.server.access.tokens import Role
from tests.support.operations.server_app import ServerHarness
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

OPEN = None


def page_and_api(name: str, role: Role) -> dict[str, Role | None]:
    """Return the entries for a page and for its API counterpart."""
    return {name: role, name.replace(" ", " /api/v1", 1): role}


REQUIRED_ROLES: dict[str, Role | None] = {
    "GET /healthz": OPEN,
    "GET /readyz": OPEN,
    "GET /metrics": Role.READER,
    "GET /login": OPEN,
    "POST /login": OPEN,
    "GET /login.css": OPEN,
    "POST /logout": Role.READER,
    "GET /api/v1/openapi.json": Role.READER,
    "GET /api/v1/events": Role.READER,
    "GET /events": Role.READER,
    "GET /find": Role.READER,
    "GET /favicon.ico": OPEN,
    "GET /static/{path}": OPEN,
    "GET /": Role.READER,
    "GET /api/v1/overview": Role.READER,
    **page_and_api("GET /transactions", Role.READER),
    **page_and_api("GET /transactions/{target}", Role.READER),
    **page_and_api("GET /needs", Role.READER),
    **page_and_api("GET /search", Role.READER),
    **page_and_api("GET /sagas", Role.READER),
    **page_and_api("GET /sagas/{target:path}", Role.READER),
    **page_and_api("GET /locks", Role.READER),
    **page_and_api("GET /locks/{target:path}", Role.READER),
    **page_and_api("POST /locks/{target:path}/free", Role.RESOLVER),
    **page_and_api("GET /participants", Role.READER),
    **page_and_api("GET /members", Role.READER),
    **page_and_api("GET /members/{target}", Role.READER),
    **page_and_api("GET /services/{target:path}", Role.READER),
    **page_and_api("GET /locks", Role.READER),
    **page_and_api("GET /locks/{target:path}", Role.READER),
    **page_and_api("GET /audit", Role.READER),
    **page_and_api("POST /transactions/retry", Role.OPERATOR),
    **page_and_api("POST /transactions/abort", Role.RESOLVER),
    **page_and_api("POST /transactions/forget", Role.RESOLVER),
    **page_and_api("POST /transactions/{target}/retry", Role.OPERATOR),
    **page_and_api("POST /transactions/{target}/resolve", Role.RESOLVER),
    **page_and_api("POST /transactions/{target}/forget", Role.RESOLVER),
    **page_and_api("GET /consumers", Role.READER),
    **page_and_api("GET /consumers/dead-letter", Role.READER),
    **page_and_api("POST /consumers/retry", Role.OPERATOR),
    **page_and_api("POST /consumers/discard", Role.RESOLVER),
    **page_and_api("GET /schedules", Role.READER),
    **page_and_api("GET /schedules/{target:path}", Role.READER),
    **page_and_api("POST /schedules/{target:path}/pause", Role.OPERATOR),
    **page_and_api("POST /schedules/{target:path}/resume", Role.OPERATOR),
    **page_and_api("POST /schedules/{target:path}/trigger", Role.OPERATOR),
    **page_and_api("POST /schedules/{target:path}/remove", Role.OPERATOR),
    **page_and_api("POST /sagas", Role.APP),
    **page_and_api("POST /sagas/retry", Role.OPERATOR),
    **page_and_api("POST /sagas/{target:path}/retry", Role.OPERATOR),
    **page_and_api("POST /sagas/{target:path}/succeed", Role.RESOLVER),
    **page_and_api("POST /sagas/{target:path}/fail", Role.RESOLVER),
    **page_and_api("POST /sagas/{target:path}/terminate", Role.RESOLVER),
    **page_and_api("POST /sagas/resume", Role.OPERATOR),
    **page_and_api("POST /sagas/cancel", Role.RESOLVER),
    **page_and_api("POST /sagas/compensate", Role.RESOLVER),
    **page_and_api("POST /sagas/{target:path}/resume", Role.OPERATOR),
    **page_and_api("POST /sagas/{target:path}/cancel", Role.RESOLVER),
    **page_and_api("POST /sagas/{target:path}/send", Role.APP),
    **page_and_api("POST /sagas/{target:path}/compensate", Role.RESOLVER),
    **page_and_api("POST /sagas/{target:path}/skip", Role.RESOLVER),
    **page_and_api("POST /sagas/{target:path}/discard", Role.RESOLVER),
    **page_and_api("POST /locks/{target:path}/free", Role.RESOLVER),
    **page_and_api("POST /members/{target}/drain", Role.OPERATOR),
    **page_and_api("POST /members/{target}/resume", Role.OPERATOR),
}
"""The role that each route requires; a role includes all lower ones."""


def declared_roles(routes: Iterable[BaseRoute]) -> dict[str, Role | None]:
    """Return the role that each route declares; fail if a route declares none."""
    roles: dict[str, Role | None] = {}
    for app_route in routes:
        if isinstance(app_route, GuardedMount):
            roles[f"GET {app_route.path}/{{path}}"] = app_route.role
        else:
            assert isinstance(app_route, GuardedRoute), f"{app_route} declares no role"
            for method in (app_route.methods or set()) - {"HEAD"}:
                roles[f"{method} {app_route.path}"] = app_route.role
    return roles


async def stub_endpoint(request: Request) -> Response:
    return Response(status_code=299)


@pytest.fixture
def server(tmp_path: Path) -> ServerHarness:
    """A daemon whose endpoints are stubs that return status 299."""
    server = ServerHarness(tmp_path, per_second=1e6)
    for app_route in server.app.routes:
        if isinstance(app_route, GuardedRoute | GuardedMount):
            app_route.app = Route("/", stub_endpoint).app
    return server


def test_role_table_lists_exactly_the_routes(server: ServerHarness) -> None:
    assert declared_roles(server.app.routes) == REQUIRED_ROLES


def test_route_without_role_is_detected(server: ServerHarness) -> None:
    with pytest.raises(AssertionError, match="declares no role"):
        declared_roles([*server.app.routes, Route("/hidden", stub_endpoint)])
    with pytest.raises(TypeError, match="role"):
        route("/hidden", stub_endpoint)  # type: ignore[call-arg]


async def test_each_role_reaches_only_its_routes(
    server: ServerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An expired token gives the same access as no token."""
    clients = {None: server.client(), **{r: server.client(server.token(r)) for r in Role}}
    expired = server.client(server.token(Role.ADMIN, days=-1))
    monkeypatch.setattr(limits, "INITIAL_LOGIN_DELAY", 0)
    for name, needed in REQUIRED_ROLES.items():
        method, _, path = name.partition(" ")
        path = re.sub(r"\{[^}]+\}", "x", path)
        for role, client in [*clients.items(), (None, expired)]:
            status = (await client.request(method, path)).status_code
            if needed is None or (role is not None and role.includes(needed)):
                assert status == 299, f"{role} is kept from {name}"
            else:
                assert status == (401 if role is None else 403), f"{role} gets to {name}"


def test_open_metrics_setting_removes_authentication(tmp_path: Path) -> None:
    assert declared_roles(ServerHarness(tmp_path, open_metrics=True).app.routes) == {
        **REQUIRED_ROLES,
        "GET /metrics": OPEN,
    }
