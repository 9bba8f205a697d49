"""The crash-test harness with a broker in addition to the two databases."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.model import Branch, Xid
from syncpoint.kafka import Kafka
from syncpoint.participants.conformance import binding, trial
from syncpoint.participants.kafka.config import KafkaMode
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.twophase.transactional_ids import IdAssignment
from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.invariants import CaseState
from tests.faults.crash.kafka_matrix import EVENTS
from tests.support.participants.kafka.sending import ids_in_states, wait_for_markers
from tests.support.servers.kafka import new_topic, read_visible, stable_offset_lag
from tests.support.servers.kafka_versions import MODE
from tests.support.waiting import until_blocking

FOREIGN_BRANCH_SECONDS = 600.0
"""Longer than any batch, because the broker aborts a last resource after its timeout."""


class KafkaCrashHarness(CrashHarness):
    """Runs cases with a topic, in which each account has two partitions."""

    def __init__(self, harness: CrashHarness, brokers: Brokers) -> None:
        super().__init__(harness.servers, harness.nursery, harness.folder)
        self.brokers = brokers
        self.servers_of_kafka = brokers.bootstrap_servers
        self.topic = ""
        self.mode = KafkaMode.PREPARED
        self._accounts: dict[int, str] = {}
        self._of_others: set[str] = set()

    def open_topic(
        self, topic: str, mode: KafkaMode, partitions: dict[str, tuple[int, int]]
    ) -> None:
        """Create a topic, and from now on ignore transactions that earlier failures left open."""
        self.brokers.resume()
        self.brokers.start()
        self.mode = mode
        self.topic = self.brokers.create_topic(topic, 2 * len(partitions))
        self._accounts = {item: name for name, both in partitions.items() for item in both}
        self._of_others = run_in_thread(ids_in_states(self.servers_of_kafka, "Ongoing"))

    @contextmanager
    def branches_of_another_log(self) -> Iterator[list[bool]]:
        with super().branches_of_another_log() as kept:
            branch = run_in_thread(self._prepare_for_another_log())
            self._of_others.add(str(branch.xid))
            try:
                yield kept
            finally:
                kept.append(run_in_thread(self._end_for_another_log(branch)))

    async def _prepare_for_another_log(self) -> Branch:
        topic = await asyncio.to_thread(new_topic, self.brokers)
        events, bound = Kafka(EVENTS, self.servers_of_kafka, mode=MODE), binding()
        await events.open(bound)
        try:
            async with trial(bound, FOREIGN_BRANCH_SECONDS) as tried:
                await events.send(topic, b"of another log")
            vote = await events.prepare(tried.branch.xid)
        finally:
            await events.close()
        return Branch(tried.branch.xid, EVENTS, vote.token)

    async def _end_for_another_log(self, branch: Branch) -> bool:
        """Roll back the branch, and return whether it was still open."""
        was_open = str(branch.xid) in await ids_in_states(self.servers_of_kafka, "Ongoing")
        events = Kafka(EVENTS, self.servers_of_kafka, mode=MODE)
        await events.open(binding(branch.xid.log))
        try:
            await events.rollback(branch)
        finally:
            await events.close()
        return was_open

    def wait_for_branches_to_end(self) -> None:
        super().wait_for_branches_to_end()
        until_blocking(lambda: not run_in_thread(self._open()))

    def prepared(self) -> dict[str, list[str]]:
        return super().prepared() | {EVENTS: run_in_thread(self._open_or_waited_for())}

    async def _open(self) -> list[str]:
        return sorted(await ids_in_states(self.servers_of_kafka, "Ongoing") - self._of_others)

    async def _open_or_waited_for(self) -> list[str]:
        waiting = await stable_offset_lag(self.servers_of_kafka, self.topic)
        lag = [f"readers wait behind {waiting} offsets"] if waiting else []
        return [*await self._open(), *lag]

    def config(self, log: str, timeout: float) -> Path:
        path = super().config(log, timeout)
        table = f'[participants.{EVENTS}]\nkind = "kafka"\nmode = "{self.mode}"\n'
        path.write_text(f'{path.read_text()}{table}bootstrap_servers = "{self.servers_of_kafka}"\n')
        return path

    async def books(self, log: str, cases: dict[str, str]) -> dict[str, CaseState]:
        """Read the open transactions first: they may end before the records are read, but not
        start.
        """
        opened: dict[str, list[str]] = {}
        names = await self._open()
        used = await read_id_assignments(log)
        for item in names:
            if xid := Xid.parse(used.get(item, item)):
                opened.setdefault(xid.transaction, []).append(item)
        await wait_for_markers(self.servers_of_kafka)
        sent = await self._sent()
        return {
            account: msgspec.structs.replace(
                state,
                markers=state.markers | {EVENTS: sent.get(account, [])},
                prepared=state.prepared | {EVENTS: opened.get(cases[account], [])},
            )
            for account, state in (await super().books(log, cases)).items()
        }

    async def _sent(self) -> dict[str, list[str]]:
        """Return the visible transactions by account, one entry per pair of records."""
        values: dict[str, dict[int, list[str]]] = {}
        for record in await read_visible(self.servers_of_kafka, self.topic):
            account = self._accounts[record.partition]
            assert (record.key or b"").decode() == account, record
            by_partition = values.setdefault(account, {})
            by_partition.setdefault(record.partition, []).append((record.value or b"").decode())
        return {account: pairs(list(parts.values())) for account, parts in values.items()}


async def read_id_assignments(url: str) -> dict[str, str]:
    """Return the xid of the branch that uses each transactional id."""
    log, _ = open_log(url)
    await log.open()
    try:
        notes = await log.read_metadata()
    finally:
        await log.close()
    uses = [
        msgspec.json.decode(note, type=IdAssignment)
        for note in notes.values()
        if note.startswith('["sp:')
    ]
    return {item.transactional_id: item.xid for item in uses}


def pairs(parts: Sequence[list[str]]) -> list[str]:
    """Return the transactions in both partitions, and mark those that are only in one."""
    first, second = parts if len(parts) == 2 else (parts[0], [])
    if sorted(first) == sorted(second):
        return first
    return [f"half of {item}" for item in {*first, *second}]


def run_in_thread[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a separate event loop, so that it also works from inside another."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, work).result()


def new_topic_name() -> str:
    return f"crash-{secrets.token_hex(6)}"
