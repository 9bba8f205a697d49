"""The one database request of a direct round, which takes the first rows and stores their intent.

It leaves everything unusual to an ordinary round: a backlog, large rows, a row that follows a
prepared writer, and another relay's unfinished intent.

The request commits before it returns anything large. No timeout ends a backend whose client has
stopped reading, so it would otherwise keep the relay lock.

An intent records its *origin*: the server, its timeline, the Kafka cluster, the database and the
xid that wrote it. One of them differs after a dump, a base backup or a clone has been restored.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Any, NamedTuple

import msgspec

from syncpoint.coordinator.stores.postgresql.planner import PLANNER_SETTINGS
from syncpoint.coordinator.stores.postgresql.quoting import escape_literal, int_array_literal

from ..outbox.outbox import (
    ROW_COLUMNS,
    SELECT_ROWS,
    TABLE,
    Outbox,
    OutboxRow,
    fetch_rows,
    parse_rows,
)
from .direct_protocol import RoundIntent, RoundProducer
from .intents import DELETE_WITH_ROWS, DIRECT_LOG, IS_LEASED, intent_participant
from .probe import ProbeTarget

MAX_BYTES = 256 * 1024
"""Larger rounds are ordinary ones, which read their rows in binary."""

_ORIGIN = """concat_ws(' ', {servers},
    (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()), {xid})"""

_BEGIN = f"""\
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
SET LOCAL lock_timeout = '100ms';
SELECT WHERE concat({PLANNER_SETTINGS},
    set_config('bytea_output', 'hex', true), set_config('client_min_messages', 'notice', true),
    CASE WHEN current_setting('synchronous_commit') <> 'remote_apply'
         THEN set_config('synchronous_commit', 'on', true) END,
    set_config('syncpoint.blocks', pg_stat_get_xact_blocks_fetched({{oid:d}})::text, true),
    set_config('syncpoint.has_lock',
        pg_try_advisory_xact_lock(hashtextextended({{participant}}, {{oid:d}}))::text, true)
) IS NULL;
"""

_PUBLISHED_ROWS = """{table}
 WHERE participant = {participant} AND id BETWEEN '{first:d}' AND '{last:d}'
   AND (id = ANY ({ids})) IS TRUE"""

_FIRST_ROWS = SELECT_ROWS.format(
    source=f"""(
    SELECT {ROW_COLUMNS} FROM {{table}}
     WHERE participant = {{participant}} AND id >= '{{floor:d}}' ORDER BY id LIMIT {{rows:d}}
    ) AS entry"""
)

# The xids in `prepared_before` lack their epoch, which is the one nearest to the snapshot.
_FOLLOWS_RUNNING_WRITER = """EXISTS (
    SELECT FROM unnest(prepared_before) AS xid, txid_current_snapshot() AS snapshot
     WHERE NOT txid_visible_in_snapshot(greatest(0, txid_snapshot_xmax(snapshot)
           + (xid - txid_snapshot_xmax(snapshot))::bit(32)::int), snapshot))"""

# This statement's snapshot follows the lock, as for `outbox.LOCK`. It shows the rows together with
# the absence of an intent, and with the end of each writer that a row follows. A table that
# was replaced since the probe found it has another lock.
_CLAIM = f"""\
WITH first (id, topic, partition, key, value, header_keys, header_values, timestamp_ms,
            created_us, prepared_before) AS MATERIALIZED ({_FIRST_ROWS}), summary AS MATERIALIZED (
    SELECT json_agg(id) AS ids, CASE
        WHEN current_setting('syncpoint.has_lock') <> 'true' THEN 'busy'
        ELSE coalesce(
            (SELECT CASE WHEN {IS_LEASED} THEN 'busy' ELSE 'unusual' END
               FROM {{table}} WHERE participant = {{intent}} AND id = 0),
            CASE WHEN NOT {{is_valid}} OR {{current_oid}} <> {{oid:d}} THEN 'unusual'
                 WHEN count(*) = 0 THEN 'empty'
                 WHEN count(*) = {{rows:d}}
                   OR sum(coalesce(octet_length(key), 0) + coalesce(octet_length(value), 0))
                      > {{bytes:d}}
                   OR bool_or(prepared_before IS NOT NULL AND {_FOLLOWS_RUNNING_WRITER})
                 THEN 'unusual' ELSE 'claimed' END) END AS outcome
      FROM first
), intent AS (
    INSERT INTO {{table}} (id, participant, topic, key, value, header_keys) OVERRIDING SYSTEM VALUE
    SELECT 0, {{intent}}, {{key}}, '{DIRECT_LOG}', convert_to(ids::text, 'UTF8'), ARRAY[{{origin}}]
      FROM summary WHERE outcome = 'claimed'
)
SELECT FROM summary WHERE set_config('syncpoint.claim', json_build_array(
    outcome, CASE WHEN outcome = 'claimed' THEN (SELECT json_agg(first) FROM first) END,
    pg_stat_get_xact_blocks_fetched({{oid:d}}) - current_setting('syncpoint.blocks')::bigint
)::text, false) IS NULL;
"""

# BEGIN includes the message's earlier statements. It comes last, so that their errors leave no
# failed transaction open. SHOW holds neither a lock nor a snapshot while it sends the result.
_COMMIT_AND_REPLY = "BEGIN; COMMIT; SHOW syncpoint.claim; RESET syncpoint.claim"

_IS_RESTORED = f"""
SELECT header_keys[1] <> {_ORIGIN.format(servers="%(servers)s::text", xid="xmin")}
  FROM {TABLE} WHERE participant = %(intent)s AND id = 0 AND topic = %(key)s
