"""`syncpoint list` on real servers, alongside running services and after crashes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg import sql

from syncpoint._demo.apps.transfer import BEFORE_DECISION, BETWEEN_COMMITS
from syncpoint._demo.kill import stopped_at
from syncpoint._operations.cli import main
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.model import BranchId, Xid, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.postgres import PostgreSQL
from tests.integration.commands.running import crash, run_in_thread, stopped
from tests.support.coordinator.demo_databases import DatabaseEnvironment, service
from tests.support.coordinator.orphans import leave_prepared, resolve_manually
from tests.support.waiting import until


def list_transactions(
    config: Path, capsys: pytest.CaptureFixture[str], *options: str
) -> list[dict[str, Any]]:
    """Return the transactions of `list --json`, asserting that it prints exactly one line."""
    assert main(["list", "--config", str(config), "--json", *options]) == 0
    output, errors = capsys.readouterr()
    assert errors == "" and output.count("\n") == 1
    views: list[dict[str, Any]] = json.loads(output)["transactions"]
    return views


def branch_states(view: dict[str, Any]) -> dict[str, str]:
    return {branch["participant"]: branch["state"] for branch in view["branches"]}


def run_recover(config: Path, capsys: pytest.CaptureFixture[str]) -> bool:
    succeeded = main(["recover", "--config", str(config)]) == 0
    capsys.readouterr()
    return succeeded


def parse_xid(gid: str) -> Xid:
    xid = Xid.parse(gid)
    assert xid is not None
    return xid


@pytest.mark.usefixtures("made_log")
def test_list_is_empty(config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "--config", str(config)]) == 0
    output, errors = capsys.readouterr()
    assert output.startswith("There is no transaction to show") and errors == ""
    assert list_transactions(config, capsys) == []


@pytest.mark.parametrize("columns", ["40", "80"])
def test_list_truncates_no_column(
    columns: str,
    config: Path,
    stage: DatabaseEnvironment,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    xids = leave_prepared(config, *stage.databases, account=1, forgotten=True)
    assert main(["recover", "--config", str(config)]) == 4
    capsys.readouterr()
    monkeypatch.setenv("COLUMNS", columns)
    assert main(["list", "--config", str(config)]) == 0
    output = capsys.readouterr().out
    assert xids[0].transaction in output
    assert output.count("quarantined") == len(stage.databases)
    for database, xid in zip(stage.databases, xids, strict=True):
        resolve_manually(database.url, "ROLLBACK", xid)


def test_list_after_crash_between_commits(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    crash(config, BETWEEN_COMMITS)
    (gid,) = stage.ledger.prepared()
    (view,) = list_transactions(config, capsys)
    assert view["transaction"] == parse_xid(gid).transaction
    assert (view["state"], view["phase"]) == ("in-doubt", "committing")
    assert branch_states(view) in (
        {"accounts": "gone", "ledger": "prepared"},
        {"accounts": "ended", "ledger": "prepared"},
    )
    assert view["ended"] == 1
    assert (view["owner"], view["owner_alive"]) == (parse_xid(gid).member, False)
    assert stage.ledger.prepared() == [gid], "a list changes nothing"
    assert main(["list", "--config", str(config)]) == 0
    table = capsys.readouterr().out
    for cell in (view["transaction"], f"{view['owner']} dead", "in-doubt", "ledger prepared"):
        assert cell in table
    assert run_recover(config, capsys)
    assert list_transactions(config, capsys) == []
    (retained,) = list_transactions(config, capsys, "--all")
    assert (retained["state"], retained["phase"], retained["ended"]) == ("finished", "committed", 2)
    (same,) = list_transactions(config, capsys, "--state", "committed")
    assert list_transactions(config, capsys, "--state", "aborted") == []
    assert same["transaction"] == retained["transaction"] == view["transaction"]


def test_list_shows_undecided_transaction_of_dead_owner(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    crash(config, BEFORE_DECISION)
    (view,) = list_transactions(config, capsys, "--state", "in-doubt")
    assert (view["state"], view["phase"], view["ended"]) == ("in-doubt", "prepared", 0)
    assert branch_states(view) == {"accounts": "prepared", "ledger": "prepared"}
    assert list_transactions(config, capsys, "--state", "in-flight") == []
    assert len(stage.prepared()) == 2
    assert run_recover(config, capsys)


def test_list_shows_transaction_of_live_service_in_flight(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    with stopped_at(*service(config, BEFORE_DECISION)):
        (view,) = list_transactions(config, capsys, "--all")
        assert (view["state"], view["owner_alive"]) == ("in-flight", True)
        assert branch_states(view) == {"accounts": "prepared", "ledger": "prepared"}
        assert len(stage.prepared()) == 2
    assert run_recover(config, capsys)


async def list_in_thread(
    config: Path, capsys: pytest.CaptureFixture[str], *options: str
) -> list[dict[str, Any]]:
    """Run `list --json` while this thread acts as a service."""
    assert await run_in_thread("list", "--config", str(config), "--json", *options) == 0
    views: list[dict[str, Any]] = json.loads(capsys.readouterr().out)["transactions"]
    return views


async def test_list_shows_long_running_transaction_before_prepare(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    coordinator = Coordinator.from_config(config)
    accounts = coordinator.participants[0]
    assert isinstance(accounts, PostgreSQL)
    async with coordinator, coordinator.transaction(timeout=120) as transaction:
        await accounts.connection()
        await until(lambda: coordinator._require_engine().cluster.build_heartbeat().in_flight)
        (view,) = await until(lambda: list_in_thread(config, capsys))
        assert view["transaction"] == transaction.id
        assert (view["state"], view["phase"]) == ("in-flight", "active")
        assert branch_states(view) == {"accounts": "working"} and view["age_seconds"] >= 1
        assert view["owner"] == coordinator._require_engine().member and view["owner_alive"]
        assert 0 < view["seconds_left"] < 120
        assert stage.prepared() == []


async def test_list_shows_just_prepared_transaction_only_with_all(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    coordinator = Coordinator.from_config(config)
    await coordinator.open(sweep=False)
    engine = coordinator._require_engine()
    in_an_hour = id_floor(now_ms() + 3_600_000)
    xid = Xid(engine.identity.id, engine.member, in_an_hour, BranchId("0" * 16))
    with psycopg.connect(stage.ledger.url, autocommit=True) as connection:
        connection.execute("BEGIN")
        connection.execute("SELECT pg_current_xact_id()")
        connection.execute(sql.SQL("PREPARE TRANSACTION {}").format(str(xid)))
        try:
            assert await list_in_thread(config, capsys) == []
            (view,) = await list_in_thread(config, capsys, "--all")
        finally:
            connection.execute(sql.SQL("ROLLBACK PREPARED {}").format(str(xid)))
            await coordinator.close()
    assert view["transaction"] == in_an_hour and branch_states(view) == {"ledger": "prepared"}


def test_list_continues_past_unreachable_participant(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    crash(config, BETWEEN_COMMITS)
    with stopped(stage.ledger):
        assert main(["list", "--config", str(config), "--json"]) == 0
    output, errors = capsys.readouterr()
    report = json.loads(output)
    assert list(report["unreachable"]) == ["ledger"]
    assert errors.startswith("syncpoint: participant ledger cannot be reached")
    assert errors.splitlines()[0].count("cannot be reached") == 1
    assert errors.count("\n") == 1
    assert branch_states(report["transactions"][0])["ledger"] == "unreachable"
    assert report["transactions"][0]["ended"] == 1
    assert run_recover(config, capsys)


def test_list_shows_heuristic_rollback_as_needing_attention(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    crash(config, BETWEEN_COMMITS)
    (gid,) = stage.ledger.prepared()
    with psycopg.connect(stage.ledger.url, autocommit=True) as connection:
        connection.execute(sql.SQL("ROLLBACK PREPARED {}").format(gid))
    assert main(["recover", "--config", str(config)]) == 4
    capsys.readouterr()
    (view,) = list_transactions(config, capsys, "--state", "needs-person")
    assert view["transaction"] == parse_xid(gid).transaction
    assert branch_states(view)["ledger"] == "heuristic rollback"
    assert view["ended"] == 1
    assert main(["list", "--config", str(config)]) == 0
    hint = f"`syncpoint show ID --config {config}` shows the reason and the command to run."
    assert hint in capsys.readouterr().out


def test_list_unknown_state_exits_2_with_choices(
    config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["list", "--config", str(config), "--state", "lost"]) == 2
    output, errors = capsys.readouterr()
    assert output == "" and errors.count("\n") == 1
    assert "use one of in-flight, in-doubt, needs-person, finished" in errors
