"""A Python LRA participant: outcomes of endpoints, access to callbacks, and connections."""

from __future__ import annotations

import asyncio
import gc
import os
import ssl
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import django.http
import django.views
import flask
import httpx
import pytest
import trustme
import werkzeug.exceptions
from django.urls import ResolverMatch
from fastapi import Depends, FastAPI, HTTPException, Response

from syncpoint import ConfigurationError, lra
from syncpoint.participants.lra.context import is_endpoint, shows_error
from tests.support.operations.lra.service import running_service
from tests.support.participants.http.services import serving
from tests.support.waiting import until


@pytest.fixture
async def service(tmp_path):
    async with running_service(tmp_path) as service:

        @service.fastapi.post("/work")
        @service.stock.action
        async def work():
            service.calls.append("work")

        yield service


async def assert_outcomes(service, statuses):
    for path, status in statuses.items():
        service.calls.clear()
        assert (await service.http.post(path)).status_code == status, path
        assert service.calls == ["complete" if status < 400 else "compensate"], path


async def test_fastapi_error_status_cancels_action(service):
    def decline(response: Response):
        response.status_code = HTTPStatus.PAYMENT_REQUIRED

    def fail():
        raise HTTPException(402)

    async def succeed():
        return "text"

    for path, function, options in [
        ("/injected", decline, {}),
        ("/raised", fail, {}),
        ("/returned", lambda: Response(status_code=402), {}),
        ("/dependency", succeed, {"dependencies": [Depends(decline)]}),
        ("/declared", succeed, {"status_code": 402}),
        ("/invalid", succeed, {"response_model": int}),
        ("/created", succeed, {"status_code": 201}),
    ]:
        service.fastapi.post(path, **options)(service.stock.action(function))
    declined = ("/injected", "/raised", "/returned", "/dependency", "/declared")
    await assert_outcomes(
        service, dict.fromkeys(declined, 402) | {"/created": 201, "/invalid": 500}
    )


async def test_flask_error_status_cancels_action(service):
    views = {
        "/text": lambda: ("no", "402 PAYMENT REQUIRED"),
        "/enum": lambda: ("no", HTTPStatus.PAYMENT_REQUIRED, {}),
        "/headers": lambda: (flask.Response(status=402), {"Retry-After": "1"}),
        "/aborted": lambda: flask.abort(flask.Response(status=402)),
        "/hook": lambda: "yes",
    }
    for path, view in (views | {"/none": lambda: None, "/created": lambda: ("yes", "201")}).items():
        service.flask.add_url_rule(path, path, service.stock.action(view), methods=["POST"])

    @service.flask.after_request
    def decline(response):
        if flask.request.path == "/hook":
            response.status_code = 402
        return response

    service.serve_wsgi(service.flask)
    await assert_outcomes(service, dict.fromkeys(views, 402) | {"/none": 500, "/created": 201})


def test_error_results_are_recognized_without_middleware():
    django_error = django.http.HttpResponse(status=402, content_type="text/plain", charset="utf-8")
    for result in (("no", "402 PAYMENT REQUIRED"), django_error, werkzeug.exceptions.Conflict()):
        assert shows_error(result, ())
    with flask.Flask("stock").test_request_context():
        assert shows_error(("no", "402"), ())
    assert shows_error({}, [Response(status_code=402)])
    for result in (None, "402", ("yes", "4020"), ("yes", {}), (Response(status_code=402), 200)):
        assert not shows_error(result, [django_error])


async def test_tuple_of_data_closes_action(service):
    for path, function in {"/number": lambda: ("desk", 450), "/text": lambda: ("a", "450")}.items():
        service.fastapi.post(path)(service.stock.action(function))
    await assert_outcomes(service, {"/number": 200, "/text": 200})

    @service.stock.action
    async def ship(address):
        return lra.current().id, address

    for address in ("450", "404 Main Street"):
        action, _ = await ship(address)
        assert await service.stock.status(action) == "Closed"


def test_django_views_are_endpoints():
    class Orders(django.views.View):
        def post(self, request): ...

        def helper(self, request): ...

    request = object.__new__(django.http.HttpRequest)  # its constructor needs global settings
    request.resolver_match = ResolverMatch(Orders.as_view(), (), {})
    assert is_endpoint(Orders.post, [request], {"REQUEST_METHOD": "POST"})
    assert not is_endpoint(Orders.helper, [request], {"REQUEST_METHOD": "POST"})


async def test_helper_closes_its_action_on_return(service):
    @service.stock.action
    async def helper():
        return lra.current().id

    @service.fastapi.post("/outer", status_code=402)
    async def outer():
        return await service.stock.status(await helper())

    assert (await service.http.post("/outer")).json() == "Closed"


