"""The page of one saga, and the same data in the API and in `syncpoint sagas show`."""

from __future__ import annotations

import asyncio
import html
import re

import pytest

from syncpoint import Coordinator
from syncpoint._operations.cli import main
from syncpoint._operations.lra.manager import parse_run_id
from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.dashboard.saga_chart import MAX_ROWS, TimeAxis
from syncpoint.coordinator.engine.visibility import describe_commit
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.time_format import DAY_MS, format_moment, format_span
from syncpoint.saga.core.model import (
    AttemptFailed,
    EventAwaited,
    LimitAwaited,
    OperationKind,
    OwnerChanged,
    SagaIdle,
    SagaResumed,
    StepEnded,
    StepFailure,
    StepId,
    StepPolicy,
    StepStarted,
    TimerFired,
    TimerOrigin,
    TimerSpec,
)
from syncpoint.saga.core.timeline import Failure
from syncpoint.saga.core.timeline_details import group_failures
from syncpoint.saga.journal.store import read_entries
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.operations.lra.harness import MockParticipants, lra_coordinator
from tests.support.operations.server_app import ServerHarness
from tests.support.participants.http.services import serving
from tests.support.saga.clinic import stored_values
from tests.support.saga.explained_sagas import SECRETS, FailingShop, write_journal
from tests.support.saga.journals import OWNER, returned, started
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

CHARGE = started("charge", pivot=True, attempts=0)


class Viewer:
    def __init__(self, directory, coordinator):
        self.server = ServerHarness(directory, coordinator, per_second=1e6)
        self.log = coordinator._require_engine().log

    async def page(self, path, role=Role.OPERATOR):
        response = await (await self.server.browser(role)).get(f"/sagas/{path}")
        assert response.status_code == 200
        return response.text

    async def api(self, saga, role=Role.OPERATOR):
        client = self.server.client(self.server.token(role))
        return (await client.get(f"/api/v1/sagas/{saga}")).json()


@pytest.fixture
async def viewer(tmp_path):
    coordinator = Coordinator(f"memory:{tmp_path.name}", cluster="shop")
    await coordinator.open(sweep=False)
    yield Viewer(tmp_path, coordinator)
    await coordinator.close()


def text(page):
    return " ".join(html.unescape(re.sub("<[^>]+>", "", page)).split())


def failed(message="no answer", backoff_ms=20_000):
    failure = StepFailure("OSError", message)
    return AttemptFailed(CHARGE.step, OperationKind.STEP, failure, True, backoff_ms)


def test_failing_pivot_is_explained_without_its_secrets(tmp_path, capsys):
    async def fetch():
        shop = FailingShop(tmp_path, backoff=3600)
        async with shop.coordinator:
            await shop.start(failures=1)
            viewer = Viewer(tmp_path, shop.coordinator)
            return (
                await viewer.page("order-1"),
                await viewer.api("order-1"),
                (await viewer.api("../sagas"))["sagas"],
                await viewer.page("order-1", Role.READER)
                + str(await viewer.api("order-1", Role.READER)),
            )

    page, saga, lists, for_reader = asyncio.run(fetch())
    config = tmp_path / "syncpoint.toml"
    config.write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    for arguments in (["show", "order-1"], ["show", "order-1", "--json"], ["list", "--json"]):
        assert main(["sagas", *arguments, "--config", str(config)]) == 0
    output = capsys.readouterr().out
    assert re.search(r"Attempt 2 starts at [-:\d ]+ UTC \(in (1 h|59 min.*?|60 min)\)", text(page))
    assert not [secret for secret in SECRETS if secret in f"{page}{saga}{output}{lists}"]
    for shown in (text(page), output, str(saga)):
        assert "Step charge has failed once" in shown
        assert "in post" in shown and "direct cause" in shown and "<b>rejected</b>" in shown
    assert "<b>rejected" not in page and 'href="/locks/customer%2F7"' in page
    charge = saga["line"]["steps"][-1]
    assert charge["pivot"] and charge["next_retry_ms"] - charge["failures"][0]["at_ms"] >= 15_000
    assert re.findall(r", in (\w+)", charge["traceback"]) == ["charge", "post", "charge"]
    assert "RuntimeError" in for_reader
    assert not re.search("rejected</b>|&lt;b&gt;|Bad Request|in post|pay.example", for_reader)


