"""Keep the requests to retry dead letters, in the table `syncpoint_retry_request`.

A request is `waiting` until a member marks it `handled`, in the handler's transaction, or `failed`.
Commands delete dead letters without regard to this table, so a request that is not `handled` counts
only while its dead letter exists. `attempts` is raised before the handler runs, so that it includes
an attempt that kills the member.

If the dead letter has a key, `topic` ends with a space and a `RequestNote`. Members of release
0.9.0 would retry a superseded dead letter, and do not take a request with such a topic. A new state
would break that release's commands, and a new column would need a migration.

A group's row with the `letter_id` 0 changes with each new request. An idle member reads only that
row, because a search would visit all finished requests, and the deleted ones of an old snapshot.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

from aiokafka import TopicPartition

from syncpoint.coordinator.stores.postgresql.ddl import READ_WRITE
from syncpoint.coordinator.stores.postgresql.planner import SET_INDEX_SCAN
from syncpoint.coordinator.stores.postgresql.quoting import ascii_text
from syncpoint.coordinator.transaction.retries import backoff_delay
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ..outbox.consumer_tables import OF_GROUP, REQUEST_TABLE, RETRY_REQUESTS
from .database import ConsumerDatabase
from .positions import PositionChanged

RETENTION_SECONDS = 3600
"""How long the result of a request can be read."""
WAITING_ROWS = 200
PURGED_ROWS = 5000
MAX_ADD_ATTEMPTS = 6

HAS_LETTER = """(
    SELECT true FROM syncpoint_dead_letter AS letter
     WHERE (letter.participant, letter.group_id, letter.id)
         = (request.participant, request.group_id, request.letter_id) LIMIT 1
) IS NOT NULL"""
"""Whether the row `request` has its dead letter. EXISTS could become a join that reads them all."""


class RequestNote(StrEnum):
    """The suffix of a request's topic. A request without one is checked too."""

    CHECKED = "(unless superseded)"
    FORCED = "(even if superseded)"
    SKIPPED = "(superseded)"
    """The request has the state `failed`, and its dead letter is unchanged."""


TOPIC = "split_part(request.topic, ' ', 1)"
IS_SKIPPED = f"request.topic = {TOPIC} || ' {RequestNote.SKIPPED}'"
_IS_FORCED = f"request.topic = {TOPIC} || ' {RequestNote.FORCED}'"
_IS_OLD = f"changed_at < now() - interval '{RETENTION_SECONDS} s'"
# Waiting requests are left out before the insert, which would lock them against their handlers.
# Only the choice to include a superseded dead letter replaces one.
_ADD = f"""
WITH found AS (
    SELECT letter.*, (
               SELECT state = 'waiting' AND ({_IS_FORCED} OR NOT letter.is_forced)
                 FROM {REQUEST_TABLE} AS request WHERE {OF_GROUP} AND letter_id = wanted_id
           ) AS is_waiting
      FROM unnest(%s::bigint[]) AS wanted_id, LATERAL (
               SELECT participant, group_id, id, partition, %s AND key IS NOT NULL AS is_forced,
                      topic || CASE WHEN key IS NULL THEN '' ELSE ' ' || %s::text END AS topic
                 FROM syncpoint_dead_letter
                WHERE {OF_GROUP} AND id = wanted_id LIMIT 1
           ) AS letter
), added AS (
    INSERT INTO {REQUEST_TABLE} AS request
    SELECT participant, group_id, id, topic, partition, 'waiting' FROM found
     WHERE is_waiting IS NOT TRUE
        ON CONFLICT (participant, group_id, letter_id) DO UPDATE
       SET (topic, partition, state, changed_at, attempts)
         = (excluded.topic, excluded.partition, excluded.state, excluded.changed_at, 0)
     WHERE request.state <> 'waiting' OR excluded.topic = {TOPIC} || ' {RequestNote.FORCED}'
    RETURNING participant, group_id
), announced AS (
    INSERT INTO {REQUEST_TABLE} SELECT DISTINCT participant, group_id, 0, '', 0, 'latest' FROM added
        ON CONFLICT (participant, group_id, letter_id) DO UPDATE SET changed_at = clock_timestamp()
)
SELECT id FROM found ORDER BY id"""
_LIST_WAITING = f"""
SELECT letter_id, {TOPIC}, {_IS_FORCED} FROM {REQUEST_TABLE} AS request
 WHERE {OF_GROUP} AND letter_id > %s AND state = 'waiting'
   AND ({TOPIC} || '/' || partition = ANY(%s::text[])
        OR partition >= (%s::int[])[array_position(%s::text[], {TOPIC})])
   AND {HAS_LETTER}
 ORDER BY letter_id LIMIT {WAITING_ROWS}"""
