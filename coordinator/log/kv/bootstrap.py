"""Open or create the decision log in a key-value store, and make it safe after a restore.

The key `log` holds the log's id and the store's cluster identity at the time of writing. A store
that was restored from a backup does not match that identity. It lacks the decisions made after the
backup, and those transactions must not be decided again. So the *horizon*, the transaction id below
which the log rejects new decisions, is raised to the present before the log is used, as `log
restore` does for a file.

`pg_upgrade` changes the identity too, and nothing in the new cluster shows whether the old one was
current. So the log is *sealed* first: it rejects all use, and the operator keeps the seal's random
id. A copy with that seal has every decision.

The module can also lower a horizon that lies in the future.
"""

from __future__ import annotations

import logging
import secrets

import msgspec

from ...errors import ConfigurationError, one_line
from ...model import LogId, id_floor, id_time_ms
from ...runtime.log_setup import emit
from ...runtime.scheduling import system_ms
from ...stores.base import KeyValueStore, StoreIdentity
from ...stores.operations import Compare, Get, GetResult, KeyValue, KVTransaction, Put
from ...stores.postgresql.url import PostgresURL
from ..base import METADATA_NAME, PAGE_SIZE, Incident, LogIdentity, RegisteredResource
from ..check import TOLERANCE_MS, read_server_clocks
from ..codec import pack_transaction, unpack_transaction
from ..incidents import acknowledge_command, merge_restore, restore_incident
from .metadata import decode_json, is_readable
from .store import (
    Keyspace,
    LogStore,
    is_absent,
    is_at_most,
    is_id,
    is_unchanged,
    parse_horizon,
    read_snapshot,
)

logger = logging.getLogger("syncpoint.log")


FORMAT = 1
"""Format version of the keys and values. This release rejects logs with a higher one."""

MOVED_FORMAT = 1000
"""Format version of a log that was copied elsewhere, which every release rejects."""

SEALED_FORMAT = 1001
"""Format version of a log while it is sealed, which every release rejects."""

UNKNOWN_RESTORE_COUNTER = -(1 << 62)
"""A counter below any real one, so that every release compares only the cluster id."""


class LogSealed(ConfigurationError):
    """The log cannot be opened until its seal is removed."""


class LogLabel(msgspec.Struct, frozen=True):
    """The JSON value of the key `log`: the identity of the log and of its store."""

    syncpoint: str
    format: int
    id: str = ""
    created_ms: int = 0
    cluster: str = ""
    restore_counter: int = msgspec.field(default=0, name="surplus")
    seal: str | msgspec.UnsetType = msgspec.UNSET

    def matches(self, origin: StoreIdentity) -> bool:
        """Return whether the store was not restored from a snapshot since the label was written."""
        if self.format == SEALED_FORMAT:  # another copy may have been unsealed and used
            return False
        return origin.continues(int(self.cluster or "0", 16), self.restore_counter)


async def open_store(
    client: KeyValueStore, location: object, layout: Keyspace, origin: StoreIdentity
) -> LogStore:
    """Open the log, or create it if its prefix is empty. `location` is used in messages.

    Raises `ConfigurationError` with the cause and the fix, or `LogUnavailable`.
    """
    while True:
        label_pair = await _find_or_create(client, layout, location, origin)
        label = read_label(label_pair, location)
        if label.matches(origin):
            former_ms = await read_former_horizon(client, layout)
            identity = LogIdentity(LogId(label.id), label.created_ms, former_ms)
            return LogStore(client, layout, identity, label_pair)
        cause = _describe_other_origin(location, label, origin)
        await _raise_after_restore(client, layout, location, label_pair, origin, cause)


def _describe_other_origin(location: object, label: LogLabel, origin: StoreIdentity) -> str:
    cause = (
        f"the decision log {location} was restored from a backup, or is on another timeline or "
        "server than before"
    )
    if isinstance(location, PostgresURL) and int(label.cluster or "0", 16) != origin.cluster:
        cause += ' (after pg_upgrade, see "Upgrade PostgreSQL" in docs/operations/moving.md)'
    return cause


async def seal_store(
    client: KeyValueStore, location: object, layout: Keyspace, origin: StoreIdentity
) -> str:
    """Close the log to all processes, including running ones, and return the id of the seal."""
    seal = secrets.token_hex(8)
    while True:
        label_pair = await _find_or_create(client, layout, location, origin)
        label = read_label(label_pair, location, may_be_sealed=True)
        if label.seal == seal:
            return seal
        if not label.matches(origin):  # a seal would hide the restore, or replace another seal
            await open_store(client, location, layout, origin)
            continue
        sealed = msgspec.structs.replace(label, format=SEALED_FORMAT, seal=seal)
        put = Put(layout.identity, msgspec.json.encode(sealed))
        await client.perform(KVTransaction((is_unchanged(layout.identity, label_pair),), (put,)))


