"""A client process: several clients on one coordinator, each running operations in sequence.

The torture starts it as `python -m tests.faults.torture.client PLAN`. On SIGTERM it finishes its
current operations and exits; if its parent dies, it exits immediately. In an asynchronous process
the last client is a thread. In a synchronous process all clients are. If the plan has a reader, it
runs beside them, so that every fault of the process also hits its snapshots. With an outbox, each
asynchronous process also runs a relay, and in mode `prepared` a consumer. It dies if either raises
an exception.
"""

from __future__ import annotations

import asyncio
import ctypes
import logging
import random
import signal
import sys
import threading
import time
from collections.abc import Iterator

import msgspec

from syncpoint import ConfigurationError, Coordinator, LogUnavailable, TransactionError
from syncpoint.kafka import Relay
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.faults.timing import pace, pace_blocking
from tests.faults.torture.commit_races import CommitAborter
from tests.faults.torture.consumer import consume_in_batches
from tests.faults.torture.history import HistoryFile
from tests.faults.torture.model import (
    AIMED_ABORT,
    CLUSTER,
    DATABASES,
    SETTINGS,
    Ended,
    Invoked,
    OutcomeLine,
    Plan,
    StatusLine,
)
from tests.faults.torture.operations import (
    AsyncRunner,
    Operation,
    SQLParticipant,
    SyncRunner,
    Topic,
    draw_operation,
    make_contested,
    make_two_way,
)
from tests.faults.torture.outcomes import outcome_fields
from tests.faults.torture.plain_transactions import PlainRunner, make_plain
from tests.faults.torture.planted import WITHOUT_DETECTION, CommittingTopic, GuessingMySQL
from tests.faults.torture.readers import Reader

LOCK_TIMEOUT_SECONDS = 1.0
POOL_SIZE = 6
MAX_THINK_SECONDS = 0.05
LULL_PERIOD = 4.0
LULL_SECONDS = 1.0
OPEN_RETRY_DELAY = 0.1
MAX_RECENT_IDS = 16
PLAIN_SHARE = 0.25
"""The share of ordinary sending operations that have no global transaction."""
_DIE_WITH_PARENT = 1  # PR_SET_PDEATHSIG


class Client:
    """One client, which generates operations and records their outcomes."""

    def __init__(self, service: Service, number: int, *, blocking: bool) -> None:
        self._plan = service.plan
        self.draw = random.Random(f"{self._plan.seed} {self._plan.name} {number}")
        self.plain_runner = service.plain_runner
        self._service = service
        self._number = number
        self._blocking = blocking

    def operations(self, stop: threading.Event) -> Iterator[Operation]:
        """Yield operations, each after recording its invocation in the history."""
        count = 0
        while not stop.is_set():
            count += 1
            operation = draw_operation(
                self.draw,
                f"{self._plan.name}.{self._number}.{count}",
                self._plan.accounts,
                time.monotonic() - self._plan.epoch,
                blocking=self._blocking,
                kafka=bool(self._plan.brokers),
            )
            if self._plan.two_way and self.draw.random() < self._plan.two_way:
                elapsed = time.monotonic() - self._plan.epoch
                operation = make_two_way(operation, self.draw, self._plan.accounts, elapsed)
            elif self._plan.aimed_aborts and self.draw.random() < self._plan.aimed_aborts:
                operation = make_contested(operation)
            if self._plan.passes_connections and operation.sends:
                operation = self._choose_send_form(operation)
            self._service.history.write(
                Invoked,
                op=operation.op,
                how=("blocking " if self._blocking else "") + operation.how,
                changes=operation.changes,
                key=operation.key,
                seconds=operation.seconds,
                publishes=operation.publishes,
                sends=operation.sends,
                passes_connection=operation.passes_connection,
                must_abort=operation.must_abort,
            )
            yield operation

    def _choose_send_form(self, operation: Operation) -> Operation:
        if not (operation.two_way or operation.key) and self.draw.random() < PLAIN_SHARE:
            return make_plain(operation)
        return msgspec.structs.replace(operation, passes_connection=self.draw.random() < 0.5)

    def note(
        self, operation: Operation, returned: str | None, error: BaseException | None = None
    ) -> None:
        fields = outcome_fields(operation, returned, error)
        if fields["outcome"] == "surprise":
            logging.error("%s: %s", operation.op, fields["error"], exc_info=error)
        ids = self._service.ids
        name = fields.get("transaction") or ids.get(operation.op)
        victims = self._service.coordinator._require_engine().stats.deadlocks
        self._service.history.write(
            OutcomeLine, **fields | {"transaction": name}, victims=victims, is_plain=operation.plain
        )
        if name:
            ids[operation.op] = name
        while len(ids) > MAX_RECENT_IDS:
            ids.pop(next(iter(ids)), None)

    def question(self) -> tuple[str, str] | None:
        """Sometimes return a recent transaction and a request for it: `status` or `abort`.

        Another client of this process may have just started that transaction.
        """
        ids = list(self._service.ids.values())
        if not ids or self.draw.random() < 0.7:
            return None
        return self.draw.choice(ids), self.draw.choice(("status", "status", "abort"))

    def record_status(self, since: float, transaction: str, method: str, status: str) -> None:
        self._service.history.write(
            StatusLine, since=since, transaction=transaction, verb=method, status=status
        )

    def pause(self) -> float:
        lull = LULL_SECONDS - time.monotonic() % LULL_PERIOD if self._plan.has_lulls else 0.0
        return max(self.draw.uniform(0, MAX_THINK_SECONDS), lull)


