DO $syncpoint_$ BEGIN
DO $syncpoint$ BEGIN
IF to_regclass('syncpoint_position') IS NULL
    OR to_regclass('syncpoint_dead_letter') IS NULL THEN
    DECLARE
        saved_path text = current_setting('search_path');
    BEGIN
        PERFORM set_config('search_path', relnamespace::regnamespace::text, true)
           FROM pg_catalog.pg_class WHERE oid = to_regclass('syncpoint_outbox');
        CREATE TABLE IF NOT EXISTS syncpoint_position (
            participant text,
            group_id text,
            topic text,
            partition int,
            claim bigint NOT NULL,
            next_offset bigint NOT NULL,
            metadata text NOT NULL,
            transaction_id text,
            failed_offset bigint,
            failure text,
            PRIMARY KEY (participant, group_id, topic, partition)
        ) WITH (fillfactor = 10);
        CREATE TABLE IF NOT EXISTS syncpoint_dead_letter (
            id bigint GENERATED ALWAYS AS IDENTITY,
            participant text,
            group_id text,
            topic text NOT NULL,
            partition int NOT NULL,
            record_offset bigint NOT NULL,
            timestamp_ms bigint,
            timestamp_type int,
            key bytea,
            value bytea,
            header_keys bytea[],
            header_values bytea[],
            error_type text NOT NULL,
            error text NOT NULL,
            created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
            PRIMARY KEY (participant, group_id, id)
        );
        PERFORM set_config('search_path', saved_path, true);
    END;
END IF;
END $syncpoint$;
EXCEPTION WHEN insufficient_privilege OR read_only_sql_transaction THEN
    RAISE NOTICE USING MESSAGE = 'skipped optional tables: ' || SQLERRM;
END $syncpoint_$;

DO $syncpoint_$ BEGIN
DO $syncpoint$ BEGIN
IF to_regclass('syncpoint_retry_request') IS NULL THEN
    DECLARE
        saved_path text = current_setting('search_path');
    BEGIN
        PERFORM set_config('search_path', relnamespace::regnamespace::text, true)
           FROM pg_catalog.pg_class WHERE oid = to_regclass('syncpoint_position');
        CREATE TABLE IF NOT EXISTS syncpoint_retry_request (
            participant text,
            group_id text,
            letter_id bigint,
            topic text NOT NULL,
            partition int NOT NULL,
            state text NOT NULL,
            changed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
            attempts int NOT NULL DEFAULT 0,
            PRIMARY KEY (participant, group_id, letter_id)
        );
        PERFORM set_config('search_path', saved_path, true);
    END;
END IF;
END $syncpoint$;
EXCEPTION WHEN insufficient_privilege OR read_only_sql_transaction THEN
    RAISE NOTICE USING MESSAGE = 'skipped optional tables: ' || SQLERRM;
END $syncpoint_$;