async def unseal_store(
    client: KeyValueStore, location: object, layout: Keyspace, origin: StoreIdentity, seal: str
) -> None:
    """Accept the log's current server without an incident, if the log has this seal.

    The horizon is raised, so that no decision is made twice even if two copies are unsealed.
    """
    label_pair = (await client.get(Get(layout.identity))).first
    if label_pair is None:
        raise ConfigurationError(f"{location} holds no decision log: check its URL")
    label = read_label(label_pair, location, may_be_sealed=True)
    if label.seal != seal:
        problem = (
            f"has another seal than {seal!r}: use the id from the last `syncpoint drain --seal-log`"
            if label.format == SEALED_FORMAT
            else "is not sealed: nothing is left to do if this command has already succeeded"
        )
        raise ConfigurationError(
            f"the decision log {location} {problem}. Otherwise this is an older copy: switch to "
            "the current one, or run `syncpoint log restored` without --seal"
        )
    await _raise_after_restore(client, layout, location, label_pair, origin, "")


async def read_former_horizon(client: KeyValueStore, layout: Keyspace) -> int:
    """Return the horizon before it was last lowered, in milliseconds since the epoch, or 0."""
    pairs = (await client.get(Get(layout.metadata.key(METADATA_NAME.encode())))).pairs
    return int(pairs[0].value) if pairs else 0


async def record_rollback(
    client: KeyValueStore,
    location: object,
    layout: Keyspace,
    origin: StoreIdentity,
    opened: LogIdentity,
    cause: str,
    *,
    decided_ms: int,
) -> None:
    """Raise the horizon and store an incident, unless that was done since the log was `opened`.

    The horizon also passes `decided_ms`, the time of the caller's newest decision, whose clock may
    have been ahead. Another log in the same place is left alone. Raises `LogUnavailable`.
    """
    while True:
        identity, horizon = await read_snapshot(client, Get(layout.identity), Get(layout.horizon))
        label = read_label(identity.first, location) if identity.first else None
        if label is None or label.id != opened.id:
            return
        if label.created_ms > max(opened.created_ms, decided_ms):
            return
        # A wrong clock must not keep the finding from being stored.
        horizon_ms = id_time_ms(parse_horizon(horizon.first))
        present_ms = max(system_ms(), horizon_ms, opened.created_ms, decided_ms) + 1
        raised = stamp_label(label, origin, present_ms)
        incident = await _describe_restore(client, layout, label, cause, present_ms)
        unchanged = (
            is_unchanged(layout.identity, identity.first),
            is_at_most(layout.horizon, pack_transaction(id_floor(present_ms))),
        )
        await _fence(client, layout, unchanged, raised, incident)


async def _describe_restore(
    client: KeyValueStore, layout: Keyspace, label: LogLabel, cause: str, present_ms: int
) -> Incident:
    """Build the incident. The copy is at least as recent as the last sweep that it contains."""
    pairs = (await client.get(Get(*layout.resources))).pairs
    sweeps = [
        decode_json(pair, RegisteredResource).swept_ms
        for pair in pairs
        if is_readable(pair, RegisteredResource)
    ]
    # A time from a clock that was ahead proves nothing.
    known = [ms for ms in (min(sweeps, default=0), label.created_ms) if ms <= present_ms]
    return restore_incident(cause, max(known, default=0), present_ms)


def _put_incident(layout: Keyspace, incident: Incident) -> Put:
    return Put(layout.incidents.key(incident.gid.encode()), msgspec.json.encode(incident))


async def _fence(
    client: KeyValueStore,
    layout: Keyspace,
    unchanged: tuple[Compare, ...],
    raised: LogLabel,
    incident: Incident | None,
) -> None:
    """Atomically raise the horizon, shut out running processes and store the incident."""
    changes = [
        Put(layout.horizon, pack_transaction(id_floor(raised.created_ms))),
        Put(layout.identity, msgspec.json.encode(raised)),
    ]
    if incident is not None:
        changes.append(_put_incident(layout, incident))
    outcome = await client.perform(KVTransaction(unchanged, tuple(changes)))
    if outcome.succeeded and incident is not None:
        message = "{evidence}, then run `{command}`"
        emit(
            logger,
            logging.ERROR,
            "log-restored",
            message,
            incident=incident.gid,
            evidence=incident.evidence,
            command=acknowledge_command(incident),
        )


