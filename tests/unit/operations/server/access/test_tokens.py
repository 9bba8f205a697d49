"""Access tokens and sessions: validity, revocation and storage."""

from __future__ import annotations

import errno
import json
import os
import shutil
import time
from pathlib import Path

import pytest

from syncpoint._operations.cli import main
from syncpoint._operations.server.access import sessions, tokens
from syncpoint._operations.server.access.sessions import SessionManager
from syncpoint._operations.server.access.state_dir import KEY_BYTES, StateDirectory
from syncpoint._operations.server.access.tokens import Principal, Role
from syncpoint._operations.server.errors import HTTPProblem
from syncpoint.coordinator.errors import ConfigurationError

ROOT = Principal("root", Role.ADMIN, "terminal")


class Clock:
    """A wall clock for tokens that advances only when the test sets it."""

    def __init__(self) -> None:
        self.now_ms = 1_800_000_000_000

    def __call__(self) -> int:
        return self.now_ms


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(tokens, "now_ms", clock)
    return clock


@pytest.fixture
def state_dir(tmp_path: Path) -> StateDirectory:
    return StateDirectory(tmp_path / "access")


def test_role_includes_lower_roles() -> None:
    assert [role.value for role in Role] == ["reader", "app", "operator", "resolver", "admin"]
    for number, role in enumerate(Role):
        assert [role.includes(other) for other in Role] == [True] * (number + 1) + [False] * (
            4 - number
        )


def test_token_is_valid_until_it_expires(state_dir: StateDirectory, clock: Clock) -> None:
    token, text = state_dir.create_token(ROOT, "ann", Role.OPERATOR, 0.5)
    assert state_dir.tokens.find(text) == token
    clock.now_ms += tokens.DAY_MS // 2 - 1
    assert state_dir.tokens.find(text) == token
    clock.now_ms += 1
    assert state_dir.tokens.find(text) is None and state_dir.tokens.get(token.id) is None
    assert state_dir.tokens.all() == [token] and token.expired


def test_malformed_token_is_rejected(state_dir: StateDirectory) -> None:
    token, text = state_dir.create_token(ROOT, "ann", Role.OPERATOR, 1)
    other, _ = state_dir.create_token(ROOT, "bob", Role.ADMIN, 1)
    wrong = text[:-1] + ("0" if text[-1] != "0" else "1")
    for candidate in (
        "", wrong, text[:-1], text + "0", text + "\n", text.upper(), f" {text}", token.digest,
        text.replace(token.id, other.id), f"syncpoint_{token.id}_{token.digest}",
    ):  # fmt: skip
        assert state_dir.tokens.find(candidate) is None, candidate


def test_state_files_contain_no_token_secret(state_dir: StateDirectory) -> None:
    _, text = state_dir.create_token(ROOT, "ann", Role.OPERATOR, 1)
    secret = text.rpartition("_")[2]
    files = list(state_dir.path.iterdir())
    assert {"tokens.json", "audit.jsonl"} <= {file.name for file in files}
    for file in files:
        assert secret.encode() not in file.read_bytes()
        assert bytes.fromhex(secret) not in file.read_bytes()
        assert file.name == "lock" or file.stat().st_mode & 0o077 == 0


def test_revocation_is_visible_to_other_processes_immediately(
    state_dir: StateDirectory,
) -> None:
    daemon = StateDirectory(state_dir.path)
    kept, kept_text = state_dir.create_token(ROOT, "ann", Role.READER, 1)
    token, text = state_dir.create_token(ROOT, "bob", Role.READER, 1)
    _, same_name = state_dir.create_token(ROOT, "bob", Role.ADMIN, 1)
    assert daemon.tokens.find(text) == token
    assert state_dir.revoke_token(ROOT, token.id) == [token]
    assert daemon.tokens.find(text) is None and daemon.tokens.find(same_name) is not None
    assert (
        len(state_dir.revoke_token(ROOT, "bob")) == 1 and state_dir.revoke_token(ROOT, "bob") == []
    )
    assert daemon.tokens.find(same_name) is None and daemon.tokens.find(kept_text) == kept
    entries = [(entry.by, entry.action, entry.target) for entry in state_dir.audit.read().entries]
    assert entries[0] == entries[1] == ("root", "revoke token", "bob") and len(entries) == 12