async def client_on_the_loop(
    client: Client, runner: AsyncRunner, coordinator: Coordinator, stop: threading.Event
) -> None:
    for operation in client.operations(stop):
        run = client.plain_runner.run if operation.plain else runner.run
        try:
            client.note(operation, await run(operation))
        except (Exception, asyncio.CancelledError) as error:
            client.note(operation, None, error)
        if question := client.question():
            transaction, method = question
            since = time.monotonic()
            try:
                status = await getattr(coordinator, method)(transaction)
                client.record_status(since, transaction, method, status)
            except TransactionError as error:
                logging.warning("%s of %s: %s", method, transaction, error)
        await pace(client.pause())


def client_in_a_thread(
    client: Client, runner: SyncRunner, coordinator: Coordinator, stop: threading.Event
) -> None:
    for operation in client.operations(stop):
        run = client.plain_runner.run_blocking if operation.plain else runner.run
        try:
            client.note(operation, run(operation))
        except Exception as error:
            client.note(operation, None, error)
        if question := client.question():
            transaction, method = question
            since = time.monotonic()
            try:
                status = getattr(coordinator.blocking, method)(transaction)
                client.record_status(since, transaction, method, status)
            except TransactionError as error:
                logging.warning("%s of %s: %s", method, transaction, error)
        pace_blocking(client.pause())


def _participant(name: str, url: str, plan: Plan) -> SQLParticipant:
    if not url.startswith("mysql:"):
        return PostgreSQL(name, url, pool_size=POOL_SIZE, lock_timeout=LOCK_TIMEOUT_SECONDS)
    adapter = GuessingMySQL if plan.planted_bug else MySQL
    return adapter(name, url, pool_size=POOL_SIZE)


