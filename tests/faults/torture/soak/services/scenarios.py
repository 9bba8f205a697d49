"""The scenarios of three services. A new one is an entry of `SCENARIOS`."""

from __future__ import annotations

import asyncio
import secrets
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from msgspec.structs import replace

from tests.faults.timing import pace
from tests.faults.torture.network import OnRequest, Rule
from tests.faults.torture.soak.checker import BOUNDS, RECOVERY_BOUND, RETRY_BOUND
from tests.faults.torture.soak.environment import disconnected
from tests.faults.torture.soak.layout import Scenario
from tests.faults.torture.soak.model import ORDERS, PAYMENTS, SERVICES, STOCK
from tests.faults.torture.soak.order_faults import (
    HELD_ORDERS,
    PARKED_ORDERS,
    missing_migration,
    missing_table,
    read_only,
)
from tests.faults.torture.soak.overview import IN_DOUBT, Expectation
from tests.faults.torture.soak.services.environment import ServicesEnvironment
from tests.faults.torture.soak.services.workload import ServicesWorkload
from tests.faults.torture.soak.workload import CYCLE_SECONDS
from tests.released.versions import RELEASE_0_9_0, install_release
from tests.support.waiting import until

OUTAGE_SECONDS = RECOVERY_BOUND + 2
"""Long enough that a branch which waits for the outage in a healthy service exceeds its age."""
MAX_LOST_COMMITS = 100
RECOMMENDED_ATTEMPTS = 20
WITHDRAWN_ORDERS = 2


async def interrupt_commits(service: str, workload: ServicesWorkload) -> None:
    """Leave an order of each form prepared in a service. The others commit the HTTP order."""
    stage = workload.stage
    stage.note_outage(service)
    rule = Rule(b"COMMIT PREPARED", OnRequest.LOSE_REQUEST)
    for slot in stage.replicas(service):
        slot.networks[service].rules += [rule] * MAX_LOST_COMMITS
    workload.submit("saga-order")
    await until(rule.fired.is_set)
    order = workload.submit("http-order")
    await until(lambda: stage.query_all(f"SELECT name FROM effect WHERE work = '{order}'"))


@asynccontextmanager
async def lost_database(service: str, stage: ServicesEnvironment) -> AsyncIterator[None]:
    with disconnected(stage.replicas(service), service):
        for slot in stage.replicas(service):
            slot.networks[service].rules.clear()
        yield
        assert await stage.databases[service].prepared(), "no commit was interrupted"


@asynccontextmanager
async def dead_service(service: str, stage: ServicesEnvironment) -> AsyncIterator[None]:
    async with lost_database(service, stage):
        await asyncio.gather(*(slot.stop(signal.SIGKILL) for slot in stage.replicas(service)))
        yield
    await asyncio.gather(*(slot.launch() for slot in stage.replicas(service)))


async def deploy(stage: ServicesEnvironment, service: str, **changes: object) -> None:
    """Replace the processes of a service in turn."""
    for slot in stage.replicas(service):
        slot.config.update(changes)
        await slot.restart()


async def add_fields(service: str, workload: ServicesWorkload) -> None:
    """Deploy an optional field in an argument and in a result."""
    await deploy(workload.stage, service, has_new_fields=True)
    await pace(2 * CYCLE_SECONDS)


@asynccontextmanager
async def new_fields(service: str, stage: ServicesEnvironment) -> AsyncIterator[None]:
    """Remove the fields that the event adds, once the sagas that recorded them have ended."""
    yield
    await deploy(stage, service, has_new_fields=False)


async def run_old_release(service: str, workload: ServicesWorkload) -> None:
    """Roll a service back to 0.9.0, and then upgrade it again."""
    stage = workload.stage
    for release in (await asyncio.to_thread(install_release, RELEASE_0_9_0), stage.release):
        for slot in stage.replicas(service):
            slot.release = release
        await deploy(stage, service)
        await pace(2 * CYCLE_SECONDS)


async def rotate_secret(workload: ServicesWorkload) -> None:
    """Accept a new secret, sign with it, and drop the old one, in one service at a time."""
    stage = workload.stage
    old = stage.secret
    stage.secret = secrets.token_hex()
    for secret in ([old, stage.secret], [stage.secret, old], stage.secret):
        for service in workload.random.sample(SERVICES, len(SERVICES)):
            await deploy(stage, service, secret=secret)


async def place_held_orders(service: str, workload: ServicesWorkload) -> None:
    """Place orders that need a service which cannot write."""
    workload.stage.note_outage(service)
    workload.stage.round.held_orders = [workload.submit("saga-order") for _ in range(HELD_ORDERS)]
    await pace(OUTAGE_SECONDS)


async def deploy_before_migration(workload: ServicesWorkload) -> None:
    workload.stage.note_outage(PAYMENTS)
    await deploy(workload.stage, PAYMENTS, writes_receipts=True)
    await place_held_orders(PAYMENTS, workload)


