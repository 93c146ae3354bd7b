SELECT pg_catalog.set_config('search_path', '', false);
CREATE SCHEMA casty_trio;
CREATE TYPE casty_trio.casty_command AS (
	action text,
	kind text,
	id text,
	body text,
	run_id text,
	call_id text,
	waits boolean,
	held_queues text[],
	queue text,
	key text,
	priority bigint,
	delay double precision,
	not_before double precision,
	retention double precision,
	reuse_id boolean,
	unique_value text,
	is_forced boolean,
	token text,
	fingerprint text,
	keep bigint,
	message bigint,
	"position" bigint,
	sender bigint,
	has_rival boolean
);
CREATE TYPE casty_trio.casty_commit AS (
	number bigint,
	last_commit bigint,
	token bigint,
	status text,
	reason text,
	state text,
	entries text,
	entry_count integer,
	events_seen integer,
	checks_events boolean,
	unread integer,
	unread_bytes integer,
	messages json,
	outcome text,
	retention double precision,
	releases boolean,
	due double precision,
	needs text,
	needs_until double precision,
	keeps_place boolean,
	moves_to text[],
	is_busy boolean,
	has_progress boolean,
	failing_since double precision,
	is_hung boolean,
	tried_by text,
	removed_messages integer[]
);
CREATE TYPE casty_trio.casty_quota AS (
	name text,
	room bigint,
	per_key bigint,
	admitted bigint,
	first_place bigint,
	keyless_turn bigint
);
CREATE TYPE casty_trio.casty_waiting AS (
	stage text,
	queue text,
	kind text,
	needs text,
	rank bigint,
	turn double precision,
	number bigint,
	key text,
	arrival double precision,
	size integer,
	source text
);
CREATE FUNCTION casty_trio.casty_absorb(_start casty_trio.casty_command) RETURNS text
    LANGUAGE plpgsql
    AS $$
DECLARE _run record;
BEGIN
    
SELECT number, id,
    (SELECT 1 FROM "casty_trio".casty_outbox o WHERE o.kind = r.kind AND o.id = r.id AND channel + 0 = 0 LIMIT 1) AS has_commands
FROM "casty_trio".casty_run r WHERE unique_value = _start.unique_value AND kind || '' = _start.kind
 INTO _run;
    IF _run.has_commands IS NULL THEN RETURN _run.id; END IF;
    UPDATE "casty_trio".casty_run SET unique_value = NULL WHERE number = _run.number;
    RETURN NULL;
END $$;
CREATE FUNCTION casty_trio.casty_add_event(_number bigint, _action text, _body bytea, _call_id text, _verdict text) RETURNS bigint[]
    LANGUAGE plpgsql
    AS $$
DECLARE _run record;
BEGIN
    SELECT stage, queue, key, event_count INTO _run FROM "casty_trio".casty_run WHERE number = _number AND stage <> 'ended' FOR UPDATE;
    IF NOT FOUND THEN RETURN NULL; END IF;
    INSERT INTO "casty_trio".casty_run_event (run, position, at, action, call_id, verdict, body)
    VALUES (
        _number, "casty_trio".casty_last_event(_number, _run.event_count) + 1, date_part('epoch', now()), _action, _call_id, _verdict, coalesce(_body, '')
    );
    IF _run.stage IN ('sleeping', 'ready', 'returning', 'blocked') THEN
        UPDATE "casty_trio".casty_run SET stage = 'woken', rank = 0, turn = date_part('epoch', now()) WHERE number = _number;
    END IF;
    IF _run.stage IN ('returning', 'blocked') THEN PERFORM "casty_trio".casty_promote_keys(_run.queue, ARRAY[_run.key]); END IF;
    RETURN ARRAY[_number];
