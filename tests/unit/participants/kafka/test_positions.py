"""The stored forms of a position."""

from __future__ import annotations

from syncpoint.participants.kafka.consumer.offsets import CopyMark, Position


def test_position_without_topic_id_round_trips() -> None:
    position = Position(7, "", 0, 3)
    assert Position.decode(*position.encode()) == position


def test_live_copy_is_read_with_either_mark() -> None:
    for metadata in ("syncpoint:row7:0:3", "syncpoint-live:row7:0:3"):
        assert Position.decode(7, metadata) == Position(7, initial_partitions=3, copy=CopyMark.LIVE)