async def test_retries_keep_their_recorded_time_and_store_one_traceback(tmp_path):
    shop = FailingShop(tmp_path, backoff=0.01)
    async with shop.coordinator, asyncio.timeout(60):
        delays, repaired = [], asyncio.Event()

        async def skip_backoff(seconds):
            delays.append(seconds)
            if len(delays) == 30:
                await repaired.wait()

        shop.sagas._runtime.current_engine.executor.clock.pause = skip_backoff
        handle = await shop.start(failures=30)
        shop.is_failing = False
        repaired.set()
        while "operator" not in str(await handle.doing()):
            await asyncio.sleep(0.01)
        viewer = Viewer(tmp_path, shop.coordinator)
        page, saga = await viewer.page("order-1"), await viewer.api("order-1")
        entries = await read_entries(viewer.log, saga["run"])
    failures = [e for entry in entries for e in entry.events if isinstance(e, AttemptFailed)]
    assert [event.backoff_ms for event in failures] == [round(1000 * delay) for delay in delays]
    assert sum(bool(event.traceback.text) for event in failures) == 1
    assert text(page).count("Failed 30 times first at") == 1
    assert "its function raised an exception after the point of no return" in text(page)
    assert saga["line"]["traceback"].endswith("KeyError: 'no courier for **********'")
    assert "in place_order" in page and SECRETS[1] not in page


async def test_traceback_is_encoded_by_the_payload_codec(tmp_path):
    shop = FailingShop(tmp_path, backoff=3600, payload_codec=aes_codec(OLD_KEY))
    async with shop.coordinator:
        await shop.start(failures=1)
        assert "in post" in await Viewer(tmp_path, shop.coordinator).page("order-1")
    assert "Traceback" not in repr(stored_values(tmp_path))


async def test_short_step_and_long_waits_are_all_visible(viewer):
    began, step = now_ms() - 4 * DAY_MS, started("reserve")
    sleep = TimerOrigin(1, TimerSpec("sleep", 3 * DAY_MS), 0)
    timeout = TimerOrigin(2, TimerSpec("timeout", 60_000), 0)
    woke = 5 + 3 * DAY_MS
    entries = [
        (0, [OwnerChanged(OWNER), step]),
        (5, [StepEnded(step.step, returned(), began + 5), SagaIdle((), began + woke)]),
        (woke, [TimerFired(StepId("1"), began + woke, sleep), EventAwaited(StepId("a"), "paid")]),
        (woke + 60_000, [TimerFired(StepId("2"), began + woke + 60_000, timeout)]),
        (woke + 60_000, [EventAwaited(StepId("b"), "packed"), SagaIdle(("packed",))]),
    ]
    await write_journal(viewer.log, "s", began, entries)
    waits = (await viewer.api("s"))["line"]["waits"]
    assert [(wait["name"], wait["state"], wait["began_ms"] - began) for wait in waits] == [
        ("", "ended", 5),
        ("paid", "timed out", woke),
        ("packed", "waiting", woke + 60_000),
    ]
    page = await viewer.page("s")
    lanes = page.partition('class="lanes"')[2].partition('class="key"')[0]
    widths = [float(width) for width in re.findall(r'<rect class="bar-.*? width="(.*?)%', lanes)]
    assert len(widths) == 4 and min(widths) > 3 and max(widths) == widths[1]
    for part in ("Long periods are compressed", "· 5 ms", "· 3 d", "waiting for the event packed"):
        assert part in text(page)


@pytest.mark.parametrize(
    ("event", "expected_ms"),
    [
        (SagaIdle(), 21_000),
        (OwnerChanged("c" * 16), 25_000),
        (SagaResumed("ann", "it is fixed", is_retry=True), 5_000),
    ],
)
async def test_next_retry_follows_takeover_and_operator(viewer, event, expected_ms):
    began = now_ms() - 6_000
    entries = [(0, [OwnerChanged(OWNER), CHARGE]), (1_000, [failed()]), (5_000, [event])]
    await write_journal(viewer.log, "s", began, entries)
    saga = await viewer.api("s")
    assert saga["line"]["steps"][0]["next_retry_ms"] == began + expected_ms
    assert saga["summary"]["next"].startswith("No process is running it")
    assert ("By ann: it is fixed" in text(await viewer.page("s"))) is isinstance(event, SagaResumed)


@pytest.mark.parametrize("failures", [0, 1])
def test_wait_for_commit_is_on_page_and_in_show(tmp_path, capsys, failures):
    commit = describe_commit("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11", ["ledger"])

    async def fetch():
        async with Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop") as coordinator:
            viewer, owner = (
                Viewer(tmp_path, coordinator),
                OwnerChanged(coordinator._require_engine().member),
            )
            events = [owner, CHARGE, *[failed()] * failures, LimitAwaited(CHARGE.step, commit)]
            await write_journal(viewer.log, "s", now_ms() - 1_000, [(0, events)])
            return text(await viewer.page("s"))

    outputs = [asyncio.run(fetch())]
    config = tmp_path / "syncpoint.toml"
    config.write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    assert main(["sagas", "show", "s", "--config", str(config)]) == 0
    outputs.append(" ".join(capsys.readouterr().out.split()))
    for output in outputs:
        assert f"Step charge waits for {commit}." in output
        assert "limit transaction" not in output


