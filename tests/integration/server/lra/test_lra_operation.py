"""The LRA coordinator in production: conflicts, access, outages, limits and Camel's requests."""

from __future__ import annotations

import asyncio
import json
import logging
import ssl
from pathlib import Path

import httpx
import pytest
import trustme

from syncpoint import ConfigurationError, Coordinator
from syncpoint._operations.admin.interventions import Intervention
from syncpoint._operations.cli import sagas
from syncpoint._operations.lra import driver, journal, rules
from syncpoint._operations.lra.allowlist import MAX_LINK_BYTES
from syncpoint._operations.lra.journal import LRAJournalState
from syncpoint._operations.lra.manager import parse_run_id
from syncpoint._operations.lra.model import (
    LRAOutcome,
    LRAParticipantState,
    LRAStarted,
    OutcomeRequested,
    ParticipantJoined,
    ParticipantResponded,
)
from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.daemon import DaemonHTTPServer
from syncpoint.coordinator.config import load_serve
from syncpoint.participants.lra.client import create_tls_context
from syncpoint.participants.lra.protocol import Links, ParticipantStatus
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.operations.lra.harness import (
    BASE,
    LRATestClient,
    MockParticipants,
    lra_coordinator,
)
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("small_trust_store")

API = "http://127.0.0.1:7979/api/v1"


@pytest.fixture
def no_timed_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry callbacks only on request: a fourth failure is journaled, and changes the version."""
    monkeypatch.setattr(driver, "INITIAL_BACKOFF", 3600)
    monkeypatch.setattr(driver, "MAX_BACKOFF", 3600)


async def intervene(coordinator: Coordinator, run: str, verb: str, reason: str, step: str = ""):
    """Record an operator's action as `syncpoint sagas VERB` does."""
    request = Intervention(verb, "ann", reason, step)
    result, _ = await sagas.intervene(coordinator, run, request, dry_run=False)
    return result


@pytest.mark.parametrize("version", ["1.2", "2.0"])
@pytest.mark.parametrize(
    ("first", "second", "status"),
    [("cancel", "close", "Cancelling"), ("close", "cancel", "Closing")],
)
async def test_opposite_outcome_is_rejected_while_participants_are_pending(
    lras: LRATestClient, shop: MockParticipants, first: str, second: str, status: str, version: str
) -> None:
    shop.answers["stock complete"] = shop.answers["stock compensate"] = [(503, "")]
    lra = await lras.begin()
    await lras.join(lra, shop.link("stock", "complete compensate"))
    assert (await lras.put(f"{lra}/{first}")).text == status
    rejected = await lras.put(f"{lra}/{second}", headers={"Narayana-LRA-API-version": version})
    assert (rejected.status_code, rejected.text) == (412, f"{lra} cannot {second}: it is {status}")


async def test_failure_reported_with_200_is_kept_and_its_acknowledgement_audited(
    tmp_path: Path, shop: MockParticipants
) -> None:
    shop.answers["stock compensate"] = [(200, "FailedToCompensate")]
    async with lra_coordinator(tmp_path, is_open=False) as lras:
        lras.headers.update(lras.token(Role.APP))
        lra = await lras.begin()
        await lras.join(lra, shop.link("stock"))
        assert await lras.cancel(lra) == "FailedToCancel"
        assert (await lras.delete(f"/recovery/{lra}")).status_code == 204
        outcome, intent = lras.access.audit.read().entries[:2]
        assert (intent.action, intent.target, intent.role) == (
            "forget-lra",
            parse_run_id(lra),
            Role.APP,
        )
        assert (outcome.of, outcome.outcome) == (intent.number, "done")
        detail = await lras.get(f"{API}/sagas/{parse_run_id(lra)}")
        assert [(x["by"], x["what"]) for x in detail.json()["line"]["said"]] == [
            ("app", "acknowledge")
        ]


async def test_link_queries_are_hidden_from_readers_and_logs(
    lras: LRATestClient, shop: MockParticipants, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "syncpoint")
    shop.answers["down compensate"] = [(503, "")]
    shop.answers["failed compensate"] = [(409, "FailedToCompensate")]
    reader, operator = lras.token(Role.READER), lras.token(Role.OPERATOR)
    for name in ("down", "failed"):
        lra = await lras.begin()
        joined = await lras.join(lra, f"<{shop.url}/{name}/compensate?iban=DE99>; rel=compensate")
        await lras.cancel(lra)
        run = parse_run_id(lra)
        for url in (joined.text, f"{API}/sagas", f"{API}/sagas/{run}", f"{API[:-7]}/sagas/{run}"):
            detail = await lras.get(url, headers=reader)
            assert f"/{name}/compensate" in detail.text or url == f"{API}/sagas"
            assert detail.status_code == 200 and "DE99" not in detail.text, url
        assert "DE99" not in (await lras.get(joined.text)).text
        for url in (joined.text, f"{API}/sagas/{run}"):
            assert "iban=DE99" in (await lras.get(url, headers=operator)).text
    records = [vars(record) for record in caplog.records if record.name.startswith("syncpoint")]
    assert records and "DE99" not in str(records)


