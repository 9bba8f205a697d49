"""State of a Kafka participant while its coordinator is open: the cluster and open branches.

All of it belongs to one event loop, to which the threads of synchronous transactions submit work.

When the participant opens, this module checks that the brokers support its mode. The supported API
versions reveal the broker version. InitProducerId reveals whether a timeout is allowed: it returns
error 50 above `transaction.max.timeout.ms` (KIP-98). A mode is never silently downgraded, and each
error names the fix.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Set
from weakref import WeakKeyDictionary

from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.coordinator.model import Branch, BranchId, LogId, TransactionId, Vote, VoteKind, Xid
from syncpoint.coordinator.participant import Participant, ParticipantBinding, SendRequest
from syncpoint.coordinator.runtime.django_connections import is_test_environment_set_up
from syncpoint.coordinator.runtime.log_setup import log_branch
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from .client.capabilities import MISSING_REQUEST_FIX, TRANSACTIONS
from .client.cluster import KafkaCluster, ProducerIdAndEpoch, RequestRefused
from .client.failures import TransactionsUnavailable
from .client.pool import RequestRetryBudget
from .client.requests import KafkaErrorCode
from .client.responses import timeout_with_suffix
from .client.schemas import LIST_TRANSACTIONS_KEY
from .config import OTHER_MODES, KafkaMode
from .producer.producer import SEND_AFTER_COMMIT, BranchProducer
from .producer.records import ProducerOptions
from .twophase.completion import KafkaBranchCompleter, KafkaBranchToken
from .twophase.transactional_ids import TransactionalIdPool

NO_TIMEOUT_MS = 2**31 - 1
"""Brokers from 4.1 on never abort a transaction with exactly this timeout."""

DEFAULT_MAX_TIMEOUT_MS = 900_000
"""Kafka's default `transaction.max.timeout.ms`."""

PROBE_TIMEOUT = 20.0
"""Seconds. A cluster's first InitProducerId waits for `__transaction_state` to be created."""

LAST_RESOURCE_TIMEOUTS_MS = (NO_TIMEOUT_MS, 3_600_000, DEFAULT_MAX_TIMEOUT_MS, 60_000, 10_000)

logger = logging.getLogger("syncpoint.kafka")

READ_ONLY_TOKEN = KafkaBranchToken(-1, -1).encode()
"""Token of a branch that sent nothing, and so has no Kafka transaction to finish."""


RECENT_SECONDS = 60.0
MAX_RECENT_BRANCHES = 10_000
CLOSE_TIMEOUT = 2.0

DECISION_GRACE_SECONDS = 30.0
"""Time after the transaction's deadline during which a last resource may still be resolved."""


