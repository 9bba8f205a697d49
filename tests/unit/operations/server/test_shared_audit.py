"""The audit log of several machines: one chain, bounded, and with tampering detected."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from syncpoint._operations.server import shared_audit
from syncpoint._operations.server.access.tokens import Principal, Role
from syncpoint._operations.server.audit import AuditLog, decode_line, encode_line
from syncpoint._operations.server.shared_audit import ClusterAuditLog, DaemonAuditLog
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.registers import RegisterSpace
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

ANN = Principal("ann", Role.RESOLVER, "token", "API from 10.0.0.7")


@pytest.fixture
async def log() -> AsyncIterator[MemoryLog]:
    opened = MemoryLog()
    await opened.open()
    yield opened
    await opened.close()


@pytest.fixture
def small_ring(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_audit, "CAPACITY", 8)


def daemon_log(path: Path, log: MemoryLog) -> DaemonAuditLog:
    return DaemonAuditLog(path, lambda: log)


async def act(audit: AuditLog, *targets: object) -> None:
    for target in targets:
        async with audit.action(ANN, "resolve", str(target), "why"):
            await asyncio.sleep(0.002)  # a full ring compares the times of lines, in milliseconds


async def read_pages(*replicas: AuditLog) -> list:
    """Read the whole log, with each page from the next replica."""
    entries, older, turn = [], None, 0
    while turn == 0 or older is not None:
        page = await replicas[turn % len(replicas)].page(older, 3)
        entries, older, turn = [*entries, *page.entries], page.older, turn + 1
    return entries


async def verify(log: MemoryLog, file: AuditLog | None = None, known: str = "") -> tuple[str, ...]:
    cluster = ClusterAuditLog(file)
    await cluster.ring.refresh(log)
    return cluster.verify(known).problems


async def test_concurrent_replicas_share_one_chain(log: MemoryLog, tmp_path: Path) -> None:
    replicas = [daemon_log(tmp_path / name, log) for name in ("one", "one", "two")]
    await asyncio.gather(*(act(one, f"{n}a", f"{n}b") for n, one in enumerate(replicas)))
    entries = await read_pages(*replicas)
    assert [entry.number for entry in entries] == list(range(12, 0, -1))
    targets = {entry.number: entry.target for entry in entries if not entry.outcome}
    assert len(set(targets.values())) == 6
    assert all(targets[entry.of] == entry.target for entry in entries if entry.outcome)
    assert {entry.source for entry in entries} == {ANN.source}
    assert await verify(log, replicas[0]) == ()


async def test_ring_is_bounded_and_older_lines_come_from_the_file(
    log: MemoryLog, tmp_path: Path, small_ring: None
) -> None:
    writer, reader = daemon_log(tmp_path / "one", log), daemon_log(tmp_path / "two", log)
    await reader.page()
    await act(writer, *range(10))
    assert len(await RegisterSpace(log, shared_audit.SPACE).read_all()) == 8
    assert [entry.number for entry in await read_pages(reader)] == list(range(20, 12, -1))
    assert sorted(entry.number for entry in await read_pages(writer)) == list(range(1, 21))
    assert await verify(log, writer) == ()


async def test_lines_written_in_an_outage_are_shown_and_published_later(
    log: MemoryLog, tmp_path: Path
) -> None:
    available = []

    def get_log() -> MemoryLog:
        if not available:
            raise LogUnavailable("down")
        return log

    audit, other = DaemonAuditLog(tmp_path / "one", get_log), daemon_log(tmp_path / "two", log)
    await act(audit, "t1")
    page = await audit.page()
    assert len(page.entries) == 2 and page.incomplete and not (await other.page()).entries
    available.append(True)
    await audit.publish_changes()
    page = await other.page()
    assert len(page.entries) == 2 and not page.incomplete


async def test_line_that_is_published_during_a_read_is_shown(
    log: MemoryLog, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = AuditLog(tmp_path / "one")
    await act(file, "a")
    cluster = ClusterAuditLog(file)
    at_start_of_read = cluster.ring.entries()
    await cluster.publish(log)
    monkeypatch.setattr(cluster.ring, "entries", lambda: at_start_of_read)
    assert [entry.number for entry in cluster.read().entries] == [2, 1]


@pytest.mark.parametrize("is_rehashed", [False, True])
@pytest.mark.parametrize("slot", ["00002", "00004"])
async def test_changed_shared_line_is_detected_and_hides_nothing(
    slot: str, is_rehashed: bool, log: MemoryLog, tmp_path: Path
) -> None:
    audit = daemon_log(tmp_path / "one", log)
    await act(audit, "t1", "t2")
    registers = RegisterSpace(log, shared_audit.SPACE)
    stored = await registers.read(slot)
    entry = decode_line(stored.text.encode())
    text = stored.text.replace("ann", "bob")
    if is_rehashed:
        text = encode_line(msgspec.structs.replace(entry, by="bob", hash="")).decode()
    await registers.compare_and_set(slot, text, stored)
    assert await verify(log, audit)
    assert await verify(log, known=entry.hash)
    entries = (await daemon_log(audit.path, log).page()).entries
    assert sum(entry.by == "ann" for entry in entries) == 4


async def test_oversized_target_list_is_shortened_in_the_ring(
    log: MemoryLog, tmp_path: Path
) -> None:
    audit, targets = daemon_log(tmp_path / "one", log), [f"{n:0197}" for n in range(1000)]
    await audit.record(ANN, "cancel-sagas", targets=targets)
    (entry,) = (await daemon_log(tmp_path / "two", log).page()).entries
    assert entry.targets == (*targets[:250], "and 750 more")
    assert await verify(log, audit) == ()