async def test_unlisted_local_participant_cannot_join(
    tmp_path: Path, shop: MockParticipants
) -> None:
    async with lra_coordinator(tmp_path, callbacks=[f"{shop.url}/stock"]) as lras:
        lra = await lras.begin()
        assert (await lras.join(lra, shop.link("stock"))).status_code == 200
        assert (await lras.join(lra, shop.link("admin"))).status_code == 403


async def test_action_waits_until_its_participant_is_listed(
    tmp_path: Path, shop: MockParticipants, caplog: pytest.LogCaptureFixture
) -> None:
    log = f"sqlite:///{tmp_path}/log.db"
    async with lra_coordinator(tmp_path, log, callbacks=[shop.url]) as lras:
        lra = await lras.begin()
        await lras.join(lra, shop.link("stock", "compensate"))
    async with lra_coordinator(tmp_path, log, callbacks=[]) as lras:
        assert await lras.cancel(lra) == "Cancelling"
        await until(lambda: f"add '{shop.url}/' to `lra_callbacks`" in caplog.text)
    assert not shop.calls
    async with lra_coordinator(tmp_path, log, callbacks=[shop.url]):
        await until(lambda: shop.call_names == ["stock compensate"])


def test_removed_loopback_setting_names_its_fix(tmp_path: Path) -> None:
    config = tmp_path / "syncpoint.toml"
    config.write_text('cluster = "shop"\nlog = "memory:"\n[serve]\nlra_loopback = true\n')
    with pytest.raises(ConfigurationError, match=r"remove it, and list .* in `lra_callbacks`"):
        load_serve(config)


@pytest.mark.parametrize("trust", ["setting", "system", "none"])
async def test_private_ca_is_trusted_for_callbacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trust: str
) -> None:
    authority, pem = trustme.CA(), str(tmp_path / "ca.pem")
    authority.cert_pem.write_to_path(pem)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    if trust == "system":
        monkeypatch.setenv("SSL_CERT_FILE", pem)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        writer.close()

    async with (
        await asyncio.start_server(respond, "127.0.0.1", 0, ssl=context) as server,
        lra_coordinator(tmp_path, ca=pem if trust == "setting" else "") as lras,
    ):
        lra, port = await lras.begin(), server.sockets[0].getsockname()[1]
        await lras.join(lra, f"<https://127.0.0.1:{port}/undo>; rel=compensate")
        assert await lras.cancel(lra) == ("Cancelling" if trust == "none" else "Cancelled")


def test_unusable_ca_file_names_the_setting(tmp_path: Path) -> None:
    (tmp_path / "empty.pem").touch()
    for name in ("empty.pem", "missing.pem"):
        with pytest.raises(ConfigurationError, match=f"serve.lra_ca .*{name} cannot be loaded"):
            create_tls_context(str(tmp_path / name), option="serve.lra_ca")


async def test_ids_have_the_scheme_that_the_client_used(tmp_path: Path) -> None:
    async with lra_coordinator(tmp_path, hosts=("sync.example",)) as lras:
        for host, headers, scheme in (
            ("127.0.0.1:7979", {}, "http"),
            ("sync.example:7979", {}, "http"),
            ("sync.example", {}, "https"),
            ("sync.example", {"X-Forwarded-Proto": "http"}, "http"),
            ("sync.example", {"Forwarded": "for=10.0.0.1;proto=http, proto=https"}, "http"),
            ("sync.example:7979", {"X-Forwarded-Proto": "https, http"}, "https"),
        ):
            started = await lras.post("/start", headers={"Host": host, **headers})
            assert started.text.startswith(f"{scheme}://{host}/lra-coordinator/"), started.text


@pytest.mark.parametrize("is_stored", [False, True])
async def test_forbidden_location_repeats_the_callback(
    tmp_path: Path, shop: MockParticipants, *, is_stored: bool
) -> None:
    shop.answers["stock compensate"] = [(202, "/admin/status"), (200, "")]
    async with lra_coordinator(tmp_path, callbacks=[f"{shop.url}/stock"]) as lras:
        lra = await lras.begin()
        await lras.join(lra, shop.link("stock", "compensate"))
        if is_stored:  # as 0.2.0 recorded it
            event = ParticipantResponded(
                0, ParticipantStatus.COMPENSATING, "", f"{shop.url}/admin/status"
            )
            await lras.keeper.change(parse_run_id(lra), lambda lra: [event])
        assert await lras.cancel(lra) == "Cancelling"
        await lras.get("/recovery")
        assert await lras.status(lra) == "Cancelled"
        assert shop.call_names == 2 * ["stock compensate"]


