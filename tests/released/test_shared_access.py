"""A token and audit lines of 0.2.0 move into every log, and survive a copy of it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from syncpoint._operations.cli import main
from tests.released.versions import run

pytestmark = pytest.mark.long

LOGS = ("sqlite", "postgresql", "paxos", "etcd", "zookeeper", "consul")


@pytest.mark.parametrize("log_url", LOGS, indirect=True)
def test_shared_tokens_and_audit_lines_include_those_of_0_2_0(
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
    moved = f"sqlite:///{tmp_path}/moved.db"
    assert main(["log", "copy", log_url, moved]) == 0
    capsys.readouterr()

    tokens = json.loads(run_new("three", moved, "token", "list", "--json"))
    assert [token["name"] for token in tokens] == ["old", "ann"]
    lines = json.loads(run_new("three", moved, "audit", "list", "--json"))
    actions = ["copy-log"] * 2 + ["recover"] * 2 + ["create token"] * 4
    assert [line["action"] for line in lines] == actions
    assert lines[2]["by"] == "ann"
    run_new("one", moved, "audit", "verify")


@pytest.mark.parametrize("release", ["0.5.0", "0.9.0"], indirect=True)
@pytest.mark.parametrize(
    ("options", "allowed"),
    [((), None), (("--no-start",), []), (("--may-start", "order"), ["order"])],
)
def test_token_keeps_its_limit(release, present, options, allowed, tmp_path):
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    command = "-m", "syncpoint", "token"
    run(release, *command, "create", "web", "--role", "app", *options, cwd=tmp_path)
    (token,) = json.loads(run(present, *command, "list", "--json", cwd=tmp_path))
    assert token.get("may_start") == allowed
