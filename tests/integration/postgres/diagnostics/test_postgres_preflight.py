"""Preflight checks: their errors include the fix and never the password."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import psycopg
import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import FINISHED, Branch
from syncpoint.coordinator.participant import OnePhase
from syncpoint.participants.conformance import binding, trial
from syncpoint.participants.postgres import embedded
from syncpoint.participants.postgres.connection.server_connection import Configure
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import new_database, query, sessions
from tests.support.waiting import until, until_blocking


@pytest.mark.parametrize("name", ["", "x" * 101, "a\nb", "tab\t", "\x00"])
def test_names_are_checked(name: str) -> None:
    with pytest.raises(ConfigurationError, match="name"):
        PostgreSQL(name, "postgresql://localhost/x")


@pytest.mark.parametrize(
    "url",
    [
        "",
        "   ",
        "postgresql://[::1/secret",
        "postgresql://app:secret%zz@host/x",
        "postgresql://app:secret/more@host/x",
        "postgresql://app:secret@more@host/x",
        "postgresql://app:secret@host/x?nope=1",
        "host=x password='secret",
    ],
)
def test_urls_are_checked_and_not_shown(url: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        PostgreSQL("accounts", url)
    assert "accounts" in str(caught.value) and "postgresql://app@" in str(caught.value)
    assert "secret" not in str(caught.value)
    assert caught.value.__context__ is None or caught.value.__suppress_context__


@pytest.mark.parametrize(
    "options", [{"pool_size": 0}, {"pool_size": 2000}, {"lock_timeout": 0}, {"lock_timeout": -1}]
)
def test_limits_are_checked(options: dict[str, int]) -> None:
    with pytest.raises(ConfigurationError, match=next(iter(options))):
        PostgreSQL("accounts", "postgresql://localhost/x", **options)  # type: ignore[arg-type]


async def get_open_error(url: str, **options: Any) -> str:
    participant = PostgreSQL("accounts", url, **options)
    with pytest.raises(ConfigurationError) as caught:
        await participant.open(binding())
    assert "accounts" in str(caught.value)
    password = psycopg.conninfo.conninfo_to_dict(url).get("password")
    for text in (str(caught.value), repr(participant)):
        assert password is None or str(password) not in text
    return str(caught.value)


async def test_open_reports_unreachable_server(database: str) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
        message = await get_open_error(f"postgresql://app:hidden@127.0.0.1:{port}/x")
    assert "cannot be reached" in message and f"127.0.0.1:{port}/x" in message


async def test_open_reports_wrong_password(database: str, postgres_server: EmbeddedServer) -> None:
    message = await get_open_error(database.replace(postgres_server.password, "wrong-one"))
    assert "password authentication failed" in message and "correct the user" in message


async def test_open_reports_missing_password(
    database: str, postgres_server: EmbeddedServer
) -> None:
    message = await get_open_error(database.replace(f":{postgres_server.password}", ""))
    assert "is refused by" in message and "put a password into the url" in message


async def test_open_advises_waiting_for_a_restarting_server() -> None:
    with EmbeddedServer() as server, psycopg.connect(server.url()):
        os.kill(server.process_id, signal.SIGTERM)  # the open session holds up this shutdown
        await until(lambda: "smart shutdown" in server.log_tail())
        message = await get_open_error(server.url())
    assert "the database system is" in message and "wait until it accepts" in message


async def test_open_reports_missing_database(postgres_server: EmbeddedServer) -> None:
    message = await get_open_error(postgres_server.url("nowhere"))
    assert '"nowhere" does not exist' in message and "CREATE DATABASE" in message


def test_configure_must_be_callable() -> None:
    with pytest.raises(ConfigurationError, match=r"'accounts': its configure is 3. Fix: give an"):
        PostgreSQL("accounts", "postgresql://localhost/x", configure=3)  # type: ignore[arg-type]


def running(statement: bytes) -> Configure:
    async def configure(connection: psycopg.AsyncConnection[Any]) -> None:
        await connection.execute(statement)

    return configure


@pytest.mark.parametrize(
    ("configure", "reason"),
    [
        (lambda _: None, "its configure is a plain function. Fix: give an `async def`"),
        (running(b"SET foo"), "its configure raised SyntaxError: syntax error at end of input"),
        (running(b"DO $$ BEGIN RAISE 'No.'; END $$"), "Fix: correct that function"),
        (running(b"SELECT pg_terminate_backend(pg_backend_pid())"), "cannot be reached"),
    ],
)
async def test_open_reports_faulty_configure(
    database: str, configure: Configure, reason: str
) -> None:
    assert reason in await get_open_error(database, configure=configure)


async def test_open_reports_role_connection_limit(database: str) -> None:
    query(database, "CREATE ROLE crowded LOGIN PASSWORD 'hidden' CONNECTION LIMIT 0")
    parts = psycopg.conninfo.conninfo_to_dict(database)
    try:
        message = await get_open_error(
            psycopg.conninfo.make_conninfo(**{**parts, "user": "crowded", "password": "hidden"})
        )
    finally:
        query(database, "DROP ROLE crowded")
    assert 'too many connections for role "crowded"' in message
    assert "raise max_connections (or the limit of the role" in message


async def test_prepared_transactions_disabled_does_not_limit_concurrency() -> None:
    with PrivateServer(max_prepared_transactions=0) as server:
        participant = PostgreSQL("accounts", server.url(), pool_size=17)
        await participant.open(binding())
        assert participant.at_once == 17
        await participant.close()


async def test_open_rejects_standby(postgres_server: EmbeddedServer) -> None:
    """A data directory marked as a standby stays in recovery indefinitely."""
    with PrivateServer({"hot_standby": "on", "wal_level": "replica"}) as server:
        server.stop()
        (server._data / "standby.signal").touch()
        embedded.chown_to_server_user(server._data / "standby.signal")
        server.start()
        message = await get_open_error(server.url())
    assert "standby" in message and "primary" in message


async def test_identity_and_reopening_on_another_loop(database: str) -> None:
    participant = PostgreSQL("accounts", database)
    assert isinstance(participant, OnePhase)
    identities = [await participant.open(binding())]
    with pytest.raises(ConfigurationError, match="already open"):
        await participant.open(binding())
    await participant.close()

    async def once() -> str:
        bound = binding()
        identity = await participant.open(bound)
        async with trial(bound) as transaction:
            await (await participant.connection()).execute("SELECT 1")
        assert await participant.rollback(transaction.branch) == FINISHED
        await participant.close()
        return identity

    for _ in range(2):
        identities.append(await asyncio.to_thread(asyncio.run, once()))
    assert len(set(identities)) == 1
    kind, system, name = identities[0].split(":")
    assert kind == "postgresql" and name == database.rpartition("/")[2]
    assert query(database, "SELECT system_identifier::text FROM pg_control_system()") == [(system,)]


async def test_unprivileged_role_is_sufficient(
    database: str, postgres_server: EmbeddedServer
) -> None:
    role = "app_without_privileges"
    query(database, f"CREATE ROLE {role} LOGIN PASSWORD 'app'")
    query(database, f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    url = database.replace(f"postgres:{postgres_server.password}", f"{role}:app")
    participant = PostgreSQL("accounts", url)
    bound = binding()
    await participant.open(bound)
    try:
        async with trial(bound) as transaction:
            await (await participant.connection()).execute("UPDATE account SET balance = 1")
        await participant.prepare(transaction.branch.xid)
        assert len(await participant.recover()) == 1
        assert await participant.rollback(transaction.branch) == FINISHED
    finally:
        await participant.close()
    await until(lambda: sessions(database) == 0)


async def test_server_without_wal_functions_is_supported(database: str) -> None:
    """As Amazon Aurora is, unless its wal_level is logical."""
    query(database, "CREATE SCHEMA aurora")
    query(
        database,
        "CREATE FUNCTION aurora.pg_current_wal_lsn() RETURNS pg_lsn LANGUAGE plpgsql AS $$ BEGIN "
        "RAISE 'wal_level must be set to logical' USING ERRCODE = '55000'; END $$",
    )
    options = "-c search_path=aurora,pg_catalog,public"
    participant = PostgreSQL("accounts", psycopg.conninfo.make_conninfo(database, options=options))
    bound = binding()
    try:
        assert (await participant.open(bound)).startswith("postgresql:")
        async with trial(bound) as transaction:
            await (await participant.connection()).execute("UPDATE account SET balance = 1")
        vote = await participant.prepare(transaction.branch.xid)
        branch = Branch(transaction.branch.xid, "accounts", vote.token)
        assert await participant.commit(branch) == FINISHED
        assert await participant.commit(branch) == FINISHED, "the server tells how it ended"
    finally:
        await participant.close()
        query(database, "DROP SCHEMA aurora CASCADE")
    assert query(database, "SELECT DISTINCT balance FROM account") == [(1,)]


def test_embedded_server_restarts_with_same_data_and_port() -> None:
    with EmbeddedServer() as server:
        url = new_database(server)
        query(url, "UPDATE account SET balance = 42")
        port = server.port
        for stop in (server.kill, server.stop, lambda: server.stop("immediate")):
            stop()
            assert not server.is_running
            with pytest.raises(psycopg.OperationalError):
                query(url, "SELECT 1")
            server.start()
            assert server.port == port
            assert query(url, "SELECT DISTINCT balance FROM account") == [(42,)]
        assert query(url, "SHOW fsync") == [("on",)]
        assert query(url, "SHOW listen_addresses") == [("127.0.0.1",)]
        base = server._directory
        assert base.exists()
    assert not base.exists()


def test_embedded_server_reports_startup_failure() -> None:
    server = EmbeddedServer({"shared_buffers": "nonsense"})
    with pytest.raises(ConfigurationError, match="shared_buffers"), server:
        pass
    assert not server.is_running


def test_embedded_server_exits_with_its_owner(tmp_path: Path) -> None:
    script = (
        "from syncpoint.participants.postgres.embedded import EmbeddedServer\n"
        "import time\n"
        "server = EmbeddedServer().start()\n"
        "print(server.process_id, server._directory, flush=True)\n"
        "time.sleep(600)\n"
    )
    owner = subprocess.Popen(
        [sys.executable, "-c", script], stdout=subprocess.PIPE, text=True, cwd=Path.cwd()
    )
    assert owner.stdout is not None
    process_id, base = owner.stdout.readline().split()
    owner.send_signal(signal.SIGKILL)
    owner.wait()
    owner.stdout.close()
    until_blocking(lambda: not Path(base).exists() and not _alive(int(process_id)))


def _alive(process_id: int) -> bool:
    try:
        return Path(f"/proc/{process_id}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False
