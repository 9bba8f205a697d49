"""The HTTP API on an in-memory coordinator: pagination, actions and invalid input."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NoReturn

import pytest

from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.monitor.poller import ClusterPoller
from syncpoint.coordinator.log.base import CompletionRecord, Incident, Proposal
from syncpoint.coordinator.model import (
    ABORT,
    BranchOutcome,
    BranchOutcomeKind,
    Decision,
    Verdict,
    id_floor,
)
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.sanitize import escape_text
from tests.support.operations.dashboard import DEAD, DashboardHarness
from tests.support.operations.server_app import TERMINAL
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

MANY = 5_000


@pytest.fixture
async def place(tmp_path: Path) -> AsyncIterator[DashboardHarness]:
    dashboard = DashboardHarness(tmp_path)
    await dashboard.coordinator.open(sweep=False)
    dashboard.server.context.health.unready_reason = ""
    yield dashboard
    await dashboard.coordinator.close()


async def test_pagination_lists_each_transaction_once_under_churn(place: DashboardHarness) -> None:
    in_doubt = [place.leave(place.stock, ago_ms=MANY - item + 5_000) for item in range(MANY)]
    both = place.leave(place.stock, place.bins)
    await place.look()
    listed: list[str] = []
    after: str | None = ""
    while after is not None:
        page = (await place.get("/transactions", after=after, limit=500)).json()
        listed += [item["transaction"] for item in page["transactions"]]
        after = page["after"]
        place.stock.prepared.pop(next(iter(place.stock.prepared)))  # behind the page that was read
        await place.look()
    assert listed == [*in_doubt, both]

    page = (await place.get("/transactions", participant="bins")).json()
    assert [item["transaction"] for item in page["transactions"]] == [both]
    assert page["matching"] == 1 and page["counts"]["in-doubt"] > 1
    for query in ({"older_than": 3600}, {"owner": "e" * 16}, {"state": "needs-person"}):
        assert (await place.get("/transactions", **query)).json()["matching"] == 0


async def test_finished_transactions_are_listed_by_outcome_newest_first(
    place: DashboardHarness,
) -> None:
    log = (
        place.coordinator._require_engine().log
    )  # a new log rejects transactions older than itself
    committed = []
    for number in range(30):
        participant = place.bins if number % 3 else place.stock
        transaction = place.leave(participant, ago_ms=-1_000 * (number + 1))
        (branch,) = participant.prepared.values()
        participant.prepared.clear()
        if number % 5 == 0:
            await log.propose(Proposal(transaction, ABORT))
            continue
        await log.propose(Proposal(transaction, Decision(Verdict.COMMIT, (branch,))))
        await log.finish([CompletionRecord(transaction, branch.id)])
        committed.append(transaction)
    await place.look()
    listed: list[str] = []
    after: str | None = ""
    while after is not None:
        page = (await place.get("/transactions", state="committed", after=after, limit=7)).json()
        listed += [item["transaction"] for item in page["transactions"]]
        after = page["after"]
    assert listed == committed[::-1]
    assert page["transactions"][-1]["owner"] == DEAD and page["matching"] is None
    aborted = (await place.get("/transactions", state="aborted")).json()["transactions"]
    assert {item["phase"] for item in aborted} == {"aborted"} and len(aborted) == 6
    some = (await place.get("/transactions", state="finished", participant="stock")).json()
    assert {item["branches"][0]["participant"] for item in some["transactions"]} == {"stock"}
    browser = await place.server.browser()
    assert committed[-1] in (await browser.get("/transactions?state=committed")).text


async def test_abort_requires_reason_and_current_version(place: DashboardHarness) -> None:
    here = place.coordinator._require_engine().member
    transaction = place.leave(place.stock, place.bins, member=here)
    resolve, version = f"/transactions/{transaction}/resolve", await place.version(transaction)
    body = {"verb": "abort", "reason": "it hangs", "version": version}

    preview = (await place.post(resolve, body)).json()
    assert preview["dry_run"] and "abort would be proposed" in preview["said"]
    assert len(place.stock.prepared) == 1, "a dry run changed something"
    for wrong, status in (
        ({"reason": " "}, 400),
        ({"reason": "why " * 300}, 400),
        ({"version": "old"}, 409),
        ({"verb": "x"}, 400),
    ):
        response = await place.post(resolve, {**body, "dry_run": False, **wrong})
        assert response.status_code == status and response.json()["next_step"]
    assert len(place.stock.prepared) == 1
    refused = (await place.get("/audit", limit=1)).json()["entries"][0]["outcome"]
    assert refused.startswith("refused: resolve x: a transaction can only be proposed for abort")

    retry = await place.post(
        f"/transactions/{transaction}/retry", body_without_verb(body, dry_run=False)
    )
    assert retry.status_code == 409 and "may still commit" in retry.json()["detail"]
    assert (await place.post(resolve, {**body, "dry_run": False})).status_code == 200
    assert not place.stock.prepared and not place.bins.prepared
    entries = (await place.get("/audit", limit=2)).json()["entries"]
    assert {(item["by"], item["action"]) for item in entries} == {("ann", "resolve")}
    assert entries[1]["reason"] == "it hangs" and "rolled back" in entries[0]["outcome"]


def body_without_verb(body: dict[str, Any], **changed: Any) -> dict[str, Any]:
    """Return the body for the other actions, which take no `verb`."""
    return {name: value for name, value in body.items() if name != "verb"} | changed


async def test_bulk_retry_matches_its_preview(place: DashboardHarness) -> None:
    in_doubt = {place.leave(place.stock) for _ in range(20)}
    other = place.leave(place.bins)
    await place.look()
    body = {"participant": "stock", "reason": "the host is gone"}
    preview = (await place.post("/transactions/retry", body, Role.OPERATOR)).json()
    assert {item["target"] for item in preview["planned"]} == in_doubt
    assert (preview["matching"], preview["done"], len(place.stock.prepared)) == (20, 20, 20)

    body |= {"version": preview["version"], "dry_run": False}
    late = place.leave(place.stock)
    await place.look()
    done = (await place.post("/transactions/retry", body)).json()
    assert (done["done"], done["refused"]) == (20, 0)
    (left,) = place.stock.prepared
    assert late in left and other in next(iter(place.bins.prepared))
    again = (await place.post("/transactions/retry", body)).json()
    assert again["done"] == 0 and set(again["skipped"]["has finished"]) == in_doubt
    ended, announced = place.server.context.audit.read().entries[2:4]
    assert announced.target == "all with participant=stock" and not announced.outcome
    assert set(announced.targets) == in_doubt == set(ended.targets) and ended.outcome == "20 of 20"


@pytest.mark.parametrize("verb", ["abort", "forget"])
async def test_bulk_action_scans_as_often_for_many_transactions_as_for_one(
    place: DashboardHarness, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    log, scan, scans = place.coordinator._require_engine().log, place.stock.recover, []

    def count_scan(*arguments: Any) -> Any:
        scans[-1] += 1
        return scan(*arguments)

    for count in (1, 12):
        for _ in range(count):
            place.leave(place.stock)
            if verb == "forget":
                gid, kind = place.stock.prepared.popitem()[0], BranchOutcomeKind.HEURISTIC_ROLLBACK
                await log.report(Incident(gid, "stock", kind, gid, now_ms()))
        await place.look()
        scans.append(0)
        with monkeypatch.context() as patch:
            patch.setattr(place.stock, "recover", count_scan)
            body: dict[str, Any] = {"reason": "the host is gone"}
            version = (await place.post(f"/transactions/{verb}", body)).json()["version"]
            body |= {"version": version, "dry_run": False}
            assert (await place.post(f"/transactions/{verb}", body)).json()["done"] == count
        assert not place.stock.prepared and not await log.incidents()
    assert 0 < scans[0] == scans[1]


async def test_bulk_action_lists_transactions_under_their_common_reason(
    place: DashboardHarness,
) -> None:
    here = place.coordinator._require_engine().member
    running = {place.leave(place.stock, ago_ms=5_000, member=here) for _ in range(3)}
    await place.look()
    skipped = (await place.post("/transactions/retry", {"reason": "stuck"})).json()["skipped"]
    assert [set(targets) for targets in skipped.values()] == [running]


async def test_poll_before_the_coordinator_opens_is_not_a_failure(tmp_path: Path) -> None:
    poller = ClusterPoller(DashboardHarness(tmp_path).coordinator)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(poller.run(), 1)
    assert poller.latest.problem == "the first poll has not completed yet"


async def test_incidents_are_grouped_by_kind_and_participant(place: DashboardHarness) -> None:
    kind = BranchOutcomeKind.HEURISTIC_ROLLBACK
    for at_ms, participant in enumerate([place.stock] * 3 + [place.bins], now_ms()):
        place.leave(participant)
        gid = participant.prepared.popitem()[0]
        await place.coordinator._require_engine().log.report(
            Incident(gid, participant.name, kind, gid, at_ms)
        )
    await place.look()
    groups = (await place.get("/overview")).json()["groups"]
    found = [(g["participant"], g["count"], g["last_ms"] - g["first_ms"]) for g in groups]
    assert found == [("stock", 3, 2), ("bins", 1, 0)]
    needs = (await place.get("/needs", group=groups[0]["id"])).json()["needs"]
    assert len(needs) == 3 and needs[0] == groups[0]["example"]


async def test_search_finds_transaction_by_id_prefix(place: DashboardHarness) -> None:
    transaction, _ = (place.leave(place.stock, ago_ms=hours * 3_600_000) for hours in (1, 2))
    await place.look()
    matches = (await place.get("/search", q=transaction[:13])).json()["matches"]
    assert [match["id"] for match in matches] == [transaction]


async def test_heuristic_outcome_is_reported_and_acknowledged(place: DashboardHarness) -> None:
    transaction = place.leave(place.stock)
    gid = place.stock.prepared.popitem()[0]
    kind = BranchOutcomeKind.HEURISTIC_ROLLBACK
    incident = Incident(gid, "stock", kind, "somebody typed ROLLBACK PREPARED", now_ms())
    await place.coordinator._require_engine().log.report(incident)
    await place.look()
    (need,) = (await place.get("/needs")).json()["needs"]
    assert (need["kind"], need["subject"], need["where"]) == (kind, transaction, "stock")
    overview = (await place.get("/overview")).json()
    assert not overview["healthy"] and overview["counts"]["in-doubt"] == 0
    assert [item["in_doubt"] for item in overview["participants"]] == [0, 0]
    detail = (await place.get(f"/transactions/{transaction}")).json()
    assert [item["action"] for item in detail["options"]] == ["forget"]
    body = {"reason": "mended", "version": detail["version"], "dry_run": False}
    assert (await place.post(f"/transactions/{transaction}/forget", body)).status_code == 200
    await place.look()
    assert (await place.get("/needs")).json()["needs"] == []
    (decision,) = (await place.get(f"/transactions/{transaction}")).json()["words"]
    assert (decision["by"], decision["reason"]) == ("ann", "mended")


async def test_unreachable_participant_makes_overview_unhealthy(place: DashboardHarness) -> None:
    place.leave(place.stock)
    await place.look()
    assert (await place.get("/transactions")).json()["unreachable"] == {}
    place.stock.failures["recover"] = 1_000_000
    await place.look()
    listing = (await place.get("/transactions")).json()
    assert "does not answer" in listing["unreachable"]["stock"]
    overview = (await place.get("/overview")).json()
    assert not overview["healthy"]
    assert [item["name"] for item in overview["alerts"]] == ["participant away"]


async def test_participant_name_is_not_repeated_in_messages(
    place: DashboardHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    transaction = place.leave(place.stock)
    place.stock.endings["rollback"] = BranchOutcome(
        BranchOutcomeKind.HEURISTIC_COMMIT, "it was typed"
    )
    body = {"reason": "why", "version": await place.version(transaction), "dry_run": False}
    logger, timelines = logging.getLogger("syncpoint"), place.server.context.poller.timelines
    logger.addHandler(timelines)
    try:
        await place.post(f"/transactions/{transaction}/retry", body)
    finally:
        logger.removeHandler(timelines)
    events = {(item.by, item.text) for item in timelines.get_events(transaction)}
    assert ("stock", "ended with a heuristic commit: it was typed") in events

    async def refuse() -> NoReturn:
        raise ConnectionError("bins cannot be reached: refused")

    monkeypatch.setattr(place.bins, "recover", refuse)
    await place.look()
    texts = [item["text"] for item in (await place.get("/overview")).json()["alerts"]]
    assert "bins cannot be reached: refused" in texts


async def test_pagination_parameters_are_validated(place: DashboardHarness) -> None:
    for query in ({}, {"state": "committed"}):
        response = await place.get("/transactions", after="zzz", **query)
        assert response.status_code == 400 and "after" in response.json()["detail"]
    for field in ("limit", "after"):
        response = await place.post("/transactions/retry", {"reason": "why", field: 1})
        assert response.status_code == 400 and f"`{field}`" in response.json()["detail"]


async def test_responses_escape_terminal_control_characters(place: DashboardHarness) -> None:
    odd = "\x9b2J\u202e"  # control characters that a terminal would interpret
    await place.server.folder.audit.record(TERMINAL, "abort", odd)
    audit, missing = await place.get("/audit"), await place.get(f"/members/{odd}")
    assert audit.json()["entries"][0]["target"] == odd and odd in missing.json()["detail"]
    assert escape_text(audit.text + missing.text) == audit.text + missing.text


async def test_daemon_reports_unavailable_log(tmp_path: Path) -> None:
    dashboard = DashboardHarness(tmp_path)
    dashboard.server.context.health.unready_reason = "etcd does not answer"
    for path in ("/overview", "/transactions", "/members", "/needs"):
        assert (await dashboard.get(path)).status_code == 200
    assert not (await dashboard.get("/overview")).json()["healthy"]
    for path in (f"/transactions/{id_floor(now_ms())}", "/sagas", "/sagas/x"):
        response = await dashboard.get(path)
        assert (response.status_code, bool(response.json()["next_step"])) == (503, True)
        assert response.json()["detail"] == "etcd does not answer"


async def test_bulk_action_from_filter_page_shows_preview(place: DashboardHarness) -> None:
    for _ in range(3):
        place.leave(place.stock)
    await place.look()
    browser = await place.server.browser(Role.OPERATOR)
    page = await browser.get("/transactions?participant=stock")
    assert "Act on all 3 that match" in page.text and "Abort" not in page.text
    form = {
        "csrf": hidden_field(page.text, "csrf"),
        "participant": "stock",
        "reason": "it <b>hangs</b>",
    }
    preview = await browser.post("/transactions/retry", data=form)
    assert "3 of 3 would be processed" in preview.text and "<b>hangs" not in preview.text
    assert 'href="/transactions?participant=stock">Back without changes' in preview.text
    assert len(place.stock.prepared) == 3
    fields = {name: hidden_field(preview.text, name) for name in ("csrf", "version", "dry_run")}
    done = await browser.post("/transactions/retry", data=form | fields)
    assert "3 of 3 were processed" in done.text and not place.stock.prepared
    forged = await browser.post("/transactions/retry", data=form | fields | {"csrf": "x"})
    assert forged.status_code == 403
    (back,) = re.findall(r'href="([^"]+)">Back', forged.text)
    assert forged.url.join(back).path == "/transactions"


def hidden_field(page: str, name: str) -> str:
    """The value of a hidden field."""
    match = re.search(rf'name="{name}" value="([^"]+)"', page)
    assert match, name
    return match[1]
