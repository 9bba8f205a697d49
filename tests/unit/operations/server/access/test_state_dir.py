"""Git ignores the daemon's state directory, and nothing else."""

from __future__ import annotations

import errno
import os
import subprocess

import pytest

from syncpoint._operations.cli import main
from syncpoint._operations.server.access.state_dir import StateDirectory
from syncpoint._operations.server.access.tokens import Principal, Role

ROOT = Principal("root", Role.ADMIN, "terminal")


@pytest.fixture
def repository(tmp_path):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    return tmp_path


def list_untracked(repository):
    command = ["git", "ls-files", "--others", "--exclude-per-directory=.gitignore"]
    return set(subprocess.check_output(command, cwd=repository, text=True).split())


def fill(directory):
    """Write every kind of file, as the daemon and the commands do."""
    directory.create_token(ROOT, "ann", Role.OPERATOR, 1)
    directory.end_sessions(ROOT, "bob")
    directory.session_key()
    directory.known_tokens.write_text("{}")
    (directory.path / "session.key.4711.new").write_text("left by a crash")


def test_token_create_leaves_nothing_to_commit(repository):
    config = repository / "syncpoint.toml"
    config.write_text('cluster = "shop"\nlog = "memory:"\n')
    assert main(["token", "create", "ann", "--role", "reader", "--config", str(config)]) == 0
    assert (repository / "syncpoint.access" / "tokens.json").exists()
    assert list_untracked(repository) == {"syncpoint.toml"}


def test_existing_directory_gets_a_gitignore(repository):
    directory = StateDirectory(repository / "state")
    fill(directory)
    (directory.path / ".gitignore").unlink()
    assert "state/session.key" in list_untracked(repository)
    directory.create()
    assert not list_untracked(repository)


@pytest.mark.parametrize("exists_first", [True, False])
def test_gitignore_hides_no_file_of_the_user(repository, exists_first):
    folder = repository / "service"
    folder.mkdir(mode=0o700)
    if exists_first:
        (folder / "app.py").touch()
    fill(StateDirectory(folder))
    (folder / "app.py").touch()
    (folder / "fixtures").mkdir()
    (folder / "fixtures" / "tokens.json").touch()
    expected = {"service/app.py", "service/fixtures/tokens.json"}
    assert list_untracked(folder.parent) == expected | (
        {"service/.gitignore"} if exists_first else set()
    )


def test_gitignore_of_the_user_is_kept(tmp_path):
    (tmp_path / ".gitignore").write_text("*.pyc\n")
    fill(StateDirectory(tmp_path))
    assert (tmp_path / ".gitignore").read_text() == "*.pyc\n"


def test_read_only_directory_opens_without_a_gitignore(tmp_path, monkeypatch):
    def refuse(*_):  # permissions do not stop root
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", refuse)
        StateDirectory(tmp_path).create()
    assert not list(tmp_path.iterdir())
