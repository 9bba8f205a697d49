"""The search box and the filters of the saga list, through the API and the dashboard."""

from __future__ import annotations

import json

import pytest
from opentelemetry.sdk.trace import TracerProvider

from syncpoint import Coordinator
from syncpoint._operations.lra.journal import LRAStore
from syncpoint._operations.lra.model import LRAStarted
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.model import SagaStart
from syncpoint.coordinator.runtime.payloads import Payloads
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.participants.memory import Memory
from syncpoint.saga.journal import text_search
from syncpoint.saga.journal.envelopes import with_payload_codec
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.operations.server_app import ServerHarness
from tests.support.saga.many_sagas import StoredSaga
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@pytest.fixture
async def server(tmp_path):
    stock, bins = Memory("stock"), Memory("bins")
    harness = ServerHarness(
        tmp_path, Coordinator("memory:", participants=[stock, bins], cluster="shop")
    )
    await harness.coordinator.open(sweep=False)
    harness.context.health.unready_reason = ""
    harness.log, harness.stock, harness.bins = (
        harness.coordinator._require_engine().log,
        stock,
        bins,
    )
    kinds = {"order-1": "parked", "order-10": "parked", "order-2": "completed", "<b>/?": "running"}
    harness.sagas = [
        StoredSaga(id, now_ms() - 9000 + number, kind, "refund" if number == 1 else "place")
        for number, (id, kind) in enumerate(kinds.items())
    ]
    for saga in harness.sagas:
        await saga.write(harness.log)
    yield harness
    await harness.coordinator.close()


async def test_search_finds_every_kind_of_id(server):
    coordinator, client = server.coordinator, server.client(server.token(Role.READER))
    engine = coordinator._require_engine()
    async with coordinator.transaction(key="pay 7", labels={"customer": "ada"}) as txn:
        await server.stock.put("a", 1)
        await server.bins.put("a", 1)
    xid = (await server.log.read(txn.id)).record.decision.named[0].xid
    action = engine.ids.generate()
    await LRAStore(server.log).begin(action, LRAStarted(action, "trips"))
    page, run = f"/transactions/{txn.id}", server.sagas[0].run
    cases = {
        f' "{txn.id.upper()}"\n': [page],
        f"'{xid}'": [page],
        "pay 7": [page],
        "order-1": ["/sagas/order-1"],
        f"({run}):": ["/sagas/order-1"],
        "order-": ["/sagas/order-2", "/sagas/order-10", "/sagas/order-1"],
        "<b>/?": ["/sagas/%3Cb%3E%2F%3F"],
        f"https://daemon/lra-coordinator/{action}/close": [f"/sagas/{action}"],
        "`stock/17`": ["/locks/stock%2F17"],
        engine.member.upper(): [f"/members/{engine.member}"],
        "order%": [],
        "\0": [],
        " ": [],
    }
    await engine.completions.flush()
    cases |= {xid.branch: [page], "customer=ada": [page], "ada": [page]}
    async with coordinator.lock("stock/17"):
        for typed, pages in cases.items():
            result = (await client.get("/api/v1/search", params={"q": typed})).json()
            assert [match["page"] for match in result["matches"]] == pages, typed
    assert (await client.get("/api/v1/search", params={"q": "x" * 2001})).status_code == 400
    actions = (await client.get("/api/v1/sagas?function=LRA")).json()["sagas"]
    assert [saga["saga"] for saga in actions] == [action]


@pytest.mark.parametrize("ending", ["00", "7a", "ff"])
async def test_search_finds_run_by_prefix_whatever_its_last_digits(server, ending):
    start = server.coordinator._require_engine().ids.generate()[:-3]
    run = f"{start}5{ending}"
    for saga, id in {"before": f"{start}4ff", "wanted": run, "after": f"{start}600"}.items():
        await server.log.start_saga(SagaStart(saga, id, "place"))
    client = server.client(server.token(Role.READER))
    result = (await client.get("/api/v1/search", params={"q": run[:-2]})).json()
    assert [match["id"] for match in result["matches"]] == ["wanted"]


