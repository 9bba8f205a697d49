"""Single sign-on against an OpenID Connect provider, in a browser and request by request."""

from __future__ import annotations

import html
import json
import re
import sys
import time
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import pytest
from joserfc.jwk import OctKey, RSAKey
from playwright.sync_api import Browser, Page, expect, sync_playwright

from syncpoint._operations.cli import main
from syncpoint._operations.server.access import sessions
from syncpoint._operations.server.access.paths import safe_local_path
from syncpoint._operations.server.access.replication import synchronize
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.config import OIDCConfig, load_serve
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.embedded.process import free_ports
from syncpoint.coordinator.errors import ConfigurationError, install_command
from tests.integration.commands.running import run_in_thread
from tests.support.browser import chromium, log_in, open_page
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.marks import long
from tests.support.operations.server_app import ServerHarness
from tests.support.servers.daemon import Daemon, daemon
from tests.support.servers.identity_provider import DISCOVERY, IdentityProvider, identity_provider
from tests.support.servers.reverse_proxies import Nginx
from tests.support.waiting import until, until_blocking

PAGE = (Path(__file__).parents[3] / "docs/operations/security.md").read_text("utf-8")
(DOCUMENTED,) = re.findall(r"^```toml\n(\[serve\.oidc\].*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
ROLES = tomllib.loads(DOCUMENTED)["serve"]["oidc"]["roles"]
CALLBACK = "/login/oidc/callback"
SECRET = "s" * 32


@pytest.fixture(scope="module")
def started() -> Iterator[IdentityProvider]:
    with identity_provider() as provider:
        provider.add_user("u-1", email="ann@example.com", groups=["developers", "on-call", "chess"])
        provider.add_user("u-2", email="bob@example.com", groups=["chess"])
        yield provider


@pytest.fixture
def provider(started: IdentityProvider) -> IdentityProvider:
    started.edits, started.is_down, started.token_request = {}, False, {}
    return started


@pytest.fixture
def browser() -> Iterator[Browser]:
    """One browser per test, because its event loop would block the asynchronous tests."""
    with sync_playwright() as playwright:
        running = playwright.chromium.launch(executable_path=chromium())
        yield running
        running.close()


@pytest.fixture(scope="module")
def keys() -> list[RSAKey]:
    return [RSAKey.generate_key(2048, {"kid": kid}) for kid in ("first", "second")]


def write_config(directory: Path, issuer: str, url: str, client: Any, serve: str = "") -> None:
    """Write the documented configuration for a daemon whose public address is `url`."""
    directory.mkdir(exist_ok=True)
    (directory / "secret").write_text(f"{client['client_secret']}\n")
    table = (
        DOCUMENTED.replace("https://id.example/realms/shop", issuer)
        .replace('"syncpoint"', f'"{client["client_id"]}"')
        .replace("${OIDC_SECRET}", "file:secret")
        .replace("https://sync.example", url)
    )
    log = f"sqlite:///{directory.parent}/log.db"
    top = f'cluster = "shop"\nlog = "{log}"\n[serve]\nfolder = "state.access"\n{serve}\n'
    (directory / "syncpoint.toml").write_text(top + table)


@pytest.fixture(scope="module")
def running(
    started: IdentityProvider, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Daemon]:
    directory, (port,) = tmp_path_factory.mktemp("sso") / "daemon", free_ports(1)
    url = f"http://127.0.0.1:{port}"
    write_config(directory, started.issuer, url, started.register_client(url + CALLBACK))
    with daemon(directory, "--port", str(port)) as process:
        process.wait_until_ready()
        yield process


def sign_on(page: Page, subject: str = "u-1") -> None:
    """Go from the login page through the provider's form."""
    page.get_by_role("link", name="Use single sign-on").click()
    page.get_by_placeholder("sub").fill(subject)
    page.get_by_role("button", name="Authorize").click()


def test_user_logs_in_acts_and_logs_out(
    running: Daemon, provider: IdentityProvider, browser: Browser
) -> None:
    with open_page(browser, running.url, expected="status of 40") as page:
        page.goto("/sagas?function=pay")
        sign_on(page)
        page.wait_for_url(f"{running.url}/sagas?function=pay")
        expect(page.locator("body")).to_contain_text("oidc:ann@example.comresolver")
        assert provider.token_request["code_verifier"]
        (cookie,) = page.context.cookies(running.url)
        assert cookie["httpOnly"] and cookie["sameSite"] == "Strict"

        post = """csrf => fetch("/sagas/none/cancel", {method: "POST", body: new URLSearchParams(
            {csrf, reason: "sold out", version: "1", dry_run: "false"})}).then(r => r.status)"""
        assert page.evaluate(post, "") == 403
        assert page.evaluate(post, page.locator("[name=csrf]").first.input_value()) == 404
        page.goto("/audit")
        expect(page.locator("tr", has_text="sold out").first).to_contain_text(
            "oidc:ann@example.com resolver, dashboard from 127.0.0.1, subject u-1"
        )
        with pytest.raises(ConfigurationError, match="a token's name"):
            running.token("oidc:ann@example.com", Role.READER)

        page.get_by_role("button", name="Log out").click()
        page.wait_for_url("**/login*")
        copy = {"Cookie": f"{cookie['name']}={cookie['value']}"}
        assert httpx.get(f"{running.url}/sagas", headers=copy, trust_env=False).status_code == 401

        sign_on(page, "u-2")
        expect(page.get_by_role("alert")).to_contain_text("bob@example.com has no access: none of")
        assert page.context.cookies(running.url) == []
        until_blocking(lambda: "(received 'chess')" in json.dumps(running.said("login-refused")))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [long({"exp": 1}, "it has expired"), long({"aud": "wiki"}, "its audience is 'wiki'")],
)
def test_browser_shows_why_id_token_was_rejected(
    running: Daemon, provider: IdentityProvider, browser: Browser, keys, changes, reason
) -> None:
    provider.publish(keys[0])
    provider.reissue(keys[0], **changes)
    with open_page(browser, running.url, expected="401") as page:
        page.goto("/sagas")
        sign_on(page)
        expect(page.get_by_role("alert")).to_contain_text(reason)
        assert reason in json.dumps(running.said("login-refused")[-1])
        provider.publish(keys[1])  # the provider also rotates its key before the next attempt
        provider.reissue(keys[1])
        sign_on(page)
        page.wait_for_url(f"{running.url}/sagas")