_READ_SIZES = f"""
SELECT pg_relation_size('syncpoint_dead_letter'), pg_relation_size('{REQUEST_TABLE}')"""
_ADD_ATTEMPTS = f"""
UPDATE {REQUEST_TABLE} SET attempts = greatest(attempts + %s, 0)
 WHERE {OF_GROUP} AND letter_id = %s AND state = 'waiting'
RETURNING attempts"""
_MARK_HANDLED = f"""
UPDATE {{schema}}.{REQUEST_TABLE} SET state = 'handled', changed_at = clock_timestamp()
 WHERE {OF_GROUP} AND letter_id = %s"""
_MARK_FAILED = f"""
WITH letter AS (
    UPDATE syncpoint_dead_letter SET error_type = %s, error = %s WHERE {OF_GROUP} AND id = %s
    RETURNING id
), marked AS (
    UPDATE {REQUEST_TABLE} SET state = 'failed', changed_at = clock_timestamp()
     WHERE {OF_GROUP} AND letter_id = (SELECT id FROM letter)
)
SELECT id FROM letter"""
_MARK_SKIPPED = f"""
UPDATE {REQUEST_TABLE} AS request
   SET state = 'failed', topic = {TOPIC} || ' {RequestNote.SKIPPED}', changed_at = clock_timestamp()
 WHERE {OF_GROUP} AND letter_id = %s AND state = 'waiting' AND NOT {_IS_FORCED}
RETURNING true"""
_PURGE = f"""
WITH obsolete AS (
    SELECT ctid FROM {REQUEST_TABLE} AS request
     WHERE {OF_GROUP} AND letter_id > %s
       AND CASE state WHEN 'waiting' THEN NOT {HAS_LETTER} ELSE {_IS_OLD} END
     ORDER BY letter_id LIMIT {PURGED_ROWS} FOR UPDATE SKIP LOCKED
)
DELETE FROM {REQUEST_TABLE} WHERE ctid = ANY(ARRAY(TABLE obsolete)) RETURNING letter_id"""
_MAY_USE = f"SELECT true WHERE {RETRY_REQUESTS.grants[0].is_held_sql('')}"
_DELETE_UNUSED = f"""
WITH deleted AS (DELETE FROM {REQUEST_TABLE} AS request WHERE {OF_GROUP} AND NOT {HAS_LETTER})
SELECT true"""

# A serializable read could abort the application's transactions, and a wait for a migration's lock
# would occupy a connection that commits need.
_SET_UP_POLL = f"""
SET TRANSACTION ISOLATION LEVEL READ COMMITTED, READ ONLY; SET LOCAL lock_timeout = '100ms';
{SET_INDEX_SCAN}"""
_SET_ROLE = "SELECT WHERE set_config('role', {role}, true) IS NULL;"  # adds no row to the result
_CHECK_ACCESS = "SELECT 1 WHERE " + " AND ".join(
    f"has_table_privilege(to_regclass({{table}}), '{privilege}')"
    for privilege in READ_WRITE.split(", ")
)
_READ_LATEST = """
SELECT extract(epoch FROM max(changed_at)), ({has_work})::int
  FROM {table} WHERE {of_group} AND letter_id = 0"""
_HAS_WORK = f"""EXISTS (
    SELECT FROM {{table}} WHERE {{of_group}} AND letter_id > 0 AND (state = 'waiting' OR {_IS_OLD})
)"""


class RequestScope(NamedTuple):
    """The partitions whose requests a member performs.

    Attributes:
        first_missing: For some topics, the number from which on partitions do not exist.
    """

    assigned: frozenset[TopicPartition]
    first_missing: Mapping[str, int]


class WaitingRequest(NamedTuple):
    """A request that a member must perform."""

    letter_id: int
    topic: str
    include_superseded: bool


class RequestPoll(NamedTuple):
    """A value that changes with each new request, and whether a search has found any work."""

    latest: object
    has_work: bool


