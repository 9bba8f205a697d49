"""Saga listings: the filters, the order, paging, and times as they are typed."""

from __future__ import annotations

import asyncio
import json
from datetime import UTC, date, datetime, timedelta

import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas, SagaState
from syncpoint._operations.cli import main
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.sqlite import journals as sqlite_search
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.core import model
from syncpoint.saga.journal import listing
from syncpoint.saga.journal.listing import parse_time
from syncpoint.saga.journal.store import append_events
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.saga.many_sagas import JOURNALS, StoredSaga
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

HOUR_MS = 3_600_000
KINDS_BY_STATE = {
    "running": {"running", "failing", "resumed"},
    "failing": {"failing"},
    "parked": {"parked", "blocked"},
    "Compensating": {"compensating"},
    SagaState.COMPLETED: {"completed"},
    "compensated": {"compensated"},
    "failed to compensate": {"skipped", "blocked"},
}


def example_sagas() -> list[StoredSaga]:
    """Return two sagas of each kind, an hour apart and oldest first."""
    kinds, now = [*JOURNALS] * 2, now_ms()
    return [
        StoredSaga(
            f"{kind}-{number}",
            now - (len(kinds) - number) * HOUR_MS + HOUR_MS // 2,
            kind,
            ("place_order", "refund")[number % 2],
            ("shop", "billing", "")[number % 3],
        )
        for number, kind in enumerate(kinds)
    ]


@pytest.mark.parametrize("kind", ["memory", "sqlite", "encoded"])
async def test_list_filters_and_pages(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite_search, "WINDOW_RUNS", 4)
    for name in ("MIN_BATCH_SIZE", "UNFILTERED_RUNS"):
        monkeypatch.setattr(listing, name, 2)
    url = f"sqlite:///{tmp_path}/log.db" if kind == "sqlite" else "memory:"
    codec = aes_codec(OLD_KEY) if kind == "encoded" else None
    coordinator = Coordinator(url, cluster="shop", payload_codec=codec)
    sagas, stored = Sagas(coordinator), example_sagas()

    async def check(predicate, **filters):
        expected, listed, page = [saga.id for saga in stored if predicate(saga)], [], [None]
        assert [s.id for s in await sagas.list(**filters, newest_first=False)] == expected, filters
        while page := await sagas.list(**filters, after=page[-1], limit=3):
            listed += [saga.id for saga in page]
        assert listed == expected[::-1], filters

    async with coordinator:
        for saga in stored:
            await saga.write(sagas._runtime.engine().journal)
        await check(lambda saga: True)
        await check(lambda saga: saga.ended_ms is None, include_ended=False)
        for state, kinds in KINDS_BY_STATE.items():
            await check(lambda saga, kinds=kinds: saga.kind in kinds, state=state)
        await check(lambda saga: saga.function == "refund", function=" refund ")
        await check(lambda saga: saga.service == "billing", service="billing")
        await check(lambda saga: not saga.service, service="app.sagas")
        await check(lambda saga: saga.id.startswith("compensat"), prefix="compensat")
        await check(lambda saga: saga in stored[-5:-2], since="5h", until=timedelta(hours=2))
        await check(lambda saga: False, function="place", state="running")
        (saga,) = await sagas.list(prefix="completed-6")
        assert (saga.service, saga.state, saga.parked) == ("shop", SagaState.COMPLETED, False)
        assert round(saga.started_at.timestamp() * 1000) == stored[6].at_ms


@pytest.mark.parametrize("is_encoded", [False, True])
async def test_state_filter_finds_parent_whose_child_needs_an_operator(is_encoded):
    codec = aes_codec(OLD_KEY) if is_encoded else None
    coordinator = Coordinator("memory:", cluster="shop", payload_codec=codec)
    sagas, parent = Sagas(coordinator), StoredSaga("parent", now_ms(), "running")
    step = JOURNALS["running"][-1][-1].step
    events = (
        model.ChildLinked(step, "child", parent.run, "refund"),
        model.SagaCompensating(model.CompensationCause("Cancelled", "")),
        model.ChildBlocked(step, "child", "the child is parked"),
    )
    async with coordinator:
        await parent.write(sagas._runtime.engine().journal)
        await append_events(sagas._runtime.engine().journal, parent.run, 2, events)
        (listed,) = await sagas.list()
        assert listed.state is SagaState.FAILED_TO_COMPENSATE
        assert await sagas.list(state=listed.state) == [listed]


