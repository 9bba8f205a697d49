"""The definition of the outbox table, and of the trigger that keeps its records in order.

A relay publishes rows by id. An id is assigned on insert, which may be before the transaction has
locked the rows that its record describes. The trigger is deferred, so it runs in COMMIT or PREPARE,
when the transaction has all of its row locks. It gives each row with `ordered` a new id.

A prepared transaction may already have released the row locks of another branch, while its outbox
rows are still invisible. The trigger therefore also stores the xids of the prepared transactions in
`prepared_before`, and the relay waits for those that have inserted into the table.
"""

from __future__ import annotations

from textwrap import indent

from syncpoint.coordinator.stores.postgresql.ddl import Grant, TableGroup

TABLE = "syncpoint_outbox"

CREATE = f"""\
CREATE TABLE IF NOT EXISTS {TABLE} (
    id bigint GENERATED ALWAYS AS IDENTITY,
    participant text NOT NULL,
    topic text NOT NULL,
    partition int,
    key bytea,
    value bytea,
    header_keys text[],
    header_values bytea[],
    timestamp_ms bigint,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (participant, id)
)"""

DEFINITION = TableGroup(CREATE, (Grant("SELECT, INSERT, DELETE", TABLE),))
"""Services need INSERT; the relay and status queries need the rest."""

TRIGGER = f"{TABLE}_order"
"""The name of both the trigger and its function."""

# The function runs as the table's owner, so that services need only INSERT. It refuses another
# role's table, whose defaults and triggers would run with the owner's privileges.
# A search by ctid takes no predicate lock, which would make serializable transactions conflict.
# The text has no percent sign, which migration tools take for a placeholder.
_CREATE_FUNCTION = f"""\
CREATE OR REPLACE FUNCTION {TRIGGER}() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $order$
DECLARE
    outbox regclass = coalesce(pg_partition_root(TG_RELID), TG_RELID::regclass);
    xids bigint[];
    updated bigint;
BEGIN
    IF (SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = outbox) <> current_user THEN
        RAISE insufficient_privilege USING
            MESSAGE = 'function {TRIGGER} and table ' || outbox || ' have different owners',
            HINT = 'Run syncpoint schema --apply as an administrator.';
    END IF;
    IF current_setting('transaction_read_only') = 'on' THEN
        RAISE read_only_sql_transaction USING
            MESSAGE = 'a record cannot be ordered, because its transaction became read-only after '
                || 'send(). Fix: use no read-only session in it, or pass ordered=False to Kafka()';
    END IF;
    SELECT array_agg(transaction::text::bigint) INTO xids
      FROM pg_prepared_xacts WHERE database = current_database();
    EXECUTE 'UPDATE ' || outbox || ' SET id = DEFAULT, prepared_before = $1'
        || ' WHERE ctid = $2 AND tableoid = $3' USING xids, NEW.ctid, TG_RELID;
    GET DIAGNOSTICS updated = ROW_COUNT;
    IF updated = 0 AND row_security_active(outbox) THEN
        RAISE insufficient_privilege USING
            MESSAGE = 'row security keeps the owner of ' || outbox || ' from ordering its rows',
            HINT = 'Add a policy for SELECT and UPDATE, or use NO FORCE ROW LEVEL SECURITY.';
    END IF;
    RETURN NULL;
END $order$"""

# The function belongs in the table's schema, which need not be the first on the search path.
_CREATE_ORDERED = f"""\
IF to_regclass('{TABLE}') IS NULL THEN
{indent(CREATE, "    ")};
END IF;
DECLARE
    saved_path text = current_setting('search_path');
    table_schema regnamespace;
    table_owner regrole;
BEGIN
    ALTER TABLE {TABLE} ALTER id SET CACHE 1,
        ADD IF NOT EXISTS ordered boolean, ADD IF NOT EXISTS prepared_before bigint[];
    SELECT relnamespace, relowner INTO table_schema, table_owner
      FROM pg_catalog.pg_class WHERE oid = '{TABLE}'::regclass;
    PERFORM set_config('search_path', table_schema::text, true);
{indent(_CREATE_FUNCTION, "    ")};
    REVOKE ALL ON FUNCTION {TRIGGER}() FROM PUBLIC;
    EXECUTE 'ALTER FUNCTION {TRIGGER}() OWNER TO ' || table_owner::text;
    DROP TRIGGER IF EXISTS {TRIGGER} ON {TABLE};
    CREATE CONSTRAINT TRIGGER {TRIGGER} AFTER INSERT ON {TABLE}
        INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.ordered) EXECUTE FUNCTION {TRIGGER}();
    PERFORM set_config('search_path', saved_path, true);
END"""

LACKS_TRIGGER = f"""NOT EXISTS (
    SELECT FROM pg_catalog.pg_trigger
      JOIN pg_catalog.pg_class ON pg_class.oid = tgrelid
      JOIN pg_catalog.pg_proc ON pg_proc.oid = tgfoid
     WHERE tgrelid = to_regclass('{TABLE}') AND tgname = '{TRIGGER}'
       AND tgenabled IN ('O', 'A') AND proowner = relowner)"""

SEQUENCE = f"pg_get_serial_sequence(to_regclass('{TABLE}')::text, 'id')::regclass"

CACHES_IDS = f"""EXISTS (
    SELECT FROM pg_catalog.pg_sequence
     WHERE seqrelid = {SEQUENCE}
       AND seqcache > 1)"""


class OrderedTable(TableGroup, frozen=True):
    """The outbox table with its trigger. Its script also updates or repairs an existing table."""

    @property
    def is_missing_sql(self) -> str:
        """A condition that is true unless the table exists and keeps the order."""
        return f"{LACKS_TRIGGER} OR {CACHES_IDS}"

    @property
    def create_sql(self) -> str:
        """The script in a DO block, because it is PL/pgSQL."""
        return self.create_if_missing_sql()


ORDERED_DEFINITION = OrderedTable(_CREATE_ORDERED, DEFINITION.grants)