class RetryRequests:
    """The retry requests of one consumer group."""

    def __init__(self, database: ConsumerDatabase, participant: str, group: str) -> None:
        self._database = database
        self._key = participant, group
        self.is_usable = False
        """False while `poll` must check that the table exists, and that the role may use it."""
        self.padding = ""
        """Changes the text of a handler's writes, and so their cached plans, as the tables grow."""

    async def add(self, ids: Sequence[int], *, include_superseded: bool = False) -> list[int]:
        """Request retries, given distinct ids in order. Return those that have a dead letter."""
        note = RequestNote.FORCED if include_superseded else RequestNote.CHECKED
        values = *self._key, list(ids), include_superseded, note.value, *self._key
        for attempt in range(1, MAX_ADD_ATTEMPTS):
            try:
                return [letter_id for (letter_id,) in await self._database.query(_ADD, *values)]
            except PositionChanged:  # another operator's request has locked a row
                await asyncio.sleep(backoff_delay(attempt))
        return [letter_id for (letter_id,) in await self._database.query(_ADD, *values)]

    async def list_waiting(self, scope: RequestScope, after: int) -> list[WaitingRequest]:
        """Return the next requests that wait in this scope."""
        assigned = [f"{topic}/{number}" for topic, number in scope.assigned]
        missing = list(scope.first_missing.values()), list(scope.first_missing)
        rows = await self._database.query(_LIST_WAITING, *self._key, after, assigned, *missing)
        if rows:
            (sizes,) = await self._database.query(_READ_SIZES)
            self.padding = " " * sum(size.bit_length() for size in sizes)
        return [WaitingRequest(*row) for row in rows]

    async def count_attempt(self, letter_id: int) -> int | None:
        """Return the number of the attempt that begins, or None if no request is waiting."""
        rows = await self._database.query(_ADD_ATTEMPTS, 1, *self._key, letter_id)
        return rows[0][0] if rows else None

    async def exempt_attempt(self, letter_id: int) -> None:
        """Undo `count_attempt`."""
        await self._database.query(_ADD_ATTEMPTS, -1, *self._key, letter_id)

    async def mark_handled(self, transaction: RunningTransaction, letter_id: int) -> None:
        """Finish a request in the transaction that has deleted its dead letter."""
        await self._database.write(transaction, _MARK_HANDLED + self.padding, *self._key, letter_id)

    async def mark_failed(self, letter_id: int, error_type: str, error: str) -> bool:
        """Finish a request, and replace its dead letter's error. Return False if that is gone."""
        values = error_type, error, *self._key, letter_id, *self._key
        return bool(await self._database.query(_MARK_FAILED, *values))

    async def mark_skipped(self, letter_id: int) -> None:
        """Finish the request for a superseded dead letter, unless it now includes such letters."""
        await self._database.query(_MARK_SKIPPED, *self._key, letter_id)

    async def purge(self) -> None:
        """Delete old results, and waiting requests whose dead letter is gone."""
        after = 0
        while len(rows := await self._database.query(_PURGE, *self._key, after)) == PURGED_ROWS:
            (after,) = max(rows)

    async def delete_unused(self) -> None:
        """Delete all rows without a dead letter, for a group whose members no longer purge them."""
        if await self._database.query(_MAY_USE):
            await self._database.query(_DELETE_UNUSED, *self._key)

    async def poll(self, *, searches: bool) -> RequestPoll | None:
        """Look for changes, outside a transaction. Return None if the table cannot be used now.

        Until the catalog shows that it can, only that is read, since the server logs each error.
        """
        schema, role = self._database.location
        table = f"{schema}.{REQUEST_TABLE}" if schema else REQUEST_TABLE
        set_up = _SET_UP_POLL + (_SET_ROLE.format(role=ascii_text(role)) if role else "")
        fetch = self._database.try_fetch_outside_transaction
        check_access = _CHECK_ACCESS.format(table=ascii_text(table))
        if not (self.is_usable or await fetch(set_up + check_access)):
            return None
        names = {"table": table, "of_group": OF_GROUP % tuple(map(ascii_text, self._key))}
        has_work = _HAS_WORK.format(**names) if searches else "false"
        rows = await fetch(set_up + _READ_LATEST.format(has_work=has_work, **names))
        self.is_usable = bool(rows)
        return RequestPoll(rows[0][0], bool(int(rows[0][1]))) if rows else None