@pytest.mark.parametrize("failures", [0, 1])
def test_wait_for_limit_is_on_page_and_in_show(tmp_path, capsys, failures):
    async def fetch():
        async with Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop") as coordinator:
            viewer, owner = (
                Viewer(tmp_path, coordinator),
                OwnerChanged(coordinator._require_engine().member),
            )
            events = [owner, CHARGE, *[failed()] * failures, LimitAwaited(CHARGE.step, "payments")]
            await write_journal(viewer.log, "s", now_ms() - 1_000, [(0, events)])
            return text(await viewer.page("s"))

    page = asyncio.run(fetch())
    assert "waits for limit payments" in page
    assert ("Step charge waits for the limit payments." in page) is not bool(failures)
    config = tmp_path / "syncpoint.toml"
    config.write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    assert main(["sagas", "show", "s", "--config", str(config)]) == 0
    assert "charge waits for limit payments" in capsys.readouterr().out


@pytest.mark.parametrize("steps", [999, pytest.param(9_999, marks=pytest.mark.long)])
async def test_page_is_bounded_for_many_steps_and_attempts(viewer, steps):
    began, entries = now_ms() - DAY_MS, [(0, [OwnerChanged(OWNER)])]
    for number in range(steps):
        step = StepStarted(StepId(str(number)), f"step{number}", b'{"n":1}', StepPolicy())
        entries.append((number, [step, StepEnded(step.step, returned(), began + number + 1)]))
    entries.append((10_000, [CHARGE]))
    entries += [(10_001 + n, [failed(f"request r{n}-{k}") for k in range(10)]) for n in range(1000)]
    await write_journal(viewer.log, "s", began, entries)
    page = await viewer.page("s")
    assert len(page) < 200_000 and page.count('class="lane ') == MAX_ROWS
    assert "Failed 10,000 times" in page and "request r999-9" in page
    assert f'href="/sagas/s?row=11#timeline">{steps + 1 - MAX_ROWS:,} more rows' in page
    assert "<b>step500</b>" in await viewer.page("s?row=500")


async def test_lra_with_failing_participant_is_explained(tmp_path):
    shop = MockParticipants()
    shop.answers["gone compensate"] = shop.answers["gone status"] = [(500, "")]
    log = f"sqlite:///{tmp_path}/log.db"
    async with serving(shop) as shop.url, lra_coordinator(tmp_path, log) as lras:
        lra = await lras.begin()
        await lras.join(lra, shop.link("gone"))
        url, headers = f"http://127.0.0.1:7979/sagas/{parse_run_id(lra)}", lras.token(Role.OPERATOR)
        assert "It has been active since" in (await lras.get(url, headers=headers)).text
        assert await lras.cancel(lra) == "Cancelling"
        page = (await lras.get(url, headers=headers)).text
    assert "has not been confirmed since" in page and "is called again at least every 30 s" in page
    assert 'class="lane undo"' in page and "Not confirmed" in page


def test_failure_groups_separate_statuses_but_not_request_ids():
    errors = [f"HTTPError: {(400, 503)[n % 2]} for request a{n}f" for n in range(100)]
    groups = group_failures([Failure(at, error) for at, error in enumerate(errors)])
    assert [(g.count, g.first_ms, g.last_ms, g.error, g.is_identical) for g in groups] == [
        (50, 0, 98, errors[-2], False),
        (50, 1, 99, errors[-1], False),
    ]


def test_time_axis_is_linear_for_similar_periods_and_handles_an_instant():
    axis = TimeAxis([(0, 100), (100, 400)])
    assert (axis.is_compressed, axis.to_position(100), axis.to_time(50)) == (False, 25, 200)
    assert TimeAxis([(7, 7)]).to_position(7) == 0


def test_time_formats():
    spans = [format_span(ms) for ms in (5, 1234, 59_900, 90_000, 3 * DAY_MS + 60_000)]
    assert spans == ["5 ms", "1.2 s", "1 min", "1 min 30 s", "3 d"]
    assert format_moment(12_000, 0) == "00:00:12 UTC (in 12 s)"
    assert format_moment(0, DAY_MS) == "1970-01-01 00:00:00 UTC (1 d ago)"
    assert format_moment(10**18, 0).startswith("after the year 9999")
