"""Repairs that a process can remove from Syncpoint, and whose absence the soak must detect."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

from psycopg.sql import Literal

from syncpoint.coordinator.engine import limiter
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from syncpoint.coordinator.transaction.savepoints import SavepointLedger
from syncpoint.participants.kafka.consumer.partition_tasks import PartitionTasks
from syncpoint.participants.kafka.consumer.waits import PartitionWaits
from syncpoint.participants.kafka.outbox import outbox
from syncpoint.participants.postgres.connection.driver_session import DriverExecutor


def number_rows_at_insert() -> None:
    """Ignore `ordered=True`, so that a record has its place before its row is locked."""
    build_insert = outbox.build_insert

    def build_unordered(participant, topic, partition, records, _ordered, transaction):
        return build_insert(participant, topic, partition, records, False, transaction)

    patch.object(outbox, "build_insert", build_unordered).start()


def number_plain_rows_at_insert() -> None:
    """Ignore `ordered=True` only outside global transactions."""

    def build_unordered(participant, topic, partition, records, _ordered):
        return outbox.build_insert(participant, topic, partition, records)

    patch("syncpoint.participants.kafka.outbox.sender.build_insert", build_unordered).start()


def delay_savepoints() -> None:
    """Let SQLAlchemy send SAVEPOINT with the session's next statement, after the record."""
    target = "syncpoint.participants.orm.sqlalchemy.scope.send_surrounding"
    patch(target, lambda *_: None).start()
    # This check would abort the transaction before the record does any harm.
    patch.object(SavepointLedger, "find_problem", lambda _: None).start()


def quote_parameters() -> None:
    """Give asyncpg psycopg's literals instead of parameters, which quotes header values twice."""
    execute = DriverExecutor.execute

    async def execute_with_literals(self, statement, parameters) -> int:
        literals = tuple(f"({Literal(value).as_string(None)})" for value in parameters)
        return await execute(self, statement % literals, ())

    for name in "execute", "execute_last":
        patch.object(DriverExecutor, name, execute_with_literals).start()


def grant_slots_in_order() -> None:
    """Give each transaction slot to the longest waiter, and reserve none for other workloads."""

    def choose_first(queue, _held) -> str:
        return next(iter(queue.waiters.values())).workload

    patch.object(limiter._SlotQueue, "choose_workload", choose_first).start()
    patch.object(limiter, "count_reserve", lambda _: 0).start()


def wait_for_earlier_partitions() -> None:
    """Start an assignment only when all handlers of the previous one have returned."""
    start = PartitionTasks.start

    async def start_after_others(self, consumers, **options) -> None:
        if tasks := [task for _, task in self._running.values()]:
            await asyncio.wait(tasks)
        await start(self, consumers, **options)

    patch.object(PartitionTasks, "start", start_after_others).start()


def scan_log_for_each_fetch() -> None:
    """Search the log for the senders of records, although they all use an outbox."""
    scan = PartitionWaits._scan_unfinished

    async def scan_always(self):
        self._has_direct_participant = True
        return await scan(self)

    patch.object(PartitionWaits, "_scan_unfinished", scan_always).start()


def reject_promotions() -> None:
    """Ignore `failover=follow`."""
    parse = PostgresURL.from_parameters

    def parse_without_option(parameters) -> PostgresURL:
        return parse({**parameters, "failover": ""})

    patch.object(PostgresURL, "from_parameters", parse_without_option).start()


REMOVALS = {
    "order": number_rows_at_insert,
    "plain-order": number_plain_rows_at_insert,
    "savepoint": delay_savepoints,
    "header-bytes": quote_parameters,
    "slot-order": grant_slots_in_order,
    "rebalance": wait_for_earlier_partitions,
    "log-scan": scan_log_for_each_fetch,
    "no-follow": reject_promotions,
}
