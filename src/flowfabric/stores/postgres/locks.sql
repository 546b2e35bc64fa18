-- This file is part of a migration, and so of its checksum: a change to it is a new migration.

-- `versions` maps each table to its keys and their expected versions, as `locks.py` describes: positive for an
-- exclusive lock, negative for a shared lock, and 0 for an absent key. The functions below are not on the path of
-- an uncontended commit.

-- Waits for the lock on one key. An absent key is locked by a row of version 0, which the caller must not commit.
-- If the key exists after all, the conflict clause locks its row without changing it.
CREATE OR REPLACE FUNCTION {schema}.lock_key(table_name text, wanted text, seen bigint) RETURNS void
LANGUAGE plpgsql VOLATILE
AS $body$
BEGIN
    CASE table_name
    WHEN 'record' THEN
        IF seen > 0 THEN PERFORM FROM {schema}.record WHERE key = wanted FOR UPDATE;
        ELSIF seen < 0 THEN PERFORM FROM {schema}.record WHERE key = wanted FOR SHARE;
        ELSE INSERT INTO {schema}.record VALUES (wanted, 0, '') ON CONFLICT (key) DO UPDATE SET version = 0 WHERE false;
        END IF;
    WHEN 'ff_execution' THEN
        IF seen > 0 THEN PERFORM FROM {schema}.ff_execution WHERE key = wanted FOR UPDATE;
        ELSIF seen < 0 THEN PERFORM FROM {schema}.ff_execution WHERE key = wanted FOR SHARE;
        ELSE INSERT INTO {schema}.ff_execution VALUES (wanted, 0, '') ON CONFLICT (key) DO UPDATE SET version = 0 WHERE false;
        END IF;
    WHEN 'large_record' THEN
        IF seen > 0 THEN PERFORM FROM {schema}.large_record WHERE key = wanted FOR UPDATE;
        ELSIF seen < 0 THEN PERFORM FROM {schema}.large_record WHERE key = wanted FOR SHARE;
        ELSE INSERT INTO {schema}.large_record VALUES (wanted, 0, '') ON CONFLICT (key) DO UPDATE SET version = 0 WHERE false;
        END IF;
    END CASE;
END
$body$;

-- Raises a serialisation failure if one of the keys was written after the transaction's snapshot. Keeps no lock.
CREATE OR REPLACE FUNCTION {schema}.require_current(versions jsonb, timeout_ms integer) RETURNS void
LANGUAGE plpgsql VOLATILE
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan SET jit = off
SET lock_timeout = 0
AS $body$
BEGIN
    PERFORM set_config('lock_timeout', timeout_ms::text, true);
    PERFORM {schema}.lock_key(t.key, k.key, -abs(k.value::bigint)) FROM jsonb_each(versions) AS t, jsonb_each(t.value) AS k;
    RAISE SQLSTATE 'FF001';
EXCEPTION WHEN SQLSTATE 'FF001' THEN  -- rolling the block back is the only way to release its locks
END
$body$;

-- Returns the keys that cannot be locked now. Keeps no lock.
CREATE OR REPLACE FUNCTION {schema}.held_keys(versions jsonb, guards jsonb) RETURNS text[]
LANGUAGE plpgsql VOLATILE
SET lock_timeout = 1  -- an insert has no NOWAIT
AS $body$
DECLARE
    keys jsonb[] := ARRAY(
        SELECT jsonb_build_array(t.key, k.key, k.value) FROM jsonb_each(versions) AS t, jsonb_each(t.value) AS k
    );
    space integer := pg_typeof(NULL::{schema}.tick)::oid::integer;
    held text[];
    at integer := 0;
BEGIN
    BEGIN
        held := ARRAY(
            SELECT guard ->> 2 FROM jsonb_array_elements(guards) AS guard
            WHERE NOT CASE WHEN (guard -> 1)::boolean THEN pg_try_advisory_xact_lock_shared((guard -> 0)::int, space)
                ELSE pg_try_advisory_xact_lock((guard -> 0)::int, space) END
        );
        RAISE SQLSTATE 'FF001';
    EXCEPTION WHEN SQLSTATE 'FF001' THEN
    END;
    -- One subtransaction tries the keys up to the next held one.
    WHILE at < cardinality(keys) LOOP
        BEGIN
            WHILE at < cardinality(keys) LOOP
                at := at + 1;
                PERFORM {schema}.lock_key(keys[at] ->> 0, keys[at] ->> 1, (keys[at] -> 2)::bigint);
            END LOOP;
            RAISE SQLSTATE 'FF001';
        EXCEPTION
            WHEN lock_not_available OR deadlock_detected THEN held := held || (keys[at] ->> 1);
            WHEN SQLSTATE 'FF001' THEN
        END;
    END LOOP;
    RETURN held;
END
$body$;
