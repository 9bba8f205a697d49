"""Helpers for the tests of decision logs in PostgreSQL."""

from __future__ import annotations

from contextlib import asynccontextmanager

from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.model import Decision, Verdict
from syncpoint.coordinator.stores.paxos.url import PaxosURL
from tests.integration.conformance.log_suite import LogHarness
from tests.support.servers.postgres import query
from tests.support.waiting import until

COMMIT = Decision(Verdict.COMMIT)


@asynccontextmanager
async def open_log_with_harness(url):
    harness = LogHarness(lambda: open_log(url)[0])
    try:
        yield await harness.open(), harness
    finally:
        await harness.close()


async def cancel_replication_wait(url, application, task):
    """Cancel the next wait of `application` for a standby. `task` must not finish first."""
    waiters = (
        "SELECT pid, query_start FROM pg_stat_activity "
        f"WHERE wait_event = 'SyncRep' AND application_name = '{application}'"
    )
    await until(lambda: task.done() or query(url, waiters))
    assert not task.done(), f"{application} returned without waiting for the standby"
    for pid, started in query(url, waiters):
        query(url, f"SELECT pg_cancel_backend({pid})")
        # By the next poll, the same session may be waiting in its next request.
        await until(lambda wait=(pid, started): wait not in query(url, waiters))


def replace_server(server, replacement):
    """Stop `server` and serve `replacement` at its address."""
    server.stop("immediate")
    replacement.stop()
    replacement.port = server.port
    replacement.start()


def get_schema(url: str) -> str:
    return PaxosURL.parse(url).schema
