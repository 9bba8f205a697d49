"""A reused connection of a psycopg2 engine, whose branches begin without psycopg2's knowledge."""

from __future__ import annotations

import io
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from types import SimpleNamespace

import psycopg
import psycopg2
import pytest
from psycopg2 import errors, extensions
from psycopg2.extras import register_composite
from sqlalchemy import create_engine, exc, text
from sqlalchemy.orm import Session

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import current
from syncpoint.participants.postgres.orm.psycopg2_adapter import EngineDriver, EngineSession
from syncpoint.postgres import PostgreSQL
from tests.support.deadlines import expire
from tests.support.participants.postgres.bank import BALANCES, GIVE, TAKE
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until_blocking

pytestmark = pytest.mark.usefixtures("no_slow_transactions")

NO_COMMIT = "COMMIT in a global transaction is not possible"
NO_RESET = r"reset\(\) after the transaction"
SET_LOCAL = "SET LOCAL work_mem = '9MB'"
READ_DEFAULT = (
    "SELECT setting, source FROM pg_settings WHERE name = 'default_transaction_read_only'"
)


class Application:
    """Transfers from an engine with one connection, which the application has kept as `raw`."""

    def __init__(self, urls, log, engine_url=None, **options):
        self.urls = urls
        url = sqlalchemy_url(engine_url or urls[0], "psycopg2")
        self.engine = create_engine(url, pool_size=1, max_overflow=0, **options)
        self.ledger = PostgreSQL("ledger", urls[1])
        participants = [PostgreSQL("accounts", self.engine, auto_enlist="strict"), self.ledger]
        self.coordinator = Coordinator(log, cluster="bank", participants=participants)
        with closing(self.engine.raw_connection()) as proxy:
            self.raw = proxy.driver_connection
        self.earlier_cursor = self.raw.cursor()

    def transfer(self, *steps):
        """Run the steps after GIVE. Each is a statement, or a function of the application."""
        with self.coordinator.blocking.transaction(), Session(self.engine) as self.session:
            self.ledger.blocking.connection().execute(GIVE)
            self.session.connection().connection.cursor().close()  # it begins the branch
            for step in steps:
                step(self) if callable(step) else self.session.execute(text(step))
            self.session.commit()

    def run_alone(self, statement):
        with self.engine.begin() as connection:
            result = connection.execute(text(statement))
            return result.one() if result.returns_rows else None

    def execute(self, statement):
        self.raw.cursor().execute(statement)

    def execute_unwatched(self, statement):
        extensions.cursor(self.raw).execute(statement)

    def count_moved(self):
        """Return the amounts that were taken and given since `open_application`."""
        (alice, _), (_, bob) = (query(url, BALANCES) for url in self.urls)
        return 99 - alice[0], bob[0] - 101

    def assert_clean(self, moved):
        """Both databases moved the same amount, and the pool's connection serves its next users."""
        until_blocking(lambda: not any(map(gids, self.urls)))
        assert self.count_moved() == (moved, moved)
        assert self.run_alone(READ_DEFAULT) == ("off", "default")
        with self.engine.connect() as connection:
            connection.execute(text(TAKE))
        self.transfer(TAKE)
        assert self.count_moved() == (moved + 1, moved + 1)


@contextmanager
def open_application(urls, log="memory:", **options):
    application = Application(urls, log, **options)
    try:
        with application.coordinator.blocking:
            application.transfer(TAKE)  # the first branch identifies the server
            yield application
    finally:
        application.engine.dispose()


@pytest.fixture
def urls(database, second_database):
    return database, second_database


@pytest.fixture(params=["prepares", "decides"])
def app(request, urls):
    log = f"{urls[0]}?schema=log_{secrets.token_hex(4)}"
    with open_application(urls, log if request.param == "decides" else "memory:") as application:
        yield application


def sql(statement):
    return lambda app: app.execute(statement)


