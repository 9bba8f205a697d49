"""Perform the steps of direct rounds; `direct_protocol` decides them, and explains their safety.

A round that cannot publish its rows leaves them to the ordinary rounds, which know how to skip a
failed topic and how to wait for a transaction. Direct rounds then pause.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from msgspec.structs import replace

from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line
from syncpoint.coordinator.members.drain import exempt_from_drain
from syncpoint.coordinator.model import Xid
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.runtime.log_setup import describe_error_type, emit, retry_level
from syncpoint.coordinator.runtime.retry import exponential_delay
from syncpoint.coordinator.runtime.scheduling import stop_tasks
from syncpoint.coordinator.transaction.transaction import as_running

from ..client import requests
from ..client.cluster import KafkaCluster, KafkaUnavailable, ProducerIdAndEpoch
from ..client.failures import raise_for_code, required_acl
from ..client.pool import RequestRetryBudget
from ..client.requests import TRANSACTION_VERSION, KafkaErrorCode, format_error_code
from ..outbox.outbox import TABLE, Outbox, OutboxRow
from ..producer.producer import BranchProducer
from ..resource_manager import KafkaResourceManager
from ..twophase.completion import placeholder_xid
from ..twophase.transactional_ids import DIRECT_ID_PREFIX, MIN_TRANSACTION_VERSION
from . import direct_protocol as protocol
from .direct_claims import ClaimOutcome, build_claim, is_restored, parse_claim
from .direct_protocol import IntentStatus, Reply, RoundIntent, RoundProducer, Step, StepResult
from .intents import (
    CLEANUP_TIMEOUT,
    DIRECT_LOG,
    LEASE_SECONDS,
    IntentTable,
    RelayBatch,
    describe_manual_fix,
)
from .probe import ProbeTarget

logger = logging.getLogger("syncpoint.relay")

TRANSACTION_TIMEOUT_MS = 2009
"""After this, brokers abort a dead relay's round in their next scan, by default within 10 s."""
WRITE_SECONDS = 1.0
"""How long a round retries its records, and then its abort, before ordinary rounds take over."""
MAX_IDLE_SECONDS = 3600.0
"""Producers are replaced after this idle time, because brokers eventually forget their ids."""
INITIAL_PAUSE = 1.0
MAX_PAUSE = 60.0
MAX_CLAIM_BLOCKS = 1000
"""A claim that reads more pauses direct rounds: an old snapshot keeps each deleted intent."""

PrepareRows = Callable[[Sequence[OutboxRow]], Awaitable[Sequence[OutboxRow] | None]]
"""Returns the rows as they are to be sent, or None if they need an ordinary round."""


class DirectResult(NamedTuple):
    """The rows that a direct round has published, or why there are none."""

    outcome: ClaimOutcome
    rows: Sequence[OutboxRow] = ()


