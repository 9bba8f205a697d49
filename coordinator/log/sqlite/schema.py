"""The schema of an SQLite log.

`TABLES` is what every file of this `VERSION` has. Later additions are separate statements, which a
file may lack until it is opened. SQLite stores the SQL text, including comments.

    log             the log's id, the time since which it is complete, and the horizon
    record          decisions with their incomplete branches, until finished and below the horizon
    claim, attempt  idempotency keys with their results, and their attempts, for `key_retention`
    saga, entry     start records and journals, for `saga_retention` after the saga's end
    saga_due        the due time of each saga in progress
    saga_id         ids of purged sagas, about 190 bytes each, for `saga_id_retention`
    resource        each participant's identity and the result of its last sweep
    past            metadata, such as the server history that reveals a participant's restore
    incident        branches that need an operator, until acknowledged
    word            operators' decisions with name and reason, written once and kept as evidence

A file with another `VERSION`, or without a log, is rejected and left untouched. Files of up to 16
MB are checked in full when they are opened, larger ones only where they are read. SQLite has no
checksums, so a flipped bit can go unnoticed in a value that has none of its own, as records and
journals do.
"""

from __future__ import annotations

APPLICATION_ID = 0x53796E63
"""The letters `Sync`, in the header of every log file."""

VERSION = 3
"""The schema version in the file header. Lower versions predate the first release."""

MOVED_VERSION = 1000
"""The version of a log that was copied elsewhere, which every release rejects."""

TABLES = """
CREATE TABLE log (
    only_row   INTEGER PRIMARY KEY CHECK (only_row = 1),
    id         TEXT NOT NULL,
    created_ms INTEGER NOT NULL,
    horizon    BLOB NOT NULL
);
-- Sixteen bytes of the id order as its text does. `decision` is never rewritten. `unmarked` holds
-- eight bytes for each named branch that has not ended. `answer` is NULL unless the decision is
-- delegated; then it is 'awaited', 'commit' or 'abort'.
CREATE TABLE record (
    id         BLOB PRIMARY KEY,
    decision   BLOB NOT NULL,
    unmarked   BLOB NOT NULL,
    answer     TEXT,
    unfinished INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX record_unfinished ON record (id) WHERE unfinished = 1;
-- `attachment` is that of the holder's commit, kept here beyond its record.
CREATE TABLE claim (
    space      TEXT NOT NULL,
    key        TEXT NOT NULL,
    holder     BLOB NOT NULL,
    attachment BLOB NOT NULL,
    PRIMARY KEY (space, key)
) WITHOUT ROWID;
CREATE INDEX claim_by_holder ON claim (holder);
-- The current attempt under a key, by its transaction's id.
CREATE TABLE attempt (
    space      TEXT NOT NULL,
    key        TEXT NOT NULL,
    id         BLOB NOT NULL,
    timeout_ms INTEGER NOT NULL,
    member     TEXT NOT NULL,
    PRIMARY KEY (space, key)
) WITHOUT ROWID;
CREATE INDEX attempt_by_id ON attempt (id);
CREATE TABLE resource (
    name     TEXT NOT NULL UNIQUE,
    identity TEXT NOT NULL,
    clear    BLOB NOT NULL,
    swept_ms INTEGER NOT NULL
);
CREATE TABLE incident (
    gid         TEXT NOT NULL UNIQUE,
    participant TEXT NOT NULL,
    kind        TEXT,
    evidence    TEXT NOT NULL,
    noticed_ms  INTEGER NOT NULL
);
-- What a person said about a branch (by its gid) or a transaction (by its id).
CREATE TABLE word (
    subject  TEXT NOT NULL UNIQUE,
    verdict  TEXT,
    reason   TEXT NOT NULL,
    given_by TEXT NOT NULL,
    given_ms INTEGER NOT NULL
);
-- `awaits` is the transaction with whose commit the saga begins, as long as its
-- last resource has not answered; until then the row only keeps the id from others.
CREATE TABLE saga (
    run        BLOB PRIMARY KEY,
    id         TEXT NOT NULL UNIQUE,
    definition TEXT NOT NULL,
    body       BLOB NOT NULL,
    awaits     BLOB,
    ended_ms   INTEGER
);
CREATE INDEX saga_unended ON saga (run) WHERE ended_ms IS NULL;
CREATE INDEX saga_ended ON saga (ended_ms, run) WHERE ended_ms IS NOT NULL;
CREATE INDEX saga_awaits ON saga (awaits) WHERE awaits IS NOT NULL;
CREATE TABLE entry (
    run    BLOB NOT NULL,
    number INTEGER NOT NULL,
    entry  BLOB NOT NULL,
    PRIMARY KEY (run, number)
) WITHOUT ROWID;
-- What forgetting looks through, which may not stop at the steps of long sagas.
CREATE INDEX claim_of_keys ON claim (holder) WHERE space <> 'saga';
-- The answer of a last resource decides about the sagas that wait for it.
CREATE TRIGGER saga_answered AFTER UPDATE OF answer ON record WHEN new.answer <> 'awaited' BEGIN
    DELETE FROM saga WHERE awaits = new.id AND new.answer = 'abort';
    UPDATE saga SET awaits = NULL WHERE awaits = new.id;
END;
-- The claims of steps, `run/step/operation`, stay with their run, unless the answer was no.
CREATE TRIGGER step_kept BEFORE DELETE ON claim
WHEN old.space = 'saga'
    AND EXISTS (SELECT 1 FROM saga WHERE run = unhex(substr(old.key, 1, 36), '-'))
    AND NOT EXISTS (SELECT 1 FROM record WHERE id = old.holder AND answer = 'abort')
BEGIN
    SELECT RAISE(IGNORE);
END;
"""

