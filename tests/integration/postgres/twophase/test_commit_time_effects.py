"""Effects that occur at commit, in a transaction that has no xid until then.

They come from foreign tables, cursors WITH HOLD and notifications. Each one happens before the
vote, is rejected with a hint, or is reported accurately to the caller.
"""

from __future__ import annotations

from collections.abc import Iterator
from urllib.parse import urlsplit

import psycopg
import pytest

from syncpoint import Coordinator, HeuristicOutcome, OutcomeUnknown, Status, TransactionAborted
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from tests.support.marks import long_except
from tests.support.participants.postgres.bank import GIVE, TAKE
from tests.support.participants.postgres.faulty_transfer import (
    ABORTED,
    API_VARIANTS,
    COMMITTED,
    UNKNOWN,
    FaultyBank,
    Step,
)
from tests.support.proxy import Fault, Proxy
from tests.support.servers.postgres import new_database, query, reload_configuration

ELSEWHERE = """
CREATE EXTENSION postgres_fdw;
CREATE SERVER far FOREIGN DATA WRAPPER postgres_fdw
    OPTIONS (host '127.0.0.1', port '{port}', dbname '{database}');
CREATE USER MAPPING FOR postgres SERVER far OPTIONS (user 'postgres', password '{password}');
CREATE FOREIGN TABLE far_entry (note text) SERVER far OPTIONS (table_name 'entry');
CREATE SERVER other FOREIGN DATA WRAPPER postgres_fdw
    OPTIONS (host '127.0.0.1', port '{port}', dbname '{other}');
CREATE USER MAPPING FOR postgres SERVER other OPTIONS (user 'postgres', password '{password}');
CREATE FOREIGN TABLE other_entry (note text) SERVER other OPTIONS (table_name 'entry');
CREATE VIEW far_view AS SELECT note FROM far_entry;
CREATE TABLE parted (note text) PARTITION BY LIST (note);
CREATE FOREIGN TABLE parted_far PARTITION OF parted DEFAULT SERVER far
    OPTIONS (table_name 'entry');
CREATE FUNCTION writes(note text) RETURNS void LANGUAGE plpgsql AS
    $$ BEGIN INSERT INTO far_entry VALUES (note); END $$;
CREATE FUNCTION writes_here() RETURNS void LANGUAGE sql AS
    $$ INSERT INTO entry (note) VALUES ('x'), ('x') $$;
CREATE FUNCTION takes_here() RETURNS void LANGUAGE sql AS
    $$ UPDATE account SET balance = balance - 1 WHERE id = 'alice' $$;
CREATE FOREIGN TABLE far_writing (note text) SERVER far;
CREATE FUNCTION passes_on() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN PERFORM writes(NEW.note); RETURN NULL; END $$;
CREATE VIEW passing AS SELECT ''::text AS note;
CREATE TRIGGER passes_on INSTEAD OF INSERT ON passing FOR EACH ROW EXECUTE FUNCTION passes_on();
"""
WRITING = """
CREATE FUNCTION writes() RETURNS text LANGUAGE sql AS
    $$ INSERT INTO public.entry (note) VALUES ('x'), ('x') RETURNING note $$;
CREATE VIEW far_writing AS SELECT writes() AS note;
"""
FOREIGN_TABLE_HINT = "make the database behind the foreign table a participant"
FOREIGN_WRITES = (
    "SELECT writes('x')",
    "INSERT INTO far_entry VALUES ('x')",
    "WITH written AS (INSERT INTO far_entry VALUES ('x') RETURNING note) SELECT * FROM written",
    "INSERT INTO far_view VALUES ('x')",
    "INSERT INTO parted VALUES ('x')",
    "INSERT INTO passing VALUES ('x')",
    "SAVEPOINT s; SELECT writes('x'); RELEASE s",
)


