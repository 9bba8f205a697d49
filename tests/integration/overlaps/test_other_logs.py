"""The pairs of the PostgreSQL log's test on every other persistent log."""

from __future__ import annotations

from itertools import product

import pytest

from syncpoint.coordinator.stores.optimistic import OptimisticStore
from tests.integration.overlaps.checker import check_pairs
from tests.integration.overlaps.other_logs import open_shared_log, open_sqlite
from tests.integration.overlaps.scenarios import SCENARIOS
from tests.support.marks import long
from tests.support.servers.clusters import CLUSTERS, shared_log

KINDS = ("sqlite", *CLUSTERS)
SAMPLE = {
    *product(KINDS, ["decision"], ["abort", "commit_key"]),
    ("etcd", "key", "attempt_in_batch"),
    ("etcd", "waiting saga", "end"),
} - {("paxos", "decision", "abort")}  # it takes as long as half of the others


def list_cases():
    """Yield a case for each held operation. A freeze has so many hold points that it is split."""
    for kind, (name, scenario) in product(KINDS, SCENARIOS.items()):
        operations = scenario.without_colocated_writes().operations
        for held in operations:
            param = pytest.param if (kind, name, held) in SAMPLE else long
            prefix = f"{kind}-{name}-{held}"
            if held == "freeze":
                for each in operations:
                    yield param(kind, name, held, (each,), id=f"{prefix}-{each}")
            else:
                yield param(kind, name, held, operations, id=prefix)


def open_log_under_test(kind, request):
    fixture = request.getfixturevalue
    if kind == "sqlite":
        return open_sqlite(fixture("tmp_path") / "log.db", fixture("monkeypatch"))
    databases = [server.url() for server in fixture("paxos")] if kind == "paxos" else []
    return open_shared_log(shared_log(kind, request), databases)


@pytest.mark.parametrize(("kind", "scenario", "held", "contenders"), list(list_cases()))
async def test_overlap_equals_a_serial_order(kind, scenario, held, contenders, request):
    async with open_log_under_test(kind, request) as log:
        report = await check_pairs(log, SCENARIOS[scenario].setup, product([held], contenders))
    assert report.violations == []
    if (kind, held) == ("sqlite", "reconcile"):
        assert report.overlaps == 0  # triggers do its work, so it has no statement to hold
    else:
        assert report.overlaps >= len(contenders)


async def test_planted_write_without_comparison_is_detected(zookeeper, request, monkeypatch):
    write = OptimisticStore._write

    async def write_blindly(self, txn, access, unchanged, changed, deadline):
        current = await self._load(access, 60)
        unchanged = {key: current.get(key) for key in unchanged}
        return await write(self, txn, access, unchanged, changed, deadline)

    monkeypatch.setattr(OptimisticStore, "_write", write_blindly)
    async with open_log_under_test("zookeeper", request) as log:
        assert (await check_pairs(log, (), [("commit_key", "abort")])).violations
