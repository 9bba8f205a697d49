"""The daemon behind a reverse proxy that rewrites requests."""

from __future__ import annotations

import logging
import re
from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.datastructures import Headers

from syncpoint._operations.server.access.check import check_serve_config
from syncpoint._operations.server.access.hosts import TrustedProxies, normalize_authority
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.config import ServerConfig
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from tests.support.operations.server_app import ServerHarness
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

HTML_HEADERS = {"Accept": "text/html"}
BASIC = {"Authorization": "Basic YW5uOnNlY3JldA=="}
HOSTS = ("sync.example",)
PROXY_HEADERS = {"Host": "sync.example", "Origin": "https://sync.example"}


@pytest.fixture(autouse=True)
def no_login_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("syncpoint._operations.server.access.limits.INITIAL_LOGIN_DELAY", 0.0)


async def login(server: ServerHarness, role: Role = Role.READER, **headers: str) -> httpx.Response:
    return await server.client(**headers).post("/login", data={"token": server.token(role)})


@pytest.mark.parametrize(
    "passed_on", ["Basic YW5uOnNlY3JldA==", "Bearer eyJhbGciOi.J9.x", "Negotiate YII=", "Basic"]
)
async def test_forwarded_authorization_header_is_ignored(passed_on: str, tmp_path: Path) -> None:
    server = ServerHarness(tmp_path)
    client = await server.browser(Role.OPERATOR, Authorization=passed_on, **HTML_HEADERS)
    page = await client.get("/")
    assert page.status_code == 200 and "Log out" in page.text
    assert (await server.client(Authorization=passed_on).get("/healthz")).status_code == 200
    anonymous = await server.client(Authorization=passed_on, **HTML_HEADERS).get("/")
    assert anonymous.status_code == 303, "who has to log in is not sent there"
    refused = await server.client(Authorization=passed_on).get("/api/v1/overview")
    assert refused.status_code == 401 and "leave out /api/" in refused.json()["next_step"]
    # Browsers send it for pages elsewhere too.
    response = await client.post("/logout", headers={"Origin": "https://evil.example"})
    assert response.status_code == 403 and "another origin" in response.text


@pytest.mark.parametrize(
    ("hosts", "headers"),
    [
        (HOSTS, {"Host": "sync.example:443"}),
        (HOSTS, {"Host": "sync.example:80"}),
        (HOSTS, {"Host": "Sync.Example."}),
        (HOSTS, {"Host": "127.0.0.1:7979"}),
        (("sync.example:8443",), {"Origin": "https://sync.example:8443"}),
        (("https://sync.example:8443/",), {"Origin": "https://sync.example:8443"}),
        (HOSTS, {"Origin": "https://sync.example:8443", "Sec-Fetch-Site": "same-origin"}),
        ((), {"Host": "127.0.0.1:7979", "Sec-Fetch-Site": "same-origin"}),
        (HOSTS, {"Origin": "null", "Sec-Fetch-Site": "same-origin"}),
    ],
)
async def test_login_accepts_host_rewritten_by_proxy(
    hosts: tuple[str, ...], headers: dict[str, str], tmp_path: Path
) -> None:
    login_response = await login(
        ServerHarness(tmp_path, hosts=hosts), **{**PROXY_HEADERS, **headers}
    )
    assert login_response.status_code == 200, login_response.text
    assert "Secure" in login_response.headers["set-cookie"]


@pytest.mark.parametrize(
    ("hosts", "headers", "fix"),
    [
        (HOSTS, {"Origin": "https://sync.example:8443"}, "add 'sync.example:8443' to `hosts`"),
        ((), {"Host": "127.0.0.1:7979"}, "add 'sync.example' to `hosts`"),
        (HOSTS, {"Origin": "http://sync.example"}, "enable TLS on the proxy"),
        ((), {"Host": "127.0.0.1", "Origin": "http://sync.example"}, "enable TLS on the proxy"),
        (HOSTS, {"Sec-Fetch-Site": "same-site"}, "from a page of the daemon"),
        (HOSTS, {"Sec-Fetch-Site": "cross-site"}, "from a page of the daemon"),
        (HOSTS, {"Origin": "null"}, "from a page of the daemon"),
    ],
)
async def test_rejected_login_names_the_fix(
    hosts: tuple[str, ...], headers: dict[str, str], fix: str, tmp_path: Path
) -> None:
    refused = await login(ServerHarness(tmp_path, hosts=hosts), **{**PROXY_HEADERS, **headers})
    assert refused.status_code == 403 and "set-cookie" not in refused.headers
    text = refused.text.replace("&#39;", "'")
    assert "What to do" in text and fix in text


