DO $syncpoint_$ BEGIN
DO $syncpoint$ BEGIN
IF to_regclass('syncpoint.log') IS NOT NULL AND to_regclass('syncpoint.revision') IS NULL THEN
    RAISE 'syncpoint.log is an unrelated table: name another schema in the log''s URL'
        USING ERRCODE = 'duplicate_table';
END IF;
IF to_regnamespace('syncpoint') IS NULL THEN
    CREATE SCHEMA syncpoint;
    COMMENT ON SCHEMA syncpoint IS 'The decision log of Syncpoint. Leave it out of dumps.';
END IF;
IF to_regnamespace('syncpoint') IS NULL
    OR to_regclass('syncpoint.revision') IS NULL
    OR to_regclass('syncpoint.log') IS NULL
    OR to_regproc('syncpoint.record') IS NULL THEN
    CREATE SEQUENCE IF NOT EXISTS syncpoint.revision;
    CREATE TABLE IF NOT EXISTS syncpoint.log (
        key bytea PRIMARY KEY,
        value bytea NOT NULL,
        created bigint NOT NULL,
        modified bigint NOT NULL
    ) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_threshold = 9999);
    CREATE OR REPLACE FUNCTION syncpoint.record(
        as_it_began boolean, identity bytea, opened bigint, horizon bytea, above bytea,
        free bytea[], keys bytea[], contents bytea[], locks int[]
    ) RETURNS bigint LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
    DECLARE
        lock int;
        locked boolean;
        step bigint;
    BEGIN
        FOREACH lock IN ARRAY locks LOOP
            -- Unlike PERFORM, an assignment does not start the executor.
            locked := CASE WHEN lock < 0 THEN pg_advisory_xact_lock(8233432, -lock)
                           ELSE pg_advisory_xact_lock_shared(8233432, lock) END IS NOT NULL;
        END LOOP;
        IF cardinality(free) > 0 THEN
            as_it_began := as_it_began AND NOT EXISTS (SELECT FROM syncpoint.log WHERE key = ANY (free));
        END IF;
        IF as_it_began AND current_setting('transaction_isolation') = 'read committed' THEN
            step := nextval('syncpoint.revision');
            INSERT INTO syncpoint.log SELECT unnest(keys), unnest(contents), step, step
                WHERE EXISTS (SELECT FROM syncpoint.log WHERE key = identity AND modified = opened)
                  AND EXISTS (SELECT FROM syncpoint.log WHERE key = horizon AND value < above)
                  AND NOT EXISTS (SELECT FROM pg_foreign_table);
            IF FOUND THEN
                RETURN step;
            END IF;
        END IF;
        RAISE EXCEPTION 'the decision log does not take the decision'
            USING ERRCODE = 'SP001', SCHEMA = 'syncpoint', TABLE = 'log';
    END $$;
END IF;
END $syncpoint$;

GRANT USAGE ON SCHEMA syncpoint TO "orders_app";

GRANT USAGE, SELECT ON SEQUENCE syncpoint.revision TO "orders_app";

GRANT SELECT, INSERT, UPDATE, DELETE ON syncpoint.log TO "orders_app";

GRANT EXECUTE ON FUNCTION syncpoint.record TO "orders_app";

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

DO $syncpoint$ DECLARE space regnamespace; BEGIN
FOR space IN
    SELECT DISTINCT relnamespace FROM pg_class
     WHERE oid IN ('syncpoint_fence'::regclass, 'syncpoint_barrier'::regclass, 'syncpoint_lra'::regclass)
       AND NOT has_schema_privilege('orders_app', relnamespace, 'USAGE')
LOOP
    EXECUTE 'GRANT USAGE ON SCHEMA ' || space || ' TO ' || quote_ident('orders_app');
END LOOP;
END $syncpoint$;

GRANT SELECT, INSERT, UPDATE, DELETE ON syncpoint_fence TO "orders_app";

GRANT SELECT, INSERT, UPDATE, DELETE ON syncpoint_barrier TO "orders_app";

GRANT SELECT, INSERT, UPDATE, DELETE ON syncpoint_lra TO "orders_app";
END $syncpoint_$;
