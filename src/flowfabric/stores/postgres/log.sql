-- This file is part of a migration, and so of its checksum: a change to it is a new migration.

-- Draws from the sequence with its owner's rights, because a grant on all tables does not include sequences.
-- Every name is qualified, so the caller's search path has no influence.
CREATE OR REPLACE FUNCTION {schema}.next_number() RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER
AS $body$ BEGIN RETURN pg_catalog.nextval($name${schema}.version_offset$name$::pg_catalog.regclass); END $body$;

-- False in a copy of the database, and after a crash recovery, which may lose commits although the server process
-- stays the same. The mark is a row of `reservation` under no queue, because recovery empties unlogged tables.
CREATE OR REPLACE FUNCTION {schema}.has_database_mark() RETURNS boolean
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
AS $body$
BEGIN
    IF pg_is_in_recovery() THEN
        RETURN false;  -- a standby cannot read unlogged tables
    END IF;
    RETURN EXISTS (
        SELECT FROM {schema}.reservation WHERE scope = ''
            AND taker = (SELECT oid::text FROM pg_catalog.pg_database WHERE datname = current_database())
    );
END
$body$;

CREATE OR REPLACE FUNCTION {schema}.mark_database() RETURNS void
LANGUAGE sql VOLATILE
AS $body$
    DELETE FROM {schema}.reservation WHERE scope = '';
    INSERT INTO {schema}.reservation
    SELECT '', oid::text, 'infinity', '{}' FROM pg_catalog.pg_database WHERE datname = current_database();
$body$;

-- A promoted standby or a restored backup may lack commits whose numbers are known elsewhere, as cached versions
-- and as cursors. So `state` records which server process and which copy of the table the counters belong to, and
-- they leap when either is another one, or the database's mark is missing. Timelines would not do: two standbys
-- can choose the same one.
--
-- They leap to the clock in microseconds, which is ahead of every number that was given out, also of an earlier
-- leap that was lost. Only if the clock is behind the counters do they leap by a fixed distance.
--
-- Every function that uses a counter calls this one first, so none can be running during a leap.
CREATE OR REPLACE FUNCTION {schema}.skip_lost_numbers() RETURNS void
LANGUAGE plpgsql VOLATILE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
AS $body$
DECLARE
    base bigint;
    drawn bigint;
    latest {schema}.tick;
    target bigint;
BEGIN
    -- The second pass has the lock, and sees the leap of any process that had it first.
    FOR pass IN 1 .. 2 LOOP
        PERFORM FROM {schema}.state WHERE id = 1
            AND (server_started_at, table_oid) = (pg_postmaster_start_time(), tableoid) AND {schema}.has_database_mark();
        IF FOUND THEN
            RETURN;
        END IF;
        SELECT version_base INTO STRICT base FROM {schema}.state WHERE id = 1 FOR UPDATE;
    END LOOP;
    PERFORM {schema}.mark_database();
    drawn := {schema}.next_number();
    SELECT * INTO STRICT latest FROM {schema}.tick ORDER BY number DESC LIMIT 1 FOR UPDATE;
    target := floor(extract(epoch FROM clock_timestamp()) * 1000000);
    IF target <= greatest(base + drawn, latest.number, latest.last_event) THEN
        target := greatest(base + drawn, latest.number, latest.last_event) + 4294967296;
    END IF;
    -- Transaction ids mean nothing in another cluster, so the next search for pending commits reads all rows.
    UPDATE {schema}.tick SET number = target, last_event = target, next_xid = DEFAULT, open_xids = DEFAULT
    WHERE number = latest.number;
    UPDATE {schema}.state SET server_started_at = pg_postmaster_start_time(), table_oid = tableoid,
        version_base = target - drawn,
        skipped_events = (skipped_events + int8multirange(int8range(latest.last_event, target, '(]')))
            * int8multirange(int8range(trimmed_event, NULL, '()'))
    WHERE id = 1;
END
$body$;

-- The visible rows of `pending_commit`. They can only be from transactions that had not ended when the log was
-- last extended. Searching by these ids avoids the deleted rows that a dump or an open transaction keeps alive.
CREATE OR REPLACE FUNCTION {schema}.pending_commits(next_xid xid8, open_xids xid8[])
RETURNS TABLE (address tid, place bigint, has_events boolean)
LANGUAGE sql STABLE
AS $body$
    SELECT ctid, place, entries IS NOT NULL FROM {schema}.pending_commit WHERE writer >= next_xid
    UNION ALL
    SELECT ctid, place, entries IS NOT NULL FROM {schema}.pending_commit WHERE writer = ANY(open_xids)
$body$;

