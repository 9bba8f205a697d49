"""The place of the crash tests with a broker beside the two databases."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.model import Branch, Xid
from syncpoint.kafka import Kafka
from syncpoint.participants.conformance import binding, trial
from syncpoint.participants.kafka.config import KafkaMode
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.twophase.transactional_ids import IdAssignment
from tests.crash.accounting import Books
from tests.crash.kafka_matrix import EVENTS
from tests.crash.place import POLL_SECONDS, WAIT_SECONDS_MAX, Place
from tests.support.kafka import new_topic, read_visible, stalled
from tests.support.kafka_sending import ids_in, settled

_T = TypeVar("_T")


class KafkaPlace(Place):
    """Where cases with a topic are run: each account has two partitions of it."""

    def __init__(self, place: Place, brokers: Brokers) -> None:
        super().__init__(place.servers, place.nursery, place.folder)
        self.brokers = brokers
        self.servers_of_kafka = brokers.bootstrap_servers
        self.topic = ""
        self.mode = KafkaMode.PREPARED
        self._accounts: dict[int, str] = {}
        self._of_others: set[str] = set()

    def open_topic(
        self, topic: str, mode: KafkaMode, partitions: dict[str, tuple[int, int]]
    ) -> None:
        """Make a topic; what a failure has left open is somebody else's from here on."""
        self.brokers.resume()
        self.brokers.start()
        self.mode = mode
        self.topic = self.brokers.create_topic(topic, 2 * len(partitions))
        self._accounts = {each: name for name, both in partitions.items() for each in both}
        self._of_others = aside(ids_in(self.servers_of_kafka, "Ongoing"))

    @contextmanager
    def branches_of_another_log(self) -> Iterator[list[bool]]:
        with super().branches_of_another_log() as kept:
            branch = aside(self._prepare_for_another_log())
            self._of_others.add(str(branch.xid))
            try:
                yield kept
            finally:
                kept.append(aside(self._end_for_another_log(branch)))

    async def _prepare_for_another_log(self) -> Branch:
        topic = await asyncio.to_thread(new_topic, self.brokers)
        events, bound = Kafka(EVENTS, self.servers_of_kafka), binding()
        await events.open(bound)
        try:
            async with trial(bound) as tried:
                await events.send(topic, b"of another log")
            vote = await events.prepare(tried.branch.xid)
        finally:
            await events.close()
        return Branch(tried.branch.xid, EVENTS, vote.token)

    async def _end_for_another_log(self, branch: Branch) -> bool:
        """Whether it was open still."""
        was_open = str(branch.xid) in await ids_in(self.servers_of_kafka, "Ongoing")
        events = Kafka(EVENTS, self.servers_of_kafka)
        await events.open(binding(branch.xid.log))
        try:
            await events.rollback(branch)
        finally:
            await events.close()
        return was_open

    def wait_for_branches_to_end(self) -> None:
        super().wait_for_branches_to_end()
        give_up = time.monotonic() + WAIT_SECONDS_MAX
        while aside(self._open()):
            assert time.monotonic() < give_up, "a branch of the topic did not end"
            time.sleep(POLL_SECONDS)

    def prepared(self) -> dict[str, list[str]]:
        return super().prepared() | {EVENTS: aside(self._open_or_waited_for())}

    async def _open(self) -> list[str]:
        return sorted(await ids_in(self.servers_of_kafka, "Ongoing") - self._of_others)

    async def _open_or_waited_for(self) -> list[str]:
        waiting = await stalled(self.servers_of_kafka, self.topic)
        told = [f"readers wait behind {waiting} offsets"] if waiting else []
        return [*await self._open(), *told]

    def config(self, log: str, timeout: float) -> Path:
        path = super().config(log, timeout)
        table = f'[participants.{EVENTS}]\nkind = "kafka"\nmode = "{self.mode}"\n'
        path.write_text(f'{path.read_text()}{table}bootstrap_servers = "{self.servers_of_kafka}"\n')
        return path

    async def books(self, log: str, cases: dict[str, str]) -> dict[str, Books]:
        """With what is open first: it may end before the records are read, but not begin."""
        opened: dict[str, list[str]] = {}
        names = await self._open()
        used = await used_by(log)
        for each in names:
            if xid := Xid.parse(used.get(each, each)):
                opened.setdefault(xid.transaction, []).append(each)
        await settled(self.servers_of_kafka)
        sent = await self._sent()
        return {
            account: msgspec.structs.replace(
                found,
                markers=found.markers | {EVENTS: sent.get(account, [])},
                prepared=found.prepared | {EVENTS: opened.get(cases[account], [])},
            )
            for account, found in (await super().books(log, cases)).items()
        }

    async def _sent(self) -> dict[str, list[str]]:
        """By account, whose records readers see: a transaction once for each pair of records."""
        seen: dict[str, dict[int, list[str]]] = {}
        for record in await read_visible(self.servers_of_kafka, self.topic):
            account = self._accounts[record.partition]
            assert (record.key or b"").decode() == account, record
            by_partition = seen.setdefault(account, {})
            by_partition.setdefault(record.partition, []).append((record.value or b"").decode())
        return {account: pairs(list(parts.values())) for account, parts in seen.items()}


async def used_by(url: str) -> dict[str, str]:
    """The branches that use transactional ids, by these."""
    log, _ = open_log(url)
    await log.open()
    try:
        notes = await log.remembered()
    finally:
        await log.close()
    uses = [
        msgspec.json.decode(note, type=IdAssignment) for name, note in notes.items() if "/" in name
    ]
    return {each.transactional_id: each.xid for each in uses}


def pairs(parts: Sequence[list[str]]) -> list[str]:
    """What is in both partitions; what is in one only is named as such."""
    first, second = parts if len(parts) == 2 else (parts[0], [])
    if sorted(first) == sorted(second):
        return first
    return [f"half of {each}" for each in {*first, *second}]


def aside(work: Coroutine[Any, Any, _T]) -> _T:
    """Run it to its end on a loop of its own, also from inside another one."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, work).result()


def name_of_topic() -> str:
    return f"crash-{secrets.token_hex(6)}"
