"""A call is rejected if another service has committed its key."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from uuid import uuid4

import pytest

from syncpoint import (
    AlreadyDecided,
    Coordinator,
    IdempotencyKeyConflict,
    LogUnavailable,
    TransactionAborted,
)
from syncpoint.coordinator.engine.participants import LeftOutParticipant
from syncpoint.coordinator.log.base import KEY_SPACE, ReadResult
from syncpoint.coordinator.log.directory import read_entry
from syncpoint.coordinator.model import Claim, id_floor, id_time_ms
from syncpoint.coordinator.transaction import contents
from syncpoint.participants.kafka.outbox.table import TABLE
from syncpoint.participants.memory import Memory, MemoryStore
from syncpoint.testing import rolled_back
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@pytest.fixture
async def start():
    """Open a service from text such as "billing db=a", where `a` is the participant's store.

    Store `k` is a broker. The work does not use a participant whose name begins with `idle`. A
    name that ends in ".py" is a default, which the application has not set.
    """
    log = f"memory:{uuid4()}"
    stores = {name: MemoryStore() for name in "abck"}
    for name, store in stores.items():
        store.identity = "kafka:cluster" if name == "k" else f"database:{name}"

    async def open_service(text: str) -> Coordinator:
        service, *pairs = text.split()
        participants = [Memory(pair[:-2], stores[pair[-1]]) for pair in pairs]
        options = {} if service.endswith(".py") else {"service": service}
        coordinator = Coordinator(log, cluster="shop", participants=participants, **options)
        await stack.enter_async_context(coordinator)
        coordinator._require_engine().names.service = service
        return coordinator

    async with AsyncExitStack() as stack:
        yield open_service


async def write(coordinator: Coordinator) -> None:
    for participant in coordinator.participants:
        if not participant.name.startswith("idle"):
            await participant.put("handled", True)


async def call_function(coordinator: Coordinator) -> None:
    await coordinator.transactional(idempotency_key=lambda _: "event-1")(write)(coordinator)


async def run_block(coordinator: Coordinator) -> None:
    async with coordinator.transaction(key="event-1"):
        await write(coordinator)


async def commit(coordinator: Coordinator, handle=run_block, *, has_origin: bool = True) -> None:
    """Commit the key. Without `has_origin`, it is stored as 0.9.0 stores it."""
    with pytest.MonkeyPatch.context() as patch:
        if not has_origin:
            patch.setattr(contents, "build_origin", lambda *_: None)
        await handle(coordinator)
    await coordinator._require_engine().completions.flush()


OTHER_SERVICES = [
    ("billing invoices=a", "shipping parcels=b"),
    ("billing db=a", "shipping db=b"),
    ("billing db=a", "shipping db=a"),
    ("billing db=a", "main.py db=b"),
    ("main.py db=a", "main.py db=b"),
    ("main.py db=a events=k", "main.py db=b events=k"),
    ("billing.py db=a idle=c", "shipping.py shared=c"),
    ("billing.py events=k", "shipping.py db=b"),
    ("main.py db=a events=k", "main.py events=k"),
    ("main.py db=a", "main.py"),
]
OTHER_SERVICES_BY_ORIGIN_ONLY = [
    ("billing", "shipping"),
    ("main.py idle=a", "main.py idle=b"),
    ("billing.py idle=a events=k", "shipping.py idle=b events=k"),
    ("billing.py idle=a idle_events=k", "shipping.py idle=b events=k"),
    ("main.py db=a shared=c", "main.py db=b shared=c"),
]
SAME_SERVICE = [
    ("billing db=a", "billing db=a"),
    ("billing db=a", "billing renamed=a"),
    ("billing db=a", "billing db=b"),
    ("billing db=a", "billing events=k"),
    ("billing db=a events=k", "billing db=a"),
    ("web.py db=a", "billing db=a"),
    ("web.py db=a", "worker.py db=a added=b"),
    ("web.py db=a added=b", "worker.py db=a"),
    ("web.py db=a events=k", "worker.py db=a cache=c"),
    ("web.py idle=a events=k", "worker.py events=k"),
    ("web.py events=k", "worker.py idle=a events=k"),
    ("web.py idle=a", "worker.py"),
    ("web.py", "worker.py db=a"),
]
SAME_SERVICE_BY_ORIGIN_ONLY = [("main.py idle=a added=b", "main.py db=a")]


@pytest.mark.parametrize("handle", [call_function, run_block])
@pytest.mark.parametrize(
    ("services", "has_origin", "error"),
    [
        *((pair, False, IdempotencyKeyConflict) for pair in OTHER_SERVICES),
        *((pair, False, AlreadyDecided) for pair in SAME_SERVICE),
        *((pair, True, IdempotencyKeyConflict) for pair in OTHER_SERVICES),
        *((pair, True, IdempotencyKeyConflict) for pair in OTHER_SERVICES_BY_ORIGIN_ONLY),
        *((pair, True, AlreadyDecided) for pair in SAME_SERVICE + SAME_SERVICE_BY_ORIGIN_ONLY),
    ],
    ids=str,
)
async def test_only_key_of_other_service_is_conflict(start, handle, services, has_origin, error):
    committer, repeater = [await start(text) for text in services]
    await commit(committer, handle, has_origin=has_origin)
    with pytest.raises(error):
        await handle(repeater)


@pytest.mark.parametrize(
    ("has_origin", "error"), [(True, IdempotencyKeyConflict), (False, AlreadyDecided)]
)
async def test_origin_outlasts_record(start, monkeypatch, has_origin, error):
    billing = await start("billing db=a")
    shipping = await start("shipping db=b")
    await commit(billing, has_origin=has_origin)
    log = billing._require_engine().log
    holder = (await log.read_key(Claim(KEY_SPACE, "event-1"))).holder
    # A horizon this recent would otherwise be taken for a wrong clock.
    monkeypatch.setattr(shipping._require_engine().ids, "_check_clock", lambda transaction: None)
    await log.raise_horizon(id_floor(id_time_ms(holder) + 1))
    assert await log.forget(10) == 1
    with pytest.raises(error):
        await run_block(shipping)


async def test_key_is_repeat_in_restored_copy_of_database(start):
    original = await start("main.py db=a")
    await commit(original)
    log = original._require_engine().log
    for old, new in "ab", "bc":
        entry = await read_entry(log, "db")
        entry.change_identity(f"database:{old}", f"database:{new}")  # as `log restored` does
        assert await entry.store(log)
    with pytest.raises(AlreadyDecided):
        await run_block(await start("main.py db=c"))


async def test_conflict_names_the_fix_also_in_rolled_back_test(start):
    await commit(await start("billing db=a"))
    shipping = await start("shipping db=b")
    pattern = "service 'billing' has committed .* 'event-1', .* begin each key with the name of its"
    with pytest.raises(IdempotencyKeyConflict, match=pattern):
        await run_block(shipping)
    async with rolled_back(shipping):
        with pytest.raises(IdempotencyKeyConflict, match=pattern):
            await run_block(shipping)


async def test_key_of_block_has_no_attachment_and_suits_function(start):
    await commit(await start("billing db=a"))
    with pytest.raises(AlreadyDecided) as decided:
        await call_function(await start("billing db=a"))
    assert (decided.value.attachment, decided.value.asked) == (b"", None)


async def test_batch_key_of_relay_is_shared_by_services(start):
    key = f"{TABLE}:1"
    billing = await start("billing db=a")
    async with billing.transaction(key=key):
        await write(billing)
    assert not (await billing._require_engine().log.read_key(Claim(KEY_SPACE, key))).attachment
    with pytest.raises(AlreadyDecided):
        async with (await start("shipping db=a")).transaction(key=key):
            pass


async def test_repeat_is_retryable_while_participant_is_left_out(start):
    await commit(await start("web.py db=a"))
    worker = await start("worker.py cache=c")
    worker._require_engine().leave_out(LeftOutParticipant(Memory("db"), "refused", True, False))
    with pytest.raises(TransactionAborted, match="'db' is not open yet") as aborted:
        await run_block(worker)
    assert aborted.value.retryable


@pytest.mark.parametrize("hangs", [False, True])
async def test_key_without_origin_needs_the_log(start, monkeypatch, hangs):
    await commit(await start("billing invoices=a"), has_origin=False)
    shipping = await start("shipping parcels=b")

    async def fail(transaction) -> ReadResult:
        if hangs:
            await asyncio.Event().wait()
        raise LogUnavailable("no answer")

    with monkeypatch.context() as patch, pytest.raises(LogUnavailable):
        patch.setattr(shipping._require_engine().log, "read", fail)
        await run_block(shipping)