@pytest.mark.long
def test_daemon_starts_and_accepts_tokens_without_provider(
    tmp_path: Path, browser: Browser
) -> None:
    (port,), client = free_ports(1), {"client_id": "id", "client_secret": SECRET}
    write_config(tmp_path / "a", f"http://{CLOSED_ADDRESS}", f"http://127.0.0.1:{port}", client)
    with (
        daemon(tmp_path / "a", "--port", str(port)) as running,
        open_page(browser, running.url, expected="503") as page,
    ):
        running.wait_until_ready()
        page.goto("/")
        page.get_by_role("link", name="Use single sign-on").click()
        expect(page.get_by_role("alert")).to_contain_text("provider cannot be reached at")
        log_in(page, running.token("ann", Role.READER))
        assert running.get("/api/v1/overview", running.reader).status_code == 200
        assert SECRET not in json.dumps(running.records())


@pytest.mark.long
@pytest.mark.parametrize("upstream_path", ["", "/"], ids=["prefix kept", "prefix stripped"])
def test_login_spans_replicas_behind_proxy_with_prefix(
    tmp_path: Path, provider: IdentityProvider, browser: Browser, upstream_path: str
) -> None:
    """The provider's redirect and the logout reach the second replica, and all else the first."""
    first, second = free_ports(2)
    locations = "".join(
        f"location /sync/{path} {{ proxy_pass http://127.0.0.1:{port}"
        f"{upstream_path and upstream_path + path}; }}\n"
        for path, port in (("", first), (CALLBACK[1:], second), ("logout", second))
    )
    with ExitStack() as stack:
        proxy = stack.enter_context(Nginx(f"server {{ listen 127.0.0.1:PORT;\n{locations} }}"))
        url = f"http://{proxy[0].address}/sync"
        client, replicas = provider.register_client(url + CALLBACK), []
        for port in (first, second):
            serve = f'path = "/sync"\nshared_secret = "{SECRET}"'
            write_config(tmp_path / str(port), provider.issuer, url, client, serve)
            replicas.append(stack.enter_context(daemon(tmp_path / str(port), "--port", str(port))))
            replicas[-1].wait_until_ready()
        page = stack.enter_context(open_page(browser, url, expected="401"))
        page.goto(f"{url}/sagas")
        sign_on(page)
        page.wait_for_url(f"{url}/sagas")
        expect(page.locator("body")).to_contain_text("oidc:ann@example.com")
        assert [len(replica.said("logged-in")) for replica in replicas] == [0, 1]

        (cookie,) = page.context.cookies(f"{url}/")
        copy = {"Cookie": f"{cookie['name']}={cookie['value']}"}
        http = stack.enter_context(httpx.Client(headers=copy, timeout=60, trust_env=False))
        assert [http.get(f"{each.url}/sagas").status_code for each in replicas] == [200, 200]
        page.get_by_role("button", name="Log out").click()
        until_blocking(lambda: all(http.get(f"{r.url}/sagas").status_code == 401 for r in replicas))


