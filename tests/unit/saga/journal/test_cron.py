"""The occurrences of a cron expression, across clock changes and outages."""

from __future__ import annotations

from datetime import UTC, datetime
from itertools import islice

import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas
from syncpoint.saga.core.service import ServiceIdentity
from syncpoint.saga.journal.schedules import (
    MAX_CATCH_UP,
    Schedule,
    ScheduleRecord,
    create_schedule,
    list_schedules,
    remove_schedule,
    write_record,
)

MINUTE = 60_000


@pytest.mark.parametrize(
    ("cron", "after", "expected"),
    [
        ("30 2 * * *", "03-27T12:00+01:00", ["28 03:00:00+0200", "29 02:30:00+0200"]),
        ("5 30 2 * * *", "03-27T12:00+01:00", ["28 03:00:05+0200", "29 02:30:05+0200"]),
        ("0 2,3 * * *", "03-27T12:00+01:00", ["28 03:00:00+0200", "29 02:00:00+0200"]),
        ("30 * * * *", "03-28T01:00+01:00", ["28 01:30:00+0100", "28 03:30:00+0200"]),
        ("30 2 * * *", "10-30T12:00+02:00", ["31 02:30:00+0200", "01 02:30:00+0100"]),
        ("5 30 2 * * *", "10-30T12:00+02:00", ["31 02:30:05+0200", "01 02:30:05+0100"]),
        ("30 2 * * *", "10-31T02:10+01:00", ["01 02:30:00+0100", "02 02:30:00+0100"]),
        ("30 * * * *", "10-31T02:00+02:00", ["31 02:30:00+0200", "31 02:30:00+0100"]),
        ("* * * * * *", "10-31T02:59:58+02:00", ["31 02:59:59+0200", "31 02:00:00+0100"]),
    ],
)
def test_occurrences_across_clock_changes(cron: str, after: str, expected: list[str]) -> None:
    schedule = Schedule(cron, "Europe/Berlin")
    after_ms = int(datetime.fromisoformat(f"2027-{after}").timestamp()) * 1000
    first, second = islice(schedule.iter_occurrences(after_ms), 2)
    times = [datetime.fromtimestamp(ms / 1000, schedule.zone) for ms in (first, second)]
    assert [f"{time:%d %H:%M:%S%z}" for time in times] == expected
    assert next(schedule.iter_occurrences(first - 1)) == first
    assert next(schedule.iter_occurrences(first)) == second


@pytest.mark.parametrize(
    ("catch_up", "minutes", "missed"),
    [(0, [10], 9), (1, [9, 10], 8), (4, [6, 7, 8, 9, 10], 5), (50, range(1, 11), 0)],
)
def test_catch_up_selects_latest_missed_occurrences(catch_up, minutes, missed) -> None:
    selected = Schedule("* * * * *", catch_up=catch_up).select_due(0, 10 * MINUTE + 1)
    assert selected == ([minute * MINUTE for minute in minutes], missed)


def test_outage_of_years_starts_the_last_minute_of_a_frequent_schedule() -> None:
    now_ms = 10_000_000 * MINUTE
    due, missed = Schedule("* * * * * *", catch_up=0).select_due(0, now_ms)
    assert (due, missed) == ([*range(now_ms - 59_000, now_ms + 1, 1000)], MAX_CATCH_UP)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cron": "daily"}, "cron is 'daily'"),
        ({"cron": "0 25 * * *"}, "Bad hour"),
        ({"cron": "0 0 30 2 *"}, "Bad day-of-month"),
        ({"cron": "0 0 */20 * MON#5"}, "matches no date"),
        ({"cron": "@reboot"}, "one of @hourly, @daily"),
        ({"cron": 5}, "cron is 5"),
        ({"timezone": "Europe/Berlin"}, "cron is None"),
        ({"cron": "0 3 * * *", "timezone": "Berlin"}, "timezone is 'Berlin'"),
        ({"cron": "0 3 * * *", "timezone": None}, "timezone is None"),
        ({"cron": "0 3 * * *", "catch_up": True}, "catch_up is True"),
        ({"cron": "0 3 * * *", "catch_up": -1}, "catch_up is -1"),
        ({"cron": "0 3 * * *", "overlap": False}, "overlap is False"),
    ],
)
def test_invalid_schedule_is_rejected(options, message) -> None:
    async def nightly() -> None:
        pass

    with pytest.raises(ConfigurationError, match=message):
        Sagas(Coordinator("memory:", cluster="shop")).saga(**options)(nightly)


def test_scheduled_function_needs_defaults() -> None:
    sagas = Sagas(Coordinator("memory:", cluster="shop"))

    @sagas.saga(cron="0 3 * * *")
    async def nightly(due: datetime, region: str) -> None:
        pass

    with pytest.raises(ConfigurationError, match="'region' a default"):
        sagas._registry.check()


@pytest.mark.parametrize(
    ("alias", "first"),
    [
        ("@hourly", "1970-01-01 01:00"),
        ("@daily", "1970-01-02 00:00"),
        ("@MIDNIGHT", "1970-01-02 00:00"),
        ("@weekly", "1970-01-04 00:00"),
        ("@monthly", "1970-02-01 00:00"),
        ("@yearly", "1971-01-01 00:00"),
        ("@annually", "1971-01-01 00:00"),
    ],
)
def test_alias_is_stored_as_five_fields(alias, first) -> None:
    schedule = create_schedule("report", alias)
    assert len(schedule.cron.split()) == 5
    due = datetime.fromtimestamp(next(schedule.iter_occurrences(0)) / 1000, UTC)
    assert f"{due:%F %R}" == first


@pytest.mark.parametrize(
    ("cron", "problem"),
    [
        ("*/90 * * * *", "minute field would match once in every hour: .* at most 60"),
        ("1,5-59/90 * * * * *", "second field would match once in every minute"),
        ("0 */36 * * *", "once in every day"),
        ("0 0 */45 * *", "once in every month"),
        ("0 0 1 */18 *", "once in every year"),
        ("0 0 * * */14", "once in every week"),
    ],
)
def test_step_larger_than_its_field_is_rejected(cron, problem) -> None:
    with pytest.raises(ConfigurationError, match=problem):
        create_schedule("report", cron)


@pytest.mark.parametrize(
    "cron", ["*/45 * * * *", "5/45 * * * *", "0 0 */2 * *", "0 */24 * * *", "*/60 9-17/5 */1 */3 *"]
)
def test_step_within_its_field_is_accepted(cron, caplog) -> None:
    assert create_schedule("report", cron).cron == cron
    assert not caplog.records


async def test_stored_schedule_with_oversized_step_is_listed_and_removed() -> None:
    async with Coordinator("memory:", cluster="shop") as coordinator:
        log = coordinator._require_engine().log
        service = ServiceIdentity("orders")
        record = ScheduleRecord("report", service, Schedule("*/90 * * * *"), "member", 0, 0)
        await write_record(log, "report", record, None)
        assert (await list_schedules(log))["report"].next_ms == 60 * MINUTE
        await remove_schedule(log, "report")
        assert not await list_schedules(log)
