"""The tables of generated programs, and the query that collects a run's rows and leaks.

Every write leaves one row in `item`, since a trigger records each update of an `account` there.
"""

from __future__ import annotations

from urllib.parse import urlsplit

import psycopg
import pymysql
from pymysql.constants import CLIENT

ACCOUNTS = 200

POSTGRES_SCHEMA = f"""
CREATE TABLE item (
    id serial PRIMARY KEY,
    tag text CONSTRAINT planned CHECK (tag <> 'bad'),
    tenant text DEFAULT current_setting('app.tenant', true)
);
CREATE TABLE account (id int PRIMARY KEY, note text);
INSERT INTO account SELECT generate_series(1, {ACCOUNTS});

CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN INSERT INTO item (tag) VALUES (NEW.note); RETURN NEW; END $$;
CREATE TRIGGER audit BEFORE UPDATE ON account FOR EACH ROW EXECUTE FUNCTION audit();

CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN RAISE 'planned' USING ERRCODE = TG_ARGV[0]; END $$;
CREATE TRIGGER conflict BEFORE INSERT ON item
    FOR EACH ROW WHEN (NEW.tag = 'conflict') EXECUTE FUNCTION fail('40001');
CREATE CONSTRAINT TRIGGER late_conflict AFTER INSERT ON item INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.tag = 'late-conflict') EXECUTE FUNCTION fail('40001');
CREATE CONSTRAINT TRIGGER late_bad AFTER INSERT ON item INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.tag = 'late-bad') EXECUTE FUNCTION fail('23514');
"""

MYSQL_SCHEMA = (
    """CREATE TABLE item (
           id int AUTO_INCREMENT PRIMARY KEY,
           tag varchar(64),
           CONSTRAINT planned CHECK (tag <> 'bad'))""",
    "CREATE TABLE account (id int PRIMARY KEY, note varchar(64))",
    "INSERT INTO account (id) VALUES " + ", ".join(f"({n + 1})" for n in range(ACCOUNTS)),
    """CREATE TRIGGER audit BEFORE UPDATE ON account
       FOR EACH ROW INSERT INTO item (tag) VALUES (NEW.note)""",
    """CREATE TRIGGER conflict BEFORE INSERT ON item FOR EACH ROW
       IF NEW.tag = 'conflict' THEN
           SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213, MESSAGE_TEXT = 'planned';
       END IF""",
    "SET SESSION innodb_lock_wait_timeout = 20",
)

# The leaks are read first, so that no row can commit unnoticed between the two statements.
_COLLECT = """
CREATE FUNCTION collect(OUT leaks text[], OUT items text[]) LANGUAGE plpgsql AS $$
BEGIN
    leaks := ARRAY(
        SELECT 'a prepared transaction' FROM pg_prepared_xact() WHERE dbid = {oid}
        UNION
        SELECT 'an open transaction' FROM pg_stat_get_activity(NULL)
         WHERE datid = {oid} AND state LIKE 'idle in%');
    WITH deleted AS (DELETE FROM item RETURNING tag, tenant)
    SELECT array_agg(ARRAY[tag, coalesce(tenant, '')]) INTO items FROM deleted;
END $$
"""


class PostgresTables:
    """The tables of database `db` on PostgreSQL."""

    def __init__(self, db, url):
        self._db = db
        self._connection = psycopg.connect(url, autocommit=True)
        self._query = "SELECT leaks, items, NULL FROM collect()"
        self._connection.execute(POSTGRES_SCHEMA)
        own_oid = "SELECT oid FROM pg_database WHERE datname = current_database()"
        (oid,) = self._connection.execute(own_oid).fetchone()
        self._connection.execute(_COLLECT.format(oid=oid))

    def add_fence(self, statements):
        """Create the table of fencing tokens, given the schema of the database's participant."""
        for statement in statements:
            if "syncpoint_fence" in statement:
                self._connection.execute(statement)

    def add_outbox(self, statements):
        """Create the outbox. No relay runs, so its records stay until they are collected."""
        for statement in statements:
            self._connection.execute(statement)
        self._query = """
            WITH sent AS (DELETE FROM syncpoint_outbox RETURNING value, header_values[1] AS header)
            SELECT leaks, items, (SELECT array_agg(ARRAY[value, header]) FROM sent) FROM collect()
        """

    def add_saga_outbox(self, statements):
        for statement in statements:
            self._connection.execute(statement)

    def has_saga_rows(self):
        return bool(self._connection.execute("SELECT FROM syncpoint_saga_outbox").rowcount)

    def add_unread_outbox(self, statements, schema):
        """Create an outbox whose rows are never collected, as if it had no relay or worker."""
        with self._connection.transaction():
            self._connection.execute(f"CREATE SCHEMA IF NOT EXISTS {schema}")
            self._connection.execute(f"SET LOCAL search_path = {schema}")
            for statement in statements:
                self._connection.execute(statement)

    def list_tags(self):
        """Return the tags of the rows that are visible now."""
        return [tag for (tag,) in self._connection.execute("SELECT tag FROM item")]

    def collect(self):
        """Delete all rows and records. Return their tags, databases and details, and leaks."""
        leaks, items, records = self._connection.execute(self._query, prepare=True).fetchone()
        stored = [(tag, self._db, tenant) for tag, tenant in items or ()]
        stored += [(value.decode(), self._db, header) for value, header in records or ()]
        return stored, leaks

    def close(self):
        self._connection.close()


class MySQLTables:
    """The tables of database `db` on MySQL or MariaDB."""

    def __init__(self, db, url):
        self._db = db
        parts = urlsplit(url)
        self._connection = pymysql.connect(
            host=parts.hostname,
            port=parts.port,
            user=parts.username,
            password=parts.password,
            database=parts.path[1:],
            autocommit=True,
            ssl_disabled=True,
            client_flag=CLIENT.MULTI_STATEMENTS,
        )
        with self._connection.cursor() as cursor:
            for statement in MYSQL_SCHEMA:
                cursor.execute(statement)

    def list_tags(self):
        with self._connection.cursor() as cursor:
            cursor.execute("SELECT tag FROM item")
            return [tag for (tag,) in cursor.fetchall()]

    def collect(self):
        """Like `PostgresTables.collect`. A leaked branch shows as a lock on its rows.

        `XA RECOVER` would also list the branches of other workers.
        """
        try:
            with self._connection.cursor() as cursor:
                cursor.execute("SELECT tag FROM item FOR UPDATE; DELETE FROM item")
                return [(tag, self._db, "") for (tag,) in cursor.fetchall()], []
        except pymysql.OperationalError:
            return [], ["a locked row on MySQL"]

    def close(self):
        self._connection.close()