def unwatched(statement):
    return lambda app: app.execute_unwatched(statement)


def call(method, *args, **options):
    return lambda app: getattr(app.raw, method)(*args, **options)


def assign(mode, value):
    return lambda app: setattr(app.raw, mode, value)


def swallowed(step):
    def run(app):
        with suppress(psycopg2.Error):
            step(app)

    return run


def expect(setting, value):
    return f"DO $$ BEGIN ASSERT current_setting('{setting}') = '{value}'; END $$"


def read_named_cursor(app):
    with app.raw.cursor("numbers") as cursor:
        cursor.execute("SELECT generate_series(1, 10)")
        assert len(cursor.fetchall()) == 10


def stream(app):
    numbers = text("SELECT generate_series(1, 10)").execution_options(yield_per=3)
    assert len(app.session.execute(numbers).all()) == 10


def undo_savepoint(app):
    with pytest.raises(exc.DataError), app.session.begin_nested():
        app.session.execute(text(f"{TAKE}; SELECT 1 / 0"))


def write_large_object(app):
    large = app.raw.lobject()
    assert large.write(b"data") == 4
    large.unlink()


def copy(app):
    output = io.StringIO()
    app.raw.cursor().copy_to(output, "account", columns=["id"])
    assert "alice" in output.getvalue()


def use_in_parameters(use):
    def generate(app):
        use(app)
        yield (1,)

    return lambda app: app.raw.cursor().executemany("SELECT %s", generate(app))


def read_mode_during_statement(app):
    modes = []
    output = SimpleNamespace(write=lambda _: modes.append(app.raw.autocommit))
    app.raw.cursor().copy_expert("COPY (SELECT 1) TO STDOUT", output)
    assert modes == [False]


def leave_block(app):
    with app.raw:
        app.execute("SELECT")
        read_named_cursor(app)


def fail_in_block(app):
    with suppress(ZeroDivisionError), app.raw:
        raise ZeroDivisionError


class RollingBackCursor(extensions.cursor):
    def execute(self, statement):
        self.connection.rollback()


def pass_deadline(app):
    transaction = current()
    expire(transaction)
    until_blocking(lambda: transaction.has_ended)


