"""Consume Kafka records with exactly-once effects.

A handler's work and the group's position commit in one transaction. In reading order:

- `member` joins the group, and starts a `partitions.PartitionConsumer` for each assigned partition.
- `partition_tasks` runs those, and hands each partition over to the next one after a rebalance.
- `partitions` fetches, handles and retries records. It does not know the participant's mode.
- `fetching` wakes a partition when it has records, and limits the bytes that are unpacked.
- `positions` is the interface to the position, and keeps that in Kafka. In mode `outbox`,
  `position_rows` keeps it in the database instead. `offsets` checks that it is still valid.
- `handlers` runs the application's code in a transaction, and `failures` classifies its errors.
- `dead_letters` keeps the records that were given up. `retry_requests` stores an operator's wish to
  retry them, `requested_retries` performs that in a member, and `retry_status` reads the result.
- `supersession` finds later records with a dead letter's key, and `retry_guard` stops its retry.
"""

from __future__ import annotations

from .member import Consumer
from .offsets import PositionLost

__all__ = ["Consumer", "PositionLost"]
