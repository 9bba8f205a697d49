"""`syncpoint drain` on real servers: recovery, waiting, and its report of remaining work."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import psycopg
import pytest
from psycopg import sql

from syncpoint._demo.apps.transfer import BEFORE_DECISION, BETWEEN_COMMITS
from syncpoint._demo.kill import stopped_at
from syncpoint._operations.cli import drain as drain_command
from syncpoint._operations.cli import main
from syncpoint.coordinator.model import Xid
from tests.integration.commands.running import crash, stopped
from tests.support.coordinator.demo_databases import ACCOUNT, AMOUNT, DatabaseEnvironment, service


def drain(config: Path, *options: str) -> int:
    return main(["drain", "--config", str(config), *options])


def after_first_round(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    """Call `action` when the next drain has looked at the remaining work once."""
    take_snapshot = drain_command.take_snapshot

    async def take_snapshot_and_act(coordinator):
        snapshot = await take_snapshot(coordinator)
        assert snapshot.views
        monkeypatch.setattr(drain_command, "take_snapshot", take_snapshot)
        action()
        return snapshot

    monkeypatch.setattr(drain_command, "take_snapshot", take_snapshot_and_act)


@pytest.mark.usefixtures("made_log")
def test_drain_returns_immediately_when_idle(
    config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert drain(config, "--timeout", "0") == 0
    expected = "Nothing is prepared anywhere, and nothing is unfinished.\n"
    assert capsys.readouterr() == (expected, "")


@pytest.mark.parametrize(("point", "moved"), [(BETWEEN_COMMITS, AMOUNT), (BEFORE_DECISION, 0)])
def test_drain_recovers_crashed_transaction(
    point: str,
    moved: int,
    config: Path,
    stage: DatabaseEnvironment,
    capsys: pytest.CaptureFixture[str],
) -> None:
    before = stage.ledger.balance(ACCOUNT)
    total = stage.total()
    crash(config, point)
    assert len(stage.prepared()) >= 1
    assert drain(config, "--json") == 0
    output, errors = capsys.readouterr()
    report = json.loads(output)
    assert errors == "" and output.count("\n") == 1
    assert (report["drained"], report["left"], report["exit_code"]) == (True, [], 0)
    assert stage.prepared() == [] and stage.total() == total
    assert stage.ledger.balance(ACCOUNT) == before + moved


def test_drain_waits_for_transaction_of_live_service(
    config: Path,
    stage: DatabaseEnvironment,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with stopped_at(*service(config, BEFORE_DECISION)) as process:
        gids = stage.prepared()
        assert drain(config, "--timeout", "0.5") == 3
        output, errors = capsys.readouterr()
        xid = Xid.parse(gids[0])
        assert xid is not None and output == "" and errors.count("\n") == 1
        assert f"transaction {xid.transaction} remains, " in errors
        assert "accounts prepared, ledger prepared" in errors and "--timeout" in errors
        assert stage.prepared() == gids
        after_first_round(monkeypatch, process.kill)
        assert drain(config) == 0
    assert capsys.readouterr().out.startswith("Nothing is prepared anywhere")
    assert stage.prepared() == []


def test_drain_reports_unreachable_server(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    crash(config, BEFORE_DECISION)
    with stopped(stage.ledger):
        assert drain(config, "--timeout", "0") == 3
    errors = capsys.readouterr().err
    assert errors.startswith("syncpoint: participant ledger cannot be reached: ")
    assert errors.splitlines()[0].count("cannot be reached") == 1
    assert stage.accounts.prepared() == [] and len(stage.ledger.prepared()) == 1
    assert drain(config) == 0
    assert stage.prepared() == []


def test_drain_waits_until_server_is_back(
    config: Path, stage: DatabaseEnvironment, monkeypatch: pytest.MonkeyPatch
) -> None:
    crash(config, BETWEEN_COMMITS)
    with stopped(stage.ledger):
        after_first_round(monkeypatch, stage.ledger.server.start)
        assert drain(config) == 0
    assert stage.prepared() == []


def test_drain_reports_transaction_needing_attention(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    crash(config, BETWEEN_COMMITS)
    (gid,) = stage.ledger.prepared()
    with psycopg.connect(stage.ledger.url, autocommit=True) as connection:
        connection.execute(sql.SQL("ROLLBACK PREPARED {}").format(gid))
    assert drain(config, "--timeout", "0.5") == 3
    errors = capsys.readouterr().err
    assert "ledger heuristic rollback" in errors and "it needs attention" in errors
    assert errors.count("\n") == 1
