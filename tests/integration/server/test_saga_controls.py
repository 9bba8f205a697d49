"""Retry, succeed, fail and terminate through the HTTP API, the dashboard's forms and the CLI."""

from __future__ import annotations

import asyncio
import html
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from syncpoint._operations.admin.saga_values import InvalidResult, parse_step_result
from syncpoint._operations.cli import main
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.core.model import (
    AttemptFailed,
    JournalEntry,
    OperationKind,
    ResultSchemaRecorded,
    SagaFinished,
    SagaResumed,
    StepEnded,
    StepFailure,
    StepId,
    StepMarked,
    WriterToken,
)
from syncpoint.saga.journal import codec
from tests.support.operations.dashboard import DashboardHarness
from tests.support.operations.server_app import ServerHarness
from tests.support.saga.journals import JournalFile, returned, started

RESERVE, CHARGE = StepId("reserve:1:0"), StepId("charge:1:0")
REJECTED = AttemptFailed(CHARGE, OperationKind.STEP, StepFailure("HTTPError", "400"))
STUCK = (started("reserve"), StepEnded(RESERVE, returned(), 0), started("charge", pivot=True))
SAGA, URL = "order/1", "/sagas/order%2F1"
RECORDED = {
    "retry": SagaResumed,
    "succeed": StepMarked,
    "fail": StepMarked,
    "terminate": SagaFinished,
}


@pytest.fixture
def journals(tmp_path: Path) -> JournalFile:
    journal_file = JournalFile(tmp_path)
    journal_file.write(SAGA, STUCK, REJECTED)
    return journal_file


@pytest.fixture
async def server(journals: JournalFile, tmp_path: Path) -> AsyncIterator[ServerHarness]:
    coordinator = Coordinator.from_config(journals.config)
    await coordinator.open(sweep=False)
    yield ServerHarness(tmp_path, coordinator, per_second=1e6)
    await coordinator.close()


async def append(server: ServerHarness, *events) -> None:
    """Append an entry as the saga's worker would."""
    log = server.coordinator._require_engine().log
    run = await log.find_saga(SAGA)
    entry = JournalEntry(WriterToken("b" * 16), now_ms(), events)
    data = codec.encode_entry(entry, run=run.start.run, number=run.entries)
    assert await log.append(run.start.run, run.entries, data) == data


async def recorded(journals: JournalFile, kind: type) -> list:
    events = await asyncio.to_thread(journals.events, SAGA)
    return [event for event in events if isinstance(event, kind)]


def confirmation(page: str) -> dict[str, str]:
    """Return the hidden fields of a preview's first action form."""
    form = page.partition('class="act"')[2].partition("</form>")[0]
    fields = re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)">', form)
    return {name: html.unescape(value) for name, value in fields}


@pytest.mark.parametrize("verb", RECORDED)
async def test_api_action_needs_role_reason_and_version(
    server: ServerHarness, journals: JournalFile, verb: str
) -> None:
    lower, role = (Role.APP, Role.OPERATOR) if verb == "retry" else (Role.OPERATOR, Role.RESOLVER)
    url, client = f"/api/v1{URL}/{verb}", server.client(server.token(role))
    request = {"reason": "ticket 7"}
    assert (await server.client(server.token(lower)).post(url, json=request)).status_code == 403
    for invalid in ({}, {"reason": " \n"}, request | {"dry_run": False}):
        assert (await client.post(url, json=invalid)).status_code == 400
    preview = (await client.post(url, json=request)).json()
    assert preview["dry_run"] and "charge" in " ".join(preview["consequences"])
    assert await recorded(journals, RECORDED[verb]) == []

    await append(server, REJECTED)
    done = await client.post(url, json=request | {"version": preview["version"], "dry_run": False})
    assert done.status_code == 200 and len(await recorded(journals, RECORDED[verb])) == 1
    entry = (await server.context.audit.page(None, 2)).entries[1]  # the newest is its outcome
    assert (entry.by, entry.reason) == ("ann", "ticket 7") and entry.action.startswith(verb)


