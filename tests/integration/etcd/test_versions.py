"""Every released format of the etcd log is still read, and still written identically.

`testdata/log_format_1.json` holds each key of such a log, without the prefix, and its value, one
character per byte. A new format gets its own sample file.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.log.base import (
    CompletionRecord,
    DecisionRecord,
    Incident,
    KeyAttempt,
    KeyState,
    OperatorDecision,
    Proposal,
    RegisteredResource,
)
from syncpoint.coordinator.log.etcd import EtcdLog
from syncpoint.coordinator.log.etcd.cluster import first_reachable_member
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.log.kv.bootstrap import LogLabel
from syncpoint.coordinator.log.kv.store import Keyspace
from syncpoint.coordinator.model import (
    ABORT,
    Branch,
    BranchId,
    Decision,
    LogId,
    RunId,
    SagaStart,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)
from syncpoint.coordinator.stores.etcd.client import EtcdStore
from syncpoint.coordinator.stores.etcd.messages import EtcdURL
from syncpoint.coordinator.stores.operations import Get, KVTransaction, Put
from tests.integration.conformance.log_suite import KEY, MEMBER, assert_recorded
from tests.support.servers.etcd import connected, new_prefix

SAMPLE = Path(__file__).parent / "testdata" / "log_format_1.json"
LOG = LogId("00000000000000bb")
CREATED_MS = 1_760_000_000_000
COMMITTED, DELEGATED, ABORTED, RESOLVED = (id_floor(CREATED_MS + number) for number in range(1, 5))
ONE, OTHER = BranchId("1" * 16), BranchId("2" * 16)
SAGA = SagaStart("order-17", RunId(id_floor(CREATED_MS + 9)), "place_order", b"arguments")
ENTRIES = (b"first step", b"second step")
ATTEMPT = KeyAttempt(COMMITTED, 10_000, MEMBER)
INCIDENT = Incident("sp:x", "stock", None, "seen", CREATED_MS)
OPERATOR_DECISION = OperatorDecision("sp:gone", Verdict.ABORT, "no such order", "ann", CREATED_MS)


def branch(transaction: TransactionId, identity: BranchId, participant: str) -> Branch:
    return Branch(Xid(LOG, MEMBER, transaction, identity), participant, b"token")


def delegated(transaction: TransactionId) -> Decision:
    named = (branch(transaction, ONE, "orders"),)
    return Decision(Verdict.DELEGATED, named, branch(transaction, OTHER, "kafka"))


COMMIT = Decision(
    Verdict.COMMIT, (branch(COMMITTED, ONE, "orders"), branch(COMMITTED, OTHER, "stock"))
)


@pytest.fixture
async def url(etcd: EmbeddedEtcd) -> EtcdURL:
    return EtcdURL.parse(etcd.url(new_prefix()))


@pytest.fixture
async def client(url: EtcdURL) -> AsyncIterator[EtcdStore]:
    async with connected(str(url)) as client:
        yield client


async def label(client: EtcdStore, url: EtcdURL, written: bytes) -> bytes:
    """Return the value of the key `log`, adapted to this cluster."""
    cluster = first_reachable_member(await client.status(), url)
    known = msgspec.json.decode(written, type=LogLabel)
    return msgspec.json.encode(
        msgspec.structs.replace(
            known, cluster=f"{cluster.cluster:016x}", restore_counter=cluster.restore_counter
        )
    )


async def load_log(client: EtcdStore, url: EtcdURL, keys: dict[str, str]) -> EtcdLog:
    """Write the keys below the prefix unchanged, and open the resulting log."""
    prefix = Keyspace(url.prefix).everything
    values = {name.encode("latin-1"): value.encode("latin-1") for name, value in keys.items()}
    values[b"log"] = await label(client, url, values[b"log"])
    puts = tuple(Put(prefix.key(name), value) for name, value in values.items())
    await client.perform(KVTransaction((), puts))
    log = EtcdLog(url)
    assert (await log.open()).id == LOG
    return log


async def test_format_1_log_is_read_and_used(client: EtcdStore, url: EtcdURL) -> None:
    log = await load_log(client, url, json.loads(SAMPLE.read_text()))
    try:
        assert (await log.read(COMMITTED)).horizon == id_floor(CREATED_MS)
        assert (await log.scan(None, 10, unfinished_only=False)).records == (
            DecisionRecord(COMMITTED, COMMIT, b"result", ended=frozenset({ONE})),
            DecisionRecord(DELEGATED, delegated(DELEGATED)),
            DecisionRecord(ABORTED, ABORT),
            DecisionRecord(RESOLVED, delegated(RESOLVED), answer=Verdict.COMMIT),
        )
        assert await log.read_key(KEY) == KeyState(COMMITTED, True, b"result", ATTEMPT)
        orders = RegisteredResource("orders", "system 7", COMMITTED, CREATED_MS)
        assert list(await log.resources()) == [orders]
        assert list(await log.incidents()) == [INCIDENT]
        assert list(await log.operator_decisions()) == [OPERATOR_DECISION]
        assert await log.find_saga(SAGA.saga) == SagaRun(SAGA, len(ENTRIES))
        assert tuple(await log.entries(SAGA.run, 0, 10)) == ENTRIES

        assert not assert_recorded(await log.propose(Proposal(COMMITTED, ABORT))).created
        await log.finish([CompletionRecord(COMMITTED, OTHER), CompletionRecord(RESOLVED, ONE)])
        assert await log.record_answer(DELEGATED, Verdict.ABORT) is Verdict.ABORT
        assert (await log.scan(None, 10)).records == ()
    finally:
        await log.close()


async def test_current_writes_match_format_1(client: EtcdStore, url: EtcdURL) -> None:
    """The bytes are identical, so that both releases can share a log."""
    sample = json.loads(SAMPLE.read_text())
    log = await load_log(client, url, {name: sample[name] for name in ("log", "horizon")})
    try:
        await log.name_attempt(KEY, ATTEMPT, None)
        for proposal in (
            Proposal(COMMITTED, COMMIT, (KEY,), b"result", (SAGA,)),
            Proposal(DELEGATED, delegated(DELEGATED)),
            Proposal(ABORTED, ABORT),
            Proposal(RESOLVED, delegated(RESOLVED)),
        ):
            assert assert_recorded(await log.propose(proposal)).created
        await log.finish([CompletionRecord(COMMITTED, ONE)])
        await log.record_answer(RESOLVED, Verdict.COMMIT)
        for number, entry in enumerate(ENTRIES):
            await log.append(SAGA.run, number, entry)
        await log.register("orders", "system 7", CREATED_MS)
        await log.swept("orders", COMMITTED, CREATED_MS)
        await log.report(INCIDENT)
        await log.record_operator_decision(OPERATOR_DECISION)
    finally:
        await log.close()
    prefix = Keyspace(url.prefix).everything
    stored = {
        prefix.name(pair.key).decode("latin-1"): pair.value.decode("latin-1")
        for pair in (await client.get(Get(*prefix))).pairs
    }
    # The label contains values specific to this cluster.
    (index_key,) = (key for key in stored if key.startswith("due/"))  # older releases ignore it
    del stored[index_key]
    assert stored.keys() == sample.keys()
    assert {**stored, "log": ""} == {**sample, "log": ""}