END $$;
CREATE FUNCTION casty_trio.casty_add_queues(_names text[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
BEGIN
    INSERT INTO "casty_trio".casty_queue (name) SELECT new FROM (SELECT DISTINCT unnest(_names) ORDER BY 1 OFFSET 0) AS w(new)
    WHERE new <> '' AND (SELECT 1 FROM "casty_trio".casty_queue WHERE name = new) IS NULL -- a conflict would wait for a take
    ON CONFLICT DO NOTHING;
END $$;
CREATE FUNCTION casty_trio.casty_add_runs(_starts casty_trio.casty_command[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM "casty_trio".casty_add_queues(ARRAY(SELECT queue FROM unnest(_starts)));
    WITH new AS MATERIALIZED (
        SELECT kind, id, run_id, queue, key, priority, body, retention, unique_value, nextval('"casty_trio".casty_run_number_seq') AS number,
            CASE WHEN waits THEN sender END AS parent,
            nullif(greatest(date_part('epoch', now()), date_part('epoch', now()) + delay, not_before), date_part('epoch', now())) AS due, coalesce((
                SELECT arrival FROM "casty_trio".casty_run WHERE queue <> '' AND stage IN ('new', 'first', 'behind', 'returning', 'blocked') AND queue = w.queue AND arrival > date_part('epoch', now())
                ORDER BY arrival DESC LIMIT 1 -- a clock that has jumped back must not reorder a queue
            ), date_part('epoch', now())) AS arrival
        FROM unnest(_starts) AS w
    )
    INSERT INTO "casty_trio".casty_run (
        kind, id, number, run_id, queue, key, unique_value, parent, priority, rank, start, retention, started, changed,
        due, arrival, turn, stage
    )
    SELECT kind, id, number, run_id, queue, key, nullif(unique_value, ''), parent, priority, -priority,
        decode(body, 'base64'), retention, date_part('epoch', now()), date_part('epoch', now()), due,
        coalesce(due, arrival), CASE WHEN queue = '' OR key = '' THEN arrival ELSE number END,
        CASE WHEN due IS NOT NULL THEN 'delayed' WHEN queue = '' OR key = '' THEN 'new'
            WHEN row_number() OVER (PARTITION BY queue, key, kind, due ORDER BY number) > 1 THEN 'behind'
            WHEN "casty_trio".casty_pin_fifo(queue, key, kind, arrival, number) THEN 'behind' ELSE 'first' END
    FROM new ORDER BY kind, id;
END $$;
CREATE FUNCTION casty_trio.casty_add_tokens(_commands casty_trio.casty_command[], _verdict text) RETURNS void
    LANGUAGE plpgsql
    AS $$
BEGIN
    INSERT INTO "casty_trio".casty_reply (ask, reply, at, message)
    SELECT CASE _verdict WHEN 'done' THEN split_part(token, '#', 1) ELSE token END,
        convert_to(_verdict || ' ', 'UTF8') || decode(fingerprint, 'base64'), coalesce((SELECT seconds FROM "casty_trio".casty_age WHERE id = 1), 0) + keep, message
    FROM unnest(_commands) WHERE token <> '' ORDER BY token;
END $$;
CREATE FUNCTION casty_trio.casty_apply(_json json) RETURNS text[]
    LANGUAGE plpgsql
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_incremental_sort TO 'off'
    AS $$
DECLARE _commands "casty_trio".casty_command[]; _positions bigint[]; _are_new boolean[];
BEGIN
    SELECT array_agg(w), array_agg(position) FILTER (WHERE position <> 0) INTO _commands, _positions
    FROM json_populate_recordset(json_populate_record(NULL::"casty_trio".casty_command, '{"action":"start","kind":"","id":"","body":"","run_id":"","call_id":"","waits":false,"held_queues":[],"queue":"","key":"","priority":0,"delay":0.0,"not_before":0.0,"retention":0.0,"reuse_id":false,"unique_value":"","is_forced":false,"token":"","fingerprint":"","keep":0,"message":0,"position":0}'), _json) AS w;
    IF _positions IS NOT NULL THEN
        PERFORM FROM "casty_trio".casty_outbox WHERE position = ANY(_positions) ORDER BY position FOR UPDATE;
    END IF;
    LOOP BEGIN
        _are_new := "casty_trio".casty_are_new(_commands);
        IF false = ANY(_are_new) THEN PERFORM "casty_trio".casty_lock(NULL, _commands, NULL); END IF;
        RETURN "casty_trio".casty_apply_locked(_commands, _are_new);
    EXCEPTION WHEN lock_not_available OR unique_violation THEN
        IF clock_timestamp() > now() + interval '2 seconds' THEN RAISE; END IF;
        PERFORM pg_sleep(random() / 100);
    END; END LOOP;
END $$;
CREATE FUNCTION casty_trio.casty_apply_locked(_commands casty_trio.casty_command[], _are_new boolean[], OUT _results text[]) RETURNS text[]
    LANGUAGE plpgsql
    SET lock_timeout TO '50ms'
    AS $$
DECLARE _command "casty_trio".casty_command; _new "casty_trio".casty_command[]; _index integer := 0; _result record; _touched bigint[];
BEGIN
    _results := array_fill('done 0'::text, ARRAY[cardinality(_are_new)]);
    FOREACH _command IN ARRAY coalesce(_commands, '{}') LOOP
        _index := _index + 1;
        IF _are_new[_index] THEN _new := array_append(_new, _command); CONTINUE; END IF;
        IF _new IS NOT NULL THEN PERFORM "casty_trio".casty_deliver_new(_new); _new := NULL; END IF;
        _result := "casty_trio".casty_deliver(_command);
        _results[_index] := _result._fields;
        _touched := _touched || _result._touched;
    END LOOP;
    IF _new IS NOT NULL THEN PERFORM "casty_trio".casty_deliver_new(_new); END IF;
    PERFORM "casty_trio".casty_settle(_touched);
END $$;
CREATE FUNCTION casty_trio.casty_are_new(_commands casty_trio.casty_command[]) RETURNS boolean[]
    LANGUAGE plpgsql
    AS $$
BEGIN
    RETURN ARRAY(
        SELECT action = 'start' AND has_rival IS NULL
            AND (SELECT 1 FROM "casty_trio".casty_run WHERE (kind, id) = (w.kind, w.id)) IS NULL
            AND (unique_value = '' OR (SELECT 1 FROM "casty_trio".casty_run WHERE unique_value = w.unique_value LIMIT 1) IS NULL)
            AND (token = '' OR (SELECT 1 FROM "casty_trio".casty_reply WHERE ask = token) IS NULL)
            AND (token = '' OR (SELECT 1 FROM "casty_trio".casty_reply WHERE ask = split_part(token, '#', 1)) IS NULL)
            AND (position = 0 OR (SELECT 1 FROM "casty_trio".casty_outbox WHERE position = w.position) IS NOT NULL)
        FROM unnest(_commands) AS w
    );
END $$;
CREATE FUNCTION casty_trio.casty_bytes(_numbers bigint[]) RETURNS bigint
    LANGUAGE plpgsql STRICT
    AS $$
BEGIN
    RETURN sum(length(start) + coalesce(length(state), 0)) FROM "casty_trio".casty_run WHERE number = ANY(_numbers);
END $$;
CREATE FUNCTION casty_trio.casty_cancel(_command casty_trio.casty_command, _number bigint, OUT _has_ended boolean, OUT _touched bigint[]) RETURNS record
    LANGUAGE plpgsql
    AS $$
DECLARE _run record;
BEGIN
    SELECT number, run_id, stage, queue, key, place, owner, retention, unread, unread_bytes, state IS NOT NULL AS has_state, kind INTO _run FROM "casty_trio".casty_run WHERE number = _number AND stage <> 'ended' FOR UPDATE;
    IF NOT FOUND THEN RETURN; END IF;
    _has_ended := NOT _run.has_state AND _run.owner = 0;
    IF _command.is_forced AND NOT _has_ended THEN
        PERFORM FROM "casty_trio".casty_worker JOIN "casty_trio".casty_member USING (uid)
        WHERE uid = _run.owner OR (NOT is_stopping AND kinds::jsonb @> to_jsonb(_run.kind));
        _has_ended := NOT FOUND;
    END IF;
    IF NOT _has_ended THEN
        _touched := "casty_trio".casty_add_event(_number, 'cancel', decode(_command.body, 'base64'), '', NULL);
        RETURN;
    END IF;
    UPDATE "casty_trio".casty_run SET stage = 'ended', owner = 0, place = NULL, due = NULL, failing_since = NULL, is_hung = false, tried_by = '',
    unique_value = NULL, status = 'cancelled', reason = '', changed = date_part('epoch', now()), expires = date_part('epoch', now()) + retention,
        outcome = CASE WHEN _run.has_state THEN decode('80', 'hex') END
    WHERE number = _number;
    _touched := "casty_trio".casty_notify_waiters(ARRAY[_number], 'ended');
    IF _run.key <> '' THEN _touched := _touched || _number; END IF;
END $$;
CREATE FUNCTION casty_trio.casty_change(_command casty_trio.casty_command, OUT _verdict text, OUT _owner bigint, OUT _absorbed_by text, OUT _touched bigint[]) RETURNS record
    LANGUAGE plpgsql
    AS $$
DECLARE
    _run record; _action text := _command.action; _body bytea := decode(_command.body, 'base64'); _known bytea;
    _has_ended boolean; _descendant bigint;
BEGIN
    SELECT number, run_id, stage, queue, key, place, owner, retention, unread, unread_bytes, state IS NOT NULL AS has_state INTO _run FROM "casty_trio".casty_run WHERE (kind, id) = (_command.kind, _command.id) FOR UPDATE;
    _owner := coalesce(_run.owner, 0);
    IF _command.token <> '' THEN
        _known := coalesce(
            (SELECT reply FROM "casty_trio".casty_reply WHERE ask = split_part(_command.token, '#', 1)),
            (SELECT reply FROM "casty_trio".casty_reply WHERE ask = _command.token)
        );
    END IF;
    IF _known IS NOT NULL THEN
        _verdict := CASE _known WHEN 'done '::bytea || decode(_command.fingerprint, 'base64') THEN 'done'
            WHEN 'exists '::bytea || decode(_command.fingerprint, 'base64') THEN 'exists' ELSE 'mismatch' END;
        RETURN;
    END IF;
    _verdict := 'done';
    IF _action = 'start' THEN
        IF _run.number IS NULL OR (_run.run_id <> _command.run_id AND _command.reuse_id AND _run.stage = 'ended') THEN
            IF _command.unique_value <> '' THEN _absorbed_by := "casty_trio".casty_absorb(_command); END IF;
            IF _absorbed_by IS NOT NULL THEN _verdict := 'absorbed'; RETURN; END IF;
            IF _run.number IS NOT NULL THEN PERFORM "casty_trio".casty_free_ids(ARRAY[_run.number]); END IF;
            PERFORM "casty_trio".casty_add_runs(ARRAY[_command]);
        ELSIF _run.run_id <> _command.run_id THEN
            _verdict := 'exists';
        END IF;
    ELSIF _run.number IS NULL OR _command.run_id NOT IN ('', _run.run_id) THEN
        _verdict := 'unknown';
    ELSIF _action = 'delete' THEN
        PERFORM "casty_trio".casty_remove_runs(ARRAY[_run.number]);
        PERFORM "casty_trio".casty_promote_keys(_run.queue, ARRAY[_run.key]);
        _touched := "casty_trio".casty_notify_waiters(ARRAY[_run.number], 'unknown');
    ELSIF _action = 'retry' THEN
        _verdict := "casty_trio".casty_retry(_command, _run.number);
    ELSIF _run.stage = 'ended' THEN
        _verdict := 'ended';
    ELSIF _action = 'send' AND _command.position = 0
        AND "casty_trio".casty_is_full(_run.number, _run.unread, _run.unread_bytes + length(_body))
    THEN
        _verdict := 'full';
    ELSIF _action = 'cancel' THEN
        SELECT * INTO _has_ended, _touched FROM "casty_trio".casty_cancel(_command, _run.number);
        IF _has_ended AND _run.has_state THEN
            FOREACH _descendant IN ARRAY "casty_trio".casty_descendants(_run.number, false) LOOP
                _touched := _touched || ("casty_trio".casty_cancel(_command, _descendant))._touched;
            END LOOP;
        END IF;
    ELSIF _action = 'send' OR (_action <> 'watch' AND _run.place IS NOT NULL) THEN
        _touched := "casty_trio".casty_add_event(
            _run.number, _action, _body, CASE _action WHEN 'reply' THEN _command.call_id ELSE '' END, NULL
        );
    END IF;
    IF _command.token <> '' AND _verdict IN ('done', 'exists') THEN
        PERFORM "casty_trio".casty_add_tokens(ARRAY[_command], _verdict);
    END IF;
END $$;
CREATE FUNCTION casty_trio.casty_check_claims(_uid bigint, _commits casty_trio.casty_commit[], _held bigint[], OUT _lost bigint[], OUT _taken bigint[]) RETURNS record
    LANGUAGE plpgsql
    AS $$
BEGIN
    WITH owned AS MATERIALIZED (SELECT number, last_commit, place FROM "casty_trio".casty_run WHERE stage = 'held' AND owner = _uid)
    SELECT ARRAY(SELECT unnest(_held) EXCEPT SELECT number FROM owned), ARRAY(
        SELECT number FROM owned WHERE number NOT IN (SELECT unnest(_held) UNION ALL SELECT number FROM unnest(_commits))
            OR (number, last_commit) IN (SELECT number, token FROM unnest(_commits) WHERE releases) -- and taken again
        ORDER BY place, number
    ) INTO _lost, _taken;
END $$;
CREATE FUNCTION casty_trio.casty_choose(_heads casty_trio.casty_waiting[], _served text[], _queues text[], _quotas casty_trio.casty_quota[], _kinds jsonb) RETURNS casty_trio.casty_waiting
    LANGUAGE plpgsql
    AS $$
DECLARE _best "casty_trio".casty_waiting; _run "casty_trio".casty_waiting;
BEGIN
    IF cardinality(_heads) = 1 THEN RETURN _heads[1]; END IF;
    SELECT * INTO _best FROM unnest(_heads) ORDER BY array_position('{woken,ready}', stage),
        CASE stage WHEN 'ready' THEN rank END,
        CASE WHEN stage <> 'woken' THEN array_position(_served, source) END NULLS FIRST, stage <> 'returning', rank,
        CASE stage WHEN 'new' THEN greatest(number, (_quotas[array_position(_queues, queue)]).keyless_turn) ELSE turn END,
        number
    LIMIT 1;
    IF _best.stage = 'returning' THEN -- at equal priority, retries and new runs take turns
        _heads := ARRAY(SELECT f FROM unnest(_heads) AS f WHERE queue = _best.queue AND stage IN ('new', 'first'));
        IF cardinality(_heads) = 0 THEN RETURN _best; END IF;
        _run := "casty_trio".casty_choose(_heads, _served, _queues, _quotas, _kinds);
        IF (_run.rank, coalesce(array_position(_served, "casty_trio".casty_turn_in_queue(_run, _kinds)), 0))
            < (_best.rank, coalesce(array_position(_served, "casty_trio".casty_turn_in_queue(_best, _kinds)), 0))
        THEN RETURN _run; END IF;
    END IF;
    IF _best.stage <> 'new' THEN RETURN _best; END IF;
    FOREACH _run IN ARRAY _heads LOOP -- it is the turn of the runs without a key: their arrivals decide between their types
        IF (_run.stage, _run.source, _run.rank) = (_best.stage, _best.source, _best.rank)
            AND (_run.turn, _run.number) < (_best.turn, _best.number)
        THEN _best := _run; END IF;
    END LOOP;
    RETURN _best;
END $$;
CREATE FUNCTION casty_trio.casty_choose_for_slots(_heads casty_trio.casty_waiting[], _served text[], _queues text[], _quotas casty_trio.casty_quota[], _kinds jsonb, OUT _run casty_trio.casty_waiting, OUT _turns text[]) RETURNS record
    LANGUAGE plpgsql
    AS $$
DECLARE _rival "casty_trio".casty_waiting := "casty_trio".casty_choose(_heads, _served, _queues, _quotas, _kinds); _slots text[];
BEGIN
    _run := _rival;
    _turns := ARRAY[_run.source];
    _slots := "casty_trio".casty_slots(_run, _kinds);
    IF _slots = '{}' THEN RETURN; END IF;
    IF cardinality(_heads) > 1 THEN
        SELECT * INTO _rival FROM unnest(_heads) WHERE needs = ANY(_slots) OR jsonb_exists_any(_kinds->kind, _slots)
        ORDER BY rank, array_position(_served, (_kinds->>kind) || source) NULLS FIRST, number LIMIT 1;
    END IF;
    _turns := _turns || ((_kinds->>_rival.kind) || _rival.source);
    IF _rival.source = _run.source THEN RETURN; END IF;
    _heads := ARRAY(SELECT f FROM unnest(_heads) AS f WHERE source = _rival.source);
    _run := "casty_trio".casty_choose(_heads, _served, _queues, _quotas, _kinds);
END $$;
CREATE FUNCTION casty_trio.casty_commit_runs(_uid bigint, _commits casty_trio.casty_commit[], OUT _verdicts text[], OUT _stored bigint[], OUT _touched bigint[]) RETURNS record
    LANGUAGE plpgsql
    AS $$
DECLARE
    _commit "casty_trio".casty_commit; _run record; _accepted "casty_trio".casty_commit[]; _ended bigint[]; _queues text[]; _keys text[];
    _position integer;
BEGIN
    FOR _run IN SELECT w, r.* FROM unnest(_commits) AS w LEFT JOIN LATERAL (
        SELECT owner, last_commit, event_count, events_seen, queue, key FROM "casty_trio".casty_run WHERE number = w.number FOR UPDATE
    ) AS r ON true LOOP
        _commit := _run.w;
        IF _commit.entry_count > 0 AND _run.event_count > _commit.events_seen THEN
            PERFORM FROM "casty_trio".casty_run_event WHERE run = _commit.number AND position > _commit.events_seen AND action = 'cancel';
            _commit.checks_events := _commit.checks_events OR FOUND;
        END IF;
        _verdicts := _verdicts || CASE WHEN _run.last_commit = _commit.token THEN 'accepted'
            WHEN (_run.owner, _run.last_commit) IS DISTINCT FROM (_uid, _commit.last_commit) THEN 'lost'
            WHEN _commit.checks_events AND _run.event_count > _commit.events_seen THEN 'events' ELSE 'accepted' END;
        CONTINUE WHEN _verdicts[cardinality(_verdicts)] <> 'accepted' OR _run.last_commit = _commit.token;
        _accepted := _accepted || _commit;
        _stored := _stored || _commit.number;
        IF _commit.outcome IS NOT NULL THEN _ended := _ended || _commit.number; END IF;
        IF _run.key <> '' AND NOT _commit.keeps_place THEN
            _queues := _queues || _run.queue;
            _keys := _keys || _run.key;
        END IF;
        IF _commit.state IS NOT NULL AND _commit.events_seen > _run.events_seen THEN
            DELETE FROM "casty_trio".casty_run_event
            WHERE run = _commit.number AND position BETWEEN _run.events_seen AND _commit.events_seen AND action <> 'send';
        END IF;
        FOREACH _position IN ARRAY _commit.removed_messages LOOP -- with ANY, the plan might read the whole inbox
            DELETE FROM "casty_trio".casty_run_event WHERE run = _commit.number AND position = _position;
        END LOOP;
        IF _commit.messages IS NOT NULL THEN
            INSERT INTO "casty_trio".casty_message (kind, id, message, channel, name, due)
            SELECT m->>0, m->>1, decode(m->>2, 'base64'), (m->>3)::bigint, '', now()
            FROM json_array_elements(_commit.messages) AS m;
        END IF;
    END LOOP;
    IF _stored IS NOT NULL THEN _touched := "casty_trio".casty_store_commits(_accepted, _stored); END IF;
    IF _ended IS NOT NULL THEN _touched := _touched || "casty_trio".casty_notify_waiters(_ended, 'ended'); END IF;
    IF _keys IS NOT NULL THEN
        PERFORM "casty_trio".casty_promote_keys(queue, array_agg(key ORDER BY n))
        FROM unnest(_queues, _keys) WITH ORDINALITY AS w(queue, key, n) GROUP BY queue;
    END IF;
END $$;
CREATE FUNCTION casty_trio.casty_deliver(_command casty_trio.casty_command, OUT _fields text, OUT _touched bigint[]) RETURNS record
    LANGUAGE plpgsql
    AS $_$
DECLARE _message bytea; _result record; _error text;
BEGIN
    IF _command.position <> 0 THEN
        DELETE FROM "casty_trio".casty_outbox WHERE position = _command.position RETURNING message INTO _message;
        IF NOT FOUND THEN _fields := 'skipped 0'; RETURN; END IF;
    END IF;
    _result := "casty_trio".casty_change(_command);
    _error := $errors${"unknown":"UnknownWorkflowError: there is no such workflow","child":"InvalidCallError: a child cannot be retried"}$errors$::jsonb->>_result._verdict;
    IF _message IS NOT NULL AND _error IS NOT NULL AND _command.action <> 'reply' THEN
        INSERT INTO "casty_trio".casty_message (kind, id, message, error, channel, name, due, set_aside)
        VALUES (_command.kind, _command.id, _message, _error, 0, '', now(), 1);
    END IF;
    _touched := _result._touched;
    _fields := concat_ws(' ', _result._verdict, _result._owner, _result._absorbed_by);
END $_$;
CREATE FUNCTION casty_trio.casty_deliver_new(_starts casty_trio.casty_command[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM "casty_trio".casty_add_runs(_starts), "casty_trio".casty_add_tokens(_starts, 'done');
    DELETE FROM "casty_trio".casty_outbox WHERE position = ANY(ARRAY(SELECT position FROM unnest(_starts) WHERE position <> 0));
END $$;
CREATE FUNCTION casty_trio.casty_descendants(_number bigint, _has_ended boolean) RETURNS bigint[]
    LANGUAGE plpgsql
    AS $$
BEGIN
    RETURN ARRAY(
WITH RECURSIVE family(member, has_ended) AS (
    SELECT number, stage = 'ended' FROM "casty_trio".casty_run WHERE parent = _number
    UNION ALL SELECT number, stage = 'ended' FROM family CROSS JOIN LATERAL (SELECT number, stage FROM "casty_trio".casty_run WHERE parent = member OFFSET 0) AS children
) SELECT member FROM family WHERE has_ended = _has_ended ORDER BY 1
);
END $$;
CREATE FUNCTION casty_trio.casty_end_timers() RETURNS void
    LANGUAGE plpgsql
    AS $$
DECLARE _numbers bigint[]; _turns bigint[];
BEGIN
    UPDATE "casty_trio".casty_run SET needs = '', needs_until = NULL WHERE number = ANY(ARRAY(
        SELECT number FROM "casty_trio".casty_run WHERE needs_until <= date_part('epoch', now()) LIMIT 1000 FOR UPDATE SKIP LOCKED
    ));
    SELECT array_agg(number), array_agg(CASE WHEN is_first THEN nextval('"casty_trio".casty_run_number_seq') END) INTO _numbers, _turns FROM (
        SELECT number, place IS NULL AND queue <> '' AND key <> '' AS is_first FROM "casty_trio".casty_run
        WHERE stage IN ('delayed', 'sleeping') AND due IS NOT NULL AND due <= date_part('epoch', now()) ORDER BY due, number LIMIT 1000 FOR UPDATE SKIP LOCKED
    ) AS due;
    UPDATE "casty_trio".casty_run SET turn = coalesce(_turns[array_position(_numbers, number)], due), stage = CASE
        WHEN place > 0 THEN 'ready' WHEN place = 0 THEN 'returning'
        WHEN queue <> '' AND key <> '' THEN 'first' ELSE 'new' END
    WHERE number = ANY(_numbers);
END $$;
CREATE FUNCTION casty_trio.casty_exchange(_uid bigint, _commit_json json, _command_json json, _take jsonb, _held bigint[], _served text[]) RETURNS json
    LANGUAGE plpgsql
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_incremental_sort TO 'off'
    AS $$
DECLARE
    _commits "casty_trio".casty_commit[] := ARRAY(SELECT w FROM json_populate_recordset(NULL::"casty_trio".casty_commit, _commit_json) AS w);
    _commands "casty_trio".casty_command[] := ARRAY(SELECT w FROM json_populate_recordset(json_populate_record(NULL::"casty_trio".casty_command, '{"action":"start","kind":"","id":"","body":"","run_id":"","call_id":"","waits":false,"held_queues":[],"queue":"","key":"","priority":0,"delay":0.0,"not_before":0.0,"retention":0.0,"reuse_id":false,"unique_value":"","is_forced":false,"token":"","fingerprint":"","keep":0,"message":0,"position":0}'), _command_json) AS w);
    _lost bigint[];
BEGIN
    IF NOT EXISTS (SELECT FROM "casty_trio".casty_writer WHERE uid = _uid) THEN
        RETURN json_build_object('result', json_build_object(
            'now', date_part('epoch', now()), 'is_member', false, 'lost', coalesce(_held, '{}'),
            'verdicts', array_fill('lost'::text, ARRAY[cardinality(_commits)])
        ));
    END IF;
    -- A take need not wait for the disk: a step starts only after a later commit, which fails if the take was lost.
    IF cardinality(_commits) = 0 THEN SET LOCAL synchronous_commit = off; END IF;
    IF _held IS NOT NULL THEN _lost := ARRAY(
SELECT uid FROM (
WITH RECURSIVE owners(uid) AS (
    SELECT (SELECT owner FROM "casty_trio".casty_run WHERE stage = 'held' ORDER BY owner LIMIT 1)
    UNION ALL SELECT (SELECT owner FROM "casty_trio".casty_run WHERE stage = 'held' AND owner > uid ORDER BY owner LIMIT 1)
    FROM owners WHERE uid IS NOT NULL
) SELECT uid FROM owners WHERE uid IS NOT NULL
) AS found UNION SELECT uid FROM "casty_trio".casty_worker EXCEPT SELECT uid FROM "casty_trio".casty_member
 ORDER BY 1); END IF;
    LOOP BEGIN
        IF cardinality(_commits) > 0 OR _lost <> '{}' THEN PERFORM "casty_trio".casty_lock(_commits, _commands, _lost); END IF;
        RETURN "casty_trio".casty_exchange_locked(_uid, _commits, _commands, _take, _held, _served, _lost);
    EXCEPTION WHEN lock_not_available OR unique_violation THEN
        IF clock_timestamp() > now() + interval '2 seconds' THEN RAISE; END IF;
        PERFORM pg_sleep(random() / 100);
    END; END LOOP;
END $$;
CREATE FUNCTION casty_trio.casty_exchange_locked(_uid bigint, _commits casty_trio.casty_commit[], _commands casty_trio.casty_command[], _take jsonb, _held bigint[], _served text[], _lost_workers bigint[]) RETURNS json
    LANGUAGE plpgsql
    SET lock_timeout TO '50ms'
    AS $$
DECLARE
    _lost bigint[]; _taken bigint[]; _verdicts text[]; _stored bigint[]; _touched bigint[]; _with_events bigint[];
    _owners bigint[]; _next_due float8; _result record;
BEGIN
    IF _held IS NOT NULL THEN SELECT * INTO _lost, _taken FROM "casty_trio".casty_check_claims(_uid, _commits, _held); END IF;
    IF cardinality(_commits) > 0 THEN
        SELECT * INTO _verdicts, _stored, _touched FROM "casty_trio".casty_commit_runs(_uid, _commits);
        IF cardinality(_commands) > 0 THEN
            _touched := _touched || "casty_trio".casty_send(ARRAY(SELECT w FROM unnest(_commands) AS w WHERE sender = ANY(_stored)));
        END IF;
        _owners := "casty_trio".casty_settle(_touched);
        _with_events := ARRAY(SELECT DISTINCT run FROM "casty_trio".casty_run_event WHERE run = ANY(ARRAY(
            SELECT number FROM unnest(_commits) WITH ORDINALITY
            WHERE outcome IS NOT NULL AND _verdicts[ordinality] = 'accepted'
        )));
    END IF;
    IF _lost_workers <> '{}' THEN PERFORM "casty_trio".casty_free_runs(uid) FROM unnest(_lost_workers) AS uid; END IF;
    _with_events := _with_events || ARRAY(SELECT number FROM "casty_trio".casty_run WHERE owner <> 0 AND event_count > events_seen AND owner = _uid);
    IF _take <> 'null' THEN
        _next_due := "casty_trio".casty_first_timer();
        IF _next_due <= date_part('epoch', now()) THEN
            PERFORM "casty_trio".casty_end_timers();
            _next_due := "casty_trio".casty_first_timer();
        END IF;
        _result := "casty_trio".casty_take(_uid, _take, coalesce("casty_trio".casty_bytes(_taken), 0), _next_due <= date_part('epoch', now()), _served);
        _taken := _taken || _result._taken;
        _served := _result._served;
        IF _result._has_rest OR _next_due <= date_part('epoch', now()) THEN _next_due := date_part('epoch', now()) + 0.01; END IF;
    END IF;
    RETURN json_strip_nulls(json_build_object(
        'taken', _taken, 'with_events', _with_events, 'served', _served, 'result', json_build_object(
            'now', date_part('epoch', now()), 'verdicts', _verdicts, 'lost', _lost, 'next_due', nullif(_next_due, 'Infinity'),
            'owners', ARRAY(SELECT uid FROM unnest(_owners) AS uid WHERE uid NOT IN (0, _uid)),
            'has_woken', 0 = ANY(_owners)
        )
    ));
END $$;
CREATE FUNCTION casty_trio.casty_fifo_heads(_queue text, _key text, _fifo text DEFAULT ''::text, _arrival double precision DEFAULT 0, _number bigint DEFAULT 0, _until text DEFAULT 'z'::text) RETURNS casty_trio.casty_waiting[]
    LANGUAGE plpgsql
    AS $$
DECLARE _head record; _heads "casty_trio".casty_waiting[] := '{}';
BEGIN
    LOOP
        SELECT (CASE stage WHEN 'delayed' THEN 'd' WHEN 'blocked' THEN 'b' ELSE 'n' END || kind) AS fifo, (stage, queue, kind, needs, rank, turn, number, key, arrival, length(start) + coalesce(length(state), 0),
    CASE stage WHEN 'ready' THEN 's' || needs || ' ' ELSE '' END
        || CASE queue WHEN '' THEN 't' || kind ELSE 'q' || queue END)::"casty_trio".casty_waiting AS run INTO _head FROM "casty_trio".casty_run
        WHERE key <> '' AND stage IN ('delayed', 'first', 'behind', 'blocked') AND queue = _queue AND key = _key
            AND ((CASE stage WHEN 'delayed' THEN 'd' WHEN 'blocked' THEN 'b' ELSE 'n' END || kind), arrival, number) > (_fifo, _arrival, _number) AND (CASE stage WHEN 'delayed' THEN 'd' WHEN 'blocked' THEN 'b' ELSE 'n' END || kind) < _until
        ORDER BY (CASE stage WHEN 'delayed' THEN 'd' WHEN 'blocked' THEN 'b' ELSE 'n' END || kind), arrival, number LIMIT 1;
        IF NOT FOUND THEN RETURN _heads; END IF;
        _fifo := _head.fifo;
        _arrival := 'NaN'; -- greater than all times
        _heads := _heads || _head.run;
    END LOOP;
END $$;
CREATE FUNCTION casty_trio.casty_first_timer() RETURNS double precision
    LANGUAGE plpgsql
    AS $$
BEGIN
    RETURN least(
        (SELECT due FROM "casty_trio".casty_run WHERE stage IN ('delayed', 'sleeping') AND due IS NOT NULL ORDER BY due LIMIT 1),
        (SELECT needs_until FROM "casty_trio".casty_run WHERE needs_until IS NOT NULL ORDER BY needs_until LIMIT 1)
    );
END $$;
CREATE FUNCTION casty_trio.casty_follower(_run casty_trio.casty_waiting) RETURNS casty_trio.casty_waiting[]
    LANGUAGE plpgsql
    AS $$
BEGIN
    SELECT stage, queue, kind, needs, rank, turn, number, key, arrival, length(start) + coalesce(length(state), 0),
    CASE stage WHEN 'ready' THEN 's' || needs || ' ' ELSE '' END
        || CASE queue WHEN '' THEN 't' || kind ELSE 'q' || queue END INTO _run FROM "casty_trio".casty_run
    WHERE stage || '' IN ('woken', 'ready', 'returning', 'new', 'first') AND (stage, queue, kind, needs) = (_run.stage, _run.queue, _run.kind, _run.needs)
        AND (rank, turn, number) > (_run.rank, _run.turn, _run.number)
    ORDER BY rank, turn, number LIMIT 1;
    RETURN CASE WHEN FOUND THEN ARRAY[_run] END;
END $$;
CREATE FUNCTION casty_trio.casty_free_ids(_numbers bigint[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM "casty_trio".casty_settle(array_agg(number)) FROM "casty_trio".casty_run WHERE number = ANY(_numbers) AND changed = date_part('epoch', now());
    PERFORM "casty_trio".casty_remove_runs(_numbers);
END $$;
CREATE FUNCTION casty_trio.casty_free_runs(_uid bigint) RETURNS void
    LANGUAGE plpgsql
    AS $$
DECLARE _was_stopping boolean; _busy integer; _suspects integer;
BEGIN
    DELETE FROM "casty_trio".casty_worker WHERE uid = _uid RETURNING is_stopping INTO _was_stopping;
    SELECT count(*), count(nullif(crashes, 0)) INTO _busy, _suspects FROM "casty_trio".casty_run
    WHERE stage = 'held' AND owner = _uid AND is_busy;
    UPDATE "casty_trio".casty_run SET crashes = crashes + 1, crowd = CASE crashes WHEN 0 THEN _busy ELSE _suspects END,
        lone_crashes = lone_crashes + (CASE crashes WHEN 0 THEN _busy ELSE _suspects END = 1)::int
    WHERE stage = 'held' AND owner = _uid AND is_busy AND _was_stopping IS NOT true;
    UPDATE "casty_trio".casty_run SET stage = CASE WHEN place > 0 THEN 'ready'
    WHEN event_count > events_seen OR status = 'paused' THEN 'woken' ELSE 'returning' END, owner = 0, is_busy = false, is_hung = false, needs = '',
        due = date_part('epoch', now()), turn = date_part('epoch', now()), arrival = date_part('epoch', now()), rank = -priority
    WHERE stage = 'held' AND owner = _uid;
END $$;
CREATE FUNCTION casty_trio.casty_hold(_uid bigint, _numbers bigint[], _places bigint[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
BEGIN
    IF _numbers = '{}' THEN RETURN; END IF;
    UPDATE "casty_trio".casty_run SET stage = 'held', owner = _uid, is_busy = true, needs_until = NULL, unique_value = NULL,
        needs = CASE stage WHEN 'first' THEN '' ELSE needs END,
        place = coalesce(_places[array_position(_numbers, number)], place),
        status = CASE WHEN status = 'queued' AND coalesce(_places[array_position(_numbers, number)], place) > 0
            THEN 'running' ELSE status END
    WHERE number = ANY(_numbers) AND owner = 0;
END $$;
CREATE FUNCTION casty_trio.casty_hold_back(_quota casty_trio.casty_quota, _run casty_trio.casty_waiting, _kinds jsonb, _full text[]) RETURNS text
    LANGUAGE plpgsql
    AS $$
DECLARE
    _now float8 := date_part('epoch', clock_timestamp()); -- the run may be newer than now()
    _reserved integer := 0;
    _head "casty_trio".casty_waiting; _needs text;
BEGIN
    IF NOT "casty_trio".casty_key_has_room(_quota, _run.key, _run.stage = 'first') THEN RETURN ''; END IF;
    IF _run.stage = 'returning' THEN RETURN NULL; END IF;
    FOREACH _head IN ARRAY "casty_trio".casty_fifo_heads(_run.queue, _run.key) LOOP
        CONTINUE WHEN _head.stage = 'blocked' OR (_head.stage = 'delayed' AND _head.arrival > _now);
        CONTINUE WHEN (_head.arrival, _head.number) >= (_run.arrival, _run.number);
        IF _quota.per_key = 1 OR _head.kind = _run.kind THEN RETURN ''; END IF;
        CONTINUE WHEN NOT jsonb_exists(_kinds, _head.kind);
        IF NOT jsonb_exists_any(_kinds->_head.kind, _full) THEN _needs := coalesce(_needs, 'after/' || _head.kind); END IF;
        _reserved := _reserved + 1;
    END LOOP;
    IF _needs IS NOT NULL OR _reserved = 0 THEN RETURN _needs; END IF;
    _quota.per_key := _quota.per_key - _reserved;
    RETURN CASE WHEN _quota.per_key <= 0 THEN '' WHEN NOT "casty_trio".casty_key_has_room(_quota, _run.key, false) THEN '' END;
END $$;
CREATE FUNCTION casty_trio.casty_is_full(_number bigint, _count integer, _size bigint) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
BEGIN
    RETURN _count + count(*) >= 1000 OR _size + coalesce(sum(length(body)), 0) > 2097152
    FROM "casty_trio".casty_run_event
    WHERE run = _number AND position > (SELECT events_seen FROM "casty_trio".casty_run WHERE number = _number) AND action = 'send';
END $$;
CREATE FUNCTION casty_trio.casty_key_has_room(_quota casty_trio.casty_quota, _key text, _is_new boolean) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
BEGIN
    IF _quota.per_key IS NULL THEN RETURN true; END IF;
    PERFORM FROM "casty_trio".casty_run WHERE key <> '' AND queue = _quota.name AND key = _key AND place >= _quota.first_place
    OFFSET _quota.per_key - 1 LIMIT 1;
    IF NOT FOUND AND _is_new AND _quota.per_key = 1 THEN
        PERFORM FROM "casty_trio".casty_run WHERE key <> '' AND queue = _quota.name AND key = _key AND place = 0 LIMIT 1;
    END IF;
    RETURN NOT FOUND;
END $$;
CREATE FUNCTION casty_trio.casty_last_event(_number bigint, _event_count integer) RETURNS integer
    LANGUAGE plpgsql
    AS $$
BEGIN
    RETURN coalesce((
        SELECT position FROM "casty_trio".casty_run_event WHERE run = _number AND position > _event_count ORDER BY position DESC LIMIT 1
    ), _event_count);
END $$;
CREATE FUNCTION casty_trio.casty_line_heads(_kinds text[], _skipped_queues text[]) RETURNS casty_trio.casty_waiting[]
    LANGUAGE plpgsql
    AS $$
DECLARE _run "casty_trio".casty_waiting; _heads "casty_trio".casty_waiting[] := '{}';
BEGIN
    SELECT stage, queue, kind, needs, rank, turn, number, key, arrival, length(start) + coalesce(length(state), 0),
    CASE stage WHEN 'ready' THEN 's' || needs || ' ' ELSE '' END
        || CASE queue WHEN '' THEN 't' || kind ELSE 'q' || queue END INTO _run FROM "casty_trio".casty_run WHERE stage || '' IN ('woken', 'ready', 'returning', 'new', 'first') ORDER BY stage, queue, kind, needs, rank, turn, number LIMIT 1;
    WHILE FOUND LOOP
        IF _run.kind = ANY(_kinds) AND _run.queue <> ALL(_skipped_queues) THEN _heads := _heads || _run; END IF;
        SELECT stage, queue, kind, needs, rank, turn, number, key, arrival, length(start) + coalesce(length(state), 0),
    CASE stage WHEN 'ready' THEN 's' || needs || ' ' ELSE '' END
        || CASE queue WHEN '' THEN 't' || kind ELSE 'q' || queue END INTO _run FROM "casty_trio".casty_run
        WHERE stage || '' IN ('woken', 'ready', 'returning', 'new', 'first') AND (stage, queue, kind, needs) > (_run.stage, _run.queue, _run.kind, _run.needs) ORDER BY stage, queue, kind, needs, rank, turn, number LIMIT 1;
    END LOOP;
    RETURN _heads;
END $$;
CREATE FUNCTION casty_trio.casty_lock(_commits casty_trio.casty_commit[], _commands casty_trio.casty_command[], _lost bigint[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
DECLARE _runs bigint[]; _leaving bigint[];
BEGIN
    SELECT array_agg(number), array_agg(number) FILTER (WHERE leaves) INTO _runs, _leaving FROM (
        SELECT number, NOT keeps_place AS leaves FROM unnest(_commits)
        UNION ALL SELECT (SELECT number FROM "casty_trio".casty_run WHERE (kind, id) = (w.kind, w.id)), action IN ('cancel', 'delete')
        FROM unnest(_commands) AS w
    ) AS targets;
    IF _leaving IS NOT NULL THEN _runs := _runs || ARRAY(SELECT waiter FROM "casty_trio".casty_waiter WHERE run = ANY(_leaving)); END IF;
    IF _lost <> '{}' THEN
        _runs := _runs || ARRAY(SELECT number FROM "casty_trio".casty_run WHERE stage = 'held' AND owner = ANY(_lost));
    END IF;
    IF _leaving IS NOT NULL OR cardinality(_commands) > 0 THEN
        PERFORM pg_advisory_xact_lock('"casty_trio".casty_queue'::regclass::int, hash) FROM (
            SELECT DISTINCT hashtext(queue) AS hash FROM "casty_trio".casty_run WHERE number = ANY(_runs) AND length(queue) > 0 AND CASE
                WHEN number IN (SELECT unnest(_leaving)) THEN true -- hashed, unlike ANY
                ELSE key <> '' AND stage IN ('first', 'behind', 'returning', 'blocked') END
            ORDER BY 1
        ) AS queues;
    END IF;
    PERFORM FROM "casty_trio".casty_run WHERE number = ANY(_runs) ORDER BY number FOR UPDATE;
END $$;
CREATE FUNCTION casty_trio.casty_lock_quota(_name text) RETURNS casty_trio.casty_quota
    LANGUAGE plpgsql
    AS $$
DECLARE
    _is_locked boolean := pg_try_advisory_xact_lock('"casty_trio".casty_queue'::regclass::int, hashtext(_name));
    _quota "casty_trio".casty_quota := "casty_trio".casty_read_quota(_name);
BEGIN
    RETURN CASE WHEN _is_locked OR _quota.room = 0 THEN _quota END;
END $$;
CREATE FUNCTION casty_trio.casty_lock_waiting(_run casty_trio.casty_waiting) RETURNS text
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM FROM "casty_trio".casty_run WHERE (number, stage, queue, turn) = (_run.number, _run.stage, _run.queue, _run.turn)
    FOR UPDATE SKIP LOCKED;
    IF FOUND THEN RETURN 'locked'; END IF;
    PERFORM FROM "casty_trio".casty_run WHERE (number, stage, queue, turn) = (_run.number, _run.stage, _run.queue, _run.turn);
    RETURN CASE WHEN FOUND THEN 'busy' ELSE 'gone' END;
END $$;
CREATE FUNCTION casty_trio.casty_next_stage(_commit casty_trio.casty_commit, _priority bigint, _is_new boolean, _has_events boolean, INOUT _queue text, INOUT _key text, INOUT _place bigint, INOUT _owner bigint, INOUT _rank bigint, INOUT _turn double precision, INOUT _arrival double precision, OUT _stage text) RETURNS record
    LANGUAGE plpgsql
    AS $$
BEGIN
    IF _commit.outcome IS NOT NULL THEN
        _stage := 'ended'; _owner := 0; _place := NULL;
        RETURN;
    END IF;
    IF _commit.moves_to IS NOT NULL THEN
        _queue := _commit.moves_to[1]; _key := _commit.moves_to[2]; _place := 0;
        PERFORM "casty_trio".casty_add_queues(ARRAY[_queue]);
        IF _is_new THEN
            _stage := 'new'; _owner := 0; _place := NULL; _rank := -_priority; _turn := _arrival;
            IF _queue <> '' AND _key <> '' THEN _stage := 'first'; _turn := nextval('"casty_trio".casty_run_number_seq'); END IF;
            RETURN;
        END IF;
    END IF;
    _place := CASE WHEN _queue = '' THEN 1 WHEN _commit.keeps_place THEN _place ELSE 0 END;
    _stage := 'held';
    IF NOT _commit.releases THEN RETURN; END IF;
    _owner := 0;
    _arrival := coalesce(_commit.due, date_part('epoch', now()));
    _turn := CASE WHEN _has_events THEN date_part('epoch', now()) ELSE _arrival END;
    _rank := CASE WHEN _has_events THEN 0 ELSE -_priority END;
    _stage := CASE WHEN _has_events THEN 'woken' WHEN (_commit.due <= date_part('epoch', now())) IS NOT true THEN 'sleeping'
        WHEN _place > 0 THEN 'ready' ELSE 'returning' END;
END $$;
CREATE FUNCTION casty_trio.casty_notify_waiters(_numbers bigint[], _verdict text, OUT _touched bigint[]) RETURNS bigint[]
    LANGUAGE plpgsql
    AS $$
DECLARE _each record;
BEGIN
    FOR _each IN WITH gone AS (DELETE FROM "casty_trio".casty_waiter WHERE run = ANY(_numbers) RETURNING *)
        SELECT waiter, call_id, (SELECT outcome FROM "casty_trio".casty_run WHERE number = run)
        FROM gone ORDER BY array_position(_numbers, run), waiter, call_id
    LOOP
        _touched := _touched || "casty_trio".casty_add_event(_each.waiter, 'reply', _each.outcome, _each.call_id, _verdict);
    END LOOP;
END $$;
CREATE FUNCTION casty_trio.casty_pin_fifo(_queue text, _key text, _kind text, _arrival double precision, _number bigint) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM FROM "casty_trio".casty_run
    WHERE key <> '' AND stage IN ('delayed', 'first', 'behind', 'blocked') AND (queue, key, (CASE stage WHEN 'delayed' THEN 'd' WHEN 'blocked' THEN 'b' ELSE 'n' END || kind)) = (_queue, _key, 'n' || _kind) AND (arrival, number) < (_arrival, _number)
    ORDER BY arrival DESC, number DESC LIMIT 1 FOR SHARE SKIP LOCKED;
    RETURN FOUND;
END $$;
CREATE FUNCTION casty_trio.casty_promote(_quota casty_trio.casty_quota, _key text, _taken casty_trio.casty_waiting) RETURNS casty_trio.casty_waiting[]
    LANGUAGE plpgsql
    AS $$
DECLARE _head "casty_trio".casty_waiting; _moved "casty_trio".casty_waiting[] := '{}'; _ends_turn boolean := (_taken.stage = 'first') IS true;
BEGIN
    FOREACH _head IN ARRAY CASE WHEN NOT _ends_turn THEN "casty_trio".casty_fifo_heads(_quota.name, _key) ELSE
        "casty_trio".casty_fifo_heads(_quota.name, _key, _until => 'n' || _taken.kind) -- skips the index entries of earlier taken runs
        || "casty_trio".casty_fifo_heads(_quota.name, _key, 'n' || _taken.kind, _taken.arrival, _taken.number)
    END LOOP
        CONTINUE WHEN NOT CASE _head.stage WHEN 'delayed' THEN false
            WHEN 'first' THEN _head.needs <> ''
                OR (_ends_turn AND (_head.arrival, _head.number) > (_taken.arrival, _taken.number))
            ELSE "casty_trio".casty_key_has_room(_quota, _key, _head.stage = 'behind') END;
        UPDATE "casty_trio".casty_run SET stage = CASE stage WHEN 'blocked' THEN 'returning' ELSE 'first' END,
            turn = CASE stage WHEN 'blocked' THEN turn ELSE nextval('"casty_trio".casty_run_number_seq') END,
            needs = CASE stage WHEN 'blocked' THEN needs ELSE '' END
        WHERE number = _head.number AND stage = _head.stage
        RETURNING stage, turn, needs INTO _head.stage, _head.turn, _head.needs;
        IF FOUND THEN _moved := _moved || _head; END IF;
    END LOOP;
    RETURN _moved;
END $$;
CREATE FUNCTION casty_trio.casty_promote_keys(_queue text, _keys text[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
DECLARE _quota "casty_trio".casty_quota;
BEGIN
    IF _queue = '' OR _keys = ARRAY[''] THEN RETURN; END IF;
    PERFORM pg_advisory_xact_lock('"casty_trio".casty_queue'::regclass::int, hashtext(_queue));
    SELECT name, nullif(coalesce(total_override, total), 0), nullif(coalesce(per_key_override, per_key), 0), admitted, first_place INTO _quota FROM "casty_trio".casty_queue WHERE name = _queue;
    PERFORM "casty_trio".casty_promote(_quota, key, NULL) FROM unnest(_keys) AS key;
END $$;
CREATE FUNCTION casty_trio.casty_read_quota(_name text) RETURNS casty_trio.casty_quota
    LANGUAGE plpgsql
    AS $$
DECLARE _quota "casty_trio".casty_quota;
BEGIN
    SELECT _name, CASE WHEN is_paused THEN 0 ELSE total - used END, per_key, admitted, coalesce(low, admitted + 1),
        keyless_turn INTO _quota
    FROM (
        SELECT nullif(coalesce(total_override, total), 0), nullif(coalesce(per_key_override, per_key), 0), is_paused, admitted, first_place, keyless_turn FROM "casty_trio".casty_queue WHERE name = _name
    ) AS q(total, per_key), LATERAL (
        SELECT count(*) AS used, min(place) AS low FROM (
            SELECT place FROM "casty_trio".casty_run WHERE queue <> '' AND queue = _name AND place >= first_place
            ORDER BY place LIMIT coalesce(total, 1)
        ) AS places
    ) AS counted;
    RETURN _quota;
END $$;
CREATE FUNCTION casty_trio.casty_remove_runs(_numbers bigint[]) RETURNS integer
    LANGUAGE plpgsql
    AS $$
BEGIN
    DELETE FROM "casty_trio".casty_run WHERE number = ANY(_numbers);
    DELETE FROM "casty_trio".casty_journal WHERE run = ANY(_numbers);
    DELETE FROM "casty_trio".casty_run_event WHERE run = ANY(_numbers);
    RETURN cardinality(_numbers);
END $$;
CREATE FUNCTION casty_trio.casty_retry(_start casty_trio.casty_command, _number bigint) RETURNS text
    LANGUAGE plpgsql
    AS $$
DECLARE _run record;
BEGIN
    SELECT * INTO _run FROM "casty_trio".casty_run WHERE number = _number;
    IF _run.parent IS NOT NULL THEN RETURN 'child'; END IF;
    IF _run.status NOT IN ('failed', 'cancelled') THEN RETURN 'exists'; END IF;
    _start.run_id := left(encode(sha256(convert_to(_run.run_id, 'UTF8')), 'hex'), 32);
    _start.body := encode(_run.start, 'base64');
    _start.queue := _run.queue; _start.key := _run.key; _start.priority := _run.priority;
    _start.retention := _run.retention; _start.unique_value := '';
    PERFORM "casty_trio".casty_free_ids(_number || "casty_trio".casty_descendants(_number, true));
    PERFORM "casty_trio".casty_add_runs(ARRAY[_start]);
    RETURN 'done';
END $$;
CREATE FUNCTION casty_trio.casty_save_quotas(_quotas casty_trio.casty_quota[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
DECLARE _quota "casty_trio".casty_quota;
BEGIN
    FOREACH _quota IN ARRAY _quotas LOOP
        UPDATE "casty_trio".casty_queue SET admitted = _quota.admitted, last_admitted = date_part('epoch', now()), first_place = _quota.first_place,
            keyless_turn = _quota.keyless_turn
        WHERE name = _quota.name AND admitted < _quota.admitted;
    END LOOP;
END $$;
CREATE FUNCTION casty_trio.casty_send(_commands casty_trio.casty_command[], OUT _touched bigint[]) RETURNS bigint[]
    LANGUAGE plpgsql
    AS $$
DECLARE _command "casty_trio".casty_command; _result record; _replied bigint[]; _number bigint;
BEGIN
    FOREACH _command IN ARRAY _commands LOOP
        _result := "casty_trio".casty_change(_command);
        _replied := '{}';
        IF (_command.waits OR _command.action = 'watch') AND _result._verdict IN ('done', 'ended') THEN
            _replied := _replied || "casty_trio".casty_watch(_command);
        ELSIF _command.call_id <> '' AND _command.action <> 'reply' THEN
            _replied := _replied || "casty_trio".casty_add_event(
                _command.sender, 'reply', convert_to(_result._absorbed_by, 'UTF8'), _command.call_id, _result._verdict
            );
        END IF;
        FOREACH _number IN ARRAY _result._touched || _replied LOOP
            _touched := array_append(_touched, _number); -- in place, whereas joining two arrays copies both
        END LOOP;
    END LOOP;
END $$;
CREATE FUNCTION casty_trio.casty_settle(_touched bigint[], OUT _owners bigint[]) RETURNS bigint[]
    LANGUAGE plpgsql STRICT
    AS $$
BEGIN
    UPDATE "casty_trio".casty_run SET event_count = "casty_trio".casty_last_event(number, event_count)
    WHERE number = ANY(_touched) AND event_count < "casty_trio".casty_last_event(number, event_count);
    PERFORM "casty_trio".casty_promote_keys(queue, array_agg(DISTINCT key)) FROM "casty_trio".casty_run
    WHERE number = ANY(_touched) AND stage = 'ended' GROUP BY queue;
    _owners := ARRAY(SELECT DISTINCT owner FROM "casty_trio".casty_run WHERE number = ANY(_touched) AND stage <> 'ended');
END $$;
CREATE FUNCTION casty_trio.casty_slots(_run casty_trio.casty_waiting, _kinds jsonb) RETURNS text[]
    LANGUAGE plpgsql
    AS $$
DECLARE _slots text[] := '{}';
BEGIN
    IF _run.stage = 'woken' THEN RETURN _slots; END IF;
    FOR _index IN 0 .. jsonb_array_length(_kinds->_run.kind) - 1 LOOP
        _slots := _slots || (_kinds->_run.kind->>_index);
    END LOOP;
    IF _run.stage = 'first' OR _run.needs = '' OR _run.needs = ANY(_slots) THEN RETURN _slots; END IF;
    RETURN _slots || _run.needs;
END $$;
CREATE FUNCTION casty_trio.casty_store_commits(_commits casty_trio.casty_commit[], _numbers bigint[], OUT _touched bigint[]) RETURNS bigint[]
    LANGUAGE plpgsql
    AS $$
BEGIN
    WITH changed AS (
        UPDATE "casty_trio".casty_run r SET changed = date_part('epoch', now()), (
            queue, key, place, owner, rank, turn, arrival, stage, last_commit, status, reason, entries, due, needs,
            needs_until, is_busy, failing_since, is_hung, tried_by, state, unread, unread_bytes, events_seen,
            outcome, expires,
            crashes, crowd, lone_crashes
        ) = (
            SELECT n.*, w.token, CASE WHEN _stage IN ('new', 'first') THEN 'queued' ELSE w.status END, w.reason,
                r.entries + w.entry_count, w.due, w.needs, w.needs_until, w.is_busy, w.failing_since, w.is_hung, w.tried_by,
                coalesce(decode(w.state, 'base64'), r.state), coalesce(w.unread, r.unread),
                coalesce(w.unread_bytes, r.unread_bytes),
                greatest(r.events_seen, w.events_seen * (w.state IS NOT NULL)::int),
                decode(w.outcome, 'base64'), CASE _stage WHEN 'ended' THEN date_part('epoch', now()) + w.retention END,
                r.crashes * (NOT has_progress)::int, r.crowd * (NOT has_progress)::int,
                r.lone_crashes * (NOT has_progress)::int
            FROM unnest(ARRAY[_commits[array_position(_numbers, r.number)]]) AS w, "casty_trio".casty_next_stage(
                w, r.priority, r.state IS NULL AND w.state IS NULL, r.event_count > greatest(w.events_seen, r.events_seen),
                r.queue, r.key, r.place, r.owner, r.rank, r.turn, r.arrival
            ) AS n
        ) WHERE number = ANY(_numbers)
        RETURNING number, stage, entries, (_commits[array_position(_numbers, number)]).entries AS added
    ), journals AS (
        INSERT INTO "casty_trio".casty_journal (run, position, entries)
        SELECT number, entries, decode(added, 'base64') FROM changed WHERE added IS NOT NULL
    )
    SELECT array_agg(number) INTO _touched FROM changed WHERE stage = 'woken';
END $$;
CREATE FUNCTION casty_trio.casty_take(_uid bigint, _take jsonb, _bytes bigint, _has_due_timers boolean, INOUT _served text[], OUT _taken bigint[], OUT _has_rest boolean) RETURNS record
    LANGUAGE plpgsql
    AS $$
DECLARE
    _kinds text[] := ARRAY(SELECT jsonb_object_keys(_take->'kinds'));
    _skipped_queues text[] := ARRAY(SELECT jsonb_array_elements_text(_take->'skipped_queues'));
    _heads "casty_trio".casty_waiting[] := "casty_trio".casty_without_full_queues("casty_trio".casty_line_heads(_kinds, _skipped_queues));
    _room bigint := _take->'limit';
    _room_for_woken integer := 100;
    _needs jsonb := _take->'kinds';
    _used text[] := '{}'; -- a name for each slot that is taken or reserved
    _full text[] := ARRAY(SELECT key FROM jsonb_each(_take->'slots') WHERE value = '0');
    _reserved text[] := '{}'; -- the sources and types whose head lacks a slot
    _queues text[] := '{}';
    _quotas "casty_trio".casty_quota[] := '{}';
    _places bigint[] := '{}';
    _passed_over integer := 0;
    _run "casty_trio".casty_waiting; _quota "casty_trio".casty_quota; _choice record; _slots text[]; _name text;
    _needs_place boolean; _lock text; _wait text; _number bigint;
BEGIN
    _taken := '{}';
    WHILE cardinality(_heads) > 0 AND _passed_over < 1000 AND _bytes < 4194304 LOOP
        IF _full <> '{}' THEN -- a busy node locks no queue
            PERFORM FROM unnest(_heads) WHERE stage = 'woken' OR NOT jsonb_exists_any(_needs->kind, _full) LIMIT 1;
            EXIT WHEN NOT FOUND;
        END IF;
        _choice := "casty_trio".casty_choose_for_slots(_heads, _served, _queues, _quotas, _needs);
        _run := _choice._run;
        EXIT WHEN _room <= 0 AND _run.stage <> 'woken';
        _needs_place := _run.queue <> '' AND _run.stage NOT IN ('woken', 'ready');
        IF _needs_place AND _run.queue <> ALL(_queues) THEN
            _quota := "casty_trio".casty_lock_quota(_run.queue);
            IF _quota.name IS NULL THEN _has_rest := true; _quota.room := 0; END IF;
            _queues := _queues || _run.queue;
            _quotas := _quotas || _quota;
            CONTINUE; -- the quota has a say in the choice
        END IF;
        _quota := _quotas[array_position(_queues, _run.queue)];
        IF _has_due_timers AND _needs_place AND _run.stage = 'new' THEN
            IF (
SELECT arrival <= date_part('epoch', now()) AND arrival < _run.arrival FROM "casty_trio".casty_run WHERE queue <> '' AND stage = 'delayed' AND queue = _run.queue
ORDER BY arrival LIMIT 1
) THEN _quota.room := 0; END IF;
        END IF;
        IF _needs_place AND _quota.room <= 0 THEN
            _heads := ARRAY(SELECT f FROM unnest(_heads) AS f WHERE source <> _run.source);
            CONTINUE;
        END IF;
        _heads := array_remove(_heads, _run);
        CONTINUE WHEN CASE _run.stage WHEN 'woken' THEN _room_for_woken = 0
            ELSE _run.needs = ANY(_full) OR _run.source || ' ' || _run.kind = ANY(_reserved) END;
        CONTINUE WHEN _run.stage = 'first' AND _run.needs <> ''
            AND NOT jsonb_exists_any(_needs->substr(_run.needs, 7), _full); -- the earlier run goes first
        _heads := _heads || "casty_trio".casty_follower(_run);
        CONTINUE WHEN _run.number = ANY(_taken);
        _slots := "casty_trio".casty_slots(_run, _needs);
        _lock := CASE WHEN _slots && _full AND _run.key = '' THEN 'needless' ELSE "casty_trio".casty_lock_waiting(_run) END;
        _wait := CASE WHEN _lock = 'locked' AND _needs_place AND _run.key <> ''
            THEN "casty_trio".casty_hold_back(_quota, _run, _needs, _full) END;
        IF _lock = 'busy' THEN
            _has_rest := true;
            _passed_over := _passed_over + 1;
            IF _run.stage <> 'first' THEN _quota.room := 0; END IF; -- no run of its queue may overtake it
        ELSIF _lock = 'gone' THEN
            CONTINUE;
        ELSIF _wait IS NOT NULL THEN
            UPDATE "casty_trio".casty_run SET needs = CASE stage WHEN 'first' THEN _wait ELSE needs END,
                stage = CASE WHEN _wait <> '' THEN stage WHEN stage = 'first' THEN 'behind' ELSE 'blocked' END
            WHERE number = _run.number;
            _passed_over := _passed_over + 1;
        ELSIF _slots && _full THEN
            _reserved := _reserved || (_run.source || ' ' || _run.kind);
            _quota.room := _quota.room - 1;
            FOREACH _name IN ARRAY _slots LOOP
    EXIT WHEN _name = ANY(_full);
    _used := _used || _name;
    IF cardinality(array_positions(_used, _name)) >= (_take->'slots'->_name)::bigint THEN _full := _full || _name; END IF;
END LOOP;
        ELSE
            _taken := _taken || _run.number;
            _bytes := _bytes + _run.size;
            _places := _places || CASE WHEN _needs_place THEN _quota.admitted + 1 WHEN _run.queue = '' THEN 1 END;
            FOREACH _name IN ARRAY _slots LOOP
    EXIT WHEN _name = ANY(_full);
    _used := _used || _name;
    IF cardinality(array_positions(_used, _name)) >= (_take->'slots'->_name)::bigint THEN _full := _full || _name; END IF;
END LOOP;
            _room_for_woken := _room_for_woken - (_run.stage = 'woken')::int;
            _room := _room - (_run.stage <> 'woken')::int;
            CONTINUE WHEN _run.stage = 'woken';
            FOREACH _name IN ARRAY _choice._turns LOOP _served := array_remove(_served, _name) || _name; END LOOP;
            CONTINUE WHEN NOT _needs_place;
            _name := "casty_trio".casty_turn_in_queue(_run, _needs);
            _served := array_remove(_served, _name) || _name;
            _quota.room := _quota.room - 1;
            _quota.admitted := _quota.admitted + 1;
            IF _run.key <> '' THEN
                PERFORM "casty_trio".casty_hold(_uid, ARRAY[_run.number], ARRAY[_quota.admitted]); -- the promotion has to count it
                _heads := _heads || ARRAY(
                    SELECT f FROM unnest("casty_trio".casty_promote(_quota, _run.key, _run)) AS f WHERE kind = ANY(_kinds)
                );
            ELSIF _run.stage = 'new' THEN
                _quota.keyless_turn := nextval('"casty_trio".casty_run_number_seq');
            END IF;
        END IF;
        IF _needs_place THEN _quotas[array_position(_queues, _run.queue)] := _quota; END IF;
    END LOOP;
    IF (_take->'paused')::boolean AND _room > 0 THEN
        FOREACH _number IN ARRAY "casty_trio".casty_untried(_uid, _kinds, _skipped_queues, _room) LOOP
            EXIT WHEN _bytes >= 4194304;
            _taken := _taken || _number;
            _bytes := _bytes + "casty_trio".casty_bytes(ARRAY[_number]);
        END LOOP;
    END IF;
    _has_rest := _has_rest OR _passed_over = 1000 OR _bytes >= 4194304;
    PERFORM "casty_trio".casty_hold(_uid, _taken, _places), "casty_trio".casty_save_quotas(_quotas);
END $$;
CREATE FUNCTION casty_trio.casty_turn_in_queue(_run casty_trio.casty_waiting, _kinds jsonb) RETURNS text
    LANGUAGE plpgsql
    AS $$
BEGIN
    RETURN concat(_run.stage = 'returning', _kinds->>_run.kind, _run.queue);
END $$;
CREATE FUNCTION casty_trio.casty_untried(_uid bigint, _kinds text[], _skipped_queues text[], _room bigint) RETURNS bigint[]
    LANGUAGE plpgsql
    AS $$
BEGIN
    RETURN ARRAY(
        SELECT number FROM "casty_trio".casty_run
        WHERE tried_by <> '' AND stage = 'sleeping' AND strpos(tried_by, ' ' || _uid || ' ') = 0 AND kind || '' = ANY(_kinds)
            AND queue || '' <> ALL(_skipped_queues)
        ORDER BY number LIMIT _room FOR UPDATE SKIP LOCKED
    );
END $$;
CREATE FUNCTION casty_trio.casty_watch(_command casty_trio.casty_command) RETURNS bigint[]
    LANGUAGE plpgsql
    AS $$
DECLARE _run record; _verdict text;
BEGIN
    SELECT number, stage, queue, outcome INTO _run FROM "casty_trio".casty_run WHERE (kind, id) = (_command.kind, _command.id) FOR UPDATE;
    _verdict := CASE WHEN NOT FOUND THEN 'unknown' WHEN _run.stage = 'ended' THEN 'ended'
        WHEN _command.action = 'watch' AND _run.queue <> '' AND _run.queue = ANY(_command.held_queues) THEN 'blocked' END;
    IF _verdict IS NULL AND 1000 <= (
        SELECT count(DISTINCT waiter) FROM "casty_trio".casty_waiter WHERE run = _run.number AND waiter <> _command.sender
    ) THEN
        DELETE FROM "casty_trio".casty_waiter
        WHERE run = _run.number AND coalesce((SELECT stage = 'ended' FROM "casty_trio".casty_run WHERE number = waiter), true);
        IF NOT FOUND THEN _verdict := 'full'; END IF;
    END IF;
    IF _verdict IS NOT NULL THEN
        RETURN "casty_trio".casty_add_event(_command.sender, 'reply', _run.outcome, _command.call_id, _verdict);
    END IF;
    INSERT INTO "casty_trio".casty_waiter (run, waiter, call_id)
    VALUES (_run.number, _command.sender, _command.call_id) ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;
CREATE FUNCTION casty_trio.casty_without_full_queues(_heads casty_trio.casty_waiting[]) RETURNS casty_trio.casty_waiting[]
    LANGUAGE plpgsql
    AS $$
BEGIN
    IF cardinality(_heads) <= 1 THEN RETURN _heads; END IF;
    RETURN ARRAY(
        SELECT head FROM unnest(_heads) AS head WHERE head.queue = '' OR head.stage IN ('woken', 'ready') OR (
            SELECT NOT is_paused AND (total IS NULL OR (
                SELECT place FROM "casty_trio".casty_run WHERE queue <> '' AND queue = head.queue AND place >= first_place
                ORDER BY place OFFSET total - 1 LIMIT 1
            ) IS NULL)
            FROM (SELECT nullif(coalesce(total_override, total), 0), nullif(coalesce(per_key_override, per_key), 0), is_paused, first_place FROM "casty_trio".casty_queue WHERE name = head.queue) AS q(total, per_key)
        )
    );
END $$;
CREATE TABLE casty_trio.casty_age (
    id integer NOT NULL,
    seconds bigint NOT NULL
);
CREATE TABLE casty_trio.casty_cluster (
    system text NOT NULL COLLATE pg_catalog."C",
    version bigint NOT NULL,
    id bigint NOT NULL,
    secrets text NOT NULL COLLATE pg_catalog."C",
    one boolean DEFAULT true NOT NULL,
    CONSTRAINT casty_cluster_one_check CHECK (one)
);
CREATE TABLE casty_trio.casty_deletion (
    "position" bigint NOT NULL,
    kind text NOT NULL COLLATE pg_catalog."C",
    id text NOT NULL COLLATE pg_catalog."C",
    revision bigint NOT NULL,
    at bigint NOT NULL
);
CREATE SEQUENCE casty_trio.casty_deletion_position_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE casty_trio.casty_deletion_position_seq OWNED BY casty_trio.casty_deletion."position";
CREATE TABLE casty_trio.casty_entity (
    kind text NOT NULL COLLATE pg_catalog."C",
    id text NOT NULL COLLATE pg_catalog."C",
    cluster bigint NOT NULL,
    term bigint NOT NULL,
    number bigint NOT NULL,
    claim bigint NOT NULL,
    revision bigint DEFAULT 0 NOT NULL,
    last_commit bigint DEFAULT 0 NOT NULL,
    state bytea,
    state_revision bigint DEFAULT 0 NOT NULL,
    interrupted boolean DEFAULT false NOT NULL,
    origin bigint DEFAULT 0 NOT NULL,
    empty_since bigint,
    index_fields text COLLATE pg_catalog."C"
)
WITH (fillfactor='70');
CREATE TABLE casty_trio.casty_erasure (
    kind text NOT NULL COLLATE pg_catalog."C",
    id text NOT NULL COLLATE pg_catalog."C",
    revision bigint NOT NULL,
    last_left bigint NOT NULL
);
CREATE TABLE casty_trio.casty_event (
    "position" bigint NOT NULL,
    kind text NOT NULL COLLATE pg_catalog."C",
    id text NOT NULL COLLATE pg_catalog."C",
    revision bigint NOT NULL,
    at double precision NOT NULL,
    event bytea NOT NULL
);
CREATE SEQUENCE casty_trio.casty_event_position
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
CREATE TABLE casty_trio.casty_head (
    one boolean DEFAULT true NOT NULL,
    CONSTRAINT casty_head_one_check CHECK (one)
);
CREATE TABLE casty_trio.casty_index (
    kind text NOT NULL COLLATE pg_catalog."C",
    id text NOT NULL COLLATE pg_catalog."C",
    field text NOT NULL COLLATE pg_catalog."C",
    entry bytea NOT NULL
);
CREATE TABLE casty_trio.casty_journal (
    run bigint NOT NULL,
    "position" integer NOT NULL,
    entries bytea NOT NULL
);
CREATE TABLE casty_trio.casty_member (
    uid bigint NOT NULL,
    host text NOT NULL COLLATE pg_catalog."C",
    port integer NOT NULL,
    node_id text NOT NULL COLLATE pg_catalog."C",
    roles text NOT NULL COLLATE pg_catalog."C",
    joined bigint NOT NULL,
    counter bigint NOT NULL
);
CREATE TABLE casty_trio.casty_message (
    "position" bigint NOT NULL,
    kind text NOT NULL COLLATE pg_catalog."C",
    id text NOT NULL COLLATE pg_catalog."C",
    message bytea NOT NULL,
    name text NOT NULL COLLATE pg_catalog."C",
    due timestamp with time zone NOT NULL,
    failures integer DEFAULT 0 NOT NULL,
    attempts integer DEFAULT 0 NOT NULL,
    first_due timestamp with time zone,
    channel bigint,
    error text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    set_aside integer DEFAULT 0 NOT NULL
);
CREATE SEQUENCE casty_trio.casty_message_position_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE casty_trio.casty_message_position_seq OWNED BY casty_trio.casty_message."position";
CREATE TABLE casty_trio.casty_outbox (
    "position" bigint NOT NULL,
    kind text NOT NULL COLLATE pg_catalog."C",
    id text NOT NULL COLLATE pg_catalog."C",
    message bytea NOT NULL,
    channel bigint NOT NULL,
    CONSTRAINT casty_outbox_check CHECK (((octet_length(kind) <= 1000) AND (octet_length(id) <= 1000)))
);
ALTER TABLE casty_trio.casty_outbox ALTER COLUMN "position" ADD GENERATED BY DEFAULT AS IDENTITY (
    SEQUENCE NAME casty_trio.casty_outbox_position_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE casty_trio.casty_queue (
    name text NOT NULL COLLATE pg_catalog."C",
    total bigint DEFAULT 0 NOT NULL,
    per_key bigint DEFAULT 0 NOT NULL,
    total_override bigint,
    per_key_override bigint,
    is_paused boolean DEFAULT false NOT NULL,
    is_hidden boolean DEFAULT false NOT NULL,
    admitted bigint DEFAULT 0 NOT NULL,
    last_admitted double precision,
    first_place bigint DEFAULT 1 NOT NULL,
    keyless_turn bigint DEFAULT 0 NOT NULL
);
CREATE TABLE casty_trio.casty_removed (
    id integer NOT NULL,
    revision bigint NOT NULL
);
CREATE TABLE casty_trio.casty_reply (
    ask text NOT NULL COLLATE pg_catalog."C",
    reply bytea NOT NULL,
    at bigint NOT NULL,
    message bigint DEFAULT 0 NOT NULL
);
CREATE TABLE casty_trio.casty_run (
    number bigint NOT NULL,
    owner bigint DEFAULT 0 NOT NULL,
    last_commit bigint DEFAULT 0 NOT NULL,
    priority bigint DEFAULT 0 NOT NULL,
    rank bigint DEFAULT 0 NOT NULL,
    turn double precision NOT NULL,
    arrival double precision NOT NULL,
    started double precision NOT NULL,
    changed double precision NOT NULL,
    retention double precision NOT NULL,
    entries integer DEFAULT 0 NOT NULL,
    event_count integer DEFAULT 0 NOT NULL,
    events_seen integer DEFAULT 0 NOT NULL,
    unread integer DEFAULT 0 NOT NULL,
    unread_bytes integer DEFAULT 0 NOT NULL,
    crashes integer DEFAULT 0 NOT NULL,
    crowd integer DEFAULT 0 NOT NULL,
    lone_crashes integer DEFAULT 0 NOT NULL,
    is_busy boolean DEFAULT false NOT NULL,
    is_hung boolean DEFAULT false NOT NULL,
    stage text NOT NULL COLLATE pg_catalog."C",
    kind text NOT NULL COLLATE pg_catalog."C",
    id text NOT NULL COLLATE pg_catalog."C",
    run_id text NOT NULL COLLATE pg_catalog."C",
    status text DEFAULT 'queued'::text NOT NULL COLLATE pg_catalog."C",
    queue text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    key text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    needs text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    place bigint,
    due double precision,
    expires double precision,
    failing_since double precision,
    needs_until double precision,
    unique_value text COLLATE pg_catalog."C",
    parent bigint,
    tried_by text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    reason text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    start bytea NOT NULL,
    state bytea,
    outcome bytea
)
WITH (fillfactor='70', autovacuum_vacuum_scale_factor='0.02', vacuum_index_cleanup='on');
CREATE TABLE casty_trio.casty_run_event (
    run bigint NOT NULL,
    "position" integer NOT NULL,
    at double precision NOT NULL,
    action text NOT NULL COLLATE pg_catalog."C",
    call_id text NOT NULL COLLATE pg_catalog."C",
    verdict text COLLATE pg_catalog."C",
    body bytea NOT NULL
);
CREATE SEQUENCE casty_trio.casty_run_number_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE casty_trio.casty_run_number_seq OWNED BY casty_trio.casty_run.number;
CREATE TABLE casty_trio.casty_running (
    kind text NOT NULL COLLATE pg_catalog."C",
    id text NOT NULL COLLATE pg_catalog."C",
    hash bigint NOT NULL
);
CREATE TABLE casty_trio.casty_store (
    one boolean DEFAULT true NOT NULL,
    id text NOT NULL,
    layout integer NOT NULL,
    oldest_layout integer DEFAULT 0 NOT NULL,
    CONSTRAINT casty_store_one_check CHECK (one)
);
CREATE TABLE casty_trio.casty_tag (
    tag text NOT NULL COLLATE pg_catalog."C",
    "position" bigint NOT NULL
);
CREATE TABLE casty_trio.casty_waiter (
    run bigint NOT NULL,
    waiter bigint NOT NULL,
    call_id text NOT NULL COLLATE pg_catalog."C"
);
CREATE TABLE casty_trio.casty_worker (
    uid bigint NOT NULL,
    kinds text NOT NULL COLLATE pg_catalog."C",
    is_stopping boolean DEFAULT false NOT NULL,
    job_limits text NOT NULL COLLATE pg_catalog."C"
);
CREATE TABLE casty_trio.casty_writer (
    uid bigint NOT NULL
);
ALTER TABLE ONLY casty_trio.casty_deletion ALTER COLUMN "position" SET DEFAULT nextval('casty_trio.casty_deletion_position_seq'::regclass);
ALTER TABLE ONLY casty_trio.casty_message ALTER COLUMN "position" SET DEFAULT nextval('casty_trio.casty_message_position_seq'::regclass);
ALTER TABLE ONLY casty_trio.casty_run ALTER COLUMN number SET DEFAULT nextval('casty_trio.casty_run_number_seq'::regclass);
INSERT INTO casty_trio.casty_age VALUES (1, 14);
INSERT INTO casty_trio.casty_cluster VALUES ('shop', 2, 225698409981325, 'CjN5CiZJfrAB1Jh4xJcWoKNW85YwSWC6Yesk3pIBD-k', true);
INSERT INTO casty_trio.casty_entity VALUES ('served type', 'Bonus', 0, 0, 0, 8857293200124087759, 1, 8857293200124087759, '\x93ab73657276656420747970650183aa646566696e6974696f6e84a66d6f64756c65b874657374732e636f6d7061746962696c6974792e73686f70a76d6574686f647391a56772616e74a869735f6163746f72c2ad74696d65725f6d6574686f647390a76c61796f75747381a67374617465739184a5726f6f74739100a67368617065739484a46e616d65d92074657374732e636f6d7061746962696c6974792e73686f703a42616c616e6365a776657273696f6e01a5706172747383a6616d6f756e749101a67374617475739102a56e6f7465739103aa6861735f6669656c6473c381a46e616d65a3696e7481a46e616d65a373747282a46e616d65a46c697374a5706172747381a1309102a56b696e647394a444415441a65343414c4152a65343414c4152a54954454d53a5736c6f747385a080a8302e616d6f756e7480a8302e73746174757380a7302e6e6f74657380a3332e3080ad74696d65725f6d6574686f647390', 1, false, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('/shared data', '000', 0, 0, 0, 4980410454697947899, 0, 0, NULL, 0, false, 0, 0, NULL);
INSERT INTO casty_trio.casty_entity VALUES ('served type', 'Account', 0, 0, 0, 6677742337929071865, 2, 6677742337929071865, '\x93ab73657276656420747970650183aa646566696e6974696f6e84a66d6f64756c65b874657374732e636f6d7061746962696c6974792e73686f70a76d6574686f647395a76465706f736974ad6465706f7369745f6c61746572a472656164aa73656e645f626f6e7573a87769746864726177a869735f6163746f72c2ad74696d65725f6d6574686f647390a76c61796f75747382a67374617465739184a5726f6f74739100a67368617065739484a46e616d65d92074657374732e636f6d7061746962696c6974792e73686f703a42616c616e6365a776657273696f6e01a5706172747383a6616d6f756e749101a67374617475739102a56e6f7465739103aa6861735f6669656c6473c381a46e616d65a3696e7481a46e616d65a373747282a46e616d65a46c697374a5706172747381a1309102a56b696e647394a444415441a65343414c4152a65343414c4152a54954454d53a5736c6f747385a080a8302e616d6f756e7480a8302e73746174757380a7302e6e6f74657380a3332e3080b56576656e74732073686f702e4465706f73697465649184a5726f6f74739100a67368617065739284a46e616d65ae73686f702e4465706f7369746564a776657273696f6e01a5706172747381a6616d6f756e749101aa6861735f6669656c6473c381a46e616d65a3696e74a56b696e647392a444415441a65343414c4152a5736c6f747382a080a8302e616d6f756e7481ab69735f7265717569726564c3ad74696d65725f6d6574686f647390', 2, true, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('', 'ledger', 0, 0, 0, 0, 1, 2619471431783861071, NULL, 0, false, 0, NULL, NULL);
INSERT INTO casty_trio.casty_entity VALUES ('', 'total', 0, 0, 0, 0, 1, 2619471431783861069, '\x93a3696e740128', 1, false, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('served type', 'Auction', 0, 0, 0, 463773963173500435, 1, 463773963173500435, '\x93ab73657276656420747970650183aa646566696e6974696f6e84a66d6f64756c65b874657374732e636f6d7061746962696c6974792e73686f70a76d6574686f647391a3626964a869735f6163746f72c3ad74696d65725f6d6574686f647392a65f636c6f7365a3626964a76c61796f75747381a67374617465739184a5726f6f74739100a67368617065739282a46e616d65a46c697374a5706172747381a130910181a46e616d65a3696e74a56b696e647392a54954454d53a65343414c4152a5736c6f747382a080a3302e3080ad74696d65725f6d6574686f64739192a65f636c6f7365a3626964', 1, false, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('/shared data', '001', 0, 0, 0, 4980410454697947899, 0, 0, NULL, 0, false, 0, 0, NULL);
INSERT INTO casty_trio.casty_entity VALUES ('served type', '', 0, 0, 0, 3857990934740494655, 2, 3857990934740494655, '\x93ab73657276656420747970650183aa646566696e6974696f6ec0a76c61796f75747382d93c737461746573206f662074657374732e636f6d7061746962696c6974792e73686f703a746f74616c2e3c6c6f63616c733e2e6f6e5f636f6d6d616e649184a5726f6f74739100a67368617065739181a46e616d65a3696e74a56b696e647391a65343414c4152a5736c6f747381a080d9447265706c61796564206576656e7473206f662074657374732e636f6d7061746962696c6974792e73686f703a6c65646765722e3c6c6f63616c733e2e6f6e5f6576656e749184a5726f6f74739100a67368617065739284a46e616d65ae73686f702e4465706f7369746564a776657273696f6e01a5706172747381a6616d6f756e749101aa6861735f6669656c6473c381a46e616d65a3696e74a56b696e647392a444415441a65343414c4152a5736c6f747382a080a8302e616d6f756e7481ab69735f7265717569726564c3ad74696d65725f6d6574686f647390', 2, true, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('/shared data', '002', 0, 0, 0, 4980410454697947899, 0, 0, NULL, 0, false, 0, 0, NULL);
INSERT INTO casty_trio.casty_entity VALUES ('/shared data', '005', 0, 0, 0, 4980410454697947899, 1, 1, '\x93aa536861726564446174610196040005919292cf0000aa56f6befa650196a473616c65a0a4666c6167c40000c2c090', 1, false, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('Auction', 'vase', 225698409981325, 10000000002, 4, 0, 1, 2619471431783861086, '\x93a46c697374019192a3696e7407', 1, false, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('Account', 'bob', 225698409981325, 10000000001, 3, 0, 0, 2619471431783861064, NULL, 0, false, 0, 0, NULL);
INSERT INTO casty_trio.casty_entity VALUES ('Account', 'ann', 225698409981325, 10000000001, 4, 0, 2, 2619471431783861065, '\x93d92074657374732e636f6d7061746962696c6974792e73686f703a42616c616e63650183a6616d6f756e7478a6737461747573a46f70656ea56e6f74657390', 2, false, 0, NULL, 'status:1');
INSERT INTO casty_trio.casty_entity VALUES ('/shared data', '259', 0, 0, 0, 4980410454697947899, 1, 1, '\x93aa5368617265644461746101960400cd0103919292cf0000aa56f6befa650396a56d6f74746fa0a87265676973746572c41293a373747201ab74656120666f7220616c6ccf000001726d2dae78c2c090', 1, false, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('/shared data', '350', 0, 0, 0, 4980410454697947899, 1, 1, '\x93aa5368617265644461746101960400cd015e919292cf0000aa56f6befa650596a673636f726573a3616e6ea7636f756e746572c4010400c2c090', 1, false, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('/shared data', '438', 0, 0, 0, 4980410454697947899, 1, 1, '\x93aa5368617265644461746101960400cd01b6919292cf0000aa56f6befa650496a662616e6e6564a0a3736574c40a93a373747201a365766500c2c090', 1, false, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('/shared data', '490', 0, 0, 0, 4980410454697947899, 1, 1, '\x93aa5368617265644461746101960400cd01ea919292cf0000aa56f6befa650296a6766973697473a0a7636f756e746572c4010300c2c090', 1, false, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('/shared data', '512', 0, 0, 0, 4980410454697947899, 1, 1, '\x93aa5368617265644461746101960400cd02009081cf0000aa56f6befa650590', 1, false, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('casty_trio.Schedule', 'yearly', 225698409981325, 10000000001, 109, 0, 1, 2619471431783861073, '\x93b863617374795f7472696f2e5363686564756c6553746174650188aa646566696e6974696f6e85a8776f726b666c6f77a75061636b696e67a47768656e92af63617374795f7472696f2e43726f6e83a474797065a463726f6eaa65787072657373696f6ea930203920312031202aa47a6f6e65ad4575726f70652f4265726c696ea8617267756d656e74c405a467696674a36b6579c0a87072696f7269747900ab69735f6465636c61726564c2a969735f706175736564c2a86e6578745f72756ecb41d7fbb5a0000000a472756e7390a77374617274656400a7736b697070656400ac6465636c61726174696f6e73c0', 1, false, 0, NULL, '');
INSERT INTO casty_trio.casty_entity VALUES ('Account', 'child', 225698409981325, 10000000001, 4, 0, 1, 2619471431783861085, '\x93d92074657374732e636f6d7061746962696c6974792e73686f703a42616c616e63650183a6616d6f756e7405a6737461747573a46f70656ea56e6f74657390', 1, false, 0, NULL, 'status:1');
INSERT INTO casty_trio.casty_entity VALUES ('Account', 'parent', 225698409981325, 10000000001, 4, 0, 1, 2619471431783861083, '\x93d92074657374732e636f6d7061746962696c6974792e73686f703a42616c616e63650183a6616d6f756e7405a6737461747573a46f70656ea56e6f74657390', 1, false, 0, NULL, 'status:1');
INSERT INTO casty_trio.casty_entity VALUES ('Account', 'paused', 225698409981325, 10000000001, 4, 0, 1, 2619471431783861081, '\x93d92074657374732e636f6d7061746962696c6974792e73686f703a42616c616e63650183a6616d6f756e7405a6737461747573a46f70656ea56e6f74657390', 1, false, 0, NULL, 'status:1');
INSERT INTO casty_trio.casty_entity VALUES ('Account', 'sleeping', 225698409981325, 10000000001, 3, 0, 1, 2619471431783861082, '\x93d92074657374732e636f6d7061746962696c6974792e73686f703a42616c616e63650183a6616d6f756e7405a6737461747573a46f70656ea56e6f74657390', 1, false, 0, NULL, 'status:1');
INSERT INTO casty_trio.casty_entity VALUES ('Account', 'waiting', 225698409981325, 10000000001, 3, 0, 1, 2619471431783861079, '\x93d92074657374732e636f6d7061746962696c6974792e73686f703a42616c616e63650183a6616d6f756e7405a6737461747573a46f70656ea56e6f74657390', 1, false, 0, NULL, 'status:1');
INSERT INTO casty_trio.casty_entity VALUES ('Account', 'ended', 225698409981325, 10000000001, 4, 0, 1, 2619471431783861075, '\x93d92074657374732e636f6d7061746962696c6974792e73686f703a42616c616e63650183a6616d6f756e7405a6737461747573a46f70656ea56e6f74657390', 1, false, 0, NULL, 'status:1');
INSERT INTO casty_trio.casty_event VALUES (1590969609388325, 'Account', 'ann', 1, 1590969609.3461242, '\x93ae73686f702e4465706f73697465640181a6616d6f756e7464');
INSERT INTO casty_trio.casty_event VALUES (1590969609457960, 'Account', 'ann', 2, 1590969609.4300473, '\x93ae73686f702e4465706f73697465640181a6616d6f756e7414');
INSERT INTO casty_trio.casty_event VALUES (1590969609825503, '', 'ledger', 1, 1590969609.7902775, '\x93ae73686f702e4465706f73697465640181a6616d6f756e7432');
INSERT INTO casty_trio.casty_event VALUES (1590969610931372, 'Account', 'ended', 1, 1590969610.910134, '\x93ae73686f702e4465706f73697465640181a6616d6f756e7405');
INSERT INTO casty_trio.casty_event VALUES (1590969611146176, 'Account', 'waiting', 1, 1590969611.1259341, '\x93ae73686f702e4465706f73697465640181a6616d6f756e7405');
INSERT INTO casty_trio.casty_event VALUES (1590969611196552, 'Account', 'paused', 1, 1590969611.1736927, '\x93ae73686f702e4465706f73697465640181a6616d6f756e7405');
INSERT INTO casty_trio.casty_event VALUES (1590969611271312, 'Account', 'sleeping', 1, 1590969611.2013402, '\x93ae73686f702e4465706f73697465640181a6616d6f756e7405');
INSERT INTO casty_trio.casty_event VALUES (1590969611323320, 'Account', 'parent', 1, 1590969611.2778358, '\x93ae73686f702e4465706f73697465640181a6616d6f756e7405');
INSERT INTO casty_trio.casty_event VALUES (1590969611828047, 'Account', 'child', 1, 1590969611.8263164, '\x93ae73686f702e4465706f73697465640181a6616d6f756e7405');
INSERT INTO casty_trio.casty_head VALUES (true);
INSERT INTO casty_trio.casty_index VALUES ('Account', 'ann', 'status:1', '\x0f24c48453be62a750af64375d19d346616e6e');
INSERT INTO casty_trio.casty_index VALUES ('Account', 'ended', 'status:1', '\x0f24c48453be62a750af64375d19d346656e646564');
INSERT INTO casty_trio.casty_index VALUES ('Account', 'waiting', 'status:1', '\x0f24c48453be62a750af64375d19d34677616974696e67');
INSERT INTO casty_trio.casty_index VALUES ('Account', 'paused', 'status:1', '\x0f24c48453be62a750af64375d19d346706175736564');
INSERT INTO casty_trio.casty_index VALUES ('Account', 'sleeping', 'status:1', '\x0f24c48453be62a750af64375d19d346736c656570696e67');
INSERT INTO casty_trio.casty_index VALUES ('Account', 'parent', 'status:1', '\x0f24c48453be62a750af64375d19d346706172656e74');
INSERT INTO casty_trio.casty_index VALUES ('Account', 'child', 'status:1', '\x0f24c48453be62a750af64375d19d3466368696c64');
INSERT INTO casty_trio.casty_journal VALUES (1, 1, '\x91c468de0004a46b696e64a57374617274a26174cb41d7b511427cf939a576616c7565c406a5656e646564a66f70656e65649184a66e756d62657201a46b696e64a473746570a46e616d65a4776f726ba9617267756d656e7473c40f81a47461736ba87265736572766564');
INSERT INTO casty_trio.casty_journal VALUES (1, 2, '\x91c49cde0006a46b696e64a26f6ba26174cb41d7b51142831b11a66e756d62657201a46e616d65a4776f726ba576616c7565c419b8726573657276656420627920746865207265636f72646572a66f70656e65649185a66e756d62657202a46b696e64a463616c6ca46e616d65b54163636f756e742f656e6465642e6465706f736974a9617267756d656e7473c40981a6616d6f756e7405a5616674657201');
INSERT INTO casty_trio.casty_journal VALUES (2, 1, '\x91c469de0004a46b696e64a57374617274a26174cb41d7b5114281b358a576616c7565c407a6706175736564a66f70656e65649184a66e756d62657201a46b696e64a473746570a46e616d65a4776f726ba9617267756d656e7473c40f81a47461736ba87265736572766564');
INSERT INTO casty_trio.casty_journal VALUES (3, 1, '\x91c46bde0004a46b696e64a57374617274a26174cb41d7b511428d65a8a576616c7565c409a8736c656570696e67a66f70656e65649184a66e756d62657201a46b696e64a473746570a46e616d65a4776f726ba9617267756d656e7473c40f81a47461736ba87265736572766564');
INSERT INTO casty_trio.casty_journal VALUES (4, 1, '\x91c46ade0004a46b696e64a57374617274a26174cb41d7b511428d7659a576616c7565c408a777616974696e67a66f70656e65649184a66e756d62657201a46b696e64a473746570a46e616d65a4776f726ba9617267756d656e7473c40f81a47461736ba87265736572766564');
INSERT INTO casty_trio.casty_journal VALUES (2, 2, '\x91c49dde0006a46b696e64a26f6ba26174cb41d7b51142ac27b1a66e756d62657201a46e616d65a4776f726ba576616c7565c419b8726573657276656420627920746865207265636f72646572a66f70656e65649185a66e756d62657202a46b696e64a463616c6ca46e616d65b64163636f756e742f7061757365642e6465706f736974a9617267756d656e7473c40981a6616d6f756e7405a5616674657201');
INSERT INTO casty_trio.casty_journal VALUES (3, 2, '\x91c49fde0006a46b696e64a26f6ba26174cb41d7b51142ac20c7a66e756d62657201a46e616d65a4776f726ba576616c7565c419b8726573657276656420627920746865207265636f72646572a66f70656e65649185a66e756d62657202a46b696e64a463616c6ca46e616d65b84163636f756e742f736c656570696e672e6465706f736974a9617267756d656e7473c40981a6616d6f756e7405a5616674657201');
INSERT INTO casty_trio.casty_journal VALUES (4, 2, '\x91c49ede0006a46b696e64a26f6ba26174cb41d7b51142ac15b0a66e756d62657201a46e616d65a4776f726ba576616c7565c419b8726573657276656420627920746865207265636f72646572a66f70656e65649185a66e756d62657202a46b696e64a463616c6ca46e616d65b74163636f756e742f77616974696e672e6465706f736974a9617267756d656e7473c40981a6616d6f756e7405a5616674657201');
INSERT INTO casty_trio.casty_journal VALUES (5, 1, '\x91c469de0004a46b696e64a57374617274a26174cb41d7b51142a799dba576616c7565c407a6706172656e74a66f70656e65649184a66e756d62657201a46b696e64a473746570a46e616d65a4776f726ba9617267756d656e7473c40f81a47461736ba87265736572766564');
INSERT INTO casty_trio.casty_journal VALUES (6, 1, '\x91c45ede0004a46b696e64a57374617274a26174cb41d7b51142a90a08a576616c7565c408a772756e6e696e67a66f70656e65649183a66e756d62657201a46b696e64a772656365697665a46e616d65b07265636569766520417070726f76616c');
INSERT INTO casty_trio.casty_journal VALUES (5, 2, '\x91c49dde0006a46b696e64a26f6ba26174cb41d7b51142be993aa66e756d62657201a46e616d65a4776f726ba576616c7565c419b8726573657276656420627920746865207265636f72646572a66f70656e65649185a66e756d62657202a46b696e64a463616c6ca46e616d65b64163636f756e742f706172656e742e6465706f736974a9617267756d656e7473c40981a6616d6f756e7405a5616674657201');
INSERT INTO casty_trio.casty_journal VALUES (10, 1, '\x91c451de0004a46b696e64a57374617274a26174cb41d7b51142be7be9a576616c7565c40b81a86f726465725f69640da66f70656e65649183a66e756d62657201a46b696e64a473746570a46e616d65a36a6f62');
INSERT INTO casty_trio.casty_journal VALUES (11, 1, '\x91c451de0004a46b696e64a57374617274a26174cb41d7b51142be850ea576616c7565c40b81a86f726465725f696413a66f70656e65649183a66e756d62657201a46b696e64a473746570a46e616d65a36a6f62');
INSERT INTO casty_trio.casty_journal VALUES (1, 3, '\x91c489de0006a46b696e64a26f6ba26174cb41d7b51142c64190a66e756d62657202a46e616d65b54163636f756e742f656e6465642e6465706f736974a576616c7565c40105a66f70656e65649185a66e756d62657203a46b696e64a473746570a46e616d65a4776f726ba9617267756d656e7473c40e81a47461736ba773686970706564a5616674657202');
INSERT INTO casty_trio.casty_journal VALUES (4, 3, '\x91c4a3de0008a46b696e64a26f6ba26174cb41d7b51142cef643a66e756d62657202a46e616d65b74163636f756e742f77616974696e672e6465706f736974a576616c7565c40105a66f70656e65649184a66e756d62657203a46b696e64a772656365697665a46e616d65b07265636569766520417070726f76616ca5616674657202a674696d65727301a577616974739193cb41d7b51142cef643cb42102ab36c2cef64c3');
INSERT INTO casty_trio.casty_journal VALUES (1, 4, '\x91c449de0005a46b696e64a26f6ba26174cb41d7b51142cf10caa66e756d62657203a46e616d65a4776f726ba576616c7565c418b77368697070656420627920746865207265636f72646572');
INSERT INTO casty_trio.casty_journal VALUES (2, 3, '\x91c44cde0006a46b696e64a26f6ba26174cb41d7b51142d66f0ca66e756d62657202a46e616d65b64163636f756e742f7061757365642e6465706f736974a576616c7565c40105a674696d657273ff');
INSERT INTO casty_trio.casty_journal VALUES (3, 3, '\x91c469de0007a46b696e64a26f6ba26174cb41d7b51142d660c0a66e756d62657202a46e616d65b84163636f756e742f736c656570696e672e6465706f736974a576616c7565c40105a674696d65727301a577616974739193cb41d7b51142d660c0cb41d7b565a2d660c0c2');
INSERT INTO casty_trio.casty_journal VALUES (10, 2, '\x91c501a4de0005a46b696e64a56572726f72a26174cb41d7b51142d94e96a66e756d62657201a46e616d65a36a6f62a56572726f7284a7636c617373657392d92163617374795f7472696f2e6572726f72733a537465704661696c65644572726f72d92263617374795f7472696f2e6572726f72733a4170706c69636174696f6e4572726f72a474657874d94e617474656d70742031206f662073656e645f696e766f69636520686173206661696c65643a20436f6e6e656374696f6e4572726f723a20746865206d61696c2073657276657220697320646f776ea461726773c44f92a57475706c659392a3737472ac73656e645f696e766f69636592a3696e740192a3737472d928436f6e6e656374696f6e4572726f723a20746865206d61696c2073657276657220697320646f776ea66669656c647384a473746570c40dac73656e645f696e766f696365a8617474656d707473c40101a56361757365c42ad928436f6e6e656374696f6e4572726f723a20746865206d61696c2073657276657220697320646f776eaa63617573655f74797065c410af436f6e6e656374696f6e4572726f72');
INSERT INTO casty_trio.casty_journal VALUES (11, 2, '\x91c453de0005a46b696e64a26f6ba26174cb41d7b51142d949aea66e756d62657201a46e616d65a36a6f62a576616c7565c423d921696e766f69636520313920696e20656e2077697468205b5d20666f722061636d65');
INSERT INTO casty_trio.casty_journal VALUES (5, 3, '\x91c5012ede0008a46b696e64a26f6ba26174cb41d7b51142de1d04a66e756d62657202a46e616d65b64163636f756e742f706172656e742e6465706f736974a576616c7565c40105a66f70656e65649383a66e756d62657203a46b696e64a57061746368a46e616d65a86368696c6472656e85a66e756d62657204a46b696e64a473746570a46e616d65a4776f726ba9617267756d656e7473c40d81a47461736ba67061636b6564a561667465720286a66e756d62657205a46b696e64a56368696c64a46e616d65ae436865636b6f75742f6368696c64a9617267756d656e7473c40e81a46b696e64a777616974696e67a5616674657202a674617267657492a8436865636b6f7574a56368696c64a674696d65727301a577616974739193cb41d7b51142de1d04cb42102ab36c2de1d0c3');
INSERT INTO casty_trio.casty_journal VALUES (5, 4, '\x91c450de0006a46b696e64a26f6ba26174cb41d7b51142e5dc4da66e756d62657204a46e616d65a4776f726ba576616c7565c417b67061636b656420627920746865207265636f72646572a674696d65727301');
INSERT INTO casty_trio.casty_journal VALUES (12, 1, '\x91c477de0005a46b696e64a57374617274a26174cb41d7b51142e39f3ca576616c7565c408a777616974696e67a66f70656e65649184a66e756d62657201a46b696e64a473746570a46e616d65a4776f726ba9617267756d656e7473c40f81a47461736ba87265736572766564ab69735f66726f6d5f72756ec3');
INSERT INTO casty_trio.casty_journal VALUES (12, 2, '\x91c49cde0006a46b696e64a26f6ba26174cb41d7b51142ec251da66e756d62657201a46e616d65a4776f726ba576616c7565c419b8726573657276656420627920746865207265636f72646572a66f70656e65649185a66e756d62657202a46b696e64a463616c6ca46e616d65b54163636f756e742f6368696c642e6465706f736974a9617267756d656e7473c40981a6616d6f756e7405a5616674657201');
INSERT INTO casty_trio.casty_journal VALUES (12, 3, '\x91c4a1de0008a46b696e64a26f6ba26174cb41d7b51142f9c436a66e756d62657202a46e616d65b54163636f756e742f6368696c642e6465706f736974a576616c7565c40105a66f70656e65649184a66e756d62657203a46b696e64a772656365697665a46e616d65b07265636569766520417070726f76616ca5616674657202a674696d65727301a577616974739193cb41d7b51142f9c436cb42102ab36c2f9c43c3');
INSERT INTO casty_trio.casty_message VALUES (1, 'Account', 'bob', '\x93af63617374795f7472696f2e43616c6c0183a66d6574686f64a76465706f736974a9617267756d656e747381a6616d6f756e74c40107a26964d9203630366639303163396539636238373637346664636434653735333366666563', 'soon', '2020-06-02 00:00:09.53691+00', 0, 0, NULL, NULL, '', 0);
INSERT INTO casty_trio.casty_message VALUES (2, 'Account', 'bob', '\x93af63617374795f7472696f2e43616c6c0183a66d6574686f64a76465706f736974a9617267756d656e747381a6616d6f756e74c403cd03e8a26964d9203265363035356534323264656532646262386465623434326338303834646139', 'far', '2520-02-01 00:00:09.53691+00', 0, 0, NULL, NULL, '', 0);
INSERT INTO casty_trio.casty_message VALUES (3, 'Bonus', 'cy', '\x93af63617374795f7472696f2e43616c6c0183a66d6574686f64a56772616e74a9617267756d656e747381a6616d6f756e74c40103a26964d9206365313966323235366430323230333534636565303439353761356265643037', '', '2020-06-01 00:00:09.572823+00', 0, 0, NULL, 3613377649526052470, '', 0);
INSERT INTO casty_trio.casty_message VALUES (4, 'casty_trio.Schedule', 'yearly', '\x93af63617374795f7472696f2e5469636b0186a46e616d65a466697265a47768656e92af63617374795f7472696f2e43726f6e83a474797065a463726f6eaa65787072657373696f6ea930203920312031202aa47a6f6e65ad4575726f70652f4265726c696ea3647565cb41d7fbb5a0000000a463616c6c82a66d6574686f64a466697265a9617267756d656e747380a870726576696f7573cb0000000000000000ab69735f7363686564756c65c3', 'fire (recurring)', '2021-01-01 08:00:00.000002+00', 0, 0, NULL, NULL, '', 0);
INSERT INTO casty_trio.casty_message VALUES (11, 'Auction', 'vase', '\x93af63617374795f7472696f2e43616c6c0182a66d6574686f64a65f636c6f7365a9617267756d656e747381a6726561736f6ec40fae6e6f206675727468657220626964', 'close', '2020-06-02 00:00:09.720173+00', 0, 0, NULL, NULL, '', 0);
INSERT INTO casty_trio.casty_queue VALUES ('Packing', 1, 1, NULL, NULL, false, false, 1, 1590969610.618241, 1, 0);
INSERT INTO casty_trio.casty_reply VALUES ('b8ea486c51942843.27fc56557a593653.28780b10666eb074', '\x93c41031d82f2bf85bb42cb0e2ccff008dc43bc42c93b363617374795f7472696f2e52657475726e65640182a576616c7565c40178aa6861735f656666656374c3c0', 86400, 0);
INSERT INTO casty_trio.casty_run VALUES (7, 0, 0, 0, 0, 7, 1590969610.364619, 1590969610.364619, 1590969610.364619, 15768000000, 0, 0, 0, 0, 0, 0, 0, 0, false, false, 'behind', 'Packing', 'queued', '856c34aa0b6f214e0f8a308241fabdd9', 'queued', 'Packing', 'ann', '', NULL, NULL, NULL, NULL, NULL, NULL, NULL, '', '', '\x81a8617267756d656e74c407a6717565756564', NULL, NULL);
INSERT INTO casty_trio.casty_run VALUES (8, 0, 0, 0, 0, 1590969610.724784, 1591056010.724784, 1590969610.724784, 1590969610.724784, 15768000000, 0, 0, 0, 0, 0, 0, 0, 0, false, false, 'delayed', 'send_invoice', 'delayed', 'c0697bb2faf25de34a021ae1f84afd34', 'queued', '', '', '', NULL, 1591056010.724784, NULL, NULL, NULL, NULL, NULL, '', '', '\x82a8617267756d656e74c42583a86f726465725f696411a56e6f74657391a67468616e6b73a86c616e6775616765a26465a76361727269656481a674656e616e74a461636d65', NULL, NULL);
INSERT INTO casty_trio.casty_run VALUES (9, 0, 0, 0, 0, 1590969610.865384, 17358969610.865383, 1590969610.865384, 1590969610.865384, 15768000000, 0, 0, 0, 0, 0, 0, 0, 0, false, false, 'delayed', 'send_invoice', 'unique', '6d3ff2f8a61715aed2eeedaa8f6b0119', 'queued', '', '', '', NULL, 17358969610.865383, NULL, NULL, NULL, 'ann', NULL, '', '', '\x82a8617267756d656e74c40b81a86f726465725f696412a76361727269656481a674656e616e74a461636d65', NULL, NULL);
INSERT INTO casty_trio.casty_run VALUES (1, 0, 5233815598905601373, 0, 0, 1590969609.912778, 1590969609.912778, 1590969609.912778, 1590969611.469738, 15768000000, 4, 1, 1, 0, 0, 0, 0, 0, false, false, 'ended', 'Checkout', 'ended', '8011ad282593554a63a93dcd08807423', 'completed', '', '', '', NULL, NULL, 17358969611.469738, NULL, NULL, NULL, NULL, '', '', '\x81a8617267756d656e74c406a5656e646564', '\xde0004a57068617365a5656e646564a76368616e676564cb41d7b51142cf10caa8617474656d70747302a46e6f6465a36f6e65', '\x81a6726573756c7481a576616c7565c447d945726573657276656420627920746865207265636f726465722c2062616c616e636520352c20696e20323032302c207368697070656420627920746865207265636f72646572');
INSERT INTO casty_trio.casty_run VALUES (2, 0, 1202714262321711779, 0, 0, 1590969611.514988, 1590969611.514988, 1590969610.004816, 1590969611.514988, 15768000000, 3, 1, 1, 0, 0, 0, 0, 0, false, false, 'sleeping', 'Checkout', 'paused', '88521cee41960c9eb0bf3d07178add6f', 'paused', '', '', '', 1, NULL, NULL, NULL, NULL, NULL, NULL, ' 187290483620453 ', 'run has raised RuntimeError: a bug', '\x81a8617267756d656e74c407a6706175736564', '\xde0008a57068617365a6706175736564a57061757365d92272756e20686173207261697365642052756e74696d654572726f723a206120627567a76368616e676564cb41d7b51142d66f0ca574696d6572cb0000000000000000a874726965645f627991cf0000aa56f6befa65a8617474656d70747301a46e6f6465a36f6e65a974726163656261636bd99f54726163656261636b20286d6f737420726563656e742063616c6c206c617374293a0a202046696c6520222e2e2e2e2e2e2e2e2e2e2e2e2e2e2e2e2e2f74657374732f636f6d7061746962696c6974792f73686f702e7079222c206c696e65203132322c20696e2072756e0a2020202072616973652052756e74696d654572726f722822612062756722290a52756e74696d654572726f723a206120627567', NULL);
INSERT INTO casty_trio.casty_run VALUES (3, 0, 1092553068123433023, 0, 0, 1591056011.3496552, 1591056011.3496552, 1590969610.080788, 1590969611.514988, 15768000000, 3, 1, 1, 0, 0, 0, 0, 0, false, false, 'sleeping', 'Checkout', 'sleeping', '5d76b8c22a4773a63cd1f7d41d7f0a4d', 'running', '', '', '', 1, 1591056011.3496552, NULL, NULL, NULL, NULL, NULL, '', '', '\x81a8617267756d656e74c409a8736c656570696e67', '\xde0005a57068617365a777616974696e67a76368616e676564cb41d7b51142d660c0a574696d6572cb41d7b565a2d660c0a8617474656d70747301a46e6f6465a36f6e65', NULL);
INSERT INTO casty_trio.casty_run VALUES (6, 0, 4952138318703991057, 0, 0, 1590969615.717531, 1590969615.717531, 1590969610.306771, 1590969615.717531, 15768000000, 1, 0, 0, 0, 0, 0, 0, 0, false, false, 'sleeping', 'Packing', 'running', '34b7d9f7c23f02d0a1033c6eaf6e83ad', 'running', 'Packing', 'ann', '', 1, NULL, NULL, NULL, NULL, NULL, NULL, '', '', '\x81a8617267756d656e74c408a772756e6e696e67', '\xde0006a57068617365a777616974696e67a76368616e676564cb41d7b51142a90a08a46f70656e9184a66e756d62657201a46b696e64a772656365697665a46e616d65b07265636569766520417070726f76616ca773746172746564cb41d7b51142a90a08aa6f70656e5f636f756e7401a574696d6572cb0000000000000000a46e6f6465a36f6e65', NULL);
INSERT INTO casty_trio.casty_run VALUES (4, 0, 7852179394474133801, 0, 0, 17358969611.23378, 17358969611.23378, 1590969610.197089, 1590969616.27869, 15768000000, 3, 1, 1, 0, 0, 0, 0, 0, false, false, 'sleeping', 'Checkout', 'waiting', 'b810f321cf9cbf0185dee071e724de88', 'running', '', '', '', 1, 17358969611.23378, NULL, NULL, NULL, NULL, NULL, '', '', '\x81a8617267756d656e74c408a777616974696e67', '\xde0007a57068617365a777616974696e67a76368616e676564cb41d7b51142cef643a46f70656e9184a66e756d62657203a46b696e64a772656365697665a46e616d65b07265636569766520417070726f76616ca773746172746564cb41d7b51142cef643aa6f70656e5f636f756e7401a574696d6572cb42102ab36c2cef64a8617474656d70747301a46e6f6465a36f6e65', NULL);
INSERT INTO casty_trio.casty_run VALUES (5, 0, 8327855674855474755, 0, 0, 17358969611.47052, 17358969611.47052, 1590969610.261499, 1590969616.6048, 15768000000, 4, 1, 1, 0, 0, 0, 0, 0, false, false, 'sleeping', 'Checkout', 'parent', '5e5c6ddda870b7a20d9f9308216f2fa1', 'running', '', '', '', 1, 17358969611.47052, NULL, NULL, NULL, NULL, NULL, '', '', '\x81a8617267756d656e74c407a6706172656e74', '\xde0007a57068617365a777616974696e67a76368616e676564cb41d7b51142e5dc4da46f70656e9184a66e756d62657205a46b696e64a56368696c64a46e616d65ae436865636b6f75742f6368696c64a773746172746564cb41d7b51142de1d04aa6f70656e5f636f756e7401a574696d6572cb42102ab36c2de1d0a8617474656d70747302a46e6f6465a36f6e65', NULL);
INSERT INTO casty_trio.casty_run VALUES (12, 0, 3556380532453995083, 0, 0, 17358969611.9026, 17358969611.9026, 1590969611.552361, 1590969616.949774, 15768000000, 3, 1, 1, 0, 0, 0, 0, 0, false, false, 'sleeping', 'Checkout', 'child', '6528bcc4c9738c9555033a8dd221e3e5', 'running', '', '', '', 1, 17358969611.9026, NULL, NULL, NULL, NULL, 5, '', '', '\x83a8617267756d656e74c408a777616974696e67a6706172656e7482a9747970655f6e616d65a8436865636b6f7574ab776f726b666c6f775f6964a6706172656e74ab69735f66726f6d5f72756ec3', '\xde0007a57068617365a777616974696e67a76368616e676564cb41d7b51142f9c436a46f70656e9184a66e756d62657203a46b696e64a772656365697665a46e616d65b07265636569766520417070726f76616ca773746172746564cb41d7b51142f9c436aa6f70656e5f636f756e7401a574696d6572cb42102ab36c2f9c43a8617474656d70747301a46e6f6465a36f6e65', NULL);
INSERT INTO casty_trio.casty_run VALUES (10, 0, 2058122277834149357, 0, 0, 1590969610.901849, 1590969610.901849, 1590969610.901849, 1590969611.514988, 15768000000, 2, 0, 0, 0, 0, 0, 0, 0, false, false, 'ended', 'send_invoice', 'failed', '7df64b91213280a48b1df9b0ffe8a9f7', 'failed', '', '', '', NULL, NULL, 17358969611.514988, NULL, NULL, NULL, NULL, '', 'casty_trio.errors.StepFailedError: attempt 1 of send_invoice has failed: ConnectionError: the mail server is down', '\x82a8617267756d656e74c40b81a86f726465725f69640da76361727269656481a674656e616e74a461636d65', '\xde0005a57068617365a5656e646564a76368616e676564cb41d7b51142d94e96a8617474656d70747301a46e6f6465a36f6e65a974726163656261636bd9d254726163656261636b20286d6f737420726563656e742063616c6c206c617374293a0a202046696c6520222e2e2e2e2e2e2e2e2e2e2e2e2e2e2e2e2e2f74657374732f636f6d7061746962696c6974792f73686f702e7079222c206c696e65203134362c20696e2073656e645f696e766f6963650a20202020726169736520436f6e6e656374696f6e4572726f722822746865206d61696c2073657276657220697320646f776e22290a436f6e6e656374696f6e4572726f723a20746865206d61696c2073657276657220697320646f776e', '\x81a56572726f7284a7636c617373657392d92163617374795f7472696f2e6572726f72733a537465704661696c65644572726f72d92263617374795f7472696f2e6572726f72733a4170706c69636174696f6e4572726f72a474657874d94e617474656d70742031206f662073656e645f696e766f69636520686173206661696c65643a20436f6e6e656374696f6e4572726f723a20746865206d61696c2073657276657220697320646f776ea461726773c44f92a57475706c659392a3737472ac73656e645f696e766f69636592a3696e740192a3737472d928436f6e6e656374696f6e4572726f723a20746865206d61696c2073657276657220697320646f776ea66669656c647384a473746570c40dac73656e645f696e766f696365a8617474656d707473c40101a56361757365c42ad928436f6e6e656374696f6e4572726f723a20746865206d61696c2073657276657220697320646f776eaa63617573655f74797065c410af436f6e6e656374696f6e4572726f72');
INSERT INTO casty_trio.casty_run VALUES (11, 0, 6229485908687589989, 0, 0, 1590969610.920785, 1590969610.920785, 1590969610.920785, 1590969611.514988, 15768000000, 2, 0, 0, 0, 0, 0, 0, 0, false, false, 'ended', 'send_invoice', 'ended', 'ef018cd7dd5ebfa8a61a4ae530192e0b', 'completed', '', '', '', NULL, NULL, 17358969611.514988, NULL, NULL, NULL, NULL, '', '', '\x82a8617267756d656e74c40b81a86f726465725f696413a76361727269656481a674656e616e74a461636d65', '\xde0004a57068617365a5656e646564a76368616e676564cb41d7b51142d949aea8617474656d70747301a46e6f6465a36f6e65', '\x81a6726573756c7481a576616c7565c423d921696e766f69636520313920696e20656e2077697468205b5d20666f722061636d65');
INSERT INTO casty_trio.casty_run VALUES (13, 0, 0, 0, 0, 1590969611.58992, 1591056011.58992, 1590969611.58992, 1590969611.58992, 15768000000, 0, 0, 0, 0, 0, 0, 0, 0, false, false, 'delayed', 'thank', 'carried', '22f98def702c5a97745021191294188c', 'queued', '', '', '', NULL, 1591056011.58992, NULL, NULL, NULL, NULL, NULL, '', '', '\x82a8617267756d656e74c40180a76361727269656481a56275796572a3616e6e', NULL, NULL);
INSERT INTO casty_trio.casty_run VALUES (14, 0, 0, 0, 0, 1590969611.645502, 1591056011.645502, 1590969611.645502, 1590969611.645502, 15768000000, 0, 0, 0, 0, 0, 0, 0, 0, false, false, 'delayed', 'spend', 'versioned', '317d9f5a633ee9d64334b7d8ba565c49', 'queued', '', '', '', NULL, 1591056011.645502, NULL, NULL, NULL, NULL, NULL, '', '', '\x82a8617267756d656e74c40180a76361727269656482a6627564676574ae7b22616d6f756e74223a3235307da762756467657400d94e65303632343336362032363762333263326530353062666565206b34477263326876634335436457526e5a58514378425354787741526b6f477263326876634335436457526e5a5851436b4d5141', NULL, NULL);
INSERT INTO casty_trio.casty_store VALUES (true, '7a15fdc007794cc380867fd0011fa9ed', 1, 1);
INSERT INTO casty_trio.casty_waiter VALUES (12, 5, '6528bcc4c9738c9555033a8dd221e3e5');
INSERT INTO casty_trio.casty_worker VALUES (187290483620453, '["Checkout","Packing","send_invoice","thank","spend"]', true, '{"send_invoice":["a thread"],"thank":[],"spend":[]}');
SELECT pg_catalog.setval('casty_trio.casty_deletion_position_seq', 1, false);
SELECT pg_catalog.setval('casty_trio.casty_event_position', 1590969611828047, true);
SELECT pg_catalog.setval('casty_trio.casty_message_position_seq', 11, true);
SELECT pg_catalog.setval('casty_trio.casty_outbox_position_seq', 6, true);
SELECT pg_catalog.setval('casty_trio.casty_run_number_seq', 14, true);
ALTER TABLE ONLY casty_trio.casty_age
    ADD CONSTRAINT casty_age_pkey PRIMARY KEY (id);
ALTER TABLE ONLY casty_trio.casty_cluster
    ADD CONSTRAINT casty_cluster_pkey PRIMARY KEY (one);
ALTER TABLE ONLY casty_trio.casty_deletion
    ADD CONSTRAINT casty_deletion_pkey PRIMARY KEY ("position");
ALTER TABLE ONLY casty_trio.casty_entity
    ADD CONSTRAINT casty_entity_pkey PRIMARY KEY (kind, id);
ALTER TABLE ONLY casty_trio.casty_erasure
    ADD CONSTRAINT casty_erasure_pkey PRIMARY KEY (kind, id);
ALTER TABLE ONLY casty_trio.casty_event
    ADD CONSTRAINT casty_event_kind_id_revision_key UNIQUE (kind, id, revision);
ALTER TABLE ONLY casty_trio.casty_event
    ADD CONSTRAINT casty_event_pkey PRIMARY KEY ("position");
ALTER TABLE ONLY casty_trio.casty_head
    ADD CONSTRAINT casty_head_pkey PRIMARY KEY (one);
ALTER TABLE ONLY casty_trio.casty_index
    ADD CONSTRAINT casty_index_pkey PRIMARY KEY (kind, id, field);
ALTER TABLE ONLY casty_trio.casty_journal
    ADD CONSTRAINT casty_journal_pkey PRIMARY KEY (run, "position");
ALTER TABLE ONLY casty_trio.casty_member
    ADD CONSTRAINT casty_member_pkey PRIMARY KEY (uid);
ALTER TABLE ONLY casty_trio.casty_message
    ADD CONSTRAINT casty_message_pkey PRIMARY KEY ("position");
ALTER TABLE ONLY casty_trio.casty_outbox
    ADD CONSTRAINT casty_outbox_pkey PRIMARY KEY ("position");
ALTER TABLE ONLY casty_trio.casty_queue
    ADD CONSTRAINT casty_queue_pkey PRIMARY KEY (name);
ALTER TABLE ONLY casty_trio.casty_removed
    ADD CONSTRAINT casty_removed_pkey PRIMARY KEY (id);
ALTER TABLE ONLY casty_trio.casty_reply
    ADD CONSTRAINT casty_reply_pkey PRIMARY KEY (ask);
ALTER TABLE ONLY casty_trio.casty_run_event
    ADD CONSTRAINT casty_run_event_pkey PRIMARY KEY (run, "position");
ALTER TABLE ONLY casty_trio.casty_run
    ADD CONSTRAINT casty_run_kind_id_key UNIQUE (kind, id);
ALTER TABLE ONLY casty_trio.casty_run
    ADD CONSTRAINT casty_run_pkey PRIMARY KEY (number);
ALTER TABLE ONLY casty_trio.casty_running
    ADD CONSTRAINT casty_running_pkey PRIMARY KEY (kind, id);
ALTER TABLE ONLY casty_trio.casty_store
    ADD CONSTRAINT casty_store_pkey PRIMARY KEY (one);
ALTER TABLE ONLY casty_trio.casty_tag
    ADD CONSTRAINT casty_tag_pkey PRIMARY KEY (tag, "position");
ALTER TABLE ONLY casty_trio.casty_waiter
    ADD CONSTRAINT casty_waiter_pkey PRIMARY KEY (run, waiter, call_id);
ALTER TABLE ONLY casty_trio.casty_worker
    ADD CONSTRAINT casty_worker_pkey PRIMARY KEY (uid);
ALTER TABLE ONLY casty_trio.casty_writer
    ADD CONSTRAINT casty_writer_pkey PRIMARY KEY (uid);
CREATE INDEX casty_deletion_at ON casty_trio.casty_deletion USING btree (at);
CREATE INDEX casty_entity_empty ON casty_trio.casty_entity USING btree (empty_since) WHERE (empty_since IS NOT NULL);
CREATE INDEX casty_entity_fields ON casty_trio.casty_entity USING btree (kind, index_fields, id) WHERE (index_fields IS NOT NULL);
CREATE INDEX casty_erasure_rest ON casty_trio.casty_erasure USING btree (last_left) WHERE (last_left > 0);
CREATE INDEX casty_index_entry ON casty_trio.casty_index USING btree (entry);
CREATE INDEX casty_message_channel ON casty_trio.casty_message USING btree (channel) WHERE ((failures > 0) AND (set_aside = 0));
CREATE INDEX casty_message_recipient ON casty_trio.casty_message USING btree (kind, id, name, "position");
CREATE INDEX casty_message_retrying ON casty_trio.casty_message USING btree ("position") WHERE ((failures > 0) AND (set_aside = 0));
CREATE INDEX casty_message_set_aside ON casty_trio.casty_message USING btree ("position") WHERE (set_aside = 1);
CREATE INDEX casty_message_timer ON casty_trio.casty_message USING btree (kind, id, COALESCE(first_due, due), "position") WHERE (name <> ''::text);
CREATE INDEX casty_message_timer_due ON casty_trio.casty_message USING btree (due, "position") WHERE (name <> ''::text);
CREATE INDEX casty_message_waiting ON casty_trio.casty_message USING btree (due, "position") WHERE (name = ''::text);
CREATE INDEX casty_outbox_calls ON casty_trio.casty_outbox USING btree ("position") WHERE (channel <> 0);
CREATE INDEX casty_outbox_commands ON casty_trio.casty_outbox USING btree ("position") WHERE (channel = 0);
CREATE INDEX casty_outbox_recipient ON casty_trio.casty_outbox USING btree (kind, id);
CREATE INDEX casty_reply_at ON casty_trio.casty_reply USING btree (at);
CREATE INDEX casty_run_delayed ON casty_trio.casty_run USING btree (queue, arrival) WHERE ((queue <> ''::text) AND (stage = 'delayed'::text));
CREATE INDEX casty_run_expires ON casty_trio.casty_run USING btree (expires) WHERE (expires IS NOT NULL);
CREATE INDEX casty_run_fifo ON casty_trio.casty_run USING btree (queue, key, ((
CASE stage
    WHEN 'delayed'::text THEN 'd'::text
    WHEN 'blocked'::text THEN 'b'::text
    ELSE 'n'::text
END || kind)), arrival, number) WHERE ((key <> ''::text) AND (stage = ANY (ARRAY['delayed'::text, 'first'::text, 'behind'::text, 'blocked'::text])));
CREATE INDEX casty_run_flooded ON casty_trio.casty_run USING btree (number) WHERE 
CASE
    WHEN (place IS NULL) THEN ((stage <> 'ended'::text) AND (event_count >= 1000))
    ELSE ((unread >= 1000) OR (unread_bytes >= 2097152))
END;
CREATE INDEX casty_run_key ON casty_trio.casty_run USING btree (queue, key, place) WHERE ((key <> ''::text) AND (place IS NOT NULL));
CREATE INDEX casty_run_line ON casty_trio.casty_run USING btree (stage, queue, kind, needs, rank, turn, number) WHERE ((stage || ''::text) = ANY (ARRAY['woken'::text, 'ready'::text, 'returning'::text, 'new'::text, 'first'::text]));
CREATE INDEX casty_run_needs ON casty_trio.casty_run USING btree (needs_until) WHERE (needs_until IS NOT NULL);
CREATE INDEX casty_run_owner ON casty_trio.casty_run USING btree (owner) WHERE (stage = 'held'::text);
CREATE INDEX casty_run_parent ON casty_trio.casty_run USING btree (parent) WHERE (parent IS NOT NULL);
CREATE INDEX casty_run_place ON casty_trio.casty_run USING btree (queue, place) WHERE ((queue <> ''::text) AND (place IS NOT NULL));
CREATE INDEX casty_run_queued ON casty_trio.casty_run USING btree (queue, arrival) WHERE ((queue <> ''::text) AND (stage = ANY (ARRAY['new'::text, 'first'::text, 'behind'::text, 'returning'::text, 'blocked'::text])));
CREATE INDEX casty_run_search ON casty_trio.casty_run USING btree (key, number) WHERE (length(key) > 0);
CREATE INDEX casty_run_status ON casty_trio.casty_run USING btree (status, kind, number) WHERE (status <> ''::text);
CREATE INDEX casty_run_timer ON casty_trio.casty_run USING btree (due, number) WHERE ((stage = ANY (ARRAY['delayed'::text, 'sleeping'::text])) AND (due IS NOT NULL));
CREATE INDEX casty_run_tried ON casty_trio.casty_run USING btree (number) WHERE ((tried_by <> ''::text) AND (stage = 'sleeping'::text));
CREATE INDEX casty_run_troubled ON casty_trio.casty_run USING btree (number) WHERE ((failing_since IS NOT NULL) OR is_hung);
CREATE UNIQUE INDEX casty_run_unique ON casty_trio.casty_run USING btree (unique_value, kind) WHERE (unique_value IS NOT NULL);
CREATE INDEX casty_run_unseen ON casty_trio.casty_run USING btree (owner) WHERE ((owner <> 0) AND (event_count > events_seen));
CREATE INDEX casty_tag_position ON casty_trio.casty_tag USING hash ("position");
ALTER TABLE ONLY casty_trio.casty_writer
    ADD CONSTRAINT casty_writer_uid_fkey FOREIGN KEY (uid) REFERENCES casty_trio.casty_member(uid) ON DELETE CASCADE;
