"""A key-value store in Consul, accessed through its HTTP API.

Reads and writes use Consul transactions of up to 64 operations.
"""

from __future__ import annotations

import asyncio
import base64
import importlib.util
import os
import re
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing
from http import HTTPStatus
from itertools import groupby, islice
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import msgspec

from ...errors import ConfigurationError, LogUnavailable, install_command, one_line
from ..base import StoreLimits, check_not_forked
from ..buckets import BUCKET_DIGITS, SMALL_TABLE, choose_batch, plan_reads
from ..evaluation import AccessSet, KeyRange
from ..operations import KeyValue, KVTransaction, KVTransactionResult
from ..optimistic import ChunkedStore, VersionedKey
from .keys import ConsulKeyCodec, ConsulURL

if TYPE_CHECKING:
    from .agents import AgentPool, ConsulResponse

_DIGITS = "0123456789abcdef"
_SLICED = ("ending", "gone", "due")
"""Tables whose buckets span 17 minutes. They are read in 16 slices, by the next digit."""
_WINDOWS = (2, 2, 3, 3)
"""Digits that successive listings leave open, before the whole table is listed."""
_MAX_BATCH = 64

MAX_OPERATIONS = 64
"""Maximum number of operations in a transaction. Later Consul versions allow more."""
MAX_CONCURRENT_TRANSACTIONS = 32
"""Enough concurrent transactions to keep all connections busy."""

_ACL_RULE = 'key_prefix "{prefix}" {{ policy = "write" }}'