@pytest.mark.parametrize("interface", ["asgi", "wsgi"])
async def test_endpoint_fails_if_its_action_is_cancelling(service, interface):
    loop = asyncio.get_running_loop()

    @service.stock.action
    def slow():
        asyncio.run_coroutine_threadsafe(service.start_cancelling(lra.current().id), loop).result()
        return "placed"

    service.fastapi.post("/slow")(slow)
    service.flask.post("/slow")(slow)
    if interface == "wsgi":
        service.serve_wsgi(service.flask)
    response = await service.http.post("/slow")
    assert (response.status_code, "it is Cancelling" in response.text) == (412, True)


async def test_token_goes_only_to_configured_coordinators(service):
    action, other = await service.begin(), service.others.url
    uid = action.rpartition("/")[2]
    for header, status in {
        f"{other}/unknown": 403,
        f"{other}/{uid}": 403,
        f"{service.coordinator_url}@{other.removeprefix('http://')}/{uid}": 403,
        f"{service.coordinator_url}/../api/{uid}": 403,
        f"{service.coordinator_url}/..": 400,
        f"{service.coordinator_url}/recovery": 400,
        f"{action}%2fcancel": 400,
        "nonsense": 400,
    }.items():
        assert (await service.post("/work", header)).status_code == status, header
        callback = {"Long-Running-Action": header}
        response = await service.http.put(service.stock._links.compensate, headers=callback)
        assert response.status_code == status, header
    assert service.calls == []
    decoys = {f"Long-Running-Action-{name}": f"{other}/a/b" for name in ("Parent", "Recovery")}
    assert (await service.post("/work", action, decoys)).is_success
    assert await service.stock.cancel(f"{other}/{uid}") == "Cancelled"
    assert service.others.calls == []


async def test_participant_accepts_another_name_of_its_coordinator(service):
    action = await service.daemon.begin()
    assert not action.startswith(service.coordinator_url)
    assert (await service.post("/work", action)).is_success
    assert await service.stock.cancel(action) == "Cancelled"
    assert service.calls == ["work", "compensate"]


async def test_other_coordinator_gets_its_own_token(service):
    url = service.others.url
    service.others.answers["1 status"] = [(200, "Active")]
    for token in ("", "other"):
        stock = service.create_participant(other_coordinators={url: token})
        assert await stock.status(f"{url}/1") == "Active"
    sent = [call.headers.get("authorization") for call in service.others.calls]
    assert sent == [None, "Bearer other"]


@pytest.mark.parametrize("interface", ["asgi", "wsgi"])
async def test_callbacks_run_only_when_due(service, interface):
    if interface == "wsgi":
        service.serve_wsgi(service.flask)
    service.stock.after(lambda action: service.calls.append(action.status))

    async def call(task, action, prefix=""):
        headers = {"Long-Running-Action": action, "Long-Running-Action-Ended": action}
        path = f"{prefix}/.lra/stock/{task}"
        return (await service.http.put(path, headers=headers, content="Closed")).status_code

    active, closed, cancelled, cancelling = [await service.begin() for _ in range(4)]
    nested = await service.begin(ParentLRA=active)
    await service.daemon.close_action(closed)
    await service.daemon.close_action(nested)
    await service.daemon.cancel(cancelled)
    await service.start_cancelling(cancelling)
    for task, actions in {
        "compensate": (active, closed, nested),
        "complete": (active, cancelled, cancelling),
        "after": (active, cancelling, nested.partition("?")[0]),
    }.items():
        assert [await call(task, action) for action in actions] == [412] * 3, task
    assert await call("compensate", f"{service.coordinator_url}/{'0' * 32}") == 503
    assert await call("compensate", cancelling, "/api") == 404
    assert await call("compensate", cancelled) == await call("complete", closed) == 200
    assert service.calls == []
    assert await call("compensate", cancelling) == await call("after", cancelled) == 200
    assert service.calls == ["compensate", "Cancelled"]


async def test_callback_gets_the_action_as_its_coordinator_issued_it(service):
    received = []
    service.stock.compensate(received.append)
    parent = await service.begin()
    nested = await service.begin(ParentLRA=parent)
    for action in (nested, parent):
        await service.start_cancelling(action)
    base, _, uid = parent.rpartition("/")
    for id in (f"{parent}?page=1", f"{base}/{uid.upper()}", nested.partition("?")[0]):
        headers = {"Long-Running-Action": id, "Long-Running-Action-Parent": f"{base}/other"}
        assert (await service.http.put(service.stock._links.compensate, headers=headers)).is_success
    assert received == [lra.Action(parent), lra.Action(parent), lra.Action(nested, parent)]


async def test_repeated_end_asks_for_status_if_412_names_none(service):
    service.others.answers["1 close"] = service.others.answers["1 cancel"] = [(412, "has ended")]
    service.others.answers["1 status"] = [(200, "Closed")]
    stock = service.create_participant(coordinator=service.others.url)
    assert await stock.close(f"{service.others.url}/1") == "Closed"
    with pytest.raises(lra.ActionRefused, match="cannot cancel: it is Closed"):
        await stock.cancel(f"{service.others.url}/1")


