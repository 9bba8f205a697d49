"""One transaction across two services: real HTTP, a PostgreSQL server each, one log."""

from __future__ import annotations

import asyncio
from pathlib import Path

import httpcore
import httpx
import pytest
from psycopg import AsyncConnection

from syncpoint import Coordinator, LockLost, TransactionAborted, TransactionError
from syncpoint.coordinator.locks import acquire
from syncpoint.http import Services
from syncpoint.participants.http import participant
from syncpoint.participants.http.messages import (
    SECOND_PHASE_PATH,
    VOTES_HEADER,
    MessageSigner,
    VotesMessage,
)
from tests.support.held_clock import clock_held
from tests.support.participants.http.services import (
    SECRET,
    SETTINGS,
    Payments,
    Shop,
    serving,
)
from tests.support.proxy import Proxy
from tests.support.waiting import until


async def test_both_services_commit_together(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        await shop.take()
        response = await shop.call()
        assert response.text == "given 30"
        assert shop.balances() == (100, 100)
    assert shop.balances() == (70, 130)  # the caller reads its own writes, there too
    assert shop.in_doubt() == []


async def test_both_services_abort_together(shop: Shop) -> None:
    with pytest.raises(ZeroDivisionError):
        async with shop.coordinator.transaction():
            await shop.take()
            await shop.call()
            raise ZeroDivisionError
    assert await shop.settled() == (100, 100)


async def test_commit_takes_one_extra_request(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        await shop.take()
        await shop.call(30)
        await shop.call(20, who="bob")
    assert shop.payments.asked == ["/give", "/give", "/.syncpoint"]
    assert shop.balances() == (70, 130)


async def test_timeout_names_unresponsive_service(shop: Shop) -> None:
    proceed = asyncio.Event()
    shop.payments.before = proceed.wait
    with clock_held(until=lambda: shop.payments.asked), pytest.raises(TransactionAborted) as raised:
        async with shop.coordinator.transaction(timeout=2):
            await shop.take()
            await shop.call()
    proceed.set()
    assert f"passed: {shop.url}/give had not answered" in str(raised.value)
    assert await shop.settled() == (100, 100)


async def test_called_service_failure_aborts_transaction(shop: Shop) -> None:
    with pytest.raises(TransactionAborted, match=r"cannot commit: .*account_balance_check"):
        async with shop.coordinator.transaction():
            await shop.take()
            response = await shop.call(-1000)
    assert (response.status_code, response.json()) == (500, {"error": "internal error"})
    assert await shop.settled() == (100, 100)


async def test_vote_of_called_service_has_no_secret(shop: Shop) -> None:
    async def fail() -> None:
        raise RuntimeError("401 with Bearer c4naryc4nary")

    shop.payments.before = fail
    with pytest.raises(TransactionAborted, match="401 with Bearer"):
        async with shop.coordinator.transaction():
            response = await shop.call()
    votes = MessageSigner(SECRET).verify(response.headers[VOTES_HEADER], VotesMessage)
    assert votes.refusal.endswith("401 with Bearer ***")


async def test_error_response_after_work_aborts_transaction(shop: Shop) -> None:
    with pytest.raises(TransactionAborted, match="answered 503 after it had begun to work"):
        async with shop.coordinator.transaction():
            await shop.take()
            await shop.call(status=503)
    assert await shop.settled() == (100, 100)


async def test_call_without_transaction_commits_alone(shop: Shop) -> None:
    response = await shop.call()
    assert response.status_code == 200
    assert shop.balances() == (100, 130)


async def test_sync_handler_joins_transaction(shop: Shop) -> None:
    payments = shop.payments

    @payments.coordinator.transactional
    def give(amount: int) -> str:
        conn = payments.ledger.blocking.connection()
        conn.execute("UPDATE account SET balance = balance + %s WHERE id = 'alice'", (amount,))
        return "given"

    payments.app.post("/threads")(give)
    async with shop.coordinator.transaction():
        await shop.take()
        response = await shop.client.post("/threads", params={"amount": 30})
        assert response.json() == "given"
        assert shop.balances() == (100, 100)
    assert shop.balances() == (70, 130)


async def test_enlisted_connection_is_released_after_handler(shop: Shop) -> None:
    payments = shop.payments
    async with await AsyncConnection.connect(shop.databases[1], autocommit=True) as own:

        async def enlist() -> None:
            await payments.ledger.enlist(own)
            await own.execute("UPDATE account SET balance = balance + 30 WHERE id = 'alice'")

        payments.app.post("/enlist")(payments.coordinator.transactional(enlist))
        async with shop.coordinator.transaction():
            await shop.take()
            await shop.client.post("/enlist")
            await own.execute("SELECT 1")  # it belongs to no transaction any more
        assert shop.balances() == (70, 130)


async def test_stale_idle_connection_is_not_reused(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Applies both to calls and to the second phase."""
    monkeypatch.setattr(participant, "KEEPALIVE_SECONDS", 0.0)
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    async with Proxy(httpx.URL(shop.url).port or 0) as proxy:
        url = f"http://127.0.0.1:{proxy.port}"
        services = Services("far services", url, secret=SECRET)
        coordinator = Coordinator(log, cluster="shop", participants=[services], settings=SETTINGS)
        client = httpx.AsyncClient(transport=services.transport(), base_url=url)
        async with coordinator, client:
            for _ in range(2):
                async with coordinator.transaction():
                    await client.post("/give", params={"amount": 30})
                    proxy.forget_links()
                assert shop.in_doubt() == []
    assert shop.balances() == (100, 160)


async def test_called_service_can_call_another(shop: Shop, tmp_path: Path, database: str) -> None:
    """The intermediate service forwards both votes, and later the decision."""
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    services = Services("more services", shop.url, secret=SECRET)
    middle = Payments(log, database, services, name="middle")
    downstream = httpx.AsyncClient(transport=services.transport(), base_url=shop.url, timeout=60)

    async def through(amount: int) -> str:
        await middle.give(-amount, who="bob")
        return (await downstream.post("/give", params={"amount": amount})).text

    middle.app.post("/through")(middle.coordinator.transactional(through))
    async with middle.coordinator, downstream, serving(middle.proxy) as url:
        first = Services("first", url, secret=SECRET)
        caller = Coordinator(log, cluster="shop", participants=[first], settings=SETTINGS)
        async with caller, httpx.AsyncClient(transport=first.transport(), timeout=60) as client:
            async with caller.transaction():
                response = await client.post(f"{url}/through", params={"amount": 30})
                assert response.json() == "given 30"
                assert len(shop.in_doubt()) == 2
            assert shop.in_doubt() == []
            assert shop.payments.asked == ["/give", "/.syncpoint"]
    assert shop.balances() == (100, 130)


async def test_locks_are_held_until_decision_without_write(shop: Shop) -> None:
    payments = shop.payments

    @payments.coordinator.transactional
    async def lock(statement: str) -> None:
        await (await payments.ledger.connection()).execute(statement.encode())

    payments.app.post("/lock")(lock)
    for statement, is_prepared in (
        ("SELECT pg_advisory_xact_lock(7)", True),
        ("LOCK TABLE account IN SHARE MODE", True),
        ("SELECT * FROM account", False),
    ):
        async with shop.coordinator.transaction():
            await shop.client.post("/lock", params={"statement": statement})
            assert len(shop.in_doubt()) == is_prepared, statement
        assert shop.in_doubt() == []


async def test_called_service_rolls_back_after_lost_response(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        await shop.take()
        shop.wire.lost = 1
        with pytest.raises(httpx.ReadError):
            await shop.call()
        assert len(shop.in_doubt()) == 1
    assert await shop.settled() == (70, 100)


async def test_retried_call_takes_effect_once(shop: Shop) -> None:
    """The first call's branch is rolled back before the second call needs the same row."""
    async with shop.coordinator.transaction():
        await shop.take()
        shop.wire.lost = 1
        with pytest.raises(httpx.ReadError):
            await shop.call()
        await shop.call()
    assert await shop.settled() == (70, 130)


async def test_late_rollback_request_affects_only_abandoned_calls(shop: Shop) -> None:
    """The request names the abandoned calls, not the transaction."""
    async with shop.coordinator.transaction():
        await shop.take()
        shop.wire.lost = 1
        with pytest.raises(httpx.ReadError):
            await shop.call()
        await shop.call()
        async with httpx.AsyncClient(base_url=shop.url, trust_env=False) as network:
            late = await network.post("/.syncpoint", content=shop.payments.orders[0])
        assert late.status_code == 200
        assert len(shop.in_doubt()) == 1
    assert shop.balances() == (70, 130)


async def test_request_repeated_by_proxy_is_served_once(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        await shop.take()
        shop.wire.repeats = True
        await shop.call()
        assert shop.wire.second == 503
    assert shop.balances() == (70, 130)


async def test_call_running_at_commit_is_rolled_back(shop: Shop) -> None:
    started, proceed = asyncio.Event(), asyncio.Event()

    async def wait() -> None:
        started.set()
        await proceed.wait()

    shop.payments.before = wait
    with pytest.raises(TransactionAborted, match="still running"):
        async with shop.coordinator.transaction():
            await shop.take()
            call = asyncio.create_task(shop.call())
            await started.wait()
    proceed.set()
    with pytest.raises(TransactionError, match="when the response arrived"):
        await call
    assert await shop.settled() == (100, 100)


async def test_lost_second_phase_is_recovered_by_sweep(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The called service's own sweep commits the branches named in the record."""
    rejected = []

    async def refuse(pool: object, request: httpcore.Request) -> httpcore.Response:
        rejected.append(request.url.target.decode())
        return httpcore.Response(502)

    async with shop.coordinator.transaction():
        await shop.take()
        await shop.call()
        monkeypatch.setattr(httpcore.AsyncConnectionPool, "handle_async_request", refuse)
    assert set(rejected) == {SECOND_PHASE_PATH}
    assert await shop.settled() == (70, 130)


async def test_sweep_leaves_running_remote_transaction_alone(shop: Shop) -> None:
    """A branch that waits for the caller's decision is not treated as abandoned."""
    recovery = shop.payments.coordinator._recovery
    assert recovery is not None
    async with shop.coordinator.transaction():
        await shop.take()
        await shop.call()
        sweeps = 0
        last = recovery.latest
        while sweeps < 30:  # three seconds: longer than any grace period of the engine
            await until(lambda last=last: recovery.latest is not last)
            last, sweeps = recovery.latest, sweeps + 1
    assert await shop.settled() == (70, 130)


async def test_service_rejects_caller_that_lost_its_lock(shop: Shop) -> None:
    async with shop.coordinator.lock("stock 17, é"), shop.coordinator.transaction():
        await shop.take()
        assert (await shop.call()).text == "given 30"
    with pytest.raises(LockLost):
        async with shop.coordinator.lock("stock 17, é") as lock:
            held = lock._held["stock 17, é"]
            await acquire.try_release(shop.coordinator._require_engine().log, "stock 17, é", held)
            assert (await shop.call()).status_code == 409, "also outside of a transaction"
            with pytest.raises(TransactionAborted, match="another holder"):
                async with shop.coordinator.transaction():
                    await shop.take()
                    await shop.call()
    assert await shop.settled() == (70, 130)
