"""Bulk actions while sagas change, by the API, the dashboard and the command line."""

from __future__ import annotations

import asyncio
import html
import json
import os
import pty
import re
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from syncpoint._operations.admin import bulk
from syncpoint._operations.admin.interventions import Intervention
from syncpoint._operations.cli import main
from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.api.endpoints import ACTION_ENDPOINTS
from syncpoint._operations.server.api.sagas import SagaFilter, get_saga_reader
from syncpoint._operations.server.dashboard import routes
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.core.model import (
    AttemptFailed,
    CancelRequested,
    JournalEntry,
    JournalEvent,
    OperationKind,
    SagaFinished,
    SagaResumed,
    SagaState,
    StepEnded,
    StepFailure,
    StepId,
    WriterToken,
)
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.listing import SagaSelection
from tests.support.operations.server_app import ServerHarness
from tests.support.saga.journals import JournalFile, returned, started

ERRORS = {"a": "KeyError", "b": "KeyError", "c": "KeyError", "other": "OSError"}


def failed(error: str, message: str = "first") -> AttemptFailed:
    return AttemptFailed(StepId("price:1:0"), OperationKind.STEP, StepFailure(error, message))


@pytest.fixture
def journals(tmp_path: Path) -> JournalFile:
    journal_file = JournalFile(tmp_path)
    for saga, error in ERRORS.items():
        journal_file.write(saga, started("price"), failed(error))
    return journal_file


@pytest.fixture
async def server(journals: JournalFile, tmp_path: Path) -> AsyncIterator[ServerHarness]:
    coordinator = Coordinator.from_config(journals.config)
    await coordinator.open(sweep=False)
    yield ServerHarness(tmp_path, coordinator, per_second=1e6)
    await coordinator.close()


async def append(server: ServerHarness, saga: str, event: JournalEvent) -> None:
    log = server.coordinator._require_engine().log
    run = await log.find_saga(saga)
    entry = JournalEntry(WriterToken("b" * 16), now_ms(), (event,))
    data = codec.encode_entry(entry, run=run.start.run, number=run.entries)
    ended_ms = now_ms() if isinstance(event, SagaFinished) else None
    assert await log.append(run.start.run, run.entries, data, ended_ms=ended_ms) == data


def list_affected(journals: JournalFile, *more: str) -> list[str]:
    last = {saga: journals.events(saga)[-1] for saga in (*ERRORS, *more)}
    return [saga for saga in last if isinstance(last[saga], SagaResumed | CancelRequested)]


def read_fields(page: str, marker: str) -> dict[str, str]:
    form = page.partition(marker)[2].partition("</form>")[0]
    fields = re.findall(r'<input type="hidden" name="([^"]+)" value="([^"]*)">', form)
    return {name: html.unescape(value) for name, value in fields}


@pytest.mark.parametrize("verb", ["retry", "cancel"])
async def test_bulk_action_on_another_daemon_takes_only_unchanged_previewed_sagas(
    server: ServerHarness, journals: JournalFile, tmp_path: Path, verb: str
) -> None:
    client, url = server.client(server.token(Role.RESOLVER)), f"/api/v1/sagas/{verb}"
    request = {"reason": "fixed", "error": "KeyError"}
    preview = (await client.post(url, json=request)).json()
    await append(server, "a", failed("KeyError", "second"))
    await append(server, "b", failed("ValueError"))
    ending = {"reason": "manually"}
    version = (await client.post("/api/v1/sagas/c/terminate", json=ending)).json()["version"]
    ending |= {"version": version, "dry_run": False}
    await client.post("/api/v1/sagas/c/terminate", json=ending)
    await asyncio.to_thread(journals.write, "late", started("price"), failed("KeyError"))

    (tmp_path / "replica").mkdir()
    replica = ServerHarness(tmp_path / "replica", server.coordinator, per_second=1e6)
    client = replica.client(replica.token(Role.RESOLVER))
    request |= {"version": preview["version"], "dry_run": False}
    done = (await client.post(url, json=request)).json()
    assert (done["matching"], done["done"]) == (3, 1)
    assert (done["needless"], done["refused"]) == {"retry": (1, 1), "cancel": (0, 2)}[verb]
    assert done["skipped"] == {"changed after the preview": ["b"], "has ended": ["c"]}
    assert await asyncio.to_thread(list_affected, journals, "late") == ["a"]
    ended, announced = replica.context.audit.read().entries[:2]
    assert (set(announced.targets), ended.targets) == ({"a", "b", "c"}, ("a",))


