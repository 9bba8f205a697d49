"""Cost of a long log: no frequent operation scans the whole table."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.kv.store import LogStore
from syncpoint.coordinator.stores.operations import Get, GetResult
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.conformance.journal_suite import create_finished_saga
from tests.integration.conformance.journal_suite_commits import make_tombstone
from tests.integration.conformance.log_suite import LogHarness
from tests.integration.conformance.log_workload import use
from tests.support.servers import paxos as several
from tests.support.servers import postgres as one
from tests.support.servers.postgres import query
from tests.support.waiting import until

ROWS = 50_000
OTHERS = f"SELECT ('other ' || each)::bytea, 1, 1, 'x'::bytea FROM generate_series(1, {ROWS}) each"


async def rows_read(server: EmbeddedServer, schema: str, table: str) -> int:
    """Return the rows read by sequential scans, once the sessions have reported them."""
    others = f"SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%{schema}%'"
    await until(lambda: query(server.url(), f"{others} AND pid <> pg_backend_pid()") == [(0,)])
    where = f"schemaname = '{schema}' AND relname = '{table}'"
    rows = query(server.url(), f"SELECT seq_tup_read FROM pg_stat_user_tables WHERE {where}")
    return int(str(rows[0][0]))


async def check(url: str, servers: Sequence[EmbeddedServer], schema: str, insert: str) -> None:
    log, _ = open_log(url)
    await log.open()
    await log.close()
    table = insert.partition(" ")[0]
    for server in servers:
        query(server.url(), f"INSERT INTO {schema}.{insert} {OTHERS}")
    before = [await rows_read(server, schema, table) for server in servers]
    await use(url)
    after = [await rows_read(server, schema, table) for server in servers]
    assert [new - old < ROWS for old, new in zip(before, after, strict=True)] == [True] * len(after)


async def test_postgres_log_avoids_full_scans(postgres_server: EmbeddedServer) -> None:
    url = one.new_log(postgres_server)
    schema = PostgresURL.parse(url).schema
    await check(url, [postgres_server], schema, "log (key, created, modified, value)")


async def test_purge_does_not_count_saga_ids(
    postgres_server: EmbeddedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    counted, read = [], LogStore.read

    async def counting_read(self: LogStore, *requests: Get) -> tuple[GetResult, ...]:
        counted.extend(request for request in requests if request.count_only)
        return await read(self, *requests)

    harness = LogHarness(lambda: open_log(one.new_log(postgres_server))[0])
    log = await harness.open()
    for number in range(7):
        await create_finished_saga(harness, log, f"order {number}", number)
    assert await log.forget_sagas(10, ended_before_ms=7, keep=make_tombstone) == 7
    monkeypatch.setattr(LogStore, "read", counting_read)
    assert [await log.forget_ids(3, ended_before_ms=7) for _ in range(3)] == [3, 3, 1]
    assert counted == []
    await harness.close()


@pytest.mark.long
async def test_paxos_log_avoids_full_scans(paxos: several.Servers) -> None:
    url = several.new_log(paxos)
    schema = url.partition("schema=")[2]
    await check(url, paxos, schema, "entry (key, slot, created, value)")
