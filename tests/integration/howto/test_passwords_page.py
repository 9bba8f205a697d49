"""Each documented way to rotate a password, in a process that then loses all its connections."""

from __future__ import annotations

import secrets
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress

import pymysql
import pytest

from tests.integration.howto import page
from tests.support.marks import long
from tests.support.servers.postgres import query
from tests.support.waiting import until_blocking

TEXT = (page.DOCS / "operations/passwords.md").read_text()
[PGPASS] = page.blocks(TEXT, "text")
[OPTIONS] = page.blocks(TEXT, "ini")
TABLE = "CREATE TABLE rotation (number int)"


@pytest.fixture
def store(tmp_path, monkeypatch) -> Callable[[str, str], None]:
    """A function that writes a private file, and puts its path into a variable."""

    def write(variable: str, content: str) -> None:
        new = tmp_path / "new"
        new.touch(0o600)
        new.write_text(content)
        monkeypatch.setenv(variable, str(new.replace(tmp_path / variable)))

    monkeypatch.delenv("PGPASSWORD", raising=False)
    return write


def check_rotation(rotate: Callable[[str], None], *arguments: str) -> None:
    """Assert that one process commits and recovers both before and after a rotation."""

    def commits() -> bool:
        assert service.stdout is not None
        print(file=service.stdin, flush=True)
        response = service.stdout.readline()
        assert response, "the service has exited"
        print(response, end="")
        return response == "committed\n"

    rotate("first")
    command = [sys.executable, "-m", "tests.integration.howto.rotated_service", *arguments]
    with subprocess.Popen(
        command, cwd=page.DOCS.parent, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as service:
        try:
            assert commits()
            rotate("second")
            until_blocking(commits)  # the pools first discover that their connections are closed
        except BaseException:
            service.kill()
            raise
    assert service.returncode == 0


@pytest.mark.parametrize(
    ("way", "driver"),
    [
        ("url", ""),
        ("django", ""),
        ("engine", "+psycopg"),
        ("listener", "+psycopg2"),
        *(long("engine", driver) for driver in ("+psycopg2", "+asyncpg")),
        *(long("listener", driver) for driver in ("+psycopg", "+asyncpg")),
        ("function", "+asyncpg"),
    ],
)
def test_postgresql_participant_and_log_use_new_password(postgres_server, store, way, driver):
    user = f"app_{secrets.token_hex(6)}"
    log_user = f"log_{user}"
    admin = postgres_server.create_database(user)
    query(admin, f"CREATE USER {user}; CREATE USER {log_user}; {TABLE}")
    query(admin, f"GRANT ALL ON rotation TO {user}; GRANT ALL ON DATABASE {user} TO {log_user}")
    in_file = [log_user] if way in ("listener", "function") else [log_user, user]

    def rotate(password: str) -> None:
        for role in (user, log_user):
            query(admin, f"ALTER ROLE {role} PASSWORD '{password}'")
        lines = [PGPASS.replace("app:secret", f"{role}:{password}") for role in in_file]
        store("PGPASSFILE", "".join(lines))
        store("PASSWORD_FILE", password)
        sessions = f"pg_stat_activity WHERE usename IN ('{user}', '{log_user}')"
        query(admin, f"SELECT pg_terminate_backend(pid) FROM {sessions}")

    target = f"{postgres_server.address}/{user}"
    log = f"postgresql://{log_user}@{target}"
    check_rotation(rotate, way, f"postgresql{driver}://{user}@{target}", log)
    assert len(query(admin, "SELECT * FROM rotation")) >= 2


@pytest.mark.parametrize(
    ("way", "driver"), [("django", ""), ("listener", "+pymysql"), ("listener", "+asyncmy")]
)
def test_mysql_participant_uses_new_password(mysql_database, store, way, driver):
    user = mysql_database.name
    run = mysql_database.query
    run(TABLE)
    run(f"CREATE USER {user}")
    run(f"GRANT ALL ON {mysql_database.name}.* TO {user}")
    run(f"/*!80000 GRANT XA_RECOVER_ADMIN ON *.* TO {user} */")

    def rotate(password: str) -> None:
        run(f"ALTER USER {user} IDENTIFIED BY '{password}'")
        store("OPTION_FILE", OPTIONS.replace("secret", password))
        store("PASSWORD_FILE", password)
        for (session,) in run(
            "SELECT id FROM information_schema.processlist WHERE user = %s", [user]
        ):
            with suppress(pymysql.OperationalError):  # it may have ended meanwhile
                run(f"KILL {session}")

    url = f"mysql{driver}://{user}@{mysql_database.server.address}/{mysql_database.name}"
    check_rotation(rotate, way, url, "memory:")
    assert len(run("SELECT * FROM rotation")) >= 2
