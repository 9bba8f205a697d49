"""Request hardening: headers, body size, cross-site requests and stale cookies."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse

from syncpoint._operations.server.access import authenticator, limits
from syncpoint._operations.server.access.authorization import require_principal, route
from syncpoint._operations.server.access.csrf import get_csrf_token, read_form
from syncpoint._operations.server.access.limits import INITIAL_LOGIN_DELAY
from syncpoint._operations.server.access.tokens import Role
from tests.support.operations.server_app import TERMINAL, ServerHarness
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

HTML_HEADERS = {"Accept": "text/html"}


async def whoami(request: Request) -> Response:
    principal = require_principal(request)
    return PlainTextResponse(f"{principal.name} {principal.auth_method} {get_csrf_token(request)}")


async def change(request: Request) -> Response:
    form = await read_form(request)
    return PlainTextResponse(f"changed {form.get('what')}")


async def fail(request: Request) -> Response:
    raise ValueError("canary-5511")


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ServerHarness:
    monkeypatch.setattr("syncpoint._operations.server.access.limits.INITIAL_LOGIN_DELAY", 0.0)
    server = ServerHarness(tmp_path)
    server.app.router.routes += [
        route("/who", whoami, role=Role.READER),
        route("/who/{id}", whoami, role=Role.READER),
        route("/api/who", whoami, role=Role.READER),
        route("/change", change, role=Role.OPERATOR, methods=["POST"]),
        route("/fail", fail, role=None),
        route("/api/fail", fail, role=None),
    ]
    return server


async def test_token_or_session_identifies_principal(server: ServerHarness) -> None:
    response = await server.client(server.token(Role.READER)).get("/api/who")
    assert response.text == "ann token "
    client = await server.browser()
    assert (await client.get("/who")).text.startswith("ann session ")
    assert (await client.get("/api/who")).status_code == 401, "a cookie counts on the API"


async def test_login_redirect_returns_to_requested_page(server: ServerHarness) -> None:
    client = server.client(**HTML_HEADERS)
    sent = await client.get("/who?a=1&b=/x")
    assert (sent.status_code, sent.headers["location"]) == (
        303,
        "./login?next=%2Fwho%3Fa%3D1%26b%3D%2Fx",
    )
    odd = await client.get("/who/a%3Fb")
    assert odd.headers["location"] == "../login?next=%2Fwho%2Fa%253Fb"
    form = await client.get(sent.headers["location"])
    assert 'value="/who?a=1&amp;b=/x"' in form.text
    fields = {"token": server.token(Role.READER), "next": "/who?a=1&b=/x"}
    login_response = await client.post("/login", data=fields)
    assert 'content="0; url=./who?a=1&amp;b=/x"' in login_response.text
    part = await server.client(**{"HX-Request": "true", "HX-Current-URL": "http://a/who?x=1"}).get(
        "/who"
    )
    assert part.headers["hx-redirect"] == "./login?next=%2Fwho%3Fx%3D1"
    odd = server.client(**{"HX-Request": "true", "HX-Current-URL": "http://[evil"})
    assert (await odd.get("/who")).headers["hx-redirect"] == "./login?next="
    alone = await server.client().get("/who")
    assert (alone.status_code, alone.headers["www-authenticate"]) == (401, "Bearer")


async def test_login_redirect_after_form_post_returns_to_its_page(server: ServerHarness) -> None:
    server.app.router.routes.append(
        route("/who/{id}/change", change, role=Role.OPERATOR, methods=["POST"])
    )
    client = server.client(**HTML_HEADERS)
    sent = await client.post("/who/a%3Fb/change?what=it", data={"reason": "it hangs"})
    assert (sent.status_code, sent.headers["location"]) == (
        303,
        "../../login?next=%2Fwho%2Fa%253Fb",
    )
    assert (await client.post("/change")).headers["location"] == "./login?next=%2F"


@pytest.mark.parametrize(
    "target",
    ["//evil.example", "/\\evil.example", "https://evil.example", "javascript:alert(1)",
     "/\r\nSet-Cookie: a=b", "", "who", "/\t/evil.example", "/login?once=evil"],
)  # fmt: skip
async def test_login_has_no_open_redirect(target: str, server: ServerHarness) -> None:
    fields = {"token": server.token(Role.READER), "next": target}
    login_response = await server.client().post("/login", data=fields)
    assert 'content="0; url=./"' in login_response.text and "evil" not in login_response.text
    assert set(login_response.headers.get_list("set-cookie")[0].split("; ")) >= {
        "HttpOnly",
        "SameSite=strict",
    }


async def test_login_link_is_single_use_and_expires(
    server: ServerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    link, client = server.authenticator.create_login_link(TERMINAL), server.client()
    assert (await client.head(link)).status_code == 200 and not client.cookies
    assert (await client.get(f"{link}x")).status_code == 401
    responses = await asyncio.gather(client.get(link), server.client().get(link))
    assert sorted(item.status_code for item in responses) == [200, 401]
    entries = [(item.by, item.action) for item in server.folder.audit.read().entries]
    assert entries == [("tests", "create token")] * 2, "announced, and done"
    monkeypatch.setattr(authenticator, "LINK_SECONDS", -1.0)
    late = server.authenticator.create_login_link(TERMINAL)
    assert (await server.client().get(late)).status_code == 401


async def test_csrf_rejects_cross_site_requests(server: ServerHarness) -> None:
    client = await server.browser(Role.OPERATOR)
    token = (await client.get("/who")).text.split()[-1]
    other = (await (await server.browser(Role.OPERATOR)).get("/who")).text.split()[-1]
    for fields in ({}, {"csrf": ""}, {"csrf": "é"}, {"csrf": other}, {"csrf": token[:-1]}):
        refused = await client.post("/change", data={"what": "it", **fields})
        assert refused.status_code == 403, fields
    assert (await client.post("/change", headers={"X-CSRF-Token": other})).status_code == 403
    done = await client.post("/change", data={"what": "it", "csrf": token})
    assert (done.status_code, done.text) == (200, "changed it")
    done = await client.post("/change", data={"what": "it"}, headers={"X-CSRF-Token": token})
    assert done.text == "changed it"
    for origin in ("http://evil.example", "null", "http://127.0.0.1:80", "http://[evil", ""):
        headers = {"Origin": origin, "X-CSRF-Token": token}
        assert (await client.post("/change", headers=headers)).status_code == 403, origin
        fields = {"token": server.token(Role.READER)}
        login_response = await server.client(Origin=origin).post("/login", data=fields)
        assert login_response.status_code == 403, "a page elsewhere can log somebody in as another"
    headers = {"Origin": "http://127.0.0.1:7979", "X-CSRF-Token": token}
    assert (await client.post("/change", headers=headers)).status_code == 200


async def test_login_replaces_existing_session(server: ServerHarness) -> None:
    """The login page may have been opened before the first login, so it has no CSRF token."""
    client = await server.browser(Role.READER)
    again = await client.post("/login", data={"token": server.token(Role.OPERATOR, "bob")})
    assert again.status_code == 200
    assert (await client.get("/who")).text.startswith("bob session ")


async def test_foreign_host_header_is_rejected(server: ServerHarness) -> None:
    token = server.token(Role.ADMIN)
    for host in ("evil.example", "127.0.0.1.evil.example:7979", "", "[evil", "[::1", "a/b?c#d"):
        response = await server.client(token, Host=host).get("/api/who")
        assert response.status_code == 421 and response.json()["next_step"]
        assert (await server.client(Host=host, **HTML_HEADERS).get("/who")).status_code == 421
    assert (await server.client(token, Host="localhost:1").get("/api/who")).status_code == 200


async def test_logout_invalidates_copied_cookie(server: ServerHarness) -> None:
    client = await server.browser()
    thief = server.client()
    thief.cookies.update(client.cookies)
    assert (await thief.get("/who")).status_code == 200
    csrf = (await client.get("/who")).text.split()[-1]
    left = await client.post("/logout", data={"csrf": csrf})
    assert (left.status_code, left.headers["location"]) == (303, "/login")
    assert not client.cookies and (await thief.get("/who")).status_code == 401


async def test_session_ends_when_token_is_revoked(server: ServerHarness) -> None:
    client = await server.browser()
    client.headers.update(HTML_HEADERS)
    assert (await client.get("/who")).status_code == 200
    server.folder.revoke_token(TERMINAL, "ann")
    assert (await client.get("/who")).headers["location"] == "./login?next=%2Fwho"


async def test_stream_ends_when_token_is_revoked(server: ServerHarness) -> None:
    sent = []

    async def numbers() -> AsyncIterator[bytes]:
        for number in range(100):
            if number == 3:
                server.folder.revoke_token(TERMINAL, "ann")
            sent.append(number)
            yield b"%d " % number

    async def stream(request: Request) -> Response:
        return StreamingResponse(numbers())

    server.app.router.routes.append(route("/stream", stream, role=Role.READER))
    response = await server.client(server.token(Role.READER)).get("/stream")
    assert response.text == "0 1 2 " and len(sent) < 10


async def test_oversized_body_is_rejected_early(
    server: ServerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_BODY_BYTES", 1_000)
    client = server.client(server.token(Role.OPERATOR))
    assert (await client.post("/change", content=b"x" * 1_000)).status_code == 200
    assert (await client.post("/change", content=b"x" * 1_001)).status_code == 413
    taken = 0

    async def endless() -> AsyncIterator[bytes]:
        nonlocal taken
        while True:
            taken += 1
            yield b"x" * 100

    assert (await client.post("/change", content=endless())).status_code == 413
    assert taken < 1_000
    for length in ("-1", "x", "1e3", "٣"):
        headers = {"Content-Length": length.encode()}
        response = await client.post("/change", headers=headers)  # type: ignore[arg-type]
        assert response.status_code == 413


async def test_rate_limited_response_has_retry_after(tmp_path: Path) -> None:
    server = ServerHarness(tmp_path, per_second=0.01)
    client = server.client(server.token(Role.READER))
    assert (await client.get("/healthz")).status_code == 200
    refused = await client.get("/healthz")
    assert refused.status_code == 429 and 0 < int(refused.headers["retry-after"]) <= 97
    assert (await server.client().get("/login")).status_code == 200, "one holds up the others"
    assert (await server.client().get("/login")).status_code == 429


async def test_wrong_token_response_is_delayed(tmp_path: Path) -> None:
    wrong = ServerHarness(tmp_path).client("syncpoint_" + "0" * 12 + "_" + "0" * 64)
    started = time.monotonic()
    assert (await wrong.get("/")).status_code == 401
    assert time.monotonic() - started >= INITIAL_LOGIN_DELAY


async def test_internal_error_leaks_no_details(
    server: ServerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    page = await server.client(**HTML_HEADERS).get("/fail")
    problem = await server.client().get("/api/fail")
    assert (page.status_code, problem.status_code) == (500, 500)
    assert problem.headers["content-type"] == "application/problem+json"
    assert "ValueError" in caplog.text
    assert "canary" not in page.text + problem.text + caplog.text
    assert (await server.client().get("/api/none")).json()["status"] == 404
    other = await server.client().post("/api/fail")
    assert (other.status_code, other.json()["next_step"]) == (405, "use GET, HEAD")


async def test_unreadable_token_file_rejects_all_logins(server: ServerHarness) -> None:
    client = server.client(server.token(Role.ADMIN))
    server.folder.tokens.path.write_text("{")
    refused = await client.get("/api/who")
    assert refused.status_code == 500 and "every login is refused" in refused.json()["detail"]
    assert (await client.get("/healthz")).status_code == 200
