"""Slow or failing work delays only the work that depends on it (I15)."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

from tests.integration.isolation.deployment import Deployment
from tests.integration.isolation.triggers import TRIGGERS
from tests.released.versions import ROOT
from tests.support.marks import long_except
from tests.support.servers.postgres import clean_database, gids, new_database, query


def drop_database(server, url):
    """Also roll back the killed worker's branches, which would affect later tests."""
    name = url.rpartition("/")[2]
    sessions = f"pg_stat_activity WHERE datname = '{name}'"
    query(server.url(), f"SELECT pg_terminate_backend(pid, 30000) FROM {sessions}")
    for gid in gids(url):
        query(url, f"ROLLBACK PREPARED '{gid}'")
    query(server.url(), f"DROP DATABASE {name} WITH (FORCE)")


@pytest.mark.parametrize(
    "trigger", long_except(TRIGGERS, "hung_steps", "empty_saga_id", "malformed_row")
)
async def test_other_work_keeps_making_progress(
    trigger, postgres_servers, second_database, broker, tmp_path
):
    server, stock_server = postgres_servers
    url = new_database(server.start())
    async with AsyncExitStack() as stack:
        stack.callback(drop_database, server, url)
        stack.callback(lambda: clean_database(stock_server.start()))
        shop = Deployment(ROOT, tmp_path, stack, broker, url, second_database, stock_server)
        await TRIGGERS[trigger](shop)
    assert not shop.failures, f"I15: {shop.failures}"