async def test_metrics_require_authentication_by_default(
    tmp_path: Path,
) -> None:
    server = ServerHarness(tmp_path)
    assert (await server.client().get("/metrics")).status_code == 401
    metrics = await server.client(server.token(Role.READER)).get("/metrics")
    assert "syncpoint_members" in metrics.text
    (tmp_path / "open").mkdir()
    is_open = ServerHarness(tmp_path / "open", open_metrics=True)
    assert (await is_open.client().get("/metrics")).status_code == 200


async def test_rate_limit_is_per_forwarded_client(tmp_path: Path) -> None:
    server = ServerHarness(tmp_path, proxies=("127.0.0.1",), per_second=0.01)
    one, other = (server.client(**{"X-Forwarded-For": f"192.0.2.{n}"}) for n in (1, 2))
    assert [(await one.get("/login")).status_code for _ in range(2)] == [200, 429]
    assert (await other.get("/login")).status_code == 200


async def test_health_probes_bypass_rate_limit(tmp_path: Path) -> None:
    """Load balancers probe by IP address, and restart a daemon whose probe fails."""
    server = ServerHarness(tmp_path, per_second=0.01)
    statuses = [(await server.client().get("/login")).status_code for _ in range(2)]
    assert statuses == [200, 429]
    refused = await server.client(**HTML_HEADERS).get("/login")
    assert "`proxies` of the table [serve]" in refused.text
    for host in ("127.0.0.1", "10.0.0.7:7979"):
        assert (await server.client(Host=host).get("/healthz")).status_code == 200
        assert (await server.client(Host=host).get("/readyz")).status_code == 503


async def test_untrusted_proxy_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    server = ServerHarness(tmp_path, per_second=0.01)
    for number, status in enumerate((200, 429, 429)):
        client = server.client(**{"X-Forwarded-For": f"192.0.2.{number}"})
        assert (await client.get("/login")).status_code == status, "a stranger is believed"
    (warning,) = [
        record for record in caplog.records if getattr(record, "what", "") == "unnamed-proxy"
    ]
    assert warning.levelno == logging.WARNING and "`proxies`" in warning.getMessage()


@pytest.mark.parametrize(
    ("headers", "client"),
    [
        ([], "10.0.0.1"),
        ([("x-forwarded-for", "192.0.2.1")], "192.0.2.1"),
        ([("x-forwarded-for", "6.6.6.6, 192.0.2.1")], "192.0.2.1"),
        ([("x-forwarded-for", "6.6.6.6, 192.0.2.1, 10.0.0.2")], "192.0.2.1"),
        ([("x-forwarded-for", "6.6.6.6"), ("x-forwarded-for", "192.0.2.1")], "192.0.2.1"),
        ([("x-forwarded-for", "192.0.2.1:4711")], "192.0.2.1"),
        ([("x-forwarded-for", "[2001:db8::1]:4711")], "2001:db8::1"),
        ([("x-forwarded-for", "2001:DB8:0::1")], "2001:db8::1"),
        ([("x-forwarded-for", "::ffff:192.0.2.1")], "192.0.2.1"),
        ([("x-forwarded-for", "192.0.2.1, unknown")], "10.0.0.1"),
        ([("x-forwarded-for", "")], "10.0.0.1"),
        ([("forwarded", "for=192.0.2.1;proto=https")], "192.0.2.1"),
        ([("forwarded", 'proto=https; For="[2001:db8::1]:47"')], "2001:db8::1"),
        ([("forwarded", "for=6.6.6.6, for=192.0.2.1, for=10.0.0.2")], "192.0.2.1"),
        ([("forwarded", "for=6.6.6.6, proto=https")], "10.0.0.1"),
        ([("forwarded", "for=_hidden")], "10.0.0.1"),
        ([("forwarded", "for=192.0.2.1"), ("x-forwarded-for", "192.0.2.1")], "192.0.2.1"),
        ([("forwarded", "for=6.6.6.6"), ("x-forwarded-for", "192.0.2.1")], "10.0.0.1"),
    ],
)
def test_client_address_from_forwarding_headers(
    headers: list[tuple[str, str]], client: str
) -> None:
    raw = [(name.encode(), value.encode()) for name, value in headers]
    named = TrustedProxies(("10.0.0.0/8", "localhost"))
    assert named.client_address("10.0.0.1", Headers(raw=raw)) == client
    assert TrustedProxies().client_address("10.0.0.1", Headers(raw=raw)) == "10.0.0.1"
    assert named.client_address("192.0.2.9", Headers(raw=raw)) == "192.0.2.9"


