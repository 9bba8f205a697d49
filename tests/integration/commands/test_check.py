"""`syncpoint check`: its output, its exit codes, and the role that it proposes."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
from pathlib import Path
from typing import Any

import psycopg
import pytest

from syncpoint._demo.apps.transfer import BEFORE_DECISION, BETWEEN_COMMITS
from syncpoint._demo.kill import stopped_at
from syncpoint._operations.cli import main
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.postgres import PostgreSQL
from tests.integration.commands.running import crash, stopped
from tests.support.coordinator.demo_databases import DatabaseEnvironment, service
from tests.support.servers.postgres import query

PUBLIC_FUNCTIONS = (
    "pg_control_system, pg_backend_pid, pg_is_in_recovery, pg_current_wal_lsn, pg_walfile_name, "
    "pg_prepared_xact, pg_current_xact_id, pg_current_xact_id_if_assigned, pg_xact_status, "
    "pg_stat_get_activity, pg_terminate_backend"
)


def read_report(
    capsys: pytest.CaptureFixture[str],
) -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
    """Return the JSON report and each component's findings by subject; assert stderr is empty."""
    output, errors = capsys.readouterr()
    assert errors == "" and output.count("\n") == 1
    report = json.loads(output)
    checked = [report["log"], *report["participants"]]
    return report, {
        component["name"]: {finding["subject"]: finding for finding in component["findings"]}
        for component in checked
    }


def test_check_passes_on_correctly_configured_servers(
    config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["check", "--config", str(config), "--all"]) == 0
    output, errors = capsys.readouterr()
    assert errors == "" and "Healthy: nothing must change, " in output
    for text in ("decision log", "accounts", "ledger", "✓   durability", "!   role", "Fix: create"):
        assert text in output
    assert "✗" not in output
    assert os.listdir(config.parent) == [config.name]


