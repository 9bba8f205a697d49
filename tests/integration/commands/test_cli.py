"""The command line: its help, its errors, its exit codes, and `syncpoint recover`."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path

import psycopg
import pytest
from psycopg import sql

from syncpoint._demo.apps.transfer import BEFORE_DECISION, BETWEEN_COMMITS
from syncpoint._demo.kill import kill_at, stopped_at
from syncpoint._operations.cli import main
from syncpoint.coordinator.model import Xid
from tests.integration.commands.running import crash, stopped
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.coordinator.demo_databases import ACCOUNT, AMOUNT, DatabaseEnvironment, service

COMMANDS = (
    "demo", "serve", "recover", "list", "show", "resolve", "forget", "drain", "check", "log",
    "bench", "sagas", "worker",
)  # fmt: skip


def test_help_lists_commands(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["--help"]) == 0
    output = capsys.readouterr().out
    for command in COMMANDS:
        assert f"│ {command} " in output
    assert main([]) == 0
    assert capsys.readouterr().out == output


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--help"]) == 0
    output = capsys.readouterr().out
    assert f"Usage: syncpoint {command}" in output


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("syncpoint ")


def test_python_m_syncpoint_runs_cli() -> None:
    process = subprocess.run(
        [sys.executable, "-m", "syncpoint", "recover", "--nope"],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert process.returncode == 2
    assert process.stdout == ""
    assert process.stderr == ("syncpoint: No such option: --nope; see `syncpoint recover --help`\n")


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["nonsense"], "see `syncpoint --help`"),
        (["demo", "--transfers", "none"], "see `syncpoint demo --help`"),
        (["bench", "--clients", "1,x"], "write numbers, such as 1,8,32"),
        (["bench", "--clients", "0"], "each is 1 to"),
        (["recover", "--config", "absent.toml"], "absent.toml: no such file. Create it"),
        (["recover"], "syncpoint.toml: no such file. Create it"),
        (["recover", "--app", "shop"], "write it as shop.db:coordinator"),
        (["recover", "--app", "no_such:thing"], "there is no module 'no_such'; name one that can"),
        (["recover", "--app", "json.nowhere:thing"], "there is no module 'json.nowhere'"),
        (["recover", "--app", "json:nothing"], "there is no 'nothing' in json; name the"),
        (["recover", "--app", "json:dumps"], "name a Coordinator object"),
        (["recover", "--app", "a:b", "--config", "c.toml"], "give one of them"),
        (["check", "--app", "shop"], "write it as shop.db:coordinator"),
        (["check", "--config", "absent.toml"], "absent.toml: no such file. Create it"),
        (["check", "--nope"], "see `syncpoint check --help`"),
        (["token"], "Missing command; see `syncpoint token --help`"),
        (["audit"], "Missing command; see `syncpoint audit --help`"),
    ],
)
def test_bad_option_or_file_exits_2_with_one_line(
    arguments: list[str],
    said: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SYNCPOINT_CONFIG", raising=False)
    assert main(arguments) == 2
    output, errors = capsys.readouterr()
    assert output == ""
    assert errors.startswith("syncpoint: ") and errors.count("\n") == 1
    assert said in errors


@pytest.mark.parametrize(
    ("output", "code", "said"),
    [
        (">/dev/full", 1, "syncpoint: [Errno 28] No space left on device\n"),
        (">&-", 0, ""),
    ],
)
def test_unwritable_stdout(output: str, code: int, said: str) -> None:
    process = subprocess.run(
        ["sh", "-c", f'exec "$0" -m syncpoint --version {output}', sys.executable],
        stderr=subprocess.PIPE, text=True, check=False,
    )  # fmt: skip
    assert (process.returncode, process.stderr) == (code, said)


def test_unreachable_log_exits_1(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "syncpoint.toml"
    file.write_text(f'cluster = "shop"\nlog = "etcd://{CLOSED_ADDRESS}/shop"\n')
    assert main(["list", "--config", str(file)]) == 1
    output, errors = capsys.readouterr()
    assert output == "" and errors.count("\n") == 1
    assert errors.endswith(f"; run `syncpoint check --config {file}` to diagnose the log\n")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("cluster = ", "bad.toml: Invalid value"),
        ('cluster = "shop"\n', "log is missing: write"),
        ('cluster = "shop"\nlog = "memory:"\nlogs = 1\n', "unknown key 'logs'"),
        ('cluster = "shop"\nlog = "carrier:pigeon"\n', "carrier:"),
        ('cluster = "s"\nlog = "memory:"\n[participants.a]\nkind = "oracle"\n', "unknown kind"),
    ],
)
def test_bad_config_file_is_reported_in_one_line(
    text: str,
    said: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    (tmp_path / "bad.toml").write_text(text)
    monkeypatch.setenv("SYNCPOINT_CONFIG", str(tmp_path / "bad.toml"))
    assert main(["recover"]) == 2
    output, errors = capsys.readouterr()
    assert output == "" and errors.count("\n") == 1
    assert said in errors


@pytest.mark.parametrize(
    ("code", "said"),
    [
        ("import no_such_thing", "ModuleNotFoundError: No module named 'no_such_thing'"),
        ("import os; os.environ['NO_SUCH_VARIABLE']", "KeyError: 'NO_SUCH_VARIABLE'"),
        ("coordinator = (", "SyntaxError: '(' was never closed"),
    ],
)
def test_app_import_error_is_reported(
    code: str,
    said: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    (tmp_path / "broken_of_test.py").write_text(code + "\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    assert main(["check", "--app", "broken_of_test:coordinator"]) == 2
    output, errors = capsys.readouterr()
    assert output == "" and errors.count("\n") == 1
    assert f"importing broken_of_test raised {said}" in errors


NOISY_APPLICATION = """
import logging
import sys

