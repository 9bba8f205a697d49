"""Each web guide's application, with a user lookup, under a burst of three times its pool.

The first requests wait in the lookup until they hold the whole pool.
"""

from __future__ import annotations

import asyncio
import runpy
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any

import httpx
import pytest
from fastapi import Depends, FastAPI
from sqlalchemy import text
from sqlalchemy.orm import Session

from syncpoint.participants.kafka.embedded import Brokers
from tests.integration.howto.serving import ExampleDatabases, load, serving
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE

POOL = 15
"""SQLAlchemy's default `pool_size` and `max_overflow`."""
BURST = range(3 * POOL)
LOAD_USER = text("SELECT id FROM account LIMIT 1")

DJANGO_PROJECT = """
import threading
from itertools import count

import django_app
from django.conf import settings
from django.core.wsgi import get_wsgi_application

arrivals = count()
full_pool = threading.Barrier(2)


def load_user(get_response):
    def respond(request):
        django_app.Account.objects.first()
        if next(arrivals) < 2:
            full_pool.wait(60)
        return get_response(request)

    return respond


settings.DATABASES["default"].update(CONN_MAX_AGE=0, OPTIONS={"pool": {"min_size": 2}})
settings.MIDDLEWARE.append(f"{__name__}.load_user")
django_app.transfer = django_app.coordinator.transactional(timeout=60)(
    django_app.transfer.__wrapped__
)
wsgi = get_wsgi_application()
"""


def create_order(number: int) -> dict[str, Any]:
    return {"source": f"a{number % 10}", "target": "bob", "amount": 1}


async def send_burst(app: FastAPI, get_session: Any, endpoint: Any, send: Any) -> None:
    """Serve an endpoint at /burst/ID after a dependency that reads with the request's session."""
    arrivals = count()
    full_pool = asyncio.Barrier(POOL)

    async def load_user(session: Any = Depends(get_session)) -> None:  # noqa: B008
        await session.execute(LOAD_USER)
        if next(arrivals) < POOL:
            await asyncio.wait_for(full_pool.wait(), PATIENCE)

    app.post("/burst/{id}", dependencies=[Depends(load_user)])(endpoint)
    async with (
        app.router.lifespan_context(app),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client,
    ):
        responses = await asyncio.gather(*(send(client, f"/burst/{n}", n) for n in BURST))
    assert [each.text for each in responses if each.status_code != 200] == []


async def test_session_and_outbox_serve_a_burst(
    shop: ExampleDatabases, broker: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = shop.urls[0]
    query(url, "DROP TABLE IF EXISTS orders, syncpoint_outbox")
    query(url, "CREATE TABLE orders (id text PRIMARY KEY, quantity integer)")
    monkeypatch.setenv("DATABASE_URL", url)
    monkeypatch.setenv("KAFKA_SERVERS", broker.bootstrap_servers)
    service = runpy.run_path(str(Path(__file__).with_name("session_shop.py")))
    await service["events"]._outbox.create()
    await send_burst(
        service["app"],
        service["get_session"],
        service["place_order"],
        lambda client, path, _: client.post(path, params={"quantity": 1}),
    )
    for table in ("orders", "syncpoint_outbox"):
        assert query(url, f"SELECT count(*) FROM {table}") == [(len(BURST),)]
        query(url, f"DROP TABLE {table}")


@pytest.mark.parametrize("name", ["transfer", "pay"])
async def test_fastapi_guide_serves_a_burst(
    shop: ExampleDatabases, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    example = load("fastapi_app", shop, monkeypatch)
    patient = example.coordinator.transactional(timeout=PATIENCE)

    def send(client: httpx.AsyncClient, path: str, number: int) -> Any:
        order = create_order(number)
        headers = {"Idempotency-Key": str(number), "X-User": order["source"]}
        return client.post(path, params=order, json=order, headers=headers)

    endpoint = patient(getattr(example, name).__wrapped__)
    await send_burst(example.app, example.get_session, endpoint, send)
    assert sum(shop.entries().values()) == len(BURST)


@pytest.mark.parametrize("name", ["flask_app", "flask_factory"])
def test_flask_guide_serves_a_burst(
    shop: ExampleDatabases, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    example = load(name, shop, monkeypatch)
    arrivals = count()
    full_pool = threading.Barrier(POOL)

    def load_user(session: Any) -> None:
        session.execute(LOAD_USER)
        if next(arrivals) < POOL:
            full_pool.wait(PATIENCE)

    def load_user_and_close() -> None:
        with Session(example.engine) as session:
            load_user(session)

    if name == "flask_app":
        app, coordinator, engines = example.app, example.coordinator, [example.engine]
        example.transfer = coordinator.transactional(timeout=PATIENCE)(example.transfer.__wrapped__)
        app.before_request(load_user_and_close)
    else:
        app = example.create_app()
        coordinator = app.extensions["syncpoint"]
        with app.app_context():
            engines = list(example.db.engines.values())
        app.before_request(lambda: load_user(example.db.session))

    def send(number: int) -> int:
        order = create_order(number)
        path = "/transfers"
        if name == "flask_factory":
            path = f"/accounts/{order['source']}/transfers"
            order["id"] = str(number)
        headers = {"Idempotency-Key": str(number)}
        return int(app.test_client().post(path, json=order, headers=headers).status_code)

    with coordinator.blocking, ThreadPoolExecutor(len(BURST)) as threads:
        statuses = set(threads.map(send, BURST))
    for engine in engines:
        engine.dispose()
    assert statuses == {200} and len(shop.entries()) == len(BURST)


def test_django_guide_serves_a_burst(shop: ExampleDatabases) -> None:
    (shop.folder / "pooled.py").write_text(DJANGO_PROJECT)
    command = ["gunicorn", "--threads", "6", "pooled:wsgi"]
    with (
        serving(shop, command, socket_option="--bind=fd://{}", folder=shop.folder) as server,
        ThreadPoolExecutor(6) as threads,
    ):
        responses = threads.map(
            lambda n: server.post("/transfers", str(n), **create_order(n)), range(6)
        )
        assert {each.status_code for each in responses} == {200}
    assert len(shop.entries()) == 6
