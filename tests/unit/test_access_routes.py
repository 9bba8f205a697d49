"""Every route with every role: who gets through, and that no route is forgotten."""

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
    """A page, and the same below the path of the API."""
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
"""Who needs which role for what; each role includes those before it."""


def declared(routes: Iterable[BaseRoute]) -> dict[str, Role | None]:
    """What the routes say of themselves; fails for one that does not."""
    found: dict[str, Role | None] = {}
    for each in routes:
        if isinstance(each, GuardedMount):
            found[f"GET {each.path}/{{path}}"] = each.role
        else:
            assert isinstance(each, GuardedRoute), f"{each} does not say who may use it"
            for method in (each.methods or set()) - {"HEAD"}:
                found[f"{method} {each.path}"] = each.role
    return found


async def reached(request: Request) -> Response:
    return Response(status_code=299)


@pytest.fixture
def house(tmp_path: Path) -> House:
    """Whose endpoints only tell that somebody has reached them."""
    house = House(tmp_path, per_second=1e6)
    for each in house.app.routes:
        if isinstance(each, GuardedRoute | GuardedMount):
            each.app = Route("/", reached).app
    return house


def test_the_table_has_every_route_and_no_other(house: House) -> None:
    assert declared(house.app.routes) == TABLE


def test_a_route_that_says_nothing_is_found(house: House) -> None:
    with pytest.raises(AssertionError, match="does not say who may use it"):
        declared([*house.app.routes, Route("/hidden", reached)])
    with pytest.raises(TypeError, match="role"):
        route("/hidden", reached)  # type: ignore[call-arg]


async def test_each_role_gets_where_the_table_says_and_nowhere_else(
    house: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who shows a token that is over gets as far as somebody without one."""
    visitors = {None: house.visitor(), **{r: house.visitor(house.token(r)) for r in Role}}
    expired = house.visitor(house.token(Role.ADMIN, days=-1))
    monkeypatch.setattr(limits, "INITIAL_LOGIN_DELAY", 0)
    for name, needed in TABLE.items():
        method, _, path = name.partition(" ")
        path = re.sub(r"\{[^}]+\}", "x", path)
        for role, visitor in [*visitors.items(), (None, expired)]:
            status = (await visitor.request(method, path)).status_code
            if needed is None or (role is not None and role.includes(needed)):
                assert status == 299, f"{role} is kept from {name}"
            else:
                assert status == (401 if role is None else 403), f"{role} gets to {name}"


def test_metrics_are_open_to_everybody_if_that_is_set(tmp_path: Path) -> None:
    assert declared(House(tmp_path, open_metrics=True).app.routes) == {
        **TABLE,
        "GET /metrics": OPEN,
    }
