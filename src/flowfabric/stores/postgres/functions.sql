-- This file is part of a migration, and so of its checksum: a change to it is a new migration.

-- A promoted standby or a restored backup may lack commits whose numbers are known elsewhere, as cached versions
-- and as cursors. So `state` records which server process and which copy of the table the counters belong to, and
-- they leap when either is another one. Timelines would not do: two standbys can choose the same one.
--
-- They leap to the clock in microseconds, which is ahead of every number that was given out, also of an earlier
-- leap that was lost. Only if the clock is behind the counters do they leap by a fixed distance.
CREATE FUNCTION {schema}.skip_lost_numbers() RETURNS void
LANGUAGE plpgsql VOLATILE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
AS $body$
DECLARE
    is_current boolean;
    latest {schema}.tick;
    target bigint;
BEGIN
    SELECT (server_started_at, table_oid) = (pg_postmaster_start_time(), tableoid) INTO STRICT is_current
    FROM {schema}.state WHERE id = 1 FOR UPDATE;
    IF is_current THEN
        RETURN;
    END IF;
    SELECT * INTO STRICT latest FROM {schema}.tick ORDER BY number DESC LIMIT 1 FOR UPDATE;
    target := floor(extract(epoch FROM clock_timestamp()) * 1000000);
    IF target <= greatest(latest.number, latest.last_event) THEN
        target := greatest(latest.number, latest.last_event) + 4294967296;
    END IF;
    UPDATE {schema}.tick SET number = target, last_event = target WHERE number = latest.number;
    UPDATE {schema}.state SET server_started_at = pg_postmaster_start_time(), table_oid = tableoid,
        skipped_events = (skipped_events + int8multirange(int8range(latest.last_event, target, '(]')))
            * int8multirange(int8range(trimmed_event, NULL, '()'))
    WHERE id = 1;
END
$body$;

-- A commit is one statement, so one round trip and one transaction: no client that was stopped half-way can
-- hold the lock. Every statement inside sees what was committed before the lock was taken, because the function
-- is volatile and the isolation level is READ COMMITTED, which opening makes sure of.
--
-- `change` has the sets of rows, see `commit_values` in records.py; where a row has bytes, it begins with their
-- position in `bytes` and their length. Drivers are slow at every element of an array, and quick at one text.
--
-- A table that was small when the planner last looked may be large now. So scans are turned off, and no table is
-- joined, which would let it walk a whole index instead: every row is reached by its key.
CREATE FUNCTION {schema}.commit_changes(
    change jsonb, bytes bytea,
    OUT conflicts text[], OUT seen_mark_ms bigint, OUT offset_ms bigint, OUT clock_ms bigint,
    OUT commit_number bigint
)
LANGUAGE plpgsql VOLATILE
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan SET jit = off
AS $body$
DECLARE
    -- Whoever waits in vain learns that nothing was written, before the client gives up not knowing.
    patience text := set_config('lock_timeout', change ->> 'lock_timeout_ms', true);
    is_current boolean;
    newest_event bigint;
    counted bigint;
    part jsonb;
    newest bigint;
    excess bigint;