class KafkaResourceManager:
    """The resources that a `Kafka` participant holds between `open` and `close`.

    No connection is made before `connect`.
    """

    def __init__(
        self,
        participant: Participant,
        mode: KafkaMode,
        binding: ParticipantBinding,
        cluster: KafkaCluster,
        options: ProducerOptions,
    ) -> None:
        self.binding = binding
        self.loop = asyncio.get_running_loop()
        self.process = os.getpid()
        self.cluster = cluster
        self.options = options
        self.id_pool = TransactionalIdPool(participant.name, cluster, binding)
        self.completer = KafkaBranchCompleter(participant.name, cluster, self.id_pool)
        self.open_branches: dict[BranchId, KafkaBranch] = {}
        self._by_transaction: dict[TransactionId, set[BranchId]] = {}
        """The keys of `open_branches`. In a called service, a transaction may have several."""
        self._participant = participant
        self._mode = mode
        self._max_timeout_ms: int | None = None
        self._connect_lock = asyncio.Lock()
        self._was_refused = False
        # Keyed by the object, because reading a transaction's id forces its commit to be logged. An
        # entry lives as long as its transaction, so a finished branch is never followed by a
        # second.
        self._enlistments: WeakKeyDictionary[RunningTransaction, _KafkaEnlistment] = (
            WeakKeyDictionary()
        )
        self._prepared_at: dict[BranchId, float] = {}
        self._unlisted: Set[BranchId] = frozenset()

    async def connect(self) -> None:
        """Connect to the brokers and check that they support the mode. Runs once.

        Raises `KafkaUnavailable` while they are unreachable, or `ConfigurationError` with the fix.
        """
        if self._max_timeout_ms is not None:
            return
        async with self._connect_lock:
            if self._max_timeout_ms is None:
                name = self._participant.name
                await self.cluster.open()
                self._max_timeout_ms = await probe_max_timeout(
                    name, self.cluster, self._mode, self.binding.log
                )

    async def connect_for_recovery(self) -> bool:
        """Like `connect`, but return False for a service that only consumes in mode `outbox`.

        Such a service cannot use Kafka's transactions, and its log shows no relay's round. If the
        log shows one, the refusal is raised, so that the other members take over the sweeps.
        """
        if self._max_timeout_ms is not None:
            return True
        if self._was_refused and not await self.id_pool.may_have_been_used():
            return False  # brokers log each denied request
        is_outbox_test = self._mode is KafkaMode.OUTBOX and is_test_environment_set_up()
        if is_outbox_test and not await self.id_pool.may_have_been_used():
            return False  # Django's tests need no broker, and the configured one may be real
        try:
            await self.connect()
        except TransactionsUnavailable:
            self._was_refused = self._mode is KafkaMode.OUTBOX
            if not self._was_refused or await self.id_pool.may_have_been_used():
                raise
            return False
        return True

    async def get_producer(self, transaction: RunningTransaction) -> BranchProducer:
        """Return the transaction's producer, shared by all its tasks, enlisting on first use.

        Raises `TransactionError` once the commit has started.
        """
        enlistment = self._enlistments.get(transaction)
        branch = None if enlistment is None else enlistment.branch
        open_branch = self.open_branches.get(branch or await self._enlist_once(transaction))
        if open_branch is None or transaction.is_over:
            raise TransactionError(f"{self._participant.name}: {SEND_AFTER_COMMIT}")
        return open_branch.producer

    async def _enlist_once(self, transaction: RunningTransaction) -> BranchId:
        """Return the transaction's branch id. The first task to get here opens the branch."""
        name = self._participant.name
        if transaction.log_id != self.binding.log:
            raise ConfigurationError(
                f"{name} was opened by another coordinator than the one whose transaction runs "
                "here: one coordinator must have both"
            )
        enlistment = self._enlistments.setdefault(transaction, _KafkaEnlistment())
        async with enlistment.lock:
            if enlistment.branch is None:
                # No admission control (`GlobalTransaction.admit`): connections are shared.
                enlistment.branch = await self._begin(transaction)
            return enlistment.branch

    async def _begin(self, transaction: RunningTransaction) -> BranchId:
        name = self._participant.name
        is_last_resource = self._mode is not KafkaMode.PREPARED
        xid = await transaction.enlist(self._participant, last_resource=is_last_resource)
        if transaction.is_over:
            raise TransactionError(f"{name}: the transaction of {xid} is over")
        timeout_ms = NO_TIMEOUT_MS
        pooled_timeout_ms = NO_TIMEOUT_MS
        if is_last_resource:
            seconds = max(transaction.deadline - self.loop.time(), 0.0) + DECISION_GRACE_SECONDS
            assert self._max_timeout_ms is not None
            timeout_ms = timeout_with_suffix(int(seconds * 1000), self._max_timeout_ms)
            # An id's timeout is fixed, so round up to let a few ids serve all transactions.
            pooled_timeout_ms = timeout_with_suffix(
                1000 << int(seconds).bit_length(), self._max_timeout_ms
            )

        async def take_id(seconds: float) -> tuple[str, ProducerIdAndEpoch] | None:
            last_resource_transaction = transaction if is_last_resource else None
            # Safe to repeat: an id whose InitProducerId was not answered is never used.
            retry = RequestRetryBudget(seconds)
            pooled = await retry.run(
                lambda: self.id_pool.acquire(
                    xid, pooled_timeout_ms, retry.remaining, last_resource_transaction
                )
            )
            if pooled is None and self._mode is KafkaMode.OUTBOX:
                await self.id_pool.note_single_use()  # for `connect_for_recovery`
            return None if pooled is None else (pooled.transactional_id, pooled.producer)

        deadline = transaction.waits_end
        producer = BranchProducer(self.cluster, xid, timeout_ms, self.options, deadline, take_id)
        self.open_branches[xid.branch] = KafkaBranch(name, xid, producer)
        self._by_transaction.setdefault(xid.transaction, set()).add(xid.branch)
        return xid.branch

    def find_branches(self, transaction: TransactionId) -> list[KafkaBranch]:
        """Return the open branches of a transaction."""
        return [self.open_branches[each] for each in self._by_transaction.get(transaction, ())]

    # Completion.

    def mark_prepared(self, open_branch: KafkaBranch) -> None:
        """Record that a branch voted PREPARED. The completer handles it from now on."""
        self.drop(open_branch)
        self._prepared_at[open_branch.xid.branch] = self.loop.time()
        if len(self._prepared_at) > MAX_RECENT_BRANCHES:
            del self._prepared_at[next(iter(self._prepared_at))]

    def is_recent(self, branch: BranchId) -> bool:
        """Return whether the branch voted here so recently that Kafka still has its records."""
        prepared_at = self._prepared_at.get(branch)
        return prepared_at is not None and self.loop.time() - prepared_at < RECENT_SECONDS

    def drop(self, open_branch: KafkaBranch) -> None:
        """Stop tracking an open branch."""
        xid = open_branch.xid
        if self.open_branches.pop(xid.branch, None) is not None:
            remaining = self._by_transaction[xid.transaction]
            remaining.remove(xid.branch)
            if not remaining:
                del self._by_transaction[xid.transaction]
        if open_branch.producer.has_failing_partition:
            # The id cannot begin a transaction until that partition has accepted the abort marker.
            self.id_pool.disown(open_branch.xid.branch)

    def mark_finished(self, branch: Branch) -> None:
        """Release the resources of a branch that finished at the brokers as decided."""
        self._prepared_at.pop(branch.id, None)
        self.id_pool.release(branch.id)
        self.cluster.evict_coordinator(str(branch.xid))

    def list_voted(self) -> Set[BranchId]:
        """Return the branches that voted here, and are not known to have finished."""
        return (self.id_pool.held | self._prepared_at.keys()) - self.open_branches.keys()

    def release_unlisted(self, voted: Set[BranchId]) -> None:
        """Handle branches that voted here but that the brokers no longer list as open.

        One missing from two consecutive listings was finished by another process: release its id.
        """
        for branch in voted & self._unlisted:
            self._prepared_at.pop(branch, None)
            self.id_pool.release(branch)
        self._unlisted = voted

    async def abandon(self, open_branch: KafkaBranch) -> None:
        """Stop sending for a branch. The caller holds its lock or is closing the participant."""
        self.drop(open_branch)
        await open_branch.producer.abandon()
        if not open_branch.producer.may_be_open:
            self.id_pool.release(open_branch.xid.branch, is_unused=True)

    async def close(self) -> None:
        """Roll back the branches that have not voted, on a best-effort basis, and disconnect."""
        open_branches = list(self.open_branches.values())
        for open_branch in open_branches:
            await self.abandon(open_branch)
        name = self._participant.name
        rollbacks = [
            asyncio.ensure_future(self.completer.rollback(open_branch.branch(name)))
            for open_branch in open_branches
            if open_branch.producer.may_be_open
        ]
        if rollbacks:
            await asyncio.wait(rollbacks, timeout=CLOSE_TIMEOUT)
            for rollback in rollbacks:
                rollback.cancel()
            await asyncio.gather(*rollbacks, return_exceptions=True)
        await self.cluster.close()


