"""A key-value store in ZooKeeper: its URL, sessions, and queries for the status of its servers.

Each read is preceded by a check that must pass through the quorum, because a partitioned server
would otherwise return stale data. Later reads on the same connection are at least as recent.
"""

from __future__ import annotations

import asyncio
import os
import random
import re
import ssl
import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import ClassVar

import msgspec

from ...errors import ConfigurationError, LogFull, LogUnavailable, one_line
from ...runtime.connecting import CONNECT_SECONDS, Connector
from ...runtime.scheduling import run_background_job
from ..base import MIN_RESPONSE_SECONDS, StoreLimits, StoreRolledBack, check_not_forked
from ..buckets import RangeRead, plan_reads
from ..evaluation import AccessSet, KeyRange
from ..operations import KeyValue
from ..optimistic import INLINE, ChunkedStore, VersionedKey
from ..tls import explain_tls_error, is_misconfigured, tls_context
from ..url import StoreURL, split_endpoint
from . import messages
from .listing import RangeLister, sort_names
from .messages import ATTEMPTS, TABLES, Znode, ZnodePaths, ZooKeeperOperation


class ZooKeeperURL(StoreURL, frozen=True):
    """`zookeeper://user:password@a:2181,b:2181/prefix`; `zookeepers://` with TLS."""

    store: ClassVar[str] = "ZooKeeper"
    scheme: ClassVar[str] = "zookeeper"
    port: ClassVar[int] = 2181

    @classmethod
    def _parse_prefix(cls, path: str) -> str:
        prefix = super()._parse_prefix(path.strip())
        segments = prefix.split("/")
        if (
            {"", ".", ".."} & set(segments)
            or segments[0] == "zookeeper"
            or not prefix.isprintable()
        ):
            raise ConfigurationError(
                f"{prefix!r} in the ZooKeeper URL is not a valid znode path: write one such as "
                f"/shop, as in {cls._example()}"
            )
        return prefix


_SESSION_SECONDS = 10.0
_MAX_FRAME_BYTES = 1 << 30
_MAX_XID = 2**31 - 1
"""Request ids are signed 32-bit integers, and the negative ones are reserved."""
_REJECTION_CAUSES = (
    "it may have no quorum, have reached maxClientCnxns for this address, or need other TLS "
    "settings"
)


class SessionRefused(LogUnavailable):
    """The server closed the connection during the handshake, for example because it is behind."""


