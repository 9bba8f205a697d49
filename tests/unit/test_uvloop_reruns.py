"""The uvloop markers really run a test on both loops."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.uvloop_reruns import on_uvloop


@on_uvloop
async def test_marked_test_runs_on_the_loop_in_its_id(request: pytest.FixtureRequest) -> None:
    package = type(asyncio.get_running_loop()).__module__.partition(".")[0]
    assert request.node.callspec.id == package
