"""Failure detection from the revisions of member keys across successive polls."""

from __future__ import annotations

import asyncio
import math

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.members.detector import MIN_FAILURE_TIMEOUT, FailureDetector
from syncpoint.coordinator.members.keys import KEEPALIVE_SECONDS
from syncpoint.coordinator.members.kv import KVMembership
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.stores.operations import KeyValue, KVTransaction, KVTransactionResult
from tests.support.coordinator.optimistic_store import MemoryStore, MemoryStoreState
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


def keys(**revisions: int) -> list[KeyValue]:
    """Build each member's key at the revision of its last change."""
    return [KeyValue(name.encode(), b"", 1, revision, 1) for name, revision in revisions.items()]


def live_members(detector: FailureDetector) -> str:
    return "".join(pair.key.decode() for pair in detector.live)


def test_member_silent_for_one_second_is_dead() -> None:
    detector, polls = FailureDetector(), math.ceil(MIN_FAILURE_TIMEOUT / KEEPALIVE_SECONDS)
    for look in range(polls):
        detector.observe(keys(a=look + 1, b=1), KEEPALIVE_SECONDS)
        assert live_members(detector) == "ab"
    detector.observe(keys(a=polls + 1, b=1), KEEPALIVE_SECONDS)
    assert live_members(detector) == "a"
    assert [pair.key for pair in detector.dead] == [b"b"]


def test_paused_member_revives_with_next_heartbeat() -> None:
    detector = FailureDetector()
    detector.observe(keys(a=1), 0.0)
    detector.observe(keys(a=1), MIN_FAILURE_TIMEOUT)
    assert live_members(detector) == ""
    detector.observe(keys(a=2), KEEPALIVE_SECONDS)
    assert live_members(detector) == "a"


def test_no_member_dies_while_store_rejects_writes() -> None:
    """Time does not count while etcd is full or has no leader."""
    detector = FailureDetector()
    for _ in range(100):
        detector.observe(keys(a=1, b=1), 0.0)
    assert live_members(detector) == "ab"


def test_timeout_restarts_after_outage() -> None:
    detector = FailureDetector()
    detector.observe(keys(a=1, b=1), 0.0)
    detector.observe(keys(a=1, b=1), MIN_FAILURE_TIMEOUT - KEEPALIVE_SECONDS)
    detector.reset_silence()
    detector.observe(keys(a=1, b=1), MIN_FAILURE_TIMEOUT - KEEPALIVE_SECONDS)
    assert live_members(detector) == "ab"
    detector.observe(keys(a=2, b=1), KEEPALIVE_SECONDS)
    assert live_members(detector) == "a"


def test_older_of_two_keys_of_a_member_is_removed() -> None:
    for pairs in keys(**{"1/a": 4, "2/a": 5}), keys(**{"1/a": 5, "2/a": 4}):
        detector = FailureDetector()
        detector.observe(pairs, 0.0)
        assert [pair.modified for pair in detector.live] == [5]
        assert [pair.modified for pair in detector.dead] == [4]


def test_revision_that_goes_back_after_failover_is_a_heartbeat() -> None:
    detector = FailureDetector()
    detector.observe(keys(a=500), 0.0)
    for revision in range(1, 10):
        detector.observe(keys(a=revision), KEEPALIVE_SECONDS)
        assert live_members(detector) == "a"


def test_member_is_confirmed_once_seen_writing() -> None:
    detector = FailureDetector(own=b"a")
    detector.observe(keys(a=1), 0.0)
    assert detector.is_settled, "it lives itself"
    detector.observe(keys(a=1, b=2), 0.0)
    assert detector.is_settled, "the other one has come meanwhile"
    late = FailureDetector(own=b"a")
    late.observe(keys(a=1, b=2, c=3), 0.0)
    assert not late.is_settled
    late.observe(keys(a=4, b=5, c=3), KEEPALIVE_SECONDS)
    assert not late.is_settled
    late.observe(keys(a=6, b=7, c=3), MIN_FAILURE_TIMEOUT)
    assert late.is_settled and live_members(late) == "ab"


class BusyStore(MemoryStore):
    """Store under startup load from many processes: only requests with long timeouts succeed."""

    async def perform(
        self, step: KVTransaction, *, adds: bool = False, seconds: float | None = None
    ) -> KVTransactionResult:
        if seconds is not None and seconds < 5 and self.is_busy:
            raise LogUnavailable("no answer in time")
        return await super().perform(step, adds=adds, seconds=seconds)

    is_busy = True


async def test_member_joins_under_startup_load() -> None:
    store = BusyStore(MemoryStoreState())
    members = KVMembership("log", lambda: store)
    await members.join(MemberId("a" * 16), Heartbeat(clock_ms=1, count=1))
    store.is_busy = False
    assert list(await members.alive()) == ["a" * 16]
    await members.leave()


async def test_heartbeat_counts_as_liveness_write() -> None:
    """Otherwise idle processes would write and read 50% more often."""
    shelf = MemoryStoreState()
    members = KVMembership("log", lambda: MemoryStore(shelf))
    await members.join(MemberId("a" * 16), Heartbeat(clock_ms=1, count=1))
    before = shelf.revision
    for count in range(2, 22):
        await asyncio.sleep(0.5)
        await members.send_heartbeat(Heartbeat(clock_ms=1, count=count))
    assert shelf.revision - before == 40, "in ten seconds"
    await asyncio.sleep(3)
    assert shelf.revision - before == 50, "without a beat it lives all the same"
    await members.leave()


async def test_dead_members_are_removed_in_writes_that_fit_the_store() -> None:
    shelf = MemoryStoreState()
    for number in range(90):
        key = b"log/member/%016x" % number
        shelf.pairs[key] = KeyValue(key, b"", 1, 1, 1)
    members = KVMembership("log", lambda: MemoryStore(shelf))
    await members.join(MemberId("a" * 16), Heartbeat(clock_ms=1, count=1))
    await asyncio.sleep(10 * MIN_FAILURE_TIMEOUT)
    assert list(shelf.pairs) == [b"log/member/" + b"a" * 16, b"log/roster"]
    await members.leave()
    assert not shelf.pairs
