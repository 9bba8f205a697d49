"""Sagas with pydantic events, and with workers whose classes differ during a deploy."""

from __future__ import annotations

import asyncio
import dataclasses
import math
from datetime import datetime
from typing import Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from pydantic import BaseModel, Field, SecretStr

from syncpoint import Coordinator, IdempotencyKeyConflict, Sagas, SagaState, TransactionError
from syncpoint.saga.serialization import event_values, values
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

validated = []


class Approval(BaseModel):
    by: str = Field(validation_alias=pydantic.AliasChoices("by", "approver"))
    cents: int = Field(0, ge=0)
    id: UUID = Field(default_factory=uuid4)
    token: SecretStr | None = None

    @pydantic.field_validator("by")
    @classmethod
    def sign(cls, by):
        validated.append(by)
        if by == "nobody":
            raise ValueError("unknown approver")
        return by + "!"


class Rejection(BaseModel):
    reason: str


class Worker:
    def __init__(self, log, event_type):
        self.coordinator = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        self.sagas = sagas = Sagas(self.coordinator, service="shop")
        self.seen = []

        @sagas.saga
        async def approve(password: SecretStr | None = None) -> None:
            await sagas.event("open")
            self.seen.append(await sagas.event("approved", event_type))
            await sagas.event("close")

        self.approve = approve

    async def wait_for(self, event):
        while f"event {event}" not in str(await self.sagas.handle("s").doing()):
            await asyncio.sleep(0.01)

    async def start(self):
        await self.approve.with_id("s").start()
        await self.sagas.send("s", "open")
        await self.wait_for("approved")


@pytest.fixture
def log(request):
    return f"memory:{uuid4().hex}"


async def test_json_event_is_validated_at_send_and_never_on_replay(log):
    first, second = Worker(log, Approval), Worker(log, Approval)
    async with first.coordinator:
        await first.start()
        with pytest.raises(TransactionError, match=r"unknown approver - at `\$.by`") as rejected:
            await first.sagas.send("s", "approved", {"by": "nobody", "token": "hunter2"}, key="k")
        assert "hunter2" not in str(rejected.value)
        await first.sagas.send("s", "approved", {"approver": "ada", "webhook": 1}, key="k")
        await first.wait_for("close")
    validated.clear()
    async with second.coordinator:
        await second.sagas.send("s", "close")
        await second.sagas.handle("s").result()
    assert (second.seen, second.seen[0].by, validated) == (first.seen, "ada!", [])


async def test_rejected_event_can_be_corrected_under_its_key(log):
    worker = Worker(log, Approval)
    async with worker.coordinator:
        await worker.approve.with_id("s").start()
        await worker.sagas.send("s", "approved", {"cents": 1}, key="k")
        await worker.sagas.send("s", "open")
        await worker.wait_for("approved")
        for _ in range(2):
            await worker.sagas.send("s", "approved", {"by": "ada"}, key="k")
        await worker.wait_for("close")
        with pytest.raises(IdempotencyKeyConflict):
            await worker.sagas.send("s", "approved", {"by": "bob"}, key="k")
    assert [approval.by for approval in worker.seen] == ["ada!"]


ZONED = datetime(2027, 3, 18, 9, tzinfo=ZoneInfo("Europe/Lisbon"))
APPROVAL = Approval(by="ada", token="hunter2")


@pytest.mark.parametrize(
    ("event_type", "value"),
    [
        (Rejection | Approval, APPROVAL),
        (list[Approval], [APPROVAL]),
        (datetime, ZONED),
        (dict[str, Any], {"at": ZONED}),
        (SecretStr, SecretStr("hunter2")),
    ],
)
def test_typed_event_arrives_as_it_was_sent(event_type, value):
    data = event_values.encode_event("e", value)
    received = event_values.EventType(event_type, "e").read(data).value
    assert (received, repr(received)) == (value, repr(value))


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (b'{"by": "ada", "cents": "5"}', ""),
        (b'{"approver": "ada"}', ""),
        (b'{"by": "ada", "cents": -1}', "at `$.cents`"),
        (b'{"by": 7}', "at `$.by`"),
        (b"[]", "Expected `object`"),
    ],
)
def test_schema_check_agrees_with_pydantic(value, reason):
    violation = values.explain_schema_violation(values.encode_schema(Approval), value)
    assert reason in violation and bool(violation) == bool(reason)


