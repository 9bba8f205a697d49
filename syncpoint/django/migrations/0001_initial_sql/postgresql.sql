DO $syncpoint$ BEGIN
IF to_regclass('syncpoint_fence') IS NULL THEN
    CREATE TABLE IF NOT EXISTS syncpoint_fence (
        name text PRIMARY KEY,
        token bigint NOT NULL
    );
END IF;
END $syncpoint$;

DO $syncpoint$ BEGIN
IF to_regclass('syncpoint_barrier') IS NULL THEN
    CREATE TABLE IF NOT EXISTS syncpoint_barrier (
        run uuid NOT NULL,
        step text NOT NULL,
        operation text NOT NULL,
        result bytea,
        PRIMARY KEY (run, step, operation)
    );
END IF;
END $syncpoint$;

DO $syncpoint$ BEGIN
IF to_regclass('syncpoint_lra') IS NULL THEN
    CREATE TABLE IF NOT EXISTS syncpoint_lra (
        participant text NOT NULL,
        action text NOT NULL,
        state text NOT NULL,
        changed_at timestamptz NOT NULL DEFAULT now(),
        PRIMARY KEY (participant, action)
    );
    CREATE INDEX IF NOT EXISTS syncpoint_lra_ended ON syncpoint_lra (changed_at) WHERE state <> 'open';
END IF;
END $syncpoint$;

DO $syncpoint_$ BEGIN
DO $syncpoint$ BEGIN
IF to_regclass('syncpoint_saga_outbox') IS NULL THEN
    CREATE TABLE IF NOT EXISTS syncpoint_saga_outbox (
        id bigint GENERATED ALWAYS AS IDENTITY,
        cluster text NOT NULL,
        service text NOT NULL,
        target_service text NOT NULL,
        saga text NOT NULL,
        kind text NOT NULL,
        name text NOT NULL,
        payload bytea NOT NULL,
        start_ms bigint NOT NULL DEFAULT 0,
        notifies boolean NOT NULL DEFAULT false,
        created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
        problem text,
        retry_at timestamptz NOT NULL DEFAULT '-infinity',
        PRIMARY KEY (saga, id)
    );
    CREATE INDEX IF NOT EXISTS syncpoint_saga_outbox_due ON syncpoint_saga_outbox (cluster, retry_at, id);
    CREATE OR REPLACE FUNCTION syncpoint_saga_outbox_commit() RETURNS trigger LANGUAGE plpgsql AS $commit$
    BEGIN
        IF current_setting('synchronous_commit') NOT IN ('on', 'remote_apply') THEN
            PERFORM set_config('synchronous_commit', 'on', true);
        END IF;
        IF NEW.notifies AND current_query() ~* '^(commit|end)' THEN
            PERFORM pg_notify('syncpoint_saga_outbox', '') WHERE pg_try_advisory_xact_lock(TG_RELID::int, 0);
        END IF;
        RETURN NULL;
    END $commit$;
    DROP TRIGGER IF EXISTS syncpoint_saga_outbox_commit ON syncpoint_saga_outbox;
    CREATE CONSTRAINT TRIGGER syncpoint_saga_outbox_commit AFTER INSERT ON syncpoint_saga_outbox
        INITIALLY DEFERRED FOR EACH ROW
        WHEN (NEW.notifies OR current_setting('synchronous_commit') NOT IN ('on', 'remote_apply'))
        EXECUTE FUNCTION syncpoint_saga_outbox_commit();
END IF;
END $syncpoint$;
EXCEPTION WHEN insufficient_privilege OR read_only_sql_transaction THEN
    RAISE NOTICE USING MESSAGE = 'skipped optional tables: ' || SQLERRM;
END $syncpoint_$;
