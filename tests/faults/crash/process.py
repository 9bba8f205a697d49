"""The roles of the crash-test processes, each of which runs in a fork of the fork server.

A *service* runs one transfer in its plan's scenario, with an injected fault. A *customer* runs a
transfer on each of many accounts. A *crowd* leaves many transactions in doubt. A *sweeper* only
sweeps, and *recover* runs `syncpoint recover`. They print these lines:

    open          the service is ready and waits for the test
    id ID         the transaction's id, before it can be in doubt anywhere
    reached       the failpoint was reached; a crowd adds the monotonic time
    took SECONDS  the time until the caller got an outcome
    told OUTCOME  the outcome that the caller saw, possibly with an id
    left ID ...   the transactions that were unfinished when the coordinator closed
    exit CODE     the command's exit code
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from collections.abc import Iterator

import msgspec

from syncpoint import AlreadyDecided, Coordinator, OutcomeUnknown, Settings, TransactionAborted
from syncpoint._operations import cli
from syncpoint.coordinator.engine import work_report
from syncpoint.coordinator.errors import HeuristicOutcome
from syncpoint.coordinator.log import base
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.kafka import Kafka
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.faults.crash import (
    booking_planted_bugs,
    fault_injection,
    kafka_planted_bugs,
    mysql_planted_bugs,
    planted_bugs,
    saga_shop,
)
from tests.faults.crash.fault_injection import ControlChannel
from tests.faults.crash.kafka_matrix import SENT
from tests.faults.crash.matrix import Scenario
from tests.faults.crash.mysql_process import MixedApplication, patch_mysql_statements
from tests.support.waiting import until

AMOUNT = 30
POOL_SIZE = 2
TAKE = f"UPDATE account SET balance = balance - {AMOUNT} WHERE id = %s"
GIVE = f"UPDATE account SET balance = balance + {AMOUNT} WHERE id = %s"
MARK = "INSERT INTO marker (transaction, account) VALUES (%s, %s)"
MOVE = "SELECT move(%s, %s, %s)"
TWICE = "INSERT INTO entry (note) VALUES (%s), (%s)"
READ = "SELECT balance FROM account WHERE id = %s"
_WITHOUT_EVENTS = (Scenario.EXAMINED, Scenario.ALONE, Scenario.ONE_PHASE)


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """A process's role, its databases and log, and the fault to inject."""

    role: str = "service"
    """service, customer, sweeper, crowd, recover, saga or orders."""
    log: str
    accounts: str
    ledger: str
    way: Scenario = Scenario.COMMIT
    driver: str = "psycopg"
    """The driver of the transfer's connections."""
    account: str = ""
    point: str = ""
    occurrence: int = 1
    fate: str = ""
    """kill, wait, lose or refuse. The last two apply to log calls."""
    key: str | None = None
    timeout: float = 20.0
    holds_clock: bool = False
    """Whether the deadline waits for the failpoint, or without one for a line from the test."""
    config: str = ""
    """The file that `syncpoint recover` reads."""
    many: tuple[str, ...] = ()
    """The accounts of a customer; or orders, of which `occurrence` are placed at once."""
    aimed_aborts: float = 0.0
    """The share of the orders' transactional steps that get an `abort()` aimed at their commit."""
    release: str = ""
    """The earlier release on which the orders run, if any."""
    by_hand: bool = False
    """Whether to roll back the branch in `accounts` manually once the commit is recorded."""
    page: int = 0
    """The page size of log scans, or 0 for the default."""
    planted: str = ""
    """A bug to plant first."""
    brokers: str = ""
    """Kafka, the third participant; there is none if it is empty."""
    mode: str = ""
    topic: str = ""
    partitions: tuple[int, int] = (0, 1)
    """A record goes to each."""
    proxied: int = 0
    """The port to which all broker connections are redirected, or 0."""


class DeliberateAbort(Exception):
    """Raised by the transaction's body to abort it."""


def settings(timeout: float, at_once: int) -> Settings:
    return Settings(
        max_concurrency=at_once,
        timeout=timeout,
        max_timeout=timeout,
        retention=120.0,
        sweep_interval=0.1,
        heartbeat_interval=0.1,
        max_backoff=1.0,
    )


