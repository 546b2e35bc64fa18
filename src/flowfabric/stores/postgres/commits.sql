-- This file is part of a migration, and so of its checksum: a change to it is a new migration.

-- `change` has the sets of rows, see `commit_values` in records.py; where a row has bytes, it begins with their
-- position in `bytes` and their length. Drivers are slow at every element of an array, and quick at one text.
--
-- A table that was small when the planner last looked may be large now. So `save_records` turns scans off, and no
-- table is joined, which would let it walk a whole index instead: every row is reached by its key.

-- Locks the rows that a commit expects to exist, and returns the keys whose versions differ. Keys that should be
-- absent are only looked up if `is_thorough`, because inserting them also shows whether they are.
--
-- An exclusive lock is not waited for: shared row locks overtake a waiter, so a steady stream of them would starve
-- it without any timeout expiring.
CREATE OR REPLACE FUNCTION {schema}.check_versions(change jsonb, is_thorough boolean, OUT conflicts text[])
LANGUAGE plpgsql VOLATILE
AS $body$
BEGIN
    IF change ? 'guards' THEN
        conflicts := ARRAY(
            SELECT guard ->> 2 FROM jsonb_array_elements(change -> 'guards') AS guard
            WHERE (guard -> 3)::bigint <> coalesce((SELECT version FROM {schema}.record WHERE key = guard ->> 2), 0)
        );
    END IF;
    IF is_thorough OR change -> 'locked_tables' ? 'record' THEN
        conflicts := conflicts || ARRAY(
            SELECT key FROM (
                SELECT key, value::bigint AS expected FROM jsonb_each(change #> '{versions,record}') OFFSET 0
            ) AS seen
            WHERE abs(expected) <> coalesce(CASE
                WHEN expected > 0 THEN (SELECT version FROM {schema}.record
                    WHERE key = seen.key AND version = expected FOR UPDATE NOWAIT)
                WHEN expected < 0 THEN (SELECT version FROM {schema}.record
                    WHERE key = seen.key AND version = -expected FOR SHARE)
                WHEN is_thorough THEN (SELECT version FROM {schema}.record WHERE key = seen.key) END, 0)
        );
    END IF;
    IF is_thorough OR change -> 'locked_tables' ? 'ff_execution' THEN
        conflicts := conflicts || ARRAY(
            SELECT key FROM (
                SELECT key, value::bigint AS expected FROM jsonb_each(change #> '{versions,ff_execution}') OFFSET 0
            ) AS seen
            WHERE abs(expected) <> coalesce(CASE
                WHEN expected > 0 THEN (SELECT version FROM {schema}.ff_execution
                    WHERE key = seen.key AND version = expected FOR UPDATE NOWAIT)
                WHEN expected < 0 THEN (SELECT version FROM {schema}.ff_execution
                    WHERE key = seen.key AND version = -expected FOR SHARE)
                WHEN is_thorough THEN (SELECT version FROM {schema}.ff_execution WHERE key = seen.key) END, 0)
        );
    END IF;
    IF is_thorough OR change -> 'locked_tables' ? 'large_record' THEN
        conflicts := conflicts || ARRAY(
            SELECT key FROM (
                SELECT key, value::bigint AS expected FROM jsonb_each(change #> '{versions,large_record}') OFFSET 0
            ) AS seen
            WHERE abs(expected) <> coalesce(CASE
                WHEN expected > 0 THEN (SELECT version FROM {schema}.large_record
                    WHERE key = seen.key AND version = expected FOR UPDATE NOWAIT)
                WHEN expected < 0 THEN (SELECT version FROM {schema}.large_record
                    WHERE key = seen.key AND version = -expected FOR SHARE)
                WHEN is_thorough THEN (SELECT version FROM {schema}.large_record WHERE key = seen.key) END, 0)
        );
    END IF;
END
$body$;

-- Writes records, index rows and frames. Index rows and frames are protected by the locks of their records.
-- Inserting an absent key is also its lock. Returns false if one of them exists.
CREATE OR REPLACE FUNCTION {schema}.write_rows(change jsonb, bytes bytea, new_version bigint) RETURNS boolean
LANGUAGE plpgsql VOLATILE
AS $body$
DECLARE
    seen_record jsonb := change #> '{versions,record}';
    seen_ff_execution jsonb := change #> '{versions,ff_execution}';
    seen_large_record jsonb := change #> '{versions,large_record}';
    counted bigint;
    part jsonb;
    newest bigint;
    excess bigint;
BEGIN
    IF change ? 'record' THEN
        INSERT INTO {schema}.record AS stored
        SELECT r ->> 2, new_version, substr(bytes, (r -> 0)::int, (r -> 1)::int)
        FROM jsonb_array_elements(change -> 'record') AS r
        ON CONFLICT (key) DO UPDATE SET version = excluded.version, data = excluded.data
        WHERE stored.version = (seen_record -> excluded.key)::bigint;
        GET DIAGNOSTICS counted = ROW_COUNT;
        IF counted <> jsonb_array_length(change -> 'record') THEN
            RETURN false;
        END IF;
    END IF;
    IF change ? 'ff_execution' THEN
        INSERT INTO {schema}.ff_execution AS stored
        SELECT r ->> 2, new_version, substr(bytes, (r -> 0)::int, (r -> 1)::int), r ->> 3,
            r ->> 4, r ->> 5, (r ->> 6)::bigint, r ->> 7, r ->> 8, (r ->> 9)::bigint,
            (r ->> 10)::bigint, r ->> 11, (r ->> 12)::bigint, pg_current_xact_id()
        FROM jsonb_array_elements(change -> 'ff_execution') AS r
        ON CONFLICT (key) DO UPDATE SET (
            key, version, data, id, state, scope, sort, lane, worker, lease_expires_at,
            due_at, retention, retention_from, writer
        ) = (
            excluded.key, excluded.version, excluded.data, excluded.id, excluded.state, excluded.scope, excluded.sort,
            excluded.lane, excluded.worker, excluded.lease_expires_at,
            excluded.due_at, excluded.retention, excluded.retention_from,
            -- A row that keeps its positions keeps its writer, so that the update need not touch any index.
            CASE WHEN (stored.state, stored.scope, stored.sort, stored.due_at, stored.retention, stored.retention_from)
                IS DISTINCT FROM (
                    excluded.state, excluded.scope, excluded.sort, excluded.due_at, excluded.retention,
                    excluded.retention_from
                ) THEN excluded.writer ELSE stored.writer END
        )
        WHERE stored.version = (seen_ff_execution -> excluded.key)::bigint;
        GET DIAGNOSTICS counted = ROW_COUNT;
        IF counted <> jsonb_array_length(change -> 'ff_execution') THEN
            RETURN false;
        END IF;
    END IF;
    IF change ? 'large_record' THEN
        INSERT INTO {schema}.large_record AS stored
        SELECT r ->> 2, new_version, substr(bytes, (r -> 0)::int, (r -> 1)::int)
        FROM jsonb_array_elements(change -> 'large_record') AS r
        ON CONFLICT (key) DO UPDATE SET version = excluded.version, data = excluded.data
        WHERE stored.version = (seen_large_record -> excluded.key)::bigint;
        GET DIAGNOSTICS counted = ROW_COUNT;
        IF counted <> jsonb_array_length(change -> 'large_record') THEN
            RETURN false;
        END IF;
    END IF;
    IF change ? 'removed' THEN
        DELETE FROM {schema}.ff_execution
        WHERE key = ANY(ARRAY(SELECT jsonb_array_elements_text(change #> '{removed,ff_execution}')));
        DELETE FROM {schema}.record
        WHERE key = ANY(ARRAY(SELECT jsonb_array_elements_text(change #> '{removed,record}')));
        DELETE FROM {schema}.large_record
        WHERE key = ANY(ARRAY(SELECT jsonb_array_elements_text(change #> '{removed,large_record}')));
    END IF;

    IF change ? 'rows_removed' THEN
        DELETE FROM {schema}.index_row WHERE ctid = ANY(ARRAY(
            SELECT (
                SELECT ctid FROM {schema}.index_row
                WHERE name = r ->> 0 AND scope = r ->> 1 AND sort = (r -> 2)::bigint AND member = r ->> 3
            ) FROM jsonb_array_elements(change -> 'rows_removed') AS r
        ));
        GET DIAGNOSTICS counted = ROW_COUNT;
        IF counted <> jsonb_array_length(change -> 'rows_removed') THEN
            RAISE 'index rows are missing' USING ERRCODE = 'data_corrupted';
        END IF;
    END IF;
    IF change ? 'rows_added' THEN
        INSERT INTO {schema}.index_row SELECT r ->> 0, r ->> 1, (r -> 2)::bigint, r ->> 3,
            CASE WHEN starts_with(r ->> 0, 'due_') OR r ->> 0 IN ('flow_retention', 'retention_recheck', 'schedule_clock')
                THEN pg_current_xact_id() END  -- the same indexes as in `POLLED` of heads.py
        FROM jsonb_array_elements(change -> 'rows_added') AS r;
    END IF;

    IF change ? 'frames' THEN
        INSERT INTO {schema}.frame (stream, ms, seq, number, data)
        SELECT r ->> 2, (r -> 3)::bigint, (r -> 4)::bigint,
            coalesce(latest.number, 0) + row_number() OVER (PARTITION BY r ->> 2 ORDER BY position),
            substr(bytes, (r -> 0)::int, (r -> 1)::int)
        FROM jsonb_array_elements(change -> 'frames') WITH ORDINALITY AS f (r, position)
        LEFT JOIN LATERAL (
            SELECT number FROM {schema}.frame WHERE stream = r ->> 2 ORDER BY ms DESC, seq DESC LIMIT 1
        ) AS latest ON true;
    END IF;
    FOR at IN 1 .. coalesce(jsonb_array_length(change -> 'trims'), 0) LOOP
        part := change -> 'trims' -> (at - 1);
        SELECT number INTO newest FROM {schema}.frame WHERE stream = part ->> 0
        ORDER BY ms DESC, seq DESC LIMIT 1;
        CONTINUE WHEN NOT FOUND;
        SELECT newest - number + 1 - (part -> 1)::bigint INTO excess FROM {schema}.frame
        WHERE stream = part ->> 0 ORDER BY ms, seq LIMIT 1;
        CONTINUE WHEN excess <= 0;
        DELETE FROM {schema}.frame WHERE stream = part ->> 0 AND (ms, seq) <= (
            SELECT ms, seq FROM {schema}.frame WHERE stream = part ->> 0 ORDER BY ms, seq OFFSET excess - 1 LIMIT 1
        );
    END LOOP;
    RETURN true;
END
$body$;

-- A commit is one statement, so one round trip and one transaction: no client that was stopped half-way can hold
-- a lock. Each try runs in a subtransaction, and takes its locks in this order:
--
-- 1. The turnstile, shared. A commit that has waited for `patience_ms` takes it exclusively and so runs alone,
--    which ends starvation and deadlocks. A key that is still locked then is held by an application's transaction.
-- 2. The guards: advisory locks for the records that most commits read.
-- 3. The rows that exist, then the absent keys, each in the same order in every commit.
-- 4. The log, but only if it is free. Otherwise the commit's events wait for their numbers in `pending_commit`.
--
-- An application's transaction (`is_borrowed`) may stay open, so it keeps neither the turnstile nor the log.
-- The result has `conflicts` or `held` if nothing was written. If the commit's era is over, `conflicts` is
-- empty and `new_version` is the current era.
CREATE OR REPLACE FUNCTION {schema}.save_records(
    change jsonb, bytes bytea,
    OUT conflicts text[], OUT held text[], OUT seen_mark_ms bigint, OUT offset_ms bigint, OUT clock_ms bigint,
    OUT new_version bigint, OUT has_notified boolean
)
LANGUAGE plpgsql VOLATILE
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan SET jit = off
SET lock_timeout = 0  -- restores the caller's value on return
AS $body$
DECLARE
    turnstile CONSTANT integer := 1181511497;
    log_lock CONSTANT integer := 1181511496;
    space integer := pg_typeof(NULL::{schema}.tick)::oid::integer;
    patience_ms CONSTANT integer := 25;
    -- A commit that waits in vain learns that nothing was written, before the client gives up not knowing.
    timeout_ms integer := (change -> 'lock_timeout_ms')::integer;
    deadline timestamptz := clock_timestamp() + timeout_ms * interval '1 ms';
    -- An assignment calls a function more cheaply than PERFORM does.
    ignored text := set_config('lock_timeout', timeout_ms::text, true);
    is_borrowed boolean := change ? 'is_borrowed';
    has_snapshot boolean := current_setting('transaction_isolation') IN ('repeatable read', 'serializable');
    -- Whether to lock the absent keys before the version is drawn, which costs a second write for each.
    locks_first boolean := has_snapshot;
    -- Whether to wait for locks until the timeout, which only an application's transaction does.
    is_patient boolean := false;
    waited interval := '0';
    began timestamptz;
    wait_ms integer;
    is_current boolean;
    base bigint;
    guard jsonb;
    marks record;
    is_numbered boolean;
    own {schema}.pending_commit;
BEGIN
    SELECT clock_moved_ms, version_base,
        (server_started_at, table_oid) = (pg_postmaster_start_time(), tableoid) AND {schema}.has_database_mark()
    INTO STRICT offset_ms, base, is_current FROM {schema}.state WHERE id = 1;
    IF NOT is_current THEN
        PERFORM {schema}.skip_lost_numbers();
        SELECT version_base INTO STRICT base FROM {schema}.state WHERE id = 1;
    END IF;
    IF change ? 'era' THEN  -- the same sum as in `Statements.read_era`
        SELECT base + xmin::text::bigint INTO new_version FROM {schema}.reservation WHERE scope = '';
        IF new_version IS DISTINCT FROM (change -> 'era')::bigint THEN
            conflicts := '{}';
            RETURN;
        END IF;
    END IF;
    IF change ? 'suspects' THEN
        held := {schema}.held_keys(change -> 'suspects', NULL);
    END IF;

    WHILE coalesce(cardinality(held), 0) = 0 LOOP
        BEGIN
            IF NOT is_borrowed THEN
                ignored := pg_advisory_xact_lock_shared(turnstile, space);
            END IF;
            began := clock_timestamp();
            wait_ms := CASE WHEN is_patient THEN timeout_ms ELSE least(patience_ms, timeout_ms) END;
            ignored := set_config('lock_timeout', wait_ms::text, true);
            FOR at IN 1 .. coalesce(jsonb_array_length(change -> 'guards'), 0) LOOP
                guard := change -> 'guards' -> (at - 1);
                ignored := CASE WHEN (guard -> 1)::boolean THEN pg_advisory_xact_lock_shared((guard -> 0)::int, space)
                    ELSE pg_advisory_xact_lock((guard -> 0)::int, space) END;
                IF has_snapshot THEN  -- a snapshot hides changes to the guarded row, which is not locked
                    PERFORM {schema}.require_current(
                        jsonb_build_object('record', jsonb_build_object(guard ->> 2, guard -> 3)), wait_ms
                    );
                END IF;
            END LOOP;
            IF locks_first THEN
                PERFORM {schema}.lock_key(t.key, k.key, k.value::bigint)
                FROM jsonb_each(change -> 'versions') AS t, jsonb_each(t.value) AS k
                WHERE is_patient OR k.value::bigint = 0;
            END IF;
            IF cardinality({schema}.check_versions(change, locks_first)) > 0 THEN
                conflicts := {schema}.check_versions(change, true);
                RAISE SQLSTATE 'FF001';
            END IF;

            new_version := base + {schema}.next_number();
            IF NOT {schema}.write_rows(change, bytes, new_version) THEN
                RAISE SQLSTATE 'FF002';
            END IF;

            -- Not now(), which is when the transaction began: it may have waited long for a lock.
            clock_ms := coalesce((change ->> 'clock_ms')::bigint, floor(extract(epoch FROM clock_timestamp()) * 1000));
            own := ROW(
                NULL, NULL, clock_ms + offset_ms, (change -> 'removed_version')::bigint,
                change -> 'entries', substr(bytes, 1, (change -> 'entry_bytes')::int)
            );
            is_numbered := CASE WHEN is_borrowed OR has_snapshot THEN false
                ELSE pg_try_advisory_xact_lock(log_lock, space) END;
            IF is_numbered THEN
                marks := {schema}.extend_log(own, (change -> 'step_back_ms_max')::bigint);
                is_numbered := marks.is_complete;
            END IF;
            IF NOT is_numbered THEN
                SELECT false AS is_complete, greatest(
                    mark_ms, (SELECT max(mark_ms) FROM {schema}.pending_commit WHERE mark_ms > tick.mark_ms)
                ) AS seen_mark_ms, greatest(
                    removed_version,
                    (SELECT max(removed_version) FROM {schema}.pending_commit WHERE removed_version > new_version)
                ) AS highest_removed INTO STRICT marks FROM {schema}.tick ORDER BY number DESC LIMIT 1;
                -- The place is drawn under all locks, so it is after that of every commit that this one waited for.
                own.place := base + {schema}.next_number();
                own.writer := pg_current_xact_id();
                INSERT INTO {schema}.pending_commit VALUES (own.*);
            END IF;
            -- A record with a higher version has been created and removed since the version was drawn. It may
            -- have had a key that this commit creates, whose version would then decrease.
            IF marks.highest_removed > new_version AND NOT locks_first THEN
                RAISE SQLSTATE 'FF002';
            END IF;
            seen_mark_ms := marks.seen_mark_ms;
            -- NOTIFY holds a lock of the whole server until the commit is on disk. Commits that hold the log's
            -- lock take turns anyway, and an application's transaction has no later chance.
            has_notified := change ? 'notify' AND (is_numbered OR is_borrowed);
            IF has_notified THEN
                PERFORM pg_notify(change #>> '{notify,0}', change #>> '{notify,1}');
            END IF;
            RETURN;
        EXCEPTION
            WHEN SQLSTATE 'FF001' THEN  -- a conflict; the rollback has released the locks
                EXIT;
            WHEN SQLSTATE 'FF002' THEN  -- a key that should be absent exists, or may have existed
                ASSERT NOT locks_first;
                locks_first := true;
                CONTINUE;
            WHEN lock_not_available OR deadlock_detected THEN
                IF is_patient OR clock_timestamp() >= deadline THEN
                    RAISE;
                END IF;
        END;

        IF clock_timestamp() - began + waited < patience_ms * interval '1 ms' THEN
            PERFORM pg_sleep_for(waited / 2 + interval '1 ms');
            waited := waited + (clock_timestamp() - began);
            CONTINUE;
        END IF;
        BEGIN
            PERFORM pg_advisory_xact_lock(turnstile, space);
            held := {schema}.held_keys(change -> 'versions', change -> 'guards');
            IF is_borrowed THEN
                RAISE SQLSTATE 'FF001';
            END IF;
        EXCEPTION WHEN SQLSTATE 'FF001' THEN
            -- No other command waits behind this one, so it joins the lock queues, where deadlocks are detected.
            is_patient := cardinality(held) > 0;
            locks_first := locks_first OR is_patient;
            held := NULL;
            waited := '0';
        END;
    END LOOP;
    IF NOT is_borrowed THEN  -- only locks were written, so the disk need not be waited for
        ignored := set_config('synchronous_commit', 'off', true);
    END IF;
END
$body$;