class DirectPublisher:
    """Runs the direct rounds of one relay, and resolves the intents of any relay's.

    As a `CoordinatorExtension`, it removes its intent if the coordinator closes before the relay.
    """

    def __init__(
        self, coordinator: Coordinator, outbox: Outbox, steps: DirectRequests, *, is_enabled: bool
    ) -> None:
        self._coordinator = coordinator
        self._outbox = outbox
        self._requests = steps
        self._is_enabled = is_enabled
        self._state = protocol.DirectState()
        self._round: asyncio.Task[DirectResult] | None = None
        self._cleanup: asyncio.Task[None] | None = None
        self._paused_until = -math.inf
        self._pauses = 0
        self._used_at = -math.inf

    @property
    def has_published_rows(self) -> bool:
        """True while the table still has the rows of the last round, which the next one deletes."""
        return self._state.published is not None

    @property
    def is_ready(self) -> bool:
        """False without the option, in a pause, and while the process stops or is drained."""
        is_stopping = self._cleanup is not None or self._coordinator.is_drained
        is_paused = asyncio.get_running_loop().time() < self._paused_until
        return self._is_enabled and not (is_stopping or is_paused or self._state.step)

    async def publish(self, target: ProbeTarget, rows_max: int) -> DirectResult:
        """Run a round. It continues if the caller is cancelled; see `closing`."""
        if not self.is_ready:  # `resolve` or a stop has begun since the caller asked
            return DirectResult(ClaimOutcome.UNUSUAL)
        now = asyncio.get_running_loop().time()
        if now > self._used_at + MAX_IDLE_SECONDS:
            self._state = replace(self._state, producers=())
            self._used_at = now
        self._state = protocol.begin_round(self._state)
        task = self._round = asyncio.create_task(self._run_round(RoundProgress(target, rows_max)))
        await asyncio.wait([task])
        return DirectResult(ClaimOutcome.EMPTY) if task.cancelled() else task.result()

    async def _run_round(self, progress: RoundProgress) -> DirectResult:
        await self._run_steps(progress)
        now = asyncio.get_running_loop().time()
        if progress.outcome is ClaimOutcome.CLAIMED and not progress.is_committed:
            progress.outcome = ClaimOutcome.UNUSUAL
            if progress.error is None:  # waits are common with two databases, and soon end
                self._pauses = 0
            self._pause(progress.error or "some of their rows must wait, or cannot be written")
        elif progress.error is not None:
            self._pause(progress.error)
        elif progress.blocks > MAX_CLAIM_BLOCKS:
            self._pause(f"an open transaction keeps many deleted rows of {TABLE}")
        elif progress.is_committed:
            self._pauses = 0
            self._used_at = now
        return DirectResult(progress.outcome, progress.rows if progress.is_committed else ())

    def _pause(self, cause: Exception | str) -> None:
        seconds = exponential_delay(INITIAL_PAUSE, self._pauses, MAX_PAUSE)
        self._pauses += 1
        self._paused_until = asyncio.get_running_loop().time() + seconds
        if isinstance(cause, str | TransactionError):
            reason = one_line(cause)
        else:
            reason = describe_error_type(cause)  # its message could quote a record
        level = logging.DEBUG if isinstance(cause, str) else retry_level(self._pauses)
        emit(
            logger,
            level,
            "direct-rounds-paused",
            "{participant}: ordinary rounds replace direct ones for {seconds:.0f} s: {reason}",
            participant=self._outbox.name,
            seconds=seconds,
            reason=reason,
        )

    def note_no_intent(self) -> None:
        """Note that an ordinary round has found no intent, so another relay has deleted it."""
        if self._state.step is None:
            self._state = replace(self._state, published=None)

    def is_left_to_owner(self, batch: RelayBatch) -> bool:
        """Return whether another relay is presumably still in the round of this intent."""
        age = asyncio.get_running_loop().time() - batch.created_at
        return abs(age) < LEASE_SECONDS and not self._requests.is_own(batch)

    async def resolve(self, batch: RelayBatch) -> bool:
        """Finish an intent. Return False if this relay is in a round, as when `once` overlaps it.

        Raises:
            TransactionError: The intent remains. A `ConfigurationError` says what to do.
        """
        if self._state.step is not None:
            return False
        intent = RoundIntent(RoundProducer.decode(batch.key), tuple(row.id for row in batch.rows))
        self._state = protocol.begin_resolving(self._state, intent)
        progress = RoundProgress()
        await self._run_steps(progress)
        if progress.error is not None:
            raise progress.error
        return True

    async def _run_steps(self, progress: RoundProgress) -> None:
        try:
            while (step := self._state.step) is not None:
                failpoint.reach(f"{step.name.lower()}:before", self)
                try:
                    result = await self._requests.perform(self._state, progress)
                except Exception as error:
                    progress.error = progress.error or error
                    result = Reply.FAILED
                failpoint.reach(f"{step.name.lower()}:after", self)
                self._state = protocol.advance(self._state, result)
        except BaseException:
            self._state = protocol.cancel(self._state)
            raise

    # Starting and stopping.

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Allow direct rounds in the block, if the option is on. Then remove their last intent."""
        if not self._is_enabled:
            yield
            return
        self._cleanup = None
        self._state = replace(self._state, producers=())
        self._requests.choose_id_infix()
        self._coordinator._extensions = [*self._coordinator._extensions, self]
        try:
            yield
        finally:
            try:
                await self.closing()
            finally:
                self._coordinator._remove_extension(self)

    async def opened(self) -> None:
        """Allow direct rounds again, if the relay has outlasted a closed coordinator."""
        self._cleanup = None

    async def closing(self) -> None:
        """Let the current round finish, and remove this relay's intent if possible."""
        if self._cleanup is None:
            self._cleanup = asyncio.create_task(self._remove_own_intent())
        await stop_tasks([self._cleanup], grace=CLEANUP_TIMEOUT)

    def died(self, error: BaseException) -> None:
        """Stop writing after a simulated crash."""
        self._paused_until = math.inf
        if self._round is not None:
            self._round.cancel()

    async def _remove_own_intent(self) -> None:
        last_round, self._round = self._round, None
        if last_round is None:
            return
        exempt_from_drain()
        try:
            await last_round  # cancelling this task cancels the round
            async with self._coordinator.transaction(propagation="requires_new") as transaction:
                as_running(transaction).mark_internal()
                batch = await self._requests.intents.find(await self._outbox.connect())
            if batch is not None and self._requests.is_own(batch):
                await self.resolve(batch)
        except BaseException:
            message = (
                "{participant}: the relay may have left a direct round unfinished. The next relay "
                "of this release finishes it"
            )
            emit(logger, logging.WARNING, "round-left", message, participant=self._outbox.name)
            raise