class Service:
    """The coordinator, participants and clients of the process."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.stop = threading.Event()
        self.history = HistoryFile(plan.history)
        self.ids: dict[str, str] = {}
        """The transactions of the latest operations that are known by their ids."""
        self.participants = {
            name: _participant(name, url, plan)
            for name, url in zip(DATABASES, plan.urls, strict=True)
        }
        kind = CommittingTopic if plan.planted_bug else Topic
        self.topic = None
        if plan.brokers:
            self.topic = kind(plan.brokers, plan.topic, has_outbox=plan.outbox, direct=plan.direct)
        self.plain_runner = PlainRunner(plan.urls[0], self.topic) if plan.outbox else None
        events = [] if self.topic is None else [self.topic.events]
        self.coordinator = Coordinator(
            plan.log,
            cluster=CLUSTER,
            participants=[*self.participants.values(), *events],
            settings=SETTINGS if plan.detects_deadlocks else WITHOUT_DETECTION,
        )
        peer = Coordinator(plan.log, cluster=CLUSTER, settings=SETTINGS)
        self.aborter = CommitAborter(peer, self._record_aimed_abort)
        self.reader = Reader(plan, self.coordinator, self.participants, self.history, self.stop)
        signal.signal(signal.SIGTERM, lambda *_: self.stop.set())

    def run(self) -> None:
        if self.plan.is_blocking:
            self._run_blocking()
        else:
            asyncio.run(self._run_on_a_loop())
        self.history.write(Ended)

    def _record_aimed_abort(self, since: float, transaction: str, status: str) -> None:
        self.history.write(
            StatusLine, since=since, transaction=transaction, verb=AIMED_ABORT, status=status
        )

    def _run_blocking(self) -> None:
        while not self._opened_blocking():
            pace_blocking(OPEN_RETRY_DELAY)
        self._log_member_id()
        threads = [
            threading.Thread(target=self._in_a_thread, args=(number,))
            for number in range(self.plan.clients)
        ]
        threads.append(threading.Thread(target=self.reader.run_blocking))
        for thread in threads:
            thread.start()
        for thread in threads:
            # An untimed join would not run the handler of a signal that another thread received.
            while thread.is_alive():
                thread.join(timeout=0.5)  # timing: the loop repeats it
        self.aborter.close()
        self.coordinator.blocking.close()

    def _opened_blocking(self) -> bool:
        try:
            self.coordinator.blocking.open()
        except TransactionError as error:
            self._raise_unless_transient(error)
        return self.coordinator.loop is not None or self.stop.is_set()

    async def _run_on_a_loop(self) -> None:
        while self.coordinator.is_closed and not self.stop.is_set():
            try:
                await self.coordinator.open()
            except TransactionError as error:
                self._raise_unless_transient(error)
                await pace(OPEN_RETRY_DELAY)
        self._log_member_id()
        runner = AsyncRunner(
            self.coordinator, self.participants, self.ids, self.history, self.aborter, self.topic
        )
        last = self.plan.clients - 1
        thread = asyncio.create_task(asyncio.to_thread(self._in_a_thread, last))
        on_the_loop = [
            client_on_the_loop(
                Client(self, number, blocking=False), runner, self.coordinator, self.stop
            )
            for number in range(last)
        ]
        async with asyncio.TaskGroup() as group:
            relay = group.create_task(self._run_relay())
            consumer = group.create_task(self._run_consumer())
            await asyncio.gather(thread, self.reader.run(), *on_the_loop)
            relay.cancel()
            consumer.cancel()
        await asyncio.to_thread(self.aborter.close)
        await self.coordinator.close()

    async def _run_relay(self) -> None:
        if self.topic is None or not self.plan.outbox or self.stop.is_set():
            return
        try:
            await Relay(self.coordinator, self.topic.events).run()
        finally:
            self.stop.set()  # or the client's thread would keep the process alive

    async def _run_consumer(self) -> None:
        if self.topic is None or not self.plan.consumes or self.stop.is_set():
            return
        try:
            await consume_in_batches(
                self.plan, self.coordinator, self.topic.events, self.participants, self.history
            )
        finally:
            self.stop.set()

    def _log_member_id(self) -> None:
        """Log the member id, which the names of its branches contain."""
        if not self.coordinator.is_closed:
            logging.info("is member %s", self.coordinator._require_engine().member)

    def _raise_unless_transient(self, error: TransactionError) -> None:
        """Tolerate an unavailable server or log, and raise any other error."""
        logging.warning("cannot open yet: %s", error)
        if not isinstance(error, ConfigurationError | LogUnavailable):
            raise error

    def _in_a_thread(self, number: int) -> None:
        runner = SyncRunner(
            self.coordinator, self.participants, self.ids, self.history, self.aborter, self.topic
        )
        client = Client(self, number, blocking=True)
        client_in_a_thread(client, runner, self.coordinator, self.stop)


def main() -> None:
    ctypes.CDLL(None).prctl(_DIE_WITH_PARENT, signal.SIGKILL)
    logging.basicConfig(
        format="%(asctime)s %(levelname)s %(name)s %(message)s",
        level=logging.INFO,
        stream=sys.stderr,
    )
    Service(msgspec.json.decode(sys.argv[1], type=Plan)).run()


if __name__ == "__main__":
    main()
