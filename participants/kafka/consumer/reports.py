"""Tell operators about a consumer's retries, resets, dead letters and stops."""

from __future__ import annotations

import asyncio
import logging

from aiokafka import TopicPartition
from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.engine.statistics.consumers import ConsumerProblem, format_group_command
from syncpoint.coordinator.runtime.log_setup import emit, retry_level

from .failures import (
    BatchFailed,
    RecordFailed,
    describe_failure,
    describe_first_attempt,
    describe_record_failure,
    is_record_failure,
    name_failure,
)

logger = logging.getLogger("syncpoint.consumer")

WARNING_INTERVAL = 100
"""The number of attempts between the warnings about a lasting failure."""
STUCK_SECONDS = 30.0
"""How long attempts must fail before the member's heartbeat reports the consumer as stuck."""


class ConsumerReporter:
    """The reports of one consumer. None has a handler's message, which may contain user data."""

    def __init__(
        self, coordinator: Coordinator, participant: str, group: str, *, stores_dead_letters: bool
    ) -> None:
        self._coordinator = coordinator
        self._name = f"{participant}/{group}"
        self._group = group
        self._stores_dead_letters = stores_dead_letters
        self._stopped_at = ""
        self._is_stop_stored = False
        self._detailed: dict[str, tuple[int, set[str]]] = {}
        """Each partition's latest failed offset, and those of its failures that were detailed."""
        self._failing_since: dict[str, float] = {}
        self._stuck: dict[str, str] = {}
        """The latest exception class of each stuck partition."""
        self._hung: dict[str, int] = {}
        """The offset of each partition's hung handler, which outlasts an assignment."""
        self._problems: dict[object, str] = {}
        """The heartbeat's standing problems. A stop is kept by name, so a successor clears it."""

    def report_start(self) -> None:
        """Note that the consumer runs."""
        self._stopped_at = ""
        self._is_stop_stored = False
        self._problems = self._coordinator._require_engine().duties.standing_problems
        self._problems.pop(self._name, None)

    def report_assignment(self) -> None:
        """Note that the consumer has other partitions now, so earlier failures no longer count."""
        self._failing_since.clear()
        self._stuck.clear()
        self._publish_stuck()

    def report_recovery(self, partition: TopicPartition) -> None:
        """Note that a partition has succeeded after `report_retry`."""
        name = f"{partition.topic}/{partition.partition}"
        self._failing_since.pop(name, None)
        self._stuck.pop(name, None)
        self._publish_stuck()

    def report_retry(self, partition: str, failures: int, error: BaseException) -> None:
        """Report a failure of a partition, or of the client of some topics, that is retried."""
        self._report_retry(partition, _choose_level(failures), describe_failure(error), error)

    def report_attempt(
        self, record: ConsumerRecord, failures: int, error: RecordFailed, *, is_stored: bool
    ) -> None:
        """Report a record's failed attempt, in detail if it is the first with its class."""
        partition = f"{record.topic}/{record.partition}"
        offset, detailed = self._detailed.get(partition, (None, set()))
        if offset != record.offset:
            detailed = set()
            self._detailed[partition] = record.offset, detailed
        if str(error) in detailed:
            self._report_retry(partition, _choose_level(failures), str(error), error)
            return
        detailed.add(str(error))
        reason = describe_first_attempt(error) + (self._suggest_show() if is_stored else "")
        self._report_retry(partition, logging.WARNING, reason, error)

    def _suggest_show(self) -> str:
        return f". `{format_group_command('show', self._group)}` shows the message"

    def _report_retry(self, partition: str, level: int, reason: str, error: BaseException) -> None:
        emit(
            logger,
            level,
            "consumer-retries",
            "group {group} is retrying {partition}: {reason}",
            group=self._group,
            partition=partition,
            reason=reason,
        )
        now = asyncio.get_running_loop().time()
        if now - self._failing_since.setdefault(partition, now) >= STUCK_SECONDS:
            cause = error.__cause__ if isinstance(error, RecordFailed | BatchFailed) else None
            self._stuck[partition] = name_failure(cause or error)
            self._publish_stuck()

    def report_hung_handler(self, record: ConsumerRecord) -> None:
        """Report a handler that still runs after its timeout, on this record or in its batch."""
        partition = f"{record.topic}/{record.partition}"
        emit(
            logger,
            logging.WARNING,
            "consumer-handler-hung",
            "the handler of group {group} still runs after its timeout. It blocks {partition} at "
            "offset {offset} and counts towards `concurrency`: give its calls a timeout",
            group=self._group,
            partition=partition,
            offset=record.offset,
        )
        self._hung[partition] = record.offset
        self._publish_stuck()

    def report_handler_end(self, partition: TopicPartition) -> None:
        """Note that a partition no longer waits for a hung handler."""
        self._hung.pop(f"{partition.topic}/{partition.partition}", None)
        self._publish_stuck()

    def _publish_stuck(self) -> None:
        """Name only one partition, to keep the heartbeat small."""
        hung = (f"{name} has a hung handler at offset {at}" for name, at in self._hung.items())
        failing = (f"{name} keeps failing with {error}" for name, error in self._stuck.items())
        if cause := next(hung, "") or next(failing, ""):
            self._problems[self] = str(ConsumerProblem(self._name, "stuck", cause))
        else:
            self._problems.pop(self, None)

    def report_reset(self, partition: TopicPartition, reason: str, offset: int) -> None:
        """Report that a partition does not continue where it had stopped."""
        emit(
            logger,
            logging.WARNING,
            "consumer-reset",
            "group {group} resets {partition} to offset {offset}: {reason}",
            group=self._group,
            partition=f"{partition.topic}/{partition.partition}",
            offset=offset,
            reason=reason,
        )

    def report_failed_release(self, partition: TopicPartition, error: Exception) -> None:
        """Report that a member leaves its group while Kafka's offset may be behind the row."""
        emit(
            logger,
            logging.WARNING,
            "consumer-offset-behind",
            "group {group} has left no final offset for {partition} in Kafka, which only other "
            "modes and clients need: {reason}",
            group=self._group,
            partition=f"{partition.topic}/{partition.partition}",
            reason=describe_failure(error),
        )

    def report_dead_letter(self, record: ConsumerRecord, error: Exception) -> None:
        """Report a record that has used up its attempts."""
        destination = "passed to on_failure"
        if self._stores_dead_letters:
            destination = f"see `{format_group_command('dead-letters', self._group)}`"
        emit(
            logger,
            logging.ERROR,
            "dead-letter",
            "group {group} has given up a record of {partition} ({destination}): {reason}",
            destination=destination,
            group=self._group,
            partition=f"{record.topic}/{record.partition}",
            reason=describe_record_failure(record, error),
        )

    def note_fatal_record(self, record: ConsumerRecord, error: Exception) -> None:
        """Name the record that stops the consumer, in its exception and for `report_stop`."""
        place = f"offset {record.offset} of topic {record.topic}, partition {record.partition}"
        self._stopped_at = self._stopped_at or f", at {place}"
        if not any(place in str(note) for note in getattr(error, "__notes__", ())):
            note = f"Group {self._group} stopped at {place}"
            if is_record_failure(error):
                note += ". To continue after such records, use Consumer(attempts=...)"
            error.add_note(note)

    def note_stored_stop(self) -> None:
        """Note for `report_stop` that the message of the fatal record's error is stored."""
        self._is_stop_stored = True

    def report_stop(self, error: BaseException) -> None:
        """Report the end of `Consumer.run`, unless the application has asked for it."""
        self.report_assignment()
        if isinstance(error, Exception) and not self._coordinator.is_closed:
            cause = name_failure(error) + self._stopped_at
            self._problems[self._name] = str(ConsumerProblem(self._name, "stopped", cause))
            suggestion = self._suggest_show() if self._is_stop_stored else ""
            emit(
                logger,
                logging.ERROR,
                "consumer-stopped",
                "group {group} has stopped: {reason}",
                group=self._group,
                reason=describe_failure(error) + self._stopped_at + suggestion,
            )


def _choose_level(failures: int) -> int:
    return retry_level(failures) if failures % WARNING_INTERVAL else logging.WARNING