class ZooKeeperConnection:
    """A session with one server. `last_zxid` is the highest zxid that the server has reported."""

    def __init__(
        self,
        endpoint: str,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        is_verified: bool = False,
    ) -> None:
        self.endpoint = endpoint
        self.last_zxid = 0
        self._reader = reader
        self._writer = writer
        self._is_verified = is_verified
        self._xid = 0
        self._pending: dict[int, asyncio.Future[tuple[int, bytes]]] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self.failure = ""
        """The reason why the connection is closed; empty while it is open."""

    @classmethod
    async def open(
        cls,
        endpoint: str,
        url: ZooKeeperURL,
        last_zxid: int,
        seconds: float,
        *,
        is_verified: bool = False,
    ) -> ZooKeeperConnection:
        """Connect and log in. A server that has not reached `last_zxid` closes the connection.

        `is_verified` means that the URL has worked before. A response in another protocol is then
        an outage, such as the error page of a proxy.

        Raises `LogUnavailable`, or `ConfigurationError` if the login is rejected.
        """
        host, port = split_endpoint(endpoint)
        try:
            async with asyncio.timeout(seconds):
                reader, writer = await asyncio.open_connection(
                    host, port, ssl=tls_context(url), limit=_MAX_FRAME_BYTES
                )
                self = cls(endpoint, reader, writer, is_verified=is_verified)
                try:
                    writer.write(messages.connect(last_zxid, int(_SESSION_SECONDS * 1000)))
                    response = await self._read_message()
                    if url.user is not None and url.password is not None:
                        writer.write(messages.log_in(url.user, url.password))
                        _, _, error = struct.unpack_from(">iqi", await self._read_message())
                        if error:
                            raise ConfigurationError(
                                f"ZooKeeper at {endpoint} refused the user and password of its URL"
                            )
                except BaseException:
                    writer.transport.abort()
                    raise
        except asyncio.IncompleteReadError as error:
            raise SessionRefused(
                f"ZooKeeper at {endpoint} has hung up: {_REJECTION_CAUSES}"
            ) from error
        except ConnectionResetError as error:
            message = f"ZooKeeper at {endpoint} has reset the connection: {_REJECTION_CAUSES}"
            raise SessionRefused(message) from error
        except (OSError, TimeoutError) as error:
            reason = one_line(error) or f"no answer within {seconds:.3g} s"
            if isinstance(error, ssl.SSLError) and is_misconfigured(error):
                reason = explain_tls_error(ZooKeeperURL, error)
            raise LogUnavailable(f"ZooKeeper at {endpoint} cannot be reached: {reason}") from error
        milliseconds: int = struct.unpack_from(">i", response, 4)[0]
        if milliseconds <= 0:
            self.close()
            raise LogUnavailable(f"ZooKeeper at {endpoint} has ended the session")
        loop = asyncio.get_running_loop()
        self._tasks = [
            loop.create_task(self._receive_loop()),
            loop.create_task(
                run_background_job(
                    "zookeeper-ping", self._ping, milliseconds / 3000, expected=(OSError,)
                )
            ),
        ]
        return self

    def send(self, operation: ZooKeeperOperation) -> asyncio.Future[tuple[int, bytes]]:
        """Send a request, and return a future for its error code (0 for success) and response.

        If the future fails with `LogUnavailable`, the request may have been applied.
        """
        self._xid = self._xid % _MAX_XID + 1
        response: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()
        if self.failure:
            response.set_exception(LogUnavailable(self.failure))
            return response
        self._pending[self._xid] = response
        self._writer.write(messages.request(self._xid, operation))
        return response

    def close(self, reason: str = "is closed") -> None:
        """Close the connection, and fail all pending requests with `reason`."""
        self.failure = self.failure or f"the connection to ZooKeeper at {self.endpoint} {reason}"
        for task in self._tasks:
            task.cancel()
        self._writer.transport.abort()  # `close` would wait for a server that does not read
        pending, self._pending = self._pending, {}
        for response in pending.values():
            if not response.done():
                response.set_exception(LogUnavailable(self.failure))
                response.exception()  # mark it as retrieved, in case the caller has left

    async def _read_message(self) -> bytes:
        size: int = struct.unpack(">i", await self._reader.readexactly(4))[0]
        if not 0 <= size <= _MAX_FRAME_BYTES:
            raise (LogUnavailable if self._is_verified else ConfigurationError)(
                f"the program at {self.endpoint} is not ZooKeeper: name the port of ZooKeeper for "
                f"clients, which is {ZooKeeperURL.port} by default"
            )
        return await self._reader.readexactly(size)

    async def _receive_loop(self) -> None:
        try:
            while True:
                message = await self._read_message()
                xid, zxid, error = struct.unpack_from(">iqi", message)
                if xid < 0:
                    continue  # response to a ping
                self.last_zxid = max(self.last_zxid, zxid)
                response = self._pending.pop(xid)
                if not response.done():
                    response.set_result((error, message[16:]))
        except asyncio.IncompleteReadError:
            self.close("was lost: it has hung up")
        except Exception as error:  # the next request opens another connection
            self.close(f"was lost: {one_line(error)}")

    async def _ping(self) -> None:
        self._writer.write(messages.ping())


_MAX_READS = 500
_LARGE_RESPONSE = 256 * 1024
"""Bytes from which a response is parsed in a thread, so that the event loop keeps running."""
_CONFLICTS = (messages.BAD_VERSION, messages.NODE_EXISTS, messages.NO_NODE, messages.NOT_EMPTY)


