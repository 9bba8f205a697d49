"""Decision log in three or five PostgreSQL databases, of which a majority must be up."""

from __future__ import annotations

from syncpoint.coordinator.log.paxos.log import PaxosLog

__all__ = ["PaxosLog"]
