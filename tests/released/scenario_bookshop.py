"""Run the bookshop of 0.9.0 under load on any version, and check its data."""

from __future__ import annotations

import asyncio
import itertools
import json
import secrets
import signal
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http import HTTPStatus
from pathlib import Path

import httpx
from aiokafka import AIOKafkaProducer

from syncpoint.participants.kafka.embedded import Brokers
from tests.released.processes import Process
from tests.released.service import Service
from tests.released.versions import RELEASE_0_9_0
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until_blocking

TABLES = """
CREATE TABLE orders (id text PRIMARY KEY, plan text, release text);
CREATE TABLE effect (order_id text, name text, release text);
"""
"""No constraint keeps an effect from being stored twice."""
ROLES = ("web-1", "worker-1", "worker-2", "web-2")
WEB_ROLES = ("web-1", "web-2")
PLANS = (
    *("global", "global declined", "global held", "global held declined", "global withdrawn"),
    *("local", "local declined", "local held", "local withdrawn"),
)
"""The kinds of orders: their transaction, and what happens to it or to their saga."""
PARTITIONS = 4
CLIENTS = 2
REQUEST_INTERVAL = 0.5
END_MARKER = "end"
"""The value of the last record in each partition."""
TIMEOUT = 3 * PATIENCE
"""Seconds to wait for progress, which can include a rebalance and a backlog."""


