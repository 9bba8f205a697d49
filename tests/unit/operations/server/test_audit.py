"""The audit log: entries are durable before the action, and tampering is detected."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from syncpoint._operations.cli import main
from syncpoint._operations.server.access.tokens import Principal, Role
from syncpoint._operations.server.audit import MAX_TEXT_LENGTH, AuditLog
from syncpoint.coordinator.errors import AuditUnavailable, ConfigurationError
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

ANN = Principal("ann", Role.RESOLVER, "token")


@pytest.fixture
def audit(tmp_path: Path) -> AuditLog:
    return AuditLog(tmp_path / "audit.jsonl")


def fill(audit: AuditLog, count: int) -> None:
    for number in range(count):
        audit.write(ANN, "resolve", f"transaction {number}", "it blocks others")


async def test_action_is_recorded_before_and_after_it_runs(audit: AuditLog) -> None:
    async with audit.action(ANN, "resolve", "t1", "it\nblocks") as outcome:
        (announced,) = audit.read().entries
        assert (announced.action, announced.target, announced.reason) == (
            "resolve",
            "t1",
            "it blocks",
        )
        assert (announced.by, announced.role, announced.auth_method) == (
            "ann",
            Role.RESOLVER,
            "token",
        )
        assert announced.outcome == "" and announced.of is None
        outcome.text = "aborted"
    completed, first = audit.read().entries
    assert (completed.outcome, completed.of, completed.number) == ("aborted", first.number, 2)
    assert audit.verify().problems == ()


async def test_outcome_is_recorded_on_failure_and_cancellation(audit: AuditLog) -> None:
    with pytest.raises(ZeroDivisionError):
        async with audit.action(ANN, "retry", "t1"):
            raise ZeroDivisionError("a secret")
    started = asyncio.Event()

    async def wait() -> None:
        async with audit.action(ANN, "retry", "t2"):
            started.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(wait())
    await started.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    outcomes = [entry.outcome for entry in audit.read().entries if entry.outcome]
    assert outcomes == ["failed: CancelledError", "failed: ZeroDivisionError"]


async def test_action_does_not_run_if_audit_write_fails(
    audit: AuditLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(audit, 2)
    before = audit.path.read_bytes()

    def full(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(AuditUnavailable, match=r"No space left on device.*so nothing was done"):
        async with audit.action(ANN, "resolve", "t1"):
            pytest.fail("it was done all the same")
    assert audit.path.read_bytes() == before


async def test_pages_list_each_entry_once_newest_first(
    audit: AuditLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syncpoint._operations.server.audit.READ_BLOCK_SIZE", 1_000)  # some lines
    assert (await audit.page()).entries == ()
    fill(audit, 70)
    numbers, older = [], None
    while True:
        page = await audit.page(older, limit=6)
        assert 0 < len(page.entries) <= 6
        numbers += [entry.number for entry in page.entries]
        audit.write(ANN, "retry")  # concurrent appends do not shift the pages
        older = page.older
        if older is None:
            break
    assert numbers == list(range(70, 0, -1))


def changed(lines: list[bytes]) -> None:
    lines[3] = lines[3].replace(b"transaction 3", b"transaction 4")


def recomputed(lines: list[bytes]) -> None:
    """Change a line and recompute the hash of that line only."""
    import hashlib

    text = lines[3].replace(b"ann", b"bob").partition(b',"hash"')[0]
    lines[3] = text + b',"hash":"%s"}\n' % hashlib.sha256(text).hexdigest().encode()


def dropped(lines: list[bytes]) -> None:
    del lines[3]


def dropped_first(lines: list[bytes]) -> None:
    del lines[0]


def repeated(lines: list[bytes]) -> None:
    lines.insert(3, lines[3])


def swapped(lines: list[bytes]) -> None:
    lines[3], lines[4] = lines[4], lines[3]


def spaced(lines: list[bytes]) -> None:
    lines[3] = lines[3].replace(b",", b", ", 1)


def last_changed(lines: list[bytes]) -> None:
    lines[-1] = lines[-1].replace(b"ann", b"bob")


@pytest.mark.parametrize(
    "damage",
    [changed, recomputed, dropped, dropped_first, repeated, swapped, spaced, last_changed],
)
def test_verify_detects_tampering(damage: Callable[[list[bytes]], None], audit: AuditLog) -> None:
    fill(audit, 8)
    assert audit.verify().problems == ()
    lines = audit.path.read_bytes().splitlines(keepends=True)
    damage(lines)
    audit.path.write_bytes(b"".join(lines))
    assert audit.verify().problems


def test_verify_detects_truncation_with_saved_hash(audit: AuditLog) -> None:
    fill(audit, 8)
    saved_hash = audit.verify().last
    assert audit.verify(saved_hash).problems == ()
    lines = audit.path.read_bytes().splitlines(keepends=True)
    audit.path.write_bytes(b"".join(lines[:5]))
    assert audit.verify().problems == ()
    (problem,) = audit.verify(saved_hash).problems
    assert "lines were removed" in problem


def test_torn_last_line_is_not_damage(audit: AuditLog) -> None:
    fill(audit, 3)
    whole = audit.path.read_bytes()
    audit.path.write_bytes(whole + whole[:40])
    assert [entry.number for entry in audit.read().entries] == [3, 2, 1]
    fill(audit, 1)
    assert (audit.verify().lines, audit.verify().problems) == (4, ())


def test_append_after_tampered_line_is_rejected(audit: AuditLog) -> None:
    fill(audit, 2)
    audit.path.write_bytes(audit.path.read_bytes().replace(b"ann", b"bob"))
    with pytest.raises(AuditUnavailable, match="keep the file as evidence"):
        fill(audit, 1)


def test_concurrent_writers_share_one_chain(audit: AuditLog) -> None:
    """Each thread opens the file itself, so the file lock acts as it does between processes."""
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: fill(AuditLog(audit.path), 20), range(4)))
    report = audit.verify()
    assert (report.lines, report.problems) == (80, ())


def test_entry_is_one_line_with_truncated_fields(audit: AuditLog) -> None:
    audit.write(
        Principal("x" * 5000, Role.READER, "token"), "a\r\nb", '"}\n{', "\u2028é\x00" * 2000
    )
    (entry,) = audit.read().entries
    assert len(audit.path.read_bytes().splitlines()) == 1
    assert entry.action == "a b" and len(entry.by) == len(entry.reason) == MAX_TEXT_LENGTH
    assert re.fullmatch("[0-9a-f]{64}", entry.hash) and audit.path.stat().st_mode & 0o777 == 0o600


def test_list_command_shows_bulk_targets_and_escapes_text(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = tmp_path / "syncpoint.toml"
    config.write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    (tmp_path / "log.db.access").mkdir(mode=0o700)
    audit = AuditLog(tmp_path / "log.db.access/audit.jsonl")
    audit.write(ANN, "cancel-saga", "a\n  b\x1b", "\u202ewhy")
    ids = [f"order {number}" for number in range(12)]
    audit.write(ANN, "cancel-sagas", "all", "why", targets=ids)
    assert main(["audit", "list", "--config", str(config), "--json"]) == 0
    many, one = json.loads(capsys.readouterr().out)
    assert (many["targets"], one["target"], one["reason"]) == (ids, "a\n  b\x1b", "\u202ewhy")
    assert main(["audit", "list", "--config", str(config)]) == 0
    first, second = capsys.readouterr().out.splitlines()
    assert first.endswith("cancel-sagas all (" + ", ".join(ids[:10]) + ", 2 more: see --json): why")
    assert second.endswith(r"  ann  cancel-saga a\n  b\x1b: \u202ewhy")


def test_unreadable_log_names_the_daemon_user(
    audit: AuditLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*mode: object) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(Path, "open", refuse)
    for method in (audit.read, audit.verify):
        with pytest.raises(ConfigurationError, match="Permission denied: do this as the daemon"):
            method()


def test_missing_log_is_reported(audit: AuditLog) -> None:
    with pytest.raises(ConfigurationError, match="cannot be read: No such file"):
        audit.verify()
