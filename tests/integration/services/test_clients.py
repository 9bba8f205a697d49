"""The same calls through httpx, requests and aiohttp, against a real service."""

from __future__ import annotations

import asyncio
import io
import socket
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import httpx
import pytest
import requests
import trustme
from fastapi import Request, Response
from urllib3 import Retry

from syncpoint import ConfigurationError, OutcomeUnknown, TransactionAborted
from syncpoint.http import Services
from syncpoint.participants.http.messages import CALL_HEADER, VOTES_HEADER
from syncpoint.participants.http.remote_service import Address
from tests.support.marks import long
from tests.support.participants.http.lossy_proxy import lossy_proxy
from tests.support.participants.http.services import SECRET, SETTINGS, Shop, serving
from tests.support.proxy import Fault, Proxy
from tests.support.servers.postgres import query

CLIENTS = ["requests", "aiohttp", long("httpx"), long("httpx-sync")]
CLIENT_ERRORS = (httpx.HTTPError, requests.RequestException, aiohttp.ClientError)
GIVE = "/give?amount=30"
TAKE = "UPDATE account SET balance = balance - 30 WHERE id = 'alice'"

each_client = pytest.mark.parametrize("client", CLIENTS)


async def transfer(
    shop: Shop, client: str, *paths: str, method: str = "POST", retries: Any = 0, **options: Any
) -> list[int | None]:
    """Debit alice and make the calls under a lock. Return each status, or None for an error."""
    url = str(shop.services._urls[0]).rstrip("/")
    statuses: list[int | None] = []

    def run_blocking() -> None:
        session: Any
        if client == "requests":
            session = requests.Session()
            session.trust_env = False
            session.mount("http://", shop.services.blocking.requests_adapter(max_retries=retries))
        else:
            transport = shop.services.blocking.transport()
            session = httpx.Client(transport=transport, follow_redirects=True, timeout=None)
        with session, shop.coordinator.blocking.lock("a"), shop.coordinator.blocking.transaction():
            shop.accounts.blocking.connection().execute(TAKE)
            for path in paths:
                try:
                    statuses.append(session.request(method, url + path, **options).status_code)
                except CLIENT_ERRORS:
                    statuses.append(None)

    if client in ("requests", "httpx-sync"):
        await asyncio.to_thread(run_blocking)
        return statuses
    session: Any
    if client == "aiohttp":
        session = aiohttp.ClientSession(middlewares=[shop.services.aiohttp_middleware()])
    else:
        transport = shop.services.transport()
        session = httpx.AsyncClient(transport=transport, follow_redirects=True, timeout=None)
    async with session, shop.coordinator.lock("a"), shop.coordinator.transaction():
        await shop.take()
        for path in paths:
            try:
                response = await session.request(method, url + path, **options)
            except CLIENT_ERRORS:
                statuses.append(None)
            else:
                await (response.read() if client == "aiohttp" else response.aread())
                statuses.append(response.status if client == "aiohttp" else response.status_code)
    return statuses


@pytest.fixture
async def proxy(shop: Shop) -> AsyncIterator[Proxy]:
    async with Proxy(httpx.URL(shop.url).port or 0) as proxy:
        shop.services._urls = (Address.parse(f"http://127.0.0.1:{proxy.port}"),)
        yield proxy


@each_client
async def test_votes_decide_the_outcome(shop: Shop, client: str) -> None:
    with pytest.raises(TransactionAborted, match="answered 503 after it had begun to work"):
        await transfer(shop, client, f"{GIVE}&status=503")
    assert await shop.settled() == (100, 100)
    assert await transfer(shop, client, GIVE) == [200]
    assert (shop.balances(), shop.in_doubt()) == ((70, 130), [])


@each_client
async def test_lost_response_raises_and_is_rolled_back(
    shop: Shop, proxy: Proxy, client: str
) -> None:
    proxy.on(b"/give", Fault.LOSE_ANSWER)
    assert await transfer(shop, client, GIVE, GIVE) == [None, 200]
    assert await shop.settled() == (70, 130)


@pytest.mark.parametrize("client", ["requests", "httpx", long("httpx-sync")])
async def test_lost_body_raises_and_is_rolled_back(shop: Shop, client: str) -> None:
    async with lossy_proxy(shop.url) as (proxy, url):
        shop.services._urls = (Address.parse(url),)
        proxy.bodies_to_lose = 1
        assert await transfer(shop, client, GIVE, "/give?amount=0&who=nobody") == [None, 200]
        assert await shop.settled() == (70, 100)


@each_client
async def test_dropped_headers_prevent_the_commit(shop: Shop, client: str) -> None:
    async with lossy_proxy(shop.url, VOTES_HEADER) as (proxy, url):
        shop.services._urls = (Address.parse(url),)
        with pytest.raises(TransactionAborted, match="without its votes"):
            await transfer(shop, client, GIVE)
        assert await shop.settled() == (100, 100)
        proxy.dropped = {CALL_HEADER.lower()}
        with pytest.raises(OutcomeUnknown, match="committed its work outside"):
            await transfer(shop, client, GIVE)
    assert await shop.settled() == (100, 130)


