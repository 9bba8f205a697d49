"""The daemon behind nginx and Caddy, with the configurations of `docs/operations/security.md`."""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
import trustme
from playwright.sync_api import expect, sync_playwright

from syncpoint._operations.server.access.tokens import Role
from tests.support.browser import chromium, open_page
from tests.support.servers.daemon import DAEMON_TIMEOUT, Daemon, daemon
from tests.support.servers.reverse_proxies import Caddy, Nginx, ReverseProxy

PAGE = (Path(__file__).parents[3] / "docs/operations/security.md").read_text("utf-8")
BLOCKS = dict(re.findall(r"^```(toml|nginx|caddy)\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL))
CONFIG = 'cluster = "shop"\nlog = "sqlite:///syncpoint.db"\n'


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """Run a daemon with the documented configuration."""
    directory = tmp_path_factory.mktemp("documented")
    (directory / "syncpoint.toml").write_text(CONFIG + BLOCKS["toml"])
    with daemon(directory) as started:
        yield started


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> tuple[trustme.CA, Path]:
    """Return a certificate authority and the directory of a certificate that it issued."""
    directory, authority = tmp_path_factory.mktemp("tls"), trustme.CA()
    issued = authority.issue_cert("sync.example")
    issued.private_key_pem.write_to_path(directory / "sync.example.key")
    for number, part in enumerate(issued.cert_chain_pems):
        part.write_to_path(directory / "sync.example.pem", append=number > 0)
    return authority, directory


def nginx(running: Daemon, certificates: Path, text: str = BLOCKS["nginx"]) -> Nginx:
    text = text.replace("listen 443", "listen 127.0.0.1:PORT").replace(
        "/etc/ssl", str(certificates)
    )
    return Nginx(text.replace("http://127.0.0.1:7979", running.url))


def caddy(running: Daemon, certificates: Path) -> Caddy:
    tls = f"tls {certificates}/sync.example.pem {certificates}/sync.example.key"
    text = BLOCKS["caddy"].replace("sync.example {", f"sync.example:PORT {{\nbind 127.0.0.1\n{tls}")
    return Caddy(text.replace("127.0.0.1:7979", running.url.removeprefix("http://")))


def browser_client(proxy: ReverseProxy, authority: trustme.CA) -> httpx.Client:
    """Return a client that acts like a browser on another machine showing a dashboard page."""
    context = ssl.create_default_context()
    authority.configure_trust(context)
    name = f"sync.example:{proxy[0].port}"
    client = httpx.Client(
        transport=httpx.HTTPTransport(verify=context, local_address="127.0.0.2"),
        base_url=f"https://{proxy[0].address}",
        headers={"Host": name, "Origin": f"https://{name}", "Sec-Fetch-Site": "same-origin"},
        timeout=DAEMON_TIMEOUT,
    )
    client.event_hooks["request"] = [
        lambda request: request.extensions.update(sni_hostname="sync.example")
    ]
    return client


@pytest.mark.parametrize("kind", [nginx, caddy])
def test_documented_proxy_configuration_allows_login(
    kind: type[ReverseProxy], running: Daemon, authority: tuple[trustme.CA, Path]
) -> None:
    signed, certificates = authority
    with kind(running, certificates) as proxy, browser_client(proxy, signed) as client:
        assert client.get("/metrics").status_code == 401
        assert client.get("/readyz").json().keys() == {"ready"}
        name = kind.__name__
        response = client.post("/login", data={"token": running.token(name, Role.READER)})
        assert response.status_code == 200, response.text
        (record,) = [entry for entry in running.said("logged-in") if entry["by"] == name]
        assert record["address"] == "127.0.0.2", "all clients have one address"
        cookie = response.headers["set-cookie"].partition(";")[0]
        client.headers["Cookie"] = cookie
        assert "Log out" in client.get("/").text
        assert not running.said("set-up") and not running.said("unnamed-proxy")
        with client.stream("GET", "/events") as events:
            assert next(events.iter_lines()).startswith("id:"), "held back"


def test_proxy_without_forwarding_headers_still_requires_login(
    tmp_path: Path, authority: tuple[trustme.CA, Path]
) -> None:
    """The proxy rewrites `Host`, and the daemon has no proxy configured."""
    (tmp_path / "syncpoint.toml").write_text(CONFIG)
    text = "".join(line for line in BLOCKS["nginx"].splitlines(True) if "_header" not in line)
    with (
        daemon(tmp_path) as alone,
        nginx(alone, authority[1], text) as proxy,
        browser_client(proxy, authority[0]) as client,
    ):
        assert client.get("/healthz").status_code == 200
        for path in ("/metrics", "/", "/api/v1/overview", "/participants"):
            assert client.get(path).status_code == 401, path
        token = {"token": alone.token("ann", Role.READER)}
        assert client.post("/login", data=token).status_code == 200
        del client.headers["Sec-Fetch-Site"]  # like browsers of 2022
        rejected = client.post("/login", data=token)
        assert rejected.status_code == 403 and "to `hosts` of the table [serve]" in rejected.text


def test_dashboard_works_under_path_prefix_with_proxy_login(
    tmp_path: Path, authority: tuple[trustme.CA, Path]
) -> None:
    lines = BLOCKS["toml"] + 'path = "/syncpoint"\n'
    (tmp_path / "syncpoint.toml").write_text(CONFIG + lines)
    (tmp_path / "people").write_text("ann:{PLAIN}secret\n")
    login = f'location /syncpoint/ {{ auth_basic "shop"; auth_basic_user_file {tmp_path}/people;'
    text = BLOCKS["nginx"].replace("location / {", login)
    with (
        daemon(tmp_path) as below,
        nginx(below, authority[1], text) as proxy,
        sync_playwright() as playwright,
    ):
        resolving = "--host-resolver-rules=MAP sync.example 127.0.0.1"
        browser = playwright.chromium.launch(
            executable_path=chromium(), args=[resolving, "--ignore-certificate-errors"]
        )
        url = f"https://sync.example:{proxy[0].port}/syncpoint/"
        with open_page(browser, url) as page:
            page.context.set_http_credentials({"username": "ann", "password": "secret"})
            page.goto(url + "transactions")
            page.get_by_label("Token").fill(below.token("ann", Role.OPERATOR))
            page.get_by_label("Token").press("Enter")
            page.wait_for_url(url + "transactions")
            page.locator("html[data-live=yes]").wait_for(state="attached")
            page.get_by_role("link", name="Sagas").click()
            expect(page.get_by_role("heading", name="Sagas")).to_be_visible()
            assert page.url == url + "sagas"
            # An event stream that connected after the logout would log an error.
            page.locator("html[data-live=yes]").wait_for(state="attached")
            page.get_by_role("button", name="Log out").click()
            page.wait_for_url(url + "login")
        browser.close()