@asynccontextmanager
async def recommended_attempts(stage: ServicesEnvironment) -> AsyncIterator[None]:
    """Give payments the manual's `attempts`, with which `bad-deploy` would take minutes to park."""
    await deploy(stage, PAYMENTS, attempts=RECOMMENDED_ATTEMPTS, writes_receipts=True)
    yield
    await deploy(stage, PAYMENTS, attempts=None, writes_receipts=False)


async def fail_payments_briefly(workload: ServicesWorkload) -> None:
    """Let a step raise an undeclared error for a while. No command or restart follows."""
    workload.stage.note_outage(PAYMENTS)
    async with missing_table(PAYMENTS, workload.stage):
        await place_held_orders(PAYMENTS, workload)
    workload.end_outage(dict.fromkeys(BOUNDS, RETRY_BOUND))


@asynccontextmanager
async def stopped_payments(stage: ServicesEnvironment) -> AsyncIterator[None]:
    if stage.replicas(ORDERS)[0].config["has_refund_reason"]:  # from an earlier pass
        await deploy(stage, ORDERS, has_refund_reason=False)
    stage.note_outage(PAYMENTS)
    await asyncio.gather(*(slot.stop(signal.SIGTERM) for slot in stage.replicas(PAYMENTS)))
    yield
    await asyncio.gather(*(slot.launch() for slot in stage.replicas(PAYMENTS)))


async def repeat_refunds(workload: ServicesWorkload) -> None:
    """Let compensations repeat their remote calls, also after a restart and after a deploy."""
    stage = workload.stage
    orders = {(workload.submit("saga-withdrawn"),) for _ in range(WITHDRAWN_ORDERS)}

    async def have_called() -> bool:
        return orders <= set(await stage.query("SELECT work FROM receipt", ORDERS))

    await until(have_called)
    for has_refund_reason in (False, True):
        await deploy(stage, ORDERS, has_refund_reason=has_refund_reason)
        await stage.query("DELETE FROM receipt", ORDERS)
        await until(have_called)


def build_outage(
    fault: Callable[..., Any], service: str, overview: Expectation, **options: Any
) -> Scenario:
    """Return a scenario in which a fault stops one service in the middle of its commits."""
    return Scenario(
        partial(fault, service),
        outage=partial(interrupt_commits, service),
        seconds=OUTAGE_SECONDS,
        overview=overview,
        **options,
    )


def expect_outage(explanation: str, *causes: str) -> Expectation:
    """Expect an outage that fails HTTP orders, and may last a minute while the browser runs."""
    effects = [IN_DOUBT, "in doubt for long", "keeps failing"]
    return Expectation(causes, effects, ["frequent aborts"], explanation)


NO_STOCK_WORKER = expect_outage(
    r"stock has no worker; \d+ sagas wait", "no worker", "sagas overdue: .*reserve"
)
NO_ORDERS_WORKER = expect_outage("orders has no worker", "no worker")
NO_PAYMENTS_WORKER = expect_outage(
    r"payments has no worker; \d+ sagas wait", "no worker", "sagas overdue"
)
FAILING_PAYMENTS = Expectation(effects=["keeps failing"], lingering=["frequent aborts"])
NO_DATABASE = expect_outage("payments: db cannot be reached", "member failing: .*cannot be reached")
READ_ONLY_STOCK = expect_outage("stock: database stock is read-only", "member failing: .*read-only")
PARKED_PAYMENTS = replace(PARKED_ORDERS, explanation="payments: .*parked.*UndefinedTable in debit")

SCENARIOS = {
    "dead-stock": build_outage(dead_service, STOCK, NO_STOCK_WORKER),
    "dead-orders": build_outage(dead_service, ORDERS, NO_ORDERS_WORKER),
    "lost-database": build_outage(lost_database, PAYMENTS, NO_DATABASE, recovery_bound=RETRY_BOUND),
    "deploy-stock": Scenario(partial(new_fields, STOCK), partial(add_fields, STOCK)),
    "deploy-orders": Scenario(partial(new_fields, ORDERS), partial(add_fields, ORDERS)),
    "old-release": Scenario(event=partial(run_old_release, STOCK)),
    "secret-rotation": Scenario(event=rotate_secret),
    "read-only-server": Scenario(
        partial(read_only, STOCK),
        partial(place_held_orders, STOCK),
        overview=READ_ONLY_STOCK,
        recovery_bound=RETRY_BOUND,
    ),
    "bad-deploy": Scenario(
        partial(missing_migration, PAYMENTS), deploy_before_migration, overview=PARKED_PAYMENTS
    ),
    "passing-error": Scenario(
        recommended_attempts, fail_payments_briefly, overview=FAILING_PAYMENTS
    ),
    "waiting-refund": Scenario(
        stopped_payments, repeat_refunds, overview=NO_PAYMENTS_WORKER, recovery_bound=RETRY_BOUND
    ),
}
