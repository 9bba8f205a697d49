"""Interface of a transactional key-value store that processes on many machines share.

Any such store can hold a decision log and its membership: `coordinator.log.kv` is written against
this interface. A store guarantees that a transaction is atomic, that it is durable when it is
acknowledged, and that a read sees every transaction acknowledged earlier. Range deletes are the one
exception: see `StoreLimits.emulates_ranges`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol

import msgspec

from ..errors import ConfigurationError, LogFull, LogUnavailable
from .operations import Get, GetResult, KVOperation, KVTransaction, KVTransactionResult, PutIfAbsent
from .snapshot import collect_access_set

REQUEST_SECONDS = 5.0
"""Default time for which a failed request is retried. A leader election takes up to 2 s."""
INITIAL_BACKOFF, MAX_BACKOFF = 0.02, 0.25


class StoreRolledBack(ConfigurationError):
    """The store may lack writes that it acknowledged. The message gives the cause, without advice.

    Attributes:
        origin: The state of the store that a new client must confirm the finding against, if any.
    """

    def __init__(self, cause: str, origin: StoreIdentity | None = None) -> None:
        super().__init__(cause)
        self.origin = origin


class StoreLimits(msgspec.Struct, frozen=True):
    """The size limits of one transaction in a store.

    Attributes:
        operations: Maximum number of operations: the transaction's own, plus those of its largest
            nested transaction.
        counts_every_key: True if every key that is written, compared or read counts as an operation
            instead.
        bytes: Maximum size of a transaction.
        value_bytes: Maximum size of a transaction that has a single value.
    """

    operations: int = 128
    counts_every_key: bool = False
    bytes: int = 1024 * 1024
    value_bytes: int = 1400 * 1024
    concurrency: int = 1
    """The number of concurrent transactions per process that is worthwhile."""

    @property
    def emulates_ranges(self) -> bool:
        """True if the client lists the keys of a range and deletes them one by one.

        Such a store may apply a range delete before the rest of its transaction, in several
        requests and from the last key backwards. A transaction must be safe if it is interrupted
        after any of them.
        """
        return self.counts_every_key

    def count_operations(self, txn: KVOperation) -> int:
        """Return how much of the operation limit a nested operation uses."""
        if not isinstance(txn, KVTransaction):
            return 2 if isinstance(txn, PutIfAbsent) and txn.extra_value else 1
        if self.counts_every_key:
            access = collect_access_set(txn)
            return len(access.keys) + len(access.locked_ranges)
        return max(len(txn.compares), len(txn.then), len(txn.otherwise))

    def fits(self, size: int) -> bool:
        """Return whether a transaction of this size fits into a request along with its guards."""
        return size <= self.operations - _RESERVED_OPERATIONS

    def split_batches(self, txns: Sequence[KVTransaction]) -> Iterator[Sequence[KVTransaction]]:
        """Group transactions into batches that each fit into one guarded outer transaction."""
        batch: list[KVTransaction] = []
        batch_size = 0
        for txn in txns:
            size = self.count_operations(txn)
            combined_size = batch_size + size if self.counts_every_key else max(batch_size, size)
            nested_count = 0 if self.counts_every_key else len(batch) + 1
            if batch and not self.fits(combined_size + nested_count):
                yield batch
                batch, combined_size = [], size
            batch.append(txn)
            batch_size = combined_size
        if batch:
            yield batch


_RESERVED_OPERATIONS = 4


class KeyValueStore(Protocol):
    """A transactional key-value store. It is open on one event loop, and allows concurrent
    requests.

    Every request raises `LogUnavailable` on a timeout; it may have been applied, or may still be.
    `LogFull` and `ConfigurationError` are raised without retry, because they need an operator.
    """

    limits: StoreLimits

    async def open(self) -> None:
        """Connect, and verify that transactions are permitted. Raises like a request."""

    async def close(self) -> None:
        """Close the connections and fail the requests in progress. Idempotent."""

    async def perform(
        self, txn: KVTransaction, *, adds: bool = False, seconds: float | None = None
    ) -> KVTransactionResult:
        """Execute a transaction, and retry it if the response is lost.

        A retry may see the writes of an earlier attempt. `adds` tells a store with a quota that the
        transaction makes it larger.
        """

    async def perform_once(self, txn: KVTransaction, *, adds: bool = False) -> KVTransactionResult:
        """Execute a transaction without retry, for a caller with work to do between attempts."""

    async def get(self, get: Get, *, seconds: float | None = None) -> GetResult:
        """Read linearizably: return the state at some time after the call began."""


class StoreIdentity(Protocol):
    """The identity that a store reports, used to detect a restore from a backup."""

    @property
    def cluster(self) -> int:
        """The id of the cluster."""

    @property
    def surplus(self) -> int | None:
        """A counter that decreases only when the store is restored; None if it is unavailable."""

    def continues(self, cluster: int, surplus: int | None) -> bool:
        """Return whether the store has all data of one that earlier reported these values."""


def is_transient(error: BaseException) -> bool:
    """Return whether a retry may succeed. Other errors need an operator, or are bugs."""
    return isinstance(error, LogUnavailable) and not isinstance(error, LogFull)