class Site:
    """The daemon's application as a client of the provider, and one user agent."""

    def __init__(
        self, directory: Path, provider: IdentityProvider, kind: str = "confidential"
    ) -> None:
        self.directory, self.provider = directory, provider
        url = f"http://127.0.0.1:7979{CALLBACK}"
        client = provider.register_client(url, kind)
        self.settings = client | {"issuer": provider.issuer, "redirect_url": url, "roles": ROLES}
        self.cookies = httpx.Cookies()
        self.restart()

    def restart(self, **changes: Any) -> None:
        self.server = ServerHarness(self.directory, oidc=OIDCConfig(**self.settings | changes))

    async def get(self, url: str) -> httpx.Response:
        async with self.server.client() as client:
            client.cookies = self.cookies
            response = await client.get(url)
            self.cookies = client.cookies
        return response

    async def begin(self, subject: str = "u-1", target: str = "/") -> str:
        """Log in at the provider, and return the address of the callback."""
        response = await self.get(f"/login/oidc?next={target}")
        return self.provider.authorize(response.headers["location"], subject)

    async def log_in(self, subject: str = "u-1") -> str:
        """Return the text of the page that ends a login."""
        return html.unescape((await self.get(await self.begin(subject))).text)

    @property
    def user(self) -> str:
        """The name and role of the session, or an empty string."""
        authenticator = self.server.authenticator
        session = authenticator.sessions.read(self.cookies.get(authenticator.cookie_name) or "")
        return f"{session.token.name} {session.token.role}" if session else ""


@pytest.fixture
def site(tmp_path: Path, provider: IdentityProvider) -> Site:
    return Site(tmp_path, provider)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"exp": 1}, "it has expired"),
        ({"aud": "wiki"}, "its audience is 'wiki'"),
        ({"iss": "https://other.example"}, "its issuer is 'https://other.example'"),
        ({"nonce": "another"}, "'nonce'"),
        long({"nonce": None}, "'nonce'"),
        long({"exp": None}, "'exp'"),
        long({"iat": 2**33}, "check the clocks"),
        long({"sub": None}, "'sub'"),
        long({"sub": 7}, "'sub'"),
        long({"azp": "wiki"}, "'azp'"),
        long({"azp": "wiki", "aud": ["wiki", "api"]}, "its audience is ['wiki', 'api']"),
        long({"at_hash": "AAAA"}, "'at_hash'"),
    ],
)
async def test_invalid_id_token_is_rejected(site: Site, keys, changes, reason) -> None:
    site.provider.publish(keys[0])
    site.provider.reissue(keys[0], **changes)
    text = await site.log_in()
    assert "ID token was rejected" in text and reason in text and not site.cookies


