"""An enlisted branch is prepared if its commit cannot record the decision."""

from __future__ import annotations

import secrets

import pytest

from syncpoint import TransactionAborted
from syncpoint.participants.postgres.connection.driver_session import DriverSession
from syncpoint.participants.postgres.connection.server_connection import ServerConnection
from tests.support.participants.postgres.bank import TAKE, Bank
from tests.support.participants.postgres.driver_fixtures import with_coordinator
from tests.support.participants.postgres.drivers import Client, Ignored
from tests.support.servers.postgres import query

FOREIGN_TABLE = "CREATE FOREIGN TABLE {0}.remote (id int) SERVER {0}"
REVOKE = "REVOKE INSERT ON {0}.log FROM {0}"
READ_ONLY = "SET LOCAL transaction_read_only = on"


@pytest.fixture
def name(database):
    """The name of a role, of the log's schema and of a foreign server."""
    name = f"log_{secrets.token_hex(4)}"
    query(
        database,
        f"CREATE ROLE {name} LOGIN PASSWORD 'secret'; GRANT ALL ON account TO {name}; "
        f"CREATE FOREIGN DATA WRAPPER {name}; CREATE SERVER {name} FOREIGN DATA WRAPPER {name}; "
        f"GRANT USAGE ON FOREIGN SERVER {name} TO {name}",
    )
    yield name
    query(database, f"DROP FOREIGN DATA WRAPPER {name} CASCADE")


@pytest.fixture(params=["asyncpg-session", "psycopg-session"])
async def client(request, database, name):
    login = database.partition("://")[2].partition("@")[0]
    client = Client(request.param, database.replace(f"{login}@", f"{name}:secret@"))
    yield client
    await client.close()


@pytest.fixture
async def bank(client, database, second_database, name):
    """A bank after one transfer, whose decision the client's branch has recorded."""
    bank = Bank((database, second_database), (client.target, second_database))
    async with with_coordinator(bank, f"{database}?schema={name}"):
        for objects in ("", "ALL TABLES IN", "ALL SEQUENCES IN", "ALL FUNCTIONS IN"):
            query(database, f"GRANT ALL ON {objects} SCHEMA {name} TO {name}")
        await client.transfer(bank, TAKE)
        yield bank


@pytest.fixture
def checks(bank, name, monkeypatch):
    """The separate queries for the privileges on the log."""
    found = []
    for kind in (DriverSession, ServerConnection):

        def record(session, statement, *args, send=kind.execute, **options):
            # A new connection of the pool checks other privileges, at any time.
            is_check = b"has_table_privilege" in statement and name.encode() in statement
            if is_check and not statement.endswith(b"COMMIT"):
                found.append(statement)
            return send(session, statement, *args, **options)

        monkeypatch.setattr(kind, "execute", record)
    return found


@pytest.mark.usefixtures("no_slow_transactions")
async def test_check_travels_with_commit_while_branches_record_decisions(bank, client, checks):
    for _ in range(2):
        await client.transfer(bank, TAKE)
    assert not checks
    await client.transfer(bank, TAKE, give=False)
    await client.transfer(bank, TAKE)
    assert not checks
    await client.transfer(bank, TAKE, "SET TRANSACTION READ ONLY")
    assert len(checks) == 1
    assert bank.balances() == (94, 105)


@pytest.mark.parametrize("change", [FOREIGN_TABLE, REVOKE], ids=["foreign-table", "revoke"])
async def test_change_between_transactions_aborts_none(bank, client, name, change):
    query(bank.direct[0], change.format(name))
    await client.transfer(bank, TAKE)
    assert bank.balances() == (98, 102)


async def test_changed_default_isolation_level_aborts_nothing(bank, client):
    await client.run_alone("SET default_transaction_isolation = 'repeatable read'")
    await client.transfer(bank, TAKE)
    assert bank.balances() == (98, 102)


async def test_change_by_the_branch_itself_aborts_nothing(bank, client, name):
    for steps in (
        ("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", TAKE),
        (TAKE, "SET TRANSACTION READ ONLY"),
        (TAKE, FOREIGN_TABLE.format(name)),
    ):
        await client.transfer(bank, *steps)
        await client.transfer(bank, TAKE)
    assert bank.balances() == (93, 107)


def create_function(bank, statement):
    """Return a query that runs the statement without showing its text."""
    query(
        bank.direct[0],
        "CREATE OR REPLACE FUNCTION hidden() RETURNS void LANGUAGE plpgsql SECURITY DEFINER "
        f"AS $$ BEGIN {statement}; END $$",
    )
    return "SELECT hidden()"


@pytest.mark.parametrize(
    "change", [FOREIGN_TABLE, REVOKE, READ_ONLY], ids=["foreign-table", "revoke", "read-only"]
)
async def test_change_inside_a_function_aborts_nothing(bank, client, name, change):
    await client.transfer(bank, TAKE, create_function(bank, change.format(name)))
    assert bank.balances() == (98, 102) and bank.nothing_is_prepared()


async def test_branch_that_has_only_read_needs_no_prepare_after_the_check(bank, client):
    await client.transfer(bank, create_function(bank, READ_ONLY))
    assert bank.balances() == (99, 102) and bank.nothing_is_prepared()


async def test_failed_prepare_after_the_check_aborts_every_branch(bank, client):
    with pytest.raises(TransactionAborted, match="cannot PREPARE"):
        await client.transfer(bank, TAKE, create_function(bank, f"NOTIFY news; {READ_ONLY}"))
    await client.transfer(bank, TAKE)
    assert bank.balances() == (98, 102) and bank.nothing_is_prepared()


@pytest.mark.long
@pytest.mark.parametrize("change", [FOREIGN_TABLE, REVOKE], ids=["foreign-table", "revoke"])
async def test_change_by_another_session_aborts_nothing(bank, client, name, change):
    def change_meanwhile(session):
        query(bank.direct[0], change.format(name))
        return client.execute(session, TAKE)

    await client.transfer(bank, TAKE, change_meanwhile)
    assert bank.balances() == (97, 102) and bank.nothing_is_prepared()


async def test_broken_branch_aborts_with_its_own_reason(bank, client):
    for text, reason in (
        ("SELECT 1 / 0", "swallowed"),
        ("ROLLBACK AND CHAIN", "sent as text"),
        ("RESET ALL", "sent as text"),
        ("SELECT pg_terminate_backend(pg_backend_pid())", "lost|given up"),
    ):
        with pytest.raises(TransactionAborted, match=reason):
            await client.transfer(bank, TAKE, Ignored(text))
        await client.transfer(bank, TAKE)
    assert bank.balances() == (95, 105)
