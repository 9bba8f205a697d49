"""Every operation of the etcd client, on the current and the oldest supported server."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.stores.etcd.client import EtcdStore
from syncpoint.coordinator.stores.operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    Delete,
    DeleteResult,
    Get,
    GetResult,
    KeyValue,
    KVTransaction,
    KVTransactionResult,
    Put,
    PutResult,
)
from tests.support.marks import long
from tests.support.servers.etcd import connected, ensure_running, new_prefix
from tests.support.uvloop_reruns import long_on_uvloop, on_uvloop

pytestmark = long_on_uvloop


@pytest.fixture(params=["one", long("old")])
async def client(
    request: pytest.FixtureRequest, etcd_servers: dict[str, EmbeddedEtcd]
) -> AsyncIterator[EtcdStore]:
    async with connected(ensure_running(etcd_servers[request.param]).url(new_prefix())) as client:
        yield client


def key(client: EtcdStore, name: str = "") -> bytes:
    return f"{client.url.prefix}/{name}".encode()


def everything(client: EtcdStore, **options: object) -> Get:
    return Get(key(client), f"{client.url.prefix}0".encode(), **options)


def create(at: bytes, value: bytes) -> KVTransaction:
    """Write the key unless it is there; else read it."""
    absent = Compare(at, CompareTarget.CREATED, CompareOperator.EQUAL, 0)
    return KVTransaction((absent,), then=(Put(at, value),), otherwise=(Get(at),))


@on_uvloop
async def test_etcd_transaction_creates_key_once(client: EtcdStore) -> None:
    at = key(client, "decision")
    first = await client.perform(create(at, b"commit"))
    assert first == KVTransactionResult(True, (PutResult(),), first.revision)
    second = await client.perform(create(at, b"abort"))
    stored = KeyValue(at, b"commit", first.revision, first.revision, 1)
    assert second == KVTransactionResult(False, (GetResult((stored,), 1, False),), first.revision)


async def test_etcd_nested_transactions_are_independent(client: EtcdStore) -> None:
    names = [key(client, f"{number:03}") for number in range(127)]
    for name in names[::2]:
        await client.perform(create(name, b"before"))
    done = await client.perform(KVTransaction(then=tuple(create(name, b"now") for name in names)))
    assert [result.succeeded for result in done.results] == [n % 2 == 1 for n in range(127)]
    values = [pair.value for pair in (await client.get(everything(client))).pairs]
    assert values == [b"now" if n % 2 else b"before" for n in range(127)]


async def test_etcd_operation_limit_is_reported(client: EtcdStore) -> None:
    names = [key(client, f"{number}") for number in range(129)]
    with pytest.raises(ConfigurationError, match="a transaction may have at most 128"):
        await client.perform(KVTransaction(then=tuple(Put(name, b"") for name in names)))
    # Nested operations count together with those of the outer transaction.
    inner = tuple(KVTransaction(then=(Put(name, b""),)) for name in names[:128])
    with pytest.raises(ConfigurationError, match="a transaction may have at most 128"):
        await client.perform(KVTransaction(then=inner))
    assert not (await client.get(everything(client))).count


async def test_etcd_duplicate_key_in_transaction_is_reported(client: EtcdStore) -> None:
    at = key(client)
    with pytest.raises(ConfigurationError, match="a transaction may write a key only once"):
        await client.perform(KVTransaction(then=(create(at, b"commit"), create(at, b"abort"))))


async def test_etcd_range_read_and_delete(client: EtcdStore) -> None:
    names = [key(client, f"a{number}") for number in range(3)]
    await client.perform(KVTransaction(then=tuple(Put(name, b"value") for name in names)))
    result = await client.get(everything(client, limit=2))
    assert [pair.key for pair in result.pairs] == names[:2]
    assert (result.count, result.more) == (3, True)
    assert not (await client.get(everything(client, keys_only=True))).pairs[0].value
    assert await client.get(everything(client, count_only=True)) == GetResult((), 3, False)
    done = await client.perform(
        KVTransaction(then=(Delete(names[0]), Delete(names[1], key(client, "b"))))
    )
    assert done.results == (DeleteResult(1), DeleteResult(2))
    assert await client.get(Get(names[0])) == GetResult((), 0, False)


async def test_etcd_compare_targets(client: EtcdStore) -> None:
    at = key(client, "b")
    created = (await client.perform(create(at, b"m"))).revision
    modified = (await client.perform(KVTransaction(then=(Put(at, b"m"),)))).revision

    async def holds(compare: Compare) -> bool:
        return (await client.perform(KVTransaction((compare,)))).succeeded

    truths = [
        *(
            (CompareTarget.CREATED, created),
            (CompareTarget.MODIFIED, modified),
            (CompareTarget.VERSION, 2),
        ),
        (CompareTarget.VALUE, b"m"),
    ]
    for target, value in truths:
        assert await holds(Compare(at, target, CompareOperator.EQUAL, value))
        assert not await holds(Compare(at, target, CompareOperator.NOT_EQUAL, value))
    assert await holds(Compare(at, CompareTarget.VALUE, CompareOperator.LESS, b"n"))
    assert await holds(Compare(at, CompareTarget.VALUE, CompareOperator.GREATER, b"l"))
    # An absent key has no value to compare; in a range every key has to fit.
    assert not await holds(
        Compare(key(client, "a"), CompareTarget.VALUE, CompareOperator.LESS, b"n")
    )
    assert await holds(
        Compare(at, CompareTarget.VERSION, CompareOperator.EQUAL, 2, end=key(client, "c"))
    )
    await client.perform(create(key(client, "bb"), b""))
    assert not await holds(
        Compare(at, CompareTarget.VERSION, CompareOperator.EQUAL, 2, end=key(client, "c"))
    )


@on_uvloop
async def test_etcd_large_response_is_read_completely(client: EtcdStore) -> None:
    for number in range(6):
        await client.perform(create(key(client, f"{number}"), bytes([number]) * 1_400_000))
    result = await client.get(everything(client))
    assert [pair.value for pair in result.pairs] == [bytes([n]) * 1_400_000 for n in range(6)]


@on_uvloop
async def test_etcd_oversized_request_is_reported(client: EtcdStore) -> None:
    for size in (1_600_000, 3_000_000):
        with pytest.raises(ConfigurationError, match="--max-request-bytes"):
            await client.perform(create(key(client), bytes(size)))
    assert not (await client.get(everything(client))).count


async def test_etcd_compaction_is_idempotent(client: EtcdStore) -> None:
    at = key(client)
    revision = (await client.perform(create(at, b"one"))).revision
    await client.compact(revision)
    await client.compact(revision)
    assert (await client.get(Get(at))).pairs[0].value == b"one"


async def test_etcd_member_status(client: EtcdStore) -> None:
    (status,) = await client.status()
    assert status.version.startswith(("3.7.", "3.4."))
    assert status.leader == status.member != 0
    assert status.size > 0 and status.term > 0
    assert status.quota == (2 << 30 if status.version.startswith("3.7.") else None)
    assert (status.errors, status.failure) == ((), "")
