"""Tell operators about a consumer's retries, resets, dead letters and stops."""

from __future__ import annotations

import logging

from aiokafka import TopicPartition
from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.runtime.log_setup import emit, retry_level

from .failures import describe_failure, describe_record_failure

logger = logging.getLogger("syncpoint.consumer")

WARNING_INTERVAL = 100
"""The number of attempts between the warnings about a lasting failure."""


class ConsumerReporter:
    """The reports of one consumer. None has a handler's message, which may contain user data."""

    def __init__(self, coordinator: Coordinator, participant: str, group: str) -> None:
        self._coordinator = coordinator
        self._participant = participant
        self._group = group
        self._stopped_at = ""

    def report_start(self) -> None:
        """Note that the consumer runs."""
        self._stopped_at = ""

    def report_retry(self, partition: str, failures: int, error: BaseException) -> None:
        """Report a failure of a partition, or of the client of some topics, that is retried."""
        level = retry_level(failures) if failures % WARNING_INTERVAL else logging.WARNING
        emit(
            logger,
            level,
            "consumer-retries",
            "group {group} is retrying {partition}: {reason}",
            group=self._group,
            partition=partition,
            reason=describe_failure(error),
        )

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

    def report_dead_letter(self, record: ConsumerRecord, error: Exception) -> None:
        """Report a record that has used up its attempts."""
        emit(
            logger,
            logging.ERROR,
            "dead-letter",
            "group {group} has given up a record of {partition}: {reason}",
            group=self._group,
            partition=f"{record.topic}/{record.partition}",
            reason=describe_record_failure(record, error),
        )

    def note_fatal_record(self, record: ConsumerRecord, error: Exception) -> None:
        """Name the record that stops the consumer, in its exception and for `report_stop`."""
        place = f"offset {record.offset} of topic {record.topic}, partition {record.partition}"
        self._stopped_at = self._stopped_at or f", at {place}"
        if not any(place in str(note) for note in getattr(error, "__notes__", ())):
            error.add_note(
                f"Group {self._group} stopped at {place}. To continue after such records, use "
                "Consumer(attempts=...)"
            )

    def report_stop(self, error: BaseException) -> None:
        """Report the end of `Consumer.run`, unless the application has asked for it."""
        if isinstance(error, Exception) and not self._coordinator.is_closed:
            emit(
                logger,
                logging.ERROR,
                "consumer-stopped",
                "group {group} has stopped: {reason}",
                group=self._group,
                reason=describe_failure(error) + self._stopped_at,
            )
