"""`syncpoint check` for the contents of any key-value log. No key is written."""

from __future__ import annotations

from ...config import Settings
from ...model import LogId, id_floor
from ...participant import Finding, Level
from ...runtime.scheduling import now_ms
from ...stores.base import KeyValueStore, StoreIdentity
from ...stores.operations import Get
from ...time_format import pluralize
from ..base import PAGE_SIZE, Incident, OperatorDecision, RegisteredResource
from ..check import check_clock, check_unfinished, must_change
from ..codec import pack_transaction, unpack_transaction
from ..incidents import pending_promotions
from .bootstrap import read_label
from .metadata import JsonValueType, decode_json, is_readable
from .store import KeyRange, Keyspace, is_id, parse_horizon, read_snapshot

_MAX_LISTED = 10


async def check_contents(
    client: KeyValueStore,
    location: object,
    layout: Keyspace,
    settings: Settings,
    origin: StoreIdentity,
) -> tuple[LogId | None, list[Finding]]:
    """Return the log's id, or None if there is no log, and the findings about its contents."""
    label, horizon, pending, stored, metadata_page, anything = await read_snapshot(
        client,
        Get(layout.identity),
        Get(layout.horizon),
        Get(*layout.pending, limit=1, keys_only=True),
        Get(*layout.incidents),
        Get(*layout.metadata),
        Get(*layout.everything, limit=1, keys_only=True),
    )
    if not label.pairs:
        if anything.pairs:
            example = anything.pairs[0].key.decode(errors="replace")
            message = f"{location} holds another application's keys, such as {example}"
            return None, [must_change("log", message, "use another location in the log's URL")]
        message = f"{location} is empty: the first process that opens it creates the log"
        return None, [Finding("log", Level.OK, message)]
    known = read_label(label.pairs[0], location)
    summary = Finding("log", Level.OK, f"decision log {known.id}, format {known.format}")
    if not known.matches(origin):
        summary = Finding(
            "log",
            Level.NOTE,
            f"decision log {known.id} was restored from a backup: it lacks every decision made "
            "after that backup",
            "stop all processes that used the log before the restore; the next process to open "
            "it advances its horizon, so that older transactions are rejected",
        )
    incidents = [
        decode_json(pair, Incident) for pair in stored.pairs if is_readable(pair, Incident)
    ]
    metadata = {
        layout.metadata.name(pair.key).decode(errors="replace"): pair.value.decode(errors="replace")
        for pair in metadata_page.pairs
    }
    incidents += pending_promotions(metadata)
    # Keys that are not ids sort after all ids.
    ids = [layout.pending.name(pair.key) for pair in pending.pairs]
    oldest = unpack_transaction(ids[0]) if ids and is_id(ids[0]) else None
    return LogId(known.id), [
        summary,
        *await _check_foreign_keys(client, layout),
        *check_clock(parse_horizon(horizon.first)),
        *check_unfinished(pending.count, oldest, incidents, settings),
    ]


async def _check_foreign_keys(client: KeyValueStore, layout: Keyspace) -> list[Finding]:
    """Report keys that the log skips because their names or values are invalid."""
    # No id is in the future, whereas keys typed by hand sort after the present.
    present = pack_transaction(id_floor(now_ms()))
    by_id = layout.records, layout.pending, layout.runs, layout.active_runs
    by_kind: dict[KeyRange, JsonValueType] = {
        layout.resources: RegisteredResource,
        layout.incidents: Incident,
        layout.operator_decisions: OperatorDecision,
    }
    ahead = (
        Get(key_range.key(present), key_range.end, PAGE_SIZE, keys_only=True) for key_range in by_id
    )
    results = await read_snapshot(client, *ahead, *(Get(*key_range) for key_range in by_kind))
    pages = [result.pairs for result in results]
    invalid = [
        pair.key
        for key_range, pairs in zip(by_id, pages, strict=False)
        for pair in pairs
        if not is_id(key_range.name(pair.key))
    ]
    for kind, pairs in zip(by_kind.values(), pages[len(by_id) :], strict=True):
        invalid += [pair.key for pair in pairs if not is_readable(pair, kind)]
    if not invalid:
        return []
    names = ", ".join(key.decode(errors="replace") for key in invalid[:_MAX_LISTED])
    message = (
        f"{pluralize(len(invalid), 'key is', 'keys are')} damaged or not part of the log: {names}"
    )
    fix = "delete them, and do not let other programs write to the log's location"
    return [must_change("other keys", message, fix)]