USES = {
    "named-cursor": read_named_cursor,
    "yield-per": stream,
    "savepoint": undo_savepoint,
    "large-object": write_large_object,
    "named-cursor-in-parameters": use_in_parameters(read_named_cursor),
    "large-object-in-parameters": use_in_parameters(write_large_object),
    "copy": copy,
    "modes": read_mode_during_statement,
    "type-registration": lambda app: register_composite("account", app.raw),
    "plain-cursor": unwatched("SELECT"),
    "earlier-cursor": lambda app: app.earlier_cursor.execute("SELECT"),
}
READ_ONLY = (errors.ReadOnlySqlTransaction, "read-only")
ENDED = (TransactionAborted, "sent as text")
SWALLOWED = (TransactionAborted, "swallowed")
REFUSED = (errors.UndefinedObject, NO_COMMIT)
RESET = (TransactionError, NO_RESET)
MISUSES = {
    "commit": ([call("commit")], REFUSED),
    "swallowed-commit": ([swallowed(call("commit")), sql(TAKE)], READ_ONLY),
    "rollback": ([call("rollback")], ENDED),
    "rollback-write": ([call("rollback"), sql(TAKE), call("commit")], READ_ONLY),
    "rollback-failed": ([swallowed(sql("SELECT 1 / 0")), call("rollback")], ENDED),
    "rollback-reset-all": (
        [call("rollback"), sql("RESET ALL"), call("commit"), sql(TAKE), call("commit")],
        READ_ONLY,
    ),
    "rollback-by-cursor": (
        [lambda app: RollingBackCursor(app.raw).execute("SELECT"), sql(f"ROLLBACK; {TAKE}")],
        READ_ONLY,
    ),
    "commit-text": ([sql("COMMIT")], REFUSED),
    "commit-bytes": ([sql(b"SELECT 1; COMMIT")], REFUSED),
    "commit-by-session": (["COMMIT"], (exc.ProgrammingError, NO_COMMIT)),
    "rollback-script": ([sql(f"ROLLBACK; {TAKE}; COMMIT")], READ_ONLY),
    "rollback-chain": (["ROLLBACK AND CHAIN"], ENDED),
    "earlier-cursor-commit": ([lambda app: app.earlier_cursor.execute("COMMIT")], REFUSED),
    "plain-cursor-commit": ([unwatched("COMMIT")], REFUSED),
    "plain-cursor-rollback": ([unwatched("ROLLBACK"), unwatched(TAKE)], READ_ONLY),
    "plain-cursor-chain": ([unwatched("ROLLBACK AND CHAIN")], ENDED),
    "plain-cursor-error": ([swallowed(unwatched("SELECT 1 / 0"))], SWALLOWED),
    "autocommit": ([assign("autocommit", True), sql(TAKE)], RESET),
    "readonly": ([call("rollback"), assign("readonly", False), sql(TAKE), call("commit")], RESET),
    "set-session": ([call("rollback"), call("set_session", readonly=False), sql(TAKE)], RESET),
    "set-isolation-level": ([call("set_isolation_level", 0), sql(TAKE)], RESET),
    "set-client-encoding": ([call("set_client_encoding", "LATIN1"), sql(TAKE)], READ_ONLY),
    "reset": ([call("reset"), sql(TAKE), call("commit")], RESET),
    "tpc": ([call("tpc_begin", "own")], (psycopg2.ProgrammingError, "inside a transaction")),
    "block": ([leave_block], REFUSED),
    "failed-block": ([fail_in_block], ENDED),
    "swallowed-error": ([swallowed(sql("SELECT 1 / 0"))], SWALLOWED),
    "deadline": ([pass_deadline, swallowed(sql(TAKE))], (TransactionAborted, "deadline")),
}


@pytest.mark.parametrize("use", USES)
def test_driver_feature_works_before_and_after_a_write(app, use):
    app.transfer(USES[use], TAKE)
    app.transfer(TAKE, USES[use])
    app.assert_clean(moved=2)
    assert not app.raw.closed


@pytest.mark.parametrize("misuse", MISUSES)
def test_misuse_raises_and_commits_nothing(app, misuse):
    steps, (error, message) = MISUSES[misuse]
    with pytest.raises(error, match=message):
        app.transfer(TAKE, *steps)
    app.assert_clean(moved=0)


def test_plain_cursor_cannot_commit_before_the_first_query(app):
    with pytest.raises(errors.UndefinedObject, match=NO_COMMIT):
        app.transfer(unwatched(f"{TAKE}; COMMIT"))
    app.assert_clean(moved=0)


def test_ordinary_branch_causes_no_warning(app):
    app.raw.notices = notices = NoticeLog()
    app.transfer(TAKE, sql("SELECT"))
    with pytest.raises(ZeroDivisionError):
        app.transfer(TAKE, lambda _: 1 / 0)
    assert notices.texts == []
    app.transfer(TAKE, stream)
    assert len(notices.texts) == 1 and "already a transaction" in notices.texts[0]


class NoticeLog:
    """Receives a connection's notices, which SQLAlchemy removes from a list that is not empty."""

    def __init__(self):
        self.texts = []
        self.append = self.texts.append

    def __bool__(self):
        return False


