"""The rows of the matrix. Each causes its fault, and measures the columns while it lasts."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer

from tests.integration.isolation.deployment import Deployment
from tests.support.closed_port import CLOSED_PORT
from tests.support.participants.kafka.outbox import TABLE
from tests.support.servers.postgres import gids, query
from tests.support.servers.signals import stopped
from tests.support.waiting import until

DEAD_LETTERS = "syncpoint_dead_letter"


async def saga_backlog(shop: Deployment) -> None:
    """The columns end within fewer steps than one wait behind `saga_concurrency` sagas takes."""
    await shop.start()
    shop.worker.call("enqueue", "bill", "slow step", 2500)
    first = shop.count_done("slow step")
    await until(lambda: shop.count_done("slow step") >= first + 20)
    await shop.measure(lambda: shop.count_done("slow step") > first + 900)


async def record_backlog(shop: Deployment) -> None:
    """One group may run more handlers than the process has transaction slots."""
    await shop.start(partitions=33, handler={"concurrency": 32})
    await asyncio.gather(*(shop.produce("slow record", 300, each) for each in range(1, 33)))
    await until(lambda: shop.count_done("slow record") >= 100)
    await shop.measure(lambda: shop.count_done("slow record") > 3000)


async def hung_steps(name: str, shop: Deployment) -> None:
    """There are three times as many as `saga_threads`."""
    await shop.start()
    shop.worker.call("start", "bill", name, 300)
    await until(lambda: shop.count_attempts(name) >= 8)
    await shop.measure()


async def hung_steps_before_other_work(shop: Deployment) -> None:
    """They ran alone and took every slot, so the columns begin at the steps' first deadline."""
    await shop.start_idle()
    shop.worker.call("start", "bill", "hung transaction", 300)
    await until(lambda: shop.count_attempts("hung transaction") >= 20)
    shop.worker.call("spawn", "consume")
    await until(lambda: shop.count_attempts("hung transaction") > 20, timeout=120)
    await shop.measure()


async def hung_handler_and_rebalance(shop: Deployment) -> None:
    handler = {"blocking": True, "concurrency": 4, "timeout": 5, "session_timeout_ms": 6000}
    await shop.start(handler=handler)
    await shop.produce("hung record")
    await until(lambda: shop.count_attempts("hung record"))
    claims = f"SELECT claim FROM syncpoint_position WHERE topic = '{shop.options.orders}'"
    earlier = set(query(shop.shop, claims))
    other = shop.start_process(payments=shop.options.invoices)  # it joins only the faulty group
    other.call("spawn", "consume")
    await until(lambda: set(query(shop.shop, claims)) - earlier)
    other.kill()
    await shop.measure()


async def record_times_out(shop: Deployment) -> None:
    """The other partition needs more than one fetch of 100 records after each timeout."""
    await shop.start(handler={"timeout": 6, "attempts": 5})
    await shop.produce("endless query")
    await until(lambda: shop.count_attempts("endless query"))
    await shop.measure(lambda: shop.count_attempts("endless query") > 5, records=300)


async def invalid_record(name: str, shop: Deployment) -> None:
    await shop.start(handler={"attempts": 2})
    await shop.produce(name)
    await shop.produce("next record")
    await until(lambda: shop.count_attempts(name))

    def has_continued() -> bool:
        return shop.count_done("next record") == shop.count_rows(DEAD_LETTERS) == 1

    await asyncio.gather(shop.measure(), shop.expect("own partition", has_continued))


async def lost_branch(shop: Deployment) -> None:
    *_, transaction, branch = (await _leave_prepared_branch(shop)).split(":")
    shop.stock_server.kill()
    shop.run_command("resolve", transaction, "--branch", branch, "lost", "--reason", "disk failure")
    await asyncio.gather(shop.measure(), shop.expect("event", lambda: shop.count_done("event")))


async def incident(shop: Deployment) -> None:
    query(shop.stock, f"ROLLBACK PREPARED '{await _leave_prepared_branch(shop)}'")
    shop.start_process(stock=shop.stock)  # its recovery reports the heuristic outcome
    await asyncio.gather(shop.measure(), shop.expect("event", lambda: shop.count_done("event")))