class _KafkaEnlistment:
    """A transaction's branch here. `lock` lets one task open it while the others wait."""

    __slots__ = ("branch", "lock")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.branch: BranchId | None = None


class KafkaBranch:
    """An open branch, bound to one event loop. `lock` serializes prepare, commit and rollback.

    A branch takes any number of sends, then is prepared once or abandoned. `twophase.completion`
    commits it or rolls it back at the brokers.
    """

    def __init__(self, name: str, xid: Xid, producer: BranchProducer) -> None:
        self.xid = xid
        self.lock = asyncio.Lock()
        self.producer = producer
        self.is_read_only = False
        self._name = name
        self._vote_no_task: asyncio.Task[None] | None = None

    def branch(self, participant: str) -> Branch:
        """Return the `Branch`, with a token if a transaction may be open under a pooled id."""
        token = self.producer.partial_token
        if token is None or not token.transactional_id:
            return Branch(self.xid, participant)
        return Branch(self.xid, participant, token.encode())

    async def prepare(self) -> Vote:
        """Vote PREPARED once every record is durable, or READ_ONLY if none was sent."""
        try:
            await self.producer.seal()
            return self._vote()
        except TransactionAborted as error:
            message = "{participant} cannot commit: {reason}"
            log_branch(
                logger, logging.DEBUG, self._name, self.xid, "refused", message, reason=str(error)
            )
            await self.producer.abandon()
            reason = f"{self._name}: {error}"
            return Vote(VoteKind.ABORTED, reason=reason, retryable=error.retryable)

    def prepare_nowait(self) -> SendRequest | None:
        """Return a fast-path prepare, which votes yes without a task, or None if locked."""
        return None if self.lock.locked() else self._send_prepare

    def _send_prepare(self, on_vote: Callable[[Vote | Exception], None]) -> None:
        def sealed() -> None:
            try:
                vote = self._vote()
            except TransactionAborted:
                self._vote_no_task = asyncio.ensure_future(self._vote_no(on_vote))
            else:
                on_vote(vote)

        self.producer.when_sealed(sealed)

    async def _vote_no(self, on_vote: Callable[[Vote | Exception], None]) -> None:
        try:
            async with self.lock:
                vote = await self.prepare()
        except Exception as error:
            on_vote(error)
        else:
            on_vote(vote)

    def _vote(self) -> Vote:
        """Build the vote after flushing. Raises `TransactionAborted` if any write failed."""
        token = self.producer.token()
        if token is None:
            self.is_read_only = True
            return Vote(VoteKind.READ_ONLY, READ_ONLY_TOKEN)
        return Vote(VoteKind.PREPARED, token=token.encode())


