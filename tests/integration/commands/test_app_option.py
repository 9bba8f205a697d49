"""Without a syncpoint.toml, printed commands work, and only the chosen processes run sagas."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from syncpoint import Coordinator, Sagas
from syncpoint._operations.cli import main
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.model import id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.integration.commands.running import ENVIRONMENT
from tests.support.servers.daemon import DAEMON_TIMEOUT, daemon
from tests.support.waiting import until_blocking

APP = ("--app", "shop:coordinator")
LOOKALIKE = "see `syncpoint recover`"
SHOP = f"""
import os, pathlib
from syncpoint import Coordinator, Sagas

coordinator = Coordinator("sqlite:///log.db", cluster="shop")
sagas = Sagas(coordinator, service="shop")

@sagas.step(harmless=True, attempts=1, exhausted="park")
async def charge(card: str) -> None:
    if pathlib.Path("failing").exists():
        raise ValueError({LOOKALIKE!r})
    with open("charged", "a") as file:
        print(os.getpid(), file=file)

@sagas.saga
async def place_order(card: str, waits: bool = False) -> None:
    if waits:
        await sagas.event("approved")
    await charge(card)
"""


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    """A directory with an application, whose saga `order 1` waits for a worker."""
    (tmp_path / "shop.py").write_text(SHOP)
    coordinator = Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop")
    sagas = Sagas(coordinator, service="shop", run=False)
    with coordinator.blocking:
        sagas.blocking.enqueue("place_order", {"card": LOOKALIKE}, id="order 1")
    return tmp_path


def run_in_shell(command: str, directory: Path, code: int = 0) -> str:
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    result = subprocess.run(
        ["bash", "-c", command],
        capture_output=True, text=True, check=False, cwd=directory,
        env=ENVIRONMENT | {"PATH": path},
    )  # fmt: skip
    assert result.returncode == code, result.stderr
    return result.stdout + result.stderr


def find_command(text: str, words: str) -> str:
    match = re.search(rf"syncpoint {words}[^`<\n]*", text)
    assert match, text
    return match[0]


def list_charging_processes(shop: Path) -> list[int]:
    path = shop / "charged"
    return list(map(int, path.read_text().split())) if path.exists() else []


@contextmanager
def worker(shop: Path) -> Iterator[int]:
    """Run a worker that logs to the file `worker.log`, and yield its process id."""
    command = [sys.executable, "-m", "syncpoint", "worker", *APP]
    with (
        (shop / "worker.log").open("w") as log,
        subprocess.Popen(command, cwd=shop, stderr=log) as process,
    ):
        try:
            yield process.pid
        finally:
            process.terminate()


def park_order(shop: Path) -> str:
    """Let a worker park the saga, and return the worker's log."""
    (shop / "failing").touch()
    with worker(shop):
        until_blocking(lambda: "is parked" in (shop / "worker.log").read_text())
    (shop / "failing").unlink()
    return (shop / "worker.log").read_text()


def test_printed_commands_work_with_app_and_leave_users_text_alone(shop: Path) -> None:
    resume = find_command(park_order(shop), "sagas resume")
    assert "--app MODULE:ATTRIBUTE" in run_in_shell("syncpoint list", shop, code=2)
    missing = run_in_shell("syncpoint sagas show other --app shop:coordinator", shop, code=5)
    listed = run_in_shell(find_command(missing, "sagas list"), shop)
    shown = run_in_shell(find_command(listed, "sagas show").replace("ID", "'order 1'"), shop)
    assert f"ValueError: {LOOKALIKE}" in shown and "recover --app" not in shown
    assert find_command(shown, "sagas resume") == resume
    assert "resumed" in run_in_shell(resume, shop)


