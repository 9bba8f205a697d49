"""Bulk saga actions through the HTTP API and the dashboard, on a SQLite log."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import quote

import msgspec
import pytest

from syncpoint._operations.admin.transaction_views import ClusterSnapshot
from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.api.members import list_members
from syncpoint._operations.server.api.schemas import MemberWorkState
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.members.base import DrainOrder, Heartbeat
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.core.model import (
    CancelRequested,
    EventAwaited,
    EventSent,
    ProgressReported,
    SagaIdle,
    SagaParked,
    SagaResumed,
    StepEnded,
    StepId,
    StepResult,
)
from syncpoint.saga.serialization.values import encode_schema
from tests.support.operations.server_app import ServerHarness
from tests.support.saga.journals import OWNER, JournalFile, started

PARKED = [f"order/{number}" for number in range(3)]


@pytest.fixture
def journals(tmp_path: Path) -> JournalFile:
    journal_file = JournalFile(tmp_path)
    for saga in PARKED:
        journal_file.write(saga, started("reserve"), SagaParked("the saga function has changed"))
    journal_file.write("runs", started("reserve"))
    return journal_file


@pytest.fixture
async def server(journals: JournalFile, tmp_path: Path) -> AsyncIterator[ServerHarness]:
    coordinator = Coordinator.from_config(journals.config)
    await coordinator.open(sweep=False)
    yield ServerHarness(tmp_path, coordinator, per_second=1e6)
    await coordinator.close()


async def test_bulk_resume_matches_preview(server: ServerHarness, journals: JournalFile) -> None:
    operator = server.client(server.token(Role.OPERATOR))
    request = {"state": "parked", "reason": "the old function is back"}

    async def resume(**more: object) -> dict[str, object]:
        response = await operator.post("/api/v1/sagas/resume", json=request | more)
        return {"status": response.status_code, **response.json()}

    preview = await resume()
    assert (preview["matching"], preview["done"], preview["dry_run"]) == (3, 3, True)
    await asyncio.to_thread(journals.write, "late", started("reserve"), SagaParked("a bug"))
    assert (await resume(version=preview["version"], dry_run=False))["done"] == 3
    assert isinstance((await asyncio.to_thread(journals.events, "late"))[-1], SagaParked)

    version = (await resume())["version"]
    assert (await resume(version=version, dry_run=False))["done"] == 1
    for saga in (*PARKED, "late"):
        assert isinstance((await asyncio.to_thread(journals.events, saga))[-1], SagaResumed)
    assert (await resume())["matching"] == 0
    written = [
        (item.by, item.reason) for item in (await server.context.audit.page(None, 50)).entries
    ]
    assert ("ann", request["reason"]) in written


async def test_bulk_cancel_continues_past_rejected_sagas(
    server: ServerHarness, journals: JournalFile
) -> None:
    browser = await server.browser(Role.RESOLVER)
    page = await browser.get("/sagas")
    assert "Act on all unfinished sagas" in page.text
    csrf = page.text.partition('name="csrf" value="')[2].partition('"')[0]
    preview = await browser.post("/sagas/cancel", data={"csrf": csrf, "reason": "sold out"})
    assert "1 of 4 would be processed; 3 rejected" in preview.text
    assert f'href="/sagas/{PARKED[0].replace("/", "%2F")}"' in preview.text
    version = preview.text.partition('name="version" value="')[2].partition('"')[0]
    done = await browser.post(
        "/sagas/cancel",
        data={"csrf": csrf, "reason": "sold out", "version": version, "dry_run": "false"},
    )
    assert "1 of 4 were processed" in done.text
    assert isinstance((await asyncio.to_thread(journals.events, "runs"))[-1], CancelRequested)


async def test_bulk_resume_counts_unaffected_sagas_separately(server: ServerHarness) -> None:
    resolver = server.client(server.token(Role.RESOLVER))
    preview = (await resolver.post("/api/v1/sagas/resume", json={"reason": "why"})).json()
    assert (preview["matching"], preview["done"], preview["needless"]) == (4, 3, 1)
    messages = {item["target"]: item["said"] for item in preview["planned"]}
    assert messages["runs"] == "saga runs is not parked: there is nothing to resume"
    assert messages[PARKED[0]] == f"saga {PARKED[0]} would be resumed"

    browser = await server.browser(Role.RESOLVER)
    csrf = (await browser.get("/sagas")).text.partition('name="csrf" value="')[2].partition('"')[0]
    page = await browser.post("/sagas/resume", data={"csrf": csrf, "reason": "why"})
    assert "3 of 4 would be processed; 1 need no action." in page.text


async def test_bulk_resume_continues_past_unreadable_journal(
    server: ServerHarness, journals: JournalFile
) -> None:
    never_began = StepEnded(StepId("reserve:1:0"), StepResult(b"1"), 0)
    await asyncio.to_thread(journals.write, "odd", never_began)
    operator = server.client(server.token(Role.OPERATOR))
    preview = (await operator.post("/api/v1/sagas/resume", json={"reason": "why"})).json()
    assert (preview["done"], preview["refused"]) == (3, 1)


@pytest.mark.parametrize("field", ["limit", "after", "ended"])
async def test_bulk_action_rejects_paging_fields(server: ServerHarness, field: str) -> None:
    operator = server.client(server.token(Role.OPERATOR))
    response = await operator.post("/api/v1/sagas/resume", json={"reason": "why", field: 1})
    assert response.status_code == 400 and f"`{field}`" in response.json()["detail"]


async def test_saga_id_with_special_characters_has_page(
    server: ServerHarness, journals: JournalFile
) -> None:
    odd = "two\nlines/?#%\n"
    await asyncio.to_thread(journals.write, odd, started("reserve"))
    reader = server.client(server.token(Role.READER))
    response = await reader.get(f"/api/v1/sagas/{quote(odd, safe='')}")
    assert response.status_code == 200 and response.json()["saga"] == odd


async def test_bidi_and_control_characters_are_escaped(
    server: ServerHarness, journals: JournalFile
) -> None:
    odd = "a\u202eb\x1b\nשלם"
    await asyncio.to_thread(journals.write, odd, started("reserve"), SagaParked("\u2066why"))
    browser = await server.browser(Role.OPERATOR)
    for path in ("/sagas", f"/sagas/{quote(odd, safe='')}"):
        page = (await browser.get(path)).text
        assert r"a\u202eb\x1b\nשלם" in page and r"\u2066why" in page
        assert not {"\u202e", "\u2066", "\x1b"} & set(page)
    csrf = page.partition('name="csrf" value="')[2].partition('"')[0]
    form = {"csrf": csrf, "reason": "why\u202e", "state": "parked"}
    preview = await browser.post("/sagas/resume", data=form)
    assert r"Your reason: <b>why\u202e</b>" in preview.text
    assert 'name="reason" value="why\u202e"' in preview.text, "the form must bring it back whole"


async def test_saga_list_pagination(server: ServerHarness) -> None:
    reader = server.client(server.token(Role.READER))
    page = (await reader.get("/api/v1/sagas?limit=3")).json()
    rest = (await reader.get(f"/api/v1/sagas?after={page['after']}")).json()
    assert [item["saga"] for item in rest["sagas"]] == ["runs"]
    response = await reader.get("/api/v1/sagas?after=zzz")
    assert response.status_code == 400 and "after" in response.json()["detail"]


async def test_member_with_sagas_is_not_drained(server: ServerHarness) -> None:
    drained = Heartbeat(now_ms() - 60_000, 1, drain_order=DrainOrder(1, drains=True))
    snapshot = ClusterSnapshot(members={OWNER: drained})
    poller = server.context.poller
    poll_result = msgspec.structs.replace(await poller._poll(), snapshot=snapshot)
    (member,) = list_members(server.coordinator, poll_result)
    assert (member.work, member.sagas) == (MemberWorkState.DRAINING, 1)
    assert member.clock_seconds <= -60, "it is told by the present, not by the latest look"
    (member,) = list_members(
        server.coordinator, msgspec.structs.replace(poll_result, sagas=Counter())
    )
    assert member.work is MemberWorkState.DRAINED


async def test_bulk_action_rejects_unknown_state(server: ServerHarness) -> None:
    operator = server.client(server.token(Role.OPERATOR))
    response = await operator.post("/api/v1/sagas/resume", json={"state": "x", "reason": "why"})
    assert (response.status_code, response.json()["detail"]) == (400, "state is 'x'")


async def test_send_event_by_api_and_dashboard(
    server: ServerHarness, journals: JournalFile
) -> None:
    awaited = EventAwaited(StepId("event:approved:0"), "approved", encode_schema(dict[str, str]))
    waits = (ProgressReported(b'"in the <b>office</b>"'), awaited, SagaIdle(("approved",)))
    await asyncio.to_thread(journals.write, "42", waits)
    reader, service = (server.client(server.token(item)) for item in (Role.READER, Role.APP))
    event = {"event": "approved", "value": {"by": "ada"}, "key": "7"}
    url = "/api/v1/sagas/42/send"
    assert (await reader.post(url, json=event)).status_code == 403
    for expected in (
        "saga 42 will receive the event approved",
        "saga 42 has already received this event approved",
    ):
        assert (await service.post(url, json=event)).json()["said"] == expected
    for wrong, status in (
        ({"value": {"by": 7}, "key": "8"}, 409),
        ({"value": "no"}, 409),
        ({"event": ""}, 400),
        ({"reson": "x"}, 400),
    ):
        assert (await service.post(url, json=event | wrong)).status_code == status
    assert (await service.post("/api/v1/sagas/43/send", json=event)).status_code == 404
    (line,) = (await reader.get("/api/v1/sagas/42")).json()["line"]["events"]
    assert (line["name"], line["value"], line["by"]) == ("approved", "shown to operators", "ann")

    browser = await server.browser(Role.OPERATOR)
    page = (await browser.get("/sagas/42")).text
    assert "in the &lt;b&gt;office&lt;/b&gt;" in page and "waits for event approved" in page
    fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)">', page))
    form = fields | {"event": "approved", "text": '{"by": "eve"}', "reason": "she called"}
    assert "Preview" in (await browser.post("/sagas/42/send", data=form)).text
    for _ in range(2):  # the button is pressed twice
        done = await browser.post("/sagas/42/send", data=form | {"dry_run": "false"})
        assert "Done" in done.text
    written = await asyncio.to_thread(journals.events, "42")
    sent = [item.value for item in written if isinstance(item, EventSent)]
    assert sent == [b'{"by":"ada"}', b'{"by":"eve"}']
