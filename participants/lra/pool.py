"""HTTP connections to coordinators, shared by all participants of a process."""

from __future__ import annotations

import asyncio
import atexit
import os
import ssl
import threading
from collections.abc import AsyncGenerator
from functools import cache

import httpx

from .tls import create_tls_context

TIMEOUT_SECONDS = 30.0

# No connection limit: a close holds its connection until the callbacks have been verified, and
# those need connections too. Idle connections expire before servers usually close them.
_LIMITS = httpx.Limits(max_connections=None, max_keepalive_connections=20, keepalive_expiry=2.0)


def get_tls_context(ca: str, *, uses_tls: bool) -> ssl.SSLContext:
    """Return a shared context that trusts the system store, certifi's roots and the file `ca`.

    Raises:
        ConfigurationError: `ca` cannot be read or contains no certificate.
    """
    if not (uses_tls or ca):
        return _create_empty_context()
    return _create_context(ca, os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR"))


@cache
def _create_empty_context() -> ssl.SSLContext:
    """Create a context that trusts nothing, so that plain HTTP loads no certificates."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@cache
def _create_context(ca: str, *cache_key: str | None) -> ssl.SSLContext:
    return create_tls_context(ca)


class HTTPClientPool:
    """One client for all threads, closed at exit, and one per event loop, closed with the loop."""

    def __init__(self, tls: ssl.SSLContext, pid: int) -> None:
        self._tls = tls
        self._pid = pid
        self._lock = threading.Lock()
        self._blocking: httpx.Client | None = None
        self._by_loop: dict[
            asyncio.AbstractEventLoop, tuple[httpx.AsyncClient, AsyncGenerator[None]]
        ] = {}

    def get_blocking_client(self) -> httpx.Client:
        """Return the client for synchronous code."""
        with self._lock:
            if self._blocking is None:
                self._blocking = httpx.Client(
                    timeout=TIMEOUT_SECONDS, limits=_LIMITS, verify=self._tls, trust_env=False
                )
                atexit.register(self._close_at_exit, self._blocking)
            return self._blocking

    async def get_client(self) -> httpx.AsyncClient:
        """Return the client of the running event loop."""
        loop = asyncio.get_running_loop()
        if entry := self._by_loop.get(loop):
            return entry[0]
        for other in list(self._by_loop):
            if other.is_closed():  # without `shutdown_asyncgens`
                self._by_loop.pop(other, None)
        client = httpx.AsyncClient(
            timeout=TIMEOUT_SECONDS, limits=_LIMITS, verify=self._tls, trust_env=False
        )
        closer = self._close_with_loop(loop, client)
        self._by_loop[loop] = (client, closer)
        await anext(closer)
        return client

    async def _close_with_loop(
        self, loop: asyncio.AbstractEventLoop, client: httpx.AsyncClient
    ) -> AsyncGenerator[None]:
        """Wait for `loop.shutdown_asyncgens`, the only shutdown hook that asyncio offers."""
        try:
            yield
        finally:
            if os.getpid() == self._pid:
                self._by_loop.pop(loop, None)
                await client.aclose()

    def _close_at_exit(self, client: httpx.Client) -> None:
        if os.getpid() == self._pid:
            client.close()


def get_pool(tls: ssl.SSLContext) -> HTTPClientPool:
    """Return this process's pool. A forked child neither uses nor closes its parent's."""
    key = (tls, os.getpid())
    return _pools.get(key) or _pools.setdefault(key, HTTPClientPool(*key))


_pools: dict[tuple[ssl.SSLContext, int], HTTPClientPool] = {}
