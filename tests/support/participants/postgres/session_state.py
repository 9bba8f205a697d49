"""Leave state in a pooled session, and read it back."""

from __future__ import annotations

from typing import Any

import psycopg

from syncpoint import Coordinator
from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.participants.postgres.sql.time_limits import IS_LIMIT_LOCK
from syncpoint.postgres import PostgreSQL

PROCESS = "SELECT pg_backend_pid()"
WRITE = "INSERT INTO public.entry (note) VALUES (NULL)"
STATE = f"""
SELECT (SELECT count(*) FROM pg_depend
         WHERE refclassid = 'pg_namespace'::regclass AND refobjid = pg_my_temp_schema()),
       (SELECT array_agg(name)::text FROM pg_cursors WHERE is_holdable),
       (SELECT array_agg(channel)::text FROM pg_listening_channels() AS channel),
       (SELECT array_agg(name)::text FROM pg_prepared_statements WHERE from_sql),
       (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
           AND NOT {IS_LIMIT_LOCK}),
       coalesce(current_setting('app.tenant', true), ''),
       (SELECT array_agg((name, setting) ORDER BY name)::text FROM pg_settings
         WHERE source = 'session' AND name NOT IN
               ('idle_in_transaction_session_timeout', 'synchronous_commit')),
       current_user, session_user
"""
"""A query for all session state except sequence values."""
FUNCTIONS = """
CREATE FUNCTION run(statement text) RETURNS void LANGUAGE plpgsql AS 'BEGIN EXECUTE statement; END';
CREATE FUNCTION set_up() RETURNS void LANGUAGE sql
    AS $$ SELECT set_config('app.tenant', 'nobody', false) $$;
"""


class SingleSessionShop:
    """Two databases, the first with a single session."""

    def __init__(self, urls: tuple[str, str], first: Any = None, **options: Any) -> None:
        self.accounts = PostgreSQL("accounts", first or urls[0], pool_size=1, **options)
        self.ledger = PostgreSQL("ledger", urls[1])
        self.coordinator = Coordinator(
            "memory:", cluster="shop", participants=[self.accounts, self.ledger]
        )

    async def run(self, *texts: str) -> Any:
        """The row that the last of the statements returns, all of them in one transaction."""
        async with self.coordinator.transaction():
            connection = await self.accounts.connection()
            for statement in texts:
                cursor = await connection.execute(statement.encode())
            return await cursor.fetchone() if cursor.description else None

    async def leave(self, ending: str, statement: str, *parameters: str) -> None:
        """Run `statement` in a transaction that ends as `ending` specifies."""
        try:
            async with self.coordinator.transaction():
                connection = await self.accounts.connection()
                await connection.execute(WRITE)
                await connection.execute(statement.encode(), parameters or None)
                if ending == "prepared":
                    await (await self.ledger.connection()).execute(WRITE)
                elif ending == "committed by text":
                    connection.pgconn.exec_(f"COMMIT; BEGIN READ WRITE; {WRITE}".encode())
                    await (await self.ledger.connection()).execute(WRITE)
                elif ending == "rolled back":
                    raise KeyError
        except KeyError, psycopg.errors.InsufficientPrivilege:
            pass
        except TransactionAborted as error:
            if ending != "committed by text" and "cannot PREPARE" not in str(error):
                raise
