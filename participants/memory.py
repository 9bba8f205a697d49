"""In-memory key-value participant with prepared branches, for testing services.

It behaves like a database. A transaction sees its own writes immediately, and others see them after
the commit. Prepared branches survive `close`, as they would survive a restart. Writing a key that
another branch has written fails with a retryable error instead of blocking. Several participants
may share a `MemoryStore`, as several processes share a database.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Coroutine, Mapping, Sequence
from typing import Any
from uuid import uuid4

from syncpoint.adapter import (
    FINISHED,
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    ConfigurationError,
    ParticipantBinding,
    ProtocolError,
    Transaction,
    TransactionAborted,
    TransactionError,
    Verdict,
    Vote,
    VoteKind,
    Xid,
    _current_reader,
    _reject_left_out,
    require_await,
    require_transaction,
)


class Memory:
    """An in-memory key-value store that participates in transactions.

    Args:
        name: The participant's name.
        store: State to share with other participants. Defaults to a new, empty store.

    Raises:
        ConfigurationError: The name is empty.
    """

    def __init__(self, name: str, store: MemoryStore | None = None) -> None:
        if not name:
            raise ConfigurationError("a participant needs a name, such as 'stock'")
        self._name = name
        self.blocking = BlockingMemory(self)
        """The synchronous API."""
        self.store = store or MemoryStore()
        """The `MemoryStore` that holds the data."""
        self._binding: ParticipantBinding | None = None
        self._process = 0
        # Keyed by the object, because reading a transaction's id forces its commit to be logged.
        self._xids: dict[Transaction, Xid] = {}
        self._open_branches: dict[BranchId, dict[str, Any]] = {}

    @property
    def name(self) -> str:
        """The participant's name in log records and messages."""
        return self._name

    @property
    def committed(self) -> Mapping[str, Any]:
        """The committed values. Not for use inside a transaction."""
        return dict(self.store.committed)

    def put(self, key: str, value: Any) -> Coroutine[Any, Any, None]:
        """Write a value in the current transaction.

        Args:
            key: The key.
            value: The new value, or None to delete the key.

        Raises:
            TransactionError: No transaction is active.
            TransactionAborted: An unfinished branch has written the key. Retryable.
        """
        transaction = require_transaction(f"{self._name}.put()")
        return require_await(transaction, f"{self._name}.put()", self._put(transaction, key, value))

    def get(self, key: str) -> Coroutine[Any, Any, Any]:
        """Read a value in the current transaction or snapshot.

        Args:
            key: The key.

        Returns:
            The transaction's own write, or else the committed value, or else None.

        Raises:
            TransactionError: No transaction is active.
        """
        reader: _MemoryReader | None = _current_reader(self, f"{self._name}.get()", blocking=False)
        if reader is not None:
            return reader.get(key)
        transaction = require_transaction(f"{self._name}.get()", read_only=True)
        return require_await(transaction, f"{self._name}.get()", self._get(transaction, key))

    async def _put(self, transaction: Transaction, key: str, value: Any) -> None:
        branch = await self._enlist(transaction)
        holder = self.store.writers.setdefault(key, branch)
        if holder != branch:
            raise TransactionAborted(
                f"{self._name}: {key!r} is being written by branch {holder}", retryable=True
            )
        self._open_branches[branch][key] = value

    async def _get(self, transaction: Transaction, key: str) -> Any:
        branch = await self._enlist(transaction)
        return self._open_branches[branch].get(key, self.store.committed.get(key))

    def _has_written(self, xid: Xid) -> bool:
        return bool(self._open_branches.get(xid.branch))

    async def _open_reader(self, *, blocking: bool) -> _MemoryReader:
        return _MemoryReader(self)

    async def open(self, binding: ParticipantBinding) -> str:
        """Attach to a coordinator; see `Participant.open`.

        Raises:
            ConfigurationError: The participant is already open.
        """
        if self._binding is not None and self._process != os.getpid():
            await self.close()  # the open state was inherited through a fork
        if self._binding is not None:
            raise ConfigurationError(f"participant {self._name!r} is open already")
        self._binding = binding
        self._process = os.getpid()
        return self.store.identity

    async def close(self) -> None:
        """Roll back the open branches. Prepared branches remain."""
        self._binding = None
        for branch in list(self._open_branches):
            self._release(branch)
        self._xids.clear()

    async def prepare(self, xid: Xid) -> Vote:
        """Vote on a branch; see `Participant.prepare`."""
        writes = self._open_branches.get(xid.branch)
        if writes is None:
            return Vote(VoteKind.ABORTED, reason=f"nothing is open in {self._name} under {xid}")
        if not writes:
            return Vote(VoteKind.READ_ONLY)
        self.store.prepared[xid.branch] = (xid, writes)
        self._close_branch(xid.branch)
        # By the token, `commit` can tell a missing prepared branch from a read-only one.
        return Vote(VoteKind.PREPARED, token=b"\x01")

    async def commit(self, branch: Branch) -> BranchOutcome:
        """Apply a prepared branch's writes; see `Participant.commit`.

        Raises:
            ProtocolError: The branch was not prepared.
        """
        if branch.id in self.store.prepared:
            self._apply(self.store.prepared.pop(branch.id)[1])
            self.store.ended[branch.id] = Verdict.COMMIT
            self._release(branch.id)
            return FINISHED
        if self._open_branches.get(branch.id):
            raise ProtocolError(f"branch {branch.xid} was not asked for its vote")
        if branch.id in self._open_branches or not branch.token:
            self._release(branch.id)  # it had written nothing
            return FINISHED
        if self.store.ended.get(branch.id) is Verdict.COMMIT:
            return FINISHED  # retries and recovery repeat a commit
        return BranchOutcome(
            BranchOutcomeKind.HEURISTIC_ROLLBACK, f"{self._name} holds no branch {branch.xid}"
        )

    async def rollback(self, branch: Branch) -> BranchOutcome:
        """Discard a branch's writes; see `Participant.rollback`."""
        if self.store.ended.get(branch.id) is Verdict.COMMIT:
            return BranchOutcome(BranchOutcomeKind.HEURISTIC_COMMIT, f"{branch.xid} was committed")
        self.store.prepared.pop(branch.id, None)
        self._release(branch.id)
        return FINISHED

    async def commit_one_phase(self, branch: Branch) -> tuple[Verdict, str, bool]:
        """Commit a branch without preparing it; see `OnePhase.commit_one_phase`."""
        writes = self._open_branches.get(branch.id)
        if writes is None:
            return Verdict.ABORT, f"nothing is open in {self._name} under {branch.xid}", False
        self._apply(writes)
        self._release(branch.id)
        return Verdict.COMMIT, "", False

    async def recover(self) -> Collection[Branch]:
        """Return the prepared branches. See `Participant.recover`."""
        log = self._require_binding().log
        xids = [xid for xid, _ in self.store.prepared.values()]
        return [Branch(xid, self._name) for xid in xids if xid.log == log]

    def __repr__(self) -> str:
        return (
            f"<Memory {self._name!r} {len(self._open_branches)} open, "
            f"{len(self.store.prepared)} prepared>"
        )

    async def _enlist(self, transaction: Transaction) -> BranchId:
        self._require_binding()
        xid = self._xids.get(transaction)
        if xid is None:
            await transaction.admit()
            xid = await transaction.enlist(self, one_phase=True)
            self._xids[transaction] = xid
            self._open_branches[xid.branch] = {}
        if xid.branch not in self._open_branches or transaction.is_over:
            raise TransactionError(f"{self._name}: the transaction of {xid} is over")
        return xid.branch

    def _require_binding(self) -> ParticipantBinding:
        if self._binding is None:
            _reject_left_out(self)
            raise ConfigurationError(
                f"participant {self._name!r} is not open: name it in Coordinator(participants="
                "[...]), and work inside `async with coordinator`"
            )
        return self._binding

    def _apply(self, writes: dict[str, Any]) -> None:
        for key, value in writes.items():
            if value is None:
                self.store.committed.pop(key, None)
            else:
                self.store.committed[key] = value

    def _release(self, branch: BranchId) -> None:
        self._close_branch(branch)
        for key in [key for key, holder in self.store.writers.items() if holder == branch]:
            del self.store.writers[key]

    def _close_branch(self, branch: BranchId) -> None:
        self._open_branches.pop(branch, None)
        for transaction in [key for key, xid in self._xids.items() if xid.branch == branch]:
            del self._xids[transaction]


