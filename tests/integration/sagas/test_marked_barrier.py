"""An operator's mark on a barrier step neither contradicts a commit nor permits a later one."""

from __future__ import annotations

import asyncio
import threading

import psycopg
import pytest

from syncpoint import Coordinator, Sagas
from syncpoint._operations.admin.interventions import Intervention, apply_intervention
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import FAST_SETTINGS
from tests.support.waiting import PATIENCE, until


@pytest.mark.parametrize(("commits_first", "result"), [(True, "committed"), (False, "by hand")])
async def test_mark_is_ordered_with_barrier_commit(database, commits_first, result):
    accounts = PostgreSQL("accounts", database)
    coordinator = Coordinator(
        "memory:", cluster="shop", participants=[accounts], settings=FAST_SETTINGS
    )
    sagas, commits = Sagas(coordinator), []
    hangs, proceed, has_ended = threading.Event(), threading.Event(), threading.Event()

    def commit():
        with psycopg.connect(database) as connection, sagas.barrier(connection) as row:
            row.result("committed")
        commits.append(True)

    @sagas.step(barrier=accounts, pivot=True)
    def charge() -> str:
        try:
            if commits_first:
                commit()
            hangs.set()
            proceed.wait(60)
            if not commits_first:
                commit()
            return "committed"
        finally:
            has_ended.set()

    @sagas.saga
    async def order() -> str:
        return await charge()

    async with coordinator:
        await accounts.barriers.create()
        handle = await order.with_id("o").start()
        await until(hangs.is_set)
        request = Intervention("succeed", "ada", "why", result="by hand")
        await apply_intervention(coordinator._require_engine().log, "o", request)
        assert await asyncio.wait_for(handle.result(), PATIENCE) == result
        proceed.set()
        await until(has_ended.is_set)
    assert len(commits) == commits_first