"""


class ClaimOutcome(StrEnum):
    """Whether a claim has stored an intent, or else why not."""

    CLAIMED = "claimed"
    EMPTY = "empty"
    BUSY = "busy"
    """Another relay is in a round."""
    UNUSUAL = "unusual"
    """An ordinary round is needed."""


class ClaimResult(NamedTuple):
    """A claim's outcome, the rows of its intent, and how many blocks of the table it has read."""

    outcome: ClaimOutcome
    rows: list[OutboxRow]
    blocks: int


def build_claim(
    participant: str,
    target: ProbeTarget,
    *,
    rows_max: int,
    producer: RoundProducer,
    published: RoundIntent | None,
    servers: str,
) -> str:
    """Return the request that deletes `published`, and stores an intent for `producer`.

    `servers` identifies the database server, its timeline and the Kafka cluster.
    """
    names = {
        **target._asdict(),
        "participant": escape_literal(participant),
        "intent": escape_literal(intent_participant(participant)),
    }
    request = _BEGIN.format(**names)
    if published is not None:
        ids = published.ids
        rows = _PUBLISHED_ROWS.format(
            **names, first=min(ids), last=max(ids), ids=int_array_literal(ids)
        )
        published_key = escape_literal(published.producer.encode())
        request += DELETE_WITH_ROWS.format(**names, key=published_key, rows=rows) + ";\n"
    origin = _ORIGIN.format(servers=escape_literal(servers), xid="txid_current() % 4294967296")
    key = escape_literal(producer.encode())
    request += _CLAIM.format(**names, rows=rows_max, bytes=MAX_BYTES, key=key, origin=origin)
    return request + _COMMIT_AND_REPLY


def parse_claim(result: Sequence[Sequence[Any]]) -> ClaimResult:
    """Convert the text that a claim returns."""
    ((text,),) = result
    outcome, claimed, blocks = msgspec.json.decode(text)
    rows = parse_rows([_decode_columns(**row) for row in claimed or ()])
    return ClaimResult(ClaimOutcome(outcome), rows, blocks)


async def is_restored(outbox: Outbox, intent: RoundIntent, servers: str) -> bool:
    """Return False if the intent is still where it was written. Needs a current transaction."""
    parameters = {
        "intent": intent_participant(outbox.name),
        "key": intent.producer.encode(),
        "servers": servers,
    }
    return await fetch_rows(await outbox.connect(), _IS_RESTORED, parameters) != [(False,)]


def _decode_columns(**columns: Any) -> list[Any]:
    for name in ("key", "value", "header_keys", "header_values"):
        columns[name] = _decode_bytea(columns[name])
    return list(columns.values())


def _decode_bytea(value: Any) -> Any:
    """Convert a bytea or an array of them from JSON. Plain SQL can store nested arrays."""
    if isinstance(value, list):
        return [_decode_bytea(element) for element in value]
    return None if value is None else bytes.fromhex(value.removeprefix("\\x"))