async def test_path_prefix_applies_to_all_links(tmp_path: Path) -> None:
    """Covers both a proxy that strips the prefix and one that forwards it."""
    async with Coordinator("memory:", cluster="shop") as coordinator:
        await check_links_under_prefix(
            ServerHarness(tmp_path, coordinator, path="/syncpoint", hosts=HOSTS)
        )


async def check_links_under_prefix(server: ServerHarness) -> None:
    login_response = await login(server, Role.OPERATOR, **PROXY_HEADERS)
    assert 'content="0; url=/syncpoint/"' in login_response.text
    cookie = login_response.headers["set-cookie"]
    assert cookie.startswith("__Secure-syncpoint-") and "Path=/syncpoint;" in cookie
    client = server.client(**PROXY_HEADERS, **HTML_HEADERS, Cookie=cookie.partition(";")[0])
    for before in ("", "/syncpoint"):
        anonymous = await server.client(**HTML_HEADERS).get(f"{before}/sagas?state=RUNNING")
        target = "/syncpoint/login?next=%2Fsagas%3Fstate%3DRUNNING"
        assert anonymous.headers["location"] == target
        pages = [
            await client.get(before + path)
            for path in ("/", "/transactions", "/sagas", "/needs", "/members", "/audit", "/login")
        ]
        form = {"csrf": re.findall(r'name="csrf" value="(\w+)"', pages[0].text)[0], "reason": "it"}
        pages.append(await client.post(f"{before}/transactions/retry", data=form))
        pages.append(await client.get(f"{before}/members/gone"))
        for page in pages:
            assert page.status_code == (404 if page is pages[-1] else 200)
            links = re.findall(r'\b(?:href|src|action|formaction|hx-get)="([^"]+)"', page.text)
            inside = ("/syncpoint/", "#", "data:")
            assert links and all(link.startswith(inside) for link in links), links
        redirect = await client.get(f"{before}/find?id=a")
        assert redirect.headers["location"] == "/syncpoint/transactions/a"
        assert (await client.get(f"{before}/static/live.js")).status_code == 200
        slash = await client.get(f"{before}/members/?a=b")
        assert (slash.status_code, slash.headers["location"]) == (307, "/syncpoint/members?a=b")
        program = server.client(server.token(Role.READER))
        described = (await program.get(f"{before}/api/v1/openapi.json")).json()
        assert described["servers"] == [{"url": "/syncpoint"}]
    assert (await client.get("/syncpoint")).status_code == 200
    assert (await client.get("/syncpointed")).status_code == 404


async def test_unconfigured_path_prefix_is_reported_at_login(tmp_path: Path) -> None:
    server = ServerHarness(tmp_path, hosts=HOSTS)
    sent = await server.client(**HTML_HEADERS).get("/transactions/a")
    assert sent.headers["location"].startswith("../login?")
    below = {"Referer": "https://sync.example/syncpoint/login?next=%2F"}
    refused = await login(server, **PROXY_HEADERS, **below)
    assert refused.status_code == 421
    assert 'set `path = "/syncpoint"` in the table [serve]' in refused.text.replace("&#34;", '"')
    for fine in ("https://sync.example/login?next=%2F", "https://sync.example/", "http://[evil"):
        assert (await login(server, **PROXY_HEADERS, Referer=fine)).status_code == 200
    for path in ("/syncpoint", "/syncpoint/"):  # nginx adds the slash, and must not get it back
        passed_on = await server.client(**PROXY_HEADERS, **HTML_HEADERS).get(path)
        assert passed_on.status_code == 404 and "`path` of the table [serve]" in passed_on.text
    page = await server.client(**PROXY_HEADERS, **HTML_HEADERS).get("/members/a/b")
    assert 'href="../../login.css"' in page.text


async def test_trailing_slash_redirect_stays_on_host(tmp_path: Path) -> None:
    client = ServerHarness(tmp_path).client()
    for path in ("/members/", "//evil.example/", "/%5Cevil.example/", "//evil.example//", "///"):
        response = await client.get(f"http://127.0.0.1:7979{path}")
        assert response.status_code == (307 if path in ("/members/", "///") else 404)
        assert response.url.join(response.headers.get("location", "")).host == "127.0.0.1"


