"""The Django guide's files and commands, added to a project with `ATOMIC_REQUESTS`."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.integration.howto.page import blocks, guide, snippets
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.django_app_project import AppProject
from tests.support.marks import long
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import PATIENCE, until_blocking

GUIDE = guide("django")
MIGRATE, WORKER = (line.split() for line in blocks(GUIDE, "sh")[0].splitlines())
MAX_SETUP_LINES = 5

EXISTING = {
    "shop/settings.py": """
        ROOT_URLCONF = "orders.urls"
        MIDDLEWARE.remove("django.middleware.csrf.CsrfViewMiddleware")
    """,
    "orders/models.py": """
        from django.db import models

        class Order(models.Model):
            item = models.TextField()
            status = models.TextField(default="new")
            indexed = models.BooleanField(default=False)
            reserved = models.BooleanField(null=True)
    """,
    "orders/payments.py": """
        from orders.models import Order

        class Declined(Exception):
            pass

        def charge(order_id, key):
            item = Order.objects.get(pk=order_id).item
            if item == "yacht":
                raise Declined
            with open("charges", "a") as file:
                print(item, file=file)
    """,
    "orders/urls.py": """
        from django.http import HttpResponse
        from django.urls import path
        from orders import stock, views

        def place_and_fail(request):
            views.place(request)
            raise RuntimeError("a later part of the view fails")

        def reserve(request, pk):
            stock.reserve(pk)
            return HttpResponse()

        urlpatterns = [
            path("orders", views.place),
            path("failing", place_and_fail),
            path("reserve/<int:pk>", reserve),
        ]
    """,
    "orders/tests.py": """
        from django.test import TransactionTestCase

        class ExistingTest(TransactionTestCase):
            def test_order_is_placed(self):
                self.assertEqual(self.client.post("/orders", {"item": "test"}).status_code, 201)
    """,
}

STOCK_SERVICE = """
    import json, os
    from syncpoint import Coordinator
    from syncpoint.http import WSGITransactionMiddleware
    from syncpoint.postgres import PostgreSQL

    stock = PostgreSQL("stock", os.environ["STOCK_DATABASE"])
    coordinator = Coordinator(os.environ["SHOP_DATABASE"], cluster="shop", participants=[stock])

    @coordinator.transactional(propagation="mandatory")
    def reserve(environ, start_response):
        order = json.loads(environ["wsgi.input"].read())["order"]
        stock.blocking.connection().execute("INSERT INTO entry (note) VALUES (%s)", [str(order)])
        start_response("201 Created" if order == 1 else "409 Conflict", [])
        return [b""]

    secret = os.environ["SHOP_SECRET"]
    app = WSGITransactionMiddleware(reserve, coordinator=coordinator, secret=secret)
"""


def create_project(directory: Path, url: str, topic: str = "orders") -> AppProject:
    project = AppProject(directory, url)
    project.environment["STOCK_URL"] = f"http://{CLOSED_ADDRESS}"
    project.environment["SHOP_SECRET"] = "sixteen-characters-or-more"
    # Other tests share the broker, so the topic and the group get unique names.
    text = GUIDE.replace('"orders"', f'"{topic}"').replace('"search"', f'"{topic}"')
    for name, code in (*EXISTING.items(), *snippets(text)):
        project.append(name, code)
    project.manage("makemigrations", "orders")
    project.run(*MIGRATE)
    return project


@pytest.fixture
def listeners() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Sockets for gunicorn to inherit, on which requests wait until it has started."""
    address = ("127.0.0.1", 0)
    with socket.create_server(address) as first, socket.create_server(address) as second:
        yield first, second


def format_url(listener: socket.socket) -> str:
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def serve(project: AppProject, application: str, listener: socket.socket):
    options = ["--preload", "--threads", "4", "--bind", f"fd://{listener.fileno()}"]
    return project.running("gunicorn", *options, application, pass_fds=[listener.fileno()])


def test_guide_has_five_lines_of_setup_and_defines_each_file_once():
    files = dict(snippets(GUIDE))
    assert len(files) == len(snippets(GUIDE))
    setup = [line for line in files["shop/settings.py"].splitlines() if line]
    assert len(setup) <= MAX_SETUP_LINES


@pytest.mark.parametrize("runner", ["django", long("pytest")])
def test_guide_tests_pass_and_leave_real_database_unchanged(runner, stock_server, tmp_path):
    url = new_database(stock_server)
    project = create_project(tmp_path, url)
    if runner == "django":
        assert "Ran 4 tests" in project.manage("test", "--no-input")
    else:
        files = ["orders/tests.py", "orders/test_orders.py"]
        project.environment["PYTEST_ADDOPTS"] = "-p no:schemathesis"  # ours disables pytest-django
        assert "4 passed" in project.run("pytest", "--ds=shop.settings", "--no-migrations", *files)
    for table in ("syncpoint.log", "syncpoint_outbox", "syncpoint_saga_outbox"):
        assert query(url, f"TABLE {table}") == []
    assert not (tmp_path / "charges").exists()


def test_guide_runs_under_gunicorn_and_worker(
    stock_server, second_database, broker, topic, listeners, tmp_path
):
    url = new_database(stock_server)
    shop, stock = listeners
    project = create_project(tmp_path, url, topic)
    project.append("stock_service.py", STOCK_SERVICE)
    project.environment |= {
        "STOCK_URL": format_url(stock),
        "STOCK_DATABASE": second_database,
        "SHOP_DATABASE": url,
    }
    with (
        serve(project, "stock_service:app", stock),
        serve(project, "shop.wsgi", shop),
        httpx.Client(base_url=format_url(shop), timeout=PATIENCE) as client,
    ):
        for item in ("desk", "yacht"):
            order = client.post("/orders", data={"item": item}).json()["id"]
            assert client.post(f"/reserve/{order}").status_code == 200
        assert client.post("/failing", data={"item": "lost"}).status_code == 500
        until_blocking(lambda: query(second_database, "SELECT note FROM entry") == [("1",)])
    orders = "SELECT item, status, indexed, reserved FROM orders_order ORDER BY id"
    assert query(url, orders) == [("desk", "new", False, True), ("yacht", "new", False, False)]

    project.environment["KAFKA_SERVERS"] = broker.bootstrap_servers
    finished = [("desk", "accepted", True, True), ("yacht", "cancelled", True, False)]
    charges = tmp_path / "charges"
    with project.running(*WORKER) as worker:
        until_blocking(
            lambda: worker.poll() or (query(url, orders) == finished and charges.exists())
        )
    assert charges.read_text() == "desk\n"
    records = asyncio.run(read_committed(broker.bootstrap_servers, topic))
    assert sorted(json.loads(record.value)["id"] for record in records) == [1, 2]