class ZooKeeperStore(ChunkedStore):
    """A `KeyValueStore` in ZooKeeper, over one connection to the server that responded last."""

    url: ZooKeeperURL
    limits = StoreLimits(operations=400, counts_every_key=True, bytes=600_000)

    def __init__(self, url: ZooKeeperURL, *, request_seconds: float | None = None) -> None:
        super().__init__(url, request_seconds=request_seconds)
        self._paths = ZnodePaths(url.prefix)
        self._lister = RangeLister(self._paths, self._read)
        self._acl = messages.OPEN_ACL if url.user is None else messages.CREATOR_ACL
        self._servers = list(url.endpoints)
        random.shuffle(self._servers)
        self._connection: ZooKeeperConnection | None = None
        self._connecting = asyncio.Lock()
        self._connector = Connector(self._connect_to_next, ZooKeeperConnection.close)
        self._last_zxid = 0
        """The highest zxid that any server has reported."""
        self._is_open = False
        self._process = 0
        self._attempts = f"{url.prefix}/{ATTEMPTS}/".encode()

    async def open(self) -> None:
        await self.close()
        self._is_open = True
        self._process = os.getpid()
        await self._open_with_retry(self._create_tables)

    async def close(self) -> None:
        self._is_open = False
        connection, self._connection = self._connection, None
        if self._process == os.getpid():
            self._connector.reset()
            if connection is not None:
                connection.close()
            await asyncio.sleep(0)  # the transport releases its socket in the next iteration

    async def _create_tables(self, seconds: float) -> None:
        root = self._paths.root
        segments = root.strip("/").split("/")
        parents = ["/" + "/".join(segments[:offset]) for offset in range(1, len(segments))]
        acl = await self._choose_parent_acl(parents, seconds)
        creates = [messages.create(path, b"", acl) for path in parents]
        creates += map(self._create, (root, *(f"{root}/{table}" for table in TABLES)))
        errors = [error for error, _ in await self._request_all(creates, seconds)]
        # The server checks the parent's ACL before it looks for the node. So a denial down to the
        # root matters only if it leaves the tables without a parent.
        if messages.NO_NODE in errors:
            self._check(next(error for error in errors if error not in (0, messages.NODE_EXISTS)))
        for error in errors[len(segments) :]:
            self._check(error, messages.NODE_EXISTS)

    async def _choose_parent_acl(self, parents: Sequence[str], seconds: float) -> bytes:
        """Return the ACL for missing parents: shared only if the node above them is.

        ACLs are not inherited, so a shared parent would otherwise open a restricted subtree.
        """
        if self.url.user is None or not parents:
            return self._acl
        acls = await self._request_all([*map(messages.get_acl, ("/", *parents))], seconds)
        error, acl = next(entry for entry in reversed(acls) if entry[0] != messages.NO_NODE)
        return messages.SHARED_PARENT_ACL if not error and messages.is_shared(acl) else self._acl

    # Reading.

    async def _read_snapshot(
        self, access: AccessSet, seconds: float
    ) -> Mapping[bytes, VersionedKey]:
        # A check that the ACL of "/" refuses still passes through the quorum.
        error, _ = await self._request(messages.multi([messages.check("/")]), seconds)
        self._check(error, messages.NO_AUTH)
        planned = plan_reads(access)
        ranges = dict(planned)
        while True:
            seen, listed = await self._read_keys(access, ranges, seconds)
            # Keys deleted between the listing and the read must not make a page look like the last.
            longer = {}
            for (start, end), read in ranges.items():
                if read.limit and read.needs_values:
                    page = [key for key in listed if start <= key < end][: read.limit + 1]
                    remaining = sum(key in seen for key in page)
                    if len(page) > read.limit and remaining <= planned[start, end].limit:
                        longer[start, end] = read._replace(limit=2 * read.limit + 1)
            if not longer:
                return seen
            ranges |= longer

    async def _read_keys(
        self, access: AccessSet, ranges: Mapping[KeyRange, RangeRead], seconds: float
    ) -> tuple[dict[bytes, VersionedKey], list[bytes]]:
        """Return the keys found, and the sorted keys that were listed to have their values read."""
        # If names suffice and share a parent znode, they are listed atomically with the key reads.
        parents = {
            key_range: parent
            for key_range, read in ranges.items()
            if not read.needs_values and (parent := self._paths.find_parent(*key_range))
        }
        listed: dict[bool, set[bytes]] = {}
        for with_values in (False, True):
            limits = {
                key_range: read.limit
                for key_range, read in ranges.items()
                if read.needs_values is with_values and key_range not in parents
            }
            listed[with_values] = await self._lister.list_ranges(limits, seconds)
        keys = [*sorted(listed[True] - access.keys), *sorted(access.keys)]
        nodes = sorted(set(parents.values()))
        reads = [*map(self._read_operation, keys), *map(messages.children, nodes)]
        responses = await self._read(reads, seconds)
        children = dict(zip(nodes, map(sort_names, responses[len(keys) :]), strict=True))
        for key_range, node in parents.items():
            names = self._lister.select(key_range, ranges[key_range].limit, node, children[node])
            listed[False].update(names)
        seen = {
            key: VersionedKey(KeyValue(key, INLINE, 1, 1, 1), -1)
            for key in listed[False].difference(keys)
        }
        for key, response in zip(keys, responses, strict=False):
            if isinstance(response, Znode):
                pair = KeyValue(key, response.data, response.created, response.modified, 1)
                seen[key] = VersionedKey(pair, response.version)
            elif response:
                seen[key] = VersionedKey(
                    KeyValue(key, INLINE + bytes.fromhex(response[0]), 1, 1, 1), 0
                )
        return seen, sorted(listed[True])

    def _read_operation(self, key: bytes) -> ZooKeeperOperation:
        node = self._paths.locate(key).node
        return messages.children(node) if key.startswith(self._attempts) else messages.get(node)

    async def _read(
        self, reads: Sequence[ZooKeeperOperation], seconds: float
    ) -> list[Znode | list[str] | None]:
        results: list[Znode | list[str] | None] = []
        for offset in range(0, len(reads), _MAX_READS):
            part = messages.multi(reads[offset : offset + _MAX_READS], reads=True)
            error, response = await self._request(part, seconds)
            self._check(error)
            parsed = messages.decode_multi_read(response)
            is_large = len(response) > _LARGE_RESPONSE
            try:
                results += await asyncio.to_thread(list, parsed) if is_large else parsed
            except messages.ReadFailed as failure:
                raise self._error_for_code(failure.code) from failure
        return results

    # Writing.

    async def _compare_and_write(
        self,
        unchanged: Mapping[bytes, VersionedKey | None],
        changed: Mapping[bytes, KeyValue | None],
        seconds: float,
    ) -> int | None:
        operations: list[ZooKeeperOperation] = []
        for key, seen in unchanged.items():
            is_changed = key in changed
            pair = changed.get(key)
            if key.startswith(self._attempts):
                operations += self._attempt_operations(key, seen, pair, is_changed=is_changed)
                continue
            node = self._paths.locate(key).node
            if not is_changed:
                operations += self._check_operations(node, seen)
            elif pair is None:
                operations.append(messages.delete(node, -1 if seen is None else seen.cas_version))
            elif seen is None:
                operations.append(self._create(node, pair.value))
            else:
                operations.append(messages.put(node, pair.value, seen.cas_version))
        request = messages.multi(operations)
        for _ in range(2):
            error, response = await self._request(request, seconds)
            failed = error or next(
                (code for code in messages.decode_multi_errors(response) if code), 0
            )
            if not failed:
                return self._last_zxid
            self._check(failed, *_CONFLICTS)
            if failed != messages.NO_NODE:
                return None
            # Usually the bucket for the current few seconds is missing.
            await self._create_containers(
                [key for key, seen in unchanged.items() if not seen], seconds
            )
        return None

    def _create(self, node: str, value: bytes = b"") -> ZooKeeperOperation:
        return messages.create(node, value, self._acl)

    def _check_operations(self, node: str, seen: VersionedKey | None) -> list[ZooKeeperOperation]:
        """Return operations that assert a node's version, or its absence by create and delete."""
        if seen is None:
            return [self._create(node), messages.delete(node)]
        return [messages.check(node, seen.cas_version)]

    def _attempt_operations(
        self, key: bytes, seen: VersionedKey | None, pair: KeyValue | None, *, is_changed: bool
    ) -> list[ZooKeeperOperation]:
        """Return the operations for an attempt key, whose value is stored as the name of a child.

        Versions restart when a node is deleted and recreated, so one attempt could be mistaken for
        another. Names contain the transaction id and are never reused.
        """
        parent = self._paths.locate(key).node
        old = None if seen is None else f"{parent}/{seen.pair.value.hex()}"
        if not is_changed or (pair and seen and pair.value == INLINE + seen.pair.value):
            return self._check_operations(parent, None) if old is None else [messages.check(old)]
        if pair is None:
            return [] if old is None else [messages.delete(old), messages.delete(parent)]
        new = self._create(f"{parent}/{pair.value.removeprefix(INLINE).hex()}")
        return [self._create(parent), new] if old is None else [messages.delete(old), new]

    async def _create_containers(self, keys: Iterable[bytes], seconds: float) -> None:
        parents = {self._paths.locate(key).container for key in keys} - {""}
        creates = [messages.container(parent, self._acl) for parent in sorted(parents)]
        due = f"{self._paths.root}/{messages.DUE}"
        if any(parent.startswith(f"{due}/") for parent in parents):
            creates.insert(0, self._create(due))
        for error, _ in await self._request_all(creates, seconds):
            self._check(error, messages.NODE_EXISTS)

    async def _write_part(self, name: str, value: bytes, seconds: float) -> None:
        error, _ = await self._request(
            self._create(f"{self._paths.root}/part/{name}", value), seconds
        )
        self._check(error, messages.NODE_EXISTS)

    async def _read_part(self, name: str, seconds: float) -> bytes:
        (node,) = await self._read([messages.get(f"{self._paths.root}/part/{name}")], seconds)
        return node.data if isinstance(node, Znode) else b""

    async def _list_parts(self, seconds: float) -> list[str]:
        (names,) = await self._read([messages.children(f"{self._paths.root}/part")], seconds)
        return sort_names(names)

    async def _delete_parts(self, names: Sequence[str], seconds: float) -> None:
        for offset in range(0, len(names), _MAX_READS):
            paths = (
                f"{self._paths.root}/part/{name}" for name in names[offset : offset + _MAX_READS]
            )
            for error, _ in await self._request_all([*map(messages.delete, paths)], seconds):
                self._check(error, messages.NO_NODE)

    # The connection.

    async def _request(self, operation: ZooKeeperOperation, seconds: float) -> tuple[int, bytes]:
        return (await self._request_all([operation], seconds))[0]

    async def _request_all(
        self, operations: Sequence[ZooKeeperOperation], seconds: float
    ) -> list[tuple[int, bytes]]:
        """Pipeline requests, and disconnect from a server that does not respond in time."""
        if not operations:
            return []
        connection = await self._ensure_connected(seconds)
        try:
            return await _wait_for_responses([*map(connection.send, operations)], seconds)
        except LogUnavailable:
            connection.close("gave no answer in time")
            raise
        finally:
            self._last_zxid = max(self._last_zxid, connection.last_zxid)

    async def _ensure_connected(self, seconds: float) -> ZooKeeperConnection:
        check_not_forked(self._process, "ZooKeeper's client")
        async with self._connecting:
            if self._is_open and (self._connection is None or self._connection.failure):
                server = self._servers[0]
                seconds /= len(self._servers)
                try:
                    self._connection = await self._connector.connect(seconds)
                except TimeoutError as error:
                    raise LogUnavailable(
                        f"ZooKeeper at {server} cannot be reached: no answer within {seconds:.3g} s"
                    ) from error
            if not self._is_open or self._connection is None:
                await self.close()  # the client may have been closed while it connected
                raise LogUnavailable("ZooKeeper's client is not open")
            return self._connection

    async def _connect_to_next(self) -> ZooKeeperConnection:
        server = self._servers.pop(0)
        self._servers.append(server)
        try:
            return await ZooKeeperConnection.open(
                server, self.url, self._last_zxid, CONNECT_SECONDS, is_verified=self._last_zxid > 0
            )
        except SessionRefused:
            await self._check_not_restored(server, CONNECT_SECONDS)
            raise

    async def _check_not_restored(self, server: str, seconds: float) -> None:
        """Raise `StoreRolledBack` if the server is behind this client even after a quorum write."""
        last_zxid = self._last_zxid
        if not last_zxid:
            return
        probe = await ZooKeeperConnection.open(server, self.url, 0, seconds, is_verified=True)
        try:
            barrier = probe.send(messages.multi([messages.check("/")]))
            ((error, _),) = await _wait_for_responses([barrier], seconds)
        finally:
            probe.close()
        if not error and 0 < probe.last_zxid < last_zxid:
            raise StoreRolledBack(
                f"{self.url} was restored from a backup while this process used it: its zxid "
                f"fell from {last_zxid:#x} to {probe.last_zxid:#x}"
            )

    def _check(self, error: int, *expected: int) -> None:
        if error and error not in expected:
            raise self._error_for_code(error)

    def _error_for_code(self, error: int) -> Exception:
        """Return the exception for an error code of the server."""
        if error in (messages.NO_AUTH, messages.AUTH_FAILED):
            return ConfigurationError(
                f"ZooKeeper refuses access to {self._paths.root}: write the user and password that "
                "made it before the endpoints in its URL, the same in every process, or have an "
                "administrator create it with all rights for this user"
            )
        if error == messages.UNIMPLEMENTED:
            return ConfigurationError("this ZooKeeper is too old: a log needs 3.9.4 or later")
        if error == messages.QUOTA_EXCEEDED:
            return LogFull(f"the quota of {self._paths.root} in ZooKeeper is reached: raise it")
        return LogUnavailable(f"ZooKeeper answered with error {error}")


