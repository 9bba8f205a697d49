"""Proxies that drop transaction headers: the called service commits alone, or its votes are lost.

Work committed alone persists whatever the caller decides, so the caller must be notified.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import httpx
import pytest

from syncpoint import Coordinator, OutcomeUnknown, TransactionAborted
from syncpoint.coordinator.participant import Level
from syncpoint.http import Services
from syncpoint.participants.http.messages import (
    CALL_HEADER,
    VOTES_HEADER,
    MessageSigner,
    VotesMessage,
)
from syncpoint.participants.http.remote_service import Address
from tests.support.participants.http.lossy_proxy import lossy_proxy
from tests.support.participants.http.services import (
    SECRET,
    SETTINGS,
    Payments,
    Shop,
    serving,
)

Transfer = Callable[..., Awaitable[None]]


def route_through(shop: Shop, url: str) -> None:
    """Call the service at this address from now on."""
    shop.services._urls = (Address.parse(url),)
    shop.client.base_url = httpx.URL(url)


@pytest.mark.parametrize(
    "happens", ["nothing", "an error answer", "another error", "swallowed", "a lost answer"]
)
async def test_dropped_call_header_raises_outcome_unknown(shop: Shop, happens: str) -> None:
    calls = []

    @shop.coordinator.transactional(attempts=3)
    async def transfer() -> None:
        calls.append(happens)
        await shop.take()
        try:
            await shop.call(status=503 if happens == "an error answer" else 200)
        except OutcomeUnknown:
            if happens == "another error":
                raise TransactionAborted("a deadlock", retryable=True) from None
            if happens != "swallowed":
                raise
        except httpx.HTTPError:
            raise TransactionAborted("busy", retryable=True) from None

    assert await shop.call() is not None  # an earlier response proves nothing
    async with lossy_proxy(shop.url, CALL_HEADER) as (proxy, url):
        route_through(shop, url)
        proxy.loses_answers = happens == "a lost answer"
        with pytest.raises(OutcomeUnknown, match=f"{url}.* committed its work outside") as unknown:
            await transfer()
    assert not unknown.value.recorded and "coordinator.status" not in str(unknown.value)
    assert calls == [happens], "it was not run again"
    assert await shop.settled() == (100, 160)


@pytest.mark.parametrize("can_be_queried", [True, False])
@pytest.mark.parametrize("status", [None, 502, 504])
async def test_outage_does_not_repeat_a_call_that_committed_outside(
    shop: Shop, status: int | None, can_be_queried: bool
) -> None:
    @shop.coordinator.transactional(attempts=3)
    async def transfer() -> None:
        await shop.take()
        (await shop.call(status=status or 200)).raise_for_status()

    async with lossy_proxy(shop.url, CALL_HEADER) as (proxy, url):
        route_through(shop, url)
        shop.wire.lost = int(status is None)
        proxy.refuses_orders = not can_be_queried
        with pytest.raises(OutcomeUnknown, match="committed its work outside"):
            await transfer()
    assert await shop.settled() == (100, 130)


@pytest.mark.parametrize("is_there", [True, False])
async def test_lost_response_with_dropped_header_is_outcome_unknown(
    shop: Shop, is_there: bool
) -> None:
    async def transfer(url: str) -> None:
        route_through(shop, url)
        shop.wire.lost = 1
        async with shop.coordinator.transaction():
            await shop.take()
            with pytest.raises(httpx.ReadError):
                await shop.call()
            if not is_there:
                proxy.refuses_orders = True

    async with lossy_proxy(shop.url, CALL_HEADER) as (proxy, url):
        with pytest.raises(OutcomeUnknown, match=f"{url}.* committed its work outside"):
            await transfer(url)
        assert await shop.settled() == (100, 130)
    with pytest.raises(httpx.ConnectError):  # the proxy has stopped
        async with shop.coordinator.transaction():
            await shop.call()


async def test_safe_or_undelivered_request_aborts(shop: Shop) -> None:
    async def transfer(method: str = "POST") -> None:
        async with shop.coordinator.transaction():
            await shop.take()
            await shop.client.request(method, "/give", params={"amount": 30})

    async with lossy_proxy(shop.url, CALL_HEADER) as (proxy, url):
        route_through(shop, url)
        with pytest.raises(TransactionAborted, match="without its votes"):
            await transfer("GET")
        proxy.dropped = set()
        for status in 302, 404, 502, 503, 504:
            proxy.answers_itself = status
            with pytest.raises(TransactionAborted, match=f"answered {status}") as aborted:
                await transfer()
            assert aborted.value.retryable is (status >= 502)
        proxy.answers_itself = None
        proxy.dropped = {VOTES_HEADER.lower()}
        with pytest.raises(TransactionAborted, match="a proxy on the way drops the header"):
            await transfer()
        assert await shop.settled() == (100, 100)
        proxy.dropped = set()
        await transfer()
    assert await shop.settled() == (70, 130)


async def test_dropped_header_is_detected_by_sync_client(shop: Shop) -> None:
    def transfer(url: str) -> None:
        with (
            httpx.Client(transport=shop.services.blocking.transport(), base_url=url) as client,
            shop.coordinator.blocking.transaction(),
        ):
            client.post("/give", params={"amount": 30})

    async with lossy_proxy(shop.url, CALL_HEADER) as (_, url):
        route_through(shop, url)
        with pytest.raises(OutcomeUnknown, match="committed its work outside"):
            await asyncio.to_thread(transfer, url)


async def test_dropped_header_is_reported_through_intermediate_service(
    shop: Shop, tmp_path: Path, database: str
) -> None:
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    async with lossy_proxy(shop.url, CALL_HEADER) as (_, downstream):
        services = Services("more services", downstream, secret=SECRET)
        middle = Payments(log, database, services, name="middle")
        client = httpx.AsyncClient(transport=services.transport(), base_url=downstream, timeout=60)

        async def pass_on(amount: int) -> str:
            await middle.give(-amount)
            return (await client.post("/give", params={"amount": amount})).text

        middle.app.post("/through")(middle.coordinator.transactional(pass_on))
        async with middle.coordinator, client, serving(middle.proxy) as url:
            first = Services("first", url, secret=SECRET)
            caller = Coordinator(log, cluster="shop", participants=[first], settings=SETTINGS)
            async with caller, httpx.AsyncClient(transport=first.transport(), timeout=60) as http:
                with pytest.raises(
                    OutcomeUnknown, match=f"{downstream}.* committed its work outside"
                ):
                    async with caller.transaction():
                        await http.post(f"{url}/through", params={"amount": 30})
    assert await shop.settled() == (100, 130)


async def test_check_identifies_dropped_header(shop: Shop) -> None:
    log = shop.coordinator._require_engine().identity.id
    async with (
        lossy_proxy(shop.url, CALL_HEADER) as (_, no_calls),
        lossy_proxy(shop.url, VOTES_HEADER) as (_, no_votes),
        lossy_proxy(shop.url) as (_, nothing),
    ):
        urls = [no_calls, no_votes, nothing]
        findings = await Services("s", urls, secret=SECRET).check(log, SETTINGS)
    must, ok = Level.MUST_CHANGE, Level.OK
    assert [finding.level for finding in findings] == [must, must, ok]
    assert CALL_HEADER in findings[0].message and VOTES_HEADER in findings[1].message
    assert MessageSigner(SECRET).verify(
        MessageSigner(SECRET).sign(VotesMessage("a")), VotesMessage
    ) == VotesMessage("a")
