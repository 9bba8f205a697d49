"""The embedded MySQL or MariaDB server: access, durability, crashes and cleanup."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pymysql
import pytest

from syncpoint.coordinator.embedded import mysql, process
from syncpoint.coordinator.embedded.mysql import ENV_VARIABLES, MYSQL, EmbeddedMySQL, find_server
from syncpoint.coordinator.errors import ConfigurationError
from tests.support.servers.mysql import FLAVOR, MySQLDatabase, new_server, reset_server
from tests.support.waiting import until_blocking

OWNER = """
import sys
from syncpoint.coordinator.embedded.mysql import EmbeddedMySQL
server = EmbeddedMySQL(sys.argv[1]).start()
print(server.port, server.query("SELECT @@datadir")[0][0], flush=True)
sys.stdin.read()
"""


def prepare_insert(connection: pymysql.Connection) -> None:
    """Use the default format id, as the benchmark does: MySQL can lose a branch if ids differ."""
    with connection.cursor() as cursor:
        cursor.execute("XA START 'global', 'branch'")
        cursor.execute("INSERT INTO entry (note) VALUES ('prepared')")
        cursor.execute("XA END 'global', 'branch'")
        cursor.execute("XA PREPARE 'global', 'branch'")


def test_server_is_durable_and_listens_on_loopback(mysql_database: MySQLDatabase) -> None:
    ((version, *settings),) = mysql_database.query(
        "SELECT version(), @@bind_address, @@innodb_flush_log_at_trx_commit, "
        "@@sync_binlog >= @@log_bin"
    )
    assert ("MariaDB" in version) == (FLAVOR != MYSQL)
    assert settings == ["127.0.0.1", 1, 1]


@pytest.mark.parametrize("user", ["root", "app", "other"])
def test_server_requires_password(mysql_database: MySQLDatabase, user: str) -> None:
    # MySQL challenges an unknown user with a random plugin, which may not be loaded.
    with pytest.raises(pymysql.OperationalError, match=r"Access denied|is not loaded"):
        mysql_database.server.connect(user=user, password="")


def test_commits_and_prepared_branches_survive_kill(mysql_database: MySQLDatabase) -> None:
    mysql_database.query("INSERT INTO entry (note) VALUES ('committed')")
    with mysql_database.connect() as connection:
        prepare_insert(connection)
        mysql_database.server.kill()
    assert not mysql_database.server.is_running
    mysql_database.server.start()
    assert mysql_database.prepared() == [(1, b"global", b"branch")]
    mysql_database.query("XA COMMIT 'global', 'branch'")
    notes = mysql_database.query("SELECT note FROM entry ORDER BY id")
    assert notes == [("committed",), ("prepared",)]


def test_reset_resumes_server_and_ends_leftovers(mysql_database: MySQLDatabase) -> None:
    with mysql_database.connect() as connection:
        prepare_insert(connection)
        assert mysql_database.sessions() == [connection.thread_id()]
        mysql_database.server.pause()
        reset_server(mysql_database.server)
        assert mysql_database.sessions() == [] and mysql_database.prepared() == []


def test_server_dies_with_its_parent() -> None:
    command = [sys.executable, "-c", OWNER, FLAVOR]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        port, directory = owner.stdout.readline().decode().strip().split(maxsplit=1)
        assert Path(directory).exists()
        owner.kill()
    until_blocking(lambda: not Path(directory).exists())
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", int(port)))


def test_start_retries_if_port_is_taken(
    mysql_database: MySQLDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken = [mysql_database.server.port]
    monkeypatch.setattr(
        mysql, "free_ports", lambda count: [taken.pop()] if taken else process.free_ports(count)
    )
    with new_server() as server:
        assert not taken and server.port != mysql_database.server.port
        # Both servers are copies of one data directory.
        identity = "SELECT @@server_uuid" if FLAVOR == MYSQL else "SELECT @@server_uid"
        assert server.query(identity) != mysql_database.query(identity)


def test_invalid_setting_reports_server_error() -> None:
    with (
        pytest.raises(ConfigurationError, match="unknown variable 'no-such-option=1'"),
        new_server({"no-such-option": "1"}),
    ):
        raise AssertionError("it has started")


def test_unknown_flavor_is_rejected() -> None:
    with pytest.raises(ConfigurationError, match="'percona': use mysql or mariadb"):
        EmbeddedMySQL("percona")


def test_environment_overrides_executable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    executable = tmp_path / "server"
    monkeypatch.setenv(ENV_VARIABLES[FLAVOR], str(executable))
    with pytest.raises(ConfigurationError, match="which is not an executable"):
        find_server(FLAVOR)
    executable.touch(0o755)
    assert find_server(FLAVOR) == executable.resolve()