async def test_search_page_redirects_lists_or_explains(server):
    browser = await server.browser()
    one = await browser.get("/search?q=order-2")
    assert (one.status_code, one.headers["location"]) == (303, "/sagas/order-2")
    assert "3 matches" in (await browser.get("/search?q=order")).text
    none = (await browser.get("/search", params={"q": 'a"><i>'})).text
    assert "Nothing found" in none and "held locks by name" in none and "<i>" not in none
    by_run = (await browser.get(f"/sagas/{server.sagas[0].run}")).text
    assert "order-1" in by_run and 'action="/search"' in by_run


async def test_saga_filters_apply_to_lists_and_bulk_actions(server):
    client = server.client(server.token(Role.OPERATOR))
    query = {"prefix": "order", "ended": "true", "order": "newest", "since": "1h", "limit": 2}
    first = (await client.get("/api/v1/sagas", params=query)).json()
    last = (await client.get("/api/v1/sagas", params=query | {"after": first["after"]})).json()
    ids = [saga["saga"] for saga in first["sagas"] + last["sagas"]]
    assert (ids, last["after"]) == (["order-2", "order-10", "order-1"], None)
    problem = await client.get("/api/v1/sagas?since=soon")
    assert problem.status_code == 400 and "2h" in problem.json()["next_step"]
    preview = await client.post("/api/v1/sagas/resume", json={"reason": "x", "function": "refund"})
    assert [item["target"] for item in preview.json()["planned"]] == ["order-10"]
    page = (await (await server.browser(Role.OPERATOR)).get("/sagas?function=refund")).text
    assert 'type="hidden" name="function" value="refund"' in page
    assert "order-10<" in page and "order-1<" not in page


async def test_search_finds_transaction_by_trace_id(server):
    with TracerProvider().get_tracer("test").start_as_current_span("request") as span:
        async with server.coordinator.transaction() as txn:
            await server.stock.put("a", 1)
            await server.bins.put("a", 1)
    await server.coordinator._require_engine().completions.flush()
    client, trace = server.client(server.token(Role.READER)), span.get_span_context().trace_id
    for typed in (f"{trace:032x}", f'"{trace:032X}",', f"00-{trace:032x}-{1:016x}-01"):
        matches = (await client.get("/api/v1/search", params={"q": typed})).json()["matches"]
        assert [(match["id"], match["matched"]) for match in matches] == [(txn.id, "trace id")]


async def test_saga_list_reports_log_outage_instead_of_parked_sagas(server, monkeypatch):
    async def fail(*arguments):
        raise LogUnavailable("the log did not respond")

    monkeypatch.setattr(type(server.log), "entries", fail)
    client = server.client(server.token(Role.READER))
    for query in ("sagas?state=parked", "sagas?state=running", "search?q=order-2"):
        assert (await client.get(f"/api/v1/{query}")).status_code == 503, query


@pytest.mark.parametrize("id", ["a/b?c#d", "<script>x</script>", "50%25", "a\nb", "a\n", "\x1b[2J"])
async def test_search_opens_the_page_of_a_saga_with_an_unusual_id(server, id):
    saga = StoredSaga(id, now_ms(), "failing")
    await saga.write(server.log)
    browser = await server.browser(Role.OPERATOR)
    location = (await browser.get("/search", params={"q": id})).headers["location"]
    page = await browser.get(location)
    assert page.status_code == 200 and saga.run in page.text
    assert "<script>x" not in page.text and "\x1b" not in page.text


async def write_sagas(journal, *arguments) -> None:
    for number, value in enumerate(arguments):
        data = json.dumps(value).encode()
        await StoredSaga(f"new-{number}", now_ms() + number, "parked", arguments=data).write(
            journal
        )


