"""Decision log in a PostgreSQL database, shared by processes on many machines.

The log's schema has the table `log`, the sequence `revision` and the function `record`. The table
holds the keys of `kv.store` below `log/`; a decision takes about 500 bytes.

A request waits 200 ms for a lock and then retries, so a slow COMMIT that records a decision delays
unrelated decisions by about that much. The wait for a synchronous standby writes an empty logical
decoding message with the prefix `syncpoint`, or locks a row of the log if the role may not call
`pg_logical_emit_message`. It does not depend on the role's `synchronous_commit` or
`client_min_messages`.
"""

from __future__ import annotations

from .log import PostgreSQLLog

__all__ = ["PostgreSQLLog"]
