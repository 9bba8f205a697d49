"""Sagas on uvloop."""

from __future__ import annotations

from tests.unit.test_sagas import *  # noqa: F403
