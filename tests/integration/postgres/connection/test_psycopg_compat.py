"""The participant survives changes to psycopg's internals, and is fast while there are none."""

from __future__ import annotations

import ast
import asyncio
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from psycopg import sql
from psycopg_pool import NullConnectionPool

from syncpoint import ConfigurationError, Coordinator
from syncpoint.participants.postgres.connection import psycopg_compat
from syncpoint.participants.postgres.connection.psycopg_compat import begin_statement
from syncpoint.participants.postgres.connection.reset import SessionResetPlan
from syncpoint.postgres import PostgreSQL
from tests.support.changed_psycopg import ROOT, environment_with_renamed_internals
from tests.support.participants.postgres.session_state import (
    FUNCTIONS,
    PROCESS,
    STATE,
    WRITE,
    SingleSessionShop,
)
from tests.support.servers.postgres import query

PREPARED = "SELECT count(*) FROM pg_prepared_statements"


@pytest.fixture
def urls(database, second_database, monkeypatch):
    monkeypatch.setattr(psycopg_compat, "is_verified", False)
    monkeypatch.setattr(psycopg_compat, "mismatch", "")
    query(database, "DROP FUNCTION IF EXISTS run, set_up")
    query(database, FUNCTIONS)
    return database, second_database


def fallback_records(caplog):
    return [r for r in caplog.records if getattr(r, "what", "") == "psycopg-fallback"]


async def test_installed_psycopg_passes_verification(urls, caplog):
    shop = SingleSessionShop(urls)
    async with shop.coordinator:
        assert psycopg_compat.is_verified and not fallback_records(caplog)
        assert await shop.run(PREPARED) == (0,)


@pytest.mark.parametrize(("ending", "expected"), [("committed", "usual"), ("prepared", "brief")])
async def test_repeated_statements_skip_thorough_reset(urls, monkeypatch, ending, expected):
    resets = []
    choose = SessionResetPlan.step_after

    def record(plan, statement, **options):
        reset = choose(plan, statement, **options)
        resets.extend(n for n in ("thorough", "usual", "brief") if getattr(plan, n) is reset)
        return reset

    monkeypatch.setattr(SessionResetPlan, "step_after", record)
    shop = SingleSessionShop(urls)
    # A second ledger session would see the statement for the first time.
    shop.ledger = PostgreSQL("ledger", urls[1], pool_size=1)
    participants = [shop.accounts, shop.ledger]
    shop.coordinator = Coordinator("memory:", cluster="shop", participants=participants)
    async with shop.coordinator:
        await shop.leave(ending, WRITE)
        assert set(resets) == {"thorough"}
        resets.clear()
        for _ in range(8):  # beyond the threshold at which psycopg prepares the statement
            await shop.leave(ending, WRITE)
    assert set(resets) == {expected}


async def test_sql_prepare_in_known_statement_does_not_leak(urls):
    shop = SingleSessionShop(urls)
    async with shop.coordinator:
        initial = await shop.run(STATE)
        await shop.leave("prepared", "SELECT public.run(%s)", "SELECT 1")
        await shop.leave("prepared", "SELECT public.run(%s)", "PREPARE mine AS SELECT 1")
        assert await shop.run(STATE) == initial
        await shop.run("PREPARE mine AS SELECT 1", "DEALLOCATE mine")
        await shop.run("PREPARE mine AS SELECT 1")
        assert await shop.run(STATE) == initial


async def test_rollback_keeps_sql_statements_of_configure(urls):
    async def configure(connection):
        await connection.execute("PREPARE answer AS SELECT 42")
        connection.prepare_threshold = 0

    shop = SingleSessionShop(urls, configure=configure)
    async with shop.coordinator:
        process = await shop.run(PROCESS)
        await shop.leave("rolled back", WRITE)
        assert await shop.run("EXECUTE answer") == (42,)
        assert await shop.run(PROCESS) == process


