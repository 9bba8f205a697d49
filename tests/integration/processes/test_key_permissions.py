"""The shell commands that `syncpoint check` suggests for a readable key."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from syncpoint._operations.server.access.check import check_serve_config
from syncpoint._operations.server.access.state_dir import StateDirectory
from syncpoint.coordinator.config import ServerConfig


@pytest.mark.parametrize(
    ("mode", "user", "is_found"),
    [
        (0o600, 0, False),
        (0o640, 0, True),  # a per-user ACL also shows in the group bits
        (0o604, 0, True),
        (0o440, 1, False),  # owned by root and readable by the daemon's group
        (0o444, 1, True),
    ],
)
def test_config_check_reports_readable_key(
    mode: int, user: int, is_found: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = StateDirectory(tmp_path / "it's")
    directory.create()
    directory.session_key()
    mounted = directory.path / "key.pem"
    mounted.symlink_to(directory.path / "session.key")
    config = ServerConfig(key=str(mounted), folder=str(directory.path))
    assert list(check_serve_config(config)) == [], "a new one is open"
    mounted.chmod(mode)
    monkeypatch.setattr("os.geteuid", lambda: mounted.stat().st_uid + user)
    findings = list(check_serve_config(config))
    assert [finding.subject for finding in findings] == ["key", "folder"] * is_found
    for finding in findings:
        command = ["sh", "-c", finding.fix.split("`")[1]]
        assert subprocess.run(command, check=False).returncode == 0, finding.fix
    assert list(check_serve_config(config)) == []