class ConsulStore(ChunkedStore):
    """A `KeyValueStore` in Consul. Requests go to the agent that responded last."""

    url: ConsulURL
    limits = StoreLimits(
        operations=MAX_OPERATIONS, counts_every_key=True, bytes=250_000, concurrency=2
    )

    def __init__(self, url: ConsulURL, *, request_seconds: float | None = None) -> None:
        super().__init__(url, request_seconds=request_seconds)
        self._names = ConsulKeyCodec(url.prefix)
        self._buckets = BucketReader(self._names, self._list, self._read)
        self._agents: AgentPool | None = None
        self._process = 0
        self._txn_slots = asyncio.Semaphore(MAX_CONCURRENT_TRANSACTIONS)
        self._is_verified = False

    async def open(self) -> None:
        if importlib.util.find_spec("h11") is None:
            raise ConfigurationError(
                f"a log in Consul needs one more package: {install_command('http')}"
            )
        from .agents import AgentPool

        await self.close()
        self._agents = AgentPool(self.url)
        self._process = os.getpid()
        self._txn_slots = asyncio.Semaphore(MAX_CONCURRENT_TRANSACTIONS)
        self._is_verified = False
        await self._open_with_retry(self._verify_access)
        self._is_verified = True

    async def close(self) -> None:
        agents, self._agents = self._agents, None
        if agents is not None and self._process == os.getpid():
            agents.close()
            await asyncio.sleep(0)  # transports release their sockets in the next iteration

    async def perform(
        self, txn: KVTransaction, *, adds: bool = False, seconds: float | None = None
    ) -> KVTransactionResult:
        # A transaction queues here and not within its attempt. Otherwise, in a burst, every attempt
        # would expire between its read and its write, and none would complete.
        clock = asyncio.get_running_loop().time
        slots = self._txn_slots
        deadline = clock() + (self._request_seconds if seconds is None else seconds)
        try:
            async with asyncio.timeout_at(deadline):
                await slots.acquire()
        except TimeoutError as error:
            raise LogUnavailable(f"{self.url} did not answer earlier requests in time") from error
        try:
            return await super().perform(txn, adds=adds, seconds=deadline - clock())
        finally:
            slots.release()

    async def _verify_access(self, seconds: float) -> None:
        """Verify that the server is Consul, and that the token may write."""
        name = self._names.encode(f"{self.url.prefix}/quota".encode())
        await self._transact([_operation("delete", name)], seconds)

    # Reading.

    async def _read_snapshot(
        self, access: AccessSet, seconds: float
    ) -> Mapping[bytes, VersionedKey]:
        narrow: list[str] = []
        wide: list[tuple[KeyRange, int]] = []
        seen: dict[bytes, VersionedKey] = {}
        for key_range, read in plan_reads(access).items():
            if self._names.common_prefix(*key_range) == self._names.root:
                seen |= await self._list_root(seconds)
            elif not self._names.spans_buckets(*key_range):
                narrow.append(self._names.common_prefix(*key_range))
            else:
                wide.append((key_range, read.limit))
        trees = [*(self._names.encode(key) for key in sorted(access.keys)), *narrow]
        entries = await self._read(trees, seconds)
        for key_range, limit in wide:
            entries |= await self._buckets.read(key_range, limit, seconds)
        for name, entry in entries.items():
            if not self._names.is_log_key(name):
                continue
            key = self._names.decode(name)
            value = base64.b64decode(entry["Value"] or "")
            created = entry["CreateIndex"]
            changed = entry["ModifyIndex"]
            seen[key] = VersionedKey(KeyValue(key, value, created, changed, 1), changed)
        return seen

    async def _list_root(self, seconds: float) -> dict[bytes, VersionedKey]:
        """List the entries directly below the prefix, to show whether any client uses it."""
        keys = [name.encode() for name in await self._list(self._names.root, seconds)]
        return {key: VersionedKey(KeyValue(key, b"", 1, 1, 1), 1) for key in keys}

    async def _list(self, directory: str, seconds: float) -> list[str]:
        """List the keys and subdirectories directly in a directory."""
        path = f"/kv/{quote(directory)}?keys&separator=/&consistent"
        listed = await self._fetch("GET", path, None, seconds)
        if listed in (None, b"[]") and directory.startswith(self._names.root):
            await self._transact(self._probe_access([directory]), seconds)
        return msgspec.json.decode(listed, type=list[str]) if listed else []

    async def _read(self, trees: Sequence[str], seconds: float) -> dict[str, Any]:
        """Return the entries with these name prefixes. Each `MAX_OPERATIONS` share a snapshot."""
        entries: dict[str, Any] = {}
        reads = [_operation("get-tree", tree) for tree in dict.fromkeys(trees)]
        reads += self._probe_access(trees)
        for offset in range(0, len(reads), MAX_OPERATIONS):
            results = await self._transact(
                reads[offset : offset + MAX_OPERATIONS], seconds, "?consistent"
            )
            if results is None:
                raise LogUnavailable(f"Consul rejected a read below {self._names.root}")
            entries |= {result["KV"]["Key"]: result["KV"] for result in results}
        return entries

    def _probe_access(self, names: Iterable[str]) -> list[dict[str, Any]]:
        """Return checks that fail only if the token has no access to the tables of these names.

        Consul silently omits keys that a token may not read, which would look like absent ones.
        """
        root = self._names.root
        tables = {name.removeprefix(root).partition("/")[0] for name in names}
        return [_operation("check-not-exists", f"{root}{table}/?") for table in sorted(tables)]

    # Writing.

    async def _compare_and_write(
        self,
        unchanged: Mapping[bytes, VersionedKey | None],
        changed: Mapping[bytes, KeyValue | None],
        seconds: float,
    ) -> int | None:
        operations = []
        presence_checks = []
        for key, seen in unchanged.items():
            name = self._names.encode(key)
            cas_index = 0 if seen is None else seen.cas_version
            if key not in changed:
                check = {"Index": cas_index} if cas_index else {}
                verb = "check-index" if cas_index else "check-not-exists"
                operations.append(_operation(verb, name, **check))
            elif (pair := changed[key]) is None:
                operations.append(_operation("delete-cas", name, Index=cas_index))
                if cas_index:
                    presence_checks.append(_operation("check-index", name, Index=cas_index))
            else:
                value = base64.b64encode(pair.value).decode()
                # Consul keeps the index of a key that is rewritten unchanged, as heartbeats are.
                # The former index makes the flags, and so the entry, differ on every write.
                operations.append(
                    _operation("cas", name, Index=cas_index, Value=value, Flags=cas_index)
                )
        # delete-cas accepts a key that is already gone. That only repeats a deletion, unless the
        # transaction also writes: then such keys are checked too, as far as the limit allows.
        if any(pair is not None for pair in changed.values()):
            operations[:0] = presence_checks[: max(MAX_OPERATIONS - len(operations), 0)]
        results = await self._transact(operations, seconds)
        if results is None:
            return None
        return max((result["KV"]["ModifyIndex"] for result in results), default=1)

    async def _write_part(self, name: str, value: bytes, seconds: float) -> None:
        await self._fetch("PUT", f"/kv/{quote(self._part_path(name))}", value, seconds)

    async def _read_part(self, name: str, seconds: float) -> bytes:
        path = f"/kv/{quote(self._part_path(name))}?raw&consistent"
        body = await self._fetch("GET", path, None, seconds)
        return body or b""

    async def _list_parts(self, seconds: float) -> list[str]:
        directory = self._part_path("")
        return [name.removeprefix(directory) for name in await self._list(directory, seconds)]

    async def _delete_parts(self, names: Sequence[str], seconds: float) -> None:
        for offset in range(0, len(names), MAX_OPERATIONS):
            parts = map(self._part_path, names[offset : offset + MAX_OPERATIONS])
            await self._transact([_operation("delete", part) for part in parts], seconds)

    def _part_path(self, name: str) -> str:
        return f"{self.url.prefix}-parts/{name}"

    # Cluster information.

    async def servers(self) -> list[str]:
        """Return the Raft addresses of the Consul servers."""
        body = await self._fetch("GET", "/status/peers", None, self._request_seconds)
        return msgspec.json.decode(body, type=list[str])

    async def agent(self) -> dict[str, Any] | None:
        """Return the agent's description of itself, or None if the token may not read it."""
        try:
            body = await self._fetch("GET", "/agent/self", None, self._request_seconds)
        except ConfigurationError:
            return None
        return msgspec.json.decode(body, type=dict[str, Any])

    # HTTP.

    async def _transact(
        self, operations: Iterable[Mapping[str, Any]], seconds: float, query: str = ""
    ) -> list[Any] | None:
        """Run a Consul transaction. Return its results, or None if a check aborted it."""
        body = msgspec.json.encode(list(operations))
        response = await self._request("PUT", f"/txn{query}", body, seconds)
        try:
            outcome = msgspec.json.decode(response.body, type=_TxnResponse)
        except msgspec.MsgspecError as error:
            raise self._reject_foreign(response.agent) from error
        for failure in outcome.errors or ():
            if failure.what.lower().startswith("permission denied"):
                raise self._access_denied_error(response.agent, failure.what)
        return (outcome.results or []) if response.status == HTTPStatus.OK else None

    async def _fetch(self, method: str, path: str, body: bytes | None, seconds: float) -> Any:
        """Return the body of the response, or None if the key does not exist."""
        response = await self._request(method, path, body or b"", seconds)
        return response.body if response.status == HTTPStatus.OK else None

    async def _request(self, method: str, path: str, body: bytes, seconds: float) -> ConsulResponse:
        """Return a response with status 200, 404 or 409, and raise for any other."""
        check_not_forked(self._process, "Consul's client")
        if (agents := self._agents) is None:
            raise LogUnavailable("Consul's client is not open")
        response = await agents.request(method, f"/v1{path}", body, seconds)
        if response.headers.get(b"x-consul-results-filtered-by-acls") == b"true":
            raise self._access_denied_error(response.agent, "keys were withheld from the response")
        # Consul reports a missing key with an index. A gateway's 404 must not count as one.
        if response.status == HTTPStatus.NOT_FOUND and b"x-consul-index" not in response.headers:
            raise self._reject_foreign(response.agent)
        if response.status in (HTTPStatus.OK, HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND):
            return response
        reason = f"{response.status} {one_line(response.body.decode(errors='replace')):.200}"
        if response.status == HTTPStatus.FORBIDDEN:
            raise self._access_denied_error(response.agent, reason)
        message = f"Consul at {response.agent} refused: {reason}"
        if response.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            raise ConfigurationError(f"{message}: store smaller values, or raise txn_max_req_len")
        if response.status == HTTPStatus.BAD_REQUEST and b"HTTPS server" in response.body:
            raise ConfigurationError(f"{message}: begin the URL with consuls://")
        agents.demote(response.agent)
        raise LogUnavailable(message)

    def _reject_foreign(self, agent: str) -> Exception:
        """Demote an agent whose response is not Consul's; once open, the request can be retried."""
        if self._agents is not None:
            self._agents.demote(agent)
        return (LogUnavailable if self._is_verified else ConfigurationError)(
            f"the program at {agent} is not Consul: name the port of Consul for HTTP, which is "
            f"{ConsulURL.port} by default"
        )

    def _access_denied_error(self, agent: str, reason: str) -> ConfigurationError:
        return ConfigurationError(
            f"Consul at {agent} refused: {one_line(reason):.300}: write a token before the "
            "endpoints in its URL, as password, whose policy has "
            f"{_ACL_RULE.format(prefix=self.url.prefix)}"
        )