async def test_setting_from_directly_constructed_cursor_survives_reset(urls):
    async def configure(connection):
        await psycopg.AsyncClientCursor(connection).execute("SET app.tenant = %s", ("acme",))
        name = sql.Identifier("app", "shop")
        await connection.execute(sql.SQL("SET {} = 'north'").format(name))

    shop = SingleSessionShop(urls, configure=configure)
    read = "SELECT current_setting('app.tenant'), current_setting('app.shop')"
    async with shop.coordinator:
        assert [await shop.run(read) for _ in range(2)] == [("acme", "north")] * 2


async def test_notifies_timeout_ends_iteration_in_both_apis(urls):
    def blocking():
        with shop.coordinator.blocking.transaction():
            # timing: no notification is ever sent
            return list(shop.accounts.blocking.connection().notifies(timeout=0.01))

    shop = SingleSessionShop(urls)
    async with shop.coordinator:
        async with shop.coordinator.transaction():
            connection = await shop.accounts.connection()
            # timing: no notification is ever sent
            assert [n async for n in connection.notifies(timeout=0.01)] == []
            await connection.execute(WRITE)
        assert await asyncio.to_thread(blocking) == []


def test_begin_statement_has_connection_modes(database):
    with psycopg.connect(database) as connection:
        assert begin_statement(connection) == "BEGIN"
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        connection.read_only, connection.deferrable = True, False
        expected = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY NOT DEFERRABLE"
        assert begin_statement(connection) == expected


def test_pool_membership_is_detected_while_checked_out(database):
    with NullConnectionPool(database, open=True) as pool, psycopg.connect(database) as own:
        with pool.connection() as borrowed:
            assert psycopg_compat.belongs_to_pool(borrowed)
        assert not psycopg_compat.belongs_to_pool(borrowed)
        assert not psycopg_compat.belongs_to_pool(own)


def cache_class():
    return type(psycopg.Connection(psycopg_compat.closed_pgconn())._prepared)


def clear_returns_nothing(monkeypatch):
    clear = cache_class().clear
    monkeypatch.setattr(cache_class(), "clear", lambda self: clear(self) and None)


def clear_takes_argument(monkeypatch):
    monkeypatch.setattr(cache_class(), "clear", lambda self, reason: True)


def cache_is_not_shareable(monkeypatch):
    def keep_first(self, cache):
        vars(self).setdefault("cache", cache)

    attribute = property(lambda self: vars(self)["cache"], keep_first)
    monkeypatch.setattr(psycopg.BaseConnection, "_prepared", attribute, raising=False)


def deferred_deallocation_is_hidden(monkeypatch):
    clear = cache_class().clear

    def clear_without_queue(self):
        had_statements = clear(self)
        self._to_flush.clear()
        return had_statements

    monkeypatch.setattr(cache_class(), "clear", clear_without_queue)


def query_argument_is_renamed(monkeypatch):
    execute = psycopg.AsyncCursor._execute_gen

    def renamed(self, *arguments, **options):
        return (yield from execute(self, *arguments, **options))

    monkeypatch.setattr(psycopg.AsyncCursor, "_execute_gen", renamed)


@pytest.mark.parametrize(
    "change",
    [
        clear_returns_nothing,
        clear_takes_argument,
        cache_is_not_shareable,
        deferred_deallocation_is_hidden,
        query_argument_is_renamed,
    ],
)
async def test_changed_internal_falls_back_with_one_warning(urls, monkeypatch, caplog, change):
    async def configure(connection):
        await connection.execute("SELECT set_config(%s, 'north', false)", ("app.shop",))

    change(monkeypatch)
    shop = SingleSessionShop(urls, configure=configure)
    async with shop.coordinator:
        initial = await shop.run(STATE)
        for ending in ("committed", "prepared", "rolled back"):
            for statement in ("PREPARE mine AS SELECT 1", "SET app.tenant = 'acme'"):
                await shop.leave(ending, "SELECT public.run(%s)", statement)
                assert await shop.run(STATE) == initial
        for _ in range(2):
            async with shop.coordinator.transaction():
                connection = await shop.accounts.connection()
                connection.prepare_threshold = 0
                await connection.execute(WRITE, prepare=True)
        assert await shop.run(PREPARED) == (0,)
        assert await shop.run("SELECT current_setting('app.shop')") == ("north",)
        async with await psycopg.AsyncConnection.connect(urls[0], prepare_threshold=0) as own:
            async with shop.coordinator.transaction():
                await shop.accounts.enlist(own)
                await own.execute(WRITE)
                assert await (await own.execute(PREPARED)).fetchone() == (0,)
            assert own.prepare_threshold == 0
    (record,) = fallback_records(caplog)
    assert record.levelname == "WARNING" and psycopg.__version__ in record.getMessage()


