"""The outbox relay: publishes rows in order, exactly once for `read_committed` consumers.

A *round* publishes the first rows. `Relay` decides when one starts and which rows it has, and
`commits` decides how it commits. With `direct_rounds`, a running relay first offers each poll to
`direct`, which takes the first rows itself if there are few and all of them are ready.

A round leaves out the topics that `TopicInspector` finds unwritable. A broker can still fail during
the round, so topics share a round only if they depend on the same brokers for having a leader.

Several relays may run. Only one at a time publishes a participant's rows, and another takes over
when it stops; see `standby`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NoReturn

import msgspec

from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.errors import (
    ConfigurationError,
    TransactionAborted,
    TransactionError,
    one_line,
)
from syncpoint.coordinator.runtime.log_setup import describe_error_type, emit, retry_level
from syncpoint.coordinator.runtime.retry import exponential_delay
from syncpoint.coordinator.runtime.scheduling import bind_clock, run_together
from syncpoint.coordinator.runtime.workloads import running_as
from syncpoint.coordinator.stores.postgresql.planner import PLANNER_SETTINGS
from syncpoint.coordinator.transaction.context import require_running
from syncpoint.coordinator.transaction.transaction import as_running

from ..client.failures import is_record_error, topic_error
from ..client.pool import RequestRetryBudget
from ..outbox.outbox import (
    LOCK,
    OTHER_TABLES_FIX,
    PEEK,
    SELECT_BY_ID,
    OutboxRow,
    describe_other_tables,
    fetch_rows,
    parse_rows,
)
from ..participant import Kafka
from ..producer.records import DefaultLimit
from . import standby
from .commits import RoundCommitter
from .direct import DirectPublisher, DirectRequests
from .direct_claims import ClaimOutcome
from .outbox_floor import MIN_STEP, OutboxFloor
from .pace import ROUND_INTERVAL, RoundPace
from .polling import ACTIVE_POLL_INTERVAL, ACTIVE_SECONDS, PollSchedule
from .probe import OutboxProbe, ProbeTarget
from .topic_health import TopicHealth, TopicInspector, fetch_batch_limit
from .waits import TopicWaits

logger = logging.getLogger("syncpoint.relay")

MAX_ROWS = DefaultLimit(500)
MAX_BACKLOG_ROWS = 4000
BACKLOG_BATCH_SIZE = 256 * 1024
MAX_BYTES = 4 * 1024 * 1024
INITIAL_ROW_BACKOFF = 1.0
MAX_ROW_BACKOFF = 60.0
MAX_INSPECTION_BACKOFF = 4.0
"""The limit for a row that is held without a write, which makes its retries cheap."""
PARTITION_RETRY_SECONDS = 1.0
"""How long a round retries a failing partition before the relay continues without its topic."""
SINGLE_PASS_WAIT_SECONDS = 2.0
"""How long `once` lets a row wait for a transaction, which normally ends within milliseconds."""


class Relay:
    """Publishes the records in a Kafka participant's outbox.

    A row that cannot be published blocks the later rows of its topic, to preserve their order, but
    no other topic. It is logged with the fix and retried.

    Such a row is retried alone after one second, then with a backoff of up to a minute, or a few
    seconds while its partition is unavailable. A record whose transaction commits late is published
    late, not skipped.

    A row waits, with the later rows of its topic, until its transaction has committed in every
    database. For that, the relay must use its writers' decision log. A row that was sent with
    `ordered=True` also waits for the table's earlier writers that are still prepared. The relay's
    own participant needs no option.

    Each round is a transaction with the setting `timeout` as its deadline, and at most 4 MiB of
    keys and values unless its first row is larger. A relay that is paused in a round blocks the
    others until PostgreSQL ends its session, at most 60 seconds after that deadline.

    Let the table assign its ids. If you insert a lower id or lower the sequence with `setval`, a
    running relay may publish those rows ten seconds late, and after rows with higher ids.

    If the database has `max_prepared_transactions = 0`, the relay cannot publish and delete rows in
    one transaction. It records each published batch under an idempotency key instead, and also
    needs INSERT on the table. All relays must then share one decision log and one `key_retention`.
    If a relay crashes during a batch, another one must finish that batch within 90% of this time. A
    later relay cannot tell whether the batch was published, so it stops publishing. Its error names
    the rows to look for in the topic, and the SQL statement that lets it continue.

    Args:
        coordinator: The coordinator, which must be open while the relay runs.
        events: A Kafka participant of `coordinator`, in mode `outbox`.
        rows_max: Maximum number of records per transaction. Unless it is set, consecutive full
            rounds double it, up to 4,000.
        progress: Called after each transaction with the number of records it published.
        round_interval: The average seconds between the rounds of `run` that are not full. Rows
            collect meanwhile, but a full round and the first rounds after an idle time do not wait.
            By default it follows the CPU time of the rounds, up to 0.15. It is 1 where the brokers
            keep a new transactional id for each round, as on Kafka 3. With 0, steady traffic has
            the lowest latency, and costs the most CPU.

    Raises:
        ConfigurationError: An argument is invalid, or the participant is in another mode.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        events: Kafka,
        *,
        rows_max: int = MAX_ROWS,
        progress: Callable[[int], None] | None = None,
        round_interval: float | None = None,
    ) -> None:
        if events._outbox is None:
            raise ConfigurationError(
                f"participant {events.name!r} is in mode {events.mode}: a relay is for mode outbox"
            )
        if events not in coordinator.participants:
            raise ConfigurationError(
                f"{events.name} is not a participant of this coordinator: name it in "
                "Coordinator(participants=[...])"
            )
        if not isinstance(rows_max, int) or rows_max < 1:
            raise ConfigurationError(f"rows_max is {rows_max!r}: it must be an int of at least 1")
        self._pace = RoundPace(round_interval)
        self._standby = standby.Standby(ACTIVE_SECONDS)
        self._coordinator = coordinator
        self._kafka = events
        self._outbox = events._outbox
        steps = DirectRequests(
            coordinator,
            self._outbox,
            events._connect_cluster,
            events._connected_manager,
            self._prepare_direct,
        )
        self._direct = DirectPublisher(
            coordinator, self._outbox, steps, is_enabled=events._direct_rounds
        )
        self._committer = RoundCommitter(coordinator, self._outbox, self._direct, self._standby)
        self._direct_row_count = 0
        """The rows of direct rounds since the last ordinary one, which alone raises the floor."""
        self._floor = OutboxFloor(events.name)
        self._probe = OutboxProbe(self._outbox, self._floor)
        self._is_polling = False
        self._polling_task: asyncio.Task[Any] | None = None
        self._is_woken = False
        """True if a commit has started the latest poll. `once` has no argument for it."""
        self._is_caught_up = False
        """True if the latest round took all the rows that were ready."""
        self._has_searched_other_tables = False
        self._max_rows = rows_max
        self._progress = progress
        self._blocked: dict[str, BlockedTopic] = {}
        self._waits = TopicWaits(coordinator, self._outbox)
        self._inspector = TopicInspector()
        self._retry_cutoff = -math.inf
        """Rows due by this time are retried. Only a successful round advances it, so that failing
        retries cannot starve the other topics.
        """

    @property
    def held(self) -> Mapping[int, str]:
        """The reason, by row id, for each row that has failed or waits for a transaction."""
        waiting = {wait.row.id: wait.reason for wait in self._waits.topics.values()}
        return waiting | {blocked.id: blocked.reason for blocked in self._blocked.values()}

    @property
    def _round_timeout(self) -> float:
        return self._coordinator._require_engine().settings.timeout

    async def run(self) -> NoReturn:
        """Publish until cancelled. A round whose commit has started still finishes.

        Failures are logged and retried, with a backoff of up to a few seconds. A commit wakes the
        relay, from another process only through a PostgreSQL log. An empty table is also polled ten
        times a second after a row, and twice a second after an idle minute. Such a poll is one
        read-only request. A change of the relay's `search_path` or of the table's row security may
        take effect ten seconds late.

        A relay that sees another one publish stands by, and polls four times a second. It takes
        over when a row stays for two polls and for the rest of `round_interval`. Until then, it
        notices those changes up to a minute late.

        Raises:
            TransactionError: The coordinator is closed.
        """
        schedule = PollSchedule(
            self._poll,
            self._pace.seconds_to_wait,
            self._standby,
            self._outbox.signal,
            lambda: self._coordinator._require_engine().wakeups,
        )
        self._is_polling = True
        self._polling_task = asyncio.current_task()
        try:
            async with self._direct.running():
                await schedule.run(self._log_failure)
        finally:
            self._is_polling = False
            self._polling_task = None
            self._inspector.reset()
        raise AssertionError("only a cancellation ends the relay")

    async def once(self) -> int:
        """Publish all pending rows.

        Nothing is published while another relay is active. Rows that cannot be published remain,
        with the later rows of their topics; see `held`. It starts no direct round, but finishes any
        that it finds, and then publishes even if that round's relay is still running.

        Returns:
            The number of rows published.

        Raises:
            TransactionError: A round failed. Database errors also propagate. Earlier rounds stay
                published.
        """
        if self._is_polling:
            return await self._publish_pending()
        self._floor.request_full_search()  # no later poll would find a row below the floor
        clock = bind_clock(asyncio.get_running_loop())
        self._retry_cutoff = clock()
        try:
            published = await self._publish_pending()
            deadline = clock() + SINGLE_PASS_WAIT_SECONDS
            while self._waits.topics and clock() < deadline:
                await asyncio.sleep(ACTIVE_POLL_INTERVAL)
                published += await self._publish_pending()
            return published
        finally:
            self._inspector.reset()

    def _is_paced(self) -> bool:
        """Return True in a poll of `run`, but not if the application calls `once` beside it."""
        return self._is_polling and self._polling_task in (None, asyncio.current_task())

    async def _poll(self, is_woken: bool) -> int:
        """Publish the rows that are due, and return their number."""
        self._is_woken = is_woken
        cpu_before = time.thread_time()
        published = await self._publish_due()
        if published:
            self._pace.note_cost(time.thread_time() - cpu_before)
        return published

    async def _publish_due(self) -> int:
        now = asyncio.get_running_loop().time()
        if (target := self._get_direct_target(now)) is not None:
            published = await self._poll_directly(target)
            if published is not None:
                return published
        else:
            # Under steady traffic the probe is needed, to notice another relay.
            is_lone_commit = self._is_woken and self._pace.is_idle(now)
            if not (self._direct.has_published_rows or is_lone_commit or await self._needs_round()):
                return 0
        self._direct_row_count = 0
        return await self.once()

    async def _needs_round(self) -> bool:
        """Return False if the probe shows that a round would have nothing to do."""
        if self._blocked or self._waits.topics:
            return True  # their rows may be below the floor, and only a round releases them
        pending = await self._probe.measure(self._max_rows, self._standby.renewal_delay)
        if pending is None:
            return True
        is_full = pending.rows >= self._max_rows or pending.size >= MAX_BYTES
        if self._defers(pending.first_id if pending.rows else None, may_collect=not is_full):
            return self._floor.is_far_below(pending.first_id)  # only a round raises the floor
        now = asyncio.get_running_loop().time()
        return is_full or (pending.rows > 0 and not self._pace.seconds_to_wait(now))

    def _defers(self, first_id: int | None, *, may_collect: bool) -> bool:
        """Note the first row that is ready, and return True if it is left to another relay."""
        now = asyncio.get_running_loop().time()
        self._standby.observe(first_id, now, self.held)
        interval = self._pace.max_interval if may_collect else 0
        return self._polling_task is asyncio.current_task() and self._standby.defers(now, interval)

    async def _publish_pending(self) -> int:
        published = 0
        rows_max = self._max_rows
        clock = asyncio.get_running_loop().time
        while True:
            started_at = clock()
            try:
                rows = await self._publish_with_retry(rows_max)
            except asyncio.CancelledError:
                await self._committer.clean_up()
                raise
            except TransactionError:
                self._retry_cutoff = -math.inf
                raise
            except _RowRejected as rejected:
                if len(rejected.suspects) == 1:
                    self._block_topic(rejected.suspects[0], str(rejected), rejected.max_backoff)
                    rows_max = self._max_rows
                else:  # bisect to find the row
                    rows_max = len(rejected.suspects) // 2
                continue
            self._retry_cutoff = clock()
            if not rows:
                return published
            published += len(rows)
            rows_max = self._next_limit(rows_max, len(rows), clock() - started_at)
            self._note_published(rows)
            if self._is_paced() and self._is_caught_up and self._pace.max_interval:
                return published

    def _next_limit(self, limit: int, published: int, seconds: float) -> int:
        """Return the next round's limit on rows, given the last round's limit and result."""
        has_time = seconds < self._round_timeout / 4
        may_grow = isinstance(self._max_rows, DefaultLimit) and has_time
        grown = min(2 * published, MAX_BACKLOG_ROWS) if may_grow else 0
        return max(min(2 * limit, self._max_rows), grown)

    async def _publish_with_retry(self, rows_max: int) -> Sequence[OutboxRow]:
        """Repeat a round that an unanswered request aborts, for as long as one round may take."""
        retry = RequestRetryBudget(self._round_timeout)
        while True:
            try:
                with running_as(f"relay {self._outbox.name}"):
                    return await self._publish_batch(rows_max)
            except _RequestUnanswered as error:
                if self._is_polling or not await retry.back_off():  # `run` logs it and retries
                    raise TransactionAborted(str(error), retryable=True) from error.__cause__

    async def _publish_batch(self, rows_max: int) -> Sequence[OutboxRow]:
        """Publish the next rows in one transaction, and return them."""
        while True:
            self._is_caught_up = False
            async with self._coordinator.transaction(propagation="requires_new") as transaction:
                as_running(transaction).mark_internal()
                connection = await self._outbox.connect()
                with self._outbox.translate_errors():
                    if not await self._try_lock(connection):
                        self._release_rows(self._waits.clear())  # the active relay has them now
                        if self._is_woken:  # the periodic rounds of idle relays can meet too
                            self._standby.note_other_active(asyncio.get_running_loop().time())
                        return []
                    if not self._has_searched_other_tables:
                        await self._warn_of_other_tables(connection)
                    if self._is_polling:
                        await self._probe.renew_if_expired(connection)
                    # An unfinished round comes first, since its rows may already have been sent.
                    round_ = await self._committer.find_unfinished(connection, self._resend_rows)
                    if round_ is None:
                        rows = await self._choose_rows(connection, rows_max)
                        if not rows:
                            return []
                        round_ = await self._committer.begin(connection, rows, self._send_rows)
                    elif round_.is_leased and self._is_paced():
                        self._standby.note_other_active(asyncio.get_running_loop().time())
                        return []
                    elif round_.rows and self._defers(round_.rows[0].id, may_collect=False):
                        round_.leave()
                        return []
            if (published := await round_.finish()) is not None:
                return published

    async def _try_lock(self, connection: Any) -> bool:
        # Each statement must see all that the lock's previous holder committed.
        await connection.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        parameters = {"participant": self._kafka.name}
        ((has_lock, *_),) = await fetch_rows(connection, f"{LOCK}, {PLANNER_SETTINGS}", parameters)
        return bool(has_lock)

    async def _warn_of_other_tables(self, connection: Any) -> None:
        self._has_searched_other_tables = True
        if tables := await self._outbox.find_other_tables(connection):
            emit(
                logger,
                logging.WARNING,
                "other-outboxes",
                "{participant}: {reason}",
                participant=self._kafka.name,
                reason=f"{describe_other_tables(tables)}. Fix: {OTHER_TABLES_FIX}",
            )

    async def _run_by_id(self, connection: Any, statement: str, ids: list[int]) -> list[Any]:
        parameters = {"participant": self._kafka.name, "ids": ids}
        return await fetch_rows(connection, statement, parameters)

    # Direct rounds.

    def _get_direct_target(self, now: float) -> ProbeTarget | None:
        """Return the table of a direct round, or None if this poll is left to ordinary rounds."""
        is_usual = (
            self._direct.is_ready
            and not (self._blocked or self._waits.topics or self._standby.is_standing_by(now))
            and self._direct_row_count < MIN_STEP
            and self._pace.seconds_to_wait(now) < ROUND_INTERVAL  # a full round must not wait
        )
        return self._probe.get_target() if is_usual else None

    async def _poll_directly(self, target: ProbeTarget) -> int | None:
        """Like `_publish_due`, but return None if an ordinary round is needed."""
        now = asyncio.get_running_loop().time()
        if self._pace.seconds_to_wait(now):
            return 0
        if not (self._is_woken or self._direct.has_published_rows or await self._needs_round()):
            return 0
        with running_as(f"relay {self._outbox.name}"):
            outcome, rows = await self._direct.publish(target, min(self._max_rows, MAX_ROWS))
        if rows:
            self._pace.try_start(now, reuses_ids=True, is_direct=True)
            self._standby.take_over()
            self._floor.note_read(rows[-1].id)
            self._direct_row_count += len(rows)
            self._note_published(rows)
        elif outcome is ClaimOutcome.BUSY:
            self._standby.note_other_active(now)
        return None if outcome is ClaimOutcome.UNUSUAL else len(rows)

    async def _prepare_direct(self, rows: Sequence[OutboxRow]) -> list[OutboxRow] | None:
        """Return the rows as an ordinary round would send them, or None if it would omit any."""
        with suppress(_RowRejected):
            _reject_malformed(rows)
            health, are_visible = await run_together(
                self._inspect(rows), self._waits.are_visible(rows)
            )
            share_brokers = len({topic.sole_replicas for topic in health.values()}) == 1
            if share_brokers and are_visible:
                return [self._route(row, health[row.topic]) for row in rows]
        return None

    # Choosing the rows of a round.

    async def _choose_rows(self, connection: Any, rows_max: int) -> list[OutboxRow]:
        """Return the rows of the next round. Raises `_RowRejected` if one cannot be written."""
        rows = await self._fetch_next(connection, rows_max)
        _reject_malformed(rows)
        size = sum(len(row.record.key or b"") + len(row.record.value or b"") for row in rows)
        is_partial = len(rows) < rows_max and size < MAX_BYTES
        may_collect = is_partial and len(rows) < self._max_rows
        is_retry = bool(rows) and any(each.id == rows[0].id for each in self._blocked.values())
        if not is_retry:  # retries have their own backoff, and would starve the other topics
            if self._defers(rows[0].id if rows else None, may_collect=may_collect) or not rows:
                return []
            if may_collect and await self._lets_rows_collect():
                return []
            self._standby.take_over()
        health = await self._inspect(rows)
        brokers = health[rows[0].topic].sole_replicas
        chosen = [row for row in rows if health[row.topic].sole_replicas == brokers]
        self._is_caught_up = is_partial and len(chosen) == len(rows) and not self._blocked
        return [self._route(row, health[row.topic]) for row in chosen]

    async def _lets_rows_collect(self) -> bool:
        """Return True if the rows of a partial round must wait, to share a round with more."""
        if not self._is_paced():
            return False
        manager = await self._kafka._connected_manager()
        reuses_ids = await manager.id_pool.is_available()
        return not self._pace.try_start(
            asyncio.get_running_loop().time(),
            reuses_ids=reuses_ids,
            is_keyed=self._committer.is_keyed,
            fills_log=self._committer.fills_log,
        )

    async def _fetch_next(self, connection: Any, rows_max: int) -> list[OutboxRow]:
        """Return the first unblocked rows, or else an earlier blocked row that is due, alone."""
        while True:
            rows = await self._fetch_first(connection, rows_max)
            due = [
                (blocked.retry_at, topic)
                for topic, blocked in self._blocked.items()
                if blocked.retry_at <= self._retry_cutoff and (not rows or blocked.id < rows[0].id)
            ]
            if not due:
                return rows
            _, topic = min(due)
            blocked = self._blocked[topic]
            blocked.retry_at = asyncio.get_running_loop().time()  # last in turn if the round fails
            retried = parse_rows(await self._run_by_id(connection, SELECT_BY_ID, [blocked.id]))
            if retried and retried[0].topic == topic:
                return retried
            self._unblock_topic(topic)  # another relay or an operator has dealt with the row

    async def _fetch_first(self, connection: Any, rows_max: int) -> list[OutboxRow]:
        """Return the first rows that are neither blocked nor waiting, in order."""
        self._release_rows(await self._waits.release(connection))
        return await self._waits.fetch_ready(connection, lambda: self._peek(connection, rows_max))

    def _release_rows(self, ids: Sequence[int]) -> None:
        if ids:
            self._floor.lower_to(min(ids))

    async def _peek(self, connection: Any, rows_max: int) -> list[OutboxRow]:
        skipped = {topic: blocked.id for topic, blocked in self._blocked.items()}
        for topic, wait in self._waits.topics.items():
            skipped[topic] = min(wait.row.id, skipped.get(topic, wait.row.id))
        parameters = {
            "participant": self._kafka.name,
            "floor": await self._floor.advance(connection, skipped),
            "topics": list(skipped),
            "ids": list(skipped.values()),
            "rows": rows_max,
            "bytes": MAX_BYTES,
        }
        rows = parse_rows(await fetch_rows(connection, PEEK, parameters))
        if rows:
            self._floor.note_read(rows[-1].id)
        return rows

    async def _inspect(self, rows: Sequence[OutboxRow]) -> Mapping[str, TopicHealth]:
        """Return the health of the rows' topics. Raises `_RowRejected` if one is missing."""
        cluster = (await self._kafka._connected_manager()).cluster  # before a batch is recorded
        health = await self._inspector.inspect(cluster, {row.topic for row in rows})
        for row in rows:
            if health[row.topic].partitions:
                continue
            if row.topic in self._blocked:
                subject = f"{self._kafka.name}: topic {row.topic!r}"
                raise _RowRejected([row], str(topic_error(health[row.topic].error_code, subject)))
            try:  # only the first attempt waits for the brokers to create the topic
                await cluster.get_partitions(row.topic)
            except TransactionError as error:
                raise _RowRejected([row], one_line(error)) from error
        return health

    def _route(self, row: OutboxRow, health: TopicHealth) -> OutboxRow:
        """Return the row as it is to be sent, or raise `_RowRejected`."""
        try:
            return health.route(row, self._kafka._options)
        except TransactionError as error:
            raise _RowRejected([row], one_line(error), is_unavailable=True) from error

    # Sending.

    async def _resend_rows(self, rows: Sequence[OutboxRow]) -> None:
        """Send the rows of an unfinished batch, whose topics may have failed since it began."""
        _reject_malformed(rows)
        health = await self._inspect(rows)
        await self._send_rows([self._route(row, health[row.topic]) for row in rows])

    async def _send_rows(self, rows: Sequence[OutboxRow]) -> None:
        """Wait until the brokers have the rows. Raises `_RowRejected` if one is at fault."""
        manager = await self._kafka._connected_manager()
        producer = await manager.get_producer(require_running("a relay", blocking=False))
        # A single pass has no later poll, so it also waits for a new topic or leader to be ready.
        extra_seconds = 0.0 if self._is_polling else self._kafka._connection_config.request_timeout
        producer.limit_retries(PARTITION_RETRY_SECONDS + extra_seconds)
        if len(rows) > MAX_ROWS and isinstance(manager.options.max_batch_size, DefaultLimit):
            cluster = await self._kafka._connect_cluster()
            limit = await fetch_batch_limit(cluster, {row.topic for row in rows})
            producer.raise_batch_size(min(limit, BACKLOG_BATCH_SIZE))
        try:
            for row in rows:
                await self._send(row)
            await producer.seal()
            producer.token()  # raises the branch's failure
        except TransactionError as error:
            if producer.has_unanswered_request:
                raise _RequestUnanswered(str(error)) from error
            suspects: Sequence[OutboxRow]
            if topic := producer.unwritable_topic:
                suspects = [next(each for each in rows if each.topic == topic)]
            elif is_record_error(error):
                # An abort can be the brokers' response to any row that was queued.
                suspects = rows if isinstance(error, TransactionAborted) else [row]
            else:
                raise
            raise _RowRejected(suspects, one_line(error)) from error

    async def _send(self, row: OutboxRow) -> None:
        await self._kafka._publish(row.topic, row.partition, row.record)

    # Results.

    def _note_published(self, rows: Sequence[OutboxRow]) -> None:
        for row in rows:
            if row.topic in self._blocked and row.id >= self._blocked[row.topic].id:
                self._unblock_topic(row.topic)
        emit(
            logger,
            logging.DEBUG,
            "relayed",
            "{participant}: {count:d} rows published, the last is {last:d}",
            participant=self._kafka.name,
            count=len(rows),
            last=rows[-1].id,
        )
        if self._progress is not None:
            self._progress(len(rows))

    def _block_topic(self, row: OutboxRow, reason: str, max_backoff: float) -> None:
        previous = self._blocked.get(row.topic)
        attempts = 1
        if previous is not None and previous.id == row.id:
            attempts += previous.attempts
        elif previous is not None:
            self._unblock_topic(row.topic)
        delay = exponential_delay(INITIAL_ROW_BACKOFF, attempts - 1, max_backoff)
        retry_at = asyncio.get_running_loop().time() + delay
        self._blocked[row.topic] = BlockedTopic(row.id, reason, retry_at, attempts)
        message = (
            "row {row:d} of syncpoint_outbox cannot be published, and blocks the later rows for "
            "topic {topic}: {reason}. Fix the cause, or delete the row; retrying in {seconds:.0f} s"
        )
        emit(
            logger,
            retry_level(attempts),
            "row-held",
            message,
            row=row.id,
            topic=row.topic,
            reason=reason,
            seconds=delay,
        )

    def _unblock_topic(self, topic: str) -> None:
        self._floor.lower_to(self._blocked.pop(topic).id)

    def _log_failure(self, error: Exception, failures: int) -> None:
        reason = (
            one_line(error) if isinstance(error, TransactionError) else describe_error_type(error)
        )
        message = (
            "{participant}: nothing could be published, retrying: {reason}. If this lasts, run "
            "`syncpoint check`"
        )
        level = retry_level(failures)
        emit(logger, level, "not-relayed", message, participant=self._kafka.name, reason=reason)


class BlockedTopic(msgspec.Struct):
    """A topic that is blocked from row `id` on, because that row cannot be published.

    The row is retried at `retry_at` (event loop time), with exponential backoff.
    """

    id: int
    reason: str
    retry_at: float
    attempts: int


class _RequestUnanswered(Exception):
    """A request of the round cannot be resent safely. No row is at fault."""


class _RowRejected(Exception):
    """One of the rows in `suspects` cannot be published."""

    def __init__(
        self, suspects: Sequence[OutboxRow], reason: str, *, is_unavailable: bool = False
    ) -> None:
        super().__init__(reason)
        self.suspects = suspects
        self.max_backoff = MAX_INSPECTION_BACKOFF if is_unavailable else MAX_ROW_BACKOFF


def _reject_malformed(rows: Sequence[OutboxRow]) -> None:
    for row in rows:
        if row.problem:
            raise _RowRejected([row], row.problem)
