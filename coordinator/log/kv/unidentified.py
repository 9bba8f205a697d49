"""Base class for logs in stores that report no cluster identity, such as ZooKeeper and Consul.

These stores split large values into parts (see `ChunkedStore`), so the log also deletes orphaned
parts.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from ...config import Settings
from ...errors import ConfigurationError, LogUnavailable, one_line
from ...participant import Finding, Level, LogCheck
from ...stores.base import StoreIdentity
from ...stores.operations import Get
from ...stores.optimistic import ChunkedStore
from ..check import must_change
from ..codec import TRANSACTION_BYTES
from .check import check_contents
from .journals import step_claims
from .log import KeyValueLog
from .store import Keyspace, LogStore, is_id, prefix_range, raise_as_unavailable

INTERVAL = 60.0
"""Seconds between two rounds."""
GRACE_PERIOD = 600.0
"""Seconds between the two scans that must miss a part named by a digest, which has no fence."""
_DIGEST = re.compile("[0-9a-f]{64}")
_PAGE = 100
_PAGES_PER_ROUND = 20


class OrphanCollector:
    """Deletes the parts of large values that no key refers to, in rounds of bounded cost.

    A part's name contains its key, so one read shows whether it is an orphan. An old part is named
    by a digest instead: its key is found by scanning the log, a few pages in each round.

    Interrupted writes and deletions leave such orphans, and old logs kept every replaced part.
    """

    def __init__(self, client: ChunkedStore, layout: Keyspace) -> None:
        self.client = client
        self._layout = layout
        self._due = 0.0
        self._last_checked = b""
        self._owners: dict[str, bytes] = {}
        """The keys that scans have found for digests."""
        self._missed: dict[str, float] = {}
        """For each digest that a scan did not find, when that scan ended."""
        self._search_targets: set[str] = set()
        self._unscanned: list[tuple[bytes, bytes]] = []
        """The ranges that the current scan has yet to read."""

    async def collect(self) -> None:
        """Run a round if one is due. Raises `LogUnavailable`."""
        now = asyncio.get_running_loop().time()
        if now < self._due:
            return
        self._due = now + INTERVAL
        names = set(await self.client.list_parts())
        self._owners = {name: key for name, key in self._owners.items() if name in names}
        self._missed = {name: at for name, at in self._missed.items() if name in names}
        by_owner: dict[bytes, list[str]] = {}
        digests = []
        for name in names:
            if owner := self.client.parse_owner(name) or self._owners.get(name):
                by_owner.setdefault(owner, []).append(name)
            elif _DIGEST.fullmatch(name):  # anything else belongs to another program
                digests.append(name)
        await self._check_owners(by_owner)
        if not self._unscanned:
            ripe = now - GRACE_PERIOD
            self._search_targets = {
                name for name in digests if self._missed.get(name, ripe) <= ripe
            }
            self._unscanned = self._list_tables() if self._search_targets else []
        if self._unscanned:
            await self._continue_scan()

    async def _check_owners(self, by_owner: Mapping[bytes, Sequence[str]]) -> None:
        """Check the next keys in turn, and delete their parts that they do not refer to."""
        in_turn = sorted(by_owner, key=lambda key: (key <= self._last_checked, key))
        owners = in_turn[: _PAGE * _PAGES_PER_ROUND]
        for at in range(0, len(owners), _PAGE):
            page = {key: by_owner[key] for key in owners[at : at + _PAGE]}
            if await self._find_unreferenced(page):
                await self.client.fence_writers()
                await self.client.delete_parts(await self._find_unreferenced(page))
            self._last_checked = list(page)[-1]

    async def _find_unreferenced(self, by_owner: Mapping[bytes, Sequence[str]]) -> list[str]:
        used = await self.client.read_part_names([Get(key) for key in by_owner])
        return [n for key, names in by_owner.items() for n in names if n not in used.get(key, ())]

    def _list_tables(self) -> list[tuple[bytes, bytes]]:
        """Return the tables whose values can be large, with claims reached through their index."""
        layout = self._layout
        return [
            layout.records, layout.pending, layout.runs, layout.entries, layout.awaiting,
            layout.claims_by_age, layout.resources, layout.metadata, layout.incidents,
            layout.operator_decisions, prefix_range(layout.everything.key(b"member/")),
        ]  # fmt: skip

    async def _continue_scan(self) -> None:
        for _ in range(_PAGES_PER_ROUND):
            start, end = self._unscanned[0]
            used = await self.client.read_part_names([Get(start, end, _PAGE)])
            keys = sorted(key for key in used if start <= key < end)
            if claims := [get for key in keys for get in self._locate_claims(key)]:
                used |= await self.client.read_part_names(claims)
            for key, names in used.items():
                self._owners |= dict.fromkeys(self._search_targets.intersection(names), key)
            self._unscanned[:1] = [(keys[-1] + b"\0", end)] if len(keys) > _PAGE else []
            if not self._unscanned:
                missed = self._search_targets - self._owners.keys()
                if orphans := sorted(missed & self._missed.keys()):
                    await self.client.delete_parts(orphans)
                self._missed |= dict.fromkeys(missed, asyncio.get_running_loop().time())
                return

    def _locate_claims(self, key: bytes) -> list[Get]:
        """Return reads of the claims that a key leads to; their own table cannot be paged."""
        layout = self._layout
        if key.startswith(layout.claims_by_age.start):
            return [Get(layout.claims.key(layout.claims_by_age.name(key)[TRANSACTION_BYTES:]))]
        if key.startswith(layout.runs.start) and is_id(layout.runs.name(key)):
            return [Get(*step_claims(layout.runs.name(key), layout))]
        return []


class UnknownOrigin(msgspec.Struct, frozen=True):
    """A `StoreIdentity` that cannot reveal a restore: operators run `syncpoint log restored`."""

    cluster: int = 0
    restore_counter: int = 0

    def continues(self, cluster: int, restore_counter: int | None) -> bool:
        return True


class UnidentifiedStoreLog(KeyValueLog):
    """A key-value log whose store has no cluster identity. Subclasses provide the client."""

    _collector: OrphanCollector | None = None

    async def _reclaim_space(self, store: LogStore) -> None:
        client: object = self._client
        if isinstance(client, ChunkedStore):
            if self._collector is None or self._collector.client is not client:
                self._collector = OrphanCollector(client, self._layout)
            await raise_as_unavailable(self._guard.run(self._collector.collect))

    async def _read_origin(self, client: Any) -> StoreIdentity:
        return UnknownOrigin()

    async def check(self, settings: Settings) -> LogCheck:
        client = self._connect()
        try:
            await client.open()
            servers = await self._check_servers(client)
            log, contents = await check_contents(
                client, self.location, self._layout, settings, UnknownOrigin()
            )
        except (ConfigurationError, LogUnavailable) as error:
            fix = "fix that, or use another location in the log's URL"
            return LogCheck(None, [must_change("place", one_line(error), fix)])
        finally:
            await client.close()
        return LogCheck(
            log, [Finding("place", Level.OK, f"{self.location} answers"), *servers, *contents]
        )

    async def _check_servers(self, client: Any) -> list[Finding]:
        raise NotImplementedError