-- Numbers the events of the pending commits, and then those of the caller's commit `own`, if there is one.
-- The caller holds the log's lock until its transaction ends, so events become visible in the order of their numbers.
--
-- `is_complete` is false if there were too many pending commits for one call. `own` is then not appended.
-- The other results are the high-water marks of all commits in the log.
CREATE OR REPLACE FUNCTION {schema}.extend_log(
    own {schema}.pending_commit, step_back_ms_max bigint,
    OUT is_complete boolean, OUT seen_mark_ms bigint, OUT highest_removed bigint
)
LANGUAGE plpgsql VOLATILE
AS $body$
DECLARE
    commits_max CONSTANT integer := 2000;
    -- Taken before the search, so that a transaction that ends in between is searched for again next time.
    ended pg_snapshot := pg_current_snapshot();
    latest {schema}.tick;
    addresses tid[];
    commits {schema}.pending_commit[];
    one {schema}.pending_commit;
    part jsonb;
BEGIN
    DELETE FROM {schema}.tick WHERE number = (SELECT max(number) FROM {schema}.tick) RETURNING * INTO STRICT latest;
    addresses := ARRAY(
        SELECT address FROM {schema}.pending_commits(latest.next_xid, latest.open_xids)
        ORDER BY place LIMIT commits_max
    );
    IF cardinality(addresses) > 0 THEN
        WITH taken AS (DELETE FROM {schema}.pending_commit AS p WHERE ctid = ANY(addresses) RETURNING p)
        SELECT array_agg(p ORDER BY (p).place) INTO commits FROM taken;
    END IF;
    is_complete := cardinality(addresses) < commits_max;
    IF is_complete AND own.mark_ms IS NOT NULL THEN
        commits := commits || own;
    END IF;
    FOREACH one IN ARRAY commits LOOP
        latest.mark_ms := greatest(latest.mark_ms, one.mark_ms);
        latest.removed_version := greatest(latest.removed_version, one.removed_version);
        FOR at IN 1 .. coalesce(jsonb_array_length(one.entries), 0) LOOP
            part := one.entries -> (at - 1);
            latest.last_event := latest.last_event + (part -> 2)::int;
            INSERT INTO {schema}.log VALUES (latest.last_event, substr(one.bytes, (part -> 0)::int, (part -> 1)::int));
            INSERT INTO {schema}.log_topic SELECT jsonb_array_elements_text(part -> 3), latest.last_event;
        END LOOP;
    END LOOP;
    INSERT INTO {schema}.tick VALUES (
        latest.number + cardinality(commits), latest.last_event,
        -- The clock never reads less than the mark, unless a forward spike has left it behind.
        CASE WHEN latest.mark_ms - own.mark_ms > step_back_ms_max THEN own.mark_ms ELSE latest.mark_ms END,
        latest.removed_version,
        CASE WHEN is_complete THEN pg_snapshot_xmax(ended) ELSE latest.next_xid END,
        CASE WHEN is_complete THEN ARRAY(SELECT pg_snapshot_xip(ended)) ELSE latest.open_xids END
    );
    seen_mark_ms := latest.mark_ms;
    highest_removed := latest.removed_version;
END
$body$;

-- Numbers the commits that are pending now, for a reader of the log. Returns false if it must be called again.
-- Under load, the holder of the log's lock has usually numbered them by the time that the lock is free.
CREATE OR REPLACE FUNCTION {schema}.number_pending(timeout_ms integer) RETURNS boolean
LANGUAGE plpgsql VOLATILE
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan SET jit = off
SET lock_timeout = 0
AS $body$
DECLARE
    latest {schema}.tick;
    newest bigint;
BEGIN
    PERFORM set_config('lock_timeout', timeout_ms::text, true);
    PERFORM {schema}.skip_lost_numbers();
    SELECT * INTO STRICT latest FROM {schema}.tick ORDER BY number DESC LIMIT 1;
    SELECT max(place) INTO newest FROM {schema}.pending_commits(latest.next_xid, latest.open_xids);
    PERFORM pg_advisory_xact_lock(1181511496, pg_typeof(latest)::oid::integer) WHERE newest IS NOT NULL;
    IF NOT EXISTS (SELECT FROM {schema}.pending_commits(latest.next_xid, latest.open_xids) WHERE place <= newest) THEN
        RETURN true;
    END IF;
    RETURN is_complete FROM {schema}.extend_log(NULL, NULL);
EXCEPTION WHEN read_only_sql_transaction OR insufficient_privilege THEN
    RETURN true;  -- a reader that may not write gets the events that have numbers
END
$body$;

-- Shifts the clock and forgets its marks, for tests. The log's lock keeps the rows from being moved or replaced.
CREATE OR REPLACE FUNCTION {schema}.shift_clock(offset_ms bigint) RETURNS void
LANGUAGE sql VOLATILE
AS $body$
    UPDATE {schema}.state SET clock_moved_ms = offset_ms;
    SELECT pg_advisory_xact_lock(1181511496, pg_typeof(NULL::{schema}.tick)::oid::integer);
    UPDATE {schema}.pending_commit SET mark_ms = 0;
    UPDATE {schema}.tick SET mark_ms = 0;
$body$;
