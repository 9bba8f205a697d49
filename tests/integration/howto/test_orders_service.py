"""The example order service under uvicorn, on a PostgreSQL without prepared transactions."""

from __future__ import annotations

import runpy
import shlex
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import httpx
import psycopg
import pytest
import uvicorn

from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.howto import page
from tests.integration.howto.serving import (
    EXAMPLES,
    TIMEOUT,
    example_environment,
    kill_all,
    running,
)
from tests.support.servers.postgres import query
from tests.support.waiting import until, until_blocking

SERVICE = EXAMPLES / "orders_service"
README = (SERVICE / "README.md").read_text()
STOCK = "SELECT stock FROM product WHERE sku = 'chair'"
STATUSES = "SELECT status, count(*) FROM customer_order WHERE sku = 'chair' GROUP BY status"


def documented(command):
    assert f"{command}\n" in README
    return shlex.split(command)


class Payments:
    """The example's payment provider. While `hold` is set, it charges but does not respond."""

    def __init__(self):
        module = runpy.run_path(str(SERVICE / "fake_payments.py"))
        self.app, self.charges = module["app"], module["charges"]
        self.calls = 0
        self.hold = False
        self.running = self.most_running = 0

    async def __call__(self, scope, receive, send):
        async def send_when_released(message):
            await until(lambda: not self.hold)
            self.running -= message["type"] == "http.response.start"
            await send(message)

        self.calls += 1
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        await self.app(scope, receive, send_when_released)


@pytest.fixture(scope="module")
def payments():
    payments = Payments()
    config = uvicorn.Config(payments, lifespan="off", log_config=None, ws="none")
    server = uvicorn.Server(config)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        payments.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        yield payments
        payments.hold, server.should_exit = False, True
        thread.join()


@pytest.fixture(scope="module")
def service(payments, tmp_path_factory):
    """A migrated database, and the environment in which the service runs."""
    with EmbeddedServer({"fsync": "off"}, max_prepared_transactions=0) as server:
        with psycopg.connect(server.url(), autocommit=True) as connection:
            for statement in page.blocks(README, "sql")[0].splitlines():
                connection.execute(statement)
        owner = server.url("orders")
        application = f"postgresql://orders_app:change-me@127.0.0.1:{server.port}/orders"
        environment = {
            "ORDERS_OWNER_URL": owner.replace("://", "+asyncpg://", 1),
            "ORDERS_DATABASE_URL": application.replace("://", "+asyncpg://", 1),
            "ORDERS_PAYMENTS_URL": payments.url,
            "NO_PROXY": "127.0.0.1",
        }
        folder = tmp_path_factory.mktemp("orders")
        service = SimpleNamespace(url=owner, environment=environment, folder=folder)
        run(service, "alembic upgrade head")
        query(owner, (SERVICE / "sample_data.sql").read_text())
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            query(application, "CREATE TABLE forbidden ()")
        yield service


