"""Each request of a branch arrives late, loses its response or fails, and no order is affected."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import suppress
from itertools import count, product

import pytest

from syncpoint import OutcomeUnknown, TransactionAborted
from syncpoint.coordinator.runtime import failpoint
from syncpoint.participants.kafka.client.pool import RequestRetryBudget
from syncpoint.participants.kafka.client.requests import KafkaErrorCode
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.producer.state import ProducerState
from syncpoint.participants.kafka.relay import rounds
from syncpoint.participants.kafka.relay.direct import DirectPublisher
from syncpoint.participants.kafka.twophase import transactional_ids
from tests.integration.kafka.proxied_services import (
    ConsumingService,
    DirectService,
    OrderService,
    PreparedService,
    RelayingService,
    ResolvingService,
    SinglePassService,
)
from tests.support.deadlines import expire
from tests.support.marks import long
from tests.support.participants.kafka.direct_audit import CLAIM
from tests.support.participants.kafka.proxy import (
    AFTER_END_TXN,
    BRANCH_REQUESTS,
    LOSE_RESPONSE,
    WITHHOLD,
)
from tests.support.participants.kafka.sending import wait_for_markers
from tests.support.proxy import Fault
from tests.support.servers.kafka_versions import LATEST, VERSION

SERVICES = {
    "last_resource": OrderService,
    "consumer": ConsumingService,
    "once": SinglePassService,
    "once_stock": SinglePassService,
    "relay": RelayingService,
}
ID_KINDS = ["single"]
if VERSION == LATEST:
    SERVICES["prepared"] = PreparedService
    ID_KINDS.append("pooled")
TRANSACTIONS = [kind for kind in ("last_resource", "prepared") if kind in SERVICES]
DIRECT_SERVICES = {"direct": DirectService, "resolving": ResolvingService}
DIRECT_REQUESTS = [
    long("direct", "InitProducerId"),
    long("direct", "AddPartitionsToTxn"),
    long("direct", "Produce"),
    ("direct", "EndTxn"),
    long("resolving", "DescribeTransactions"),
    long("resolving", "EndTxn"),
]
CLAIMS = {"storing": CLAIM, "deleting": b"WITH intent AS"}
"""The claim that takes an order's row, and the next one, which deletes it."""


def matrix(kinds: Collection[str], *sample: str) -> Iterator[object]:
    """Yield each service with each request that it sends. All but `sample` are `long`."""
    for kind, ids, name in product(kinds, ID_KINDS, BRANCH_REQUESTS.values()):
        if SERVICES[kind].mode != "outbox" or "Offset" not in name:
            make = pytest.param if f"{kind}-{ids}-{name}" in sample else long
            yield make(kind, ids, name)


