"""Listing and force-releasing locks with `syncpoint locks` and through the dashboard."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from syncpoint import Coordinator, LockLost, TransactionAborted
from syncpoint._operations.server.api.locks import free_lock, list_locks, show_lock
from syncpoint._operations.server.api.transactions import ActionRequest
from syncpoint._operations.server.errors import HTTPProblem
from tests.integration.commands.running import run_in_thread
from tests.support.waiting import PATIENCE, until


@pytest.fixture
def config(tmp_path: Path) -> Path:
    path = tmp_path / "syncpoint.toml"
    path.write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    return path


async def run_command(capsys: pytest.CaptureFixture[str], code: int, *arguments: str) -> str:
    assert await run_in_thread(*arguments) == code
    return capsys.readouterr().out


async def test_locks_command_lists_holder_and_frees_lock(
    config: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syncpoint.coordinator.engine.work_report.PUBLISH_AFTER_SECONDS", 0.0)
    config_option = ("--config", str(config))
    async with Coordinator.from_config(config) as coordinator:
        assert "No lock is held" in await run_command(capsys, 0, "locks", "list", *config_option)
        with pytest.raises(LockLost):
            async with coordinator.lock("stock/17") as lock:
                waiting = asyncio.create_task(_hold(coordinator))
                await until(
                    lambda: (
                        "stock/17"
                        in coordinator._require_engine().cluster.build_heartbeat().awaited_locks
                    )
                )
                await coordinator._require_engine().members.send_heartbeat(
                    coordinator._require_engine().cluster.build_heartbeat()
                )
                (row,) = json.loads(
                    await run_command(capsys, 0, "locks", "list", "--json", *config_option)
                )
                assert (row["name"], row["token"]) == ("stock/17", lock.token)
                assert len(row["waiting"]) == 1
                assert "stock/17" in await run_command(capsys, 0, "locks", "list", *config_option)
                async with coordinator.transaction() as transaction:
                    await coordinator._require_engine().members.send_heartbeat(
                        coordinator._require_engine().cluster.build_heartbeat()
                    )
                    output = await run_command(capsys, 0, "show", transaction.id, *config_option)
                    assert "under locks   stock/17" in output
                reason = ("--reason", "its process hangs", *config_option)
                assert "is free" in await run_command(
                    capsys, 0, "locks", "free", "stock/17", *reason
                )
                await waiting
                with pytest.raises(TransactionAborted, match="not held any more"):
                    async with coordinator.transaction():
                        pass
        await run_command(capsys, 5, "locks", "free", "stock/17", *reason)
    audit = await run_command(capsys, 0, "audit", "list", *config_option)
    assert "free-lock stock/17" in audit and "its process hangs" in audit


async def _hold(coordinator: Coordinator) -> None:
    async with coordinator.lock("stock/17", wait=PATIENCE):
        pass


async def test_dashboard_frees_lock_only_at_expected_version() -> None:
    async with Coordinator("memory:", cluster="shop") as coordinator:
        with pytest.raises(HTTPProblem):
            await show_lock(coordinator, "stock/17")
        async with coordinator.lock("stock/17"):
            (earlier,) = (await list_locks(coordinator)).locks
        with pytest.raises(LockLost):
            async with coordinator.lock("stock/17") as lock:
                (view,) = (await list_locks(coordinator)).locks
                assert (await show_lock(coordinator, "stock/17")).lock == view
                request = ActionRequest(reason="it hangs", version=earlier.version, dry_run=False)
                with pytest.raises(HTTPProblem, match="has changed"):
                    await free_lock(coordinator, "stock/17", request)
                while (await show_lock(coordinator, "stock/17")).lock == view:
                    await lock.renew()
                preview = await free_lock(
                    coordinator, "stock/17", ActionRequest(reason="it hangs", version=view.version)
                )
                assert preview.dry_run and "would be taken" in preview.said
                request = ActionRequest(reason="it hangs", version=view.version, dry_run=False)
                assert "was taken" in (await free_lock(coordinator, "stock/17", request)).said
                assert (await list_locks(coordinator)).locks == []