def run(plan: Plan, wire: ControlChannel) -> None:
    """Run the plan's role in this process."""
    if plan.planted:
        bugs = planted_bugs.PLANTED | kafka_planted_bugs.PLANTED | mysql_planted_bugs.PLANTED
        (bugs | booking_planted_bugs.PLANTED)[plan.planted].plant()
    if plan.page:
        vars(base)["PAGE_SIZE"] = plan.page
    if plan.way is Scenario.ONE_PHASE:  # on a slow machine it would be listed, and then prepared
        work_report.PUBLISH_AFTER_SECONDS = plan.timeout
    if plan.proxied:
        fault_injection.route_brokers_through_proxy(plan.proxied)
    if plan.role == "recover":
        _recover(plan, wire)
    else:
        asyncio.run(_ROLES[plan.role](plan, wire))


def _recover(plan: Plan, wire: ControlChannel) -> None:
    """Run `syncpoint recover` with its output redirected to the test."""
    for descriptor in (1, 2):
        os.dup2(wire.descriptor, descriptor)
    # A planted bug may leave branches that no wait completes. Two rounds run in any case.
    wait = "1" if plan.planted else "30"
    code = cli.main(["recover", "--config", plan.config, "--wait", wait])
    wire.send_line("exit", code)


class Service:
    """One coordinator over the two databases."""

    def __init__(self, plan: Plan, wire: ControlChannel, at_once: int = POOL_SIZE) -> None:
        self.plan = plan
        self.wire = wire
        self.application = MixedApplication(plan.driver)
        self.accounts = self.application.participant("accounts", plan.accounts, pool_size=at_once)
        self.ledger = self.application.participant("ledger", plan.ledger, pool_size=at_once)
        self.events = Kafka("events", plan.brokers, mode=plan.mode) if plan.brokers else None
        self.trigger = fault_injection.FaultTrigger("", 0, "", wire)
        self.coordinator = Coordinator(
            plan.log,
            cluster="crash",
            participants=[self.accounts, self.ledger, *([self.events] if self.events else [])],
            settings=settings(plan.timeout, at_once),
        )

    def send_line(self, *fields: object) -> None:
        self.wire.send_line(*fields)

    async def run_for_outcome(self) -> tuple[object, ...]:
        """Run the plan's transfer, and return the outcome that its caller saw."""
        try:
            if self.plan.way is Scenario.THREAD or self.application.is_blocking:
                await asyncio.to_thread(self._in_a_thread)
            else:
                async with self.coordinator.transaction(key=self.plan.key):
                    await self.work(self.plan.account)
        except TransactionAborted, DeliberateAbort:
            return ("aborted",)
        except OutcomeUnknown as error:
            return "unknown", error.transaction_id
        except AlreadyDecided as error:
            return "before", error.transaction_id
        except HeuristicOutcome as error:
            return "heuristic", error.transaction_id
        return ("committed",)

    async def work(self, account: str) -> None:
        name = self._own_id()
        for step in self._steps(name, account):
            await self.application.execute(*step)
        if self.events is not None and self.plan.way not in _WITHOUT_EVENTS:
            await self._publish(self.events, name)
        self._abort_if_planned()

    def _steps(self, name: str, account: str) -> Iterator[tuple[PostgreSQL | MySQL, str, tuple]]:
        """Yield the participant, text and parameters of each statement of the scenario."""
        way = self.plan.way
        if way is Scenario.ALONE:
            transaction = active_transaction()
            assert transaction is not None and transaction.id == name  # reading it forces a record
        if way is Scenario.EXAMINED:
            yield self.accounts, MOVE, (-AMOUNT, name, account)
            yield self.ledger, MOVE, (AMOUNT, name, account)
            return
        if way is Scenario.READER:
            yield self.accounts, READ, (account,)
        else:
            yield self.accounts, TAKE, (account,)
            yield self.accounts, MARK, (name, account)
        if way in (Scenario.ALONE, Scenario.ONE_PHASE):
            return
        yield self.ledger, GIVE, (account,)
        yield self.ledger, MARK, (name, account)
        if way is Scenario.VOTE_NO:
            yield self.ledger, TWICE, (name, name)

    def _abort_if_planned(self) -> None:
        if self.plan.way in (Scenario.ABORT, Scenario.KEYED_ABORT):
            raise DeliberateAbort

    async def _publish(self, events: Kafka, name: str) -> None:
        """Send a record to each of the account's two partitions.

        The first reaches the broker, and opens the branch there, before the second is sent.
        """
        first, second = self.plan.partitions
        key = self.plan.account.encode()
        await (await events.send(self.plan.topic, name.encode(), key, first))
        self.trigger.reach(SENT)
        await events.send(self.plan.topic, name.encode(), key, second)

    def _in_a_thread(self) -> None:
        with self.coordinator.blocking.transaction(key=self.plan.key):
            for step in self._steps(self._own_id(), self.plan.account):
                self.application.execute_blocking(*step)
            self._abort_if_planned()

    def _own_id(self) -> str:
        """Report the id without the public property, which would force a recorded commit."""
        transaction = active_transaction()
        assert transaction is not None
        self.send_line("id", transaction.driver.core.id)
        return transaction.driver.core.id