async def _wait_for_responses(
    futures: Sequence[asyncio.Future[tuple[int, bytes]]], seconds: float
) -> list[tuple[int, bytes]]:
    _, pending = await asyncio.wait(futures, timeout=max(seconds, MIN_RESPONSE_SECONDS))
    if pending:
        raise LogUnavailable(f"ZooKeeper gave no answer within {seconds:.3g} s")
    return [future.result() for future in futures]


_VERSION = re.compile(r"^Zookeeper version: (\d+(?:\.\d+)+)", re.MULTILINE)
_MODE = re.compile(r"^Mode: (.+?)\s*$", re.MULTILINE)
_NODES = re.compile(r"^Node count: (\d+)", re.MULTILINE)
_MAX_RESPONSE_BYTES = 65536


class ZooKeeperStatus(msgspec.Struct, frozen=True):
    """A server's status. `mode` is leader, follower, observer, standalone or read-only."""

    version: tuple[int, ...]
    mode: str
    nodes: int


def parse_status(response: str) -> ZooKeeperStatus | None:
    """Parse a `srvr` response; return None if the server is not serving or denies the command."""
    version, mode, nodes = (pattern.search(response) for pattern in (_VERSION, _MODE, _NODES))
    if version is None or mode is None:
        return None
    count = int(nodes[1]) if nodes else 0
    return ZooKeeperStatus(tuple(map(int, version[1].split("."))), mode[1], count)


async def query_status(endpoint: str, url: ZooKeeperURL, seconds: float) -> ZooKeeperStatus | None:
    """Send `srvr` to a server. Raises `OSError` or `TimeoutError` if it is unreachable."""
    host, port = split_endpoint(endpoint)
    async with asyncio.timeout(seconds):
        reader, writer = await asyncio.open_connection(host, port, ssl=tls_context(url))
        try:
            writer.write(b"srvr")
            response = b""
            while len(response) < _MAX_RESPONSE_BYTES and (chunk := await reader.read(4096)):
                response += chunk
        finally:
            writer.close()
    return parse_status(response.decode(errors="replace"))
