"""Authorization of every route for every role."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

import pytest
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from syncpoint.coordinator.server.access import limits
from syncpoint.coordinator.server.access.principal import Role
from syncpoint.coordinator.server.access.routes import GuardedMount, GuardedRoute, route
from tests.support.visiting import House

OPEN = None


def on_both(name: str, role: Role) -> dict[str, Role | None]:
    """Return the entries for a page and for its API counterpart."""
    return {name: role, name.replace(" ", " /api/v1", 1): role}


TABLE: dict[str, Role | None] = {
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
    **on_both("GET /transactions", Role.READER),
    **on_both("GET /transactions/{target}", Role.READER),
    **on_both("GET /needs", Role.READER),
    **on_both("GET /sagas", Role.READER),
    **on_both("GET /sagas/{target:path}", Role.READER),
    **on_both("GET /locks", Role.READER),
    **on_both("GET /locks/{target:path}", Role.READER),
    **on_both("POST /locks/{target:path}/free", Role.RESOLVER),
    **on_both("GET /participants", Role.READER),
    **on_both("GET /members", Role.READER),
    **on_both("GET /members/{target}", Role.READER),
    **on_both("GET /locks", Role.READER),
    **on_both("GET /locks/{target:path}", Role.READER),
    **on_both("GET /audit", Role.READER),
    **on_both("POST /transactions/retry", Role.OPERATOR),
    **on_both("POST /transactions/abort", Role.RESOLVER),
    **on_both("POST /transactions/forget", Role.RESOLVER),
    **on_both("POST /transactions/{target}/retry", Role.OPERATOR),
    **on_both("POST /transactions/{target}/resolve", Role.RESOLVER),
    **on_both("POST /transactions/{target}/forget", Role.RESOLVER),
    **on_both("POST /sagas/resume", Role.OPERATOR),
    **on_both("POST /sagas/cancel", Role.RESOLVER),
    **on_both("POST /sagas/compensate", Role.RESOLVER),
    **on_both("POST /sagas/{target:path}/resume", Role.OPERATOR),
    **on_both("POST /sagas/{target:path}/cancel", Role.RESOLVER),
    **on_both("POST /sagas/{target:path}/send", Role.APP),
    **on_both("POST /sagas/{target:path}/compensate", Role.RESOLVER),
    **on_both("POST /sagas/{target:path}/skip", Role.RESOLVER),
    **on_both("POST /locks/{target:path}/free", Role.RESOLVER),
    **on_both("POST /members/{target}/drain", Role.OPERATOR),
    **on_both("POST /members/{target}/resume", Role.OPERATOR),
}
"""The role that each route requires; a role includes all lower ones."""


def declared(routes: Iterable[BaseRoute]) -> dict[str, Role | None]:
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


async def reached(request: Request) -> Response:
    return Response(status_code=299)


@pytest.fixture
def house(tmp_path: Path) -> House:
    """A daemon whose endpoints are stubs that return status 299."""
    house = House(tmp_path, per_second=1e6)
    for app_route in house.app.routes:
        if isinstance(app_route, GuardedRoute | GuardedMount):
            app_route.app = Route("/", reached).app
    return house


def test_the_table_has_every_route_and_no_other(house: House) -> None:
    assert declared(house.app.routes) == TABLE


def test_a_route_that_says_nothing_is_found(house: House) -> None:
    with pytest.raises(AssertionError, match="declares no role"):
        declared([*house.app.routes, Route("/hidden", reached)])
    with pytest.raises(TypeError, match="role"):
        route("/hidden", reached)  # type: ignore[call-arg]


async def test_each_role_gets_where_the_table_says_and_nowhere_else(
    house: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An expired token gives the same access as no token."""
    clients = {None: house.visitor(), **{r: house.visitor(house.token(r)) for r in Role}}
    expired = house.visitor(house.token(Role.ADMIN, days=-1))
    monkeypatch.setattr(limits, "INITIAL_LOGIN_DELAY", 0)
    for name, needed in TABLE.items():
        method, _, path = name.partition(" ")
        path = re.sub(r"\{[^}]+\}", "x", path)
        for role, client in [*clients.items(), (None, expired)]:
            status = (await client.request(method, path)).status_code
            if needed is None or (role is not None and role.includes(needed)):
                assert status == 299, f"{role} is kept from {name}"
            else:
                assert status == (401 if role is None else 403), f"{role} gets to {name}"


def test_metrics_are_open_to_everybody_if_that_is_set(tmp_path: Path) -> None:
    assert declared(House(tmp_path, open_metrics=True).app.routes) == {
        **TABLE,
        "GET /metrics": OPEN,
    }