def test_audit_log_has_a_refusal_without_the_options(
    shop: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = shop / "my shop.toml"
    config.write_text(f'cluster = "shop"\nlog = "sqlite:///{shop}/log.db"\n')
    transaction = id_floor(now_ms())
    resolve = ["resolve", transaction, "--branch", "0" * 16, "commit", "--reason", LOOKALIKE]
    assert main([*resolve, "--config", str(config)]) == 4
    assert f"`syncpoint show {transaction} --config '{config}'`" in capsys.readouterr().err
    assert main(["audit", "list", "--json", "--config", str(config)]) == 0
    audit = capsys.readouterr().out
    assert LOOKALIKE in audit and f"`syncpoint show {transaction}`" in audit


@pytest.mark.long
def test_errors_complete_their_own_commands_but_not_the_applications(shop: Path) -> None:
    (shop / "broken.py").write_text(f"raise ValueError({LOOKALIKE!r})")
    assert LOOKALIKE in run_in_shell("syncpoint list --app broken:coordinator", shop, code=2)
    piped = """--config <(echo 'cluster = "shop"'; echo "log = 'sqlite:///$PWD/log.db'")"""
    refusal = run_in_shell(f"syncpoint token revoke nobody {piped}", shop, code=2)
    assert "`syncpoint token list --config FILE`" in refusal


@pytest.mark.long
def test_daemon_names_the_file_of_its_environment_variable(
    shop: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (shop / "other.toml").write_text(f'cluster = "shop"\nlog = "sqlite:///{shop}/log.db"\n')
    monkeypatch.chdir(shop)
    monkeypatch.setenv("SYNCPOINT_CONFIG", "other.toml")
    assert main(["sagas", "show", "other"]) == 5
    assert "`syncpoint sagas list --all`" in capsys.readouterr().err
    with daemon(shop) as server:
        server.wait_until_ready()
        page = server.get("/audit", server.token("ada", Role.ADMIN)).text
    run_in_shell(find_command(page, "audit verify"), shop.parent)


@pytest.mark.parametrize("command", [("serve",), ("outbox", "relay", "events")])
def test_removed_option_names_its_fix(command, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*command, *APP, "--no-sagas"]) == 2
    assert "only workers run sagas: omit it" in capsys.readouterr().err


def test_daemon_logs_an_error_for_a_due_saga_without_a_worker(shop: Path) -> None:
    source = SHOP.replace('cluster="shop"', 'cluster="shop", settings=Settings(overdue_after=1)')
    (shop / "shop.py").write_text(f"from syncpoint import Settings\n{source}")
    with daemon(shop, *APP) as server:
        (error,) = server.wait_for(
            lambda: [record for record in server.records() if record.get("what") == "no-worker"]
        )
    assert (error["function"], error["service"], error["count"]) == ("place_order", "shop", 1)
    assert "`syncpoint worker --app shop:coordinator`" in error["message"]
    assert not list_charging_processes(shop)


def test_daemon_leaves_sagas_and_its_actions_to_workers(shop: Path) -> None:
    park_order(shop)
    with daemon(shop, *APP) as server:
        server.wait_until_ready()
        token = server.token("ada", Role.OPERATOR)

        def post(path: str, **body: object) -> Any:
            response = httpx.post(
                f"{server.url}/api/v1/sagas{path}",
                json=body,
                headers={"Authorization": f"Bearer {token}"},
                timeout=DAEMON_TIMEOUT,
                trust_env=False,
                verify=server.verify,
            )
            assert response.is_success, response.text
            return response.json()

        def list_states() -> list[str]:
            members = server.get("/api/v1/members", token).json().get("members", ())
            return [each["work"] for each in members]

        post("", function="place_order", arguments={"card": "visa", "waits": True}, id="order-2")
        post("/order-2/send", event="approved")
        version = post("/order 1/resume", reason="fixed", dry_run=True)["version"]
        post("/order 1/resume", reason="fixed", dry_run=False, version=version)
        server.wait_for(lambda: list_states() == ["daemon"])
        with worker(shop) as pid:
            server.wait_for(lambda: len(list_charging_processes(shop)) == 2)
        assert list_charging_processes(shop) == [pid, pid]
