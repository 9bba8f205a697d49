"""Foreign keys below the prefix of an etcd log are skipped, logged once and listed by `check`.

Keys written with etcdctl or by another program, and damaged values, must not block unrelated
transactions, and are never deleted.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from syncpoint._demo.kill import kill_at
from syncpoint._operations.cli import main
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.log.base import PAGE_SIZE, Incident, Proposal, RecordPage
from syncpoint.coordinator.log.etcd import EtcdLog
from syncpoint.coordinator.log.journal import SagaPage
from syncpoint.coordinator.log.kv.store import Keyspace
from syncpoint.coordinator.model import ABORT
from syncpoint.coordinator.stores.etcd.messages import EtcdURL
from syncpoint.coordinator.stores.operations import Get, KVTransaction, Put
from tests.integration.conformance.log_suite import LogHarness
from tests.support.coordinator.demo_databases import ACCOUNT, AMOUNT, DatabaseEnvironment, service
from tests.support.coordinator.log_records import CapturedRecords
from tests.support.servers.etcd import connected, new_prefix

SAGA_KEYS = "run/xyz", "going/xyz"
FOREIGN = (
    "incident/x", "resource/abc", "word/x", "record/AB", "left/AB", "record/sixteen letters.",
    *SAGA_KEYS,
)  # fmt: skip


@pytest.fixture
def url(etcd: EmbeddedEtcd) -> str:
    return etcd.url(new_prefix())


@pytest.fixture
async def harness(url: str) -> AsyncIterator[LogHarness]:
    log_harness = LogHarness(lambda: EtcdLog(EtcdURL.parse(url)))
    yield log_harness
    await log_harness.close()


async def write(url: str, *names: str) -> None:
    """Write keys directly, bypassing the log."""
    async with connected(url) as client:
        keys = (f"{client.url.prefix}/{name}".encode() for name in names)
        await client.perform(KVTransaction(then=tuple(Put(key, b"hello") for key in keys)))


async def values(url: str) -> dict[str, bytes]:
    async with connected(url) as client:
        result = await client.get(Get(*Keyspace(client.url.prefix).everything))
    start = len(client.url.prefix) + 1
    return {pair.key[start:].decode(errors="replace"): pair.value for pair in result.pairs}


async def test_foreign_keys_are_skipped_and_logged_once(
    harness: LogHarness, url: str, records: CapturedRecords
) -> None:
    log = await harness.open()
    ids = [harness.draw() for _ in range(3)]
    for transaction in ids:
        await log.propose(Proposal(transaction, harness.commit(transaction, "orders")))
    await write(url, *FOREIGN)
    for _ in range(2):
        for unfinished_only in (True, False):
            page = await log.scan(None, PAGE_SIZE, unfinished_only=unfinished_only)
            assert ([record.transaction for record in page.records], page.after) == (ids, None)
        assert (
            *await log.incidents(),
            *await log.resources(),
            *await log.operator_decisions(),
        ) == ()
    skipped = [
        vars(record) for record in records.all if getattr(record, "what", "") == "passed-over"
    ]
    prefix = EtcdURL.parse(url).prefix
    assert sorted(fields["key"] for fields in skipped) == sorted(
        f"{prefix}/{name}" for name in FOREIGN if name not in SAGA_KEYS
    )


async def test_scan_continues_past_foreign_keys(harness: LogHarness, url: str) -> None:
    """Also where a whole page is foreign, and where they lie before ours."""
    log = await harness.open()
    await write(url, "record/\0A", "record/\0B", "record/AB", "record/CD")
    ids = [harness.draw() for _ in range(2)]
    for transaction in ids:
        await log.propose(Proposal(transaction, ABORT))
    first = await log.scan(None, 1, unfinished_only=False)
    assert first.after == ids[0]
    second = await log.scan(first.after, 1, unfinished_only=False)
    assert [record.transaction for record in (*first.records, *second.records)] == ids
    assert await log.scan(ids[1], 1, unfinished_only=False) == RecordPage((), None)
    await log.raise_horizon(harness.draw())
    assert await log.forget(1) + await log.forget(5) == 2
    left = {name for name in await values(url) if name.startswith(("record/", "left/"))}
    assert left == {"record/\0A", "record/\0B", "record/AB", "record/CD"}


async def test_saga_scans_skip_foreign_keys(harness: LogHarness, url: str) -> None:
    log = await harness.open()
    assert isinstance(log, EtcdLog)
    await write(url, *SAGA_KEYS)
    assert await log.oldest_run() is None
    for unended_only in (True, False):
        assert await log.sagas(None, 10, unended_only=unended_only) == SagaPage((), None)


async def test_damaged_incident_can_be_reported_again(harness: LogHarness, url: str) -> None:
    log = await harness.open()
    transaction = harness.draw()
    incident = Incident(str(harness.branch(transaction, "orders").xid), "orders", None, "seen", 1)
    await write(url, f"incident/{incident.gid}")
    assert await log.incidents() == []
    await log.report(incident)
    assert await log.incidents() == [incident]


@pytest.mark.long
def test_recovery_ignores_foreign_keys_and_check_names_them(
    url: str, stage: DatabaseEnvironment, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = stage.write_config(tmp_path, url)
    before = stage.ledger.balance(ACCOUNT)
    kill_at(*service(config, "decide:after"))
    asyncio.run(write(url, *FOREIGN))

    def run_json(command: str, *options: str) -> tuple[int, dict[str, Any]]:
        capsys.readouterr()
        code = main([command, "--config", str(config), "--json", *options])
        return code, json.loads(capsys.readouterr().out)

    code, listed = run_json("list")
    assert (code, len(listed["transactions"])) == (0, 1)
    code, recovered = run_json("recover")
    assert (code, recovered["committed"]) == (0, 1)
    assert stage.prepared() == [] and stage.ledger.balance(ACCOUNT) == before + AMOUNT
    assert run_json("drain")[0] == run_json("list", "--all")[0] == 0
    code, checked = run_json("check")
    (finding,) = (
        finding for finding in checked["log"]["findings"] if finding["level"] == "must-change"
    )
    prefix = EtcdURL.parse(url).prefix
    assert code == 2 and all(f"{prefix}/{name}" in finding["message"] for name in FOREIGN)
    kept = asyncio.run(values(url))
    assert all(kept[name] == b"hello" for name in FOREIGN)
