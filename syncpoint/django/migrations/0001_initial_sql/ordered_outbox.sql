DO $syncpoint$ BEGIN
IF NOT EXISTS (
    SELECT FROM pg_catalog.pg_trigger
      JOIN pg_catalog.pg_class ON pg_class.oid = tgrelid
      JOIN pg_catalog.pg_proc ON pg_proc.oid = tgfoid
     WHERE tgrelid = to_regclass('syncpoint_outbox') AND tgname = 'syncpoint_outbox_order'
       AND tgenabled IN ('O', 'A') AND proowner = relowner) OR EXISTS (
    SELECT FROM pg_catalog.pg_sequence
     WHERE seqrelid = pg_get_serial_sequence(to_regclass('syncpoint_outbox')::text, 'id')::regclass
       AND seqcache > 1) THEN
    IF to_regclass('syncpoint_outbox') IS NULL THEN
        CREATE TABLE IF NOT EXISTS syncpoint_outbox (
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
        );
    END IF;
    DECLARE
        saved_path text = current_setting('search_path');
        table_schema regnamespace;
        table_owner regrole;
    BEGIN
        ALTER TABLE syncpoint_outbox ALTER id SET CACHE 1,
            ADD IF NOT EXISTS ordered boolean, ADD IF NOT EXISTS prepared_before bigint[];
        SELECT relnamespace, relowner INTO table_schema, table_owner
          FROM pg_catalog.pg_class WHERE oid = 'syncpoint_outbox'::regclass;
        PERFORM set_config('search_path', table_schema::text, true);
        CREATE OR REPLACE FUNCTION syncpoint_outbox_order() RETURNS trigger LANGUAGE plpgsql
        SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $order$
        DECLARE
            outbox regclass = coalesce(pg_partition_root(TG_RELID), TG_RELID::regclass);
            xids bigint[];
            updated bigint;
        BEGIN
            IF (SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = outbox) <> current_user THEN
                RAISE insufficient_privilege USING
                    MESSAGE = 'function syncpoint_outbox_order and table ' || outbox || ' have different owners',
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
        END $order$;
        REVOKE ALL ON FUNCTION syncpoint_outbox_order() FROM PUBLIC;
        EXECUTE 'ALTER FUNCTION syncpoint_outbox_order() OWNER TO ' || table_owner::text;
        DROP TRIGGER IF EXISTS syncpoint_outbox_order ON syncpoint_outbox;
        CREATE CONSTRAINT TRIGGER syncpoint_outbox_order AFTER INSERT ON syncpoint_outbox
            INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.ordered) EXECUTE FUNCTION syncpoint_outbox_order();
        PERFORM set_config('search_path', saved_path, true);
    END;
END IF;
END $syncpoint$;