async def test_session_cookies_of_daemons_on_one_host_coexist(tmp_path: Path) -> None:
    """Browsers send a cookie to all ports of a host."""
    (tmp_path / "other").mkdir()
    one, other = ServerHarness(tmp_path), ServerHarness(tmp_path / "other")
    replica = ServerHarness(
        tmp_path
    )  # shares the state directory, like the daemons in the compose file
    cookies = httpx.Cookies()
    for server in (one, other, one):
        client = server.client()
        client.cookies = cookies
        login_response = await client.post("/login", data={"token": server.token(Role.READER)})
        assert login_response.status_code == 200
        cookies = client.cookies
    for server in (one, other, replica):
        client = server.client(**HTML_HEADERS)
        client.cookies = cookies
        assert (await client.get("/")).status_code == 200, "it has been logged out"


async def test_readyz_hides_details_from_anonymous_clients(tmp_path: Path) -> None:
    server = ServerHarness(tmp_path)
    server.context.health.unready_reason = "canary-2291"
    anonymous = await server.client().get("/readyz")
    assert (anonymous.status_code, anonymous.json()) == (503, {"ready": False})
    for client in (server.client(server.token(Role.READER)), await server.browser()):
        assert (await client.get("/readyz")).json()["problems"] == ["canary-2291"]


@pytest.mark.parametrize(
    ("entry", "authority"),
    [
        ("sync.example", "sync.example"),
        (" Sync.Example. ", "sync.example"),
        ("https://sync.example/", "sync.example"),
        ("https://sync.example:443/syncpoint?a#b", "sync.example"),
        ("sync.example:8443", "sync.example:8443"),
        ("bücher.example", "xn--bcher-kva.example"),
        ("2001:DB8::1", "[2001:db8::1]"),
        ("https://[2001:db8::1]:8443/", "[2001:db8::1]:8443"),
        ("192.0.2.1", "192.0.2.1"),
        ("sync", "sync"),
        *((wrong, "") for wrong in ("", "*", "*.example", ".example", "a b", "https://", "a..b",
                                    "ann@sync.example", "10.0.0.0 8", "x" * 70,
                                    "10.0.0.0/8", "2001:DB8::/32")),
    ],
)  # fmt: skip
async def test_host_entries_are_normalized(entry: str, authority: str, tmp_path: Path) -> None:
    assert normalize_authority(entry) == authority
    messages = [
        item.message for item in check_serve_config(ServerConfig(hosts=(entry,), proxies=("::1",)))
    ]
    assert [repr(entry) in item for item in messages] == ([] if authority else [True])
    if authority:
        response = (
            await ServerHarness(tmp_path, hosts=(entry,)).client(Host=authority).get("/login")
        )
        assert response.status_code == 200


@pytest.mark.parametrize(
    ("place", "setting"),
    [
        ({"hosts": HOSTS}, "proxies"),
        ({"open_metrics": True, "proxies": ("127.0.0.1",)}, "open_metrics"),
        ({"open_metrics": True, "host": "0.0.0.0"}, "open_metrics"),
        ({"open_metrics": True}, ""),
        ({"hosts": HOSTS, "proxies": ("127.0.0.1",)}, ""),
        ({}, ""),
    ],
)
def test_config_check_reports_suspicious_settings(place: dict[str, Any], setting: str) -> None:
    assert [finding.subject for finding in check_serve_config(ServerConfig(**place))] == (
        [setting] if setting else []
    )


@pytest.mark.parametrize(
    ("place", "said"),
    [
        ({"proxies": ("nginx",)}, "give the address of the proxy"),
        ({"proxies": ("*",)}, "give the address of the proxy"),
        ({"proxies": ("0.0.0.0/0",)}, "would let any client spoof its address"),
        ({"path": "https://sync.example/syncpoint"}, "give the path alone"),
        ({"path": "/a/../b"}, "give the path alone"),
        ({"path": '/"><script>'}, "give the path alone"),
    ],
)
def test_invalid_proxy_or_path_is_rejected(place: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigurationError, match=said):
        ServerConfig(**place).validate()


def test_path_prefix_is_normalized_and_cannot_shadow_a_page(tmp_path: Path) -> None:
    for path in ("syncpoint", "/syncpoint/", " //syncpoint"):
        assert ServerConfig(path=path).validate().path == "/syncpoint"
    assert ServerConfig(path="/").validate().path == ""
    with pytest.raises(ConfigurationError, match="choose another"):
        ServerHarness(tmp_path, path="/sagas")
