"""Sagas on uvloop."""

from __future__ import annotations

from tests.unit.saga.test_sagas import *  # noqa: F403
