"""A PostgreSQL log in which triggers hold a client's first write inside its transaction."""

from __future__ import annotations

from contextlib import asynccontextmanager

import psycopg

from syncpoint.coordinator.stores.base import opened
from tests.integration.overlaps.checker import LogUnderTest
from tests.integration.overlaps.client import Client

SCHEMA = "overlaps_log"
"""The name determines which keys share a lock, so it is the same in every run."""

BEFORE_WRITE = 0
BEFORE_COMMIT = 1

_TRIGGERS = f"""
CREATE FUNCTION {SCHEMA}.hold() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$
BEGIN
    IF current_setting('application_name') = 'holder' THEN
        PERFORM pg_advisory_xact_lock_shared(TG_ARGV[0]::bigint);
    END IF;
    RETURN coalesce(NEW, OLD);
END $$;
CREATE TRIGGER before_write BEFORE INSERT OR UPDATE OR DELETE ON {SCHEMA}.log
    FOR EACH ROW EXECUTE FUNCTION {SCHEMA}.hold({BEFORE_WRITE});
CREATE CONSTRAINT TRIGGER before_commit AFTER INSERT OR UPDATE OR DELETE ON {SCHEMA}.log
    INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION {SCHEMA}.hold({BEFORE_COMMIT});
"""

_RESTORE = f"""
WITH saved (key, value) AS (SELECT * FROM unnest(%s::bytea[], %s::bytea[])),
     deleted AS (DELETE FROM {SCHEMA}.log WHERE key NOT IN (SELECT key FROM saved))
INSERT INTO {SCHEMA}.log AS stored SELECT key, value, 1, 1 FROM saved
    ON CONFLICT (key) DO UPDATE SET value = excluded.value WHERE stored.value <> excluded.value
"""

_IS_WAITING = """
SELECT count(*) > 0 FROM pg_stat_activity
WHERE datname = current_database() AND application_name = %s AND wait_event_type = 'Lock'
"""


class PostgreSQLUnderTest(LogUnderTest):
    hold_points = (BEFORE_WRITE, BEFORE_COMMIT)
    holds_before_any_effect = True

    def __init__(self, admin, holder, contender):
        self.admin = admin
        self.holder = holder
        self.contender = contender

    async def read(self):
        rows = await self.admin.execute(f"SELECT key, value FROM {SCHEMA}.log")
        return dict(await rows.fetchall())

    async def restore(self, data):
        await self.admin.execute(_RESTORE, ([*data], [*data.values()]))

    @asynccontextmanager
    async def hold(self, point):
        await self.admin.execute("SELECT pg_advisory_lock(%s)", (point,))
        try:
            yield
        finally:
            await self.admin.execute("SELECT pg_advisory_unlock_all()")

    async def is_held(self):
        return await self._is_waiting("holder")

    async def is_blocked(self):
        return await self._is_waiting("contender")

    async def _is_waiting(self, name):
        rows = await self.admin.execute(_IS_WAITING, (name,))
        return await rows.fetchone() == (True,)


def client_urls(database, name):
    """Return the URLs of the log and of its database for the client with this name."""
    url = f"{database}?application_name={name}"
    return f"{url}&schema={SCHEMA}", url


@asynccontextmanager
async def open_client(database, name):
    """Yield a client of the current source, whose freezes stop at the first hold point."""
    log_url, database_url = client_urls(database, name)
    async with Client(log_url, name) as client, opened(client.log.connect_heartbeats()) as store:
        await client.connect_participant(database_url)
        client.operations.member_store = store
        if name == "holder":
            wait = f"SELECT pg_advisory_xact_lock_shared({BEFORE_WRITE})"
            client.operations.while_frozen = lambda: client._verifier.execute(wait)
        yield client


@asynccontextmanager
async def open_postgresql(database, open_holder=open_client, open_contender=open_client):
    """Create the log in a database, and yield it with its clients."""
    async with await psycopg.AsyncConnection.connect(database, autocommit=True) as admin:
        await admin.execute(f"DROP SCHEMA IF EXISTS {SCHEMA} CASCADE")
        async with (
            open_holder(database, "holder") as holder,
            open_contender(database, "contender") as contender,
        ):
            await admin.execute(_TRIGGERS)
            yield PostgreSQLUnderTest(admin, holder, contender)
        await admin.execute(f"DROP SCHEMA {SCHEMA} CASCADE")
