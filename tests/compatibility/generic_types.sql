BEGIN TRANSACTION;
CREATE TABLE casty_age (id INTEGER PRIMARY KEY, seconds INTEGER NOT NULL);
INSERT INTO "casty_age" VALUES(1,2);
CREATE TABLE casty_cluster (
        one INTEGER PRIMARY KEY DEFAULT 1 CHECK (one = 1),
        system TEXT NOT NULL, version INTEGER NOT NULL, id INTEGER NOT NULL, secrets TEXT NOT NULL
    ) WITHOUT ROWID;
INSERT INTO "casty_cluster" VALUES(1,'shop',2,233854559305613,'zkqmuh0Jnp4sIJ68R0q-be3RWmW0DkdfRcne0pSl5qU');
CREATE TABLE casty_deletion (
        position INTEGER PRIMARY KEY AUTOINCREMENT, kind TEXT NOT NULL, id TEXT NOT NULL, revision INTEGER NOT NULL,
        at INTEGER NOT NULL
    );
CREATE TABLE casty_entity (
        kind TEXT, id TEXT, cluster INTEGER NOT NULL, term INTEGER NOT NULL, number INTEGER NOT NULL, claim INTEGER NOT NULL,
        revision INTEGER NOT NULL DEFAULT 0, last_commit INTEGER NOT NULL DEFAULT 0,
        state BLOB, state_revision INTEGER NOT NULL DEFAULT 0, interrupted INTEGER NOT NULL DEFAULT 0,
        origin INTEGER NOT NULL DEFAULT 0, empty_since INTEGER, index_fields TEXT,
        PRIMARY KEY (kind, id)
    ) WITHOUT ROWID;
INSERT INTO "casty_entity" VALUES('Box','a',233854559305613,10000000001,108,0,1,1993896147012819271,X'93D92E74657374732E636F6D7061746962696C6974792E746573745F67656E657269635F74797065733A4F7574636F6D650181A46C61737492D92D74657374732E636F6D7061746962696C6974792E746573745F67656E657269635F74797065733A4661696C656481A56572726F7292A3737472A8736F6C64206F7574',1,0,0,NULL,'');
CREATE TABLE casty_erasure (
        kind TEXT, id TEXT, revision INTEGER NOT NULL, last_left INTEGER NOT NULL, PRIMARY KEY (kind, id)
    ) WITHOUT ROWID;
CREATE TABLE casty_event (
        position INTEGER PRIMARY KEY AUTOINCREMENT, kind TEXT NOT NULL, id TEXT NOT NULL, revision INTEGER NOT NULL,
        at REAL NOT NULL, event BLOB NOT NULL,
        UNIQUE (kind, id, revision)
    );
CREATE TABLE casty_index (
        kind TEXT, id TEXT, field TEXT, entry BLOB NOT NULL, PRIMARY KEY (kind, id, field)
    ) WITHOUT ROWID;
CREATE TABLE casty_journal ( -- a row has the entries of one commit, up to the entry `position`
    run bigint, position integer, entries BLOB NOT NULL, PRIMARY KEY (run, position)
);
INSERT INTO "casty_journal" VALUES(1,1,X'91C47BDE0004A46B696E64A57374617274A26174CB41DAD03A35FF87F6A576616C7565C40101A66F70656E65649184A66E756D62657201A46B696E64A473746570A46E616D65A472616E6BA9617267756D656E7473C42781A36B6579D9203637366238626238346365373236376464353230646563613438313163386631');
INSERT INTO "casty_journal" VALUES(1,2,X'91C484DE0006A46B696E64A26F6BA26174CB41DAD03A3600D775A66E756D62657201A46E616D65A472616E6BA576616C7565C41992A46C6973749292A3737472A3616E6E92A3737472A3626F62A66F70656E65649184A66E756D62657202A46B696E64A772656365697665A46E616D65AF72656365697665205075626C697368A5616674657201');
CREATE TABLE casty_member (
        uid INTEGER PRIMARY KEY, host TEXT NOT NULL, port INTEGER NOT NULL, node_id TEXT NOT NULL,
        roles TEXT NOT NULL, joined INTEGER NOT NULL, counter INTEGER NOT NULL
    );
CREATE TABLE casty_message (
        position INTEGER PRIMARY KEY AUTOINCREMENT, kind TEXT NOT NULL, id TEXT NOT NULL, message BLOB NOT NULL,
        name TEXT NOT NULL, due REAL NOT NULL, failures INTEGER NOT NULL DEFAULT 0, attempts INTEGER NOT NULL DEFAULT 0,
        first_due REAL, channel INTEGER, error TEXT NOT NULL DEFAULT '', set_aside INTEGER NOT NULL DEFAULT 0
    );