@pytest.mark.parametrize("send", [str, sql], ids=["session", "cursor"])
def test_first_statement_can_set_the_isolation_level(app, send):
    choose = send("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    app.transfer(choose, expect("transaction_isolation", "repeatable read"), TAKE)
    with pytest.raises(errors.UndefinedObject, match=NO_COMMIT):
        app.transfer(choose, TAKE, unwatched("COMMIT"))
    app.assert_clean(moved=1)


def test_script_that_begins_with_set_cannot_commit(app):
    with pytest.raises(exc.ProgrammingError, match=NO_COMMIT):
        app.transfer(f"{SET_LOCAL}; {TAKE}; COMMIT")
    app.assert_clean(moved=0)


COMMITS_AFTER_SET = {
    "method": [SET_LOCAL, sql(TAKE), call("commit")],
    "text": [sql(SET_LOCAL), sql(f"{TAKE}; COMMIT")],
    "script": [sql(f"{SET_LOCAL}; {TAKE}; COMMIT")],
    "script-and-method": [sql(f"{SET_LOCAL}; {TAKE}"), call("commit")],
    "plain-cursor-and-method": [SET_LOCAL, unwatched(TAKE), call("commit")],
    "plain-cursor-and-text": [SET_LOCAL, unwatched(TAKE), sql("COMMIT")],
}


@pytest.mark.parametrize("steps", COMMITS_AFTER_SET)
def test_driver_cannot_commit_a_branch_that_began_with_set(app, steps):
    with pytest.raises(errors.UndefinedObject, match=NO_COMMIT):
        app.transfer(*COMMITS_AFTER_SET[steps])
    app.assert_clean(moved=0)


@pytest.mark.parametrize(
    "script",
    [
        "BEGIN ISOLATION LEVEL SERIALIZABLE",
        "RESET work_mem; SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT",
    ],
)
def test_script_of_a_cursor_can_set_the_isolation_level(app, script):
    app.transfer(sql(script), expect("transaction_isolation", "serializable"), TAKE)
    app.assert_clean(moved=1)


@pytest.mark.parametrize("send", [str, sql, unwatched], ids=["session", "cursor", "plain-cursor"])
def test_set_after_a_write_keeps_the_write(app, send):
    app.transfer(send(TAKE), SET_LOCAL)
    app.assert_clean(moved=1)


def test_first_query_takes_the_snapshot_of_a_default_isolation_level(app):
    def add_entry(_):
        query(app.urls[0], "INSERT INTO entry (note) VALUES ('late')")

    app.run_alone("SET default_transaction_isolation = 'repeatable read'")
    app.transfer(add_entry, "DO $$ BEGIN ASSERT EXISTS (SELECT FROM entry); END $$", TAKE)
    app.assert_clean(moved=1)


@pytest.mark.parametrize("value", ["on", "off"])
def test_session_keeps_its_own_read_only_default(app, value):
    app.run_alone(f"SET default_transaction_read_only = {value}")
    app.transfer(expect("transaction_read_only", value))
    assert app.run_alone(READ_DEFAULT) == (value, "session")


def test_plain_cursor_cannot_commit_after_the_decision_was_declined(urls, monkeypatch):
    prepare = EngineSession.prepare_writer

    async def commit_and_prepare(*args):
        with suppress(psycopg2.Error):
            app.execute_unwatched("COMMIT")
        return await prepare(*args)

    schema = f"log_{secrets.token_hex(4)}"
    with open_application(urls, f"{urls[0]}?schema={schema}") as app:
        query(
            urls[0],
            "CREATE FOREIGN DATA WRAPPER unused; CREATE SERVER s FOREIGN DATA WRAPPER unused",
        )
        try:
            query(urls[0], "CREATE FOREIGN TABLE remote () SERVER s")  # it prevents the decision
            with monkeypatch.context() as patch, pytest.raises(TransactionAborted):
                patch.setattr(EngineSession, "prepare_writer", commit_and_prepare)
                app.transfer(TAKE)
            app.assert_clean(moved=0)
        finally:
            query(urls[0], "DROP FOREIGN DATA WRAPPER unused CASCADE")


@pytest.mark.parametrize("send", [sql, unwatched], ids=["cursor", "plain-cursor"])
def test_write_of_a_thread_that_waits_for_the_vote_fails(app, send):
    query(
        app.urls[0],
        "CREATE OR REPLACE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS "
        "'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END'; "
        "CREATE CONSTRAINT TRIGGER gate AFTER UPDATE ON account INITIALLY DEFERRED "
        "FOR EACH ROW EXECUTE FUNCTION gate()",
    )
    is_sending = threading.Event()
    waiters = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = 1 AND NOT granted"

    def write():
        is_sending.set()
        send("INSERT INTO entry (note) VALUES ('late')")(app)

    with ThreadPoolExecutor() as pool, psycopg.connect(app.urls[0]) as gate:
        gate.execute("SELECT pg_advisory_xact_lock(1)")
        transfer = pool.submit(app.transfer, TAKE)
        until_blocking(lambda: query(app.urls[0], waiters))
        late = pool.submit(write)
        until_blocking(lambda: is_sending.is_set() and query(app.urls[0], waiters))
    transfer.result()
    late.exception()  # if it was slow enough to follow the transaction, it is only uncommitted
    assert query(app.urls[0], "SELECT note FROM entry") == []
    assert app.count_moved() == (1, 1)


@pytest.mark.parametrize("send", [sql, unwatched], ids=["cursor", "plain-cursor"])
def test_write_between_the_reset_and_the_return_fails(app, send, monkeypatch):
    restore = EngineSession.try_restore_blocking

    def write_and_restore(session):
        assert session._wait_for_reset()
        with pytest.raises(errors.ReadOnlySqlTransaction):
            send(TAKE)(app)
        writes.append(session)
        restore(session)

    writes = []
    with monkeypatch.context() as patch:
        patch.setattr(EngineSession, "try_restore_blocking", write_and_restore)
        app.transfer(TAKE)
    assert writes and not app.raw.closed
    app.assert_clean(moved=1)


def test_connection_that_is_lost_before_its_reset_is_replaced(app, monkeypatch):
    restore = EngineDriver.restore_default

    def terminate_and_restore(driver, own_default):
        query(app.urls[0], f"SELECT pg_terminate_backend({driver.backend_pid}, 60000)")
        restore(driver, own_default)

    with monkeypatch.context() as patch:
        patch.setattr(EngineDriver, "restore_default", terminate_and_restore)
        app.transfer(TAKE)
    assert app.raw.closed
    app.assert_clean(moved=1)


def test_connection_that_died_in_the_pool_aborts_retryably(app):
    query(app.urls[0], f"SELECT pg_terminate_backend({app.raw.info.backend_pid}, 60000)")
    with pytest.raises(TransactionAborted) as raised:
        app.transfer(TAKE)
    assert raised.value.retryable
    app.assert_clean(moved=0)


def test_engine_keeps_its_isolation_level(urls):
    with open_application(urls, isolation_level="SERIALIZABLE") as app:
        app.transfer(expect("transaction_isolation", "serializable"), TAKE)
        app.run_alone(expect("transaction_isolation", "serializable"))
        app.assert_clean(moved=1)


def test_engine_keeps_its_connection_factory(urls):
    class OwnConnection(extensions.connection):
        pass

    with open_application(urls, connect_args={"connection_factory": OwnConnection}) as app:
        assert type(app.raw) is OwnConnection
        with pytest.raises(TransactionAborted, match="sent as text"):
            app.transfer(TAKE, call("rollback"))
        app.assert_clean(moved=0)


def test_branch_behind_a_pooler_sets_no_default(urls):
    pooler = Pgbouncer([urls[0]], {"pool_mode": "transaction", "default_pool_size": 2})
    with closing(pooler), open_application(urls, engine_url=pooler.start().urls[0]) as app:
        app.transfer(expect("default_transaction_read_only", "off"), TAKE)
        with pytest.raises(errors.UndefinedObject, match=NO_COMMIT):
            app.transfer(TAKE, unwatched("COMMIT"))
        app.assert_clean(moved=1)
