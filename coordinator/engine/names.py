"""Find the service and function that began a transaction, even after its process has crashed.

Operators need to know which code left a prepared branch behind. But until its decision, a
transaction has stored nothing but the xids of its branches. So the second half of each branch id is
a *tag*, a hash of the service and the function, and the log's metadata has a catalog of the names.
A process adds a name to the catalog when it first uses it.

The tag is combined with the member id, and the first half repeats in a process only after 2**32
branches. Branch ids of different processes therefore still collide with a probability of 2**-64.

After a crash before the decision, the idempotency key and the saga are known while the log has
them. Labels and the trace id are known only if the viewing or recovering process saw the
transaction in flight, and are lost with an expired or damaged record. A record without a
description gives no names.
"""

from __future__ import annotations

import asyncio
import operator
import secrets
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import StrEnum
from functools import lru_cache
from hashlib import blake2s
from itertools import count, repeat
from typing import NamedTuple

import msgspec

from ..description import (
    NOT_RECORDED,
    UNNAMED,
    AbortReason,
    TransactionDescription,
    decode_description,
    encode_description,
)
from ..errors import TransactionError
from ..log.base import DecisionRecord, Log, for_background
from ..members.base import Heartbeat
from ..model import MemberId, TransactionId, Xid
from ..runtime.payloads import Payloads
from ..runtime.scheduling import run_background_job

CATALOG_PREFIX = "transaction names:"
MAX_CATALOG_BYTES = 32_000
"""The size of each of the catalog's 16 values. The oldest names are dropped beyond it."""
MAX_NAMES = 500
"""The names that one process adds to the catalog. Further ones get no tag."""
MAX_OBSERVED = 1000
REFRESH_SECONDS = 1.0
"""The minimum time between two reads of the catalog, and between two attempts to write it."""


class NameKind(StrEnum):
    """The kind of a transaction, which says where else to look for its description."""

    PLAIN = ""
    KEYED = "key"
    STEP = "step"
    CALLED = "called"


class CatalogEntry(NamedTuple):
    """One name in the catalog."""

    service: str
    name: str
    kind: str

    @property
    def tag(self) -> int:
        return int.from_bytes(blake2s("\0".join(self).encode(), digest_size=4).digest(), "big")

    @property
    def metadata_key(self) -> str:
        return CATALOG_PREFIX + blake2s(self.service.encode()).hexdigest()[0]


class RegisteredName:
    """The data that all transactions of one function share, computed once."""

    __slots__ = ("branch_suffix", "description", "encoded", "pending")

    def __init__(self, description: TransactionDescription, branch_suffix: str) -> None:
        self.description = description
        self.encoded = encode_description(description)
        self.branch_suffix = branch_suffix
        self.pending: asyncio.Event | None = None
        """Set while the first attempt to add the name to the catalog is in progress."""


def generate_branch_prefixes() -> Iterator[str]:
    """Return first halves of branch ids. An odd step visits all 2**32 values before repeating."""
    numbers = count(secrets.randbits(32), secrets.randbits(32) | 1)
    return map("{:08x}".format, map(operator.and_, numbers, repeat(0xFFFFFFFF)))


@lru_cache(maxsize=32)
def _parse_catalog(stored: str) -> Mapping[int, CatalogEntry]:
    try:
        entries = msgspec.json.decode(stored, type=list[CatalogEntry])
    except msgspec.MsgspecError:
        return {}
    return {entry.tag: entry for entry in entries}


def _append_to_catalog(stored: str, entry: CatalogEntry) -> str:
    entries = [*_parse_catalog(stored).values(), entry]
    while len(encoded := msgspec.json.encode(entries)) > MAX_CATALOG_BYTES:
        del entries[0]
    return encoded.decode()