async def test_more_audiences_need_this_client_as_authorized_party(site: Site, keys) -> None:
    client = site.settings["client_id"]
    site.provider.publish(keys[0])
    for party, expected in ((None, "'azp'"), ("api", "'azp'"), (client, "You are logged in")):
        site.provider.reissue(keys[0], aud=["api", client], azp=party)
        assert expected in await site.log_in() and bool(site.user) == (party == client)


async def test_unknown_keys_and_key_members_are_ignored(site: Site, keys) -> None:
    published = [{"kty": "EC", "crv": "BP-256", "x": "AA", "y": "AA"}, {"kty": "RSA"}, {}]
    site.provider.edits["/.well-known/jwks.json"] = lambda body: body.update(keys=published)
    site.provider.reissue(keys[0])
    await site.log_in()
    assert not site.user
    published.append(keys[0].as_dict(private=False) | {"ext": True, "exp": 2**40, "x5c": None})
    assert "You are logged in" in await site.log_in()


@pytest.mark.parametrize("target", ["/../wiki", "/a/%2E./.%2e/wiki", "/a\\..\\..\\wiki", "/..?a"])
def test_target_of_login_stays_below_path_prefix(target: str) -> None:
    assert safe_local_path(target) == "/"
    assert safe_local_path("/sagas/a%2F..%2Fb?id=/../") == "/sagas/a%2F..%2Fb?id=/../"


async def test_only_published_keys_are_trusted(site: Site, keys) -> None:
    site.provider.publish(keys[0])
    for key, algorithm in (
        (keys[1], "RS256"),
        (RSAKey.import_key(keys[1].as_dict(private=True) | {"kid": "first"}), "RS256"),
        (OctKey.generate_key(256, {"kid": "first"}), "HS256"),
    ):
        site.provider.reissue(key, algorithm)
        assert "ID token was rejected" in await site.log_in() and not site.user
    for key in keys:  # a rotation
        site.provider.publish(key)
        site.provider.reissue(key)
        assert "You are logged in" in await site.log_in()
    site.provider.reissue(keys[0])
    assert "ID token was rejected" in await site.log_in()


async def test_callback_works_once_and_only_in_its_browser(site: Site, monkeypatch) -> None:
    first, second, late = [await site.begin(target=to) for to in ("/locks", "//evil.example", "/")]
    cookies, site.cookies = site.cookies, httpx.Cookies()
    assert "not begun in this browser" in (await site.get(first)).text
    site.cookies = httpx.Cookies(cookies)
    assert 'url=../../locks"' in (await site.get(first)).text
    assert 'url=../../"' in (await site.get(second)).text
    site.cookies = httpx.Cookies(cookies)
    assert "invalid_grant" in (await site.get(first)).text and not site.user
    monkeypatch.setattr(sessions, "LOGIN_SECONDS", -1)
    assert "within ten minutes" in (await site.get(late)).text


@pytest.mark.long
async def test_code_of_another_login_fails_pkce(site: Site) -> None:
    stolen, own = httpx.URL(await site.begin()), httpx.URL(await site.begin("u-2"))
    response = await site.get(str(own.copy_set_param("code", stolen.params["code"])))
    assert "invalid_grant" in response.text and not site.user
    assert site.provider.token_request["code"] == stolen.params["code"]


@pytest.mark.long
async def test_abandoned_logins_do_not_accumulate_cookies(site: Site) -> None:
    for _ in range(7):
        callback = await site.begin()
    assert len(site.cookies) == 4
    assert "You are logged in" in (await site.get(callback)).text


async def test_session_follows_mapping_and_lifetime(site: Site) -> None:
    await site.log_in()
    site.provider.is_down = True
    assert site.user == "oidc:ann@example.com resolver"
    site.restart(roles={"reader": ("developers",)})
    assert site.user == "oidc:ann@example.com reader"
    async with site.server.client() as client:
        client.cookies = site.cookies
        assert "a group with that role" in (await client.post("/sagas/x/cancel")).text
        assert (await client.get("/api/v1/audit")).status_code == 401
    for changes in ({"roles": {"admin": ("x",)}}, {"session_hours": -1}, {"client_id": "other"}):
        site.restart(**changes)
        assert not site.user
    site.server = ServerHarness(site.directory)
    assert not site.user and "single sign-on" not in (await site.get("/login")).text


