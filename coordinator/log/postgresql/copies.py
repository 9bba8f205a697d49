"""Keep coordinators off a log that is a copy from a backup, until `syncpoint log restored` has run.

Such a copy still has its original's id, so its recovery would end the original's branches. The
sentinel that a backup puts into the database (see `backup_sentinels`) does not prove a copy,
because a killed backup leaves one in the original. So each backup first stores the log's *origin*,
which identifies its table and server, and a log is refused only for a change that a restart, a
rename, a failover and an upgrade to a new major version cannot cause. If the evidence is unclear,
the log opens.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from ...errors import ConfigurationError, LogFull
from ...stores.operations import KVTransaction, Put
from ...stores.postgresql.backup_sentinels import MAY_HAVE_SENTINEL
from ...stores.postgresql.client import PostgresStore
from ..kv.store import Keyspace, LogStore, raise_as_unavailable

_INSPECT = f"""
SELECT '{{schema}}.log'::regclass::oid::bigint, current_setting('recovery_target_name'),
       {MAY_HAVE_SENTINEL}
"""


class LogOrigin(msgspec.Struct, frozen=True):
    """Where a log is stored. The field names must not change.

    Attributes:
        table: The OID of its table, which `pg_upgrade` preserves.
        cluster: The server's system identifier, which `pg_upgrade` changes.
        backup: If stored, the start of the last backup's id. Otherwise, the recovery target.
    """

    log: str
    table: int
    cluster: int
    major_version: int
    backup: str

    def is_copy_of(self, stored: LogOrigin) -> bool:
        """Return whether this is the same log, loaded from a dump or recovered to its backup."""
        return self.log == stored.log and (
            self.table != stored.table
            or (self.cluster != stored.cluster and self.major_version == stored.major_version)
            or self.backup.startswith(stored.backup)
        )


async def store_origin(store: LogStore, client: PostgresStore, backup: str) -> None:
    """Store the log's origin before a backup whose id starts with `backup`."""
    origin, _ = await _inspect(store, client)
    value = msgspec.json.encode(msgspec.structs.replace(origin, backup=backup))
    with suppress(LogFull):  # a full log must still be backed up
        await store.write(KVTransaction(then=(Put(_origin_key(store.layout), value),)))


async def clear_origin(client: PostgresStore, layout: Keyspace) -> None:
    """Let coordinators open a copy that replaces its original."""
    await client.perform(KVTransaction(then=(Put(_origin_key(layout), b""),)))


async def reject_copy(store: LogStore, client: PostgresStore) -> None:
    """Raise `ConfigurationError` if the log is a copy that still needs `log restored`."""
    (pair,) = await store.read_keys(_origin_key(store.layout))
    if pair is None or not pair.value:
        return
    stored = msgspec.json.decode(pair.value, type=LogOrigin)
    origin, may_have_sentinel = await _inspect(store, client)
    if may_have_sentinel and origin.is_copy_of(stored):
        raise ConfigurationError(
            f"the decision log {client.url} is a copy from backup {stored.backup}, and could end "
            "the transactions of its original: run `syncpoint log restored --manifest FILE` "
            "first. If only the log's database was replaced, leave out --manifest"
        )


def _origin_key(layout: Keyspace) -> bytes:
    return layout.identity + b"-origin"  # not metadata, which `log copy` takes to another table


async def _inspect(store: LogStore, client: PostgresStore) -> tuple[LogOrigin, bool]:
    query = _INSPECT.format(schema=client.url.schema)
    ((table, target, may_have_sentinel),) = await raise_as_unavailable(client.select(query))
    server = client.state
    origin = LogOrigin(store.identity.id, table, server.cluster, server.version // 10000, target)
    return origin, may_have_sentinel