@pytest.mark.parametrize("source", ["dry run", "saga"])
@pytest.mark.parametrize(
    ("event", "status"), [(REJECTED, 200), (StepEnded(CHARGE, returned(), 0), 409)]
)
async def test_version_survives_only_repeated_failures(
    server: ServerHarness, journals: JournalFile, source: str, event: object, status: int
) -> None:
    client, request = server.client(server.token(Role.RESOLVER)), {"reason": "why"}
    url = f"/api/v1{URL}/terminate"
    seen = client.get(f"/api/v1{URL}") if source == "saga" else client.post(url, json=request)
    version = (await seen).json()["version"]
    await append(server, event)
    response = await client.post(url, json=request | {"version": version, "dry_run": False})
    assert response.status_code == status
    assert len(await recorded(journals, SagaFinished)) == (status == 200)


async def test_bulk_retry_selects_failing_sagas_and_survives_their_failures(
    server: ServerHarness, journals: JournalFile
) -> None:
    client, request = server.client(server.token(Role.OPERATOR)), {"reason": "it is back"}
    await asyncio.to_thread(journals.write, "healthy", STUCK)
    preview = (await client.post("/api/v1/sagas/retry", json=request)).json()
    assert [item["target"] for item in preview["planned"]] == [SAGA]
    await append(server, REJECTED)
    await asyncio.to_thread(journals.write, "another healthy one", STUCK)
    confirmed = request | {"version": preview["version"], "dry_run": False}
    assert (await client.post("/api/v1/sagas/retry", json=confirmed)).json()["done"] == 1
    assert len(await recorded(journals, SagaResumed)) == 1


async def test_form_keeps_typed_text_and_result_stays_out_of_audit_log(
    server: ServerHarness, journals: JournalFile
) -> None:
    browser = await server.browser(Role.RESOLVER)
    csrf = (await browser.get(URL)).text.partition('name="csrf" value="')[2].partition('"')[0]
    form = {"csrf": csrf, "step": CHARGE, "reason": '"><i>paid', "result_json": "</textarea>{"}
    rejected = await browser.post(f"{URL}/succeed", data=form)
    assert rejected.status_code == 400 and "line 1, column 1" in rejected.text
    assert "&lt;/textarea&gt;{</textarea>" in rejected.text and "<i>" not in rejected.text

    form["result_json"] = '{\r\n"id": "canary", "amount": 1.10}'
    fields = confirmation((await browser.post(f"{URL}/succeed", data=form)).text)
    stale = await browser.post(f"{URL}/succeed", data=fields | {"version": "c-0"})
    assert stale.status_code == 409 and "canary" in stale.text and "paid" in stale.text
    assert "Done" in (await browser.post(f"{URL}/succeed", data=fields)).text
    (mark,) = await recorded(journals, StepMarked)
    assert (mark.result, mark.reason) == (b'{"id":"canary","amount":1.10}', '"><i>paid')
    assert "canary" not in repr(await server.context.audit.page(None, 50))


async def test_rejected_result_is_explained_but_stays_out_of_audit_log(
    server: ServerHarness, journals: JournalFile
) -> None:
    await append(server, ResultSchemaRecorded("charge", b'{"enum":["paid"]}'))
    version = str((await server.coordinator._require_engine().log.find_saga(SAGA)).entries)
    request = {"reason": "why", "result": "canary", "version": version, "dry_run": False}
    client = server.client(server.token(Role.RESOLVER))
    response = await client.post(f"/api/v1{URL}/succeed", json=request)
    assert response.status_code == 409 and "canary" in response.text
    audit = repr(await server.context.audit.page(None, 50))
    assert "expects a different result" in audit and "canary" not in audit