async def record_manual_restore(
    client: KeyValueStore, location: object, layout: Keyspace, origin: StoreIdentity, cause: str
) -> None:
    """Raise the horizon after an operator has reported a restore; a `cause` becomes an incident."""
    label_pair = await _find_or_create(client, layout, location, origin)
    await _raise_after_restore(client, layout, location, label_pair, origin, cause)


async def record_verified_restore(
    client: KeyValueStore, location: object, layout: Keyspace, origin: StoreIdentity, original: str
) -> None:
    """Atomically raise the horizon and replace the id `original`, unless that has been done."""
    while True:
        label_pair = await _find_or_create(client, layout, location, origin)
        if read_label(label_pair, location).id != original:
            return
        new_id = LogId(secrets.token_hex(8))
        await _raise_after_restore(client, layout, location, label_pair, origin, "", new_id=new_id)


async def _find_or_create(
    client: KeyValueStore, layout: Keyspace, location: object, origin: StoreIdentity
) -> KeyValue:
    """Return the key `log`, creating the log first if its prefix is empty."""
    # Read first, because reads also work when the store is full.
    label_pair = await client.get(Get(layout.identity))
    if label_pair.pairs:
        return label_pair.pairs[0]
    created_ms = system_ms()
    server_ms = min(await read_server_clocks(location), default=created_ms)
    if created_ms - server_ms > TOLERANCE_MS:
        created_ms = server_ms  # A horizon in the future would stop every correct clock.
    new = LogLabel("decision log", FORMAT, secrets.token_hex(8), created_ms)
    label = stamp_label(new, origin, created_ms)
    horizon = pack_transaction(id_floor(created_ms))
    step = KVTransaction(
        (is_absent(*layout.everything),),
        (
            Put(layout.identity, msgspec.json.encode(label)),
            Put(layout.horizon, horizon),
            Get(layout.identity),
        ),
        (Get(layout.identity), Get(*layout.everything, limit=1, keys_only=True)),
    )
    answers = (await client.perform(step)).results
    label_pair, *others = (answer for answer in answers if isinstance(answer, GetResult))
    if label_pair.pairs:
        return label_pair.pairs[0]
    first = others[0].pairs[0].key.decode(errors="replace") if others else ""
    raise ConfigurationError(
        f"{location} holds keys of something else, such as {first}: use another location in the "
        "log's URL"
    )


def read_label(label_pair: KeyValue, location: object, *, may_be_sealed: bool = False) -> LogLabel:
    """Decode the key `log`. Raises `ConfigurationError` if this release cannot use the log."""
    try:
        label = msgspec.json.decode(label_pair.value, type=LogLabel)
    except msgspec.MsgspecError as error:
        raise ConfigurationError(
            f"{location} holds no decision log of Syncpoint: its key {label_pair.key.decode()} is "
            f"something else ({one_line(error)}); use another location in the log's URL"
        ) from error
    if label.format == MOVED_FORMAT:
        raise ConfigurationError(
            f"the decision log {location} was copied to another place: name that one in "
            "the log's URL"
        )
    if label.format == SEALED_FORMAT:
        if may_be_sealed:
            return label
        raise LogSealed(
            f"the decision log {location} is sealed for an upgrade of its server: afterwards, run "
            "`syncpoint log restored --seal ID` with the id that `syncpoint drain --seal-log` "
            "printed. Leave out --seal if the id is lost, or if another copy has been used since"
        )
    if label.format > FORMAT:
        raise ConfigurationError(
            f"the decision log {location} has format {label.format}, made by a newer version of "
            f"Syncpoint, and this one reads format {FORMAT}: upgrade Syncpoint here as well"
        )
    return label