@pytest.mark.parametrize(
    ("status", "task", "body", "expected"),
    [
        ("Cancelled", "compensate", "", ["compensate"]),
        ("Closed", "complete", "", ["complete"]),
        ("Closing", "after", "FailedToClose", ["FailedToClose"]),
        ("Cancelling", "after", "Cancelled", ["Cancelled"]),
        ("Closed", "compensate", "", []),
        ("Active", "compensate", "", []),
        ("Cancelled", "complete", "", []),
        ("Cancelling", "after", "Closed", []),
        ("Active", "after", "Closed", []),
    ],
)
async def test_retried_callback_of_narayana_runs_if_the_action_ends_that_way(
    status, task, body, expected
):
    """Narayana 1.0.3 retries the first four callbacks while it reports these statuses."""
    calls, coordinator = [], FastAPI()
    coordinator.get("/0_ffff_1/status")(lambda: status)
    async with serving(coordinator) as url:
        stock = lra.Participant("stock", coordinator=url, url="http://stock")
        for name in ("complete", "compensate", "after"):
            getattr(stock, name)(lambda action: calls.append(action.status or task))
        transport = httpx.ASGITransport(lra.LRAMiddleware(FastAPI(), participants=[stock]))
        header = "Long-Running-Action-Ended" if task == "after" else "Long-Running-Action"
        async with httpx.AsyncClient(transport=transport) as http:
            link, headers = getattr(stock._links, task), {header: f"{url}/0_ffff_1"}
            response = await http.put(link, headers=headers, content=body)
    assert (response.status_code, calls) == (200 if expected else 412, expected)


async def test_nested_action_gets_all_callbacks(service):
    service.stock.after(lambda action: service.calls.append(action.status))
    for verb, expected in (("close", ["Closed"]), ("cancel", ["compensate", "Cancelled"])):
        service.calls.clear()
        parent = await service.begin()
        nested = await service.begin(ParentLRA=await service.begin(ParentLRA=parent))
        await service.post("/work", nested)
        assert await service.stock.close(nested) == "Closed"
        await getattr(service.stock, verb)(parent)
        await until(lambda last=expected[-1]: last in service.calls)
        assert service.calls == ["work", "complete", *expected]


async def test_callbacks_reach_mounted_application(service):
    stock = service.create_participant(url=f"{service.url}/shop")
    stock.compensate(lambda action: service.calls.append("mounted"))
    service.app = FastAPI()
    service.app.mount("/shop", lra.LRAMiddleware(FastAPI(), participants=[stock]))
    assert await stock.cancel((await stock.begin()).id) == "Cancelled"
    assert service.calls == ["mounted"]


class Cancelling(BaseHTTPRequestHandler):
    """A coordinator that, like 0.2.0, answers every close with `200 Cancelling`."""

    protocol_version = "HTTP/1.1"

    def do_PUT(self):
        self.server.peers.append(self.client_address)
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nCancelling")

    do_GET = do_PUT


@pytest.fixture
def tls_server(tmp_path):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    with ThreadingHTTPServer(("127.0.0.1", 0), Cancelling) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.peers, server.ca = [], tmp_path / "ca.pem"
        server.url = f"https://127.0.0.1:{server.server_port}/lra-coordinator"
        authority.cert_pem.write_to_path(server.ca)
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield server
        server.shutdown()


def connect(server, **options):
    return lra.Participant("stock", coordinator=server.url, url="http://127.0.0.1", **options)


async def test_close_raises_on_200_cancelling(tls_server):
    with pytest.raises(lra.ActionRefused, match="cannot close: it is Cancelling"):
        await connect(tls_server, ca=tls_server.ca).close(f"{tls_server.url}/1")


async def test_private_ca_is_trusted_through_system_store(tls_server, monkeypatch):
    with pytest.raises(lra.ActionRefused, match=r"CERTIFICATE_VERIFY_FAILED.*set `ca`"):
        await connect(tls_server).status(f"{tls_server.url}/1")
    with pytest.raises(ConfigurationError, match="give a PEM file"):
        connect(tls_server, ca=tls_server.ca.with_name("missing.pem"))
    monkeypatch.setenv("SSL_CERT_FILE", str(tls_server.ca))
    assert await connect(tls_server).status(f"{tls_server.url}/1") == "Cancelling"


def test_connection_is_reused_within_its_event_loop_and_closed_with_it(tls_server):
    stock = connect(tls_server, ca=tls_server.ca)

    async def request_status():
        for _ in range(3):
            await stock.status(f"{tls_server.url}/1")

    for _ in range(2):
        asyncio.run(request_status())
    gc.collect()  # an unclosed connection would warn, which fails the test
    assert [tls_server.peers.count(peer) for peer in tls_server.peers] == [3] * 6


def test_connection_is_shared_by_threads_but_not_with_forked_child(tls_server):
    client = connect(tls_server, ca=tls_server.ca)._client

    def request_status():
        return client.run_blocking(client.status(f"{tls_server.url}/1"))

    request_status()
    thread = threading.Thread(target=request_status)
    thread.start()
    thread.join()
    if (child := os.fork()) == 0:
        try:
            request_status()
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    first, second, forked = tls_server.peers
    assert first == second != forked