@pytest.mark.parametrize(("verb", "needless"), [("retry", ["a", "b", "c"]), ("cancel", ["c"])])
async def test_bulk_action_is_needless_for_sagas_that_reached_its_goal_meanwhile(
    server: ServerHarness, verb: str, needless: list[str]
) -> None:
    client = server.client(server.token(Role.RESOLVER))
    url = f"/api/v1/sagas/{verb}"
    preview = (await client.post(url, json={"reason": "fixed"})).json()
    for saga in "abc":
        await append(server, saga, StepEnded(StepId("price:1:0"), returned(), now_ms()))
    await append(server, "a", started("ship"))
    await append(server, "b", SagaFinished(SagaState.COMPLETED, b"1"))
    await append(server, "c", SagaFinished(SagaState.COMPENSATED))

    request = {"reason": "fixed", "version": preview["version"], "dry_run": False}
    done = (await client.post(url, json=request)).json()
    assert [item["target"] for item in done["planned"] if item["needless"]] == needless
    assert (done["done"], done["refused"]) == (1, 3 - len(needless))


async def test_bulk_version_confirms_only_its_own_dry_run(
    server: ServerHarness, journals: JournalFile
) -> None:
    client, request = server.client(server.token(Role.RESOLVER)), {"reason": "fixed"}
    version = (await client.post("/api/v1/sagas/retry", json=request)).json()["version"]
    request |= {"version": version, "dry_run": False}
    assert (await client.post("/api/v1/sagas/cancel", json=request)).status_code == 409
    for change in ({"prefix": "a"}, *({"version": x} for x in ("", "é", "0" * 12, version[:-4]))):
        assert (await client.post("/api/v1/sagas/retry", json=request | change)).status_code == 409
    unexplained = await client.post("/api/v1/sagas/retry", json=request | {"reason": ""})
    assert unexplained.status_code == 400
    assert await asyncio.to_thread(list_affected, journals) == []


async def test_bulk_action_stops_and_reports_when_the_log_fails(server: ServerHarness) -> None:
    action, reader = bulk.BulkAction("", lambda *_: None), await get_saga_reader(server.coordinator)
    request = Intervention("retry", "ann", "fixed")
    await action.collect(bulk.iter_saga_targets(reader, request, SagaSelection()))
    previewed = bulk.parse_version((await action.run()).version, "")

    async def fail(digest: bytes | None) -> None:
        raise LogUnavailable("no answer")

    first, *rest = action.targets
    action.targets[0] = bulk.BulkTarget(first.name, first.id, fail)
    assert (await action.run(previewed)).skipped == {
        "may or may not be done: no answer": [first.name],
        "was not attempted: the log failed": [target.name for target in rest],
    }


async def test_selected_rows_are_previewed_before_the_reason_is_given(
    server: ServerHarness, journals: JournalFile
) -> None:
    assert "checkbox" not in (await (await server.browser()).get("/sagas")).text
    browser = await server.browser(Role.OPERATOR)
    page = (await browser.get("/sagas")).text
    form = read_fields(page, 'id="selected"')
    assert 'formaction="/sagas/resume"' in page and "/sagas/cancel" not in page
    empty = (await browser.post("/sagas/retry", data=form)).text
    assert "No saga is selected" in empty and 'name="version"' not in empty

    boxes = re.findall(r'name="([^"]+)" aria-label="Select (?:a|other)"', page)
    preview = (await browser.post("/sagas/retry", data=form | dict.fromkeys(boxes, "on"))).text
    assert "2 of 2 would be processed" in preview
    await append(server, "a", failed("ValueError"))
    confirmed = read_fields(preview, 'class="act"') | {"reason": "fixed"}
    report = (await browser.post("/sagas/retry", data=confirmed)).text
    assert "1 of 2 were processed" in report and "changed after the preview" in report
    assert await asyncio.to_thread(list_affected, journals) == ["other"]


