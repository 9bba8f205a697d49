"""Pages report what they could not check as unknown, never as absent or healthy."""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from markupsafe import escape

from syncpoint import Coordinator
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import Decision, Verdict, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms, stop_tasks
from tests.support.operations.dashboard import DashboardHarness
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

CLAIMS = {
    "/": "Healthy",
    "/transactions": "Nothing is in flight or in doubt",
    "/needs": "Nothing needs attention",
    "/participants": "0 in doubt",
}


@pytest.fixture
async def dashboard(tmp_path):
    harness = DashboardHarness(tmp_path)
    await harness.coordinator.open(sweep=False)
    harness.server.context.health.unready_reason = ""
    await harness.look()
    yield harness
    await harness.coordinator.close()


async def disconnect(dashboard):
    for participant in (dashboard.stock, dashboard.bins):
        participant.failures["recover"] = 1_000_000
    await dashboard.look()


@pytest.mark.parametrize("fault", ["poll fails", "poll hangs", "participants unreachable"])
async def test_pages_do_not_claim_unchecked_absence(dashboard, fault):
    browser, poller = await dashboard.server.browser(), dashboard.server.context.poller
    for path, claim in CLAIMS.items():
        assert claim in (await browser.get(path)).text
    if fault == "poll fails":
        poller.latest = poller._failed_result("the log does not respond")
    elif fault == "poll hangs":
        poller.latest = msgspec.structs.replace(poller.latest, at_ms=now_ms() - 60_000)
    else:
        await disconnect(dashboard)
    for path, claim in CLAIMS.items():
        page = (await browser.get(path)).text
        assert claim not in page and ">reachable<" not in page and "unknown" in page.lower(), path
    assert "<b>?</b> in doubt" in (await browser.get("/")).text


async def test_blocked_sessions_are_unknown_without_a_report(dashboard):
    transaction = dashboard.leave(dashboard.stock)
    dashboard.bins.failures["recover"] = 1_000_000
    unknown = (await dashboard.get(f"/transactions/{transaction}")).json()["blocked_unknown"]
    assert "does not list" in unknown["stock"] and "cannot be reached" in unknown["bins"]
    page = await (await dashboard.server.browser()).get(f"/transactions/{transaction}")
    assert "blocks no sessions" not in page.text


async def test_unreachable_participant_may_hold_a_missing_or_aborted_transaction(dashboard):
    await disconnect(dashboard)
    missing = await dashboard.get(f"/transactions/{id_floor(now_ms())}")
    assert "bins, stock could not be checked" in missing.json()["detail"]
    engine = dashboard.coordinator._require_engine()
    aborted = engine.ids.generate()
    await engine.log.propose(Proposal(aborted, Decision(Verdict.ABORT, ())))
    text = (await dashboard.get(f"/transactions/{aborted}")).json()["next"]["text"]
    assert "everywhere" not in text and "any branch in bins and stock" in text


async def test_outage_leads_the_banner_and_each_page_prints_its_error_once(dashboard):
    transaction = dashboard.leave(dashboard.stock, dashboard.bins, ago_ms=120_000)
    await dashboard.look()
    dashboard.bins.failures["recover"] = 1_000_000
    await dashboard.look()
    overview = (await dashboard.get("/overview")).json()
    assert [item["name"] for item in overview["alerts"]] == [
        "participant away",
        "in doubt for long",
    ]
    error = escape(overview["participants"][0]["why_away"])
    browser = await dashboard.server.browser()
    for path in ("/locks", "/transactions", f"/transactions/{transaction}"):
        assert (await browser.get(path)).text.count(error) == 1, path


async def test_charts_count_a_short_process_while_a_poll_hangs(dashboard):
    poller = dashboard.server.context.poller
    scanning = asyncio.Event()

    async def hang():
        scanning.set()
        await asyncio.Event().wait()

    poller._poll = hang
    polling = asyncio.create_task(poller.run())
    await scanning.wait()
    async with Coordinator(dashboard.coordinator.log_url, cluster="shop") as short:
        short.measures.deadlocks = 6
        await until(lambda: poller.history.totals["deadlocks"] == 6)
    await stop_tasks([polling])