class Databases:
    """`near` has foreign tables of `far`, and `other` is the database of another branch."""

    def __init__(self, servers: tuple[EmbeddedServer, EmbeddedServer]) -> None:
        first, second = (server.start() for server in servers)
        self.near, self.other = new_database(first), new_database(second)
        self.far = new_database(second)
        self.ports = first.port, second.port
        database, other = (urlsplit(url).path[1:] for url in (self.far, self.other))
        there = {"port": second.port, "password": second.password}
        query(self.near, ELSEWHERE.format(database=database, other=other, **there))
        query(self.far, WRITING)
        # Autovacuum consumes xids, which these tests depend on.
        query(self.near, "ALTER SYSTEM SET autovacuum = off")
        reload_configuration(self.near)

    def notes(self) -> list[object]:
        """Return the notes in the foreign database."""
        return [note for (note,) in query(self.far, "SELECT note FROM entry")]


@pytest.fixture(scope="module")
def shared_databases(
    postgres_servers: tuple[EmbeddedServer, EmbeddedServer],
) -> Iterator[Databases]:
    places = Databases(postgres_servers)
    yield places
    query(places.near, "ALTER SYSTEM RESET autovacuum")
    reload_configuration(places.near)


@pytest.fixture
def databases(shared_databases: Databases) -> Databases:
    query(shared_databases.far, "TRUNCATE entry")
    for url in (shared_databases.near, shared_databases.other):
        query(url, "UPDATE account SET balance = 100")
    return shared_databases


@pytest.fixture
def disturbed(databases: Databases) -> Iterator[FaultyBank]:
    disturbed = FaultyBank((databases.near, databases.other), databases.ports)
    yield disturbed
    disturbed.close()


def test_held_cursor_side_effects_run_before_vote(
    disturbed: FaultyBank, databases: Databases
) -> None:
    held = "DECLARE held CURSOR WITH HOLD FOR SELECT writes_here()"
    disturbed.run("connection", [Step("execute", 0, held), Step("execute", 1, GIVE)])
    assert (disturbed.reported_outcome, disturbed.bank.balances()) == (ABORTED, (100, 100))
    assert "23505" in str(disturbed.error)
    held = """DECLARE "It's" CURSOR WITH HOLD FOR SELECT takes_here()"""
    disturbed.run("connection", [Step("execute", 0, held), Step("execute", 1, GIVE)])
    assert (disturbed.reported_outcome, disturbed.bank.balances()) == (COMMITTED, (99, 101))


async def test_held_cursor_on_external_connection_is_readable_after_commit(
    databases: Databases,
) -> None:
    accounts, ledger = PostgreSQL("accounts", databases.near), PostgreSQL("ledger", databases.other)
    shop = Coordinator("memory:", cluster="shop", participants=[accounts, ledger])
    async with shop, await psycopg.AsyncConnection.connect(databases.near) as connection:
        async with shop.transaction():
            await accounts.enlist(connection)
            held = connection.cursor("held", withhold=True)
            await held.execute("SELECT generate_series(1, 3)")
            assert await held.fetchone() == (1,)
            await (await ledger.connection()).execute(GIVE)
        assert await held.fetchall() == [(2,), (3,)]
        await held.close()
    assert query(databases.other, "SELECT balance FROM account WHERE id = 'bob'") == [(101,)]


def test_failed_hidden_foreign_write_is_heuristic_outcome(disturbed: FaultyBank) -> None:
    """A view of the other database calls a function that writes, and its commit is refused."""
    read = Step("execute", 0, "SELECT * FROM far_writing")
    disturbed.run("connection", [read, Step("execute", 1, GIVE)])
    assert isinstance(disturbed.error, HeuristicOutcome)
    assert "23505" in str(disturbed.error) and "accounts" in str(disturbed.error)


@pytest.mark.parametrize("face", long_except(API_VARIANTS, "connection", "blocking session"))
def test_foreign_write_with_second_branch_is_rejected_with_hint(
    disturbed: FaultyBank, databases: Databases, face: str
) -> None:
    for statement in FOREIGN_WRITES if face == "connection" else FOREIGN_WRITES[:1]:
        disturbed.run(face, [Step("execute", 0, statement), Step("execute", 1, GIVE)])
        assert disturbed.reported_outcome == ABORTED, statement
        assert "accounts: cannot PREPARE" in str(disturbed.error), disturbed.error
        assert FOREIGN_TABLE_HINT in str(disturbed.error)
        assert (disturbed.bank.balances(), databases.notes()) == ((100, 100), [])


