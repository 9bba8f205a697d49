"""Invalid requests to and responses from a called service give clear errors and lose nothing."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import httpx
import pytest
from fastapi.responses import StreamingResponse
from uuid_utils import uuid7

from syncpoint import ConfigurationError, TransactionAborted
from syncpoint.coordinator.model import LogId, TransactionId, id_floor
from syncpoint.coordinator.participant import Level
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.http import Services
from syncpoint.participants.http.handler import MAX_RESPONSE_BYTES
from syncpoint.participants.http.messages import (
    CALL_HEADER,
    CallMessage,
    MessageSigner,
    VotesMessage,
)
from syncpoint.participants.http.remote_service import Address
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.held_clock import clock_held
from tests.support.participants.http.services import (
    SECRET,
    SETTINGS,
    Payments,
    Shop,
    serving,
)


def call(shop: Shop, **changed: object) -> CallMessage:
    """Return a valid call message with the given fields changed."""
    log = shop.coordinator._require_engine().identity.id
    fields = {"log": log, "transaction": str(uuid7()), "call": "c", "seconds": 5.0, **changed}
    return CallMessage(**fields)  # type: ignore[arg-type]


def long_ago() -> TransactionId:
    return id_floor(now_ms() - 3_600_000)


SIGN = MessageSigner(SECRET).sign
HEADERS: dict[str, tuple[Callable[[Shop], str], int, str]] = {
    "malformed": (lambda shop: "nonsense", 400, "malformed: expected VERSION.KIND"),
    "of a newer version": (
        lambda shop: SIGN(call(shop)).replace("v1.", "v2.", 1),
        400,
        "version 'v2' and this service reads v1",
    ),
    "forged": (
        lambda shop: MessageSigner("a secret that a stranger made up").sign(call(shop)),
        403,
        "forged, or the two services have different secrets",
    ),
    "of another kind": (lambda shop: SIGN(VotesMessage("c")), 400, "kind Answer, not Call"),
    "of another log": (
        lambda shop: SIGN(call(shop, log=LogId("0" * 16))),
        409,
        "decided in log 0000000000000000",
    ),
    "expired": (lambda shop: SIGN(call(shop, seconds=0.0)), 408, "its deadline has passed"),
    "decided long ago": (
        lambda shop: SIGN(call(shop, transaction=long_ago())),
        410,
        "it was decided long ago",
    ),
    "without an id": (
        lambda shop: SIGN(call(shop, transaction="42")),
        400,
        "'42' is not a transaction id",
    ),
}


@pytest.mark.parametrize("name", HEADERS)
async def test_invalid_call_header_is_rejected_before_handler(shop: Shop, name: str) -> None:
    make_header, status, message = HEADERS[name]
    async with httpx.AsyncClient(base_url=shop.url, trust_env=False) as client:
        response = await client.post(
            "/give", params={"amount": 5}, headers={CALL_HEADER: make_header(shop)}
        )
    assert response.status_code == status
    assert message in json.loads(response.text)["error"]
    assert shop.balances() == (100, 100)
    assert shop.in_doubt() == []


async def test_forged_second_phase_is_rejected(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        await shop.take()
        await shop.call()
        async with httpx.AsyncClient(base_url=shop.url, trust_env=False) as client:
            response = await client.post("/.syncpoint", content="v1.SecondPhase.e30.forged")
        assert response.status_code == 403
        assert len(shop.in_doubt()) == 1
    assert await shop.settled() == (70, 130)


async def test_call_header_is_sent_only_to_listed_services(shop: Shop) -> None:
    received: list[str | None] = []

    async def unlisted(scope: dict[str, object], receive: object, send: object) -> None:
        headers = dict(scope["headers"])  # type: ignore[call-overload]
        received.append(headers.get(CALL_HEADER.lower().encode()))
        await send({"type": "http.response.start", "status": 200, "headers": []})  # type: ignore
        await send({"type": "http.response.body", "body": b""})  # type: ignore

    async with serving(unlisted) as url, shop.coordinator.transaction():
        await shop.take()
        assert (await shop.client.get(url)).status_code == 200
    assert received == [None]
    assert shop.balances() == (70, 100)


async def test_stripped_votes_header_aborts_transaction(shop: Shop) -> None:
    shop.payments.strip = "Syncpoint-Votes"
    with pytest.raises(TransactionAborted, match="a proxy on the way drops the header"):
        async with shop.coordinator.transaction():
            await shop.take()
            await shop.call()
    assert await shop.settled() == (100, 100)


async def test_secret_mismatch_is_reported(
    shop: Shop, tmp_path: Path, second_database: str
) -> None:
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    other = Payments(log, second_database, secret="another secret of the same length")
    async with serving(other.proxy) as url:
        shop.services._urls = (Address.parse(url),)
        async with other.coordinator:
            with pytest.raises(TransactionAborted, match="two services have different secrets"):
                async with shop.coordinator.transaction():
                    await shop.take()
                    await shop.client.post(f"{url}/give", params={"amount": 1})
    assert await shop.settled() == (100, 100)


async def test_check_reports_state_of_each_service(shop: Shop) -> None:
    async def other(scope: object, receive: object, send: Callable[..., Awaitable[None]]) -> None:
        await send({"type": "http.response.start", "status": 404, "headers": []})
        await send({"type": "http.response.body", "body": b"not found"})

    log = shop.coordinator._require_engine().identity.id
    async with serving(other) as url:
        urls = [shop.url, url, f"http://{CLOSED_ADDRESS}"]
        good, other_kind, unreachable = await Services("s", urls, secret=SECRET).check(
            log, SETTINGS
        )
        [wrong_secret] = await Services("s", shop.url, secret=SECRET[::-1]).check(log, SETTINGS)
    assert (good.level, good.fix) == (Level.OK, "")
    assert other_kind.level is Level.MUST_CHANGE and "TransactionMiddleware" in other_kind.fix
    assert unreachable.level is Level.NOTE and "does not answer" in unreachable.message
    assert wrong_secret.level is Level.MUST_CHANGE and "same secret" in wrong_secret.fix


async def test_streamed_response_is_size_limited(shop: Shop) -> None:
    async def stream(parts: int) -> StreamingResponse:
        await shop.payments.give(10)

        async def body() -> AsyncIterator[bytes]:
            for _ in range(parts):
                yield b"x" * 65_536

        return StreamingResponse(body())

    shop.payments.app.post("/stream")(shop.payments.coordinator.transactional(stream))
    async with shop.coordinator.transaction():
        response = await shop.client.post("/stream", params={"parts": 3})
        assert len(response.content) == 3 * 65_536
    assert shop.balances() == (100, 110)
    with pytest.raises(TransactionAborted, match="make it shorter, or stream it outside"):
        async with shop.coordinator.transaction():
            await shop.client.post("/stream", params={"parts": MAX_RESPONSE_BYTES // 65_536 + 1})
    assert await shop.settled() == (100, 110)


async def test_self_deadlock_across_calls_is_explained(shop: Shop) -> None:
    """The second call needs the row that the first one has prepared."""
    # Only the server's lock timeout expires, which is a fraction of the transaction's timeout.
    with (
        clock_held(),
        pytest.raises(
            TransactionAborted, match="transaction itself may hold that lock, in another call"
        ),
    ):
        async with shop.coordinator.transaction(timeout=2):
            await shop.call(10)
            response = await shop.call(10)
            assert response.status_code == 500
    assert await shop.settled() == (100, 100)


@pytest.mark.parametrize(
    ("urls", "secret", "why"),
    [
        (("http://payments:8000",), "short", "has 5 characters"),
        (("payments:8000",), SECRET, "not the address of a service"),
        ((), SECRET, "names no service"),
    ],
)
def test_services_rejects_invalid_settings(urls: tuple[str, ...], secret: str, why: str) -> None:
    with pytest.raises(ConfigurationError, match=why):
        Services("services", urls, secret=secret)
