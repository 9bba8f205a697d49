DO $syncpoint$ BEGIN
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
END $syncpoint$;