@each_client
async def test_outcome_is_unknown_only_if_request_was_sent(shop: Shop, client: str) -> None:
    async with lossy_proxy(shop.url, CALL_HEADER) as (proxy, url):
        shop.services._urls = (Address.parse(url),)
        proxy.loses_answers = proxy.refuses_orders = True
        with pytest.raises(OutcomeUnknown):
            await transfer(shop, client, GIVE)
    assert await transfer(shop, client, GIVE) == [None]  # the proxy has stopped


@each_client
async def test_redirect_carries_headers_only_to_services(shop: Shop, client: str) -> None:
    seen = []

    async def other(scope: Any, receive: Any, send: Any) -> None:
        seen.append([name for name, _ in scope["headers"] if name.startswith(b"syncpoint")])
        await Response(status_code=307, headers={"Location": shop.url + GIVE})(scope, receive, send)

    async with serving(other) as url:
        shop.payments.app.get("/give")(shop.payments.coordinator.transactional(shop.payments.give))
        shop.payments.app.post("/away")(lambda: Response(None, 303, {"Location": url}))
        shop.payments.app.post("/moved")(lambda: Response(None, 307, {"Location": "/away"}))
        assert await transfer(shop, client, "/moved") == [200]
    assert seen == [[]]
    assert shop.payments.asked == ["/moved", "/away", "/give", "/.syncpoint"]
    assert await shop.settled() == (70, 130)


@pytest.mark.parametrize("client", ["requests", "aiohttp", "httpx", "httpx-sync"])
async def test_redirect_to_unlisted_url_aborts_if_a_write_would_follow(
    shop: Shop, client: str
) -> None:
    methods = []

    async def unlisted(scope: Any, receive: Any, send: Any) -> None:
        methods.append(scope["method"])
        await Response()(scope, receive, send)

    repeated = [("POST", 307), ("POST", 308), ("PUT", 301), ("DELETE", 307)]
    harmless = [("POST", 301), ("POST", 302), ("POST", 303), ("PUT", 303), ("GET", 307)]
    (repeated if client == "aiohttp" else harmless).append(("PUT", 302))
    async with serving(unlisted) as url:

        @shop.payments.app.api_route("/moved", methods=["GET", "POST", "PUT", "DELETE"])
        async def moved(status: int) -> Response:
            return Response(None, status, {"Location": f"{url}/v2?token=hidden"})

        for method, status in repeated:
            with pytest.raises(TransactionAborted, match=f"to {url}/v2, .* add that URL") as raised:
                await transfer(shop, client, f"/moved?status={status}", method=method)
            assert not raised.value.retryable
        assert (methods, await shop.settled()) == ([], (100, 100))
        for method, status in harmless:
            assert await transfer(shop, client, f"/moved?status={status}", method=method) == [200]
            query(shop.databases[0], "UPDATE account SET balance = 100")
    assert methods == ["GET"] * len(harmless)


async def test_redirect_for_a_trailing_slash_behind_a_proxy_names_the_path(shop: Shop) -> None:
    shop.payments.app.post("/items/")(lambda: None)
    async with serving(Response()) as inner_url:
        # Starlette builds the new URL from the host that a proxy has given it.
        headers = {"Host": inner_url.removeprefix("http://")}
        with pytest.raises(TransactionAborted, match="request the path /items/ instead"):
            await transfer(shop, "requests", "/items", headers=headers)


@pytest.mark.parametrize("client", ["requests", "aiohttp"])
async def test_automatic_retry_takes_effect_once(shop: Shop, proxy: Proxy, client: str) -> None:
    shop.payments.app.put("/give")(shop.payments.coordinator.transactional(shop.payments.give))
    shop.payments.app.put("/connect")(lambda: None)
    proxy.on(b"/give", Fault.LOSE_ANSWER)
    assert await transfer(shop, client, "/connect", GIVE, method="PUT", retries=1) == [200, 200]
    assert shop.payments.asked.count("/give") == 2
    assert await shop.settled() == (70, 130)


async def test_requests_status_retry_sees_every_vote(shop: Shop) -> None:
    bodies = []

    @shop.payments.app.post("/busy")
    async def busy(request: Request) -> Response:
        bodies.append(await request.body())
        return Response(status_code=503)

    retries = Retry(2, status_forcelist=[503], allowed_methods=None)
    with pytest.raises(TransactionAborted, match="answered 503 after it had begun to work"):
        await transfer(shop, "requests", f"{GIVE}&status=503", retries=retries)
    assert shop.payments.asked.count("/give") == 1
    body = io.BytesIO(b"body")
    assert await transfer(shop, "requests", "/busy", retries=retries, data=body) == [None]
    assert bodies == [b"body"] * 3
    retries = retries.new(raise_on_status=False)
    assert await transfer(shop, "requests", "/busy", retries=retries) == [503]


async def test_requests_digest_authentication_stays_in_transaction(shop: Shop) -> None:
    @shop.payments.app.post("/digest")
    async def digest(request: Request) -> Response:
        if "Authorization" not in request.headers:
            return Response(None, 401, {"WWW-Authenticate": 'Digest realm="a", nonce="b"'})
        return Response(status_code=200 if CALL_HEADER in request.headers else 400)

    auth = requests.auth.HTTPDigestAuth("user", "password")
    assert await transfer(shop, "requests", "/digest", auth=auth, stream=True) == [200]


