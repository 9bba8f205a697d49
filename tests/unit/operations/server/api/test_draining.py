"""Draining: which order a member applies, what may still start, and the dashboard pages."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from syncpoint import __version__
from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.api import members
from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.coordinator.members.base import DrainOrder, Heartbeat
from syncpoint.coordinator.members.drain import DrainState
from syncpoint.coordinator.members.releases import describe_release
from syncpoint.coordinator.metrics import Metrics
from syncpoint.coordinator.model import MemberId
from tests.support.operations.dashboard import DashboardHarness
from tests.support.saga.ordering import Order, Shop
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

HERE, THERE, ELSEWHERE = (MemberId(letter * 16) for letter in "abc")
DRAIN = DrainOrder(1, True, "ann", "a new release", 0)


def test_concurrent_drain_orders_apply_one_and_confirm_both() -> None:
    other = DrainOrder(1, False, "bob", "it is needed", 0)
    duty, ann, bob = DrainState(HERE), DrainState(THERE), DrainState(ELSEWHERE)
    ann.issued_orders[HERE], bob.issued_orders[HERE] = DRAIN, other
    responses = {
        THERE: Heartbeat(0, 1, orders=ann.issued_orders),
        ELSEWHERE: Heartbeat(0, 1, orders=bob.issued_orders),
    }
    assert duty.update(responses)
    assert duty.current_order in (DRAIN, other)
    assert not duty.update(responses), "it has obeyed already"
    for order in (ann, bob):
        assert not order.update({HERE: Heartbeat(0, 1)}) and order.issued_orders, (
            "it has not answered yet"
        )
        assert (
            not order.update({HERE: Heartbeat(0, 2, drain_order=duty.current_order)})
            and not order.issued_orders
        )


def test_drain_order_to_dead_member_is_dropped() -> None:
    duty = DrainState(THERE)
    duty.issued_orders[HERE] = DRAIN
    duty.update({THERE: Heartbeat(0, 1)})
    assert not duty.issued_orders


async def test_running_saga_continues_while_new_ones_are_rejected() -> None:
    shop = Shop()
    async with shop.coordinator:
        shop.held["reserve"] = asyncio.Event()
        handle = await shop.place_order.start(Order("ada"))
        await until(lambda: shop.did)
        engine = shop.coordinator._require_engine()
        engine.cluster.drain_state.issued_orders[engine.member] = DRAIN
        await until(lambda: shop.coordinator.is_drained)
        with pytest.raises(TransactionAborted, match=r"ann has drained .*a new release") as raised:
            await shop.place_order.start(Order("bob"))
        assert raised.value.retryable
        with pytest.raises(TransactionAborted, match="the block cannot begin here"):
            async with shop.coordinator.transaction():
                pass
        shop.held["reserve"].set()  # the step after it is a transaction
        assert await handle.result() == "receipt for 1.5 kg"


@pytest.fixture
async def place(tmp_path: Path) -> AsyncIterator[DashboardHarness]:
    dashboard = DashboardHarness(tmp_path)
    await dashboard.coordinator.open(sweep=False)
    yield dashboard
    await dashboard.coordinator.close()


async def test_member_is_drained_and_resumed_from_dashboard(
    place: DashboardHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(members, "CONFIRM_TIMEOUT", 100)
    await place.look()
    member = place.coordinator._require_engine().member
    browser = await place.server.browser(Role.OPERATOR)
    assert f'href="/members/{member}"' in (await browser.get("/members")).text
    for action, message, drained in (
        ("drain", "is draining, with", True),
        ("resume", "begins transactions again", False),
    ):
        page = (await browser.get(f"/members/{member}")).text
        form = dict(re.findall(r'name="(csrf|version)" value="([^"]*)"', page))
        path = f"/members/{member}/{action}"
        assert f'formaction="{path}"' in page
        preview = await browser.post(path, data=form | {"reason": "a new release"})
        assert "Nothing has been changed yet" in preview.text
        assert place.coordinator.is_drained is not drained
        sure = form | {"reason": "a new release", "dry_run": "false"}
        assert message in (await browser.post(path, data=sure)).text
        assert place.coordinator.is_drained is drained
    (_, line) = (await place.get("/audit", limit=2)).json()["entries"]
    assert (line["action"], line["target"]) == ("resume-member", member)


async def test_release_is_shown_in_api_pages_and_metrics(place: DashboardHarness) -> None:
    release = __version__
    await place.look()
    browser = await place.server.browser(Role.READER)
    path = f"/members/{place.coordinator._require_engine().member}"
    assert (await place.get(path)).json()["release"] == release
    assert f'"Release">{release}<' in (await browser.get("/members")).text
    assert f"<dd>{release}</dd>" in (await browser.get(path)).text
    samples = {
        sample.name: sample.value
        for family in Metrics(place.coordinator).collect()
        for sample in family.samples
        if sample.labels == {"release": release}
    }
    assert samples == {"syncpoint_build_info": 1, "syncpoint_cluster_members": 1}
    assert describe_release(Heartbeat(clock_ms=0, count=0)) == "unknown"


async def test_daemon_and_unknown_member_cannot_be_drained(place: DashboardHarness) -> None:
    engine = place.coordinator._require_engine()
    body = {"reason": "a new release", "version": "0", "dry_run": False}
    response = await place.post(f"/members/{ELSEWHERE}/drain", body)
    assert response.status_code == 404
    assert (await place.post(f"/members/{engine.member}/resume", body)).status_code == 409
    engine.reporter.is_daemon = True
    await engine.members.send_heartbeat(engine.cluster.build_heartbeat())
    response = await place.post(f"/members/{engine.member}/drain", body)
    assert response.status_code == 409 and "stop its process" in response.json()["next_step"]
    assert (await place.get(f"/members/{engine.member}")).json()["options"] == []