@pytest.fixture
async def service(
    kind: str, ids: str, broker: Brokers, url: str, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[OrderService]:
    monkeypatch.setattr(transactional_ids, "COOLDOWN_SECONDS", 0)  # the next order reuses the id
    service_class = (SERVICES | DIRECT_SERVICES)[kind]
    async with service_class(broker, url, is_pooled=ids == "pooled").running() as service:
        yield service


@pytest.fixture
def url(kind: str, database: str, request: pytest.FixtureRequest) -> str:
    return request.getfixturevalue("stock_database") if kind == "once_stock" else database


def resend_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resend unanswered requests under single-use ids too, as releases up to 0.7.0 do."""
    monkeypatch.setattr(ProducerState, "require_resendable", lambda *_: None)


async def place_with_late_copy(service: OrderService, name: str, delay: int) -> bool:
    """Place two orders, and deliver the first copy of a request `delay` steps late.

    Returns False if the orders had fewer steps, so that the copy arrived after both.
    """
    proxy = service.proxy
    steps = count()

    async def deliver_if_due(step: str) -> None:
        if proxy.withheld and next(steps) == delay:
            await wait_for_markers(service.servers)  # until then, the broker refuses any copy
            await proxy.deliver()
            if step == AFTER_END_TXN:  # the outcome is known only to Kafka
                await service.recover()

    service.inject(name, WITHHOLD)
    proxy.on_step = deliver_if_due
    await service.place()
    assert not proxy.faults, "the request was not sent"
    await service.place()
    was_due = not proxy.withheld
    await proxy.deliver()
    return was_due


async def check_every_delay(service: OrderService, name: str) -> None:
    delay = 0
    while await place_with_late_copy(service, name, delay):
        await service.check_offset()  # the next order would hide a wrong one
        delay += 1
    await service.check()
    assert delay > 4, "the steps were not observed"


@pytest.mark.parametrize(
    ("kind", "ids", "name"), list(matrix(SERVICES, "once-single-AddPartitionsToTxn"))
)
async def test_late_copy_changes_nothing_at_any_later_step(
    service: OrderService, name: str
) -> None:
    await check_every_delay(service, name)


@pytest.mark.parametrize(("kind", "ids"), [("last_resource", "single")])
@pytest.mark.parametrize("name", [long("AddPartitionsToTxn"), "AddOffsetsToTxn"])
async def test_planted_resend_is_detected(
    service: OrderService, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    resend_everything(monkeypatch)
    with pytest.raises(AssertionError, match=r"wrong records|transaction is open"):
        await check_every_delay(service, name)
    with pytest.raises(AssertionError, match="wrong records"):
        await service.check_data()


@pytest.mark.parametrize(
    ("kind", "ids", "name"),
    list(
        matrix(
            SERVICES,
            "consumer-single-TxnOffsetCommit",
            "last_resource-single-TxnOffsetCommit",
            "last_resource-single-Produce",
            "last_resource-pooled-AddPartitionsToTxn",
            "once-single-InitProducerId",
        )
    ),
)
async def test_request_is_resent_where_that_is_safe(
    service: OrderService, kind: str, name: str
) -> None:
    unavailable = KafkaErrorCode.COORDINATOR_NOT_AVAILABLE
    if name == "Produce":
        unavailable = KafkaErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
    for fault in (KafkaErrorCode.REQUEST_TIMED_OUT, unavailable, LOSE_RESPONSE):
        assert service.aborts == 0
        service.inject(name, fault)
        await service.place()
        assert not service.proxy.faults
    is_safe = service.is_pooled or name in ("Produce", "EndTxn")
    assert service.aborts == (1 if kind in TRANSACTIONS and not is_safe else 0)
    await service.check()


@pytest.mark.parametrize("cause", ["cancellation", "deadline", "fatal error"])
@pytest.mark.parametrize(("kind", "ids", "name"), list(matrix(TRANSACTIONS)))
async def test_interrupted_request_does_not_affect_next_transaction(
    service: OrderService, name: str, cause: str
) -> None:
    proxy = service.proxy

    async def interrupt(step: str) -> None:
        if step in proxy.faults and cause == "cancellation":
            attempt.cancel()
        elif step in proxy.faults and cause == "deadline":
            expire(service.transaction)

    async def deliver_before_commit(step: str) -> None:
        if step == "EndTxn":
            await proxy.deliver()

    is_fatal = cause == "fatal error"
    service.inject(name, KafkaErrorCode.UNKNOWN_SERVER_ERROR if is_fatal else WITHHOLD)
    proxy.on_step = interrupt
    attempt = asyncio.create_task(service.attempt())
    is_decided = name == "EndTxn"
    with suppress(asyncio.CancelledError, OutcomeUnknown if is_decided else TransactionAborted):
        await attempt
    await service.wait_until_idle()
    assert not proxy.faults
    if is_decided:
        service.placed += 1
    proxy.on_step = deliver_before_commit
    await service.place()
    await service.check()


@pytest.mark.parametrize(("kind", "ids"), [("last_resource", ID_KINDS[-1])])
async def test_late_offset_does_not_overwrite_later_one_of_same_transaction(
    service: OrderService,
) -> None:
    service.inject("TxnOffsetCommit", WITHHOLD)
    with pytest.raises(TransactionAborted, match="TxnOffsetCommit") as raised:
        async with service.coordinator.transaction():
            await service.send_offset(5)
            await service.send_offset(6)
            await service.proxy.deliver()
    assert raised.value.retryable
    await service.check()


@pytest.mark.parametrize(("kind", "ids"), [("once", "single")])
async def test_single_pass_gives_up_without_holding_a_row(
    service: SinglePassService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "RequestRetryBudget", lambda _: RequestRetryBudget(0))
    service.inject("AddPartitionsToTxn", WITHHOLD)
    with pytest.raises(TransactionAborted, match="AddPartitionsToTxn") as raised:
        await service.place()
    assert raised.value.retryable and not service.relay.held
    assert await service.relay.once() == 1


# From 3.7, a broker accepts late offsets only if a late AddOffsetsToTxn has reopened the id.
@pytest.mark.parametrize("is_reopened", [True, False] if VERSION == "3.6" else [True])
@pytest.mark.parametrize(("kind", "ids"), [(kind, "single") for kind in TRANSACTIONS])
async def test_recovery_discards_late_offsets_of_earlier_release(
    service: OrderService, is_reopened: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    resend_everything(monkeypatch)
    if is_reopened:
        service.inject("AddOffsetsToTxn", WITHHOLD)
    service.inject("TxnOffsetCommit", WITHHOLD)
    await service.place()
    await service.place()
    await service.proxy.deliver()
    await service.recoverer.recover(dry_run=True)  # so that the next sweep tries to commit
    evidence = await service.recover()
    await service.check_data()
    assert evidence and all("late copy of a request" in text for text in evidence)
    if service.mode == "prepared":  # no timeout ends the reopened transaction
        log = service.coordinator._require_engine().log
        (incident,) = await log.incidents()
        await log.acknowledge(incident.gid)
        await service.recover()
        await service.check()


@pytest.mark.kafka4
@pytest.mark.parametrize("ids", ["pooled"])
@pytest.mark.parametrize(("kind", "name"), DIRECT_REQUESTS)
async def test_late_copy_of_direct_request_changes_nothing(
    service: DirectService, name: str
) -> None:
    await check_every_delay(service, name)


@pytest.mark.kafka4
@pytest.mark.parametrize("ids", ["pooled"])
@pytest.mark.parametrize(("kind", "name"), DIRECT_REQUESTS)
async def test_direct_request_without_usable_response_changes_nothing(
    service: DirectService, name: str
) -> None:
    codes = [KafkaErrorCode.REQUEST_TIMED_OUT, KafkaErrorCode.UNKNOWN_SERVER_ERROR]
    for fault in [LOSE_RESPONSE, *(() if name == "DescribeTransactions" else codes)]:
        service.inject(name, fault)
        await service.place()
        assert not service.proxy.faults
        await service.check()


@pytest.mark.kafka4
@pytest.mark.parametrize(("kind", "ids"), [("direct", "pooled")])
@pytest.mark.parametrize("claim", CLAIMS)
async def test_unanswered_claim_changes_nothing(service: DirectService, claim: str) -> None:
    service.database_proxy.on(CLAIMS[claim], Fault.LOSE_ANSWER)
    await service.place()
    assert service.database_proxy.fired
    await service.check()


async def place_with_late_claim(service: DirectService, part: bytes, delay: int) -> list[bool]:
    """Lose a claim, and deliver it at a later failpoint of this order or the next.

    Returns whether it has stored an intent, or nothing if the orders had fewer failpoints.
    """
    proxy = service.database_proxy
    points = count()
    claims: list[str] = []
    results: list[bool] = []

    def deliver_if_due(_: str) -> None:
        if proxy.fired and isinstance(failpoint.owner, DirectPublisher):
            claims[:] = claims or [service.find_last_claim(part)]
            if next(points) == delay:
                results.append(service.deliver_claim(claims[0]))

    proxy.fired.clear()
    proxy.on(part, Fault.LOSE_REQUEST)
    failpoint.install(deliver_if_due)
    try:
        await service.place()
        assert proxy.fired, "the claim was not sent"
        await service.place()
    finally:
        failpoint.install(None)
    return results


@pytest.mark.long
@pytest.mark.kafka4
@pytest.mark.parametrize(("kind", "ids"), [("direct", "pooled")])
@pytest.mark.parametrize("claim", CLAIMS)
async def test_late_claim_changes_nothing_at_any_later_step(
    service: DirectService, claim: str
) -> None:
    stored: list[bool] = []
    while results := await place_with_late_claim(service, CLAIMS[claim], len(stored)):
        stored += results
        await service.check()
    assert len(stored) > 6 and any(stored), "the steps were not observed"
    await service.check()
