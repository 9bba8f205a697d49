"""Publish an outbox's rows to Kafka. Start with `rounds`."""

from __future__ import annotations

from .rounds import Relay

__all__ = ["Relay"]