async def _serve(plan: Plan, wire: ControlChannel) -> None:
    service = Service(plan, wire)
    await service.coordinator.open(sweep=False)
    await service.application.connect()
    trigger = service.trigger = fault_injection.FaultTrigger(
        plan.point, plan.occurrence, plan.fate, wire
    )
    urls = {"accounts": plan.accounts, "ledger": plan.ledger}
    participant = plan.point.partition(" ")[0]
    if plan.by_hand:
        fault_injection.roll_back_manually_after_decision(trigger, plan.accounts)
    elif urls.get(participant, "").startswith("mysql://"):
        patch_mysql_statements(trigger, participant)
    elif plan.point:
        fault_injection.install(trigger, urls, service.coordinator._require_engine().log)
    service.send_line("open")
    wire.wait()  # the deadline must not pass while other processes start
    if plan.holds_clock:
        _hold_clock(plan, trigger)
    started = time.monotonic()
    outcome = await service.run_for_outcome()
    service.send_line("took", f"{time.monotonic() - started:.3f}")
    service.send_line("told", *outcome)
    if plan.point.startswith("forget"):
        await until(lambda: trigger.is_over)  # completion records are written in batches
    drivers = service.coordinator._require_engine().drivers
    await service.coordinator.close()
    service.send_line("left", *drivers)


def _hold_clock(plan: Plan, trigger: fault_injection.FaultTrigger) -> None:
    def release_on_request() -> None:
        trigger.wire.wait()
        trigger.clock.release()

    trigger.clock.hold_after(plan.timeout / 3)
    if not plan.point:
        threading.Thread(target=release_on_request, daemon=True).start()


async def _leave_in_doubt(plan: Plan, wire: ControlChannel) -> None:
    """Leave many transactions in doubt, half of them decided, and kill this process."""
    count = len(plan.many)
    service = Service(plan, wire, at_once=count)
    await service.coordinator.open(sweep=False)
    log = service.coordinator._require_engine().log
    waiting = fault_injection.hold_decisions_and_commits(log, count)
    all_have_worked = asyncio.Barrier(count)

    async def one(account: str) -> None:
        async with service.coordinator.transaction():
            await service.work(account)
            await all_have_worked.wait()  # or other sweeps would complete the first ones

    tasks = [asyncio.create_task(one(account)) for account in plan.many]
    await until(lambda: len(waiting) == count or any(task.done() for task in tasks))
    for task in tasks:
        if task.done():
            task.result()
    wire.send_line("reached", time.monotonic())
    os.kill(os.getpid(), signal.SIGKILL)


async def _transfer_on_all_accounts(plan: Plan, wire: ControlChannel) -> None:
    """Run a transfer on each account, and report the number of commits and any errors."""
    service = Service(plan, wire)
    await service.coordinator.open(sweep=False)

    async def one(account: str) -> bool:
        try:
            async with service.coordinator.transaction():
                for participant, statement in ((service.accounts, TAKE), (service.ledger, GIVE)):
                    await service.application.limit_lock_wait(participant)
                    await service.application.execute(participant, statement, (account,))
        except Exception as error:
            service.send_line("failed", account, "|", repr(error))
            return False
        return True

    done = await asyncio.gather(*(one(account) for account in plan.many))
    service.send_line("done", sum(done))
    await service.coordinator.close()


async def _sweep(plan: Plan, wire: ControlChannel) -> None:
    """Sweep until the test sends a line."""
    service = Service(plan, wire)
    async with service.coordinator:
        service.send_line("sweeping")
        await asyncio.to_thread(wire.wait)


_ROLES = {
    "service": _serve,
    "customer": _transfer_on_all_accounts,
    "sweeper": _sweep,
    "crowd": _leave_in_doubt,
    "saga": saga_shop.buy,
    "orders": saga_shop.place_many,
}