TOMBSTONE_TABLE = """\
-- The ids of purged sagas, which must not run again. `body` is empty if an older release purged the
-- saga. This table is outside the schema version, so older releases can still run and restart.
CREATE TABLE saga_id (
    id         TEXT PRIMARY KEY,
    run        BLOB NOT NULL,
    definition TEXT NOT NULL,
    body       BLOB NOT NULL,
    ended_ms   INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX saga_id_ended ON saga_id (ended_ms);
-- An id that was drawn is that of the run, and nobody starts it again.
CREATE TRIGGER saga_id_kept BEFORE DELETE ON saga
WHEN old.ended_ms IS NOT NULL AND unhex(old.id, '-') IS NOT old.run
BEGIN
    INSERT OR REPLACE INTO saga_id VALUES (old.id, old.run, old.definition, x'', old.ended_ms);
END;
CREATE TRIGGER saga_id_taken BEFORE INSERT ON saga
WHEN EXISTS (SELECT 1 FROM saga_id WHERE id = new.id)
BEGIN
    SELECT RAISE(IGNORE);
END;
"""

DUE_TABLE = """\
-- Each run in progress, with the time until which it waits, or 0. This table is outside the schema
-- version, and the triggers maintain it for older releases too.
CREATE TABLE saga_due (
    run        BLOB PRIMARY KEY,
    definition TEXT NOT NULL,
    due_ms     INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX saga_due_time ON saga_due (due_ms, run, definition);
INSERT INTO saga_due SELECT run, definition, 0 FROM saga WHERE ended_ms IS NULL;
CREATE TRIGGER saga_due_started AFTER INSERT ON saga WHEN new.ended_ms IS NULL BEGIN
    INSERT OR REPLACE INTO saga_due VALUES (new.run, new.definition, 0);
END;
CREATE TRIGGER saga_due_appended AFTER INSERT ON entry BEGIN
    UPDATE saga_due SET due_ms = 0 WHERE run = new.run AND due_ms > 0;
END;
CREATE TRIGGER saga_due_ended AFTER UPDATE OF ended_ms ON saga WHEN new.ended_ms IS NOT NULL BEGIN
    DELETE FROM saga_due WHERE run = new.run;
END;
CREATE TRIGGER saga_due_deleted AFTER DELETE ON saga WHEN old.ended_ms IS NULL BEGIN
    DELETE FROM saga_due WHERE run = old.run;
END;
"""

FUNCTION_INDEX = """-- A worker must not pass over the queues of other services.
CREATE INDEX IF NOT EXISTS saga_due_function ON saga_due (definition, due_ms, run);
"""
"""An index that a file may lack, even if it has `DUE_TABLE`."""

METADATA_TABLE = """-- What participants know of the past of their resources, as JSON.
CREATE TABLE IF NOT EXISTS past (
    name TEXT PRIMARY KEY,
    past TEXT NOT NULL
) WITHOUT ROWID;
"""
"""A table that a file may lack, because it is outside the schema version."""

FINISHED_INDEX = """-- Forgetting must not pass over all that waits for a database that is away.
CREATE INDEX IF NOT EXISTS record_finished ON record (id) WHERE unfinished = 0;
"""
"""An index that a file may lack, because it is outside the schema version."""
