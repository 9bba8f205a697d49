"""Check, when a participant opens, that the brokers support its mode.

The supported API versions reveal the broker version. InitProducerId reveals whether a timeout is
allowed: it returns error 50 above `transaction.max.timeout.ms` (KIP-98). A mode is never silently
downgraded, and each error names the fix.
"""

from __future__ import annotations

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import LogId, Xid
from syncpoint.participants.kafka.cluster import Cluster, RequestRefused
from syncpoint.participants.kafka.guide import LIST_TRANSACTIONS_KEY
from syncpoint.participants.kafka.location import Mode
from syncpoint.participants.kafka.messages import Code

FOR_EVER_MS = 2**31 - 1
"""Brokers from 4.1 on never abort a transaction with exactly this timeout."""

STOCK_MAX_MS = 900_000
"""Kafka's default `transaction.max.timeout.ms`."""

ANSWER_SECONDS_MAX = 20.0
"""Seconds. A cluster's first InitProducerId waits for `__transaction_state` to be created."""

LAST_RESOURCE_TIMEOUTS_MS = (FOR_EVER_MS, 3_600_000, STOCK_MAX_MS, 60_000, 10_000)

_OTHER_MODES = "mode='last_resource', or mode='outbox', which need no such setting"


def probe_id(log: LogId) -> str:
    """Return the transactional id used to probe the brokers. It never has a transaction."""
    return f"{Xid.prefix(log)}probe"


async def longest_timeout(name: str, cluster: Cluster, mode: Mode, log: LogId) -> int:
    """Return the longest transaction timeout, in milliseconds, that brokers allow for `mode`.

    Raises `ConfigurationError`, with the fix, if the brokers cannot support the mode.
    """
    api_versions = await cluster.advertised()
    _, max_version = api_versions.get(LIST_TRANSACTIONS_KEY, (0, -1))
    if max_version < 0:
        raise ConfigurationError(
            f"participant {name!r}: a broker is older than Kafka 3.0 and cannot report the "
            "outcome of a transaction. Fix: upgrade it to 4.1 or newer"
        )
    if mode is Mode.PREPARED and max_version < 2:
        raise ConfigurationError(
            f"participant {name!r}: a broker is older than Kafka 4.1 and would abort a prepared "
            f"branch by itself. Fix: upgrade it, or use {_OTHER_MODES}"
        )
    candidates = (FOR_EVER_MS,) if mode is Mode.PREPARED else LAST_RESOURCE_TIMEOUTS_MS
    for timeout_ms in candidates:
        if await _grants(name, cluster, probe_id(log), timeout_ms):
            return timeout_ms
    if mode is Mode.PREPARED:
        raise ConfigurationError(
            f"participant {name!r}: the brokers do not let a prepared branch wait for its "
            f"decision. Fix: set transaction.max.timeout.ms={FOR_EVER_MS} in the server.properties "
            f"of every broker and restart it, or use {_OTHER_MODES}"
        )
    raise ConfigurationError(
        f"participant {name!r}: the brokers do not allow a transaction timeout of even "
        f"{candidates[-1] // 1000} s. Fix: raise transaction.max.timeout.ms; the default is "
        f"{STOCK_MAX_MS}"
    )


async def _grants(name: str, cluster: Cluster, probe: str, timeout_ms: int) -> bool:
    try:
        await cluster.init_producer_id(probe, timeout_ms, ANSWER_SECONDS_MAX)
    except RequestRefused as error:
        if error.code == Code.INVALID_TRANSACTION_TIMEOUT:
            return False
        raise ConfigurationError(
            f"participant {name!r}: {error}. Fix: grant the missing ACLs"
        ) from error
    return True