def run(service, command):
    program, *arguments = documented(command)
    done = subprocess.run(
        [Path(sys.executable).with_name(program), *arguments],
        cwd=SERVICE,
        env=example_environment(service, {"PYTEST_ADDOPTS": "-p no:cacheprovider -p no:django"}),
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextmanager
def work(service, *, graceful=True):
    """Yield a worker's process."""
    command = documented("syncpoint worker --app orders.worker:coordinator")
    with running(service, command, folder=SERVICE, graceful=graceful) as (process, _):
        yield process


@contextmanager
def serve(service):
    """Yield an authenticated client of the API."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        descriptor = listener.fileno()
        command = [*documented("uvicorn orders.main:app"), f"--fd={descriptor}"]
        with (
            running(service, command, folder=SERVICE, descriptors=[descriptor]),
            httpx.Client(
                base_url=f"http://127.0.0.1:{listener.getsockname()[1]}",
                headers={"Authorization": "Bearer demo-token"},
                timeout=TIMEOUT,
                trust_env=False,
            ) as client,
        ):
            listener.close()
            yield client


def place(client, key, quantity=1, payment_method="visa"):
    body = {"sku": "chair", "quantity": quantity, "payment_method": payment_method}
    return client.post("/orders", json=body, headers={"Idempotency-Key": key})


def wait_for_status(client, response, status):
    assert response.status_code == 202, response.text
    path = f"/orders/{response.json()['id']}"
    until_blocking(lambda: client.get(path).json()["status"] == status)


@pytest.mark.long
def test_orders_service_has_exactly_once_effects_across_kill(service, payments):
    with serve(service) as client, work(service, graceful=False) as process:
        with ThreadPoolExecutor(4) as threads:
            repeats = list(threads.map(lambda _: place(client, "first", 2), range(4)))
        assert len({response.text for response in repeats}) == 1
        wait_for_status(client, repeats[0], "paid")
        assert place(client, "first", 3).status_code == 422
        assert client.get("/orders/1", headers={"Authorization": "Bearer x"}).status_code == 401
        wait_for_status(client, place(client, "too many", 9), "cancelled")
        wait_for_status(client, place(client, "declined", 1, "expired"), "cancelled")
        assert query(service.url, STOCK) == [(8,)]

        payments.hold, payments.calls = True, 0
        interrupted = [place(client, "killed", 3), place(client, "killed declined", 4, "expired")]
        until_blocking(lambda: (payments.calls, len(payments.charges)) == (2, 2))
        kill_all(process)
    assert query(service.url, STOCK) == [(1,)]
    assert dict(query(service.url, STATUSES)) == {"paid": 1, "cancelled": 2, "processing": 2}

    payments.hold = False
    with serve(service) as client, work(service):
        wait_for_status(client, interrupted[0], "paid")
        wait_for_status(client, interrupted[1], "cancelled")
        assert place(client, "killed", 3).json() == interrupted[0].json()
    assert payments.calls == 4, "each interrupted charge is repeated once, with its key"
    assert [charge.cents for charge in payments.charges.values()] == [8400, 12600]
    assert query(service.url, STOCK) == [(5,)]
    assert dict(query(service.url, STATUSES)) == {"paid": 2, "cancelled": 3}


def test_orders_service_migrations_match_models_and_keep_syncpoint_tables(service):
    assert "No new upgrade operations detected" in run(service, "alembic check")


@pytest.mark.long
def test_orders_service_own_tests_pass(service):
    environment = service.environment
    as_owner = {**environment, "ORDERS_DATABASE_URL": environment["ORDERS_OWNER_URL"]}
    output = run(SimpleNamespace(environment=as_owner, folder=service.folder), "pytest")
    assert "4 passed" in output


@pytest.mark.long
def test_orders_service_queues_burst_of_orders_and_limits_payments(service, payments):
    query(service.url, "INSERT INTO product VALUES ('table', 100, 100)")
    body = {"sku": "table", "quantity": 1, "payment_method": "visa"}
    paid = "SELECT count(*) FROM customer_order WHERE sku = 'table' AND status = 'paid'"
    with serve(service) as client, ThreadPoolExecutor(100) as threads:

        def order(number):
            return client.post("/orders", json=body, headers={"Idempotency-Key": f"t{number}"})

        responses = list(threads.map(order, range(100)))
        assert [response.status_code for response in responses] == [202] * 100
    statuses = "SELECT DISTINCT status FROM customer_order WHERE sku = 'table'"
    assert query(service.url, statuses) == [("received",)], "the API runs no saga"
    payments.hold, payments.most_running = True, 0
    with work(service), work(service):
        until_blocking(lambda: payments.running >= 5)
        payments.hold = False
        until_blocking(lambda: query(service.url, paid) == [(100,)])
    assert payments.most_running == 5
    assert query(service.url, "SELECT stock FROM product WHERE sku = 'table'") == [(0,)]
