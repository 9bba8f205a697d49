"""Release 0.5.0 finishes the interrupted commit of a slow transaction, unless it is delegated."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator, Status
from syncpoint._operations.admin.rollback import find_blockers
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import crash_at
from tests.released.versions import run
from tests.support.coordinator.slow_transactions import slow_transactions
from tests.support.participants.postgres.bank import TAKE
from tests.support.participants.postgres.branches import BALANCE
from tests.support.servers.postgres import query

pytestmark = pytest.mark.long

ABORT = """
import sys
from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL
log, database, transaction = sys.argv[1:]
shop = Coordinator(log, cluster="shop", participants=[PostgreSQL("accounts", database)])
with shop.blocking:
    shop.blocking.recover()
    print(shop.blocking.abort(transaction).name)
"""

OVERDRAFT_TRIGGER = """
CREATE OR REPLACE FUNCTION report_overdraft() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF NEW.balance < 0 THEN NOTIFY overdrafts; END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER report_overdraft AFTER UPDATE ON account
FOR EACH ROW EXECUTE FUNCTION report_overdraft()
"""


@pytest.mark.parametrize(
    ("trigger", "statement"),
    [
        (None, TAKE),
        (None, f"{TAKE} RETURNING 'pg_notify() is only text here'"),
        (None, f"{TAKE}; SELECT pg_notify('overdrafts', '') FROM account WHERE balance < 0"),
        (OVERDRAFT_TRIGGER, TAKE),
    ],
    ids=["plain", "text", "conditional query", "conditional trigger"],
)
async def test_release_0_5_0_finishes_ordinary_slow_commit(
    v0_5_0, database, tmp_path, trigger, statement
):
    if trigger:
        query(database, trigger)
    log = f"sqlite:///{tmp_path}/log.db"
    accounts = PostgreSQL("accounts", database)
    shop = Coordinator(log, cluster="shop", participants=[accounts])
    await shop.open()
    with slow_transactions():
        async with crash_at(shop, "decide:after"), shop.transaction() as transaction:
            await (await accounts.connection()).execute(statement)
    arguments = "-c", ABORT, log, database, transaction.id_in_logs
    assert run(v0_5_0, *arguments, cwd=tmp_path) == "COMMITTED\n"
    assert query(database, BALANCE) == [(99,)]


@pytest.mark.parametrize(
    ("prepares", "statement"),
    [(True, f"{TAKE}; NOTIFY jobs"), (False, TAKE)],
    ids=["notification", "option"],
)
async def test_delegated_commit_blocks_rollback_until_newer_recovery(
    v0_5_0, database, tmp_path, prepares, statement
):
    log = f"sqlite:///{tmp_path}/log.db"
    accounts = PostgreSQL("accounts", database, prepare_slow_transactions=prepares)
    shop = Coordinator(log, cluster="shop", participants=[accounts])
    await shop.open()
    with slow_transactions():
        async with crash_at(shop, "one-phase:after"), shop.transaction() as transaction:
            await (await accounts.connection()).execute(statement)
    arguments = "-c", ABORT, log, database, transaction.id_in_logs
    assert run(v0_5_0, *arguments, cwd=tmp_path) == "UNDECIDED\n"
    await shop.open(sweep=False)
    try:
        assert await find_blockers(shop, "0.5.0")
        await shop.recover()
        assert not await find_blockers(shop, "0.5.0")
        assert await shop.status(transaction.id_in_logs) is Status.COMMITTED
    finally:
        await shop.close()
    assert run(v0_5_0, *arguments, cwd=tmp_path) == "COMMITTED\n"
