"""A sweep kills a MySQL session around XA PREPARE and the deciding commit.

The caller must be told the true outcome, and no branch or row lock may remain.
"""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import TransactionAborted
from syncpoint.participants.mysql.drivers import ServerSession
from tests.support.marks import long_except
from tests.support.participants.mysql.clients import (
    APIS,
    DEBIT,
    Client,
    balance,
    connect,
    open_client,
)
from tests.support.participants.mysql.sweeps import OVERDUE, TIMEOUT, sweep_after
from tests.support.proxy import Proxy
from tests.support.waiting import until

IS_BLOCKED = """
SELECT 1 FROM information_schema.processlist WHERE info LIKE 'XA %' AND state LIKE 'Waiting for%'
"""


@pytest.mark.parametrize("api", long_except(APIS, "pooled"))
@pytest.mark.parametrize("moment", ["before", "during", "after"])
@pytest.mark.parametrize("statement", ["XA PREPARE", "ONE PHASE"])
@pytest.mark.usefixtures("no_slow_transactions")
async def test_mysql_session_killed(mysql_database, monkeypatch, api, moment, statement):
    database = mysql_database
    # One statement per message, so that the proxy can stop the session between any two.
    monkeypatch.setattr(ServerSession, "_batch", lambda _, batch, *__: ([each] for each in batch))
    async with (
        Proxy(database.server.port) as proxy,
        open_client("pooled", database, url=proxy.url(database.url)) as pooled,
        connect(api, database, port=proxy.port) as connection,
    ):
        client = Client(api, pooled.coordinator, pooled.stock, connection)
        proxy.hold(b"RELEASE_" if moment == "after" else statement.encode())
        two_phase = statement == "XA PREPARE"
        debit = asyncio.create_task(client.run_all(DEBIT, two_phase=two_phase, timeout=TIMEOUT))
        await until(proxy.held.is_set)
        with database.server.connect() as backup, backup.cursor() as cursor:
            if moment == "during":
                cursor.execute("FLUSH TABLES WITH READ LOCK")
                proxy.deliver.set()
                await until(lambda: database.query(IS_BLOCKED))
            assert await sweep_after(OVERDUE, database, client.stock._log) == 1
            await until(lambda: not database.query(IS_BLOCKED))
        proxy.deliver.set()
        commits = moment == "after" and not two_phase
        if commits:
            await debit
        else:
            with pytest.raises(TransactionAborted):
                await debit
        await until(lambda: not database.prepared())
        assert balance(database) == (90 if commits else 100)
        database.query(DEBIT)