@pytest.mark.parametrize(
    ("claim", "claims", "expected"),
    [
        ("realm_access.roles", {"realm_access": {"roles": ["on-call"]}}, "oidc:u-3 resolver"),
        long("https://a.example/g", {"https://a.example/g": ["on-call"]}, "oidc:u-3 resolver"),
        long("hd", {"hd": "developers", "preferred_username": "cy"}, "oidc:cy reader"),
        long("email", {"email": "on-call", "email_verified": True}, "oidc:on-call resolver"),
        ("email", {"email": "on-call", "email_verified": False}, "sent no claim 'email'"),
        ("email", {"email": "on-call"}, "`email_verified` true"),
        long("groups", {"_claim_names": {"groups": "src1"}}, "there are too many"),
        long("groups", {"groups": "not-on-call"}, "none of the groups"),
        long("groups", {"groups": [{"on-call": 1}, None]}, "none of the groups"),
    ],
)
async def test_groups_are_found_in_each_form(site: Site, claim, claims, expected) -> None:
    site.provider.add_user("u-3", **claims)
    site.restart(groups_claim=claim)
    text = await site.log_in("u-3")
    assert site.user == expected or (not site.user and expected in text)


@pytest.mark.long
async def test_groups_come_from_userinfo_of_same_subject(site: Site, keys) -> None:
    site.provider.publish(keys[0])
    site.provider.reissue(keys[0], groups=None)
    site.provider.edits["/userinfo/"] = lambda body: body.update(sub="u-2")
    assert "sent no claim 'groups'" in await site.log_in()
    del site.provider.edits["/userinfo/"]
    await site.log_in()
    assert site.user == "oidc:ann@example.com resolver"


@pytest.mark.long
async def test_secret_is_sent_as_provider_requires(tmp_path: Path, provider) -> None:
    site = Site(tmp_path, provider, "public")
    site.restart(client_secret="")
    assert "You are logged in" in await site.log_in()
    site = Site(tmp_path, provider)
    assert "You are logged in" in await site.log_in()
    assert "client_secret" not in provider.token_request
    provider.edits[DISCOVERY] = lambda body: body.update(
        token_endpoint_auth_methods_supported=["client_secret_post"]
    )
    assert "You are logged in" in await site.log_in() and provider.token_request["client_secret"]


@pytest.mark.long
async def test_provider_failures_are_explained(site: Site) -> None:
    denied, interrupted = await site.begin(), await site.begin()
    assert "login: access_denied" in (await site.get(f"{denied}&error=access_denied")).text
    site.provider.is_down = True
    response = await site.get(interrupted)
    assert response.status_code == 502 and "status 503" in response.text
    site.provider.is_down = False
    site.restart(client_secret=SECRET)
    assert "invalid_client" in (text := await site.log_in()) and SECRET not in text
    site.restart(issuer=f"{site.provider.issuer}/")
    assert "calls itself" in (await site.get("/login/oidc")).text
    site.restart(issuer=f"http://{CLOSED_ADDRESS}")
    assert "cannot be reached" in (await site.get("/login/oidc")).text
    site.restart()
    site.provider.edits[DISCOVERY] = lambda body: body.update(
        authorization_endpoint="http://id.example/auth"
    )
    assert "has no TLS" in (await site.get("/login/oidc")).text and not site.user


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("https://id", "http://id", "serve.oidc.issuer is 'http://id.example"),
        ('client_id = "syncpoint"', "", "serve.oidc.client_id is '': give the id"),
        ("client_id", "clientid", "unknown key 'serve.oidc.clientid'.*client_id"),
        (f'"{SECRET}"', f'["{SECRET}"]', "serve.oidc.client_secret is [*]+: give text"),
        ("[serve.oidc]", '[serve]\npath = "/s"\n[serve.oidc]', "example/s/login/oidc/callback"),
        ("[serve.oidc]", "[oidc]", r"the table is called \[serve.oidc\]"),
        ("[serve.oidc]", "[serve.oidc]\nsession_hours = 13", "up to 12"),
        ("resolver =", "resolvers =", "unknown key 'serve.oidc.roles.resolvers'.*resolver"),
        ('["on-call"]', '"on-call"', "serve.oidc.roles is .*give a list"),
    ],
)
def test_bad_configuration_names_cause_and_fix(tmp_path: Path, old, new, message) -> None:
    file, text = tmp_path / "syncpoint.toml", DOCUMENTED.replace("${OIDC_SECRET}", SECRET)
    file.write_text(text)
    assert SECRET not in repr(load_serve(file))
    file.write_text(text.replace(old, new))
    with pytest.raises(ConfigurationError, match=message) as raised:
        load_serve(file)
    assert SECRET not in str(raised.value)


