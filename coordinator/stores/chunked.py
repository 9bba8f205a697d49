"""Storage of values that are too large for one request, as separately written parts.

The parts are written first, and then the key with their names. They are deleted after the key. An
interruption therefore leaves unreferenced parts at worst, which `log.kv.orphans` deletes.
"""

from __future__ import annotations

import re
import secrets
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from ..errors import ConfigurationError, LogUnavailable
from .operations import Get, KeyValue, KVTransaction, Put
from .optimistic import OptimisticStore, VersionedKey
from .snapshot import AccessSet, collect_access_set

INLINE = b"="
"""First byte of a stored value that is complete."""
_IN_PARTS = b"+"
"""First byte of a stored value that lists the names of its parts."""
_PART_NAME = re.compile("((?:[0-9a-f]{2})+)-[0-9a-f]{16}")


class ChunkedStore(OptimisticStore):
    """An `OptimisticStore` that splits large values into parts.

    The subclass's `_read_snapshot` and `_compare_and_write` handle values in their stored form.
    """

    inline_bytes = 60_000
    """A longer value is stored in parts of `part_bytes` each."""
    part_bytes = 300_000

    @abstractmethod
    async def _write_part(self, name: str, value: bytes, seconds: float) -> None:
        """Store a part. Raises `LogUnavailable`."""

    @abstractmethod
    async def _read_part(self, name: str, seconds: float) -> bytes:
        """Return a part, or empty bytes if it does not exist."""

    @abstractmethod
    async def _list_parts(self, seconds: float) -> list[str]:
        """Return the names of all parts."""

    @abstractmethod
    async def _delete_parts(self, names: Sequence[str], seconds: float) -> None:
        """Delete parts, ignoring those that do not exist."""

    async def list_parts(self) -> list[str]:
        """Return the names of all parts."""
        return await self._retry(self._request_seconds, self._list_parts)

    async def delete_parts(self, names: Sequence[str]) -> None:
        """Delete parts that no key refers to, and that no write in progress can refer to."""
        await self._retry(self._request_seconds, lambda seconds: self._delete_parts(names, seconds))

    async def read_part_names(self, gets: Sequence[Get]) -> dict[bytes, tuple[str, ...]]:
        """Return the names of the parts of each key found, and possibly of neighboring keys."""
        access = collect_access_set(KVTransaction(then=tuple(gets)))
        stored = await self._retry(
            self._request_seconds, lambda seconds: self._read_snapshot(access, seconds)
        )
        return {key: _parse_part_names(entry.pair.value) for key, entry in stored.items()}

    async def fence_writers(self) -> None:
        """Make every write whose parts exist by now start over, unless it has been applied."""
        await self.perform(KVTransaction(then=(Put(self._epoch_key, secrets.token_bytes(8)),)))

    def parse_owner(self, name: str) -> bytes | None:
        """Return the key that a part was written for; None for the digests of release 0.2.0."""
        match = _PART_NAME.fullmatch(name)
        return None if match is None else self._key_prefix + bytes.fromhex(match[1])

    @property
    def _key_prefix(self) -> bytes:
        return f"{self.url.prefix}/".encode()

    @property
    def _epoch_key(self) -> bytes:
        return self._key_prefix + b"part-epoch"

    async def _load(self, access: AccessSet, seconds: float) -> Mapping[bytes, VersionedKey]:
        incomplete: set[tuple[str, ...]] = set()
        while True:
            seen: dict[bytes, VersionedKey] = {}
            for key, entry in (await self._read_snapshot(access, seconds)).items():
                names = _parse_part_names(entry.pair.value)
                value = b"" if names else entry.pair.value[1:]
                if names and access.needs_value(key):
                    parts = [await self._read_part(name, seconds) for name in names]
                    # The key was deleted meanwhile. If it is still there at the next read, the
                    # value is damaged, and the checksum of its reader reports that.
                    if not all(parts) and names not in incomplete:
                        incomplete.add(names)
                        break
                    value = b"".join(parts)
                seen[key] = VersionedKey(replace(entry.pair, value=value), entry.cas_version, names)
            else:
                return seen

    async def _commit(
        self,
        unchanged: Mapping[bytes, VersionedKey | None],
        changed: Mapping[bytes, KeyValue | None],
        seconds: float,
    ) -> int | None:
        if any(pair and len(pair.value) > self.inline_bytes for pair in changed.values()):
            # Read before any part exists, so that `fence_writers` stops this write.
            epoch = await self._read_snapshot(AccessSet(keys={self._epoch_key}), seconds)
            unchanged = {**unchanged, self._epoch_key: epoch.get(self._epoch_key)}
        stored = {
            key: None if pair is None else replace(pair, value=await self._encode(pair, seconds))
            for key, pair in changed.items()
        }
        revision = await self._compare_and_write(unchanged, stored, seconds)
        deleted = (unchanged[key] for key, pair in changed.items() if pair is None)
        obsolete = [name for seen in deleted if seen is not None for name in seen.parts]
        if revision is not None and obsolete:
            with suppress(LogUnavailable, ConfigurationError):  # then they are orphans
                await self._delete_parts(obsolete, seconds)
        return revision

    async def _encode(self, pair: KeyValue, seconds: float) -> bytes:
        """Return the stored form of a value, after writing its parts if it needs any."""
        if len(pair.value) <= self.inline_bytes:
            return INLINE + pair.value
        owner, names = pair.key.removeprefix(self._key_prefix).hex(), []
        for offset in range(0, len(pair.value), self.part_bytes):
            # Never reused, so that deleting the parts of one write cannot damage another.
            names.append(f"{owner}-{secrets.token_hex(8)}")
            await self._write_part(
                names[-1], pair.value[offset : offset + self.part_bytes], seconds
            )
        return _IN_PARTS + ",".join(names).encode()


def _parse_part_names(stored: bytes) -> tuple[str, ...]:
    if not stored.startswith(_IN_PARTS):
        return ()
    return tuple(stored[1:].decode(errors="replace").split(","))