CREATE TABLE casty_outbox (
    position INTEGER PRIMARY KEY AUTOINCREMENT, -- a node that is late must not take a new row for a delivered one
    kind TEXT NOT NULL, id TEXT NOT NULL, message BLOB NOT NULL, channel INTEGER NOT NULL
);
CREATE TABLE casty_queue (
    name text PRIMARY KEY, total bigint NOT NULL DEFAULT 0, per_key bigint NOT NULL DEFAULT 0,
    total_override bigint, per_key_override bigint, is_paused boolean NOT NULL DEFAULT false, is_hidden boolean NOT NULL DEFAULT false,
    admitted bigint NOT NULL DEFAULT 0, last_admitted float8,
    first_place bigint NOT NULL DEFAULT 1, -- no run has a lower place, so counts skip the index entries of ended runs
    keyless_turn bigint NOT NULL DEFAULT 0 -- the runs without a key take turns like one key
);
CREATE TABLE casty_removed (id INTEGER PRIMARY KEY, revision INTEGER NOT NULL);
CREATE TABLE casty_reply (
        ask TEXT PRIMARY KEY, reply BLOB NOT NULL, at INTEGER NOT NULL, message INTEGER NOT NULL DEFAULT 0
    ) WITHOUT ROWID;
CREATE TABLE casty_run (
    number INTEGER PRIMARY KEY AUTOINCREMENT, owner bigint NOT NULL DEFAULT 0, last_commit bigint NOT NULL DEFAULT 0,
    priority bigint NOT NULL DEFAULT 0, rank bigint NOT NULL DEFAULT 0, turn float8 NOT NULL, arrival float8 NOT NULL,
    started float8 NOT NULL, changed float8 NOT NULL, retention float8 NOT NULL,
    entries integer NOT NULL DEFAULT 0, event_count integer NOT NULL DEFAULT 0, events_seen integer NOT NULL DEFAULT 0,
    unread integer NOT NULL DEFAULT 0, unread_bytes integer NOT NULL DEFAULT 0,
    crashes integer NOT NULL DEFAULT 0, crowd integer NOT NULL DEFAULT 0, lone_crashes integer NOT NULL DEFAULT 0,
    is_busy boolean NOT NULL DEFAULT false, is_hung boolean NOT NULL DEFAULT false,
    stage text NOT NULL, kind text NOT NULL, id text NOT NULL, run_id text NOT NULL, status text NOT NULL DEFAULT 'queued',
    queue text NOT NULL DEFAULT '', key text NOT NULL DEFAULT '', needs text NOT NULL DEFAULT '',
    place bigint, due float8, expires float8, failing_since float8, needs_until float8, unique_value text, parent bigint,
    tried_by text NOT NULL DEFAULT '', reason text NOT NULL DEFAULT '', start BLOB NOT NULL, state BLOB, outcome BLOB,
    UNIQUE (kind, id)
);
INSERT INTO "casty_run" VALUES(1,0,1127998279283834873,0,0,1799416026.0035377,1799416026.0035377,1799416023.9881189,1799416026.0035377,604800.0,2,0,0,0,0,0,0,0,0,0,'sleeping','Ranking','a','195bca93b3638bbf7f7131514340270b','running','','','',1,NULL,NULL,NULL,NULL,NULL,NULL,'','',X'81A8617267756D656E74C40101',X'DE0007A57068617365A777616974696E67A76368616E676564CB41DAD03A3600D775A46F70656E9184A66E756D62657202A46B696E64A772656365697665A46E616D65AF72656365697665205075626C697368A773746172746564CB41DAD03A3600D775AA6F70656E5F636F756E7401A574696D6572CB0000000000000000A8617474656D70747301A46E6F6465A8766D2D3337393739',NULL);
CREATE TABLE casty_run_event (
    run bigint, position integer, at float8 NOT NULL, action text NOT NULL, call_id text NOT NULL, verdict text,
    body BLOB NOT NULL, PRIMARY KEY (run, position)
);
CREATE TABLE casty_running (
        kind TEXT, id TEXT, hash INTEGER NOT NULL, PRIMARY KEY (kind, id)
    ) WITHOUT ROWID;
CREATE TABLE casty_store (
        one INTEGER PRIMARY KEY CHECK (one = 1), id TEXT NOT NULL, layout INTEGER NOT NULL,
        oldest_layout INTEGER NOT NULL DEFAULT 0
    );