from syncpoint import Coordinator

logging.basicConfig(stream=sys.stdout, level=logging.INFO, force=True)
logging.info("logging is configured")
print("settings are loaded")
coordinator = Coordinator("sqlite:///log.db", cluster="shop")
with coordinator.blocking:
    pass
"""


def test_output_of_application_stays_out_of_result(tmp_path: Path) -> None:
    (tmp_path / "noisy.py").write_text(NOISY_APPLICATION)
    command = [sys.executable, "-m", "syncpoint", "sagas", "list", "--json"]
    process = subprocess.run(
        [*command, "--app", "noisy:coordinator"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
    )
    assert json.loads(process.stdout)["sagas"] == []
    assert "logging is configured" in process.stderr and "settings are loaded" in process.stderr


def test_worker_leaves_output_of_application_on_stdout(tmp_path: Path) -> None:
    (tmp_path / "noisy.py").write_text(NOISY_APPLICATION)
    command = [sys.executable, "-m", "syncpoint", "worker", "--app", "noisy:coordinator"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "no saga is defined" in process.stderr
    assert "logging is configured" in process.stdout and "settings are loaded" in process.stdout


class TestRecover:
    @pytest.mark.usefixtures("made_log")
    def test_reports_nothing_in_doubt(
        self, config: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        assert main(["recover", "--config", str(config)]) == 0
        assert capsys.readouterr() == ("Nothing is in doubt.\n", "")

    def test_completes_transfer_killed_between_commits(
        self, config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
    ) -> None:
        before = stage.total()
        kill_at(*service(config, BETWEEN_COMMITS))
        assert stage.total() == before - AMOUNT
        assert main(["recover", "--config", str(config), "--json"]) == 0
        output, errors = capsys.readouterr()
        report = json.loads(output)
        assert errors == "" and output.count("\n") == 1
        assert (report["committed"], report["rolled_back"], report["in_doubt"]) == (1, 0, [])
        assert [row["result"] for row in report["transactions"]] == ["committed"]
        assert stage.total() == before and stage.prepared() == []

    def test_rolls_back_transfer_killed_before_decision(
        self, config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
    ) -> None:
        before = [stage.accounts.balance(ACCOUNT), stage.ledger.balance(ACCOUNT)]
        kill_at(*service(config, BEFORE_DECISION))
        assert len(stage.prepared()) == 2
        assert main(["recover", "--config", str(config)]) == 0
        output = capsys.readouterr().out
        assert "0 committed, 1 rolled back, 0 still in doubt, 0 needing attention." in output
        assert [stage.accounts.balance(ACCOUNT), stage.ledger.balance(ACCOUNT)] == before
        assert stage.prepared() == []

    def test_dry_run_changes_nothing(
        self, config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
    ) -> None:
        crash(config, BETWEEN_COMMITS)
        in_doubt = stage.prepared()
        assert main(["recover", "--config", str(config), "--dry-run", "--json"]) == 3
        report = json.loads(capsys.readouterr().out)
        assert [row["result"] for row in report["transactions"]] == ["would commit"]
        assert report["dry_run"] is True and report["committed"] == 0
        assert stage.prepared() == in_doubt
        assert main(["recover", "--config", str(config)]) == 0

    def test_continues_past_unreachable_server(
        self, config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
    ) -> None:
        before = stage.total()
        crash(config, BEFORE_DECISION)
        with stopped(stage.ledger):
            assert main(["recover", "--config", str(config)]) == 3
        errors = capsys.readouterr().err
        assert errors.startswith("syncpoint: participant ledger cannot be reached: ")
        assert errors.splitlines()[0].count("cannot be reached") == 1
        assert "syncpoint recover" in errors and errors.count("\n") == 1
        assert stage.accounts.prepared() == [] and len(stage.ledger.prepared()) == 1
        assert main(["recover", "--config", str(config)]) == 0
        assert stage.total() == before and stage.prepared() == []

    def test_decided_transfer_waits_for_unreachable_server(
        self, config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
    ) -> None:
        before = stage.total()
        crash(config, BETWEEN_COMMITS)
        (gid,) = stage.ledger.prepared()
        with stopped(stage.ledger):
            assert main(["recover", "--config", str(config), "--json"]) == 3
        report = json.loads(capsys.readouterr().out)
        xid = Xid.parse(gid)
        assert xid is not None and report["in_doubt"] == [xid.transaction]
        assert report["transactions"][0]["result"] == "in doubt: waiting for ledger"
        assert list(report["unreachable"]) == ["ledger"]
        assert main(["recover", "--config", str(config)]) == 0
        assert stage.total() == before and stage.prepared() == []

    def test_wait_retries_until_server_is_back(
        self, config: Path, stage: DatabaseEnvironment
    ) -> None:
        before = stage.total()
        crash(config, BETWEEN_COMMITS)
        stage.ledger.server.stop()
        recovery = subprocess.Popen(
            [sys.executable, "-m", "syncpoint", "-v", "recover", "--wait", "60",
             "--config", str(config)],
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip
        try:
            assert recovery.stderr is not None
            # This log line shows that one pass has finished without the ledger.
            assert any("coordinator" in line and "open:" in line for line in recovery.stderr)
        finally:
            stage.ledger.server.start()
        output, _ = recovery.communicate(timeout=60)
        assert recovery.returncode == 0
        assert "1 committed" in output
        assert stage.total() == before and stage.prepared() == []

    def test_skips_transaction_of_live_process(
        self, config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
    ) -> None:
        with stopped_at(*service(config, BEFORE_DECISION)):
            assert main(["recover", "--config", str(config)]) == 3
            output, errors = capsys.readouterr()
            assert "skipped:" in output
            assert f"still in doubt; run `syncpoint recover --wait 60 --config {config}`" in errors
            assert len(stage.prepared()) == 2
        assert main(["recover", "--config", str(config)]) == 0
        assert stage.prepared() == []

    def test_wait_rolls_back_transaction_of_hung_process(
        self, config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
    ) -> None:
        """A live process without heartbeats looks like a slow one until its timeout expires."""
        with config.open("a") as file:
            file.write("\n[settings]\ntimeout = 0.5\nmax_timeout = 1.0\n")
        with stopped_at(*service(config, BEFORE_DECISION)):
            started = time.monotonic()
            assert main(["recover", "--config", str(config), "--wait", "60"]) == 0
            assert time.monotonic() - started > 1.0
            assert "1 rolled back, 0 still in doubt" in capsys.readouterr().out
            assert stage.prepared() == []

    def test_heuristic_rollback_needs_attention(
        self, config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
    ) -> None:
        crash(config, BETWEEN_COMMITS)
        (gid,) = stage.ledger.prepared()
        with psycopg.connect(stage.ledger.url, autocommit=True) as connection:
            connection.execute(sql.SQL("ROLLBACK PREPARED {}").format(gid))
        for _ in range(2):
            assert main(["recover", "--config", str(config)]) == 4
            output, errors = capsys.readouterr()
            assert "1 needing attention." in output
            assert errors.count("\n") == 1 and "repair them manually" in errors
            assert "ledger: heuristic rollback, branch " in output
            assert "another client rolled it back" in output and "run: syncpoint forget " in output

    def test_app_option_selects_coordinator(
        self,
        config: Path,
        stage: DatabaseEnvironment,
        monkeypatch: pytest.MonkeyPatch,
        capsys: pytest.CaptureFixture[str],
    ) -> None:
        crash(config, BETWEEN_COMMITS)
        (config.parent / "shop_of_test.py").write_text(
            "from syncpoint import Coordinator\n"
            f"coordinator = Coordinator.from_config({str(config)!r})\n"
        )
        monkeypatch.chdir(config.parent)
        monkeypatch.setattr(sys, "path", list(sys.path))
        assert main(["recover", "--app", "shop_of_test:coordinator"]) == 0
        assert "1 committed" in capsys.readouterr().out
        assert stage.prepared() == []
