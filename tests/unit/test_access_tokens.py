"""Access tokens and sessions: validity, revocation and storage."""

from __future__ import annotations

import errno
import json
import os
import shutil
import time
from pathlib import Path

import pytest

from syncpoint.coordinator.cli import main
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.server.access import sessions, tokens
from syncpoint.coordinator.server.access.principal import Principal, Role
from syncpoint.coordinator.server.access.sessions import SessionManager
from syncpoint.coordinator.server.access.state_dir import KEY_BYTES, StateDirectory
from syncpoint.coordinator.server.errors import HTTPProblem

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
def folder(tmp_path: Path) -> StateDirectory:
    return StateDirectory(tmp_path / "access")


def test_roles_include_those_before_them() -> None:
    assert [role.value for role in Role] == ["reader", "app", "operator", "resolver", "admin"]
    for number, role in enumerate(Role):
        assert [role.includes(other) for other in Role] == [True] * (number + 1) + [False] * (
            4 - number
        )


def test_a_token_is_known_until_it_expires(folder: StateDirectory, clock: Clock) -> None:
    token, text = folder.create_token(ROOT, "ann", Role.OPERATOR, 0.5)
    assert folder.tokens.find(text) == token
    clock.now_ms += tokens.DAY_MS // 2 - 1
    assert folder.tokens.find(text) == token
    clock.now_ms += 1
    assert folder.tokens.find(text) is None and folder.tokens.get(token.id) is None
    assert folder.tokens.all() == [token] and token.expired


def test_what_is_nearly_a_token_is_none(folder: StateDirectory) -> None:
    token, text = folder.create_token(ROOT, "ann", Role.OPERATOR, 1)
    other, _ = folder.create_token(ROOT, "bob", Role.ADMIN, 1)
    wrong = text[:-1] + ("0" if text[-1] != "0" else "1")
    for candidate in (
        "", wrong, text[:-1], text + "0", text + "\n", text.upper(), f" {text}", token.digest,
        text.replace(token.id, other.id), f"syncpoint_{token.id}_{token.digest}",
    ):  # fmt: skip
        assert folder.tokens.find(candidate) is None, candidate


def test_no_file_holds_what_lets_somebody_in(folder: StateDirectory) -> None:
    _, text = folder.create_token(ROOT, "ann", Role.OPERATOR, 1)
    secret = text.rpartition("_")[2]
    files = list(folder.path.iterdir())
    assert {"tokens.json", "audit.jsonl"} <= {file.name for file in files}
    for file in files:
        assert secret.encode() not in file.read_bytes()
        assert bytes.fromhex(secret) not in file.read_bytes()
        assert file.name == "lock" or file.stat().st_mode & 0o077 == 0


def test_revoking_counts_at_once_for_everybody_who_has_the_file_open(
    folder: StateDirectory,
) -> None:
    daemon = StateDirectory(folder.path)
    kept, kept_text = folder.create_token(ROOT, "ann", Role.READER, 1)
    token, text = folder.create_token(ROOT, "bob", Role.READER, 1)
    _, same_name = folder.create_token(ROOT, "bob", Role.ADMIN, 1)
    assert daemon.tokens.find(text) == token
    assert folder.revoke_token(ROOT, token.id) == [token]
    assert daemon.tokens.find(text) is None and daemon.tokens.find(same_name) is not None
    assert len(folder.revoke_token(ROOT, "bob")) == 1 and folder.revoke_token(ROOT, "bob") == []
    assert daemon.tokens.find(same_name) is None and daemon.tokens.find(kept_text) == kept
    entries = [(entry.by, entry.action, entry.target) for entry in folder.audit.read().entries]
    assert entries[0] == entries[1] == ("root", "revoke token", "bob") and len(entries) == 12


