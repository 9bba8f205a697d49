"""Reads of an etcd member's unauthenticated HTTP endpoints, such as `/metrics` and `/health`.

They provide information that the gRPC API restricts to root, or does not offer at all.
"""

from __future__ import annotations

import asyncio
import time
from email import message_from_bytes
from email.message import Message
from email.utils import parsedate_to_datetime
from typing import Any

import msgspec

from ..url import split_endpoint
from .tls import tls_context
from .url import EtcdURL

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
    except (OSError, ValueError, TypeError):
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
    except (OSError, ValueError):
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
