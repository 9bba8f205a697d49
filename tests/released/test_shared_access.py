"""Shared tokens and audit lines work in every log, and earlier releases leave them alone."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.cli import main
from tests.released.versions import run
from tests.support.operations.server_app import TERMINAL, ServerHarness

pytestmark = pytest.mark.long

LOGS = ("sqlite", "postgresql", "paxos", "etcd", "zookeeper", "consul")


@pytest.mark.parametrize("log_url", LOGS, indirect=True)
def test_shared_tokens_and_audit_lines_survive_0_2_0(
    log_url: str, v0_2_0: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def run_new(machine: str, url: str, *arguments: str) -> str:
        config = tmp_path / f"{machine}.toml"
        serve = f'[serve]\nfolder = "{machine}"\nshared_secret = "{"s" * 32}"\n'
        config.write_text(f'cluster = "shop"\nlog = "{url}"\n{serve}')
        assert main([*arguments, "--config", str(config)]) == 0
        return capsys.readouterr().out

    def run_old(*arguments: str) -> str:
        return run(v0_2_0, "-m", "syncpoint", *arguments, cwd=tmp_path)

    old_config = f'cluster = "shop"\nlog = "{log_url}"\n[serve]\nfolder = "one"\n'
    (tmp_path / "syncpoint.toml").write_text(old_config)
    run_old("token", "create", "old", "--role", "reader")
    create = (
        "import sys, syncpoint\nwith syncpoint.Coordinator(sys.argv[1], cluster='shop').blocking: 0"
    )
    run(v0_2_0, "-c", create, log_url, cwd=tmp_path)
    token = run_new("one", log_url, "token", "create", "ann", "--role", "operator").strip()
    run_new("two", log_url, "recover", "--token", token)
    run_old("recover")
    assert run_old("audit", "verify").startswith("4 lines")
    moved = f"sqlite:///{tmp_path}/moved.db"
    run_old("log", "copy", log_url, moved)

    tokens = json.loads(run_new("three", moved, "token", "list", "--json"))
    assert [token["name"] for token in tokens] == ["old", "ann"]
    lines = json.loads(run_new("three", moved, "audit", "list", "--json"))
    assert [line["action"] for line in lines] == ["recover"] * 2 + ["create token"] * 4
    assert lines[0]["by"] == "ann"
    run_new("one", moved, "audit", "verify")


AUTHENTICATE = """
import sys
from pathlib import Path
from syncpoint._operations.server.access.authenticator import Authenticator
from syncpoint._operations.server.access.state_dir import StateDirectory
from syncpoint.coordinator.config import ServerConfig

directory = StateDirectory(Path("access"))
directory.tokens.replace_all(directory.tokens.all())
sessions = Authenticator(directory, ServerConfig()).sessions
print(bool(directory.tokens.find(sys.argv[1])), bool(sessions.read(sys.argv[2])))
"""


@pytest.mark.parametrize("limit", [None, (), ("order",)])
def test_0_4_0_rejects_and_preserves_limited_token(v0_4_0: Path, tmp_path: Path, limit) -> None:
    server = ServerHarness(tmp_path)
    token, text = server.folder.create_token(TERMINAL, "web", Role.APP, 1, limit)
    cookie = server.authenticator.sessions.create(token)
    accepted = run(v0_4_0, "-c", AUTHENTICATE, text, cookie, cwd=tmp_path)
    assert accepted.split() == [str(limit is None)] * 2
    assert ServerHarness(tmp_path).folder.tokens.find(text).may_start == limit