async def test_list_shows_terminated_saga_with_damaged_journal_as_ended():
    coordinator = Coordinator("memory:", cluster="shop")
    sagas, saga = Sagas(coordinator), StoredSaga("damaged", now_ms(), "running")
    state, termination = SagaState.FAILED_TO_COMPENSATE, model.Termination("ann", "damaged")
    async with coordinator:
        journal = sagas._runtime.engine().journal
        await saga.write(journal)
        await journal.append(saga.run, 2, b"damaged")
        await append_events(
            journal, saga.run, 3, (model.SagaFinished(state, terminated=termination),)
        )
        assert [(s.state, s.parked) for s in await sagas.list(state=state)] == [(state, False)]


@pytest.mark.parametrize(
    "filters",
    [{"state": "stuck"}, {"since": "5"}, {"since": "1h", "until": "2h"}, {"limit": 0},
     {"after": "order-1"}, {"prefix": 17}, {"function": "\ud800"}],
    ids=ascii,
)  # fmt: skip
async def test_list_rejects_invalid_filter(filters):
    with pytest.raises(ConfigurationError, match=next(iter(filters))):
        await Sagas(Coordinator("memory:", cluster="shop")).list(**filters)


def test_list_from_blocking_code_and_command(tmp_path, capsys):
    url, stored = f"sqlite:///{tmp_path}/log.db", example_sagas()
    (config := tmp_path / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{url}"\n')

    async def fill():
        log, _ = open_log(url)
        await log.open()
        await asyncio.gather(*(saga.write(log) for saga in stored))
        await log.close()

    def command(*words, code=0):
        assert main([*words, "--config", str(config)]) == code
        return "".join(capsys.readouterr())

    asyncio.run(fill())
    coordinator = Coordinator(url, cluster="shop")
    sagas = Sagas(coordinator)
    with coordinator.blocking:
        assert [saga.id for saga in sagas.blocking.list(limit=1)] == ["skipped-17"]
    listed = json.loads(command("sagas", "list", "--all", "--since", "3h", "--json"))["sagas"]
    assert [saga["saga"] for saga in listed] == [saga.id for saga in stored[-3:]]
    table = command("sagas", "list", "--all", "--limit", "1")
    assert "skipped-17" in table and f"--after {stored[-1].run}" in table
    assert "add --all" in command("sagas", "list", "--prefix", "completed")
    assert "since is 'noon'" in command("sagas", "list", "--since", "noon", code=2)
    assert "parked-2" in command("sagas", "show", stored[2].run.upper())
    assert "syncpoint sagas show parked-2" in command("find", f" '{stored[2].run}'")
    assert "searched transactions by id" in command("find", "absent", code=5)


NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("typed", "hours_ago"),
    [("2h", 2), (" 1H30m ", 1.5), ("2 days ago", 48), ("-1.5h", 1.5), ("1w", 168), ("now", 0),
     ("yesterday", 36), ("2026-03-01", 12), ("2026-03-01 11:00:00.000 UTC", 1),
     ("2026-03-01T11:00z", 1), ("2026-03-01T11:00+02:00", 3), (date(2026, 3, 1), 12), (NOON, 0),
     (timedelta(hours=3), 3)],
    ids=str,
)  # fmt: skip
def test_parse_time_accepts_usual_forms(typed, hours_ago):
    now = int(NOON.timestamp() * 1000)
    assert parse_time("since", typed, now) == now - hours_ago * HOUR_MS


@pytest.mark.parametrize(
    "typed", ["2026-03-01+02:00", "2026-03-01-05:00", "20260301+0200", "2026-W09-7+02"]
)
def test_parse_time_rejects_an_offset_without_a_time(typed):
    with pytest.raises(ConfigurationError, match="an offset needs a time"):
        parse_time("since", typed, 0)


def test_parse_time_clamps_extremes():
    assert parse_time("since", "999999999w", 0) == parse_time("since", datetime.min, 0) == 0
    assert 0 < parse_time("until", datetime.max, 0) < 1 << 48


async def test_prefix_is_literal_text_in_sqlite(tmp_path):
    coordinator = Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop")
    sagas, now = Sagas(coordinator), now_ms()
    ids = ["a%b", "a_b", "a'b", "a\\b", "a\0b", "aéb", "Aéb", "a" * 200]
    async with coordinator:
        for number, id in enumerate(ids):
            await StoredSaga(id, now - number).write(sagas._runtime.engine().journal)
        for id in ids:
            assert [saga.id for saga in await sagas.list(prefix=id[:-1])] == [id]
