"""What others write below the prefix of a log in etcd stops nothing, is told once, and by `check`.

A person with etcdctl, another program, a damaged value: none of it may hold up transactions that it
has nothing to do with, and nothing of it is deleted.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from syncpoint._demo.kill import kill_at
from syncpoint.coordinator.cli import main
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.log.base import PAGE_SIZE, Incident, Proposal, RecordPage
from syncpoint.coordinator.log.etcd import EtcdLog
from syncpoint.coordinator.log.journal import SagaPage
from syncpoint.coordinator.log.kv.keyspace import Keyspace
from syncpoint.coordinator.model import ABORT
from syncpoint.coordinator.stores.etcd.url import EtcdURL
from syncpoint.coordinator.stores.operations import Get, KVTransaction, Put
from tests.conformance.log_suite import Place
from tests.support.etcd import connected, new_prefix
from tests.support.stage import ACCOUNT, AMOUNT, DatabaseStage, service
from tests.support.told import Records

OF_SAGAS = "run/xyz", "going/xyz"
FOREIGN = (
    "incident/x", "resource/abc", "word/x", "record/AB", "left/AB", "record/sixteen letters.",
    *OF_SAGAS,
)  # fmt: skip


@pytest.fixture
def url(etcd: EmbeddedEtcd) -> str:
    return etcd.url(new_prefix())


@pytest.fixture
async def place(url: str) -> AsyncIterator[Place]:
    place = Place(lambda: EtcdLog(EtcdURL.parse(url)))
    yield place
    await place.close()


async def write(url: str, *names: str) -> None:
    """As somebody who goes around the log."""
    async with connected(url) as client:
        keys = (f"{client.url.prefix}/{name}".encode() for name in names)
        await client.perform(KVTransaction(then=tuple(Put(key, b"hello") for key in keys)))


async def values(url: str) -> dict[str, bytes]:
    async with connected(url) as client:
        found = await client.get(Get(*Keyspace(client.url.prefix).everything))
    start = len(client.url.prefix) + 1
    return {pair.key[start:].decode(errors="replace"): pair.value for pair in found.pairs}


async def test_the_log_passes_over_them_and_says_so_once(
    place: Place, url: str, records: Records
) -> None:
    log = await place.open()
    ids = [place.draw() for _ in range(3)]
    for each in ids:
        await log.propose(Proposal(each, place.commit(each, "orders")))
    await write(url, *FOREIGN)
    for _ in range(2):
        for unfinished_only in (True, False):
            page = await log.scan(None, PAGE_SIZE, unfinished_only=unfinished_only)
            assert ([each.transaction for each in page.records], page.after) == (ids, None)
        assert (*await log.incidents(), *await log.resources(), *await log.words()) == ()
    passed = [vars(each) for each in records.all if getattr(each, "what", "") == "passed-over"]
    prefix = EtcdURL.parse(url).prefix
    assert sorted(each["key"] for each in passed) == sorted(
        f"{prefix}/{name}" for name in FOREIGN if name not in OF_SAGAS
    )


async def test_a_scan_goes_on_behind_them(place: Place, url: str) -> None:
    """Also where a whole page is foreign, and where they lie before ours."""
    log = await place.open()
    await write(url, "record/\0A", "record/\0B", "record/AB", "record/CD")
    ids = [place.draw() for _ in range(2)]
    for each in ids:
        await log.propose(Proposal(each, ABORT))
    first = await log.scan(None, 1, unfinished_only=False)
    assert first.after == ids[0]
    second = await log.scan(first.after, 1, unfinished_only=False)
    assert [each.transaction for each in (*first.records, *second.records)] == ids
    assert await log.scan(ids[1], 1, unfinished_only=False) == RecordPage((), None)
    await log.raise_horizon(place.draw())
    assert await log.forget(1, claims_before_ms=0) + await log.forget(5, claims_before_ms=0) == 2
    left = {name for name in await values(url) if name.startswith(("record/", "left/"))}
    assert left == {"record/\0A", "record/\0B", "record/AB", "record/CD"}


async def test_sagas_go_on_beside_them(place: Place, url: str) -> None:
    log = await place.open()
    assert isinstance(log, EtcdLog)
    await write(url, *OF_SAGAS)
    assert await log.oldest_run() is None
    for unended_only in (True, False):
        assert await log.sagas(None, 10, unended_only=unended_only) == SagaPage((), None)


async def test_a_damaged_incident_is_reported_anew(place: Place, url: str) -> None:
    log = await place.open()
    transaction = place.draw()
    incident = Incident(str(place.branch(transaction, "orders").xid), "orders", None, "seen", 1)
    await write(url, f"incident/{incident.gid}")
    assert await log.incidents() == []
    await log.report(incident)
    assert await log.incidents() == [incident]


def test_recovery_goes_on_and_check_names_them(
    url: str, stage: DatabaseStage, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Whoever wrote them, a transaction that a crash has left is ended all the same."""
    config = stage.write_config(tmp_path, url)
    before = stage.ledger.balance(ACCOUNT)
    kill_at(*service(config, "decide:after"))
    asyncio.run(write(url, *FOREIGN))

    def told(command: str, *options: str) -> tuple[int, dict[str, Any]]:
        capsys.readouterr()
        code = main([command, "--config", str(config), "--json", *options])
        return code, json.loads(capsys.readouterr().out)

    code, listed = told("list")
    assert (code, len(listed["transactions"])) == (0, 1)
    code, recovered = told("recover")
    assert (code, recovered["committed"]) == (0, 1)
    assert stage.prepared() == [] and stage.ledger.balance(ACCOUNT) == before + AMOUNT
    assert told("drain")[0] == told("list", "--all")[0] == 0
    code, checked = told("check")
    (found,) = (each for each in checked["log"]["findings"] if each["level"] == "must-change")
    prefix = EtcdURL.parse(url).prefix
    assert code == 2 and all(f"{prefix}/{name}" in found["message"] for name in FOREIGN)
    kept = asyncio.run(values(url))
    assert all(kept[name] == b"hello" for name in FOREIGN)