def probe_id(log: LogId) -> str:
    """Return the transactional id used to probe the brokers. It never has a transaction."""
    return f"{Xid.prefix(log)}probe"


async def probe_max_timeout(name: str, cluster: KafkaCluster, mode: KafkaMode, log: LogId) -> int:
    """Return the longest transaction timeout, in milliseconds, that brokers allow for `mode`.

    Raises `ConfigurationError`, with the fix, if the brokers cannot support the mode.
    """
    api_versions = await cluster.api_versions()
    if missing := TRANSACTIONS.list_missing([api_versions]):
        raise TransactionsUnavailable(
            f"participant {name!r}: a broker lacks {missing}, so {TRANSACTIONS.consequence}. "
            f"Fix: {MISSING_REQUEST_FIX}"
        )
    _, max_version = api_versions[LIST_TRANSACTIONS_KEY]
    if mode is KafkaMode.PREPARED and max_version < 2:
        raise ConfigurationError(
            f"participant {name!r}: a broker is older than Kafka 4.1 and would abort a prepared "
            f"branch by itself. Fix: upgrade it, or use {OTHER_MODES}"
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
            f"of every broker and restart it, or use {OTHER_MODES}"
        )
    raise TransactionsUnavailable(
        f"participant {name!r}: the brokers do not allow a transaction timeout of even "
        f"{candidates[-1] // 1000} s. Fix: raise transaction.max.timeout.ms; the default is "
        f"{DEFAULT_MAX_TIMEOUT_MS}"
    )


async def _accepts_timeout(name: str, cluster: KafkaCluster, probe: str, timeout_ms: int) -> bool:
    retry = RequestRetryBudget(PROBE_TIMEOUT)  # a late duplicate finds no transaction to abort
    try:
        await retry.run(lambda: cluster.init_producer_id(probe, timeout_ms, retry.remaining))
    except RequestRefused as error:
        if error.code == KafkaErrorCode.INVALID_TRANSACTION_TIMEOUT:
            return False
        raise TransactionsUnavailable(
            f"participant {name!r}: {error}. Fix: grant the missing ACLs"
        ) from error
    return True