class TransactionNames:
    """Registers the names of one engine's transactions, and describes those of other members.

    `spawn` runs a coroutine in the background until the engine stops.
    """

    def __init__(
        self,
        log: Log,
        member: MemberId,
        payloads: Payloads,
        spawn: Callable[[Coroutine[object, None, None]], object],
    ) -> None:
        self.service = ""
        self.is_service_named = False
        """True if the application chose `service`, which is otherwise a default."""
        self.payloads = payloads
        self._log = log
        self._mask = int(member[:8], 16)
        self._spawn = spawn
        self._registered: dict[tuple[str, str, str], RegisteredName] = {}
        self._catalog: dict[str, str] = {}
        self._read_at = float("-inf")
        self._reading = asyncio.Lock()
        self._writing = asyncio.Lock()
        self._observed: dict[TransactionId, bytes] = {}
        self._exchange = for_background(log.exchange)

    def register(self, name: str, kind: NameKind) -> RegisteredName:
        """Return the shared data of a name. A new one goes to the catalog in the background."""
        registered = self._registered.get((self.service, name, kind))
        if registered is not None:
            return registered
        entry = CatalogEntry(self.service, name, kind.value)
        description = TransactionDescription(name, self.service)
        if not name or len(self._registered) >= MAX_NAMES:
            return RegisteredName(description, secrets.token_hex(4))
        registered = RegisteredName(description, f"{entry.tag ^ self._mask:08x}")
        self._registered[entry] = registered
        if entry.tag not in _parse_catalog(self._catalog.get(entry.metadata_key, "")):
            registered.pending = asyncio.Event()
            self._spawn(self._store_with_retry(entry, registered))
        return registered

    async def _store_with_retry(self, entry: CatalogEntry, registered: RegisteredName) -> None:
        async def store() -> None:
            try:
                async with self._writing:
                    await self._store(entry)
            finally:
                if registered.pending is not None:
                    registered.pending.set()
                    registered.pending = None

        await run_background_job(
            "name-catalog",
            store,
            REFRESH_SECONDS,
            immediately=True,
            expected=(TransactionError,),  # heartbeats and decisions report an unavailable log
            until=lambda: True,
        )

    async def _store(self, entry: CatalogEntry) -> None:
        key = entry.metadata_key
        stored = self._catalog.get(key, "")
        while entry.tag not in _parse_catalog(stored):
            previous = stored
            stored = await self._exchange(key, _append_to_catalog(stored, entry), stored or None)
            if stored == previous:
                return  # an empty value that another program wrote
            self._catalog[key] = stored

    def update_catalog(self, metadata: Mapping[str, str]) -> None:
        """Take the catalog from the log's metadata, which has just been read."""
        self._catalog = {k: v for k, v in metadata.items() if k.startswith(CATALOG_PREFIX)}
        self._read_at = asyncio.get_running_loop().time()

    def observe(self, members: Mapping[MemberId, Heartbeat]) -> None:
        """Remember the descriptions in heartbeats, which disappear when their member dies."""
        for heartbeat in members.values():
            for flight in heartbeat.in_flight:
                if flight.description:
                    self._observed.pop(flight.transaction, None)
                    self._observed[flight.transaction] = flight.description
        while len(self._observed) > MAX_OBSERVED:
            del self._observed[next(iter(self._observed))]

    def find_entry(self, xids: Iterable[Xid]) -> CatalogEntry | None:
        """Return the name that the branches are tagged with, preferring that of the caller."""
        entries = [
            entry
            for xid in xids
            for stored in self._catalog.values()
            if (entry := _parse_catalog(stored).get(_get_tag(xid))) is not None
        ]
        return min(entries, key=lambda entry: entry.kind == NameKind.CALLED, default=None)

    def get_service(self, xid: Xid, alive: Mapping[MemberId, Heartbeat]) -> str:
        """Return the service that prepared a branch, or "" if it is unknown."""
        heartbeat = alive.get(xid.member)
        return find_service(self._catalog, xid) or (heartbeat.service if heartbeat else "")

    async def load(self, xids: Iterable[Xid]) -> None:
        """Read the catalog if it lacks the name of a branch. Log errors are ignored."""
        if any(self.find_entry([xid]) is None for xid in xids):
            with suppress(TransactionError):
                await self._refresh_catalog()

    def recall(
        self, transaction: TransactionId, xids: Iterable[Xid], record: DecisionRecord | None = None
    ) -> TransactionDescription:
        """Describe a transaction from its record, earlier heartbeats or its tags, without I/O."""
        if record is None or not record.description:
            return self._recall_unrecorded(transaction, xids)
        recorded = decode_description(record.description, self.payloads.decode)
        if recorded.name:
            return recorded
        # Another process recorded the abort, and did not know the name.
        known = self._recall_unrecorded(transaction, xids)
        return msgspec.structs.replace(known, key=known.key or recorded.key, abort=recorded.abort)

    def _recall_unrecorded(
        self, transaction: TransactionId, xids: Iterable[Xid]
    ) -> TransactionDescription:
        if (observed := self._observed.get(transaction)) is not None:
            return decode_description(observed, self.payloads.decode)
        entry = self.find_entry(xids)
        if entry is None:
            return UNNAMED
        return TransactionDescription(entry.name, entry.service, missing=NOT_RECORDED)

    async def describe(
        self, transaction: TransactionId, xids: Iterable[Xid] = ()
    ) -> TransactionDescription:
        """Describe a transaction as `recall` does, and read its key. Log errors are ignored."""
        xids = tuple(xids)
        key = ""
        if transaction not in self._observed:
            with suppress(TransactionError):
                if xids and self.find_entry(xids) is None:
                    await self._refresh_catalog()
                entry = self.find_entry(xids)
                if not xids or (entry is not None and entry.kind == NameKind.KEYED):
                    key = await self._log.find_key(transaction)
        description = self.recall(transaction, xids)
        return msgspec.structs.replace(description, key=key) if key else description

    async def describe_abort(
        self, transaction: TransactionId, reason: AbortReason, xids: Iterable[Xid] = ()
    ) -> bytes:
        """Return the description to record with the abort of another member's transaction."""
        description = await self.describe(transaction, xids)
        return encode_description(description.with_abort(reason), self.payloads.encode)

    async def _refresh_catalog(self) -> None:
        clock = asyncio.get_running_loop().time
        async with self._reading:
            if clock() - self._read_at >= REFRESH_SECONDS:
                self._read_at = clock()
                self.update_catalog(await self._log.read_metadata())


def find_service(metadata: Mapping[str, str], xid: Xid) -> str:
    """Return the service that prepared a branch, or "" if the catalog in `metadata` lacks it."""
    for key, stored in metadata.items():
        if key.startswith(CATALOG_PREFIX) and (entry := _parse_catalog(stored).get(_get_tag(xid))):
            return entry.service
    return ""


def _get_tag(xid: Xid) -> int:
    return int(xid.branch[8:], 16) ^ int(xid.member[:8], 16)
