"""Check, when a participant opens, that the brokers support its mode.

The supported API versions reveal the broker version. InitProducerId reveals whether a timeout is
allowed: it returns error 50 above `transaction.max.timeout.ms` (KIP-98). A mode is never silently
downgraded, and each error names the fix.
"""

from __future__ import annotations

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import LogId, Xid
from syncpoint.participants.kafka.cluster import KafkaCluster, RequestRefused
from syncpoint.participants.kafka.guide import LIST_TRANSACTIONS_KEY
from syncpoint.participants.kafka.location import KafkaMode
from syncpoint.participants.kafka.messages import KafkaErrorCode

NO_TIMEOUT_MS = 2**31 - 1
"""Brokers from 4.1 on never abort a transaction with exactly this timeout."""

DEFAULT_MAX_TIMEOUT_MS = 900_000
"""Kafka's default `transaction.max.timeout.ms`."""

PROBE_TIMEOUT = 20.0
"""Seconds. A cluster's first InitProducerId waits for `__transaction_state` to be created."""

LAST_RESOURCE_TIMEOUTS_MS = (NO_TIMEOUT_MS, 3_600_000, DEFAULT_MAX_TIMEOUT_MS, 60_000, 10_000)

_OTHER_MODES = "mode='last_resource', or mode='outbox', which need no such setting"


def probe_id(log: LogId) -> str:
    """Return the transactional id used to probe the brokers. It never has a transaction."""
    return f"{Xid.prefix(log)}probe"


async def probe_max_timeout(name: str, cluster: KafkaCluster, mode: KafkaMode, log: LogId) -> int:
    """Return the longest transaction timeout, in milliseconds, that brokers allow for `mode`.

    Raises `ConfigurationError`, with the fix, if the brokers cannot support the mode.
    """
    api_versions = await cluster.api_versions()
    _, max_version = api_versions.get(LIST_TRANSACTIONS_KEY, (0, -1))
    if max_version < 0:
        raise ConfigurationError(
            f"participant {name!r}: a broker is older than Kafka 3.0 and cannot report the "
            "outcome of a transaction. Fix: upgrade it to 4.1 or newer"
        )
    if mode is KafkaMode.PREPARED and max_version < 2:
        raise ConfigurationError(
            f"participant {name!r}: a broker is older than Kafka 4.1 and would abort a prepared "
            f"branch by itself. Fix: upgrade it, or use {_OTHER_MODES}"
        )
    candidates = (NO_TIMEOUT_MS,) if mode is KafkaMode.PREPARED else LAST_RESOURCE_TIMEOUTS_MS
    for timeout_ms in candidates:
        if await _accepts_timeout(name, cluster, probe_id(log), timeout_ms):
            return timeout_ms
    if mode is KafkaMode.PREPARED:
        raise ConfigurationError(
            f"participant {name!r}: the brokers do not let a prepared branch wait for its "
            f"decision. Fix: set transaction.max.timeout.ms={NO_TIMEOUT_MS} in the "
            "server.properties "
            f"of every broker and restart it, or use {_OTHER_MODES}"
        )
    raise ConfigurationError(
        f"participant {name!r}: the brokers do not allow a transaction timeout of even "
        f"{candidates[-1] // 1000} s. Fix: raise transaction.max.timeout.ms; the default is "
        f"{DEFAULT_MAX_TIMEOUT_MS}"
    )


async def _accepts_timeout(name: str, cluster: KafkaCluster, probe: str, timeout_ms: int) -> bool:
    try:
        await cluster.init_producer_id(probe, timeout_ms, PROBE_TIMEOUT)
    except RequestRefused as error:
        if error.code == KafkaErrorCode.INVALID_TRANSACTION_TIMEOUT:
            return False
        raise ConfigurationError(
            f"participant {name!r}: {error}. Fix: grant the missing ACLs"
        ) from error
    return True