INSERT INTO "casty_store" VALUES(1,'97cf092ee8e562b96a16e5b0bee9d709',1,1);
CREATE TABLE casty_tag (tag TEXT, position INTEGER, PRIMARY KEY (tag, position)) WITHOUT ROWID;
CREATE TABLE casty_waiter (
    run bigint, waiter bigint, call_id text, PRIMARY KEY (run, waiter, call_id)
);
CREATE TABLE casty_worker (
    uid bigint PRIMARY KEY, kinds text NOT NULL, is_stopping boolean NOT NULL DEFAULT false, job_limits text NOT NULL
);
INSERT INTO "casty_worker" VALUES(97160417153759,'["Ranking"]',1,'{}');
CREATE INDEX casty_entity_empty ON casty_entity (empty_since) WHERE empty_since IS NOT NULL;
CREATE INDEX casty_entity_fields ON casty_entity (kind, index_fields, id) WHERE index_fields IS NOT NULL;
CREATE INDEX casty_index_entry ON casty_index (entry);
CREATE INDEX casty_erasure_rest ON casty_erasure (last_left) WHERE last_left > 0;
CREATE INDEX casty_deletion_at ON casty_deletion (at);
CREATE INDEX casty_tag_position ON casty_tag (position);
CREATE INDEX casty_message_recipient ON casty_message (kind, id, name, position);
CREATE INDEX casty_message_due ON casty_message (due) WHERE name = '';
CREATE INDEX casty_message_timer_due ON casty_message (due) WHERE name <> '';
CREATE INDEX casty_message_timer ON casty_message (kind, id, coalesce(first_due, due)) WHERE name <> '';
CREATE INDEX casty_message_set_aside ON casty_message (position) WHERE set_aside = 1;
CREATE INDEX casty_message_retrying ON casty_message (position) WHERE failures > 0 AND set_aside = 0;
CREATE INDEX casty_message_channel ON casty_message (channel) WHERE failures > 0 AND set_aside = 0;
CREATE INDEX casty_outbox_recipient ON casty_outbox (kind, id);
CREATE INDEX casty_outbox_calls ON casty_outbox (position) WHERE channel <> 0;
CREATE INDEX casty_outbox_commands ON casty_outbox (position) WHERE channel = 0;
CREATE INDEX casty_reply_at ON casty_reply (at);
CREATE INDEX casty_run_status ON casty_run (status, kind, number) WHERE status <> '';
CREATE INDEX casty_run_line ON casty_run (stage, queue, kind, needs, rank, turn, number) WHERE stage || '' IN ('woken', 'ready', 'returning', 'new', 'first');
CREATE INDEX casty_run_fifo ON casty_run (queue, key, (CASE stage WHEN 'delayed' THEN 'd' WHEN 'blocked' THEN 'b' ELSE 'n' END || kind), arrival, number) WHERE key <> '' AND stage IN ('delayed', 'first', 'behind', 'blocked');
CREATE INDEX casty_run_queued ON casty_run (queue, arrival) WHERE queue <> '' AND stage IN ('new', 'first', 'behind', 'returning', 'blocked');
CREATE INDEX casty_run_delayed ON casty_run (queue, arrival) WHERE queue <> '' AND stage = 'delayed';
CREATE INDEX casty_run_timer ON casty_run (due, number) WHERE stage IN ('delayed', 'sleeping') AND due IS NOT NULL;
CREATE INDEX casty_run_needs ON casty_run (needs_until) WHERE needs_until IS NOT NULL;
CREATE INDEX casty_run_place ON casty_run (queue, place) WHERE queue <> '' AND place IS NOT NULL;
CREATE INDEX casty_run_key ON casty_run (queue, key, place) WHERE key <> '' AND place IS NOT NULL;
CREATE INDEX casty_run_search ON casty_run (key, number) WHERE length(key) > 0;
CREATE INDEX casty_run_parent ON casty_run (parent) WHERE parent IS NOT NULL;
CREATE INDEX casty_run_owner ON casty_run (owner) WHERE stage = 'held';
CREATE INDEX casty_run_unseen ON casty_run (owner) WHERE owner <> 0 AND event_count > events_seen;
CREATE INDEX casty_run_tried ON casty_run (number) WHERE tried_by <> '' AND stage = 'sleeping';
CREATE INDEX casty_run_troubled ON casty_run (number) WHERE (failing_since IS NOT NULL OR is_hung);
CREATE INDEX casty_run_flooded ON casty_run (number) WHERE CASE WHEN place IS NULL THEN stage <> 'ended' AND event_count >= 1000
    ELSE unread >= 1000 OR unread_bytes >= 2097152 END;
CREATE INDEX casty_run_expires ON casty_run (expires) WHERE expires IS NOT NULL;
CREATE UNIQUE INDEX casty_run_unique ON casty_run (unique_value, kind) WHERE unique_value IS NOT NULL;
DELETE FROM "sqlite_sequence";
INSERT INTO "sqlite_sequence" VALUES('casty_run',1);
COMMIT;