def test_a_session_ends_with_its_token_its_time_or_by_its_owner(
    folder: StateDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, _ = folder.create_token(ROOT, "ann", Role.READER, 1)
    ended = folder.path / "ended"
    manager = SessionManager(folder.session_key(), folder.tokens, ended)
    cookies = [manager.create(token) for _ in range(3)]
    assert len(set(cookies)) == 3
    first, second, _ = (manager.read(cookie) for cookie in cookies)
    assert first is not None and second is not None and first.csrf != second.csrf
    again = SessionManager(StateDirectory(folder.path).session_key(), folder.tokens, ended)
    assert again.read(cookies[0]) == first, "it does not last over a restart"
    (folder.path / "session.key").write_bytes(b"")
    assert len(folder.session_key()) == KEY_BYTES, "anybody can sign with no key"
    assert SessionManager(b"another key", folder.tokens, ended).read(cookies[0]) is None
    assert manager.read(cookies[0][:-1]) is None and manager.read("") is None

    manager.revoke(first)
    assert manager.read(cookies[0]) is None and manager.read(cookies[1]) == second
    assert again.read(cookies[0]) is None, "its end does not last over a restart"
    monkeypatch.setattr(sessions, "MAX_SESSION_SECONDS", -1)
    assert manager.read(cookies[1]) is None
    monkeypatch.undo()
    assert manager.read(cookies[1]) == second
    folder.revoke_token(ROOT, "ann")
    assert manager.read(cookies[1]) is None


def test_who_has_logged_out_is_kept_for_as_long_as_his_cookie_could_count(
    folder: StateDirectory,
) -> None:
    token, _ = folder.create_token(ROOT, "ann", Role.READER, 1)
    ended = folder.path / "ended"
    manager = SessionManager(folder.session_key(), folder.tokens, ended)
    first, second, third = (manager.read(manager.create(token)) for _ in range(3))
    assert first is not None and second is not None and third is not None
    manager.revoke(first)
    manager.revoke(second)
    long_ago = time.time() - sessions.MAX_SESSION_SECONDS - 1
    os.utime(ended / first.id, (long_ago, long_ago))
    manager.revoke(third)
    assert {file.name for file in ended.iterdir()} == {second.id, third.id}

    shutil.rmtree(ended)
    ended.write_text("no folder")
    with pytest.raises(HTTPProblem, match="you are still logged in"):
        manager.revoke(first)


def test_a_folder_or_a_file_that_is_not_right_lets_nobody_in(folder: StateDirectory) -> None:
    _, text = folder.create_token(ROOT, "ann", Role.READER, 1)
    folder.tokens.path.write_text("[{}]")
    with pytest.raises(ConfigurationError, match="every login is refused"):
        folder.tokens.find(text)
    folder.path.chmod(0o770)
    with pytest.raises(ConfigurationError, match=r"other users may write in .*chmod go-w"):
        folder.create()
    with pytest.raises(ConfigurationError, match="set another as `folder` of the table"):
        StateDirectory(folder.path / "absent" / "access").create()


def test_who_is_not_the_daemons_user_is_told_so_and_deletes_nothing(
    folder: StateDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path) -> bytes:
        raise PermissionError(errno.EACCES, "Permission denied")

    folder.create_token(ROOT, "ann", Role.READER, 1)
    monkeypatch.setattr(Path, "read_bytes", refuse)
    with pytest.raises(ConfigurationError, match="do this as the daemon's user"):
        StateDirectory(folder.path).tokens.all()


def test_what_cannot_be_written_is_named_and_leaves_nothing(
    folder: StateDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder.create()
    folder.tokens.create("ann", Role.READER, 1)
    before = sorted(folder.path.iterdir())

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(ConfigurationError, match=r"tokens\.json cannot be written \(No space left"):
        folder.tokens.create("bob", Role.READER, 1)
    assert [token.name for token in folder.tokens.all()] == ["ann"]
    assert sorted(folder.path.iterdir()) == before


@pytest.mark.parametrize("name", ["", "a b", "x" * 65, "a\nb", "<b>", "a/b"])
def test_a_name_is_a_word(name: str, folder: StateDirectory) -> None:
    folder.create()
    with pytest.raises(ConfigurationError, match="give 1 to 64 letters"):
        folder.tokens.create(name, Role.READER, 1)


def test_the_command_gives_a_program_the_token(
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
