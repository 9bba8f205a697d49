"""Timeouts that no held request reaches."""

from __future__ import annotations

from importlib import import_module

import pytest

from tests.integration.overlaps.client import extend_timeouts


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch):
    for backend in ("consul", "etcd", "paxos", "postgresql", "sqlite", "zookeeper"):
        import_module(f"syncpoint.coordinator.log.{backend}")
    extend_timeouts(monkeypatch.setattr)