class BucketReader:
    """Reads ranges that span several buckets, at a cost independent of the size of the table.

    Consul can only list or read everything below a prefix. A table has a bucket for every few
    seconds, and listing them makes the server visit all its keys. For a large table the reader
    remembers where the keys began. It verifies that nothing lies before that position, which costs
    little, and lists only the buckets that follow it closely.

    Args:
        names: The names of the log's keys.
        list_names: Returns the names that begin with a prefix, each up to its next slash.
        read_trees: Returns the entries whose names begin with any of several prefixes.
    """

    def __init__(
        self,
        names: ConsulKeyCodec,
        list_names: Callable[[str, float], Awaitable[list[str]]],
        read_trees: Callable[[Sequence[str], float], Awaitable[dict[str, Any]]],
    ) -> None:
        self._names = names
        self._list_names = list_names
        self._read_trees = read_trees
        self._first_buckets: dict[str, str] = {}
        """For each large table, the bucket before which it was empty when last read."""

    async def read(self, key_range: KeyRange, limit: int, seconds: float) -> dict[str, Any]:
        """Return the entries of a range by name: all, or as many as `limit` and one more."""
        table = self._names.table(key_range[0])
        table_path = f"{self._names.root}{table}/"
        start, end = map(self._names.encode_prefix, key_range)
        low = start.removeprefix(table_path).replace("/", "")
        high = end.removeprefix(table_path).replace("/", "") if end.startswith(table_path) else "~"
        slices = len(_DIGITS) if table in _SLICED else 1
        selected: dict[str, Any] = {}
        count = 0
        async with aclosing(self._list_buckets(table, low, high, seconds)) as listings:
            async for buckets in listings:
                pieces = _slice(buckets, low, high) if slices > 1 else iter(buckets)
                while True:
                    # An empty slice says nothing about the density of the rest of its bucket.
                    known = count if selected or count >= slices else 0
                    batch = choose_batch(known, len(selected), limit, _MAX_BATCH * slices)
                    if not (part := list(islice(pieces, batch))):
                        break
                    count += len(part)
                    entries = await self._read_trees(
                        [table_path + n for n in _merge(part)], seconds
                    )
                    for name in sorted(entries):
                        if start <= name < end and self._names.is_log_key(name):
                            selected[name] = entries[name]
                            if limit and len(selected) > limit:
                                return selected
        return selected

    async def _list_buckets(
        self, table: str, low: str, high: str, seconds: float
    ) -> AsyncGenerator[list[str]]:
        """Yield the buckets between two hexadecimal bounds in order, a listing at a time."""
        table_path = f"{self._names.root}{table}/"
        size = BUCKET_DIGITS[table]
        position = low[:size]
        first_bucket = self._first_buckets.get(table)
        is_at_start = first_bucket is not None and position <= first_bucket
        if first_bucket is not None and is_at_start:
            first_bucket = first_bucket[: size - _WINDOWS[0]]
            if await self._read_trees(
                [table_path + n for n in _prefixes_below(first_bucket)], seconds
            ):
                first_bucket = None
            else:
                position = max(position, first_bucket.ljust(size, "0"))
        for open_digits in () if first_bucket is None else _WINDOWS:
            if position > high:
                return
            window = position.ljust(size, "0")[: size - open_digits]
            buckets = await self._list(table_path, window, seconds)
            following = f"{int(window, 16) + 1:0{len(window)}x}".ljust(size, "0")
            if is_at_start:
                self._first_buckets[table] = window.ljust(size, "0") if buckets else following
                is_at_start = not buckets
            yield [name for name in buckets if position <= name <= high]
            if window == "f" * len(window):
                return
            position = following
        if position <= high:
            buckets = await self._list(table_path, "", seconds)
            if len(buckets) > SMALL_TABLE and re.fullmatch(f"[0-9a-f]{{{size}}}", buckets[0]):
                self._first_buckets[table] = buckets[0]
            else:
                self._first_buckets.pop(table, None)
            yield [name for name in buckets if position <= name <= high]

    async def _list(self, table_path: str, prefix: str, seconds: float) -> list[str]:
        names = await self._list_names(table_path + prefix, seconds)
        return sorted(name[len(table_path) :].rstrip("/") for name in names if name != table_path)


