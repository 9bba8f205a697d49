"""The tables that a consumer needs in mode `outbox`. They are created with the outbox table.

`syncpoint_position` has a row for each group and partition:

- `claim` is the random token of the partition's owner. It is negative from `consumers remove
  --topic` until the next claim;
- `metadata` names the topic id and leader epoch for which `next_offset` is valid;
- `transaction_id` is the latest transaction that also wrote elsewhere, which a new owner awaits;
- `failed_offset` and `failure` describe a record that is being retried, without user data.

The message of that failure may quote the record, whereas every role may see `failure`. So the
message has a row of its own: `participant` is empty, `group_id` is `participant/group`,
`next_offset` is the failed offset, and `metadata` is `failure: message`. It counts only while it
matches the position's failure.

The low fill factor keeps the versions of a row on one page, so that updates leave the index alone.

`syncpoint_retry_request` has the retries that operators have asked the members for. Consumers work
without it, so it has a definition of its own. It has no foreign key, because any release must be
able to delete or truncate the dead letters.
"""

from __future__ import annotations

import secrets
from textwrap import indent

from syncpoint.coordinator.stores.postgresql.ddl import (
    READ_WRITE,
    WITHOUT_CREATE_FIX,
    Grant,
    TableGroup,
)

from .table import TABLE as OUTBOX_TABLE

TABLES = "syncpoint_position", "syncpoint_dead_letter"
REQUEST_TABLE = "syncpoint_retry_request"
OF_GROUP = "participant = %s AND group_id = %s"
"""The condition for one group's rows, in any of the tables."""
MESSAGES_OF_GROUP = "participant = '' AND group_id = %s::text || '/' || %s::text"
"""The condition for the messages of one group's failures, with the parameters of `OF_GROUP`."""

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
_CREATE_REQUESTS = f"""\
CREATE TABLE IF NOT EXISTS {REQUEST_TABLE} (
    participant text,
    group_id text,
    letter_id bigint,
    topic text NOT NULL,
    partition int NOT NULL,
    state text NOT NULL,
    changed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    attempts int NOT NULL DEFAULT 0,
    PRIMARY KEY (participant, group_id, letter_id)
)"""


def _create_beside(table: str, create: str) -> str:
    """Use the schema of `table`. The first one of the search path may be a tenant's."""
    return f"""\
DECLARE
    saved_path text = current_setting('search_path');
BEGIN
    PERFORM set_config('search_path', relnamespace::regnamespace::text, true)
       FROM pg_catalog.pg_class WHERE oid = to_regclass('{table}');
{indent(create, "    ")};
    PERFORM set_config('search_path', saved_path, true);
END"""


class _ConsumerTables(TableGroup, frozen=True):
    @property
    def create_sql(self) -> str:
        """The script in a DO block, because it is PL/pgSQL."""
        return self.create_if_missing_sql()


CONSUMER_TABLES = _ConsumerTables(
    _create_beside(OUTBOX_TABLE, _CREATE),
    tuple(Grant(READ_WRITE, table) for table in TABLES),
    is_optional=True,
)
RETRY_REQUESTS = _ConsumerTables(
    _create_beside("syncpoint_position", _CREATE_REQUESTS),
    (Grant(READ_WRITE, REQUEST_TABLE),),
    is_optional=True,
)


def create_claim() -> int:
    """Return a new token for a position row. A counter could repeat after a restore."""
    return secrets.randbits(63)


def describe_fix(participant: str) -> str:
    """Return the fix for tables that are missing, or that the role may not use."""
    return (
        f"run `syncpoint outbox create {participant}`, or add a migration that runs "
        f"schema_statements() again{WITHOUT_CREATE_FIX}"
    )
