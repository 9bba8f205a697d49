"""Hold the second phase of each successor's commit open, inject a fault, and collect the results.

The commits stay prepared in `data` until every successor has either run or is waiting, and
unrelated work has passed through the same worker, relay and consumer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Set
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any

from fastapi import FastAPI
from msgspec.structs import replace

from syncpoint import Coordinator
from syncpoint.coordinator.model import Verdict
from syncpoint.http import TransactionMiddleware
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.schema import schema_statements
from tests.integration.visibility.application import (
    AFTER_STEP,
    SECRET,
    SETTINGS,
    TOPICS,
    UNRELATED,
    Addresses,
)
from tests.integration.visibility.member import Options, patient_heartbeats, running_member
from tests.integration.visibility.rows import build_participant, insert, is_postgresql, read_notes
from tests.support.commit_gate import CommitGate
from tests.support.participants.http.services import serving
from tests.support.participants.kafka.outbox import create_outbox_table
from tests.support.servers.kafka import new_topic
from tests.support.servers.postgres import query
from tests.support.waiting import until

FAULTS = {
    "slow": "the second phase ends before the deadline, and before Kafka's commit stops waiting",
    "stuck": "it ends after both",
    "killed": "the owner dies after its decisions, and the peer takes over",
    "restart": "the server of `data` crashes, and is back before the deadline",
    "outage": "it crashes, and is back after the deadline",
}

_AFTER_RETURN = AFTER_STEP | {"started", "next_record", "lock"}
"""Until the deadline, these successors wait for the owner's commit to return."""
_AFTER_KAFKA_COMMIT = {"consumer_prepared", "foreign_consumer"}


@dataclass
class Servers:
    """The URLs of the log and the databases, the server of `data`, and Kafka."""

    log: str
    home: str
    data: str
    data_server: Any
    brokers: Brokers