def test_check_prints_problems_first_and_counts_what_passed(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(*options: str) -> str:
        assert main(["check", "--config", str(config), *options]) == 2
        return capsys.readouterr().out

    with stopped(stage.ledger):  # the last component
        folded, listed, report = run(), run("--all"), json.loads(run("--json"))
    components = [report["log"], *report["participants"]]
    passed = {
        each["name"]: sum(finding["level"] == "ok" for finding in each["findings"])
        for each in components
    }
    problems = "✗" + "!" * report["notes"]
    assert "".join(re.findall("(?m)^ *([✗!✓]) ", folded)) == problems + "✓✓"
    assert "".join(re.findall("(?m)^ *([✗!✓]) ", listed)) == problems + "✓" * sum(passed.values())
    assert f"✓ accounts: {passed['accounts']} checks passed" in folded and "--all" in folded
    assert "durability" not in folded and "--all" not in listed
    assert folded.splitlines()[-1] == listed.splitlines()[-1]


def test_check_continues_past_unreachable_server(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    with stopped(stage.ledger):
        assert main(["check", "--config", str(config)]) == 2
        output = capsys.readouterr().out
        assert main(["check", "--config", str(config), "--json"]) == 2
    assert "✗   connection" in output and "Fix: start the server" in output
    assert "1 must change, " in output
    report, findings = read_report(capsys)
    assert report["exit_code"] == 2 and report["must_change"] == 1 and report["cluster"] == "demo"
    assert findings["ledger"]["connection"]["level"] == "must-change"
    assert findings["accounts"]["connection"]["level"] == "ok" and "slots" in findings["accounts"]


def test_check_detects_two_names_for_one_database(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    """A coordinator cannot open with both, even if their URLs differ."""
    again = stage.accounts.url.replace("127.0.0.1", "localhost")
    assert again != stage.accounts.url
    config.write_text(config.read_text().replace(stage.ledger.url, again))
    assert main(["check", "--config", str(config), "--json"]) == 2
    _, findings = read_report(capsys)
    assert "identity" not in findings["accounts"]
    assert "'accounts' and 'ledger' are one resource" in findings["ledger"]["identity"]["message"]
    assert os.listdir(config.parent) == [config.name]


def test_check_changes_nothing_while_service_runs(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    with stopped_at(*service(config, BEFORE_DECISION)):
        members = os.listdir(config.parent / "syncpoint.db.members")
        prepared = stage.prepared()
        assert len(prepared) == 2
        assert main(["check", "--config", str(config), "--json"]) == 0
        _, findings = read_report(capsys)
        assert os.listdir(config.parent / "syncpoint.db.members") == members
        assert stage.prepared() == prepared
    assert (
        ": 1 from this decision log; the oldest was" in findings["accounts"]["branches"]["message"]
    )
    assert "syncpoint.db" in findings["decision log"]["place"]["message"]
    assert main(["recover", "--config", str(config)]) == 0


def test_check_reports_unfinished_decision(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    crash(config, BETWEEN_COMMITS)
    assert main(["check", "--config", str(config), "--json"]) == 0
    _, findings = read_report(capsys)
    unfinished = findings["decision log"]["unfinished"]["message"]
    assert "1 decision has incomplete branches" in unfinished
    assert main(["recover", "--config", str(config)]) == 0
    assert stage.prepared() == []


APPLICATION = """
from syncpoint import Coordinator
from syncpoint.participants.memory import Memory

class Broken(Memory):
    async def check(self, log, settings):
        raise KeyError("[bold]nothing[/]")
    def role_sql(self):
        return "SELECT 1;\\n"

quiet = Coordinator("memory:", cluster="shop", participants=[Memory("stock")])
broken = Coordinator("memory:", cluster="shop", participants=[Broken("bins"), Memory("stock")])
"""


@pytest.fixture
def application(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Write a module with coordinators into the working directory and return its name."""
    name = f"application_{tmp_path.name}"
    (tmp_path / f"{name}.py").write_text(APPLICATION)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    return name


def test_check_notes_memory_log_and_participant_without_checks(
    application: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["check", "--app", f"{application}:quiet", "--json"]) == 0
    _, findings = read_report(capsys)
    assert findings["decision log"]["place"]["level"] == "note"
    assert "nothing survives" in findings["decision log"]["place"]["message"]
    assert findings["stock"]["check"]["level"] == "note"


def test_check_reports_exception_as_finding(
    application: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["check", "--app", f"{application}:broken"]) == 2
    output = capsys.readouterr().out
    assert "KeyError: '[bold]nothing[/]'" in output and "stock" in output


def test_role_sql_omits_participants_without_any(
    application: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["check", "--app", f"{application}:broken", "--role-sql"]) == 0
    assert capsys.readouterr().out == "SELECT 1;\n"
    assert main(["check", "--app", f"{application}:broken", "--role-sql", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"bins": "SELECT 1;\n"}


def test_role_sql_never_shows_a_password_and_quotes_names() -> None:
    sql = PostgreSQL("a", 'postgresql://odd"user:hidden@127.0.0.1/data%22base').role_sql()
    assert "hidden" not in sql
    assert 'CREATE ROLE "odd""user" LOGIN' in sql and 'ON DATABASE "data""base" TO' in sql
    assert 'CREATE ROLE "app"' in PostgreSQL("a", "postgresql://postgres@127.0.0.1/x").role_sql()


def test_proposed_role_can_only_commit_and_recover(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    """The servers grant no privileges to PUBLIC."""
    text = config.read_text()
    for database in stage.databases:
        query(database.url, f"REVOKE EXECUTE ON FUNCTION {PUBLIC_FUNCTIONS} FROM PUBLIC")
        query(database.url, "REVOKE SELECT ON pg_prepared_xacts, pg_stat_activity FROM PUBLIC")
        query(database.url, f"REVOKE ALL ON DATABASE check_{database.name} FROM PUBLIC")
        query(database.url, "REVOKE ALL ON SCHEMA public FROM PUBLIC")
        text = text.replace(f"postgres:{database.server.password}@", "shop_service:secret@")
    config.write_text(text)
    assert main(["check", "--config", str(config), "--json"]) == 2
    _, findings = read_report(capsys)
    assert findings["ledger"]["connection"]["message"].endswith('for user "shop_service"')
    assert main(["check", "--config", str(config), "--role-sql", "--json"]) == 0
    proposed = json.loads(capsys.readouterr().out)
    for database in stage.databases:
        query(database.url, proposed[database.name])
        query(database.url, "ALTER ROLE shop_service PASSWORD 'secret'")
    try:
        assert main(["check", "--config", str(config), "--json"]) == 0
        _, findings = read_report(capsys)
        assert findings["accounts"]["role"]["level"] == findings["ledger"]["role"]["level"] == "ok"
        before = stage.total()
        crash(config, BETWEEN_COMMITS)
        owners = query(stage.ledger.url, "SELECT DISTINCT owner FROM pg_prepared_xacts")
        assert owners == [("shop_service",)]
        assert main(["recover", "--config", str(config)]) == 0
        assert stage.total() == before and stage.prepared() == []
        as_role = stage.ledger.url.replace(
            f"postgres:{stage.ledger.server.password}", "shop_service:secret"
        )
        for statement in ("CREATE TABLE more ()", "CREATE DATABASE more", "CREATE ROLE more"):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                query(as_role, statement)
    finally:
        for database in stage.databases:
            query(database.url, "DROP OWNED BY shop_service")
            query(database.url, "DROP ROLE shop_service")


def test_check_does_not_open_log(config: Path) -> None:
    """Opening would generate an identity for a new log, which may belong to another service."""
    path = config.parent / "syncpoint.db"
    path.touch()
    assert main(["check", "--config", str(config)]) == 0
    assert path.stat().st_size == 0

    async def create() -> None:
        log = SQLiteLog(path)
        await log.open()
        await log.close()

    asyncio.run(create())
    before = path.read_bytes()
    assert main(["check", "--config", str(config)]) == 0
    assert path.read_bytes() == before