class Bookshop(Service):
    """The processes of `0.9.0/bookshop.py`, and the responses that its clients got."""

    release = RELEASE_0_9_0
    app = "bookshop:coordinator"

    def __init__(self, folder: Path, database: str, log_url: str, brokers: Brokers) -> None:
        prefix = f"bookshop-{secrets.token_hex(4)}"
        self.database = database
        self.servers = brokers.bootstrap_servers
        self.orders_topic = brokers.create_topic(f"{prefix}-orders", PARTITIONS)
        self.receipts_topic = brokers.create_topic(f"{prefix}-receipts", 1)
        self.responses: dict[str, int] = {}
        self.cleanup = ExitStack()
        self._processes: dict[str, Process] = {}
        self._serving: set[str] = set()
        self._requests: dict[str, str] = {}
        self._routing = threading.Lock()
        self._numbers = itertools.count()
        self._approved: set[str] = set()
        super().__init__(
            folder,
            log_url,
            SHOP_URL=database,
            KAFKA_SERVERS=self.servers,
            PREFIX=prefix,
            REVISION="original",
        )
        query(database, TABLES)

    def edit_code(self, revision: str) -> None:
        """Select the application's code for the commands and processes that start from now on."""
        self.variables["REVISION"] = revision

    def start(self, role: str, version: Path) -> None:
        """Start a process, and wait until it is ready."""
        socket = f"{role}.socket"
        if role in WEB_ROLES:
            arguments = "uvicorn", "bookshop:app", "--uds", socket, "--no-access-log"
        else:
            arguments = "syncpoint", "worker", "--relay", "--app", self.app
        process = Process(
            version,
            *("-m", *arguments),
            cwd=self.folder,
            variables=self.variables,
            programs=self.programs,
        )
        self._processes[role] = self.cleanup.enter_context(process)
        ready = "Uvicorn running" if role in WEB_ROLES else "this worker runs"
        until_blocking(lambda: ready in process.stderr() or not process.is_running())
        assert process.is_running()
        if role in WEB_ROLES:
            with self._routing:
                self._serving.add(role)

    def stop(self, role: str) -> None:
        """Take a process out of the load balancer, and stop it with SIGTERM."""
        with self._routing:
            self._serving.discard(role)
        until_blocking(lambda: role not in list(self._requests.values()))
        process = self._processes.pop(role)
        assert process.is_running()
        process.terminate()
        assert process.wait() == (-signal.SIGTERM if role in WEB_ROLES else 0)

    def replace(self, role: str, version: Path) -> None:
        self.stop(role)
        self.start(role, version)
        self.wait_for_progress()

    def deploy(self, version: Path) -> None:
        """Replace the processes one at a time."""
        for role in ROLES:
            self.replace(role, version)

    def list_releases(self, version: Path) -> set[str]:
        members = json.loads(self.run_command(version, "members", "--json"))["members"]
        return {member["release"] for member in members}

    @contextmanager
    def load(self) -> Iterator[None]:
        """Place orders of every kind until the block ends."""
        stopped = threading.Event()

        def place_orders() -> None:
            for plan in itertools.cycle(PLANS):
                self.place_order(plan)
                if stopped.wait(REQUEST_INTERVAL):  # timing: only sets the rate of the load
                    return

        with ThreadPoolExecutor(CLIENTS) as pool:
            clients = [pool.submit(place_orders) for _ in range(CLIENTS)]
            try:
                yield
            finally:
                stopped.set()
        for client in clients:
            client.result()

    def place_order(self, plan: str) -> str:
        """Place an order, note the response, and return the order's id."""
        order = f"order-{next(self._numbers)}"
        self.responses[order] = self._put(f"/orders/{order}", plan=plan)
        return order

    def approve_held_orders(self, limit: int | None = None) -> None:
        """Send the event for which the sagas of held orders wait, to the oldest `limit` of them."""
        waiting = """
            SELECT id FROM orders JOIN effect ON order_id = id
             WHERE plan LIKE '%held%' AND name <> 'delivered' GROUP BY id HAVING count(*) = 1
        """
        held = {order for (order,) in query(self.database, waiting)} - self._approved
        for order in [order for order in list(self.responses) if order in held][:limit]:
            assert self._put(f"/orders/{order}/approval") == HTTPStatus.NO_CONTENT
            self._approved.add(order)

    def _put(self, path: str, **parameters: str) -> int:
        with self._routing:
            role = self._requests[path] = secrets.choice(list(self._serving))
        transport = httpx.HTTPTransport(uds=str(self.folder / f"{role}.socket"), verify=False)
        try:
            with httpx.Client(transport=transport, timeout=PATIENCE, trust_env=False) as client:
                return client.put(f"http://localhost{path}", params=parameters).status_code
        finally:
            del self._requests[path]

    def wait_for_progress(self) -> None:
        """Wait until new orders of every kind are placed, and some are delivered and charged."""
        known = set(self.responses)
        until_blocking(lambda: len(self.responses) >= len(known) + CLIENTS * len(PLANS))

        def has_progressed() -> bool:
            effects = query(self.database, "SELECT order_id, name FROM effect")
            return {"delivered", "charged"} <= {name for id, name in effects if id not in known}

        until_blocking(has_progressed, timeout=TIMEOUT)

    def finish_work(self, version: Path) -> None:
        """Wait until no saga is unfinished and every record is handled, whatever their effects."""

        def have_sagas_ended() -> bool:
            self.approve_held_orders()
            return not json.loads(self.run_command(version, "sagas", "list", "--json"))["sagas"]

        def is_outbox_empty() -> bool:
            return not query(self.database, "SELECT 1 FROM syncpoint_outbox")

        until_blocking(have_sagas_ended, timeout=TIMEOUT)
        until_blocking(is_outbox_empty, timeout=TIMEOUT)
        asyncio.run(self._send_end_markers())
        markers = f"SELECT 1 FROM effect WHERE order_id = '{END_MARKER}'"
        until_blocking(lambda: len(query(self.database, markers)) >= PARTITIONS, timeout=TIMEOUT)
        until_blocking(is_outbox_empty, timeout=TIMEOUT)

    async def _send_end_markers(self) -> None:
        async with AIOKafkaProducer(bootstrap_servers=self.servers) as producer:
            for partition in range(PARTITIONS):
                value = END_MARKER.encode()
                await producer.send_and_wait(self.orders_topic, value, partition=partition)

    def find_violations(self) -> set[str]:
        """Compare the responses, the orders, their effects and the consumer's own records."""
        plans = dict(query(self.database, "SELECT id, plan FROM orders"))
        expected = Counter({(END_MARKER, "delivered"): PARTITIONS})
        expected[END_MARKER, "receipted"] = PARTITIONS
        violations = set()
        for order, status in self.responses.items():
            if status not in (201, 409, 503):
                violations.add(f"{order} got status {status}")
            if status == HTTPStatus.CREATED:
                expected[order, "stored"] = 1
        for order, plan in plans.items():
            expected.update((order, name) for name in list_effects(plan))

        found = Counter(query(self.database, "SELECT order_id, name FROM effect"))
        found.update((order, "stored") for order in plans)
        receipts = asyncio.run(read_committed(self.servers, self.receipts_topic))
        found.update((record.value.decode(), "receipted") for record in receipts)
        for order, name in expected | found:
            if (count := found[order, name]) != expected[order, name]:
                violations.add(f"{order} was {name} {count} times")
        return violations


def list_effects(plan: str) -> list[str]:
    """Return the effects of a committed order."""
    effects = ["delivered", "receipted"]
    if "global" in plan or "using" in plan:
        effects += ["reserved", "released" if "declined" in plan else "charged"]
    return effects
