"""The tables that a consumer needs in mode `outbox`. They are created with the outbox table.

`syncpoint_position` has a row for each group and partition:

- `claim` is the random token of the partition's owner;
- `metadata` names the topic id and leader epoch for which `next_offset` is valid;
- `transaction_id` is the latest transaction that also wrote elsewhere, which a new owner awaits;
- `failed_offset` and `failure` describe a record that is being retried, without user data.

Its low fill factor keeps the versions of a row on one page, so that updates leave the index alone.
"""

from __future__ import annotations

from syncpoint.coordinator.stores.postgresql.ddl import READ_WRITE, Grant, TableGroup

TABLES = "syncpoint_position", "syncpoint_dead_letter"

_CREATE = """\
CREATE TABLE IF NOT EXISTS syncpoint_position (
    participant text,
    group_id text,
    topic text,
    partition int,
    claim bigint NOT NULL,
    next_offset bigint NOT NULL,
    metadata text NOT NULL,
    transaction_id text,
    failed_offset bigint,
    failure text,
    PRIMARY KEY (participant, group_id, topic, partition)
) WITH (fillfactor = 10);
CREATE TABLE IF NOT EXISTS syncpoint_dead_letter (
    id bigint GENERATED ALWAYS AS IDENTITY,
    participant text,
    group_id text,
    topic text NOT NULL,
    partition int NOT NULL,
    record_offset bigint NOT NULL,
    timestamp_ms bigint,
    timestamp_type int,
    key bytea,
    value bytea,
    header_keys bytea[],
    header_values bytea[],
    error_type text NOT NULL,
    error text NOT NULL,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (participant, group_id, id)
)"""

CONSUMER_TABLES = TableGroup(
    _CREATE, tuple(Grant(READ_WRITE, table) for table in TABLES), is_optional=True
)