class RoundProgress:
    """The arguments and results of one round's steps, which the state machine does not need."""

    def __init__(self, target: ProbeTarget | None = None, rows_max: int = 0) -> None:
        self.target = target
        self.rows_max = rows_max
        self.outcome = ClaimOutcome.UNUSUAL
        self.rows: Sequence[OutboxRow] = ()
        self.blocks = 0
        self.partitions: Sequence[tuple[str, int]] = ()
        """Those that the Kafka transaction is known to include."""
        self.is_committed = False
        self.error: Exception | None = None
        self.abort_retries: RequestRetryBudget | None = None


class DirectRequests:
    """Sends the request of each `Step` to the database or the brokers."""

    def __init__(
        self,
        coordinator: Coordinator,
        outbox: Outbox,
        connect_cluster: Callable[[], Awaitable[KafkaCluster]],
        connect_manager: Callable[[], Awaitable[KafkaResourceManager]],
        prepare: PrepareRows,
    ) -> None:
        self.intents = IntentTable(coordinator, outbox)
        self._coordinator = coordinator
        self._outbox = outbox
        self._connect_cluster = connect_cluster
        self._connect_manager = connect_manager
        self._prepare = prepare
        self._id_count = 0
        self.choose_id_infix()

    def choose_id_infix(self) -> None:
        """Name new ids differently from those of any other process, such as a sibling of a fork."""
        self._id_infix = f"{DIRECT_ID_PREFIX}{secrets.token_hex(8)}-"

    def is_own(self, batch: RelayBatch) -> bool:
        """Return whether this relay has stored the batch's intent."""
        return batch.log == DIRECT_LOG and self._id_infix in batch.key

    async def perform(self, state: protocol.DirectState, progress: RoundProgress) -> StepResult:
        """Perform the state's step. An exception stands for `Reply.FAILED`."""
        if state.step is Step.CREATE_PRODUCER:
            return await self._create_producer()
        if state.step is Step.CLAIM:
            return await self._claim(state, progress)
        intent = state.intent
        assert intent is not None
        match state.step:
            case Step.WRITE:
                return await self._write(intent.producer, progress)
            case Step.COMMIT:
                await self._commit(intent.producer, progress)
            case Step.SKIP_EPOCH:
                return await self._skip_epoch(intent.producer, progress)
            case Step.CONFIRM_INTENT:
                exists = await self.intents.confirm(intent.producer.encode())
                return Reply.DONE if exists else Reply.REFUSED
            case Step.DESCRIBE:
                return await self._describe(intent.producer, progress)
            case Step.ABORT:
                return await self._abort(intent.producer, progress)
            case Step.CONFIRM_RESTORE:
                await self._confirm_restore(intent)
            case Step.DELETE_ROWS:
                progress.is_committed = True
                await self.intents.delete(intent.producer.encode(), intent.ids)
            case Step.DELETE_INTENT:
                await self.intents.delete(intent.producer.encode(), ())
        return Reply.DONE

    async def _create_producer(self) -> RoundProducer:
        manager = await self._connect_manager()
        levels = await manager.cluster.features()
        if levels.get(TRANSACTION_VERSION, 0) < MIN_TRANSACTION_VERSION:
            raise ConfigurationError(
                f"direct_rounds needs brokers with {TRANSACTION_VERSION}={MIN_TRANSACTION_VERSION}"
                ", the default of a new Kafka 4 cluster. Fix: raise that level, or omit the option"
            )
        self._id_count += 1
        name = f"{Xid.prefix(manager.binding.log)}{self._id_infix}{self._id_count}"
        producer = await manager.cluster.init_producer_id(name, TRANSACTION_TIMEOUT_MS)
        return RoundProducer(name, producer.producer_id, producer.epoch)

    async def _claim(self, state: protocol.DirectState, progress: RoundProgress) -> tuple[int, ...]:
        assert progress.target is not None
        request = build_claim(
            self._outbox.name,
            progress.target,
            rows_max=progress.rows_max,
            producer=state.producers[0],
            published=state.published,
            servers=await self._identify_servers(),
        )
        result = await self._outbox.database._execute_once_outside_transaction(request)
        progress.outcome, progress.rows, progress.blocks = parse_claim(result)
        return tuple(row.id for row in progress.rows)

    async def _write(self, identity: RoundProducer, progress: RoundProgress) -> Reply:
        rows = await self._prepare(progress.rows)
        if rows is None:
            return Reply.REFUSED
        producer = self._open_producer(await self._connect_manager(), identity)
        try:
            for row in rows:
                await producer.send_record(row.topic, row.partition, row.record)
            await producer.seal()
            token = producer.token()
        except BaseException as error:
            await producer.abandon()
            if producer.may_be_open and isinstance(error, Exception):
                await self._try_abort(identity, progress)
            raise
        assert token is not None
        progress.partitions = [(written.topic, written.partition) for written in token.written]
        return Reply.DONE

    def _open_producer(
        self, manager: KafkaResourceManager, identity: RoundProducer
    ) -> BranchProducer:
        async def take_id(_: float) -> tuple[str, ProducerIdAndEpoch]:
            producer = ProducerIdAndEpoch(identity.producer_id, identity.epoch)
            return identity.transactional_id, producer

        unused_xid = placeholder_xid("0" * 16, manager.binding.log)
        deadline = manager.loop.time() + WRITE_SECONDS
        return BranchProducer(
            manager.cluster, unused_xid, TRANSACTION_TIMEOUT_MS, manager.options, deadline, take_id
        )

    async def _try_abort(self, producer: RoundProducer, progress: RoundProgress) -> None:
        """Unblock the readers of a failed round now. Otherwise the brokers' timeout does."""
        with suppress(TransactionError, TimeoutError):
            async with asyncio.timeout(WRITE_SECONDS):
                if await self._describe(producer, progress) is IntentStatus.UNDECIDED:
                    await self._abort(producer, progress)

    async def _commit(self, producer: RoundProducer, progress: RoundProgress) -> None:
        code = await self._end_transaction(producer, progress, commit=True)
        raise_for_code(code, f"{self._outbox.name}: EndTxn of {producer.transactional_id}")
        progress.is_committed = True

    async def _skip_epoch(self, producer: RoundProducer, progress: RoundProgress) -> Reply:
        """Give up soon and without an error, since the rows wait and a failure only costs an id."""
        with suppress(TransactionError, TimeoutError):
            async with asyncio.timeout(WRITE_SECONDS):
                code = await self._end_transaction(producer, progress, commit=False)
            if code == KafkaErrorCode.NONE:
                return Reply.DONE
        return Reply.FAILED

    async def _describe(self, producer: RoundProducer, progress: RoundProgress) -> IntentStatus:
        cluster = await self._connect_cluster()
        description = await cluster.describe(producer.transactional_id)
        if description is None:
            return IntentStatus.UNKNOWN
        progress.partitions = description.partitions
        current = description.producer
        return protocol.classify_id_state(
            producer, description.state, current.producer_id, current.epoch
        )

    async def _abort(self, producer: RoundProducer, progress: RoundProgress) -> Reply:
        code = await self._end_transaction(producer, progress, commit=False)
        if code == KafkaErrorCode.NONE:
            return Reply.DONE
        operation = f"{self._outbox.name}: EndTxn of {producer.transactional_id}"
        if required_acl(code):
            raise_for_code(code, operation)
        progress.abort_retries = progress.abort_retries or RequestRetryBudget(WRITE_SECONDS)
        if not await progress.abort_retries.back_off():
            raise KafkaUnavailable(f"{operation}: {format_error_code(code)}")
        return Reply.REFUSED

    async def _end_transaction(
        self, producer: RoundProducer, progress: RoundProgress, *, commit: bool
    ) -> int:
        manager = await self._connect_manager()
        await manager.completer.require_leaders(progress.partitions, fresh=not commit)
        name = producer.transactional_id
        request = requests.end_transaction_v5(
            name, producer.producer_id, producer.epoch, commit=commit
        )
        code: int = (await manager.cluster.request_coordinator(name, request)).error_code
        return code

    async def _confirm_restore(self, intent: RoundIntent) -> None:
        servers = await self._identify_servers()
        async with self._coordinator.transaction(propagation="requires_new") as transaction:
            as_running(transaction).mark_internal()
            may_repeat = await is_restored(self._outbox, intent, servers)
        if may_repeat:
            message = (
                "{participant}: publishing the rows of an unfinished direct round, which may "
                "repeat their records: the database was restored, promoted or moved since, and the "
                "brokers do not know the round. The rows are: {rows}"
            )
            name, rows = self._outbox.name, ", ".join(map(str, intent.ids))
            emit(logger, logging.WARNING, "round-repeated", message, participant=name, rows=rows)
            return
        raise ConfigurationError(
            f"{self._outbox.name}: a direct round of {TABLE} was left unfinished, and its "
            "transactional id has expired or another client has initialized it, so it is unknown "
            "whether it was published. Fix: "
            f"{describe_manual_fix(intent.producer.encode(), intent.ids)}"
        )

    async def _identify_servers(self) -> str:
        cluster = await self._connect_cluster()
        return f"{self._outbox.database._identify_timeline()} {cluster.identity}"
