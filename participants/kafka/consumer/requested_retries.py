"""Perform the retries of dead letters that operators have requested, in a running member.

A member takes the requests of its own partitions, one at a time, and competes for its slots like
one more partition. That only divides the work: the deletion of the dead letter decides which of
several attempts commits.

No retry stops the consumer. Its request would stop every successor too, so an error that is fatal
for a record counts as a failure of the dead letter. So do repeated timeouts and kills, which would
otherwise delay the partitions until an operator discards the dead letter.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from typing import NamedTuple

from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator import tracing
from syncpoint.coordinator.errors import (
    CoordinatorClosed,
    HeuristicOutcome,
    Overloaded,
    TransactionError,
)
from syncpoint.coordinator.runtime.log_setup import emit, retry_level
from syncpoint.coordinator.runtime.retry import exponential_delay
from syncpoint.coordinator.runtime.scheduling import run_background_job, run_together
from syncpoint.coordinator.runtime.slot_waits import SlotWaitMeter, slot_wait_meter
from syncpoint.coordinator.transaction.retries import backoff_delay
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from .dead_letters import DeadLetterGone, DeadLetters
from .failures import describe_failure, describe_record_failure, is_outage, should_retry
from .partition_tasks import CHECK_INTERVAL
from .partitions import HUNG_CHECKS, INITIAL_RECORD_BACKOFF, MAX_RECORD_BACKOFF, ConsumerRun
from .positions import PartitionAssignment
from .retry_guard import DeadLetterSuperseded, RetryGuard
from .retry_requests import RequestScope, WaitingRequest
from .scheduling import TURN_SECONDS

logger = logging.getLogger("syncpoint.consumer")

POLL_INTERVAL = 2.0
SEARCH_INTERVAL = 60.0
"""Seconds between the searches that find old results, and requests that a restore has revived."""
MAX_UNFINISHED_ATTEMPTS = 3
"""The attempts that may time out, or end with their member, before a request fails."""

Assignments = Sequence[PartitionAssignment]


class _Postponement(NamedTuple):
    failures: int = 0
    retry_at: float = 0.0


class RequestedRetries:
    """The job with which one aiokafka client performs retry requests."""

    def __init__(self, run: ConsumerRun, letters: DeadLetters, client: AIOKafkaConsumer) -> None:
        self._run = run
        self._letters = letters
        self._requests = letters.requests
        self._client = client
        self._clock = asyncio.get_running_loop().time
        self._scope: RequestScope | None = None
        """The scope of the latest complete pass over the requests."""
        self._latest: object = None
        self._search_at = -math.inf
        self._postponed: dict[int, _Postponement] = {}
        self._failures = 0
        """The number of consecutive attempts that have left their request waiting."""
        self._failed_seconds = 0.0
        self._transaction: RunningTransaction | None = None
        """The transaction of the latest attempt, if it has begun one."""
        self._assignments: Assignments = ()

    async def run(self, get_assignments: Callable[[], Assignments | None]) -> None:
        """Poll until cancelled. Each generation has its own list, and a rebalance has None."""

        async def run_round() -> None:
            if (assignments := get_assignments()) is not None:
                self._assignments = assignments
                scope = self._find_scope(assignments)
                # In a task, because a handler or a driver can lose its task's cancellation.
                await run_together(self._poll(scope, lambda: get_assignments() is assignments))

        try:
            await run_background_job("retry requests", run_round, POLL_INTERVAL)
        finally:
            self._run.handlers.release_threads()

    def _find_scope(self, assignments: Assignments) -> RequestScope:
        """Give missing partitions to the owner of partition 0, and a missing topic to all."""
        assigned = frozenset(each.partition for each in assignments)
        first_missing = {}
        for topic in self._run.topic_slots:
            count = len(self._client.partitions_for_topic(topic) or ())
            if not count or TopicPartition(topic, 0) in assigned:
                first_missing[topic] = count
        return RequestScope(assigned, first_missing)

    async def _poll(self, scope: RequestScope, is_current: Callable[[], bool]) -> None:
        if not any(scope):
            return
        searches = scope != self._scope or self._clock() >= self._search_at
        found = await self._requests.poll(searches=searches)
        if found is None or (not searches and found.latest == self._latest):
            return
        self._scope = None
        try:
            if found.has_work or not searches:
                await self._perform_all(scope, is_current)
            else:
                self._postponed.clear()
        except Exception as error:
            self._requests.is_usable = False
            if not (should_retry(error) or isinstance(error, CoordinatorClosed)):
                raise
            return  # the partitions report outages
        if is_current():
            self._scope = scope
            self._latest = found.latest
            retry_times = (each.retry_at for each in self._postponed.values())
            self._search_at = min([self._clock() + SEARCH_INTERVAL, *retry_times])

    async def _perform_all(self, scope: RequestScope, is_current: Callable[[], bool]) -> None:
        """Make one attempt at each waiting request that is not postponed, oldest letter first."""
        unseen = set(self._postponed)
        after = 0
        while is_current() and (page := await self._requests.list_waiting(scope, after)):
            after = page[-1].letter_id
            by_topic: dict[str, deque[WaitingRequest]] = {}
            for request in page:
                letter_id = request.letter_id
                unseen.discard(letter_id)
                if self._postponed.get(letter_id, _Postponement()).retry_at <= self._clock():
                    by_topic.setdefault(request.topic, deque()).append(request)
            for topic, requests in by_topic.items():
                # The first search can be long, and must not hold a slot. An attempt reports errors.
                checked = [each.letter_id for each in requests if not each.include_superseded]
                with suppress(TransactionError):
                    await self._letters.supersession.check(checked)
                while requests and is_current():
                    await self._take_turn(topic, requests, is_current)
        if is_current():
            for letter_id in unseen:
                del self._postponed[letter_id]
            if not self._postponed:
                self._letters.supersession.clear()
            await self._requests.purge()

    async def _take_turn(
        self, topic: str, requests: deque[WaitingRequest], is_current: Callable[[], bool]
    ) -> None:
        """Retry the first of these dead letters for one turn, or until one must be postponed."""
        run = self._run
        await run.handler_slots.yield_to_backlog(self._failed_seconds)
        async with run.topic_slots[topic]:
            turn_end = self._clock() + TURN_SECONDS
            while requests and self._clock() < turn_end:
                request = requests.popleft()
                letter = await self._letters.read(request.letter_id)
                record = letter.record if letter else None
                async with (
                    self._exclude_partition(record),
                    run.handler_slots.hold(self._failed_seconds) as release_soon,
                ):
                    if not is_current():
                        return
                    await self._attempt(request, record, release_soon, is_current)
                if self._failures:
                    break
        if self._failures:
            await asyncio.sleep(backoff_delay(self._failures))

    def _exclude_partition(self, record: ConsumerRecord | None) -> asyncio.Lock | nullcontext[None]:
        if record is None or record.key is None:
            return nullcontext()
        return self._run.partition_locks[TopicPartition(record.topic, record.partition)]

    def _create_guard(self, request: WaitingRequest, record: ConsumerRecord) -> RetryGuard:
        partition = TopicPartition(record.topic, record.partition)
        claim = next((x.claim for x in self._assignments if x.partition == partition), None)
        includes = request.include_superseded
        return self._letters.create_guard(request.letter_id, record, includes, claim)

    async def _attempt(
        self,
        request: WaitingRequest,
        record: ConsumerRecord | None,
        release_soon: Callable[[], None],
        is_current: Callable[[], bool],
    ) -> None:
        started = self._clock()
        letter_id = request.letter_id
        if record is not None:
            guard = self._create_guard(request, record)
            number = self._transaction = None
            slot_waits = SlotWaitMeter(started)
            slot_wait_meter.set(slot_waits)
            try:
                await guard.check()
                if number := await self._requests.count_attempt(letter_id):
                    _check_attempt(number)
                    await self._commit_watched(guard, release_soon)
            except DeadLetterGone:
                pass  # its request is finished or obsolete
            except DeadLetterSuperseded:
                await self._requests.mark_skipped(letter_id)
            except Exception as error:
                # After a revocation, the error may come from a cancellation or another member.
                if not is_current() or _leaves_waiting(error):
                    self._failed_seconds = self._clock() - started
                    self._postpone(letter_id, error)
                    if number and (not self._is_overdue() or slot_waits.explains_timeout()):
                        await self._exempt_attempt(letter_id)
                    return
                stored = self._letters.format_error(record, error)
                if await self._requests.mark_failed(letter_id, *stored):
                    self._report_failure(letter_id, record, error)
        self._postponed.pop(letter_id, None)
        self._failures = 0
        self._failed_seconds = 0.0

    async def _exempt_attempt(self, letter_id: int) -> None:
        """Undo the count of an attempt, even if that must wait for the end of an overload."""
        while True:
            try:
                await self._requests.exempt_attempt(letter_id)
                return
            except Overloaded as error:
                await asyncio.sleep(error.retry_after)

    async def _commit_watched(self, guard: RetryGuard, release_soon: Callable[[], None]) -> None:
        record = guard.record
        watcher = asyncio.create_task(self._report_if_hung(record))
        try:
            await self._commit(guard, release_soon)
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            raise TransactionError("the handler raised CancelledError") from error
        finally:
            if watcher.done():
                partition = TopicPartition(record.topic, record.partition)
                self._run.group.reporter.report_handler_end(partition)
            watcher.cancel()

    async def _commit(self, guard: RetryGuard, release_soon: Callable[[], None]) -> None:
        run = self._run
        letter_id = guard.letter_id
        record = guard.record

        async def handle_and_finish(transaction: RunningTransaction) -> None:
            self._transaction = transaction
            await run.handlers.dispatch(run.handle, dataclasses.replace(record))
            if transaction.blocking:
                transaction.loop.call_soon_threadsafe(release_soon)
            else:
                release_soon()
            await self._letters.delete_handled(transaction, letter_id, self._requests.padding)
            await guard.lock_and_check(transaction)
            await self._requests.mark_handled(transaction, letter_id)

        with tracing.trace_record(run.group.name, record):
            await run.handlers.transact(handle_and_finish)

    async def _report_if_hung(self, record: ConsumerRecord) -> None:
        overdue_checks = 0
        while overdue_checks < HUNG_CHECKS:
            await asyncio.sleep(CHECK_INTERVAL)
            if self._transaction and not self._transaction.is_left and self._is_overdue():
                overdue_checks += 1
        self._run.group.reporter.report_hung_handler(record)

    def _is_overdue(self) -> bool:
        return self._transaction is not None and self._clock() >= self._transaction.deadline

    def _postpone(self, letter_id: int, error: Exception) -> None:
        """Let the other requests go first, since this record may be the only one that times out."""
        failures = self._postponed.get(letter_id, _Postponement()).failures
        delay = exponential_delay(INITIAL_RECORD_BACKOFF, failures, MAX_RECORD_BACKOFF)
        self._postponed[letter_id] = _Postponement(failures + 1, self._clock() + delay)
        self._failures += 1
        emit(
            logger,
            retry_level(self._failures),
            "dead-letter-retry-waits",
            "group {group} will retry dead letter {letter} again: {reason}",
            group=self._run.group.name,
            letter=letter_id,
            reason=describe_failure(error),
        )

    def _report_failure(self, letter_id: int, record: ConsumerRecord, error: Exception) -> None:
        emit(
            logger,
            logging.WARNING,
            "dead-letter-retry-failed",
            "dead letter {letter} of group {group} has failed again: {reason}",
            group=self._run.group.name,
            letter=letter_id,
            reason=describe_record_failure(record, error),
        )


def _check_attempt(number: int) -> None:
    if number > MAX_UNFINISHED_ATTEMPTS:
        raise TransactionError(
            f"{MAX_UNFINISHED_ATTEMPTS} attempts of the retry have timed out, or ended with their "
            "member: see the members' log, fix the handler or raise its timeout, and retry"
        )


def _leaves_waiting(error: Exception) -> bool:
    """Return whether an error would not count as an attempt of a record, nor need an operator."""
    if isinstance(error, HeuristicOutcome):
        return False
    return isinstance(error, CoordinatorClosed) or is_outage(error)
