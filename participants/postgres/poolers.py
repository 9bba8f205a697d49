"""Error messages and hints for an exhausted pooler, such as PgBouncer."""

from __future__ import annotations

POOL_SIZE_HINT = (
    "raise default_pool_size of the pooler (in pgbouncer; or max_db_connections, where that is "
    "lower), which all processes share, or lower pool_size of the participant in each of them"
)
CLIENT_LIMIT_HINT = "raise max_client_conn of the pooler, or lower pool_size of the participant"
UNRESPONSIVE_HINT = (
    ". A pooler such as pgbouncer does that while all of its connections to the server are in use: "
    "then raise its default_pool_size, or let fewer processes use it"
)


def no_connection_message(participant: str, used: int, holders: str) -> str:
    """Explain a connection timeout; `used` is the number of connections this process holds."""
    return (
        f"the pooler in front of {participant} gave no connection in time; this process uses "
        f"{used} of its connections just now, for {holders}. Fix: {POOL_SIZE_HINT}; or make the "
        "transactions shorter"
    )


def exhaustion_hint(message: str) -> str:
    """Return the fix for a pooler's error message."""
    return CLIENT_LIMIT_HINT if "max_client_conn" in message else POOL_SIZE_HINT