@pytest.mark.parametrize("through", ["command", "api"])
@pytest.mark.usefixtures("no_timed_retries")
async def test_vanished_participant_is_logged_and_can_be_skipped(
    tmp_path: Path, shop: MockParticipants, caplog: pytest.LogCaptureFixture, through: str
) -> None:
    log = f"sqlite:///{tmp_path}/log.db"
    shop.answers["gone compensate"] = shop.answers["gone status"] = [(404, "")]
    async with lra_coordinator(tmp_path, log) as lras:
        lra, resolver = await lras.begin(), lras.token(Role.RESOLVER)
        run = parse_run_id(lra)
        for name in ("stock", "gone"):
            await lras.join(lra, shop.link(name))
        assert await lras.cancel(lra) == "Cancelling"
        (warning,) = [record for record in caplog.records if record.name == "syncpoint.lra"]
        assert warning.levelno == logging.WARNING
        assert f"syncpoint sagas skip {run} 1 " in warning.getMessage()
        await lras.get("/recovery")
        page = f"{API}/sagas/{run}"
        detail = (await lras.get(page, headers=resolver)).json()
        assert '{"step": "1"}' in json.dumps(detail["options"])
        if through == "api":
            body = {"step": "1", "reason": "undone by hand", "version": detail["version"]}
            for change, status in (({"step": "0"}, 409), ({}, 200), ({"dry_run": False}, 200)):
                assert await lras.status(lra) == "Cancelling"
                response = await lras.post(f"{page}/skip", json=body | change, headers=resolver)
                assert response.status_code == status, response.text
        else:
            coordinator = Coordinator(log, cluster="shop")
            url = f"{shop.url}/gone/compensate"
            assert (await intervene(coordinator, run, "skip", "undone by hand", "7")).is_rejected
            assert (await intervene(coordinator, run, "skip", "undone by hand", url)).event
        assert (await lras.get("/recovery")).json() == []
        assert await lras.status(lra) == "FailedToCancel"
        assert (await lras.get("/")).json() == []
        assert shop.call_names[-1] == "stock after" and "gone after" not in shop.call_names
        entry = (await lras.get(page, headers=resolver)).json()["line"]["said"][0]
        assert (entry["what"], entry["reason"]) == ("skip 1", "undone by hand")


async def test_failing_status_link_repeats_the_callback(
    lras: LRATestClient, shop: MockParticipants
) -> None:
    shop.answers["stock complete"] = [(503, ""), (200, "")]
    shop.answers["stock status"] = [(500, "")]
    lra = await lras.begin()
    await lras.join(lra, shop.link("stock", "complete compensate status"))
    assert await lras.close_action(lra) == "Closing"
    for _ in range(2):
        await lras.get("/recovery")
    assert await lras.status(lra) == "Closed"
    assert shop.call_names == ["stock complete", "stock status", "stock status", "stock complete"]


async def test_lra_limit_errors_name_the_limit(lras: LRATestClient, shop: MockParticipants) -> None:
    lra = await lras.begin()
    long = f"<{shop.url}/a/b?{'x' * MAX_LINK_BYTES}>; rel=compensate"
    for request in ({"headers": {"Link": long}}, {"content": long}, {"content": 100 * long}):
        rejected = await lras.put(lra, **request)
        assert rejected.status_code == 413 and " bytes" in rejected.text
    nested = lra
    for _ in range(rules.MAX_NESTING):
        nested = await lras.begin(ParentLRA=nested)
    rejected = await lras.post("/start", params={"ParentLRA": nested})
    assert rejected.status_code == 409 and "10 levels" in rejected.text
    others = [
        ParticipantJoined(Links(after=f"{shop.url}/{n}/after"))
        for n in range(rules.MAX_PARTICIPANTS)
    ]
    await lras.keeper.change(parse_run_id(lra), lambda lra: others[2:])
    for _ in range(2):
        assert (await lras.join(lra, shop.link("last"))).status_code == 200
    for rejected in (
        await lras.join(lra, shop.link("late")),
        await lras.post("/start", params={"ParentLRA": lra}),
    ):
        assert rejected.status_code == 409 and "1000 participants" in rejected.text