def test_requests_retries_refused_connection_with_generator_body() -> None:
    attempts = []

    class CountingRetry(Retry):
        def sleep(self, response: Any = None) -> None:
            attempts.append(self.total)

    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{not_listening.getsockname()[1]}"
        services = Services("services", url, secret=SECRET)
        adapter = services.blocking.requests_adapter(max_retries=CountingRetry(2))
        with pytest.raises(requests.ConnectionError):
            adapter.send(requests.Request("POST", url, data=iter([b"body"])).prepare())
    assert attempts == [1, 0]


def test_requests_adapter_rejects_hidden_retries() -> None:
    services = Services("services", "http://127.0.0.1", secret=SECRET)
    with pytest.raises(ConfigurationError, match="pass max_retries to requests_adapter"):
        services.blocking.requests_adapter(requests.adapters.HTTPAdapter(max_retries=3))


async def test_aiohttp_raise_for_status_follows_the_votes(shop: Shop) -> None:
    with pytest.raises(TransactionAborted, match="answered 503 after it had begun to work"):
        await transfer(shop, "aiohttp", f"{GIVE}&status=503", raise_for_status=True)
    assert await shop.settled() == (100, 100)


async def test_aiohttp_cancelled_call_is_rolled_back(shop: Shop, proxy: Proxy) -> None:
    url = f"http://127.0.0.1:{proxy.port}{GIVE}"
    session = aiohttp.ClientSession(middlewares=[shop.services.aiohttp_middleware()])
    async with session, shop.coordinator.transaction():
        call = asyncio.ensure_future(session.post(url))

        async def cancel() -> None:
            shop.payments.before = None
            call.cancel()

        shop.payments.before = cancel
        with pytest.raises(asyncio.CancelledError):
            await call
        await (await session.post(url)).read()
    assert await shop.settled() == (100, 130)


@pytest.mark.parametrize(
    ("base", "url", "is_service"),
    [
        ("http://Pay.test:80/a/", "http://user:pw@pay.test/a?b", True),
        ("http://pay.test/a", "http://pay.test/ab", False),
        ("http://pay.test//a/./b/../c//", "http://pay.test//a/c/d", True),
        ("http://pay.test/a//b", "http://pay.test/a//b/c", True),
        ("http://[0:0:0:0:0:0:0:1]", "http://[::1]/a", True),
        ("http://pay.test", "https://pay.test", False),
        ("http://pay.test", "http://pay.test:81", False),
        ("http://[::1]:81/é b", "http://[::1]:81/%C3%A9%20b/c", True),
        ("http://straße.test", "http://xn--strae-oqa.test/a", True),
    ],
)
def test_url_matching_ignores_spelling(base: str, url: str, is_service: bool) -> None:
    assert (Services("s", base, secret=SECRET)._find_base_url(url) is not None) is is_service


async def test_second_phase_verifies_certificates(tmp_path: Any) -> None:
    authority, path = trustme.CA(), str(tmp_path / "ca.pem")
    authority.cert_pem.write_to_path(path)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(tls)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"SecondPhase")
        writer.write(b"HTTP/1.1 418 \r\nContent-Length: 0\r\n\r\n")
        await reader.read()
        writer.transport.abort()

    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=tls) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        for verify in True, False, path, ssl.create_default_context(cafile=path):
            [finding] = await Services("s", url, secret=SECRET, verify=verify).check(None, SETTINGS)
            assert ("CERTIFICATE_VERIFY_FAILED" if verify is True else "418") in finding.message


WITHOUT_OTHERS = """
import asyncio, sys
client, log, url, secret = sys.argv[1:]
sys.modules.update(dict.fromkeys({"httpx", "requests", "aiohttp"} - {client}))
from syncpoint import Coordinator
from syncpoint.http import Services
services = Services("alone", url, secret=secret)
coordinator = Coordinator(log, cluster="shop", participants=[services])
async def main():
    import aiohttp
    session = aiohttp.ClientSession(middlewares=[services.aiohttp_middleware()])
    async with session, coordinator, coordinator.transaction():
        await (await session.post(url + "/give?amount=30")).read()
if client == "aiohttp":
    asyncio.run(main())
else:
    import requests
    with requests.Session() as session, coordinator.blocking, coordinator.blocking.transaction():
        session.trust_env = False
        session.mount(url, services.blocking.requests_adapter())
        session.post(url + "/give?amount=30")
"""


@pytest.mark.parametrize("client", ["requests", long("aiohttp")])
async def test_client_needs_no_other_client(shop: Shop, tmp_path: Any, client: str) -> None:
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    command = [sys.executable, "-c", WITHOUT_OTHERS, client, log, shop.url, SECRET]
    await asyncio.to_thread(subprocess.run, command, check=True)
    assert shop.payments.asked == ["/give", "/.syncpoint"]
    assert await shop.settled() == (100, 130)