def _prefixes_below(digits: str) -> list[str]:
    """Return prefixes that together cover exactly the hexadecimal names before `digits`."""
    return [
        digits[:index] + lower
        for index, digit in enumerate(digits)
        for lower in _DIGITS[: _DIGITS.index(digit)]
    ]


def _slice(buckets: Sequence[str], low: str, high: str) -> Iterator[str]:
    for bucket in buckets:
        if bucket.endswith("."):  # a key that is too short for a bucket
            yield bucket
            continue
        for digit in _DIGITS:
            if low[: len(bucket) + 1] <= bucket + digit <= high:
                yield f"{bucket}/{digit}"


def _merge(pieces: Sequence[str]) -> Iterator[str]:
    """Replace all 16 slices of a bucket by the bucket."""
    for bucket, group in groupby(pieces, lambda piece: piece.partition("/")[0]):
        slices = list(group)
        yield from [bucket] if len(slices) == len(_DIGITS) else slices


class _TxnError(msgspec.Struct, rename="pascal"):
    """The error of one operation of a transaction."""

    what: str


class _TxnResponse(msgspec.Struct, rename="pascal"):
    """The body of the response to a transaction."""

    results: list[Any] | None
    errors: list[_TxnError] | None = None


def _operation(verb: str, name: str, **fields: object) -> dict[str, Any]:
    return {"KV": {"Verb": verb, "Key": name, **fields}}
