"""Consume Kafka records with exactly-once effects."""

from __future__ import annotations

from .member import Consumer, RecordHandler
from .offsets import PositionLost

__all__ = ["Consumer", "PositionLost", "RecordHandler"]