async def test_search_of_arguments_needs_the_operator_role(server):
    await write_sagas(server.log, {"customer": "Globex"})
    await server.poll()
    operator = await server.browser(Role.OPERATOR)
    assert (await operator.get("/search?q=globex")).headers["location"] == "/sagas/new-0"
    page = (await operator.get("/sagas?containing=globex")).text
    assert "new-0<" in page and "order-1<" not in page and "Act on all" not in page
    reader = server.client(server.token(Role.READER))
    assert (await reader.get("/api/v1/sagas?containing=globex")).status_code == 403
    assert not (await reader.get("/api/v1/search?q=globex")).json()["matches"]
    reader = await server.browser(Role.READER)
    assert (await reader.get("/sagas?containing=globex")).status_code == 403
    assert "needs the role operator" in (await reader.get("/search?q=globex")).text
    assert (await reader.get("/search?q=EW-0")).headers["location"] == "/sagas/new-0"
    assert 'name="containing"' not in (await reader.get("/sagas")).text


@pytest.mark.parametrize("max_sagas", [3, 100])
async def test_search_answers_right_and_wrong_guesses_of_a_secret_alike(
    server, monkeypatch, max_sagas
):
    monkeypatch.setattr(text_search, "MAX_SAGAS_PER_REQUEST", max_sagas)
    await write_sagas(
        server.log,
        {"password": "sesame"},
        {"headers": [["Authorization", "sesame"], {"name": "api_key", "value": "sesame"}]},
        {"pin": "sesame", "note": "open sesame"},
        {"address": "postgresql://ada:sesame@db/shop"},
        {"note": "token=sesame**"},
    )
    client = server.client(server.token(Role.OPERATOR))
    for query in ("search?q=", "sagas?order=newest&limit=1&containing="):
        wrong = (await client.get(f"/api/v1/{query}sesamo")).text
        right = (await client.get(f"/api/v1/{query}sesame")).text
        assert right == wrong.replace("sesamo", "sesame")
        assert ("stopped early" in right) == (max_sagas == 3)
        assert "new-" not in (await client.get(f"/api/v1/{query}**")).text
        assert "new-3" in (await client.get(f"/api/v1/{query}db/shop")).text


async def test_search_that_stops_early_says_so_and_continues(server, monkeypatch):
    monkeypatch.setattr(text_search, "MAX_SAGAS_PER_REQUEST", 3)
    await write_sagas(server.log, {"name": "Globex"}, {}, {})
    client = server.client(server.token(Role.OPERATOR))
    first = (await client.get("/api/v1/sagas?containing=globex")).json()
    assert (first["sagas"], first["matching"]) == ([], None)
    assert first["incomplete"] == ["The search stopped early, after 3 sagas."]
    last = (await client.get(f"/api/v1/sagas?containing=globex&after={first['after']}")).json()
    assert [saga["saga"] for saga in last["sagas"]] == ["new-0"]
    assert (last["after"], last["incomplete"]) == (None, [])
    browser = await server.browser(Role.OPERATOR)
    assert "Continue the search" in (await browser.get("/sagas?containing=globex")).text
    page = (await browser.get("/search?q=globex")).text
    assert "new-0" in page and "stopped early" in page and "containing=globex" in page


async def test_search_and_filters_name_the_missing_codec(server):
    encoded = with_payload_codec(server.log, Payloads(aes_codec(OLD_KEY)))
    await write_sagas(encoded, {"name": "Globex"})
    browser = await server.browser(Role.OPERATOR)
    for path in ("/search?q=globex", "/sagas?containing=globex", "/sagas?error=KeyError"):
        assert "set payload_codec" in (await browser.get(path)).text, path
    client = server.client(server.token(Role.OPERATOR))
    preview = await client.post("/api/v1/sagas/resume", json={"reason": "x", "error": "KeyError"})
    assert "set payload_codec" in preview.json()["incomplete"][0]
