"""Access to one etcd member: TLS, the connection, the authentication token and the identity check.

The member's unauthenticated HTTP endpoints, such as `/metrics` and `/health`, provide information
that the gRPC API restricts to root, or does not offer at all.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Awaitable, Callable
from email import message_from_bytes
from email.message import Message
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Any

import msgspec

from ...errors import ConfigurationError, LogUnavailable, one_line
from ...runtime.connecting import CONNECT_SECONDS, Connector
from .. import tls
from ..base import MIN_RESPONSE_SECONDS
from ..operations import Get
from ..url import split_endpoint
from .messages import (
    EtcdError,
    EtcdErrorKind,
    EtcdMemberStatus,
    EtcdURL,
    ResponseHeader,
    decode_header,
    decode_status,
    decode_token,
    encode_authentication,
    encode_get,
)

if TYPE_CHECKING:
    from .grpc import GrpcConnection


def tls_context(url: EtcdURL) -> ssl.SSLContext | None:
    """Return a TLS context for HTTP/2, or None without TLS. Raises `ConfigurationError`."""
    context = tls.tls_context(url)
    if context is not None:
        context.set_alpn_protocols(["h2"])
    return context


def tls_handshake_error(endpoint: str, error: ssl.SSLError) -> ConfigurationError:
    """Return an error that explains a failed handshake and its fix."""
    explanation = tls.explain_tls_error(EtcdURL, error)
    return ConfigurationError(f"TLS handshake with etcd at {endpoint} failed: {explanation}")


REQUEST_SECONDS = 2.0

_VERSION = 'etcd_server_version{server_version="'
_FIELDS = {
    "etcd_server_proposals_applied_total": "applied",
    "etcd_debugging_mvcc_current_revision": "revision",
    "etcd_debugging_mvcc_db_compaction_last": "compacted",
    "etcd_mvcc_db_total_size_in_bytes": "size",
    "etcd_server_quota_backend_bytes": "quota",
    "etcd_disk_wal_fsync_duration_seconds_count": "synced",
}


class EtcdMetrics(msgspec.Struct, frozen=True):
    """Values from `/metrics`. Sizes are in bytes; a value that is not reported is 0 or empty.

    Attributes:
        clock_offset: Seconds by which the member's clock is ahead of this machine's.
        synced: Number of WAL fsyncs.
        applied: Number of Raft entries applied, which have produced `revision`.
        compacted: Unix time of the last compaction since the member started.
    """

    clock_offset: float
    synced: int
    version: str = ""
    applied: int = 0
    revision: int = 0
    compacted: int = 0
    size: int = 0
    quota: int = 0


async def read_metrics(
    url: EtcdURL, endpoint: str, *, seconds: float = REQUEST_SECONDS
) -> EtcdMetrics | None:
    """Return a member's metrics, or None if they are missing or cannot be read in time."""
    try:
        headers, body = await _http_get(url, endpoint, "/metrics", seconds)
        date = parsedate_to_datetime(headers["Date"] or "")
        fields: dict[str, Any] = {}
        for line in body.decode().splitlines():
            name, _, value = line.rpartition(" ")
            if name in _FIELDS:
                fields[_FIELDS[name]] = int(float(value))
            elif name.startswith(_VERSION):
                fields["version"] = name.removeprefix(_VERSION).partition('"')[0]
        return EtcdMetrics(clock_offset=date.timestamp() - time.time(), **fields)
    except OSError, ValueError, TypeError:
        return None


async def read_clock(url: EtcdURL, endpoint: str, seconds: float) -> int:
    """Return the member's time in milliseconds since the epoch, rounded down to a second."""
    headers, _ = await _http_get(url, endpoint, "/version", seconds)
    return int(parsedate_to_datetime(headers["Date"] or "").timestamp() * 1000)


async def read_alarm(url: EtcdURL, endpoint: str) -> str:
    """Return the member's active alarm, such as NOSPACE; empty if it reports none."""
    try:
        _, body = await _http_get(url, endpoint, "/health?serializable=true", REQUEST_SECONDS)
        reason = str(msgspec.json.decode(body, type=dict[str, str]).get("reason", ""))
    except OSError, ValueError:
        return ""
    return reason.removeprefix("ALARM ") if reason.startswith("ALARM ") else ""