@pytest.mark.parametrize("face", long_except(API_VARIANTS, "session", "blocking enlisted"))
def test_foreign_read_commits(disturbed: FaultyBank, databases: Databases, face: str) -> None:
    query(databases.far, "INSERT INTO entry (note) VALUES ('read')")
    read = Step("execute", 0, "SELECT 1 / count(*) FROM far_entry")
    disturbed.run(face, [read, Step("execute", 1, GIVE)])
    assert (disturbed.reported_outcome, disturbed.bank.balances()) == (COMMITTED, (100, 101)), (
        disturbed.error
    )


@pytest.mark.parametrize(
    ("statement", "fault", "told", "runs"),
    [
        ("SELECT writes('x')", Fault.LOSE_ANSWER, COMMITTED, 1),
        ("SELECT writes('x')", Fault.LOSE_REQUEST, UNKNOWN, 1),
        ("SELECT count(*) FROM far_entry", Fault.LOSE_ANSWER, UNKNOWN, 1),
        ("SELECT pg_notify('news', 'x')", Fault.LOSE_ANSWER, UNKNOWN, 1),
        ("SELECT count(*) FROM account", Fault.LOSE_ANSWER, COMMITTED, 2),
    ],
)
@pytest.mark.usefixtures("no_slow_transactions")
async def test_lost_commit_is_retried_only_without_side_effects(
    databases: Databases, statement: str, fault: Fault, told: str, runs: int
) -> None:
    attempts = []
    async with (
        await psycopg.AsyncConnection.connect(databases.near, autocommit=True) as listener,
        Proxy(databases.ports[0]) as proxy,
    ):
        await listener.execute("LISTEN news")
        accounts = PostgreSQL("accounts", proxy.url(databases.near))
        shop = Coordinator("memory:", cluster="shop", participants=[accounts])

        @shop.transactional(attempts=2)
        async def work() -> None:
            attempts.append(statement)
            await (await accounts.connection()).execute(statement.encode())

        async with shop:
            proxy.on(b"COMMIT", fault)
            if told == UNKNOWN:
                with pytest.raises(
                    OutcomeUnknown, match="accounts was lost at the commit"
                ) as error:
                    await work()
                assert "look into that database" in str(error.value)
                assert await shop.status(error.value.transaction_id) is Status.UNDECIDED
            else:
                await work()
        assert proxy.fired == [fault] and len(attempts) == runs
        await listener.execute("SELECT 1")
        payloads = [notify.payload async for notify in listener.notifies(timeout=0)]
    assert payloads == (["x"] if "notify" in statement else [])
    assert databases.notes() == (["x"] if "writes" in statement and told == COMMITTED else [])


@pytest.mark.usefixtures("no_slow_transactions")
async def test_foreign_write_in_single_branch_commits_or_is_unknown(
    databases: Databases,
) -> None:
    accounts = PostgreSQL("accounts", databases.near)
    shop = Coordinator("memory:", cluster="shop", participants=[accounts])

    @shop.transactional(attempts=2)
    async def work(*statements: str) -> None:
        for statement in statements:
            await (await accounts.connection()).execute(statement.encode())

    async with shop:
        await work(TAKE, "SELECT writes('x')")
        assert databases.notes() == ["x"]
        # The foreign database rejects the commit, or the local one fails before it is asked.
        for failing in (["SELECT writes('x')"], ["INSERT INTO entry (note) VALUES ('y'), ('y')"]):
            with pytest.raises(TransactionAborted, match="23505"):
                await work(TAKE, "SELECT writes('z')", *failing)
        assert databases.notes() == ["x"]
        assert query(databases.near, "SELECT balance FROM account WHERE id = 'alice'") == [(99,)]
        # One of two databases may have committed when the other refuses.
        with pytest.raises(OutcomeUnknown, match=r"23505.*foreign tables may have been committed"):
            await work("SELECT writes('x')", "INSERT INTO other_entry VALUES ('z')")
