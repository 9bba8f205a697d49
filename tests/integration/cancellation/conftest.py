"""Fixtures of the tests of interrupted calls."""

from __future__ import annotations

import gc

import pytest

from tests.integration.cancellation.application import Application


@pytest.fixture(autouse=True)
def no_garbage_collection():
    """Keep the collector from returning a leaked connection to its pool."""
    gc.disable()
    yield
    gc.enable()
    gc.collect()


@pytest.fixture
async def app(request, database):
    async with Application(request) as application:
        yield application