async def test_unreadable_saga_has_page_and_can_be_terminated(
    server: ServerHarness, journals: JournalFile
) -> None:
    await append(server, StepEnded(StepId("never started"), returned(), 0))
    browser = await server.browser(Role.RESOLVER)
    page = (await browser.get(URL)).text
    assert "journal cannot be read" in page
    assert re.findall(r'<details class="control" id="(\w+)', page) == ["terminate"]
    csrf = page.partition('name="csrf" value="')[2].partition('"')[0]
    preview = await browser.post(f"{URL}/terminate", data={"csrf": csrf, "reason": "damaged"})
    assert "Done" in (await browser.post(f"{URL}/terminate", data=confirmation(preview.text))).text
    assert len(await recorded(journals, SagaFinished)) == 1


async def test_transaction_page_names_the_role_that_is_lacking(tmp_path: Path) -> None:
    dashboard = DashboardHarness(tmp_path)
    await dashboard.coordinator.open(sweep=False)
    transaction = dashboard.leave(dashboard.stock)
    await dashboard.look()
    page = await (await dashboard.server.browser(Role.READER)).get(f"/transactions/{transaction}")
    await dashboard.coordinator.close()
    assert "<b>Retry now</b> needs the role operator; you have the role reader" in page.text


@pytest.mark.parametrize("verb", RECORDED)
def test_cli_action_has_dry_run_and_needs_reason(
    journals: JournalFile, capsys: pytest.CaptureFixture[str], verb: str
) -> None:
    command = ["sagas", verb, SAGA, "--config", str(journals.config)]
    before = journals.events(SAGA)
    assert main(command) == main([*command, "--reason", " "]) == 2
    command += ["--reason", "ticket 7"]
    assert main([*command, "--dry-run", "--json"]) == 0
    preview = json.loads(capsys.readouterr().out)
    assert (preview["dry_run"], preview["recorded"]) == (True, False)
    assert main([*command, "--dry-run"]) == 0
    assert f"\n- {preview['consequences'][0]}\n" in capsys.readouterr().out
    assert journals.events(SAGA) == before
    assert main(command) == 0
    assert any(isinstance(event, RECORDED[verb]) for event in journals.events(SAGA))


def test_cli_succeed_takes_json_result_and_step(
    journals: JournalFile, capsys: pytest.CaptureFixture[str]
) -> None:
    options = ["--config", str(journals.config), "--reason", "paid", "--result"]
    assert main(["sagas", "succeed", SAGA, *options, "{'id': 7}"]) == 2
    assert "double quotes" in capsys.readouterr().err
    assert main(["sagas", "succeed", SAGA, "ship", *options, "7"]) == 4
    assert main(["sagas", "succeed", SAGA, "charge", *options, ' {"id": 7}\n']) == 0
    (mark,) = [event for event in journals.events(SAGA) if isinstance(event, StepMarked)]
    assert (mark.step, mark.result) == (CHARGE, b'{"id":7}')


def test_cli_explains_rejected_result_briefly_and_audits_no_value(
    journals: JournalFile, capsys: pytest.CaptureFixture[str]
) -> None:
    journals.write("other", (*STUCK, ResultSchemaRecorded("charge", b'{"enum":["paid"]}')))
    config = ["--config", str(journals.config)]
    result = json.dumps("canary" * 10_000)
    assert main(["sagas", "succeed", "other", *config, "--reason", "why", "--result", result]) == 4
    error = capsys.readouterr().err
    assert "canary" in error and len(error) < 3000
    stored = b"".join(path.read_bytes() for path in journals.config.parent.rglob("*.*"))
    assert b"expects a different result" in stored and b"canary" not in stored


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (" ", "empty"),
        ("canary", "line 1, column 1"),
        ("\u201ccanary\u201d", "typographic"),
        ("[NaN]", "NaN"),
        ("1e999", "out of range"),
        ('"canary\\ud800"', "invalid character"),
        ('{"canary": 1, "canary": 2}', "same key twice"),
        pytest.param("[" * 100_000, "too deeply", id="nested"),
    ],
)
def test_invalid_result_is_explained_without_quoting_it(text: str, problem: str) -> None:
    with pytest.raises(InvalidResult, match=problem) as raised:
        parse_step_result(text)
    assert "canary" not in str(raised.value)
