"""What a request must not achieve: by headers, by size, by another page, by an old cookie."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse

from syncpoint.coordinator.server.access import authenticator, limits
from syncpoint.coordinator.server.access.csrf import get_csrf_token, read_form
from syncpoint.coordinator.server.access.limits import INITIAL_LOGIN_DELAY
from syncpoint.coordinator.server.access.principal import Role
from syncpoint.coordinator.server.access.routes import require_principal, route
from tests.support.visiting import TERMINAL, House

PAGE = {"Accept": "text/html"}


async def who(request: Request) -> Response:
    principal = require_principal(request)
    return PlainTextResponse(f"{principal.name} {principal.way} {get_csrf_token(request)}")


async def change(request: Request) -> Response:
    form = await read_form(request)
    return PlainTextResponse(f"changed {form.get('what')}")


async def fail(request: Request) -> Response:
    raise ValueError("canary-5511")


@pytest.fixture
def house(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> House:
    monkeypatch.setattr("syncpoint.coordinator.server.access.limits.INITIAL_LOGIN_DELAY", 0.0)
    house = House(tmp_path)
    house.app.router.routes += [
        route("/who", who, role=Role.READER),
        route("/who/{id}", who, role=Role.READER),
        route("/api/who", who, role=Role.READER),
        route("/change", change, role=Role.OPERATOR, methods=["POST"]),
        route("/fail", fail, role=None),
        route("/api/fail", fail, role=None),
    ]
    return house


async def test_a_token_or_a_session_says_who_it_is(house: House) -> None:
    answer = await house.visitor(house.token(Role.READER)).get("/api/who")
    assert answer.text == "ann token "
    visitor = await house.browser()
    assert (await visitor.get("/who")).text.startswith("ann session ")
    assert (await visitor.get("/api/who")).status_code == 401, "a cookie counts on the API"


async def test_who_is_not_in_is_sent_to_log_in_and_comes_back(house: House) -> None:
    visitor = house.visitor(**PAGE)
    sent = await visitor.get("/who?a=1&b=/x")
    assert (sent.status_code, sent.headers["location"]) == (
        303,
        "./login?next=%2Fwho%3Fa%3D1%26b%3D%2Fx",
    )
    odd = await visitor.get("/who/a%3Fb")
    assert odd.headers["location"] == "../login?next=%2Fwho%2Fa%253Fb"
    form = await visitor.get(sent.headers["location"])
    assert 'value="/who?a=1&amp;b=/x"' in form.text
    given = {"token": house.token(Role.READER), "next": "/who?a=1&b=/x"}
    entered = await visitor.post("/login", data=given)
    assert 'content="0; url=./who?a=1&amp;b=/x"' in entered.text
    part = await house.visitor(**{"HX-Request": "true", "HX-Current-URL": "http://a/who?x=1"}).get(
        "/who"
    )
    assert part.headers["hx-redirect"] == "./login?next=%2Fwho%3Fx%3D1"
    odd = house.visitor(**{"HX-Request": "true", "HX-Current-URL": "http://[evil"})
    assert (await odd.get("/who")).headers["hx-redirect"] == "./login?next="
    alone = await house.visitor().get("/who")
    assert (alone.status_code, alone.headers["www-authenticate"]) == (401, "Bearer")


async def test_who_has_to_log_in_for_a_form_comes_back_to_its_page(house: House) -> None:
    house.app.router.routes.append(
        route("/who/{id}/change", change, role=Role.OPERATOR, methods=["POST"])
    )
    visitor = house.visitor(**PAGE)
    sent = await visitor.post("/who/a%3Fb/change?what=it", data={"reason": "it hangs"})
    assert (sent.status_code, sent.headers["location"]) == (
        303,
        "../../login?next=%2Fwho%2Fa%253Fb",
    )
    assert (await visitor.post("/change")).headers["location"] == "./login?next=%2F"


@pytest.mark.parametrize(
    "target",
    ["//evil.example", "/\\evil.example", "https://evil.example", "javascript:alert(1)",
     "/\r\nSet-Cookie: a=b", "", "who", "/\t/evil.example", "/login?once=evil"],
)  # fmt: skip
async def test_logging_in_leads_nowhere_else(target: str, house: House) -> None:
    given = {"token": house.token(Role.READER), "next": target}
    entered = await house.visitor().post("/login", data=given)
    assert 'content="0; url=./"' in entered.text and "evil" not in entered.text
    assert set(entered.headers.get_list("set-cookie")[0].split("; ")) >= {
        "HttpOnly",
        "SameSite=strict",
    }


async def test_a_link_lets_in_once_and_not_for_long(
    house: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    link, visitor = house.entrance.create_login_link(TERMINAL), house.visitor()
    assert (await visitor.head(link)).status_code == 200 and not visitor.cookies
    assert (await visitor.get(f"{link}x")).status_code == 401
    answers = await asyncio.gather(visitor.get(link), house.visitor().get(link))
    assert sorted(each.status_code for each in answers) == [200, 401]
    told = [(each.by, each.action) for each in house.folder.audit.read().entries]
    assert told == [("tests", "create token")] * 2, "announced, and done"
    monkeypatch.setattr(authenticator, "LINK_SECONDS", -1.0)
    late = house.entrance.create_login_link(TERMINAL)
    assert (await house.visitor().get(late)).status_code == 401


async def test_a_page_elsewhere_cannot_use_the_session_of_a_browser(house: House) -> None:
    visitor = await house.browser(Role.OPERATOR)
    token = (await visitor.get("/who")).text.split()[-1]
    other = (await (await house.browser(Role.OPERATOR)).get("/who")).text.split()[-1]
    for given in ({}, {"csrf": ""}, {"csrf": "é"}, {"csrf": other}, {"csrf": token[:-1]}):
        refused = await visitor.post("/change", data={"what": "it", **given})
        assert refused.status_code == 403, given
    assert (await visitor.post("/change", headers={"X-CSRF-Token": other})).status_code == 403
    done = await visitor.post("/change", data={"what": "it", "csrf": token})
    assert (done.status_code, done.text) == (200, "changed it")
    done = await visitor.post("/change", data={"what": "it"}, headers={"X-CSRF-Token": token})
    assert done.text == "changed it"
    for origin in ("http://evil.example", "null", "http://127.0.0.1:80", "http://[evil", ""):
        headers = {"Origin": origin, "X-CSRF-Token": token}
        assert (await visitor.post("/change", headers=headers)).status_code == 403, origin
        given = {"token": house.token(Role.READER)}
        entered = await house.visitor(Origin=origin).post("/login", data=given)
        assert entered.status_code == 403, "a page elsewhere can log somebody in as another"
    headers = {"Origin": "http://127.0.0.1:7979", "X-CSRF-Token": token}
    assert (await visitor.post("/change", headers=headers)).status_code == 200


async def test_who_is_in_may_come_in_again_as_somebody_else(house: House) -> None:
    """A page to log in may have been open since before he was in; it has no session to name."""
    visitor = await house.browser(Role.READER)
    again = await visitor.post("/login", data={"token": house.token(Role.OPERATOR, "bob")})
    assert again.status_code == 200
    assert (await visitor.get("/who")).text.startswith("bob session ")


async def test_a_name_of_somebody_else_leads_to_nothing(house: House) -> None:
    token = house.token(Role.ADMIN)
    for host in ("evil.example", "127.0.0.1.evil.example:7979", "", "[evil", "[::1", "a/b?c#d"):
        answer = await house.visitor(token, Host=host).get("/api/who")
        assert answer.status_code == 421 and answer.json()["next_step"]
        assert (await house.visitor(Host=host, **PAGE).get("/who")).status_code == 421
    assert (await house.visitor(token, Host="localhost:1").get("/api/who")).status_code == 200


async def test_leaving_ends_the_session_also_for_who_has_copied_the_cookie(house: House) -> None:
    visitor = await house.browser()
    thief = house.visitor()
    thief.cookies.update(visitor.cookies)
    assert (await thief.get("/who")).status_code == 200
    csrf = (await visitor.get("/who")).text.split()[-1]
    left = await visitor.post("/logout", data={"csrf": csrf})
    assert (left.status_code, left.headers["location"]) == (303, "/login")
    assert not visitor.cookies and (await thief.get("/who")).status_code == 401


async def test_a_session_is_over_when_its_token_is(house: House) -> None:
    visitor = await house.browser()
    visitor.headers.update(PAGE)
    assert (await visitor.get("/who")).status_code == 200
    house.folder.revoke_token(TERMINAL, "ann")
    assert (await visitor.get("/who")).headers["location"] == "./login?next=%2Fwho"


async def test_a_stream_ends_when_its_token_is_revoked(house: House) -> None:
    sent = []

    async def numbers() -> AsyncIterator[bytes]:
        for number in range(100):
            if number == 3:
                house.folder.revoke_token(TERMINAL, "ann")
            sent.append(number)
            yield b"%d " % number

    async def stream(request: Request) -> Response:
        return StreamingResponse(numbers())

    house.app.router.routes.append(route("/stream", stream, role=Role.READER))
    answer = await house.visitor(house.token(Role.READER)).get("/stream")
    assert answer.text == "0 1 2 " and len(sent) < 10


async def test_what_is_too_large_is_not_read_to_its_end(
    house: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_BODY_BYTES", 1_000)
    visitor = house.visitor(house.token(Role.OPERATOR))
    assert (await visitor.post("/change", content=b"x" * 1_000)).status_code == 200
    assert (await visitor.post("/change", content=b"x" * 1_001)).status_code == 413
    taken = 0

    async def endless() -> AsyncIterator[bytes]:
        nonlocal taken
        while True:
            taken += 1
            yield b"x" * 100

    assert (await visitor.post("/change", content=endless())).status_code == 413
    assert taken < 1_000
    for length in ("-1", "x", "1e3", "٣"):
        headers = {"Content-Length": length.encode()}
        answer = await visitor.post("/change", headers=headers)  # type: ignore[arg-type]
        assert answer.status_code == 413


async def test_too_many_requests_are_told_when_to_come_again(tmp_path: Path) -> None:
    house = House(tmp_path, per_second=0.01)
    visitor = house.visitor(house.token(Role.READER))
    assert (await visitor.get("/healthz")).status_code == 200
    refused = await visitor.get("/healthz")
    assert refused.status_code == 429 and 0 < int(refused.headers["retry-after"]) <= 97
    assert (await house.visitor().get("/login")).status_code == 200, "one holds up the others"
    assert (await house.visitor().get("/login")).status_code == 429


async def test_a_wrong_token_is_answered_after_a_while(tmp_path: Path) -> None:
    wrong = House(tmp_path).visitor("syncpoint_" + "0" * 12 + "_" + "0" * 64)
    began = time.monotonic()
    assert (await wrong.get("/")).status_code == 401
    assert time.monotonic() - began >= INITIAL_LOGIN_DELAY


async def test_what_goes_wrong_here_tells_nothing_of_itself(
    house: House, caplog: pytest.LogCaptureFixture
) -> None:
    page = await house.visitor(**PAGE).get("/fail")
    problem = await house.visitor().get("/api/fail")
    assert (page.status_code, problem.status_code) == (500, 500)
    assert problem.headers["content-type"] == "application/problem+json"
    assert "ValueError" in caplog.text
    assert "canary" not in page.text + problem.text + caplog.text
    assert (await house.visitor().get("/api/none")).json()["status"] == 404
    other = await house.visitor().post("/api/fail")
    assert (other.status_code, other.json()["next_step"]) == (405, "use GET, HEAD")


async def test_tokens_that_cannot_be_read_let_nobody_in_and_say_so(house: House) -> None:
    visitor = house.visitor(house.token(Role.ADMIN))
    house.folder.tokens.path.write_text("{")
    refused = await visitor.get("/api/who")
    assert refused.status_code == 500 and "every login is refused" in refused.json()["detail"]
    assert (await visitor.get("/healthz")).status_code == 200