async def _leave_prepared_branch(shop: Deployment) -> str:
    """Make the relay's topic and an event wait for a database that the worker lacks."""
    await shop.start()
    (saga,) = shop.worker.call("start", "ship", "event", 1)
    sender = shop.start_process(stock=shop.stock)
    sender.call("crash_after_decision", saga)
    sender.kill()
    await until(lambda: "are not published yet" in shop.worker.stderr())
    assert not shop.count_done("event")
    (gid,) = gids(shop.stock)
    return gid


async def malformed_row(shop: Deployment) -> None:
    await shop.start()
    values = f"'events', '{shop.options.orders}', '{{source}}'"
    query(shop.shop, f"INSERT INTO {TABLE} (participant, topic, header_keys) VALUES ({values})")
    await shop.measure()
    assert shop.count_rows(f"{TABLE} WHERE header_keys IS NOT NULL") == 1


async def blocked_topic(shop: Deployment) -> None:
    await shop.start()
    missing = f"{shop.options.invoices}-missing"
    shop.insert_rows(missing, 10_000)
    await shop.measure()
    assert shop.count_rows(f"{TABLE} WHERE topic = '{missing}'") == 10_000


async def database_down(shop: Deployment) -> None:
    """Requests, sagas and a partition need it. The sagas and the record continue afterwards."""
    await shop.start(stock=shop.stock, handler={"attempts": 2})
    shop.worker.call("request", "reservation", 1)
    shop.stock_server.kill()
    shop.worker.call("spawn", "request", "reservation", 50)
    shop.worker.call("start", "bill", "reservation", 100)
    await shop.produce("reservation")
    await until(lambda: shop.count_attempts("reservation") > 8)
    await shop.measure()
    assert shop.count_done("reservation") == 1
    shop.stock_server.start()
    await shop.expect("own work", lambda: shop.count_done("reservation") >= 102)


async def database_silent(shop: Deployment) -> None:
    """Sagas and a partition wait for a server that has stopped without closing its connections."""
    await shop.start(stock=shop.stock, handler={"concurrency": 2})
    shop.worker.call("request", "reservation", 20)
    shop.stack.enter_context(stopped(shop.stock_server))
    shop.worker.call("start", "bill", "reservation", 300)
    await shop.produce("reservation")
    await until(lambda: shop.count_attempts("reservation") >= 24)
    await shop.measure()
    assert shop.count_done("reservation") == 20


async def registry_unavailable(shop: Deployment) -> None:
    is_back = threading.Event()

    class Registry(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status = 200 if is_back.is_set() else 503
            self.send_response(status)
            self.end_headers()
            self.wfile.write(rb'{"schema": "\"string\""}' if status == 200 else b"try later")

    server = shop.stack.enter_context(HTTPServer(("127.0.0.1", 0), Registry))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    shop.stack.callback(server.shutdown)
    await _measure_outage(shop, "registry", server.server_port, is_back.set)


async def grpc_service_down(shop: Deployment) -> None:
    """The service's port is held, but refuses connections. No record may become a dead letter."""
    await _measure_outage(shop, "grpc", CLOSED_PORT)


async def _measure_outage(
    shop: Deployment, name: str, port: int, end: Callable[[], None] | None = None
) -> None:
    await shop.start(service=f"127.0.0.1:{port}", handler={"attempts": 2})
    await shop.produce(name, 10)
    await until(lambda: shop.count_attempts(name) > 2)
    await shop.measure()
    if end:
        end()
        await until(lambda: shop.count_done(name) + shop.count_rows(DEAD_LETTERS) == 10)
    if errors := query(shop.shop, f"SELECT error_type FROM {DEAD_LETTERS}"):
        shop.failures["own partition"] = f"good records became dead letters: {errors}"


TRIGGERS = {
    "saga_backlog": saga_backlog,
    "record_backlog": record_backlog,
    "hung_steps": partial(hung_steps, "hung step"),
    "hung_transactional_steps": partial(hung_steps, "hung transaction"),
    "hung_steps_before_other_work": hung_steps_before_other_work,
    "hung_handler_and_rebalance": hung_handler_and_rebalance,
    "record_times_out": record_times_out,
    "empty_saga_id": partial(invalid_record, "empty saga id"),
    "empty_key": partial(invalid_record, "empty key"),
    "lost_branch": lost_branch,
    "incident": incident,
    "malformed_row": malformed_row,
    "blocked_topic": blocked_topic,
    "database_down": database_down,
    "database_silent": database_silent,
    "registry_unavailable": registry_unavailable,
    "grpc_service_down": grpc_service_down,
}
