"""Every route that takes a body rejects invalid JSON."""

from __future__ import annotations

from pathlib import Path

import pytest

from syncpoint._operations.server.access import limits
from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.api.endpoints import ACTION_ENDPOINTS
from syncpoint._operations.server.api.routes import parse_json_body
from tests.support.operations.dashboard import API, DashboardHarness
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

REASON = '"reason": "why"'
INVALID_BODIES = {
    "nested in lists": b"[" * 100_000,
    "nested in objects": b'{"a":' * 100_000 + b"1" + b"}" * 100_000,
    "UTF-16": "{}".encode("utf-16"),
    "Latin-1": f'{{{REASON}, "x": "é"}}'.encode("latin-1"),
    "half a character": b'{"reason": "\\ud800"}',
    "a name twice": f'{{{REASON}, "dry_run": true, "dry_run": false}}'.encode(),
    "NaN": b'{"older_than": NaN}',
    "infinite": b'{"older_than": -1e999}',
    "endless": b'{"older_than": ' + b"1" * 5_000 + b"}",
    "cut off": b'{"reason": "w',
    "a form": b"reason=why",
}


async def test_every_route_rejects_invalid_json(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        limits, "INITIAL_LOGIN_DELAY", 0.0
    )  # failed logins would otherwise be delayed
    dashboard = DashboardHarness(tmp_path)
    admin = dashboard.clients[Role.ADMIN]
    for endpoint in ACTION_ENDPOINTS:
        path = API + endpoint.path.replace("{target:path}", "x").replace("{target}", "x")
        for name, body in INVALID_BODIES.items():
            response = await admin.post(path, content=body)
            assert response.status_code == 400, f"{name} at {path}: {response.text}"
            assert response.json()["detail"].startswith("the body is not valid JSON: "), name
        for value in (b"[]", b"null", b"7", b'"text"'):
            assert (await admin.post(path, content=value)).status_code == 400
        for body in INVALID_BODIES.values():
            page = await admin.post(path.removeprefix(API), content=body)
            assert page.status_code != 500, page.text
    for body in INVALID_BODIES.values():
        assert (await dashboard.server.client().post("/login", content=body)).status_code == 401


@pytest.mark.parametrize("text", ["", "  \n", "\ufeff{}"])
def test_empty_body_and_byte_order_mark_are_accepted(text: str) -> None:
    assert parse_json_body(text.encode()) == {}