BEGIN
    SELECT clock_shift_ms, (server_started_at, table_oid) = (pg_postmaster_start_time(), tableoid)
    INTO STRICT offset_ms, is_current FROM {schema}.state WHERE id = 1 FOR UPDATE;
    IF NOT is_current THEN
        PERFORM {schema}.skip_lost_numbers();
    END IF;
    SELECT number + 1, last_event, mark_ms INTO STRICT commit_number, newest_event, seen_mark_ms
    FROM {schema}.tick ORDER BY number DESC LIMIT 1
    FOR UPDATE;  -- with another isolation level it may be an old one, and the server says so here
    -- Not now(), which is when the transaction began: it may have waited long for the lock.
    clock_ms := coalesce((change ->> 'clock_ms')::bigint, floor(extract(epoch FROM clock_timestamp()) * 1000));

    conflicts := ARRAY(
        SELECT key FROM jsonb_each(change #> '{versions,record}') AS seen
        WHERE value::bigint <> coalesce((SELECT version FROM {schema}.record WHERE key = seen.key), 0)
        UNION ALL
        SELECT key FROM jsonb_each(change #> '{versions,large_record}') AS seen
        WHERE value::bigint <> coalesce((SELECT version FROM {schema}.large_record WHERE key = seen.key), 0)
        UNION ALL
        SELECT key FROM jsonb_each(change #> '{versions,ff_execution}') AS seen
        WHERE value::bigint <> coalesce((SELECT version FROM {schema}.ff_execution WHERE key = seen.key), 0)
    );
    IF cardinality(conflicts) > 0 THEN
        RETURN;
    END IF;

    IF change ? 'ff_execution' THEN
        INSERT INTO {schema}.ff_execution
        SELECT r ->> 2, commit_number, substr(bytes, (r -> 0)::int, (r -> 1)::int), r ->> 3,
            r ->> 4, r ->> 5, (r ->> 6)::bigint, r ->> 7, r ->> 8, (r ->> 9)::bigint,
            (r ->> 10)::bigint, r ->> 11, (r ->> 12)::bigint
        FROM jsonb_array_elements(change -> 'ff_execution') AS r
        ON CONFLICT (key) DO UPDATE SET (
            key, version, data, id, state, scope, sort, lane, worker, lease_expires_at,
            due_at, retention, retention_from
        ) = ROW(excluded.*);
    END IF;
    IF change ? 'record' THEN
        INSERT INTO {schema}.record SELECT r ->> 2, commit_number, substr(bytes, (r -> 0)::int, (r -> 1)::int)
        FROM jsonb_array_elements(change -> 'record') AS r
        ON CONFLICT (key) DO UPDATE SET version = excluded.version, data = excluded.data;
    END IF;
    IF change ? 'large_record' THEN
        INSERT INTO {schema}.large_record
        SELECT r ->> 2, commit_number, substr(bytes, (r -> 0)::int, (r -> 1)::int)
        FROM jsonb_array_elements(change -> 'large_record') AS r
        ON CONFLICT (key) DO UPDATE SET version = excluded.version, data = excluded.data;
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
        INSERT INTO {schema}.index_row SELECT r ->> 0, r ->> 1, (r -> 2)::bigint, r ->> 3
        FROM jsonb_array_elements(change -> 'rows_added') AS r;
    END IF;

    FOR at IN 1 .. coalesce(jsonb_array_length(change -> 'entries'), 0) LOOP
        part := change -> 'entries' -> (at - 1);
        newest_event := newest_event + (part -> 2)::int;
        INSERT INTO {schema}.log VALUES (newest_event, substr(bytes, (part -> 0)::int, (part -> 1)::int));
        INSERT INTO {schema}.log_topic SELECT jsonb_array_elements_text(part -> 3), newest_event;
    END LOOP;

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

    -- The clock never reads less than the mark, unless a forward spike has left it behind.
    INSERT INTO {schema}.tick (number, last_event, mark_ms) VALUES (commit_number, newest_event,
        CASE WHEN seen_mark_ms - (clock_ms + offset_ms) BETWEEN 1 AND (change -> 'step_back_ms_max')::bigint
            THEN seen_mark_ms ELSE clock_ms + offset_ms END);
    DELETE FROM {schema}.tick WHERE number = commit_number - 1;
    IF change ? 'notify' THEN
        PERFORM pg_notify(change #>> '{notify,0}', change #>> '{notify,1}');
    END IF;
END
$body$;

-- The head of one queue. The first row of the answer has no member, and says how many others have reservations.
CREATE FUNCTION {schema}.take(
    queue text, after_sort bigint, after_member text, wanted integer, records integer, asker text,
    reserved_ms integer, bytes_max integer
) RETURNS TABLE (sort bigint, member text, version bigint, data bytea, input_version bigint, input bytea)
LANGUAGE plpgsql VOLATILE
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan SET jit = off
AS $body$
DECLARE
    reserved text[];
    chosen text[] := '{}';
BEGIN
    IF reserved_ms > 0 THEN
        PERFORM pg_advisory_xact_lock(1181511495, pg_typeof(NULL::{schema}.reservation)::oid::integer);
    END IF;
    SELECT count(*) FILTER (WHERE held.number = 1), array_agg(held.id) INTO sort, reserved
    FROM {schema}.reservation AS r, unnest(r.members) WITH ORDINALITY AS held (id, number)
    WHERE r.scope = queue AND asker NOT IN ('', r.taker) AND r.ends_at > clock_timestamp();
    RETURN NEXT;
    FOR sort, member, version, data, input_version, input IN
        SELECT head.sort, head.id, head.version, CASE WHEN head.is_wanted THEN head.data END, p.version, p.data
        FROM (
            SELECT *, row_number() OVER () <= records AS is_wanted FROM (
                SELECT e.sort, e.id, e.key, e.version, e.data FROM {schema}.ff_execution AS e
                WHERE e.state = 'eligible' AND e.scope = queue AND (e.sort, e.id) > (after_sort, after_member)
                    AND e.id NOT IN (SELECT unnest(reserved))
                ORDER BY e.sort, e.id LIMIT wanted
            ) AS rows
        ) AS head LEFT JOIN LATERAL (
            SELECT l.version, l.data FROM {schema}.large_record AS l
            WHERE head.is_wanted AND l.key = replace(head.key, 'execution', 'payload')
                AND octet_length(l.data) <= bytes_max LIMIT 1
        ) AS p ON true
    LOOP
        chosen := chosen || member;
        RETURN NEXT;
    END LOOP;
    IF reserved_ms > 0 AND cardinality(chosen) = wanted THEN
        DELETE FROM {schema}.reservation AS r
        WHERE r.scope = queue AND (r.taker = asker OR r.ends_at < clock_timestamp());
        INSERT INTO {schema}.reservation
        VALUES (queue, asker, clock_timestamp() + reserved_ms * interval '1 millisecond', chosen);
    END IF;
END
$body$;