async def test_same_saga_id_with_another_secret_is_rejected_without_showing_it(log):
    worker = Worker(log, Approval)
    async with worker.coordinator:
        for _ in range(2):
            await worker.approve.with_id("s").start(SecretStr("hunter2"))
        with pytest.raises(TransactionError, match="already exists") as rejected:
            await worker.approve.with_id("s").start(SecretStr("hunter3"))
    assert "hunter" not in str(rejected.value)


class Release:
    """A billing service. The new release's `Order` has a voucher, which enters at `source`."""

    def __init__(self, log, library, source, *, is_new):
        fields = {"cents": 5000, "voucher": 0} if is_new else {"cents": 5000}
        if library == "pydantic":
            cls = pydantic.create_model("Order", **{k: (int, v) for k, v in fields.items()})
        else:
            cls = dataclasses.make_dataclass("Order", [(k, int, v) for k, v in fields.items()])
        self.order = cls(voucher=2000) if is_new else cls()
        self.coordinator = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        self.sagas = sagas = Sagas(self.coordinator, service="shop")
        self.charged = []

        @sagas.step(harmless=True)
        async def load() -> list[cls]:
            return [self.order] if source == "result" else []

        @sagas.step(harmless=True)
        async def check(orders: list[cls]) -> None:
            pass

        @sagas.step(pivot=True)
        async def charge(cents: int) -> None:
            self.charged.append(cents)

        @sagas.saga
        async def bill(orders: list[cls]) -> None:
            try:
                orders += await load() if source == "result" else []
            except Exception:
                orders = [cls()]
            if source == "step argument":
                await check(orders := [self.order])
            orders.append(await sagas.event("go", cls if "event" in source else None))
            await charge(orders[0].cents - getattr(orders[0], "voucher", 0))

        self.bill = bill


@pytest.mark.parametrize("library", ["dataclass", "pydantic"])
@pytest.mark.parametrize("source", ["argument", "result", "step argument", "event", "JSON event"])
async def test_old_worker_leaves_a_saga_with_an_unknown_field(log, library, source, caplog):
    new, old, newer = (Release(log, library, source, is_new=n) for n in (True, False, True))
    async with new.coordinator:
        handle = await new.bill.with_id("s").start([new.order] if source == "argument" else [])
        while "event go" not in str(await handle.doing()):
            await asyncio.sleep(0.01)
    async with old.coordinator:
        values = {"event": new.order, "JSON event": {"cents": 5000, "voucher": 2000}}
        await old.sagas.send("s", "go", values.get(source))
        await until(lambda: "the field `voucher` is not defined here" in caplog.text)
        assert await old.sagas.handle("s").status() is SagaState.RUNNING
        async with newer.coordinator:
            await newer.sagas.handle("s").result()
    assert (old.charged, newer.charged) == ([], [3000])


async def test_old_worker_hands_its_waiting_saga_to_a_running_new_worker(log):
    old, new = (Release(log, "pydantic", "event", is_new=n) for n in (False, True))
    async with old.coordinator, new.coordinator:
        handle = await old.bill.with_id("s").start([])
        while "event go" not in str(await handle.doing()):
            await asyncio.sleep(0.01)
        await new.sagas.send("s", "go", new.order)
        await new.sagas.handle("s").result()
    assert (old.charged, new.charged) == ([], [3000])


@pytest.mark.parametrize("other", [-math.inf, math.nan])
async def test_same_saga_id_with_another_non_finite_float_is_rejected(log, other):
    worker = Worker(log, Approval)

    @worker.sagas.saga
    async def limit(bounds: list[float]) -> None: ...

    async with worker.coordinator:
        for _ in range(2):
            await limit.with_id("s")([math.nan, math.inf])
        with pytest.raises(TransactionError, match="already exists"):
            await limit.with_id("s")([math.nan, other])