async def test_psycopg_that_bypasses_wait_is_rejected_at_open(urls, monkeypatch):
    monkeypatch.setattr(psycopg.Cursor, "execute", lambda self, *_: self)
    with pytest.raises(ConfigurationError, match=r"do not pass through Connection\.wait"):
        async with SingleSessionShop(urls).coordinator:
            pass


@pytest.mark.long
def test_conformance_and_crash_tests_pass_with_renamed_internals(tmp_path):
    selection = (
        "tests/integration/conformance/test_participant.py",
        "tests/faults/crash/test_process_crashes.py::test_process_kills_and_pauses_preserve_invariants",
        "tests/integration/postgres/connection/test_statement_tracking.py",
        "-k=(test_conformance and postgres and not TLS) or (killed and cases0) or can_prepare",
        "--log-cli-level=WARNING",
        "-pno:cacheprovider",
    )
    result = subprocess.run(
        [sys.executable, "-m", "pytest", *selection],
        cwd=ROOT,
        env=environment_with_renamed_internals(tmp_path),
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.count("has changed internals") == 1
    assert "test_enlisted_connection_can_prepare" in result.stdout
    assert "test_process_kills" in result.stdout and "test_conformance" in result.stdout


def private_names(tree):
    """Yield the underscore names that a module reads, writes or defines."""
    for node in ast.walk(tree):
        for field in ("attr", "name", "module", "value"):
            name = getattr(node, field, None)
            if isinstance(name, str) and not isinstance(node, ast.Name):
                yield from (
                    part for part in name.split(".") if part[:1] == "_" and part[:2] != "__"
                )


def find_psycopg_internals(source, internals):
    """Return private imports, and private names on other objects or on psycopg subclasses."""
    names_found = set()
    for node in ast.walk(ast.parse(source)):
        if (
            isinstance(node, ast.Import | ast.ImportFrom)
            and "psycopg" in ast.unparse(node).split()[1]
        ):
            if "syncpoint" not in ast.unparse(node):
                names_found |= set(private_names(node))
        elif isinstance(node, ast.ClassDef):
            bases = " ".join(map(ast.unparse, node.bases))
            if any(word in bases for word in ("Connection", "Cursor", "Transaction")):
                names_found |= set(private_names(node)) & internals
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self":
            names_found |= {node.attr} & internals
        elif isinstance(node, ast.Call):  # getattr, methodcaller and the like
            names_found |= {a.value for a in node.args if isinstance(a, ast.Constant)} & internals
    return names_found


def test_private_psycopg_names_appear_only_in_compat_module():
    internals = {"_WaitTimeout", "_pool"}
    pgconn = psycopg_compat.closed_pgconn()
    for kind in (psycopg.Connection, psycopg.AsyncConnection):
        connection = kind(pgconn)
        for instance in (connection, psycopg.Cursor(connection), psycopg.Transaction(connection)):
            internals |= {name for name in dir(instance) if name[0] == "_" and name[1] != "_"}
    for planted in (
        "from psycopg._preparing import PrepareManager",
        "raw._prepared.clear()",
        "getattr(raw, '_pool', None)",
        "class Managed(AsyncConnection):\n def _start_query(self): ...",
    ):
        assert find_psycopg_internals(planted, internals), planted
    postgres = Path(psycopg_compat.__file__).parents[1]
    coordinator = postgres.parents[1] / "coordinator"
    directories = (
        postgres,
        coordinator / "stores" / "postgresql",
        coordinator / "stores" / "paxos",
    )
    assert all(directory.is_dir() for directory in directories)
    names_found = {
        path.name: names
        for directory in directories
        for path in directory.rglob("*.py")
        if (names := find_psycopg_internals(path.read_text(), internals))
    }
    assert names_found == {"psycopg_compat.py": {"_execute_send", "_prepared", "_num_transactions"}}