async def test_slow_bulk_action_shows_progress_and_then_its_report(
    server: ServerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    browser = await server.browser(Role.OPERATOR)
    form = {"csrf": read_fields((await browser.get("/sagas")).text, 'id="selected"')["csrf"]}
    confirmed = read_fields((await browser.post("/sagas/retry", data=form)).text, 'class="act"')
    monkeypatch.setattr(routes, "PROGRESS_SECONDS", 0)
    page = (await browser.post("/sagas/retry", data=confirmed | {"reason": "fixed"})).text
    assert page.index("<progress") < page.index("4 of 4 were processed")
    assert page.count("<main") == page.count("</main>") == 1


def test_command_acts_on_the_sagas_that_match(
    journals: JournalFile, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(*arguments: str) -> tuple[int, str]:
        code = main([*arguments, "--config", str(journals.config)])
        return code, "".join(capsys.readouterr())

    retry = "sagas", "retry", "--reason", "fixed"
    for choice in ((), ("a", "--step", "price"), ("--all", "--prefix", "a")):
        code, text = run(*retry, *choice)
        assert code == 2 and "in one way" in text
    code, text = run(*retry, "--error", "Typo")
    assert code == 5 and "no failing or parked saga matches" in text
    code, text = run(*retry, "--error", "KeyError: first")
    assert code == 2 and "give only its class" in text
    code, text = run(*retry, "--all", "--dry-run")
    assert code == 0 and "4 of 4 sagas would be processed" in text
    code, text = run("sagas", "compensate", "--all", "--reason", "why")
    assert code == 4 and "Skipped 4 (is not parked" in text
    code, text = run(*retry, "--all", "--json")
    assert code == 2 and "Retry 4 of 4 matching sagas?" in text and "add --yes" in text
    assert list_affected(journals) == []

    code, text = run(*retry, "--step", "price", "--error", "KeyError", "--json", "--yes")
    assert code == 0 and sorted(json.loads(text)["sagas"]) == list_affected(journals) == list("abc")
    entries = json.loads(run("audit", "list", "--json")[1])
    (entry,) = (item for item in entries if item["outcome"] == "3 of 3")
    assert (entry["action"], sorted(entry["targets"])) == ("retry-sagas", list("abc"))
    assert entry["target"] == "all with step=price error=KeyError"


def test_no_action_needs_a_version_for_its_dry_run() -> None:
    for action in ACTION_ENDPOINTS:
        required = {x.name for x in msgspec.structs.fields(action.request_type) if x.required}
        assert "version" not in required, action.path


@pytest.mark.parametrize("blank", ["", " \t"])
def test_command_rejects_blank_filter(journals: JournalFile, capsys, blank: str) -> None:
    cancel = ["sagas", "cancel", "--reason", "why", "--config", str(journals.config)]
    for name in SagaFilter.__struct_fields__:
        option = f"--{name.replace('_', '-')}"
        assert main([*cancel, "--step", "price", option, blank]) == 2
        assert f"the filter {option} is empty" in capsys.readouterr().err
    assert list_affected(journals) == []


@pytest.mark.parametrize("blank", ["", " \t"])
async def test_api_and_dashboard_reject_blank_filter(server: ServerHarness, blank: str) -> None:
    client = server.client(server.token(Role.RESOLVER))
    cases = [(action.path, name) for action in ACTION_ENDPOINTS for name in action.filters]
    assert {("/sagas/cancel", "prefix"), ("/transactions/abort", "owner")} <= set(cases)
    for path, name in cases:
        request = {"reason": "why", name: blank}
        for response in (
            await client.post(f"/api/v1{path}", json=request),
            await client.post(f"/api/v1{path}", json=request | {"version": ""}),
            await client.post(f"/api/v1{path}", json=request | {"version": "x", "dry_run": True}),
            await client.post(f"/api/v1{path}", json=request | {name: None}),
            await client.post(path, data=request),
            await client.post(path, data=request | {"version": ""}),
        ):
            assert response.status_code == 400 and f"filter {name} is empty" in response.text


def build_default_request(document: dict[str, Any], path: str) -> dict[str, Any]:
    """Return what a generated client sends if its caller gives only the reason."""
    body = document["paths"][f"/api/v1/{path}"]["post"]["requestBody"]
    schema = body["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]
    fields = document["components"]["schemas"][schema]["properties"]
    return {name: field.get("default") for name, field in fields.items()} | {"reason": "why"}


async def test_generated_client_selects_nothing_with_its_defaults(server: ServerHarness) -> None:
    surface = json.loads((Path(__file__).parents[2] / "released/0.9.0/surface.json").read_bytes())
    client = server.client(server.token(Role.RESOLVER))
    for document in (surface["daemon"]["api"], (await client.get("/api/v1/openapi.json")).json()):
        for path in ("transactions/abort", "sagas/cancel"):
            request = build_default_request(document, path)
            response = await client.post(f"/api/v1/{path}", json=request)
            assert response.status_code == 400 and "or omit it" in response.text


async def test_generated_client_may_send_null_for_unused_filters(
    server: ServerHarness, journals: JournalFile
) -> None:
    client = server.client(server.token(Role.RESOLVER))
    document = (await client.get("/api/v1/openapi.json")).json()
    for path, chosen in (
        ("transactions/abort", {"older_than": 60}),
        ("sagas/cancel", {"error": "KeyError"}),
    ):
        request = build_default_request(document, path) | chosen
        preview = await client.post(f"/api/v1/{path}", json=request)
        assert preview.status_code == 200, preview.text
        request["dry_run"] = False
        assert (await client.post(f"/api/v1/{path}", json=request)).is_client_error
        request["version"] = preview.json()["version"]
        assert (await client.post(f"/api/v1/{path}", json=request)).status_code == 200
    assert await asyncio.to_thread(list_affected, journals) == list("abc")


async def test_dashboard_form_omits_unused_filters(server: ServerHarness) -> None:
    client = await server.browser(Role.RESOLVER)
    page = (await client.get("/sagas?error=KeyError&prefix=")).text
    fields = read_fields(page, "unfinished sagas that match")
    assert "3 of 3 would be" in (await client.post("/sagas/cancel", data=fields)).text


@pytest.mark.parametrize(
    ("options", "answer", "affected"),
    [((), b"\n", ""), ((), b"y\n", "abc"), (("--yes",), b"", "abc")],
)
def test_command_asks_on_a_terminal(journals: JournalFile, options, answer, affected) -> None:
    command = [sys.executable, "-m", "syncpoint", "sagas", "cancel", "--error", "KeyError"]
    command += ["--reason", "why", "--config", str(journals.config), *options]
    terminal, child = pty.openpty()
    environment = os.environ | {"TERM": "dumb"}  # progress bars would fill the terminal's buffer
    process = subprocess.Popen(command, stdin=child, stdout=child, stderr=child, env=environment)
    os.close(child)
    try:
        output = b""
        while (b"Cancel 3 of 3 matching sagas? [y/N]" if answer else b"processed") not in output:
            output += os.read(terminal, 4096)
        journals.write("late", started("price"), failed("KeyError"))
        os.write(terminal, answer)
        assert process.wait() == (0 if affected else 1)
    finally:
        process.kill()
        process.wait()
        os.close(terminal)
    assert list_affected(journals, "late") == list(affected)


async def test_state_without_a_word_does_not_select_every_saga(server: ServerHarness) -> None:
    """A script's `"${FIRST}_${SECOND}"` leaves only the separator if both variables are unset."""
    client = server.client(server.token(Role.RESOLVER))
    response = await client.post("/api/v1/sagas/cancel", json={"state": "_", "reason": "why"})
    assert response.status_code == 400
    assert "use one of" in response.text