def test_session_ends_on_revocation_expiry_or_logout(
    state_dir: StateDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, _ = state_dir.create_token(ROOT, "ann", Role.READER, 1)
    ended = state_dir.path / "ended"
    manager = SessionManager(state_dir.session_key(), state_dir.tokens, ended)
    cookies = [manager.create(token) for _ in range(3)]
    assert len(set(cookies)) == 3
    first, second, _ = (manager.read(cookie) for cookie in cookies)
    assert first is not None and second is not None and first.csrf != second.csrf
    again = SessionManager(StateDirectory(state_dir.path).session_key(), state_dir.tokens, ended)
    assert again.read(cookies[0]) == first, "it does not last over a restart"
    (state_dir.path / "session.key").write_bytes(b"")
    assert len(state_dir.session_key()) == KEY_BYTES, "anybody can sign with no key"
    assert SessionManager(b"another key", state_dir.tokens, ended).read(cookies[0]) is None
    assert manager.read(cookies[0][:-1]) is None and manager.read("") is None

    manager.revoke(first)
    assert manager.read(cookies[0]) is None and manager.read(cookies[1]) == second
    assert again.read(cookies[0]) is None, "its end does not last over a restart"
    monkeypatch.setattr(sessions, "MAX_SESSION_SECONDS", -1)
    assert manager.read(cookies[1]) is None
    monkeypatch.undo()
    assert manager.read(cookies[1]) == second
    state_dir.revoke_token(ROOT, "ann")
    assert manager.read(cookies[1]) is None


def test_logout_is_retained_until_cookie_expires(
    state_dir: StateDirectory,
) -> None:
    token, _ = state_dir.create_token(ROOT, "ann", Role.READER, 1)
    ended = state_dir.path / "ended"
    manager = SessionManager(state_dir.session_key(), state_dir.tokens, ended)
    first, second, third = (manager.read(manager.create(token)) for _ in range(3))
    assert first is not None and second is not None and third is not None
    manager.revoke(first)
    manager.revoke(second)
    long_ago = time.time() - tokens.MAX_SESSION_SECONDS - 1
    os.utime(ended / first.id, (long_ago, long_ago))
    manager.revoke(third)
    assert {file.name for file in ended.iterdir()} == {second.id, third.id}

    shutil.rmtree(ended)
    ended.write_text("no folder")
    with pytest.raises(HTTPProblem, match="you are still logged in"):
        manager.revoke(first)


def test_damaged_or_insecure_state_directory_is_rejected(state_dir: StateDirectory) -> None:
    _, text = state_dir.create_token(ROOT, "ann", Role.READER, 1)
    state_dir.tokens.path.write_text("[{}]")
    with pytest.raises(ConfigurationError, match="every login is refused"):
        state_dir.tokens.find(text)
    state_dir.path.chmod(0o770)
    with pytest.raises(ConfigurationError, match=r"other users may write in .*chmod go-w"):
        state_dir.create()
    with pytest.raises(ConfigurationError, match="set another as `folder` of the table"):
        StateDirectory(state_dir.path / "absent" / "access").create()


def test_permission_error_names_the_daemon_user(
    state_dir: StateDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path) -> bytes:
        raise PermissionError(errno.EACCES, "Permission denied")

    state_dir.create_token(ROOT, "ann", Role.READER, 1)
    monkeypatch.setattr(Path, "read_bytes", refuse)
    with pytest.raises(ConfigurationError, match="do this as the daemon's user"):
        StateDirectory(state_dir.path).tokens.all()


def test_failed_token_write_is_reported_and_leaves_no_file(
    state_dir: StateDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    state_dir.create()
    state_dir.tokens.create("ann", Role.READER, 1)
    before = sorted(state_dir.path.iterdir())

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(ConfigurationError, match=r"tokens\.json cannot be written \(No space left"):
        state_dir.tokens.create("bob", Role.READER, 1)
    assert [token.name for token in state_dir.tokens.all()] == ["ann"]
    assert sorted(state_dir.path.iterdir()) == before


@pytest.mark.parametrize("name", ["", "a b", "x" * 65, "a\nb", "<b>", "a/b"])
def test_invalid_token_name_is_rejected(name: str, state_dir: StateDirectory) -> None:
    state_dir.create()
    with pytest.raises(ConfigurationError, match="give 1 to 64 letters"):
        state_dir.tokens.create(name, Role.READER, 1)


def test_token_create_command_prints_json(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = tmp_path / "syncpoint.toml"
    config.write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    arguments = ("token", "create", "ann", "--role", "operator", "--config", str(config), "--json")
    assert main([*arguments]) == 0
    output, errors = capsys.readouterr()
    printed = json.loads(output)
    token = StateDirectory(tmp_path / "log.db.access").tokens.find(printed["token"])
    assert token is not None and errors == ""
    assert (token.id, printed["name"], printed["role"]) == (printed["id"], "ann", "operator")
