DO $syncpoint$ BEGIN
IF to_regclass('{schema}.log') IS NOT NULL AND to_regclass('{schema}.revision') IS NULL THEN
    RAISE '{schema}.log is an unrelated table: name another schema in the log''s URL'
        USING ERRCODE = 'duplicate_table';
END IF;
IF to_regnamespace('{schema}') IS NULL THEN
    CREATE SCHEMA {schema};
    COMMENT ON SCHEMA {schema} IS 'The decision log of Syncpoint. Leave it out of dumps.';
END IF;
IF to_regnamespace('{schema}') IS NULL
    OR to_regclass('{schema}.revision') IS NULL
    OR to_regclass('{schema}.log') IS NULL
    OR to_regproc('{schema}.record') IS NULL THEN
    CREATE SEQUENCE IF NOT EXISTS {schema}.revision;
    CREATE TABLE IF NOT EXISTS {schema}.log (
        key bytea PRIMARY KEY,
        value bytea NOT NULL,
        created bigint NOT NULL,
        modified bigint NOT NULL
    ) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_threshold = 9999);
    CREATE OR REPLACE FUNCTION {schema}.record(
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
            as_it_began := as_it_began AND NOT EXISTS (SELECT FROM {schema}.log WHERE key = ANY (free));
        END IF;
        IF as_it_began AND current_setting('transaction_isolation') = 'read committed' THEN
            step := nextval('{schema}.revision');
            INSERT INTO {schema}.log SELECT unnest(keys), unnest(contents), step, step
                WHERE EXISTS (SELECT FROM {schema}.log WHERE key = identity AND modified = opened)
                  AND EXISTS (SELECT FROM {schema}.log WHERE key = horizon AND value < above)
                  AND NOT EXISTS (SELECT FROM pg_foreign_table);
            IF FOUND THEN
                RETURN step;
            END IF;
        END IF;
        RAISE EXCEPTION 'the decision log does not take the decision'
            USING ERRCODE = 'SP001', SCHEMA = '{schema}', TABLE = 'log';
    END $$;
END IF;
END $syncpoint$;
