"""Which results of confirmations a daemon keeps."""

from __future__ import annotations

from pathlib import Path

import pytest

from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.audit import AuditLog
from syncpoint._operations.server.dashboard import submissions
from syncpoint.coordinator.errors import AuditUnavailable
from tests.support.operations.server_app import ServerHarness


async def test_oldest_results_and_failures_to_audit_are_forgotten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submissions, "MAX_KEPT_BYTES", 5_000)
    server = ServerHarness(tmp_path, per_second=1e6)
    client = server.client(server.token(Role.RESOLVER))

    async def is_run(confirmation: str) -> bool:
        before = server.folder.audit.verify().lines
        form = {"reason": "why", "dry_run": "false", "confirmation": confirmation}
        await client.post("/locks/a/free", data=form)
        return server.folder.audit.verify().lines > before

    def fail(*arguments: object, **options: object) -> None:
        raise AuditUnavailable("the disk is full")

    async with server.coordinator:
        assert [await is_run(name) for name in "abcde"] == [True] * 5
        assert [await is_run(name) for name in "eda"] == [False, False, True]
        with monkeypatch.context() as patch:
            patch.setattr(AuditLog, "write", fail)
            assert not await is_run("f")
        assert await is_run("f")