async def test_lra_work_is_linear_in_participants(
    lras: LRATestClient, shop: MockParticipants, monkeypatch: pytest.MonkeyPatch
) -> None:
    operations = 0

    def counting(function):
        def count(*arguments):
            nonlocal operations
            operations += 1
            return function(*arguments)

        return count

    monkeypatch.setattr(journal, "decode", counting(journal.decode))
    monkeypatch.setattr(LRAParticipantState, "has_ended", counting(LRAParticipantState.has_ended))
    reader, costs = lras.token(Role.READER), []
    for size in (20, 80):
        before, lra = operations, await lras.begin()
        for number in range(size):
            await lras.join(lra, shop.link(f"p{number}", "compensate after"))
        await lras.cancel(lra)
        await until(lambda: not lras.keeper.drivers)
        assert (await lras.get(f"{API}/sagas/{parse_run_id(lra)}", headers=reader)).is_success
        costs.append(operations - before)
    assert costs[1] < 6 * costs[0]


async def test_cached_action_is_dropped_if_the_journal_differs(lras: LRATestClient) -> None:
    run, actions = parse_run_id(await lras.begin()), lras.keeper.actions
    stored = await lras.keeper.find(run)
    assert (
        await actions.refresh(
            stored.apply(stored.next_entry((OutcomeRequested(LRAOutcome.CLOSE),)))
        )
        == stored
    )
    purged = LRAJournalState(parse_run_id("01a2a6f4-73d4-7539-b43c-d393c0fb7207"))
    assert await actions.refresh(purged.apply(purged.next_entry((LRAStarted(BASE),)))) is None


async def test_text_appended_to_a_nested_id_is_understood(
    lras: LRATestClient, shop: MockParticipants
) -> None:
    outer = await lras.begin(ParentLRA=await lras.begin())
    limited, closed, cancelled = [await lras.begin(ParentLRA=outer) for _ in range(3)]
    assert (await lras.put(f"{closed}/renew?TimeLimit=60000")).status_code == 200
    assert (await lras.get(closed)).json()["finishTime"] > 0
    assert (await lras.put(f"{closed}/close")).text == "Closed"
    assert (await lras.put(f"{cancelled}/cancel")).text == "Cancelled"
    assert (await lras.get(f"{cancelled}/status")).text == "Cancelled"
    link = f"<{shop.url}/camel/compensate?item=two words>; rel=compensate"
    assert (await lras.join(f"{limited}?TimeLimit=50", link)).status_code == 200
    await until(lambda: shop.call_names == ["camel compensate"])
    assert await lras.status(outer) == "Active"


async def test_http2_upgrade_offer_is_declined_silently(
    lras: LRATestClient, caplog: pytest.LogCaptureFixture
) -> None:
    server = DaemonHTTPServer(lras.app, None)
    server.config.port = 0
    task = asyncio.create_task(server.serve())
    try:
        await until(lambda: server.started)
        port = server.servers[0].sockets[0].getsockname()[1]
        offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": ""}
        async with httpx.AsyncClient(headers=offer, trust_env=False) as client:
            started = await client.post(f"http://127.0.0.1:{port}/lra-coordinator/start")
    finally:
        server.should_exit = True
        await task
    assert started.status_code == 201
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("through", ["command", "api"])
@pytest.mark.usefixtures("no_timed_retries")
async def test_interventions_keep_the_journal_readable_under_a_payload_codec(
    tmp_path: Path, shop: MockParticipants, through: str
) -> None:
    log, payload_codec = f"sqlite:///{tmp_path}/log.db", aes_codec(OLD_KEY)
    shop.answers["gone compensate"] = [(404, "")]
    async with lra_coordinator(tmp_path, log, payload_codec=payload_codec) as lras:
        lra, resolver = await lras.begin(), lras.token(Role.RESOLVER)
        run, page = parse_run_id(lra), f"{API}/sagas/{parse_run_id(lra)}"
        await lras.join(lra, shop.link("gone", "compensate"))
        operator = Coordinator(log, cluster="shop", payload_codec=payload_codec)
        for action, status in (("cancel", "Cancelling"), ("skip", "FailedToCancel")):
            if through == "api":
                version = (await lras.get(page, headers=resolver)).json()["version"]
                body = {"reason": "retired", "version": version, "dry_run": False}
                body |= {"step": "0"} if action == "skip" else {}
                (
                    await lras.post(f"{page}/{action}", json=body, headers=resolver)
                ).raise_for_status()
            elif action == "skip":
                await intervene(operator, run, "skip", "retired", "0")
            else:
                await intervene(operator, run, "cancel", "retired")
            await lras.get("/recovery")
            assert await lras.status(lra) == status