def test_every_role_can_be_mapped_in_order() -> None:
    config = OIDCConfig(roles={role: (role, "all") for role in Role})
    assert [group for group in config.rank_groups() if group != "all"] == list(reversed(Role))
    assert config.rank_groups()["all"] == Role.ADMIN


def test_missing_extra_names_install_command(tmp_path: Path, capsys, monkeypatch) -> None:
    client = {"client_id": "id", "client_secret": SECRET}
    write_config(tmp_path / "a", f"http://{CLOSED_ADDRESS}", "https://sync.example", client)
    monkeypatch.delitem(sys.modules, "syncpoint._operations.server.access.oidc", raising=False)
    monkeypatch.setitem(sys.modules, "authlib.oidc.core", None)
    assert main(["serve", "--port", "0", "--config", str(tmp_path / "a/syncpoint.toml")]) == 2
    assert install_command("oidc") in capsys.readouterr().err


async def test_userinfo_verifies_only_its_own_address(site: Site, keys) -> None:
    site.provider.add_user("u-4", email="developers", email_verified=True)
    site.restart(groups_claim="email")
    site.provider.publish(keys[0])
    for address, user in (("on-call", ""), ("developers", "oidc:developers reader")):
        site.provider.reissue(keys[0], email=address, email_verified=None)
        await site.log_in("u-4")
        assert site.user == user


@pytest.mark.parametrize("user", ["oidc:Ann@example.com", "oidc:u-1"])
async def test_sessions_of_one_user_end_on_another_replica(
    site: Site, tmp_path: Path, capsys, user: str
) -> None:
    config = tmp_path / "laptop/syncpoint.toml"
    write_config(config.parent, site.provider.issuer, "https://sync.example", site.settings)

    async def revoke(name: str) -> None:
        async with Coordinator.from_config(config) as coordinator:
            assert await run_in_thread("token", "revoke", name, "--config", str(config)) == 0
            await synchronize(site.server.folder, coordinator._require_engine().log, SECRET)

    await site.log_in()
    await revoke("oidc:U-1")
    assert site.user
    await revoke(user)
    assert (await site.get("/sagas")).status_code == 401
    await run_in_thread("audit", "list", "--config", str(config))
    assert f"end sessions {user}" in capsys.readouterr().out

    next_second = int(time.time()) + 1  # cookies hold whole seconds
    await until(lambda: time.time() >= next_second)
    await site.log_in()
    assert site.user
    await revoke(user)
    assert not site.user


@pytest.mark.parametrize(
    ("suffix", "is_down", "level"),
    [
        ("", False, "ok"),
        ("/", False, "note"),
        ("/typo", False, "note"),
        ("", True, "note"),
    ],
)
def test_check_tests_issuer_and_host(
    tmp_path: Path, provider, capsys, suffix, is_down, level
) -> None:
    client = {"client_id": "id", "client_secret": SECRET}
    write_config(tmp_path / "a", provider.issuer + suffix, "https://sync.example", client)
    provider.is_down = is_down
    assert main(["check", "--json", "--config", str(tmp_path / "a/syncpoint.toml")]) == 0
    findings = json.loads(capsys.readouterr().out)["daemon"]["findings"]
    assert {x["subject"]: x["level"] for x in findings} == {"hosts": "note", "oidc": level}