class BlockingMemory:
    """Synchronous API of `Memory`."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory

    def put(self, key: str, value: Any) -> None:
        """Write a value in the current synchronous transaction. See `Memory.put`."""
        transaction = require_transaction(f"{self._memory.name}.blocking.put()", blocking=True)
        transaction.run(self._memory._put(transaction, key, value))

    def get(self, key: str) -> Any:
        """Read a value in the current synchronous transaction or snapshot. See `Memory.get`."""
        verb = f"{self._memory.name}.blocking.get()"
        if reader := _current_reader(self._memory, verb, blocking=True):
            return reader.values.get(key)
        transaction = require_transaction(verb, blocking=True, read_only=True)
        return transaction.run(self._memory._get(transaction, key))


class MemoryStore:
    """The durable state of a `Memory`: its committed values and prepared branches."""

    def __init__(self) -> None:
        self.identity = f"memory:{uuid4()}"
        """Distinguishes this store from others."""
        self.committed: dict[str, Any] = {}
        """The committed values."""
        self.prepared: dict[BranchId, tuple[Xid, dict[str, Any]]] = {}
        """The XID and the writes of each prepared branch."""
        self.ended: dict[BranchId, Verdict] = {}
        """The verdict of each completed branch."""
        self.writers: dict[str, BranchId] = {}
        """The branch that has locked each key."""


class _MemoryReader:
    """A `SnapshotReader`, whose snapshot is a copy of the committed values."""

    needs_commits = False

    def __init__(self, memory: Memory) -> None:
        self._memory = memory
        self.values: Mapping[str, Any] = {}

    async def list_prepared(self) -> Collection[Xid]:
        return [branch.xid for branch in await self._memory.recover()]

    async def start(self, commits: Sequence[Branch]) -> Collection[Branch]:
        self.values = self._memory.committed
        return ()

    async def get(self, key: str) -> Any:
        return self.values.get(key)

    async def close(self) -> None:
        self.values = {}

    restart = close
