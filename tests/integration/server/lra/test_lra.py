"""The LRA coordinator from the point of view of clients and participants."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from syncpoint import Coordinator
from syncpoint._operations.cli import saga_output, transactions
from syncpoint._operations.lra import manager
from syncpoint._operations.lra.callbacks import MAX_CALLS_PER_HOST
from syncpoint._operations.server.access.tokens import Role
from tests.support.operations.lra.harness import (
    BASE,
    LRATestClient,
    MockParticipants,
    lra_coordinator,
)
from tests.support.participants.http.services import serving
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("small_trust_store")


@pytest.mark.parametrize("way", ["close", "cancel"])
async def test_lra_calls_participants_in_order_with_headers(
    lras: LRATestClient, shop: MockParticipants, way: str
) -> None:
    lra = await lras.begin()
    for name in ("stock", "orders"):
        joined = await lras.join(lra, shop.link(name), **{"Narayana-LRA-Participant-Data": name})
        assert joined.headers["long-running-action-recovery"] == joined.text
        assert joined.headers["location"] == joined.text
    ended = await lras.put(f"{lra}/{way}")
    task, status = {
        "close": ("complete", "Closed"),
        "cancel": ("compensate", "Cancelled"),
    }[way]
    assert (ended.status_code, ended.text) == (200, status)
    assert shop.call_names == [f"orders {task}", f"stock {task}", "orders after", "stock after"]
    called, after = shop.calls[0], shop.calls[2]
    assert (called.method, called.body) == ("PUT", "")
    assert called.headers["long-running-action"] == lra
    assert called.headers["long-running-action-recovery"] == joined.text
    assert called.headers["narayana-lra-participant-data"] == "orders"
    assert "long-running-action-parent" not in called.headers
    assert (after.method, after.body) == ("PUT", status)
    assert after.headers["long-running-action-ended"] == lra
    assert "long-running-action" not in after.headers
    again = await lras.put(f"{lra}/{way}")
    assert (again.status_code, again.text) == (200, status), "its answer may have been lost"
    other = await lras.put(f"{lra}/{'cancel' if way == 'close' else 'close'}")
    assert other.status_code == 404 and status in other.text
    assert len(shop.calls) == 4


async def test_lra_polls_status_of_slow_participant(
    lras: LRATestClient, shop: MockParticipants
) -> None:
    shop.answers["stock complete"] = [(202, "")]
    shop.answers["stock status"] = [(200, "Completing"), (503, ""), (200, "Completed")]
    lra = await lras.begin()
    await lras.join(lra, shop.link("stock"))
    assert await lras.close_action(lra) == "Closing"
    assert [item["lraId"] for item in (await lras.get("/recovery")).json()] == [lra]
    await until(lambda: shop.call_names[-1] == "stock after")
    assert shop.call_names == ["stock complete", *3 * ["stock status"], "stock after"]
    assert await lras.status(lra) == "Closed"


async def test_lra_participant_without_status_link_is_polled_or_retried(
    lras: LRATestClient, shop: MockParticipants
) -> None:
    shop.answers["stock compensate"] = [(202, "/stock/how")]
    shop.answers["stock how"] = [(200, "Compensated")]
    shop.answers["orders compensate"] = [(500, ""), (200, "")]
    lra = await lras.begin()
    for name in ("stock", "orders"):
        await lras.join(lra, shop.link(name, "compensate"))
    assert await lras.cancel(lra) == "Cancelling"
    await lras.get("/recovery")
    assert await lras.status(lra) == "Cancelled"
    called = ["orders compensate", "orders compensate", "stock compensate", "stock how"]
    assert sorted(shop.call_names) == called


async def test_lra_failure_is_retained_until_acknowledged(
    lras: LRATestClient, shop: MockParticipants
) -> None:
    shop.answers["stock complete"] = [(503, "")]
    shop.answers["stock status"] = [(500, ""), (200, "FailedToComplete")]
    shop.answers["stock forget"] = [(500, ""), (200, "")]
    lra = await lras.begin()
    await lras.join(lra, shop.link("stock"))
    assert await lras.close_action(lra) == "Closing"
    refused = await lras.delete(f"/recovery/{lra.rpartition('/')[2]}")
    assert (refused.status_code, refused.text) == (412, "Closing")
    await until(lambda: shop.call_names[-1] == "stock after")
    tasks = ["complete", "status", "status", "forget", "forget", "after"]
    assert shop.call_names == [f"stock {item}" for item in tasks]
    assert shop.calls[-1].body == "FailedToClose" and shop.calls[-2].method == "DELETE"
    (failed,) = (await lras.get("/recovery/failed")).json()
    assert (failed["lraId"], failed["status"]) == (lra, "FailedToClose")
    for _ in range(2):
        assert (await lras.delete(f"/recovery/{lra}")).status_code == 204
    assert (await lras.get("/recovery/failed")).json() == []
    line = lras.access.audit.read().entries[-2]
    assert (line.action, line.target) == ("forget-lra", lra.rpartition("/")[2])


async def test_nested_lra_ends_with_parent(lras: LRATestClient, shop: MockParticipants) -> None:
    for way, remaining in (("close", ["forget", "after"]), ("cancel", ["compensate", "after"])):
        shop.calls.clear()
        outer = await lras.begin()
        inner = await lras.begin(ParentLRA=outer)
        still = await lras.begin(ParentLRA=outer)
        assert inner.startswith(BASE) and "?ParentLRA=http%3A%2F%2F127.0.0.1" in inner
        await lras.join(outer, shop.link("outer", "compensate complete"))
        for name, lra in (("inner", inner), ("still", still)):
            await lras.join(lra, shop.link(name))
        assert await lras.close_action(inner) == "Closed"
        again = await lras.join(inner, shop.link("inner"))
        assert again.status_code == 200, "it may be cancelled, and those that know it may ask"
        assert (await lras.join(inner, shop.link("late"))).status_code == 412
        assert shop.call_names == ["inner complete"]
        assert shop.calls[0].headers["long-running-action-parent"] == outer
        await lras.put(f"{outer}/{way}")
        ended = "Closed" if way == "close" else "Cancelled"
        assert [await lras.status(item) for item in (outer, inner, still)] == 3 * [ended]
        inner_calls = [
            item.removeprefix("inner ") for item in shop.call_names if item.startswith("inner")
        ]
        assert inner_calls == ["complete", *remaining]
        task = "complete" if way == "close" else "compensate"
        assert {f"still {task}", "still after", f"outer {task}"} <= set(shop.call_names)
    assert (await lras.post("/start", params={"ParentLRA": outer})).status_code == 412


async def test_nested_lra_cancel_does_not_affect_parent(
    lras: LRATestClient, shop: MockParticipants
) -> None:
    outer = await lras.begin()
    inner = await lras.begin(ParentLRA=outer)
    await lras.join(inner, shop.link("inner"))
    assert await lras.close_action(inner) == "Closed"
    assert await lras.cancel(inner) == "Cancelled"
    assert await lras.close_action(outer) == "Closed"
    assert shop.call_names == ["inner complete", "inner compensate", "inner after"]


async def test_lra_time_limit_cancels_and_can_be_renewed(
    lras: LRATestClient, shop: MockParticipants, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_ms = manager.now_ms()
    monkeypatch.setattr(manager, "now_ms", lambda: start_ms)
    renewed, late, joined = [await lras.begin(TimeLimit=limit) for limit in (100, 100, 0)]
    assert (await lras.put(f"{renewed}/renew", params={"TimeLimit": 60_000})).status_code == 200
    await lras.join(late, shop.link("late"))
    await lras.put(joined, params={"TimeLimit": 50}, headers={"Link": shop.link("joined")})
    monkeypatch.setattr(manager, "now_ms", lambda: start_ms + 100)
    await until(lambda: {"late after", "joined after"} <= set(shop.call_names))
    assert {"late compensate", "joined compensate"} <= set(shop.call_names)
    assert [await lras.status(item) for item in (late, joined)] == ["Cancelled", "Cancelled"]
    assert await lras.status(renewed) == "Active"
    assert (await lras.join(late, shop.link("later"))).status_code == 412
    assert (await lras.put(f"{late}/close")).status_code == 404


async def test_lra_participant_leaves_rejoins_and_moves(
    lras: LRATestClient, shop: MockParticipants
) -> None:
    lra = await lras.begin()
    first = await lras.join(lra, shop.link("stock"))
    assert (await lras.join(lra, shop.link("stock"))).text == first.text
    backwards = ",".join(reversed(shop.link("stock").split(", ")))
    assert (await lras.put(f"{lra}/remove", content=backwards)).status_code == 200
    assert (await lras.put(f"{lra}/remove", content=backwards)).status_code == 400
    second = await lras.put(lra, content=f"{shop.url}/stock")
    assert second.text != first.text
    assert f"{shop.url}/stock/compensate" in (await lras.get(second.text)).text
    moved = await lras.put(second.text, content=shop.link("shelf"))
    assert moved.text == second.text
    listener = await lras.join(lra, shop.link("news", "after"))
    assert (await lras.put(f"{lra}/remove", content=listener.text)).status_code == 200
    assert await lras.close_action(lra) == "Closed"
    assert shop.call_names == ["shelf complete", "shelf after"]


async def test_lra_invalid_requests_report_reason(
    lras: LRATestClient, shop: MockParticipants
) -> None:
    lra = await lras.begin()
    unknown = f"{BASE}/01a2a6f4-73d4-7539-b43c-d393c0fb7207"
    for method, path, status, message in (
        ("PUT", f"{unknown}/close", 404, "there is no action"),
        ("GET", f"{BASE}/0_ffff7f000001_1/status", 404, "there is no action"),
        ("GET", f"{BASE}?Status=Asleep", 400, "use one of Active, Closing"),
        ("POST", f"{BASE}/start?TimeLimit=soon", 400, "give whole milliseconds"),
        ("POST", f"{BASE}/start?ParentLRA=http://other/0_1", 404, "there is no action"),
        ("PUT", f"{lra}/renew", 400, "give whole milliseconds"),
        ("GET", f"{BASE}/recovery/{lra.rpartition('/')[2]}/7", 404, "no participant 7"),
    ):
        response = await lras.request(method, path)
        assert (response.status_code, message in response.text) == (status, True), response.text
        assert response.headers["content-type"].startswith("text/plain")
    for link, status, message in (
        ("nonsense", 400, "is not a link"),
        (shop.link("stock", "complete"), 400, "needs a `compensate` link"),
        ("<http://10.0.0.1/x>; rel=compensate", 403, "add 'http://10.0.0.1/' to `lra_callbacks`"),
    ):
        response = await lras.join(lra, link)
        assert (response.status_code, message in response.text) == (status, True), response.text
    assert await lras.status(lra) == "Active"


async def test_lra_negotiates_json_and_api_version(
    lras: LRATestClient, shop: MockParticipants
) -> None:
    json = {"Accept": "application/json"}
    started = await lras.post("/start", headers={**json, "Narayana-LRA-API-version": "2.0"})
    assert started.headers["narayana-lra-api-version"] == "2.0"
    lra = started.json()["lraId"]
    encoded = lra.replace(":", "%3A").replace("/", "%2F")
    assert (await lras.get(f"/{encoded}/status", headers=json)).json() == {"status": "Active"}
    info = (await lras.get(lra)).json()
    assert (info["lraId"], info["status"], info["topLevel"]) == (lra, "Active", True)
    assert [item["lraId"] for item in (await lras.get("/?Status=Active")).json()] == [lra]
    shop.answers["stock complete"] = [(202, "")]
    shop.answers["stock status"] = [(202, "")]
    await lras.join(lra, shop.link("stock"))
    for version, status in (("1.2", 200), ("2.0", 202)):
        ended = await lras.put(f"{lra}/close", headers={"Narayana-LRA-API-version": version})
        assert (ended.status_code, ended.text) == (status, "Closing")
    assert ended.headers["location"] == f"{lra}/status"


async def test_lra_requires_token_unless_open(tmp_path: Path) -> None:
    async with lra_coordinator(tmp_path, is_open=False) as lras:
        assert (await lras.post("/start")).status_code == 401
        assert (await lras.post("/start", headers=lras.token(Role.READER))).status_code == 403
        started = await lras.post("/start", headers=lras.token(Role.APP))
        assert started.status_code == 201
        detail = await lras.get(f"{started.text}/status", headers=lras.token(Role.READER))
        assert detail.text == "Active"
    async with lra_coordinator(tmp_path) as lras:
        page = {"Origin": "http://evil.example", "Sec-Fetch-Site": "cross-site"}
        assert (await lras.post("/start", headers=page)).status_code == 403
        responses = await asyncio.gather(*(lras.post("/start") for _ in range(500)))
        assert {item.status_code for item in responses} == {201}, "services are not slowed down"


async def test_hung_lra_participant_does_not_block_others(
    shop: MockParticipants, lras: LRATestClient
) -> None:
    """In this order the coordinator stops first, so the shop need not wait for its hung calls."""
    shop.hanging.add("stock")
    async with serving(shop) as elsewhere:  # the same participants, at another address
        closing = []
        for _ in range(120):
            lra = await lras.begin()
            await lras.join(lra, shop.link("stock"))
            closing.append(asyncio.ensure_future(lras.close_action(lra)))
        await until(lambda: len(shop.calls) >= MAX_CALLS_PER_HOST)
        lra = await lras.begin()
        await lras.join(lra, shop.link("orders").replace(shop.url, elsewhere))
        assert await lras.close_action(lra) == "Closed"
        assert len([item for item in shop.calls if item.who == "stock"]) == MAX_CALLS_PER_HOST
        for item in closing:
            item.cancel()
        await asyncio.wait(closing)


async def test_another_daemon_takes_over_lra(tmp_path: Path, shop: MockParticipants) -> None:
    log = f"sqlite:///{tmp_path}/log.db"
    shop.answers["stock compensate"] = shop.answers["orders compensate"] = [(503, "")]
    shop.answers["stock status"] = [(503, "")]
    async with lra_coordinator(tmp_path, log) as successor:
        async with lra_coordinator(tmp_path, log) as first:
            lra = await first.begin()
            await first.join(lra, shop.link("stock"))
            await first.join(lra, shop.link("orders", "compensate"))
            assert await first.cancel(lra) == "Cancelling"
            assert await successor.status(lra) == "Cancelling"
            assert not successor.keeper.drivers
        shop.calls.clear()
        shop.answers["stock status"] = [(200, "Compensated")]
        shop.answers["orders compensate"] = [(200, "")]
        await until(lambda: "stock after" in shop.call_names)
        assert await successor.status(lra) == "Cancelled"
        assert "stock compensate" not in shop.call_names, "it was asked how it stands first"


async def test_lra_recovery_scan_works_from_any_daemon(
    tmp_path: Path, shop: MockParticipants
) -> None:
    log = f"sqlite:///{tmp_path}/log.db"
    shop.answers["stock complete"] = [(503, "")]
    async with lra_coordinator(tmp_path, log) as first, lra_coordinator(tmp_path, log) as second:
        lra = await first.begin()
        await first.join(lra, shop.link("stock", "complete compensate"))
        assert await first.close_action(lra) == "Closing"
        shop.answers["stock complete"] = [(200, "")]
        assert (await second.get("/recovery")).json() == []
        assert await first.status(lra) == "Closed"


async def test_commands_show_lra_by_url(
    tmp_path: Path, shop: MockParticipants, capsys: pytest.CaptureFixture[str]
) -> None:
    log = f"sqlite:///{tmp_path}/log.db"

    async def run_json(command: Callable[..., int], *arguments: str, **options: Any) -> Any:
        coordinator = Coordinator(log, cluster="shop")
        run = partial(command, coordinator, *arguments, as_json=True, **options)
        assert await asyncio.to_thread(run) == 0
        return json.loads(capsys.readouterr().out)

    async with lra_coordinator(tmp_path, log) as lras:
        shop.answers["stock compensate"] = [(503, "")]
        lra, other = await lras.begin(), await lras.begin()
        await lras.join(lra, shop.link("stock", "compensate"))
        assert await lras.cancel(lra) == "Cancelling"
        lists = await run_json(transactions.print_transactions, everything=False, state=None)
        listed = {item["saga"]: item for item in lists["lras"]}
        assert listed.keys() == {lra.rpartition("/")[2], other.rpartition("/")[2]}
        (doing,) = listed[lra.rpartition("/")[2]]["doing"]
        assert doing == f"undo {shop.url}/stock/compensate, failed 1 times"
        for command in (transactions.show_transaction, saga_output.show_saga):
            detail = await run_json(command, lra)
            (step,) = detail["steps"]
            assert detail["state"] == "COMPENSATING" and detail["owner_alive"]
            assert step["compensation"]["failures"][0]["error"] == "compensate: answered 503"