async def _raise_after_restore(
    client: KeyValueStore,
    layout: Keyspace,
    location: object,
    label_pair: KeyValue,
    origin: StoreIdentity,
    cause: str,
    *,
    new_id: LogId | None = None,
) -> None:
    """Keep decisions made after the backup from being made again; a `cause` becomes an incident."""
    present_ms = system_ms() + 1  # ids of the current millisecond may be in use
    present = pack_transaction(id_floor(present_ms))
    newer = Get(layout.records.key(present), layout.records.end, limit=PAGE_SIZE, keys_only=True)
    horizon, later = await read_snapshot(client, Get(layout.horizon), newer)
    before = parse_horizon(horizon.first)
    is_ahead = any(is_id(layout.records.name(pair.key)) for pair in later.pairs)
    label = read_label(label_pair, location, may_be_sealed=True)
    incident = await _describe_restore(client, layout, label, cause, present_ms) if cause else None
    if incident is not None and label.matches(origin):  # a process may have detected it already
        pairs = (await client.get(Get(*layout.incidents))).pairs
        pending = (decode_json(pair, Incident) for pair in pairs if is_readable(pair, Incident))
        incident = merge_restore(incident, pending)
    if is_ahead or id_time_ms(before) >= present_ms:
        if incident is not None and label.matches(origin):  # `lower_horizon` could not detect it
            await client.perform(KVTransaction(then=(_put_incident(layout, incident),)))
        raise ConfigurationError(
            f"the decision log {location} was restored from a backup, and this machine's clock is "
            "behind the log's newest entries: set the clock right, then start again. If this clock "
            "is right and another was ahead, run `syncpoint log restored --clock-was-ahead`"
        )
    # If another process was faster, this fails and `open_store` reads the label again.
    unchanged = is_unchanged(layout.identity, label_pair)
    label = msgspec.structs.replace(label, id=new_id or label.id)
    await _fence(client, layout, (unchanged,), stamp_label(label, origin, present_ms), incident)


def stamp_label(label: LogLabel, origin: StoreIdentity, created_ms: int) -> LogLabel:
    """Return the label unsealed, with the store's current identity and a new `created_ms`."""
    if label.format == SEALED_FORMAT:
        label = msgspec.structs.replace(label, format=FORMAT, seal=msgspec.UNSET)
    restore_counter = (
        UNKNOWN_RESTORE_COUNTER if origin.restore_counter is None else origin.restore_counter
    )
    return msgspec.structs.replace(
        label,
        created_ms=created_ms,
        cluster=f"{origin.cluster:016x}",
        restore_counter=restore_counter,
    )


async def lower_horizon(
    client: KeyValueStore, location: object, layout: Keyspace, origin: StoreIdentity
) -> bool:
    """Set the horizon to now if it or a record lies in the future; return False otherwise.

    `predates_lowering` has the rules that apply afterwards.
    """
    while True:
        labels = (await client.get(Get(layout.identity))).pairs
        horizons = (await client.get(Get(layout.horizon))).pairs
        if not labels or not horizons:
            return False
        label = read_label(labels[0], location, may_be_sealed=True)
        present_ms = system_ms() + 1
        newest_ms = await _find_newest_record(client, layout, present_ms)
        ahead_ms = max(id_time_ms(parse_horizon(horizons[0])), newest_ms)
        if ahead_ms < present_ms:
            return False
        # A new value gives a new tag, which closes the ids of an earlier repair too.
        former_ms = max(ahead_ms, await read_former_horizon(client, layout)) + 1
        changes = [
            Put(layout.metadata.key(METADATA_NAME.encode()), str(former_ms).encode()),
            Put(layout.horizon, pack_transaction(id_floor(present_ms))),
            Put(layout.identity, msgspec.json.encode(stamp_label(label, origin, present_ms))),
        ]
        if not label.matches(origin):  # the new label removes the evidence
            cause = _describe_other_origin(location, label, origin)
            incident = await _describe_restore(client, layout, label, cause, present_ms)
            changes.append(_put_incident(layout, incident))
        await _reset_sweeps(client, layout, present_ms)
        unchanged = tuple(is_unchanged(pair.key, pair) for pair in (*labels, *horizons))
        if (await client.perform(KVTransaction(unchanged, tuple(changes)))).succeeded:
            return True


async def _find_newest_record(client: KeyValueStore, layout: Keyspace, since_ms: int) -> int:
    """Return the time of the newest record, or 0 if it is older than `since_ms`."""
    start = layout.records.key(pack_transaction(id_floor(since_ms)))
    newest_ms = 0
    while True:
        page = await client.get(Get(start, layout.records.end, limit=PAGE_SIZE, keys_only=True))
        for name in filter(is_id, (layout.records.name(pair.key) for pair in page.pairs)):
            newest_ms = id_time_ms(unpack_transaction(name))
        if not page.more:
            return newest_ms
        start = page.pairs[-1].key + b"\0"


async def _reset_sweeps(client: KeyValueStore, layout: Keyspace, present_ms: int) -> None:
    """Move scans that are dated in the future to the present, or later scans would be ignored."""
    for pair in (await client.get(Get(*layout.resources))).pairs:
        if (
            is_readable(pair, RegisteredResource)
            and (known := decode_json(pair, RegisteredResource)).swept_ms > present_ms
        ):
            reset = msgspec.structs.replace(known, clear=id_floor(present_ms), swept_ms=present_ms)
            await client.perform(KVTransaction(then=(Put(pair.key, msgspec.json.encode(reset)),)))
