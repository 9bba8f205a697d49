"""Header timeout and connection limit for uvicorn.

The daemon also recovers transactions, so HTTP clients must not exhaust its file descriptors.
"""

from __future__ import annotations

import asyncio

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol

HEADER_SECONDS_MAX = 10.0
CONNECTIONS_MAX = 500


class ImpatientProtocol(H11Protocol):
    """HTTP/1.1 protocol that drops excess connections and those whose headers arrive too slowly."""

    _late: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        if len(self.connections) > CONNECTIONS_MAX:
            transport.abort()
        self._watch()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._watch()

    def connection_lost(self, error: Exception | None) -> None:
        self._stop_watching()
        super().connection_lost(error)

    def _unsupported_upgrade_warning(self) -> None:
        """Decline an upgrade silently: Java's HttpClient offers HTTP/2 with every request."""

    def _watch(self) -> None:
        """Run the timer while waiting for headers; the body has its own timeout."""
        if self.conn.their_state is not h11.IDLE:
            self._stop_watching()
        elif self._late is None:
            self._late = self.loop.call_later(HEADER_SECONDS_MAX, self.transport.abort)

    def _stop_watching(self) -> None:
        if self._late is not None:
            self._late.cancel()
            self._late = None