async def _http_get(
    url: EtcdURL, endpoint: str, path: str, seconds: float
) -> tuple[Message, bytes]:
    """Return the headers and body of a GET request, regardless of the status code."""
    context = tls_context(url)
    if context is not None:
        context.set_alpn_protocols(["http/1.1"])
    async with asyncio.timeout(seconds):
        reader, writer = await asyncio.open_connection(*split_endpoint(endpoint), ssl=context)
        try:
            # With HTTP/1.0 the response ends when the connection closes.
            writer.write(f"GET {path} HTTP/1.0\r\nHost: {endpoint}\r\n\r\n".encode())
            response = await reader.read()
        finally:
            writer.transport.abort()
    head, _, content = response.partition(b"\r\n\r\n")
    return message_from_bytes(head.partition(b"\r\n")[2]), content


_STATUS = b"/etcdserverpb.Maintenance/Status"
_GET = b"/etcdserverpb.KV/Range"
_AUTHENTICATE = b"/etcdserverpb.Auth/Authenticate"

_CONNECT_SECONDS = 2.0
"""How long requests share one connection attempt before they start another."""

_Rpc = Callable[[bytes, bytes], Awaitable[bytes]]
"""Takes a gRPC method and a request, and returns the response."""


class EtcdEndpoint:
    """One etcd member, connected on demand. Bound to the event loop on which it was created.

    `verify_identity` is called with the member's status on every new connection, before any other
    request. It raises `ConfigurationError` if the member does not belong to the expected cluster.
    """

    def __init__(
        self,
        endpoint: str,
        url: EtcdURL,
        tls: ssl.SSLContext | None,
        verify_identity: Callable[[EtcdMemberStatus], None],
    ) -> None:
        self.endpoint = endpoint
        self._url = url
        self._tls = tls
        self._verify_identity = verify_identity
        self._connection: GrpcConnection | None = None
        self._connecting: asyncio.Task[GrpcConnection] | None = None
        self._connector = Connector(self._open_connection, lambda connection: connection.close())
        self._connect_failure = ""
        self._renewing = asyncio.Lock()
        self._token = ""

    async def call(
        self, method: bytes, request: bytes, deadline: float, *, connect_deadline: float
    ) -> bytes:
        """Send one request and return its response. Deadlines use the event loop's clock.

        Raises `EtcdError` and `LogUnavailable` as `GrpcConnection.call` does, and
        `ConfigurationError` if an operator must fix something before this endpoint can be used.
        """
        connection = await self.connect(connect_deadline)
        deadline = max(deadline, asyncio.get_running_loop().time() + MIN_RESPONSE_SECONDS)
        token = self._token
        try:
            return await connection.call(method, request, deadline, token)
        except EtcdError as error:
            if error.kind is not EtcdErrorKind.INVALID_TOKEN or not token:
                raise
        async with self._renewing:
            if self._token == token:
                self._token = await self._authenticate(connection, deadline)
        return await connection.call(method, request, deadline, self._token)

    async def connect(self, deadline: float) -> GrpcConnection:
        """Return the open connection, connecting first if necessary. Raises as `call` does.

        Connecting continues in the background after the deadline, for the next request. A login
        alone can take longer than a request may, and would otherwise be restarted indefinitely.
        """
        if (connection := self._usable_connection()) is not None:
            return connection
        connecting = self._connecting
        if connecting is None or connecting.done():
            if self._connection is not None:
                self._connection.close()
            self._connecting = connecting = asyncio.create_task(self._connect())
            connecting.add_done_callback(_retrieve_exception)
        remaining = deadline - asyncio.get_running_loop().time()
        await asyncio.wait({connecting}, timeout=max(remaining, 0.0))
        if connecting.cancelled():
            raise LogUnavailable("the client closed the connection")
        if not connecting.done():
            raise LogUnavailable(self._connect_timeout_message())
        return connecting.result()

    def _connect_timeout_message(self) -> str:
        # The last attempt of a request may have almost no time, and must not hide the real cause.
        earlier = f" (before that: {self._connect_failure})" if self._connect_failure else ""
        return f"no connection{' with TLS' if self._tls else ''} in time{earlier}"

    def _usable_connection(self) -> GrpcConnection | None:
        connection = self._connection
        if connection is None or not connection.is_open or connection.is_stale:
            return None
        return connection

    async def status(self, deadline: float) -> EtcdMemberStatus:
        """Return the member's status. Raises as `call` does."""

        async def ask(method: bytes, request: bytes) -> bytes:
            return await self.call(method, request, deadline, connect_deadline=deadline)

        status = await self._query_status(ask, deadline)
        if status.only_root and (alarm := await read_alarm(self._url, self.endpoint)):
            return msgspec.structs.replace(status, errors=(f"alarm:{alarm}",))
        return status

    def close(self) -> None:
        """Close the connection or stop connecting. Requests in progress fail."""
        self._connector.reset()
        if self._connecting is not None and not self._connecting.get_loop().is_closed():
            self._connecting.cancel()
        if self._connection is not None:
            self._connection.close()

    async def _connect(self) -> GrpcConnection:
        try:
            self._connection = await self._connector.connect(_CONNECT_SECONDS)
            return self._connection
        except TimeoutError as error:
            raise LogUnavailable(self._connect_timeout_message()) from error

    async def _open_connection(self) -> GrpcConnection:
        deadline = asyncio.get_running_loop().time() + CONNECT_SECONDS
        async with asyncio.timeout_at(deadline):
            return await self._handshake(deadline)

    async def _handshake(self, deadline: float) -> GrpcConnection:
        from h2.exceptions import ProtocolError

        from .grpc import GrpcConnection

        try:
            connection = await GrpcConnection.connect(self.endpoint, self._tls)
        except ssl.SSLError as error:
            raise tls_handshake_error(self.endpoint, error) from error
        except ProtocolError as error:
            raise ConfigurationError(
                f"the program at {self.endpoint} is not etcd: it does not speak HTTP/2: name the "
                "port of etcd for clients, which is 2379 by default"
            ) from error
        except OSError as error:
            failure = one_line(error)
            if not failure or isinstance(error, ConnectionResetError | BrokenPipeError):
                other = "without TLS (etcd://)" if self._tls else "with TLS (etcds://)"
                failure = f"the server closed the connection immediately, as a server {other} does"
            self._connect_failure = failure
            raise LogUnavailable(failure) from error
        self._connect_failure = ""
        try:
            self._token = await self._authenticate(connection, deadline)
            token = self._token

            def rpc(method: bytes, request: bytes) -> Awaitable[bytes]:
                return connection.call(method, request, deadline, token)

            self._verify_identity(await self._query_status(rpc, deadline))
        except BaseException:
            connection.close()
            raise
        return connection

    async def _query_status(self, ask: _Rpc, deadline: float) -> EtcdMemberStatus:
        """Query the status. If only root may (etcd 3.6.0 to 3.6.11), derive it from the metrics."""
        try:
            return decode_status(self.endpoint, await ask(_STATUS, b""))
        except EtcdError as error:
            if error.kind is not EtcdErrorKind.PERMISSION_DENIED:
                raise
        # Any user who may read the log learns the cluster id from a response header.
        response = await ask(_GET, encode_get(Get(f"{self._url.prefix}/".encode())))
        remaining = deadline - asyncio.get_running_loop().time()  # the metrics get only half of it
        metrics = await read_metrics(self._url, self.endpoint, seconds=remaining / 2)
        return _status_from_metrics(self.endpoint, decode_header(response), metrics)

    async def _authenticate(self, connection: GrpcConnection, deadline: float) -> str:
        """Return a new token; empty if the URL has no user or etcd has authentication disabled."""
        if not self._url.user:
            return ""
        request = encode_authentication(self._url.user, self._url.password or "")
        try:
            return decode_token(await connection.call(_AUTHENTICATE, request, deadline))
        except EtcdError as error:
            if error.kind is EtcdErrorKind.AUTH_DISABLED:
                return ""
            raise


def _retrieve_exception(connecting: asyncio.Task[GrpcConnection]) -> None:
    """Retrieve the exception, which asyncio would log if all waiters have timed out."""
    if not connecting.cancelled():
        connecting.exception()


def _status_from_metrics(
    endpoint: str, response_header: ResponseHeader, metrics: EtcdMetrics | None
) -> EtcdMemberStatus:
    """Build a status for a user who may not call the Status method."""
    status = EtcdMemberStatus(
        endpoint,
        cluster=response_header.cluster,
        member=response_header.member,
        term=response_header.term,
        restore_counter=None,
        only_root=True,
    )
    if metrics is None:
        return status
    return msgspec.structs.replace(
        status,
        version=metrics.version,
        size=metrics.size,
        quota=metrics.quota or None,
        restore_counter=metrics.applied - metrics.revision
        if metrics.applied and metrics.revision
        else None,
    )