@dataclass
class Scenario:
    """One of `FAULTS` for a set of successors."""

    servers: Servers
    fault: str
    successors: Set[str]
    peer_has_data: bool = True
    skips_waits: bool = False

    def __post_init__(self) -> None:
        self._transactions: dict[str, str] = {}
        self._found: dict[str, bool] = {}
        self._awaited: set[str] = set()

    async def find_misses(self) -> set[str]:
        """Run every successor, and return those that did not find their row."""
        async with AsyncExitStack() as stack:
            await self._start(stack)
            await self._decide_commits()
            await self._inject_fault()
            if "repeated_key" in self.successors:
                await self._peer.send("repeat_key")
            if "lock" in self.successors:
                await self._peer.send("take_lock")
            await self._wait_for_all(self.successors, self._has_run_or_waits)
            if self.servers.home != self.servers.data:
                await self._run_unrelated_work()
            if self.fault == "outage":
                await asyncio.to_thread(self.servers.data_server.start)
            assert read_notes(self.servers.data) == set(), "a commit has passed the gate"
            self._gate.deliver.set()
            await self._wait_for_all(self.successors, self._has_run)
            await until(lambda: read_notes(self.servers.data) == self.successors)
        return {note for note, was_found in self._found.items() if not was_found}

    async def _start(self, stack: AsyncExitStack) -> None:
        servers = self.servers
        self._gate = await stack.enter_async_context(CommitGate(servers.data))
        addresses = Addresses(
            log=servers.log,
            home=create_outbox_table(servers.home),
            data=servers.data,
            data_through_gate=self._gate.url(servers.data),
            service=await self._start_called_service(stack),
            brokers=servers.brokers.bootstrap_servers,
            topics={note: new_topic(servers.brokers) for note in TOPICS},
        )
        stack.callback(self._gate.deliver.set)  # lets the service close after a failure
        await self._start_members(stack, addresses)

    async def _start_members(self, stack: AsyncExitStack, addresses: Addresses) -> None:
        owner = Options(
            addresses,
            runs=["orders", "stock"],
            has_data=True,
            recovers=False,
            kafka_delay=SETTINGS.timeout if self._commits_kafka_last else 0,
            skips_waits=self.skips_waits,
        )
        peer = replace(
            owner,
            runs=["shipping", *(owner.runs if self.fault == "killed" else ())],
            has_data=self.peer_has_data,
            recovers=not self._commits_kafka_last,  # its timeout would release Kafka's commit
        )
        self._members = [
            await stack.enter_async_context(running_member(options)) for options in (owner, peer)
        ]
        self._owner, self._peer = self._members
        await self._peer.send("process_records")

    async def _start_called_service(self, stack: AsyncExitStack) -> str:
        servers = self.servers
        data = build_participant("data", self._gate.url(servers.data))
        service = Coordinator(servers.log, cluster="shop", participants=[data], settings=SETTINGS)
        app = FastAPI()
        app.add_middleware(TransactionMiddleware, coordinator=service, secret=SECRET)

        @app.post("/{note}")
        @service.transactional
        async def write(note: str) -> None:
            await insert(data, note)

        for url in filter(is_postgresql, {servers.home, servers.data}):
            for statement in _list_table_definitions(url):
                query(url, statement)
        stack.enter_context(patient_heartbeats())
        await stack.enter_async_context(service)
        self._log = service._require_engine().log
        return await stack.enter_async_context(serving(app))

    async def _decide_commits(self) -> None:
        for note in sorted(self.successors):
            await self._owner.send("commit", note)
        await self._wait_for_all(self.successors, self._is_decided)

    async def _inject_fault(self) -> None:
        if self.fault == "killed":
            self._members.remove(self._owner)
            await self._owner.kill()
            self._gate.cut()
            await self._peer.send("consume", "next_record")
        if self.fault in ("restart", "outage"):
            await asyncio.to_thread(self.servers.data_server.kill)
            self._gate.cut()
        if self.fault == "restart":
            await asyncio.to_thread(self.servers.data_server.start)
        if self._passes_deadline:
            for member in self._members:
                await member.send("expire")

    async def _run_unrelated_work(self) -> None:
        for note in UNRELATED:
            await self._peer.send("commit", note)
        await self._wait_for_all(UNRELATED, self._has_run)

    # Conditions.

    @property
    def _passes_deadline(self) -> bool:
        return self.fault not in ("slow", "restart")

    @property
    def _commits_kafka_last(self) -> bool:
        return self.fault == "slow" and not self.skips_waits

    async def _wait_for_all(self, notes: Set[str], condition: Any) -> None:
        remaining = set(notes)

        async def is_met() -> bool:
            await self._read_statuses()
            remaining.difference_update([note for note in remaining if await condition(note)])
            return not remaining

        try:
            await until(is_met)
        except AssertionError as error:
            error.add_note(f"{condition.__name__} is false for {sorted(remaining)}")
            raise

    async def _read_statuses(self) -> None:
        self._awaited.clear()
        for member in self._members:
            status = await member.send("status")
            self._transactions |= status.transactions
            self._awaited |= status.awaited
            for note, was_found in status.found.items():
                self._found[note] = was_found and self._found.get(note, True)

    async def _is_decided(self, note: str) -> bool:
        if note not in self._transactions:
            return False
        record = (await self._log.read(self._transactions[note])).record
        return record is not None and Verdict.COMMIT in (record.decision.verdict, record.answer)

    async def _has_run(self, note: str) -> bool:
        return note in self._found

    async def _has_run_or_waits(self, note: str) -> bool:
        if note in self._found or self._transactions[note] in self._awaited:
            return True
        if note in _AFTER_KAFKA_COMMIT:
            return self._commits_kafka_last
        if not self._passes_deadline:
            return note in _AFTER_RETURN
        return note == "lock" and (self.fault == "outage" or self._has_lock_wait())

    def _has_lock_wait(self) -> bool:
        return bool(query(self.servers.data, "SELECT 1 FROM pg_locks WHERE NOT granted"))


def _list_table_definitions(url: str) -> list[str]:
    database = build_participant("database", url)
    coordinator = Coordinator("memory:", cluster="shop", participants=[database])
    return schema_statements(coordinator, participants=["database"])
